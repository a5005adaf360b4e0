//! Tracks this node's role in its shard, the current leader, and how long the leader or the quorum
//! has been unresponsive.

use super::role::NodeRole;
use crate::journal::Journal;
use holdfast_ids::{NodeId, ShardRole};
use holdfast_raft_log::{Clock, Moment};

/// How long clients wait for a new leader, measured from the loss of the old one. Longer than an
/// election takes.
const ELECTION_MS: u64 = 1500;
/// Upper bound on the time from this node stepping down until all nodes know the new leader, if one
/// is elected.
const LEADER_KNOWN_MS: u64 = 2000;
/// Minimum time that the quorum must be unresponsive before commands are rejected, even with a
/// shorter `durability-timeout`. Long enough to ride out pauses and elections.
pub(crate) const SILENCE_MS_MIN: u64 = 2000;

/// The leadership state of this node's shard. In all methods, `now_ms` is the monotonic time of the
/// current turn.
#[derive(Debug)]
pub struct Leadership {
    role: NodeRole,
    /// Whether the shard's pairing forbids writes.
    is_standby: bool,
    /// The latest known Raft term, or `None` if the shard has no log.
    term: Option<u64>,
    /// Whether this node is the Raft leader.
    leads_log: bool,
    /// The leader, if it is known and is another node.
    leader: Option<NodeId>,
    /// When the leader last changed, in milliseconds.
    since_ms: u64,
    /// When this node last lost leadership, if ever.
    lost_ms: Option<u64>,
    /// The latest time at which a quorum is known to have accepted this node as its leader in the
    /// current term. Taken from [`Journal::followed_since`].
    followed_since: Option<Moment>,
    /// When this primary first noticed that its quorum was unresponsive, if it still is.
    silent_since_ms: Option<u64>,
    /// Seconds for which this replica of a durable shard has had no contact with a leader. `None`
    /// if it is in contact and has caught up.
    leaderless_s: Option<u64>,
    /// After an outage, the number of log entries that this replica must have in order to count as
    /// caught up.
    missed: Option<u64>,
}

impl Leadership {
    /// Creates the initial state. `has_log` is set if a Raft log determines leadership.
    pub(crate) fn new(has_log: bool) -> Leadership {
        let (role, term) = match has_log {
            true => (NodeRole::Follower, Some(0)),
            false => (NodeRole::Primary, None),
        };
        Leadership {
            role,
            is_standby: false,
            term,
            leads_log: false,
            leader: None,
            since_ms: 0,
            lost_ms: None,
            followed_since: None,
            silent_since_ms: None,
            leaderless_s: None,
            missed: None,
        }
    }

    /// Returns this node's role in its shard.
    #[inline]
    pub fn role(&self) -> NodeRole {
        self.role
    }

    /// Returns the latest known Raft term, or `None` if the shard has no log.
    pub fn term(&self) -> Option<u64> {
        self.term
    }

    /// Returns whether this node leads its durable shard and has applied all earlier entries.
    #[inline]
    pub fn leads(&self) -> bool {
        matches!(
            self.role,
            NodeRole::Leader | NodeRole::CopyingLeader | NodeRole::StandbyLeader
        )
    }

    /// Returns whether this node is a follower in a durable shard, with or without a current
    /// leader. Replicated writes then arrive through the log.
    #[inline]
    pub fn follows_log(&self) -> bool {
        self.role == NodeRole::Follower
    }

    /// Records whether this node copies a primary with Valkey's protocol.
    pub(super) fn set_has_primary(&mut self, has_primary: bool) {
        use NodeRole::*;
        self.role = match (self.role, has_primary) {
            (Primary | Replica, false) => Primary,
            (Primary | Replica, true) => Replica,
            (Leader | CopyingLeader, false) => Leader,
            (Leader | CopyingLeader, true) => CopyingLeader,
            (role @ (Follower | StandbyLeader), _) => role,
        };
    }

    #[inline]
    pub(super) fn is_standby(&self) -> bool {
        self.is_standby
    }

    pub(crate) fn set_standby(&mut self, is_standby: bool) {
        self.is_standby = is_standby;
        self.role = match (self.role, is_standby) {
            (NodeRole::Leader, true) => NodeRole::StandbyLeader,
            (NodeRole::StandbyLeader, false) => NodeRole::Leader,
            (role, _) => role,
        };
    }

    /// Sets the role and term from the shard's log. Returns whether they changed.
    pub(crate) fn set(&mut self, role: ShardRole, term: u64) -> bool {
        let leads = role == ShardRole::Primary;
        if (self.leads(), self.term) == (leads, Some(term)) {
            return false;
        }
        self.term = Some(term);
        self.role = match leads {
            true if self.is_standby => NodeRole::StandbyLeader,
            true => NodeRole::Leader,
            false => NodeRole::Follower,
        };
        true
    }

    /// Records the Raft leader: this node if `here` is set, otherwise `node`.
    pub(crate) fn note_leader(&mut self, here: bool, node: Option<NodeId>, now_ms: u64) {
        if (self.leads_log, self.leader) != (here, node) {
            self.lost_ms = self.leads_log.then_some(now_ms).or(self.lost_ms);
            (self.leads_log, self.leader, self.since_ms) = (here, node, now_ms);
        }
    }

    /// Returns the Raft leader, if known.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// Returns the Raft leader if it is another node.
    pub fn other_leader(&self) -> Option<NodeId> {
        self.leader.filter(|_| !self.leads_log)
    }

    /// Returns whether this node stepped down so recently that other nodes may still redirect
    /// clients to it.
    pub(crate) fn has_just_led(&self, now_ms: u64) -> bool {
        let lost_ms = self.lost_ms.filter(|_| !self.leads_log);
        lost_ms.is_some_and(|at| now_ms.saturating_sub(at) < LEADER_KNOWN_MS)
    }

