//! Empties a mirror after its `Reset` entry has committed. Any later leader continues the work.

use super::changes::may_propose;
use super::mirror;
use crate::executor::Executor;
use holdfast_ids::{SlotRanges, SlotSet};
use holdfast_slot_migration::SlotRecord;
use holdfast_standby::{Progress, Role};

/// The slots that a reset keeps. Only its proposer knows them. Another leader gives up all slots,
/// and the copy assigns them again.
pub(super) struct KeptSlots {
    /// The pairing's ID and generation after the reset.
    reset: (u64, u64),
    slots: SlotSet,
}

pub(super) fn keep_slots(ex: &mut Executor, reset: (u64, u64), slots: &SlotRanges) {
    let slots = slots.to_set();
    ex.standby.kept_slots = Some(KeptSlots { reset, slots });
}

/// Returns the slot records that are still needed, or `None` unless the shard has been reset.
fn remaining_records(ex: &Executor) -> Option<Vec<SlotRecord>> {
    let pairing = (ex.core.pairing()).filter(|it| it.role == Role::Mirror(Progress::Empty))?;
    let slots = ex.core.shard.journal.slots()?;
    Some(match &ex.standby.kept_slots {
        _ if !ex.core.settings.mode.is_cluster() => Vec::new(),
        Some(kept) if kept.reset == (pairing.id, pairing.generation) => {
            slots.reset_records(&kept.slots)
        }
        _ => slots.reset_records(&SlotSet::default()),
    })
}

pub(super) fn is_running(ex: &Executor) -> bool {
    remaining_records(ex)
        .is_some_and(|it| !it.is_empty() || mirror::has_data(&ex.core) || ex.core.awaits_commit())
}

pub(super) fn advance(ex: &mut Executor) {
    let Some(records) = remaining_records(ex).filter(|_| may_propose(ex)) else {
        return;
    };
    let journal = &mut ex.core.shard.journal;
    if journal
        .quorum()
        .is_some_and(|it| it.replica().pending_len() > 0)
    {
        return;
    }
    if !records.is_empty() {
        for record in records {
            journal.propose_slots(record);
        }
    } else if mirror::has_data(&ex.core) {
        delete_data(ex);
    }
}

pub(super) fn delete_data(ex: &mut Executor) {
    mirror::delete_data(ex);
    ex.flush_effects();
}
