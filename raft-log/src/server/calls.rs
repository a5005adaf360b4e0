//! The RPC handlers, one for each method of the protocol's `RaftService`.

use bytes::Bytes;
use holdfast_ids::{MemberId, NodeId, ShardId};
use holdfast_proto::raft as wire;
use holdfast_proto::raft::raft_service_server::RaftService;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use tonic::{Request, Response, Status, Streaming};

use super::sender::{check_may_acknowledge, check_vote};
use super::snapshot::{install, on_offer, receive};
use super::{Service, bad, stopped};
use crate::attachments::AttachmentMeta;
use crate::error::ChangeError;
use crate::group::Core;
use crate::group::votes::transfer_releases;
use crate::incarnations::Shown;
use crate::members::Standing;
use crate::raft::{
    LogId, Malformed, Types, elected, log_id_to_wire, mark_from_wire, member_from_wire,
    member_to_wire, membership_from_wire, opt_log_id, vote_from_wire, vote_to_wire,
};
use crate::repair::REPAIRING;
use crate::snapshots::meta_from_header;

#[tonic::async_trait]
impl RaftService for Service {
    async fn append(
        &self,
        request: Request<wire::AppendRequest>,
    ) -> Result<Response<wire::AppendReply>, Status> {
        let proven = shard_of(&request);
        let reply = self.take_append(proven, request.into_inner()).await?;
        Ok(Response::new(reply))
    }

    async fn vote(
        &self,
        request: Request<wire::VoteRequest>,
    ) -> Result<Response<wire::VoteReply>, Status> {
        self.answer_vote(request, false).await
    }

    async fn pre_vote(
        &self,
        request: Request<wire::VoteRequest>,
    ) -> Result<Response<wire::VoteReply>, Status> {
        self.answer_vote(request, true).await
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotChunk>>,
    ) -> Result<Response<wire::SnapshotReply>, Status> {
        let proven = shard_of(&request);
        let mut chunks = request.into_inner();
        let first = chunks.message().await?.and_then(|chunk| chunk.part);
        let Some(wire::snapshot_chunk::Part::Header(header)) = first else {
            return Err(bad(Malformed("a snapshot without header")));
        };
        let (core, from) = self.member(proven, header.route.as_ref()).await?;
        let vote = vote_from_wire(header.vote.clone()).map_err(bad)?;
        check_vote(&core, from, &vote)?;
        check_may_acknowledge(&core, &vote).await?;
        // Remove partial files left by aborted transfers.
        core.snapshots.clean().await;
        // If this fails, creating the file reports the cause.
        let _ = core.snapshots.mend_dir().await;
        let path = core.snapshots.new_path();
        let unfinished = core.snapshots.unfinished(&path);
        let received = async {
            let (checksum, attached, reservation) =
                receive(&core, &header, &path, &mut chunks).await?;
            let meta = meta_from_header(&header).map_err(Status::invalid_argument)?;
            let stored = core
                .snapshots
                .complete(meta, path, checksum, attached)
                .await;
            stored.map(|it| (it, reservation)).map_err(stopped)
        };
        let (stored, reservation) = match received.await {
            Ok(received) => received,
            Err(status) => {
                drop(unfinished);
                core.snapshots.clean().await;
                return Err(status);
            }
        };
        unfinished.finished();
        // A node saves its own state before it installs a snapshot that lacks data.
        let _reservation = reservation.filter(|_| !stored.lacks_data());
        let installed = install(&core, &header, stored).await;
        installed.map(Response::new)
    }

    async fn offer_attachments(
        &self,
        request: Request<wire::SnapshotHeader>,
    ) -> Result<Response<wire::WantedAttachments>, Status> {
        let (proven, header) = (shard_of(&request), request.into_inner());
        let (core, from) = self.member(proven, header.route.as_ref()).await?;
        check_vote(&core, from, &vote_from_wire(header.vote).map_err(bad)?)?;
        let listed =
            AttachmentMeta::decode_all(&header.attachments).map_err(Status::invalid_argument)?;
        Ok(Response::new(on_offer(&core, listed)))
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::TransferRequest>,
    ) -> Result<Response<wire::TransferReply>, Status> {
        let proven = shard_of(&request);
        let request = request.into_inner();
        let (core, from) = self.member(proven, request.route.as_ref()).await?;
        let vote = vote_from_wire(request.from_leader).map_err(bad)?;
        check_vote(&core, from, &vote)?;
        let last = opt_log_id(request.last).map_err(bad)?;
        let to = MemberId::from_slice(&request.successor)
            .map_err(|_| bad(Malformed("a node id has 20 bytes")))?;
        if to == core.config.me && core.repair.is_pending() {
            let refused = REPAIRING.to_owned();
            return Ok(Response::new(wire::TransferReply { refused }));
        }
        core.on_transfer(to, last);
        let rpc = TransferLeaderRequest::new(vote, to, last);
        let taken = core
            .raft
            .handle_transfer_leader(rpc)
            .await
            .map_err(stopped)?;
        let refused = taken.err().map(|e| e.to_string()).unwrap_or_default();
        Ok(Response::new(wire::TransferReply { refused }))
    }

