//! A group's snapshot files on this node: at most one current snapshot, plus older ones that are
//! still being read or are [`kept`].
//!
//! `snapshots/current` names the current snapshot. It is replaced atomically once the snapshot file
//! is durable. Any other file that is not kept is a leftover, and is removed at startup.
//! `current` contains a `SnapshotHeader` of the Raft protocol, followed by its 4-byte crc32c.
//!
//! A witness compacts its log without having any application state. openraft compacts only up to a
//! snapshot, so a witness uses a *marker* instead: a `current` without a snapshot file. A marker is
//! never sent or installed.

mod kept;
mod verify;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_proto::Message;
use holdfast_proto::raft::SnapshotHeader;

use crate::disk::{self, Disk};
use crate::error::StartError;
use crate::log::{is_quarantined, quarantine, remove_quarantined};
use crate::raft::{
    LogId, SnapshotMeta, StoredMembership, log_id_from_wire, log_id_to_wire, membership_from_wire,
    membership_to_wire, opt_log_id,
};
use crate::rt::lock;
use crate::types::{EntryId, SnapshotInfo};

const DIR: &str = "snapshots";
const CURRENT: &str = "current";
const CURRENT_MAX: u64 = 1 << 20;
/// Suffix of snapshot file names, after the file's number.
const SUFFIX: &str = ".snapshot";
/// Error text for a snapshot that ends before the log begins.
const HAS_GAP: &str = "the log was compacted past the snapshot in this directory, as happens when \
     a running node's directory is copied. Part of the data is gone. If this directory is all \
     that is left, keep it: a .snapshot file is an RDB file";

/// A handle to a snapshot. On a witness it may be only a log position, without a file. The file is
/// removed once a newer snapshot has replaced it and the last clone has been dropped.
#[derive(Clone)]
pub struct Stored {
    pub meta: SnapshotMeta,
    pub file: Option<Arc<File>>,
}

pub struct File {
    pub path: PathBuf,
    pub len: u64,
    /// crc32c of the content. `None` if an early version wrote the file.
    pub(crate) checksum: Option<u32>,
    /// Whether the content read back differs from what was written.
    damaged: AtomicBool,
    /// The snapshot store to notify when the file is no longer used.
    home: Arc<Inner>,
    /// Set while it is unknown whether the `current` file on disk points to this snapshot, because
    /// a write of `current` failed or was cancelled. The snapshot file is then kept until the next
    /// startup.
    in_doubt: AtomicBool,
}

impl File {
    /// Returns whether `checksum`, computed over the whole file, matches. If not, marks the file as
    /// damaged.
    pub fn check(&self, checksum: u32) -> bool {
        let is_whole = self.checksum.is_none_or(|written| written == checksum);
        if !is_whole {
            self.damaged.store(true, Ordering::Relaxed);
        }
        is_whole
    }
}

impl Drop for File {
    fn drop(&mut self) {
        if !self.in_doubt.load(Ordering::Relaxed) {
            self.home.lock().unused.push(self.path.clone());
        }
    }
}

/// A guard for a file that is being received. Dropping it schedules the file for removal, because
/// the receiving RPC can be cancelled at any await point.
pub struct Unfinished {
    path: Option<PathBuf>,
    home: Arc<Inner>,
}

impl Unfinished {
    /// Disarms the guard, once a [`Stored`] owns the file.
    pub fn finished(mut self) {
        self.path = None;
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.home.lock().unused.extend(self.path.take());
    }
}

impl Stored {
    /// Returns the snapshot's description, or `None` if it is only a log position without a file,
    /// as on a witness.
    pub fn info(&self) -> Option<SnapshotInfo> {
        let file = self.file.as_ref()?;
        let last = EntryId::from(self.meta.last_log_id.as_ref()?);
        Some(SnapshotInfo {
            last,
            path: file.path.clone(),
            len: file.len,
            keep: crate::types::Keep(Some(file.clone())),
        })
    }

    /// Returns the size of the file, or 0 without one.
    pub fn bytes(&self) -> u64 {
        self.file.as_ref().map_or(0, |file| file.len)
    }

