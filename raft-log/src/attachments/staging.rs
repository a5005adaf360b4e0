//! Keeps the attachments of an incoming snapshot, so that the next attempt can omit them.
//!
//! Only files of the latest offer are kept, and only for a limited time without progress.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::{AttachmentMeta, Attachments, File, List};
use crate::rt::lock;

const IDLE_MAX: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(crate) struct Staging(Mutex<Option<Staged>>);

struct Staged {
    files: Vec<Arc<File>>,
    until: Instant,
}

impl Attachments {
    /// Returns the files of `listed` that this directory has, whether intact or not.
    pub(crate) fn find_all(&self, listed: &[AttachmentMeta]) -> List {
        let find = |meta: &AttachmentMeta| self.file(meta.id).filter(|it| it.meta == *meta);
        listed.iter().filter_map(find).collect()
    }
}

impl Staging {
    /// Keeps the files that this member already has of a new offer, and no others.
    pub fn on_offer(&self, now: Instant, present: &List) {
        let (files, until) = (present.files().to_vec(), now + IDLE_MAX);
        *lock(&self.0) = Some(Staged { files, until });
    }

    pub fn on_received(&self, now: Instant, file: Arc<File>) {
        if let Some(staged) = &mut *lock(&self.0) {
            staged.files.push(file);
            staged.until = now + IDLE_MAX;
        }
    }

    /// Releases the files that the current snapshot now holds.
    pub fn on_adopted(&self, listed: &List) {
        if let Some(staged) = &mut *lock(&self.0) {
            staged.files.retain(|it| listed.find(it.meta.id).is_none());
        }
    }

    pub fn expire(&self, now: Instant, is_disk_full: bool) {
        lock(&self.0).take_if(|staged| is_disk_full || now >= staged.until);
    }
}
