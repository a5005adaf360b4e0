//! Forms the cluster and waits until it is healthy, using only the public commands that an operator
//! would.

use holdfast_client::{ClientError, Connection, Place};
use holdfast_engine::key_slot;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::LocalCluster;
use super::node::{connect, target};
use super::options::Durability;
use super::plan::NodePlan;
use crate::common::formation::{self, Failure, Part, ranges};
use crate::common::peer::{Peer, Server};

/// Timeout for each step of cluster formation.
pub const STEP_MAX: Duration = Duration::from_secs(60);

/// How long to wait for an existing cluster to become healthy again. The nodes keep running after a
/// timeout.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between polls of the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Forms a cluster from nodes that have not met yet.
pub fn form(cluster: &mut LocalCluster) -> Result<(), Failure> {
    let mut clients = connect_all(cluster)?;
    let plans = cluster.places.iter().map(|place| &place.plan);
    let mut nodes: Vec<formation::Node> = plans.map(node_of).collect();
    let formed = formation::form(&mut nodes, cluster.shape.shards, cluster);
    formed.map_err(|failure| match failure {
        Failure::Said(why) => Failure::Said(format!("{why}; {}", cluster.where_logs_are())),
        other => other,
    })?;
    wait_until_healthy(cluster, &mut clients, STEP_MAX)
}

fn node_of(plan: &NodePlan) -> formation::Node {
    let (host, port) = (Ipv4Addr::LOCALHOST.to_string(), plan.port);
    let target = target(plan);
    let place = Place { host, port };
    formation::Node {
        peer: Peer::new(Server { place, target }),
        part: plan.part,
    }
}

impl formation::Watch for LocalCluster {
    fn check(&mut self) -> Result<(), Failure> {
        self.check_all_running()
    }

    fn step(&mut self, text: &str) {
        self.progress.step(text);
    }
}

/// Waits for a cluster formed by an earlier run. If a node exits, still waits for the others before
/// reporting it.
pub fn come_back(cluster: &mut LocalCluster) -> Result<(), Failure> {
    let mut lacking = None;
    let mut clients = loop {
        match connect_all(cluster) {
            Err(Failure::Ended(lack)) => lacking = lacking.or(Some(lack)),
            other => break other?,
        }
    };
    match lacking {
        Some(lack) => Err(Failure::Ended(lack)),
        None => wait_until_healthy(cluster, &mut clients, RECOVERY_TIMEOUT),
    }
}

type Clients = Vec<(u16, Connection)>;

/// Connects to every running node, retrying until it answers `PING`. A node refuses connections
/// right after starting, and replies `LOADING` until it has loaded its data.
fn connect_all(cluster: &mut LocalCluster) -> Result<Clients, Failure> {
    let awaited = cluster.places.iter().filter(|place| place.is_awaited());
    let nodes: Vec<NodePlan> = awaited.map(|place| place.plan.clone()).collect();
    let mut clients = Clients::new();
    for node in nodes {
        let port = node.port;
        let mut connected = None;
        wait(cluster, "all nodes to answer", || {
            let answers = connect(&node).and_then(|mut client| {
                client.query(&["PING"])?;
                connected = Some(client);
                Ok(())
            });
            Ok(answers.err().map(|error| format!("port {port}: {error}")))
        })?;
        clients.extend(connected.map(|client| (port, client)));
    }
    cluster.progress.step("all nodes answer");
    Ok(clients)
}