    async fn pre_transfer(
        &self,
        request: Request<wire::TransferRequest>,
    ) -> Result<Response<wire::TransferReply>, Status> {
        let proven = shard_of(&request);
        let request = request.into_inner();
        let (core, from) = self.member(proven, request.route.as_ref()).await?;
        let vote = vote_from_wire(request.from_leader).map_err(bad)?;
        check_vote(&core, from, &vote)?;
        let refused = core.rehearse().await.err().unwrap_or_default();
        Ok(Response::new(wire::TransferReply { refused }))
    }

    async fn join(
        &self,
        request: Request<wire::JoinRequest>,
    ) -> Result<Response<wire::MemberReply>, Status> {
        let proven = shard_of(&request);
        let request = request.into_inner();
        let shown = Shown {
            past: &request.past,
            started: request.started.map(mark_from_wire),
            held: None,
        };
        let (core, from) = self
            .recognise(proven, request.route.as_ref(), Some(shown))
            .await?;
        let member = request.member.ok_or(bad(Malformed("no member")))?;
        let (node, member) = member_from_wire(member).map_err(bad)?;
        if node != from {
            return Err(bad(Malformed("a request on behalf of a different node")));
        }
        let committed = opt_log_id(request.committed).map_err(bad)?;
        let step = core.step_add(node, member, request.has_log).await;
        let step = unless_stale_copy(&core, committed, step);
        Ok(Response::new(member_reply(step)))
    }

    async fn leave(
        &self,
        request: Request<wire::LeaveRequest>,
    ) -> Result<Response<wire::MemberReply>, Status> {
        let proven = shard_of(&request);
        let request = request.into_inner();
        let (core, from) = self.member(proven, request.route.as_ref()).await?;
        let name = NodeId::from_slice(&request.name)
            .map_err(|_| bad(Malformed("a node's name has 20 bytes")))?;
        let meant = Some(&request.node).filter(|node| !node.is_empty());
        let meant = meant.map(|node| MemberId::from_slice(node)).transpose();
        let meant = meant.map_err(|_| bad(Malformed("a node id has 20 bytes")))?;
        let committed = opt_log_id(request.committed).map_err(bad)?;
        let step = core.step_remove(name, meant, from).await;
        let step = unless_stale_copy(&core, committed, step);
        Ok(Response::new(member_reply(step)))
    }

    async fn greet(
        &self,
        request: Request<wire::GreetRequest>,
    ) -> Result<Response<wire::GreetReply>, Status> {
        let proven = shard_of(&request);
        let request = request.into_inner();
        let held = request.held.map(mark_from_wire);
        let shown = Shown {
            past: &request.past,
            started: request.started.map(mark_from_wire),
            held,
        };
        let (core, from) = self
            .recognise(proven, request.route.as_ref(), Some(shown))
            .await?;
        let known = opt_log_id(request.membership).map_err(bad)?;
        let standing = match core.standing(&from, known) {
            Standing::Member => wire::greet_reply::Standing::Member,
            Standing::Removed => wire::greet_reply::Standing::Removed,
        };
        if let Some(member) = request.member {
            let (_, member) = member_from_wire(member).map_err(bad)?;
            core.on_told(from, member);
        }
        if let Some(members) = request.members {
            core.on_membership(known, membership_from_wire(members).map_err(bad)?);
        }
        core.on_greeted(from, known, held, request.repairing);
        core.note_condition(from, request.condition, held);
        let (clock_ms, agreed_ms) = core.clock_readings();
        Ok(Response::new(wire::GreetReply {
            clock_ms,
            agreed_ms,
            standing: standing as i32,
            member: Some(member_to_wire(&core.config.me, &core.self_member())),
            ended_lines: core.lines().into_iter().skip(1).collect(),
            log: request.repairing.then(|| core.log_state()),
        }))
    }

