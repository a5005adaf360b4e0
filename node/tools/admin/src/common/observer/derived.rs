//! Builds a report for a node without `HOLDFAST REPORT`: an earlier release, Valkey or Redis.
//!
//! Such a report has no settings, disk usage or operation. A witness reports no logs, so only the
//! primaries vouch for it.

use crate::common::reply::{items, record, text};
use holdfast_client::{ClientError, Connection, Info, NodeLine};
use holdfast_ids::SLOTS;
use holdfast_planner::report::{LogReport, Member, Migration, Peer, Ranges, Usage, split_address};
use holdfast_planner::{Condition, NodeReport, Observation, Probe, Reported};
use std::collections::BTreeMap;

const DIRECTIVES: [&str; 9] = [
    "availability-zone",
    "cluster-announce-hostname",
    "cluster-name",
    "databases",
    "cluster-databases",
    "durability-min-voters",
    "durable-nodes",
    "tls-port",
    "witness",
];
/// Until a process is this old, its primary may still report the state of its predecessor.
const SETTLED_S: u64 = 3;
/// A follower with more committed entries left to apply is behind.
const UNAPPLIED_ENTRIES_MAX: u64 = 1000;

type Record = BTreeMap<String, String>;

/// What the node has answered. The result of a rejected optional command is empty.
#[derive(Default)]
pub(super) struct Replies {
    /// `INFO` and `CLUSTER INFO`.
    pub info: Info,
    pub config: Record,
    pub nodes: String,
    pub shard: Option<String>,
    pub migrations: Vec<Record>,
    pub held: Vec<Record>,
}

pub fn fetch(connection: &mut Connection) -> Result<NodeReport, ClientError> {
    let mut replies = Replies {
        info: connection.text(&["INFO"])?.into(),
        ..Replies::default()
    };
    if replies.text("run_id").is_empty() {
        return Err(ClientError::Garbled("INFO has no run_id".into()));
    }
    // Redis 6 accepts only one name per command.
    let config = connection.pipeline(&DIRECTIVES.map(|name| ["CONFIG", "GET", name]))?;
    replies.config = config.iter().flat_map(record).collect();
    if replies.is_cluster() {
        replies.nodes = connection.text(&["CLUSTER", "NODES"])?;
        let names = ["INFO", "MYSHARDID", "GETSLOTMIGRATIONS", "GETHELDSLOTS"];
        let count = if replies.is_leader() { names.len() } else { 2 };
        let more = connection.pipeline(&names.map(|name| ["CLUSTER", name])[..count])?;
        let records = |index: usize| more.get(index).into_iter().flat_map(items).map(record);
        let cluster_info = text(&more[0]).unwrap_or_default();
        replies.info.extend(&cluster_info.into());
        replies.shard = text(&more[1]);
        replies.migrations = records(2).collect();
        replies.held = records(3).collect();
    }
    Ok(replies.report())
}

fn field<'a>(record: &'a Record, name: &str) -> &'a str {
    record.get(name).map_or("", String::as_str)
}

/// Returns the slots that `CLUSTER NODES` shows as `[93->-ID]` or `[93-<-ID]`.
pub fn open_slots(nodes: &str) -> impl Iterator<Item = u16> {
    let slot = |word: &str| word.strip_prefix('[')?.split_once('-')?.0.parse().ok();
    nodes.split_whitespace().filter_map(slot)
}

fn ranges(text: &str) -> Ranges {
    let parse = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        first.parse().ok().zip(last.parse().ok())
    };
    text.split([' ', ',']).filter_map(parse).collect()
}

impl Replies {
    fn text(&self, name: &str) -> &str {
        self.info.get(name).unwrap_or_default()
    }

    fn number(&self, name: &str) -> u64 {
        self.info.number(name).unwrap_or(0)
    }

    fn is_cluster(&self) -> bool {
        self.text("cluster_enabled") == "1"
    }

