//! Writes a new attachment, or a copy of another member's.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use super::{Attachment, AttachmentMeta, Attachments, File};
use crate::app::SnapshotWriter;
use crate::disk::OpenMode;
use crate::injected_bugs::injected;

/// When dropped, schedules a file for removal unless it has been registered.
struct Unfinished {
    home: Attachments,
    id: u128,
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.home.release(self.id, 0);
    }
}

/// Writes an attachment. On a thread without a runtime, its I/O and its pauses block the thread.
pub struct AttachmentWriter {
    pub(crate) file: SnapshotWriter,
    name: Unfinished,
}

impl Attachments {
    /// Starts a file. `id` must come from [`Attachments::new_id`], and can be used only once.
    ///
    /// # Errors
    /// Fails on a disk error, or if the group has stopped.
    pub async fn create(&self, id: u128) -> io::Result<AttachmentWriter> {
        let name = self.unfinished(id);
        let file = self.open(&self.path(id), OpenMode::CreateNew).await?;
        let file = SnapshotWriter::new(&**self.disk(), file);
        Ok(AttachmentWriter { file, name })
    }

    fn unfinished(&self, id: u128) -> Unfinished {
        let home = self.clone();
        Unfinished { home, id }
    }
}

impl AttachmentWriter {
    /// See [`SnapshotWriter::set_urgent`].
    pub fn set_urgent(&mut self, is_urgent: bool) {
        self.file.set_urgent(is_urgent);
    }

    /// See [`SnapshotWriter::append`].
    ///
    /// # Errors
    /// Returns any disk error. The writer must then be dropped.
    pub async fn append(&mut self, bytes: Bytes) -> io::Result<()> {
        self.file.append(bytes).await
    }

    /// Returns the length and the CRC-32C of the bytes so far.
    pub fn written(&self) -> (u64, u32) {
        self.file.written()
    }

    /// Makes the file durable, and drops it from the page cache.
    ///
    /// # Errors
    /// Fails on a disk error, or if the group has stopped.
    pub async fn finish(self) -> io::Result<Attachment> {
        let (home, id, (len, checksum)) = (&self.name.home, self.name.id, self.written());
        self.sync().await?;
        // Only a group's files are used after a crash. The others still need the sync above, which
        // reports failed writes.
        if home.0.is_in_group {
            home.disk().sync_dir(home.dir()).await?;
        }
        home.check_open()?;
        let meta = AttachmentMeta { id, len, checksum };
        Ok(Attachment::new(File::register(home, meta)))
    }

    /// Like [`AttachmentWriter::finish`], for a copy of the attachment `meta`. A copy that differs
    /// from `meta` is marked as damaged, and replaces no existing file.
    ///
    /// # Errors
    /// Also fails if the ID belongs to a different file.
    pub async fn finish_as(self, meta: AttachmentMeta) -> io::Result<Attachment> {
        self.finish_copy(meta).await.map(Attachment::new)
    }

    pub(crate) async fn finish_copy(self, meta: AttachmentMeta) -> io::Result<Arc<File>> {
        self.sync().await?;
        let home = &self.name.home;
        let (disk, path) = (home.disk(), home.path(meta.id));
        let is_intact = self.written() == (meta.len, meta.checksum);
        let _names = home.0.names.lock().await;
        home.check_open()?;
        match home.file(meta.id) {
            Some(old) if old.meta != meta => {
                return Err(io::Error::other("two different segments have the same ID"));
            }
            Some(old) if !is_intact && disk.stat(&path).await?.is_some() => return Ok(old),
            _ => {}
        }
        let _renamed = home.unfinished(meta.id);
        disk.rename(&home.path(self.name.id), &path).await?;
        disk.sync_dir(home.dir()).await?;
        let file = File::register(home, meta);
        match is_intact {
            true => file.is_damaged.store(false, Relaxed),
            false => file.mark_damaged("its sender had no intact copy"),
        }
        Ok(file)
    }

    async fn sync(&self) -> io::Result<()> {
        if !injected("segment_not_synced") {
            self.file.sync().await?;
        }
        self.file.evict().await;
        Ok(())
    }
}
