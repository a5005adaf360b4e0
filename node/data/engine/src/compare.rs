//! Digests of ranges of the data set, with which the members of a shard compare their copies.
//!
//! The data set is treated as one ordered sequence of small *items*, such as the members of a set
//! or the blocks of a string. A [`Cursor`] is a point in that sequence:
//!
//! ```text
//!  key     database (16 bits) │ slot (16) │ place in scan order (32) │ hash of the name (64)
//!  offset  section of the value │ index in the section
//! ```
//!
//! A range can end between any two items, so its cost does not depend on the size of a slot or a
//! value. The order depends on the hash seeds, but not on encodings or on the size of a table.
//!
//! A value contributes the sum of its items' hashes, which does not depend on its key or expiry.
//!
//! With [tiering](crate::tier), either node may have a value only on its disk. Every value that may
//! be cold is therefore a single item: a 16-bit *fingerprint* of as much as can be hashed in about a
//! millisecond. Locations and key files store it, so it must not change between releases.
//!
//! These digests detect accidents, not attacks, and are unrelated to [`crate::digest`].

mod values;
mod window;

use crate::engine::Engine;
use crate::keyspace::entry::Entry;
use crate::types::record_segment::factors_fingerprint;
pub(crate) use window::fingerprint;
pub use window::{Offset, Window};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Must change with the order or the hash of any item. Only equal versions are compared.
const VERSION: &[u8] = b"holdfast comparison 1";

/// Estimated time to visit a group of a table, and a key.
const GROUP_NS: usize = 200;
const KEY_NS: usize = 100;

/// A point in the data set; see the module documentation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cursor {
    pub key: u128,
    pub offset: Offset,
}

impl Cursor {
    pub const START: Cursor = Cursor::before(0);
    pub const END: Cursor = Cursor::before(u128::MAX);

    /// Returns the point before the first item of a key.
    pub const fn before(key: u128) -> Cursor {
        let offset = (0, 0);
        Cursor { key, offset }
    }

    pub fn database(self) -> u16 {
        (self.key >> 112) as u16
    }
}

/// Selects the items of a digest.
#[derive(Clone, Copy, Debug)]
pub struct Range {
    pub from: Cursor,
    /// Exclusive.
    pub to: Cursor,
    /// Keys and fields that expired before this Unix time count as absent.
    pub now_ms: u64,
    /// Whether both nodes have the same [`member_order`]. Otherwise they cannot divide a large set
    /// or hash alike, and only its size is compared.
    pub has_member_order: bool,
}

/// Limits at which a digest ends before the end of its range.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// Estimated, since the engine has no clock.
    pub ns: usize,
    pub keys: usize,
}

/// The digest of those items of a key that are in the range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyDigest<'a> {
    /// See [`Cursor::key`].
    pub key: u128,
    pub name: &'a [u8],
    pub digest: u64,
}

/// Identifies the order of the members of large sets and hashes in this process.
pub fn member_order() -> u64 {
    factors_fingerprint()
}

impl Engine {
    fn uses_fingerprints(&self) -> bool {
        self.config.is_tiered || self.has_cold()
    }

    /// Identifies the order of the keys and the version of the digests. Engines can be compared if
    /// they return the same number.
    pub fn key_order(&self) -> Option<u64> {
        let seed = self.hasher.hash(VERSION)
            ^ u64::from(self.config.cluster)
            ^ u64::from(self.uses_fingerprints()) << 1;
        (self.config.shares_cursors).then(|| xxh3_64_with_seed(VERSION, seed))
    }

    /// Returns the digests of the keys at the start of `range`, in order, and where they end. That
    /// is always after the start of a range that is not empty. Hidden slots are skipped.
    pub fn digest_range(&self, range: &Range, budget: Budget) -> (Vec<KeyDigest<'_>>, Cursor) {
        let mut window = Window::new(range, budget.ns);
        let (mut digests, mut group) = (Vec::new(), Vec::new());
        let mut next = Some(range.from.key);
        while let Some(first) = next.filter(|key| Cursor::before(*key) < range.to) {
            if window.is_spent() && first > range.from.key {
                return (digests, Cursor::before(first));
            }
            next = self.group_from(first, &mut group);
            for (key, entry) in group.drain(..) {
                if Cursor::before(key) >= range.to {
                    break;
                }
                if (window.is_spent() || digests.len() >= budget.keys) && key > range.from.key {
                    return (digests, Cursor::before(key));
                }
                let (digest, stop) = window.digest(key, entry, self.uses_fingerprints());
                let name = entry.key();
                digests.extend(digest.map(|digest| KeyDigest { key, name, digest }));
                if let Some(offset) = stop {
                    return (digests, Cursor { key, offset });
                }
                window.charge(KEY_NS + name.len() / 4);
            }
            window.charge(GROUP_NS);
        }
        (digests, range.to)
    }

    /// Collects the keys from `first` to the end of its group, in order. Returns where the next
    /// keys can be.
    fn group_from<'a>(&'a self, first: u128, group: &mut Vec<(u128, &'a Entry)>) -> Option<u128> {
        let (number, slot) = (Cursor::before(first).database(), (first >> 96) as u16);
        let db = self.dbs.get(usize::from(number))?;
        let start_of = |slot: usize| u128::from(number) << 112 | (slot as u128) << 96;
        let Some(table) = db.table(slot.into()).filter(|_| !self.is_hidden(slot)) else {
            let next = db.next_slot(usize::from(slot) + 1).map(start_of);
            return next.or(start_of(0).checked_add(1 << 112));
        };
        let start = start_of(slot.into());
        let (entries, end) = table.entries_at((first >> 64) as u32);
        entries.clone().for_each(Entry::prefetch);
        let keyed = entries.map(|entry| {
            let hash = self.hasher.hash(entry.key());
            let place = u128::from(table.scan_place(hash));
            (start | place << 64 | u128::from(hash), entry)
        });
        group.extend(keyed.filter(|(key, _)| *key >= first));
        group.sort_unstable_by_key(|(key, _)| *key);
        Some(start + (u128::from(end) << 64))
    }
}
