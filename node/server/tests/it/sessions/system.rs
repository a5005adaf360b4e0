//! A durable server or cluster with all its routes, and the plain server that it must resemble.

use super::generator::{DATABASES, USER};
use crate::exactly_once::LONG_TIMEOUT;
use crate::harness::{Client, Cluster, NodeRef};
use crate::upgrades::release::Release::{self, Current, Previous};
use crate::upgrades::release::has_level_10;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Failover {
    Planned,
    Crash,
}

/// A node or proxy to which clients connect.
#[derive(Clone)]
pub struct Route {
    pub name: String,
    pub port: u16,
    pub release: Release,
}

pub struct System {
    pub is_cluster: bool,
    nodes: Cluster,
    /// The primary and the replica of each shard. Only the first shard fails over.
    shards: Vec<[NodeRef; 2]>,
    witness: NodeRef,
    /// The node that runs the previous release.
    previous: Option<NodeRef>,
    /// The processes of the proxies and the plain server.
    others: Cluster,
    proxies: Vec<Route>,
    plain: NodeRef,
}

fn new_cluster() -> Cluster {
    // A system with newer formats would not admit the previous release.
    let level = if has_level_10() { 10 } else { 0 };
    Cluster::new()
        .common(&format!("debug-format-level {level}"))
        .common(LONG_TIMEOUT)
        // A stalled node should not cause an election.
        .common("raft-election-timeout 4000")
        .common("cluster-node-timeout 30000")
        .common(&format!("cluster-databases {DATABASES}"))
        .common(USER)
}

impl System {
    pub fn server() -> System {
        let mut nodes = new_cluster();
        let [a, b, witness] = nodes.add_durable_server();
        System::new(nodes, vec![[a, b]], witness)
    }

    pub fn cluster() -> System {
        let mut nodes = new_cluster().common("cluster-pass-on yes");
        let (shards, witness) = nodes.add_durable_shards(2);
        System::new(nodes, shards, witness)
    }

    fn new(nodes: Cluster, shards: Vec<[NodeRef; 2]>, witness: NodeRef) -> System {
        let (is_cluster, mut others) = (shards.len() > 1, new_cluster());
        let plain = others.add_node(&["save \"\""]);
        if !is_cluster {
            others.configure(plain, "cluster-enabled no");
        }
        others.start(plain);
        if is_cluster {
            others.add_slots(plain, 0, 16383);
            others.wait_healthy();
        }
        let mut system = System {
            is_cluster,
            nodes,
            shards,
            witness,
            previous: None,
            others,
            proxies: Vec::new(),
            plain,
        };
        system.settle();
        system.add_proxy(Current, "proxy");
        system.add_proxy(Current, "proxy --replica-reads");
        if has_level_10() {
            let [_, replica] = system.shards[0];
            system.previous = Some(replica);
            Previous.restart(&mut system.nodes, replica);
            system.add_proxy(Previous, "proxy");
            system.settle();
        }
        system
    }

    fn add_proxy(&mut self, release: Release, command: &str) {
        let proxy = self.others.add_node(&[]);
        let (port, seed) = (self.others.port(proxy), self.nodes.port(self.witness));
        let args = format!("{command} --port {port} --failover-timeout 60 127.0.0.1:{seed}");
        release.spawn_with(&mut self.others, proxy, &args);
        self.others.wait_answers(proxy);
        self.proxies.push(Route {
            name: command.to_owned(),
            port,
            release,
        });
    }

    /// Waits until every shard could fail over, and updates the roles.
    fn settle(&mut self) {
        for shard in &mut self.shards {
            self.nodes.wait_settled(*shard, self.witness);
            if is_primary(&self.nodes, shard[1]) {
                shard.reverse();
            }
        }
        if self.is_cluster {
            self.nodes.wait_healthy();
        }
    }

    fn release(&self, node: NodeRef) -> Release {
        match self.previous == Some(node) {
            true => Previous,
            false => Current,
        }
    }

    /// Returns all routes, starting with the primary that fails over next.
    pub fn routes(&self) -> Vec<Route> {
        let names = ["primary", "replica", "other primary", "other replica"];
        let nodes = self.shards.iter().flatten().zip(names);
        let nodes = (nodes.chain([(&self.witness, "witness")])).map(|(node, name)| Route {
            name: name.to_owned(),
            port: self.nodes.port(*node),
            release: self.release(*node),
        });
        nodes.chain(self.proxies.clone()).collect()
    }

    /// Returns a client that outlives failovers.
    pub fn client(&self) -> Client {
        Client::connect(self.proxies[0].port).expect("a connection")
    }

    pub fn plain_port(&self) -> u16 {
        self.others.port(self.plain)
    }

    /// Connects to the primary of each hash tag.
    pub fn primaries(&self) -> [Client; 2] {
        [0, self.shards.len() - 1].map(|shard| self.nodes.client(self.shards[shard][0]))
    }

    /// Returns once the replica has taken over.
    pub fn fail_over(&mut self, failover: Failover) {
        let [primary, replica] = self.shards[0];
        match failover {
            Failover::Crash => self.nodes.kill(primary),
            Failover::Planned if self.is_cluster => {
                self.nodes.request_failover(replica);
            }
            Failover::Planned => self.nodes.client(primary).ok("FAILOVER"),
        }
        self.nodes.wait("the failover", |it| {
            is_primary(it, replica) && (failover == Failover::Crash || !is_primary(it, primary))
        });
    }

    /// Restores full redundancy after [`System::fail_over`].
    pub fn recover(&mut self, failover: Failover) {
        let [former, _] = self.shards[0];
        if failover == Failover::Crash {
            self.release(former).start(&mut self.nodes, &[former]);
        }
        self.settle();
    }

    pub fn wait_same_data(&mut self) {
        for shard in &self.shards {
            self.nodes.wait_same_data(shard);
        }
    }
}

fn is_primary(nodes: &Cluster, node: NodeRef) -> bool {
    nodes.client(node).info("replication", "role").as_deref() == Some("master")
}
