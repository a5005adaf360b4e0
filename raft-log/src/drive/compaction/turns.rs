//! Lets the data nodes of a shard take turns to write snapshots, so that the others can form a
//! quorum whose disks are not busy.
//!
//! A node claims the turn, and then asks the other data nodes whether they have it. If two claims
//! meet, the member with the higher id withdraws. Nothing is granted, so nothing has to expire
//! after a crash or an election. The wait is limited in time and in log growth.

use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::LOG_CHECK_INTERVAL;
use super::peers::{Peer, ask_all};
use crate::group::Core;
use crate::rt::lock;
use crate::types::Role;

/// A node waits for `WAIT_BASE`, plus the time that its last snapshot would take at this rate.
const SLOW_BYTES_PER_SECOND: u64 = 16 << 20;
const WAIT_BASE: Duration = Duration::from_secs(10);
/// The base if the application has asked for the snapshot, to limit its replay time.
const WAIT_BASE_REQUESTED: Duration = Duration::from_millis(500);
/// The log's index cannot measure a smaller growth reliably.
const GROWTH_MIN: u64 = 128 << 10;

/// Returns the size of the log to replay at which a snapshot that was requested at `bytes` neither
/// waits nor pauses any longer.
fn replay_limit(bytes: u64) -> u64 {
    bytes + (bytes / 2).max(GROWTH_MIN)
}

fn replay_bytes(core: &Core) -> u64 {
    let covered = core.snapshots.current().map_or(0, |it| it.index());
    core.log.bytes_after(covered)
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Claimed,
    Writing,
}

/// This node's claim to the turn.
#[derive(Default)]
pub struct Turn(Mutex<Phase>);

impl Turn {
    /// Returns whether the member that asks must wait. `precedes` is whether it has the lower id.
    pub fn on_asked(&self, precedes: bool) -> bool {
        let mut phase = lock(&self.0);
        if *phase == Phase::Claimed && precedes {
            *phase = Phase::Idle;
        }
        *phase != Phase::Idle
    }

    /// Returns whether this node is writing a snapshot, or may be about to.
    pub(super) fn is_active(&self) -> bool {
        *lock(&self.0) != Phase::Idle
    }

    fn claim(&self) {
        *lock(&self.0) = Phase::Claimed;
    }

    /// Ends a claim, and returns whether this node now has the turn.
    fn conclude(&self, is_refused: bool) -> bool {
        let mut phase = lock(&self.0);
        let has_won = *phase == Phase::Claimed && !is_refused;
        *phase = if has_won { Phase::Writing } else { Phase::Idle };
        has_won
    }

    pub(super) fn release(&self) {
        *lock(&self.0) = Phase::Idle;
    }
}

/// The wait of a snapshot that is due.
pub struct Wait {
    peers: Vec<Peer>,
    /// Excludes the base of the wait.
    deadline: Instant,
    /// The last index when the wait began.
    index: u64,
    /// Set once the application has asked for the snapshot.
    replay_limit: Option<u64>,
}

impl Wait {
    pub fn begin(core: &Core, now: Instant) -> Wait {
        let bytes = core.snapshots.current().map_or(0, |it| it.bytes());
        Wait {
            peers: Peer::all(core, Role::Data),
            deadline: now + Duration::from_secs(bytes / SLOW_BYTES_PER_SECOND),
            index: core.log.last().map_or(0, |id| id.index),
            replay_limit: None,
        }
    }

    fn is_overdue(&mut self, is_requested: bool, replay_bytes: u64) -> bool {
        if is_requested && self.replay_limit.is_none() {
            self.replay_limit = Some(replay_limit(replay_bytes));
        }
        self.replay_limit.is_some_and(|limit| replay_bytes >= limit)
    }

    fn has_ended(&self, now: Instant, is_requested: bool, growth: u64, growth_max: u64) -> bool {
        let base = match is_requested {
            true => WAIT_BASE_REQUESTED,
            false => WAIT_BASE,
        };
        now >= self.deadline + base || growth >= growth_max
    }

    /// Ends the wait and runs `write`, without pauses once a requested snapshot is overdue, or the
    /// log exceeds `log_max`.
    pub async fn finish<T>(
        mut self,
        core: &Core,
        log_max: u64,
        write: impl Future<Output = T>,
    ) -> T {
        self.peers.clear();
        let mut write = std::pin::pin!(write);
        while !self.is_overdue(false, replay_bytes(core)) && core.log.bytes() <= log_max {
            if let Ok(done) = tokio::time::timeout(LOG_CHECK_INTERVAL, &mut write).await {
                return done;
            }
        }
        let _hurry = core.context.disk.pacer().hurry();
        write.await
    }

    /// Tries to take the turn. Always succeeds once the log has grown by `growth_max`, or if the
    /// snapshot is overdue, or has to free space or replace a damaged file.
    pub async fn poll(&mut self, core: &Core, now: Instant, growth_max: u64) -> bool {
        let is_requested = core.compaction.snapshot_wanted.load(Ordering::Relaxed);
        let growth = core.log.bytes_after(self.index);
        let is_urgent = self.is_overdue(is_requested, replay_bytes(core))
            || self.has_ended(now, is_requested, growth, growth_max)
            || core.log.is_full()
            || core.damage().is_some();
        if is_urgent {
            self.peers.clear();
        }
        core.compaction.turn.claim();
        let advice = ask_all(core, &mut self.peers).await;
        core.compaction
            .turn
            .conclude(advice.iter().any(|it| it.has_turn))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_overdue_once_the_log_has_grown_by_half_since_the_request() {
        let mut wait = Wait {
            peers: Vec::new(),
            deadline: Instant::now(),
            index: 0,
            replay_limit: None,
        };
        for (is_requested, mib, expected) in [
            (false, 1, false),
            (true, 10, false),
            (true, 14, false),
            (true, 15, true),
            (false, 15, true),
        ] {
            assert_eq!(wait.is_overdue(is_requested, mib << 20), expected, "{mib}");
        }
    }

    #[test]
    fn either_time_or_growth_ends_a_wait() {
        let now = Instant::now();
        let wait = Wait {
            peers: Vec::new(),
            deadline: now,
            index: 0,
            replay_limit: None,
        };
        assert!(!wait.has_ended(now, false, 9, 10));
        assert!(wait.has_ended(now, false, 10, 10));
        assert!(wait.has_ended(now + WAIT_BASE, false, 0, 10));
    }

    #[test]
    fn exactly_one_of_two_claims_wins_in_every_interleaving() {
        for order in (0..64u32).filter(|it| it.count_ones() == 3) {
            let turns: [Turn; 2] = Default::default();
            let (mut steps, mut refused, mut winners) = ([0; 2], [false; 2], 0);
            for node in (0..6).map(|bit| ((order >> bit) & 1) as usize) {
                match steps[node] {
                    0 => turns[node].claim(),
                    1 => refused[node] = turns[1 - node].on_asked(node == 0),
                    _ => winners += u32::from(turns[node].conclude(refused[node])),
                }
                steps[node] += 1;
            }
            assert_eq!(winners, 1, "{order:06b}");
        }
    }
}
