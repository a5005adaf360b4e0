//! Forms a durable server, a single shard that owns all slots, from nodes that share a
//! `durable-nodes` list. Also adds nodes that replace lost members.
//!
//! Nodes can start in any order. Each node sends `MEET` to the listed addresses. Once all listed
//! nodes are known and none belongs to a server yet, one of them bootstraps the server by assigning
//! all slots to its shard. The others join that shard. A node that has lost its disk joins as a new
//! member, and [`replacing`] removes its old identity.
//!
//! Clients are only served once a majority of the listed nodes are voters. No client data is
//! therefore lost if the bootstrapping node fails or is partitioned before then. A server that
//! already has data serves earlier, unless there is a [`conflict`].

mod conflict;
mod conflict_file;
mod listed;
mod replacing;

use crate::cluster::{ClusterHost, ShardRequest, Token, own_slots};
use crate::leadership::handover::Handover;
use crate::membership::Shards;
use crate::names::addresses_of;
use crate::peers::directory::answers;
use crate::settings::Env;
use conflict::{Census, Verdict};
use holdfast_cluster_bus::{Bus, Membership, NodeView};
use holdfast_executor::config::durable_nodes::{self, NodePlace};
use holdfast_executor::requests::AwaitServer;
use holdfast_ids::{NodeId, SLOTS, ShardId, SlotSet};
use holdfast_raft_log::Group;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tracing::{info, warn};

/// Delay between join attempts, and the initial delay between `MEET` attempts to an unresponsive
/// node.
const PAUSE_MS: u64 = 1000;
/// `MEET` attempts back off: the delay is the time since the number of responsive nodes last
/// changed, divided by `PAUSE_PART`, up to `PAUSE_MAX_MS`. Long delays are harmless, because a node
/// that starts later sends its own `MEET`.
const PAUSE_PART: u64 = 10;
const PAUSE_MAX_MS: u64 = 30_000;
/// Initial delay and repeat interval for logging which nodes this node is waiting for.
const WAIT_LOG_DELAY_MS: u64 = 3000;
const WAIT_LOG_INTERVAL_MS: u64 = 10_000;
/// Timeout for resolving a host name.
const LOOKUP_MAX: Duration = Duration::from_secs(2);
/// Explains a join that does not finish.
const JOIN_ADVICE: &str = "This needs a majority of its existing voters, and the same password. If \
     it takes long, check INFO durability on the other nodes, and this node's log. If a majority \
     has lost its disks, see docs/recovery.md";

/// This node's membership state in its durable server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// The node has not yet replayed its log, or become leader of its single-node shard.
    Starting,
    /// The node has no data and belongs to no server.
    Free,
    /// The node has data from running as a single-node server.
    Alone,
    Member,
    /// The node has asked to join the server's Raft group, but has not been added yet.
    Outside,
    /// The node has been removed from the server.
    Removed,
}

