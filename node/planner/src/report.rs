//! The reply to `HOLDFAST REPORT`: what one node knows about itself and the others.
//!
//! The encoding is JSON. Readers ignore unknown fields and use defaults for missing ones, so fields
//! can be added, but not renamed. A report contains no keys, values or passwords.

use crate::Reported;
use crate::lock::Operation;
use holdfast_ids::SlotSet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Part of the error of an import that has reached `maxmemory`.
const OUT_OF_MEMORY: &str = "(OOM)";

/// The default offset from the client port to the bus port.
const BUS_PORT_OFFSET: u16 = 10_000;

/// Inclusive slot ranges in ascending order.
pub type Ranges = Vec<(u16, u16)>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReport {
    /// The node itself. Without a cluster bus, its ID is that of its log, or else `run_id`.
    pub me: Peer,
    /// Changes whenever the process restarts.
    pub run_id: String,
    pub version: String,
    /// The abbreviated commit of the build, or empty if that is unknown. `None` if the node's
    /// release has it only in `INFO`.
    pub commit: Option<String>,
    /// Whether the node uses formats that prevent a rollback to the previous release. `None` if its
    /// release has no rollback period.
    pub is_finalized: Option<bool>,
    /// Whether the node started empty, and finalizes automatically unless it joins an upgrade.
    pub is_new: bool,
    /// The newest log format level of the node's release, or 0 up to release 1.0.
    pub format_level: u32,
    /// The time left of `upgrade-finalize-seconds`, if that timer runs.
    pub finalizes_in_seconds: Option<u64>,
    /// The edits without which the previous release would reject or misread the node's files.
    /// `None` if they were not checked.
    pub rollback_edits: Option<Vec<String>>,
    /// Whether a tool derived the report from `INFO`, because the node has no `HOLDFAST` command.
    pub is_derived: bool,
    /// `cluster-enabled`.
    pub is_cluster: bool,
    /// `cluster-name`.
    pub cluster_name: String,
    /// The entries of `durable-nodes`.
    pub durable_nodes: Vec<String>,
    /// `durability-preferred-zone`.
    pub preferred_zone: String,
    /// `durability-min-voters`.
    pub min_voters: usize,
    /// The number of databases that clients can select.
    pub databases: u32,
    /// One more than the highest database that has keys, or 0.
    pub databases_in_use: u32,
    /// The value of `durability_health`.
    pub condition: Reported,
    /// `durability_comparison`. Empty if the node's release does not compare copies.
    pub comparison: String,
    /// `durability_differing_keys`.
    pub differing_keys: usize,
    /// `durability_clock_error_ms`.
    pub clock_error_ms: i64,
    /// The error with which the node rejects writes for lack of memory, replicas or a working disk.
    pub write_error: Option<String>,
    /// The remaining time of a pause of writes, or 0.
    pub pause_ms: u64,
    /// Whether LDAP is configured, and all its servers have failed.
    pub lacks_directory: bool,
    /// In a cluster, whether the node reports `cluster_state:ok`.
    pub is_routing: bool,
    /// `cluster-replica-no-failover`.
    pub refuses_failover: bool,
    /// The other nodes on the cluster bus, except those whose handshake is incomplete.
    pub peers: Vec<Peer>,
    /// Identifies the node's [view](crate::shared_view), if others can have the same.
    pub view_digest: Option<String>,
    /// Why the node accepts bus messages without authentication, although it has a password.
    pub open_bus: Option<String>,
    /// The peers in the node's shards to which it cannot open a new link.
    pub link_failures: Vec<LinkFailure>,
    /// Whether the node should copy a primary with Valkey's protocol, but receives nothing.
    pub is_replication_stopped: bool,
    /// The memory in bytes of the node's machine and of its limited control groups. Nodes that
    /// share one report the same name for it. Empty if unknown.
    pub memory_pools: BTreeMap<String, u64>,
    /// Whether the node is leaving a shard, which may still list it as a voter.
    pub is_leaving: bool,
    /// Whether the node has accepted a slot migration that its log may not list yet.
    pub is_starting_migration: bool,
    /// One entry per log that the node keeps. Only a witness has several.
    pub logs: Vec<LogReport>,
    pub usage: Usage,
    /// The settings that should be equal on all nodes: directives by name, and users as
    /// `user NAME`. Values that contain secrets are replaced with a short digest.
    pub settings: BTreeMap<String, String>,
    /// For each user in `settings`, a digest that does not depend on how the rules are written.
    /// Unlike the one in `settings`, it can differ between versions.
    pub permissions: BTreeMap<String, String>,
    /// Why the latest `CONFIG SET` of a TLS directive failed, if it did.
    pub tls_error: Option<String>,
    /// Why the TLS files, which have changed since they were loaded, would not work.
    pub tls_files_error: Option<String>,
    /// Whether a proxy has a link without TLS to this node.
    pub has_plain_proxy: bool,
    /// The directives that `CONFIG SET` has changed on this node, and that it has not saved.
    pub unsaved: Vec<String>,
    /// The directives whose password in the node's files no longer works.
    pub stale_passwords: Vec<String>,
    /// Whether the node requires a password, but has none for moving slots to other nodes.
    pub lacks_primaryauth: bool,
    /// The enabled users that a new node would not receive from this one, such as those in files.
    pub local_users: Vec<String>,
    /// `None` if the node shares no users and settings, or its release only merges them.
    pub settings_role: Option<SettingsRole>,
    /// Whether `maxmemory` has a replicated value. `None` if the node does not replicate settings.
    pub is_maxmemory_shared: Option<bool>,
    /// The latest operation that has locked this node.
    pub operation: Option<Operation>,
}

