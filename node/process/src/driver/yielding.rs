//! Shares the executor's core with other threads during long background work.
//!
//! An executor that is indexing never sleeps. If no core is idle, a thread that it wakes, such as
//! the control thread or a local client, can then wait for the next scheduler tick.

/// A longer yield shows that a CPU-bound thread has taken the core for a whole time slice.
const BRIEF_US_MAX: u64 = 1000;
/// After such a yield, there is none for this multiple of its duration. Otherwise the executor
/// would get only one turn per time slice of that thread.
const BACKOFF_FACTOR: u64 = 8;

#[derive(Default)]
pub(super) struct Yielding {
    not_before_us: u64,
}

impl Yielding {
    /// Lets other runnable threads go first, unless that has recently taken long.
    pub fn offer_core(&mut self, mut mono_us: impl FnMut() -> u64) {
        let began_us = mono_us();
        if began_us >= self.not_before_us {
            std::thread::yield_now();
            let took_us = mono_us().saturating_sub(began_us);
            if took_us > BRIEF_US_MAX {
                self.not_before_us = began_us + took_us * (1 + BACKOFF_FACTOR);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_yield_suspends_yielding() {
        let mut yielding = Yielding::default();
        let mut yields = |began_us, ended_us| {
            let mut times = vec![ended_us, began_us];
            yielding.offer_core(|| times.pop().unwrap());
            times.is_empty()
        };
        assert!(yields(0, 500) && yields(1000, 5000));
        assert!(!yields(30_000, 30_001));
        assert!(yields(40_000, 40_001));
    }
}
