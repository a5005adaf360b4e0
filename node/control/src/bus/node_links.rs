//! Cluster state that the shards' Raft groups need: node addresses, the transport, admission rules
//! and voter limits.
//!
//! The control loop updates it from the bus and the configuration. The groups query it again for
//! each connection.

use crate::bus::guard::Guard;
use holdfast_cluster_bus::{Bus, NodeView};
use holdfast_executor::config::Config;
use holdfast_executor::executor::{Login, SharedLogins};
use holdfast_executor::settings::{Arrival, Feed, node_login, user_key};
use holdfast_ids::{NodeId, SLOTS, ShardId};
use holdfast_net::tls::peer::set_low_latency;
use holdfast_net::tls::{Link, Tls};
use holdfast_raft_log::injected_bugs::injected;
use holdfast_raft_log::{
    Admission, Credentials, Dialing, Links, PasswordHash, Place, password_hash,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

/// Offset of the Raft server's port from the cluster port in the simulator.
#[cfg(madsim)]
pub const SIMULATED_OFFSET: u16 = 10_000;

/// What the exchange of replicated settings needs from the bus and the configuration. The bus only
/// selects the nodes to talk to: each must still authenticate.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct View {
    pub me: NodeId,
    pub has_slots: bool,
    pub arrival: Arrival,
    /// All other nodes.
    pub others: BTreeSet<NodeId>,
    /// The other nodes that are responsive, except those known to be plain.
    pub reachable: BTreeSet<NodeId>,
    /// The shard of each other data node, except those known to be plain. Only a node itself
    /// announces its shard, so a silent node may have a placeholder or its previous shard.
    pub shards: BTreeMap<NodeId, ShardId>,
    /// The shards of the other nodes that have slots.
    pub owners: BTreeSet<ShardId>,
    /// Those of `owners` whose primary is known to be plain.
    pub plain_owners: BTreeSet<ShardId>,
    /// The owner of slot 0, unless it is known to be plain.
    pub first_shard: Option<ShardId>,
    pub is_first_plain: bool,
    /// Whether this node may be about to join a cluster: it is meeting a node or lacks slots, and
    /// knows no other owner of slots.
    pub may_join: bool,
    /// `replicate-settings`.
    pub is_enabled: bool,
    /// `durability-timeout`.
    pub timeout: Duration,
}

/// The replicated users and directives, on which the logins between nodes depend.
pub(crate) trait SharedSettings: Send + Sync {
    fn feed(&self) -> &Feed;

    /// Fetches the settings of a shard that this node is about to join.
    fn prepare_join(
        self: Arc<Self>,
        shard: ShardId,
        via: &[NodeId],
    ) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}

#[derive(Default)]
struct Known {
    /// The bus's view, ordered by ID. It changes more often than it is searched, so it has no indexes.
    nodes: Vec<NodeView>,
    /// The nodes that are known to be non-durable.
    plain: BTreeSet<NodeId>,
    /// Used only by an injected bug.
    first_places: BTreeMap<NodeId, Vec<Place>>,
    credentials: Credentials,
    /// `requirepass`.
    default_password: String,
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
    /// `durability-preferred-zone`.
    preferred_zone: String,
    replicator: Option<Weak<dyn SharedSettings>>,
    settings: Arc<View>,
    guard: Option<Arc<Guard>>,
}

impl Known {
    fn node(&self, id: &NodeId) -> Option<&NodeView> {
        Some(&self.nodes[self.nodes.binary_search_by_key(id, |it| it.id).ok()?])
    }

    fn replicator(&self) -> Option<Arc<dyn SharedSettings>> {
        self.replicator.as_ref()?.upgrade()
    }

    fn user(&self) -> &[u8] {
        match self.credentials.user.as_bytes() {
            b"" => b"default",
            user => user,
        }
    }

    /// Whether this node would accept its own configured credentials.
    fn accepts_credentials(&self) -> bool {
        self.accepts(self.user(), self.credentials.password.as_bytes())
    }

    fn accepts(&self, user: &[u8], password: &[u8]) -> bool {
        match self.logins.of(user) {
            Some(Login::Free) => password.is_empty(),
            Some(Login::Passwords(hashes)) => hashes.contains(&password_hash(password)),
            None => false,
        }
    }

    /// Whether a replicated change of users has invalidated the configured credentials.
    fn are_credentials_retired(&self) -> bool {
        let latest = self.replicator().map(|it| it.feed().latest());
        latest.is_some_and(|it| it.state.map.get(&user_key(self.user())).is_some())
            && !self.accepts_credentials()
    }

    /// Returns the login with this node's key, if it has registered one.
    fn key_login(&self) -> Option<Credentials> {
        let latest = self.replicator()?.feed().latest();
        let user = node_login(self.settings.me);
        latest.state.map.value(user.as_bytes())?;
        let password = latest.state.node_key.clone();
        Some(Credentials { user, password })
    }