    type FetchKeysStream = crate::fetch::ChunkStream;

    async fn fetch_keys(
        &self,
        request: Request<wire::FetchRequest>,
    ) -> Result<Response<Self::FetchKeysStream>, Status> {
        let proven = shard_of(&request);
        let request = request.into_inner();
        let (core, _) = self.member(proven, request.route.as_ref()).await?;
        let chunks = core.serve_keys(request).map(Response::new);
        chunks.ok_or_else(|| Status::unimplemented("this member stores no keys"))
    }

    type CallAppStream = crate::fetch::ChunkStream;

    async fn call_app(
        &self,
        request: Request<wire::AppRequest>,
    ) -> Result<Response<Self::CallAppStream>, Status> {
        let proven = shard_of(&request);
        let wire::AppRequest { route, body } = request.into_inner();
        let (core, from) = self.member(proven, route.as_ref()).await?;
        let handler = core.call_handler.as_ref();
        let handler = handler.ok_or_else(|| Status::unimplemented("this member stores no keys"))?;
        Ok(Response::new(crate::fetch::chunk_stream(handler(
            from, body,
        ))))
    }

    async fn plan_snapshot(
        &self,
        request: Request<wire::SnapshotQuery>,
    ) -> Result<Response<wire::SnapshotAdvice>, Status> {
        let query = request.get_ref();
        let (core, from) = self
            .member(shard_of(&request), query.route.as_ref())
            .await?;
        let groups = Vec::from_iter(self.shared.groups().values().cloned());
        let (space_bytes, share_bytes) =
            crate::drive::space_and_share(&core, query.snapshot_bytes, &groups).await;
        let current = core.snapshots.current();
        let covered = current.as_ref().map_or(0, |it| it.index());
        Ok(Response::new(wire::SnapshotAdvice {
            has_turn: core.compaction.turn.on_asked(from < core.config.me),
            log_bytes: core.log.bytes_after(covered),
            free_bytes: core.log.free_bytes().await / groups.len().max(1) as u64,
            has_damage: current.is_some_and(|it| it.lacks_data()),
            space_bytes,
            share_bytes,
            stored_log_bytes: core.log.bytes(),
        }))
    }

    async fn which_start(
        &self,
        request: Request<wire::Route>,
    ) -> Result<Response<wire::Route>, Status> {
        let proven = shard_of(&request);
        let (core, from) = self.addressed(proven, request.get_ref())?;
        if core.log.watch_failed().get().is_some() {
            return Err(Status::unavailable("no longer participates in the shard"));
        }
        Ok(Response::new(core.context.route(Some(&from))))
    }
}

