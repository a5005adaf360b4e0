//! Building and sending messages.

use super::{Bus, Ix, flags};
use crate::api::{Action, LinkId, Now};
use crate::claim::SlotClaim;
use crate::node::Node;
use crate::wire::{
    Extensions, ForgottenNode, GossipOut, HeaderOut, MessageType, encode_bare, encode_fail,
    encode_greeting, encode_publish, encode_publish_light, encode_update, mflags,
};
use bytes::Bytes;
use tracing::trace;

/// The fewest gossip entries in a ping, if there are as many nodes to tell of.
const GOSSIP_MIN: usize = 3;

impl Bus {
    /// The header of everything that we send. A replica speaks of its primary's slots and epoch.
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
                true => self.told_epoch(self.me),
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

    /// The config epoch under which others are told of a primary's slots. 0 if its claim is not to count.
    ///
    /// An operator may have given the slots of a lost durable shard to a node without a log. That one
    /// deletes their keys for a greater epoch. So a member of the shard that has started again does not
    /// repeat what `nodes.conf` says. It claims the slots once it leads, or once it has heard the leader.
    fn told_epoch(&self, primary: Ix) -> u64 {
        let node = self.table.node(primary);
        // A witness is a member of shards that have other names than its own.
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

    /// Plain and TLS port in the order in which messages name them, or the other way round: first comes the one of the kind that the
    /// bus itself uses.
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

    /// Sends to every node that has a link of ours and whose name is known.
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

    /// Sends a `PING`, `PONG` or `MEET` with news of some other nodes, and of all suspects.
    pub(super) fn send_ping(&mut self, link_id: LinkId, kind: MessageType, now: Now) {
        self.send_ping_with(link_id, kind, &[], now);
    }

    /// As [`Bus::send_ping`], with claims of other shards to slots that the receiver says are its own.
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

        // A node that is greeted may be of a cluster. It would go on to look for those it is told of.
        let is_greeted = peer.is_none_or(|node| node.has(flags::HANDSHAKE));
        let told = match self.cfg.server && is_greeted {
            true => Vec::new(),
            false => self.pick_gossip(to),
        };
        let gossip: Vec<_> = told.iter().map(|ix| self.gossip_about(*ix, now)).collect();
        let extensions = extended.then(|| self.extensions((to_holdfast, reads_epochs), news, now));
        let owned = match reads_epochs && self.leads() {
            true => &self.log.owned[..],
            false => &[],
        };
        let header = self.header();
        let packet = encode_greeting(kind, &header, &gossip, extensions.as_ref(), owned);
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

    /// A tenth of the nodes (by default), but at least three, from a random place on; then every suspect, so that failure
    /// reports spread fast.
    fn pick_gossip(&mut self, to: Option<Ix>) -> Vec<Ix> {
        let places = self.table.places();
        let wanted = (places.len() * usize::from(self.cfg.gossip_percent) / 100)
            .max(GOSSIP_MIN)
            .min(places.len().saturating_sub(2));
        let mut told = Vec::with_capacity(wanted + self.ticks.suspects);
        if wanted > 0 {
            let start = self.rng.below(places.len());
            for ix in places.iter().cycle().skip(start).take(places.len()) {
                let node = self.table.node(*ix);
                let dull = node.has(flags::PFAIL | flags::HANDSHAKE | flags::NOADDR)
                    || (node.conn.link.is_none() && node.slot_count == 0);
                if *ix != self.me && Some(*ix) != to && !dull {
                    told.push(*ix);
                    if told.len() == wanted {
                        break;
                    }
                }
            }
        }
        if self.ticks.suspects > 0 {
            told.extend(places.into_iter().filter(|ix| {
                let node = self.table.node(*ix);
                node.has(flags::PFAIL) && !node.has(flags::HANDSHAKE)
            }));
        }
        told
    }

    fn gossip_about(&self, ix: Ix, now: Now) -> GossipOut<'_> {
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

    /// `reads_epochs`: the receiver is told in another way what our shard's log owns.
    fn extensions(
        &self,
        (to_holdfast, reads_epochs): (bool, bool),
        news: &[SlotClaim],
        now: Now,
    ) -> Extensions {
        let me = self.my();
        // In whole seconds that are left. Rounded up they would never be over: each node would tell
        // the next one to forget a moment longer.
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

    /// Tells every node our role, slots and epoch now, without waiting for the next ping.
    pub(super) fn broadcast_pong(&mut self, now: Now) {
        let links: Vec<LinkId> = self.live_links().map(|(_, link)| link).collect();
        for link in links {
            self.send_ping(link, MessageType::Pong, now);
        }
    }

    /// The same, to the other replicas of our primary only: they compare offsets.
    pub(super) fn tell_siblings(&mut self, now: Now) {
        let primary = self.my().replica_of;
        let siblings = self
            .live_links()
            .filter(|(node, _)| node.is_replica() && node.replica_of == primary);
        let links: Vec<LinkId> = siblings.map(|(_, link)| link).collect();
        for link in links {
            self.send_ping(link, MessageType::Pong, now);
        }
    }

    pub(super) fn send_fail(&mut self, failed: Ix) {
        let packet = encode_fail(&self.header(), &self.table.node(failed).id);
        self.broadcast(MessageType::Fail, &packet);
    }

    /// Tells `to` who owns what it claims. Slots that the owner itself has stopped claiming are left out.
    /// `mflags`: see [`crate::wire::mflags`].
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
        let epoch = self.told_epoch(about);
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

    /// The link to send a part of an election over: ours, or else the one that the node has made.
    ///
    /// After a partition the two come back up to a node time-out apart. A vote that is not told is
    /// lost, and the next election has to wait for several time-outs.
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

    /// Asks everybody for a vote who has not given it; only primaries with slots have one. `force`: also
    /// if our primary is up.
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

    /// Asks our primary to hand its leadership to us: the message with which a Valkey replica begins a manual failover. False if
    /// there is no primary, or no link to it.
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

    /// Passes a client's message on: to all nodes, or with `sharded` to those of this node's shard.
    /// A durable server sends both kinds to all nodes: its witness has subscribers, but is listed in
    /// a shard of its own.
    pub fn publish(&mut self, sharded: bool, channel: &[u8], message: &[u8]) {
        let kind = if sharded {
            MessageType::PublishShard
        } else {
            MessageType::Publish
        };
        let shard = self.my().shard;
        let mut targets = Vec::new();
        for (node, link) in self.live_links() {
            if sharded && node.shard != shard && !self.config().server {
                continue;
            }
            // A light message says nothing of its sender, so the other end must know it by this very link.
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
