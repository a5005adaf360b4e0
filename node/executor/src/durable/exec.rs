//! What the executor does for the shard's log. Runs between turns, as the control thread asks.

use super::journal::{GroupCell, QuorumJournal};
use crate::executor::Executor;
use crate::gate::Gate;
use crate::journal::JournalPos;
use crate::migrate::exec::PauseId;
use crate::persist::pressure::Pressure;
use crate::persist::save::is_full;
use bytes::Bytes;
use holdfast_engine::{ApplyState, Engine, EngineConfig, SlotFilter, SnapshotId, SnapshotProgress};
use holdfast_ids::{SETTLED, ShardRole, SlotSet};
use holdfast_raft_log::planted::planted;
use holdfast_raft_log::{Committed, EntryId, Office};
use holdfast_rdb::{RdbSink, RdbVersion, RdbWriter};
use holdfast_shard::apply;
use holdfast_shard::apply::{AppliedRecord, Effect, Fault};
use holdfast_shard::entry::Level;
use holdfast_shard::fields::{
    AUX_CONTAINS, AUX_EMPTIED, AUX_LEVEL, AUX_ORIGIN, AUX_POSITION, AUX_SLOTS, ranges_to_text,
    to_hex,
};
use holdfast_shard::origin::Origin;
use holdfast_shard::replica::{RecordId, Replica};
use holdfast_slot_migration::{Applied, SlotRecord};
use std::collections::VecDeque;
use std::sync::Arc;

/// Keys that one step of a snapshot passes at most.
const SNAPSHOT_STEP_KEYS: usize = 256;
/// While more than this is to be taken, a step passes none.
const SNAPSHOT_STEP_BYTES: usize = 1 << 20;
/// A snapshot waits for others that are slower, such as one that is sent to another server. It
/// gives them keys, too, and these would gather in memory. But the log grows until it is done. So
/// the others are given up so long after its begin,
const SNAPSHOT_WAIT_MS: u64 = 300_000;
/// if so many times as much was written since as the log should take,
const SNAPSHOT_WAIT_LOGS: u64 = 4;
/// and more than this part of the data.
const SNAPSHOT_WAIT_PART: u64 = 2;
/// Why they are, for people.
const LOG_TOO_LONG: &str =
    "the log of the shard has grown too long meanwhile (see raft-log-max-bytes)";
/// Clients wait for the disk of a snapshot for so long at a time.
const CLIENTS_WAIT_MS: u64 = 2000;

/// What applying a batch came to.
#[derive(Debug, Default)]
pub struct AppliedBatch {
    /// Slot records among the entries, in order.
    pub records: Vec<AppliedRecord>,
    /// Entries not applied because the memory must be rebuilt first.
    pub rest: VecDeque<Committed>,
    /// The log contradicts this node's data: it must stop.
    pub fault: Option<Fault>,
}

impl AppliedBatch {
    /// Whether all of it was applied, and nobody has to hear of it.
    pub fn is_plain(&self) -> bool {
        self.records.is_empty() && self.rest.is_empty() && self.fault.is_none()
    }
}

/// A snapshot of the shard under way.
#[derive(Debug)]
pub struct ShardSnapshot {
    id: SnapshotId,
    /// When it began, by the monotonic clock.
    begun_ms: u64,
    /// Settled once everything that was executed at the begin is committed.
    mark: u64,
    position: JournalPos,
    settled: Option<Settled>,
    /// Slots whose keys went between the begin and that moment: the file has them still.
    emptied: SlotSet,
    finished: bool,
    /// It waits for others at least until so much is written.
    waits_upto: JournalPos,
    pressure: Pressure,
    /// Since when clients wait for its disk.
    held_since_ms: Option<u64>,
    /// Bytes that could be taken at the end of the last turn.
    ready_bytes: usize,
}

impl ShardSnapshot {
    /// How often its disk has taken something.
    pub(crate) fn taken(&self) -> u64 {
        self.pressure.taken()
    }

