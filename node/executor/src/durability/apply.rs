//! Applies the committed entries of the shard's log, and handles leadership changes. The control
//! thread requests this work, which runs between turns.

use super::commit::{fail_held_writes, track_uncommitted};
use crate::connection::output::HeldKind;
use crate::core::gate::Gate;
use crate::durability::exec::{AppliedBatch, own_slots};
use crate::durability::large_writes::{on_parts_logged, restart_large_writes};
use crate::executor::Executor;
use crate::journal::quorum::{GroupCell, QuorumJournal};
use crate::migration::exec::PauseId;
use crate::persistence::pressure::{holds_all_writes, holds_log};
use crate::{blocking, forwarding, migration, persistence, replication, standby};
use holdfast_engine::{ApplyState, Engine, EngineConfig};
use holdfast_ids::ShardRole;
use holdfast_raft_log::batch_sizes::varied;
use holdfast_raft_log::{Committed, Leadership};
use holdfast_shard::apply;
use holdfast_shard::apply::{Effect, Fault};
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::Applied;
use std::collections::VecDeque;

/// How much of a batch is applied at once.
#[derive(Clone, Copy)]
enum Portion {
    All,
    Slice { length_ns: u64 },
    ReplaySlice,
}

impl Portion {
    fn ends_after(self, entries: usize, took_ns: impl Fn() -> u64) -> bool {
        const REPLAY_SLICE_NS: u64 = 5_000_000;
        match self {
            Portion::All => false,
            // In the simulator, entries take no time.
            Portion::Slice { length_ns } => {
                took_ns() >= length_ns || entries >= varied(usize::MAX, 1)
            }
            Portion::ReplaySlice => took_ns() >= REPLAY_SLICE_NS,
        }
    }
}

impl Executor {
    /// Handles a new role or term reported by Raft.
    ///
    /// When a leader steps down, replies to reads that are not yet confirmed fail immediately,
    /// since the data that they saw may never commit. Replies to writes keep waiting. They are
    /// resolved by [`Executor::on_commit`], `fail_held_writes` or their timeout.
    pub fn on_role(&mut self, role: ShardRole, term: u64) {
        standby::update_role(self);
        let has_led = self.core.leads();
        if !self.core.shard.leadership.set(role, term) {
            return;
        }
        (self.scripts.cache).on_role(role == ShardRole::Primary, term);
        self.core.holding.abandon_round();
        // Reset the quorum timer, since silence under an earlier leader says nothing about this
        // term.
        self.core.shard.leadership.on_quorum_contact();
        // Start or stop replicating an external primary, as the log says. This must happen before
        // any client command runs, because a shard that replicates a primary must refuse writes.
        replication::follow_as_logged(self);
        if has_led {
            // End the sessions that other nodes forward here before their pending replies are
            // turned into errors below. Those nodes can then resend the commands to the next
            // primary.
            forwarding::end_forwarded_clients(self);
            self.forwarding.begin_sentinel_grace(&self.core);
            self.core.shard.recorder.on_lead_lost();
            if self.core.settings.mode.is_durable_server() {
                // End the client pause, because `CLIENT UNPAUSE` is now forwarded to the new
                // primary and could not end it on this node.
                self.end_pause_of_clients();
            }
            self.core.shard.leadership.on_lead_lost();
            self.break_stream();
            self.core.abandon_commit();
            let lost = self.core.unserved().read_lost;
            self.core.holding.fail(&mut self.core.conns, |out| {
                out.replace(|kind, _, _| (kind == HeldKind::Read).then_some(lost))
            });
            self.release_held();
            self.core.shard.gate.clear();
            self.blocked.displace(&mut self.core);
            self.blocked.unblock_writers(&mut self.core,
                b"-UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)\r\n",
            );
            let durable = self.core.shard.journal.durable();
            for c in self.core.conns.iter_mut() {
                if !c.transaction.watched().is_empty() {
                    c.transaction.break_watch();
                }
                if let Some(whole) = &mut c.in_turn {
                    whole.lose_leadership(durable);
                }
            }
        }
        if self.core.leads() {
            // Fail the replies to writes from an earlier term that never committed. New writes will
            // reuse their positions, and the commit of those would otherwise release them.
            fail_held_writes(self);
            self.core.shard.leadership.on_lead();
            // Update the replica count before clients that waited for a leader resume below.
            self.replicas.count_near_members(&self.core);
        }
        replication::show_role(self);
        self.core.update_tracking();
        self.blocked.wake_displaced(&mut self.core);
        self.core.reroute_parked();
    }
}

