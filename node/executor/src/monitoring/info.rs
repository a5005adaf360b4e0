//! The `INFO` command.

use super::info_stats;
use crate::connection::{ConnId, Connection, State};
use crate::core::fields::{Decimal, Field, append};
use crate::executor::Executor;
use crate::journal::status;
use crate::memory::commands::Overview;
use crate::persistence::aof::AofState;
use crate::replication::primary::listing::Listed;
use crate::replication::replica::{PrimaryConn, Stage};
use crate::replication::role::{primary_endpoint, role_name};
use crate::rows::*;
use crate::{health, memory, shutdown, transactions};
use holdfast_engine::boxed;
use holdfast_engine::catalog::Kind;
use holdfast_resp::quoting::excerpt;
use std::fmt::Write;
use std::io;
use std::path::PathBuf;
use std::sync::LazyLock;

/// A section of the `INFO` output.
struct Section {
    name: &'static str,
    title: &'static str,
    /// When the section is included without being requested by name.
    shown: Shown,
    write: fn(&Executor, &mut String),
}

#[derive(PartialEq)]
enum Shown {
    /// Included in plain `INFO` and in `INFO all`.
    Always,
    /// Included in `INFO all`.
    WithAll,
    /// Included in `INFO all`, and in plain `INFO` while tiering is in use.
    WithTiering,
    WhenNamed,
}

const fn section(
    name: &'static str,
    title: &'static str,
    shown: Shown,
    write: fn(&Executor, &mut String),
) -> Section {
    Section {
        name,
        title,
        shown,
        write,
    }
}

/// Title of the section that the control thread fills in.
const CLUSTER_INFO: &str = "Cluster Info";

/// All sections, in output order.
const SECTIONS: &[Section] = &[
    section("server", "Server", Shown::Always, server),
    section("tls", "TLS", Shown::WithAll, tls),
    section("clients", "Clients", Shown::Always, clients),
    section("memory", "Memory", Shown::Always, memory),
    section("persistence", "Persistence", Shown::Always, persistence),
    section("durability", "Durability", Shown::Always, durability),
    section(
        "ext_storage",
        "Ext_storage",
        Shown::WithTiering,
        info_stats::ext_storage,
    ),
    section("stats", "Stats", Shown::Always, info_stats::stats),
    section("replication", "Replication", Shown::Always, replication),
    section("cpu", "CPU", Shown::Always, info_stats::cpu),
    section("hotkeys", "Hotkeys", Shown::WhenNamed, super::hotkeys::info),
    section("modules", "Modules", Shown::Always, |_, out| {
        for (name, version) in crate::core::describe::modules() {
            append!(out, "module:name=", name, ",ver=", version);
            out.push_str(",api=1,filters=0,usedby=[],using=[],options=[]\r\n");
        }
    }),
    section(
        "commandstats",
        "Commandstats",
        Shown::WithAll,
        info_stats::commandstats,
    ),
    section(
        "errorstats",
        "Errorstats",
        Shown::Always,
        info_stats::errorstats,
    ),
    section(
        "latencystats",
        "Latencystats",
        Shown::WithAll,
        info_stats::latencystats,
    ),
    section("cluster", "Cluster", Shown::Always, cluster),
    section("cluster_info", CLUSTER_INFO, Shown::WithAll, |_, _| ()),
    section(
        "scriptingengines",
        "Scripting Engines",
        Shown::WithAll,
        scripting,
    ),
    section("keyspace", "Keyspace", Shown::Always, keyspace),
    section("debug", "Debug", Shown::WhenNamed, info_stats::debug),
];

/// Renders the `wanted` sections, leaving the body of `# Cluster Info` empty.
pub fn text(ex: &Executor, wanted: &[String]) -> String {
    parts(ex, wanted).0
}

