//! The RPC client. Entries and heartbeats ([`crate::frames`]) and snapshots (gRPC) each use a
//! separate connection, to avoid head-of-line blocking.
//!
//! This module holds the state shared by those connections, and the wire encoding of append
//! requests.

mod connection_cache;
mod pace;
pub(crate) mod peer;
mod read_index;
mod redial;
mod snapshot;

use std::future::Future;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use holdfast_ids::{MemberId, NodeId, ShardId};
use holdfast_proto::raft as wire;
use holdfast_proto::raft::raft_service_client::RaftServiceClient;
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use openraft::type_config::alias::WatchReceiverOf;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use crate::acks::{Acks, Asked, InFlight};
use crate::clock::Clock;
#[cfg(not(madsim))]
use crate::connector::{self, Connector};
use crate::disk::Disk;
use crate::frames::Line;
use crate::incarnations::Incarnations;
use crate::links::{ConnectionKind, Links, Place, Transport};
use crate::log::LogStore;
use crate::raft::{
    LogId, Malformed, Types, entry_to_wire, id_bytes, log_id_to_wire, opt_log_id, vote_from_wire,
    vote_to_wire,
};
use crate::rt::lock;
use crate::secret::SecretCell;
pub use connection_cache::Kept;
pub use peer::Factory;
pub use read_index::ReadIndex;
use snapshot::SNAPSHOT_STALL;
pub use snapshot::{Needed, send_snapshot};

/// Maximum message size: the largest proposal plus overhead.
pub const MESSAGE_MAX: usize = (64 << 20) + (1 << 20);
/// HTTP/2 flow-control window, enough for a few in-flight batches of entries. A slow receiver
/// buffers this much per connection, and a witness has a connection for every shard.
pub const WINDOW: u32 = 1 << 20;
/// Connect timeout for each of a node's addresses, including authentication.
/// [`Context::time_limit`] extends it on high-latency networks.
pub const CONNECT_TIMEOUT_PER_ADDRESS: Duration = Duration::from_secs(1);

/// The state shared by all connections of a group.
pub struct Context {
    pub shard: ShardId,
    pub me: MemberId,
    pub disk: Arc<dyn Disk>,
    pub log: LogStore,
    pub election_max: Duration,
    pub witness_delay: Duration,
    /// One past the last index that every data voter has, or 0 if unknown.
    pub all_data_matched: AtomicU64,
    /// Whether this node is a leader that no quorum has acknowledged for a while.
    pub unfollowed: AtomicBool,
    /// Whether this node has restarted, and is waiting for a [`crate::greet::round::Round`].
    pub awaits_round: AtomicBool,
    pub read_index: ReadIndex,
    /// When each member last acknowledged this node as leader.
    pub acks: Acks,
    /// The health of this node, and the health reported by other members.
    pub(crate) health: crate::health::Monitor,
    /// The clock used for leases.
    pub clock: Clock,
    /// Resolves node addresses and provides the transport.
    pub links: Arc<dyn Links>,
    /// The shared secrets with which members authenticate each other.
    pub secrets: SecretCell,
    /// Snapshots that are being sent to members.
    pub needed: Needed,
    pub kept: Kept,
    pub redial: Mutex<redial::Redial>,
    /// This node's incarnation (the current run of its process), and those known of other members.
    pub incarnations: Incarnations,
    /// openraft's metrics. Set once openraft has started.
    pub metrics: OnceLock<WatchReceiverOf<Types, RaftMetrics<Types>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Callee {
    pub name: NodeId,
    /// The expected member id, or `None` to accept any member on that node.
    pub id: Option<MemberId>,
}

impl Context {
    /// Returns the timeout for connecting to a member, or for a response over a new connection:
    /// `usual` or the election timeout, whichever is longer.
    ///
    /// Such a response takes five round trips with TLS, and the election timeout is expected to
    /// cover at least six. With a shorter timeout, every attempt would fail on a high-latency
    /// network.
    pub fn time_limit(&self, usual: Duration) -> Duration {
        usual.max(self.election_max)
    }

