//! The records that change a durable shard's slots: proposes them, and acts on those that the log
//! has applied.

use super::exec::{ExecEvent, PauseId, ShardStillNeeded, migrate_on_leadership};
use super::paired;
use super::pauses::{Leaving, pause_slots, release_handed_off, resume_slots};
use crate::blocking;
use crate::core::Core;
use crate::core::current_keys::CurrentKeys;
use crate::executor::Executor;
use crate::journal::quorum::QuorumJournal;
use holdfast_ids::{JobId, SETTLED, SlotRanges};
use holdfast_raft_log::Leadership;
use holdfast_shard::apply::AppliedRecord;
use holdfast_shard::entry::Level;
use holdfast_shard::replica::RecordId;
use holdfast_slot_migration::{Applied, ShardSlots, SlotError, SlotRecord};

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

/// Proposes a log entry that changes the shard's slot state, ordered after everything executed
/// so far.
///
/// Returns `None` if this node is not the active leader. Also returns `None` if the shard is
/// being dissolved, because any slots that it acquired now would be lost together with its log.
pub(crate) fn propose_record(ex: &mut Executor, record: SlotRecord) -> Option<RecordId> {
    ex.flush_effects();
    if ex.migrate.is_paused_for(PauseId::End) {
        return None;
    }
    ex.core.shard.journal.quorum_mut()?.propose_record(record)
}

