//! The cluster bus as a sans-I/O state machine.
//!
//! # Driving the bus
//!
//! 1. Report an event ([`Bus::on_accepted`], [`Bus::on_connected`], [`Bus::on_disconnected`],
//!    [`Bus::on_packet`], or [`Bus::on_tick`] every [`TICK_MS`]), or make a change ([`Bus::meet`],
//!    [`Bus::set_self`], …).
//! 2. Call [`Bus::poll_action`] until it returns `None`, and perform the actions in order.
//!
//! The bus does no work in the background, and its only source of time is the [`Now`] passed to
//! each call. It is deterministic: the same seed and calls produce the same actions.

mod addresses;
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
mod pace;
mod receive;
mod rivals;
mod send;
mod tick;

use crate::api::{Action, BusConfig, CommittedShard, LinkId, Now, OtherNode, Stats};
use crate::conf::{NodesConf, OpenSlots};
use crate::node::{Ix, Node, Table};
use crate::rng::Rng;
use crate::wire::{DropReason, Membership, flags};
use holdfast_ids::{NodeId, ShardId, SlotSet};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub use debug::DebugFault;
pub use following::ReplicateError;
pub use manual::{Failover, FailoverError};
pub use membership::{ForgetError, MeetError};
pub(crate) use orphans::ReplicaHistory;
pub use own::{EpochError, SlotError};
pub use tick::TICK_MS;

/// Maximum number of nodes: ten times the cluster size that gossip is known to handle.
pub const NODES_MAX: usize = 16_384;

/// Maximum number of concurrent handshakes. An operator starts only a few, and forged `MEET`s must
/// not fill the table.
const HANDSHAKES_MAX: usize = 1024;

#[derive(Debug, Default)]
struct Link {
    /// The peer node; `None` for an inbound link until its first message.
    node: Option<Ix>,
    inbound: bool,
    created: u64,
    created_unix: u64,
    up: bool,
    /// The peer's IP address, as text; empty if unknown.
    peer_ip: String,
    /// The local IP address, as text; empty if unknown.
    local_ip: String,
    /// For an inbound link, the address that the peer has dialed; empty if unknown.
    dialed_ip: String,
    extensions: bool,
    holdfast: bool,
    /// Whether the peer understands the `OWNED_SLOTS` ping extension, which lists a shard's slots
    /// grouped by slot epoch.
    reads_epochs: bool,
    /// Whether a ping that includes our shard ID has been sent on this link.
    names_shard: bool,
    /// Number of outstanding `PING` and `MEET` messages. Replies arrive in order.
    unanswered: u32,
    /// Number of upcoming replies that do not count, because a newer ping has superseded their
    /// pings.
    outdated: u32,
    /// Bytes waiting to be sent, as reported by the driver.
    queued: u64,
    /// Whether the link was opened by hostname, because the node's last address is unreachable.
    by_name: bool,
}

impl Link {
    /// Records an outgoing ping. `names_shard` says whether it includes our shard ID.
    fn ask(&mut self, names_shard: bool) {
        if names_shard && !self.names_shard {
            self.names_shard = true;
            self.outdate();
        }
        self.unanswered = self.unanswered.saturating_add(1);
    }

    /// Marks all outstanding pings as superseded, so that only replies to later ones count.
    fn outdate(&mut self) {
        self.outdated = self.unanswered;
    }

    /// Records a reply. Returns `false` if its ping was superseded.
    fn take_answer(&mut self) -> bool {
        let counts = self.outdated == 0;
        self.outdated = self.outdated.saturating_sub(1);
        self.unanswered = self.unanswered.saturating_sub(1);
        counts
    }
}

/// A forgotten node that is still sending messages.
#[derive(Debug)]
struct Stray {
    /// The link on which its last message arrived.
    link: LinkId,
    heard_at: u64,
    node: OtherNode,
}

/// Deferred work, performed once before the next actions are returned.
#[derive(Default, Debug)]
struct Todo {
    save: bool,
    sync: bool,
    state: bool,
    broadcast: bool,
    notify_members: bool,
    view: bool,
    /// A non-urgent change, such as a node's name, is waiting to be published in the routing table.
    news: bool,
    /// `nodes.conf` is missing a non-urgent change.
    unsaved: bool,
    /// Under `durability async`: a failover may be able to make progress.
    failover: bool,
    /// Writes paused for a manual failover should resume.
    resume: bool,
}

