//! A mock of [`holdfast_raft_log::Group`] for this crate's tests.
//!
//! The mock does nothing on its own. The test sets the leader, whether the quorum responds, and the
//! outcome of proposals. A real group would need wall-clock time for each election and would not be
//! deterministic.

use bytes::Bytes;
use holdfast_ids::{MemberId, NodeId, ShardId};
use holdfast_raft_log::{
    Clock, Condition, GroupStatus, Leadership, LeadershipId, Member, MemberStatus, Moment,
    ProposeError, SnapshotInfo, watch,
};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

pub const ME: MemberId = MemberId([1; 20]);
/// The other member of the shard.
pub const OTHER: MemberId = MemberId([2; 20]);

/// The mock's state, controlled by the test.
#[derive(Debug)]
pub struct MockState {
    /// The leadership state that the group reports for this node.
    pub leadership: Leadership,
    /// Proposals accepted under the current leadership that the test has not committed yet.
    pub proposed: Vec<Bytes>,
    /// The term for which this node holds a lease.
    pub lease: Option<u64>,
    /// The term in which a quorum last confirmed this node, and the time of that confirmation.
    pub followed: Option<(u64, Moment)>,
    /// The number of committed entries, as reported to a follower.
    pub commits: u64,
    /// The log format level of the oldest member.
    pub oldest_level: u32,
    /// The number of requests for a quorum's confirmation.
    pub confirmations: usize,
    /// The time since the other member's last response.
    pub other_heard: Option<Duration>,
}

impl MockState {
    /// Makes this node a follower of `leader`, discarding uncommitted proposals.
    pub fn follow(&mut self, leader: Option<MemberId>, term: u64) {
        let leader = leader.map(|node| NodeId(node.0));
        self.leadership = Leadership::Follower { leader, term };
        self.proposed.clear();
        (self.lease, self.followed) = (None, None);
    }

    /// Simulates a quorum response to this node as the leader of `term`.
    pub fn answer(&mut self, term: u64) {
        // Add a nanosecond so that this is later than every round already started.
        let now = Clock::here().now().after(Duration::from_nanos(1));
        self.followed = Some((term, now));
    }
}

/// The mock Raft group. Clones share their state.
#[derive(Clone, Debug)]
pub struct Group(Arc<Mutex<MockState>>);

impl Default for Group {
    /// Creates a group without a leader.
    fn default() -> Group {
        let (leader, term) = (None, 0);
        Group(Arc::new(Mutex::new(MockState {
            leadership: Leadership::Follower { leader, term },
            proposed: Vec::new(),
            lease: None,
            followed: None,
            commits: 0,
            oldest_level: holdfast_shard::entry::Level::RECEIPTS.0,
            confirmations: 0,
            other_heard: None,
        })))
    }
}

impl Group {
    /// Locks the mock's state for inspection or modification. The guard must not be held while the
    /// executor runs.
    pub fn play(&self) -> MutexGuard<'_, MockState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The methods of [`holdfast_raft_log::Group`] that the executor calls.
impl Group {
    pub fn shard(&self) -> ShardId {
        ShardId([9; 20])
    }

    pub fn me(&self) -> MemberId {
        ME
    }

    pub fn election_timeout(&self) -> Duration {
        Duration::from_millis(400)
    }

    pub fn propose(&self, leadership: LeadershipId, payload: Bytes) -> Result<(), ProposeError> {
        let mut play = self.play();
        if play.leadership != Leadership::Leader(leadership) {
            return Err(ProposeError::NotLeader);
        }
        play.proposed.push(payload);
        Ok(())
    }

    pub fn resign(&self, leadership: LeadershipId) {
        self.play().follow(None, leadership.term);
    }

    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        let (_, leadership) = watch::channel(self.play().leadership);
        leadership
    }

    pub fn level(&self, in_force: u32, newest: u32) -> u32 {
        in_force.max(newest)
    }

    pub fn time(&self, own_ms: u64) -> holdfast_raft_log::ShardTime {
        holdfast_raft_log::ShardTime::certain(own_ms)
    }

    pub fn oldest_level(&self) -> Option<u32> {
        Some(self.play().oldest_level)
    }

    pub fn read_index(&self) -> u64 {
        0
    }

    pub fn is_stopping(&self) -> bool {
        false
    }

    pub fn request_snapshot(&self) {}

    pub fn request_snapshot_rewrite(&self) {}

    pub fn set_read(&self, _: bool) {}

    pub fn report(&self, _: Condition) {}

    pub fn copies(&self, _: u64) -> usize {
        1
    }

    pub fn has_flushed(&self, _: u64) -> bool {
        true
    }

    pub fn lease_valid(&self, leadership: LeadershipId) -> bool {
        self.play().lease == Some(leadership.term)
    }

    pub fn followed_since(&self, leadership: LeadershipId) -> Option<Moment> {
        let followed = self.play().followed;
        let (_, since) = followed.filter(|(term, _)| *term == leadership.term)?;
        Some(since)
    }

    pub fn clock(&self) -> Clock {
        Clock::here()
    }

    pub fn confirm(&self, _: Moment) {
        self.play().confirmations += 1;
    }

    pub fn cached_bytes(&self) -> u64 {
        0
    }

    pub fn told_commits(&self) -> Option<(Duration, u64)> {
        Some((Duration::ZERO, self.play().commits))
    }

    pub fn latest_snapshot(&self) -> Option<SnapshotInfo> {
        None
    }

    pub fn status(&self) -> GroupStatus {
        let (leadership, commits, other_heard) = {
            let play = self.play();
            (play.leadership, play.commits, play.other_heard)
        };
        let (leader, term) = match leadership {
            Leadership::Leader(leadership) => (Some(ME), leadership.term),
            Leadership::Follower { leader, term } => (leader.map(|_| OTHER), term),
        };
        let member = |node: MemberId| MemberStatus {
            node,
            member: Member {
                name: NodeId(node.0),
                ..Member::default()
            },
            voter: true,
            matched: None,
            heard: (node == ME).then_some(Duration::ZERO).or(other_heard),
            keeps_up: true,
            greeted: None,
        };
        let last = commits.checked_sub(1);
        GroupStatus {
            term,
            leader,
            is_followed: leader.is_some(),
            can_vote: true,
            is_current: true,
            leadership,
            members: [ME, OTHER].map(member).into(),
            appended: last,
            flushed: last,
            committed: last,
            applied: last,
            ..GroupStatus::default()
        }
    }
}
