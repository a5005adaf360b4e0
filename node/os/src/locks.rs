//! Advisory locks that keep two processes from using the same files.

use crate::errors::at;
use holdfast_config::Config;
use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

/// Where the log is made, in the server's directory.
pub const MAKING: &str = "making-durable";

/// Only a shard's log has a place of its own there. All other files are named by the configuration,
/// and several nodes may keep theirs side by side, as Valkey's `create-cluster` has them do.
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

/// Locks a file, which is made if need be. `None`: another process has it.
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
        // Some file systems have no locks.
        Err(TryLockError::Error(error)) => Err(at(path, error)),
    }
}

/// Marks the directory as used by a server until the result is dropped. Several servers may share
/// a directory. `None`: it cannot be locked, which does not keep a server from starting.
///
/// # Errors
/// `holdfast make-durable` is converting the directory.
pub fn mark_in_use(config: &Config) -> io::Result<Option<File>> {
    let Ok(dir) = File::open(config.dir()) else {
        return Ok(None);
    };
    match dir.try_lock_shared() {
        Ok(()) => Ok(Some(dir)),
        // Other programs lock directories too, such as `flock` in a start script.
        Err(TryLockError::WouldBlock) if config.path(MAKING).exists() => {
            Err(io::Error::other(format!(
                "'holdfast make-durable' is converting the directory '{}'.",
                config.dir().display()
            )))
        }
        Err(_) => Ok(None),
    }
}
