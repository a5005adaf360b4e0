//! The clock used to measure leases.
//!
//! A [`Moment`] includes the time that the machine spent suspended, if the system has such a clock.
//! On Linux, `std::time::Instant` does not, so a leader that measured its lease with it would serve
//! stale reads after the machine resumes. Only a [`Clock`] produces a `Moment`, and there is no
//! conversion from `Instant`.
//!
//! A follower's promise not to vote for another leader is measured with the clock of openraft's
//! runtime ([`Promised`]), which excludes suspension. See "Why a lease is safe" in the crate
//! documentation.

use std::time::Duration;

/// A reading of a [`Clock`]. Readings from different machines or process runs are not comparable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Moment(Duration);

impl Moment {
    /// Returns the time elapsed since `earlier`, saturating at zero.
    pub fn since(self, earlier: Moment) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    pub fn after(self, time: Duration) -> Moment {
        Moment(self.0.saturating_add(time))
    }

    pub fn before(self, time: Duration) -> Moment {
        Moment(self.0.saturating_sub(time))
    }

    /// Returns the nanoseconds since the clock's epoch, for storage in an atomic.
    pub(crate) fn nanos(self) -> u64 {
        u64::try_from(self.0.as_nanos()).unwrap_or(u64::MAX)
    }

    /// The inverse of [`Moment::nanos`].
    pub(crate) fn of_nanos(nanos: u64) -> Moment {
        Moment(Duration::from_nanos(nanos))
    }
}

/// An instant of openraft's clock. A follower uses this clock to time the period in which it must
/// not vote for another leader.
pub type Promised = openraft::type_config::alias::InstantOf<crate::raft::Types>;

/// Returns the current time of openraft's clock.
pub fn promised_now() -> Promised {
    openraft_rt::Instant::now()
}

/// A handle to this machine's clock. In the simulator, each node has its own clock, which is
/// subject to [`faults`].
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    #[cfg(madsim)]
    node: &'static faults::NodeClock,
}

impl Clock {
    /// Returns the clock of the current machine.
    pub fn here() -> Clock {
        Clock {
            #[cfg(madsim)]
            node: faults::of(madsim::plugin::node()),
        }
    }

    /// Returns the current time.
    #[cfg(all(not(madsim), any(target_os = "linux", target_os = "android")))]
    pub fn now(self) -> Moment {
        use rustix::time::{ClockId, clock_gettime};
        let now = clock_gettime(ClockId::Boottime);
        // The clock starts at boot, so neither field is negative.
        Moment(Duration::new(now.tv_sec as u64, now.tv_nsec as u32))
    }

    /// Returns the current time.
    #[cfg(all(not(madsim), not(any(target_os = "linux", target_os = "android"))))]
    pub fn now(self) -> Moment {
        use std::sync::OnceLock;
        use std::time::Instant;
        static BEGIN: OnceLock<Instant> = OnceLock::new();
        Moment(BEGIN.get_or_init(Instant::now).elapsed())
    }

    /// Returns the current time.
    #[cfg(madsim)]
    pub fn now(self) -> Moment {
        Moment(
            match crate::injected_bugs::injected("lease_clock_stands_still") {
                true => self.node.awake(),
                false => self.node.elapsed(),
            },
        )
    }
}

/// Clock faults for simulated nodes. Like a real machine, each node has two clocks: one includes
/// time spent suspended and the other does not. Both can drift.
#[cfg(madsim)]
pub mod faults {
    use madsim::task::NodeId;
    use std::collections::BTreeMap;
    use std::ops::{Add, AddAssign, Sub, SubAssign};
    use std::sync::{Mutex, MutexGuard, PoisonError};
    use std::time::{Duration, Instant};

    static CLOCKS: Mutex<BTreeMap<NodeId, &'static NodeClock>> = Mutex::new(BTreeMap::new());

