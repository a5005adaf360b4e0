//! Delays commands while slots change hands: first writes are paused, and then all commands wait
//! until the new owner serves the slots.

use super::exec::{ExecMigrations, PauseId, migrate_on_leadership};
use crate::connection::Wait;
use crate::core::Core;
use crate::executor::Executor;
use holdfast_ids::{JobId, NodeId, SlotRanges, SlotSet};

/// Maximum number of completed migrations whose new owner is remembered while the cluster bus
/// spreads the news.
const GONE_MAX: usize = 64;

/// Slots that this shard has given up at the end of a migration, and that the target is not yet
/// known to serve.
pub(super) struct Leaving {
    pub slots: SlotRanges,
    since_ms: u64,
    /// Whether the wait has timed out. Clients are then told that the slots are not served.
    late: bool,
}

impl Leaving {
    pub fn new(core: &Core, slots: &SlotRanges) -> Leaving {
        Leaving {
            slots: slots.clone(),
            since_ms: core.now.mono_ms(),
            late: false,
        }
    }
}

/// Pauses writes to `slots`. For a migration job, returns the position at which its stream
/// ends.
pub(crate) fn pause_slots(ex: &mut Executor, id: PauseId, slots: &SlotRanges) -> u64 {
    ex.migrate.paused.insert(id, slots.clone());
    ex.migrate.publish_pauses(&mut ex.core);
    ex.core.wake(Wait::Route);
    let PauseId::Job(job) = id else { return 0 };
    ex.core.expect_flushed();
    ex.migrate.seal(&mut ex.core, job)
}

/// Lifts the write pause `id`.
pub(crate) fn resume_slots(ex: &mut Executor, id: PauseId) {
    if ex.migrate.paused.remove(&id).is_some() {
        if id == PauseId::End {
            migrate_on_leadership(ex);
        }
        ex.migrate.publish_pauses(&mut ex.core);
        ex.core.wake(Wait::Route);
    }
}

/// Redirects waiting clients to `target`, now that it is ready to serve the slots that the job
/// handed off.
pub(crate) fn release_handed_off(ex: &mut Executor, job: JobId, target: NodeId) {
    if let Some(left) = ex.migrate.leaving.remove(&job) {
        ex.migrate.gone.push_back((left.slots, target));
        if ex.migrate.gone.len() > GONE_MAX {
            ex.migrate.gone.pop_front();
        }
        ex.core.wake(Wait::Route);
    }
}

impl ExecMigrations {
    /// Tells the command path which slots are paused.
    pub(super) fn publish_pauses(&self, core: &mut Core) {
        let mut all = SlotSet::new();
        self.paused.values().for_each(|slots| all.insert_all(slots));
        core.shard.served.pause(all);
    }

    /// Whether writes are paused for this reason.
    pub(crate) fn is_paused_for(&self, id: PauseId) -> bool {
        self.paused.contains_key(&id)
    }

    /// Whether commands for `slot` must wait, because this shard has given it up and the target is
    /// not yet known to serve it.
    pub fn is_leaving(&self, slot: u16) -> bool {
        let waits = |it: &Leaving| !it.late && it.slots.contains(slot);
        self.leaving.values().any(waits)
    }

    /// Stops delaying commands for migrated slots whose target has not started serving them within
    /// `limit_ms`. Returns whether any such wait ended.
    pub(crate) fn expire_leaving(&mut self, now_ms: u64, limit_ms: u64) -> bool {
        let mut any = false;
        for it in self.leaving.values_mut().filter(|it| !it.late) {
            it.late = now_ms.saturating_sub(it.since_ms) >= limit_ms;
            any |= it.late;
        }
        any
    }

    /// Returns the slot's new owner, if this shard has recently handed it off.
    pub fn gone_to(&self, slot: u16) -> Option<NodeId> {
        let latest = self.gone.iter().rfind(|(slots, _)| slots.contains(slot));
        latest.map(|(_, node)| *node)
    }
}
