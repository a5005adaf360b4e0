//! Writing the RDB file: `SAVE`, `BGSAVE`, `save` points.

use super::delay_us;
use super::log::LOG_END_FIELD;
use super::pace::Pace;
use super::pressure::{PENDING_BYTES_MAX, Pressure};
use crate::core::files::{RdbOut, SaveRequest};
use crate::core::host::Host;
use crate::durable::exec::ShardSnapshot;
use crate::executor::Executor;
use crate::following::SCRIPT_FIELD;
use crate::journal::JournalPos;
use holdfast_engine::{Engine, SlotFilter, SnapshotId, SnapshotProgress};
use holdfast_ids::SLOTS;
use holdfast_rdb::{Draft, RdbSink, RdbVersion, RdbWriter};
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
    fn catch_up(&mut self, engine: &mut Engine) {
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
}

impl Executor {
    fn now_s(&self) -> u64 {
        self.core.now.unix_us / 1_000_000
    }

    /// `temporary`: the file's name until it is whole.
    fn begin_save(&mut self, temporary: PathBuf) -> Result<(), String> {
        if self.awaits_file() {
            return Err(crate::texts::LOADING.into());
        }
        self.persist.figures.saves += 1;
        self.persist.last_try_s = self.now_s();
        let path = self.core.config.path(self.core.config.get("dbfilename"));
        let request = SaveRequest {
            temporary,
            path,
            as_commands: false,
            notes_time: false,
            send: None,
            checksum: self.core.config.yes("rdbchecksum"),
            incremental_sync: self.core.config.yes("rdb-save-incremental-fsync"),
        };
        let saving = self.begin_snapshot(request, RdbVersion::V80, Keys::Own)?;
        self.persist.saving = Some(saving);
        Ok(())
    }

    /// A name for a file until it is whole, another each time.
    pub(crate) fn temporary_name(&mut self) -> String {
        self.persist.files += 1;
        format!("temp-{}-{}.rdb", std::process::id(), self.persist.files)
    }

    /// Where an RDB file is until it is whole.
    pub(crate) fn temporary_rdb(&mut self) -> PathBuf {
        let name = self.temporary_name();
        self.core.config.path(&name)
    }

    /// Begins a snapshot of everything, on its way to a file or to followers.
    ///
    /// # Errors
    /// The host cannot take it.
    pub(crate) fn begin_snapshot(
        &mut self,
        request: SaveRequest,
        version: RdbVersion,
        keys: Keys,
    ) -> Result<Saving, String> {
        if let Some(text) = self.core.shard.journal.refusal(false) {
            // Memory is being loaded: the file would be empty, and take the place of a good one.
            return Err(text.into());
        }
        if self.following.primary().is_some_and(|up| up.is_partial()) {
            // The log is taking a primary's file, and the journal may not know yet.
            return Err(crate::texts::LOADING.into());
        }
        self.flush_effects();
        let for_followers = request.send.is_some();
        let out = self
            .core
            .host
            .create_rdb(request)
            .map_err(|e| e.to_string())?;
        let writer = self.begin_rdb(version, keys == Keys::None, for_followers);
        let keys_total = self.all_keys();
        let seen_bytes = writer.pending_bytes();
        let slots = match self.core.shard.journal.slots() {
            _ if keys == Keys::None => SlotFilter::Only(Default::default()),
            // Keys that are on their way to this shard, or were put aside, are not its own.
            Some(slots) if self.core.settings.cluster_enabled && keys == Keys::Left => {
                let hidden = slots.hidden();
                let is_shown = |slot: &u16| !hidden.contains(*slot);
                SlotFilter::Only((0..SLOTS).filter(is_shown).collect())
            }
            Some(slots) if self.core.settings.cluster_enabled => {
                SlotFilter::Only(slots.owned().clone())
            }
            _ => SlotFilter::All,
        };
        let mut sink = RdbSink::of(writer);
        sink.access = Some((self.core.engine.config().eviction, self.core.now.unix_ms()));
        let id = self.core.engine.snapshot_begin(slots, Box::new(sink));
        self.persist.figures.snapshots += 1;
        Ok(Saving {
            id,
            out,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            pressure: Pressure::new(),
            pace: Pace::new(self.core.now.mono_us),
            stage: Stage::Snapshot,
            needs: self.core.shard.journal.position(),
            changes: self.core.fx.dirty(),
            started_s: self.now_s(),
            started_us: self.core.now.mono_us,
            keys_total,
            keys_done: 0,
            seen_bytes,
            early_bytes: 0,
            given_bytes: false,
            refused: None,
        })
    }