/// Renders the `wanted` sections. If they include `# Cluster Info`, also returns the offset at
/// which to insert its body.
fn parts(ex: &Executor, wanted: &[String]) -> (String, Option<usize>) {
    let mut gap = None;
    let all = wanted
        .iter()
        .any(|w| matches!(w.as_str(), "all" | "everything"));
    let default = wanted.is_empty() || wanted.iter().any(|w| w == "default");
    // Space that is reserved now would count in `used_memory`.
    let mut out = String::new();
    for section in SECTIONS {
        let shown = match section.shown {
            Shown::Always => all || default,
            Shown::WithAll => all,
            Shown::WithTiering => all || default && ex.core.tier.is_active(),
            Shown::WhenNamed => false,
        };
        if shown || wanted.iter().any(|w| w == section.name) {
            if !out.is_empty() {
                out.push_str("\r\n");
            }
            append!(&mut out, "# ", section.title, "\r\n");
            (section.write)(ex, &mut out);
            if section.title == CLUSTER_INFO {
                gap = Some(out.len());
            }
        }
    }
    for (title, lines) in boxed::modules().iter().filter_map(|module| module.info) {
        // As in Valkey, plain `INFO` lists the modules but omits their sections.
        if all || wanted.iter().any(|w| w == "modules" || w == title) {
            let gap = if out.is_empty() { "" } else { "\r\n" };
            let _ = write!(out, "{gap}# {title}\r\n{}", lines());
        }
    }
    let names_ldap = |w: &String| ["modules", "ldap", "ldap_status"].contains(&&**w);
    if (all || wanted.iter().any(names_ldap))
        && let Some(lines) = ex.access.directory_info()
    {
        let gap = if out.is_empty() { "" } else { "\r\n" };
        let _ = write!(out, "{gap}# ldap_status\r\n{lines}");
    }
    let is_wanted = |title: &str| {
        all || wanted
            .iter()
            .any(|w| ["modules", "search", title].contains(&&**w))
    };
    if all
        || wanted
            .iter()
            .any(|w| w == "modules" || w.starts_with("search"))
    {
        for (title, lines) in ex
            .core
            .engine
            .derived_sections()
            .filter(|it| is_wanted(it.0))
        {
            let gap = if out.is_empty() { "" } else { "\r\n" };
            let _ = write!(out, "{gap}# {title}\r\n{lines}");
        }
    }
    (out, gap)
}

fn info(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let wanted: Vec<String> = argv[1..]
        .iter()
        .map(|w| match excerpt(w).to_ascii_lowercase() {
            // Valkey also knows the `modules` section by the name `module_list`.
            w if w == "module_list" => "modules".to_owned(),
            w => w,
        })
        .collect();
    memory::measure_buffers(ex);
    let (text, gap) = parts(ex, &wanted);
    // A transaction cannot wait for the control thread, so it gets an empty cluster section.
    if let Some(at) = gap
        && ex.core.settings.mode.is_cluster()
        && !ex.core.is_executing_transaction()
    {
        let (before, behind) = text.split_at(at);
        return ex
            .core
            .defer(id, &[b"info", before.as_bytes(), behind.as_bytes()]);
    }
    reply_text(ex, id, text.as_bytes());
}

/// Writes `name:value` lines.
macro_rules! lines {
    ($out:expr, $($name:literal = $value:expr,)*) => {
        $($crate::monitoring::info::line($out, concat!($name, ":"), &$value);)*
    };
}
pub(crate) use lines;

#[inline(never)]
pub(super) fn line(out: &mut String, label: &str, value: &impl Field) {
    append!(out, label, value, "\r\n");
}

/// Returns the path of the executable. Strips the ` (deleted)` suffix that Linux appends after the
/// binary has been replaced.
///
/// # Errors
/// Fails if the operating system cannot provide the path.
pub fn executable() -> io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    let unmarked = path
        .to_str()
        .and_then(|path| path.strip_suffix(" (deleted)"));
    Ok(unmarked.map_or(path.clone(), PathBuf::from))
}

