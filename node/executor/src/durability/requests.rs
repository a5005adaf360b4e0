//! [Requests](crate::requests) of the control thread about the shard and its log.

use crate::durability::damage::{self, Damage};
use crate::durability::exec::AppliedBatch;
use crate::durability::patch::Patch;
use crate::durability::repair::RepairStep;
use crate::durability::snapshot::SnapshotStep;
use crate::journal::quorum::{GroupCell, QuorumJournal};
use crate::mailbox::requests;
use holdfast_engine::repair::KeyNames;
use holdfast_engine::tier::ColdKey;
use holdfast_engine::{Engine, SnapshotId, Value};
use holdfast_feed::FeedError;
use holdfast_ids::MemberId;
use holdfast_raft_log::{Attachments, Committed, KeyRequest, Leadership};
use holdfast_shard::comparison::wire::{Probe, ProbeReply};
use holdfast_shard::comparison::{Sent, last_proposed};
use holdfast_shard::history::ReaderNote;
use holdfast_shard::replica::Replica;
use holdfast_store::Store;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// Yields the committed entries of a shard's log when the executor is ready to apply them.
pub type Entries = Box<dyn FnOnce() -> VecDeque<Committed> + Send>;

/// The result of applying entries. `Err` returns the entries that must wait for a running script.
pub type Applying = Result<AppliedBatch, VecDeque<Committed>>;

