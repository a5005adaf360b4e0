//! Finds the IP addresses of nodes that have no `cluster-announce-ip`.
//!
//! As in Valkey, the two ends of an inbound connection are the first guess. NAT falsifies both, so
//! durable nodes prefer an address at which a connection has succeeded:
//!
//! - A node tells each peer the address that it has dialed, in a gossip entry about the receiver
//!   with the flag `MYSELF`. Earlier releases ignore gossip about themselves.
//! - In a durable server, a peer's source address replaces only an address that does not respond.

use super::{Bus, Ix, Link, flags};
use crate::api::{LinkId, Now};
use crate::wire::{GossipOut, Header, MessageType, PingBody};
use std::net::IpAddr;
use tracing::info;

/// How long a peer's address has to respond before its source address replaces it. It is counted in
/// ticks, so that a stall of this node does not count.
const MOVE_TICKS: u8 = 10;

/// Progress of learning this node's own address from incoming connections.
#[derive(Default, Debug)]
pub(super) struct AddressDiscovery {
    /// Whether this node has confirmed, since startup, the address at which peers reach it.
    is_located: bool,
    /// Until `is_located` is set: when a peer first connected to an address other than the stored
    /// one.
    elsewhere_since: Option<u64>,
    /// Whether the address is one that the network translates into a local one.
    is_translated: bool,
    /// Whether a peer has connected without translation since startup.
    is_reached_directly: bool,
}

/// Returns whether other machines could use an address.
fn is_routable(ip: &str) -> bool {
    ip.parse::<IpAddr>()
        .is_ok_and(|ip| !ip.is_loopback() && !ip.is_unspecified())
}

impl Bus {
    /// Learns this node's IP address from the local address of an inbound connection.
    pub(super) fn learn_own_address(
        &mut self,
        kind: MessageType,
        link: LinkId,
        sender: Option<Ix>,
        now: Now,
    ) {
        // In durable server mode, a `MEET` from a known node does not establish our address. Those
        // nodes repeatedly send `MEET` to every configured node, including themselves, at whatever
        // address the hostname resolves to.
        let greets_again = self.cfg.server && sender.is_some();
        let is_settled = self.own_address.is_translated && !self.my().addr.ip.is_empty();
        if is_settled || self.cfg.server && sender == Some(self.me) {
            return;
        }
        let is_told = kind == MessageType::Meet && !greets_again || self.my().addr.ip.is_empty();
        let may_be_old = !self.own_address.is_located && sender.is_some_and(|ix| ix != self.me);
        if !self.cfg.announce_ip.is_empty() || !is_told && !may_be_old {
            return;
        }
        let Some(local) = self
            .links
            .get(&link)
            .map(|l| l.local_ip.clone())
            .filter(|ip| !ip.is_empty())
        else {
            return;
        };
        if !is_told && !self.is_found_at(&local, now) {
            return;
        }
        self.own_address.is_located = true;
        let me = self.table.node_mut(self.me);
        if me.addr.ip != local {
            info!("IP address for this node updated to {local}");
            me.addr.ip = local;
            self.save(false);
        }
    }

