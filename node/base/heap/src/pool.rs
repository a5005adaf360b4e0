//! The free runs of the heap, from which pages and large blocks are taken.
//!
//! A free run is *dirty* if it may be resident, and *clean* if it is zeroed and not resident.
//! Adjacent runs of the same kind are merged. Dirty runs are reused first. Clean runs may be
//! unmapped. If OS pages are larger than granules, the ends of a clean run stay resident as long as
//! they share a page with another run.
//!
//! ```text
//!  tags of a free run   │ length << 2 | kind │ before │ after │ 0 … 0 │ length << 2 | kind │
//! ```
//!
//! All other tags are zero, so any part of a taken run can be returned separately. `before` and
//! `after` link a clean run into the list of its bin. A dirty run holds them in its own memory.
//! Clean runs of fewer than four granules are too short for any request, and are in no list.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::mm::{Advice, madvise};

use crate::mapping::{self, Units};
use crate::region::{self, GRANULE, PAGE, Region};

/// Runs below this length in granules have a bin each. Longer ones have eight bins per doubling.
const EXACT_BINS: usize = 32;
const BINS: usize = u128::BITS as usize;
/// Number of runs per bin that a request examines.
const TRIES: usize = 4;
/// Minimum length of a clean run whose tags have room for links.
const LINKED_MIN: usize = 4;

/// While the heap grows, it keeps dirty runs of at most this many bytes, or of a 64th of the taken
/// memory if that is more.
const DIRTY_BYTES_KEPT: usize = 2 << 20;
/// Bytes that one [`release_step`] returns, in about 100 µs.
const RELEASE_BYTES: usize = 512 << 10;

const NONE: u32 = u32::MAX;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Dirty = 0,
    Clean = 1,
}

impl Kind {
    fn tag(self, len: usize) -> u32 {
        (len as u32) << 2 | (self as u32 + 1)
    }

    /// Returns the length in a boundary tag, if the tag is of this kind.
    fn len_in(self, tag: u32) -> Option<usize> {
        (tag & 3 == self as u32 + 1).then_some(tag as usize >> 2)
    }
}

/// Positions and lengths are in granules.
struct Pool {
    region: Region,
    units: Units,
    /// The first run of each bin, by kind.
    bins: [[u32; BINS]; 2],
    /// One bit for each bin that is not empty.
    filled: [u128; 2],
    dirty: usize,
    /// The lowest value of `dirty` in this period.
    dirty_min: usize,
    /// What remains to be released in this period.
    due: usize,
}

static POOL: Mutex<Pool> = Mutex::new(Pool {
    region: Region::EMPTY,
    units: Units::NONE,
    bins: [[NONE; BINS]; 2],
    filled: [0; 2],
    dirty: 0,
    dirty_min: 0,
    due: 0,
});

static TAKEN_BYTES: AtomicUsize = AtomicUsize::new(0);

fn lock() -> MutexGuard<'static, Pool> {
    POOL.lock().unwrap_or_else(PoisonError::into_inner)
}

fn bin_of(len: usize) -> usize {
    if len < EXACT_BINS {
        return len;
    }
    let doublings = (len / EXACT_BINS).ilog2() as usize;
    let eighth = len >> (doublings + 2) & 7;
    (EXACT_BINS + doublings * 8 + eighth).min(BINS - 1)
}

fn bytes_of(start: usize, len: usize) -> Range<usize> {
    start * GRANULE..(start + len) * GRANULE
}

impl Pool {
    /// Returns the links of a free run that is, or is about to be, in a list.
    fn links(&mut self, kind: Kind, start: usize) -> &mut [u32] {
        match kind {
            Kind::Clean => &mut self.region.tags()[start + 1..start + 3],
            // SAFETY: the pool owns the run, which is aligned and longer than two words.
            Kind::Dirty => unsafe {
                std::slice::from_raw_parts_mut(region::address(start * GRANULE).cast(), 2)
            },
        }
    }

