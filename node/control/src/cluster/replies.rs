//! Read-only `CLUSTER` subcommands, such as `CLUSTER SLOTS` and `CLUSTER NODES`.

use super::command::{error, text};
use super::{ClusterOptions, EndpointType};
use bytes::Bytes;
use holdfast_cluster_bus::{Bus, NodeView, Now, Reach};
use holdfast_ids::{NodeId, ShardId};
use holdfast_resp::{Proto, write};
use std::collections::BTreeMap;

/// Returns the host to which clients are redirected for `node`. `None` means the host that the
/// client is already connected to.
pub(super) fn endpoint(node: &NodeView, options: &ClusterOptions, reach: Reach) -> Option<String> {
    match options.endpoint {
        EndpointType::Ip => Some(node.ip_for(reach).to_owned()),
        EndpointType::Hostname if node.hostname.is_empty() => Some("?".into()),
        EndpointType::Hostname => Some(node.hostname.clone()),
        EndpointType::Unknown => None,
    }
}

/// Returns whether a replica may be advertised for reads.
///
/// A replica that has not yet received or loaded its data is excluded, because some clients would
/// wait for it and others would surface its `-LOADING` error. A replica whose address now belongs
/// to another node is also excluded.
fn is_available(node: &NodeView) -> bool {
    let is_somewhere = node.port != 0 || node.tls_port != 0;
    !node.failed && !node.witness && node.offset != 0 && is_somewhere
}

fn pairs(reply: &mut Vec<u8>, proto: Proto, pairs: &[(&str, &str)]) {
    write::map(reply, proto, pairs.len());
    for (name, value) in pairs {
        write::bulk(reply, name.as_bytes());
        write::bulk(reply, value.as_bytes());
    }
}

fn node_of_slots(
    node: &NodeView,
    options: &ClusterOptions,
    reach: Reach,
    proto: Proto,
    reply: &mut Vec<u8>,
) {
    write::array(reply, 4);
    match endpoint(node, options, reach) {
        Some(host) => write::bulk(reply, host.as_bytes()),
        None => write::null(reply, proto),
    }
    write::int(reply, i64::from(node.port_for(reach)));
    write::bulk(reply, &node.id.text());
    let mut more = Vec::new();
    if options.endpoint != EndpointType::Ip {
        more.push(("ip", node.ip_for(reach)));
    }
    if options.endpoint != EndpointType::Hostname && !node.hostname.is_empty() {
        more.push(("hostname", node.hostname.as_str()));
    }
    if !node.availability_zone.is_empty() {
        more.push(("availability-zone", node.availability_zone.as_str()));
    }
    pairs(reply, proto, &more);
}

/// `CLUSTER SLOTS`.
pub(super) fn slots(
    bus: &Bus,
    options: &ClusterOptions,
    reach: Reach,
    proto: Proto,
    reply: &mut Vec<u8>,
) {
    let ranges = bus.slot_ranges();
    let nodes: BTreeMap<NodeId, NodeView> = bus
        .nodes()
        .into_iter()
        .map(|node| (node.id, node))
        .collect();
    // Index the replicas first, since there may be thousands of ranges and hundreds of nodes.
    let mut replicas: BTreeMap<NodeId, Vec<&NodeView>> = BTreeMap::new();
    for node in nodes.values() {
        if let Some(primary) = node.primary
            && node.replica
            && is_available(node)
        {
            replicas.entry(primary).or_default().push(node);
        }
    }
    write::array(reply, ranges.len());
    for (start, end, owner) in ranges {
        let replicas = replicas.get(&owner).map(Vec::as_slice);
        let replicas = replicas.unwrap_or_default();
        write::array(reply, 3 + replicas.len());
        write::int(reply, i64::from(start));
        write::int(reply, i64::from(end));
        let owner = nodes.get(&owner);
        for node in owner.into_iter().chain(replicas.iter().copied()) {
            node_of_slots(node, options, reach, proto, reply);
        }
    }
}

fn node_of_shards(
    node: &NodeView,
    options: &ClusterOptions,
    reach: Reach,
    proto: Proto,
    reply: &mut Vec<u8>,
) {
    enum Value<'a> {
        Text(&'a str),
        Int(i64),
    }
    use Value::{Int, Text};
    let host = endpoint(node, options, reach).unwrap_or_default();
    let health = if node.failed {
        "fail"
    } else if node.replica && !is_available(node) {
        "loading"
    } else {
        "online"
    };
    let id = node.id.to_string();
    let mut fields = vec![("id", Text(&id))];
    if node.port != 0 {
        fields.push(("port", Int(i64::from(node.port))));
    }
    if node.tls_port != 0 {
        fields.push(("tls-port", Int(i64::from(node.tls_port))));
    }
    fields.push(("ip", Text(node.ip_for(reach))));
    fields.push(("endpoint", Text(&host)));
    if !node.hostname.is_empty() {
        fields.push(("hostname", Text(&node.hostname)));
    }
    fields.push((
        "role",
        Text(if node.replica { "replica" } else { "master" }),
    ));
    fields.push(("replication-offset", Int(node.offset as i64)));
    fields.push(("health", Text(health)));
    if !node.availability_zone.is_empty() {
        fields.push(("availability-zone", Text(&node.availability_zone)));
    }
    write::map(reply, proto, fields.len());
    for (name, value) in fields {
        write::bulk(reply, name.as_bytes());
        match value {
            Text(text) => write::bulk(reply, text.as_bytes()),
            Int(number) => write::int(reply, number),
        }
    }
}

