//! The sizes at which a data node takes snapshots and stops keeping entries.
//!
//! A disk must hold two snapshots and [`SLOW_MEMBER`] times the log's *target* size. With only that
//! space, a snapshot is due whenever the log reaches its target, so snapshots can write eight times
//! as much as the log. Further space *extends* the interval between snapshots. The other limits grow
//! by the same amount, so members and readers can lag as far as without it.
//!
//! A snapshot does not write its attachments, but a member that falls behind must receive them.
//! So the interval follows the snapshot's own file, and the other limits follow its total size.

use std::sync::atomic::Ordering;

use crate::group::Core;
use crate::snapshots::Stored;
use crate::types::LOG_BYTES_DEFAULT;

/// The target size is at least the size of the snapshot divided by this. Many entries arrive while
/// a large snapshot is written, sent and loaded. With a fixed size, members would never catch up.
const TARGET_DIVISOR: u64 = 8;
/// Given the space, snapshots write at most this many bytes per logged byte.
const AMPLIFICATION: u64 = 2;
/// The interval need not exceed this multiple of the snapshot's own file.
const INTERVAL_FILES: u64 = 4;
/// A node may count on its files plus the free space, divided by this, whatever else the disk holds.
const SHARE_DIVISOR_MAX: u64 = 16;
/// Multiples of the target size up to which the log is kept: for readers, for a member that is
/// receiving a snapshot, and for a slow member that is receiving entries.
const RETAINED: u64 = 4;
pub const NEEDED: u64 = 5;
pub const SLOW_MEMBER: u64 = 6;
/// The same for an absent member, if the snapshot has attachments.
pub const ABSENT: u64 = 2;
/// A [`short_interval`] is at least this size, and the attachments' size divided by the divisor.
pub const SHORT_INTERVAL_MIN: u64 = 128 << 20;
const SHORT_INTERVAL_DIVISOR: u64 = 16;
/// Attachments may fill the disk, so the log must then fit into the available space divided by this.
const LOG_SHARE_DIVISOR: u64 = 4;
/// That does not lower the target below this many segments, because only whole ones are removed.
const TARGET_SEGMENTS_MIN: u64 = 2;
/// Attachments leave this many further segments for the log's growth during a snapshot.
const GROWTH_SEGMENTS: u64 = 2;

/// Returns whether a member runs an earlier release, or may return with one. It may accept more
/// entries than its disk can compact, so no member uses spare space for a longer log.
pub fn may_have_older_member(core: &Core) -> bool {
    core.tuning.is_reversible.load(Ordering::Relaxed)
        || core.known_level().is_some_and(|it| it < core.config.level)
}

/// Returns the growth of the log after which a snapshot with attachments is replaced, if that is
/// less than the default size, which would take much of a small shard's disk. Any other configured
/// size applies as it is. The limits for members that lag do not change.
pub fn short_interval(core: &Core, stored: &Stored) -> Option<u64> {
    let max = core.tuning.log_bytes_max.load(Ordering::Relaxed);
    short_interval_of(max, stored.bytes(), stored.attached_bytes())
}

fn short_interval_of(max: u64, file: u64, attached: u64) -> Option<u64> {
    let min = SHORT_INTERVAL_MIN.max(attached / SHORT_INTERVAL_DIVISOR);
    let interval = min.max(file * INTERVAL_FILES);
    (attached > 0 && max == LOG_BYTES_DEFAULT && interval < max).then_some(interval)
}

#[derive(Clone, Copy)]
pub struct Limits {
    pub target: u64,
    /// The log grows by at least this much between snapshots.
    pub extension: u64,
    /// How much the log may grow while a snapshot waits for its turn.
    pub wait: u64,
    /// What the attachments add to each multiple of the target size.
    lag: u64,
    /// The part of `wait` for which there is spare space.
    spare_wait: u64,
}

