//! Cluster membership: `CLUSTER MEET`, `FORGET` and `RESET`.

use super::{Bus, HANDSHAKES_MAX, Ix, NODES_MAX, Stray, flags};
use crate::api::{Action, LinkId, Now};
use crate::node::Node;
use crate::wire::{DropReason, Header, Membership, MessageType, PingBody};
use holdfast_ids::{NodeId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use tracing::{info, warn};

/// Error returned by `CLUSTER MEET`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MeetError {
    /// The address is not a valid IP address.
    BadAddress,
    /// The limit on nodes or on concurrent handshakes has been reached.
    Full,
    /// The given node of this shard is still configured for durable server mode, in which the shard
    /// appears standalone and cannot join a cluster.
    Server(NodeId),
}

/// Error returned by `CLUSTER FORGET`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ForgetError {
    /// The node is unknown and was not recently forgotten.
    Unknown,
    /// The target is this node.
    Myself,
    /// The target is this node's primary.
    MyPrimary,
}

/// What the bus remembers about nodes that `CLUSTER FORGET` removed.
#[derive(Default, Debug)]
pub(super) struct Forgotten {
    /// The blacklist: forgotten nodes, each with its expiry time in monotonic milliseconds.
    pub(super) until: BTreeMap<NodeId, u64>,
    /// Upper bound on the config epochs of all nodes that this node has forgotten.
    pub(super) max_epoch: u64,
    /// Whether some forgotten node may have belonged to a Raft-replicated shard. Such a shard could
    /// return and claim its slots again. Also set if nodes could have been forgotten before this
    /// node joined the cluster.
    pub(super) has_log: bool,
    /// Forgotten nodes that are still sending messages.
    pub(super) strays: BTreeMap<NodeId, Stray>,
}

impl Forgotten {
    /// Removes expired blacklist entries, and the corresponding entries of `strays`.
    pub fn expire(&mut self, now: Now) {
        self.until.retain(|_, until| *until > now.mono_ms);
        self.strays.retain(|node, _| self.until.contains_key(node));
    }
}

/// The state that lets a node of a durable server detect other servers.
#[derive(Default, Debug)]
pub(super) struct Admission {
    /// Whether all unknown nodes are rejected.
    is_suspended: bool,
    /// Whether unknown nodes that belong to no server are rejected.
    needs_server: bool,
    /// The membership in the latest handshake reply from each IP address and bus port.
    replies: BTreeMap<(String, u16), Membership>,
}

impl Bus {
    /// Implements `CLUSTER MEET`: starts a handshake with the given address, unless one is already
    /// in progress.
    pub fn meet(&mut self, ip: &str, port: u16, bus_port: u16, now: Now) -> Result<(), MeetError> {
        let ip = ip
            .parse::<IpAddr>()
            .map_err(|_| MeetError::BadAddress)?
            .to_string();
        if self.membership.is_cluster()
            && let Some(node) = self.server_node()
        {
            return Err(MeetError::Server(node.id));
        }
        // `port` is the TLS or plain port, matching the bus. The node reports the other one itself.
        let (port, tls_port) = self.ordered_ports(port, 0);
        if self.handshake_with(&ip, (port, tls_port), bus_port) {
            return Ok(());
        }
        self.add_handshake(ip, port, tls_port, bus_port, flags::MEET, now)
            .map(drop)
            .ok_or(MeetError::Full)
    }

    /// Sets which group this node advertises that it belongs to, which determines the nodes that it
    /// accepts. Ignored unless this node is part of a durable server (a Raft-replicated shard that
    /// appears standalone).
    pub fn set_membership(&mut self, membership: Membership) {
        if self.cfg.server {
            self.membership = membership;
        }
    }

    pub fn membership(&self) -> Membership {
        self.membership
    }

    /// Sets whether this node meets only members of a durable server. The other nodes then cannot
    /// bootstrap a new one, because they wait for all listed nodes.
    pub fn require_server(&mut self, needs_server: bool) {
        self.admission.needs_server = needs_server;
    }

    /// Sets whether all unknown nodes are rejected.
    pub fn suspend_admission(&mut self, is_suspended: bool) {
        self.admission.is_suspended = is_suspended;
    }

    /// Returns the membership of each node that has replied to a handshake since the last call, by
    /// IP address and bus port. Includes rejected nodes. Always empty in a cluster.
    pub fn take_handshake_replies(&mut self) -> BTreeMap<(String, u16), Membership> {
        std::mem::take(&mut self.admission.replies)
    }

