//! Reads and writes `nodes.conf` in Valkey's format, so that either server can start from the
//! other's file.
//!
//! The file has one line per node, followed by a line of variables:
//!
//! ```text
//! <id> <ip>:<port>@<bus port>,<hostname>[,<name>=<value>]* <flags> <primary|-> <ping> <pong> <epoch> <link> <slots>*
//! vars currentEpoch <n> lastVoteEpoch <n> [metNobody 1]
//!      [slotsVacated <first>-<last>[,<first>-<last>]*] [slotsTaken <claim>[,<claim>]*]
//!      [slotsAdded <first>-<last>[,<first>-<last>]*] [sentinelPort <id>:<port>]*
//! ```
//!
//! Slots are written as `7` or `0-99`. This node's line may also contain `[7->-<node>]` (migrating)
//! and `[7-<-<node>]` (importing). The auxiliary field names are `availability-zone`,
//! `client-tls-port`, `client-tcp-port`, `client-ipv6`, `client-ipv4`, `tls-port`, `tcp-port`,
//! `nodename` and `shard-id`. A claim is `<first>-<last>:<epoch>.<by>.<moves>.<owner>`: see
//! [`SlotClaim`].
//!
//! Empty lines and unknown variables are skipped; Valkey likewise skips ours. The driver writes a
//! new file and renames it over the old one, so that a crash leaves one complete version.

use crate::api::Now;
use crate::bus::Bus;
use crate::claim::{SlotClaim, SlotClaims};
use crate::node::{Ix, Node, Table};
use crate::view::{flag_names, write_slots};
use crate::wire::flags;
use holdfast_ids::{NodeId, SETTLED, SLOTS, ShardId, SlotEpoch, SlotSet};
use std::collections::BTreeMap;
use std::fmt::Write;

/// Open (migrating or importing) slots as shown on a node's line: the direction, `>` or `<`, and
/// the peer.
pub(crate) type OpenSlots = BTreeMap<u16, (char, NodeId)>;

/// A parse error in `nodes.conf`. Startup must abort, because the file holds the node's ID and
/// votes.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("line {line}: {what}")]
pub struct ConfError {
    /// The 1-based line number; 0 if the error concerns the whole file.
    pub line: usize,
    pub what: &'static str,
}

/// A node's line in `nodes.conf`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConfNode {
    /// The node ID; always set after parsing.
    pub id: Option<NodeId>,
    /// IP address, as text; may be empty.
    pub ip: String,
    pub port: u16,
    /// Client TLS port; 0 if none.
    pub tls_port: u16,
    pub bus_port: u16,
    /// Host name; may be empty.
    pub hostname: String,
    /// Human-readable name; may be empty.
    pub human_nodename: String,
    /// Availability zone; may be empty.
    pub availability_zone: String,
    /// Address for IPv4 clients; may be empty.
    pub client_ipv4: String,
    /// Address for IPv6 clients; may be empty.
    pub client_ipv6: String,
    /// Port for clients; 0 if none.
    pub client_port: u16,
    /// TLS port for clients; 0 if none.
    pub client_tls_port: u16,
    /// The shard ID; `None` if the file predates shard IDs.
    pub shard: Option<ShardId>,
    pub flags: u16,
    pub replica_of: Option<NodeId>,
    /// A ping was pending.
    pub ping_pending: bool,
    /// A pong had been received.
    pub pong_seen: bool,
    pub config_epoch: u64,
    pub slots: SlotSet,
}

/// The contents of a `nodes.conf`. Exactly one node has [`flags::MYSELF`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NodesConf {
    /// The nodes, in the file's order.
    pub nodes: Vec<ConfNode>,
    /// This node's migrating slots, with their targets.
    pub migrating: Vec<(u16, NodeId)>,
    /// This node's importing slots, with their sources.
    pub importing: Vec<(u16, NodeId)>,
    /// The greatest epoch seen.
    pub current_epoch: u64,
    /// The epoch in which this node last voted.
    pub last_vote_epoch: u64,
    /// Whether this node has joined no cluster since its first start or last reset.
    pub has_met_nobody: bool,
    /// Slots that this node's shard has lost. Their keys may still be in the node's data files.
    pub vacated: SlotSet,
    /// Slots that an operator has added to this node, and that still need new epochs.
    pub added: SlotSet,
    /// Claims to slots that an operator reassigned. The previous owner may not know about them yet.
    pub taken: SlotClaims,
    /// The `sentinel-port` of each node that has one.
    pub sentinel_ports: BTreeMap<NodeId, u16>,
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T, &'static str> {
    text.parse().map_err(|_| "not a number in the valid range")
}