fn server(ex: &Executor, out: &mut String) {
    static EXECUTABLE: LazyLock<String> =
        LazyLock::new(|| executable().unwrap_or_default().display().to_string());
    let uptime = (ex.core.now.mono_us - ex.core.started().mono_us) / 1_000_000;
    let (commit, date) = ex.core.host.commit().unwrap_or(("00000000", ""));
    lines!(
        out,
        "redis_version" = ex.core.config.get("reported-redis-version"),
        "server_name" = "valkey",
        "valkey_version" = crate::COMPATIBLE_VALKEY_VERSION,
        "valkey_release_stage" = "ga",
        "holdfast_version" = crate::VERSION,
        "holdfast_commit_date" = date,
        "redis_git_sha1" = commit,
        "redis_git_dirty" = 0,
        "redis_build_id" = 0,
    );
    let mode = match ex.core.settings.mode.is_cluster() {
        true => "cluster",
        false => "standalone",
    };
    if ex.core.config.yes("extended-redis-compatibility") {
        lines!(out, "redis_mode" = mode,);
    } else {
        lines!(out, "server_mode" = mode,);
    }
    lines!(
        out,
        "os" = ex.core.host.machine().0,
        "arch_bits" = usize::BITS,
        "monotonic_clock" = ex.core.observer.clock(),
        "multiplexing_api" = "epoll",
        // The value that Valkey reports when it is not built with GCC.
        "gcc_version" = "0.0.0",
        "process_id" = std::process::id(),
        "process_supervised" = ex.core.host.supervised_by(&ex.core.config),
        "run_id" = ex.core.run_id,
        "tcp_port" = match ex.core.config.get("port") {
            "0" => ex.core.config.get("tls-port"),
            port => port,
        },
        "server_time_usec" = ex.core.now.unix_us,
        "uptime_in_seconds" = uptime,
        "uptime_in_days" = uptime / 86400,
        "hz" = ex.core.settings.hz,
        "configured_hz" = ex.core.config.get("hz"),
        "clients_hz" = ex.core.settings.hz,
        "lru_clock" = (ex.core.now.unix_us / 1_000_000) & 0xff_ffff,
        "executable" = *EXECUTABLE,
        "config_file" = ex
            .core
            .config
            .file()
            .map(|p| p.display().to_string())
            .unwrap_or_default(),
        "starts_as_replica" = ex.core.config.starts_as_replica(),
        "io_threads_active" = u8::from(io_threads(ex).iter().any(|t| t.used && t.active)),
        "availability_zone" = ex.core.config.get("availability-zone"),
    );
    if let Some(ms) = shutdown::shutdown_in_ms(ex) {
        lines!(out, "shutdown_in_milliseconds" = ms,);
    }
    listeners(ex, out);
}

/// Returns the statistics of each I/O thread.
pub(crate) fn io_threads(ex: &Executor) -> Vec<crate::core::host::IoThreadStats> {
    ex.io_threads
        .as_ref()
        .map_or_else(Vec::new, |stats| stats())
}

/// Writes one line for each listening socket type.
fn listeners(ex: &Executor, out: &mut String) {
    let mut n = 0;
    let mut listener = |name: &str, binds: &str, port: i64| {
        let _ = write!(out, "listener{n}:name={name}");
        for bind in binds.split(' ').filter(|b| !b.is_empty()) {
            let _ = write!(out, ",bind={bind}");
        }
        if port != 0 {
            let _ = write!(out, ",port={port}");
        }
        out.push_str("\r\n");
        n += 1;
    };
    let (port, path) = (ex.core.config.int("port"), ex.core.config.get("unixsocket"));
    if port != 0 {
        listener("tcp", ex.core.config.get("bind"), port);
    }
    if ex.core.config.int("tls-port") != 0 {
        listener(
            "tls",
            ex.core.config.get("bind"),
            ex.core.config.int("tls-port"),
        );
    }
    if !path.is_empty() {
        listener("unix", path, 0);
    }
}

fn scripting(ex: &Executor, out: &mut String) {
    let used = ex.scripts.memory().iter().sum::<usize>();
    lines!(
        out,
        "engines_count" = 1,
        "engines_total_used_memory" = used,
        "engines_total_memory_overhead" = 0,
        "engine_0" =
            format!("name=LUA,module=lua,abi_version=4,used_memory={used},memory_overhead=0"),
    );
}

fn tls(ex: &Executor, out: &mut String) {
    let info = ex.core.host.tls_info();
    let now_s = (ex.core.now.unix_us / 1_000_000) as i64;
    for (name, certificate) in [
        ("server", info.server),
        ("client", info.client),
        ("ca", info.ca),
    ] {
        let (serial, expires) = match certificate {
            Some(c) => (c.serial, (c.expires_s - now_s).max(0)),
            None => ("none".into(), 0),
        };
        // Writing to a `String` cannot fail.
        let _ = write!(
            out,
            "tls_{name}_cert_serial:{serial}\r\ntls_{name}_cert_expires_in_seconds:{expires}\r\n"
        );
    }
}

