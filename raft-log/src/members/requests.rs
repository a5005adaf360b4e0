//! Asks the leader to add or remove a member, and finds out whether this node still is one.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use holdfast_ids::{MemberId, NodeId};
use holdfast_proto::raft as wire;
use tokio::time::{sleep, timeout};

use super::{PAUSE, REJOINED, STEP_TIMEOUT};
use crate::error::ChangeError;
use crate::group::Core;
use crate::net::Callee;
use crate::raft::{Membership, id_bytes, log_id_to_wire, mark_to_wire, member_to_wire};
use crate::types::Member;

/// Timeout for an RPC that asks another node to perform one step.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// A request to other nodes fails after this long without a reply that reports progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a join request may remain in flight. The sender times out much earlier, but its kernel
/// keeps retransmitting data that a network failure has delayed.
const JOIN_DELAY_MAX: Duration = Duration::from_secs(120);

impl Core {
    /// Sends a request to `nodes` in turn, following leader redirects, until it completes or fails.
    async fn ask<F>(
        &self,
        mut nodes: Vec<NodeId>,
        mut call: impl FnMut(NodeId) -> F,
    ) -> Result<(), ChangeError>
    where
        F: Future<Output = Result<wire::MemberReply, String>>,
    {
        use wire::member_reply::Outcome;
        if nodes.is_empty() {
            return Err(ChangeError::Refused("no member is known".into()));
        }
        let mut heard = Instant::now();
        let mut turn = 0;
        while !self.stopping.load(Ordering::Relaxed) {
            let node = nodes[turn % nodes.len()];
            turn += 1;
            let problem = match timeout(CALL_TIMEOUT, call(node)).await {
                Ok(Ok(reply)) => match reply.outcome() {
                    Outcome::Done => return Ok(()),
                    Outcome::Refused => return Err(ChangeError::Refused(reply.error)),
                    Outcome::Removed => return Err(ChangeError::Removed),
                    Outcome::InProgress => {
                        heard = Instant::now();
                        // Retry the same node.
                        turn -= 1;
                        reply.error
                    }
                    Outcome::NotLeader | Outcome::Unspecified => {
                        if let Ok(leader) = NodeId::from_slice(&reply.leader) {
                            let known = nodes.iter().position(|known| *known == leader);
                            turn = known.unwrap_or(nodes.len());
                            if known.is_none() {
                                nodes.push(leader);
                            }
                        }
                        "no leader answers".into()
                    }
                },
                Ok(Err(e)) => e,
                Err(_) => "no answer".into(),
            };
            if heard.elapsed() > PROGRESS_TIMEOUT {
                return Err(ChangeError::Busy(problem));
            }
            sleep(PAUSE).await;
        }
        Err(ChangeError::Stopped)
    }

    /// Fetches the shard's secret from any node in `via` and persists it.
    #[cfg(not(madsim))]
    pub async fn enroll(&self, via: &[NodeId]) -> Result<(), ChangeError> {
        let since = Instant::now();
        let mut next = via.iter().cycle();
        while self.context.secrets.get().is_none() {
            let Some(node) = next.next() else {
                return Err(ChangeError::Refused("no member is known".into()));
            };
            match crate::connector::ask_secrets(&self.context, node).await {
                Ok(Ok(secrets)) => {
                    let written = secrets.write(&*self.context.disk, &self.config.dir).await;
                    written.map_err(|e| ChangeError::Refused(e.to_string()))?;
                    // A concurrent attempt may already have set the same secrets.
                    let _ = self.context.secrets.set(secrets);
                }
                Ok(Err(refusal)) => return Err(ChangeError::Refused(refusal.to_string())),
                Err(silent) if since.elapsed() > PROGRESS_TIMEOUT => {
                    return Err(ChangeError::Busy(silent));
                }
                Err(_) => sleep(PAUSE).await,
            }
        }
        Ok(())
    }

    /// Asks the nodes in `via` for the shard's secret, and returns `true` if this node does not
    /// recognize it. An operator has then rebuilt the shard without this node, which gave the shard
    /// a new secret. Members that joined since cannot communicate with this node.
    ///
    /// Returns `false` for a secret that is known to predate a rebuild. The asked nodes are then
    /// the outdated ones, and this node's log may be the shard's only remaining copy.
    #[cfg(not(madsim))]
    async fn is_disowned(&self, via: &[NodeId]) -> bool {
        for node in via {
            let told = crate::connector::ask_secrets(&self.context, node).await;
            if let Ok(Ok(secrets)) = told {
                return !self.lines().contains(&secrets.present.line());
            }
        }
        false
    }

