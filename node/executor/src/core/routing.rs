//! The routing table, which maps slots to nodes and decides redirections (`MOVED`, `ASK`).
//!
//! A [`Routing`] is immutable. The control thread builds a new one whenever the cluster bus's view
//! changes, and publishes it as an `Arc`. The executor consults the latest one for every command
//! that has a key.
//!
//! In a durable shard, the shard's log decides which slots are served here. The executor passes
//! that in as [`Query::standing`], and the table only supplies redirection targets.

use super::current_keys::CurrentKeys;
use crate::texts::{NO_QUORUM, NO_QUORUM_READ};
use holdfast_cluster_bus::{NO_OWNER, Reach, SlotClaims};
use holdfast_engine::Mode;
use holdfast_ids::{NodeId, SLOTS, ShardId, ShardRole, SlotSet};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::net::IpAddr;
use std::sync::Arc;

/// Error for a slot of this node's shard while this node is not its leader and knows no other.
pub const NOT_LEADING: &str = "CLUSTERDOWN This node does not lead its shard (yet)";

/// A node's client-facing address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Endpoint {
    pub node: NodeId,
    /// The IP address that other nodes use, regardless of the host announced to clients.
    pub ip: String,
    /// The host in redirections for IPv4 clients. Depending on `cluster-preferred-endpoint-type`,
    /// it is an IP address, a hostname, `?`, or empty to mean the host of the current connection.
    pub host: String,
    /// The host in redirections for IPv6 clients.
    pub host_v6: String,
    pub port: u16,
    /// The TLS port for clients, or 0 if there is none.
    pub tls_port: u16,
}

impl Endpoint {
    /// Returns the host and port for a client, depending on its IP version and use of TLS.
    pub(crate) fn place_for(&self, reach: Reach) -> (&str, u16) {
        let host = match reach.ipv6 {
            true => &self.host_v6,
            false => &self.host,
        };
        let port = match reach.tls {
            true => self.tls_port,
            false => self.port,
        };
        (host, port)
    }

    /// Returns the IP address and port as reported by `INFO` and `ROLE`.
    pub fn place(&self) -> (String, u16) {
        let port = match self.port {
            0 => self.tls_port,
            port => port,
        };
        (self.ip.clone(), port)
    }

    /// Returns [`Endpoint::place`] formatted as `host:port`.
    pub(crate) fn address(&self) -> String {
        let (host, port) = self.place();
        format!("{host}:{port}")
    }

    /// Returns whether the node has no known address. This happens when a different server now
    /// answers at its old one.
    pub(crate) fn is_nowhere(&self) -> bool {
        (self.port, self.tls_port) == (0, 0)
    }
}

/// Returns whether `host` is a loopback or unspecified address, which means a different machine on
/// each node.
pub fn is_local(host: &str) -> bool {
    let ip = host.parse::<IpAddr>().map(|ip| ip.to_canonical());
    host.eq_ignore_ascii_case("localhost")
        || ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified())
}

