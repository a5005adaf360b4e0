//! Takes snapshots, sends them to witnesses, and purges the log.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use holdfast_ids::{MemberId, NodeId};
use tokio::task::JoinHandle;

use super::leadership::leader_term;
use crate::app::Written;
use crate::group::Core;
use crate::log::SALTED;
use crate::net::{self, Callee};
use crate::planted::planted;
use crate::raft::{SnapshotMeta, Vote, vote_to_wire};
use crate::rt;
use crate::snapshots::{Stored, header_of};
use crate::types::Role;

/// How often the log's length is looked at, and a little more.
const LOG_PAUSE: Duration = Duration::from_millis(200);
/// How long after a snapshot that failed the next one begins: as long as that one took, within
/// these bounds. Where the disk is too small, each one keeps it full for a while.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(5);
const SNAPSHOT_RETRY_MAX: Duration = Duration::from_secs(600);
/// Entries that a member needs behind the snapshot that it is sent are kept until the log is so many times as long as it
/// should be; those on their way to a slow member, so many times.
const NEEDED: u64 = 5;
const SLOW_MEMBER: u64 = 6;
/// The log should be as long as the last snapshot divided by this, where that is more. Each snapshot
/// writes all of the data, and much is written while a long one is taken, sent and loaded. A shard
/// with much data would take one after the other, and its members never catch up.
const SNAPSHOT_PART: u64 = 8;
/// A witness cuts its log when it is longer than this many segments.
const WITNESS_SEGMENTS: u64 = 2;

/// Takes snapshots, and cuts the log behind them. Has the log go on in files with a salt.
pub(super) async fn cut(core: Arc<Core>) {
    let mut not_before = Instant::now();
    // The newest snapshot that witnesses may need, and the task that gives them the one before.
    let mut taken: Option<Stored> = None;
    let mut giving: Option<JoinHandle<()>> = None;
    let mut damage = None;
    loop {
        core.doze(LOG_PAUSE).await;
        if core.stopping.load(Ordering::Relaxed) {
            if let Some(giving) = giving {
                giving.abort();
            }
            return;
        }
        // A former snapshot may have been sent to another member for hours. Nobody else removes its
        // file before the next one is there.
        core.snapshots.clean().await;
        // A node that goes back to an earlier version before that can still read its log.
        if core.known_level() >= Some(SALTED) {
            core.log.use_salt();
        }
        damage = report_damage(&core, damage);
        let began = Instant::now();
        let result = match core.config.role {
            Role::Data => {
                let wanted = core.compaction.snapshot_wanted.load(Ordering::Relaxed);
                let current = core.snapshots.current();
                let covered = current.as_ref().map_or(0, Stored::index);
                let applied = core.applied.last().map_or(0, |id| id.index);
                let has_grown = has_grown(&core, current.as_ref(), applied);
                let damaged = current.is_some_and(|stored| stored.is_damaged());
                let replaces_segment = core.log.damaged_upto() > Some(covered);
                let is_wanted = wanted || has_grown || replaces_segment;
                let due = damaged || is_wanted && applied > covered;
                if due && began >= not_before {
                    core.compaction
                        .snapshot_wanted
                        .store(false, Ordering::Relaxed);
                    match snapshot(&core).await {
                        Ok(stored) => {
                            taken = Some(stored);
                            cut_data(&core).await
                        }
                        Err(e) => Err(e),
                    }
                } else {
                    cut_data(&core).await
                }
            }
            Role::Witness if began < not_before => Ok(()),
            Role::Witness => cut_witness(&core).await,
        };
        if let Err(e) = result {
            tracing::warn!(shard = %core.config.shard, "no snapshot: {e}");
            let pause = began.elapsed().clamp(SNAPSHOT_RETRY, SNAPSHOT_RETRY_MAX);
            not_before = Instant::now() + pause;
        }
        // Over a slow network that takes hours, and the log grows meanwhile.
        if giving.as_ref().is_none_or(JoinHandle::is_finished)
            && let Some(stored) = taken.take()
        {
            let core = core.clone();
            let give = async move { give_to_witnesses(&core, &stored).await };
            giving = Some(rt::spawn(give));
        }
    }
}

