//! Peer links, over which the nodes of a durable server share information about their clients.
//!
//! Each node dials every other node and sends [`Kind::Watch`]. The other node then streams its
//! subscriber counts, its `INFO keyspace` lines if it is the primary, and on request its `MONITOR`
//! lines. Commands read the local copy of this data and never wait for a peer. The copy is
//! discarded with the link, so the subscribers of a lost node are not counted. Nodes of earlier
//! versions ignore these frames.
//!
//! A node writes to its links before it writes to its clients. A new count is therefore in flight
//! before the subscriber receives its confirmation.

use super::frames::{self, Frame, Invalid, Kind, NO_CLIENT};
use super::gather::Gathers;
use super::links::{Forwarding, LINK_BYTES_MAX, dial, known_primary};
use super::messages::FIRST_PEER_LINK;
use super::proxy::attached::Proxies;
use super::proxy::feeds::Proxy;
use super::subscribers::{Counts, Feed};
use crate::connection::forwarded_client::LinkId;
use crate::core::Core;
use crate::core::routing::Routing;
use crate::pubsub::Channels;
use holdfast_ids::{NodeId, ShardRole};
use std::collections::BTreeMap;

/// Delay before a lost link is dialled again. It doubles with each failure, up to the maximum.
const REDIAL_MS_MIN: u64 = 50;
const REDIAL_MS_MAX: u64 = 500;
/// Link backlog at which `MONITOR` lines are dropped, so that they cannot crowd out subscriber
/// counts.
pub(super) const MONITOR_BYTES_MAX: u64 = LINK_BYTES_MAX / 2;

/// Another node of this server, seen from the dialling end of a link.
#[derive(Debug, Default)]
pub(super) struct Peer {
    pub link: Option<LinkId>,
    /// Earliest time of the next dial, by the monotonic clock.
    dial_at_ms: u64,
    redial_ms: u64,
    /// Whether the routing table lists the peer as failed.
    has_failed: bool,
    /// Whether the last [`Kind::Watch`] requested `MONITOR` lines. `None` if none was sent yet.
    requested: Option<bool>,
    /// Whether the peer is known to respond. Set by any frame from it, and cleared when it fails to
    /// answer a request in time.
    pub is_responsive: bool,
    /// Whether the peer accepts [published](super::published) messages on the link.
    pub takes_messages: bool,
    pub counts: Counts,
    /// The primary according to the peer's Sentinel port.
    pub announced: Option<NodeId>,
    keyspace: Option<String>,
}

/// State kept for another node that has subscribed to this node's status updates: subscriber
/// counts, `INFO keyspace` and `MONITOR` lines.
#[derive(Debug, Default)]
pub(super) struct Watcher {
    feed: Feed,
    wants_monitor: bool,
    announced: Option<NodeId>,
    /// The `INFO keyspace` lines last sent to the watcher.
    keyspace: Option<String>,
}

/// This node's outgoing links to the other nodes of its durable server, and the status data
/// received over them.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    pub(super) nodes: BTreeMap<NodeId, Peer>,
    dialled: u64,
    /// Version of the routing table that was seen last.
    routing_version: u64,
    pub(super) gathers: Gathers,
    /// The primary according to this node's Sentinel port.
    pub announced: Option<NodeId>,

    /// The proxies that use this node, in a cluster too.
    pub proxies: Proxies,
    /// Set if this executor is a proxy, whose feed links take the place of peer links.
    pub proxy: Option<Box<Proxy>>,
}

impl Peers {
    /// The subscriber counts of each other node and each proxy.
    pub fn counts(&self) -> impl Iterator<Item = &Counts> {
        let nodes = self.nodes.values().map(|peer| &peer.counts);
        nodes.chain(self.proxies.counts())
    }

    /// Returns the primary's `INFO keyspace` lines, if they are known and this node is a witness. A
    /// witness has no keys of its own to report.
    pub fn primary_keyspace(&self, core: &Core) -> Option<&str> {
        let routing = core.shard.routing.as_deref()?;
        let is_witness = routing.role == ShardRole::Witness;
        let primary = known_primary(core).filter(|_| is_witness)??;
        self.nodes.get(&primary)?.keyspace.as_deref()
    }

