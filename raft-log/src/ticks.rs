//! A shared schedule for periodic work.
//!
//! For an idle process, waking up costs more than most of the work it then does. All periodic work
//! therefore runs at the same instants, called ticks.
//!
//! tokio's timer wheel has 64 ms slots, counted from the creation of the runtime. A timer beyond
//! the current slot wakes the thread twice: at the start of its slot, and at its deadline. Ticks
//! are aligned to slot boundaries, so that each causes only one wakeup.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::sleep;

use crate::clock::{Clock, Moment};

/// The tick interval: two slots of tokio's timer wheel.
pub const TICK: Duration = Duration::from_millis(128);
/// A tick less than this far away counts as the current one, to tolerate small differences between
/// clocks.
const TICK_TOLERANCE: Duration = Duration::from_millis(16);
/// How far ticks precede the slot boundary. tokio rounds deadlines up to a millisecond, so the
/// delay between two clock reads must not push a tick past the boundary.
const AHEAD: Duration = Duration::from_micros(200);

/// Start of tokio's first timer slot, as [`Moment::nanos`], or 0 if unknown.
static BEGAN: AtomicU64 = AtomicU64::new(0);

/// Returns the time until the wall-clock time `unix` reaches a multiple of [`TICK`]. Processes that
/// call [`begin`] at such an instant tick in phase, so a message sent on a tick finds its receiver
/// awake.
pub fn until_common(unix: Duration) -> Duration {
    let passed = unix.as_nanos() % TICK.as_nanos();
    TICK - Duration::from_nanos(passed as u64)
}

/// Aligns the ticks with tokio's timer wheel. Call this immediately before creating the runtime.
/// Without it, or after a suspension, ticks still work, but each causes two wakeups.
pub fn begin() {
    let began = Clock::here().now().before(AHEAD);
    BEGAN.store(began.nanos(), Ordering::Relaxed);
}

/// Returns the time until the next multiple of `period`. If `period` is a multiple of [`TICK`],
/// that instant is a tick.
pub(crate) fn until(now: Moment, period: Duration) -> Duration {
    let passed = now.nanos().saturating_sub(BEGAN.load(Ordering::Relaxed));
    let period = period.as_nanos() as u64;
    Duration::from_nanos(period - passed % period)
}

/// Sleeps until the first tick after `time`.
pub async fn doze(time: Duration) {
    let due = Clock::here().now().after(time);
    sleep(time + until(due, TICK)).await;
}

/// Sleeps until the next tick.
pub async fn next() {
    doze(TICK_TOLERANCE).await;
}

/// Schedules an action on every nth tick.
#[derive(Debug, Default)]
pub(crate) struct Cadence {
    /// The tick on which the action last ran.
    last: Moment,
}

impl Cadence {
    /// Returns whether the action is due at `now`, given the interval `pause` between runs. Ticks
    /// are `period` apart, and the next one is `left` away.
    pub(crate) fn is_due(
        &mut self,
        now: Moment,
        left: Duration,
        period: Duration,
        pause: Duration,
    ) -> bool {
        let next = now.after(left);
        // Attribute this call to a tick. If the next tick is very close, use it, because clock
        // differences can end a sleep slightly early. Otherwise use the previous tick, however late
        // the call is, so that the next tick is not skipped.
        let tick = match left < period / 8 {
            true => next,
            false => next.before(period),
        };
        let is_due = tick.since(self.last) + period / 2 > pause;
        if is_due {
            self.last = tick;
        }
        is_due
    }
}

/// Rounds `time` down to whole ticks, or returns it unchanged if it is shorter than one tick.
pub fn whole(time: Duration) -> Duration {
    match u32::try_from(time.as_millis() / TICK.as_millis()) {
        Ok(ticks @ 1..) => TICK * ticks,
        _ => time,
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use std::time::Instant;
    use tokio::runtime::{Builder, Handle, Runtime};

    const COUNT: u32 = 12;

    /// Returns a runtime that was built without being preempted, which accurate tick alignment
    /// requires.
    fn runtime() -> Runtime {
        loop {
            let before = Instant::now();
            begin();
            let runtime = Builder::new_current_thread().enable_all().build().unwrap();
            if before.elapsed() < AHEAD * 3 {
                return runtime;
            }
        }
    }

    #[test]
    fn a_tick_wakes_an_idle_thread_up_once() {
        let (woken, took) = runtime().block_on(async {
            let metrics = Handle::current().metrics();
            next().await;
            let (before, began) = (metrics.worker_park_count(0), Instant::now());
            for _ in 0..COUNT {
                next().await;
            }
            (metrics.worker_park_count(0) - before, began.elapsed())
        });
        assert!(took > TICK * (COUNT - 1), "{took:?}");
        // tokio also polls for events when a new timer is the earliest one. On a busy machine, a
        // few ticks may cost extra wakeups.
        assert!(woken < u64::from(COUNT) * 5 / 2, "{woken} times");
    }

    #[test]
    fn processes_begin_to_tick_together() {
        for nanos in [0, 1, 64_000_000, 127_999_999, 500_000_000] {
            let unix = Duration::new(1_790_000_000, nanos);
            let left = until_common(unix);
            assert!(!left.is_zero() && left <= TICK, "{left:?}");
            assert_eq!((unix + left).as_nanos() % TICK.as_nanos(), 0);
        }
    }

    /// A late tick must not cause the next one to be skipped, or a busy leader would skip
    /// heartbeats.
    #[test]
    fn late_tick_does_not_skip_the_next_one() {
        let ms = Duration::from_millis;
        let began = Moment::default().after(ms(1_000_000));
        let due = |pause| {
            let mut cadence = Cadence::default();
            let mut is_due = |tick: u32, late: Duration| {
                let now = began.after(TICK * tick + late);
                cadence.is_due(now, TICK - late, TICK, pause)
            };
            [
                is_due(0, ms(0)),
                is_due(1, ms(70)),
                is_due(2, ms(0)),
                is_due(3, ms(110)),
                is_due(4, ms(20)),
            ]
        };
        assert_eq!(due(TICK), [true; 5]);
        assert_eq!(due(TICK * 2), [true, false, true, false, true]);
        let mut cadence = Cadence::default();
        assert!(cadence.is_due(began.before(ms(5)), ms(5), TICK, TICK));
        assert!(!cadence.is_due(began, TICK, TICK, TICK), "it was early");
    }

    #[test]
    fn whole_keeps_durations_shorter_than_a_tick() {
        let ms = Duration::from_millis;
        assert_eq!(whole(ms(127)), ms(127));
        assert_eq!(whole(ms(128)), TICK);
        assert_eq!(whole(ms(300)), TICK * 2);
    }
}
