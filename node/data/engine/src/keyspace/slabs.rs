//! A slab allocator for the keyspace's many small objects: entries and hash table groups. An
//! allocation is called a *piece*.
//!
//! ```text
//!  chunk (1 MiB, mapped from the OS): 16 pages
//!
//!  page (64 KiB)
//!  ┌──────┬──────┬──────┬ … ┬──────┬ never used yet ┐    all pieces of a page have the same size
//!  └──────┴──────┴──────┴ … ┴──────┴────────────────┘    a free piece starts with the u16 offset of the next free one
//!
//!  Ref (40 bits)    page number (24) │ offset in the page (16)
//!  directory word   page address │ piece size − 1 (12)
//! ```
//!
//! - Size classes are exact up to [`EXACT_MAX`] and round up by less than 1.6% above it. Almost no
//!   memory is lost to rounding, and an exact piece's size gives the length of its content.
//! - A reference takes 5 bytes. The page directory is a single process-wide static array, so a
//!   reference can be resolved without its allocator, using one load that almost always hits the L1
//!   cache.
//! - Page metadata is stored outside the pages, because aligned page headers would all compete for
//!   the same few cache sets.
//! - The memory of empty pages is returned to the OS, except for a few spares. Their address ranges
//!   stay mapped for reuse.
//!
//! # Soundness
//!
//! A chunk's page numbers are assigned, under a lock, to one [`Slabs`] until it is dropped, and
//! only that owner writes their directory entries. A piece is not handed out again until it has
//! been freed. A [`Ref`] may only be dereferenced while its piece is allocated and its `Slabs` is
//! alive; `entry.rs` and `table.rs` explain how they ensure this.

mod clearing;
mod mapping;

pub(crate) use clearing::Clearing;
pub(crate) use mapping::Mapping;

use std::ffi::c_void;
use std::sync::Mutex;
use std::sync::atomic::{AtomicPtr, Ordering};

use rustix::mm::{Advice, madvise, munmap};

/// Page size in bytes.
const PAGE: usize = 1 << 16;
/// Maximum number of pages per process, which allows 512 GiB of entries.
const PAGES_MAX: usize = 1 << 23;
const OFFSET_BITS: u32 = 16;
const _: () = assert!(PAGE == 1 << OFFSET_BITS && PAGES_MAX <= 1 << (40 - OFFSET_BITS));

pub(crate) const PIECE_MAX: usize = 4096;
/// Allocations of up to this many bytes have exactly the requested size, except that the minimum
/// size is two bytes.
pub(crate) const EXACT_MAX: usize = 256;

/// The low bits of a directory word, which hold the size. They are free because slab pages are
/// aligned to OS pages.
const SIZE_BITS: usize = (1 << 12) - 1;
const _: () = assert!(PIECE_MAX - 1 <= SIZE_BITS);

/// Number of pages per chunk.
const CHUNK_PAGES: u32 = 16;
const CHUNK: usize = PAGE * CHUNK_PAGES as usize;

/// Number of chunks from which a bulk load maps memory eagerly. In a smaller keyspace, the
/// untouched parts of each size class's last page are a significant share.
const POPULATE_FROM: usize = 32;

/// Number of empty pages that keep their memory for reuse.
const SPARE_PAGES: usize = 8;

const NONE: u32 = u32::MAX;
const NO_PIECE: u16 = u16::MAX;

static PAGES: [AtomicPtr<u8>; PAGES_MAX] =
    [const { AtomicPtr::new(std::ptr::null_mut()) }; PAGES_MAX];

/// Allocator of page numbers. `free` holds the first page number of each released chunk, and all
/// numbers from `next` on are unused.
struct Numbers {
    free: Vec<u32>,
    next: u32,
}

static NUMBERS: Mutex<Numbers> = Mutex::new(Numbers {
    free: Vec::new(),
    next: 0,
});

