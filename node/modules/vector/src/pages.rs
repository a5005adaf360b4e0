//! Backing memory for nodes: blocks that never move, backed by huge pages if they are large enough.
//!
//! A search accesses nodes at random. With 4 KiB pages, nearly every access would miss the TLB.

use std::ops::{Deref, DerefMut};

use rustix::mm::{Advice, madvise};

/// Size of a cache line in 32-bit words.
pub(crate) const LINE: usize = 16;

#[derive(Clone)]
#[repr(C, align(64))]
struct Line([u32; LINE]);

/// A cache-line-aligned buffer of words.
#[derive(Clone, Default)]
pub(crate) struct Pages {
    lines: Vec<Line>,
}

const HUGE: usize = 2 << 20;

/// Applies advice about huge pages to those that fit in the capacity of `lines`.
fn advise(lines: &Vec<Line>, advice: Advice) {
    let start = lines.as_ptr().addr();
    let end = (start + lines.capacity() * size_of::<Line>()) / HUGE * HUGE;
    let first = lines.as_ptr().map_addr(|at| at.next_multiple_of(HUGE));
    if first.addr() < end {
        // SAFETY: the pages belong to this allocation, and the advice does not change their
        // contents. The call fails harmlessly if huge pages are unavailable.
        let _ = unsafe { madvise(first.cast_mut().cast(), end - first.addr(), advice) };
    }
}

impl Pages {
    /// Creates an empty buffer with capacity for `words` words.
    pub(crate) fn with_capacity(words: usize) -> Pages {
        let lines: Vec<Line> = Vec::with_capacity(words.div_ceil(LINE));
        advise(&lines, Advice::LinuxHugepage);
        Pages { lines }
    }

    pub(crate) fn capacity(&self) -> usize {
        self.lines.capacity() * LINE
    }

    pub(crate) fn has_room(&self, words: usize) -> bool {
        self.lines.len() + words.div_ceil(LINE) <= self.lines.capacity()
    }

    pub(crate) fn copy(&mut self, from: &Pages) {
        self.lines.extend_from_slice(&from.lines);
    }

    /// Appends zeroed words. Panics if they exceed the capacity.
    pub(crate) fn extend(&mut self, words: usize) {
        let len = self.lines.len() + words.div_ceil(LINE);
        assert!(len <= self.lines.capacity(), "a block of nodes would move");
        self.lines.resize(len, Line([0; LINE]));
    }
}

impl Deref for Pages {
    type Target = [u32];

    #[inline]
    fn deref(&self) -> &[u32] {
        // SAFETY: a `Line` is just an array of words without padding, so a slice of lines is a
        // valid slice of words.
        unsafe { std::slice::from_raw_parts(self.lines.as_ptr().cast(), self.lines.len() * LINE) }
    }
}

impl DerefMut for Pages {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u32] {
        // SAFETY: as in `deref`. The returned slice holds the exclusive borrow of `self`.
        unsafe {
            std::slice::from_raw_parts_mut(self.lines.as_mut_ptr().cast(), self.lines.len() * LINE)
        }
    }
}

/// Prefetches these words into the CPU cache.
#[inline]
pub(crate) fn prefetch(words: &[u32]) {
    #[cfg(target_arch = "x86_64")]
    for line in words.chunks(LINE) {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: every x86-64 CPU supports this instruction, and it cannot fault.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(line.as_ptr().cast()) };
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = words;
}

impl Drop for Pages {
    fn drop(&mut self) {
        // The allocator reuses the range for blocks that are returned in small units.
        advise(&self.lines, Advice::LinuxNoHugepage);
    }
}

holdfast_heap::relocate! {
    Line {}
    Pages { lines }
}
