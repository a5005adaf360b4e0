//! The executor's side of slot migrations.
//!
//! The executor's role in a job is passive: it feeds the outgoing streams at the end of each turn,
//! executes commands from incoming links, and pauses writes to slots. It reports events to the
//! control thread in the order in which they occur.

use super::imports::Import;
use super::plain::{PlainImports, moves_plainly};
use super::stream::{KeyForm, KeySink, Stream, tap_from};
use crate::connection::{Close, ConnId, Connection};
use crate::core::Core;
use crate::core::control::DeferredToken;
use crate::persist::save::{is_full, keys_allowed_since};
use crate::sinks::{Piece, Sink, SinkContext};
use crate::upstream::Following;
use holdfast_engine::{Engine, SlotFilter, SnapshotId, SnapshotProgress, key_slot};
use holdfast_ids::{JobId, NodeId, SlotRanges, SlotSet};
use holdfast_slot_migration::{
    Applied, ImportNotice, LinkMessage, ShardSlots, SlotError, SlotRecord,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::mpsc;

/// A migration event that the executor reports to the control thread.
#[derive(Debug)]
pub enum ExecEvent {
    /// This node has started serving its shard, with this leadership number and these applied
    /// slots. `None` means that it has stopped.
    Leadership(Option<(u64, Box<ShardSlots>)>),
    /// A slot record was applied while this node is serving.
    Record(SlotRecord),
    /// The source sent a message on its link, after the given number of executed data bytes.
    Message(JobId, LinkMessage, u64),
    /// The given number of the link's data bytes are executed and committed. Reported at least once
    /// per second while data arrives.
    Executed(JobId, u64),
    /// A data command from the link failed.
    DataError(JobId, String),
    /// An incoming link was closed.
    LinkClosed(JobId),
    /// The snapshot of an export was aborted for the given reason.
    ExportEnded(JobId, &'static str),
    /// A database was flushed.
    Flushed,
    /// Under `durability async`: this node's primary or a loaded file reported an import.
    Notice(ImportNotice),
    /// Under `durability async`: a full sync replaces the data, so all known imports are obsolete.
    Resynced,
}

/// Sends events to the control thread.
pub type Events = Box<dyn Fn(ExecEvent) + Send>;

/// Parses `CLUSTER SYNCSLOTS …`.
pub fn message(argv: &[&[u8]]) -> Option<LinkMessage> {
    match argv {
        [cluster, syncslots, rest @ ..]
            if cluster.eq_ignore_ascii_case(b"cluster")
                && syncslots.eq_ignore_ascii_case(b"syncslots") =>
        {
            LinkMessage::parse(rest)
        }
        _ => None,
    }
}

/// Progress of one export, shared between the executor and the control thread.
#[derive(Debug, Default)]
pub struct Flow {
    /// Bytes written to the stream.
    pub streamed: AtomicU64,
    /// Bytes that the target has executed.
    pub executed: AtomicU64,
    /// Whether the stream has ended.
    pub ended: AtomicBool,
}

struct Export {
    /// The link's entry in `CLIENT LIST`.
    link: Box<Connection>,
    slots: SlotSet,
    stream: Stream,
    form: KeyForm,
    /// The catalog's change count when definitions were last written to the stream.
    offered: Option<u64>,
    snapshot: Option<SnapshotId>,
    /// Monotonic start time.
    begun_us: u64,
    /// The number of client commands executed as of the last step.
    commands_seen: u64,
    out: mpsc::UnboundedSender<Vec<u8>>,
    flow: Arc<Flow>,
    /// Whether writes are paused and the stream is closed to further data.
    ended: bool,
    /// Whether a database was flushed since the export began, so that the target's data differs
    /// from ours.
    flushed: bool,
}

impl Export {
    /// Writes the definitions to the stream, unless it already has the current ones.
    fn offer_definitions(&mut self, engine: &Engine) {
        let changes = Some(engine.catalog.changes());
        if self.form == KeyForm::Chunks && !self.ended && self.offered != changes {
            self.offered = changes;
            self.stream.definitions(engine);
        }
    }

    /// Sends the buffered data and returns its length.
    fn send(&self) -> u64 {
        let mut bytes = self.stream.take();
        let len = bytes.len() as u64;
        self.flow
            .streamed
            .store(self.stream.position(), Ordering::Relaxed);
        if !bytes.is_empty() {
            // Many buffers may be queued and only their length is accounted for, so drop spare
            // capacity.
            bytes.shrink_to_fit();
            // If the link is closed, its own task has already reported that.
            let _ = self.out.send(bytes);
        }
        len
    }
}

/// Slots that were handed off, but that their new owner is not yet known to serve.
struct Leaving {
    slots: SlotRanges,
    since_ms: u64,
    /// Whether the wait has timed out. Clients are then told that the slots are not served.
    late: bool,
}

/// Why writes to slots are paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PauseId {
    /// A migration job is about to hand off its slots.
    Job(JobId),
    /// `MIGRATE` is sending keys.
    Command(DeferredToken),
    /// The shard is being dissolved together with this node.
    End,
    /// A leadership transfer is in progress.
    HandOver,
}

/// Why a shard cannot be dissolved together with its last data node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardStillNeeded {
    HasKeys,
    HasSlots,
    /// Slots are being migrated to or from the shard.
    Moves,
    /// The shard has handed off these slots, and their target has not adopted them yet.
    HandsOff(SlotRanges),
}