impl Limits {
    /// `space` is this node's share of the disk, less its attachments.
    fn new(log_bytes_max: u64, snapshot_bytes: u64, attached_bytes: u64, space: u64) -> Limits {
        let target = log_bytes_max.max(snapshot_bytes / TARGET_DIVISOR);
        let for_log = space.saturating_sub(snapshot_bytes.saturating_mul(2));
        // Leave half to other files.
        let spare = for_log.saturating_sub(target.saturating_mul(SLOW_MEMBER)) / 2;
        let interval = (snapshot_bytes + attached_bytes) / AMPLIFICATION;
        let extension = spare.min(interval).min(snapshot_bytes * INTERVAL_FILES);
        let lag = ((spare - extension) / SLOW_MEMBER).min(attached_bytes / TARGET_DIVISOR);
        // The spare space may not exist under a quota, so a snapshot begins within the required space.
        let wait_max = target
            .saturating_mul(4)
            .saturating_sub(extension)
            .saturating_add(target / 2);
        let wait = (spare - extension)
            .clamp(target, target.saturating_mul(2))
            .min(wait_max);
        Limits {
            target,
            extension,
            wait,
            lag,
            spare_wait: wait.min(spare - extension - lag * SLOW_MEMBER),
        }
    }

    /// Returns the size of the log for a multiple such as [`NEEDED`].
    pub fn bytes(self, multiple: u64) -> u64 {
        self.target
            .saturating_add(self.lag)
            .saturating_mul(multiple)
            .saturating_add(self.extension + self.spare_wait)
    }

    /// Returns the size up to which the log is kept for readers.
    pub fn retained(self) -> u64 {
        self.bytes(RETAINED) - self.spare_wait
    }

    /// Returns the size of the log up to which a snapshot may pause.
    pub fn paced(self) -> u64 {
        let required = self
            .target
            .saturating_add(self.lag)
            .saturating_mul(SLOW_MEMBER - 1);
        required.max(self.target.saturating_add(self.extension))
    }
}

/// Returns the size of this shard's files, and the free space or 0 if that is unknown.
pub async fn used_and_free(core: &Core) -> (u64, u64) {
    let mut space = Space::default();
    space.update(core).await;
    (space.available() - space.free_bytes, space.free_bytes)
}

/// The last measurement of the disk.
#[derive(Default)]
pub struct Space {
    log_bytes: u64,
    /// Includes old snapshots and files that are being freed, so that they do not lower the limits.
    snapshots_bytes: u64,
    attachments_bytes: u64,
    free_bytes: u64,
    used_bytes: u64,
}

impl Space {
    /// Measures again, unless the log is idle.
    pub async fn update(&mut self, core: &Core) {
        let log_bytes = core.log.bytes();
        let attachments_bytes = core.snapshots.attachments().disk_bytes();
        if log_bytes != self.log_bytes
            || attachments_bytes != self.attachments_bytes
            || core.log.is_full()
        {
            let snapshots_bytes = core.snapshots.disk_bytes().await;
            let (used_bytes, freeing_bytes) = core.log.disk_used().await;
            *self = Space {
                log_bytes,
                snapshots_bytes: snapshots_bytes
                    .map_or(self.snapshots_bytes, |it| it + freeing_bytes),
                attachments_bytes,
                free_bytes: core.log.free_bytes().await,
                used_bytes,
            };
        }
    }

    /// Returns this node's share of the disk. Other files may be the snapshots of other nodes, which
    /// need reserves in the same proportion.
    fn share(&self, snapshot_bytes: u64) -> u64 {
        if self.free_bytes == 0 {
            return 0;
        }
        let own = self.log_bytes + self.snapshots_bytes + self.attachments_bytes;
        let available = self.free_bytes.saturating_add(own);
        let others = self.used_bytes.saturating_sub(own);
        let disk = u128::from(available.saturating_add(others));
        let weight = u128::from(snapshot_bytes.max(1));
        let share = disk * weight / (weight + u128::from(others));
        (share as u64).clamp(available / SHARE_DIVISOR_MAX, available)
    }

