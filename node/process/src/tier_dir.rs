//! The directory for a plain node's cold values, which do not outlive the process.
//!
//! Plain nodes may share a parent directory, so each locks the first free `ext-storage-N` in it.

use holdfast_executor::config::Config;
use holdfast_os::locks::lock;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// The locks of this process's directories.
static CLAIMED: Mutex<Vec<File>> = Mutex::new(Vec::new());

fn candidates(parent: &Path) -> impl Iterator<Item = PathBuf> {
    (0..u16::MAX).map(move |n| parent.join(format!("ext-storage-{n}")))
}

/// Locks a directory and removes its segments. Returns `None` if it is in use.
fn take(dir: &Path) -> io::Result<Option<File>> {
    let Some(lock) = lock(&dir.join("lock"))? else {
        return Ok(None);
    };
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|it| it == "segment") {
            std::fs::remove_file(path)?;
        }
    }
    Ok(Some(lock))
}

/// Returns a directory without segments that no other process uses.
pub fn claim(parent: &Path) -> io::Result<PathBuf> {
    for dir in candidates(parent) {
        std::fs::create_dir_all(&dir)?;
        if let Some(lock) = take(&dir)? {
            (CLAIMED.lock().unwrap_or_else(PoisonError::into_inner)).push(lock);
            return Ok(dir);
        }
    }
    Err(io::ErrorKind::ResourceBusy.into())
}

/// Removes the segments of processes that have ended, even if tiering is now off.
pub fn remove_leftovers(config: &Config) {
    let parent = config.path(config.get("ext-storage-path"));
    for dir in candidates(&parent).take_while(|it| it.is_dir()) {
        if let Err(e) = take(&dir) {
            tracing::warn!("Can't empty {}: {e}", dir.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_abandoned_segments_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let used = claim(parent.path()).unwrap();
        let abandoned = parent.path().join("ext-storage-1");
        std::fs::create_dir(&abandoned).unwrap();
        let files = [&used, &abandoned].map(|it| it.join("1.segment"));
        files.iter().for_each(|it| std::fs::write(it, "").unwrap());
        assert_eq!(claim(parent.path()).unwrap(), abandoned);
        assert_eq!(files.map(|it| it.exists()), [true, false]);
    }
}
