//! Trial elections, which check whether a member could take over leadership now.
//!
//! openraft requests each vote only once. If that fails, the shard has no leader until the next
//! election. A newly admitted member has no connections yet, and another member may not be allowed
//! to vote yet. The leader therefore has its successor request trial votes before the transfer. The
//! real vote requests then reuse the same connections.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::stream::{FuturesOrdered, FuturesUnordered, StreamExt};
use holdfast_ids::{MemberId, NodeId};
use holdfast_proto::raft as wire;
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::error::ChangeError;
use crate::group::Core;
use crate::raft::{LeaderId, Vote, id_bytes, log_id_to_wire, vote_to_wire};

/// Timeout for a voter's response, including connection setup. Only a prompt response counts as a
/// vote. `Context::time_limit` extends the timeout on high-latency networks.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(20);

impl Core {
    /// Waits until `node` could take over immediately. Leader only.
    ///
    /// # Errors
    /// Returns [`ChangeError::Busy`] with the reason if `limit` elapses first. Also fails if this
    /// node is no longer leader.
    pub async fn until_ready(&self, node: MemberId, limit: Duration) -> Result<(), ChangeError> {
        if node == self.config.me {
            return Ok(());
        }
        let began = Instant::now();
        loop {
            self.leads()?;
            let Err(why) = self.may_take_over(node).await else {
                return Ok(());
            };
            if began.elapsed() >= limit {
                let why = format!("the successor could not be elected: {why}");
                return Err(ChangeError::Busy(why));
            }
            sleep(PAUSE).await;
        }
    }

    /// Returns the first of `nodes` that could take over now. All are queried concurrently. Leader
    /// only.
    pub async fn first_ready(&self, nodes: &[MemberId]) -> Option<MemberId> {
        let mut answers = FuturesOrdered::new();
        for node in nodes {
            answers.push_back(self.if_ready(*node));
        }
        while let Some(ready) = answers.next().await {
            if ready.is_some() {
                return ready;
            }
        }
        None
    }

    async fn if_ready(&self, node: MemberId) -> Option<MemberId> {
        self.may_take_over(node).await.ok().map(|()| node)
    }

    /// Checks that `node` would be elected if this node transferred leadership. Leader only.
    ///
    /// # Errors
    /// Returns the reason why it would not.
    async fn may_take_over(&self, node: MemberId) -> Result<(), String> {
        let metrics = self.metrics();
        let member = metrics.membership_config.membership().get_node(&node);
        let name = member.ok_or("it is not a member")?.name;
        let request = wire::TransferRequest {
            route: Some(self.context.route(Some(&node))),
            from_leader: Some(vote_to_wire(&metrics.vote)),
            last: self.log.last().as_ref().map(log_id_to_wire),
            successor: id_bytes(&node),
        };
        let mut client = self.context.kept_client(node, name)?;
        // Allow extra time, because the successor waits for the other voters.
        let limit = self.context.time_limit(RESPONSE_TIMEOUT) * 2;
        match timeout(limit, client.pre_transfer(request)).await {
            Ok(Ok(reply)) => match reply.into_inner().refused {
                why if why.is_empty() => Ok(()),
                why => Err(why),
            },
            // The member runs an older version without this RPC, so assume that it is ready.
            Ok(Err(status)) if status.code() == Code::Unimplemented => Ok(()),
            Ok(Err(status)) => Err(status.message().to_owned()),
            Err(_) => {
                self.context.kept.forget(&node);
                Err("it does not answer".to_owned())
            }
        }
    }

    /// Runs a trial election on the successor, to check that a majority would vote for it after a
    /// transfer.
    ///
    /// # Errors
    /// Lists the voters that would not, with their reasons.
    pub async fn rehearse(self: &Arc<Self>) -> Result<(), String> {
        self.poll_voters(true).await
    }

    /// Returns whether a majority would vote for this node without a leadership transfer.
    pub async fn wins_pre_vote(self: &Arc<Self>) -> bool {
        self.poll_voters(false).await.is_ok()
    }

    async fn poll_voters(self: &Arc<Self>, is_transfer: bool) -> Result<(), String> {
        let (me, membership) = (self.config.me, self.membership());
        if !membership.voter_ids().any(|id| id == me) {
            return Err("it does not know yet that it is a voter".to_owned());
        }
        if self.repair.is_pending() {
            return Err(crate::repair::REPAIRING.to_owned());
        }
        if self.applied.is_restoring.load(Ordering::Relaxed) {
            return Err("it is still loading its data".to_owned());
        }
        let mut answers = FuturesUnordered::new();
        for id in membership.voter_ids().filter(|id| *id != me) {
            if let Some(member) = membership.get_node(&id) {
                answers.push(ask(self.clone(), id, member.name, is_transfer));
            }
        }
        let (mut granted, mut refusals) = (BTreeSet::from([me]), Vec::new());
        let configs = membership.get_joint_config();
        loop {
            let elects = |voters: &BTreeSet<MemberId>| {
                voters.intersection(&granted).count() * 2 > voters.len()
            };
            if configs.iter().all(elects) {
                return Ok(());
            }
            match answers.next().await {
                Some((id, Ok(()))) => {
                    granted.insert(id);
                }
                Some((id, Err(why))) => refusals.push(format!("{id}: {why}")),
                None => return Err(refusals.join("; ")),
            }
        }
    }
}

/// Checks that a voter would vote for this node, after a leadership transfer if `is_transfer`.
async fn ask(
    core: Arc<Core>,
    id: MemberId,
    name: NodeId,
    is_transfer: bool,
) -> (MemberId, Result<(), String>) {
    let mut client = match core.context.kept_client(id, name) {
        Ok(client) => client,
        Err(why) => return (id, Err(why)),
    };
    let leader_id = LeaderId {
        term: core.metrics().current_term + 1,
        node_id: core.config.me,
    };
    let vote = Vote {
        leader_id,
        committed: false,
    };
    let request = wire::VoteRequest {
        route: Some(core.context.route(Some(&id))),
        vote: Some(vote_to_wire(&vote)),
        last: core.log.last().as_ref().map(log_id_to_wire),
        leadership_transfer: is_transfer,
        membership: core.context.membership_id().as_ref().map(log_id_to_wire),
    };
    let began = Instant::now();
    let limit = core.context.time_limit(RESPONSE_TIMEOUT);
    let answered = timeout(limit, core.context.pre_vote(id, &mut client, request)).await;
    if matches!(answered, Ok(Ok(_))) {
        core.context.kept.keep(id, client);
    }
    let answer = match answered {
        Ok(Ok(reply)) if !is_transfer && !reply.get_ref().granted => Err("refuses".to_owned()),
        // The response must be fast, because clients are blocked during the real election.
        Ok(Ok(_)) if began.elapsed() < core.config.election_min => Ok(()),
        Ok(Ok(_)) => Err("answers too late".to_owned()),
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => {
            core.context.kept.forget(&id);
            Err("does not answer".to_owned())
        }
    };
    (id, answer)
}