    /// Returns the length of the free run whose first or last granule is `at`, if it is of `kind`.
    fn len_at(&mut self, kind: Kind, at: usize) -> Option<usize> {
        kind.len_in(*self.region.tags().get(at)?)
    }

    /// Adds a run that has no free neighbor of the same kind.
    fn link(&mut self, kind: Kind, start: usize, len: usize) {
        if len == 0 {
            return;
        }
        let tags = self.region.tags();
        (tags[start], tags[start + len - 1]) = (kind.tag(len), kind.tag(len));
        match kind {
            Kind::Dirty => self.dirty += len,
            Kind::Clean if len < LINKED_MIN => return,
            Kind::Clean => {}
        }
        let bin = bin_of(len);
        let first = std::mem::replace(&mut self.bins[kind as usize][bin], start as u32);
        self.filled[kind as usize] |= 1 << bin;
        self.links(kind, start).copy_from_slice(&[NONE, first]);
        if first != NONE {
            self.links(kind, first as usize)[0] = start as u32;
        }
    }

    fn unlink(&mut self, kind: Kind, start: usize, len: usize) {
        let tags = self.region.tags();
        (tags[start], tags[start + len - 1]) = (0, 0);
        match kind {
            Kind::Dirty => self.dirty -= len,
            Kind::Clean if len < LINKED_MIN => return,
            Kind::Clean => {}
        }
        let links = self.links(kind, start);
        let (before, after) = (links[0], links[1]);
        links.fill(0);
        if after != NONE {
            self.links(kind, after as usize)[0] = before;
        }
        if before != NONE {
            self.links(kind, before as usize)[1] = after;
            return;
        }
        let bin = bin_of(len);
        self.bins[kind as usize][bin] = after;
        if after == NONE {
            self.filled[kind as usize] &= !(1 << bin);
        }
    }

    /// Adds a run, and returns the bytes of the run that it has become a part of.
    fn insert(&mut self, kind: Kind, mut start: usize, mut len: usize) -> Range<usize> {
        if let Some(more) = self.len_at(kind, start + len) {
            self.unlink(kind, start + len, more);
            len += more;
        }
        if let Some(more) = self.len_at(kind, start.wrapping_sub(1)) {
            start -= more;
            self.unlink(kind, start, more);
            len += more;
        }
        self.link(kind, start, len);
        bytes_of(start, len)
    }

    /// Adds a run that has been [cleared](region::clear), and returns to the OS what it shares only
    /// with its clean neighbors.
    fn insert_cleared(&mut self, start: usize, len: usize) {
        let (added, page) = (bytes_of(start, len), region::os_page());
        let free = self.insert(Kind::Clean, start, len);
        for edge in [added.start, added.end] {
            let at = edge / page * page;
            if at != edge && free.start <= at && at + page <= free.end {
                // SAFETY: the page lies within a free run.
                unsafe { region::discard(at, page) };
            }
        }
        // SAFETY: a clean run is not accessed before `claim` has mapped it.
        unsafe { self.units.unmap(added, free) };
    }

    /// Like [`Pool::cut`], for memory that is about to be used. Fails if it cannot be mapped.
    fn claim(&mut self, kind: Kind, run: (usize, usize), at: usize, len: usize) -> Option<()> {
        if kind == Kind::Clean && self.units.map(bytes_of(at, len)).is_none() {
            // SAFETY: the run is still clean.
            unsafe { self.units.unmap(bytes_of(at, len), bytes_of(run.0, run.1)) };
            return None;
        }
        self.cut(kind, run, at, len);
        self.units.set_used(bytes_of(at, len), true);
        Some(())
    }

    /// Removes `len` granules at `at` from a free run.
    fn cut(&mut self, kind: Kind, (start, whole): (usize, usize), at: usize, len: usize) {
        self.unlink(kind, start, whole);
        self.link(kind, start, at - start);
        self.link(kind, at + len, start + whole - (at + len));
        self.dirty_min = self.dirty_min.min(self.dirty);
    }

