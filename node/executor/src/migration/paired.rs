//! Restricts the slot changes of a shard in a standby relationship to those that mirrors can follow.

use crate::core::Core;
use crate::executor::Executor;
use holdfast_ids::{JobId, ShardId};
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::{ShardSlots, SlotRecord};
use holdfast_standby::{Action, Role};

const STANDBY: &str = "The slots of a standby follow those of its source. Change them there";
const COPYING: &str = "Slots cannot move until the standby has finished its copy";
const UNPAIRED: &str = "Slots cannot move to or from a shard without a standby. Add a shard to \
     the standby cluster, and run 'holdfast standby create' again";
const MANUAL: &str = "A standby can only follow CLUSTER MIGRATESLOTS. Use that or 'holdfast \
     rebalance', or run 'holdfast standby remove' first";

fn replica(core: &Core) -> Option<&Replica> {
    Some(core.shard.journal.quorum()?.replica())
}

fn is_being_paired(replica: &Replica) -> bool {
    let pending = replica.pending_change();
    pending.is_some_and(|it| matches!(it.action, Action::Pair { .. }))
}

/// Returns whether only the link to the other site may change the shard's slots.
pub(super) fn is_passive(core: &Core) -> bool {
    replica(core).is_some_and(Replica::is_passive)
}

/// Returns why an operator may not propose `record`.
pub(super) fn command_refusal(ex: &Executor, record: &SlotRecord) -> Option<&'static str> {
    match record {
        // A source must not keep slots that another shard serves, even if that stops its mirror.
        SlotRecord::PutAside { .. } | SlotRecord::SetStable { .. } if !is_passive(&ex.core) => None,
        _ => ex.move_refusal(None),
    }
}

/// Returns why a job may not propose `record`. A job that has begun may always end.
pub(super) fn job_refusal(ex: &Executor, record: &SlotRecord) -> Option<&'static str> {
    match record {
        SlotRecord::Export { target, .. } => ex.move_refusal(Some(*target)),
        SlotRecord::Stage { source, .. } => ex.move_refusal(Some(*source)),
        SlotRecord::Claim { .. } => ex.move_refusal(None),
        _ => is_passive(&ex.core).then_some(STANDBY),
    }
}

impl Executor {
    /// Returns why the pairing forbids an atomic migration to or from `other` or, without one, a
    /// manual change of slots.
    pub fn move_refusal(&self, other: Option<ShardId>) -> Option<&'static str> {
        let replica = replica(&self.core)?;
        if replica.is_passive() {
            return Some(STANDBY);
        }
        if is_being_paired(replica) {
            return Some(COPYING);
        }
        let pairing = replica.pairing()?;
        match (other, pairing.role) {
            (None, _) => Some(MANUAL),
            (Some(other), _) if pairing.terms.peer_of(other).is_none() => Some(UNPAIRED),
            (
                _,
                Role::Source {
                    is_copied: true, ..
                },
            ) => None,
            _ => Some(COPYING),
        }
    }

    /// Returns whether the import is still open, and the period of `leadership` has not ended.
    pub fn is_staging(&self, leadership: Option<u64>, job: JobId) -> bool {
        let slots = self.core.shard.journal.slots();
        self.migrate.serves_in(leadership) && slots.is_some_and(|it| !it.has_settled(job))
    }

    /// Returns the committed slot state, if a lease proves that it is the latest.
    pub fn current_slots(&self) -> Option<&ShardSlots> {
        let journal = &self.core.shard.journal;
        journal.serving().filter(|_| journal.lease_valid())?;
        journal.slots()
    }
}
