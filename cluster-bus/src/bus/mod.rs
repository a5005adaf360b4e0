//! The bus as a state machine.
//!
//! # How to drive it
//!
//! 1. Tell it what happened: [`Bus::on_accepted`], [`Bus::on_connected`], [`Bus::on_disconnected`],
//!    [`Bus::on_packet`], every [`TICK_MS`] [`Bus::on_tick`]; or change something: [`Bus::meet`],
//!    [`Bus::set_self`] ….
//! 2. Then carry out [`Bus::poll_action`] until it returns `None`, in order.
//!
//! The bus does nothing by itself and knows no other time than the [`Now`] that comes with each call. Under one seed
//! and the same calls it gives the same actions.

mod claims;
mod debug;
mod disputes;
mod election;
mod failure;
mod following;
mod gossip;
mod manual;
mod membership;
mod orphans;
mod own;
mod receive;
mod rivals;
mod send;
mod tick;

use crate::api::{Action, BusConfig, LinkId, Now, OtherNode, ShardTruth, Stats};
use crate::conf::{NodesConf, OpenSlots};
use crate::node::{Ix, Node, Table};
use crate::rng::Rng;
use crate::wire::{DropReason, Membership, flags};
use holdfast_ids::{NodeId, ShardId, SlotSet};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub use debug::Hindrance;
pub use following::ReplicateError;
pub use manual::{Failover, FailoverError};
pub use membership::{ForgetError, MeetError};
pub(crate) use orphans::ReplicaHistory;
pub use own::{EpochError, SlotError};
pub use tick::TICK_MS;

/// Nodes beyond this number are not added: ten times what gossip is known to bear.
pub const NODES_MAX: usize = 16_384;

/// Handshakes at one time. An operator starts a handful; a foe that forges `MEET`s must not fill the table.
const HANDSHAKES_MAX: usize = 1024;

#[derive(Debug)]
struct Link {
    /// Whose it is; `None` for an accepted one until its first message.
    node: Option<Ix>,
    inbound: bool,
    created: u64,
    created_unix: u64,
    up: bool,
    /// The other end, as text of an address; empty if not known.
    peer_ip: String,
    /// Our end, as text of an address; empty if not known.
    local_ip: String,
    extensions: bool,
    holdfast: bool,
    /// The other node reads what a shard owns by epoch.
    reads_epochs: bool,
    /// This node has asked on it, and said of which shard it is.
    names_shard: bool,
    /// So many questions of this node (`PING`, `MEET`) have no answer yet. Answers come in their
    /// order.
    unanswered: u32,
    /// The next so many answers do not count, since this node has asked anew.
    outdated: u32,
    /// Bytes that wait to be sent, as the driver says.
    queued: u64,
    /// It was opened to the node's host name, since its last address does not answer.
    by_name: bool,
}

impl Link {
    /// This node asks. `names_shard`: it says of which shard it is.
    fn ask(&mut self, names_shard: bool) {
        if names_shard && !self.names_shard {
            self.names_shard = true;
            self.outdate();
        }
        self.unanswered = self.unanswered.saturating_add(1);
    }

    /// Only answers to later questions count from now on.
    fn outdate(&mut self) {
        self.outdated = self.unanswered;
    }

    /// An answer has come. Returns whether it counts.
    fn take_answer(&mut self) -> bool {
        let counts = self.outdated == 0;
        self.outdated = self.outdated.saturating_sub(1);
        self.unanswered = self.unanswered.saturating_sub(1);
        counts
    }
}

/// A forgotten node that goes on speaking.
#[derive(Debug)]
struct Stray {
    /// Over which link it did so last.
    link: LinkId,
    heard_at: u64,
    node: OtherNode,
}

/// What is to be done once, before the next actions are handed out.
#[derive(Default, Debug)]
struct Todo {
    save: bool,
    sync: bool,
    state: bool,
    broadcast: bool,
    view: bool,
    /// The view has changed in what no client waits for: see [`Bus::note`].
    news: bool,
    /// `nodes.conf` lacks such changes.
    unsaved: bool,
    /// Under `durability async`: a replica may be able to go on with a failover.
    failover: bool,
    /// Writes that waited for a manual failover go on.
    resume: bool,
}

/// Why the cluster is down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DownReason {
    /// A slot has no owner, and `cluster-require-full-coverage` is on.
    NotCovered,
    /// The owner of a slot has failed, and `cluster-require-full-coverage` is on.
    OwnerFailed,
    /// This node can reach a minority of the primaries only.
    Minority,
}