    /// Returns whether to adopt `local`, an address at which a known node has connected to us, as
    /// our own address.
    ///
    /// The address loaded from `nodes.conf` may be stale, and clients would be redirected to it. A
    /// different `local` does not prove that, because some nodes may use another network than
    /// clients do. It is therefore adopted only if no node connects to the stored address within
    /// one node timeout.
    fn is_found_at(&mut self, local: &str, now: Now) -> bool {
        if self.my().addr.ip == local {
            return true;
        }
        // A loopback address is useless to remote clients.
        if local.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()) {
            return false;
        }
        let since = *self.own_address.elsewhere_since.get_or_insert(now.mono_ms);
        now.since(since) > self.cfg.node_timeout_ms
    }

    /// Returns the gossip entry that tells the peer of an outbound link where it was reached.
    pub(super) fn dialed_address<'a>(&'a self, link: &'a Link, now: Now) -> Option<GossipOut<'a>> {
        let ix = link.node.filter(|_| !link.inbound)?;
        let node = self.table.node(ix);
        let is_durable = self.cfg.server || node.is_of_quorum() || node.is_witness();
        (is_durable && !node.has(flags::HANDSHAKE) && is_routable(&link.peer_ip)).then(|| {
            GossipOut {
                address: &link.peer_ip,
                // `NOADDR` keeps any other node at that address from adding the entry to its table.
                flags: flags::MYSELF | flags::NOADDR,
                ..self.gossip_about(ix, now)
            }
        })
    }

    /// Adopts the address at which a known peer has reached this node. If peers disagree, a local
    /// address wins, and otherwise the current one.
    pub(super) fn take_dialed_address(&mut self, link: LinkId, body: &PingBody<'_>) {
        let me = self.my().id;
        let mut entries = body.gossip.iter().flatten();
        let entry = entries.find(|it| it.node == me && it.flags & flags::MYSELF != 0);
        let (Some(entry), Some(link)) = (entry, self.links.get_mut(&link)) else {
            return;
        };
        if !link.inbound || !self.cfg.announce_ip.is_empty() || !is_routable(entry.address) {
            return;
        }
        entry.address.clone_into(&mut link.dialed_ip);
        let is_direct = link.dialed_ip == link.local_ip;
        self.own_address.is_reached_directly |= is_direct;
        let current = &self.table.node(self.me).addr.ip;
        let is_in_use =
            || !current.is_empty() && self.links.values().any(|it| it.dialed_ip == *current);
        let adopts = match is_direct {
            _ if self.cfg.server && self.is_dialed_by_all(entry.address) => true,
            true => self.own_address.is_translated,
            false => {
                !self.own_address.is_reached_directly && (current == entry.address || !is_in_use())
            }
        };
        if !adopts {
            return;
        }
        self.own_address.is_translated = !is_direct;
        if current != entry.address {
            info!("IP address for this node updated to {}", entry.address);
            self.table.node_mut(self.me).addr.ip = entry.address.into();
            self.save(false);
        }
    }

    fn is_dialed_by_all(&self, ip: &str) -> bool {
        let nodes = self.table.iter().map(|(_, node)| node);
        let peers = nodes.filter(|it| !it.has(flags::MYSELF | flags::HANDSHAKE));
        let mut links = peers.map(|it| self.links.get(&it.conn.inbound?));
        links.all(|link| link.is_some_and(|it| it.dialed_ip == ip))
    }

    /// Returns the address to record for a peer that announces none, and connects from `source`. If
    /// the peer may have moved, starts a test of its current address.
    pub(super) fn address_for_source(
        &mut self,
        ix: Ix,
        source: String,
        header: &Header<'_>,
        now: Now,
    ) -> String {
        let node = self.table.node_mut(ix);
        let current = node.addr.ip.clone();
        let is_comparable = !current.is_empty() && node.addr.bus_port == header.bus_port;
        if !self.cfg.server || !is_comparable || current == source {
            node.conn.move_in_ticks = None;
            node.conn.source_ip.clear();
            return source;
        }
        let is_overdue = |at| now.since(at) > self.cfg.node_timeout_ms / 2;
        let is_in_doubt =
            node.conn.source_ip != source || node.liveness.ping_sent.is_some_and(is_overdue);
        node.conn.source_ip = source;
        if is_in_doubt && node.conn.move_in_ticks.is_none() {
            node.conn.move_in_ticks = Some(MOVE_TICKS);
            match node.conn.link {
                Some(id) if self.links.get(&id).is_some_and(|it| it.up) => {
                    self.send_ping(id, MessageType::Ping, now);
                }
                // An attempt from before the peer's return may not retransmit for seconds.
                Some(id) => self.close_link(id, now),
                None => {}
            }
        }
        current
    }

    /// Moves a peer to its source address once the test of its current one has timed out.
    pub(super) fn move_if_silent(&mut self, ix: Ix, now: Now) {
        let node = self.table.node_mut(ix);
        let Some(ticks) = node.conn.move_in_ticks else {
            return;
        };
        node.conn.move_in_ticks = ticks.checked_sub(1);
        if ticks == 0 {
            let (ip, old) = (node.conn.source_ip.clone(), node.addr.clone());
            self.set_address(ix, &ip, old.port, old.tls_port, old.bus_port, now);
        }
    }
}