/// `CLUSTER SHARDS`. Omits witnesses, nodes in handshake, and nodes that have not yet declared
/// whether they are witnesses.
pub(super) fn shards(
    bus: &Bus,
    options: &ClusterOptions,
    reach: Reach,
    proto: Proto,
    reply: &mut Vec<u8>,
) {
    let mut shards: BTreeMap<ShardId, Vec<NodeView>> = BTreeMap::new();
    for node in bus
        .nodes()
        .into_iter()
        .filter(|node| !node.witness && !node.undeclared && !node.handshake)
    {
        shards.entry(node.shard).or_default().push(node);
    }
    write::array(reply, shards.len());
    for (shard, nodes) in shards {
        write::map(reply, proto, 3);
        write::bulk(reply, b"slots");
        match nodes.iter().find(|node| !node.slots.is_empty()) {
            Some(owner) => {
                let ranges: Vec<_> = owner.slots.ranges().collect();
                write::array(reply, ranges.len() * 2);
                for (start, end) in ranges {
                    write::int(reply, i64::from(start));
                    write::int(reply, i64::from(end));
                }
            }
            None => write::array(reply, 0),
        }
        write::bulk(reply, b"nodes");
        write::array(reply, nodes.len());
        for node in &nodes {
            node_of_shards(node, options, reach, proto, reply);
        }
        write::bulk(reply, b"id");
        write::bulk(reply, &shard.text());
    }
}

/// `CLUSTER LINKS`.
pub(super) fn links(bus: &Bus, proto: Proto, reply: &mut Vec<u8>) {
    let links = bus.link_views();
    write::array(reply, links.len());
    for link in links {
        write::map(reply, proto, 6);
        write::bulk(reply, b"direction");
        write::bulk(reply, if link.inbound { b"from" } else { b"to" });
        write::bulk(reply, b"node");
        write::bulk(reply, &link.node.text());
        write::bulk(reply, b"create-time");
        write::int(reply, link.created_unix_ms as i64);
        write::bulk(reply, b"events");
        write::bulk(reply, if link.queued > 0 { b"rw" } else { b"r" });
        for name in ["send-buffer-allocated", "send-buffer-used"] {
            write::bulk(reply, name.as_bytes());
            write::int(reply, link.queued as i64);
        }
    }
}

/// `CLUSTER REPLICAS <node>`.
pub(super) fn replicas(bus: &Bus, args: &[Bytes], reach: Reach, now: Now, reply: &mut Vec<u8>) {
    let name = args.first().map(|arg| &arg[..]).unwrap_or_default();
    let Some(node) = NodeId::parse(name).and_then(|id| bus.node(&id)) else {
        return error(reply, format_args!("Unknown node {}", text(name)));
    };
    if node.replica {
        return error(reply, "The specified node is not a master");
    }
    let replicas = bus.replicas_of(&node.id);
    write::array(reply, replicas.len());
    for replica in replicas {
        write::bulk(
            reply,
            bus.describe(&replica.id, reach, now)
                .unwrap_or_default()
                .as_bytes(),
        );
    }
}

/// `CLUSTER COUNT-FAILURE-REPORTS <node>`.
pub(super) fn count_failure_reports(bus: &mut Bus, args: &[Bytes], now: Now, reply: &mut Vec<u8>) {
    let name = args.first().map(|arg| &arg[..]).unwrap_or_default();
    match NodeId::parse(name).and_then(|id| bus.count_failure_reports(&id, now)) {
        Some(count) => write::int(reply, count as i64),
        None => error(reply, format_args!("Unknown node {}", text(name))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_cluster_bus::BusConfig;

    #[test]
    fn replica_without_data_is_not_advertised() {
        let id = NodeId([1; 20]);
        let shard = ShardId([2; 20]);
        let now = Now {
            mono_ms: 1,
            unix_ms: 1,
        };
        let bus = Bus::new(BusConfig::default(), id, shard, 7, now);
        let mut node = NodeView {
            replica: true,
            quorum: true,
            failed: false,
            port: 7000,
            ..bus.myself()
        };
        assert!(!is_available(&node));
        node.offset = 1;
        assert!(is_available(&node));
        (node.port, node.tls_port) = (0, 0);
        assert!(!is_available(&node));
    }
}
