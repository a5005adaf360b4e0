//! Operations on the entries in a table's groups: lookup, prefetching, insertion, removal,
//! relocation and iteration.
//!
//! This module contains all of the table's `unsafe` code. See the parent module for the soundness
//! argument.

use super::growth::{CROWDED, RELIEF};
use super::{FILL_MAX, GROUP_MAX, GROW, Group, SEGMENT, SLOT, Table};
use crate::keyspace::due::NEVER;
use crate::keyspace::entry::Entry;
use crate::keyspace::hash::KeyHasher;
use crate::keyspace::slabs::{self, Slabs};
use holdfast_heap::Mover;
use std::mem::MaybeUninit;

/// A group shrinks when its unused capacity exceeds this many entries.
const SLACK_MAX: usize = 8;

const LANES: u64 = 0x0101_0101_0101_0101;

impl Group {
    /// Returns a pointer to the tag array.
    ///
    /// # Safety
    ///
    /// The group must have a nonzero capacity, and its slabs must be alive.
    #[inline]
    unsafe fn tags(self) -> *mut u8 {
        // SAFETY: the caller guarantees that the group owns a live allocation.
        unsafe { self.at.address() }
    }

    /// Returns a pointer to the entry array.
    ///
    /// # Safety
    ///
    /// See [`tags`](Self::tags).
    #[inline]
    unsafe fn entries(self) -> *mut Entry {
        // SAFETY: the entry array follows the `cap` tags within the same allocation.
        unsafe { self.at.address().add(self.cap).cast() }
    }
}

/// Compares the next 8 or 16 tags with `tag`. Returns a bitmask of the matches and the number of
/// bytes compared. The comparison may extend past the last tag, so the caller must ignore excess
/// bits.
///
/// # Safety
///
/// `tags` must point to a tag of a group whose allocation extends for at least `room` more bytes.
#[inline(always)]
unsafe fn equal_tags(tags: *const u8, room: usize, tag: u8) -> (u32, usize) {
    #[cfg(target_arch = "x86_64")]
    if room >= 16 {
        use std::arch::x86_64::{
            __m128i, _mm_cmpeq_epi8, _mm_loadu_si128, _mm_movemask_epi8, _mm_set1_epi8,
        };
        // SAFETY: at least 16 bytes are readable, and SSE2 is available on every x86-64 CPU.
        let equal = unsafe {
            let here = _mm_loadu_si128(tags.cast::<__m128i>());
            _mm_movemask_epi8(_mm_cmpeq_epi8(here, _mm_set1_epi8(tag as i8)))
        };
        return (equal as u32, 16);
    }
    debug_assert!(room >= 8);
    const LOW: u64 = 0x7f * LANES;
    // SAFETY: at least 8 bytes are readable, because the tags are followed by an entry array of
    // more than 8 bytes.
    let here = unsafe { tags.cast::<u64>().read_unaligned() };
    let x = here.to_le() ^ (LANES * u64::from(tag));
    // Set the high bit of each zero byte. This is exact because no carry crosses a byte boundary.
    let equal = !(((x & LOW) + LOW) | x | LOW);
    // Pack the eight high bits into one byte.
    let equal = (equal >> 7).wrapping_mul(0x0102_0408_1020_4080) >> 56;
    (equal as u32, 8)
}

#[inline]
fn tag_of(hash: u64) -> u8 {
    (hash >> 56) as u8
}

