//! Raises the file descriptor limit, and divides it among the listeners and the node's own needs.
//!
//! The kernel always assigns the lowest free descriptor, so a new socket's number tells how many
//! are in use, whatever has opened them. Each listener keeps only the sockets below its own mark:
//!
//! ```text
//!  0                                │◄─────────────── reserve ───────────────►│ limit
//!  │ Sentinel port │ client ports   │ cluster and metrics ports │ files and outgoing links
//! ```
//!
//! Anyone can connect to the cluster and metrics ports, so they also limit their anonymous
//! connections, and close the oldest to admit a new one.

use holdfast_config::Config;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::atomic::{AtomicBool, Ordering};

/// Descriptors that every node has open shortly after startup.
const OWN_FILES: u64 = 32;
/// Lower and upper bound of the descriptors reserved for the node's later use. Within these bounds,
/// the reserve is an eighth of the limit. A process with peers reserves twice as much.
const SPARE_FILES: [u64; 2] = [32, 256];
/// Extra descriptors requested for links to the nodes of a large cluster, and for connections from
/// unauthenticated peers. Without them, such links could use up the descriptors that the log needs
/// once `maxclients` is reached. If the kernel does not grant them, `maxclients` is not reduced.
const LINK_FILES: u64 = 10_000;
/// Descriptors that a process opens after its client listeners and I/O threads: without peers, and
/// with those of one shard.
const LATE_FILES: [i32; 2] = [4, 24];

static HAS_PEERS: AtomicBool = AtomicBool::new(false);

/// The kinds of listeners whose connections stay out of the reserve.
#[derive(Clone, Copy, Debug)]
pub enum Port {
    /// TCP, TLS and Unix sockets.
    Client,
    /// It needs no password, so it leaves some descriptors for the client ports.
    Sentinel,
}

/// The descriptors that all listeners share.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    files: u64,
    reserve: u64,
}

impl Budget {
    fn new(files: u64, has_peers: bool) -> Budget {
        let [least, most] = SPARE_FILES;
        let own = (files / 8).clamp(least, most);
        let for_peers = if has_peers { (files / 8).min(most) } else { 0 };
        Budget {
            files,
            reserve: own + for_peers,
        }
    }

    /// Reads the limit, which another process can change at any time.
    pub fn current() -> Budget {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Budget::new(files, HAS_PEERS.load(Ordering::Relaxed))
    }

    fn leaves(self, fd: i32, kept: u64) -> bool {
        u64::try_from(fd).unwrap_or(0) + kept < self.files
    }

    /// Returns whether a connection that has been accepted as `fd` may stay open.
    pub fn admits(self, port: Port, fd: i32) -> bool {
        match port {
            Port::Client => self.leaves(fd, self.reserve),
            Port::Sentinel => self.leaves(fd, self.reserve + self.files / 8),
        }
    }

    /// Returns how many anonymous connections the cluster or metrics port may hold, including one
    /// that has been accepted as `fd`. The result is 0 if that one must be closed.
    pub fn anonymous_max(self, fd: i32) -> usize {
        let max = if self.admits(Port::Client, fd) {
            self.files / 8
        } else if self.leaves(fd, self.reserve / 4) {
            self.reserve / 8
        } else {
            0
        };
        usize::try_from(max).unwrap_or(usize::MAX)
    }
}

/// Returns how many clients fit within a limit of `files` descriptors.
fn room(files: u64) -> u64 {
    let reserve = Budget::new(files, HAS_PEERS.load(Ordering::Relaxed)).reserve;
    files.saturating_sub(OWN_FILES + reserve).max(1)
}

/// Raises the descriptor limit to cover `clients` plus the node's own needs. Returns the number of
/// clients that fit, at most `clients`.
pub fn allow_clients(clients: u64) -> u64 {
    let wanted = clients.saturating_add(OWN_FILES + SPARE_FILES[1] + LINK_FILES);
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|now| now >= wanted) {
        return clients;
    }
    let maximum = limit.maximum.map_or(wanted, |max| max.max(wanted));
    let raised = [maximum, limit.maximum.unwrap_or(wanted)]
        .into_iter()
        .find(|max| {
            let current = wanted.min(*max);
            let new = Rlimit {
                current: Some(current),
                maximum: limit.maximum.map(|_| *max),
            };
            setrlimit(Resource::Nofile, new).is_ok()
        });
    let files = raised.map_or(limit.current.unwrap_or(wanted), |max| wanted.min(max));
    room(files).min(clients)
}

/// Raises the descriptor limit for `maxclients`, and lowers `maxclients` if that is not possible.
/// `has_peers` says whether the process has links to other nodes.
pub fn raise(config: &mut Config, has_peers: bool) {
    HAS_PEERS.store(has_peers, Ordering::Relaxed);
    let clients = config.size("maxclients") as u64;
    let possible = allow_clients(clients);
    if possible < clients {
        tracing::warn!(
            "You requested maxclients of {clients}, but this process is limited to {} open files. \
             maxclients has been reduced to {possible}. To allow more clients, raise the limit \
             ('ulimit -n', or LimitNOFILE of a systemd service).",
            getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
        );
        // Cannot fail: the value is within the directive's range.
        let _ = config.force("maxclients", &possible.to_string());
    }
}

/// Checks that a client will fit. The client listeners and I/O threads must exist, but no port may
/// accept connections yet, so that these cannot prevent a start.
///
/// # Errors
/// Fails if the descriptor limit is too low.
pub fn check_room() -> io::Result<()> {
    let next = io::stderr().as_fd().try_clone_to_owned();
    let late = LATE_FILES[usize::from(HAS_PEERS.load(Ordering::Relaxed))];
    let budget = Budget::current();
    if next.is_ok_and(|it| budget.admits(Port::Client, it.as_raw_fd() + late)) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "The limit of {} open files leaves no room for clients. Raise it ('ulimit -n', or \
         LimitNOFILE of a systemd service), or lower io-threads.",
        budget.files
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_stop_in_order_and_leave_descriptors_for_files() {
        let budget = Budget::new(1024, true);
        let end = |port| (0..).find(|fd| !budget.admits(port, *fd));
        assert_eq!(
            [Port::Sentinel, Port::Client].map(end),
            [Some(640), Some(768)]
        );
        let anonymous = [767, 768, 959, 960].map(|fd| budget.anonymous_max(fd));
        assert_eq!(anonymous, [128, 32, 32, 0]);
    }

    /// A low file descriptor limit, as some hosts and service managers impose, must still leave
    /// most descriptors for clients.
    #[test]
    fn low_descriptor_limit_still_admits_many_clients() {
        let files = [40, 256, 1024, 4096, 20_000];
        assert_eq!(files.map(room), [1, 192, 864, 3808, 19_712]);
    }
}
