//! Identifies the sender of a message, and checks whether the message may be acted on.

use std::sync::Arc;

use holdfast_ids::{MemberId, ShardId};
use holdfast_proto::raft as wire;
use tonic::Status;

use super::{Service, bad};
use crate::group::Core;
use crate::incarnations::{Incarnation, Rejection, Shown};
use crate::raft::{Malformed, Vote};
use crate::rt::lock;

/// Maximum accepted jump in the term. A forged maximal term would make further elections
/// impossible.
const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// Returns the status for a sender that is a stale copy or a duplicate instance of a member.
pub fn superseded() -> Status {
    Status::already_exists("another incarnation of this member is known")
}

/// Returns whether `status` was created by [`superseded`].
pub fn is_superseded(status: &Status) -> bool {
    status.code() == tonic::Code::AlreadyExists
}

impl Service {
    /// Returns a message's group and its verified sender. The sender must use a connection
    /// authenticated for that shard, and must be neither excluded nor a copy of the member.
    pub async fn member(
        &self,
        proven: Option<ShardId>,
        route: Option<&wire::Route>,
    ) -> Result<(Arc<Core>, MemberId), Status> {
        self.recognise(proven, route, None).await
    }

    /// Returns a message's group and its verified sender, like [`Service::member`], but can also
    /// accept a sender that has restarted. Such a sender presents `shown`, its history of starts
    /// and its log position, to prove that it is not a copy.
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
                // Use a separate task, so that the incarnation is persisted even if the member's
                // RPC times out first.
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
                "this member has restarted and has not been verified yet",
            )),
            Err(Rejection::Superseded) => {
                tracing::warn!(
                    shard = %core.config.shard, node = %core.name_of(&from), member = %from,
                    "refused a member that is an old copy of itself, or is running twice"
                );
                Err(superseded())
            }
        }
    }

    /// Returns a message's group and its claimed sender. Checks the shard and the exclusion list,
    /// but not whether the sender runs from a copy of the member's directory.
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
                "the connection belongs to another shard, or to a member excluded when the shard \
                 was rebuilt",
            ));
        }
        let core = self.shared.groups().get(&shard).cloned();
        let core = core.ok_or_else(|| Status::not_found("not a member of that shard"))?;
        if !route.to.is_empty() && route.to[..] != core.config.me.0 {
            return Err(Status::not_found("this node hosts a different member"));
        }
        if core.excluded.0.contains(&from) {
            return Err(Status::permission_denied(
                "excluded when the shard was rebuilt",
            ));
        }
        lock(&core.context.redial).on_contact(&from);
        Ok((core, from))
    }
}

/// Checks that a vote sent by `from` is for `from` itself and has a plausible term.
pub(super) fn check_vote(core: &Core, from: MemberId, vote: &Vote) -> Result<(), Status> {
    if vote.leader_id.node_id != from {
        return Err(bad(Malformed("a vote for another member")));
    }
    let excess = vote.leader_id.term.saturating_sub(TERMS_AHEAD_MAX);
    if excess > 0 && excess > core.metrics().current_term {
        return Err(bad(Malformed("an implausibly high term")));
    }
    Ok(())
}

/// Checks whether this node may acknowledge messages from `leader`.
///
/// After a restart, a voter must wait until the other members have confirmed that it is not a stale
/// copy of the member. A copy could otherwise support a leader that the others have abandoned.
///
/// A node whose log lists it as the only voter has no one to wait for. But if another leader
/// contacts it, that may prove that it is a stale copy, and it is then stopped permanently.
pub(super) async fn check_may_acknowledge(core: &Core, leader: &Vote) -> Result<(), Status> {
    may_follow(core)?;
    core.repair.floor().map_err(Status::unavailable)?;
    if core.is_disproved_by(leader.leader_id) {
        core.end_as_copy().await;
        return Err(Status::unavailable("this node has an old copy of the log"));
    }
    if core.votes() && !core.is_introduced() {
        return Err(Status::unavailable(
            "just started: the other members have not recognized it yet",
        ));
    }
    Ok(())
}

/// Fails if this node has been removed from the shard, so that it acknowledges no leader. Only an
/// outdated leader, which has itself been excluded, would still count this node as a member. That
/// leader may not know of its exclusion, and must not get a quorum with this node's help.
pub(super) fn may_follow(core: &Core) -> Result<(), Status> {
    match core.removed.get() {
        true => Err(Status::unavailable("was removed from the shard")),
        false => Ok(()),
    }
}
