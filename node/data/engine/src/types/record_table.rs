//! The hash table behind large hashes and sets. A record is a key, a value and an optional expiry
//! time.
//!
//! Records are stored in [segments](super::record_segment) of up to a few thousand, selected by the
//! high bits of the hash. A full segment is split in two and nearly empty siblings are merged, so a
//! resize step touches at most two segments regardless of the table's size.
//!
//! ```text
//! directory:  the first `bits` bits of the hash → segment         (extendible hashing: Fagin et al., 1979)
//! ```
//!
//! Within a segment, the next bits of the hash select the slot. Hash order is therefore a total
//! order that resizing does not change. [`RecordTable::scan`] follows it, and reports exactly once
//! every record that is present throughout the scan.
//!
//! # Expiry index
//! An ordered set holds an 8-byte element per expiring record: its 64 ms expiry window (36 bits)
//! and the top 28 bits of its hash, which are used to find the record. Records that map to the same
//! element are found together.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::part::Meter;
use super::record_segment::{INLINE_MAX, Record, Segment, record_hash};
use crate::keyspace::due::NEVER;
use crate::rng::Rng;

/// Number of slots visited per scan step.
const SCAN_SLOTS: u64 = 8;
/// Number of low hash bits omitted from a cursor.
pub(crate) const CURSOR_SHIFT: u32 = 16;
/// Maximum number of hash bits used to select a segment. Records that share a longer prefix stay in
/// one segment.
const BITS_MAX: u32 = 30;

/// Maximum number of directory entries per record. Splitting cannot separate colliding hashes, so
/// without this limit they would grow the directory indefinitely.
const DIRECTORY_SHARE: usize = 4;

/// Target number of records per segment when the table size is known in advance. Low enough that
/// splits are rare.
const SEGMENT_RECORDS: usize = 2560;
/// Log2 of the maximum number of preallocated segments, since the size hint may be wrong.
const CAPACITY_BITS_MAX: u32 = 8;

/// Size up to which an owned value is copied, so that replies can share it.
const COPIED_MAX: usize = 1 << 20;

/// Largest segment count for which a random segment is chosen by a linear scan.
const COUNTED_MAX: usize = 32;
/// Number of rejection sampling attempts before falling back to a linear scan.
const DRAWS_MAX: usize = 256;

/// Number of low timestamp bits dropped in the expiry index.
const TIME_SHIFT: u32 = 6;
/// Maximum delay between a record's expiry time and the time at which it becomes due.
pub const LATE_MS: u64 = 1 << TIME_SHIFT;
const TIME_MAX: u64 = (1 << 36) - 1;
const INDEX_HASH_BITS: u32 = 28;

/// An extendible hash table of records. See the module documentation.
#[derive(Clone, Debug)]
pub struct RecordTable {
    segments: Vec<Segment>,
    /// Maps hash prefixes to segment indexes. Empty while there is only one segment.
    directory: Vec<u32>,
    bits: u32,
    /// High-water mark of the number of records in any one segment.
    most: u32,
    len: usize,
    /// The expiry index, if any record has an expiry.
    expiring: Option<Box<Expiring>>,
    /// The time under which this table is registered in the keyspace's field expiry index, or
    /// `NEVER`.
    pub(crate) noted: u64,
}

#[derive(Clone, Debug, Default)]
struct Expiring {
    index: BTreeSet<u64>,
    len: usize,
}

/// The outcome of setting a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Put {
    Added,
    /// The key existed with this expiry (`u64::MAX` for none).
    Replaced(u64),
}

fn window(at_ms: u64) -> u64 {
    (at_ms >> TIME_SHIFT).min(TIME_MAX)
}

fn element(hash: u64, at_ms: u64) -> u64 {
    window(at_ms) << INDEX_HASH_BITS | hash >> (64 - INDEX_HASH_BITS)
}

/// Returns the time by which all records of an index element have expired.
fn due(element: u64) -> u64 {
    ((element >> INDEX_HASH_BITS) + 1) << TIME_SHIFT
}

impl Default for RecordTable {
    fn default() -> Self {
        Self::with_capacity(0)
    }
}

