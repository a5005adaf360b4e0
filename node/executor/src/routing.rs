//! Which node answers for which slot (`MOVED`): the table that the control thread publishes and the executor reads.
//!
//! A [`Routing`] never changes. The control thread makes a new one whenever the bus's view changes and hands it
//! over as an `Arc`; the executor keeps the newest and asks it about every command that names a key.
//!
//! In a quorum shard the shard's own log, not this table, says which slots are served here: the executor passes that
//! in as [`Query::standing`], and the table is then only asked where else to send the client.

use holdfast_cluster_bus::{NO_OWNER, Reach, SlotClaims};
use holdfast_ids::{NodeId, SLOTS, ShardRole, SlotSet};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::net::IpAddr;
use std::sync::Arc;

/// A slot of this node's shard that nobody serves just now, or not here.
pub const NOT_LEADING: &str = "CLUSTERDOWN This node does not lead its shard (yet)";
/// The reply to a write that would wait for the quorum in vain. It was not executed.
pub const NO_QUORUM: &str =
    "-CLUSTERDOWN The quorum of this shard does not answer; the write was not executed\r\n";
/// The reply to a read that nobody can confirm.
pub const NO_QUORUM_READ: &str = "-CLUSTERDOWN The quorum of this shard does not answer\r\n";

/// Where clients reach a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Endpoint {
    pub node: NodeId,
    /// Its address for other nodes, whatever clients are told.
    pub ip: String,
    /// Host as it stands in redirections of clients by IPv4: an address, a host name, `?`, or empty
    /// for "the one you are connected to", by `cluster-preferred-endpoint-type`.
    pub host: String,
    /// The same for clients by IPv6.
    pub host_v6: String,
    pub port: u16,
    /// Clients' TLS port; 0 if it has none.
    pub tls_port: u16,
}

impl Endpoint {
    /// Host and port for a client.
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

    /// Address and port for whoever watches the servers, as `INFO` and `ROLE` name them.
    pub fn place(&self) -> (String, u16) {
        let port = match self.port {
            0 => self.tls_port,
            port => port,
        };
        (self.ip.clone(), port)
    }

    /// The same in one word.
    pub(crate) fn address(&self) -> String {
        let (host, port) = self.place();
        format!("{host}:{port}")
    }

    /// Whether nobody knows where the node is: another server has its address.
    pub(crate) fn is_nowhere(&self) -> bool {
        (self.port, self.tls_port) == (0, 0)
    }
}

/// Whether a host is the machine of whoever asks for it, and so another one for each node.
pub fn is_local(host: &str) -> bool {
    let ip = host.parse::<IpAddr>().map(|ip| ip.to_canonical());
    host.eq_ignore_ascii_case("localhost")
        || ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified())
}

/// An immutable view of the cluster for routing.
#[derive(Clone, Debug)]
pub struct Routing {
    /// Grows with every change; 0 is the table before the bus has spoken.
    pub version: u64,
    pub me: NodeId,
    /// What this node is.
    pub role: ShardRole,
    /// This node's primary, if it is a replica and knows it. A witness is its own, as in
    /// `CLUSTER NODES`.
    pub primary: Option<NodeId>,
    /// The nodes of this node's shard, itself included.
    pub shard: BTreeSet<NodeId>,
    /// How many nodes this one knows, itself and the witnesses included.
    pub nodes: usize,
    /// Other nodes that are witnesses: clients are never sent there.
    pub witnesses: Vec<Endpoint>,
    /// The primary of each replica, as far as it is known.
    pub primaries: BTreeMap<NodeId, NodeId>,
    /// Other nodes that have failed.
    pub failed: BTreeSet<NodeId>,
    /// Clients are served, slots permitting.
    pub state_ok: bool,
    /// All slots are served, as far as this node knows. For those who watch.
    pub is_well: bool,
    /// This node reaches only a minority of the cluster's primaries.
    pub is_in_minority: bool,
    /// `cluster-allow-reads-when-down`.
    pub reads_when_down: bool,
    /// `cluster-allow-pubsubshard-when-down`.
    pub pubsubshard_when_down: bool,
    /// Slots on their way out by `CLUSTER SETSLOT … MIGRATING`, and where to.
    pub migrating: BTreeMap<u16, Endpoint>,
    /// Slots on their way in by `CLUSTER SETSLOT … IMPORTING`, and where from.
    pub importing: BTreeMap<u16, NodeId>,
    /// What shards own by their logs, under which epochs: a slot of our log's that another one has a newer claim to is
    /// not served here.
    pub claims: SlotClaims,
    /// Others have had the time to tell of such claims; until then nobody is served.
    pub introduced: bool,
    /// Every node that may be named in a redirection.
    endpoints: Vec<Endpoint>,
    /// For every slot, an index into `endpoints`, or `NO_OWNER`.
    owners: Arc<[u16]>,
}

