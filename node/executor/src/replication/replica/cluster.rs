//! Replication on a cluster node under `durability async`. The cluster determines the node's
//! primary, and reads its replication state from [`StreamFacts`].

use super::Upstream;
use super::sync::{empty_data, replica_of, replica_of_no_one};
use crate::core::Core;
use crate::core::control::ToControl;
use crate::executor::Executor;
use crate::{migration, persistence};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Replication state that the executor publishes for the control thread.
#[derive(Debug, Default)]
pub struct StreamFacts {
    offset: AtomicU64,
    heard: AtomicU64,
    has_data: AtomicBool,
    can_take_over: AtomicBool,
    is_loading: AtomicBool,
    is_incomplete: AtomicBool,
    /// Set by the control thread while the bus may promote this node.
    is_reserved: AtomicBool,
}

impl StreamFacts {
    /// Returns the replication offset that this node has received or written. Returns 0 on a
    /// replica that has not synchronized with any primary yet.
    pub fn offset(&self) -> u64 {
        self.offset.load(Ordering::Acquire)
    }

    /// Returns a counter that increases whenever data arrives from the primary. 0 means that none
    /// ever has.
    pub fn heard(&self) -> u64 {
        self.heard.load(Ordering::Acquire)
    }

    /// Returns whether the replica has data with a known replication ID and offset. The offset may
    /// still be 0 until the primary sends something.
    pub fn has_data(&self) -> bool {
        self.has_data.load(Ordering::Acquire)
    }

    /// Returns whether the link to the primary is up and this node could accept writes immediately
    /// if promoted.
    pub fn can_take_over(&self) -> bool {
        self.can_take_over.load(Ordering::Acquire)
    }

    /// Returns whether a primary's RDB file is being loaded that promotion must not abort. If it is
    /// not, the facts that are read next include the outcome of the last load.
    pub fn is_loading(&self) -> bool {
        self.is_loading.load(Ordering::SeqCst)
    }

    /// Sets whether the bus may promote this node. Once this is set and [`Self::is_loading`] then
    /// returns `false`, no full sync discards the data. Each thread sets its own flag before it
    /// reads the other's, so at least one of them yields.
    pub fn set_reserved(&self, is_reserved: bool) {
        self.is_reserved.store(is_reserved, Ordering::SeqCst);
    }

    /// Returns whether this node lacks writes that it could not apply.
    pub fn is_incomplete(&self) -> bool {
        self.is_incomplete.load(Ordering::Acquire)
    }
}

/// Copies a command's arguments into owned buffers.
pub(crate) fn owned(argv: &[&[u8]]) -> Vec<Bytes> {
    let words = argv.iter().map(|word| Bytes::copy_from_slice(word));
    words.collect()
}

impl Upstream {
    /// Announces a load, and returns whether it may discard the data now.
    pub(crate) fn may_discard_data(&self) -> bool {
        self.stream_facts.as_ref().is_none_or(|facts| {
            facts.is_loading.store(true, Ordering::SeqCst);
            !facts.is_reserved.load(Ordering::SeqCst)
        })
    }

    /// Records activity on the primary's stream.
    pub(crate) fn note_primary_activity(&self) {
        if let Some(facts) = &self.stream_facts {
            facts.heard.fetch_add(1, Ordering::Release);
        }
    }
}

/// Forwards a cluster command from the primary's stream to the control thread.
pub(crate) fn hand_to_cluster(core: &mut Core, argv: &[&[u8]]) {
    core.control.send(ToControl::OfPrimary(owned(argv)));
}

/// From now on, publishes this node's replication state to the control thread through `facts`.
/// A new `facts` is used whenever the primary changes, so that state about the previous
/// primary's data is not mistaken for state about the new one's.
pub(crate) fn show_stream_in(ex: &mut Executor, facts: Arc<StreamFacts>) {
    ex.upstream.stream_facts = Some(facts);
    show_stream(ex);
}

/// Publishes this node's replication offset and its readiness to take over, for the cluster
/// bus. Called at the end of each event loop iteration.
pub(crate) fn show_stream(ex: &Executor) {
    let Some(facts) = &ex.upstream.stream_facts else {
        return;
    };
    let has_data = ex.replicas.is_active();
    let executed = || ex.upstream.stream_offset(&ex.core);
    let offset = match ex.core.follows() {
        true if !has_data => 0,
        // While the append-only file has no base, report the in-memory offset. If the primary
        // is lost, the replica with the highest offset takes over, and the other replicas may
        // have less data than this one.
        true if ex.aof.awaits_base(&ex.core) => executed(),
        true => ex.aof.kept_offset(&ex.core, executed()),
        // A Raft follower that has been without a leader for too long serves no reads. Offset 0
        // keeps it from being offered to clients.
        false if ex.core.is_cut_off() => 0,
        false => ex.core.shard.journal.advertised_offset(),
    };
    let is_incomplete = ex.core.follows() && ex.upstream.unapplied(&ex.core) > 0;
    facts.is_incomplete.store(is_incomplete, Ordering::Release);
    let can_take_over = ex.upstream.is_linked() && !is_incomplete && !ex.aof.awaits_base(&ex.core);
    facts.has_data.store(has_data, Ordering::Release);
    facts.can_take_over.store(can_take_over, Ordering::Release);
    // A reader that observes this offset also observes the flags that apply at it.
    facts.offset.store(offset, Ordering::Release);
    let is_loading = ex.persist.is_loading_in_place();
    facts.is_loading.store(is_loading, Ordering::Release);
}

/// Makes this node a replica, as decided by the cluster. `is_foreign` means that the local data
/// belongs to another shard, whatever its replication id.
pub(crate) fn follow_in_cluster(ex: &mut Executor, host: String, port: u16, is_foreign: bool) {
    migration::leave_plain_jobs(ex);
    if is_foreign {
        ex.replicas.drop_replicas(&mut ex.core);
        ex.end_stream();
    }
    replica_of(ex, host, port);
}

/// Makes this node a primary, as decided by the cluster. `drop_data` discards the data of a
/// shard that it has left.
pub(crate) fn lead_in_cluster(ex: &mut Executor, drop_data: bool) {
    replica_of_no_one(ex);
    if drop_data {
        ex.replicas.drop_replicas(&mut ex.core);
        empty_data(ex);
        // Ensure that neither the append-only file nor the RDB file can restore the data.
        ex.core.execute_quietly(0, &[b"FLUSHALL"]);
        ex.flush_effects();
        persistence::persistence_on_flushall(ex);
        ex.end_stream();
    }
}
