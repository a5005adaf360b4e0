//! Writes a snapshot as an RDB file, in paced steps. [`Saving`] serves `SAVE` and `BGSAVE`, the
//! base of the append-only file, and transfers to replicas.

use crate::account::Charge;
use crate::core::Core;
use crate::core::files::{RdbOut, SaveRequest};
use crate::journal::JournalPos;
use crate::persistence::Persistence;
use crate::persistence::aof::AppendOnly;
use crate::persistence::pace::Pace;
use crate::persistence::pressure::{PENDING_BYTES_MAX, Pressure, holds_log, pending_limit};
use holdfast_engine::{Engine, SlotFilter, SnapshotId, SnapshotProgress};
use holdfast_ids::SLOTS;
use holdfast_rdb::{Draft, RdbSink, RdbWriter};
use std::collections::VecDeque;
use std::path::PathBuf;

/// Number of keys per step, which takes about 10 µs.
const STEP_KEYS: usize = 32;
/// Number of steps between checks of the actual CPU time against [`TURN_US`].
const STEPS_PER_TIME_CHECK: usize = 4;
/// CPU time limit per turn, equal to the maximum credit of [`Pace`].
const TURN_US: u64 = 300;
/// Limit on the bytes serialized per turn. Long strings come in chunks of up to a megabyte, whose
/// cost earlier steps do not predict.
const TURN_BYTES: usize = 512 << 10;
/// Size at which buffered, not yet compressed RDB data (a `Draft`) is queued for writing.
const DRAFT_BYTES: usize = 128 << 10;
/// Delay before a `save` point retries after a failed save.
const RETRY_S: u64 = 5;

/// Which keys a file contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keys {
    /// No keys, only functions.
    None,
    /// All of this node's keys. In a durable shard of a cluster, only those in the shard's slots.
    Own,
    /// Like `Own`, plus any keys left in slots that the shard does not own, unless they are hidden.
    /// Used for a replica outside the Raft group, which may be about to take over those slots.
    Left,
}

/// Returns whether so much snapshot data is buffered that all snapshots must pause.
pub(crate) fn is_full(core: &Core) -> bool {
    exceeds(&core.engine, pending_limit(core))
}

fn exceeds(engine: &Engine, file_limit: usize) -> bool {
    engine.snapshots_pending() > PENDING_BYTES_MAX || engine.snapshot_writable_bytes() > file_limit
}

/// A save in progress.
pub struct Saving {
    id: SnapshotId,
    out: Box<dyn RdbOut>,
    /// Chunks of the file that the writer has not accepted yet, in order. While there are any, the
    /// scan of the keyspace pauses. A key is then only serialized if a client is about to overwrite
    /// it.
    waiting: VecDeque<Draft>,
    waiting_bytes: usize,
    /// Covers `waiting` once the snapshot has ended. Until then, its sink reports them.
    charge: Charge,
    pressure: Pressure,
    pace: Pace,
    stage: Stage,
    /// The file is not finished until this position is committed, so that it contains only
    /// committed data.
    needs: JournalPos,
    /// The change count at the start of the save.
    changes: u64,
    started_s: u64,
    started_us: u64,
    pub(crate) keys_total: u64,
    pub(crate) keys_done: u64,
    /// Bytes in the snapshot's buffer after the last step. Growth before the next step comes from
    /// keys that were serialized early because clients overwrote them.
    seen_bytes: usize,
    pub(crate) early_bytes: u64,
    given_bytes: bool,
    /// Why the file cannot be completed, if that was discovered during the save.
    refused: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The snapshot is still serializing keys.
    Snapshot,
    /// All keys are serialized, and only writing remains.
    Finishing,
    /// The save was aborted, and the writer has not stopped yet.
    Aborted,
}

impl Saving {
    /// Whether the save can serialize more keys now.
    pub(crate) fn can_step(&self) -> bool {
        self.stage == Stage::Snapshot && self.waiting.is_empty() && self.refused.is_none()
    }

    /// Whether the save can serialize more keys, and its pacing allows a step at `now_us`.
    pub(crate) fn is_due(&self, now_us: u64) -> bool {
        self.can_step() && self.pace.is_ready(now_us)
    }

