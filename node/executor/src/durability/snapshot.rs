//! Incremental snapshots of a durable shard, paced by the disk that they are written to.

use super::damage::Damage;
use super::patch::PatchExports;
use super::replay_cost::{ReplayCost, load_time};
use crate::account::{Buffer, Charge};
use crate::core::Core;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::persistence;
use crate::persistence::pressure::{self, Pressure};
use crate::persistence::rdb::save::{is_full, write_sizes};
use holdfast_engine::repair::LOST_SEGMENT;
use holdfast_engine::tier::Handle;
use holdfast_engine::{Engine, Flags, SlotFilter, SnapshotId, SnapshotProgress};
use holdfast_ids::SlotSet;
use holdfast_raft_log::EntryId;
use holdfast_raft_log::batch_sizes::varied;
use holdfast_rdb::{ColdMode, RdbSink, RdbVersion, RdbWriter};
use holdfast_shard::apply;
use holdfast_shard::apply::AppliedRecord;
use holdfast_shard::entry::Level;
use holdfast_shard::fields::{
    AUX_CONTAINS, AUX_EMPTIED, AUX_LEVEL, AUX_LOST, AUX_POSITION, AUX_SLOTS, ranges_to_text, to_hex,
};
use holdfast_shard::state::ShardState;
use std::time::Duration;

/// Maximum number of keys visited in one snapshot step.
pub(crate) const SNAPSHOT_STEP_KEYS: usize = 256;

/// With cold values, a step is repeated for each this many bytes logged since the previous one, up
/// to the maximum. No segment is freed before the snapshot ends, so it must outpace the writes.
const LOGGED_BYTES_PER_REPEAT: u64 = 4 << 10;
const REPEATS_MAX: u64 = 32;

/// A step visits no keys while more output than this is waiting to be written.
const SNAPSHOT_STEP_BYTES: usize = 1 << 20;

/// Minimum time that the shard's Raft snapshot waits for slower snapshots before it aborts them.
///
/// All running snapshots share one scan of the keyspace. The Raft snapshot therefore keeps to the
/// pace of the slowest, such as a transfer to another server, whose keys would otherwise pile up in
/// memory. It cannot wait forever, because the log grows until it completes.
///
/// The slower snapshots are aborted once this time has passed and the log has grown beyond the
/// limits set by `SNAPSHOT_WAIT_LOGS` and `SNAPSHOT_WAIT_PART`.
const SNAPSHOT_WAIT_MS: u64 = 300_000;

/// Log growth during the snapshot, as a multiple of `raft-log-max-bytes`, above which slower
/// snapshots may be aborted.
const SNAPSHOT_WAIT_LOGS: u64 = 4;

/// Slower snapshots are aborted only if the log has also grown by more than the previous snapshot's
/// size divided by this value.
const SNAPSHOT_WAIT_PART: u64 = 2;

/// The user-facing reason for aborting slower snapshots.
pub(crate) const LOG_TOO_LONG: &str =
    "the shard's log has grown too large in the meantime (see raft-log-max-bytes)";

/// Maximum continuous time for which clients are paused because the disk cannot keep up with a
/// snapshot.
const CLIENTS_WAIT_MS: u64 = 2000;

/// A shard snapshot in progress.
#[derive(Debug)]
struct ShardSnapshot {
    id: SnapshotId,
    /// Start time, on the monotonic clock.
    begun_ms: u64,
    /// Identifies the writes executed before the snapshot started. The snapshot includes them, so
    /// it cannot be completed until they are all committed.
    mark: u64,
    position: JournalPos,
    settled: Option<Settled>,
    /// Slots whose keys were deleted after the snapshot started but before `settled` was set. The
    /// file still contains those keys, so it also lists these slots.
    emptied: SlotSet,
    finished: bool,
    /// Slower snapshots are not aborted in favor of this one until the log has grown past this
    /// position.
    waits_upto: JournalPos,
    /// The position at the last step.
    stepped_at: JournalPos,
    pressure: Pressure,
    /// When clients started waiting for the snapshot's disk, if they are waiting.
    held_since_ms: Option<u64>,
    /// Output ready to be written at the end of the last turn, in bytes.
    ready_bytes: usize,
}

