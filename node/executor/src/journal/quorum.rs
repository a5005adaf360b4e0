//! The executor's journal under `durability quorum`. Effects are proposed to the shard's Raft log,
//! and become durable once they are committed.

#[cfg(test)]
use super::mock_group::Group;
use crate::account::Account;
use crate::journal::MIB;
use crate::journal::recoveries::Recoveries;
use crate::journal::status;
use crate::journal::{Journal, JournalPos, ReplicaView};
use crate::texts::LOADING;
use bytes::Bytes;
use holdfast_ids::{MemberId, NodeId};
#[cfg(not(test))]
use holdfast_raft_log::Group;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_raft_log::{
    Condition, GroupStatus, Leadership, LeadershipId, Moment, ProposeError, Role, ShardTime,
};
use holdfast_shard::entry::Level;
use holdfast_shard::finalized::Finalized;
use holdfast_shard::history::Mark;
use holdfast_shard::origin::Reached;
use holdfast_shard::replica::{Proposal, RecordId, Replica};
use holdfast_shard::state::{Metadata, ShardState};
use holdfast_shard::unit::{Piece, Span};
use holdfast_slot_migration::{ShardSlots, SlotRecord};
use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tracing::warn;

/// Uncommitted bytes above which writes are rejected.
///
/// A leader steps down if its backlog reaches `GroupConfig::backlog_bytes_max`. This limit is far
/// lower, because the last accepted command can add a large amount, and its size is only known
/// after execution.
pub const BACKLOG_BYTES_MAX: u64 = 256 << 20;

/// Maximum size of one entry's effects. Larger effects are logged as a *unit*: several parts,
/// followed by a final entry with which they take effect. See [`holdfast_shard::unit`].
const ENTRY_BYTES_MAX: usize = 3 * MIB;
/// Size of each part of a write that is too large for one log entry. Heartbeats and other clients'
/// entries can be sent between the parts.
pub const PART_BYTES: usize = MIB / 2;
/// Maximum logged size of one command or transaction while some member runs an older version. That
/// member cannot apply a write that is split over several entries, so each write must fit in one.
const WHOLE_BYTES_MAX: usize = 32 << 20;

/// The entries that the log caches once they are durable, and its whole memory at that point.
const CACHE_BYTES: u64 = 4 << 20;
const RESTING_BYTES: u64 = 5 << 20;

/// A replica that has been unresponsive for this long is omitted from the replica list.
const REPLICA_GONE: Duration = Duration::from_secs(5);

/// Maximum encoding overhead of one `Piece` in the final entry of a write that spans several log
/// entries.
const PIECE_BYTES: usize = 32;

/// Error while the in-memory state is being rebuilt or may contain writes that never commit.
const REBUILDING: &str = "LOADING This node is rebuilding its data";
/// Error for a node that has been removed from its shard.
const REMOVED_FROM_SHARD: &str = "CLUSTERDOWN This node was removed from its shard while it was offline, \
     and its data is stale. In a cluster, rejoin it with CLUSTER REPLICATE";
/// Error for writes while the uncommitted backlog is too large.
pub(crate) const BACKLOG_FULL: &str =
    "NOREPLICAS Too many writes waiting for the quorum of this shard. Try again later.";

/// Holds the Raft group once it has started. The group and the executor start independently.
pub type GroupCell = Arc<OnceLock<Group>>;

/// A [`Journal`] backed by the shard's Raft log.
pub struct QuorumJournal {
    replica: Replica,
    group: GroupCell,
    /// The entries that this node has proposed and that any thread still holds.
    entries: Account,
    /// The in-memory state is being rebuilt or may contain writes that never commit, so it must not
    /// be read.
    distrusted: bool,
    /// This node has been removed from its shard.
    is_removed_from_shard: bool,
    /// The log is being replayed after startup.
    loading: bool,
    /// Whether the nodes of the durable server have found each other and formed one Raft group. If
    /// this is present and false, clients are rejected. See [`QuorumJournal::forming`].
    is_formed: Option<Arc<AtomicBool>>,
    finalized: Finalized,
    /// The latest check with the quorum that this node still leads: the leadership being checked,
    /// and when the check started.
    round: Option<(LeadershipId, Moment)>,
    /// The executor health last reported to the group.
    reported: Option<Condition>,
    pub(crate) recoveries: Recoveries,
    /// Each reader's progress as it was last logged, and as it has been acknowledged here since.
    pub(crate) acknowledged: BTreeMap<String, (Mark, Mark)>,
}