/// The bus. See the [module's documentation](self) for how to drive it.
#[derive(Debug)]
pub struct Bus {
    cfg: BusConfig,
    membership: Membership,
    rng: Rng,
    table: Table,
    me: Ix,
    links: BTreeMap<LinkId, Link>,
    next_link: u64,
    current_epoch: u64,
    last_vote_epoch: u64,
    health: failure::Health,
    own_address: receive::AddressDiscovery,
    forgotten: membership::Forgotten,
    members: BTreeSet<NodeId>,
    moves: own::SlotMoves,
    log: own::LogState,
    disputes: disputes::Disputes,
    /// Since its first start or the last reset: nobody disputes what it is given, whatever its epochs are.
    has_met_nobody: bool,
    lineage: rivals::Lineage,
    ticks: tick::Ticks,
    /// Under `durability async`: whose data this node copies.
    source: following::Source,
    election: election::Election,
    manual: manual::Manual,
    /// How many pauses of writes were asked for.
    pauses: u64,
    hindrances: debug::Hindrances,
    todo: Todo,
    actions: VecDeque<Action>,
    view_version: u64,
    stats: Stats,
}

impl Bus {
    /// A node that has never been in a cluster. `seed` need not be secret, only different from other nodes'.
    pub fn new(cfg: BusConfig, id: NodeId, shard: ShardId, seed: u64, now: Now) -> Bus {
        let mut table = Table::new();
        let me = table.insert(Node::new(
            id,
            shard,
            flags::MYSELF | flags::PRIMARY,
            now.mono_ms,
        ));
        let mut bus = Bus::with_table(cfg, table, me, seed, now);
        bus.has_met_nobody = true;
        bus.save(true);
        bus
    }

    /// A node that comes back with its `nodes.conf`.
    pub fn restore(cfg: BusConfig, conf: &NodesConf, seed: u64, now: Now) -> Bus {
        let (table, me) = conf.to_table(now);
        let mut bus = Bus::with_table(cfg, table, me, seed, now);
        bus.last_vote_epoch = conf.last_vote_epoch;
        bus.disputes = disputes::Disputes::with_claims(conf.taken.clone());
        bus.has_met_nobody = conf.has_met_nobody;
        bus.health.is_back = !conf.has_met_nobody;
        bus.current_epoch = conf.current_epoch.max(bus.max_epoch());
        bus.forgotten.max_epoch = bus.current_epoch;
        bus.forgotten.has_log = !bus.has_met_nobody;
        for ix in bus.table.places() {
            let node = bus.table.node_mut(ix);
            // A suspicion of this node's own, from before: it may have been the one that was cut off.
            node.set(flags::PFAIL, false);
            // Its first slots are no news.
            node.history.had_slots = node.slot_count > 0;
        }
        // Earlier builds wrote that when its shard had removed it. Nobody would ever clear it.
        bus.table.node_mut(bus.me).set(flags::FAIL, false);
        // The file had a replica in another shard than its primary. Whoever reads it is to find
        // what we say.
        let is_repaired = conf.nodes.iter().any(|node| {
            let known = node.id.and_then(|id| bus.table.lookup(&id));
            let shard = known.map(|ix| bus.table.node(ix).shard);
            node.shard.is_some() && node.shard != shard
        });
        if is_repaired {
            bus.save(true);
        }
        for (slot, node) in &conf.migrating {
            if let Some(ix) = bus.table.lookup(node) {
                bus.moves.migrating.insert(*slot, ix);
            }
        }
        for (slot, node) in &conf.importing {
            if let Some(ix) = bus.table.lookup(node) {
                bus.moves.importing.insert(*slot, ix);
            }
        }
        if !bus.cfg.quorum {
            // The last life may have ended before their keys were gone. Or the data file is older
            // than that.
            bus.moves.vacated.clone_from(&conf.vacated);
        }
        bus
    }

