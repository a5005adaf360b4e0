//! A segment of a [`RecordTable`](super::record_table::RecordTable): up to a few thousand records
//! in one buffer, with a hash index over them.
//!
//! ```text
//! tags:   8 hash bits per slot, 0 if free      linear probing from the home slot (high hash bits)
//! slots:  offset of the slot's record in `data`
//! data:   record …
//!
//! inline: | head: varint(key length << 3 | flags) | (expiry u64 LE) | value length: varint | key | value |
//! large:  | head: flags only                      | (expiry u64 LE) | index into `large`: u32 LE         |
//! flags:  1 removed    2 has an expiry    4 stored in a separate allocation
//! ```
//!
//! A 12-byte field with a 12-byte value takes 26 bytes plus a 5-byte slot. The buffer is compacted
//! when removed records make up a quarter of it. The cost of every operation is bounded by the
//! segment size, which the table limits to a few hundred KiB.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use holdfast_heap::{Mover, Relocate};
use smallvec::SmallVec;

use super::part::{HeapSize, Meter, Part};
use super::part_vec::PartVec;
use crate::keyspace::due::NEVER;
use crate::keyspace::slabs::prefetch;

/// Minimum number of slots per segment.
const SLOTS_MIN: usize = 8;
/// Maximum number of slots per segment.
const SLOTS_MAX: usize = 4096;
/// Size of live record data above which a segment should be split.
const DATA_MAX: usize = 256 * 1024;
/// Probe distance above which a segment should be split. Long probes occur when keys are inserted
/// in another table's iteration order, because their hashes share a prefix.
const CROWDED: usize = SLOTS_MAX / 8;
/// Maximum combined record count for merging two segments. Low enough that probe distances in the
/// merged segment stay well below `CROWDED`, however similar the hashes are.
const MERGED_MAX: usize = CROWDED / 2;
/// Maximum combined key and value size of an inline record. Larger records get their own
/// allocation.
pub(super) const INLINE_MAX: usize = 1024;
/// Minimum size of a value that replies can share instead of copying it.
const SHARED_MIN: usize = 16 * 1024;
/// Bytes of removed records tolerated in addition to a quarter of the buffer before it is
/// compacted.
const DEAD_SLACK: usize = 128;

const REMOVED: u8 = 1;
const EXPIRES: u8 = 2;
const LARGE: u8 = 4;
const FLAG_BITS: u32 = 3;

/// Default hash factors, used if no secret is set. They are publicly known.
const PUBLIC: [u64; 3] = [
    0x9e37_79b9_7f4a_7c15,
    0xd6e8_feb8_6659_fd93,
    0xa076_1d64_78bd_642f,
];

/// The factors that will be fixed when the process computes its first hash.
static CHOSEN: Mutex<[u64; 3]> = Mutex::new(PUBLIC);

/// The hash factors in use. They never change, because existing records must remain findable.
static FACTORS: OnceLock<[u64; 3]> = OnceLock::new();

/// Sets secret factors for hashing members and fields, to prevent hash flooding: with known
/// factors, a client can choose members that all collide.
///
/// The last call before the first hash is computed wins. Later calls have no effect.
pub fn hash_with_secret(factors: [u64; 3]) {
    *CHOSEN.lock().unwrap_or_else(PoisonError::into_inner) = factors;
}

/// Identifies the factors, without fixing them if no hash has been computed yet.
pub(crate) fn factors_fingerprint() -> u64 {
    hash_by(
        &FACTORS.get().copied().unwrap_or_else(chosen),
        b"fingerprint",
    )
}

#[cold]
fn chosen() -> [u64; 3] {
    *CHOSEN.lock().unwrap_or_else(PoisonError::into_inner)
}

#[inline]
fn fold(a: u64, b: u64) -> u64 {
    let m = u128::from(a) * u128::from(b);
    m as u64 ^ (m >> 64) as u64
}

/// Hashes a record key. Given the same factors, the same sequence of operations yields the same
/// iteration order.
#[inline]
pub fn record_hash(key: &[u8]) -> u64 {
    hash_by(FACTORS.get_or_init(chosen), key)
}

