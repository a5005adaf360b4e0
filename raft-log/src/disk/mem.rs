//! An in-memory disk for tests that models which data survives a power failure.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{
    DirEntry, DirectRead, Disk, DiskFile, DiskFuture, DiskLock, Extent, OpenMode, Pacer, Parts,
};

/// How much unsynced data survives a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    LoseUnsynced,
    KeepAll,
    /// The seed selects a subset of each file's writes, each complete or torn, and a subset of the
    /// directory changes.
    Torn(u64),
}

/// An in-memory file system. Clones share the same state.
#[derive(Clone, Default)]
pub struct MemDisk {
    pacer: Pacer,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    dirs: BTreeSet<PathBuf>,
    names: BTreeMap<PathBuf, u64>,
    durable_names: BTreeMap<PathBuf, u64>,
    inodes: BTreeMap<u64, Inode>,
    next_inode: u64,
    locks: BTreeSet<PathBuf>,
    /// Number of mutations left before the simulated power failure.
    changes_left: Option<u64>,
    changes: u64,
    syncs: u64,
    fail_syncs: bool,
    hold_syncs: bool,
    /// Wakers of the syncs blocked by `hold_syncs`.
    held: Vec<Waker>,
    sync_time: Duration,
    hold_reads: bool,
    held_reads: Vec<DirectRead>,
    capacity: Option<u64>,
    refuse_opening: bool,
    /// Inodes that cannot be opened.
    denied: Vec<u64>,
    /// An inode that cannot be written, and the error.
    unwritable: Option<(u64, io::ErrorKind)>,
    /// Incremented on each crash to invalidate older handles.
    generation: u64,
}

#[derive(Default)]
struct Inode {
    current: Vec<u8>,
    synced: Vec<u8>,
    pending: Vec<Pending>,
}

enum Pending {
    Write(u64, Bytes),
    SetLen(u64),
}

impl Pending {
    fn apply(&self, content: &mut Vec<u8>, keep: usize) {
        match self {
            Pending::Write(offset, data) => {
                let start = *offset as usize;
                let data = &data[..keep.min(data.len())];
                if content.len() < start + data.len() {
                    content.resize(start + data.len(), 0);
                }
                content[start..start + data.len()].copy_from_slice(data);
            }
            Pending::SetLen(len) => content.resize(*len as usize, 0),
        }
    }
}

/// SplitMix64, which is sufficient for choosing what survives a crash.
fn next(seed: &mut u64) -> u64 {
    *seed = seed.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let mut z = *seed;
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(
        io::ErrorKind::NotFound,
        format!("{}: not found", path.display()),
    )
}

fn power_off() -> io::Error {
    io::Error::other("the power is off")
}

impl State {
    /// Counts a mutation, or fails if the power is off or the handle is stale. Called before every
    /// mutation.
    fn change(&mut self, generation: u64) -> io::Result<()> {
        if generation != self.generation {
            return Err(power_off());
        }
        match &mut self.changes_left {
            Some(0) => return Err(power_off()),
            Some(left) => *left -= 1,
            None => {}
        }
        self.changes += 1;
        Ok(())
    }

    fn release_syncs(&mut self) {
        self.hold_syncs = false;
        self.held.drain(..).for_each(Waker::wake);
    }

    /// Simulates process exit, which invalidates open files and releases locks.
    fn end_process(&mut self) {
        self.generation += 1;
        self.changes_left = None;
        self.fail_syncs = false;
        self.release_syncs();
        self.locks.clear();
    }

    fn used(&self) -> u64 {
        self.names
            .values()
            .filter_map(|id| self.inodes.get(id))
            .map(|inode| inode.current.len() as u64)
            .sum()
    }
}

impl MemDisk {
    pub fn new() -> Self {
        Self::default()
    }

