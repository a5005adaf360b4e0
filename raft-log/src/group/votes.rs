//! Decides whether this node may vote and stand for election, based on leader contact, its promises
//! and CPU starvation.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use holdfast_ids::MemberId;
use openraft::raft::VoteResponse;
use tokio::sync::Notify;

use super::Core;
use crate::clock::{Moment, Promised, promised_now};
use crate::failover::Promise;
use crate::incarnations::Mark;
use crate::lease::StarvationDetector;
use crate::raft::{LeaderId, LogId, Types};
use crate::rt::lock;
use crate::types::{GroupConfig, Role};

/// Timer delays shorter than the election timeout divided by this do not count as CPU starvation.
const LATENESS_DIVISOR: u32 = 5;
/// After being starved for this many election timeouts, a node is considered merely slow and may
/// stand for election again.
const STARVED_MAX: u32 = 5;

/// The state, other than the log, that decides whether this node may vote and stand for election.
pub(crate) struct Candidacy {
    punctuality: Mutex<StarvationDetector>,
    /// Whether this node is CPU-starved, according to `punctuality`.
    starved: AtomicBool,
    /// Number of times that this node has become starved.
    starvations: AtomicU64,
    /// Whether this data node may stand for election when it is not starved.
    may_stand: AtomicBool,
    /// Number of live [`Deferral`] guards.
    deferrals: AtomicU64,
    /// Until this time, the node neither votes nor stands for election, because before its restart
    /// it may have promised a leader not to.
    pub mute_until: Option<Promised>,
    /// The member to which leadership was last transferred, and the id of the last entry in its
    /// log.
    successor: Mutex<Option<(MemberId, Option<LogId>)>>,
    /// Notified when a connection from a leader closes.
    pub left: Notify,
    pub promise: Promise,
}

impl Candidacy {
    pub(super) fn new(config: &GroupConfig, mute_until: Option<Promised>) -> Candidacy {
        Candidacy {
            punctuality: Mutex::new(StarvationDetector::new(
                config.election_max / LATENESS_DIVISOR,
                config.election_max * STARVED_MAX,
            )),
            starved: AtomicBool::new(false),
            starvations: AtomicU64::new(0),
            may_stand: AtomicBool::new(false),
            deferrals: AtomicU64::new(0),
            mute_until,
            successor: Mutex::default(),
            left: Notify::new(),
            promise: Promise::default(),
        }
    }

    /// Whether this process has recently been descheduled for long enough to miss messages.
    pub fn is_starved(&self) -> bool {
        self.starved.load(Ordering::Relaxed)
    }

    /// How many times starvation has begun.
    pub fn starvations(&self) -> u64 {
        self.starvations.load(Ordering::Relaxed)
    }

    /// Whether this node may stand for election when it is not starved.
    pub fn may_stand(&self) -> bool {
        self.may_stand.load(Ordering::Relaxed) && self.deferrals.load(Ordering::Relaxed) == 0
    }

    pub(super) fn defer(&self) -> Deferral<'_> {
        self.deferrals.fetch_add(1, Ordering::Relaxed);
        Deferral(self)
    }

    /// Allows this node to stand for election from now on.
    pub fn allow_standing(&self) {
        self.may_stand.store(true, Ordering::Relaxed);
    }

    #[cfg(all(test, not(madsim)))]
    pub fn set_starved(&self, starved: bool) {
        self.starved.store(starved, Ordering::Relaxed);
    }
}

/// Keeps this node from starting an election until it is dropped.
pub(super) struct Deferral<'a>(&'a Candidacy);

impl Drop for Deferral<'_> {
    fn drop(&mut self) {
        self.0.deferrals.fetch_sub(1, Ordering::Relaxed);
    }
}

/// On a witness: the data nodes that cannot be elected until the witness has sent them its entries.
#[derive(Default)]
pub(crate) struct LaggingPeers {
    /// Candidates that were denied a vote because they lack entries that this node has, with the
    /// time of the denial.
    behind: Mutex<BTreeMap<MemberId, Instant>>,
    pub behind_seen: Notify,
}

impl LaggingPeers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<MemberId, Instant>> {
        let behind = self.behind.lock();
        behind.unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    fn note(&self, member: MemberId) {
        let mut behind = self.lock();
        if behind.len() < 64 {
            behind.insert(member, Instant::now());
        }
        drop(behind);
        self.behind_seen.notify_one();
    }