impl Service {
    /// Handles a vote or pre-vote request.
    async fn answer_vote(
        &self,
        request: Request<wire::VoteRequest>,
        pre_vote: bool,
    ) -> Result<Response<wire::VoteReply>, Status> {
        let proven = shard_of(&request);
        let request = request.into_inner();
        let (core, from) = self.member(proven, request.route.as_ref()).await?;
        let known = opt_log_id(request.membership.clone()).map_err(bad)?;
        let is_transfer = request.leadership_transfer;
        let mut rpc = vote_request(request)?;
        check_vote(&core, from, &rpc.vote)?;
        if core.standing(&from, known) == Standing::Removed {
            return Err(Status::permission_denied("no longer a member of the shard"));
        }
        let last = rpc.last_log_id;
        let is_rehearsal = pre_vote && is_transfer;
        if is_transfer {
            // The request does not name the leader that began the transfer. openraft ignores its
            // promise only while it still follows the leader that is checked here.
            let leader = core
                .raft
                .with_raft_state(|state| state.vote_ref().leader_id);
            let leader = leader.await.map_err(stopped)?;
            rpc.leadership_transfer_from = transfer_releases(leader, last).then(|| elected(leader));
        }
        let is_authorized = rpc.leadership_transfer_from.is_some();
        if is_rehearsal && !is_authorized {
            let why = "has seen a newer leader than the one transferring leadership";
            return Err(Status::unavailable(why));
        }
        core.may_vote(is_authorized)
            .and(core.repair.may_vote_for(last))
            .map_err(Status::unavailable)?;
        if !pre_vote {
            core.context
                .check_candidate(last)
                .map_err(Status::unavailable)?;
        }
        if is_rehearsal {
            let granted = true;
            return Ok(Response::new(wire::VoteReply {
                granted,
                ..wire::VoteReply::default()
            }));
        }
        // Reject pre-votes right after voting, so that the candidate that got the vote has time to
        // become leader. Another election would waste that vote.
        if pre_vote && core.log.has_just_voted(core.config.election_min) {
            return Err(Status::unavailable("has just voted"));
        }
        // If the promise to a disconnected leader has expired, bypass openraft's longer one. It
        // offers that only for the votes of a transfer, so a pre-vote is decided here.
        let (released, candidate) = (core.release(), rpc.vote.leader_id);
        if let Some(released) = &released {
            rpc.leadership_transfer_from
                .get_or_insert(elected(released.leader));
        }
        let response = match pre_vote {
            true => core.raft.pre_vote(rpc).await,
            false => core.raft.vote(rpc).await,
        };
        let mut response = response.map_err(stopped)?;
        if pre_vote && released.is_some() {
            response.vote_granted |=
                last >= response.last_log_id && candidate > response.vote.leader_id;
        }
        core.on_vote_answered(from, last, &response);
        Ok(Response::new(vote_reply(&response)))
    }
}

/// Returns the shard for which the request's connection was authenticated.
#[cfg(not(madsim))]
fn shard_of<T>(request: &Request<T>) -> Option<ShardId> {
    request.extensions().get::<ShardId>().copied()
}

/// The simulator's connections carry any shard's messages.
#[cfg(madsim)]
fn shard_of<T>(_request: &Request<T>) -> Option<ShardId> {
    None
}

fn vote_request(request: wire::VoteRequest) -> Result<VoteRequest<Types>, Status> {
    let vote = vote_from_wire(request.vote).map_err(bad)?;
    let last = opt_log_id(request.last).map_err(bad)?;
    Ok(VoteRequest::new(vote, last))
}

fn vote_reply(response: &VoteResponse<Types>) -> wire::VoteReply {
    wire::VoteReply {
        vote: Some(vote_to_wire(&response.vote)),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(log_id_to_wire),
    }
}

/// Guards against a final answer to a join or leave request from a leader that runs from a stale
/// backup. A backup taken when the node was the only voter elects itself, and knows of no later
/// members. Its answer would make the requester delete its log, which may be the shard's only
/// remaining copy.
///
/// Such a leader is recognized because the requester has a newer committed membership. The answer
/// is then replaced with `NotLeader`, so that the requester tries another node.
fn unless_stale_copy(
    core: &Core,
    committed: Option<LogId>,
    step: Result<bool, ChangeError>,
) -> Result<bool, ChangeError> {
    match step {
        Ok(true) | Err(ChangeError::Removed) if committed > core.context.membership_id() => {
            Err(ChangeError::NotLeader { leader: None })
        }
        step => step,
    }
}

fn member_reply(result: Result<bool, ChangeError>) -> wire::MemberReply {
    use wire::member_reply::Outcome;
    let mut reply = wire::MemberReply::default();
    let outcome = match result {
        Ok(true) => Outcome::Done,
        Ok(false) => Outcome::InProgress,
        Err(ChangeError::NotLeader { leader }) => {
            let bytes = |name: NodeId| Bytes::copy_from_slice(&name.0);
            reply.leader = leader.map(bytes).unwrap_or_default();
            Outcome::NotLeader
        }
        Err(ChangeError::Removed) => Outcome::Removed,
        Err(ChangeError::Busy(error)) => {
            reply.error = error;
            Outcome::InProgress
        }
        Err(ChangeError::Refused(error)) => {
            reply.error = error;
            Outcome::Refused
        }
        // This node is shutting down. The change may have taken effect, and the next leader can
        // confirm that.
        Err(ChangeError::Stopped) => Outcome::NotLeader,
    };
    reply.outcome = outcome as i32;
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopping_member_replies_not_leader() {
        let reply = member_reply(Err(ChangeError::Stopped));
        assert_eq!(reply.outcome(), wire::member_reply::Outcome::NotLeader);
    }
}
