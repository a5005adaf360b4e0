//! Log recovery: reads every record, truncates a torn tail, and reports any other invalid data as
//! damage.
//!
//! # Torn tail or damage
//!
//! Records are written in strictly sequential batches, with one sync per batch. After a crash,
//! every byte before the last batch is durable, and any part of the last batch may be. Only the
//! last segment can have a torn tail, because a segment is created after the final sync of its
//! predecessor.
//!
//! A torn tail was never acknowledged, so it is truncated. Damaged records may have been
//! acknowledged, so they need a [repair](crate::repair). An invalid record at offset *x* counts as
//! torn only if all of these hold:
//!
//! 1. The [watermark](super::watermark) is not after *x*.
//! 2. No later valid record states that more than *x* bytes were durable. A client's value cannot
//!    imitate such a record, because it lacks the segment's salt ([`format`]).
//! 3. It looks like an interrupted write: its last sectors are missing or zero, or another part is
//!    zero and it is not one bit flip away from a valid record ([`Scanner::looks_torn`]).
//!
//! Preallocated zeros after the last record are truncated as well. The valid part of the last batch
//! and the directory are synced again before the log is used ([`write_back`]).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use holdfast_ids::{MemberId, ShardId};

use super::format::{self, Record, Salt, SegmentHead, State};
use super::identity::{self, Identity};
use super::index::Index;
use super::replay::{Replay, Tail};
use super::scan::{Next, Scanner};
use super::watermark::Watermark;
use crate::checksummed;
use crate::disk::{self, Disk, DiskFile, DiskLock, OpenMode};
use crate::error::StartError;
use crate::types::Role;

/// An open segment file.
#[derive(Clone)]
pub struct Segment {
    pub file: Arc<dyn DiskFile>,
    pub path: PathBuf,
    pub len: u64,
    /// The salt of every record except the first.
    pub salt: Salt,
}

/// The state of a log after recovery.
pub struct Opened {
    pub state: State,
    pub index: Index,
    pub segments: BTreeMap<u64, Segment>,
    /// Running checksum of the last record.
    pub running: u32,
    pub identity: Identity,
    pub lock: Box<dyn DiskLock>,
    /// Whether the log was newly created.
    pub fresh: bool,
}

/// The expected owner of a log.
#[derive(Clone, Debug)]
pub struct Owner {
    pub dir: PathBuf,
    pub shard: ShardId,
    pub node: MemberId,
    pub role: Role,
    /// Set if the node has been a member before, so a missing log is an error and is not created.
    pub must_exist: bool,
}

/// Returns the path of segment `number` in `dir`.
pub fn segment_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}.log"))
}

fn segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".log")?;
    if digits.len() != 16 {
        return None;
    }
    u64::from_str_radix(digits, 16).ok()
}

