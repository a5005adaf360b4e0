//! Keeps writes out of a shard's log until all members can read them.

pub mod modules;
pub mod redis8;

use crate::core::Core;
use holdfast_shard::entry::Level;

/// Error while all members support a level that is not in force yet.
pub const RAISING: &str = "LOADING This shard is raising the format level of its log";
/// The same for a script that has already written, and that a client must therefore not retry.
pub const RAISING_MID_SCRIPT: &str = "ERR This shard is raising the format level of its log";

/// Returns the error for a command that needs `level` before the log has it. That is `older` only
/// if a member lacks the level: a membership change also postpones the raise, as in a new shard.
pub fn refusal(core: &Core, level: Level, older: &'static str) -> &'static str {
    let group = core.shard.journal.quorum().and_then(|it| it.group());
    match group.and_then(|it| it.oldest_level()) >= Some(level.0) {
        true => RAISING,
        false => older,
    }
}
