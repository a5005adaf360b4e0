//! The `synced` file, which records how far the log is durable and the log's state at that point.
//!
//! No later record confirms that the last batch was synced. The watermark confirms it from outside
//! the segment, so recovery detects a last batch that is damaged, zeroed or missing. It also
//! preserves the vote and the last log id when the records that hold them are damaged.
//!
//! The writer overwrites the file after each sync and before it acknowledges the batch, but syncs
//! it only after the first write, while idle and on close. The watermark is therefore never ahead
//! of the log. It is exact after a process crash, and can be stale after a power failure. It has a
//! fixed length within one sector, so no crash leaves it invalid or empty. Such a file counts as
//! damage, and leaves the end of the log unverified.
//!
//! The content is one segment head ([`format`]). Its `synced` field is the offset, and its running
//! checksum and state are those after the last record before that offset.

use std::io;
use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};

use super::format::{self, Record, Salt, SegmentHead};
use super::recover::Owner;
use super::scan::{HEAD_MAX, read_head};
use crate::disk::{self, Disk, DiskFile, OpenMode};
use crate::error::StartError;

const FILE: &str = "synced";

#[derive(Clone, Debug)]
pub struct Watermark {
    pub head: SegmentHead,
    /// The end of the durable records in segment `head.number`.
    pub offset: u64,
}

fn path(dir: &Path) -> PathBuf {
    dir.join(FILE)
}

impl Watermark {
    /// Reads the watermark. Returns `None` if the file is missing, invalid, or belongs to another
    /// log.
    pub async fn read(disk: &dyn Disk, owner: &Owner) -> io::Result<Option<Watermark>> {
        let path = path(&owner.dir);
        if disk.stat(&path).await?.is_none() {
            return Ok(None);
        }
        let head = read_head(disk, &path).await?;
        let watermark = head.map(|(head, offset)| Watermark { head, offset });
        let is_ours = |it: &Watermark| (it.head.shard, it.head.node) == (owner.shard, owner.node);
        Ok(watermark.filter(is_ours))
    }

    /// Checks that the file is missing, empty or valid.
    ///
    /// # Errors
    /// Returns [`StartError::Corrupt`] if the content is invalid. Also fails on a disk error.
    pub async fn verify(disk: &dyn Disk, dir: &Path) -> Result<(), StartError> {
        let file = path(dir);
        let has_content = disk.stat(&file).await?.is_some_and(|it| it.len > 0);
        if !has_content || read_head(disk, &file).await?.is_some() {
            return Ok(());
        }
        Err(StartError::Corrupt {
            file,
            offset: 0,
            what: "the end of the log cannot be verified".into(),
        })
    }

    /// Returns whether the file is known not to exist.
    pub async fn is_missing(disk: &dyn Disk, dir: &Path) -> bool {
        matches!(disk.stat(&path(dir)).await, Ok(None))
    }

    /// Returns whether the file is missing or empty.
    pub async fn is_blank(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
        Ok(disk.stat(&path(dir)).await?.is_none_or(|it| it.len == 0))
    }

    /// Removes the file durably. Must precede any change that shortens the log.
    pub async fn remove(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        disk::remove_if_present(disk, &path(dir)).await?;
        disk.sync_dir(dir).await
    }

    fn encode(self) -> Bytes {
        let mut buf = BytesMut::with_capacity(HEAD_MAX);
        let record = Record::Segment(self.head);
        format::encode(&mut buf, &record, self.offset, 0, Salt::NONE);
        buf.resize(HEAD_MAX, 0);
        buf.freeze()
    }
}

/// Writes the watermark file.
#[derive(Default)]
pub struct WatermarkFile {
    file: Option<Box<dyn DiskFile>>,
    /// Whether a power failure would leave a valid watermark.
    is_durable: bool,
}

impl WatermarkFile {
    /// Like [`WatermarkFile::overwrite`], but tolerates a full disk, and a missing file that cannot
    /// be created. The file is then left empty or missing, so the end of the log is unverified.
    /// A failed write is also harmless if the file already holds `watermark`.
    ///
    /// # Errors
    /// The file may hold an older watermark. Nothing after that may be acknowledged, because
    /// recovery could mistake its loss for a torn write.
    pub async fn write(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        watermark: Watermark,
    ) -> io::Result<()> {
        let end = (watermark.head.number, watermark.offset);
        let Err(error) = self.overwrite(disk, dir, watermark).await else {
            return Ok(());
        };
        tracing::debug!("failed to write the log's watermark: {error}");
        let Some(file) = &self.file else {
            let is_blank = Watermark::is_blank(disk, dir).await.unwrap_or(false);
            return if is_blank { Ok(()) } else { Err(error) };
        };
        let is_full = disk::is_full(&error);
        let is_partial = match read_head(disk, &path(dir)).await {
            Ok(Some((head, offset))) if (head.number, offset) == end => return Ok(()),
            stored => matches!(stored, Ok(None)),
        };
        // A partial write would look like a damaged log.
        if is_full || is_partial {
            self.is_durable = false;
            file.set_len(0).await?;
        }
        if is_full { Ok(()) } else { Err(error) }
    }

    /// Creates the file if necessary, and stores `watermark` in it.
    pub async fn overwrite(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        watermark: Watermark,
    ) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(disk.open(&path(dir), OpenMode::Create).await?),
        };
        file.write_at(0, watermark.encode()).await?;
        if !self.is_durable {
            self.is_durable = file.sync().await.is_ok() && disk.sync_dir(dir).await.is_ok();
        }
        Ok(())
    }

    pub async fn sync(&self) -> io::Result<()> {
        match &self.file {
            Some(file) => file.sync().await,
            None => Ok(()),
        }
    }
}