/// A 5-byte reference to a slab allocation.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(transparent)]
pub(crate) struct Ref([u8; 5]);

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

    fn new(page: u32, offset: u16) -> Ref {
        Ref::from_bits(u64::from(page) << OFFSET_BITS | u64::from(offset))
    }

    fn page(self) -> u32 {
        (self.bits() >> OFFSET_BITS) as u32
    }

    fn offset(self) -> u16 {
        self.bits() as u16
    }

    /// Returns the directory word of the allocation's page.
    ///
    /// # Safety
    ///
    /// See [`address`](Self::address).
    #[inline]
    unsafe fn word(self) -> *mut u8 {
        // SAFETY: the page number of a live allocation is below `PAGES_MAX`.
        unsafe { PAGES.get_unchecked(self.page() as usize) }.load(Ordering::Relaxed)
    }

    /// Returns the address of the allocation.
    ///
    /// # Safety
    ///
    /// The allocation must not have been freed, and its `Slabs` must still be alive.
    #[inline]
    pub unsafe fn address(self) -> *mut u8 {
        // SAFETY: the caller guarantees that the allocation is live, so the offset is within a
        // mapped page.
        unsafe { page_of(self.word()).add(usize::from(self.offset())) }
    }

    /// Returns the address and size of the allocation.
    ///
    /// # Safety
    ///
    /// See [`address`](Self::address).
    #[inline]
    pub unsafe fn piece(self) -> (*mut u8, usize) {
        // SAFETY: as in `address`.
        unsafe {
            let word = self.word();
            let address = page_of(word).add(usize::from(self.offset()));
            (address, (word.addr() & SIZE_BITS) + 1)
        }
    }
}

