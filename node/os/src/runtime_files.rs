//! Files that show other programs that the server is running: the Unix socket and the PID file.
//! They are removed on every exit except a crash.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

#[derive(Clone, Copy)]
pub enum Kind {
    Pid,
    Socket,
}

/// The registered files, each with the identity that it had when it was created.
static FILES: Mutex<BTreeMap<PathBuf, (Kind, Identity)>> = Mutex::new(BTreeMap::new());

#[derive(PartialEq, Eq)]
enum Identity {
    /// The file's contents. Used for a PID file, which another server would overwrite in place.
    Content(Vec<u8>),
    /// Device, inode and modification time. The time is needed because inode numbers are reused.
    Inode(u64, u64, std::time::SystemTime),
}

fn identity(path: &Path, kind: Kind) -> Option<Identity> {
    let file = std::fs::metadata(path).ok()?;
    match kind {
        // Never remove a device such as `/dev/null`.
        Kind::Pid if !file.is_file() => None,
        Kind::Pid => std::fs::read(path).ok().map(Identity::Content),
        Kind::Socket => Some(Identity::Inode(
            file.dev(),
            file.ino(),
            file.modified().ok()?,
        )),
    }
}

/// Schedules a file that this process has just created for removal at exit.
pub fn register(path: &Path, kind: Kind) {
    if let Some(identity) = identity(path, kind) {
        let mut files = FILES.lock().unwrap_or_else(PoisonError::into_inner);
        files.insert(path.to_owned(), (kind, identity));
    }
}

/// Removes the files, except those that another server has replaced. Returns what was removed.
pub fn remove_all() -> Vec<Kind> {
    let files = std::mem::take(&mut *FILES.lock().unwrap_or_else(PoisonError::into_inner));
    let mut removed = Vec::new();
    for (path, (kind, own)) in files {
        if identity(&path, kind) == Some(own) && std::fs::remove_file(&path).is_ok() {
            removed.push(kind);
        }
    }
    removed
}
