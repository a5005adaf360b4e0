//! Observes the cluster, adds the state of replication, and reduces both to a [`View`].
//!
//! The planner's plain shards are not used. A Valkey node adopts the ID of the durable shard that
//! it replicates from, and keeps it after it has taken the slots back.

use super::view::{NewShard, OldNode, Presence, View};
use crate::common::command_line::parse_place;
use crate::common::facts::{Facts, Link, Role};
use crate::common::observer::{Observer, open_slots};
use crate::common::peer::{Peer, PeerError, Server};
use holdfast_client::{ClientError, NodeLine, Reply, Target};
use holdfast_planner::cluster::{Node, Shard};
use holdfast_planner::report::slot_set;
use holdfast_planner::{Cluster, NodeReport, Shape};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

pub const NO_FAILOVER: &str = "cluster-replica-no-failover";
pub const BARRIER: &str = "cluster-migration-barrier";
/// The values of [`BARRIER`] that mark an old primary as [held](OldNode::is_held). Not all servers
/// report a pause, and none says whose it is. Like the pause, the mark ends with a restart.
pub const HELD: Range<u32> = 1_230_000_000..1_240_000_000;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps connections open between observations.
pub struct Surveyor {
    observer: Observer,
    seeds: Vec<String>,
    peers: BTreeMap<String, Peer>,
}

#[derive(Clone)]
pub struct Survey {
    pub cluster: Cluster,
    login: Target,
    /// By address, the new nodes that do not have the user and password of `login` yet.
    logins: BTreeMap<String, Target>,
    /// By ID, for each data node that has answered.
    details: BTreeMap<String, Details>,
}

#[derive(Clone)]
struct Details {
    facts: Facts,
    /// The primary of each replica in `CLUSTER NODES`.
    primaries: BTreeMap<String, String>,
    open_slot: Option<u16>,
    is_barred: bool,
    is_held: bool,
    is_settled: bool,
    key_slot: Option<u16>,
}

pub fn barrier(peer: &mut Peer) -> Result<Option<u32>, PeerError> {
    Ok(peer.directive(BARRIER)?.and_then(|it| it.parse().ok()))
}

/// Returns whether a shard's primary has no slots, and no uncommitted entry that could give it any.
pub fn is_settled(primary: &mut Peer) -> Result<bool, PeerError> {
    let log = primary.info(&["INFO", "durability"])?;
    Ok(log.number("durability_slots") == Some(0)
        && log.number("durability_log_applied") == log.number("durability_log_appended"))
}

/// Returns whether `replica` has the data of `primary` and receives its writes.
pub fn is_linked(replica: &Facts, primary: &Facts) -> bool {
    // A durable shard reports a replication ID of its own, and checks its primary's at the takeover.
    replica.link() == Some(Link::Up) && (replica.has_quorum || replica.stream == primary.stream)
}

/// Returns whether the node has neither met another node nor been given slots.
pub fn is_alone(node: &Node) -> bool {
    node.reports(NodeReport::is_alone)
}

/// Returns `login` without its credentials, if the node at `address` refuses them and needs none.
fn anonymous_login(login: &Target, address: &str) -> Option<Target> {
    let target = login.at(parse_place(address).ok()?.into());
    let anonymous = Target {
        user: None,
        password: None,
        password_file: None,
        ..target.clone()
    };
    let is_refused = matches!(
        target.connect_within(PROBE_TIMEOUT),
        Err(ClientError::Refused(_))
    );
    (is_refused && anonymous.connect().ok()?.query(&["PING"]).is_ok()).then_some(anonymous)
}

fn connect(login: &Target, logins: &BTreeMap<String, Target>, node: &Node) -> Peer {
    let login = logins.get(&node.name).unwrap_or(login);
    let place = parse_place(&node.name).expect("the node has answered at this address");
    Peer::new(Server::at(place, login))
}

impl Details {
    fn fetch(peer: &mut Peer, node: &Node) -> Result<Details, PeerError> {
        let (facts, nodes) = (peer.own_facts()?, peer.text(&["CLUSTER", "NODES"])?);
        let is_idle = facts.has_quorum && facts.role == Role::Primary && node.peer.slots.is_empty();
        let mut key_slot = None;
        if let Some(db) = facts.keys.keys().next().filter(|_| is_idle) {
            peer.call(&["SELECT", &db.to_string()])?;
            if let Reply::Bulk(key) = peer.call(&["RANDOMKEY"])?
                && let Reply::Int(slot) = peer.call(&[b"CLUSTER".as_slice(), b"KEYSLOT", &key])?
            {
                key_slot = slot.try_into().ok();
            }
        }

        let lines = NodeLine::parse_all(&nodes).into_iter();
        Ok(Details {
            primaries: lines.filter_map(|it| Some((it.id, it.primary?))).collect(),
            open_slot: open_slots(&nodes).find(|_| node.peer.is_primary),
            is_barred: !facts.has_quorum && peer.directive(NO_FAILOVER)?.as_deref() == Some("yes"),
            is_held: !facts.has_quorum && barrier(peer)?.is_some_and(|it| HELD.contains(&it)),
            is_settled: facts.has_quorum && is_settled(peer)?,
            key_slot,
            facts,
        })
    }
}