/// Logs and counts damage that differs from the `known` one, and returns the current damage.
///
/// A witness has no state from which to replace a file. Its group fails, and is repaired from the
/// other members when it is started again.
fn report_damage(core: &Core, known: Option<String>) -> Option<String> {
    let damage = core.damage()?;
    if known.as_ref() == Some(&damage) {
        return known;
    }
    match core.config.role {
        Role::Data => {
            core.server.scrub_counters().count_damage();
            tracing::error!(
                shard = %core.config.shard,
                "{damage}. A new snapshot replaces this file. Check the disk"
            );
        }
        Role::Witness => core.log.fail(damage.clone()),
    }
    Some(damage)
}

/// Whether so much was written that a new snapshot is due. `current` is the one in use.
///
/// The log may be long because members need what stands before that one, perhaps for hours.
/// Another one would let nothing be cut then. So it is taken no sooner than otherwise: when as much
/// was written again.
fn has_grown(core: &Core, current: Option<&Stored>, applied: u64) -> bool {
    let max = usual_bytes(core, current);
    if core.log.bytes() <= max {
        return false;
    }
    let Some(current) = current else { return true };
    let purged = core.log.purged().map(|id| id.index);
    let is_cut = cut_to(core, current).is_none_or(|upto| purged >= Some(upto));
    let half = core.log.keep_behind(applied, max / 2);
    is_cut || half.is_some_and(|from| from >= current.index())
}

/// How long the log may be before another snapshot is taken. `current` is the one in use.
fn usual_bytes(core: &Core, current: Option<&Stored>) -> u64 {
    let file = current.and_then(|stored| stored.file.as_ref());
    let data = file.map_or(0, |file| file.len);
    let max = core.tuning.log_bytes_max.load(Ordering::Relaxed);
    max.max(data / SNAPSHOT_PART)
}