    fn all_keys(&self) -> u64 {
        (0..self.core.settings.databases)
            .map(|db| self.core.engine.dbsize(db) as u64)
            .sum()
    }

    /// A file with what stands before its keys.
    fn begin_rdb(
        &mut self,
        version: RdbVersion,
        without_keys: bool,
        for_followers: bool,
    ) -> RdbWriter {
        let compress = self.core.config.yes("rdbcompression");
        let mut writer = RdbWriter::with_compression(version, compress);
        let mut number = |name: &str, n: u64| writer.aux(name, n.to_string().as_bytes());
        number("redis-bits", u64::from(usize::BITS));
        number("ctime", self.core.now.unix_us / 1_000_000);
        number("used-mem", self.core.host.memory().0);
        number("aof-base", 0);
        writer.aux("valkey-ver", crate::COMPATIBLE_VALKEY_VERSION.as_bytes());
        if let Some(end) = self.log_end().filter(|_| !for_followers) {
            writer.aux(LOG_END_FIELD, &end);
        }
        if self.followers.is_active() {
            // A primary selects it again.
            self.core.fx.reset_stream();
            let db = self.streamed_db().unwrap_or(0);
            writer.aux("repl-stream-db", db.to_string().as_bytes());
            writer.aux("repl-id", self.followers.id.as_bytes());
            let at = self.core.shard.journal.position().to_string();
            writer.aux("repl-offset", at.as_bytes());
            for body in self
                .scripts
                .streamed_bodies()
                .filter(|_| self.core.follows())
            {
                writer.aux(SCRIPT_FIELD, body);
            }
        }
        if for_followers && let Some(text) = self.open_slots_text() {
            writer.aux("cluster-slot-states", text.as_bytes());
        }
        for (kind, text) in self.core.engine.catalog.iter() {
            writer.definition(kind, text);
        }
        if without_keys {
            return writer;
        }
        for (job, slots) in self.migrate.plain.iter() {
            writer.slot_import(&job.to_string(), slots.ranges());
        }
        self.write_sizes(&mut writer);
        writer
    }

    /// Tells the reader of a file how many keys will come.
    pub(crate) fn write_sizes(&self, writer: &mut RdbWriter) {
        for db in 0..self.core.settings.databases {
            let keys = self.core.engine.dbsize(db) as u64;
            if keys > 0 {
                writer.select_db(u32::from(db));
                writer.resize_db(keys, self.core.engine.expiries_len(db) as u64);
            }
        }
    }

    /// Goes on with the save: some steps, and what is there is handed over.
    pub(super) fn save_turn(&mut self) {
        let (allowed, durable) = (self.keys_allowed(), self.core.shard.journal.durable());
        let now_us = self.core.now.mono_us;
        let Some(saving) = &mut self.persist.saving else {
            return;
        };
        if saving.stage == Stage::GivenUp {
            if saving.outcome().is_some() {
                // The disk goes on.
                self.cancel_background_save();
                self.persist.scheduled = true;
            }
            return;
        }
        saving.feed(
            &mut self.core.engine,
            allowed,
            now_us,
            durable,
            &*self.core.host,
        );
        if let Some(outcome) = saving.outcome() {
            self.end_background_save(outcome);
        }
    }

    /// How many keys may have been given by now, with `rdb-key-save-delay` (for tests).
    fn keys_allowed(&self) -> u64 {
        self.keys_allowed_in(self.persist.saving.as_ref())
    }

    /// The same for a rewrite of the append-only file.
    pub(super) fn rewrite_keys_allowed(&self) -> u64 {
        self.keys_allowed_in(self.log.rewriting())
    }

    /// The same for a file that is for followers.
    pub(crate) fn transfer_keys_allowed(&self) -> u64 {
        self.keys_allowed_in(self.followers.transfer.as_ref().map(|t| t.saving()))
    }

    fn keys_allowed_in(&self, saving: Option<&Saving>) -> u64 {
        saving.map_or(0, |saving| self.keys_allowed_since(saving.started_us))
    }

    /// The same for any snapshot that began then, by the monotonic clock.
    pub(crate) fn keys_allowed_since(&self, started_us: u64) -> u64 {
        let delay = self.core.config.int("rdb-key-save-delay");
        if delay == 0 {
            return u64::MAX;
        }
        let passed = self.core.now.mono_us.saturating_sub(started_us);
        match u64::try_from(delay) {
            Ok(us) => passed / us,
            Err(_) => passed.saturating_mul(delay.unsigned_abs()),
        }
    }

