//! The repair of a former primary whose last writes were never committed.
//!
//! A repair runs in rounds:
//!
//! 1. The node stops applying entries, and requests its stale keys from another member.
//! 2. It receives a [`Patch`] with their values as of some committed entry.
//! 3. It applies the log up to that entry, skipping the effects that depend on stale keys. This can
//!    make more keys stale; see [`holdfast_engine::repair`].
//! 4. It installs the patch. If keys are still stale, another round follows.
//!
//! Each round also requests the keys of all earlier rounds. Otherwise two keys that clients keep
//! combining, as with `LMOVE`, would make each other stale forever.
//!
//! A repair changes only memory, and the node takes no snapshot in the meantime. After a crash or
//! any failure, it can therefore still reload its snapshot and log.

use super::patch::Patch;
use crate::durability::apply::resume_with_new_state;
use crate::durability::commit::fail_held_writes;
use crate::durability::large_writes::restart_large_writes;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::persistence;
use bytes::Bytes;
use holdfast_engine::repair::{KeyNames, StaleKeys};
use holdfast_engine::{Engine, key_slot};
use holdfast_raft_log::KeyRequest;
use holdfast_shard::apply::{Effect, Fault, emptied};
use tracing::info;

/// Number of rounds after which the node reloads its data instead.
const ROUNDS_MAX: u32 = 8;

/// What the control thread must do next so that memory matches the log.
#[derive(Debug)]
pub enum RepairStep {
    /// Continue to apply entries. Memory is valid, or a patch is waiting for a later entry.
    Apply,
    /// Fetch a patch from another member.
    Fetch(KeyRequest),
    /// Reload the snapshot and the log, for the given reason.
    Reload(String),
}

/// A repair in progress.
pub(crate) struct Repair {
    pub stale: StaleKeys,
    /// The keys that the current round's patch replaces.
    requested: KeyNames,
    rounds: u32,
    patch: Option<Patch>,
    /// Whether slots were emptied in this round, which makes the patch's key count unreliable.
    has_emptied_slots: bool,
    failure: Option<String>,
}

impl Repair {
    pub fn new(stale: StaleKeys) -> Repair {
        Repair {
            stale,
            requested: KeyNames::new(),
            rounds: 0,
            patch: None,
            has_emptied_slots: false,
            failure: None,
        }
    }

    /// Returns the next step, and starts a round if necessary. `applied` is the last applied entry.
    pub fn next_step(&mut self, engine: &mut Engine, applied: u64) -> RepairStep {
        if let Some(why) = &self.failure {
            return RepairStep::Reload(why.clone());
        }
        if self.patch.is_some() {
            return RepairStep::Apply;
        }
        if self.rounds == ROUNDS_MAX {
            return RepairStep::Reload("new writes keep depending on the affected keys".into());
        }
        self.rounds += 1;
        self.has_emptied_slots = false;
        self.requested.extend(self.stale.names().iter().cloned());
        engine.drop_huge(&self.requested, &mut self.stale);
        let keys = self.requested.iter().cloned().map(Bytes::from).collect();
        RepairStep::Fetch(KeyRequest { applied, keys })
    }

    /// Returns whether the node may apply the entry after `index` without a new step.
    pub fn awaits_entry_after(&self, index: u64) -> bool {
        self.failure.is_none() && self.patch.as_ref().is_some_and(|it| it.index > index)
    }

    pub fn set_patch(&mut self, patch: Patch) {
        match patch.unreadable.is_empty() {
            true => self.patch = Some(patch),
            false => self.fail("another member cannot read some of the affected keys".into()),
        }
    }

    /// Gives up, so that the next step is a reload.
    fn fail(&mut self, why: String) {
        self.failure.get_or_insert(why);
    }

