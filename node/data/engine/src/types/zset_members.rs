//! Member storage for a large sorted set: records in an arena, indexed by a chained hash table.
//!
//! ```text
//! heads:   bucket → id of its first record, 0 for none
//! chunks:  record …                   an id is the record's location, in 4-byte units
//!
//! inline:  | next in bucket: u32 LE | score: f64 LE | head: varint(length << 1 | hole) | member |
//! large:   | next in bucket: u32 LE | score: f64 LE | head with length INLINE_MAX + 1  | index into `large`: u32 LE |
//! ```
//!
//! Removing a record leaves a hole, which is reused by the next record of the same size. When holes
//! make up a quarter of the arena, it is compacted incrementally: each change moves a few records
//! to new chunks. Moving changes a record's id, which [`Members::next_move`] reports to the caller.
//!
//! Rehashing is incremental too: each change moves a few buckets to a second array of heads.
//! [`Members::scan`] uses a reverse-binary cursor, as in Pieter Noordhuis's `dictScan` in Redis, so
//! a member that is present throughout a scan is reported at least once despite resizing. The hash
//! seed is fixed for the lifetime of the process.

use super::part::{Meter, Part};
use super::part_vec::PartVec;
use super::record_segment::record_hash;
use crate::keyspace::slabs;
use smallvec::SmallVec;

/// Size of an allocation unit in bytes. `CHUNK` is the size of a chunk.
const UNIT: usize = 4;
const CHUNK: usize = UNIT << UNIT_BITS;
/// Number of low id bits that select the unit within a chunk. The remaining bits are the 1-based
/// chunk number.
const UNIT_BITS: u32 = 12;
const CHUNKS_MAX: usize = (1 << (32 - UNIT_BITS)) - 1;
/// Maximum total size of all records, allowing for unused space at the end of each chunk.
pub const BYTES_MAX: usize = CHUNKS_MAX / 32 * 31 * CHUNK;
/// Maximum length of an inline member. Longer members get their own allocation.
const INLINE_MAX: usize = 512;
const NEXT: usize = 0;
const SCORE: usize = 4;
const HEAD: usize = 12;
/// Extra units of holes tolerated before compaction starts.
const DEAD_SLACK: usize = 512;
/// Maximum number of holes skipped by one call to [`Members::next_move`].
const STEP_HOLES: usize = 64;

/// Minimum number of buckets.
const BUCKETS_MIN: usize = 8;
/// Number of buckets moved per change while resizing.
const STEP_BUCKETS: usize = 4;
/// While resizing, first records are prefetched this many buckets ahead, and second ones half as far.
const REHASH_AHEAD: usize = 16;
/// Maximum number of empty buckets skipped per change while resizing.
const STEP_EMPTY: usize = 64;

/// Number of lookups that are prefetched together.
pub(super) const BATCH: usize = 32;
/// Smaller sets are assumed to be cached.
const PREFETCH_MEMBERS_MIN: usize = 4096;

/// The members and scores of a large sorted set. See the module documentation.
#[derive(Debug, Clone)]
pub struct Members {
    /// The arena. Each chunk grows to at most `CHUNK` bytes.
    chunks: Vec<Part<Vec<u8>>>,
    /// Numbers of the empty chunks available for reuse.
    free_chunks: Vec<u32>,
    /// Number of the chunk that new records are appended to, or 0 for none.
    filling: usize,
    /// Free list heads, indexed by record size in units (0 if empty). Holes are linked through
    /// their `next` field.
    holes: Vec<u32>,
    /// Units occupied in all chunks. `dead` is the part of them taken by holes.
    used: usize,
    dead: usize,
    /// Indexes of the chunks being evacuated by compaction. The first one is done up to unit
    /// `moved_to`.
    moving: std::ops::Range<usize>,
    moved_to: usize,
    large: PartVec<Box<[u8]>>,
    free_large: Vec<u32>,
    large_bytes: usize,
    len: usize,
    /// The bucket array, or the old one while resizing.
    heads: Vec<u32>,
    /// The new bucket array while resizing, otherwise empty.
    new_heads: Vec<u32>,
    /// While resizing, the number of buckets in `heads` that have been moved.
    rehashed: usize,
}