    /// Whether so much waits for the disk that clients have to.
    pub(crate) fn is_saving_behind(&mut self) -> bool {
        // A slow follower is closed when its limit is reached; only the disk makes others wait.
        let is_copy = self.is_copy();
        self.give_up_stuck_save(is_copy);
        let savings = [self.persist.saving.as_mut(), self.log.rewriting_mut()];
        let engine = &mut self.core.engine;
        let mut savings = savings.into_iter().flatten();
        savings.any(|saving| saving.is_behind(engine, is_copy))
    }

    /// Has clients go on without a save if the disk hangs. Nothing else may need it. The next save
    /// begins when the disk goes on.
    fn give_up_stuck_save(&mut self, is_copy: bool) {
        let now_ms = self.core.now.mono_ms();
        let Some(saving) = &mut self.persist.saving else {
            return;
        };
        let waits = saving.is_behind(&mut self.core.engine, is_copy);
        if saving.pressure.is_stuck(waits, now_ms) {
            tracing::warn!("Background saving is given up: the disk hangs, and clients wait");
            self.core.engine.snapshot_abort(saving.id);
            saving.waiting.clear();
            saving.waiting_bytes = 0;
            saving.out.give_up();
            saving.stage = Stage::GivenUp;
        }
    }

    /// How much the disk has taken of the files that are being written.
    pub(crate) fn drafts_taken(&self) -> u64 {
        let savings = [self.persist.saving.as_ref(), self.log.rewriting()];
        let savings = savings.into_iter().flatten();
        let taken: u64 = savings.map(|saving| saving.pressure.taken()).sum();
        taken + self.snapshot.as_ref().map_or(0, ShardSnapshot::taken)
    }

    /// Writes the file while everything else waits.
    ///
    /// # Errors
    /// What went wrong; it has been logged.
    pub(crate) fn save_now(&mut self) -> Result<(), String> {
        // As in Valkey. There is never more than one such file.
        let temporary = format!("temp-{}.rdb", std::process::id());
        let began = self.begin_save(self.core.config.path(&temporary));
        let saving = self.persist.saving.take();
        let result = began.and_then(|()| match saving {
            Some(saving) => self.run_save(saving),
            None => Err("no save".into()),
        });
        match &result {
            Ok(changes) => {
                tracing::info!("DB saved on disk");
                self.persist.saved_changes = *changes;
                self.persist.figures.last_save_s = self.now_s();
                self.persist.figures.last_ok = true;
                self.note_saved();
            }
            Err(e) => tracing::warn!("Error saving DB on disk: {e}"),
        }
        self.update_restrictions();
        result.map(drop)
    }

    /// Writes a file to its end while everything else waits. Returns the count of changes that it has.
    ///
    /// # Errors
    /// What went wrong.
    pub(super) fn run_save(&mut self, mut saving: Saving) -> Result<u64, String> {
        let delay = self.core.config.int("rdb-key-save-delay");
        while saving.stage == Stage::Snapshot {
            let before = saving.keys_done;
            let keys = if delay == 0 { 1024 } else { 1 };
            save_step(&mut self.core.engine, &mut saving, keys);
            saving.catch_up(&mut self.core.engine);
            if let Some(rewriting) = self.log.rewriting_mut() {
                rewriting.catch_up(&mut self.core.engine);
            }
            if is_full(&self.core.engine) {
                // Each step gives keys to all snapshots that have not got them. Nothing is sent
                // meanwhile: all data would be in memory a second time.
                self.give_up_sent("all data had to be saved at once");
            }
            if delay != 0 {
                let us = delay_us(delay, saving.keys_done - before);
                self.core.host.sleep(std::time::Duration::from_micros(us));
            }
        }
        saving.out.finish();
        let result = saving.out.wait().map(|()| saving.changes);
        if result.is_err() {
            self.end_snapshot(Some(saving));
        }
        result
    }

    /// Gives up the snapshots that are sent to other servers and have yet to get keys.
    fn give_up_sent(&mut self, why: &'static str) {
        self.give_up_unfinished_transfer(why);
        self.give_up_exports(why);
    }

    /// Gives up all snapshots that another one can wait for no longer. It would give them keys
    /// faster than these are taken.
    pub(crate) fn give_up_slower_snapshots(&mut self, why: &'static str) {
        let saving = self.persist.saving.as_ref();
        if saving.is_some_and(|saving| saving.stage == Stage::Snapshot) {
            tracing::warn!("Background saving is given up: {why}");
            self.cancel_background_save();
            self.persist.figures.last_ok = false;
        }
        self.give_up_sent(why);
    }