impl QuorumJournal {
    /// Creates a journal from the state in `replica`.
    pub fn new(replica: Replica, group: GroupCell) -> QuorumJournal {
        QuorumJournal {
            replica,
            group,
            entries: Account::default(),
            distrusted: false,
            is_removed_from_shard: false,
            loading: false,
            is_formed: None,
            finalized: Finalized::default(),
            recoveries: Recoveries::default(),
            round: None,
            reported: None,
            acknowledged: BTreeMap::new(),
        }
    }

    /// Returns the journal that replaces this one once the state has been rebuilt as `replica`. It
    /// keeps everything that describes the node rather than its data.
    pub fn successor(&self, replica: Replica) -> QuorumJournal {
        QuorumJournal {
            replica,
            group: self.group.clone(),
            entries: self.entries.clone(),
            distrusted: false,
            is_removed_from_shard: self.is_removed_from_shard,
            loading: self.loading,
            is_formed: self.is_formed.clone(),
            finalized: self.finalized.clone(),
            recoveries: self.recoveries,
            round: None,
            reported: None,
            acknowledged: BTreeMap::new(),
        }
    }

    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Returns the replica state mutably.
    pub fn replica_mut(&mut self) -> &mut Replica {
        &mut self.replica
    }

    /// Handles a notification that the Raft leadership has changed. See [`Replica::on_leadership`].
    ///
    /// A notification that this node leads may be out of date, because the executor may have been
    /// busy or rebuilding for longer than the leadership lasted. Writes executed then would be
    /// lost. So this node only acts as leader if the Raft group still reports the same leadership.
    /// Otherwise it acts as a follower until the next notification, which is already in flight.
    #[must_use]
    pub fn on_leadership(&mut self, leadership: Leadership) -> bool {
        let now = self.group.get().map(|group| group.leadership().get());
        let leadership = match leadership {
            Leadership::Leader(LeadershipId { term, .. })
                if now.is_some_and(|now| now != leadership) =>
            {
                Leadership::Follower { leader: None, term }
            }
            _ => leadership,
        };
        self.replica.on_leadership(leadership)
    }

    /// Returns the shard's Raft group, if it has started.
    pub fn group(&self) -> Option<&Group> {
        self.group.get()
    }

    /// Returns the cell that holds the shard's Raft group once it has started.
    pub fn group_cell(&self) -> GroupCell {
        self.group.clone()
    }

    /// Marks the in-memory state as unreadable until it has been rebuilt.
    pub fn distrust(&mut self) {
        self.distrusted = true;
    }

    /// Marks the in-memory state as readable again after a repair.
    pub fn end_repair(&mut self) {
        self.replica.end_repair();
        // The leadership may have ended during the repair, and the notification may still be in
        // flight.
        self.distrusted = self.on_leadership(*self.replica.leadership());
    }

    /// Marks this node as removed from its shard, which disables all reads.
    pub fn on_removed(&mut self) {
        self.is_removed_from_shard = true;
    }

    /// Returns whether this node has been removed from its shard.
    pub fn is_removed(&self) -> bool {
        self.is_removed_from_shard
    }

    /// Makes the journal reject clients until `is_formed` is set, which happens once the nodes of
    /// the durable server have formed one Raft group. Before that, this node is alone in a
    /// temporary group that it may leave, so client writes would have no other copy.
    pub fn forming(mut self, is_formed: Option<Arc<AtomicBool>>) -> QuorumJournal {
        self.is_formed = is_formed;
        self
    }

    /// Keeps the log at or below the level of `finalized`.
    pub fn reversible_until(mut self, finalized: Finalized) -> QuorumJournal {
        self.finalized = finalized;
        self
    }