    pub async fn join(&self, via: &[NodeId]) -> Result<(), ChangeError> {
        if self.stopping.load(Ordering::Relaxed) {
            return Err(ChangeError::Stopped);
        }
        #[cfg(not(madsim))]
        self.enroll(via).await?;
        // Check whether an operator has rebuilt the shard without this node. This applies even to a
        // node without a log, because its secret may be left over from a join attempt before the
        // rebuild.
        //
        // Skip the check if this node is in contact with a leader. That leader relies on this node,
        // and the node being asked may be the one that the rebuild excluded.
        #[cfg(not(madsim))]
        if !self.status().is_led() && self.is_disowned(via).await {
            return Err(ChangeError::Removed);
        }
        self.ask_to_join(via.to_vec()).await
    }

    /// Asks the nodes in `via` to add this node to the shard. Only the leader decides, so the
    /// request follows redirects to it.
    async fn ask_to_join(&self, via: Vec<NodeId>) -> Result<(), ChangeError> {
        self.ask(via, |name| async move {
            let mut client = self.context.client(Callee { name, id: None })?;
            if !self.has_log() {
                self.records.on_asked_without_log(self.clock.now());
            }
            let request = wire::JoinRequest {
                route: Some(self.context.route(None)),
                member: Some(member_to_wire(&self.config.me, &self.self_member())),
                has_log: self.has_log(),
                past: self.context.incarnations.past().to_vec(),
                started: Some(mark_to_wire(self.context.incarnations.started)),
                committed: self.committed_membership(),
            };
            match client.join(request).await {
                Ok(reply) => Ok(reply.into_inner()),
                // This member was excluded when the shard was rebuilt.
                Err(status) if status.code() == tonic::Code::PermissionDenied => {
                    let outcome = wire::member_reply::Outcome::Removed as i32;
                    Ok(wire::MemberReply {
                        outcome,
                        ..wire::MemberReply::default()
                    })
                }
                Err(status) => Err(format!("{name}: {status}")),
            }
        })
        .await
    }

    /// Returns the id of the newest membership entry that this node knows to be committed. Every
    /// leader has that entry.
    fn committed_membership(&self) -> Option<wire::LogId> {
        let members = self.metrics().committed_membership_config;
        members.log_id().as_ref().map(log_id_to_wire)
    }

    /// Returns whether the leader confirms that this node is not a member. `via` lists members that
    /// have already said so. Their answer is not conclusive, because they may not have received the
    /// entry that added this node yet.
    pub async fn is_rejected_by_leader(&self, via: &[NodeId]) -> bool {
        if !self.is_refusal_final() {
            return false;
        }
        let answer = timeout(STEP_TIMEOUT, self.join(via)).await;
        matches!(answer, Ok(Err(ChangeError::Removed)))
    }

    /// Returns whether this node has been dropped from the shard, for a node that has no contact
    /// with a leader. It sends a join request and checks whether a leader rejects it as removed.
    /// All members named in its log may be gone, so it also asks the nodes that the cluster lists
    /// for this shard.
    ///
    /// Comparing memberships with the other nodes is not enough. If the leader that added this node
    /// failed before replicating that entry, they have no newer membership to report.
    pub async fn is_left_behind(&self) -> bool {
        let mut asked = self.context.links.nodes_of(&self.config.shard);
        let (own, known) = (self.self_member().name, self.known_members());
        let named = known.into_iter().map(|(_, member)| member.name);
        for name in named.filter(|name| *name != own) {
            if !asked.contains(&name) {
                asked.push(name);
            }
        }
        if asked.is_empty() || !self.is_refusal_final() {
            return false;
        }
        let answer = timeout(STEP_TIMEOUT, self.ask_to_join(asked)).await;
        matches!(answer, Ok(Err(ChangeError::Removed)))
    }

