//! Handles incoming bus messages.

use super::{Bus, Ix, Link, flags};
use crate::api::{Action, LinkId, Now};
use crate::wire::{
    Body, DropReason, Header, Message, MessageType, PingBody, decode, max_taken, mflags, type_of,
};
use bytes::Bytes;
use holdfast_ids::NodeId;
use tracing::{debug, info};

/// Epochs up to this value are always accepted, regardless of the wall clock.
const EPOCHS_MIN: u64 = 1 << 40;
/// The highest accepted epoch grows by this much per millisecond of wall-clock time. No cluster
/// uses up epochs this fast, and the limit takes centuries to reach `u64::MAX`.
const EPOCHS_PER_MS: u64 = 1 << 20;

impl Bus {
    /// Processes one complete message, as framed by [`crate::wire::frame_len`].
    ///
    /// An error gives the reason why the message was dropped, and has already been counted. The
    /// connection may stay open, since a bad message does not affect the next one.
    pub fn on_packet(&mut self, link: LinkId, packet: &[u8], now: Now) -> Result<(), DropReason> {
        if !self.links.contains_key(&link) {
            return Ok(());
        }
        if let Some(kind) = type_of(packet) {
            // As in Valkey, count the message even if it is dropped later.
            self.stats.count_received(kind, packet.len());
            if self.drops(link, kind, now) {
                return Ok(());
            }
        }
        let taken = decode(packet).and_then(|mut message| {
            self.arrange_ports(&mut message);
            self.paced(link, |bus| bus.take(link, &message, now))
        });
        if let Err(reason) = taken {
            self.count_dropped(reason);
        }
        taken
    }

    /// Returns the node that a link belongs to, unless its handshake is incomplete.
    pub fn node_of(&self, link: LinkId) -> Option<NodeId> {
        let node = self.table.node(self.links.get(&link)?.node?);
        (!node.has(flags::HANDSHAKE)).then_some(node.id)
    }

    /// Returns the other nodes whose handshake is complete.
    pub fn other_ids(&self) -> impl Iterator<Item = NodeId> {
        let nodes = self.table.iter().map(|(_, node)| node);
        let others = nodes.filter(|node| !node.has(flags::MYSELF | flags::HANDSHAKE));
        others.map(|node| node.id)
    }

    /// Returns whether a link was opened for an operator's `CLUSTER MEET` that is still unanswered.
    /// A durable server sends `MEET` on its own.
    pub fn is_invitation(&self, link: LinkId) -> bool {
        let node = self.links.get(&link).and_then(|link| link.node);
        let node = node.map(|ix| self.table.node(ix));
        !self.cfg.server && node.is_some_and(|it| it.has(flags::HANDSHAKE) && it.has(flags::MEET))
    }

    /// Reports that an outbound link has reached a different node than [`Bus::node_of`].
    pub fn on_wrong_node(&mut self, link: LinkId, now: Now) {
        if let Some(ix) = self.links.get(&link).and_then(|link| link.node) {
            self.lose_address(ix);
        }
        self.on_disconnected(link, now);
    }

    /// Swaps the two client ports in a message if the sender lists its plain and TLS ports in the
    /// opposite order from this node ([`Bus::ordered_ports`]).
    ///
    /// The orders differ while `tls-cluster` is being changed one node at a time. Without the swap,
    /// the sender's ports would appear to have changed and our link to it would be closed. It could
    /// not be reopened until both nodes have the same setting.
    fn arrange_ports(&self, message: &mut Message<'_>) {
        let Some(header) = &mut message.header else {
            return;
        };
        let other_order = match self.cfg.tls {
            true => mflags::PLAIN_FIRST,
            false => mflags::TLS_FIRST,
        };
        if header.mflags & other_order == 0 {
            return;
        }
        std::mem::swap(&mut header.port, &mut header.other_port);
        if let Body::Ping(body) | Body::Pong(body) | Body::Meet(body) = &mut message.body {
            for entry in body.gossip.iter_mut().flatten() {
                std::mem::swap(&mut entry.port, &mut entry.other_port);
            }
        }
    }

