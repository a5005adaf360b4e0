//! Writing the RDB file: `SAVE`, `BGSAVE`, `save` points.

use super::Persistence;
use super::log::AppendOnly;
use super::pace::Pace;
use super::pressure::{PENDING_BYTES_MAX, Pressure};
use crate::core::Core;
use crate::core::files::{RdbOut, SaveRequest};
use crate::core::host::Host;
use crate::following::Following;
use crate::journal::JournalPos;
use holdfast_engine::{Engine, SlotFilter, SnapshotId, SnapshotProgress};
use holdfast_ids::SLOTS;
use holdfast_rdb::{Draft, RdbSink, RdbWriter};
use std::collections::VecDeque;
use std::path::PathBuf;

/// Keys of one step: some 10 µs.
const STEP_KEYS: usize = 32;
/// After so many steps a turn looks at the time that they really took, and ends if it was more than [`TURN_US`].
const STEPS_UNSEEN: usize = 4;
/// What a turn may take, in microseconds of processor time: as much as is saved up ([`Pace`]).
const TURN_US: u64 = 300;
/// What one turn gives at most: long strings go in pieces of up to a megabyte, of which the steps before say nothing.
const TURN_BYTES: usize = 512 << 10;
/// A draft is handed over when it has so many bytes.
const DRAFT_BYTES: usize = 128 << 10;
/// How long after a failure the next save by a `save` point is tried.
const RETRY_S: u64 = 5;

/// Which keys a file has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keys {
    /// None. It has functions.
    None,
    /// All that are this node's. In a durable shard of a cluster: those of the shard's slots.
    Own,
    /// Those of slots without an owner in the shard as well. A server that follows the shard may be
    /// about to take them over.
    Left,
}

/// Whether so much waits to be taken that no snapshot may go on.
pub(crate) fn is_full(engine: &Engine) -> bool {
    engine.snapshots_pending() > PENDING_BYTES_MAX
}

/// A save under way.
pub struct Saving {
    id: SnapshotId,
    out: Box<dyn RdbOut>,
    /// Drafts that were not taken yet, in order, and their bytes. Meanwhile only what writes push into the snapshot is added.
    waiting: VecDeque<Draft>,
    waiting_bytes: usize,
    pressure: Pressure,
    pace: Pace,
    stage: Stage,
    /// What it holds is committed once all up to here is. It is not finished before.
    needs: JournalPos,
    /// Count of changes at the begin.
    changes: u64,
    started_s: u64,
    started_us: u64,
    pub(crate) keys_total: u64,
    pub(crate) keys_done: u64,
    /// Bytes in the sink at the end of the last step; what is more at the next came from writes.
    seen_bytes: usize,
    pub(crate) early_bytes: u64,
    given_bytes: bool,
    /// Why the file cannot be made, found out on the way.
    refused: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Keys are still to be given to the sink.
    Snapshot,
    /// All is with the writer.
    Finishing,
    /// It is wanted no more, and the writer has yet to end.
    GivenUp,
}

impl Saving {
    /// Whether a turn could make progress.
    pub(crate) fn can_step(&self) -> bool {
        self.stage == Stage::Snapshot && self.waiting.is_empty() && self.refused.is_none()
    }

    /// Whether a turn at this time would.
    pub(crate) fn is_due(&self, now_us: u64) -> bool {
        self.can_step() && self.pace.is_ready(now_us)
    }

