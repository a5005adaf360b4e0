//! Keeps the room for a witness's next snapshot while a data voter is absent.
//!
//! A witness's log grows until a snapshot has arrived. Once it has taken that snapshot's room, it
//! can never be compacted. So the log has an *allowance*: at half of it the leader sends a snapshot,
//! and at all of it proposals wait.
//!
//! The allowance follows the witness's free space plus its files, which a transfer does not change.
//! A snapshot is also sent if the shard's [share](super::witness_shares) of that space calls for one.
//! Proposals never wait for the share, because it can shrink at any time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use holdfast_proto::raft::SnapshotAdvice;
use tokio::task::JoinHandle;

use super::peers::{Peer, ask_all};
use super::room::MARGIN_SEGMENTS;
use super::{LOG_CHECK_INTERVAL, WITNESS_SEGMENTS};
use crate::group::Core;
use crate::rt;
use crate::server::ROOM_LEFT;
use crate::types::Role;

/// A witness is required to have space for 2.5 snapshots. However the data grows, its log may
/// therefore take its space divided by this.
const LOG_SHARE_DIVISOR: u64 = 5;
/// Unless proposals wait, a new snapshot must cover the allowance divided by this. That limits the
/// snapshots for a witness that rejects them.
const GAIN_DIVISOR: u64 = 8;
/// However small a share is, it calls for a snapshot only once the log is the snapshot's size divided
/// by this.
const SHARE_LOG_DIVISOR: u64 = 8;

/// Returns how large a log may be in `space`, or `None` if two snapshots do not fit in any case.
/// `tail` is the log after the leader's `snapshot`, and may add to the next one.
fn allowance_of(space: u64, snapshot: u64, tail: u64, segment: u64) -> Option<u64> {
    let beyond_snapshots = space.checked_sub(2 * snapshot).filter(|it| *it > 0)?;
    let required = beyond_snapshots.min(space / LOG_SHARE_DIVISOR);
    let bytes = required.max(beyond_snapshots.saturating_sub(2 * tail));
    // Only whole segments are removed, and none from a short log.
    let bytes_min = (WITNESS_SEGMENTS + 1) * segment;
    (bytes >= bytes_min).then(|| bytes_min.max(bytes.saturating_sub(MARGIN_SEGMENTS * segment)))
}

/// Returns the last index of this node's snapshot, its total size, and the size of the log after it.
fn own_snapshot(core: &Core) -> (u64, u64, u64) {
    let current = core.snapshots.current();
    let (covered, bytes) = current.map_or((0, 0), |it| (it.index(), it.total_bytes()));
    (covered, bytes, core.log.bytes_after(covered))
}

fn usable(space: u64) -> u64 {
    space.saturating_sub(ROOM_LEFT)
}

fn allowance(core: &Core, space: u64) -> Option<u64> {
    let (_, bytes, tail) = own_snapshot(core);
    allowance_of(usable(space), bytes, tail, core.config.segment_bytes)
}

/// Returns whether a witness's `log` has used half of its allowance.
///
/// All of that log counts as growth, so a new snapshot on the leader is also sent. A longer `tail`
/// counts instead, because it lowers the allowance at which proposals wait.
fn is_half_used(log: u64, space: u64, snapshot: u64, tail: u64, segment: u64) -> bool {
    allowance_of(space, snapshot, tail.max(log), segment).is_some_and(|it| log >= it / 2)
}

/// Returns the witness's space or share, whichever is the smallest that calls for a snapshot.
fn short_space(core: &Core, witness: &SnapshotAdvice) -> Option<u64> {
    let (_, bytes, tail) = own_snapshot(core);
    let (log, segment) = (witness.log_bytes, core.config.segment_bytes);
    let share = (log >= bytes / SHARE_LOG_DIVISOR).then_some(witness.share_bytes);
    share
        .into_iter()
        .chain([witness.space_bytes])
        .find(|it| is_half_used(log, usable(*it), bytes, tail, segment))
}

pub(super) fn needs_snapshot(core: &Core, witness: &SnapshotAdvice) -> bool {
    short_space(core, witness).is_some()
}

/// Returns whether the witnesses keep more than a segment of log for a data voter.
pub(super) fn has_absent_voter(core: &Core) -> bool {
    let matched = core.context.all_data_matched.load(Ordering::Relaxed);
    core.log.purged().is_some_and(|id| id.index >= matched)
        || core.log.bytes_after(matched.saturating_sub(1)) > core.config.segment_bytes
}