    /// Bytes that wait for its disk.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.ready_bytes
    }
}

/// What the log had decided when everything in a snapshot was committed.
#[derive(Debug)]
struct Settled {
    /// The last entry that the snapshot covers, and the last one whose effects it has: see [`holdfast_shard::unit`], 3.
    covers: EntryId,
    contains: EntryId,
    slots: Vec<u8>,
    level: Level,
    origin: Option<Origin>,
}

/// What has come of a record that an operator wants.
#[derive(Debug)]
pub enum Proposed {
    As(RecordId),
    /// Nobody leads the shard, as in its first moments.
    Unled,
    /// Another node does.
    NotLeading,
}

/// What a step of a snapshot gave.
#[derive(Debug)]
pub enum SnapshotStep {
    /// More bytes of the file. None: the keys that it has passed were in there already.
    Bytes(Vec<u8>),
    /// Nothing yet. It waits for others that are slower, or until what it has is committed.
    Waits,
    /// The last bytes of the file, and the last entry that it contains.
    Done(Vec<u8>, EntryId),
    /// The memory that it was taken from turned out not to be committed, or was replaced.
    Aborted,
}

impl Executor {
    /// The journal, if this node is under `durability quorum`.
    pub fn quorum(&self) -> Option<&QuorumJournal> {
        self.core.shard.journal.quorum()
    }

    pub(crate) fn quorum_mut(&mut self) -> Option<&mut QuorumJournal> {
        self.core.shard.journal.quorum_mut()
    }

    fn replica(&mut self) -> Option<&mut Replica> {
        self.quorum_mut().map(QuorumJournal::replica_mut)
    }

    /// Whether the state of the shard with this log is here: the node may have gone to another one.
    pub fn is_of_group(&self, group: &GroupCell) -> bool {
        let is_it = |journal: &QuorumJournal| Arc::ptr_eq(&journal.group_cell(), group);
        self.quorum().is_some_and(is_it)
    }

    /// This executor, if that is so.
    pub(crate) fn of_group(&mut self, group: &GroupCell) -> Option<&mut Executor> {
        self.is_of_group(group).then_some(self)
    }

    /// The shard has gone on without this node: nothing is answered from its memory, nor will what others wait for come.
    pub fn banish(&mut self) {
        let Some(journal) = self.quorum_mut() else {
            return;
        };
        journal.banish();
        // It may lead others that were removed with it. They hear of that once it logs nothing:
        // neither what a primary sends, nor a `PING` for those who follow from outside.
        self.follow_as_logged();
        self.end_committed_stream();
        self.show_role();
        self.migrate_on_office();
        // Nor will it hear what others change.
        self.listeners.caching.invalidate_replaced(&mut self.core);
        if let Some(text) = self.core.shard.journal.refusal(false) {
            self.listeners
                .waiting
                .unblock_all(&mut self.core, format!("-{text}\r\n").as_bytes());
        }
    }

    /// Applies committed entries in order, also beside a script that runs for long, if they change nothing in memory.
    ///
    /// # Errors
    /// They do: here they are again, for later.
    pub fn apply_beside_script(
        &mut self,
        entries: VecDeque<Committed>,
    ) -> Result<AppliedBatch, VecDeque<Committed>> {
        let replica = self.replica();
        if !replica.is_some_and(|replica| replica.are_own_effects(&entries)) {
            if self.scripts.is_paused() {
                return Err(entries);
            }
            // They may end the office in which the turn so far was executed.
            self.flush_effects();
        }
        Ok(self.apply_committed(entries))
    }

    /// Another office is news: a script that was begun in the old one is not to go on.
    pub fn end_script_of_other_office(&mut self, office: Office) {
        let is_other = self.replica().is_some_and(|r| *r.office() != office);
        if is_other && self.core.leads() {
            self.scripts.kill_paused();
        }
    }

