//! Decides when the effects of a turn are flushed, and releases the replies that waited for them.

use crate::core::Ending;
use crate::executor::Executor;
use crate::upkeep::group_commit::GATHER_MS;

/// Maximum batching delay if the effects are only imported slot data, which no client waits for.
const GATHER_MOVED_MS: u64 = 10;

/// Batched effects of this size become an entry immediately.
const GATHERED_BYTES_MAX: usize = 256 * 1024;

impl Executor {
    /// Releases committed replies, and records how many clients were answered and may write again
    /// shortly.
    pub(crate) fn release_committed(&mut self) {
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

    /// Under `durability async`, releases the replies that the last sync of the append-only file
    /// covers, and requests the next sync.
    ///
    /// Most clients write again as soon as they are answered. So that the clients of one sync share
    /// the next one too, the sync is delayed as long as each turn brings more of them.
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

    /// Whether the pending effects should be batched with those of later turns into one entry.
    ///
    /// Effects are batched while another entry is in flight. Every entry, however small, costs each
    /// member a disk write and the leader two messages, and an entry queued after another would
    /// hardly commit sooner. When the in-flight entry commits, the batch is appended together with
    /// the next writes of the clients just answered. Any request from the control thread flushes
    /// the batch.
    pub(crate) fn gathers_effects(&self) -> bool {
        let (waiting, effects) = (self.core.holding.len(), self.core.fx.len());
        let now_ms = self.core.now.mono_ms();
        self.core.shard.gated
            && match self.core.shard.journal.in_flight() {
                0 => self.gathering.awaits_more(waiting, effects, now_ms),
                _ => now_ms < self.gathering.due_ms(self.gather_ms()),
            }
            && effects < GATHERED_BYTES_MAX
            && !self.migrate.exports_slots()
            && self.core.ending == Ending::Running
    }

    pub(crate) fn gather_ms(&self) -> u64 {
        match self.migrate.has_only_moved_data(&self.core) {
            true => GATHER_MOVED_MS,
            false => GATHER_MS,
        }
    }

    /// Handles effects that no client command caused. They break watches, and later reads depend on
    /// them.
    pub(crate) fn note_background_writes(&mut self) {
        if self.core.shard.gated {
            self.core.gate_touched();
        }
        self.after_effects();
    }
}
