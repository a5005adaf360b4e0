//! Salvages a damaged log by reducing it to the valid records before the damage, or to an empty
//! log.
//!
//! The result is an earlier state of the log, so the leader refills it like any other follower's
//! log. [`crate::repair`] prevents the member from voting based on that state.

use std::io;
use std::path::Path;

use bytes::BytesMut;

use super::format::{self, Record, Salt, SegmentHead, State};
use super::identity::{self, Identity};
use super::recover::{self, Owner, Segment, segment_path};
use super::replay::{Replay, Tail};
use super::scan::{read_head, read_run};
use super::watermark::Watermark;
use crate::disk::{self, Disk, DiskLock, OpenMode};
use crate::error::StartError;
use crate::raft::LogId;

/// File extension for the data that was removed from a damaged log.
const QUARANTINED: &str = "quarantined";
/// Number of bytes copied at a time. A chunk with an unreadable sector is replaced by zeros.
const CHUNK: usize = 64 << 10;
/// Minimum size of a record in bytes.
const RECORD_MIN: u64 = 40;

/// A log that failed to open. Holds the log's lock.
pub struct DamagedLog<'a> {
    disk: &'a dyn Disk,
    owner: &'a Owner,
    identity: Identity,
    numbers: Vec<u64>,
    _lock: Box<dyn DiskLock>,
}

/// Maps a `Corrupt` error to `Ok(None)`.
fn unless_corrupt<T>(result: Result<T, StartError>) -> Result<Option<T>, StartError> {
    match result {
        Err(StartError::Corrupt { .. }) => Ok(None),
        result => result.map(Some),
    }
}

impl<'a> DamagedLog<'a> {
    /// Locks the log and lists its segments.
    ///
    /// # Errors
    /// Fails if the log is in use or its identity file is lost.
    pub async fn open(disk: &'a dyn Disk, owner: &'a Owner) -> Result<Self, StartError> {
        let lock = recover::lock(disk, &owner.dir).await?;
        Ok(DamagedLog {
            disk,
            owner,
            identity: identity::expect(disk, &owner.dir).await?,
            numbers: recover::segment_numbers(disk, &owner.dir).await?,
            _lock: lock,
        })
    }

    /// Returns the state after the log's last record, or `None` if the damage makes it impossible
    /// to determine.
    pub async fn final_state(&self) -> Result<Option<State>, StartError> {
        if unless_corrupt(Watermark::verify(self.disk, &self.owner.dir).await)?.is_none() {
            return Ok(None);
        }
        let watermark = Watermark::read(self.disk, self.owner).await?;
        let from_head = Replay::new(self.owner, &self.identity, watermark.clone());
        if let Some(state) = self.replay_from(from_head, self.identity.segment).await? {
            return Ok(Some(state));
        }
        match watermark {
            Some(watermark) if self.reaches(&watermark).await => {
                let number = watermark.head.number;
                let resumed = Replay::resuming(self.owner, &self.identity, watermark);
                self.replay_from(resumed, number).await
            }
            _ => Ok(None),
        }
    }

    /// Returns whether the newest segment ends with a complete record.
    pub async fn ends_cleanly(&self) -> Result<bool, StartError> {
        let mut log = Replay::new(self.owner, &self.identity, None);
        let newest = &self.numbers[self.numbers.len().saturating_sub(1)..];
        let tail = unless_corrupt(log.read(self.disk, newest).await)?;
        Ok(matches!(tail, Some(Tail::Records { torn: None, .. })))
    }

    async fn replay_from(
        &self,
        mut log: Replay<'_>,
        first: u64,
    ) -> Result<Option<State>, StartError> {
        let numbers = &self.numbers[self.numbers.partition_point(|it| *it < first)..];
        if numbers.first() != Some(&first) || numbers.last() < Some(&self.identity.segment) {
            return Ok(None);
        }
        let tail = unless_corrupt(log.read(self.disk, numbers).await)?;
        Ok(tail.map(|_| log.state))
    }

    /// Returns whether the segment still has data up to `watermark`, the last position recorded as
    /// synced. If not, the end of the file has been lost. The watermark may lag behind the log, so
    /// it is then unknown how many records are gone.
    async fn reaches(&self, watermark: &Watermark) -> bool {
        let path = segment_path(&self.owner.dir, watermark.head.number);
        let Ok(file) = self.disk.open(&path, OpenMode::Read).await else {
            return false;
        };
        let len = RECORD_MIN as usize;
        let last = file.read_at(watermark.offset.saturating_sub(RECORD_MIN), len);
        let has_data = |last: Vec<u8>| last.len() == len && last.iter().any(|byte| *byte != 0);
        last.await.is_ok_and(has_data)
    }

    /// Returns whether the damage is confined to entries that the snapshot ending at `covered`
    /// replaces. If so, [`DamagedLog::truncate`] loses neither the vote nor any later entry.
    pub async fn is_intact_after(&self, covered: Option<LogId>) -> Result<bool, StartError> {
        let watermark = Watermark::read(self.disk, self.owner).await?;
        let mut log = Replay::new(self.owner, &self.identity, watermark);
        let needed = self.needed_segments(covered).await?;
        let is_valid = unless_corrupt(log.read(self.disk, needed).await)?.is_some();
        let has_newest = needed.last() >= Some(&self.identity.segment);
        Ok(is_valid && has_newest && continues(&log, covered).await)
    }

