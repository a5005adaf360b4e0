//! A hash table of entries that grows and shrinks one group at a time (linear hashing, W. Litwin 1980).
//!
//! ```text
//!  n = 6 groups, low mask 3:    0   1   2   3   4   5        hash & 7 if that is below 6, otherwise hash & 3
//!                               └───┼───────────┘   │        0 and 1 have been split already, into 0|4 and 1|5;
//!                                   └───────────────┘        the next insertion that needs it splits 2 into 2|6
//!
//!  directory word   where the group is (40 bits) │ entries (12) │ room for entries (12)
//!  group            ┌──────────┬──────────────────┐    tag    8 bits of the hash, not those that choose the group
//!                   │tags × cap│ 5 bytes × cap    │    entry  a reference into the slabs; the first n of both are in use
//!                   └──────────┴──────────────────┘
//! ```
//!
//! - A group has room for just about the entries that it has, two dozen; it is no chain and knows no overflow. With the directory a key
//!   takes less than 7 bytes, whatever the table's size, where buckets of a cache line take 11 to 14.
//! - There is no rehash that an insertion could stumble into, no second table, no peak of memory: an insertion splits
//!   at most one group, a removal merges at most one. It is more if keys come or go in the order of `SCAN`, but bounded.
//!   Only the list of segments (8 bytes for 1024 groups) is ever moved.
//! - A group is split when there are more than [`FILL_MAX`] entries a group on average, and merged below [`FILL_MIN`].
//! - [`Table::scan`] goes through the low mask's groups in reverse binary order and visits a group together with its
//!   split-off half, so whatever is in the table throughout is reported, however the table grows and shrinks meanwhile.
//! - Keys that expire: a [`DueTree`] knows for each group when its first key does. There is no index of keys.
//!
//! # Soundness
//! A directory word below `groups` with room above 0 owns a piece of the engine's slabs of `cap × 6` bytes, whose first `n` tags and references are
//! initialized; each reference is an owned [`Entry`]. References to entries are handed out bounded by a borrow of the table. The table does not
//! hold its slabs: whoever adds or removes gives them, always the same ones; a table that is dropped drops its values and leaves its
//! memory to the slabs' own end.

mod entries;
mod growth;

use super::due::{DueTree, NEVER};
use super::entry::Entry;
#[cfg(test)]
use super::slabs::piece_bytes;
use super::slabs::{PIECE_MAX, Ref};

/// Groups in a segment of the directory.
const SEGMENT: usize = 1024;

/// Average entries a group above which the table grows.
const FILL_MAX: usize = 24;
/// Average entries a group below which the table shrinks.
const FILL_MIN: usize = 9;
const _: () = assert!(
    FILL_MIN * 2 < FILL_MAX,
    "a split must not be undone by the next removal"
);

/// A group grows by room for so many entries.
const GROW: usize = 2;

/// Bytes of a tag and a reference.
const SLOT: usize = 1 + size_of::<Entry>();
/// Entries that a group has room for at most. With a keyed hash of good quality groups stay below 100.
const GROUP_MAX: usize = PIECE_MAX / SLOT;

/// A directory word, taken apart.
#[derive(Clone, Copy)]
struct Group {
    at: Ref,
    len: usize,
    cap: usize,
}

impl Group {
    #[inline]
    fn of(word: u64) -> Group {
        Group {
            at: Ref::from_bits(word & ((1 << 40) - 1)),
            len: (word >> 40) as usize & 0xfff,
            cap: (word >> 52) as usize,
        }
    }

    #[inline]
    fn word(self) -> u64 {
        self.at.bits() | (self.len as u64) << 40 | (self.cap as u64) << 52
    }
}
const _: () = assert!(GROUP_MAX < 1 << 12 && GROW * size_of::<Entry>() >= size_of::<u64>());

