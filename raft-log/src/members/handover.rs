//! Leadership transfer: choosing a successor and handing leadership to it.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_ids::{MemberId, NodeId};
use openraft::ServerState;
use openraft::raft::VoteRequest;
use tokio::time::{sleep, timeout};

use super::STEP_TIMEOUT;
use crate::error::ChangeError;
use crate::group::{Core, SharedState, rand_u64};
use crate::health::Condition;
use crate::raft::{LeaderId, Membership, Vote, elected};
use crate::slowness::{RETRY, SlowLeader};
use crate::types::{Leadership, Role};

impl Core {
    /// Returns the best member to transfer leadership to. Unresponsive members are skipped, since
    /// choosing one would stall the shard. A member that confirms it could collect a majority of
    /// votes is preferred, because under an asymmetric partition it may reach this node but not the
    /// others. Leader only.
    pub async fn next_leader(&self) -> Option<MemberId> {
        let mut possible = self.possible_leaders();
        // A member that is loading can be elected, but cannot serve until it has finished.
        let now = self.clock.now();
        let condition = |id| self.context.health.lock().replied(&id, now);
        possible.sort_by_cached_key(|id| Reverse(condition(*id).map(Reverse)));
        match &possible[..] {
            [] => None,
            [only] => Some(*only),
            [best, ..] => Some(self.first_ready(&possible).await.unwrap_or(*best)),
        }
    }

    /// See [`Group::poll_slow_leader`](crate::Group::poll_slow_leader).
    pub fn poll_slow_leader(&self) -> Option<SlowLeader> {
        let leads = matches!(self.leadership.get(), Leadership::Leader(_));
        if leads && self.log.activity().is_hung() {
            return self.poll_hung_leader();
        }
        if !leads || !self.context.health.lock().slowness.is_slow() {
            return None;
        }
        let (membership, possible) = (self.membership(), self.possible_leaders());
        let (mut health, now) = (self.context.health.lock(), self.clock.now());
        let reported =
            |id: &MemberId| Some((membership.get_node(id)?.name, health.last_reply(id, now)?));
        let replicas: Vec<_> = possible.iter().filter_map(reported).collect();
        health.slowness.poll_handover(now, &replicas)
    }

    /// Decides whether a leader with a hung disk attempts a transfer now. It cannot persist a vote,
    /// so the other voters must form a majority. Otherwise the transfer would also stop reads.
    fn poll_hung_leader(&self) -> Option<SlowLeader> {
        let (membership, possible) = (self.membership(), self.possible_leaders());
        let (mut health, now) = (self.context.health.lock(), self.clock.now());
        if health.hung_handover.is_some_and(|at| now.since(at) < RETRY) {
            return None;
        }
        let is_ready = |id: &MemberId| health.replied(id, now).is_some_and(Condition::is_ready);
        let elects = membership.get_joint_config().iter().all(|voters| {
            let others = voters.iter().filter(|id| **id != self.config.me);
            others.filter(|id| is_ready(id)).count() * 2 > voters.len()
        });
        let next = possible.iter().find(|id| {
            elects
                && health
                    .replied(id, now)
                    .is_some_and(Condition::can_take_over)
        })?;
        let successor = membership.get_node(next)?.name;
        health.hung_handover = Some(now);
        let late = None;
        Some(SlowLeader { successor, late })
    }

    /// Returns a random eligible successor. Leader only.
    pub fn any_next_leader(&self) -> Option<MemberId> {
        let possible = self.possible_leaders();
        let count = possible.len() as u64;
        let any = rand_u64().checked_rem(count)?;
        possible.get(any as usize).copied()
    }

    /// See [`Links::is_preferred`](crate::Links::is_preferred).
    pub fn is_preferred(&self, membership: &Membership, id: &MemberId) -> bool {
        let member = membership.get_node(id);
        member.is_some_and(|it| self.context.links.is_preferred(&it.name))
    }

    /// Returns the other responsive data voters: preferred ones first, and then by the length of
    /// their logs. A node with a hung disk is omitted, because it could not persist its own vote.
    fn possible_leaders(&self) -> Vec<MemberId> {
        let metrics = self.metrics();
        let Some(replication) = &metrics.replication else {
            return Vec::new();
        };
        let membership = metrics.membership_config.membership();
        let now = self.clock.now();
        let may_lead = |id: &MemberId| {
            let member = membership.get_node(id);
            *id != self.config.me
                && member.is_some_and(|member| member.role == Role::Data)
                && self.answers(&metrics, id)
                && self.context.health.lock().replied(id, now) != Some(Condition::DiskHung)
        };
        let mut others = Vec::from_iter(membership.voter_ids().filter(may_lead));
        let matched = |id: &MemberId| replication.get(id).copied().flatten();
        others.sort_by_cached_key(|id| {
            let is_near = self.is_near(&metrics, Self::matched(&metrics, id));
            Reverse((
                is_near && self.is_preferred(membership, id),
                matched(id),
                *id,
            ))
        });
        others
    }

