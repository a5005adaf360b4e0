//! The slots that this node's shard serves, as its log says, and those whose writes wait.

use crate::routing::Open;
use holdfast_cluster_bus as bus;
use holdfast_cluster_bus::SlotClaims;
use holdfast_ids::SlotSet;
use holdfast_raft_log::planted::planted;
use holdfast_slot_migration::{Claimed, ShardSlots};
use std::collections::BTreeMap;

/// See the module's description.
#[derive(Debug, Default)]
pub struct Served {
    /// What the log owns, but for slots to which another shard has a newer claim. `None` where there is no such log.
    owned: Option<SlotSet>,
    /// There are slots with such a claim. They are served no longer, although the log has yet to give them up.
    outranked: bool,
    /// Those that the log says are open.
    open: BTreeMap<u16, Open>,
    /// They are about to be handed over: writes wait.
    paused: Option<SlotSet>,
}

impl Served {
    /// The log, or what others claim, has changed.
    pub(crate) fn follow(&mut self, log: Option<&ShardSlots>, claims: Option<&SlotClaims>) {
        let before = self.owned.take();
        self.outranked = false;
        self.open.clear();
        let Some(slots) = log else {
            return;
        };
        let mut owned = slots.owned().clone();
        if planted("source_keeps_serving") {
            let before = before.iter().flat_map(SlotSet::iter);
            before.for_each(|slot| {
                owned.insert(slot);
            });
        }
        let claims = claims.into_iter().flat_map(SlotClaims::iter);
        // Most are to slots of other shards.
        let claims = claims.filter(|claim| slots.owned().intersects_run(claim.first, claim.last));
        for claimed in claims.flat_map(claimed) {
            if planted("newer_claims_ignored") {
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

    /// The slots that the shard's own log gives to it; `None` where there is no such log.
    pub fn owned(&self) -> Option<&SlotSet> {
        self.owned.as_ref()
    }

    /// Which way the keys of a slot go, if the log says that it is open.
    pub(crate) fn open(&self, slot: u16) -> Option<Open> {
        self.open.get(&slot).copied()
    }

    /// The slots that the log says are open.
    pub(crate) fn all_open(&self) -> impl Iterator<Item = (u16, Open)> {
        self.open.iter().map(|(slot, way)| (*slot, *way))
    }

    /// The slots that are owned, and those whose keys come here by hand.
    pub(crate) fn with_coming(&self) -> Option<SlotSet> {
        let mut served = self.owned.clone()?;
        let coming = self.open.iter().filter(|(_, way)| **way == Open::In);
        served.extend(&coming.map(|(slot, _)| *slot).collect());
        Some(served)
    }

    /// Whether the log owns more: slots to which another shard has a newer claim.
    pub(crate) fn is_outranked(&self) -> bool {
        self.outranked
    }

    /// Whether this may be one of these slots.
    pub(crate) fn may_be_outranked(&self, slot: u16) -> bool {
        let is_lost = |owned: &SlotSet| !owned.contains(slot);
        self.outranked && self.owned.as_ref().is_some_and(is_lost)
    }

    /// Writes to these slots wait from now on, and no others. Call `Executor::retry_parked` then.
    pub(crate) fn pause(&mut self, slots: SlotSet) {
        self.paused = (!slots.is_empty()).then_some(slots);
    }

    /// Slots whose writes wait, if there are any.
    #[inline]
    pub(crate) fn paused(&self) -> Option<&SlotSet> {
        self.paused.as_ref()
    }

    /// Whether there are any.
    #[inline]
    pub(crate) fn is_paused(&self) -> bool {
        self.paused.is_some()
    }
}

#[cfg(test)]
impl Served {
    /// As if the log owned these slots.
    pub(crate) fn own(&mut self, slots: SlotSet) {
        self.owned = Some(slots);
    }

    /// As if the log said that the keys of this slot come by hand.
    pub(crate) fn open_in(&mut self, slot: u16) {
        self.open.insert(slot, Open::In);
    }
}

/// The slots of a claim that was heard on the bus.
pub fn claimed(claim: &bus::SlotClaim) -> impl Iterator<Item = Claimed> + use<> {
    let (epoch, owner) = (claim.epoch, claim.owner);
    (claim.first..=claim.last).map(move |slot| Claimed { slot, epoch, owner })
}
