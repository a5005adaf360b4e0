//! Mock disks for tests, one in memory and one with delayed syncs, and nodes that use them.

use crate::account::{Account, Charge};
use crate::core::files::{LoadRequest, LogIn, LogOut, RdbIn, RdbOut, SaveRequest, SyncPolicy};
use crate::core::host::Host;
use crate::persistence::aof::AofState;
use crate::tests::Test;
use holdfast_rdb::Draft;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

pub(crate) type Contents = BTreeMap<PathBuf, Vec<u8>>;

/// The parts of the files that reads return but that are not yet durable. A simulated power failure
/// discards them.
#[derive(Default)]
pub(crate) struct UnsyncedState {
    /// The old content of files whose directory has not been synced since they were replaced.
    pub(crate) names: Contents,
    /// Byte ranges that the kernel treats as written although their sync failed.
    pub(crate) bytes: BTreeMap<PathBuf, Range<usize>>,
}

#[derive(Clone, Default)]
pub(crate) struct Files {
    pub(crate) contents: Arc<Mutex<Contents>>,
    doubts: Arc<Mutex<UnsyncedState>>,
    /// If set, nothing is synced, and no further file can be saved or opened for appending.
    pub(crate) is_stuck: Arc<AtomicBool>,
    /// If set, all writes except RDB saves fail as on a full disk.
    pub(crate) is_full: Arc<AtomicBool>,
    /// If set, background saves complete immediately rather than only when awaited.
    pub(crate) completes: Arc<AtomicBool>,
    /// Whether syncing of appended data is turned off.
    pub(crate) rests: Arc<AtomicBool>,
    /// Memory in use in addition to the engine's own.
    pub(crate) used_memory: Arc<AtomicU64>,
    /// The current path of the file being appended to, which may be renamed while open.
    appended: Arc<Mutex<PathBuf>>,
}

