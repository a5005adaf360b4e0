//! Attachments: immutable files that the application's state and its snapshots refer to.
//!
//! A file is reference counted. The application holds it through an [`Attachment`], and a snapshot
//! through a [`List`]. Three rules make that safe across a crash:
//!
//! 1. A handle exists only after the file and its name are durable, so `snapshots/current` never
//!    lists a file that a crash could lose.
//! 2. A snapshot's list is dropped only after a `current` that replaces it is durable.
//! 3. Dropping a handle does no I/O, and a closed directory removes nothing. Files that no snapshot
//!    lists are removed at the next startup.
//!
//! A damaged or missing file is only marked. The application has a checksum for each record, and
//! can save the intact ones. Discarding the snapshot would lose data if the other copies were
//! damaged elsewhere.

mod handle;
mod list;
mod reader;
mod recovery;
mod staging;
#[cfg(all(test, not(madsim)))]
mod tests;
mod writer;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::{fmt, io};

use tokio::sync::Notify;

use crate::disk::{self, Disk, DiskFile, OpenMode};
use crate::group::rand_u64;
use crate::rt::lock;
pub use handle::Attachment;
pub(crate) use handle::File;
pub use list::AttachmentMeta;
pub(crate) use list::List;
pub use reader::AttachmentReader;
pub(crate) use staging::Staging;
pub use writer::AttachmentWriter;

const DIR: &str = "attachments";
const SUFFIX: &str = ".segment";
/// An empty file, through which the free space is queried.
const PROBE: &str = "room";

/// A directory of attachments. Clones share it.
#[derive(Clone)]
pub struct Attachments(Arc<Shared>);

struct Shared {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    is_in_group: bool,
    has_dir: AtomicBool,
    is_closed: AtomicBool,
    /// Never held during I/O, or while a [`File`] is dropped.
    state: Mutex<State>,
    /// Held while a file is removed or renamed, because a transfer can bring a released ID back.
    names: tokio::sync::Mutex<()>,
    released: Notify,
    disk_bytes: AtomicU64,
    /// The size of the files for which an [`Attachment`] exists.
    used_bytes: AtomicU64,
    reserved_bytes: AtomicU64,
    resident_bytes: AtomicU64,
    damage_count: AtomicU64,
}

#[derive(Default)]
struct State {
    files: BTreeMap<u128, Weak<File>>,
    /// The ID of each file to remove, and its part of `disk_bytes`.
    unused: Vec<(u128, u64)>,
    /// The same for files that no snapshot listed at startup.
    leftovers: Vec<(u128, u64)>,
}

impl State {
    fn is_held(&self, id: u128) -> bool {
        self.files.get(&id).is_some_and(|it| it.strong_count() > 0)
    }
}

impl Attachments {
    /// Returns a directory that belongs to no group. It is created on first use.
    pub fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> Attachments {
        Attachments::at(disk, dir, false)
    }

    pub(crate) fn of_group(disk: Arc<dyn Disk>, group_dir: &Path) -> Attachments {
        Attachments::at(disk, group_dir.join(DIR), true)
    }

    fn at(disk: Arc<dyn Disk>, dir: PathBuf, is_in_group: bool) -> Attachments {
        Attachments(Arc::new(Shared {
            disk,
            dir,
            is_in_group,
            has_dir: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            state: Mutex::default(),
            names: tokio::sync::Mutex::default(),
            released: Notify::new(),
            disk_bytes: AtomicU64::new(0),
            used_bytes: AtomicU64::new(0),
            reserved_bytes: AtomicU64::new(0),
            resident_bytes: AtomicU64::new(0),
            damage_count: AtomicU64::new(0),
        }))
    }

    /// Returns where the attachments of a group's snapshot file are.
    pub fn dir_of_snapshot(snapshot_file: &Path) -> PathBuf {
        match snapshot_file.parent().filter(|it| it.file_name().is_some()) {
            Some(snapshots) => snapshots.with_file_name(DIR),
            None => snapshot_file.with_file_name("..").join(DIR),
        }
    }

    pub fn file_name(id: u128) -> String {
        format!("{id:032x}{SUFFIX}")
    }

