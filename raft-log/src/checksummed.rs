//! Small checksummed text files: a title line with the format version, content lines, and a final
//! checksum line.
//!
//! Peers cannot supply these files, so each has a backup copy next to it, which is read if the
//! original is damaged or missing. After a crash, each of the two has either the old or the new
//! content, and both are valid outcomes of the interrupted write.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures_util::future::join;

use crate::disk::{self, Disk};
use crate::error::StartError;

/// Maximum file size in bytes.
const FILE_MAX: u64 = 1 << 20;

/// Returns the file content for `title` and `lines`, with the checksum appended.
pub fn seal(title: &str, lines: &str) -> String {
    let body = format!("{title}\n{lines}");
    let crc = crc32c::crc32c(body.as_bytes());
    format!("{body}crc32c {crc:08x}\n")
}

/// Validates a file's content and returns the lines between the title and the checksum.
///
/// # Errors
/// Fails if the checksum is invalid or the title does not match.
pub fn open<'t>(title: &str, text: &'t [u8]) -> Result<std::str::Lines<'t>, &'static str> {
    let mut lines = verify(text)?.lines();
    if lines.next() != Some(title) {
        return Err("unsupported format version");
    }
    Ok(lines)
}

/// Parses a term, an index or a count. It must leave room for any number of increments.
pub(crate) fn counter(text: &str) -> Option<u64> {
    text.parse().ok().filter(|it| *it <= u64::MAX / 2)
}

/// Verifies the checksum and returns the text before it.
fn verify(text: &[u8]) -> Result<&str, &'static str> {
    let text = std::str::from_utf8(text).map_err(|_| "not text")?;
    let (body, crc) = text.rsplit_once("crc32c ").ok_or("no checksum")?;
    let crc = u32::from_str_radix(crc.trim_end(), 16).map_err(|_| "no checksum")?;
    match crc == crc32c::crc32c(body.as_bytes()) {
        true => Ok(body),
        false => Err("checksum does not match"),
    }
}

pub(crate) fn copy_of(path: &Path) -> PathBuf {
    path.with_added_extension("copy")
}

/// Returns whether a file or its backup copy exists.
///
/// # Errors
/// Fails on a disk error.
pub async fn exists(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    Ok(disk.stat(path).await?.is_some() || disk.stat(&copy_of(path)).await?.is_some())
}

/// Returns a file's content, or `None` if it is missing or damaged.
async fn read_intact(disk: &dyn Disk, path: &Path, max: u64) -> io::Result<Option<Vec<u8>>> {
    use io::ErrorKind::{FileTooLarge, InvalidData, NotFound};
    match disk::read_all(disk, path, max).await {
        Ok(text) => Ok(verify(&text).is_ok().then_some(text)),
        Err(error) if matches!(error.kind(), FileTooLarge | InvalidData | NotFound) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads a file, or its backup copy if the file is damaged. If both are damaged, [`open`] rejects
/// the result.
///
/// # Errors
/// Same as [`disk::read_all`].
pub async fn read(disk: &dyn Disk, path: &Path, max: u64) -> io::Result<Vec<u8>> {
    for path in [path, &copy_of(path)] {
        if let Some(text) = read_intact(disk, path, max).await? {
            return Ok(text);
        }
    }
    disk::read_all(disk, path, max).await
}

/// Like [`read`], but parses the file. If `parse` fails, the file is reported as corrupt.
pub(crate) async fn load<T>(
    disk: &dyn Disk,
    path: &Path,
    max: u64,
    parse: fn(&[u8]) -> Result<T, &'static str>,
) -> Result<T, StartError> {
    parse(&read(disk, path, max).await?).map_err(|what| StartError::Corrupt {
        file: path.to_owned(),
        offset: 0,
        what: what.into(),
    })
}

/// Replaces a file and its backup copy with [`disk::replace`].
///
/// # Errors
/// Fails only if the original cannot be replaced.
pub async fn replace(disk: &dyn Disk, path: &Path, text: Bytes) -> io::Result<()> {
    let original = disk::replace(disk, path, text.clone());
    with_copy(disk, path, text, original).await
}

/// Replaces a file with [`disk::replace_retrying_if_full`], and updates its backup copy.
///
/// # Errors
/// Fails only if the original cannot be replaced.
pub async fn replace_retrying_if_full(disk: &dyn Disk, path: &Path, text: Bytes) -> io::Result<()> {
    let original = disk::replace_retrying_if_full(disk, path, text.clone());
    with_copy(disk, path, text, original).await
}

/// Replaces the backup copy while `original` replaces the file. If only the copy fails, it is stale
/// and is removed, and [`mend`] recreates it later. If both fail, it may be the last intact version.
async fn with_copy(
    disk: &dyn Disk,
    path: &Path,
    text: Bytes,
    original: impl Future<Output = io::Result<()>>,
) -> io::Result<()> {
    let copy = copy_of(path);
    let (replaced, copied) = join(original, disk::replace(disk, &copy, text)).await;
    if let (Ok(()), Err(error)) = (&replaced, copied) {
        tracing::debug!("failed to write a backup copy: {error}");
        let _ = disk.remove(&copy).await;
    }
    replaced
}

/// Durably removes a file and its backup copy.
///
/// # Errors
/// Fails on a disk error.
pub async fn remove(disk: &dyn Disk, dir: &Path, name: &str) -> io::Result<()> {
    let path = dir.join(name);
    disk::remove_if_present(disk, &copy_of(&path)).await?;
    disk::remove_if_present(disk, &path).await?;
    disk.sync_dir(dir).await
}

/// Returns whether a file and its backup copy are both missing or damaged.
///
/// # Errors
/// Fails on a disk error.
pub async fn is_lost(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    Ok(read_intact(disk, path, FILE_MAX).await?.is_none()
        && read_intact(disk, &copy_of(path), FILE_MAX).await?.is_none())
}

/// The result of [`mend`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Intact,
    /// The file or its copy was damaged, and was restored from the other one.
    Restored,
    /// Both the file and its copy are damaged.
    Lost,
}

/// Restores a damaged file from its backup copy, or the copy from the file.
///
/// If `is_idle` is set, a copy that is valid but differs from the file is replaced as well. Set it
/// only if no other task writes the file, because the two also differ during a write.
///
/// # Errors
/// Fails on a disk error.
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

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use crate::disk::MemDisk;

    #[tokio::test]
    async fn failed_replacement_keeps_the_copy_of_a_damaged_file() {
        let (disk, path) = (MemDisk::new(), Path::new("/group/file"));
        disk.create_dir_all(Path::new("/group")).await.unwrap();
        let [old, new] = ["old\n", "new\n"].map(|it| Bytes::from(seal("title", it)));
        replace(&disk, path, old.clone()).await.unwrap();
        disk.set_content(path, vec![0; old.len()]);
        disk.fail_syncs(true);
        assert!(replace(&disk, path, new).await.is_err());
        assert_eq!(read(&disk, path, FILE_MAX).await.unwrap(), old);
    }
}
