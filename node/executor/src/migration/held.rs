//! Held keys: keys that this node stores but hides from clients, because this shard does not own
//! their slots or does not know yet whether it does. They are not deleted, since they may be the
//! only copy.

use crate::core::Core;
use crate::persistence::rdb::save::sink_of;
use holdfast_engine::sha1::sha1;
use holdfast_engine::{SlotFilter, SnapshotId, SnapshotProgress};
use holdfast_ids::{JobId, ShardId, SlotRanges, SlotSet};
use holdfast_raft_log::batch_sizes::varied;
use holdfast_rdb::{ColdMode, Draft, RdbSink, RdbWriter};
use holdfast_shard::replica::RecordId;

/// Maximum number of keys visited per export step.
const STEP_KEYS: usize = 256;

/// Why keys are hidden.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The keys are quarantined because their slots were given to another shard.
    PutAside,
    /// A slot migration to this shard has delivered the keys, but its outcome is not known yet.
    InDoubt,
    /// Like `InDoubt`, but the shard was rebuilt after the import began. The keys may be the only
    /// copies, and some may be missing.
    Rebuilt,
    /// This shard does not own the slots, and its log has no record that explains the keys. Such
    /// keys are left by a restore, `DELSLOTS`, or an abandoned manual migration.
    Foreign,
}

#[derive(Debug)]
pub struct Held {
    /// Identifies this group of hidden keys: the ID of the migration job or log record that caused
    /// them to be hidden. With [`Reason::Foreign`] there is neither, so it is a hash of the slots.
    pub name: JobId,
    pub reason: Reason,
    pub slots: SlotRanges,
    /// The shard that owns the slots or decides their owner. With [`Reason::Foreign`] it is this
    /// shard.
    pub shard: ShardId,
    pub keys: usize,
}

/// The result of one step of `drop_foreign`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropStep {
    /// Keys were deleted. The deletions are committed once `record` has an outcome.
    Dropped {
        /// A no-op log record that was proposed after the deletions. When it commits, so have they.
        record: RecordId,
        /// The first slot that may still have keys.
        next: u16,
    },
    /// Deletion is not possible at the moment.
    Later,
    /// None of the keys to delete remain.
    Done,
    /// This node does not lead its shard, or the shard follows a primary.
    NotLeading,
}

/// Returns all groups of keys that are stored but hidden from clients. Returns `None` while the
/// keyspace is being loaded or rebuilt, when an empty list would be misleading.
pub(crate) fn held_slots(core: &Core, has_primary: bool) -> Option<Vec<Held>> {
    if !core.shard.journal.is_whole() {
        return None;
    }
    let Some(slots) = core.shard.journal.slots() else {
        return Some(Vec::new());
    };
    let aside = slots.aside().iter();
    let aside = aside.map(|(name, a)| (name, Reason::PutAside, &a.slots, a.owner));
    let staged = slots.stagings().iter().filter(|(_, s)| s.staged.is_some());
    let staged = staged.map(|(name, s)| {
        let reason = match s.was_rebuilt() {
            true => Reason::Rebuilt,
            false => Reason::InDoubt,
        };
        (name, reason, &s.slots, s.source)
    });
    let claims = slots.claims().iter();
    let claims = claims.map(|(name, c)| (name, Reason::InDoubt, &c.slots, c.source));
    let foreign = foreign_slots(core, has_primary).to_ranges();
    let foreign_name = JobId(sha1(foreign.to_string().as_bytes()));
    let foreign = Some((&foreign_name, Reason::Foreign, &foreign, slots.shard()));
    let foreign = foreign.filter(|(_, _, slots, _)| !slots.is_empty());
    let held = |(&name, reason, slots, shard): (&JobId, Reason, &SlotRanges, ShardId)| Held {
        name,
        reason,
        slots: slots.clone(),
        shard,
        keys: slots.iter().map(|slot| core.engine.slot_count(slot)).sum(),
    };
    let all = aside.chain(staged).chain(claims).chain(foreign);
    Some(all.map(held).collect())
}

/// Returns the slots that have keys on this node, although the log says that this shard neither
/// owns them nor has another reason to keep their keys.
pub(crate) fn foreign_slots(core: &Core, has_primary: bool) -> SlotSet {
    // There are no such slots in two cases. A shard that replicates an external primary is expected
    // to have all of that primary's keys. And without cluster mode, keys have no slots.
    let is_copy = has_primary || core.shard.journal.origin().is_some();
    let slots = core.shard.journal.slots();
    let slots = slots.filter(|_| core.settings.mode.is_cluster() && !is_copy);
    let foreign = slots.map(|slots| slots.foreign()).unwrap_or_default();
    let has_keys = |slot: &u16| core.engine.slot_count(*slot) > 0;
    foreign.iter().filter(has_keys).collect()
}

/// Starts exporting the keys of these slots. Returns `None` while the keyspace is being loaded or
/// rebuilt, because the file would lack keys that may have no other copy.
pub(crate) fn begin_held_export(
    core: &mut Core,
    slots: &SlotRanges,
    mut sink: RdbSink,
) -> Option<SnapshotId> {
    sink.cold = ColdMode::Export;
    sink.writer.set_reserve(core.host.snapshot_reserve());
    let slots = SlotFilter::Only(slots.to_set());
    let is_whole = core.shard.journal.is_whole();
    is_whole.then(|| core.engine.snapshot_begin(slots, Box::new(sink)))
}

/// Returns the next drafts of an export and, with the last ones, whether all keys were written.
/// Returns `None` if the snapshot no longer exists.
pub(crate) fn export_held_step(
    core: &mut Core,
    id: SnapshotId,
) -> Option<(Vec<Draft>, Option<bool>)> {
    let done = match core.engine.snapshot_step(id, varied(STEP_KEYS, 1)) {
        SnapshotProgress::More => false,
        SnapshotProgress::Done => true,
        SnapshotProgress::Unknown => return None,
    };
    if done {
        let sink = core.engine.snapshot_finish(id)?.into_any();
        let mut sink = sink.downcast::<RdbSink>().ok()?;
        sink.writer.finish();
        let complete = sink.writer.refused().is_none();
        return Some((take_drafts(&mut sink.writer), Some(complete)));
    }
    let sink = sink_of(&mut core.engine, id)?;
    Some((take_drafts(&mut sink.writer), None))
}

fn take_drafts(writer: &mut RdbWriter) -> Vec<Draft> {
    std::iter::from_fn(|| (writer.ready_bytes() > 0).then(|| writer.take_draft())).collect()
}