/// An immutable view of the cluster for routing.
#[derive(Clone, Debug)]
pub struct Routing {
    /// Incremented on every change. 0 is the initial table, before any update from the cluster bus.
    pub version: u64,
    pub me: NodeId,
    /// This node's role.
    pub role: ShardRole,
    /// This node's primary, if it is a replica and knows it. A witness (a Raft voter without data)
    /// names itself here, as it does in `CLUSTER NODES`.
    pub primary: Option<NodeId>,
    /// The nodes of this node's shard, itself included.
    pub shard: BTreeSet<NodeId>,
    /// Number of known nodes, including this one and witnesses.
    pub nodes: usize,
    /// This node's cluster port, IP address and host name, separated by spaces.
    pub cluster_address: String,
    /// Other nodes that are witnesses. Clients are never redirected to them.
    pub witnesses: Vec<Endpoint>,
    /// The primary of each replica, where known.
    pub primaries: BTreeMap<NodeId, NodeId>,
    /// The nodes that are listed as primaries, with or without slots. A shard has several until its
    /// former primary is known to have stepped down.
    pub shard_primaries: Vec<(ShardId, NodeId)>,
    /// Other nodes that have failed.
    pub failed: BTreeSet<NodeId>,
    /// Whether the cluster state allows serving clients.
    pub state_ok: bool,
    /// Whether all slots are served, as far as this node knows. Used for monitoring only.
    pub is_healthy: bool,
    /// Whether this node can reach only a minority of the cluster's primaries.
    pub is_in_minority: bool,
    /// `cluster-allow-reads-when-down`.
    pub reads_when_down: bool,
    /// `cluster-allow-pubsubshard-when-down`.
    pub pubsubshard_when_down: bool,
    /// Slots marked by `CLUSTER SETSLOT … MIGRATING`, with their targets.
    pub migrating: BTreeMap<u16, Endpoint>,
    /// Slots marked by `CLUSTER SETSLOT … IMPORTING`, with their sources.
    pub importing: BTreeMap<u16, NodeId>,
    /// The slots that each shard has announced as its own, with their ownership epochs. If another
    /// shard announces a slot with a higher epoch, this shard stops serving it, even though its log
    /// still has the slot.
    pub claims: SlotClaims,
    /// Whether other nodes have had time since startup to announce which slots they own. No clients
    /// are served before that, because this shard may have lost slots while the node was down.
    pub introduced: bool,
    /// Whether this node follows a Raft leader that has not announced itself on the bus, and so may
    /// not be serving yet.
    pub awaits_leader: bool,
    /// The last table of the cluster that this durable node has left, while it has no slots and
    /// knows no other node. Some clients reload their slot map only after a redirection.
    pub former: Option<Arc<Routing>>,
    /// Every node that may be named in a redirection.
    endpoints: Vec<Endpoint>,
    /// For every slot, an index into `endpoints`, or `NO_OWNER`.
    owners: Arc<[u16]>,
}

/// What the shard's Raft log says about a slot, and whether this node is the leader. This is more
/// current than the routing table, which is updated later.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Standing {
    /// Whether the log assigns the slot to this shard.
    pub owned: bool,
    /// Whether this node is the shard's leader.
    pub leads: bool,
    /// Set if the log marks the slot as migrating or importing (`CLUSTER SETSLOT`).
    pub open: Option<Open>,
}

/// Whether a slot is being migrated out of or into this shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Open {
    /// The slot is migrating to the given node's shard.
    Out(NodeId),
    In,
}

/// The properties of a command that determine its route.
#[derive(Clone, Copy, Debug, Default)]
pub struct Query {
    /// The slot of the command's keys, or of all the transaction's keys for `EXEC`. `None` if there
    /// are no keys.
    pub slot: Option<u16>,
    /// Whether the keys span more than one slot.
    pub crossslot: bool,
    /// Whether the command, or one queued in the transaction, is a write.
    pub write: bool,
    /// Whether the client has sent `READONLY`.
    pub readonly: bool,
    /// Whether the previous command was `ASKING`, or the command implies it (`RESTORE-ASKING`).
    pub asking: bool,
    /// Whether the migration source has just confirmed that it has none of the keys.
    pub asked_there: bool,
    /// Whether the command, or one queued in the transaction, uses a shard channel.
    pub shard_pubsub: bool,
    /// Whether the command is `MIGRATE`.
    pub migrate: bool,
    /// The slot's state according to the shard's log. `None` under `durability async`.
    pub standing: Option<Standing>,
}

/// Counts of a command's keys that are present in the local keyspace.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyPresence {
    /// Number of keys that exist. In a durable shard, expired keys count until they are deleted.
    existing: usize,
    /// Number of keys that do not exist.
    missing: usize,
    /// Whether the command has at least two distinct keys.
    several: bool,
}

impl KeyPresence {
    /// Keys that may be on both sides of a migration, which yields `TRYAGAIN`.
    pub(crate) const DIVIDED: KeyPresence = KeyPresence {
        existing: 1,
        missing: 1,
        several: true,
    };

    /// Looks up keys by database and name. Nothing else can lead to `ASK`.
    ///
    /// # Errors
    /// A replica lacks a key of a command that `may_write`.
    pub(crate) fn of(
        mut current: CurrentKeys<'_>,
        keys: &[(u16, Vec<u8>)],
        may_write: bool,
    ) -> Result<KeyPresence, &'static str> {
        let core = current.core();
        // On the leader, count an expired key as present until its deletion is logged, because it
        // could reappear on a new leader whose clock is behind. The command then executes here and
        // deletes it.
        let mode = match core.leads() {
            true => Mode::Apply,
            false => Mode::Replica,
        };
        let is_there = |(db, key): &&(u16, Vec<u8>)| core.key_info(*db, key, mode).is_some();
        let existing = keys.iter().filter(is_there).count();
        if may_write && existing < keys.len() {
            current.on_primary()?;
        }
        Ok(KeyPresence {
            existing,
            missing: keys.len() - existing,
            several: keys.iter().any(|(_, k)| *k != keys[0].1),
        })
    }
}

