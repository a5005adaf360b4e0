//! Starts RDB snapshots and writes their file headers. Also aborts a slow snapshot when it holds up
//! a more important one.

use crate::account::Charge;
use crate::executor::Executor;
use crate::persistence::aof::LOG_END_FIELD;
use crate::persistence::rdb::aux_fields::{
    SCRIPT_FIELD, UNAPPLIED_FIELD, open_slots_text, write_provenance,
};
use crate::persistence::rdb::save::{Keys, Saving, is_full, save_request, write_sizes};
use crate::persistence::{DATA_REPLACED, SaveRequest, delay_us};
use holdfast_raft_log::Condition;
use holdfast_rdb::{ColdMode, RdbVersion, RdbWriter};
use holdfast_store::flatten;
use std::path::PathBuf;
use std::time::Duration;

/// Polling interval while a save is in progress and its next step is not yet due.
const POLL_MS: u64 = 1;

/// Time without contact with a quorum after which a node refuses backups, unless its election
/// timeout is long.
const BACKUP_SILENCE: Duration = Duration::from_secs(1);

fn unverified(cause: Condition) -> String {
    format!("NOMASTERLINK This node {cause}, so a copy of its data could lack committed writes")
}

impl Executor {
    /// Returns an empty charge for an export's memory, which must not displace data.
    pub fn export_charge(&self) -> Charge {
        self.core.budget.buffers.charge(0)
    }

    /// Records the duration of the executor's end-of-turn background work, in microseconds of
    /// wall-clock and CPU time.
    pub fn note_own_work(&mut self, took_us: u64, cpu_us: u64) {
        self.core.stats.note_step(took_us, cpu_us);
        self.persist.learn(cpu_us);
        self.aof.learn(cpu_us);
        self.replicas.learn(cpu_us);
    }
}

/// Returns the error with which any export of the dataset must fail, if any. A member of a
/// durable shard exports only data that it has verified to be complete, because a backup is
/// trusted later and often replaces the previous one.
fn export_refusal(ex: &Executor) -> Option<String> {
    let (core, journal) = (&ex.core, &ex.core.shard.journal);
    if let Some(text) = journal.refusal(false) {
        return Some(text.into());
    }
    let status = journal.quorum()?.status().unwrap_or_default();
    let is_stalled = core.leads() && core.has_quorum_stopped(true);
    let cause = match status.is_current {
        true if !is_stalled => return None,
        _ if status.is_repairing => Condition::Repairing,
        _ if status.is_cut_off || is_stalled => Condition::NoQuorum,
        _ => Condition::Behind,
    };
    Some(unverified(cause))
}

/// Like [`export_refusal`], for a client's request. It allows no grace period for an
/// election, because an unreachable majority may already be committing new writes.
pub(crate) fn backup_refusal(ex: &Executor) -> Option<String> {
    if ex.core.is_standby_incomplete() {
        return Some(crate::texts::STANDBY_LOADING.into());
    }
    export_refusal(ex).or_else(|| {
        let group = ex.core.shard.journal.quorum()?.group()?;
        let limit = BACKUP_SILENCE.max(group.election_timeout() * 2);
        (group.status().quorum_silence? > limit).then(|| unverified(Condition::NoQuorum))
    })
}

/// Returns the time at which persistence next needs to run without an external event, if any.
pub(crate) fn persistence_deadline_ms(ex: &Executor) -> Option<u64> {
    let now = ex.core.now.mono_ms();
    if ex.persist.is_loading() {
        return Some(now);
    }
    let transfer = ex.replicas.transfer().map(|it| it.saving());
    let savings = [ex.persist.saving(), ex.aof.rewriting(), transfer];
    let savings = savings.into_iter().flatten();
    let is_due = savings.map(|it| it.is_due(ex.core.now.mono_us)).max()?;
    Some(if is_due && !is_full(&ex.core) {
        now
    } else {
        now + POLL_MS
    })
}