/// The log's state at the moment when everything in a snapshot had been committed.
#[derive(Debug)]
struct Settled {
    /// The last entry up to which the log can be compacted once this snapshot exists.
    ///
    /// The next field, `contains`, is the last entry whose writes the snapshot includes. The two
    /// differ if a large write is still being logged in parts, because those parts must stay in the
    /// log. See [`holdfast_shard::unit`], point 3.
    covers: EntryId,
    contains: EntryId,
    slots: Vec<u8>,
    level: Level,
    state: ShardState,
    /// Covers the receipts in `state`.
    _charge: Charge,
}

/// The result of a snapshot step.
#[derive(Debug)]
pub enum SnapshotStep {
    /// The next bytes of the file. Empty if all visited keys had already been written.
    Bytes(Buffer),
    /// No output yet. The snapshot is waiting for slower snapshots or for its contents to be
    /// committed.
    Waits,
    /// The final bytes of the file, the last entry that it covers, and the segments that it uses.
    Done(Buffer, EntryId, Vec<Handle>),
    /// The snapshot cannot be completed, for this reason.
    Aborted(&'static str),
}

/// Returns the RDB writer of the shard snapshot.
fn shard_writer(engine: &mut Engine, id: SnapshotId) -> Option<&mut RdbWriter> {
    let sink = engine.snapshot_sink(id)?;
    let sink = sink.as_any_mut().downcast_mut::<RdbSink>();
    sink.map(|sink| &mut sink.writer)
}

fn accepted_replay(core: &Core) -> Duration {
    Duration::from_millis(core.config.size("raft-log-max-replay") as u64)
}

fn estimated_load(core: &Core) -> Duration {
    // Values that are also in a segment are not loaded.
    let cached = core.shard.journal.cached_bytes() + core.engine.tier_stats().cached_bytes;
    let data_bytes = core.host.used_memory().saturating_sub(cached);
    load_time(core.engine.stored_len(), data_bytes)
}

/// Returns the unused capacity for cold values, which shrinks as the log grows. Exporting such values
/// is slow, and another attempt would be no faster, so the log may borrow this space.
fn spare_tier_bytes(core: &Core) -> u64 {
    let store = core.tier.store().filter(|_| core.engine.has_cold());
    let stats = store.map(|it| it.stats());
    let spare = stats.and_then(|it| it.disk_capacity_bytes?.checked_sub(it.disk_bytes));
    spare.unwrap_or(0)
}

/// Manages the snapshots of a durable shard. At most one full snapshot runs at a time.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    running: Option<ShardSnapshot>,
    pub patches: PatchExports,
    pub damage: Damage,
    pub cost: ReplayCost,
}

impl Snapshots {
    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns how many times the disk writer has consumed output of the running snapshot.
    pub(crate) fn taken(&self) -> u64 {
        self.running.as_ref().map_or(0, |it| it.pressure.taken())
    }

    /// Returns the number of snapshot bytes waiting for the disk.
    pub(crate) fn waiting_bytes(&self) -> Option<usize> {
        self.running.as_ref().map(|it| it.ready_bytes)
    }

    /// Aborts the snapshot and all patches, because the data is about to be replaced or repaired.
    pub(crate) fn abort_all(&mut self, core: &mut Core) {
        self.abort_shard_snapshot(core);
        self.patches.abort_all(core);
        self.damage.cancel();
    }

    /// Estimates the time to reload the data from the last snapshot and the log.
    pub(crate) fn reload_time(&self, core: &Core) -> Duration {
        estimated_load(core) + self.cost.replay()
    }

    /// Returns whether the running snapshot must be written without pauses.
    pub(crate) fn is_urgent(&self, core: &Core) -> bool {
        pressure::is_urgent(core)
            || (self.cost).is_overdue(estimated_load(core), accepted_replay(core))
    }

