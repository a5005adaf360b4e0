//! Snapshots of a durable shard, taken in steps as its disk takes them.

use crate::core::Core;
use crate::following::Following;
use crate::journal::JournalPos;
use crate::persist::pressure::Pressure;
use crate::persist::save::{is_full, write_sizes};
use holdfast_engine::{Engine, SlotFilter, SnapshotId, SnapshotProgress};
use holdfast_ids::SlotSet;
use holdfast_raft_log::EntryId;
use holdfast_rdb::{RdbSink, RdbVersion, RdbWriter};
use holdfast_shard::apply;
use holdfast_shard::apply::AppliedRecord;
use holdfast_shard::entry::Level;
use holdfast_shard::fields::{
    AUX_CONTAINS, AUX_EMPTIED, AUX_LEVEL, AUX_POSITION, AUX_SLOTS, ranges_to_text, to_hex,
};
use holdfast_shard::state::ShardState;

/// Keys that one step of a snapshot passes at most.
const SNAPSHOT_STEP_KEYS: usize = 256;

/// While more than this is to be taken, a step passes none.
const SNAPSHOT_STEP_BYTES: usize = 1 << 20;

/// A snapshot waits for others that are slower, such as one that is sent to another server. It
/// gives them keys, too, and these would gather in memory. But the log grows until it is done. So
/// the others are given up so long after its begin,
const SNAPSHOT_WAIT_MS: u64 = 300_000;

/// if so many times as much was written since as the log should take,
const SNAPSHOT_WAIT_LOGS: u64 = 4;

/// and more than this part of the data.
const SNAPSHOT_WAIT_PART: u64 = 2;

/// Why they are, for people.
pub(crate) const LOG_TOO_LONG: &str =
    "the log of the shard has grown too long meanwhile (see raft-log-max-bytes)";

/// Clients wait for the disk of a snapshot for so long at a time.
const CLIENTS_WAIT_MS: u64 = 2000;

/// A snapshot of the shard under way.
#[derive(Debug)]
struct ShardSnapshot {
    id: SnapshotId,
    /// When it began, by the monotonic clock.
    begun_ms: u64,
    /// Settled once everything that was executed at the begin is committed.
    mark: u64,
    position: JournalPos,
    settled: Option<Settled>,
    /// Slots whose keys went between the begin and that moment: the file has them still.
    emptied: SlotSet,
    finished: bool,
    /// It waits for others at least until so much is written.
    waits_upto: JournalPos,
    pressure: Pressure,
    /// Since when clients wait for its disk.
    held_since_ms: Option<u64>,
    /// Bytes that could be taken at the end of the last turn.
    ready_bytes: usize,
}

/// What the log had decided when everything in a snapshot was committed.
#[derive(Debug)]
struct Settled {
    /// The last entry that the snapshot covers, and the last one whose effects it has: see [`holdfast_shard::unit`], 3.
    covers: EntryId,
    contains: EntryId,
    slots: Vec<u8>,
    level: Level,
    state: ShardState,
}

/// What a step of a snapshot gave.
#[derive(Debug)]
pub enum SnapshotStep {
    /// More bytes of the file. None: the keys that it has passed were in there already.
    Bytes(Vec<u8>),
    /// Nothing yet. It waits for others that are slower, or until what it has is committed.
    Waits,
    /// The last bytes of the file, and the last entry that it contains.
    Done(Vec<u8>, EntryId),
    /// The memory that it was taken from turned out not to be committed, or was replaced.
    Aborted,
}

/// What the shard's snapshot is written to.
fn shard_writer(engine: &mut Engine, id: SnapshotId) -> Option<&mut RdbWriter> {
    let sink = engine.snapshot_sink(id)?;
    let sink = sink.as_any_mut().downcast_mut::<RdbSink>();
    sink.map(|sink| &mut sink.writer)
}

/// The snapshots of a durable shard, one at a time.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    running: Option<ShardSnapshot>,
}

impl Snapshots {
    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// How often the disk has taken something of the running one.
    pub(crate) fn taken(&self) -> u64 {
        self.running.as_ref().map_or(0, |it| it.pressure.taken())
    }

    /// Bytes that wait for its disk.
    pub(crate) fn waiting_bytes(&self) -> Option<usize> {
        self.running.as_ref().map(|it| it.ready_bytes)
    }