impl Table {
    /// Finds the entry with this hash that satisfies `is`. Returns its group index, its position in
    /// the group and a pointer to it.
    #[inline]
    fn position(
        &self,
        hash: u64,
        is: impl Fn(&Entry) -> bool,
    ) -> Option<(usize, usize, *mut Entry)> {
        let index = self.index(hash);
        let group = self.group(index);
        if group.len == 0 {
            return None;
        }
        let tag = tag_of(hash);
        // SAFETY: the group has `len` initialized tags and references in an allocation of
        // `cap × SLOT` bytes.
        unsafe {
            let (tags, entries) = (group.tags(), group.entries());
            let mut at = 0;
            while at < group.len {
                let (mut found, count) = equal_tags(tags.add(at), group.cap * SLOT - at, tag);
                while found != 0 {
                    let slot = at + found.trailing_zeros() as usize;
                    if slot >= group.len {
                        return None;
                    }
                    let entry = entries.add(slot);
                    if is(&*entry) {
                        return Some((index, slot, entry));
                    }
                    found &= found - 1;
                }
                at += count;
            }
        }
        None
    }

    /// Prefetch stage 1: the directory word for `hash`. Each later stage stalls on memory unless
    /// the previous one was issued early enough.
    #[inline]
    pub fn prefetch_word(&self, hash: u64) {
        let index = self.index(hash);
        slabs::prefetch((&raw const self.segments[index / SEGMENT][index % SEGMENT]).cast());
    }

    /// Prefetch stage 2: the group's tags and references.
    #[inline]
    pub fn prefetch_group(&self, hash: u64) {
        self.prefetch_group_at(self.index(hash));
    }

    /// Prefetches the groups that a scan visits after those of `cursor`.
    pub fn prefetch_after(&self, cursor: u64) {
        let (mask, split) = self.level();
        let at = next_cursor(cursor, mask) as usize & mask;
        self.prefetch_group_at(at);
        if at < split {
            self.prefetch_group_at(at + mask + 1);
        }
    }

    #[inline]
    fn prefetch_group_at(&self, index: usize) {
        let group = self.group(index);
        if group.len > 0 {
            // SAFETY: a non-empty group owns an allocation of this size.
            slabs::prefetch_lines(unsafe {
                std::slice::from_raw_parts(group.tags().cast::<MaybeUninit<u8>>(), group.cap * SLOT)
            });
        }
    }

    /// Prefetch stage 3: the first entry whose tag matches, which is most likely the right one.
    /// Returns its group index and position.
    #[inline]
    pub fn prefetch_entry(&self, hash: u64) -> Option<(usize, usize)> {
        let (index, slot, entry) = self.position(hash, |_| true)?;
        // SAFETY: `position` returned an entry of this table, which is borrowed.
        unsafe { (*entry).prefetch() };
        Some((index, slot))
    }

    /// Prefetch stage 4: the out-of-line value of the entry that is currently at this position.
    #[inline]
    pub fn prefetch_value(&self, index: usize, slot: usize) {
        if let Some(entry) = self.entries(index).get(slot) {
            entry.prefetch_value();
        }
    }

    /// Returns the entry with this hash that satisfies `is`.
    #[inline]
    pub fn find(&self, hash: u64, is: impl Fn(&Entry) -> bool) -> Option<&Entry> {
        let (_, _, entry) = self.position(hash, is)?;
        // SAFETY: `position` returned an entry of this table; the borrow of the table covers it.
        Some(unsafe { &*entry })
    }

    /// Like [`find`](Self::find), but mutable. The caller must not change the key.
    #[inline]
    pub fn find_mut(&mut self, hash: u64, is: impl Fn(&Entry) -> bool) -> Option<&mut Entry> {
        let (_, _, entry) = self.position(hash, is)?;
        // SAFETY: `position` returned an entry of this table, which is borrowed exclusively.
        Some(unsafe { &mut *entry })
    }

    /// Inserts an entry whose key must not be in the table yet, and returns a reference to it.
    pub fn insert(
        &mut self,
        hash: u64,
        entry: Entry,
        hasher: KeyHasher,
        slabs: &mut Slabs,
    ) -> &mut Entry {
        if self.salt == 0 {
            self.salt = slabs.next_salt();
        }
        self.used += 1;
        if self.used > self.groups * FILL_MAX {
            self.split(hasher, slabs);
        }
        let mut index = self.index(hash);
        if self.group(index).len >= CROWDED {
            self.relieve(hash, RELIEF, hasher, slabs);
            index = self.index(hash);
        }
        let until = entry.expire_at_ms();
        if until != NEVER {
            self.volatile += 1;
            self.due.get_or_insert_default().note(index, until);
        }
        let entry = self.push(index, tag_of(hash), entry, slabs);
        // SAFETY: `push` returned the location of the new entry, and the table is borrowed
        // exclusively.
        unsafe { &mut *entry }
    }

