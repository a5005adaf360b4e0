//! The handles that keep an attachment on disk.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use super::{AttachmentMeta, Attachments};
use crate::disk::Disk;
use crate::injected_bugs::injected;

/// A durable file. Dropping it schedules its removal.
#[derive(Debug)]
pub(crate) struct File {
    pub meta: AttachmentMeta,
    pub(super) home: Attachments,
    pub(super) is_damaged: AtomicBool,
    /// The number of [`Attachment`]s. It only tells when a snapshot would free space.
    users: AtomicUsize,
}

impl File {
    /// Returns the file with this ID, and registers it if it is new.
    pub(super) fn register(home: &Attachments, meta: AttachmentMeta) -> Arc<File> {
        home.file(meta.id).unwrap_or_else(|| {
            let file = Arc::new(File {
                meta,
                home: home.clone(),
                is_damaged: AtomicBool::new(false),
                users: AtomicUsize::new(0),
            });
            home.0.disk_bytes.fetch_add(meta.len, Relaxed);
            home.state().files.insert(meta.id, Arc::downgrade(&file));
            file
        })
    }

    pub fn path(&self) -> PathBuf {
        self.home.path(self.meta.id)
    }

    pub fn is_used(&self) -> bool {
        self.users.load(Relaxed) > 0
    }

    pub fn is_damaged(&self) -> bool {
        self.is_damaged.load(Relaxed)
    }

    pub fn mark_damaged(&self, why: &str) {
        if !self.is_damaged.swap(true, Relaxed) {
            // The lock orders the mark before the search of a thread that sees the new count.
            let state = self.home.state();
            self.home.0.damage_count.fetch_add(1, Relaxed);
            drop(state);
            tracing::error!("{} is damaged: {why}", self.path().display());
        }
    }
}

impl Drop for File {
    fn drop(&mut self) {
        self.home.release(self.meta.id, self.meta.len);
    }
}

/// The application's handle to a durable file. It holds no descriptor, and dropping it does no I/O.
#[derive(Debug)]
pub struct Attachment(pub(super) Arc<File>);

impl Attachment {
    pub(crate) fn new(file: Arc<File>) -> Attachment {
        if file.users.fetch_add(1, Relaxed) == 0 {
            file.home.0.used_bytes.fetch_add(file.meta.len, Relaxed);
        }
        Attachment(file)
    }

    pub fn meta(&self) -> AttachmentMeta {
        self.0.meta
    }

    pub fn path(&self) -> PathBuf {
        self.0.path()
    }

    pub fn disk(&self) -> &Arc<dyn Disk> {
        self.0.home.disk()
    }

    /// Returns whether the file is known to be missing, or to differ from what was written.
    pub fn is_damaged(&self) -> bool {
        self.0.is_damaged()
    }

    pub fn mark_damaged(&self) {
        self.0
            .mark_damaged("a record is unreadable. Check the disk");
    }
}

impl Clone for Attachment {
    fn clone(&self) -> Attachment {
        Attachment::new(self.0.clone())
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        let File {
            meta, home, users, ..
        } = &*self.0;
        if users.fetch_sub(1, Relaxed) == 1 {
            home.0.used_bytes.fetch_sub(meta.len, Relaxed);
            if injected("segment_deleted_early") {
                home.state().files.remove(&meta.id);
                home.release(meta.id, 0);
            }
        }
    }
}