    /// Returns whether this node has replayed its log but is still waiting for the configured nodes
    /// to form one Raft group.
    pub fn awaits_server(&self) -> bool {
        let is_formed = self.is_formed.as_ref();
        !self.loading && is_formed.is_some_and(|it| !it.load(Ordering::Relaxed))
    }

    /// Reports the executor's health to the group if it has changed, or if `repeat` is set.
    pub fn report(&mut self, condition: Condition, repeat: bool) {
        if (repeat || self.reported != Some(condition))
            && let Some(group) = self.group.get()
        {
            group.report(condition);
            self.reported = Some(condition);
        }
    }

    /// Sets whether the log has yet to be replayed into memory.
    pub fn loading(mut self, loading: bool) -> QuorumJournal {
        self.loading = loading;
        self
    }

    /// Records that all entries known to be committed at startup have been applied.
    pub fn loaded(&mut self) {
        self.loading = false;
    }

    /// Returns whether reads may be served from memory. On a follower, everything in memory must be
    /// committed.
    pub fn readable(&self) -> bool {
        !self.distrusted && (self.replica.pending_len() == 0 || self.replica.serving().is_some())
    }

    /// Proposes a log entry that changes the shard's slot state. It is ordered after everything
    /// executed so far.
    pub fn propose_record(&mut self, record: SlotRecord) -> Option<RecordId> {
        let (id, proposal) = self.replica.propose_record(record).ok()?;
        self.send(proposal);
        Some(id)
    }

    /// Returns the newest log format version that all members support and this node may write. The
    /// result is never lower than the version in use.
    fn members_know(&self) -> Level {
        if injected("level_raised_too_early") {
            return self.replica.knows();
        }
        let in_force = self.replica.level();
        let newest = self.replica.knows().min(self.finalized.level());
        let group = self.group.get();
        group.map_or(in_force, |group| Level(group.level(in_force.0, newest.0)))
    }

    /// For a large write that spans several log entries (`unit`), proposes the bytes of `effects`
    /// that are not in the log yet, which are the `Span::Literal` ranges. Returns where each span
    /// is now stored within the unit.
    fn log_literals(&mut self, unit: u64, effects: &[u8], spans: Vec<Span>) -> Option<Vec<Piece>> {
        let mut parts = Parts {
            journal: self,
            unit,
            begin: None,
            buffer: Vec::new(),
        };
        let mut pieces: Vec<Piece> = Vec::new();
        let mut literal_bytes = 0;
        for span in &spans {
            if let Span::Literal(range) = span {
                literal_bytes += range.len() as u64;
                parts.push(&effects[range.clone()])?;
            }
        }
        parts.flush()?;
        let mut at = parts.begin?;
        for span in spans {
            let (from, len) = match span {
                Span::Logged { from, len } => (from, len),
                Span::Literal(range) => {
                    let from = at;
                    at += range.len() as u64;
                    (from, range.len() as u64)
                }
            };
            match pieces.last_mut() {
                Some(Piece::Logged { from: last, len: n }) if *last + *n == from => *n += len,
                _ => pieces.push(Piece::Logged { from, len }),
            }
        }
        debug_assert_eq!(at, parts.begin? + literal_bytes);
        Some(pieces)
    }

    pub(crate) fn send(&self, proposal: Proposal) {
        let len = proposal.payload.len();
        let payload = self.entries.attach(proposal.payload, len);
        // Only warn. If the log rejects an entry, this node is no longer the leader and all later
        // entries are rejected too. The entries stay pending here until a later leader's entry
        // commits, which shows that they were lost.
        if let Err(error) = propose(&self.group, proposal.leadership, payload) {
            warn!("the log refused an entry: {error}");
        }
    }
}

fn propose(
    group: &GroupCell,
    leadership: LeadershipId,
    payload: Bytes,
) -> Result<(), ProposeError> {
    group
        .get()
        .ok_or(ProposeError::Stopped)?
        .propose(leadership, payload)
}

/// Splits the content of a large write into log entries of `PART_BYTES` each, and proposes them.
struct Parts<'a> {
    journal: &'a mut QuorumJournal,
    unit: u64,
    /// Offset of the first part proposed here, within all content logged for this write.
    begin: Option<u64>,
    buffer: Vec<u8>,
}