    /// Returns whether a lagging data node was recorded less than `age` ago. Older records are
    /// dropped.
    pub fn any_within(&self, age: Duration) -> bool {
        let mut behind = self.lock();
        let now = Instant::now();
        behind.retain(|_, at| now.duration_since(*at) < age);
        !behind.is_empty()
    }

    /// Removes the record of a peer. Returns whether there was one.
    #[cfg(all(test, not(madsim)))]
    pub fn remove(&self, member: &MemberId) -> bool {
        self.lock().remove(member).is_some()
    }
}

/// Checks that no leader may still rely on this node, in the cases that openraft does not cover.
/// `followed` is the time for which this node still assumes that it leads.
pub fn check_promises(
    transfer: bool,
    is_mute: bool,
    is_starved: bool,
    followed: Duration,
) -> Result<(), &'static str> {
    if transfer {
        return Ok(());
    }
    if is_mute {
        return Err("just started: may have promised a leader not to vote");
    }
    if is_starved {
        return Err("was stalled: may have missed its leader's messages");
    }
    if !followed.is_zero() {
        return Err("is the leader and was recently acknowledged by a quorum");
    }
    Ok(())
}

/// Returns whether a leadership transfer releases a voter from its promise. It does unless the
/// voter's `vote` is for a later leader than the one that began the transfer, which wrote the
/// candidate's `last` entry. Terms are not compared, because a term can have several leaders.
pub fn transfer_releases(vote: LeaderId, last: Option<LogId>) -> bool {
    Some(vote) <= last.map(|last| last.leader_id)
}

impl Core {
    /// Handles an append or heartbeat from a leader.
    pub fn on_append(&self, request: &holdfast_proto::raft::AppendRequest) {
        self.contact.on_append(request, self.clock.now());
        if request.all_data_matched > 0 {
            self.context
                .all_data_matched
                .store(request.all_data_matched, Ordering::Relaxed);
        }
    }

    /// Returns whether a message from a leader has arrived since `moment`.
    pub fn is_led_since(&self, moment: Moment) -> bool {
        self.contact.led_at().is_some_and(|at| at > moment)
    }

    /// Records that this node accepted a heartbeat that arrived at `moment`.
    pub fn on_heartbeat_accepted(&self, moment: Moment) {
        self.contact.on_heartbeat_accepted(moment);
    }

    /// Returns whether this node accepted a heartbeat so recently that no election can be due
    /// before the next check. A node does not stand for election within `election_max` of a
    /// heartbeat.
    pub fn has_recent_heartbeat(&self, now: Moment) -> bool {
        let Some(heeded) = self.contact.heartbeat_accepted_at() else {
            return false;
        };
        now.since(heeded) < self.config.election_max / 2
    }

    /// Returns whether this node must still refrain from voting after startup. Before the restart,
    /// it may have promised a leader not to vote for some time.
    pub fn is_mute(&self) -> bool {
        self.candidacy
            .mute_until
            .is_some_and(|until| promised_now() < until)
    }

    /// Returns whether this node is a voter according to its own log.
    pub fn votes(&self) -> bool {
        let me = self.config.me;
        let stored = self.stored_membership();
        let configs = stored.membership().get_joint_config();
        configs.iter().any(|voters| voters.contains(&me))
    }

