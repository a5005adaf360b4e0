//! Read-only queries that other threads make about files, the primary, the shard and its slots.

use crate::core::RunState;
use crate::core::control::DeferredToken;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::journal::quorum::{GroupCell, QuorumJournal};
use crate::migration::held::{Held, held_slots};
use crate::replication::replica::logged::{awaits_outcome, is_logged_to_follow};
use holdfast_shard::replica::RecordId;
use holdfast_slot_migration::ImportNotice;
use std::sync::Arc;

impl Executor {
    /// Returns the quorum journal, if this node runs with `durability quorum`.
    pub fn quorum(&self) -> Option<&QuorumJournal> {
        self.core.shard.journal.quorum()
    }

    /// Returns whether this executor's data belongs to the Raft group `group`. It may not, because
    /// the node may have moved to another shard.
    pub fn is_of_group(&self, group: &GroupCell) -> bool {
        let is_it = |journal: &QuorumJournal| Arc::ptr_eq(&journal.group_cell(), group);
        self.core.shard.journal.quorum().is_some_and(is_it)
    }

    /// Returns the address of the external primary that the shard replicates, if this node leads
    /// the shard.
    pub fn followed(&self) -> Option<(String, u16)> {
        self.upstream.followed(&self.core)
    }

    /// Returns whether the log is committed up to `upto` and records that this shard replicates the
    /// external primary `host:port`. Checking the position alone is not enough, because a new
    /// leader may have committed different entries up to that position.
    pub fn is_logged_to_follow(&self, host: &str, port: u16, upto: JournalPos) -> bool {
        is_logged_to_follow(&self.core, host, port, upto)
    }

    /// Returns whether this node will still be notified of whether `record` committed. `record` is
    /// a log entry about slot ownership that this node proposed. No notification comes if another
    /// node has been the leader since then, even if this node is the leader again.
    pub fn awaits_outcome(&self, record: RecordId) -> bool {
        awaits_outcome(&self.core, record)
    }

    /// Returns whether the primary's replication stream is connected.
    pub fn is_linked(&self) -> bool {
        self.upstream.is_linked()
    }

    /// Hook for `DEBUG PAUSE-AFTER-FORK`, called before requesting the stream that follows the
    /// primary's RDB file.
    pub fn pause_before_stream(&self) {
        self.replicas.pause_before_stream(&self.core)
    }

    /// Tells `MIGRATE` whether it may still send the keys that it has read. Returns `Some(true)` if
    /// this node's leader lease is valid, and `Some(false)` if it is currently not. Returns `None`
    /// if this node has lost leadership since the keys were read.
    pub fn sends_keys(&self, token: DeferredToken) -> Option<bool> {
        self.migrate
            .sends_keys(&self.core, self.core.role().is_copy(), token)
    }

    /// Returns whether the control thread's view of the shard's slots is up to date. Each period in
    /// which this node leads has a number, and `leadership` is the latest one that the control
    /// thread knows of. It must be the current one, and the leader lease must be valid.
    pub fn speaks_for(&self, leadership: Option<u64>) -> bool {
        self.migrate.speaks_for(&self.core, leadership)
    }

    /// Returns the groups of quarantined keys. The shard hides such keys from clients instead of
    /// deleting them, because they may be the only copy. Returns `None` while the dataset is being
    /// loaded or rebuilt, when an empty result would be misleading.
    pub fn held_slots(&self) -> Option<Vec<Held>> {
        held_slots(&self.core, self.core.role().has_primary())
    }

    /// Returns a notice for each slot import in progress.
    pub fn known_imports(&self) -> Vec<ImportNotice> {
        self.migrate.known_imports()
    }

    /// Returns whether a file is being loaded.
    pub fn is_loading(&self) -> bool {
        self.persist.is_loading()
    }

    /// Returns the account for memory that is not data.
    pub fn buffer_account(&self) -> crate::account::Account {
        self.core.budget.buffers.clone()
    }

    /// Returns whether the node is still reading its files and logs, or has failed to.
    pub fn is_starting(&self) -> bool {
        self.is_loading() || self.reporting.starting.is_some() || self.fatal().is_some()
    }

    /// Returns the fatal error that is making the process exit, if any.
    pub fn fatal(&self) -> Option<&'static str> {
        self.persist.fatal()
    }

    /// Whether a shutdown is in progress.
    pub(crate) fn is_stopping(&self) -> bool {
        self.shutdown.is_some() || self.core.run_state != RunState::Running
    }
}