    /// Serializes the keys that the pacing allows in this event loop iteration, and passes the
    /// output to the file writer. The file is finished once the committed position covers the
    /// snapshot.
    pub(crate) fn feed(&mut self, core: &mut Core) {
        let (allowed, limit) = (
            keys_allowed_since(core, self.started_us),
            pending_limit(core),
        );
        let (now_us, durable) = (core.now.mono_us, core.shard.journal.durable());
        let (engine, host) = (&mut core.engine, &*core.host);
        let begin_us = host.thread_cpu_us();
        let mut unseen = 0;
        self.hand_over();
        if self.stage == Stage::Snapshot {
            if engine.snapshot_sink(self.id).is_none() {
                self.refused = Some(engine.snapshot_failure(self.id).into());
            }
            self.cut_draft(engine);
            self.hand_over();
        }
        self.pace.begin_turn(now_us);
        let mut given = 0;
        while self.can_step()
            && self.keys_done < allowed
            && given < TURN_BYTES
            && !exceeds(engine, limit)
            && self.pace.take_step()
        {
            let keys =
                STEP_KEYS.min(usize::try_from(allowed - self.keys_done).unwrap_or(STEP_KEYS));
            given += save_step(engine, self, keys);
            self.hand_over();
            // Check the real CPU time too, because cache misses can make these steps slower than
            // estimated.
            unseen += 1;
            if unseen == STEPS_PER_TIME_CHECK {
                unseen = 0;
                if host.thread_cpu_us().saturating_sub(begin_us) > TURN_US {
                    break;
                }
            }
        }
        if self.stage == Stage::Finishing {
            self.charge.resize(self.waiting_bytes);
        }
        if self.stage == Stage::Finishing
            && self.waiting.is_empty()
            && self.refused.is_none()
            && !self.awaits_commit(durable)
        {
            self.out.finish();
        }
    }

    /// Aborts the snapshot, if it is unfinished.
    pub(crate) fn abort(&self, core: &mut Core) {
        core.engine.snapshot_abort(self.id);
    }

    /// Whether the file contains writes after `durable`, the committed position.
    pub(crate) fn awaits_commit(&self, durable: JournalPos) -> bool {
        durable < self.needs
    }

    /// Whether the snapshot has serialized all keys.
    pub(crate) fn has_all_keys(&self) -> bool {
        self.stage == Stage::Finishing
    }

    /// Reports the measured time of this turn's background work, for pacing.
    pub(crate) fn learn(&mut self, took_us: u64) {
        self.pace.learn(took_us);
    }

    fn wait(&mut self, mut draft: Draft) {
        if !self.waiting.is_empty() || draft.len() > TURN_BYTES {
            draft.shrink_to_fit();
        }
        self.waiting_bytes += draft.len();
        self.waiting.push_back(draft);
    }

    /// Passes all buffered chunks of the file to the writer, blocking as long as necessary.
    pub(crate) fn catch_up(&mut self, engine: &mut Engine) {
        self.cut_draft(engine);
        for draft in self.waiting.drain(..) {
            self.out.give(draft);
        }
        self.waiting_bytes = 0;
        // The queue is now empty. Call `cut_draft` again so that the sink's copy of `waiting_bytes`
        // is updated.
        self.cut_draft(engine);
    }

    fn hand_over(&mut self) {
        while let Some(draft) = self.waiting.pop_front() {
            let bytes = draft.len();
            if let Err(back) = self.out.offer(draft) {
                self.waiting.push_front(back);
                return;
            }
            self.waiting_bytes -= bytes;
            self.pressure.on_taken();
        }
    }

    /// Moves the serialized data into the queue for the writer, in chunks, once there is enough for
    /// one. This avoids reallocating a single growing buffer.
    fn cut_draft(&mut self, engine: &mut Engine) {
        let Some(sink) = sink_of(engine, self.id) else {
            return;
        };
        self.early_bytes += sink.writer.pending_bytes().saturating_sub(self.seen_bytes) as u64;
        while sink.writer.ready_bytes() >= DRAFT_BYTES
            && (self.waiting.is_empty() || !sink.writer.is_in_preamble())
        {
            self.wait(sink.writer.take_draft());
        }
        self.seen_bytes = sink.writer.pending_bytes();
        // All running snapshots share one scan of the keyspace, so their steps add keys to this
        // sink too. Tell the sink about the queue, so that they pause when it is long.
        sink.waiting_bytes = self.waiting_bytes;
    }

    /// Returns the result of the save, once it is known.
    pub(crate) fn outcome(&mut self) -> Option<Result<(), String>> {
        match &self.refused {
            Some(reason) => Some(Err(reason.clone())),
            None => self.out.outcome(),
        }
    }