/// What a node of a quorum shard is to a slot, by the shard's log and its own leadership. The table hears of both later.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Standing {
    /// The log says that the slot is its shard's.
    pub owned: bool,
    /// This node leads the shard.
    pub leads: bool,
    /// The log says that the slot is open (`SETSLOT`).
    pub open: Option<Open>,
}

/// Which way the keys of an open slot go.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Open {
    /// Away from this shard, to that of this node.
    Out(NodeId),
    In,
}

/// What the executor asks about a command.
#[derive(Clone, Copy, Debug, Default)]
pub struct Query {
    /// The slot of the command's keys (of all keys of the transaction, for `EXEC`); `None` if it names none.
    pub slot: Option<u16>,
    /// The keys are in more than one slot.
    pub crossslot: bool,
    /// The command (or one queued in the transaction) writes.
    pub write: bool,
    /// The client said `READONLY`.
    pub readonly: bool,
    /// The client said `ASKING` just before, or the command does so by itself (`RESTORE-ASKING`).
    pub asking: bool,
    /// The node that the slot comes from has just said that it has none of the keys.
    pub asked_there: bool,
    /// A shard-channel command, or one is queued in the transaction.
    pub shard_pubsub: bool,
    /// The command is `MIGRATE`.
    pub migrate: bool,
    /// What the shard's own log says; `None` under `durability async`.
    pub standing: Option<Standing>,
}

/// Which of a command's keys are in this keyspace.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyPresence {
    /// Keys that exist. Where a log decides, expired ones count until they are deleted.
    pub existing: usize,
    /// Keys that do not.
    pub missing: usize,
    /// The command names at least two different keys.
    pub several: bool,
}

