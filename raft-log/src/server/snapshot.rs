//! Receives a snapshot, and either installs it or, on a witness, only stores it.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use holdfast_proto::raft as wire;
use openraft::Snapshot;
use tokio::sync::oneshot;
use tonic::{Status, Streaming};

use super::{bad, stopped};
use crate::app::{SnapshotWriter, check_free_space};
use crate::attachments::{AttachmentMeta, Attachments, List};
use crate::disk::{OpenMode, is_full};
use crate::drive::Reservation;
use crate::group::Core;
use crate::raft::{Malformed, vote_from_wire, vote_to_wire};
use crate::rt::lock;
use crate::snapshots::Stored;
use crate::types::Role;

/// Free disk space required after a snapshot has been received.
pub const ROOM_LEFT: u64 = 64 << 10;
/// A sender can vanish without closing the connection. Its partial file must not keep the room for
/// the next snapshot. A live sender gives up sooner.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a lack of space is reported. The leader tries again sooner.
const REPORT_TIME: Duration = Duration::from_secs(15);
/// The time allowed for [`save_own_state`] is this, plus the time to write at the rate below.
const SAVE_TIME: Duration = Duration::from_secs(10);
const SAVE_BYTES_PER_SECOND: u64 = 8 << 20;
const SAVE_POLL: Duration = Duration::from_millis(50);

/// Converts a write error to a status. On `ResourceExhausted`, the sender retries after a delay.
fn unwritten(error: io::Error) -> Status {
    match is_full(&error) {
        true => Status::resource_exhausted(error.to_string()),
        false => stopped(error),
    }
}

/// Returns the free space for a new `current`, and for the mark that may set the old one aside.
fn room_to_adopt(core: &Core, attached: &List) -> u64 {
    let own = core.snapshots.current().and_then(|it| it.file);
    ROOM_LEFT + 2 * attached.encoded_len() + own.map_or(0, |it| it.attached.encoded_len())
}

/// Keeps the offered attachments that this member has, and asks for the others.
pub(super) fn on_offer(core: &Core, mut listed: Vec<AttachmentMeta>) -> wire::WantedAttachments {
    let present = core.snapshots.attachments().find_all(&listed);
    core.snapshots.staging().on_offer(Instant::now(), &present);
    listed.retain(|it| present.find(it.id).is_none_or(|file| file.is_damaged()));
    let attachments = AttachmentMeta::encode_all(listed);
    wire::WantedAttachments { attachments }
}

/// Receives the next file of the stream, which has `len` bytes.
async fn receive_file(
    file: &mut SnapshotWriter,
    len: u64,
    chunks: &mut Streaming<wire::SnapshotChunk>,
) -> Result<(), Status> {
    use wire::snapshot_chunk::Part;
    loop {
        let chunk = tokio::time::timeout(CHUNK_TIMEOUT, chunks.message()).await;
        let chunk = chunk.map_err(|_| Status::deadline_exceeded("the sender is silent"))??;
        match chunk.and_then(|chunk| chunk.part) {
            Some(Part::Data(data)) => file.append(data).await.map_err(unwritten)?,
            Some(Part::Checksum(sent)) if file.written() == (len, sent) => return Ok(()),
            Some(Part::Checksum(_)) => {
                return Err(Status::data_loss("the snapshot was damaged in transit"));
            }
            Some(Part::Header(_)) => return Err(bad(Malformed("a second header"))),
            None => return Err(Status::cancelled("the snapshot is truncated")),
        }
    }
}

/// Receives the `included` attachments, and returns all that are `listed`.
async fn receive_attachments(
    core: &Core,
    listed: &[AttachmentMeta],
    included: &[AttachmentMeta],
    is_urgent: bool,
    chunks: &mut Streaming<wire::SnapshotChunk>,
) -> Result<List, Status> {
    let attachments = core.snapshots.attachments();
    // A later offer can release the staged files.
    let mut held = attachments.find_all(listed).files().to_vec();
    for meta in included {
        let mut copy = attachments
            .create(Attachments::new_id())
            .await
            .map_err(unwritten)?;
        copy.set_urgent(is_urgent);
        receive_file(&mut copy.file, meta.len, chunks).await?;
        let file = copy.finish_copy(*meta).await.map_err(unwritten)?;
        core.snapshots
            .staging()
            .on_received(Instant::now(), file.clone());
        held.push(file);
    }
    let attached = attachments.find_all(listed);
    drop(held);
    match attached.files().len() == listed.len() {
        true => Ok(attached),
        false => Err(Status::aborted("a segment of the snapshot was not sent")),
    }
}

