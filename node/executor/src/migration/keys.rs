//! Deletes the keys of whole slots: those that other shards own, and those of `CLUSTER FLUSHSLOT`.

use super::exec::ExecMigrations;
use super::held::{DropStep, foreign_slots};
use super::slots::{has_pending_records, propose_record};
use crate::core::Core;
use crate::executor::Executor;
use holdfast_ids::{SLOTS, SlotRanges, SlotSet};
use holdfast_raft_log::batch_sizes::varied;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_resp::parse_i64;
use holdfast_slot_migration::SlotRecord;

/// Maximum number of keys deleted per step, since each step blocks clients.
const DROP_BATCH_KEYS: usize = 1000;

/// Maximum number of keys in one `UNLINK` effect of `CLUSTER FLUSHSLOT`.
const KEYS_PER_UNLINK: usize = 1000;

/// Deletes one batch of keys that are left in slots that this shard does not own
/// (`Reason::Foreign`). Takes them from `slots`, starting at slot `from`. The deletions go
/// through the Raft log like client writes.
pub(crate) fn drop_foreign(ex: &mut Executor, slots: &SlotRanges, from: u16) -> DropStep {
    ex.core.expect_flushed();
    if ex.core.shard.journal.serving().is_none() || ex.core.role().is_copy() {
        return DropStep::NotLeading;
    }
    // An uncommitted slot record may assign the slots to this shard or open them for import.
    if ex.core.shard.journal.quorum().is_none()
        || has_pending_records(&ex.core)
        || ex.core.shard.served.is_paused()
        || ex.core.shard.journal.refusal(true).is_some()
    {
        return DropStep::Later;
    }
    let foreign = foreign_slots(&ex.core, ex.core.role().has_primary());
    let (mut gone, mut last) = (0, None);
    let is_due = |slot: &u16| *slot >= from && foreign.contains(*slot);
    for slot in slots.iter().filter(is_due) {
        gone += delete_from_slot(&mut ex.core, slot, varied(DROP_BATCH_KEYS, 1) - gone);
        last = Some(slot);
        if gone == varied(DROP_BATCH_KEYS, 1) {
            break;
        }
    }
    let Some(slot) = last else {
        return DropStep::Done;
    };
    ex.note_background_writes();
    let has_more = gone == varied(DROP_BATCH_KEYS, 1) && ex.core.engine.slot_count(slot) > 0;
    let next = if has_more { slot } else { slot + 1 };
    // `SetStable` changes nothing here, since the slot is neither migrating nor importing. It
    // is proposed only so that the caller can wait for it: once it commits, so have the
    // deletions before it.
    match propose_record(ex, SlotRecord::SetStable { slot }) {
        Some(record) => DropStep::Dropped { record, next },
        None => DropStep::NotLeading,
    }
}

/// Deletes all keys of a slot through the normal write path, so that replicas, key watchers and
/// slot migration targets see the deletions. Returns the number of deleted keys.
pub(crate) fn delete_slot(core: &mut Core, slot: u16) -> usize {
    delete_from_slot(core, slot, usize::MAX)
}

/// Like `delete_slot`, but deletes at most `count` keys.
fn delete_from_slot(core: &mut Core, slot: u16, count: usize) -> usize {
    let mut gone = 0;
    core.fx.begin_unit();
    // A primary may have more databases than are configured on this node.
    for db in (0..=u16::MAX).take(core.engine.databases_len()) {
        let keys = core.engine.slot_keys(db, slot, count - gone);
        gone += keys.len();
        for keys in keys.chunks(varied(KEYS_PER_UNLINK, 1)) {
            let mut unlink: Vec<&[u8]> = vec![b"UNLINK"];
            unlink.extend(keys.iter().map(|key| &key[..]));
            core.execute_quietly(db, &unlink);
        }
    }
    core.fx.end_unit();
    gone
}

/// Applies a cluster primary's `CLUSTER FLUSHSLOT` on a replica that is not in cluster mode.
/// This requires a scan of all keys. Valkey rejects the command in this case and keeps the
/// keys.
///
/// # Errors
/// Returns the error reply if the arguments are invalid.
pub(crate) fn flush_slot_like_primary(core: &mut Core, argv: &[&[u8]]) -> Result<(), &'static str> {
    let slot = slot_to_flush(argv)?;
    delete_slot(core, slot);
    Ok(())
}

