//! An in-memory disk that can lose unsynced data.
//!
//! # Model
//!
//! A file is an inode with two versions of its content: `current`, which reads return (the page
//! cache), and `durable`, which survives a crash. The writes since the last successful sync are
//! `pending`.
//!
//! ```text
//!   write ──► current            sync ──► pending writes are applied to durable
//!        └──► pending            crash ─► per 512-byte sector: applied, or not (so writes are torn, lost,
//!                                         or leave holes of zeros), then current = durable
//! ```
//!
//! As on a real file system, directory entries are separate from file contents. Creating, renaming
//! and removing are visible immediately but durable only after [`DiskCore::sync_dir`]. A crash
//! keeps a prefix of the unsynced directory changes, because file system journals order metadata. A
//! synced file in an unsynced directory may therefore vanish, and a rename may survive without the
//! file's content.
//!
//! A failed sync behaves as on Linux: some pages reach the medium, the rest are marked clean
//! without being written, reads still return them, and the *next* sync succeeds. Code that trusts
//! that second sync loses data in the next crash.

use crate::rng::Rng;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

/// The atomic write unit of the medium, in bytes.
pub const SECTOR: u64 = 512;

/// The message of an error that [`Faults::io_error`] causes.
pub const INJECTED_ERROR: &str = "simulated I/O error";

/// Disk fault settings. All faults are disabled by default.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Faults {
    /// Probability that a sync fails; see the module documentation.
    pub fsync_error: f64,
    /// Probability that any asynchronous operation fails without an effect.
    pub io_error: f64,
    /// Disk capacity. A write that exceeds it stores what fits and then fails with `StorageFull`.
    pub capacity_bytes: Option<u64>,
    /// Whether every modification fails with `ReadOnlyFilesystem`.
    pub read_only: bool,
    /// Minimum and maximum sync latency in µs, sampled uniformly.
    pub sync_us: (u64, u64),
    /// Probability that an operation stalls for an additional `stall_us`.
    pub stall: f64,
    /// Duration of a stall in µs.
    pub stall_us: u64,
}

/// The effects of a crash on the disk, for the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CrashReport {
    /// Unsynced writes that fully reached the medium.
    pub kept: u64,
    /// Unsynced writes that were lost entirely.
    pub lost: u64,
    /// Unsynced writes of which only some sectors survived.
    pub torn: u64,
    pub names_undone: u64,
}

/// Cumulative counters of one disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskStats {
    pub written_bytes: u64,
    /// Successful file syncs.
    pub syncs: u64,
    /// Syncs that failed because of an injected fault.
    pub failed_syncs: u64,
}

/// Identifies a file's content independently of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Inode(u64);

/// A point-in-time copy of all files on a disk.
pub struct Copy {
    dirs: Vec<PathBuf>,
    files: Vec<(PathBuf, Vec<u8>)>,
}

enum Change {
    Write { offset: u64, data: Vec<u8> },
    Truncate(u64),
}

#[derive(Default)]
struct Content {
    /// Whether the last write precedes a power failure.
    predates_crash: bool,
    current: Vec<u8>,
    durable: Vec<u8>,
    pending: Vec<Change>,
    /// Number of changes that are no longer pending, which is also the sequence number of the first
    /// pending change.
    settled: u64,
}

enum NameChange {
    Link(PathBuf, Inode),
    Unlink(PathBuf),
    Rename(PathBuf, PathBuf),
}

/// The disk model; see the module documentation. All methods complete instantly, and callers
/// simulate latency by sleeping.
pub struct DiskCore {
    rng: Rng,
    next_inode: u64,
    contents: BTreeMap<Inode, Content>,
    names: BTreeMap<PathBuf, Inode>,
    durable_names: BTreeMap<PathBuf, Inode>,
    dirs: BTreeMap<PathBuf, Vec<NameChange>>,
    locks: BTreeMap<PathBuf, u64>,
    /// Incremented on every crash or kill. Handles from an earlier generation are rejected.
    generation: u64,
    fuse: Option<u64>,
    dead: bool,
    keeps_order: bool,
    /// The size from which free space is reported, if it is. Only [`Faults`] make writes fail.
    pub nominal_bytes: Option<u64>,
    faults: Faults,
    stats: DiskStats,
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(
        io::ErrorKind::NotFound,
        format!("{}: no such file", path.display()),
    )
}