/// Which shard orders the changes of users and settings, as far as one node knows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsRole {
    /// Increases whenever a shard takes over.
    pub epoch: u64,
    pub shard: String,
    /// Why the node's own shard cannot take over.
    pub obstacle: Option<String>,
}

impl SettingsRole {
    /// Returns whether no shard has the role yet.
    pub fn is_merged(&self) -> bool {
        self.epoch == 0
    }
}

/// Consecutive failed attempts to open a link.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkFailure {
    /// The ID of the other node.
    pub peer: String,
    pub error: String,
    /// Whether only the login failed, which the members of a log do not need.
    pub is_login: bool,
    /// Time since the start of the oldest attempt on which this finding depends.
    pub age_ms: u64,
}

/// A node as the cluster bus describes it.
#[derive(Clone, Debug, Default, PartialEq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Peer {
    pub id: String,
    /// The ID of its shard. Meaningless for a witness.
    pub shard: String,
    /// Empty if unknown.
    pub ip: String,
    /// `cluster-announce-hostname`.
    pub hostname: String,
    /// Client ports, or 0.
    pub port: u16,
    pub tls_port: u16,
    pub bus_port: u16,
    /// `availability-zone`.
    pub zone: String,
    pub is_witness: bool,
    /// Whether the node is known to use `durability quorum`.
    pub is_durable: bool,
    pub is_primary: bool,
    /// Whether it is a Valkey replica that could be elected in place of the reporting durable node.
    pub is_electable: bool,
    /// Whether the reporting node has a link to it, and does not suspect it of having failed.
    pub is_connected: bool,
    /// Time since the reporting node last received a message from it.
    pub silent_ms: Option<u64>,
    /// The slots for which the reporting node redirects clients to it.
    pub slots: Ranges,
}

/// A shard's side of a standby relationship. Only its primary knows the lag and the problem.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StandbyLink {
    /// `source`, `standby`, `demoted` or `fenced`.
    pub role: String,
    /// `None` if it is not verified.
    pub lag_ms: Option<u64>,
    /// Whether the standby lacks a complete copy.
    pub is_copying: bool,
    /// Whether a forced promotion or a removal has begun.
    pub is_stopped: bool,
    /// The `INFO` field `standby_problem`, unless that is `none`.
    pub problem: Option<String>,
    /// The address of the other site that `holdfast standby create` was given.
    pub other_site: Option<String>,
    /// Whether the paired shard was fenced in its latest report.
    pub is_peer_fenced: bool,
}