pub(crate) fn replica(ex: &mut Executor) -> Option<&mut Replica> {
    ex.core
        .shard
        .journal
        .quorum_mut()
        .map(QuorumJournal::replica_mut)
}

/// Returns `ex` if the executor still belongs to `group`.
pub(crate) fn of_group<'a>(ex: &'a mut Executor, group: &GroupCell) -> Option<&'a mut Executor> {
    ex.is_of_group(group).then_some(ex)
}

/// Handles this node's removal from its shard. It no longer serves its data, and fails all
/// blocked clients.
pub(crate) fn on_removed(ex: &mut Executor) {
    let Some(journal) = ex.core.shard.journal.quorum_mut() else {
        return;
    };
    journal.on_removed();
    standby::update_role(ex);
    // This node may still be the leader of other members that were removed with it. Stop
    // replicating an external primary, and stop the stream to external replicas, whose `PING`s
    // are logged too. Both would keep adding log entries, which would keep those members from
    // noticing their removal.
    replication::follow_as_logged(ex);
    ex.break_stream();
    replication::show_role(ex);
    migration::migrate_on_leadership(ex);
    // This node will no longer learn of changes, so clients must drop their caches.
    ex.caching.invalidate_unseen(&mut ex.core);
    if let Some(text) = ex.core.shard.journal.refusal(false) {
        ex.blocked
            .unblock_all(&mut ex.core, format!("-{text}\r\n").as_bytes());
    }
}

/// Applies committed entries in order.
///
/// While a long script is suspended, the data must not change. Entries can then only be applied
/// if they hold this leader's own writes, which are already in memory.
///
/// # Errors
/// Returns the entries if they must wait for the script to end.
pub(crate) fn apply_during_script(
    ex: &mut Executor,
    entries: VecDeque<Committed>,
) -> Result<AppliedBatch, VecDeque<Committed>> {
    let replica = replica(ex);
    if !replica.is_some_and(|replica| replica.are_own_effects(&entries)) {
        if ex.scripts.is_paused() {
            return Err(entries);
        }
        // Put the pending writes into the log first. The entries may come from a new leader,
        // and applying them would end the leadership under which those writes were executed.
        ex.flush_effects();
    }
    Ok(apply_committed(ex, entries))
}

/// Kills a suspended script that this node started as the leader, if `leadership` shows that
/// this period of leadership has ended.
pub(crate) fn end_script_of_other_leadership(ex: &mut Executor, leadership: Leadership) {
    let is_other = replica(ex).is_some_and(|r| *r.leadership() != leadership);
    if is_other && ex.core.leads() {
        ex.scripts.kill_paused();
    }
}

/// Called when this node has been elected leader. If a script from its time as a replica is
/// still running, kills it. The script would keep the node from applying log entries, and so
/// from serving. Killing it is safe, because a script on a replica cannot have written
/// anything.
///
/// Returns whether the node is already serving as the leader under `leadership`.
pub(crate) fn end_script_of_replica(ex: &mut Executor, leadership: Leadership) -> bool {
    let serves = ex.core.leads();
    if !serves {
        ex.scripts.kill_paused();
    }
    serves && replica(ex).is_some_and(|r| *r.leadership() == leadership)
}

/// Applies committed entries in order. A follower may return some of them in the result.
pub(crate) fn apply_committed(ex: &mut Executor, entries: VecDeque<Committed>) -> AppliedBatch {
    let follows = |it: &Leadership| {
        matches!(
            it,
            Leadership::Follower {
                leader: Some(_),
                ..
            }
        )
    };
    if !replica(ex).is_some_and(|it| follows(it.leadership())) {
        return apply_portion(ex, entries, Portion::All);
    }
    if holds_all_writes(&ex.core) {
        ex.huge_values.await_one(&ex.core);
        ex.apply_slices
            .on_end(ex.core.host.thread_cpu_us(), ex.core.stats.turns, false);
        return AppliedBatch {
            rest: entries,
            is_disk_behind: true,
            ..AppliedBatch::default()
        };
    }
    let turn = ex.core.stats.turns;
    let length_ns = ex
        .apply_slices
        .length_ns(ex.core.host.thread_cpu_us(), turn);
    let batch = apply_portion(ex, entries, Portion::Slice { length_ns });
    let waits = batch.must_wait || batch.is_disk_behind || batch.has_diverged;
    let is_behind = !batch.rest.is_empty() && !waits;
    ex.apply_slices
        .on_end(ex.core.host.thread_cpu_us(), turn, is_behind);
    batch
}

