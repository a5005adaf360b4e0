//! Decides when the effects of a turn are flushed, and releases the replies that waited for them.

use crate::core::Ending;
use crate::executor::Executor;
use crate::upkeep::gathering::GATHER_MS;

/// How long effects gather at most where they are nothing but data of slots that come in: no client waits for these.
const GATHER_MOVED_MS: u64 = 10;

/// Effects that have gathered to this length become an entry at once.
const GATHERED_BYTES_MAX: usize = 256 * 1024;

impl Executor {
    /// Releases what waits for a commit, and notes who may write again in a moment.
    pub(crate) fn release_committed(&mut self) {
        let waited = self.core.holding.len();
        let guests = self.holding_guests();
        self.release_held();
        let answered = waited.saturating_sub(self.core.holding.len());
        let has_guests = guests > self.holding_guests() + 1;
        self.gathering
            .on_commit(waited, answered, has_guests, self.core.now.mono_ms());
    }

    /// Under `durability async`: answers those for whom the append-only file is on the disk now, and
    /// has it take what was logged since.
    ///
    /// Most clients write again at once when they are answered. Those of one sync are to share the
    /// next one, too: it waits as long as each turn brings more of them.
    pub(crate) fn sync_log(&mut self) {
        if self.core.shard.gated {
            return;
        }
        let before = self.core.holding.len();
        self.aof.hold_unsynced(&mut self.core);
        let waiting = self.core.holding.len();
        self.release_held();
        let answered = waiting.saturating_sub(self.core.holding.len());
        // One client alone waits for nobody.
        let more_comes = waiting > before.max(1) || answered > 1;
        self.aof
            .commit_log(&self.core, more_comes && !self.scripts.is_paused());
    }

    /// How many clients of other nodes wait for a commit.
    fn holding_guests(&self) -> usize {
        if self.passing.guests() == 0 {
            return 0;
        }
        let clients = self.core.holding.clients(&self.core.conns);
        clients.filter(|c| c.is_guest()).count()
    }

    /// Whether the effects so far wait for those of the next turns, to become one entry with them,
    /// as long as an entry is on its way to a quorum. Each costs every member a write to its disk
    /// and the leader two messages, however little is in it; and behind another one it would
    /// hardly be committed sooner. With the commit of that one they go on, together with what the
    /// clients write next that it answers. Any task of the control thread flushes them.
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

    /// Effects that no client asked for: watches break and later reads depend on them.
    pub(crate) fn note_background_writes(&mut self) {
        if self.core.shard.gated {
            self.core.gate_touched();
        }
        self.after_effects();
    }
}