impl Files {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Contents> {
        let contents = self.contents.lock();
        contents.unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self, path: &Path) -> io::Result<Vec<u8>> {
        let contents = self.lock();
        if path.parent().is_some_and(|dir| contents.contains_key(dir)) {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        let file = contents.get(path).cloned();
        file.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    pub(crate) fn put(&self, path: &Path, content: &[u8]) {
        self.lock().insert(path.into(), content.into());
    }

    pub(crate) fn doubts(&self) -> MutexGuard<'_, UnsyncedState> {
        self.doubts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn lose_power(&self) {
        let doubts = std::mem::take(&mut *self.doubts());
        let mut contents = self.lock();
        for (path, range) in doubts.bytes {
            if let Some(file) = contents.get_mut(&path) {
                file[range].fill(0);
            }
        }
        contents.extend(doubts.names);
    }

    fn appended(&self) -> MutexGuard<'_, PathBuf> {
        self.appended.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Host for Files {
    fn sleep(&self, _: Duration) {}

    fn memory(&self) -> (u64, u64) {
        (0, 0)
    }

    fn used_memory(&self) -> u64 {
        self.used_memory.load(Ordering::Relaxed)
    }

    fn cpu_seconds(&self) -> (f64, f64) {
        (0.0, 0.0)
    }

    fn seed(&self) -> u64 {
        7
    }

    fn open_rdb(&self, request: LoadRequest) -> io::Result<Box<dyn RdbIn>> {
        self.get(&request.path)?;
        Err(io::ErrorKind::Unsupported.into())
    }

    fn create_rdb(&self, request: SaveRequest) -> io::Result<Box<dyn RdbOut>> {
        if self.is_stuck.load(Ordering::Relaxed) {
            return Err(io::Error::other("there is no thread to be had"));
        }
        Ok(Box::new(Saved {
            files: self.clone(),
            path: request.path,
            is_over: false,
        }))
    }

    fn make_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn read_file(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.get(path)
    }

    fn file_head(&self, path: &Path) -> io::Result<(u64, Vec<u8>)> {
        let file = self.get(path)?;
        Ok((file.len() as u64, file.into_iter().take(8).collect()))
    }

    fn truncate_file(&self, path: &Path, len: u64) -> io::Result<()> {
        let mut file = self.get(path)?;
        file.truncate(len as usize);
        self.put(path, &file);
        Ok(())
    }

    fn write_back(&self, path: &Path, from: u64) -> io::Result<()> {
        let stays =
            |file: &PathBuf, range: &mut Range<usize>| file != path || (range.start as u64) < from;
        self.doubts().bytes.retain(stays);
        Ok(())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let stays = |file: &PathBuf, _: &mut Vec<u8>| file.parent() != Some(path);
        self.doubts().names.retain(stays);
        Ok(())
    }

    fn rename_file(&self, from: &Path, to: &Path) -> io::Result<()> {
        let file = self.get(from)?;
        self.lock().remove(from);
        self.put(to, &file);
        let mut appended = self.appended();
        if *appended == from {
            *appended = to.into();
        }
        self.sync_dir(to.parent().unwrap_or(to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.get(path)?;
        self.lock().remove(path);
        Ok(())
    }

    fn open_log_out(&self, path: &Path, _: SyncPolicy) -> io::Result<Box<dyn LogOut>> {
        if self.is_stuck.load(Ordering::Relaxed) {
            return Err(io::Error::other("too many open files"));
        }
        *self.appended() = path.into();
        Ok(Box::new(Appended {
            files: self.clone(),
            given: 0,
        }))
    }

    fn open_log_in(&self, path: &Path, from: u64) -> io::Result<Box<dyn LogIn>> {
        let rest = self.get(path)?.split_off(from as usize);
        Ok(Box::new(Commands(Some(rest))))
    }

    fn replace_file(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        if self.is_full.load(Ordering::Relaxed) {
            return Err(io::Error::other("no space is left"));
        }
        self.put(path, content);
        self.sync_dir(path.parent().unwrap_or(path))
    }
}

/// An RDB output whose file is created when the save is awaited.
pub(crate) struct Saved {
    pub(crate) files: Files,
    pub(crate) path: PathBuf,
    /// Whether all data has been submitted.
    pub(crate) is_over: bool,
}

impl RdbOut for Saved {
    fn offer(&mut self, _: Draft) -> Result<(), Draft> {
        Ok(())
    }

    fn give(&mut self, _: Draft) {}

    fn finish(&mut self) {
        self.is_over = true;
    }

    fn outcome(&mut self) -> Option<Result<(), String>> {
        if self.files.is_stuck.load(Ordering::Relaxed) {
            return Some(Err("no space is left".into()));
        }
        let is_whole = self.is_over && self.files.completes.load(Ordering::Relaxed);
        is_whole.then(|| self.wait())
    }

    fn wait(&mut self) -> Result<(), String> {
        self.files.put(&self.path, b"VALKEY");
        Ok(())
    }
}

pub(crate) struct Appended {
    pub(crate) files: Files,
    pub(crate) given: u64,
}

impl LogOut for Appended {
    fn append(&mut self, bytes: &[u8]) {
        self.given += bytes.len() as u64;
        let path = self.files.appended().clone();
        let mut files = self.files.lock();
        let file = files.entry(path).or_default();
        file.extend_from_slice(bytes);
    }

    fn commit(&mut self) {}

    fn switch(&mut self, path: &Path) -> io::Result<()> {
        *self.files.appended() = path.into();
        Ok(())
    }

    fn set_policy(&mut self, policy: SyncPolicy) {
        let rests = policy == SyncPolicy::Never;
        self.files.rests.store(rests, Ordering::Relaxed);
    }

    fn tick(&mut self) {}

    fn synced(&self) -> u64 {
        match self.files.is_stuck.load(Ordering::Relaxed) {
            true => 0,
            false => self.given,
        }
    }

    fn syncing(&self) -> u64 {
        self.given
    }

    fn failure(&self) -> Option<String> {
        let is_full = self.files.is_full.load(Ordering::Relaxed);
        is_full.then(|| "no space is left".into())
    }

    fn settle(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn drain(&mut self) {}

    fn close(&mut self) {}
}

/// A slow disk's progress: the bytes synced, and the bytes for which a sync was requested.
#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) synced: AtomicU64,
    pub(crate) syncing: AtomicU64,
    /// Number of once-per-second ticks received.
    pub(crate) ticks: AtomicU64,
    unwritten: Mutex<Charge>,
}

impl Disk {
    pub(crate) fn syncing(&self) -> u64 {
        self.syncing.load(Ordering::Relaxed)
    }

    pub(crate) fn finish(&self) {
        self.synced.store(self.syncing(), Ordering::Relaxed);
    }
}

/// An append-only file on a slow [`Disk`].
pub(crate) struct Behind {
    pub(crate) given: u64,
    pub(crate) disk: Arc<Disk>,
}

impl LogOut for Behind {
    fn charge_to(&mut self, account: &Account) {
        *self.disk.unwritten.lock().unwrap() = account.charge(0);
    }

    fn append(&mut self, bytes: &[u8]) {
        self.given += bytes.len() as u64;
        (self.disk.unwritten.lock().unwrap()).resize(self.unwritten() as usize);
    }

    fn commit(&mut self) {
        self.disk.syncing.store(self.given, Ordering::Relaxed);
    }

    fn switch(&mut self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn set_policy(&mut self, _: SyncPolicy) {}

    fn tick(&mut self) {
        self.disk.ticks.fetch_add(1, Ordering::Relaxed);
    }

    fn synced(&self) -> u64 {
        self.disk.synced.load(Ordering::Relaxed)
    }

    fn syncing(&self) -> u64 {
        self.disk.syncing()
    }

    fn unwritten(&self) -> u64 {
        self.given.saturating_sub(self.synced())
    }

    fn settles_soon(&mut self) -> bool {
        self.unwritten() == 0
    }

    fn failure(&self) -> Option<String> {
        None
    }

    fn settle(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn drain(&mut self) {}

    fn close(&mut self) {}
}

pub(crate) struct Commands(Option<Vec<u8>>);

impl LogIn for Commands {
    fn poll(&mut self) -> Option<io::Result<Vec<u8>>> {
        Some(Ok(self.0.take().unwrap_or_default()))
    }
}

/// Returns a node whose replies wait for the append-only file, and its slow disk.
pub(crate) fn node_on_slow_disk() -> (Test, Arc<Disk>) {
    let (mut t, ..) = node(&[("appendfsync", "always")]);
    let disk = Arc::<Disk>::default();
    crate::persistence::begin_logging(
        &mut t.ex,
        Box::new(Behind {
            given: 0,
            disk: disk.clone(),
        }),
    );
    t.ex.aof.set_state(AofState::On);
    (t, disk)
}

/// Returns a node with the given directives, its files, and the path of its append-only directory.
pub(crate) fn node(directives: &[(&str, &str)]) -> (Test, Files, PathBuf) {
    let mut t = Test::with(false, directives);
    let files = Files::default();
    t.ex.core.host = Box::new(files.clone());
    let dir = t.ex.core.config.path("appendonlydir");
    (t, files, dir)
}