/// A durable shard as one of its members sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogReport {
    pub shard: String,
    pub term: u64,
    /// Whether the reporting node is a data node that leads the shard, has a quorum and has applied
    /// the log. Only then are the other fields known to be current.
    pub is_serving: bool,
    /// Whether the reporting node has been removed from the shard.
    pub is_removed: bool,
    /// Empty until a joining node has received the membership.
    pub members: Vec<Member>,
    /// The slots that the log assigns to the shard. Empty on a witness.
    pub slots: Ranges,
    /// Atomic slot migrations that this shard has not finished, in either direction.
    pub migrations: Vec<Migration>,
    /// Why the latest migration from this shard failed, if it did.
    pub migration_error: Option<String>,
    /// Why the latest migration to this shard failed, if it did. Its source sees only a closed link.
    pub import_error: Option<String>,
    /// Slots that `CLUSTER SETSLOT` has marked as migrating or importing.
    pub open_slots: Vec<u16>,
    /// The number of keys that `CLUSTER GETHELDSLOTS` lists.
    pub held_keys: u64,
    /// The address of the server that the shard replicates from, if any.
    pub upstream: Option<String>,
    /// The lag of the slowest registered archive, if there is one. Only the primary's is exact.
    pub archive_lag_ms: Option<u64>,
    /// That archive's name.
    pub slowest_archive: Option<String>,
    /// Whether an archive has yet to store the last change of the shard's slots.
    pub awaits_archive: bool,
    /// Whether the shard is drained, and a reader of the change stream at this node lacks its end.
    pub awaits_reader: bool,
    /// `None` unless the shard is paired with one at another site.
    pub standby: Option<StandbyLink>,
    /// Whether the shard is paired with another site, and is not the source.
    pub is_standby: bool,
    /// If the shard is paired, whether it is a source whose standby has finished its copy.
    pub is_mirrored: Option<bool>,
    /// Whether the standby has yet to store the last change of the shard's slots.
    pub awaits_standby: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Member {
    /// The node's ID.
    pub id: String,
    pub is_witness: bool,
    pub is_voter: bool,
    /// A value of `durability_health`, or `down`.
    pub condition: Reported,
    /// The number of committed entries that the member lacks.
    pub lag: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Migration {
    pub is_export: bool,
    /// The ID of the other shard.
    pub other_shard: String,
    pub slots: Ranges,
    /// The progress of an export.
    pub keys_sent: u64,
    pub keys_total: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    pub uptime_s: u64,
    /// The number of keys that clients can see, in all databases.
    pub keys: u64,
    /// The number of function libraries and search indexes.
    pub definitions: u64,
    /// `used_memory`, `used_memory_dataset`, `maxmemory` and `total_system_memory`.
    pub memory_bytes: u64,
    pub dataset_bytes: u64,
    pub maxmemory_bytes: u64,
    pub system_memory_bytes: u64,
    /// `used_memory_rss`, or 0 if unknown.
    pub resident_bytes: u64,
    /// The memory of the container or else the machine, or 0 if unknown.
    pub memory_limit_bytes: u64,
    /// The usage at which a cache evicts because of that limit, or 0 if unknown.
    pub cache_limit_bytes: u64,
    /// How far the data can grow within that limit. `None` if it is unknown.
    pub memory_room_bytes: Option<u64>,
    /// The part of `memory_bytes` that does not count against `maxmemory`, such as log buffers.
    pub uncounted_bytes: u64,
    /// The values that are only on disk.
    pub cold_bytes: u64,
    /// The size of all segments. A new member receives them before it enables tiering.
    pub segment_bytes: u64,
    /// An estimate of the memory that tiering cannot free. Without tiering, it covers only keys.
    pub unspillable_bytes: u64,
    /// `None` if tiering is off.
    pub tiering: Option<Tiering>,
    /// An estimate of what `maxmemory-policy` allows the node to evict, including cold values.
    /// `None` if it is unknown.
    pub evictable_bytes: Option<u64>,
    /// `evicted_keys`, or 0 if unknown.
    pub evicted_keys: u64,
    /// The file system of the node's data, without reserved blocks. Both are 0 if unknown.
    pub disk_bytes: u64,
    pub disk_available_bytes: u64,
    pub clients: u64,
    /// Counters since startup: executed commands and commits, and the time that they took.
    pub commands: u64,
    pub command_us: u64,
    pub commits: u64,
    pub commit_us: u64,
}

/// Fields of `INFO ext_storage`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tiering {
    pub state: String,
    /// Whether `ext-storage-enabled` has a replicated value, which new nodes receive.
    pub is_shared: bool,
    pub live_bytes: u64,
    /// 0 if unknown.
    pub capacity_bytes: u64,
    pub damaged_values: u64,
}

