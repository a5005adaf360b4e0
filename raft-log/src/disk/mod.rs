//! Everything that Holdfast does with files goes through the two traits of this module.
//!
//! In production the implementation is [`StdDisk`]; the simulator brings one of its own that loses
//! unsynced writes, tears writes, fills up, fails fsyncs and is slow. Code that touches files takes
//! an `Arc<dyn Disk>` and never names `std::fs` or `tokio::fs`.
//!
//! # What a caller may assume of a disk, and what not
//!
//! - A byte that was written is on the medium only after [`DiskFile::sync`] of that file returned
//!   `Ok`. Until then a crash may keep all, some or none of it, in any order.
//! - A new, renamed or removed name is on the medium only after [`Disk::sync_dir`] of its directory
//!   returned `Ok`. A rename itself is atomic: after a crash the name means the old or the new file.
//! - When `sync` fails, the state of everything written since the last good `sync` is unknown, and
//!   calling `sync` again proves nothing. The caller must not trust that file's pages any more.
//!
//! Every method is asynchronous so that the simulator can let time pass in it.

use std::ffi::OsStr;
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use crate::log::FULL_RETRY;

mod mem;
#[cfg(not(madsim))]
mod replace;
#[cfg(not(madsim))]
mod std_disk;
mod taken;

pub use mem::{Crash, MemDisk};
#[cfg(not(madsim))]
pub use replace::{cannot_replace, create_for, give_access, replace_now};
#[cfg(not(madsim))]
pub use std_disk::{StdDisk, sync_names};
#[cfg(not(madsim))]
pub use taken::take_parts;
pub use taken::{Parts, Taken};

/// What a method of [`Disk`] or [`DiskFile`] returns.
pub type DiskFuture<'a, T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send + 'a>>;

/// How [`Disk::open`] opens a file. Every mode but [`OpenMode::Read`] permits reading and writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// An existing file, to read only.
    Read,
    /// An existing file, to read and write.
    ReadWrite,
    /// The file as it is, or a new, empty one.
    Create,
    /// An empty file: an existing one loses its content.
    Truncate,
    /// A file that must not exist yet (`AlreadyExists` if it does).
    CreateNew,
}

/// One name in a directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirEntry {
    /// The name inside its directory. Names that are no UTF-8 are left out of listings.
    pub name: String,
    /// A directory, not a file.
    pub is_dir: bool,
    /// Length of the file in bytes; 0 for a directory.
    pub len: u64,
}

#[expect(
    clippy::len_without_is_empty,
    reason = "the length is asked of the disk; nobody asks whether a file is empty"
)]
pub trait DiskFile: Send + Sync {
    /// Reads at most `len` bytes at `offset`; fewer only where the file ends.
    fn read_at(&self, offset: u64, len: usize) -> DiskFuture<'_, Vec<u8>>;

    /// Writes all of `data` at `offset`, extending the file as needed. Not durable before
    /// [`DiskFile::sync`]. After an error, any part of `data` may have been written.
    fn write_at(&self, offset: u64, data: Bytes) -> DiskFuture<'_, ()>;

    /// The file's length in bytes.
    fn len(&self) -> DiskFuture<'_, u64>;

    /// Cuts the file, or extends it with zeros. Durable after [`DiskFile::sync`].
    fn set_len(&self, len: u64) -> DiskFuture<'_, ()>;

    /// Takes room for the file up to `end`, which makes writes there cheaper to sync. Extends the file with zeros if it is
    /// shorter.
    fn reserve(&self, end: u64) -> DiskFuture<'_, ()>;

    /// How many more bytes the disk has room for, if it says so.
    fn room(&self) -> DiskFuture<'_, Option<u64>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Has the disk take parts of a long file while that grows: see [`Taken`]. That makes nothing
    /// durable.
    fn take(&self, _parts: Parts) -> DiskFuture<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Drops the first `len` bytes from the page cache, so that the next read comes from the medium.
    fn evict(&self, _len: u64) -> DiskFuture<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Makes everything written so far durable, with the file's length (`fdatasync`).
    fn sync(&self) -> DiskFuture<'_, ()>;
}