    fn lock_state(&self) -> MutexGuard<'_, State> {
        self.state
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Simulates a power failure. Open files and locks are invalidated, and `crash` determines
    /// which unsynced data survives. The disk is usable again afterwards.
    pub fn crash(&self, crash: Crash) {
        let mut state = self.lock_state();
        let state = &mut *state;
        state.end_process();
        let mut seed = match crash {
            Crash::Torn(seed) => seed,
            _ => 0,
        };
        for inode in state.inodes.values_mut() {
            let mut content = std::mem::take(&mut inode.synced);
            for op in inode.pending.drain(..) {
                match crash {
                    Crash::LoseUnsynced => {}
                    Crash::KeepAll => op.apply(&mut content, usize::MAX),
                    Crash::Torn(_) => match next(&mut seed) % 3 {
                        0 => {}
                        1 => op.apply(&mut content, usize::MAX),
                        _ => {
                            let len = match &op {
                                Pending::Write(_, data) => data.len() as u64,
                                Pending::SetLen(_) => 0,
                            };
                            op.apply(&mut content, (next(&mut seed) % (len + 1)) as usize);
                        }
                    },
                }
            }
            inode.current = content.clone();
            inode.synced = content;
        }
        let mut names = state.durable_names.clone();
        let touched: BTreeSet<PathBuf> = state
            .names
            .keys()
            .chain(state.durable_names.keys())
            .cloned()
            .collect();
        for path in touched {
            let keep = match crash {
                Crash::LoseUnsynced => false,
                Crash::KeepAll => true,
                Crash::Torn(_) => next(&mut seed).is_multiple_of(2),
            };
            if keep {
                match state.names.get(&path) {
                    Some(id) => names.insert(path, *id),
                    None => names.remove(&path),
                };
            }
        }
        state.durable_names = names.clone();
        state.names = names;
    }

    /// Simulates a process crash without a power failure. All written data stays visible to the
    /// next process, but unsynced data remains unsynced.
    pub fn kill(&self) {
        self.lock_state().end_process();
    }

    /// Allows `n` more mutations (writes, syncs, directory changes), then fails all further ones as
    /// if the power were off.
    pub fn power_off_after(&self, n: u64) {
        self.lock_state().changes_left = Some(n);
    }

    /// Returns the number of mutations so far.
    pub fn changes(&self) -> u64 {
        self.lock_state().changes
    }

    /// Returns the number of successful file syncs so far.
    pub fn syncs(&self) -> u64 {
        self.lock_state().syncs
    }

    /// Sets whether file syncs fail.
    pub fn fail_syncs(&self, fail: bool) {
        self.lock_state().fail_syncs = fail;
    }

    /// Blocks or unblocks file syncs.
    pub fn hold_syncs(&self, hold: bool) {
        let mut state = self.lock_state();
        if hold {
            state.hold_syncs = true;
        } else {
            state.release_syncs();
        }
    }

    /// Blocks or unblocks direct reads. Meanwhile, blocking reads time out at once.
    pub fn hold_reads(&self, hold: bool) {
        self.lock_state().hold_reads = hold;
        let mut held = std::mem::take(&mut self.lock_state().held_reads);
        self.read_direct(&mut held);
    }

    /// Sets the duration of each file sync.
    pub fn slow_syncs(&self, time: Duration) {
        self.lock_state().sync_time = time;
    }

    /// Limits the total size of all files. Writes that exceed the limit fail with `StorageFull`.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock_state().capacity = bytes;
    }

    /// Makes opening a file fail until it is replaced, as if its permissions were removed.
    pub fn deny(&self, path: &Path) {
        let mut state = self.lock_state();
        let inode = state.names.get(path).copied();
        state.denied.extend(inode);
    }

    /// Makes writes to one file fail with `error`, or lets them succeed again.
    pub fn fail_writes(&self, path: &Path, error: Option<io::ErrorKind>) {
        let mut state = self.lock_state();
        state.unwritable = state.names.get(path).copied().zip(error);
    }

    /// Sets whether opening a file fails, as if file descriptors were exhausted.
    pub fn refuse_opening(&self, refuse: bool) {
        self.lock_state().refuse_opening = refuse;
    }

    /// Returns a file's content without opening it.
    pub fn content(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.lock_state();
        let id = state.names.get(path)?;
        state.inodes.get(id).map(|inode| inode.current.clone())
    }

    /// Durably replaces a file's content, bypassing the [`Disk`] interface.
    pub fn set_content(&self, path: &Path, content: Vec<u8>) {
        let mut state = self.lock_state();
        let id = match state.names.get(path) {
            Some(id) => *id,
            None => {
                let id = state.next_inode;
                state.next_inode += 1;
                state.names.insert(path.to_path_buf(), id);
                state.durable_names.insert(path.to_path_buf(), id);
                id
            }
        };
        let inode = Inode {
            current: content.clone(),
            synced: content,
            pending: Vec::new(),
        };
        state.inodes.insert(id, inode);
    }

    /// Returns the paths of all files.
    pub fn files(&self) -> Vec<PathBuf> {
        self.lock_state().names.keys().cloned().collect()
    }

    fn done<'a, T: Send + 'a>(result: io::Result<T>) -> DiskFuture<'a, T> {
        Box::pin(std::future::ready(result))
    }
}

