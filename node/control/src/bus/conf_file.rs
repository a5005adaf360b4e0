//! `nodes.conf` on its disk. A disk can hang, so whoever writes says how long to wait.

use bytes::Bytes;
use holdfast_raft_log::disk::{self, Disk};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot::{self, error::TryRecvError};

/// See the module's description. There is one write at a time, so that the last one counts.
pub(super) struct ConfFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The outcome of a write that goes on, though nobody has waited for its end.
    writing: Option<oneshot::Receiver<io::Result<()>>>,
}

impl std::fmt::Debug for ConfFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ConfFile({})", self.path.display())
    }
}

/// The error of a disk that has not answered in time.
pub(super) fn hangs() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the disk does not answer")
}

impl ConfFile {
    pub fn new(disk: Arc<dyn Disk>, path: PathBuf) -> ConfFile {
        ConfFile {
            disk,
            path,
            writing: None,
        }
    }

    /// Whether a write goes on that took too long.
    pub fn is_busy(&mut self) -> bool {
        if let Some(writing) = &mut self.writing
            && !matches!(writing.try_recv(), Err(TryRecvError::Empty))
        {
            self.writing = None;
        }
        self.writing.is_some()
    }

    /// Waits for such a write. The next one replaces whatever has come of it.
    async fn end(&mut self) {
        if let Some(writing) = &mut self.writing {
            let _ = writing.await;
            self.writing = None;
        }
    }

    /// Replaces the file, however long that takes; with `waits_for_room` also if the disk is full.
    pub async fn replace(&mut self, text: Bytes, waits_for_room: bool) -> io::Result<()> {
        self.end().await;
        match waits_for_room {
            true => disk::replace_when_room(&*self.disk, &self.path, text).await,
            false => disk::replace(&*self.disk, &self.path, text).await,
        }
    }

    /// Replaces the file. If that takes longer than `limit`, the error is [`hangs`], and the write
    /// goes on by itself.
    pub async fn replace_within(&mut self, text: Bytes, limit: Duration) -> io::Result<()> {
        let (disk, path) = (self.disk.clone(), self.path.clone());
        let write = async {
            self.end().await;
            let (tell, told) = oneshot::channel();
            tokio::task::spawn(async move {
                // Nobody may wait for it any more.
                let _ = tell.send(disk::replace(&*disk, &path, text).await);
            });
            let written = self.writing.insert(told).await;
            self.writing = None;
            written.unwrap_or_else(|gone| Err(io::Error::other(gone)))
        };
        let written = tokio::time::timeout(limit, write).await;
        written.unwrap_or_else(|_| Err(hangs()))
    }

    /// Which step of a write has failed.
    pub async fn failed_step(&self) -> &'static str {
        match self.disk.stat(&self.path).await {
            // No file can take its place.
            Ok(Some(entry)) if entry.is_dir => "rename",
            _ => "write",
        }
    }
}
