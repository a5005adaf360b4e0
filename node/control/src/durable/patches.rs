//! Fetches a [patch](holdfast_executor::durability::patch) from another member, and serves other
//! members' requests for one.

use super::app::{SETTLE_POLL, Shard, gone};
use super::snapshot::SnapshotStep;
use crate::blocking::run_blocking;
use bytes::Bytes;
use holdfast_engine::SnapshotId;
use holdfast_executor::durability::patch::{Patch, PatchReader};
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_executor::requests::{BeginPatch, EndPatch, ReloadTimeAtRisk, StepPatch};
use holdfast_raft_log::batch_sizes::varied;
use holdfast_raft_log::{Group, KeyRequest, KeySource, Leadership, MemberStatus, Role};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

/// Bounds on how long a node waits for another member before it reloads its data instead.
const WAIT_MIN: Duration = Duration::from_millis(250);
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Interval between attempts, and between checks of the time limit.
const POLL: Duration = Duration::from_millis(20);
/// Maximum size of one message.
const CHUNK_BYTES: usize = 256 << 10;

type Chunks = mpsc::Sender<io::Result<Bytes>>;

/// Returns the other data nodes, starting with the leader.
pub(super) fn suppliers(group: &Group) -> Vec<MemberStatus> {
    let status = group.status();
    let mut peers = status.members;
    peers.retain(|it| it.node != group.me() && it.member.role == Role::Data);
    peers.sort_by_key(|it| Some(it.node) != status.leader);
    peers
}

/// Fetches a patch from one member, and repeats a failed request until `wait` has passed.
pub(super) async fn fetch_within(
    shard: &Shard,
    group: &Group,
    peer: &MemberStatus,
    request: &KeyRequest,
    wait: Duration,
) -> io::Result<Patch> {
    let (reload_time, began) = (wait, Instant::now());
    let limit = WaitLimit { group, reload_time };
    loop {
        match fetch_from(shard, peer, request.clone(), &limit).await {
            Err(_) if began.elapsed() < wait => {}
            result => return result,
        }
        sleep(POLL).await;
    }
}

/// Fetches a patch from any other data node, starting with the leader. `reload_time` is the
/// estimated duration of the alternative.
///
/// # Errors
/// Returns the reason why no member has supplied a patch in time.
pub(super) async fn fetch(
    shard: &Shard,
    group: &Group,
    request: &KeyRequest,
    reload_time: Duration,
) -> Result<Patch, String> {
    let mut peers = suppliers(group);
    let limit = WaitLimit { group, reload_time };
    let began = Instant::now();
    let mut why = "the shard has no other data node".to_owned();
    while let Some(peer) = peers.first().filter(|_| began.elapsed() < limit.now()) {
        let error = match fetch_from(shard, peer, request.clone(), &limit).await {
            Ok(patch) => return Ok(patch),
            Err(error) => error,
        };
        why = format!("cannot fetch their keys from {}: {error}", peer.member.name);
        peers.rotate_left(1);
        match error.kind() {
            io::ErrorKind::Unsupported => drop(peers.pop()),
            io::ErrorKind::OutOfMemory => break,
            _ => {}
        }
        sleep(POLL).await;
    }
    Err(why)
}

impl Shard {
    /// Keeps this former primary from standing for election while it may need a patch, for at most
    /// as long as a reload would take. Returns `false` and does nothing if it has no successor yet.
    ///
    /// The successor may only be paused. Deposing it would leave it with uncommitted writes too, so
    /// that neither node could supply a patch and both would reload.
    pub(crate) fn defer_to_successor(&self, group: &Group, leadership: Leadership) -> bool {
        // The group's status omits a leader that this node knows of only through other members.
        let Leadership::Follower { leader, .. } = leadership else {
            return false;
        };
        let is_successor = |it: &MemberStatus| {
            Some(it.member.name) == leader && it.node != self.me && it.member.role == Role::Data
        };
        if !group.status().members.iter().any(is_successor) {
            return false;
        }
        let (shard, group, began) = (self.clone(), group.clone(), Instant::now());
        holdfast_raft_log::spawn(async move {
            let _deferral = group.defer_candidacy();
            let wait = async {
                while let Ok(limit) = shard.run(ReloadTimeAtRisk).await
                    && began.elapsed() < limit
                {
                    sleep(POLL).await;
                }
            };
            let _ = timeout(WAIT_MAX, wait).await;
        });
        true
    }
}

