//! Where a proxy has each command executed.

use crate::table::{Entry, Run, Table};
use holdfast_engine::{Flags, Group};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The command concerns the client's connection, and the proxy executes it.
    Connection,
    /// A primary executes the command.
    Primary,
    /// The command concerns one particular node, which a proxy's client cannot choose.
    Node,
}

/// Returns a command's scope. A command that is not listed goes to the primary, so that it is never
/// answered from the proxy's empty keyspace.
pub(crate) fn scope_of(table: &Table, entry: &Entry) -> Scope {
    let is_special = entry.spec.group == Group::Cluster || entry.spec.flags.has(Flags::ASKING);
    if matches!(entry.run, Run::Data(_)) && !is_special {
        return Scope::Primary;
    }
    let container = entry.parent.map_or(entry, |it| table.entry(it)).spec;
    match (container.name, entry.spec.name) {
        ("client", "pause" | "unpause") | ("watch" | "publish" | "spublish" | "pubsub", _) => {
            Scope::Primary
        }
        ("acl", "whoami" | "cat" | "genpass")
        | ("module", "list")
        | ("command" | "readonly" | "readwrite" | "multi" | "exec" | "discard" | "unwatch", _) => {
            Scope::Connection
        }
        ("script", "debug")
        | ("shutdown" | "debug" | "monitor" | "module" | "holdfast" | "failover", _)
        | ("sync" | "psync" | "replconf" | "replicaof" | "slaveof" | "restore-asking", _) => {
            Scope::Node
        }
        _ => match container.group {
            Group::Connection | Group::PubSub => Scope::Connection,
            Group::Cluster => Scope::Node,
            _ => Scope::Primary,
        },
    }
}

/// Whether a command acts on, or describes, only the shard that executes it, and has no meaningful
/// combination over a cluster's shards.
pub(crate) fn is_for_one_shard(entry: &Entry) -> bool {
    let name = &entry.full_name[..];
    let containers = ["slowlog|", "commandlog|", "latency|", "hotkeys|"];
    containers.iter().any(|it| name.starts_with(it))
        || name.starts_with("memory|") && name != "memory|usage"
        || matches!(name, "save" | "bgsave" | "bgrewriteaof" | "lastsave")
        || matches!(name, "config|rewrite" | "acl|save" | "acl|log")
        || matches!(
            name,
            "ts.mget" | "ts.mrange" | "ts.mrevrange" | "ts.queryindex"
        )
}