impl RecordTable {
    /// Creates an empty table with capacity for `records` records, up to a limit.
    pub fn with_capacity(records: usize) -> Self {
        let bits = (records / SEGMENT_RECORDS).checked_ilog2();
        let bits = bits.map_or(0, |bits| (bits + 1).min(CAPACITY_BITS_MAX));
        let segment = |at: u32| {
            let prefix = u64::from(at).checked_shl(64 - bits).unwrap_or(0);
            Segment::with_capacity(bits, prefix, records >> bits)
        };
        let all = 0..1 << bits;
        RecordTable {
            segments: all.clone().map(segment).collect(),
            directory: if bits == 0 { Vec::new() } else { all.collect() },
            bits,
            most: 0,
            len: 0,
            expiring: None,
            noted: NEVER,
        }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the number of records that have an expiry, including expired ones.
    pub fn expiring_len(&self) -> usize {
        self.expiring.as_ref().map_or(0, |e| e.len)
    }

    /// Returns the time at which the earliest expiring records become due, at most 64 ms after
    /// their expiry. Returns `u64::MAX` if no record has an expiry.
    pub fn next_due(&self) -> u64 {
        let first = self.expiring.as_ref().and_then(|e| e.index.first());
        first.map_or(NEVER, |first| due(*first))
    }

    #[inline]
    fn segment_of(&self, hash: u64) -> usize {
        if self.bits == 0 {
            0
        } else {
            self.directory[(hash >> (64 - self.bits)) as usize] as usize
        }
    }

    #[inline]
    pub fn get(&self, key: &[u8]) -> Option<Record<'_>> {
        let hash = record_hash(key);
        let segment = &self.segments[self.segment_of(hash)];
        segment.find(hash, key).ok().map(|slot| segment.get(slot))
    }

    /// Returns the value of `key` if it is stored in a form that replies can share.
    pub fn shared_value(&self, key: &[u8]) -> Option<&Arc<Vec<u8>>> {
        let hash = record_hash(key);
        let segment = &self.segments[self.segment_of(hash)];
        segment.shared_value(segment.find(hash, key).ok()?)
    }

    /// Allocates the buffer of a small, empty table for these keys and values at once.
    pub fn reserve(&mut self, records: &[[&[u8]; 2]]) {
        if let ([segment], 0) = (&mut self.segments[..], self.len) {
            segment.reserve_for(records);
        }
    }

    /// Inserts a record or overwrites its value and expiry.
    pub fn put(&mut self, key: &[u8], value: &[u8], expire_at_ms: u64) -> Put {
        self.put_with(key, value, |_| expire_at_ms)
    }

    /// Like [`put`](Self::put), but `expiry` computes the new expiry from the old one (`None` if
    /// the key is new).
    pub fn put_with(
        &mut self,
        key: &[u8],
        value: &[u8],
        expiry: impl FnOnce(Option<u64>) -> u64,
    ) -> Put {
        let hash = record_hash(key);
        let mut at = self.segment_of(hash);
        let mut free = match self.segments[at].find(hash, key) {
            Ok(slot) => {
                let old = self.segments[at].get(slot).expire_at_ms;
                let new = expiry(Some(old));
                self.segments[at].update(slot, value, new);
                self.reindex(hash, old, new);
                return Put::Replaced(old);
            }
            Err(free) => free,
        };
        let new = expiry(None);
        while self.segments[at].is_full(hash, free)
            && self.segments[at].depth < BITS_MAX
            && 2 << self.segments[at].depth <= self.len * DIRECTORY_SHARE
        {
            self.split(at);
            at = self.segment_of(hash);
            free = self.segments[at].free_slot(hash);
        }
        self.segments[at].insert((hash, free), key, value, new);
        self.most = self.most.max(self.segments[at].len() as u32);
        self.len += 1;
        self.reindex(hash, NEVER, new);
        Put::Added
    }

