//! Lets the executor see the closes of sockets that I/O threads own.
//!
//! An I/O thread that gets no CPU time reports neither a write nor the close that abandons it, while
//! another thread delivers the client's next write.

use holdfast_executor::executor::ConnId;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

const EVENTS_MAX: usize = 64;

/// An epoll instance that reports each close once. A closed descriptor leaves it automatically.
pub(super) struct HangUps(OwnedFd);

impl HangUps {
    pub fn new() -> io::Result<HangUps> {
        // SAFETY: the call takes no pointers.
        match unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) } {
            -1 => Err(io::Error::last_os_error()),
            // SAFETY: the descriptor is new, so nothing else owns it.
            fd => Ok(HangUps(unsafe { OwnedFd::from_raw_fd(fd) })),
        }
    }

    /// Adds a socket. If that fails, only its I/O thread reports the close.
    pub fn watch(&self, conn: ConnId, fd: RawFd) {
        let mut event = libc::epoll_event {
            events: (libc::EPOLLRDHUP | libc::EPOLLONESHOT) as u32,
            u64: u64::from(conn.serial) << 32 | u64::from(conn.index),
        };
        // SAFETY: `event` is valid during the call.
        unsafe { libc::epoll_ctl(self.0.as_raw_fd(), libc::EPOLL_CTL_ADD, fd, &raw mut event) };
    }

    /// Returns the connections that were closed since the last call, in that order.
    pub fn take(&self) -> Vec<ConnId> {
        let mut events = [libc::epoll_event { events: 0, u64: 0 }; EVENTS_MAX];
        let (epoll, mut closed) = (self.0.as_raw_fd(), Vec::new());
        loop {
            // SAFETY: `events` is valid for its length.
            let count =
                unsafe { libc::epoll_wait(epoll, events.as_mut_ptr(), EVENTS_MAX as i32, 0) };
            let found = &events[..usize::try_from(count).unwrap_or(0)];
            closed.extend(found.iter().map(|it| ConnId {
                index: it.u64 as u32,
                serial: (it.u64 >> 32) as u32,
            }));
            if found.len() < EVENTS_MAX {
                return closed;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::net::Shutdown;
    use std::os::unix::net::UnixStream;

    #[test]
    fn a_close_is_reported_once_and_input_is_not() {
        let (hang_ups, conn) = (
            HangUps::new().unwrap(),
            ConnId {
                index: 3,
                serial: 7,
            },
        );
        let (server, mut client) = UnixStream::pair().unwrap();
        hang_ups.watch(conn, server.as_raw_fd());
        client.write_all(b"SET k v\n").unwrap();
        assert_eq!(hang_ups.take(), []);
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(hang_ups.take(), [conn]);
        assert_eq!(hang_ups.take(), []);
    }
}
