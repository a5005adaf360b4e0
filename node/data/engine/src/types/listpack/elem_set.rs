//! A temporary hash set of borrowed elements, with which a command searches for many elements in
//! linear time.

use smallvec::SmallVec;

use super::Elem;
use crate::types::record_segment::record_hash;

/// Elements numbered in insertion order. An integer equals its decimal text.
pub(crate) struct ElemSet<'a> {
    /// An open-addressing table that is at most half full. A slot holds 32 hash bits above the
    /// element's number plus one, or 0 if it is free.
    slots: SmallVec<u64, 32>,
    elements: SmallVec<Elem<'a>, 8>,
}

impl<'a> ElemSet<'a> {
    /// Number of searches from which building a set is faster than searching a listpack each time.
    pub const SEARCHES_MIN: usize = 4;

    pub fn with_capacity(capacity: usize) -> Self {
        // Small tables get more spare slots, which avoid mispredicted branches.
        let slots = (capacity + capacity.clamp(4, 256)) * 2;
        ElemSet {
            slots: smallvec::from_elem(0, slots.next_power_of_two()),
            elements: SmallVec::with_capacity(capacity),
        }
    }

    pub fn len(&self) -> usize {
        self.elements.len()
    }

    /// Returns the elements in insertion order.
    pub fn as_slice(&self) -> &[Elem<'a>] {
        &self.elements
    }

    /// Returns the number of a canonical element, or `Err` with a free slot and its hash bits.
    #[inline(always)]
    fn find(&self, element: Elem<'_>) -> Result<usize, (usize, u64)> {
        let hash = match element {
            Elem::Str(s) => record_hash(s),
            Elem::Int(v) => record_hash(&v.to_le_bytes()),
        };
        let (slots, mask) = (&*self.slots, self.slots.len() - 1);
        let mut at = hash as usize & mask;
        while slots[at] != 0 {
            let number = slots[at] as u32 as usize - 1;
            if slots[at] >> 32 == hash >> 32 && self.elements[number] == element {
                return Ok(number);
            }
            at = (at + 1) & mask;
        }
        Err((at, hash >> 32 << 32))
    }

    #[inline]
    pub fn number_of(&self, element: Elem<'_>) -> Option<usize> {
        self.find(element.canonical()).ok()
    }

    /// Returns the number of `element`, which is inserted if it is new.
    #[inline]
    pub fn number(&mut self, element: Elem<'a>) -> usize {
        if self.len() * 2 == self.slots.len() {
            self.grow();
        }
        let element = element.canonical();
        self.find(element).unwrap_or_else(|(at, hash)| {
            self.elements.push(element);
            self.slots[at] = hash | self.len() as u64;
            self.len() - 1
        })
    }

    /// Inserts `element`. Returns `true` if it was not present.
    #[inline]
    pub fn insert(&mut self, element: Elem<'a>) -> bool {
        self.len() == self.number(element)
    }

    #[cold]
    fn grow(&mut self) {
        let old = std::mem::replace(self, Self::with_capacity(self.len() * 2));
        self.extend(old.elements);
    }

    pub fn extend(&mut self, elements: impl IntoIterator<Item = Elem<'a>>) {
        for element in elements {
            self.insert(element);
        }
    }
}