/// The progress of an export's snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExportStep {
    pub keys: u64,
    pub done: bool,
    /// Whether the next key must wait, because too much data is queued for a disk or a link, or
    /// because of `rdb-key-save-delay` (for tests).
    pub waits: bool,
}

/// Statistics of [`ExecMigrations`] for monitoring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MigrationStats {
    /// Number of jobs that are exporting slots.
    pub exports: usize,
    /// Number of links that are importing slots.
    pub imports: usize,
    /// Number of slots whose writes are paused.
    pub paused_slots: usize,
    /// Number of slots that were handed off, but that their new owner is not yet known to serve.
    pub leaving_slots: usize,
    /// Exported bytes that targets have not executed yet.
    pub bytes_underway: u64,
    /// Imported bytes that this node has executed.
    pub bytes_executed: u64,
}

/// The executor's state for migrations.
#[derive(Default)]
pub struct ExecMigrations {
    events: Option<Events>,
    /// The term in which this node serves.
    pub(super) leadership: Option<u64>,
    /// Number of leaderships reported to the control thread. A term may have several, because a
    /// leadership transfer can fail.
    leaderships: u64,
    /// Export jobs that began in this leadership and are still undecided.
    begun: BTreeSet<JobId>,
    exports: BTreeMap<JobId, Export>,
    pub(super) imports: BTreeMap<ConnId, Import>,
    paused: BTreeMap<PauseId, SlotRanges>,
    /// Number of connections that `MIGRATE` has cached.
    sockets: usize,
    /// Slots that were handed off but are not yet known to be adopted. Commands for them wait for a
    /// limited time.
    leaving: BTreeMap<JobId, Leaving>,
    /// Adopted hand-offs that the cluster bus may not know of yet, oldest first.
    gone: VecDeque<(SlotRanges, NodeId)>,
    /// The database selected by the effects of earlier turns. Maintained while there are exports.
    tapped_db: u16,
    /// Number of bytes of the unjournaled effects that are imported data.
    pub(super) moved_bytes: usize,
    /// Imports under `durability async`.
    pub(super) plain: PlainImports,
}

const STAGING: &str = "TRYAGAIN Slots that are being migrated to this shard would also be emptied";
const ASIDE: &str = "ERR Quarantined keys would also be deleted. See CLUSTER GETHELDSLOTS";

/// Maximum number of hand-offs remembered until the cluster bus has propagated them.
const GONE_MAX: usize = 64;
/// Number of keys that the engine visits between checks of the limits below.
const STEP_KEYS: usize = 64;
/// A snapshot step ends once it has buffered this many bytes.
const STEP_BYTES: usize = 256 * 1024;
/// CPU time limit of a snapshot step. Steps should not be too short, because each costs a message
/// round trip that wakes two threads.
const STEP_US: u64 = 300;
/// CPU time limit of a snapshot step while clients are active.
const STEP_US_BUSY: u64 = 75;

impl ExecMigrations {
    /// Sets the destination of events. Their number is bounded by their causes: committed records,
    /// leadership changes, and for each link one progress report per turn plus the messages of its
    /// source, which waits for replies.
    pub fn connect(&mut self, events: Events) {
        self.events = Some(events);
        self.leadership = None;
    }

