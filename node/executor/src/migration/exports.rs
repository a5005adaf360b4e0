//! Outgoing slot migrations: feeds each job's [stream](super::stream) with a snapshot of its keys
//! and with the later writes to its slots.

use super::exec::{ExecEvent, ExecMigrations, ExportStep, Flow};
use super::stream::{ColdReads, KeyForm, KeySink, Stream, UNCHECKED_BUFFER_BYTES, tap_from};
use super::throttle::Throttle;
use crate::account::Buffer;
use crate::connection::{Connection, Wait};
use crate::core::Core;
use crate::core::current_keys::CurrentKeys;
use crate::core::sinks::{Piece, Sink, SinkContext};
use crate::executor::Executor;
use crate::persistence::rdb::save::{is_full, keys_allowed_since};
use holdfast_engine::catalog::Kind;
use holdfast_engine::{Engine, SlotFilter, SnapshotId, SnapshotProgress};
use holdfast_ids::{JobId, SlotRanges, SlotSet};
use holdfast_raft_log::batch_sizes::varied;
use holdfast_resp::Memory;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::mpsc;

/// Number of keys that the engine visits between checks of the limits below.
const STEP_KEYS: usize = 64;
/// A snapshot step ends once it has buffered this many bytes.
const STEP_BYTES: usize = 256 * 1024;
/// CPU time limit of a snapshot step. Steps should not be too short, because each costs a message
/// round trip that wakes two threads.
const STEP_US: u64 = 800;
/// CPU time limit of a snapshot step while clients are active.
const STEP_US_BUSY: u64 = 75;
/// The keys of short steps are buffered up to this size, because each send wakes the target.
const SEND_BYTES: usize = 64 * 1024;

pub(super) struct Export {
    /// The link's entry in `CLIENT LIST`.
    link: Box<Connection>,
    pub slots: SlotSet,
    pub stream: Stream,
    cold: ColdReads,
    form: KeyForm,
    /// The catalog's change counter when its definitions, such as search indexes, were last written
    /// to the stream.
    offered: Option<u64>,
    pub snapshot: Option<SnapshotId>,
    pub throttle: Throttle,
    /// Monotonic start time.
    begun_us: u64,
    /// The server's command counter at the last snapshot step. If it has changed, clients are
    /// active and the next step is kept shorter.
    commands_seen: u64,
    out: mpsc::UnboundedSender<Buffer>,
    pub flow: Arc<Flow>,
    /// Whether writes are paused and the stream is closed to further data.
    pub ended: bool,
    /// Whether a database was flushed since the export began, so that the target's data differs
    /// from ours.
    pub flushed: bool,
}

impl Export {
    /// Returns why the export must fail if the definitions that it has yet to send exceed `room`.
    pub fn catalog_failure(&self, engine: &Engine, room: usize) -> Option<&'static str> {
        let (catalog, search) = (&engine.catalog, engine.catalog.of(Kind::Search));
        let mut bytes = catalog.of(Kind::Library).bytes();
        if self.offered != Some(catalog.changes()) {
            // They are listed and encoded in buffers that double, and then copied to the stream.
            bytes += 3 * search.bytes() + 64 * search.len();
        }
        (self.form == KeyForm::Chunks && !self.ended && bytes > room.max(UNCHECKED_BUFFER_BYTES))
            .then_some("the source lacks the memory to copy its functions and search definitions")
    }

    /// Writes the catalog's definitions, such as search indexes, to the migration stream if they
    /// have changed since they were last written.
    fn offer_definitions(&mut self, engine: &Engine) {
        let changes = Some(engine.catalog.changes());
        if self.form == KeyForm::Chunks && !self.ended && self.offered != changes {
            self.offered = changes;
            self.stream.definitions(engine);
        }
    }

    /// Encodes the cold values that have been read, and reads more. Returns whether any had arrived.
    fn step_cold(&mut self, core: &mut Core, step_us: u64) -> Result<bool, &'static str> {
        let (until_us, mut has_any) = (core.host.thread_cpu_us() + step_us, false);
        while self.cold.step(core)? {
            has_any = true;
            if self.stream.gathered() >= varied(STEP_BYTES, 64)
                || core.host.thread_cpu_us() >= until_us
            {
                break;
            }
        }
        self.cold.start(core).map(|()| has_any)
    }

    /// Sends the buffered data and returns its length.
    fn send(&self) -> u64 {
        let blocks = self.stream.take();
        let len = blocks.iter().map(|it| it.len() as u64).sum();
        (self.flow.streamed).store(self.stream.position(), Ordering::Relaxed);
        for mut bytes in blocks {
            // Many buffers may be queued, and flow control limits only their length.
            bytes.edit(Vec::shrink_to_fit);
            // If the link is closed, its own task has already reported that.
            let _ = self.out.send(bytes);
        }
        len
    }
}