impl Parts<'_> {
    fn push(&mut self, mut content: &[u8]) -> Option<()> {
        while !content.is_empty() {
            let room = PART_BYTES - self.buffer.len();
            let (now, later) = content.split_at(room.min(content.len()));
            self.buffer.extend_from_slice(now);
            content = later;
            if self.buffer.len() == PART_BYTES {
                self.flush()?;
            }
        }
        Some(())
    }

    fn flush(&mut self) -> Option<()> {
        let content = std::mem::take(&mut self.buffer);
        if content.is_empty() {
            return Some(());
        }
        let replica = &mut self.journal.replica;
        let (from, proposal) = replica.propose_part(self.unit, content.into()).ok()?;
        self.begin.get_or_insert(from);
        self.journal.send(proposal);
        Some(())
    }
}

/// Panic message for a write on a node that is not the leader. This cannot happen, because only the
/// leader executes writes, and the executor only changes its role between event loop iterations.
const NOT_SERVING: &str = "effects were executed on a node that does not serve its shard";

impl Journal for QuorumJournal {
    fn append(&mut self, effects: &[u8]) -> JournalPos {
        if effects.len() > ENTRY_BYTES_MAX
            && let Some(unit) = self.replica.begin_unit()
        {
            return self.append_unit(unit, effects, vec![Span::Literal(0..effects.len())]);
        }
        match self.replica.propose_effects(effects) {
            Ok(proposal) => self.send(proposal),
            Err(_) => panic!("{NOT_SERVING}"),
        }
        self.replica.position()
    }

    fn on_time(&mut self, own_ms: u64, mono_ms: u64) -> ShardTime {
        let time = match self.group.get() {
            Some(group) => group.time(own_ms),
            None => ShardTime::certain(own_ms),
        };
        // A server's founder is alone at first. If its clock is ahead, a commit time would hold all
        // later ones in the future.
        let is_formed = self.is_formed.as_ref();
        let has_time = is_formed.is_none_or(|it| it.load(Ordering::Relaxed))
            || self.replica.latest_time_ms() > 0;
        if has_time && let Some(proposal) = self.replica.set_time(time.now_ms, mono_ms) {
            match self.replica.latest_time_ms().saturating_sub(time.now_ms) {
                0 => warn!("The shard's time has jumped"),
                lead_ms => warn!(
                    "The shard's time has jumped. Commit times never decrease, so they stay \
                     constant for {} s",
                    lead_ms.div_ceil(1000)
                ),
            }
            self.send(proposal);
        }
        time
    }

    fn level(&self) -> Option<Level> {
        Some(self.replica.level())
    }

    fn reaches(&self, level: Level) -> bool {
        self.replica.level() >= level || self.replica.next_level() >= level
    }

    fn shard_state(&self) -> Option<&ShardState> {
        Some(self.replica.state())
    }

    fn next_metadata(&mut self) -> Option<&mut Metadata> {
        Some(self.replica.next_metadata())
    }

    fn begin_unit(&mut self) -> Option<u64> {
        self.replica.begin_unit()
    }

    fn append_part(&mut self, unit: u64, content: Vec<u8>) -> bool {
        let proposal = self.replica.propose_part(unit, content.into());
        proposal.map(|(_, proposal)| self.send(proposal)).is_ok()
    }

    fn append_unit(&mut self, unit: u64, effects: &[u8], spans: Vec<Span>) -> JournalPos {
        let literal = |span: &Span| match span {
            Span::Literal(range) => range.len() + PIECE_BYTES,
            Span::Logged { .. } => PIECE_BYTES,
        };
        let pieces = if spans.iter().map(literal).sum::<usize>() > ENTRY_BYTES_MAX {
            // The effects that are not yet in the log do not fit in the final entry, so log them as
            // further parts.
            self.log_literals(unit, effects, spans).expect(NOT_SERVING)
        } else {
            let piece = |span| match span {
                Span::Literal(range) => Piece::Literal(Bytes::copy_from_slice(&effects[range])),
                Span::Logged { from, len } => Piece::Logged { from, len },
            };
            spans.into_iter().map(piece).collect()
        };
        match self.replica.propose_unit(unit, pieces) {
            Ok(proposal) => self.send(proposal),
            Err(_) => panic!("{NOT_SERVING}"),
        }
        self.replica.position()
    }

