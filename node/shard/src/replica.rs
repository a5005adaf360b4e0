//! Tracks a data node's position in the shard's log: what it has executed, how much of that is
//! committed, and whether its in-memory state is valid. Performs no I/O and reads no clock.
//!
//! ```text
//!   log        … committed ────────────────┐ proposed by me, not committed ─┐
//!   entries    [e1][e2][e3][e4]            │ [e5][e6][e7]                   │
//!   memory     e1 … e4 applied or executed │ e5 … e7 executed               │
//!                                 committed┘                        position┘
//! ```
//!
//! The leader executes a write first and proposes it afterwards, so its memory is ahead of the
//! commit point by `pending`. These rules keep that safe:
//!
//! 1. A node proposes only while it is *serving*: it is the leader, and nothing is pending from an
//!    earlier leadership. The Raft group announces leadership only once all earlier entries have
//!    been applied.
//! 2. A committed entry that this node proposed in the pending leadership is always the front of
//!    `pending`. The log preserves a leader's order and never skips a proposal, because the group
//!    fences proposals to their leadership.
//! 3. If an entry of a later leader commits while `pending` is not empty, the rest of `pending`
//!    will never commit, because all entries of one leader precede those of a later one. (A term
//!    can have several leaders, ordered by member id.) The same holds if this node starts a new
//!    leadership while something is pending. Memory then contains writes that are in no history,
//!    and must be repaired or reloaded ([`Step::Rebuild`]).
//!
//! Slot records are not executed ahead of the log. They take effect when they are applied, even on
//! the leader.
//!
//! Effects that are too large for one entry are logged as a unit; see [`super::unit`].

mod clock;
mod readers;
mod standby;

pub use standby::ChangeId;

use super::entry::{Body, Entry, EntryError, Level};
use super::state::{Metadata, ShardState};
use super::unit::{self, OpenUnits, Piece};
use crate::JournalPos;
use bytes::Bytes;
use holdfast_engine::Outline;
use holdfast_ids::MemberId;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_raft_log::{Committed, EntryId, Leadership, LeadershipId};
use holdfast_slot_migration::{Applied, ShardSlots, SlotEpochs, SlotError, SlotRecord};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Identifies a proposed slot record until its outcome is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordId(pub u64);

#[derive(Debug)]
enum PendingKind {
    /// [`Body::Effects`] or [`Body::Unit`].
    Effects,
    Record(RecordId),
    /// A part of a unit, with its content length.
    Part(usize),
    Abort,
    Raise(Level),
}

#[derive(Debug)]
struct Pending {
    leadership: LeadershipId,
    start: JournalPos,
    end: JournalPos,
    /// The encoded size of the entry.
    bytes: usize,
    kind: PendingKind,
}

/// The action that the executor must take for a committed entry.
#[derive(Debug)]
pub enum Step {
    /// The data does not change.
    Nothing,
    /// This node executed these writes before it proposed them, so there is nothing to apply.
    /// Replies that wait for a commit up to this position may now be sent.
    Mine(JournalPos),
    /// This node is logging a large write in several parts, and one part was committed. The fields
    /// are the write's unit id and the part's length.
    MyPart(u64, usize),
    /// Effects that were not executed here and must be applied to the engine.
    Effects(Bytes),
    /// Like `Effects`, for a large write.
    Unit(Outline),
    /// A slot record was applied to the slot state.
    Record {
        /// The id from [`Replica::propose_record`], if this node proposed the record.
        mine: Option<RecordId>,
        record: Box<SlotRecord>,
        /// The result, which is the same on every member. On error, nothing changed.
        outcome: Result<Applied, SlotError>,
    },
    /// Memory holds writes that will never commit, and the entry was not consumed. Either call
    /// [`Replica::begin_repair`], or rebuild the engine and the replica from the last snapshot and
    /// the committed log. Then submit the entry again.
    Rebuild,
}

/// The number of recent committed entries whose end position in the effect stream is remembered.
pub(crate) const ENDS_MAX: usize = 4096;