fn apply(content: &mut Vec<u8>, offset: u64, data: &[u8]) {
    let (start, end) = (offset as usize, offset as usize + data.len());
    if content.len() < end {
        content.resize(end, 0);
    }
    content[start..end].copy_from_slice(data);
}

impl DiskCore {
    /// Creates an empty disk that uses `rng` to decide faults.
    pub fn new(rng: Rng) -> DiskCore {
        DiskCore {
            rng,
            next_inode: 1,
            contents: BTreeMap::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            dirs: BTreeMap::new(),
            locks: BTreeMap::new(),
            generation: 0,
            fuse: None,
            dead: false,
            keeps_order: false,
            nominal_bytes: None,
            faults: Faults::default(),
            stats: DiskStats::default(),
        }
    }

    /// Returns the current fault settings.
    pub fn faults(&self) -> &Faults {
        &self.faults
    }

    /// Replaces the fault settings.
    pub fn set_faults(&mut self, faults: Faults) {
        self.faults = faults;
    }

    /// Makes crashes preserve a prefix of each file's unsynced writes, without holes, as ext4 does
    /// for append-only files with `data=ordered`. Valkey's append-only file relies on this.
    pub fn keep_order(&mut self) {
        self.keeps_order = true;
    }

    pub fn stats(&self) -> DiskStats {
        self.stats
    }

    /// Returns the current generation, which a handle records when it is opened.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the total size of all linked files.
    pub fn used_bytes(&self) -> u64 {
        self.names
            .values()
            .filter_map(|i| self.contents.get(i))
            .map(|c| c.current.len() as u64)
            .sum()
    }

    /// Returns the free space, if this disk reports it.
    pub fn room(&self) -> Option<u64> {
        let size = self.faults.capacity_bytes.unwrap_or(self.nominal_bytes?);
        Some(size.saturating_sub(self.used_bytes()))
    }

    fn writable(&self) -> io::Result<()> {
        if self.faults.read_only {
            return Err(io::Error::new(
                io::ErrorKind::ReadOnlyFilesystem,
                "read-only file system",
            ));
        }
        Ok(())
    }

    fn parent(path: &Path) -> PathBuf {
        path.parent().map(Path::to_path_buf).unwrap_or_default()
    }

    fn name_change(&mut self, dir: PathBuf, change: NameChange) {
        self.dirs.entry(dir).or_default().push(change);
    }

    fn content(&self, inode: Inode) -> io::Result<&Content> {
        self.contents
            .get(&inode)
            .ok_or_else(|| io::Error::other("stale handle"))
    }

    fn content_mut(&mut self, inode: Inode) -> io::Result<&mut Content> {
        self.contents
            .get_mut(&inode)
            .ok_or_else(|| io::Error::other("stale handle"))
    }

    /// Creates a directory and its parents. Directory creation is durable immediately.
    pub fn create_dir_all(&mut self, path: &Path) -> io::Result<()> {
        if self.dirs.contains_key(path) {
            return Ok(());
        }
        self.writable()?;
        for p in path.ancestors() {
            self.dirs.entry(p.to_path_buf()).or_default();
        }
        Ok(())
    }

    /// Returns whether a file or directory exists at `path`.
    pub fn exists(&self, path: &Path) -> bool {
        self.names.contains_key(path) || self.dirs.contains_key(path)
    }

    /// Opens an existing file.
    pub fn open(&self, path: &Path) -> io::Result<Inode> {
        self.names.get(path).copied().ok_or_else(|| not_found(path))
    }