fn clients(ex: &Executor, out: &mut String) {
    let mut input = 0;
    let mut output = 0;
    let mut pubsub = 0;
    let mut watching = 0;
    for c in ex.core.conns.iter() {
        input = input.max(c.unexecuted_bytes());
        output = output.max(c.out.pending_bytes());
        pubsub += usize::from(c.is_subscriber());
        watching += usize::from(c.watched_keys() > 0);
    }
    let (waiting, keys, on_nokey) = ex.blocked.counts();
    let parked = |c: &&Connection| {
        matches!(
            c.state,
            State::Parked(_) | State::Logging(_) | State::Scripting | State::ShuttingDown
        ) || c.waits_elsewhere()
    };
    // Clients that wait for the disk are in `ext_storage_waiting_clients`.
    let awaits_disk =
        |c: &Connection| matches!(&c.state, State::Parked(it) if it.wait.is_for_tiering());
    let parked = ex.core.conns.iter().filter(parked);
    let blocked = waiting + parked.filter(|c| !awaits_disk(c)).count();
    let pause = ex.core.pause();
    // The bus has one inbound and one outbound connection per other node.
    let nodes = ex.core.shard.routing.as_ref().map_or(0, |r| r.nodes);
    lines!(
        out,
        "connected_clients" = ex
            .core
            .conns
            .iter()
            .filter(|c| !c.load.is_detached)
            .filter(|c| !c.role.is_replica() && !c.is_forwarded_client())
            .count(),
        "cluster_connections" = 2 * nodes.saturating_sub(1),
        "maxclients" = ex.core.settings.maxclients,
        "client_recent_max_input_buffer" = input,
        "client_recent_max_output_buffer" = output,
        "blocked_clients" = blocked,
        "tracking_clients" = ex.caching.figures()[0],
        "pubsub_clients" = pubsub,
        "watching_clients" = watching,
        "clients_in_timeout_table" = waiting,
        "total_watched_keys" = transactions::watched_keys(&ex.core, &ex.watchers),
        "total_blocking_keys" = keys,
        "total_blocking_keys_on_nokey" = on_nokey,
        "paused_reason" = match pause {
            None if ex.migrate.pauses_plainly(&ex.core) => "slot_migration_in_progress",
            None => "none",
            _ if shutdown::shutdown_in_ms(ex).is_some() => "shutdown_in_progress",
            _ if ex.upstream.is_being_replaced() => "failover_in_progress",
            _ => "client_pause",
        },
        "paused_actions" = match pause {
            None if !ex.migrate.pauses_plainly(&ex.core) => "none",
            Some(p) if p.all => "all",
            _ => "write",
        },
        "paused_timeout_milliseconds" =
            pause.map_or(0, |p| p.until_ms.saturating_sub(ex.core.now.mono_ms())),
        "waiting_for_control" = ex
            .core
            .conns
            .iter()
            .filter(|c| {
                matches!(
                    c.state,
                    State::Deferred(_) | State::Parked(_) | State::Logging(_)
                )
            })
            .count(),
    );
}

/// A byte count that is shown with a unit.
struct Human(u64);

impl Field for Human {
    fn append_to(&self, out: &mut String) {
        let units = [
            (1 << 40, "T"),
            (1 << 30, "G"),
            (1 << 20, "M"),
            (1 << 10, "K"),
        ];
        match units.into_iter().find(|(n, _)| self.0 >= *n) {
            Some((n, unit)) => append!(out, Decimal(self.0 as f64 / n as f64, 2, unit)),
            None => append!(out, self.0, "B"),
        }
    }
}

