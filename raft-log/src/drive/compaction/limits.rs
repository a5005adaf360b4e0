//! The sizes at which a data node takes snapshots and stops keeping entries.
//!
//! A disk must hold two snapshots and [`SLOW_MEMBER`] times the log's *target* size. With only that
//! space, a snapshot is due whenever the log reaches its target, so snapshots can write eight times
//! as much as the log. Further space *extends* the interval between snapshots. The other limits grow
//! by the same amount, so members and readers can lag as far as without it.

use std::sync::atomic::Ordering;

use crate::group::Core;
use crate::snapshots::Stored;

/// The target size is at least the size of the snapshot divided by this. Many entries arrive while
/// a large snapshot is written, sent and loaded. With a fixed size, members would never catch up.
const TARGET_DIVISOR: u64 = 8;
/// Given the space, snapshots write at most this many bytes per logged byte.
const AMPLIFICATION: u64 = 2;
/// Multiples of the target size up to which the log is kept: for readers, for a member that is
/// receiving a snapshot, and for a slow member that is receiving entries.
pub const RETAINED: u64 = 4;
pub const NEEDED: u64 = 5;
pub const SLOW_MEMBER: u64 = 6;

#[derive(Clone, Copy)]
pub struct Limits {
    pub target: u64,
    /// The log grows by at least this much between snapshots.
    pub extension: u64,
    /// How much the log may grow while a snapshot waits for its turn.
    pub wait: u64,
}

impl Limits {
    /// `space` is the size of the log plus the free space.
    fn new(log_bytes_max: u64, snapshot_bytes: u64, space: u64) -> Limits {
        let target = log_bytes_max.max(snapshot_bytes / TARGET_DIVISOR);
        let for_log = space.saturating_sub(snapshot_bytes);
        // Leave half to other files, and to other nodes on this disk.
        let spare = for_log.saturating_sub(target.saturating_mul(SLOW_MEMBER)) / 2;
        let extension = spare.min(snapshot_bytes / AMPLIFICATION);
        let wait = (spare - extension).clamp(target / 4, target.saturating_mul(2));
        Limits {
            target,
            extension,
            wait,
        }
    }

    /// Returns the size of the log for a multiple such as [`NEEDED`].
    pub fn bytes(self, multiple: u64) -> u64 {
        self.target
            .saturating_mul(multiple)
            .saturating_add(self.extension)
    }
}

/// The last measurement of the disk.
#[derive(Default)]
pub struct Space {
    log_bytes: u64,
    free_bytes: u64,
}

impl Space {
    /// Measures again, unless the log is idle.
    pub async fn update(&mut self, core: &Core) {
        let log_bytes = core.log.bytes();
        if log_bytes != self.log_bytes || core.log.is_full() {
            (self.log_bytes, self.free_bytes) = (log_bytes, core.log.free_bytes().await);
        }
    }

    pub fn limits(&self, core: &Core, snapshot: Option<&Stored>) -> Limits {
        let max = core.tuning.log_bytes_max.load(Ordering::Relaxed);
        let space = match self.free_bytes {
            0 => 0,
            free => free.saturating_add(self.log_bytes),
        };
        Limits::new(max, snapshot.map_or(0, Stored::bytes), space)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_space_beyond_the_required_size_extends_the_log() {
        // Two snapshots of 80 and a log of 60 are required.
        for (disk, extension) in [(100, 0), (220, 0), (240, 10), (300, 40), (9000, 40)] {
            let limits = Limits::new(1, 80, disk - 80);
            assert_eq!((limits.target, limits.extension), (10, extension));
            assert!(2 * 80 + limits.bytes(SLOW_MEMBER) <= disk.max(220));
        }
    }
}
