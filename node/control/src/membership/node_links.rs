//! Cluster state that the shards' Raft groups need: node addresses, the transport, admission rules
//! and voter limits.
//!
//! The control loop updates it from the bus and the configuration. The groups query it again for
//! each connection.

use holdfast_cluster_bus::{Bus, NodeView};
use holdfast_executor::config::Config;
use holdfast_executor::executor::{Login, SharedLogins};
use holdfast_ids::{NodeId, ShardId};
use holdfast_net::tls::peer::set_low_latency;
use holdfast_net::tls::{Link, Tls};
use holdfast_raft_log::injected_bugs::injected;
use holdfast_raft_log::{Admission, Credentials, Dialing, Links, Place};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Offset of the Raft server's port from the cluster port in the simulator.
#[cfg(madsim)]
pub const SIMULATED_OFFSET: u16 = 10_000;

#[derive(Default)]
struct Known {
    places: BTreeMap<NodeId, Vec<Place>>,
    /// The other data nodes of each shard that are not marked as failed.
    shards: BTreeMap<ShardId, Vec<NodeId>>,
    /// The shard of each data node, excluding nodes known to be non-durable.
    logged: BTreeMap<NodeId, ShardId>,
    credentials: Credentials,
    /// The users that may log in. No peer is accepted until the executor has published this table.
    logins: SharedLogins,
    protected_mode: bool,
    /// `durability-min-voters`.
    min_voters: usize,
    /// This node's shard, if it is known to have no slots, which exempts it from `min_voters`.
    empty_shard: Option<ShardId>,
    /// For a durable server, the number of entries in `durable-nodes`.
    max_voters: Option<usize>,
    displaced: BTreeSet<NodeId>,
}

/// A handle to the shared state. Clones refer to the same state.
#[derive(Clone, Default)]
pub struct NodeLinks {
    known: Arc<Mutex<Known>>,
    tls: Tls,
}

impl NodeLinks {
    /// Creates a handle that knows no nodes yet.
    pub fn new(tls: Tls, config: &Config) -> NodeLinks {
        let links = NodeLinks {
            known: Arc::default(),
            tls,
        };
        links.on_config(config);
        links
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies a changed configuration.
    pub fn on_config(&self, config: &Config) {
        let mut known = self.lock();
        known.credentials = Credentials {
            user: config.get("primaryuser").to_owned(),
            password: config.password_for_nodes().to_owned(),
        };
        known.protected_mode = config.yes("protected-mode");
        known.min_voters = config.size("durability-min-voters");
        known.max_voters = Some(config.server_nodes().len()).filter(|nodes| *nodes > 0);
    }

    /// Records this node's shard if it neither owns nor is receiving slots, and `None` otherwise.
    pub fn set_empty_shard(&self, shard: Option<ShardId>) {
        self.lock().empty_shard = shard;
    }

    /// Records the nodes of a durable server that no longer match an entry in `durable-nodes`.
    pub fn set_displaced(&self, nodes: BTreeSet<NodeId>) {
        self.lock().displaced = nodes;
    }

    /// Sets the login table, maintained by the executor, that decides which peers are admitted.
    pub fn on_logins(&self, logins: SharedLogins) {
        self.lock().logins = logins;
    }

    /// Returns the shard of a data node, unless the node is known to be non-durable.
    pub fn shard_of(&self, node: &NodeId) -> Option<ShardId> {
        self.lock().logged.get(node).copied()
    }

    /// Updates the node addresses and shards from the bus's view.
    pub fn on_view(&self, bus: &Bus) {
        let nodes = bus.nodes();
        let mut shards: BTreeMap<ShardId, Vec<NodeId>> = BTreeMap::new();
        // Sort responsive nodes first, but keep the unresponsive ones too: if the cluster has
        // forgotten this node, all other nodes look unresponsive to it. Also keep nodes regardless
        // of whether they are durable, because that is unknown after a restart.
        let others = nodes.iter().filter(|node| !node.myself && !node.failed);
        let mut others: Vec<&NodeView> = others.filter(|node| !node.witness).collect();
        others.sort_by_key(|node| node.suspect);
        for node in others {
            shards.entry(node.shard).or_default().push(node.id);
        }
        let may_have_log = |node: &&NodeView| !node.witness && !bus.has_no_log(&node.id);
        let logged = nodes.iter().filter(may_have_log);
        let logged = logged.map(|node| (node.id, node.shard)).collect();
        let places = nodes.into_iter().map(|node| {
            // Fall back to loopback for a node that has not learned its own address yet.
            let ip = Some(node.ip).filter(|ip| !ip.is_empty());
            let local = (ip.is_none() && node.hostname.is_empty()).then(|| "127.0.0.1".into());
            let host = Some(node.hostname).filter(|name| !name.is_empty());
            let place = |host| Place {
                host,
                port: port_of(node.bus_port),
            };
            let places = [ip, host, local].into_iter().flatten().map(place).collect();
            (node.id, places)
        });
        let mut places: BTreeMap<NodeId, Vec<Place>> = places.collect();
        let mut known = self.lock();
        if injected("addresses_kept") {
            places.append(&mut known.places);
        }
        known.places = places;
        known.shards = shards;
        known.logged = logged;
    }
}

#[cfg(not(madsim))]
fn port_of(bus_port: u16) -> u16 {
    bus_port
}

#[cfg(madsim)]
fn port_of(bus_port: u16) -> u16 {
    bus_port + SIMULATED_OFFSET
}

impl Links for NodeLinks {
    fn places(&self, node: &NodeId) -> Vec<Place> {
        self.lock().places.get(node).cloned().unwrap_or_default()
    }

