//! The state of migrations on the executor. Its part of a job is small and passive: streams that it feeds at the end of
//! each turn, links whose commands it executes, slots whose writes wait. What happens is told to the control thread
//! in the order in which it happened.

use super::imports::Import;
use super::plain::{PlainImports, moves_plainly};
use super::stream::{KeyForm, KeySink, Stream, tap_from};
use crate::connection::{Close, ConnId, Connection};
use crate::core::Core;
use crate::core::control::DeferredToken;
use crate::following::Following;
use crate::persist::save::{is_full, keys_allowed_since};
use crate::sinks::{Around, Piece, Sink};
use holdfast_engine::{Engine, SlotFilter, SnapshotId, SnapshotProgress, key_slot};
use holdfast_ids::{JobId, NodeId, SlotRanges, SlotSet};
use holdfast_slot_migration::{
    Applied, ImportNotice, LinkMessage, ShardSlots, SlotError, SlotRecord,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::mpsc;

/// What the executor tells the control thread.
#[derive(Debug)]
pub enum ExecEvent {
    /// This node serves its shard from now on, in the leadership of this number and with these slots
    /// applied; or it no longer does.
    Leadership(Option<(u64, Box<ShardSlots>)>),
    /// A slot record was applied while this node serves.
    Record(SlotRecord),
    /// A source said something on its link, behind so many executed bytes of data.
    Message(JobId, LinkMessage, u64),
    /// So many bytes of the link's data are executed, and committed. Told once a second at least
    /// while more of it comes.
    Executed(JobId, u64),
    /// A command of the link's data could not be executed.
    DataError(JobId, String),
    /// A link to this node is gone.
    LinkClosed(JobId),
    /// The snapshot of a job from this node was given up, for this reason.
    ExportEnded(JobId, &'static str),
    /// A database was emptied.
    Flushed,
    /// Under `durability async`: the primary of this node, or a file, tells of an import.
    Notice(ImportNotice),
    /// Under `durability async`: the data are replaced by the primary's, and what was known of imports is
    /// old.
    Resynced,
}

/// Takes events to the control thread.
pub type Events = Box<dyn Fn(ExecEvent) + Send>;

/// Reads `CLUSTER SYNCSLOTS …`.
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

/// Figures that the executor and the control thread share about one job of a source.
#[derive(Debug, Default)]
pub struct Flow {
    /// Bytes put into the stream.
    pub streamed: AtomicU64,
    /// Bytes that the target has executed.
    pub executed: AtomicU64,
    /// The stream is over.
    pub ended: AtomicBool,
}

struct Export {
    /// Its link, as `CLIENT LIST` has it.
    link: Box<Connection>,
    slots: SlotSet,
    stream: Stream,
    form: KeyForm,
    /// The count of the catalog's changes when definitions were put into the stream.
    offered: Option<u64>,
    snapshot: Option<SnapshotId>,
    /// When it began, by the monotonic clock.
    begun_us: u64,
    /// Commands of clients that had been executed at the last step.
    commands_seen: u64,
    out: mpsc::UnboundedSender<Vec<u8>>,
    flow: Arc<Flow>,
    /// Writes wait: nothing more belongs into the stream.
    ended: bool,
    /// A database was emptied since it began: what the target has is not what is here.
    flushed: bool,
}

impl Export {
    /// Puts the definitions into the stream, unless it has them as they are.
    fn offer_definitions(&mut self, engine: &Engine) {
        let changes = Some(engine.catalog.changes());
        if self.form == KeyForm::Chunks && !self.ended && self.offered != changes {
            self.offered = changes;
            self.stream.definitions(engine);
        }
    }

    /// Sends what has gathered. Returns its length.
    fn send(&self) -> u64 {
        let mut bytes = self.stream.take();
        let len = bytes.len() as u64;
        self.flow
            .streamed
            .store(self.stream.position(), Ordering::Relaxed);
        if !bytes.is_empty() {
            // Much may wait, and it is counted by its length.
            bytes.shrink_to_fit();
            // A link that is gone has been told of by its own task.
            let _ = self.out.send(bytes);
        }
        len
    }
}

/// Slots that are handed off, while their new owner is not known to serve them.
struct Leaving {
    slots: SlotRanges,
    since_ms: u64,
    /// It has taken too long: clients are told that nobody serves the slots.
    late: bool,
}

/// Why writes to slots wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PauseId {
    /// A job is about to be decided.
    Job(JobId),
    /// `MIGRATE` is sending keys.
    Command(DeferredToken),
    /// The shard ends with this node.
    End,
    /// Another node is about to lead the shard.
    HandOver,
}

/// Why a shard does not end with its last data node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lasts {
    HasKeys,
    HasSlots,
    /// Slots are on their way to it, or away from it.
    Moves,
    /// It has given these slots to a shard that has yet to take them.
    HandsOff(SlotRanges),
}

