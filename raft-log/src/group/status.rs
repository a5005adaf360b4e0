//! What a group tells people of itself.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_ids::MemberId;
use openraft::ServerState;

use super::{Core, Metrics, SharedState};
use crate::clock::Moment;
use crate::health::Condition;
use crate::incarnations::Mark;
use crate::raft::{LogId, Membership};
use crate::types::{Greeting, GroupStatus, MemberStatus, Role, SILENT};

/// How long a node may take to apply a committed entry before it counts as behind, in addition to
/// the time between two measurements.
const APPLY_LAG_MAX: Duration = Duration::from_secs(1);
/// How long an election may take after the election timeout before nodes stop being ready.
const ELECTION_GRACE: Duration = Duration::from_secs(3);

/// The voters. While a vote moves to a replacement, the old voters count until the move is committed.
fn settled_voters(metrics: &Metrics) -> Vec<MemberId> {
    let membership = metrics.membership_config.membership();
    let joint = [membership, metrics.committed_membership_config.membership()]
        .into_iter()
        .map(Membership::get_joint_config)
        .find(|configs| configs.len() > 1);
    match joint {
        Some(configs) => configs[0].iter().copied().collect(),
        None => membership.voter_ids().collect(),
    }
}

impl Core {
    /// How long ago a leader's message came.
    fn led(&self) -> Option<Duration> {
        self.contact.led_at().map(|at| self.clock.now().since(at))
    }

    /// How long ago a leader that a quorum follows was heard, and how many entries were committed
    /// then. Without a quorum a leader may have a successor whom this node does not hear. What comes
    /// right after a silence does not count: it may have been said before.
    pub fn told_commits(&self) -> Option<(Duration, u64)> {
        let at = self.contact.told_at()?;
        let commits = self.contact.told_commits();
        Some((self.clock.now().since(at), commits))
    }

    /// Who leads, if that is somebody who is heard, or this node, and a quorum follows it.
    ///
    /// openraft names a dead leader until another one is elected, also after a restart. And a
    /// leader that is cut off goes on leading by its own account, while the others may have another
    /// one, or have removed it.
    pub fn present_leader(&self, metrics: &Metrics) -> Option<MemberId> {
        // After this time a follower has stood for election.
        let is_heard = |silent| silent < self.config.election_max * 2;
        let is_present = match metrics.state == ServerState::Leader {
            true => !self.context.unfollowed.load(Ordering::Relaxed),
            false => self.led().is_some_and(is_heard),
        };
        metrics.current_leader.filter(|_| is_present)
    }

    /// Whether a snapshot has been taken in that the App has yet to load.
    fn has_unloaded_snapshot(&self) -> bool {
        let current = self.snapshots.current();
        let covered = current.and_then(|stored| stored.meta.last_log_id);
        // In this order: this node's own ones cover what was applied before.
        covered > self.applied.last()
    }

    /// How many entries are committed, as far as this node has heard.
    fn known_commits(&self) -> u64 {
        let own = self.metrics().local_committed.map_or(0, |id| id.index + 1);
        own.max(self.contact.told_commits())
    }

    /// A member has said what it holds. Those of earlier versions do not.
    pub fn note_greeting(&self, from: MemberId, held: Option<Mark>, membership: &Membership) {
        let greeting = Greeting {
            silent: Duration::ZERO,
            end: held.map_or(0, |held| held.end),
            lacked: held.map_or(0, |held| self.known_commits().saturating_sub(held.end)),
        };
        let mut greetings = self.introductions.greetings();
        greetings.retain(|member, _| membership.get_node(member).is_some());
        greetings.insert(from, (self.clock.now(), greeting));
    }

    fn greeting_of(&self, member: &MemberId) -> Option<Greeting> {
        if *member == self.config.me {
            let end = self.held().end;
            return Some(Greeting {
                silent: Duration::ZERO,
                end,
                lacked: self.known_commits().saturating_sub(end),
            });
        }
        let (at, greeting) = self.introductions.greetings().get(member).copied()?;
        let silent = self.clock.now().since(at);
        Some(Greeting { silent, ..greeting })
    }

