//! Takes snapshots, sends them to witnesses, and purges the log.

mod garbage;
mod limits;
mod peers;
mod pressure;
mod room;
mod turns;
mod witness_room;
mod witness_shares;
mod witnesses;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use crate::app::Written;
use crate::attachments::List;
use crate::group::Core;
use crate::injected_bugs::injected;
use crate::log::SALTED;
use crate::raft::SnapshotMeta;
use crate::rt;
use crate::snapshots::Stored;
use crate::types::Role;
use garbage::Garbage;
use limits::{ABSENT, Limits, NEEDED, SHORT_INTERVAL_MIN, SLOW_MEMBER, Space, short_interval};
pub use pressure::{Pressure, Throttle};
pub use room::{Reservation, Room};
pub use turns::Turn;
use turns::Wait;
pub use witness_shares::{Claim, space_and_share};
use witnesses::{WitnessSpace, send_to_witnesses};

/// Interval between checks of the log's size, rounded up to the next tick.
const LOG_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The same on a witness that has nothing to compact, until its log changes.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Bounds on the delay before a failed snapshot is retried. Within these bounds, the delay equals
/// the duration of the failed attempt, because on a disk that is too small each attempt fills it
/// temporarily.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(5);
const SNAPSHOT_RETRY_MAX: Duration = Duration::from_secs(600);
/// The log that is kept for an absent member is at most the data's size divided by this.
const ABSENT_DIVISOR: u64 = 4;
/// A witness compacts its log when the log is larger than this many segments.
const WITNESS_SEGMENTS: u64 = 2;

/// Takes snapshots and compacts the log. Also switches the log to the newer, salted segment format
/// once all members support it.
pub(super) async fn cut(core: Arc<Core>) {
    let mut not_before = Instant::now();
    let mut data = DataNode::default();
    // The task that is sending a snapshot to the witnesses.
    let mut giving: Option<JoinHandle<()>> = None;
    let mut damage = None;
    let mut damaged_attachments = 0;
    let mut flushed = core.log.watch_flushed();
    loop {
        if core.config.role == Role::Witness && !has_witness_work(&core) {
            tokio::select! {
                biased;
                _ = flushed.changed() => {}
                _ = core.rest(IDLE_CHECK_INTERVAL) => {}
            }
        }
        core.doze(LOG_CHECK_INTERVAL).await;
        if core.stopping.load(Ordering::Relaxed) {
            if let Some(giving) = giving {
                giving.abort();
            }
            return;
        }
        // Remove snapshot files that are no longer in use. A transfer to another member may have
        // pinned an old one for hours, and its file would otherwise remain until the next snapshot.
        core.snapshots.clean().await;
        // Until all members support salts, keep the old format so that a downgraded node can still
        // read its log.
        if core.known_level() >= Some(SALTED) {
            core.log.use_salt();
        }
        damage = report_damage(&core, damage).await;
        while damaged_attachments < core.snapshots.attachments().damage_count() {
            damaged_attachments += 1;
            core.server.scrub_counters().count_damage();
        }
        let began = Instant::now();
        core.snapshots.staging().expire(began, core.log.is_full());
        if core.compaction.pressure.has_regained_room(&core).await {
            not_before = began;
        }
        let result = match core.config.role {
            Role::Data => data.check(&core, began >= not_before).await,
            Role::Witness if began < not_before => Ok(()),
            Role::Witness => compact_witness_log(&core).await,
        };
        if let Err(e) = result {
            tracing::warn!(shard = %core.config.shard, "no snapshot: {e}");
            core.compaction.failures.fetch_add(1, Ordering::Relaxed);
            let pause = began.elapsed().clamp(SNAPSHOT_RETRY, SNAPSHOT_RETRY_MAX);
            not_before = Instant::now() + pause;
        }
        // Send in the background: on a slow network this takes hours, and the log keeps growing.
        if giving.as_ref().is_none_or(JoinHandle::is_finished)
            && let Some(stored) = data.taken.take()
        {
            let core = core.clone();
            let give = async move { send_to_witnesses(&core, &stored).await };
            giving = Some(rt::spawn(give));
        }
    }
}

