//! Gives a time slice of each turn to updating [derived state](holdfast_engine::derived), such as
//! search indexes.

use super::graph_file::GraphFile;
use crate::connection::ConnId;
use crate::core::Core;
use std::collections::BTreeMap;

/// The CPU time of a slice, and its maximum number of steps. A request can wait for two slices: one
/// before it is read, and one before its reply is sent.
const TURN_US: u64 = 200;
const STEPS_PER_TURN: u64 = 8;
/// While changes queue up, a slice is as long as the rest of an average turn, up to this limit.
/// Otherwise a busy replica would apply writes faster than it indexes them.
const STRETCHED_US_MAX: u64 = 10_000;
/// How often commands that wait for derived state are retried while work remains. They may be able
/// to run before all of the work is done.
const RETRY_MS: u64 = 10;
/// Minimum interval between warnings about an index that lacks memory.
const WARN_MS: u64 = 60_000;

/// The progress of updates to derived state.
#[derive(Default)]
pub(crate) struct Indexing {
    /// Whether the next turn has work to do.
    is_busy: bool,
    /// Whether enough work remains that commands would have to wait for it.
    is_building: bool,
    /// Whether an index lacks documents for which the host has no memory.
    lacks_memory: bool,
    next_warning_ms: u64,
    /// The thread's CPU time at the end of the last slice, if that slice left a full backlog.
    backlogged_at_us: Option<u64>,
    /// A moving average of the CPU time between slices during a backlog. Averaging keeps one long
    /// command from being followed by an equally long slice.
    others_us: u64,
    /// Monotonic time at which waiting commands are retried.
    retry_at_ms: Option<u64>,
    pub graphs: GraphFile,
    /// The clients that delete an index's documents in batches. For each, the start of its current
    /// wait, which identifies the command, and the definition of the index.
    pub targets: BTreeMap<ConnId, (u64, Vec<u8>)>,
}

impl Indexing {
    /// Returns whether the next turn should start immediately.
    pub fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// Returns whether an index was being built as of the last turn.
    pub fn is_building(&self) -> bool {
        self.is_building
    }

    /// Like [`is_building`](Self::is_building), but includes builds that wait for memory.
    pub fn is_incomplete(&self) -> bool {
        self.is_building || self.lacks_memory
    }

    /// Returns whether the last slice left a full backlog, so that background deletions should
    /// pause.
    pub fn is_backlogged(&self) -> bool {
        self.backlogged_at_us.is_some()
    }

    /// Records that a command is waiting for the derived state to catch up.
    pub fn await_one(&mut self, core: &Core) {
        self.is_busy = true;
        self.retry_at_ms
            .get_or_insert(core.now.mono_ms() + RETRY_MS);
    }

    /// Schedules a retry of the waiting commands after the next slice.
    pub fn retry_soon(&mut self) {
        (self.is_busy, self.retry_at_ms) = (true, Some(0));
    }

    /// Updates the derived state for one time slice. During a load or replay, keys keep arriving,
    /// so it does so only if a command is waiting. Returns whether to retry the waiting commands.
    ///
    /// `has_queries` is whether queries are paused, whose indexes do not catch up meanwhile.
    pub fn step(&mut self, core: &mut Core, is_replaying: bool, has_queries: bool) -> bool {
        self.graphs.poll_load(core);
        self.is_busy = self.graphs.save_step(core);
        let derives = core.engine.derives();
        if !derives || is_replaying && self.retry_at_ms.is_none() {
            (self.is_building, self.backlogged_at_us) = (derives, None);
            self.lacks_memory = false;
            return self.retry_at_ms.take().is_some();
        }
        let was_backlogged = core.engine.derived_is_backlogged();
        let has_more = self.run_slice(core);
        self.note_shortage(core);
        if has_more {
            self.graphs.begin_load(core);
            self.is_busy |= self.is_backlogged() || !self.graphs.is_loading();
        } else {
            self.is_busy |= core.engine.tidy_derived();
        }
        // Cold documents are unfinished work too, but their arrival starts the next turn.
        let has_more =
            has_more || core.engine.has_cold() && !core.engine.derived_cold_needs().is_empty();
        self.is_building = has_more && core.engine.derived_is_building(core.now.unix_ms());
        let has_caught_up = !has_more && !has_queries || was_backlogged && !self.is_backlogged();
        let is_due = |at_ms: &mut u64| has_caught_up || *at_ms <= core.now.mono_ms();
        let retries = self.retry_at_ms.take_if(is_due).is_some();
        // The retried commands may leave new work.
        self.is_busy |= retries;
        retries
    }

    fn note_shortage(&mut self, core: &Core) {
        let shortage = core.engine.derived_shortage();
        self.lacks_memory = shortage.is_some();
        if let Some(index) = shortage.filter(|_| core.now.mono_ms() >= self.next_warning_ms) {
            self.next_warning_ms = core.now.mono_ms() + WARN_MS;
            tracing::warn!(
                "Not enough memory to complete {index}, so its queries fail. Delete keys, drop an \
                 index, or raise the memory limit of the process (with tiering, 'maxmemory')"
            );
        }
    }

    /// Runs the steps of one slice. Returns whether work remains.
    fn run_slice(&mut self, core: &mut Core) -> bool {
        let (now_ms, last_us) = (core.now.unix_ms(), self.backlogged_at_us.take());
        // Reading the CPU time is a system call, which most turns do not need.
        let is_light = !self.is_building && !core.engine.derived_is_backlogged();
        if is_light && !core.engine.derive_step(now_ms) {
            return false;
        }
        let began_us = core.host.thread_cpu_us();
        let others_us = last_us.map_or(0, |it| began_us.saturating_sub(it));
        self.others_us = (7 * self.others_us + others_us) / 8;
        let slice_us = self.others_us.clamp(TURN_US, STRETCHED_US_MAX);
        let mut now_us = began_us;
        for _ in 0..STEPS_PER_TURN * slice_us / TURN_US {
            if !core.engine.derive_step(now_ms) {
                return false;
            }
            now_us = core.host.thread_cpu_us();
            if now_us >= began_us + slice_us {
                break;
            }
        }
        self.backlogged_at_us = core.engine.derived_is_backlogged().then_some(now_us);
        true
    }
}
