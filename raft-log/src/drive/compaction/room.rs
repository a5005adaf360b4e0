//! Keeps the room for a data node's next snapshot while the node catches up.
//!
//! The disk may hold only two snapshots and a short log. Once the log has taken the room of the
//! second, it can never be compacted. So if space is short, entries that are already committed wait
//! for a snapshot, and the node does not write one snapshot while it receives another.
//!
//! A snapshot may in turn depend on what the leader sends, so waits for it have a deadline.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::limits::{NEEDED, Space};
use crate::group::Core;
use crate::rt::lock;
use crate::types::Role;

/// A snapshot is awaited for this long, plus the time to write it at the rate below.
const WAIT_BASE: Duration = Duration::from_secs(30);
const SLOW_BYTES_PER_SECOND: u64 = 8 << 20;
const POLL: Duration = Duration::from_millis(50);
/// Space for the entries between two checks, for preallocation and for small files.
pub(super) const MARGIN_SEGMENTS: u64 = 4;

#[derive(Default)]
pub struct Room {
    /// The file and the deadline of the snapshot that is being written.
    writing: Mutex<Option<(PathBuf, Instant)>>,
    /// The last indexes of the snapshots that have a [`Reservation`].
    incoming: Mutex<Vec<u64>>,
    /// Shared by all append streams, because the leader replaces one that is silent.
    hold: Mutex<Option<Hold>>,
}

/// A wait for the successor of the snapshot at `covered`.
struct Hold {
    covered: u64,
    failures: u64,
    deadline: Instant,
}

impl Hold {
    fn is_pending(&self, core: &Core) -> bool {
        self.covered == core.snapshots.current().map_or(0, |it| it.index())
            && self.failures == core.compaction.failures.load(Ordering::Relaxed)
            && Instant::now() < self.deadline
    }
}

/// Postpones this node's own snapshots in favor of one that it receives.
pub struct Reservation<'a>(&'a Room, u64);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut incoming = lock(&self.0.incoming);
        if let Some(at) = incoming.iter().position(|it| *it == self.1) {
            incoming.swap_remove(at);
        }
    }
}

/// Returns the space that the next snapshot may need. Every entry may add to the data.
pub(super) fn needed_bytes(core: &Core) -> u64 {
    let current = core.snapshots.current();
    let (covered, bytes) = current.map_or((0, 0), |it| (it.index(), it.bytes()));
    bytes + core.log.bytes_after(covered) + MARGIN_SEGMENTS * core.config.segment_bytes
}

pub(super) fn deadline(core: &Core) -> Instant {
    Instant::now() + WAIT_BASE + Duration::from_secs(needed_bytes(core) / SLOW_BYTES_PER_SECOND)
}

fn applied(core: &Core) -> u64 {
    core.applied.last().map_or(0, |id| id.index)
}

impl Room {
    pub(super) fn set_writing(&self, core: &Core, path: Option<&Path>) {
        *lock(&self.writing) = path.map(|it| (it.to_path_buf(), deadline(core)));
    }

    /// Ignores a transfer that this node has overtaken, because its sender may be gone.
    pub(super) fn is_reserved(&self, core: &Core) -> bool {
        let applied = applied(core);
        lock(&self.incoming).iter().any(|it| *it > applied)
    }

    /// Returns whether entries are waiting for this node's next snapshot.
    pub(super) fn is_holding(&self, core: &Core) -> bool {
        lock(&self.hold)
            .as_ref()
            .is_some_and(|it| it.is_pending(core))
    }