/// Parses `<first>-<last>[,<first>-<last>]*`.
fn slot_runs(text: &str) -> Option<SlotSet> {
    let run = |run: &str| {
        let (first, last) = run.split_once('-')?;
        let (first, last) = (number::<u16>(first).ok()?, number::<u16>(last).ok()?);
        (first <= last && last < SLOTS).then_some((first, last))
    };
    let runs: Option<Vec<_>> = text.split(',').map(run).collect();
    runs.map(SlotSet::from_ranges)
}

/// Parses a claim; see the module documentation for the format.
fn claim(text: &str) -> Option<SlotClaim> {
    let (slots, claim) = text.split_once(':')?;
    let (first, last) = slots.split_once('-')?;
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    let mut parts = claim.split('.');
    let claim = SlotClaim {
        first,
        last,
        epoch: SlotEpoch {
            taken: parts.next()?.parse().ok()?,
            by: parts.next()?.parse().ok()?,
            moves: parts.next()?.parse().ok()?,
        },
        owner: parts.next()?.parse().ok()?,
    };
    (first <= last && last < SLOTS && parts.next().is_none()).then_some(claim)
}

/// Returns the claims that result from an operator's slot assignment. A shard that was down at the
/// time needs them to learn that it has lost the slots. Other claims are omitted, because they
/// cannot be newer than what that shard's own log says.
pub(crate) fn saved_claims(claims: &SlotClaims) -> impl Iterator<Item = &SlotClaim> {
    claims.iter().filter(|claim| claim.epoch.taken > SETTLED)
}

fn write_taken(claims: &SlotClaims, out: &mut String) {
    for (i, claim) in saved_claims(claims).enumerate() {
        let before = if i == 0 { " slotsTaken " } else { "," };
        let SlotClaim {
            first,
            last,
            epoch,
            owner,
        } = claim;
        let SlotEpoch { taken, by, moves } = epoch;
        // Writing to a `String` cannot fail.
        let _ = write!(out, "{before}{first}-{last}:{taken}.{by}.{moves}.{owner}");
    }
}

impl NodesConf {
    /// Parses a file. An empty file, left by a crash right after its creation, is an error: see
    /// [`NodesConf::is_blank`].
    pub fn parse(text: &str) -> Result<NodesConf, ConfError> {
        let mut conf = NodesConf::default();
        for (index, line) in text.lines().enumerate() {
            let fields: Vec<&str> = line.split_ascii_whitespace().collect();
            let read = match fields.first() {
                None => Ok(()),
                Some(first) if first.eq_ignore_ascii_case("vars") => conf.read_vars(&fields[1..]),
                Some(_) => conf.read_node(&fields),
            };
            read.map_err(|what| ConfError {
                line: index + 1,
                what,
            })?;
        }
        if conf
            .nodes
            .iter()
            .filter(|node| node.flags & flags::MYSELF != 0)
            .count()
            != 1
        {
            return Err(ConfError {
                line: 0,
                what: "not exactly one node is flagged as myself",
            });
        }
        Ok(conf)
    }

    /// Returns whether the file is blank, which means that the node is new.
    pub fn is_blank(text: &str) -> bool {
        text.trim().is_empty()
    }

    /// Returns this node's ID and shard ID.
    pub fn myself(&self) -> Option<(NodeId, Option<ShardId>)> {
        let me = self
            .nodes
            .iter()
            .find(|node| node.flags & flags::MYSELF != 0)?;
        Some((me.id?, me.shard))
    }

