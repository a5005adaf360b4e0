//! Operations on the append-only file that also need other parts of the executor, to flush pending
//! writes or to take a snapshot.

use crate::core::files::LogOut;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::persist::aof::LogState;
use crate::persist::aof::files::{log_dir, log_path};
use crate::persist::aof::rewrite::{Incr, base_request};
use crate::persist::save::Keys;
use crate::sinks::Piece;
use crate::upstream::UNAPPLIED_NOTE;
use holdfast_rdb::RdbVersion;
use std::io;
use std::path::{Path, PathBuf};

impl Executor {
    /// Opens the append-only file after the initial load, creating a base file if there is none,
    /// and starts logging effects.
    ///
    /// # Errors
    /// Fails if the files cannot be created or opened.
    pub(crate) fn open_log(&mut self) -> Result<(), String> {
        let file = self.core.config.get("appendfilename").to_owned();
        let mut manifest = self.aof.first_manifest(&self.core)?;
        if manifest.is_empty() {
            let is_rdb = self.core.config.yes("aof-use-rdb-preamble");
            let name = manifest.new_base(&file, is_rdb);
            let path = log_path(&self.core, &name);
            self.save_base_now(path, is_rdb)?;
            let name = String::from_utf8_lossy(&name).into_owned();
            tracing::info!("Creating AOF base file {name} on server start");
        }
        let (out, bytes) = self.aof.open_last(&self.core, &self.persist, manifest)?;
        self.begin_logging(out);
        self.aof.note_opened(&self.core, bytes);
        Ok(())
    }

    /// Directs all subsequent effects to `out`.
    pub(crate) fn begin_logging(&mut self, out: Box<dyn LogOut>) {
        self.flush_effects();
        self.aof.attach(&self.core, out);
        self.encode_effects();
        self.begin_log_file();
    }

    /// Writes the state that a new file of commands must start with.
    fn begin_log_file(&mut self) {
        if self.following.unapplied(&self.core) > 0 {
            self.log_unapplied();
        }
        self.select_in_log();
    }

    /// Records in the append-only file how many writes this node could not apply.
    pub(crate) fn log_unapplied(&mut self) {
        if self.aof.wants_effects() {
            let line = format!(
                "{UNAPPLIED_NOTE}{}\r\n",
                self.following.unapplied(&self.core)
            );
            self.write_to_sinks(Piece::of_file(line.as_bytes()));
        }
    }

    /// On a replica, writes a `SELECT` to the append-only file for the database that the primary's
    /// stream is using. The primary will not repeat its `SELECT`, and the file may have another
    /// database selected, or none yet.
    pub(crate) fn select_in_log(&mut self) {
        self.core.fx.reset_stream();
        if let Some(db) = self.following.streamed_db() {
            let mut bytes = Vec::new();
            holdfast_resp::write::command(&mut bytes, &["SELECT", &db.to_string()]);
            self.write_to_sinks(Piece::of_file(&bytes));
        }
    }

    /// Returns a disk progress counter while clients are waiting for the disk, or `None` if no
    /// client is waiting.
    pub fn awaits_disk(&self) -> Option<u64> {
        let synced = self.aof.sync_progress(&self.core);
        match self.waits_for_disk() {
            true => Some(synced.unwrap_or(0) + self.snapshot_disk_progress()),
            false => synced,
        }
    }

    /// Starts an AOF rewrite, either for `BGREWRITEAOF` or automatically.
    ///
    /// # Errors
    /// Fails if the rewrite cannot start. The reason is logged.
    pub(crate) fn begin_rewrite(&mut self) -> Result<(), ()> {
        let began = self.try_rewrite();
        if let Err(e) = &began
            && self.aof.fail_to_begin(&mut self.core, &mut self.persist, e)
        {
            self.encode_effects();
        }
        began.map_err(drop)
    }

    fn try_rewrite(&mut self) -> io::Result<()> {
        self.flush_effects();
        match self.aof.begin_incr(&self.core, &self.persist)? {
            Incr::None => {}
            Incr::Switched => self.begin_log_file(),
            Incr::First(out) => self.begin_logging(out),
        }
        let is_rdb = self.core.config.yes("aof-use-rdb-preamble");
        let name = format!("temp-rewriteaof-bg-{}.aof", std::process::id());
        let file = self.core.config.log_path(&name);
        let request = base_request(&self.core, &mut self.persist, file.clone(), is_rdb);
        let saving = self.begin_snapshot(request, RdbVersion::V80, Keys::Own);
        let saving = saving.map_err(io::Error::other)?;
        self.aof
            .begin_rewrite(&self.core, &self.persist, saving, file, is_rdb);
        Ok(())
    }

    fn save_base_now(&mut self, path: PathBuf, is_rdb: bool) -> Result<(), String> {
        let request = base_request(&self.core, &mut self.persist, path, is_rdb);
        let saving = self.begin_snapshot(request, RdbVersion::V80, Keys::Own)?;
        self.run_save(saving).map(drop)
    }