    /// Returns the size that the log could reach and still leave room to replace `snapshot`.
    pub fn for_log(&self, snapshot: &Stored) -> u64 {
        self.free_bytes
            .saturating_add(self.log_bytes)
            .saturating_sub(snapshot.bytes())
    }

    /// Returns the size of this node's files plus the free space.
    fn available(&self) -> u64 {
        let own = self.log_bytes + self.snapshots_bytes + self.attachments_bytes;
        self.free_bytes.saturating_add(own)
    }

    pub fn limits(&self, core: &Core, snapshot: Option<&Stored>) -> Limits {
        let mut max = core.tuning.log_bytes_max.load(Ordering::Relaxed);
        let resident = core.snapshots.attachments().resident_bytes();
        let is_measured = self.free_bytes > 0 || core.log.is_full();
        if resident > 0 && is_measured {
            let fitting = self.available() / LOG_SHARE_DIVISOR / SLOW_MEMBER;
            max = max.min(fitting.max(TARGET_SEGMENTS_MIN * core.config.segment_bytes));
        }
        let bytes = snapshot.map_or(0, Stored::bytes);
        let attached = snapshot.map_or(0, Stored::attached_bytes);
        let space = self
            .share(bytes + attached)
            .saturating_sub(self.attachments_bytes + 2 * resident.saturating_sub(bytes));
        let space = if may_have_older_member(core) {
            0
        } else {
            space
        };
        Limits::new(max, bytes, attached, space)
    }

    /// Returns the free space that attachments must leave, so that the log can reach its limit and
    /// then be compacted. The log and the data keep growing until the snapshot is complete.
    pub fn reserve(&self, core: &Core) -> u64 {
        let current = core.snapshots.current();
        let target = self.limits(core, current.as_ref()).target;
        let file = current.as_ref().map_or(0, Stored::bytes);
        let resident = core.snapshots.attachments().resident_bytes();
        self.reserve_for(target, core.config.segment_bytes, file, resident)
    }

