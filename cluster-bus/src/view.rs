//! Read-only views of the bus state, for `CLUSTER` commands and routing.

use crate::api::{CommittedShard, Now};
use crate::bus::Bus;
use crate::conf;
use crate::node::{Ix, Node};
use crate::wire::{Membership, MessageType, flags};
use holdfast_ids::{NodeId, ShardId, ShardRole, SlotSet};
use std::collections::BTreeMap;
use std::fmt::Write;

/// How a client is connected. Replies contain addresses and ports of the same kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Reach {
    pub tls: bool,
    /// Whether the client uses IPv6.
    pub ipv6: bool,
}

/// A node as presented to clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeView {
    pub id: NodeId,
    pub shard: ShardId,
    /// IP address, as text; empty if unknown.
    pub ip: String,
    /// Address for IPv4 clients: the announced one, or else `ip`.
    pub client_ipv4: String,
    /// Address for IPv6 clients: the announced one, or else `ip`.
    pub client_ipv6: String,
    pub port: u16,
    /// TLS port for clients; 0 if none.
    pub tls_port: u16,
    pub bus_port: u16,
    /// Host name; may be empty.
    pub hostname: String,
    /// Availability zone; may be empty.
    pub availability_zone: String,
    /// Whether this is the local node.
    pub myself: bool,
    pub replica: bool,
    /// The node's primary, if it is a replica and its primary is known.
    pub primary: Option<NodeId>,
    /// Whether the node is a witness, which votes in shards but stores no data. Clients must never
    /// be sent there.
    pub witness: bool,
    /// Whether the node has no slots and has not yet declared whether it is a witness.
    pub undeclared: bool,
    /// Whether the node is marked `FAIL`, was removed from its shard, or has no known address.
    pub failed: bool,
    /// Whether the node is marked `PFAIL`: the local node cannot reach it.
    pub suspect: bool,
    /// Whether the handshake is still in progress, so that `id` is a placeholder.
    pub handshake: bool,
    /// Whether the outbound link is up. Always `true` for the local node.
    pub connected: bool,
    /// Whether the node has sent a message since our startup. Always `true` for the local node.
    pub heard: bool,
    /// Replication offset, in bytes.
    pub offset: u64,
    /// The config epoch; for a replica, that of its primary.
    pub epoch: u64,
    pub slots: SlotSet,
    /// Whether this is a Holdfast node whose shard uses `durability quorum`.
    pub quorum: bool,
    /// Whether `shard` is a placeholder, because the node has not advertised its shard yet.
    pub shard_is_guessed: bool,
    /// Which cluster or durable server the node last said that it belongs to.
    pub membership: Membership,
    /// The port on which the node serves the Sentinel protocol; 0 if none.
    pub sentinel_port: u16,
}

/// A link, for `CLUSTER LINKS`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LinkView {
    /// Whether the peer opened the link.
    pub inbound: bool,
    pub node: NodeId,
    /// Creation time, in Unix milliseconds.
    pub created_unix_ms: u64,
    /// Bytes waiting to be sent.
    pub queued: u64,
}

/// Formats flags as in `CLUSTER NODES`.
pub(crate) fn flag_names(bits: u16) -> String {
    const NAMES: [(u16, &str); 8] = [
        (flags::MYSELF, "myself"),
        (flags::PRIMARY, "master"),
        (flags::REPLICA, "slave"),
        (flags::PFAIL, "fail?"),
        (flags::FAIL, "fail"),
        (flags::HANDSHAKE, "handshake"),
        (flags::NOADDR, "noaddr"),
        (flags::NOFAILOVER, "nofailover"),
    ];
    let names: Vec<&str> = NAMES
        .iter()
        .filter(|(bit, _)| bits & bit != 0)
        .map(|(_, name)| *name)
        .collect();
    if names.is_empty() {
        "noflags".into()
    } else {
        names.join(",")
    }
}