    fn abort_unit(&mut self, unit: u64) {
        // This fails if leadership was lost, which is fine: a change of leader discards all
        // unfinished multi-part writes.
        if let Ok(proposal) = self.replica.propose_abort(unit) {
            self.send(proposal);
        }
    }

    fn tick(&mut self) {
        for unit in self.replica.stale_units() {
            self.abort_unit(unit);
        }
        if let Some(proposal) = self.replica.propose_level(self.members_know()) {
            self.send(proposal);
        }
    }

    fn show_readers(&mut self, any: bool) {
        if let Some(group) = self.group.get() {
            group.set_read(any);
        }
    }

    fn position(&self) -> JournalPos {
        self.replica.position()
    }

    fn advertised_offset(&self) -> u64 {
        // A node that has just joined is not loading, but has none of the shard's data yet.
        let has_begun = self.replica.last_applied().is_some();
        match has_begun && self.refusal(false).is_none() {
            // Report at least 1, even if the shard has no writes yet, because a replica with offset
            // 0 is not offered to clients for reads.
            true => self.position().0.max(1),
            false => 0,
        }
    }

    fn durable(&self) -> JournalPos {
        self.replica.committed()
    }

    fn in_flight(&self) -> usize {
        self.replica.pending_len()
    }

    fn in_flight_bytes(&self) -> u64 {
        let (all, parts) = self.replica.pending_bytes();
        all - parts
    }

    fn cached_bytes(&self) -> u64 {
        self.group.get().map_or(0, Group::cached_bytes)
    }

    fn memory_bytes(&self) -> u64 {
        // The log's figure includes the entries of other leaders, but dates from its last sync.
        let cached = self.cached_bytes();
        let uncached = self.entries.get().saturating_sub(CACHE_BYTES);
        let waiting = uncached.max(self.replica.pending_bytes().0);
        cached.max(cached.min(RESTING_BYTES) + waiting)
    }

    fn wants_effects(&self) -> bool {
        true
    }

    fn gates_replies(&self) -> bool {
        !injected("reply_before_commit")
    }

    fn lease_valid(&self) -> bool {
        if injected("read_without_lease") {
            return true;
        }
        match (self.group.get(), self.replica.serving()) {
            (Some(group), Some(leadership)) => group.lease_valid(leadership),
            _ => false,
        }
    }

    fn followed_since(&self) -> Option<Moment> {
        let (group, leadership) = (self.group.get()?, self.replica.serving()?);
        group.followed_since(leadership)
    }

    fn begin_round(&mut self) {
        if let (Some(group), Some(leadership)) = (self.group.get(), self.replica.serving()) {
            let now = group.clock().now();
            group.confirm(now);
            self.round = Some((leadership, now));
        }
    }

    fn round_done(&self) -> bool {
        if injected("read_without_lease") {
            return true;
        }
        match (self.group.get(), self.round) {
            (Some(group), Some((leadership, begun))) => {
                self.replica.serving() == Some(leadership)
                    && group.followed_since(leadership) > Some(begun)
            }
            _ => false,
        }
    }

    fn slots(&self) -> Option<&ShardSlots> {
        Some(self.replica.slots())
    }

    fn serving(&self) -> Option<u64> {
        // A node that was removed from the shard must not act as its leader, even if other removed
        // members still follow it. It has missed everything that the shard has committed since its
        // removal.
        let leadership = self
            .replica
            .serving()
            .filter(|_| !self.is_removed_from_shard);
        leadership.map(|leadership| leadership.term)
    }

    fn propose_slots(&mut self, record: SlotRecord) -> bool {
        self.propose_record(record).is_some()
    }

    fn is_trusted(&self) -> bool {
        !self.distrusted
    }

    fn is_whole(&self) -> bool {
        !self.distrusted && !self.loading
    }

    fn entry_bytes_max(&self) -> usize {
        match self.replica.level() >= Level::UNITS {
            true => usize::MAX,
            false => WHOLE_BYTES_MAX,
        }
    }

