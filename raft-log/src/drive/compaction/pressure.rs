//! Keeps the room for a data node's next snapshot from transfers, slow members and new writes.
//!
//! If that room is in doubt, the node takes these steps as its log grows:
//!
//! 1. While a replaced snapshot is still being sent, the next one is postponed.
//! 2. At the limit for the receiver's entries, that transfer is aborted.
//! 3. Just below the log's own limit, nothing is kept for other members, and proposals wait.
//!
//! None of this applies with attachments, which leave a reserve instead.
//!
//! Proposals also wait for the [room on a witness](super::witness_room).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::limits::{Limits, NEEDED, SLOW_MEMBER, Space};
use super::room::{MARGIN_SEGMENTS, deadline, needed_bytes, pause};
use super::witness_room::WitnessRoom;
use super::{LOG_CHECK_INTERVAL, compaction_limit, purge, retain};
use crate::group::{Core, SharedState};
use crate::raft::Fence;

/// How long the readers of a recalled snapshot get to close it.
const RECALL_TIME: Duration = Duration::from_secs(1);
/// How long proposals wait while no snapshot is being written or sent to a witness.
const IDLE_MAX: Duration = Duration::from_secs(3);
/// A snapshot that has not grown for this long may be waiting for its own writes to commit.
const STALL: Duration = Duration::from_millis(250);
const CHECKS_PER_SEGMENT: u64 = 4;

#[derive(Default)]
pub struct Pressure {
    /// The size of the log at which the last step begins, or 0 if no step applies.
    log_max: AtomicU64,
    /// Whether the last snapshot failed, and one of the current size still does not fit.
    lacks_room: AtomicBool,
    /// Whether a snapshot is being sent to the witnesses.
    pub(super) is_sending: AtomicBool,
    /// Whether proposals have waited for a witness's next snapshot since the last check.
    pub(super) holds_for_witness: AtomicBool,
}

fn snapshot_bytes(core: &Core) -> u64 {
    core.snapshots.current().map_or(0, |it| it.bytes())
}

fn margin(core: &Core, limits: Limits) -> u64 {
    limits
        .target
        .min(MARGIN_SEGMENTS * core.config.segment_bytes)
}

/// Returns the space for the next snapshot, if it is known.
async fn free_bytes(core: &Core) -> Option<u64> {
    let free = core.compaction.room.free_bytes(core).await;
    free.or(core.log.is_full().then_some(0))
}

async fn cannot_fit(core: &Core) -> bool {
    let free = free_bytes(core).await;
    free.is_some_and(|it| it < snapshot_bytes(core))
}

impl Pressure {
    pub(super) fn update(&self, core: &Core, space: &Space) {
        let limits = space.limits(core, core.snapshots.current().as_ref());
        let attachments = core.snapshots.attachments();
        let log_max = match attachments.resident_bytes() + attachments.disk_bytes() {
            0 => limits.bytes(SLOW_MEMBER) - margin(core, limits),
            _ => 0,
        };
        self.log_max.store(log_max, Ordering::Relaxed);
    }

    pub fn lacks_room(&self) -> bool {
        self.lacks_room.load(Ordering::Relaxed)
    }

    pub(super) async fn on_attempt(&self, core: &Core, has_failed: bool) {
        let lacks_room = has_failed && cannot_fit(core).await;
        self.lacks_room.store(lacks_room, Ordering::Relaxed);
    }

    /// Returns `true` once when a snapshot that failed for lack of space fits.
    pub(super) async fn has_regained_room(&self, core: &Core) -> bool {
        self.lacks_room()
            && !cannot_fit(core).await
            && self.lacks_room.swap(false, Ordering::Relaxed)
    }

    /// Returns whether the log is about to take the room of the next snapshot, or has taken it.
    pub(super) async fn is_critical(&self, core: &Core) -> bool {
        (1..core.log.bytes()).contains(&self.log_max.load(Ordering::Relaxed))
            && free_bytes(core)
                .await
                .is_some_and(|it| it < needed_bytes(core))
    }