    pub fn index(&self) -> u64 {
        self.meta.last_log_id.map_or(0, |id| id.index)
    }

    /// Returns whether the file is damaged. A snapshot with the same last index may then replace
    /// it.
    pub fn is_damaged(&self) -> bool {
        let file = self.file.as_ref();
        file.is_some_and(|file| file.damaged.load(Ordering::Relaxed))
    }
}

struct Inner {
    state: Mutex<State>,
    /// Held while `current` is being replaced.
    adopting: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    current: Option<Stored>,
    /// By index. May include the current snapshot.
    kept: BTreeMap<u64, Stored>,
    /// Whether the store is closed, after which no snapshot is adopted.
    is_closed: bool,
    unused: Vec<PathBuf>,
    /// The number of the next file, higher than any found at startup.
    next: u64,
}

impl Inner {
    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

/// A handle to one group's snapshots.
#[derive(Clone)]
pub struct Snapshots {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    inner: Arc<Inner>,
}

impl Snapshots {
    /// Opens the snapshot directory and finds the current snapshot. [`Snapshots::clean`] removes
    /// leftover files.
    ///
    /// # Errors
    /// Returns [`StartError::Corrupt`] if `current` is damaged, or the file it names is missing or
    /// has the wrong length.
    pub async fn open(disk: Arc<dyn Disk>, group_dir: &Path) -> Result<Snapshots, StartError> {
        let dir = group_dir.join(DIR);
        disk.create_dir_all(&dir).await?;
        // The previous process may have been killed between a rename and its sync. `current` must
        // be durable before the log is compacted based on it.
        disk.sync_dir(&dir).await?;
        let inner = Arc::new(Inner {
            state: Mutex::default(),
            adopting: tokio::sync::Mutex::default(),
        });
        let snapshots = Snapshots {
            disk: disk.clone(),
            dir: dir.clone(),
            inner,
        };
        let path = dir.join(CURRENT);
        let corrupt = |file: &Path, what: &str| StartError::Corrupt {
            file: file.to_path_buf(),
            offset: 0,
            what: what.into(),
        };
        let mut named = None;
        if disk.stat(&path).await?.is_some() {
            let data = match disk::read_all(&*disk, &path, CURRENT_MAX).await {
                Err(e) if disk::is_unreadable(&e) => return Err(corrupt(&path, &e.to_string())),
                read => Bytes::from(read?),
            };
            let header = parse(&data).map_err(|what| corrupt(&path, &what))?;
            let meta = meta_from_header(&header).map_err(|what| corrupt(&path, &what))?;
            let file = if header.snapshot_id.is_empty() {
                None
            } else {
                let file = dir.join(&header.snapshot_id);
                match disk.stat(&file).await? {
                    Some(entry) if entry.len == header.len => {}
                    Some(_) => {
                        return Err(corrupt(&file, "length differs from the recorded length"));
                    }
                    None => return Err(corrupt(&file, "the snapshot is gone")),
                }
                let home = snapshots.inner.clone();
                Some(Arc::new(File {
                    path: file,
                    len: header.len,
                    checksum: header.checksum,
                    damaged: AtomicBool::new(false),
                    home,
                    in_doubt: AtomicBool::new(false),
                }))
            };
            named = Some(header.snapshot_id.clone());
            snapshots.inner.lock().current = Some(Stored { meta, file });
        }
        for entry in disk.list(&dir).await? {
            if let Some(number) = number_of(&entry.name) {
                let mut state = snapshots.inner.lock();
                state.next = state.next.max(number.saturating_add(1));
            }
            let is_used = entry.name == CURRENT || Some(&entry.name) == named.as_ref();
            let path = dir.join(&entry.name);
            if !is_used && !entry.is_dir && !is_quarantined(&path) {
                snapshots.inner.lock().unused.push(path);
            }
        }
        snapshots.recover_kept().await;
        Ok(snapshots)
    }

    /// Verifies the checksum of the current snapshot.
    ///
    /// # Errors
    /// Same as [`File::verify`].
    pub async fn verify(&self) -> Result<(), StartError> {
        match self.current().and_then(|stored| stored.file) {
            Some(file) => file.verify_at_once(&*self.disk).await,
            None => Ok(()),
        }
    }

