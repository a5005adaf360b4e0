//! Time for [derived state](holdfast_engine::derived), such as search indexes: a slice of each turn.

use crate::core::Core;

/// Steps in a turn, and how long they may take.
const STEPS_A_TURN: usize = 8;
const TURN_US: u64 = 500;
/// Commands that wait are tried again so often, even if work is left: it may be for others.
const RETRY_MS: u64 = 10;

/// How far the derived state is.
#[derive(Debug, Default)]
pub(crate) struct Deriving {
    /// The last turn has left work.
    has_more: bool,
    /// That work is so much that commands would wait for it.
    is_building: bool,
    /// When commands that wait are tried again, by the monotonic clock.
    retry_at_ms: Option<u64>,
}

impl Deriving {
    /// Whether the next turn should begin at once.
    pub fn is_busy(&self) -> bool {
        self.has_more || self.retry_at_ms.is_some()
    }

    /// Whether an index is being built, as of the last turn.
    pub fn is_building(&self) -> bool {
        self.is_building
    }

    /// A command waits until the state has caught up.
    pub fn await_one(&mut self, core: &Core) {
        self.retry_at_ms
            .get_or_insert(core.now.mono_ms() + RETRY_MS);
    }

    /// Lets the state catch up for a moment. During a load only if a command waits: keys keep coming.
    pub fn step(&mut self, core: &mut Core, is_loading: bool) {
        let may_work = core.engine.derives() && (self.retry_at_ms.is_some() || !is_loading);
        let now_ms = core.now.unix_ms();
        let mut has_more = may_work && core.engine.derive_step(now_ms);
        if has_more {
            let until_us = core.host.thread_cpu_us() + TURN_US;
            for _ in 1..STEPS_A_TURN {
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
