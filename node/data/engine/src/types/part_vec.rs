//! A vector of elements that have allocations of their own, stored in [parts](super::part).

use std::ops::{Index, IndexMut};

use holdfast_heap::{Mover, Relocate};

use super::part::{HeapSize, Meter, Part};

/// All parts except the last are full, and none is empty. Longer parts make freezing faster, and
/// the first write to a part slower.
#[derive(Clone, Debug)]
pub struct PartVec<T: HeapSize, const PART_LEN: usize = 16>(Vec<Part<Vec<T>>>);

impl<T: HeapSize, const PART_LEN: usize> Default for PartVec<T, PART_LEN> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: HeapSize, const PART_LEN: usize> PartVec<T, PART_LEN> {
    pub fn new() -> Self {
        PartVec(Vec::new())
    }

    pub fn len(&self) -> usize {
        (self.0.last()).map_or(0, |last| (self.0.len() - 1) * PART_LEN + last.len())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, at: usize) -> Option<&T> {
        self.0.get(at / PART_LEN)?.get(at % PART_LEN)
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().flat_map(|part| part.iter())
    }

    pub fn push(&mut self, element: T) {
        match self.0.last_mut() {
            Some(last) if last.len() < PART_LEN => last.push(element),
            Some(_) => self.0.push(vec![element].into()),
            None => self.0 = vec![vec![element].into()],
        }
    }

    /// Removes the element at `at`, and moves the last element into its position.
    pub fn swap_remove(&mut self, at: usize) -> T {
        let last = self.0.last_mut().and_then(|part| part.pop());
        self.0.pop_if(|part| part.is_empty());
        let last = last.expect("index out of bounds");
        match at == self.len() {
            true => last,
            false => std::mem::replace(&mut self[at], last),
        }
    }

    /// Frees up to `most` elements or shared parts, and returns their number.
    pub fn discard(&mut self, most: usize) -> usize {
        for freed in 0..most {
            match self.0.last_mut() {
                None => return freed,
                Some(last) if last.len() == 1 || last.is_shared() => _ = self.0.pop(),
                Some(last) => _ = last.pop(),
            }
        }
        most
    }

    /// Returns a copy that shares all parts, for a value whose memory the snapshot has reserved.
    pub fn share(&mut self) -> Self {
        self.freeze(&Meter::default())
    }

    pub(super) fn freeze(&mut self, meter: &Meter) -> Self {
        PartVec(self.0.iter_mut().map(|it| it.share(meter)).collect())
    }
}

impl<T: HeapSize, const PART_LEN: usize> Index<usize> for PartVec<T, PART_LEN> {
    type Output = T;

    #[inline]
    fn index(&self, at: usize) -> &T {
        &self.0[at / PART_LEN][at % PART_LEN]
    }
}

impl<T: HeapSize, const PART_LEN: usize> IndexMut<usize> for PartVec<T, PART_LEN> {
    fn index_mut(&mut self, at: usize) -> &mut T {
        &mut self.0[at / PART_LEN][at % PART_LEN]
    }
}

impl<T: HeapSize + Relocate, const PART_LEN: usize> Relocate for PartVec<T, PART_LEN> {
    fn relocate(&mut self, mover: &mut Mover) {
        self.0.relocate(mover);
    }
}
