//! Detects a disk that has stopped responding, although it reports no error.
//!
//! The writer counts its disk operations in [`Activity`], and a task samples that count with a
//! [`HangDetector`]. An idle log is probed, because nothing else would reveal its disk's state.
//!
//! - Each operation is timed separately, so a long queue on a slow disk is not a hang.
//! - Time counts only while the sampling task runs, so a stopped process is not a hang.
//! - A hang ends only after a period of prompt operations, so a marginal disk does not flap.
//! - The idle logs of a witness take turns to probe their disk, until one of them finds it slow.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::rt::lock;

/// The interval between samples. A longer gap counts as twice this.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The disk hangs once an operation has taken this long.
pub const HANG: Duration = Duration::from_secs(8);
/// The hang ends once no operation has taken longer than `PROMPT` for `CALM`.
const PROMPT: Duration = Duration::from_secs(2);
const CALM: Duration = Duration::from_secs(3);
/// An idle disk is probed at this interval.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);

// Otherwise a hang could end before a slow operation is recognized as slow.
const _: () = assert!(CALM.as_millis() >= PROMPT.as_millis() + 2 * SAMPLE_INTERVAL.as_millis());

/// What the writer is doing.
#[derive(Default)]
pub struct Activity {
    /// Increases whenever an operation begins or ends, and is odd during one. Only the writer
    /// changes it.
    count: AtomicU64,
    is_hung: AtomicBool,
}

impl Activity {
    /// Begins an operation, which ends any previous one.
    pub(super) fn begin(&self) {
        self.count.store((self.count() + 1) | 1, Ordering::Relaxed);
    }

    pub(super) fn end(&self) {
        self.count.store((self.count() | 1) + 1, Ordering::Relaxed);
    }

    fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    pub fn is_hung(&self) -> bool {
        self.is_hung.load(Ordering::Relaxed)
    }
}

/// The result of a sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    /// The writer must be given an operation to perform.
    ProbeIsDue,
    Hangs,
    Recovered,
}

/// The schedule of probes that the logs of a process share.
#[derive(Default)]
pub struct Probes {
    next_turn: Mutex<Option<Instant>>,
    /// Increases with each sample that finds an operation to have become slow.
    alarms: AtomicU64,
}

impl Probes {
    fn reserve_turn(&self, now: Instant) -> Instant {
        let mut next = lock(&self.next_turn);
        let turn = next.map_or(now, |at| at.max(now));
        *next = Some(turn + PROBE_INTERVAL);
        turn
    }
}

#[derive(Default)]
pub struct HangDetector {
    /// The value of `count` after the last probe, and that of [`Probes::alarms`] before it.
    probed: (u64, u64),
    turn: Option<Instant>,
    count: u64,
    /// How long `count` has been unchanged.
    unchanged: Duration,
    /// The time since an operation was last seen to be slow.
    calm: Duration,
}

impl HangDetector {
    /// Takes a sample, `elapsed` after the previous one, and updates [`Activity::is_hung`].
    pub fn poll(
        &mut self,
        activity: &Activity,
        probes: &Probes,
        now: Instant,
        elapsed: Duration,
    ) -> Option<Finding> {
        let (count, elapsed) = (activity.count(), elapsed.min(SAMPLE_INTERVAL * 2));
        self.unchanged = match std::mem::replace(&mut self.count, count) == count {
            true => self.unchanged + elapsed,
            false => Duration::ZERO,
        };
        let (is_busy, was_hung) = (count % 2 == 1, activity.is_hung());
        self.calm = match is_busy && self.unchanged >= PROMPT {
            true => Duration::ZERO,
            false => self.calm + elapsed,
        };
        if is_busy && (PROMPT..PROMPT + elapsed).contains(&self.unchanged) {
            probes.alarms.fetch_add(1, Ordering::Relaxed);
        }
        let is_hung = match was_hung {
            true => is_busy && !self.unchanged.is_zero() || self.calm <= CALM,
            false => is_busy && self.unchanged >= HANG,
        };
        activity.is_hung.store(is_hung, Ordering::Relaxed);
        match (was_hung, is_hung) {
            (false, true) => Some(Finding::Hangs),
            (true, false) => Some(Finding::Recovered),
            _ if is_busy => None,
            _ => (is_hung || self.poll_probe(probes, now)).then_some(Finding::ProbeIsDue),
        }
    }