/// A data node's view of the shard's log. Owned by the executor.
#[derive(Debug)]
pub struct Replica {
    me: MemberId,
    position: JournalPos,
    committed: JournalPos,
    last: Option<EntryId>,
    pending: VecDeque<Pending>,
    /// `(end position, log index)` of the most recent committed entries with effects.
    ends: VecDeque<(JournalPos, u64)>,
    /// The number of proposals made since creation. `proposed - settled` equals `pending.len()`.
    proposed: u64,
    settled: u64,
    next_record: u64,
    leadership: Leadership,
    slots: ShardSlots,
    /// The committed state other than keys and slots.
    state: ShardState,
    /// Metadata for the next entry with effects or a slot record.
    next_metadata: Metadata,
    /// The format level in force.
    level: Level,
    /// The newest format level that this node supports.
    knows: Level,
    units: OpenUnits,
    /// The large writes that this node is logging in parts as the current leader. Maps each write's
    /// unit id to the number of bytes proposed so far.
    my_units: BTreeMap<u64, u64>,
    next_unit: u64,
    /// The total encoded size of the pending entries.
    pending_bytes: u64,
    pending_part_bytes: u64,
    /// The last log index whose writes were already loaded from a snapshot. Entries up to it are
    /// not applied again. They are read only to collect the parts of large writes that were
    /// unfinished at the time of the snapshot. See item 3 in [`super::unit`].
    contains: Option<u64>,
    /// The indices of entries whose effects an operator has chosen to skip on this node.
    skipped: Arc<BTreeSet<u64>>,
    /// Whether some keys still hold the results of proposals that were never committed.
    is_repairing: bool,
    clock: clock::CommitClock,
    proposed_change: Option<Box<standby::ProposedChange>>,
}

/// An encoded entry, ready to be submitted to the Raft group.
#[derive(Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The period of leadership in which the proposal was made. The Raft group rejects the proposal
    /// if that period has ended.
    pub leadership: LeadershipId,
    pub payload: Bytes,
}

/// The error for proposing while this node is not the serving leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotServing;

/// The log contradicts this node's state. This is fatal, and the node must stop.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Broken {
    /// An entry does not start at the position where the previous one ended.
    #[error(
        "log entry {index} begins at position {start}, but this node is at {at}. Keep this \
         directory: if other members run from old copies, only it has the latest writes"
    )]
    Gap {
        index: u64,
        /// The start position stored in the entry.
        start: u64,
        /// This node's current position.
        at: u64,
    },
    /// The final entry of a large write refers to earlier parts of the write that are not in the
    /// log.
    #[error("log entry {index} ends unit {unit}, which has missing parts")]
    Unit { index: u64, unit: u64 },
    /// An entry cannot be decoded.
    #[error("log entry {index}: {error}")]
    Entry { index: u64, error: EntryError },
    /// An entry proposed by this node does not match its oldest pending proposal.
    #[error(
        "log entry {index} is not what this node proposed (position {start}, expected {expected})"
    )]
    NotMine {
        index: u64,
        start: u64,
        /// The start position of the oldest pending proposal.
        expected: u64,
    },
    /// Entries arrived out of order.
    #[error("log entry {index} after {last}")]
    Order {
        index: u64,
        /// The index of the last applied entry.
        last: u64,
    },
}

/// Removes slot epochs (ownership version numbers) from a record, because members at format level 1
/// do not support them.
///
/// An `Assign` record always loses its epoch. Its slots get one after the level has been raised.
/// `Stage` and `Claim` records lose their epochs only if every epoch has the lowest value. Level 1
/// assumes that value, so no information is lost.
fn without_epochs(mut record: SlotRecord) -> SlotRecord {
    match &mut record {
        SlotRecord::Assign { taken, .. } => *taken = 0,
        SlotRecord::Stage { epochs, .. } | SlotRecord::Claim { epochs, .. }
            if epochs.are_least() =>
        {
            *epochs = SlotEpochs::default();
        }
        _ => {}
    }
    record
}

impl Replica {
    /// Creates the replica of an empty shard.
    pub fn new(me: MemberId, slots: ShardSlots) -> Replica {
        Replica::restored(me, slots, JournalPos(0), None)
    }

    /// Creates a replica from a snapshot that includes all entries up to `last` and ends at
    /// `position`.
    pub fn restored(
        me: MemberId,
        slots: ShardSlots,
        position: JournalPos,
        last: Option<EntryId>,
    ) -> Replica {
        Replica {
            me,
            position,
            committed: position,
            last,
            pending: VecDeque::new(),
            ends: VecDeque::new(),
            proposed: 0,
            settled: 0,
            next_record: 0,
            leadership: Leadership::Follower {
                leader: None,
                term: 0,
            },
            slots,
            state: ShardState::default(),
            next_metadata: Metadata::default(),
            level: Level::FIRST,
            knows: Level::NEWEST,
            units: OpenUnits::default(),
            my_units: BTreeMap::new(),
            next_unit: 1,
            pending_bytes: 0,
            pending_part_bytes: 0,
            contains: None,
            skipped: Arc::default(),
            is_repairing: false,
            clock: clock::CommitClock::default(),
            proposed_change: None,
        }
    }