/// Starts a save. The file is written to the path `temporary` until it is complete.
fn begin_save(ex: &mut Executor, temporary: PathBuf) -> Result<Saving, String> {
    if ex.upstream.awaits_file() {
        return Err(crate::texts::LOADING.into());
    }
    let (core, config) = (&ex.core, &ex.core.config);
    ex.persist.figures.saves += 1;
    ex.persist.last_try_s = core.now.unix_us / 1_000_000;
    let mut request = save_request(core, config.path(config.get("dbfilename")), temporary);
    request.incremental_sync = config.yes("rdb-save-incremental-fsync");
    begin_snapshot(ex, request, RdbVersion::V80, Keys::Own)
}

/// Starts a full snapshot for a file or for replicas.
///
/// # Errors
/// Fails if the data may be incomplete, or if the host cannot create the output.
pub(crate) fn begin_snapshot(
    ex: &mut Executor,
    request: SaveRequest,
    version: RdbVersion,
    keys: Keys,
) -> Result<Saving, String> {
    if let Some(text) = export_refusal(ex) {
        // An incomplete file would replace a good one.
        return Err(text);
    }
    if ex.upstream.primary().is_some_and(|up| up.is_partial()) {
        // Refuse while an external primary's RDB file is being imported, because the dataset is
        // incomplete. The journal check above may not detect the import yet.
        return Err(crate::texts::LOADING.into());
    }
    begin_unverified_snapshot(ex, request, version, keys)
}

/// Like [`begin_snapshot`], whether or not the data is complete and current.
pub(super) fn begin_unverified_snapshot(
    ex: &mut Executor,
    mut request: SaveRequest,
    version: RdbVersion,
    keys: Keys,
) -> Result<Saving, String> {
    ex.flush_effects();
    let (for_replicas, is_log_base) = (request.send.is_some(), request.is_log_base);
    let salvages = request.cold.salvages;
    request.cold = flatten::Options {
        salvages,
        hides_keys: ex.core.config.yes("hide-user-data-from-log"),
        version,
        compress: ex.core.config.yes("rdbcompression"),
        limits: ex.core.engine.config().limits,
        memory_bytes: ex.core.used_memory(),
    };
    let out = ex.core.host.create_rdb(request);
    let out = out.map_err(|e| e.to_string())?;
    let writer = begin_rdb(ex, version, keys == Keys::None, for_replicas, is_log_base);
    let mut sink = holdfast_rdb::RdbSink::of(writer);
    sink.is_for_disk = !for_replicas;
    sink.cold = ColdMode::Export;
    sink.names_cold = salvages;
    Ok(ex.persist.begin_saving(&mut ex.core, out, sink, keys))
}

/// Creates an RDB writer and writes everything that precedes the keys.
fn begin_rdb(
    ex: &mut Executor,
    version: RdbVersion,
    without_keys: bool,
    for_replicas: bool,
    is_log_base: bool,
) -> RdbWriter {
    let compress = ex.core.config.yes("rdbcompression");
    let mut writer = RdbWriter::with_compression(version, compress);
    writer.set_stream_limits(&ex.core.engine.config().limits);
    let mut number = |name: &str, n: u64| writer.aux(name, n.to_string().as_bytes());
    number("redis-bits", u64::from(usize::BITS));
    number("ctime", ex.core.now.unix_us / 1_000_000);
    number("used-mem", ex.core.host.memory().0);
    number("aof-base", is_log_base.into());
    if let count @ 1.. = ex.upstream.unapplied(&ex.core) {
        number(UNAPPLIED_FIELD, count);
    }
    writer.aux("valkey-ver", crate::COMPATIBLE_VALKEY_VERSION.as_bytes());
    if !without_keys {
        write_provenance(&ex.core, &mut writer);
    }
    if let Some(end) = ex.aof.aof_end().filter(|_| !for_replicas) {
        writer.aux(LOG_END_FIELD, &end);
    }
    if ex.replicas.is_active() {
        // Make a primary emit `SELECT` again before the next effect.
        ex.core.fx.reset_stream();
        let db = ex.upstream.streamed_db().unwrap_or(0);
        writer.aux("repl-stream-db", db.to_string().as_bytes());
        writer.aux("repl-id", ex.replicas.id().as_bytes());
        let at = ex.core.shard.journal.position().to_string();
        writer.aux("repl-offset", at.as_bytes());
    }
    if for_replicas && let Some(text) = open_slots_text(&ex.core) {
        writer.aux("cluster-slot-states", text.as_bytes());
    }
    let has_scripts = ex.replicas.is_active() && ex.core.follows();
    let bodies = ex.scripts.streamed_bodies().filter(|_| has_scripts);
    let fields = bodies.map(|body| (SCRIPT_FIELD, body)).collect();
    writer.preamble(fields, &ex.core.engine.catalog);
    if without_keys {
        return writer;
    }
    for (job, slots) in ex.migrate.plain().iter() {
        writer.slot_import(&job.to_string(), slots.ranges());
    }
    write_sizes(&ex.core, &mut writer);
    writer
}

