//! What other threads ask about files, the primary, the shard and slots.

use crate::core::Ending;
use crate::core::control::DeferredToken;
use crate::durable::journal::{GroupCell, QuorumJournal};
use crate::executor::Executor;
use crate::following::logged::{awaits_outcome, is_logged_to_follow};
use crate::journal::JournalPos;
use crate::migrate::held::{Held, held_slots};
use holdfast_shard::replica::RecordId;
use holdfast_slot_migration::ImportNotice;
use std::sync::Arc;

impl Executor {
    /// The journal, if this node is under `durability quorum`.
    pub fn quorum(&self) -> Option<&QuorumJournal> {
        self.core.shard.journal.quorum()
    }

    /// Whether the state of the shard with this log is here: the node may have gone to another one.
    pub fn is_of_group(&self, group: &GroupCell) -> bool {
        let is_it = |journal: &QuorumJournal| Arc::ptr_eq(&journal.group_cell(), group);
        self.core.shard.journal.quorum().is_some_and(is_it)
    }

    /// Where the server is that the shard follows, if this node leads the shard.
    pub fn followed(&self) -> Option<(String, u16)> {
        self.following.followed(&self.core)
    }

    /// Whether the shard's log says that the shard follows this server, by an entry up to `upto`.
    /// Without that, entries of another leader may have come to the same position.
    pub fn is_logged_to_follow(&self, host: &str, port: u16, upto: JournalPos) -> bool {
        is_logged_to_follow(&self.core, host, port, upto)
    }

    /// Whether this node will hear what becomes of a slot record that it has proposed. Not if
    /// another node has led the shard since, also if this one leads again.
    pub fn awaits_outcome(&self, record: RecordId) -> bool {
        awaits_outcome(&self.core, record)
    }

    /// Whether the primary's stream comes.
    pub fn is_linked(&self) -> bool {
        self.following.is_linked()
    }

    /// The stream behind the primary's file is about to be asked for (`DEBUG PAUSE-AFTER-FORK`).
    pub fn pause_before_stream(&self) {
        self.followers.pause_before_stream(&self.core)
    }

    /// Whether this node surely leads, so that collected keys may still be sent. `None`: it has lost
    /// its leadership since they were collected.
    pub fn sends_keys(&self, token: DeferredToken) -> Option<bool> {
        self.migrate.sends_keys(&self.core, &self.following, token)
    }

    /// Whether what the control thread knows of the shard's slots is all that was decided. `leadership`
    /// is the number of the one of which it has heard last.
    pub fn speaks_for(&self, leadership: Option<u64>) -> bool {
        self.migrate.speaks_for(&self.core, leadership)
    }

    /// All hidden keys. `None` while memory is loaded or rebuilt: it may be empty then, and nobody
    /// is to believe that there are none.
    pub fn held_slots(&self) -> Option<Vec<Held>> {
        held_slots(&self.core, &self.following)
    }

    /// Imports under way, as somebody would be told of them.
    pub fn known_imports(&self) -> Vec<ImportNotice> {
        self.migrate.known_imports()
    }

    /// Whether a file is being loaded.
    pub fn is_loading(&self) -> bool {
        self.persist.is_loading()
    }

    /// Why the process ended by itself, if it was an error.
    pub fn fatal(&self) -> Option<&'static str> {
        self.persist.fatal()
    }

    /// Whether this node lacks its primary, and is not to answer from data that may be old.
    pub(crate) fn is_stale(&self) -> bool {
        self.following.has_primary() && !self.core.settings.serves_stale_data && !self.is_linked()
    }

    /// Whether the process is about to end.
    pub(crate) fn is_stopping(&self) -> bool {
        self.shutdown.is_some() || self.core.ending != Ending::Running
    }
}