    fn read_vars(&mut self, fields: &[&str]) -> Result<(), &'static str> {
        for pair in fields.chunks(2) {
            let [name, value] = pair else {
                return Err("a variable without a value");
            };
            if name.eq_ignore_ascii_case("currentEpoch") {
                self.current_epoch = number(value)?;
            } else if name.eq_ignore_ascii_case("lastVoteEpoch") {
                self.last_vote_epoch = number(value)?;
            } else if name.eq_ignore_ascii_case("metNobody") {
                self.has_met_nobody = number::<u64>(value)? != 0;
            } else if name.eq_ignore_ascii_case("slotsVacated") {
                self.vacated = slot_runs(value).ok_or("bad vacated slots")?;
            } else if name.eq_ignore_ascii_case("slotsAdded") {
                self.added = slot_runs(value).ok_or("bad added slots")?;
            } else if name.eq_ignore_ascii_case("sentinelPort") {
                let (id, port) = value.split_once(':').ok_or("bad Sentinel port")?;
                let id = id.parse().map_err(|_| "bad node id for a Sentinel port")?;
                self.sentinel_ports.insert(id, number(port)?);
            } else if name.eq_ignore_ascii_case("slotsTaken") {
                let claims: Option<Vec<SlotClaim>> = value.split(',').map(claim).collect();
                self.taken.merge(&claims.ok_or("invalid slot claim")?);
            }
        }
        Ok(())
    }

    fn read_node(&mut self, fields: &[&str]) -> Result<(), &'static str> {
        let [
            id,
            address,
            flag_list,
            primary,
            ping,
            pong,
            epoch,
            _link,
            slots @ ..,
        ] = fields
        else {
            return Err("fewer than eight fields");
        };
        let id: NodeId = id
            .parse()
            .map_err(|_| "bad node id: one has 40 digits and lower-case letters")?;
        if self.nodes.iter().any(|node| node.id == Some(id)) {
            return Err("node id twice");
        }
        let mut node = ConfNode {
            id: Some(id),
            ..ConfNode::default()
        };
        node.read_address(address)?;
        for flag in flag_list.split(',') {
            node.flags |= match flag.to_ascii_lowercase().as_str() {
                "myself" => flags::MYSELF,
                "master" | "primary" => flags::PRIMARY,
                "slave" | "replica" => flags::REPLICA,
                "fail?" => flags::PFAIL,
                "fail" => flags::FAIL,
                "handshake" => flags::HANDSHAKE,
                "noaddr" => flags::NOADDR,
                "nofailover" => flags::NOFAILOVER,
                "noflags" => 0,
                _ => return Err("unknown flag"),
            };
        }
        if *primary != "-" {
            node.replica_of = Some(primary.parse().map_err(|_| "bad primary id")?);
        }
        node.ping_pending = number::<i64>(ping)? != 0;
        node.pong_seen = number::<i64>(pong)? != 0;
        node.config_epoch = number(epoch)?;
        if node.flags & flags::REPLICA != 0 && node.replica_of.is_some() {
            node.config_epoch = 0;
        }
        for item in slots {
            self.read_slots(&mut node, item)?;
        }
        self.nodes.push(node);
        Ok(())
    }

    fn read_slots(&mut self, node: &mut ConfNode, item: &str) -> Result<(), &'static str> {
        let slot = |text: &str| match number::<u16>(text) {
            Ok(slot) if slot < SLOTS => Ok(slot),
            _ => Err("slot out of range"),
        };
        if let Some(open) = item.strip_prefix('[') {
            let open = open.strip_suffix(']').ok_or("bad open slot")?;
            let (number, rest) = open.split_once('-').ok_or("bad open slot")?;
            let slot = slot(number)?;
            let (list, peer) = if let Some(peer) = rest.strip_prefix(">-") {
                (&mut self.migrating, peer)
            } else if let Some(peer) = rest.strip_prefix("<-") {
                (&mut self.importing, peer)
            } else {
                return Err("bad open slot");
            };
            list.push((
                slot,
                peer.parse()
                    .map_err(|_| "invalid node id for a migrating or importing slot")?,
            ));
            return Ok(());
        }
        let (start, end) = match item.split_once('-') {
            Some((start, end)) => (slot(start)?, slot(end)?),
            None => (slot(item)?, slot(item)?),
        };
        for slot in start..=end {
            node.slots.insert(slot);
        }
        Ok(())
    }

    /// Builds the node table. A slot listed for two nodes goes to the later one. Nodes that are
    /// referenced but have no line are added.
    pub(crate) fn to_table(&self, now: Now) -> (Table, Ix) {
        let mut table = Table::new();
        let mut me = None;
        for conf in &self.nodes {
            let Some(id) = conf.id else { continue };
            // Without a shard ID in the file, derive one from the node ID. Replicas get their
            // primary's below.
            let shard = conf.shard.unwrap_or(ShardId(id.0));
            let mut node = Node::new(id, shard, conf.flags, now.mono_ms);
            node.config_epoch = conf.config_epoch;
            node.addr.ip.clone_from(&conf.ip);
            node.addr.port = conf.port;
            node.addr.tls_port = conf.tls_port;
            node.addr.bus_port = conf.bus_port;
            node.addr.hostname.clone_from(&conf.hostname);
            node.announced
                .human_nodename
                .clone_from(&conf.human_nodename);
            node.announced
                .availability_zone
                .clone_from(&conf.availability_zone);
            node.announced.client_ipv4.clone_from(&conf.client_ipv4);
            node.announced.client_ipv6.clone_from(&conf.client_ipv6);
            node.announced.client_port = conf.client_port;
            node.announced.sentinel_port = self.sentinel_ports.get(&id).copied().unwrap_or(0);
            node.announced.client_tls_port = conf.client_tls_port;
            node.liveness.ping_sent = conf.ping_pending.then_some(now.mono_ms);
            node.liveness.pong_received = conf.pong_seen.then_some(now.mono_ms);
            node.liveness.fail_since = now.mono_ms;
            node.shard_is_guessed = conf.shard.is_none() && conf.flags & flags::MYSELF == 0;
            let ix = table.insert(node);
            for slot in conf.slots.iter() {
                table.assign(slot, ix);
            }
            if conf.flags & flags::MYSELF != 0 {
                me = Some(ix);
            }
        }
        let peers = self
            .migrating
            .iter()
            .chain(&self.importing)
            .map(|(_, id)| *id);
        for id in self
            .nodes
            .iter()
            .filter_map(|conf| conf.replica_of)
            .chain(peers)
        {
            if table.lookup(&id).is_none() {
                let shard = ShardId(id.0);
                table.insert(Node::new(id, shard, 0, now.mono_ms));
            }
        }
        for conf in &self.nodes {
            let (Some(id), Some(primary)) = (conf.id, conf.replica_of) else {
                continue;
            };
            let (Some(ix), Some(primary)) = (table.lookup(&id), table.lookup(&primary)) else {
                continue;
            };
            let shard = table.node(primary).shard;
            let node = table.node_mut(ix);
            node.replica_of = Some(primary);
            node.shard = shard;
        }
        (table, me.expect("parse ensures that one node is myself"))
    }
}