/// Returns the numbers of the segments in `dir`, in ascending order.
pub async fn segment_numbers(disk: &dyn Disk, dir: &Path) -> std::io::Result<Vec<u64>> {
    let names = disk.list(dir).await?.into_iter();
    let mut numbers: Vec<u64> = names.filter_map(|it| segment_number(&it.name)).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

fn identity_error(owner: &Owner, what: impl Into<String>) -> StartError {
    StartError::Identity {
        dir: owner.dir.clone(),
        what: what.into(),
    }
}

/// Acquires the lock of the log in `dir`. A writer holds it until the log is closed.
///
/// # Errors
/// Returns [`StartError::InUse`] if the lock is already held, or any disk error.
pub async fn lock(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn DiskLock>, StartError> {
    match disk.lock(&dir.join("lock")).await {
        Err(e) if e.kind() == std::io::ErrorKind::WouldBlock => Err(StartError::InUse {
            dir: dir.to_path_buf(),
        }),
        lock => lock.map_err(StartError::from),
    }
}

/// Opens the log, or creates it.
///
/// # Errors
/// See [`StartError`].
pub async fn open(disk: &dyn Disk, owner: &Owner) -> Result<Opened, StartError> {
    disk.create_dir_all(&owner.dir).await?;
    let lock = lock(disk, &owner.dir).await?;
    // The previous process may have been killed between a rename and the directory sync. The new
    // name is visible but not durable, and everything acknowledged from now on depends on it.
    disk.sync_dir(&owner.dir).await?;
    disk::remove_temporary(disk, &owner.dir, None).await;
    let known = identity::read(disk, &owner.dir).await?;
    let numbers = segment_numbers(disk, &owner.dir).await?;
    match known {
        None => create(disk, owner, &numbers, lock).await,
        Some(identity) => existing(disk, owner, identity, numbers, lock).await,
    }
}

/// Creates a log in a directory without an identity file. The directory is either new, or its
/// creation was interrupted before anything was acknowledged.
async fn create(
    disk: &dyn Disk,
    owner: &Owner,
    numbers: &[u64],
    lock: Box<dyn DiskLock>,
) -> Result<Opened, StartError> {
    if owner.must_exist {
        let what = format!(
            "the log of node {} is gone. It must not vote again under this ID: join with a new ID \
             and remove the old one",
            owner.node
        );
        return Err(identity_error(owner, what));
    }
    let path = segment_path(&owner.dir, 0);
    match numbers {
        [] => {}
        [0] => {
            // The identity file is written right after the first segment's head, so an interrupted
            // creation leaves at most that one record.
            let file = disk.open(&path, OpenMode::Read).await?;
            let len = file.len().await?;
            let mut scanner = Scanner::new(file.as_ref(), 0, len);
            let mut records = 0;
            while let Next::Record(..) = scanner.next().await? {
                records += 1;
            }
            if records > 1 {
                return Err(identity_error(
                    owner,
                    "has a log, but the file `identity` is gone",
                ));
            }
        }
        _ => {
            return Err(identity_error(
                owner,
                "has a log, but the file `identity` is gone",
            ));
        }
    }
    let head = SegmentHead {
        shard: owner.shard,
        node: owner.node,
        number: 0,
        running: 0,
        state: State::default(),
        // Use the older, unsalted segment format at first. The shard may still have members on
        // older versions, so this node may yet be downgraded to a version that cannot read the
        // newer one.
        salt: Salt::NONE,
    };
    let (segment, running) = create_segment(disk, &owner.dir, &head).await?;
    let identity = Identity {
        node: owner.node,
        shard: owner.shard,
        role: owner.role,
        segment: 0,
    };
    write_identity(disk, &owner.dir, &identity).await?;
    Ok(Opened {
        state: State::default(),
        index: Index::default(),
        segments: BTreeMap::from([(0, segment)]),
        running,
        identity,
        lock,
        fresh: true,
    })
}

/// Durably creates a segment that contains only its head. Returns the segment and the running
/// checksum.
pub async fn create_segment(
    disk: &dyn Disk,
    dir: &Path,
    head: &SegmentHead,
) -> std::io::Result<(Segment, u32)> {
    let path = segment_path(dir, head.number);
    let file: Arc<dyn DiskFile> = disk.open(&path, OpenMode::Truncate).await?.into();
    let mut buf = BytesMut::new();
    let record = Record::Segment(head.clone());
    let running = format::encode(&mut buf, &record, 0, head.running, Salt::NONE);
    let len = buf.len() as u64;
    file.write_at(0, buf.freeze()).await?;
    file.sync().await?;
    disk.sync_dir(dir).await?;
    let salt = head.salt;
    let segment = Segment {
        file,
        path,
        len,
        salt,
    };
    Ok((segment, running))
}

/// Rewrites and syncs the last batch, so that it is durable before the log relies on it.
///
/// The data may exist only in the page cache, because the previous process was killed before its
/// sync or the sync failed. After a failed sync, the kernel marks unwritten pages as clean, so only
/// rewriting them and syncing successfully guarantees durability.
async fn write_back(file: &dyn DiskFile, from: u64, to: u64) -> std::io::Result<()> {
    let len = usize::try_from(to - from).map_err(std::io::Error::other)?;
    let tail = file.read_at(from, len).await?;
    file.write_at(from, Bytes::from(tail)).await?;
    file.sync().await
}

/// Atomically replaces the identity file.
pub async fn write_identity(
    disk: &dyn Disk,
    dir: &Path,
    identity: &Identity,
) -> std::io::Result<()> {
    checksummed::replace(disk, &identity::path(dir), Bytes::from(identity.to_text())).await
}

async fn existing(
    disk: &dyn Disk,
    owner: &Owner,
    mut identity: Identity,
    numbers: Vec<u64>,
    lock: Box<dyn DiskLock>,
) -> Result<Opened, StartError> {
    if identity.node != owner.node {
        let what = format!("belongs to node {}, not {}", identity.node, owner.node);
        return Err(identity_error(owner, what));
    }
    if identity.shard != owner.shard {
        let what = format!("belongs to shard {}, not {}", identity.shard, owner.shard);
        return Err(identity_error(owner, what));
    }
    if identity.role != owner.role {
        return Err(identity_error(
            owner,
            "belongs to a node with a different role",
        ));
    }
    let newest = numbers.last().copied();
    if newest.is_none_or(|newest| newest < identity.segment) {
        return Err(StartError::Corrupt {
            file: segment_path(&owner.dir, identity.segment),
            offset: 0,
            what: "part of the log is gone: this segment was in use".into(),
        });
    }
    // Segments are removed oldest first, but after a crash any subset of the removed files may
    // reappear. Use only the contiguous sequence that ends with the newest segment.
    let mut first = numbers.len() - 1;
    while first > 0 && numbers[first - 1] + 1 == numbers[first] {
        first -= 1;
    }
    let watermark = Watermark::read(disk, owner).await?;
    let mut log = Replay::new(owner, &identity, watermark);
    let tail = log.read(disk, &numbers[first..]).await?;
    log.check_complete()?;
    finish_tail(disk, &log, tail).await?;
    for number in &numbers[..first] {
        disk.remove(&segment_path(&owner.dir, *number)).await?;
    }
    if let Some(newest) = log.segments.keys().next_back()
        && *newest > identity.segment
    {
        identity.segment = *newest;
        write_identity(disk, &owner.dir, &identity).await?;
    }
    Ok(Opened {
        state: log.state,
        index: log.index,
        segments: log.segments,
        running: log.running,
        identity,
        lock,
        fresh: false,
    })
}

/// Removes the remains of an interrupted write, and makes the rest of the last batch durable.
async fn finish_tail(disk: &dyn Disk, log: &Replay<'_>, tail: Tail) -> std::io::Result<()> {
    let (synced, torn) = match tail {
        Tail::Records { synced, torn } => (synced, torn),
        Tail::TornHead(path) => {
            tracing::warn!(file = %path.display(), "removed a segment whose creation was interrupted");
            disk.remove(&path).await?;
            return disk.sync_dir(&log.owner.dir).await;
        }
    };
    let Some(Segment {
        file, path, len, ..
    }) = log.segments.values().next_back().cloned()
    else {
        return Ok(());
    };
    let file_len = file.len().await?;
    if let Some(what) = torn {
        tracing::warn!(
            file = %path.display(), offset = len, bytes = file_len - len,
            "truncated a torn tail: {what}"
        );
    }
    if file_len > len {
        file.set_len(len).await?;
        file.sync().await?;
    }
    if len > synced {
        write_back(file.as_ref(), synced, len).await?;
    }
    Ok(())
}