    /// Takes the next bytes to send to replicas.
    pub(crate) fn take_bytes(&mut self) -> Option<Vec<u8>> {
        let bytes = self.out.take_bytes();
        self.given_bytes |= bytes.is_some();
        bytes
    }

    /// Returns the size of the chunks that the file writer has not accepted yet.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// Whether any bytes have been taken for replicas.
    pub(crate) fn has_given_bytes(&self) -> bool {
        self.given_bytes
    }

    /// Whether the writer lags so far that clients must wait.
    fn is_behind(&mut self, engine: &mut Engine, is_copy: bool) -> bool {
        let (pending, aside) = match engine.snapshot_sink(self.id) {
            Some(sink) => (sink.pending_bytes(), sink.aside_bytes()),
            None => (self.waiting_bytes, 0),
        };
        self.pressure.is_high(pending, aside, is_copy) && !self.waiting.is_empty()
    }

    /// Returns the seconds since the save started.
    pub(crate) fn running_s(&self, now_s: u64) -> u64 {
        now_s.saturating_sub(self.started_s)
    }

    /// Whether the snapshot still has keys to serialize.
    pub(crate) fn awaits_keys(&self) -> bool {
        self.stage == Stage::Snapshot && self.refused.is_none()
    }

    /// Runs one step and blocks until the writer has accepted its output. Returns the number of
    /// keys.
    pub(crate) fn step_now(&mut self, engine: &mut Engine, keys: usize) -> u64 {
        let before = self.keys_done;
        save_step(engine, self, keys);
        self.catch_up(engine);
        self.keys_done - before
    }

    /// Blocks until the file is complete. Returns the change count that it covers.
    pub(crate) fn finish_now(&mut self) -> Result<u64, String> {
        if let Some(reason) = &self.refused {
            return Err(reason.clone());
        }
        self.out.finish();
        self.out.wait().map(|()| self.changes)
    }

    /// Returns the number of chunks that the file writer has accepted.
    pub(crate) fn taken(&self) -> u64 {
        self.pressure.taken()
    }
}

impl Persistence {
    /// Returns a new, unique temporary file name.
    pub(crate) fn temporary_name(&mut self) -> String {
        self.files += 1;
        format!("temp-{}-{}.rdb", std::process::id(), self.files)
    }

    /// Returns a new temporary path for an RDB file.
    pub(crate) fn temporary_rdb(&mut self, core: &Core) -> PathBuf {
        let name = self.temporary_name();
        core.config.path(&name)
    }

    /// Starts the snapshot for a file whose header is already in `sink`.
    pub(crate) fn begin_saving(
        &mut self,
        core: &mut Core,
        out: Box<dyn RdbOut>,
        mut sink: RdbSink,
        keys: Keys,
    ) -> Saving {
        let databases = 0..core.settings.databases;
        let keys_total = databases.map(|db| core.engine.dbsize(db) as u64).sum();
        let seen_bytes = sink.writer.pending_bytes();
        let slots = match core.shard.journal.slots() {
            _ if keys == Keys::None => SlotFilter::Only(Default::default()),
            // Leave out hidden slots: those that are still being imported, and those whose keys are
            // only kept in case they are the last copy.
            Some(slots) if core.settings.mode.is_cluster() && keys == Keys::Left => {
                let hidden = slots.hidden();
                let is_shown = |slot: &u16| !hidden.contains(*slot);
                SlotFilter::Only((0..SLOTS).filter(is_shown).collect())
            }
            Some(slots) if core.settings.mode.is_cluster() => {
                SlotFilter::Only(slots.owned().clone())
            }
            _ => SlotFilter::All,
        };
        sink.access = Some((core.engine.config().eviction, core.now.unix_ms()));
        sink.writer.set_reserve(core.host.snapshot_reserve());
        let id = core.engine.snapshot_begin(slots, Box::new(sink));
        self.figures.snapshots += 1;
        Saving {
            id,
            out,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            charge: core.budget.buffers.charge(0),
            pressure: Pressure::new(core),
            pace: Pace::new(core.now.mono_us),
            stage: Stage::Snapshot,
            needs: core.shard.journal.position(),
            changes: core.fx.dirty(),
            started_s: now_s(core),
            started_us: core.now.mono_us,
            keys_total,
            keys_done: 0,
            seen_bytes,
            early_bytes: 0,
            given_bytes: false,
            refused: None,
        }
    }

