//! The [`Disk`] implementation for the real file system.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::io::{pwritev, retry_on_intr};

use super::replace::replace_file;
use super::threads::{POOL, Pool};
use super::{
    DirEntry, DirectRead, Disk, DiskFile, DiskFuture, DiskLock, Extent, GONE, OpenMode, Pacer,
    Parts, with_suffix, write_back_parts,
};

/// The block of zeros written at a time during preallocation.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The real file system.
///
/// On a tokio runtime, every call runs on a pool of threads to keep the runtime responsive.
/// On other threads, such as the log thread, calls block the calling thread.
#[derive(Clone, Copy, Debug, Default)]
pub struct StdDisk {
    is_lenient: bool,
}

impl StdDisk {
    /// Creates a disk that reports an error if the file system cannot sync directories.
    pub fn new() -> Self {
        StdDisk::default()
    }

    /// Creates a disk that tolerates file systems without directory sync. It is meant for nodes
    /// that have no Raft log and give only Valkey's durability guarantees.
    pub fn for_plain_nodes() -> Self {
        StdDisk { is_lenient: true }
    }

    fn replace_on(self, pool: &'static Pool, path: &Path, data: Bytes) -> DiskFuture<'static, ()> {
        let (path, is_lenient) = (path.to_path_buf(), self.is_lenient);
        let waits = Arc::new(());
        let waiting = Arc::downgrade(&waits);
        let replaced = run_on(pool, move || {
            // Dropping the future does not stop the blocking task, so check for cancellation
            // explicitly.
            let go_on = || match waiting.strong_count() {
                0 => Err(io::Error::other("the file operation was cancelled")),
                _ => Ok(()),
            };
            let sync_dir = |dir: &Path| sync_dir(dir, is_lenient);
            at(&path, replace_file(&path, &data, go_on, sync_dir))
        });
        Box::pin(async move {
            let replaced = replaced.await;
            drop(waits);
            replaced
        })
    }
}

fn run<'a, T, F>(f: F) -> DiskFuture<'a, T>
where
    T: Send + 'static,
    F: FnOnce() -> io::Result<T> + Send + 'static,
{
    run_on(&POOL, f)
}

fn run_on<'a, T, F>(pool: &'static Pool, f: F) -> DiskFuture<'a, T>
where
    T: Send + 'static,
    F: FnOnce() -> io::Result<T> + Send + 'static,
{
    Box::pin(async move {
        if tokio::runtime::Handle::try_current().is_err() {
            return f();
        }
        let (done, result) = tokio::sync::oneshot::channel();
        pool.run(Box::new(move || pool.finish(done, f())))?;
        result.await.map_err(io::Error::other)?
    })
}

/// Maps the errors with which devices and file systems report corruption to `InvalidData`.
pub(super) fn read_error(error: io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(libc::EIO | libc::EBADMSG) => io::Error::new(io::ErrorKind::InvalidData, error),
        #[cfg(target_os = "linux")]
        Some(libc::EUCLEAN) => io::Error::new(io::ErrorKind::InvalidData, error),
        _ => error,
    }
}

/// Adds `path` to the error, because OS error messages do not name the file. Running out of file
/// descriptors is mapped to `QuotaExceeded`, since it is transient like a full disk.
pub(super) fn at<T>(path: &Path, result: io::Result<T>) -> io::Result<T> {
    const NO_DESCRIPTORS: [i32; 2] = [23, 24]; // ENFILE and EMFILE
    result.map_err(|e| {
        let kind = match e.raw_os_error() {
            Some(code) if NO_DESCRIPTORS.contains(&code) => io::ErrorKind::QuotaExceeded,
            _ => e.kind(),
        };
        io::Error::new(kind, format!("{}: {e}", path.display()))
    })
}

struct StdFile {
    file: Arc<File>,
    path: Arc<PathBuf>,
}