    /// Sets a record, and takes over its allocation if it is huge. `record` holds the key, which
    /// has `key_len` bytes, followed by the value.
    pub fn put_owned(&mut self, record: Vec<u8>, key_len: usize, expire_at_ms: u64) -> Put {
        let (key, value) = record.split_at(key_len);
        if value.len() <= COPIED_MAX {
            return self.put(key, value, expire_at_ms);
        }
        // The placeholder is too long to be stored inline, so it gets an allocation to replace.
        let put = self.put_with(key, &[0; INLINE_MAX + 1], |_| expire_at_ms);
        let hash = record_hash(key);
        let at = self.segment_of(hash);
        let slot = self.segments[at].find(hash, key);
        self.segments[at].replace_large(slot.expect("the record was just set"), record.into());
        put
    }

    /// Sets a record's expiry. Returns the old expiry, or `None` if the key is missing.
    pub fn set_expiry(&mut self, key: &[u8], expire_at_ms: u64) -> Option<u64> {
        let hash = record_hash(key);
        let segment = self.segment_of(hash);
        let segment = &mut self.segments[segment];
        let slot = segment.find(hash, key).ok()?;
        let old = segment.get(slot).expire_at_ms;
        if old != expire_at_ms {
            segment.set_expiry(slot, expire_at_ms);
            self.reindex(hash, old, expire_at_ms);
        }
        Some(old)
    }

    /// Removes a record. Returns its expiry, or `None` if the key is missing.
    pub fn remove(&mut self, key: &[u8]) -> Option<u64> {
        let hash = record_hash(key);
        let at = self.segment_of(hash);
        let segment = &mut self.segments[at];
        let slot = segment.find(hash, key).ok()?;
        let expiry = segment.get(slot).expire_at_ms;
        segment.remove(slot);
        self.len -= 1;
        self.reindex(hash, expiry, NEVER);
        let mut merged = Some(at);
        while let Some(at) = merged {
            merged = self.merge(at);
        }
        Some(expiry)
    }

    /// Updates the expiry index after a record's expiry changed from `old` to `new`.
    fn reindex(&mut self, hash: u64, old: u64, new: u64) {
        if old == new {
            return;
        }
        if old != NEVER {
            let gone = element(hash, old);
            // Keep the old element if another record still maps to it.
            let mut shared = false;
            self.find_expiring(gone, |_| shared = true);
            if let Some(expiring) = &mut self.expiring {
                expiring.len -= 1;
                if !shared {
                    expiring.index.remove(&gone);
                }
            }
        }
        if new != NEVER {
            let expiring = self.expiring.get_or_insert_default();
            expiring.len += 1;
            expiring.index.insert(element(hash, new));
        } else if self.expiring_len() == 0 {
            self.expiring = None;
        }
    }

    /// Calls `report` with the key of each record that maps to the index element `wanted`.
    fn find_expiring(&self, wanted: u64, mut report: impl FnMut(&[u8])) {
        let from = wanted << (64 - INDEX_HASH_BITS);
        let to = from | (u64::MAX >> INDEX_HASH_BITS);
        let mut at = from;
        loop {
            // The hash range spans several segments if their depth exceeds the hash bits stored in
            // the index.
            let segment = &self.segments[self.segment_of(at)];
            let last = segment.prefix | u64::MAX.checked_shr(segment.depth).unwrap_or(0);
            segment.range(at, to.min(last), |hash, record| {
                if record.expire_at_ms != NEVER && element(hash, record.expire_at_ms) == wanted {
                    report(record.key);
                }
            });
            if last >= to {
                return;
            }
            at = last + 1;
        }
    }

    /// Returns the keys of expired records, including those not yet due. Examines at most `max`
    /// index elements.
    pub fn expired(&self, now_ms: u64, max: usize) -> Vec<Box<[u8]>> {
        let elements = self.expiring.iter().flat_map(|e| &e.index);
        let has_begun = |element: &&u64| **element >> INDEX_HASH_BITS <= window(now_ms);
        let mut keys: Vec<Box<[u8]>> = Vec::new();
        for element in elements.take_while(has_begun).take(max) {
            self.find_expiring(*element, |key| keys.push(key.into()));
        }
        keys.retain(|key| {
            let record = self.get(key);
            record.is_some_and(|record| record.expire_at_ms < now_ms)
        });
        keys
    }

