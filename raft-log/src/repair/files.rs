//! Opens a member's log and snapshot, and salvages them if they are damaged.
//!
//! The file `damaged` records the vote and last entry that the member had before the damage. It is
//! made durable before anything is truncated, and stays until the repair is complete. It is a
//! checksummed file with these lines, of which the last two are optional:
//!
//! ```text
//! what <file, offset and cause>
//! vote <term> <member>
//! last <term> <member> <index>
//! ```
//!
//! Without `vote`, or if the file itself is damaged, it is unknown what the member has lost.

use std::io;
use std::path::Path;
use std::sync::Arc;

use openraft::storage::RaftLogStorage;

use super::{Damage, Floor, UNVERIFIED, uncommitted};
use crate::checksummed;
use crate::disk::Disk;
use crate::error::StartError;
use crate::incarnations::{self, has_met_others};
use crate::injected_bugs::injected;
use crate::log::{DamagedLog, Limits, LogStore, Offline, Owner, Watermark, owner_of};
use crate::raft::{LeaderId, LogId};
use crate::snapshots::Snapshots;

const FILE: &str = "damaged";
const FILE_MAX: u64 = 64 << 10;
const TITLE: &str = "holdfast-damaged 1";
const NO_PEER: &str = "No other member has a copy. Keep all files. Restore a backup, or run \
                       'holdfast server rebuild-shard' to see what is left";

/// A member's files, ready for use.
pub struct Opened {
    pub log: LogStore,
    /// Whether the log was newly created.
    pub fresh: bool,
    pub snapshots: Snapshots,
    pub damage: Option<Damage>,
    /// Whether this call found the damage, rather than an earlier run.
    pub was_salvaged: bool,
}

/// Opens the log and verifies the snapshot. Damaged files are salvaged if peers can repair them.
///
/// # Errors
/// See [`StartError`]. Returns `Corrupt` only if the member has no peers or has lost its identity.
pub async fn open(
    disk: &Arc<dyn Disk>,
    owner: &Owner,
    limits: Limits,
) -> Result<Opened, StartError> {
    let has_peers = has_met_others(&**disk, &owner.dir).await?;
    if Watermark::is_blank(&**disk, &owner.dir).await? {
        note_missing_watermark(disk, owner, has_peers).await?;
    }
    let opened = match Watermark::verify(&**disk, &owner.dir).await {
        Err(error @ StartError::Disk(_)) => return Err(error),
        // The `synced` file, which records where the log should end, is invalid. That normally
        // counts as damage. A sole member has no peers to repair from, so it starts anyway if its
        // log ends with a complete record.
        Err(error) if has_peers || !ends_cleanly(disk, owner).await? => Err(error),
        _ => open_intact(disk, owner, limits).await,
    };
    let error = match opened {
        Err(error @ StartError::Corrupt { .. }) => error,
        opened => return opened,
    };
    if !has_peers && !is_harmless(disk, owner).await? {
        return Err(error.with_advice(NO_PEER));
    }
    tracing::error!(
        shard = %owner.shard,
        "{error}. This node is repairing its log and cannot lead until it has all entries again. \
         Check the disk"
    );
    truncate(disk, owner, &error).await?;
    let opened = open_intact(disk, owner, limits).await?;
    Ok(Opened {
        was_salvaged: true,
        ..opened
    })
}

/// Without its watermark, a log that has lost its end looks intact. Records that the floor is
/// unknown, before opening the log writes a new watermark. The log itself is kept whole.
async fn note_missing_watermark(
    disk: &Arc<dyn Disk>,
    owner: &Owner,
    has_peers: bool,
) -> Result<(), StartError> {
    let (dir, lives) = (&owner.dir, owner.dir.join(incarnations::FILE));
    // Every release that keeps a copy of `lives` has written a watermark before it. Members of
    // earlier releases would not respond to a repair.
    let had_watermark = disk.stat(&lives.with_added_extension("copy")).await?;
    // A salvage removes the watermark after it has recorded the floor, and the injected bug never
    // writes one.
    if disk.stat(&lives).await?.is_none()
        || read(&**disk, dir).await?.is_some()
        || injected("ack_before_fsync")
    {
        return Ok(());
    }
    if !has_peers || had_watermark.is_none() {
        tracing::warn!("{}: {UNVERIFIED}. The log is used as it is", dir.display());
        return Ok(());
    }
    let what = match ends_cleanly(disk, owner).await? {
        true => UNVERIFIED.to_owned(),
        false => format!("{UNVERIFIED}, and its last record is incomplete"),
    };
    tracing::error!(
        "{}: {what}. This node does not vote until all other members have responded. Check the \
         disk",
        dir.display()
    );
    let text = encode(&Damage { what, floor: None });
    Ok(checksummed::replace_retrying_if_full(&**disk, &dir.join(FILE), text.into()).await?)
}

