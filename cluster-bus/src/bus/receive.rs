//! What a message does.

use super::{Bus, Ix, Link, flags};
use crate::api::{Action, LinkId, Now};
use crate::wire::{
    Body, DropReason, Header, Message, MessageType, PingBody, decode, max_taken, mflags, type_of,
};
use bytes::Bytes;
use std::net::IpAddr;
use tracing::{debug, info};

/// Epochs up to this one are believed in any case, whatever the wall clock says.
const EPOCHS_MIN: u64 = 1 << 40;
/// So many more are believed with each millisecond of the wall clock. No cluster needs them as fast,
/// and they last for centuries.
const EPOCHS_PER_MS: u64 = 1 << 20;

/// Progress of learning this node's own address from incoming connections.
#[derive(Default, Debug)]
pub(super) struct AddressDiscovery {
    /// Since its start it has learned by which address others come.
    is_located: bool,
    /// Until then: since when they have come by another one than it knows.
    elsewhere_since: Option<u64>,
}

impl Bus {
    /// Takes one whole message, cut out of the stream by [`crate::wire::frame_len`].
    ///
    /// An error says that it was dropped and why; it has been counted. The connection may stay open: a bad message says
    /// nothing about the next one.
    pub fn on_packet(&mut self, link: LinkId, packet: &[u8], now: Now) -> Result<(), DropReason> {
        if !self.links.contains_key(&link) {
            return Ok(());
        }
        if let Some(kind) = type_of(packet) {
            // As in Valkey, also if nothing comes of it.
            self.stats.count_received(kind, packet.len());
            if self.drops(link, kind, now) {
                return Ok(());
            }
        }
        let taken = decode(packet).and_then(|mut message| {
            self.arrange_ports(&mut message);
            self.take(link, &message, now)
        });
        if let Err(reason) = taken {
            self.count_dropped(reason);
        }
        taken
    }

    /// Puts ports into the order of this node's own messages ([`Bus::ordered_ports`]).
    ///
    /// The sender's is another one while an operator changes `tls-cluster` on one node after the
    /// other. Its ports would seem to have changed, and our link to it would be closed. No new one
    /// can be made before both nodes agree.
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