impl ConfNode {
    /// Parses `ip:port[@bus port][,hostname[,name=value]*]`.
    fn read_address(&mut self, text: &str) -> Result<(), &'static str> {
        let mut parts = text.split(',');
        let address = parts.next().unwrap_or_default();
        self.hostname = parts.next().unwrap_or_default().to_owned();
        let (ip, ports) = address.rsplit_once(':').ok_or("bad address")?;
        self.ip = ip.to_owned();
        let (port, bus_port) = match ports.split_once('@') {
            Some((port, bus_port)) => (number::<u16>(port)?, Some(number::<u16>(bus_port)?)),
            None => (number(ports)?, None),
        };
        let (mut tcp, mut tls) = (None, None);
        for part in parts {
            let (name, value) = part.split_once('=').ok_or("bad auxiliary field")?;
            match name {
                "shard-id" => self.shard = Some(value.parse().map_err(|_| "bad shard id")?),
                "nodename" => self.human_nodename = value.to_owned(),
                "availability-zone" => self.availability_zone = value.to_owned(),
                "client-ipv4" => self.client_ipv4 = value.to_owned(),
                "client-ipv6" => self.client_ipv6 = value.to_owned(),
                "client-tcp-port" => self.client_port = number(value)?,
                "client-tls-port" => self.client_tls_port = number(value)?,
                "tcp-port" => tcp = Some(number(value)?),
                "tls-port" => tls = Some(number(value)?),
                _ => return Err("unknown auxiliary field"),
            }
        }
        // The port in `ip:port` is normally the plain one. A node with `tls-cluster` writes its TLS
        // port there instead, and puts the plain one in a `tcp-port` field.
        self.port = tcp.unwrap_or(port);
        self.tls_port = tls.unwrap_or(if tcp.is_some() { port } else { 0 });
        self.bus_port = match bus_port {
            Some(bus_port) => bus_port,
            None => port
                .checked_add(10_000)
                .ok_or("port is too high to derive a bus port")?,
        };
        Ok(())
    }
}