    fn with_table(cfg: BusConfig, table: Table, me: Ix, seed: u64, now: Now) -> Bus {
        let membership = match cfg.server {
            true => Membership::Starting,
            false => Membership::Cluster,
        };
        let mut bus = Bus {
            cfg: BusConfig::default(),
            membership,
            rng: Rng::new(seed),
            table,
            me,
            links: BTreeMap::new(),
            next_link: 1,
            current_epoch: 0,
            last_vote_epoch: 0,
            health: failure::Health::new(now),
            own_address: receive::AddressDiscovery::default(),
            forgotten: membership::Forgotten::default(),
            members: BTreeSet::new(),
            moves: own::SlotMoves::default(),
            log: own::LogState::default(),
            disputes: disputes::Disputes::default(),
            has_met_nobody: false,
            lineage: rivals::Lineage::default(),
            ticks: tick::Ticks::default(),
            source: Default::default(),
            election: Default::default(),
            manual: Default::default(),
            pauses: 0,
            hindrances: Default::default(),
            todo: Todo {
                state: true,
                view: true,
                ..Todo::default()
            },
            actions: VecDeque::new(),
            view_version: 0,
            stats: Stats::default(),
        };
        bus.reconfigure(cfg);
        bus
    }

    pub fn reconfigure(&mut self, cfg: BusConfig) {
        let me = self.table.node_mut(self.me);
        me.set(
            flags::EXTENSIONS | flags::LIGHT_PUBLISH | flags::LIGHT_MODULE,
            true,
        );
        me.set(flags::NOFAILOVER, cfg.no_failover);
        me.addr.hostname.clone_from(&cfg.hostname);
        me.announced.human_nodename.clone_from(&cfg.human_nodename);
        me.announced
            .availability_zone
            .clone_from(&cfg.availability_zone);
        me.announced.client_ipv4.clone_from(&cfg.client_ipv4);
        me.announced.client_ipv6.clone_from(&cfg.client_ipv6);
        me.announced.client_port = cfg.client_port;
        me.announced.client_tls_port = cfg.client_tls_port;
        me.addr.port = cfg.port;
        me.addr.tls_port = cfg.tls_port;
        me.addr.bus_port = cfg.bus_port;
        // One that is taken back is not told any more. Others say where they reach this node.
        if !cfg.announce_ip.is_empty() || !self.cfg.announce_ip.is_empty() {
            me.addr.ip.clone_from(&cfg.announce_ip);
        }
        me.is_holdfast = true;
        me.witness = Some(cfg.witness);
        let followed = me.is_followed();
        me.holdfast = Some(crate::wire::HoldfastInfo {
            witness: cfg.witness,
            quorum: cfg.quorum,
            removed: me.is_removed(),
            followed,
            sentinel_port: cfg.sentinel_port,
        });
        if !cfg.server {
            let named = cfg.admission_digest.map(Membership::NamedCluster);
            self.membership = named.unwrap_or(Membership::Cluster);
        }
        self.cfg = cfg;
        self.save(false);
        self.todo.state = true;
    }

    /// The next thing to do; `None` when all is done. Call it after every event until then.
    pub fn poll_action(&mut self, now: Now) -> Option<Action> {
        self.settle(now);
        let action = self.actions.pop_front()?;
        Some(action)
    }

    /// Turns what has been noted into actions. What must be on disk first goes in front of what is waiting.
    fn settle(&mut self, now: Now) {
        let is_met = |(ix, node): (Ix, &Node)| ix != self.me && !node.has(flags::HANDSHAKE);
        self.has_met_nobody = self.has_met_nobody && !self.table.iter().any(is_met);
        self.introduce(now);
        if std::mem::take(&mut self.todo.state) {
            self.update_state(now);
        }
        if std::mem::take(&mut self.todo.failover) {
            self.pursue_failover(now);
            if std::mem::take(&mut self.todo.state) {
                self.update_state(now);
            }
        }
        self.tell_source();
        if self.todo.sync {
            self.todo.sync = false;
            self.todo.save = false;
            self.todo.unsaved = false;
            let text = self.conf_text(now);
            self.actions
                .push_front(Action::Persist { text, sync: true });
        }
        if std::mem::take(&mut self.todo.broadcast) {
            self.broadcast_pong(now);
        }
        if std::mem::take(&mut self.todo.view) {
            self.view_version += 1;
            self.actions.push_back(Action::ViewChanged);
        }
        // Behind the news of this node's role: what waited must not be executed by a replica.
        if std::mem::take(&mut self.todo.resume) {
            self.actions.push_back(Action::ResumeWrites);
        }
    }

    /// Notes that `nodes.conf` has changed: written at the next tick, or with `sync` before anything else leaves.
    fn save(&mut self, sync: bool) {
        if let Some(leader) = self.my_leader() {
            self.moves.vacated.subtract(&self.table.node(leader).slots);
        }
        self.todo.save = true;
        self.todo.sync |= sync;
        self.todo.view = true;
    }

