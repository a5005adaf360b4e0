//! Loads RDB files and the append-only file incrementally, one step per turn.

use crate::connection::ConnId;
use crate::core::RunState;
use crate::core::control::DeferredToken;
use crate::core::files::RdbIn;
use crate::executor::Executor;
use crate::memory::spilling;
use crate::persistence::aof::load::{Failure, NOT_RELOADED, next_aof_part, on_preamble_read};
use crate::persistence::aof::{AofLoad, AofState, Next};
use crate::persistence::rdb::load::{LOAD_POLL, Purpose, Step, load_request};
use crate::{migration, persistence, replication};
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
                false => persistence::open_aof(self),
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
                self.aof.warn_of_unread_aof(&self.core);
                Ok(())
            }
            Err(e) => Err(format!(
                "Fatal error: can't open the RDB file for reading: {e}"
            )),
        }
    }
}

pub(crate) fn load_step(ex: &mut Executor) {
    if ex.core.tier.is_active() && spilling::holds_load(ex) {
        if !ex.memory.spilling.is_busy() {
            // Turns follow each other at once during a load, so sleep instead of spinning.
            ex.core.host.sleep(std::time::Duration::from_micros(100));
        }
        return;
    }
    ex.persist.exchange_engines(&mut ex.core);
    let ended = load_aof_step(ex);
    ex.persist.exchange_engines(&mut ex.core);
    if let Some(well) = ended {
        end_loading(ex, well);
    }
}

