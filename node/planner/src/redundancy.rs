//! The failures that a shard survives.

use crate::cluster::{Cluster, Node, Shard};
use crate::compatibility::{self, Transfer};
use crate::reachability::{BrokenLink, broken_links};
use crate::report::Peer;
use std::collections::BTreeSet;

/// [`Voters::can_lose`] or [`Voters::can_lose_and_write`].
type Margin<'a> = fn(&Voters<'a>) -> Option<usize>;

/// A group of nodes that can fail together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Domain {
    Zone,
    /// Hosts are identified by IP address.
    Host,
}

impl Domain {
    pub const ALL: [Domain; 2] = [Domain::Zone, Domain::Host];

    /// Returns the node's zone or host, which is empty if unknown.
    pub fn of(self, node: &Peer) -> &str {
        match self {
            Domain::Zone => &node.zone,
            Domain::Host => &node.ip,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Domain::Zone => "zone",
            Domain::Host => "host",
        }
    }
}

/// The voters of an existing or planned shard.
#[derive(Clone, Debug)]
pub struct Voters<'a> {
    total: usize,
    available: Vec<&'a Peer>,
    /// The effective `min-replicas-to-write`.
    replicas_min: usize,
    /// Whether a voter that does not answer may have a zone that is not known.
    has_lost_zone: bool,
}

fn replicas_min(node: &Node) -> Option<usize> {
    let settings = &node.report.as_ref()?.settings;
    let number = |name| settings.get(name)?.parse().ok();
    number("min-replicas-to-write").filter(|_| number("min-replicas-max-lag") != Some(0))
}