    fn set_settings_view(&mut self, view: View) {
        if *self.settings != view {
            self.settings = Arc::new(view);
            if let Some(replicator) = self.replicator() {
                replicator.feed().updated.notify_one();
            }
        }
    }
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
        known.default_password = config.get("requirepass").to_owned();
        known.preferred_zone = config.get("durability-preferred-zone").to_owned();
        known.protected_mode = config.yes("protected-mode");
        known.min_voters = config.size("durability-min-voters");
        known.max_voters = Some(config.server_nodes().len()).filter(|nodes| *nodes > 0);
        let view = View {
            is_enabled: config.replicates_settings(),
            timeout: Duration::from_millis(config.size("durability-timeout") as u64),
            ..View::clone(&known.settings)
        };
        known.set_settings_view(view);
    }

    pub(crate) fn set_replicator(&self, replicator: Weak<dyn SharedSettings>) {
        self.lock().replicator = Some(replicator);
    }

    pub(crate) fn settings_view(&self) -> Arc<View> {
        self.lock().settings.clone()
    }

    /// Returns whether `node` responds, and its shard still orders the settings without slot 0.
    pub(crate) fn awaits_takeover_from(&self, node: NodeId) -> bool {
        let known = self.lock();
        let (view, latest) = (
            &known.settings,
            known.replicator().map(|it| it.feed().latest()),
        );
        latest
            .and_then(|it| it.state.map.order())
            .is_some_and(|order| {
                view.first_shard.is_some_and(|it| it != order.shard)
                    && view.shards.get(&node) == Some(&order.shard)
                    && view.reachable.contains(&node)
            })
    }

    /// Returns the login that replaces the configured one after a change of password.
    pub(crate) fn substitute_login(&self) -> Option<Credentials> {
        let known = self.lock();
        known
            .key_login()
            .filter(|_| known.are_credentials_retired())
    }

    /// Returns the logins that also prove the identity of the node that accepts them. A retired
    /// password does not, nor does an empty one if this node requires a password.
    pub(crate) fn current_logins(&self) -> Vec<Credentials> {
        let known = self.lock();
        let is_current = match known.credentials.password.is_empty() {
            true => known.accepts_credentials(),
            false => !known.are_credentials_retired(),
        };
        let configured = is_current.then(|| known.credentials.clone());
        configured.into_iter().chain(known.key_login()).collect()
    }

    /// Returns the default user's login, if `requirepass` is current.
    pub(crate) fn default_login(&self) -> Option<Credentials> {
        let known = self.lock();
        let (user, password) = (String::new(), known.default_password.clone());
        known
            .accepts(b"default", password.as_bytes())
            .then_some(Credentials { user, password })
    }

    /// Returns whether the default user needs a password, or `None` until the users are known.
    pub(crate) fn has_password(&self) -> Option<bool> {
        let logins = &self.lock().logins;
        (!logins.are_unknown()).then(|| logins.of(b"default") != Some(Login::Free))
    }

    /// Returns the current logins that have a password.
    pub(crate) fn passwords(&self) -> Vec<Credentials> {
        let mut logins = self.current_logins();
        logins.extend(self.default_login().filter(|it| !logins.contains(it)));
        logins.retain(|it| !it.password.is_empty());
        logins
    }

    /// Returns the hashes of the passwords with which another node can authenticate as `user`. A
    /// node that has no users with passwords yet recognizes its cluster by its own login.
    pub(crate) fn password_hashes(&self, user: &str) -> Vec<PasswordHash> {
        let name = if user.is_empty() { "default" } else { user };
        if let Some(Login::Passwords(hashes)) = self.lock().logins.of(name.as_bytes()) {
            return hashes;
        }
        let mut own = self.passwords();
        own.retain(|it| it.user == user && self.has_password() != Some(true));
        let hashes = own.iter().map(|it| password_hash(it.password.as_bytes()));
        hashes.collect()
    }

    pub(crate) fn set_guard(&self, guard: Arc<Guard>) {
        self.lock().guard = Some(guard);
    }

    pub(crate) fn guard(&self) -> Option<Arc<Guard>> {
        self.lock().guard.clone()
    }

    /// Returns the node that announces a client address.
    pub(crate) fn node_at(&self, host: &str, port: u16) -> Option<NodeId> {
        let known = self.lock();
        let nodes = known.nodes.iter().filter(|it| {
            let hosts = [&it.ip, &it.hostname, &it.client_ipv4, &it.client_ipv6];
            !it.handshake
                && [it.port, it.tls_port].contains(&port)
                && hosts.iter().any(|it| *it == host)
        });
        // A node that has lost its address to another must not hide it.
        Some(nodes.max_by_key(|it| !it.failed && !it.suspect)?.id)
    }

    fn update_settings_view(&self, bus: &Bus, nodes: &[NodeView]) {
        let others = || nodes.iter().filter(|it| !it.myself && !it.handshake);
        let reachable = others().filter(|it| !bus.has_no_log(&it.id) && !it.failed && !it.suspect);
        let mut known = self.lock();
        let has_slots = nodes.iter().any(|it| it.myself && !it.slots.is_empty());
        let owners = || {
            others()
                .filter(|it| !it.slots.is_empty())
                .map(|it| bus.has_log(&it.id))
        };
        let arrival = match known.settings.arrival {
            // The node is new, or has been reset.
            _ if !has_slots && others().next().is_none() => Arrival::Undecided,
            Arrival::Undecided if owners().any(|it| it == Some(true)) => Arrival::Joiner,
            Arrival::Undecided if has_slots && owners().all(|it| it == Some(false)) => {
                Arrival::Founder
            }
            unchanged => unchanged,
        };
        let is_durable = |it: &&NodeView| !it.witness && !bus.has_no_log(&it.id);
        let first = nodes.iter().find(|it| it.slots.contains(0));
        let view = View {
            shards: others()
                .filter(is_durable)
                .map(|it| (it.id, it.shard))
                .collect(),
            owners: others()
                .filter(|it| !it.slots.is_empty())
                .map(|it| it.shard)
                .collect(),
            plain_owners: others()
                .filter(|it| !it.slots.is_empty() && bus.has_no_log(&it.id))
                .map(|it| it.shard)
                .collect(),
            first_shard: first.filter(is_durable).map(|it| it.shard),
            may_join: owners().next().is_none()
                && nodes
                    .iter()
                    .any(|it| it.handshake || it.myself && it.slots.len() < SLOTS.into()),
            is_first_plain: first.is_some_and(|it| !is_durable(&it)),
            me: bus.my_id(),
            has_slots,
            arrival,
            others: others().map(|it| it.id).collect(),
            reachable: reachable.map(|it| it.id).collect(),
            ..*known.settings
        };
        known.set_settings_view(view);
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
        let known = self.lock();
        let node = known.node(node)?;
        (!node.witness && !known.plain.contains(&node.id)).then_some(node.shard)
    }

    /// Updates the node addresses and shards from the bus's view.
    pub fn on_view(&self, bus: &Bus) {
        let nodes = bus.nodes();
        self.update_settings_view(bus, &nodes);
        let mut known = self.lock();
        for node in nodes.iter().filter(|_| injected("addresses_kept")) {
            known
                .first_places
                .entry(node.id)
                .or_insert_with(|| places_of(node));
        }
        let plain = nodes
            .iter()
            .filter(|it| !it.quorum && bus.has_no_log(&it.id));
        known.plain = plain.map(|it| it.id).collect();
        known.nodes = nodes;
    }
}

