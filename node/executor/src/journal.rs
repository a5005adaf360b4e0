//! The seam between "executed" and "acknowledged": one way to append a turn's effects, one way to
//! learn how far they are durable.

use crate::durable::journal::QuorumJournal;
use crate::texts::LOADING;
use holdfast_ids::NodeId;
use holdfast_raft_log::Moment;
pub use holdfast_shard::JournalPos;
use holdfast_shard::entry::Level;
use holdfast_shard::origin::Origin;
use holdfast_shard::state::{Metadata, ShardState};
use holdfast_shard::unit::Span;
use holdfast_slot_migration::{ShardSlots, SlotRecord};
use std::time::Duration;

/// Another node that keeps this shard's data, as its primary sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaView {
    /// The node's name on the cluster bus.
    pub node: NodeId,
    /// Up to where it surely has everything on its disk. `None` while it lacks what comes before the log.
    pub acked: Option<JournalPos>,
    /// How long ago it was last known to follow.
    pub silent: Duration,
}

/// Where a turn's effects go. The executor owns one and asks it on its own thread; nothing here may block.
pub trait Journal: Send {
    /// Appends the effects of one turn, or of several, as one entry and returns the position behind them. Never called
    /// with nothing.
    fn append(&mut self, effects: &[u8]) -> JournalPos;

    /// The position behind the last entry appended.
    fn position(&self) -> JournalPos;

    /// The replication offset that the cluster is told. Clients are told to read from a replica
    /// unless it is 0.
    fn told_offset(&self) -> u64 {
        self.position().0
    }

    /// Up to where nothing can be lost any more. Only ever grows while one journal lives.
    fn durable(&self) -> JournalPos;

    /// How many entries are on their way to durability.
    fn in_flight(&self) -> usize {
        0
    }

    /// Their bytes. Parts of units are left out.
    fn in_flight_bytes(&self) -> u64 {
        self.position().0.saturating_sub(self.durable().0)
    }

    /// Bytes of memory that the newest entries take, also once they are durable: members that are a
    /// little behind get them from there.
    fn cached_bytes(&self) -> u64 {
        0
    }

    /// Takes the news that all up to `upto` is durable.
    fn on_durable(&mut self, upto: JournalPos);

    /// Whether anybody reads the effects. If not, the engine does not encode them and replies wait for nothing.
    fn wants_effects(&self) -> bool;

    /// Whether replies wait for [`Journal::durable`].
    fn gates_replies(&self) -> bool;

    /// Whether, by a clock read now, this node may still answer reads. Asked after they have executed.
    fn lease_valid(&self) -> bool;

    /// Since when a quorum is known to follow this node. Each of its answers makes this later, also
    /// one that comes too late for the lease.
    fn followed_since(&self) -> Option<Moment> {
        None
    }

    /// Has a quorum confirm that this node still serves, in a round that begins now: for reads that
    /// trust no lease, or have none.
    fn begin_round(&mut self) {}

    /// Whether the round that was begun last is complete. What had executed before it began may then be answered.
    fn round_done(&self) -> bool {
        self.lease_valid()
    }

    /// The shard's slots as its log has decided them; `None` where there is no such log.
    fn slots(&self) -> Option<&ShardSlots> {
        None
    }

    /// The term in which this node serves its shard, with everything before the term applied; `None` if it does not.
    fn serving(&self) -> Option<u64> {
        None
    }

    /// Proposes a slot record, behind all effects appended so far. `false` if this node does not serve.
    fn propose_slots(&mut self, _: SlotRecord) -> bool {
        false
    }

    /// Whether the keyspace in memory is the one that the log describes. If not, it is being rebuilt, and may be empty meanwhile.
    fn is_trusted(&self) -> bool {
        true
    }

    /// Whether all of the shard's data is in memory. If not, what is missing there may exist all the same.
    fn is_whole(&self) -> bool {
        true
    }

    /// Bytes that the effects of one command or transaction may have.
    fn entry_bytes_max(&self) -> usize {
        usize::MAX
    }

    /// The format that all members of the shard read. It says what may be logged. `None` where there is no such log.
    fn level(&self) -> Option<Level> {
        None
    }

    /// Whether values of modules' types may be among the effects: every member knows of them.
    fn logs_modules(&self) -> bool {
        true
    }

    /// The shard's committed state other than keys and slots. `None` without a shard log.
    fn shard_state(&self) -> Option<&ShardState> {
        None
    }

    /// The metadata of the next entry with effects or a slot record. `None` without a shard log.
    fn next_metadata(&mut self) -> Option<&mut Metadata> {
        None
    }