    /// Sets the format level in force.
    pub fn at_level(mut self, level: Level) -> Replica {
        self.level = level;
        self
    }

    /// Sets the state that was loaded from a snapshot.
    pub fn with_state(mut self, state: ShardState) -> Replica {
        self.state = state;
        self
    }

    /// Sets the newest format level that this node supports.
    pub fn knowing(mut self, level: Level) -> Replica {
        self.knows = level;
        self
    }

    /// Declares that the loaded snapshot already includes the writes of all entries up to `index`.
    /// Log replay may start before `index`, and must not apply those writes again.
    pub fn containing(mut self, index: u64) -> Replica {
        self.contains = Some(index);
        self
    }

    /// Sets the entries whose effects are skipped.
    pub fn skipping(mut self, entries: Arc<BTreeSet<u64>>) -> Replica {
        self.skipped = entries;
        self
    }

    /// Continues the record and unit ids of `before`, the replica being replaced, so that no id is
    /// reused. `before` may belong to another shard.
    pub fn continue_ids(&mut self, before: &Replica) {
        self.next_record = self.next_record.max(before.next_record);
        self.next_unit = self.next_unit.max(before.next_unit);
    }

    /// Takes over the id counters and node-local settings of `before`, a replica of the same shard.
    pub fn replace(&mut self, before: &Replica) {
        self.continue_ids(before);
        self.skipped = before.skipped.clone();
        self.knows = before.knows;
        self.clock = before.clock;
        self.clock.proposed_ms = 0;
    }

    /// Returns the format level in force.
    pub fn level(&self) -> Level {
        self.level
    }

    /// Returns the format level for the next proposal, including a pending raise. This is safe
    /// because no later entry can commit before the raise does.
    pub fn next_level(&self) -> Level {
        let raised = self.pending.iter().filter_map(|p| match p.kind {
            PendingKind::Raise(level) => Some(level),
            _ => None,
        });
        raised.fold(self.level, Level::max)
    }

    /// Returns the newest format level that this node supports.
    pub fn knows(&self) -> Level {
        self.knows
    }

    /// Returns two entries for a snapshot taken now: the entry up to which the log may be
    /// compacted, and the last entry whose writes are in the snapshot. They differ while a large
    /// write is only partly logged, because its parts must stay in the log.
    pub fn covers(&self) -> Option<(EntryId, EntryId)> {
        self.last.map(|last| (self.units.base(last), last))
    }

    /// Returns the number of bytes buffered for large writes that another node has only partly
    /// logged.
    pub fn unit_bytes(&self) -> usize {
        self.units.bytes()
    }

    /// Returns a large chunk of imported keys that `entry`, the next one, will probably load.
    pub fn key_chunk_of(&self, entry: &Committed) -> Option<&Arc<Vec<u8>>> {
        let payload = entry
            .payload
            .as_ref()
            .filter(|_| self.units.is_any_open() && self.contains < Some(entry.index))?;
        let Body::Unit { unit, .. } = Entry::decode(payload.clone(), self.knows).ok()?.body else {
            return None;
        };
        self.units.content(unit)?.key_chunk()
    }

    /// Returns the effects that `entry` will probably apply, without large arguments. Returns `None`
    /// for the end of a unit unless it `is_next`, because parts may still be missing.
    pub fn preview(&self, entry: &Committed, is_next: bool) -> Option<Bytes> {
        let payload = entry.payload.clone();
        let decoded = payload.and_then(|it| Entry::decode(it, self.knows).ok());
        match decoded.map(|it| it.body) {
            Some(Body::Effects(effects)) => Some(effects),
            Some(Body::Unit { unit, pieces }) => {
                let content = self.units.content(unit).filter(|_| is_next)?;
                Some(content.preview(&pieces)?.into_text().into())
            }
            _ => Some(Bytes::new()),
        }
    }

    /// Returns the size of this node's pending entries, as `(total, unit parts only)`.
    pub fn pending_bytes(&self) -> (u64, u64) {
        (self.pending_bytes, self.pending_part_bytes)
    }