    /// Returns the total connect timeout. A node has at most two addresses: an IP address and a
    /// hostname.
    fn connect_limit(&self) -> Duration {
        self.time_limit(CONNECT_TIMEOUT_PER_ADDRESS) * 2
    }

    /// Returns the routing header for a message to a member.
    pub fn route(&self, to: Option<&MemberId>) -> wire::Route {
        wire::Route {
            group: Bytes::copy_from_slice(&self.shard.0),
            from: id_bytes(&self.me),
            to: to.map(id_bytes).unwrap_or_default(),
            incarnation: self.incarnations.own.count,
            nonce: self.incarnations.own.nonce,
        }
    }

    /// Returns a gRPC client for a node. It connects on first use and reconnects after failures,
    /// resolving the node's address each time.
    ///
    /// # Errors
    /// In the simulator, where a client has a fixed address, fails if the node's address is
    /// unknown.
    pub fn client(self: &Arc<Self>, callee: Callee) -> Result<RaftServiceClient<Channel>, String> {
        self.client_that(true, callee)
    }

    pub(crate) fn client_that(
        self: &Arc<Self>,
        pings: bool,
        callee: Callee,
    ) -> Result<RaftServiceClient<Channel>, String> {
        self.client_at(pings, callee, None)
    }

    /// Returns a gRPC client that connects to `place`, or by default to the node's current address.
    pub(crate) fn client_at(
        self: &Arc<Self>,
        pings: bool,
        callee: Callee,
        place: Option<Place>,
    ) -> Result<RaftServiceClient<Channel>, String> {
        #[cfg(not(madsim))]
        let channel = endpoint("http://member".into(), self.connect_limit(), pings)?
            .connect_with_connector_lazy(Connector::new(self, callee, place));
        #[cfg(madsim)]
        let channel = {
            let place = place
                .or_else(|| self.place_of(&callee.name))
                .ok_or("the address of the node is unknown")?;
            let at = format!("http://{}:{}", place.host, place.port);
            endpoint(at, self.connect_limit(), pings)?.connect_lazy()
        };
        Ok(RaftServiceClient::new(channel)
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX))
    }

    /// Opens a framed connection for entries or heartbeats, subject to the [`redial`] delay.
    ///
    /// # Errors
    /// Fails if the node is unreachable or rejects the connection. Returns
    /// [`io::ErrorKind::Unsupported`] if it does not support this kind of connection.
    pub async fn line(&self, callee: Callee, kind: ConnectionKind) -> io::Result<Line> {
        let member = callee.id.unwrap_or_default();
        if !lock(&self.redial).admit(member, self.clock.now(), redial::DELAY_MAX) {
            return Err(io::Error::other("the member was unreachable a moment ago"));
        }
        let connected = self.connect(callee, kind).await;
        if connected
            .as_ref()
            .err()
            .is_none_or(|it| it.kind() == io::ErrorKind::Unsupported)
        {
            lock(&self.redial).on_contact(&member);
        }
        connected.map(Line::new)
    }

    /// Sends a pre-vote, subject to the [`redial`] delay.
    pub(crate) async fn pre_vote(
        &self,
        member: MemberId,
        client: &mut RaftServiceClient<Channel>,
        request: wire::VoteRequest,
    ) -> Result<tonic::Response<wire::VoteReply>, tonic::Status> {
        // A longer delay would postpone the election after a partition has healed.
        let (now, delay_max) = (self.clock.now(), self.election_max / 2);
        if !request.leadership_transfer && !lock(&self.redial).admit(member, now, delay_max) {
            return Err(tonic::Status::unavailable("was unreachable a moment ago"));
        }
        let reply = client.pre_vote(request).await;
        // Only a failure of the transport has a source. A refusal comes from a live member.
        if reply
            .as_ref()
            .err()
            .and_then(std::error::Error::source)
            .is_none()
        {
            lock(&self.redial).on_contact(&member);
        }
        reply
    }