    /// Handles the result of applying an entry. `stale` are the stale keys afterwards.
    pub fn on_applied(&mut self, result: &Result<Effect, Fault>, stale: Option<StaleKeys>) {
        self.stale = stale.unwrap_or_default();
        match result {
            Err(Fault::Effects { index, error } | Fault::Unreadable { index, error }) => {
                self.fail(format!("log entry {index}: {error}"))
            }
            Err(Fault::Broken(broken)) => self.fail(broken.to_string()),
            Ok(Effect::Record(record)) => {
                // The sender of the patch may have captured its keys before or after it emptied
                // these slots, so leave their keys to the next round.
                if let Some(slots) = record.outcome.as_ref().ok().and_then(emptied) {
                    self.requested.retain(|key| !slots.contains(key_slot(key)));
                    self.has_emptied_slots = true;
                }
            }
            Ok(Effect::Nothing | Effect::Mine(_) | Effect::MyPart(..) | Effect::Rebuild) => {}
        }
    }

    /// Installs the patch if the node has applied exactly the entries that it reflects. Returns the
    /// number of replaced keys if that completes the repair.
    pub fn install_if_due(
        &mut self,
        engine: &mut Engine,
        (index, position): (u64, JournalPos),
        now_ms: u64,
    ) -> Option<usize> {
        let mut patch = self.patch.take_if(|patch| patch.index <= index)?;
        if (patch.index, patch.position) != (index, position) {
            self.fail("the fetched keys are from another position in the log".into());
            return None;
        }
        engine.replace_stale(&mut self.stale, &self.requested, &mut patch.engine, now_ms);
        if !self.stale.names().is_empty() {
            return None;
        }
        let (own, other) = (engine.stored_len() as u64, patch.key_count);
        if own != other && !self.has_emptied_slots {
            self.fail(format!(
                "it has {own} keys after the repair, but another member has {other}"
            ));
        }
        self.failure.is_none().then_some(self.requested.len())
    }
}

/// Returns what must happen next so that memory matches the log, and starts a repair if one is
/// needed. `patch` is the result of the previous [`RepairStep::Fetch`].
pub(crate) fn advance_repair(ex: &mut Executor, patch: Option<Patch>) -> RepairStep {
    if let (Some(repair), Some(patch)) = (&mut ex.repair, patch) {
        repair.set_patch(patch);
    }
    install_patch_if_due(ex);
    if ex.core.shard.journal.is_trusted() {
        return RepairStep::Apply;
    }
    if ex.repair.is_none() {
        begin_repair(ex);
    }
    let applied = super::apply::replica(ex).and_then(|replica| replica.last_applied());
    let Some(repair) = &mut ex.repair else {
        return RepairStep::Reload("they changed a whole database or too many keys".into());
    };
    repair.next_step(&mut ex.core.engine, applied.map_or(0, |last| last.index))
}

/// Starts a repair, unless the keys of the uncommitted writes are unknown.
fn begin_repair(ex: &mut Executor) {
    let committed = ex.core.shard.journal.durable();
    let Some(stale) = ex.core.engine.take_uncommitted(committed.0) else {
        return;
    };
    // Running snapshots may contain the uncommitted writes.
    persistence::abort_snapshots(ex);
    ex.snapshot.abort_all(&mut ex.core);
    // Later entries reuse the journal positions of these writes, so their replies must fail
    // now.
    fail_held_writes(ex);
    restart_large_writes(ex);
    ex.core.shard.gate.clear();
    if let Some(replica) = super::apply::replica(ex) {
        replica.begin_repair();
    }
    ex.repair = Some(Box::new(Repair::new(stale)));
}

/// Installs the fetched keys if the log has been applied up to their position, and resumes
/// service if that completes the repair.
fn install_patch_if_due(ex: &mut Executor) {
    let core = &mut ex.core;
    let (Some(repair), Some(journal)) = (&mut ex.repair, core.shard.journal.quorum_mut()) else {
        return;
    };
    let index = journal.replica().last_applied().map_or(0, |it| it.index);
    let applied = (index, journal.replica().position());
    let Some(keys) = repair.install_if_due(&mut core.engine, applied, core.now.unix_ms()) else {
        return;
    };
    info!("Rolled back uncommitted writes by fetching {keys} keys as of log entry {index}");
    journal.end_repair();
    ex.repair = None;
    core.stats.keyspace_repairs += 1;
    core.fx.reset_stream();
    ex.scripts.forget_functions();
    ex.notify_changes(None);
    resume_with_new_state(ex);
}
