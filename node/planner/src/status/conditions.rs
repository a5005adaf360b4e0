//! What each [`Condition`] means for a shard, and what the operator can do about it.

use crate::Condition::{self, *};
use crate::Reported;

pub(super) const WAIT: &str = "Wait for it: holdfast status --wait-healthy 10m";
pub(super) const NETWORK: &str =
    "Check that the other nodes run, and that it reaches their bus ports.";

/// Returns what a condition means, as a predicate, and the remedy.
pub(super) fn explain(condition: &Reported) -> (&'static str, &'static str) {
    const OTHER: (&str, &str) = ("is not ready", "Check its server log.");
    let Reported::Known(condition) = condition else {
        return OTHER;
    };
    match condition {
        NoQuorum => ("does not reach a quorum", NETWORK),
        Loading => ("is loading its data", WAIT),
        Starting => ("has just started", WAIT),
        Indexing => (
            "is building a search index",
            "Wait for it, unless FT.INFO shows that it lacks memory.",
        ),
        Replacing => ("replaces a node that still votes", WAIT),
        Stopping => ("is shutting down", "Start it again when it has exited."),
        Behind => (
            "is behind its primary",
            "If it does not catch up, check its disk and network.",
        ),
        Incomplete => (
            "lacks writes that it could not apply",
            "The log of the node that received them names them. See \"Writes that cannot be \
             applied\" in docs/moving-in.md.",
        ),
        Busy => (
            "is blocked by a command or script",
            "Wait, or run SCRIPT KILL on it. If the script has written, run SHUTDOWN NOSAVE.",
        ),
        Joining => (
            "has not finished joining",
            "Copying the data takes time. If there is no progress, its server log says why. Check \
             its role, and that cluster-name, password and TLS are the same on all nodes.",
        ),
        Damaged | Repairing => (
            "is repairing a damaged file",
            "Keep the other nodes running. Check its disk, and replace the node if this recurs.",
        ),
        DamagedValues => (
            "has damaged values without a good copy",
            "Start the shard's other data nodes. If they lack the values too, overwrite or delete \
             the keys, or restore them from a backup. Its server log lists them after CONFIG SET \
             hide-user-data-from-log no. Check the disk.",
        ),
        StorageFull => (
            "has no room for more cold values",
            "Free disk space, enlarge the disk, delete keys, or replace the node. Part of the disk \
             is reserved (\"Sizing\" in docs/tiering.md). Its server log names any disk error.",
        ),
        Diverged => (
            "has data that differs from another copy",
            "Keep the nodes running, because one that falls far behind gets the primary's data. \
             Decide which copy is wrong (\"Copies differ\" in docs/recovery.md), and replace it: \
             holdfast node resync HOST:PORT",
        ),
        DiskFull => (
            "has a full disk",
            "Free disk space, enlarge the disk, or replace the node.",
        ),
        DiskHung => (
            "has a hung disk",
            "Its writes do not complete. Check the device or volume, or replace the node.",
        ),
        DiskError => (
            "cannot write to its disk",
            "Fix the cause that its server log names, or replace the node.",
        ),
        Unlisted => (
            "is missing from its own durable-nodes",
            "Stop it if it has been replaced. Otherwise correct that directive. Write its entry as \
             HOST:PORT@BUSPORT if its cluster-port is not PORT plus 10000.",
        ),
        Removed => (
            "has been removed from its shard",
            "Stop it if it has been replaced. Otherwise see \"Nodes\" in docs/recovery.md.",
        ),
        Ready | Down => OTHER,
    }
}

/// Returns whether a primary in this condition rejects or delays all writes.
pub(super) fn blocks_writes(condition: Condition) -> bool {
    match condition {
        Busy | DiskError | Loading | NoQuorum | Repairing => true,
        Ready | Damaged | DamagedValues | StorageFull | Diverged | Indexing | Replacing
        | Joining | Unlisted | Behind | Incomplete | Starting | DiskFull | DiskHung | Removed
        | Stopping | Down => false,
    }
}

/// Returns whether a voter in this condition responds, but stores no writes. Even the primary can
/// be in one, as long as the other voters are a majority.
pub(super) fn is_disk_fault(condition: Condition) -> bool {
    match condition {
        DiskError | DiskFull | DiskHung => true,
        Ready | Damaged | DamagedValues | StorageFull | Diverged | Indexing | Replacing
        | Joining | Unlisted | Behind | Incomplete | Starting | Busy | NoQuorum | Loading
        | Repairing | Removed | Stopping | Down => false,
    }
}