/// The routing decision for a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Route<'a> {
    Here,
    /// `-MOVED`: a permanent redirection.
    Moved(u16, &'a Endpoint),
    /// `-ASK`: a redirection for this command only.
    Ask(u16, &'a Endpoint),
    /// `-TRYAGAIN`: the keys are split between the source and target of a migration.
    TryAgain,
    /// `-CROSSSLOT`.
    CrossSlot,
    /// `-CLUSTERDOWN Hash slot not served`.
    Unbound,
    /// `-CLUSTERDOWN This node does not lead its shard (yet)`.
    NotLeading,
    /// `-CLUSTERDOWN The quorum of this shard does not answer`. For a write, the reply adds that it
    /// was not executed.
    NoQuorum {
        /// Whether the command may write.
        may_write: bool,
    },
    /// `-CLUSTERDOWN The cluster is down`.
    Down,
    /// `-CLUSTERDOWN The cluster is down and only accepts read commands`.
    DownReadOnly,
}

impl Route<'_> {
    /// Appends the error reply for a client. Nothing is written for [`Route::Here`].
    pub fn write_error(&self, reach: Reach, reply: &mut Vec<u8>) {
        // Writing to a `Vec` cannot fail.
        let _ = match self {
            Route::Here => Ok(()),
            Route::Moved(slot, to) => {
                let (host, port) = to.place_for(reach);
                write!(reply, "-MOVED {slot} {host}:{port}\r\n")
            }
            Route::Ask(slot, to) => {
                let (host, port) = to.place_for(reach);
                write!(reply, "-ASK {slot} {host}:{port}\r\n")
            }
            Route::TryAgain => write!(
                reply,
                "-TRYAGAIN Multiple keys request during rehashing of slot\r\n"
            ),
            Route::CrossSlot => write!(
                reply,
                "-CROSSSLOT Keys in request don't hash to the same slot\r\n"
            ),
            Route::Unbound => write!(reply, "-CLUSTERDOWN Hash slot not served\r\n"),
            Route::NotLeading => write!(reply, "-{NOT_LEADING}\r\n"),
            Route::NoQuorum { may_write: true } => write!(reply, "{NO_QUORUM}"),
            Route::NoQuorum { may_write: false } => write!(reply, "{NO_QUORUM_READ}"),
            Route::Down => write!(reply, "-CLUSTERDOWN The cluster is down\r\n"),
            Route::DownReadOnly => write!(
                reply,
                "-CLUSTERDOWN The cluster is down and only accepts read commands\r\n"
            ),
        };
    }
}

impl Routing {
    /// Returns the initial table, in which no slot is assigned and the cluster is down.
    pub fn empty(me: NodeId) -> Routing {
        Routing::new(me, Vec::new(), std::iter::empty())
    }

    /// Creates a table with at most 65535 `endpoints`. `owned` pairs each assigned slot with its
    /// owner's index in `endpoints`. The other fields have the defaults of [`Routing::empty`], for
    /// the caller to fill in.
    pub fn new(
        me: NodeId,
        endpoints: Vec<Endpoint>,
        owned: impl IntoIterator<Item = (u16, usize)>,
    ) -> Routing {
        let mut owners = vec![NO_OWNER; usize::from(SLOTS)];
        for (slot, endpoint) in owned {
            if let Some(owner) = owners.get_mut(usize::from(slot)) {
                *owner = u16::try_from(endpoint).unwrap_or(NO_OWNER);
            }
        }
        Routing::with_owners(me, endpoints, owners, None)
    }

