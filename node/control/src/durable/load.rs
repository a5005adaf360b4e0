//! Loads a shard's snapshot into a fresh engine. The snapshot is an RDB file whose auxiliary fields
//! hold the shard's replicated state.
//!
//! One thread decodes the file into batches, and another inserts them. The control thread only
//! waits, so the node keeps voting and answering heartbeats.

mod decode;

use super::tiering::Loading;
use decode::{Decoder, Part};
use holdfast_engine::{Engine, LoadBatch, LoadMode};
use holdfast_executor::journal::JournalPos;
use holdfast_ids::{MemberId, ShardId};
use holdfast_raft_log::disk::{Disk, DiskFile, OpenMode, is_full};
use holdfast_raft_log::{SnapshotInfo, on_thread};
use holdfast_rdb::Event;
use holdfast_shard::apply::hide_staged;
use holdfast_shard::entry::{EntryError, Level};
use holdfast_shard::fields::{
    AUX_CONTAINS, AUX_EMPTIED, AUX_LEVEL, AUX_POSITION, AUX_SLOTS, from_hex, ranges_from_text,
};
use holdfast_shard::replica::Replica;
use holdfast_shard::state::ShardState;
use holdfast_slot_migration::ShardSlots;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::sync::mpsc;
use tracing::warn;

/// Capacity of the queue of decoded batches, and of the queue that returns them.
const QUEUE: usize = 8;
/// Retry delay when a file cannot be opened because the process is out of file descriptors.
pub(super) const OPEN_RETRY: Duration = Duration::from_secs(1);

fn corrupt(info: &SnapshotInfo, offset: u64, what: &str) -> io::Error {
    let file = info.path.display();
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("{file}: corrupt at offset {offset}: {what}"),
    )
}

/// Opens a snapshot, retrying while the process is out of file descriptors (just as the log waits
/// for disk space). Failing instead would force the node to exit.
async fn open(disk: &dyn Disk, path: &Path) -> io::Result<Box<dyn DiskFile>> {
    loop {
        match disk.open(path, OpenMode::Read).await {
            Err(error) if is_full(&error) => {
                warn!("Cannot open a snapshot, retrying: {error}");
                tokio::time::sleep(OPEN_RETRY).await;
            }
            opened => return opened,
        }
    }
}

/// Loads a snapshot into the empty `target`. `knows` is the highest log format level that this node
/// supports. `now_ms` is the Unix time, used to restore the keys' LRU/LFU metadata.
///
/// # Errors
/// Fails if the file is unreadable or corrupt. The error includes the file name and offset.
pub async fn load(
    disk: &dyn Disk,
    info: &SnapshotInfo,
    me: MemberId,
    shard: ShardId,
    knows: Level,
    target: Loading,
    now_ms: u64,
) -> io::Result<(Engine, Replica)> {
    let file = open(disk, &info.path).await?;
    let (parts, decoded) = mpsc::channel(QUEUE);
    let (give_back, emptied) = mpsc::channel(QUEUE);
    let decoder = Decoder {
        file,
        info: info.clone(),
        open_segment: target.store.as_ref().map(|it| it.opener()),
        limits: target.engine.limits(),
        placer: target.engine.placer(),
        parts,
        emptied,
    };
    let info = info.clone();
    let queues = (decoded, give_back);
    let inserting = async move { insert(queues, &info, me, shard, knows, target, now_ms).await };
    let ((), loaded) = tokio::join!(
        on_thread("snapshot-decode", decoder.run()),
        on_thread("snapshot-insert", Box::pin(inserting)),
    );
    loaded
}