    /// Asks the log for a snapshot if its entries would take too long to replay. Called
    /// periodically.
    pub(crate) fn request_if_replay_is_slow(&mut self, core: &Core) {
        let commands = core.table.entries().iter();
        let writes = commands.filter(|it| it.spec.flags.has(Flags::WRITE));
        let stats = writes.filter_map(|it| core.stats.of(it.id));
        self.cost.set_command_time(stats.map(|it| it.ns).sum());
        let now = Duration::from_millis(core.now.mono_ms());
        let accepted = accepted_replay(core);
        // A snapshot would slow down a slot migration, and be outdated when that ends.
        let migrates = core.shard.journal.slots().is_some_and(|slots| {
            !slots.exports().is_empty() || slots.stagings().values().any(|it| it.staged.is_none())
        });
        if migrates {
            self.cost.on_migration(now);
        }
        if self.running.is_none()
            && !accepted.is_zero()
            && core.shard.journal.is_whole()
            && self.cost.poll_snapshot(now, estimated_load(core), accepted)
            && let Some(group) = core.shard.journal.quorum().and_then(|it| it.group())
        {
            group.request_snapshot();
        }
    }

    /// Called when a log entry that changes slot state is applied. If it deleted the keys of some
    /// slots, records those slots in the running snapshot. This is only needed until all writes in
    /// the snapshot have committed, when the snapshot captures the slot state.
    pub(crate) fn note_record(&mut self, record: &AppliedRecord) {
        if let (Some(snapshot), Ok(applied)) = (&mut self.running, &record.outcome)
            && snapshot.settled.is_none()
            && let Some(slots) = apply::emptied(applied)
        {
            snapshot.emptied.insert_all(slots);
        }
    }