    /// This node was elected. While a script runs that a client of the replica has sent, nothing is
    /// applied, and the node does not serve. So the script ends. It has written nothing. Returns
    /// whether the node serves in `office`: it may not have heard of that yet.
    pub fn end_script_of_replica(&mut self, office: Office) -> bool {
        let serves = self.core.leads();
        if !serves {
            self.scripts.kill_paused();
        }
        serves && self.replica().is_some_and(|r| *r.office() == office)
    }

    /// Applies committed entries in order.
    pub fn apply_committed(&mut self, mut entries: VecDeque<Committed>) -> AppliedBatch {
        let mut batch = AppliedBatch::default();
        let now_ms = self.core.now.unix_ms();
        let (mut durable, mut parts) = (None, Vec::new());
        while let Some(entry) = entries.front() {
            if self
                .replica()
                .is_some_and(|replica| replica.is_succeeded_by(entry))
            {
                // The news of it is on its way. Nothing may be executed under the old leadership: who waits for a key
                // that this entry brings would take it here, in vain, and all memory with it would have to be rebuilt.
                let (leader, term) = (None, entry.term);
                self.take_office(Office::Follower { leader, term });
            }
            let waits = !self.listeners.waiting.is_empty();
            let Some(journal) = self.core.shard.journal.quorum_mut() else {
                break;
            };
            let mut state = ApplyState::default();
            state.fx.set_wanted_events(self.core.fx.wanted_events());
            state.fx.set_track_ready(waits);
            let replica = journal.replica_mut();
            match apply::apply(&mut self.core.engine, replica, entry, now_ms, &mut state) {
                Ok(Effect::Nothing) => {}
                Ok(Effect::Mine(upto)) => durable = Some(upto),
                Ok(Effect::MyPart(unit, len)) => parts.push((unit, len)),
                Ok(Effect::Record(record)) => {
                    if let (Some(snapshot), Ok(applied)) = (&mut self.snapshot, &record.outcome)
                        && snapshot.settled.is_none()
                        && let Some(slots) = apply::emptied(applied)
                    {
                        snapshot.emptied.insert_all(slots);
                    }
                    batch.records.push(*record);
                }
                Ok(Effect::Rebuild) => {
                    journal.distrust();
                    batch.rest = entries;
                    break;
                }
                Err(fault) => {
                    // The entry counts as applied, and half of it may be in memory. The process
                    // ends, but not at once: no snapshot may say until then that it has the entry.
                    journal.distrust();
                    batch.fault = Some(fault);
                    break;
                }
            }
            entries.pop_front();
            self.settle_snapshot();
            self.listeners.channels.deliver_applied(
                &mut self.core,
                &mut self.passing,
                &state.fx.take_events(),
            );
            self.listeners.tell_changes(&mut self.core, None);
            for (db, key) in state.fx.take_ready().iter() {
                self.core.fx.signal_ready(db, key);
            }
        }
        if batch.records.iter().any(|record| record.outcome.is_ok()) {
            self.own_slots();
        }
        for applied in &batch.records {
            let outcome = applied.outcome.as_ref().ok();
            // Servers that follow the shard have only keys that are not hidden.
            let shows_or_hides =
                matches!(outcome, Some(Applied::Adopted(..) | Applied::PutAside(..)));
            if shows_or_hides || outcome.and_then(apply::emptied).is_some() {
                // No effect tells servers that follow the shard which keys have come or gone.
                self.end_committed_stream();
            }
        }
        // Last: what follows may execute commands, which must see what the records have changed.
        self.migrate_on_records(&batch.records);
        if let Some(upto) = durable {
            self.on_durable(upto);
        }
        if batch.rest.is_empty() && batch.fault.is_none() {
            if !parts.is_empty() {
                self.on_parts_logged(&parts);
            }
            self.serve_ready();
        }
        batch
    }