    /// Records the sender's membership if this node opened `link` for a handshake.
    pub(super) fn note_handshake_reply(&mut self, link: LinkId, membership: Membership) {
        if self.cfg.server
            && self.admission.replies.len() < HANDSHAKES_MAX
            && let Some(link) = self.links.get(&link).filter(|link| !link.inbound)
            && let Some(node) = link.node.map(|ix| self.table.node(ix))
            && node.has(flags::HANDSHAKE)
        {
            let address = (node.addr.ip.clone(), node.addr.bus_port);
            self.admission.replies.insert(address, membership);
        }
    }

    /// Returns a known node that belongs to a durable server and has not failed.
    fn server_node(&self) -> Option<&Node> {
        let mut nodes = self.table.iter().map(|(_, node)| node);
        nodes.find(|node| {
            matches!(node.membership, Membership::Server(_))
                && !node.has(flags::FAIL | flags::PFAIL)
        })
    }

    /// Returns whether to accept an unknown node into the node table. `other` says which cluster or
    /// durable server that node belongs to, if any.
    pub(super) fn may_meet(&self, other: Membership) -> bool {
        let known = match self.server_node().map(|node| node.membership) {
            Some(Membership::Server(shard)) => Some(shard),
            _ => None,
        };
        // Compare configuration hashes instead of trusting that the node reached our address. Stale
        // DNS can lead a new node to an unrelated server.
        let is_foreign = match (other, self.cfg.admission_digest) {
            (Membership::Free(_), _) if self.admission.needs_server => true,
            (Membership::Free(digest), Some(own)) => digest != own,
            _ => false,
        };
        !is_foreign && !self.admission.is_suspended && self.membership.admits(other, known)
    }

    /// Rejects an unknown node that may not join, and returns the reason for dropping its message.
    ///
    /// If the peer runs in durable server mode (not as a cluster node), the link is closed so that
    /// the peer retries the handshake. The retry may succeed, for example if one side was still
    /// starting. If the peer is a cluster node, the link stays open, because it would otherwise
    /// reconnect ten times per second.
    ///
    /// A `MEET` from another durable server gets a reply, so that the sender learns of the
    /// conflict. The sender rejects that reply and closes the link.
    pub(super) fn reject_node(
        &mut self,
        link: LinkId,
        other: Membership,
        is_meet: bool,
        now: Now,
    ) -> DropReason {
        if let (Membership::Server(ours), Membership::Server(theirs)) = (self.membership, other)
            && ours != theirs
            && is_meet
        {
            self.send_ping(link, MessageType::Pong, now);
            return DropReason::NotOurs;
        }
        if !other.is_cluster() {
            self.on_disconnected(link, now);
            self.actions.push_back(Action::Close { link });
        }
        let is_starting = [self.membership, other].contains(&Membership::Starting);
        match is_starting || self.admission.is_suspended {
            true => DropReason::UnknownSender,
            false => DropReason::NotOurs,
        }
    }

    fn handshake_with(&self, ip: &str, ports: (u16, u16), bus_port: u16) -> bool {
        self.table.iter().any(|(_, node)| {
            node.has(flags::HANDSHAKE)
                && node.addr.ip == ip
                && (node.addr.port, node.addr.tls_port) == ports
                && node.addr.bus_port == bus_port
        })
    }

    /// Adds a node in the handshake state, with a random ID until it reports its own.
    fn add_handshake(
        &mut self,
        ip: String,
        port: u16,
        tls: u16,
        bus_port: u16,
        more: u16,
        now: Now,
    ) -> Option<Ix> {
        let handshakes = self
            .table
            .iter()
            .filter(|(_, node)| node.has(flags::HANDSHAKE))
            .count();
        if handshakes >= HANDSHAKES_MAX || self.table.len() >= NODES_MAX {
            warn!("Too many nodes or handshakes: not adding {ip}:{bus_port}");
            return None;
        }
        let id = loop {
            let id = NodeId(self.rng.bytes20());
            if self.table.lookup(&id).is_none() {
                break id;
            }
        };
        let shard = ShardId(self.rng.bytes20());
        let mut node = Node::new(id, shard, flags::HANDSHAKE | more, now.mono_ms);
        node.shard_is_guessed = true;
        node.addr.ip = ip;
        node.addr.port = port;
        node.addr.tls_port = tls;
        node.addr.bus_port = bus_port;
        let ix = self.table.insert(node);
        self.todo.news = true;
        Some(ix)
    }

