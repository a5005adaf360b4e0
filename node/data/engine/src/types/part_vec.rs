//! A vector of elements that have allocations of their own, stored in [parts](super::part).

use std::ops::{Index, IndexMut};

use holdfast_heap::{Mover, Relocate};

use super::part::{HeapSize, Meter, Part};

/// Number of elements per part. More make freezing faster, and the first write to a part slower.
const PART_LEN: usize = 16;

/// All parts except the last are full, and none is empty.
#[derive(Clone, Debug)]
pub(super) struct PartVec<T: HeapSize>(Vec<Part<Vec<T>>>);

impl<T: HeapSize> PartVec<T> {
    pub fn new() -> Self {
        PartVec(Vec::new())
    }

    pub fn len(&self) -> usize {
        (self.0.last()).map_or(0, |last| (self.0.len() - 1) * PART_LEN + last.len())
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

    /// Drops the element at `at`, and moves the last element into its position.
    pub fn swap_remove(&mut self, at: usize) {
        let last = self.0.last_mut().and_then(|part| part.pop());
        self.0.pop_if(|part| part.is_empty());
        if at != self.len() {
            self[at] = last.expect("index out of bounds");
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

    pub fn freeze(&mut self, meter: &Meter) -> Self {
        PartVec(self.0.iter_mut().map(|it| it.share(meter)).collect())
    }
}

impl<T: HeapSize> Index<usize> for PartVec<T> {
    type Output = T;

    #[inline]
    fn index(&self, at: usize) -> &T {
        &self.0[at / PART_LEN][at % PART_LEN]
    }
}

impl<T: HeapSize> IndexMut<usize> for PartVec<T> {
    fn index_mut(&mut self, at: usize) -> &mut T {
        &mut self.0[at / PART_LEN][at % PART_LEN]
    }
}

impl<T: HeapSize + Relocate> Relocate for PartVec<T> {
    fn relocate(&mut self, mover: &mut Mover) {
        self.0.relocate(mover);
    }
}