/// What a data node remembers between checks.
#[derive(Default)]
struct DataNode {
    space: Space,
    garbage: Garbage,
    witnesses: WitnessSpace,
    wait: Option<Wait>,
    /// The newest snapshot that has not been offered to the witnesses yet.
    taken: Option<Stored>,
}

impl DataNode {
    /// Takes a snapshot if one is due, and compacts the log.
    async fn check(&mut self, core: &Core, may_snapshot: bool) -> Result<(), String> {
        self.space.update(core).await;
        core.snapshots
            .attachments()
            .reserve(self.space.reserve(core));
        let pressure = &core.compaction.pressure;
        pressure.update(core, &self.space);
        pressure.relieve(core, &self.space).await;
        let (wait, now) = (self.wait.take(), Instant::now());
        let awaited = core.compaction.cover_wanted.swap(0, Ordering::Relaxed);
        let is_holding = pressure.holds_for_witness.swap(false, Ordering::Relaxed);
        self.note_outdated(core, now).await;
        if may_snapshot && self.is_due(core, awaited).await {
            if wait.is_none() {
                // The last check may have ended before openraft knew of the previous snapshot.
                compact_data_log(core, &self.space).await?;
            }
            let limits = self.space.limits(core, core.snapshots.current().as_ref());
            let is_short = match core.snapshots.current() {
                Some(current) => self.witnesses.is_short(core, &current, limits).await,
                None => false,
            };
            let _hurry = is_short.then(|| core.context.disk.pacer().hurry());
            let is_urgent = is_short
                || is_holding
                || core.compaction.room.is_holding(core)
                || pressure.is_critical(core).await;
            let growth_max = if is_urgent { 0 } else { limits.wait };
            let is_first = wait.is_none();
            let mut wait = wait.unwrap_or_else(|| Wait::begin(core, now));
            if pressure.make_room(core, &self.space).await
                && !core.compaction.room.is_reserved(core)
                && wait.poll(core, now, growth_max).await
            {
                core.compaction
                    .snapshot_wanted
                    .store(false, Ordering::Relaxed);
                let write = pressure.relieve_during(core, &self.space, snapshot(core, &self.space));
                let taken = wait.finish(core, limits.paced(), Box::pin(write)).await;
                core.compaction.room.set_writing(core, None);
                core.compaction.turn.release();
                pressure.on_attempt(core, taken.is_err()).await;
                self.taken = Some(taken?);
            } else {
                if is_first {
                    tracing::info!(shard = %core.config.shard, "a snapshot waits for its turn");
                }
                core.compaction
                    .cover_wanted
                    .fetch_max(awaited, Ordering::Relaxed);
                self.wait = Some(wait);
            }
        }
        compact_data_log(core, &self.space).await
    }

    /// Marks the current snapshot if it must be replaced even without new entries.
    async fn note_outdated(&mut self, core: &Core, now: Instant) {
        let is_wanted = core
            .compaction
            .rewrite_wanted
            .swap(false, Ordering::Relaxed);
        core.compaction
            .snapshot_wanted
            .fetch_or(is_wanted, Ordering::Relaxed);
        let Some(Stored {
            meta,
            file: Some(file),
        }) = core.snapshots.current()
        else {
            return;
        };
        // Until a received snapshot is loaded, all its attachments look unused.
        let is_loaded = core.applied.last() >= meta.last_log_id;
        if is_wanted || is_loaded && self.garbage.is_due(core, &file, now).await {
            file.mark_outdated();
        }
    }

    /// `awaited` is an index that a reader needs a snapshot to cover.
    async fn is_due(&mut self, core: &Core, awaited: u64) -> bool {
        let current = core.snapshots.current();
        let covered = current.as_ref().map_or(0, Stored::index);
        let applied = core.applied.last().map_or(0, |id| id.index);
        let is_wanted = awaited > covered
            || core.compaction.snapshot_wanted.load(Ordering::Relaxed)
            || core.log.damaged_upto() > Some(covered);
        let limits = self.space.limits(core, current.as_ref());
        let interval = current.as_ref().and_then(|it| short_interval(core, it));
        // A snapshot would not cover the entries that are still to be applied.
        let gain = || {
            core.log
                .bytes_after(covered)
                .saturating_sub(core.log.bytes_after(applied))
        };
        match &current {
            Some(current) if current.needs_rewrite() => true,
            _ if applied <= covered => false,
            _ if is_wanted => true,
            _ if interval.is_some_and(|it| gain() >= it) => true,
            _ if !has_grown(core, current.as_ref(), applied, limits) => false,
            Some(current) if core.log.bytes_after(covered) < limits.extension => {
                self.witnesses.is_short(core, current, limits).await
            }
            _ => true,
        }
    }
}