    /// How long a node stays ready without a quorum. The loss of the leader alone must not make the
    /// others unready.
    fn quorum_grace(&self) -> Duration {
        self.config.election_max * 2 + ELECTION_GRACE
    }

    /// Records that a quorum followed this node, or its leader, at that moment.
    pub fn on_quorum_contact(&self, at: Moment) {
        let grace = self.quorum_grace();
        self.context.health.lock().on_contact(at, grace);
    }

    /// The time since the last contact with a quorum, if there was one.
    fn quorum_silence(&self, metrics: &Metrics) -> Option<Duration> {
        let now = self.clock.now();
        if metrics.state == ServerState::Leader {
            let configs = metrics.membership_config.membership().get_joint_config();
            let (acks, term) = (&self.context.acks, metrics.vote.leader_id);
            if let Some(at) = acks.quorum(term, self.config.me, now, configs) {
                self.on_quorum_contact(at);
            }
        }
        let contact = self.context.health.lock().contact;
        contact.map(|at| now.since(at))
    }

    fn is_cut_off(&self, metrics: &Metrics) -> bool {
        let silence = self.quorum_silence(metrics);
        silence.is_none_or(|silence| silence > self.quorum_grace())
    }

    /// Whether this node has applied what was committed a moment ago.
    fn is_current(&self, metrics: &Metrics) -> bool {
        let leads = metrics.state == ServerState::Leader;
        let told = self.told_commits().filter(|(silent, _)| *silent < SILENT);
        let own = metrics.local_committed.map_or(0, |id| id.index + 1);
        let commits = if leads {
            Some(own)
        } else {
            told.map(|it| it.1)
        };
        let applied = self.applied.last().map_or(0, |id| id.index + 1);
        let serves = SharedState::lock(&self.shared).seat.is_some();
        let (now, lag_max) = (self.clock.now(), APPLY_LAG_MAX + self.config.heartbeat * 2);
        let progress = &mut self.context.health.lock().progress;
        match commits {
            // A serving leader has executed each entry before it proposes it.
            _ if serves => progress.observe(now, applied, applied, lag_max),
            Some(commits) => progress.observe(now, commits, applied, lag_max),
            None => progress.is_current(),
        }
    }

    /// This node's health. Every reason for which a member is not ready is a row of this table.
    pub fn condition(&self, metrics: &Metrics) -> Condition {
        let me = &self.config.me;
        let leads = metrics.state == ServerState::Leader;
        let configs = metrics.membership_config.membership().get_joint_config();
        // While one node replaces another, the old and the new set of voters are both in force.
        let votes = configs.last().is_some_and(|voters| voters.contains(me));
        let is_new = votes && !settled_voters(metrics).contains(me);
        let may_vote = leads || self.is_introduced() && !self.is_mute();
        let has_failed = metrics.running_state.is_err() || self.log.watch_failed().get().is_some();
        let reasons = [
            (self.removed.get(), Condition::Removed),
            (has_failed, Condition::DiskError),
            (self.log.stalled().is_some(), Condition::DiskFull),
            (self.repair.is_pending(), Condition::Repairing),
            (self.loads_snapshot(), Condition::Loading),
            (votes && self.is_cut_off(metrics), Condition::NoQuorum),
            (votes && !self.is_current(metrics), Condition::Behind),
            (!votes || !may_vote, Condition::Joining),
            (is_new, Condition::Replacing),
            (self.damage().is_some(), Condition::Damaged),
        ];
        let of_app = self.context.health.lock().of_app(self.clock.now());
        let present = reasons.into_iter().filter(|(applies, _)| *applies);
        present.fold(of_app, |worst, (_, reason)| worst.max(reason))
    }

    /// Whether a leader's snapshot has come that the App has yet to load.
    fn snapshot_waits(&self) -> bool {
        self.compaction.snapshots_waiting.load(Ordering::Relaxed) > 0
            || self.has_unloaded_snapshot()
    }

    fn loads_snapshot(&self) -> bool {
        self.config.role == Role::Data && self.snapshot_waits()
    }

