//! Forwarding links between nodes: their lifecycle and buffers, and the choice of the node that
//! gets a client's commands.

use super::arrival::Arrivals;
use super::claims::Claims;
use super::frames::{self, Kind, NO_CLIENT, Offer};
use super::messages::{Links, ToLinks};
use super::peers::{Peers, Watcher};
use super::ports::Ports;
use super::proxy::logins::ProxyLogin;
use super::published::Dropped;
use super::read_index::ReadRequests;
use super::redial::Redial;
use super::relay::LaneId;
use super::replica_reads::ReplicaReads;
use super::scripts::{LinkEpochs, Sharing};
use super::sentinel_grace::SentinelGrace;
use super::silence::Silence;
use super::subrequests;
use super::suspects::Screening;
use crate::account::{Account, Charge};
use crate::connection::ConnId;
use crate::connection::forward_queue::lane::{Lane, ReplicaUse};
use crate::connection::forwarded_client::{LinkId, Session};
use crate::core::routing::Endpoint;
use crate::core::{Core, RunState};
use crate::forwarding::link_auth::Gate;
use crate::forwarding::subrequests::Asking;
use crate::journal::JournalPos;
use crate::migration::exec::ExecMigrations;
use bytes::Bytes;
use holdfast_ids::{NodeId, ShardRole};
use holdfast_raft_log::GroupStatus;
use holdfast_shard::receipts::TicketId;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// ID of the loopback link, over which this node forwards commands to itself. It is used when this
/// node becomes the primary while a client still has forwarded commands outstanding. The client
/// keeps using it until all of them are answered.
const OWN: u64 = 0;
/// The two ends of the loopback link.
pub(crate) const OWN_ENDS: [LinkId; 2] = [LinkId::Dialled(OWN), LinkId::Accepted(OWN)];
/// Limit on a link's queued bytes. At the limit, no more commands or replies are sent over it.
pub(super) const LINK_BYTES_MAX: u64 = 64 << 20;
/// The lower limit for commands. They then wait in their connections, where they count towards the
/// budget for waiting work and can still be dropped.
const COMMAND_BACKLOG_BYTES_MAX: u64 = 8 << 20;
/// A link queues this many bytes of replies however short memory is.
const REPLY_BACKLOG_BYTES_MIN: u64 = 512 << 10;

/// Minimum delay before redialling a link that was closed, lost or failed to connect.
const REDIAL_MS: u64 = 50;
/// Delay before redialling a node that refused the link.
const REFUSED_MS: u64 = 1000;
/// Poll interval while waiting for link capacity or a timeout.
const POLL_MS: u64 = 2;
/// Poll interval while waiting for clients to read their replies.
const READ_POLL_MS: u64 = 20;
/// After a primary has been replaced, its link stays open this long, so that it can still report
/// which forwarded commands it has started.
const REPLACED_GRACE_MS: u64 = 100;
/// There is no such delay if a command has waited this long on a silent link, and the sessions can
/// be recovered.
const FROZEN_MS: u64 = 300;

/// An outgoing link over which client commands can be forwarded.
#[derive(Debug)]
pub(super) struct Uplink {
    pub link: LinkId,
    is_open: bool,
    pub silence: Silence,
    pub screening: Option<Screening>,
    pub offer: Offer,
    /// Version of the routing table that was last checked for the node's slots.
    table: Option<u64>,
    /// Whether the other node has owned slots at any time since the link was opened.
    had_slots: bool,
    has_slots: bool,
    /// When this node learned that the other node is no longer the primary for the commands sent
    /// over this link.
    replaced_since_ms: Option<u64>,
}

/// A node that is temporarily not dialled.
#[derive(Debug)]
struct Barred {
    until_ms: u64,
    /// Whether the node refused to accept forwarded commands.
    has_refused: bool,
}

/// Whether a node of a durable server can get commands to the primary.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum PrimaryLink {
    /// No primary has been known since startup.
    #[default]
    Unknown,
    /// A primary has been known, but never reached.
    Unreached,
    /// This node is the primary or has an open link to it.
    Open,
    /// The primary has been unknown or unreachable since this monotonic time.
    Lost { since_ms: u64 },
}