    pub fn me(&self) -> MemberId {
        self.me
    }

    /// Returns the position after all effects executed on this node.
    pub fn position(&self) -> JournalPos {
        self.position
    }

    /// Returns the position after all effects that are both committed and in memory.
    pub fn committed(&self) -> JournalPos {
        self.committed
    }

    /// Returns the last applied entry.
    pub fn last_applied(&self) -> Option<EntryId> {
        self.last
    }

    /// Returns `true` if memory holds writes from entries after the last applied one. This happens
    /// after loading a snapshot that was taken while a large write was only partly logged. Replay
    /// then restarts at that write's first part and has to catch up.
    pub fn is_ahead(&self) -> bool {
        let last = self.last.map_or(0, |last| last.index);
        self.contains.is_some_and(|upto| upto > last)
    }

    /// Returns the shard's committed slot state.
    pub fn slots(&self) -> &ShardSlots {
        &self.slots
    }

    /// The committed state other than keys and slots.
    pub fn state(&self) -> &ShardState {
        &self.state
    }

    /// The metadata that the next proposal of effects or of a slot record will carry. It is
    /// discarded if the leadership changes first.
    pub fn next_metadata(&mut self) -> &mut Metadata {
        &mut self.next_metadata
    }

    /// Returns the number of proposals whose outcome is not known yet.
    pub fn pending_len(&self) -> usize {
        self.pending.len()
    }

    /// Returns this node's leadership state, as reported by the Raft group.
    pub fn leadership(&self) -> &Leadership {
        &self.leadership
    }

    /// Returns `true` if this node considers itself the leader but `entry` comes from a later
    /// leader.
    pub fn is_succeeded_by(&self, entry: &Committed) -> bool {
        let leads =
            |leadership: &LeadershipId| (entry.term, entry.leader) <= (leadership.term, self.me);
        matches!(&self.leadership, Leadership::Leader(leadership) if !leads(leadership))
    }

    /// Returns `true` if `entries`, the next committed entries, are all effects that this node has
    /// already executed.
    pub fn are_own_effects(&self, entries: &VecDeque<Committed>) -> bool {
        let is_own = |(entry, own): (&Committed, &Pending)| {
            matches!(own.kind, PendingKind::Effects)
                && entry.payload.is_some()
                && own.leadership.proposed(self.me, entry)
        };
        entries.len() <= self.pending.len() && entries.iter().zip(&self.pending).all(is_own)
    }

    /// Returns the current leadership if this node is serving, that is, may propose.
    pub fn serving(&self) -> Option<LeadershipId> {
        match self.leadership {
            Leadership::Leader(leadership)
                if !self.is_repairing
                    && self.pending.iter().all(|p| p.leadership == leadership) =>
            {
                Some(leadership)
            }
            Leadership::Leader(_) | Leadership::Follower { .. } => None,
        }
    }

    /// Handles a leadership change. Returns `true` if memory must be rebuilt before this node can
    /// serve, because writes pending from an earlier leadership are lost.
    ///
    /// The notification that this node leads can arrive late. If an entry of a later leader has
    /// already been applied, the node becomes a follower instead.
    #[must_use]
    pub fn on_leadership(&mut self, leadership: Leadership) -> bool {
        let leadership = match (leadership, self.last) {
            (Leadership::Leader(LeadershipId { term, .. }), Some(last))
                if (last.term, last.leader) > (term, self.me) =>
            {
                let (leader, term) = (None, last.term);
                Leadership::Follower { leader, term }
            }
            _ => leadership,
        };
        if self.leadership != leadership {
            // Forget the large writes that this node has only partly logged. If it leads again in
            // the same term, it aborts the ones that reached the log; see `stale_units`.
            self.my_units.clear();
            self.next_metadata = Metadata::default();
        }
        self.leadership = leadership;
        if matches!(leadership, Leadership::Leader(_)) && self.serving().is_none() {
            let _ = self.drop_harmless() || self.forgets_to_rebuild();
        }
        matches!(leadership, Leadership::Leader(_)) && self.serving().is_none()
    }

    /// Discards the pending proposals if none of them has changed memory or has a waiter, and
    /// returns `true` if it did so. That holds for parts of large writes, their aborts, and format
    /// level raises. The caller has established that the proposals will never commit.
    fn drop_harmless(&mut self) -> bool {
        let harmless = |p: &Pending| match p.kind {
            PendingKind::Part(_) | PendingKind::Abort | PendingKind::Raise(_) => true,
            // Effects have changed memory, and the proposer of a record is waiting for its outcome.
            PendingKind::Effects | PendingKind::Record(_) => false,
        };
        let all = self.pending.iter().all(harmless);
        if all {
            self.drop_pending();
        }
        all
    }