impl StdFile {
    fn run<'a, T, F>(&self, f: F) -> DiskFuture<'a, T>
    where
        T: Send + 'static,
        F: FnOnce(&File) -> io::Result<T> + Send + 'static,
    {
        let (file, path) = (self.file.clone(), self.path.clone());
        run(move || at(&path, f(&file)))
    }
}

impl DiskFile for StdFile {
    fn read_at(&self, offset: u64, len: usize) -> DiskFuture<'_, Vec<u8>> {
        self.run(move |file| {
            // The buffer is not zeroed, which would cost as much as a read from the page cache.
            let mut buf = Vec::with_capacity(len);
            while buf.len() < len {
                let at = offset + buf.len() as u64;
                let read = rustix::io::pread(file, spare_capacity(&mut buf), at);
                match read.map_err(io::Error::from) {
                    Ok(0) => break,
                    Ok(_) => {}
                    Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                    Err(e) => return Err(read_error(e)),
                }
            }
            buf.truncate(len);
            Ok(buf)
        })
    }

    fn write_at(&self, offset: u64, data: Bytes) -> DiskFuture<'_, ()> {
        self.run(move |file| file.write_all_at(&data, offset))
    }

    fn write_pieces_at(&self, mut offset: u64, pieces: Vec<Bytes>) -> DiskFuture<'_, ()> {
        self.run(move |file| {
            let mut slices = Vec::from_iter(pieces.iter().map(|piece| IoSlice::new(piece)));
            let mut rest = &mut slices[..];
            while !rest.is_empty() {
                let written = retry_on_intr(|| pwritev(file, rest, offset))?;
                if written == 0 {
                    return Err(io::ErrorKind::WriteZero.into());
                }
                offset += written as u64;
                IoSlice::advance_slices(&mut rest, written);
            }
            Ok(())
        })
    }

    fn len(&self) -> DiskFuture<'_, u64> {
        self.run(|file| Ok(file.metadata()?.len()))
    }

    fn set_len(&self, len: u64) -> DiskFuture<'_, ()> {
        self.run(move |file| file.set_len(len))
    }

    /// Writes zeros instead of using `fallocate`. The first write to each `fallocate`d block
    /// updates metadata, which turns its sync into a file system transaction.
    fn reserve(&self, end: u64) -> DiskFuture<'_, ()> {
        self.run(move |file| {
            let mut at = file.metadata()?.len();
            while at < end {
                let left = usize::try_from(end - at).unwrap_or(usize::MAX);
                let zeros = &ZEROS[..left.min(ZEROS.len())];
                file.write_all_at(zeros, at)?;
                at += zeros.len() as u64;
            }
            Ok(())
        })
    }

    fn room(&self) -> DiskFuture<'_, Option<u64>> {
        self.run(|file| {
            let disk = rustix::fs::fstatvfs(file)?;
            let room = disk.f_bavail.saturating_mul(disk.f_frsize);
            // Some file systems report no statistics.
            Ok((disk.f_blocks > 0).then_some(room))
        })
    }

    fn disk_used(&self) -> DiskFuture<'_, (u64, u64)> {
        self.run(|file| {
            let disk = rustix::fs::fstatvfs(file)?;
            let blocks = disk.f_blocks.saturating_sub(disk.f_bfree);
            Ok((
                blocks.saturating_mul(disk.f_frsize),
                super::reclaim::pending_bytes(),
            ))
        })
    }

    #[cfg(target_os = "linux")]
    fn evict(&self, len: u64) -> DiskFuture<'_, ()> {
        use rustix::fs::{Advice, fadvise};
        let len = std::num::NonZeroU64::new(len);
        self.run(move |file| Ok(fadvise(file, 0, len, Advice::DontNeed)?))
    }

    fn take(&self, parts: Parts) -> DiskFuture<'_, ()> {
        self.run(move |file| write_back_parts(file, parts))
    }

    fn sync(&self) -> DiskFuture<'_, ()> {
        let path = self.path.clone();
        self.run(move |file| sync_file(file, &path))
    }
}

