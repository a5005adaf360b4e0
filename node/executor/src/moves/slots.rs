//! Slot migration in the executor: exports, write pauses, slot record proposals, and the clients
//! that wait for them.

use crate::durable::exec::Proposed;
use crate::durable::journal::QuorumJournal;
use crate::executor::Executor;
use crate::migrate::exec::{ExecEvent, ExportStep, Flow, PauseId, ShardStillNeeded, may_end_shard};
use crate::migrate::stream::KeyForm;
use holdfast_ids::{JobId, NodeId, SETTLED, ShardRole, SlotRanges, SlotSet};
use holdfast_raft_log::Leadership;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_shard::apply::AppliedRecord;
use holdfast_shard::entry::Level;
use holdfast_shard::replica::RecordId;
use holdfast_slot_migration::{Applied, SlotError, SlotRecord};
use std::sync::Arc;
use tokio::sync::mpsc;

/// Returns whether `applied` may stop this node from serving a slot, even to clients that send
/// `ASKING`.
fn may_end_service(applied: &Applied) -> bool {
    match applied {
        Applied::HandedOff(..)
        | Applied::PutAside(..)
        | Applied::Unassigned(_)
        | Applied::SlotMarked(_) => true,
        Applied::Assigned(_)
        | Applied::Exported(_)
        | Applied::ExportAborted(..)
        | Applied::StagingBegun(..)
        | Applied::Staged(_)
        | Applied::Adopted(..)
        | Applied::StagingDropped(..)
        | Applied::Claimed(_)
        | Applied::ClaimDropped(..)
        | Applied::AsideDropped(..)
        | Applied::Forgotten(..)
        | Applied::Rebuilt => false,
    }
}

impl Executor {
    /// Proposes a log entry that changes the shard's slot state, ordered after everything executed
    /// so far.
    ///
    /// Returns `None` if this node is not the active leader. Also returns `None` if the shard is
    /// being dissolved, because any slots that it acquired now would be lost together with its log.
    pub fn propose_record(&mut self, record: SlotRecord) -> Option<RecordId> {
        self.flush_turn();
        if self.migrate.is_paused_for(PauseId::End) {
            return None;
        }
        self.core.shard.journal.quorum_mut()?.propose_record(record)
    }

    /// Like `propose_record`, for a record requested by an operator.
    ///
    /// # Errors
    /// Returns a message that explains why the record is not allowed.
    pub(crate) fn propose_by_command(&mut self, record: SlotRecord) -> Result<Proposed, String> {
        if let Some(why) = self.slot_change_refusal(&record) {
            return Err(why);
        }
        let replica = self.core.shard.journal.quorum().map(QuorumJournal::replica);
        if let Some(slot) = replica.and_then(|replica| replica.waits_for_epochs(&record)) {
            return Err(format!(
                "slot {slot} was handed off to another shard. It can be reclaimed once all nodes \
                 of this shard run a newer version"
            ));
        }
        if let Some(id) = self.propose_record(record) {
            return Ok(Proposed::As(id));
        }
        let leadership = self
            .core
            .shard
            .journal
            .quorum()
            .map(|journal| journal.replica().leadership());
        Ok(match leadership {
            Some(Leadership::Follower { leader: None, .. }) => Proposed::Unled,
            _ => Proposed::NotLeading,
        })
    }

    /// Raises the ownership epoch of the slots that this shard already had when it joined the
    /// cluster. The greater epoch wins a conflict, so a node that joins later with the same slots
    /// cannot take them. Must be called repeatedly while such slots remain.
    ///
    /// An outdated slot list would take back slots that the shard has just given away. The list is
    /// therefore read and proposed in one step, and only if no other slot change is uncommitted.
    pub(crate) fn settle_slots(&mut self) {
        let Some(replica) = self.core.shard.journal.quorum().map(QuorumJournal::replica) else {
            return;
        };
        let is_ready = replica.level() >= Level::UNITS && replica.pending_records().is_empty();
        let slots = replica.slots().unsettled();
        if is_ready && !slots.is_empty() {
            let taken = SETTLED;
            self.propose_record(SlotRecord::Assign { slots, taken });
        }
    }

    /// Deletes the keys of slots that the cluster bus has reassigned to another node, under
    /// `durability async`.
    ///
    /// Does nothing if this node has since become a replica, because only the primary's stream may
    /// then delete keys. If the replica deleted keys that its primary has, a partial resync would
    /// never restore them.
    pub fn lose_slots(&mut self, slots: SlotSet) {
        if self.core.shard.leadership.role() == ShardRole::Replica
            || self.persist.loses_later(&slots)
            || injected("lost_keys_kept")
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
        // Skip slots that are being imported, whose keys depend on the migration's outcome, and
        // slots that this node owns again.
        let slots: SlotSet = slots
            .iter()
            .filter(|slot| !self.migrate.plain().contains(*slot) && !is_ours(*slot))
            .collect();
        let dirty: Vec<u16> = slots
            .iter()
            .filter(|slot| self.core.keys_in_slot(*slot) > 0)
            .collect();
        if slots.is_empty() {
            return;
        }
        self.delete_slots(&slots, &dirty);
        // Invalidate the whole slots in client-side caches, because a client may also have cached
        // that a key does not exist. No client caused this change, so `NOLOOP` clients are notified
        // too.
        self.core.engine.note_lost_slots(&slots);
        self.listeners.notify_changes(&mut self.core, None);
    }