    /// Returns whether to probe an idle log. The first probe after a write needs no turn, because
    /// it also makes the watermark durable.
    fn poll_probe(&mut self, probes: &Probes, now: Instant) -> bool {
        if self.unchanged < PROBE_INTERVAL {
            return false;
        }
        let alarms = probes.alarms.load(Ordering::Relaxed);
        if self.probed == (self.count, alarms) {
            if now < *self.turn.get_or_insert_with(|| probes.reserve_turn(now)) {
                return false;
            }
            self.turn = None;
        }
        // The probe's operation begins and ends.
        self.probed = (self.count + 2, alarms);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::Finding::{Hangs, Recovered};
    use super::*;

    /// Simulates two minutes. An operation that begins in second `s` takes `takes(s)` seconds.
    /// Without `is_loaded`, the only operations are probes. Returns the changes and their seconds.
    fn changes(is_loaded: bool, takes: impl Fn(u64) -> u64) -> Vec<(Finding, u64)> {
        let (activity, mut detector) = (Activity::default(), HangDetector::default());
        let (mut ends, mut changes) = (None, Vec::new());
        let (probes, start) = (Probes::default(), Instant::now());
        for sample in 0..240 {
            let now = start + SAMPLE_INTERVAL * sample as u32;
            if ends.take_if(|ends| *ends <= sample).is_some() && !is_loaded {
                activity.end();
            }
            let mut is_wanted = false;
            if is_loaded && ends.is_none() {
                activity.begin();
                ends = Some(sample + 2 * takes(sample / 2));
            }
            match detector.poll(&activity, &probes, now, SAMPLE_INTERVAL) {
                Some(Finding::ProbeIsDue) => is_wanted = true,
                change => changes.extend(change.map(|it| (it, sample / 2))),
            }
            if is_wanted && ends.is_none() {
                activity.begin();
                ends = Some(sample + 2 * takes(sample / 2));
            }
        }
        changes
    }

    #[test]
    fn a_hang_begins_and_ends_with_or_without_load() {
        let takes = |second| 60u64.saturating_sub(second) * u64::from(second >= 20);
        assert_eq!(changes(true, takes), [(Hangs, 28), (Recovered, 63)]);
        assert_eq!(changes(false, takes), [(Hangs, 30), (Recovered, 63)]);
    }

    #[test]
    fn a_slow_or_marginal_disk_does_not_flap() {
        for is_loaded in [false, true] {
            assert_eq!(changes(is_loaded, |_| 7), []);
            let marginal = changes(is_loaded, |second| [9, 3, 10, 5][second as usize % 4]);
            assert!(matches!(marginal[..], [(Hangs, _)]), "{marginal:?}");
        }
    }

    #[test]
    fn a_stopped_process_is_not_a_hang() {
        let (activity, mut detector) = (Activity::default(), HangDetector::default());
        activity.begin();
        for elapsed in [SAMPLE_INTERVAL, HANG * 100, SAMPLE_INTERVAL] {
            let found = detector.poll(&activity, &Probes::default(), Instant::now(), elapsed);
            assert_eq!(found, None);
        }
    }

    #[test]
    fn idle_logs_take_turns_to_probe_and_all_notice_a_hang() {
        let (probes, start) = (Probes::default(), Instant::now());
        let mut logs: [(Activity, HangDetector); 20] = Default::default();
        // The disk hangs after 80 seconds, for 16 seconds.
        for sample in 1..=192 {
            let now = start + SAMPLE_INTERVAL * sample;
            for (activity, detector) in &mut logs {
                let found = detector.poll(activity, &probes, now, SAMPLE_INTERVAL);
                if found == Some(Finding::ProbeIsDue) {
                    activity.begin();
                    if sample <= 160 {
                        activity.end();
                    }
                }
            }
        }
        for (activity, _) in &logs {
            assert_eq!((activity.count() / 2, activity.is_hung()), (1, true));
        }
    }
}
