//! Maps the heap's address range on demand, and unmaps the parts that are free.
//!
//! Nothing is reserved, because a reservation counts against `RLIMIT_AS` and is written to core
//! files. Instead the range lies far from the addresses that the kernel chooses. If another mapping
//! is in the way nevertheless, the allocation fails: no mapping is ever replaced.

use std::ops::Range;
use std::sync::atomic::{AtomicU16, AtomicU64, AtomicUsize, Ordering::Relaxed};

use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous, munmap};
use rustix::process::{Resource, getrlimit};

use crate::region::{self, BYTES_MAX, GRANULE, PAGE};

/// The largest unit in which the heap is mapped and unmapped.
pub(crate) const UNIT_MAX: usize = 2 << 20;
const UNITS_MAX: usize = BYTES_MAX / UNIT_MAX;
/// Limits the separate mappings, of which Linux allows a process 65,530.
const PIECES_MAX: usize = 8192;

/// One bit per unit. It is not a field of [`Units`], so that it takes no room in the executable.
static IS_MAPPED: [AtomicU64; UNITS_MAX / 64] = [const { AtomicU64::new(0) }; _];
static MAPPED_BYTES: AtomicUsize = AtomicUsize::new(0);
/// The number of granules in use, per unit.
static USED: [AtomicU16; UNITS_MAX] = [const { AtomicU16::new(0) }; _];
static STRANDED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Returns possible starts of the range, from a quarter of the address space upwards. Linux puts
/// programs at the bottom or at two thirds, and other mappings near the top, above a third or below
/// a sixth.
pub(crate) fn candidates() -> impl Iterator<Item = usize> {
    // SAFETY: the call takes no pointers. Its result is an address in the main thread's stack.
    let top = unsafe { libc::getauxval(libc::AT_RANDOM) } as usize;
    let step = (top / 32).max(UNIT_MAX);
    // The kernel has randomized the program's address.
    let random = ((&raw const MAPPED_BYTES).addr() << 9) % step;
    (8..32).map(move |it| (it * step + random).next_multiple_of(UNIT_MAX))
}

/// Maps zeroed memory at exactly `at`, and exposes its provenance.
pub(crate) fn map_at(at: *mut u8, bytes: usize) -> Option<()> {
    let access = ProtFlags::READ | ProtFlags::WRITE;
    let flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
    // SAFETY: without `MAP_FIXED`, the address is a hint that the kernel follows if it is free.
    let start = unsafe { mmap_anonymous(at.cast(), bytes, access, flags) }.ok()?;
    if start.expose_provenance() != at.addr() {
        // SAFETY: nothing refers to the new mapping.
        let _ = unsafe { munmap(start, bytes) };
        return None;
    }
    Some(())
}

pub(crate) fn mapped_bytes() -> usize {
    MAPPED_BYTES.load(Relaxed)
}

/// Returns the free memory that cannot be unmapped, because it lies between blocks that are in use.
/// Only blocks that fit into these gaps can use it. Costs one load.
#[inline]
pub fn stranded_bytes() -> usize {
    STRANDED_BYTES.load(Relaxed)
}

fn is_mapped(unit: usize) -> bool {
    (IS_MAPPED.get(unit / 64)).is_some_and(|it| it.load(Relaxed) >> (unit % 64) & 1 == 1)
}

fn mapped_neighbors(unit: usize) -> usize {
    usize::from(is_mapped(unit.wrapping_sub(1))) + usize::from(is_mapped(unit + 1))
}

/// Returns the size of a unit. One block keeps its whole unit mapped, so if mapped memory is
/// limited, units are as small as [`PIECES_MAX`] allows.
fn unit_bytes() -> usize {
    let limits = [Resource::As, Resource::Data].map(|it| getrlimit(it).current);
    let limit = limits.into_iter().flatten().min().unwrap_or(u64::MAX);
    let bytes = (limit / PIECES_MAX as u64).clamp(PAGE as u64, UNIT_MAX as u64);
    (bytes as usize).next_power_of_two()
}

/// Returns whether mapped memory is so limited that the heap can run out of it.
pub(crate) fn is_limited() -> bool {
    unit_bytes() < UNIT_MAX
}

/// The right to map and unmap the heap. The pool has the only one. Ranges are offsets in the heap.
pub(crate) struct Units {
    /// The size of a unit, or 0 before the first one is mapped.
    size: usize,
    /// The number of separate mappings.
    pieces: usize,
}

impl Units {
    pub const NONE: Units = Units { size: 0, pieces: 0 };

    /// Records that the granules of `range` have been taken or put back.
    pub fn set_used(&mut self, range: Range<usize>, is_used: bool) {
        let (size, mask) = (self.size, self.size - 1);
        let gaps = |used: usize| (size - used) & mask;
        let (mut at, mut stranded) = (range.start, stranded_bytes());
        while at < range.end {
            let count = &USED[at >> size.trailing_zeros()];
            let bytes = (size - (at & mask)).min(range.end - at);
            let old = usize::from(count.load(Relaxed)) * GRANULE;
            let new = if is_used { old + bytes } else { old - bytes };
            count.store((new / GRANULE) as u16, Relaxed);
            stranded = stranded + gaps(new) - gaps(old);
            at += bytes;
        }
        STRANDED_BYTES.store(stranded, Relaxed);
    }

    /// Maps all units that overlap `range`. After a failure, some of them may be mapped.
    pub fn map(&mut self, range: Range<usize>) -> Option<()> {
        if self.size == 0 {
            self.size = unit_bytes();
        }
        let size = self.size;
        let end = Some(range.end.div_ceil(size)).filter(|it| *it <= UNITS_MAX)?;
        for unit in (range.start / size..end).filter(|it| !is_mapped(*it)) {
            map_at(region::address(unit * size), size)?;
            // Otherwise a process would use huge pages before it can apply `disable-thp`.
            if unit * size < 2 * UNIT_MAX {
                region::refuse_huge_pages(region::address(unit * size), size);
            }
            IS_MAPPED[unit / 64].fetch_or(1 << (unit % 64), Relaxed);
            MAPPED_BYTES.fetch_add(size, Relaxed);
            self.pieces = self.pieces + 1 - mapped_neighbors(unit);
        }
        Some(())
    }

    /// Unmaps the units that overlap `range` and lie within `free`.
    ///
    /// # Safety
    ///
    /// Nothing may access `free` before it is mapped again.
    pub unsafe fn unmap(&mut self, range: Range<usize>, free: Range<usize>) {
        let size = self.size;
        let first = (range.start / size).max(free.start.div_ceil(size));
        let end = range.end.div_ceil(size).min(free.end / size);
        for unit in (first..end).filter(|it| is_mapped(*it)) {
            let pieces = self.pieces + mapped_neighbors(unit) - 1;
            // SAFETY: the unit lies within `free`.
            if pieces <= PIECES_MAX.max(self.pieces)
                && unsafe { munmap(region::address(unit * size).cast(), size) }.is_ok()
            {
                IS_MAPPED[unit / 64].fetch_and(!(1 << (unit % 64)), Relaxed);
                MAPPED_BYTES.fetch_sub(size, Relaxed);
                self.pieces = pieces;
            }
        }
    }
}