    /// Deletes all keys of `slots`. `dirty` lists the slots that contain keys.
    fn delete_slots(&mut self, slots: &SlotSet, dirty: &[u16]) {
        if dirty.is_empty() {
            return;
        }
        let me = self.core.shard.routing.as_ref().map(|routing| routing.me);
        // `FLUSHALL` can replace the individual deletions if these are the node's only keys. But it
        // must not be used if there are search indexes, which it would drop too.
        let has_indexes = self.core.engine.catalog.has_scoped();
        let is_all = self.migrate.has_no_other_keys(&self.core, dirty) && !has_indexes;
        for slot in dirty {
            let me = me.map_or_else(String::new, |me| me.to_string());
            tracing::info!("Deleting keys in dirty slot {slot} on node {me}");
            if self.core.fx.enabled() && !is_all {
                // Propagate each deletion to replicas and the append-only file.
                self.delete_slot(*slot);
            }
        }
        if is_all {
            // Use a single `FLUSHALL`. Another shard may have taken all of this primary's slots,
            // and millions of individual deletions would stall clients.
            self.core.execute_quietly(0, &[b"FLUSHALL"]);
        }
        // Drop the remaining keys without a command. Count them as changes, since the RDB file
        // still has them.
        let left: u64 = dirty.iter().map(|slot| self.core.keys_in_slot(*slot)).sum();
        self.core.fx.add_dirty(left);
        self.core.engine.flush_slots(slots);
    }

    /// Starts dissolving the shard, of which this node is the last data node. No writes or new
    /// slots are accepted until [`PauseId::End`] is lifted, because anything acknowledged now would
    /// be lost.
    ///
    /// # Errors
    /// Returns the reason why the shard cannot be dissolved.
    pub fn end_shard(&mut self, with_slots: bool) -> Result<(), ShardStillNeeded> {
        self.flush_effects();
        may_end_shard(&self.core, with_slots)?;
        self.pause_slots(PauseId::End, &SlotRanges::all());
        self.migrate_on_leadership();
        Ok(())
    }

    /// Checks whether leadership has changed. If so, drops the old migration state and notifies the
    /// control thread.
    pub fn migrate_on_leadership(&mut self) {
        if !self.migrate.is_connected() {
            return;
        }
        let now = self.migrate.serving_slots(&self.core, &self.following);
        let leadership = now.as_ref().map(|(leadership, _)| *leadership);
        if leadership == self.migrate.leadership() {
            return;
        }
        if self.migrate.leadership().is_some() {
            self.drop_migrations();
            self.migrate.tell(ExecEvent::Leadership(None));
        }
        self.migrate.begin_leadership(&self.core, now);
    }

    /// Drops all migration state after this node has stopped being the leader. The next leader does
    /// not need any of it.
    pub(crate) fn drop_migrations(&mut self) {
        self.migrate.drop_jobs(&mut self.core);
        self.encode_effects();
        self.show_pauses();
    }

    /// Updates migrations and waiting clients after log entries that change slot state have been
    /// applied. [`Executor::served`] must already reflect those entries.
    ///
    /// Clients are resumed only after all of the entries are processed. Otherwise a client whose
    /// slot is covered by a later entry would get an error that the slot is not served.
    pub fn migrate_on_records(&mut self, records: &[AppliedRecord]) {
        if records.is_empty() {
            return;
        }
        for it in records {
            self.note_record(&it.record, &it.outcome);
        }
        let mut applied = records.iter().filter_map(|it| it.outcome.as_ref().ok());
        // Replicas must re-execute blocked commands too, because `READONLY` clients can be blocked
        // there.
        if applied.any(may_end_service) {
            self.rerun_blocked_elsewhere();
        }
        self.retry_parked();
    }

    pub(crate) fn note_record(
        &mut self,
        record: &SlotRecord,
        outcome: &Result<Applied, SlotError>,
    ) {
        if let Ok(Applied::StagingBegun(_, staging)) = outcome {
            self.break_watches_in(|slot| staging.slots.contains(slot));
        }
        if self.migrate.note_record(&mut self.core, record, outcome) {
            self.encode_effects();
        }
    }

    /// Re-executes blocked commands whose slots are no longer served here. This includes commands
    /// sent with `ASKING` for a slot that is no longer being imported.
    pub(crate) fn rerun_blocked_elsewhere(&mut self) {
        if self.core.shard.routing.is_none() || self.listeners.waiting.is_empty() {
            return;
        }
        if let Some(served) = self.core.shard.served.with_coming() {
            self.rerun_blocked(|slot| !served.contains(slot));
        }
    }