    /// Returns the current migration statistics.
    pub fn figures(&self) -> MigrationStats {
        let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
        let flows = || self.exports.values().map(|e| &e.flow);
        let streamed: u64 = flows().map(|f| load(&f.streamed)).sum();
        let executed: u64 = flows().map(|f| load(&f.executed)).sum();
        MigrationStats {
            exports: self.exports.len(),
            imports: self.imports.len(),
            paused_slots: self.paused.values().map(SlotRanges::len).sum(),
            leaving_slots: self.leaving.values().map(|it| it.slots.len()).sum(),
            bytes_underway: streamed.saturating_sub(executed),
            bytes_executed: self.imports.values().map(|i| i.executed).sum(),
        }
    }

    /// Returns the links to targets as entries for the client list.
    pub(crate) fn links(&self) -> impl Iterator<Item = &Connection> {
        self.exports.values().map(|export| &*export.link)
    }

    pub(crate) fn tell(&self, event: ExecEvent) {
        if let Some(events) = &self.events {
            events(event);
        }
    }

    /// Whether a command for this handed-off slot must wait until the new owner is ready.
    pub fn is_leaving(&self, slot: u16) -> bool {
        let waits = |it: &Leaving| !it.late && it.slots.contains(slot);
        self.leaving.values().any(waits)
    }

    /// Times out hand-offs that have waited `limit_ms` for their new owner. Returns whether any
    /// timed out.
    pub(crate) fn expire_leaving(&mut self, now_ms: u64, limit_ms: u64) -> bool {
        let mut any = false;
        for it in self.leaving.values_mut().filter(|it| !it.late) {
            it.late = now_ms.saturating_sub(it.since_ms) >= limit_ms;
            any |= it.late;
        }
        any
    }

    /// Returns the slot's new owner, if this shard has recently handed it off.
    pub fn gone_to(&self, slot: u16) -> Option<NodeId> {
        self.gone
            .iter()
            .rev()
            .find(|(slots, _)| slots.contains(slot))
            .map(|(_, node)| *node)
    }

    /// Whether a destination for events is set.
    pub(crate) fn is_connected(&self) -> bool {
        self.events.is_some()
    }

    /// Returns the term in which this node serves.
    pub(crate) fn leadership(&self) -> Option<u64> {
        self.leadership
    }

    /// Returns the imports under `durability async`.
    pub(crate) fn plain(&self) -> &PlainImports {
        &self.plain
    }

    /// Returns the number of connections that `MIGRATE` has cached.
    pub(crate) fn sockets(&self) -> usize {
        self.sockets
    }

    pub(crate) fn set_sockets(&mut self, sockets: usize) {
        self.sockets = sockets;
    }

    /// Returns the term and slots if this node serves and may migrate slots. A shard that is being
    /// dissolved or replicates from a primary may not.
    pub(crate) fn serving_slots(
        &self,
        core: &Core,
        following: &Following,
    ) -> Option<(u64, ShardSlots)> {
        if self.is_paused_for(PauseId::End) || following.has_primary() {
            return None;
        }
        Some((
            core.shard.journal.serving()?,
            core.shard.journal.slots()?.clone(),
        ))
    }

    /// Records the term and slots with which this node now serves, or `None` if it does not.
    pub(crate) fn begin_leadership(&mut self, core: &Core, now: Option<(u64, ShardSlots)>) {
        self.leadership = now.as_ref().map(|(leadership, _)| *leadership);
        if let Some((_, slots)) = now {
            let leaving = slots.handed_off().iter();
            let leaving = leaving.map(|(job, h)| (*job, leaving_now(core, &h.slots)));
            self.leaving = leaving.collect();
            self.leaderships += 1;
            let told = Some((self.leaderships, Box::new(slots)));
            self.tell(ExecEvent::Leadership(told));
        }
    }

    /// Whether the control thread's view of the shard's slots is complete. `leadership` is the
    /// latest leadership number that it has seen.
    ///
    /// If it has yet to see a later leadership, another node may have led the shard in between.
    pub(crate) fn speaks_for(&self, core: &Core, leadership: Option<u64>) -> bool {
        self.serves_in(leadership) && core.shard.journal.lease_valid()
    }