/// The buffers of a link.
#[derive(Debug, Default)]
pub(super) struct Port {
    /// The start of an incomplete frame.
    pub input: Vec<u8>,
    /// The remaining length of a frame that is discarded as it arrives.
    pub skipped: usize,
    pub input_charge: Charge,
    /// The output that precedes `out`.
    ahead: Vec<Bytes>,
    ahead_bytes: u64,
    pub out: Vec<u8>,
    /// Whether the dialling end has requested keyspace events.
    pub wants_events: bool,
    /// Whether the other end may forward any client command over this link. If not, it may only
    /// send this shard's part of a command that goes to all shards.
    pub takes_clients: bool,
    /// Whether both ends use [preludes](super::preludes).
    pub has_preludes: bool,
    /// Whether the other end is a proxy that knows both [sites](super::proxy::sites).
    pub follows_source: bool,
    /// Bytes that the driver has yet to send.
    pub queued: Account,
    /// The free memory at the end of the last turn.
    pub memory_room: Option<u64>,
    /// For how many more idle turns [`Ports`] visits this link.
    pub active_turns: u8,
    /// Forwarded clients whose replies wait for link capacity.
    pub held_up: Vec<ConnId>,
    pub scripts: Sharing,
    pub script_epochs: LinkEpochs,
    /// Set if the other node has subscribed to this node's status updates, such as subscriber
    /// counts and `MONITOR` lines.
    pub watcher: Option<Watcher>,
    /// Set if the other end is a proxy that has logged in.
    pub login: Option<Box<ProxyLogin>>,
}

impl Port {
    /// Starts a forwarding link. The answer about preludes precedes the first offer.
    fn negotiate(&mut self) {
        frames::put_number(&mut self.out, Kind::WantPreludes, NO_CLIENT, 0);
        Offer::request(&mut self.out);
    }

    /// Whether the link has capacity for more data.
    pub fn has_room(&self) -> bool {
        self.queued.get() < self.fitting(LINK_BYTES_MAX)
    }

    /// Returns how many more bytes of replies may be queued, given the current free memory. The
    /// other replies wait in their connections, where they share large values with the keyspace.
    pub fn reply_room(&self, memory_room: u64) -> usize {
        let bytes_max = (memory_room / 4).clamp(REPLY_BACKLOG_BYTES_MIN, LINK_BYTES_MAX);
        bytes_max.saturating_sub(self.backlog()) as usize
    }

    /// Lowers a limit for the backlog to what fits into memory.
    pub fn fitting(&self, bytes_max: u64) -> u64 {
        let room = self.memory_room.unwrap_or(u64::MAX);
        bytes_max.min(room.max(COMMAND_BACKLOG_BYTES_MAX))
    }

    /// Whether further commands may be queued.
    pub fn takes_commands(&self) -> bool {
        self.backlog() + self.ahead_bytes < COMMAND_BACKLOG_BYTES_MAX
    }

    /// Returns the number of unsent bytes, including those of the current turn.
    pub fn backlog(&self) -> u64 {
        self.queued.get() + self.out.len() as u64
    }

    /// Appends to the output without copying. The caller must append more to `out` afterwards.
    pub fn put_shared(&mut self, bytes: Bytes) {
        let before = std::mem::take(&mut self.out);
        self.ahead_bytes += (before.len() + bytes.len()) as u64;
        self.ahead.extend([before.into(), bytes]);
    }
}

/// A callback that returns the status of this node's shard from its log.
pub struct ShardView(Box<dyn Fn() -> Option<GroupStatus> + Send>);

impl ShardView {
    pub fn new(ask: impl Fn() -> Option<GroupStatus> + Send + 'static) -> ShardView {
        ShardView(Box::new(ask))
    }
}

impl fmt::Debug for ShardView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ShardView")
    }
}