    /// Records the condition that a member has sent with its greeting.
    pub fn note_condition(&self, from: MemberId, code: u32, held: Option<Mark>) {
        let membership = self.membership();
        let report = (Condition::from_wire(code), held.map_or(0, |held| held.term));
        let greetings = &mut self.context.health.lock().greetings;
        greetings.retain(|member, _| membership.get_node(member).is_some());
        greetings.insert(from, report);
    }

    /// What the other members have last reported of themselves.
    fn reported(&self, metrics: &Metrics) -> BTreeMap<MemberId, Condition> {
        let (health, now) = (self.context.health.lock(), self.clock.now());
        let of = |member: &MemberId| {
            if metrics.state == ServerState::Leader {
                return Some(health.replied(member, now).unwrap_or(Condition::Behind));
            }
            let (condition, term) = *health.greetings.get(member)?;
            // What the leader has said before its election is out of date.
            let is_old = Some(*member) == metrics.current_leader && term < metrics.current_term;
            (!is_old).then_some(condition)
        };
        let members = metrics.membership_config.membership().nodes();
        members.filter_map(|(id, _)| Some((*id, of(id)?))).collect()
    }

    pub fn status(&self) -> GroupStatus {
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        let voters = settled_voters(&metrics);
        let matched = |node: &MemberId| {
            let replication = metrics.replication.as_ref()?;
            if *node == self.config.me {
                return self.log.watch_flushed().get();
            }
            replication.get(node).copied().flatten().map(|id| id.index)
        };
        let index = |id: Option<LogId>| id.map(|id| id.index);
        let failed = match (&metrics.running_state, self.log.watch_failed().get()) {
            (_, Some(what)) => Some(what),
            (Err(fatal), None) => Some(fatal.to_string()),
            (Ok(()), None) => None,
        };
        let leads = metrics.state == ServerState::Leader;
        let leader = self.present_leader(&metrics);
        let told = self.told_commits().map(|(silent, _)| silent);
        let is_told = told.is_some_and(|silent| silent < self.config.election_max * 2);
        let condition = self.condition(&metrics);
        let mut reported = self.reported(&metrics);
        reported.insert(self.config.me, condition);
        GroupStatus {
            role: self.config.role,
            condition,
            reported,
            quorum_silence: self.quorum_silence(&metrics),
            is_cut_off: self.is_cut_off(&metrics),
            term: metrics.current_term,
            leader,
            is_followed: leader.is_some() && (leads || is_told),
            leadership: self.leadership.get(),
            members: membership
                .nodes()
                .map(|(node, member)| MemberStatus {
                    node: *node,
                    member: member.clone(),
                    voter: voters.contains(node),
                    matched: matched(node),
                    heard: match *node == self.config.me {
                        true => Some(Duration::ZERO),
                        false => {
                            let heard = self.context.acks.heard(node, metrics.vote.leader_id);
                            heard.map(|at| self.clock.now().since(at))
                        }
                    },
                    keeps_up: leads && self.keeps_up(&metrics, node),
                    greeted: self.greeting_of(node),
                })
                .collect(),
            appended: metrics.last_log_index,
            flushed: self.log.watch_flushed().get(),
            removed: self.removed.get(),
            led: self.led(),
            committed: index(metrics.local_committed),
            applied: index(self.applied.last()),
            snapshot: index(self.snapshots.current().and_then(|s| s.meta.last_log_id)),
            snapshot_waits: self.snapshot_waits(),
            purged: index(self.log.purged()),
            lease_remaining: self.leases.read.remaining(self.clock.now()),
            starvations: self.candidacy.starvations(),
            log_bytes: self.log.bytes(),
            backlog_bytes: {
                let shared = SharedState::lock(&self.shared);
                shared
                    .seat
                    .as_ref()
                    .map_or(0, |seat| seat.backlog.load(Ordering::Relaxed))
            },
            stalled: self.log.stalled(),
            failed,
            is_repairing: self.repair.is_pending(),
            scrub: self.server.scrub_counters().get(),
        }
    }
}
