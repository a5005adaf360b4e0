//! Collects metrics from the executor, in steps that each take well under a millisecond.

use crate::files::file::StdFiles;
use holdfast_control::migration::exec::MigrationStats;
use holdfast_control::sync_files::{DiskSpace, SyncFiles};
use holdfast_executor::commands::info_text;
use holdfast_executor::executor::{Executor, Histogram, SlotTraffic};
use holdfast_executor::mailbox::{ExecutorGone, ExecutorHandle};
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Number of commands whose statistics are read per step.
const COMMANDS_PER_STEP: usize = 64;
/// Number of slots whose statistics are read per step.
const SLOTS_PER_STEP: u16 = 2048;
/// Timeout for querying the file system. On expiry, the scrape omits the disk space.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);
const SLOTS: u16 = 16384;
/// The `INFO` sections whose numeric fields are exported as metrics.
const SECTIONS: [&str; 9] = [
    "clients",
    "memory",
    "persistence",
    "durability",
    "ext_storage",
    "stats",
    "replication",
    "tls",
    "cpu",
];
/// Exponents of the histogram bucket bounds: 2^n nanoseconds, from about a microsecond to about a
/// second.
pub(super) const POWERS: std::ops::RangeInclusive<u32> = 10..=30;

/// The collected data from which the metrics text is rendered.
#[derive(Debug, Default)]
pub struct Notes {
    /// The `INFO` text for [`SECTIONS`].
    pub(super) info: String,
    pub(super) role: &'static str,
    /// In cluster mode: whether all slots are served, and the number of assigned slots.
    pub(super) cluster: Option<(bool, usize)>,
    /// The directory that holds this node's files.
    pub(super) dir: PathBuf,
    pub(super) disk: Option<DiskSpace>,
    pub(super) uptime_s: u64,
    pub(super) errors: Vec<(String, u64)>,
    /// For each non-empty database: its number, key count and count of keys with a TTL.
    pub(super) databases: Vec<(u16, usize, usize)>,
    pub(super) migrations: MigrationStats,
    /// Quorum commit latency of writes, if any were measured.
    pub(super) commits: Option<Durations>,
    pub(super) commands: Vec<CommandNote>,
    pub(super) slots: Vec<SlotNote>,
}

/// Queries the file system on a blocking thread, because the call can hang and `/livez` must not.
/// At most one call is in flight.
async fn disk_space(dir: PathBuf) -> Option<DiskSpace> {
    static CALLS: Semaphore = Semaphore::const_new(1);
    let call = async {
        let permit = CALLS.acquire().await.ok()?;
        let space = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            StdFiles.space(&dir).ok()
        });
        space.await.ok()?
    };
    tokio::time::timeout(DISK_TIMEOUT, call).await.ok()?
}

/// A histogram of durations. The count and sum cover only the events that were timed.
#[derive(Debug)]
pub(super) struct Durations {
    pub count: u64,
    pub sum_ns: u64,
    /// Cumulative histogram buckets, as pairs of an upper bound in nanoseconds and the number of
    /// samples at or below that bound.
    pub upto: Vec<(u64, u64)>,
}

impl From<&Histogram> for Durations {
    fn from(measured: &Histogram) -> Durations {
        let upto = measured.by_powers(*POWERS.start());
        Durations {
            count: measured.total(),
            sum_ns: measured.sum_ns(),
            upto: upto.take(POWERS.count()).collect(),
        }
    }
}

/// Statistics of one command.
#[derive(Debug)]
pub(super) struct CommandNote {
    pub name: &'static str,
    pub calls: u64,
    pub rejected: u64,
    pub failed: u64,
    pub ns: u64,
    /// Latency of the calls made while `latency-tracking` was enabled.
    pub latency: Option<Durations>,
}

/// Statistics of one slot.
#[derive(Debug)]
pub(super) struct SlotNote {
    pub slot: u16,
    pub keys: usize,
    pub traffic: SlotTraffic,
}

/// Collects all metrics from the executor.
///
/// # Errors
/// Fails if the executor has exited.
pub async fn collect(executor: &ExecutorHandle) -> Result<Notes, ExecutorGone> {
    let (mut notes, commands) = executor
        .read_now(|ex| (head(ex), ex.core.table.entries().len()))
        .await?;
    notes.disk = disk_space(notes.dir.clone()).await;
    for from in (0..commands).step_by(COMMANDS_PER_STEP) {
        let more = executor.read_now(move |ex| some_commands(ex, from)).await?;
        notes.commands.extend(more);
    }
    if executor
        .read_now(|ex| ex.core.observer.slots().is_some())
        .await?
    {
        for from in (0..SLOTS).step_by(usize::from(SLOTS_PER_STEP)) {
            let more = executor.read_now(move |ex| some_slots(ex, from)).await?;
            notes.slots.extend(more);
        }
    }
    Ok(notes)
}

fn head(ex: &Executor) -> Notes {
    let sections: Vec<String> = SECTIONS.iter().map(|s| s.to_string()).collect();
    let errors = ex.core.stats.errors.iter();
    Notes {
        info: info_text(ex, &sections),
        role: holdfast_executor::commands::role_name(ex),
        cluster: (ex.core.shard.routing.as_ref())
            .filter(|_| ex.core.settings.mode.is_cluster())
            .map(|it| (it.is_healthy, it.slots_assigned())),
        dir: match ex.core.settings.mode.is_durable() {
            true => ex.core.config.raft_dir(),
            false => ex.core.config.dir(),
        },
        disk: None,
        uptime_s: (ex.core.now.mono_us - ex.core.started().mono_us) / 1_000_000,
        errors: errors.map(|(code, n)| (code.clone(), *n)).collect(),
        databases: (0..ex.core.settings.databases)
            .map(|db| {
                (
                    db,
                    ex.core.engine.dbsize(db),
                    ex.core.engine.expiries_len(db),
                )
            })
            .filter(|(_, keys, _)| *keys > 0)
            .collect(),
        migrations: ex.migrate.figures(),
        commits: (ex.core.shard.commits.waited.total() > 0)
            .then(|| Durations::from(&ex.core.shard.commits.waited)),
        commands: Vec::new(),
        slots: Vec::new(),
    }
}

fn some_commands(ex: &Executor, from: usize) -> Vec<CommandNote> {
    let entries = ex
        .core
        .table
        .entries()
        .iter()
        .skip(from)
        .take(COMMANDS_PER_STEP);
    let noted = entries.filter_map(|e| {
        let s = ex.core.stats.of(e.id)?;
        (s.calls + s.rejected + s.failed > 0).then(|| CommandNote {
            name: &e.full_name,
            calls: s.calls,
            rejected: s.rejected,
            failed: s.failed,
            ns: s.ns,
            latency: s.latency.as_deref().map(Durations::from),
        })
    });
    noted.collect()
}

fn some_slots(ex: &Executor, from: u16) -> Vec<SlotNote> {
    let Some(traffic) = ex.core.observer.slots() else {
        return Vec::new();
    };
    (from..from + SLOTS_PER_STEP)
        .map(|slot| SlotNote {
            slot,
            keys: ex.core.engine.slot_count(slot),
            traffic: traffic[usize::from(slot)],
        })
        .filter(|s| s.keys > 0 || s.traffic != SlotTraffic::default())
        .collect()
}