impl NodeView {
    /// Returns the address to give a client with this kind of connection.
    pub fn ip_for(&self, reach: Reach) -> &str {
        match reach.ipv6 {
            true => &self.client_ipv6,
            false => &self.client_ipv4,
        }
    }

    /// Returns the port to give a client with this kind of connection.
    pub fn port_for(&self, reach: Reach) -> u16 {
        if reach.tls { self.tls_port } else { self.port }
    }
}

/// Appends slots as in `CLUSTER NODES`: ` 7 10-20`.
pub(crate) fn write_slots(out: &mut String, slots: &SlotSet) {
    for (start, end) in slots.ranges() {
        write_slot(out, ' ', start);
        if start != end {
            write_slot(out, '-', end);
        }
    }
}

/// Appends a separator and a slot number. `write!` is several times slower, and `nodes.conf` may
/// list every slot individually.
fn write_slot(out: &mut String, before: char, slot: u16) {
    out.push(before);
    let mut unit = 10_000;
    while unit > 1 && slot < unit {
        unit /= 10;
    }
    while unit > 0 {
        out.push(char::from(b'0' + (slot / unit % 10) as u8));
        unit /= 10;
    }
}

impl Bus {
    /// Returns our shard's leader if `node` should be shown as its replica although the bus still
    /// lists `node` as an empty primary. That happens when `node` is a Raft member of our shard but
    /// has not announced its replica role yet.
    fn led_by_log(&self, node: &Node) -> Option<NodeId> {
        let truth = self.shard_truth()?;
        let leader = match truth.role {
            ShardRole::Primary => self.my_id(),
            ShardRole::Replica => truth.primary?,
            ShardRole::Witness | ShardRole::Removed => return None,
        };
        // Witnesses are members too, but are not replicas of the leader.
        let has_data = node.witness == Some(false);
        let is_member = self.has_member(&node.id) && !node.has(flags::MYSELF);
        let is_late = node.is_primary() && node.slot_count == 0 && node.id != leader;
        let is_known = self.table().lookup(&leader).is_some();
        (is_member && has_data && is_late && is_known).then_some(leader)
    }

    fn view_of(&self, ix: Ix, node: &Node) -> NodeView {
        let port = |announced: u16, port: u16| if announced != 0 { announced } else { port };
        let ip = |announced: &str| match announced.is_empty() {
            true => node.addr.ip.clone(),
            false => announced.to_owned(),
        };
        let holdfast = node.holdfast.as_ref();
        let leader = self.led_by_log(node);
        NodeView {
            id: node.id,
            shard: node.shard,
            ip: node.addr.ip.clone(),
            client_ipv4: ip(&node.announced.client_ipv4),
            client_ipv6: ip(&node.announced.client_ipv6),
            port: port(node.announced.client_port, node.addr.port),
            tls_port: port(node.announced.client_tls_port, node.addr.tls_port),
            bus_port: node.addr.bus_port,
            hostname: node.addr.hostname.clone(),
            availability_zone: node.announced.availability_zone.clone(),
            myself: node.has(flags::MYSELF),
            replica: node.is_replica() || leader.is_some(),
            primary: leader.or_else(|| Some(self.table().node(node.replica_of?).id)),
            witness: node.is_witness(),
            undeclared: node.is_undeclared(),
            failed: node.has(flags::FAIL) || node.is_removed() || node.has_no_address(),
            suspect: node.has(flags::PFAIL),
            handshake: node.has(flags::HANDSHAKE),
            connected: self.is_linked(node) || node.has(flags::MYSELF),
            offset: node.offset,
            epoch: self.table().epoch(ix),
            slots: node.slots.clone(),
            quorum: holdfast.is_some_and(|info| info.quorum),
            sentinel_port: node.announced.sentinel_port,
            heard: node.heard || node.has(flags::MYSELF),
            shard_is_guessed: node.shard_is_guessed,
            membership: match ix == self.me_ix() {
                true => self.membership(),
                false => node.membership,
            },
        }
    }