/// Who is to answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Route<'a> {
    Here,
    /// `-MOVED`: that node, from now on.
    Moved(u16, &'a Endpoint),
    /// `-ASK`: that node, this once.
    Ask(u16, &'a Endpoint),
    /// `-TRYAGAIN`: the keys are on both sides of a migration.
    TryAgain,
    /// `-CROSSSLOT`.
    CrossSlot,
    /// `-CLUSTERDOWN Hash slot not served`.
    Unbound,
    /// `-CLUSTERDOWN This node does not lead its shard (yet)`.
    NotLeading,
    /// `-CLUSTERDOWN The quorum of this shard does not answer`, and that a write was not executed.
    NoQuorum {
        /// Whether the command might have written.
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
        // Writing to a vector does not fail.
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
    /// The table of a node that knows nothing yet: no slot is served, the cluster is down.
    pub fn empty(me: NodeId) -> Routing {
        Routing::new(me, Vec::new(), std::iter::empty())
    }

    /// A table of these endpoints (at most 65535) and, for each slot that is owned, the place of its owner among them.
    /// The other fields are those of [`Routing::empty`], for the caller to fill in.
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

    /// The same with the place of each slot's owner, or [`NO_OWNER`]. If they are as they were in the
    /// table `before`, the two share them.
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
            witnesses: Vec::new(),
            primaries: BTreeMap::new(),
            failed: BTreeSet::new(),
            state_ok: false,
            is_well: false,
            is_in_minority: false,
            reads_when_down: false,
            pubsubshard_when_down: true,
            migrating: BTreeMap::new(),
            importing: BTreeMap::new(),
            claims: SlotClaims::default(),
            introduced: true,
            endpoints,
            owners,
        }
    }

    /// Whether [`Routing::run_ends`] are surely those of another table.
    pub fn shares_runs(&self, other: &Routing) -> bool {
        Arc::ptr_eq(&self.owners, &other.owners)
    }

    /// Whether each slot surely has the same owner as in another table.
    pub fn shares_owners(&self, other: &Routing) -> bool {
        let mut nodes = self.endpoints.iter().zip(&other.endpoints);
        self.shares_runs(other)
            && self.endpoints.len() == other.endpoints.len()
            && nodes.all(|(a, b)| a.node == b.node)
    }

    /// Whether a slot belongs to another shard.
    pub fn is_elsewhere(&self, slot: u16) -> bool {
        self.owner(slot)
            .is_some_and(|owner| !self.shard.contains(&owner.node))
    }

    /// Whether the data nodes of this node's shard are known to be on several machines.
    pub fn is_spread(&self) -> bool {
        let nodes = self.endpoints.iter();
        let ours = nodes.filter(|node| self.shard.contains(&node.node));
        let ips = ours.map(|node| node.ip.as_str());
        let mut ips = ips.filter(|ip| !ip.is_empty() && !is_local(ip));
        let first = ips.next();
        ips.any(|ip| Some(ip) != first)
    }

    /// The last slots of the runs of slots that one node owns, in order.
    pub fn run_ends(&self) -> Vec<u16> {
        let ends = self
            .owners
            .windows(2)
            .zip(0..)
            .filter(|(w, _)| w[0] != w[1]);
        ends.map(|(_, slot)| slot).chain([SLOTS - 1]).collect()
    }

    /// The owner of a slot, as far as the bus knows.
    pub fn owner(&self, slot: u16) -> Option<&Endpoint> {
        self.endpoints
            .get(usize::from(*self.owners.get(usize::from(slot))?))
    }

    /// Whether a node owns any slot, as far as the bus knows.
    pub fn has_slots(&self, node: &NodeId) -> bool {
        let at = self.endpoints.iter().position(|it| it.node == *node);
        at.is_some_and(|at| self.owners.iter().any(|owner| usize::from(*owner) == at))
    }

    /// Where a witness sends clients with commands that name no key, if it knows a node with slots: always to the same one,
    /// which scans and functions need. Clients that pick any node of the cluster for them follow that as with a key.
    pub fn from_witness(&self) -> Option<Route<'_>> {
        if self.role != ShardRole::Witness {
            return None;
        }
        (0..SLOTS).find_map(|slot| {
            let owner = self.owner(slot).filter(|owner| !owner.is_nowhere())?;
            Some(Route::Moved(slot, owner))
        })
    }

    /// How many slots have an owner.
    pub fn slots_assigned(&self) -> usize {
        self.owners.iter().filter(|at| **at != NO_OWNER).count()
    }

    /// Where clients reach `node`, if it may be named to them.
    pub fn endpoint(&self, node: &NodeId) -> Option<&Endpoint> {
        self.endpoints
            .iter()
            .find(|endpoint| endpoint.node == *node)
    }

    /// The same for any node, for those who watch the servers.
    pub fn any_endpoint(&self, node: &NodeId) -> Option<&Endpoint> {
        let mut all = self.endpoints.iter().chain(&self.witnesses);
        all.find(|endpoint| endpoint.node == *node)
    }

    /// Every node that may be named to clients.
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// The slots that the table gives to `node`.
    pub fn slots_of(&self, node: &NodeId) -> SlotSet {
        (0..SLOTS)
            .filter(|slot| self.owner(*slot).is_some_and(|owner| owner.node == *node))
            .collect()
    }

    /// Decides who answers a command, in Valkey's order of checks.
    ///
    /// `presence` counts the command's keys and is called only while the slot is migrating or importing.
    pub fn route(&self, query: &Query, presence: impl FnOnce() -> KeyPresence) -> Route<'_> {
        if query.crossslot {
            return Route::CrossSlot;
        }
        let Some(slot) = query.slot else {
            return Route::Here;
        };
        let owner = self.owner(slot);
        let listed_mine = owner.is_some_and(|owner| owner.node == self.me);
        // The table hears of an election later than the executor.
        let role = match query.standing {
            Some(Standing { leads: true, .. }) => ShardRole::Primary,
            Some(_) if self.role == ShardRole::Primary => ShardRole::Replica,
            Some(_) | None => self.role,
        };
        let mine = query.standing.map_or(listed_mine, |it| it.owned) && role == ShardRole::Primary;
        if owner.is_none() && !mine {
            return Route::Unbound;
        }
        // A slot that moves has no keys here before the log adopts it, nor once it is handed off.
        let primarys = role == ShardRole::Replica
            && owner.is_some_and(|owner| Some(owner.node) == self.primary)
            && query.standing.is_none_or(|it| it.owned);

        // Open slots matter to the primary, and to a replica that serves reads in its stead.
        let looks = role == ShardRole::Primary || query.readonly;
        let open = query.standing.and_then(|it| it.open).filter(|_| looks);
        // The log knows of a move before the table does. That one leaves the slot out while it knows
        // no node of the other shard. Keys that are not here may be there all the same.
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
            // A shard channel has no presence: it is served by the source until the slot has moved.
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
            // The shard's log has given the slot away and the bus has not yet heard who has it.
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

    /// Nodes 1 (me, slots 0–99) and 2 (slots 100–199); the rest is nobody's.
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

    /// Another server has its address. Without one, clients would ask this node again.
    #[test]
    fn nobody_is_sent_to_a_node_that_nobody_finds() {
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
        check(
            &routing,
            Query {
                readonly: true,
                ..slot(150)
            },
            ALL,
            "",
        );
        check(
            &routing,
            Query {
                readonly: true,
                write: true,
                ..slot(150)
            },
            ALL,
            "-MOVED 150 10.0.0.1:7002",
        );
    }

    /// The table names the replica's primary as the owner. By the log the slot is handed off already,
    /// or not adopted yet.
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

    /// A node starts again: the table that it has read names it, and nobody has been elected yet. Then it leads, and the
    /// table has not heard of it.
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

    /// No node of the other shard is known here. Its keys are not gone.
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
        // The table has yet to hear of it, or has forgotten that node for a while.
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