    fn copies(&self, upto: JournalPos) -> usize {
        match (self.group.get(), self.replica.entry_of(upto)) {
            (Some(group), Some(index)) => group.copies(index),
            _ => 0,
        }
    }

    fn is_on_disk(&self, upto: JournalPos) -> bool {
        match (self.group.get(), self.replica.entry_of(upto)) {
            (Some(group), Some(index)) => group.has_flushed(index),
            _ => false,
        }
    }

    fn replicas(&self) -> Vec<ReplicaView> {
        let (Some(group), Some(_)) = (self.group.get(), self.replica.serving()) else {
            return Vec::new();
        };
        let others =
            group.status().members.into_iter().filter(|member| {
                member.node != self.replica.me() && member.member.role == Role::Data
            });
        others
            .filter_map(|member| {
                Some(ReplicaView {
                    node: member.member.name,
                    acked: member.matched.map(|index| self.replica.position_at(index)),
                    silent: member.heard.filter(|silent| *silent < REPLICA_GONE)?,
                })
            })
            .collect()
    }

    fn leaderless_s(&self) -> Option<i64> {
        let group = self.group.get()?;
        let leader = group.status().leader;
        let silent = group.told_commits().map(|(silent, _)| silent);
        // Use the same timeout as for the leader in the group status.
        let is_heard = silent.is_some_and(|silent| silent < group.election_timeout() * 2);
        let is_led = leader == Some(group.me()) || leader.is_some() && is_heard;
        let silent_s = silent.map_or(-1, |silent| silent.as_secs() as i64);
        (!is_led).then_some(silent_s)
    }

    fn entry_progress(&self) -> (u64, u64) {
        let told = self.group.get().and_then(Group::told_commits);
        let last = self.replica.last_applied();
        let here = last.map_or(0, |last| last.index + 1);
        (told.map_or(0, |(_, commits)| commits), here)
    }

    fn is_unread(&self) -> bool {
        self.loading
    }

    fn refusal(&self, write: bool) -> Option<&'static str> {
        if self.is_removed_from_shard {
            return Some(REMOVED_FROM_SHARD);
        }
        if self.loading || self.awaits_server() {
            return Some(LOADING);
        }
        if !self.readable() {
            return Some(REBUILDING);
        }
        if (self.replica.state().origin.as_ref())
            .is_some_and(|origin| origin.reached == Reached::Part)
        {
            return Some(LOADING);
        }
        let (_, parts) = self.replica.pending_bytes();
        // Very large writes are logged in parts, and those bytes have a separate, higher limit.
        // That way, a single large write does not cause other writes to be rejected. They still
        // need a limit, because two such writes would overflow the log's queue.
        let too_much = self.in_flight_bytes() > BACKLOG_BYTES_MAX || parts > 2 * BACKLOG_BYTES_MAX;
        let behind = write && too_much;
        behind.then_some(BACKLOG_FULL)
    }

    fn info(&self, out: &mut String) {
        if let Some(group) = self.group.get() {
            // Writing to a `String` cannot fail.
            let _ = write!(out, "durability_shard:{}\r\n", group.shard());
            describe(group.status(), group.me(), out);
            let _ = write!(
                out,
                "durability_log_level:{}\r\ndurability_log_open_unit_bytes:{}\r\n",
                self.replica.level(),
                self.replica.unit_bytes()
            );
            self.recoveries.info(&self.replica.state().receipts, out);
        }
    }
}

impl QuorumJournal {
    /// Returns the status of the shard's Raft group, if it has started.
    pub fn status(&self) -> Option<GroupStatus> {
        Some(self.group.get()?.status())
    }

    /// Returns the Raft leader if it is known and is another data node.
    ///
    /// A witness (a voter without data) is not returned, because it hands leadership to a data node
    /// immediately. This node is not returned either: if Raft names it as leader while it is not
    /// acting as one, it is also about to hand leadership over.
    pub fn leader(&self) -> Option<NodeId> {
        let Leadership::Follower { leader, .. } = self.replica.leadership() else {
            return None;
        };
        let status = self.group.get()?.status();
        let me = self.replica.me();
        let leads = |name| {
            let found = status.members.iter().find(|m| m.member.name == name);
            found.is_some_and(|m| m.node != me && m.member.role == Role::Data)
        };
        leader.filter(|name| leads(*name))
    }
}