    /// Cancels the redial delays, because a node may have just started or joined.
    fn redial_now(&mut self) {
        for peer in self.nodes.values_mut() {
            (peer.dial_at_ms, peer.redial_ms) = (0, 0);
        }
    }

    fn by_link(&mut self, link: LinkId) -> Option<&mut Peer> {
        self.nodes.values_mut().find(|peer| peer.link == Some(link))
    }

    /// Whether `link` is a peer link that is connecting or open.
    pub(super) fn has_link(&self, link: LinkId) -> bool {
        self.nodes.values().any(|peer| peer.link == Some(link))
            || self.proxy.as_ref().is_some_and(|it| it.has_link(link))
    }

    /// Discards everything that was received over a link.
    pub(super) fn on_lost(&mut self, link: LinkId, now_ms: u64) {
        self.gathers.stop_awaiting(link);
        self.proxy.iter_mut().for_each(|it| it.on_lost(link));
        if let Some(peer) = self.by_link(link) {
            let redial_ms = (peer.redial_ms * 2).clamp(REDIAL_MS_MIN, REDIAL_MS_MAX);
            *peer = Peer {
                dial_at_ms: now_ms + redial_ms,
                redial_ms,
                has_failed: peer.has_failed,
                ..Peer::default()
            };
        }
    }

    /// Handles a frame from a watched node.
    pub fn on_frame(
        &mut self,
        core: &mut Core,
        link: LinkId,
        frame: &Frame,
        rest: &[u8],
    ) -> Result<(), Invalid> {
        let Some(peer) = self.by_link(link) else {
            return Ok(());
        };
        (peer.is_responsive, peer.redial_ms) = (true, 0);
        match frame.kind {
            Some(Kind::Watch) => peer.takes_messages = frames::number(rest) == 1,
            Some(Kind::Subscribers) => {
                peer.counts.charge_to(&core.budget.buffers);
                peer.counts.apply(rest)?;
                peer.counts.check_room(core)?;
            }
            Some(Kind::Keyspace) => peer.keyspace = Some(String::from_utf8_lossy(rest).into()),
            Some(Kind::Announced) => peer.announced = rest.first_chunk().copied().map(NodeId),
            Some(Kind::Monitored) => core.show_monitor_line(rest.to_vec()),
            Some(Kind::Response) => self.gathers.on_response(link, frame.session, rest)?,
            _ => {}
        }
        Ok(())
    }
}

/// Returns the other nodes of the durable server. Witnesses (voters without data) must be added
/// separately, because the routing table does not list them as part of this shard.
fn members(routing: &Routing) -> impl Iterator<Item = NodeId> {
    let all = routing.endpoints().iter().chain(&routing.witnesses);
    all.map(|it| it.node).filter(|node| *node != routing.me)
}

impl Forwarding {
    /// Returns the lines of `INFO keyspace`, without the heading.
    pub(super) fn keyspace_lines(&self, core: &Core) -> String {
        if let Some(lines) = self.peers.primary_keyspace(core) {
            return lines.into();
        }
        let mut lines = String::new();
        core.write_keyspace(&mut lines);
        lines
    }

    /// Keeps a link to each other node of the server.
    pub(crate) fn maintain_peers(&mut self, core: &Core) {
        let (Some(routing), None) = (core.shard.routing.as_deref(), self.proxy()) else {
            return;
        };
        let now_ms = core.now.mono_ms();
        if std::mem::replace(&mut self.peers.routing_version, routing.version) != routing.version {
            self.peers.redial_now();
        }
        let mut stale = Vec::new();
        self.peers.nodes.retain(|node, peer| {
            let is_member = members(routing).any(|it| it == *node);
            // Close the link to a peer that has just failed, because a frozen process keeps its
            // connection open. A new link opens only once the process runs again.
            let had_failed = std::mem::replace(&mut peer.has_failed, routing.failed.contains(node));
            if !is_member || peer.has_failed && !had_failed {
                stale.extend(peer.link);
            }
            is_member
        });
        for link in stale {
            self.hang_up(link);
            self.peers.on_lost(link, now_ms);
        }
        if self.links.is_none() {
            return;
        }
        let wants_monitor = core.observer.has_own_monitors();
        for node in members(routing) {
            let peer = self.peers.nodes.entry(node).or_default();
            if peer.link.is_none() && now_ms >= peer.dial_at_ms {
                let link = FIRST_PEER_LINK + self.peers.dialled;
                self.peers.dialled += 1;
                peer.link = Some(LinkId::Dialled(link));
                dial(&self.links, link, node);
            }
            if peer.requested != Some(wants_monitor)
                && let Some(port) = peer.link.and_then(|link| self.ports.get_mut(&link))
            {
                peer.requested = Some(wants_monitor);
                frames::put_number(&mut port.out, Kind::Watch, NO_CLIENT, wants_monitor.into());
            }
        }
    }

