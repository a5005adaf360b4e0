//! Slows down a disk's background I/O while it delays the log.
//!
//! The logs report their syncs to the disk's [`Pacer`]. While these take much longer than they did
//! without background I/O, the pause after each step of that I/O grows. Otherwise it decays.
//!
//! Background work cannot starve. The pause is limited, and a [`Job`] pauses only while it is well
//! ahead of the log.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::batch_sizes::varied;
use crate::rt::lock;

/// The amount of I/O between two pauses.
const STEP_BYTES: usize = 512 << 10;
/// The pause per step after the first slow window, and its limit, which allows 32 MB/s.
const PAUSE_FIRST: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(16);
/// A shorter pause is omitted.
const PAUSE_MIN: Duration = Duration::from_micros(250);
/// Syncs are averaged over this time, so that one outlier among many has no effect.
const WINDOW: Duration = Duration::from_millis(50);
/// Syncs are slow if they take twice as long as usual, plus this.
const TOLERANCE: Duration = Duration::from_micros(500);
/// The time constant of the pause's decay. Also how long a sync or a step counts as recent.
const DECAY: Duration = Duration::from_secs(2);
/// The number of windows over which the usual duration of a sync is averaged.
const USUAL_WINDOWS: u32 = 8;
/// A [`Job`] stays this many times as fast as the log. Pauses thus let the log grow by at most a
/// sixth of a snapshot while that is written and sent.
const LEAD: u64 = 12;

/// The pace of one disk's background I/O. Clones share it.
#[derive(Clone, Default)]
pub struct Pacer(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    logged_bytes: u64,
    /// Each guard from [`Pacer::hurry`] is a clone.
    hurries: Arc<()>,
    window_began: Option<Instant>,
    /// The total duration and the number of the window's syncs.
    window: (Duration, u32),
    usual: Option<Duration>,
    last_step: Option<Instant>,
    last_job_step: Option<Instant>,
    pause: Duration,
}

fn is_recent(at: Option<Instant>, now: Instant) -> bool {
    at.is_some_and(|at| now.duration_since(at) < DECAY)
}

impl Pacer {
    /// Records that a log has synced `bytes`.
    pub(crate) fn on_sync(&self, now: Instant, took: Duration, bytes: u64) {
        let mut state = lock(&self.0);
        state.logged_bytes += bytes;
        state.window = (state.window.0 + took, state.window.1 + 1);
        let elapsed = state
            .window_began
            .map_or(WINDOW, |at| now.duration_since(at));
        if elapsed < WINDOW {
            return;
        }
        state.window_began = Some(now);
        let (total, count) = std::mem::take(&mut state.window);
        let mean = total / count;
        let usual = *state.usual.get_or_insert(mean);
        // A slow sync may have blocked the background I/O too.
        let is_shared = is_recent(state.last_step.map(|at| at + took), now);
        let has_job = is_recent(state.last_job_step.map(|at| at + took), now);
        // A scrub near its slowest pace hardly uses the disk, so slow syncs are due to the workload.
        let is_negligible = !has_job && state.pause >= PAUSE_MAX / 2;
        // During other background I/O, only an estimate that is far too high is corrected.
        if !is_shared || is_negligible || mean < usual / 2 {
            state.usual = Some((usual * (USUAL_WINDOWS - 1) + mean) / USUAL_WINDOWS);
        }
        state.pause = match is_shared && mean > usual * 2 + TOLERANCE {
            true => (state.pause * 3 / 2).clamp(PAUSE_FIRST, PAUSE_MAX),
            false => state
                .pause
                .mul_f64(DECAY.saturating_sub(elapsed).div_duration_f64(DECAY)),
        };
    }

    /// Records `bytes` of background I/O, and returns the pause that must follow, if any. Work that
    /// the log waits for uses a [`Job`] instead.
    pub fn on_step(&self, now: Instant, bytes: u64) -> Option<Duration> {
        let mut state = lock(&self.0);
        state.last_step = Some(now);
        let yields = state.pause >= PAUSE_MIN && is_recent(state.window_began, now);
        yields.then(|| state.pause.mul_f64(bytes as f64 / STEP_BYTES as f64))
    }

    /// Lets all jobs omit their pauses until the result is dropped.
    pub(crate) fn hurry(&self) -> impl Send + use<> {
        lock(&self.0).hurries.clone()
    }

    pub fn begin_job(&self) -> Job {
        Job {
            pacer: self.clone(),
            logged_before: lock(&self.0).logged_bytes,
            done_bytes: 0,
            step_bytes: 0,
        }
    }
}

/// Background I/O that must end before the log can be compacted.
pub struct Job {
    pacer: Pacer,
    logged_before: u64,
    done_bytes: u64,
    step_bytes: usize,
}

impl Job {
    /// Returns the number of bytes until the next pause may be due.
    pub fn step_left(&self) -> usize {
        varied(STEP_BYTES, 512).saturating_sub(self.step_bytes)
    }

    /// Records `bytes` of I/O, and returns the pause that must follow, if any.
    pub fn advance(&mut self, now: Instant, bytes: usize) -> Option<Duration> {
        self.step_bytes += bytes;
        if self.step_left() > 0 {
            return None;
        }
        let bytes = std::mem::take(&mut self.step_bytes) as u64;
        self.done_bytes += bytes;
        lock(&self.pacer.0).last_job_step = Some(now);
        let pause = self.pacer.on_step(now, bytes)?;
        let state = lock(&self.pacer.0);
        let is_ahead = self.done_bytes / LEAD > state.logged_bytes - self.logged_before;
        (is_ahead && Arc::strong_count(&state.hurries) == 1).then_some(pause)
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn a_scrub_yields_to_a_heavier_workload_only_until_that_is_usual() {
        let (pacer, mut now) = (Pacer::default(), Instant::now());
        pacer.on_sync(now, MS, 100);
        let mut pauses = Vec::new();
        for _ in 0..1000 {
            pauses.push(pacer.on_step(now, STEP_BYTES as u64));
            now += WINDOW;
            pacer.on_sync(now, MS * 20, 100);
        }
        assert!(pauses.contains(&Some(PAUSE_MAX)));
        assert_eq!(pauses.last(), Some(&None));
    }

    #[test]
    fn a_job_yields_to_slow_syncs_while_it_is_ahead_of_the_log() {
        let (pacer, mut now) = (Pacer::default(), Instant::now());
        let mut job = pacer.begin_job();
        for (sync_ms, logged, expected, what) in [
            (5, 100, None, "the disk is always this slow"),
            (20, 100, Some(PAUSE_MAX), "slow syncs do not become usual"),
            (6, 100, None, "the syncs have recovered"),
            (20, STEP_BYTES as u64, None, "the log is too fast"),
        ] {
            let mut pause = None;
            for _ in 0..1000 {
                now += WINDOW;
                pacer.on_sync(now, MS * sync_ms, logged);
                pause = job.advance(now, STEP_BYTES);
            }
            assert_eq!(pause, expected, "{what}");
            let _hurry = pacer.hurry();
            assert_eq!(job.advance(now, STEP_BYTES), None);
        }
        assert_eq!(pacer.on_step(now, STEP_BYTES as u64), Some(PAUSE_MAX));
        assert_eq!(pacer.on_step(now + DECAY, 1), None, "the log is idle");
    }
}
