//! Marks free blocks for AddressSanitizer, which cannot see this allocator. The functions do
//! nothing unless `cargo asan` builds them. Only the blocks of size classes are marked, not the
//! runs of the pool.

#[cfg(asan)]
unsafe extern "C" {
    fn __asan_poison_memory_region(at: *const u8, bytes: usize);
    fn __asan_unpoison_memory_region(at: *const u8, bytes: usize);
}

#[inline(always)]
pub(crate) fn poison(_at: *mut u8, _bytes: usize) {
    #[cfg(asan)]
    // SAFETY: this only updates the sanitizer's shadow memory.
    unsafe {
        __asan_poison_memory_region(_at, _bytes)
    }
}

#[inline(always)]
pub(crate) fn unpoison(_at: *mut u8, _bytes: usize) {
    #[cfg(asan)]
    // SAFETY: this only updates the sanitizer's shadow memory.
    unsafe {
        __asan_unpoison_memory_region(_at, _bytes)
    }
}