/// Paths that have been synced. Tests have no other way to observe a sync, short of a power
/// failure.
#[cfg(test)]
static SYNCED: std::sync::Mutex<Vec<PathBuf>> = std::sync::Mutex::new(Vec::new());

fn note_sync(_path: &Path) {
    #[cfg(test)]
    SYNCED.lock().expect("no panic").push(_path.to_path_buf());
}

pub(super) fn sync_file(file: &File, path: &Path) -> io::Result<()> {
    file.sync_data()?;
    note_sync(path);
    Ok(())
}

fn sync_all_names(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all().map_err(|e| match e.kind() {
        io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported => {
            let text = format!(
                "the file system does not support fsync on directories, so new files could be \
                 lost in a crash. Use a directory on a local file system, such as ext4 or XFS: {e}"
            );
            io::Error::new(e.kind(), text)
        }
        _ => e,
    })?;
    note_sync(dir);
    Ok(())
}

/// The lock is held for as long as the file is open.
struct StdLock {
    _file: File,
}

impl DiskLock for StdLock {}

fn entry(name: String, meta: &std::fs::Metadata) -> DirEntry {
    DirEntry {
        name,
        is_dir: meta.is_dir(),
        len: if meta.is_dir() { 0 } else { meta.len() },
    }
}

/// Syncs a directory, ignoring the error if the file system does not support that. Examples are
/// directories that a virtual machine shares with its host, and CIFS on old kernels. Valkey accepts
/// such file systems too, but a shard's log cannot be stored on them.
///
/// # Errors
/// Returns any other disk error.
pub fn sync_names(dir: &Path) -> io::Result<()> {
    match sync_all_names(dir) {
        Err(e) if e.kind() == io::ErrorKind::InvalidInput => Ok(()),
        synced => synced,
    }
}

fn sync_dir(path: &Path, is_lenient: bool) -> io::Result<()> {
    let dir = match path.as_os_str().is_empty() {
        true => Path::new("."),
        false => path,
    };
    let synced = match is_lenient {
        true => sync_names(dir),
        false => sync_all_names(dir),
    };
    at(dir, synced)
}

impl Disk for StdDisk {
    /// A node keeps all its logs and snapshots in one directory.
    fn pacer(&self) -> &Pacer {
        static PACER: LazyLock<Pacer> = LazyLock::new(Pacer::default);
        &PACER
    }

    fn open<'a>(&'a self, path: &'a Path, mode: OpenMode) -> DiskFuture<'a, Box<dyn DiskFile>> {
        let path = path.to_path_buf();
        run(move || {
            let mut options = OpenOptions::new();
            options.read(true);
            match mode {
                OpenMode::Read => &mut options,
                OpenMode::ReadWrite => options.write(true),
                OpenMode::Create => options.write(true).create(true).truncate(false),
                OpenMode::Truncate => options.write(true).create(true).truncate(true),
                OpenMode::CreateNew => options.write(true).create_new(true),
            };
            let file = Arc::new(at(&path, options.open(&path))?);
            Ok(Box::new(StdFile {
                file,
                path: Arc::new(path),
            }) as Box<dyn DiskFile>)
        })
    }

    fn read_direct(&self, reads: &mut Vec<DirectRead>) {
        super::aio::submit(reads);
    }

    fn read_blocking(&self, extent: Extent, timeout: Duration) -> io::Result<Bytes> {
        super::direct::read_blocking(extent, timeout)
    }

