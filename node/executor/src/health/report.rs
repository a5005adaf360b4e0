//! The executor's part of `HOLDFAST REPORT`. The control thread adds the cluster bus's view, a
//! witness's logs, the progress of migrations and the disk space.

use super::{leads_provisionally, shard_status};
use crate::core::Core;
use crate::core::control::{OwnReport, ReportTo, ToControl};
use crate::executor::{Executor, TierState, TierStats};
use crate::health::reporting::log_report;
use crate::memory::commands::Overview;
use crate::replication::replica::Stage;
use crate::replication::role::role_name;
use crate::settings::user_key;
use crate::{acl, memory, settings};
use holdfast_engine::catalog::Kind;
use holdfast_ids::{ShardId, SlotRanges};
use holdfast_planner::NodeReport;
use holdfast_planner::report::{LogReport, Migration, Peer, Tiering, Usage, join_address};
use holdfast_raft_log::{Condition, GroupStatus, Leadership};
use holdfast_slot_migration::ShardSlots;
use std::time::Duration;
use tokio::sync::oneshot;

/// How late the ping of a primary may be before its stream counts as stopped.
const PING_GRACE_S: i64 = 5;
/// The memory of a key whose value is cold, without its name.
const COLD_KEY_BYTES: u64 = 32;
/// The steps of a walk that sample the keys. Each visits a few.
const SAMPLE_STEPS: u64 = 32;

impl Executor {
    /// Returns what the executor knows. In a cluster or with a log, the node's ID may be empty
    /// until [`Topology::add_to`](crate::health::reporting::Topology::add_to) has run.
    pub fn partial_report(&self) -> NodeReport {
        let (config, mode) = (&self.core.config, self.core.settings.mode);
        let port = |name| u16::try_from(config.int(name)).unwrap_or(0);
        let mut me = Peer {
            port: port("port"),
            tls_port: port("tls-port"),
            zone: config.get("availability-zone").to_owned(),
            is_witness: config.yes("witness"),
            is_durable: mode.is_durable(),
            is_primary: role_name(self) == "master" && !leads_provisionally(&self.core),
            is_connected: true,
            ..Peer::default()
        };
        if !mode.is_durable() && !mode.is_cluster() {
            (me.id, me.shard) = (self.core.run_id.to_string(), self.replicas.id().to_string());
        }
        let log = own_log(self).map(|(id, log)| {
            me.id = id;
            log
        });
        let routing = self.core.shard.routing.as_deref();
        let durable_nodes = config.get("durable-nodes").split_whitespace();
        NodeReport {
            me,
            run_id: self.core.run_id.to_string(),
            version: crate::VERSION.to_owned(),
            commit: Some(self.core.host.commit().unwrap_or_default().0.to_owned()),
            is_finalized: Some(self.core.finalized.is_complete()),
            format_level: holdfast_shard::entry::Level::NEWEST.0,
            is_new: false,
            finalizes_in_seconds: None,
            rollback_edits: None,
            is_derived: false,
            is_cluster: mode.is_cluster(),
            cluster_name: config.get("cluster-name").to_owned(),
            durable_nodes: durable_nodes.map(str::to_owned).collect(),
            preferred_zone: config.get("durability-preferred-zone").to_owned(),
            min_voters: config.size("durability-min-voters"),
            databases: u32::from(self.core.settings.databases),
            databases_in_use: databases_in_use(self),
            condition: self.condition().into(),
            comparison: self.copies.state(&self.core).to_owned(),
            differing_keys: self.copies.differing_keys(&self.core).len(),
            clock_error_ms: crate::health::clock_error_ms(&self.core),
            // A standby rejects all writes. Its link reports whether it can apply those of its source.
            write_error: self
                .cannot_take(true, false, |_| true)
                .filter(|_| !self.core.is_standby())
                .map(str::to_owned),
            // A pause without an end belongs to a failover or a shutdown.
            pause_ms: (self.core.pause().filter(|it| it.until_ms < u64::MAX))
                .map_or(0, |it| it.until_ms - self.core.now.mono_ms()),
            lacks_directory: self.access.directory_info().is_some_and(|info| {
                !info.is_empty() && info.lines().all(|it| it.contains("status=unhealthy"))
            }),
            is_routing: mode.is_cluster() && routing.is_some_and(|it| it.is_healthy),
            refuses_failover: config.yes("cluster-replica-no-failover"),
            peers: Vec::new(),
            view_digest: None,
            open_bus: None,
            link_failures: Vec::new(),
            is_replication_stopped: is_replication_stopped(self),
            memory_pools: self.core.host.memory_pools(),
            is_leaving: false,
            is_starting_migration: false,
            logs: log.into_iter().collect(),
            usage: usage(self),
            settings: settings::comparable_settings(&self.core, &self.access),
            permissions: self.access.permission_digests(&self.core).clone(),
            tls_error: self.reporting.tls_error.clone(),
            tls_files_error: self.core.host.tls_files_error(),
            unsaved: unsaved(self),
            stale_passwords: settings::stale_passwords(self),
            has_plain_proxy: self.forwarding.peers.proxies.has_plain_link(),
            lacks_primaryauth: settings::lacks_primaryauth(self),
            settings_role: self.settings_role(),
            local_users: local_users(self),
            is_maxmemory_shared: acl::replicates_settings(self)
                .then(|| self.shared_settings.state.map.get(b"maxmemory").is_some()),
            operation: self.reporting.lock.operation(self.core.now.mono_ms()),
        }
    }

