//! Sets of hash slots stored as bitmaps.

use std::fmt;
use std::sync::Arc;

use crate::SlotRanges;

/// The number of hash slots in a cluster.
pub const SLOTS: u16 = 16384;

const WORDS: usize = SLOTS as usize / 64;

/// The size of a slot bitmap on the wire, in bytes.
pub const BITMAP_LEN: usize = SLOTS as usize / 8;

/// A set of hash slots, stored as a copy-on-write bitmap.
///
/// On the wire, slot `s` is bit `s & 7` of byte `s / 8`, which is bit `s & 63` of little-endian
/// word `s / 64`.
#[derive(Clone, PartialEq, Eq)]
pub struct SlotSet {
    words: Arc<[u64; WORDS]>,
}

impl Default for SlotSet {
    fn default() -> Self {
        Self::new()
    }
}

/// Returns `(word index, bit mask)` for each bitmap word that overlaps the slots `first..=last`.
fn run(first: u16, last: u16) -> impl Iterator<Item = (usize, u64)> {
    let last = last.min(SLOTS - 1);
    (first / 64..=last / 64).map(move |word| {
        let from = if word == first / 64 { first % 64 } else { 0 };
        let to = if word == last / 64 { last % 64 } else { 63 };
        (
            usize::from(word),
            (u64::MAX << from) & (u64::MAX >> (63 - to)),
        )
    })
}

impl SlotSet {
    pub fn new() -> SlotSet {
        SlotSet {
            words: Arc::new([0; WORDS]),
        }
    }

    /// Returns the set of all 16384 slots.
    pub fn full() -> SlotSet {
        SlotSet {
            words: Arc::new([u64::MAX; WORDS]),
        }
    }

    /// Creates a set from a bitmap in wire format.
    pub fn from_bitmap(bitmap: &[u8; BITMAP_LEN]) -> SlotSet {
        let mut words = [0; WORDS];
        for (word, bytes) in words.iter_mut().zip(bitmap.as_chunks::<8>().0) {
            *word = u64::from_le_bytes(*bytes);
        }
        SlotSet {
            words: Arc::new(words),
        }
    }

    /// Appends the bitmap in wire format.
    pub fn write_bitmap(&self, out: &mut Vec<u8>) {
        for word in self.words.iter() {
            out.extend_from_slice(&word.to_le_bytes());
        }
    }

    /// Compares the set with a bitmap in wire format, without allocating.
    pub fn equals_bitmap(&self, bitmap: &[u8; BITMAP_LEN]) -> bool {
        self.words
            .iter()
            .zip(bitmap.as_chunks::<8>().0)
            .all(|(word, bytes)| word.to_le_bytes() == *bytes)
    }

    /// Returns `true` if `slot` is in the set. Always `false` for 16384 and above.
    #[inline]
    pub fn contains(&self, slot: u16) -> bool {
        self.words
            .get(usize::from(slot / 64))
            .is_some_and(|word| word >> (slot & 63) & 1 == 1)
    }

    /// Returns `true` if all of `first..=last` are in the set. Numbers of 16384 and above are
    /// ignored.
    pub fn contains_run(&self, first: u16, last: u16) -> bool {
        run(first, last).all(|(word, bits)| self.words[word] & bits == bits)
    }

    /// Returns `true` if any of `first..=last` is in the set.
    pub fn intersects_run(&self, first: u16, last: u16) -> bool {
        run(first, last).any(|(word, bits)| self.words[word] & bits != 0)
    }

    /// Adds `slot` and returns `true` if it was not present. Numbers of 16384 and above are
    /// ignored.
    pub fn insert(&mut self, slot: u16) -> bool {
        let is_new = slot < SLOTS && !self.contains(slot);
        if is_new {
            Arc::make_mut(&mut self.words)[usize::from(slot / 64)] |= 1 << (slot & 63);
        }
        is_new
    }

    /// Removes `slot` and returns `true` if it was present.
    pub fn remove(&mut self, slot: u16) -> bool {
        let is_there = self.contains(slot);
        if is_there {
            Arc::make_mut(&mut self.words)[usize::from(slot / 64)] &= !(1 << (slot & 63));
        }
        is_there
    }

    /// Returns the number of slots in the set.
    pub fn len(&self) -> usize {
        self.words
            .iter()
            .map(|word| word.count_ones() as usize)
            .sum()
    }

    pub fn is_empty(&self) -> bool {
        self.words.iter().all(|word| *word == 0)
    }

    /// Removes all slots that are in `other`.
    pub fn subtract(&mut self, other: &SlotSet) {
        if self.intersects(other) {
            let words = Arc::make_mut(&mut self.words);
            for (word, other) in words.iter_mut().zip(other.words.iter()) {
                *word &= !other;
            }
        }
    }

    /// Adds all slots that are in `other`.
    pub fn extend(&mut self, other: &SlotSet) {
        let words = Arc::make_mut(&mut self.words);
        for (word, other) in words.iter_mut().zip(other.words.iter()) {
            *word |= other;
        }
    }

    /// Adds all slots in the given ranges.
    pub fn insert_all(&mut self, slots: &SlotRanges) {
        let words = Arc::make_mut(&mut self.words);
        for &(first, last) in slots.ranges() {
            run(first, last).for_each(|(word, bits)| words[word] |= bits);
        }
    }