    /// Notes a change that clients need not hear of at once: of a node without slots, of names. While
    /// a large cluster forms there are many. They are shown with the next tick, or when
    /// [`Bus::show_news`] asks for them, and are written once a second at most.
    fn note(&mut self) {
        self.todo.news = true;
        self.todo.unsaved = true;
    }

    /// Whoever asks next is to know all that this node has heard. Returns whether there is anything
    /// that was not shown yet.
    pub fn show_news(&mut self) -> bool {
        let is_news = std::mem::take(&mut self.todo.news);
        self.todo.view |= is_news;
        is_news
    }

    /// Notes a change of nodes or slots that the state of the cluster may depend on.
    fn changed(&mut self, sync: bool) {
        self.save(sync);
        self.todo.state = true;
    }

    /// `nodes.conf` could not be written: has it written with the next tick.
    pub fn save_again(&mut self) {
        self.todo.save = true;
    }

    fn conf_text(&self, now: Now) -> String {
        crate::conf::text(self, now)
    }

    /// The whole of `nodes.conf` as it is now: to be written and synced by the caller. That may
    /// fail, so what is to be saved in any case comes as an [`Action::Persist`] all the same.
    pub fn nodes_conf(&self, now: Now) -> String {
        self.conf_text(now)
    }

    /// A connection was accepted. Both addresses are text without a port, empty if not known.
    pub fn on_accepted(&mut self, peer_ip: &str, local_ip: &str, now: Now) -> LinkId {
        let id = self.new_link(None, now);
        if let Some(link) = self.links.get_mut(&id) {
            link.inbound = true;
            link.up = true;
            link.peer_ip = peer_ip.into();
            link.local_ip = local_ip.into();
        }
        id
    }

    fn new_link(&mut self, node: Option<Ix>, now: Now) -> LinkId {
        let id = LinkId(self.next_link);
        self.next_link += 1;
        let link = Link {
            node,
            inbound: false,
            created: now.mono_ms,
            created_unix: now.unix_ms,
            up: false,
            peer_ip: String::new(),
            local_ip: String::new(),
            extensions: false,
            holdfast: false,
            reads_epochs: false,
            names_shard: false,
            unanswered: 0,
            outdated: 0,
            queued: 0,
            by_name: false,
        };
        self.links.insert(id, link);
        id
    }

    /// A connection that [`Action::Connect`] asked for stands. Both addresses are text without a port.
    pub fn on_connected(&mut self, id: LinkId, peer_ip: &str, local_ip: &str, now: Now) {
        let Some(link) = self.links.get_mut(&id) else {
            return;
        };
        link.up = true;
        link.peer_ip = peer_ip.into();
        link.local_ip = local_ip.into();
        let Some(ix) = link.node else { return };
        // A ping at once, so that the time in which no link stood is not counted as silence.
        let meet = self.table.node(ix).has(flags::MEET);
        let kind = if meet {
            crate::wire::MessageType::Meet
        } else {
            crate::wire::MessageType::Ping
        };
        self.send_ping(id, kind, now);
    }

    /// A connection ended, or could not be opened.
    pub fn on_disconnected(&mut self, id: LinkId, now: Now) {
        let Some(link) = self.links.get(&id) else {
            return;
        };
        // A connection that was refused counts as a ping without an answer: silence must be noticed.
        if let (false, Some(ix)) = (link.inbound, link.node) {
            let (up, by_name) = (link.up, link.by_name);
            let node = self.table.node_mut(ix);
            node.liveness.await_answer(now);
            // Address and name are tried in turns.
            node.conn.try_name = !up && !by_name;
            node.asked = true;
            if self.cfg.server && self.table.node(ix).has(flags::HANDSHAKE) {
                // It is greeted anew in a moment, if it is wanted still.
                return self.remove_node(ix, now);
            }
        }
        self.drop_link(id, now);
    }

    /// Whether the other end of a link is a node that this one knows by its name.
    pub fn is_of_known_node(&self, id: LinkId) -> bool {
        let node = self.links.get(&id).and_then(|link| link.node);
        node.is_some_and(|ix| !self.table.node(ix).has(flags::HANDSHAKE))
    }