/// Like `propose_record`, for a record requested by an operator.
///
/// # Errors
/// Returns a message that explains why the record is not allowed.
pub(crate) fn propose_by_command(
    ex: &mut Executor,
    record: SlotRecord,
) -> Result<Proposed, String> {
    if let Some(why) = slot_change_refusal(ex, &record) {
        return Err(why);
    }
    let replica = ex.core.shard.journal.quorum().map(QuorumJournal::replica);
    if let Some(slot) = replica.and_then(|replica| replica.waits_for_epochs(&record)) {
        return Err(format!(
            "slot {slot} was handed off to another shard. It can be reclaimed once all nodes \
             of this shard run a newer version"
        ));
    }
    if let Some(id) = propose_record(ex, record) {
        return Ok(Proposed::As(id));
    }
    let replica = ex.core.shard.journal.quorum().map(QuorumJournal::replica);
    Ok(match replica.map(|it| it.leadership()) {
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
pub(crate) fn settle_slots(ex: &mut Executor) {
    let Some(replica) = ex.core.shard.journal.quorum().map(QuorumJournal::replica) else {
        return;
    };
    let is_ready = replica.level() >= Level::UNITS && replica.pending_records().is_empty();
    let slots = replica.slots().unsettled();
    // Each site has its own epochs, so a mirror raises them too.
    let may_log = !replica.is_passive() || replica.may_mirror();
    if is_ready && may_log && !slots.is_empty() {
        let taken = SETTLED;
        propose_record(ex, SlotRecord::Assign { slots, taken });
    }
}

/// Starts dissolving the shard, of which this node is the last data node. No writes or new
/// slots are accepted until [`PauseId::End`] is lifted, because anything acknowledged now would
/// be lost.
///
/// # Errors
/// Returns the reason why the shard cannot be dissolved.
pub(crate) fn end_shard(ex: &mut Executor, with_slots: bool) -> Result<(), ShardStillNeeded> {
    ex.core.expect_flushed();
    if paired::is_passive(&ex.core) {
        return Err(ShardStillNeeded::IsStandby);
    }
    if !ex.core.is_known_empty() {
        return Err(ShardStillNeeded::HasKeys);
    }
    // An uncommitted change of slot state may be about to give the shard slots.
    if has_pending_records(&ex.core) {
        return Err(ShardStillNeeded::Moves);
    }
    if let Some(slots) = ex.core.shard.journal.slots() {
        if !with_slots && !slots.owned().is_empty() {
            return Err(ShardStillNeeded::HasSlots);
        }
        // A migration in progress also keeps the shard alive. For example, if an import completes,
        // its source deletes the keys, and this shard then has the only copy.
        if has_jobs(slots) {
            return Err(ShardStillNeeded::Moves);
        }
        // The shard is also needed while a target has not yet taken over slots that this shard gave
        // up. Only this shard's log can confirm to the target that they were given up.
        let mut given = slots.handed_off().values().map(|job| &job.slots);
        if let Some(slots) = given.find(|slots| !slots.is_empty()) {
            return Err(ShardStillNeeded::HandsOff(slots.clone()));
        }
    }
    let journal = ex.core.shard.journal.quorum();
    if journal.is_some_and(QuorumJournal::awaits_standby) {
        return Err(ShardStillNeeded::AwaitsStandby);
    }
    if ex.awaits_settings_takeover() {
        return Err(ShardStillNeeded::OrdersSettings);
    }

    pause_slots(ex, PauseId::End, &SlotRanges::all());
    migrate_on_leadership(ex);
    Ok(())
}

/// Updates migrations and waiting clients after log entries that change slot state have been
/// applied. `core.shard.served` must already reflect those entries.
///
/// Clients are resumed only after all of the entries are processed. Otherwise a client whose
/// slot is covered by a later entry would get an error that the slot is not served.
pub(crate) fn migrate_on_records(ex: &mut Executor, records: &[AppliedRecord]) {
    if records.is_empty() {
        return;
    }
    for it in records {
        note_record(ex, &it.record, &it.outcome);
    }
    let mut applied = records.iter().filter_map(|it| it.outcome.as_ref().ok());
    // Replicas must re-execute blocked commands too, because `READONLY` clients can be blocked
    // there.
    if applied.any(may_end_service) {
        rerun_blocked_elsewhere(ex);
    }
    ex.core.reroute_parked();
}

/// Updates the migration state after a log entry that changes slot state was applied.
fn note_record(ex: &mut Executor, record: &SlotRecord, outcome: &Result<Applied, SlotError>) {
    if let Ok(Applied::StagingBegun(_, staging)) = outcome {
        ex.watchers
            .break_watches_in(&mut ex.core, |slot| staging.slots.contains(slot));
    }
    // A mirror runs no jobs, but its readers also wait for the new owner.
    let is_mirroring = paired::is_passive(&ex.core) && ex.core.leads();
    if let Ok(Applied::Forgotten(job, handed_off)) = outcome
        && ex.migrate.leadership.is_none()
    {
        release_handed_off(ex, *job, handed_off.target_node);
    }
    let (core, migrate) = (&mut ex.core, &mut ex.migrate);
    if migrate.leadership.is_none() && !is_mirroring {
        return;
    }
    let mut has_ended = false;
    match outcome {
        Ok(Applied::Exported(job)) if !is_mirroring => {
            migrate.begun.insert(*job);
        }
        Ok(Applied::ExportAborted(job, _)) => {
            migrate.begun.remove(job);
        }
        Ok(Applied::HandedOff(job, handed_off)) => {
            migrate.begun.remove(job);
            has_ended = migrate.end_export(core, *job);
            let leaving = Leaving::new(core, &handed_off.slots);
            migrate.leaving.insert(*job, leaving);
            migrate.paused.remove(&PauseId::Job(*job));
            migrate.publish_pauses(core);
        }
        Ok(Applied::Forgotten(job, _)) => {
            migrate.leaving.remove(job);
        }
        Ok(Applied::Adopted(_, slots) | Applied::Assigned(slots)) => {
            let back = |gone: &SlotRanges| gone.first_common(slots).is_some();
            migrate.gone.retain(|(gone, _)| !back(gone));
            migrate.leaving.retain(|_, gone| !back(&gone.slots));
        }
        _ => {}
    }
    migrate.report(ExecEvent::Record(record.clone()));
    if has_ended {
        ex.migrate.update_consumers(&mut ex.core);
    }
}

/// Re-executes blocked commands whose slots are no longer served here. This includes commands
/// sent with `ASKING` for a slot that is no longer being imported.
pub(crate) fn rerun_blocked_elsewhere(ex: &mut Executor) {
    if ex.core.shard.routing.is_none() || ex.blocked.is_empty() {
        return;
    }
    if let Some(served) = ex.core.shard.served.with_coming() {
        blocking::rerun_blocked(ex, |slot| !served.contains(slot));
    }
}

/// Proposes the `Stage` record that starts a slot import. Returns an error instead if this node
/// has keys in one of the slots, because the record would delete what may be the only copies.
pub(crate) fn propose_stage(ex: &mut Executor, record: SlotRecord) -> Option<SlotError> {
    if let Some(why) = paired::job_refusal(ex, &record) {
        return Some(SlotError::Refused(why));
    }
    if let SlotRecord::Stage { slots, .. } = &record
        && let Some(slot) = CurrentKeys::for_write(ex).ok()?.first_used(slots)
    {
        // If the log's slot state also rejects the import, report that error. `HoldsKeys` is
        // only for keys that the log does not account for, because those are the ones that an
        // operator is offered to drop.
        let state = ex.core.shard.journal.slots();
        let known = state.and_then(|it| it.check(&record).err());
        return Some(known.unwrap_or(SlotError::HoldsKeys(slot)));
    }
    // Ignore the result. If the proposal fails because this node has lost leadership, the job
    // learns of that from a separate event.
    propose_slots(ex, record);
    None
}

/// Proposes a slot record that only concerns this shard, and returns whether it did.
pub(crate) fn propose_slots(ex: &mut Executor, record: SlotRecord) -> bool {
    ex.core.expect_flushed();
    if paired::job_refusal(ex, &record).is_some() {
        return false;
    }
    let (core, migrate) = (&mut ex.core, &mut ex.migrate);
    // A shard that replicates an external primary must not import slots. Starting an import (a
    // `Stage` record) deletes the slots' existing keys, here the ones replicated from that
    // primary, and may do so more than once.
    if migrate.is_paused_for(PauseId::End) || core.role().has_primary() {
        return false;
    }
    let flushed = |job: &JobId| {
        let mut imports = migrate.imports.values();
        imports.any(|import| import.job == *job && import.flushed)
    };
    let record = match record {
        // `Staged` declares that all imported data is present, but a flush has deleted some of
        // it. The control thread has not yet learned of the flush, so abort the import instead.
        SlotRecord::Staged { job, .. } if flushed(&job) => SlotRecord::Abort { job },
        record => record,
    };
    match record {
        // These records end the import's data: `Staged` declares it complete, and `Abort`
        // discards it. Nothing from the link may be executed after them. See the rules of the
        // `slot-migration` crate.
        SlotRecord::Abort { job } | SlotRecord::Staged { job, .. } => {
            migrate.end_import_data(job);
        }
        // `HandOff` gives up the slots. It is only safe if writes to them are paused, and if no
        // flush has made the target's data differ from ours.
        //
        // The job must also have begun since this node last became the leader. For an older
        // job, the control thread lifts the pause when it learns of the leadership change, and
        // writes after the hand-off would then be lost.
        SlotRecord::HandOff { job } => {
            let paused = migrate.is_paused_for(PauseId::Job(job));
            let flushed = migrate.exports.get(&job).is_some_and(|it| it.flushed);
            if !paused || !migrate.begun.contains(&job) || flushed {
                return false;
            }
        }
        _ => {}
    }
    core.shard.journal.propose_slots(record)
}

/// Proposes to give up `slots` at the end of a key-by-key migration (`CLUSTER SETSLOT`). Fails
/// if they still have keys.
pub(crate) fn propose_hand_off_if_empty(
    ex: &mut Executor,
    job: JobId,
    record: SlotRecord,
    slots: &SlotRanges,
) -> Result<(), String> {
    const NOT_SERVING: &str = "This node does not serve its shard";
    let keys = CurrentKeys::for_write(ex).map_err(|_| NOT_SERVING)?;
    if let Some(slot) = keys.first_used(slots) {
        return Err(format!(
            "Can't assign hashslot {slot} to a different node while I still hold keys for this hash slot."
        ));
    }
    pause_slots(ex, PauseId::Job(job), slots);
    if propose_slots(ex, record) {
        return Ok(());
    }
    resume_slots(ex, PauseId::Job(job));
    Err(NOT_SERVING.into())
}

/// Returns an error text if commands may not change the shard's slots now, because the shard is
/// being dissolved, is paired with another site, or replicates an external primary.
///
/// While it replicates a primary, adding a slot is unsafe. If the slot belonged to that
/// primary, the primary deletes its keys on learning of the new owner. Those deletions are
/// replicated here, so both copies would be lost.
///
/// Removing a slot is refused too, because clients could not find its keys once replication
/// ends.
pub(crate) fn slot_change_refusal(ex: &Executor, record: &SlotRecord) -> Option<String> {
    if ex.migrate.is_paused_for(PauseId::End) {
        return Some("This node is leaving its shard. Try again later".into());
    }
    if let Some(why) = paired::command_refusal(ex, record) {
        return Some(why.into());
    }
    ex.upstream.slot_change_refusal(&ex.core, record)
}

/// The result of proposing a change of slot state to the Raft log, at an operator's request.
#[derive(Debug)]
pub enum Proposed {
    As(RecordId),
    /// The shard has no leader, for example right after its creation.
    Unled,
    /// Another node is the leader.
    NotLeading,
}

/// Returns whether this node has proposed a slot record that is not committed yet.
pub(crate) fn has_pending_records(core: &Core) -> bool {
    let journal = core.shard.journal.quorum();
    journal.is_some_and(|it| !it.replica().pending_records().is_empty())
}

/// Returns whether a job is moving slots to or from the shard.
pub(crate) fn has_jobs(slots: &ShardSlots) -> bool {
    !slots.stagings().is_empty() || !slots.claims().is_empty() || !slots.exports().is_empty()
}
