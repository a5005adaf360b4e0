//! Builds and sends bus messages.

use super::{Bus, Ix, flags};
use crate::api::{Action, LinkId, Now};
use crate::claim::SlotClaim;
use crate::node::Node;
use crate::wire::{
    Extensions, ForgottenNode, GossipOut, HeaderOut, MessageType, encode_bare, encode_fail,
    encode_ping_with_owned, encode_publish, encode_publish_light, encode_update, mflags,
};
use bytes::Bytes;
use holdfast_ids::NodeId;
use tracing::trace;

/// Minimum number of gossip entries in a ping, if that many nodes are known.
const GOSSIP_MIN: usize = 3;
/// In a large durable cluster, gossip also has this many of the latest pongs. Each saves the
/// receiver a ping, whereas it often knows a later pong of a random node.
const RESPONDERS_MAX: usize = 8;

impl Bus {
    /// Builds the header for an outgoing message. A replica advertises its primary's slots and
    /// epoch.
    fn header(&self) -> HeaderOut<'_> {
        let me = self.my();
        let speaks_of = self
            .table
            .node(me.replica_of.filter(|_| me.is_replica()).unwrap_or(self.me));
        HeaderOut {
            sender: me.id,
            port: self.ordered_ports(me.addr.port, me.addr.tls_port).0,
            other_port: self.ordered_ports(me.addr.port, me.addr.tls_port).1,
            bus_port: me.addr.bus_port,
            current_epoch: self.current_epoch,
            config_epoch: match me.is_primary() {
                true => self.advertised_epoch(self.me),
                false => speaks_of.config_epoch,
            },
            offset: me.offset,
            slots: &speaks_of.slots,
            replica_of: me.replica_of.map(|primary| self.table.node(primary).id),
            address: &self.cfg.announce_ip,
            flags: me.flags,
            state: u8::from(self.health.down.is_some()),
            mflags: self.pause_flag()
                | mflags::OWNED_BY_EPOCH
                | match self.cfg.tls {
                    true => mflags::TLS_FIRST,
                    false => mflags::PLAIN_FIRST,
                },
            membership: self.membership,
        }
    }

    /// Returns the config epoch under which to advertise a primary's slots, or 0 if the claim must
    /// not take effect.
    ///
    /// After a restart, a member of a Raft-replicated shard advertises 0 until it leads or receives
    /// a message from the leader. The epoch in `nodes.conf` is not safe to use: while the shard was
    /// down, an operator may have given its slots to a `durability async` node. That node would
    /// delete its keys on seeing a claim with a greater epoch.
    fn advertised_epoch(&self, primary: Ix) -> u64 {
        let node = self.table.node(primary);
        // A witness votes in several shards but advertises a shard ID of its own, so it may be a
        // member of any primary's shard.
        let may_be_member = self.cfg.witness || node.shard == self.my().shard;
        if !self.cfg.quorum || !may_be_member || node.slot_count == 0 {
            return node.config_epoch;
        }
        match primary == self.me {
            true if self.disputes.led_since.is_none() => 0,
            true => node.config_epoch,
            false => node.heard_epoch,
        }
    }

    /// Converts between (plain, TLS) order and wire order, in which the port that matches the bus's
    /// transport comes first.
    pub(crate) fn ordered_ports(&self, first: u16, second: u16) -> (u16, u16) {
        if self.cfg.tls {
            (second, first)
        } else {
            (first, second)
        }
    }

    fn push(&mut self, link: LinkId, kind: MessageType, packet: Bytes) {
        self.stats.count_sent(kind, packet.len());
        self.actions.push_back(Action::Send { link, packet });
    }

    /// Sends a packet to every node that has completed its handshake and has an outbound link.
    fn broadcast(&mut self, kind: MessageType, packet: &Bytes) {
        let links: Vec<LinkId> = self.live_links().map(|(_, link)| link).collect();
        for link in links {
            self.push(link, kind, packet.clone());
        }
    }

    fn live_links(&self) -> impl Iterator<Item = (&Node, LinkId)> {
        self.table
            .iter()
            .filter(|(_, node)| !node.has(flags::MYSELF | flags::HANDSHAKE))
            .filter_map(|(_, node)| node.conn.link.map(|link| (node, link)))
            .filter(|(_, link)| self.links.get(link).is_some_and(|link| link.up))
    }

    /// Sends a `PING`, `PONG` or `MEET` with gossip about a sample of nodes and about all suspected
    /// nodes.
    pub(super) fn send_ping(&mut self, link_id: LinkId, kind: MessageType, now: Now) {
        self.send_ping_with(link_id, kind, &[], now);
    }

    /// Like [`Bus::send_ping`], but includes `news`: other shards' claims to slots that the
    /// receiver advertises as its own.
    pub(super) fn send_ping_with(
        &mut self,
        link_id: LinkId,
        kind: MessageType,
        news: &[SlotClaim],
        now: Now,
    ) {
        let Some(link) = self.links.get(&link_id).filter(|link| link.up) else {
            return;
        };
        let to = link.node;
        let peer = to.map(|ix| self.table.node(ix));
        let extended = link.extensions || peer.is_some_and(|node| node.has(flags::EXTENSIONS));
        let to_holdfast = link.holdfast || peer.is_some_and(|node| node.is_holdfast);
        let inbound = link.inbound;
        let reads_epochs = link.reads_epochs;

        // In durable server mode, send no gossip until the handshake is complete. The peer may turn
        // out to belong to an unrelated cluster, and would keep trying to contact the nodes that we
        // named.
        let is_greeted = peer.is_none_or(|node| node.has(flags::HANDSHAKE));
        let told = match self.cfg.server && is_greeted {
            true => Vec::new(),
            false => self.pick_gossip(to),
        };
        let mut gossip: Vec<_> = told.iter().map(|ix| self.gossip_about(*ix, now)).collect();
        gossip.extend(self.dialed_address(&self.links[&link_id], now));
        let extensions = extended.then(|| self.extensions((to_holdfast, reads_epochs), news, now));
        let owned = match reads_epochs && self.leads() {
            true => &self.log.owned[..],
            false => &[],
        };
        let header = self.header();
        let packet = encode_ping_with_owned(kind, &header, &gossip, extensions.as_ref(), owned);
        if kind != MessageType::Pong
            && let Some(link) = self.links.get_mut(&link_id)
        {
            link.ask(extended);
        }

        if let (false, Some(ix)) = (inbound, to) {
            let node = self.table.node_mut(ix);
            match kind {
                MessageType::Ping => node.liveness.await_answer(now),
                MessageType::Meet => node.conn.meet_sent = Some(now.mono_ms),
                _ => {}
            }
        }
        if let Some(ix) = to {
            trace!(
                "Sending {} packet to node {} ({}) on {} link",
                kind.name(),
                self.table.node(ix).id,
                self.human_name(ix),
                if inbound { "inbound" } else { "outbound" }
            );
        }
        self.push(link_id, kind, packet);
    }

    /// Sets whether messages omit the other nodes, because this node cannot vouch for them.
    pub fn withhold_gossip(&mut self, withholds: bool) {
        self.ticks.withholds_gossip = withholds;
    }

    pub(super) fn note_responder(&mut self, ix: Ix) {
        self.ticks.responders.truncate(RESPONDERS_MAX - 1);
        self.ticks.responders.push_front(self.table.node(ix).id);
    }

    /// Selects the nodes to gossip about: a tenth of all nodes by default, but at least three,
    /// starting at a random index. All suspected nodes are added, so that failure reports spread
    /// quickly.
    fn pick_gossip(&mut self, to: Option<Ix>) -> Vec<Ix> {
        if self.ticks.withholds_gossip {
            return Vec::new();
        }
        let count = self.table.len();
        let wanted = (count * usize::from(self.cfg.gossip_percent) / 100)
            .max(GOSSIP_MIN)
            .min(count.saturating_sub(2));
        let mut told = Vec::with_capacity(wanted + self.ticks.suspects);
        let start = (wanted > 0).then(|| self.rng.below(count));
        let is_eligible = |ix: &Ix| {
            let node = self.table.node(*ix);
            let dull = node.has(flags::PFAIL | flags::HANDSHAKE | flags::NOADDR)
                || (node.conn.link.is_none() && node.slot_count == 0);
            *ix != self.me && Some(*ix) != to && !dull
        };
        if let Some(start) = start {
            let nodes = (start..start + count).map(|at| self.table.nth(at));
            told.extend(nodes.filter(is_eligible).take(wanted));
        }
        if self.pace_ticks() > 0 {
            for id in &self.ticks.responders {
                let ix = self.table.lookup(id).filter(is_eligible);
                told.extend(ix.filter(|ix| !told.contains(ix)));
            }
        }
        if self.ticks.suspects > 0 {
            told.extend(self.table.places().into_iter().filter(|ix| {
                let node = self.table.node(*ix);
                node.has(flags::PFAIL) && !node.has(flags::HANDSHAKE)
            }));
        }
        told
    }

    pub(super) fn gossip_about(&self, ix: Ix, now: Now) -> GossipOut<'_> {
        let node = self.table.node(ix);
        let seconds = |at: Option<u64>| at.map_or(0, |at| (now.unix_of(at) / 1000) as u32);
        GossipOut {
            node: node.id,
            ping_sent_s: seconds(node.liveness.ping_sent),
            pong_received_s: seconds(node.liveness.pong_received),
            address: &node.addr.ip,
            port: self.ordered_ports(node.addr.port, node.addr.tls_port).0,
            bus_port: node.addr.bus_port,
            flags: node.flags,
            other_port: self.ordered_ports(node.addr.port, node.addr.tls_port).1,
        }
    }

    /// Builds the ping extensions. `reads_epochs` means that the receiver understands the separate
    /// `OWNED_SLOTS` extension. Our shard's own slot claims are then sent there and omitted here.
    fn extensions(
        &self,
        (to_holdfast, reads_epochs): (bool, bool),
        news: &[SlotClaim],
        now: Now,
    ) -> Extensions {
        let me = self.my();
        // Round the remaining TTL down to whole seconds. If it were rounded up, each hop would
        // extend it and it would never expire.
        let forgotten = self
            .forgotten
            .until
            .iter()
            .map(|(node, until)| ForgottenNode {
                node: *node,
                ttl_s: until.saturating_sub(now.mono_ms) / 1000,
            })
            .filter(|gone| gone.ttl_s > 0)
            .collect();
        Extensions {
            hostname: me.addr.hostname.clone(),
            human_nodename: me.announced.human_nodename.clone(),
            forgotten,
            shard: Some(me.shard),
            client_ipv4: me.announced.client_ipv4.clone(),
            client_ipv6: me.announced.client_ipv6.clone(),
            client_port: me.announced.client_port,
            client_tls_port: me.announced.client_tls_port,
            availability_zone: me.announced.availability_zone.clone(),
            holdfast: me.holdfast.clone().filter(|_| to_holdfast),
            line: self.served_line(now),
            claims: match to_holdfast {
                true => {
                    let own = self.own_claims().filter(|_| !reads_epochs);
                    let own = own.chain(self.claims_without_log());
                    own.chain(news).copied().collect()
                }
                false => Vec::new(),
            },
        }
    }

    /// Announces our role, slots and epoch to every node without waiting for the next ping.
    pub(super) fn broadcast_pong(&mut self, now: Now) {
        let links: Vec<LinkId> = self.live_links().map(|(_, link)| link).collect();
        for link in links {
            self.send_ping(link, MessageType::Pong, now);
        }
    }

    /// Like `broadcast_pong`, but only to the other replicas of our primary, which compare offsets.
    pub(super) fn notify_siblings(&mut self, now: Now) {
        let primary = self.my().replica_of;
        let siblings = self
            .live_links()
            .filter(|(node, _)| node.is_replica() && node.replica_of == primary);
        let links: Vec<LinkId> = siblings.map(|(_, link)| link).collect();
        for link in links {
            self.send_ping(link, MessageType::Pong, now);
        }
    }

    /// Like `broadcast_pong`, but only to the members of this node's shards.
    pub(super) fn notify_members(&mut self, now: Now) {
        let members = self
            .live_links()
            .filter(|(it, _)| it.shard == self.my().shard || self.has_member(&it.id));
        for link in Vec::from_iter(members.map(|(_, link)| link)) {
            self.send_ping(link, MessageType::Pong, now);
        }
    }

    pub(super) fn send_fail(&mut self, failed: Ix) {
        let packet = encode_fail(&self.header(), &self.table.node(failed).id);
        self.broadcast(MessageType::Fail, &packet);
    }

    /// Sends `to` an `UPDATE` with the slots of `about`, excluding those that `about` no longer
    /// claims. For `mflags`, see [`crate::wire::mflags`].
    pub(super) fn send_update(&mut self, to: Ix, about: Ix, mflags: u8) {
        let Some(link) = self
            .table
            .node(to)
            .conn
            .link
            .filter(|link| self.links.get(link).is_some_and(|l| l.up))
        else {
            return;
        };
        let epoch = self.advertised_epoch(about);
        if epoch == 0 {
            return;
        }
        let node = self.table.node(about);
        let mut slots = node.slots.clone();
        slots.subtract(&self.moves.not_claimed);
        let header = HeaderOut {
            mflags,
            ..self.header()
        };
        let packet = encode_update(&header, &node.id, epoch, &slots);
        self.push(link, MessageType::Update, packet);
    }

    /// Returns a link for election messages: the outbound one if it is up, or else the inbound one.
    ///
    /// The fallback matters after a partition, when the outbound link can recover up to a node
    /// timeout later than the inbound one. A vote that cannot be sent is lost, and the next
    /// election is several timeouts away.
    fn any_link(&self, node: &Node) -> Option<LinkId> {
        let is_up = |link: &LinkId| self.links.get(link).is_some_and(|l| l.up);
        [node.conn.link, node.conn.inbound]
            .into_iter()
            .flatten()
            .find(is_up)
    }

    pub(super) fn send_vote(&mut self, to: Ix) {
        let Some(link) = self.any_link(self.table.node(to)) else {
            return;
        };
        let packet = encode_bare(MessageType::FailoverAuthAck, &self.header());
        self.push(link, MessageType::FailoverAuthAck, packet);
    }

    /// Requests a vote from every node that has not voted yet; only primaries with slots can vote.
    /// With `force`, they vote even if our primary is up.
    pub(super) fn ask_for_votes(&mut self, force: bool) {
        let header = HeaderOut {
            mflags: if force { mflags::FORCE_ACK } else { 0 },
            ..self.header()
        };
        let packet = encode_bare(MessageType::FailoverAuthRequest, &header);
        let links: Vec<LinkId> = self
            .table
            .iter()
            .filter(|(_, node)| !node.has(flags::MYSELF | flags::HANDSHAKE))
            .filter(|(_, node)| !self.election.has_vote_of(&node.id))
            .filter_map(|(_, node)| self.any_link(node))
            .collect();
        for link in links {
            self.push(link, MessageType::FailoverAuthRequest, packet.clone());
        }
    }

    /// Asks our primary to transfer leadership to this node by sending `MFSTART`, as a Valkey
    /// replica does to start a manual failover. Returns `false` if there is no primary or no link
    /// to it.
    pub fn request_failover(&mut self) -> bool {
        let link = self
            .my()
            .replica_of
            .and_then(|primary| self.table.node(primary).conn.link);
        let Some(link) = link.filter(|link| self.links.get(link).is_some_and(|l| l.up)) else {
            return false;
        };
        let packet = encode_bare(MessageType::MfStart, &self.header());
        self.push(link, MessageType::MfStart, packet);
        true
    }

    /// Forwards a pub/sub message to all nodes or, with `sharded`, only to those in this node's
    /// shard.
    ///
    /// In durable server mode (one shard that appears standalone), sharded messages also go to all
    /// nodes. Clients can subscribe on the witness, which the bus lists under a different shard ID.
    pub fn publish(&mut self, sharded: bool, channel: &[u8], message: &[u8]) {
        self.publish_except(&[], sharded, channel, message);
    }

    /// Like [`Bus::publish`], but skips the nodes in `except`.
    pub fn publish_except(
        &mut self,
        except: &[NodeId],
        sharded: bool,
        channel: &[u8],
        message: &[u8],
    ) {
        let kind = if sharded {
            MessageType::PublishShard
        } else {
            MessageType::Publish
        };
        let shard = self.my().shard;
        let mut targets = Vec::new();
        for (node, link) in self.live_links() {
            if except.contains(&node.id) || sharded && node.shard != shard && !self.config().server
            {
                continue;
            }
            // A light message does not identify its sender, so the peer must already have
            // associated this link with us.
            let greeted = self.links.get(&link).is_some_and(|l| {
                node.liveness
                    .pong_received
                    .is_some_and(|at| at >= l.created)
            });
            targets.push((link, greeted && node.has(flags::LIGHT_PUBLISH)));
        }
        let full = targets
            .iter()
            .any(|(_, light)| !light)
            .then(|| encode_publish(&self.header(), sharded, channel, message));
        let light = targets
            .iter()
            .any(|(_, light)| *light)
            .then(|| encode_publish_light(sharded, channel, message));
        for (link, is_light) in targets {
            if let Some(packet) = if is_light { &light } else { &full } {
                self.push(link, kind, packet.clone());
            }
        }
    }
}