    fn drop_pending(&mut self) {
        self.settled += self.pending.len() as u64;
        self.pending.clear();
        self.pending_bytes = 0;
        self.pending_part_bytes = 0;
        self.position = self.committed;
    }

    /// Discards the pending proposals, which will never commit, so that later entries can be
    /// applied. The node does not serve until [`Replica::end_repair`].
    pub fn begin_repair(&mut self) {
        self.drop_pending();
        self.is_repairing = true;
    }

    /// Records that memory matches the applied entries again.
    pub fn end_repair(&mut self) {
        self.is_repairing = false;
    }

    /// An injected bug for the simulator: keeps writes in memory that will never commit.
    fn forgets_to_rebuild(&mut self) -> bool {
        let forgets = injected("deposed_keeps_memory");
        if forgets {
            self.drop_pending();
        }
        forgets
    }

    /// Creates a proposal for effects that have been executed.
    ///
    /// # Errors
    /// Fails if this node is not serving. The caller must not execute writes in that state.
    pub fn propose_effects(&mut self, effects: &[u8]) -> Result<Proposal, NotServing> {
        let (body, len) = (Body::Effects(Bytes::new()), effects.len() as u64);
        self.propose_encoded(body, len, PendingKind::Effects, |entry, level| {
            entry.encode_with_effects(level, effects)
        })
    }

    /// Returns a slot for which `record` must be postponed, if any. An `Assign` record must wait if
    /// the slot is migrating or has migrated to another shard, and some members do not support slot
    /// epochs (ownership versions) yet.
    ///
    /// An operator may be reclaiming the slot because the target shard is down. Without epochs,
    /// that looks the same as the target giving the slot back. This shard would then forget the
    /// migration, and the target would drop the only copy of the data when it came back.
    pub fn waits_for_epochs(&self, record: &SlotRecord) -> Option<u16> {
        let SlotRecord::Assign { slots, .. } = record else {
            return None;
        };
        let jobs = (self.slots.handed_off().values().map(|job| &job.slots))
            .chain(self.slots.exports().values().map(|job| &job.slots));
        let mut jobs = jobs.filter(|_| self.level < Level::UNITS);
        jobs.find_map(|leaving| leaving.first_common(slots))
    }

    /// Creates a proposal for a slot record, which takes effect when it is applied.
    ///
    /// # Errors
    /// Fails if this node is not serving.
    pub fn propose_record(
        &mut self,
        record: SlotRecord,
    ) -> Result<(RecordId, Proposal), NotServing> {
        let id = RecordId(self.next_record);
        let record = match self.level < Level::UNITS {
            true => without_epochs(record),
            false => record,
        };
        let proposal = self.propose(Body::Record(record), 0, PendingKind::Record(id))?;
        self.next_record += 1;
        Ok((id, proposal))
    }

    /// Starts a *unit*, a large write that is logged in several parts, and returns its id. Returns
    /// `None` if this node may not propose, or if the current format level does not support units.
    pub fn begin_unit(&mut self) -> Option<u64> {
        self.serving().filter(|_| self.level >= Level::UNITS)?;
        let unit = self.next_unit;
        self.next_unit += 1;
        self.my_units.insert(unit, 0);
        Some(unit)
    }

    /// Creates a proposal that appends `content` to a unit. Also returns the content's offset in
    /// the unit.
    ///
    /// # Errors
    /// Fails if this node is not serving or the unit belongs to another leadership.
    pub fn propose_part(
        &mut self,
        unit: u64,
        content: Bytes,
    ) -> Result<(u64, Proposal), NotServing> {
        let len = content.len();
        let from = *self.my_units.get(&unit).ok_or(NotServing)?;
        let body = Body::Part { unit, content };
        let proposal = self.propose(body, 0, PendingKind::Part(len))?;
        self.my_units.insert(unit, from + len as u64);
        Ok((from, proposal))
    }

