//! What all tables of an engine share: the allocator of their entries and groups, their salts, and
//! the segments that their entries refer to.
//!
//! A [`Ref`] may only be dereferenced while its piece is allocated and its `Slabs` is alive;
//! `entry.rs` and `table.rs` explain how they ensure this.

use std::ops::{Deref, DerefMut};

pub(crate) use holdfast_heap::{EXACT_MAX, PIECE_MAX, Ref, piece_bytes};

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

/// Prefetches each cache line of `items`.
#[inline]
pub(crate) fn prefetch_lines<T>(items: &[T]) {
    const LINE: usize = 64;
    let start = items.as_ptr().cast::<u8>();
    let lines = (start.addr() % LINE + size_of_val(items)).div_ceil(LINE);
    (0..lines).for_each(|line| prefetch(start.wrapping_add(line * LINE)));
}

#[derive(Default)]
pub(crate) struct Slabs {
    pieces: holdfast_heap::Slabs,
    pub segments: crate::tier::Segments,
    /// Number of table salts handed out, used to seed the next one.
    tables: u64,
    /// Whether all tables use the same salt, and thus the same mapping of keys to groups.
    alike: bool,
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
}

impl Deref for Slabs {
    type Target = holdfast_heap::Slabs;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &self.pieces
    }
}

impl DerefMut for Slabs {
    #[inline]
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.pieces
    }
}