    /// Creates a file. If it already exists, fails if `fresh` is set and truncates it otherwise.
    pub fn create(&mut self, path: &Path, fresh: bool) -> io::Result<Inode> {
        self.writable()?;
        if let Some(&inode) = self.names.get(path) {
            if fresh {
                return Err(io::Error::new(
                    io::ErrorKind::AlreadyExists,
                    format!("{}: exists", path.display()),
                ));
            }
            self.truncate(inode, 0)?;
            return Ok(inode);
        }
        let dir = Self::parent(path);
        if !self.dirs.contains_key(&dir) {
            return Err(not_found(&dir));
        }
        let inode = Inode(self.next_inode);
        self.next_inode += 1;
        self.contents.insert(inode, Content::default());
        self.names.insert(path.to_path_buf(), inode);
        self.name_change(dir, NameChange::Link(path.to_path_buf(), inode));
        Ok(inode)
    }

    pub fn len(&self, inode: Inode) -> io::Result<u64> {
        Ok(self.content(inode)?.current.len() as u64)
    }

    /// Reads up to `len` bytes at `offset`, fewer at the end of the file.
    pub fn read_at(&self, inode: Inode, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let current = &self.content(inode)?.current;
        let start = (offset as usize).min(current.len());
        let end = start.saturating_add(len).min(current.len());
        Ok(current[start..end].to_vec())
    }

