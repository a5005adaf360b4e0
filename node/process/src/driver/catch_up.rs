//! After a stall, executes the input of closed connections before that of open ones.
//!
//! While the process is frozen or a command runs for long, clients time out, close, and send newer
//! values on other connections. All of that input is then ready at once. I/O threads read it
//! concurrently, and a long pipeline needs several reads, so an old write could undo a new one.
//!
//! The close precedes the newer write, so the kernel already knows of it. The driver asks which
//! connections are closed, including those in the listen backlog, and drains them oldest first.

use holdfast_executor::executor::{ConnId, Connection};
use std::collections::VecDeque;
use std::os::fd::RawFd;

/// A client may give up if no input is executed for this long.
const STALL_US: u64 = 50_000;
/// Open connections wait at most this long, and are then served for as long.
const DURATION_US_MAX: u64 = 1_000_000;
/// The least number of connections that are taken from the listen backlog at a time.
const PORTION_MIN: usize = 64;

/// Detects stalls, and lists the connections that go first.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// When input was last executed.
    served_us: u64,
    /// How long the driver has since slept for lack of input.
    idle_us: u64,
    /// Stalls before this time are ignored.
    not_before_us: u64,
    /// Set while open connections wait.
    since_us: Option<u64>,
    /// Whether the listen backlog may still have connections from the stall.
    pub has_backlog: bool,
    /// Whether any connection was closed.
    pub has_found: bool,
    /// The connections that have not been examined yet, oldest first.
    pub unexamined: Vec<ConnId>,
    /// The closed connections that may have input, oldest first.
    pub closed: VecDeque<ConnId>,
    /// The connections whose EOF is read in the next turn, because this one may still answer a
    /// blocked command.
    pub drained: Vec<ConnId>,
}

impl CatchUp {
    pub fn is_active(&self) -> bool {
        self.since_us.is_some()
    }

    /// Returns whether connections may be accepted. The backlog is taken in portions, so that its
    /// closed connections do not exhaust `maxclients`.
    pub fn accepts(&self) -> bool {
        !self.is_active() || self.has_backlog && self.closed.is_empty()
    }

    /// Returns how many connections to accept in this turn. This is not for TLS, whose clients send
    /// no command before they are accepted.
    pub fn portion(&self, configured: usize) -> usize {
        configured.max(usize::from(self.is_active()) * PORTION_MIN)
    }

    /// Records a sleep that input would have ended.
    pub fn on_idle(&mut self, slept_us: u64) {
        self.idle_us += slept_us;
    }

    /// Called before input is executed. Returns whether a stall has just ended.
    pub fn begins(&mut self, now_us: u64) -> bool {
        let gap_us = now_us.saturating_sub(std::mem::replace(&mut self.served_us, now_us));
        let busy_us = gap_us.saturating_sub(std::mem::take(&mut self.idle_us));
        let begins = busy_us >= STALL_US && !self.is_active() && now_us >= self.not_before_us;
        if begins {
            (self.since_us, self.has_backlog) = (Some(now_us), true);
        }
        begins
    }

    /// Makes open connections wait for a closed one, even if the executor has not stalled.
    pub fn begin_for(&mut self, conn: ConnId, now_us: u64) {
        if now_us >= self.not_before_us {
            self.since_us.get_or_insert(now_us);
            self.unexamined.push(conn);
        }
    }

    /// Returns whether open connections may continue.
    pub fn ends(&mut self, now_us: u64) -> bool {
        let since_us = self.since_us.unwrap_or(now_us);
        let is_overdue = now_us >= since_us + DURATION_US_MAX;
        if is_overdue || !self.has_backlog && self.closed.is_empty() && self.drained.is_empty() {
            *self = CatchUp {
                // Draining was itself a stall, but repeating an overdue one would starve clients.
                served_us: if self.has_found { since_us } else { now_us },
                not_before_us: now_us + u64::from(is_overdue) * DURATION_US_MAX,
                ..CatchUp::default()
            };
        }
        !self.is_active()
    }
}

/// Returns the connections whose peers have closed their sending sides.
///
/// An I/O thread may have closed a descriptor. Either answer is harmless for such a connection.
pub(super) fn hung_up<'a>(conns: impl Iterator<Item = &'a Connection>) -> Vec<ConnId> {
    let entry = |c: &Connection| libc::pollfd {
        fd: c.info.fd,
        events: libc::POLLRDHUP,
        revents: 0,
    };
    let (ids, mut fds): (Vec<_>, Vec<_>) = conns.map(|c| (c.conn, entry(c))).unzip();
    // SAFETY: `fds` is valid for its length. After a failure, no entry has events.
    unsafe { libc::poll(fds.as_mut_ptr(), fds.len() as libc::nfds_t, 0) };
    let closed = ids.into_iter().zip(fds).filter(|it| it.1.revents != 0);
    closed.map(|it| it.0).collect()
}

/// Returns whether the kernel holds a command of a connection.
pub(super) fn has_unread(c: &Connection) -> bool {
    const TLS_CLOSE_BYTES: usize = 31;
    unread_bytes(c.info.fd) > usize::from(c.info.tls) * TLS_CLOSE_BYTES
}

pub(super) fn unread_bytes(fd: RawFd) -> usize {
    let mut bytes: libc::c_int = 0;
    // SAFETY: `FIONREAD` writes one `int`, and changes nothing else. A failure leaves it at 0.
    unsafe { libc::ioctl(fd, libc::FIONREAD, &raw mut bytes) };
    usize::try_from(bytes).unwrap_or(0)
}
