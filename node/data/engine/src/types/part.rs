//! The parts of a large collection, which it can share with a frozen copy of itself.
//!
//! Freezing a collection shares its parts instead of copying them. A shared part is immutable, and
//! mutable access first replaces it with a private copy. No command can therefore change a frozen
//! copy. A part that was never shared costs one branch, and no memory or atomic operation.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use holdfast_heap::{Mover, Relocate};

/// Approximate size of a [`Block`] with its reference counts, and of a frozen copy's handle to it.
const BLOCK_BYTES: usize = 64;
const HANDLE_BYTES: usize = 24;
/// The memory that sharing one part takes.
pub(crate) const SHARING_BYTES: usize = BLOCK_BYTES + HANDLE_BYTES;

/// Measures the memory that freezing adds. Each block holds one clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Meter(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    old_bytes: AtomicUsize,
    frozen_handles: AtomicUsize,
    reserved_bytes: AtomicUsize,
}

/// Counts towards [`Meter::bytes`], and as one frozen part, until it is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    meter: Meter,
    bytes: usize,
    bytes_max: usize,
    is_sealed: bool,
}

impl Reservation {
    /// Fixes the size at its limit.
    pub fn seal(&mut self) {
        self.grow(isize::MAX);
        self.is_sealed = true;
    }

    /// Changes the size within its limit, unless it is sealed.
    pub fn grow(&mut self, bytes: isize) {
        if self.is_sealed {
            return;
        }
        let bytes = self.bytes.saturating_add_signed(bytes).min(self.bytes_max);
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes));
        self.meter.0.reserved_bytes.fetch_add(change, Relaxed);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.meter.0.reserved_bytes.fetch_sub(self.bytes, Relaxed);
        self.meter.0.frozen_handles.fetch_sub(1, Relaxed);
    }
}

impl Meter {
    /// Returns an empty reservation for parts that are copied without notice.
    pub fn reserve(&self, bytes_max: usize) -> Reservation {
        self.0.frozen_handles.fetch_add(1, Relaxed);
        let meter = self.clone();
        Reservation {
            meter,
            bytes: 0,
            bytes_max,
            is_sealed: false,
        }
    }

    /// Returns the size of the parts that only frozen copies keep alive.
    pub fn old_bytes(&self) -> usize {
        self.0.old_bytes.load(Relaxed)
    }

    /// Returns the number of parts in all frozen copies that have not been freed yet.
    pub fn frozen_parts(&self) -> usize {
        self.0.frozen_handles.load(Relaxed)
    }

    /// Returns the size of the old parts and the reservations, plus the overhead of sharing.
    #[inline]
    pub fn bytes(&self) -> usize {
        match Arc::strong_count(&self.0) - 1 {
            0 => 0,
            blocks => {
                blocks * BLOCK_BYTES
                    + self.frozen_parts() * HANDLE_BYTES
                    + self.old_bytes()
                    + self.0.reserved_bytes.load(Relaxed)
            }
        }
    }
}

/// The content of a part, or an element of it.
pub trait HeapSize: Clone {
    /// Returns the size of the allocations that `self` owns.
    fn heap_bytes(&self) -> usize {
        0
    }
}

impl HeapSize for () {}
impl HeapSize for u8 {}
impl HeapSize for u32 {}
impl HeapSize for u64 {}

impl HeapSize for Box<[u8]> {
    fn heap_bytes(&self) -> usize {
        self.len()
    }
}

impl<K: Copy, V: HeapSize> HeapSize for (K, V) {
    fn heap_bytes(&self) -> usize {
        self.1.heap_bytes()
    }
}

fn sequence_bytes<'a, T: HeapSize + 'a>(
    capacity: usize,
    all: impl Iterator<Item = &'a T>,
) -> usize {
    let owned = std::mem::needs_drop::<T>().then(|| all.map(T::heap_bytes).sum());
    capacity * size_of::<T>() + owned.unwrap_or(0)
}

impl<T: HeapSize> HeapSize for Vec<T> {
    fn heap_bytes(&self) -> usize {
        sequence_bytes(self.capacity(), self.iter())
    }
}