fn memory(ex: &Executor, out: &mut String) {
    let m = Overview::of(ex);
    let max = ex.core.settings.memory_bytes_max;
    let (_, system) = ex.core.host.machine();
    let unused = m.allocated.saturating_sub(m.used);
    let spread = m.resident as i64 - m.used as i64;
    let [scripts, functions] = ex.scripts.memory().map(|bytes| bytes as u64);
    let texts = ex.scripts.cache.bytes() as u64;
    let libraries = ex.core.engine.catalog.of(Kind::Library).iter();
    let libraries: u64 = libraries.map(|code| code.len() as u64).sum();
    lines!(
        out,
        "used_memory" = m.used,
        "used_memory_human" = Human(m.used),
        "used_memory_rss" = m.resident,
        "used_memory_rss_human" = Human(m.resident),
        "used_memory_peak" = m.peak,
        "used_memory_peak_human" = Human(m.peak),
        "used_memory_peak_perc" = Decimal(m.peak_percent(), 2, "%"),
        "used_memory_overhead" = m.overhead,
        "used_memory_startup" = m.startup,
        "used_memory_dataset" = m.dataset(),
        "used_memory_dataset_perc" = Decimal(m.dataset_percent(), 2, "%"),
        "allocator_allocated" = m.used,
        "allocator_active" = m.allocated,
        "allocator_resident" = m.retained,
        "allocator_muzzy" = 0,
        "total_system_memory" = system,
        "total_system_memory_human" = Human(system),
        "memory_limit" = ex.memory.process_limit(),
        "memory_cache_limit" = ex.memory.cache_limit(),
        "used_memory_lua" = scripts,
        "used_memory_vm_eval" = scripts,
        "used_memory_lua_human" = Human(scripts),
        "used_memory_scripts_eval" = texts,
        "number_of_cached_scripts" = ex.scripts.cache.len(),
        "number_of_functions" = ex.scripts.loaded.counts()[1],
        "number_of_libraries" = ex.core.engine.catalog.of(Kind::Library).len(),
        "used_memory_vm_functions" = functions,
        "used_memory_vm_total" = scripts + functions,
        "used_memory_vm_total_human" = Human(scripts + functions),
        "used_memory_functions" = libraries,
        "used_memory_scripts" = texts + libraries,
        "used_memory_scripts_human" = Human(texts + libraries),
        "maxmemory" = max,
        "maxmemory_human" = Human(max),
        "maxmemory_policy" = ex.core.config.get("maxmemory-policy"),
        "allocator_frag_ratio" = Decimal(m.allocated as f64 / m.used.max(1) as f64, 2, ""),
        "allocator_frag_bytes" = unused,
        "allocator_rss_ratio" = Decimal(m.retained as f64 / m.allocated.max(1) as f64, 2, ""),
        "allocator_rss_bytes" = m.retained - m.allocated,
        "rss_overhead_ratio" = Decimal(m.resident as f64 / m.retained.max(1) as f64, 2, ""),
        "rss_overhead_bytes" = m.resident as i64 - m.retained as i64,
        "mem_fragmentation_ratio" = Decimal(m.fragmentation(), 2, ""),
        "mem_fragmentation_bytes" = spread,
        "mem_not_counted_for_evict" =
            memory::bytes_for_others(ex) + ex.memory.index_allowance.bytes(),
        "mem_reserved_for_fragmentation" = ex.defrag.reserved_bytes(),
        "mem_replication_backlog" = m.backlog,
        "mem_total_replication_buffers" = m.backlog + m.pending + m.ahead,
        "mem_replicas_repl_buffer" = m.ahead,
        "mem_clients_slaves" = m.replicas,
        "mem_clients_normal" = m.clients,
        "mem_cluster_links" = m.links,
        "mem_cluster_slot_import" = 0,
        "mem_cluster_slot_export" = 0,
        "mem_aof_buffer" = ex.aof.buffered_bytes(&ex.core),
        "mem_durability_log" = m.log,
        "mem_allocator" = "holdfast",
        "mem_overhead_db_hashtable_rehashing" = 0,
        "active_defrag_running" = ex.defrag.effort(),
        "lazyfree_pending_objects" = ex.core.engine.pending_free(),
        "lazyfreed_objects" = ex.core.engine.stats().lazy_freed
            + ex.upstream
                .primary()
                .map_or(0, |up| up.ahead.freed_pieces()),
    );
}

