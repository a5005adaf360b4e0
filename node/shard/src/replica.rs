//! What one data node knows of its place in the shard's log: what it has executed, what of that is
//! committed, and whether its memory may be trusted. Pure: no I/O, no clock.
//!
//! ```text
//!   log        … committed ────────────────┐ proposed by me, not committed ─┐
//!   entries    [e1][e2][e3][e4]            │ [e5][e6][e7]                   │
//!   memory     e1 … e4 applied or executed │ e5 … e7 executed               │
//!                                 committed┘                        position┘
//! ```
//!
//! A primary executes first and proposes behind, so its memory is ahead of the commit by `pending`.
//! The rules that keep that honest:
//!
//! 1. Proposals are made only while *serving*: as the leader, which the group announces once everything before it
//!    is applied, and with nothing pending from an earlier leadership.
//! 2. A committed entry of the pending leadership and my own hand is the front of `pending`, in order: the log keeps a
//!    leader's order, and a proposal is never skipped (the group fences them to the leadership).
//! 3. A committed entry of a later leader while `pending` is not empty says that the rest of `pending` never
//!    commits: entries of one leader stand in the log before all of a later one. One term can have several leaders, the
//!    later with the greater id. So does a leadership of my own that begins while something is pending. Memory then holds what no history contains, and is thrown
//!    away ([`Step::Rebuild`]).
//!
//! Slot records are not executed ahead: they take effect when applied, on the primary too.
//!
//! Effects that are too long for one entry are logged as a unit: see [`super::unit`].

use super::entry::{Body, Entry, EntryError, Level};
use super::state::{Metadata, ShardState};
use super::unit::{self, OpenUnits, Piece};
use crate::JournalPos;
use bytes::Bytes;
use holdfast_ids::MemberId;
use holdfast_raft_log::planted::planted;
use holdfast_raft_log::{Committed, EntryId, Leadership, LeadershipId};
use holdfast_slot_migration::{Applied, ShardSlots, SlotEpochs, SlotError, SlotRecord};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Names a proposed slot record until its outcome is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordId(pub u64);

#[derive(Debug)]
enum PendingKind {
    /// [`Body::Effects`] or [`Body::Unit`].
    Effects,
    Record(RecordId),
    /// So much of a unit's content.
    Part(usize),
    Abort,
    Raise(Level),
}

#[derive(Debug)]
struct Pending {
    leadership: LeadershipId,
    start: JournalPos,
    end: JournalPos,
    /// Length of the entry.
    bytes: usize,
    kind: PendingKind,
}

/// What a committed entry asks of the executor.
#[derive(Debug)]
pub enum Step {
    /// Nothing to do to the data.
    Nothing,
    /// Executed here before: replies up to this position may leave.
    Mine(JournalPos),
    /// So many bytes of a unit that this node logs are committed.
    MyPart(u64, usize),
    /// Effects of another node: to be applied to the engine.
    Effects(Bytes),
    /// A slot record has been applied to the slots; `mine` names it if it was proposed here.
    Record {
        /// The name that [`Replica::propose_record`] gave it, if this node proposed it.
        mine: Option<RecordId>,
        record: Box<SlotRecord>,
        /// What became of it: an error means that it changed nothing, on every member alike.
        outcome: Result<Applied, SlotError>,
    },
    /// The entry was not consumed: memory holds what will never commit. Rebuild the engine and the
    /// replica from the last snapshot and the committed log, then offer the entry again.
    Rebuild,
}

/// Committed entries whose place in the effect stream is remembered.
pub(crate) const ENDS_MAX: usize = 4096;