    /// Removes due records, earliest first, and returns their keys. Stops once `max` have been
    /// removed, but may exceed that slightly.
    pub fn take_expired(&mut self, now_ms: u64, max: usize) -> Vec<Box<[u8]>> {
        let mut taken: Vec<Box<[u8]>> = Vec::new();
        while taken.len() < max {
            let first = self
                .expiring
                .as_ref()
                .and_then(|e| e.index.first().copied());
            let Some(first) = first.filter(|first| due(*first) <= now_ms) else {
                break;
            };
            let start = taken.len();
            self.find_expiring(first, |key| taken.push(key.into()));
            for key in &taken[start..] {
                self.remove(key);
            }
            if let Some(expiring) = &mut self.expiring {
                expiring.index.remove(&first);
            }
        }
        taken
    }

    fn split(&mut self, at: usize) {
        let high = self.segments[at].split();
        if high.depth > self.bits {
            self.directory = if self.bits == 0 {
                vec![0, 0]
            } else {
                self.directory.iter().flat_map(|s| [*s, *s]).collect()
            };
            self.bits += 1;
        }
        self.segments.push(high);
        self.point_at(self.segments.len() - 1);
    }

    /// Points all directory entries covered by segment `at` to that segment.
    fn point_at(&mut self, at: usize) {
        let segment = &self.segments[at];
        if self.bits == 0 {
            return;
        }
        let first = (segment.prefix >> (64 - self.bits)) as usize;
        let count = 1 << (self.bits - segment.depth);
        self.directory[first..first + count].fill(at as u32);
    }

    /// Merges segment `at` with its sibling if both are nearly empty. Returns the index of the
    /// merged segment.
    fn merge(&mut self, at: usize) -> Option<usize> {
        let depth = self.segments[at].depth;
        if depth == 0 {
            return None;
        }
        let bit = 1u64 << (64 - depth);
        let sibling = self.segment_of(self.segments[at].prefix ^ bit);
        if !self.segments[at].fits_with(&self.segments[sibling]) {
            return None;
        }
        let (keep, gone) = (at.min(sibling), at.max(sibling));
        let mut from = self.segments.swap_remove(gone);
        let kept = &mut self.segments[keep];
        kept.depth -= 1;
        kept.prefix &= !bit;
        kept.absorb(&mut from);
        self.most = self.most.max(kept.len() as u32);
        self.point_at(keep);
        if gone < self.segments.len() {
            self.point_at(gone);
        }
        // Halve the directory while no segment uses its last bit. The size check comes first, so
        // that the segments are scanned only when there are few.
        while self.bits > 0
            && self.segments.len() * 2 <= self.directory.len()
            && self.segments.iter().all(|s| s.depth < self.bits)
        {
            self.bits -= 1;
            self.directory = self.directory.iter().step_by(2).copied().collect();
        }
        if self.bits == 0 {
            self.directory = Vec::new();
        }
        Some(keep)
    }