    fn is_leader(&self) -> bool {
        self.text("durability_office") == "leader"
    }

    pub(super) fn report(&self) -> NodeReport {
        let directive = |name| field(&self.config, name);
        let (mut me, peers) = match self.is_cluster() {
            true => self.cluster_nodes(),
            false => self.server_nodes(),
        };
        me.zone = directive("availability-zone").into();
        me.hostname = directive("cluster-announce-hostname").into();
        me.tls_port = directive("tls-port").parse().unwrap_or(0);
        me.is_witness |= directive("witness") == "yes";
        me.is_durable = self.text("durability_mode") == "quorum";
        let databases = match self.is_cluster() {
            true => "cluster-databases",
            false => "databases",
        };
        let durable_nodes = directive("durable-nodes").split_whitespace();
        NodeReport {
            run_id: self.text("run_id").into(),
            version: self.version(),
            is_derived: true,
            is_cluster: self.is_cluster(),
            cluster_name: directive("cluster-name").into(),
            durable_nodes: durable_nodes.map(Into::into).collect(),
            min_voters: directive("durability-min-voters").parse().unwrap_or(0),
            databases: directive(databases).parse().unwrap_or(1),
            condition: self.condition(&me),
            is_routing: self.text("cluster_state") == "ok",
            logs: self.log(&me, &peers).into_iter().collect(),
            usage: self.usage(),
            me,
            peers,
            ..NodeReport::default()
        }
    }

    fn version(&self) -> String {
        match (self.text("holdfast_version"), self.text("valkey_version")) {
            ("", "") => format!("Redis {}", self.text("redis_version")),
            ("", version) => format!("Valkey {version}"),
            (version, _) => version.into(),
        }
    }

    fn usage(&self) -> Usage {
        Usage {
            uptime_s: self.number("uptime_in_seconds"),
            keys: self.info.keyspace().values().sum(),
            definitions: self.number("number_of_libraries"),
            memory_bytes: self.number("used_memory"),
            dataset_bytes: self.number("used_memory_dataset"),
            maxmemory_bytes: self.number("maxmemory"),
            system_memory_bytes: self.number("total_system_memory"),
            uncounted_bytes: self.number("mem_not_counted_for_evict"),
            cold_bytes: self.number("ext_storage_cold_bytes"),
            clients: self.number("connected_clients"),
            commands: self.number("total_commands_processed"),
            ..Usage::default()
        }
    }

    /// Returns the node and its peers. Other shards get their primary's ID until [`identify`] runs.
    fn cluster_nodes(&self) -> (Peer, Vec<Peer>) {
        let lines = NodeLine::parse_all(&self.nodes);
        let primary = |line: &NodeLine| line.primary.as_ref().unwrap_or(&line.id).clone();
        let own = lines.iter().find(|line| line.has("myself"));
        let own_shard = self.info.get("durability_shard").or(self.shard.as_deref());
        let peer = |line: &NodeLine| {
            let (ip, port) = split_address(&line.address).unwrap_or_default();
            let shard = own_shard.filter(|_| own.map(primary) == Some(primary(line)));
            Peer {
                id: line.id.clone(),
                shard: shard.map_or_else(|| primary(line), Into::into),
                ip: ip.into(),
                port,
                bus_port: line.bus_port,
                // A witness appears as a replica of itself.
                is_witness: line.primary.as_ref() == Some(&line.id),
                is_primary: line.has("master"),
                is_connected: line.is_healthy(),
                slots: line.slots.clone(),
                ..Peer::default()
            }
        };
        let is_other = |it: &&NodeLine| !it.has("myself") && !it.has("handshake");
        let me = own.map_or_else(|| self.standalone(), peer);
        (me, lines.iter().filter(is_other).map(peer).collect())
    }