    /// Creates the final entry of a unit (a large write logged in parts), after the write has been
    /// executed.
    ///
    /// # Errors
    /// Fails if this node may not propose, or if it began the unit in an earlier period of
    /// leadership. Some parts might then be missing from the log, and an entry that referred to
    /// them would stop every member. The caller must not execute the write in these cases.
    pub fn propose_unit(&mut self, unit: u64, pieces: Vec<Piece>) -> Result<Proposal, NotServing> {
        self.next_metadata.parts_len = Some(*self.my_units.get(&unit).ok_or(NotServing)?);
        let len = unit::len_of(&pieces);
        self.propose(Body::Unit { unit, pieces }, len, PendingKind::Effects)
    }

    /// Creates a proposal that cancels a unit (a large write logged in parts).
    ///
    /// # Errors
    /// Fails if this node may not propose. The change of leadership then cancels the unit instead.
    pub fn propose_abort(&mut self, unit: u64) -> Result<Proposal, NotServing> {
        self.propose(Body::Abort(unit), 0, PendingKind::Abort)
    }

    /// Creates a proposal for a change of the [settings](crate::settings), which may be empty. The
    /// entry aborts a unit that never exists, so its loss requires no rollback.
    pub fn propose_settings(&mut self, change: Bytes) -> Option<Proposal> {
        self.serving().filter(|_| self.level >= Level::SETTINGS)?;
        self.next_metadata.settings = change;
        self.propose_abort(0).ok()
    }

    /// Creates a proposal that raises the format level to `to`, which all members must support.
    /// Returns `None` if that level is already in force, another raise is pending, or this node is
    /// not serving.
    pub fn propose_level(&mut self, to: Level) -> Option<Proposal> {
        let raising = |p: &Pending| matches!(p.kind, PendingKind::Raise(_));
        if to <= self.level || self.pending.iter().any(raising) {
            return None;
        }
        self.propose(Body::Raise(to), 0, PendingKind::Raise(to))
            .ok()
    }

    /// Returns the ids of large writes that this node left partly logged when it last led in the
    /// same term. A new term would discard them automatically, but within one term this node must
    /// abort them.
    pub fn stale_units(&self) -> Vec<u64> {
        let mine = |unit: &u64| self.my_units.contains_key(unit);
        let aborted = self
            .pending
            .iter()
            .any(|p| matches!(p.kind, PendingKind::Abort));
        match self.serving() {
            Some(_) if !aborted => self.units.numbers().filter(|unit| !mine(unit)).collect(),
            _ => Vec::new(),
        }
    }

    /// Encodes an entry, records it as pending, and advances the position by `len`.
    fn propose(&mut self, body: Body, len: u64, kind: PendingKind) -> Result<Proposal, NotServing> {
        self.propose_encoded(body, len, kind, Entry::encode)
    }

    fn propose_encoded(
        &mut self,
        body: Body,
        len: u64,
        kind: PendingKind,
        encode: impl FnOnce(&Entry, Level) -> Result<Bytes, EntryError>,
    ) -> Result<Proposal, NotServing> {
        let leadership = self.serving().ok_or(NotServing)?;
        let start = self.position;
        let level = match &body {
            Body::Raise(level) => *level,
            _ => self.level,
        };
        let metadata = match kind {
            PendingKind::Effects | PendingKind::Record(_) => {
                std::mem::take(&mut self.next_metadata)
            }
            PendingKind::Part(_) | PendingKind::Abort | PendingKind::Raise(_) => {
                Metadata::default()
            }
        };
        let times = self.next_times(&body);
        let entry = Entry {
            metadata: Metadata {
                time_ms: times.commit_ms,
                clock_ms: times.clock_ms,
                jumped_from_ms: times.jumped_from_ms,
                reader: self.next_metadata.reader.take(),
                settings: std::mem::take(&mut self.next_metadata.settings),
                standby: self.next_metadata.standby.take(),
                ..metadata
            },
            ..Entry::new(start.0, body)
        };
        // Encoding fails only if the entry needs a higher format level, which should not happen.
        // Multi-part writes and external replication start only once the log has reached their
        // level, and the level never decreases.
        let payload = encode(&entry, level).map_err(|_| NotServing)?;
        let end = JournalPos(start.0 + len);
        self.position = end;
        self.proposed += 1;
        self.pending_bytes += payload.len() as u64;
        if let PendingKind::Part(_) = kind {
            self.pending_part_bytes += payload.len() as u64;
        }
        self.pending.push_back(Pending {
            leadership,
            start,
            end,
            bytes: payload.len(),
            kind,
        });
        Ok(Proposal {
            leadership,
            payload,
        })
    }