    /// Advances the background save by one turn.
    pub(crate) fn save_turn(&mut self, core: &mut Core, aof: &mut AppendOnly) {
        let Some(saving) = &mut self.saving else {
            return;
        };
        if saving.stage == Stage::Aborted {
            if saving.outcome().is_some() {
                // The disk has recovered, so schedule a new save.
                self.cancel_background_save(core, aof);
                self.scheduled = true;
            }
            return;
        }
        saving.feed(core);
        let (Some(outcome), changes) = (saving.outcome(), saving.changes) else {
            return;
        };
        self.figures.lacked_memory = core.engine.snapshot_has_overflowed(saving.id);
        self.answer_client(outcome.as_ref().copied().map_err(String::as_str));
        self.cancel_background_save(core, aof);
        match outcome {
            Ok(()) => {
                tracing::info!("Background saving terminated with success");
                self.note_saved(core, aof, changes);
            }
            Err(e) => {
                tracing::warn!("Background saving error: {e}");
                self.figures.last_ok = false;
            }
        }
        self.update_restrictions(core, aof);
    }

    /// Records a successful save, whose file covers the change count `changes`.
    pub(crate) fn note_saved(&mut self, core: &Core, aof: &mut AppendOnly, changes: u64) {
        self.saved_changes = changes;
        (self.figures.last_save_s, self.figures.last_ok) = (now_s(core), true);
        aof.note_saved(core, self);
    }

    /// Whether the disk lags so far that clients must wait.
    pub(crate) fn is_saving_behind(
        &mut self,
        core: &mut Core,
        aof: &mut AppendOnly,
        is_copy: bool,
    ) -> bool {
        // Only the disk throttles clients. A slow replica is disconnected at its output limit
        // instead.
        self.abort_stuck_save(core, is_copy);
        let savings = [self.saving.as_mut(), aof.rewriting_mut()];
        let engine = &mut core.engine;
        let mut savings = savings.into_iter().flatten();
        savings.any(|saving| saving.is_behind(engine, is_copy))
    }

    /// Aborts the save if its disk has stopped making progress while clients are paused for it. The
    /// clients can then continue, since they may not need that disk for anything else. A new save
    /// starts when the disk recovers.
    fn abort_stuck_save(&mut self, core: &mut Core, is_copy: bool) {
        let now_ms = core.now.mono_ms();
        let Some(saving) = &mut self.saving else {
            return;
        };
        let waits = saving.is_behind(&mut core.engine, is_copy)
            || holds_log(core) && !saving.waiting.is_empty();
        if saving.pressure.is_stuck(waits, now_ms) {
            tracing::warn!("Background saving aborted: the disk is stalled and writes are blocked");
            saving.abort(core);
            saving.waiting.clear();
            saving.waiting_bytes = 0;
            saving.charge.resize(0);
            saving.out.give_up();
            saving.stage = Stage::Aborted;
            self.answer_client(Err("the disk is stalled"));
        }
    }

    /// Aborts the background save and records it as failed.
    pub(crate) fn fail_save(&mut self, core: &mut Core, aof: &mut AppendOnly, why: &str) {
        tracing::warn!("Background saving aborted: {why}");
        self.answer_client(Err(why));
        self.cancel_background_save(core, aof);
        (self.figures.last_ok, self.figures.lacked_memory) = (false, false);
    }

    /// Whether a background save is running.
    pub(crate) fn is_saving(&self) -> bool {
        self.saving.is_some()
    }

    /// Ends the background save, and removes its file unless that is complete.
    pub(crate) fn cancel_background_save(&mut self, core: &mut Core, aof: &mut AppendOnly) {
        self.answer_client(Err("the save was cancelled"));
        if let Some(saving) = self.saving.take() {
            self.figures.last_took_s = Some(saving.running_s(now_s(core)));
            self.figures.last_early_bytes = saving.early_bytes;
            saving.abort(core);
            aof.set_sync_policy(core, self);
        }
    }

    /// Whether a scheduled save or a `save` point is due. `lacks_data` means that the existing file
    /// is the only copy of the data, so `save` points must not overwrite it.
    pub(crate) fn is_save_due(&self, core: &Core, aof: &AppendOnly, lacks_data: bool) -> bool {
        let is_wanted = self.enabled || self.scheduled;
        let is_busy = self.is_saving() || aof.rewriting().is_some();
        if !is_wanted || is_busy || self.loading.is_some() {
            return false;
        }
        let now_s = now_s(core);
        let changes = self.unsaved_changes(core);
        let may_retry = self.figures.last_ok || now_s.saturating_sub(self.last_try_s) > RETRY_S;
        if self.scheduled && may_retry {
            return true;
        }
        if lacks_data {
            return false;
        }
        let due = self.points.iter().find(|(seconds, least)| {
            changes >= *least
                && now_s.saturating_sub(self.figures.last_save_s) > *seconds
                && may_retry
        });
        if let Some((seconds, least)) = due {
            tracing::info!("{least} changes in {seconds} seconds. Saving...");
        }
        due.is_some()
    }

