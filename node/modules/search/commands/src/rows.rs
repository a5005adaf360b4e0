//! What the rows of all commands have in common.

use holdfast_engine::spec::{Begin, Find};
use holdfast_engine::{Command, CommandFn, CommandSpec, Flags, Group, Key, KeySpec};

/// The ACL category.
pub(crate) const CATEGORY: &str = "search";

/// A command's flags, and where its keys are.
pub(crate) type Access = (Flags, &'static [KeySpec]);

/// Keys that an index leads to. For such commands the engine knows the user's rights to keys.
const fn found(flags: Key) -> KeySpec {
    KeySpec::new(flags, Begin::Unknown, Find::Unknown)
}

/// Shows what is in documents. It deletes those that it finds expired.
pub(crate) const QUERY: Access = (
    Flags::READONLY.and(Flags::TOUCHES_ARBITRARY_KEYS),
    &[found(Key::RO.and(Key::ACCESS))],
);
/// Has an index read documents.
pub(crate) const CREATE: Access = (GROW.0, QUERY.1);
/// Takes back what needed the right to read documents.
pub(crate) const UNDO: Access = (SHRINK.0, QUERY.1);
/// Removes an index, and may delete its documents.
pub(crate) const DROP: Access = (Flags::WRITE, &[found(Key::RM.and(Key::DELETE))]);
/// Shows definitions.
pub(crate) const READ: Access = (Flags::READONLY, &[]);
/// Adds definitions.
pub(crate) const GROW: Access = (Flags::WRITE.and(Flags::DENYOOM), &[]);
/// Removes definitions.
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