    /// Iterates over all records, in an order determined only by the table's history.
    pub fn iter(&self) -> Iter<'_> {
        self.iter_from(0)
    }

    /// Resumes iteration at a [position](Iter::position), or at the start for 0. The table must not
    /// have changed in between.
    pub fn iter_from(&self, position: usize) -> Iter<'_> {
        Iter {
            table: self,
            segment: position >> 32,
            at: position & u32::MAX as usize,
        }
    }

    /// Returns a uniformly random record.
    pub fn random(&self, rng: &mut Rng) -> Option<Record<'_>> {
        if self.len == 0 {
            return None;
        }
        let segment = self.random_segment(rng)?;
        // This ends quickly: except in the smallest segments, at least an eighth of the slots are
        // occupied.
        loop {
            if let found @ Some(_) = segment.at_slot(rng.index(segment.slots_len())) {
                return found;
            }
        }
    }

    /// Picks a random segment, weighted by its number of records.
    fn random_segment(&self, rng: &mut Rng) -> Option<&Segment> {
        if self.segments.len() > COUNTED_MAX {
            // Rejection sampling: pick a segment uniformly and accept it in proportion to its size.
            // The expected number of attempts does not depend on the number of segments.
            for _ in 0..DRAWS_MAX {
                let segment = &self.segments[rng.index(self.segments.len())];
                if rng.index(self.most as usize) < segment.len() {
                    return Some(segment);
                }
            }
        }
        let mut nth = rng.index(self.len);
        self.segments.iter().find(|s| {
            let here = nth < s.len();
            nth -= if here { 0 } else { s.len() };
            here
        })
    }

    /// Reports the records in a few slots starting at `cursor`. Returns the next cursor, or 0 when
    /// done.
    pub fn scan<'a>(&'a self, cursor: u64, mut report: impl FnMut(Record<'a>)) -> u64 {
        let from = cursor << CURSOR_SHIFT;
        let segment = &self.segments[self.segment_of(from)];
        let shift = segment.slot_shift().max(CURSOR_SHIFT);
        let last = segment.prefix | u64::MAX.checked_shr(segment.depth).unwrap_or(0);
        // The highest hash that maps to the last slot of this step.
        let to = ((from >> shift).saturating_add(SCAN_SLOTS - 1)).min(last >> shift) << shift
            | ((1u64 << shift) - 1);
        segment.range(from, to, |_, record| report(record));
        (to >> CURSOR_SHIFT).wrapping_add(1) & (u64::MAX >> CURSOR_SHIFT)
    }

    /// Returns a frozen copy, which can only be iterated. Its records have the same positions.
    pub(crate) fn freeze(&mut self, meter: &Meter) -> Self {
        let (index, len) = (BTreeSet::new(), self.expiring_len());
        RecordTable {
            segments: self
                .segments
                .iter_mut()
                .map(|it| it.freeze(meter))
                .collect(),
            directory: Vec::new(),
            expiring: (len > 0).then(|| Box::new(Expiring { index, len })),
            ..*self
        }
    }

    /// Frees about `most` allocations. Returns `true` if more remain. Afterwards the table may only
    /// be discarded further or dropped.
    pub fn discard(&mut self, most: usize) -> bool {
        let mut left = most.max(1);
        if let Some(expiring) = &mut self.expiring {
            if !(0..left).all(|_| expiring.index.pop_first().is_some()) {
                self.expiring = None;
            }
            return true;
        }
        while let Some(segment) = self.segments.last_mut() {
            left -= segment.discard(left);
            if left == 0 {
                break;
            }
            self.segments.pop();
            left -= 1;
        }
        !self.segments.is_empty()
    }

    /// Formats the statistics for `DEBUG HTSTATS-KEY`.
    pub fn describe(&self) -> String {
        format!(
            "Hash table 0 stats (main hash table):\n table size: {}\n number of entries: {}\n rehashing index: -1\n",
            self.segments.iter().map(Segment::slots_len).sum::<usize>(),
            self.len,
        )
    }

    /// Returns the approximate memory usage in bytes.
    pub fn memory(&self) -> usize {
        let index = self
            .expiring
            .as_ref()
            .map_or(0, |e| 48 + e.index.len() * 13);
        size_of::<Self>()
            + self.segments.len() * size_of::<Segment>()
            + self.segments.iter().map(Segment::memory).sum::<usize>()
            + self.directory.len() * 4
            + index
    }
}

/// Iterator over a table's records.
#[derive(Clone)]
pub struct Iter<'a> {
    table: &'a RecordTable,
    segment: usize,
    at: usize,
}

impl Iter<'_> {
    /// Returns a position from which iteration can be resumed.
    pub fn position(&self) -> usize {
        self.segment << 32 | self.at
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = Record<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Record<'a>> {
        loop {
            let segment = self.table.segments.get(self.segment)?;
            if let Some((record, next)) = segment.walk(self.at) {
                self.at = next;
                return Some(record);
            }
            self.segment += 1;
            self.at = 0;
        }
    }
}

holdfast_heap::relocate! {
    RecordTable { segments, directory, expiring }
    Expiring { index }
}

#[cfg(test)]
mod tests;