    fn nodes_of(&self, shard: &ShardId) -> Vec<NodeId> {
        self.lock().shards.get(shard).cloned().unwrap_or_default()
    }

    fn dial(&self, place: Place) -> Dialing {
        let tls = self.tls.clone();
        Box::pin(async move {
            let stream = tls.reach(&place.host, place.port).await?;
            set_low_latency(&stream);
            Ok(tls.connect(Link::Cluster, stream).await?.into())
        })
    }

    fn credentials(&self) -> Credentials {
        self.lock().credentials.clone()
    }

    fn admission(&self, user: &str, from: IpAddr) -> Admission {
        let known = self.lock();
        let user = if user.is_empty() { "default" } else { user };
        match known.logins.of(user.as_bytes()) {
            None if known.logins.are_unknown() => Admission::NotYet,
            None => Admission::Passwords(Vec::new()),
            Some(Login::Passwords(hashes)) => Admission::Passwords(hashes),
            Some(Login::Free) if known.protected_mode && !from.to_canonical().is_loopback() => {
                Admission::Protected
            }
            Some(Login::Free) => Admission::Open,
        }
    }

    fn min_voters(&self, shard: &ShardId) -> usize {
        let known = self.lock();
        match known.empty_shard == Some(*shard) {
            true => 0,
            false => known.min_voters,
        }
    }

    fn max_voters(&self) -> Option<usize> {
        self.lock().max_voters
    }

    fn is_displaced(&self, node: &NodeId) -> bool {
        self.lock().displaced.contains(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_executor::executor::Logins;
    use holdfast_raft_log::password_hash;

    #[test]
    fn admission_follows_logins_and_protected_mode() {
        let links = |args: &[&str], login: Login| {
            let config = holdfast_executor::config::from_args(args).expect("a configuration");
            let links = NodeLinks::new(Tls::default(), &config);
            let logins = SharedLogins::default();
            logins.replace(Logins([(b"default".to_vec(), login)].into()));
            links.on_logins(logins);
            links
        };
        let local: IpAddr = "127.0.0.1".parse().unwrap();
        let far: IpAddr = "10.0.0.1".parse().unwrap();
        let open = links(&["--protected-mode", "no"], Login::Free);
        assert_eq!(open.admission("", far), Admission::Open);
        assert_eq!(open.admission("nobody", far), Admission::Passwords(vec![]));
        let protected = links(&[], Login::Free);
        assert_eq!(protected.admission("", local), Admission::Open);
        assert_eq!(protected.admission("", far), Admission::Protected);
        let hash = password_hash(b"secret");
        let guarded = links(&["--primaryauth", "secret"], Login::Passwords(vec![hash]));
        assert_eq!(guarded.credentials().password, "secret");
        for user in ["", "default"] {
            for from in [local, far] {
                let wanted = Admission::Passwords(vec![hash]);
                assert_eq!(guarded.admission(user, from), wanted);
            }
        }
        let silent = NodeLinks::new(Tls::default(), &Config::default());
        assert_eq!(silent.admission("", local), Admission::NotYet);
    }
}
