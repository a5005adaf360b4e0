//! Verifies the checksum of a snapshot file.

use std::io;
use std::ops::Range;
use std::sync::atomic::Ordering;

use super::File;
use crate::background::on_thread;
use crate::batch_sizes::varied;
use crate::disk::{self, Disk, DiskFile, OpenMode};
use crate::error::StartError;

/// Number of bytes read at a time.
const VERIFY_CHUNK: usize = 1 << 20;

impl File {
    /// Reads the file and verifies its checksum. `proceed` is called with the length of each chunk,
    /// and may wait or stop the verification.
    ///
    /// # Errors
    /// Returns [`StartError::Corrupt`] if the file is damaged or missing. Also fails on a disk
    /// error.
    pub async fn verify<F: Future<Output = bool>>(
        &self,
        disk: &dyn Disk,
        bypass_cache: bool,
        mut proceed: impl FnMut(u64) -> F,
    ) -> Result<(), StartError> {
        let read = async {
            let file = disk.open(&self.path, OpenMode::Read).await?;
            if bypass_cache {
                file.evict(self.len).await?;
            }
            let (mut offset, mut crc) = (0, 0);
            loop {
                let data = file.read_at(offset, varied(VERIFY_CHUNK, 512)).await?;
                if data.is_empty() {
                    return Ok(offset == self.len && self.check(crc));
                }
                crc = crc32c::crc32c_append(crc, &data);
                offset += data.len() as u64;
                if !proceed(data.len() as u64).await {
                    return Ok(true);
                }
            }
        };
        self.conclude(read.await)
    }

    /// Like [`File::verify`], but as fast as possible: two threads each read half of the file.
    pub async fn verify_at_once(&self, disk: &dyn Disk) -> Result<(), StartError> {
        let read = async {
            let half = self.len / 2;
            let part = |range| async move {
                // Each half has its own descriptor, so that the kernel sees sequential reads.
                let file = disk.open(&self.path, OpenMode::Read).await?;
                on_thread("snapshot-verify", checksum(file, range)).await
            };
            let (first, second) = tokio::join!(part(0..half), part(half..u64::MAX));
            let ((first, middle), (second, end)) = (first?, second?);
            let second_len = usize::try_from(end - half).map_err(io::Error::other)?;
            let crc = crc32c::crc32c_combine(first, second, second_len);
            Ok(middle == half && end == self.len && self.check(crc))
        };
        self.conclude(read.await)
    }

    pub(crate) fn mark_damaged(&self) {
        self.damaged.store(true, Ordering::Relaxed);
    }

    /// Marks the file as damaged unless `read` found it intact or failed for another reason.
    fn conclude(&self, read: io::Result<bool>) -> Result<(), StartError> {
        let what = match read {
            Ok(true) => return Ok(()),
            Ok(false) => "checksum does not match".into(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => "the snapshot is gone".into(),
            Err(error) if disk::is_unreadable(&error) => error.to_string(),
            Err(error) => return Err(error.into()),
        };
        self.mark_damaged();
        Err(StartError::Corrupt {
            file: self.path.clone(),
            offset: 0,
            what,
        })
    }
}

/// Returns the checksum of the part of `range` that the file has, and the end of that part.
async fn checksum(file: Box<dyn DiskFile>, range: Range<u64>) -> io::Result<(u32, u64)> {
    let (mut crc, mut offset) = (0, range.start);
    while offset < range.end {
        let len = (range.end - offset).min(VERIFY_CHUNK as u64);
        let data = file.read_at(offset, len as usize).await?;
        if data.is_empty() {
            break;
        }
        crc = crc32c::crc32c_append(crc, &data);
        offset += data.len() as u64;
        tokio::task::yield_now().await;
    }
    Ok((crc, offset))
}