#[inline]
fn hash_by(k: &[u64; 3], key: &[u8]) -> u64 {
    let mut h = k[0] ^ key.len() as u64;
    let mut rest = key;
    while let Some((block, tail)) = rest.split_first_chunk::<16>() {
        let (a, b) = block.split_at(8);
        h = fold(word(a) ^ h, word(b) ^ k[1]).wrapping_add(k[2]);
        rest = tail;
    }
    // Read the remaining 0 to 15 bytes as two words, which may overlap.
    let (a, b) = match rest.len() {
        8.. => (word(rest), word(&rest[rest.len() - 8..])),
        4.. => (half(rest), half(&rest[rest.len() - 4..])),
        1.. => (
            u64::from(rest[0]) << 8 | u64::from(rest[rest.len() / 2]),
            u64::from(rest[rest.len() - 1]),
        ),
        0 => (0, 0),
    };
    fold(fold(a ^ h ^ k[1], b ^ k[0]), h ^ k[2])
}

#[inline]
fn word(bytes: &[u8]) -> u64 {
    bytes.first_chunk().map_or(0, |b| u64::from_le_bytes(*b))
}

#[inline]
fn half(bytes: &[u8]) -> u64 {
    bytes
        .first_chunk()
        .map_or(0, |b| u64::from(u32::from_le_bytes(*b)))
}

/// A borrowed view of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The hash field or set member.
    pub key: &'a [u8],
    /// The value. Empty for set members.
    pub value: &'a [u8],
    /// Expiry time in Unix milliseconds, or `u64::MAX` for none.
    pub expire_at_ms: u64,
}

/// A record stored in its own allocation.
#[derive(Clone, Debug)]
struct Large {
    /// Offset in `data` of the stub that refers to this record.
    at: u32,
    key_len: u32,
    bytes: LargeBytes,
}

#[derive(Clone, Debug)]
enum LargeBytes {
    /// The key, followed by the value.
    Joined(Box<[u8]>),
    Shared(Box<SharedRecord>),
}
const _: () = assert!(size_of::<LargeBytes>() == size_of::<Box<[u8]>>());

/// A key, and a value that replies may share.
type SharedRecord = (Box<[u8]>, Arc<Vec<u8>>);

impl Large {
    #[inline]
    fn key_and_value(&self) -> (&[u8], &[u8]) {
        match &self.bytes {
            LargeBytes::Joined(bytes) => bytes.split_at(self.key_len as usize),
            LargeBytes::Shared(parts) => (&parts.0, &parts.1),
        }
    }
}

impl HeapSize for Large {
    fn heap_bytes(&self) -> usize {
        let (key, value) = self.key_and_value();
        key.len() + value.len()
    }
}

/// Offsets and lengths of a record's parts.
#[derive(Clone, Copy)]
struct Layout {
    flags: u8,
    /// Offset just after the head, where the expiry is stored if present.
    fields: usize,
    key: usize,
    key_len: usize,
    value_len: usize,
    end: usize,
}

/// A hash-indexed buffer of records. See the module documentation for the layout.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    tags: Box<[u8]>,
    slots: Box<[u32]>,
    data: Part<Vec<u8>>,
    large: PartVec<Large>,
    /// Bytes of removed records in `data`.
    dead: u32,
    count: u32,
    /// Number of high hash bits that all records in this segment share with `prefix`.
    pub depth: u32,
    /// The smallest hash that maps to this segment.
    pub prefix: u64,
}

#[inline]
fn tag(hash: u64) -> u8 {
    (hash as u8).max(1)
}

/// Returns the high bit of each byte of `word` that is zero.
#[inline]
fn zero_bytes(word: u64) -> u64 {
    const LOW: u64 = u64::from_le_bytes([0x7f; 8]);
    !(((word & LOW) + LOW) | word | LOW)
}

#[inline]
fn varint(data: &[u8], mut at: usize) -> (usize, usize) {
    let first = data[at];
    at += 1;
    if first < 0x80 {
        return (usize::from(first), at);
    }
    let mut n = usize::from(first & 0x7f);
    let mut shift = 7;
    loop {
        let b = data[at];
        at += 1;
        n |= usize::from(b & 0x7f) << shift;
        if b < 0x80 {
            return (n, at);
        }
        shift += 7;
    }
}