/// The executor's forwarding state: links, and the clients whose commands travel over them.
#[derive(Debug, Default)]
pub(crate) struct Forwarding {
    /// Whether this node belongs to a durable server.
    pub(super) is_on: bool,
    pub(super) links: Option<Links>,
    /// The account for the buffers of all links.
    pub(super) buffers: Account,
    pub asking: Asking,
    pub peers: Peers,
    pub gate: Gate,
    pub replica_reads: ReplicaReads,
    pub read_requests: ReadRequests,
    /// Whether the primary has announced on the current link that it shares its scripts.
    pub(super) primary_shares_scripts: bool,
    /// Callback for the Raft status of the shard. A witness (a voter without data) needs it,
    /// because its executor has no direct access to the Raft log.
    pub(super) shard: Option<ShardView>,
    pub(super) dialled: u64,
    /// Forwarding links by destination. `None` is this node.
    pub(super) uplinks: BTreeMap<Option<NodeId>, Uplink>,
    barred: BTreeMap<NodeId, Barred>,
    redial: Redial,
    primary_link: PrimaryLink,
    pub(super) outages: super::outage::Outages,
    /// The error returned to clients while the server is not ready to serve them.
    pub(super) awaited: Option<Arc<str>>,
    /// Clients that have something to send.
    pub(super) listed: Vec<ConnId>,
    pub(super) arrivals: Arrivals,
    pub(crate) claims: Claims,
    /// The ticket that last started the history for [watches](super::watches), and where.
    pub(super) history_start: Option<(TicketId, JournalPos)>,
    /// The lanes with an open session or a recovery request, by destination and session number.
    pub(super) sessions: BTreeMap<(Option<NodeId>, Session), LaneId>,
    /// When the replies of idle sessions are next acknowledged.
    pub(super) next_acknowledgement_ms: u64,
    /// Number of sessions opened so far.
    pub(super) sessions_begun: u64,
    /// Clients that have not read their replies yet. For flow control, reply bytes are acknowledged
    /// to the primary only once the client has read them, so these clients are checked again later.
    pub(super) owing: Vec<ConnId>,
    pub(super) forwarded_clients: BTreeMap<(LinkId, Session), ConnId>,
    /// The `Unblock` requests whose commands have not blocked yet: the command's number, and
    /// whether it gets an error.
    pub unblocks: BTreeMap<(LinkId, Session), (u64, bool)>,
    /// The pings behind [suspects](super::suspects) that are still executing.
    pub(super) held_pings: BTreeSet<(LinkId, Session)>,
    pub(super) ports: Ports,
    /// Whether the forwarding links ask for keyspace events.
    pub(super) asks_for_events: bool,
    /// The routing version and primary for which no uplink is replaced.
    reviewed_uplinks: Option<(u64, Option<Option<NodeId>>)>,
    /// Data sent over the loopback links and not yet processed.
    pub(super) own: Vec<(LinkId, Bytes)>,
    pub(super) sentinel_grace: Option<SentinelGrace>,
    pub(super) dropped_messages: Dropped,
    pub(super) dropped_events: Dropped,
}

impl Forwarding {
    /// Creates the state without any links.
    pub fn new(is_on: bool, buffers: Account) -> Forwarding {
        Forwarding {
            buffers,
            is_on,
            ..Forwarding::default()
        }
    }

    /// Whether there may be forwarding work to do.
    #[inline]
    pub fn is_active(&self) -> bool {
        self.is_on
            || !self.ports.is_empty()
            || self.has_feed_links()
            || !self.uplinks.is_empty()
            || !self.listed.is_empty()
            || self.may_inherit()
            || self.claims.is_active()
            || !self.barred.is_empty()
            || self.replica_reads.is_active()
    }

    /// Whether any primary has been known since startup.
    pub fn knows_primary(&self) -> bool {
        self.primary_link != PrimaryLink::Unknown
    }

    /// Whether this node reaches the primary, or lost it so recently that commands still wait for
    /// the next one.
    pub fn reaches_primary(&self, core: &Core) -> bool {
        match self.primary_link {
            PrimaryLink::Unknown | PrimaryLink::Unreached => false,
            PrimaryLink::Open => true,
            PrimaryLink::Lost { since_ms } => {
                core.now.mono_ms().saturating_sub(since_ms) < core.settings.durability_timeout_ms
            }
        }
    }

    /// Whether this is a durable server's node or proxy whose commands no primary takes at present.
    pub(super) fn lacks_primary(&self, core: &Core) -> bool {
        let is_open = |to| {
            self.uplinks
                .get(&to)
                .is_some_and(|it| it.offer != Offer::Wait)
        };
        self.is_on && known_primary(core).is_none_or(|to| to.is_some() && !is_open(to))
    }

    /// Returns the status of this node's shard, if it belongs to a durable server.
    pub fn shard(&self) -> Option<GroupStatus> {
        self.shard.as_ref().and_then(|shard| (shard.0)())
    }

    /// Returns the number of forwarded clients.
    pub fn forwarded_clients(&self) -> usize {
        self.forwarded_clients.len()
    }