    /// Returns whether the epochs in a message are plausible. Nodes must always be able to take a
    /// greater epoch, so a value near `u64::MAX` must be rejected.
    ///
    /// The limit is derived from the wall clock. If it were relative to the epochs seen so far, an
    /// attacker could raise one node's epoch in small steps until all other nodes rejected that
    /// node's messages. A clock-based limit keeps growing, so even a node whose epoch was pushed to
    /// the limit can soon use greater ones.
    fn is_credible(&self, header: &Header<'_>, body: &Body<'_>, now: Now) -> bool {
        let (claims, other) = match body {
            Body::Ping(body) | Body::Pong(body) | Body::Meet(body) => {
                (&body.extensions.claims[..], max_taken(body.owned))
            }
            Body::Update { config_epoch, .. } => (&[][..], *config_epoch),
            _ => (&[][..], 0),
        };
        let epochs = [header.current_epoch, header.config_epoch, other];
        let taken = claims.iter().map(|claim| claim.epoch.taken);
        let highest = taken.chain(epochs).max().unwrap_or(0);
        let limit = now.unix_ms.saturating_mul(EPOCHS_PER_MS);
        highest <= limit.max(EPOCHS_MIN).max(self.current_epoch)
    }

    fn take(&mut self, link: LinkId, message: &Message<'_>, now: Now) -> Result<(), DropReason> {
        let Some(header) = &message.header else {
            return self.take_light(link, &message.body, now);
        };
        if self.close_if_wrong_sender(link, header, now) {
            return Ok(());
        }
        if !self.is_credible(header, &message.body, now) {
            return Err(DropReason::EpochTooHigh);
        }
        let sender = self.sender_of(link, header, now);
        self.note_handshake_reply(link, header.membership);
        if sender.is_none() && !self.may_meet(header.membership) {
            let is_meet = matches!(message.body, Body::Meet(_));
            return Err(self.reject_node(link, header.membership, is_meet, now));
        }
        if let Some(l) = self.links.get_mut(&link) {
            l.extensions |= header.mflags & mflags::EXT_DATA != 0;
            l.holdfast |= header.holdfast;
            l.reads_epochs |= header.holdfast && header.mflags & mflags::OWNED_BY_EPOCH != 0;
        }
        if let Some(ix) = sender {
            self.note_sender(ix, link, header, now);
        }
        match &message.body {
            Body::Ping(body) => self.on_ping(MessageType::Ping, link, sender, header, body, now),
            Body::Pong(body) => self.on_ping(MessageType::Pong, link, sender, header, body, now),
            Body::Meet(body) => self.on_ping(MessageType::Meet, link, sender, header, body, now),
            Body::Fail(failed) => {
                sender.ok_or(DropReason::UnknownSender)?;
                if let Some(ix) = self.table.lookup(failed)
                    && !self.table.node(ix).has(flags::FAIL | flags::MYSELF)
                    && !self.is_heard_leading(ix, now)
                {
                    info!(
                        "FAIL message received from {} about {failed}",
                        header.sender
                    );
                    self.mark_failing(ix, now);
                }
                Ok(())
            }
            Body::Publish {
                sharded,
                channel,
                message,
            } => {
                sender.ok_or(DropReason::UnknownSender)?;
                self.deliver(*sharded, channel, message);
                Ok(())
            }
            Body::FailoverAuthRequest => {
                let sender = sender.ok_or(DropReason::UnknownSender)?;
                self.consider_vote(sender, header);
                Ok(())
            }
            Body::Update {
                node,
                config_epoch,
                slots,
            } => {
                sender.ok_or(DropReason::UnknownSender)?;
                let is_news = header.mflags & mflags::NEWS != 0;
                self.on_update(node, *config_epoch, slots, is_news, now);
                Ok(())
            }
            Body::MfStart => {
                sender.ok_or(DropReason::UnknownSender)?;
                // Check that the sender is our replica by its header, which may be newer than our
                // table. Whether it is a Raft member is checked later, when the transfer is
                // handled.
                if self.leads() && header.replica_of == Some(self.my().id) {
                    info!("Manual failover requested by replica {}", header.sender);
                    self.actions.push_back(Action::FailoverRequested {
                        replica: header.sender,
                    });
                } else if !self.cfg.quorum && header.replica_of == Some(self.my().id) {
                    self.begin_pause(header.sender, now);
                }
                Ok(())
            }
            Body::FailoverAuthAck => {
                if let Some(sender) = sender {
                    self.count_vote(sender, header);
                }
                Ok(())
            }
            // Holdfast does not support module messages.
            Body::Module => Ok(()),
        }
    }