impl Default for Members {
    fn default() -> Self {
        Members::with_capacity(0)
    }
}

/// The hash and id of a record that is stored but not yet linked into a bucket.
pub(super) type Appended = (usize, u32);

impl Members {
    /// Creates an empty collection with buckets for `members` members.
    pub fn with_capacity(members: usize) -> Self {
        Members {
            chunks: Vec::new(),
            free_chunks: Vec::new(),
            filling: 0,
            holes: Vec::new(),
            used: 0,
            dead: 0,
            moving: 0..0,
            moved_to: 0,
            large: PartVec::new(),
            free_large: Vec::new(),
            large_bytes: 0,
            len: 0,
            heads: vec![0; members.next_power_of_two().max(BUCKETS_MIN)],
            new_heads: Vec::new(),
            rehashed: 0,
        }
    }
}

#[inline]
fn hash(member: &[u8]) -> usize {
    record_hash(member) as usize
}

/// Decodes a record's head into the member length and the payload offset.
#[inline]
fn payload(record: &[u8]) -> (usize, usize) {
    let first = usize::from(record[HEAD]);
    if first < 0x80 {
        (first >> 1, HEAD + 1)
    } else {
        let n = first & 0x7f | usize::from(record[HEAD + 1]) << 7;
        (n >> 1, HEAD + 2)
    }
}

/// Returns the size of a record in units.
#[inline]
fn units(len: usize, from: usize) -> usize {
    let payload = if len > INLINE_MAX { 4 } else { len };
    (from + payload).div_ceil(UNIT)
}

/// Returns the size of the record for `member`, in bytes.
pub fn record_bytes(member: &[u8]) -> usize {
    let len = member.len().min(INLINE_MAX + 1);
    units(len, if len < 64 { HEAD + 1 } else { HEAD + 2 }) * UNIT
}

#[inline]
fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(*bytes[at..].first_chunk().expect("four bytes"))
}

impl Members {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the total size of all records, excluding holes. May be a few KiB too high during
    /// compaction.
    pub fn bytes(&self) -> usize {
        (self.used - self.dead) * UNIT
    }

    /// Returns the total size of the members that are stored outside the records.
    pub fn large_bytes(&self) -> usize {
        self.large_bytes
    }

    /// Formats the statistics for `DEBUG HTSTATS-KEY`.
    pub fn describe(&self) -> String {
        let mut text = format!(
            "Hash table 0 stats (main hash table):\n table size: {}\n number of entries: {}\n rehashing index: {}\n",
            self.heads.len(),
            self.len,
            if self.resizing() {
                self.rehashed as i64
            } else {
                -1
            },
        );
        if self.resizing() {
            text.push_str(&format!(
                "Hash table 1 stats (rehashing target):\n table size: {}\n",
                self.new_heads.len()
            ));
        }
        text
    }

    #[inline]
    fn record(&self, id: u32) -> &[u8] {
        let at = (id & ((1 << UNIT_BITS) - 1)) as usize * UNIT;
        &self.chunks[(id >> UNIT_BITS) as usize - 1][at..]
    }

    #[inline]
    fn record_mut(&mut self, id: u32) -> &mut [u8] {
        let at = (id & ((1 << UNIT_BITS) - 1)) as usize * UNIT;
        &mut self.chunks[(id >> UNIT_BITS) as usize - 1][at..]
    }

    #[inline]
    fn next(&self, id: u32) -> u32 {
        u32_at(self.record(id), NEXT)
    }

    fn set_next(&mut self, id: u32, to: u32) {
        self.record_mut(id)[NEXT..NEXT + 4].copy_from_slice(&to.to_le_bytes());
    }

