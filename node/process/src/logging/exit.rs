//! Gets the last lines out before the process ends, without hanging if nothing reads them.
//!
//! These functions neither allocate nor lock, so that the signal handler can call them.

use super::queue::{self, Queue};
use std::os::fd::RawFd;
use std::time::{Duration, Instant};

/// How long an exit waits for each destination.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether a short write to `fd` would not wait for a reader. A full pipe is first enlarged
/// to hold a whole queue, which its reader can then fetch after the exit.
pub(super) fn make_room(fd: RawFd) -> bool {
    let mut request = libc::pollfd {
        fd,
        events: libc::POLLOUT,
        revents: 0,
    };
    // SAFETY: the pointer refers to one `pollfd`. `fcntl` takes none, and fails for other files.
    unsafe {
        libc::poll(&raw mut request, 1, 0) > 0 || {
            libc::fcntl(fd, libc::F_SETPIPE_SZ, 2 * queue::BYTES_MAX as libc::c_int);
            libc::poll(&raw mut request, 1, 0) > 0
        }
    }
}

/// Waits briefly until the lines that are now in `queue` have been written to `fd`.
pub(super) fn await_lines(queue: &Queue, fd: RawFd) {
    let (last, start) = (queue.queued(), Instant::now());
    while !queue.has_written(last) && start.elapsed() < TIMEOUT {
        make_room(fd);
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Terminates the process after `seconds`, in case a direct write hangs.
pub(super) fn set_deadline(seconds: u32) {
    // SAFETY: the calls take no pointers.
    unsafe {
        libc::signal(libc::SIGALRM, libc::SIG_DFL);
        libc::alarm(seconds);
    }
}