    /// Goes on: some steps, and what is there is handed over. No more than `allowed` keys in all. All up to `durable` is
    /// committed.
    pub(crate) fn feed(
        &mut self,
        engine: &mut Engine,
        allowed: u64,
        now_us: u64,
        durable: JournalPos,
        host: &dyn Host,
    ) {
        let begin_us = host.thread_cpu_us();
        let mut unseen = 0;
        self.hand_over();
        if self.stage == Stage::Snapshot {
            self.cut_draft(engine);
            self.hand_over();
        }
        self.pace.begin_turn(now_us);
        let mut given = 0;
        while self.can_step()
            && self.keys_done < allowed
            && given < TURN_BYTES
            && !is_full(engine)
            && self.pace.take_step()
        {
            let keys =
                STEP_KEYS.min(usize::try_from(allowed - self.keys_done).unwrap_or(STEP_KEYS));
            given += save_step(engine, self, keys);
            self.hand_over();
            // What the steps before have cost does not tell what these do: they may come to memory that is in no cache.
            unseen += 1;
            if unseen == STEPS_UNSEEN {
                unseen = 0;
                if host.thread_cpu_us().saturating_sub(begin_us) > TURN_US {
                    break;
                }
            }
        }
        if self.stage == Stage::Finishing
            && self.waiting.is_empty()
            && self.refused.is_none()
            && durable >= self.needs
        {
            self.out.finish();
        }
    }

    /// Whether the snapshot has nothing more to give.
    pub(crate) fn has_all_keys(&self) -> bool {
        self.stage == Stage::Finishing
    }

    /// The turn's own work took so long.
    pub(crate) fn learn(&mut self, took_us: u64) {
        self.pace.learn(took_us);
    }

    fn wait(&mut self, draft: Draft) {
        self.waiting_bytes += draft.len();
        self.waiting.push_back(draft);
    }

    /// Has all that steps have given to this snapshot written, however long that takes.
    pub(crate) fn catch_up(&mut self, engine: &mut Engine) {
        self.cut_draft(engine);
        for draft in self.waiting.drain(..) {
            self.out.give(draft);
        }
        self.waiting_bytes = 0;
        // The sink is to know that nothing waits any more.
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

    /// What the snapshot has given becomes a draft once it is large enough; a buffer that grew on would have to be moved.
    fn cut_draft(&mut self, engine: &mut Engine) {
        let Some(sink) = engine
            .snapshot_sink(self.id)
            .and_then(|sink| sink.as_any_mut().downcast_mut::<RdbSink>())
        else {
            return;
        };
        self.early_bytes += sink.writer.pending_bytes().saturating_sub(self.seen_bytes) as u64;
        while sink.writer.ready_bytes() >= DRAFT_BYTES {
            self.wait(sink.writer.take_draft());
        }
        self.seen_bytes = sink.writer.pending_bytes();
        // Steps of other snapshots add to it: they are to see it.
        sink.waiting_bytes = self.waiting_bytes;
    }

    /// What became of it, once that is known.
    pub(crate) fn outcome(&mut self) -> Option<Result<(), String>> {
        match &self.refused {
            Some(reason) => Some(Err(reason.clone())),
            None => self.out.outcome(),
        }
    }

    /// The next bytes for followers.
    pub(crate) fn take_bytes(&mut self) -> Option<Vec<u8>> {
        let bytes = self.out.take_bytes();
        self.given_bytes |= bytes.is_some();
        bytes
    }

    /// Bytes of drafts that were not taken yet.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// Whether followers have got anything yet.
    pub(crate) fn has_given_bytes(&self) -> bool {
        self.given_bytes
    }

    /// Whether so much waits to be taken that clients have to wait.
    fn is_behind(&mut self, engine: &mut Engine, is_copy: bool) -> bool {
        let (pending, aside) = match engine.snapshot_sink(self.id) {
            Some(sink) => (sink.pending_bytes(), sink.aside_bytes()),
            None => (self.waiting_bytes, 0),
        };
        self.pressure.is_high(pending, aside, is_copy) && !self.waiting.is_empty()
    }

    /// How long it has been running.
    pub(crate) fn running_s(&self, now_s: u64) -> u64 {
        now_s.saturating_sub(self.started_s)
    }

    /// Whether its snapshot has yet to give keys.
    pub(crate) fn awaits_keys(&self) -> bool {
        self.stage == Stage::Snapshot
    }

    /// Takes a step, and waits until the writer has what it gave. Returns the number of keys.
    pub(crate) fn step_now(&mut self, engine: &mut Engine, keys: usize) -> u64 {
        let before = self.keys_done;
        save_step(engine, self, keys);
        self.catch_up(engine);
        self.keys_done - before
    }

    /// Waits for the end of the file. Returns the count of changes that it has.
    pub(crate) fn finish_now(&mut self) -> Result<u64, String> {
        self.out.finish();
        self.out.wait().map(|()| self.changes)
    }

    /// How often the disk has taken a draft.
    pub(crate) fn taken(&self) -> u64 {
        self.pressure.taken()
    }
}

impl Persistence {
    /// Counts a save, and describes its file.
    /// `temporary`: the file's name until it is whole.
    pub(crate) fn request_save(&mut self, core: &Core, temporary: PathBuf) -> SaveRequest {
        self.figures.saves += 1;
        self.last_try_s = now_s(core);
        let path = core.config.path(core.config.get("dbfilename"));
        SaveRequest {
            temporary,
            path,
            as_commands: false,
            notes_time: false,
            send: None,
            checksum: core.config.yes("rdbchecksum"),
            incremental_sync: core.config.yes("rdb-save-incremental-fsync"),
        }
    }