/// Returns the current damage report, and logs and counts it if it differs from `known`.
///
/// A witness has no state from which to recreate a file. Its group fails instead, and is repaired
/// from the other members on restart.
async fn report_damage(core: &Core, known: Option<String>) -> Option<String> {
    let damage = core.log.take_new_damage().or_else(|| core.damage())?;
    if known.as_ref() == Some(&damage) {
        return known;
    }
    // The same cause may have hit the small files, and a restart of the group needs them.
    core.restore_small_files().await;
    match core.config.role {
        Role::Data => {
            core.server.scrub_counters().count_damage();
            tracing::error!(
                shard = %core.config.shard,
                "{damage}. A new snapshot replaces this file. Check the disk"
            );
        }
        Role::Witness => {
            let has_failed = &core.compaction.has_failed_for_damage;
            has_failed.store(true, Ordering::Relaxed);
            core.log.fail(damage.clone());
        }
    }
    Some(damage)
}

/// Returns whether the log has outgrown its target size. `current` is the snapshot in use.
///
/// The log may be large only because members still need entries from before `current`, possibly for
/// hours. Another snapshot would not allow any compaction then, so it is deferred until enough new
/// data has been written since `current`.
fn has_grown(core: &Core, current: Option<&Stored>, applied: u64, limits: Limits) -> bool {
    let max = limits.target;
    if core.log.bytes() <= max {
        return false;
    }
    let Some(current) = current else { return true };
    let purged = core.log.purged().map(|id| id.index);
    let is_cut = compaction_limit(core, current, limits).is_none_or(|upto| purged >= Some(upto));
    let is_retaining = core.compaction.is_retaining.load(Ordering::Relaxed);
    let enough = if is_retaining { max } else { max / 2 };
    let recent = core.log.purge_point_retaining(applied, enough);
    is_cut || recent.is_some_and(|from| from >= current.index())
}

/// See [`Core::retain`]. The limit follows the largest snapshot, so that it does not shrink when
/// the data is deleted.
async fn retain(core: &Core, space: &Space) -> Option<u64> {
    let largest = core
        .snapshots
        .all()
        .into_iter()
        .max_by_key(Stored::total_bytes);
    let limits = largest.map(|it| space.limits(core, Some(&it)))?;
    core.retain(limits.target, limits.retained()).await
}

