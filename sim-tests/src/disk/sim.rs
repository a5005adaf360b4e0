//! Implements the server's `Disk` trait on top of [`DiskCore`], adding simulated latency.

use super::core::{CrashReport, DiskCore, Inode};
use crate::rng::Rng;
use bytes::Bytes;
use holdfast_raft_log::disk::{
    DirEntry, DirectRead, Disk, DiskFile, DiskFuture, DiskLock, Extent, OpenMode, Pacer,
};
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// One node's disk, which outlives the node's processes. Clones refer to the same disk.
#[derive(Clone)]
pub struct SimDisk {
    shared: Arc<Shared>,
}

struct Shared {
    pacer: Pacer,
    core: Mutex<DiskCore>,
    /// Notified when an armed crash triggers.
    dead: tokio::sync::Notify,
}

impl SimDisk {
    /// Creates an empty disk that uses `rng` to decide faults.
    pub fn new(rng: Rng) -> SimDisk {
        let shared = Shared {
            pacer: Pacer::default(),
            core: Mutex::new(DiskCore::new(rng)),
            dead: tokio::sync::Notify::new(),
        };
        SimDisk {
            shared: Arc::new(shared),
        }
    }

    /// Locks the underlying disk, to set faults, crash it or inspect it. Do not hold the guard
    /// across an await.
    pub fn core(&self) -> MutexGuard<'_, DiskCore> {
        self.shared.core.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Simulates a power failure. The caller must already have stopped the node's tasks.
    pub fn crash(&self) -> CrashReport {
        self.core().crash()
    }

    /// Waits until an armed crash ([`DiskCore::crash_after`]) triggers. From then on, writes and
    /// syncs never complete.
    pub async fn died(&self) {
        loop {
            self.shared.dead.notified().await;
            if self.core().is_dead() {
                return;
            }
        }
    }

    /// Performs an operation without latency, for synchronous callers. If `changes` is set, it
    /// counts toward an armed crash.
    ///
    /// # Errors
    ///
    /// Fails if the operation fails or the crash has triggered.
    pub fn at_once<T>(
        &self,
        changes: bool,
        f: impl FnOnce(&mut DiskCore) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut core = self.core();
        if changes && core.burn() {
            drop(core);
            self.shared.dead.notify_one();
            return Err(io::Error::other("the machine has no power"));
        }
        f(&mut core)
    }

    /// Syncs the file's current content, with simulated latency.
    pub fn sync(&self, inode: Inode) -> DiskFuture<'_, ()> {
        let mark = self.core().mark(inode);
        self.op(Kind::Sync, move |core| core.sync_to(inode, mark?))
    }

    /// Performs an operation after its simulated latency, which is longer for syncs. Changes and
    /// syncs count toward an armed crash, and never complete once it has triggered.
    fn op<'a, T: Send + 'a>(
        &self,
        kind: Kind,
        f: impl FnOnce(&mut DiskCore) -> io::Result<T> + Send + 'a,
    ) -> DiskFuture<'a, T> {
        let disk = self.clone();
        Box::pin(async move {
            disk.wait(kind).await;
            let mut core = disk.core();
            core.admit()?;
            f(&mut core)
        })
    }

    /// Returns the operation's latency in µs, or `None` if the armed crash has triggered.
    fn begin(&self, kind: Kind) -> Option<u64> {
        let mut core = self.core();
        if kind != Kind::Read && core.burn() {
            return None;
        }
        Some(core.latency_us(kind == Kind::Sync))
    }

    async fn wait(&self, kind: Kind) {
        match self.begin(kind) {
            Some(0) => {}
            Some(us) => pass(us).await,
            None => {
                self.shared.dead.notify_one();
                std::future::pending().await
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Read,
    Change,
    Sync,
}

/// Sleeps in simulated time. Returns immediately in host builds, which only run this crate's unit
/// tests.
fn pass(us: u64) -> impl Future<Output = ()> + Send {
    #[cfg(madsim)]
    return madsim::time::sleep(Duration::from_micros(us));
    #[cfg(not(madsim))]
    {
        let _ = us;
        std::future::ready(())
    }
}

fn read_extent(core: &DiskCore, extent: &Extent) -> io::Result<Bytes> {
    let inode = core.open(extent.file.path())?;
    Ok(core.read_at(inode, extent.offset, extent.len)?.into())
}

fn dead() -> io::Error {
    io::Error::other("this handle belongs to a process that has ended")
}

struct SimFile {
    disk: SimDisk,
    inode: Inode,
    generation: u64,
    writable: bool,
    path: PathBuf,
}

impl SimFile {
    fn op<'a, T: Send + 'a>(
        &'a self,
        kind: Kind,
        f: impl FnOnce(&mut DiskCore) -> io::Result<T> + Send + 'a,
    ) -> DiskFuture<'a, T> {
        let done = self.disk.op(kind, move |core| {
            if core.generation() != self.generation {
                return Err(dead());
            }
            if kind == Kind::Change && !self.writable {
                return Err(io::Error::from(io::ErrorKind::PermissionDenied));
            }
            f(core)
        });
        let path = &self.path;
        Box::pin(async move {
            done.await
                .map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))
        })
    }
}

