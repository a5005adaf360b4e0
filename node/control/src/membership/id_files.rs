//! Small files next to the logs that each hold one ID.
//!
//! One records the node ID under which the logs were written, so that losing either the ID or the
//! logs is detected. The others record the shards between which the node is moving.

use bytes::Bytes;
use holdfast_raft_log::disk::{self, Disk};
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::str::FromStr;

/// Maximum file size in bytes.
const FILE_MAX: u64 = 256;

/// Reads the ID from the file. Returns `None` if the file does not exist.
///
/// # Errors
/// Fails on a disk error, or if the file does not contain a valid ID.
pub async fn read<T: FromStr>(disk: &dyn Disk, path: &Path) -> io::Result<Option<T>> {
    if disk.stat(path).await?.is_none() {
        return Ok(None);
    }
    let bytes = disk::read_all(disk, path, FILE_MAX).await?;
    let text = String::from_utf8_lossy(&bytes);
    text.trim().parse().map(Some).map_err(|_| {
        let text = format!("{}: not a name: '{}'", path.display(), text.trim());
        io::Error::new(io::ErrorKind::InvalidData, text)
    })
}

/// Writes `name` to the file, unless the file already contains it. It is durable either way.
///
/// # Errors
/// Returns any disk error.
pub async fn write<T>(disk: &dyn Disk, path: &Path, name: T) -> io::Result<()>
where
    T: FromStr + Display + PartialEq + Copy,
{
    if read(disk, path).await? == Some(name) {
        // An earlier attempt may have stopped between its rename and its sync.
        return match path.parent() {
            Some(dir) => disk.sync_dir(dir).await,
            None => Ok(()),
        };
    }
    if let Some(dir) = path.parent() {
        disk.create_dir_all(dir).await?;
    }
    disk::replace(disk, path, Bytes::from(format!("{name}\n"))).await
}

/// Durably renames `from` over `to`, which must be in the same directory. Needs no free disk space.
///
/// # Errors
/// Returns any disk error.
pub async fn replace(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    disk.rename(from, to).await?;
    match to.parent() {
        Some(dir) => disk.sync_dir(dir).await,
        None => Ok(()),
    }
}

/// Removes the file if it exists.
///
/// # Errors
/// Returns any disk error.
pub async fn clear(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    if disk.stat(path).await?.is_none() {
        return Ok(());
    }
    disk.remove(path).await?;
    match path.parent() {
        Some(dir) => disk.sync_dir(dir).await,
        None => Ok(()),
    }
}