/// Serializes the bus state as `nodes.conf`.
pub(crate) fn text(bus: &Bus, now: Now) -> String {
    let table = bus.table();
    let mut out = String::new();
    for (ix, node) in table.iter().filter(|(_, node)| !node.has(flags::HANDSHAKE)) {
        // Writing to a `String` cannot fail.
        let _ = write!(
            out,
            "{} {}:{}@{},{}",
            node.id,
            node.addr.ip,
            bus.ordered_ports(node.addr.port, node.addr.tls_port).0,
            node.addr.bus_port,
            node.addr.hostname
        );
        if !node.announced.availability_zone.is_empty() {
            let _ = write!(
                out,
                ",availability-zone={}",
                node.announced.availability_zone
            );
        }
        for (name, port) in [
            ("client-tls-port", node.announced.client_tls_port),
            ("client-tcp-port", node.announced.client_port),
        ] {
            if port != 0 {
                let _ = write!(out, ",{name}={port}");
            }
        }
        for (name, text) in [
            ("client-ipv6", &node.announced.client_ipv6),
            ("client-ipv4", &node.announced.client_ipv4),
        ] {
            if !text.is_empty() {
                let _ = write!(out, ",{name}={text}");
            }
        }
        let _ = match bus.config().tls {
            true => write!(out, ",tcp-port={}", node.addr.port),
            false => write!(out, ",tls-port={}", node.addr.tls_port),
        };
        if !node.announced.human_nodename.is_empty() {
            let _ = write!(out, ",nodename={}", node.announced.human_nodename);
        }
        if !node.shard_is_guessed {
            let _ = write!(out, ",shard-id={}", node.shard);
        }
        let primary = node.replica_of.map(|primary| table.node(primary).id);
        write_tail(bus, &mut out, (ix, node), (node.flags, primary), now);
        if node.has(flags::MYSELF) {
            write_open(&mut out, &open_slots(bus.migrating(), bus.importing()));
        }
        out.push('\n');
    }
    let (current, voted) = bus.epochs();
    let _ = write!(out, "vars currentEpoch {current} lastVoteEpoch {voted}");
    if bus.has_met_nobody() {
        out.push_str(" metNobody 1");
    }
    for (name, slots) in [
        (" slotsVacated ", bus.vacated()),
        (" slotsAdded ", bus.added()),
    ] {
        for (i, (first, last)) in slots.ranges().enumerate() {
            let before = if i == 0 { name } else { "," };
            let _ = write!(out, "{before}{first}-{last}");
        }
    }
    write_taken(bus.slot_claims(), &mut out);
    for (_, node) in table.iter() {
        let port = node.announced.sentinel_port;
        if port != 0 {
            let _ = write!(out, " sentinelPort {}:{port}", node.id);
        }
    }
    out.push('\n');
    out
}

/// Combines migrating and importing slots. A slot that is both is shown as migrating.
pub(crate) fn open_slots(
    migrating: impl IntoIterator<Item = (u16, NodeId)>,
    importing: impl IntoIterator<Item = (u16, NodeId)>,
) -> OpenSlots {
    let mut open = OpenSlots::new();
    open.extend(importing.into_iter().map(|(slot, id)| (slot, ('<', id))));
    open.extend(migrating.into_iter().map(|(slot, id)| (slot, ('>', id))));
    open
}

/// Appends the open slots, which end this node's line.
pub(crate) fn write_open(out: &mut String, open: &OpenSlots) {
    for (slot, (way, peer)) in open {
        // Writing to a `String` cannot fail.
        let _ = write!(out, " [{slot}-{way}-{peer}]");
    }
}

