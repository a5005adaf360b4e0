//! Who a message is from, and whether what it says counts.

use std::sync::Arc;

use holdfast_ids::{MemberId, ShardId};
use holdfast_proto::raft as wire;
use tonic::Status;

use super::{Service, bad};
use crate::group::Core;
use crate::incarnations::{Incarnation, Rejection, Shown};
use crate::raft::{Malformed, Vote};

/// No term jumps this far: with the highest one there would be no election ever again.
const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// Says that a sender is an old copy of a member, or runs twice.
pub fn superseded() -> Status {
    Status::already_exists("another start of this member is known")
}

/// Whether a status says so.
pub fn is_superseded(status: &Status) -> bool {
    status.code() == tonic::Code::AlreadyExists
}

impl Service {
    /// The group a message is for, and its sender, who is what it says to be: it speaks over a
    /// connection of that shard, was not given up, and is no copy of the member.
    pub async fn member(
        &self,
        proven: Option<ShardId>,
        route: Option<&wire::Route>,
    ) -> Result<(Arc<Core>, MemberId), Status> {
        self.recognise(proven, route, None).await
    }

    /// As [`Service::member`]; a member that has started is `shown`.
    pub async fn recognise(
        &self,
        proven: Option<ShardId>,
        route: Option<&wire::Route>,
        shown: Option<Shown<'_>>,
    ) -> Result<(Arc<Core>, MemberId), Status> {
        let route = route.ok_or(Malformed("no route")).map_err(bad)?;
        let (core, from) = self.addressed(proven, route)?;
        let incarnation = Incarnation {
            count: route.incarnation,
            nonce: route.nonce,
        };
        let known = match shown {
            Some(Shown {
                past,
                started,
                held,
            }) => {
                // It is noted on the disk, though that may take longer than the member waits for this answer.
                let (core, past) = (core.clone(), past.to_vec());
                let meeting = tokio::task::spawn(async move {
                    let past = &past;
                    let shown = Shown {
                        past,
                        started,
                        held,
                    };
                    core.meet(from, incarnation, shown).await
                });
                meeting.await.unwrap_or(Err(Rejection::Unintroduced))
            }
            None => core.context.incarnations.check(from, incarnation).await,
        };
        match known {
            Ok(()) => Ok((core, from)),
            Err(Rejection::Unintroduced) => Err(Status::unavailable(
                "this member has started again and has yet to show itself",
            )),
            Err(Rejection::Superseded) => {
                tracing::warn!(
                    shard = %core.config.shard, node = %core.name_of(&from), member = %from,
                    "refused a member that is an old copy of itself, or runs twice"
                );
                Err(superseded())
            }
        }
    }

    /// The group a message is for, and who says that it has sent it. Which start of that member it
    /// is does not matter here.
    pub(super) fn addressed(
        &self,
        proven: Option<ShardId>,
        route: &wire::Route,
    ) -> Result<(Arc<Core>, MemberId), Status> {
        let shard = ShardId::from_slice(&route.group)
            .map_err(|_| bad(Malformed("a shard id has 20 bytes")))?;
        let from = MemberId::from_slice(&route.from)
            .map_err(|_| bad(Malformed("a node id has 20 bytes")))?;
        if !cfg!(madsim) && proven != Some(shard) {
            return Err(Status::permission_denied(
                "a connection of another shard, or given up when the shard was rebuilt without it",
            ));
        }
        let core = self.shared.groups().get(&shard).cloned();
        let core = core.ok_or_else(|| Status::not_found("not a member of that shard"))?;
        if !route.to.is_empty() && route.to[..] != core.config.me.0 {
            return Err(Status::not_found("another member lives here"));
        }
        if core.excluded.0.contains(&from) {
            return Err(Status::permission_denied(
                "given up when the shard was rebuilt without it",
            ));
        }
        Ok((core, from))
    }
}

/// A vote that `from` sends must be its own, and of a term that can be.
pub(super) fn believable(core: &Core, from: MemberId, vote: &Vote) -> Result<(), Status> {
    if vote.leader_id.node_id != from {
        return Err(bad(Malformed("a vote for somebody else")));
    }
    let known = core.metrics().current_term;
    if vote.leader_id.term > known.saturating_add(TERMS_AHEAD_MAX) {
        return Err(bad(Malformed("a term that no election has led to")));
    }
    Ok(())
}

/// Before the others have recognised a voter that has started, its word counts for nothing: it may be a copy of the
/// member, and the leader that it follows one whom nobody else follows any more.
///
/// One that votes alone by its log needs nobody to recognise it. That there is this `leader` shows
/// whether it is a copy.
pub(super) async fn counts(core: &Core, leader: &Vote) -> Result<(), Status> {
    may_follow(core)?;
    core.repair.floor().map_err(Status::unavailable)?;
    if core.is_disproved_by(leader.leader_id) {
        core.end_as_copy().await;
        return Err(Status::unavailable("this node has an old copy of the log"));
    }
    if core.votes() && !core.is_introduced() {
        return Err(Status::unavailable(
            "started a moment ago: the other members have yet to recognise it",
        ));
    }
    Ok(())
}

/// Whoever was removed follows nobody. A leader that still counts it was given up as well, and may
/// not reach those who could tell it.
pub(super) fn may_follow(core: &Core) -> Result<(), Status> {
    match core.removed.get() {
        true => Err(Status::unavailable("was removed from the shard")),
        false => Ok(()),
    }
}