    /// Its engine is about to be replaced.
    pub(crate) fn forget(&mut self) {
        self.running = None;
    }

    /// A slot record was applied.
    pub(crate) fn note_record(&mut self, record: &AppliedRecord) {
        if let (Some(snapshot), Ok(applied)) = (&mut self.running, &record.outcome)
            && snapshot.settled.is_none()
            && let Some(slots) = apply::emptied(applied)
        {
            snapshot.emptied.insert_all(slots);
        }
    }

    /// Begins a snapshot. The effects so far are in the journal.
    pub(crate) fn begin(&mut self, core: &mut Core) -> Option<()> {
        if self.running.is_some() || !core.shard.journal.is_trusted() {
            return None;
        }
        let journal = core.shard.journal.quorum()?;
        let newest = journal.group().and_then(|group| group.latest_snapshot());
        let replica = journal.replica();
        if replica.is_ahead() {
            // Nobody could tell which of the entries to come are in it.
            return None;
        }
        let (mark, position, level) = (replica.mark(), replica.position(), replica.level());
        let (covers, contains) = replica.covers()?;
        let data_bytes = newest.as_ref().map_or(0, |newest| newest.len);
        if covers != contains && newest.is_some_and(|newest| newest.last.index >= covers.index) {
            // A long write is open since the last snapshot: a new one would let nothing be cut.
            return None;
        }
        let mut sink = RdbSink::new(RdbVersion::V80);
        // Whoever starts with it may have to evict keys at once.
        sink.access = Some((core.engine.config().eviction, core.now.unix_ms()));
        sink.writer
            .aux("valkey-ver", crate::COMPATIBLE_VALKEY_VERSION.as_bytes());
        sink.writer
            .aux("repl-offset", position.to_string().as_bytes());
        // First, so that a version that does not know it reads no further.
        sink.writer.aux(AUX_LEVEL, level.to_string().as_bytes());
        for (kind, text) in core.engine.catalog.iter() {
            sink.writer.definition(kind, text);
        }
        write_sizes(core, &mut sink.writer);
        let log_bytes = core.config.size("raft-log-max-bytes") as u64;
        let log_bytes = log_bytes.saturating_mul(SNAPSHOT_WAIT_LOGS);
        let more = log_bytes.max(data_bytes / SNAPSHOT_WAIT_PART);
        let id = core.engine.snapshot_begin(SlotFilter::All, Box::new(sink));
        self.running = Some(ShardSnapshot {
            id,
            begun_ms: core.now.mono_ms(),
            mark,
            position,
            settled: None,
            emptied: SlotSet::default(),
            finished: false,
            waits_upto: JournalPos(position.0.saturating_add(more)),
            pressure: Pressure::new(),
            held_since_ms: None,
            ready_bytes: 0,
        });
        self.settle_snapshot(core);
        Some(())
    }

    /// Notes the moment when everything that the running snapshot contains is committed.
    pub(crate) fn settle_snapshot(&mut self, core: &Core) {
        let Some(snapshot) = &mut self.running else {
            return;
        };
        if snapshot.settled.is_some() {
            return;
        }
        let Some(journal) = core.shard.journal.quorum() else {
            return;
        };
        let replica = journal.replica();
        if replica.is_settled(snapshot.mark)
            && let Some((covers, contains)) = replica.covers()
        {
            snapshot.settled = Some(Settled {
                covers,
                contains,
                slots: replica.slots().encode(),
                level: replica.level(),
                state: replica.state().clone(),
            });
        }
    }

    /// Whether so much of the shard's snapshot waits for its disk that clients have to.
    ///
    /// They go on after a while, until they have added as much again. The snapshot may have been
    /// given a huge value at once. Or the disk hangs: the log does without it for some time, and
    /// then another node leads. The snapshot is not given up for that: the log is cut behind it.
    pub(crate) fn is_shard_snapshot_behind(
        &mut self,
        core: &mut Core,
        following: &Following,
    ) -> bool {
        let (is_copy, now_ms) = (following.is_copy(core), core.now.mono_ms());
        let Some(snapshot) = &mut self.running else {
            return false;
        };
        let Some(sink) = core.engine.snapshot_sink(snapshot.id) else {
            return false;
        };
        let (pending, aside) = (sink.pending_bytes(), sink.aside_bytes());
        snapshot.ready_bytes = pending.saturating_sub(aside);
        if !snapshot.pressure.is_high(pending, aside, is_copy) {
            snapshot.held_since_ms = None;
            return false;
        }
        let since_ms = *snapshot.held_since_ms.get_or_insert(now_ms);
        let is_long = now_ms.saturating_sub(since_ms) >= CLIENTS_WAIT_MS;
        if is_long {
            snapshot.pressure.relent(pending);
        }
        !is_long
    }