    /// Removes replaced snapshots that are in the way of the next. Returns `false` if it must wait.
    pub(super) async fn make_room(&self, core: &Core, space: &Space) -> bool {
        let is_pinned = || core.snapshots.replaced_bytes() > 0;
        if self.log_max.load(Ordering::Relaxed) > 0
            && is_pinned()
            && let Some(free) = free_bytes(core).await
            && free < needed_bytes(core)
        {
            // This releases the snapshots that are kept for readers.
            retain(core, space).await;
            let limits = space.limits(core, core.snapshots.current().as_ref());
            let can_wait = core.log.bytes() <= limits.bytes(NEEDED)
                && free >= margin(core, limits)
                && !core.compaction.room.is_holding(core)
                && core.damage().is_none();
            if can_wait && is_pinned() {
                return false;
            }
            core.snapshots.recall_replaced();
            let end = Instant::now() + RECALL_TIME;
            while is_pinned() && Instant::now() < end && pause(core).await {}
        }
        core.snapshots.clean().await;
        true
    }

    /// Gives up everything that is kept for others, if the pressure is critical.
    pub(super) async fn relieve(&self, core: &Core, space: &Space) {
        if !self.is_critical(core).await {
            return;
        }
        core.snapshots.recall_replaced();
        core.snapshots.clean().await;
        let limit = |it| compaction_limit(core, &it, space.limits(core, Some(&it)));
        let upto = core.snapshots.current().and_then(limit);
        if let Some(upto) = upto.filter(|it| Some(*it) > core.log.purged().map(|id| id.index)) {
            core.log.interrupt();
            // This fails only if the group has stopped.
            let _ = purge(core, upto).await;
        }
    }

    /// Runs `write`, and keeps relieving the pressure meanwhile.
    pub(super) async fn relieve_during<T>(
        &self,
        core: &Core,
        space: &Space,
        write: impl Future<Output = T>,
    ) -> T {
        let mut write = std::pin::pin!(write);
        loop {
            match tokio::time::timeout(LOG_CHECK_INTERVAL, &mut write).await {
                Ok(done) => return done,
                Err(_) => self.relieve(core, space).await,
            }
        }
    }
}

/// Holds a leader's proposals back while a disk is short of space and a snapshot can end that.
#[derive(Default)]
pub struct Throttle {
    unchecked_bytes: u64,
    /// The number of proposals that pass because the snapshot may contain their writes.
    exempt: usize,
    /// The deadline of the current shortage on this node, and the number of failed snapshots before
    /// it.
    shortage: Option<(Instant, u64)>,
    /// The same for the witnesses.
    witness_shortage: Option<(Instant, u64)>,
    witnesses: WitnessRoom,
}

impl Throttle {
    /// Waits until a proposal of `bytes` may be logged. `queued` counts the proposals behind it.
    pub async fn admit(
        &mut self,
        core: &Arc<Core>,
        fence: &Fence,
        bytes: u64,
        queued: impl Fn() -> usize,
    ) {
        self.unchecked_bytes += bytes;
        if self.exempt > 0 {
            self.exempt -= 1;
            return;
        }
        if self.unchecked_bytes < core.config.segment_bytes / CHECKS_PER_SEGMENT {
            return;
        }
        self.witnesses
            .on_logged(std::mem::take(&mut self.unchecked_bytes));
        let pressure = &core.compaction.pressure;
        let (mut seen, mut since, mut is_holding) = (None, Instant::now(), false);
        loop {
            let is_own = pressure.is_critical(core).await;
            let is_remote = self.witnesses.is_exhausted(core, is_holding).await;
            self.shortage.take_if(|_| !is_own);
            self.witness_shortage.take_if(|_| !is_remote);
            let shortage = match (is_own, is_remote) {
                (true, _) => &mut self.shortage,
                (false, true) => &mut self.witness_shortage,
                (false, false) => return,
            };
            let written = core.compaction.room.written_bytes(core).await;
            let (now, failures) = (
                Instant::now(),
                core.compaction.failures.load(Ordering::Relaxed),
            );
            let (end, failed) = shortage.get_or_insert_with(|| (deadline(core), failures));
            if written != seen {
                (seen, since) = (written, now);
            } else if written.is_some() && now >= since + STALL {
                self.exempt = queued();
                return;
            } else if written.is_none() && !is_own && pressure.is_sending.load(Ordering::Relaxed) {
                since = now;
            } else if now >= since + IDLE_MAX {
                *end = now;
            }
            let can_help = now < *end && failures == *failed && !pressure.lacks_room();
            // A successor must get the remaining proposals.
            let is_leaving = SharedState::lock(&core.shared).leaving.is_some();
            if !can_help || is_leaving || fence.is_broken() || !pause(core).await {
                return;
            }
            is_holding = true;
        }
    }
}
