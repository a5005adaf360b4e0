//! Measures resident memory, and simulates the 16 and 64 KiB pages of arm64 kernels.
//!
//! In a simulation, `sysconf` reports the larger size, and a page of the heap counts as resident if
//! any part of it is. The heap itself asserts that it discards only whole pages.

use std::sync::LazyLock;

use holdfast_heap::Slabs;

/// Returns the page size that the heap sees.
pub fn page_bytes() -> usize {
    // SAFETY: the call takes no pointers.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
}

fn real_page_bytes() -> usize {
    // SAFETY: the call takes no pointers.
    unsafe { libc::getauxval(libc::AT_PAGESZ) as usize }
}

pub fn resident_bytes() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    let pages: usize = statm.split(' ').nth(1).unwrap().parse().unwrap();
    (pages + untouched_parts()) * real_page_bytes()
}

/// Returns the number of real pages that only the simulated kernel would have made resident.
fn untouched_parts() -> usize {
    static HEAP_START: LazyLock<usize> = LazyLock::new(|| {
        let mut slabs = Slabs::default();
        let piece = slabs.alloc(1);
        // SAFETY: the piece is live.
        unsafe { piece.address() }.addr() - piece.bits() as usize
    });
    let real = real_page_bytes();
    if page_bytes() == real {
        return 0;
    }
    // These cover at least 1 GiB, which is more than the tests use.
    let mut flags = [0u8; 1 << 18];
    const UNIT: usize = 2 << 20;
    for (unit, flags) in flags.chunks_mut(UNIT / real).enumerate() {
        let start = std::ptr::without_provenance_mut(*HEAP_START + unit * UNIT);
        // SAFETY: the call writes one byte per page.
        let result = unsafe { libc::mincore(start, UNIT, flags.as_mut_ptr()) };
        let is_unmapped = std::io::Error::last_os_error().raw_os_error() == Some(libc::ENOMEM);
        assert!(result == 0 || is_unmapped);
    }
    let pages = flags.chunks(page_bytes() / real);
    let resident = pages.filter(|parts| parts.contains(&1));
    resident.flatten().filter(|part| **part == 0).count()
}

// The sanitizer calls `sysconf` before instrumented code can run.
#[cfg(all(target_arch = "x86_64", target_env = "gnu", not(asan)))]
mod simulation {
    use std::ffi::{CStr, c_int, c_long};
    use std::process::Command;

    const VARIABLE: &CStr = c"SIMULATED_PAGE_BYTES";

    unsafe extern "C" {
        safe fn __sysconf(name: c_int) -> c_long;
    }

    /// Replaces the C library's function in this program. It must not allocate.
    #[unsafe(no_mangle)]
    extern "C" fn sysconf(name: c_int) -> c_long {
        // SAFETY: both arguments are C strings, and no test changes the environment.
        unsafe {
            let bytes = libc::getenv(VARIABLE.as_ptr());
            match name == libc::_SC_PAGESIZE && !bytes.is_null() {
                true => libc::atol(bytes),
                false => __sysconf(name),
            }
        }
    }

    #[test]
    fn the_other_tests_pass_with_larger_pages() {
        for bytes in ["16384", "65536"] {
            let output = Command::new(std::env::current_exe().unwrap())
                .args(["--skip", "simulation::", "--test-threads", "1"])
                .env(VARIABLE.to_str().unwrap(), bytes)
                .output()
                .unwrap();
            let text = String::from_utf8_lossy(&output.stdout);
            assert!(output.status.success(), "{bytes}: {} {text}", output.status);
        }
    }
}