    /// Whether `leadership`, the latest that the control thread has seen, is the current one.
    ///
    /// The control thread must not propose records in any other. When it learns of a new
    /// leadership, it drops its jobs and resumes those that were in the log at that point. A job
    /// begun in between would never be ended, and its slots could not move until the next leader
    /// change.
    pub(crate) fn serves_in(&self, leadership: Option<u64>) -> bool {
        self.leadership.is_some() && leadership == Some(self.leaderships)
    }

    /// Ends all exports, imports and pauses.
    pub(crate) fn drop_jobs(&mut self, core: &mut Core) {
        let jobs: Vec<JobId> = self.exports.keys().copied().collect();
        for job in jobs {
            self.end_export(core, job);
        }
        let links: Vec<ConnId> = self.imports.keys().copied().collect();
        self.imports.clear();
        for conn in links {
            core.close_client(conn, Close::Now);
        }
        // The dissolution of a shard continues across leadership changes.
        self.paused.retain(|id, _| *id == PauseId::End);
        self.leaving.clear();
        self.begun.clear();
    }

    /// Handles an applied slot record. Returns whether it ended an export.
    pub(crate) fn note_record(
        &mut self,
        core: &mut Core,
        record: &SlotRecord,
        outcome: &Result<Applied, SlotError>,
    ) -> bool {
        if self.leadership.is_none() {
            return false;
        }
        let mut has_ended = false;
        match outcome {
            Ok(Applied::Exported(job)) => {
                self.begun.insert(*job);
            }
            Ok(Applied::ExportAborted(job, _)) => {
                self.begun.remove(job);
            }
            Ok(Applied::HandedOff(job, handed_off)) => {
                self.begun.remove(job);
                has_ended = self.end_export(core, *job);
                let leaving = leaving_now(core, &handed_off.slots);
                self.leaving.insert(*job, leaving);
                self.paused.remove(&PauseId::Job(*job));
                self.note_pauses(core);
            }
            Ok(Applied::Forgotten(job, _)) => {
                self.leaving.remove(job);
            }
            Ok(Applied::Adopted(_, slots) | Applied::Assigned(slots)) => {
                self.gone
                    .retain(|(gone, _)| gone.first_common(slots).is_none());
                let back = |gone: &SlotRanges| gone.first_common(slots).is_some();
                self.leaving.retain(|_, gone| !back(&gone.slots));
            }
            _ => {}
        }
        self.tell(ExecEvent::Record(record.clone()));
        has_ended
    }

    /// Whether slots may move to or from this node.
    pub(crate) fn may_move(&self, core: &Core) -> bool {
        self.leadership.is_some() || moves_plainly(core)
    }

    /// Starts a job's snapshot and the forwarding of effects to its stream. Returns the number of
    /// keys to export.
    #[allow(clippy::too_many_arguments, reason = "the parts of a job")]
    pub(crate) fn begin_export(
        &mut self,
        core: &mut Core,
        job: JobId,
        slots: &SlotRanges,
        form: KeyForm,
        link: Box<Connection>,
        out: mpsc::UnboundedSender<Vec<u8>>,
        flow: Arc<Flow>,
    ) -> u64 {
        let keys: usize = slots.iter().map(|slot| core.engine.slot_count(slot)).sum();
        let stream = Stream::default();
        let set = slots.to_set();
        let filter = SlotFilter::Only(set.clone());
        let sink = Box::new(KeySink::new(stream.clone(), form, flow.clone()));
        let snapshot = Some(core.engine.snapshot_begin(filter, sink));
        let export = Export {
            link,
            slots: set,
            stream,
            form,
            offered: None,
            snapshot,
            begun_us: core.now.mono_us,
            commands_seen: core.stats.commands,
            out,
            flow,
            ended: false,
            flushed: false,
        };
        self.exports.insert(job, export);
        self.tapped_db = core.fx.selected_db().unwrap_or(0);
        keys as u64
    }