impl DiskFile for SimFile {
    fn read_at(&self, offset: u64, len: usize) -> DiskFuture<'_, Vec<u8>> {
        self.op(Kind::Read, move |core| {
            core.read_at(self.inode, offset, len)
        })
    }

    fn write_at(&self, offset: u64, data: Bytes) -> DiskFuture<'_, ()> {
        self.op(Kind::Change, move |core| {
            core.write_at(self.inode, offset, &data)
        })
    }

    fn len(&self) -> DiskFuture<'_, u64> {
        self.op(Kind::Read, move |core| core.len(self.inode))
    }

    fn set_len(&self, len: u64) -> DiskFuture<'_, ()> {
        self.op(Kind::Change, move |core| core.truncate(self.inode, len))
    }

    fn reserve(&self, end: u64) -> DiskFuture<'_, ()> {
        self.op(Kind::Change, move |core| core.extend(self.inode, end))
    }

    fn room(&self) -> DiskFuture<'_, Option<u64>> {
        Box::pin(std::future::ready(Ok(self.disk.core().room())))
    }

    fn sync(&self) -> DiskFuture<'_, ()> {
        // A sync covers the writes made before it starts, and makes them durable when it completes.
        let mark = self.disk.core().mark(self.inode);
        self.op(Kind::Sync, move |core| core.sync_to(self.inode, mark?))
    }
}

struct SimLock {
    disk: SimDisk,
    path: PathBuf,
    generation: u64,
}

impl DiskLock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        self.disk.core().unlock(&self.path, self.generation);
    }
}

impl Disk for SimDisk {
    fn pacer(&self) -> &Pacer {
        &self.shared.pacer
    }

    fn open<'a>(&'a self, path: &'a Path, mode: OpenMode) -> DiskFuture<'a, Box<dyn DiskFile>> {
        let disk = self.clone();
        let kind = match mode {
            OpenMode::Read | OpenMode::ReadWrite => Kind::Read,
            OpenMode::Create | OpenMode::Truncate | OpenMode::CreateNew => Kind::Change,
        };
        self.op(kind, move |core| {
            let inode = match mode {
                OpenMode::Read | OpenMode::ReadWrite => core.open(path)?,
                OpenMode::Create if core.stat(path).is_some() => core.open(path)?,
                OpenMode::Create | OpenMode::Truncate => core.create(path, false)?,
                OpenMode::CreateNew => core.create(path, true)?,
            };
            let generation = core.generation();
            let writable = mode != OpenMode::Read;
            Ok(Box::new(SimFile {
                disk,
                inode,
                generation,
                writable,
                path: path.to_path_buf(),
            }) as Box<dyn DiskFile>)
        })
    }

    fn read_direct(&self, reads: &mut Vec<DirectRead>) {
        for read in reads.drain(..) {
            let extent = read.extent.clone();
            let reading = self.op(Kind::Read, move |core| read_extent(core, &extent));
            // Like a sync, a direct read waits for the device. Reads thus overtake each other.
            let us = self.core().latency_us(true);
            tokio::spawn(async move {
                let result = reading.await;
                pass(us).await;
                read.complete(|_| result);
            });
        }
    }

    fn read_blocking(&self, extent: Extent, timeout: Duration) -> io::Result<Bytes> {
        let mut core = self.core();
        if Duration::from_micros(core.latency_us(false)) > timeout {
            return Err(io::ErrorKind::TimedOut.into());
        }
        core.admit()?;
        read_extent(&core, &extent)
    }

    fn rename<'a>(&'a self, from: &'a Path, to: &'a Path) -> DiskFuture<'a, ()> {
        self.op(Kind::Change, move |core| core.rename(from, to))
    }

    fn remove<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        self.op(Kind::Change, move |core| core.remove(path))
    }

    fn remove_dir_all<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        self.op(Kind::Change, move |core| core.remove_dir_all(path))
    }

    fn create_dir_all<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        self.op(Kind::Change, move |core| core.create_dir_all(path))
    }

    fn list<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Vec<DirEntry>> {
        self.op(Kind::Read, move |core| {
            let names = core.list(path)?;
            let entry = |name: String| {
                let (is_dir, len) = core.stat(&path.join(&name)).unwrap_or((false, 0));
                DirEntry { name, is_dir, len }
            };
            Ok(names.into_iter().map(entry).collect())
        })
    }

    fn stat<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Option<DirEntry>> {
        self.op(Kind::Read, move |core| {
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            Ok(core
                .stat(path)
                .map(|(is_dir, len)| DirEntry { name, is_dir, len }))
        })
    }

    fn sync_dir<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        self.op(Kind::Sync, move |core| core.sync_dir(path))
    }

    fn lock<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Box<dyn DiskLock>> {
        let disk = self.clone();
        self.op(Kind::Read, move |core| {
            core.lock(path)?;
            let generation = core.generation();
            Ok(Box::new(SimLock {
                disk,
                path: path.to_path_buf(),
                generation,
            }) as Box<dyn DiskLock>)
        })
    }
}