    #[inline]
    pub fn member(&self, id: u32) -> &[u8] {
        let record = self.record(id);
        let (len, from) = payload(record);
        if len > INLINE_MAX {
            &self.large[u32_at(record, from) as usize]
        } else {
            &record[from..from + len]
        }
    }

    #[inline]
    pub fn score(&self, id: u32) -> f64 {
        f64::from_le_bytes(*self.record(id)[SCORE..].first_chunk().expect("eight bytes"))
    }

    pub fn set_score(&mut self, id: u32, score: f64) {
        self.record_mut(id)[SCORE..SCORE + 8].copy_from_slice(&score.to_le_bytes());
    }

    fn resizing(&self) -> bool {
        !self.new_heads.is_empty()
    }

    fn find_from(&self, mut id: u32, member: &[u8]) -> Option<u32> {
        while id != 0 {
            if self.member(id) == member {
                return Some(id);
            }
            id = self.next(id);
        }
        None
    }

    /// Returns the id of `member`.
    pub fn find(&self, member: &[u8]) -> Option<u32> {
        self.find_hashed(hash(member), member)
    }

    fn find_hashed(&self, hash: usize, member: &[u8]) -> Option<u32> {
        if self.resizing() {
            let head = self.new_heads[hash & (self.new_heads.len() - 1)];
            if let found @ Some(_) = self.find_from(head, member) {
                return found;
            }
        }
        self.find_from(self.heads[hash & (self.heads.len() - 1)], member)
    }

    /// Adds a member that must not be present, and returns its id.
    ///
    /// # Panics
    /// Panics if records and holes reach 16 GiB. Commands reject new members well before that.
    pub fn add(&mut self, member: &[u8], score: f64) -> u32 {
        let appended = self.append(member, score);
        self.link(appended);
        appended.1
    }

    /// Stores a record to be linked later by [`link_new`](Self::link_new). Nothing may be removed
    /// in between.
    pub(super) fn append(&mut self, member: &[u8], score: f64) -> Appended {
        let len = member.len().min(INLINE_MAX + 1);
        let index = (len > INLINE_MAX).then(|| self.add_large(member.into()).to_le_bytes());
        let id = self.allocate(record_bytes(member));
        let record = self.record_mut(id);
        record[SCORE..SCORE + 8].copy_from_slice(&score.to_le_bytes());
        let from = if len < 64 {
            record[HEAD] = (len << 1) as u8;
            HEAD + 1
        } else {
            record[HEAD] = (len << 1) as u8 | 0x80;
            record[HEAD + 1] = (len >> 6) as u8;
            HEAD + 2
        };
        let payload = index.as_ref().map_or(member, |index| index);
        record[from..from + payload.len()].copy_from_slice(payload);
        (hash(member), id)
    }

    fn link(&mut self, (hash, id): Appended) {
        self.rehash_step();
        if !self.resizing() && self.len >= self.heads.len() {
            self.begin_resize(self.heads.len() * 2);
        }
        let heads = match self.new_heads.is_empty() {
            true => &mut self.heads,
            false => &mut self.new_heads,
        };
        let bucket = hash & (heads.len() - 1);
        let next = std::mem::replace(&mut heads[bucket], id);
        self.set_next(id, next);
        self.len += 1;
    }

    /// Links appended records into the hash table. Stops at the first duplicate and returns
    /// `false`. `expected` is a hint for the final number of members.
    pub(super) fn link_new(&mut self, new: &[Appended], expected: usize) -> bool {
        let known = self.len + new.len();
        if known > self.heads.len() && !self.resizing() {
            // The hint is untrusted, so limit it to a multiple of the members actually received.
            let all = expected.clamp(known, known * 8);
            self.begin_resize(all.next_power_of_two());
        }
        self.prefetch_buckets(new.iter().map(|(hash, _)| *hash));
        new.iter().all(|appended| {
            let (hash, id) = *appended;
            let is_new = self.find_hashed(hash, self.member(id)).is_none();
            self.link(*appended);
            is_new
        })
    }

