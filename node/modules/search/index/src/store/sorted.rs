//! A chunked sorted list. The caller supplies the ordering, so items can be ids of names that are
//! stored elsewhere.

use holdfast_heap::{Mover, Relocate};

/// Maximum number of items in a chunk.
const CHUNK: usize = 256;

/// Number of items by which a chunk's capacity grows.
const STEP: usize = 16;

#[derive(Default)]
pub(crate) struct Sorted<T> {
    /// No chunk is empty.
    chunks: Vec<Vec<T>>,
    len: usize,
}

/// A position in a [`Sorted`]: a chunk index and an index within that chunk, which may be one past
/// its end.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Position(usize, usize);

impl<T: Copy> Sorted<T> {
    /// Returns the position of the first item for which `is_before` is false.
    pub(crate) fn locate(&self, is_before: impl Fn(&T) -> bool) -> Position {
        let Some((_, earlier)) = self.chunks.split_last() else {
            return Position(0, 0);
        };
        let chunk = earlier.partition_point(|chunk| is_before(&chunk[chunk.len() - 1]));
        Position(chunk, self.chunks[chunk].partition_point(is_before))
    }

    pub(crate) fn insert(&mut self, Position(chunk, at): Position, item: T) {
        self.len += 1;
        // Start a new chunk instead of splitting, so that in-order insertion leaves full chunks.
        if self.chunks.is_empty() || at == CHUNK {
            return self.chunks.push(vec![item]);
        }
        let items = &mut self.chunks[chunk];
        if items.len() == items.capacity() {
            items.reserve_exact(STEP);
        }
        items.insert(at, item);
        if items.len() > CHUNK {
            let upper = items.split_off(CHUNK / 2);
            items.shrink_to_fit();
            self.chunks.insert(chunk + 1, upper);
        }
    }

    pub(crate) fn remove(&mut self, Position(chunk, at): Position) {
        self.len -= 1;
        let items = &mut self.chunks[chunk];
        items.remove(at);
        if items.capacity() - items.len() > 2 * STEP {
            items.shrink_to_fit();
        }
        let left = items.len();
        if left == 0 {
            self.chunks.remove(chunk);
        } else if chunk > 0 && self.chunks[chunk - 1].len() + left <= CHUNK / 2 {
            let items = self.chunks.remove(chunk);
            self.chunks[chunk - 1].reserve_exact(left);
            self.chunks[chunk - 1].extend(items);
        }
        if self.chunks.len() <= self.chunks.capacity() / 4 {
            self.chunks.shrink_to_fit();
        }
    }

    pub(crate) fn iter(&self, Position(chunk, at): Position) -> Items<'_, T> {
        match self.chunks.get(chunk..).unwrap_or_default() {
            [first, later @ ..] => Items {
                items: &first[at..],
                later,
            },
            [] => Items::default(),
        }
    }

    /// Estimates the number of items between two positions.
    pub(crate) fn estimate(&self, from: Position, to: Position) -> usize {
        match to.0.checked_sub(from.0) {
            None => 0,
            Some(0) => to.1.saturating_sub(from.1),
            Some(chunks) => {
                self.chunks[from.0].len() - from.1
                    + (chunks - 1) * self.len / self.chunks.len()
                    + to.1
            }
        }
    }

    pub(crate) fn memory(&self) -> usize {
        let spare = self.chunks.len() * STEP / 2;
        self.chunks.capacity() * size_of::<Vec<T>>() + (self.len + spare) * size_of::<T>()
    }
}

/// An iterator over a [`Sorted`], starting at a given position.
pub(crate) struct Items<'a, T> {
    items: &'a [T],
    later: &'a [Vec<T>],
}

impl<T> Default for Items<'_, T> {
    fn default() -> Self {
        Items {
            items: &[],
            later: &[],
        }
    }
}

impl<T> Items<'_, T> {
    /// Skips to the first item for which `is_before` is false. Uses galloping search, so short
    /// skips are cheap.
    pub(crate) fn skip_while_before(&mut self, is_before: impl Fn(&T) -> bool) {
        self.items = &self.items[gallop(self.items, &is_before)..];
        if self.items.is_empty() {
            let passed = gallop(self.later, |chunk| is_before(&chunk[chunk.len() - 1]));
            self.later = &self.later[passed..];
            if let Some(chunk) = self.later.split_off_first() {
                self.items = &chunk[gallop(chunk, &is_before)..];
            }
        }
    }
}

impl<'a, T> Iterator for Items<'a, T> {
    type Item = &'a T;

    #[inline]
    fn next(&mut self) -> Option<&'a T> {
        if self.items.is_empty() {
            self.items = self.later.split_off_first()?;
        }
        self.items.split_off_first()
    }
}

/// Equivalent to `partition_point`, but uses exponential search from the start of the slice.
fn gallop<T>(items: &[T], is_before: impl Fn(&T) -> bool) -> usize {
    let mut reach = 1;
    while items.get(reach - 1).is_some_and(&is_before) {
        reach *= 2;
    }
    reach / 2 + items[reach / 2..(reach - 1).min(items.len())].partition_point(is_before)
}

impl<T: Relocate> Relocate for Sorted<T> {
    fn relocate(&mut self, mover: &mut Mover) {
        mover.parts(&mut [&mut self.chunks]);
    }
}
