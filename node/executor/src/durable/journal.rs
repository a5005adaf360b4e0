//! The executor's journal under `durability quorum`: entries go to the shard's log as proposals, and are durable
//! once they come back committed.

#[cfg(test)]
use super::played::Group;
use super::{MIB, status};
use crate::journal::{Journal, JournalPos, ReplicaView};
use crate::texts::LOADING;
use bytes::Bytes;
use holdfast_ids::{MemberId, NodeId};
#[cfg(not(test))]
use holdfast_raft_log::Group;
use holdfast_raft_log::planted::planted;
use holdfast_raft_log::{
    Condition, GroupStatus, Leadership, LeadershipId, Moment, ProposeError, Role,
};
use holdfast_shard::entry::Level;
use holdfast_shard::origin::Reached;
use holdfast_shard::replica::{Proposal, RecordId, Replica};
use holdfast_shard::state::{Metadata, ShardState};
use holdfast_shard::unit::{Piece, Span};
use holdfast_slot_migration::{ShardSlots, SlotRecord};
use std::fmt::{Display, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tracing::warn;

/// Bytes proposed and not yet committed beyond which writes are refused. Well below what ends the leadership
/// (`GroupConfig::backlog_bytes_max`): one command that shows its length only while it is executed must fit behind it.
pub const BACKLOG_BYTES_MAX: u64 = 256 << 20;

/// Longer effects are logged in parts.
const ENTRY_BYTES_MAX: usize = 3 * MIB;
/// Length of a part. Heartbeats and other clients' entries go between two of them.
pub const PART_BYTES: usize = MIB / 2;
/// Effects of one command or transaction while a member does not know units: they are one entry then.
const WHOLE_BYTES_MAX: usize = 32 << 20;

/// A replica that has been silent for longer is not listed.
const REPLICA_GONE: Duration = Duration::from_secs(5);

/// What a piece of a unit's effects takes beside its own bytes, at most.
const PIECE_BYTES: usize = 32;

/// Memory is being rebuilt, or may hold what never commits.
const REBUILDING: &str = "LOADING This node is rebuilding its data: it was the primary, and some of its writes may not be committed";
/// The shard has gone on without this node.
const BANISHED: &str = "CLUSTERDOWN This node was removed from its shard while it was away, and its data is old. \
                        Join it again with CLUSTER REPLICATE";
/// Too much waits for the quorum.
const BEHIND: &str =
    "NOREPLICAS Too many writes wait for the quorum of this shard. Try again later.";

/// The group, once it has been started: it and the executor begin independently of each other.
pub type GroupCell = Arc<OnceLock<Group>>;

/// See the module's description.
pub struct QuorumJournal {
    replica: Replica,
    group: GroupCell,
    /// Memory is being rebuilt, or may hold what never commits: nothing may be read from it.
    distrusted: bool,
    /// This node is no member of its shard any more.
    banished: bool,
    /// The log is being read after a start.
    loading: bool,
    /// See [`QuorumJournal::forming`].
    is_formed: Option<Arc<AtomicBool>>,
    /// The round of confirmations that was asked for last, and in which leadership.
    round: Option<(LeadershipId, Moment)>,
    /// What the group was last told of the executor's health.
    reported: Option<Condition>,
}

impl QuorumJournal {
    /// A journal over what `replica` holds.
    pub fn new(replica: Replica, group: GroupCell) -> QuorumJournal {
        QuorumJournal {
            replica,
            group,
            distrusted: false,
            banished: false,
            loading: false,
            is_formed: None,
            round: None,
            reported: None,
        }
    }

    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// The bookkeeping, to change.
    pub fn replica_mut(&mut self) -> &mut Replica {
        &mut self.replica
    }

    /// Takes the news of an election: see [`Replica::on_leadership`].
    ///
    /// The executor may have been busy, or rebuilding its memory, for longer than this node led.
    /// What it executed now would be lost. So it leads only while the group says so. The news of
    /// what has come next is on its way.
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

    /// The shard's group, once started.
    pub fn group(&self) -> Option<&Group> {
        self.group.get()
    }

    /// The place where the shard's group is, once started.
    pub fn group_cell(&self) -> GroupCell {
        self.group.clone()
    }

    /// Marks the memory as not to be read until it has been rebuilt.
    pub fn distrust(&mut self) {
        self.distrusted = true;
    }

    /// The shard has gone on without this node: nothing may be read here.
    pub fn banish(&mut self) {
        self.banished = true;
    }

    /// Whether the shard has gone on without this node.
    pub fn is_banished(&self) -> bool {
        self.banished
    }

    /// The same journal for a node that is to be in a durable server. Clients are served once that is
    /// formed. Until then this node is alone in its shard, which it may leave, and nobody else would
    /// have what clients write.
    pub fn forming(mut self, is_formed: Option<Arc<AtomicBool>>) -> QuorumJournal {
        self.is_formed = is_formed;
        self
    }

    /// Whether this node has read its log, and waits for its durable server to be formed.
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

    /// The same journal for a memory in which the log has yet to be read.
    pub fn loading(mut self, loading: bool) -> QuorumJournal {
        self.loading = loading;
        self
    }

    /// Whether the log is being read.
    pub fn is_loading(&self) -> bool {
        self.loading
    }

    /// All that was known to be committed at the start is in memory.
    pub fn loaded(&mut self) {
        self.loading = false;
    }

    /// Whether a follower may answer reads from memory: all of it is committed.
    pub fn readable(&self) -> bool {
        !self.distrusted && (self.replica.pending_len() == 0 || self.replica.serving().is_some())
    }

    /// Proposes a slot record behind everything executed so far.
    pub fn propose_record(&mut self, record: SlotRecord) -> Option<RecordId> {
        let (id, proposal) = self.replica.propose_record(record).ok()?;
        self.send(proposal);
        Some(id)
    }

    /// The newest format level that every member knows; never below the one in force.
    fn members_know(&self) -> Level {
        if planted("level_raised_too_early") {
            return self.replica.knows();
        }
        let (in_force, newest) = (self.replica.level(), self.replica.knows());
        let group = self.group.get();
        group.map_or(in_force, |group| Level(group.level(in_force.0, newest.0)))
    }

    /// Logs the literal spans as parts of the unit, and returns where everything is then.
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

    fn send(&self, proposal: Proposal) {
        // A refusal ends the leadership, now and for everything behind it; the entries stay pending until a later
        // leadership shows that they are lost.
        if let Err(error) = propose(&self.group, proposal.leadership, proposal.payload) {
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

/// Content of a unit on its way into parts.
struct Parts<'a> {
    journal: &'a mut QuorumJournal,
    unit: u64,
    /// Where in the unit it begins.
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

/// Effects are executed as the leader only, and the leadership changes between turns.
const NOT_SERVING: &str = "effects were executed on a node that does not serve its shard";

impl Journal for QuorumJournal {
    fn append(&mut self, effects: &[u8]) -> JournalPos {
        if effects.len() > ENTRY_BYTES_MAX
            && let Some(unit) = self.replica.begin_unit()
        {
            return self.append_unit(unit, effects, vec![Span::Literal(0..effects.len())]);
        }
        match self
            .replica
            .propose_effects(Bytes::copy_from_slice(effects))
        {
            Ok(proposal) => self.send(proposal),
            Err(_) => panic!("{NOT_SERVING}"),
        }
        self.replica.position()
    }

    fn level(&self) -> Option<Level> {
        Some(self.replica.level())
    }

    fn logs_modules(&self) -> bool {
        // A client may write the first document as soon as a new shard serves.
        let replica = &self.replica;
        replica.level() >= Level::MODULES || replica.next_level() >= Level::MODULES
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
            // Too little of it was logged before.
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
        // Without a leadership it ends by itself.
        if let Ok(proposal) = self.replica.propose_abort(unit) {
            self.send(proposal);
        }
    }

    fn tend(&mut self) {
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

    fn told_offset(&self) -> u64 {
        // Whoever has just joined loads nothing, and has nothing of the shard's yet.
        let has_begun = self.replica.last_applied().is_some();
        match has_begun && self.refusal(false).is_none() {
            // A shard may have no writes yet.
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

    fn on_durable(&mut self, _: JournalPos) {
        // The replica learned it when the entry was applied.
    }

    fn wants_effects(&self) -> bool {
        true
    }

    fn gates_replies(&self) -> bool {
        !planted("reply_before_commit")
    }

    fn lease_valid(&self) -> bool {
        if planted("read_without_lease") {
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
        if planted("read_without_lease") {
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
        // Others that the shard has gone on without may follow this node still. It does not speak
        // for the shard: it knows nothing of what has been decided since.
        let leadership = self.replica.serving().filter(|_| !self.banished);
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

    fn unled_s(&self) -> Option<i64> {
        let group = self.group.get()?;
        let leader = group.status().leader;
        let silent = group.told_commits().map(|(silent, _)| silent);
        // As for the leader that the status names.
        let is_heard = silent.is_some_and(|silent| silent < group.election_timeout() * 2);
        let is_led = leader == Some(group.me()) || leader.is_some() && is_heard;
        let silent_s = silent.map_or(-1, |silent| silent.as_secs() as i64);
        (!is_led).then_some(silent_s)
    }

    fn told_entries(&self) -> (u64, u64) {
        let told = self.group.get().and_then(Group::told_commits);
        let last = self.replica.last_applied();
        let here = last.map_or(0, |last| last.index + 1);
        (told.map_or(0, |(_, commits)| commits), here)
    }

    fn is_unread(&self) -> bool {
        self.loading
    }

    fn refusal(&self, write: bool) -> Option<&'static str> {
        if self.banished {
            return Some(BANISHED);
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
        // One long command is no reason to refuse others, but two would be too much for the log's queue.
        let too_much = self.in_flight_bytes() > BACKLOG_BYTES_MAX || parts > 2 * BACKLOG_BYTES_MAX;
        let behind = write && too_much;
        behind.then_some(BEHIND)
    }

    fn info(&self, out: &mut String) {
        if let Some(group) = self.group.get() {
            // Writing to a string does not fail.
            let _ = write!(out, "durability_shard:{}\r\n", group.shard());
            describe(group.status(), group.me(), out);
            let _ = write!(
                out,
                "durability_log_level:{}\r\ndurability_log_open_unit_bytes:{}\r\n",
                self.replica.level(),
                self.replica.unit_bytes()
            );
        }
    }

    fn quorum(&self) -> Option<&QuorumJournal> {
        Some(self)
    }

    fn quorum_mut(&mut self) -> Option<&mut QuorumJournal> {
        Some(self)
    }
}

impl QuorumJournal {
    /// How the shard is.
    pub fn status(&self) -> Option<GroupStatus> {
        Some(self.group.get()?.status())
    }

    /// The data node that leads the shard, if it is another one and known. A witness hands its leadership over at once, and
    /// so does this node if it leads without a leadership.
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

/// The group's part of `INFO durability`. Offsets in the log are indexes of entries; `-` is none yet.
fn describe(mut status: GroupStatus, me: MemberId, out: &mut String) {
    let is_named = status.members.iter().any(|member| member.node == me);
    if status.removed {
        // Its own log names it as a member, with others that may be none any more either.
        status.members.clear();
        status.leader = None;
    }
    let mut line = |name: &str, value: &dyn Display| {
        // Writing to a string does not fail.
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
        // A member that has joined since.
        (Some(id), None) => line("leader", &id),
        (None, None) => line("leader", &"-"),
    }
    line(
        "member",
        &match is_named {
            _ if status.removed => "removed",
            true => "yes",
            // It has yet to get the entry that names it.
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
            // As above.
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