    /// Checks whether this node may respond to a vote request. `transfer` means that the leader has
    /// released its followers from their promises. Refusing is always safe.
    pub fn may_vote(&self, transfer: bool) -> Result<(), &'static str> {
        // A removed node does not vote. Only a candidate that has been removed too, and does not
        // know it yet, would still count this node as a voter.
        if self.removed.get() {
            return Err("was removed from the shard");
        }
        // Require only membership, not voter status. The entry that promoted this node may have
        // been only on the old leader's disk when all nodes stopped, so it may arrive only after
        // the election.
        if self.membership().get_node(&self.config.me).is_none() && !self.repair.is_pending() {
            return Err("does not yet have the entry that makes it a member");
        }
        if !self.is_introduced() {
            return Err("just started: the other members have not recognized it yet");
        }
        let followed = self.leases.followed.remaining(self.clock.now());
        check_promises(
            transfer,
            self.is_mute(),
            self.candidacy.is_starved(),
            followed,
        )
    }

    /// Updates the CPU starvation state after a sleep of at most `meant` actually took `took`.
    pub fn note_sleep(&self, meant: Duration, took: Duration) {
        let starved = {
            let mut punctuality = lock(&self.candidacy.punctuality);
            punctuality.slept(meant, took);
            punctuality.is_starved()
        };
        if starved && !self.candidacy.is_starved() {
            let before = self.candidacy.starvations.fetch_add(1, Ordering::Relaxed);
            let late_ms = took.saturating_sub(meant).as_millis();
            tracing::debug!(shard = %self.config.shard, "{late_ms} ms late: suspending leader failure detection temporarily");
            if before == 0 {
                tracing::warn!(
                    shard = %self.config.shard,
                    "This machine is busy: the node was starved of CPU for {late_ms} ms. \
                     'durability_starvations' in INFO counts these events"
                );
            }
        }
        self.candidacy.starved.store(starved, Ordering::Relaxed);
    }

    /// Runs openraft's election timer only while this node may stand and an election could be due.
    ///
    /// On a healthy follower, the timer would wake the process between ticks. On a leader, it would
    /// start an election against a successor that is merely slow to take over.
    pub fn update_election_timer(&self, leads: bool) {
        let runs = !leads
            && self.candidacy.may_stand()
            && !self.candidacy.is_starved()
            && !self.removed.get()
            && !self.has_recent_heartbeat(self.clock.now())
            && !self.yields_to_preferred();
        let switches = self.raft.runtime_config();
        // Every call to `elect` wakes openraft.
        if switches.is_elect_enabled() != runs {
            switches.elect(runs);
        }
    }

    /// Called after responding to a vote request. A witness records candidates that it rejected
    /// because they lack entries that it has.
    pub fn on_vote_answered(
        &self,
        from: MemberId,
        last: Option<LogId>,
        answer: &VoteResponse<Types>,
    ) {
        if !answer.vote_granted && last < answer.last_log_id {
            self.note_behind(from);
        }
    }

    /// Handles a member's periodic greeting. `known` is the log id of the newest membership that
    /// the member has, and `held` is its log position.
    ///
    /// A witness must notice a data node that lacks entries, so that it can become leader and send
    /// them. It normally notices when it rejects that node's vote request. But a data node requests
    /// no votes while it is repairing its log, or while it lacks the entry that made it a voter. In
    /// those cases the witness uses the greeting instead, unless there is a leader.
    pub fn on_greeted(
        &self,
        from: MemberId,
        known: Option<LogId>,
        held: Option<Mark>,
        is_repairing: bool,
    ) {
        let metrics = self.metrics();
        let newest = &metrics.membership_config;
        let membership = newest.membership();
        self.note_greeting(from, held, membership);
        let is_data = (membership.get_node(&from)).is_some_and(|member| member.role == Role::Data);
        let votes = membership.voter_ids().any(|id| id == from);
        // A leadership transfer may have shown that the member has more entries than its greeting
        // reported.
        let told = self.successor().filter(|(member, _)| *member == from);
        let known = known.max(told.and_then(|(_, last)| last));
        if votes && is_data && (is_repairing || known < *newest.log_id()) {
            self.note_behind(from);
        }
    }

    /// Records a leadership transfer to `member`, whose log ends at `last`.
    pub fn on_transfer(&self, member: MemberId, last: Option<LogId>) {
        *self.lock_successor() = Some((member, last));
    }

    /// Returns the member to which leadership was last transferred, and the id of the last entry in
    /// its log.
    pub fn successor(&self) -> Option<(MemberId, Option<LogId>)> {
        *self.lock_successor()
    }

    fn lock_successor(&self) -> MutexGuard<'_, Option<(MemberId, Option<LogId>)>> {
        let successor = self.candidacy.successor.lock();
        successor.unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// On a witness, records that a data node cannot become leader because it lacks entries that
    /// the witness has.
    ///
    /// Does nothing while there is a live leader, because that leader will send the missing
    /// entries. The node may also just be the target of a leadership transfer that requested votes
    /// too early.
    fn note_behind(&self, member: MemberId) {
        if self.config.role != Role::Witness || self.has_recent_heartbeat(self.clock.now()) {
            return;
        }
        self.lagging.note(member);
    }
}