impl<T: HeapSize> HeapSize for VecDeque<T> {
    fn heap_bytes(&self) -> usize {
        sequence_bytes(self.capacity(), self.iter())
    }
}

/// A `T` that is copied on write while it is shared. Cloning always copies it.
#[derive(Debug)]
pub(super) enum Part<T: HeapSize> {
    Owned(T),
    Shared(Handle<T>),
}
const _: () = assert!(size_of::<Part<Vec<u8>>>() == size_of::<Vec<u8>>());

#[derive(Debug)]
pub(super) struct Handle<T: HeapSize> {
    block: Arc<Block<T>>,
    /// Whether the collection itself holds this handle, and not a frozen copy.
    is_live: bool,
}

#[derive(Debug)]
struct Block<T> {
    content: T,
    meter: Meter,
    /// What the block has added to `meter`.
    charged_bytes: AtomicUsize,
}

impl<T: HeapSize> Drop for Handle<T> {
    fn drop(&mut self) {
        if self.is_live {
            let bytes = self.block.content.heap_bytes();
            self.block.charged_bytes.store(bytes, Relaxed);
            self.block.meter.0.old_bytes.fetch_add(bytes, Relaxed);
        } else {
            self.block.meter.0.frozen_handles.fetch_sub(1, Relaxed);
        }
    }
}

impl<T> Drop for Block<T> {
    fn drop(&mut self) {
        let bytes = *self.charged_bytes.get_mut();
        self.meter.0.old_bytes.fetch_sub(bytes, Relaxed);
    }
}

impl<T: HeapSize + Default> Part<T> {
    /// Returns the same part for a frozen copy.
    pub fn share(&mut self, meter: &Meter) -> Self {
        let shared = |block, is_live| Part::Shared(Handle { block, is_live });
        let block = match self {
            Part::Shared(handle) => handle.block.clone(),
            Part::Owned(content) => {
                let block = Arc::new(Block {
                    content: std::mem::take(content),
                    meter: meter.clone(),
                    charged_bytes: AtomicUsize::new(0),
                });
                *self = shared(block.clone(), true);
                block
            }
        };
        block.meter.0.frozen_handles.fetch_add(1, Relaxed);
        shared(block, false)
    }

    /// Returns whether mutable access would copy the content.
    pub fn is_shared(&self) -> bool {
        matches!(self, Part::Shared(handle) if Arc::strong_count(&handle.block) > 1)
    }

    #[cold]
    #[inline(never)]
    fn make_owned(&mut self) -> &mut T {
        if let Part::Shared(Handle { block, .. }) = self {
            *self = Part::Owned(match Arc::get_mut(block) {
                Some(block) => std::mem::take(&mut block.content),
                None => block.content.clone(),
            });
        }
        self
    }
}

impl<T: HeapSize> Deref for Part<T> {
    type Target = T;

    #[inline(always)]
    fn deref(&self) -> &T {
        match self {
            Part::Owned(content) => content,
            Part::Shared(handle) => &handle.block.content,
        }
    }
}

impl<T: HeapSize + Default> DerefMut for Part<T> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut T {
        match self {
            Part::Owned(content) => content,
            Part::Shared(_) => self.make_owned(),
        }
    }
}

impl<T: HeapSize> From<T> for Part<T> {
    fn from(content: T) -> Self {
        Part::Owned(content)
    }
}

impl<T: HeapSize + Default> Default for Part<T> {
    fn default() -> Self {
        Part::Owned(T::default())
    }
}

impl<T: HeapSize> Clone for Part<T> {
    fn clone(&self) -> Self {
        Part::Owned(T::clone(self))
    }
}

/// Also makes a part owned again once no frozen copy shares it.
impl<T: HeapSize + Default + Relocate> Relocate for Part<T> {
    fn relocate(&mut self, mover: &mut Mover) {
        if !self.is_shared() {
            T::relocate(self, mover);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sealed_reservation_does_not_shrink() {
        let meter = Meter::default();
        let mut reservation = meter.reserve(1000);
        reservation.seal();
        reservation.grow(-400);
        assert_eq!(meter.bytes(), SHARING_BYTES + 1000);
    }
}