    /// Like [`Routing::new`], with an endpoint index or [`NO_OWNER`] for every slot. If `owners` is
    /// unchanged from the table `before`, the two share the allocation.
    pub fn with_owners(
        me: NodeId,
        endpoints: Vec<Endpoint>,
        owners: Vec<u16>,
        before: Option<&Routing>,
    ) -> Routing {
        let owners = match before.filter(|before| *before.owners == *owners) {
            Some(before) => before.owners.clone(),
            None => owners.into(),
        };
        Routing {
            version: 0,
            me,
            role: ShardRole::Primary,
            primary: None,
            shard: BTreeSet::from([me]),
            nodes: endpoints.len(),
            cluster_address: "0".into(),
            witnesses: Vec::new(),
            primaries: BTreeMap::new(),
            shard_primaries: Vec::new(),
            failed: BTreeSet::new(),
            state_ok: false,
            is_healthy: false,
            is_in_minority: false,
            reads_when_down: false,
            pubsubshard_when_down: true,
            migrating: BTreeMap::new(),
            importing: BTreeMap::new(),
            claims: SlotClaims::default(),
            introduced: true,
            awaits_leader: false,
            former: None,
            endpoints,
            owners,
        }
    }

    /// Returns whether `other` is known to divide the slots into the same ranges by owner
    /// ([`Routing::run_ends`]). May give false negatives.
    pub fn shares_runs(&self, other: &Routing) -> bool {
        Arc::ptr_eq(&self.owners, &other.owners)
    }

    /// Returns whether every slot is known to have the same owner in `other`. May give false
    /// negatives.
    pub fn shares_owners(&self, other: &Routing) -> bool {
        let mut nodes = self.endpoints.iter().zip(&other.endpoints);
        self.shares_runs(other)
            && self.endpoints.len() == other.endpoints.len()
            && nodes.all(|(a, b)| a.node == b.node)
    }

    /// Returns whether a slot belongs to another shard.
    pub fn is_elsewhere(&self, slot: u16) -> bool {
        self.owner(slot)
            .is_some_and(|owner| !self.shard.contains(&owner.node))
    }

    /// Returns whether this shard's data nodes are known to run on more than one machine.
    pub fn is_spread(&self) -> bool {
        let nodes = self.endpoints.iter();
        let ours = nodes.filter(|node| self.shard.contains(&node.node));
        let ips = ours.map(|node| node.ip.as_str());
        let mut ips = ips.filter(|ip| !ip.is_empty() && !is_local(ip));
        let first = ips.next();
        ips.any(|ip| Some(ip) != first)
    }

    /// Returns the last slot of each contiguous range with the same owner, in order.
    pub fn run_ends(&self) -> Vec<u16> {
        let ends = self
            .owners
            .windows(2)
            .zip(0..)
            .filter(|(w, _)| w[0] != w[1]);
        ends.map(|(_, slot)| slot).chain([SLOTS - 1]).collect()
    }

    /// Returns a slot's owner according to the cluster bus.
    pub fn owner(&self, slot: u16) -> Option<&Endpoint> {
        self.endpoints
            .get(usize::from(*self.owners.get(usize::from(slot))?))
    }

    /// Returns whether a node owns any slot according to the cluster bus.
    pub fn has_slots(&self, node: &NodeId) -> bool {
        let at = self.endpoints.iter().position(|it| it.node == *node);
        at.is_some_and(|at| self.owners.iter().any(|owner| usize::from(*owner) == at))
    }