    /// Returns a mark that covers all proposals so far. See [`Replica::is_settled`].
    pub fn mark(&self) -> u64 {
        self.proposed
    }

    /// Returns `true` if all proposals before `mark` have been committed and applied on this node.
    pub fn is_settled(&self, mark: u64) -> bool {
        self.settled >= mark
    }

    /// Returns the ids of this node's pending slot records.
    pub fn pending_records(&self) -> Vec<RecordId> {
        let record = |p: &Pending| match p.kind {
            PendingKind::Record(id) => Some(id),
            _ => None,
        };
        self.pending.iter().filter_map(record).collect()
    }

    fn note_end(&mut self, index: u64) {
        if self.ends.len() == ENDS_MAX {
            self.ends.pop_front();
        }
        self.ends.push_back((self.committed, index));
    }

    /// Returns the index of the entry that contains the effects up to `position`, or a later index
    /// if that entry is no longer remembered. Returns `None` if `position` is not committed yet.
    pub fn entry_of(&self, position: JournalPos) -> Option<u64> {
        if position > self.committed {
            return None;
        }
        if position == JournalPos(0) {
            return Some(0);
        }
        let at = self.ends.partition_point(|(end, _)| *end < position);
        let known = self.ends.get(at).map(|(_, index)| *index);
        known.or(self.last.map(|last| last.index))
    }

    /// Returns the effect stream position reached by a node that has the log up to `index`, capped
    /// at the committed position. Returns 0 if that entry is too old to be remembered.
    pub fn position_at(&self, index: u64) -> JournalPos {
        if self.last.is_none_or(|last| index >= last.index) {
            return self.committed;
        }
        let behind = self.ends.partition_point(|(_, entry)| *entry <= index);
        let last = behind.checked_sub(1).and_then(|at| self.ends.get(at));
        last.map_or(JournalPos(0), |(end, _)| *end)
    }

    /// Processes the next committed entry.
    ///
    /// # Errors
    /// Fails if the log contradicts this node's state. The node must then stop.
    pub fn on_committed(&mut self, entry: &Committed) -> Result<Step, Broken> {
        let index = entry.index;
        if let Some(last) = self.last
            && index <= last.index
        {
            return Err(Broken::Order {
                index,
                last: last.index,
            });
        }
        if let Some(front) = self.pending.front()
            && (entry.term, entry.leader) > (front.leadership.term, self.me)
            && !self.drop_harmless()
            && !self.forgets_to_rebuild()
        {
            return Ok(Step::Rebuild);
        }
        self.start_history();
        self.units.on_entry(entry);
        let Some(payload) = &entry.payload else {
            self.check_contained(false);
            self.last = Some(entry.id());
            return Ok(Step::Nothing);
        };
        let Entry {
            start,
            body,
            metadata,
        } = Entry::decode(payload.clone(), self.knows)
            .map_err(|error| Broken::Entry { index, error })?;
        self.check_contained(matches!(body, Body::Part { .. }));
        if self.contains.is_some_and(|upto| index <= upto) {
            self.pass_over(entry.id(), body);
            return Ok(Step::Nothing);
        }

        let mine = match self.pending.front() {
            Some(front) if front.leadership.proposed(self.me, entry) => {
                if front.start.0 != start {
                    return Err(Broken::NotMine {
                        index,
                        start,
                        expected: front.start.0,
                    });
                }
                self.pending.pop_front()
            }
            // A `Rebuilt` record is exempt from the position check, because the offline tool that
            // writes it does not know the position.
            _ if matches!(body, Body::Record(SlotRecord::Rebuilt)) => None,
            _ if start != self.position.0 => {
                return Err(Broken::Gap {
                    index,
                    start,
                    at: self.position.0,
                });
            }
            _ => None,
        };
        let before = self.last.replace(entry.id());
        let was_incomplete = self.is_incomplete();
        if let Some(change) = &metadata.standby {
            let time_ms = metadata.time_ms.unwrap_or(0);
            self.apply_change(entry.id(), time_ms, change, mine.is_some());
        }
        let covered = self.units.base(entry.id()).index;
        self.state.apply(covered, metadata).map_err(|error| {
            let error = EntryError::Encoding(error);
            Broken::Entry { index, error }
        })?;
        if was_incomplete
            && !self.is_incomplete()
            && let Some(history) = &mut self.state.history
        {
            history.restart(index, &self.slots);
        }
        if let Some(mine) = mine {
            self.settled += 1;
            self.pending_bytes -= mine.bytes as u64;
            if let PendingKind::Part(_) = mine.kind {
                self.pending_part_bytes -= mine.bytes as u64;
            }
            return self.on_mine(index, body, mine, before);
        }
        match body {
            Body::Effects(effects) => {
                Ok(self.on_effects(index, effects.len(), Step::Effects(effects)))
            }
            Body::Unit { unit, pieces } => {
                let effects = self.units.end(unit).assemble(&pieces);
                let effects = effects.ok_or(Broken::Unit { index, unit })?;
                let len = effects.stream_len();
                let step = match injected("part_of_unit_applied") {
                    true => Step::Effects(unit::first_half(&effects.to_vec().into())),
                    false => Step::Unit(effects),
                };
                Ok(self.on_effects(index, len, step))
            }
            Body::Record(record) => {
                if let SlotRecord::Rebuilt = record {
                    // Raise the level so that any member that joins can read this record.
                    self.level = self.level.max(Level::REBUILT);
                }
                let outcome = self.apply_record(index, &record);
                Ok(Step::Record {
                    mine: None,
                    record: Box::new(record),
                    outcome,
                })
            }
            Body::Part { unit, content } => {
                self.units.add(unit, before, Some(&content));
                Ok(Step::Nothing)
            }
            Body::Abort(unit) => {
                self.units.end(unit);
                Ok(Step::Nothing)
            }
            Body::Raise(level) => {
                self.level = self.level.max(level);
                Ok(Step::Nothing)
            }
        }
    }

