//! Decides whether a key that is missing from memory can be reported as nonexistent.
//!
//! Clients and tools act on a missing key: they create it on a migration's target, or give its slot
//! away. Code that reports a missing key must therefore hold a [`CurrentKeys`]. The emptiness checks
//! on [`Core`] need none, because they treat incomplete data as not empty.

use super::Core;
use crate::connection::ConnId;
use crate::executor::Executor;
use crate::texts::{LOADING, READ_ONLY};
use holdfast_ids::SlotRanges;

const DEPOSED: &str = "CLUSTERDOWN This node is listed as a primary, but does not lead its shard";

/// Proof that the keyspace is fully loaded, and current for the node's advertised role. It borrows
/// the executor's state, so it cannot outlive a change of the role or the data.
pub(crate) struct CurrentKeys<'a>(&'a mut Core);

impl<'a> CurrentKeys<'a> {
    /// Returns the keys for a read. They may lag if the node is listed as a replica.
    ///
    /// # Errors
    /// Returns the error reply if the data is incomplete, or if this is a former primary that is
    /// still listed as one. `valkey-cli --cluster fix` would trust its outdated keys.
    pub fn for_read(ex: &'a mut Executor) -> Result<Self, &'static str> {
        let shard = &ex.core.shard;
        let routing = shard.routing.as_deref().filter(|_| ex.core.follows_log());
        if routing.is_some_and(|it| it.shard_primaries.iter().any(|of| of.1 == it.me)) {
            return Err(DEPOSED);
        }
        if let Some(text) = shard.journal.refusal(false) {
            return Err(text);
        }
        let is_loaded = shard.journal.is_whole()
            && !ex.core.is_standby_incomplete()
            && !ex.persist.load_forbids(false, |_| false)
            && !ex.upstream.primary().is_some_and(|it| it.is_partial());
        is_loaded
            .then_some(CurrentKeys(&mut ex.core))
            .ok_or(LOADING)
    }

    /// Returns the keys for deciding where writes go. This leader may already be deposed, so the
    /// caller must commit the decision, check the lease, or hold the reply like that of a read.
    ///
    /// # Errors
    /// Like [`CurrentKeys::for_read`], and fails on any replica.
    pub fn for_write(ex: &'a mut Executor) -> Result<Self, &'static str> {
        Self::for_read(ex)?.on_primary()
    }

    pub(super) fn on_primary(self) -> Result<Self, &'static str> {
        match self.0.role().is_replica() {
            true => Err(READ_ONLY),
            false => Ok(self),
        }
    }

    /// Calls `answer` to reply to a client, or replies with an error if the keys are not current. The
    /// reply is held until all deletions are committed and the leadership is confirmed.
    pub fn reply(ex: &mut Executor, id: ConnId, answer: impl FnOnce(&mut Core)) {
        match CurrentKeys::for_read(ex) {
            Ok(keys) => {
                keys.0.note_keyspace_read();
                answer(keys.0);
            }
            Err(text) => ex.core.reply_error(id, text),
        }
    }

    pub fn core(&mut self) -> &mut Core {
        self.0
    }

    pub fn count(&self, slot: u16) -> u64 {
        self.0.engine.slot_count(slot) as u64
    }

    /// Returns the first of `slots` that has keys.
    pub fn first_used(&self, slots: &SlotRanges) -> Option<u16> {
        slots.iter().find(|slot| self.count(*slot) > 0)
    }
}

impl Core {
    /// Returns whether all databases are known to be empty. Keys that are hidden from clients count
    /// too, since they may be the only copies. Returns `false` while the dataset is being loaded or
    /// rebuilt.
    pub fn is_known_empty(&self) -> bool {
        self.shard.journal.is_whole() && self.engine.is_empty()
    }

    /// Returns whether this node has, or may have, any keys or functions.
    pub fn has_data(&self) -> bool {
        !self.is_known_empty() || !self.engine.catalog.is_empty()
    }

    /// Returns the number of keys in a slot. While the dataset is incomplete, the count is unknown,
    /// so this returns 1 to keep callers from treating the slot as empty.
    pub fn keys_in_slot(&self, slot: u16) -> u64 {
        match self.shard.journal.is_whole() {
            true => self.engine.slot_count(slot) as u64,
            false => 1,
        }
    }
}