requests! { ex:
    // Shard membership of a durable node.

    EnterShard(journal: Box<QuorumJournal>) -> () {
        let engine = ex.core.new_engine();
        super::enter_shard(ex, *journal, engine);
    }
    /// Saves the keyspace as an RDB file, because the log can no longer restore it.
    RescueData() -> () {
        ex.snapshot.abort_shard_snapshot(&mut ex.core);
        crate::persistence::rescue_data(ex);
    }
    /// Names the leader to which clients are sent until [`EndLogRead`].
    NoteLeaderWhileLoading(leader: Option<holdfast_ids::NodeId>) -> () {
        if ex.core.shard.journal.is_unread() {
            ex.core.note_leader(false, leader);
            ex.core.wake(crate::connection::Wait::Route);
        }
    }
    EndLogRead() -> () { super::end_log_read(ex) }
    NoteReader(group: GroupCell, note: ReaderNote) -> Option<Result<bool, FeedError>> {
        Some(super::of_group(ex, &group)?.core.shard.journal.quorum_mut()?.note_reader(note))
    }

    // Requests that concern the data of one Raft group, given as `group`. They return `None` if
    // this node has since moved to another shard.

    /// Applies committed entries. `entries` is called when the executor handles the request.
    /// `surprise` is notified if the result needs follow-up by the caller.
    ApplyEntries(group: GroupCell, entries: Entries, surprise: Option<Arc<Notify>>) -> Option<Applying> {
        let applied = super::of_group(ex, &group).map(|ex| super::apply_during_script(ex, entries()));
        let is_plain = matches!(&applied, Some(Ok(done)) if done.is_plain());
        if let Some(surprise) = surprise.filter(|_| !is_plain) {
            surprise.notify_one();
        }
        applied
    }
    /// Applies some of the entries at startup. The caller must send the rest again.
    ReplayEntries(group: GroupCell, entries: VecDeque<Committed>) -> Option<Applying> {
        Some(Ok(super::apply::replay_slice(super::of_group(ex, &group)?, entries)))
    }
    ApplyAfterScript(group: GroupCell, entries: VecDeque<Committed>) -> Option<AppliedBatch> {
        Some(super::apply_committed(super::of_group(ex, &group)?, entries))
    }
    TakeLeadership(group: GroupCell, leadership: Leadership) -> Option<bool> {
        Some(super::take_leadership(super::of_group(ex, &group)?, leadership))
    }
    EndScriptOfOtherLeadership(group: GroupCell, leadership: Leadership) -> Option<()> {
        super::end_script_of_other_leadership(super::of_group(ex, &group)?, leadership);
        Some(())
    }
    EndScriptOfReplica(group: GroupCell, leadership: Leadership) -> Option<bool> {
        Some(super::end_script_of_replica(super::of_group(ex, &group)?, leadership))
    }
    Banish(group: GroupCell) -> Option<()> {
        super::on_removed(super::of_group(ex, &group)?);
        Some(())
    }
    HashWith(group: GroupCell, secret: [u8; 32]) -> Option<()> {
        super::hash_with(super::of_group(ex, &group)?, &secret);
        Some(())
    }
    /// Creates an empty engine to load a state into.
    NewEngine(group: GroupCell) -> Option<Engine> { Some(super::of_group(ex, &group)?.core.new_engine()) }
    /// Creates the store with which such an engine spills.
    NewStore(group: GroupCell) -> Option<Option<Store>> { Some(super::of_group(ex, &group)?.core.loader_store()) }
    UseAttachments(group: GroupCell, directory: Attachments) -> Option<()> {
        super::of_group(ex, &group)?.core.set_attachments(directory);
        Some(())
    }
    DropState(group: GroupCell, empty: Box<Engine>) -> Option<Engine> {
        super::of_group(ex, &group)?.core.stats.keyspace_reloads += 1;
        Some(super::drop_state(ex, *empty))
    }
    DropOutdatedState(group: GroupCell, empty: Box<Engine>) -> Option<Option<Engine>> {
        Some(super::drop_outdated_state(super::of_group(ex, &group)?, *empty))
    }
    InstallState(group: GroupCell, engine: Box<Engine>, replica: Box<Replica>) -> Option<Option<Engine>> {
        Some(super::install_state(super::of_group(ex, &group)?, *engine, *replica))
    }
    /// Returns whether snapshots have buffered so much for the disk that entries should wait.
    IsDiskBehind(group: GroupCell) -> Option<bool> {
        Some(crate::persistence::pressure::holds_log(&super::of_group(ex, &group)?.core))
    }
    BeginShardSnapshot(group: GroupCell) -> Option<Option<()>> {
        Some(super::begin_shard_snapshot(super::of_group(ex, &group)?))
    }
    StepShardSnapshot(group: GroupCell) -> Option<SnapshotStep> {
        Some(super::step_shard_snapshot(super::of_group(ex, &group)?))
    }
    IsSnapshotUrgent(group: GroupCell) -> Option<bool> {
        let ex = super::of_group(ex, &group)?;
        Some(ex.snapshot.is_urgent(&ex.core))
    }
    AbortShardSnapshot(group: GroupCell) -> Option<()> {
        let ex = super::of_group(ex, &group)?;
        ex.snapshot.abort_shard_snapshot(&mut ex.core);
        Some(())
    }
    /// Returns the next step of a repair, and the estimated duration of a reload.
    AdvanceRepair(group: GroupCell, patch: Option<Box<Patch>>) -> Option<(RepairStep, Duration)> {
        let step = super::advance_repair(super::of_group(ex, &group)?, patch.map(|patch| *patch));
        Some((step, ex.snapshot.reload_time(&ex.core)))
    }
    /// Returns the estimated duration of a reload, or zero if memory holds only committed writes.
    ReloadTimeAtRisk(group: GroupCell) -> Option<Duration> {
        let has_pending = super::replica(super::of_group(ex, &group)?)?.pending_len() > 0;
        let is_at_risk = has_pending || !ex.core.shard.journal.is_trusted();
        Some(if is_at_risk { ex.snapshot.reload_time(&ex.core) } else { Duration::ZERO })
    }
    /// Captures keys for another member's repair.
    BeginPatch(group: GroupCell, names: KeyNames, applied: u64) -> Option<Result<SnapshotId, &'static str>> {
        super::of_group(ex, &group)?.core.expect_flushed();
        Some(ex.snapshot.patches.begin(&mut ex.core, names, applied))
    }
    StepPatch(id: SnapshotId) -> SnapshotStep { ex.snapshot.patches.step(&mut ex.core, id) }
    EndPatch(id: SnapshotId) -> () { ex.snapshot.patches.end(&mut ex.core, id) }

    // The repair of damaged values; see `damage`.

    /// Returns what is notified when [`NextDamaged`] has work.
    WatchDamage(group: GroupCell) -> Option<Arc<Notify>> {
        Some(super::of_group(ex, &group)?.snapshot.damage.work.clone())
    }
    NextDamaged(group: GroupCell) -> Option<Option<Vec<ColdKey>>> {
        let ex = super::of_group(ex, &group)?;
        Some(ex.snapshot.damage.next_batch(&mut ex.core))
    }
    SalvageValues(group: GroupCell, values: Vec<(ColdKey, Value)>) -> Option<()> {
        Damage::salvage(&mut super::of_group(ex, &group)?.core, values);
        Some(())
    }
    RequestValues(group: GroupCell) -> Option<Option<KeyRequest>> {
        super::of_group(ex, &group)?.core.expect_flushed();
        Some(ex.snapshot.damage.request(&ex.core))
    }
    AdvanceValueRepair(group: GroupCell, patch: Option<Box<Patch>>) -> Option<Option<bool>> {
        Some(damage::advance(super::of_group(ex, &group)?, patch.map(|patch| *patch)))
    }

    // The comparison of copies; see `health::copies`.

    BeginProbe(group: GroupCell, peer: MemberId) -> Option<Result<(Sent, Duration), Duration>> {
        let ex = super::of_group(ex, &group)?;
        Some(ex.copies.probe(&ex.core, peer))
    }
    AnswerProbe(group: GroupCell, primary: MemberId, probe: Box<Probe>) -> Option<oneshot::Receiver<ProbeReply>> {
        // A former primary may be in the middle of a script that writes.
        let ex = super::of_group(ex, &group).filter(|ex| !ex.core.leads())?;
        Some(ex.copies.on_probe(&ex.core, primary, *probe))
    }
    EndProbe(group: GroupCell, peer: MemberId, sent: Box<Sent>, reply: Option<ProbeReply>) -> Option<Duration> {
        let ex = super::of_group(ex, &group)?;
        Some(ex.copies.on_reply(&ex.core, peer, &sent, reply))
    }
    RetainCompared(group: GroupCell, peers: Vec<MemberId>) -> Option<()> {
        super::of_group(ex, &group)?.copies.comparison.retain(&peers);
        Some(())
    }
    /// Proposes an entry without effects if this node is the primary, and returns its index.
    AppendMarker(group: GroupCell) -> Option<Option<u64>> {
        // Unit 0 never exists.
        super::of_group(ex, &group)?.core.shard.journal.abort_unit(0);
        Some(last_proposed(super::replica(ex)?).map(|entry| entry.index))
    }
}