    /// Returns whether this node's shard has a known leader. Always `true` under
    /// `durability async`.
    pub(crate) fn shard_is_led(&self) -> bool {
        let truth = self.shard_truth();
        match truth.map(|truth| truth.role) {
            None => !self.config().quorum || self.announced_leader().is_some(),
            // A leader without a quorum serves no clients.
            Some(ShardRole::Primary) => self.table().node(self.me_ix()).is_followed(),
            Some(ShardRole::Witness) => true,
            Some(ShardRole::Replica) => truth.is_some_and(|truth| truth.primary.is_some()),
            Some(ShardRole::Removed) => false,
        }
    }

    pub fn my_id(&self) -> NodeId {
        self.table().node(self.me_ix()).id
    }

    pub fn my_shard(&self) -> ShardId {
        self.table().node(self.me_ix()).shard
    }

    pub fn myself(&self) -> NodeView {
        self.view_of(self.me_ix(), self.table().node(self.me_ix()))
    }

    pub fn node(&self, id: &NodeId) -> Option<NodeView> {
        let ix = self.table().lookup(id)?;
        Some(self.view_of(ix, self.table().node(ix)))
    }

    /// Returns the time since the node's last message, if it has sent one since our startup.
    pub fn silent_ms(&self, id: &NodeId, now: Now) -> Option<u64> {
        let node = self.table().node(self.table().lookup(id)?);
        node.heard
            .then(|| now.mono_ms.saturating_sub(node.liveness.data_received))
    }

    /// Returns all nodes, ordered by ID.
    pub fn nodes(&self) -> Vec<NodeView> {
        self.table()
            .iter()
            .map(|(ix, node)| self.view_of(ix, node))
            .collect()
    }

    /// Returns the number of known nodes, including this one.
    pub fn node_count(&self) -> usize {
        self.table().len()
    }

    /// Returns a counter that increases whenever routing state changes.
    pub fn view_version(&self) -> u64 {
        self.version()
    }

    /// Under `durability quorum`: returns the latest state from the shard's log.
    pub fn truth(&self) -> Option<&CommittedShard> {
        self.shard_truth()
    }

    /// Returns the owner of `slot`.
    pub fn slot_owner(&self, slot: u16) -> Option<NodeId> {
        self.table()
            .owner(slot)
            .map(|owner| self.table().node(owner).id)
    }

    /// Returns a table with one entry per slot: the index that `place` returns for the slot's
    /// owner. The entry is [`NO_OWNER`](crate::NO_OWNER) if the slot is unassigned or `place`
    /// returns `None`.
    pub fn slot_owners(&self, place: &dyn Fn(&NodeId) -> Option<u16>) -> Vec<u16> {
        self.table().owners_by(place)
    }

    /// Returns the inclusive ranges of slots with the same owner, in ascending order.
    pub fn slot_ranges(&self) -> Vec<(u16, u16, NodeId)> {
        self.table()
            .runs()
            .iter()
            .copied()
            .map(|(start, end, ix)| (start, end, self.table().node(ix).id))
            .collect()
    }

    /// Returns the replicas of a primary, ordered by ID.
    pub fn replicas_of(&self, primary: &NodeId) -> Vec<NodeView> {
        match self.table().lookup(primary) {
            Some(ix) => self
                .table()
                .replicas(ix)
                .map(|(ix, node)| self.view_of(ix, node))
                .collect(),
            None => Vec::new(),
        }
    }

    /// Returns the slots marked `MIGRATING` by `SETSLOT`, with their targets.
    pub fn migrating(&self) -> BTreeMap<u16, NodeId> {
        self.open_slots()
            .0
            .iter()
            .map(|(slot, peer)| (*slot, self.table().node(*peer).id))
            .collect()
    }