/// Returns the combined disk write progress of all snapshot files being written.
pub(super) fn snapshot_disk_progress(ex: &Executor) -> u64 {
    let savings = [ex.persist.saving(), ex.aof.rewriting()];
    let savings = savings.into_iter().flatten();
    let taken: u64 = savings.map(|saving| saving.taken()).sum();
    taken + ex.snapshot.taken()
}

/// Saves the RDB file synchronously, blocking the executor.
///
/// # Errors
/// Returns the reason for the failure, which has already been logged.
pub(crate) fn save_now(ex: &mut Executor) -> Result<(), String> {
    // Same name as in Valkey. Only one synchronous save runs at a time, so it is unique.
    let temporary = format!("temp-{}.rdb", std::process::id());
    let began = begin_save(ex, ex.core.config.path(&temporary));
    // This save replaces a background save.
    ex.persist.saving = None;
    ex.persist.answer_client(Err("another save replaced it"));
    let result = began.and_then(|saving| run_save(ex, saving));
    match &result {
        Ok(changes) => {
            tracing::info!("DB saved on disk");
            ex.persist.note_saved(&ex.core, &mut ex.aof, *changes);
        }
        Err(e) => tracing::warn!("Error saving DB on disk: {e}"),
    }
    ex.persist.update_restrictions(&ex.core, &ex.aof);
    result.map(drop)
}

/// Runs a save to completion, blocking the executor. Returns the number of changes that the
/// file covers.
///
/// # Errors
/// Returns the reason for the failure.
pub(super) fn run_save(ex: &mut Executor, mut saving: Saving) -> Result<u64, String> {
    let delay = ex.core.config.int("rdb-key-save-delay");
    while saving.awaits_keys() {
        let keys = if delay == 0 { 32 } else { 1 };
        let given = saving.step_now(&mut ex.core.engine, keys);
        if let Some(rewriting) = ex.aof.rewriting_mut() {
            rewriting.catch_up(&mut ex.core.engine);
        }
        if is_full(&ex.core) {
            // Abort the snapshots that are being sent to other servers. All running snapshots
            // share one scan of the keyspace, so each step of this save also queues keys for
            // them. Nothing is sent while this save blocks the executor, so they would buffer a
            // second copy of the dataset.
            abort_outgoing_snapshots(ex, "all data had to be saved synchronously");
        }
        if delay != 0 {
            let us = delay_us(delay, given);
            ex.core.host.sleep(std::time::Duration::from_micros(us));
        }
    }
    let result = saving.finish_now();
    result.inspect_err(|_| saving.abort(&mut ex.core))
}

/// Aborts the snapshots for other servers that have not yet received all keys.
fn abort_outgoing_snapshots(ex: &mut Executor, why: &'static str) {
    ex.replicas.abort_unfinished_transfer(&mut ex.core, why);
    if ex.migrate.abort_unfinished_exports(&mut ex.core, why) {
        ex.migrate.update_consumers(&mut ex.core);
    }
}