    fn take_light(&mut self, link: LinkId, body: &Body<'_>, now: Now) -> Result<(), DropReason> {
        let node = self.links.get(&link).and_then(|l| l.node);
        let Some(ix) = node.filter(|ix| !self.table.node(*ix).has(flags::HANDSHAKE)) else {
            self.close_link(link, now);
            return Err(DropReason::LightFromUnknown);
        };
        self.table.node_mut(ix).liveness.note_data(now);
        if let Body::Publish {
            sharded,
            channel,
            message,
        } = body
        {
            self.deliver(*sharded, channel, message);
        }
        Ok(())
    }

    fn deliver(&mut self, sharded: bool, channel: &[u8], message: &[u8]) {
        self.actions.push_back(Action::Publish {
            sharded,
            channel: Bytes::copy_from_slice(channel),
            message: Bytes::copy_from_slice(message),
        });
    }

    /// Closes a link if the sender is not the node expected on it. Returns whether it did.
    ///
    /// Any server may have taken over the address, so nothing received there is attributed to the
    /// expected node.
    fn close_if_wrong_sender(&mut self, link_id: LinkId, header: &Header<'_>, now: Now) -> bool {
        let link = self.links.get(&link_id);
        let Some((ix, inbound)) = link.and_then(|link| Some((link.node?, link.inbound))) else {
            return false;
        };
        let node = self.table.node(ix);
        if node.has(flags::HANDSHAKE) || node.id == header.sender {
            return false;
        }
        if !inbound {
            self.lose_address(ix);
        }
        self.close_link(link_id, now);
        true
    }

    /// Returns the sender of a message: the link's node once its handshake is complete, or else the
    /// node named in the header.
    fn sender_of(&mut self, link_id: LinkId, header: &Header<'_>, now: Now) -> Option<Ix> {
        let link = self.links.get(&link_id)?;
        if let Some(ix) = link.node
            && !self.table.node(ix).has(flags::HANDSHAKE)
        {
            return Some(ix);
        }
        let ix = self.table.lookup(&header.sender)?;
        if link.node.is_none() && ix != self.me {
            self.bind_inbound(ix, link_id, now);
        }
        Some(ix)
    }

    /// Associates an inbound link with its node, closing any older one, which is more likely to be
    /// dead.
    fn bind_inbound(&mut self, ix: Ix, link_id: LinkId, now: Now) {
        if let Some(old) = self.table.node(ix).conn.inbound {
            self.close_link(old, now);
        }
        self.table.node_mut(ix).conn.inbound = Some(link_id);
        if let Some(link) = self.links.get_mut(&link_id) {
            link.node = Some(ix);
        }
    }