fn persistence(ex: &Executor, out: &mut String) {
    let (loading, saving) = (ex.persist.loading(), ex.persist.saving());
    let p = ex.persist.figures();
    let now_s = ex.core.now.unix_us / 1_000_000;
    let (done, total, early) = saving.map_or((0, 0, 0), |s| {
        (s.keys_done, s.keys_total.max(s.keys_done), s.early_bytes)
    });
    let seconds = |s: Option<u64>| s.map_or(-1, |s| s as i64);
    let word = |ok: bool| if ok { "ok" } else { "err" };
    let log = &ex.aof;
    // A node that is replaying its Raft log also reports `loading:1`, because clients check this
    // field to decide whether they can send commands.
    let refusal = ex.core.shard.journal.refusal(false);
    let reads_log = refusal.is_some_and(|text| text.starts_with("LOADING "));
    let reads_file = loading.is_some_and(|l| !l.serves_old_data());
    lines!(
        out,
        "loading" = u8::from(reads_log || reads_file),
        "async_loading" = u8::from(loading.is_some_and(|l| l.serves_old_data())),
        "current_cow_peak" = early,
        "current_cow_size" = early,
        "current_cow_size_age" = 0,
        "current_fork_perc" = Decimal(done as f64 * 100.0 / total.max(1) as f64, 2, ""),
        "current_save_keys_processed" = done,
        "current_save_keys_total" = total,
        "rdb_changes_since_last_save" = ex.persist.unsaved_changes(&ex.core),
        "rdb_bgsave_in_progress" = u8::from(saving.is_some() || ex.replicas.transfer().is_some()),
        "rdb_last_save_time" = p.last_save_s,
        "rdb_last_bgsave_status" = if p.last_ok { "ok" } else { "err" },
        "rdb_last_bgsave_time_sec" = seconds(p.last_took_s),
        "rdb_current_bgsave_time_sec" = seconds(saving.map(|s| s.running_s(now_s))),
        "rdb_saves" = p.saves,
        "rdb_last_cow_size" = p.last_early_bytes,
        "rdb_last_load_keys_expired" = p.keys_expired,
        "rdb_last_load_keys_loaded" = p.keys_loaded,
        "aof_enabled" = u8::from(log.state() != AofState::Off),
        "aof_rewrite_in_progress" = u8::from(log.rewriting_since_s().is_some()),
        "aof_rewrite_scheduled" = u8::from(log.is_scheduled()),
        "aof_last_rewrite_time_sec" = seconds(log.last_took_s()),
        "aof_current_rewrite_time_sec" =
            seconds(log.rewriting_since_s().map(|at| now_s.saturating_sub(at))),
        "aof_last_bgrewrite_status" = word(log.last_rewrite_ok() != Some(false)),
        "aof_rewrites" = log.rewrites(),
        "aof_rewrites_consecutive_failures" = log.failures(),
        "aof_last_write_status" = word(log.last_write_failed().is_none()),
        "aof_last_cow_size" = 0,
        "module_fork_in_progress" = 0,
        "module_fork_last_cow_size" = 0,
        "slot_migration_fork_in_progress" = 0,
    );
    if log.state() != AofState::Off {
        lines!(
            out,
            "aof_current_size" = log.bytes(),
            "aof_base_size" = log.base_bytes(),
            "aof_pending_rewrite" = u8::from(log.is_scheduled()),
            "aof_buffer_length" = ex.aof.buffered_bytes(&ex.core),
            "aof_pending_bio_fsync" = 0,
            "aof_delayed_fsync" = 0,
        );
    }
    if let Some(loading) = loading {
        let (read, bytes) = loading.progress();
        let elapsed = now_s.saturating_sub(loading.started_s);
        let eta = match elapsed {
            0 => 1,
            s => s * bytes.saturating_sub(read) / (read + 1),
        };
        lines!(
            out,
            "loading_start_time" = loading.started_s,
            "loading_total_bytes" = bytes,
            "loading_rdb_used_mem" = loading.used_mem,
            "loading_loaded_bytes" = read,
            "loading_loaded_perc" = Decimal(read as f64 * 100.0 / bytes.max(1) as f64, 2, ""),
            "loading_eta_seconds" = eta,
        );
    }
}

fn durability(ex: &Executor, out: &mut String) {
    let is_provisional = health::leads_provisionally(&ex.core);
    let role = match ex.core.shard.leadership.term() {
        None => "none",
        Some(_) if is_provisional => "none",
        Some(_) if ex.core.leads() => "leader",
        Some(_) => "follower",
    };
    lines!(
        out,
        "durability_mode" = if ex.core.settings.mode.is_durable() {
            "quorum"
        } else {
            "async"
        },
        "durability_role" = role,
        // Legacy alias of `durability_role`.
        "durability_office" = role,
        "durability_term" = ex.core.shard.leadership.term().unwrap_or(0),
        "durability_position" = ex.core.shard.journal.position().0,
        "durability_durable" = ex.core.shard.journal.durable().0,
        "durability_held_replies" = ex.core.held_replies(),
        "durability_failed_replies" = ex.core.failed_replies(),
        "durability_uncommitted_keys" = ex.core.shard.gate.len(),
        "durability_keyspace_repairs" = ex.core.stats.keyspace_repairs,
        "durability_keyspace_reloads" = ex.core.stats.keyspace_reloads,
        "durability_confirmed_reads" = ex.core.stats.confirmed_reads,
        "durability_stale_reads" = ex.core.stats.stale_reads,
        "durability_log_replay_ms" = ex.snapshot.cost.replay().as_millis(),
        "durability_lease" = if !ex.core.shard.journal.gates_replies() {
            "none"
        } else if ex.core.shard.journal.lease_valid() && !is_provisional {
            "valid"
        } else {
            "invalid"
        },
    );
    let condition = ex.condition();
    lines!(
        out,
        "durability_ready" = u8::from(condition.is_ready()),
        "durability_health" = condition.name(),
    );
    if let Some(mut shard) = health::shard_status(ex) {
        shard.is_followed &= !is_provisional;
        let line = status::line(&shard, |node| health::address_of(&ex.core, node));
        lines!(out, "durability_status" = line,);
    }
    if let Some(slots) = ex.core.shard.served.owned() {
        lines!(out, "durability_slots" = slots.len(),);
    }
    if ex.core.settings.mode.is_durable() {
        lines!(
            out,
            "durability_clock_error_ms" = health::clock_error_ms(&ex.core),
        );
        witness_logs(ex, out);
        damage(ex, out);
    }
    if ex.core.shard.commits.waited.total() > 0 {
        let _ = write!(
            out,
            "durability_commit_usec:{}\r\n",
            super::info_stats::percentiles(ex, &ex.core.shard.commits.waited)
        );
    }
    ex.core.shard.journal.info(out);
    if let Some(journal) = ex.core.shard.journal.quorum() {
        journal.archive_info(ex.core.now.unix_ms(), out);
        crate::standby::report::info(ex, out);
    }
}

