//! The log of a node that is stopped: looked at, and written to, without openraft.

use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;

use super::format::{self, Record, State};
use super::identity::{self, Identity};
use super::recover::{self, Opened};
use super::scan::read_run;
use crate::disk::Disk;
use crate::error::StartError;
use crate::raft::{LogId, Membership};

/// Removes the directory of a log, with all that is in it. One that does not exist is no error.
///
/// A log that was not closed, since its disk hangs, goes on when the disk does. It then makes and
/// removes files by their names. These would be the next log's, if there was one in the directory.
/// So the directory stays.
///
/// # Errors
/// [`StartError::InUse`], and the disk's.
pub async fn remove_log(disk: &dyn Disk, dir: &Path) -> Result<(), StartError> {
    if disk.stat(dir).await?.is_none() {
        return Ok(());
    }
    // Held until the directory is gone. A full disk may have no room for the lock's file. Nobody
    // has it then.
    let lock = recover::lock(disk, dir).await;
    if let Err(in_use @ StartError::InUse { .. }) = lock {
        return Err(in_use);
    }
    disk.remove_dir_all(dir).await?;
    Ok(())
}

/// See the module's description. Nobody else can open the log while this is there.
pub struct Offline {
    opened: Opened,
}

impl Offline {
    /// Opens the log in `dir`, whosever it is. A torn tail is cut, as at a start.
    ///
    /// # Errors
    /// There is none, or it cannot be opened.
    pub async fn open(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Offline, StartError> {
        let owner = identity::owner_of(&**disk, dir).await?;
        let opened = recover::open(&**disk, &owner).await?;
        Ok(Offline { opened })
    }

    /// Whose log it is.
    pub fn identity(&self) -> &Identity {
        &self.opened.identity
    }

    /// What it says beside its entries.
    pub fn state(&self) -> &State {
        &self.opened.state
    }

    /// The id of its first entry.
    ///
    /// # Errors
    /// The disk's, and an entry that is damaged.
    pub async fn first(&self) -> std::io::Result<Option<LogId>> {
        match self.opened.index.first() {
            Some(first) => Ok(self.read(first, first).await?.first().map(|e| e.id)),
            None => Ok(None),
        }
    }

    /// The newest membership among its entries.
    ///
    /// # Errors
    /// The disk's, and an entry that is damaged.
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

    /// The entries `from..=to`, which are in one run. None if the first is not there.
    ///
    /// # Errors
    /// The disk's, and an entry that is damaged.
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

    /// All entries from this one on.
    ///
    /// # Errors
    /// The disk's, and an entry that is damaged.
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

    /// Writes records behind what is there, durably, and closes the log.
    ///
    /// After a crash either all of them are there or none. The first record is written last, and
    /// the log ends where no record begins. The others say that nothing behind the old end was
    /// durable when they were written. So recovery takes them for a torn tail, and cuts them off.
    ///
    /// # Errors
    /// The disk's.
    pub async fn append(self, records: &[Record]) -> std::io::Result<()> {
        let Some(segment) = self.opened.segments.values().next_back() else {
            return Err(std::io::Error::other("the log has no segment"));
        };
        let mut running = self.opened.running;
        let mut buf = BytesMut::new();
        let mut first = 0;
        for record in records {
            // Everything up to here is durable: recovery has seen to that.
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