    /// Returns the output buffer of an open link.
    pub(super) fn out(&mut self, link: LinkId) -> Option<&mut Vec<u8>> {
        Some(&mut self.ports.get_mut(&link)?.out)
    }

    /// Returns the output buffer of the open link to a node.
    pub(super) fn uplink_out(&mut self, to: Option<NodeId>) -> Option<&mut Vec<u8>> {
        Some(&mut self.uplink_buffers(to)?.out)
    }

    /// Returns the buffers of the open link to a node.
    pub(super) fn uplink_buffers(&mut self, to: Option<NodeId>) -> Option<&mut Port> {
        let uplink = self.uplinks.get(&to).filter(|uplink| uplink.is_open)?;
        self.ports.get_mut(&uplink.link)
    }

    /// Whether a node has refused to accept forwarded commands.
    pub(crate) fn is_refused_by(&self, node: &NodeId) -> bool {
        self.barred.get(node).is_some_and(|it| it.has_refused)
    }

    /// Returns whether there is an open link to a node with capacity for more data. If there is no
    /// link, dials one unless a redial delay is pending.
    pub(super) fn reaches(&mut self, to: Option<NodeId>) -> bool {
        if !self.uplinks.contains_key(&to)
            && to.is_none_or(|node| !self.barred.contains_key(&node))
            && let Some(uplink) = self.connect(to)
        {
            self.uplinks.insert(to, uplink);
            self.reviewed_uplinks = None;
        }
        let uplink = self.uplinks.get(&to).filter(|uplink| uplink.is_open);
        let port = uplink.and_then(|uplink| self.ports.get(&uplink.link));
        port.is_some_and(Port::has_room)
    }

    /// Returns how a node treats new sessions, or `Wait` if nothing can be sent to it now. Dials the
    /// node if necessary.
    pub(super) fn offer_of(&mut self, to: Option<NodeId>) -> Offer {
        match self.reaches(to) {
            true => self.uplinks[&to].offer,
            false => Offer::Wait,
        }
    }

    pub(super) fn on_offer(&mut self, from: Option<NodeId>, offer: Offer) {
        if let Some(uplink) = self.uplinks.get_mut(&from) {
            uplink.offer = offer;
        }
    }

    fn connect(&mut self, to: Option<NodeId>) -> Option<Uplink> {
        let link = match to {
            Some(node) => {
                self.dialled += 1;
                dial(&self.links, self.dialled, node)?
            }
            None => {
                self.open(LinkId::Accepted(OWN), true);
                self.ports.get_or_open(LinkId::Dialled(OWN)).negotiate();
                LinkId::Dialled(OWN)
            }
        };
        Some(Uplink {
            link,
            is_open: to.is_none(),
            silence: Silence::default(),
            screening: None,
            offer: Offer::Wait,
            table: None,
            had_slots: false,
            has_slots: false,
            replaced_since_ms: None,
        })
    }

    /// Returns the destination of `link`, if it is a forwarding link.
    pub(crate) fn end_of(&self, link: LinkId) -> Option<Option<NodeId>> {
        let mut uplinks = self.uplinks.iter();
        uplinks.find_map(|(to, uplink)| (uplink.link == link).then_some(*to))
    }

    /// Returns the node to which `link` leads, if it is a forwarding link that has not opened.
    pub(super) fn dialling(&self, link: LinkId) -> Option<NodeId> {
        self.end_of(link).filter(|to| !self.uplinks[to].is_open)?
    }

    /// Whether a lane has a session with a node, or awaits its answer to a recovery request.
    pub(super) fn has_sessions(&self, to: Option<NodeId>) -> bool {
        self.sessions.range(sessions_of(to)).next().is_some()
    }

    /// Like [`Self::has_sessions`], without those that only read at a replica.
    pub(super) fn has_primary_sessions(&self, core: &Core, to: Option<NodeId>) -> bool {
        let mut lanes = self.sessions.range(sessions_of(to));
        lanes.any(|(_, at)| at.get(core).is_none_or(|it| !it.replica.is_at_replica()))
    }

    /// Whether a link is open.
    pub(crate) fn has_port(&self, link: LinkId) -> bool {
        self.ports.contains_key(&link)
    }

