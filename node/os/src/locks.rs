//! Advisory locks that keep two processes from using the same files.

use crate::errors::at;
use holdfast_config::Config;
use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

/// The subdirectory of the server's directory in which `holdfast make-durable` builds the log.
pub const MAKING: &str = "making-durable";

/// Locks the data directory of a durable node. Plain nodes take no lock, because only a shard's log
/// has a fixed path. All other file names are configurable, so several nodes may share a directory,
/// as with Valkey's `create-cluster`.
pub fn lock_dir(config: &Config) -> io::Result<Option<File>> {
    if config.get("durability") != "quorum" {
        return Ok(None);
    }
    let path = config.path("holdfast.lock");
    let locked = lock(&path)?;
    locked.map(Some).ok_or_else(|| {
        io::Error::other(format!(
            "The directory '{}' is in use by another server process ('{}' is locked).",
            config.dir().display(),
            path.display()
        ))
    })
}

/// Locks a file, creating it if necessary. Returns `None` if another process holds the lock.
pub fn lock(path: &Path) -> io::Result<Option<File>> {
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)
        .map_err(|e| at(path, e))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        // Locking itself failed, for example on a file system that does not support locks.
        Err(TryLockError::Error(error)) => Err(at(path, error)),
    }
}

/// Takes a shared lock on the data directory, held until the result is dropped. Several servers may
/// share a directory. Returns `None` if locking fails, which does not prevent startup.
///
/// # Errors
/// Fails if `holdfast make-durable` is converting the directory.
pub fn mark_in_use(config: &Config) -> io::Result<Option<File>> {
    let Ok(dir) = File::open(config.dir()) else {
        return Ok(None);
    };
    match dir.try_lock_shared() {
        Ok(()) => Ok(Some(dir)),
        // Only a conversion in progress is an error. Other programs lock directories too, such as
        // `flock` in a start script.
        Err(TryLockError::WouldBlock) if config.path(MAKING).exists() => {
            Err(io::Error::other(format!(
                "'holdfast make-durable' is converting the directory '{}'.",
                config.dir().display()
            )))
        }
        Err(_) => Ok(None),
    }
}