impl Usage {
    /// Returns the state of tiering if it is enabled and has taken effect.
    pub fn active_tiering(&self) -> Option<&Tiering> {
        self.tiering
            .as_ref()
            .filter(|it| matches!(it.state.as_str(), "on" | "full"))
    }

    /// Returns the size of the keys and values, in memory and on disk.
    pub fn data_bytes(&self) -> u64 {
        self.dataset_bytes.min(self.counted_bytes()) + self.cold_bytes
    }

    /// Returns the fraction of the data that `bytes` are.
    pub(crate) fn share(&self, bytes: u64) -> f64 {
        (bytes as f64 / self.data_bytes().max(1) as f64).min(1.0)
    }

    /// Returns how much of `bytes`, a part of the data, would remain after all possible evictions.
    pub(crate) fn after_evictions(&self, bytes: u64) -> u64 {
        (bytes as f64 * (1.0 - self.share(self.evictable_bytes.unwrap_or(0)))) as u64
    }

    /// Returns what would count against `maxmemory` without tiering.
    pub fn total_bytes(&self) -> u64 {
        self.counted_bytes() + self.cold_bytes
    }

    /// Returns the memory that counts against `maxmemory`.
    pub fn counted_bytes(&self) -> u64 {
        self.memory_bytes.saturating_sub(self.uncounted_bytes)
    }

    /// Returns what would remain of [`Self::total_bytes`] after all possible evictions.
    pub fn unevictable_bytes(&self) -> u64 {
        self.total_bytes()
            .saturating_sub(self.evictable_bytes.unwrap_or(0))
    }
}

impl LogReport {
    /// Names the slowest archive in a message.
    pub(crate) fn describe_archive(&self) -> String {
        let name = self.slowest_archive.as_ref();
        name.map_or("an archive".into(), |name| format!("the archive '{name}'"))
    }

    /// Returns the command that unregisters the slowest archive.
    pub(crate) fn unregister_command(&self) -> String {
        match &self.slowest_archive {
            Some(name) => format!("holdfast backup unregister --name {name} --from HOST:PORT"),
            None => "holdfast backup unregister --from HOST:PORT".into(),
        }
    }

    /// Returns whether the latest migration to this shard failed at `maxmemory`.
    pub fn import_lacked_memory(&self) -> bool {
        self.import_error
            .as_ref()
            .is_some_and(|it| it.contains(OUT_OF_MEMORY))
    }
}

impl NodeReport {
    /// Returns `is_finalized`, or `None` if the node's release lacks `format_level`.
    pub fn has_finalized(&self, format_level: u32) -> Option<bool> {
        self.is_finalized
            .filter(|_| self.format_level >= format_level)
    }

    /// Returns whether the node is known to evict keys when it reaches `maxmemory`.
    pub fn is_cache(&self) -> bool {
        let policy = self.settings.get("maxmemory-policy");
        self.usage.maxmemory_bytes > 0 && policy.is_some_and(|it| it != "noeviction")
    }

    /// Returns whether a proxy has a plain link to the node, and would need TLS to open another.
    pub(crate) fn strands_proxy(&self) -> bool {
        let tls = self.settings.get("tls-cluster");
        self.has_plain_proxy && tls.is_some_and(|it| it == "yes")
    }

    /// Returns `maxmemory`, or the lower usage at which a cache evicts on a host that is too small.
    pub fn data_limit_bytes(&self) -> u64 {
        match self.usage.cache_limit_bytes {
            limit @ 1.. if self.is_cache() => limit.min(self.usage.maxmemory_bytes),
            _ => self.usage.maxmemory_bytes,
        }
    }