fn push_varint(data: &mut Vec<u8>, mut n: usize) {
    while n >= 0x80 {
        data.push(n as u8 | 0x80);
        n >>= 7;
    }
    data.push(n as u8);
}

impl Segment {
    /// Creates a segment with slots for `records` records, capped at the maximum segment size.
    pub fn with_capacity(depth: u32, prefix: u64, records: usize) -> Self {
        Segment::new(depth, prefix, slots_for(records.min(SLOTS_MAX / 2)))
    }

    fn new(depth: u32, prefix: u64, slots: usize) -> Self {
        Segment {
            tags: vec![0; slots].into(),
            slots: vec![0; slots].into(),
            data: Part::default(),
            large: PartVec::new(),
            dead: 0,
            count: 0,
            depth,
            prefix,
        }
    }

    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Returns log2 of the range of hashes that maps to one slot.
    #[inline]
    pub fn slot_shift(&self) -> u32 {
        64 - self.depth - self.tags.len().trailing_zeros()
    }

    #[inline]
    fn home(&self, hash: u64) -> usize {
        (hash >> self.slot_shift()) as usize & (self.tags.len() - 1)
    }

    #[inline(always)]
    fn layout(&self, at: usize) -> Layout {
        let (head, mut next) = varint(&self.data, at);
        let flags = head as u8 & ((1 << FLAG_BITS) - 1);
        let fields = next;
        if flags & EXPIRES != 0 {
            next += 8;
        }
        if flags & LARGE != 0 {
            return Layout {
                flags,
                fields,
                key: next,
                key_len: 0,
                value_len: 0,
                end: next + 4,
            };
        }
        let (value_len, key) = varint(&self.data, next);
        let key_len = head >> FLAG_BITS;
        Layout {
            flags,
            fields,
            key,
            key_len,
            value_len,
            end: key + key_len + value_len,
        }
    }

    #[inline]
    fn large_index(&self, l: &Layout) -> usize {
        half(&self.data[l.key..]) as usize
    }

