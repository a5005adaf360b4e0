//! The `MEMORY` command and its subcommands.

use super::eviction::backlog_bytes;
use crate::connection::ConnId;
use crate::core::Core;
use crate::executor::Executor;
use crate::memory::bytes_for_quorum;
use crate::rows::*;
use crate::texts::NOT_AN_INTEGER;
use holdfast_engine::Mode;
use holdfast_resp::{parse_i64, write};

fn usage(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    match argv[3..] {
        [] => {}
        [word, n] if word.eq_ignore_ascii_case(b"samples") => match parse_i64(n) {
            Some(0..) => {}
            Some(_) => return ex.core.reply_error(id, "ERR syntax error"),
            None => return ex.core.reply_error(id, NOT_AN_INTEGER),
        },
        _ => return ex.core.reply_error(id, "ERR syntax error"),
    }
    if !ex.core.may_show_keys(id) {
        return;
    }
    let db = ex.core.conns[id].db;
    match ex.core.key_info(db, argv[2], Mode::Replica) {
        Some(info) => {
            let bytes = info.entry_bytes + info.value_bytes;
            write::int(ex.core.out(id), bytes as i64);
        }
        None => {
            let proto = ex.core.conns[id].proto;
            write::null(ex.core.out(id), proto);
        }
    }
}

/// A breakdown of the process's memory usage, in bytes.
pub(crate) struct Overview {
    pub used: u64,
    pub peak: u64,
    /// Memory in use after startup.
    pub startup: u64,
    pub resident: u64,
    /// `used` plus the unused parts of the allocator's pages, which only defragmentation frees.
    pub allocated: u64,
    /// `allocated` plus the free memory that the allocator has yet to return to the OS.
    pub retained: u64,
    /// Buffers of clients other than replicas.
    pub clients: u64,
    /// Buffers of replica connections.
    pub replicas: u64,
    pub backlog: u64,
    /// Output not yet written to replicas.
    pub pending: u64,
    /// Replication stream buffered from the primary until the preceding RDB file is loaded.
    pub ahead: u64,
    /// Messages queued for other cluster nodes.
    pub links: u64,
    /// The in-memory part of the shard's log.
    pub log: u64,
    /// Overhead of the keyspace hash tables, excluding the entries.
    pub tables: u64,
    /// Total non-dataset memory: hash tables, client, replication and log buffers, and startup
    /// memory.
    pub overhead: u64,
    pub keys: u64,
}

impl Overview {
    pub fn of(ex: &Executor) -> Overview {
        let resident = ex.core.host.memory().1;
        let used = ex.core.used_memory();
        let (wasted, free) = match ex.core.host.owns_heap() {
            true => (ex.core.engine.wasted_bytes(), holdfast_heap::free_bytes()),
            false => (0, 0),
        };
        let allocated = used + wasted as u64;
        let (clients, replicas) = (buffers_of(&ex.core, false), buffers_of(&ex.core, true));
        let startup = ex.memory.at_start().min(used);
        let databases = 0..ex.core.engine.config().databases;
        let tables: usize = databases
            .clone()
            .map(|db| ex.core.engine.table_bytes(db))
            .sum();
        let backlog = backlog_bytes(ex);
        let pending = ex.core.conns.iter().filter(|c| c.role.is_replica());
        let pending = pending.map(|c| c.out.pending_bytes()).sum::<usize>() as u64;
        let ahead = ex.upstream.primary().map_or(0, |up| up.ahead.bytes());
        let (links, tables) = (ex.pubsub.link_bytes(), tables as u64);
        let log = bytes_for_quorum(&ex.core);
        let buffers =
            clients + replicas + backlog + ahead + links + log + ex.aof.buffered_bytes(&ex.core);
        Overview {
            used,
            peak: ex.memory.peak().max(used),
            startup,
            resident,
            allocated,
            retained: allocated + free as u64,
            clients,
            replicas,
            backlog,
            pending,
            ahead,
            links,
            log,
            tables,
            overhead: (startup + buffers + tables).min(used),
            keys: databases.map(|db| ex.core.engine.dbsize(db) as u64).sum(),
        }
    }

    pub fn dataset(&self) -> u64 {
        self.used - self.overhead
    }

    pub fn dataset_percent(&self) -> f64 {
        let net = self.used.saturating_sub(self.startup).max(1);
        self.dataset() as f64 * 100.0 / net as f64
    }

    pub fn fragmentation(&self) -> f64 {
        self.resident as f64 / self.used.max(1) as f64
    }

    pub fn peak_percent(&self) -> f64 {
        self.used as f64 * 100.0 / self.peak.max(1) as f64
    }
}

/// A value in the `MEMORY STATS` reply.
enum Figure {
    Int(u64),
    Ratio(f64),
    /// Sizes of a database's key table and expiry table.
    Database(usize, usize),
}

