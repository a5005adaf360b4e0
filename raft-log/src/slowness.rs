//! Decides when a leader that is alive but slow transfers its leadership.
//!
//! A process that is throttled or stopped in short bursts still sends enough heartbeats to prevent
//! an election. To detect this, each data node sleeps once per tick and notes whether it woke up
//! late. The share of late wakeups approximates the share of time in which the process cannot run.
//!
//! - A single pause is one late wakeup, however long it is. Elections handle long pauses.
//! - Commands do not delay a sleeping thread, so a busy leader is not slow.
//! - The successor must have almost no late wakeups. Nodes on the same overloaded machine have
//!   similar shares, so none of them relieves another.
//! - A node that is throttled only under a leader's load looks healthy as a follower. To keep two
//!   such nodes from alternating, a node that was a slow leader does not relieve another one during
//!   a hold-down period, which grows with each repetition. Elections and planned failovers ignore
//!   this period.
//!
//! This module reads no clock. `drive/probe.rs` takes the samples.

use std::fmt;
use std::time::Duration;

use holdfast_ids::NodeId;

use crate::clock::Moment;
use crate::health::Report;

/// A wakeup is late if it is delayed by more than this, which exceeds a few scheduler time slices.
const LATE: Duration = Duration::from_millis(15);
/// The number of wakeups considered, which span at least four seconds.
const WINDOW: u32 = u32::BITS;
/// A node with at least this many late wakeups in the window is slow.
const SLOW_MIN: u32 = 20;
/// A node with more late wakeups in the window than this does not relieve a leader.
const PROMPT_MAX: u32 = 4;
/// The number of wakeups for which a late one counts as recent.
const RECENT: u32 = 8;
/// Minimum time between two attempts to transfer leadership, each of which may pause writes.
pub const RETRY: Duration = Duration::from_secs(10);
/// The first hold-down period, the factor by which it grows, and its maximum.
const HOLD_MIN: Duration = Duration::from_secs(5 * 60);
const HOLD_GROWTH: u32 = 4;
const HOLD_MAX: Duration = Duration::from_secs(6 * 3600);
/// After this long without an attempt, the hold-down period starts at its minimum again.
const HOLD_RESET: Duration = Duration::from_secs(24 * 3600);

/// The decision that this node or its disk is too slow to lead. It is displayed as the reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowLeader {
    /// The node that should take over.
    pub successor: NodeId,
    /// The number of late wakeups, or `None` if the cause is a hung disk.
    pub(crate) late: Option<u32>,
}

impl fmt::Display for SlowLeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(late) = self.late else {
            return f.write_str("This node's disk hangs");
        };
        write!(
            f,
            "This process is throttled or starved of CPU ({late} of its last {WINDOW} wakeups were \
             more than {} ms late)",
            LATE.as_millis()
        )
    }
}

/// One node's recent wakeups and transfer attempts.
#[derive(Debug, Default)]
pub(crate) struct Slowness {
    /// One bit per wakeup, set if it was late. The lowest bit is the newest.
    late: u32,
    /// The number of wakeups so far, up to [`WINDOW`].
    samples: u32,
    /// When this node last attempted a transfer, and the hold-down period that began then.
    attempt: Option<(Moment, Duration)>,
}

impl Slowness {
    /// Records a sleep that ended `delay` after it was due.
    pub fn on_wakeup(&mut self, delay: Duration) {
        self.late = self.late << 1 | u32::from(delay > LATE);
        self.samples = WINDOW.min(self.samples + 1);
    }

    /// Returns whether one more late wakeup could count against this node.
    pub fn is_suspect(&self) -> bool {
        self.late.count_ones() >= PROMPT_MAX
    }

    pub fn is_slow(&self) -> bool {
        self.late.count_ones() >= SLOW_MIN && self.late.trailing_zeros() < RECENT
    }

    /// Returns whether this node offers to take over from a slow leader.
    pub fn can_relieve(&self, now: Moment) -> bool {
        self.samples == WINDOW
            && self.late.count_ones() <= PROMPT_MAX
            && self.attempt.is_none_or(|(at, hold)| now.since(at) >= hold)
    }

