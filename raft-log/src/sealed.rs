//! Small text files: a title that names their version, lines, and a checksum as the last line.
//!
//! Peers cannot supply these files, so each has a copy next to it, which is read if the original
//! is damaged or missing. After a crash either file has the old or the new content, and both are valid
//! outcomes of the interrupted write.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures_util::future::join;

use crate::disk::{self, Disk};

/// No such file is longer.
const FILE_MAX: u64 = 1 << 20;

/// The text of a file.
pub fn seal(title: &str, lines: &str) -> String {
    let body = format!("{title}\n{lines}");
    let crc = crc32c::crc32c(body.as_bytes());
    format!("{body}crc32c {crc:08x}\n")
}

/// The lines between title and checksum.
///
/// # Errors
/// What is wrong with the file.
pub fn open<'t>(title: &str, text: &'t [u8]) -> Result<std::str::Lines<'t>, &'static str> {
    let mut lines = verify(text)?.lines();
    if lines.next() != Some(title) {
        return Err("a version that this program does not know");
    }
    Ok(lines)
}

/// The text before the checksum.
fn verify(text: &[u8]) -> Result<&str, &'static str> {
    let text = std::str::from_utf8(text).map_err(|_| "not text")?;
    let (body, crc) = text.rsplit_once("crc32c ").ok_or("no checksum")?;
    let crc = u32::from_str_radix(crc.trim_end(), 16).map_err(|_| "no checksum")?;
    match crc == crc32c::crc32c(body.as_bytes()) {
        true => Ok(body),
        false => Err("checksum does not match"),
    }
}

fn copy_of(path: &Path) -> PathBuf {
    path.with_added_extension("copy")
}

/// Whether a file or its copy exists.
///
/// # Errors
/// Those of the disk.
pub async fn exists(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    Ok(disk.stat(path).await?.is_some() || disk.stat(&copy_of(path)).await?.is_some())
}

/// The content of a file, unless it is missing or damaged.
async fn read_intact(disk: &dyn Disk, path: &Path, max: u64) -> io::Result<Option<Vec<u8>>> {
    use io::ErrorKind::{FileTooLarge, InvalidData, NotFound};
    match disk::read_all(disk, path, max).await {
        Ok(text) => Ok(verify(&text).is_ok().then_some(text)),
        Err(error) if matches!(error.kind(), FileTooLarge | InvalidData | NotFound) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads a file, or its copy if the file is damaged. If both are, [`open`] rejects the result.
///
/// # Errors
/// Those of [`disk::read_all`].
pub async fn read(disk: &dyn Disk, path: &Path, max: u64) -> io::Result<Vec<u8>> {
    for path in [path, &copy_of(path)] {
        if let Some(text) = read_intact(disk, path, max).await? {
            return Ok(text);
        }
    }
    disk::read_all(disk, path, max).await
}

/// [`disk::replace`] for a file and its copy.
///
/// # Errors
/// Those of the original.
pub async fn replace(disk: &dyn Disk, path: &Path, text: Bytes) -> io::Result<()> {
    let original = disk::replace(disk, path, text.clone());
    join(original, replace_copy(disk, path, text)).await.0
}

/// [`disk::replace_when_room`] for a file and its copy.
///
/// # Errors
/// Those of the original.
pub async fn replace_when_room(disk: &dyn Disk, path: &Path, text: Bytes) -> io::Result<()> {
    let original = disk::replace_when_room(disk, path, text.clone());
    join(original, replace_copy(disk, path, text)).await.0
}

/// A copy that cannot be written is removed, since it is stale. [`mend`] creates it later.
async fn replace_copy(disk: &dyn Disk, path: &Path, text: Bytes) {
    let copy = copy_of(path);
    if let Err(error) = disk::replace(disk, &copy, text).await {
        tracing::debug!("a backup copy was not written: {error}");
        let _ = disk.remove(&copy).await;
    }
}

/// Removes a file and its copy durably.
///
/// # Errors
/// Those of the disk.
pub async fn remove(disk: &dyn Disk, dir: &Path, name: &str) -> io::Result<()> {
    let path = dir.join(name);
    disk::remove_if_present(disk, &copy_of(&path)).await?;
    disk::remove_if_present(disk, &path).await?;
    disk.sync_dir(dir).await
}

/// What [`mend`] has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Intact,
    /// The file or its copy was damaged, and was restored from the other one.
    Restored,
    /// Both are damaged.
    Lost,
}

/// Restores a damaged file from its copy, or the copy from the file. With `is_idle` no other task
/// writes the file, and a copy that is valid but stale is replaced as well.
///
/// # Errors
/// Those of the disk.
pub async fn mend(disk: &dyn Disk, path: &Path, is_idle: bool) -> io::Result<Condition> {
    if !exists(disk, path).await? {
        return Ok(Condition::Intact);
    }
    let copy = copy_of(path);
    let has_copy = disk.stat(&copy).await?.is_some();
    let original = read_intact(disk, path, FILE_MAX).await?;
    let (target, text, condition) = match (original, read_intact(disk, &copy, FILE_MAX).await?) {
        (None, None) => return Ok(Condition::Lost),
        (None, Some(text)) => (path, text, Condition::Restored),
        (Some(text), None) if has_copy => (&*copy, text, Condition::Restored),
        (Some(text), Some(copied)) if text == copied || !is_idle => return Ok(Condition::Intact),
        (Some(text), _) => (&*copy, text, Condition::Intact),
    };
    disk::replace(disk, target, text.into()).await?;
    Ok(condition)
}