    /// Quarantines all snapshots of a group that is not running.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn quarantine(disk: &dyn Disk, group_dir: &Path) -> io::Result<()> {
        let dir = group_dir.join(DIR);
        for entry in disk.list(&dir).await? {
            let path = dir.join(&entry.name);
            if !entry.is_dir && !is_quarantined(&path) {
                quarantine(disk, &path).await?;
            }
        }
        disk.sync_dir(&dir).await
    }

    /// Removes all quarantined snapshots.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn remove_quarantined(&self) -> io::Result<()> {
        remove_quarantined(&*self.disk, &self.dir).await
    }

    /// Returns the size of all snapshot files, including kept, pinned and unfinished ones, or
    /// `None` after a disk error.
    pub async fn disk_bytes(&self) -> Option<u64> {
        let entries = self.disk.list(&self.dir).await.ok()?;
        let files = entries.iter().filter(|it| it.name.ends_with(SUFFIX));
        Some(files.map(|it| it.len).sum())
    }

    /// Recreates the snapshot directory if it was deleted. A deleted group directory is not
    /// recreated, because its absence shows that the log is lost.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn mend_dir(&self) -> io::Result<()> {
        if self.disk.stat(&self.dir).await?.is_none()
            && let Some(group_dir) = self.dir.parent()
            && self.disk.stat(group_dir).await?.is_some()
            && !self.is_closed()
        {
            self.disk.create_dir_all(&self.dir).await?;
            let dir = self.dir.display();
            tracing::error!("{dir} was deleted, and is created again");
        }
        Ok(())
    }

    /// Rewrites `current` from memory if it is damaged or missing. Returns its path in that case.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn mend_current(&self) -> io::Result<Option<PathBuf>> {
        let _one = self.inner.adopting.lock().await;
        self.mend_dir().await?;
        let Some(stored) = self.current().filter(|_| !self.is_closed()) else {
            return Ok(None);
        };
        let path = self.dir.join(CURRENT);
        match disk::read_all(&*self.disk, &path, CURRENT_MAX).await {
            Err(error) if disk::is_full(&error) => return Err(error),
            Ok(data) if parse(&Bytes::copy_from_slice(&data)).is_ok() => return Ok(None),
            _ => {}
        }
        disk::replace(&*self.disk, &path, encode_current(&stored)).await?;
        Ok(Some(path))
    }

    /// Checks that the current snapshot covers all purged entries, up to `purged`. This holds in an
    /// intact directory, because the log is purged only after the snapshot is durable.
    ///
    /// # Errors
    /// Returns [`StartError::Corrupt`] if the snapshot and the log are from different points in
    /// time. The entries between them are lost.
    pub fn check_reach(&self, purged: Option<LogId>) -> Result<(), StartError> {
        let covered = self.current().and_then(|stored| stored.meta.last_log_id);
        let index = |id: LogId| id.index;
        match purged.map(index) <= covered.map(index) {
            true => Ok(()),
            false => Err(StartError::Corrupt {
                file: self.dir.join(CURRENT),
                offset: 0,
                what: HAS_GAP.into(),
            }),
        }
    }

    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Returns the current snapshot.
    pub fn current(&self) -> Option<Stored> {
        self.inner.lock().current.clone()
    }

    /// Returns a path for a new snapshot. The file is removed at the next startup unless it is
    /// passed to [`Snapshots::adopt`].
    ///
    /// Paths are never reused. An old snapshot may still be in transfer after many newer ones have
    /// replaced it, and its file is later removed by path.
    pub fn new_path(&self) -> PathBuf {
        let mut state = self.inner.lock();
        let number = state.next;
        state.next += 1;
        self.dir.join(format!("{number:08x}{SUFFIX}"))
    }

    /// Returns a guard that schedules the file at `path` for removal unless it is marked as
    /// finished.
    pub fn unfinished(&self, path: &Path) -> Unfinished {
        Unfinished {
            path: Some(path.to_path_buf()),
            home: self.inner.clone(),
        }
    }

    /// Wraps a complete, synced file with the given checksum as a snapshot that is not current yet.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn complete(
        &self,
        meta: SnapshotMeta,
        path: PathBuf,
        checksum: u32,
    ) -> io::Result<Stored> {
        let len = self.disk.stat(&path).await?.map_or(0, |entry| entry.len);
        self.disk.sync_dir(&self.dir).await?;
        let file = Arc::new(File {
            path,
            len,
            checksum: Some(checksum),
            damaged: AtomicBool::new(false),
            home: self.inner.clone(),
            in_doubt: AtomicBool::new(false),
        });
        Ok(Stored {
            meta,
            file: Some(file),
        })
    }

    /// Durably makes `stored` the current snapshot if it covers more entries than the existing one.
    /// It also replaces a damaged snapshot that covers the same entries. Returns the snapshot that
    /// is current afterwards.
    ///
    /// # Errors
    /// Fails on a disk error, or if the group has stopped.
    pub async fn adopt(&self, stored: Stored) -> io::Result<Stored> {
        let _one = self.inner.adopting.lock().await;
        if self.is_closed() {
            return Err(io::Error::other("the group has stopped"));
        }
        if let Some(current) = self.current()
            && current.meta.last_log_id >= stored.meta.last_log_id
            && !(current.is_damaged() && current.index() == stored.index())
        {
            drop(stored);
            self.clean().await;
            return Ok(current);
        }
        if let Some(file) = &stored.file {
            // Keep the file until the outcome is known, since this call may be cancelled.
            file.in_doubt.store(true, Ordering::Relaxed);
        }
        let data = encode_current(&stored);
        let replaced = disk::replace(&*self.disk, &self.dir.join(CURRENT), data.clone()).await;
        let is_known = match &replaced {
            // If the write failed on a full disk, read `current` back to see whether it took
            // effect. If it did not, the new snapshot file can be removed. That file may be what
            // fills the disk, which would otherwise stay full until the next startup.
            Err(error) if disk::is_full(error) => !self.may_be_current(&data).await,
            replaced => replaced.is_ok(),
        };
        if is_known && let Some(file) = &stored.file {
            file.in_doubt.store(false, Ordering::Relaxed);
        }
        replaced?;
        let old = self.inner.lock().current.replace(stored.clone());
        drop(old);
        self.clean().await;
        Ok(stored)
    }

    /// Returns whether the `current` file on disk contains `data`. Also returns `true` if the file
    /// exists but cannot be read.
    async fn may_be_current(&self, data: &[u8]) -> bool {
        match disk::read_all(&*self.disk, &self.dir.join(CURRENT), CURRENT_MAX).await {
            Ok(there) => there == data,
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    /// Closes the store. Once this returns, it no longer modifies the directory.
    pub async fn close(&self) {
        let _one = self.inner.adopting.lock().await;
        self.inner.lock().is_closed = true;
    }

    /// Returns whether the store is closed. The directory may then belong to another group that
    /// uses the same file names.
    fn is_closed(&self) -> bool {
        self.inner.lock().is_closed
    }

    /// Removes an unfinished snapshot file. It must not have been passed to
    /// [`Snapshots::complete`].
    pub async fn discard(&self, path: &Path) {
        if !self.is_closed() {
            let _ = self.disk.remove(path).await;
        }
    }

    /// Removes unused files. Any that cannot be removed are left for the next startup.
    pub async fn clean(&self) {
        if self.is_closed() {
            return;
        }
        let unused = std::mem::take(&mut self.inner.lock().unused);
        for path in unused {
            if let Err(e) = self.disk.remove(&path).await
                && e.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!("failed to remove an old snapshot: {e}");
            }
        }
    }
}