/// Aborts the slower snapshots that hold up the shard's Raft snapshot. All running snapshots
/// share one scan of the keyspace. If the Raft snapshot simply ran ahead, the keys that the
/// slower ones have yet to write would pile up in memory.
pub(crate) fn abort_slower_snapshots(ex: &mut Executor, why: &'static str) {
    if ex.persist.saving().is_some_and(Saving::awaits_keys) {
        ex.persist.fail_save(&mut ex.core, &mut ex.aof, why);
    }
    abort_outgoing_snapshots(ex, why);
}

/// Starts a background save.
///
/// # Errors
/// Fails if the save cannot start. The error is logged and counted as a failed save.
pub(crate) fn begin_background_save(ex: &mut Executor) -> Result<(), ()> {
    ex.persist.unschedule();
    let temporary = ex.persist.temporary_rdb(&ex.core);
    let saving = begin_save(ex, temporary).map_err(|e| {
        tracing::warn!("Can't save in background: {e}");
        ex.persist.figures.last_ok = false;
        ex.persist.figures.lacked_memory = false;
        ex.persist.update_restrictions(&ex.core, &ex.aof);
    })?;
    ex.persist.saving = Some(saving);
    ex.aof.set_sync_policy(&ex.core, &ex.persist);
    tracing::info!("Background saving started by pid {}", std::process::id());
    Ok(())
}

/// Aborts saves and transfers because the dataset is being replaced.
pub(crate) fn abort_snapshots(ex: &mut Executor) {
    if ex.persist.is_saving() {
        (ex.persist).fail_save(&mut ex.core, &mut ex.aof, DATA_REPLACED);
    }
    ex.replicas.abort_transfer(&mut ex.core);
}

/// Aborts the save and the transfer if they contain writes that the shard cannot commit. They
/// would otherwise wait for as long as the outage lasts.
fn abort_uncommitted_snapshots(ex: &mut Executor) {
    let durable = ex.core.shard.journal.durable();
    let waits = |saving: &Saving| saving.awaits_commit(durable);
    let save_waits = ex.persist.saving().is_some_and(waits);
    let transfer = ex.replicas.transfer();
    let transfer_waits = transfer.is_some_and(|it| waits(it.saving()));
    if (save_waits || transfer_waits)
        && let Some(why) = export_refusal(ex)
    {
        if save_waits {
            ex.persist.fail_save(&mut ex.core, &mut ex.aof, &why);
        }
        if transfer_waits {
            ex.replicas.fail_transfer(&mut ex.core, &why);
        }
    }
}

/// Starts a background save if one is scheduled or a `save` point has been reached.
pub(crate) fn persistence_cron(ex: &mut Executor) {
    abort_uncommitted_snapshots(ex);
    let lacks_data = ex.replicas.lacks_data(&ex.core);
    let awaits_data = ex.upstream.awaits_file() || ex.core.is_standby_incomplete();
    if !awaits_data && ex.persist.is_save_due(&ex.core, &ex.aof, lacks_data) {
        // `begin_background_save` has already recorded any failure.
        let _ = begin_background_save(ex);
    }
}

/// Handles `FLUSHALL` by cancelling snapshots of the old data. If save points are configured,
/// writes an empty RDB file immediately, so that a crash does not restore the flushed keys.
pub(crate) fn persistence_on_flushall(ex: &mut Executor) {
    if !ex.persist.is_enabled() {
        return;
    }
    // A transfer would keep the old keys in memory only for the replicas to delete them again.
    (ex.replicas).abort_unfinished_transfer(&mut ex.core, "all keys were deleted in the meantime");
    ex.persist.cancel_background_save(&mut ex.core, &mut ex.aof);
    if ex.persist.has_points() {
        // A failure is already logged. Retry it with a background save.
        ex.persist.scheduled = save_now(ex).is_err();
    }
}