    /// Updates the sender's state from the header of a full (not light) message.
    fn note_sender(&mut self, ix: Ix, link: LinkId, header: &Header<'_>, now: Now) {
        if ix == self.me {
            return;
        }
        self.end_silence(now);
        let extensions = self.links.get(&link).is_some_and(|l| l.extensions);
        let my_epoch = self.my().config_epoch;
        let is_my_leader = self.cfg.quorum && self.my().replica_of == Some(ix);
        let node = self.table.node_mut(ix);
        node.liveness.note_data(now);
        node.liveness.spoke_at = Some(now.mono_ms);
        // If a node already has slots in its first message, the cluster predates this node. A
        // Raft-replicated shard may have been lost and forgotten before then, so assume that one
        // was.
        let had_slots = !node.heard && header.slots.iter().any(|slots| *slots != 0);
        self.forgotten.has_log |= had_slots;
        node.heard = true;
        node.is_holdfast = header.holdfast;
        node.membership = header.membership;
        if extensions {
            node.set(flags::EXTENSIONS, true);
        }
        for flag in [
            flags::LIGHT_PUBLISH,
            flags::LIGHT_MODULE,
            flags::MY_PRIMARY_FAIL,
        ] {
            node.set(flag, header.flags & flag != 0);
        }
        if node.has(flags::HANDSHAKE) {
            return;
        }
        let (was_empty, was_silent) = (node.offset == 0, node.heard_epoch == 0);
        node.offset = header.offset;
        node.heard_epoch = match header.replica_of {
            None => header.config_epoch,
            Some(_) => 0,
        };
        self.todo.view |= was_empty != (header.offset == 0);
        // The routing table depends on `Bus::has_heard_leader`.
        self.todo.view |= is_my_leader && was_silent != (node.heard_epoch == 0);
        if header.replica_of.is_none() && header.config_epoch > node.config_epoch {
            let was_older = node.config_epoch < my_epoch;
            node.config_epoch = header.config_epoch;
            // If the sender is our new Raft leader, announce again that we follow it. Our first
            // announcement carried the sender's old config epoch, so other nodes discarded it as
            // stale.
            if is_my_leader && was_older {
                self.announce();
            }
            match self.table.node(ix).slot_count {
                // The epoch only matters once the node claims slots, and is saved then.
                0 => {}
                _ => self.save(!self.is_logged(ix)),
            }
            self.give_up_election(ix);
        }
        self.current_epoch = self.current_epoch.max(header.current_epoch);
        if header.mflags & mflags::PAUSED != 0 && self.my().replica_of == Some(ix) {
            self.note_pause(link, header.offset, now);
        }
    }

