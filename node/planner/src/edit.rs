//! The operator's tasks, each as an edit of the cluster's current shape.
//!
//! Repeating an edit on a partly or fully changed cluster yields the same shape or an error, never
//! a second change. Errors are messages for the operator.

#[cfg(test)]
mod tests;

use crate::cluster::{Cluster, Node, Shard};
use crate::primaries::placement;
use crate::redundancy::{Domain, Voters};
use crate::report::{NodeReport, list_entry, listed_address, listed_bus, split_address};
use crate::shape::{Balance, Shape, ShardShape};
use holdfast_ids::SLOTS;
use std::cmp::Reverse;

/// The allowance for comparing times in reports that were not taken at the same moment.
const REPORT_SKEW_MS: u64 = 2000;

/// Finds a node that may be down.
///
/// # Errors
/// No node has this address or ID.
pub fn known<'a>(cluster: &'a Cluster, name: &str) -> Result<&'a Node, String> {
    let node = cluster.find(name);
    node.ok_or_else(|| match cluster.orphans.contains(name) {
        true => cluster.silence(name),
        false => format!("{name} is not one of the nodes that 'holdfast status' lists"),
    })
}

fn cluster_shape(cluster: &Cluster) -> Result<Shape, String> {
    match cluster.is_server() {
        true => Err("this is a server, not a cluster. See 'holdfast make-cluster'".into()),
        false => Ok(Shape::of(cluster)),
    }
}

/// Returns the shard of a data node, unless the node is unused.
fn home<'a>(cluster: &'a Cluster, node: &'a Node) -> Option<&'a Shard> {
    cluster
        .shards_of(node.id())
        .find(|it| cluster.is_in_use(it))
}

fn remove(shape: &mut Shape, node: &Node) {
    let is_other = |name: &String| *name != node.name;
    shape.lists_mut().for_each(|list| list.retain(is_other));
    shape.spares.retain(is_other);
}

/// Adds a shard of the named nodes. An even number of voters is completed with the best-placed
/// witness of the cluster.
///
/// # Errors
/// A node does not answer, or belongs to another shard.
pub fn add_shard(cluster: &Cluster, names: &[String]) -> Result<Shape, String> {
    let mut shape = cluster_shape(cluster)?;
    let nodes = names.iter().map(|name| Ok(cluster.find_running(name)?.0));
    let mut nodes: Vec<&Node> = nodes.collect::<Result<_, String>>()?;
    let is_named = |name: &str| nodes.iter().any(|node| node.name == *name);
    // An earlier run may have created the shard already.
    let data_nodes = nodes.iter().filter(|it| !it.peer.is_witness);
    let mut homes = data_nodes.filter_map(|it| Some((&it.name, home(cluster, it)?)));
    if let Some((name, shard)) = homes.next() {
        let has_data = cluster.has_data(shard);
        // A new shard gets slots only once it has all its members.
        if has_data && nodes.iter().any(|it| shard.member(it.id()).is_none())
            || shard
                .data_members()
                .any(|it| !is_named(cluster.name(&it.id)))
            || homes.any(|(_, other)| other.id != shard.id)
            || !shard.is_durable
        {
            return Err(format!(
                "{name} already belongs to a shard or has data. A new shard needs empty nodes. To \
                 extend a shard, see 'holdfast node add'"
            ));
        }
        if has_data {
            let lacks_slots = shard.slots.len() < usize::from(SLOTS) / shape.shards.len();
            if lacks_slots || !shard.log.migrations.is_empty() {
                shape.balance = Balance::Slots;
            }
            return Ok(shape);
        }
    }
    let is_begun = |it: &mut ShardShape| it.nodes.iter().all(|name| is_named(name));
    let begun = shape.shards.extract_if(.., is_begun);
    let mut begun: Vec<String> = begun.flat_map(|it| it.witnesses).collect();
    begun.retain(|it| !is_named(it));
    nodes.extend(begun.iter().filter_map(|name| cluster.find(name)));
    if nodes.len().is_multiple_of(2) && nodes.iter().all(|node| !node.peer.is_witness) {
        let witnesses = cluster.nodes.values().filter(|node| node.peer.is_witness);
        let best = witnesses.min_by_key(|&witness| {
            let voters = Voters::of(nodes.iter().copied().chain([witness]));
            let flaws = Domain::ALL.map(|domain| voters.critical(domain).len());
            // A witness that is shared already is meant for sharing.
            let shards = cluster.shards_of(witness.id()).count();
            (!witness.answers(), flaws, Reverse(shards))
        });
        nodes.extend(best);
    }
    shape.shards.push(ShardShape::of(nodes));
    shape.balance = Balance::Slots;
    Ok(shape)
}

