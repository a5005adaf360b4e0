//! The allocator for the keyspace's many small objects: entries and hash table groups. It has one
//! owner and takes no lock. An allocation is called a *piece*.
//!
//! Size classes are exact up to [`EXACT_MAX`] and round up by less than 1.6% above it. Almost no
//! memory is lost to rounding, and an exact piece's size gives the length of its content. Pieces
//! are not aligned.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::class::Class;
use crate::pool::{self, Chunk};
use crate::region::{self, LEAVING, PAGE};
use crate::shared;

pub const PIECE_MAX: usize = 4096;
/// Allocations of up to this many bytes have exactly the requested size, except that the minimum
/// size is two bytes.
pub const EXACT_MAX: usize = 256;

/// Size from which a bulk load makes memory resident before it is used. In a smaller keyspace, the
/// untouched parts of each size class's last page are a significant share.
const POPULATE_FROM_BYTES: usize = 32 << 20;

/// A 5-byte reference to a piece: its offset in the heap. It can be resolved without its
/// allocator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(transparent)]
pub struct Ref([u8; 5]);

impl Ref {
    #[inline]
    pub fn from_bits(bits: u64) -> Ref {
        let [a, b, c, d, e, ..] = bits.to_le_bytes();
        Ref([a, b, c, d, e])
    }

    #[inline]
    pub fn bits(self) -> u64 {
        let [a, b, c, d, e] = self.0;
        u64::from(u32::from_le_bytes([a, b, c, d])) | u64::from(e) << 32
    }

    #[inline]
    fn page(self) -> u32 {
        (self.bits() / PAGE as u64) as u32
    }

    /// Returns the address of the allocation.
    ///
    /// # Safety
    ///
    /// The allocation must not have been freed, and its `Slabs` must still be alive.
    #[inline]
    pub unsafe fn address(self) -> *mut u8 {
        region::address(self.bits() as usize)
    }

    /// Returns the address and size of the allocation.
    ///
    /// # Safety
    ///
    /// See [`address`](Self::address).
    #[inline]
    pub unsafe fn piece(self) -> (*mut u8, usize) {
        // SAFETY: the caller guarantees that the allocation is live, so it lies within the heap.
        unsafe {
            let size = region::size_word(self.page()).load(Ordering::Relaxed) & !LEAVING;
            (self.address(), usize::from(size))
        }
    }
}

/// Size class ranges as `(maximum size, step)`. A free piece must hold a two-byte link, so class 0
/// is unused and one-byte requests use class 1.
const STEPS: [(usize, usize); 5] = [
    (EXACT_MAX, 1),
    (512, 4),
    (1024, 8),
    (2048, 16),
    (PIECE_MAX, 32),
];
pub(crate) const CLASSES: usize = EXACT_MAX + 64 * 4;

#[inline]
const fn class_of(bytes: usize) -> usize {
    if bytes <= EXACT_MAX {
        return if bytes > 2 { bytes - 1 } else { 1 };
    }
    let mut class = EXACT_MAX;
    let mut below = EXACT_MAX;
    let mut at = 1;
    while at < STEPS.len() {
        let (to, step) = STEPS[at];
        if bytes <= to {
            return class + (bytes - below - 1) / step;
        }
        class += (to - below) / step;
        below = to;
        at += 1;
    }
    CLASSES
}

const fn class_bytes(class: usize) -> usize {
    let (mut first, mut below, mut at) = (0, 0, 0);
    while at < STEPS.len() {
        let (to, step) = STEPS[at];
        let count = (to - below) / step;
        if class < first + count {
            return below + (class - first + 1) * step;
        }
        first += count;
        below = to;
        at += 1;
    }
    PIECE_MAX
}

const BYTES_OF: [u16; CLASSES] = {
    let mut all = [0; CLASSES];
    let mut class = 0;
    while class < CLASSES {
        all[class] = class_bytes(class) as u16;
        assert!(class == 0 || class_of(all[class] as usize) == class);
        class += 1;
    }
    all
};

/// Returns the size class in bytes for a request of `bytes`, which must be in `1..=`[`PIECE_MAX`].
#[inline]
pub fn piece_bytes(bytes: usize) -> usize {
    usize::from(BYTES_OF[class_of(bytes)])
}

/// The ID of the next `Slabs`. A class's ID is its allocator's ID plus its index.
static NEXT_ID: AtomicU64 = AtomicU64::new(shared::ID + IDS);
const IDS: u64 = 1 << 16;

/// The slab allocator of one engine.
pub struct Slabs {
    id: u64,
    classes: Box<[Class; CLASSES]>,
    live_bytes: usize,
    /// Whether a bulk load is in progress, which will fill new pages right away.
    pub is_loading: bool,
    /// The source of the next pages, before `next_chunk` and the pool.
    chunk: Option<Chunk>,
    /// Memory that another thread has made resident during a bulk load.
    pub next_chunk: Option<Chunk>,
}

impl Default for Slabs {
    fn default() -> Self {
        let id = NEXT_ID.fetch_add(IDS, Ordering::Relaxed);
        let class = |index: usize| Class::new(id + index as u64, class_bytes(index).max(2));
        Slabs {
            id,
            classes: Box::new(std::array::from_fn(class)),
            live_bytes: 0,
            is_loading: false,
            chunk: None,
            next_chunk: None,
        }
    }
}

