//! The slots that this node's shard serves according to its log, and the slots whose writes are
//! paused.

use crate::core::routing::Open;
use holdfast_cluster_bus as bus;
use holdfast_cluster_bus::SlotClaims;
use holdfast_ids::SlotSet;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_slot_migration::{Claimed, ShardSlots};
use std::collections::BTreeMap;

/// The slots that this node's shard owns, those that are migrating or importing, and those whose
/// writes are paused.
#[derive(Debug, Default)]
pub struct Served {
    /// The slots that this shard serves, or `None` if it has no Raft log. These are the slots that
    /// the log assigns to it, minus any that another shard has announced with a higher epoch.
    owned: Option<SlotSet>,
    /// Another shard has announced, with a higher epoch, that it owns some slots that this shard's
    /// log still assigns to this shard. Those slots are no longer served.
    outranked: bool,
    /// The slots that the log marks as open (migrating or importing).
    open: BTreeMap<u16, Open>,
    /// The slots whose writes are paused because they are about to be handed to another node.
    paused: Option<SlotSet>,
}

impl Served {
    /// Recomputes the served slots. Called when the slot state in the log changes, or when other
    /// shards announce new slot ownership (`claims`) on the cluster bus.
    pub(crate) fn follow(&mut self, log: Option<&ShardSlots>, claims: Option<&SlotClaims>) {
        let before = self.owned.take();
        self.outranked = false;
        self.open.clear();
        let Some(slots) = log else {
            return;
        };
        let mut owned = slots.owned().clone();
        if injected("source_keeps_serving") {
            let before = before.iter().flat_map(SlotSet::iter);
            before.for_each(|slot| {
                owned.insert(slot);
            });
        }
        let claims = claims.into_iter().flat_map(SlotClaims::iter);
        // Skip claims on slots that this shard does not own, which are the majority.
        let claims = claims.filter(|claim| slots.owned().intersects_run(claim.first, claim.last));
        for claimed in claims.flat_map(claimed) {
            if injected("newer_claims_ignored") {
                continue;
            }
            if owned.contains(claimed.slot) && slots.is_outranked_by(&claimed) {
                owned.remove(claimed.slot);
                self.outranked = true;
            }
        }
        self.owned = Some(owned);
        let out = slots.all_migrating();
        let out = out.map(|(slot, node)| (slot, Open::Out(node)));
        let into = slots.all_importing().map(|(slot, _)| (slot, Open::In));
        self.open.extend(out.chain(into));
    }

    /// Returns the slots that this shard serves according to its log, or `None` if it has no log.
    pub fn owned(&self) -> Option<&SlotSet> {
        self.owned.as_ref()
    }

    /// Returns whether the log marks `slot` as migrating or importing, or `None` if it is neither.
    pub(crate) fn open(&self, slot: u16) -> Option<Open> {
        self.open.get(&slot).copied()
    }

    /// Returns the slots that the log marks as migrating or importing.
    pub(crate) fn all_open(&self) -> impl Iterator<Item = (u16, Open)> {
        self.open.iter().map(|(slot, way)| (*slot, *way))
    }

    /// Returns the owned slots plus those being imported manually.
    pub(crate) fn with_coming(&self) -> Option<SlotSet> {
        let mut served = self.owned.clone()?;
        let coming = self.open.iter().filter(|(_, way)| **way == Open::In);
        served.extend(&coming.map(|(slot, _)| *slot).collect());
        Some(served)
    }

    /// Returns whether another shard has announced, with a higher epoch, that it owns slots that
    /// the log still assigns to this shard.
    pub(crate) fn is_outranked(&self) -> bool {
        self.outranked
    }

    /// Returns whether `slot` may be one that the log assigns to this shard but that another shard
    /// has since announced with a higher epoch.
    pub(crate) fn may_be_outranked(&self, slot: u16) -> bool {
        let is_lost = |owned: &SlotSet| !owned.contains(slot);
        self.outranked && self.owned.as_ref().is_some_and(is_lost)
    }

    /// Replaces the set of slots whose writes are paused. Wake `Wait::Route` afterwards.
    pub(crate) fn pause(&mut self, slots: SlotSet) {
        self.paused = (!slots.is_empty()).then_some(slots);
    }

    /// Returns the slots whose writes are paused, if any.
    #[inline]
    pub(crate) fn paused(&self) -> Option<&SlotSet> {
        self.paused.as_ref()
    }

    /// Returns whether writes to any slot are paused.
    #[inline]
    pub(crate) fn is_paused(&self) -> bool {
        self.paused.is_some()
    }
}

#[cfg(test)]
impl Served {
    /// Simulates the log assigning `slots` to this shard.
    pub(crate) fn own(&mut self, slots: SlotSet) {
        self.owned = Some(slots);
    }

    /// Simulates the log marking `slot` as manually importing.
    pub(crate) fn open_in(&mut self, slot: u16) {
        self.open.insert(slot, Open::In);
    }
}

/// Expands a slot range that a shard announces on the cluster bus into one item per slot, each with
/// the owner and epoch.
pub fn claimed(claim: &bus::SlotClaim) -> impl Iterator<Item = Claimed> + use<> {
    let (epoch, owner) = (claim.epoch, claim.owner);
    (claim.first..=claim.last).map(move |slot| Claimed { slot, epoch, owner })
}
