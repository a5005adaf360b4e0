//! Tracks the commands that change a shard's members or slots, until the control thread answers.
//!
//! Such a command can wait in several places before it has a visible effect, and it runs even if
//! its client has disconnected. The node's report must show it, or the planner could take a step
//! that conflicts with it.

use super::control::DeferredToken;
use std::collections::BTreeSet;

/// The kinds of changes that a node has accepted but not answered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pending {
    /// The node may leave a shard.
    pub leave: bool,
    /// The node may start a slot migration.
    pub migration: bool,
}

#[derive(Debug, Default)]
pub(crate) struct PendingChanges {
    leaves: BTreeSet<DeferredToken>,
    migrations: BTreeSet<DeferredToken>,
}

impl PendingChanges {
    /// Records a command that is sent to the control thread, if it is a change.
    pub fn begin(&mut self, token: DeferredToken, argv: &[&[u8]], is_witness: bool) {
        let [command, subcommand, args @ ..] = argv else {
            return;
        };
        let is = |first: &[u8], second: &[u8]| {
            command.eq_ignore_ascii_case(first) && subcommand.eq_ignore_ascii_case(second)
        };
        // A witness keeps its shards when it joins another one.
        let is_no_one = args
            .first()
            .is_some_and(|it| it.eq_ignore_ascii_case(b"no"));
        let changes_shard = is(b"cluster", b"replicate") && (!is_witness || is_no_one);
        if changes_shard || is(b"cluster", b"reset") || is(b"holdfast", b"leave") {
            self.leaves.insert(token);
        } else if is(b"cluster", b"migrateslots") {
            self.migrations.insert(token);
        }
    }

    /// Records that a command has been answered.
    pub fn end(&mut self, token: DeferredToken) {
        self.leaves.remove(&token);
        self.migrations.remove(&token);
    }

    pub fn kinds(&self) -> Pending {
        Pending {
            leave: !self.leaves.is_empty(),
            migration: !self.migrations.is_empty(),
        }
    }
}