/// Runs one step of loading an RDB file or an append-only file, which may consist of several
/// RDB and command files. Returns `None` while there is more to do, and otherwise whether the
/// load succeeded.
fn load_aof_step(ex: &mut Executor) -> Option<bool> {
    if ex.persist.loading()?.reads_rdb() {
        let well = load_some(ex)?;
        let is_log = ex.persist.loading()?.is_log();
        if !well || !is_log {
            return Some(well);
        }
    }
    let mut loading = ex.persist.take_loading()?;
    let result = loading.step_aof(|load, input| match input.take() {
        Some(input) => on_preamble_read(&ex.core, load, input.progress().0).map(|_| false),
        None => load_aof_some(ex, load, input),
    });
    let Some(result) = result else {
        return Some(false);
    };
    ex.persist.put_loading(loading);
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
fn load_aof_some(
    ex: &mut Executor,
    load: &mut AofLoad,
    input: &mut Option<Box<dyn RdbIn>>,
) -> Result<bool, String> {
    if load.has_commands() {
        load_commands(ex, load)?;
        return Ok(false);
    }
    match next_aof_part(&ex.core, load)? {
        Next::Rdb(file) => *input = Some(file),
        Next::Commands => {}
        Next::End => return Ok(true),
    }
    Ok(false)
}

/// Processes some of the data read from an RDB file. At the end of the file, returns whether
/// the load succeeded.
fn load_some(ex: &mut Executor) -> Option<bool> {
    if ex.persist.is_about_to_discard() && !ex.upstream.may_discard_data() {
        ex.core.host.sleep(LOAD_POLL);
        return None;
    }
    for _ in 0..BATCHES_PER_TURN {
        match ex.persist.read_step(&mut ex.core, &mut ex.aof) {
            Step::More => {}
            Step::Waits => return None,
            Step::Ended(well) => return Some(well),
            Step::Replaces { flushes } => {
                if flushes {
                    replication::empty_for_sync(ex);
                }
                ex.migrate.forget_imports(&mut ex.core);
            }
            Step::Import(job, ranges) => ex.migrate.on_import_in_file(&mut ex.core, &job, &ranges),
            Step::Unapplied(count) => ex.upstream.set_unapplied(count),
            Step::Script(body) => {
                replication::keep_script_of_file(&mut ex.core, &mut ex.scripts, &body)
            }
            Step::Keys(batch) => {
                replication::resume_replication_history(ex);
                propagate_expired(ex, &batch);
                let may_be_copy = ex.core.may_be_copy();
                if let Err(e) = ex.persist.put_read_keys(&mut ex.core, may_be_copy, batch) {
                    tracing::error!("{e}");
                    return Some(false);
                }
            }
        }
    }
    None
}

fn end_loading(ex: &mut Executor, well: bool) {
    let Some(loading) = ex.persist.take_loading() else {
        return;
    };
    let (purpose, lost, started_us) = loading.end();
    if let Purpose::Sync(load) = purpose {
        ex.persist.update_restrictions(&ex.core, &ex.aof);
        return replication::end_sync(ex, *load, well);
    }
    if let Purpose::Log(load) = &purpose
        && let Some(asked) = load.asked
    {
        return end_reload(ex, asked, well);
    }
    if !well {
        ex.aof.drop_first_base(&ex.core);
        ex.persist
            .fail("Fatal error loading the DB, check server logs. Exiting.");
        ex.core.set_run_state(RunState::Done);
        return;
    }
    ex.persist.log_loaded();
    ex.core.warn_of_unseen_database();
    if matches!(purpose, Purpose::Log(_))
        && let Err(e) = persistence::open_aof(ex)
    {
        tracing::error!("{e}");
        ex.persist
            .fail("Fatal error opening the append-only file. Exiting.");
        return ex.core.set_run_state(RunState::Done);
    }
    ex.aof.on_first_base_loaded();
    let us = ex.core.now.mono_us.saturating_sub(started_us);
    tracing::info!("DB loaded from disk: {:.3} seconds", us as f64 / 1e6);
    ex.core.host.on_ready(&ex.core.config);
    ex.persist.update_restrictions(&ex.core, &ex.aof);
    replication::resume_replication_history(ex);
    migration::lose_slots(ex, lost);
}

/// Propagates deletions for the expired keys and hash fields that the load skips. Replicas that
/// resume this node's stream still have them.
fn propagate_expired(ex: &mut Executor, batch: &LoadBatch) {
    if ex.core.may_be_copy() || !ex.replicas.is_active() {
        return;
    }
    let now_ms = ex.core.now.unix_ms();
    for (db, key) in batch.expired(now_ms) {
        ex.core.fx.propagate(db as u16, &[b"DEL", key]);
    }
    for (db, key, fields) in batch.expired_fields(now_ms) {
        // Deleting the last field also deletes the hash.
        let mut argv: Vec<&[u8]> = vec![b"HDEL", key];
        argv.extend(fields.iter().map(|field| &**field));
        ex.core.fx.propagate(db as u16, &argv);
    }
}

/// Executes one chunk of an append-only file's commands.
fn load_commands(ex: &mut Executor, load: &mut AofLoad) -> Result<(), Failure> {
    if let Some(piece) = ex.aof.next_commands(&mut ex.core, load)?
        && let Some(stream) = load.commands()
        && let Err(e) = replication::execute_file(ex, stream, &piece)
    {
        return Err(load.failure(e));
    }
    Ok(())
}

/// Reloads the append-only file from disk, for `DEBUG LOADAOF`. Returns whether that succeeded,
/// or `None` if the reply is deferred until an incremental load has finished.
pub(crate) fn reload_aof(ex: &mut Executor, id: ConnId) -> Option<bool> {
    let is_own = ex.core.is_alone() && !ex.replicas.is_active();
    if !is_own || ex.aof.state() != AofState::On || ex.core.is_executing_transaction() {
        // Load synchronously, so that no client or replica sees a partial data set.
        return Some(load_aof_now(ex).is_ok());
    }
    // The loaded commands must not be appended to the file again.
    persistence::stop_aof(ex);
    replication::empty_data(ex);
    let begun = ex.aof.begin_aof_load(&ex.core, &mut ex.persist, true);
    let begun = begun.inspect_err(|e| tracing::error!("{e}"));
    if begun == Ok(true) {
        let asked = ex.core.await_answer(id);
        if let Some(load) = ex.persist.aof_being_loaded() {
            load.asked = Some(asked);
        }
        return None;
    }
    reopen_aof(ex);
    Some(begun.is_ok())
}

fn end_reload(ex: &mut Executor, asked: DeferredToken, well: bool) {
    ex.persist.update_restrictions(&ex.core, &ex.aof);
    reopen_aof(ex);
    let mut bytes = Vec::new();
    match well {
        true => write::ok(&mut bytes),
        false => write::error(&mut bytes, NOT_RELOADED.as_bytes()),
    }
    ex.on_deferred_reply(asked.conn, asked.seq, &bytes);
}

/// Reopens the append-only file, so that new commands are appended to its existing content.
fn reopen_aof(ex: &mut Executor) {
    ex.persist.note_unchanged(&ex.core);
    if let Err(e) = persistence::open_aof(ex) {
        tracing::error!("{e}");
        // Retry with a new base file.
        persistence::resume_aof(ex);
    }
}

/// Reloads the append-only file synchronously, blocking the executor.
///
/// # Errors
/// Fails if the files are invalid. The cause has been logged.
pub(crate) fn load_aof_now(ex: &mut Executor) -> Result<(), ()> {
    ex.core.expect_flushed();
    ex.aof.drain();
    // The loaded commands must not be appended to the file again.
    ex.core.fx.set_enabled(false);
    let loaded = load_aof_files_now(ex);
    ex.core.update_encoding();
    loaded
}

fn load_aof_files_now(ex: &mut Executor) -> Result<(), ()> {
    replication::empty_data(ex);
    let began = ex.aof.begin_aof_load(&ex.core, &mut ex.persist, false);
    let began = began.map_err(|e| tracing::error!("{e}"))?;
    while began && ex.persist.is_loading() {
        match load_aof_step(ex) {
            None => ex.core.spill_blocking(),
            Some(true) => break,
            Some(false) => {
                ex.persist.drop_loading(&ex.core, &ex.aof);
                return Err(());
            }
        }
    }
    ex.persist.drop_loading(&ex.core, &ex.aof);
    Ok(())
}
