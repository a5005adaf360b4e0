//! Raises the file descriptor limit and derives the maximum number of clients from it.
//!
//! The node needs descriptors of its own for data files, the log and links to other nodes: few when
//! idle, more in a large cluster or while saving. Client admission therefore depends on the number
//! actually open. That number is inferred from a new socket's descriptor, since the kernel always
//! assigns the lowest free one.

use holdfast_config::Config;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors that every node has open shortly after startup.
const OWN_FILES: u64 = 32;
/// Lower and upper bound of the descriptors reserved for the node's later use. Within these bounds,
/// the reserve is an eighth of the limit.
const SPARE_FILES: [u64; 2] = [32, 256];
/// Extra descriptors requested for links to the nodes of a large cluster, and for connections from
/// unauthenticated peers. Without them, such links could use up the descriptors that the log needs
/// once `maxclients` is reached. If the kernel does not grant them, `maxclients` is not reduced.
const LINK_FILES: u64 = 10_000;

fn spare(files: u64) -> u64 {
    let [least, most] = SPARE_FILES;
    (files / 8).clamp(least, most)
}

/// Returns how many clients fit within a limit of `files` descriptors.
fn room(files: u64) -> u64 {
    files.saturating_sub(OWN_FILES + spare(files)).max(1)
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
pub fn raise(config: &mut Config) {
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

/// Returns whether enough descriptors remain for the node after accepting a client on `fd`.
pub fn has_spare_descriptors(fd: i32) -> bool {
    let files = getrlimit(Resource::Nofile).current;
    let open = u64::try_from(fd).unwrap_or(0);
    files.is_none_or(|files| open + spare(files) < files)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A low file descriptor limit, as some hosts and service managers impose, must still leave
    /// most descriptors for clients.
    #[test]
    fn low_descriptor_limit_still_admits_many_clients() {
        let files = [40, 256, 1024, 4096, 20_000];
        assert_eq!(files.map(room), [1, 192, 864, 3808, 19_712]);
    }
}
