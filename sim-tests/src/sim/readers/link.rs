//! A reader's connection to one node.

use super::Run;
use crate::plan::Subject;
use crate::rng::Rng;
use crate::sim::cluster_client::PORT;
use crate::sim::resp::{Conn, NoReply};
use crate::sim::world::World;
use bytes::Bytes;
use holdfast_feed::{FeedError, LogInfo, Malformed, Request, Snapshot, Which};
use holdfast_ids::ShardId;
use holdfast_replay::MemoryHistory;
use holdfast_resp::reply::Reply;
use madsim::time::sleep;
use std::net::SocketAddr;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_millis(2000);

pub struct Link(Conn);

fn broken(cause: NoReply) -> FeedError {
    FeedError::TryAgain(format!("{cause:?}"))
}

impl Link {
    pub async fn open(world: &World, machine: usize) -> Result<Link, FeedError> {
        let address = SocketAddr::new(world.machine(machine).ip(), PORT);
        Conn::open(world, address, TIMEOUT)
            .await
            .map(Link)
            .map_err(broken)
    }

    /// Connects to a random data node of a shard, after a random delay.
    pub(super) async fn any(run: &Run, shard: ShardId, rng: &mut Rng) -> Result<Link, FeedError> {
        sleep(Duration::from_millis(rng.range(20, 300))).await;
        let (machines, _) = run.locate(shard);
        if machines.is_empty() {
            return Err(broken(NoReply::Unsent));
        }
        let mut link = Link::open(&run.world, *rng.pick(&machines)).await?;
        link.applied(shard).await?;
        Ok(link)
    }

    pub async fn call(&mut self, words: Vec<String>) -> Result<Reply, FeedError> {
        let mut replies = self.0.call(&[words], TIMEOUT).await.map_err(broken)?;
        match replies.remove(0) {
            Reply::Error(text) => Err(FeedError::parse(&String::from_utf8_lossy(&text))),
            reply => Ok(reply),
        }
    }

    /// Sends a `HOLDFAST LOG` command.
    ///
    /// # Panics
    /// If the reply is neither valid nor an error.
    pub async fn request<T>(
        &mut self,
        request: Request,
        decode: fn(Bytes) -> Result<T, Malformed>,
    ) -> Result<T, FeedError> {
        let reply = self.call(request.words()).await?;
        let bytes = Bytes::copy_from_slice(reply.as_bytes().expect("a string"));
        Ok(decode(bytes).expect("a valid reply"))
    }

    /// Returns the last index that the node has applied, unless it has left the shard.
    pub async fn applied(&mut self, shard: ShardId) -> Result<u64, FeedError> {
        let log = self.request(Request::Info, LogInfo::decode).await?;
        match log.last.shard == shard {
            true => Ok(log.last.index),
            false => Err(FeedError::TryAgain("the node is in another shard".into())),
        }
    }

    /// Downloads a snapshot of a shard. With `is_fresh`, it includes all committed entries.
    pub async fn snapshot(
        &mut self,
        shard: ShardId,
        is_fresh: bool,
    ) -> Result<MemoryHistory, FeedError> {
        let which = match is_fresh {
            true => Which::Since(self.applied(shard).await?),
            false => Which::Oldest,
        };
        let snapshot = self
            .request(Request::Snapshot(which), Snapshot::decode)
            .await?;
        let (id, mut file) = (snapshot.id, Vec::new());
        loop {
            let offset = file.len() as u64;
            let bytes = self.request(Request::Fetch { id, offset }, Ok).await?;
            if bytes.is_empty() {
                break;
            }
            file.extend(bytes);
        }
        self.request(Request::Release { id }, Ok).await?;
        // The node does not verify the file, which bit rot may have damaged.
        let is_intact = file.split_last_chunk().is_some_and(|(content, checksum)| {
            holdfast_rdb::crc64(content) == u64::from_le_bytes(*checksum)
        });
        if !is_intact || snapshot.position.shard != shard {
            return Err(FeedError::TryAgain("the snapshot is unusable".into()));
        }
        Ok(MemoryHistory {
            bases: vec![snapshot.into()],
            files: vec![file],
            records: Vec::new(),
        })
    }
}

/// Returns whether an error requires a reader to start again from a snapshot.
pub(super) fn loses_position(run: &Run, error: &FeedError) -> bool {
    run.world.note(format_args!("a log reader got {error}"));
    let is_foreign = matches!(error, FeedError::OtherHistory(_));
    // The other subjects rebuild shards, or move nodes between them.
    if is_foreign && matches!(run.world.plan.subject, Subject::Server | Subject::Node) {
        run.problem(format!("a valid position was refused: {error}"));
    }
    is_foreign || matches!(error, FeedError::TooOld(_))
}
