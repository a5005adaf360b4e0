//! Index of a database's hashes that have expiring fields, ordered by earliest field expiry.
//!
//! Each hash records the time under which it is indexed. That time may be too early if the earliest
//! field was removed; the hash is then re-indexed when the time arrives. Most hash updates
//! therefore do not touch the index. Each slot has its own set, so a slot can be removed without
//! visiting its keys.

mod pair_set;

use std::collections::{BTreeMap, BTreeSet};

pub(super) use self::pair_set::PairSet;
use super::Place;
use super::entry::{Entry, NEVER};
use crate::value::{ValueMut, ValueRef};

/// The field expiry index of one database; see the module documentation.
#[derive(Default)]
pub(crate) struct FieldIndex {
    slots: BTreeMap<u16, SlotFields>,
    /// The earliest time of each slot, as `(time, slot)`.
    first: BTreeSet<(u64, u16)>,
    len: usize,
}

/// The index elements of one slot, as `(time, key hash)`.
#[derive(Default)]
pub(crate) struct SlotFields(pub(super) PairSet);

impl SlotFields {
    fn earliest(&self) -> Option<u64> {
        self.0.first().map(|(at, _)| at)
    }

    /// Frees about `count` elements. Returns `true` if more may remain.
    pub fn pop_some(&mut self, count: usize) -> bool {
        self.0.discard(count)
    }
}

impl FieldIndex {
    pub fn pairs_mut(&mut self, slot: u16) -> Option<&mut PairSet> {
        self.slots.get_mut(&slot).map(|fields| &mut fields.0)
    }

    /// Indexes a hash under `at_ms`. Does nothing for [`NEVER`].
    pub fn insert(&mut self, at_ms: u64, place: Place) {
        if at_ms == NEVER {
            return;
        }
        let slot = self.slots.entry(place.slot).or_default();
        let before = slot.earliest();
        if slot.0.insert((at_ms, place.hash)) {
            self.len += 1;
        }
        if before.is_none_or(|before| at_ms < before) {
            if let Some(before) = before {
                self.first.remove(&(before, place.slot));
            }
            self.first.insert((at_ms, place.slot));
        }
    }

    /// Removes a hash that is indexed under `at_ms`.
    pub fn remove(&mut self, at_ms: u64, place: Place) {
        if at_ms == NEVER {
            return;
        }
        let Some(slot) = self.slots.get_mut(&place.slot) else {
            return;
        };
        if !slot.0.remove((at_ms, place.hash)) {
            return;
        }
        self.len -= 1;
        let now = slot.earliest();
        if now.is_none() {
            self.slots.remove(&place.slot);
        }
        if now.is_none_or(|now| at_ms < now) {
            self.first.remove(&(at_ms, place.slot));
            if let Some(now) = now {
                self.first.insert((now, place.slot));
            }
        }
    }

    /// Finds the first slot at or after `from` in `(time, slot)` order. Returns the time and
    /// location of its earliest element, and the cursor for the next slot.
    pub fn next(&self, from: (u64, u16)) -> Option<(u64, Place, (u64, u16))> {
        let (at, slot) = *self.first.range(from..).next()?;
        let hash = self.slots.get(&slot)?.0.first()?.1;
        Some((at, Place { slot, hash }, (at, slot + 1)))
    }

    /// Removes and returns the elements of one slot.
    pub fn take_slot(&mut self, slot: u16) -> Option<SlotFields> {
        let taken = self.slots.remove(&slot)?;
        if let Some(at) = taken.earliest() {
            self.first.remove(&(at, slot));
        }
        self.len -= taken.0.count();
        Some(taken)
    }

    /// Splits the index into its per-slot sets, for incremental freeing.
    pub fn into_slots(self) -> impl Iterator<Item = SlotFields> {
        self.slots.into_values()
    }

    /// Number of hashes that have fields with an expiry.
    pub fn len(&self) -> usize {
        self.len
    }
}

/// Returns the time under which the entry is in the field expiry index, or [`NEVER`] if it is not
/// indexed.
#[inline]
pub(crate) fn noted(entry: &Entry) -> u64 {
    match entry.value() {
        Ok(ValueRef::Hash(hash)) => hash.noted(),
        _ => NEVER,
    }
}

/// Records in the entry that it is indexed under its earliest field expiry, and returns that time.
#[inline]
pub(crate) fn note(entry: &mut Entry) -> u64 {
    match entry.value_mut() {
        Ok(ValueMut::Hash(hash)) => {
            let due = hash.next_due();
            hash.set_noted(due);
            due
        }
        _ => NEVER,
    }
}
