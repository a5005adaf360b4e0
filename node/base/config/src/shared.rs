//! The directives that belong to a whole durable server or cluster, rather than to one node.

use super::{Config, DIRECTIVES, Kind, NodeMode};

/// Directives that decide what a command does to the data, and so must survive a failover.
const REPLICATED: &[&str] = &[
    "acl-pubsub-default",
    "active-expire-effort",
    "busy-reply-threshold",
    "client-output-buffer-limit",
    "client-query-buffer-limit",
    "cluster-allow-pubsubshard-when-down",
    "cluster-allow-reads-when-down",
    "cluster-pass-on",
    "cluster-require-full-coverage",
    "ext-storage-capacity",
    "ext-storage-enabled",
    "ext-storage-max-spill-size",
    "extended-redis-compatibility",
    "hll-sparse-max-bytes",
    "maxmemory",
    "maxmemory-eviction-tenacity",
    "maxmemory-policy",
    "maxmemory-samples",
    "notify-keyspace-events",
    "proto-max-bulk-len",
    "reported-redis-version",
];

/// Prefixes of further replicated directives.
const REPLICATED_PREFIXES: &[&str] = &[
    "bf-",
    "bf.",
    "cf-",
    "durability-",
    "hash-max-listpack-",
    "json.",
    "lazyfree-",
    "lfu-",
    "list-",
    "min-replicas-",
    "search-",
    "set-max-",
    "stream-",
    "ts-",
    "zset-max-",
];

/// Directives that are set per node, but should normally be equal on all nodes.
const UNIFORM: &[&str] = &[
    "cluster-databases",
    "cluster-name",
    "cluster-node-timeout",
    "databases",
    // LDAP depends on a password and on files, which cannot be replicated. Replicating the other
    // directives would leave nodes with half a configuration.
    "ldap.auth_mode",
    "ldap.bind_dn_prefix",
    "ldap.bind_dn_suffix",
    "ldap.search_attribute",
    "ldap.search_base",
    "ldap.search_dn_attribute",
    "ldap.search_filter",
    "ldap.search_scope",
    "ldap.servers",
    "ldap.use_starttls",
    "locale-collate",
    "raft-election-timeout",
    "replicate-settings",
    "tls-cluster",
    "tls-replication",
];

/// Returns whether `CONFIG SET` of the directive with this main name applies to all nodes.
pub fn is_replicated(name: &str) -> bool {
    REPLICATED.contains(&name) || REPLICATED_PREFIXES.iter().any(|it| name.starts_with(it))
}

impl Config {
    /// Returns whether this node shares users and replicated directives with the other nodes.
    pub fn replicates_settings(&self) -> bool {
        let mode = NodeMode::of(self);
        mode.is_durable() && mode.has_bus() && self.yes("replicate-settings")
    }

    /// Returns the names and values of the directives that should be equal on all nodes.
    pub fn comparable(&self) -> impl Iterator<Item = (&'static str, String)> {
        let all = DIRECTIVES.iter().enumerate();
        all.filter(|(_, it)| is_replicated(it.name) || UNIFORM.contains(&it.name))
            .map(|(id, it)| match it.kind {
                // The same percentage yields different sizes on different machines.
                Kind::MemoryLimit => (it.name, self.values[id].clone()),
                _ => (it.name, self.shown(id)),
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{IMMUTABLE, PROTECTED, SENSITIVE};

    #[test]
    fn replicated_directives_exist_and_are_mutable_and_public() {
        for name in REPLICATED.iter().chain(UNIFORM) {
            assert!(DIRECTIVES.iter().any(|it| it.name == *name), "{name}");
        }
        for it in DIRECTIVES.iter().filter(|it| is_replicated(it.name)) {
            let unfit = IMMUTABLE | PROTECTED | SENSITIVE;
            assert_eq!(it.flags & unfit, 0, "{}", it.name);
        }
    }
}
