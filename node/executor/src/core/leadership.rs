//! What this node is to its shard, who leads that, and for how long the leader or the quorum has been silent.

use crate::journal::Journal;
use holdfast_ids::{NodeId, ShardRole};
use holdfast_raft_log::{Clock, Moment};

/// Clients wait for so long for a new leader, from when there was none. An election takes less.
const ELECTION_MS: u64 = 1500;
/// All nodes know the next leader so long after this one has stopped leading, if there is one.
const TOLD_MS: u64 = 2000;
/// Nothing is refused before the quorum has been silent for so long, however short
/// `durability-timeout` is: pauses and elections are over sooner.
pub(crate) const SILENCE_MS_MIN: u64 = 2000;

/// See the module's description. `now_ms` is the time of the turn, by the monotonic clock.
#[derive(Debug)]
pub struct Leadership {
    /// A leader that has yet to apply earlier entries counts as a replica.
    role: ShardRole,
    /// The newest known term of the shard's log. `None` where no log decides who leads.
    term: Option<u64>,
    /// The log says that this node leads.
    leads_log: bool,
    /// The node that leads, if it is another one and known.
    leader: Option<NodeId>,
    /// Since when, in milliseconds.
    since_ms: u64,
    /// When this node has led last, if it did and does no longer.
    lost_ms: Option<u64>,
    /// The last [`Journal::followed_since`] of this term.
    followed_since: Option<Moment>,
    /// Since when this primary has heard nothing of its quorum, as far as it has looked.
    silent_since_ms: Option<u64>,
    /// For how many seconds this replica has heard no leader of its durable shard.
    /// `None`: it hears one, and does not lack what it has missed.
    unled_s: Option<u64>,
    /// How many entries it needs for that.
    missed: Option<u64>,
}

impl Leadership {
    /// Of a node that has just started. `has_log`: a log decides who leads.
    pub(crate) fn new(has_log: bool) -> Leadership {
        let (role, term) = match has_log {
            true => (ShardRole::Replica, Some(0)),
            false => (ShardRole::Primary, None),
        };
        Leadership {
            role,
            term,
            leads_log: false,
            leader: None,
            since_ms: 0,
            lost_ms: None,
            followed_since: None,
            silent_since_ms: None,
            unled_s: None,
            missed: None,
        }
    }

    /// What this node is to its shard.
    #[inline]
    pub fn role(&self) -> ShardRole {
        self.role
    }

    /// The newest known term of the shard's log. `None` where no log decides who leads.
    pub fn term(&self) -> Option<u64> {
        self.term
    }

    /// Whether this node leads its durable shard, with all earlier entries applied.
    #[inline]
    pub fn leads(&self) -> bool {
        self.term.is_some() && self.role == ShardRole::Primary
    }

    /// Whether another node leads this node's durable shard, or none does. Replicated writes come by its log.
    #[inline]
    pub fn follows_log(&self) -> bool {
        self.term.is_some() && self.role == ShardRole::Replica
    }

    /// Whether this node has the data of a primary under `durability async`.
    #[inline]
    pub fn follows_primary(&self) -> bool {
        self.term.is_none() && self.role == ShardRole::Replica
    }

    /// Whether no log decides who leads, and this node follows nobody.
    #[inline]
    pub fn stands_alone(&self) -> bool {
        self.term.is_none() && self.role == ShardRole::Primary
    }

    /// An operator or the cluster has decided, and no log.
    pub fn set_without_log(&mut self, role: ShardRole) {
        (self.role, self.term) = (role, None);
    }

    /// The shard's log has decided. Returns whether that is news.
    pub(crate) fn set(&mut self, role: ShardRole, term: u64) -> bool {
        let before = (self.role, self.term);
        (self.role, self.term) = (role, Some(term));
        before != (self.role, self.term)
    }

    /// The log says whether this node leads the shard, or who else.
    pub(crate) fn note_leader(&mut self, here: bool, node: Option<NodeId>, now_ms: u64) {
        if (self.leads_log, self.leader) != (here, node) {
            self.lost_ms = self.leads_log.then_some(now_ms).or(self.lost_ms);
            (self.leads_log, self.leader, self.since_ms) = (here, node, now_ms);
        }
    }

    /// The node that leads, by the log.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// The same, if it is another one.
    pub fn other_leader(&self) -> Option<NodeId> {
        self.leader.filter(|_| !self.leads_log)
    }

    /// Whether this node has led its shard until a moment ago. Others may still send clients here.
    pub(crate) fn has_just_led(&self, now_ms: u64) -> bool {
        let lost_ms = self.lost_ms.filter(|_| !self.leads_log);
        lost_ms.is_some_and(|at| now_ms.saturating_sub(at) < TOLD_MS)
    }

