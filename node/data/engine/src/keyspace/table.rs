//! A hash table of entries that grows and shrinks one group (bucket) at a time, using linear
//! hashing (W. Litwin, 1980).
//!
//! ```text
//!  n = 6 groups, low mask 3:    0   1   2   3   4   5        hash & 7 if that is below 6, otherwise hash & 3
//!                               └───┼───────────┘   │        0 and 1 are already split, into 0|4 and 1|5;
//!                                   └───────────────┘        the next split divides 2 into 2|6
//!
//!  directory word   group reference (40 bits) │ length (12) │ capacity (12)
//!  group            ┌──────────┬──────────────────┐    tag    8 hash bits, other than those that select the group
//!                   │tags × cap│ 5 bytes × cap    │    entry  a slab reference; the first n of both are in use
//!                   └──────────┴──────────────────┘
//! ```
//!
//! - A group is an array sized closely to its roughly two dozen entries, with no chaining or
//!   overflow. Including the directory, the overhead is less than 7 bytes per key at any table
//!   size, compared with 11 to 14 for cache-line buckets.
//! - There is no full rehash, no second table and no memory spike: an insertion normally splits at
//!   most one group, and a removal merges at most one. Inserting or removing keys in `SCAN` order
//!   causes more, but still bounded, work. Only the segment list (8 bytes per 1024 groups) is ever
//!   reallocated.
//! - The table splits a group when the average group length exceeds [`FILL_MAX`], and merges one
//!   when it falls below [`FILL_MIN`].
//! - [`Table::scan`] visits the low mask's groups in reverse binary order, each together with its
//!   split-off half. An entry that is present for the whole scan is therefore reported, even if the
//!   table is resized.
//! - A [`DueTree`] tracks the earliest expiry of each group. There is no per-key expiry index.
//!
//! # Soundness
//!
//! Each of the first `groups` directory words with a nonzero capacity owns a slab allocation of
//! `cap × 6` bytes. Its first `n` tags and references are initialized, and each reference is an
//! owned [`Entry`]. References to entries never outlive a borrow of the table.
//!
//! The table does not own its slabs: callers that insert or remove must always pass the same
//! allocator. Dropping a table drops its values, but its slab memory is only reclaimed when the
//! slabs are dropped.

mod entries;
mod growth;

use super::due::{DueTree, NEVER};
use super::entry::Entry;
#[cfg(test)]
use super::slabs::piece_bytes;
use super::slabs::{PIECE_MAX, Ref};

/// Number of groups per directory segment.
const SEGMENT: usize = 1024;

/// Average group length above which the table grows.
const FILL_MAX: usize = 24;
/// Average group length below which the table shrinks.
const FILL_MIN: usize = 9;
const _: () = assert!(
    FILL_MIN * 2 < FILL_MAX,
    "a split must not be undone by the next removal"
);

/// Number of entries by which a group's capacity grows.
const GROW: usize = 2;

/// Bytes per entry in a group: a tag and a reference.
const SLOT: usize = 1 + size_of::<Entry>();
/// Maximum capacity of a group. With a good keyed hash, groups stay below 100 entries.
const GROUP_MAX: usize = PIECE_MAX / SLOT;

/// A decoded directory word.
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

/// A linear hash table of entries; see the module documentation.
pub(crate) struct Table {
    /// The directory, in segments of up to [`SEGMENT`] words. The first segment grows with the
    /// number of groups.
    segments: Vec<Vec<u64>>,
    groups: usize,
    /// `groups.next_power_of_two() - 1`
    mask: usize,
    used: usize,
    /// Number of entries with an expiry.
    volatile: usize,
    due: Option<Box<DueTree>>,
    /// Number of entries expected from a bulk load, used to presize groups; 0 otherwise.
    expected: usize,
    /// The group at which [`tidy`](Self::tidy) resumes.
    untidy: usize,
    /// Multiplier that maps hashes to groups; see [`next_salt`](super::slabs::Slabs::next_salt).
    /// Zero until the first insertion.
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

    /// Estimates the table's overhead in bytes, excluding entries, without visiting every group.
    pub fn overhead_bytes(&self) -> usize {
        self.segments
            .iter()
            .map(|s| s.capacity() * 8)
            .sum::<usize>()
            + self.used * SLOT
            + self.groups * GROW / 2 * SLOT
            + self.due.as_ref().map_or(0, |d| d.bytes())
    }

    /// Returns the exact overhead in bytes: groups, directory and expiry tree.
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

    /// Returns the number of entries that the table can hold without growing.
    pub fn room(&self) -> usize {
        self.groups * FILL_MAX
    }

    /// Returns the low mask (the largest power of two not above the group count, minus one) and how
    /// many of the groups that it covers have been split.
    fn level(&self) -> (usize, usize) {
        let low = 1 << self.groups.ilog2();
        (low - 1, self.groups - low)
    }

    /// Returns a key's place in the order of [`scan`](Self::scan), which resizing does not change.
    pub fn scan_place(&self, hash: u64) -> u32 {
        ((hash.wrapping_mul(self.salt) >> 32) as u32).reverse_bits()
    }

    /// Returns the entries of the scan step that contains `place`, and the place after that step.
    pub fn entries_at(&self, place: u32) -> (impl Iterator<Item = &Entry> + Clone, u64) {
        let (mask, split) = self.level();
        let at = place.reverse_bits() as usize & mask;
        let half = match at < split {
            true => self.entries(at + mask + 1),
            false => &[],
        };
        let last = place | !(mask as u32).reverse_bits();
        (self.entries(at).iter().chain(half), u64::from(last) + 1)
    }

    /// Returns a lower bound on the earliest key expiry, or [`NEVER`].
    pub fn due(&self) -> u64 {
        self.due.as_ref().map_or(NEVER, |due| due.least())
    }

    /// Returns the first group that may contain a key that expired before `now_ms`.
    pub fn due_group(&self, now_ms: u64) -> Option<usize> {
        self.due.as_ref()?.next_due(0, now_ms)
    }

    /// Returns up to `max` keys of a group that expired before `now_ms`, which the caller must
    /// remove. Recomputes the group's deadline as the earliest expiry of its other entries.
    pub fn settle_group(&mut self, index: usize, now_ms: u64, max: usize) -> Vec<Box<[u8]>> {
        let (mut expired, mut earliest) = (Vec::new(), NEVER);
        let entries = self.entries(index);
        entries.iter().for_each(Entry::prefetch_head);
        for entry in entries {
            match entry.expire_at_ms() {
                at if at < now_ms && expired.len() < max => expired.push(entry.key().into()),
                at => earliest = earliest.min(at),
            }
        }
        if let Some(due) = &mut self.due {
            due.set(index, earliest);
            if due.least() == NEVER {
                self.due = None;
            }
        }
        expired
    }

    /// Returns a random group that has, or recently had, keys with an expiry.
    pub fn volatile_group(&self, rng: &mut crate::rng::Rng) -> Option<usize> {
        self.due.as_ref()?.any(rng.index(self.groups))
    }
}

holdfast_heap::relocate!(Table { segments, due });

#[cfg(test)]
mod tests;