    pub(crate) fn hang_up(&mut self, link: LinkId) {
        self.ports.remove(&link);
        if let Some(links) = &self.links {
            // If the link driver has stopped, the link is closed anyway.
            let _ = links.send(ToLinks::Close { link });
        }
    }

    /// Passes all buffered output to the link driver or the loopback queue.
    pub(crate) fn send(&mut self) {
        self.ports.end_turn(|link, port| {
            port.ahead_bytes = 0;
            let capacity = port.out.capacity();
            let mut last = Bytes::from(std::mem::take(&mut port.out));
            let other_end = match link {
                LinkId::Dialled(own @ (OWN | subrequests::OWN)) => Some(LinkId::Accepted(*own)),
                LinkId::Accepted(own @ (OWN | subrequests::OWN)) => Some(LinkId::Dialled(*own)),
                _ => None,
            };
            if other_end.is_none() {
                last = self.buffers.attach(last, capacity);
            }
            for bytes in std::mem::take(&mut port.ahead).into_iter().chain([last]) {
                if let Some(link) = other_end {
                    self.own.push((link, bytes));
                } else if let Some(links) = &self.links {
                    let counted = port.queued.charge(bytes.len());
                    // If the link driver has stopped, the link is lost and its clients are notified
                    // of that.
                    let _ = links.send(ToLinks::Send {
                        link: *link,
                        bytes,
                        counted,
                    });
                }
            }
        });
    }

    /// Returns the error for clients while the server is not ready to serve them.
    pub fn awaited(&self) -> Option<Arc<str>> {
        self.awaited.clone()
    }

    /// Schedules a flush for each forwarded client whose replies were waiting because its link was
    /// full, if that link has capacity again. Also tells the links how much memory is free.
    /// Returns whether there was such a client.
    pub fn wake_held_up(&mut self, core: &mut Core) -> bool {
        let mut has_woken = false;
        let room = core.host.memory_room();
        self.ports.set_memory_room(room);
        self.ports.for_each_active(|_, port| {
            port.memory_room = Some(room);
            if !port.held_up.is_empty() && port.reply_room(room) > 0 {
                // The first client may already have had a part of its reply.
                port.held_up.rotate_left(1);
                has_woken = true;
                port.held_up.drain(..).for_each(|id| core.mark_dirty(id));
            }
        });
        has_woken
    }

    /// Dials the primary of a durable server before the link is needed.
    pub fn reach_primary(&mut self, primary: Option<Option<NodeId>>, now_ms: u64) {
        self.barred.retain(|_, it| now_ms < it.until_ms);
        if !self.is_on {
            return;
        }
        let is_open = primary.is_some_and(|to| {
            // A link without capacity is still open.
            to.is_none() || self.reaches(to) || self.uplink_out(to).is_some()
        });
        self.primary_link = match self.primary_link {
            _ if is_open => PrimaryLink::Open,
            PrimaryLink::Open => PrimaryLink::Lost { since_ms: now_ms },
            PrimaryLink::Unknown if primary.is_some() => PrimaryLink::Unreached,
            unchanged => unchanged,
        };
    }

    /// Closes the link to a node. Returns whether there was one.
    pub fn remove_uplink(&mut self, core: &mut Core, to: Option<NodeId>) -> bool {
        let Some(uplink) = self.uplinks.remove(&to) else {
            return false;
        };
        match to {
            Some(node) => {
                self.hang_up(uplink.link);
                // While the routing table and the log disagree, a command can need this node again.
                let barred = Barred {
                    until_ms: redial_at_ms(false, core.now.mono_ms()),
                    has_refused: false,
                };
                self.barred.insert(node, barred);
            }
            None => OWN_ENDS.iter().for_each(|end| self.ports.remove(end)),
        }
        self.note_interest(core);
        true
    }

    /// Handles a link that has opened.
    pub fn open(&mut self, link: LinkId, takes_clients: bool) {
        if link.is_for_asking() {
            return self.open_asking(link);
        }
        let uplink = self.uplinks.values_mut().find(|uplink| uplink.link == link);
        let is_wanted = uplink.map(|uplink| uplink.is_open = true).is_some();
        let is_known = self.peers.has_link(link) || self.replica_reads.link == Some(link);
        if is_wanted || is_known || matches!(link, LinkId::Accepted(_)) {
            let mut port = Port {
                takes_clients,
                ..Port::default()
            };
            if let Some(proxy) = self.proxy() {
                proxy.start_link(&mut port.out);
            }
            if is_wanted {
                port.negotiate();
            }
            if is_wanted && self.is_on {
                (port.scripts, self.primary_shares_scripts) = (Sharing::Behind, false);
            }
            self.ports.insert(link, port);
            self.review_script_links();
        }
    }