    fn on_ping(
        &mut self,
        kind: MessageType,
        link: LinkId,
        sender: Option<Ix>,
        header: &Header<'_>,
        body: &PingBody<'_>,
        now: Now,
    ) -> Result<(), DropReason> {
        if kind != MessageType::Pong {
            self.learn_own_address(kind, link, sender, now);
            if kind == MessageType::Meet {
                self.on_meet(link, sender, header, body, now);
            }
            // Reply to unknown nodes too: a node that sent `MEET` learns our ID from the reply.
            let news = self.claims_against(sender, header, &body.extensions);
            self.send_ping_with(link, MessageType::Pong, &news, now);
        }
        self.note_stray(link, sender, header, body, now);
        if self.is_needed_again(sender, header, &body.extensions, now) {
            info!(
                "Node {} was forgotten but now leads its shard: adding it again",
                header.sender
            );
            self.forgotten.until.remove(&header.sender);
            self.on_meet(link, sender, header, body, now);
            if let Some(ix) = self.links.get(&link).and_then(|l| l.node) {
                self.table.node_mut(ix).is_needed = true;
            }
        }
        if let Some(ix) = sender
            && self.table.node(ix).has(flags::MEET)
        {
            self.table.node_mut(ix).set(flags::MEET, false);
            info!(
                "Successfully completed handshake with {}",
                self.table.node(ix).id
            );
        }
        let Some(l) = self.links.get(&link) else {
            return Ok(());
        };
        let inbound = l.inbound;
        let mut sender = sender;
        if let (false, Some(ix)) = (inbound, l.node)
            && self.table.node(ix).has(flags::HANDSHAKE)
        {
            if let Some(known) = sender {
                // The handshake reached a node that is already known. Update its address and remove
                // the placeholder.
                debug!(
                    "Handshake: we already know node {}",
                    self.table.node(known).id
                );
                self.update_address(known, link, header, now);
                self.renew_silent_link(known, now);
                self.remove_node(ix, now);
                return Ok(());
            }
            if !self.table.rename(ix, header.sender) {
                return Ok(());
            }
            let node = self.table.node_mut(ix);
            node.set(flags::HANDSHAKE, false);
            node.flags |= header.flags & (flags::PRIMARY | flags::REPLICA);
            node.membership = header.membership;
            // The node is visible to clients from now on, so record whether it is a witness.
            node.update_witness_state(header.holdfast, body.extensions.holdfast.as_ref());
            let is_needed = std::mem::take(&mut node.is_needed);
            debug!("Handshake with node {} completed", header.sender);
            self.todo.state = true;
            self.note();
            // Like Valkey, apply only the handshake now and process the rest with the next message.
            sender = None;
            if is_needed {
                // This node was forgotten and is being re-added because it leads a shard, so
                // process the rest of its message now. Other nodes keep gossiping that it was
                // forgotten, and we would remove it again unless we have recorded that it is a
                // leader.
                self.note_sender(ix, link, header, now);
                sender = Some(ix);
            }
        }
        if let Some(ix) = sender {
            let nofailover = header.flags & flags::NOFAILOVER != 0;
            if self.table.node(ix).has(flags::NOFAILOVER) != nofailover && ix != self.me {
                self.table.node_mut(ix).set(flags::NOFAILOVER, nofailover);
                self.save(false);
            }
            if kind == MessageType::Ping && !self.table.node(ix).has(flags::HANDSHAKE) {
                self.update_address(ix, link, header, now);
            }
        }
        if kind == MessageType::Pong && !inbound {
            self.note_reply(link);
            self.on_pong(link, now);
        }
        if let Some(ix) = sender.filter(|ix| *ix != self.me) {
            let info = body.extensions.holdfast.as_ref();
            self.todo.news |= self
                .table
                .node_mut(ix)
                .update_witness_state(header.holdfast, info);
            self.note_line(ix, &body.extensions, !inbound, now);
            // Process the slot epochs (ownership versions) before the header's slot bitmap. A newer
            // slot epoch allows the sender to take a slot that our Raft log still lists as ours.
            self.take_claims(ix, header, body, now);
            self.take_config(ix, header, body.extensions.shard, now);
            self.take_dialed_address(link, body);
            self.take_gossip(ix, body, now);
            self.take_extensions(ix, &body.extensions, now);
            self.follow_present_leader(ix, body.extensions.shard);
            self.drop_lost_keys(ix, now);
        } else if sender.is_none() && kind == MessageType::Ping {
            return Err(DropReason::UnknownSender);
        }
        Ok(())
    }

    fn on_pong(&mut self, link: LinkId, now: Now) {
        let Some((ix, found_at)) = self.links.get(&link).and_then(|l| {
            let by_name = l.by_name && !l.peer_ip.is_empty();
            Some((l.node?, by_name.then(|| l.peer_ip.clone())))
        }) else {
            return;
        };
        if let Some(ip) = found_at
            && (self.table.node(ix).addr.ip != ip || self.table.node(ix).has(flags::NOADDR))
        {
            let node = self.table.node_mut(ix);
            info!(
                "Address updated for node {}, now {ip}, resolved from its hostname",
                node.id
            );
            node.addr.ip = ip;
            node.set(flags::NOADDR, false);
            self.save(false);
        }
        let counts = self.links.get_mut(&link).is_some_and(Link::take_answer);
        // The first ping after startup omits the shard ID, since not all servers support
        // extensions. Without that ID, the peer cannot report in its reply that our shard's slots
        // were reassigned, so ping again.
        let is_vague = |link: &Link| link.holdfast && !link.names_shard;
        let asks_again = counts && self.leads() && self.links.get(&link).is_some_and(is_vague);
        self.note_responder(ix);
        let node = self.table.node_mut(ix);
        node.liveness.pong_received = Some(now.mono_ms);
        node.asked |= counts && !asks_again;
        node.liveness.ping_sent = None;
        node.conn.move_in_ticks = None;
        if node.has(flags::PFAIL) {
            node.set(flags::PFAIL, false);
            self.changed(false);
        } else if node.has(flags::FAIL) {
            self.clear_failure(ix, now);
        }
        if asks_again {
            self.send_ping(link, MessageType::Ping, now);
        }
    }