/// The second stage of [`load`]: builds the state from the decoded parts.
async fn insert(
    (mut parts, give_back): (mpsc::Receiver<io::Result<Part>>, mpsc::Sender<LoadBatch>),
    info: &SnapshotInfo,
    me: MemberId,
    shard: ShardId,
    knows: Level,
    mut target: Loading,
    now_ms: u64,
) -> io::Result<(Engine, Replica)> {
    // Only the log deletes expired keys, so that all members have the same data.
    let mode = LoadMode {
        now_ms,
        keeps_expired: true,
        merge: true,
    };
    let mut position = None;
    let mut slots = None;
    let (mut level, mut contains) = (Level::FIRST, None);
    let mut emptied = None;
    let mut state = ShardState::default();
    let mut db = 0;
    let offset = loop {
        let stopped = || io::Error::other("the snapshot's decoder has stopped");
        let mut part = parts.recv().await.ok_or_else(stopped)??;
        target.make_room().await;
        let (engine, offset) = (&mut target.engine, part.offset);
        // This creates missing databases, since the snapshot's writer may be configured with more.
        let loaded = engine.load(&mut part.keys, mode);
        loaded.map_err(|_| corrupt(info, offset, "database out of range"))?;
        // If the queue is full, the batch is dropped.
        let _ = give_back.try_send(part.keys);
        match part.event {
            Event::End => break offset,
            Event::SelectDb(number) => db = number,
            Event::ResizeDb { keys, .. } => {
                // Cap the hint: a file cannot hold more keys than it has bytes.
                let keys = usize::try_from(keys.min(info.len)).unwrap_or(0);
                if let Ok(db) = u16::try_from(db) {
                    engine.make_database(db);
                }
                while engine.load_reserve(db, None, keys) {
                    tokio::task::yield_now().await;
                }
            }
            Event::Definition(kind, text) => engine.catalog.put(kind, &text).map_err(|_| {
                let what = format!("a {} without a name", kind.title());
                corrupt(info, offset, &what)
            })?,
            Event::Aux { name, value } if name == AUX_POSITION.as_bytes() => {
                position = number(&value);
            }
            Event::Aux { name, value } if name == AUX_CONTAINS.as_bytes() => {
                contains = number(&value);
            }
            Event::Aux { name, value } if name == AUX_EMPTIED.as_bytes() => {
                let slots = ranges_from_text(&value)
                    .ok_or_else(|| corrupt(info, offset, "emptied slots"))?;
                emptied = Some(slots);
            }
            Event::Aux { name, value } if name == AUX_LEVEL.as_bytes() => {
                level = level.max(required_level(info, offset, &value, knows)?);
            }
            Event::Aux { name, value } if name == AUX_SLOTS.as_bytes() => {
                let bytes = from_hex(&value).ok_or_else(|| corrupt(info, offset, "shard slots"))?;
                let decoded = ShardSlots::decode(&bytes)
                    .map_err(|e| corrupt(info, offset, &e.to_string()))?;
                slots = Some(decoded);
            }
            Event::Aux { name, value } => state
                .load_field(&name, &value)
                .map_err(|what| corrupt(info, offset, what))?,
            _ => {}
        }
    };
    while target.engine.load_settle() {
        tokio::task::yield_now().await;
    }
    let mut engine = target.finish().await;
    let position = position.ok_or_else(|| corrupt(info, offset, "missing log position"))?;
    let slots = slots.ok_or_else(|| corrupt(info, offset, "missing shard slots"))?;
    if slots.shard() != shard {
        let what = format!("it belongs to shard {}", slots.shard());
        return Err(corrupt(info, offset, &what));
    }
    let mut replica = Replica::restored(me, slots, JournalPos(position), Some(info.last))
        .at_level(level)
        .knowing(knows)
        .with_state(state);
    if let Some(index) = contains {
        replica = replica.containing(index);
    }
    match emptied {
        Some(slots) => drop(engine.flush_slots(&slots.to_set())),
        None => drop_foreign(&mut engine, &replica),
    }
    hide_staged(&mut engine, &replica);
    Ok((engine, replica))
}

/// Parses the format level that a snapshot requires, and fails if this node does not support it.
fn required_level(
    info: &SnapshotInfo,
    offset: u64,
    text: &[u8],
    knows: Level,
) -> io::Result<Level> {
    let needs = number(text).and_then(|n| u32::try_from(n).ok());
    let needs = Level(needs.ok_or_else(|| corrupt(info, offset, "format level"))?);
    if needs > knows {
        let what = EntryError::TooNew { needs, knows };
        let text = format!("snapshot {}: {what}", info.path.display());
        return Err(io::Error::other(text));
    }
    Ok(needs)
}

/// Drops the keys of all slots that the shard does not own.
///
/// A snapshot can contain leftover keys of slots that the shard gave up while the snapshot was
/// being written. Current snapshots list those slots. This function is the fallback for snapshots
/// from older versions, which have no such list.
fn drop_foreign(engine: &mut Engine, replica: &Replica) {
    if !engine.config().cluster {
        return;
    }
    engine.flush_slots(&replica.slots().foreign());
}

fn number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use holdfast_raft_log::disk::MemDisk;
    use std::task::{Context, Waker};

    /// Opening a snapshot must be retried until a file descriptor is available. A node that loses
    /// leadership may have to reload its snapshot, and a failure would make it exit.
    /// Unauthenticated peers could cause that failure by using up all descriptors.
    #[tokio::test]
    async fn a_snapshot_waits_for_a_file_descriptor() {
        let (disk, path) = (MemDisk::new(), Path::new("/snapshot"));
        disk.set_content(path, Vec::new());
        disk.refuse_opening(true);
        let mut opened = Box::pin(open(&disk, path));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(opened.as_mut().poll(&mut cx).is_pending());
        disk.refuse_opening(false);
        assert!(opened.await.is_ok());
    }
}
