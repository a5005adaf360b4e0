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
use crate::claim::SlotClaims;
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
    /// `None`: the cluster is ok.
    down: Option<DownReason>,
    safe_to_vote: bool,
    size: usize,
    started: u64,
    /// It was in a cluster before its start.
    is_back: bool,
    /// Since its start it has learned by which address others come.
    is_located: bool,
    /// Until then: since when they have come by another one than it knows.
    elsewhere_since: Option<u64>,
    minority_at: Option<u64>,
    /// The same, but for a node that did not know any primary with slots yet. Or when a silence ended:
    /// see [`Bus::end_silence`].
    cut_off_at: Option<u64>,
    /// When anybody was heard last.
    heard_at: Option<u64>,
    returned_at: Option<u64>,
    /// Forgotten nodes, and until when (monotonic milliseconds) they are not added again.
    forgotten: BTreeMap<NodeId, u64>,
    /// No node that was ever forgotten here had a greater config epoch.
    forgotten_epoch: u64,
    /// One of them may have been of a shard whose log still owns slots. Or such a shard was forgotten
    /// before this node came.
    has_forgotten_log: bool,
    members: BTreeSet<NodeId>,
    migrating: BTreeMap<u16, Ix>,
    importing: BTreeMap<u16, Ix>,
    /// Under `durability quorum`: the slots that are open by the shard's log. The other nodes may
    /// have been forgotten here.
    open_in_log: OpenSlots,
    /// Slots that their owner no longer claims: not to be spread as its own.
    not_claimed: SlotSet,
    /// Under `durability async`: slots that this node's shard has lost, and to which no key can have
    /// come since. What is left here of their keys goes by [`Bus::drop_lost_keys`].
    vacated: SlotSet,
    /// Of these, those whose keys the executor was told to delete since this node leads.
    dropped: SlotSet,
    /// Under `durability async`: slots of ours that a shard may claim, whatever its epoch is.
    granted: BTreeMap<u16, ShardId>,
    /// Under `durability async`: slots that an operator has added here, and that others may have.
    added: SlotSet,
    /// When the last of them were.
    added_at: u64,
    /// Slots that such a grant brought us, or that came by hand, until the shard that gave them
    /// says that it has them no more.
    gained: BTreeMap<u16, ShardId>,
    /// Under `durability quorum`: what the shard's log says, without `outranked`.
    truth: Option<ShardTruth>,
    /// Slots that the shard's log owns, and to which another shard has a newer claim.
    outranked: SlotSet,
    /// What our shard's log owns, as other nodes are told: see [`crate::wire::encode_owned`].
    owned: Vec<u8>,
    /// How many of its slots have been settled in a cluster.
    settled: usize,
    /// The newest claims of all shards that were heard of.
    claims: SlotClaims,
    /// How often they have changed.
    claims_version: u64,
    /// The last epoch that was drawn for slots, and the cluster's since then if only this node has
    /// raised it: then the next slots may have the same one.
    drawn: Option<(u64, u64)>,
    /// Forgotten nodes that go on speaking.
    strays: BTreeMap<NodeId, Stray>,
    /// Since its first start or the last reset: nobody disputes what it is given, whatever its epochs are.
    has_met_nobody: bool,
    /// Whoever knows that our slots were given to others has had the time to say so.
    introduced: bool,
    /// When this node led its shard for the first time since its start, under `durability quorum`.
    led_since: Option<u64>,
    lines: Vec<u64>,
    /// When another member was heard last that leads our shard with our line.
    line_served_at: Option<u64>,
    other_line: Option<NodeId>,
    rival: Option<NodeId>,
    is_outlived: bool,
    /// A leader that the log names and the table does not know yet.
    leader_wanted: Option<NodeId>,
    /// When our claim was last raised above a foreign one.
    reclaimed_at: Option<u64>,
    /// Since when no quorum has followed this node, while it leads.
    unfollowed_since: Option<u64>,
    /// All others were told so.
    told_unfollowed: bool,
    /// What [`Bus::is_well`] said at the last tick.
    was_well: bool,
    /// When the last tick was.
    ticked_at: Option<u64>,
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
    iteration: u64,
    /// Not before this tick is `nodes.conf` written for [`Bus::note`] alone.
    news_due: u64,
    suspects: usize,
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
        bus.claims = conf.taken.clone();
        bus.has_met_nobody = conf.has_met_nobody;
        bus.is_back = !conf.has_met_nobody;
        bus.current_epoch = conf.current_epoch.max(bus.max_epoch());
        bus.forgotten_epoch = bus.current_epoch;
        bus.has_forgotten_log = !bus.has_met_nobody;
        for ix in bus.table.places() {
            let node = bus.table.node_mut(ix);
            // A suspicion of this node's own, from before: it may have been the one that was cut off.
            node.set(flags::PFAIL, false);
            // Its first slots are no news.
            node.had_slots = node.slot_count > 0;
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
                bus.migrating.insert(*slot, ix);
            }
        }
        for (slot, node) in &conf.importing {
            if let Some(ix) = bus.table.lookup(node) {
                bus.importing.insert(*slot, ix);
            }
        }
        if !bus.cfg.quorum {
            // The last life may have ended before their keys were gone. Or the data file is older
            // than that.
            bus.vacated.clone_from(&conf.vacated);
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
            down: Some(DownReason::NotCovered),
            safe_to_vote: false,
            size: 1,
            started: now.mono_ms,
            is_back: false,
            is_located: false,
            elsewhere_since: None,
            minority_at: None,
            cut_off_at: None,
            heard_at: None,
            returned_at: None,
            forgotten: BTreeMap::new(),
            forgotten_epoch: 0,
            has_forgotten_log: false,
            members: BTreeSet::new(),
            migrating: BTreeMap::new(),
            importing: BTreeMap::new(),
            open_in_log: OpenSlots::new(),
            not_claimed: SlotSet::new(),
            vacated: SlotSet::new(),
            dropped: SlotSet::new(),
            granted: BTreeMap::new(),
            added: SlotSet::new(),
            added_at: 0,
            gained: BTreeMap::new(),
            truth: None,
            outranked: SlotSet::new(),
            owned: Vec::new(),
            settled: 0,
            claims: SlotClaims::default(),
            claims_version: 0,
            drawn: None,
            strays: BTreeMap::new(),
            has_met_nobody: false,
            introduced: false,
            led_since: None,
            lines: Vec::new(),
            line_served_at: None,
            other_line: None,
            rival: None,
            is_outlived: false,
            leader_wanted: None,
            reclaimed_at: None,
            unfollowed_since: None,
            told_unfollowed: false,
            was_well: false,
            ticked_at: None,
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
            iteration: 0,
            news_due: 0,
            suspects: 0,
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
        me.hostname.clone_from(&cfg.hostname);
        me.human_nodename.clone_from(&cfg.human_nodename);
        me.availability_zone.clone_from(&cfg.availability_zone);
        me.client_ipv4.clone_from(&cfg.client_ipv4);
        me.client_ipv6.clone_from(&cfg.client_ipv6);
        me.client_port = cfg.client_port;
        me.client_tls_port = cfg.client_tls_port;
        me.port = cfg.port;
        me.tls_port = cfg.tls_port;
        me.bus_port = cfg.bus_port;
        // One that is taken back is not told any more. Others say where they reach this node.
        if !cfg.announce_ip.is_empty() || !self.cfg.announce_ip.is_empty() {
            me.ip.clone_from(&cfg.announce_ip);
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
            self.vacated.subtract(&self.table.node(leader).slots);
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
            node.await_answer(now);
            // Address and name are tried in turns.
            node.try_name = !up && !by_name;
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
        if node.link == Some(id) {
            node.link = None;
        }
        if node.inbound == Some(id) {
            node.inbound = None;
            node.inbound_freed = now.mono_ms;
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
        if !node.human_nodename.is_empty() {
            return node.human_nodename.clone();
        }
        let (port, _) = self.ordered_ports(node.port, node.tls_port);
        match node.ip.contains(':') {
            true => format!("[{}]:{port}", node.ip),
            false => format!("{}:{port}", node.ip),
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
        self.truth.as_ref()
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
        (&self.migrating, &self.importing)
    }

    pub(crate) fn open_in_log(&self) -> &OpenSlots {
        &self.open_in_log
    }

    pub(crate) fn vacated(&self) -> &SlotSet {
        &self.vacated
    }

    pub(crate) fn has_met_nobody(&self) -> bool {
        self.has_met_nobody
    }

    pub(crate) fn epochs(&self) -> (u64, u64) {
        (self.current_epoch, self.last_vote_epoch)
    }

    /// Whether a link of ours to the node stands.
    pub(crate) fn is_linked(&self, node: &Node) -> bool {
        node.link
            .and_then(|link| self.links.get(&link))
            .is_some_and(|link| link.up)
    }

    pub(crate) fn link_facts(&self, id: LinkId) -> Option<(bool, u64, u64)> {
        self.links
            .get(&id)
            .map(|link| (link.inbound, link.created_unix, link.queued))
    }
}