fn find_shard<'a>(cluster: &'a Cluster, name: &str) -> Result<&'a Shard, String> {
    let node = cluster.find(name).filter(|node| !node.peer.is_witness);
    let shard = node
        .and_then(|node| cluster.shards_of(node.id()).next())
        .or(cluster.shard(name));
    match shard {
        Some(shard) if shard.is_durable => Ok(shard),
        Some(_) => Err(format!("the shard of {name} is not durable")),
        None if cluster.find(name).is_some_and(|it| it.peer.is_witness) => Err(format!(
            "{name} is a witness. Name the shard by its ID or by one of its data nodes"
        )),
        None => Err(format!(
            "{name} is neither a shard's ID nor a data node's address in 'holdfast status'. It may \
             have been removed already"
        )),
    }
}

/// Removes the shard that has this ID or data node, and witnesses that serve no other shard.
///
/// # Errors
/// There is no such shard, or it is the only one.
pub fn remove_shard(cluster: &Cluster, name: &str) -> Result<Shape, String> {
    let mut shape = cluster_shape(cluster)?;
    let shard = find_shard(cluster, name)?;
    if !cluster.is_in_use(shard) && cluster.find(name).is_some() {
        return Err(format!(
            "{name} belongs to no shard. See 'holdfast node remove'"
        ));
    }
    for member in shard.data_members() {
        remove(&mut shape, &cluster.nodes[&member.id]);
    }
    shape.shards.retain(|shard| !shard.nodes.is_empty());
    match shape.shards.is_empty() {
        true => Err(format!("the shard of {name} is the only one")),
        false => Ok(shape),
    }
}

/// Adds a data node to the shard that has the ID or data node `shard`. A witness is added to all
/// shards unless one is named.
///
/// # Errors
/// The node does not answer, or the shard is missing or unknown.
pub fn add_node(cluster: &Cluster, name: &str, shard: Option<&str>) -> Result<Shape, String> {
    let mut shape = cluster_shape(cluster)?;
    let (node, _) = cluster.find_running(name)?;
    let shard = shard.map(|name| find_shard(cluster, name)).transpose()?;
    if shape.shards.is_empty() || shard.is_some_and(|it| !cluster.is_in_use(it)) {
        return Err("that shard is not in use. See 'holdfast shard add'".into());
    }
    if shard.is_none() && !node.peer.is_witness {
        return Err(format!(
            "{name} is a data node: name its shard with --shard"
        ));
    }
    let is_member = |name: &String| {
        let node = cluster.find(name);
        shard.is_none_or(|shard| node.is_some_and(|node| shard.member(node.id()).is_some()))
    };
    for wanted in &mut shape.shards {
        let is_named = wanted.nodes.iter().any(is_member);
        let list = wanted.list_for(node);
        if is_named && !list.contains(&node.name) {
            list.push(node.name.clone());
        }
    }
    Ok(shape)
}

/// # Errors
/// The node is unknown, or the only data node of a shard.
pub fn remove_node(cluster: &Cluster, name: &str) -> Result<Shape, String> {
    if cluster.is_server() {
        return Err(
            "the nodes of a durable server are those in 'durable-nodes'. To exchange one, \
                    use 'holdfast node replace'"
                .into(),
        );
    }
    let (mut shape, node) = (Shape::of(cluster), known(cluster, name)?);
    if node.answers() && !node.peer.is_durable {
        return Err(format!("{name} is not durable. Stop it first"));
    }
    if cluster
        .shards_of(node.id())
        .any(|it| !it.is_durable && it.primary.is_some())
    {
        return Err(format!(
            "the shard of {name} is not durable. Send CLUSTER FORGET {} to the other nodes",
            node.id()
        ));
    }
    remove(&mut shape, node);
    match shape.shards.iter().any(|shard| shard.nodes.is_empty()) {
        true => Err(format!(
            "{name} is the only data node of its shard. See 'holdfast shard remove'"
        )),
        false => Ok(shape),
    }
}