    /// Runs one step of a job's snapshot. Returns `None` if the job is unknown or its snapshot was
    /// aborted.
    pub(crate) fn export_step(&mut self, core: &mut Core, job: JobId) -> Option<ExportStep> {
        let begun_us = self.exports.get(&job)?.begun_us;
        let allowed = keys_allowed_since(core, begun_us);
        // A step also feeds its keys to all other snapshots that need them, so check all their
        // buffers.
        let is_behind = is_full(&core.engine);
        let export = self.exports.get_mut(&job)?;
        let mut done = export.snapshot.is_none();
        let waits = !done && (is_behind || export.stream.keys() >= allowed);
        let step_keys = if allowed == u64::MAX { STEP_KEYS } else { 1 };
        let is_busy = export.commands_seen != core.stats.commands;
        export.commands_seen = core.stats.commands;
        if let Some(id) = export.snapshot.filter(|_| !waits) {
            let step_us = if is_busy { STEP_US_BUSY } else { STEP_US };
            let until_us = core.host.thread_cpu_us() + step_us;
            loop {
                let before = export.stream.keys();
                match core.engine.snapshot_step(id, step_keys) {
                    SnapshotProgress::More => {}
                    SnapshotProgress::Done => {
                        core.engine.snapshot_finish(id);
                        export.snapshot = None;
                        export.offer_definitions(&core.engine);
                        done = true;
                    }
                    SnapshotProgress::Unknown => {
                        self.abort_unfinished_exports(core, "the dataset was replaced");
                        return None;
                    }
                }
                // Steps without keys are cheap but not free, so yield to clients after one.
                let has_keys = export.stream.keys() > before;
                if done || step_keys == 1 || !has_keys {
                    break;
                }
                let is_full = export.stream.gathered() >= STEP_BYTES;
                if is_full || core.host.thread_cpu_us() >= until_us {
                    break;
                }
            }
        }
        core.stats.slots_out += export.send();
        Some(ExportStep {
            keys: export.stream.keys(),
            done,
            waits,
        })
    }

    pub(crate) fn has_export(&self, job: JobId) -> bool {
        self.exports.contains_key(&job)
    }