/// The state from which the next step is chosen.
struct View {
    me: NodeId,
    is_witness: bool,
    /// Whether this node is known to be in its own `durable-nodes`.
    is_listed: bool,
    /// An empty server must not take the place of such keys.
    has_rescued_keys: bool,
    state: State,
    /// The other nodes that respond.
    others: Vec<NodeView>,
    /// Those of `others` that are not listed, and so will not bootstrap the server.
    surplus: Vec<NodeId>,
    /// Number of other nodes, including unreachable ones that may return to their listed address.
    known: usize,
    /// The configured number of nodes.
    wanted: usize,
    /// A node that has been replaced, and whether it is still a member of the shard.
    replaced: Option<(NodeId, bool)>,
    has_vote: bool,
    /// Whether this node must hand over leadership so that it can be replaced: it is the leader, it
    /// is no longer listed in `durable-nodes`, and a new node is waiting to become a voter in its
    /// place.
    blocks_replacement: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Step {
    /// The server is fully formed, as far as this node can tell.
    Done,
    /// Wait for other nodes.
    Wait,
    /// Bootstrap the server from this node's shard.
    Found,
    Join {
        shard: ShardId,
        primary: NodeId,
    },
    HandOver,
    Remove(NodeId),
    Forget(NodeId),
}

fn next(view: &View) -> Step {
    match view.state {
        State::Starting => Step::Wait,
        State::Alone if view.is_listed => Step::Found,
        State::Alone => Step::Wait,
        State::Member if view.blocks_replacement => Step::HandOver,
        State::Member => match view.replaced {
            Some((node, true)) => Step::Remove(node),
            Some((node, false)) => Step::Forget(node),
            None => Step::Done,
        },
        // This node was removed, and the server has its configured number of nodes without it. Do
        // not rejoin: an extra voter would only make a majority harder to reach.
        State::Removed if view.known >= view.wanted => Step::Wait,
        State::Free | State::Outside | State::Removed => {
            let leads = |node: &&NodeView| {
                node.quorum && !node.replica && !node.slots.is_empty() && !node.shard_is_guessed
            };
            if let Some(leader) = view.others.iter().find(leads) {
                return Step::Join {
                    shard: leader.shard,
                    primary: leader.id,
                };
            }
            // Bootstrap only if no other node is starting or already belongs to a server. That
            // server may be just temporarily down and still have the data.
            let are_free = view.others.iter().all(|it| is_free(it.membership));
            let is_complete = view.others.len() + 1 >= view.wanted;
            let data = |node: &&NodeView| !node.witness && !node.undeclared;
            let candidates = view.others.iter().filter(data).map(|node| node.id);
            let first = candidates.filter(|id| !view.surplus.contains(id)).min();
            let is_first = !view.is_witness && first.is_none_or(|first| view.me < first);
            let is_declared = view.others.iter().all(|node| !node.undeclared);
            match view.state == State::Free && are_free && is_complete && is_declared {
                true if is_first && view.is_listed && !view.has_rescued_keys => Step::Found,
                _ => Step::Wait,
            }
        }
    }
}

/// The current IP addresses of each listed node. A restarted container may get a different address.
type Found = Vec<(NodePlace, Vec<IpAddr>)>;

async fn look_up(places: Vec<NodePlace>) -> Found {
    let look = |place: &NodePlace| {
        let host = place.host.clone();
        let addresses = async move { addresses_of(&host).await };
        tokio::spawn(tokio::time::timeout(LOOKUP_MAX, addresses))
    };
    // Resolve concurrently, since the lookup for a container that does not exist yet can be slow.
    let looking: Vec<_> = places.iter().map(look).collect();
    let mut found = Vec::new();
    for (place, addresses) in places.into_iter().zip(looking) {
        let addresses = addresses.await.ok().and_then(Result::ok);
        found.push((place, addresses.unwrap_or_default()));
    }
    found
}

/// Returns a sentence to append to a message if some hosts have no address, or else an empty
/// string.
fn unresolved(found: &Found) -> String {
    let failed = found.iter().filter(|(_, addresses)| addresses.is_empty());
    let hosts: Vec<&str> = failed.map(|(place, _)| place.host.as_str()).collect();
    match hosts.is_empty() {
        true => String::new(),
        false => format!(". These names do not resolve: {}", hosts.join(", ")),
    }
}

/// This node's progress in forming or joining its server.
#[derive(Default)]
pub(crate) struct Forming {
    places: Vec<NodePlace>,
    /// Whether clients may be served.
    is_formed: Arc<AtomicBool>,
    looking: Option<oneshot::Receiver<Found>>,
    /// The result of the latest address lookup.
    found: Found,
    /// The entry at which this node has reached itself.
    own_place: Option<NodePlace>,
    /// The addresses of the responsive nodes, and the `MEET` rounds left to compare them with the
    /// list.
    compared: (Vec<String>, u8),
    /// Round counter, used to rotate through the addresses of a host name.
    attempt: usize,
    /// When the next `MEET` round is due. All times here are milliseconds on the bus's clock.
    greet_at: u64,
    /// The last observed number of responsive nodes, and when it changed.
    answering: (usize, u64),
    step_at: u64,
    told_at: Option<u64>,
    /// The reason for waiting that is reported to clients.
    awaited: Option<String>,
    request: Option<Token>,
    was_formed: bool,
    /// An unresponsive node that has been replaced and is due to be removed, and the time at which
    /// it was first seen in that state.
    silent: Option<(NodeId, u64)>,
    /// When to log that there are too many members.
    spare_told_at: Option<u64>,
    census: Census,
    verdict: Verdict,
    /// Whether this node votes in a server whose voters are not a majority of the listed nodes.
    is_minority: bool,
    /// Whether this node has saved its keys after losing its log.
    pub has_rescued_keys: bool,
}

impl Forming {
    /// `nodes` is the already validated `durable-nodes` directive. Returns `None` if it is empty.
    pub fn new(nodes: &str) -> Option<Forming> {
        let places = durable_nodes::read(nodes).unwrap_or_default();
        (!places.is_empty()).then_some(Forming {
            places,
            ..Forming::default()
        })
    }