    /// Takes the news of an election. Returns whether the memory must be rebuilt before this node can serve.
    pub fn take_office(&mut self, office: Office) -> bool {
        let Some(journal) = self.quorum_mut() else {
            return false;
        };
        let before = *journal.replica().office();
        let rebuild = journal.on_office(office);
        let is_new = *journal.replica().office() != before;
        if rebuild {
            journal.distrust();
        }
        // What was pending and harmless has been given up: a snapshot that has waited for it is complete with what was applied.
        self.settle_snapshot();
        if is_new {
            self.restart_large_writes();
            self.restart_long_keys();
            self.core.abandon_round();
        }
        self.show_office();
        if is_new {
            self.retry_parked();
        }
        rebuild
    }

    fn show_office(&mut self) {
        self.core.shard.journal.tend();
        let Some(replica) = self.replica() else {
            return;
        };
        let (role, term) = match (replica.serving(), replica.office()) {
            (Some(office), _) => (ShardRole::Primary, office.term),
            (None, Office::Leader(office)) => (ShardRole::Replica, office.term),
            (None, Office::Follower { term, .. }) => (ShardRole::Replica, *term),
        };
        let leader = self.quorum().and_then(|journal| journal.leader());
        self.core.note_leader(role == ShardRole::Primary, leader);
        self.on_role(role, term);
        self.migrate_on_office();
    }

    /// Makes this node a member of a shard of which it holds nothing yet. The old engine is dropped here: it is empty,
    /// or the process has just started.
    pub fn enter_shard(&mut self, mut journal: QuorumJournal, engine: Engine) {
        // The news that the old shard's office is over may not have come. Clients go on below, when
        // their replies fail, and must not write in it.
        self.take_office(Office::Follower {
            leader: None,
            term: 0,
        });
        if let Some(before) = self.replica() {
            // Outcomes of the old shard's records may be kept still.
            journal.replica_mut().continue_names(before);
        }
        self.fail_held_writes();
        self.restart_large_writes();
        // Positions are counted anew.
        self.core.restart_positions();
        self.core.shard.gate = Gate::default();
        self.give_up_snapshots();
        self.snapshot = None;
        self.replace_engine_as_configured(engine);
        self.set_journal(Box::new(journal));
        self.show_slots();
        self.show_office();
        self.resume_slots(PauseId::End);
    }

    /// Has this node hash keys as all nodes do that know this secret. So a `SCAN` can go on at the
    /// next primary. Nothing changes if there are keys already, or if `hash-seed` is set.
    pub fn hash_with(&mut self, secret: &[u8]) {
        if !self.core.config.get("hash-seed").is_empty() || self.core.engine.entry_bytes() > 0 {
            return;
        }
        let [a, b, factors @ ..] = holdfast_config::hash_numbers(secret);
        holdfast_engine::hash_with_secret(factors);
        let config = EngineConfig {
            hash_seed: [a, b],
            shares_cursors: true,
            ..self.core.engine_config()
        };
        let codec = crate::core::engine::dump_codec(&self.core.config, config.limits);
        self.replace_engine(Engine::new(config, Box::new(codec)));
    }

    /// Routing follows what the log has decided about slots.
    fn show_slots(&mut self) {
        self.own_slots();
        self.rerun_blocked_elsewhere();
        self.retry_parked();
    }

    /// What the log owns, but for slots to which another shard has a newer claim: those are served no longer, although the
    /// log has yet to give them up.
    pub(crate) fn own_slots(&mut self) {
        let replica = self
            .core
            .shard
            .journal
            .quorum()
            .map(|journal| journal.replica());
        let claims = self
            .core
            .shard
            .routing
            .as_deref()
            .map(|routing| &routing.claims);
        self.core
            .shard
            .served
            .follow(replica.map(Replica::slots), claims);
    }