    /// Prefetches the records that lookups of `members` will read.
    pub fn prefetch<'a>(&self, members: impl Iterator<Item = &'a [u8]>) {
        if self.is_worth_prefetching() {
            self.prefetch_buckets(members.map(hash));
        }
    }

    /// Prefetches buckets and their first records in stages, so that the cache misses overlap.
    fn prefetch_buckets(&self, hashes: impl Iterator<Item = usize>) {
        let heads = hashes.map(|hash| match hash & (self.heads.len() - 1) {
            moved if moved < self.rehashed => &self.new_heads[hash & (self.new_heads.len() - 1)],
            bucket => &self.heads[bucket],
        });
        let heads = heads.inspect(|head| slabs::prefetch(std::ptr::from_ref(*head).cast()));
        let heads: SmallVec<&u32, BATCH> = heads.collect();
        let firsts = heads.iter().map(|head| **head).filter(|id| *id != 0);
        firsts.clone().for_each(|id| self.prefetch_record(id));
        let seconds = firsts.map(|id| self.next(id)).filter(|id| *id != 0);
        seconds.for_each(|id| self.prefetch_record(id));
    }

    /// Prefetches a record with a short member, which may straddle two cache lines.
    #[inline]
    pub fn prefetch_record(&self, id: u32) {
        let record = self.record(id).as_ptr();
        slabs::prefetch(record);
        slabs::prefetch(record.wrapping_add(HEAD + 12));
    }

    /// Returns whether the records are likely to be outside the CPU's caches.
    pub fn is_worth_prefetching(&self) -> bool {
        self.len >= PREFETCH_MEMBERS_MIN
    }

    fn add_large(&mut self, member: Box<[u8]>) -> u32 {
        self.large_bytes += member.len();
        if let Some(index) = self.free_large.pop() {
            self.large[index as usize] = member;
            return index;
        }
        self.large.push(member);
        u32::try_from(self.large.len() - 1).expect("fewer than 2^32 members")
    }

    /// Allocates `bytes` bytes for a record and returns its id.
    fn allocate(&mut self, bytes: usize) -> u32 {
        let size = bytes / UNIT;
        if let Some(&hole) = self.holes.get(size)
            && hole != 0
        {
            self.holes[size] = self.next(hole);
            self.dead -= size;
            return hole;
        }
        if self.filling == 0 || self.chunks[self.filling - 1].len() + bytes > CHUNK {
            self.filling = match self.free_chunks.pop() {
                Some(chunk) => chunk as usize,
                None => {
                    assert!(self.chunks.len() < CHUNKS_MAX, "member arena is full");
                    self.chunks.push(Part::default());
                    self.chunks.len()
                }
            };
        }
        let chunk = &mut *self.chunks[self.filling - 1];
        let at = chunk.len();
        if chunk.capacity() < at + bytes {
            // Grow in small steps, so that small sets waste little memory.
            let room = (at / 4).max(256).max(bytes).min(CHUNK - at);
            chunk.reserve_exact(room);
        }
        chunk.resize(at + bytes, 0);
        self.used += size;
        (self.filling as u32) << UNIT_BITS | (at / UNIT) as u32
    }

    /// Redirects the link to `id`, either a bucket head or a record's `next`, to `to`.
    fn relink(&mut self, hash: usize, id: u32, to: u32) {
        for old in [false, true] {
            let heads = if old {
                &mut self.heads
            } else {
                &mut self.new_heads
            };
            if heads.is_empty() {
                continue;
            }
            let bucket = hash & (heads.len() - 1);
            let mut at = heads[bucket];
            if at == id {
                heads[bucket] = to;
                return;
            }
            while at != 0 {
                let next = self.next(at);
                if next == id {
                    self.set_next(at, to);
                    return;
                }
                at = next;
            }
        }
        unreachable!("record is linked in its bucket");
    }

    pub fn remove(&mut self, id: u32) {
        self.relink(hash(self.member(id)), id, self.next(id));
        let record = self.record_mut(id);
        let (len, from) = payload(record);
        record[HEAD] |= 1;
        if len > INLINE_MAX {
            let index = u32_at(record, from);
            let member = std::mem::take(&mut self.large[index as usize]);
            self.large_bytes -= member.len();
            self.free_large.push(index);
        }
        let size = units(len, from);
        self.dead += size;
        if !self.moving.contains(&((id >> UNIT_BITS) as usize - 1)) {
            if self.holes.len() <= size {
                self.holes.resize(size + 1, 0);
            }
            self.set_next(id, self.holes[size]);
            self.holes[size] = id;
        }
        self.len -= 1;
        self.rehash_step();
        if !self.resizing() && self.heads.len() > BUCKETS_MIN && self.len * 8 < self.heads.len() {
            self.begin_resize(self.len.next_power_of_two().max(BUCKETS_MIN));
        }
        if self.moving.is_empty() && self.dead * 4 > self.used + DEAD_SLACK {
            self.moving = 0..self.chunks.len();
            self.moved_to = 0;
            // Do not allocate in chunks that are being evacuated.
            self.filling = 0;
            self.holes = Vec::new();
            self.free_chunks = Vec::new();
        }
    }

    /// Moves one record if compaction is in progress, and returns its old and new id. The old id
    /// stays readable until the next call.
    pub fn next_move(&mut self) -> Option<(u32, u32)> {
        for _ in 0..STEP_HOLES {
            if self.moving.is_empty() {
                return None;
            }
            let number = self.moving.start + 1;
            if self.moved_to * UNIT >= self.chunks[number - 1].len() {
                let emptied = std::mem::take(&mut self.chunks[number - 1]);
                self.used -= emptied.len() / UNIT;
                self.free_chunks.push(number as u32);
                self.moving.start += 1;
                self.moved_to = 0;
                continue;
            }
            let id = (number as u32) << UNIT_BITS | self.moved_to as u32;
            let record = self.record(id);
            let (len, from) = payload(record);
            let size = units(len, from);
            let hole = record[HEAD] & 1 != 0;
            self.moved_to += size;
            if hole {
                self.dead -= size;
                continue;
            }
            let mut copy = [0u8; HEAD + 2 + INLINE_MAX + UNIT];
            copy[..size * UNIT].copy_from_slice(&self.record(id)[..size * UNIT]);
            let new = self.allocate(size * UNIT);
            self.record_mut(new)[..size * UNIT].copy_from_slice(&copy[..size * UNIT]);
            self.relink(hash(self.member(id)), id, new);
            return Some((id, new));
        }
        None
    }

    /// Returns the size of the table that adding `more` members would allocate.
    #[inline]
    pub fn growth_bytes(&self, more: usize) -> usize {
        match self.len + more > self.heads.len() && !self.resizing() {
            true => 2 * size_of_val(&self.heads[..]),
            false => 0,
        }
    }

    fn begin_resize(&mut self, buckets: usize) {
        self.new_heads = vec![0; buckets];
        self.rehashed = 0;
    }

    fn prefetch_rehash(&self) {
        let head = |ahead| {
            self.heads
                .get(self.rehashed + ahead)
                .copied()
                .filter(|id| *id != 0)
        };
        let second = head(REHASH_AHEAD / 2).map(|id| self.next(id));
        let ids = [head(REHASH_AHEAD), second.filter(|id| *id != 0)];
        ids.into_iter()
            .flatten()
            .for_each(|id| self.prefetch_record(id));
    }

    /// Moves a few buckets if a resize is in progress.
    fn rehash_step(&mut self) {
        if !self.resizing() {
            return;
        }
        let (mut buckets, mut empty) = (STEP_BUCKETS, STEP_EMPTY);
        while self.rehashed < self.heads.len() && buckets > 0 && empty > 0 {
            self.prefetch_rehash();
            let mut id = std::mem::take(&mut self.heads[self.rehashed]);
            self.rehashed += 1;
            if id == 0 {
                empty -= 1;
                continue;
            }
            buckets -= 1;
            while id != 0 {
                let bucket = hash(self.member(id)) & (self.new_heads.len() - 1);
                let next = self.next(id);
                self.set_next(id, self.new_heads[bucket]);
                self.new_heads[bucket] = id;
                id = next;
            }
        }
        if self.rehashed == self.heads.len() {
            self.heads = std::mem::take(&mut self.new_heads);
            self.rehashed = 0;
        }
    }

    /// Reports the ids in the cursor's bucket. Returns the next cursor, or 0 when done.
    pub fn scan(&self, cursor: u64, mut report: impl FnMut(u32)) -> u64 {
        let mut emit = |mut id: u32| {
            while id != 0 {
                report(id);
                id = self.next(id);
            }
        };
        let advance = |v: u64, mask: u64| (v | !mask).reverse_bits().wrapping_add(1).reverse_bits();
        let mask = (self.heads.len() - 1) as u64;
        if !self.resizing() {
            emit(self.heads[(cursor & mask) as usize]);
            return advance(cursor, mask);
        }
        let (mut small, mut large) = (&self.heads, &self.new_heads);
        if small.len() > large.len() {
            std::mem::swap(&mut small, &mut large);
        }
        let (m0, m1) = ((small.len() - 1) as u64, (large.len() - 1) as u64);
        let mut v = cursor;
        emit(small[(v & m0) as usize]);
        loop {
            emit(large[(v & m1) as usize]);
            v = advance(v, m1);
            if v & (m0 ^ m1) == 0 {
                return v;
            }
        }
    }

    /// Returns a frozen copy, in which members can be read by id but not looked up.
    pub(super) fn freeze(&mut self, meter: &Meter) -> Self {
        Members {
            chunks: self.chunks.iter_mut().map(|it| it.share(meter)).collect(),
            large: self.large.freeze(meter),
            large_bytes: self.large_bytes,
            len: self.len,
            heads: Vec::new(),
            ..Members::default()
        }
    }

    /// Frees up to `n` allocations. Returns `true` if more remain. Afterwards `self` may only be
    /// discarded further or dropped.
    pub fn discard(&mut self, n: usize) -> bool {
        if self.large.discard(n) > 0 {
            return true;
        }
        self.chunks.truncate(self.chunks.len().saturating_sub(n));
        !self.chunks.is_empty()
    }

    /// Returns the approximate memory usage in bytes.
    pub fn memory(&self) -> usize {
        let chunks: usize = self.chunks.iter().map(|c| c.capacity() + 24).sum();
        let tables = self.heads.len() + self.new_heads.len() + self.holes.len();
        size_of::<Self>()
            + chunks
            + tables * 4
            + self.large_bytes
            + self.large.len() * size_of::<Box<[u8]>>()
    }
}