    /// Begins a unit, whose content is logged before it takes effect. `None` if there is no need for that, or no way.
    fn begin_unit(&mut self) -> Option<u64> {
        None
    }

    /// Logs more content of a unit. `false` if the unit is none of the present leadership.
    fn append_part(&mut self, _unit: u64, _content: Vec<u8>) -> bool {
        false
    }

    /// As [`Journal::append`], where the spans are the effects: parts of `literal`, and content of the unit, which is over then. Only for
    /// journals that log units.
    fn append_unit(&mut self, _unit: u64, literal: &[u8], _spans: Vec<Span>) -> JournalPos {
        self.append(literal)
    }

    /// Ends a unit that is to have no effect.
    fn abort_unit(&mut self, _unit: u64) {}

    /// Does what is due some times a second, and when this node begins to serve.
    fn tend(&mut self) {}

    /// Says whether any client reads at a replica, or would if this node were one.
    fn show_readers(&mut self, _any: bool) {}

    /// Nodes other than this one that surely have everything up to `upto` on their disks.
    fn copies(&self, _upto: JournalPos) -> usize {
        0
    }

    /// Whether this node has everything up to `upto` in a log on its disk.
    fn is_on_disk(&self, _upto: JournalPos) -> bool {
        false
    }

    /// On a primary: the shard's replicas that follow.
    fn replicas(&self) -> Vec<ReplicaView> {
        Vec::new()
    }

    /// On a replica that hears no leader: for how many seconds, or -1 if it never heard one.
    fn unled_s(&self) -> Option<i64> {
        None
    }

    /// On a replica: how many entries were committed when it heard its leader last, and how many of
    /// them are in memory.
    fn told_entries(&self) -> (u64, u64) {
        (0, 0)
    }

    /// Why no data command (`write`: no write) may be executed now, as the text of the error.
    fn refusal(&self, _write: bool) -> Option<&'static str> {
        None
    }

    /// Whether this node has yet to read its shard's log.
    fn is_unread(&self) -> bool {
        false
    }

    /// Adds `name:value` lines of its own to `INFO durability`.
    fn info(&self, _out: &mut String) {}

    /// This journal, if it is that of a node under `durability async`.
    fn plain(&mut self) -> Option<&mut AsyncJournal> {
        None
    }

    /// This journal, if it is a shard's log.
    fn quorum(&self) -> Option<&QuorumJournal> {
        None
    }

    fn quorum_mut(&mut self) -> Option<&mut QuorumJournal> {
        None
    }

    /// This journal, if it is one of a test.
    #[cfg(test)]
    fn of_test(&mut self) -> Option<&mut dyn std::any::Any> {
        None
    }
}

impl dyn Journal {
    /// Whom the shard follows by its log (`REPLICAOF`), and how far that is committed.
    pub(crate) fn origin(&self) -> Option<&Origin> {
        self.shard_state()?.origin.as_ref()
    }

    /// The effects that are appended next lead to this place of that server's stream, or end the
    /// following. So may the slot record that is proposed next.
    pub(crate) fn note_origin(&mut self, origin: Option<Origin>) {
        if let Some(metadata) = self.next_metadata() {
            metadata.origin = Some(origin);
        }
    }
}

/// `durability async`: nothing waits, and nothing is encoded unless somebody follows.
#[derive(Debug, Default)]
pub struct AsyncJournal {
    position: JournalPos,
    wants_effects: bool,
    /// How far each follower has said that it is.
    acks: Vec<u64>,
}

impl AsyncJournal {
    /// Whether somebody reads the effects from now on.
    pub fn set_wants_effects(&mut self, wants: bool) {
        self.wants_effects = wants;
    }

    /// The stream goes on from here: it is another one's, or was read from a file.
    pub fn set_position(&mut self, position: JournalPos) {
        self.position = position;
    }

    /// How far each follower has said that it is.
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

    fn on_durable(&mut self, _: JournalPos) {}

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

    fn plain(&mut self) -> Option<&mut AsyncJournal> {
        Some(self)
    }
}

/// Stands in for a shard's log until that is open. Until then nothing can be said of the data, not even that there are none.
#[derive(Debug, Default)]
pub struct UnopenedLog;

impl Journal for UnopenedLog {
    fn append(&mut self, _: &[u8]) -> JournalPos {
        unreachable!("effects of a command, although the shard's log has yet to be opened")
    }

    fn position(&self) -> JournalPos {
        JournalPos::default()
    }

    fn durable(&self) -> JournalPos {
        JournalPos::default()
    }

    fn on_durable(&mut self, _: JournalPos) {}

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
