//! Recognizes the commands that change all nodes.

use crate::connection::argv::Argument;
use crate::core::Core;
use holdfast_config::{DIRECTIVES, is_replicated, lookup};
use holdfast_engine::policy::Runs;
use smallvec::SmallVec;
use std::ops::Deref;

/// Returns the main names of the directives in a `CONFIG SET` that apply to all nodes.
pub(crate) fn shared_directives(argv: &[&[u8]]) -> Vec<&'static str> {
    let ids = argv[2..]
        .iter()
        .step_by(2)
        .filter_map(|name| lookup(std::str::from_utf8(name).ok()?));
    let names = ids.map(|id| DIRECTIVES[id].name);
    names
        .filter(|name| is_replicated(name) || *name == "requirepass")
        .collect()
}

/// Returns whether a command is one that changes users or directives on all nodes.
pub(crate) fn is_shared_change(core: &Core, argv: &[Argument]) -> bool {
    let argv: SmallVec<&[u8], 16> = argv.iter().map(|it| &it[..]).collect();
    match core.table.find(&argv).map(|entry| entry.spec.runs) {
        Some(Runs::Replicated) => true,
        Some(Runs::ReplicatedIf(is_shared)) => is_shared(&argv),
        _ => false,
    }
}

/// Returns the value that a command gives `replicate-settings`, if it sets that.
pub(super) fn replication_switch(argv: &[impl Deref<Target = [u8]>]) -> Option<bool> {
    let is = |word: &[u8], text: &str| word.eq_ignore_ascii_case(text.as_bytes());
    let mut pairs = argv.as_chunks::<2>().0.iter();
    // `CONFIG` itself may have been renamed.
    pairs.next().filter(|it| is(&it[1], "set"))?;
    let pair = pairs.rfind(|it| is(&it[0], "replicate-settings"))?;
    Some(is(&pair[1], "yes"))
}
