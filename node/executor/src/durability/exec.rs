//! The outcome of applying entries of the shard's log, for the control thread.

use crate::core::Core;
use bytes::Bytes;
use holdfast_raft_log::Committed;
use holdfast_shard::apply::{AppliedRecord, Fault};
use holdfast_shard::replica::Replica;
use std::collections::VecDeque;
use tokio::sync::oneshot;

/// The result of applying a batch of committed entries.
#[derive(Debug, Default)]
pub struct AppliedBatch {
    /// The entries of the batch that change slot ownership or migration state, in log order.
    pub records: Vec<AppliedRecord>,
    /// Whether memory must be repaired or reloaded before more entries are applied.
    pub has_diverged: bool,
    /// The entries left unapplied, which the caller must send again.
    pub rest: VecDeque<Committed>,
    /// Whether the next entries should wait for the disk of a snapshot.
    pub is_disk_behind: bool,
    /// Whether the first entry of `rest` waits for another thread, or for the disk.
    pub must_wait: bool,
    /// May close when that wait is over.
    pub ready: Option<oneshot::Receiver<()>>,
    /// Set if the log contradicts this node's data, in which case the node must stop.
    pub fault: Option<Fault>,
}

impl AppliedBatch {
    /// Returns whether the whole batch was applied and needs no follow-up.
    pub fn is_plain(&self) -> bool {
        self.records.is_empty()
            && self.rest.is_empty()
            && !self.has_diverged
            && self.fault.is_none()
    }
}

/// Recomputes the served slots from the log. A slot that another shard has announced with a higher
/// epoch is no longer served, even though the log still assigns it to this shard.
pub(crate) fn own_slots(core: &mut Core) {
    let replica = core.shard.journal.quorum().map(|journal| journal.replica());
    let claims = core.shard.routing.as_deref().map(|routing| &routing.claims);
    core.shard
        .served
        .follow(replica.map(Replica::slots), claims);
}

/// Returns the payload size of an entry, for splitting batches.
pub fn payload_bytes(entry: &Committed) -> usize {
    entry.payload.as_ref().map_or(0, Bytes::len)
}