    /// Whether the epochs of a message can be. All others would go above them, and the last one has
    /// none above it.
    ///
    /// What this node has heard does not matter. Otherwise an unknown peer could raise the epochs of one
    /// node step by step, and the others would never hear that node again. The limit grows with the
    /// time. So others hear a node soon that has gone on from there.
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
        if self.ends_with_another(link, header, now) {
            return Ok(());
        }
        if !self.is_credible(header, &message.body, now) {
            return Err(DropReason::EpochTooHigh);
        }
        let sender = self.sender_of(link, header, now);
        if sender.is_none() && !self.may_meet(header.membership) {
            return Err(self.turn_away(link, header.membership, now));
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
                // By its own word, which may be newer than what we have heard of it. The shard's log knows whether it is a
                // member.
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
            // We have no modules.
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

    /// Ends a link if another node speaks on it than the one that it was to lead to. Returns
    /// whether that is so.
    ///
    /// An address proves nothing: any server may have it by now. So nothing that is said there
    /// counts for the node that was looked for.
    fn ends_with_another(&mut self, link_id: LinkId, header: &Header<'_>, now: Now) -> bool {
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

    /// The node that speaks: the link's, once its name is known; else by the name in the header.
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

    /// Ties an accepted link to its node. An older one of that node is more likely dead than this one.
    fn bind_inbound(&mut self, ix: Ix, link_id: LinkId, now: Now) {
        if let Some(old) = self.table.node(ix).conn.inbound {
            self.close_link(old, now);
        }
        self.table.node_mut(ix).conn.inbound = Some(link_id);
        if let Some(link) = self.links.get_mut(&link_id) {
            link.node = Some(ix);
        }
    }

    /// What every full message tells of its sender.
    fn note_sender(&mut self, ix: Ix, link: LinkId, header: &Header<'_>, now: Now) {
        if ix == self.me {
            return;
        }
        self.end_silence(now);
        let extensions = self.links.get(&link).is_some_and(|l| l.extensions);
        let my_epoch = self.my().config_epoch;
        let node = self.table.node_mut(ix);
        node.liveness.note_data(now);
        node.liveness.spoke_at = Some(now.mono_ms);
        // Where slots were given out before this node came, shards may also have been lost before.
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
        let was_empty = node.offset == 0;
        node.offset = header.offset;
        node.heard_epoch = match header.replica_of {
            None => header.config_epoch,
            Some(_) => 0,
        };
        self.todo.view |= was_empty != (header.offset == 0);
        if header.replica_of.is_none() && header.config_epoch > node.config_epoch {
            let was_older = node.config_epoch < my_epoch;
            node.config_epoch = header.config_epoch;
            // The log had said before that this node follows now. It told the others so under the
            // leader's old epoch, and they took that for an old message.
            self.todo.broadcast |= self.cfg.quorum && was_older && self.my().replica_of == Some(ix);
            match self.table.node(ix).slot_count {
                // It counts from when the node claims slots. Then it is written.
                0 => {}
                _ => self.save(!self.is_logged(ix)),
            }
            self.give_up_election(ix);
        }
        self.current_epoch = self.current_epoch.max(header.current_epoch);
        if header.mflags & mflags::PAUSED != 0 && self.my().replica_of == Some(ix) {
            self.note_pause(header.offset);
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
            // Everybody is answered, known or not: a node that has met us learns our name from the answer.
            let news = self.claims_against(sender, header, &body.extensions);
            self.send_ping_with(link, MessageType::Pong, &news, now);
        }
        self.note_stray(link, sender, header, body, now);
        if self.is_needed_again(sender, header, &body.extensions, now) {
            info!(
                "Node {} was forgotten, but leads its shard now: taking it in again",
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
                // We have met somebody that we know: that one's address is news, this placeholder
                // is not needed.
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
            // Clients are told of it from now on.
            node.hear_kind(header.holdfast, body.extensions.holdfast.as_ref());
            let is_needed = std::mem::take(&mut node.is_needed);
            debug!("Handshake with node {} completed", header.sender);
            self.todo.state = true;
            self.note();
            // Valkey processes the rest at the next message. So do we; what the handshake itself
            // brought is in.
            sender = None;
            if is_needed {
                // Others go on to say that it was forgotten. That counts until it is known to
                // lead.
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
            self.on_pong(link, now);
        }
        if let Some(ix) = sender.filter(|ix| *ix != self.me) {
            let info = body.extensions.holdfast.as_ref();
            self.todo.news |= self.table.node_mut(ix).hear_kind(header.holdfast, info);
            self.note_line(ix, &body.extensions, !inbound, now);
            // Before the claims of the header, which may be right against our log.
            self.take_claims(ix, header, body, now);
            self.take_config(ix, header, body.extensions.shard, now);
            self.take_gossip(ix, body, now);
            self.take_extensions(ix, &body.extensions, now);
            self.follow_present_leader(ix, body.extensions.shard);
            self.drop_lost_keys(ix, now);
        } else if sender.is_none() && kind == MessageType::Ping {
            return Err(DropReason::UnknownSender);
        }
        Ok(())
    }

    /// Others reach us under the address that they connected to, so an incoming connection tells us our own.
    fn learn_own_address(&mut self, kind: MessageType, link: LinkId, sender: Option<Ix>, now: Now) {
        // Nodes of durable servers greet all places of their list again and again. They find
        // themselves there as well, by whatever address their machine has for its own name.
        let greets_again = self.cfg.server && sender.is_some();
        if self.cfg.server && sender == Some(self.me) {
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

    /// Whether this is our address, now that a known node has come by it.
    ///
    /// `nodes.conf` may have an old one, and clients would be sent there. But some nodes may come
    /// by another network than clients do. So the one in the file stays if anybody comes by it
    /// within a node time-out.
    fn is_found_at(&mut self, local: &str, now: Now) -> bool {
        if self.my().addr.ip == local {
            return true;
        }
        // Clients of other machines could not use it.
        if local.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()) {
            return false;
        }
        let since = *self.own_address.elsewhere_since.get_or_insert(now.mono_ms);
        now.since(since) > self.cfg.node_timeout_ms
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
                "Address updated for node {}, now {ip}, found by its name",
                node.id
            );
            node.addr.ip = ip;
            node.set(flags::NOADDR, false);
            self.save(false);
        }
        let counts = self.links.get_mut(&link).is_some_and(Link::take_answer);
        // The first message after a start does not name the shard, since not every server reads
        // that. So its answer does not say whether the shard's slots were given to others.
        let is_vague = |link: &Link| link.holdfast && !link.names_shard;
        let asks_again = counts && self.leads() && self.links.get(&link).is_some_and(is_vague);
        let node = self.table.node_mut(ix);
        node.liveness.pong_received = Some(now.mono_ms);
        node.asked |= counts && !asks_again;
        node.liveness.ping_sent = None;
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

    /// Another node has the address of this one, which was reset, or has moved.
    ///
    /// It may be well elsewhere, so this is no failure. It is silent until it is heard, and fails
    /// like any other node: if a majority misses it for long enough.
    fn lose_address(&mut self, ix: Ix) {
        let node = self.table.node_mut(ix);
        if node.has(flags::NOADDR) {
            // Its host name leads to that one as well, for now.
            return;
        }
        info!(
            "PONG contains mismatching sender ID. About node {}",
            node.id
        );
        node.set(flags::NOADDR, true);
        node.addr.ip.clear();
        if node.addr.hostname.is_empty() {
            node.addr.port = 0;
            node.addr.tls_port = 0;
            node.addr.bus_port = 0;
        }
        self.changed(false);
    }

    /// An operator has this node greet one that it knows. Our link to that one may be half open. No
    /// time-out shows it while greetings are answered.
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

    /// Takes a node's address from a message of its own, if it is news.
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
        let ip = ip.to_owned();
        let (port, tls_port) = self.ordered_ports(header.port, header.other_port);
        self.set_address(ix, &ip, port, tls_port, header.bus_port, now);
    }

    /// Our link to a node is made anew if its bus is elsewhere.
    ///
    /// Other ports for clients alone are no reason. An operator may have given the node a
    /// `tls-port` and turned `tls-cluster` on at once. Then no new link can be made before that is
    /// on here as well, and the node would seem to be silent.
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
