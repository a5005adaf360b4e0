//! Scheduling priority, allocator tuning, and the CPU time and memory limit of the process.

use std::path::Path;

/// Has the calling thread, and those that it starts, run before others of the machine, where the process may ask for that
/// (`CAP_SYS_NICE`, or systemd's `LimitNICE`).
///
/// A shorter slice (`sched_setattr`), which anybody may ask for, was tried on two cores under a load of 10: no difference.
pub fn run_first() {
    // Only on Linux is this a thread's own.
    #[cfg(target_os = "linux")]
    {
        use rustix::process::{getpriority_process, setpriority_process};
        const EARLIER: i32 = 5;
        if let Ok(nice) = getpriority_process(None) {
            // Most processes may not.
            let _ = setpriority_process(None, nice - EARLIER);
        }
    }
}

/// Has the allocator give large blocks back to the system as soon as they are free, from the first thread on.
///
/// A witness holds little at any moment, but every entry passes through it. glibc keeps what it has freed, in a pool a
/// thread, and takes ever larger blocks from there: 41 MiB for three shards
/// under bulk writes, where it now uses 24. (mimalloc, once tried here, kept 95.)
pub fn return_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        const BYTES: libc::c_int = 128 << 10;
        // SAFETY: no pointers are involved; an option that glibc does not take leaves things as they were.
        unsafe {
            libc::mallopt(libc::M_ARENA_MAX, 1);
            libc::mallopt(libc::M_MMAP_THRESHOLD, BYTES);
            libc::mallopt(libc::M_TRIM_THRESHOLD, BYTES);
        }
    }
}

/// Has the kernel give us no huge pages (`disable-thp`): with them, memory comes and goes in pieces of 2 MiB, most of which may not be used.
pub fn refuse_huge_pages() {
    #[cfg(target_os = "linux")]
    // SAFETY: no pointers are involved; a kernel that does not know it leaves things as they were.
    unsafe {
        libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0);
    }
}

/// Processor time of the calling thread so far, in microseconds.
pub fn thread_cpu_us() -> u64 {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the pointer is to a place for the time. A clock that is not there leaves zeros.
    unsafe {
        libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time);
    }
    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1000
}

/// Processor time of the process or of the calling thread, in the system and in itself, in seconds.
pub fn cpu_seconds(whose: libc::c_int) -> (f64, f64) {
    // SAFETY: zeros are a value of this plain structure, and the pointer is to it. Failing leaves them.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(whose, &raw mut usage);
        usage
    };
    let seconds = |t: libc::timeval| t.tv_sec as f64 + t.tv_usec as f64 / 1e6;
    (seconds(usage.ru_stime), seconds(usage.ru_utime))
}

/// What the control group of this process, such as that of a container or a service, may use at most.
pub fn memory_limit_of_group() -> Option<u64> {
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    let group = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let file = Path::new("/sys/fs/cgroup").join(group).join("memory.max");
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}