/// How far a snapshot is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExportStep {
    pub keys: u64,
    pub done: bool,
    /// The next key is not to be sent yet: too much waits for a disk or a link, or
    /// `rdb-key-save-delay` says so (for tests).
    pub waits: bool,
}

/// What [`ExecMigrations`] is doing, for those who watch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MigrationFigures {
    /// Jobs whose slots are streamed away.
    pub exports: usize,
    /// Links on which slots come in.
    pub imports: usize,
    /// Slots whose writes wait.
    pub paused_slots: usize,
    /// Slots that are handed off, while their new owner is not known to serve them.
    pub leaving_slots: usize,
    /// Bytes of streams that targets have not executed yet.
    pub bytes_underway: u64,
    /// Bytes of streams that were executed here.
    pub bytes_executed: u64,
}

/// The executor's state for migrations.
#[derive(Default)]
pub struct ExecMigrations {
    events: Option<Events>,
    /// The term in which this node serves.
    pub(super) leadership: Option<u64>,
    /// How many leaderships the control thread was told of. One term may have several: a hand-over may
    /// come to nothing.
    leaderships: u64,
    /// Jobs from this shard that have begun in this leadership, and are not decided.
    begun: BTreeSet<JobId>,
    exports: BTreeMap<JobId, Export>,
    pub(super) imports: BTreeMap<ConnId, Import>,
    paused: BTreeMap<PauseId, SlotRanges>,
    /// Connections that `MIGRATE` keeps for the next time.
    sockets: usize,
    /// Handed off, not yet known to be adopted: whoever asks for them waits for a while.
    leaving: BTreeMap<JobId, Leaving>,
    /// Handed off and adopted, while the bus may not know it yet. The newest last.
    gone: VecDeque<(SlotRanges, NodeId)>,
    /// The database that the effects of earlier turns have selected, while there are exports.
    tapped_db: u16,
    /// So many bytes of the effects that are not journaled yet are data of imports.
    pub(super) moved_bytes: usize,
    /// Under `durability async`: slots that come in.
    pub(super) plain: PlainImports,
}

const STAGING: &str = "TRYAGAIN Slots that are on their way to this shard would be emptied with it";
const ASIDE: &str =
    "ERR Keys that are put aside would be deleted with the others. See CLUSTER GETHELDSLOTS";

/// Hand-offs that are remembered until the bus has spread them.
const GONE_MAX: usize = 64;
/// Keys that the engine passes before the figures below are looked at.
const STEP_KEYS: usize = 64;
/// A step of a snapshot ends when the stream has grown by so many bytes,
const STEP_BYTES: usize = 256 * 1024;
/// or when it has taken so many microseconds of processor time. Each step costs a message to this
/// thread and back, for which two threads have to wake up.
const STEP_US: u64 = 300;
/// The same while clients are served.
const STEP_US_BUSY: u64 = 75;

impl ExecMigrations {
    /// Events go here from now on. They are bounded by what causes them: committed records, changes of leadership, and for
    /// each link one figure a turn and what its source, which waits for answers, says.
    pub fn connect(&mut self, events: Events) {
        self.events = Some(events);
        self.leadership = None;
    }