/// Applies entries for one slice of the replay at startup, and returns the rest in the result. A
/// small entry can take long to apply, and clients wait to be redirected in the meantime.
pub(crate) fn replay_slice(ex: &mut Executor, entries: VecDeque<Committed>) -> AppliedBatch {
    apply_portion(ex, entries, Portion::ReplaySlice)
}

fn apply_portion(
    ex: &mut Executor,
    mut entries: VecDeque<Committed>,
    portion: Portion,
) -> AppliedBatch {
    let mut batch = AppliedBatch::default();
    let now_ms = ex.core.now.unix_ms();
    let (mut has_committed, mut parts) = (false, Vec::new());
    let (began_ns, count) = (ex.core.observer.now_ns(), entries.len());
    while let Some(entry) = entries.front().filter(|_| !batch.has_diverged) {
        if replica(ex).is_some_and(|replica| replica.is_succeeded_by(entry)) {
            // This entry comes from a newer leader, so step down now instead of waiting for the
            // notification. Otherwise a blocked client could pop an element that this entry
            // adds. That write could never commit, and would have to be rolled back.
            let (leader, term) = (None, entry.term);
            take_leadership(ex, Leadership::Follower { leader, term });
        }
        if ex.apply_slices.awaits_decoding(&mut ex.core, entry) {
            batch.must_wait = true;
            break;
        }
        if ex.apply_slices.prefetch.must_wait(&mut ex.core, &entries) {
            (batch.must_wait, batch.ready) = (true, Some(ex.apply_slices.prefetch.subscribe()));
            break;
        }
        let waits = !ex.blocked.is_empty();
        let Some(journal) = ex.core.shard.journal.quorum_mut() else {
            break;
        };
        let mut state = ApplyState::default();
        // The replay at startup must not publish old events again.
        if !matches!(portion, Portion::ReplaySlice) {
            state.fx.set_wanted_events(ex.core.fx.wanted_events());
        }
        state.fx.set_track_ready(waits);
        let replica = journal.replica_mut();
        state.stale = (ex.repair.as_mut()).map(|it| std::mem::take(&mut it.stale));
        let applied = apply::apply(&mut ex.core.engine, replica, entry, now_ms, &mut state);
        ex.core.engine.withdraw_decoded();
        if let Some(repair) = &mut ex.repair {
            repair.on_applied(&applied, state.stale.take());
            batch.has_diverged = !repair.awaits_entry_after(entry.index);
        }
        match applied {
            Ok(Effect::Nothing) => {}
            Ok(Effect::Mine(_)) => {
                has_committed = true;
                ex.blocked.readers.on_committed(entry, journal.replica());
            }
            Ok(Effect::MyPart(unit, len)) => parts.push((unit, len)),
            Ok(Effect::Record(record)) => {
                ex.snapshot.note_record(&record);
                batch.records.push(*record);
            }
            Ok(Effect::Rebuild) => {
                journal.distrust();
                batch.has_diverged = true;
                break;
            }
            // The repair has failed. The reload applies this entry again.
            Err(Fault::Effects { .. } | Fault::Unreadable { .. }) if ex.repair.is_some() => {}
            Err(fault) => {
                // The entry counts as applied, but may be only partly in memory. The process is
                // about to exit, and until then no snapshot may claim to include the entry.
                journal.distrust();
                batch.fault = Some(fault);
                break;
            }
        }
        entries.pop_front();
        super::damage::install_if_due(ex);
        ex.copies.on_applied(&ex.core);
        ex.snapshot.settle_snapshot(&ex.core);
        ex.pubsub
            .deliver_applied(&mut ex.core, &mut ex.forwarding, &state.fx.take_events());
        ex.notify_changes(None);
        // The writes of an unfinished script have no position yet.
        if !ex.scripts.is_paused() {
            ex.watchers.update_history(&mut ex.core);
        }
        for (db, key) in state.fx.take_ready().iter() {
            ex.core.fx.signal_ready(db, key);
        }
        let took_ns = || ex.core.observer.now_ns().saturating_sub(began_ns);
        if portion.ends_after(count - entries.len(), took_ns) {
            break;
        }
    }
    if batch.has_diverged || batch.must_wait || !matches!(portion, Portion::All) {
        batch.rest = entries;
    }
    batch.is_disk_behind = holds_log(&ex.core);
    let took_ns = ex.core.observer.now_ns().saturating_sub(began_ns);
    ex.snapshot.cost.add_replay(took_ns);
    if batch.records.iter().any(|record| record.outcome.is_ok()) {
        own_slots(&mut ex.core);
    }
    for applied in &batch.records {
        let outcome = applied.outcome.as_ref().ok();
        // Some slot changes make keys appear or disappear without a write command: taking over
        // imported slots, hiding slots that another shard has taken, and dropping slots.
        let shows_or_hides = matches!(outcome, Some(Applied::Adopted(..) | Applied::PutAside(..)));
        if shows_or_hides || outcome.and_then(apply::emptied).is_some() {
            // Replicas outside the Raft group only see write commands, so they need a full
            // sync.
            ex.break_stream();
        }
    }
    ex.shared_settings.log.on_applied(&ex.core);
    // Do this last. It may execute commands, which must see the changes made by the records.
    migration::migrate_on_records(ex, &batch.records);
    standby::on_log_change(ex);
    if has_committed {
        ex.on_commit();
    }
    if !batch.has_diverged && batch.fault.is_none() {
        if !parts.is_empty() {
            on_parts_logged(ex, &parts);
        }
        blocking::serve_ready(ex);
    }
    batch
}

