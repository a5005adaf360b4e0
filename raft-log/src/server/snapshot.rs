//! Receives a snapshot, and installs or keeps it.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_proto::raft as wire;
use openraft::Snapshot;
use tokio::sync::oneshot;
use tonic::{Status, Streaming};

use super::{bad, stopped};
use crate::app::{SnapshotWriter, check_room};
use crate::disk::{OpenMode, is_full};
use crate::group::Core;
use crate::raft::{Malformed, vote_from_wire, vote_to_wire};
use crate::snapshots::Stored;

/// There must be so much room behind a snapshot that has come.
const ROOM_LEFT: u64 = 64 << 10;

/// What its sender is told if a file cannot be written. Whoever has no room is asked again later.
fn unwritten(error: io::Error) -> Status {
    match is_full(&error) {
        true => Status::resource_exhausted(error.to_string()),
        false => stopped(error),
    }
}

/// Receives a snapshot into `path`, complete and durable.
pub(super) async fn receive(
    core: &Core,
    header: &wire::SnapshotHeader,
    path: &std::path::Path,
    chunks: &mut Streaming<wire::SnapshotChunk>,
) -> Result<u32, Status> {
    use wire::snapshot_chunk::Part;
    let disk = core.snapshots.disk();
    let file = SnapshotWriter::create(&**disk, path).await;
    let mut file = file.map_err(unwritten)?;
    // The log goes on meanwhile.
    let bytes = header.len.saturating_add(core.config.segment_bytes);
    if let Err(error) = file.check_room(bytes).await {
        tracing::warn!(shard = %core.config.shard, "a snapshot is not taken in: {error}");
        return Err(unwritten(error));
    }
    loop {
        let part = chunks.message().await?.and_then(|chunk| chunk.part);
        match part {
            Some(Part::Data(data)) => file.append(data).await.map_err(unwritten)?,
            Some(Part::Checksum(expected)) => {
                if expected != file.checksum || file.len != header.len {
                    return Err(Status::data_loss("the snapshot was damaged on its way"));
                }
                break;
            }
            Some(Part::Header(_)) => return Err(bad(Malformed("a second header"))),
            None => return Err(Status::cancelled("the snapshot ended too early")),
        }
    }
    file.sync().await.map_err(unwritten)?;
    // Others may have filled the disk meanwhile. To put this file to use takes a little room more.
    // openraft would wait for that, and neither vote nor take entries as long as the file is there.
    file.check_room(ROOM_LEFT).await.map_err(unwritten)?;
    Ok(file.checksum)
}

/// A snapshot waits for the App until this is dropped. So it is if its sender gives up.
struct Waiting<'a>(&'a AtomicU64);

impl Waiting<'_> {
    fn begin(all: &AtomicU64) -> Waiting<'_> {
        all.fetch_add(1, Ordering::Relaxed);
        Waiting(all)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns once the state machine has done all that it was told before.
///
/// openraft neither votes nor takes entries from when it is given a snapshot until the state machine
/// has that. The App may be busy for minutes, as when it loads the snapshot before.
async fn until_idle(core: &Core) -> Result<(), Status> {
    let _waiting = Waiting::begin(&core.compaction.snapshots_waiting);
    let (tell, idle) = oneshot::channel();
    let asked = core.raft.external_state_machine_request(move |_| {
        Box::pin(async move {
            // Whoever has sent the snapshot may have given up.
            let _ = tell.send(());
        })
    });
    asked.await.map_err(stopped)?;
    idle.await.map_err(stopped)
}

/// Fails if the disk has filled up while a snapshot has waited for the App: see [`receive`].
async fn check_room_again(core: &Core, stored: &Stored) -> Result<(), Status> {
    let Some(file) = &stored.file else {
        return Ok(());
    };
    let open = core.snapshots.disk().open(&file.path, OpenMode::Read).await;
    let open = open.map_err(unwritten)?;
    check_room(&*open, ROOM_LEFT).await.map_err(unwritten)
}

/// Installs a received snapshot, or keeps it if that is what is asked.
pub(super) async fn install(
    core: &Core,
    header: &wire::SnapshotHeader,
    stored: Stored,
) -> Result<wire::SnapshotReply, Status> {
    let vote = vote_from_wire(header.vote.clone()).map_err(bad)?;
    if header.keep_only {
        let kept = core.keep_snapshot(stored).await;
        // If it is not kept, it may be what fills the disk.
        core.snapshots.clean().await;
        kept.map_err(stopped)?;
        return Ok(wire::SnapshotReply {
            vote: Some(vote_to_wire(&vote)),
        });
    }
    until_idle(core).await?;
    let checked = check_room_again(core, &stored).await;
    if let Err(status) = checked {
        drop(stored);
        core.snapshots.clean().await;
        return Err(status);
    }
    let snapshot = Snapshot {
        meta: stored.meta.clone(),
        snapshot: stored,
    };
    let response = core
        .raft
        .install_full_snapshot(vote, snapshot)
        .await
        .map_err(stopped)?;
    // This answer tells the leader that all that the snapshot covers is on this disk. openraft does
    // not install it if the log has its entries. These may still be on their way to the disk.
    core.log.settle().await.map_err(stopped)?;
    Ok(wire::SnapshotReply {
        vote: Some(vote_to_wire(&response.vote)),
    })
}