    /// Returns the slots marked `IMPORTING` by `SETSLOT`, with their sources.
    pub fn importing(&self) -> BTreeMap<u16, NodeId> {
        self.open_slots()
            .1
            .iter()
            .map(|(slot, peer)| (*slot, self.table().node(*peer).id))
            .collect()
    }

    /// Returns the links of all nodes, with each node's outbound link before its inbound one.
    pub fn link_views(&self) -> Vec<LinkView> {
        let mut views = Vec::new();
        for (_, node) in self.table().iter() {
            for link in [node.conn.link, node.conn.inbound].into_iter().flatten() {
                if let Some((inbound, created_unix_ms, queued)) = self.link_facts(link) {
                    views.push(LinkView {
                        inbound,
                        node: node.id,
                        created_unix_ms,
                        queued,
                    });
                }
            }
        }
        views
    }

    /// Returns a node's `CLUSTER NODES` line, without the trailing newline.
    pub fn describe(&self, id: &NodeId, reach: Reach, now: Now) -> Option<String> {
        let ix = self.table().lookup(id)?;
        Some(self.line(ix, self.table().node(ix), reach, now))
    }

    /// Returns the flags and primary that clients see for a node.
    ///
    /// A witness votes but serves no keys, so clients must not use it. It is not shown as a
    /// primary, because tools send writes to every primary and move slots to empty ones. It is not
    /// shown as the replica of a real primary either, because some clients read from those. It is
    /// therefore shown as a replica of itself. A node that has not yet said whether it is a witness
    /// is shown as `handshake`.
    fn shown_as(&self, node: &Node) -> (u16, Option<NodeId>) {
        let primary = node.replica_of.map(|primary| self.table().node(primary).id);
        let mut flags = node.flags;
        if node.is_removed() {
            // Show a removed node as failed, so that clients and tools avoid it.
            flags |= flags::FAIL;
        }
        if node.has_no_address() {
            // As in Valkey, show a node without an address as failed. Internally it fails only once
            // a majority agrees.
            flags = flags & !flags::PFAIL | flags::FAIL;
        }
        let followed = match node.is_witness() {
            true => Some(node.id),
            false => self.led_by_log(node),
        };
        match followed {
            Some(_) => (flags & !flags::PRIMARY | flags::REPLICA, followed),
            None if node.is_undeclared() => (flags & !flags::PRIMARY | flags::HANDSHAKE, primary),
            None => (flags, primary),
        }
    }

    fn line(&self, ix: Ix, node: &Node, reach: Reach, now: Now) -> String {
        let view = self.view_of(ix, node);
        let mut out = format!(
            "{} {}:{}@{}",
            node.id,
            view.ip_for(reach),
            view.port_for(reach),
            node.addr.bus_port
        );
        if !node.addr.hostname.is_empty() {
            out.push(',');
            out.push_str(&node.addr.hostname);
        }
        let shown = self.shown_as(node);
        conf::write_tail(self, &mut out, (ix, node), shown, now);
        if node.has(flags::MYSELF) {
            conf::write_open(&mut out, &self.shown_open());
        }
        out
    }

    /// Returns the migrating and importing slots to show in `CLUSTER NODES`.
    ///
    /// This includes slots that are open only in the shard's Raft log, because the bus has
    /// forgotten the peer node. Such a slot accepts no new keys and blocks all slot migrations.
    /// Showing it lets `valkey-cli --cluster fix` close it.
    fn shown_open(&self) -> conf::OpenSlots {
        let mut open = conf::open_slots(self.migrating(), self.importing());
        for (slot, (way, peer)) in self.open_in_log() {
            let owner = self.table().owner(*slot);
            let is_ours = owner.is_some_and(|ix| self.table().node(ix).shard == self.my_shard());
            // Show a migrating slot only if we own it, and an importing slot only if we do not. The
            // log's entry can be outdated, because the bus may learn of an ownership change first.
            if is_ours == (*way == '>') {
                open.entry(*slot).or_insert((*way, *peer));
            }
        }
        open
    }