/// Makes the `App` write a snapshot, and adopts it as the current one.
async fn snapshot(core: &Core, space: &Space) -> Result<Stored, String> {
    core.snapshots.mend_dir().await.map_err(|e| e.to_string())?;
    let path = core.snapshots.new_path();
    core.compaction.room.set_writing(core, Some(path.as_path()));
    let begin = {
        let path = path.clone();
        core.raft.with_state_machine(move |machine| {
            Box::pin(async move { machine.begin_snapshot(path).await })
        })
    };
    let written = match begin.await.map_err(|e| e.to_string())? {
        Ok(task) => task.await,
        Err(e) => Err(e),
    };
    let Written {
        last,
        checksum,
        attached,
        is_incomplete,
    } = match written {
        Ok(written) => written,
        Err(e) => {
            core.snapshots.discard(&path).await;
            return Err(e.to_string());
        }
    };
    if core
        .snapshots
        .current()
        .is_some_and(|stored| stored.index() + u64::from(!stored.needs_rewrite()) > last.index)
    {
        // Discard a snapshot that covers no new entries. This can happen because a snapshot covers
        // the log only up to the start of an unfinished multi-entry write, and the same write may
        // already have limited the previous snapshot.
        core.snapshots.discard(&path).await;
        return Err("it would cover no more entries than the previous snapshot".into());
    }
    let applied = core.applied.last();
    if applied.is_none_or(|applied| applied.index < last.index) {
        core.snapshots.discard(&path).await;
        return Err(format!(
            "it covers entry {}, which is not yet applied",
            last.index
        ));
    }
    let last_membership = core.applied.membership_at(last.index).unwrap_or_default();
    let meta = SnapshotMeta {
        last_log_id: Some(last.into()),
        last_membership,
    };
    let completed = async {
        // Flush the log, so that entries that conflict with the snapshot are removed from disk
        // before the snapshot is adopted. `install_snapshot` does the same.
        core.log.settle_unless_full().await?;
        let mut attached = List::from(&attached[..]);
        attached.is_incomplete = is_incomplete;
        core.snapshots
            .complete(meta, path.clone(), checksum, attached)
            .await
    };
    let stored = match completed.await {
        Ok(stored) => stored,
        Err(e) => {
            core.snapshots.discard(&path).await;
            return Err(e.to_string());
        }
    };
    // This is the last chance to keep the snapshot that is being replaced.
    retain(core, space).await;
    let stored = core
        .snapshots
        .adopt(stored)
        .await
        .map_err(|e| e.to_string())?;
    core.raft
        .trigger()
        .snapshot()
        .await
        .map_err(|e| e.to_string())?;
    core.applied.forget_before(stored.index());
    tracing::info!(shard = %core.config.shard, index = stored.index(), "snapshot taken");
    Ok(stored)
}

/// Asks openraft to purge the log up to `index`, capped at the latest snapshot that openraft knows
/// of. openraft learns of a snapshot with a delay, so under continuous writes it may never know the
/// newest one.
async fn purge(core: &Core, index: u64) -> Result<(), String> {
    let known = core.metrics().snapshot.map(|id| id.index);
    let purged = core.log.purged().map(|id| id.index);
    let upto = known.min(Some(index));
    match upto {
        Some(upto) if purged < Some(upto) => core
            .raft
            .trigger()
            .purge_log(upto)
            .await
            .map_err(|e| e.to_string()),
        _ => Ok(()),
    }
}

/// Returns the index up to which the log may be compacted given this snapshot, or `None` if nothing
/// more can be removed.
fn compaction_limit(core: &Core, stored: &Stored, limits: Limits) -> Option<u64> {
    let max = core.tuning.log_bytes_max.load(Ordering::Relaxed);
    let max = short_interval(core, stored).map_or(max, |it| SHORT_INTERVAL_MIN.max(it / 2));
    let keep = core.config.log_bytes_keep.min(max.min(limits.target) / 2);
    let upto = core.log.purge_point_retaining(stored.index(), keep)?;
    Some(upto.min(stored.index()))
}

/// Returns the index after which the log is kept for a data voter that lags or is absent. Members
/// rarely share attachments, so the alternative is to send it all the data.
///
/// If `stored` lacks data, that voter may have the only good copy, which a snapshot would replace.
fn kept_for_absent(core: &Core, stored: &Stored, space: &Space) -> Option<u64> {
    let lacks_data = stored.lacks_data();
    if stored.attached_bytes() == 0 && !lacks_data || core.log.is_full() {
        return None;
    }
    let limit = space.limits(core, Some(stored)).bytes(ABSENT);
    let bytes_max = match lacks_data {
        true => limit.max(space.for_log(stored) / 2),
        false => limit.min(stored.total_bytes() / ABSENT_DIVISOR),
    };
    let floor = core.log.purge_point_retaining(u64::MAX, bytes_max);
    let floor = floor.max(core.log.purged().map(|id| id.index)).unwrap_or(0);
    match core.context.all_data_matched.load(Ordering::Relaxed) {
        // A new leader does not know what an absent member has.
        0 => Some(floor),
        end => (end > floor).then_some(end - 1),
    }
}