    /// Returns whether an operator's command holds the lock, or this shard has slots in transit.
    pub fn is_being_changed(&self) -> bool {
        let operation = self.reporting.lock.operation(self.core.now.mono_ms());
        let moves = |it: &ShardSlots| !migrations(it).is_empty() || !open_slots(it).is_empty();
        operation.is_some_and(|it| it.is_running())
            || self.core.shard.journal.slots().is_some_and(moves)
    }
}

/// Returns the report if the control thread cannot contribute to it now.
pub(crate) fn immediate_report(ex: &mut Executor) -> Option<NodeReport> {
    let Some(starting) = &ex.reporting.starting else {
        return (!ex.core.control.ensure(&ex.core.config)).then(|| ex.partial_report());
    };
    let mut report = ex.partial_report();
    starting.topology.clone().add_to(&mut report);
    report.condition = ex
        .condition()
        .max(Condition::Loading)
        .name()
        .to_owned()
        .into();
    report.is_routing = false;
    report
        .logs
        .iter_mut()
        .for_each(|log| log.is_serving = false);
    Some(report)
}

/// Produces the report for another thread of this process.
pub(crate) fn send_report(ex: &mut Executor, to: oneshot::Sender<OwnReport>) {
    let Some(report) = immediate_report(ex) else {
        let message = ToControl::Report(ReportTo::Thread(to));
        return ex.core.control.send(message);
    };
    let starting = ex.reporting.starting.as_ref();
    let auth = starting.map(|it| it.auth.clone()).unwrap_or_default();
    // The receiver may have timed out.
    let _ = to.send(OwnReport { report, auth });
}

/// Returns a data node's log, and the node's ID if the log lists it.
fn own_log(ex: &Executor) -> Option<(String, LogReport)> {
    let journal = ex.core.shard.journal.quorum()?;
    let slots = journal.replica().slots();
    let status = shard_status(ex).unwrap_or_default();
    let me = journal.group().map(|group| group.me());
    let me = status.members.iter().find(|it| Some(it.node) == me);
    let held = ex.held_slots();
    let origin = ex.core.shard.journal.origin();
    let (archive_lag_ms, slowest_archive) = journal.slowest_archive(ex.core.now.unix_ms()).unzip();
    let log = LogReport {
        is_serving: held.is_some()
            && journal.group().is_some_and(|it| {
                !it.is_stopping() && serves_log(&ex.core, &status, it.election_timeout())
            }),
        slots: slots.owned().ranges().collect(),
        migrations: migrations(slots),
        open_slots: open_slots(slots),
        held_keys: held.iter().flatten().map(|it| it.keys as u64).sum(),
        upstream: origin.map(|it| join_address(&it.host, it.port)),
        archive_lag_ms,
        slowest_archive,
        standby: crate::standby::report::link(ex),
        awaits_archive: journal.awaits_archive(),
        is_standby: journal.replica().is_passive(),
        is_mirrored: journal
            .replica()
            .pairing()
            .map(|_| ex.move_refusal(Some(slots.shard())).is_none()),
        awaits_standby: journal.awaits_standby(),
        awaits_reader: ex.blocked.readers.positions.lack_drained_entry(&ex.core),
        ..log_report(slots.shard(), &status)
    };
    Some((
        me.map(|it| it.member.name.to_string()).unwrap_or_default(),
        log,
    ))
}

