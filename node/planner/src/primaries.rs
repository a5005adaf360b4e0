//! Spreads primaries evenly over zones, and over the hosts of each zone.
//!
//! A shard can lead only where it has a node, so one move may not help: with 3, 2 and 1 primaries,
//! the first host may share no shard with the last. The search therefore looks for chains of moves,
//! like the augmenting paths of a matching. Each chain lowers the sum of the squared counts of the
//! zones or, leaving that unchanged, of the hosts. The search thus ends, and its result is stable.

use crate::cluster::{Cluster, Node, Shard};
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

/// Where a node runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    pub zone: String,
    pub host: String,
    /// Whether the zone is the `durability-preferred-zone`.
    pub is_preferred: bool,
}

impl Location {
    pub fn of(node: &Node) -> Location {
        Location {
            zone: node.peer.zone.clone(),
            host: node.peer.ip.clone(),
            is_preferred: node.is_preferred(),
        }
    }
}

/// The nodes that could lead one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidates {
    pub locations: Vec<Location>,
    /// The position of the current primary.
    pub primary: usize,
}

impl Candidates {
    /// Returns the positions of the nodes in the preferred zone, or of all if it has none.
    fn eligible(&self) -> impl Iterator<Item = usize> {
        let has_preferred = self.locations.iter().any(|it| it.is_preferred);
        (0..self.locations.len())
            .filter(move |at| self.locations[*at].is_preferred == has_preferred)
    }
}

/// Returns the position of the node that should lead each shard.
pub fn spread(shards: &[Candidates]) -> Vec<usize> {
    let start = |it: &Candidates| {
        it.eligible()
            .min_by_key(|at| *at != it.primary)
            .unwrap_or(it.primary)
    };
    let mut chosen = Vec::from_iter(shards.iter().map(start));
    let (hosts, zones) = (
        Sites::new(shards, |it| &it.host),
        Sites::new(shards, |_| ""),
    );
    // The second search finds the chains that even out the zones at the expense of hosts.
    while hosts.improve(shards, &mut chosen) || zones.improve(shards, &mut chosen) {}
    chosen
}

/// Returns the primary of each serving shard with slots, and the node that should lead instead,
/// which may be the same.
pub(crate) fn placement<'a>(cluster: &'a Cluster) -> Vec<(&'a Node, &'a Node)> {
    let nodes_of = |shard: &'a Shard| {
        let primary = cluster.primary(shard)?;
        let others = cluster
            .successors(shard)
            .filter(|it| it.id() != primary.id());
        Some(Vec::from_iter([primary].into_iter().chain(others)))
    };
    let shards = Vec::from_iter(cluster.owners().filter_map(nodes_of));
    shards
        .iter()
        .zip(spread_nodes(&shards))
        .map(|(nodes, at)| (nodes[0], nodes[at]))
        .collect()
}

/// Like [`spread`], for lists of nodes that start with the current primary.
pub fn spread_nodes(shards: &[Vec<&Node>]) -> Vec<usize> {
    let candidates = |nodes: &Vec<&Node>| Candidates {
        locations: nodes.iter().map(|it| Location::of(it)).collect(),
        primary: 0,
    };
    spread(&Vec::from_iter(shards.iter().map(candidates)))
}

/// Numbers the places whose primaries are counted: the hosts of each zone, or whole zones.
struct Sites {
    /// By shard and position.
    of_node: Vec<Vec<usize>>,
    zone_of: Vec<usize>,
    by_zone: Vec<Vec<usize>>,
}

/// How a chain reaches a site.
#[derive(Clone, Copy)]
enum Hop {
    Start,
    /// A shard's primary moves here, to the node at position `to`.
    Move {
        from: usize,
        shard: usize,
        to: usize,
    },
    /// The previous site keeps its new primary, and this fuller one in its zone gives one up.
    Within {
        from: usize,
    },
}

impl Sites {
    fn new(shards: &[Candidates], host: fn(&Location) -> &str) -> Sites {
        let (mut zones, mut numbers, mut zone_of) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
        let mut of_node = vec![Vec::new(); shards.len()];
        for (shard, sites) in shards.iter().zip(&mut of_node) {
            for location in &shard.locations {
                let next = zones.len();
                let zone = *zones.entry(&location.zone).or_insert(next);
                sites.push(*numbers.entry((zone, host(location))).or_insert_with(|| {
                    zone_of.push(zone);
                    zone_of.len() - 1
                }));
            }
        }
        let mut by_zone = vec![Vec::new(); zones.len()];
        for (site, zone) in zone_of.iter().enumerate() {
            by_zone[*zone].push(site);
        }
        Sites {
            of_node,
            zone_of,
            by_zone,
        }
    }