    /// Returns whether a listed node belongs to another server.
    pub fn has_conflict(&self) -> bool {
        matches!(self.verdict, Verdict::Conflict(_))
    }

    /// Returns the shared flag that tells the executor whether the server has formed and clients
    /// may be served.
    pub fn is_formed(&self) -> Arc<AtomicBool> {
        self.is_formed.clone()
    }

    /// Applies a possibly changed `durable-nodes` directive.
    pub fn on_list(&mut self, nodes: &str) {
        if let Some(new) = Forming::new(nodes).filter(|new| new.places != self.places) {
            self.places = new.places;
            // The addresses resolved for the old list are stale.
            (self.found, self.looking, self.greet_at) = (Vec::new(), None, 0);
        }
    }

    /// Counts the other nodes that still have a claim to membership: all responsive nodes
    /// (`others`), and the unresponsive ones (`silent`) that may return. An unresponsive node whose
    /// address is not in `durable-nodes` is not counted, since it has been or will be replaced.
    fn count_known(&self, others: &[NodeView], silent: &[NodeView]) -> usize {
        let away = silent.iter().filter(|node| !self.is_elsewhere(node));
        others.len() + away.count()
    }

    /// Returns whether the node's address is missing from the list. False until every listed host
    /// has been resolved.
    fn is_elsewhere(&self, node: &NodeView) -> bool {
        let is_listed = |(place, addresses): &(NodePlace, Vec<IpAddr>)| {
            let mut addresses = addresses.iter().map(IpAddr::to_string);
            place.bus_port == node.bus_port && addresses.any(|ip| ip == node.ip)
        };
        let are_found = !self.found.is_empty() && self.found.iter().all(|(_, it)| !it.is_empty());
        are_found && !self.found.iter().any(is_listed)
    }

    /// Returns whether an unresponsive node has been displaced: another node has its address, or
    /// its host name now resolves elsewhere. Otherwise it may just be down.
    fn has_lost_place(&self, node: &NodeView, others: &[NodeView]) -> bool {
        let is_there = |it: &NodeView| it.ip == node.ip && it.bus_port == node.bus_port;
        // The bus clears a node's address when a different node answers there.
        node.ip.is_empty() || others.iter().any(is_there) || self.is_elsewhere(node)
    }
}

fn is_free(membership: Membership) -> bool {
    matches!(membership, Membership::Free(_))
}

/// Borrows the parts of the node that [`Forming`] acts on.
pub(crate) struct Handler<'a> {
    pub env: &'a Env,
    pub shards: &'a mut Shards,
    pub host: &'a mut ClusterHost,
    pub handover: &'a Handover,
}

