//! Starts, advances and ends the [repair](crate::durable::repair) of a former primary's keyspace.

use crate::durable::patch::Patch;
use crate::durable::repair::{Repair, RepairStep};
use crate::executor::Executor;
use tracing::info;

impl Executor {
    /// Returns what must happen next so that memory matches the log, and starts a repair if one is
    /// needed. `patch` is the result of the previous [`RepairStep::Fetch`].
    pub fn advance_repair(&mut self, patch: Option<Patch>) -> RepairStep {
        if let (Some(repair), Some(patch)) = (&mut self.repair, patch) {
            repair.set_patch(patch);
        }
        self.install_patch_if_due();
        if self.core.shard.journal.is_trusted() {
            return RepairStep::Apply;
        }
        if self.repair.is_none() {
            self.begin_repair();
        }
        let applied = self.replica().and_then(|replica| replica.last_applied());
        let Some(repair) = &mut self.repair else {
            return RepairStep::Reload("they changed a whole database or too many keys".into());
        };
        repair.next_step(&mut self.core.engine, applied.map_or(0, |last| last.index))
    }

    /// Starts a repair, unless the keys of the uncommitted writes are unknown.
    fn begin_repair(&mut self) {
        let committed = self.core.shard.journal.durable();
        let Some(stale) = self.core.engine.take_uncommitted(committed.0) else {
            return;
        };
        // Running snapshots may contain the uncommitted writes.
        self.give_up_snapshots();
        self.snapshot.abort_all(&mut self.core);
        // Later entries reuse the journal positions of these writes, so their replies must fail
        // now.
        self.fail_held_writes();
        self.restart_large_writes();
        self.core.shard.gate.clear();
        if let Some(replica) = self.replica() {
            replica.begin_repair();
        }
        self.repair = Some(Box::new(Repair::new(stale)));
    }

    /// Installs the fetched keys if the log has been applied up to their position, and resumes
    /// service if that completes the repair.
    fn install_patch_if_due(&mut self) {
        let core = &mut self.core;
        let (Some(repair), Some(journal)) = (&mut self.repair, core.shard.journal.quorum_mut())
        else {
            return;
        };
        let index = journal.replica().last_applied().map_or(0, |it| it.index);
        let applied = (index, journal.replica().position());
        let Some(keys) = repair.install_if_due(&mut core.engine, applied, core.now.unix_ms())
        else {
            return;
        };
        info!("Rolled back uncommitted writes by fetching {keys} keys as of log entry {index}");
        journal.end_repair();
        self.repair = None;
        core.stats.keyspace_repairs += 1;
        core.fx.reset_stream();
        self.scripts.forget_functions();
        self.listeners.notify_changes(core, None);
        self.resume_with_new_state();
    }
}
