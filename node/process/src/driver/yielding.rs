//! Shares the executor's core with other threads during long background work.
//!
//! An executor that is indexing never sleeps. If no core is idle, a thread that it wakes, such as
//! the control thread or a local client, can then wait for the next scheduler tick.

/// Yields take at most one part in this many of the elapsed time. Without a limit, the executor
/// would get only one turn per time slice of the other threads.
const SHARE_DIVISOR: u64 = 20;
/// The unused share of this much time is saved up, so that brief yields can follow each other.
const SAVED_US_MAX: u64 = 20_000;

#[derive(Default)]
pub(super) struct Yielding {
    not_before_us: u64,
}

impl Yielding {
    /// Lets other runnable threads go first, unless yields have used up their share of the time.
    pub fn offer_core(&mut self, mut mono_us: impl FnMut() -> u64) {
        let began_us = mono_us();
        if began_us >= self.not_before_us {
            std::thread::yield_now();
            let took_us = mono_us().saturating_sub(began_us);
            let from_us = self
                .not_before_us
                .max(began_us.saturating_sub(SAVED_US_MAX));
            self.not_before_us = from_us + took_us * SHARE_DIVISOR;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yields_of_any_length_take_a_small_share_of_the_time() {
        for yield_us in [50, 900, 4000, 50_000] {
            let mut yielding = Yielding::default();
            let (mut now_us, mut lost_us) = (60_000_000, 0);
            while now_us < 70_000_000 {
                let mut times = vec![now_us + yield_us, now_us];
                yielding.offer_core(|| times.pop().unwrap());
                let took_us = if times.is_empty() { yield_us } else { 0 };
                lost_us += took_us;
                now_us += took_us + 500;
            }
            assert!(
                (400_000..600_000).contains(&lost_us),
                "{yield_us}: {lost_us}"
            );
        }
    }
}