/// Returns whether a witness responds to heartbeats. The log of a lost one does not grow.
fn has_live_witness(core: &Core) -> bool {
    let metrics = core.metrics();
    let mut members = metrics.membership_config.membership().nodes();
    members.any(|(id, it)| it.role == Role::Witness && core.answers(&metrics, id))
}

/// Asks the witnesses for their space, and requests a snapshot if one of them needs it.
async fn ask(core: Arc<Core>, is_holding: bool) -> Vec<SnapshotAdvice> {
    let is_sending = || core.compaction.pressure.is_sending.load(Ordering::Relaxed);
    // The answer may predate the arrival of that snapshot.
    let was_sending = is_sending();
    let answers = ask_all(&core, &mut Peer::all(&core, Role::Witness)).await;
    let (covered, _, tail) = own_snapshot(&core);
    let is_wanted = answers.iter().any(|witness| {
        let pays = |space| allowance(&core, space).is_some_and(|it| tail >= it / GAIN_DIVISOR);
        short_space(&core, witness).is_some_and(|it| pays(it) || is_holding)
    });
    if is_wanted && !was_sending && !is_sending() {
        let holds = &core.compaction.pressure.holds_for_witness;
        holds.fetch_or(is_holding, Ordering::Relaxed);
        let wanted = &core.compaction.cover_wanted;
        wanted.fetch_max(covered + 1, Ordering::Relaxed);
    }
    answers
}

/// The leader's estimate of the witnesses' logs.
#[derive(Default)]
pub(super) struct WitnessRoom {
    /// The bytes proposed so far. Fields that end in `_at` hold earlier values.
    logged: u64,
    answers: Vec<SnapshotAdvice>,
    answered_at: u64,
    /// Runs in the background, so that a silent witness delays no proposal.
    query: Option<JoinHandle<Vec<SnapshotAdvice>>>,
    asked_at: u64,
    next_query: Option<Instant>,
}

impl WitnessRoom {
    pub fn on_logged(&mut self, bytes: u64) {
        self.logged += bytes;
    }

    /// Returns whether a witness has used its allowance. `is_holding` is whether proposals wait.
    pub async fn is_exhausted(&mut self, core: &Arc<Core>, is_holding: bool) -> bool {
        if !has_absent_voter(core) {
            *self = WitnessRoom::default();
            return false;
        }
        // A transfer can delay the answers until they time out. The last ones then still apply.
        if let Some(query) = self.query.take_if(|it| it.is_finished())
            && let Ok(answers) = query.await
            && answers.iter().any(|it| it.space_bytes > 0)
        {
            (self.answers, self.answered_at) = (answers, self.asked_at);
        }
        let now = Instant::now();
        if self.query.is_none() && self.next_query.is_none_or(|at| now >= at) {
            // Uncommitted entries may not have reached the witnesses.
            let applied = core.applied.last().map_or(0, |id| id.index);
            self.asked_at = self.logged.saturating_sub(core.log.bytes_after(applied));
            self.next_query = Some(now + LOG_CHECK_INTERVAL);
            self.query = Some(rt::spawn(ask(core.clone(), is_holding)));
        }
        let since = self.logged - self.answered_at;
        let is_used_up = self.answers.iter().any(|witness| {
            allowance(core, witness.space_bytes)
                .is_some_and(|it| witness.stored_log_bytes + since >= it)
        });
        is_used_up && has_live_witness(core)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allowance_leaves_room_for_two_snapshots() {
        for (space, tail, expected, what) in [
            (250, 0, Some(46), "the required space"),
            (250, 40, Some(46), "which allows for growth"),
            (230, 40, Some(26), "less space"),
            (1000, 0, Some(796), "spare space"),
            (1000, 100, Some(596), "spare space and growing data"),
            (202, 0, None, "no room for a log"),
            (150, 0, None, "no room for a second snapshot"),
            (0, 0, None, "unknown space"),
        ] {
            assert_eq!(allowance_of(space, 100, tail, 1), expected, "{what}");
        }
    }

    #[test]
    fn a_snapshot_is_requested_before_proposals_wait() {
        for tail in [0, 100, 900] {
            let allowance = allowance_of(2000, 10, tail, 64).unwrap();
            assert!(is_half_used(allowance / 2, 2000, 10, tail, 64), "{tail}");
        }
    }
}