    fn standalone(&self) -> Peer {
        let id = self.text("run_id");
        let is_primary = self.text("role") == "master" || self.is_leader();
        Peer {
            id: id.into(),
            shard: self.info.get("durability_shard").unwrap_or(id).into(),
            port: self.text("tcp_port").parse().unwrap_or(0),
            is_primary,
            is_connected: true,
            slots: is_primary.then_some((0, SLOTS - 1)).into_iter().collect(),
            ..Peer::default()
        }
    }

    /// Returns the address and state of each member, in the order of `durability_member0` and so on.
    fn states(&self) -> impl Iterator<Item = (&str, Reported)> {
        let entries = self.text("durability_status").split(',').skip(2);
        entries.filter_map(|entry| match entry.rsplit_once('=')? {
            (address, "up") => Some((address, Condition::Ready.into())),
            (address, name) => Some((address, name.to_owned().into())),
        })
    }

    /// Returns the node and the other members. A server does not state its own ID, but a follower
    /// reports a time of last contact only for itself.
    fn server_nodes(&self) -> (Peer, Vec<Peer>) {
        let (mut me, mut peers) = (self.standalone(), Vec::new());
        let mut states = self.states();
        for (_, member) in self.info.records("durability_member") {
            let get = |name| member.get(name).copied().unwrap_or_default();
            let (address, state) = states.next().unwrap_or(("", Condition::Down.into()));
            let (ip, port) = split_address(address).unwrap_or_default();
            let is_primary = get("id") == self.text("durability_leader");
            if is_primary == self.is_leader() && get("silent_ms") == "0" {
                me.id = get("id").into();
                continue;
            }
            peers.push(Peer {
                id: get("id").into(),
                shard: me.shard.clone(),
                ip: ip.into(),
                port,
                is_witness: get("role") == "witness",
                is_durable: true,
                is_primary,
                is_connected: state != Condition::Down,
                silent_ms: get("silent_ms").parse().ok(),
                ..Peer::default()
            });
        }
        (me, peers)
    }

    fn condition(&self, me: &Peer) -> Reported {
        let is = |name, value| self.text(name) == value;
        let status = self.text("durability_status");
        let applied = self.number("durability_log_applied");
        let unapplied = self
            .number("durability_log_committed")
            .saturating_sub(applied);
        let has_no_shard = status.is_empty() && !(me.is_witness && self.is_cluster());
        let is_starting = self.number("uptime_in_seconds") < SETTLED_S;
        let rules = [
            (is("loading", "1"), Condition::Loading),
            (is("durability_member", "removed"), Condition::Removed),
            (
                !matches!(self.text("durability_log_state"), "" | "ok"),
                Condition::DiskError,
            ),
            (is("aof_last_write_status", "err"), Condition::DiskError),
            (is("durability_member", "joining"), Condition::Joining),
            (me.is_durable && has_no_shard, Condition::Joining),
            (status.starts_with("quorum=no"), Condition::NoQuorum),
            (me.is_durable && is_starting, Condition::Starting),
            (
                !self.is_leader() && unapplied > UNAPPLIED_ENTRIES_MAX,
                Condition::Behind,
            ),
            (
                !me.is_durable && is("master_link_status", "down"),
                Condition::Behind,
            ),
        ];
        let derived = rules.iter().find(|rule| rule.0);
        match self.info.get("durability_health") {
            Some(name) => name.to_owned().into(),
            None => derived.map_or(Condition::Ready, |rule| rule.1).into(),
        }
    }

    fn members(&self) -> Vec<Member> {
        let committed = self.number("durability_log_committed");
        let mut states = self.states();
        let member = |(_, member): (u32, BTreeMap<&str, &str>)| {
            let get = |name| member.get(name).copied().unwrap_or_default();
            let matched = get("matched").parse().ok();
            Member {
                id: get("id").into(),
                is_witness: get("role") == "witness",
                is_voter: get("role") != "learner",
                condition: states.next().map_or(Condition::Down.into(), |it| it.1),
                lag: matched.map(|it| committed.saturating_sub(it)),
            }
        };
        self.info.records("durability_member").map(member).collect()
    }