    /// Whether the running snapshot can wait for others no longer.
    pub(crate) fn is_shard_snapshot_late(&self, core: &Core) -> bool {
        let (now_ms, position) = (core.now.mono_ms(), core.shard.journal.position());
        let is_late = |snapshot: &ShardSnapshot| {
            let taken_ms = now_ms.saturating_sub(snapshot.begun_ms);
            taken_ms > SNAPSHOT_WAIT_MS && position > snapshot.waits_upto && !snapshot.finished
        };
        self.running.as_ref().is_some_and(is_late)
    }

    /// Takes what the snapshot has given. With `may_step` it passes more keys first.
    pub(crate) fn step(&mut self, core: &mut Core, may_step: bool) -> SnapshotStep {
        let Some(snapshot) = &mut self.running else {
            return SnapshotStep::Aborted;
        };
        let id = snapshot.id;
        snapshot.pressure.on_taken();
        // A step gives keys to all snapshots that have not got them: also to those for targets of
        // migrations, which take them more slowly than a disk.
        let steps = may_step && !snapshot.finished && !is_full(&core.engine);
        if steps {
            match core.engine.snapshot_step(id, SNAPSHOT_STEP_KEYS) {
                SnapshotProgress::More => {}
                SnapshotProgress::Done => snapshot.finished = true,
                SnapshotProgress::Unknown => return SnapshotStep::Aborted,
            }
        }
        // What clients overwrite meanwhile may be much. It is taken little by little.
        let writer = shard_writer(&mut core.engine, id).filter(|it| it.ready_bytes() > 0);
        if let Some(writer) = writer {
            return SnapshotStep::Bytes(writer.take_part());
        }
        if !snapshot.finished {
            return match steps {
                true => SnapshotStep::Bytes(Vec::new()),
                false => SnapshotStep::Waits,
            };
        }
        let Some(settled) = snapshot.settled.take() else {
            return SnapshotStep::Waits;
        };
        let position = snapshot.position;
        let emptied = ranges_to_text(&snapshot.emptied.to_ranges());
        self.running = None;
        let sink = core
            .engine
            .snapshot_finish(id)
            .map(|sink| sink.into_any().downcast::<RdbSink>());
        let Some(Ok(mut sink)) = sink else {
            return SnapshotStep::Aborted;
        };
        sink.writer
            .aux(AUX_POSITION, position.to_string().as_bytes());
        sink.writer
            .aux(AUX_SLOTS, to_hex(&settled.slots).as_bytes());
        sink.writer.aux(AUX_EMPTIED, emptied.as_bytes());
        sink.writer
            .aux(AUX_LEVEL, settled.level.to_string().as_bytes());
        for (name, value) in settled.state.snapshot_fields() {
            sink.writer.aux(name, value.as_bytes());
        }
        if settled.contains != settled.covers {
            let index = settled.contains.index.to_string();
            sink.writer.aux(AUX_CONTAINS, index.as_bytes());
        }
        sink.writer.finish();
        SnapshotStep::Done(sink.writer.take(), settled.covers)
    }

    /// Whether a snapshot is under way, and its disk has taken most of what it has given.
    pub(crate) fn may_step(&self, core: &mut Core) -> bool {
        let Some(snapshot) = &self.running else {
            return false;
        };
        let writer = shard_writer(&mut core.engine, snapshot.id);
        writer.map_or(0, |writer| writer.ready_bytes()) <= SNAPSHOT_STEP_BYTES
    }

    /// Gives up the running snapshot.
    pub(crate) fn abort_shard_snapshot(&mut self, core: &mut Core) {
        if let Some(snapshot) = self.running.take() {
            core.engine.snapshot_abort(snapshot.id);
        }
    }
}
