//! Keeps entries and snapshots that Raft no longer needs, for readers of the log.
//!
//! Retention is best effort. It has a size limit, and ends when the disk is nearly full.

use std::pin::Pin;
use std::sync::Arc;

use crate::disk::OpenMode;
use crate::group::Core;
use crate::snapshots::Stored;

/// What the application wants to keep.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Readers need the entries after this index.
    pub after: Option<u64>,
    /// The entries that an operator may want to undo, in ascending order. That takes an earlier
    /// snapshot and the log since.
    pub undoable: Vec<u64>,
}

/// Asked before the group discards anything. The argument is whether the disk is nearly full. The
/// result is `None` if the application cannot tell yet, and everything is then kept.
pub type RetentionSource =
    Arc<dyn Fn(bool) -> Pin<Box<dyn Future<Output = Option<Retention>> + Send>> + Send + Sync>;

/// Returns the snapshots from which to undo the first and the last of `undoable`, among those that
/// can be undone. All are given by index, in ascending order. The log is kept after `floor`.
fn undo_bases(snapshots: &[u64], undoable: &[u64], floor: u64) -> Vec<u64> {
    // Index 0 stands for the empty state from which the log began.
    let base = |entry: &u64| *snapshots.iter().rfind(|it| *it < entry).unwrap_or(&0);
    let mut bases = undoable.iter().map(base).filter(|base| *base >= floor);
    bases.next().into_iter().chain(bases.next_back()).collect()
}

impl Core {
    /// Updates which snapshots are kept, and returns the index after which the log must be kept.
    /// `target_bytes` is the log's target size, and `bytes_max` the most that may be retained.
    pub async fn retain(&self, target_bytes: u64, bytes_max: u64) -> Option<u64> {
        let source = self.retention_source.as_ref()?;
        let is_tight = self.is_disk_tight().await;
        let wanted = source(is_tight).await;
        if is_tight {
            self.snapshots.keep(&[]).await;
            return None;
        }
        let limit = self.log.purge_point_retaining(u64::MAX, bytes_max);
        let floor = limit.max(self.log.purged().map(|id| id.index)).unwrap_or(0);
        let Some(wanted) = wanted else {
            return Some(floor);
        };
        let snapshots: Vec<u64> = self.snapshots.all().iter().map(Stored::index).collect();
        let mut bases = undo_bases(&snapshots, &wanted.undoable, floor);
        if !bases.is_empty() && self.is_garbage_in_the_way().await {
            bases.clear();
        }
        self.snapshots.keep(&bases).await;
        // A reader may be in the middle of a write that spans entries, so keep some before it.
        let margin = self.config.log_bytes_keep.min(target_bytes / 2);
        let before = |index| self.log.purge_point_retaining(index, margin).unwrap_or(0);
        let read = wanted.after.map(|index| before(index).max(floor));
        bases.into_iter().chain(read).min()
    }

    /// Returns whether new attachments need the space of those that only snapshots hold.
    async fn is_garbage_in_the_way(&self) -> bool {
        let attachments = self.snapshots.attachments();
        let needed = attachments.disk_bytes() / 8 + 4 * self.config.segment_bytes;
        attachments.snapshot_only_bytes() > 0
            && matches!(attachments.room().await, Ok(Some(room)) if room < needed)
    }

    /// Returns whether the disk may lack the space for the next snapshot and segments.
    async fn is_disk_tight(&self) -> bool {
        if self.log.is_full() {
            return true;
        }
        let Some(snapshot) = self.snapshots.current().and_then(|stored| stored.file) else {
            return false;
        };
        let Ok(file) = self
            .snapshots
            .disk()
            .open(&snapshot.path, OpenMode::Read)
            .await
        else {
            return false;
        };
        // Every entry may add to the data.
        let covered = self.snapshots.current().map_or(0, |it| it.index());
        let next = snapshot.len + self.log.bytes_after(covered);
        let resident = self.snapshots.attachments().resident_bytes();
        let needed = next.max(resident) + 4 * self.config.segment_bytes;
        matches!(file.room().await, Ok(Some(room)) if room < needed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_and_last_reachable_bases_are_kept() {
        let snapshots = [10, 20, 30];
        assert_eq!(undo_bases(&snapshots, &[20], 0), [10]);
        assert_eq!(undo_bases(&snapshots, &[5, 15, 35], 0), [0, 30]);
        assert_eq!(undo_bases(&snapshots, &[5, 15, 35], 10), [10, 30]);
        assert!(undo_bases(&snapshots, &[5, 15], 11).is_empty());
    }
}