    /// What is under way.
    pub fn figures(&self) -> MigrationFigures {
        let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
        let flows = || self.exports.values().map(|e| &e.flow);
        let streamed: u64 = flows().map(|f| load(&f.streamed)).sum();
        let executed: u64 = flows().map(|f| load(&f.executed)).sum();
        MigrationFigures {
            exports: self.exports.len(),
            imports: self.imports.len(),
            paused_slots: self.paused.values().map(SlotRanges::len).sum(),
            leaving_slots: self.leaving.values().map(|it| it.slots.len()).sum(),
            bytes_underway: streamed.saturating_sub(executed),
            bytes_executed: self.imports.values().map(|i| i.executed).sum(),
        }
    }

    /// The links to targets, as they are shown among the clients.
    pub(crate) fn links(&self) -> impl Iterator<Item = &Connection> {
        self.exports.values().map(|export| &*export.link)
    }

    pub(crate) fn tell(&self, event: ExecEvent) {
        if let Some(events) = &self.events {
            events(event);
        }
    }

    /// Whether a command for this slot, which the shard's log has given away, must wait for the new owner to be ready.
    pub fn is_leaving(&self, slot: u16) -> bool {
        let waits = |it: &Leaving| !it.late && it.slots.contains(slot);
        self.leaving.values().any(waits)
    }

    /// No command waits for a new owner for longer than `limit_ms`. Returns whether one may have.
    pub(crate) fn expire_leaving(&mut self, now_ms: u64, limit_ms: u64) -> bool {
        let mut any = false;
        for it in self.leaving.values_mut().filter(|it| !it.late) {
            it.late = now_ms.saturating_sub(it.since_ms) >= limit_ms;
            any |= it.late;
        }
        any
    }

    /// Who has this slot now, if this node's shard has handed it off.
    pub fn gone_to(&self, slot: u16) -> Option<NodeId> {
        self.gone
            .iter()
            .rev()
            .find(|(slots, _)| slots.contains(slot))
            .map(|(_, node)| *node)
    }

    /// Whether events go anywhere.
    pub(crate) fn is_connected(&self) -> bool {
        self.events.is_some()
    }

    /// The term in which this node serves.
    pub(crate) fn leadership(&self) -> Option<u64> {
        self.leadership
    }

    /// Under `durability async`: slots that come in.
    pub(crate) fn plain(&self) -> &PlainImports {
        &self.plain
    }

    /// Connections that `MIGRATE` keeps for the next time.
    pub(crate) fn sockets(&self) -> usize {
        self.sockets
    }

    pub(crate) fn set_sockets(&mut self, sockets: usize) {
        self.sockets = sockets;
    }

    /// A shard that ends moves no slots any more, nor does one whose keys another server changes.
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

    /// This node serves in this term and with these slots from now on, or in none.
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

    /// Whether what the control thread knows of the shard's slots is all that was decided. `leadership`
    /// is the number of the one of which it has heard last.
    ///
    /// It may have yet to hear of a later one. Another node has led the shard in between then.
    pub(crate) fn speaks_for(&self, core: &Core, leadership: Option<u64>) -> bool {
        self.serves_in(leadership) && core.shard.journal.lease_valid()
    }