/// Receives a snapshot into `path` and syncs it. Returns its checksum, its attachments, and a
/// reservation to hold until it is installed.
pub(super) async fn receive<'a>(
    core: &'a Core,
    header: &wire::SnapshotHeader,
    path: &std::path::Path,
    chunks: &mut Streaming<wire::SnapshotChunk>,
) -> Result<(u32, List, Option<Reservation<'a>>), Status> {
    let listed =
        AttachmentMeta::decode_all(&header.attachments).map_err(Status::invalid_argument)?;
    let included =
        AttachmentMeta::decode_all(&header.included).map_err(Status::invalid_argument)?;
    let len = header
        .len
        .saturating_add(included.iter().map(|it| it.len).sum());
    let index = header.last.as_ref().map_or(0, |id| id.index);
    let reservation = core.compaction.room.reserve(core, index, len).await;
    let disk = core.snapshots.disk();
    let file = SnapshotWriter::create(&**disk, path).await;
    let mut file = file.map_err(unwritten)?;
    // A member that must install a snapshot logs nothing, so only the sender can tell how far it
    // falls behind. On a small disk, the log must not grow for longer than necessary.
    let is_urgent = !header.keep_only || core.log.free_bytes().await / 2 < len;
    file.set_urgent(is_urgent);
    // Leave space for the log, which keeps growing in the meantime.
    let bytes = len.saturating_add(core.config.segment_bytes);
    let checked = file.check_free_space(bytes).await;
    let is_stuck = checked.is_err() && !header.keep_only && !listed.is_empty();
    *lock(&core.compaction.lacks_room_until) = is_stuck.then(|| Instant::now() + REPORT_TIME);
    if let Err(error) = checked {
        tracing::warn!(shard = %core.config.shard, "rejected a snapshot: {error}");
        // The attachments of a quarantined snapshot must not prevent its replacement.
        core.snapshots.attachments().release_leftovers();
        return Err(unwritten(error));
    }
    let mut attached = receive_attachments(core, &listed, &included, is_urgent, chunks).await?;
    attached.is_incomplete = header.is_incomplete;
    receive_file(&mut file, header.len, chunks).await?;
    file.sync().await.map_err(unwritten)?;
    // Check the free space again, because the disk may have filled up during the transfer.
    // Installing the snapshot needs a little more space. Without it, openraft would wait
    // indefinitely for space that this very file occupies, and would neither vote nor accept
    // entries.
    file.check_free_space(room_to_adopt(core, &attached))
        .await
        .map_err(unwritten)?;
    Ok((file.checksum, attached, reservation))
}

/// A guard that counts one snapshot as waiting for the `App`. It decrements the count on drop, so
/// the count stays correct if the transfer is aborted.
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

/// Waits until the state machine has finished all earlier work.
///
/// Once openraft is given a snapshot, it neither votes nor accepts entries until the state machine
/// has accepted it. The `App` may be busy for minutes, for example loading the previous snapshot.
async fn until_idle(core: &Core) -> Result<(), Status> {
    let _waiting = Waiting::begin(&core.compaction.snapshots_waiting);
    let (tell, idle) = oneshot::channel();
    let asked = core.raft.external_state_machine_request(move |_| {
        Box::pin(async move {
            // The snapshot's sender may have aborted the RPC.
            let _ = tell.send(());
        })
    });
    asked.await.map_err(stopped)?;
    idle.await.map_err(stopped)
}

/// Brings the snapshot that will be set aside up to date, because the log is discarded.
///
/// If that fails or takes long, the leader must try again. The exception is a state that cannot be
/// saved completely without further entries, because those will never arrive.
async fn save_own_state(core: &Core) -> Result<(), Status> {
    let discard = core.raft.with_state_machine(move |machine| {
        Box::pin(async move { machine.discard_uncommitted().await })
    });
    let can_save = discard.await.map_err(stopped)?.map_err(stopped)?;
    let covered = || core.snapshots.current().map_or(0, |it| it.index());
    let failures = || core.compaction.failures.load(Ordering::Relaxed);
    let (applied, failed) = (core.applied.last().map_or(0, |it| it.index), failures());
    let bytes =
        core.snapshots.current().map_or(0, |it| it.bytes()) + core.log.bytes_after(covered());
    let deadline = Instant::now() + SAVE_TIME + Duration::from_secs(bytes / SAVE_BYTES_PER_SECOND);
    let _hurry = core.context.disk.pacer().hurry();
    core.compaction
        .snapshot_wanted
        .fetch_or(covered() < applied, Ordering::Relaxed);
    while covered() < applied
        && failures() == failed
        && Instant::now() < deadline
        && !core.stopping.load(Ordering::Relaxed)
    {
        tokio::time::sleep(SAVE_POLL).await;
    }
    if can_save && covered() < applied {
        // The received file may have taken the room, so try again once it is removed.
        let wanted = &core.compaction.snapshot_wanted;
        wanted.store(true, Ordering::Relaxed);
        let why = "it has damaged values, and this node has yet to save its own copies";
        tracing::warn!(shard = %core.config.shard, "rejected a snapshot: {why}");
        return Err(Status::resource_exhausted(why));
    }
    Ok(())
}

/// Fails if the disk filled up while the snapshot was waiting for the `App`. See [`receive`].
async fn check_room_again(core: &Core, stored: &Stored) -> Result<(), Status> {
    let Some(file) = &stored.file else {
        return Ok(());
    };
    let open = core.snapshots.disk().open(&file.path, OpenMode::Read).await;
    let open = open.map_err(unwritten)?;
    check_free_space(&*open, room_to_adopt(core, &file.attached))
        .await
        .map_err(unwritten)
}

/// Fails unless `stored` can safely replace this node's state.
async fn prepare(core: &Core, stored: &Stored) -> Result<(), Status> {
    if core.config.role == Role::Data && stored.lacks_data() && core.snapshots.can_set_aside() {
        save_own_state(core).await?;
    }
    check_room_again(core, stored).await
}

/// Installs a received snapshot, or only stores it if `keep_only` is set.
pub(super) async fn install(
    core: &Core,
    header: &wire::SnapshotHeader,
    stored: Stored,
) -> Result<wire::SnapshotReply, Status> {
    let vote = vote_from_wire(header.vote.clone()).map_err(bad)?;
    if header.keep_only {
        let kept = core.keep_snapshot(stored).await;
        // Remove a rejected snapshot promptly, since it may be what fills the disk.
        core.snapshots.clean().await;
        kept.map_err(stopped)?;
        return Ok(wire::SnapshotReply {
            vote: Some(vote_to_wire(&vote)),
        });
    }
    until_idle(core).await?;
    let prepared = prepare(core, &stored).await;
    if let Err(status) = prepared {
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
    Ok(wire::SnapshotReply {
        vote: Some(vote_to_wire(&response.vote)),
    })
}
