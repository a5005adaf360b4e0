//! The global allocator, and its count of the bytes in use.
//!
//! That count, plus the pieces of the engine's [`Slabs`](crate::Slabs), is `used_memory`. Each
//! thread keeps a local count and adds it to the global one in batches, to avoid cache line
//! contention.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ptr::{NonNull, null_mut};
use std::sync::atomic::{AtomicIsize, Ordering};

use crate::region::{self, GRANULE, PAGE};
use crate::{cache, pool, shared};

/// The C library maps each block of this size separately. It resizes such a block without copying
/// it, and unmaps it when it is freed.
const HUGE_MIN: usize = 32 << 20;

/// Threshold at which a thread adds its local count to [`USED`]. With a few threads, the resulting
/// error stays far below 0.1 %.
const STEP: usize = 64 * 1024;

static USED: AtomicIsize = AtomicIsize::new(0);
/// The part of [`USED`] that is in blocks of the C library.
static HUGE: AtomicIsize = AtomicIsize::new(0);

thread_local! {
    static PENDING: Cell<isize> = const { Cell::new(0) };
    /// The thread's contribution to [`USED`].
    static FLUSHED: Cell<isize> = const { Cell::new(0) };
    static SHIFTS: Cell<usize> = const { Cell::new(0) };
}

#[inline]
fn count(bytes: isize) {
    PENDING.set(PENDING.get() + bytes);
    if PENDING.get().unsigned_abs() >= STEP {
        flush_count();
    }
}

#[inline]
pub(crate) fn flush_count() {
    let bytes = PENDING.replace(0);
    if bytes != 0 {
        USED.fetch_add(bytes, Ordering::Relaxed);
        FLUSHED.set(FLUSHED.get().wrapping_add(bytes));
    }
}

/// Returns the bytes in use, accurate to 64 KiB per thread. Returns 0 if [`Heap`] is not installed.
#[inline]
pub fn used_bytes() -> usize {
    flush_count();
    usize::try_from(USED.load(Ordering::Relaxed)).unwrap_or(0)
}

/// Returns the size of all pages and large blocks that are in use, including those of
/// [`Slabs`](crate::Slabs).
#[inline]
pub fn footprint_bytes() -> usize {
    pool::taken_bytes().saturating_add_signed(HUGE.load(Ordering::Relaxed))
}

/// Returns the bytes that the calling thread has allocated, minus those that it has freed. The
/// count can wrap, so only differences are meaningful.
pub fn thread_balance() -> isize {
    FLUSHED.get().wrapping_add(PENDING.get())
}

/// Where the blocks of a layout come from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Class(usize),
    /// A run of this many bytes.
    Pool(usize),
    System(usize),
}

impl Source {
    #[inline]
    fn of(layout: Layout) -> Source {
        if let Some(class) = shared::class_of(layout) {
            return Source::Class(class);
        }
        let bytes = layout.size().next_multiple_of(GRANULE);
        match bytes < HUGE_MIN && layout.align() <= PAGE {
            true => Source::Pool(bytes),
            false => Source::System(bytes),
        }
    }

    /// Records that the blocks from this source have grown by `bytes`.
    #[inline(always)]
    fn count(self, bytes: isize) {
        if let Source::System(_) = self {
            HUGE.fetch_add(bytes, Ordering::Relaxed);
        }
        count(bytes);
    }

    #[inline]
    fn bytes(self) -> usize {
        match self {
            Source::Class(class) => shared::size_of_class(class),
            Source::Pool(bytes) | Source::System(bytes) => bytes,
        }
    }
}

/// Returns where a block starts in the first granule of its run of `bytes` bytes.
///
/// The position varies, because AMD processors copy 25 times more slowly to an address that is 1 to
/// 31 bytes after the source, modulo 4 KiB. With aligned blocks, that would apply to every copy
/// that follows a short header.
fn shift(layout: Layout, bytes: usize) -> usize {
    let step = layout.align().max(64);
    let places = (bytes - layout.size()).min(GRANULE - 1) / step + 1;
    SHIFTS.set(SHIFTS.get().wrapping_add(1));
    SHIFTS.get() % places * step
}