/// The link to a frozen primary stays open until `repl-timeout`, so silence counts too.
fn is_replication_stopped(ex: &Executor) -> bool {
    let core = &ex.core;
    let Some(link) = ex.upstream.primary() else {
        return core.leads() && core.shard.journal.origin().is_some();
    };
    match link.stage {
        Stage::Connect | Stage::Connecting | Stage::Handshake => true,
        Stage::Sync => false,
        Stage::Connected => {
            link.silent_s(core.now) > core.config.int("repl-ping-replica-period") + PING_GRACE_S
        }
    }
}

fn serves_log(core: &Core, status: &GroupStatus, election_timeout: Duration) -> bool {
    // After a longer silence, the other members may have elected a successor.
    let has_quorum = core.shard.journal.lease_valid()
        || status
            .quorum_silence
            .is_some_and(|it| it < election_timeout);
    core.leads()
        && !leads_provisionally(core)
        && matches!(status.leadership, Leadership::Leader(_))
        && status.is_current
        && has_quorum
        && !status.removed
}

/// Returns the jobs in the log. The source keeps a job until the target has adopted its slots.
fn migrations(log: &ShardSlots) -> Vec<Migration> {
    let job = |is_export, other: ShardId, slots: &SlotRanges| Migration {
        is_export,
        other_shard: other.to_string(),
        slots: slots.ranges().to_vec(),
        ..Migration::default()
    };
    let exports = log
        .exports()
        .values()
        .map(|it| job(true, it.target, &it.slots));
    let handed_off = log
        .handed_off()
        .values()
        .map(|it| job(true, it.target, &it.slots));
    let imports = log
        .stagings()
        .values()
        .map(|it| job(false, it.source, &it.slots));
    let claims = log
        .claims()
        .values()
        .map(|it| job(false, it.source, &it.slots));
    let jobs = exports.chain(handed_off).chain(imports).chain(claims);
    // A handoff to a lost shard stays in the log, without slots, after they are reassigned.
    jobs.filter(|job| !job.slots.is_empty()).collect()
}

fn open_slots(log: &ShardSlots) -> Vec<u16> {
    let open = log.all_migrating().chain(log.all_importing());
    open.map(|(slot, _)| slot).collect()
}

fn unsaved(ex: &Executor) -> Vec<String> {
    // Replicated settings are saved in the data directory.
    let is_saved = |name: &str| {
        acl::replicates_settings(ex)
            && (holdfast_config::is_replicated(name) || name == "requirepass")
    };
    let values = ex.reporting.saved_values.iter();
    values
        .filter(|(name, value)| !is_saved(name) && ex.core.config.get(name) != *value)
        .map(|(name, _)| (*name).to_owned())
        .collect()
}

fn local_users(ex: &Executor) -> Vec<String> {
    let (state, is_replicating) = (&ex.shared_settings.state, acl::replicates_settings(ex));
    let users = ex.access.users.iter().filter(|it| it.is_enabled());
    users
        .filter(|it| !is_replicating || !state.shares(&user_key(it.name())))
        .map(|it| String::from_utf8_lossy(it.name()).into_owned())
        .collect()
}

fn databases_in_use(ex: &Executor) -> u32 {
    let databases = (0..=u16::MAX).take(ex.core.engine.databases_len());
    let highest = databases.filter(|db| ex.core.engine.dbsize(*db) > 0).max();
    highest.map_or(0, |db| u32::from(db) + 1)
}