    /// Handles `MEET`. The sender is either new or assumes that this node does not know it.
    pub(super) fn on_meet(
        &mut self,
        link_id: LinkId,
        sender: Option<Ix>,
        header: &Header<'_>,
        body: &PingBody<'_>,
        now: Now,
    ) {
        if let Some(ix) = sender {
            let node = self.table.node(ix);
            if let Some(link) = node.conn.link
                && link != link_id
                && now.since(node.created) > self.handshake_timeout_ms()
            {
                info!("Reconnecting to node {} after a MEET from it", node.id);
                self.close_link(link, now);
            }
            return;
        }
        // This may be a repeated `MEET` on the same link.
        let greeted = self.links.get(&link_id).and_then(|link| link.node);
        if let Some(ix) = greeted.or_else(|| self.handshake_with_sender(link_id, header, now)) {
            // As in Valkey, trust the sender's gossip, since this node is being added to its
            // cluster. If both sides abandon the handshake, this node still joins through the
            // gossiped nodes.
            self.take_gossip(ix, body, now);
        }
    }

    /// Starts a handshake with the sender of a `MEET`. Returns `None` if its address is unknown or
    /// the table is full.
    fn handshake_with_sender(
        &mut self,
        link_id: LinkId,
        header: &Header<'_>,
        now: Now,
    ) -> Option<Ix> {
        let link = self.links.get(&link_id)?;
        let ip = match header.address.is_empty() {
            true => link.peer_ip.clone(),
            false => header.address.to_owned(),
        };
        if ip.is_empty() {
            return None;
        }
        let flags = if link.extensions {
            flags::EXTENSIONS
        } else {
            0
        };
        let (port, tls_port) = self.ordered_ports(header.port, header.other_port);
        let ix = self.add_handshake(ip, port, tls_port, header.bus_port, flags, now)?;
        self.table.node_mut(ix).conn.inbound = Some(link_id);
        if let Some(link) = self.links.get_mut(&link_id) {
            link.node = Some(ix);
        }
        Some(ix)
    }

    pub(super) fn is_forgotten(&self, node: &NodeId, now: Now) -> bool {
        self.forgotten
            .until
            .get(node)
            .is_some_and(|until| *until > now.mono_ms)
    }

    /// Checks whether `CLUSTER FORGET` would succeed, without performing it. A Raft-replicated
    /// shard needs this check because it removes the node from its Raft membership before the bus
    /// forgets it.
    pub fn can_forget(&self, node: &NodeId, now: Now) -> Result<(), ForgetError> {
        match self.table.lookup(node) {
            None if self.is_forgotten(node, now) => Ok(()),
            None => Err(ForgetError::Unknown),
            Some(ix) if ix == self.me => Err(ForgetError::Myself),
            Some(ix) if self.my().replica_of == Some(ix) => Err(ForgetError::MyPrimary),
            Some(_) => Ok(()),
        }
    }

    /// Implements `CLUSTER FORGET`: removes a node, blacklists it temporarily and propagates this
    /// to other nodes.
    pub fn forget(&mut self, node: &NodeId, now: Now) -> Result<(), ForgetError> {
        self.can_forget(node, now)?;
        if let Some(ix) = self.table.lookup(node) {
            self.remove_and_blacklist(ix, self.cfg.blacklist_ttl_s * 1000, now);
        }
        Ok(())
    }

    /// Removes the nodes that `is_stranger` selects, with their slots. Unlike a forgotten node, such
    /// a node can be learned again at once, and other nodes are not notified.
    pub fn drop_strangers(&mut self, is_stranger: impl Fn(NodeId) -> bool, now: Now) {
        let strangers: Vec<NodeId> = self.other_ids().filter(|it| is_stranger(*it)).collect();
        for node in strangers {
            if let (Some(ix), Ok(())) = (self.table.lookup(&node), self.can_forget(&node, now)) {
                self.remove_node(ix, now);
            }
        }
    }

    /// Removes a forgotten node and blacklists it for `for_ms`.
    pub(super) fn remove_and_blacklist(&mut self, ix: Ix, for_ms: u64, now: Now) {
        let node = self.table.node(ix).id;
        self.forgotten.until.insert(node, now.mono_ms + for_ms);
        self.keep_claims(ix, now);
        self.remove_node(ix, now);
    }

