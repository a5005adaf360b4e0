//! A growable bit set of small integers.

use super::END;

#[derive(Clone, Debug, Default)]
pub(crate) struct Bits(Vec<u64>);

impl Bits {
    /// Creates an empty set with capacity for the numbers below `end`.
    pub(crate) fn below(end: usize) -> Bits {
        Bits(vec![0; end.div_ceil(64)])
    }

    #[inline]
    pub(crate) fn has(&self, number: u32) -> bool {
        self.0
            .get(number as usize / 64)
            .is_some_and(|word| word >> (number % 64) & 1 == 1)
    }

    #[inline]
    pub(crate) fn insert(&mut self, number: u32) {
        let at = number as usize / 64;
        if at >= self.0.len() {
            self.0.resize(at + 1, 0);
        }
        self.0[at] |= 1 << (number % 64);
    }

    pub(crate) fn remove(&mut self, number: u32) {
        if let Some(word) = self.0.get_mut(number as usize / 64) {
            *word &= !(1 << (number % 64));
        }
        while self.0.pop_if(|word| *word == 0).is_some() {}
        if self.0.len() <= self.0.capacity() / 4 {
            self.0.shrink_to_fit();
        }
    }

    /// Intersects this set with `other`, which must have the same capacity.
    pub(crate) fn intersect(&mut self, other: &Bits) {
        (self.0.iter_mut().zip(&other.0)).for_each(|(own, other)| *own &= other);
    }

    /// Returns the first member at or after `from`, or [`END`].
    #[inline]
    pub(crate) fn next(&self, from: u32) -> u32 {
        let mut at = from as usize / 64;
        let mut wanted = u64::MAX << (from % 64);
        while let Some(word) = self.0.get(at) {
            if word & wanted != 0 {
                return at as u32 * 64 + (word & wanted).trailing_zeros();
            }
            (at, wanted) = (at + 1, u64::MAX);
        }
        END
    }

    pub(crate) fn iter(&self, mut from: u32) -> impl Iterator<Item = u32> {
        std::iter::from_fn(move || {
            let member = self.next(from);
            from = member.checked_add(1)?;
            Some(member)
        })
    }

    /// Returns the word that holds the bits of the 64 numbers starting at `at * 64`.
    pub(crate) fn word(&self, at: usize) -> u64 {
        self.0.get(at).copied().unwrap_or(0)
    }

    pub(crate) fn count(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Returns an exclusive upper bound of the members.
    pub(crate) fn end(&self) -> usize {
        self.0.len() * 64
    }

    pub(crate) fn memory(&self) -> usize {
        self.0.capacity() * size_of::<u64>()
    }
}

holdfast_heap::relocate!(Bits { 0 });