    /// Ends a job's snapshot and stream. Returns whether the export existed.
    pub(crate) fn end_export(&mut self, core: &mut Core, job: JobId) -> bool {
        let Some(export) = self.exports.remove(&job) else {
            return false;
        };
        export.flow.ended.store(true, Ordering::Relaxed);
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
            self.tell(ExecEvent::ExportEnded(job, why));
        }
        !jobs.is_empty()
    }

    /// Whether slots are being migrated to or from this node.
    pub(crate) fn migrates(&self) -> bool {
        !self.exports.is_empty() || !self.imports.is_empty()
    }

    /// Whether this node is exporting slots. If so, each turn's effects are sent to the targets at
    /// the end of the turn.
    pub(crate) fn exports_slots(&self) -> bool {
        !self.exports.is_empty()
    }

    /// Whether the unjournaled effects consist only of imported data.
    pub(crate) fn has_only_moved_data(&self, core: &Core) -> bool {
        self.moved_bytes > 0 && self.moved_bytes == core.fx.len()
    }

    pub(crate) fn add_pause(&mut self, id: PauseId, slots: &SlotRanges) {
        self.paused.insert(id, slots.clone());
    }

    /// Closes a job's stream to further data and returns its final position.
    pub(crate) fn seal(&mut self, core: &mut Core, job: JobId) -> u64 {
        let Some(export) = self.exports.get_mut(&job) else {
            return 0;
        };
        // From now on changes to definitions are paused, like all writes without a slot.
        export.offer_definitions(&core.engine);
        export.ended = true;
        core.stats.slots_out += export.send();
        export.stream.position()
    }

    /// Whether any of the keys is in a slot whose export stream is closed, so that a local change
    /// would not reach the new owner.
    pub(crate) fn are_sealed(&self, core: &Core, keys: &[Vec<u8>]) -> bool {
        keys.iter().any(|key| {
            let slot = key_slot(key);
            let mut exports = self.exports.values().filter(|export| export.ended);
            exports.any(|export| export.slots.contains(slot))
                || self.leaving.values().any(|left| left.slots.contains(slot))
                // The slot may have come back under another leader, or be coming back by manual
                // migration.
                || self.gone_to(slot).is_some()
                    && !core.shard.journal.slots().is_some_and(|slots| {
                        slots.owns(slot) || slots.importing(slot).is_some()
                    })
        })
    }

    /// Whether writes to any of the keys are paused for a reason other than this command.
    pub(crate) fn are_paused_by_others(&self, token: DeferredToken, keys: &[Vec<u8>]) -> bool {
        let pauses = |(id, slots): (&PauseId, &SlotRanges)| {
            *id != PauseId::Command(token) && keys.iter().any(|key| slots.contains(key_slot(key)))
        };
        self.paused.iter().any(pauses)
    }

    /// Whether writes are paused for this reason.
    pub(crate) fn is_paused_for(&self, id: PauseId) -> bool {
        self.paused.contains_key(&id)
    }

    /// Whether writes are paused for the hand-off of a job.
    pub(super) fn is_paused_for_jobs(&self) -> bool {
        let mut reasons = self.paused.keys();
        reasons.any(|id| matches!(id, PauseId::Job(_)))
    }

    /// Removes a pause and returns whether it existed.
    pub(crate) fn remove_pause(&mut self, id: PauseId) -> bool {
        self.paused.remove(&id).is_some()
    }

    pub(crate) fn note_pauses(&self, core: &mut Core) {
        let mut all = SlotSet::new();
        for slots in self.paused.values() {
            all.insert_all(slots);
        }
        core.shard.served.pause(all);
    }

    /// Proposes a slot record that concerns only this shard. All earlier effects must already be in
    /// the journal.
    pub(crate) fn propose_slots(
        &mut self,
        core: &mut Core,
        following: &Following,
        record: SlotRecord,
    ) -> bool {
        // A shard that replicates from a primary must not import slots, because staging deletes
        // keys, possibly more than once.
        if self.is_paused_for(PauseId::End) || following.has_primary() {
            return false;
        }
        let flushed = |job: &JobId| {
            let mut imports = self.imports.values();
            imports.any(|import| import.job == *job && import.flushed)
        };
        let record = match record {
            // The control thread has not yet learned of the flush.
            SlotRecord::Staged { job, .. } if flushed(&job) => SlotRecord::Abort { job },
            record => record,
        };
        match record {
            // No data from the link may follow these records. See the rules of the `slot-migration`
            // crate.
            SlotRecord::Abort { job } | SlotRecord::Staged { job, .. } => {
                for import in self.imports.values_mut().filter(|i| i.job == job) {
                    import.closed = true;
                }
            }
            // A hand-off requires that writes are paused and that the target's data matches ours. A
            // job from an earlier leadership is refused: the control thread resumes writes when it
            // learns that the leadership ended, and writes after the hand-off would be lost.
            SlotRecord::HandOff { job } => {
                let paused = self.is_paused_for(PauseId::Job(job));
                if !paused
                    || !self.begun.contains(&job)
                    || self.exports.get(&job).is_some_and(|export| export.flushed)
                {
                    return false;
                }
            }
            _ => {}
        }
        core.shard.journal.propose_slots(record)
    }

    /// Returns the error text if flushing is refused because it would delete hidden keys, which may
    /// be the only copies of acknowledged writes.
    pub(crate) fn flush_refusal(&self, core: &Core) -> Option<&'static str> {
        let aside = |slots: &ShardSlots| !slots.aside().is_empty();
        if core.shard.served.is_outranked() || core.shard.journal.slots().is_some_and(aside) {
            return Some(ASIDE);
        }
        let in_doubt = self.has_staging_in_doubt(core) || self.plain.has_complete();
        in_doubt.then_some(STAGING)
    }

    /// Whether an import is fully staged and its outcome is still unknown.
    fn has_staging_in_doubt(&self, core: &Core) -> bool {
        let closed = |job: &JobId| self.imports.values().any(|i| i.job == *job && i.closed);
        core.shard.journal.slots().is_some_and(|slots| {
            let mut stagings = slots.stagings().iter();
            stagings.any(|(job, staging)| staging.staged.is_some() || closed(job))
        })
    }

    /// Records that the target of a handed-off job is ready. Returns whether the slots were waiting
    /// for it.
    pub(crate) fn release(&mut self, job: JobId, target: NodeId) -> bool {
        let Some(left) = self.leaving.remove(&job) else {
            return false;
        };
        self.gone.push_back((left.slots, target));
        if self.gone.len() > GONE_MAX {
            self.gone.pop_front();
        }

        true
    }

    /// Whether all keys of this node are in these slots.
    pub(crate) fn has_no_other_keys(&self, core: &Core, slots: &[u16]) -> bool {
        let in_slots: u64 = slots.iter().map(|slot| core.keys_in_slot(*slot)).sum();
        // Include databases that only this node's primary had configured.
        let databases = (0..=u16::MAX).take(core.engine.databases_len());
        let all = databases.map(|db| core.engine.dbsize(db) as u64);
        // `keys_in_slot` does not count keys that are being imported.
        !self.migrates() && self.plain.iter().next().is_none() && in_slots == all.sum::<u64>()
    }
}

