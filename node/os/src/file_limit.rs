//! How many files the process may have open, and how many clients there is room for.
//!
//! The node needs files for itself: its data, its log, links to other nodes. It has few of them at
//! rest, and more in a large cluster or while it saves. So the limit for clients follows what is
//! really open: the system gives each new file the lowest number that is free.

use holdfast_config::Config;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// What any node has open soon after its start.
const OWN_FILES: u64 = 32;
/// Kept free for what the node opens later: an eighth of all files, and between these.
const SPARE_FILES: [u64; 2] = [32, 256];
/// A large cluster has more links, and so may unauthenticated peers at its port. With all clients there, they
/// would take the files that the log needs. So the system is asked for these as well. If it does
/// not give them, no client has to go for that.
const LINK_FILES: u64 = 10_000;

fn spare(files: u64) -> u64 {
    let [least, most] = SPARE_FILES;
    (files / 8).clamp(least, most)
}

/// How many clients so many files are enough for.
fn room(files: u64) -> u64 {
    files.saturating_sub(OWN_FILES + spare(files)).max(1)
}

/// Allows as many open files as clients may connect, and some for ourselves. Returns how many
/// clients there is room for: no more than that.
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

/// Makes room for the clients that may connect. Where there is none, fewer may.
pub fn raise(config: &mut Config) {
    let clients = config.size("maxclients") as u64;
    let possible = allow_clients(clients);
    if possible < clients {
        tracing::warn!(
            "You requested maxclients of {clients}, and this process may have {} files open. \
             maxclients has been reduced to {possible}. For more clients raise the limit \
             ('ulimit -n', or LimitNOFILE of a systemd service).",
            getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
        );
        // A number within the directive's range.
        let _ = config.force("maxclients", &possible.to_string());
    }
}

/// Whether the node has enough files left if a new client's socket has this number.
pub fn has_room_beside(fd: i32) -> bool {
    let files = getrlimit(Resource::Nofile).current;
    let open = u64::try_from(fd).unwrap_or(0);
    files.is_none_or(|files| open + spare(files) < files)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Some hosts and service managers allow no more.
    #[test]
    fn few_files_are_enough_for_many_clients() {
        let files = [40, 256, 1024, 4096, 20_000];
        assert_eq!(files.map(room), [1, 192, 864, 3808, 19_712]);
    }
}
