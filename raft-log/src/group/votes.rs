//! Whether this node votes and stands for election, by what it has heard, promised and missed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use holdfast_ids::MemberId;
use openraft::raft::VoteResponse;
use tokio::sync::Notify;

use super::Core;
use crate::clock::{Moment, Promised, promised_now};
use crate::incarnations::Mark;
use crate::lease::Punctuality;
use crate::raft::{LogId, Types};
use crate::types::{GroupConfig, Role};

/// Whoever is late by less than this part of an election time-out misses nothing.
const LATE: u32 = 5;
/// A node that is late for so many election time-outs is slow, and stands for election all the same.
const STARVED_MAX: u32 = 5;

/// What decides, apart from the log, whether this node may vote and stand for election.
pub(crate) struct Candidacy {
    punctuality: Mutex<Punctuality>,
    /// What `punctuality` says.
    starved: AtomicBool,
    /// How often it has begun to say so.
    starvations: AtomicU64,
    /// This data node may stand for election, unless it is starved.
    may_stand: AtomicBool,
    /// A voter that was stopped may have promised a leader not to vote for a while: until then it
    /// neither votes nor stands.
    pub mute_until: Option<Promised>,
    /// Whom a leader has last handed over to, and up to where that one has the log.
    successor: Mutex<Option<(MemberId, Option<LogId>)>>,
    /// A connection over which a leader has spoken has ended.
    pub left: Notify,
}

impl Candidacy {
    pub(super) fn new(config: &GroupConfig, mute_until: Option<Promised>) -> Candidacy {
        Candidacy {
            punctuality: Mutex::new(Punctuality::new(
                config.election_max / LATE,
                config.election_max * STARVED_MAX,
            )),
            starved: AtomicBool::new(false),
            starvations: AtomicU64::new(0),
            may_stand: AtomicBool::new(false),
            mute_until,
            successor: Mutex::default(),
            left: Notify::new(),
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
        self.may_stand.load(Ordering::Relaxed)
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

/// On a witness: the data nodes that cannot be elected until the witness has sent them its entries.
#[derive(Default)]
pub(crate) struct LaggingPeers {
    /// Peers whose vote was refused because they lack entries that this node has, and when.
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

    /// Whether a peer was noted less than `age` ago. Older records are dropped.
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

impl Core {
    /// A leader's append or heartbeat has come.
    pub fn on_append(&self, request: &holdfast_proto::raft::AppendRequest) {
        self.contact.on_append(request, self.clock.now());
        if request.all_data_matched > 0 {
            self.context
                .all_data_matched
                .store(request.all_data_matched, Ordering::Relaxed);
        }
    }

    /// Whether a leader has said something since then.
    pub fn is_led_since(&self, moment: Moment) -> bool {
        self.contact.led_at().is_some_and(|at| at > moment)
    }

    /// A heartbeat that came at `moment` was answered: this node follows its sender.
    pub fn on_heeded(&self, moment: Moment) {
        self.contact.on_heeded(moment);
    }

    /// Whether this node has followed a leader so lately that no election can be due before the next look at this. After
    /// a heartbeat it stands for none for `election_max`.
    pub fn heeds(&self, now: Moment) -> bool {
        let Some(heeded) = self.contact.heeded_at() else {
            return false;
        };
        now.since(heeded) < self.config.election_max / 2
    }

    /// Whether a promise of an earlier incarnation to a leader may still bind this node.
    pub fn is_mute(&self) -> bool {
        self.candidacy
            .mute_until
            .is_some_and(|until| promised_now() < until)
    }

    /// Whether this node votes, by its own log.
    pub fn votes(&self) -> bool {
        let me = self.config.me;
        self.membership().voter_ids().any(|voter| voter == me)
    }

    /// Whether this node may answer a request for its vote. `transfer`: the leader lets go of its promises. A refusal is
    /// always safe.
    pub fn may_vote(&self, transfer: bool) -> Result<(), &'static str> {
        // Whoever can be elected does not count it any more. One that does was given up as well, and has
        // yet to hear of it.
        if self.removed.get() {
            return Err("was removed from the shard");
        }
        // That it votes it may only hear from whoever it elects: its own entry may have been on the old leader's disk
        // alone when all nodes stopped.
        if self.membership().get_node(&self.config.me).is_none() && !self.repair.is_pending() {
            return Err("has not the entry yet that makes it a member");
        }
        if !self.is_introduced() {
            return Err("started a moment ago: the other members have yet to recognise it");
        }
        if transfer {
            return Ok(());
        }
        if self.is_mute() {
            return Err("started a moment ago: may have promised a leader not to vote");
        }
        if self.candidacy.is_starved() {
            return Err("did not run for a while: may have missed its leader's messages");
        }
        if !self.leases.followed.remaining(self.clock.now()).is_zero() {
            return Err("leads, and a quorum has followed it lately");
        }
        Ok(())
    }

    /// A sleep of at most `meant` has taken `took`: notes whether this process is starved, and stands for no election
    /// while it is.
    pub fn note_sleep(&self, meant: Duration, took: Duration) {
        let starved = {
            let mut punctuality = self
                .candidacy
                .punctuality
                .lock()
                .unwrap_or_else(|poisoned| poisoned.into_inner());
            punctuality.slept(meant, took);
            punctuality.is_starved()
        };
        if starved && !self.candidacy.is_starved() {
            let before = self.candidacy.starvations.fetch_add(1, Ordering::Relaxed);
            let late_ms = took.saturating_sub(meant).as_millis();
            tracing::debug!(shard = %self.config.shard, "{late_ms} ms late: suspects no leader for a while");
            if before == 0 {
                tracing::warn!(
                    shard = %self.config.shard,
                    "This machine is busy: the node was kept from running for {late_ms} ms. 'durability_starvations' \
                     in INFO counts how often that happens"
                );
            }
        }
        self.candidacy.starved.store(starved, Ordering::Relaxed);
        let may_stand = self.candidacy.may_stand() && !self.removed.get();
        let stands = !starved && may_stand;
        self.raft.runtime_config().elect(stands);
    }

    /// A vote was asked for and answered: a witness takes note of those that it had to refuse because
    /// they lack entries that it has.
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

    /// A member has said which membership it knows, and what it holds. One that does not know yet that it votes asks for
    /// no votes: a witness takes note of it all the same, if no leader is there to tell it.
    /// The same holds for one that `is_repairing` its log, and cannot stand for election.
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
        // It may have got the rest since it said that.
        let told = self.successor().filter(|(member, _)| *member == from);
        let known = known.max(told.and_then(|(_, last)| last));
        if votes && is_data && (is_repairing || known < *newest.log_id()) {
            self.note_behind(from);
        }
    }

    /// A leader lets go: `member` is to lead next, and has the log up to `last`.
    pub fn on_transfer(&self, member: MemberId, last: Option<LogId>) {
        *self.lock_successor() = Some((member, last));
    }

    /// Whom a leader has last handed over to, and up to where that one has the log.
    pub fn successor(&self) -> Option<(MemberId, Option<LogId>)> {
        *self.lock_successor()
    }

    fn lock_successor(&self) -> MutexGuard<'_, Option<(MemberId, Option<LogId>)>> {
        let successor = self.candidacy.successor.lock();
        successor.unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// As witness: a data node cannot lead because it lacks entries that are here. While a leader is heard it gets them from
    /// that one, and may only have asked for votes too early, since it is to be the next one.
    fn note_behind(&self, member: MemberId) {
        if self.config.role != Role::Witness || self.heeds(self.clock.now()) {
            return;
        }
        self.lagging.note(member);
    }
}