fn stats(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    use Figure::{Int, Ratio};
    let m = Overview::of(ex);
    let [scripts, functions] = ex.scripts.memory();
    let mut figures = vec![
        ("peak.allocated".to_owned(), Int(m.peak)),
        ("total.allocated".into(), Int(m.used)),
        ("startup.allocated".into(), Int(m.startup)),
        ("replication.backlog".into(), Int(m.backlog)),
        ("replicas.repl.buffer".into(), Int(m.ahead)),
        ("clients.slaves".into(), Int(m.replicas)),
        ("clients.normal".into(), Int(m.clients)),
        ("cluster.links".into(), Int(m.links)),
        ("cluster.slot_import".into(), Int(0)),
        ("cluster.slot_export".into(), Int(0)),
        ("aof.buffer".into(), Int(ex.aof.buffered_bytes(&ex.core))),
        ("durability.log".into(), Int(m.log)),
        (
            "lua.caches".into(),
            Int(ex.scripts.cache.bytes() as u64 + scripts as u64),
        ),
        ("functions.caches".into(), Int(functions as u64)),
    ];
    for db in 0..ex.core.engine.config().databases {
        // Only a database that has held keys has allocated a table.
        let bytes = ex.core.engine.table_bytes(db);
        if bytes > 0 {
            figures.push((format!("db.{db}"), Figure::Database(bytes, 0)));
        }
    }
    let per_key = m.used.saturating_sub(m.startup).checked_div(m.keys);
    let spread = m.resident.saturating_sub(m.used);
    let unused = m.allocated.saturating_sub(m.used);
    let ratio = |part: u64, whole: u64| Ratio(part as f64 / whole.max(1) as f64);
    figures.extend([
        ("overhead.db.hashtable.lut".to_owned(), Int(m.tables)),
        ("overhead.db.hashtable.rehashing".into(), Int(0)),
        ("overhead.total".into(), Int(m.overhead)),
        ("db.dict.rehashing.count".into(), Int(0)),
        ("keys.count".into(), Int(m.keys)),
        ("keys.bytes-per-key".into(), Int(per_key.unwrap_or(0))),
        ("dataset.bytes".into(), Int(m.dataset())),
        ("dataset.percentage".into(), Ratio(m.dataset_percent())),
        ("peak.percentage".into(), Ratio(m.peak_percent())),
        ("allocator.allocated".into(), Int(m.used)),
        ("allocator.active".into(), Int(m.allocated)),
        ("allocator.resident".into(), Int(m.retained)),
        ("allocator.muzzy".into(), Int(0)),
        (
            "allocator-fragmentation.ratio".into(),
            ratio(m.allocated, m.used),
        ),
        ("allocator-fragmentation.bytes".into(), Int(unused)),
        ("allocator-rss.ratio".into(), ratio(m.retained, m.allocated)),
        ("allocator-rss.bytes".into(), Int(m.retained - m.allocated)),
        ("rss-overhead.ratio".into(), ratio(m.resident, m.retained)),
        (
            "rss-overhead.bytes".into(),
            Int(m.resident.saturating_sub(m.retained)),
        ),
        ("fragmentation".into(), Ratio(m.fragmentation())),
        ("fragmentation.bytes".into(), Int(spread)),
    ]);
    let proto = ex.core.conns[id].proto;
    let out = ex.core.out(id);
    write::map(out, proto, figures.len());
    for (name, figure) in figures {
        write::bulk(out, name.as_bytes());
        match figure {
            Int(n) => write::int(out, n as i64),
            Ratio(r) => write::double(out, proto, r),
            Figure::Database(keys, expiries) => {
                write::map(out, proto, 2);
                write::bulk(out, b"overhead.hashtable.main");
                write::int(out, keys as i64);
                write::bulk(out, b"overhead.hashtable.expires");
                write::int(out, expiries as i64);
            }
        }
    }
}

/// Minimum memory usage for `MEMORY DOCTOR` to give a diagnosis.
const DOCTOR_BYTES_MIN: u64 = 5 * 1024 * 1024;
/// Average size of a client's output and query buffers above which `MEMORY DOCTOR` warns.
const CLIENT_BUFFER_WARN_BYTES: u64 = 200 * 1024;

