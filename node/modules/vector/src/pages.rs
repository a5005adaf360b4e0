//! Memory for the nodes: blocks that never move, in huge pages where they are large.
//!
//! A search reads nodes at random places. With pages of 4 KiB nearly each of them costs a walk through the page table.

use std::ops::{Deref, DerefMut};

use rustix::mm::{Advice, madvise};

/// A processor reads memory in pieces of so many words.
pub(crate) const LINE: usize = 16;

#[derive(Clone)]
#[repr(C, align(64))]
struct Line([u32; LINE]);

/// Words that begin at the start of a line.
#[derive(Clone)]
pub(crate) struct Pages {
    lines: Vec<Line>,
}

const HUGE: usize = 2 << 20;

impl Pages {
    /// Room for so many words, without any.
    pub(crate) fn with_capacity(words: usize) -> Pages {
        let lines: Vec<Line> = Vec::with_capacity(words.div_ceil(LINE));
        let (start, len) = (
            lines.as_ptr() as usize,
            lines.capacity() * size_of::<Line>(),
        );
        let (first, end) = (start.next_multiple_of(HUGE), (start + len) / HUGE * HUGE);
        if first < end {
            let first = lines.as_ptr().wrapping_byte_add(first - start);
            // SAFETY: these pages belong to the vector, and the advice changes no content. Without huge pages it is refused,
            // and all works as well.
            let _ = unsafe {
                madvise(
                    first.cast_mut().cast(),
                    end - first as usize,
                    Advice::LinuxHugepage,
                )
            };
        }
        Pages { lines }
    }

    pub(crate) fn has_room(&self, words: usize) -> bool {
        self.lines.len() + words.div_ceil(LINE) <= self.lines.capacity()
    }

    pub(crate) fn copy(&mut self, from: &Pages) {
        self.lines.extend_from_slice(&from.lines);
    }

    /// Adds zeros, within the capacity.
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
        // SAFETY: a `Line` is an array of words and nothing else, so the lines are an array of all of them.
        unsafe { std::slice::from_raw_parts(self.lines.as_ptr().cast(), self.lines.len() * LINE) }
    }
}

impl DerefMut for Pages {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u32] {
        // SAFETY: as above, and `self` is borrowed for as long.
        unsafe {
            std::slice::from_raw_parts_mut(self.lines.as_mut_ptr().cast(), self.lines.len() * LINE)
        }
    }
}

/// Asks the processor to fetch these words.
#[inline]
pub(crate) fn prefetch(words: &[u32]) {
    #[cfg(target_arch = "x86_64")]
    for line in words.chunks(LINE) {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: every x86-64 processor has the instruction, and it never fails.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(line.as_ptr().cast()) };
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = words;
}