    /// [`Executor::replace_engine`] with one that was made as configured at the process's start.
    fn replace_engine_as_configured(&mut self, engine: Engine) -> Engine {
        let settings = self.core.engine.config().clone();
        let old = self.replace_engine(engine);
        *self.core.engine.config_mut() = settings;
        self.core.renew_codec();
        old
    }

    /// Gives up memory that is not to be trusted, before what replaces it is loaded: there may not be room for both. Nothing is
    /// answered from it. Returns it, to be dropped elsewhere.
    pub fn drop_state(&mut self, empty: Engine) -> Engine {
        if let Some(journal) = self.quorum_mut() {
            journal.distrust();
        }
        self.give_up_snapshots();
        self.snapshot = None;
        self.fail_held_writes();
        let old = self.replace_engine_as_configured(empty);
        self.core.engine.catalog = old.catalog.clone();
        old
    }

    /// Replaces the state of this node, after a rebuild or by a snapshot. Returns the old engine, to be dropped
    /// elsewhere: that takes long when it is large.
    pub fn install_state(&mut self, engine: Engine, mut replica: Replica) -> Option<Engine> {
        let office = *self.quorum()?.replica().office();
        if self.core.leads() {
            // A later leader's snapshot may come before the news of its office. Clients go on
            // below, and must not write in the old one: no log would take that.
            self.take_office(Office::Follower {
                leader: None,
                term: 0,
            });
        }
        self.give_up_snapshots();
        let journal = self.quorum()?;
        // What was held on the old state's positions is lost: no committed history contains it.
        let (group, loading) = (journal.group_cell(), journal.is_loading());
        let banished = journal.is_banished();
        replica.replace(journal.replica());
        self.fail_held_writes();
        self.restart_large_writes();
        self.core.shard.gate.clear();
        self.snapshot = None;
        let mut journal = QuorumJournal::new(replica, group).loading(loading);
        let rebuild = journal.on_office(office);
        debug_assert!(!rebuild, "a replica without proposals has nothing to lose");
        if banished {
            journal.banish();
        }
        self.set_journal(Box::new(journal));
        let old = self.replace_engine_as_configured(engine);
        self.show_slots();
        self.show_office();
        // Those who wait for keys may find them in the new state.
        self.listeners
            .waiting
            .signal_exchanged(&mut self.core, &[None]);
        self.serve_ready();
        Some(old)
    }

    /// Proposes a slot record, behind everything executed so far. `None` if this node does not
    /// serve its shard, or is about to end it. Slots that came then would go with the log.
    pub fn propose_record(&mut self, record: SlotRecord) -> Option<RecordId> {
        self.flush_turn();
        if self.is_paused_for(PauseId::End) {
            return None;
        }
        self.quorum_mut()?.propose_record(record)
    }

    /// The same for a record that an operator wants.
    ///
    /// # Errors
    /// Why it cannot be, as a text.
    pub(crate) fn propose_by_command(&mut self, record: SlotRecord) -> Result<Proposed, String> {
        if let Some(why) = self.kept_from_slots(&record) {
            return Err(why);
        }
        let replica = self.quorum().map(QuorumJournal::replica);
        if let Some(slot) = replica.and_then(|replica| replica.waits_for_epochs(&record)) {
            return Err(format!(
                "slot {slot} was handed to another shard. It can be taken back when all nodes of this shard \
                 run a newer version"
            ));
        }
        if let Some(id) = self.propose_record(record) {
            return Ok(Proposed::As(id));
        }
        let office = self.quorum().map(|journal| journal.replica().office());
        Ok(match office {
            Some(Office::Follower { leader: None, .. }) => Proposed::Unled,
            _ => Proposed::NotLeading,
        })
    }