    /// Adds an entry to a group.
    pub(super) fn push(
        &mut self,
        index: usize,
        tag: u8,
        entry: Entry,
        slabs: &mut Slabs,
    ) -> *mut Entry {
        let mut group = self.group(index);
        if group.len == group.cap {
            let cap = match group.cap {
                0 if self.expected > 0 => self.share(index),
                cap => cap + GROW,
            };
            group = resize(group, cap, slabs);
        }
        // SAFETY: the group has capacity for one more entry.
        let place = unsafe {
            group.tags().add(group.len).write(tag);
            let place = group.entries().add(group.len);
            place.write(entry);
            place
        };
        group.len += 1;
        self.set_group(index, group);
        place
    }

    /// Removes the entry with this hash that satisfies `is`.
    pub fn remove(
        &mut self,
        hash: u64,
        is: impl Fn(&Entry) -> bool,
        slabs: &mut Slabs,
    ) -> Option<Entry> {
        let (index, slot, place) = self.position(hash, is)?;
        let mut group = self.group(index);
        group.len -= 1;
        // SAFETY: the removed entry is moved out to the caller, and the last entry is moved into
        // its position.
        let entry = unsafe {
            let entry = place.read();
            group
                .tags()
                .add(slot)
                .write(group.tags().add(group.len).read());
            place.write(group.entries().add(group.len).read());
            entry
        };
        if group.cap - group.len > SLACK_MAX {
            group = resize(group, group.len.next_multiple_of(GROW), slabs);
        }
        self.set_group(index, group);
        self.used -= 1;
        self.volatile -= usize::from(entry.expire_at_ms() != NEVER);
        self.shrink(slabs);
        Some(entry)
    }

    /// Passes all entries of a group to `taken` and frees the group's memory.
    pub(super) fn empty_group(
        &mut self,
        index: usize,
        slabs: &mut Slabs,
        mut taken: impl FnMut(u8, Entry),
    ) {
        let group = self.group(index);
        self.set_group(
            index,
            Group {
                len: 0,
                cap: 0,
                ..group
            },
        );
        if group.cap == 0 {
            return;
        }
        // SAFETY: the directory no longer references the group. Each entry is moved out exactly
        // once before the allocation is freed.
        unsafe {
            for slot in 0..group.len {
                taken(
                    group.tags().add(slot).read(),
                    group.entries().add(slot).read(),
                );
            }
            slabs.free(group.at, group.cap * SLOT);
        }
    }

    /// Moves the entries of group `old` that now hash to group `new`. Returns `false` if `old` has
    /// no allocation and therefore no entries.
    pub(super) fn divide(
        &mut self,
        old: usize,
        new: usize,
        hasher: KeyHasher,
        slabs: &mut Slabs,
    ) -> bool {
        let mut group = self.group(old);
        if group.cap == 0 {
            return false;
        }
        // SAFETY: only positions below `len` are accessed. An entry that is moved out is replaced
        // by the last entry.
        unsafe {
            for slot in 0..group.len {
                (*group.entries().add(slot)).prefetch();
            }
            let mut slot = 0;
            while slot < group.len {
                let place = group.entries().add(slot);
                if self.index(hasher.hash((*place).key())) == old {
                    slot += 1;
                    continue;
                }
                let (tag, entry) = (group.tags().add(slot).read(), place.read());
                group.len -= 1;
                group
                    .tags()
                    .add(slot)
                    .write(group.tags().add(group.len).read());
                place.write(group.entries().add(group.len).read());
                self.push(new, tag, entry, slabs);
            }
        }
        group = resize(group, group.len.next_multiple_of(GROW).max(GROW), slabs);
        self.set_group(old, group);
        true
    }