async fn ends_cleanly(disk: &Arc<dyn Disk>, owner: &Owner) -> Result<bool, StartError> {
    DamagedLog::open(&**disk, owner).await?.ends_cleanly().await
}

/// Returns whether the damage is confined to segments that the snapshot covers.
async fn is_harmless(disk: &Arc<dyn Disk>, owner: &Owner) -> Result<bool, StartError> {
    let log = DamagedLog::open(&**disk, owner).await?;
    if log.final_state().await?.is_none() {
        return Ok(false);
    }
    match intact_snapshot(disk, &owner.dir).await? {
        Some(covered) => log.is_intact_after(Some(covered)).await,
        None => Ok(false),
    }
}

/// Returns the snapshot's last entry, or `None` if the snapshot is missing or damaged.
async fn intact_snapshot(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Option<LogId>, StartError> {
    match verified_snapshots(disk, dir).await {
        Ok(snapshots) => Ok(snapshots.current().and_then(|it| it.meta.last_log_id)),
        Err(StartError::Corrupt { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn open_intact(
    disk: &Arc<dyn Disk>,
    owner: &Owner,
    limits: Limits,
) -> Result<Opened, StartError> {
    let (mut log, fresh) = LogStore::open(disk.clone(), owner.clone(), limits).await?;
    let rest = async {
        let snapshots = verified_snapshots(disk, &owner.dir).await?;
        snapshots.check_reach(log.purged())?;
        snapshots.clean().await;
        snapshots.attachments().remove_unused().await;
        let damage = read(&**disk, &owner.dir).await?;
        if let Some(floor) = damage.as_ref().and_then(|it| it.floor)
            && log.leader().unwrap_or(Floor::NONE.vote) < floor.vote
        {
            log.save_vote(&uncommitted(floor.vote)).await?;
        }
        Ok((snapshots, damage))
    };
    match rest.await {
        Ok((snapshots, damage)) => Ok(Opened {
            log,
            fresh,
            snapshots,
            damage,
            was_salvaged: false,
        }),
        Err(error) => {
            log.close().await;
            Err(error)
        }
    }
}

async fn verified_snapshots(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Snapshots, StartError> {
    let snapshots = Snapshots::open(disk.clone(), dir).await?;
    snapshots.verify().await?;
    Ok(snapshots)
}

/// Durably records the vote and last entry that the damaged log had. Then truncates the log to its
/// valid prefix, and sets the snapshot aside if it is damaged too.
async fn truncate(
    disk: &Arc<dyn Disk>,
    owner: &Owner,
    cause: &StartError,
) -> Result<(), StartError> {
    let log = DamagedLog::open(&**disk, owner).await?;
    let found = log.final_state().await?.map(|state| Floor {
        vote: state.vote.map_or(Floor::NONE.vote, |vote| vote.leader_id),
        last: state.last,
    });
    let floor = match read(&**disk, &owner.dir).await? {
        Some(earlier) => earlier.floor.zip(found).map(|(a, b)| a.max(b)),
        None => found,
    };
    let what = cause.to_string().replace(['\r', '\n'], " ");
    let text = encode(&Damage { what, floor });
    checksummed::replace_retrying_if_full(&**disk, &owner.dir.join(FILE), text.into()).await?;
    let covered = intact_snapshot(disk, &owner.dir).await?;
    if covered.is_none() {
        Snapshots::quarantine(&**disk, &owner.dir).await?;
    }
    log.truncate(covered).await
}

/// Describes any damage in a stopped node's files, including damage whose repair is unfinished.
/// Reports the first damage in the log and the first in the snapshot, one per line.
///
/// # Errors
/// Fails if the log is missing or in use, or on a disk error.
pub async fn find_damage(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Option<String>, StartError> {
    match check(disk, dir).await {
        Ok(()) => Ok(read(&**disk, dir).await?.map(|damage| damage.what)),
        Err(error @ StartError::Corrupt { .. }) => {
            let mut found = vec![error.to_string()];
            let in_snapshot = verified_snapshots(disk, dir).await.err();
            found.extend(in_snapshot.map(|error| error.to_string()));
            found.dedup();
            Ok(Some(found.join("\n")))
        }
        Err(error) => Err(error),
    }
}

async fn check(disk: &Arc<dyn Disk>, dir: &Path) -> Result<(), StartError> {
    let log = Offline::open(disk, dir).await?;
    Watermark::verify(&**disk, dir).await?;
    let snapshots = verified_snapshots(disk, dir).await?;
    snapshots.check_reach(log.state().purged)
}

/// Truncates a stopped node's damaged log, so that its shard can be [rebuilt](crate::rebuild). An
/// intact log is left unchanged.
///
/// # Errors
/// Fails if the snapshot is damaged, since no data would remain, and in the same cases as
/// [`find_damage`].
pub async fn salvage(disk: &Arc<dyn Disk>, dir: &Path) -> Result<(), StartError> {
    match check(disk, dir).await {
        Err(error @ StartError::Corrupt { .. }) => {
            verified_snapshots(disk, dir).await?;
            truncate(disk, &owner_of(&**disk, dir).await?, &error).await
        }
        checked => checked,
    }
}

/// Durably records that no repair is pending.
///
/// # Errors
/// Fails on a disk error.
pub async fn clear(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    checksummed::remove(disk, dir, FILE).await
}

async fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Damage>> {
    let path = dir.join(FILE);
    if disk.stat(&path).await?.is_none() {
        return Ok(None);
    }
    let text = checksummed::read(disk, &path, FILE_MAX).await?;
    Ok(Some(decode(&text).unwrap_or_else(|| Damage {
        what: format!("{} is damaged", path.display()),
        floor: None,
    })))
}

fn encode(damage: &Damage) -> String {
    let leader = |id: LeaderId| format!("{} {}", id.term, id.node_id);
    let mut lines = format!("what {}\n", damage.what);
    if let Some(floor) = damage.floor {
        lines += &format!("vote {}\n", leader(floor.vote));
        if let Some(last) = floor.last {
            lines += &format!("last {} {}\n", leader(last.leader_id), last.index);
        }
    }
    checksummed::seal(TITLE, &lines)
}

fn decode(text: &[u8]) -> Option<Damage> {
    let leader = |text: &str| {
        let (term, node) = text.split_once(' ')?;
        Some(LeaderId {
            term: checksummed::counter(term)?,
            node_id: node.parse().ok()?,
        })
    };
    let mut lines = checksummed::open(TITLE, text).ok()?;
    let what = lines.next()?.strip_prefix("what ")?.to_owned();
    let Some(vote) = lines.next() else {
        return Some(Damage { what, floor: None });
    };
    let vote = leader(vote.strip_prefix("vote ")?)?;
    let last = match lines.next() {
        Some(line) => {
            let (id, index) = line.strip_prefix("last ")?.rsplit_once(' ')?;
            Some(LogId::new(leader(id)?, checksummed::counter(index)?))
        }
        None => None,
    };
    let floor = Some(Floor { vote, last });
    Some(Damage { what, floor })
}

#[cfg(test)]
mod tests {
    use holdfast_ids::MemberId;

    use super::*;
    use crate::raft::log_id;

    #[test]
    fn every_floor_survives_a_restart() {
        let last = log_id(3, MemberId([1; 20]), 17);
        let vote = log_id(4, MemberId([2; 20]), 0).leader_id;
        let floors = [None, Some(last)].map(|last| Some(Floor { vote, last }));
        for floor in floors.into_iter().chain([None]) {
            let what = "0.log: corrupt at offset 8".to_owned();
            let damage = Damage { what, floor };
            assert_eq!(decode(encode(&damage).as_bytes()), Some(damage));
        }
    }

    #[test]
    fn a_floor_that_cannot_be_exceeded_is_unreadable() {
        for (term, index) in [(u64::MAX, 1), (1, u64::MAX)] {
            let last = log_id(term, MemberId([1; 20]), index);
            let (vote, last) = (last.leader_id, Some(last));
            let (what, floor) = ("a".to_owned(), Some(Floor { vote, last }));
            assert_eq!(decode(encode(&Damage { what, floor }).as_bytes()), None);
        }
    }
}
