//! Keys that are here and hidden: of slots that were given to others, that are in doubt, or that
//! this shard does not own for another reason.

use crate::core::Core;
use crate::following::Following;
use holdfast_engine::sha1::sha1;
use holdfast_engine::{SlotFilter, SnapshotId, SnapshotProgress};
use holdfast_ids::{JobId, ShardId, SlotRanges, SlotSet};
use holdfast_rdb::RdbSink;
use holdfast_shard::replica::RecordId;

/// Keys that one step of an export passes at most.
const STEP_KEYS: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
/// Why keys are hidden.
pub enum Reason {
    /// Their slots were given to others.
    PutAside,
    /// It is not known whose their slots are.
    InDoubt,
    /// The same, and the shard was rebuilt since they began to come. They may be the only copies,
    /// and some may be missing.
    Rebuilt,
    /// This shard does not own their slots, and its log does not say why it has them. A restore or
    /// a `DELSLOTS` leaves such keys, and so does a move by hand that was given up.
    Foreign,
}

#[derive(Debug)]
pub struct Held {
    /// Of what they came by. With [`Reason::Foreign`] it is made of the slots: it means no others.
    pub name: JobId,
    pub reason: Reason,
    pub slots: SlotRanges,
    /// The shard that has the slots, or that decides about them. With [`Reason::Foreign`] it is
    /// this one.
    pub shard: ShardId,
    pub keys: usize,
}

/// What a step of `Executor::drop_foreign` has come to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropStep {
    /// Keys were deleted. That is committed once this record has an outcome.
    Dropped {
        /// The record behind the deletions.
        record: RecordId,
        /// The slots before this one are empty.
        next: u16,
    },
    /// Nothing may be deleted just now.
    Later,
    /// There are no more.
    Done,
    /// This node does not lead its shard, or the shard follows a primary.
    NotLeading,
}

/// All hidden keys. `None` while memory is loaded or rebuilt: it may be empty then, and nobody
/// is to believe that there are none.
pub(crate) fn held_slots(core: &Core, following: &Following) -> Option<Vec<Held>> {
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
    let foreign = foreign_slots(core, following).to_ranges();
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

/// Slots of which there are keys here for no reason that the log gives.
pub(crate) fn foreign_slots(core: &Core, following: &Following) -> SlotSet {
    // A shard that follows a primary has the keys of that one's slots. Without a cluster no key
    // is in a slot.
    let is_copy = following.has_primary() || core.shard.journal.origin().is_some();
    let slots = core.shard.journal.slots();
    let slots = slots.filter(|_| core.settings.mode.is_cluster() && !is_copy);
    let foreign = slots.map(|slots| slots.foreign()).unwrap_or_default();
    let has_keys = |slot: &u16| core.engine.slot_count(*slot) > 0;
    foreign.iter().filter(has_keys).collect()
}

/// Begins an export of the keys of these slots. `None` while memory is loaded or rebuilt: the
/// file would lack keys that may have no other copy.
pub(crate) fn begin_held_export(
    core: &mut Core,
    slots: &SlotRanges,
    sink: RdbSink,
) -> Option<SnapshotId> {
    let slots = SlotFilter::Only(slots.to_set());
    let is_whole = core.shard.journal.is_whole();
    is_whole.then(|| core.engine.snapshot_begin(slots, Box::new(sink)))
}

/// The next bytes of an export; with the last ones whether all keys are in it. `None` if it is gone.
pub(crate) fn export_held_step(core: &mut Core, id: SnapshotId) -> Option<(Vec<u8>, Option<bool>)> {
    let done = match core.engine.snapshot_step(id, STEP_KEYS) {
        SnapshotProgress::More => false,
        SnapshotProgress::Done => true,
        SnapshotProgress::Unknown => return None,
    };
    if done {
        let sink = core.engine.snapshot_finish(id)?.into_any();
        let mut sink = sink.downcast::<RdbSink>().ok()?;
        sink.writer.finish();
        let complete = sink.writer.refused().is_none();
        return Some((sink.writer.take(), Some(complete)));
    }
    let sink = core.engine.snapshot_sink(id)?.as_any_mut();
    Some((sink.downcast_mut::<RdbSink>()?.writer.take(), None))
}