impl Surveyor {
    pub fn new(from: &Server, shape: &Shape) -> Surveyor {
        let mut seeds = shape.addresses();
        let mut observer = Observer::new(from.target.clone());
        let open = |it: &String| Some((it.clone(), anonymous_login(&from.target, it)?));
        observer.logins = seeds.iter().filter_map(open).collect();
        seeds.push(from.place.to_string());
        Surveyor {
            observer,
            seeds,
            peers: BTreeMap::new(),
        }
    }

    /// Logs in to the new nodes like to the old ones, whose users they have received.
    pub fn use_one_login(&mut self) {
        self.observer = Observer::new(self.observer.login().clone());
        self.peers.clear();
    }

    /// Keeps querying these nodes, even if the node that led to them fails.
    pub fn remember(&mut self, view: &View) {
        self.seeds
            .extend(view.answering().map(|node| node.name.clone()));
    }

    pub fn cluster(&mut self) -> Cluster {
        self.observer.observe(&self.seeds)
    }

    pub fn survey(&mut self) -> Survey {
        let (mut cluster, login) = (self.cluster(), self.observer.login().clone());
        let (mut details, logins) = (BTreeMap::new(), self.observer.logins.clone());
        let mut errors = Vec::new();
        for node in cluster.running().filter(|it| !it.peer.is_witness) {
            let entry = self.peers.entry(node.name.clone());
            match Details::fetch(
                entry.or_insert_with(|| connect(&login, &logins, node)),
                node,
            ) {
                Ok(found) => drop(details.insert(node.peer.id.clone(), found)),
                Err(error) => errors.push((node.name.clone(), error.to_string())),
            }
        }
        cluster.errors.extend(errors);
        Survey {
            cluster,
            login,
            logins,
            details,
        }
    }
}

impl Survey {
    /// Returns a new connection to a node that has answered.
    pub fn peer(&self, id: &str) -> Peer {
        connect(&self.login, &self.logins, &self.cluster.nodes[id])
    }

    pub fn name(&self, id: &str) -> &str {
        &self.cluster.nodes[id].name
    }

    pub fn facts(&self, id: &str) -> Option<&Facts> {
        self.details.get(id).map(|it| &it.facts)
    }

    pub fn all_facts(&self) -> impl Iterator<Item = &Facts> {
        self.details.values().map(|it| &it.facts)
    }

    pub fn view(&self, shape: &Shape) -> View {
        let (cluster, addresses) = (&self.cluster, shape.addresses());
        let listed = addresses.iter().filter_map(|name| cluster.find(name));
        let mut listed: Vec<_> = listed.filter(|node| !is_alone(node)).collect();
        let mut view = View::default();
        for node in listed.iter().filter(|node| !node.peer.is_witness) {
            let is_known = |it: &NewShard| it.data_nodes.contains(&node.peer.id);
            let shards = cluster.shards_of(node.id());
            if !view.new.iter().any(is_known)
                && let Some(shard) = shards.min_by_key(|it| it.primary.is_none())
            {
                view.new
                    .push(self.new_shard(&node.name, shard, shape.force));
            }
        }
        // A durable node that was added during the run must never be taken for an old one.
        let is_new = |node: &Node| {
            let mut primaries = cluster
                .shards_of(node.id())
                .filter_map(|it| cluster.primary(it));
            listed.iter().any(|it| it.id() == node.id())
                || primaries.any(|primary| primary.peer.is_durable)
                || node.peer.is_durable && node.answers()
        };
        let old = cluster
            .nodes
            .values()
            .filter(|it| !is_alone(it) && !is_new(it));
        view.old = old.map(|node| self.old_node(node)).collect();
        view.old
            .sort_by_cached_key(|it| (it.slots.iter().next(), it.name.clone()));
        listed.sort_by_key(|node| (!node.peer.is_witness, node.peer.is_primary));
        view.joined = listed.iter().map(|node| node.peer.id.clone()).collect();
        view.open_slot = self.open_slot();
        view.uninformed = self.uninformed(&view);
        view
    }