    /// Returns the node name of the best member to transfer leadership to. See
    /// [`Core::next_leader`].
    pub async fn next_leader_name(&self) -> Option<NodeId> {
        let next = self.next_leader().await?;
        self.membership().get_node(&next).map(|member| member.name)
    }

    /// Transfers leadership to the named node.
    pub async fn transfer_to(self: &Arc<Self>, name: NodeId) -> Result<(), ChangeError> {
        self.hand_over(self.id_of(name)?).await
    }

    /// Returns the id of the named member, according to this node's log.
    pub fn id_of(&self, name: NodeId) -> Result<MemberId, ChangeError> {
        let membership = self.membership();
        let found = membership.nodes().find(|(_, member)| member.name == name);
        let found = found.map(|(id, _)| *id);
        found.ok_or_else(|| ChangeError::Refused("not a member".into()))
    }

    /// Transfers leadership to `node`. The transfer runs to completion even if the caller is
    /// cancelled, because in mid-transfer this node neither serves nor lets another node lead.
    pub async fn hand_over(self: &Arc<Self>, node: MemberId) -> Result<(), ChangeError> {
        let core = self.clone();
        let task = tokio::task::spawn(async move { core.hand_over_to(node).await });
        task.await.unwrap_or(Err(ChangeError::Stopped))
    }