/// Appends the part of a node's line that `nodes.conf` and `CLUSTER NODES` share: everything from
/// the flags on, except migrating and importing slots. The caller supplies the flags and primary,
/// because `CLUSTER NODES` shows some nodes, such as witnesses, in a different role than the file
/// does.
pub(crate) fn write_tail(
    bus: &Bus,
    out: &mut String,
    (ix, node): (Ix, &Node),
    (flags, primary): (u16, Option<NodeId>),
    now: Now,
) {
    let table = bus.table();
    let primary = primary
        .as_ref()
        .map_or_else(|| "-".into(), NodeId::to_string);
    let unix = |at: Option<u64>| at.map_or(0, |at| now.unix_of(at));
    let linked = bus.is_linked(node) || node.has(flags::MYSELF);
    let _ = write!(
        out,
        " {} {primary} {} {} {} {}",
        flag_names(flags),
        unix(node.liveness.ping_sent),
        unix(node.liveness.pong_received),
        table.epoch(ix),
        if linked { "connected" } else { "disconnected" }
    );
    if node.slot_count > 0 {
        write_slots(out, &node.slots);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{Action, BusConfig};

    #[test]
    fn restore_puts_replica_in_its_primarys_shard() {
        let [primary, replica, shard, other] = ["1", "2", "a", "b"].map(|c| c.repeat(40));
        let text = format!(
            "{replica} 127.0.0.1:0@6380,,tls-port=0,shard-id={other} myself,slave {primary} 0 0 1 connected\n\
             {primary} 127.0.0.1:0@6379,,tls-port=0,shard-id={shard} master - 0 0 1 connected 0-16383\n\
             vars currentEpoch 1 lastVoteEpoch 0"
        );
        let conf = NodesConf::parse(&text).expect("a file of Valkey's");
        let now = Now {
            mono_ms: 1_000_000,
            unix_ms: 1_700_000_000_000,
        };
        let mut bus = Bus::restore(BusConfig::default(), &conf, 1, now);
        let Some(Action::Persist { text, .. }) = bus.poll_action(now) else {
            panic!("the file stays as it was");
        };
        assert_eq!(text.matches(&shard).count(), 2, "{text}");
        assert!(!text.contains(&other), "{text}");
    }

    #[test]
    fn taken_slots_round_trip() {
        let [by, owner] = [1, 2].map(|n| ShardId([n; 20]));
        let claim = |first, last, taken| SlotClaim {
            first,
            last,
            epoch: SlotEpoch {
                taken,
                by,
                moves: 3,
            },
            owner,
        };
        let mut claims = SlotClaims::default();
        claims.merge(&[claim(0, 0, SETTLED), claim(5, 9, 7), claim(16383, 16383, 8)]);
        let mut text = String::from("currentEpoch 8");
        write_taken(&claims, &mut text);
        let mut conf = NodesConf::default();
        let fields: Vec<&str> = text.split(' ').collect();
        assert_eq!(conf.read_vars(&fields), Ok(()));
        let taken: Vec<_> = conf.taken.iter().copied().collect();
        assert_eq!(taken, [claim(5, 9, 7), claim(16383, 16383, 8)]);
        for bad in ["", "5-4:7", "0-16384:7.B.0.B", "0-1:7.B.0.B.1"] {
            let bad = bad.replace('B', &by.to_string());
            assert!(conf.read_vars(&["slotsTaken", &bad]).is_err(), "{bad}");
        }
    }

    /// Restoring a node from `nodes.conf` must preserve everything in the file. Losing state could
    /// make the node vote twice in an epoch or take other nodes' slots.
    #[test]
    fn restore_preserves_all_of_nodes_conf() {
        let [me, other, replica, shard, second] = ["1", "2", "3", "a", "b"].map(|c| c.repeat(40));
        let text = format!(
            "{me} 10.0.0.1:7000@17000,me,tls-port=0,shard-id={shard} myself,master - 0 0 4 connected 0-5 8 \
             [3->-{other}] [9-<-{other}]\n\
             {other} 10.0.0.2:7001@17001,host,availability-zone=z,client-tls-port=1,client-tcp-port=2,client-ipv6=::2,\
             client-ipv4=10.1.0.2,tls-port=3,nodename=n,shard-id={second} master,fail - 0 0 5 disconnected 9 11-16383\n\
             {replica} 10.0.0.3:7002@17002,,tls-port=0,shard-id={second} slave,nofailover {other} 0 0 5 disconnected\n\
             vars currentEpoch 9 lastVoteEpoch 8 metNobody 1 slotsVacated 11-12,14-14 \
             slotsTaken 5-6:7.{shard}.3.{second}"
        );
        let conf = NodesConf::parse(&text).expect("a file");
        let cfg = BusConfig {
            announce_ip: "10.0.0.1".into(),
            hostname: "me".into(),
            port: 7000,
            bus_port: 17000,
            ..BusConfig::default()
        };
        let now = Now {
            mono_ms: 1_000_000,
            unix_ms: 1_700_000_000_000,
        };
        let bus = Bus::restore(cfg, &conf, 1, now);
        let next = super::text(&bus, now);
        assert_eq!(NodesConf::parse(&next), Ok(conf), "{next}");
        // Also check that the parser skips nothing in the original file.
        let sorted = |text: &str| {
            let mut words: Vec<_> = text.split([' ', ',', '\n']).map(str::to_owned).collect();
            words.sort();
            words.retain(|word| !word.is_empty());
            words
        };
        assert_eq!(sorted(&next), sorted(&text));
    }
}
