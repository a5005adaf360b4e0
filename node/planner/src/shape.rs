//! The desired state of a cluster. Nodes are named by address, or by ID if they have none.

use crate::cluster::Cluster;
use crate::report::split_address;
use serde::{Deserialize, Serialize};

/// Durable shards and nodes that the shape omits are drained and removed. Plain nodes are never
/// changed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Shape {
    pub shards: Vec<ShardShape>,
    /// Nodes that belong to no shard and are left as they are.
    pub spares: Vec<String>,
    pub balance: Balance,
    /// The processes to restart, in order: each node's ID and the `run_id` to replace.
    pub restarts: Vec<(String, String)>,
    /// For a durable server, the new value of `durable-nodes`. Empty if it stays.
    pub durable_nodes: Vec<String>,
    /// Whether to found a cluster if all nodes are empty.
    pub may_found: bool,
    /// Whether to accept less redundancy. Data is never given up.
    pub force: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShardShape {
    pub nodes: Vec<String>,
    pub witnesses: Vec<String>,
    /// The data node that should lead the shard, if it matters.
    pub primary: Option<String>,
}

/// What the planner distributes evenly over the shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Balance {
    /// Only the slots of removed shards move.
    #[default]
    Keep,
    Slots,
    /// Uses [`Cluster::slot_bytes`].
    Memory,
}

impl ShardShape {
    pub fn members(&self) -> impl Iterator<Item = &String> {
        self.nodes.iter().chain(&self.witnesses)
    }
}

impl Shape {
    /// Returns the shape that the cluster has now.
    pub fn of(cluster: &Cluster) -> Shape {
        let mut shape = Shape::default();
        for shard in cluster.shards.iter().filter(|shard| shard.is_durable) {
            if shard.log.members.len() == 1 && !cluster.has_data(shard) {
                continue;
            }
            let names = |is_witness: bool| {
                let members = shard
                    .log
                    .members
                    .iter()
                    .filter(|it| it.is_witness == is_witness);
                members
                    .map(|it| cluster.nodes[&it.id].name.clone())
                    .collect()
            };
            shape.shards.push(ShardShape {
                nodes: names(false),
                witnesses: names(true),
                primary: None,
            });
        }
        let names = cluster.nodes.values().map(|node| node.name.clone());
        shape.spares = names
            .filter(|name| shape.members().all(|it| it != name))
            .collect();
        shape
    }

    /// Returns the members of all shards. A witness appears once per shard.
    pub fn members(&self) -> impl Iterator<Item = &String> {
        self.shards.iter().flat_map(ShardShape::members)
    }

    /// Returns the addresses that a driver must query.
    pub fn addresses(&self) -> Vec<String> {
        let mut addresses = Vec::new();
        for name in self.members().filter(|name| split_address(name).is_some()) {
            if !addresses.contains(name) {
                addresses.push(name.clone());
            }
        }
        addresses
    }
}