    /// If this node is a witness, and so has no data, returns the `MOVED` redirection for commands
    /// without keys. Returns `None` if no slot owner is known.
    ///
    /// The target is always the owner of the lowest usable slot. It must be the same node each
    /// time, because a `SCAN` cursor or a loaded function is only valid on one node.
    pub fn from_witness(&self) -> Option<Route<'_>> {
        if self.role != ShardRole::Witness {
            return None;
        }
        (0..SLOTS).find_map(|slot| {
            let owner = self.owner(slot).filter(|owner| !owner.is_nowhere())?;
            Some(Route::Moved(slot, owner))
        })
    }

    /// Returns the redirection to a slot's owner in the cluster that this node has left.
    pub(crate) fn former_route(&self, slot: u16) -> Option<Route<'_>> {
        let former = self.former.as_deref()?;
        let owner = former.owner(slot).filter(|owner| !owner.is_nowhere())?;
        former
            .is_elsewhere(slot)
            .then_some(Route::Moved(slot, owner))
    }

    /// Returns the number of slots that have an owner.
    pub fn slots_assigned(&self) -> usize {
        self.owners.iter().filter(|at| **at != NO_OWNER).count()
    }

    /// Returns the endpoint of `node`, if clients may be redirected to it.
    pub fn endpoint(&self, node: &NodeId) -> Option<&Endpoint> {
        self.endpoints
            .iter()
            .find(|endpoint| endpoint.node == *node)
    }

    /// Returns the endpoint of any node, including witnesses. Used for monitoring.
    pub fn any_endpoint(&self, node: &NodeId) -> Option<&Endpoint> {
        let mut all = self.endpoints.iter().chain(&self.witnesses);
        all.find(|endpoint| endpoint.node == *node)
    }

    /// Returns all nodes to which clients may be redirected.
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// Returns the slots assigned to `node`.
    pub fn slots_of(&self, node: &NodeId) -> SlotSet {
        (0..SLOTS)
            .filter(|slot| self.owner(*slot).is_some_and(|owner| owner.node == *node))
            .collect()
    }

    /// Routes a command, with the checks in the same order as in Valkey.
    ///
    /// `presence` counts the command's keys, and is called only while the slot is migrating or
    /// importing.
    pub fn route(&self, query: &Query, presence: impl FnOnce() -> KeyPresence) -> Route<'_> {
        if query.crossslot {
            return Route::CrossSlot;
        }
        let Some(slot) = query.slot else {
            return Route::Here;
        };
        let owner = self.owner(slot);
        let listed_mine = owner.is_some_and(|owner| owner.node == self.me);
        // The executor learns of an election before the table is updated.
        let role = match query.standing {
            Some(Standing { leads: true, .. }) => ShardRole::Primary,
            Some(_) if self.role == ShardRole::Primary => ShardRole::Replica,
            Some(_) | None => self.role,
        };
        let mine = query.standing.map_or(listed_mine, |it| it.owned) && role == ShardRole::Primary;
        if owner.is_none() && !mine {
            return Route::Unbound;
        }
        // `primarys` is whether this node is a replica of the slot's owner. The Raft log must also
        // assign the slot to this shard, because the routing table can be wrong during a migration.
        // The keys are not available here before the log takes the slot over, or after it gives the
        // slot up.
        let primarys = role == ShardRole::Replica
            && owner.is_some_and(|owner| Some(owner.node) == self.primary)
            && query.standing.is_none_or(|it| it.owned);

        // Whether the slot is migrating or importing only matters on the primary, and on a replica
        // that serves a read. A replica can lag, so it must not send a write to the target.
        let looks = role == ShardRole::Primary || query.readonly && !query.write;
        let open = query.standing.and_then(|it| it.open).filter(|_| looks);
        // Take the migration target from the Raft log as well as from this table. The log records a
        // migration first, and the table omits it while no node of the target shard is known.
        // Ignoring the migration would report keys as missing although they exist on the target.
        let logged = match &open {
            Some(Open::Out(to)) => Some(self.endpoint(to)),
            _ => None,
        };
        let migrating_to = (self.migrating.get(&slot))
            .or(logged.flatten())
            .filter(|_| looks && (mine || primarys));
        let astray = migrating_to.is_none() && logged.is_some() && (mine || primarys);
        let importing = migrating_to.is_none()
            && (looks && self.importing.contains_key(&slot) || open == Some(Open::In));

        if !self.state_ok {
            if query.shard_pubsub {
                if !self.pubsubshard_when_down {
                    return Route::Down;
                }
            } else if !self.reads_when_down {
                return Route::Down;
            } else if query.write {
                return Route::DownReadOnly;
            }
        }
        if migrating_to.is_some() || importing || astray {
            if query.migrate && role == ShardRole::Primary {
                return Route::Here;
            }
            // Shard channels have no keys to check, so the source serves them until the slot has
            // moved.
            let keys = if query.shard_pubsub {
                KeyPresence::default()
            } else {
                presence()
            };
            if astray && keys.missing > 0 {
                return Route::TryAgain;
            }
            if let Some(target) = migrating_to
                && keys.missing > 0
            {
                return if keys.existing > 0 {
                    Route::TryAgain
                } else {
                    Route::Ask(slot, target)
                };
            }
            if importing && query.asking {
                return if keys.several && keys.missing > 0 && !query.asked_there {
                    Route::TryAgain
                } else {
                    Route::Here
                };
            }
        }
        if mine || ((query.readonly || query.shard_pubsub) && !query.write && primarys) {
            return Route::Here;
        }
        match owner {
            Some(owner) if owner.node != self.me && owner.is_nowhere() => Route::Unbound,
            Some(owner) if owner.node != self.me => Route::Moved(slot, owner),
            Some(_) if query.standing.is_some_and(|it| !it.leads) => Route::NotLeading,
            // The Raft log has given the slot to another shard, but the cluster bus does not know
            // the new owner yet.
            Some(_) | None => Route::Unbound,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u8) -> NodeId {
        NodeId([n; 20])
    }

    fn end(n: u8) -> Endpoint {
        Endpoint {
            node: id(n),
            ip: "10.0.0.1".into(),
            host: "10.0.0.1".into(),
            host_v6: "10.0.0.1".into(),
            port: 7000 + u16::from(n),
            tls_port: 8000 + u16::from(n),
        }
    }

    /// Returns a table in which node 1 (this node) owns slots 0–99, node 2 owns 100–199, and the
    /// rest are unassigned.
    fn table() -> Routing {
        let owned = (0..100).map(|s| (s, 0)).chain((100..200).map(|s| (s, 1)));
        let mut routing = Routing::new(id(1), vec![end(1), end(2)], owned);
        routing.state_ok = true;
        routing
    }

    fn check(routing: &Routing, query: Query, keys: KeyPresence, expect: &str) {
        let mut reply = Vec::new();
        routing
            .route(&query, || keys)
            .write_error(Reach::default(), &mut reply);
        assert_eq!(String::from_utf8_lossy(&reply).trim_end(), expect);
    }

    fn slot(n: u16) -> Query {
        Query {
            slot: Some(n),
            ..Query::default()
        }
    }

    const ALL: KeyPresence = KeyPresence {
        existing: 1,
        missing: 0,
        several: false,
    };
    const NONE: KeyPresence = KeyPresence {
        existing: 0,
        missing: 1,
        several: false,
    };
    const SOME: KeyPresence = KeyPresence {
        existing: 1,
        missing: 1,
        several: true,
    };

    #[test]
    fn stable() {
        let mut routing = table();
        check(&routing, Query::default(), NONE, "");
        check(&routing, slot(7), NONE, "");
        check(&routing, slot(150), NONE, "-MOVED 150 10.0.0.1:7002");
        check(
            &routing,
            slot(500),
            NONE,
            "-CLUSTERDOWN Hash slot not served",
        );
        check(
            &routing,
            Query {
                crossslot: true,
                ..slot(7)
            },
            NONE,
            "-CROSSSLOT Keys in request don't hash to the same slot",
        );
        routing.state_ok = false;
        check(&routing, slot(7), NONE, "-CLUSTERDOWN The cluster is down");
        check(
            &routing,
            Query {
                shard_pubsub: true,
                ..slot(7)
            },
            NONE,
            "",
        );
        routing.reads_when_down = true;
        check(&routing, slot(7), NONE, "");
        check(
            &routing,
            Query {
                write: true,
                ..slot(7)
            },
            NONE,
            "-CLUSTERDOWN The cluster is down and only accepts read commands",
        );
    }

    /// A client gets `-CLUSTERDOWN` if another server has taken over the address of the slot's
    /// owner. A redirection without a host would send clients back to this node.
    #[test]
    fn no_redirection_to_a_node_without_an_address() {
        let lost = Endpoint {
            host: String::new(),
            port: 0,
            tls_port: 0,
            ..end(2)
        };
        let mut routing = Routing::new(id(1), vec![end(1), lost], [(150, 1)]);
        routing.state_ok = true;
        let expect = "-CLUSTERDOWN Hash slot not served";
        check(&routing, slot(150), NONE, expect);
    }

    #[test]
    fn open_slots() {
        let mut routing = table();
        routing.migrating.insert(7, end(2));
        routing.importing.insert(150, id(2));
        check(&routing, slot(7), ALL, "");
        check(&routing, slot(7), NONE, "-ASK 7 10.0.0.1:7002");
        check(
            &routing,
            slot(7),
            SOME,
            "-TRYAGAIN Multiple keys request during rehashing of slot",
        );
        check(
            &routing,
            Query {
                migrate: true,
                ..slot(7)
            },
            NONE,
            "",
        );
        check(&routing, slot(150), ALL, "-MOVED 150 10.0.0.1:7002");
        check(
            &routing,
            Query {
                asking: true,
                ..slot(150)
            },
            NONE,
            "",
        );
        check(
            &routing,
            Query {
                asking: true,
                ..slot(150)
            },
            SOME,
            "-TRYAGAIN Multiple keys request during rehashing of slot",
        );
        let asked_there = Query {
            asking: true,
            asked_there: true,
            ..slot(150)
        };
        check(&routing, asked_there, SOME, "");
    }

    #[test]
    fn replica_serves_reads_when_asked_to() {
        let mut routing = table();
        routing.role = ShardRole::Replica;
        routing.primary = Some(id(2));
        check(&routing, slot(150), ALL, "-MOVED 150 10.0.0.1:7002");
        let query = |write| Query {
            readonly: true,
            write,
            ..slot(150)
        };
        check(&routing, query(false), ALL, "");
        check(&routing, query(true), ALL, "-MOVED 150 10.0.0.1:7002");
        routing.migrating.insert(150, end(3));
        check(&routing, query(false), NONE, "-ASK 150 10.0.0.1:7003");
        check(&routing, query(true), NONE, "-MOVED 150 10.0.0.1:7002");
    }

    /// A replica serves reads only for slots that its Raft log assigns to its shard. During a
    /// migration, the routing table may list its primary as the owner although the log has already
    /// given the slot up, or has not taken it over yet.
    #[test]
    fn a_replica_reads_only_what_its_log_owns() {
        let mut routing = table();
        routing.role = ShardRole::Replica;
        routing.primary = Some(id(2));
        let query = |owned| Query {
            readonly: true,
            ..standing(150, owned, false)
        };
        check(&routing, query(true), ALL, "");
        check(&routing, query(false), NONE, "-MOVED 150 10.0.0.1:7002");
    }

    fn standing(n: u16, owned: bool, leads: bool) -> Query {
        Query {
            standing: Some(Standing {
                owned,
                leads,
                open: None,
            }),
            ..slot(n)
        }
    }

    /// A node serves its slots exactly while it is the Raft leader, whatever the routing table
    /// says. The table can be wrong both ways. After a restart, it lists the node as the owner
    /// before any election. After an election, it is updated only some time after the node has
    /// become the leader.
    #[test]
    fn a_node_serves_as_soon_as_it_leads_and_not_before() {
        let mut routing = table();
        let down = "-CLUSTERDOWN This node does not lead its shard (yet)";
        for role in [ShardRole::Primary, ShardRole::Replica] {
            routing.role = role;
            check(&routing, standing(7, true, false), ALL, down);
            check(&routing, standing(7, true, true), ALL, "");
            check(
                &routing,
                standing(150, false, true),
                ALL,
                "-MOVED 150 10.0.0.1:7002",
            );
        }
    }

    /// A slot is routed as migrating if the log says so, even if no node of the target shard is
    /// known here, because the migrated keys still exist.
    #[test]
    fn a_slot_is_open_if_the_log_says_so() {
        let open = |way| {
            let mut query = standing(7, true, true);
            if let Some(standing) = &mut query.standing {
                standing.open = Some(way);
            }
            query
        };
        let routing = table();
        check(&routing, open(Open::Out(id(9))), ALL, "");
        let again = "-TRYAGAIN Multiple keys request during rehashing of slot";
        check(&routing, open(Open::Out(id(9))), NONE, again);
        // The table does not list the migration yet, or has temporarily lost the target node.
        check(&routing, open(Open::Out(id(2))), ALL, "");
        let ask = "-ASK 7 10.0.0.1:7002";
        check(&routing, open(Open::Out(id(2))), NONE, ask);
        let asking = Query {
            asking: true,
            ..open(Open::In)
        };
        check(&routing, asking, NONE, "");
    }

    #[test]
    fn the_shards_log_overrules_the_table() {
        let routing = table();
        check(
            &routing,
            standing(7, false, true),
            ALL,
            "-CLUSTERDOWN Hash slot not served",
        );
        check(&routing, standing(150, true, true), ALL, "");
        check(&routing, standing(500, true, true), ALL, "");
    }
}