/// Parses the number from a snapshot's file name.
fn number_of(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_suffix(SUFFIX)?, 16).ok()
}

fn encode_current(stored: &Stored) -> Bytes {
    let mut header = header_of(&stored.meta);
    if let Some(file) = &stored.file {
        header.snapshot_id = file
            .path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        header.len = file.len;
        header.checksum = file.checksum;
    }
    let body = header.encode_to_vec();
    let mut data = BytesMut::from(&body[..]);
    data.put_u32_le(crc32c::crc32c(&body));
    data.freeze()
}

fn parse(data: &Bytes) -> Result<SnapshotHeader, String> {
    let body = data.len().checked_sub(4).ok_or("too short")?;
    let crc = u32::from_le_bytes(data[body..].try_into().map_err(|_| "too short")?);
    if crc != crc32c::crc32c(&data[..body]) {
        return Err("checksum does not match".into());
    }
    SnapshotHeader::decode(data.slice(..body)).map_err(|e| e.to_string())
}

/// Returns a header with the fields from `meta`, and all others empty.
pub fn header_of(meta: &SnapshotMeta) -> SnapshotHeader {
    SnapshotHeader {
        last: meta.last_log_id.as_ref().map(log_id_to_wire),
        membership_id: meta.last_membership.log_id().as_ref().map(log_id_to_wire),
        membership: Some(membership_to_wire(meta.last_membership.membership())),
        ..SnapshotHeader::default()
    }
}