    /// Opens a connection to a node.
    ///
    /// # Errors
    /// Same as [`Context::line`].
    pub async fn connect(&self, callee: Callee, kind: ConnectionKind) -> io::Result<Transport> {
        let limit = self.connect_limit();
        match timeout(limit, self.connected(callee, kind)).await {
            Ok(connected) => connected,
            Err(_) => {
                let why = format!("no connection within {limit:?}");
                Err(io::Error::new(io::ErrorKind::TimedOut, why))
            }
        }
    }

    #[cfg(not(madsim))]
    async fn connected(&self, callee: Callee, kind: ConnectionKind) -> io::Result<Transport> {
        connector::connect(self, callee, None, kind).await
    }

    #[cfg(madsim)]
    async fn connected(&self, callee: Callee, kind: ConnectionKind) -> io::Result<Transport> {
        let leader = self.log.leader();
        if kind == ConnectionKind::Heartbeats && leader.is_some_and(|l| l.term.is_multiple_of(4)) {
            // Simulate a member that runs an older version.
            return Err(io::ErrorKind::Unsupported.into());
        }
        dial(&*self.links, &callee.name, kind).await
    }

    /// Returns the id of the newest membership entry in this node's log.
    pub fn membership_id(&self) -> Option<LogId> {
        let metrics = self.metrics.get()?.borrow_watched();
        *metrics.membership_config.log_id()
    }

    /// Applies [`Incarnations::check_candidate`] to a vote request, sent or received. Pre-votes are
    /// exempt, because a witness learns from them that a data node needs its entries.
    ///
    /// # Errors
    /// Fails if the candidate lacks committed entries.
    pub fn check_candidate(&self, last: Option<LogId>) -> Result<(), &'static str> {
        let metrics = self.metrics.get().ok_or("just started")?;
        let members = metrics.borrow_watched().membership_config.clone();
        self.incarnations
            .check_candidate(members.membership(), last)
    }

    /// Returns the node's preferred address.
    #[cfg(madsim)]
    pub fn place_of(&self, name: &NodeId) -> Option<Place> {
        self.links.places(name).into_iter().next()
    }
}

/// Connects to a simulated node.
///
/// # Errors
/// Fails if the node is unknown or unreachable.
#[cfg(madsim)]
pub async fn dial(links: &dyn Links, name: &NodeId, kind: ConnectionKind) -> io::Result<Transport> {
    let place = links.places(name).into_iter().next();
    let place = place.ok_or_else(|| io::Error::other("the address of the node is unknown"))?;
    let at = (place.host, place.port + kind.simulated_offset());
    let stream = tokio::net::TcpStream::connect(at).await?;
    Ok(Transport::Other(Box::new(
        crate::connection_faults::FaultyStream::from(stream),
    )))
}

/// Returns the highest format level that all members support, according to this node's log.
pub fn known_level(metrics: &WatchReceiverOf<Types, RaftMetrics<Types>>) -> Option<u32> {
    let metrics = metrics.borrow_watched();
    let committed = metrics.committed_membership_config.membership().nodes();
    let members = committed.chain(metrics.membership_config.membership().nodes());
    members.map(|(_, member)| member.level).min()
}

/// Builds a gRPC endpoint with connect timeout `limit`. If `pings` is set, keep-alive pings detect
/// a dead peer even while no call is in progress.
///
/// The ping timeout is long, because a ping can be queued behind up to [`WINDOW`] bytes of snapshot
/// data. On a slow network, a short timeout could abort every snapshot transfer.
fn endpoint(uri: String, limit: Duration, pings: bool) -> Result<Endpoint, String> {
    let endpoint = Endpoint::from_shared(uri).map_err(|e| e.to_string())?;
    let endpoint = endpoint
        .connect_timeout(limit)
        .tcp_nodelay(true)
        .initial_stream_window_size(WINDOW)
        .initial_connection_window_size(WINDOW);
    if !pings {
        return Ok(endpoint);
    }
    Ok(endpoint
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(SNAPSHOT_STALL)
        .keep_alive_while_idle(true))
}