    /// Returns the segments starting with the one that contains entry `covered`. Damage in earlier
    /// segments is harmless.
    async fn needed_segments(&self, covered: Option<LogId>) -> io::Result<&[u64]> {
        let end = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
        for (at, number) in self.numbers.iter().enumerate().rev() {
            let head = read_head(self.disk, &segment_path(&self.owner.dir, *number)).await?;
            if head.is_some_and(|(head, _)| end(head.state.last) < end(covered)) {
                return Ok(&self.numbers[at..]);
            }
        }
        Ok(&self.numbers)
    }

    /// Repairs the log so that it can be opened. Keeps the valid records before the damage if they
    /// connect to the snapshot that ends at `covered`. Otherwise starts an empty log after that
    /// snapshot. The discarded data is preserved in `.quarantined` files.
    ///
    /// If a crash interrupts this, the log either opens with an earlier state or is repaired again.
    pub async fn truncate(mut self, covered: Option<LogId>) -> Result<(), StartError> {
        let (disk, dir) = (self.disk, &self.owner.dir);
        let mut log = Replay::new(self.owner, &self.identity, None);
        unless_corrupt(log.read(disk, self.needed_segments(covered).await?).await)?;
        if !continues(&log, covered).await {
            log.segments.clear();
        }
        let kept = log.segments.last_key_value();
        Watermark::remove(disk, dir).await?;
        if let Some((number, _)) = kept {
            self.identity.segment = *number;
            recover::write_identity(disk, dir, &self.identity).await?;
        }
        for number in self.numbers.iter().rev() {
            if !log.segments.contains_key(number) {
                quarantine(disk, &segment_path(dir, *number)).await?;
            }
        }
        disk.sync_dir(dir).await?;
        let Some((_, segment)) = kept else {
            return Ok(self.start_after(covered).await?);
        };
        if let Err(error) = quarantine_tail(disk, segment).await {
            tracing::warn!("Failed to preserve the damaged end of the log: {error}");
        }
        segment.file.set_len(segment.len).await?;
        segment.file.sync().await?;
        // The record that marked the log as compacted up to the snapshot may have been lost. Write
        // it again, or the removed segments would count as missing.
        if let Some(covered) = covered.filter(|it| Some(*it) > log.state.purged) {
            let (mut buf, record) = (BytesMut::new(), Record::Purge(covered));
            format::encode(&mut buf, &record, segment.len, log.running, segment.salt);
            segment.file.write_at(segment.len, buf.freeze()).await?;
            segment.file.sync().await?;
        }
        Ok(())
    }

    async fn start_after(mut self, covered: Option<LogId>) -> io::Result<()> {
        let newest = self.numbers.last().copied().unwrap_or(0);
        self.identity.segment = newest.max(self.identity.segment) + 1;
        let head = SegmentHead {
            shard: self.owner.shard,
            node: self.owner.node,
            number: self.identity.segment,
            running: 0,
            state: State {
                purged: covered,
                last: covered,
                ..State::default()
            },
            salt: Salt::NONE,
        };
        recover::create_segment(self.disk, &self.owner.dir, &head).await?;
        recover::write_identity(self.disk, &self.owner.dir, &self.identity).await
    }
}

/// Returns whether the log's valid records connect without a gap to the snapshot that ends at entry
/// `covered`.
async fn continues(log: &Replay<'_>, covered: Option<LogId>) -> bool {
    let Some(covered) = covered.filter(|it| Some(*it) > log.state.purged) else {
        return covered == log.state.purged && log.check_complete().is_ok();
    };
    let run = log.index.find(covered.index);
    let Some((run, segment)) = run.and_then(|run| Some((run, log.segments.get(&run.segment)?)))
    else {
        return false;
    };
    let (file, index, mut entries) = (&*segment.file, covered.index, Vec::new());
    let read = read_run(file, segment.salt, run, index, index, &mut entries).await;
    read.is_ok() && entries.first().is_some_and(|entry| entry.id == covered)
}

/// Renames a file so that everything except [`remove_quarantined`] ignores it.
pub async fn quarantine(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    disk.rename(path, &path.with_added_extension(QUARANTINED))
        .await
}

/// Copies the bytes after a segment's valid records to a quarantine file, whose name includes their
/// start offset.
async fn quarantine_tail(disk: &dyn Disk, segment: &Segment) -> io::Result<()> {
    let suffix = format!("{}.{QUARANTINED}", segment.len);
    let path = segment.path.with_added_extension(suffix);
    let copied = async {
        let copy = disk.open(&path, OpenMode::Truncate).await?;
        let (mut done, end) = (0, segment.file.len().await?);
        while segment.len + done < end {
            let data = match segment.file.read_at(segment.len + done, CHUNK).await {
                Err(error) if disk::is_unreadable(&error) => vec![0; CHUNK],
                data => data?,
            };
            copy.write_at(done, data.into()).await?;
            done += CHUNK as u64;
        }
        copy.sync().await
    };
    let copied = copied.await;
    if copied.is_err() {
        disk::remove_if_present(disk, &path).await?;
    }
    copied
}

/// Durably removes the quarantined files in `dir`. Nothing would remove one that a crash brings back
/// after the repair has ended.
pub async fn remove_quarantined(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    for entry in disk.list(dir).await? {
        let path = dir.join(entry.name);
        if is_quarantined(&path) {
            disk.remove(&path).await?;
        }
    }
    disk.sync_dir(dir).await
}

pub fn is_quarantined(path: &Path) -> bool {
    path.extension().is_some_and(|it| it == QUARANTINED)
}