    /// On the leader, decides whether to attempt a transfer now. `replicas` are the responsive data
    /// voters, in order of preference.
    pub fn poll_handover(
        &mut self,
        now: Moment,
        replicas: &[(NodeId, Report)],
    ) -> Option<SlowLeader> {
        if !self.is_slow() {
            return None;
        }
        let is_fit = |report: &Report| report.can_relieve && report.condition.can_take_over();
        let (successor, _) = *replicas.iter().find(|(_, report)| is_fit(report))?;
        let hold = match self.attempt.map(|(at, hold)| (now.since(at), hold)) {
            Some((age, _)) if age < RETRY => return None,
            // Retrying a failed transfer does not count as a repetition.
            Some((age, hold)) if age < hold => hold,
            Some((age, hold)) if age < HOLD_RESET => HOLD_MAX.min(hold * HOLD_GROWTH),
            _ => HOLD_MIN,
        };
        self.attempt = Some((now, hold));
        let late = Some(self.late.count_ones());
        Some(SlowLeader { successor, late })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::Condition;

    /// A process that alternately stops and runs for these numbers of milliseconds.
    type Duty = (u64, u64);

    const HEALTHY: Duty = (0, 1);
    const SLOW: Duty = (90, 10);
    const TICK_MS: u64 = crate::ticks::TICK.as_millis() as u64;

    /// A leader and a follower.
    #[derive(Default)]
    struct Pair {
        /// Each node and the time until which it sleeps. The leader is first.
        nodes: [(Slowness, u64); 2],
        now_ms: u64,
        follower: Condition,
        transfers_fail: bool,
    }

    impl Pair {
        /// Runs with the given duties of the leader and the follower. Returns after how many
        /// seconds each transfer was attempted.
        fn run(&mut self, seconds: u64, duties: [Duty; 2]) -> Vec<u64> {
            let (began, mut attempts) = (self.now_ms, Vec::new());
            while self.now_ms < began + seconds * 1000 {
                self.now_ms += TICK_MS;
                for ((node, wakes_ms), (stop, run)) in self.nodes.iter_mut().zip(duties) {
                    if self.now_ms > *wakes_ms {
                        let delay = stop.saturating_sub(self.now_ms % (stop + run));
                        *wakes_ms = self.now_ms + delay;
                        node.on_wakeup(Duration::from_millis(delay));
                    }
                }
                let now = Moment::default().after(Duration::from_millis(self.now_ms));
                let report = Report {
                    condition: self.follower,
                    can_relieve: self.nodes[1].0.can_relieve(now),
                };
                let replicas = [(NodeId([1; 20]), report)];
                if self.nodes[0].0.poll_handover(now, &replicas).is_some() {
                    attempts.push((self.now_ms - began) / 1000);
                    self.nodes.rotate_left(usize::from(!self.transfers_fail));
                }
            }
            attempts
        }
    }

    #[test]
    fn a_node_becomes_suspect_just_before_late_wakeups_count() {
        let mut node = Slowness::default();
        (0..WINDOW).for_each(|_| node.on_wakeup(Duration::ZERO));
        while !node.is_suspect() {
            node.on_wakeup(LATE * 2);
        }
        assert!(node.can_relieve(Moment::default()));
        node.on_wakeup(LATE * 2);
        assert!(!node.can_relieve(Moment::default()));
    }

    #[test]
    fn slow_leader_hands_over_once_within_seconds() {
        for duty in [SLOW, (180, 20), (200, 10), (90, 20), (360, 40)] {
            let mut pair = Pair::default();
            assert!(pair.run(10, [HEALTHY; 2]).is_empty());
            let attempts = pair.run(60, [duty, HEALTHY]);
            assert!(matches!(attempts[..], [2..=8]), "{duty:?}: {attempts:?}");
        }
    }

    #[test]
    fn leader_stays_unless_it_is_slow_and_its_follower_is_prompt() {
        for (duties, what) in [
            ([SLOW, SLOW], "equally slow"),
            ([SLOW, (40, 60)], "an overloaded machine"),
            ([(50, 50), HEALTHY], "mild throttling"),
            ([(12, 1), HEALTHY], "short scheduling delays"),
            ([(5000, 2000), HEALTHY], "long pauses"),
        ] {
            let mut pair = Pair::default();
            for duties in [duties, [HEALTHY; 2], duties] {
                assert!(pair.run(300, duties).is_empty(), "{what}");
            }
        }
    }

    #[test]
    fn leader_waits_until_its_follower_can_take_over() {
        let mut pair = Pair::default();
        for condition in [Condition::Loading, Condition::Behind, Condition::Indexing] {
            pair.follower = condition;
            assert!(pair.run(60, [SLOW, HEALTHY]).is_empty());
        }
        pair.follower = Condition::Ready;
        assert_eq!(pair.run(60, [SLOW, HEALTHY]), [0]);
    }

    #[test]
    fn failed_transfer_is_retried_without_a_longer_hold_down() {
        let mut pair = Pair {
            transfers_fail: true,
            ..Pair::default()
        };
        assert_eq!(pair.run(30, [SLOW, HEALTHY]), [4, 14, 24]);
        assert_eq!(pair.nodes[0].0.attempt.unwrap().1, HOLD_MIN);
    }

    #[test]
    fn nodes_that_are_slow_only_as_leader_alternate_ever_more_rarely() {
        let mut pair = Pair::default();
        for _ in 0..2 {
            let attempts = pair.run(3 * 3600, [SLOW, HEALTHY]);
            let minutes: Vec<u64> = attempts.iter().map(|seconds| seconds / 60).collect();
            assert_eq!(minutes, [0, 5, 10, 30, 50, 130]);
            pair.now_ms += HOLD_RESET.as_millis() as u64;
        }
    }
}