/// A member's response to one request of an append stream.
pub type Answer = Result<AppendResult<Types>, RPCError<Types>>;

pub fn unreachable(what: impl ToString) -> Unreachable<Types> {
    Unreachable::from_string(what)
}

fn malformed(e: Malformed) -> RPCError<Types> {
    RPCError::Network(NetworkError::new(&e))
}

/// Awaits an RPC with a timeout.
///
/// # Errors
/// Fails if the RPC fails or times out.
pub async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, Unreachable<Types>> {
    #[cfg(madsim)]
    let call = crate::connection_faults::call(call);
    match timeout(limit, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(unreachable(status)),
        Err(_) => Err(unreachable(format!("no answer within {limit:?}"))),
    }
}

fn append_to_wire(
    context: &Context,
    route: wire::Route,
    rpc: AppendEntriesRequest<Types>,
) -> wire::AppendRequest {
    let leader_commit = rpc.leader_commit.max(context.inherited_commit(&rpc));
    if let Some(committed) = leader_commit {
        context.read_index.announce(committed.index);
    }
    wire::AppendRequest {
        route: Some(route),
        vote: Some(vote_to_wire(&rpc.vote)),
        prev: rpc.prev_log_id.as_ref().map(log_id_to_wire),
        entries: rpc.entries.iter().map(entry_to_wire).collect(),
        leader_commit: leader_commit.as_ref().map(log_id_to_wire),
        all_data_matched: context.all_data_matched.load(Ordering::Relaxed),
        padding: Bytes::new(),
        unfollowed: context.unfollowed.load(Ordering::Relaxed),
    }
}

/// Returns how long the responding member promises not to vote for another leader, if the reply
/// states it.
pub fn promise_of(reply: &wire::AppendReply) -> Option<Duration> {
    let ms = u64::from(reply.promise_ms);
    (ms > 0).then(|| Duration::from_millis(ms))
}

/// Converts a member's reply to openraft's type.
///
/// # Errors
/// Fails if the reply is malformed.
pub fn append_reply(reply: wire::AppendReply) -> Result<AppendResult<Types>, RPCError<Types>> {
    use wire::append_reply::Result as Reply;
    let result = reply.result.ok_or(Malformed("an empty reply"));
    match result.map_err(malformed)? {
        Reply::Matched(matched) => Ok(Ok(opt_log_id(matched.upto).map_err(malformed)?)),
        Reply::Conflict(id) => {
            let id = opt_log_id(Some(id)).map_err(malformed)?;
            let id = id.ok_or(Malformed("a conflict without id"));
            let id = id.map_err(malformed)?;
            Ok(Err(AppendError::Conflict {
                log_id: id,
                hint: None,
            }))
        }
        Reply::HigherVote(vote) => {
            let vote = vote_from_wire(Some(vote)).map_err(malformed)?;
            Ok(Err(AppendError::HigherVote(vote)))
        }
    }
}

impl Context {
    /// Processes a member's next append reply. Unless it reports a higher vote, it counts as an
    /// acknowledgement of this leader.
    pub fn on_append_reply(
        &self,
        from: MemberId,
        sent: &InFlight,
        promise: Option<Duration>,
        reply: &AppendResult<Types>,
    ) {
        if let Ok(upto) = reply {
            self.log.on_copied(upto.map(|id| id.index));
        }
        let Some(Asked {
            leader_term,
            at,
            bytes,
        }) = sent.answered(self.clock.now())
        else {
            return;
        };
        self.acks.note_length(&from, bytes);
        match reply {
            Ok(_) | Err(AppendError::Conflict { .. }) => {
                let promise = promise.unwrap_or(self.election_max);
                self.acks.note(from, leader_term, at, promise);
            }
            Err(AppendError::HigherVote(_)) => {}
        }
    }
}
