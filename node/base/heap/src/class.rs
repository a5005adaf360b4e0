//! A size class: pages whose blocks all have one size.
//!
//! ```text
//!  page (64 KiB)
//!  ┌──────┬──────┬──────┬ … ┬──────┬ tail ┐   a free block starts with the u16 offset of the next
//!  └──────┴──────┴──────┴ … ┴──────┴──────┘
//! ```
//!
//! The free list covers only the page's *listed* granules, and grows by about one granule when it
//! is empty. The other granules are never touched, so they need not be resident.

use std::ops::Range;
use std::sync::atomic::Ordering;

use crate::pool::{self, Chunk};
use crate::region::{self, GRANULE, LEAVING, PAGE, PageState};
use crate::sanitizer::{poison, unpoison};

const NONE: u32 = u32::MAX;
const NO_BLOCK: u16 = u16::MAX;
const GRANULES: usize = PAGE / GRANULE;
const _: () = assert!(GRANULES == u16::BITS as usize);

/// Every method that takes a page number requires that this class owns the page.
pub(crate) struct Class {
    /// Unique in the process, and not zero.
    id: u64,
    size: u16,
    /// Blocks per page.
    capacity: u16,
    /// The first page with room. Pages that are being evacuated are not in this list.
    room: u32,
    /// The page that was kept when it became empty, because no other had room.
    spare: u32,
    pages: u32,
    leaving_pages: u32,
    live: usize,
    resident_granules: usize,
}

/// How much of a page is in use.
pub(crate) struct Occupancy {
    pub live: usize,
    pub capacity: usize,
    /// Whether so many blocks have been freed that moving the rest would release a granule.
    pub has_holes: bool,
}

/// Returns the mask of the granules that overlap a range of a page.
#[inline]
fn mask_of(bytes: Range<usize>) -> u16 {
    ((2u32 << ((bytes.end - 1) / GRANULE)) - (1 << (bytes.start / GRANULE))) as u16
}

/// Extends a mask to all granules of the OS pages that it overlaps.
fn whole_os_pages(mask: u16) -> u16 {
    let bytes = region::os_page();
    let pages = (0..PAGE).step_by(bytes).map(|at| mask_of(at..at + bytes));
    pages.filter(|it| it & mask != 0).fold(0, |a, b| a | b)
}

/// # Safety
///
/// `block` must be a block of a free list.
#[inline]
unsafe fn next_free(block: *mut u8) -> u16 {
    unpoison(block, 2);
    // SAFETY: a free block starts with its link.
    let next = unsafe { block.cast::<u16>().read_unaligned() };
    poison(block, 2);
    next
}

/// # Safety
///
/// `block` must be an unused block in a listed granule.
#[inline]
unsafe fn set_next_free(block: *mut u8, next: u16) {
    unpoison(block, 2);
    // SAFETY: every block has at least two bytes.
    unsafe { block.cast::<u16>().write_unaligned(next) };
    poison(block, 2);
}

impl Class {
    pub const fn new(id: u64, size: usize) -> Class {
        assert!(id != 0 && size >= 2 && size < LEAVING as usize);
        Class {
            id,
            size: size as u16,
            capacity: (PAGE / size) as u16,
            room: NONE,
            spare: NONE,
            pages: 0,
            leaving_pages: 0,
            live: 0,
            resident_granules: 0,
        }
    }

    #[inline]
    pub fn size(&self) -> usize {
        usize::from(self.size)
    }

    #[inline]
    pub fn has_room(&self) -> bool {
        self.room != NONE
    }

    /// Returns the number of pages that hold a block.
    pub fn used_pages(&self) -> usize {
        // SAFETY: the class owns its spare page.
        let is_empty = self.spare != NONE && unsafe { self.read(self.spare) }.live == 0;
        self.pages as usize - usize::from(is_empty)
    }

    /// Returns the resident bytes that no block occupies.
    pub fn wasted_bytes(&self) -> usize {
        self.resident_granules * GRANULE - self.live * self.size()
    }

    #[inline]
    unsafe fn read(&self, number: u32) -> PageState {
        // SAFETY: only this class accesses the state of its pages, and changes it through `&mut`.
        unsafe { *region::page(number).state.get() }
    }

    #[inline]
    unsafe fn state(&mut self, number: u32) -> &mut PageState {
        // SAFETY: only this class accesses the state of its pages, and it is borrowed exclusively.
        unsafe { &mut *region::page(number).state.get() }
    }

    #[inline]
    unsafe fn is_leaving(&self, number: u32) -> bool {
        // SAFETY: an owned page lies within the heap.
        unsafe { region::size_word(number) }.load(Ordering::Relaxed) >= LEAVING
    }