fn usage(ex: &Executor) -> Usage {
    let (core, memory) = (&ex.core, Overview::of(ex));
    let databases = (0..=u16::MAX).take(core.engine.databases_len());
    let definitions = [Kind::Library, Kind::Search].map(|it| core.engine.catalog.of(it).len());
    let clients = core.conns.iter();
    let clients = clients.filter(|c| !c.role.is_replica() && !c.is_forwarded_client());
    let commits = &core.shard.commits.waited;
    let keys: u64 = databases
        .clone()
        .map(|db| core.engine.dbsize(db) as u64)
        .sum();
    let evictable_keys = match core.config.get("maxmemory-policy") {
        "noeviction" => 0,
        policy if policy.starts_with("allkeys") => keys,
        _ => databases
            .map(|db| core.engine.expiries_len(db) as u64)
            .sum(),
    };
    let evictable_share = evictable_keys.min(keys) as f64 / keys.max(1) as f64;
    let uncounted_bytes = memory::memory_limit(ex) - core.settings.memory_bytes_max;
    let (tier, counted_bytes) = (ex.tier_stats(), memory.used.saturating_sub(uncounted_bytes));
    let data_bytes = memory.dataset().min(counted_bytes) + tier.cold_bytes;
    Usage {
        cold_bytes: tier.cold_bytes,
        segment_bytes: tier.disk_bytes,
        unspillable_bytes: unspillable_bytes(core, &tier, keys, counted_bytes),
        tiering: core.tier.is_active().then(|| Tiering {
            state: tier.state.name().into(),
            is_shared: acl::replicates_settings(ex)
                && ex
                    .shared_settings
                    .state
                    .map
                    .get(b"ext-storage-enabled")
                    .is_some(),
            live_bytes: tier.live_bytes,
            // Stored values stay when the capacity falls, so a plan needs no room for them.
            capacity_bytes: match tier.capacity_bytes {
                0 => 0,
                limit => limit.max(tier.live_bytes),
            },
            damaged_values: tier.damaged_values,
        }),
        evicted_keys: core.engine.stats().evicted_keys,
        uptime_s: (core.now.mono_us - core.started().mono_us) / 1_000_000,
        keys,
        definitions: definitions.iter().sum::<usize>() as u64,
        memory_bytes: memory.used,
        resident_bytes: memory.resident,
        dataset_bytes: memory.dataset(),
        maxmemory_bytes: core.settings.memory_bytes_max,
        system_memory_bytes: core.host.machine().1,
        memory_limit_bytes: core.host.memory_limit(),
        cache_limit_bytes: ex.memory.cache_limit(),
        memory_room_bytes: Some(core.host.memory_room()).filter(|it| *it < u64::MAX),
        uncounted_bytes,
        evictable_bytes: Some((data_bytes as f64 * evictable_share) as u64),
        disk_bytes: 0,
        disk_available_bytes: 0,
        clients: clients.count() as u64,
        commands: core.stats.commands,
        command_us: core.stats.command_ns / 1000,
        commits: commits.total(),
        commit_us: commits.sum_ns() / 1000,
    }
}

/// Estimates the memory that tiering cannot free. The figure is exact once spilling has given up.
fn unspillable_bytes(core: &Core, tier: &TierStats, keys: u64, counted_bytes: u64) -> u64 {
    let is_over = (1..counted_bytes).contains(&core.settings.memory_bytes_max);
    if is_over && tier.state == TierState::On && !core.tier.makes_room(&core.engine) {
        return counted_bytes;
    }
    let values = tier.resident_small_bytes
        + tier.resident_large_bytes
        + tier.resident_field_ttl_bytes
        + tier.resident_indexed_bytes
        + tier.resident_type_bytes;
    counted_bytes.min(key_bytes(core, keys) + values)
}

/// Estimates the memory of all `keys` and, with tiering, of their entries in search indexes.
fn key_bytes(core: &Core, keys: u64) -> u64 {
    let (engine, mut sampled, mut bytes) = (&core.engine, 0, 0);
    let (mut counted, mut steps) = (0, 0);
    for db in 0..core.settings.databases {
        // Each database gets steps in proportion to its keys.
        counted += engine.dbsize(db) as u64;
        let (due, mut cursor) = (
            SAMPLE_STEPS * counted / keys.max(1),
            Some(Default::default()),
        );
        for _ in std::mem::replace(&mut steps, due)..due {
            let Some(from) = cursor else { break };
            cursor = engine.walk_stored(db, from, &mut |key| {
                sampled += 1u64;
                bytes += key.len() as u64;
                if core.tier.is_active() {
                    bytes += engine.derived_key_bytes(db, key) as u64;
                }
            });
        }
    }
    keys.saturating_mul(COLD_KEY_BYTES + bytes / u64::max(sampled, 1))
}