/// Writes the progress of background checksum verification (scrubbing) of this node's Raft logs,
/// whether a damaged log is being repaired, and the results of the comparison of copies.
fn damage(ex: &Executor, out: &mut String) {
    let mut logs = health::witness_logs(&ex.core);
    logs.extend(health::shard_status(ex));
    // The scrub counters are process-wide, so any log reports the same values.
    let Some(scrub) = logs.first().map(|log| log.scrub) else {
        return;
    };
    let is_repairing = logs.iter().any(|log| log.is_repairing);
    lines!(
        out,
        "durability_scrubbed_bytes" = scrub.bytes,
        "durability_scrub_passes" = scrub.passes,
        "durability_damaged_files" = scrub.damaged_files,
        "durability_repairing" = u8::from(is_repairing),
        "durability_comparison" = ex.copies.state(&ex.core),
        "durability_compared_keys" = ex.copies.comparison.keys,
        "durability_comparison_passes" = ex.copies.comparison.passes,
        "durability_differing_keys" = ex.copies.differing_keys(&ex.core).len(),
    );
}

/// Writes the status of the Raft logs that this node stores as a witness, that is, as a voter that
/// keeps no keys. A data node has no such logs.
fn witness_logs(ex: &Executor, out: &mut String) {
    let (logs, failed) = (
        health::witness_logs(&ex.core),
        &ex.core.shard.health.failed_logs,
    );
    let reopened = failed
        .iter()
        .map(|_| "the log has failed and is being reopened");
    let faults = logs.iter().filter_map(status::log_fault).chain(reopened);
    let faults: Vec<&str> = faults.collect();
    let shards = logs.len() + failed.len();
    lines!(
        out,
        "durability_witness_shards" = shards,
        "durability_witness_shards_unwritable" = faults.len(),
    );
    if shards > 0 {
        lines!(
            out,
            "durability_log_state" = faults.first().unwrap_or(&"ok"),
        );
    }
}

/// Returns the replica priority that Sentinel uses to choose a new primary. A durable or incomplete
/// node reports 0, which Sentinel never promotes: the node would refuse the promotion and leave
/// Sentinel waiting.
fn priority(ex: &Executor) -> &str {
    match ex.core.settings.mode.is_durable() || ex.upstream.unapplied(&ex.core) > 0 {
        true => "0",
        false => ex.core.config.get("replica-priority"),
    }
}

/// Writes a replica's fields about its primary. The leader of a durable shard can also be the
/// replica of an external primary.
fn upstream(ex: &Executor, up: &PrimaryConn, out: &mut String) {
    let stage = up.shown_stage(&ex.core);
    let is_up = stage == Stage::Connected;
    lines!(
        out,
        "master_host" = up.host,
        "master_port" = up.port,
        "master_link_status" = if is_up { "up" } else { "down" },
        "master_last_io_seconds_ago" = up.silent_s(ex.core.now),
        "master_sync_in_progress" = u8::from(stage == Stage::Sync),
        "slave_read_repl_offset" = ex.upstream.executed_offset(&ex.core) + up.unexecuted() as u64,
        "slave_repl_offset" = ex.replicas.shown_offset(&ex.core, &ex.upstream),
        "replicas_repl_buffer_size" = up.ahead.bytes(),
        "replicas_repl_buffer_peak" = up.ahead.peak_bytes(),
    );
    if stage == Stage::Sync {
        let (total, received, silent_s) = up.transfer(ex.core.now);
        lines!(
            out,
            "master_sync_total_bytes" = total,
            "master_sync_read_bytes" = received,
            "master_sync_left_bytes" = total as i64 - received as i64,
            "master_sync_perc" = Decimal(received as f64 * 100.0 / total.max(1) as f64, 2, ""),
            "master_sync_last_io_seconds_ago" = silent_s,
        );
    }
    if !is_up {
        lines!(
            out,
            "master_link_down_since_seconds" = up.down_s(ex.core.now),
        );
        up.failure.write_info(out);
    }
    lines!(
        out,
        "slave_priority" = priority(ex),
        "slave_read_only" =
            u8::from(ex.core.settings.replica_read_only || ex.core.settings.mode.is_durable()),
        "replica_announced" = u8::from(ex.core.config.yes("replica-announced")),
    );
}