    /// Sets a key's expiry, where [`NEVER`] means none. Returns the previous expiry, or `None` if
    /// the key does not exist.
    pub fn set_expiry(
        &mut self,
        hash: u64,
        is: impl Fn(&Entry) -> bool,
        at_ms: u64,
        slabs: &mut Slabs,
    ) -> Option<u64> {
        let (index, _, entry) = self.position(hash, is)?;
        // SAFETY: `position` returned an entry of this table, which is borrowed exclusively.
        let entry = unsafe { &mut *entry };
        let old = entry.expire_at_ms();
        if old == at_ms {
            return Some(old);
        }
        entry.set_expire_at_ms(at_ms, slabs);
        self.volatile -= usize::from(old != NEVER);
        self.volatile += usize::from(at_ms != NEVER);
        // The group's deadline remains a lower bound if the expiry is postponed.
        if at_ms < old {
            self.due.get_or_insert_default().note(index, at_ms);
        }
        Some(old)
    }

    /// Returns the entries of a group, or none if the group does not exist.
    #[inline]
    pub fn entries(&self, index: usize) -> &[Entry] {
        let group = (index < self.groups).then(|| self.group(index));
        // SAFETY: a group has `len` initialized references, and the table stays borrowed.
        let of = |group: Group| unsafe { std::slice::from_raw_parts(group.entries(), group.len) };
        group.filter(|group| group.len > 0).map_or(&[], of)
    }

    fn each_raw(&self, index: usize, see: &mut dyn FnMut(*mut Entry)) {
        let group = self.group(index);
        if group.len == 0 {
            return;
        }
        // SAFETY: the group has `len` initialized references.
        unsafe {
            let entries = group.entries();
            for slot in 0..group.len {
                (*entries.add(slot)).prefetch();
            }
            for slot in 0..group.len {
                see(entries.add(slot));
            }
        }
    }

    fn scan_raw(&self, cursor: u64, see: &mut dyn FnMut(*mut Entry)) -> u64 {
        let (mask, split) = self.level();
        let at = cursor as usize & mask;
        self.each_raw(at, see);
        if at < split {
            self.each_raw(at + mask + 1, see);
        }
        next_cursor(cursor, mask)
    }

    /// Relocates the cursor's group, its entries and their values. Returns the next cursor as
    /// [`scan`](Self::scan) does.
    pub fn relocate_entries(&mut self, cursor: u64, slabs: &mut Slabs, mover: &mut Mover) -> u64 {
        let (mask, split) = self.level();
        let at = cursor as usize & mask;
        mover.each(1 + usize::from(at < split), |mover, half| {
            self.relocate_group(at + half * (mask + 1), slabs, mover);
        });
        next_cursor(cursor, mask)
    }

    fn relocate_group(&mut self, index: usize, slabs: &mut Slabs, mover: &mut Mover) {
        let mut group = self.group(index);
        if group.cap == 0 {
            return;
        }
        // SAFETY: the group owns its allocation, and is given the new one at once.
        unsafe {
            if mover.selects_at(group.at.address(), group.cap * SLOT) {
                group.at = slabs.move_piece(group.at);
                self.set_group(index, group);
            }
        }
        // SAFETY: the group has `len` initialized references, and the table is borrowed
        // exclusively.
        let entries = unsafe { std::slice::from_raw_parts_mut(group.entries(), group.len) };
        entries.iter().for_each(Entry::prefetch);
        mover.each(group.len, |mover, at| entries[at].relocate(slabs, mover));
    }

    /// Visits the entries of the cursor's group and returns the next cursor. A scan starts and ends
    /// with cursor 0. An entry that is present for the whole scan is visited at least once.
    pub fn scan(&self, cursor: u64, see: &mut dyn FnMut(&Entry)) -> u64 {
        // SAFETY: `scan_raw` yields entries of this table, which stays borrowed for the lifetime of
        // the reference.
        self.scan_raw(cursor, &mut |entry| see(unsafe { &*entry }))
    }

