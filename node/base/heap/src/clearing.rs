//! Selects pages to evacuate, and afterwards returns the unused parts of the others to the OS.
//!
//! Pages are first counted by size class and occupancy. In each class, the emptiest pages are
//! selected, as many as the remaining pages can absorb. A selected page receives no new allocations
//! and is released once its last block is moved or freed. Pages that could not be emptied are put
//! back into use at the end.

use std::sync::atomic::Ordering;

use crate::class::{Class, Occupancy};
use crate::region::{self, PAGE};
use crate::slabs::{self, Slabs};
use crate::{cache, mapping, shared};

/// Number of occupancy buckets. Pages in the last one are never evacuated, because too much would
/// have to move for little gain.
const LEVELS: usize = 16;
/// Number of pages examined per step, which takes tens of microseconds.
const PAGES_PER_STEP: usize = 1024;
/// Cost of trimming a page relative to examining one.
const COST_OF_TRIM: usize = 128;

/// The pages of one size class.
#[derive(Clone, Copy, Default)]
struct Census {
    /// The pages with holes in each bucket. After counting, only those still to be selected.
    sparse: [u32; LEVELS - 1],
    pages: u32,
    live: u64,
    capacity: u64,
}

impl Census {
    fn bucket(&mut self, page: &Occupancy) -> Option<&mut u32> {
        let level = page.live * LEVELS / page.capacity;
        self.sparse.get_mut(level).filter(|_| page.has_holes)
    }

    /// Keeps the emptiest pages in `sparse`. Less than a page of blocks may find no room in the
    /// others. They fill a new page from its start, and leave the rest of it untouched.
    fn select(&mut self) {
        let needed = self.live.checked_div(self.capacity).unwrap_or(0) as u32;
        let mut more = self.pages.saturating_sub(needed + needed / 64);
        for pages in &mut self.sparse {
            *pages = more.min(*pages);
            more -= *pages;
        }
    }
}

/// One round of compaction over an engine's [`Slabs`] and the global allocator.
///
/// Call [`choose_step`](Self::choose_step) until it is done, then move blocks with a
/// [`Mover`](crate::Mover), then call [`release_step`](Self::release_step) until it is done. The
/// first two parts can be cut short.
pub struct Clearing {
    /// The classes of the slabs, followed by the shared ones.
    classes: Vec<Census>,
    stage: Stage,
    next_page: u32,
    chosen_bytes: usize,
    pinned_bytes: usize,
    trimmed_bytes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Counting,
    Choosing,
    Releasing,
}

impl Default for Clearing {
    fn default() -> Self {
        Clearing {
            classes: vec![Census::default(); slabs::CLASSES + shared::CLASSES],
            stage: Stage::Counting,
            next_page: 0,
            chosen_bytes: 0,
            pinned_bytes: 0,
            trimmed_bytes: 0,
        }
    }
}

/// Calls `visit` with the class that owns a page, that class's index and the page's number, for
/// the next pages of `slabs` and of the global allocator. `visit` returns its cost, and must not
/// allocate. The result is whether pages remain; otherwise `next` starts over.
fn walk(
    slabs: &mut Slabs,
    next: &mut u32,
    mut visit: impl FnMut(&mut Class, usize, u32) -> usize,
) -> bool {
    cache::flush();
    let mut cost = 0;
    while cost < PAGES_PER_STEP {
        let number = *next;
        if number as usize >= region::len() / PAGE {
            *next = 0;
            return false;
        }
        *next += 1;
        cost += 1;
        // SAFETY: the page lies within the heap.
        let owner = &unsafe { region::page(number) }.owner;
        let id = owner.load(Ordering::Relaxed);
        let shared = id.wrapping_sub(shared::ID) as usize;
        if let Some((index, class)) = slabs.class(id) {
            cost += visit(class, index, number);
        } else if shared < shared::CLASSES {
            let mut class = shared::lock(shared);
            // The page may have changed its owner before the lock was taken.
            if owner.load(Ordering::Relaxed) == id {
                cost += visit(&mut class.0, slabs::CLASSES + shared, number);
            }
        }
    }
    true
}

impl Clearing {
    /// Advances the selection. Returns whether work remains.
    pub fn choose_step(&mut self, slabs: &mut Slabs) -> bool {
        let is_counting = self.stage == Stage::Counting;
        let has_more = walk(slabs, &mut self.next_page, |class, index, number| {
            let census = &mut self.classes[index];
            // SAFETY: the class owns the page.
            let page = unsafe { class.occupancy(number) };
            if is_counting {
                census.pages += u32::from(page.live > 0);
                census.live += page.live as u64;
                census.capacity = page.capacity as u64;
                if let Some(pages) = census.bucket(&page) {
                    *pages += 1;
                }
            } else if let Some(pages @ 1..) = census.bucket(&page) {
                *pages -= 1;
                // SAFETY: the class owns the page, and a page with holes holds a block.
                self.chosen_bytes += unsafe { class.set_leaving(number, true) };
            }
            0
        });
        if is_counting && !has_more {
            self.classes.iter_mut().for_each(Census::select);
            self.stage = Stage::Choosing;
        }
        has_more || is_counting
    }

    /// Returns whether any page was selected, so that there are blocks to move.
    pub fn has_chosen(&self) -> bool {
        self.chosen_bytes > 0
    }

    /// Puts pages that could not be emptied back into use, and trims sparse pages. Returns whether
    /// work remains.
    pub fn release_step(&mut self, slabs: &mut Slabs) -> bool {
        if self.stage != Stage::Releasing {
            (self.stage, self.next_page) = (Stage::Releasing, 0);
        }
        // A trimmed page stays mapped, and no later round would evacuate it.
        let trims = !mapping::is_limited();
        walk(slabs, &mut self.next_page, |class, _, number| {
            // SAFETY: the class owns the page.
            let trimmed = unsafe {
                self.pinned_bytes += class.set_leaving(number, false);
                if trims { class.trim(number) } else { None }
            };
            self.trimmed_bytes += trimmed.unwrap_or(0);
            trimmed.map_or(0, |_| COST_OF_TRIM)
        })
    }

    /// Returns the resident memory that the finished round has freed, regardless of what other
    /// allocations and frees did meanwhile.
    pub fn freed_bytes(&self) -> usize {
        self.chosen_bytes.saturating_sub(self.pinned_bytes) + self.trimmed_bytes
    }
}
