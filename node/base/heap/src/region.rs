//! The address range that holds all blocks, and the tables that describe it.
//!
//! ```text
//!  │ tags: u32 per granule │ pages: a `Page` each │ sizes: u16 per page │ heap …
//!                                                                       ▲ BASE
//! ```
//!
//! The tables are [mapped](crate::mapping) as the heap grows, and stay mapped. A location in the
//! heap is an offset from its start. The tables are separate from the pages, because aligned
//! headers would all compete for the same few cache sets.

use std::cell::UnsafeCell;
use std::ptr::{null_mut, with_exposed_provenance_mut};
use std::sync::atomic::{AtomicPtr, AtomicU16, AtomicU64, AtomicUsize, Ordering};

use rustix::mm::{Advice, madvise};

use crate::mapping::{self, UNIT_MAX};

/// The unit in which memory is returned to the OS, unless its pages are larger.
pub(crate) const GRANULE: usize = 1 << 12;
/// The unit in which size classes take memory. No OS page is larger.
pub(crate) const PAGE: usize = 1 << 16;
/// Maximum size of the heap: an offset fits in five bytes.
pub(crate) const BYTES_MAX: usize = 1 << 40;
/// The heap grows by multiples of this size.
const STEP: usize = 4 << 20;
/// The table of sizes has a fixed size, so that its address follows from [`BASE`].
const SIZES_BYTES: usize = BYTES_MAX / PAGE * size_of::<AtomicU16>();

/// Set in a page's size while the page is being evacuated.
pub(crate) const LEAVING: u16 = 1 << 15;

static BASE: AtomicPtr<u8> = AtomicPtr::new(null_mut());
static PAGES: AtomicPtr<Page> = AtomicPtr::new(null_mut());
/// The bytes that the tables cover. A reader that observes a value also observes the pointers.
static LEN: AtomicUsize = AtomicUsize::new(0);

/// The description of a page.
pub(crate) struct Page {
    /// The ID of the size class that owns the page, or 0. Changed only by that class.
    pub owner: AtomicU64,
    /// Accessed only by the owner.
    pub state: UnsafeCell<PageState>,
}

/// The state of a page that a size class owns. A mask has one bit per granule.
#[derive(Clone, Copy)]
pub(crate) struct PageState {
    /// Number of allocated blocks.
    pub live: u16,
    /// Offset in the page of the first block of the free list.
    pub free: u16,
    /// A block is allocated or in the free list exactly if all its granules are in this mask.
    pub listed: u16,
    /// The granules that may be resident.
    pub resident: u16,
    /// Links in the class's list of pages with room.
    pub before: u32,
    pub after: u32,
}

/// The right to grow the heap, and to access the tags. The pool has the only one.
pub(crate) struct Region {
    tags: *mut u32,
    /// The mapped bytes of each table.
    mapped: [usize; 3],
}

// SAFETY: the mapping is not tied to a thread.
unsafe impl Send for Region {}

impl Region {
    pub const EMPTY: Region = Region {
        tags: null_mut(),
        mapped: [0; 3],
    };

    /// Chooses the address of the range, by mapping its first page.
    fn place(&mut self) -> Option<()> {
        let mut starts = mapping::candidates().map(with_exposed_provenance_mut::<u8>);
        let start = starts.find(|it| mapping::map_at(*it, PAGE).is_some())?;
        let [tags, pages, sizes] = table_bytes(BYTES_MAX);
        let tables = (tags + pages + sizes).next_multiple_of(UNIT_MAX);
        (self.tags, self.mapped[0]) = (start.cast(), PAGE);
        PAGES.store(start.wrapping_add(tags).cast(), Ordering::Relaxed);
        BASE.store(start.wrapping_add(tables), Ordering::Relaxed);
        Some(())
    }

    /// Appends at least `bytes` unmapped bytes to the heap, and returns their offset and length.
    pub fn grow(&mut self, bytes: usize) -> Option<(usize, usize)> {
        if self.tags.is_null() {
            self.place()?;
        }
        let (old, added) = (len(), bytes.next_multiple_of(STEP));
        if added > BYTES_MAX - old {
            return None;
        }
        let starts: [*mut u8; 3] = [
            self.tags.cast(),
            PAGES.load(Ordering::Relaxed).cast(),
            address(0).wrapping_sub(SIZES_BYTES),
        ];
        let tables = starts.into_iter().zip(table_bytes(old + added));
        for ((start, needed), mapped) in tables.zip(&mut self.mapped) {
            if needed > *mapped {
                mapping::map_at(start.wrapping_add(*mapped), needed - *mapped)?;
                refuse_huge_pages(start, needed);
                *mapped = needed;
            }
        }
        LEN.store(old + added, Ordering::Release);
        Some((old, added))
    }