    /// Clears the address of `ix` after a different node ID answered there, because the node was
    /// reset or has moved.
    ///
    /// This is not a failure, since the node may be healthy elsewhere. It counts as silent until
    /// its next message, and is marked as failed in the usual way if a majority cannot reach it for
    /// long enough.
    fn lose_address(&mut self, ix: Ix) {
        let node = self.table.node_mut(ix);
        if node.has(flags::NOADDR) {
            // The address is already cleared; for now the hostname also resolves to the wrong node.
            return;
        }
        info!(
            "PONG contains mismatching sender ID. About node {}",
            node.id
        );
        node.set(flags::NOADDR, true);
        node.addr.ip.clear();
        node.conn.move_in_ticks = None;
        if node.addr.hostname.is_empty() {
            node.addr.port = 0;
            node.addr.tls_port = 0;
            node.addr.bus_port = 0;
        }
        self.changed(false);
    }

    /// After an operator's `MEET` reaches an already known node, closes our existing link to that
    /// node if a ping on it has long gone unanswered. The link may be half-open. The normal timeout
    /// would not detect that, because the handshake replies count as signs of life.
    fn renew_silent_link(&mut self, ix: Ix, now: Now) {
        let node = self.table.node(ix);
        let is_long_ago = |at| now.since(at) > self.cfg.node_timeout_ms / 2;
        if !node.has(flags::MYSELF)
            && node.liveness.ping_sent.is_some_and(is_long_ago)
            && let Some(id) = node.conn.link
            && self
                .links
                .get(&id)
                .is_some_and(|link| is_long_ago(link.created))
        {
            self.close_link(id, now);
        }
    }

    /// Updates a node's address from one of its own messages.
    fn update_address(&mut self, ix: Ix, link_id: LinkId, header: &Header<'_>, now: Now) {
        if ix == self.me || self.table.node(ix).conn.link == Some(link_id) {
            return;
        }
        let Some(link) = self.links.get(&link_id) else {
            return;
        };
        let ip = if header.address.is_empty() {
            link.peer_ip.as_str()
        } else {
            header.address
        };
        if ip.is_empty() {
            return;
        }
        let mut ip = ip.to_owned();
        // A handshake that answers a `MEET` has dialed the source address too.
        let is_chosen = !link.inbound
            && link
                .node
                .is_some_and(|it| self.table.node(it).has(flags::MEET));
        if !is_chosen && header.address.is_empty() {
            ip = self.address_for_source(ix, ip, header, now);
        }
        let (port, tls_port) = self.ordered_ports(header.port, header.other_port);
        self.set_address(ix, &ip, port, tls_port, header.bus_port, now);
    }

    /// Sets a node's address, and reconnects if its bus address has changed.
    ///
    /// If only the client ports have changed, the link is kept, because reconnecting might fail.
    /// For example, an operator may have set `tls-port` and enabled `tls-cluster` on that node
    /// together. Until `tls-cluster` is enabled here too, no new link could be opened and the node
    /// would appear to be down.
    pub(super) fn set_address(
        &mut self,
        ix: Ix,
        ip: &str,
        port: u16,
        tls_port: u16,
        bus_port: u16,
        now: Now,
    ) {
        let node = self.table.node_mut(ix);
        if node.addr.ip == ip
            && node.addr.port == port
            && node.addr.tls_port == tls_port
            && node.addr.bus_port == bus_port
        {
            return;
        }
        let has_moved = node.addr.ip != ip || node.addr.bus_port != bus_port;
        node.conn.move_in_ticks.take_if(|_| has_moved);
        node.addr.ip = ip.to_owned();
        node.addr.port = port;
        node.addr.tls_port = tls_port;
        node.addr.bus_port = bus_port;
        node.set(flags::NOADDR, false);
        info!("Address updated for node {}, now {ip}:{port}", node.id);
        if let Some(link) = node.conn.link
            && has_moved
        {
            self.close_link(link, now);
        }
        self.changed(false);
    }
}
