//! The file system abstraction. All file access in Holdfast goes through [`Disk`] and [`DiskFile`].
//!
//! Production uses [`StdDisk`]. The simulator has its own implementation, which loses unsynced
//! writes, tears writes, fills up, fails fsyncs and adds latency. Code that accesses files takes an
//! `Arc<dyn Disk>` and never uses `std::fs` or `tokio::fs` directly.
//!
//! # Durability guarantees
//!
//! - Written data is durable only after [`DiskFile::sync`] on that file has returned `Ok`. Until
//!   then, a crash may preserve all, some or none of the writes, in any order.
//! - Creating, renaming or removing a file is durable only after [`Disk::sync_dir`] on its
//!   directory has returned `Ok`. A rename is atomic: after a crash, the name refers to either the
//!   old or the new file.
//! - If `sync` fails, the state of all data written since the last successful `sync` is unknown,
//!   and retrying `sync` guarantees nothing. The caller must no longer trust that file's cached
//!   pages.
//!
//! Methods are asynchronous so that the simulator can advance time during a call.

use std::ffi::OsStr;
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;

use crate::log::FULL_RETRY;

#[cfg(not(madsim))]
mod aio;
#[cfg(not(madsim))]
mod direct;
mod extent;
mod mem;
mod pacer;
#[cfg(not(madsim))]
mod reclaim;
#[cfg(not(madsim))]
mod replace;
#[cfg(not(madsim))]
mod std_disk;
#[cfg(not(madsim))]
pub(crate) mod threads;
mod writeback;

pub use extent::{DirectFile, DirectRead, Extent, OnRead};
pub use mem::{Crash, MemDisk};
pub use pacer::{Job, Pacer};
#[cfg(not(madsim))]
pub use replace::{cannot_replace, copy_access_rights, create_for, replace_now};
#[cfg(not(madsim))]
pub use std_disk::{StdDisk, sync_names};
#[cfg(not(madsim))]
pub use writeback::write_back_parts;
pub use writeback::{Parts, Taken};

/// The future returned by the methods of [`Disk`] and [`DiskFile`].
pub type DiskFuture<'a, T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send + 'a>>;

/// How [`Disk::open`] opens a file. Every mode but [`OpenMode::Read`] permits reading and writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file read-only.
    Read,
    /// Opens an existing file for reading and writing.
    ReadWrite,
    /// Opens the file, creating it if it does not exist.
    Create,
    /// Creates the file, or truncates it if it exists.
    Truncate,
    /// Creates the file, or fails with `AlreadyExists`.
    CreateNew,
}

/// A directory entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirEntry {
    /// The file name, without its directory. Listings omit names that are not valid UTF-8.
    pub name: String,
    pub is_dir: bool,
    /// Length of the file in bytes; 0 for a directory.
    pub len: u64,
}

#[expect(
    clippy::len_without_is_empty,
    reason = "`len` performs I/O, and no caller needs `is_empty`"
)]
pub trait DiskFile: Send + Sync {
    /// Reads `len` bytes at `offset`. Returns fewer only at the end of the file.
    fn read_at(&self, offset: u64, len: usize) -> DiskFuture<'_, Vec<u8>>;

    /// Writes all of `data` at `offset`, extending the file as needed. Not durable before
    /// [`DiskFile::sync`]. After an error, any part of `data` may have been written.
    fn write_at(&self, offset: u64, data: Bytes) -> DiskFuture<'_, ()>;

