//! Gives up slots that this shard's log owns but to which another shard has a newer claim.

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
    /// the tie if neither shard records how it acquired the slot.
    pub fn is_outranked_by(&self, claimed: &Claimed) -> bool {
        claimed.owner != self.me
            && (claimed.epoch, claimed.owner) > (self.epoch(claimed.slot), self.me)
    }

    /// Returns the records that give up outranked slots, in the order in which to propose them.
    /// `claimed` must be sorted by slot, and `fresh` must return unused IDs.
    ///
    /// For slots that are being exported, this only aborts the job and leaves the slots to the next
    /// call. If the job is handed off first, its target gets the slots and then sees the newer
    /// claims itself.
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
