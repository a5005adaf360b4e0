//! The kind of deployment that a node belongs to.

use super::Config;

/// How a node is deployed. The directives that select the mode cannot change it at run time.
///
/// | mode | `durability` | `cluster-enabled` | `durable-nodes` |
/// |---|---|---|---|
/// | `Standalone` | `async` | `no` | empty |
/// | `Cluster` | `async` | `yes` | |
/// | `DurableStandalone` | `quorum` | `no` | empty |
/// | `DurableServer` | `quorum` | `no` | set |
/// | `DurableCluster` | `quorum` | `yes` | |
///
/// The mode does not say whether the node is a primary, a replica or a witness.
// The variants are ordered so that each predicate below is one range check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeMode {
    /// A Valkey-compatible server with asynchronous replication.
    Standalone,
    /// A node of a Valkey-compatible cluster.
    Cluster,
    /// A node of a cluster whose shards each have a Raft log.
    DurableCluster,
    /// One of several nodes that share a Raft log and appear to clients as one server.
    DurableServer,
    /// A single node with a Raft log of its own.
    DurableStandalone,
}

impl NodeMode {
    /// The mode that a configuration selects.
    pub fn of(config: &Config) -> NodeMode {
        let is_durable = config.get("durability") == "quorum";
        match (is_durable, config.yes("cluster-enabled")) {
            (false, false) => NodeMode::Standalone,
            (false, true) => NodeMode::Cluster,
            (true, true) => NodeMode::DurableCluster,
            (true, false) if config.has_bus() => NodeMode::DurableServer,
            (true, false) => NodeMode::DurableStandalone,
        }
    }

    /// Whether the node belongs to a shard with a Raft log, as a data node or as a witness.
    #[inline]
    pub fn is_durable(self) -> bool {
        use NodeMode::{DurableCluster, DurableServer, DurableStandalone};
        matches!(self, DurableCluster | DurableServer | DurableStandalone)
    }

    /// Whether clients see hash slots and redirections.
    #[inline]
    pub fn is_cluster(self) -> bool {
        matches!(self, NodeMode::Cluster | NodeMode::DurableCluster)
    }

    /// Whether this is [`NodeMode::DurableServer`], in which nodes forward commands to the primary.
    #[inline]
    pub fn is_durable_server(self) -> bool {
        self == NodeMode::DurableServer
    }

    /// Whether the node talks to other nodes over the cluster bus.
    #[inline]
    pub fn has_bus(self) -> bool {
        self.is_cluster() || self.is_durable_server()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directives_select_the_mode() {
        let (quorum, cluster) = ("--durability quorum", "--cluster-enabled yes");
        let nodes = "--durable-nodes a:7 b:7 c:7";
        for (args, expected) in [
            (&[][..], NodeMode::Standalone),
            (&[cluster], NodeMode::Cluster),
            (&[quorum], NodeMode::DurableStandalone),
            (&[quorum, nodes], NodeMode::DurableServer),
            (&[quorum, cluster], NodeMode::DurableCluster),
            (&[quorum, cluster, nodes], NodeMode::DurableCluster),
        ] {
            let words: Vec<&str> = args.iter().flat_map(|arg| arg.split(' ')).collect();
            let config = Config::from_args(&words).expect("a valid configuration");
            let mode = NodeMode::of(&config);
            assert_eq!(mode, expected, "{args:?}");
            assert_eq!(mode.is_durable(), args.contains(&quorum), "{args:?}");
            assert_eq!(mode.is_cluster(), args.contains(&cluster), "{args:?}");
            assert_eq!(mode.has_bus(), config.has_bus(), "{args:?}");
        }
    }
}
