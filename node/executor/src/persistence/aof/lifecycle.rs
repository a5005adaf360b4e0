//! Opens, suspends and closes the append-only file, and applies its directives.

use super::files::{aof_dir, aof_path, temporary_incr};
use super::rewrite::begin_base;
pub(crate) use super::rewrite::begin_rewrite;
use super::{AofState, Manifest, Saved, UNAPPLIED_NOTE};
use crate::connection::Wait;
use crate::core::files::LogOut;
use crate::core::sinks::Piece;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::persistence::snapshots::{run_save, snapshot_disk_progress};
use std::io;
use std::path::Path;

impl Executor {
    /// Returns a disk progress counter while clients are waiting for the disk, or `None` if no
    /// client is waiting.
    pub fn awaits_disk(&self) -> Option<u64> {
        let synced = self.aof.sync_progress(&self.core);
        match waits_for_disk(self) {
            true => Some(synced.unwrap_or(0) + snapshot_disk_progress(self)),
            false => synced,
        }
    }
}

/// Opens the append-only file after the initial load, creating a base file if there is none,
/// and starts logging effects.
///
/// # Errors
/// Fails if the files cannot be created or opened.
pub(crate) fn open_aof(ex: &mut Executor) -> Result<(), String> {
    let dir = aof_dir(&ex.core);
    let made = ex.core.host.make_dir(&dir);
    made.map_err(|e| {
        format!(
            "Can't open or create append-only dir {}: {e}",
            dir.display()
        )
    })?;
    let mut manifest = ex.aof.manifest.clone();
    manifest.saved = Saved::No;
    if manifest.is_empty() {
        let name = save_base_now(ex, &mut manifest)?;
        let name = String::from_utf8_lossy(&name);
        tracing::info!("Creating AOF base file {name} on server start");
    }
    let (out, bytes) = ex.aof.open_last(&ex.core, &ex.persist, manifest)?;
    begin_logging(ex, out);
    ex.aof.out_bytes += bytes;
    (ex.aof.state, ex.aof.includes_aof) = (AofState::On, true);
    // A crash may have left old files.
    ex.aof.drop_history(&ex.core);
    Ok(())
}

/// Directs all subsequent effects to `out`.
pub(crate) fn begin_logging(ex: &mut Executor, mut out: Box<dyn LogOut>) {
    ex.flush_effects();
    let aof = &mut ex.aof;
    out.charge_to(&ex.core.budget.buffers);
    aof.out = Some(out);
    (aof.given, aof.noted_at, aof.out_bytes, aof.noted_s) = (0, 0, 0, 0);
    aof.offsets.clear();
    aof.synced = ex.core.shard.journal.position();
    ex.core.set_consumers(|it| it.file = true);
    begin_aof_file(ex);
}

/// Writes the state that a new file of commands must start with.
pub(super) fn begin_aof_file(ex: &mut Executor) {
    if ex.upstream.unapplied(&ex.core) > 0 {
        log_unapplied(ex);
    }
    select_in_aof(ex);
}

/// Records in the append-only file how many writes this node could not apply.
pub(crate) fn log_unapplied(ex: &mut Executor) {
    if ex.aof.wants_effects() {
        let line = format!("{UNAPPLIED_NOTE}{}\r\n", ex.upstream.unapplied(&ex.core));
        ex.write_to_sinks(Piece::of_file(line.as_bytes()));
    }
}

/// On a replica, writes a `SELECT` to the append-only file for the database that the primary's
/// stream is using. The primary will not repeat its `SELECT`, and the file may have another
/// database selected, or none yet.
pub(crate) fn select_in_aof(ex: &mut Executor) {
    ex.core.fx.reset_stream();
    if let Some(db) = ex.upstream.streamed_db() {
        let mut bytes = Vec::new();
        holdfast_resp::write::command(&mut bytes, &["SELECT", &db.to_string()]);
        ex.write_to_sinks(Piece::of_file(&bytes));
    }
}

/// Writes a new base file synchronously, adds it to `manifest`, and returns its name.
fn save_base_now(ex: &mut Executor, manifest: &mut Manifest) -> Result<Vec<u8>, String> {
    let is_rdb = ex.core.config.yes("aof-use-rdb-preamble");
    let name = manifest.new_base(ex.core.config.get("appendfilename"), is_rdb);
    let saving = begin_base(ex, aof_path(&ex.core, &name))?;
    run_save(ex, saving).map(|_| name)
}

/// Writes the first base file of the append-only file at shutdown, if that was postponed until
/// now. Without a base file, the next start would have no data.
///
/// # Errors
/// Fails if the file cannot be written.
pub(crate) fn write_first_base(ex: &mut Executor) -> Result<(), String> {
    let dir = aof_dir(&ex.core);
    ex.core.host.make_dir(&dir).map_err(|e| e.to_string())?;
    let mut manifest = ex.aof.manifest.clone();
    let name = save_base_now(ex, &mut manifest)?;
    // No more commands are executed, so no incremental file is needed.
    manifest.settle(0);
    if let Err(e) = ex.aof.write_manifest(&ex.core, manifest) {
        ex.aof.drop_unnamed(&ex.core, &name);
        return Err(e.to_string());
    }
    ex.aof.drop_history(&ex.core);
    Ok(())
}

