//! Ends a run that loops or deadlocks in real time. The limits are in CPU time, so that a loaded
//! machine does not reach them.

use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

const CPU_LIMIT: Duration = Duration::from_secs(180);
const INTERVAL: Duration = Duration::from_secs(5);
/// A process that uses less CPU time in an interval is idle. The watchdog itself uses far less.
const IDLE_CPU: Duration = Duration::from_millis(2);
/// A simulation never waits in real time, so this many idle intervals in a row are a deadlock.
const IDLE_INTERVALS_MAX: u32 = 24;

/// Returns the CPU time of this process.
pub fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

/// Blocks until this process is stuck, and returns the reason.
pub fn wait_until_stuck() -> &'static str {
    let readings = std::iter::repeat_with(|| {
        std::thread::sleep(INTERVAL);
        cpu_time()
    });
    diagnose(readings).expect("the readings never end")
}

/// Consumes readings of the CPU time until they show that the process is stuck.
fn diagnose(readings: impl Iterator<Item = Duration>) -> Option<&'static str> {
    let (mut last, mut idle) = (Duration::ZERO, 0);
    for used in readings {
        idle = if used < last + IDLE_CPU { idle + 1 } else { 0 };
        last = used;
        if used >= CPU_LIMIT {
            return Some("the run has reached its limit of CPU time");
        }
        if idle >= IDLE_INTERVALS_MAX {
            return Some("the run is deadlocked");
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loops_and_deadlocks_are_stuck_but_a_starved_run_is_not() {
        let an_hour = |ms: fn(u64) -> u64| diagnose((0..720).map(ms).map(Duration::from_millis));
        assert!(an_hour(|n| n * 5_000).is_some_and(|it| it.contains("limit")));
        assert!(an_hour(|n| n.min(9) * 5_000).is_some_and(|it| it.contains("deadlocked")));
        assert_eq!(an_hour(|n| n / 10 * 4), None);
    }
}
