//! Texts that clients are shown: longer ones, and those that name the server.
//!
//! Programs compare some of them with Valkey's, word for word. So they name Valkey.

use std::borrow::Cow;

/// The error for what has to wait until a file is loaded. Probes of containers know it.
pub const LOADING: &str = "LOADING Valkey is loading the dataset in memory";
/// Of a node of a durable server.
pub const NO_PRIMARY: &str =
    "LOADING This node has not found the primary of its durable server yet";
/// To a `PING` at a witness that does not count yet.
pub const NO_VOTE: &str = "LOADING This witness does not vote in its durable server yet";
/// To a `PING` after a restart.
pub const CATCHES_UP: &str = "LOADING This node is getting what its shard has written without it";
/// While a script runs for too long.
pub const BUSY_SCRIPT: &str =
    "BUSY Valkey is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.";
/// While a function does.
pub const BUSY_FUNCTION: &str =
    "BUSY Valkey is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE.";
/// The answer to a write that the append-only file cannot take.
pub const NOT_LOGGED: &str =
    "MISCONF Errors writing to the AOF file. Please check the Valkey logs for details.";
/// The answer to a write after a file could not be saved.
pub const NOT_SAVED: &str = "MISCONF Valkey is configured to save RDB snapshots, but it's currently unable to persist to disk. \
     Commands that may modify the data set are disabled, because this instance is configured to report errors \
     during writes if RDB snapshotting fails (stop-writes-on-bgsave-error option). \
     Please check the Valkey logs for details about the RDB error.";

/// What clients are told of commands that nobody has executed, or whose answer nobody can confirm.
#[derive(Debug)]
pub struct Unserved {
    /// The primary has changed before a read was confirmed.
    pub read_lost: &'static [u8],
    /// The quorum does not answer: for what may write.
    pub no_quorum: &'static [u8],
    /// The same for reads.
    pub no_quorum_read: &'static [u8],
}

impl Unserved {
    /// Clients of clusters know what to do.
    pub const IN_CLUSTER: Unserved = Unserved {
        read_lost:
            b"-CLUSTERDOWN The primary of this shard has changed before the read was confirmed\r\n",
        no_quorum: crate::routing::NO_QUORUM.as_bytes(),
        no_quorum_read: crate::routing::NO_QUORUM_READ.as_bytes(),
    };
    /// Others know this word, and try again.
    pub const IN_SERVER: Unserved = Unserved {
        read_lost: b"-LOADING The primary has changed before the read was confirmed\r\n",
        no_quorum: b"-LOADING The quorum does not answer; the write was not executed\r\n",
        no_quorum_read: b"-LOADING The quorum does not answer\r\n",
    };
}

/// The error as Redis words it, for `extended-redis-compatibility`.
pub fn as_redis(error: &str) -> Cow<'_, str> {
    let code = error.split(' ').next().unwrap_or_default();
    match code.trim_start_matches('-') {
        "BUSY" | "EXECABORT" | "LOADING" | "MISCONF" => error.replace("Valkey", "Redis").into(),
        _ => error.into(),
    }
}

/// To unauthenticated peers, while no password is set.
pub const PROTECTED_MODE: &[u8] = b"-DENIED Running in protected mode because protected mode is enabled and no password is set for the default user. \
In this mode connections are only accepted from the loopback interface. \
If you want to connect from external computers, you may adopt one of the following solutions: \
1) Just disable protected mode sending the command 'CONFIG SET protected-mode no' from the loopback interface by connecting from the same host the server is running, \
however MAKE SURE it is not publicly accessible from internet if you do so. Use CONFIG REWRITE to make this change permanent. \
2) Alternatively you can just disable the protected mode by editing the configuration file, and setting the protected mode option to 'no', and then restarting the server. \
3) If you started the server manually just for testing, restart it with the '--protected-mode no' option. \
4) Set up an authentication password for the default user. \
NOTE: You only need to do one of the above things in order for the server to start accepting connections from the outside.\r\n";

/// A write that a deposed primary executed and that nobody confirmed.
pub(crate) const WRITE_LOST: &[u8] =
    b"-UNCERTAIN The primary has changed before the write was confirmed; it may have taken effect\r\n";

pub(crate) const TOO_LARGE: &str =
    "ERR The write is larger than 'durability-max-write-size' allows";

pub(crate) const TOO_LARGE_YET: &str =
    "ERR The write is too large as long as this shard has a member of an older version";

pub(crate) const NO_REPLICAS: &str = "NOREPLICAS Not enough good replicas to write.";

pub(crate) const OUT_OF_MEMORY: &str = "OOM command not allowed when used memory > 'maxmemory'.";

pub(crate) const MASTER_DOWN: &str =
    "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.";

pub(crate) const READ_ONLY: &str = "READONLY You can't write against a read only replica.";

/// What a client is told that has been unblocked with `ERROR`.
pub(crate) const UNBLOCKED: &[u8] = b"-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_that_name_the_server_are_worded_otherwise() {
        for (error, redis) in [
            (LOADING, "LOADING Redis is loading the dataset in memory"),
            ("-BUSY Valkey is busy", "-BUSY Redis is busy"),
            (
                "ERR unknown command 'Valkey'",
                "ERR unknown command 'Valkey'",
            ),
        ] {
            assert_eq!(as_redis(error), redis);
        }
        assert!(!as_redis(NOT_SAVED).contains("Valkey"));
    }
}