    /// Raises the epochs of slots that the shard had when it came into its cluster. To be tried again
    /// later, as long as there are such slots.
    ///
    /// The record would take slots back that the shard has given away just before. So it is proposed at
    /// the moment in which the slots are looked at, and only if no other record is on its way.
    pub(crate) fn settle_slots(&mut self) {
        let Some(replica) = self.quorum().map(QuorumJournal::replica) else {
            return;
        };
        let is_ready = replica.level() >= Level::UNITS && replica.pending_records().is_empty();
        let slots = replica.slots().unsettled();
        if is_ready && !slots.is_empty() {
            let taken = SETTLED;
            self.propose_record(SlotRecord::Assign { slots, taken });
        }
    }

    /// Under `durability async`: slots that the bus gave to another node. Their keys go.
    ///
    /// Not if this node has a primary by now. That one's stream says which keys go. It may go on
    /// behind the data that are here, and would not bring any of them again.
    pub fn lose_slots(&mut self, slots: SlotSet) {
        if self.core.shard.leadership.role() == ShardRole::Replica
            || self.loses_later(&slots)
            || planted("lost_keys_kept")
        {
            return;
        }
        if self.following.loses_when_taken_over(&slots) {
            return;
        }
        let routing = self.core.shard.routing.clone();
        let is_ours = |slot: u16| {
            let routing = routing.as_deref();
            routing.is_some_and(|it| it.owner(slot).is_some_and(|owner| owner.node == it.me))
        };
        // Of keys that a migration brings its outcome decides. Others may have come back by now.
        let slots: SlotSet = slots
            .iter()
            .filter(|slot| !self.migrate.plain.contains(*slot) && !is_ours(*slot))
            .collect();
        let dirty: Vec<u16> = slots
            .iter()
            .filter(|slot| self.core.keys_in_slot(*slot) > 0)
            .collect();
        if slots.is_empty() {
            return;
        }
        self.delete_slots(&slots, &dirty);
        // Clients may also have kept that a key is not there. These are nobody's changes: clients
        // with NOLOOP are told, too.
        self.core.engine.note_lost_slots(&slots);
        self.listeners.tell_changes(&mut self.core, None);
    }

    /// `dirty`: those that have keys.
    fn delete_slots(&mut self, slots: &SlotSet, dirty: &[u16]) {
        if dirty.is_empty() {
            return;
        }
        let me = self.core.shard.routing.as_ref().map(|routing| routing.me);
        let is_all = self.has_no_other_keys(dirty);
        for slot in dirty {
            let me = me.map_or_else(String::new, |me| me.to_string());
            tracing::info!("Deleting keys in dirty slot {slot} on node {me}");
            if self.core.fx.enabled() && !is_all {
                // Followers and the append-only file learn of each deletion.
                self.delete_slot(*slot);
            }
        }
        if is_all {
            // The same in one word. Another shard may have taken this primary's place, and clients
            // would wait for as long as millions of deletions take.
            self.core.execute_quietly(0, &[b"FLUSHALL"]);
        }
        // The others go without a command. The RDB file has them still.
        let left: u64 = dirty.iter().map(|slot| self.core.keys_in_slot(*slot)).sum();
        self.core.fx.add_dirty(left);
        self.core.engine.flush_slots(slots);
    }

    /// Whether all keys of this node are in these slots.
    fn has_no_other_keys(&self, slots: &[u16]) -> bool {
        let in_slots: u64 = slots.iter().map(|slot| self.core.keys_in_slot(*slot)).sum();
        // Also those in databases that only a primary of this node had.
        let databases = (0..=u16::MAX).take(self.core.engine.databases_len());
        let all = databases.map(|db| self.core.engine.dbsize(db) as u64);
        // Those that a migration brings are not counted.
        !self.migrates()
            && self.migrate.plain.iter().next().is_none()
            && in_slots == all.sum::<u64>()
    }

