//! The way of a proposal into openraft.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use tokio::sync::Notify;

use crate::raft::{Fence, LeaderId, Types};
use crate::types::LeadershipId;

/// One leadership of this node: what it needs to propose.
pub struct Seat {
    pub id: LeadershipId,
    pub leader: LeaderId,
    pub fence: Arc<Fence>,
    /// Number of the next proposal.
    pub next: u64,
    /// Bytes proposed and not yet applied.
    pub backlog: Arc<AtomicU64>,
}

/// A proposal on its way to openraft.
pub struct Pending {
    pub leader: LeaderId,
    pub fence: Arc<Fence>,
    pub number: u64,
    pub data: Bytes,
}

/// Hears whether openraft took a proposal in. That it was committed is seen in the order of the log, by
/// [`crate::App::apply`]; only a refusal matters here: it ends the leadership.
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
            // It was in the log; the leadership ended some other way.
            Some(Err(_)) | Some(Ok(_)) | None => false,
        };
        if refused {
            fence.break_off();
            wake.notify_one();
        }
    }
}