/// Writes the Raft group's fields of `INFO durability`. Log positions are entry indices, with `-`
/// for none.
fn describe(mut status: GroupStatus, me: MemberId, out: &mut String) {
    let is_named = status.members.iter().any(|member| member.node == me);
    if status.removed {
        // A removed node's log has an outdated member list that still includes the node itself.
        status.members.clear();
        status.leader = None;
    }
    let mut line = |name: &str, value: &dyn Display| {
        // Writing to a `String` cannot fail.
        let _ = write!(out, "durability_{name}:{value}\r\n");
    };
    let index = |index: Option<u64>| index.map_or_else(|| "-".to_owned(), |i| i.to_string());
    let voters: Vec<_> = status.members.iter().filter(|m| m.voter).collect();
    let witnesses = voters
        .iter()
        .filter(|m| m.member.role == Role::Witness)
        .count();
    let named = |id| status.members.iter().find(|m| m.node == id);
    match (status.leader, status.leader.and_then(named)) {
        (_, Some(leader)) => line("leader", &leader.member.name),
        // The leader joined after the latest membership known to this node.
        (Some(id), None) => line("leader", &id),
        (None, None) => line("leader", &"-"),
    }
    line(
        "member",
        &match is_named {
            _ if status.removed => "removed",
            true => "yes",
            // This node has not yet received the entry that adds it.
            false => "joining",
        },
    );
    line("voters", &voters.len());
    line("voters_to_spare", &status.spare_voters());
    if matches!(status.leadership, Leadership::Leader(_)) {
        line("voters_reachable", &status.reachable_voters());
    }
    line("witnesses", &witnesses);
    line("learners", &(status.members.len() - voters.len()));
    line("log_appended", &index(status.appended));
    line("log_flushed", &index(status.flushed));
    line("log_committed", &index(status.committed));
    line("log_applied", &index(status.applied));
    line("log_snapshot", &index(status.snapshot));
    line("log_bytes", &status.log_bytes);
    line("log_backlog_bytes", &status.backlog_bytes);
    line("log_state", &status::log_fault(&status).unwrap_or("ok"));
    line("lease_remaining_ms", &status.lease_remaining.as_millis());
    line("starvations", &status.starvations);
    for (number, member) in status.members.iter().enumerate() {
        let role = match (member.voter, member.member.role) {
            (true, Role::Data) => "data",
            (true, Role::Witness) => "witness",
            (false, _) => "learner",
        };
        let condition = status.condition_of(member).name();
        let mut value = format!(
            "id={},role={role},matched={}",
            member.member.name,
            index(member.matched)
        );
        if let Some(silent) = member.heard {
            // Writing to a `String` cannot fail.
            let _ = write!(value, ",silent_ms={}", silent.as_millis());
        }
        line(
            &format!("member{number}"),
            &format_args!("{value},health={condition}"),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_raft_log::{Member, MemberStatus};

    #[test]
    fn a_node_that_was_removed_counts_no_voters() {
        let member = |n| MemberStatus {
            node: MemberId([n; 20]),
            member: Member::default(),
            voter: true,
            matched: None,
            heard: None,
            keeps_up: false,
            greeted: None,
        };
        let described = |removed, me| {
            let status = GroupStatus {
                leader: Some(MemberId([1; 20])),
                members: [1, 2, 3].map(member).into(),
                removed,
                ..GroupStatus::default()
            };
            let mut text = String::new();
            describe(status, MemberId([me; 20]), &mut text);
            text
        };
        for (me, line) in [(3, "member:yes"), (4, "member:joining"), (3, "voters:3")] {
            let text = described(false, me);
            assert!(text.contains(&format!("durability_{line}\r\n")), "{text}");
        }
        let text = described(true, 3);
        for line in ["leader:-", "member:removed", "voters:0"] {
            assert!(text.contains(&format!("durability_{line}\r\n")), "{text}");
        }
        assert!(!text.contains("durability_member0"), "{text}");
    }
}