    fn log(&self, me: &Peer, peers: &[Peer]) -> Option<LogReport> {
        let shard = self.info.get("durability_shard")?;
        let nodes = peers.iter().chain([me]).filter(|node| node.shard == shard);
        let is_running =
            |it: &&Record| !matches!(field(it, "state"), "success" | "failed" | "cancelled");
        let migration = |it: &Record| {
            let is_export = field(it, "operation") == "EXPORT";
            let other = match is_export {
                true => "target_node",
                false => "source_node",
            };
            Migration {
                is_export,
                other_shard: field(it, other).into(),
                slots: ranges(field(it, "slot_ranges")),
                ..Migration::default()
            }
        };
        let held = |it: &Record| field(it, "keys").parse::<u64>().ok();
        let running = self.migrations.iter().filter(is_running);
        let is_following = self.is_leader() && self.text("role") == "slave";
        Some(LogReport {
            shard: shard.into(),
            term: self.number("durability_term"),
            is_serving: self.is_leader()
                && self.text("durability_status").starts_with("quorum=yes")
                && self.text("loading") == "0",
            is_removed: self.text("durability_member") == "removed",
            members: self.members(),
            slots: nodes.flat_map(|node| node.slots.clone()).collect(),
            migrations: running.map(migration).collect(),
            open_slots: open_slots(&self.nodes).collect(),
            held_keys: self.held.iter().filter_map(held).sum(),
            archive_lag_ms: (self.number("durability_archives") > 0)
                .then(|| self.number("durability_archive_lag_ms")),
            upstream: is_following
                .then(|| format!("{}:{}", self.text("master_host"), self.text("master_port"))),
            ..LogReport::default()
        })
    }
}

/// Completes derived reports with the IDs that only other nodes know: those of other shards, and
/// that of a durable server's witness.
pub fn identify(round: &mut Observation) {
    let reports = round.probes.values().flat_map(|it| &it.report);
    if !reports.clone().any(|report| report.is_derived) {
        return;
    }
    let (mut shards, mut witnesses) = (BTreeMap::new(), Vec::new());
    for report in reports {
        for peer in report.known().filter(|it| it.shard == report.me.shard) {
            shards.insert(peer.id.clone(), peer.shard.clone());
        }
        let is_witness = |it: &&Peer| it.is_witness && !report.is_cluster;
        witnesses.extend(report.peers.iter().filter(is_witness).cloned());
    }
    witnesses.sort_by_key(|peer| !peer.is_connected);
    let mut aliases = BTreeMap::new();
    for (address, Probe { ip, report }) in &mut round.probes {
        let Some(report) = report.as_mut().ok().filter(|it| it.is_derived) else {
            continue;
        };
        let migrations = report.logs.iter_mut().flat_map(|log| &mut log.migrations);
        let peers = report.peers.iter_mut().map(|peer| &mut peer.shard);
        for id in peers.chain(migrations.map(|it| &mut it.other_shard)) {
            if let Some(shard) = shards.get(id) {
                id.clone_from(shard);
            }
        }
        // An empty witness at a member's address is not that member.
        if !report.is_cluster && report.me.is_witness && report.condition != Condition::Joining {
            let (host, port) = split_address(address).unwrap_or_default();
            let is_here = |it: &&Peer| {
                [it.port, it.tls_port].contains(&port)
                    && (it.ip == *ip || it.ip == host || it.hostname == host)
            };
            if let Some(peer) = witnesses.iter().find(is_here) {
                aliases.insert(report.run_id.clone(), peer.id.clone());
            }
        }
    }
    // A witness may also have answered at an address that its peers do not use.
    for report in round.probes.values_mut().flat_map(|it| &mut it.report) {
        if let Some(id) = aliases.get(&report.run_id) {
            report.me.id.clone_from(id);
        }
    }
}