    fn is_linked(&self, replica: &str, primary: Option<&String>) -> bool {
        let both = self
            .facts(replica)
            .zip(primary.and_then(|id| self.facts(id)));
        both.is_some_and(|(replica, primary)| is_linked(replica, primary))
    }

    fn old_node(&self, node: &Node) -> OldNode {
        let id = node.id();
        let mut old = OldNode {
            id: id.into(),
            name: node.name.clone(),
            slots: slot_set(&node.peer.slots),
            ..OldNode::default()
        };
        if let Some(details) = self.details.get(id) {
            old.primary = details.primaries.get(id).cloned();
            old.is_linked = self.is_linked(id, old.primary.as_ref());
            (old.is_barred, old.is_held) = (details.is_barred, details.is_held);
            old.has_led = details.facts.progress.copies_served > 0;
            old.keys = details.facts.keys_total();
            return old;
        }
        old.presence = match node.has_address() {
            false => Presence::Gone,
            true if node.answers() || node.peer.is_connected => Presence::Silent,
            true => Presence::Down,
        };
        old.primary = self
            .details
            .values()
            .find_map(|it| it.primaries.get(id).cloned());
        for peer in self.cluster.reports().filter_map(|report| report.peer(id)) {
            old.slots.extend(&slot_set(&peer.slots));
        }
        old
    }

    fn new_shard(&self, name: &str, shard: &Shard, force: bool) -> NewShard {
        let cluster = &self.cluster;
        // Old nodes keep the ID of a shard that has handed its slots back. If none of that shard's
        // own nodes answers, they seem to be its members.
        let is_new = |id: &&String| cluster.report(id).is_none_or(|it| it.me.is_durable);
        let members = shard.data_members().map(|it| &it.id);
        let mut new = NewShard {
            name: name.into(),
            data_nodes: members.filter(is_new).cloned().collect(),
            ..NewShard::default()
        };
        let primary = shard.primary.as_ref().filter(is_new);
        let Some((id, details)) = primary.and_then(|id| self.details.get_key_value(id)) else {
            return new;
        };
        (new.primary, new.slots) = (id.clone(), shard.slots.clone());
        (new.keys, new.key_slot) = (details.facts.keys_total(), details.key_slot);
        new.is_settled = details.is_settled;
        if let Role::Replica { primary, .. } = &details.facts.role {
            let mut peers = cluster.report(id).into_iter().flat_map(|it| &it.peers);
            let found = peers.find(|it| {
                it.is_connected
                    && it.ip == primary.host
                    && [it.port, it.tls_port].contains(&primary.port)
            });
            let found = found.or_else(|| cluster.find(&primary.to_string()).map(|it| &it.peer));
            new.upstream = Some(found.map(|it| it.id.clone()).unwrap_or_default());
            new.is_linked = self.is_linked(id, new.upstream.as_ref());
        }
        let mut others = shard.log.members.iter().filter(|it| it.id != *id && !force);
        let unready = others.find(|it| !cluster.is_ready_voter(shard, &it.id));
        let unready = unready.map(|it| cluster.not_ready(shard, &it.id));
        new.weakness = unready.map(|text| text + "; --force proceeds without it");
        new
    }

    fn open_slot(&self) -> Option<String> {
        let mut shards = self.cluster.shards.iter();
        if let Some(shard) = shards.find(|it| !it.log.migrations.is_empty()) {
            return Some(format!("slots of shard {} are migrating", shard.name()));
        }
        let (id, slot) = self
            .details
            .iter()
            .find_map(|(id, it)| Some((id, it.open_slot?)))?;
        Some(format!(
            "slot {slot} is open on {}. Complete its migration, for example with 'valkey-cli \
             --cluster fix'",
            self.name(id)
        ))
    }

    fn uninformed(&self, view: &View) -> Option<String> {
        let new = view
            .new
            .iter()
            .filter(|it| !it.primary.is_empty() && !it.is_idle());
        let old = view.old_primaries().map(|it| (&it.id, &it.slots));
        let owners: Vec<_> = new.map(|it| (&it.primary, &it.slots)).chain(old).collect();
        for node in self.cluster.running() {
            let (name, report) = (&node.name, node.report.as_ref()?);
            if report.is_alone() || node.peer.is_witness {
                continue;
            }
            for (id, slots) in owners.iter().filter(|(id, _)| *id != node.id()) {
                if report
                    .peer(id)
                    .is_none_or(|it| slot_set(&it.slots) != **slots)
                {
                    let owner = self.name(id);
                    return Some(format!("{name} has not learned the slots of {owner}"));
                }
            }
            if !report.is_routing {
                return Some(format!("{name} reports cluster_state:fail"));
            }
        }
        None
    }
}
