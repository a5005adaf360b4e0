//! Whether this node votes and stands for election, by what it has heard, promised and missed.

use std::sync::MutexGuard;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use holdfast_ids::MemberId;
use openraft::raft::VoteResponse;

use super::Core;
use crate::clock::{Moment, promised_now};
use crate::incarnations::Mark;
use crate::raft::{LogId, Types};
use crate::types::{Role, SILENT};

impl Core {
    /// A leader's append or heartbeat has come.
    pub fn on_append(&self, request: &holdfast_proto::raft::AppendRequest) {
        let moment = self.clock.now();
        let (now, is_news) = (moment.nanos(), self.hearing.hear(moment, SILENT));
        self.led_at.store(now, Ordering::Relaxed);
        if let Some(last) = &request.leader_commit
            && !request.unfollowed
        {
            let count = last.index.saturating_add(1);
            // What was held up may come behind what was said later.
            self.told_commits.fetch_max(count, Ordering::Relaxed);
            if is_news {
                // Whoever sees this sees that count, or a later one.
                self.told_at.store(now, Ordering::Release);
            }
        }
        if request.all_data_matched > 0 {
            self.context
                .all_data_matched
                .store(request.all_data_matched, Ordering::Relaxed);
        }
    }

    /// Whether a leader has said something since then.
    pub fn is_led_since(&self, moment: Moment) -> bool {
        Moment::of_nanos(self.led_at.load(Ordering::Relaxed)) > moment
    }

    /// A heartbeat that came at `moment` was answered: this node follows its sender.
    pub fn on_heeded(&self, moment: Moment) {
        self.heeded_at.fetch_max(moment.nanos(), Ordering::Relaxed);
    }

    /// Whether this node has followed a leader so lately that no election can be due before the next look at this. After
    /// a heartbeat it stands for none for `election_max`.
    pub fn heeds(&self, now: Moment) -> bool {
        let heeded = match self.heeded_at.load(Ordering::Relaxed) {
            0 => return false,
            at => Moment::of_nanos(at),
        };
        now.since(heeded) < self.config.election_max / 2
    }

    /// Whether a promise of an earlier incarnation to a leader may still bind this node.
    pub fn is_mute(&self) -> bool {
        self.mute_until.is_some_and(|until| promised_now() < until)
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
        if self.starved.load(Ordering::Relaxed) {
            return Err("did not run for a while: may have missed its leader's messages");
        }
        if !self.followed.remaining(self.clock.now()).is_zero() {
            return Err("leads, and a quorum has followed it lately");
        }
        Ok(())
    }

    /// A sleep of at most `meant` has taken `took`: notes whether this process is starved, and stands for no election
    /// while it is.
    pub fn note_sleep(&self, meant: Duration, took: Duration) {
        let starved = {
            let mut punctuality = self
                .punctuality
                .lock()
                .unwrap_or_else(|poisoned| poisoned.into_inner());
            punctuality.slept(meant, took);
            punctuality.is_starved()
        };
        if starved && !self.starved.load(Ordering::Relaxed) {
            let before = self.starvations.fetch_add(1, Ordering::Relaxed);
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
        self.starved.store(starved, Ordering::Relaxed);
        let may_stand = self.may_stand.load(Ordering::Relaxed) && !self.removed.get();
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
        let successor = self.successor.lock();
        successor.unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// As witness: a data node cannot lead because it lacks entries that are here. While a leader is heard it gets them from
    /// that one, and may only have asked for votes too early, since it is to be the next one.
    fn note_behind(&self, member: MemberId) {
        if self.config.role != Role::Witness || self.heeds(self.clock.now()) {
            return;
        }
        let mut behind = self
            .behind
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner());
        if behind.len() < 64 {
            behind.insert(member, Instant::now());
        }
        drop(behind);
        self.behind_seen.notify_one();
    }
}