/// Puts the node at `new` in the place of `old`. Both may have the same address.
///
/// # Errors
/// The old node is unknown, or the new one is unsuitable.
pub fn replace_node(cluster: &Cluster, old: &str, new: &str) -> Result<Shape, String> {
    let mut shape = Shape::of(cluster);
    let (successor, report) = cluster.find_running(new)?;
    let is_member = |node: &Node| shape.lists(&node.name);
    let old = match known(cluster, old)? {
        // An abandoned replacement has taken over the address of the lost voter.
        node if cluster.is_server() && node.id() != successor.id() && !cluster.votes(node.id()) => {
            predecessor(cluster, node)?.unwrap_or(node)
        }
        node if node.id() != successor.id() => node,
        _ => match predecessor(cluster, successor)? {
            Some(node) => node,
            None => {
                return match lost_members(cluster).find(|it| cluster.votes(it.id())) {
                    Some(Node { name, .. }) => Err(format!(
                        "{old} is running, and is not known to have the address of a lost member. \
                         Name that member by its ID: holdfast node replace {name} --with NEW"
                    )),
                    None if is_member(successor) => Ok(shape),
                    None => Err(format!("no lost member had the address {old}")),
                };
            }
        },
    };
    // A durable server removes the old node itself, possibly before this command runs.
    if !(is_member(old) || cluster.is_server() && is_member(successor)) {
        return Err(format!("{} is not a member of a durable shard", old.name));
    }
    // An interrupted replacement leaves an even number of voters, which tolerate no more failures
    // than the rest do without the old one.
    let would_shrink = |shard: &Shard| {
        let count = shard.voters().count();
        let is_alike = old.peer.is_witness == successor.peer.is_witness;
        let may_resume = is_alike && count > 2 && count.is_multiple_of(2);
        shard.has_voter(old.id()) && shard.has_voter(successor.id()) && !may_resume
    };
    if !cluster.is_server()
        && cluster.shards_of(old.id()).any(would_shrink)
        && !had_address_of(old, successor)
    {
        return Err(format!(
            "{new} already votes in the shard of {0}. Name an empty node, or see 'holdfast node \
             add' and 'holdfast node remove {0}'",
            old.name
        ));
    }
    let shares_shard = cluster
        .shards_of(old.id())
        .any(|it| it.member(successor.id()).is_some());
    if is_member(old)
        && !shares_shard
        && !report.me.is_witness
        && report.logs.iter().any(|it| !it.is_removed)
        && (report.usage.keys > 0 || is_member(successor) && report.is_cluster)
    {
        return Err(format!(
            "{new} has data or belongs to another shard. A new node must be empty"
        ));
    }
    if cluster.is_server() {
        shape.shards.retain(|it| it.lists(&old.name));
        shape.durable_nodes = new_node_list(cluster, old, successor, report)?;
        // The server itself removes members that have no vote and are not listed.
        let is_surplus =
            |it: &&Node| ![old.id(), successor.id()].contains(&it.id()) && !cluster.votes(it.id());
        for node in cluster.nodes.values().filter(is_surplus) {
            remove(&mut shape, node);
        }
    }
    for list in shape.lists_mut() {
        if list.contains(&old.name) && !list.contains(&successor.name) {
            list.push(successor.name.clone());
        }
    }
    remove(&mut shape, old);
    Ok(shape)
}

/// Returns the members whose address is unknown or used by another node.
fn lost_members(cluster: &Cluster) -> impl Iterator<Item = &Node> {
    let is_member = |id| cluster.shards_of(id).any(|it| it.log.members.len() > 1);
    let nodes = cluster.nodes.values();
    nodes.filter(move |it| !it.has_address() && is_member(it.id()))
}

fn had_address_of(lost: &Node, node: &Node) -> bool {
    let address = |it: &Node| it.peer.addresses(false).into_iter().next();
    !lost.has_address() && address(lost).is_some_and(|it| node.peer.addresses(false).contains(&it))
}

/// Returns whether `node` can have taken over the address of `lost`, which the cluster bus has
/// discarded. That excludes voters, and processes that ran while `lost` still did.
fn may_succeed(cluster: &Cluster, lost: &Node, node: &Node) -> bool {
    let uptime_s = node.report.as_ref().map_or(0, |it| it.usage.uptime_s);
    let uptime_ms = uptime_s.saturating_mul(1000).saturating_sub(REPORT_SKEW_MS);
    let mut shards = cluster
        .shards_of(node.id())
        .filter(|it| it.log.members.len() > 1);
    lost.peer.ip.is_empty()
        && lost.peer.silent_ms.is_none_or(|ms| uptime_ms <= ms)
        && shards.all(|it| it.member(lost.id()).is_some() && !it.has_voter(node.id()))
}

/// Returns the lost member whose address `node` has taken over, if only one is possible.
fn predecessor<'a>(cluster: &'a Cluster, node: &Node) -> Result<Option<&'a Node>, String> {
    let may_be = |it: &&Node| had_address_of(it, node) || may_succeed(cluster, it, node);
    let mut lost: Vec<&Node> = lost_members(cluster).filter(may_be).collect();
    if lost.iter().any(|it| cluster.votes(it.id())) {
        lost.retain(|it| cluster.votes(it.id()));
    }
    if lost.len() > 1 {
        lost.retain(|it| it.peer.is_witness == node.peer.is_witness);
    }
    if lost.len() > 1 {
        let names: Vec<&str> = lost.iter().map(|it| it.name.as_str()).collect();
        return Err(format!(
            "several members are lost. Name the old one by its ID: {}",
            names.join(", ")
        ));
    }
    Ok(lost.pop())
}

