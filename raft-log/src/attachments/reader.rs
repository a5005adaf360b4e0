//! Reads a whole attachment, for a transfer or the scrub.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::{Attachment, File};
use crate::batch_sizes::varied;
use crate::disk::{self, DiskFile, OpenMode};

const CHUNK_BYTES: usize = 256 << 10;
/// An unreadable chunk is read again in pieces of this size.
const PAGE_BYTES: usize = 4 << 10;

/// Yields as many bytes as were written, with zeros for those that are lost, and marks the file if
/// it is damaged. Afterwards, the file is not in the page cache.
pub struct AttachmentReader {
    file: Arc<File>,
    /// `None` if the file is lost.
    open: Option<Box<dyn DiskFile>>,
    offset: u64,
    checksum: u32,
}

impl Attachment {
    /// Opens the file for sequential reading.
    ///
    /// # Errors
    /// Fails on a disk error that does not indicate damage.
    pub async fn reader(&self) -> io::Result<AttachmentReader> {
        AttachmentReader::open(self.0.clone()).await
    }
}

impl AttachmentReader {
    pub(crate) async fn open(file: Arc<File>) -> io::Result<AttachmentReader> {
        use io::ErrorKind::{InvalidData, NotFound, PermissionDenied};
        let open = match file.home.disk().open(&file.path(), OpenMode::Read).await {
            Err(error) if matches!(error.kind(), InvalidData | NotFound | PermissionDenied) => {
                // The files of a stopped group may have been removed on purpose.
                file.home.check_open()?;
                file.mark_damaged(&error.to_string());
                None
            }
            open => Some(open?),
        };
        let reader = AttachmentReader {
            file,
            open,
            offset: 0,
            checksum: 0,
        };
        reader.evict().await;
        Ok(reader)
    }

    /// Returns the CRC-32C of the chunks so far.
    pub(crate) fn checksum(&self) -> u32 {
        self.checksum
    }

    /// Returns the next chunk, or `None` at the end.
    ///
    /// # Errors
    /// Fails on a disk error that does not indicate damage.
    pub async fn chunk(&mut self) -> io::Result<Option<Bytes>> {
        let left = self.file.meta.len - self.offset;
        if left == 0 {
            if self.checksum != self.file.meta.checksum {
                self.file
                    .mark_damaged("its checksum does not match. Check the disk");
            }
            self.evict().await;
            return Ok(None);
        }
        let len = left.min(varied(CHUNK_BYTES, 512) as u64) as usize;
        let mut data = match &self.open {
            Some(open) => read_around_damage(&**open, self.offset, len).await?,
            None => Vec::new(),
        };
        data.resize(len, 0);
        self.offset += len as u64;
        self.checksum = crc32c::crc32c_append(self.checksum, &data);
        Ok(Some(data.into()))
    }

    async fn evict(&self) {
        if let Some(open) = &self.open {
            // This is only advice to the kernel.
            let _ = open.evict(self.file.meta.len).await;
        }
    }
}

async fn read_around_damage(file: &dyn DiskFile, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    match file.read_at(offset, len).await {
        Err(error) if disk::is_unreadable(&error) => {}
        read => return read,
    }
    let mut data = Vec::with_capacity(len);
    for at in (0..len).step_by(PAGE_BYTES) {
        data.resize(at, 0);
        match file
            .read_at(offset + at as u64, PAGE_BYTES.min(len - at))
            .await
        {
            Err(error) if disk::is_unreadable(&error) => {}
            page => data.extend(page?),
        }
    }
    Ok(data)
}