    /// Whether the shard has changed its leader so lately that clients may wait until the new one serves.
    pub(crate) fn is_soon_led(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.since_ms) < ELECTION_MS
    }

    /// Whether what was known of the shard's leader at the start may still be true. After this time
    /// the cluster takes a silent node for failed.
    pub(crate) fn is_leader_fresh(&self, now_ms: u64, node_timeout_ms: u64) -> bool {
        now_ms.saturating_sub(self.since_ms) < node_timeout_ms
    }

    /// The shard's log has been read. Only now this node can hear who leads, so clients wait for
    /// that as from the begin of an election.
    pub(crate) fn on_log_read(&mut self, now_ms: u64) {
        self.since_ms = now_ms;
        // It may have been away for long.
        (self.unled_s, self.missed) = (Some(u64::MAX), None);
    }

    /// This node leads from now on.
    pub(crate) fn on_lead(&mut self) {
        self.unled_s = None;
    }

    /// This node leads no longer. It may have been cut off from its quorum for long, or not have
    /// run. Then another one was elected long ago, and what is here is as old as that.
    pub(crate) fn on_lead_lost(&mut self) {
        let followed = self.followed_since.take();
        let silent_s = followed.map(|since| Clock::here().now().since(since).as_secs());
        self.unled_s = silent_s.filter(|s| s.saturating_mul(1000) >= SILENCE_MS_MIN);
    }

    /// Whether this replica hears no leader, or lacks what it has missed since it heard none.
    pub(crate) fn is_unled(&self) -> bool {
        self.unled_s.is_some()
    }

    /// Whether it has heard none for a node time-out, or lacks what it has missed since.
    pub(crate) fn is_long_unled(&self, node_timeout_ms: u64) -> bool {
        let is_long = |unled_s: u64| unled_s.saturating_mul(1000) >= node_timeout_ms;
        self.unled_s.is_some_and(is_long)
    }

    /// A replica notes whether it hears a leader. To ask with each read would take too long.
    pub(crate) fn watch_leader(
        &mut self,
        journal: &dyn Journal,
        now_ms: u64,
        node_timeout_ms: u64,
    ) {
        let is_copy = self.follows_log();
        let unled_s = match is_copy {
            true => journal.unled_s(),
            false => None,
        };
        // Whoever has heard none since its start may have been away for long, unless it led itself.
        let led_s = match self.leads_log {
            true => Some(0),
            false => (self.lost_ms).map(|at| now_ms.saturating_sub(at) / 1000),
        };
        let since_led_s = led_s.unwrap_or(u64::MAX);
        let unled_s = unled_s.map(|s| u64::try_from(s).unwrap_or(u64::MAX).min(since_led_s));
        let before = self
            .unled_s
            .filter(|_| is_copy && self.is_long_unled(node_timeout_ms));
        self.unled_s = match (unled_s, before) {
            // It is back. What it has is as old as before.
            (None, Some(_)) if self.lacks_missed(journal) => before,
            _ => {
                self.missed = None;
                unled_s.map(|s| s.max(before.unwrap_or_default()))
            }
        };
    }

    /// Whether this replica has yet to get what was committed when it heard a leader again. That
    /// may take long, if it was away for long.
    fn lacks_missed(&mut self, journal: &dyn Journal) -> bool {
        let (told, here) = journal.told_entries();
        let missed = self.missed.map_or(told, |missed| missed.min(told));
        self.missed = Some(missed);
        here < missed
    }

    /// Looks whether the quorum of this primary answers. Returns whether it is silent.
    pub(crate) fn watch_quorum(&mut self, journal: &dyn Journal, now_ms: u64) -> bool {
        // Where answers take longer than a lease, there is none. Writes are committed all the same.
        let followed = journal.followed_since();
        let has_answered = self.followed_since < followed;
        // The log forgets it a moment before this node hears that it leads no longer.
        self.followed_since = self.followed_since.max(followed);
        if !self.leads() || has_answered || journal.lease_valid() {
            self.hear_quorum();
            return false;
        }
        self.silent_since_ms.get_or_insert(now_ms);
        true
    }

    /// The quorum answers. It also does so by a commit, which may come before the lease is renewed.
    pub(crate) fn hear_quorum(&mut self) {
        self.silent_since_ms = None;
    }

    /// For how long this primary has heard nothing of its quorum.
    pub(crate) fn silence_ms(&self, journal: &dyn Journal, now_ms: u64) -> u64 {
        match self.silent_since_ms {
            // The lease may have been renewed since it was looked at last.
            Some(since) if !journal.lease_valid() => now_ms.saturating_sub(since),
            _ => 0,
        }
    }
}
