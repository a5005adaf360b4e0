//! The boundary between executing a write and acknowledging it.
//!
//! The executor appends the effects of each turn (one iteration of its event loop) to a
//! [`Journal`], and learns from the journal how far they are durable. Effects are the commands that
//! reproduce a write on a replica.

#[cfg(test)]
pub(crate) mod mock_group;
pub mod quorum;
mod recoveries;
pub(crate) mod status;

use crate::journal::quorum::QuorumJournal;
use crate::texts::LOADING;
use holdfast_ids::NodeId;
use holdfast_raft_log::Moment;
pub use holdfast_shard::JournalPos;
use holdfast_shard::entry::Level;
use holdfast_shard::origin::Origin;
use holdfast_shard::state::{Metadata, ShardState};
use holdfast_shard::unit::Span;
use holdfast_slot_migration::{ShardSlots, SlotRecord};
use std::any::Any;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

/// The primary's view of a replica of this shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaView {
    /// The node's ID on the cluster bus.
    pub node: NodeId,
    /// The position up to which the replica is known to have everything on disk. `None` while it
    /// still needs a snapshot.
    pub acked: Option<JournalPos>,
    /// Time since the replica was last known to be following.
    pub silent: Duration,
}

/// Receives the stream of executed writes, and tracks how much of it is durable. Under
/// `durability quorum` this is the Raft log. The executor calls the journal on its own thread, so
/// no method may block.
pub trait Journal: Any + Send {
    /// Appends a batch of effects (the commands that replicate executed writes) as one entry, and
    /// returns the position after it. `effects` is never empty.
    fn append(&mut self, effects: &[u8]) -> JournalPos;

    /// Returns the position after the last appended entry.
    fn position(&self) -> JournalPos;

    /// Returns the replication offset to advertise to the cluster. A replica is offered to clients
    /// for reads only if its offset is not 0.
    fn advertised_offset(&self) -> u64 {
        self.position().0
    }

    /// Returns the position up to which no write can be lost. Never decreases during the journal's
    /// lifetime.
    fn durable(&self) -> JournalPos;

    /// Returns the number of entries that are appended but not yet durable.
    fn in_flight(&self) -> usize {
        0
    }

    /// Returns the size in bytes of the entries that are not yet durable. Entries that hold only a
    /// part of a large write are not counted.
    fn in_flight_bytes(&self) -> u64 {
        self.position().0.saturating_sub(self.durable().0)
    }

    /// Returns the memory used by the cache of recent entries. Entries stay cached after they are
    /// durable, to serve members that lag slightly.
    fn cached_bytes(&self) -> u64 {
        0
    }

    /// Returns the memory of all entries, including those that wait for a disk or the quorum.
    fn memory_bytes(&self) -> u64 {
        self.position().0.saturating_sub(self.durable().0)
    }

    /// Whether the effects have a consumer. If not, the engine does not encode them and replies
    /// never wait.
    fn wants_effects(&self) -> bool;

    /// Whether replies wait for [`Journal::durable`].
    fn gates_replies(&self) -> bool;

    /// Whether this node may still answer reads, according to a fresh clock reading. Checked after
    /// the reads have executed.
    fn lease_valid(&self) -> bool;

    /// Returns the latest time at which a quorum is known to have accepted this node as its leader.
    /// Every quorum response advances it, even one that arrives too late to renew the lease.
    fn followed_since(&self) -> Option<Moment> {
        None
    }

    /// Starts asking a quorum to confirm that this node is still the leader. Reads wait for this if
    /// they are configured not to rely on the lease, or if the lease has expired.
    fn begin_round(&mut self) {}

    /// Whether a quorum has confirmed this node's leadership since the last
    /// [`Journal::begin_round`]. If so, reads executed before that call may be answered.
    fn round_done(&self) -> bool {
        self.lease_valid()
    }

    /// Returns the shard's slots according to its log, or `None` without a replicated log.
    fn slots(&self) -> Option<&ShardSlots> {
        None
    }

    /// Returns the term in which this node serves as leader, with all earlier entries applied.
    /// Returns `None` if it is not serving.
    fn serving(&self) -> Option<u64> {
        None
    }

    /// Proposes a log entry that changes the shard's slot state. It is ordered after all writes
    /// appended so far. Returns `false` if this node is not the active leader.
    fn propose_slots(&mut self, _: SlotRecord) -> bool {
        false
    }

    /// Whether the in-memory keyspace matches the log. If not, it is being rebuilt and may be empty
    /// in the meantime.
    fn is_trusted(&self) -> bool {
        true
    }

    /// Whether all of the shard's data is in memory. If not, a key that is missing from memory may
    /// still exist.
    fn is_whole(&self) -> bool {
        true
    }