    /// Under `durability quorum`: sets the Raft members of this node's shards. This has two
    /// effects:
    ///
    /// - A reachable member is not removed when another node gossips a `CLUSTER FORGET` for it. It
    ///   may still be in the Raft group, which needs the bus to look up its address.
    /// - Clients see a member as a replica of the leader even before it advertises that role.
    pub fn set_members(&mut self, members: BTreeSet<NodeId>) {
        self.members = members;
    }

    /// Under `durability quorum`: returns whether `node` advertises a shard other than `shard`. A
    /// member does so only after its shard has removed it. Returns `false` for an unreachable node,
    /// whose last known state may be stale.
    pub fn is_elsewhere(&self, node: &NodeId, shard: &ShardId) -> bool {
        let Some(ix) = self.table.lookup(node) else {
            return false;
        };
        let node = self.table.node(ix);
        // Trust the recorded shard ID of a replica only if it matches that of its primary.
        // `set_shard` ignores an advertised ID that differs from the primary's, so the record may
        // not be what the node advertises.
        let primary = node.replica_of.map(|primary| self.table.node(primary));
        let is_said = primary.is_none_or(|primary| primary.shard == node.shard);
        let answers = node.is_of_quorum() && node.is_normal() && self.is_linked(node);
        answers && is_said && node.shard != *shard
    }

    pub(super) fn remove_node(&mut self, ix: Ix, now: Now) {
        let node = self.table.node(ix);
        for link in [node.conn.link, node.conn.inbound].into_iter().flatten() {
            self.close_link(link, now);
        }
        // Redirect open migrations with this node to the current primary of its shard.
        let successor = self.present_primary(ix);
        for open in [&mut self.moves.migrating, &mut self.moves.importing] {
            let peers = open.values_mut().filter(|peer| **peer == ix);
            peers.for_each(|peer| *peer = successor);
            open.retain(|_, peer| *peer != ix);
        }
        let node = self.table.remove(ix);
        // The removed node's slots have no owner now, so any of their keys that remain here may be
        // the last copies. Cancel their deletion.
        self.moves.vacated.subtract(&node.slots);
        let shard = node.shard;
        self.forgotten.max_epoch = self.forgotten.max_epoch.max(node.config_epoch);
        // A node that has been silent since our startup may belong to a durable shard.
        let is_unknown = !node.heard && !node.has(flags::HANDSHAKE);
        self.forgotten.has_log |= node.is_of_quorum() || is_unknown;
        if !self.table.iter().any(|(_, node)| node.shard == shard) {
            // The shard's last known node is gone, so drop its claims and let an operator reassign
            // its slots. If the shard returns, it advertises its claims again.
            self.disputes.forget(shard);
        }
        self.changed(false);
    }

    /// Implements `CLUSTER RESET`: forgets all nodes and slots, and moves this node to the new
    /// `shard`. A hard reset passes a new `id` and also clears all epochs.
    pub fn reset(&mut self, id: Option<NodeId>, shard: ShardId, now: Now) {
        self.moves.clear();
        let mine = self.my().slots.clone();
        for slot in mine.iter() {
            self.table.unassign(slot);
        }
        for ix in self.table.places() {
            if ix != self.me {
                self.remove_node(ix, now);
            }
        }
        // Close inbound links that are not associated with a node yet.
        let loose: Vec<LinkId> = self.links.keys().copied().collect();
        for link in loose {
            self.close_link(link, now);
        }
        self.forgotten = Forgotten::default();
        self.log.truth = None;
        self.log.outranked = Default::default();
        self.disputes.clear();
        self.log.leader_wanted = None;
        self.has_met_nobody = true;
        self.health.is_back = false;
        self.forget_failovers();
        self.source.leave_shard(self.my().is_replica());
        if let Some(id) = id {
            self.current_epoch = 0;
            self.last_vote_epoch = 0;
            self.table.node_mut(self.me).config_epoch = 0;
            self.table.rename(self.me, id);
            info!("Node hard reset, now I'm {id}");
        }
        let me = self.table.node_mut(self.me);
        me.shard = shard;
        me.replica_of = None;
        me.set(flags::REPLICA | flags::MY_PRIMARY_FAIL, false);
        me.set(flags::PRIMARY, true);
        self.changed(true);
    }
}