    /// Whether the leadership of which the control thread has heard last is the present one.
    ///
    /// It proposes nothing in another one. When it hears of that, it gives its jobs up, and goes on
    /// with those that were in the log then. Nobody would end one that has begun in between. Its
    /// slots could not move until another node leads.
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
        // A shard that ends does so whatever becomes of this node's leadership meanwhile.
        self.paused.retain(|id, _| *id == PauseId::End);
        self.leaving.clear();
        self.begun.clear();
    }

    /// A slot record was applied. Returns whether an export has ended with it.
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

    /// Begins a job's snapshot and its tap. Returns the number of keys.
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

    /// One step of a job's snapshot. `None` if there is none, or it is given up.
    pub(crate) fn export_step(&mut self, core: &mut Core, job: JobId) -> Option<ExportStep> {
        let begun_us = self.exports.get(&job)?.begun_us;
        let allowed = keys_allowed_since(core, begun_us);
        // A step gives keys to all snapshots that have not got them.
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
                        self.give_up_exports(core, "the data were replaced by others");
                        return None;
                    }
                }
                // Steps without keys cost little, but not nothing: the executor has clients.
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

    /// Ends a job's snapshot and tap. Returns whether there was one.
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

    /// Gives up the snapshots that have yet to get keys. Returns whether there were any.
    pub(crate) fn give_up_exports(&mut self, core: &mut Core, why: &'static str) -> bool {
        let exports = self.exports.iter();
        let unfinished = exports.filter(|(_, export)| export.snapshot.is_some());
        let jobs: Vec<JobId> = unfinished.map(|(job, _)| *job).collect();
        for &job in &jobs {
            self.end_export(core, job);
            self.tell(ExecEvent::ExportEnded(job, why));
        }
        !jobs.is_empty()
    }

    /// Whether slots are on their way to or from this node.
    pub(crate) fn migrates(&self) -> bool {
        !self.exports.is_empty() || !self.imports.is_empty()
    }

    /// Whether slots are on their way from this node: their targets are sent each turn's effects at
    /// its end.
    pub(crate) fn exports_slots(&self) -> bool {
        !self.exports.is_empty()
    }

    /// Whether the effects that are not journaled yet are data of imports and nothing else.
    pub(crate) fn has_only_moved_data(&self, core: &Core) -> bool {
        self.moved_bytes > 0 && self.moved_bytes == core.fx.len()
    }

    pub(crate) fn add_pause(&mut self, id: PauseId, slots: &SlotRanges) {
        self.paused.insert(id, slots.clone());
    }

    /// Nothing more belongs into a job's stream. Returns the position at which it ends.
    pub(crate) fn seal(&mut self, core: &mut Core, job: JobId) -> u64 {
        let Some(export) = self.exports.get_mut(&job) else {
            return 0;
        };
        // Changes of definitions wait from now on, as all writes without a slot do.
        export.offer_definitions(&core.engine);
        export.ended = true;
        core.stats.slots_out += export.send();
        export.stream.position()
    }

    /// Whether any of the keys is in a slot whose new owner has been sent all that it gets from here: what is done to the
    /// key here is not done to it there.
    pub(crate) fn are_sealed(&self, core: &Core, keys: &[Vec<u8>]) -> bool {
        keys.iter().any(|key| {
            let slot = key_slot(key);
            let mut exports = self.exports.values().filter(|export| export.ended);
            exports.any(|export| export.slots.contains(slot))
                || self.leaving.values().any(|left| left.slots.contains(slot))
                // It may have come back while another node led, or be on its way back by hand.
                || self.gone_to(slot).is_some()
                    && !core.shard.journal.slots().is_some_and(|slots| {
                        slots.owns(slot) || slots.importing(slot).is_some()
                    })
        })
    }

    /// Whether writes to any of these keys wait, and not for this command alone.
    pub(crate) fn are_paused_by_others(&self, token: DeferredToken, keys: &[Vec<u8>]) -> bool {
        let pauses = |(id, slots): (&PauseId, &SlotRanges)| {
            *id != PauseId::Command(token) && keys.iter().any(|key| slots.contains(key_slot(key)))
        };
        self.paused.iter().any(pauses)
    }

    /// Whether writes wait for this reason.
    pub(crate) fn is_paused_for(&self, id: PauseId) -> bool {
        self.paused.contains_key(&id)
    }

    /// Whether writes wait since a job is about to be decided.
    pub(super) fn is_paused_for_jobs(&self) -> bool {
        let mut reasons = self.paused.keys();
        reasons.any(|id| matches!(id, PauseId::Job(_)))
    }

    /// Returns whether writes have waited for this reason.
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

    /// Proposes a record that is about this shard alone. The effects so far are in the journal.
    pub(crate) fn propose_slots(
        &mut self,
        core: &mut Core,
        following: &Following,
        record: SlotRecord,
    ) -> bool {
        // A shard that follows a primary takes no slots: staging deletes keys, and may do so again.
        if self.is_paused_for(PauseId::End) || following.has_primary() {
            return false;
        }
        let flushed = |job: &JobId| {
            let mut imports = self.imports.values();
            imports.any(|import| import.job == *job && import.flushed)
        };
        let record = match record {
            // The control thread has not heard of it yet.
            SlotRecord::Staged { job, .. } if flushed(&job) => SlotRecord::Abort { job },
            record => record,
        };
        match record {
            // Behind these nothing of the link's data may come; see the crate's rules.
            SlotRecord::Abort { job } | SlotRecord::Staged { job, .. } => {
                for import in self.imports.values_mut().filter(|i| i.job == job) {
                    import.closed = true;
                }
            }
            // The decision is for paused writes only, and for what the target has. A job of an
            // earlier leadership is given up: once the control thread hears that the leadership is over, it
            // lets the writes go on. Behind the decision they would be lost.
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

    /// Why databases cannot be emptied now, as the text of the error: that would take hidden keys, which may be the only
    /// copies of acknowledged writes.
    pub(crate) fn kept_from_flushes(&self, core: &Core) -> Option<&'static str> {
        let aside = |slots: &ShardSlots| !slots.aside().is_empty();
        if core.shard.served.is_outranked() || core.shard.journal.slots().is_some_and(aside) {
            return Some(ASIDE);
        }
        let in_doubt = self.has_staging_in_doubt(core) || self.plain.has_complete();
        in_doubt.then_some(STAGING)
    }

    /// Whether a staging is complete and its outcome not known.
    fn has_staging_in_doubt(&self, core: &Core) -> bool {
        let closed = |job: &JobId| self.imports.values().any(|i| i.job == *job && i.closed);
        core.shard.journal.slots().is_some_and(|slots| {
            let mut stagings = slots.stagings().iter();
            stagings.any(|(job, staging)| staging.staged.is_some() || closed(job))
        })
    }

    /// A handed-off job's target is ready. Returns whether its slots were leaving.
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
        // Also those in databases that only a primary of this node had.
        let databases = (0..=u16::MAX).take(core.engine.databases_len());
        let all = databases.map(|db| core.engine.dbsize(db) as u64);
        // Those that a migration brings are not counted.
        !self.migrates() && self.plain.iter().next().is_none() && in_slots == all.sum::<u64>()
    }
}