    /// How many bytes wait to be sent on a link, for `CLUSTER LINKS` and `cluster-link-sendbuf-limit`.
    pub fn on_send_queue(&mut self, id: LinkId, bytes: u64) {
        if let Some(link) = self.links.get_mut(&id) {
            link.queued = bytes;
        }
    }

    /// Counts bytes that were not even a message: the driver closes such a connection.
    pub fn count_dropped(&mut self, reason: DropReason) {
        self.stats.dropped[reason.index()] += 1;
    }

    /// Forgets a link without closing it.
    fn drop_link(&mut self, id: LinkId, now: Now) {
        let Some(link) = self.links.remove(&id) else {
            return;
        };
        let Some(ix) = link.node else { return };
        let node = self.table.node_mut(ix);
        if node.conn.link == Some(id) {
            node.conn.link = None;
        }
        if node.conn.inbound == Some(id) {
            node.conn.inbound = None;
            node.conn.inbound_freed = now.mono_ms;
        }
    }

    /// Forgets a link and has it closed.
    fn close_link(&mut self, id: LinkId, now: Now) {
        if self.links.contains_key(&id) {
            self.drop_link(id, now);
            self.actions.push_back(Action::Close { link: id });
        }
    }

    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Begins to count anew.
    pub fn reset_stats(&mut self) {
        self.stats = Stats::default();
    }

    pub fn config(&self) -> &BusConfig {
        &self.cfg
    }

    /// Sets this node's replication offset, in bytes, as headers carry it.
    pub fn set_offset(&mut self, offset: u64) {
        let me = self.table.node_mut(self.me);
        // Whether it is zero decides whether a replica is shown to clients.
        let is_news = (me.offset == 0) != (offset == 0);
        me.offset = offset;
        self.todo.view |= is_news;
        // With the next ping some nodes would hear of it after half a node time-out.
        self.todo.broadcast |= is_news && self.cfg.quorum;
    }

    /// The greatest config epoch that is known.
    fn max_epoch(&self) -> u64 {
        self.table
            .iter()
            .map(|(_, node)| node.config_epoch)
            .max()
            .unwrap_or(0)
            .max(self.current_epoch)
    }

    fn my(&self) -> &Node {
        self.table.node(self.me)
    }

    /// What the log calls a node beside its id: the name that an operator has given it, or its address.
    fn human_name(&self, ix: Ix) -> String {
        let node = self.table.node(ix);
        if !node.announced.human_nodename.is_empty() {
            return node.announced.human_nodename.clone();
        }
        let (port, _) = self.ordered_ports(node.addr.port, node.addr.tls_port);
        match node.addr.ip.contains(':') {
            true => format!("[{}]:{port}", node.addr.ip),
            false => format!("{}:{port}", node.addr.ip),
        }
    }

    /// A node in the log: its id, and its name for people.
    fn titled(&self, ix: Ix) -> String {
        format!("{} ({})", self.table.node(ix).id, self.human_name(ix))
    }

    pub(crate) fn version(&self) -> u64 {
        self.view_version
    }

    pub(crate) fn shard_truth(&self) -> Option<&ShardTruth> {
        self.log.truth.as_ref()
    }

    pub(crate) fn table(&self) -> &Table {
        &self.table
    }

    pub(crate) fn has_member(&self, node: &NodeId) -> bool {
        self.members.contains(node)
    }

    pub(crate) fn me_ix(&self) -> Ix {
        self.me
    }

    pub(crate) fn open_slots(&self) -> (&BTreeMap<u16, Ix>, &BTreeMap<u16, Ix>) {
        (&self.moves.migrating, &self.moves.importing)
    }

    pub(crate) fn open_in_log(&self) -> &OpenSlots {
        &self.moves.open_in_log
    }

    pub(crate) fn vacated(&self) -> &SlotSet {
        &self.moves.vacated
    }

    pub(crate) fn has_met_nobody(&self) -> bool {
        self.has_met_nobody
    }

    pub(crate) fn epochs(&self) -> (u64, u64) {
        (self.current_epoch, self.last_vote_epoch)
    }

    /// Whether a link of ours to the node stands.
    pub(crate) fn is_linked(&self, node: &Node) -> bool {
        node.conn
            .link
            .and_then(|link| self.links.get(&link))
            .is_some_and(|link| link.up)
    }

    pub(crate) fn link_facts(&self, id: LinkId) -> Option<(bool, u64, u64)> {
        self.links
            .get(&id)
            .map(|link| (link.inbound, link.created_unix, link.queued))
    }
}