    /// Returns the `CLUSTER NODES` reply for a client.
    pub fn describe_all(&self, reach: Reach, now: Now) -> String {
        let mut out = String::new();
        for (ix, node) in self.table().iter() {
            out.push_str(&self.line(ix, node, reach, now));
            out.push('\n');
        }
        out
    }

    /// Returns the `CLUSTER INFO` reply.
    pub fn info(&self) -> String {
        let (mut assigned, mut ok, mut pfail, mut fail) = (0, 0, 0, 0);
        let (mut nodes_pfail, mut nodes_fail, mut voting_pfail, mut voting_fail) = (0, 0, 0, 0);
        for (_, node) in self.table().iter() {
            assigned += node.slot_count;
            if node.has(flags::FAIL) || node.lacks_quorum {
                fail += node.slot_count;
            } else if node.has(flags::PFAIL) {
                pfail += node.slot_count;
            } else {
                ok += node.slot_count;
            }
            if node.has(flags::PFAIL) {
                nodes_pfail += 1;
                voting_pfail += usize::from(node.votes());
            }
            if node.has(flags::FAIL) {
                nodes_fail += 1;
                voting_fail += usize::from(node.votes());
            }
        }
        let mut out = String::new();
        let mut line = |name: &str, value: &dyn std::fmt::Display| {
            // Writing to a `String` cannot fail.
            let _ = write!(out, "{name}:{value}\r\n");
        };
        let is_ok = self.is_ok() && self.shard_is_led();
        line("cluster_state", &if is_ok { "ok" } else { "fail" });
        line("cluster_slots_assigned", &assigned);
        line("cluster_slots_ok", &ok);
        line("cluster_slots_pfail", &pfail);
        line("cluster_slots_fail", &fail);
        line("cluster_nodes_pfail", &nodes_pfail);
        line("cluster_nodes_fail", &nodes_fail);
        line("cluster_voting_nodes_pfail", &voting_pfail);
        line("cluster_voting_nodes_fail", &voting_fail);
        line("cluster_known_nodes", &self.table().len());
        line("cluster_size", &self.size());
        line("cluster_current_epoch", &self.epochs().0);
        line("cluster_my_epoch", &self.table().epoch(self.me_ix()));
        if let Some(truth) = self.truth() {
            line("cluster_slots_put_aside", &truth.put_aside);
        }
        let stats = self.stats();
        for (direction, counts) in [("sent", &stats.sent), ("received", &stats.received)] {
            for kind in MessageType::ALL {
                let count = counts[kind as usize];
                if count != 0 {
                    line(
                        &format!("cluster_stats_messages_{}_{direction}", kind.name()),
                        &count,
                    );
                }
            }
            line(
                &format!("cluster_stats_messages_{direction}"),
                &counts.iter().sum::<u64>(),
            );
        }
        line("cluster_stats_bytes_sent", &stats.bytes_sent);
        line("cluster_stats_bytes_received", &stats.bytes_received);
        line("cluster_stats_pubsub_bytes_sent", &stats.pubsub_bytes_sent);
        line(
            "cluster_stats_pubsub_bytes_received",
            &stats.pubsub_bytes_received,
        );
        line("cluster_stats_module_bytes_sent", &0);
        line(
            "cluster_stats_module_bytes_received",
            &stats.module_bytes_received,
        );
        line(
            "total_cluster_links_buffer_limit_exceeded",
            &stats.links_over_limit,
        );
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_written_in_decimal() {
        for slot in 0..holdfast_ids::SLOTS {
            let mut out = String::new();
            write_slot(&mut out, ' ', slot);
            assert_eq!(out, format!(" {slot}"));
        }
        let mut out = String::new();
        write_slots(
            &mut out,
            &SlotSet::from_ranges([(0, 0), (9, 10), (16383, 16383)]),
        );
        assert_eq!(out, " 0 9-10 16383");
    }
}