    /// Waits until no leadership transfer is in progress. A transfer request must not return before
    /// that, because the caller may stop this node next, which in mid-transfer would leave the
    /// shard without a leader. Leader only.
    async fn until_settled(&self) -> Result<(), ChangeError> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            self.leads()?;
            if SharedState::lock(&self.shared).leaving.is_none() {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(ChangeError::Busy("a transfer is in progress".into()));
            }
            sleep(Duration::from_millis(2)).await;
        }
    }

    async fn hand_over_to(&self, node: MemberId) -> Result<(), ChangeError> {
        loop {
            self.until_settled().await?;
            if self.try_hand_over(node).await? {
                return Ok(());
            }
        }
    }

    /// Attempts one transfer. Returns `false` if another transfer started while this one was
    /// waiting for its successor.
    async fn try_hand_over(&self, node: MemberId) -> Result<bool, ChangeError> {
        let start = self.metrics();
        let leader_term = start.vote.leader_id;
        if node == self.config.me {
            return Ok(true);
        }
        let membership = start.membership_config.membership();
        let voter = membership.voter_ids().any(|voter| voter == node);
        match membership.get_node(&node) {
            Some(member) if voter && member.role == Role::Data => {}
            Some(_) => {
                return Err(ChangeError::Refused(
                    "only a voting data node can lead".into(),
                ));
            }
            None => return Err(ChangeError::Refused("not a member".into())),
        }
        let is_ready = |must_have_all: bool| {
            let metrics = self.metrics();
            let end = Self::matched(&metrics, &node);
            let last = metrics.last_log_index.map_or(0, |last| last + 1);
            // The successor must be alive, because no other member can complete the transfer.
            self.answers(&metrics, &node)
                && match must_have_all {
                    true => end >= last,
                    false => self.is_near(&metrics, end),
                }
        };
        let wait = |must_have_all: bool, time: Duration| async move {
            let deadline = Instant::now() + time;
            while !is_ready(must_have_all) {
                if Instant::now() > deadline {
                    return Err(ChangeError::Busy(
                        "the successor does not answer, or its log has not caught up".into(),
                    ));
                }
                self.leads()?;
                sleep(Duration::from_millis(2)).await;
            }
            Ok(())
        };
        self.until_ready(node, STEP_TIMEOUT).await?;
        // Let the successor nearly catch up before stopping writes.
        wait(false, STEP_TIMEOUT).await?;
        if self.metrics().vote.leader_id != leader_term {
            // Abort if the term changed during the wait. This node may have been re-elected, and
            // its lease for the new term would stay valid during the transfer.
            return Err(ChangeError::Busy("this leadership term has ended".into()));
        }
        let fence = {
            let mut shared = SharedState::lock(&self.shared);
            if shared.leaving.is_some() {
                return Ok(false);
            }
            shared.leaving = Some(leader_term);
            let seat = shared.seat.take();
            // Revoke the read lease now, because the transfer lets the followers elect a new leader
            // at once. `leaving` prevents the lease from being renewed.
            self.leases.read.revoke();
            seat
        };
        let term = leader_term.term;
        self.leadership
            .set(Leadership::Follower { leader: None, term });
        let give_up = |e: ChangeError| {
            // Cancel the transfer and wake the leadership task, which writes a blank entry and
            // resumes serving. Clear `leaving` only for this term, since a later term may have its
            // own transfer in progress.
            let mut shared = SharedState::lock(&self.shared);
            shared.leaving.take_if(|of| *of == leader_term);
            drop(shared);
            self.wake.notify_one();
            Err(e)
        };
        if let Some(seat) = &fence {
            // Wait for all pending proposals to enter the log, in order, before the successor takes
            // over.
            let deadline = Instant::now() + self.config.election_max * 3;
            while self.log_lacks(seat) && !seat.fence.is_broken() {
                if Instant::now() > deadline {
                    seat.fence.break_off();
                    return give_up(ChangeError::Busy(
                        "pending proposals were not appended to the log in time".into(),
                    ));
                }
                sleep(Duration::from_millis(1)).await;
            }
            seat.fence.break_off();
        }
        if let Err(e) = wait(true, self.config.election_max * 3).await {
            return give_up(e);
        }
        if SharedState::lock(&self.shared).leaving != Some(leader_term) {
            return Err(ChangeError::Busy("this leadership term has ended".into()));
        }
        if self.raft.trigger().transfer_leader(node).await.is_err() {
            return Err(ChangeError::Stopped);
        }
        self.until_taken_over(node, leader_term).await?;
        Ok(true)
    }

    /// Waits until another data node leads, after `node` was asked to take over from the leader of
    /// `leader_term`.
    async fn until_taken_over(
        &self,
        node: MemberId,
        leader_term: LeaderId,
    ) -> Result<(), ChangeError> {
        let deadline = Instant::now() + self.config.election_max * 4;
        while Instant::now() < deadline {
            let now = self.metrics();
            let leader = now
                .current_leader
                .filter(|_| now.vote.leader_id != leader_term);
            if leader == Some(self.config.me) {
                return Err(ChangeError::Busy("this node was elected again".into()));
            }
            let membership = now.membership_config.membership();
            let leader = leader.and_then(|leader| membership.get_node(&leader));
            // If a witness was elected, keep waiting: it transfers leadership to a data node.
            if leader.is_some_and(|leader| leader.role == Role::Data) {
                return Ok(());
            }
            sleep(Duration::from_millis(5)).await;
        }
        // The successor has not taken over, and openraft accepts no more writes and sends no more
        // heartbeats in this term. If the successor has died, there may be no other candidate,
        // since a witness does not normally stand for election. So force the term to end by voting
        // for the successor in the next term, unasked. This node can then stand for the term after
        // that.
        if self.metrics().vote.leader_id == leader_term {
            let next = LeaderId {
                term: leader_term.term + 1,
                node_id: node,
            };
            let vote = Vote {
                leader_id: next,
                committed: false,
            };
            let mut request = VoteRequest::new(vote, self.log.last());
            request.leadership_transfer_from = Some(elected(leader_term));
            // The vote waits for the disk, which may hang.
            if let Ok(Err(_)) = timeout(STEP_TIMEOUT, self.raft.vote(request)).await {
                return Err(ChangeError::Stopped);
            }
        }
        Err(ChangeError::Busy(
            "the successor has not taken over yet".into(),
        ))
    }

    /// Repeatedly stands for election until this node or another new leader is elected, or `limit`
    /// elapses.
    pub async fn campaign(&self, limit: Duration) -> Result<(), ChangeError> {
        if self.config.role == Role::Witness {
            return Err(ChangeError::Refused("a witness cannot lead a shard".into()));
        }
        if self.repair.is_pending() {
            return Err(ChangeError::Refused(crate::repair::REPAIRING.into()));
        }
        if !self.votes() {
            return Err(ChangeError::Refused("this node is not a voter".into()));
        }
        let deadline = Instant::now() + limit;
        let before = self.metrics().vote.leader_id;
        loop {
            let metrics = self.metrics();
            let leading = matches!(self.leadership.get(), Leadership::Leader(_));
            if metrics.state == ServerState::Leader && leading {
                return Ok(());
            }
            if let Some(other) = metrics
                .current_leader
                .filter(|leader| *leader != self.config.me && metrics.vote.leader_id != before)
            {
                return Err(ChangeError::Refused(format!("{other} was elected")));
            }
            if Instant::now() >= deadline {
                return Err(ChangeError::Busy(
                    "this node did not receive a majority of votes".into(),
                ));
            }
            // Retrying is harmless: each attempt starts with a pre-vote, which has no effect while
            // a majority is in contact with a leader.
            let may = !self.is_mute();
            let leads = metrics.state == ServerState::Leader;
            if may && !leads && self.raft.trigger().elect(true).await.is_err() {
                return Err(ChangeError::Stopped);
            }
            sleep(self.config.election_min / 4).await;
        }
    }

    /// Returns whether a proposal of this leadership has not entered the log yet.
    fn log_lacks(&self, seat: &crate::propose::Seat) -> bool {
        seat.fence.admitted() < seat.next
    }
}