    /// Adds a page from `chunk` or else from the pool. Returns `None` if the OS has no more memory.
    #[cold]
    pub fn add_page(&mut self, chunk: Option<&mut Chunk>) -> Option<()> {
        let run = chunk
            .and_then(Chunk::take_page)
            .or_else(|| match self.leaving_pages {
                0 => pool::take(PAGE, PAGE),
                // The page may receive only the remainder of the evacuated blocks.
                _ => pool::take_clean_page(),
            })?;
        let number = (run.offset / PAGE) as u32;
        // The granules after the last block are never used, so they must not stay resident.
        let end = (usize::from(self.capacity) * self.size()).next_multiple_of(region::os_page());
        let resident = if run.is_clean { 0 } else { mask_of(0..end) };
        if !run.is_clean && end < PAGE {
            // SAFETY: the page was just taken, and holds nothing.
            unsafe { region::discard(run.offset + end, PAGE - end) };
        }
        self.pages += 1;
        self.resident_granules += resident.count_ones() as usize;
        poison(region::address(run.offset), PAGE);
        // SAFETY: the class owns the page from now on.
        unsafe {
            region::page(number).owner.store(self.id, Ordering::Relaxed);
            region::size_word(number).store(self.size, Ordering::Relaxed);
            *self.state(number) = PageState {
                live: 0,
                free: NO_BLOCK,
                listed: 0,
                resident,
                before: NONE,
                after: NONE,
            };
            self.link(number);
        }
        Some(())
    }

    /// Returns the offset of an uninitialized block.
    ///
    /// # Safety
    ///
    /// The class must [have room](Self::has_room).
    #[inline]
    pub unsafe fn alloc(&mut self) -> usize {
        let (number, size, capacity) = (self.room, self.size(), self.capacity);
        self.live += 1;
        // SAFETY: the class owns the pages of its list, each of which has an unallocated block.
        unsafe {
            if self.state(number).free == NO_BLOCK {
                self.list_more(number);
            }
            let page = self.state(number);
            let offset = number as usize * PAGE + usize::from(page.free);
            page.free = next_free(region::address(offset));
            unpoison(region::address(offset), size);
            page.live += 1;
            if page.live == capacity {
                self.unlink(number);
            }
            offset
        }
    }

    /// Lists the granules of the first unlisted block, of which there must be one.
    #[cold]
    unsafe fn list_more(&mut self, number: u32) {
        let (size, capacity) = (self.size(), usize::from(self.capacity));
        let mask = |block: usize| mask_of(block * size..(block + 1) * size);
        // SAFETY: the class owns the page.
        let page = unsafe { self.state(number) };
        let old = page.listed;
        let first = old.trailing_ones() as usize * GRANULE / size;
        let new = old | mask(first);
        let end = (GRANULES - mask(first).leading_zeros() as usize) * GRANULE;
        for block in (first..end.div_ceil(size).min(capacity)).rev() {
            if mask(block) & !new == 0 && mask(block) & !old != 0 {
                let at = region::address(number as usize * PAGE + block * size);
                // SAFETY: the block was not listed, so it is unused.
                unsafe { set_next_free(at, page.free) };
                page.free = (block * size) as u16;
            }
        }
        let added = whole_os_pages(new) & !page.resident;
        (page.listed, page.resident) = (new, page.resident | added);
        let pages_before = self.resident_granules / GRANULES;
        self.resident_granules += added.count_ones() as usize;
        // Trimmed pages become resident again without a request to the pool.
        if self.resident_granules / GRANULES > pages_before {
            pool::make_way(PAGE);
        }
    }

    /// # Safety
    ///
    /// `offset` must be an allocated block of this class that is not used again.
    #[inline]
    pub unsafe fn free(&mut self, offset: usize) {
        let (number, size, capacity) = ((offset / PAGE) as u32, self.size(), self.capacity);
        self.live -= 1;
        // SAFETY: the class owns the page, and the caller gives up the block.
        unsafe {
            let page = self.state(number);
            set_next_free(region::address(offset), page.free);
            poison(region::address(offset), size);
            page.free = (offset % PAGE) as u16;
            page.live -= 1;
            if page.live == 0 {
                self.on_empty(number);
            } else if page.live == capacity - 1 && !self.is_leaving(number) {
                self.link(number);
            }
        }
    }

    #[cold]
    unsafe fn on_empty(&mut self, number: u32) {
        // SAFETY: the class owns the page.
        unsafe {
            // Otherwise one block that is allocated and freed in turn would take a page each time.
            if self.room == number && self.state(number).after == NONE {
                self.spare = number;
            } else {
                self.release(number);
            }
        }
    }

    pub fn release_spare_page(&mut self) {
        // SAFETY: the class owns its spare page, and releases it only if it holds no block.
        unsafe {
            if self.spare != NONE && self.state(self.spare).live == 0 {
                self.release(self.spare);
            }
        }
    }

    /// Puts a page back into the pool. Its remaining blocks must not be used again.
    pub unsafe fn release(&mut self, number: u32) {
        if self.spare == number {
            self.spare = NONE;
        }
        // SAFETY: the class owns the page until it is put back.
        unsafe {
            let page = self.read(number);
            if self.is_leaving(number) {
                self.leaving_pages -= 1;
            } else if page.live < self.capacity {
                self.unlink(number);
            }
            self.pages -= 1;
            self.live -= usize::from(page.live);
            self.resident_granules -= page.resident.count_ones() as usize;
            region::size_word(number).store(0, Ordering::Relaxed);
            region::page(number).owner.store(0, Ordering::Relaxed);
            unpoison(region::address(number as usize * PAGE), PAGE);
            pool::put(number as usize * PAGE, PAGE);
        }
    }

