//! Makes a shard give up slots that an operator has reassigned. The shard's own log still lists
//! them as owned, but another shard claims them under a greater slot epoch.

use std::collections::BTreeMap;

use holdfast_ids::{JobId, ShardId, SlotEpoch, SlotSet};

use crate::{ShardSlots, SlotEpochs, SlotRecord};

/// Another shard's claim to a slot: that shard's log owns it under this epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claimed {
    pub slot: u16,
    pub epoch: SlotEpoch,
    pub owner: ShardId,
}

impl ShardSlots {
    /// Returns whether `claimed` outranks this shard's own claim to the slot. The shard ID breaks
    /// the tie if the epochs are equal, which happens if neither shard recorded an epoch for the
    /// slot.
    pub fn is_outranked_by(&self, claimed: &Claimed) -> bool {
        claimed.owner != self.me
            && (claimed.epoch, claimed.owner) > (self.epoch(claimed.slot), self.me)
    }

    /// Returns the log records with which this shard gives up the slots to which `claimed` has
    /// newer claims, in the order in which to propose them. `claimed` must be sorted by slot, and
    /// `fresh` must return unused IDs.
    ///
    /// A slot that is being migrated away cannot be given up yet. For such a slot, this only aborts
    /// the migration, and a later call gives up the slot. If the migration completes before the
    /// abort, the target shard gets the slot and gives it up itself.
    pub fn give_up(
        &self,
        claimed: impl IntoIterator<Item = Claimed>,
        mut fresh: impl FnMut() -> JobId,
    ) -> Vec<SlotRecord> {
        let mut records = Vec::new();
        let mut by_owner: BTreeMap<ShardId, Vec<(u16, u16, SlotEpoch)>> = BTreeMap::new();
        for it in claimed {
            if !self.owns(it.slot) || !self.is_outranked_by(&it) {
                continue;
            }
            let mut exports = self.exports.iter();
            match exports.find(|(_, export)| export.slots.contains(it.slot)) {
                Some((&job, _)) => {
                    let abort = SlotRecord::Abort { job };
                    if !records.contains(&abort) {
                        records.push(abort);
                    }
                }
                None => {
                    let runs = by_owner.entry(it.owner).or_default();
                    runs.push((it.slot, it.slot, it.epoch));
                }
            }
        }
        for (owner, runs) in by_owner {
            let slots: SlotSet = runs.iter().map(|&(slot, ..)| slot).collect();
            let Some(epochs) = SlotEpochs::from_runs(runs) else {
                continue; // `claimed` was not sorted.
            };
            records.push(SlotRecord::PutAside {
                job: fresh(),
                slots: slots.to_ranges(),
                owner,
                epochs,
            });
        }
        records
    }
}
