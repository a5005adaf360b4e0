//! Reads and modifies the log of a stopped node, without openraft.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::BytesMut;

use super::format::{self, Record, SegmentHead, State};
use super::identity::{self, Identity};
use super::recover::{self, Opened};
use super::scan::read_run;
use super::watermark::{Watermark, WatermarkFile};
use crate::disk::Disk;
use crate::error::StartError;
use crate::raft::{LogId, Membership};

/// Removes a log's directory and its contents. Succeeds if the directory does not exist.
///
/// The directory is kept if the log is still open, for example because its disk hangs. Once the
/// disk recovered, that log's writer would create and remove files by name, and corrupt any new log
/// in the same directory.
///
/// # Errors
/// Returns [`StartError::InUse`] if the log is still open, or any disk error.
pub async fn remove_log(disk: &dyn Disk, dir: &Path) -> Result<(), StartError> {
    if disk.stat(dir).await?.is_none() {
        return Ok(());
    }
    // Hold the lock until the directory is removed. Ignore errors other than `InUse`: on a full
    // disk the lock file may be impossible to create, in which case no one else holds the lock
    // either.
    let lock = recover::lock(disk, dir).await;
    if let Err(in_use @ StartError::InUse { .. }) = lock {
        return Err(in_use);
    }
    disk.remove_dir_all(dir).await?;
    Ok(())
}

/// The log of a stopped node. Holds the log's lock until dropped.
pub struct Offline {
    opened: Opened,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

impl Offline {
    /// Opens the log in `dir`, regardless of its owner. Truncates a torn tail, as normal startup
    /// does.
    ///
    /// # Errors
    /// Fails if there is no log or it cannot be opened.
    pub async fn open(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Offline, StartError> {
        let owner = identity::owner_of(&**disk, dir).await?;
        let opened = recover::open(&**disk, &owner).await?;
        let (disk, dir) = (disk.clone(), dir.to_owned());
        Ok(Offline { opened, disk, dir })
    }

    /// Returns the content of the log's identity file.
    pub fn identity(&self) -> &Identity {
        &self.opened.identity
    }

    /// Returns the log's metadata.
    pub fn state(&self) -> &State {
        &self.opened.state
    }

    /// Returns the id of the first entry.
    ///
    /// # Errors
    /// Fails on a disk error or a damaged entry.
    pub async fn first(&self) -> std::io::Result<Option<LogId>> {
        match self.opened.index.first() {
            Some(first) => Ok(self.read(first, first).await?.first().map(|e| e.id)),
            None => Ok(None),
        }
    }

    /// Returns the newest membership in the log's entries.
    ///
    /// # Errors
    /// Fails on a disk error or a damaged entry.
    pub async fn membership(&self) -> std::io::Result<Option<Membership>> {
        let Some(first) = self.opened.index.first() else {
            return Ok(None);
        };
        let mut last = self.opened.state.last.map_or(0, |id| id.index);
        loop {
            let Some(run) = self.opened.index.find(last) else {
                return Ok(None);
            };
            let from = run.first.max(first);
            let entries = self.read(from, last).await?;
            let membership = |entry: &crate::raft::Entry| {
                openraft::entry::RaftPayload::get_membership(&entry.payload)
            };
            if let Some(newest) = entries.iter().rev().find_map(membership) {
                return Ok(Some(newest));
            }
            if from == first {
                return Ok(None);
            }
            last = from - 1;
        }
    }

    /// Reads the entries `from..=to`, but may return fewer: it stops at the end of the indexed
    /// group of entries that contains `from`. Returns an empty list if that entry does not exist.
    ///
    /// # Errors
    /// Fails on a disk error or a damaged entry.
    pub async fn read(&self, from: u64, to: u64) -> std::io::Result<Vec<crate::raft::Entry>> {
        let mut entries = Vec::new();
        let Some(run) = self.opened.index.find(from) else {
            return Ok(entries);
        };
        let Some(segment) = self.opened.segments.get(&run.segment) else {
            return Ok(entries);
        };
        let (file, salt) = (segment.file.as_ref(), segment.salt);
        read_run(file, salt, run, from, to, &mut entries)
            .await
            .map_err(|what| {
                let text = format!("{}: {what}", segment.path.display());
                std::io::Error::new(std::io::ErrorKind::InvalidData, text)
            })?;
        Ok(entries)
    }

    /// Reads all entries from index `first` on.
    ///
    /// # Errors
    /// Fails on a disk error or a damaged entry.
    pub async fn read_from(&self, first: u64) -> std::io::Result<Vec<crate::raft::Entry>> {
        let last = self.opened.state.last.map_or(0, |id| id.index);
        let mut entries: Vec<crate::raft::Entry> = Vec::new();
        let mut next = first;
        while next <= last {
            let more = self.read(next, last).await?;
            let Some(newest) = more.last() else {
                break;
            };
            next = newest.id.index + 1;
            entries.extend(more);
        }
        Ok(entries)
    }

    /// Durably appends `records` and closes the log.
    ///
    /// The append is atomic across a crash, because the first record is written last. Until then,
    /// there is a gap in its place. Recovery stops at that gap and discards the later records as an
    /// incomplete write, since none of them claims that anything past the old end was synced.
    ///
    /// # Errors
    /// Returns any disk error.
    pub async fn append(self, records: &[Record]) -> std::io::Result<()> {
        let Some((number, segment)) = self.opened.segments.last_key_value() else {
            return Err(std::io::Error::other("the log has no segment"));
        };
        // Without a watermark, the next start would wait for the former members to verify the log.
        let head = SegmentHead {
            shard: self.opened.identity.shard,
            node: self.opened.identity.node,
            number: *number,
            running: self.opened.running,
            state: self.opened.state.clone(),
            salt: segment.salt,
        };
        let (mut file, offset) = (WatermarkFile::default(), segment.len);
        file.overwrite(&*self.disk, &self.dir, Watermark { head, offset })
            .await?;
        let mut running = self.opened.running;
        let mut buf = BytesMut::new();
        let mut first = 0;
        for record in records {
            // Recovery has already made everything up to `segment.len` durable.
            running = format::encode(&mut buf, record, segment.len, running, segment.salt);
            if first == 0 {
                first = buf.len();
            }
        }
        let others = buf.split_off(first);
        if !others.is_empty() {
            let behind = segment.len + first as u64;
            segment.file.write_at(behind, others.freeze()).await?;
            segment.file.sync().await?;
        }
        segment.file.write_at(segment.len, buf.freeze()).await?;
        segment.file.sync().await
    }
}
