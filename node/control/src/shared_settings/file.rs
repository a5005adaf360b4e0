//! The file in which a node keeps the replicated settings.
//!
//! A change normally overwrites the checksum line with the changed entries and a new checksum. This
//! happens in the backup copy first, and in the file only once the copy is synced. A crash therefore
//! tears at most one of the two. The other has every change that was reported as saved, and
//! [`checksummed::read`] finds it. After a start or an error, either may be torn, so both are
//! replaced before the next append.

use super::wire::TEXT_BYTES_MAX;
use crate::error::ControlError;
use bytes::Bytes;
use holdfast_executor::settings::{Snapshot, State};
use holdfast_raft_log::checksummed;
use holdfast_raft_log::disk::{Disk, OpenMode};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use tracing::warn;

const TITLE: &str = "holdfast settings 1";
/// The file is replaced when it has grown to twice its size, plus this.
const SLACK_BYTES: u64 = 16 << 10;

/// The length and the checksum of the text before the checksum line.
#[derive(Clone, Copy, Default)]
struct End {
    offset: u64,
    crc: u32,
}

impl End {
    fn after(self, text: &str) -> End {
        End {
            offset: self.offset + text.len() as u64,
            crc: crc32c::crc32c_append(self.crc, text.as_bytes()),
        }
    }

    fn line(self) -> String {
        format!("crc32c {:08x}\n", self.crc)
    }
}

pub struct SettingsFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    exists: bool,
    /// The snapshot that is on disk.
    saved: Arc<Snapshot>,
    /// Set while both the file and its copy are known to hold `saved`.
    end: Option<End>,
    bytes_max: u64,
    has_failed: bool,
}

impl SettingsFile {
    /// Reads the file, if there is one.
    ///
    /// # Errors
    /// Fails if the file and its copy are unusable. Starting without them could admit deleted users
    /// and old passwords.
    pub async fn open(
        disk: Arc<dyn Disk>,
        path: PathBuf,
    ) -> Result<(SettingsFile, State), ControlError> {
        let exists = checksummed::exists(&*disk, &path).await?;
        let mut state = State::default();
        if exists {
            let text = checksummed::read(&*disk, &path, TEXT_BYTES_MAX).await;
            let read = text.map_err(|error| error.to_string()).and_then(|text| {
                State::decode(checksummed::open(TITLE, &text)?).ok_or_else(|| "malformed".into())
            });
            state = read.map_err(|why| {
                ControlError::Files(format!(
                    "{0}: {why}. Remove it and {0}.copy to fetch users and settings from the \
                     other nodes",
                    path.display()
                ))
            })?;
        }
        Ok((
            SettingsFile {
                disk,
                path,
                exists,
                saved: Arc::default(),
                end: None,
                bytes_max: 0,
                has_failed: false,
            },
            state,
        ))
    }

    /// Saves a snapshot if necessary. Returns whether it is on disk.
    pub async fn save(&mut self, snapshot: Arc<Snapshot>) -> bool {
        let is_empty = snapshot.state.changed_keys().next().is_none();
        if snapshot.generation == self.saved.generation || !self.exists && is_empty {
            return true;
        }
        self.exists = true;
        self.end = self.append(&snapshot).await;
        let written = match self.end {
            Some(_) => Ok(()),
            None => self.replace(&snapshot).await,
        };
        match &written {
            Ok(()) => self.saved = snapshot,
            Err(_) if self.has_failed => {}
            Err(error) => warn!(
                "Cannot save users and settings in {}: {error}",
                self.path.display()
            ),
        }
        self.has_failed = written.is_err();
        written.is_ok()
    }

    fn copy_path(&self) -> PathBuf {
        self.path.with_added_extension("copy")
    }

    /// Returns the new end, or `None` if the files have to be replaced.
    async fn append(&self, snapshot: &Snapshot) -> Option<End> {
        let (old, lines) = (self.end?, snapshot.state_text_since(&self.saved)?);
        let new = Some(old.after(&lines)).filter(|it| it.offset <= self.bytes_max)?;
        let (expected, mut files) = (old.line().into_bytes(), Vec::new());
        for path in [&self.copy_path(), &self.path] {
            let file = self.disk.open(path, OpenMode::ReadWrite).await.ok()?;
            if file.read_at(old.offset, expected.len() + 1).await.ok()? != expected {
                return None;
            }
            files.push(file);
        }
        let text = Bytes::from(lines + &new.line());
        for file in files {
            file.write_at(old.offset, text.clone()).await.ok()?;
            file.sync().await.ok()?;
        }
        Some(new)
    }

    async fn replace(&mut self, snapshot: &Snapshot) -> io::Result<()> {
        let body = format!("{TITLE}\n{}", snapshot.state_text());
        let (end, copy) = (End::default().after(&body), self.copy_path());
        let text = Bytes::from(body + &end.line());
        // Until this has succeeded, only the copy may be intact.
        self.disk.replace(&self.path, text.clone()).await?;
        self.end = self.disk.replace(&copy, text).await.ok().map(|()| end);
        if self.end.is_none() {
            // An outdated copy could restore revoked access.
            let _ = self.disk.remove(&copy).await;
        }
        self.bytes_max = (2 * end.offset + SLACK_BYTES).min(TEXT_BYTES_MAX - SLACK_BYTES);
        Ok(())
    }
}