/// See the module's documentation.
pub(crate) struct Table {
    /// The directory: the first segment is as long as there are groups, up to [`SEGMENT`].
    segments: Vec<Vec<u64>>,
    groups: usize,
    /// `groups.next_power_of_two() - 1`
    mask: usize,
    used: usize,
    /// Entries with an expiry.
    volatile: usize,
    due: Option<Box<DueTree>>,
    /// So many entries are on their way, and groups are made with room for their share; 0 when none are.
    expected: usize,
    /// The group from which on [`tidy`](Self::tidy) goes on.
    untidy: usize,
    /// Decides which bits of a hash choose the group: see
    /// [`next_salt`](super::slabs::Slabs::next_salt). 0 before the first entry.
    salt: u64,
}

impl Default for Table {
    fn default() -> Self {
        Table {
            segments: vec![vec![0]],
            groups: 1,
            mask: 0,
            used: 0,
            volatile: 0,
            due: None,
            expected: 0,
            untidy: 0,
            salt: 0,
        }
    }
}

impl Table {
    #[inline]
    pub fn len(&self) -> usize {
        self.used
    }

    /// Number of entries with an expiry.
    pub fn volatile(&self) -> usize {
        self.volatile
    }

    /// About the bytes that the table takes beside its entries, without looking at every group.
    pub fn overhead_bytes(&self) -> usize {
        self.segments
            .iter()
            .map(|s| s.capacity() * 8)
            .sum::<usize>()
            + self.used * SLOT
            + self.groups * GROW / 2 * SLOT
            + self.due.as_ref().map_or(0, |d| d.bytes())
    }

    /// Bytes that the table takes beside its entries: groups, directory, times.
    #[cfg(test)]
    fn own_bytes(&self) -> usize {
        let directory: usize = self.segments.iter().map(|s| s.capacity() * 8).sum();
        let groups: usize = (0..self.groups)
            .map(|index| match self.group(index).cap {
                0 => 0,
                cap => piece_bytes(cap * SLOT),
            })
            .sum();
        directory + groups + self.due.as_ref().map_or(0, |d| d.bytes())
    }

    #[inline]
    fn index(&self, hash: u64) -> usize {
        let at = (hash.wrapping_mul(self.salt) >> 32) as usize & self.mask;
        if at < self.groups {
            at
        } else {
            at & self.mask >> 1
        }
    }

    #[inline]
    fn group(&self, index: usize) -> Group {
        Group::of(self.segments[index / SEGMENT][index % SEGMENT])
    }

    #[inline]
    fn set_group(&mut self, index: usize, group: Group) {
        self.segments[index / SEGMENT][index % SEGMENT] = group.word();
    }

    /// Number of groups, at least one.
    pub fn groups(&self) -> usize {
        self.groups
    }

    /// Number of entries up to which it does not grow.
    pub fn room(&self) -> usize {
        self.groups * FILL_MAX
    }

    /// Number of entries in a group; 0 if there is no such group.
    pub fn group_len(&self, index: usize) -> usize {
        if index < self.groups {
            self.group(index).len
        } else {
            0
        }
    }

    /// The low mask, and how many of its groups have been split.
    fn level(&self) -> (usize, usize) {
        let low = 1 << self.groups.ilog2();
        (low - 1, self.groups - low)
    }

    /// The time at which the first key expires, or an earlier one; [`NEVER`].
    pub fn due(&self) -> u64 {
        self.due.as_ref().map_or(NEVER, |due| due.least())
    }

    /// The first group that is due before `now_ms`.
    pub fn due_group(&self, now_ms: u64) -> Option<usize> {
        self.due.as_ref()?.next_due(0, now_ms)
    }

    /// Sets when a group is next due to the earliest expiry that it has.
    pub fn settle_group(&mut self, index: usize) {
        let mut earliest = NEVER;
        self.each_in_group(index, &mut |entry| {
            earliest = earliest.min(entry.expire_at_ms());
        });
        if let Some(due) = &mut self.due {
            due.set(index, earliest);
            if due.least() == NEVER {
                self.due = None;
            }
        }
    }

    /// A random group that has, or had lately, keys that expire.
    pub fn volatile_group(&self, rng: &mut crate::rng::Rng) -> Option<usize> {
        self.due.as_ref()?.any(rng.index(self.groups))
    }
}

#[cfg(test)]
mod tests;