fn replication(ex: &Executor, out: &mut String) {
    let role = role_name(ex);
    lines!(out, "role" = role,);
    if let Some(up) = ex.upstream.primary() {
        upstream(ex, up, out);
    } else if role == "slave" {
        let primary = primary_endpoint(ex);
        let leaderless_s = ex.core.shard.journal.leaderless_s();
        let is_up = primary.is_some() && leaderless_s.is_none();
        let (host, port) = primary.unwrap_or_default();
        lines!(
            out,
            "master_host" = host,
            "master_port" = port,
            "master_link_status" = if is_up { "up" } else { "down" },
            "master_last_io_seconds_ago" = if is_up { 0 } else { -1 },
            "master_sync_in_progress" = 0,
            "slave_read_repl_offset" = ex.core.shard.journal.position().0,
            "slave_repl_offset" = ex.core.shard.journal.position().0,
        );
        if let Some(leaderless_s) = leaderless_s {
            lines!(out, "master_link_down_since_seconds" = leaderless_s,);
        }
        lines!(
            out,
            "slave_priority" = priority(ex),
            "slave_read_only" = 1,
            "replica_announced" = 1,
        );
    }
    // Replicas that are not members of the Raft group are listed as `follower` instead of `slave`.
    // This hides them from Sentinel, which would otherwise do harm in two cases:
    //
    // - When the group changes its leader, Sentinel would promote such a replica.
    // - When an operator has made such a replica the primary and moved the clients to it, Sentinel
    //   would turn it back into a replica of this group.
    let replicas = crate::replication::primary::listing::replicas(&ex.core, &ex.replicas);
    let (outside, members): (Vec<&Listed>, Vec<&Listed>) =
        replicas.iter().partition(|replica| replica.is_outside);
    lines!(out, "connected_slaves" = members.len(),);
    if ex.core.settings.replicas_min > 0 {
        lines!(
            out,
            "min_slaves_good_slaves" = ex.replicas.good_replicas(&ex.core),
        );
    }
    for (name, listed) in [("slave", members), ("follower", outside)] {
        for (n, replica) in listed.into_iter().enumerate() {
            let Listed {
                host,
                port,
                state,
                acked,
                lag_s,
                channel,
                ..
            } = replica;
            let _ = write!(
                out,
                "{name}{n}:ip={host},port={port},state={state},offset={acked},lag={lag_s},type={channel}\r\n",
            );
        }
    }
    let unapplied = ex.upstream.unapplied(&ex.core);
    lines!(out, "unapplied_writes" = unapplied,);
    if let Some(error) = ex.upstream.first_unapplied().filter(|_| unapplied > 0) {
        lines!(out, "unapplied_first_error" = error,);
    }
    let (first, len) = ex.replicas.backlog().unwrap_or_default();
    let before = ex.replicas.before();
    lines!(
        out,
        "replicas_waiting_psync" = ex.replicas.expected(),
        "master_failover_state" = ex.upstream.failover_state(),
        "master_replid" = ex.replicas.id(),
        "master_replid2" = before.map_or("0000000000000000000000000000000000000000", |b| &b.id),
        "master_repl_offset" = ex.core.shard.journal.position().0,
        "second_repl_offset" = before.map_or(-1, |b| b.offset as i64 + 1),
        "repl_backlog_active" = u8::from(ex.replicas.is_active()),
        "repl_backlog_size" = ex.core.config.get("repl-backlog-size"),
        "repl_backlog_first_byte_offset" = first,
        "repl_backlog_histlen" = len,
    );
}

fn cluster(ex: &Executor, out: &mut String) {
    lines!(
        out,
        "cluster_enabled" = u8::from(ex.core.settings.mode.is_cluster()),
    );
}

fn keyspace(ex: &Executor, out: &mut String) {
    match ex.forwarding.peers.primary_keyspace(&ex.core) {
        Some(lines) => out.push_str(lines),
        None => ex.core.write_keyspace(out),
    }
}

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] =
    &Group::Server.commands([Row::command("info", -1, info)
        .policy(Runs::Local, AtProxy::AllShards(Merge::Info), Repeat::Safe)
        .in_transaction(InTransaction::ForwardedInServer)
        .flags("loading stale")
        .acl("dangerous")
        .args("[section...]")
        .tips("nondeterministic_output request_policy:all_shards response_policy:special")
        .docs("1.0.0", "O(1)")
        .summary("Returns the server's state and statistics.")]);
