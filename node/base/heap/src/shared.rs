//! The size classes of the global allocator, which all threads share.
//!
//! | block size | classes |
//! |---|---|
//! | up to 256 bytes | multiples of 8 |
//! | up to 1 KiB | multiples of 16 |
//! | up to 30 KiB | multiples of 16 whose blocks fill a whole number of a page's granules |

use std::alloc::Layout;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::class::Class;
use crate::region::{self, GRANULE, PAGE};

/// The ID of the first class.
pub(crate) const ID: u64 = 1 << 16;

const TINY_MAX: usize = 256;
const SMALL_MAX: usize = 1 << 10;
const BLOCK_MAX: usize = (PAGE - GRANULE) / 2;

const TINY_CLASSES: usize = TINY_MAX / 8;
/// Number of classes of up to [`SMALL_MAX`] bytes.
pub(crate) const SMALL_CLASSES: usize = TINY_CLASSES + (SMALL_MAX - TINY_MAX) / 16;
pub(crate) const CLASSES: usize = CLASS_OF[BLOCK_MAX / 16] as usize + 1;

/// Returns the block size for a multiple of 16 above [`SMALL_MAX`]: the largest one with which a
/// page holds as many blocks in as many granules.
const fn medium_size(size: usize) -> usize {
    let blocks = PAGE / size;
    (blocks * size).next_multiple_of(GRANULE) / blocks / 16 * 16
}

/// The classes of the sizes above [`SMALL_MAX`], indexed by a sixteenth of the size.
const CLASS_OF: [u8; BLOCK_MAX / 16 + 1] = {
    let mut classes = [0; BLOCK_MAX / 16 + 1];
    let (mut size, mut class) = (SMALL_MAX + 16, SMALL_CLASSES as u8);
    while size <= BLOCK_MAX {
        classes[size / 16] = class;
        class += (medium_size(size) == size) as u8;
        size += 16;
    }
    classes
};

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
    } else if size > PAGE / 3 && region::os_page() == PAGE {
        // Two such blocks leave up to a third of a page unused, which would be resident.
        None
    } else {
        let size = match layout.align() {
            0..=16 => size,
            _ => size.next_power_of_two(),
        };
        CLASS_OF.get(size.div_ceil(16)).map(|it| usize::from(*it))
    }
}

const SIZES: [u16; CLASSES] = {
    let mut sizes = [0; CLASSES];
    let (mut class, mut size) = (0, 0);
    while class < CLASSES {
        size = match class {
            ..TINY_CLASSES => size + 8,
            TINY_CLASSES..SMALL_CLASSES => size + 16,
            _ => medium_size(size + 16),
        };
        sizes[class] = size as u16;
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
                let Some(class) = class_of(layout) else {
                    let has_large_pages = region::os_page() == PAGE;
                    assert!(
                        (align > 16 || has_large_pages) && size > 16 << 10,
                        "{layout:?}"
                    );
                    continue;
                };
                let block = size_of_class(class);
                assert!(align > 16 || size < TINY_MAX || block < size + size / 9);
                assert!(block >= size && block.is_multiple_of(align), "{layout:?}");
                assert!(align > 8 || class == 0 || size_of_class(class - 1) < size);
            }
        }
        assert_eq!(class_of(Layout::new::<[u8; BLOCK_MAX + 1]>()), None);
    }
}