fn places_of(node: &NodeView) -> Vec<Place> {
    let hosts = match [node.ip.as_str(), node.hostname.as_str()] {
        // Fall back to loopback for a node that has not learned its own address yet.
        ["", ""] => ["127.0.0.1", ""],
        hosts => hosts,
    };
    let place = |host: &str| Place {
        host: host.into(),
        port: port_of(node.bus_port),
    };
    hosts
        .into_iter()
        .filter(|it| !it.is_empty())
        .map(place)
        .collect()
}

#[cfg(not(madsim))]
pub(crate) fn port_of(bus_port: u16) -> u16 {
    bus_port
}

#[cfg(madsim)]
pub(crate) fn port_of(bus_port: u16) -> u16 {
    bus_port + SIMULATED_OFFSET
}

impl Links for NodeLinks {
    fn places(&self, node: &NodeId) -> Vec<Place> {
        let known = self.lock();
        let first = known.first_places.get(node).cloned();
        first
            .or(known.node(node).map(places_of))
            .unwrap_or_default()
    }

    fn nodes_of(&self, shard: &ShardId) -> Vec<NodeId> {
        let known = self.lock();
        // Sort responsive nodes first, but keep the unresponsive ones too: if the cluster has
        // forgotten this node, all other nodes look unresponsive to it. Also keep nodes regardless
        // of whether they are durable, because that is unknown after a restart.
        let mut nodes = Vec::from_iter(known.nodes.iter().filter(|it| it.shard == *shard));
        nodes.retain(|it| !it.myself && !it.failed && !it.witness);
        nodes.sort_by_key(|it| it.suspect);
        nodes.iter().map(|it| it.id).collect()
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

    fn logins(&self) -> Vec<Credentials> {
        let (mut logins, configured) = (self.current_logins(), self.credentials());
        // Nodes of earlier releases, or of another system, may still accept it.
        if !logins.contains(&configured) {
            logins.push(configured);
        }
        logins
    }

    fn prepare_join(
        &self,
        shard: ShardId,
        via: &[NodeId],
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let replicator = self.lock().replicator();
        match replicator {
            Some(replicator) => replicator.prepare_join(shard, via),
            None => Box::pin(std::future::ready(())),
        }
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

    fn is_preferred(&self, node: &NodeId) -> bool {
        let known = self.lock();
        let zone = &known.preferred_zone;
        !zone.is_empty()
            && known
                .node(node)
                .is_some_and(|it| it.availability_zone == *zone)
    }

    fn is_displaced(&self, node: &NodeId) -> bool {
        self.lock().displaced.contains(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_executor::executor::Logins;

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
