//! Helpers for declaring the command table entries of the search commands.

use holdfast_engine::spec::{Begin, Find};
use holdfast_engine::{Command, CommandFn, CommandSpec, Flags, Group, Key, KeySpec};

/// The ACL category of all search commands.
pub(crate) const CATEGORY: &str = "search";

/// A command's flags and key specifications.
pub(crate) type Access = (Flags, &'static [KeySpec]);

/// A key specification for keys that are found through an index. For such commands, the engine is
/// given the user's key permissions.
const fn found(flags: Key) -> KeySpec {
    KeySpec::new(flags, Begin::Unknown, Find::Unknown)
}

/// Commands that return document contents. They may delete documents that they find expired.
pub(crate) const QUERY: Access = (
    Flags::READONLY.and(Flags::TOUCHES_ARBITRARY_KEYS),
    &[found(Key::RO.and(Key::ACCESS))],
);
/// Commands that cause an index to read documents.
pub(crate) const CREATE: Access = (GROW.0, QUERY.1);
/// Commands that remove a definition whose creation required read access to the documents.
pub(crate) const UNDO: Access = (SHRINK.0, QUERY.1);
/// Commands that drop an index and may delete its documents.
pub(crate) const DROP: Access = (Flags::WRITE, &[found(Key::RM.and(Key::DELETE))]);
/// Commands that only read definitions.
pub(crate) const READ: Access = (Flags::READONLY, &[]);
/// Commands that add definitions.
pub(crate) const GROW: Access = (Flags::WRITE.and(Flags::DENYOOM), &[]);
/// Commands that remove definitions.
pub(crate) const SHRINK: Access = (Flags::WRITE, &[]);

pub(crate) const fn row(
    (name, arity): (&'static str, i16),
    (flags, keys): Access,
    args: &'static str,
    (complexity, summary): (&'static str, &'static str),
    run: CommandFn,
) -> Command {
    let spec = CommandSpec {
        name,
        arity,
        flags,
        module_category: Some(CATEGORY),
        keys,
        group: Group::Module,
        since: "1.0.0",
        complexity,
        summary,
        args,
        ..CommandSpec::EMPTY
    };
    Command::new(spec, run)
}
