//! The global allocator, which tracks memory usage.
//!
//! [`Counting`] wraps the system allocator and counts the bytes in use, rounded up to the
//! allocator's actual block sizes. This count, plus the space that entries occupy in the engine's
//! own pages, is `used_memory`, which is compared with `maxmemory`. Each thread keeps a local count
//! and adds it to the global counter in batches, to avoid cache line contention.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicIsize, Ordering};

/// The counting allocator. Binaries install it with `#[global_allocator]`.
#[derive(Debug)]
pub struct Counting;

/// Threshold at which a thread flushes its local count to [`USED`]. With a few threads, the
/// resulting error stays far below 0.1 %.
const STEP: usize = 64 * 1024;

static USED: AtomicIsize = AtomicIsize::new(0);

thread_local! {
    static PENDING: Cell<isize> = const { Cell::new(0) };
    /// The thread's contribution to [`USED`].
    static FLUSHED: Cell<isize> = const { Cell::new(0) };
}

#[inline]
fn count(bytes: isize) {
    // The thread-local is unavailable while a thread exits. The little that is freed then goes
    // uncounted.
    let _ = PENDING.try_with(|pending| {
        let sum = pending.get() + bytes;
        if sum.unsigned_abs() < STEP {
            pending.set(sum);
        } else {
            pending.set(0);
            flush(sum);
        }
    });
}

#[inline]
fn flush(bytes: isize) {
    USED.fetch_add(bytes, Ordering::Relaxed);
    let _ = FLUSHED.try_with(|total| total.set(total.get().wrapping_add(bytes)));
}

/// Estimates the size of glibc's block for `layout`: 8 bytes of overhead, rounded up to a multiple
/// of 16 with a minimum of 32, or to whole pages above 128 KiB.
#[inline]
fn taken(layout: Layout) -> isize {
    let size = layout.size() + 8;
    if size <= 128 << 10 {
        size.next_multiple_of(16).max(32) as isize
    } else {
        size.next_multiple_of(4096) as isize
    }
}

// SAFETY: every call is forwarded unchanged to the system allocator, which upholds the contract.
// Counting does not allocate.
unsafe impl GlobalAlloc for Counting {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        let memory = unsafe { System.alloc(layout) };
        if !memory.is_null() {
            count(taken(layout));
        }
        memory
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc_zeroed`.
        let memory = unsafe { System.alloc_zeroed(layout) };
        if !memory.is_null() {
            count(taken(layout));
        }
        memory
    }

    #[inline]
    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { System.dealloc(memory, layout) };
        count(-taken(layout));
    }

    #[inline]
    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::realloc`, which also guarantees
        // that the new layout is valid.
        let (moved, new) = unsafe {
            (
                System.realloc(memory, layout, size),
                Layout::from_size_align_unchecked(size, layout.align()),
            )
        };
        if !moved.is_null() {
            count(taken(new) - taken(layout));
        }
        moved
    }
}

/// Returns the bytes in use, accurate to 64 KiB per thread. Returns 0 if [`Counting`] is not
/// installed.
#[inline]
pub fn used() -> usize {
    let _ = PENDING.try_with(|pending| {
        let bytes = pending.replace(0);
        if bytes != 0 {
            flush(bytes);
        }
    });
    usize::try_from(USED.load(Ordering::Relaxed)).unwrap_or(0)
}

/// Returns the bytes that the calling thread has allocated, minus those that it has freed. The
/// count can wrap, so only differences are meaningful.
pub fn thread_balance() -> isize {
    FLUSHED.get().wrapping_add(PENDING.get())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn balance_excludes_other_threads() {
        let before = thread_balance();
        count(1 << 20);
        count(100);
        std::thread::spawn(|| count(-(1 << 20))).join().unwrap();
        assert_eq!(thread_balance() - before, (1 << 20) + 100);
    }

    #[test]
    fn rounding_is_close() {
        for size in 1..300_000usize {
            let layout = Layout::from_size_align(size, 8).expect("a layout");
            let taken = taken(layout) as usize;
            assert!(taken >= size + 8, "{size}");
            assert!(
                size < 24 || taken - size <= 24 || size > 100_000,
                "{size}: {taken}"
            );
        }
    }
}