    /// Gives a snapshot up, if it is not done.
    pub(crate) fn end_snapshot(&mut self, saving: Option<Saving>) {
        if let Some(saving) = saving {
            self.core.engine.snapshot_abort(saving.id);
        }
    }

    /// Begins a save in the background.
    ///
    /// # Errors
    /// It cannot begin; that has been logged and counts as a failed save.
    pub(crate) fn begin_background_save(&mut self) -> Result<(), ()> {
        self.persist.scheduled = false;
        let temporary = self.temporary_rdb();
        match self.begin_save(temporary) {
            Ok(()) => {
                self.set_sync_policy();
                tracing::info!("Background saving started by pid {}", std::process::id());
                Ok(())
            }
            Err(e) => {
                tracing::warn!("Can't save in background: {e}");
                self.persist.figures.last_ok = false;
                self.update_restrictions();
                Err(())
            }
        }
    }

    /// Whether a background save is running.
    pub(crate) fn is_saving(&self) -> bool {
        self.persist.saving.is_some()
    }

    /// The memory is replaced by another state: what was being written of it is given up.
    pub(crate) fn give_up_snapshots(&mut self) {
        if self.is_saving() {
            tracing::warn!("Background saving ends: this node's data was replaced by its shard's");
            self.cancel_background_save();
            self.persist.figures.last_ok = false;
        }
        self.give_up_transfer();
    }

    /// Gives up the running save. Its file is removed.
    pub(crate) fn cancel_background_save(&mut self) {
        if let Some(saving) = self.persist.saving.take() {
            self.persist.figures.last_took_s = Some(saving.running_s(self.now_s()));
            self.persist.figures.last_early_bytes = saving.early_bytes;
            self.core.engine.snapshot_abort(saving.id);
            self.set_sync_policy();
        }
    }

    fn end_background_save(&mut self, outcome: Result<(), String>) {
        let Some(saving) = self.persist.saving.take() else {
            return;
        };
        // Done already, unless it failed before its end.
        self.core.engine.snapshot_abort(saving.id);
        let now_s = self.now_s();
        self.persist.figures.last_took_s = Some(saving.running_s(now_s));
        self.persist.figures.last_early_bytes = saving.early_bytes;
        match outcome {
            Ok(()) => {
                tracing::info!("Background saving terminated with success");
                self.persist.saved_changes = saving.changes;
                self.persist.figures.last_save_s = now_s;
                self.persist.figures.last_ok = true;
                self.note_saved();
            }
            Err(e) => {
                tracing::warn!("Background saving error: {e}");
                self.persist.figures.last_ok = false;
            }
        }
        self.set_sync_policy();
        self.update_restrictions();
    }

    /// Whether this replica has given its data up for those of its primary, which have not come.
    /// Should they never come, the RDB file is all that is left.
    pub(crate) fn lacks_data(&self) -> bool {
        self.core.follows() && !self.followers.is_active() && self.core.engine.is_empty()
    }

    /// Begins what is due: a scheduled save, or one by a `save` point.
    pub(crate) fn persistence_cron(&mut self) {
        let is_wanted = self.persist.enabled || self.persist.scheduled;
        let is_busy = self.is_saving() || self.log.rewriting().is_some();
        if !is_wanted || is_busy || self.persist.loading.is_some() || self.awaits_file() {
            return;
        }
        let now_s = self.now_s();
        let changes = self.unsaved_changes();
        let p = &self.persist;
        let may_retry = p.figures.last_ok || now_s.saturating_sub(p.last_try_s) > RETRY_S;
        if p.scheduled && may_retry {
            // A failure has been noted.
            let _ = self.begin_background_save();
            return;
        }
        if self.lacks_data() {
            return;
        }
        let due = p.points.iter().find(|(seconds, least)| {
            changes >= *least && now_s.saturating_sub(p.figures.last_save_s) > *seconds && may_retry
        });
        if let Some((seconds, least)) = due {
            tracing::info!("{least} changes in {seconds} seconds. Saving...");
            // A failure has been noted.
            let _ = self.begin_background_save();
        }
    }

    /// `FLUSHALL` was executed: a save of what was there before is worth nothing now. With save points the empty file is written
    /// at once, so that a crash brings nothing back.
    pub(crate) fn persistence_on_flushall(&mut self) {
        if !self.persist.enabled {
            return;
        }
        self.end_transfer_of_flushed();
        self.cancel_background_save();
        if !self.persist.points.is_empty() {
            // A failure has been logged; then a save in the background has to do it.
            self.persist.scheduled = self.save_now().is_err();
        }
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