pub(crate) fn slot_of(number: i64) -> Option<u16> {
    u16::try_from(number).ok().filter(|slot| *slot < SLOTS)
}

/// Parses the arguments of `CLUSTER FLUSHSLOT` and returns the slot.
///
/// # Errors
/// Returns the error reply if the arguments are invalid.
pub(crate) fn slot_to_flush(argv: &[&[u8]]) -> Result<u16, &'static str> {
    let slot = parse_i64(argv[2]).and_then(slot_of);
    let slot = slot.ok_or("ERR Invalid or out of range slot")?;
    let is_mode =
        |word: &&[u8]| word.eq_ignore_ascii_case(b"sync") || word.eq_ignore_ascii_case(b"async");
    match argv.len() == 4 && !is_mode(&argv[3]) {
        true => Err("ERR syntax error"),
        false => Ok(slot),
    }
}

/// Deletes the keys of slots that the cluster bus has reassigned to another node, under
/// `durability async`.
///
/// Does nothing if this node has since become a replica, because only the primary's stream may
/// then delete keys. If the replica deleted keys that its primary has, a partial resync would
/// never restore them.
pub(crate) fn lose_slots(ex: &mut Executor, slots: SlotSet) {
    if ex.core.role().is_replica()
        || ex.persist.loses_later(&slots)
        || injected("lost_keys_kept")
        || ex.upstream.loses_when_taken_over(&slots)
    {
        return;
    }
    // Skip slots that are being imported, whose keys depend on the migration's outcome, and
    // slots that this node owns again.
    let is_lost = |slot: &u16| !ex.migrate.plain.contains(*slot) && !owns(&ex.core, *slot);
    let slots: SlotSet = slots.iter().filter(is_lost).collect();
    if slots.is_empty() {
        return;
    }
    delete_slots(&mut ex.core, &ex.migrate, &slots);
    // Invalidate the whole slots in client-side caches, because a client may also have cached
    // that a key does not exist. No client caused this change, so `NOLOOP` clients are notified
    // too.
    ex.core.engine.note_lost_slots(&slots);
    ex.notify_changes(None);
}

/// Deletes all keys of `slots`.
fn delete_slots(core: &mut Core, migrate: &ExecMigrations, slots: &SlotSet) {
    let dirty: Vec<u16> = slots
        .iter()
        .filter(|it| core.keys_in_slot(*it) > 0)
        .collect();
    if dirty.is_empty() {
        return;
    }
    let me = core.shard.routing.as_ref().map(|routing| routing.me);
    // `FLUSHALL` can replace the individual deletions if these are the node's only keys. But it
    // must not be used if there are search indexes, which it would drop too.
    let has_indexes = core.engine.catalog.has_scoped();
    let in_slots: u64 = dirty.iter().map(|slot| core.keys_in_slot(*slot)).sum();
    // Check every database that exists, including those beyond this node's `databases` setting,
    // which a primary may have filled.
    let databases = (0..=u16::MAX).take(core.engine.databases_len());
    let all = databases.map(|db| core.engine.dbsize(db) as u64);
    // `keys_in_slot` does not count keys that are being imported.
    let migrates = migrate.migrates() || migrate.plain.iter().next().is_some();
    let is_all = !migrates && in_slots == all.sum::<u64>() && !has_indexes;
    for slot in &dirty {
        let me = me.map_or_else(String::new, |me| me.to_string());
        tracing::info!("Deleting keys in dirty slot {slot} on node {me}");
        if core.fx.enabled() && !is_all {
            // Propagate each deletion to replicas and the append-only file.
            delete_slot(core, *slot);
        }
    }
    if is_all {
        // Use a single `FLUSHALL`. Another shard may have taken all of this primary's slots,
        // and millions of individual deletions would stall clients.
        core.execute_quietly(0, &[b"FLUSHALL"]);
    }
    // Drop the remaining keys without a command. Count them as changes, since the RDB file
    // still has them.
    let left: u64 = dirty.iter().map(|slot| core.keys_in_slot(*slot)).sum();
    core.fx.add_dirty(left);
    core.engine.flush_slots(slots);
}

/// Returns whether the routing table assigns a slot to this node.
pub(super) fn owns(core: &Core, slot: u16) -> bool {
    let routing = core.shard.routing.as_deref();
    routing.is_some_and(|it| it.owner(slot).is_some_and(|owner| owner.node == it.me))
}
