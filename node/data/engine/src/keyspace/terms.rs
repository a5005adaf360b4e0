//! Secondary index of a database's keys by the terms of their values, such as time series labels
//! ([`BoxedType::terms`](crate::boxed::BoxedType::terms)).
//!
//! The index stores only hashes of terms and keys, so lookups can return false positives and
//! callers must check the values. Each slot has its own set, so a slot can be removed without
//! visiting its keys.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::Place;
use super::entry::{Cold, Entry};
use super::field_index::{PairSet, SlotFields};
use super::hash::KeyHasher;
use crate::value::ValueRef;

/// The term index of one database; see the module documentation.
#[derive(Default)]
pub(crate) struct TermIndex {
    /// For each slot, the `(term hash, key hash)` pairs.
    slots: BTreeMap<u16, PairSet>,
}

/// A predicate that returns whether a key is visible.
pub type KeyFilter = Box<dyn Fn(&[u8]) -> bool + Send>;

/// Hashes of the terms of a value.
pub(crate) type Terms = SmallVec<u64, 6>;

#[inline]
pub(crate) fn terms_of(hasher: KeyHasher, value: ValueRef<'_>) -> Terms {
    let mut terms = Terms::new();
    if let ValueRef::Boxed(value) = value {
        value.each_term(&mut |term| terms.push(hasher.hash(term)));
    }
    terms
}

/// Returns the terms of an entry's value. Types with terms never spill.
#[inline]
pub(crate) fn terms_in(hasher: KeyHasher, entry: &Entry) -> Terms {
    entry
        .value()
        .map_or_else(|Cold| Terms::new(), |value| terms_of(hasher, value))
}

impl TermIndex {
    pub fn pairs_mut(&mut self, slot: u16) -> Option<&mut PairSet> {
        self.slots.get_mut(&slot)
    }

    pub fn insert(&mut self, terms: &[u64], place: Place) {
        if !terms.is_empty() {
            let slot = self.slots.entry(place.slot).or_default();
            for term in terms {
                slot.insert((*term, place.hash));
            }
        }
    }

    pub fn remove(&mut self, terms: &[u64], place: Place) {
        if terms.is_empty() {
            return;
        }
        let Some(slot) = self.slots.get_mut(&place.slot) else {
            return;
        };
        for term in terms {
            slot.remove((*term, place.hash));
        }
        if slot.first().is_none() {
            self.slots.remove(&place.slot);
        }
    }

    /// Returns the locations of all keys with the term hash `term`, possibly with false positives.
    pub fn with(&self, term: u64) -> impl Iterator<Item = Place> {
        self.slots.iter().flat_map(move |(slot, keys)| {
            let found = keys.iter_from((term, 0)).take_while(move |it| it.0 == term);
            let slot = *slot;
            found.map(move |(_, hash)| Place { slot, hash })
        })
    }

    /// Removes the index of one slot, or of all slots, and returns it for incremental freeing.
    pub fn take(&mut self, slot: Option<u16>) -> Vec<SlotFields> {
        let taken = match slot {
            Some(slot) => self.slots.remove(&slot).into_iter().collect(),
            None => std::mem::take(&mut self.slots)
                .into_values()
                .collect::<Vec<_>>(),
        };
        taken.into_iter().map(SlotFields).collect()
    }
}