impl Slabs {
    /// Returns the total size of live allocations.
    #[inline]
    pub fn live_bytes(&self) -> usize {
        self.live_bytes
    }

    /// Returns the unallocated bytes of the pages in use. Unlike what is resident, this depends only
    /// on the calls to this allocator.
    pub fn free_bytes(&self) -> usize {
        self.classes.iter().map(Class::used_pages).sum::<usize>() * PAGE - self.live_bytes
    }

    pub(crate) fn wasted_bytes(&self) -> usize {
        self.classes.iter().map(Class::wasted_bytes).sum()
    }

    /// Allocates at least `bytes` bytes, which must be in `1..=`[`PIECE_MAX`]. The memory is not
    /// initialized.
    ///
    /// # Panics
    ///
    /// Panics if the OS has no more memory.
    #[inline]
    pub fn alloc(&mut self, bytes: usize) -> Ref {
        let index = class_of(bytes);
        if !self.classes[index].has_room() {
            self.add_page(index);
        }
        let class = &mut self.classes[index];
        self.live_bytes += class.size();
        // SAFETY: the class has room.
        Ref::from_bits(unsafe { class.alloc() } as u64)
    }

    #[cold]
    fn add_page(&mut self, index: usize) {
        if self.chunk.as_ref().is_none_or(Chunk::is_empty) {
            self.chunk = match self.next_chunk.take() {
                None if self.populates() => Chunk::populated(),
                prepared => prepared,
            };
        }
        let added = self.classes[index].add_page(self.chunk.as_mut());
        added.expect("cannot allocate memory for keys");
    }

    /// Returns whether new pages are made resident before they are used.
    pub fn populates(&self) -> bool {
        self.is_loading && self.live_bytes >= POPULATE_FROM_BYTES
    }

    /// Frees an allocation that was requested with size `bytes`.
    ///
    /// # Safety
    ///
    /// `piece` must come from this allocator, must have been allocated in the size class of
    /// `bytes`, and must not be used again.
    #[inline]
    pub unsafe fn free(&mut self, piece: Ref, bytes: usize) {
        let class = &mut self.classes[class_of(bytes)];
        self.live_bytes -= class.size();
        // SAFETY: the caller guarantees that the piece is a live block of this class.
        unsafe {
            debug_assert_eq!(piece.piece().1, class.size());
            class.free(piece.bits() as usize);
        }
    }

    /// Moves an allocation, and returns its new reference.
    ///
    /// # Safety
    ///
    /// `piece` must be a live allocation of this allocator, and must not be used again.
    pub unsafe fn move_piece(&mut self, piece: Ref) -> Ref {
        // SAFETY: the two allocations are distinct and have `bytes` bytes.
        unsafe {
            let (from, bytes) = piece.piece();
            let new = self.alloc(bytes);
            std::ptr::copy_nonoverlapping(from, new.address(), bytes);
            self.free(piece, bytes);
            new
        }
    }

    /// Returns whether an allocation is worth moving: its page is less than 7/8 full, and is not
    /// the page that [`alloc`](Self::alloc) currently uses for that size.
    ///
    /// # Safety
    ///
    /// `piece` must be a live allocation of this allocator.
    #[inline]
    pub unsafe fn is_in_sparse_page(&self, piece: Ref) -> bool {
        // SAFETY: the class of the piece's size owns its page.
        unsafe { self.classes[class_of(piece.piece().1)].is_sparse(piece.page()) }
    }

    pub(crate) fn release_spare_pages(&mut self) {
        self.chunk = None;
        self.classes.iter_mut().for_each(Class::release_spare_page);
    }

    /// Returns the class with this ID, and its index, if it belongs to this allocator.
    pub(crate) fn class(&mut self, id: u64) -> Option<(usize, &mut Class)> {
        let index = id.wrapping_sub(self.id) as usize;
        Some((index, self.classes.get_mut(index)?))
    }
}

impl Drop for Slabs {
    /// Returns all pages to the OS, including any remaining allocations.
    fn drop(&mut self) {
        let mut bytes = 0;
        for number in 0..(region::len() / PAGE) as u32 {
            // SAFETY: the page lies within the heap.
            let owner = unsafe { region::page(number) }
                .owner
                .load(Ordering::Relaxed);
            if let Some((_, class)) = self.class(owner) {
                // SAFETY: the class owns the page, and no reference outlives its allocator.
                unsafe { class.release(number) };
                bytes += PAGE;
            }
        }
        pool::purge(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_cover_all_sizes_closely() {
        for bytes in 1..=PIECE_MAX {
            let piece = piece_bytes(bytes);
            assert!(piece >= bytes, "{bytes}: {piece}");
            assert!(
                bytes == 1 || piece == bytes || bytes > EXACT_MAX,
                "{bytes}: {piece}"
            );
            assert!(
                bytes == 1 || (piece - bytes) * 64 < bytes,
                "{bytes}: {piece}"
            );
        }
        assert_eq!(class_of(PIECE_MAX), CLASSES - 1);
    }
}