struct MemFile {
    disk: MemDisk,
    inode: u64,
    generation: u64,
}

impl MemFile {
    fn with<T>(&self, change: bool, f: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.disk.lock_state();
        if change {
            state.change(self.generation)?;
        } else if state.generation != self.generation {
            return Err(power_off());
        }
        f(&mut state)
    }
}

impl DiskFile for MemFile {
    fn read_at(&self, offset: u64, len: usize) -> DiskFuture<'_, Vec<u8>> {
        MemDisk::done(self.with(false, |state| {
            let content = &state.inodes.entry(self.inode).or_default().current;
            let start = (offset as usize).min(content.len());
            let end = start.saturating_add(len).min(content.len());
            Ok(content[start..end].to_vec())
        }))
    }

    fn write_at(&self, offset: u64, data: Bytes) -> DiskFuture<'_, ()> {
        MemDisk::done(self.with(true, |state| {
            if let Some((_, error)) = state.unwritable.filter(|(it, _)| *it == self.inode) {
                return Err(error.into());
            }
            if let Some(capacity) = state.capacity {
                let old = state.inodes.entry(self.inode).or_default().current.len() as u64;
                let grows = (offset + data.len() as u64).saturating_sub(old);
                if state.used() + grows > capacity {
                    return Err(io::Error::from(io::ErrorKind::StorageFull));
                }
            }
            let inode = state.inodes.entry(self.inode).or_default();
            let op = Pending::Write(offset, data);
            op.apply(&mut inode.current, usize::MAX);
            inode.pending.push(op);
            Ok(())
        }))
    }

    fn len(&self) -> DiskFuture<'_, u64> {
        MemDisk::done(self.with(false, |state| {
            Ok(state.inodes.entry(self.inode).or_default().current.len() as u64)
        }))
    }

    fn set_len(&self, len: u64) -> DiskFuture<'_, ()> {
        MemDisk::done(self.with(true, |state| {
            let inode = state.inodes.entry(self.inode).or_default();
            let op = Pending::SetLen(len);
            op.apply(&mut inode.current, usize::MAX);
            inode.pending.push(op);
            Ok(())
        }))
    }

    fn reserve(&self, end: u64) -> DiskFuture<'_, ()> {
        MemDisk::done(self.with(true, |state| {
            let inode = state.inodes.entry(self.inode).or_default();
            if end > inode.current.len() as u64 {
                let op = Pending::SetLen(end);
                op.apply(&mut inode.current, usize::MAX);
                inode.pending.push(op);
            }
            Ok(())
        }))
    }

    fn room(&self) -> DiskFuture<'_, Option<u64>> {
        MemDisk::done(self.with(false, |state| {
            let used = state.used();
            Ok(state.capacity.map(|bytes| bytes.saturating_sub(used)))
        }))
    }

    fn take(&self, _parts: Parts) -> DiskFuture<'_, ()> {
        MemDisk::done(self.with(true, |_| Ok(())))
    }

    fn sync(&self) -> DiskFuture<'_, ()> {
        let due = Instant::now() + self.disk.lock_state().sync_time;
        Box::pin(std::future::poll_fn(move |cx| {
            let left = due.saturating_duration_since(Instant::now());
            if !left.is_zero() {
                let waker = cx.waker().clone();
                // Use a thread as the timer, because the caller may not be on a runtime.
                std::thread::spawn(move || {
                    std::thread::sleep(left);
                    waker.wake();
                });
                return Poll::Pending;
            }
            let mut state = self.disk.lock_state();
            if state.hold_syncs && state.generation == self.generation {
                state.held.push(cx.waker().clone());
                return Poll::Pending;
            }
            drop(state);
            Poll::Ready(self.with(true, |state| {
                if state.fail_syncs {
                    return Err(io::Error::other("sync failed (injected)"));
                }
                state.syncs += 1;
                let inode = state.inodes.entry(self.inode).or_default();
                inode.synced = inode.current.clone();
                inode.pending.clear();
                Ok(())
            }))
        }))
    }
}

