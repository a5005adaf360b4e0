//! A sparse index from log entries to their location on disk. Its size is bounded by the log's size
//! in bytes, not by the number of entries.

use std::collections::{BTreeSet, VecDeque};

/// Maximum size in bytes of a run, a group of consecutive log entries that share one index record.
/// A run with a single entry may be larger.
pub const RUN_BYTES: u64 = 64 * 1024;

/// Consecutive entries in one segment, possibly interleaved with other records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// Index of the first entry.
    pub first: u64,
    /// Index of the last entry.
    pub last: u64,
    /// Number of the segment.
    pub segment: u64,
    /// Offset of the first entry's record.
    pub start: u64,
    /// Offset just past the last entry's record. After a truncation, it may include truncated
    /// entries.
    pub end: u64,
    /// Whether the run must not be extended.
    closed: bool,
    /// The total size of the earlier runs, including purged ones.
    before: u64,
}

impl Run {
    fn total(&self) -> u64 {
        self.before + (self.end - self.start)
    }
}

/// The runs of the log, which cover a contiguous range of entry indexes.
#[derive(Debug, Default)]
pub struct Index {
    runs: VecDeque<Run>,
    /// The indexes at which recovery saw a membership entry. Some of these entries may have been
    /// purged or replaced since.
    pub recovered_memberships: BTreeSet<u64>,
}

impl Index {
    /// Records an entry written at `start..end` of `segment`. `index` must directly follow the last
    /// entry's index.
    pub fn push(&mut self, index: u64, segment: u64, start: u64, end: u64) {
        if let Some(run) = self.runs.back_mut() {
            debug_assert_eq!(run.last + 1, index);
            if !run.closed && run.segment == segment && end - run.start <= RUN_BYTES {
                run.last = index;
                run.end = end;
                return;
            }
        }
        self.runs.push_back(Run {
            first: index,
            last: index,
            segment,
            start,
            end,
            closed: false,
            before: self.runs.back().map_or(0, Run::total),
        });
    }

    /// Removes the entries from `index` on. Closes the last run, because the records of the removed
    /// entries lie between it and the next write.
    pub fn truncate_from(&mut self, index: u64) {
        while self.runs.back().is_some_and(|run| run.first >= index) {
            self.runs.pop_back();
        }
        if let Some(run) = self.runs.back_mut() {
            run.last = run.last.min(index.saturating_sub(1));
            run.closed = true;
        }
    }

    /// Removes the runs that end at or before `index`.
    pub fn purge_upto(&mut self, index: u64) {
        while self.runs.front().is_some_and(|run| run.last <= index) {
            self.runs.pop_front();
        }
    }

    pub fn clear(&mut self) {
        self.runs.clear();
    }

    /// Returns the run that contains the entry at `index`.
    pub fn find(&self, index: u64) -> Option<Run> {
        let at = self.runs.partition_point(|run| run.last < index);
        self.runs.get(at).filter(|run| run.first <= index).copied()
    }

    /// Returns the index of the first entry on disk.
    pub fn first(&self) -> Option<u64> {
        self.runs.front().map(|run| run.first)
    }

    /// Returns the number of the segment that contains the first entry.
    pub fn first_segment(&self) -> Option<u64> {
        self.runs.front().map(|run| run.segment)
    }

    /// Returns the index of the last entry in `segment` or an earlier segment.
    pub fn last_up_to_segment(&self, segment: u64) -> Option<u64> {
        let count = self.runs.partition_point(|run| run.segment <= segment);
        self.runs.get(count.checked_sub(1)?).map(|run| run.last)
    }

    /// Returns the index up to which to purge so that about `bytes` of the entries up to `upto`
    /// remain. Returns `None` if those entries are no larger than `bytes`.
    pub fn purge_point_retaining(&self, upto: u64, bytes: u64) -> Option<u64> {
        let count = self.runs.partition_point(|run| run.first <= upto);
        let excess = self
            .runs
            .get(count.checked_sub(1)?)?
            .total()
            .checked_sub(bytes)?;
        let purged = self.runs.partition_point(|run| run.before < excess);
        Some(self.runs.get(purged.checked_sub(1)?)?.last.min(upto))
    }

    /// Returns the approximate size of the entries after `index`.
    pub fn bytes_after(&self, index: u64) -> u64 {
        let first = self.runs.partition_point(|run| run.last <= index);
        let ends = self.runs.get(first).zip(self.runs.back());
        ends.map_or(0, |(first, last)| last.total() - first.before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_split_and_survive_truncation() {
        let mut index = Index::default();
        for i in 0..10 {
            index.push(i, 0, i * 100, i * 100 + 100);
        }
        assert_eq!(index.find(9).unwrap().first, 0);
        index.truncate_from(7);
        assert_eq!(index.find(7), None);
        assert_eq!(index.find(6).unwrap().last, 6);
        index.push(7, 0, 1100, 1200);
        let run = index.find(7).unwrap();
        assert_eq!(
            (run.first, run.start),
            (7, 1100),
            "the stale records are not crossed"
        );
        index.truncate_from(7);
        index.push(7, 0, 1300, 1400);
        assert_eq!(
            index.find(7).unwrap().start,
            1300,
            "nor when a whole run went"
        );
        assert_eq!(index.find(6).unwrap().last, 6);
        index.push(8, 0, 1400, 1400 + RUN_BYTES);
        assert_eq!(index.find(8).unwrap().first, 8);
        index.push(9, 1, 64, 128);
        assert_eq!(index.find(9).unwrap().segment, 1);
        index.purge_upto(7);
        assert_eq!(index.first(), Some(8));
        index.truncate_from(8);
        assert_eq!(index.first(), None);
    }

    /// The purge point must retain the last entries, so that a briefly absent member can catch up
    /// without a snapshot.
    #[test]
    fn the_last_entries_are_kept() {
        let mut index = Index::default();
        (0..10).for_each(|i| index.push(i, i, 0, 1000));
        assert_eq!(index.purge_point_retaining(9, 0), Some(9));
        assert_eq!(index.purge_point_retaining(9, 2500), Some(7));
        assert_eq!(index.purge_point_retaining(5, 2500), Some(3));
        assert_eq!(index.purge_point_retaining(9, 10_000), None);
        index.purge_upto(2);
        assert_eq!(index.purge_point_retaining(9, 7000), None);
        assert_eq!([0, 5, 9].map(|it| index.bytes_after(it)), [7000, 4000, 0]);
    }
}
