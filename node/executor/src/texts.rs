//! Error texts for clients that are long, that name the server, or that several commands share.
//!
//! Some programs compare them verbatim with Valkey's, so they say "Valkey".

use std::borrow::Cow;

pub(crate) const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
/// Some client libraries recognize a standalone server by this text.
pub(crate) const NO_CLUSTER: &str = "ERR This instance has cluster support disabled";
/// Error for commands that need the data while a file is loading. Container health probes match on
/// it.
pub const LOADING: &str = "LOADING Valkey is loading the dataset in memory";
/// Error from a durable server's node that has not found the primary yet.
pub const NO_PRIMARY: &str =
    "LOADING This node has not found the primary of its durable server yet";
/// Reply to `PING` on a node that is joining its durable server or repairing its log.
pub const NO_VOTE: &str = "LOADING This node is not a voter of its durable server yet";
/// Reply to `PING` on a node that has no link to the primary.
pub const NO_LINK: &str = "LOADING This node cannot reach the primary of its durable server";
/// Reply to `PING` while a restarted node is catching up.
pub const CATCHES_UP: &str = "LOADING This node is catching up with its shard";
/// Error while a script has exceeded `busy-reply-threshold`.
pub const BUSY_SCRIPT: &str =
    "BUSY Valkey is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.";
/// Error while a function has exceeded `busy-reply-threshold`.
pub const BUSY_FUNCTION: &str =
    "BUSY Valkey is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE.";
/// Error for a write while the append-only file cannot be written.
pub const NOT_LOGGED: &str =
    "MISCONF Errors writing to the AOF file. Please check the Valkey logs for details.";
/// Error for a write after an RDB save has failed.
pub const NOT_SAVED: &str = "MISCONF Valkey is configured to save RDB snapshots, but it's currently unable to persist to disk. \
     Commands that may modify the data set are disabled, because this instance is configured to report errors \
     during writes if RDB snapshotting fails (stop-writes-on-bgsave-error option). \
     Please check the Valkey logs for details about the RDB error.";

/// Errors for commands that were not executed, or whose reply cannot be confirmed.
#[derive(Debug)]
pub struct Unserved {
    /// The primary changed before a read was confirmed.
    pub read_lost: &'static [u8],
    /// The quorum is unreachable, and the command may write.
    pub no_quorum: &'static [u8],
    /// The quorum is unreachable, and the command is a read.
    pub no_quorum_read: &'static [u8],
}

impl Unserved {
    /// The errors in cluster mode, where clients know how to handle `CLUSTERDOWN`.
    pub const IN_CLUSTER: Unserved = Unserved {
        read_lost:
            b"-CLUSTERDOWN The primary of this shard has changed before the read was confirmed\r\n",
        no_quorum: NO_QUORUM.as_bytes(),
        no_quorum_read: NO_QUORUM_READ.as_bytes(),
    };
    /// The errors for a durable server. Non-cluster clients know `LOADING`, and retry.
    pub const IN_SERVER: Unserved = Unserved {
        read_lost: b"-LOADING The primary has changed before the read was confirmed\r\n",
        no_quorum: b"-LOADING The quorum does not answer; the write was not executed\r\n",
        no_quorum_read: b"-LOADING The quorum does not answer\r\n",
    };
}

/// Returns the error in Redis's wording, for `extended-redis-compatibility`.
pub fn as_redis(error: &str) -> Cow<'_, str> {
    let code = error.split(' ').next().unwrap_or_default();
    match code.trim_start_matches('-') {
        "BUSY" | "EXECABORT" | "LOADING" | "MISCONF" => error.replace("Valkey", "Redis").into(),
        _ => error.into(),
    }
}

/// Error for remote clients in protected mode, while no password is set.
pub const PROTECTED_MODE: &[u8] = b"-DENIED Running in protected mode because protected mode is enabled and no password is set for the default user. \
In this mode connections are only accepted from the loopback interface. \
If you want to connect from external computers, you may adopt one of the following solutions: \
1) Just disable protected mode sending the command 'CONFIG SET protected-mode no' from the loopback interface by connecting from the same host the server is running, \
however MAKE SURE it is not publicly accessible from internet if you do so. Use CONFIG REWRITE to make this change permanent. \
2) Alternatively you can just disable the protected mode by editing the configuration file, and setting the protected mode option to 'no', and then restarting the server. \
3) If you started the server manually just for testing, restart it with the '--protected-mode no' option. \
4) Set up an authentication password for the default user. \
NOTE: You only need to do one of the above things in order for the server to start accepting connections from the outside.\r\n";

/// Error for a write that a deposed primary executed but could not confirm.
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
pub(crate) const STANDBY_READ_ONLY: &str = "READONLY You can't write against a standby.";
pub(crate) const FENCED_READ_ONLY: &str =
    "READONLY This site is fenced and outdated. See 'holdfast status'.";
pub(crate) const STANDBY_LOADING: &str = "LOADING This standby has not finished its initial copy";
pub(crate) const NOT_FOR_LINK: &str = "NOPERM A standby link may not send this command";

/// Error for a client unblocked by `CLIENT UNBLOCK … ERROR`.
pub(crate) const UNBLOCKED: &[u8] = b"-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n";

/// Redis's errors for `MULTI` and `WATCH` in a transaction. Unlike other refusals, they do not
/// abort it.
pub(crate) const NESTED_MULTI: &str = "ERR MULTI calls can not be nested";
pub(crate) const NESTED_WATCH: &str = "ERR WATCH inside MULTI is not allowed";

/// The data types that Holdfast does not implement, each with its commands.
const UNSUPPORTED_TYPES: [(&str, &str); 2] = [
    (
        "Redis arrays",
        "ARCOUNT ARDEL ARDELRANGE ARGET ARGETRANGE ARGREP ARINFO ARINSERT ARLASTITEMS ARLEN \
         ARMGET ARMSET ARNEXT AROP ARRING ARSCAN ARSEEK ARSET",
    ),
    (
        "Valkey path hashes",
        "PHCARD PHDEL PHDELPREFIX PHEXISTS PHGET PHGETALL PHLONGEST PHMGET PHMSET PHPREFIXES \
         PHSCAN PHSET",
    ),
];

/// Returns the error for a command of a data type that Holdfast does not implement. It starts like
/// that of any unknown command, because clients detect features by that text.
pub(crate) fn unsupported_command(name: &[u8]) -> Option<String> {
    UNSUPPORTED_TYPES.iter().find_map(|(ty, commands)| {
        let name = commands
            .split(' ')
            .find(|it| name.eq_ignore_ascii_case(it.as_bytes()))?;
        Some(format!(
            "ERR unknown command '{name}': Holdfast does not support {ty}"
        ))
    })
}

/// Reply to a write that was not executed because the quorum is unreachable.
pub const NO_QUORUM: &str =
    "-CLUSTERDOWN The quorum of this shard does not answer; the write was not executed\r\n";

/// Reply to a read that cannot be confirmed because the quorum is unreachable.
pub const NO_QUORUM_READ: &str = "-CLUSTERDOWN The quorum of this shard does not answer\r\n";

/// Why the pipeline of a client that has left ends at a blocking write.
pub(crate) const POP_UNREAD: &str = "no client would receive a popped element";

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