    /// Applies one chain of moves that makes `chosen` more even. Returns whether there was one.
    fn improve(&self, shards: &[Candidates], chosen: &mut [usize]) -> bool {
        let mut led = vec![Vec::new(); self.zone_of.len()];
        let mut zone_counts = vec![0; self.by_zone.len()];
        for (shard, at) in chosen.iter().enumerate() {
            let site = self.of_node[shard][*at];
            led[site].push(shard);
            zone_counts[self.zone_of[site]] += 1;
        }
        let is_better = |start: usize, end: usize| {
            let (from, to) = (self.zone_of[start], self.zone_of[end]);
            (
                zone_counts[to] + usize::from(from != to),
                led[end].len() + 1,
            ) < (zone_counts[from], led[start].len())
        };
        let mut fullest_first = self.by_zone.clone();
        for sites in &mut fullest_first {
            sites.sort_by_key(|site| Reverse(led[*site].len()));
        }
        let mut zones = Vec::from_iter(0..zone_counts.len());
        zones.sort_by_key(|zone| Reverse(zone_counts[*zone]));
        for zone in zones {
            // A site that is of no use to one start is of no use to an emptier one in its zone.
            let mut hops = vec![None; led.len()];
            let mut unseen = Vec::from_iter(fullest_first.iter().map(|it| it.iter().peekable()));
            for &start in &fullest_first[zone] {
                let mut queue = VecDeque::from([(start, Hop::Start)]);
                while let Some((from, hop)) = queue.pop_front() {
                    if hops[from].is_some() {
                        continue;
                    }
                    hops[from] = Some(hop);
                    if is_better(start, from) {
                        apply_chain(&hops, from, chosen);
                        return true;
                    }
                    for &shard in &led[from] {
                        let step =
                            |to: usize| (self.of_node[shard][to], Hop::Move { from, shard, to });
                        queue.extend(shards[shard].eligible().map(step));
                    }
                    let is_fuller = |site: &&usize| led[**site].len() > led[from].len();
                    while let Some(&site) = unseen[self.zone_of[from]].next_if(is_fuller) {
                        queue.push_back((site, Hop::Within { from }));
                    }
                }
            }
        }
        false
    }
}

/// Makes the moves that lead to `site`.
fn apply_chain(hops: &[Option<Hop>], mut site: usize, chosen: &mut [usize]) {
    loop {
        match hops[site] {
            Some(Hop::Move { from, shard, to }) => (chosen[shard], site) = (to, from),
            Some(Hop::Within { from }) => site = from,
            Some(Hop::Start) | None => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node is a zone and a host, and the primary comes first. Zone `p` is preferred.
    fn parse(shard: &str) -> Candidates {
        let location = |node: &str| Location {
            zone: node[..1].into(),
            host: node.into(),
            is_preferred: node.starts_with('p'),
        };
        Candidates {
            locations: shard.split('-').map(location).collect(),
            primary: 0,
        }
    }

    #[test]
    fn primaries_move_only_as_far_as_it_helps() {
        for (given, expected) in [
            ("a1-a1 a1-a1", "a1 a1"),
            ("a1-b1 a1-b1 b1-a1", "a1 a1 b1"),
            ("a1-b1 a2-b2", "b1 a2"),
            ("a1-a2 a1-a2 a2-a3", "a2 a1 a3"),
            ("a1-b1 a1-b1 b2-a2 b2-a2", "b1 a1 a2 b2"),
            ("a1-b1 a1 a1 b1 b2-c1 c1", "b1 a1 a1 b1 c1 c1"),
            ("a1-p1-p2 p1-a1 a1-b1", "p2 p1 a1"),
        ] {
            let shards = Vec::from_iter(given.split(' ').map(parse));
            let hosts = shards
                .iter()
                .zip(spread(&shards))
                .map(|(it, at)| &*it.locations[at].host);
            assert_eq!(Vec::from_iter(hosts).join(" "), expected, "{given}");
        }
    }

    #[test]
    fn a_large_cluster_becomes_even_and_stays_so() {
        let shard = |n| parse(&format!("a{}-b{}", n % 50, n / 10));
        let mut shards = Vec::from_iter((0..500).map(shard));
        let (chosen, mut counts) = (spread(&shards), BTreeMap::new());
        for (shard, at) in shards.iter_mut().zip(&chosen) {
            shard.primary = *at;
            *counts.entry(shard.locations[*at].host.clone()).or_insert(0) += 1;
        }
        assert!(counts.values().all(|it| *it == 5), "{counts:?}");
        assert_eq!(spread(&shards), chosen);
    }
}
