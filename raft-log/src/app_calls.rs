//! Calls between the applications of two members. The log only provides the authenticated
//! transport, and does not interpret a request or its reply.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_ids::{MemberId, NodeId};
use holdfast_proto::raft as wire;
use holdfast_proto::raft::raft_service_client::RaftServiceClient;
use tokio::sync::mpsc;
use tonic::transport::Channel;

use crate::fetch::{Fetched, to_io};
use crate::net::{Callee, Context};

/// Answers a member's request with a stream of chunks. The receiver is dropped if that member
/// disconnects.
pub type CallHandler =
    Box<dyn Fn(MemberId, Bytes) -> mpsc::Receiver<io::Result<Bytes>> + Send + Sync>;

/// Calls one member over a connection of its own, which stays open and is silent between calls.
pub struct Caller {
    context: Arc<Context>,
    member: MemberId,
    client: RaftServiceClient<Channel>,
}

impl Caller {
    pub(crate) fn new(context: Arc<Context>, member: MemberId, name: NodeId) -> io::Result<Caller> {
        let id = Some(member);
        let client = context.client_that(false, Callee { name, id });
        Ok(Caller {
            client: client.map_err(io::Error::other)?,
            context,
            member,
        })
    }

    /// Sends a request. The caller must limit how long it waits, and use a new `Caller` after a
    /// timeout.
    ///
    /// # Errors
    /// Fails if the member is unreachable. The kind is [`io::ErrorKind::Unsupported`] if it runs a
    /// version without these calls.
    pub async fn call(&mut self, body: Bytes) -> io::Result<Fetched> {
        let route = Some(self.context.route(Some(&self.member)));
        let reply = self.client.call_app(wire::AppRequest { route, body });
        Ok(Fetched(reply.await.map_err(to_io)?.into_inner()))
    }
}
