//! Slot imports on a node without a replicated log (`durability async`), which work as in Valkey.
//!
//! A slot's keys are hidden from clients until this shard owns the slot. Notices in the replication
//! stream ([`ImportNotice`]) tell replicas and the append-only file when a slot is hidden, and RDB
//! files have an equivalent record. A node that takes over therefore knows which keys belong to an
//! unfinished import, and deletes them.

use super::exec::{ExecEvent, ExecMigrations, PauseId, drop_migrations};
use super::imports::begin_import;
use super::keys::owns;
use crate::connection::ConnId;
use crate::core::Core;
use crate::core::current_keys::CurrentKeys;
use crate::core::role::NodeRole;
use crate::executor::Executor;
use holdfast_config::NodeMode;
use holdfast_ids::{JobId, NodeId, SlotRanges};
use holdfast_raft_log::batch_sizes::varied;
use holdfast_slot_migration::{ImportNotice, SlotError};
use std::collections::BTreeMap;

/// Maximum number of keys deleted per step.
const DROPPED_AT_ONCE: usize = 500;

/// Imports in progress on this node or on its primary.
#[derive(Debug, Default)]
pub(crate) struct PlainImports(BTreeMap<JobId, Import>);

#[derive(Debug)]
struct Import {
    slots: SlotRanges,
    /// Cleanup cursor: the slots below this one have been emptied.
    emptied: u16,
    /// Whether all data has arrived. The source may then hand off the slots at any moment and
    /// delete its copy.
    is_complete: bool,
}

impl PlainImports {
    /// Iterates over the jobs and their slots.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (JobId, &SlotRanges)> {
        self.0.iter().map(|(job, it)| (*job, &it.slots))
    }

    /// Records that all of a job's data has arrived.
    pub(crate) fn complete(&mut self, job: JobId) {
        if let Some(import) = self.0.get_mut(&job) {
            import.is_complete = true;
        }
    }

    /// Whether any import is complete, so that its keys may soon be the only copies.
    pub(crate) fn has_complete(&self) -> bool {
        self.0.values().any(|import| import.is_complete)
    }

    /// Whether any job is importing `slot`.
    pub(crate) fn contains(&self, slot: u16) -> bool {
        self.0.values().any(|import| import.slots.contains(slot))
    }
}

/// Progress in deleting the keys of a failed import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dropping {
    More,
    /// Writes are not possible at the moment.
    Later,
    /// All keys are deleted, and the replicas have been notified.
    Done,
    /// This node is a replica, so its primary decides what happens to the keys.
    NotOurs,
}

impl ExecMigrations {
    /// Whether this node runs without Raft and has paused writes because a slot migration is about
    /// to transfer ownership.
    pub(crate) fn pauses_plainly(&self, core: &Core) -> bool {
        moves_plainly(core) && self.paused.keys().any(|id| matches!(id, PauseId::Job(_)))
    }

    /// Whether a slot migration without Raft is about to transfer ownership, to or from this node.
    /// A replica should not take over now. It would claim slots that are being given away, and
    /// delete the keys of slots that are being received.
    pub(crate) fn awaits_claim(&self, core: &Core) -> bool {
        self.pauses_plainly(core) || moves_plainly(core) && self.plain.has_complete()
    }

    /// Returns the imports in progress as notices.
    pub(crate) fn known_imports(&self) -> Vec<ImportNotice> {
        let known = self.plain.iter();
        known
            .map(|(job, slots)| ImportNotice::Begun {
                job,
                source: None,
                slots: slots.clone(),
            })
            .collect()
    }

    /// Unhides the slots of a job. Returns whether they were hidden.
    fn show_import(&mut self, core: &mut Core, job: JobId) -> bool {
        let was_hidden = self.plain.0.remove(&job).is_some();
        if was_hidden {
            self.show_hidden(core);
        }
        was_hidden
    }

    /// Returns the next slot of a failed job that has keys to delete.
    fn next_to_drop(&mut self, core: &Core, job: JobId) -> Option<u16> {
        let import = self.plain.0.get_mut(&job)?;
        let has_keys = |slot: &u16| core.engine.slot_count(*slot) > 0 && !owns(core, *slot);
        // `is_complete` blocks flushing, because the keys might become the only copy. The job has
        // failed, so they never will.
        import.is_complete = false;
        let mut slots = import.slots.iter();
        let next = slots.find(|slot| *slot >= import.emptied && has_keys(slot));
        import.emptied = next?;
        next
    }

    /// Handles a `CLUSTER SYNCSLOTS` notice from this node's primary or from a file.
    pub(crate) fn on_import_notice(&mut self, core: &mut Core, argv: &[&[u8]]) {
        // In a durable shard the log determines which slots are hidden.
        if core.settings.mode != NodeMode::Cluster {
            return;
        }
        let Some(notice) = argv.get(2..).and_then(ImportNotice::parse) else {
            return;
        };
        match &notice {
            ImportNotice::Begun { job, slots, .. } => self.hide_import(core, *job, slots.clone()),
            ImportNotice::Ended { job, .. } => {
                self.plain.0.remove(job);
                self.show_hidden(core);
            }
        }
        self.report(ExecEvent::Notice(notice));
    }

    /// Handles an RDB record of an import that was in progress when the file was written.
    pub(crate) fn on_import_in_file(&mut self, core: &mut Core, job: &[u8], ranges: &[(u16, u16)]) {
        let (Some(job), Ok(slots)) = (JobId::parse(job), SlotRanges::new(ranges)) else {
            return;
        };
        if core.settings.mode != NodeMode::Cluster {
            return;
        }
        self.hide_import(core, job, slots.clone());
        let source = None;
        let notice = ImportNotice::Begun { job, source, slots };
        self.report(ExecEvent::Notice(notice));
    }

