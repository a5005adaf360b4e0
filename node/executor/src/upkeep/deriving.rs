//! Gives a time slice of each turn to updating [derived state](holdfast_engine::derived), such as
//! search indexes.

use crate::core::Core;

/// Maximum number of steps per turn. [`TURN_US`] limits their CPU time.
const STEPS_PER_TURN: usize = 8;
const TURN_US: u64 = 500;
/// How often commands that wait for derived state are retried while work remains. They may be able
/// to run before all of the work is done.
const RETRY_MS: u64 = 10;

/// The progress of updates to derived state.
#[derive(Debug, Default)]
pub(crate) struct Deriving {
    /// Whether index updates remained after the last event loop iteration.
    has_more: bool,
    /// Whether enough work remains that commands would have to wait for it.
    is_building: bool,
    /// Monotonic time at which waiting commands are retried.
    retry_at_ms: Option<u64>,
}

impl Deriving {
    /// Returns whether the next turn should start immediately.
    pub fn is_busy(&self) -> bool {
        self.has_more || self.retry_at_ms.is_some()
    }

    /// Returns whether an index was being built as of the last turn.
    pub fn is_building(&self) -> bool {
        self.is_building
    }

    /// Records that a command is waiting for the derived state to catch up.
    pub fn await_one(&mut self, core: &Core) {
        self.retry_at_ms
            .get_or_insert(core.now.mono_ms() + RETRY_MS);
    }

    /// Updates the derived state for one time slice. During a load, keys keep arriving, so it does
    /// so only if a command is waiting.
    pub fn step(&mut self, core: &mut Core, is_loading: bool) {
        let may_work = core.engine.derives() && (self.retry_at_ms.is_some() || !is_loading);
        let now_ms = core.now.unix_ms();
        let mut has_more = may_work && core.engine.derive_step(now_ms);
        if has_more {
            let until_us = core.host.thread_cpu_us() + TURN_US;
            for _ in 1..STEPS_PER_TURN {
                has_more = core.engine.derive_step(now_ms);
                if !has_more || core.host.thread_cpu_us() >= until_us {
                    break;
                }
            }
        }
        self.has_more = has_more;
        self.is_building = has_more && core.engine.derived_is_building(now_ms);
        let is_due = |at_ms: &mut u64| !has_more || *at_ms <= core.now.mono_ms();
        if self.retry_at_ms.take_if(is_due).is_some() {
            core.retry_parked_later();
        }
    }
}