    /// Returns the clocks of `node`, which live until the process exits.
    pub fn of(node: NodeId) -> &'static NodeClock {
        let mut clocks = CLOCKS.lock().unwrap_or_else(PoisonError::into_inner);
        clocks
            .entry(node)
            .or_insert_with(|| Box::leak(Box::new(NodeClock::new())))
    }

    #[derive(Debug)]
    struct Faults {
        /// When the rate last changed.
        since: Instant,
        /// The clock's reading at `since`.
        shown: Duration,
        rate_ppm: i32,
        suspended: Duration,
    }

    /// The two clocks of a simulated node. See the module documentation.
    #[derive(Debug)]
    pub struct NodeClock(Mutex<Faults>);

    impl NodeClock {
        fn new() -> NodeClock {
            NodeClock(Mutex::new(Faults {
                since: Instant::now(),
                // Start above zero, so that durations can be subtracted.
                shown: Duration::from_secs(1000),
                rate_ppm: 0,
                suspended: Duration::ZERO,
            }))
        }

        fn lock(&self) -> MutexGuard<'_, Faults> {
            self.0.lock().unwrap_or_else(PoisonError::into_inner)
        }

        /// Reads the clock that includes suspension.
        pub fn elapsed(&self) -> Duration {
            self.lock().elapsed()
        }

        /// Reads the clock that stops while the machine is suspended.
        pub fn awake(&self) -> Duration {
            let faults = self.lock();
            faults.elapsed().saturating_sub(faults.suspended)
        }

        /// Records that the node has just been suspended for `time`. Must be called before the node
        /// resumes.
        pub fn was_suspended(&self, time: Duration) {
            let mut faults = self.lock();
            let rate = faults.rate();
            faults.suspended += time.mul_f64(rate);
        }

        /// Sets the drift of both clocks, in parts per million. Positive values make them run fast,
        /// negative values slow.
        pub fn drift(&self, rate_ppm: i32) {
            let mut faults = self.lock();
            faults.shown = faults.elapsed();
            faults.since = Instant::now();
            faults.rate_ppm = rate_ppm;
        }
    }

    impl Faults {
        fn rate(&self) -> f64 {
            1.0 + f64::from(self.rate_ppm) / 1e6
        }

        fn elapsed(&self) -> Duration {
            let real = self.since.elapsed();
            self.shown
                + match self.rate_ppm {
                    0 => real,
                    _ => real.mul_f64(self.rate()),
                }
        }
    }

    /// An instant of openraft's clock in the simulator. This clock stops while the machine is
    /// suspended.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    pub struct AwakeInstant(Duration);

    impl openraft_rt::Instant for AwakeInstant {
        fn checked_add(&self, time: Duration) -> Option<Self> {
            self.0.checked_add(time).map(AwakeInstant)
        }

        fn checked_sub(&self, time: Duration) -> Option<Self> {
            self.0.checked_sub(time).map(AwakeInstant)
        }

        fn now() -> Self {
            AwakeInstant(of(madsim::plugin::node()).awake())
        }
    }

    impl Add<Duration> for AwakeInstant {
        type Output = Self;
        fn add(self, time: Duration) -> Self {
            AwakeInstant(self.0 + time)
        }
    }

    impl AddAssign<Duration> for AwakeInstant {
        fn add_assign(&mut self, time: Duration) {
            self.0 += time;
        }
    }

    impl Sub<Duration> for AwakeInstant {
        type Output = Self;
        fn sub(self, time: Duration) -> Self {
            AwakeInstant(self.0.saturating_sub(time))
        }
    }

    impl SubAssign<Duration> for AwakeInstant {
        fn sub_assign(&mut self, time: Duration) {
            self.0 = self.0.saturating_sub(time);
        }
    }

    impl Sub for AwakeInstant {
        type Output = Duration;
        fn sub(self, earlier: Self) -> Duration {
            self.0.saturating_sub(earlier.0)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_in_order_and_never_negative() {
        let clock = Clock::here();
        let first = clock.now();
        std::thread::sleep(Duration::from_millis(2));
        let second = clock.now();
        assert!(second.since(first) >= Duration::from_millis(2));
        assert_eq!(first.since(second), Duration::ZERO);
        assert!(first.after(Duration::from_secs(5)) > second);
        assert_eq!(Moment::of_nanos(first.nanos()), first);
    }

    /// On Linux, the clock must be `CLOCK_BOOTTIME`, which keeps running during suspension.
    #[cfg(all(target_os = "linux", not(madsim)))]
    #[test]
    fn clock_includes_suspended_time() {
        use rustix::time::{ClockId, clock_gettime};
        let boot = |t: rustix::time::Timespec| Duration::new(t.tv_sec as u64, t.tv_nsec as u32);
        let before = boot(clock_gettime(ClockId::Boottime));
        let shown = Clock::here().now().0;
        let after = boot(clock_gettime(ClockId::Boottime));
        assert!((before..=after).contains(&shown));
    }
}
