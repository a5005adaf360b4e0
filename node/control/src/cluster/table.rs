//! Builds the executor's routing table from the bus's view.

use super::{ClusterOptions, replies};
use holdfast_cluster_bus::{Bus, DownReason, NodeView, Reach};
use holdfast_executor::core::routing::{Endpoint, Routing};
use holdfast_ids::{NodeId, ShardRole};
use std::collections::BTreeMap;

/// Builds the routing table for the bus's current view. It shares unchanged parts with the previous
/// table, `before`.
pub fn next_routing(bus: &Bus, options: &ClusterOptions, before: Option<&Routing>) -> Routing {
    table(bus, options, |_| true, before)
}

/// Builds the routing table from the state in `nodes.conf`, for use while a durable node replays
/// its log and has not received any bus messages yet.
///
/// If the file marks the leader of this node's own shard as failed, its slots are left unassigned,
/// because another member will have replaced it.
pub fn last_known_routing(bus: &Bus, options: &ClusterOptions) -> Routing {
    let shard = bus.my_shard();
    let named = |owner: &NodeId| {
        let owner = bus.node(owner);
        owner.is_some_and(|owner| owner.shard != shard || !owner.failed)
    };
    table(bus, options, named, None)
}

/// Builds a routing table. Slots whose owner is rejected by `named` are left unassigned.
fn table(
    bus: &Bus,
    options: &ClusterOptions,
    named: impl Fn(&NodeId) -> bool,
    before: Option<&Routing>,
) -> Routing {
    let host = |node: &NodeView, ipv6: bool| {
        let reach = Reach { tls: false, ipv6 };
        replies::endpoint(node, options, reach).unwrap_or_default()
    };
    let endpoint = |node: &NodeView| Endpoint {
        node: node.id,
        ip: node.ip.clone(),
        host: host(node, false),
        host_v6: host(node, true),
        port: node.port,
        tls_port: node.tls_port,
    };
    let nodes = bus.nodes();
    // Leave out the nodes to which clients are never redirected: other witnesses, and nodes whose
    // ID is not known yet. If this node is a witness, it stays in the list, because its table names
    // the node itself as its primary.
    let shown: Vec<Endpoint> = nodes
        .iter()
        .filter(|node| (!node.witness || node.myself) && !node.handshake)
        .map(endpoint)
        .collect();
    let places: BTreeMap<NodeId, u16> = shown.iter().map(|shown| shown.node).zip(0..).collect();
    let owners = bus.slot_owners(&|owner| places.get(owner).copied().filter(|_| named(owner)));
    let me = bus.myself();
    let mut routing = Routing::with_owners(me.id, shown, owners, before);
    routing.version = bus.view_version();
    (routing.role, routing.primary) = match bus.truth().map(|truth| (truth.role, truth.primary)) {
        _ if me.witness => (ShardRole::Witness, Some(me.id)),
        Some((ShardRole::Witness, _)) => (ShardRole::Witness, Some(me.id)),
        // A node that was removed from its shard is listed as a replica without a primary. The
        // executor refuses data commands on such a node by a separate check.
        Some((ShardRole::Removed, _)) => (ShardRole::Replica, None),
        Some(of_log) => of_log,
        // A durable node serves nothing until its log has determined its role.
        None if bus.config().quorum => (ShardRole::Replica, None),
        None if me.replica => (ShardRole::Replica, me.primary),
        None => (ShardRole::Primary, None),
    };
    let siblings = nodes.iter().filter(|node| node.shard == bus.my_shard());
    routing.shard.extend(siblings.map(|node| node.id));
    routing.nodes = nodes.len();
    routing.cluster_address = format!("{} {} {}", me.bus_port, me.ip, me.hostname);
    let witnesses = nodes.iter().filter(|node| node.witness && !node.myself);
    routing.witnesses = witnesses.map(endpoint).collect();
    let replicas = nodes.iter().filter(|node| node.replica && !node.witness);
    let replicas = replicas.filter_map(|node| Some((node.id, node.primary?)));
    routing.primaries = replicas.collect();
    let primaries = nodes.iter().filter(|node| !node.replica && !node.witness);
    routing.shard_primaries = primaries.map(|node| (node.shard, node.id)).collect();
    let failed = nodes.iter().filter(|node| node.failed && !node.myself);
    routing.failed = failed.map(|node| node.id).collect();
    routing.state_ok = bus.serves();
    routing.is_healthy = bus.is_healthy();
    routing.is_in_minority = bus.down_reason() == Some(DownReason::Minority);
    routing.reads_when_down = options.reads_when_down;
    routing.pubsubshard_when_down = options.pubsubshard_when_down;
    for (slot, to) in bus.migrating() {
        if let Some(target) = routing.endpoint(&to).cloned() {
            routing.migrating.insert(slot, target);
        }
    }
    routing.importing = bus.importing();
    routing.claims = bus.slot_claims().clone();
    routing.introduced = bus.is_introduced();
    routing.awaits_leader =
        bus.config().quorum && routing.role == ShardRole::Replica && !bus.has_heard_leader();
    if bus.config().quorum && routing.nodes == 1 && routing.slots_assigned() == 0 {
        routing.former = before.and_then(|before| match before.nodes {
            0 | 1 => before.former.clone(),
            _ => Some(before.clone().into()),
        });
    }
    routing
}