    /// Clears `contains`, the index up to which replayed entries are skipped, if it no longer
    /// applies.
    ///
    /// Entries need skipping only if the snapshot was taken while a large write was partly logged.
    /// The log after the snapshot then starts with that write's first part. If it starts with
    /// anything else, the shard was rebuilt from the snapshot alone. New entries have then reused
    /// those indices and must be applied.
    fn check_contained(&mut self, is_part: bool) {
        if !is_part && !self.units.is_any_open() {
            self.contains = None;
        }
    }

    /// Handles `len` bytes of committed effects that this node has not executed. Returns `step`,
    /// unless the entry is skipped.
    fn on_effects(&mut self, index: u64, len: usize, step: Step) -> Step {
        self.position.0 += len as u64;
        self.committed = self.position;
        self.note_end(index);
        if self.skipped.contains(&index) {
            return Step::Nothing;
        }
        step
    }

    /// Handles the commit of this node's oldest pending proposal.
    fn on_mine(
        &mut self,
        index: u64,
        body: Body,
        mine: Pending,
        before: Option<EntryId>,
    ) -> Result<Step, Broken> {
        let Pending { start, end, .. } = mine;
        match (body, mine.kind) {
            (Body::Effects(_), PendingKind::Effects) => {}
            (Body::Unit { unit, .. }, PendingKind::Effects) => {
                self.units.end(unit);
                self.my_units.remove(&unit);
            }
            (Body::Record(record), PendingKind::Record(id)) => {
                let outcome = self.apply_record(index, &record);
                return Ok(Step::Record {
                    mine: Some(id),
                    record: Box::new(record),
                    outcome,
                });
            }
            (Body::Part { unit, .. }, PendingKind::Part(len)) => {
                self.units.add(unit, before, None);
                return Ok(Step::MyPart(unit, len));
            }
            (Body::Abort(unit), PendingKind::Abort) => {
                self.units.end(unit);
                self.my_units.remove(&unit);
                return Ok(Step::Nothing);
            }
            (Body::Raise(level), PendingKind::Raise(_)) => {
                self.level = self.level.max(level);
                return Ok(Step::Nothing);
            }
            _ => {
                return Err(Broken::NotMine {
                    index,
                    start: start.0,
                    expected: start.0,
                });
            }
        }
        self.committed = end;
        self.note_end(index);
        Ok(Step::Mine(end))
    }

    /// Skips an entry whose writes are already in the snapshot. It only tracks the parts of large
    /// writes, since such a write may complete after the snapshot.
    fn pass_over(&mut self, id: EntryId, body: Body) {
        let before = self.last.replace(id);
        match body {
            Body::Part { unit, content } => self.units.add(unit, before, Some(&content)),
            Body::Unit { unit, .. } | Body::Abort(unit) => drop(self.units.end(unit)),
            Body::Effects(_) | Body::Record(_) | Body::Raise(_) => {}
        }
    }
}