    /// Returns one word per granule of the heap, initially zero.
    pub fn tags(&mut self) -> &mut [u32] {
        match len() {
            0 => &mut [],
            // SAFETY: `grow` made these words accessible, and only `self` refers to them.
            len => unsafe { std::slice::from_raw_parts_mut(self.tags, len / GRANULE) },
        }
    }
}

pub(crate) fn refuse_huge_pages(at: *mut u8, bytes: usize) {
    // SAFETY: the advice does not change the content of the range.
    let _ = unsafe { madvise(at.cast(), bytes, Advice::LinuxNoHugepage) };
}

/// Returns the sizes of the tags, pages and sizes of a heap of `bytes` bytes.
fn table_bytes(bytes: usize) -> [usize; 3] {
    [
        bytes / GRANULE * size_of::<u32>(),
        bytes / PAGE * size_of::<Page>(),
        bytes / PAGE * size_of::<AtomicU16>(),
    ]
    .map(|bytes| bytes.next_multiple_of(PAGE))
}

/// Returns the size of the heap, which never shrinks.
#[inline]
pub(crate) fn len() -> usize {
    LEN.load(Ordering::Acquire)
}

#[inline]
pub(crate) fn address(offset: usize) -> *mut u8 {
    BASE.load(Ordering::Relaxed).wrapping_add(offset)
}

/// The inverse of [`address`]. The result is at least [`len`] for an address outside the heap.
#[inline]
pub(crate) fn offset(address: *const u8) -> usize {
    let base = BASE.load(Ordering::Relaxed);
    address.addr().wrapping_sub(base.addr())
}

/// # Safety
///
/// The page must lie within the heap.
#[inline]
pub(crate) unsafe fn page<'a>(number: u32) -> &'a Page {
    // SAFETY: `grow` made the entry accessible, and zero bytes are a valid `Page`.
    unsafe { &*PAGES.load(Ordering::Relaxed).add(number as usize) }
}

/// Returns the block size and the [`LEAVING`] flag of a page, which only its owner changes.
///
/// # Safety
///
/// The page must lie within the heap.
#[inline]
pub(crate) unsafe fn size_word<'a>(number: u32) -> &'a AtomicU16 {
    let sizes = address(0).wrapping_sub(SIZES_BYTES).cast::<AtomicU16>();
    // SAFETY: `grow` made the entry accessible.
    unsafe { &*sizes.add(number as usize) }
}

/// Returns whether any address lies in a page that is being evacuated.
#[inline]
pub(crate) fn is_leaving(address: *const u8) -> bool {
    let (len, offset) = (len(), offset(address));
    // SAFETY: the offset is within the heap.
    offset < len && unsafe { size_word((offset / PAGE) as u32) }.load(Ordering::Relaxed) >= LEAVING
}

/// Returns the size of an OS page, which is a multiple of [`GRANULE`] and a divisor of [`PAGE`].
#[inline]
pub(crate) fn os_page() -> usize {
    // Unlike `rustix`, this never allocates, whichever features are enabled.
    // SAFETY: the call takes no pointers, and cannot fail for this name.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
}

/// Returns whole OS pages to the OS. They read as zeros afterwards.
///
/// # Safety
///
/// The caller must own the range, and must not need its content.
pub(crate) unsafe fn discard(offset: usize, bytes: usize) {
    // The kernel would round the length up, and zero the bytes that follow.
    debug_assert!((offset | bytes).is_multiple_of(os_page()));
    // SAFETY: the caller owns the range. The advice fails if the memory is locked.
    unsafe {
        if madvise(address(offset).cast(), bytes, Advice::LinuxDontNeed).is_err() {
            crate::sanitizer::unpoison(address(offset), bytes);
            address(offset).write_bytes(0, bytes);
        }
    }
}

/// Zeroes a range of granules, and returns the OS pages that lie within it to the OS.
///
/// # Safety
///
/// The caller must own the range, and must not need its content.
pub(crate) unsafe fn clear(offset: usize, bytes: usize) {
    let (page, end) = (os_page(), offset + bytes);
    let first = offset.next_multiple_of(page).min(end);
    let last = (end / page * page).max(first);
    // SAFETY: the three parts make up the range.
    unsafe {
        address(offset).write_bytes(0, first - offset);
        if first < last {
            discard(first, last - first);
        }
        address(last).write_bytes(0, end - last);
    }
}
