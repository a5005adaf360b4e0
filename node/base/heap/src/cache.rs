//! Each thread's cache of free small blocks, which lets most calls avoid the lock of their class.
//!
//! To its class, a cached block is allocated. A block in a page that is being evacuated is not
//! cached, because reusing it would keep the page.

use std::cell::Cell;
use std::ffi::c_void;
use std::ptr::{NonNull, null_mut};
use std::sync::OnceLock;

use crate::region;
use crate::sanitizer::{poison, unpoison};
use crate::shared::{self, SMALL_CLASSES};

/// Returns how many blocks of a class a thread keeps: about 4 KiB. Half of them are exchanged with
/// the class at a time.
const fn blocks_max(class: usize) -> u8 {
    match 4096 / shared::size_of_class(class) {
        ..8 => 8,
        blocks @ ..64 => blocks as u8,
        _ => 64,
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Unused,
    Open,
    /// The thread is exiting, or could not arrange to flush the cache when it does.
    Closed,
}

struct Cache {
    /// The first block of each class. A block starts with the address of the next.
    first: [Cell<*mut u8>; SMALL_CLASSES],
    /// How many more blocks of each class fit. Zero unless the cache is open.
    room: [Cell<u8>; SMALL_CLASSES],
    phase: Cell<Phase>,
}

thread_local! {
    // It has no `Drop`, because registering a destructor with the standard library may allocate.
    static CACHE: Cache = const {
        Cache {
            first: [const { Cell::new(null_mut()) }; SMALL_CLASSES],
            room: [const { Cell::new(0) }; SMALL_CLASSES],
            phase: Cell::new(Phase::Unused),
        }
    };
}

impl Cache {
    #[inline]
    fn pop(&self, class: usize) -> Option<*mut u8> {
        let block = NonNull::new(self.first[class].get())?.as_ptr();
        unpoison(block, shared::size_of_class(class));
        // SAFETY: the cache owns the block, which `push` has linked.
        self.first[class].set(unsafe { block.cast::<*mut u8>().read() });
        self.room[class].update(|room| room + 1);
        Some(block)
    }

    /// # Safety
    ///
    /// The caller must give up `block`, which must be of this class. There must be room.
    #[inline]
    unsafe fn push(&self, class: usize, block: *mut u8) {
        // SAFETY: every block holds an aligned pointer.
        unsafe { (block.cast::<*mut u8>()).write(self.first[class].replace(block)) };
        poison(block, shared::size_of_class(class));
        self.room[class].update(|room| room - 1);
    }

    /// Opens the cache on its first use, and returns whether it is open.
    fn open(&self) -> bool {
        if self.phase.get() == Phase::Unused {
            self.phase.set(Phase::Closed);
            if close_on_exit() {
                self.phase.set(Phase::Open);
                (0..SMALL_CLASSES).for_each(|class| self.room[class].set(blocks_max(class)));
            }
        }
        self.phase.get() == Phase::Open
    }

    #[cold]
    fn refill(&self, class: usize) -> *mut u8 {
        let wanted = if self.open() {
            blocks_max(class) / 2
        } else {
            0
        };
        let mut shared = shared::lock(class);
        let block = shared.alloc();
        for _ in 1..wanted {
            if !shared.0.has_room() {
                break;
            }
            // SAFETY: the block was just allocated, and the cache of this class was empty.
            unsafe { self.push(class, shared.alloc()) };
        }
        block
    }

    /// Frees `block`, and enough cached blocks that `room` more fit.
    ///
    /// # Safety
    ///
    /// The caller must give up `block`, which must be of this class.
    #[cold]
    unsafe fn spill(&self, class: usize, block: *mut u8, room: u8) {
        let mut shared = shared::lock(class);
        // SAFETY: the blocks are of this class, and nothing else refers to them.
        unsafe {
            shared.free(block);
            while self.room[class].get() < room
                && let Some(block) = self.pop(class)
            {
                shared.free(block);
            }
        }
    }
}

/// Arranges for the calling thread's cache to be flushed when the thread exits.
fn close_on_exit() -> bool {
    extern "C" fn close(_: *mut c_void) {
        flush();
        CACHE.with(|cache| {
            cache.phase.set(Phase::Closed);
            cache.room.iter().for_each(|room| room.set(0));
        });
        crate::global::flush_count();
    }
    static KEY: OnceLock<Option<libc::pthread_key_t>> = OnceLock::new();
    let key = KEY.get_or_init(|| {
        let mut key = 0;
        // SAFETY: the pointer is valid for the call.
        (unsafe { libc::pthread_key_create(&raw mut key, Some(close)) } == 0).then_some(key)
    });
    // SAFETY: the key is valid. The value only has to be non-null, and is never dereferenced.
    key.is_some_and(|key| unsafe { libc::pthread_setspecific(key, std::ptr::dangling()) } == 0)
}

/// Returns a block of a class, or null if the OS has no more memory.
#[inline]
pub(crate) fn alloc(class: usize) -> *mut u8 {
    if class >= SMALL_CLASSES {
        return shared::lock(class).alloc();
    }
    CACHE.with(|cache| cache.pop(class).unwrap_or_else(|| cache.refill(class)))
}

/// # Safety
///
/// `block` must be an allocated block of this class that is not used again.
#[inline]
pub(crate) unsafe fn free(class: usize, block: *mut u8) {
    // SAFETY: the caller gives up the block, and it is pushed only if there is room.
    unsafe {
        if class >= SMALL_CLASSES || region::is_leaving(block) {
            return shared::lock(class).free(block);
        }
        CACHE.with(|cache| {
            if cache.room[class].get() > 0 {
                cache.push(class, block);
            } else {
                cache.open();
                cache.spill(class, block, blocks_max(class) / 2);
            }
        });
    }
}

/// Frees the blocks that the calling thread has cached, each of which keeps its page in use.
pub fn flush() {
    CACHE.with(|cache| {
        for class in 0..SMALL_CLASSES {
            if let Some(block) = cache.pop(class) {
                // SAFETY: the block was just removed from the cache of this class.
                unsafe { cache.spill(class, block, u8::MAX) };
            }
        }
    });
}