/// Handles a leadership change. Returns whether the in-memory state must be rebuilt before this
/// node can serve.
pub(crate) fn take_leadership(ex: &mut Executor, leadership: Leadership) -> bool {
    let Some(journal) = ex.core.shard.journal.quorum_mut() else {
        return false;
    };
    let before = *journal.replica().leadership();
    let rebuild = journal.on_leadership(leadership);
    let is_new = *journal.replica().leadership() != before;
    if rebuild {
        journal.distrust();
    }
    // The leadership change has dropped this node's uncommitted proposals that held no writes.
    // A running snapshot may have been waiting only for those, so check it again.
    ex.snapshot.settle_snapshot(&ex.core);
    if is_new {
        restart_large_writes(ex);
        ex.upstream.restart_long_keys();
        ex.core.abandon_round();
    }
    show_leadership(ex);
    if is_new {
        ex.core.reroute_parked();
    }
    rebuild
}

fn show_leadership(ex: &mut Executor) {
    ex.core.shard.journal.tick();
    track_uncommitted(&mut ex.core, &ex.scripts);
    let Some(replica) = replica(ex) else {
        return;
    };
    let (role, term) = match (replica.serving(), replica.leadership()) {
        (Some(leadership), _) => (ShardRole::Primary, leadership.term),
        (None, Leadership::Leader(leadership)) => (ShardRole::Replica, leadership.term),
        (None, Leadership::Follower { term, .. }) => (ShardRole::Replica, *term),
    };
    let leader = ex
        .core
        .shard
        .journal
        .quorum()
        .and_then(|journal| journal.leader());
    // During the load, the journal knows no leader, and `NoteLeaderWhileLoading` reports it.
    if !ex.core.shard.journal.is_unread() {
        ex.core.note_leader(role == ShardRole::Primary, leader);
    }
    ex.forwarding.replica_reads.review_members();
    ex.on_role(role, term);
    migration::migrate_on_leadership(ex);
}

/// Makes this node a member of a shard for which it has no data yet. The old engine is dropped
/// on this thread, since it is empty or the process has just started.
pub(crate) fn enter_shard(ex: &mut Executor, mut journal: QuorumJournal, engine: Engine) {
    // Step down first, since the loss of leadership in the old shard may not have been reported
    // yet. Failing the pending replies below resumes their clients, which must not write as if
    // this node still led.
    take_leadership(
        ex,
        Leadership::Follower {
            leader: None,
            term: 0,
        },
    );
    if let Some(before) = replica(ex) {
        // Continue the numbering of proposed slot changes. Results of proposals to the old
        // shard may still be stored under their IDs, so those IDs must not be reused.
        journal.replica_mut().continue_ids(before);
    }
    fail_held_writes(ex);
    restart_large_writes(ex);
    // Journal positions restart from zero.
    ex.core.restart_positions();
    ex.core.shard.gate = Gate::default();
    persistence::abort_snapshots(ex);
    ex.snapshot.abort_all(&mut ex.core);
    ex.repair = None;
    replace_engine_as_configured(ex, engine);
    ex.set_journal(journal.into());
    show_slots(ex);
    show_leadership(ex);
    migration::resume_slots(ex, PauseId::End);
}

/// Derives the key hash seed from `secret`, so that all members hash alike and a `SCAN` can
/// continue on the next primary. Does nothing if there are already keys or `hash-seed` is set.
pub(crate) fn hash_with(ex: &mut Executor, secret: &[u8]) {
    if !ex.core.config.get("hash-seed").is_empty() || ex.core.engine.entry_bytes() > 0 {
        return;
    }
    let [a, b, factors @ ..] = holdfast_config::hash_numbers(secret);
    holdfast_engine::hash_with_secret(factors);
    let config = EngineConfig {
        hash_seed: [a, b],
        shares_cursors: true,
        ..ex.core.engine_config()
    };
    let codec = crate::core::engine::dump_codec(&ex.core.config, config.limits);
    ex.replace_engine(Engine::new(config, Box::new(codec)));
}