impl Sink for ExecMigrations {
    /// Does nothing: an export ends only with its job, as decided by the log.
    fn on_break(&mut self, _: &mut SinkContext<'_>) {}

    fn take(&mut self, piece: &mut Piece<'_>, around: &mut SinkContext<'_>) {
        if piece.stream.is_empty() {
            return;
        }
        self.moved_bytes = 0;
        if self.exports.is_empty() && self.imports.is_empty() {
            return;
        }
        let exports = self.exports.values().filter(|export| !export.ended);
        let streams: Vec<(&SlotSet, &Stream)> = exports
            .map(|export| (&export.slots, &export.stream))
            .collect();
        let mut db = self.tapped_db;
        let seen = tap_from(&mut db, piece.stream, &streams, around.table);
        self.tapped_db = db;
        for export in self.exports.values_mut() {
            export.flushed |= seen.flushed;
            around.stats.slots_out += export.send();
        }
        for import in self.imports.values_mut() {
            import.flushed |= seen.flushed;
        }
        if seen.flushed {
            self.tell(ExecEvent::Flushed);
        }
    }
}

/// Checks whether the shard may be dissolved.
///
/// # Errors
/// Returns the reason why the shard is still needed.
pub(crate) fn may_end_shard(core: &Core, with_slots: bool) -> Result<(), ShardStillNeeded> {
    if !core.is_known_empty() {
        return Err(ShardStillNeeded::HasKeys);
    }
    // A pending record may be about to give the shard slots.
    let records = core
        .shard
        .journal
        .quorum()
        .map(|it| it.replica().pending_records());
    if records.is_some_and(|records| !records.is_empty()) {
        return Err(ShardStillNeeded::Moves);
    }
    if let Some(slots) = core.shard.journal.slots() {
        if !with_slots && !slots.owned().is_empty() {
            return Err(ShardStillNeeded::HasSlots);
        }
        // A source deletes its keys as soon as this shard has the slots.
        let moves = [
            slots.stagings().is_empty(),
            slots.claims().is_empty(),
            slots.exports().is_empty(),
        ];
        if moves.contains(&false) {
            return Err(ShardStillNeeded::Moves);
        }
        // Only this shard's log can confirm the hand-off to the target.
        let mut given = slots.handed_off().values().map(|job| &job.slots);
        if let Some(slots) = given.find(|slots| !slots.is_empty()) {
            return Err(ShardStillNeeded::HandsOff(slots.clone()));
        }
    }
    Ok(())
}

fn leaving_now(core: &Core, slots: &SlotRanges) -> Leaving {
    Leaving {
        slots: slots.clone(),
        since_ms: core.now.mono_ms(),
        late: false,
    }
}

/// Returns whether any of the keys is in a slot that belongs to another shard and is not being
/// imported manually.
pub(crate) fn have_moved(core: &Core, keys: &[Vec<u8>]) -> bool {
    let Some(routing) = &core.shard.routing else {
        return false;
    };
    let has_moved = |slot| match core.shard.journal.slots() {
        Some(slots) => !slots.owns(slot) && slots.importing(slot).is_none(),
        None => routing.is_elsewhere(slot) && !routing.importing.contains_key(&slot),
    };
    keys.iter().any(|key| has_moved(key_slot(key)))
}

/// Returns whether this shard must not delete a slot's keys, because they are being imported, are
/// quarantined, or are about to be quarantined.
pub(crate) fn keeps_aside(core: &Core, slot: u16) -> bool {
    let is_hidden = |slots: &ShardSlots| slots.hidden().contains(slot);
    core.shard.journal.slots().is_some_and(is_hidden) || core.shard.served.may_be_outranked(slot)
}