    /// A name for a file until it is whole, another each time.
    pub(super) fn temporary_name(&mut self) -> String {
        self.files += 1;
        format!("temp-{}-{}.rdb", std::process::id(), self.files)
    }

    /// Where an RDB file is until it is whole.
    pub(crate) fn temporary_rdb(&mut self, core: &Core) -> PathBuf {
        let name = self.temporary_name();
        core.config.path(&name)
    }

    /// Begins the snapshot for a file whose head is in `writer`.
    pub(crate) fn begin_saving(
        &mut self,
        core: &mut Core,
        out: Box<dyn RdbOut>,
        writer: RdbWriter,
        keys: Keys,
    ) -> Saving {
        let keys_total = all_keys(core);
        let seen_bytes = writer.pending_bytes();
        let slots = match core.shard.journal.slots() {
            _ if keys == Keys::None => SlotFilter::Only(Default::default()),
            // Keys that are on their way to this shard, or were put aside, are not its own.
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
        let mut sink = RdbSink::of(writer);
        sink.access = Some((core.engine.config().eviction, core.now.unix_ms()));
        let id = core.engine.snapshot_begin(slots, Box::new(sink));
        self.figures.snapshots += 1;
        Saving {
            id,
            out,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            pressure: Pressure::new(),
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

    /// Goes on with the save: some steps, and what is there is handed over.
    pub(crate) fn save_turn(&mut self, core: &mut Core, log: &mut AppendOnly) {
        let (allowed, durable) = (self.keys_allowed(core), core.shard.journal.durable());
        let now_us = core.now.mono_us;
        let Some(saving) = &mut self.saving else {
            return;
        };
        if saving.stage == Stage::GivenUp {
            if saving.outcome().is_some() {
                // The disk goes on.
                self.cancel_background_save(core, log);
                self.scheduled = true;
            }
            return;
        }
        saving.feed(&mut core.engine, allowed, now_us, durable, &*core.host);
        if let Some(outcome) = saving.outcome() {
            self.end_background_save(core, log, outcome);
        }
    }

    /// How many keys may have been given by now, with `rdb-key-save-delay` (for tests).
    fn keys_allowed(&self, core: &Core) -> u64 {
        keys_allowed_in(core, self.saving.as_ref())
    }

    /// Whether so much waits for the disk that clients have to.
    pub(crate) fn is_saving_behind(
        &mut self,
        core: &mut Core,
        log: &mut AppendOnly,
        following: &Following,
    ) -> bool {
        // A slow follower is closed when its limit is reached; only the disk makes others wait.
        let is_copy = following.is_copy(core);
        self.give_up_stuck_save(core, is_copy);
        let savings = [self.saving.as_mut(), log.rewriting_mut()];
        let engine = &mut core.engine;
        let mut savings = savings.into_iter().flatten();
        savings.any(|saving| saving.is_behind(engine, is_copy))
    }

    /// Has clients go on without a save if the disk hangs. Nothing else may need it. The next save
    /// begins when the disk goes on.
    fn give_up_stuck_save(&mut self, core: &mut Core, is_copy: bool) {
        let now_ms = core.now.mono_ms();
        let Some(saving) = &mut self.saving else {
            return;
        };
        let waits = saving.is_behind(&mut core.engine, is_copy);
        if saving.pressure.is_stuck(waits, now_ms) {
            tracing::warn!("Background saving is given up: the disk hangs, and clients wait");
            core.engine.snapshot_abort(saving.id);
            saving.waiting.clear();
            saving.waiting_bytes = 0;
            saving.out.give_up();
            saving.stage = Stage::GivenUp;
        }
    }

    /// A save for which everything has waited is over. `result` has its count of changes.
    pub(crate) fn note_save(
        &mut self,
        core: &Core,
        log: &mut AppendOnly,
        result: &Result<u64, String>,
    ) {
        match result {
            Ok(changes) => {
                tracing::info!("DB saved on disk");
                self.saved_changes = *changes;
                self.figures.last_save_s = now_s(core);
                self.figures.last_ok = true;
                log.note_saved(core, self);
            }
            Err(e) => tracing::warn!("Error saving DB on disk: {e}"),
        }
        self.update_restrictions(core, log);
    }

    /// Gives up the background save if it has yet to get keys.
    pub(crate) fn give_up_unfinished_save(
        &mut self,
        core: &mut Core,
        log: &mut AppendOnly,
        why: &str,
    ) {
        let saving = self.saving.as_ref();
        if saving.is_some_and(|saving| saving.stage == Stage::Snapshot) {
            tracing::warn!("Background saving is given up: {why}");
            self.cancel_background_save(core, log);
            self.figures.last_ok = false;
        }
    }

    /// A background save has begun, or has failed to.
    pub(crate) fn note_save_begun(
        &mut self,
        core: &Core,
        log: &mut AppendOnly,
        begun: Result<(), String>,
    ) -> Result<(), ()> {
        match begun {
            Ok(()) => {
                log.set_sync_policy(core, self);
                tracing::info!("Background saving started by pid {}", std::process::id());
                Ok(())
            }
            Err(e) => {
                tracing::warn!("Can't save in background: {e}");
                self.figures.last_ok = false;
                self.update_restrictions(core, log);
                Err(())
            }
        }
    }

    /// Whether a background save is running.
    pub(crate) fn is_saving(&self) -> bool {
        self.saving.is_some()
    }

    /// Gives up the background save, since the data are replaced.
    pub(crate) fn give_up_replaced_save(&mut self, core: &mut Core, log: &mut AppendOnly) {
        if self.is_saving() {
            tracing::warn!("Background saving ends: this node's data was replaced by its shard's");
            self.cancel_background_save(core, log);
            self.figures.last_ok = false;
        }
    }

    /// Gives up the running save. Its file is removed.
    pub(crate) fn cancel_background_save(&mut self, core: &mut Core, log: &mut AppendOnly) {
        if let Some(saving) = self.saving.take() {
            self.figures.last_took_s = Some(saving.running_s(now_s(core)));
            self.figures.last_early_bytes = saving.early_bytes;
            core.engine.snapshot_abort(saving.id);
            log.set_sync_policy(core, self);
        }
    }

    fn end_background_save(
        &mut self,
        core: &mut Core,
        log: &mut AppendOnly,
        outcome: Result<(), String>,
    ) {
        let Some(saving) = self.saving.take() else {
            return;
        };
        // Done already, unless it failed before its end.
        core.engine.snapshot_abort(saving.id);
        let now_s = now_s(core);
        self.figures.last_took_s = Some(saving.running_s(now_s));
        self.figures.last_early_bytes = saving.early_bytes;
        match outcome {
            Ok(()) => {
                tracing::info!("Background saving terminated with success");
                self.saved_changes = saving.changes;
                self.figures.last_save_s = now_s;
                self.figures.last_ok = true;
                log.note_saved(core, self);
            }
            Err(e) => {
                tracing::warn!("Background saving error: {e}");
                self.figures.last_ok = false;
            }
        }
        log.set_sync_policy(core, self);
        self.update_restrictions(core, log);
    }

    /// Whether a scheduled save is due, or one by a `save` point.
    /// `lacks_data`: the file is all that is left of the data.
    pub(crate) fn is_save_due(
        &self,
        core: &Core,
        log: &AppendOnly,
        following: &Following,
        lacks_data: bool,
    ) -> bool {
        let is_wanted = self.enabled || self.scheduled;
        let is_busy = self.is_saving() || log.rewriting().is_some();
        if !is_wanted || is_busy || self.loading.is_some() || following.awaits_file() {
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

    /// The data are those of the files.
    pub(crate) fn note_unchanged(&mut self, core: &Core) {
        self.saved_changes = core.fx.dirty();
    }
}

fn now_s(core: &Core) -> u64 {
    core.now.unix_us / 1_000_000
}

fn all_keys(core: &Core) -> u64 {
    (0..core.settings.databases)
        .map(|db| core.engine.dbsize(db) as u64)
        .sum()
}

/// Tells the reader of a file how many keys will come.
pub(crate) fn write_sizes(core: &Core, writer: &mut RdbWriter) {
    for db in 0..core.settings.databases {
        let keys = core.engine.dbsize(db) as u64;
        if keys > 0 {
            writer.select_db(u32::from(db));
            writer.resize_db(keys, core.engine.expiries_len(db) as u64);
        }
    }
}

pub(crate) fn keys_allowed_in(core: &Core, saving: Option<&Saving>) -> u64 {
    saving.map_or(0, |saving| keys_allowed_since(core, saving.started_us))
}

/// The same for any snapshot that began then, by the monotonic clock.
pub(crate) fn keys_allowed_since(core: &Core, started_us: u64) -> u64 {
    let delay = core.config.int("rdb-key-save-delay");
    if delay == 0 {
        return u64::MAX;
    }
    let passed = core.now.mono_us.saturating_sub(started_us);
    match u64::try_from(delay) {
        Ok(us) => passed / us,
        Err(_) => passed.saturating_mul(delay.unsigned_abs()),
    }
}

/// Gives a snapshot up, if it is not done.
pub(crate) fn end_snapshot(core: &mut Core, saving: Option<Saving>) {
    if let Some(saving) = saving {
        core.engine.snapshot_abort(saving.id);
    }
}

/// Why what has been written is of no use, if so: as in Valkey, a follower that would not understand a key gets no file.
fn refusal(writer: &RdbWriter) -> Option<String> {
    let (db, key) = writer.refused()?;
    let (key, version) = (String::from_utf8_lossy(key), writer.version().number());
    Some(format!(
        "Can't store key '{key}' (db {db}) in RDB version {version}"
    ))
}

/// One step of the snapshot. What it gave becomes a draft once it is large enough, or the last. Returns how many bytes it gave.
fn save_step(engine: &mut Engine, saving: &mut Saving, keys: usize) -> usize {
    let before = engine
        .snapshot_sink(saving.id)
        .and_then(|sink| sink.as_any_mut().downcast_mut::<RdbSink>())
        .map_or(0, |sink| sink.writer.pending_bytes());
    saving.early_bytes += before.saturating_sub(saving.seen_bytes) as u64;
    let progress = engine.snapshot_step(saving.id, keys);
    if progress == SnapshotProgress::Unknown {
        saving.refused = Some("the data were replaced by others".into());
        return 0;
    }
    if progress == SnapshotProgress::Done {
        let sink = engine
            .snapshot_finish(saving.id)
            .and_then(|sink| sink.into_any().downcast::<RdbSink>().ok());
        if let Some(mut sink) = sink {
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
    let Some(sink) = engine
        .snapshot_sink(saving.id)
        .and_then(|sink| sink.as_any_mut().downcast_mut::<RdbSink>())
    else {
        return 0;
    };
    saving.keys_done = sink.keys();
    saving.refused = refusal(&sink.writer);
    let given = sink.writer.pending_bytes().saturating_sub(before);
    saving.seen_bytes = sink.writer.pending_bytes();
    saving.cut_draft(engine);
    given
}
