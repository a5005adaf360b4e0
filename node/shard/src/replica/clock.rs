//! Gives log entries their times.
//!
//! Commit times never decrease, so they cannot show that the shard's clock was set back, and a jump
//! forward looks like an idle period. The leader knows both, and adds them to its entries.

/// A smaller change of the clock is not a jump.
const JUMP_MS: u64 = 1000;

/// The times of a log entry, as Unix times in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Times {
    pub commit_ms: Option<u64>,
    /// See [`Metadata::clock_ms`](crate::state::Metadata::clock_ms).
    pub clock_ms: Option<u64>,
    pub jumped_from_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CommitClock {
    now_ms: Option<u64>,
    monotonic_ms: u64,
    /// On the leader, the Unix time minus the monotonic time, without a jump that is not yet logged.
    offset_ms: Option<u64>,
    /// The commit time of the latest proposal.
    pub proposed_ms: u64,
}

impl CommitClock {
    /// Sets the time. On the leader, `logged_ms` is what the clock showed at the last applied entry.
    pub fn set(&mut self, now_ms: u64, monotonic_ms: u64, logged_ms: Option<u64>) {
        (self.now_ms, self.monotonic_ms) = (Some(now_ms), monotonic_ms);
        // A new leader, as after a restart, can only tell that its clock is behind the log.
        self.offset_ms = logged_ms.map(|logged_ms| {
            let initial = logged_ms.max(now_ms).wrapping_sub(monotonic_ms);
            self.offset_ms.unwrap_or(initial)
        });
        if self.jumped_from_ms().is_none() {
            self.accept();
        }
    }

    fn accept(&mut self) {
        let now_ms = self.offset_ms.and(self.now_ms);
        self.offset_ms = now_ms.map(|ms| ms.wrapping_sub(self.monotonic_ms));
    }

    /// If the clock has jumped since the last proposal, returns what it would show otherwise.
    pub fn jumped_from_ms(&self) -> Option<u64> {
        let expected_ms = self.offset_ms?.wrapping_add(self.monotonic_ms);
        (expected_ms.abs_diff(self.now_ms?) > JUMP_MS).then_some(expected_ms)
    }

    /// Returns the times for a new entry. `latest_ms` is the commit time of the previous one.
    pub fn next(&mut self, latest_ms: u64) -> Times {
        let Some(now_ms) = self.now_ms else {
            return Times::default();
        };
        let jumped_from_ms = self.jumped_from_ms();
        self.accept();
        self.proposed_ms = now_ms.max(latest_ms);
        Times {
            commit_ms: Some(self.proposed_ms),
            clock_ms: (now_ms < latest_ms).then_some(now_ms),
            jumped_from_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the commit time, the clock and the start of a jump, or 0 for each that is absent.
    fn propose(clock: &mut CommitClock, now_ms: u64, monotonic_ms: u64) -> [u64; 3] {
        clock.set(now_ms, monotonic_ms, Some(0));
        let times = clock.next(clock.proposed_ms);
        [times.commit_ms, times.clock_ms, times.jumped_from_ms].map(Option::unwrap_or_default)
    }

    #[test]
    fn each_jump_is_logged_once_and_commit_times_do_not_decrease() {
        let clock = &mut CommitClock::default();
        assert_eq!(propose(clock, 10_000, 0), [10_000, 0, 0]);
        assert_eq!(propose(clock, 20_900, 10_000), [20_900, 0, 0]);
        assert_eq!(propose(clock, 90_000, 11_000), [90_000, 0, 21_900]);
        assert_eq!(propose(clock, 23_000, 12_000), [90_000, 23_000, 91_000]);
        assert_eq!(propose(clock, 24_000, 13_000), [90_000, 24_000, 0]);
        assert_eq!(propose(clock, 91_000, 80_000), [91_000, 0, 0]);
    }

    #[test]
    fn a_new_leader_compares_its_clock_with_the_log() {
        for (logged_ms, expected) in [(5000, None), (50_500, None), (90_000, Some(90_000))] {
            let mut clock = CommitClock::default();
            // What a follower's clock did is irrelevant.
            clock.set(1000, 0, None);
            clock.set(50_000, 100, Some(logged_ms));
            assert_eq!(clock.jumped_from_ms(), expected);
        }
    }
}