fn wait_until_healthy(
    cluster: &mut LocalCluster,
    clients: &mut Clients,
    limit: Duration,
) -> Result<(), Failure> {
    let is_witness = |port: u16| {
        let mut plans = cluster.places.iter().map(|place| &place.plan);
        plans.any(|node| node.port == port && node.part == Part::Witness)
    };
    let witnesses: Vec<bool> = clients.iter().map(|(port, _)| is_witness(*port)).collect();
    let quorum = cluster.shape.durability == Durability::Quorum;
    wait_for(cluster, limit, "the cluster to be healthy", || {
        let mut believed = Vec::new();
        for (is_witness, (port, client)) in witnesses.iter().zip(clients.iter_mut()) {
            if *is_witness {
                continue;
            }
            match data_node_health(client, quorum) {
                Ok(Health::Healthy(primaries)) => believed.push((*port, primaries)),
                Ok(Health::Alone) => {}
                Ok(Health::Unhealthy(why)) => return Ok(Some(format!("port {port}: {why}"))),
                Err(error) => return Ok(Some(format!("port {port}: {error}"))),
            }
        }
        // All nodes must agree on which nodes are primaries, so that redirects work. The nodes are
        // compared with each other rather than with the initial layout, because an operator may
        // since have added shards or emptied one.
        let Some((first, all)) = believed.first() else {
            return Ok(Some("no node is in a cluster".into()));
        };
        let other = believed.iter().find(|(_, them)| them != all);
        Ok(other.map(|(port, _)| format!("ports {first} and {port} disagree about the primaries")))
    })
}

enum Health {
    /// Healthy. Holds the ids of the slot-owning primaries that the node knows, possibly including
    /// itself.
    Healthy(BTreeSet<String>),
    /// The node is empty and not in a cluster: it was removed, or has lost its directory.
    Alone,
    Unhealthy(String),
}

fn data_node_health(client: &mut Connection, quorum: bool) -> Result<Health, ClientError> {
    let nodes = client.cluster_nodes()?;
    let Some(own) = nodes.iter().find(|node| node.has("myself")) else {
        return Ok(Health::Unhealthy(
            "CLUSTER NODES does not list the node itself".into(),
        ));
    };
    if nodes.len() == 1 && own.slots.is_empty() {
        return Ok(Health::Alone);
    }
    let with_slots = nodes.iter().filter(|node| !node.slots.is_empty());
    let silent: Vec<String> = with_slots
        .clone()
        .filter(|node| !node.is_healthy())
        .map(|node| format!("{} with slots {}", node.name(), ranges(&node.slots)))
        .collect();
    if !silent.is_empty() {
        let why = format!("no answer from {}", silent.join(", "));
        return Ok(Health::Unhealthy(why));
    }
    let info = client.cluster_info()?;
    let field = |name| info.get(name).unwrap_or("missing");
    let (state, assigned) = (field("cluster_state"), field("cluster_slots_assigned"));
    if state != "ok" {
        let why = format!("cluster_state {state}, {assigned} of 16384 slots have an owner");
        return Ok(Health::Unhealthy(why));
    }
    let primaries = with_slots.map(|node| node.id.clone()).collect();
    let serves = own.slots.first().filter(|_| own.has("master"));
    if let Some((slot, _)) = serves
        && quorum
    {
        // Probe with a real read, because a primary serves keys only once it is the Raft leader and
        // holds a lease.
        match client.query(&["EXISTS", &key_in(*slot)]) {
            Ok(_) => {}
            Err(ClientError::Refused(text)) => return Ok(Health::Unhealthy(text)),
            Err(error) => return Err(error),
        }
    }
    Ok(Health::Healthy(primaries))
}

/// Returns a key that hashes to `slot`.
fn key_in(slot: u16) -> String {
    let mut keys = (0u32..).map(|n| n.to_string());
    keys.find(|key| key_slot(key.as_bytes()) == slot)
        .unwrap_or_default()
}

fn wait(
    cluster: &mut LocalCluster,
    what: &str,
    lacks: impl FnMut() -> Result<Option<String>, Failure>,
) -> Result<(), Failure> {
    wait_for(cluster, STEP_MAX, what, lacks)
}

/// Polls until `lacks` reports no unmet condition. Fails early if a node exits or the user
/// interrupts.
pub fn wait_for(
    cluster: &mut LocalCluster,
    limit: Duration,
    what: &str,
    mut lacks: impl FnMut() -> Result<Option<String>, Failure>,
) -> Result<(), Failure> {
    let deadline = Instant::now() + limit;
    loop {
        cluster.check_all_running()?;
        let Some(lack) = lacks()? else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            return Err(Failure::Said(format!(
                "waited {} s for {what}: {lack}; {}",
                limit.as_secs(),
                cluster.where_logs_are()
            )));
        }
        sleep(POLL_INTERVAL);
    }
}