    /// Records that the data in memory matches the files.
    pub(crate) fn note_unchanged(&mut self, core: &Core) {
        self.saved_changes = core.fx.dirty();
    }
}

fn now_s(core: &Core) -> u64 {
    core.now.unix_us / 1_000_000
}

/// Writes the key count of each database, so that a reader can preallocate.
pub(crate) fn write_sizes(core: &Core, writer: &mut RdbWriter) {
    for db in 0..core.settings.databases {
        let keys = core.engine.dbsize(db) as u64;
        if keys > 0 {
            writer.select_db(u32::from(db));
            writer.resize_db(keys, core.engine.expiries_len(db) as u64);
        }
    }
}

/// Returns how many keys a snapshot that started at monotonic time `started_us` may have saved by
/// now under `rdb-key-save-delay`.
pub(crate) fn keys_allowed_since(core: &Core, started_us: u64) -> u64 {
    let delay = core.config.int("rdb-key-save-delay");
    if delay == 0 {
        return u64::MAX;
    }
    let elapsed_us = core.now.mono_us.saturating_sub(started_us);
    match u64::try_from(delay) {
        Ok(us) => elapsed_us / us,
        Err(_) => elapsed_us.saturating_mul(delay.unsigned_abs()),
    }
}

pub(crate) fn sink_of(engine: &mut Engine, id: SnapshotId) -> Option<&mut RdbSink> {
    engine.snapshot_sink(id)?.as_any_mut().downcast_mut()
}

/// Returns the request for an RDB file that is written to `temporary` and then renamed to `path`.
pub(crate) fn save_request(core: &Core, path: PathBuf, temporary: PathBuf) -> SaveRequest {
    SaveRequest {
        path,
        temporary,
        checksum: core.config.yes("rdbchecksum"),
        incremental_sync: false,
        is_log_base: false,
        as_commands: false,
        notes_time: false,
        send: None,
        account: core.budget.buffers.clone(),
        cold: Default::default(),
    }
}

/// Returns the error if a key cannot be stored in the writer's RDB version. As in Valkey, a replica
/// that could not parse a key gets no file.
fn refusal(writer: &RdbWriter) -> Option<String> {
    let (db, key) = writer.refused()?;
    let (key, version) = (String::from_utf8_lossy(key), writer.version().number());
    Some(format!(
        "Can't store key '{key}' (db {db}) in RDB version {version}"
    ))
}

/// Runs one snapshot step. Queues its output for the file writer once there is enough or the
/// snapshot is done. Returns the number of bytes serialized.
fn save_step(engine: &mut Engine, saving: &mut Saving, keys: usize) -> usize {
    if sink_of(engine, saving.id).is_some_and(|sink| sink.writer.is_in_preamble()) {
        saving.cut_draft(engine);
        return saving.waiting_bytes;
    }
    let before = sink_of(engine, saving.id).map_or(0, |sink| sink.writer.pending_bytes());
    saving.early_bytes += before.saturating_sub(saving.seen_bytes) as u64;
    let progress = engine.snapshot_step(saving.id, keys);
    if progress == SnapshotProgress::Unknown {
        saving.refused = Some(engine.snapshot_failure(saving.id).into());
        return 0;
    }
    if progress == SnapshotProgress::Done {
        let sink = engine.snapshot_finish(saving.id);
        if let Some(Ok(mut sink)) = sink.map(|it| it.into_any().downcast::<RdbSink>()) {
            saving.keys_done = sink.keys();
            saving.refused = refusal(&sink.writer);
            sink.writer.finish();
            while sink.writer.ready_bytes() > 0 {
                saving.wait(sink.writer.take_draft());
            }
        }
        saving.stage = Stage::Finishing;
        return 0;
    }
    let Some(sink) = sink_of(engine, saving.id) else {
        return 0;
    };
    saving.keys_done = sink.keys();
    saving.refused = refusal(&sink.writer);
    let given = sink.writer.pending_bytes().saturating_sub(before);
    saving.seen_bytes = sink.writer.pending_bytes();
    saving.cut_draft(engine);
    given
}