    #[inline(always)]
    fn record_of(&self, l: &Layout) -> Record<'_> {
        let expire_at_ms = if l.flags & EXPIRES != 0 {
            word(&self.data[l.fields..])
        } else {
            NEVER
        };
        let (key, value) = if l.flags & LARGE != 0 {
            self.large[self.large_index(l)].key_and_value()
        } else {
            self.data[l.key..l.end].split_at(l.key_len)
        };
        Record {
            key,
            value,
            expire_at_ms,
        }
    }

    /// Returns `Ok` with the slot of `key`, or `Err` with the free slot where it would be inserted.
    #[inline]
    pub fn find(&self, hash: u64, key: &[u8]) -> Result<usize, usize> {
        prefetch(self.slots.as_ptr().wrapping_add(self.home(hash)).cast());
        self.probe(hash, |slot| self.get(slot).key == key)
    }

    /// Probes from the home slot of `hash`, eight tags at a time. Returns `Ok` with the first slot
    /// that has its tag and satisfies `is_wanted`, or `Err` with the first free slot.
    #[inline(always)]
    fn probe(&self, hash: u64, is_wanted: impl Fn(usize) -> bool) -> Result<usize, usize> {
        let (groups, home) = (self.tags.as_chunks::<8>().0, self.home(hash));
        let (mut group, mut probed) = (home / 8, u64::MAX << (home % 8 * 8));
        loop {
            let tags = u64::from_le_bytes(groups[group]);
            let first = |bits: u64| group * 8 + bits.trailing_zeros() as usize / 8;
            let free = zero_bytes(tags) & probed;
            let mut same = zero_bytes(tags ^ u64::from_le_bytes([tag(hash); 8]));
            same &= probed & free.wrapping_sub(1);
            while same != 0 {
                if is_wanted(first(same)) {
                    return Ok(first(same));
                }
                same &= same - 1;
            }
            if free != 0 {
                return Err(first(free));
            }
            (group, probed) = ((group + 1) & (groups.len() - 1), u64::MAX);
        }
    }

    /// Returns the probe distance of a record from its home slot.
    #[cfg(test)]
    pub fn distance(&self, hash: u64, key: &[u8]) -> usize {
        let slot = self.find(hash, key).expect("a record that is there");
        slot.wrapping_sub(self.home(hash)) & (self.tags.len() - 1)
    }

    /// Returns the record in an occupied slot.
    #[inline(always)]
    pub fn get(&self, slot: usize) -> Record<'_> {
        self.record_of(&self.layout(self.slots[slot] as usize))
    }

    /// Returns the value of the record in an occupied slot, if it can be shared.
    pub fn shared_value(&self, slot: usize) -> Option<&Arc<Vec<u8>>> {
        let l = self.layout(self.slots[slot] as usize);
        match (l.flags & LARGE != 0).then(|| &self.large[self.large_index(&l)].bytes)? {
            LargeBytes::Joined(_) => None,
            LargeBytes::Shared(parts) => Some(&parts.1),
        }
    }

    /// Returns the record in `slot`, or `None` if the slot is free. Used for random sampling.
    pub fn at_slot(&self, slot: usize) -> Option<Record<'_>> {
        (self.tags[slot] != 0).then(|| self.get(slot))
    }

    pub fn slots_len(&self) -> usize {
        self.tags.len()
    }

    /// Returns the first live record at or after offset `at`, and the offset that follows it. `at`
    /// must be a record boundary.
    #[inline(always)]
    pub fn walk(&self, mut at: usize) -> Option<(Record<'_>, usize)> {
        while at < self.data.len() {
            let l = self.layout(at);
            if l.flags & REMOVED == 0 {
                return Some((self.record_of(&l), l.end));
            }
            at = l.end;
        }
        None
    }

    /// Calls `report` with the hash and record of each record whose hash is in `[from, to]`. `from`
    /// must map to this segment.
    pub fn range<'a>(&'a self, from: u64, to: u64, mut report: impl FnMut(u64, Record<'a>)) {
        let mask = self.tags.len() - 1;
        let first = self.home(from);
        // Every record whose home slot is in the range lies before the first free slot at or after
        // the end of the range.
        let span = ((to >> self.slot_shift()) - (from >> self.slot_shift())) as usize;
        for i in 0..self.tags.len() {
            let slot = (first + i) & mask;
            if self.tags[slot] == 0 {
                if i >= span {
                    break;
                }
                continue;
            }
            let record = self.get(slot);
            let hash = record_hash(record.key);
            if (from..=to).contains(&hash) {
                report(hash, record);
            }
        }
    }

    /// Returns `true` if the segment should be split before inserting a record into slot `free`.
    #[inline]
    pub fn is_full(&self, hash: u64, free: usize) -> bool {
        (self.count as usize + 1) * 8 > SLOTS_MAX * 7
            || self.data.len() - self.dead as usize > DATA_MAX
            || free.wrapping_sub(self.home(hash)) & (self.tags.len() - 1) > CROWDED
    }

    /// Returns `true` if this segment and its sibling are small enough to be merged.
    pub fn fits_with(&self, other: &Segment) -> bool {
        self.depth == other.depth
            && (self.count + other.count) as usize <= MERGED_MAX
            && self.data.len() + other.data.len() <= DATA_MAX / 4
    }

    /// Inserts a record into the slot `free` that [`find`](Self::find) returned for its key.
    pub fn insert(
        &mut self,
        (hash, mut free): (u64, usize),
        key: &[u8],
        value: &[u8],
        expire_at_ms: u64,
    ) {
        if (self.count as usize + 1) * 8 > self.tags.len() * 7 {
            self.rebuild(self.tags.len() * 2);
            free = self.free_slot(hash);
        }
        self.slots[free] = self.append(key, value, expire_at_ms);
        self.tags[free] = tag(hash);
        self.count += 1;
    }

    /// Replaces the separate allocation of the record in `slot` by one with the same key.
    pub fn replace_large(&mut self, slot: usize, bytes: Box<[u8]>) {
        let index = self.large_index(&self.layout(self.slots[slot] as usize));
        self.large[index].bytes = LargeBytes::Joined(bytes);
    }

    /// Returns the slot into which a record with `hash` would be inserted.
    #[inline]
    pub fn free_slot(&self, hash: u64) -> usize {
        self.probe(hash, |_| false).unwrap_or_else(|free| free)
    }

    fn link(&mut self, hash: u64, at: u32) {
        let slot = self.free_slot(hash);
        self.tags[slot] = tag(hash);
        self.slots[slot] = at;
    }

    /// Reserves `more` additional bytes. Grows by only an eighth to limit unused capacity.
    fn reserve(&mut self, more: usize) {
        let len = self.data.len();
        if self.data.capacity() - len < more {
            let grown = (len + more).max(len + len / 8 + 32);
            self.data.reserve_exact(grown.next_multiple_of(16) - len);
        }
    }

    /// Reserves the bytes that these keys and values take without an expiry, up to a limit.
    pub fn reserve_for(&mut self, records: &[[&[u8]; 2]]) {
        let sizes = records
            .iter()
            .map(|[key, value]| match key.len() + value.len() {
                n @ ..=INLINE_MAX => {
                    n + 2 + usize::from(key.len() > 15) + usize::from(value.len() > 127)
                }
                _ => 5,
            });
        self.reserve(sizes.sum::<usize>().min(DATA_MAX) + 16);
    }

    fn append(&mut self, key: &[u8], value: &[u8], expire_at_ms: u64) -> u32 {
        let at = u32::try_from(self.data.len()).expect("a segment is below 4 GiB");
        let expires = expire_at_ms != NEVER;
        let flags = if expires { EXPIRES } else { 0 };
        let large = key.len() + value.len() > INLINE_MAX || self.data.len() > u32::MAX as usize / 2;
        if large {
            self.append_link(self.large.len(), expire_at_ms);
            let bytes = match value.len() {
                ..SHARED_MIN => LargeBytes::Joined([key, value].concat().into()),
                _ => LargeBytes::Shared(Box::new((key.into(), Arc::new(value.to_vec())))),
            };
            self.large.push(Large {
                at,
                key_len: u32::try_from(key.len()).expect("a key is below 4 GiB"),
                bytes,
            });
        } else {
            self.reserve(key.len() + value.len() + 16);
            push_varint(&mut self.data, key.len() << FLAG_BITS | usize::from(flags));
            if expires {
                self.data.extend_from_slice(&expire_at_ms.to_le_bytes());
            }
            push_varint(&mut self.data, value.len());
            self.data.extend_from_slice(key);
            self.data.extend_from_slice(value);
        }
        at
    }

    /// Appends a link to the large record at `index`.
    fn append_link(&mut self, index: usize, expire_at_ms: u64) {
        self.reserve(16);
        if expire_at_ms == NEVER {
            self.data.push(LARGE);
        } else {
            self.data.push(LARGE | EXPIRES);
            self.data.extend_from_slice(&expire_at_ms.to_le_bytes());
        }
        self.data.extend_from_slice(&(index as u32).to_le_bytes());
    }

    /// Marks a record as removed.
    fn mark_removed(&mut self, at: usize) {
        let l = self.layout(at);
        if l.flags & LARGE != 0 {
            let index = self.large_index(&l);
            self.large.swap_remove(index);
            if let Some(moved) = self.large.get(index) {
                let link = self.layout(moved.at as usize).key;
                self.data[link..link + 4].copy_from_slice(&(index as u32).to_le_bytes());
            }
        }
        self.data[at] |= REMOVED;
        self.dead += (l.end - at) as u32;
    }

    /// Replaces the value and expiry of the record in `slot`.
    pub fn update(&mut self, slot: usize, value: &[u8], expire_at_ms: u64) {
        let at = self.slots[slot] as usize;
        let l = self.layout(at);
        let expires = expire_at_ms != NEVER;
        let same_shape = expires == (l.flags & EXPIRES != 0);
        if same_shape && l.flags & LARGE == 0 && l.value_len == value.len() {
            self.data[l.end - value.len()..l.end].copy_from_slice(value);
            if expires {
                self.data[l.fields..l.fields + 8].copy_from_slice(&expire_at_ms.to_le_bytes());
            }
            return;
        }
        let key = SmallVec::<u8, 64>::from(self.record_of(&l).key);
        self.mark_removed(at);
        if self.wasteful() {
            // Unlink first, so that the slot does not point to data that compaction removes.
            let hash = record_hash(&key);
            self.unlink(slot);
            self.count -= 1;
            self.rebuild(self.tags.len());
            self.insert((hash, self.free_slot(hash)), &key, value, expire_at_ms);
        } else {
            self.slots[slot] = self.append(&key, value, expire_at_ms);
        }
    }

    /// Sets the expiry of the record in `slot`.
    pub fn set_expiry(&mut self, slot: usize, expire_at_ms: u64) {
        let l = self.layout(self.slots[slot] as usize);
        if expire_at_ms != NEVER && l.flags & EXPIRES != 0 {
            self.data[l.fields..l.fields + 8].copy_from_slice(&expire_at_ms.to_le_bytes());
            return;
        }
        if l.flags & LARGE == 0 {
            let value = self.record_of(&l).value.to_vec();
            return self.update(slot, &value, expire_at_ms);
        }
        // Replace only the link to a large record, which may not fit into memory twice.
        let (old, index) = (self.slots[slot] as usize, self.large_index(&l));
        self.data[old] |= REMOVED;
        self.dead += (l.end - old) as u32;
        let at = u32::try_from(self.data.len()).expect("a segment is below 4 GiB");
        self.append_link(index, expire_at_ms);
        (self.large[index].at, self.slots[slot]) = (at, at);
        if self.wasteful() {
            self.rebuild(self.tags.len());
        }
    }

    fn wasteful(&self) -> bool {
        self.dead as usize > self.data.len() / 4 + DEAD_SLACK
    }

    /// Frees a slot using backward-shift deletion.
    fn unlink(&mut self, slot: usize) {
        let mask = self.tags.len() - 1;
        let mut hole = slot;
        let mut next = (slot + 1) & mask;
        while self.tags[next] != 0 {
            let home = self.home(record_hash(self.get(next).key));
            if (next.wrapping_sub(home) & mask) >= (next.wrapping_sub(hole) & mask) {
                self.tags[hole] = self.tags[next];
                self.slots[hole] = self.slots[next];
                hole = next;
            }
            next = (next + 1) & mask;
        }
        self.tags[hole] = 0;
    }

    /// Removes the record in `slot`.
    pub fn remove(&mut self, slot: usize) {
        let at = self.slots[slot] as usize;
        self.unlink(slot);
        self.mark_removed(at);
        self.count -= 1;
        let sparse = self.tags.len() > SLOTS_MIN && (self.count as usize) * 8 < self.tags.len();
        if sparse {
            self.rebuild(slots_for(self.count as usize));
        } else if self.wasteful() {
            self.rebuild(self.tags.len());
        }
    }

    /// Compacts the buffer and rebuilds the index with `slots` slots.
    fn rebuild(&mut self, slots: usize) {
        if self.dead > 0 {
            let live = self.data.len() - self.dead as usize;
            let room = live + if self.count > 0 { live / 8 + 32 } else { 0 };
            let mut data = Vec::with_capacity(room.next_multiple_of(16));
            let mut at = 0;
            while at < self.data.len() {
                let l = self.layout(at);
                if l.flags & REMOVED == 0 {
                    if l.flags & LARGE != 0 {
                        let index = self.large_index(&l);
                        self.large[index].at = data.len() as u32;
                    }
                    data.extend_from_slice(&self.data[at..l.end]);
                }
                at = l.end;
            }
            self.data = data.into();
            self.dead = 0;
        }
        if self.tags.len() == slots {
            self.tags.fill(0);
        } else {
            self.tags = vec![0; slots].into();
            self.slots = vec![0; slots].into();
        }
        let mut at = 0;
        while at < self.data.len() {
            let l = self.layout(at);
            let hash = record_hash(self.record_of(&l).key);
            self.link(hash, at as u32);
            at = l.end;
        }
    }

    /// Moves the record at offset `at` of `from` to the end of the buffer, without linking it.
    /// Returns its new offset.
    fn adopt(&mut self, from: &mut Segment, at: usize, l: &Layout) -> u32 {
        let to = self.data.len();
        self.reserve(l.end - at);
        self.data.extend_from_slice(&from.data[at..l.end]);
        if l.flags & LARGE != 0 {
            let (index, link) = (from.large_index(l), to + (l.key - at));
            let large = &mut from.large[index];
            self.data[link..link + 4].copy_from_slice(&(self.large.len() as u32).to_le_bytes());
            self.large.push(Large {
                at: to as u32,
                key_len: large.key_len,
                bytes: std::mem::replace(&mut large.bytes, LargeBytes::Joined(Box::default())),
            });
        }
        self.count += 1;
        to as u32
    }

    /// Moves all records of `from` into this segment. `depth` and `prefix` must already cover both
    /// segments.
    pub fn absorb(&mut self, from: &mut Segment) {
        let mut at = 0;
        while at < from.data.len() {
            let l = from.layout(at);
            if l.flags & REMOVED == 0 {
                self.adopt(from, at, &l);
            }
            at = l.end;
        }
        self.rebuild(slots_for(self.count as usize));
    }

    /// Splits on the next hash bit. Keeps the lower half and returns the upper half.
    pub fn split(&mut self) -> Segment {
        let bit = 1u64 << (63 - self.depth);
        // Size both halves first, so that neither has to grow while it is filled.
        let (mut bytes, mut counts) = ([0usize; 2], [0usize; 2]);
        let mut records = Vec::with_capacity(self.len());
        let mut at = 0;
        while at < self.data.len() {
            let l = self.layout(at);
            if l.flags & REMOVED == 0 {
                let hash = record_hash(self.record_of(&l).key);
                let side = usize::from(hash & bit != 0);
                bytes[side] += l.end - at;
                counts[side] += 1;
                records.push((at, hash));
            }
            at = l.end;
        }
        let mut halves = [0, 1].map(|side| {
            let prefix = self.prefix | (bit * side as u64);
            let mut half = Segment::new(self.depth + 1, prefix, slots_for(counts[side]));
            half.reserve(bytes[side] + bytes[side] / 8 + 32);
            half
        });
        for (at, hash) in records {
            let (half, l) = (&mut halves[usize::from(hash & bit != 0)], self.layout(at));
            let to = half.adopt(self, at, &l);
            half.link(hash, to);
        }
        let [low, high] = halves;
        *self = low;
        high
    }

    /// Frees up to `most` large records and returns the number freed. Afterwards the segment may
    /// only be discarded further or dropped.
    pub fn discard(&mut self, most: usize) -> usize {
        self.large.discard(most)
    }

    /// Returns a frozen copy, which supports only [`walk`](Self::walk).
    pub fn freeze(&mut self, meter: &Meter) -> Self {
        Segment {
            tags: Box::default(),
            slots: Box::default(),
            data: self.data.share(meter),
            large: self.large.freeze(meter),
            ..*self
        }
    }

    /// Returns the memory usage in bytes. Excludes spare capacity and removed records, which a copy
    /// of the value would not have.
    pub fn memory(&self) -> usize {
        self.tags.len() * 5 + self.data.len() - self.dead as usize
            + self.large.len() * size_of::<Large>()
            + self.large.iter().map(Large::heap_bytes).sum::<usize>()
    }
}

/// Returns the smallest number of slots that holds `records` records at a load factor of at most
/// 7/8.
fn slots_for(records: usize) -> usize {
    let mut slots = SLOTS_MIN;
    while records * 8 > slots * 7 {
        slots *= 2;
    }
    slots
}

holdfast_heap::relocate! {
    Segment { tags, slots, data, large }
    Large { bytes }
}

impl Relocate for LargeBytes {
    fn relocate(&mut self, mover: &mut Mover) {
        match self {
            LargeBytes::Joined(it) => it.relocate(mover),
            LargeBytes::Shared(it) => it.relocate(mover),
        }
    }
}

#[cfg(test)]
mod tests;