    /// Writes at `offset`, zero-filling any gap after the end of the file.
    pub fn write_at(&mut self, inode: Inode, offset: u64, data: &[u8]) -> io::Result<()> {
        self.writable()?;
        let mut fits = data.len();
        if let Some(capacity) = self.faults.capacity_bytes {
            let len = self.len(inode)?;
            let growth = (offset + data.len() as u64).saturating_sub(len);
            let room = capacity.saturating_sub(self.used_bytes());
            if growth > room {
                fits = data.len().saturating_sub((growth - room) as usize);
            }
        }
        self.stats.written_bytes += fits as u64;
        let content = self.content_mut(inode)?;
        if fits > 0 {
            content.predates_crash = false;
            apply(&mut content.current, offset, &data[..fits]);
            content.pending.push(Change::Write {
                offset,
                data: data[..fits].to_vec(),
            });
        }
        if fits < data.len() {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "no space left on device",
            ));
        }
        Ok(())
    }

    /// Appends `data` and returns the offset at which it was written.
    pub fn append(&mut self, inode: Inode, data: &[u8]) -> io::Result<u64> {
        let at = self.len(inode)?;
        self.write_at(inode, at, data)?;
        Ok(at)
    }

    /// Sets the file length, zero-filling if the file grows.
    pub fn truncate(&mut self, inode: Inode, len: u64) -> io::Result<()> {
        self.writable()?;
        let content = self.content_mut(inode)?;
        content.current.resize(len as usize, 0);
        content.pending.push(Change::Truncate(len));
        Ok(())
    }

    /// Extends the file with zeros to length `end`. Does nothing if it is already that long.
    pub fn extend(&mut self, inode: Inode, end: u64) -> io::Result<()> {
        let growth = end.saturating_sub(self.len(inode)?);
        let full = |capacity: u64| growth > capacity.saturating_sub(self.used_bytes());
        if self.faults.capacity_bytes.is_some_and(full) {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "no space left on device",
            ));
        }
        match growth {
            0 => self.writable(),
            _ => self.truncate(inode, end),
        }
    }

    /// Makes the file's content durable, unless a sync failure is injected; see the module
    /// documentation.
    pub fn sync(&mut self, inode: Inode) -> io::Result<()> {
        let mark = self.mark(inode)?;
        self.sync_to(inode, mark)
    }

    /// Returns the number of changes made to the file so far. A sync that starts now covers exactly
    /// these.
    pub fn mark(&self, inode: Inode) -> io::Result<u64> {
        let content = self.content(inode)?;
        Ok(content.settled + content.pending.len() as u64)
    }

    /// Completes a sync that started at `mark`. Writes made during the sync are not covered.
    pub fn sync_to(&mut self, inode: Inode, mark: u64) -> io::Result<()> {
        self.writable()?;
        let failed = self.faults.fsync_error > 0.0 && self.rng.chance(self.faults.fsync_error);
        if failed {
            self.stats.failed_syncs += 1;
            self.drop_pending(inode, &mut CrashReport::default());
            return Err(io::Error::other("I/O error on fsync"));
        }
        self.stats.syncs += 1;
        let content = self.content_mut(inode)?;
        let n = (mark.saturating_sub(content.settled) as usize).min(content.pending.len());
        content.settled += n as u64;
        for change in content.pending.drain(..n) {
            match change {
                Change::Write { offset, data } => apply(&mut content.durable, offset, &data),
                Change::Truncate(len) => content.durable.resize(len as usize, 0),
            }
        }
        Ok(())
    }

    /// Makes a directory's entries durable.
    pub fn sync_dir(&mut self, dir: &Path) -> io::Result<()> {
        self.writable()?;
        let Some(changes) = self.dirs.get_mut(dir) else {
            return Err(not_found(dir));
        };
        for change in std::mem::take(changes) {
            apply_name(&mut self.durable_names, change);
        }
        Ok(())
    }

    /// Renames a file, within or across directories, replacing any existing file at `to`.
    pub fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.writable()?;
        let inode = self.names.remove(from).ok_or_else(|| not_found(from))?;
        self.names.insert(to.to_path_buf(), inode);
        self.name_change(
            Self::parent(to),
            NameChange::Rename(from.to_path_buf(), to.to_path_buf()),
        );
        Ok(())
    }

    pub fn remove(&mut self, path: &Path) -> io::Result<()> {
        self.writable()?;
        self.names.remove(path).ok_or_else(|| not_found(path))?;
        self.name_change(Self::parent(path), NameChange::Unlink(path.to_path_buf()));
        Ok(())
    }

    /// Recursively removes a directory. The removal is durable immediately.
    pub fn remove_dir_all(&mut self, dir: &Path) -> io::Result<()> {
        self.writable()?;
        self.names.retain(|p, _| !p.starts_with(dir));
        self.durable_names.retain(|p, _| !p.starts_with(dir));
        self.dirs.retain(|p, _| !p.starts_with(dir));
        Ok(())
    }

    /// Returns whether `path` is a directory and the file's length, or `None` if it does not exist.
    pub fn stat(&self, path: &Path) -> Option<(bool, u64)> {
        if self.dirs.contains_key(path) {
            return Some((true, 0));
        }
        let inode = self.names.get(path)?;
        Some((
            false,
            self.contents
                .get(inode)
                .map_or(0, |c| c.current.len() as u64),
        ))
    }

    /// Arms a crash that triggers after `n` more changes (writes, syncs or directory changes). No
    /// later change is performed.
    pub fn crash_after(&mut self, n: u64) {
        self.fuse = Some(n);
    }

    /// Returns whether the file has not been written since a power failure.
    pub fn predates_crash(&self, path: &Path) -> bool {
        let content = self.names.get(path).and_then(|it| self.contents.get(it));
        content.is_some_and(|it| it.predates_crash)
    }

    /// Cancels an armed crash.
    pub fn disarm(&mut self) {
        self.fuse = None;
        self.dead = false;
    }

    /// Returns whether an armed crash has triggered.
    pub fn is_dead(&self) -> bool {
        self.dead
    }

    /// Counts one change toward an armed crash. Returns `true` once the crash has triggered.
    pub fn burn(&mut self) -> bool {
        match &mut self.fuse {
            Some(0) => {
                self.dead = true;
                true
            }
            Some(n) => {
                *n -= 1;
                false
            }
            None => false,
        }
    }

    /// Returns the sorted names of the files and directories directly in `dir`.
    pub fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        if !self.dirs.contains_key(dir) {
            return Err(not_found(dir));
        }
        let mut out: Vec<String> = self
            .names
            .keys()
            .chain(self.dirs.keys())
            .filter(|p| p.parent() == Some(dir))
            .filter_map(|p| p.file_name())
            .map(|n| n.to_string_lossy().into_owned())
            .collect();
        out.sort();
        Ok(out)
    }

    /// Acquires the lock at `path` for the current generation. Fails if it is already held.
    pub fn lock(&mut self, path: &Path) -> io::Result<()> {
        if self.locks.get(path) == Some(&self.generation) {
            return Err(io::Error::new(
                io::ErrorKind::WouldBlock,
                format!("{}: locked", path.display()),
            ));
        }
        self.locks.insert(path.to_path_buf(), self.generation);
        Ok(())
    }

    /// Releases a lock that was acquired in `generation`.
    pub fn unlock(&mut self, path: &Path, generation: u64) {
        if self.locks.get(path) == Some(&generation) {
            self.locks.remove(path);
        }
    }

    /// Samples the latency of the next operation in µs.
    pub fn latency_us(&mut self, sync: bool) -> u64 {
        let (lo, hi) = self.faults.sync_us;
        let mut us = if sync && hi > 0 {
            self.rng.range(lo, hi)
        } else {
            0
        };
        if self.faults.stall > 0.0 && self.rng.chance(self.faults.stall) {
            us += self.faults.stall_us;
        }
        us
    }

    /// Decides whether the next operation is executed.
    ///
    /// # Errors
    /// Fails as often as [`Faults::io_error`] specifies.
    pub fn admit(&mut self) -> io::Result<()> {
        if self.faults.io_error > 0.0 && self.rng.chance(self.faults.io_error) {
            return Err(io::Error::other(INJECTED_ERROR));
        }
        Ok(())
    }

    /// Simulates a power failure: unsynced data is randomly kept, lost or torn, and locks are
    /// released.
    pub fn crash(&mut self) -> CrashReport {
        let mut report = CrashReport::default();
        let inodes: Vec<Inode> = self.contents.keys().copied().collect();
        for inode in inodes {
            self.drop_pending(inode, &mut report);
            if let Some(c) = self.contents.get_mut(&inode) {
                c.current.clone_from(&c.durable);
                c.predates_crash = true;
            }
        }
        let dirs: Vec<PathBuf> = self.dirs.keys().cloned().collect();
        for dir in dirs {
            let changes = self
                .dirs
                .get_mut(&dir)
                .map(std::mem::take)
                .unwrap_or_default();
            let keep = self.rng.index(changes.len() + 1);
            report.names_undone += (changes.len() - keep) as u64;
            for change in changes.into_iter().take(keep) {
                apply_name(&mut self.durable_names, change);
            }
        }
        self.names = self.durable_names.clone();
        self.collect();
        self.generation += 1;
        self.disarm();
        report
    }

    /// Simulates a process kill: the page cache survives, and locks are released.
    pub fn kill(&mut self) {
        self.generation += 1;
        self.disarm();
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&mut self) {
        self.contents.clear();
        self.names.clear();
        self.durable_names.clear();
        self.dirs.clear();
        self.generation += 1;
    }

    /// Copies the current contents of all files, including unsynced data. The process may still be
    /// running.
    pub fn copy(&self) -> Copy {
        let read = |(path, inode): (&PathBuf, &Inode)| {
            let content = self.contents.get(inode)?;
            Some((path.clone(), content.current.clone()))
        };
        Copy {
            dirs: self.dirs.keys().cloned().collect(),
            files: self.names.iter().filter_map(read).collect(),
        }
    }

    /// Durably replaces the disk's contents with `copy`.
    pub fn restore(&mut self, copy: Copy) {
        self.wipe();
        let names = copy.dirs.into_iter().map(|dir| (dir, Vec::new()));
        self.dirs.extend(names);
        for (path, data) in copy.files {
            let inode = Inode(self.next_inode);
            self.next_inode += 1;
            let content = Content {
                current: data.clone(),
                durable: data,
                ..Content::default()
            };
            self.contents.insert(inode, content);
            self.names.insert(path.clone(), inode);
            self.durable_names.insert(path, inode);
        }
    }

    /// Flips the bits in `mask` of one byte, both on the medium and in the page cache. Returns
    /// `false` if the byte does not exist.
    pub fn corrupt(&mut self, path: &Path, offset: u64, mask: u8) -> bool {
        let Some(c) = self.names.get(path).and_then(|i| self.contents.get_mut(i)) else {
            return false;
        };
        let mut hit = false;
        for content in [&mut c.current, &mut c.durable] {
            if let Some(byte) = content.get_mut(offset as usize) {
                *byte ^= mask;
                hit = true;
            }
        }
        hit
    }

    /// Returns all files and their lengths, sorted by path.
    pub fn files(&self) -> Vec<(PathBuf, u64)> {
        let len = |i: &Inode| self.contents.get(i).map_or(0, |c| c.current.len() as u64);
        self.names
            .iter()
            .map(|(p, i)| (p.clone(), len(i)))
            .collect()
    }

    /// Writes a random subset of the pending sectors to the medium and discards the rest.
    fn drop_pending(&mut self, inode: Inode, report: &mut CrashReport) {
        let keeps_order = self.keeps_order;
        let Some(content) = self.contents.get_mut(&inode) else {
            return;
        };
        let rng = &mut self.rng;
        // Choose a survival rate per file and crash: no sectors, all sectors, or a random fraction.
        let keep = match rng.below(4) {
            0 => 0.0,
            1 => 1.0,
            _ => (rng.below(999) + 1) as f64 / 1000.0,
        };
        let mut has_lost = false;
        let mut survives = |rng: &mut Rng| {
            let kept = rng.chance(keep) && !(keeps_order && has_lost);
            has_lost |= !kept;
            kept
        };
        let durable = &mut content.durable;
        content.settled += content.pending.len() as u64;
        for change in content.pending.drain(..) {
            match change {
                // Truncations can be lost too. A real file system journal orders size changes, but
                // losing a truncation only restores bytes that the checksums must handle anyway.
                Change::Truncate(len) => {
                    if survives(rng) {
                        durable.resize(len as usize, 0);
                    }
                }
                Change::Write { offset, data } => {
                    let (mut kept, mut total) = (0, 0);
                    let mut at = 0u64;
                    while at < data.len() as u64 {
                        let sector_end = (offset + at) / SECTOR * SECTOR + SECTOR;
                        let end = (sector_end - offset).min(data.len() as u64);
                        total += 1;
                        if survives(rng) {
                            kept += 1;
                            apply(durable, offset + at, &data[at as usize..end as usize]);
                        }
                        at = end;
                    }
                    match kept {
                        0 => report.lost += 1,
                        k if k == total => report.kept += 1,
                        _ => report.torn += 1,
                    }
                }
            }
        }
    }

    /// Frees unlinked inodes. Only called after a crash, because an open handle keeps a removed
    /// file alive.
    fn collect(&mut self) {
        let live: std::collections::BTreeSet<Inode> = self.names.values().copied().collect();
        self.contents.retain(|i, _| live.contains(i));
    }
}

fn apply_name(names: &mut BTreeMap<PathBuf, Inode>, change: NameChange) {
    match change {
        NameChange::Link(path, inode) => {
            names.insert(path, inode);
        }
        NameChange::Unlink(path) => {
            names.remove(&path);
        }
        NameChange::Rename(from, to) => {
            if let Some(inode) = names.remove(&from) {
                names.insert(to, inode);
            }
        }
    }
}