    /// Returns one of the shortest runs that contain `len` granules at a multiple of `align`.
    fn find(&mut self, kind: Kind, len: usize, align: usize) -> Option<(usize, usize)> {
        let mut bins = self.filled[kind as usize] & u128::MAX << bin_of(len);
        while bins != 0 {
            let mut next = self.bins[kind as usize][bins.trailing_zeros() as usize];
            for _ in 0..TRIES {
                let start = next as usize;
                let whole = self.len_at(kind, start)?;
                if start.next_multiple_of(align) + len <= start + whole {
                    return Some((start, whole));
                }
                next = self.links(kind, start)[1];
                if next == NONE {
                    break;
                }
            }
            bins &= bins - 1;
        }
        None
    }

    /// Finds a run for a request, and grows the heap if there is none.
    fn provide(
        &mut self,
        len: usize,
        align: usize,
        wanted: Kind,
    ) -> Option<(Kind, (usize, usize))> {
        if wanted == Kind::Dirty
            && let Some(run) = self.find(Kind::Dirty, len, align)
        {
            return Some((Kind::Dirty, run));
        }
        loop {
            if let Some(run) = self.find(Kind::Clean, len, align) {
                return Some((Kind::Clean, run));
            }
            let (offset, bytes) = self.region.grow((len + align) * GRANULE)?;
            self.insert(Kind::Clean, offset / GRANULE, bytes / GRANULE);
        }
    }
}

/// Memory that has been taken from the pool.
pub(crate) struct Run {
    pub offset: usize,
    /// Whether it is zeroed and not resident.
    pub is_clean: bool,
}

/// Takes `bytes` bytes, a multiple of [`GRANULE`]. `align` must be a power of two of at most
/// [`PAGE`]. Returns `None` if the OS has no more memory.
pub(crate) fn take(bytes: usize, align: usize) -> Option<Run> {
    or_after_purge(|| take_preferring(Kind::Dirty, bytes, align))
}

/// Takes a page that is not resident, for a caller that may use only a part of it.
pub(crate) fn take_clean_page() -> Option<Run> {
    or_after_purge(|| take_preferring(Kind::Clean, PAGE, PAGE))
}

/// Repeats a request that the OS has refused, after returning all free runs to it.
pub(crate) fn or_after_purge<T>(request: impl Fn() -> Option<T>) -> Option<T> {
    request().or_else(|| {
        purge(free_bytes());
        request()
    })
}

fn take_preferring(wanted: Kind, bytes: usize, align: usize) -> Option<Run> {
    let (len, align) = (bytes / GRANULE, align.div_ceil(GRANULE));
    let mut pool = lock();
    let (kind, run) = pool.provide(len, align, wanted)?;
    let at = run.0.next_multiple_of(align);
    pool.claim(kind, run, at, len)?;
    drop(pool);
    on_taken(kind, bytes);
    Some(Run {
        offset: at * GRANULE,
        is_clean: kind == Kind::Clean,
    })
}

/// Takes the `bytes` bytes that follow a taken run, which ends at `offset`, if they are free.
pub(crate) fn take_at(offset: usize, bytes: usize) -> bool {
    let (at, len) = (offset / GRANULE, bytes / GRANULE);
    let mut pool = lock();
    for kind in [Kind::Dirty, Kind::Clean] {
        if let Some(whole) = pool.len_at(kind, at).filter(|whole| *whole >= len)
            && pool.claim(kind, (at, whole), at, len).is_some()
        {
            drop(pool);
            on_taken(kind, bytes);
            return true;
        }
    }
    false
}

fn on_taken(kind: Kind, bytes: usize) {
    TAKEN_BYTES.fetch_add(bytes, Ordering::Relaxed);
    if kind == Kind::Clean {
        make_way(bytes);
    }
}