    /// Sets the explanation in the `LOADING` error. `None` restores the default, which says that
    /// data is being loaded.
    pub fn await_server(&mut self, what: Option<&str>) {
        self.awaited = what.map(|what| format!("LOADING {what}").into());
    }

    /// Returns the monotonic time at which the forwarding state next needs to be processed.
    pub(crate) fn deadline_ms(&self, core: &Core) -> Option<u64> {
        let now_ms = core.now.mono_ms();
        if !self.own.is_empty() || self.claims.has_unscanned() {
            return Some(now_ms);
        }
        let is_replaced = |uplink: &Uplink| uplink.replaced_since_ms.is_some();
        let polls = !self.listed.is_empty()
            || self.claims.has_waiters()
            || self.reviewed_uplinks.is_none() && self.uplinks.values().any(is_replaced)
            || self.has_incomplete_feed()
            || self.ports.active().any(|it| !it.held_up.is_empty());
        let poll_ms = match (polls, !self.owing.is_empty()) {
            (true, _) => Some(now_ms + POLL_MS),
            (false, true) => Some(now_ms + READ_POLL_MS),
            (false, false) => None,
        };
        let peers_ms = self.peers_deadline_ms().map(|at| at.max(now_ms));
        let grace_ms = self
            .sentinel_grace
            .as_ref()
            .map(|it| it.until_ms.max(now_ms));
        let reads_ms = self.replica_reads.deadline_ms().map(|at| at.max(now_ms));
        [poll_ms, peers_ms, grace_ms, reads_ms]
            .into_iter()
            .flatten()
            .min()
    }

    /// Whether the loopback links have unprocessed data.
    #[cfg(test)]
    pub(crate) fn has_loopback_data(&self) -> bool {
        !self.own.is_empty()
    }

    /// Returns the linked nodes that are no longer the right destination, because another node has
    /// become the primary or they have lost all their slots. The flag says whether this has been so
    /// for `REPLACED_GRACE_MS`.
    pub(crate) fn replaced_uplinks(
        &mut self,
        core: &Core,
        primary: Option<Option<NodeId>>,
    ) -> Vec<(Option<NodeId>, bool)> {
        let now_ms = core.now.mono_ms();
        let Some(routing) = core.shard.routing.clone() else {
            return Vec::new();
        };
        let state = (routing.version, primary);
        if self.reviewed_uplinks.replace(state) == Some(state) {
            return Vec::new();
        }
        let is_server = core.settings.mode.is_durable_server();
        let (mut ended, uses_replicas) = (Vec::new(), self.uses_replicas());
        for (to, uplink) in &mut self.uplinks {
            let Some(node) = to else { continue };
            if uplink.table != Some(routing.version) {
                uplink.table = Some(routing.version);
                uplink.has_slots = routing.has_slots(node);
                uplink.had_slots |= uplink.has_slots;
            }
            let is_ours = is_server || routing.shard.contains(node);
            let is_replaced = match is_ours {
                true => primary.is_some_and(|primary| primary != *to),
                false => uplink.had_slots && !uplink.has_slots,
            };
            let proxy = self.peers.proxy.as_deref();
            let is_replaced = is_replaced && !proxy.is_some_and(|it| it.may_recover_at(node));
            self.reviewed_uplinks.take_if(|_| is_replaced);
            // A node that reports that it is not the primary has ended its former sessions itself.
            if !is_replaced || uses_replicas && uplink.offer == Offer::Wait {
                uplink.replaced_since_ms = None;
                continue;
            }
            let since_ms = *uplink.replaced_since_ms.get_or_insert(now_ms);
            let is_unanswered = |lane: &Lane| {
                let since_ms = lane.sent_since_ms.max(uplink.silence.since_ms);
                lane.sent > 0 && !lane.commands[0].blocks && now_ms >= since_ms + FROZEN_MS
            };
            let mut lanes = self.sessions.range(sessions_of(*to));
            let is_frozen = matches!(uplink.offer, Offer::Ticket(_))
                && lanes.any(|(_, at)| at.get(core).is_some_and(is_unanswered));
            ended.push((*to, is_frozen || now_ms >= since_ms + REPLACED_GRACE_MS));
        }
        ended
    }

