//! Reports large allocations and stack overflows, for which libFuzzer otherwise needs a sanitizer.

use std::alloc::{GlobalAlloc, Layout, System};

/// Catches a reservation for a length in the input, which uses no resident memory until written.
const ALLOCATION_BYTES_MAX: usize = 128 << 20;

struct Capped;

#[global_allocator]
static ALLOCATOR: Capped = Capped;

// SAFETY: Every block comes from `System`, and returns to it.
unsafe impl GlobalAlloc for Capped {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.size() > ALLOCATION_BYTES_MAX {
            return std::ptr::null_mut();
        }
        // SAFETY: The caller has the same obligations.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: The caller has the same obligations.
        unsafe { System.dealloc(block, layout) }
    }
}

/// Gives libFuzzer's signal handler a stack on which it can save the input.
pub fn report_stack_overflows() {
    let memory = vec![0u8; 1 << 20].leak();
    let stack = libc::stack_t {
        ss_sp: memory.as_mut_ptr().cast(),
        ss_flags: 0,
        ss_size: memory.len(),
    };
    // SAFETY: The memory is never freed, and has no other use.
    let status = unsafe { libc::sigaltstack(&stack, std::ptr::null_mut()) };
    assert_eq!(status, 0);
}