/// Holds an exclusive lock on a file; dropping it, or the end of the process, releases it.
pub trait DiskLock: Send + Sync {}

/// A file system. Paths are as the operating system sees them.
pub trait Disk: Send + Sync + 'static {
    fn open<'a>(&'a self, path: &'a Path, mode: OpenMode) -> DiskFuture<'a, Box<dyn DiskFile>>;

    /// Renames a file, replacing `to` atomically. Durable after [`Disk::sync_dir`].
    fn rename<'a>(&'a self, from: &'a Path, to: &'a Path) -> DiskFuture<'a, ()>;

    /// Removes a file. Durable after [`Disk::sync_dir`].
    fn remove<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()>;

    /// Removes a directory and everything in it; one that does not exist is no error. After a crash it is there
    /// as it was, or not at all; what is left of it may then have a name that ends in [`GONE`].
    fn remove_dir_all<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()>;

    /// Creates a directory with its parents; one that exists is no error. Durable when it returns.
    fn create_dir_all<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()>;

    /// What is in a directory, sorted by name.
    fn list<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Vec<DirEntry>>;

    /// Whether the name exists, and what it is. `name` of the result is the path's last part.
    fn stat<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Option<DirEntry>>;

    /// Makes the names in a directory durable.
    fn sync_dir<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()>;

    /// Takes an exclusive lock on `path`, creating the file if need be. `WouldBlock` when another
    /// process, or another holder in this one, has it.
    fn lock<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Box<dyn DiskLock>>;

    /// Replaces a small file so that after a crash it has either its old content or all of `data`.
    ///
    /// The order is what makes it so: the content of a temporary file is durable before the rename
    /// can be, and the rename is durable before this returns. Each call has a temporary file of its
    /// own. So two at a time leave what one of them has written, and no mixture.
    ///
    /// If nobody waits for it any more, it ends with the step under way. The old or the new content
    /// is there then, as after an error.
    ///
    /// # Errors
    /// After an error the old or the new content is there.
    fn replace<'a>(&'a self, path: &'a Path, data: Bytes) -> DiskFuture<'a, ()> {
        Box::pin(async move {
            let tmp = temporary(path);
            let renamed = async {
                let file = self.open(&tmp, OpenMode::Truncate).await?;
                file.write_at(0, data).await?;
                file.sync().await?;
                drop(file);
                self.rename(&tmp, path).await
            };
            if let Err(error) = renamed.await {
                // It would take room for nothing.
                let _ = self.remove(&tmp).await;
                return Err(error);
            }
            match path.parent() {
                Some(dir) => self.sync_dir(dir).await,
                None => Ok(()),
            }
        })
    }
}

/// What the names of directories end in that are being removed.
pub const GONE: &str = "gone";

/// What the names of files end in that are about to take the place of others.
const TEMPORARY: &str = ".tmp";

/// The path of a new file that is to take the place of `path`. Later ones sort behind earlier ones,
/// also where others of this process come between.
fn temporary(path: &Path) -> PathBuf {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    with_suffix(path, &format!(".{number:010}{TEMPORARY}"))
}

/// The name of the file whose place one with this name was to take.
pub fn replaced_by(name: &str) -> Option<&str> {
    let (file, number) = name.strip_suffix(TEMPORARY)?.rsplit_once('.')?;
    number.parse::<u64>().is_ok().then_some(file)
}

/// Removes what [`Disk::replace`] has left in a directory when an earlier process ended: for this
/// file, or for all. Nothing may be replaced there meanwhile.
///
/// What cannot be removed stays until the next start.
pub async fn remove_temporary(disk: &dyn Disk, dir: &Path, file: Option<&OsStr>) {
    // A new node may have no such directory yet.
    for entry in disk.list(dir).await.unwrap_or_default() {
        let is_left = replaced_by(&entry.name)
            .is_some_and(|replaced| file.is_none_or(|file| file == replaced));
        if is_left && let Err(error) = disk.remove(&dir.join(&entry.name)).await {
            tracing::warn!("a temporary file is not removed: {error}");
        }
    }
}