/// Returns the new node's `durable-nodes`, if it lists that node and the voters other than `old`.
fn new_node_list(
    cluster: &Cluster,
    old: &Node,
    new: &Node,
    report: &NodeReport,
) -> Result<Vec<String>, String> {
    let voters = cluster.shards_of(old.id()).flat_map(Shard::voters);
    let mut expected: Vec<&str> = voters.map(|it| it.id.as_str()).collect();
    expected.retain(|id| ![old.id(), new.id()].contains(id));
    expected.push(new.id());
    let list = &report.durable_nodes;
    let members = expected.iter().filter(|id| **id != new.id());
    let mut members = members.filter_map(|id| cluster.report(id));
    let current = Vec::from_iter(members.clone().map(|it| &it.durable_nodes));
    let names = |entry: &str, id: &str| cluster.find_listed(entry).is_some_and(|it| it.id() == id);
    let bus_port = |id: &str| cluster.nodes[id].peer.bus_port;
    // The nodes connect to the bus port of an entry.
    let reaches = |entry: &String, id: &str| {
        names(entry, id)
            && (id != new.id() && current.iter().any(|it| has_entry(it, entry))
                || listed_bus(entry).is_some_and(|it| [it.1, 0].contains(&bus_port(id))))
    };
    let is_listed = |id: &&str| list.iter().any(|entry| reaches(entry, id));
    // A node accepts only a list that shares an entry with its own.
    let is_accepted = |list: &[String]| {
        let mut lists = current.iter().filter(|own| !own.is_empty());
        lists.all(|own| own.iter().any(|it| has_entry(list, it)))
    };
    if list.len() != expected.len() || !expected.iter().all(is_listed) || !is_accepted(list) {
        let mut entries = Vec::new();
        for &id in &expected {
            let name = cluster.name(id);
            if split_address(name).is_none() {
                return Err(format!("node {name} is lost, and must be replaced first"));
            }
            let mut known = current.iter().copied().flatten().chain(list);
            let known = known.find(|it| reaches(it, id));
            entries.push(known.map_or_else(|| list_entry(name, bus_port(id)), String::clone));
        }
        if !is_accepted(&entries) {
            return Err(
                "the addresses in 'durable-nodes' do not lead to the remaining voters. Run this \
                 command on a host that reaches them"
                    .into(),
            );
        }
        return Err(format!(
            "start {} with 'durable-nodes {}'",
            new.name,
            entries.join(" ")
        ));
    }
    match members.find(|it| it.cluster_name != report.cluster_name) {
        Some(member) => Err(format!(
            "start {} with 'cluster-name \"{}\"'",
            new.name, member.cluster_name
        )),
        None => Ok(list.clone()),
    }
}

/// Returns whether `list` has `entry`, with or without its default bus port.
fn has_entry(list: &[String], entry: &str) -> bool {
    let place = |it| (listed_address(it), listed_bus(it));
    list.iter().any(|it| place(it) == place(entry))
}

/// Distributes the slots as `balance` says, and optionally the primaries over zones and hosts.
///
/// # Errors
/// This is not a cluster.
pub fn rebalance(cluster: &Cluster, balance: Balance, primaries: bool) -> Result<Shape, String> {
    let mut shape = cluster_shape(cluster)?;
    if balance != Balance::Keep {
        crate::plan::check_slots_may_move(&shape, cluster)?;
    }
    shape.balance = balance;
    if primaries {
        spread_primaries(&mut shape, cluster);
    }
    Ok(shape)
}

fn spread_primaries(shape: &mut Shape, cluster: &Cluster) {
    let placement = placement(cluster);
    for shard in &mut shape.shards {
        let found = placement.iter().find(|(_, it)| shard.lists(&it.name));
        shard.primary = found.map(|(_, node)| node.name.clone());
    }
}

/// Restarts all running durable nodes, primaries last. In a cluster, the primaries then get their
/// role back, unless they were placed unevenly.
///
/// # Errors
/// No node is durable.
pub fn restart(cluster: &Cluster) -> Result<Shape, String> {
    let mut shape = Shape::of(cluster);
    let primaries = Vec::from_iter(cluster.shards.iter().filter_map(|it| cluster.primary(it)));
    let mut nodes = Vec::from_iter(cluster.nodes.values());
    nodes.retain(|it| it.peer.is_durable && !it.has_hung_disk());
    nodes.sort_by_key(|&node| (primaries.iter().any(|it| it.id() == node.id()), &node.name));
    for report in nodes.iter().flat_map(|node| &node.report) {
        shape
            .restarts
            .push((report.me.id.clone(), report.run_id.clone()));
    }
    spread_primaries(&mut shape, cluster);
    match shape.restarts.is_empty() {
        true => Err("no node runs with 'durability quorum'".into()),
        false => Ok(shape),
    }
}