    /// Removes all slots in the given ranges.
    pub fn remove_all(&mut self, slots: &SlotRanges) {
        let words = Arc::make_mut(&mut self.words);
        for &(first, last) in slots.ranges() {
            run(first, last).for_each(|(word, bits)| words[word] &= !bits);
        }
    }

    /// Returns the lowest of `slots` that is in the set.
    pub fn first_in(&self, slots: &SlotRanges) -> Option<u16> {
        slots.iter().find(|&slot| self.contains(slot))
    }

    /// Returns the lowest of `slots` that is not in the set.
    pub fn first_missing(&self, slots: &SlotRanges) -> Option<u16> {
        slots.iter().find(|&slot| !self.contains(slot))
    }

    /// Returns `true` if the two sets have a slot in common.
    pub fn intersects(&self, other: &SlotSet) -> bool {
        self.words
            .iter()
            .zip(other.words.iter())
            .any(|(a, b)| a & b != 0)
    }

    /// Iterates over the slots in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u16> + '_ {
        self.words.iter().enumerate().flat_map(|(index, word)| {
            let mut word = *word;
            std::iter::from_fn(move || {
                let bit = word.trailing_zeros();
                word &= word.wrapping_sub(1);
                (bit < 64).then(|| (index * 64) as u16 + bit as u16)
            })
        })
    }

    /// Iterates over the maximal inclusive ranges of consecutive slots, in ascending order.
    pub fn ranges(&self) -> impl Iterator<Item = (u16, u16)> + '_ {
        let mut end = 0;
        std::iter::from_fn(move || {
            let start = self.find(end, true)?;
            end = self.find(start, false).unwrap_or(SLOTS);
            Some((start, end - 1))
        })
    }

    /// Returns the first slot, starting at `from`, that is or is not a member.
    fn find(&self, from: u16, is_member: bool) -> Option<u16> {
        let mut mask = u64::MAX << (from % 64);
        for (index, word) in self.words.iter().enumerate().skip(usize::from(from / 64)) {
            let found = mask & if is_member { *word } else { !word };
            if found != 0 {
                return Some((index * 64) as u16 + found.trailing_zeros() as u16);
            }
            mask = u64::MAX;
        }
        None
    }

    /// Creates a set from inclusive ranges.
    pub fn from_ranges(ranges: impl IntoIterator<Item = (u16, u16)>) -> SlotSet {
        let mut words = [0; WORDS];
        for (start, end) in ranges {
            for (word, bits) in run(start, end) {
                words[word] |= bits;
            }
        }
        SlotSet {
            words: Arc::new(words),
        }
    }
}

impl FromIterator<u16> for SlotSet {
    fn from_iter<I: IntoIterator<Item = u16>>(slots: I) -> SlotSet {
        let mut set = SlotSet::new();
        for slot in slots {
            set.insert(slot);
        }
        set
    }
}

impl fmt::Debug for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.ranges()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_and_bitmap() {
        let set = SlotSet::from_ranges([(0, 0), (62, 130), (16383, 16383)]);
        assert_eq!(
            set.ranges().collect::<Vec<_>>(),
            [(0, 0), (62, 130), (16383, 16383)]
        );
        assert_eq!(set.len(), 71);
        let mut bitmap = Vec::new();
        set.write_bitmap(&mut bitmap);
        assert_eq!(bitmap[0], 1);
        assert_eq!(bitmap[2047], 0x80);
        let bitmap: [u8; BITMAP_LEN] = bitmap.try_into().unwrap();
        assert!(set.equals_bitmap(&bitmap));
        assert_eq!(SlotSet::from_bitmap(&bitmap), set);
        assert_eq!(SlotSet::full().ranges().collect::<Vec<_>>(), [(0, 16383)]);
        assert!(!set.contains(16384) && !set.clone().insert(16384));
    }

    #[test]
    fn runs_end_anywhere_in_a_word() {
        for first in 60..70 {
            for last in 60..200 {
                let one_by_one: SlotSet = (first..=last).collect();
                let mut set = SlotSet::from_ranges([(first, last)]);
                assert_eq!(set, one_by_one, "{first}-{last}");
                assert!(set.contains_run(first, last));
                assert_eq!(set.intersects_run(first, last), first <= last);
                if first <= last {
                    assert!(
                        !set.intersects_run(last + 1, 300) && !set.intersects_run(0, first - 1)
                    );
                    assert!(
                        !set.contains_run(first - 1, last) && !set.contains_run(first, last + 1)
                    );
                    set.remove(first.midpoint(last));
                    assert!(!set.contains_run(first, last));
                }
            }
        }
    }

    #[test]
    fn algebra() {
        let mut a = SlotSet::from_ranges([(0, 10)]);
        let b = SlotSet::from_ranges([(5, 20)]);
        assert!(a.intersects(&b));
        a.subtract(&b);
        assert_eq!(a, SlotSet::from_ranges([(0, 4)]));
        a.extend(&b);
        assert_eq!(a, SlotSet::from_ranges([(0, 20)]));
    }
}