    /// Drops all imports before a full sync replaces the data.
    pub(crate) fn forget_imports(&mut self, core: &mut Core) {
        if !self.plain.0.is_empty() {
            self.plain.0.clear();
            self.show_hidden(core);
        }
        self.report(ExecEvent::Resynced);
    }

    /// Hides the importing slots again after the engine has been replaced.
    pub(crate) fn hide_imports_again(&self, core: &mut Core) {
        if !self.plain.0.is_empty() {
            self.show_hidden(core);
        }
    }

    fn hide_import(&mut self, core: &mut Core, job: JobId, slots: SlotRanges) {
        let import = Import {
            slots,
            emptied: 0,
            is_complete: false,
        };
        self.plain.0.insert(job, import);
        self.show_hidden(core);
    }

    fn show_hidden(&self, core: &mut Core) {
        let slots = self.plain.iter().flat_map(|(_, slots)| slots.iter());
        core.engine.set_hidden_slots(slots.collect());
    }
}

/// Returns whether this node is a cluster primary without a log, and so migrates slots as Valkey
/// does.
pub(crate) fn moves_plainly(core: &Core) -> bool {
    core.shard.routing.is_some()
        && !core.settings.mode.is_durable()
        && core.role() == NodeRole::Primary
}

impl Executor {
    /// Returns whether this primary, which runs without Raft, may give slots to another node now.
    /// It may not while a replica is about to take over, because that replica might not learn of
    /// the new owner in time.
    pub fn may_grant_slots(&self) -> bool {
        moves_plainly(&self.core) && !self.upstream.is_being_replaced() && !self.is_stopping()
    }
}

/// Starts importing slots on a node without Raft. Makes `conn` the link of the migration job,
/// and hides the job's slots from clients.
///
/// # Errors
/// Returns an error text for the source if this node is no longer a primary, is in a failover,
/// or has keys in the slots. Such keys may be the only copies, and would be deleted if the job
/// failed.
pub(crate) fn begin_plain_import(
    ex: &mut Executor,
    conn: ConnId,
    job: JobId,
    source: NodeId,
    slots: &SlotRanges,
) -> Result<(), String> {
    ex.core.expect_flushed();
    if ex.upstream.is_being_replaced() {
        // The replica that is taking over has been given the final offset, so the replication
        // stream must not grow.
        return Err("A failover is in progress".into());
    }
    if let Some(slot) = CurrentKeys::for_read(ex)?.first_used(slots) {
        return Err(SlotError::HasKeys(slot).to_string());
    }
    if !begin_import(ex, conn, job, slots) {
        return Err("Slot migration can only be used on primary nodes.".into());
    }
    ex.watchers
        .break_watches_in(&mut ex.core, |slot| slots.contains(slot));
    ex.migrate.hide_import(&mut ex.core, job, slots.clone());
    let (source, slots) = (Some(source), slots.clone());
    propagate_import(ex, &ImportNotice::Begun { job, source, slots });
    Ok(())
}

/// Takes ownership of a job's slots. Must be called before the routing table assigns them to
/// this node.
pub(crate) fn adopt_plain_import(ex: &mut Executor, job: JobId) {
    ex.core.expect_flushed();
    if ex.migrate.show_import(&mut ex.core, job) {
        let (well, message) = (true, String::new());
        propagate_import(ex, &ImportNotice::Ended { job, well, message });
    }
}

/// Stops a failed job's import and deletes one batch of its keys. `message` is the reason for
/// the failure.
pub(crate) fn drop_plain_import(ex: &mut Executor, job: JobId, message: &str) -> Dropping {
    ex.migrate.end_import_data(job);
    if !ex.migrate.plain.0.contains_key(&job) && !ex.persist.is_loading() {
        // This node never accepted the job, or the job has already ended. There is nothing to
        // delete, and nothing to wait for even if this node is now a replica.
        return Dropping::Done;
    }
    if ex.core.role().is_replica() {
        return Dropping::NotOurs;
    }
    if ex.persist.is_loading() || ex.upstream.is_being_replaced() {
        return Dropping::Later;
    }

    if let Some(slot) = ex.migrate.next_to_drop(&ex.core, job) {
        drop_some_keys(ex, slot);
        return Dropping::More;
    }
    ex.migrate.show_import(&mut ex.core, job);
    let (well, message) = (false, message.to_owned());
    propagate_import(ex, &ImportNotice::Ended { job, well, message });
    Dropping::Done
}

fn drop_some_keys(ex: &mut Executor, slot: u16) {
    // A former primary may have used more databases than are configured here.
    for db in (0..=u16::MAX).take(ex.core.engine.databases_len()) {
        let keys = ex
            .core
            .engine
            .all_slot_keys(db, slot, varied(DROPPED_AT_ONCE, 1));
        if keys.is_empty() {
            continue;
        }
        let mut argv: Vec<&[u8]> = vec![b"UNLINK"];
        argv.extend(keys.iter().map(|key| &key[..]));
        ex.core.execute_quietly(db, &argv);
        break;
    }
    ex.note_background_writes();
}

/// Aborts all slot migrations when this node becomes a replica. Slots that were being imported
/// stay hidden until the primary reports the outcome.
///
/// This also keeps a running `MIGRATE` from deleting its keys later. Its write pause ends here,
/// so if this node becomes the primary again before the target replies, the keys may have newer
/// values.
pub(crate) fn leave_plain_jobs(ex: &mut Executor) {
    if ex.migrate.migrates() || ex.core.shard.served.is_paused() {
        drop_migrations(ex);
    }
}

fn propagate_import(ex: &mut Executor, notice: &ImportNotice) {
    let words = notice.words();
    let argv: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
    ex.append_to_stream(&argv);
}