/// The replica's bookkeeping. Owned by the executor.
#[derive(Debug)]
pub struct Replica {
    me: MemberId,
    position: JournalPos,
    committed: JournalPos,
    last: Option<EntryId>,
    pending: VecDeque<Pending>,
    /// Where the newest committed entries with effects end, and their indexes.
    ends: VecDeque<(JournalPos, u64)>,
    /// Proposals made and proposals settled since this value was made; their difference is `pending.len()`.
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
    /// The newest one that this node reads.
    knows: Level,
    units: OpenUnits,
    /// Units that this node logs in the present leadership, and how much of each it has proposed.
    my_units: BTreeMap<u64, u64>,
    next_unit: u64,
    /// Bytes of all pending entries.
    pending_bytes: u64,
    pending_part_bytes: u64,
    /// Entries up to this index are in memory already, though not all up to `last` are to be passed over: see
    /// [`super::unit`], 3.
    contains: Option<u64>,
    /// Entries whose effects are left out, as an operator has decided on this node.
    skipped: Arc<BTreeSet<u64>>,
}

/// A proposal, ready for the group.
#[derive(Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The leadership that it is fenced to.
    pub leadership: LeadershipId,
    pub payload: Bytes,
}

/// This node does not serve: nothing may be proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotServing;

/// The log contradicts what this node holds. Never to be survived: the node stops.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Broken {
    /// An entry does not begin where the one before it ended.
    #[error("log entry {index} begins at position {start}, this node is at {at}")]
    Gap {
        index: u64,
        /// Where it says it begins.
        start: u64,
        /// Where this node's data ends.
        at: u64,
    },
    /// Effects name parts that are not in the log.
    #[error("log entry {index} ends unit {unit}, of which parts are missing")]
    Unit { index: u64, unit: u64 },
    /// An entry cannot be read.
    #[error("log entry {index}: {error}")]
    Entry { index: u64, error: EntryError },
    /// An entry of this node's own hand is not the one that it proposed next.
    #[error(
        "log entry {index} is not what this node proposed (position {start}, expected {expected})"
    )]
    NotMine {
        index: u64,
        start: u64,
        /// Where the oldest proposal begins.
        expected: u64,
    },
    /// Entries come out of order.
    #[error("log entry {index} after {last}")]
    Order {
        index: u64,
        /// The last one applied.
        last: u64,
    },
}