impl Handler<'_> {
    /// Advances the formation of the server. Called on every bus tick.
    pub fn on_tick(&mut self, forming: &mut Forming) {
        let state = self.state();
        self.detect_conflict(forming, state);
        self.open_server(forming, state);
        let shard = match self.env.settings.witness {
            true => self.shards.witness.keys().next().copied(),
            false => self.shards.own_group().map(Group::shard),
        };
        let (now, bus) = (self.host.node.now(), &mut self.host.node.bus);
        let digest = bus.config().admission_digest.unwrap_or_default();
        bus.set_membership(match (state, shard) {
            (State::Free, _) => Membership::Free(digest),
            (State::Starting, _) | (_, None) => Membership::Starting,
            (_, Some(shard)) => Membership::Server(shard),
        });
        bus.require_server(forming.has_rescued_keys && state == State::Free);
        let me = bus.my_id();
        let is_under_way = forming.request.is_some_and(|it| self.host.ctl.awaits(it));
        let others: Vec<NodeView> = bus.nodes().into_iter().filter(|it| !it.myself).collect();
        let (others, silent): (Vec<_>, Vec<_>) = others.into_iter().partition(answers);
        let lacks_some = others.len() + 1 < forming.places.len() || !silent.is_empty();
        let has_spare = others.len() + 1 > forming.places.len();
        let is_listed = forming.is_listed(&bus.myself());
        let seeks_itself = !is_listed && matches!(state, State::Free | State::Alone);
        let displaced = forming.displaced(&bus.myself(), &others, &silent);
        let blocks_replacement = self.blocks_replacement(&displaced, forming.places.len());
        if let Some(links) = self.env.links() {
            links.set_displaced(displaced);
        }
        // Send `MEET` to the listed nodes if some are missing. Also do so if there are too many
        // nodes, because each round resolves the listed host names, which reveals the node that is
        // not listed. Skip this during startup, because peers reject a node that cannot yet say
        // which server it belongs to.
        let greets = lacks_some || has_spare || seeks_itself || forming.is_minority;
        let compares = forming.compares_addresses(&others, now.mono_ms);
        if (greets || compares) && state != State::Starting {
            self.greet(forming, &others);
        }
        if is_under_way || now.mono_ms < forming.step_at {
            return;
        }
        self.warn_of_surplus_members(forming, now.mono_ms);
        let view = View {
            me,
            is_witness: self.env.settings.witness,
            is_listed,
            has_rescued_keys: forming.has_rescued_keys,
            surplus: forming.surplus(&others),
            state,
            has_vote: self.has_vote(),
            blocks_replacement,
            replaced: self.replaced(forming, &others, &silent, now.mono_ms),
            known: forming.count_known(&others, &silent),
            others,
            wanted: forming.places.len(),
        };
        let step = next(&view);
        let awaited = awaited(&view, &step, &self.host.node.bus, forming);
        if awaited != forming.awaited {
            forming.awaited.clone_from(&awaited);
            let executor = self.env.executor.clone();
            tokio::spawn(async move {
                // If the executor has stopped, there are no clients to notify.
                let _ = executor.run_now(AwaitServer(awaited)).await;
            });
        }
        if step == Step::Done {
            let is_clear = forming.verdict == Verdict::Clear;
            if is_clear && view.has_vote && !std::mem::replace(&mut forming.was_formed, true) {
                info!("This node is a member of its durable server");
            }
            return;
        }
        if step == Step::Wait {
            let told_at = *forming
                .told_at
                .get_or_insert(now.mono_ms + WAIT_LOG_DELAY_MS);
            if now.mono_ms >= told_at && state != State::Starting {
                forming.told_at = Some(now.mono_ms + WAIT_LOG_INTERVAL_MS);
                info!(
                    "{}",
                    waits_for(&view, &self.host.node.bus.myself(), forming)
                );
            }
            return;
        }
        forming.step_at = now.mono_ms + PAUSE_MS;
        let (request, what) = match step {
            Step::Done | Step::Wait => return,
            Step::HandOver => return self.handover.yield_to_replacement(self.shards.own_group()),
            Step::Found => {
                let all = SlotSet::from_ranges([(0, SLOTS - 1)]);
                match own_slots(&mut self.host.node.bus, all, now) {
                    Ok(request) => (request, "Bootstrapping the durable server"),
                    Err(why) => {
                        return warn!("This node cannot bootstrap its durable server: {why}");
                    }
                }
            }
            Step::Join { shard, primary } => {
                info!("Joining the durable server of {primary}. {JOIN_ADVICE}");
                (
                    ShardRequest::Join { shard, primary },
                    "Joining the durable server",
                )
            }
            Step::Remove(node) => {
                info!("Removing node {node}: it has been replaced");
                (
                    ShardRequest::RemoveMember(node),
                    "Removing the replaced node",
                )
            }
            Step::Forget(node) => {
                // The node may already be forgotten.
                let _ = self.host.node.bus.forget(&node, now);
                return;
            }
        };
        forming.request = self.host.ctl.ask_silently(self.shards, request, what);
    }

    fn has_vote(&self) -> bool {
        let group = self.shards.server_group();
        group.is_some_and(|group| group.status().all_voters().any(|it| it.node == group.me()))
    }

    /// Decides whether this node may serve clients. It must be a voter, and either a majority of
    /// the listed nodes are voters or the server already has data, for example from running as a
    /// single node.
    ///
    /// The node must be a voter itself because operators replace the next node as soon as this one
    /// answers `PING`.
    fn open_server(&self, forming: &Forming, state: State) {
        let is_formed = match state {
            _ if forming.verdict != Verdict::Clear => false,
            State::Member if !forming.is_formed.load(Ordering::Relaxed) => {
                let status = self.shards.server_group().map(Group::status);
                let members = status.iter().flat_map(|status| &status.members);
                let voters = members.filter(|member| member.voter).count();
                self.has_vote()
                    && (self.shards.committed.has_data() || voters * 2 > forming.places.len())
            }
            State::Member | State::Starting => return,
            State::Free | State::Alone | State::Outside | State::Removed => false,
        };
        forming.is_formed.store(is_formed, Ordering::Relaxed);
    }

    /// Derives this node's membership state from its log.
    fn state(&self) -> State {
        if self.env.settings.witness {
            return match self.shards.witness.values().next() {
                None => State::Free,
                Some(group) if group.removed().get() => State::Removed,
                Some(group) if !group.is_initialized() => State::Outside,
                Some(_) => State::Member,
            };
        }

        let (Some(group), Some(truth)) = (self.shards.own_group(), self.host.node.bus.truth())
        else {
            return State::Starting;
        };
        if group.removed().get() {
            return State::Removed;
        }
        if group.is_repairing() {
            return State::Member;
        }
        if !group.is_initialized() && !group.is_being_admitted() {
            return State::Outside;
        }
        let is_current = truth.shard == group.shard();
        let has_others = group.member_names().len() > 1 || group.is_being_admitted();
        match is_current {
            _ if has_others => State::Member,
            true if !truth.slots.is_empty() => State::Member,
            true if !self.shards.leads() => State::Starting,
            // Wait for a fresh report from the executor. The last one, on which `has_data` relies,
            // may be from before the log was replayed.
            true if self.shards.committed.is_stale() => State::Starting,
            true if self.shards.committed.has_data() => State::Alone,
            true => State::Free,
            false => State::Starting,
        }
    }

    /// Sends `MEET` to the listed nodes that are not known yet, at most once per second.
    fn greet(&mut self, forming: &mut Forming, known: &[NodeView]) {
        let now = self.host.node.now();
        if forming.answering.0 != known.len() {
            forming.answering = (known.len(), now.mono_ms);
            forming.greet_at = forming.greet_at.min(now.mono_ms + PAUSE_MS);
        }
        if let Some(looking) = &mut forming.looking {
            let found = match looking.try_recv() {
                Ok(found) => found,
                Err(oneshot::error::TryRecvError::Empty) => return,
                Err(oneshot::error::TryRecvError::Closed) => Vec::new(),
            };
            forming.looking = None;
            let names = unresolved(&found);
            if !names.is_empty() && names != unresolved(&forming.found) {
                info!("Looking for the nodes in 'durable-nodes'{names}");
            }
            forming.found.clone_from(&found);
            forming.attempt += 1;
            forming.compared.1 = forming.compared.1.saturating_sub(1);
            forming.census.on_greeted(now.mono_ms);
            for (place, addresses) in found {
                let Some(ip) = addresses.get(forming.attempt % addresses.len().max(1)) else {
                    continue;
                };
                let ip = ip.to_string();
                let is_it = |node: &NodeView| node.ip == ip && node.bus_port == place.bus_port;
                // A `MEET` to another address of the same name would move the node there.
                let is_known = known.iter().any(|it| {
                    it.bus_port == place.bus_port
                        && it.ip.parse().is_ok_and(|ip| addresses.contains(&ip))
                });
                if !is_known && !is_it(&self.host.node.bus.myself()) {
                    // If there are too many handshakes in progress, the next round retries.
                    let _ = self
                        .host
                        .node
                        .bus
                        .meet(&ip, place.port, place.bus_port, now);
                }
            }
        } else if now.mono_ms >= forming.greet_at {
            let greeted_for = now.mono_ms.saturating_sub(forming.answering.1);
            let pause = match forming.is_minority || is_free(self.host.node.bus.membership()) {
                // Only a reply to this node's own `MEET` reveals a conflict. A new node is rejected
                // until the members have its list, and they do not contact it afterwards.
                true => PAUSE_MS,
                false => (greeted_for / PAUSE_PART).clamp(PAUSE_MS, PAUSE_MAX_MS),
            };
            forming.greet_at = now.mono_ms + pause;
            let (found, looking) = oneshot::channel();
            let places = forming.places.clone();
            tokio::spawn(async move {
                // The receiver is gone if the control loop has exited.
                let _ = found.send(look_up(places).await);
            });
            forming.looking = Some(looking);
        }
    }
}