/// Prefetches the cache line at `address`. This is only a hint, so the address need not be valid.
#[inline]
pub(crate) fn prefetch(address: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch does not dereference the address and cannot fault.
    unsafe {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(address.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}

/// AddressSanitizer annotations that poison free slab memory, since ASan cannot see slab
/// allocations. Only compiled in by `cargo asan`.
#[cfg(asan)]
mod sanitizer {
    use std::ffi::c_void;

    unsafe extern "C" {
        fn __asan_poison_memory_region(at: *const c_void, bytes: usize);
        fn __asan_unpoison_memory_region(at: *const c_void, bytes: usize);
    }

    pub fn poison(at: *mut u8, bytes: usize) {
        // SAFETY: this only updates the sanitizer's shadow memory.
        unsafe { __asan_poison_memory_region(at.cast(), bytes) }
    }

    pub fn unpoison(at: *mut u8, bytes: usize) {
        // SAFETY: `at` lies in a page that this allocator owns.
        unsafe { __asan_unpoison_memory_region(at.cast(), bytes) }
    }
}

#[cfg(not(asan))]
mod sanitizer {
    #[inline(always)]
    pub fn poison(_: *mut u8, _: usize) {}

    #[inline(always)]
    pub fn unpoison(_: *mut u8, _: usize) {}
}

/// Extracts the page address from a directory word.
#[inline]
fn page_of(word: *mut u8) -> *mut u8 {
    word.map_addr(|bits| bits & !SIZE_BITS)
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
const CLASSES: usize = EXACT_MAX + 64 * 4;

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
pub(crate) fn piece_bytes(bytes: usize) -> usize {
    usize::from(BYTES_OF[class_of(bytes)])
}

/// Metadata of one page.
#[derive(Clone, Copy)]
struct Page {
    class: u16,
    live: u16,
    /// Offset of the first piece in the free list, or [`NO_PIECE`].
    free: u16,
    /// Whether the page is being evacuated, in which case it is not in its class's page list.
    leaving: bool,
    /// Offset of the first byte that has never been allocated.
    fresh: u32,
    /// Links in the size class's list of pages with free space.
    before: u32,
    after: u32,
}

const NO_PAGE: Page = Page {
    class: 0,
    live: 0,
    free: NO_PIECE,
    leaving: false,
    fresh: 0,
    before: NONE,
    after: NONE,
};

/// Pages per metadata block. Using blocks avoids ever reallocating a large array.
const BLOCK: usize = 1024;

/// The slab allocator of one engine.
pub(crate) struct Slabs {
    /// Page metadata by page number. Blocks that contain none of this allocator's pages are empty.
    blocks: Vec<Box<[Page]>>,
    /// For each size class, the first page with free space.
    room: Box<[u32; CLASSES]>,
    spare: Vec<u32>,
    /// Empty pages that are not backed by physical memory.
    bare: Vec<u32>,
    /// The first page of each chunk.
    chunks: Vec<u32>,
    pages: usize,
    live_bytes: usize,
    /// Number of table salts handed out, used to seed the next one.
    tables: u64,
    /// Whether all tables use the same salt, and thus the same mapping of keys to groups.
    alike: bool,
    /// Whether a bulk load is in progress, which will fill new chunks right away.
    pub is_loading: bool,
    /// Memory for the next chunk, which another thread has mapped during a bulk load.
    pub next_chunk: Option<Mapping>,
}

impl Default for Slabs {
    fn default() -> Self {
        Slabs {
            blocks: Vec::new(),
            room: Box::new([NONE; CLASSES]),
            spare: Vec::new(),
            bare: Vec::new(),
            chunks: Vec::new(),
            pages: 0,
            live_bytes: 0,
            tables: 0,
            alike: false,
            is_loading: false,
            next_chunk: None,
        }
    }
}

impl Slabs {
    /// Makes all tables use the same salt, which then also matches other nodes. Must be called
    /// before any table is used.
    pub fn with_tables_alike(mut self, alike: bool) -> Slabs {
        self.alike = alike;
        self
    }

    /// Returns an odd salt for a new table, different for each table of the engine.
    ///
    /// Keys are often inserted in another table's iteration order, for example when a client copies
    /// `SCAN` results or a dump of the same data is loaded. If both tables mapped keys to groups in
    /// the same way, all keys would land in one group while the new table is small.
    ///
    /// When `SCAN` cursors must be valid across nodes, all tables do share one salt, and
    /// `Table::relieve` splits crowded groups instead.
    pub fn next_salt(&mut self) -> u64 {
        if !self.alike || self.tables == 0 {
            self.tables += 1;
        }
        crate::rng::Rng::new(self.tables).next_u64() | 1
    }

    /// Returns the total size of live allocations.
    pub fn live_bytes(&self) -> usize {
        self.live_bytes
    }

    /// Returns the unallocated bytes in pages that are backed by memory.
    pub fn free_bytes(&self) -> usize {
        self.pages * PAGE - self.live_bytes
    }

    #[inline]
    fn page(&mut self, number: u32) -> &mut Page {
        &mut self.blocks[number as usize / BLOCK][number as usize % BLOCK]
    }

    /// Allocates at least `bytes` bytes, which must be in `1..=`[`PIECE_MAX`]. The memory is not
    /// initialized.
    #[inline]
    pub fn alloc(&mut self, bytes: usize) -> Ref {
        let class = class_of(bytes);
        let size = usize::from(BYTES_OF[class]);
        let number = match self.room[class] {
            NONE => self.new_page(class),
            number => number,
        };
        let page = self.page(number);
        page.live += 1;
        let free = page.free;
        let at = if free != NO_PIECE {
            let at = Ref::new(number, free);
            // SAFETY: `at` lies in a page that this allocator owns.
            sanitizer::unpoison(unsafe { at.address() }, size);
            // SAFETY: `at` is a free piece of an owned page, so it starts with the offset of the
            // next free piece.
            page.free = unsafe { at.address().cast::<u16>().read_unaligned() };
            at
        } else {
            let at = Ref::new(number, page.fresh as u16);
            page.fresh += size as u32;
            // SAFETY: `at` lies in a page that this allocator owns.
            sanitizer::unpoison(unsafe { at.address() }, size);
            at
        };
        if page.free == NO_PIECE && page.fresh as usize + size > PAGE {
            self.unlink(number, class);
        }
        self.live_bytes += size;
        at
    }

    /// Frees an allocation that was requested with size `bytes`.
    ///
    /// # Safety
    ///
    /// `piece` must come from this allocator, must have been allocated in the size class of
    /// `bytes`, and must not be used again.
    #[inline]
    pub unsafe fn free(&mut self, piece: Ref, bytes: usize) {
        let class = class_of(bytes);
        let size = usize::from(BYTES_OF[class]);
        self.live_bytes -= size;
        let number = piece.page();
        let page = self.page(number);
        debug_assert!(usize::from(page.class) == class && page.live > 0);
        let was_full = page.free == NO_PIECE && page.fresh as usize + size > PAGE;
        // SAFETY: the caller relinquishes the allocation, which is at least two bytes long.
        unsafe {
            piece.address().cast::<u16>().write_unaligned(page.free);
            sanitizer::poison(piece.address(), size);
        }
        page.free = piece.offset();
        page.live -= 1;
        let empty = page.live == 0;
        if page.leaving {
            if empty {
                page.leaving = false;
                self.release(number);
            }
            return;
        }
        if was_full {
            self.link(number, class);
        }
        if empty {
            self.unlink(number, class);
            self.release(number);
        }
    }

    /// Returns whether an allocation is worth moving: its page is less than 7/8 full, and is not
    /// the page that [`alloc`](Self::alloc) currently uses for that size.
    #[inline]
    pub fn is_in_sparse_page(&mut self, piece: Ref) -> bool {
        let number = piece.page();
        let Page { class, live, .. } = *self.page(number);
        let class = usize::from(class);
        usize::from(live) * usize::from(BYTES_OF[class]) < PAGE / 8 * 7
            && self.room[class] != number
    }

    #[cold]
    fn new_page(&mut self, class: usize) -> u32 {
        let number = self.spare.pop().unwrap_or_else(|| {
            if self.bare.is_empty() {
                self.new_chunk();
            }
            self.pages += 1;
            self.bare
                .pop()
                .unwrap_or_else(|| unreachable!("a chunk without pages"))
        });
        *self.page(number) = Page {
            class: class as u16,
            ..NO_PAGE
        };
        let place = &PAGES[number as usize];
        let size = usize::from(BYTES_OF[class]);
        let word = page_of(place.load(Ordering::Relaxed)).map_addr(|at| at | (size - 1));
        place.store(word, Ordering::Relaxed);
        self.link(number, class);
        number
    }

    /// Returns whether new chunks are backed with physical memory before they are used.
    pub fn populates(&self) -> bool {
        self.is_loading && self.chunks.len() >= POPULATE_FROM
    }

    /// Maps a new chunk from the OS and assigns numbers to its pages.
    fn new_chunk(&mut self) {
        let ready = self.next_chunk.take();
        let memory = ready
            .unwrap_or_else(|| Mapping::new(self.populates()))
            .into_raw();
        sanitizer::poison(memory, CHUNK);
        let first = {
            let mut numbers = NUMBERS.lock().unwrap_or_else(|e| e.into_inner());
            numbers.free.pop().unwrap_or_else(|| {
                numbers.next += CHUNK_PAGES;
                numbers.next - CHUNK_PAGES
            })
        };
        let pages = first as usize..(first + CHUNK_PAGES) as usize;
        assert!(
            pages.end <= PAGES_MAX,
            "more than {PAGES_MAX} pages of entries"
        );
        for (i, place) in PAGES[pages].iter().enumerate() {
            // SAFETY: the offset is within the mapping.
            place.store(unsafe { memory.add(i * PAGE) }, Ordering::Relaxed);
        }
        let block = first as usize / BLOCK;
        if self.blocks.len() <= block {
            self.blocks.resize_with(block + 1, Box::default);
        }
        if self.blocks[block].is_empty() {
            self.blocks[block] = vec![NO_PAGE; BLOCK].into_boxed_slice();
        }
        self.chunks.push(first);
        self.bare.extend((first..first + CHUNK_PAGES).rev());
    }

    #[cold]
    fn release(&mut self, number: u32) {
        // Defer returning the page to the OS: a mass deletion empties many pages at once, and each
        // system call takes several µs.
        self.spare.push(number);
    }

    /// Returns up to `count` excess spare pages to the OS. The result is whether more remain.
    pub fn give_back_some(&mut self, count: usize) -> bool {
        for _ in 0..count {
            if self.spare.len() <= SPARE_PAGES {
                return false;
            }
            if let Some(number) = self.spare.pop() {
                self.give_back(number);
            }
        }
        self.spare.len() > SPARE_PAGES
    }

    /// Returns the memory of an empty page to the OS.
    fn give_back(&mut self, number: u32) {
        let memory = page_of(PAGES[number as usize].load(Ordering::Relaxed));
        // SAFETY: this allocator owns the page, which has no live allocations. A failed `madvise`
        // is harmless.
        let _ = unsafe { madvise(memory.cast::<c_void>(), PAGE, Advice::LinuxDontNeed) };
        self.pages -= 1;
        self.bare.push(number);
    }

    /// Returns the memory of all spare pages to the OS (`MEMORY PURGE`).
    pub fn purge(&mut self) {
        while let Some(number) = self.spare.pop() {
            self.give_back(number);
        }
    }

    fn link(&mut self, number: u32, class: usize) {
        let first = std::mem::replace(&mut self.room[class], number);
        let page = self.page(number);
        page.before = NONE;
        page.after = first;
        if first != NONE {
            self.page(first).before = number;
        }
    }

    fn unlink(&mut self, number: u32, class: usize) {
        let Page { before, after, .. } = *self.page(number);
        match before {
            NONE => self.room[class] = after,
            before => self.page(before).after = after,
        }
        if after != NONE {
            self.page(after).before = before;
        }
    }
}

impl Drop for Slabs {
    /// Unmaps all chunks, including any remaining allocations. No reference may be dereferenced
    /// afterwards.
    fn drop(&mut self) {
        for first in self.chunks.drain(..) {
            let pages = first as usize..(first + CHUNK_PAGES) as usize;
            let memory = page_of(PAGES[pages.start].load(Ordering::Relaxed));
            sanitizer::unpoison(memory, CHUNK);
            for place in &PAGES[pages] {
                place.store(std::ptr::null_mut(), Ordering::Relaxed);
            }
            // SAFETY: `new_chunk` mapped this region with the same size, and it is no longer used.
            if let Err(error) = unsafe { munmap(memory.cast::<c_void>(), CHUNK) } {
                panic!("cannot release key memory to the OS: {error}");
            }
            let mut numbers = NUMBERS.lock().unwrap_or_else(|e| e.into_inner());
            numbers.free.push(first);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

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

    /// Each allocation keeps its fill pattern regardless of other allocations and frees.
    #[test]
    fn pieces_do_not_overlap() {
        let mut rng = Rng::new(4);
        let mut slabs = Slabs::default();
        let mut live: Vec<(Ref, usize, u8)> = Vec::new();
        let mut bytes_live = 0;
        for step in 0..60_000 {
            if live.is_empty() || rng.below(100) < if step % 20_000 < 12_000 { 60 } else { 40 } {
                let bytes = 1 + if rng.below(10) == 0 {
                    rng.index(PIECE_MAX)
                } else {
                    rng.index(90)
                };
                let piece = slabs.alloc(bytes);
                let mark = step as u8;
                // SAFETY: `piece` was just allocated with `bytes` bytes.
                unsafe {
                    piece.address().write_bytes(mark, bytes);
                    assert_eq!(piece.piece().1, piece_bytes(bytes));
                }
                live.push((piece, bytes, mark));
                bytes_live += piece_bytes(bytes);
            } else {
                let (piece, bytes, mark) = live.swap_remove(rng.index(live.len()));
                // SAFETY: the allocation is initialized and still live.
                unsafe {
                    let content = std::slice::from_raw_parts(piece.address(), bytes);
                    assert!(content.iter().all(|b| *b == mark), "step {step}");
                    slabs.free(piece, bytes);
                }
                bytes_live -= piece_bytes(bytes);
            }
            assert_eq!(slabs.live_bytes(), bytes_live);
        }
        for (piece, bytes, _) in live {
            // SAFETY: the allocation is still live.
            unsafe { slabs.free(piece, bytes) };
        }
        slabs.purge();
        assert_eq!((slabs.live_bytes(), slabs.pages), (0, 0));
    }
}
