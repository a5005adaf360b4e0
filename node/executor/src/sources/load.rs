//! Loads RDB files and the append-only file incrementally, one step per turn.

use crate::connection::ConnId;
use crate::core::Ending;
use crate::core::control::DeferredToken;
use crate::core::files::RdbIn;
use crate::executor::Executor;
use crate::persist::aof::load::{Failure, NOT_RELOADED, next_log_part, on_preamble_read};
use crate::persist::aof::{LogLoad, LogState, Next};
use crate::persist::load::{Loading, Purpose, Step, SyncEnd, SyncLoad, load_request};
use crate::upstream::cluster::take_open_slots;
use holdfast_engine::LoadBatch;
use holdfast_resp::write;

/// Number of key batches inserted per turn, which takes on the order of 100 µs.
const BATCHES_PER_TURN: usize = 2;

impl Executor {
    /// Enables persistence, and starts loading the data file if there is one. Must be called before
    /// the first turn.
    ///
    /// # Errors
    /// Fails if the file exists but cannot be opened.
    pub fn begin_persistence(&mut self) -> Result<(), String> {
        self.persist.enable();
        self.persist.note_start(self.core.now.unix_us / 1_000_000);
        if self.core.config.has_append_only_file() {
            // The append-only file takes precedence over an RDB file, even if it is empty.
            return match self.aof.begin_first_load(&self.core, &mut self.persist)? {
                true => Ok(()),
                false => self.open_log(),
            };
        }
        self.aof.look_for_manifest(&self.core)?;
        let request = load_request(&self.core);
        match self.core.host.open_rdb(request) {
            Ok(input) => {
                self.persist
                    .begin_loading(&self.core, &self.aof, Some(input), Purpose::Start);
                Ok(())
            }
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
                self.aof.warn_of_unread_log(&self.core);
                Ok(())
            }
            Err(e) => Err(format!(
                "Fatal error: can't open the RDB file for reading: {e}"
            )),
        }
    }

    /// Aborts the load of a primary's RDB file, if one is in progress.
    pub(super) fn give_up_sync(&mut self) {
        let Some(mut load) = self.persist.take_sync_load(&self.core, &self.aof) else {
            return;
        };
        if load.replaces() {
            self.empty_data();
        }
        let beside = load.take_engine();
        load.tell(SyncEnd::GivenUp, beside);
    }

    /// Like [`Executor::give_up_sync`], but also logs the failure.
    pub(crate) fn fail_sync(&mut self) {
        if let Some(load) = self.persist.loading().and_then(Loading::sync_load) {
            load.warn_of_failure();
            self.give_up_sync();
        }
    }

    pub(crate) fn load_step(&mut self) {
        self.persist.exchange_engines(&mut self.core);
        let ended = self.load_log_step();
        self.persist.exchange_engines(&mut self.core);
        if let Some(well) = ended {
            self.end_loading(well);
        }
    }

    /// Runs one step of loading an RDB file or an append-only file, which may consist of several
    /// RDB and command files. Returns `None` while there is more to do, and otherwise whether the
    /// load succeeded.
    fn load_log_step(&mut self) -> Option<bool> {
        if self.persist.loading()?.reads_rdb() {
            let well = self.load_some()?;
            let is_log = self.persist.loading()?.is_log();
            if !well || !is_log {
                return Some(well);
            }
        }
        let mut loading = self.persist.take_loading()?;
        let result = loading.step_log(|load, input| match input.take() {
            Some(input) => on_preamble_read(&self.core, load, input.progress().0).map(|_| false),
            None => self.load_log_some(load, input),
        });
        let Some(result) = result else {
            return Some(false);
        };
        self.persist.put_loading(loading);
        match result {
            Ok(false) => None,
            Ok(true) => Some(true),
            Err(e) => {
                tracing::error!("{e}");
                Some(false)
            }
        }
    }

    /// Executes a chunk of commands or opens the next file. Returns `true` once no file is left.
    fn load_log_some(
        &mut self,
        load: &mut LogLoad,
        input: &mut Option<Box<dyn RdbIn>>,
    ) -> Result<bool, String> {
        if load.has_commands() {
            self.load_commands(load)?;
            return Ok(false);
        }
        match next_log_part(&self.core, load)? {
            Next::Rdb(file) => *input = Some(file),
            Next::Commands => {}
            Next::End => return Ok(true),
        }
        Ok(false)
    }

    /// Processes some of the data read from an RDB file. At the end of the file, returns whether
    /// the load succeeded.
    fn load_some(&mut self) -> Option<bool> {
        for _ in 0..BATCHES_PER_TURN {
            match self.persist.read_step(&mut self.core, &mut self.aof) {
                Step::More => {}
                Step::Waits => return None,
                Step::Ended(well) => return Some(well),
                Step::Replaces { flushes } => {
                    if flushes {
                        self.empty_for_sync();
                    }
                    self.migrate.forget_imports(&mut self.core);
                }
                Step::Import(job, ranges) => {
                    self.migrate
                        .on_import_in_file(&mut self.core, &job, &ranges)
                }
                Step::Unapplied(count) => self.following.set_unapplied(count),
                Step::Script(body) => self.keep_script_of_file(&body),
                Step::Keys(batch) => {
                    self.resume_replication_history();
                    self.tell_expired(&batch);
                    if let Err(e) =
                        self.persist
                            .put_read_keys(&mut self.core, &self.following, batch)
                    {
                        tracing::error!("{e}");
                        return Some(false);
                    }
                }
            }
        }
        None
    }

    fn end_loading(&mut self, well: bool) {
        let Some(loading) = self.persist.take_loading() else {
            return;
        };
        let (purpose, lost, started_us) = loading.end();
        if let Purpose::Sync(load) = purpose {
            self.persist.update_restrictions(&self.core, &self.aof);
            return self.end_sync(*load, well);
        }
        if let Purpose::Log(load) = &purpose
            && let Some(asked) = load.asked()
        {
            return self.end_reload(asked, well);
        }
        if !well {
            self.aof.drop_first_base(&self.core);
            self.persist
                .fail("Fatal error loading the DB, check server logs. Exiting.");
            self.core.set_ending(Ending::Done);
            return;
        }
        self.persist.log_loaded();
        self.core.warn_of_unseen_database();
        if matches!(purpose, Purpose::Log(_))
            && let Err(e) = self.open_log()
        {
            tracing::error!("{e}");
            self.persist
                .fail("Fatal error opening the append-only file. Exiting.");
            return self.core.set_ending(Ending::Done);
        }
        self.aof.on_first_base_loaded();
        let us = self.core.now.mono_us.saturating_sub(started_us);
        tracing::info!("DB loaded from disk: {:.3} seconds", us as f64 / 1e6);
        self.core.host.on_ready(&self.core.config);
        self.persist.update_restrictions(&self.core, &self.aof);
        self.resume_replication_history();
        self.lose_slots(lost);
    }

    fn end_sync(&mut self, mut load: SyncLoad, well: bool) {
        let beside = load.take_engine();
        if !well {
            load.warn_of_failure();
            let reason = load.failure.as_deref().unwrap_or("see the server log");
            self.following.note_load_failure(reason);
            if load.replaces() {
                tracing::info!("PRIMARY <-> REPLICA sync: Discarding the half-loaded data");
                self.empty_data();
            }
            return load.tell(SyncEnd::Failed, beside);
        }
        self.persist.log_loaded();
        let old = beside.map(|engine| {
            tracing::info!("PRIMARY <-> REPLICA sync: Swapping active DB with loaded DB");
            let old = self.replace_engine(engine);
            self.migrate.hide_imports_again(&mut self.core);
            old
        });
        take_open_slots(&mut self.core, load.open_slots());
        self.following.set_unapplied(load.unapplied);
        self.on_synced(load.start.clone(), load.db(), load.kept.as_deref());
        self.core.warn_of_unseen_database();
        load.tell(SyncEnd::Loaded, old);
    }

    /// Propagates deletions for the expired keys and hash fields that the load skips. Replicas that
    /// resume this node's stream still have them.
    fn tell_expired(&mut self, batch: &LoadBatch) {
        if self.following.may_be_copy(&self.core) || !self.followers.is_active() {
            return;
        }
        let now_ms = self.core.now.unix_ms();
        for (db, key) in batch.expired(now_ms) {
            self.core.fx.propagate(db as u16, &[b"DEL", key]);
        }
        for (db, key, fields) in batch.expired_fields(now_ms) {
            // Deleting the last field also deletes the hash.
            let mut argv: Vec<&[u8]> = vec![b"HDEL", key];
            argv.extend(fields.iter().map(|field| &**field));
            self.core.fx.propagate(db as u16, &argv);
        }
        self.flush_effects();
    }

    /// Executes one chunk of an append-only file's commands.
    fn load_commands(&mut self, load: &mut LogLoad) -> Result<(), Failure> {
        if let Some(piece) = self.aof.next_commands(&mut self.core, load)?
            && let Some(stream) = load.commands()
            && let Err(e) = self.execute_file(stream, &piece)
        {
            return Err(load.failure(e));
        }
        Ok(())
    }

    /// Reloads the append-only file from disk, for `DEBUG LOADAOF`. Returns whether that succeeded,
    /// or `None` if the reply is deferred until an incremental load has finished.
    pub(crate) fn reload_log(&mut self, id: ConnId) -> Option<bool> {
        let is_own = self.core.is_alone() && !self.followers.is_active();
        if !is_own || self.aof.state() != LogState::On || self.core.is_executing_transaction() {
            // Load synchronously, so that no client or replica sees a partial data set.
            return Some(self.load_log_now().is_ok());
        }
        // The loaded commands must not be appended to the file again.
        self.stop_log();
        self.empty_data();
        let begun = self.aof.begin_log_load(&self.core, &mut self.persist, true);
        let begun = begun.inspect_err(|e| tracing::error!("{e}"));
        if begun == Ok(true) {
            let asked = self.core.await_answer(id);
            if let Some(load) = self.persist.log_being_loaded() {
                load.set_asked(asked);
            }
            return None;
        }
        self.go_on_logging();
        Some(begun.is_ok())
    }

    fn end_reload(&mut self, asked: DeferredToken, well: bool) {
        self.persist.update_restrictions(&self.core, &self.aof);
        self.go_on_logging();
        let mut bytes = Vec::new();
        match well {
            true => write::ok(&mut bytes),
            false => write::error(&mut bytes, NOT_RELOADED.as_bytes()),
        }
        self.on_deferred_reply(asked.conn, asked.seq, &bytes);
    }

    /// Reopens the append-only file, so that new commands are appended to its existing content.
    fn go_on_logging(&mut self) {
        self.persist.note_unchanged(&self.core);
        if let Err(e) = self.open_log() {
            tracing::error!("{e}");
            // Retry with a new base file.
            self.resume_log();
        }
    }

    /// Reloads the append-only file synchronously, blocking the executor.
    ///
    /// # Errors
    /// Fails if the files are invalid. The cause has been logged.
    pub(crate) fn load_log_now(&mut self) -> Result<(), ()> {
        self.flush_effects();
        self.aof.drain();
        // The loaded commands must not be appended to the file again.
        self.core.fx.set_enabled(false);
        let loaded = self.load_files_now();
        self.encode_effects();
        loaded
    }

    fn load_files_now(&mut self) -> Result<(), ()> {
        self.empty_data();
        let began = self
            .aof
            .begin_log_load(&self.core, &mut self.persist, false);
        let began = began.map_err(|e| tracing::error!("{e}"))?;
        while began && self.persist.is_loading() {
            match self.load_log_step() {
                None => {}
                Some(true) => break,
                Some(false) => {
                    self.persist.drop_loading(&self.core, &self.aof);
                    return Err(());
                }
            }
        }
        self.persist.drop_loading(&self.core, &self.aof);
        Ok(())
    }
}