/// Has the App write a snapshot, and puts it to use.
async fn snapshot(core: &Core) -> Result<Stored, String> {
    let path = core.snapshots.new_path();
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
    let Written { last, checksum } = match written {
        Ok(written) => written,
        Err(e) => {
            core.snapshots.discard(&path).await;
            return Err(e.to_string());
        }
    };
    if core
        .snapshots
        .current()
        .is_some_and(|stored| stored.index() + u64::from(!stored.is_damaged()) > last.index)
    {
        // Something that began before the last one is still open in the log.
        core.snapshots.discard(&path).await;
        return Err("it would cover no more than the last one".into());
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
        // As in `install_snapshot`: what contradicts it must be gone from the disk before.
        core.log.settle_unless_full().await?;
        let path = path.clone();
        core.snapshots.complete(meta, path, checksum).await
    };
    let stored = match completed.await {
        Ok(stored) => stored,
        Err(e) => {
            core.snapshots.discard(&path).await;
            return Err(e.to_string());
        }
    };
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

/// When a data voter stays away, the witnesses must keep all that it lacks; with the snapshot they can
/// cut, too.
async fn give_to_witnesses(core: &Core, stored: &Stored) {
    let metrics = core.metrics();
    if leader_term(core, &metrics).is_none() || is_needless(core, stored) {
        return;
    }
    let membership = metrics.membership_config.membership();
    let mut given = Vec::new();
    for (node, member) in membership.nodes() {
        if member.role == Role::Witness {
            given.push(give_to(core, stored, metrics.vote, *node, member.name));
        }
    }
    // Over a slow network it takes hours. No other witness is to wait for that.
    tokio::select! {
        biased;
        _ = futures_util::future::join_all(given) => {}
        () = until_needless(core, stored) => {}
    }
}

/// Gives one witness a snapshot to keep.
async fn give_to(core: &Core, stored: &Stored, vote: Vote, node: MemberId, name: NodeId) {
    let callee = Callee {
        name,
        id: Some(node),
    };
    let Ok(client) = core.context.client(callee) else {
        return;
    };
    let mut header = header_of(&stored.meta);
    header.route = Some(core.context.route(Some(&node)));
    header.vote = Some(vote_to_wire(&vote));
    header.keep_only = true;
    let disk = core.snapshots.disk().clone();
    if let Err(e) = net::send_snapshot(disk, client, header, stored.clone()).await {
        tracing::warn!(witness = %name, "the witness did not take the snapshot: {e}");
    }
}

/// Whether witnesses need this snapshot no more: each data voter has what it covers, or another data
/// node leads and gives them its own. They may have no room for both.
fn is_needless(core: &Core, stored: &Stored) -> bool {
    let metrics = core.metrics();
    let members = metrics.membership_config.membership();
    let other = metrics.current_leader.filter(|it| *it != core.config.me);
    let other = other.and_then(|leader| members.get_node(&leader));
    other.is_some_and(|leader| leader.role == Role::Data)
        || core.context.all_data_matched.load(Ordering::Relaxed) > stored.index()
}

async fn until_needless(core: &Core, stored: &Stored) {
    while !is_needless(core, stored) {
        core.doze(LOG_PAUSE).await;
    }
}

/// Tells openraft to cut up to `index`, as far as it knows of a snapshot that covers that. It learns of a new one a
/// little later; where writes go on, there is always a newer one by then.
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

/// Up to where the log may be cut behind this snapshot. `None`: no more can go.
fn cut_to(core: &Core, stored: &Stored) -> Option<u64> {
    let max = core.tuning.log_bytes_max.load(Ordering::Relaxed);
    let keep = core.config.log_bytes_keep.min(max / 2);
    let upto = core.log.keep_behind(stored.index(), keep)?;
    Some(upto.min(stored.index()))
}

async fn cut_data(core: &Core) -> Result<(), String> {
    let Some(stored) = core.snapshots.current() else {
        return Ok(());
    };
    let damaged = core.log.damaged_upto().min(Some(stored.index()));
    if let Some(upto) = damaged.filter(|it| Some(*it) > core.log.purged().map(|id| id.index)) {
        // openraft compacts no entries that a replication stream waits for.
        core.log.interrupt();
        return purge(core, upto).await;
    }
    let Some(upto) = cut_to(core, &stored) else {
        return Ok(());
    };
    let usual = usual_bytes(core, Some(&stored));
    let is_long = |times| core.log.bytes() > usual.saturating_mul(times);
    if is_long(SLOW_MEMBER) && core.log.purged().map(|id| id.index) < Some(upto) {
        // openraft cuts nothing that is on its way to a member, however slow that is. The member gets a snapshot then.
        core.log.interrupt();
    }
    let needed = core.context.needed.upto().filter(|_| !is_long(NEEDED));
    purge(core, upto.min(needed.unwrap_or(upto))).await
}

/// Cuts up to what every data voter has, or up to the snapshot that a data node gave.
///
/// Once every data voter has what that snapshot covers, its file goes, however short the log is:
/// other shards may need the room, and this one may write little from then on.
async fn cut_witness(core: &Core) -> Result<(), String> {
    let is_long = core.log.bytes() > core.config.segment_bytes * WITNESS_SEGMENTS;
    let has_file = |stored: Stored| stored.file.is_some();
    if !is_long && !core.snapshots.current().is_some_and(has_file) {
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
    let matched = if planted("log_cut_too_early") {
        Some(applied.index)
    } else {
        matched
    };
    let covered = core.snapshots.current().map(|stored| stored.index());
    let purged = core.log.purged().map(|id| id.index);
    // The rest of the log may wait for the room that this makes.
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
            if !core.log.has_flushed(&entry.id) {
                // As in `install_snapshot`.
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
        // With a short log a data node is level sooner than with a snapshot.
        Some(stored) if is_long => purge(core, stored.index()).await,
        _ => Ok(()),
    }
}