    fn reserve_for(&self, target: u64, segment: u64, file: u64, resident: u64) -> u64 {
        let log = target
            .saturating_mul(SLOW_MEMBER)
            .min(self.available() / LOG_SHARE_DIVISOR)
            .max(TARGET_SEGMENTS_MIN * segment);
        // One file of the largest size must be able to replace another.
        let file_max = resident.max(file + file / 4);
        log.saturating_sub(self.log_bytes) + GROWTH_SEGMENTS * segment + 2 * file_max - file
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attachments_leave_room_for_the_log_and_two_of_the_largest_files() {
        for (file, log_bytes) in [(0, 0), (4, 30), (80, 120)] {
            let space = Space {
                log_bytes,
                snapshots_bytes: file,
                free_bytes: 480 - file - log_bytes,
                ..Space::default()
            };
            let room = space.free_bytes - space.reserve_for(20, 0, file, 100);
            assert_eq!(room, 480 - SLOW_MEMBER * 20 - 2 * 100);
        }
    }

    #[test]
    fn the_log_reserves_a_quarter_of_a_small_disk() {
        for (free_bytes, log) in [(400, 128), (600, 150), (2000, 500), (90_000, 6144)] {
            let space = Space {
                free_bytes,
                ..Space::default()
            };
            assert_eq!(space.reserve_for(1024, 64, 0, 12), log + 128 + 2 * 12);
        }
    }

    #[test]
    fn the_extension_depends_on_other_files_but_not_on_own_files() {
        for (disk, others, extension, what) in [
            (260, 0, 20, "a small disk"),
            (300, 0, 40, "a sufficient disk"),
            (4 * 220, 3 * 80, 0, "four nodes with the required space"),
            (4 * 300, 3 * 80, 40, "four nodes with spare space"),
            (90_000, 60_000, 40, "a small node on a large disk"),
        ] {
            for (snapshots_bytes, log_bytes) in [(80, 0), (80, 60), (160, 60)] {
                let used_bytes = others + snapshots_bytes + log_bytes;
                let space = Space {
                    log_bytes,
                    snapshots_bytes,
                    attachments_bytes: 0,
                    free_bytes: disk - used_bytes,
                    used_bytes,
                };
                assert_eq!(
                    Limits::new(1, 80, 0, space.share(80)).extension,
                    extension,
                    "{what}"
                );
            }
        }
    }

    #[cfg(not(madsim))]
    #[tokio::test]
    async fn spare_space_excludes_attachments_growth_and_the_share_of_other_files() {
        use crate::disk::OpenMode;
        use crate::raft::SnapshotMeta;
        use crate::types::{GroupConfig, Role};
        use holdfast_ids::{MemberId, NodeId, ShardId};

        let (shard, name, me) = (ShardId([1; 20]), NodeId([2; 20]), MemberId([3; 20]));
        let mut config = GroupConfig::new(shard, name, me, Role::Data, "/group".into());
        config.log_bytes_max = 1000;
        let (server, group, core) = Core::start_isolated(config).await;
        for (attachments_bytes, resident, spare) in
            [(0, 0, 500), (5000, 0, 500), (0, 200, 300), (5000, 200, 300)]
        {
            core.snapshots.attachments().set_resident_bytes(resident);
            let space = Space {
                attachments_bytes,
                used_bytes: attachments_bytes,
                free_bytes: SLOW_MEMBER * 1000 + 1000,
                ..Space::default()
            };
            let limits = space.limits(&core, None);
            assert_eq!(limits.spare_wait, spare, "{attachments_bytes} {resident}");
        }

        // Other files as large as the snapshot leave this node half of the disk.
        let snapshots = &core.snapshots;
        snapshots.attachments().set_resident_bytes(0);
        let path = snapshots.new_path();
        let file = snapshots.disk().open(&path, OpenMode::CreateNew).await;
        file.unwrap()
            .write_at(0, vec![0; 800].into())
            .await
            .unwrap();
        let stored = snapshots.complete(SnapshotMeta::default(), path, 0, Default::default());
        let stored = stored.await.unwrap();
        let space = Space {
            snapshots_bytes: 800,
            used_bytes: 1600,
            free_bytes: 16_000 - 1600,
            ..Space::default()
        };
        let spare = (8000 - 2 * 800 - SLOW_MEMBER * 1000) / 2;
        assert_eq!(space.limits(&core, Some(&stored)).extension, spare);
        group.stop().await;
        server.stop().await;
    }

    #[test]
    fn attachments_extend_retention_but_hardly_the_interval() {
        let ample = Limits::new(1, 80, 8000, 90_000);
        assert_eq!((ample.target, ample.extension), (10, 320));
        assert!(ample.bytes(ABSENT) >= 8080 / 4);
        assert!(2 * 80 + Limits::new(1, 80, 8000, 900).bytes(SLOW_MEMBER) <= 900);
    }

    #[test]
    fn a_small_file_with_attachments_shortens_only_the_default_interval() {
        for (max, file, attached, expected) in [
            (1024, 70, 2000, Some(280)),
            (1024, 1, 10, Some(128)),
            (1024, 1, 8000, Some(500)),
            (1024, 600, 2000, None),
            (1024, 70, 0, None),
            (4096, 70, 2000, None),
        ] {
            let interval = short_interval_of(max << 20, file << 20, attached << 20);
            assert_eq!(interval.map(|it| it >> 20), expected);
        }
    }

    #[test]
    fn only_space_beyond_the_required_size_extends_the_log() {
        // Two snapshots of 80 and a log of 60 are required.
        for (disk, extension) in [(100, 0), (220, 0), (240, 10), (300, 40), (9000, 40)] {
            let limits = Limits::new(1, 80, 0, disk);
            assert_eq!((limits.target, limits.extension), (10, extension));
            assert!((10..=45).contains(&(extension + limits.wait)));
            assert_eq!(limits.paced(), 50);
            assert_eq!(limits.retained(), 40 + extension);
            assert!(2 * 80 + limits.bytes(SLOW_MEMBER) <= disk.max(220));
        }
    }
}
