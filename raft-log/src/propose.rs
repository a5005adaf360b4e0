//! Types for submitting proposals to openraft.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use tokio::sync::Notify;

use crate::raft::{Fence, LeaderId, Types};
use crate::types::LeadershipId;

/// The state needed to propose during one leadership of this node.
pub struct Seat {
    pub id: LeadershipId,
    pub leader: LeaderId,
    pub fence: Arc<Fence>,
    /// Sequence number of the next proposal.
    pub next: u64,
    /// Bytes proposed and not yet applied.
    pub backlog: Arc<AtomicU64>,
}

/// A proposal queued for submission to openraft. `number` is its sequence number, which `fence`
/// checks so that proposals enter the log without gaps.
pub struct Pending {
    pub leader: LeaderId,
    pub fence: Arc<Fence>,
    pub number: u64,
    pub data: Bytes,
}

/// Receives openraft's result for a proposal. Only a rejection matters here, because it ends the
/// leadership. Commits are observed in log order through [`crate::App::apply`].
pub struct Responder {
    refused: Option<(Arc<Fence>, Arc<Notify>)>,
}

impl Responder {
    pub fn new(fence: Arc<Fence>, wake: Arc<Notify>) -> Responder {
        Responder {
            refused: Some((fence, wake)),
        }
    }
}

impl<T: Send + 'static> openraft::raft::responder::Responder<Types, T> for Responder {
    fn on_complete(self, result: T) {
        let Some((fence, wake)) = self.refused else {
            return;
        };
        let result: &dyn Any = &result;
        let refused = match result.downcast_ref::<ClientWriteResult<Types>>() {
            Some(Err(ClientWriteError::ForwardToLeader(_))) => true,
            // Any other result means that the proposal entered the log. A loss of leadership is
            // detected elsewhere.
            Some(Err(_)) | Some(Ok(_)) | None => false,
        };
        if refused {
            fence.break_off();
            wake.notify_one();
        }
    }
}