impl<'a> Voters<'a> {
    /// Treats all `nodes` as healthy voters.
    pub fn of(nodes: impl IntoIterator<Item = &'a Node>) -> Voters<'a> {
        let nodes: Vec<_> = nodes.into_iter().collect();
        let lacks_zone = |it: &&Node| !it.answers() && it.peer.zone.is_empty();
        let replicas_min = nodes.iter().filter_map(|it| replicas_min(it)).max();
        Voters {
            total: nodes.len(),
            has_lost_zone: nodes.iter().any(lacks_zone),
            available: nodes.iter().map(|node| &node.peer).collect(),
            replicas_min: replicas_min.unwrap_or(0),
        }
    }

    /// Returns the shard's voters as if all were healthy.
    pub fn configured(cluster: &'a Cluster, shard: &Shard) -> Voters<'a> {
        Voters::of(shard.voters().map(|member| &cluster.nodes[&member.id]))
    }

    /// Returns the shard's voters, of which only those that could take over now are available.
    pub fn current(cluster: &'a Cluster, shard: &Shard) -> Voters<'a> {
        Voters::configured(cluster, shard).without(|it| !cluster.is_ready_voter(shard, &it.id))
    }

    /// Makes the nodes unavailable for which `fails` returns true.
    pub fn without(mut self, fails: impl Fn(&Peer) -> bool) -> Voters<'a> {
        self.available.retain(|node| !fails(node));
        self
    }

    /// Makes nodes unavailable until all others can open links to each other, starting with the one
    /// that has the most `broken` links.
    pub(crate) fn linked(mut self, broken: &[BrokenLink<'_>]) -> Voters<'a> {
        loop {
            let is_available = |id: &&str| self.available.iter().any(|it| it.id == *id);
            let links = (broken.iter().filter(|it| it.replicates)).map(|it| [it.from, it.to]);
            let ends = Vec::from_iter(links.filter(|it| it.iter().all(is_available)).flatten());
            let count = |id: &&&str| ends.iter().filter(|it| it == id).count();
            let Some(worst) = ends.iter().max_by_key(count) else {
                return self;
            };
            self = self.without(|it| it.id == *worst);
        }
    }

    pub fn data_nodes(&self) -> usize {
        self.available.iter().filter(|it| !it.is_witness).count()
    }

    /// Returns how many more nodes can fail while a majority with a data node remains, or `None` if
    /// there is no such majority.
    pub fn can_lose(&self) -> Option<usize> {
        let spare = self.available.len().checked_sub(self.total / 2 + 1)?;
        Some(spare.min(self.data_nodes().checked_sub(1)?))
    }

    /// Like [`can_lose`](Self::can_lose), but `min-replicas-to-write` must remain satisfied too.
    pub fn can_lose_and_write(&self) -> Option<usize> {
        let spare = self.data_nodes().checked_sub(1 + self.replicas_min)?;
        Some(spare.min(self.can_lose()?))
    }

    /// Returns whether the shard takes writes after the loss of any one zone or host.
    pub fn writes_without_any(&self, domain: Domain) -> bool {
        let survives = |lost: &&Peer| {
            let left = self.clone().without(|it| domain.of(it) == domain.of(lost));
            left.can_lose_and_write().is_some()
        };
        !self.available.is_empty() && self.available.iter().all(survives)
    }

    /// Returns the zones or hosts whose loss would stop the shard or its writes. Nodes without one
    /// count as being in the same one, whose name is empty.
    pub fn critical(&self, domain: Domain) -> BTreeSet<&'a str> {
        match self.can_lose_and_write() {
            Some(1..) => self.critical_for(domain, Voters::can_lose_and_write),
            // No placement helps if `min-replicas-to-write` needs every data node.
            _ => self.critical_for(domain, Voters::can_lose),
        }
    }

    /// Returns the zones or hosts without which `margin` is `None`.
    pub fn critical_for(&self, domain: Domain, margin: Margin<'a>) -> BTreeSet<&'a str> {
        let places = self.available.iter().map(|node| domain.of(node));
        places
            .filter(|place| margin(&self.clone().without(|it| domain.of(it) == *place)).is_none())
            .collect()
    }

    /// Returns whether the zone or host of every available voter is known.
    pub fn is_placed(&self, domain: Domain) -> bool {
        self.available.iter().all(|it| !domain.of(it).is_empty())
    }

    /// Returns the zone or host that contains all data nodes, if there is one.
    pub fn only(&self, domain: Domain) -> Option<&'a str> {
        let data = self.available.iter().filter(|it| !it.is_witness);
        let mut places = data.map(|node| domain.of(node));
        places
            .next()
            .filter(|first| places.all(|place| place == *first))
    }

    /// Describes how these voters protect data less well than `before`, as a phrase that follows
    /// "would".
    pub fn weaker_than(&self, before: &Self) -> Option<String> {
        let (old, new) = (before.can_lose().unwrap_or(0), self.can_lose().unwrap_or(0));
        if new < old {
            return Some(format!("tolerate {new} node failures instead of {old}"));
        }
        if self.data_nodes() < before.data_nodes().min(2) {
            return Some("have only one data node".into());
        }
        if before.replicas_min > 0 && self.can_lose_and_write() < before.can_lose_and_write() {
            return Some("have too few data nodes for 'min-replicas-to-write'".into());
        }
        Domain::ALL.into_iter().find_map(|domain| {
            // A lost node's place may be unknown, and must not count as a place of its own.
            let is_comparable = match domain {
                Domain::Zone => !before.has_lost_zone,
                Domain::Host => before.is_placed(domain),
            };
            if !is_comparable {
                return None;
            }
            let name = |place: &str| match place {
                "" => format!("an unknown {}", domain.name()),
                place => format!("{} {place}", domain.name()),
            };
            if let (None, Some(place)) = (before.only(domain), self.only(domain)) {
                return Some(format!("have all data nodes in {}", name(place)));
            }
            let margins: [(Margin<'a>, &str); 2] = [
                (Voters::can_lose, "survive"),
                (
                    Voters::can_lose_and_write,
                    "satisfy 'min-replicas-to-write' after",
                ),
            ];
            // A shard that tolerates no failure depends on the place of each node, and must still be
            // able to grow and to spread out.
            for (margin, verb) in margins.into_iter().filter(|it| it.0(before) > Some(0)) {
                let [old, new] = [before, self].map(|it| it.critical_for(domain, margin));
                if new.len() > old.len()
                    && let Some(place) = new.difference(&old).last()
                {
                    return Some(format!("not {verb} the loss of {}", name(place)));
                }
            }
            (domain == Domain::Zone && before.is_placed(domain) && !self.is_placed(domain))
                .then(|| "have a voter without 'availability-zone'".into())
        })
    }
}

/// Checks that every shard keeps serving if `nodes` stop at the same time.
///
/// # Errors
/// Names a shard that would stop, and the reason.
pub fn ok_to_stop(cluster: &Cluster, nodes: &[&Node]) -> Result<(), String> {
    let stops = |id: &str| nodes.iter().any(|node| node.id() == id);
    for shard in &cluster.shards {
        let name = shard.name();
        let is_needed = cluster.has_data(shard) || cluster.is_server();
        if !is_needed || !shard.members().any(|member| stops(&member.id)) {
            continue;
        }
        let Some(primary) = &shard.primary else {
            return Err(format!("shard {name} has no primary"));
        };
        if !shard.is_durable {
            return Err(format!(
                "shard {name} is not durable, and can lose writes if a node stops"
            ));
        }
        for successor in shard.voters().filter(|it| stops(primary) && !stops(&it.id)) {
            let [successor, primary] = [&successor.id, primary].map(|id| &cluster.nodes[id]);
            compatibility::check(successor, primary, Transfer::Restart)?;
        }
        let left = Voters::current(cluster, shard).without(|it| stops(&it.id));
        if left.can_lose_and_write().is_some() {
            let mut broken = broken_links(cluster, shard);
            broken.retain(|it| it.replicates && !stops(it.from) && !stops(it.to));
            if left.linked(&broken).can_lose_and_write().is_some() {
                continue;
            }
            let cause = broken[0].describe(cluster);
            return Err(format!("shard {name} could stop, because {cause}"));
        }
        if left.can_lose().is_some() {
            return Err(format!(
                "shard {name} would reject writes, because 'min-replicas-to-write' is {}",
                left.replicas_min
            ));
        }
        let mut others = shard.voters().filter(|member| !stops(&member.id));
        let cause = match others.find(|member| !cluster.is_ready_voter(shard, &member.id)) {
            Some(other) => cluster.not_ready(shard, &other.id),
            None => "it needs a majority of its voters, including a data node".into(),
        };
        return Err(format!("shard {name} would stop, because {cause}"));
    }
    Ok(())
}