    /// Like [`scan`](Self::scan), but mutable. The callback must not change keys.
    pub fn scan_mut(&mut self, cursor: u64, see: &mut dyn FnMut(&mut Entry)) -> u64 {
        // SAFETY: as above; the table is borrowed exclusively and each entry is reported once.
        self.scan_raw(cursor, &mut |entry| see(unsafe { &mut *entry }))
    }

    pub fn for_each(&self, see: &mut dyn FnMut(&Entry)) {
        for index in 0..self.groups {
            self.entries(index).iter().for_each(Entry::prefetch);
            self.entries(index).iter().for_each(&mut *see);
        }
    }

    /// Returns a uniformly random entry by rejection sampling: picks a random position in a random
    /// group until the position is occupied.
    pub fn random(&self, rng: &mut crate::rng::Rng) -> Option<&Entry> {
        /// An upper bound on almost all group lengths. Entries of a longer group are slightly less
        /// likely to be picked.
        const DRAW: usize = 64;
        if self.used == 0 {
            return None;
        }
        loop {
            let entries = self.entries(rng.index(self.groups));
            if let Some(entry) = entries.get(rng.index(DRAW.max(entries.len()))) {
                return Some(entry);
            }
        }
    }
}

/// Increments the cursor in reverse bit order, so that the high bits of the mask change first.
fn next_cursor(cursor: u64, mask: usize) -> u64 {
    let next = (cursor | !(mask as u64)).reverse_bits().wrapping_add(1);
    next.reverse_bits()
}

/// Reallocates a group with capacity `cap`, which must be at least its length.
fn resize(group: Group, cap: usize, slabs: &mut Slabs) -> Group {
    let Group { at, len, cap: old } = group;
    assert!(
        len <= cap && cap <= GROUP_MAX,
        "{len} keys in one group: the key hash function is broken"
    );
    if cap == old {
        return group;
    }
    if cap == 0 {
        // SAFETY: the group is empty, and a capacity of 0 marks its reference as unused.
        unsafe { slabs.free(at, old * SLOT) };
        return Group { at, len, cap };
    }
    let new = Group {
        at: slabs.alloc(cap * SLOT),
        len,
        cap,
    };
    if old > 0 {
        // SAFETY: both allocations can hold `len` entries. The old one is not used again.
        unsafe {
            std::ptr::copy_nonoverlapping(group.tags(), new.tags(), len);
            std::ptr::copy_nonoverlapping(group.entries(), new.entries(), len);
            slabs.free(at, old * SLOT);
        }
    }
    new
}

impl Drop for Table {
    fn drop(&mut self) {
        if self.used == 0 {
            return;
        }
        for index in 0..self.groups {
            // SAFETY: each entry is visited once, and the table is not accessed again.
            self.each_raw(index, &mut |entry| unsafe { (*entry).drop_value() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

    #[test]
    fn equal_tags_handles_any_buffer_size() {
        let mut rng = Rng::new(5);
        for _ in 0..20_000 {
            let bytes: Vec<u8> = (0..8 + rng.index(30))
                .map(|_| [0, 1, 0x7f, 0x80, 0x81, 0xff][rng.index(6)])
                .collect();
            let tag = [0, 1, 0x7f, 0x80, 0xff, 9][rng.index(6)];
            // SAFETY: `bytes` is at least 8 bytes long and fully initialized.
            let (found, count) = unsafe { equal_tags(bytes.as_ptr(), bytes.len(), tag) };
            assert!(count == 8 || count == 16 && bytes.len() >= 16);
            let expect = (0..count).filter(|i| bytes[*i] == tag);
            assert_eq!(found, expect.map(|i| 1 << i).sum::<u32>(), "{bytes:?}");
        }
    }
}
