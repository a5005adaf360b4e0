//! Builds observations for unit tests.
//!
//! A node is written as its zone and a number, such as `a1`, and has the address `a1:6379`. Nodes in
//! zone `w` are witnesses.

use crate::report::{LogReport, Member, NodeReport, Peer};
use crate::{Cluster, Condition, Observation, Probe};
use holdfast_ids::SLOTS;

pub fn address(node: &str) -> String {
    format!("{node}:6379")
}

#[derive(Clone, Default)]
pub struct World(pub Observation);

impl World {
    /// Creates a healthy cluster. Each shard is a list of nodes that starts with the primary.
    pub fn cluster(shards: &[&str]) -> World {
        let mut world = World::default();
        let bound = |index: usize| (usize::from(SLOTS) * index / shards.len()) as u16;
        for (index, shard) in shards.iter().enumerate() {
            world.add_shard(shard, vec![(bound(index), bound(index + 1) - 1)]);
        }
        let peers: Vec<Peer> = world.reports().map(|it| it.me.clone()).collect();
        for report in world.reports() {
            report.peers = peers
                .iter()
                .filter(|it| it.id != report.me.id)
                .cloned()
                .collect();
        }
        world
    }

    /// Creates the cluster `a1 b1 w1`, whose second shard was removed while `b2` was down. The bus
    /// has readmitted `b2`, and has learned of the nodes in `gossiped` from it.
    pub fn readmitted(removed: &str, gossiped: &[&str]) -> World {
        let mut before = World::cluster(&["a1 b1 w1", removed]);
        let mut world = World::cluster(&["a1 b1 w1"]);
        for report in world.reports() {
            report.usage.uptime_s = 70;
            report.peers.push(before.report("b2").me.clone());
            report.peers.extend(gossiped.iter().map(|id| Peer {
                is_connected: false,
                slots: Vec::new(),
                ..before.report(id).me.clone()
            }));
        }
        let probe = before.0.probes[&address("b2")].clone();
        world.0.probes.insert(address("b2"), probe);
        world.with("b2", |it| it.usage.keys = 5)
    }

    /// Starts empty nodes.
    pub fn with_empty(mut self, nodes: &str) -> World {
        for node in nodes.split(' ') {
            self.add_shard(node, Vec::new());
            let report = self.report(node);
            report.condition = Condition::Joining.into();
            report.logs.retain(|_| !node.starts_with('w'));
        }
        self
    }

    /// Stops nodes without electing a new primary.
    pub fn without(mut self, nodes: &str) -> World {
        for node in nodes.split(' ') {
            let probe = self.0.probes.get_mut(&address(node)).expect("a node");
            probe.report = Err("connection refused".into());
            for report in self.reports() {
                let members = report.logs.iter_mut().flat_map(|log| &mut log.members);
                members
                    .filter(|it| it.id == node)
                    .for_each(|it| it.condition = Condition::Down.into());
                let peers = report.peers.iter_mut();
                peers
                    .filter(|it| it.id == node)
                    .for_each(|it| it.is_connected = false);
            }
        }
        self
    }

    /// Replaces a node with an empty one at the same address, whose ID ends in `'`.
    pub fn wiped(self, node: &str) -> World {
        let new = format!("{node}'");
        let mut world = self.without(node).with_empty(&new);
        world.report(&new).me.ip = node.into();
        let probe = world.0.probes.remove(&address(&new)).expect("a node");
        world.0.probes.insert(address(node), probe);
        world.0.seeds.pop();
        world
    }

    /// Changes a node's report.
    pub fn with(mut self, node: &str, change: impl FnOnce(&mut NodeReport)) -> World {
        change(self.report(node));
        self
    }

    /// Changes the reports of all running nodes.
    pub fn with_all(mut self, change: impl FnMut(&mut NodeReport)) -> World {
        self.reports().for_each(change);
        self
    }

    /// Introduces empty nodes to the cluster.
    pub fn met(mut self, nodes: &str) -> World {
        for node in nodes.split(' ') {
            let (new, mut members) = (self.report(node).me.clone(), Vec::new());
            for report in self.reports().filter(|it| !it.peers.is_empty()) {
                report.peers.push(new.clone());
                members.push(report.me.clone());
            }
            self.report(node).peers = members;
        }
        self
    }

    pub fn observe(&self) -> Cluster {
        Cluster::new(&self.0)
    }

    fn report(&mut self, node: &str) -> &mut NodeReport {
        self.reports()
            .find(|it| it.me.id == node)
            .expect("a running node")
    }

    fn reports(&mut self) -> impl Iterator<Item = &mut NodeReport> {
        self.0
            .probes
            .values_mut()
            .filter_map(|it| it.report.as_mut().ok())
    }

    fn add_shard(&mut self, nodes: &str, slots: Vec<(u16, u16)>) {
        let member = |id: &str| Member {
            id: id.into(),
            is_witness: id.starts_with('w'),
            is_voter: true,
            condition: Condition::Ready.into(),
            lag: Some(0),
        };
        let members: Vec<Member> = nodes.split(' ').map(member).collect();
        let shard = format!("s-{}", members[0].id);
        for (index, Member { id, is_witness, .. }) in members.iter().enumerate() {
            let me = Peer {
                id: id.clone(),
                shard: shard.clone(),
                ip: id.clone(),
                port: 6379,
                zone: id[..1].into(),
                is_witness: *is_witness,
                is_durable: true,
                is_primary: index == 0,
                is_connected: true,
                slots: if index == 0 {
                    slots.clone()
                } else {
                    Vec::new()
                },
                ..Peer::default()
            };
            let report = NodeReport {
                me,
                is_cluster: true,
                is_routing: true,
                condition: Condition::Ready.into(),
                ..NodeReport::default()
            };
            self.0.seeds.push(address(id));
            self.0.probes.entry(address(id)).or_insert(Probe {
                ip: id.clone(),
                report: Ok(report),
            });
            self.report(id).logs.push(LogReport {
                shard: shard.clone(),
                is_serving: index == 0,
                members: members.clone(),
                slots: if *is_witness {
                    Vec::new()
                } else {
                    slots.clone()
                },
                ..LogReport::default()
            });
        }
    }
}

/// Gives a node 100 MiB of data in its full memory, and 900 MiB on a disk with a capacity of 4 GiB.
pub(crate) fn fill_tiered(report: &mut NodeReport) {
    let usage = &mut report.usage;
    (usage.keys, usage.maxmemory_bytes) = (1, 100 << 20);
    (usage.memory_bytes, usage.dataset_bytes) = (100 << 20, 100 << 20);
    (usage.cold_bytes, usage.unspillable_bytes) = (900 << 20, 30 << 20);
    (usage.disk_bytes, usage.disk_available_bytes) = (6 << 30, 4 << 30);
    usage.segment_bytes = 1 << 30;
    usage.tiering = Some(crate::report::Tiering {
        state: "on".into(),
        is_shared: true,
        live_bytes: 900 << 20,
        capacity_bytes: 4 << 30,
        damaged_values: 0,
    });
}