    unsafe fn link(&mut self, number: u32) {
        let first = std::mem::replace(&mut self.room, number);
        // SAFETY: the class owns the page, and those of its list.
        unsafe {
            let page = self.state(number);
            (page.before, page.after) = (NONE, first);
            if first != NONE {
                self.state(first).before = number;
            }
        }
    }

    unsafe fn unlink(&mut self, number: u32) {
        // SAFETY: the class owns the page, and those of its list.
        unsafe {
            let PageState { before, after, .. } = self.read(number);
            match before {
                NONE => self.room = after,
                before => self.state(before).after = after,
            }
            if after != NONE {
                self.state(after).before = before;
            }
        }
    }

    /// Returns whether a page is less than 7/8 full, and is not the one that is being filled.
    #[inline]
    pub unsafe fn is_sparse(&self, number: u32) -> bool {
        // SAFETY: the class owns the page.
        let live = usize::from(unsafe { self.read(number) }.live);
        live * self.size() < PAGE / 8 * 7 && self.room != number
    }

    pub unsafe fn occupancy(&self, number: u32) -> Occupancy {
        // SAFETY: the class owns the page.
        let page = unsafe { self.read(number) };
        let live = usize::from(page.live);
        let listed = page.listed.count_ones() as usize * GRANULE;
        Occupancy {
            live,
            capacity: usize::from(self.capacity),
            has_holes: live > 0 && listed >= (live + 1) * self.size() + GRANULE,
        }
    }

    /// Starts or ends the evacuation of a page, which must hold a block to start. Returns the
    /// page's resident bytes if that changed anything.
    pub unsafe fn set_leaving(&mut self, number: u32, is_leaving: bool) -> usize {
        // SAFETY: the class owns the page.
        unsafe {
            if self.is_leaving(number) == is_leaving {
                return 0;
            }
            let page = self.read(number);
            match is_leaving {
                _ if page.live == self.capacity => {}
                true => self.unlink(number),
                false => self.link(number),
            }
            let (word, pages) = match is_leaving {
                true => (self.size | LEAVING, self.leaving_pages + 1),
                false => (self.size, self.leaving_pages - 1),
            };
            self.leaving_pages = pages;
            region::size_word(number).store(word, Ordering::Relaxed);
            page.resident.count_ones() as usize * GRANULE
        }
    }

    /// Returns a page's granules that no allocated block overlaps to the OS. The result is their
    /// size, or `None` if the page is too full to be worth examining.
    pub unsafe fn trim(&mut self, number: u32) -> Option<usize> {
        let (size, capacity) = (self.size(), usize::from(self.capacity));
        let start = number as usize * PAGE;
        let block = |at: u16| region::address(start + usize::from(at));
        let mask = |at: u16| mask_of(usize::from(at)..usize::from(at) + size);
        // SAFETY: the class owns the page.
        let page = unsafe { self.state(number) };
        let resident = page.resident.count_ones() as usize * GRANULE;
        if resident < usize::from(page.live) * size + region::os_page().max(2 * GRANULE) {
            return None;
        }

        let mut is_free = [0u64; PAGE / 2 / 64];
        let mut at = page.free;
        while at != NO_BLOCK {
            let index = usize::from(at) / size;
            is_free[index / 64] |= 1 << (index % 64);
            // SAFETY: `at` is in the free list.
            at = unsafe { next_free(block(at)) };
        }
        let blocks = (0..capacity).map(|index| {
            let is_free = is_free[index / 64] >> (index % 64) & 1 == 1;
            ((index * size) as u16, is_free)
        });
        let listed = page.listed;
        let live = blocks
            .clone()
            .filter(|it| !it.1 && mask(it.0) & !listed == 0);
        let kept = whole_os_pages(live.fold(0, |used, (at, _)| used | mask(at)));

        (page.listed, page.free) = (listed & kept, NO_BLOCK);
        for (at, _) in blocks.rev().filter(|it| it.1 && mask(it.0) & !kept == 0) {
            // SAFETY: the block is free, and stays listed.
            unsafe { set_next_free(block(at), page.free) };
            page.free = at;
        }
        let mut unused = !kept;
        while unused != 0 {
            let first = unused.trailing_zeros() as usize;
            let bytes = (unused >> first).trailing_ones() as usize * GRANULE;
            let range = mask_of(first * GRANULE..first * GRANULE + bytes);
            if range & page.resident != 0 {
                // SAFETY: no allocated or listed block overlaps the range.
                unsafe { region::discard(start + first * GRANULE, bytes) };
            }
            unused &= !range;
        }
        let returned = (page.resident & !kept).count_ones() as usize;
        page.resident &= kept;
        self.resident_granules -= returned;
        Some(returned * GRANULE)
    }
}