    /// Returns the maximum size in bytes of the effects of one command or transaction.
    fn entry_bytes_max(&self) -> usize {
        usize::MAX
    }

    /// Receives this machine's clocks, and returns the time by which the data expires.
    fn on_time(&mut self, own_ms: u64, _mono_ms: u64) -> holdfast_raft_log::ShardTime {
        holdfast_raft_log::ShardTime::certain(own_ms)
    }

    /// Returns the log format version that all members support, which limits what may be logged.
    /// Returns `None` without a replicated log.
    fn level(&self) -> Option<Level> {
        None
    }

    /// Whether `level` is in force or proposed. Effects may use a proposed level, because they cannot
    /// commit before it does. Only the leader's answer is current.
    fn reaches(&self, level: Level) -> bool {
        self.level().is_none_or(|it| it >= level)
    }

    /// Whether effects may contain values of module types, which requires that every member
    /// supports them.
    fn logs_modules(&self) -> bool {
        self.reaches(Level::MODULES)
    }

    /// Whether effects may contain state that Redis 8 introduced, which requires that every member
    /// supports it.
    fn logs_redis8(&self) -> bool {
        self.reaches(Level::REDIS_8)
    }

    /// The shard's committed state other than keys and slots. `None` without a shard log.
    fn shard_state(&self) -> Option<&ShardState> {
        None
    }

    /// Returns the metadata that will be attached to the next log entry that holds writes or a slot
    /// change. Returns `None` without a Raft log.
    fn next_metadata(&mut self) -> Option<&mut Metadata> {
        None
    }

    /// Starts a unit, which is a large write that is logged as several entries and takes effect
    /// only with a final one. Returns the unit's ID, or `None` if this journal does not need units
    /// or cannot use them now.
    fn begin_unit(&mut self) -> Option<u64> {
        None
    }

    /// Logs another part of a large write that was started with [`Journal::begin_unit`]. Returns
    /// `false` if leadership has changed since then.
    fn append_part(&mut self, _unit: u64, _content: Vec<u8>) -> bool {
        false
    }

    /// Logs the final entry of a large write that was started with [`Journal::begin_unit`], which
    /// makes it take effect. Returns the position after it.
    ///
    /// The write is assembled from the spans. Each refers either to bytes of `literal` or to parts
    /// that are already logged.
    fn append_unit(&mut self, _unit: u64, literal: &[u8], _spans: Vec<Span>) -> JournalPos {
        self.append(literal)
    }

    /// Abandons a large write that was started with [`Journal::begin_unit`]. Its logged parts have
    /// no effect.
    fn abort_unit(&mut self, _unit: u64) {}

    /// Runs periodic maintenance. Called several times per second, and when this node starts
    /// serving.
    fn tick(&mut self) {}

    /// Reports whether any client of this node is in `READONLY` mode, regardless of the node's
    /// current role.
    fn show_readers(&mut self, _any: bool) {}

    /// Returns the number of other nodes that are known to have everything up to `upto` on disk.
    fn copies(&self, _upto: JournalPos) -> usize {
        0
    }

    /// Whether this node has everything up to `upto` in a log on its disk.
    fn is_on_disk(&self, _upto: JournalPos) -> bool {
        false
    }

    /// On a primary, returns the replicas that are following it.
    fn replicas(&self) -> Vec<ReplicaView> {
        Vec::new()
    }

    /// On a replica without a leader, returns the seconds since the last contact with one, or -1 if
    /// there never was any.
    fn leaderless_s(&self) -> Option<i64> {
        None
    }

    /// On a replica, returns the number of committed entries as of the last contact with the
    /// leader, and how many of them are applied.
    fn entry_progress(&self) -> (u64, u64) {
        (0, 0)
    }

    /// Returns the error text if data commands cannot be executed now. `write` says whether the
    /// command is a write.
    fn refusal(&self, _write: bool) -> Option<&'static str> {
        None
    }

    /// Whether this node has yet to read its shard's log.
    fn is_unread(&self) -> bool {
        false
    }

    /// Appends this journal's `name:value` lines to `INFO durability`.
    fn info(&self, _out: &mut String) {}
}

/// A node's journal. It dereferences to what all kinds have in common.
pub enum AnyJournal {
    Async(AsyncJournal),
    Unopened(UnopenedLog),
    Quorum(Box<QuorumJournal>),
    /// A test's substitute for a shard's log.
    Mock(Box<dyn Journal>),
}

impl AnyJournal {
    /// Returns the journal under `durability async`.
    pub fn plain(&mut self) -> Option<&mut AsyncJournal> {
        match self {
            AnyJournal::Async(journal) => Some(journal),
            _ => None,
        }
    }

