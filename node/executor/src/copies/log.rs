//! The append-only file, where it needs the turn's effects or a snapshot.

use crate::core::files::LogOut;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::persist::log::LogState;
use crate::persist::log::files::{log_dir, log_path};
use crate::persist::log::rewrite::{Incr, base_request};
use crate::persist::save::Keys;
use crate::sinks::Piece;
use holdfast_rdb::RdbVersion;
use std::io;
use std::path::{Path, PathBuf};

impl Executor {
    /// The process has loaded what there was, or there was nothing: effects are logged from now on.
    ///
    /// # Errors
    /// They cannot be.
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

    /// What is executed from now on goes there.
    pub(crate) fn begin_logging(&mut self, out: Box<dyn LogOut>) {
        self.flush_effects();
        self.aof.attach(&self.core, out);
        self.encode_effects();
        self.select_in_log();
    }

    /// What comes next is for the database that the primary's stream has selected, if there is
    /// one. The file may have selected none yet, or another one.
    pub(crate) fn select_in_log(&mut self) {
        self.core.fx.reset_stream();
        if let Some(db) = self.following.streamed_db() {
            let mut bytes = Vec::new();
            holdfast_resp::write::command(&mut bytes, &["SELECT", &db.to_string()]);
            self.pour(Piece::of_file(&bytes));
        }
    }

    /// How much the disk has while clients wait for it to take more. `None`: nobody waits for it.
    pub fn awaits_disk(&self) -> Option<u64> {
        let synced = self.aof.sync_progress(&self.core);
        match self.waits_for_disk() {
            true => Some(synced.unwrap_or(0) + self.drafts_taken()),
            false => synced,
        }
    }

    /// `BGREWRITEAOF`, or what begins one by itself.
    ///
    /// # Errors
    /// It cannot begin; the log says why.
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
            Incr::Switched => self.select_in_log(),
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

    /// The first base was put off, and the process ends. Without it the next start would begin
    /// without any data.
    ///
    /// # Errors
    /// It cannot be written.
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

    /// Takes over directives that have been changed. If a first base cannot be begun now, that is tried again later.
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
            // Writes may have waited for a base.
            self.core.retry_parked_later();
        }
        if changed.contains(&"aof-disable-auto-gc") {
            self.aof.drop_old_logs(&self.core);
        }
        if changed.contains(&"replica-read-only") {
            self.encode_effects();
        }
    }

    /// Goes on logging, if that is wanted. The file has rested, and the data may have been replaced
    /// since, by those of a primary.
    ///
    /// A start finds the old ones until there is a base. So with `appendfsync always` writes wait
    /// for it (`AppendOnly::awaits_base`), and are refused once it could not be written. They do
    /// not wait where `CONFIG SET` has begun the first file: nothing was promised there before.
    pub(crate) fn resume_log(&mut self) {
        if self.aof.note_rest(&self.core) {
            self.start_log();
        }
    }

    /// Logs effects from now on, beginning with the data as they are.
    fn start_log(&mut self) {
        if self.aof.await_base(&mut self.core, &self.persist) && self.begin_rewrite().is_err() {
            self.aof.schedule();
        }
    }

    /// The data are those of this file, which has come from a primary. It becomes the base, so
    /// that none need be written.
    ///
    /// # Errors
    /// It cannot, and a base has to be written.
    pub(crate) fn start_log_with_file(&mut self, from: &Path) -> io::Result<()> {
        let (out, base) = self.aof.adopt_base(&self.core, &self.persist, from)?;
        self.begin_logging(out);
        self.aof.note_adopted(&self.core, &base);
        Ok(())
    }

    /// Effects are not logged any more. The files stay as they are.
    pub(crate) fn stop_log(&mut self) {
        self.flush_effects();
        self.aof.stop(&mut self.core, &mut self.persist);
        self.encode_effects();
        self.release_synced();
        self.core.retry_parked_later();
        self.listeners
            .waiting
            .unblock_who_wait_for_log(&mut self.core);
    }

    /// What is due some times a second.
    pub(crate) fn log_cron(&mut self) {
        self.aof.look_at_log(&self.core, &mut self.persist);
        if self.aof.is_rewrite_due(&self.core, &self.persist) {
            // A failure has been noted.
            let _ = self.begin_rewrite();
        }
    }

    /// The process ends: everything is on the disk when this returns.
    pub(crate) fn close_log(&mut self) {
        if self.aof.state() != LogState::Off {
            tracing::info!("Calling fsync() on the AOF file.");
            self.stop_log();
        }
    }

    /// A follower's or this node's own word on what of the stream is on its disk.
    pub(crate) fn logged_copies(&self, upto: JournalPos) -> (i64, i64) {
        // Without a base nothing is, also if nobody has counted what the client has written.
        let is_on = self.aof.state() == LogState::On;
        let own = is_on && self.aof.synced().is_some_and(|synced| synced >= upto);

        (i64::from(own), self.followers.count_synced(upto) as i64)
    }

    /// Whether clients wait for a disk that is far behind.
    ///
    /// Not while a script is set aside. No snapshot goes on then, so the disk would stay behind for
    /// as long as the script runs, and nobody could say `SCRIPT KILL`.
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