/// Starts exporting slots. The snapshot of their keys and the copying of later writes begin at
/// the same instant, so that no write is missed. `form` is the key encoding that the target
/// accepts. Returns the number of keys.
pub(crate) fn begin_export(
    ex: &mut Executor,
    job: JobId,
    slots: &SlotRanges,
    form: KeyForm,
    out: mpsc::UnboundedSender<Buffer>,
    flow: Arc<Flow>,
) -> Option<u64> {
    ex.core.expect_flushed();
    if !ex.migrate.may_move(&ex.core) {
        return None;
    }
    let current = CurrentKeys::for_write(ex).ok()?;
    let keys = slots.iter().map(|slot| current.count(slot)).sum();
    let link = ex.shown_export();
    let core = &mut ex.core;
    let stream = Stream::new(&core.budget.buffers);
    stream.set_room(core.host.room());
    let set = slots.to_set();
    let filter = SlotFilter::Only(set.clone());
    let sink = || KeySink::new(stream.clone(), form, flow.clone());
    let cold = ColdReads::new(sink());
    let snapshot = Some(core.engine.snapshot_begin(filter, Box::new(sink())));
    let export = Export {
        link,
        slots: set,
        stream,
        cold,
        form,
        offered: None,
        snapshot,
        throttle: Throttle::default(),
        begun_us: core.now.mono_us,
        commands_seen: core.stats.commands,
        out,
        flow,
        ended: false,
        flushed: false,
    };
    ex.migrate.exports.insert(job, export);
    ex.migrate.tapped_db = core.fx.selected_db().unwrap_or(0);
    ex.migrate.update_consumers(&mut ex.core);
    Some(keys)
}

/// Advances an export job's snapshot by one step. Returns `None` if the job has no snapshot.
pub(crate) fn export_step(ex: &mut Executor, job: JobId) -> Option<ExportStep> {
    let (core, export) = (&mut ex.core, ex.migrate.exports.get_mut(&job)?);
    if let Some(why) = export.catalog_failure(&core.engine, core.host.room()) {
        end_export(ex, job);
        ex.migrate.report(ExecEvent::ExportEnded(job, why));
        return None;
    }
    let allowed = keys_allowed_since(core, export.begun_us);
    // All running snapshots share one scan of the keyspace, so a step also queues keys for the
    // others. Wait if any of their buffers is full.
    let is_behind = is_full(core) || export.stream.is_cold_full();

    export.stream.set_room(core.host.room());
    let mut done = export.snapshot.is_none();
    let mut waits = !done && (is_behind || export.stream.keys() >= allowed);
    let step_keys = if allowed == u64::MAX {
        varied(STEP_KEYS, 1)
    } else {
        1
    };
    let is_busy = export.commands_seen != core.stats.commands;
    export.commands_seen = core.stats.commands;
    let step_us = if is_busy { STEP_US_BUSY } else { STEP_US };
    if let Some(id) = export.snapshot.filter(|_| !waits) {
        let until_us = core.host.thread_cpu_us() + step_us;
        let long_bytes = export.stream.long_bytes();
        let encoded = |it: &Stream| it.gathered() + (it.long_bytes() - long_bytes) as usize;
        loop {
            let before = encoded(&export.stream);
            match core.engine.snapshot_step(id, step_keys) {
                SnapshotProgress::More => {}
                SnapshotProgress::Done if export.stream.has_cold() => waits = true,
                SnapshotProgress::Done => {
                    core.engine.snapshot_finish(id);
                    export.snapshot = None;
                    export.offer_definitions(&core.engine);
                    done = true;
                }
                SnapshotProgress::Unknown => {
                    let why = core.engine.snapshot_failure(id);
                    ex.migrate.abort_unfinished_exports(core, why);
                    ex.migrate.update_consumers(&mut ex.core);
                    return None;
                }
            }
            // Stop after a step that found no keys. Such steps are cheap, but looping over many
            // of them would still delay clients.
            let has_keys = encoded(&export.stream) > before;
            if done || waits || step_keys == 1 || !has_keys || export.stream.is_cold_full() {
                break;
            }
            let is_full = encoded(&export.stream) >= varied(STEP_BYTES, 64);
            if is_full || core.host.thread_cpu_us() >= until_us {
                break;
            }
        }
    }
    let mut failure = None;
    if export.stream.has_cold() {
        match export.step_cold(core, step_us) {
            Ok(has_any) => waits &= !has_any,
            Err(why) => failure = Some(why),
        }
    }
    if export.stream.lacks_key() {
        failure = Some("the source lacks the memory to copy a large key");
    }
    if let Some(why) = failure {
        end_export(ex, job);
        ex.migrate.report(ExecEvent::ExportEnded(job, why));
        return None;
    }
    if done || waits || export.stream.gathered() >= varied(SEND_BYTES, 8) {
        core.stats.slots_out += export.send();
    }
    Some(ExportStep {
        keys: export.stream.keys(),
        done,
        waits,
    })
}