    /// Returns the journal of a member whose shard's log is open.
    pub fn quorum(&self) -> Option<&QuorumJournal> {
        match self {
            AnyJournal::Quorum(journal) => Some(journal),
            _ => None,
        }
    }

    pub fn quorum_mut(&mut self) -> Option<&mut QuorumJournal> {
        match self {
            AnyJournal::Quorum(journal) => Some(journal),
            _ => None,
        }
    }
}

impl From<QuorumJournal> for AnyJournal {
    fn from(journal: QuorumJournal) -> AnyJournal {
        AnyJournal::Quorum(Box::new(journal))
    }
}

// Inlined, so that the compiler replaces the virtual call with a branch.
impl Deref for AnyJournal {
    type Target = dyn Journal;

    #[inline(always)]
    fn deref(&self) -> &dyn Journal {
        match self {
            AnyJournal::Async(journal) => journal,
            AnyJournal::Unopened(journal) => journal,
            AnyJournal::Quorum(journal) => &**journal,
            AnyJournal::Mock(journal) => &**journal,
        }
    }
}

impl DerefMut for AnyJournal {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut dyn Journal {
        match self {
            AnyJournal::Async(journal) => journal,
            AnyJournal::Unopened(journal) => journal,
            AnyJournal::Quorum(journal) => &mut **journal,
            AnyJournal::Mock(journal) => &mut **journal,
        }
    }
}

impl dyn Journal {
    /// Returns the external primary that this shard replicates (`REPLICAOF`), as recorded in its
    /// log, with the committed offset in that primary's stream.
    pub(crate) fn origin(&self) -> Option<&Origin> {
        self.shard_state()?.origin.as_ref()
    }

    /// Sets the state of replication from an external primary that the next log entry will record.
    /// `origin` holds the offset reached in that primary's stream. `None` records that replication
    /// has ended.
    pub(crate) fn note_origin(&mut self, origin: Option<Origin>) {
        if let Some(metadata) = self.next_metadata() {
            metadata.origin = Some(origin);
        }
    }
}

/// The journal for `durability async`: replies never wait, and effects are encoded only if they
/// have a consumer.
#[derive(Debug, Default)]
pub struct AsyncJournal {
    position: JournalPos,
    wants_effects: bool,
    /// The offset that each replica has acknowledged.
    acks: Vec<u64>,
}

impl AsyncJournal {
    /// Sets whether the effects have a consumer.
    pub fn set_wants_effects(&mut self, wants: bool) {
        self.wants_effects = wants;
    }

    /// Sets the position at which the stream continues, as taken from a primary or a file.
    pub fn set_position(&mut self, position: JournalPos) {
        self.position = position;
    }

    /// Sets the offset that each replica has acknowledged.
    pub fn set_acks(&mut self, acks: Vec<u64>) {
        self.acks = acks;
    }
}

impl Journal for AsyncJournal {
    fn append(&mut self, effects: &[u8]) -> JournalPos {
        self.position.0 += effects.len() as u64;
        self.position
    }

    fn position(&self) -> JournalPos {
        self.position
    }

    fn durable(&self) -> JournalPos {
        self.position
    }

    fn wants_effects(&self) -> bool {
        self.wants_effects
    }

    fn copies(&self, upto: JournalPos) -> usize {
        self.acks.iter().filter(|acked| **acked >= upto.0).count()
    }

    fn gates_replies(&self) -> bool {
        false
    }

    fn lease_valid(&self) -> bool {
        true
    }
}

/// Placeholder journal until the shard's log is open. Refuses all data commands, because it is not
/// even known yet whether the shard is empty.
#[derive(Debug, Default)]
pub struct UnopenedLog;

impl Journal for UnopenedLog {
    fn append(&mut self, _: &[u8]) -> JournalPos {
        unreachable!("a command produced effects before the shard's log was opened")
    }

    fn position(&self) -> JournalPos {
        JournalPos::default()
    }

    fn durable(&self) -> JournalPos {
        JournalPos::default()
    }

    fn wants_effects(&self) -> bool {
        false
    }

    fn gates_replies(&self) -> bool {
        true
    }

    fn lease_valid(&self) -> bool {
        false
    }

    fn refusal(&self, _: bool) -> Option<&'static str> {
        Some(LOADING)
    }

    fn is_unread(&self) -> bool {
        true
    }
}

/// Unit for the log's size thresholds. It is one KiB in the simulator, so that short runs also
/// exercise large writes.
pub const MIB: usize = if cfg!(madsim) { 1 << 10 } else { 1 << 20 };