    /// Prepares to receive a snapshot of `bytes` up to `index`. Unless there is room for both, waits
    /// for the end of this node's own snapshot.
    pub async fn reserve(&self, core: &Core, index: u64, bytes: u64) -> Option<Reservation<'_>> {
        let free = self.free_bytes(core).await?;
        if free >= needed_bytes(core).saturating_add(bytes) {
            return None;
        }
        lock(&self.incoming).push(index);
        let reservation = Reservation(self, index);
        let is_overdue = || {
            let writing = lock(&self.writing);
            writing.as_ref().is_some_and(|it| Instant::now() >= it.1)
        };
        while core.compaction.turn.is_active() && !is_overdue() && pause(core).await {}
        Some(reservation)
    }

    /// Waits until `bytes` of committed entries leave room for a snapshot, if compaction can achieve
    /// that. `unwritten` returns the size of the earlier entries that may not be on disk yet.
    pub async fn admit(&self, core: &Core, bytes: u64, unwritten: impl Fn() -> u64) {
        let mut space = Space::default();
        // Only with attachments does the target size depend on the disk.
        if core.snapshots.attachments().resident_bytes() > 0 {
            space.update(core).await;
        }
        loop {
            let unwritten = unwritten();
            let free = self.free_bytes(core).await;
            if !self.poll_hold(core, &space, free, bytes, unwritten) || !pause(core).await {
                return;
            }
        }
    }

    /// Returns whether the entries must wait, and requests the snapshot that they wait for.
    fn poll_hold(
        &self,
        core: &Core,
        space: &Space,
        free: Option<u64>,
        bytes: u64,
        unwritten: u64,
    ) -> bool {
        let current = core.snapshots.current();
        let target = space.limits(core, current.as_ref()).target;
        let (covered, file) = current.map_or((0, 0), |it| (it.index(), it.bytes()));
        let logged = core.log.bytes_after(covered);
        let added = unwritten + bytes + MARGIN_SEGMENTS * core.config.segment_bytes;
        // Entries may also enlarge the snapshot. A disk of the required size allows for that, as
        // long as the log stays within its own part.
        let is_long = core.log.bytes() + added > target.saturating_mul(NEEDED);
        let growth = if is_long {
            logged + unwritten + bytes
        } else {
            0
        };
        let tight = file..file + growth + added;
        let can_help = logged + unwritten >= target && free.is_some_and(|it| tight.contains(&it));
        let mut hold = lock(&self.hold);
        hold.take_if(|it| !can_help || it.covered != covered);
        if !can_help {
            return false;
        }
        let failures = core.compaction.failures.load(Ordering::Relaxed);
        let hold = hold.get_or_insert_with(|| Hold {
            covered,
            failures,
            deadline: deadline(core),
        });
        let gain = logged.saturating_sub(core.log.bytes_after(applied(core)));
        if gain >= target / 2 {
            let wanted = &core.compaction.cover_wanted;
            wanted.fetch_max(covered + 1, Ordering::Relaxed);
        }
        hold.is_pending(core)
    }

    /// Returns the free space plus the written part of this node's next snapshot. Returns `None` on
    /// a witness, and if the disk is full or its size is unknown.
    pub(super) async fn free_bytes(&self, core: &Core) -> Option<u64> {
        if core.config.role == Role::Witness {
            return None;
        }
        let written = self.written_bytes(core).await;
        let free = core.log.free_bytes().await;
        (free > 0).then_some(free.saturating_add(written.unwrap_or(0)))
    }

    /// Returns the size of the snapshot that is being written, if there is one.
    pub(super) async fn written_bytes(&self, core: &Core) -> Option<u64> {
        let (path, _) = lock(&self.writing).clone()?;
        let file = core.snapshots.disk().stat(&path).await.ok().flatten();
        Some(file.map_or(0, |it| it.len))
    }
}

/// Lets a snapshot advance at full speed for a moment. Returns whether the group is still running.
pub(super) async fn pause(core: &Core) -> bool {
    let _hurry = core.context.disk.pacer().hurry();
    tokio::time::sleep(POLL).await;
    !core.stopping.load(Ordering::Relaxed)
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use holdfast_ids::{MemberId, NodeId, ShardId};

    use super::*;
    use crate::types::GroupConfig;

    #[tokio::test]
    async fn the_deadline_allows_for_writing_the_snapshot_to_a_slow_disk() {
        let (shard, name, me) = (ShardId([1; 20]), NodeId([2; 20]), MemberId([3; 20]));
        let mut config = GroupConfig::new(shard, name, me, Role::Data, "/group".into());
        config.segment_bytes = 2 * SLOW_BYTES_PER_SECOND;
        let (server, group, core) = Core::start_isolated(config).await;
        let wait = WAIT_BASE + Duration::from_secs(2 * MARGIN_SEGMENTS);
        let (before, end, after) = (Instant::now(), deadline(&core), Instant::now());
        assert!((before + wait..=after + wait).contains(&end));
        group.stop().await;
        server.stop().await;
    }
}