    /// Writes the first base file of the append-only file at shutdown, if that was postponed until
    /// now. Without a base file, the next start would have no data.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn write_first_base(&mut self) -> Result<(), String> {
        let file = self.core.config.get("appendfilename").to_owned();
        let is_rdb = self.core.config.yes("aof-use-rdb-preamble");
        let dir = log_dir(&self.core);
        self.core.host.make_dir(&dir).map_err(|e| e.to_string())?;
        let mut manifest = self.aof.manifest().clone();
        let name = manifest.new_base(&file, is_rdb);
        let path = log_path(&self.core, &name);
        self.save_base_now(path, is_rdb)?;
        self.aof.put_last_base(&self.core, manifest, &name)
    }

    /// Applies changed AOF directives. If the first base file cannot be started now, it is retried
    /// later.
    pub(crate) fn take_log_settings(&mut self, changed: &[&'static str]) {
        if changed.contains(&"appendonly") {
            match self.core.config.has_append_only_file() {
                true => self.start_log(),
                false if self.aof.state() == LogState::Off => {}
                false => self.stop_log(),
            }
        }
        if changed.contains(&"appendfsync") || changed.contains(&"no-appendfsync-on-rewrite") {
            self.aof.set_sync_policy(&self.core, &self.persist);
            self.release_synced();
            // Writes may have been waiting for a base file.
            self.core.retry_parked_later();
        }
        if changed.contains(&"aof-disable-auto-gc") {
            self.aof.drop_old_logs(&self.core);
        }
        if changed.contains(&"replica-read-only") {
            self.encode_effects();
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
    pub(crate) fn resume_log(&mut self) {
        if self.aof.note_rest(&self.core) {
            self.start_log();
        }
    }

    /// Starts the append-only file with the current dataset as its base.
    fn start_log(&mut self) {
        if self.aof.await_base(&mut self.core, &self.persist) && self.begin_rewrite().is_err() {
            self.aof.schedule();
        }
    }

    /// Starts the append-only file with the RDB file just loaded from a primary as its base, which
    /// avoids a rewrite.
    ///
    /// # Errors
    /// Fails if the file cannot be adopted. The caller must then write a new base.
    pub(crate) fn start_log_with_file(&mut self, from: &Path) -> io::Result<()> {
        let (out, base) = self.aof.adopt_base(&self.core, &self.persist, from)?;
        self.begin_logging(out);
        self.aof.note_adopted(&self.core, &base);
        Ok(())
    }

    /// Stops logging effects. The existing files are left unchanged.
    pub(crate) fn stop_log(&mut self) {
        self.flush_effects();
        self.aof.stop(&mut self.core, &mut self.persist);
        self.encode_effects();
        self.release_synced();
        self.core.retry_parked_later();
        self.listeners.waiting.unblock_aof_waiters(&mut self.core);
    }

    /// Performs periodic AOF maintenance, several times per second.
    pub(crate) fn log_cron(&mut self) {
        self.aof.poll_log(&self.core, &mut self.persist);
        if self.aof.is_rewrite_due(&self.core, &self.persist) {
            // `begin_rewrite` has already recorded any failure.
            let _ = self.begin_rewrite();
        }
    }

    /// Closes the append-only file at shutdown. All data is synced when this returns.
    pub(crate) fn close_log(&mut self) {
        if self.aof.state() != LogState::Off {
            tracing::info!("Calling fsync() on the AOF file.");
            self.stop_log();
        }
    }

    /// Returns the counts for `WAITAOF`: whether this node has synced the stream up to `upto` (0 or
    /// 1), and how many replicas report that they have.
    pub(crate) fn logged_copies(&self, upto: JournalPos) -> (i64, i64) {
        // Count this node only if the append-only file has a base file, since nothing is durable
        // without one. Comparing offsets would not detect that case: the offset does not advance
        // while writes are neither logged nor replicated, so such a write would appear to be
        // synced.
        let is_on = self.aof.state() == LogState::On;
        let own = is_on && self.aof.synced().is_some_and(|synced| synced >= upto);

        (i64::from(own), self.followers.count_synced(upto) as i64)
    }

    /// Whether clients must pause because writing to disk has fallen far behind.
    ///
    /// Always false while a long-running script is suspended between time slices. Snapshots make no
    /// progress during a script, so the pause would last as long as the script does, and no client
    /// could send `SCRIPT KILL`.
    pub(crate) fn waits_for_disk(&self) -> bool {
        self.upkeep.is_disk_behind() && !self.scripts.is_paused()
    }

    /// Releases the replies that no longer wait for the append-only file. Their clients resume at
    /// the end of the turn.
    fn release_synced(&mut self) {
        if let Some(resumable) = self.release_replies() {
            self.core.postponed.unblock_all(resumable);
        }
    }
}
