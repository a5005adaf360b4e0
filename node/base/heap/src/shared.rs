//! The size classes of the global allocator, which all threads share.
//!
//! | block size | classes |
//! |---|---|
//! | up to 256 bytes | multiples of 8 |
//! | up to 1 KiB | multiples of 16 |
//! | up to 16 KiB | for each number of blocks per page, the largest multiple of 16 that fits |

use std::alloc::Layout;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::class::Class;
use crate::region::{self, PAGE};

/// The ID of the first class.
pub(crate) const ID: u64 = 1 << 16;

const TINY_MAX: usize = 256;
const SMALL_MAX: usize = 1 << 10;
const BLOCK_MAX: usize = 16 << 10;

const TINY_CLASSES: usize = TINY_MAX / 8;
/// Number of classes of up to [`SMALL_MAX`] bytes.
pub(crate) const SMALL_CLASSES: usize = TINY_CLASSES + (SMALL_MAX - TINY_MAX) / 16;
pub(crate) const CLASSES: usize = SMALL_CLASSES + PAGE / SMALL_MAX - PAGE / BLOCK_MAX;

/// Returns the class for a layout of nonzero size, or `None` if it needs a run of its own.
///
/// A block is aligned to every power of two that divides its size, because pages are aligned.
#[inline]
pub(crate) fn class_of(layout: Layout) -> Option<usize> {
    let size = layout.pad_to_align().size();
    if size <= TINY_MAX {
        Some((size - 1) / 8)
    } else if size <= SMALL_MAX {
        Some(TINY_CLASSES + (size - TINY_MAX - 1) / 16)
    } else if size <= BLOCK_MAX {
        let size = match layout.align() {
            0..=16 => size.next_multiple_of(16),
            _ => size.next_power_of_two(),
        };
        Some(SMALL_CLASSES + PAGE / SMALL_MAX - 1 - (PAGE as u32 / size as u32) as usize)
    } else {
        None
    }
}

const SIZES: [u16; CLASSES] = {
    let mut sizes = [0; CLASSES];
    let mut class = 0;
    while class < CLASSES {
        sizes[class] = match class {
            ..TINY_CLASSES => (class + 1) * 8,
            TINY_CLASSES..SMALL_CLASSES => TINY_MAX + (class - TINY_CLASSES + 1) * 16,
            _ => PAGE / (SMALL_CLASSES + PAGE / SMALL_MAX - 1 - class) / 16 * 16,
        } as u16;
        class += 1;
    }
    sizes
};

#[inline]
pub(crate) const fn size_of_class(class: usize) -> usize {
    SIZES[class] as usize
}

/// Aligned so that two classes never share a cache line.
#[repr(align(64))]
struct Shared(Mutex<Class>);

static SHARED: [Shared; CLASSES] = {
    let mut all = [const { Shared(Mutex::new(Class::new(ID, 8))) }; CLASSES];
    let mut index = 0;
    while index < CLASSES {
        let class = Class::new(ID + index as u64, size_of_class(index));
        all[index] = Shared(Mutex::new(class));
        index += 1;
    }
    all
};

/// Exclusive access to one class.
pub(crate) struct Locked(pub MutexGuard<'static, Class>);

pub(crate) fn lock(class: usize) -> Locked {
    Locked((SHARED[class].0.lock()).unwrap_or_else(PoisonError::into_inner))
}

impl Locked {
    /// Returns null if the OS has no more memory.
    #[inline]
    pub fn alloc(&mut self) -> *mut u8 {
        if !self.0.has_room() && self.0.add_page(None).is_none() {
            return std::ptr::null_mut();
        }
        // SAFETY: the class has room.
        region::address(unsafe { self.0.alloc() })
    }

    /// # Safety
    ///
    /// `block` must be an allocated block of this class that is not used again.
    #[inline]
    pub unsafe fn free(&mut self, block: *mut u8) {
        // SAFETY: the caller upholds the same contract.
        unsafe { self.0.free(region::offset(block)) }
    }
}

pub(crate) fn wasted_bytes() -> usize {
    (0..CLASSES).map(|class| lock(class).0.wasted_bytes()).sum()
}

pub(crate) fn release_spare_pages() {
    (0..CLASSES).for_each(|class| lock(class).0.release_spare_page());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_layout_gets_the_smallest_class_that_holds_and_aligns_it() {
        for align in (0..=14).map(|bits| 1 << bits) {
            for size in 1..=BLOCK_MAX {
                let layout = Layout::from_size_align(size, align).unwrap();
                let class = class_of(layout).unwrap();
                let block = size_of_class(class);
                assert!(block >= size && block.is_multiple_of(align), "{layout:?}");
                assert!(align > 8 || class == 0 || size_of_class(class - 1) < size);
            }
        }
        assert_eq!(class_of(Layout::new::<[u8; BLOCK_MAX + 1]>()), None);
    }
}