/// Applies changed AOF directives. If the first base file cannot be started now, it is retried
/// later.
pub(crate) fn take_aof_settings(ex: &mut Executor, changed: &[&'static str]) {
    if changed.contains(&"appendonly") {
        match ex.core.config.has_append_only_file() {
            true => start_aof(ex),
            false if ex.aof.state() == AofState::Off => {}
            false => stop_aof(ex),
        }
    }
    if changed.contains(&"appendfsync") || changed.contains(&"no-appendfsync-on-rewrite") {
        ex.aof.set_sync_policy(&ex.core, &ex.persist);
        release_synced(ex);
        // Writes may have been waiting for a base file.
        ex.core.wake(Wait::AppendOnlyFile);
    }
    if changed.contains(&"aof-disable-auto-gc") {
        ex.aof.drop_history(&ex.core);
    }
    if changed.contains(&"replica-read-only") {
        ex.core.update_encoding();
    }
}

/// Restarts the append-only file after it was suspended, if it is enabled. A full
/// synchronization may have replaced the dataset in the meantime, so a new base file is needed.
///
/// Until that file exists, a restart would load the old data. With `appendfsync always`, writes
/// therefore wait for it (`AppendOnly::awaits_base`), and are rejected if it cannot be written.
///
/// This differs from enabling the file with `CONFIG SET`. Writes do not wait for the base file
/// then, because no durability was promised before.
pub(crate) fn resume_aof(ex: &mut Executor) {
    if ex.core.config.has_append_only_file() && ex.aof.state == AofState::Off {
        ex.aof.was_suspended = true;
        start_aof(ex);
    }
}

/// Starts the append-only file with the current dataset as its base.
fn start_aof(ex: &mut Executor) {
    let (core, aof, persist) = (&mut ex.core, &mut ex.aof, &ex.persist);
    if aof.state != AofState::Off || !persist.enabled || persist.is_loading() {
        return;
    }
    aof.state = AofState::Waiting;
    aof.base_not_before_ms = 0;
    if aof.rewrite.is_some() {
        tracing::info!(
            "AOF was enabled but there is already an AOF rewriting in background. Stopping background AOF and \
             starting a rewrite now."
        );
        aof.cancel_rewrite(core);
    }
    if persist.is_saving() || core.is_executing_transaction() {
        aof.is_scheduled = true;
        tracing::info!(
            "AOF was enabled but there is already another background operation. An AOF background was scheduled to \
             start when possible."
        );
    } else if begin_rewrite(ex).is_err() {
        ex.aof.schedule();
    }
}

/// Starts the append-only file with the RDB file just loaded from a primary as its base, which
/// avoids a rewrite.
///
/// # Errors
/// Fails if the file cannot be adopted. The caller must then write a new base.
pub(crate) fn start_aof_with_file(ex: &mut Executor, from: &Path) -> io::Result<()> {
    let (out, base) = ex.aof.adopt_base(&ex.core, &ex.persist, from)?;
    begin_logging(ex, out);
    (ex.aof.state, ex.aof.includes_aof) = (AofState::On, true);
    ex.aof.measure_aof(&ex.core);
    ex.aof.drop_history(&ex.core);
    let base = String::from_utf8_lossy(&base);
    tracing::info!("Reused RDB file from primary sync as AOF base file: {base}");
    Ok(())
}

/// Stops logging effects, and cancels any rewrite. The existing files are left unchanged.
pub(crate) fn stop_aof(ex: &mut Executor) {
    ex.flush_effects();
    let (core, aof) = (&mut ex.core, &mut ex.aof);
    aof.cancel_rewrite(core);
    if let Some(mut out) = aof.take_out(core, &mut ex.persist) {
        out.close();
    }
    if aof.state == AofState::Waiting {
        // The manifest does not list this file, and it may not exist.
        let _ = core.host.remove_file(&temporary_incr(core));
    }
    (aof.state, aof.was_suspended, aof.is_scheduled) = (AofState::Off, false, false);
    aof.offsets.clear();
    ex.core.set_consumers(|it| it.file = false);
    release_synced(ex);
    ex.core.wake(Wait::AppendOnlyFile);
    ex.blocked.unblock_aof_waiters(&mut ex.core);
}

/// Performs periodic AOF maintenance, several times per second.
pub(crate) fn aof_cron(ex: &mut Executor) {
    ex.aof.poll_aof(&ex.core, &mut ex.persist);
    if ex.aof.is_rewrite_due(&ex.core, &ex.persist) {
        // `begin_rewrite` has already recorded any failure.
        let _ = begin_rewrite(ex);
    }
}

/// Closes the append-only file at shutdown. All data is synced when this returns.
pub(crate) fn close_aof(ex: &mut Executor) {
    if ex.aof.state() != AofState::Off {
        tracing::info!("Calling fsync() on the AOF file.");
        stop_aof(ex);
    }
}

/// Returns the counts for `WAITAOF`: whether this node has synced the stream up to `upto` (0 or
/// 1), and how many replicas report that they have.
pub(crate) fn aof_acks(ex: &Executor, upto: JournalPos) -> (i64, i64) {
    // Count this node only if the append-only file has a base file, since nothing is durable
    // without one. Comparing offsets would not detect that case: the offset does not advance
    // while writes are neither logged nor replicated, so such a write would appear to be
    // synced.
    let is_on = ex.aof.state() == AofState::On;
    let own = is_on && ex.aof.synced().is_some_and(|synced| synced >= upto);

    (i64::from(own), ex.replicas.count_synced(upto) as i64)
}

/// Whether clients must pause because writing to disk has fallen far behind.
///
/// Always false while a long-running script is suspended between time slices. Snapshots make no
/// progress during a script, so the pause would last as long as the script does, and no client
/// could send `SCRIPT KILL`.
pub(crate) fn waits_for_disk(ex: &Executor) -> bool {
    ex.cron.is_disk_behind() && !ex.scripts.is_paused()
}

/// Releases the replies that no longer wait for the append-only file. Their clients resume at
/// the end of the turn.
fn release_synced(ex: &mut Executor) {
    if let Some(resumable) = ex.release_replies() {
        ex.core.postponed.unblock_all(resumable);
    }
}