    /// Returns a random ID for [`Attachments::create`].
    pub fn new_id() -> u128 {
        (u128::from(rand_u64()) << 64) | u128::from(rand_u64())
    }

    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.0.disk
    }

    pub fn dir(&self) -> &Path {
        &self.0.dir
    }

    /// Returns whether `other` is a clone. Each start of a group has its own instance.
    pub fn is_same(&self, other: &Attachments) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns a file that a snapshot or a handle holds, even if it is damaged or missing.
    pub fn get(&self, id: u128) -> Option<Attachment> {
        self.file(id).map(Attachment::new)
    }

    /// Returns the size of all finished files that have not been removed.
    pub fn disk_bytes(&self) -> u64 {
        self.0.disk_bytes.load(Relaxed)
    }

    /// Returns the part of [`Attachments::disk_bytes`] for which no [`Attachment`] exists.
    pub fn snapshot_only_bytes(&self) -> u64 {
        self.disk_bytes()
            .saturating_sub(self.0.used_bytes.load(Relaxed))
    }

    /// Returns the free space, if it is known, less what the group needs for its log and its next
    /// snapshot. Writers do not enforce this limit.
    ///
    /// # Errors
    /// Fails on a disk error, or if the group has stopped.
    pub async fn room(&self) -> io::Result<Option<u64>> {
        let free = match self.open(&self.dir().join(PROBE), OpenMode::Create).await {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => Some(0),
            probe => probe?.room().await?,
        };
        Ok(free.map(|free| free.saturating_sub(self.0.reserved_bytes.load(Relaxed))))
    }

    /// Sets the size that a snapshot's own file may reach once no more attachments fit. 0 means that
    /// the application adds none.
    pub fn set_resident_bytes(&self, bytes: u64) {
        self.0.resident_bytes.store(bytes, Relaxed);
    }

    pub(crate) fn resident_bytes(&self) -> u64 {
        self.0.resident_bytes.load(Relaxed)
    }

    pub(crate) fn reserve(&self, bytes: u64) {
        self.0.reserved_bytes.store(bytes, Relaxed);
    }

    /// Returns how many files have been marked as damaged so far.
    pub fn damage_count(&self) -> u64 {
        self.0.damage_count.load(Relaxed)
    }

    /// Returns the damaged files for which an [`Attachment`] exists.
    pub fn damaged(&self) -> Vec<Attachment> {
        if self.damage_count() == 0 {
            return Vec::new();
        }
        let files = self.files().into_iter().filter_map(|it| it.upgrade());
        let damaged = files.filter(|it| it.is_damaged() && it.is_used());
        damaged.map(Attachment::new).collect()
    }

    pub fn has_unused(&self) -> bool {
        !self.is_closed() && !self.state().unused.is_empty()
    }

    /// Removes the files that nothing holds. Any that cannot be removed are left for the next
    /// startup. A group calls this itself.
    ///
    /// The future must not be cancelled while the directory is in use: a late removal could hit a
    /// file that has been received again.
    pub async fn remove_unused(&self) {
        loop {
            let _names = self.0.names.lock().await;
            let Some((id, len)) = self.state().unused.pop().filter(|_| !self.is_closed()) else {
                return;
            };
            if !self.state().is_held(id)
                && let Err(error) = disk::remove_if_present(&**self.disk(), &self.path(id)).await
            {
                tracing::warn!("failed to remove an unused segment: {error}");
            }
            self.0.disk_bytes.fetch_sub(len, Relaxed);
        }
    }

    /// Removes files as they are released, until the directory is closed.
    pub(crate) async fn remove_until_closed(self) {
        while !self.is_closed() {
            self.remove_unused().await;
            self.0.released.notified().await;
        }
    }

    /// Once this returns, no file is removed or replaced, and another group may use the directory.
    pub(crate) async fn close(&self) {
        self.0.is_closed.store(true, Relaxed);
        self.0.released.notify_one();
        drop(self.0.names.lock().await);
    }

    pub(crate) fn files(&self) -> Vec<Weak<File>> {
        self.state().files.values().cloned().collect()
    }

    fn file(&self, id: u128) -> Option<Arc<File>> {
        self.state().files.get(&id)?.upgrade()
    }

    /// Schedules a file for removal, unless it is held again by then.
    fn release(&self, id: u128, len: u64) {
        let mut state = self.state();
        if state.is_held(id) {
            self.0.disk_bytes.fetch_sub(len, Relaxed);
            return;
        }
        state.files.remove(&id);
        state.unused.push((id, len));
        drop(state);
        self.0.released.notify_one();
    }

    /// Opens a file for writing, and creates the directory if necessary. A deleted group directory
    /// is not recreated, because its absence shows that the log is lost.
    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        self.check_open()?;
        let group_dir = self.dir().parent().filter(|_| self.0.is_in_group);
        if !self.0.has_dir.load(Relaxed) {
            match group_dir {
                Some(dir) if self.disk().stat(dir).await?.is_none() => {}
                _ => self.disk().create_dir_all(self.dir()).await?,
            }
        }
        let opened = self.disk().open(path, mode).await;
        let is_gone = matches!(&opened, Err(error) if error.kind() == io::ErrorKind::NotFound);
        self.0.has_dir.store(!is_gone, Relaxed);
        opened
    }

    fn check_open(&self) -> io::Result<()> {
        match self.is_closed() {
            true => Err(io::Error::other("the group has stopped")),
            false => Ok(()),
        }
    }

    fn is_closed(&self) -> bool {
        self.0.is_closed.load(Relaxed)
    }

    fn path(&self, id: u128) -> PathBuf {
        self.dir().join(Attachments::file_name(id))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0.state)
    }
}

impl fmt::Debug for Attachments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Attachments").field(&self.dir()).finish()
    }
}