    /// Starts a snapshot. All effects so far must already be in the journal.
    pub(crate) fn begin(&mut self, core: &mut Core) -> Option<()> {
        if self.running.is_some() || !core.shard.journal.is_trusted() {
            return None;
        }
        let journal = core.shard.journal.quorum()?;
        let newest = journal.group().and_then(|group| group.latest_snapshot());
        let replica = journal.replica();
        if replica.is_ahead() {
            // Memory already holds the effects of entries after the last applied one. A snapshot
            // taken now could not record which of those entries it includes.
            return None;
        }
        let (mark, position, level) = (replica.mark(), replica.position(), replica.level());
        let (covers, contains) = replica.covers()?;
        let data_bytes = newest.as_ref().map_or(0, |it| it.len + it.attached_bytes());
        if covers != contains && newest.is_some_and(|newest| newest.last.index >= covers.index) {
            // A large write has been partly logged since before the last snapshot. The log cannot
            // be compacted past its first part, so a new snapshot would gain nothing.
            return None;
        }
        let mut sink = RdbSink::new(RdbVersion::V80);
        sink.is_for_disk = true;
        if level.max(core.finalized.level()) >= Level::SETTINGS {
            sink.cold = ColdMode::Locations;
        }
        // Include access statistics, since a node that loads the snapshot may have to evict keys
        // immediately.
        sink.access = Some((core.engine.config().eviction, core.now.unix_ms()));
        sink.writer
            .aux("valkey-ver", crate::COMPATIBLE_VALKEY_VERSION.as_bytes());
        sink.writer
            .aux("repl-offset", position.to_string().as_bytes());
        // Write the log format version before the data, so that a Holdfast version that does not
        // support it stops reading here.
        sink.writer.aux(AUX_LEVEL, level.to_string().as_bytes());
        sink.writer.preamble(Vec::new(), &core.engine.catalog);
        write_sizes(core, &mut sink.writer);
        let log_bytes = core.config.size("raft-log-max-bytes") as u64;
        let log_bytes = log_bytes.saturating_mul(SNAPSHOT_WAIT_LOGS);
        let more = log_bytes.max(data_bytes / SNAPSHOT_WAIT_PART);
        sink.writer.set_reserve(core.host.snapshot_reserve());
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
            stepped_at: core.shard.journal.position(),
            pressure: Pressure::new(core),
            held_since_ms: None,
            ready_bytes: 0,
        });
        self.cost.on_snapshot_begun();
        self.settle_snapshot(core);
        Some(())
    }

    /// Captures the log's state as soon as everything in the running snapshot is committed.
    pub(crate) fn settle_snapshot(&mut self, core: &Core) {
        self.patches.settle(core);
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
                _charge: (core.budget.buffers).charge(replica.state().receipts.memory_bytes()),
            });
        }
    }

    /// Returns whether clients must be paused because too much snapshot output is waiting for the
    /// disk.
    ///
    /// A pause lasts at most `CLIENTS_WAIT_MS`. Clients then run until they have added the same
    /// amount of output again.
    ///
    /// The pause is bounded because waiting longer may not help. The backlog may be a single huge
    /// value. Or the disk may hang, and some time passes before another node takes over for that
    /// reason.
    ///
    /// Aborting the snapshot is not an option, because log compaction depends on it.
    pub(crate) fn is_shard_snapshot_behind(&mut self, core: &mut Core) -> bool {
        let (is_copy, now_ms) = (core.role().is_copy(), core.now.mono_ms());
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

    /// Returns whether the running snapshot has waited too long for slower snapshots.
    pub(crate) fn is_shard_snapshot_late(&self, core: &Core) -> bool {
        let (now_ms, position) = (core.now.mono_ms(), core.shard.journal.position());
        let is_late = |snapshot: &ShardSnapshot| {
            let taken_ms = now_ms.saturating_sub(snapshot.begun_ms);
            taken_ms > SNAPSHOT_WAIT_MS
                && position > snapshot.waits_upto
                && !snapshot.finished
                && position.0 - snapshot.position.0 > spare_tier_bytes(core)
        };
        self.running.as_ref().is_some_and(is_late)
    }

    /// Takes the snapshot's next output. If `may_step` is set, visits more keys first.
    pub(crate) fn step(&mut self, core: &mut Core, may_step: bool) -> SnapshotStep {
        let Some(snapshot) = &mut self.running else {
            return SnapshotStep::Aborted("the dataset was replaced");
        };
        let id = snapshot.id;
        if core.engine.snapshot_sink(id).is_none() {
            return SnapshotStep::Aborted(core.engine.snapshot_failure(id));
        }
        if snapshot.settled.is_none() && !core.leads() {
            // The outcome may come only with the leader's snapshot, which needs this one's space.
            return SnapshotStep::Aborted("it has uncommitted writes of a former primary");
        }
        snapshot.pressure.on_taken();
        // All running snapshots share one scan of the keyspace, so a step also queues keys for the
        // others. Those for slot migrations drain more slowly than a disk, so do not step while
        // their buffers are full.
        let steps = may_step && !snapshot.finished && !is_full(core);
        if steps {
            let began_ns = core.observer.now_ns();
            let position = core.shard.journal.position();
            let before = std::mem::replace(&mut snapshot.stepped_at, position);
            let progress = visit_keys(core, id, position.0.saturating_sub(before.0));
            let took_ns = core.observer.now_ns().saturating_sub(began_ns);
            self.cost.on_snapshot_step(took_ns);
            match progress {
                SnapshotProgress::More => {}
                SnapshotProgress::Done => snapshot.finished = true,
                SnapshotProgress::Unknown => {
                    return SnapshotStep::Aborted(core.engine.snapshot_failure(id));
                }
            }
        }
        // When a client overwrites a key that has not been saved yet, the old value is added to the
        // output. That can be a lot of data, so take it in parts.
        let writer = shard_writer(&mut core.engine, id).filter(|it| it.ready_bytes() > 0);
        if let Some(writer) = writer {
            return SnapshotStep::Bytes(core.budget.buffers.adopt(writer.take_part()));
        }
        if !snapshot.finished {
            return match steps {
                true => SnapshotStep::Bytes(Buffer::default()),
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
            return SnapshotStep::Aborted(core.engine.snapshot_failure(id));
        };
        sink.writer
            .aux(AUX_POSITION, position.to_string().as_bytes());
        sink.writer
            .aux(AUX_SLOTS, to_hex(&settled.slots).as_bytes());
        sink.writer.aux(AUX_EMPTIED, emptied.as_bytes());
        sink.writer
            .aux(AUX_LEVEL, settled.level.to_string().as_bytes());
        if settled.contains != settled.covers {
            let index = settled.contains.index.to_string();
            sink.writer.aux(AUX_CONTAINS, index.as_bytes());
        }
        if (sink.writer.segments().iter()).any(|it| it.id() == LOST_SEGMENT) {
            sink.writer.aux(AUX_LOST, b"1");
            self.damage.has_saved_lost = true;
        }
        // Readers of the log get the file without its last fields, which have secrets.
        for (name, value) in settled.state.snapshot_fields() {
            sink.writer.aux(name, value.as_bytes());
        }
        sink.writer.finish();
        let segments = sink.writer.segments().to_vec();
        self.cost
            .on_snapshot_done(Duration::from_millis(core.now.mono_ms()));
        SnapshotStep::Done(
            core.budget.buffers.adopt(sink.writer.take()),
            settled.covers,
            segments,
        )
    }

    /// Returns whether a snapshot is running and most of its output so far has been written.
    pub(crate) fn may_step(&self, core: &mut Core) -> bool {
        (self.running.as_ref()).is_some_and(|it| has_output_room(core, it.id))
    }

    /// Aborts the running snapshot.
    pub(crate) fn abort_shard_snapshot(&mut self, core: &mut Core) {
        if let Some(snapshot) = self.running.take() {
            core.engine.snapshot_abort(snapshot.id);
        }
    }
}

fn has_output_room(core: &mut Core, id: SnapshotId) -> bool {
    let writer = shard_writer(&mut core.engine, id);
    writer.map_or(0, |writer| writer.ready_bytes()) <= SNAPSHOT_STEP_BYTES
}

/// Visits one step's keys, given the growth of the log since the previous step.
fn visit_keys(core: &mut Core, id: SnapshotId, logged_bytes: u64) -> SnapshotProgress {
    let mut repeats = match core.engine.has_cold() {
        true => (logged_bytes / LOGGED_BYTES_PER_REPEAT).min(REPEATS_MAX),
        false => 0,
    };
    loop {
        let progress = core.engine.snapshot_step(id, varied(SNAPSHOT_STEP_KEYS, 1));
        let has_more = matches!(progress, SnapshotProgress::More);
        if repeats == 0 || !has_more || is_full(core) || !has_output_room(core, id) {
            return progress;
        }
        repeats -= 1;
    }
}

/// Starts a point-in-time snapshot of the whole shard. Returns `None` if no entry has ever been
/// applied or a snapshot is already running.
pub(crate) fn begin_shard_snapshot(ex: &mut Executor) -> Option<()> {
    ex.core.expect_flushed();
    ex.snapshot.begin(&mut ex.core)
}

/// Advances the running shard snapshot by one step, once the previous step's output is on disk.
pub(crate) fn step_shard_snapshot(ex: &mut Executor) -> SnapshotStep {
    // Slower snapshots are aborted only if they are what holds this one up. If `may_step` is
    // false, this snapshot is waiting for its own disk writes, so aborting the others would not
    // help.
    let may_step = ex.snapshot.may_step(&mut ex.core);
    if may_step && is_full(&ex.core) && ex.snapshot.is_shard_snapshot_late(&ex.core) {
        persistence::abort_slower_snapshots(ex, LOG_TOO_LONG);
    }
    ex.snapshot.step(&mut ex.core, may_step)
}