/// Ends an export job's snapshot and its capture of effects.
pub(crate) fn end_export(ex: &mut Executor, job: JobId) {
    if ex.migrate.end_export(&mut ex.core, job) {
        ex.migrate.update_consumers(&mut ex.core);
    }
}

impl ExecMigrations {
    /// Returns the links to targets as entries for the client list.
    pub(crate) fn links(&self) -> impl Iterator<Item = &Connection> {
        self.exports.values().map(|export| &*export.link)
    }

    /// Ends a job's snapshot and stream. Returns whether the export existed.
    pub(crate) fn end_export(&mut self, core: &mut Core, job: JobId) -> bool {
        let Some(export) = self.exports.remove(&job) else {
            return false;
        };
        export.flow.ended.store(true, Ordering::Relaxed);
        core.wake(Wait::Export);
        if let Some(id) = export.snapshot {
            core.engine.snapshot_abort(id);
        }
        true
    }

    /// Aborts the exports whose snapshots are unfinished. Returns whether there were any.
    pub(crate) fn abort_unfinished_exports(&mut self, core: &mut Core, why: &'static str) -> bool {
        let exports = self.exports.iter();
        let unfinished = exports.filter(|(_, export)| export.snapshot.is_some());
        let jobs: Vec<JobId> = unfinished.map(|(job, _)| *job).collect();
        for &job in &jobs {
            self.end_export(core, job);
            self.report(ExecEvent::ExportEnded(job, why));
        }
        !jobs.is_empty()
    }

    /// Whether this node is exporting slots. If so, each turn's effects are sent to the targets at
    /// the end of the turn.
    pub(crate) fn exports_slots(&self) -> bool {
        !self.exports.is_empty()
    }

    /// Returns the bytes that wait for the target of each export whose snapshot is running.
    pub(crate) fn waiting_bytes(&self) -> impl Iterator<Item = usize> {
        let running = self.exports.values().filter(|it| it.snapshot.is_some());
        running.map(|it| it.stream.gathered() + it.flow.in_flight() as usize)
    }

    /// Closes a job's stream to further data and returns its final position.
    pub(crate) fn seal(&mut self, core: &mut Core, job: JobId) -> u64 {
        let Some(export) = self.exports.get_mut(&job) else {
            return 0;
        };
        // Send the search index definitions one last time, and the functions. They cannot change
        // after this, because the pause also stops all writes that have no slot.
        export.offer_definitions(&core.engine);
        if export.form == KeyForm::Chunks && !export.ended && self.leadership.is_some() {
            export.stream.libraries(&core.engine);
        }
        assert_eq!(
            export.stream.deferred_bytes(),
            0,
            "the pause follows the last key"
        );
        export.ended = true;
        core.stats.slots_out += export.send();
        export.stream.position()
    }
}

impl Sink for ExecMigrations {
    /// Does nothing. An interruption of the write stream does not end an export: the Raft log
    /// decides when its job ends.
    fn on_break(&mut self, _: &mut SinkContext<'_>) {}

    fn take(&mut self, piece: &mut Piece<'_>, context: &mut SinkContext<'_>) {
        if piece.stream.is_empty() {
            return;
        }
        (self.moved_bytes, self.moved_words) = (0, 0);
        if !self.migrates() {
            return;
        }
        let exports = self.exports.values().filter(|export| !export.ended);
        let streams: Vec<_> = exports.map(|it| (&it.slots, &it.stream)).collect();
        let seen = tap_from(&mut self.tapped_db, piece.stream, &streams, context.table);
        for export in self.exports.values_mut() {
            export.flushed |= seen.flushed;
            context.stats.slots_out += export.send();
        }
        for import in self.imports.values_mut() {
            import.flushed |= seen.flushed;
        }
        if seen.flushed {
            self.report(ExecEvent::Flushed);
        }
    }
}
