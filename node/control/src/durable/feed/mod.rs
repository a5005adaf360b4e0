//! Serves the shard's committed log and its snapshots to readers. [`holdfast_feed`] defines what
//! they receive.
//!
//! Any data node can serve any request from its own files, and keeps no cursor for a reader.

mod admission;
mod flat;
mod holds;
mod positions;
mod read;
mod recovery;
mod slots;
mod snapshots;
mod units;

pub use holds::Readers;
pub(super) use holds::retention_source;

use super::app::Shard;
use crate::blocking::run_blocking;
use admission::admit;
use holdfast_executor::core::control::LogRead;
use holdfast_executor::core::reader_memory::{Charge, Pools};
use holdfast_executor::mailbox::{DeferredToken, ExecutorHandle, ToExecutor};
use holdfast_executor::requests::{Ask, DeliverLogData, DeliverRead, NoteReader};
use holdfast_feed::{FETCH_BYTES, FeedError, LogInfo, Position, Request};
use holdfast_raft_log::{Group, Leadership, spawn};
use holdfast_resp::write;
use holdfast_shard::history::{Mark, ReaderNote, STREAM};
use std::fmt::Display;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a request waits for this node to catch up, or for a commit, before `TRYAGAIN`.
const WAIT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(10);
/// How many fetches a reader may have in flight, and can repeat cheaply. This allows about 100 MB/s
/// at a round trip of 70 ms.
pub(crate) const FETCH_WINDOW: u64 = 8;

type Result<T> = std::result::Result<T, FeedError>;

fn try_again(why: impl Display) -> FeedError {
    FeedError::TryAgain(why.to_string())
}

/// Fails unless a read may allocate `bytes`. Other reads and clients take memory meanwhile, so each
/// step of a large read checks again.
fn check_room(bytes: u64) -> Result<()> {
    match bytes <= crate::host_memory::room() {
        true => Ok(()),
        false => Err(try_again(
            "This node lacks the memory to read a large write from its log",
        )),
    }
}

fn unreadable(error: impl Display) -> FeedError {
    FeedError::Other(format!("Cannot read the log: {error}"))
}

/// Replies to `HOLDFAST LOG`. `shard` is `None` while the node is in no shard.
pub async fn serve_command(
    executor: ExecutorHandle,
    shard: Option<Shard>,
    pools: Pools,
    token: DeferredToken,
    request: Request,
    is_mirror: bool,
) {
    let message = match async { Feed::of(shard, pools)?.execute(request, is_mirror).await }.await {
        Ok(Reply::Resp(bytes)) => ToExecutor::Reply { token, bytes },
        Ok(Reply::Data(data, charge)) => ToExecutor::Request {
            request: Box::new(DeliverLogData(token, data, charge).request(None)),
            now: true,
        },
        Err(error) => {
            let bytes = crate::reply::encode(Err(error.to_string()));
            ToExecutor::Reply { token, bytes }
        }
    };
    // If the executor has stopped, the client is gone too.
    let _ = executor.send(message).await;
}

/// Performs a read for the change stream.
pub async fn serve_read(executor: ExecutorHandle, shard: Option<Shard>, request: LogRead) {
    let LogRead {
        token,
        read,
        delivers,
        cancelled,
        pools,
    } = request;
    let feed = Feed::of(shard, pools).inspect(Feed::note_stream_reader);
    let result = tokio::select! {
        biased;
        _ = cancelled => return,
        result = async { feed?.read(read).await } => result,
    };
    let _ = executor
        .send(ToExecutor::request(DeliverRead(token, delivers, result)))
        .await;
}

fn bulk(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    write::bulk(&mut out, bytes);
    out
}

enum Reply {
    Resp(Vec<u8>),
    /// The content of a bulk string.
    Data(Vec<u8>, Charge),
}

#[derive(Clone)]
struct Feed {
    shard: Shard,
    group: Group,
    pools: Pools,
}

