//! The desired state of a cluster. Nodes are named by address, or by ID if they have none.

use crate::cluster::{Cluster, Node};
use crate::report::split_address;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Durable shards and nodes that the shape omits are drained and removed. Plain nodes are never
/// changed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Shape {
    pub shards: Vec<ShardShape>,
    /// Nodes that belong to no shard and are left as they are.
    pub spares: Vec<String>,
    /// The IDs of the nodes that names refer to, whatever node has that address later.
    pub pins: BTreeMap<String, String>,
    /// The IDs of the nodes that the shape omitted when it was pinned. Nodes that appear later are
    /// left alone. `None` if the shape declares the whole cluster.
    pub removals: Option<BTreeSet<String>>,
    pub balance: Balance,
    /// The processes to restart, in order: each node's ID and the `run_id` to replace.
    pub restarts: Vec<(String, String)>,
    /// For a durable server, the new value of `durable-nodes`. Empty if it stays.
    pub durable_nodes: Vec<String>,
    /// Whether to found a cluster if all nodes are empty.
    pub may_found: bool,
    /// Whether to accept less redundancy. Data is never given up.
    pub force: bool,
    /// Whether a cache may evict keys if the data that it receives does not fit.
    pub may_evict: bool,
    /// Whether omitted shards stay in the cluster, without slots, until their nodes are stopped.
    /// They can then still forward or redirect the commands of connected clients.
    pub keeps_drained: bool,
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
    /// Returns the node that must be emptied to start this shard. That is necessary if all its data
    /// nodes were removed from other shards, because none then has a shard for the others to join.
    pub(crate) fn founder_to_reset<'a>(&self, cluster: &'a Cluster) -> Option<&'a Node> {
        let is_removed = |node: &Node| {
            node.reports(|it| it.is_cluster && it.logs.iter().any(|log| log.is_removed))
                && cluster.shards_of(node.id()).next().is_none()
        };
        let founder = cluster.find(self.nodes.first()?)?;
        let mut nodes = self.nodes.iter().map(|name| cluster.find(name));
        nodes
            .all(|it| it.is_some_and(is_removed))
            .then_some(founder)
    }

    pub fn of<'a>(members: impl IntoIterator<Item = &'a Node>) -> ShardShape {
        let mut shard = ShardShape::default();
        for node in members {
            shard.list_for(node).push(node.name.clone());
        }
        shard
    }

    /// Returns the list for this kind of node.
    pub(crate) fn list_for(&mut self, node: &Node) -> &mut Vec<String> {
        match node.peer.is_witness {
            true => &mut self.witnesses,
            false => &mut self.nodes,
        }
    }

    pub fn lists(&self, name: &str) -> bool {
        self.members().any(|it| it == name)
    }

    pub fn members(&self) -> impl Iterator<Item = &String> {
        self.nodes.iter().chain(&self.witnesses)
    }
}

impl Shape {
    /// Returns the shape that the cluster has now.
    pub fn of(cluster: &Cluster) -> Shape {
        let mut shape = Shape::default();
        for shard in &cluster.shards {
            if shard.is_durable && cluster.is_in_use(shard) {
                let members = shard.members().map(|it| &cluster.nodes[&it.id]);
                shape.shards.push(ShardShape::of(members));
            }
        }
        let names = cluster.nodes.values().map(|node| node.name.clone());
        shape.spares = names.filter(|name| !shape.lists(name)).collect();
        shape
    }

    /// Returns whether this is the `earlier` goal, possibly with more permissions.
    pub fn resumes(&self, earlier: &Shape) -> bool {
        let permitted = Shape {
            force: earlier.force || self.force,
            may_evict: earlier.may_evict || self.may_evict,
            ..earlier.clone()
        };
        *self == permitted
    }

    /// Ties each name to the node that has it now.
    pub fn pinned(self, cluster: &Cluster) -> Shape {
        let pin = |name: &String| Some((name.clone(), cluster.find(name)?.id().to_owned()));
        let mut pins: BTreeMap<_, _> = self.members().chain(&self.spares).filter_map(pin).collect();
        let mut omitted = BTreeSet::from_iter(cluster.nodes.keys().cloned());
        omitted.retain(|id| pins.values().all(|it| it != id));
        // A reset changes the node's ID.
        for node in self
            .shards
            .iter()
            .filter_map(|it| it.founder_to_reset(cluster))
        {
            pins.retain(|_, id| *id != node.peer.id);
        }
        Shape {
            removals: Some(omitted),
            pins,
            ..self
        }
    }

    /// Returns the shape with the current names of the pinned nodes.
    pub fn follow(&self, cluster: &Cluster) -> Shape {
        let rename = |name: &String| {
            let node = self.pins.get(name).and_then(|id| cluster.nodes.get(id));
            // A name that still leads to a silent node may be the only way to reach it later.
            let is_current = |id: &str| cluster.find(name).is_some_and(|it| it.id() == id);
            let renamed = node.filter(|it| it.answers() || !is_current(it.id()));
            renamed.map_or(name, |node| &node.name).clone()
        };
        let mut shape = self.clone();
        for name in shape.lists_mut().flatten() {
            *name = rename(name);
        }
        let primaries = shape.shards.iter_mut().flat_map(|it| &mut it.primary);
        for name in primaries.chain(&mut shape.spares) {
            *name = rename(name);
        }
        shape.pins = BTreeMap::from_iter(self.pins.iter().map(|it| (rename(it.0), it.1.clone())));
        shape
    }

    /// Returns the data nodes and the witnesses of each shard.
    pub(crate) fn lists_mut(&mut self) -> impl Iterator<Item = &mut Vec<String>> {
        let shards = self.shards.iter_mut();
        shards.flat_map(|it| [&mut it.nodes, &mut it.witnesses])
    }

    pub fn lists(&self, name: &str) -> bool {
        self.shards.iter().any(|shard| shard.lists(name))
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