/// Extracts the snapshot metadata from a header.
///
/// # Errors
/// Fails if the header is malformed.
pub fn meta_from_header(header: &SnapshotHeader) -> Result<SnapshotMeta, String> {
    let last = header.last.clone().ok_or("covers nothing")?;
    let last = log_id_from_wire(last).map_err(|e| e.to_string())?;
    let id = opt_log_id(header.membership_id.clone()).map_err(|e| e.to_string())?;
    let membership = membership_from_wire(header.membership.clone().unwrap_or_default())
        .map_err(|e| e.to_string())?;
    Ok(SnapshotMeta {
        last_log_id: Some(last),
        last_membership: StoredMembership::new(id, membership),
    })
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use std::task::{Context, Waker};

    use super::*;
    use crate::disk::OpenMode;
    use crate::disk::{Crash, MemDisk};
    use crate::raft::log_id;
    use holdfast_ids::MemberId;

    async fn written(snapshots: &Snapshots, index: u64) -> Stored {
        let path = snapshots.new_path();
        let file = snapshots.disk().open(&path, OpenMode::CreateNew).await;
        let file = file.unwrap();
        file.write_at(0, Bytes::from_static(b"state"))
            .await
            .unwrap();
        file.sync().await.unwrap();
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(1, MemberId([1; 20]), index)),
            ..SnapshotMeta::default()
        };
        let checksum = crc32c::crc32c(b"state");
        snapshots.complete(meta, path, checksum).await.unwrap()
    }

    #[tokio::test]
    async fn a_kept_snapshot_survives_power_failures_until_it_is_released() {
        let disk = MemDisk::new();
        let reopen = || async {
            disk.crash(Crash::LoseUnsynced);
            let opened = Snapshots::open(Arc::new(disk.clone()), Path::new("/group")).await;
            opened.unwrap()
        };
        for index in [5, 6, 7] {
            let snapshots = reopen().await;
            snapshots
                .adopt(written(&snapshots, index).await)
                .await
                .unwrap();
            snapshots.keep(&[5]).await;
        }
        let snapshots = reopen().await;
        assert!(snapshots.all().iter().map(Stored::index).eq([5, 7]));
        snapshots.keep(&[]).await;
        snapshots.clean().await;
        assert_eq!(disk.list(&snapshots.dir).await.unwrap().len(), 2);
    }

    /// A closed snapshot store must remove no files. A transfer that began before the group stopped
    /// may fail and clean up much later, when a new group already uses the same file name.
    #[tokio::test]
    async fn closed_store_removes_no_files() {
        let disk = MemDisk::new();
        let dir = Path::new("/group");
        let open = || Snapshots::open(Arc::new(disk.clone()), dir);
        let stopped = open().await.unwrap();
        let path = stopped.new_path();
        let unfinished = stopped.unfinished(&path);
        stopped.close().await;
        let next = open().await.unwrap();
        next.adopt(written(&next, 5).await).await.unwrap();
        drop(unfinished);
        stopped.clean().await;
        stopped.discard(&path).await;
        assert!(disk.content(&path).is_some());
        assert!(open().await.is_ok());
    }

    /// The path of a snapshot that is still being sent must not be reused. An old snapshot is
    /// removed by path once its last reader is done, which must not delete a newer file.
    #[tokio::test]
    async fn path_of_a_snapshot_in_transfer_is_not_reused() {
        let disk = MemDisk::new();
        let open = || Snapshots::open(Arc::new(disk.clone()), Path::new("/group"));
        let before = open().await.unwrap();
        for index in [5, 6] {
            before.adopt(written(&before, index).await).await.unwrap();
        }
        drop(before);
        let snapshots = open().await.unwrap();
        let sent = snapshots.current().unwrap();
        for index in 7..10 {
            let next = written(&snapshots, index).await;
            snapshots.adopt(next).await.unwrap();
        }
        drop(sent);
        snapshots.clean().await;
        drop(snapshots);
        let found = open().await.unwrap().current();
        assert_eq!(found.map(|it| it.index()), Some(9));
    }

    /// If a write of the `current` pointer file fails, it may still have taken effect, so the new
    /// snapshot file must be kept until the next startup. A snapshot that has definitely been
    /// replaced is removed at once.
    #[tokio::test]
    async fn a_file_that_current_may_name_is_kept() {
        let disk = MemDisk::new();
        let dir = Path::new("/group");
        let snapshots = Snapshots::open(Arc::new(disk.clone()), dir).await.unwrap();
        let first = snapshots.adopt(written(&snapshots, 5).await).await.unwrap();
        let second = written(&snapshots, 9).await;
        let doubtful = second.file.as_ref().unwrap().path.clone();
        disk.fail_syncs(true);
        assert!(snapshots.adopt(second).await.is_err());
        disk.fail_syncs(false);
        assert_eq!(snapshots.current().map(|it| it.index()), Some(5));
        let old = first.file.as_ref().unwrap().path.clone();
        drop(first);
        let third = written(&snapshots, 12).await;
        assert_eq!(snapshots.adopt(third).await.unwrap().index(), 12);
        assert!(disk.content(&doubtful).is_some(), "only a start may tell");
        assert!(disk.content(&old).is_none());
        drop(snapshots);
        let snapshots = Snapshots::open(Arc::new(disk.clone()), dir).await.unwrap();
        assert_eq!(snapshots.current().map(|it| it.index()), Some(12));
        snapshots.clean().await;
        assert!(disk.content(&doubtful).is_none(), "it was not the one");
    }

    /// A snapshot must be removed if adopting it fails on a full disk. It may be what fills the
    /// disk, and the log would then wait for space until the node is restarted.
    #[tokio::test]
    async fn snapshot_is_removed_if_adoption_fails_on_a_full_disk() {
        let disk = MemDisk::new();
        let dir = Path::new("/group");
        let snapshots = Snapshots::open(Arc::new(disk.clone()), dir).await.unwrap();
        // First without an existing `current` file, then with one.
        for index in [5, 9] {
            let stored = written(&snapshots, index).await;
            let path = stored.file.as_ref().unwrap().path.clone();
            disk.set_capacity(Some(0));
            assert!(snapshots.adopt(stored).await.is_err());
            snapshots.clean().await;
            assert!(disk.content(&path).is_none());
            disk.set_capacity(None);
            let next = written(&snapshots, index).await;
            snapshots.adopt(next).await.unwrap();
        }
    }

    /// The snapshot found at startup must survive a power failure, even if the previous process was
    /// killed while replacing `current`, because the log is then compacted up to it.
    #[tokio::test]
    async fn snapshot_found_at_startup_survives_a_crash() {
        let dir = Path::new("/group");
        for steps in 0.. {
            let disk = MemDisk::new();
            let open = async || {
                let opened = Snapshots::open(Arc::new(disk.clone()), dir).await;
                opened.unwrap()
            };
            let snapshots = open().await;
            snapshots.adopt(written(&snapshots, 5).await).await.unwrap();
            let next = written(&snapshots, 9).await;
            disk.power_off_after(steps);
            let is_over = snapshots.adopt(next).await.is_ok();
            disk.kill();
            let found = open().await.current().map(|it| it.index());
            disk.crash(Crash::LoseUnsynced);
            let left = open().await.current().map(|it| it.index());
            assert_eq!(left, found, "after {steps} steps");
            if is_over {
                assert_eq!(found, Some(9));
                return;
            }
        }
    }

    /// After a power failure while one snapshot replaces another, the `current` file must still
    /// point to an intact snapshot. The log is compacted up to that snapshot, so losing it would
    /// lose data.
    #[tokio::test]
    async fn a_power_failure_leaves_the_file_that_current_names() {
        let dir = Path::new("/group");
        for steps in 0.. {
            let mut is_over = true;
            for seed in 0..16 {
                let disk = MemDisk::new();
                let open = async || Snapshots::open(Arc::new(disk.clone()), dir).await;
                let snapshots = open().await.unwrap();
                snapshots.adopt(written(&snapshots, 5).await).await.unwrap();
                let next = written(&snapshots, 9).await;
                disk.power_off_after(steps);
                is_over = snapshots.adopt(next).await.is_ok();
                disk.crash(Crash::Torn(seed));
                let found = open().await;
                let found = found.unwrap_or_else(|e| panic!("{steps} {seed}: {e}"));
                let found = found.current().expect("a snapshot");
                assert!(found.index() == 9 || found.index() == 5 && !is_over);
                let content = disk.content(&found.file.unwrap().path);
                assert_eq!(content.as_deref(), Some(&b"state"[..]));
            }
            if is_over {
                return;
            }
        }
    }

    /// A damaged snapshot must be replaced only by one that covers at least as much. The log is
    /// compacted up to the damaged snapshot, so an older replacement would leave a gap.
    #[tokio::test]
    async fn damaged_snapshot_is_replaced_only_by_one_that_covers_as_much() {
        let disk = Arc::new(MemDisk::new());
        let snapshots = Snapshots::open(disk, Path::new("/group")).await.unwrap();
        let path = |stored: &Stored| stored.file.as_ref().unwrap().path.clone();
        let damaged = snapshots.adopt(written(&snapshots, 9).await).await.unwrap();
        assert!(!damaged.file.as_ref().unwrap().check(0));
        for (index, is_taken) in [(5, false), (9, true), (9, false), (12, true)] {
            let next = written(&snapshots, index).await;
            let offered = path(&next);
            let used = snapshots.adopt(next).await.unwrap();
            assert_eq!(path(&used) == offered, is_taken, "{index}");
        }
    }

    /// A snapshot's file must be kept if the receiving RPC is cancelled while `current` is being
    /// replaced, because the replacement may still complete.
    #[tokio::test]
    async fn file_is_kept_if_adoption_is_cancelled() {
        let disk = MemDisk::new();
        let dir = Path::new("/group");
        let snapshots = Snapshots::open(Arc::new(disk.clone()), dir).await.unwrap();
        let received = written(&snapshots, 5).await;
        let path = received.file.as_ref().unwrap().path.clone();
        disk.hold_syncs(true);
        let mut adopted = Box::pin(snapshots.adopt(received));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(adopted.as_mut().poll(&mut cx).is_pending());
        drop(adopted);
        disk.hold_syncs(false);
        snapshots.clean().await;
        assert!(disk.content(&path).is_some());
    }

    /// Opening the store must fail if its snapshot is truncated or missing. The log is compacted up
    /// to the snapshot, so starting without it would lose data.
    #[tokio::test]
    async fn open_fails_on_a_truncated_or_missing_snapshot() {
        let disk = MemDisk::new();
        let open = async || Snapshots::open(Arc::new(disk.clone()), Path::new("/group")).await;
        let snapshots = open().await.unwrap();
        let stored = snapshots.adopt(written(&snapshots, 5).await).await;
        let path = stored.unwrap().file.unwrap().path.clone();
        drop(snapshots);
        disk.set_content(&path, b"stat".to_vec());
        assert!(matches!(open().await, Err(StartError::Corrupt { .. })));
        disk.remove(&path).await.unwrap();
        assert!(matches!(open().await, Err(StartError::Corrupt { .. })));
    }
}
