//! The executor's state for slot migrations, and what it exchanges with the control thread.
//!
//! The executor's role in a job is passive: it feeds the outgoing streams at the end of each turn,
//! executes commands from incoming links, and pauses writes to slots. It reports events to the
//! control thread in the order in which they occur.

use super::exports::Export;
use super::imports::Import;
use super::pauses::Leaving;
use super::plain::{PlainImports, moves_plainly};
use crate::connection::{Close, ConnId};
use crate::core::Core;
use crate::core::control::DeferredToken;
use crate::executor::Executor;
use holdfast_ids::{JobId, NodeId, SlotRanges};
use holdfast_slot_migration::{ImportNotice, LinkMessage, ShardSlots, SlotRecord};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A migration event that the executor reports to the control thread.
#[derive(Debug)]
pub enum ExecEvent {
    /// This node has become the active leader of its shard. Carries a number that identifies this
    /// period of leadership, and the slot state from the log. `None` means that it has stopped
    /// leading.
    Leadership(Option<(u64, Box<ShardSlots>)>),
    /// A log entry that changes the shard's slot state was applied while this node is the leader.
    Record(SlotRecord),
    /// The migration's source sent a control message. The number is how many data bytes from that
    /// link were executed before it.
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
    /// Under `durability async`: this node has learned of a slot import, from its primary's
    /// replication stream or from a loaded file.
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

impl Flow {
    /// Returns the bytes that have been sent, and that the target has not executed yet.
    pub(crate) fn in_flight(&self) -> u64 {
        let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
        load(&self.streamed).saturating_sub(load(&self.executed))
    }
}

/// Why writes to slots are paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PauseId {
    /// A migration job is about to hand off its slots.
    Job(JobId),
    /// `MIGRATE` is sending keys.
    Command(DeferredToken),
    /// This node is the last data node of its shard and is leaving, which dissolves the shard.
    End,
    /// A leadership transfer is in progress.
    HandOver,
}

/// Why the last data node of a shard cannot leave, which would dissolve the shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardStillNeeded {
    HasKeys,
    HasSlots,
    /// Slots are being migrated to or from the shard.
    Moves,
    /// The shard has given up these slots in a migration, but the target has not yet confirmed that
    /// it has taken them over.
    HandsOff(SlotRanges),
    /// The new owner of slot 0 has not taken over the users and settings yet.
    OrdersSettings,
    /// The shard is paired with a source, which may still receive slots.
    IsStandby,
    /// The shard's mirror lacks the last change of slots.
    AwaitsStandby,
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
    pub(super) events: Option<Events>,
    /// The Raft term in which this node is the active leader, or `None` if it is not.
    pub(crate) leadership: Option<u64>,
    /// How many times this node has become the active leader. Identifies each such period to the
    /// control thread. The term is not enough, because after a failed leadership transfer this node
    /// leads again in the same term.
    pub(super) leaderships: u64,
    /// Export jobs that began since this node became the leader, and that have neither given up
    /// their slots nor been aborted.
    pub(super) begun: BTreeSet<JobId>,
    pub(super) exports: BTreeMap<JobId, Export>,
    pub(crate) imports: BTreeMap<ConnId, Import>,
    pub(super) paused: BTreeMap<PauseId, SlotRanges>,
    /// Number of connections that `MIGRATE` has cached.
    pub(super) sockets: usize,
    /// Slots that this shard has given up, and that the target is not yet known to serve. Commands
    /// for them wait for a limited time.
    pub(super) leaving: BTreeMap<JobId, Leaving>,
    /// Recently migrated slots and their new owners, oldest first. Used to route commands until the
    /// cluster bus has announced the change.
    pub(super) gone: VecDeque<(SlotRanges, NodeId)>,
    /// The database that was selected at the end of the writes already passed to the exports. The
    /// next batch of writes may not begin with a `SELECT`. Only maintained while there are exports.
    pub(super) tapped_db: u16,
    /// How many bytes of the writes that are not yet in the journal come from slot imports.
    pub(crate) moved_bytes: usize,
    /// The number of arguments in those imported writes.
    pub(super) moved_words: usize,
    /// Imports under `durability async`.
    pub(crate) plain: PlainImports,
}

const STAGING: &str = "TRYAGAIN Slots that are being migrated to this shard would also be emptied";
const ASIDE: &str = "ERR Quarantined keys would also be deleted. See CLUSTER GETHELDSLOTS";

impl ExecMigrations {
    /// Sets the callback that delivers events to the control thread.
    ///
    /// Events need no backpressure, because their causes are limited: committed slot changes,
    /// leadership changes, one progress report per import link and event loop iteration, and
    /// messages from a source, which waits for replies.
    pub fn connect(&mut self, events: Events) {
        self.events = Some(events);
        self.leadership = None;
    }

    /// Returns the current migration statistics.
    pub fn figures(&self) -> MigrationStats {
        MigrationStats {
            exports: self.exports.len(),
            imports: self.imports.len(),
            paused_slots: self.paused.values().map(SlotRanges::len).sum(),
            leaving_slots: self.leaving.values().map(|it| it.slots.len()).sum(),
            bytes_underway: self.exports.values().map(|e| e.flow.in_flight()).sum(),
            bytes_executed: self.imports.values().map(|i| i.executed).sum(),
        }
    }