struct MemLock {
    disk: MemDisk,
    path: PathBuf,
    generation: u64,
}

impl DiskLock for MemLock {}

impl Drop for MemLock {
    fn drop(&mut self) {
        let mut state = self.disk.lock_state();
        if state.generation == self.generation {
            state.locks.remove(&self.path);
        }
    }
}

impl Disk for MemDisk {
    fn pacer(&self) -> &Pacer {
        &self.pacer
    }

    fn open<'a>(&'a self, path: &'a Path, mode: OpenMode) -> DiskFuture<'a, Box<dyn DiskFile>> {
        let mut state = self.lock_state();
        if state.refuse_opening {
            return Self::done(Err(io::ErrorKind::QuotaExceeded.into()));
        }
        let generation = state.generation;
        let known = state.names.get(path).copied();
        let result = match (mode, known) {
            (_, Some(id)) if state.denied.contains(&id) => {
                Err(io::ErrorKind::PermissionDenied.into())
            }
            (OpenMode::Read | OpenMode::ReadWrite | OpenMode::Create, Some(id)) => Ok(id),
            (OpenMode::CreateNew, Some(_)) => Err(io::Error::from(io::ErrorKind::AlreadyExists)),
            (OpenMode::Read | OpenMode::ReadWrite, None) => Err(not_found(path)),
            (OpenMode::Truncate, Some(id)) => state.change(generation).map(|()| {
                let inode = state.inodes.entry(id).or_default();
                inode.current.clear();
                inode.pending.push(Pending::SetLen(0));
                id
            }),
            (OpenMode::Create | OpenMode::Truncate | OpenMode::CreateNew, None) => {
                match path.parent() {
                    Some(dir) if !dir.as_os_str().is_empty() && !state.dirs.contains(dir) => {
                        Err(not_found(dir))
                    }
                    _ => state.change(generation).map(|()| {
                        let id = state.next_inode;
                        state.next_inode += 1;
                        state.names.insert(path.to_path_buf(), id);
                        id
                    }),
                }
            }
        };
        drop(state);
        Self::done(result.map(|inode| {
            Box::new(MemFile {
                disk: self.clone(),
                inode,
                generation,
            }) as Box<dyn DiskFile>
        }))
    }

    fn read_direct(&self, reads: &mut Vec<DirectRead>) {
        let mut state = self.lock_state();
        if state.hold_reads {
            state.held_reads.append(reads);
        }
        drop(state);
        for read in reads.drain(..) {
            read.complete(|extent| self.read_blocking(extent, Duration::ZERO));
        }
    }