/// Returns two list entries that resolve to the same node, if any.
fn named_twice(found: &Found) -> Option<(&NodePlace, &NodePlace)> {
    found
        .iter()
        .enumerate()
        .find_map(|(at, (place, addresses))| {
            let is_it = |(other, others): &&(NodePlace, Vec<IpAddr>)| {
                other.bus_port == place.bus_port && others.iter().any(|ip| addresses.contains(ip))
            };
            let (other, _) = found[..at].iter().find(is_it)?;
            Some((other, place))
        })
}

/// Describes what this node's clients are waiting for. `None` means that they are at most waiting
/// for data to load.
fn awaited(view: &View, step: &Step, bus: &Bus, forming: &Forming) -> Option<String> {
    if let Verdict::Conflict(message) = &forming.verdict {
        return Some(message.clone());
    }
    let is_formed = forming.is_formed.load(Ordering::Relaxed);
    let answering = view.others.len() + 1;
    match (view.state, step) {
        (State::Starting, _) => None,
        (State::Member, _) if answering * 2 <= view.wanted => Some(format!(
            "Waiting for the durable server: {answering} of its {} nodes respond{}",
            view.wanted,
            unresolved(&forming.found)
        )),
        (State::Member, _) if is_formed => None,
        (State::Member, _) if !view.has_vote => Some(
            "Waiting to become a voter of the durable server. If this takes long, check the \
             primary's log"
                .into(),
        ),
        (State::Member, _) => Some(
            "Waiting for the durable server: its other nodes have yet to join. If this takes \
             long, check their logs"
                .into(),
        ),
        (_, Step::Wait) => Some(waits_for(view, &bus.myself(), forming)),
        (_, Step::Join { .. }) => Some(format!("Joining the durable server. {JOIN_ADVICE}")),
        _ => None,
    }
}

