//! The memory of one chunk, before an allocator adopts it.

use std::ffi::c_void;
use std::mem::ManuallyDrop;

use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous, munmap};

use super::CHUNK;

/// An unused anonymous mapping of [`CHUNK`] bytes.
#[derive(Debug)]
pub(crate) struct Mapping(*mut c_void);

// SAFETY: a `Mapping` owns its memory, which is not tied to a thread.
unsafe impl Send for Mapping {}
// SAFETY: a shared reference gives no access to the memory.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps a chunk. `populate` backs it with physical memory at once, which is much cheaper than a
    /// fault for each OS page.
    pub fn new(populate: bool) -> Mapping {
        let flags = match populate {
            #[cfg(target_os = "linux")]
            true => MapFlags::PRIVATE | MapFlags::POPULATE,
            _ => MapFlags::PRIVATE,
        };
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: this creates a new anonymous mapping at an address that the kernel chooses.
        match unsafe { mmap_anonymous(std::ptr::null_mut(), CHUNK, access, flags) } {
            Ok(memory) => Mapping(memory),
            Err(error) => panic!("cannot allocate memory for keys: {error}"),
        }
    }

    /// Returns the memory, which the caller must unmap.
    pub(super) fn into_raw(self) -> *mut u8 {
        ManuallyDrop::new(self).0.cast()
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `new` mapped this region with the same size, and nothing refers to it.
        if let Err(error) = unsafe { munmap(self.0, CHUNK) } {
            panic!("cannot release key memory to the OS: {error}");
        }
    }
}