    pub(crate) fn report(&self, event: ExecEvent) {
        if let Some(events) = &self.events {
            events(event);
        }
    }

    /// Returns the imports under `durability async`.
    pub(crate) fn plain(&self) -> &PlainImports {
        &self.plain
    }

    /// Returns the number of connections that `MIGRATE` has cached.
    pub(crate) fn sockets(&self) -> usize {
        self.sockets
    }

    /// Whether the control thread's view of the shard's slots is up to date. Each period in which
    /// this node leads has a number, and `leadership` is the latest one that the control thread
    /// knows of.
    ///
    /// That period must be the current one, because another node may have led the shard and moved
    /// slots since. The leader lease must also be valid.
    pub(crate) fn speaks_for(&self, core: &Core, leadership: Option<u64>) -> bool {
        self.serves_in(leadership) && core.shard.journal.lease_valid()
    }

    /// Whether the control thread knows of the current period of leadership. `leadership` is the
    /// number of the latest period that it knows of. It may only propose slot changes if this
    /// returns `true`.
    ///
    /// The reason is that the control thread drops its migration jobs when it learns of a new
    /// period, and resumes only those that were in the log when the period began. A job started
    /// between those two moments would be in the log with nothing driving it, and its slots could
    /// not move until the next leader change.
    pub(crate) fn serves_in(&self, leadership: Option<u64>) -> bool {
        self.leadership.is_some() && leadership == Some(self.leaderships)
    }

    /// Whether slots may move to or from this node.
    pub(crate) fn may_move(&self, core: &Core) -> bool {
        self.leadership.is_some() || moves_plainly(core)
    }

    /// Must be called when an export or import has started or ended.
    pub(crate) fn update_consumers(&self, core: &mut Core) {
        core.set_consumers(|it| it.migrations = self.migrates());
    }

    /// Whether slots are being migrated to or from this node.
    pub(crate) fn migrates(&self) -> bool {
        !self.exports.is_empty() || !self.imports.is_empty()
    }

    /// Whether all writes that are not yet in the journal come from slot imports.
    pub(crate) fn has_only_moved_data(&self, core: &Core) -> bool {
        self.moved_bytes > 0 && self.moved_bytes == core.fx.len()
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

    /// Whether an import has received all its data and its outcome is still unknown.
    fn has_staging_in_doubt(&self, core: &Core) -> bool {
        let closed = |job: &JobId| self.imports.values().any(|i| i.job == *job && i.closed);
        core.shard.journal.slots().is_some_and(|slots| {
            let mut stagings = slots.stagings().iter();
            stagings.any(|(job, staging)| staging.staged.is_some() || closed(job))
        })
    }
}

/// Returns whether this shard must not delete a slot's keys. This applies while the slot is being
/// imported. It also applies if another shard has taken the slot over, in which case the keys are
/// hidden and kept because they may be the only copy.
pub(crate) fn keeps_aside(core: &Core, slot: u16) -> bool {
    let is_hidden = |slots: &ShardSlots| slots.hidden().contains(slot);
    core.shard.journal.slots().is_some_and(is_hidden) || core.shard.served.may_be_outranked(slot)
}

/// Checks whether leadership has changed. If so, drops the old migration state and notifies the
/// control thread.
pub(crate) fn migrate_on_leadership(ex: &mut Executor) {
    if ex.migrate.events.is_none() {
        return;
    }
    // No slots may move while the shard is being dissolved or follows another deployment.
    let may_move = !ex.migrate.is_paused_for(PauseId::End)
        && !ex.core.role().has_primary()
        && !super::paired::is_passive(&ex.core);
    let journal = &ex.core.shard.journal;
    let slots = journal.slots().filter(|_| may_move);
    let (term, slots) = journal
        .serving()
        .and_then(|term| Some((term, slots?.clone())))
        .unzip();
    if term == ex.migrate.leadership {
        return;
    }
    if ex.migrate.leadership.is_some() {
        drop_migrations(ex);
        ex.migrate.report(ExecEvent::Leadership(None));
    }
    let migrate = &mut ex.migrate;
    migrate.leadership = term;
    if let Some(slots) = slots {
        let leaving = slots.handed_off().iter();
        let leaving = leaving.map(|(job, it)| (*job, Leaving::new(&ex.core, &it.slots)));
        migrate.leaving = leaving.collect();
        migrate.leaderships += 1;
        let period = (migrate.leaderships, Box::new(slots));
        migrate.report(ExecEvent::Leadership(Some(period)));
    }
}

/// Ends all exports, imports and pauses after this node has stopped being the leader. The next
/// leader does not need any of them.
pub(super) fn drop_migrations(ex: &mut Executor) {
    let (core, migrate) = (&mut ex.core, &mut ex.migrate);
    while let Some(&job) = migrate.exports.keys().next() {
        migrate.end_export(core, job);
    }
    for conn in std::mem::take(&mut migrate.imports).into_keys() {
        core.close_client(conn, Close::Now);
    }
    // Keep the write pause of a shard that is being dissolved, because that continues across
    // leadership changes.
    migrate.paused.retain(|id, _| *id == PauseId::End);
    migrate.leaving.clear();
    migrate.begun.clear();
    ex.migrate.update_consumers(&mut ex.core);
    ex.migrate.publish_pauses(&mut ex.core);
    ex.core.reroute_parked();
}