/// Returns the log message that explains why the server has not formed yet.
fn waits_for(view: &View, me: &NodeView, forming: &Forming) -> String {
    if let Some((one, other)) = named_twice(&forming.found) {
        return format!(
            "Waiting for the durable server: 'durable-nodes' lists the same node twice, as {one} \
             and as {other}"
        );
    }
    if view.state == State::Removed && view.known >= view.wanted {
        return "This node was removed from its durable server, which is complete without it. Stop \
             this node if it has been replaced. It can rejoin once another member is lost"
            .into();
    }
    let answering = view.others.len() + 1;
    let is_next =
        view.state == State::Alone || view.state == State::Free && answering >= view.wanted;
    if view.state == State::Free && view.has_rescued_keys {
        return "Waiting for the durable server: this node has lost its log, and saved its keys in \
             rescued.rdb. If no node has the log, move that file away, restart, and load it with \
             'holdfast restore'"
            .into();
    }
    if is_next && !view.is_listed && !forming.found.is_empty() {
        return format!(
            "Waiting for the durable server: this node cannot bootstrap it, because \
             'durable-nodes' has no entry with its address (port {}, bus port {}). Correct the \
             list or, behind NAT, set 'cluster-announce-ip' and the announced ports{}",
            me.port,
            me.bus_port,
            unresolved(&forming.found)
        );
    }
    if answering < view.wanted {
        let is_there = |(place, addresses): &&(NodePlace, Vec<IpAddr>)| {
            let is_at = |node: &NodeView| {
                let is_ip = |ip: &IpAddr| node.ip.is_empty() || ip.to_string() == node.ip;
                node.bus_port == place.bus_port && addresses.iter().any(is_ip)
            };
            is_at(me) || view.others.iter().any(is_at)
        };
        let missing = forming.found.iter().filter(|it| !is_there(it));
        let missing: Vec<String> = missing.map(|(place, _)| place.to_string()).collect();
        // The list is empty until the names are resolved and this node knows its own address.
        let missing = match missing.is_empty() {
            true => String::new(),
            false => format!(". Missing: {}", missing.join(", ")),
        };
        return format!(
            "Waiting for the durable server: {answering} of its {} nodes respond, have the same \
             'durable-nodes', 'cluster-name' and password, and are not part of another server or a \
             cluster{missing}{}",
            view.wanted,
            unresolved(&forming.found)
        );
    }
    let member = view.others.iter().find(|it| !is_free(it.membership));
    match member {
        Some(node) => format!(
            "Waiting for the durable server: node {} at {}:{} is starting, or belonged to a \
             durable server that has no majority. If that majority is permanently lost, see \
             docs/recovery.md",
            node.id, node.ip, node.port
        ),
        None if me.witness && view.others.iter().all(|it| it.witness) => {
            "Waiting for the durable server: all its nodes are witnesses".into()
        }
        None => "Waiting for the durable server: another node is about to bootstrap it. If this \
                 takes long, check the logs of the other nodes"
            .into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_cluster_bus::{BusConfig, Now};

    fn id(n: u8) -> NodeId {
        NodeId([n; 20])
    }

    pub(super) fn ip(n: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, n])
    }

    /// Returns a node that has no slots and belongs to no server.
    pub(super) fn free(n: u8) -> NodeView {
        let (shard, now) = (ShardId([n; 20]), Now::default());
        let bus = Bus::new(BusConfig::default(), id(n), shard, 0, now);
        NodeView {
            undeclared: false,
            quorum: true,
            membership: Membership::Free([0; 20]),
            ..bus.myself()
        }
    }

    fn witness(n: u8) -> NodeView {
        NodeView {
            witness: true,
            ..free(n)
        }
    }

    fn primary(n: u8) -> NodeView {
        let node = free(n);
        NodeView {
            membership: Membership::Server(node.shard),
            slots: SlotSet::from_ranges([(0, 16383)]),
            ..node
        }
    }

    fn view(me: u8, state: State, others: Vec<NodeView>) -> View {
        View {
            me: id(me),
            is_witness: false,
            is_listed: true,
            has_rescued_keys: false,
            surplus: Vec::new(),
            state,
            known: others.len(),
            others,
            wanted: 3,
            replaced: None,
            has_vote: false,
            blocks_replacement: false,
        }
    }

    #[test]
    fn one_data_node_bootstraps_once_all_nodes_are_present() {
        let found = |me, others| next(&view(me, State::Free, others));
        assert_eq!(found(2, vec![witness(1)]), Step::Wait);
        assert_eq!(found(2, vec![witness(1), free(3)]), Step::Found);
        assert_eq!(found(3, vec![witness(1), free(2)]), Step::Wait);
        let of_witness = View {
            is_witness: true,
            ..view(1, State::Free, vec![free(2), free(3)])
        };
        assert_eq!(next(&of_witness), Step::Wait);
    }

    #[test]
    fn a_node_with_rescued_keys_joins_but_does_not_bootstrap() {
        let step = |other| {
            next(&View {
                has_rescued_keys: true,
                ..view(2, State::Free, vec![witness(1), other])
            })
        };
        assert_eq!(step(free(3)), Step::Wait);
        assert!(matches!(step(primary(3)), Step::Join { .. }));
    }

    #[test]
    fn an_unlisted_node_neither_bootstraps_nor_delays_the_others() {
        for state in [State::Free, State::Alone] {
            let mut unlisted = view(1, state, vec![free(2), free(3)]);
            unlisted.is_listed = false;
            assert_eq!(next(&unlisted), Step::Wait);
        }
        let mut listed = view(2, State::Free, vec![free(1), free(3), free(4)]);
        listed.surplus = vec![id(1)];
        assert_eq!(next(&listed), Step::Found);
    }

    /// Nodes must not bootstrap a new server while a member of an older one exists, because its
    /// data nodes may be only temporarily down and still have the data.
    #[test]
    fn no_bootstrap_while_a_member_of_an_older_server_exists() {
        let member = NodeView {
            membership: Membership::Server(ShardId([7; 20])),
            ..witness(1)
        };
        let starting = NodeView {
            membership: Membership::Starting,
            ..free(3)
        };
        for other in [member, starting] {
            let view = view(2, State::Free, vec![other, free(4)]);
            assert_eq!(next(&view), Step::Wait);
        }
        let lost = view(2, State::Outside, vec![witness(1), free(3)]);
        assert_eq!(next(&lost), Step::Wait);
    }

    #[test]
    fn detects_a_node_listed_twice() {
        let place = |host: &str, ip: [u8; 4]| {
            let place = durable_nodes::read(&format!("{host}:7")).expect("a place");
            (place[0].clone(), vec![IpAddr::from(ip)])
        };
        let mut found = vec![place("a", [10, 0, 0, 1]), place("b", [10, 0, 0, 2])];
        assert_eq!(named_twice(&found), None);
        found.push(place("c", [10, 0, 0, 1]));
        let names = named_twice(&found).map(|(a, b)| format!("{a} {b}"));
        assert_eq!(names.as_deref(), Some("a:7 c:7"));
    }

    #[test]
    fn missing_nodes_are_listed_only_if_they_are_known() {
        let mut forming = Forming::new("a:7 b:7 c:7").expect("a list");
        let alone = view(1, State::Free, Vec::new());
        assert!(waits_for(&alone, &free(1), &forming).ends_with("or a cluster"));
        forming.found = vec![(forming.places[1].clone(), vec![ip(2)])];
        assert!(waits_for(&alone, &free(1), &forming).contains("cluster. Missing: b:7"));
    }

    /// An unresponsive node must not count towards the server's size unless its address is in
    /// `durable-nodes`. Otherwise the server would look complete, and the node that should replace
    /// it would wait forever.
    #[test]
    fn unresponsive_unlisted_node_is_not_awaited() {
        let mut forming = Forming::new("a:7 b:7 c:7").expect("a list");
        let place = |at: u8| (forming.places[usize::from(at)].clone(), vec![ip(at)]);
        let found = [0, 1, 2].map(place).to_vec();
        let at = |n: u8| NodeView {
            ip: ip(n).to_string(),
            bus_port: 10_007,
            ..free(n)
        };
        let others = [at(0), at(1)];
        // The listed hosts have not been resolved yet.
        assert_eq!(forming.count_known(&others, &[at(9)]), 3);
        forming.found = found;
        assert_eq!(forming.count_known(&others, &[at(9)]), 2);
        assert_eq!(forming.count_known(&others, &[at(2)]), 3);
        assert_eq!(forming.count_known(&[at(0), at(9)], &[]), 2);
    }

    #[test]
    fn new_nodes_join_and_a_node_with_data_bootstraps() {
        let leader = primary(9);
        let join = Step::Join {
            shard: leader.shard,
            primary: leader.id,
        };
        for state in [State::Free, State::Outside, State::Removed] {
            assert_eq!(next(&view(1, state, vec![leader.clone()])), join);
        }
        // The server has all three nodes without the removed node, so that node does not rejoin.
        let complete = vec![leader.clone(), witness(2), free(3)];
        assert_eq!(next(&view(1, State::Removed, complete.clone())), Step::Wait);
        assert_eq!(next(&view(1, State::Free, complete)), join);
        let alone = view(1, State::Alone, vec![leader.clone()]);
        assert_eq!(next(&alone), Step::Found);
        assert_eq!(next(&view(1, State::Member, vec![leader])), Step::Done);
    }
}