/// Limits how long a node waits for a silent member.
struct WaitLimit<'a> {
    group: &'a Group,
    reload_time: Duration,
}

impl WaitLimit<'_> {
    /// Returns the current limit. Unless another data node leads, clients are waiting for this
    /// node, so it waits no longer than a reload would take.
    fn now(&self) -> Duration {
        let status = self.group.status();
        let leader = status.leader.filter(|leader| *leader != self.group.me());
        let leads = |it: &MemberStatus| Some(it.node) == leader && it.member.role == Role::Data;
        match status.members.iter().any(leads) {
            true => WAIT_MAX,
            false => self.reload_time.clamp(WAIT_MIN, WAIT_MAX),
        }
    }

    async fn wait_for<T>(&self, reply: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let (mut reply, began) = (std::pin::pin!(reply), Instant::now());
        loop {
            match timeout(POLL, &mut reply).await {
                Ok(reply) => return reply,
                Err(_) if began.elapsed() < self.now() => {}
                Err(_) => return Err(io::ErrorKind::TimedOut.into()),
            }
        }
    }
}

async fn fetch_from(
    shard: &Shard,
    peer: &MemberStatus,
    request: KeyRequest,
    limit: &WaitLimit<'_>,
) -> io::Result<Patch> {
    let reply = limit.group.fetch_keys(peer.node, peer.member.name, request);
    let mut reply = limit.wait_for(reply).await?;
    let mut reader = Box::new(PatchReader::new(shard.empty_engine().await?));
    let mut received = 0;
    while let Some(chunk) = limit.wait_for(reply.chunk()).await? {
        received += chunk.len() as u64;
        // The table of a value that is being decoded may double at any time.
        if 2 * received > crate::host_memory::room() {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        let now_ms = (shard.now_ms)();
        let decode = move || {
            reader.feed(&chunk, now_ms).map_err(io::Error::other)?;
            Ok(reader)
        };
        reader = run_blocking(decode).await?;
    }
    let patch = reader.finish();
    patch.ok_or_else(|| io::Error::other("the reply is incomplete"))
}

/// Returns the handler for other members' requests.
pub(super) fn source(shard: &Shard) -> KeySource {
    // The group owns the handler, so a strong reference would keep the group alive forever.
    let (group, executor) = (Arc::downgrade(&shard.group), shard.executor.clone());
    Box::new(move |KeyRequest { applied, keys }| {
        let (chunks, receiver) = mpsc::channel(2);
        let (Some(group), executor) = (group.upgrade(), executor.clone()) else {
            return receiver;
        };
        holdfast_raft_log::spawn(async move {
            let names = keys.iter().map(|key| key[..].into()).collect();
            let result = match executor.run(BeginPatch(group, names, applied)).await {
                Ok(Some(Ok(id))) => {
                    let sent = send(&executor, id, &chunks).await;
                    executor.run(EndPatch(id)).await.map_err(gone).and(sent)
                }
                Ok(Some(Err(why))) => Err(io::Error::other(why)),
                Ok(None) | Err(_) => Err(io::Error::other("it has left the shard")),
            };
            if let Err(error) = result {
                // If this fails, the requester sees an incomplete reply.
                let _ = chunks.try_send(Err(error));
            }
        });
        receiver
    })
}

/// Sends a patch. Gives up on a requester that stops reading, because a patch with pending output
/// holds up this node's other snapshots.
async fn send(executor: &ExecutorHandle, id: SnapshotId, chunks: &Chunks) -> io::Result<()> {
    let mut last_sent = Instant::now();
    while !chunks.is_closed() && last_sent.elapsed() < WAIT_MAX {
        let (mut bytes, is_last) = match executor.run(StepPatch(id)).await.map_err(gone)? {
            SnapshotStep::Bytes(bytes) => (Bytes::from(bytes), false),
            SnapshotStep::Done(bytes, ..) => (Bytes::from(bytes), true),
            SnapshotStep::Waits => {
                sleep(SETTLE_POLL).await;
                continue;
            }
            SnapshotStep::Aborted(why) => return Err(io::Error::other(why)),
        };
        while !bytes.is_empty() {
            let chunk = bytes.split_to(bytes.len().min(varied(CHUNK_BYTES, 16)));
            let Ok(Ok(())) = timeout(WAIT_MAX, chunks.send(Ok(chunk))).await else {
                return Err(io::ErrorKind::TimedOut.into());
            };
            last_sent = Instant::now();
        }
        if is_last {
            return Ok(());
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}