/// A record for members of the first level, which know of no epochs. Those of assigned slots are raised
/// when the level has been; others can be left out only if they are the least.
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
    /// A replica of an empty shard.
    pub fn new(me: MemberId, slots: ShardSlots) -> Replica {
        Replica::restored(me, slots, JournalPos(0), None)
    }

    /// A replica as a snapshot holds it: everything up to `last` is in memory and ends at `position`.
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
        }
    }

    /// The same replica with this format level in force.
    pub fn at_level(mut self, level: Level) -> Replica {
        self.level = level;
        self
    }

    /// Sets the state that was loaded from a snapshot.
    pub fn with_state(mut self, state: ShardState) -> Replica {
        self.state = state;
        self
    }

    /// The same replica on a node that reads levels up to this one.
    pub fn knowing(mut self, level: Level) -> Replica {
        self.knows = level;
        self
    }

    /// The same replica if its snapshot has the data up to this entry, and not just up to the last one that it covers.
    pub fn containing(mut self, index: u64) -> Replica {
        self.contains = Some(index);
        self
    }

    /// The same replica, leaving out the effects of these entries.
    pub fn skipping(mut self, entries: Arc<BTreeSet<u64>>) -> Replica {
        self.skipped = entries;
        self
    }

    /// Goes on with the names of `before`, which this replica replaces, be it that of another shard: a name is never used
    /// twice.
    pub fn continue_names(&mut self, before: &Replica) {
        self.next_record = self.next_record.max(before.next_record);
        self.next_unit = self.next_unit.max(before.next_unit);
    }

    /// Takes the place of `before`, in the same shard.
    pub fn replace(&mut self, before: &Replica) {
        self.continue_names(before);
        self.skipped = before.skipped.clone();
        self.knows = before.knows;
    }

    /// The format level in force.
    pub fn level(&self) -> Level {
        self.level
    }

    /// The format level that is in force for what is proposed next. It may not be committed yet, and
    /// then nothing behind it is.
    pub fn next_level(&self) -> Level {
        let raised = self.pending.iter().filter_map(|p| match p.kind {
            PendingKind::Raise(level) => Some(level),
            _ => None,
        });
        raised.fold(self.level, Level::max)
    }

    /// The newest format level that this node reads.
    pub fn knows(&self) -> Level {
        self.knows
    }

    /// The last entry that a snapshot taken now covers for the log, and the last one whose effects it has.
    pub fn covers(&self) -> Option<(EntryId, EntryId)> {
        self.last.map(|last| (self.units.base(last), last))
    }

    /// Bytes of the parts of units that other nodes have begun and not ended.
    pub fn unit_bytes(&self) -> usize {
        self.units.bytes()
    }

    /// Bytes of entries that were proposed here and have no outcome: of all, and of those that are parts.
    pub fn pending_bytes(&self) -> (u64, u64) {
        (self.pending_bytes, self.pending_part_bytes)
    }

    pub fn me(&self) -> MemberId {
        self.me
    }

    /// Behind everything executed here.
    pub fn position(&self) -> JournalPos {
        self.position
    }

    /// Behind everything committed and in memory here.
    pub fn committed(&self) -> JournalPos {
        self.committed
    }

    /// The last entry applied.
    pub fn last_applied(&self) -> Option<EntryId> {
        self.last
    }

    /// Whether memory holds effects of entries behind the last one applied: so it is for a while after a start from a
    /// snapshot that was taken while a unit was open.
    pub fn is_ahead(&self) -> bool {
        let last = self.last.map_or(0, |last| last.index);
        self.contains.is_some_and(|upto| upto > last)
    }

    /// The shard's slots, as committed.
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

    /// Proposals without an outcome.
    pub fn pending_len(&self) -> usize {
        self.pending.len()
    }

    /// What the group says of this node's leadership.
    pub fn leadership(&self) -> &Leadership {
        &self.leadership
    }

    /// Whether this node takes itself for the leader, and the entry is a later one's.
    pub fn is_succeeded_by(&self, entry: &Committed) -> bool {
        let leads =
            |leadership: &LeadershipId| (entry.term, entry.leader) <= (leadership.term, self.me);
        matches!(&self.leadership, Leadership::Leader(leadership) if !leads(leadership))
    }

    /// Whether the next committed entries are nothing but effects that this node has executed
    /// itself: memory has them.
    pub fn are_own_effects(&self, entries: &VecDeque<Committed>) -> bool {
        let is_own = |(entry, own): (&Committed, &Pending)| {
            matches!(own.kind, PendingKind::Effects)
                && entry.payload.is_some()
                && own.leadership.proposed(self.me, entry)
        };
        entries.len() <= self.pending.len() && entries.iter().zip(&self.pending).all(is_own)
    }

    /// The leadership in which this node serves, if it does.
    pub fn serving(&self) -> Option<LeadershipId> {
        match self.leadership {
            Leadership::Leader(leadership)
                if self.pending.iter().all(|p| p.leadership == leadership) =>
            {
                Some(leadership)
            }
            Leadership::Leader(_) | Leadership::Follower { .. } => None,
        }
    }

    /// Takes the news of an election. Returns whether the memory is to be rebuilt before this node
    /// can serve: what an earlier leadership left pending is lost.
    ///
    /// News that this node leads may come late. If an entry of a later leader is in memory already,
    /// this node follows.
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
            // Those that are in the log are ended by the first entries of the leadership: `stale_units`.
            self.my_units.clear();
            self.next_metadata = Metadata::default();
        }
        self.leadership = leadership;
        if matches!(leadership, Leadership::Leader(_)) && self.serving().is_none() {
            let _ = self.drop_harmless() || self.forgets_to_rebuild();
        }
        matches!(leadership, Leadership::Leader(_)) && self.serving().is_none()
    }

    /// Gives up what is pending and will never commit, if nothing of it is in memory: parts of units, and what is about the log itself.
    /// Whether that was so.
    fn drop_harmless(&mut self) -> bool {
        let harmless = |p: &Pending| match p.kind {
            PendingKind::Part(_) | PendingKind::Abort | PendingKind::Raise(_) => true,
            // Whoever proposed a record waits for its outcome.
            PendingKind::Effects | PendingKind::Record(_) => false,
        };
        let all = self.pending.iter().all(harmless);
        if all {
            self.settled += self.pending.len() as u64;
            self.pending.clear();
            self.pending_bytes = 0;
            self.pending_part_bytes = 0;
        }
        all
    }

    /// The mistake of keeping memory that will never commit, where the simulator puts it back.
    fn forgets_to_rebuild(&mut self) -> bool {
        let forgets = planted("deposed_keeps_memory");
        if forgets {
            self.pending.clear();
            self.pending_bytes = 0;
            self.pending_part_bytes = 0;
            self.position = self.committed;
        }
        forgets
    }

    /// Makes an entry of effects that have been executed.
    ///
    /// # Errors
    /// This node does not serve; the effects must not have been executed.
    pub fn propose_effects(&mut self, effects: Bytes) -> Result<Proposal, NotServing> {
        let len = effects.len() as u64;
        self.propose(Body::Effects(effects), len, PendingKind::Effects)
    }

    /// A slot for which this record has to wait until all members know epochs.
    ///
    /// A slot that was handed off comes back without an epoch before that. It then looks as if its target had
    /// returned it. But an operator may be taking it because the target is gone. The hand-off would be
    /// forgotten, and the target would drop the only copy when it is back.
    pub fn waits_for_epochs(&self, record: &SlotRecord) -> Option<u16> {
        let SlotRecord::Assign { slots, .. } = record else {
            return None;
        };
        let jobs = (self.slots.handed_off().values().map(|job| &job.slots))
            .chain(self.slots.exports().values().map(|job| &job.slots));
        let mut jobs = jobs.filter(|_| self.level < Level::UNITS);
        jobs.find_map(|leaving| leaving.first_common(slots))
    }

    /// Makes an entry of a slot record. It takes effect when it is applied.
    ///
    /// # Errors
    /// This node does not serve.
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

    /// Begins a unit. `None` if this node does not serve, or a member does not know units.
    pub fn begin_unit(&mut self) -> Option<u64> {
        self.serving().filter(|_| self.level >= Level::UNITS)?;
        let unit = self.next_unit;
        self.next_unit += 1;
        self.my_units.insert(unit, 0);
        Some(unit)
    }

    /// Makes an entry of more content of a unit. Returns where in the unit it begins, too.
    ///
    /// # Errors
    /// This node does not serve, or the unit is not one of its leadership.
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

    /// Makes the entry with which a unit takes effect. Its effects have been executed.
    ///
    /// # Errors
    /// This node does not serve, or the unit is not one of its leadership; the effects must not have been
    /// executed. Every member would stop at an entry that names what the log does not have.
    pub fn propose_unit(&mut self, unit: u64, pieces: Vec<Piece>) -> Result<Proposal, NotServing> {
        if !self.my_units.contains_key(&unit) {
            return Err(NotServing);
        }
        let len = unit::len_of(&pieces);
        self.propose(Body::Unit { unit, pieces }, len, PendingKind::Effects)
    }

    /// Makes an entry that ends a unit without effect.
    ///
    /// # Errors
    /// This node does not serve: the unit ends by itself.
    pub fn propose_abort(&mut self, unit: u64) -> Result<Proposal, NotServing> {
        self.propose(Body::Abort(unit), 0, PendingKind::Abort)
    }

    /// Makes an entry that raises the format level to `to`, which every member knows. `None` if it is in force, or about to be.
    pub fn propose_level(&mut self, to: Level) -> Option<Proposal> {
        let raising = |p: &Pending| matches!(p.kind, PendingKind::Raise(_));
        if to <= self.level || self.pending.iter().any(raising) {
            return None;
        }
        self.propose(Body::Raise(to), 0, PendingKind::Raise(to))
            .ok()
    }

    /// Units that this node began in an earlier leadership of the same term. Nobody will end them but it.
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

    /// Encodes an entry and notes that it is pending; it advances the position by `len`.
    fn propose(&mut self, body: Body, len: u64, kind: PendingKind) -> Result<Proposal, NotServing> {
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
        let entry = Entry {
            metadata,
            ..Entry::new(start.0, body)
        };
        // Units, and following, are begun where their level is in force, and it never falls.
        let payload = entry.encode(level).map_err(|_| NotServing)?;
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

    /// A mark behind everything proposed so far; see [`Replica::is_settled`].
    pub fn mark(&self) -> u64 {
        self.proposed
    }

    /// Whether everything proposed before the mark is committed and applied here.
    pub fn is_settled(&self, mark: u64) -> bool {
        self.settled >= mark
    }

    /// Names of slot records proposed here that have no outcome.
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

    /// The entry that has the effects up to `position`, or a later one if that is long ago; `None` while it is not
    /// committed.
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

    /// Up to where a node has all effects that holds the log up to the entry `index`. No more than is committed; 0 if that
    /// entry is older than those that are remembered.
    pub fn position_at(&self, index: u64) -> JournalPos {
        if self.last.is_none_or(|last| index >= last.index) {
            return self.committed;
        }
        let behind = self.ends.partition_point(|(_, entry)| *entry <= index);
        let last = behind.checked_sub(1).and_then(|at| self.ends.get(at));
        last.map_or(JournalPos(0), |(end, _)| *end)
    }

    /// Takes the next committed entry.
    ///
    /// # Errors
    /// The log contradicts this node's data: the node must stop.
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
            // It was written while the node was stopped, by somebody who does not know the
            // position.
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
        self.state.apply(metadata);
        if let Some(mine) = mine {
            self.settled += 1;
            self.pending_bytes -= mine.bytes as u64;
            if let PendingKind::Part(_) = mine.kind {
                self.pending_part_bytes -= mine.bytes as u64;
            }
            return self.on_mine(index, body, mine, before);
        }
        match body {
            Body::Effects(effects) => Ok(self.on_effects(index, effects)),
            Body::Unit { unit, pieces } => {
                let parts = self.units.end(unit);
                let effects = unit::assemble(&pieces, parts).ok_or(Broken::Unit { index, unit })?;
                match self.on_effects(index, effects) {
                    Step::Effects(effects) if planted("part_of_unit_applied") => {
                        Ok(Step::Effects(unit::first_half(&effects)))
                    }
                    step => Ok(step),
                }
            }
            Body::Record(record) => {
                if let SlotRecord::Rebuilt = record {
                    // Nobody who joins may be unable to read it.
                    self.level = self.level.max(Level::REBUILT);
                }
                let outcome = self.slots.apply(&record);
                Ok(Step::Record {
                    mine: None,
                    record: Box::new(record),
                    outcome,
                })
            }
            Body::Part { unit, content } => {
                self.units.add(unit, before, Some(content));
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

    /// A snapshot holds entries behind the one that it replaces only while a large write is open, from its first part on. If
    /// there is none, the shard was rebuilt from this snapshot alone: other entries have taken the place of those.
    fn check_contained(&mut self, is_part: bool) {
        if !is_part && !self.units.is_any_open() {
            self.contains = None;
        }
    }

    /// Effects that were not executed here.
    fn on_effects(&mut self, index: u64, effects: Bytes) -> Step {
        self.position.0 += effects.len() as u64;
        self.committed = self.position;
        self.note_end(index);
        if self.skipped.contains(&index) {
            return Step::Nothing;
        }
        Step::Effects(effects)
    }

    /// The oldest proposal of this node is committed, as this entry.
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
                let outcome = self.slots.apply(&record);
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

    /// An entry that the snapshot contains: only its part in open units is news.
    fn pass_over(&mut self, id: EntryId, body: Body) {
        let before = self.last.replace(id);
        match body {
            Body::Part { unit, content } => self.units.add(unit, before, Some(content)),
            Body::Unit { unit, .. } | Body::Abort(unit) => drop(self.units.end(unit)),
            Body::Effects(_) | Body::Record(_) | Body::Raise(_) => {}
        }
    }
}