/// Releases dirty runs in exchange for `bytes` bytes that are about to become resident, so that
/// memory of the wrong shape does not raise the peak.
pub(crate) fn make_way(bytes: usize) {
    let kept = DIRTY_BYTES_KEPT.max(taken_bytes() / 64);
    purge(free_bytes().saturating_sub(kept).min(bytes));
}

/// Puts whole granules back.
///
/// # Safety
///
/// The caller must own the range, and must not use it again.
pub(crate) unsafe fn put(offset: usize, bytes: usize) {
    TAKEN_BYTES.fetch_sub(bytes, Ordering::Relaxed);
    let mut pool = lock();
    pool.units.set_used(offset..offset + bytes, false);
    pool.insert(Kind::Dirty, offset / GRANULE, bytes / GRANULE);
}

/// Returns about `bytes` bytes of dirty runs to the OS, the shortest runs first.
pub(crate) fn purge(bytes: usize) {
    let mut left = bytes.div_ceil(GRANULE);
    while left > 0 {
        let mut pool = lock();
        let Some((start, whole)) = pool.find(Kind::Dirty, 1, 1) else {
            return;
        };
        // Cut from the end, because the start of a run is reused first.
        let len = whole.min(left);
        let at = start + whole - len;
        pool.cut(Kind::Dirty, (start, whole), at, len);
        drop(pool);
        // SAFETY: the range was free, and is in no run until it is inserted again.
        unsafe { region::clear(at * GRANULE, len * GRANULE) };
        lock().insert_cleared(at, len);
        left -= len;
    }
}

pub(crate) fn age() {
    let mut pool = lock();
    (pool.due, pool.dirty_min) = (pool.dirty_min, pool.dirty);
}

/// Returns a part of the memory that [`age`](crate::age) found idle to the OS. The result is
/// whether more remains.
pub fn release_step() -> bool {
    let mut pool = lock();
    let due = pool.due.min(pool.dirty);
    let len = due.min(RELEASE_BYTES / GRANULE);
    pool.due = due - len;
    drop(pool);
    purge(len * GRANULE);
    due > len
}

/// Returns the size of all pages and large blocks. Costs one load.
#[inline]
pub fn taken_bytes() -> usize {
    TAKEN_BYTES.load(Ordering::Relaxed)
}

/// Returns the free memory that is mapped. It counts against `RLIMIT_AS` and `RLIMIT_DATA`, but is
/// available for new blocks, unless it is [stranded](crate::stranded_bytes). Costs two loads.
pub fn spare_mapped_bytes() -> usize {
    mapping::mapped_bytes().saturating_sub(taken_bytes())
}

/// Returns the free memory that has not been returned to the OS yet.
pub fn free_bytes() -> usize {
    lock().dirty * GRANULE
}

/// Resident pages that no size class owns yet. Making 1 MiB resident at once is much cheaper than a
/// fault for each OS page, and any thread can do it.
#[derive(Debug)]
pub struct Chunk {
    offset: usize,
    bytes: usize,
}

impl Chunk {
    /// Returns `None` if the OS has no more memory.
    pub fn populated() -> Option<Chunk> {
        let bytes = 16 * PAGE;
        let offset = take(bytes, PAGE)?.offset;
        let at = region::address(offset).cast();
        // SAFETY: the range was just taken, and the advice does not change its content. Kernels
        // before 5.14 refuse it, which is harmless.
        let _ = unsafe { madvise(at, bytes, Advice::LinuxPopulateWrite) };
        Some(Chunk { offset, bytes })
    }

    pub(crate) fn take_page(&mut self) -> Option<Run> {
        self.bytes = self.bytes.checked_sub(PAGE)?;
        self.offset += PAGE;
        Some(Run {
            offset: self.offset - PAGE,
            is_clean: false,
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes == 0
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        if !self.is_empty() {
            // SAFETY: the chunk owns the pages that it has not handed out.
            unsafe { put(self.offset, self.bytes) };
        }
    }
}