    /// Returns whether the leader changed recently enough that clients should wait for the new
    /// leader to start serving.
    pub(crate) fn expects_leader_soon(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.since_ms) < ELECTION_MS
    }

    /// Returns whether the known leader is recent enough to be trusted: less than `node_timeout_ms`
    /// has passed since the leader last changed, or since startup.
    ///
    /// This bounds how long a leader remembered from before a restart is trusted. After that time,
    /// the cluster would consider an unresponsive node failed.
    pub(crate) fn is_leader_fresh(&self, now_ms: u64, node_timeout_ms: u64) -> bool {
        now_ms.saturating_sub(self.since_ms) < node_timeout_ms
    }

    /// Records that the shard's Raft log has been loaded. Clients wait a limited time for a leader
    /// to be elected. That time starts now, because this node could not have learned of a leader
    /// earlier.
    pub(crate) fn on_log_read(&mut self, now_ms: u64) {
        self.since_ms = now_ms;
        // This node may have been down for a long time, so treat its data as stale until it has
        // caught up with a leader.
        (self.leaderless_s, self.missed) = (Some(u64::MAX), None);
    }

    /// Records that this node has become the leader.
    pub(crate) fn on_lead(&mut self) {
        self.leaderless_s = None;
    }

    /// Records that this node has lost leadership, and how stale its data may be.
    ///
    /// Staleness is measured from the last contact with the quorum, not from now. If the node was
    /// partitioned or suspended, another leader may have been accepting writes for a long time
    /// already.
    pub(crate) fn on_lead_lost(&mut self) {
        let followed = self.followed_since.take();
        let silent_s = followed.map(|since| Clock::here().now().since(since).as_secs());
        self.leaderless_s = silent_s.filter(|s| s.saturating_mul(1000) >= SILENCE_MS_MIN);
    }

    /// Returns whether this replica has no contact with a leader, or has not caught up since losing
    /// contact.
    pub(crate) fn is_unled(&self) -> bool {
        self.leaderless_s.is_some()
    }

    /// Returns whether this replica has been without a leader for at least the node timeout and has
    /// not caught up since.
    pub(crate) fn is_long_unled(&self, node_timeout_ms: u64) -> bool {
        let is_long = |leaderless_s: u64| leaderless_s.saturating_mul(1000) >= node_timeout_ms;
        self.leaderless_s.is_some_and(is_long)
    }

    /// On a replica, updates `leaderless_s`, the time without contact with a leader. The value is
    /// cached because querying the journal on every read would be too slow.
    pub(crate) fn watch_leader(
        &mut self,
        journal: &dyn Journal,
        now_ms: u64,
        node_timeout_ms: u64,
    ) {
        let is_copy = self.follows_log();
        let leaderless_s = match is_copy {
            true => journal.leaderless_s(),
            false => None,
        };
        // The time without a leader cannot exceed the time since this node was itself the leader.
        // If it has not been the leader since startup, there is no such bound.
        let led_s = match self.leads_log {
            true => Some(0),
            false => (self.lost_ms).map(|at| now_ms.saturating_sub(at) / 1000),
        };
        let since_led_s = led_s.unwrap_or(u64::MAX);
        let leaderless_s =
            leaderless_s.map(|s| u64::try_from(s).unwrap_or(u64::MAX).min(since_led_s));
        let before = self
            .leaderless_s
            .filter(|_| is_copy && self.is_long_unled(node_timeout_ms));
        self.leaderless_s = match (leaderless_s, before) {
            // Contact is restored, but the data stays stale until the replica has caught up.
            (None, Some(_)) if self.lacks_missed(journal) => before,
            _ => {
                self.missed = None;
                leaderless_s.map(|s| s.max(before.unwrap_or_default()))
            }
        };
    }

    /// Returns whether this replica still lacks entries that were committed by the time it regained
    /// contact with a leader. Catching up after a long outage can be slow.
    fn lacks_missed(&mut self, journal: &dyn Journal) -> bool {
        let (told, here) = journal.entry_progress();
        let missed = self.missed.map_or(told, |missed| missed.min(told));
        self.missed = Some(missed);
        here < missed
    }

    /// Checks whether this primary's quorum is responding. Returns `true` if it is unresponsive.
    pub(crate) fn watch_quorum(&mut self, journal: &dyn Journal, now_ms: u64) -> bool {
        // An invalid lease does not prove that the quorum is unresponsive. If round trips take
        // longer than a lease lasts, the lease is never valid although writes still commit. So also
        // check whether the quorum has responded since the last call.
        let followed = journal.followed_since();
        let has_answered = self.followed_since < followed;
        // Keep the latest value seen. The journal clears its value just before this node learns
        // that it has lost leadership, and `on_lead_lost` still needs it.
        self.followed_since = self.followed_since.max(followed);
        if !self.leads() || has_answered || journal.lease_valid() {
            self.on_quorum_contact();
            return false;
        }
        self.silent_since_ms.get_or_insert(now_ms);
        true
    }

    /// Records a response from the quorum. A commit also counts, and may arrive before the lease is
    /// renewed.
    pub(crate) fn on_quorum_contact(&mut self) {
        self.silent_since_ms = None;
    }

    /// Returns how long this primary's quorum has been unresponsive.
    pub(crate) fn silence_ms(&self, journal: &dyn Journal, now_ms: u64) -> u64 {
        match self.silent_since_ms {
            // The lease may have been renewed since the last check.
            Some(since) if !journal.lease_valid() => now_ms.saturating_sub(since),
            _ => 0,
        }
    }
}