/// Returns the offset of a block's run.
fn run_of(block: *mut u8) -> usize {
    region::offset(block) / GRANULE * GRANULE
}

/// Returns the memory that an allocation of `bytes` bytes occupies.
#[inline]
pub fn block_bytes(bytes: usize) -> usize {
    match Layout::from_size_align(bytes, 1) {
        Ok(layout) if bytes > 0 => Source::of(layout).bytes(),
        _ => bytes,
    }
}

/// Runs a request for `bytes` more bytes from the C library.
#[cold]
fn from_system(bytes: usize, request: impl Fn() -> *mut u8) -> *mut u8 {
    pool::make_way(bytes);
    pool::or_after_purge(|| NonNull::new(request())).map_or(null_mut(), NonNull::as_ptr)
}

/// The global allocator. Binaries install it with `#[global_allocator]`.
#[derive(Debug)]
pub struct Heap;

/// # Safety
///
/// The size must not be zero.
#[inline(always)]
unsafe fn alloc(layout: Layout, is_zeroed: bool) -> *mut u8 {
    let source = Source::of(layout);
    let (block, is_clean) = match source {
        Source::Class(class) => (cache::alloc(class), false),
        Source::Pool(bytes) => {
            pool::take(bytes, layout.align()).map_or((null_mut(), true), |run| {
                (
                    region::address(run.offset + shift(layout, bytes)),
                    run.is_clean,
                )
            })
        }
        Source::System(bytes) => {
            // SAFETY: the size is not zero.
            let block = from_system(bytes, || match is_zeroed {
                true => unsafe { System.alloc_zeroed(layout) },
                false => unsafe { System.alloc(layout) },
            });
            (block, is_zeroed)
        }
    };
    if !block.is_null() {
        source.count(source.bytes() as isize);
        if is_zeroed && !is_clean {
            // SAFETY: the block has at least this size.
            unsafe { block.write_bytes(0, layout.size()) };
        }
    }
    block
}

// SAFETY: a layout always maps to the same source, which returns blocks of sufficient size and
// alignment, and hands out no block again before it is freed. Nothing here allocates or unwinds.
unsafe impl GlobalAlloc for Heap {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller guarantees that the size is not zero.
        unsafe { alloc(layout, false) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller guarantees that the size is not zero.
        unsafe { alloc(layout, true) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let source = Source::of(layout);
        source.count(-(source.bytes() as isize));
        // SAFETY: the caller gives up a block that was allocated with this layout.
        unsafe {
            match source {
                Source::Class(class) => cache::free(class, block),
                Source::Pool(bytes) => pool::put(run_of(block), bytes),
                Source::System(_) => System.dealloc(block, layout),
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the new layout is valid and not empty, and that the
        // block was allocated with the old one. A block that shrinks gives up only its end.
        unsafe {
            let wanted = Layout::from_size_align_unchecked(size, layout.align());
            let (old, new) = (Source::of(layout), Source::of(wanted));
            let resized = match (old, new) {
                (Source::System(from), Source::System(to)) => {
                    from_system(to.saturating_sub(from), || {
                        System.realloc(block, layout, size)
                    })
                }
                (Source::Class(from), Source::Class(to)) if from == to => return block,
                (Source::Pool(from), Source::Pool(to))
                    if region::offset(block) + size <= run_of(block) + to
                        && (to <= from || pool::take_at(run_of(block) + from, to - from)) =>
                {
                    if to < from {
                        pool::put(run_of(block) + to, from - to);
                    }
                    block
                }
                _ => {
                    let moved = self.alloc(wanted);
                    if !moved.is_null() {
                        std::ptr::copy_nonoverlapping(block, moved, size.min(layout.size()));
                        self.dealloc(block, layout);
                        // The old block would otherwise stay resident while the new one fills.
                        if let Source::System(bytes) = new {
                            pool::make_way(bytes);
                        }
                    }
                    return moved;
                }
            };
            if !resized.is_null() {
                new.count(new.bytes() as isize - old.bytes() as isize);
            }
            resized
        }
    }
}