    /// Starts exporting slots. The snapshot of their keys and the copying of later writes begin at
    /// the same instant, so that no write is missed. `form` is the key encoding that the target
    /// accepts. Returns the number of keys.
    pub fn begin_export(
        &mut self,
        job: JobId,
        slots: &SlotRanges,
        form: KeyForm,
        out: mpsc::UnboundedSender<Vec<u8>>,
        flow: Arc<Flow>,
    ) -> Option<u64> {
        self.flush_effects();
        if !self.migrate.may_move(&self.core) {
            return None;
        }
        let link = self.shown_export();
        let keys = self
            .migrate
            .begin_export(&mut self.core, job, slots, form, link, out, flow);
        self.encode_effects();
        Some(keys)
    }

    /// Advances an export job's snapshot by one step. Returns `None` if the job has no snapshot.
    pub fn export_step(&mut self, job: JobId) -> Option<ExportStep> {
        if !self.migrate.has_export(job) {
            return None;
        }
        let step = self.migrate.export_step(&mut self.core, job);
        if step.is_none() {
            self.encode_effects();
        }
        step
    }

    /// Ends an export job's snapshot and its capture of effects.
    pub fn end_export(&mut self, job: JobId) {
        if self.migrate.end_export(&mut self.core, job) {
            self.encode_effects();
        }
    }

    /// Pauses writes to `slots`. For a migration job, returns the position at which its stream
    /// ends.
    pub fn pause_slots(&mut self, id: PauseId, slots: &SlotRanges) -> u64 {
        self.flush_effects();
        self.migrate.add_pause(id, slots);
        self.show_pauses();
        let PauseId::Job(job) = id else { return 0 };
        self.migrate.seal(&mut self.core, job)
    }

    /// Lifts the write pause `id`.
    pub fn resume_slots(&mut self, id: PauseId) {
        if self.migrate.remove_pause(id) {
            if id == PauseId::End {
                self.migrate_on_leadership();
            }
            self.show_pauses();
        }
    }

    fn show_pauses(&mut self) {
        self.migrate.note_pauses(&mut self.core);
        self.retry_parked();
    }

    /// Proposes the `Stage` record that starts a slot import. Returns an error instead if this node
    /// has keys in one of the slots, because the record would delete what may be the only copies.
    pub fn propose_stage(&mut self, record: SlotRecord) -> Option<SlotError> {
        let has_keys = |slot: &u16| self.core.engine.slot_count(*slot) > 0;
        if let SlotRecord::Stage { slots, .. } = &record
            && let Some(slot) = slots.iter().find(has_keys)
        {
            // If the log's slot state also rejects the import, report that error. `HoldsKeys` is
            // only for keys that the log does not account for, because those are the ones that an
            // operator is offered to drop.
            let known = self
                .core
                .shard
                .journal
                .slots()
                .map(|slots| slots.check(&record));
            let known = known.and_then(Result::err);
            return Some(known.unwrap_or(SlotError::HoldsKeys(slot)));
        }
        // Ignore the result. If the proposal fails because this node has lost leadership, the job
        // learns of that from a separate event.
        self.propose_slots(record);
        None
    }

    /// Proposes a slot record that only concerns this shard.
    pub fn propose_slots(&mut self, record: SlotRecord) -> bool {
        self.flush_effects();
        self.migrate
            .propose_slots(&mut self.core, &self.following, record)
    }

    /// Proposes to give up `slots` at the end of a key-by-key migration (`CLUSTER SETSLOT`). Fails
    /// if they still have keys.
    pub fn propose_hand_off_if_empty(
        &mut self,
        job: JobId,
        record: SlotRecord,
        slots: &SlotRanges,
    ) -> Result<(), String> {
        if let Some(slot) = slots
            .iter()
            .find(|&slot| self.core.engine.slot_count(slot) > 0)
        {
            return Err(format!(
                "Can't assign hashslot {slot} to a different node while I still hold keys for this hash slot."
            ));
        }
        self.pause_slots(PauseId::Job(job), slots);
        if self.propose_slots(record) {
            return Ok(());
        }
        self.resume_slots(PauseId::Job(job));
        Err("This node does not serve its shard".into())
    }

    /// Redirects waiting clients to `target`, now that it is ready to serve the slots that the job
    /// handed off.
    pub fn release_handed_off(&mut self, job: JobId, target: NodeId) {
        if self.migrate.release(job, target) {
            self.retry_parked();
        }
    }

    /// Returns an error text if commands may not change the shard's slots now, because the shard is
    /// being dissolved or replicates an external primary.
    ///
    /// While it replicates a primary, adding a slot is unsafe. If the slot belonged to that
    /// primary, the primary deletes its keys on learning of the new owner. Those deletions are
    /// replicated here, so both copies would be lost.
    ///
    /// Removing a slot is refused too, because clients could not find its keys once replication
    /// ends.
    pub fn slot_change_refusal(&self, record: &SlotRecord) -> Option<String> {
        if self.migrate.is_paused_for(PauseId::End) {
            return Some("This node is leaving its shard. Try again later".into());
        }
        self.following.slot_change_refusal(&self.core, record)
    }
}