/// Why the cluster is down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DownReason {
    /// A slot has no owner, and `cluster-require-full-coverage` is on. Also used while the
    /// ownership of slots that were added to this node is not settled.
    NotCovered,
    /// The owner of a slot has failed, and `cluster-require-full-coverage` is on.
    OwnerFailed,
    /// This node can reach only a minority of the primaries.
    Minority,
}

/// The cluster bus state machine. See the [module documentation](self) for how to drive it.
#[derive(Debug)]
pub struct Bus {
    cfg: BusConfig,
    membership: Membership,
    admission: membership::Admission,
    rng: Rng,
    table: Table,
    me: Ix,
    links: BTreeMap<LinkId, Link>,
    next_link: u64,
    current_epoch: u64,
    last_vote_epoch: u64,
    health: failure::Health,
    own_address: addresses::AddressDiscovery,
    forgotten: membership::Forgotten,
    members: BTreeSet<NodeId>,
    moves: own::SlotMoves,
    log: own::LogState,
    disputes: disputes::Disputes,
    /// Whether this node has completed no handshake since its first start or last reset. If so, no
    /// other node can have a competing claim to its slots, even if its epochs are nonzero.
    has_met_nobody: bool,
    lineage: rivals::Lineage,
    ticks: tick::Ticks,
    delays: pace::Delays,
    /// Under `durability async`: this node's replication source.
    source: following::Source,
    election: election::Election,
    manual: manual::Manual,
    /// Number of write pauses requested so far; also the ID of the latest one.
    pauses: u64,
    debug_faults: debug::DebugFaults,
    todo: Todo,
    actions: VecDeque<Action>,
    view_version: u64,
    stats: Stats,
}

impl Bus {
    /// Creates the bus of a node that has never been in a cluster. `seed` need not be secret, but
    /// must differ between nodes.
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

