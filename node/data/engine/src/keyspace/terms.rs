//! The keys of a database by the terms of their values, such as labels of time series
//! ([`BoxedType::terms`](crate::boxed::BoxedType::terms)).
//!
//! It has the hashes of both. So two terms may lead to the same keys, and whoever asks looks at the values. Each slot has a set
//! of its own, so that a slot can be taken out without a look at its keys.

use std::collections::{BTreeMap, BTreeSet};

use smallvec::SmallVec;

use super::Place;
use super::field_index::SlotFields;
use super::hash::KeyHasher;
use crate::value::ValueRef;

/// See the module's documentation.
#[derive(Default)]
pub(crate) struct TermIndex {
    /// The hash of a term, and that of a key.
    slots: BTreeMap<u16, BTreeSet<(u64, u64)>>,
}

/// Says whether a key may be shown.
pub type KeyFilter = Box<dyn Fn(&[u8]) -> bool + Send>;

/// Hashes of the terms of a value.
pub(crate) type Terms = SmallVec<[u64; 6]>;

#[inline]
pub(crate) fn terms_of(hasher: KeyHasher, value: ValueRef<'_>) -> Terms {
    let mut terms = Terms::new();
    if let ValueRef::Boxed(value) = value {
        value.each_term(&mut |term| terms.push(hasher.hash(term)));
    }
    terms
}

impl TermIndex {
    pub fn insert(&mut self, terms: &[u64], place: Place) {
        if !terms.is_empty() {
            let slot = self.slots.entry(place.slot).or_default();
            slot.extend(terms.iter().map(|term| (*term, place.hash)));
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
            slot.remove(&(*term, place.hash));
        }
        if slot.is_empty() {
            self.slots.remove(&place.slot);
        }
    }

    /// The places of all keys with a term, and of some others.
    pub fn with(&self, term: u64) -> impl Iterator<Item = Place> {
        self.slots.iter().flat_map(move |(slot, keys)| {
            let found = keys.range((term, 0)..=(term, u64::MAX));
            let slot = *slot;
            found.map(move |(_, hash)| Place { slot, hash: *hash })
        })
    }

    /// Takes what it has of one slot out, or of all. To be freed in small steps.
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
