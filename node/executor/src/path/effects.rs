//! Decides when executed writes are put into a log entry, and releases the replies that were
//! waiting for them to commit.

use crate::core::Ending;
use crate::executor::Executor;
use crate::upkeep::group_commit::GATHER_MS;

/// Maximum batching delay if the effects are only imported slot data, which no client waits for.
const GATHER_MOVED_MS: u64 = 10;

/// Batched effects of this size become an entry immediately.
const GATHERED_BYTES_MAX: usize = 256 * 1024;

impl Executor {
    /// Releases the replies whose writes have committed. Also records how many clients were
    /// answered: they are likely to write again at once, so the next log entry may wait briefly for
    /// them.
    pub(crate) fn release_committed(&mut self) {
        let durable = self.core.shard.journal.durable();
        self.gathering.time_commit(durable, self.core.now.mono_us);
        let waited = self.core.holding.len();
        let forwarded_clients = self.holding_forwarded_clients();
        self.release_held();
        let answered = waited.saturating_sub(self.core.holding.len());
        let has_forwarded_clients = forwarded_clients > self.holding_forwarded_clients() + 1;
        self.gathering.on_commit(
            waited,
            answered,
            has_forwarded_clients,
            self.core.now.mono_ms(),
        );
    }

    /// Under `durability async`, releases the replies whose writes are now synced to the
    /// append-only file, and requests the next sync.
    ///
    /// Most clients write again as soon as they are answered. So while the number of waiting
    /// clients keeps growing, the next sync is delayed briefly, and they all share it.
    pub(crate) fn sync_log(&mut self) {
        if self.core.shard.gated {
            return;
        }
        let before = self.core.holding.len();
        self.aof.hold_unsynced(&mut self.core);
        let waiting = self.core.holding.len();
        self.release_held();
        let answered = waiting.saturating_sub(self.core.holding.len());
        // A single client is never delayed.
        let more_comes = waiting > before.max(1) || answered > 1;
        self.aof
            .commit_log(&self.core, more_comes && !self.scripts.is_paused());
    }

    /// Returns the number of forwarded clients that wait for a commit.
    fn holding_forwarded_clients(&self) -> usize {
        if self.forwarding.forwarded_clients() == 0 {
            return 0;
        }
        let clients = self.core.holding.clients(&self.core.conns);
        clients.filter(|c| c.is_forwarded_client()).count()
    }

    /// Whether to keep collecting writes instead of putting the pending ones into a log entry now.
    ///
    /// Writes are collected while an earlier entry is uncommitted. Every entry, however small,
    /// costs each member a disk write and the leader two messages. And an entry that is queued
    /// behind another would hardly commit sooner.
    ///
    /// When the earlier entry commits, its clients are answered, and their next writes join the
    /// batch before it is appended. Any request from the control thread flushes the batch.
    pub(crate) fn gathers_effects(&self) -> bool {
        let (waiting, effects) = (self.core.holding.len(), self.core.fx.len());
        let now_ms = self.core.now.mono_ms();
        self.core.shard.gated
            && match self.core.shard.journal.in_flight() {
                0 => self.gathering.awaits_more(waiting, effects, now_ms),
                _ => now_ms < self.gathering.due_ms(self.gather_ms()),
            }
            && effects < GATHERED_BYTES_MAX
            && !self.has_ample_batch()
            && !self.migrate.exports_slots()
            && self.core.ending == Ending::Running
    }

    pub(crate) fn gather_ms(&self) -> u64 {
        match self.migrate.has_only_moved_data(&self.core) {
            true => GATHER_MOVED_MS,
            false => GATHER_MS,
        }
    }

    /// Must be called after writes that no client command caused, such as expiry or eviction. Makes
    /// reads of those keys wait for the commit, and notifies watchers and other listeners.
    pub(crate) fn note_background_writes(&mut self) {
        if self.core.shard.gated {
            self.core.gate_touched();
        }
        self.after_effects();
    }
}