    /// Like [`DiskFile::write_at`], for the concatenation of `pieces`.
    fn write_pieces_at(&self, offset: u64, pieces: Vec<Bytes>) -> DiskFuture<'_, ()> {
        self.write_at(offset, pieces.concat().into())
    }

    /// Returns the file's length in bytes.
    fn len(&self) -> DiskFuture<'_, u64>;

    /// Truncates the file, or extends it with zeros. Durable after [`DiskFile::sync`].
    fn set_len(&self, len: u64) -> DiskFuture<'_, ()>;

    /// Preallocates the file up to `end`, which makes later writes to that range cheaper to sync.
    /// Extends the file with zeros if it is shorter.
    fn reserve(&self, end: u64) -> DiskFuture<'_, ()>;

    /// Returns the free space in bytes, if the file system reports it.
    fn room(&self) -> DiskFuture<'_, Option<u64>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Returns the bytes in use on the file's disk, and how many of them this process is freeing.
    /// Both are 0 if unknown.
    fn disk_used(&self) -> DiskFuture<'_, (u64, u64)> {
        Box::pin(std::future::ready(Ok((0, 0))))
    }

    /// Starts writeback for parts of a large file that is still growing. See [`Taken`]. This gives
    /// no durability guarantee.
    fn take(&self, _parts: Parts) -> DiskFuture<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Drops the first `len` bytes from the page cache, so that the next read comes from the
    /// medium.
    fn evict(&self, _len: u64) -> DiskFuture<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Makes all data written so far durable, including the file's length (`fdatasync`).
    fn sync(&self) -> DiskFuture<'_, ()>;
}

/// An exclusive lock on a file, released on drop or when the process exits.
pub trait DiskLock: Send + Sync {}

/// A file system, addressed by ordinary operating system paths.
pub trait Disk: Send + Sync + 'static {
    /// Returns the pacer that all background I/O on this disk shares.
    fn pacer(&self) -> &Pacer;

    fn open<'a>(&'a self, path: &'a Path, mode: OpenMode) -> DiskFuture<'a, Box<dyn DiskFile>>;

    /// Takes all of `reads` and starts them, without blocking. They bypass the page cache if
    /// possible, and complete in any order, possibly during this call. The caller bounds their
    /// number and size.
    fn read_direct(&self, reads: &mut Vec<DirectRead>);

    /// Performs one direct read, and blocks the thread meanwhile.
    ///
    /// # Errors
    /// Returns any disk error, or `TimedOut` after `timeout`.
    fn read_blocking(&self, extent: Extent, timeout: Duration) -> io::Result<Bytes>;

    /// Returns a future that completes `work`, and that any thread can poll without blocking. A real
    /// disk moves `work` to its own threads, which have no timers, and finishes it even if the
    /// future is dropped.
    fn offload(&self, work: DiskFuture<'static, ()>) -> DiskFuture<'static, ()> {
        work
    }

    /// Renames a file, replacing `to` atomically. Durable after [`Disk::sync_dir`].
    fn rename<'a>(&'a self, from: &'a Path, to: &'a Path) -> DiskFuture<'a, ()>;

    /// Removes a file. Durable after [`Disk::sync_dir`]. While disk space is plentiful, a large
    /// file's space may be freed later.
    fn remove<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()>;

    /// Removes a directory and its contents. Succeeds if the directory does not exist. After a
    /// crash, the directory is either intact or absent. Remnants may be left under a name that ends
    /// in [`GONE`].
    fn remove_dir_all<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()>;

    /// Creates a directory and its parents. Succeeds if the directory already exists. Durable on
    /// return.
    fn create_dir_all<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()>;

    /// Returns a directory's entries, sorted by name.
    fn list<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Vec<DirEntry>>;

    /// Returns the entry for `path`, or `None` if it does not exist. The entry's `name` is the last
    /// path component.
    fn stat<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Option<DirEntry>>;

    /// Makes a directory's entries durable.
    fn sync_dir<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()>;

    /// Takes an exclusive lock on `path`, creating the file if necessary. Fails with `WouldBlock`
    /// if the lock is already held, by this process or another.
    fn lock<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Box<dyn DiskLock>>;

    /// Atomically replaces a small file: after a crash, it contains either its old content or all
    /// of `data`.
    ///
    /// The data is written to a temporary file and synced before the rename, and the rename is
    /// synced before this method returns. Each call uses its own temporary file, so concurrent
    /// calls never mix their contents.
    ///
    /// If the future is dropped, the operation stops after the current step. The file then has
    /// either the old or the new content.
    ///
    /// # Errors
    /// After an error, the file has either the old or the new content.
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
                // Best-effort cleanup to free the space.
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