    fn offload(&self, work: DiskFuture<'static, ()>) -> DiskFuture<'static, ()> {
        Box::pin(async move {
            let (done, result) = tokio::sync::oneshot::channel();
            POOL.spawn(Box::pin(async move { POOL.finish(done, work.await) }))?;
            result.await.map_err(io::Error::other)?
        })
    }

    fn rename<'a>(&'a self, from: &'a Path, to: &'a Path) -> DiskFuture<'a, ()> {
        let (from, to) = (from.to_path_buf(), to.to_path_buf());
        run(move || at(&to, std::fs::rename(&from, &to)))
    }

    fn remove<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        let path = path.to_path_buf();
        run(move || at(&path, super::reclaim::remove(&path)))
    }

    fn remove_dir_all<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        let path = path.to_path_buf();
        run(move || {
            let remove = |path: &Path| match std::fs::remove_dir_all(path) {
                Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
                other => at(path, other),
            };
            if path.extension().is_some_and(|extension| extension == GONE) {
                return remove(&path);
            }
            // Rename first, so that a crash never leaves a partly deleted directory under its
            // original name.
            let gone = with_suffix(&path, &format!(".{GONE}"));
            remove(&gone)?;
            match std::fs::rename(&path, &gone) {
                Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
                other => at(&path, other)?,
            }
            if let Some(parent) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
                at(parent, sync_all_names(parent))?;
            }
            remove(&gone)
        })
    }

    fn create_dir_all<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        let path = path.to_path_buf();
        run(move || {
            at(&path, std::fs::create_dir_all(&path))?;
            // Sync every ancestor, so that each new directory entry is durable.
            for dir in path.ancestors().skip(1) {
                let dir = if dir.as_os_str().is_empty() {
                    Path::new(".")
                } else {
                    dir
                };
                // Stop at an ancestor that cannot be opened. This process cannot have created it,
                // so it needs no sync.
                if File::open(dir).is_err() {
                    break;
                }
                match sync_all_names(dir) {
                    // Stop at an ancestor that does not support sync, such as one on autofs or
                    // squashfs. This process cannot have created it.
                    Err(e) if e.kind() == io::ErrorKind::InvalidInput => break,
                    synced => at(dir, synced)?,
                }
            }
            Ok(())
        })
    }

    fn list<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Vec<DirEntry>> {
        let path = path.to_path_buf();
        run(move || {
            let mut entries = Vec::new();
            for item in at(&path, std::fs::read_dir(&path))? {
                let item = at(&path, item)?;
                let Ok(name) = item.file_name().into_string() else {
                    continue;
                };
                match item.metadata() {
                    Ok(meta) => entries.push(entry(name, &meta)),
                    // Removed since the directory was read.
                    Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                    Err(e) => return at(&path, Err(e)),
                }
            }
            entries.sort();
            Ok(entries)
        })
    }

    fn stat<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Option<DirEntry>> {
        let path = path.to_path_buf();
        run(move || match std::fs::metadata(&path) {
            Ok(meta) => {
                let name = path
                    .file_name()
                    .unwrap_or_default()
                    .to_string_lossy()
                    .into_owned();
                Ok(Some(entry(name, &meta)))
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => at(&path, Err(e)),
        })
    }

    fn sync_dir<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        let (path, is_lenient) = (path.to_path_buf(), self.is_lenient);
        run(move || sync_dir(&path, is_lenient))
    }

    /// Runs all steps in one blocking task. Running each step separately would wake a pool thread
    /// and then the runtime every time, which on a busy machine takes longer than the disk I/O.
    fn replace<'a>(&'a self, path: &'a Path, data: Bytes) -> DiskFuture<'a, ()> {
        self.replace_on(&POOL, path, data)
    }

    fn lock<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Box<dyn DiskLock>> {
        let path = path.to_path_buf();
        run(move || {
            let mut options = OpenOptions::new();
            options.read(true).write(true).create(true).truncate(false);
            let file = at(&path, options.open(&path))?;
            match file.try_lock() {
                Ok(()) => Ok(Box::new(StdLock { _file: file }) as Box<dyn DiskLock>),
                Err(std::fs::TryLockError::WouldBlock) => Err(io::Error::new(
                    io::ErrorKind::WouldBlock,
                    format!("{}: locked by another process", path.display()),
                )),
                Err(std::fs::TryLockError::Error(e)) => at(&path, Err(e)),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    #[tokio::test]
    async fn replace_overwrites_the_whole_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("nodes.conf");
        for text in ["a long text", "short"] {
            let replaced = StdDisk::new().replace(&path, Bytes::from(text)).await;
            replaced.expect("replaced");
            assert_eq!(std::fs::read_to_string(&path).expect("read"), text);
        }
        // A file cannot replace a directory.
        let taken = dir.path().join("taken");
        std::fs::create_dir(&taken).expect("a directory");
        let refused = StdDisk::new().replace(&taken, Bytes::new()).await;
        refused.expect_err("a directory is there");
        let names = StdDisk::new().list(dir.path()).await.expect("listed");
        assert_eq!(names.len(), 2, "{names:?}");
    }

    /// Drains and returns the synced paths at or below `dir`, relative to `dir` and without
    /// temporary file suffixes.
    fn synced(dir: &Path) -> Vec<String> {
        let below = |path: &PathBuf| Some(path.strip_prefix(dir).ok()?.display().to_string());
        let mut synced = SYNCED.lock().expect("no panic");
        let names = synced.iter().filter_map(below);
        let names = names.map(|name| name.split(".0").next().unwrap_or_default().to_owned());
        let names = names.collect();
        synced.retain(|path| !path.starts_with(dir));
        names
    }

    /// Durable operations must issue their syncs. Tests that kill the process cannot detect a
    /// missing sync, because the page cache keeps the data.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn durable_operations_issue_syncs() {
        let disk = StdDisk::new();
        // `/dev/null` cannot be synced, so an error proves that the sync reached the kernel.
        let null = disk.open(Path::new("/dev/null"), OpenMode::ReadWrite).await;
        let refused = null.expect("open").sync().await;
        refused.expect_err("the sync must reach the kernel");

        let parent = tempfile::tempdir().expect("a directory");
        let parent = parent.path();
        let dir = parent.join("a/b");
        disk.create_dir_all(&dir).await.expect("made");
        assert_eq!(synced(parent), ["a", ""]);
        let file = disk.open(&dir.join("log"), OpenMode::Create).await;
        let file = file.expect("open");
        file.write_at(0, Bytes::from("x")).await.expect("written");
        assert!(synced(parent).is_empty());
        file.sync().await.expect("synced");
        disk.sync_dir(&dir).await.expect("synced");
        assert_eq!(synced(parent), ["a/b/log", "a/b"]);
        let replaced = disk.replace(&dir.join("identity"), Bytes::from("x")).await;
        replaced.expect("replaced");
        assert_eq!(synced(parent), ["a/b/identity", "a/b"]);
        disk.remove_dir_all(&dir).await.expect("removed");
        assert_eq!(synced(parent), ["a"]);
        sync_names(parent).expect("synced");
        assert_eq!(synced(parent), [""]);
    }

    /// Creating a directory must succeed below an ancestor that cannot be synced, because home
    /// directories may be below an autofs mount point.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_directory_may_be_below_one_that_cannot_be_synced() {
        let dir = tempfile::tempdir().expect("a directory");
        // Reach the same directory through procfs, which cannot be synced.
        let below = dir.path().strip_prefix("/").expect("an absolute path");
        let path = Path::new("/proc/self/root").join(below).join("raft");
        StdDisk::new().create_dir_all(&path).await.expect("made");
        assert!(dir.path().join("raft").is_dir());
    }

    /// Checks that only nodes with a log require support for syncing directories. Otherwise a node
    /// without a log could not start in a directory shared with a VM host.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn only_logs_need_a_file_system_that_syncs_directories() {
        let (strict, lenient) = (StdDisk::new(), StdDisk::for_plain_nodes());
        for (disk, is_synced) in [(strict, false), (lenient, true)] {
            // procfs does not support directory sync.
            let synced = disk.sync_dir(Path::new("/proc")).await;
            assert_eq!(synced.is_ok(), is_synced, "{synced:?}");
            let error = synced.err().map(|it| it.to_string());
            assert!(error.is_none_or(|it| it.contains("fsync on directories")));
            let nowhere = disk.sync_dir(Path::new("/proc/none")).await;
            assert!(nowhere.is_err());
        }
    }

    /// Dropping the future of a replacement must cancel it. A late replacement could overwrite
    /// newer content, or refer to files that have since been removed.
    #[tokio::test]
    async fn dropping_the_future_cancels_the_replacement() {
        static SINGLE: Pool = Pool::new(1, std::time::Duration::ZERO);
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("current");
        let (go_on, hangs) = std::sync::mpsc::channel::<()>();
        let busy = SINGLE.run(Box::new(move || hangs.recv().expect("released")));
        busy.expect("a thread");
        let mut replaced = StdDisk::new().replace_on(&SINGLE, &path, Bytes::from("old"));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(replaced.as_mut().poll(&mut cx).is_pending());
        drop(replaced);
        go_on.send(()).expect("the thread waits");
        // This runs on the only thread, after the cancelled replacement.
        let exists = run_on(&SINGLE, move || path.try_exists()).await;
        assert!(!exists.expect("looked for"));
    }

    #[tokio::test]
    async fn reserve_zero_fills_and_preserves_content() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("log");
        let opened = StdDisk::new().open(&path, OpenMode::CreateNew).await;
        let file = opened.expect("new");
        let content = Bytes::from_static(b"an entry");
        file.write_at(0, content.clone()).await.expect("written");
        let end = 2 * ZEROS.len() as u64 + 5;
        for end in [end, 3] {
            file.reserve(end).await.expect("room");
        }
        let read = file.read_at(0, 4 * ZEROS.len()).await.expect("read");
        assert_eq!(read.len() as u64, end);
        let (before, behind) = read.split_at(content.len());
        assert_eq!(before, &content[..]);
        assert!(behind.iter().all(|byte| *byte == 0));
    }

    /// The directory lock must be exclusive, or two processes could write to the same log.
    #[tokio::test]
    async fn directory_lock_is_exclusive() {
        let dir = tempfile::tempdir().expect("a directory");
        let (disk, path) = (StdDisk::new(), dir.path().join("lock"));
        let held = disk.lock(&path).await.expect("it is free");
        let refused = disk.lock(&path).await.err().map(|error| error.kind());
        assert_eq!(refused, Some(io::ErrorKind::WouldBlock));
        drop(held);
        disk.lock(&path).await.expect("it is free again");
    }

    /// Only `OpenMode::Truncate` may discard a file's content, because truncating in any other mode
    /// would lose data.
    #[tokio::test]
    async fn only_truncate_mode_discards_content() {
        let dir = tempfile::tempdir().expect("a directory");
        let (disk, path) = (StdDisk::new(), dir.path().join("log"));
        for (mode, left) in [
            (OpenMode::Read, "text"),
            (OpenMode::ReadWrite, "text"),
            (OpenMode::Create, "text"),
            (OpenMode::Truncate, ""),
        ] {
            std::fs::write(&path, "text").expect("written");
            let file = disk.open(&path, mode).await.expect("open");
            assert_eq!(file.len().await.expect("a length"), left.len() as u64);
            let content = std::fs::read_to_string(&path).expect("read");
            assert_eq!(content, left, "{mode:?}");
        }
        let taken = disk.open(&path, OpenMode::CreateNew).await.err();
        let taken = taken.map(|error| error.kind());
        assert_eq!(taken, Some(io::ErrorKind::AlreadyExists));
    }

    /// Checks that running out of file descriptors is retried like a full disk. Otherwise a brief
    /// spike in client connections would stop the log permanently.
    #[cfg(target_os = "linux")]
    #[test]
    fn descriptor_exhaustion_is_retried_like_a_full_disk() {
        let is_waited_for = |code| {
            let failed = at::<()>(Path::new("log"), Err(io::Error::from_raw_os_error(code)));
            crate::disk::is_full(&failed.expect_err("it has failed"))
        };
        // ENFILE, EMFILE, ENOSPC and EDQUOT.
        assert_eq!([23, 24, 28, 122].map(is_waited_for), [true; 4]);
        // EIO, EACCES and EROFS.
        assert_eq!([5, 13, 30].map(is_waited_for), [false; 3]);
    }
}