fn doctor(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let m = Overview::of(ex);
    let mut text = String::new();
    if m.used < DOCTOR_BYTES_MIN {
        text = "Hi Sam, this instance is empty or is using very little memory, so there is nothing to \
                diagnose. Come back when it holds some data.\n"
            .into();
    } else {
        let is_high = |part: u64, whole: u64| part > whole + (whole / 10).max(10 << 20);
        if m.peak * 2 > m.used * 3 {
            text += " * Peak memory: this instance has used more than 150% of its current memory. \
                 Its memory limit must leave room for such a peak.\n\n";
        }
        if is_high(m.allocated, m.used) {
            text +=
                " * High allocator fragmentation: over 10% of the allocator's pages is unused. ";
            text += match ex.core.settings.defrag {
                None => "Set activedefrag yes to compact them.\n\n",
                Some(_) if ex.defrag.effort() > 0 => "Defragmentation is compacting them.\n\n",
                Some(_) => {
                    "Either that is below the active-defrag thresholds, or the pages hold memory \
                     that cannot move, such as that of subscriptions.\n\n"
                }
            };
        }
        if is_high(m.retained, m.allocated) {
            text += " * High allocator RSS overhead: over 10% of the resident memory has just been \
                 freed. It returns to the OS within seconds, or at once with MEMORY PURGE.\n\n";
        }
        if m.clients > ex.core.conns.len() as u64 * CLIENT_BUFFER_WARN_BYTES {
            text += " * Big client buffers: client buffers average more than 200K. Use CLIENT \
                 LIST to find clients that read too slowly or request too much at once.\n\n";
        }
        text = if text.is_empty() {
            "Hi Sam, I can't find any memory issue in your instance. I can only account for what occurs on this \
             base.\n"
                .into()
        } else {
            format!("Sam, I detected a few issues in this instance's memory:\n\n{text}")
        };
    }
    reply_text(ex, id, text.as_bytes());
}

fn purge(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    ex.core.engine.purge_memory();
    write::ok(ex.core.out(id));
}

fn malloc_stats(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let m = Overview::of(ex);
    let text = format!(
        "allocated: {}\nin use: {}\nin entries: {}\nin pages, not in use: {}\nfree: {}\nresident: {}\n",
        m.allocated,
        m.used,
        ex.core.engine.entry_bytes(),
        m.allocated - m.used,
        m.retained - m.allocated,
        m.resident,
    );
    reply_text(ex, id, text.as_bytes());
}

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] =
    &Group::Server.commands([Row::command("memory", -2, CONTAINER)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .in_transaction(InTransaction::ForwardedInServer)
        .docs("4.0.0", "")
        .summary("Shows how memory is used.")
        .subcommands(SUBCOMMANDS)]);

const SUBCOMMANDS: &[ServerCommand] = &Group::Server.commands([
    Row::command("doctor", 2, doctor)
        .policy(Runs::Local, AtProxy::SingleShard, Repeat::Safe)
        .in_transaction(InTransaction::ForwardedInServer)
        .tips("nondeterministic_output request_policy:all_shards response_policy:special")
        .docs("4.0.0", "O(1)")
        .summary("Returns a human-readable report of memory problems."),
    Row::command("malloc-stats", 2, malloc_stats)
        .policy(Runs::Local, AtProxy::SingleShard, Repeat::Safe)
        .in_transaction(InTransaction::ForwardedInServer)
        .flags("loading")
        .tips("nondeterministic_output request_policy:all_shards response_policy:special")
        .docs("4.0.0", "")
        .summary("Describes the allocator's state."),
    Row::command("purge", 2, purge)
        .policy(Runs::Local, AtProxy::AllShards(Merge::Same), Repeat::Safe)
        .in_transaction(InTransaction::ForwardedInServer)
        .flags("loading")
        .tips("request_policy:all_shards response_policy:all_succeeded")
        .docs("4.0.0", "")
        .summary("Returns unused memory to the system."),
    Row::command("stats", 2, stats)
        .policy(Runs::Local, AtProxy::SingleShard, Repeat::Safe)
        .in_transaction(InTransaction::ForwardedInServer)
        .tips("nondeterministic_output request_policy:all_shards response_policy:special")
        .docs("4.0.0", "O(1)")
        .summary("Returns a breakdown of memory usage."),
    Row::command("usage", -3, usage)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Safe)
        .flags("readonly")
        .keys(&[key_at(2, "RO")])
        .args("key:key [SAMPLES=count:int]")
        .docs("4.0.0", "O(N)")
        .summary("Returns how much memory a key uses."),
    Row::help("4.0.0", help)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .in_transaction(InTransaction::ForwardedInServer),
]);

/// Returns the buffer memory of all replicas if `replicas` is set, and otherwise of all other
/// clients. The current client's output buffer is excluded, so that commands within one transaction
/// report the same value.
pub(crate) fn buffers_of(core: &Core, replicas: bool) -> u64 {
    let some = core
        .conns
        .iter()
        .filter(|c| c.role.is_replica() == replicas);
    let bytes = some.map(|c| match core.current.client() == Some(c.conn) {
        true => c.memory() - c.out.room(),
        false => c.memory(),
    });
    bytes.sum::<usize>() as u64
}
