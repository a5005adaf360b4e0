//! What a group tells people of itself.

use std::collections::BTreeMap;
use std::sync::MutexGuard;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_ids::MemberId;
use openraft::ServerState;

use super::{Core, Metrics, SharedState};
use crate::clock::Moment;
use crate::incarnations::Mark;
use crate::raft::{LogId, Membership};
use crate::types::{Greeting, GroupStatus, MemberStatus};

impl Core {
    /// How long ago a leader's message came.
    fn led(&self) -> Option<Duration> {
        match self.led_at.load(Ordering::Relaxed) {
            0 => None,
            at => Some(self.clock.now().since(Moment::of_nanos(at))),
        }
    }

    /// How long ago a leader that a quorum follows was heard, and how many entries were committed
    /// then. Without a quorum a leader may have a successor whom this node does not hear. What comes
    /// right after a silence does not count: it may have been said before.
    pub fn told_commits(&self) -> Option<(Duration, u64)> {
        let at = match self.told_at.load(Ordering::Acquire) {
            0 => return None,
            at => Moment::of_nanos(at),
        };
        let commits = self.told_commits.load(Ordering::Relaxed);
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
        own.max(self.told_commits.load(Ordering::Relaxed))
    }

    fn lock_greetings(&self) -> MutexGuard<'_, BTreeMap<MemberId, (Moment, Greeting)>> {
        let greetings = self.greetings.lock();
        greetings.unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// A member has said what it holds. Those of earlier versions do not.
    pub fn note_greeting(&self, from: MemberId, held: Option<Mark>, membership: &Membership) {
        let greeting = Greeting {
            silent: Duration::ZERO,
            end: held.map_or(0, |held| held.end),
            lacked: held.map_or(0, |held| self.known_commits().saturating_sub(held.end)),
        };
        let mut greetings = self.lock_greetings();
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
        let (at, greeting) = self.lock_greetings().get(member).copied()?;
        let silent = self.clock.now().since(at);
        Some(Greeting { silent, ..greeting })
    }

    pub fn status(&self) -> GroupStatus {
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        let voters: Vec<MemberId> = membership.voter_ids().collect();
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
        GroupStatus {
            role: self.config.role,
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
            snapshot_waits: self.snapshots_waiting.load(Ordering::Relaxed) > 0
                || self.has_unloaded_snapshot(),
            purged: index(self.log.purged()),
            lease_remaining: self.lease.remaining(self.clock.now()),
            starvations: self.starvations.load(Ordering::Relaxed),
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
            repairing: self.repair.cause(),
            scrub: self.server.scrub_counters().get(),
        }
    }
}