    /// Handles a `Watch` frame, with which another node subscribes to this node's status updates or
    /// changes whether it wants `MONITOR` lines.
    pub(crate) fn on_watch(&mut self, link: LinkId, wants_monitor: bool) {
        let Some(port) = self.ports.get_mut(&link) else {
            return;
        };
        if port.watcher.is_none() {
            frames::put_number(&mut port.out, Kind::Watch, NO_CLIENT, 1);
            self.peers.redial_now();
        }
        port.watcher.get_or_insert_default().wants_monitor = wants_monitor;
    }

    /// Sends changed subscriber counts, `INFO keyspace` and `MONITOR` lines to the nodes that have
    /// subscribed to them. `keyspace` is the current `INFO keyspace` text.
    pub(crate) fn feed_watchers(
        &mut self,
        core: &Core,
        channels: &mut Channels,
        keyspace: Option<&str>,
        lines: &[Vec<u8>],
    ) {
        if core.settings.is_proxy {
            return;
        }
        let is_watched = self.ports.active().any(|it| it.watcher.is_some());
        let changed = channels.take_changed(is_watched, || {
            core.host.memory_room() as usize / self.ports.len().max(1)
        });
        let mut overrun = Vec::new();
        for (link, port) in &mut self.ports {
            let has_room = port.has_room();
            let takes_lines = port.queued.get() < port.fitting(MONITOR_BYTES_MAX);
            let (out, queued) = (&mut port.out, port.queued.get());
            let Some(watcher) = &mut port.watcher else {
                continue;
            };
            if !has_room {
                // The link is full, so the other node would miss updates. Disconnect it: it
                // receives all subscriber counts again when it reconnects.
                overrun.push(*link);
                continue;
            }
            watcher.feed.send(out, queued, channels, &changed);
            if let Some(text) = keyspace.filter(|text| watcher.keyspace.as_deref() != Some(text)) {
                watcher.keyspace = Some(text.into());
                frames::put_bytes(out, Kind::Keyspace, NO_CLIENT, text.as_bytes());
            }
            if let Some(primary) = self.peers.announced
                && watcher.announced.replace(primary) != Some(primary)
            {
                frames::put_bytes(out, Kind::Announced, NO_CLIENT, &primary.0);
            }
            if watcher.wants_monitor && takes_lines {
                for line in lines {
                    frames::put_bytes(out, Kind::Monitored, NO_CLIENT, line);
                }
            }
        }
        overrun.into_iter().for_each(|link| self.hang_up(link));
    }

    /// Whether another node or a proxy wants this node's `MONITOR` lines.
    pub(super) fn is_monitored(&self) -> bool {
        let mut watchers = self.ports.active().filter_map(|it| it.watcher.as_ref());
        watchers.any(|it| it.wants_monitor) || self.peers.proxies.want_monitor()
    }

    /// Whether some node has not yet received the full initial copy of this node's subscriber
    /// counts.
    pub(super) fn has_incomplete_feed(&self) -> bool {
        let mut watchers = self.ports.active().filter_map(|it| it.watcher.as_ref());
        watchers.any(|watcher| !watcher.feed.is_complete())
    }

    /// Returns the monotonic time of the next redial or request deadline.
    pub(super) fn peers_deadline_ms(&self) -> Option<u64> {
        let unlinked = self.peers.nodes.values().filter(|it| it.link.is_none());
        let dials = unlinked.map(|peer| peer.dial_at_ms);
        let dials = dials.chain(self.proxy().map(|it| it.next_tick_ms));
        dials.chain(self.peers.gathers.deadline_ms()).min()
    }
}