    /// Returns the directive that determines `databases`.
    pub fn databases_directive(&self) -> &'static str {
        match self.is_cluster {
            true => "cluster-databases",
            false => "databases",
        }
    }

    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("a report has only string keys")
    }

    /// # Errors
    /// Returns a message if `json` is not a report.
    pub fn decode(json: &[u8]) -> Result<NodeReport, String> {
        match serde_json::from_slice::<NodeReport>(json) {
            Ok(report) if report.me.id.is_empty() => Err("the report has no node ID".into()),
            Ok(report) => Ok(report),
            Err(error) => Err(format!("malformed report: {error}")),
        }
    }

    /// Returns the node's peers and the node itself.
    pub fn known(&self) -> impl Iterator<Item = &Peer> + Clone {
        self.peers.iter().chain([&self.me])
    }

    /// Returns whether the node has neither met another node nor been given slots.
    pub fn is_alone(&self) -> bool {
        self.peers.is_empty() && self.me.slots.is_empty()
    }

    pub fn peer(&self, id: &str) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.id == id)
    }

    /// Returns the node's log of `shard`, unless the node has been removed from it.
    pub fn log(&self, shard: &str) -> Option<&LogReport> {
        let mut logs = self.logs.iter();
        logs.find(|log| log.shard == shard && !log.is_removed)
    }

    /// Returns whether the node belongs to a standby, which ignores `maxmemory`, and exceeds it by
    /// more than the copy of an equally large, full cache would.
    pub fn is_overfull_standby(&self) -> bool {
        let limit = self.data_limit_bytes();
        limit > 0
            && !self.me.is_witness
            && self.logs.iter().any(|it| it.is_standby)
            && self.usage.counted_bytes() > limit.saturating_add(limit / 10)
    }
}

impl Peer {
    /// Returns the client addresses for a plain or TLS connection: by IP address, then by name.
    pub fn addresses(&self, is_tls: bool) -> Vec<String> {
        let port = match (self.port, self.tls_port) {
            (port, 0) | (0, port) => port,
            (_, port) if is_tls => port,
            (port, _) => port,
        };
        let hosts = [&self.ip, &self.hostname].into_iter();
        let hosts = hosts.filter(|host| !host.is_empty() && port != 0);
        hosts.map(|host| join_address(host, port)).collect()
    }

    /// Returns the node's TLS address on the host of a `durable-nodes` entry that has its bus port.
    /// An entry keeps its plain port after that port has been closed.
    pub(crate) fn tls_address_for(&self, entry: &str) -> Option<String> {
        let (host, bus_port) = listed_bus(entry)?;
        (self.tls_port != 0 && self.bus_port == bus_port).then(|| join_address(host, self.tls_port))
    }
}

pub fn slot_set(ranges: &[(u16, u16)]) -> SlotSet {
    SlotSet::from_ranges(ranges.iter().copied())
}

/// Formats a slot range like `CLUSTER NODES`: `0-99` or `105`.
pub fn format_range((first, last): (u16, u16)) -> String {
    match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    }
}

pub fn format_ranges(ranges: impl IntoIterator<Item = (u16, u16)>) -> String {
    Vec::from_iter(ranges.into_iter().map(format_range)).join(" ")
}

/// Formats `host:port`, with brackets around an IPv6 address.
pub fn join_address(host: &str, port: u16) -> String {
    match host.contains(':') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    }
}

/// The inverse of [`join_address`].
pub fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

/// Returns the client address in an entry of `durable-nodes`.
pub fn listed_address(entry: &str) -> &str {
    entry.split_once('@').map_or(entry, |(address, _)| address)
}

/// Returns the host and the bus port in an entry of `durable-nodes`.
pub(crate) fn listed_bus(entry: &str) -> Option<(&str, u16)> {
    let (host, port) = split_address(listed_address(entry))?;
    match entry.split_once('@') {
        Some((_, bus_port)) => Some((host, bus_port.parse().ok()?)),
        None => Some((host, port.checked_add(BUS_PORT_OFFSET)?)),
    }
}

/// Formats an entry of `durable-nodes`. The bus port is 0 if it is unknown.
pub(crate) fn list_entry(address: &str, bus_port: u16) -> String {
    match bus_port == 0 || listed_bus(address).is_some_and(|it| it.1 == bus_port) {
        true => address.into(),
        false => format!("{address}@{bus_port}"),
    }
}