    /// Begins a snapshot of everything, as of now. `None` if nothing was ever applied, or one is under way.
    pub fn begin_shard_snapshot(&mut self) -> Option<()> {
        self.flush_turn();
        if self.snapshot.is_some() || !self.core.shard.journal.is_trusted() {
            return None;
        }
        let journal = self.quorum()?;
        let newest = journal.group().and_then(|group| group.latest_snapshot());
        let replica = journal.replica();
        if replica.is_ahead() {
            // Nobody could tell which of the entries to come are in it.
            return None;
        }
        let (mark, position, level) = (replica.mark(), replica.position(), replica.level());
        let (covers, contains) = replica.covers()?;
        let data_bytes = newest.as_ref().map_or(0, |newest| newest.len);
        if covers != contains && newest.is_some_and(|newest| newest.last.index >= covers.index) {
            // A long write is open since the last snapshot: a new one would let nothing be cut.
            return None;
        }
        let mut sink = RdbSink::new(RdbVersion::V80);
        // Whoever starts with it may have to evict keys at once.
        sink.access = Some((self.core.engine.config().eviction, self.core.now.unix_ms()));
        sink.writer
            .aux("valkey-ver", crate::COMPATIBLE_VALKEY_VERSION.as_bytes());
        sink.writer
            .aux("repl-offset", position.to_string().as_bytes());
        // First, so that a version that does not know it reads no further.
        sink.writer.aux(AUX_LEVEL, level.to_string().as_bytes());
        for (kind, text) in self.core.engine.catalog.iter() {
            sink.writer.definition(kind, text);
        }
        self.write_sizes(&mut sink.writer);
        let log_bytes = self.core.config.size("raft-log-max-bytes") as u64;
        let log_bytes = log_bytes.saturating_mul(SNAPSHOT_WAIT_LOGS);
        let more = log_bytes.max(data_bytes / SNAPSHOT_WAIT_PART);
        let id = self
            .core
            .engine
            .snapshot_begin(SlotFilter::All, Box::new(sink));
        self.snapshot = Some(ShardSnapshot {
            id,
            begun_ms: self.core.now.mono_ms(),
            mark,
            position,
            settled: None,
            emptied: SlotSet::default(),
            finished: false,
            waits_upto: JournalPos(position.0.saturating_add(more)),
            pressure: Pressure::new(),
            held_since_ms: None,
            ready_bytes: 0,
        });
        self.settle_snapshot();
        Some(())
    }

