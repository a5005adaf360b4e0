//! Pairs replicas with primaries in other zones and on other hosts, and spreads the primaries.
//!
//! The node at position `i` of an order belongs to shard `i % shards`. The result depends only on
//! the given order and the nodes' locations, so a resumed run arrives at the same shards.

use holdfast_planner::cluster::Node;
use holdfast_planner::primaries::spread_nodes;
use holdfast_planner::redundancy::{Domain, Voters};
use std::collections::BTreeSet;

fn members<'a>(data: &'a [Node], order: &[usize], shards: usize, shard: usize) -> Vec<&'a Node> {
    order[shard..]
        .iter()
        .step_by(shards)
        .map(|&index| &data[index])
        .collect()
}

/// Counts the pairs of nodes that share a zone or host.
fn collisions(nodes: &[&Node], domain: Domain) -> usize {
    let places: Vec<_> = nodes
        .iter()
        .map(|it| domain.of(&it.peer))
        .filter(|it| !it.is_empty())
        .collect();
    let earlier = |(index, place)| places[..index].iter().filter(|it| *it == place).count();
    places.iter().enumerate().map(earlier).sum()
}

/// Returns the order of `data` as indexes. Primaries keep their positions, and replicas swap theirs
/// only if that separates more nodes, by zone first and then by host.
pub fn arrange(data: &[Node], shards: usize) -> Vec<usize> {
    let given: Vec<usize> = (0..data.len()).collect();
    let mut order = given.clone();
    let mut has_improved = true;
    while std::mem::take(&mut has_improved) {
        for (a, b) in (shards..data.len()).flat_map(|a| (shards..a).map(move |b| (a, b))) {
            let cost = |order: &[usize]| {
                let [first, second] = [a, b].map(|it| members(data, order, shards, it % shards));
                Domain::ALL.map(|it| collisions(&first, it) + collisions(&second, it))
            };
            let before = cost(&order);
            order.swap(a, b);
            match cost(&order) < before {
                true => has_improved = true,
                false => order.swap(a, b),
            }
        }
    }
    // An earlier run may have used the given order, for example before the zones were set.
    let would_move = |(position, &index): (usize, &usize)| {
        let joined = data[..shards]
            .iter()
            .position(|it| it.peer.shard == data[index].peer.shard);
        joined.is_some_and(|shard| shard != position % shards)
    };
    if order.iter().enumerate().any(would_move) {
        given
    } else {
        order
    }
}

/// Moves the node that should lead each shard to the shard's first position, unless an earlier run
/// has given the slots to the node that is there.
pub fn spread_primaries(data: &[Node], order: &mut [usize], shards: usize) {
    let nodes = Vec::from_iter((0..shards).map(|shard| members(data, order, shards, shard)));
    for (shard, chosen) in spread_nodes(&nodes).into_iter().enumerate() {
        if nodes[shard][0].peer.slots.is_empty() {
            order.swap(shard, shard + chosen * shards);
        }
    }
}

/// Describes the shards if they differ from the given order, and warns of each zone or host whose
/// loss would stop a shard.
pub fn remarks(data: &[Node], witnesses: &[Node], order: &[usize], shards: usize) -> Vec<String> {
    let mut remarks = Vec::new();
    let hosts: BTreeSet<_> = data.iter().chain(witnesses).map(|it| &it.peer.ip).collect();
    for shard in 0..shards {
        let nodes = members(data, order, shards, shard);
        let names: Vec<_> = nodes.iter().map(|node| node.name.as_str()).collect();
        if !order.is_sorted() {
            remarks.push(format!(
                "regrouped to separate zones and hosts: {}",
                names.join(" ")
            ));
        }
        let voters = Voters::of(nodes.iter().copied().chain(witnesses));
        // A cluster on a single host is a trial.
        let is_checked = |it: &Domain| *it == Domain::Zone || hosts.len() > 1;
        for domain in Domain::ALL.into_iter().filter(is_checked) {
            let critical = voters.critical(domain).pop_last().unwrap_or("");
            let (flaw, place) = match voters.only(domain) {
                Some(place) => ("has all its data nodes in", place),
                None => ("does not survive the loss of", critical),
            };
            if !place.is_empty() {
                let (primary, noun) = (names[0], domain.name());
                remarks.push(format!(
                    "warning: the shard of {primary} {flaw} {noun} {place}"
                ));
            }
        }
    }
    remarks
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a zone (`-` for none) followed by a host.
    fn nodes(text: &str) -> Vec<Node> {
        let node = |(index, word): (usize, &str)| {
            let mut node = Node {
                name: word.into(),
                ..Node::default()
            };
            node.peer.zone = word[..1].replace('-', "");
            node.peer.ip = word[1..].into();
            node.peer.shard = index.to_string();
            node.peer.is_witness = word.starts_with('w');
            node
        };
        text.split(' ').enumerate().map(node).collect()
    }

    #[test]
    fn replicas_move_only_to_separate_zones_or_hosts() {
        for (given, shards, moves, warnings) in [
            ("a1 b2 b3 a4", 2, false, 0),
            ("a1 b2 a3 b4", 2, true, 0),
            ("-1 -2 -3 -1 -2 -3", 3, true, 0),
            ("a1 b2 c3 a4 b5 c6 a7 b8 c0", 3, true, 0),
            ("a1 a2 a3 b4", 2, false, 1),
            ("-9 -9 -9 -9", 2, false, 0),
        ] {
            let data = nodes(given);
            let order = arrange(&data, shards);
            let remarks = remarks(&data, &nodes("w9"), &order, shards);
            let count = |word| remarks.iter().filter(|it| it.starts_with(word)).count();
            let found = (count("regrouped") > 0, count("warning"));
            assert_eq!(found, (moves, warnings), "{given}: {remarks:?}");
        }
    }

    #[test]
    fn each_host_gets_as_many_primaries_also_in_a_resumed_run() {
        let mut data = nodes("-1 -1 -1 -1 -2 -2 -2 -2 -3 -3 -3 -3");
        let plan = |data: &[Node]| {
            let mut order = arrange(data, 6);
            spread_primaries(data, &mut order, 6);
            order
        };
        let order = plan(&data);
        let mut hosts = Vec::from_iter(order[..6].iter().map(|at| &*data[*at].peer.ip));
        hosts.sort_unstable();
        assert_eq!(hosts.concat(), "112233");
        for at in &order[..6] {
            data[*at].peer.slots = vec![(0, 0)];
            assert_eq!(plan(&data), order);
        }
    }

    #[test]
    fn a_replica_stays_in_the_shard_that_it_has_joined() {
        let mut data = nodes("a1 b2 a3 b4");
        for (joined, order) in [("0", [0, 1, 2, 3]), ("1", [0, 1, 3, 2])] {
            data[2].peer.shard = joined.into();
            assert_eq!(arrange(&data, 2), order);
        }
    }
}
