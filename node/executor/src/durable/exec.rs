//! What comes of entries of the shard's log, and of proposals. `sources/shard.rs` applies them.

use crate::core::Core;
use bytes::Bytes;
use holdfast_raft_log::Committed;
use holdfast_shard::apply::{AppliedRecord, Fault};
use holdfast_shard::replica::{RecordId, Replica};
use std::collections::VecDeque;

/// What applying a batch came to.
#[derive(Debug, Default)]
pub struct AppliedBatch {
    /// Slot records among the entries, in order.
    pub records: Vec<AppliedRecord>,
    /// Entries not applied because the memory must be rebuilt first.
    pub rest: VecDeque<Committed>,
    /// The log contradicts this node's data: it must stop.
    pub fault: Option<Fault>,
}

impl AppliedBatch {
    /// Whether all of it was applied, and nobody has to hear of it.
    pub fn is_plain(&self) -> bool {
        self.records.is_empty() && self.rest.is_empty() && self.fault.is_none()
    }
}

/// What has come of a record that an operator wants.
#[derive(Debug)]
pub enum Proposed {
    As(RecordId),
    /// Nobody leads the shard, as in its first moments.
    Unled,
    /// Another node does.
    NotLeading,
}

/// What the log owns, but for slots to which another shard has a newer claim: those are served no longer, although the
/// log has yet to give them up.
pub(crate) fn own_slots(core: &mut Core) {
    let replica = core.shard.journal.quorum().map(|journal| journal.replica());
    let claims = core.shard.routing.as_deref().map(|routing| &routing.claims);
    core.shard
        .served
        .follow(replica.map(Replica::slots), claims);
}

/// Bytes of a batch of entries, for splitting it.
pub fn payload_bytes(entry: &Committed) -> usize {
    entry.payload.as_ref().map_or(0, Bytes::len)
}
