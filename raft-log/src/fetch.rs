//! Transfers selected keys between members, for a node that repairs its application state. The log
//! only provides the authenticated transport, and does not interpret the keys or the reply.

use std::io;
use std::pin::Pin;

use bytes::Bytes;
use futures_util::stream::{self, Stream};
use holdfast_ids::{MemberId, NodeId};
use holdfast_proto::raft as wire;
use tokio::sync::mpsc;
use tonic::{Code, Status, Streaming};

use crate::group::Core;
use crate::net::Callee;

/// A request for the committed values of some keys.
#[derive(Clone, Debug)]
pub struct KeyRequest {
    /// The values must reflect at least the entry with this index.
    pub applied: u64,
    pub keys: Vec<Bytes>,
}

/// Answers a [`KeyRequest`] with a stream of chunks. The receiver is dropped if the requester
/// disconnects.
pub type KeySource = Box<dyn Fn(KeyRequest) -> mpsc::Receiver<io::Result<Bytes>> + Send + Sync>;

pub(crate) type ChunkStream = Pin<Box<dyn Stream<Item = Result<wire::FetchChunk, Status>> + Send>>;

/// The reply to a [`KeyRequest`] or to a [`Caller`](crate::Caller).
pub struct Fetched(pub(crate) Streaming<wire::FetchChunk>);

impl Fetched {
    /// Returns the next chunk, or `None` at the end of the stream.
    ///
    /// # Errors
    /// Fails if the connection is lost or the other member aborts the transfer.
    pub async fn chunk(&mut self) -> io::Result<Option<Bytes>> {
        let chunk = self.0.message().await.map_err(to_io)?;
        Ok(chunk.map(|chunk| chunk.data))
    }
}

pub(crate) fn to_io(status: Status) -> io::Error {
    match status.code() {
        Code::Unimplemented => io::ErrorKind::Unsupported.into(),
        _ => io::Error::other(status.message().to_owned()),
    }
}

impl Core {
    /// Sends a request on a new connection, so that a large reply does not delay votes.
    pub(crate) async fn fetch_keys(
        &self,
        member: MemberId,
        name: NodeId,
        KeyRequest { applied, keys }: KeyRequest,
    ) -> io::Result<Fetched> {
        let id = Some(member);
        let client = self.context.client(Callee { name, id });
        let mut client = client.map_err(io::Error::other)?;
        let route = Some(self.context.route(Some(&member)));
        let reply = client.fetch_keys(wire::FetchRequest {
            route,
            applied,
            keys,
        });
        Ok(Fetched(reply.await.map_err(to_io)?.into_inner()))
    }

    /// Answers a request. Returns `None` if this member has no keys, as on a witness.
    pub(crate) fn serve_keys(&self, request: wire::FetchRequest) -> Option<ChunkStream> {
        let wire::FetchRequest { applied, keys, .. } = request;
        let chunks = self.key_source.as_ref()?(KeyRequest { applied, keys });
        Some(chunk_stream(chunks))
    }
}

pub(crate) fn chunk_stream(chunks: mpsc::Receiver<io::Result<Bytes>>) -> ChunkStream {
    Box::pin(stream::unfold(chunks, |mut chunks| async {
        let chunk = match chunks.recv().await? {
            Ok(data) => Ok(wire::FetchChunk { data }),
            Err(error) => Err(Status::unavailable(error.to_string())),
        };
        Some((chunk, chunks))
    }))
}
