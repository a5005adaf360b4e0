//! `activedefrag`: while too much of the memory that has been taken for entries is not used, the engine moves together what lies apart, in
//! steps that take about the part of the time that the configuration allows.

use crate::core::Core;

/// About how long a step takes: a quarter of a millisecond.
const STEPS_A_MS: u64 = 4;

/// A run under way, and what there was of them.
#[derive(Debug, Default)]
pub(crate) struct Defrag {
    /// Percent of the time; 0 while nothing is done.
    effort: u64,
    /// Milliseconds of the runs before this one.
    total_ms: u64,
    since_ms: u64,
    next_ms: u64,
    /// Unused bytes when the run began.
    unused_before: usize,
    /// There has been a run that gave little back: none begins before more than this is unused.
    resigned_at: usize,
}

impl Defrag {
    /// Percent of the time; 0 while nothing is done.
    pub(crate) fn effort(&self) -> u64 {
        self.effort
    }

    /// Milliseconds of the runs before this one.
    pub(crate) fn total_ms(&self) -> u64 {
        self.total_ms
    }

    /// Begins a run when one is due, and says how much effort is to be made.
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

    /// For how long the run under way has been.
    pub(crate) fn running_ms(&self, core: &Core) -> u64 {
        match self.effort {
            0 => 0,
            _ => core.now.mono_ms().saturating_sub(self.since_ms),
        }
    }

    /// When the next step is due.
    pub(crate) fn deadline_ms(&self) -> Option<u64> {
        (self.effort > 0).then_some(self.next_ms)
    }

    /// Makes a step of a run, if it is time.
    pub(crate) fn step(&mut self, core: &mut Core) {
        let now = core.now.mono_ms();
        let effort = self.effort;
        if effort == 0 || now < self.next_ms {
            return;
        }
        // No turn takes much of a millisecond: above 75 % nothing more is done.
        let steps = 1 + effort.min(75) / 26;
        let begin_ns = core.observer.now_ns();
        let more = (0..steps).all(|_| core.engine.defrag_step());
        let took_ns = core.observer.now_ns().saturating_sub(begin_ns);
        core.note_latency("active-defrag-cycle", took_ns);
        if more {
            let wait = steps * (100 - effort) / (effort * STEPS_A_MS);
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
