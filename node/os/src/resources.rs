//! Scheduling priority, huge pages, and the CPU time of the process.

/// Raises the scheduling priority of the calling thread and the threads that it spawns, if
/// permitted (`CAP_SYS_NICE`, or systemd's `LimitNICE`).
///
/// The unprivileged alternative, a shorter time slice (`sched_setattr`), made no difference on two
/// cores at a load of 10.
pub fn raise_priority() {
    // The nice value is per-thread only on Linux.
    #[cfg(target_os = "linux")]
    {
        use rustix::process::{getpriority_process, setpriority_process};
        const EARLIER: i32 = 5;
        if let Ok(nice) = getpriority_process(None) {
            // Ignore a failure, since most processes lack the privilege.
            let _ = setpriority_process(None, nice - EARLIER);
        }
    }
}

/// Returns whether a TCP socket has output that the peer has not acknowledged.
pub fn has_unacknowledged_output(socket: &impl std::os::fd::AsRawFd) -> bool {
    let mut bytes: libc::c_int = 0;
    // SAFETY: this request writes one `c_int`, or nothing if it fails.
    unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    bytes > 0
}

/// Disables transparent huge pages (`disable-thp`). With them, memory is allocated and freed in 2
/// MiB units that may be mostly unused.
///
/// Since Linux 6.18, memory that asks for huge pages can keep them. Only vector graphs do: they fill
/// their blocks completely, and their searches are limited by TLB misses.
pub fn refuse_huge_pages() {
    #[cfg(target_os = "linux")]
    // SAFETY: the call takes no pointers, and has no effect on a kernel that does not support it.
    unsafe {
        const EXCEPT_ADVISED: libc::c_ulong = 1 << 1;
        if libc::prctl(libc::PR_SET_THP_DISABLE, 1, EXCEPT_ADVISED, 0, 0) != 0 {
            libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0);
        }
    }
}

/// Stops the C library from reserving 64 MiB for each thread, which would count against `ulimit -v`
/// and be written to core files. The server hardly uses that allocator.
pub fn share_malloc_arena() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: the call takes no pointers.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}

/// Returns the calling thread's CPU time in microseconds.
pub fn thread_cpu_us() -> u64 {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the pointer refers to a valid `timespec`. If the clock is unsupported, it stays
    // zeroed.
    unsafe {
        libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time);
    }
    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1000
}

/// Returns the system and user CPU time, in seconds, of the process or the calling thread.
pub fn cpu_seconds(whose: libc::c_int) -> (f64, f64) {
    // SAFETY: all-zero is a valid `rusage`, and the pointer refers to it. On failure, it stays
    // zeroed.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(whose, &raw mut usage);
        usage
    };
    let seconds = |t: libc::timeval| t.tv_sec as f64 + t.tv_usec as f64 / 1e6;
    (seconds(usage.ru_stime), seconds(usage.ru_utime))
}