holdfast_heap::relocate!(Members {
    chunks,
    free_chunks,
    holes,
    large,
    free_large,
    heads,
    new_heads
});

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;
    use std::collections::{BTreeMap, BTreeSet};

    /// Checks the chunk contents and counters against the model.
    fn check(members: &Members, model: &BTreeMap<Vec<u8>, (u32, f64)>) {
        assert_eq!(members.len(), model.len());
        let (mut seen, mut live, mut dead) = (BTreeSet::new(), 0, 0);
        for (at, chunk) in members.chunks.iter().enumerate() {
            let done = if at == members.moving.start && !members.moving.is_empty() {
                members.moved_to
            } else {
                0
            };
            let mut unit = done;
            while unit * UNIT < chunk.len() {
                let id = (at as u32 + 1) << UNIT_BITS | unit as u32;
                let record = members.record(id);
                let (len, from) = payload(record);
                let size = units(len, from);
                if record[HEAD] & 1 == 0 {
                    assert!(seen.insert(id));
                    live += size;
                } else {
                    dead += size;
                }
                unit += size;
            }
            live += done;
        }
        assert_eq!((members.dead, members.used), (dead, live + dead));
        assert_eq!(seen, model.values().map(|(id, _)| *id).collect());
        for (member, (id, score)) in model {
            assert_eq!(members.find(member), Some(*id));
            assert_eq!(
                (members.member(*id), members.score(*id)),
                (&**member, *score)
            );
        }
        if members.moving.is_empty() {
            let bytes: usize = model.keys().map(|m| record_bytes(m)).sum();
            assert_eq!(members.bytes(), bytes);
        }
        let large: usize = model.keys().map(|m| m.len()).filter(|n| *n > 512).sum();
        assert_eq!(members.large_bytes, large);
    }

    #[test]
    fn behaves_as_a_map_through_growth_and_shrinking() {
        let mut rng = Rng::new(5);
        for (keys, rounds, long) in [(20_000, 120_000, 20), (2_000, 40_000, 700)] {
            let mut members = Members::default();
            let mut model: BTreeMap<Vec<u8>, (u32, f64)> = BTreeMap::new();
            let mut moves = 0;
            for round in 0..rounds {
                let n = rng.index(keys);
                // Member lengths vary, and shift over time.
                let mut member = format!("{n}").into_bytes();
                member.resize(member.len() + (n * 7 + round / 30_000) % long, b'x');
                let score = rng.index(100) as f64;
                let add = rng.index(10) < if round < rounds / 2 { 7 } else { 3 };
                if !add
                    && round % 8 != 0
                    && let Some((other, _)) = model.range(member.clone()..).next()
                {
                    member = other.clone();
                }
                match model.get(&member).copied() {
                    None if add => {
                        assert_eq!(members.find(&member), None);
                        let id = members.add(&member, score);
                        model.insert(member, (id, score));
                    }
                    Some((id, _)) if add => {
                        members.set_score(id, score);
                        model.insert(member, (id, score));
                    }
                    Some((id, _)) => {
                        members.remove(id);
                        model.remove(&member);
                    }
                    None => assert_eq!(members.find(&member), None),
                }
                if let Some((old, new)) = members.next_move() {
                    moves += 1;
                    assert_eq!(members.member(old), members.member(new));
                    let member = members.member(new).to_vec();
                    let known = model.get_mut(&member).unwrap();
                    assert_eq!(known.0, old);
                    known.0 = new;
                }
                if round % (rounds / 40) == 0 {
                    check(&members, &model);
                }
            }
            check(&members, &model);
            assert!(moves > 100, "{moves}");
            for (member, _) in std::mem::take(&mut model) {
                members.remove(members.find(&member).unwrap());
                for _ in 0..2 {
                    members.next_move();
                }
            }
            while members.next_move().is_some() || !members.moving.is_empty() {}
            assert!(members.used * UNIT < 2 * DEAD_SLACK * UNIT + CHUNK);
            assert!(members.memory() < 40_000, "{}", members.memory());
        }
    }

    #[test]
    fn scan_reports_all_stable_members() {
        for (before, after) in [(10u32, 4000u32), (4000, 10), (1000, 1000)] {
            let mut members = Members::default();
            for n in 0..before.max(10) {
                members.add(&n.to_le_bytes(), 0.0);
            }
            let (mut seen, mut cursor, mut next, mut oldest) =
                (BTreeSet::new(), 0, before.max(10), 10u32);
            loop {
                cursor = members.scan(cursor, |id| {
                    seen.insert(members.member(id).to_vec());
                });
                if cursor == 0 {
                    break;
                }
                // Resize during the scan. Members 0..10 are never removed.
                for _ in 0..40 {
                    if members.len() < after as usize {
                        members.add(&next.to_le_bytes(), 0.0);
                        next += 1;
                    } else if members.len() > after as usize && members.len() > 10 {
                        members.remove(members.find(&oldest.to_le_bytes()).unwrap());
                        oldest += 1;
                    }
                    members.next_move();
                }
            }
            for n in 0..10u32 {
                assert!(seen.contains(&n.to_le_bytes()[..]), "{before} {after} {n}");
            }
        }
    }
}
