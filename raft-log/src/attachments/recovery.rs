//! Matches the directory against the snapshots' lists at startup, without reading any attachment.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering::Relaxed;

use super::{AttachmentMeta, Attachments, File, List, SUFFIX};

fn id_of(name: &str) -> Option<u128> {
    let id = u128::from_str_radix(name.strip_suffix(SUFFIX)?, 16).ok()?;
    (Attachments::file_name(id) == name).then_some(id)
}

impl Attachments {
    /// Removes the attachments of an earlier process. Call this before any is created.
    ///
    /// # Errors
    /// Fails if the directory exists but cannot be listed.
    pub async fn remove_leftovers(&self) -> io::Result<()> {
        self.note_leftovers(self.lengths().await?);
        self.release_leftovers();
        self.remove_unused().await;
        Ok(())
    }

    /// Returns the length of each file on disk, by ID.
    pub(crate) async fn lengths(&self) -> io::Result<BTreeMap<u128, u64>> {
        let entries = match self.disk().list(self.dir()).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries?,
        };
        let files = entries.iter().filter(|it| !it.is_dir);
        Ok(files
            .filter_map(|it| Some((id_of(&it.name)?, it.len)))
            .collect())
    }

    /// Registers the files that a snapshot lists.
    pub(crate) fn recover(&self, listed: &[AttachmentMeta], lengths: &BTreeMap<u128, u64>) -> List {
        let recover = |meta: &AttachmentMeta| {
            let file = File::register(self, *meta);
            if lengths.get(&meta.id) != Some(&meta.len) {
                file.mark_damaged("it is missing or has the wrong length. Check the disk");
            }
            file
        };
        listed.iter().map(recover).collect()
    }

    /// Records the files that are not registered, for [`Attachments::release_leftovers`].
    pub(crate) fn note_leftovers(&self, mut lengths: BTreeMap<u128, u64>) {
        let mut state = self.state();
        lengths.retain(|id, _| !state.is_held(*id));
        self.0.disk_bytes.fetch_add(lengths.values().sum(), Relaxed);
        state.leftovers.extend(lengths);
    }

    pub(crate) fn release_leftovers(&self) {
        let leftovers = std::mem::take(&mut self.state().leftovers);
        for (id, len) in leftovers {
            self.release(id, len);
        }
    }
}