/// Whether an error is want of room, or of file descriptors: there may be some again in a moment. Nothing else gets
/// better by waiting.
pub fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Whether a read has failed because the data is damaged, for example in a bad sector.
pub fn is_unreadable(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

/// [`Disk::remove`] for a file that may not exist.
///
/// # Errors
/// Those of the disk.
pub async fn remove_if_present(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    match disk.remove(path).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Reads a whole file.
///
/// # Errors
/// Those of the disk; `FileTooLarge` when it is longer than `max` bytes.
pub async fn read_all(disk: &dyn Disk, path: &Path, max: u64) -> io::Result<Vec<u8>> {
    let file = disk.open(path, OpenMode::Read).await?;
    let len = file.len().await?;
    if len > max {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!(
                "{} has {len} bytes, more than the {max} expected",
                path.display()
            ),
        ));
    }
    let len = usize::try_from(len).map_err(io::Error::other)?;
    file.read_at(0, len).await
}

/// [`Disk::replace`]
///
/// # Errors
/// As there.
pub async fn replace(disk: &dyn Disk, path: &Path, data: Bytes) -> io::Result<()> {
    disk.replace(path, data).await
}

/// [`replace`] that waits while the disk is full: what depends on the file cannot go on, and there may be room soon.
///
/// # Errors
/// As there, but for a full disk.
pub async fn replace_when_room(disk: &dyn Disk, path: &Path, data: Bytes) -> io::Result<()> {
    let mut is_told = false;
    loop {
        match replace(disk, path, data.clone()).await {
            Err(error) if is_full(&error) => {
                if !std::mem::replace(&mut is_told, true) {
                    let file = path.display();
                    tracing::warn!(
                        "{file} is not written yet, and what depends on it waits: {error}"
                    );
                }
                tokio::time::sleep(FULL_RETRY).await;
            }
            done => return done,
        }
    }
}

/// `path` with `suffix` behind its last part.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    const PATH: &str = "/node/current";

    async fn new_disk() -> MemDisk {
        let disk = MemDisk::new();
        let made = disk.create_dir_all(Path::new("/node")).await;
        made.expect("a directory");
        disk
    }

    /// Whoever has sent a snapshot gives up, and another one sends his.
    #[tokio::test]
    async fn two_that_replace_a_file_at_once_do_not_mix() {
        let (disk, path) = (new_disk().await, Path::new(PATH));
        disk.hold_syncs(true);
        let texts = ["a long text", "short"];
        let mut both = texts.map(|text| disk.replace(path, Bytes::from(text)));
        let mut cx = Context::from_waker(Waker::noop());
        for replaced in &mut both {
            assert!(replaced.as_mut().poll(&mut cx).is_pending());
        }
        disk.hold_syncs(false);
        for (replaced, text) in both.into_iter().zip(texts) {
            replaced.await.expect("replaced");
            assert_eq!(disk.content(path), Some(text.into()));
        }
        assert_eq!(disk.files(), [path]);
    }

    #[tokio::test]
    async fn what_a_replacement_leaves_is_removed() {
        let (disk, path) = (new_disk().await, Path::new(PATH));
        disk.fail_syncs(true);
        let failed = disk.replace(path, Bytes::from("new")).await;
        failed.expect_err("the disk is not well");
        assert!(disk.files().is_empty());
        disk.fail_syncs(false);

        // The process ends before the file has its name.
        disk.power_off_after(3);
        let failed = disk.replace(path, Bytes::from("new")).await;
        failed.expect_err("there is no power");
        disk.crash(Crash::KeepAll);
        assert_eq!(disk.files().len(), 1);
        let others = ["/node/5.tmp", "/node/current.5", "/node/current.tmp"].map(PathBuf::from);
        for other in &others {
            disk.set_content(other, Vec::new());
        }
        let dir = Path::new("/node");
        remove_temporary(&disk, dir, Some(OsStr::new("nodes.conf"))).await;
        assert_eq!(disk.files().len(), 4, "it is another file's");
        remove_temporary(&disk, dir, path.file_name()).await;
        assert_eq!(disk.files(), others);
        remove_temporary(&disk, Path::new("/none"), None).await;
    }
}
