//! Releases held replies once the writes that they depend on are durable.

use crate::connection::ConnId;
use crate::executor::Executor;
use crate::journal::JournalPos;

impl Executor {
    /// Releases held replies, and resumes the clients that were waiting for that.
    pub(crate) fn release_held(&mut self) {
        let Some(resumable) = self.release_replies() else {
            return;
        };
        if !self.core.shard.gated || self.core.current.client().is_some() {
            // Resume these clients later, for one of two reasons. Without Raft, this event loop
            // iteration has already written to the append-only file and withheld its replies, so a
            // write executed now would be answered before it is on disk. And in any mode, a client
            // must not resume in the middle of another client's command.
            return self.core.postponed.unblock_all(resumable);
        }
        self.core.budget.needs_turn |= !resumable.is_empty();
        for id in resumable {
            self.resume(id);
        }
    }

    /// Releases the replies that were waiting for a commit or a leadership check and are now safe
    /// to send.
    ///
    /// Reads need a valid leader lease. The lease is checked at most once, after all commands of
    /// this event loop iteration have executed. If a round trip to the quorum takes longer than a
    /// lease lasts, this node remains the leader but never has a valid lease. Reads are then
    /// released by the quorum's next acknowledgement instead.
    ///
    /// Returns the clients that the caller must resume, or `None` if no reply was waiting.
    pub(crate) fn release_replies(&mut self) -> Option<Vec<ConnId>> {
        self.pubsub
            .release_published(&mut self.core, &mut self.forwarding);
        if self.core.holding.len() == 0 {
            return None;
        }
        let durable = match (self.core.shard.gated, self.forwarding.proxy()) {
            (true, _) => self.core.shard.journal.durable(),
            // A proxy has no writes of its own. Its positions are the numbers of sync requests.
            (false, Some(proxy)) => JournalPos(proxy.confirmed(&self.core)),
            (false, None) => self
                .aof
                .released_by_aof(&self.core)
                .unwrap_or(JournalPos(u64::MAX)),
        };
        let by_lease = !self.core.settings.reads_ask_quorum;
        let (conns, journal) = (&mut self.core.conns, &mut *self.core.shard.journal);
        let resumable =
            self.core
                .holding
                .release(conns, journal, durable, by_lease, &mut self.core.dirty);
        Some(resumable)
    }
}

/// Under `durability async`, releases the replies whose writes are now synced to the
/// append-only file, and requests the next sync.
///
/// Most clients write again as soon as they are answered. So while the number of waiting
/// clients keeps growing, the next sync is delayed briefly, and they all share it.
pub(crate) fn sync_log(ex: &mut Executor) {
    if ex.core.shard.gated {
        return;
    }
    let before = ex.core.holding.len();
    ex.aof.hold_unsynced(&mut ex.core);
    let waiting = ex.core.holding.len();
    ex.release_held();
    let answered = waiting.saturating_sub(ex.core.holding.len());
    if answered > 0 {
        ex.core.budget.progress_ms = ex.core.now.mono_ms();
    }
    // A single client is never delayed.
    let more_comes = waiting > before.max(1) || answered > 1;
    ex.aof
        .commit_aof(&ex.core, more_comes && !ex.scripts.is_paused());
}