impl Sink for ExecMigrations {
    /// An export ends with its own job, which the log decides.
    fn on_break(&mut self, _: &mut Around<'_>) {}

    fn take(&mut self, piece: &mut Piece<'_>, around: &mut Around<'_>) {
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

/// # Errors
/// Why the shard must go on.
pub(crate) fn may_end_shard(core: &Core, with_slots: bool) -> Result<(), Lasts> {
    if !core.is_known_empty() {
        return Err(Lasts::HasKeys);
    }
    // What is being logged may be that the shard gets slots.
    let records = core
        .shard
        .journal
        .quorum()
        .map(|it| it.replica().pending_records());
    if records.is_some_and(|records| !records.is_empty()) {
        return Err(Lasts::Moves);
    }
    if let Some(slots) = core.shard.journal.slots() {
        if !with_slots && !slots.owned().is_empty() {
            return Err(Lasts::HasSlots);
        }
        // Whoever sends slots deletes them as soon as they are here.
        let moves = [
            slots.stagings().is_empty(),
            slots.claims().is_empty(),
            slots.exports().is_empty(),
        ];
        if moves.contains(&false) {
            return Err(Lasts::Moves);
        }
        // Only this shard's log can tell another one that slots were handed to it.
        let mut given = slots.handed_off().values().map(|job| &job.slots);
        if let Some(slots) = given.find(|slots| !slots.is_empty()) {
            return Err(Lasts::HandsOff(slots.clone()));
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

/// Whether any of these keys is in a slot of another shard, and not on its way here by hand.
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

/// Whether the keys of a slot are not this shard's to delete: it is importing them, has put them aside, or is about to.
pub(crate) fn keeps_aside(core: &Core, slot: u16) -> bool {
    let is_hidden = |slots: &ShardSlots| slots.hidden().contains(slot);
    core.shard.journal.slots().is_some_and(is_hidden) || core.shard.served.may_be_outranked(slot)
}
