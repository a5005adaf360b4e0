//! Ends a poll at a time that `epoll_wait` cannot express, because its timeout is in milliseconds.

use mio::unix::SourceFd;
use mio::{Interest, Registry, Token};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

/// A one-shot `timerfd`. It is never read, because each expiry is a new edge for epoll.
pub(super) struct Alarm {
    fd: OwnedFd,
    due_us: u64,
}

impl Alarm {
    pub fn new(registry: &Registry, token: Token) -> io::Result<Alarm> {
        // SAFETY: the call takes no pointers.
        let fd = match unsafe { libc::timerfd_create(libc::CLOCK_MONOTONIC, libc::TFD_CLOEXEC) } {
            -1 => return Err(io::Error::last_os_error()),
            // SAFETY: the descriptor is new, so nothing else owns it.
            fd => unsafe { OwnedFd::from_raw_fd(fd) },
        };
        registry.register(&mut SourceFd(&fd.as_raw_fd()), token, Interest::READABLE)?;
        Ok(Alarm { fd, due_us: 0 })
    }

    /// Makes the alarm go off at `due_us`, or at once if that has passed.
    pub fn set(&mut self, due_us: u64, now_us: u64) -> io::Result<()> {
        if std::mem::replace(&mut self.due_us, due_us) == due_us {
            return Ok(());
        }
        let time = |us: u64| libc::timespec {
            tv_sec: (us / 1_000_000) as _,
            tv_nsec: (us % 1_000_000 * 1000) as _,
        };
        let setting = libc::itimerspec {
            it_interval: time(0),
            // Zero would disarm the timer.
            it_value: time(due_us.saturating_sub(now_us).max(1)),
        };
        // SAFETY: `setting` outlives the call, and the last argument may be null.
        match unsafe {
            libc::timerfd_settime(self.fd.as_raw_fd(), 0, &setting, std::ptr::null_mut())
        } {
            -1 => Err(io::Error::last_os_error()),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn each_setting_ends_one_poll() {
        let mut poll = mio::Poll::new().unwrap();
        let mut events = mio::Events::with_capacity(4);
        let mut alarm = Alarm::new(poll.registry(), Token(7)).unwrap();
        for (due_us, now_us) in [(300, 0), (600, 400), (700, 900)] {
            alarm.set(due_us, now_us).unwrap();
            for (seconds, expected) in [(60, 1), (0, 0)] {
                poll.poll(&mut events, Some(Duration::from_secs(seconds)))
                    .unwrap();
                assert_eq!(events.iter().count(), expected);
            }
        }
    }
}