    /// Notes the moment when everything that the running snapshot contains is committed.
    fn settle_snapshot(&mut self) {
        let Some(snapshot) = &mut self.snapshot else {
            return;
        };
        if snapshot.settled.is_some() {
            return;
        }
        let Some(journal) = self.core.shard.journal.quorum() else {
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
                origin: replica.origin().cloned(),
            });
        }
    }

    /// Whether so much of the shard's snapshot waits for its disk that clients have to.
    ///
    /// They go on after a while, until they have added as much again. The snapshot may have been
    /// given a huge value at once. Or the disk hangs: the log does without it for some time, and
    /// then another node leads. The snapshot is not given up for that: the log is cut behind it.
    pub(crate) fn is_shard_snapshot_behind(&mut self) -> bool {
        let (is_copy, now_ms) = (self.is_copy(), self.core.now.mono_ms());
        let Some(snapshot) = &mut self.snapshot else {
            return false;
        };
        let Some(sink) = self.core.engine.snapshot_sink(snapshot.id) else {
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

    /// Whether the running snapshot can wait for others no longer.
    fn is_shard_snapshot_late(&self) -> bool {
        let (now_ms, position) = (self.core.now.mono_ms(), self.core.shard.journal.position());
        let is_late = |snapshot: &ShardSnapshot| {
            let taken_ms = now_ms.saturating_sub(snapshot.begun_ms);
            taken_ms > SNAPSHOT_WAIT_MS && position > snapshot.waits_upto && !snapshot.finished
        };
        self.snapshot.as_ref().is_some_and(is_late)
    }

    /// Takes the running snapshot one step further, once what the last one gave is on its disk.
    pub fn step_shard_snapshot(&mut self) -> SnapshotStep {
        let Some(id) = self.snapshot.as_ref().map(|snapshot| snapshot.id) else {
            return SnapshotStep::Aborted;
        };
        let left = shard_writer(&mut self.core.engine, id).map_or(0, |writer| writer.ready_bytes());
        // If its own disk is the slow one, no other snapshot is given up for that.
        let may_step = left <= SNAPSHOT_STEP_BYTES;
        if may_step && is_full(&self.core.engine) && self.is_shard_snapshot_late() {
            self.give_up_slower_snapshots(LOG_TOO_LONG);
        }
        let Some(snapshot) = &mut self.snapshot else {
            return SnapshotStep::Aborted;
        };
        snapshot.pressure.on_taken();
        // A step gives keys to all snapshots that have not got them: also to those for targets of
        // migrations, which take them more slowly than a disk.
        let steps = may_step && !snapshot.finished && !is_full(&self.core.engine);
        if steps {
            match self.core.engine.snapshot_step(id, SNAPSHOT_STEP_KEYS) {
                SnapshotProgress::More => {}
                SnapshotProgress::Done => snapshot.finished = true,
                SnapshotProgress::Unknown => return SnapshotStep::Aborted,
            }
        }
        // What clients overwrite meanwhile may be much. It is taken little by little.
        let writer = shard_writer(&mut self.core.engine, id).filter(|it| it.ready_bytes() > 0);
        if let Some(writer) = writer {
            return SnapshotStep::Bytes(writer.take_part());
        }
        if !snapshot.finished {
            return match steps {
                true => SnapshotStep::Bytes(Vec::new()),
                false => SnapshotStep::Waits,
            };
        }
        let Some(settled) = snapshot.settled.take() else {
            return SnapshotStep::Waits;
        };
        let position = snapshot.position;
        let emptied = ranges_to_text(&snapshot.emptied.to_ranges());
        self.snapshot = None;
        let sink = self
            .core
            .engine
            .snapshot_finish(id)
            .map(|sink| sink.into_any().downcast::<RdbSink>());
        let Some(Ok(mut sink)) = sink else {
            return SnapshotStep::Aborted;
        };
        sink.writer
            .aux(AUX_POSITION, position.to_string().as_bytes());
        sink.writer
            .aux(AUX_SLOTS, to_hex(&settled.slots).as_bytes());
        sink.writer.aux(AUX_EMPTIED, emptied.as_bytes());
        sink.writer
            .aux(AUX_LEVEL, settled.level.to_string().as_bytes());
        if let Some(origin) = &settled.origin {
            sink.writer
                .aux(AUX_ORIGIN, to_hex(&origin.encode()).as_bytes());
        }
        if settled.contains != settled.covers {
            let index = settled.contains.index.to_string();
            sink.writer.aux(AUX_CONTAINS, index.as_bytes());
        }
        sink.writer.finish();
        SnapshotStep::Done(sink.writer.take(), settled.covers)
    }

    /// Gives up the running snapshot.
    pub fn abort_shard_snapshot(&mut self) {
        if let Some(snapshot) = self.snapshot.take() {
            self.core.engine.snapshot_abort(snapshot.id);
        }
    }

    /// The effects of the turn so far become an entry, so that what follows comes behind them.
    pub fn flush_turn(&mut self) {
        self.flush_effects();
    }
}

/// What the shard's snapshot is written to.
fn shard_writer(engine: &mut Engine, id: SnapshotId) -> Option<&mut RdbWriter> {
    let sink = engine.snapshot_sink(id)?;
    let sink = sink.as_any_mut().downcast_mut::<RdbSink>();
    sink.map(|sink| &mut sink.writer)
}

/// Bytes of a batch of entries, for splitting it.
pub fn payload_bytes(entry: &Committed) -> usize {
    entry.payload.as_ref().map_or(0, Bytes::len)
}