async fn compact_data_log(core: &Core, space: &Space) -> Result<(), String> {
    let Some(stored) = core.snapshots.current() else {
        return Ok(());
    };
    let damaged = core.log.damaged_upto().min(Some(stored.index()));
    if let Some(upto) = damaged.filter(|it| Some(*it) > core.log.purged().map(|id| id.index)) {
        // openraft does not purge entries that a replication stream is waiting for.
        core.log.interrupt();
        return purge(core, upto).await;
    }
    let purged = core.log.purged().map(|id| id.index);
    let limits = space.limits(core, Some(&stored));
    let limit = compaction_limit(core, &stored, limits);
    let retained = match limit > purged || core.snapshots.keeps_any() {
        true => retain(core, space)
            .await
            .filter(|after| Some(*after) < limit),
        false => None,
    };
    let lacked = kept_for_absent(core, &stored, space).filter(|after| Some(*after) < limit);
    let retained = retained.into_iter().chain(lacked).min();
    core.compaction
        .is_retaining
        .store(retained.is_some(), Ordering::Relaxed);
    let Some(upto) = retained.or(limit) else {
        return Ok(());
    };
    let is_long = |times| core.log.bytes() > limits.bytes(times);
    if is_long(SLOW_MEMBER) && core.log.purged().map(|id| id.index) < Some(upto) {
        // openraft does not purge entries that are being sent to a member, however slow that member
        // is. Interrupt the stream, so that the member gets a snapshot instead.
        core.log.interrupt();
    }
    let needed = core.context.needed.upto().filter(|_| !is_long(NEEDED));
    purge(core, upto.min(needed.unwrap_or(upto))).await
}

fn is_witness_log_long(core: &Core) -> bool {
    core.log.bytes() > core.config.segment_bytes * WITNESS_SEGMENTS
}

fn has_witness_work(core: &Core) -> bool {
    is_witness_log_long(core) || core.snapshots.current().is_some_and(|it| it.file.is_some())
}

/// Compacts a witness's log up to the entries that every data voter has, or up to the snapshot
/// received from a data node.
///
/// Once every data voter has the entries that this snapshot covers, its file is removed even if the
/// log is small. Other shards may need the space, and this shard may see few further writes.
async fn compact_witness_log(core: &Core) -> Result<(), String> {
    if !has_witness_work(core) {
        return Ok(());
    }
    let Some(applied) = core.applied.last() else {
        return Ok(());
    };
    let matched = core
        .context
        .all_data_matched
        .load(Ordering::Relaxed)
        .checked_sub(1);
    let matched = if injected("log_cut_too_early") {
        Some(applied.index)
    } else {
        matched
    };
    let covered = core.snapshots.current().map(|stored| stored.index());
    let purged = core.log.purged().map(|id| id.index);
    // Compact only up to the last flushed entry. Waiting for later entries to be flushed could
    // block forever, because on a full disk they need the space that this compaction frees.
    let flushed = core.log.watch_flushed().get();
    if let Some((matched, flushed)) = matched.zip(flushed) {
        let upto = matched.min(applied.index).min(flushed);
        if Some(upto) > covered && Some(upto) > purged {
            let entries = core
                .log
                .read(upto, upto + 1, 1)
                .await
                .map_err(|e| e.to_string())?;
            let Some(entry) = entries.first().filter(|entry| entry.id.index == upto) else {
                return Ok(());
            };
            let last_membership = core.applied.membership_at(upto).unwrap_or_default();
            let meta = SnapshotMeta {
                last_log_id: Some(entry.id),
                last_membership,
            };
            let marker = Stored { meta, file: None };
            core.snapshots.mend_dir().await.map_err(|e| e.to_string())?;
            if !core.log.has_flushed(&entry.id) {
                // Flush the log, so that conflicting entries are removed from disk first.
                // `install_snapshot` does the same.
                core.log.settle().await.map_err(|e| e.to_string())?;
            }
            core.snapshots
                .adopt(marker)
                .await
                .map_err(|e| e.to_string())?;
            core.raft
                .trigger()
                .snapshot()
                .await
                .map_err(|e| e.to_string())?;
            core.applied.forget_before(upto);
        }
    }
    match core.snapshots.current() {
        // Keep a small log: a data node catches up faster from it than from a snapshot.
        Some(stored) if is_witness_log_long(core) => purge(core, stored.index()).await,
        _ => Ok(()),
    }
}