    /// Returns whether a rejection by the leader proves that this node is not a member.
    ///
    /// The leader never adds a node that already has a log. But this node may have sent a join
    /// request while its log was still empty, and that request could arrive late and add it. A
    /// rejection is therefore final only once [`JOIN_DELAY_MAX`] has passed since that request.
    fn is_refusal_final(&self) -> bool {
        if !self.has_log() {
            return false;
        }
        // Read this only after checking the log. `Core::ask_to_join` records the time before it
        // builds a request without a log, so no such request can be missed.
        let asked = self.records.asked_without_log();
        asked.is_none_or(|at| self.clock.now().since(at) >= JOIN_DELAY_MAX)
    }

    /// Returns the members in this node's log, plus those of any newer membership that other
    /// members have reported.
    fn known_members(&self) -> Vec<(MemberId, Member)> {
        let (own, newer) = (self.membership(), self.newer_membership());
        let members = own.nodes().chain(newer.iter().flat_map(Membership::nodes));
        members.map(|(id, member)| (*id, member.clone())).collect()
    }

    /// Returns whether a leader counts this node as a member although its log is still empty. Its
    /// first snapshot is then in transit.
    pub fn is_being_admitted(&self) -> bool {
        let newer = self.newer_membership();
        let is_member = newer.is_some_and(|newer| newer.get_node(&self.config.me).is_some());
        is_member && self.log.last().is_none() && self.status().is_led()
    }

    pub async fn leave(self: &Arc<Self>) -> Result<(), ChangeError> {
        let me = self.config.name;
        let others: Vec<NodeId> = self
            .known_members()
            .into_iter()
            .map(|(_, member)| member.name)
            .filter(|name| *name != me)
            .collect();
        // A leader transfers leadership first. A sole member has no group to leave.
        if self.leads().is_ok() && !others.is_empty() {
            match self.step_remove(me, None, self.config.me).await {
                Ok(_) | Err(ChangeError::Busy(_) | ChangeError::NotLeader { .. }) => {}
                Err(e) => return Err(e),
            }
        }
        match self.ask_removal(me, Some(self.config.me), others).await {
            // This member has already been removed, and another member now has its name.
            Err(ChangeError::Removed) => Ok(()),
            result => result,
        }
    }

    /// Removes the node `name` from the shard, locally if this node is leader and otherwise by
    /// asking the leader. The name is resolved to a member once, so that a retry cannot remove a
    /// node that has since rejoined under that name.
    pub async fn remove(self: &Arc<Self>, name: NodeId) -> Result<(), ChangeError> {
        let meant = self.member_named(name);
        if self.leads().is_ok() {
            let me = self.config.me;
            match self.until_done(|| self.step_remove(name, meant, me)).await {
                Err(ChangeError::NotLeader { .. }) => {}
                result => return result,
            }
        }
        let leader = self.leader_name();
        let mut others: Vec<NodeId> = self
            .known_members()
            .into_iter()
            .map(|(_, member)| member.name)
            .filter(|other| *other != self.config.name && *other != name)
            .collect();
        others.sort_by_key(|other| Some(*other) != leader);
        self.ask_removal(name, meant, others).await
    }

    /// Returns the member with this name, as far as this node knows.
    pub fn member_named(&self, name: NodeId) -> Option<MemberId> {
        if name == self.config.name {
            // This node's log may still show an earlier member with the same name.
            return Some(self.config.me);
        }
        let mut members = self.known_members().into_iter();
        let found = members.find(|(_, member)| member.name == name);
        found.map(|(id, _)| id)
    }

    async fn ask_removal(
        &self,
        gone: NodeId,
        meant: Option<MemberId>,
        nodes: Vec<NodeId>,
    ) -> Result<(), ChangeError> {
        self.ask(nodes, |name| async move {
            let present = self.member_named(gone);
            if meant.is_some() && present.is_some() && present != meant {
                return Ok(wire::MemberReply {
                    outcome: wire::member_reply::Outcome::Refused as i32,
                    error: REJOINED.into(),
                    ..wire::MemberReply::default()
                });
            }
            let mut client = self.context.client(Callee { name, id: None })?;
            let request = wire::LeaveRequest {
                route: Some(self.context.route(None)),
                name: Bytes::copy_from_slice(&gone.0),
                node: meant.as_ref().map(id_bytes).unwrap_or_default(),
                committed: self.committed_membership(),
            };
            let reply = client.leave(request).await;
            Ok(reply
                .map_err(|status| format!("{name}: {status}"))?
                .into_inner())
        })
        .await
    }
}