/// Name suffix of directories that are being removed.
pub const GONE: &str = "gone";

/// Name suffix of the temporary files used for atomic replacement.
const TEMPORARY: &str = ".tmp";

/// Returns a new temporary path for replacing `path`. Within a process, later paths sort after
/// earlier ones, even if calls for other files are interleaved.
fn temporary(path: &Path) -> PathBuf {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    with_suffix(path, &format!(".{number:010}{TEMPORARY}"))
}

/// If `name` is a temporary file's name, returns the name of the file that it was meant to replace.
pub fn replaced_by(name: &str) -> Option<&str> {
    let (file, number) = name.strip_suffix(TEMPORARY)?.rsplit_once('.')?;
    number.parse::<u64>().is_ok().then_some(file)
}

/// Removes the temporary files that [`Disk::replace`] left in `dir` when an earlier process exited:
/// those for `file`, or all of them if `file` is `None`. Must not run concurrently with a
/// replacement in `dir`.
///
/// Files that cannot be removed remain until the next start.
pub async fn remove_temporary(disk: &dyn Disk, dir: &Path, file: Option<&OsStr>) {
    // On a new node, the directory may not exist yet.
    for entry in disk.list(dir).await.unwrap_or_default() {
        let is_left = replaced_by(&entry.name)
            .is_some_and(|replaced| file.is_none_or(|file| file == replaced));
        if is_left && let Err(error) = disk.remove(&dir.join(&entry.name)).await {
            tracing::warn!("cannot remove a temporary file: {error}");
        }
    }
}

/// Returns whether `error` indicates a lack of disk space or file descriptors. These are the only
/// errors worth retrying.
pub fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Returns whether a read failed because the data is corrupt, for example due to a bad sector.
pub fn is_unreadable(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

/// Like [`Disk::remove`], but succeeds if the file does not exist.
///
/// # Errors
/// Returns any other disk error.
pub async fn remove_if_present(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    match disk.remove(path).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Reads an entire file.
///
/// # Errors
/// Returns any disk error, or `FileTooLarge` if the file is longer than `max` bytes.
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

/// Calls [`Disk::replace`].
///
/// # Errors
/// Same as [`Disk::replace`].
pub async fn replace(disk: &dyn Disk, path: &Path, data: Bytes) -> io::Result<()> {
    disk.replace(path, data).await
}

/// Like [`replace`], but retries while the disk is full. For callers that cannot proceed without
/// the file.
///
/// # Errors
/// Returns any disk error other than a full disk.
pub async fn replace_retrying_if_full(disk: &dyn Disk, path: &Path, data: Bytes) -> io::Result<()> {
    let mut is_told = false;
    loop {
        match replace(disk, path, data.clone()).await {
            Err(error) if is_full(&error) => {
                if !std::mem::replace(&mut is_told, true) {
                    let file = path.display();
                    tracing::warn!(
                        "{file} has not been written yet, and dependent operations are blocked: \
                         {error}"
                    );
                }
                tokio::time::sleep(FULL_RETRY).await;
            }
            done => return done,
        }
    }
}

/// Returns `path` with `suffix` appended to its last component.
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

    /// Checks that concurrent replacements of a file do not mix their contents. They can overlap
    /// when one sender abandons a snapshot transfer and another starts a new one.
    #[tokio::test]
    async fn concurrent_replacements_do_not_mix() {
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
    async fn leftover_temporary_files_are_removed() {
        let (disk, path) = (new_disk().await, Path::new(PATH));
        disk.fail_syncs(true);
        let failed = disk.replace(path, Bytes::from("new")).await;
        failed.expect_err("the disk is not well");
        assert!(disk.files().is_empty());
        disk.fail_syncs(false);

        // Crash before the rename.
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
