//! Active defragmentation (`activedefrag`). While too much of the memory allocated for entries is
//! unused, the engine compacts it in small steps, paced to use about the configured share of CPU
//! time.

use crate::core::Core;

/// Steps per millisecond. One step takes about a quarter of a millisecond.
const STEPS_PER_MS: u64 = 4;

/// The state of the current defragmentation run, and statistics of earlier ones.
#[derive(Debug, Default)]
pub(crate) struct Defrag {
    /// Share of CPU time in percent, or 0 while idle.
    effort: u64,
    /// Total duration of the completed runs, in milliseconds.
    total_ms: u64,
    since_ms: u64,
    next_ms: u64,
    /// Unused bytes when the run began.
    unused_before: usize,
    /// After a run that freed little, no new run starts until more than this many bytes are unused.
    resigned_at: usize,
}

impl Defrag {
    /// Returns the share of CPU time in percent, or 0 while idle.
    pub(crate) fn effort(&self) -> u64 {
        self.effort
    }

    /// Returns the total duration of the completed runs, in milliseconds.
    pub(crate) fn total_ms(&self) -> u64 {
        self.total_ms
    }

    /// Starts a run if one is due, and updates the effort.
    pub(crate) fn plan(&mut self, core: &mut Core) {
        let Some(limits) = core.settings.defrag else {
            core.engine.defrag_end();
            self.resigned_at = 0;
            return;
        };
        let unused = core.engine.unused_bytes();
        let percent = unused * 100 / core.engine.entry_bytes().max(1);
        let now = core.now.mono_ms();
        if !core.engine.is_defragging() {
            if unused <= limits.ignore_bytes.max(self.resigned_at) || percent <= limits.threshold.0
            {
                return;
            }
            core.engine.defrag_begin();
            self.since_ms = now;
            self.next_ms = now;
            self.unused_before = unused;
        }
        self.effort = limits.effort(percent);
    }

    /// Returns how long the current run has lasted, or 0 while idle.
    pub(crate) fn running_ms(&self, core: &Core) -> u64 {
        match self.effort {
            0 => 0,
            _ => core.now.mono_ms().saturating_sub(self.since_ms),
        }
    }

    /// Returns when the next step is due.
    pub(crate) fn deadline_ms(&self) -> Option<u64> {
        (self.effort > 0).then_some(self.next_ms)
    }

    /// Performs the next steps of the current run, if they are due.
    pub(crate) fn step(&mut self, core: &mut Core) {
        let now = core.now.mono_ms();
        let effort = self.effort;
        if effort == 0 || now < self.next_ms {
            return;
        }
        // Keep each turn under a millisecond, so an effort above 75 % adds no further steps.
        let steps = 1 + effort.min(75) / 26;
        let begin_ns = core.observer.now_ns();
        let more = (0..steps).all(|_| core.engine.defrag_step());
        let took_ns = core.observer.now_ns().saturating_sub(begin_ns);
        core.note_latency("active-defrag-cycle", took_ns);
        if more {
            let wait = steps * (100 - effort) / (effort * STEPS_PER_MS);
            self.next_ms = now + wait.max(1);
            return;
        }
        self.effort = 0;
        self.total_ms += now - self.since_ms;
        let unused = core.engine.unused_bytes();
        let gained = self.unused_before.saturating_sub(unused);
        self.resigned_at = if gained < unused / 10 {
            unused + unused / 10
        } else {
            0
        };
    }
}