/// Updates routing from the slot ownership in the log.
fn show_slots(ex: &mut Executor) {
    own_slots(&mut ex.core);
    migration::rerun_blocked_elsewhere(ex);
    ex.core.reroute_parked();
}

/// Like [`Executor::replace_engine`], for an engine created with the startup configuration.
/// Applies the current settings to it.
fn replace_engine_as_configured(ex: &mut Executor, engine: Engine) -> Engine {
    ex.apply_slices.prefetch = Default::default();
    ex.snapshot.damage.has_saved_lost |= engine.has_lost();
    let settings = ex.core.engine.config().clone();
    let old = ex.replace_engine(engine);
    *ex.core.engine.config_mut() = settings;
    ex.core.renew_codec();
    old
}

/// Discards the in-memory data, which no longer matches the log, before it is rebuilt. Memory
/// might not hold the old and the new data at once. Nothing is served in the meantime. Returns
/// the old engine, to be dropped on another thread.
pub(crate) fn drop_state(ex: &mut Executor, empty: Engine) -> Engine {
    if let Some(journal) = ex.core.shard.journal.quorum_mut() {
        journal.distrust();
    }
    persistence::abort_snapshots(ex);
    ex.snapshot.abort_all(&mut ex.core);
    ex.repair = None;
    fail_held_writes(ex);
    let old = replace_engine_as_configured(ex, empty);
    ex.core.engine.catalog = old.catalog.clone();
    old
}

/// Like [`drop_state`], before a snapshot from the leader is loaded. A node without
/// keys has nothing to free, and one that has yet to learn of that leader still needs them.
pub(crate) fn drop_outdated_state(ex: &mut Executor, empty: Engine) -> Option<Engine> {
    let engine = &ex.core.engine;
    let has_keys = (0..engine.config().databases).any(|db| engine.dbsize(db) > 0);
    (has_keys && !ex.core.leads()).then(|| drop_state(ex, empty))
}

/// Replaces this node's state after a rebuild or from a snapshot. Returns the old engine to be
/// dropped on another thread, since that can be slow.
pub(crate) fn install_state(
    ex: &mut Executor,
    engine: Engine,
    mut replica: Replica,
) -> Option<Engine> {
    let leadership = *ex.core.shard.journal.quorum()?.replica().leadership();
    if ex.core.leads() {
        // A newer leader's snapshot may arrive before the leadership change is reported.
        // Clients resume below, and must not write under the old leadership, because no log
        // would accept their writes.
        take_leadership(
            ex,
            Leadership::Follower {
                leader: None,
                term: 0,
            },
        );
    }
    persistence::abort_snapshots(ex);
    let journal = ex.core.shard.journal.quorum()?;
    replica.replace(journal.replica());
    let mut journal = journal.successor(replica);
    // Replies held on the old state's positions must fail, because their writes were never
    // committed.
    fail_held_writes(ex);
    restart_large_writes(ex);
    ex.core.shard.gate.clear();
    ex.snapshot.abort_all(&mut ex.core);
    ex.repair = None;
    let rebuild = journal.on_leadership(leadership);
    debug_assert!(!rebuild, "a replica without proposals has nothing to lose");
    ex.set_journal(journal.into());
    let old = replace_engine_as_configured(ex, engine);
    resume_with_new_state(ex);
    Some(old)
}

/// Resumes service after the data has been replaced or repaired.
pub(super) fn resume_with_new_state(ex: &mut Executor) {
    ex.watchers.restart_history(&mut ex.core);
    show_slots(ex);
    show_leadership(ex);
    // Blocked clients may find their keys in the new state.
    ex.blocked.signal_exchanged(&mut ex.core, &[None]);
    blocking::serve_ready(ex);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_ends_once_its_time_is_used_up() {
        let length_ns = 2_000_000;
        for (portion, expected) in [
            (Portion::Slice { length_ns }, [false, true, true]),
            (Portion::ReplaySlice, [false, false, true]),
            (Portion::All, [false; 3]),
        ] {
            let took_ns = [length_ns - 1, length_ns, 1_000_000_000];
            assert_eq!(took_ns.map(|it| portion.ends_after(1, || it)), expected);
        }
    }
}
