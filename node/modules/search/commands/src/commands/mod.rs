//! The commands that manage indexes and other definitions.

pub(crate) mod add;
pub(crate) mod aliases;
pub(crate) mod debug;
pub(crate) mod documents;
pub(crate) mod indexes;
pub(crate) mod info;
pub(crate) mod words;

use holdfast_engine::{Call, CmdError, CommandSpec, Engine, Flags};

use crate::definitions::Definitions;
use crate::rows::CATEGORY;

/// Clients depend on both capitalizations of this error.
const UNKNOWN: CmdError = CmdError::Static("Unknown index name");
const UNKNOWN_CAPITAL: CmdError = CmdError::Static("Unknown Index name");

/// Resolves the first argument, an index name or alias, to an index name.
fn named_index(engine: &Engine, call: &Call<'_>) -> Option<Vec<u8>> {
    Definitions::of(engine, call.db).resolve(call.arg(1))
}

/// Returns whether the command requires the index named by its first argument to be fully built.
pub(crate) fn needs_documents(spec: &CommandSpec, argv: &[&[u8]]) -> bool {
    match spec.name {
        _ if spec.module_category != Some(CATEGORY) => false,
        "ft.info" | "ft.cursor" => false,
        "ft.drop" | "ft._dropifx" => argv.get(2).is_none_or(|word| word.is_empty()),
        "ft.dropindex" | "ft._dropindexifx" => argv.len() > 2,
        _ => spec.flags.has(Flags::READONLY),
    }
}