impl Feed {
    fn of(shard: Option<Shard>, pools: Pools) -> Result<Feed> {
        let feed = shard.and_then(|shard| {
            Some(Feed {
                group: shard.group.get()?.clone(),
                shard,
                pools,
            })
        });
        feed.filter(|it| !it.group.is_stopping() && !it.group.removed().get())
            .ok_or_else(|| try_again("This node is not a member of a running shard"))
    }

    fn now_ms(&self) -> u64 {
        self.group.time((self.shard.now_ms)()).now_ms
    }

    fn has_lease(&self) -> bool {
        matches!(self.group.leadership().get(), Leadership::Leader(id) if self.group.lease_valid(id))
    }

    async fn execute(&self, request: Request, is_mirror: bool) -> Result<Reply> {
        let mut out = Vec::new();
        match request {
            Request::Info => out = bulk(&self.info().await?.encode()),
            Request::Read(read) => {
                let (batch, mut charge) = match is_mirror {
                    true => self.read_mirror(read).await?,
                    false => self.read(read).await?,
                };
                charge.set(2 * charge.bytes());
                // A record can have hundreds of megabytes.
                let encode = move || Ok(Reply::Data(batch.encode(), charge));
                return run_blocking(encode).await.map_err(unreadable);
            }
            Request::Snapshot(which) => out = bulk(&self.pin_snapshot(which).await?.encode()),
            Request::Fetch { id, offset } => {
                let _permit = admit(&self.pools.ordinary).await;
                let charge = self.pools.ordinary.charge(FETCH_BYTES as usize);
                return Ok(Reply::Data(self.fetch(id, offset).await?, charge));
            }
            Request::Release { id } => {
                self.shard.readers.release(id);
                write::ok(&mut out);
            }
            Request::Ack {
                name,
                position,
                time_ms,
            } => {
                self.acknowledge(name, position, time_ms).await?;
                write::ok(&mut out);
            }
            Request::Forget { name } => {
                let was_known = self
                    .note(ReaderNote {
                        name,
                        reached: None,
                    })
                    .await?;
                write::int(&mut out, was_known.into());
            }
        }
        Ok(Reply::Resp(out))
    }

    async fn info(&self) -> Result<LogInfo> {
        let is_cluster = self
            .shard
            .executor
            .read_now(|ex| ex.core.settings.mode.is_cluster());
        Ok(LogInfo {
            is_cluster: is_cluster.await.map_err(try_again)?,
            oldest_snapshot: self.snapshots().await?.first().map(|(it, _)| it.position),
            first: self.first().await?,
            last: self.end_of(self.applied()?).await?,
            is_primary: self.has_lease(),
            now_ms: self.now_ms(),
        })
    }

    /// Readers of the change stream are anonymous, so all members keep as much log as they may.
    fn note_stream_reader(&self) {
        if self.has_lease() && self.shard.readers.poll_stream_note() {
            let (feed, name) = (self.clone(), STREAM.into());
            let reached = Some(Mark {
                index: 0,
                time_ms: self.now_ms(),
            });
            // After a failure, a later read tries again.
            spawn(async move { drop(feed.note(ReaderNote { name, reached }).await) });
        }
    }

    async fn acknowledge(&self, name: String, position: Position, time_ms: u64) -> Result<()> {
        match self.validate(position).await {
            // An archive that has fallen behind must still be reported.
            Ok(()) | Err(FeedError::TooOld(_)) => {}
            Err(error) => return Err(error),
        }
        let reached = Some(Mark {
            index: position.index,
            time_ms: time_ms.min(self.now_ms()),
        });
        self.note(ReaderNote { name, reached }).await.map(drop)
    }

    /// Records a reader's progress. Returns whether that took a log entry, which is then committed.
    async fn note(&self, note: ReaderNote) -> Result<bool> {
        let noted = async {
            let mut is_logged = false;
            while !self
                .shard
                .run(|group| NoteReader(group, note.clone()))
                .await
                .map_err(try_again)??
            {
                is_logged = true;
                sleep(POLL).await;
            }
            Ok(is_logged)
        };
        timeout(WAIT, noted)
            .await
            .map_err(|_| try_again("The change is not committed yet"))?
    }
}
