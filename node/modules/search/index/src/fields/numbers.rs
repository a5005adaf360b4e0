//! Storage for a numeric or geo field: a sorted list of integer keys, and the keys of each
//! document.

use std::ops::RangeInclusive;

use crate::Stats;
use crate::store::{Lists, Sorted};

const SIGN: u64 = 1 << 63;

/// Maps a float to an integer key with the same ordering.
pub(crate) fn key(value: f64) -> u64 {
    // Adding zero turns -0 into 0.
    let bits = (value + 0.0).to_bits();
    if bits & SIGN == 0 { bits | SIGN } else { !bits }
}

pub(crate) fn value(key: u64) -> f64 {
    f64::from_bits(if key & SIGN == 0 { !key } else { key & !SIGN })
}

/// The high and low halves of a key, followed by a document id. Splitting the key keeps the size at
/// twelve bytes.
#[derive(Clone, Copy, Default, Eq, Ord, PartialEq, PartialOrd)]
struct Item(u32, u32, u32);

impl Item {
    fn new(key: u64, doc: u32) -> Item {
        Item((key >> 32) as u32, key as u32, doc)
    }

    fn key(self) -> u64 {
        u64::from(self.0) << 32 | u64::from(self.1)
    }
}

#[derive(Default)]
pub(crate) struct Numbers {
    sorted: Sorted<Item>,
    of_docs: Lists<u64>,
}

impl Numbers {
    pub(crate) fn set(&mut self, doc: u32, keys: &[u64]) {
        let old = self.of_docs.get(doc);
        if old == keys {
            return;
        }
        for item in old.iter().map(|key| Item::new(*key, doc)) {
            self.sorted
                .remove(self.sorted.locate(|other| *other < item));
        }
        for item in keys.iter().map(|key| Item::new(*key, doc)) {
            self.sorted
                .insert(self.sorted.locate(|other| *other < item), item);
        }
        self.of_docs.set(doc, keys);
    }

    #[inline]
    pub(crate) fn of(&self, doc: u32) -> &[u64] {
        self.of_docs.get(doc)
    }

    /// Estimates the number of keys in a range. Returns 0 only if the range contains none.
    pub(crate) fn estimate(&self, keys: &RangeInclusive<u64>) -> usize {
        let from = self.sorted.locate(|item| item.key() < *keys.start());
        self.sorted
            .estimate(from, self.sorted.locate(|item| item.key() <= *keys.end()))
    }

    /// Calls `visit` with each key in the range and its document.
    pub(crate) fn visit(&self, keys: &RangeInclusive<u64>, mut visit: impl FnMut(u64, u32)) {
        let items = self
            .sorted
            .iter(self.sorted.locate(|item| item.key() < *keys.start()));
        items
            .take_while(|item| item.key() <= *keys.end())
            .for_each(|item| visit(item.key(), item.2));
    }

    pub(crate) fn count(&self, stats: &mut Stats) {
        stats.vacant_size += self.of_docs.vacant_memory();
        stats.records += self.of_docs.items();
        stats.inverted_size += self.sorted.memory() + self.of_docs.memory();
    }
}

holdfast_heap::relocate! {
    Item {}
    Numbers { sorted, of_docs }
}
