//! Opening a log: reads every record, truncates a torn tail, and reports everything else as damage.
//!
//! # Torn tail or damage
//!
//! Records are written in batches with one sync each, strictly one after the other. At a crash,
//! every byte before the last batch is durable, and any part of the last batch may be. Only the
//! last segment can have a torn tail: a segment is created after the last sync of its predecessor.
//!
//! A torn tail was never acknowledged, and is truncated. Damaged records may have been, so they
//! need a [repair](crate::repair). An invalid record at offset *x* counts as torn only if:
//!
//! 1. the [watermark](super::watermark) is not after *x*;
//! 2. no valid record after it says that more than *x* was durable. A client's value cannot
//!    imitate such a record, because it lacks the segment's salt ([`format`]);
//! 3. it looks like an interrupted write: part of it is missing or zero, and it is not one bit
//!    away from a valid record ([`Scanner::looks_torn`]).
//!
//! Preallocated zeros after the last record are truncated as well. The valid part of the last
//! batch and the directory are synced again before the log is used ([`write_back`]).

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
use crate::disk::{self, Disk, DiskFile, DiskLock, OpenMode};
use crate::error::StartError;
use crate::sealed;
use crate::types::Role;

/// A segment in use.
#[derive(Clone)]
pub struct Segment {
    pub file: Arc<dyn DiskFile>,
    pub path: PathBuf,
    pub len: u64,
    /// Of all records but the first.
    pub salt: Salt,
}

/// A log as it was found.
pub struct Opened {
    pub state: State,
    pub index: Index,
    pub segments: BTreeMap<u64, Segment>,
    /// Running checksum of the last record.
    pub running: u32,
    pub identity: Identity,
    pub lock: Box<dyn DiskLock>,
    /// It was created just now.
    pub fresh: bool,
}

/// Whose log it must be.
#[derive(Clone, Debug)]
pub struct Owner {
    pub dir: PathBuf,
    pub shard: ShardId,
    pub node: MemberId,
    pub role: Role,
    /// The node has been a member before: a log that is not there is lost, not new.
    pub must_exist: bool,
}

/// The path of a segment.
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

/// The numbers of the segments in `dir`, in ascending order.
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

/// Takes the lock of the log in `dir`. Whoever writes to the log has it until that is closed.
///
/// # Errors
/// [`StartError::InUse`], and the disk's.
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
    // The process before this one may have been killed between a rename and its sync. The new name
    // is read all the same, and whatever is acknowledged from now on depends on it.
    disk.sync_dir(&owner.dir).await?;
    disk::remove_temporary(disk, &owner.dir, None).await;
    let known = identity::read(disk, &owner.dir).await?;
    let numbers = segment_numbers(disk, &owner.dir).await?;
    match known {
        None => create(disk, owner, &numbers, lock).await,
        Some(identity) => existing(disk, owner, identity, numbers, lock).await,
    }
}

/// A directory without identity: new, or its creation was cut short before anything was promised.
async fn create(
    disk: &dyn Disk,
    owner: &Owner,
    numbers: &[u64],
    lock: Box<dyn DiskLock>,
) -> Result<Opened, StartError> {
    if owner.must_exist {
        let what = format!(
            "the log of node {} is gone. It must not vote again under this id: take a new id, join \
             with it, and have the old one removed",
            owner.node
        );
        return Err(identity_error(owner, what));
    }
    let path = segment_path(&owner.dir, 0);
    match numbers {
        [] => {}
        [0] => {
            // The identity is written right after the first segment's head: only that may be there.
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
        // The shard may have members of earlier versions, and this node may be started with theirs.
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

/// Creates a segment that holds only its head, durably. Returns it with the running checksum.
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

/// Makes the last batch durable before anybody counts on it.
///
/// What was read may be in the page cache alone: the process before this one was killed before its sync, or
/// its sync failed, after which the system calls pages clean that it has not written. Only writing them
/// again, and a sync that succeeds, proves anything.
async fn write_back(file: &dyn DiskFile, from: u64, to: u64) -> std::io::Result<()> {
    let len = usize::try_from(to - from).map_err(std::io::Error::other)?;
    let tail = file.read_at(from, len).await?;
    file.write_at(from, Bytes::from(tail)).await?;
    file.sync().await
}

/// Replaces the identity file.
pub async fn write_identity(
    disk: &dyn Disk,
    dir: &Path,
    identity: &Identity,
) -> std::io::Result<()> {
    sealed::replace(disk, &identity::path(dir), Bytes::from(identity.to_text())).await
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
        return Err(identity_error(owner, "belongs to a node of another role"));
    }
    let newest = numbers.last().copied();
    if newest.is_none_or(|newest| newest < identity.segment) {
        return Err(StartError::Corrupt {
            file: segment_path(&owner.dir, identity.segment),
            offset: 0,
            what: "part of the log is gone: this segment was in use".into(),
        });
    }
    // Old segments are removed oldest first, but the names of a crashed removal survive in any
    // combination: what counts is the unbroken sequence up to the newest.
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

/// Removes what an interrupted write has left, and makes the rest of the last batch durable.
async fn finish_tail(disk: &dyn Disk, log: &Replay<'_>, tail: Tail) -> std::io::Result<()> {
    let (synced, torn) = match tail {
        Tail::Records { synced, torn } => (synced, torn),
        Tail::TornHead(path) => {
            tracing::warn!(file = %path.display(), "removed a segment whose creation was cut short");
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
            "cut a torn tail: {what}"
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
