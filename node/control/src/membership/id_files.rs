//! Files beside the logs that hold one name each: the one that this node's logs were written under, so that neither
//! outlives the other unnoticed, and those of the shards between which it changes.

use bytes::Bytes;
use holdfast_raft_log::disk::{self, Disk};
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::str::FromStr;

/// The longest file that is read.
const FILE_MAX: u64 = 256;

/// Reads the file, if it is there.
///
/// # Errors
/// Disk errors, and a file that holds something else.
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

/// Writes the file if it does not hold this name.
///
/// # Errors
/// Disk errors.
pub async fn write<T>(disk: &dyn Disk, path: &Path, name: T) -> io::Result<()>
where
    T: FromStr + Display + PartialEq + Copy,
{
    if read(disk, path).await? == Some(name) {
        return Ok(());
    }
    if let Some(dir) = path.parent() {
        disk.create_dir_all(dir).await?;
    }
    disk::replace(disk, path, Bytes::from(format!("{name}\n"))).await
}

/// Has a file take the place of another one, in the same directory. It needs no room on the disk.
///
/// # Errors
/// Disk errors.
pub async fn replace(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    disk.rename(from, to).await?;
    match to.parent() {
        Some(dir) => disk.sync_dir(dir).await,
        None => Ok(()),
    }
}

/// Removes the file, if it is there.
///
/// # Errors
/// Disk errors.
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