    /// Restores the bus of a restarted node from its `nodes.conf`.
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
            // Discard suspicions from before the restart: this node may have been the partitioned
            // one.
            node.set(flags::PFAIL, false);
            // Slots loaded from the file do not count as newly gained.
            node.history.had_slots = node.slot_count > 0;
        }
        // Clear our own `FAIL` flag. Earlier releases saved it in `nodes.conf` when the node was
        // removed from its shard, and no other code clears it.
        bus.table.node_mut(bus.me).set(flags::FAIL, false);
        // If the file listed a replica in a different shard than its primary, rewrite it to match
        // the repaired table.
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
            // Restore the slots that this shard has lost, so that their keys are deleted. The
            // previous process may have exited before deleting them, or the data file may predate
            // the deletion.
            bus.moves.vacated.clone_from(&conf.vacated);
            (bus.moves.added, bus.moves.added_at) = (conf.added.clone(), now.mono_ms);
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
            admission: membership::Admission::default(),
            rng: Rng::new(seed),
            table,
            me,
            links: BTreeMap::new(),
            next_link: 1,
            current_epoch: 0,
            last_vote_epoch: 0,
            health: failure::Health::new(now),
            own_address: addresses::AddressDiscovery::default(),
            forgotten: membership::Forgotten::default(),
            members: BTreeSet::new(),
            moves: own::SlotMoves::default(),
            log: own::LogState::default(),
            disputes: disputes::Disputes::default(),
            has_met_nobody: false,
            lineage: rivals::Lineage::default(),
            ticks: tick::Ticks::default(),
            delays: pace::Delays::default(),
            source: Default::default(),
            election: Default::default(),
            manual: Default::default(),
            pauses: 0,
            debug_faults: Default::default(),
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
        me.set(
            flags::NOFAILOVER,
            cfg.no_failover || self.source.is_incomplete,
        );
        me.addr.hostname.clone_from(&cfg.hostname);
        me.announced.human_nodename.clone_from(&cfg.human_nodename);
        me.announced
            .availability_zone
            .clone_from(&cfg.availability_zone);
        me.announced.client_ipv4.clone_from(&cfg.client_ipv4);
        me.announced.client_ipv6.clone_from(&cfg.client_ipv6);
        me.announced.client_port = cfg.client_port;
        me.announced.sentinel_port = cfg.sentinel_port;
        me.announced.client_tls_port = cfg.client_tls_port;
        me.addr.port = cfg.port;
        me.addr.tls_port = cfg.tls_port;
        me.addr.bus_port = cfg.bus_port;
        // Clear the address if `cluster-announce-ip` was unset. It is then learned from incoming
        // connections.
        if !cfg.announce_ip.is_empty() || !self.cfg.announce_ip.is_empty() {
            me.addr.ip.clone_from(&cfg.announce_ip);
        }
        me.is_holdfast = true;
        me.witness = Some(cfg.witness);
        let followed = me.is_followed();
        let upgrade = me.holdfast.as_ref().map(|it| it.upgrade);
        me.holdfast = Some(crate::wire::HoldfastInfo {
            witness: cfg.witness,
            quorum: cfg.quorum,
            removed: me.is_removed(),
            followed,
            sentinel_port: cfg.sentinel_port,
            upgrade: upgrade.unwrap_or_default(),
        });
        if !cfg.server {
            let named = cfg.admission_digest.map(Membership::NamedCluster);
            self.membership = named.unwrap_or(Membership::Cluster);
        }
        self.cfg = cfg;
        self.table.wake_all();
        self.save(false);
        self.todo.state = true;
    }

    /// Returns the next action to perform. After every event, call this until it returns `None`.
    pub fn poll_action(&mut self, now: Now) -> Option<Action> {
        self.settle(now);
        let action = self.actions.pop_front()?;
        Some(action)
    }

    /// Turns deferred work into actions. A synchronous save is queued ahead of all pending actions.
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
        if std::mem::take(&mut self.todo.notify_members) && !self.todo.broadcast {
            self.notify_members(now);
        }
        if std::mem::take(&mut self.todo.broadcast) {
            self.delays.announcement = None;
            self.broadcast_pong(now);
        }
        if std::mem::take(&mut self.todo.view) {
            self.view_version += 1;
            self.delays.view = self.pace_ticks();
            self.todo.news = false;
            self.actions.push_back(Action::ViewChanged);
        }
        // Resume only after the role change is published, so that a replica never executes the
        // paused writes.
        if std::mem::take(&mut self.todo.resume) {
            self.actions.push_back(Action::ResumeWrites);
        }
    }

    /// Marks `nodes.conf` as dirty. It is written on the next tick or, with `sync`, before any
    /// other action.
    fn save(&mut self, sync: bool) {
        if let Some(leader) = self.my_leader() {
            self.moves.vacated.subtract(&self.table.node(leader).slots);
        }
        self.todo.save = true;
        self.todo.sync |= sync;
        self.todo.view = true;
    }

    /// Records a non-urgent change, such as a name or a node without slots. These are frequent
    /// while a large cluster forms, so they are published on a later tick or by
    /// [`Bus::show_news`], and saved at most once per second.
    fn note(&mut self) {
        self.todo.news = true;
        self.todo.unsaved = true;
    }

    /// Publishes pending non-urgent changes, so that the next view is complete. Returns whether
    /// there were any.
    pub fn show_news(&mut self) -> bool {
        let is_news = std::mem::take(&mut self.todo.news);
        self.todo.view |= is_news;
        is_news
    }

    /// Records a change to nodes or slots that may affect the cluster state.
    fn changed(&mut self, sync: bool) {
        self.save(sync);
        self.todo.state = true;
    }

    /// Schedules another write of `nodes.conf` on the next tick, after a failed one.
    pub fn save_again(&mut self) {
        self.todo.save = true;
    }

    fn conf_text(&self, now: Now) -> String {
        crate::conf::text(self, now)
    }

    /// Returns the current contents of `nodes.conf` for the caller to write and sync. This does not
    /// mark the file as saved, because the caller's write may fail. Pending changes still produce
    /// an [`Action::Persist`].
    pub fn nodes_conf(&self, now: Now) -> String {
        self.conf_text(now)
    }

    /// Registers an accepted connection. Both addresses are IPs without a port, or empty if
    /// unknown.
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
            created: now.mono_ms,
            created_unix: now.unix_ms,
            ..Link::default()
        };
        self.links.insert(id, link);
        id
    }

    /// Reports that a connection requested by [`Action::Connect`] is established. Both addresses
    /// are IPs without a port.
    pub fn on_connected(&mut self, id: LinkId, peer_ip: &str, local_ip: &str, now: Now) {
        let Some(link) = self.links.get_mut(&id) else {
            return;
        };
        link.up = true;
        link.peer_ip = peer_ip.into();
        link.local_ip = local_ip.into();
        let Some(ix) = link.node else { return };
        // Ping immediately, so that the time without a link does not count against the node.
        let meet = self.table.node(ix).has(flags::MEET);
        let kind = if meet {
            crate::wire::MessageType::Meet
        } else {
            crate::wire::MessageType::Ping
        };
        self.send_ping(id, kind, now);
    }

    /// Reports that a connection was closed or could not be opened.
    pub fn on_disconnected(&mut self, id: LinkId, now: Now) {
        let Some(link) = self.links.get(&id) else {
            return;
        };
        // Treat a refused connection as an unanswered ping, so that failure detection starts.
        if let (false, Some(ix)) = (link.inbound, link.node) {
            let (up, by_name) = (link.up, link.by_name);
            let node = self.table.node_mut(ix);
            node.liveness.await_answer(now);
            // Alternate between the IP address and the hostname.
            node.conn.try_name = !up && !by_name;
            node.asked = true;
            if self.cfg.server && self.table.node(ix).has(flags::HANDSHAKE) {
                // Abandon the handshake instead of reconnecting. A durable server regularly sends
                // `MEET` to its configured nodes, so a new handshake starts soon if the node is
                // still needed.
                return self.remove_node(ix, now);
            }
        }
        self.drop_link(id, now);
    }

    /// Returns whether the link's peer is a known node that has completed its handshake.
    pub fn is_of_known_node(&self, id: LinkId) -> bool {
        let node = self.links.get(&id).and_then(|link| link.node);
        node.is_some_and(|ix| !self.table.node(ix).has(flags::HANDSHAKE))
    }

    /// Reports the size of a link's send queue, for `CLUSTER LINKS` and
    /// `cluster-link-sendbuf-limit`.
    pub fn on_send_queue(&mut self, id: LinkId, bytes: u64) {
        if let Some(link) = self.links.get_mut(&id) {
            link.queued = bytes;
            if let Some(ix) = link.node {
                self.table.set_idle_until(ix, 0);
            }
        }
    }

    /// Counts dropped input. The driver calls this for bytes that cannot be framed, and closes the
    /// connection.
    pub fn count_dropped(&mut self, reason: DropReason) {
        self.stats.dropped[reason.index()] += 1;
    }

    /// Removes a link without closing its connection.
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

    /// Removes a link and asks the driver to close its connection.
    fn close_link(&mut self, id: LinkId, now: Now) {
        if self.links.contains_key(&id) {
            self.drop_link(id, now);
            self.actions.push_back(Action::Close { link: id });
        }
    }

    /// Returns whether a node is known to run Holdfast.
    pub fn is_holdfast(&self, node: &NodeId) -> bool {
        self.table
            .lookup(node)
            .is_some_and(|ix| self.table.node(ix).is_holdfast)
    }

    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Resets all counters.
    pub fn reset_stats(&mut self) {
        self.stats = Stats::default();
    }

    pub fn config(&self) -> &BusConfig {
        &self.cfg
    }

    /// Sets the replication offset, in bytes, that this node advertises in message headers.
    pub fn set_offset(&mut self, offset: u64) {
        let me = self.table.node_mut(self.me);
        // Clients are shown a replica only if its offset is nonzero, so the routing table changes
        // when the offset moves to or from zero.
        let is_news = (me.offset == 0) != (offset == 0);
        me.offset = offset;
        self.todo.view |= is_news;
        // Regular pings could take half a node timeout to reach all nodes.
        if is_news && self.cfg.quorum {
            self.announce();
        }
    }

    /// Returns the greatest known epoch.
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

    /// Returns a node's name for log messages: its `cluster-announce-human-nodename`, or else its
    /// address.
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

    /// Formats a node's ID and human-readable name for log messages.
    fn log_name(&self, ix: Ix) -> String {
        format!("{} ({})", self.table.node(ix).id, self.human_name(ix))
    }

    pub(crate) fn version(&self) -> u64 {
        self.view_version
    }

    pub(crate) fn shard_truth(&self) -> Option<&CommittedShard> {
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

    pub(crate) fn added(&self) -> &SlotSet {
        &self.moves.added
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

    /// Returns whether our outbound link to `node` is established.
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