    fn read_blocking(&self, extent: Extent, _timeout: Duration) -> io::Result<Bytes> {
        let (mut state, path) = (self.lock_state(), extent.file.path());
        let id = *state.names.get(path).ok_or_else(|| not_found(path))?;
        if state.hold_reads {
            return Err(io::ErrorKind::TimedOut.into());
        }
        if state.refuse_opening {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        if state.denied.contains(&id) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let content = &state.inodes.entry(id).or_default().current;
        let rest = content.get(extent.offset as usize..).unwrap_or_default();
        Ok(Bytes::copy_from_slice(&rest[..extent.len.min(rest.len())]))
    }

    fn rename<'a>(&'a self, from: &'a Path, to: &'a Path) -> DiskFuture<'a, ()> {
        let mut state = self.lock_state();
        let generation = state.generation;
        let result = state.change(generation).and_then(|()| {
            let id = state.names.remove(from).ok_or_else(|| not_found(from))?;
            state.names.insert(to.to_path_buf(), id);
            Ok(())
        });
        drop(state);
        Self::done(result)
    }

    fn remove<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        let mut state = self.lock_state();
        let generation = state.generation;
        let result = state
            .change(generation)
            .and_then(|()| match state.names.remove(path) {
                Some(_) => Ok(()),
                None => Err(not_found(path)),
            });
        drop(state);
        Self::done(result)
    }

    fn remove_dir_all<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        let mut state = self.lock_state();
        let generation = state.generation;
        let result = state.change(generation).map(|()| {
            state.names.retain(|name, _| !name.starts_with(path));
            state
                .durable_names
                .retain(|name, _| !name.starts_with(path));
            state.dirs.retain(|dir| !dir.starts_with(path));
        });
        drop(state);
        Self::done(result)
    }

    fn create_dir_all<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        let mut state = self.lock_state();
        let generation = state.generation;
        let result = state.change(generation).map(|()| {
            for dir in path.ancestors() {
                state.dirs.insert(dir.to_path_buf());
            }
        });
        drop(state);
        Self::done(result)
    }

    fn list<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Vec<DirEntry>> {
        let state = self.lock_state();
        if !state.dirs.contains(path) {
            drop(state);
            return Self::done(Err(not_found(path)));
        }
        let mut entries = Vec::new();
        for (name, id) in &state.names {
            if name.parent() == Some(path) {
                entries.push(DirEntry {
                    name: name
                        .file_name()
                        .unwrap_or_default()
                        .to_string_lossy()
                        .into_owned(),
                    is_dir: false,
                    len: state
                        .inodes
                        .get(id)
                        .map_or(0, |inode| inode.current.len() as u64),
                });
            }
        }
        for dir in &state.dirs {
            if dir.parent() == Some(path) {
                let name = dir
                    .file_name()
                    .unwrap_or_default()
                    .to_string_lossy()
                    .into_owned();
                entries.push(DirEntry {
                    name,
                    is_dir: true,
                    len: 0,
                });
            }
        }
        entries.sort();
        drop(state);
        Self::done(Ok(entries))
    }

    fn stat<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Option<DirEntry>> {
        let state = self.lock_state();
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let found = if let Some(id) = state.names.get(path) {
            let len = state
                .inodes
                .get(id)
                .map_or(0, |inode| inode.current.len() as u64);
            Some(DirEntry {
                name,
                is_dir: false,
                len,
            })
        } else if state.dirs.contains(path) {
            Some(DirEntry {
                name,
                is_dir: true,
                len: 0,
            })
        } else {
            None
        };
        drop(state);
        Self::done(Ok(found))
    }

    fn sync_dir<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        let mut state = self.lock_state();
        let generation = state.generation;
        let result = state.change(generation).map(|()| {
            let now: BTreeMap<PathBuf, u64> = state
                .names
                .iter()
                .filter(|(name, _)| name.parent() == Some(path))
                .map(|(name, id)| (name.clone(), *id))
                .collect();
            state
                .durable_names
                .retain(|name, _| name.parent() != Some(path));
            state.durable_names.extend(now);
        });
        drop(state);
        Self::done(result)
    }

    fn lock<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Box<dyn DiskLock>> {
        let mut state = self.lock_state();
        let generation = state.generation;
        let fresh = state.locks.insert(path.to_path_buf());
        drop(state);
        Self::done(if fresh {
            Ok(Box::new(MemLock {
                disk: self.clone(),
                path: path.to_path_buf(),
                generation,
            }) as Box<dyn DiskLock>)
        } else {
            Err(io::Error::new(
                io::ErrorKind::WouldBlock,
                format!("{}: locked", path.display()),
            ))
        })
    }
}