    /// Removes a lost link.
    pub(crate) fn lose_link(&mut self, core: &mut Core, link: LinkId, has_refused: bool) {
        self.ports.remove(&link);
        self.peers.on_lost(link, core.now.mono_ms());
        let until_ms = redial_at_ms(has_refused, core.now.mono_ms());
        self.replica_reads.on_lost(link, until_ms);
        if let Some(to) = self.end_of(link) {
            let was_open = self.uplinks.remove(&to).is_some_and(|it| it.is_open);
            if let Some(node) = to {
                let backoff_ms = self.redial.on_lost(node, was_open, core.now.mono_ms());
                let barred = Barred {
                    until_ms: until_ms.max(backoff_ms),
                    has_refused,
                };
                self.barred.insert(node, barred);
            }
        }
        self.note_interest(core);
    }
}

/// Asks the link driver to connect to a node. Returns `None` if there is no driver, which is
/// otherwise gone only when the process ends.
pub(super) fn dial(links: &Option<Links>, link: u64, node: NodeId) -> Option<LinkId> {
    links.as_ref()?.send(ToLinks::Dial { link, node }).ok()?;
    Some(LinkId::Dialled(link))
}

/// Returns the time until which a node is not dialled again, after it has refused a link or the
/// link was lost.
pub(super) fn redial_at_ms(has_refused: bool, now_ms: u64) -> u64 {
    now_ms + if has_refused { REFUSED_MS } else { REDIAL_MS }
}

/// Returns the primary that gets forwarded commands, if known. `Some(None)` is this node.
pub(crate) fn known_primary(core: &Core) -> Option<Option<NodeId>> {
    if core.leads() {
        return Some(None);
    }
    let routing = core.shard.routing.as_deref()?;
    // A witness learns of the primary only from the cluster bus.
    let listed = || {
        routing
            .owner(0)
            .filter(|_| routing.role == ShardRole::Witness)
    };
    let node = core
        .shard
        .leadership
        .other_leader()
        .or_else(|| listed().map(|owner| owner.node));
    node.filter(|node| *node != routing.me).map(Some)
}

/// Returns the primary's client endpoint, if the primary is another node.
pub(super) fn primary_of_clients(core: &Core) -> Option<&Endpoint> {
    let node = known_primary(core)??;
    let endpoint = core.shard.routing.as_deref()?.endpoint(&node)?;
    Some(endpoint).filter(|endpoint| !endpoint.is_nowhere())
}

/// Returns the node that serves `slot`, if known. `Some(None)` is this node. Without a slot,
/// returns the primary of this node's shard.
pub(crate) fn primary_of(
    core: &Core,
    migrate: &ExecMigrations,
    slot: Option<u16>,
) -> Option<Option<NodeId>> {
    let Some(slot) = slot else {
        return known_primary(core);
    };
    // Consult the Raft log first, because it learns of elections and slot moves before the routing
    // table does.
    if core.standing_to(slot).is_some_and(|it| it.owned) {
        return known_primary(core);
    }
    let routing = core.shard.routing.as_deref()?;
    let listed = routing.owner(slot)?.node;
    let gone_to = migrate.gone_to(slot).filter(|_| listed == routing.me);
    let node = gone_to.unwrap_or(listed);
    Some((node != routing.me).then_some(node))
}

/// Returns the destination of a lane's next command, if known.
pub(crate) fn next_destination(
    core: &Core,
    migrate: &ExecMigrations,
    lane: &Lane,
) -> Option<Option<NodeId>> {
    match lane.session {
        // The process could exit between the command's execution and its reply.
        _ if core.run_state() != RunState::Running => None,
        Some(opened) if lane.sent > 0 => Some(opened.to),
        _ => {
            if let ReplicaUse::At(node) = lane.replica {
                return Some(Some(node));
            }
            let primary = || primary_of(core, migrate, lane.commands.front()?.slot);
            lane.asked.or_else(primary)
        }
    }
}

/// Returns the range of map keys for all sessions of one node or link.
pub(super) fn sessions_of<T: Copy>(end: T) -> RangeInclusive<(T, Session)> {
    (end, Session(0))..=(end, Session(u64::MAX))
}
