//! How this node calls the other members: one connection each for entries and heartbeats
//! ([`crate::frames`]) and for snapshots (gRPC), so that none waits behind another.
//!
//! Here is what the connections share, and how requests for entries look on the wire.

mod kept;
mod pace;
mod peer;
mod snapshot;

use std::future::Future;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use holdfast_ids::{MemberId, NodeId, ShardId};
use holdfast_proto::raft as wire;
use holdfast_proto::raft::raft_service_client::RaftServiceClient;
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult};
use openraft::type_config::alias::WatchReceiverOf;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use crate::acks::{Acks, Asked, UnderWay};
#[cfg(not(madsim))]
use crate::channel::{AllSeal, SEALED};
use crate::clock::Clock;
#[cfg(not(madsim))]
use crate::connector::{self, Connector};
use crate::disk::Disk;
use crate::frames::Line;
use crate::incarnations::Incarnations;
#[cfg(madsim)]
use crate::links::Place;
use crate::links::{Carried, Links, Speech};
use crate::log::LogStore;
use crate::raft::{
    LogId, Malformed, Types, entry_to_wire, id_bytes, log_id_to_wire, opt_log_id, vote_from_wire,
    vote_to_wire,
};
use crate::secret::SecretCell;
pub use kept::Kept;
pub use peer::Factory;
use snapshot::SNAPSHOT_STALL;
pub use snapshot::{Needed, send_snapshot};

/// Messages may be as long as a proposal and a little.
pub const MESSAGE_MAX: usize = (64 << 20) + (1 << 20);
/// HTTP/2 windows: enough for a few batches of entries under way. Each connection to a receiver that is slower than its
/// sender takes as much of its memory, and a witness has one for every shard.
pub const WINDOW: u32 = 1 << 20;
/// How long connecting may take, with all proofs, at each place where a node may be. It may take
/// longer where members are far from each other: see [`Context::patience`].
pub const PLACE_LIMIT: Duration = Duration::from_secs(1);
/// For so long a member that does not seal its connections is heard once it is none any more. It
/// has to learn that it was removed.
#[cfg(not(madsim))]
const FAREWELL: Duration = Duration::from_secs(60);

/// What all connections of a group share.
pub struct Context {
    pub shard: ShardId,
    pub me: MemberId,
    pub disk: Arc<dyn Disk>,
    pub log: LogStore,
    pub election_max: Duration,
    /// Index up to which every data voter has the log, plus one; 0: unknown.
    pub all_data_matched: AtomicU64,
    /// As leader: no quorum has followed this node for a while.
    pub unfollowed: AtomicBool,
    /// As leader: who follows, and since when that is known.
    pub acks: Acks,
    /// The health of this node, and what other members report of theirs.
    pub(crate) health: crate::health::Monitor,
    /// What leases are measured by.
    pub clock: Clock,
    /// Where other nodes are, and how they are reached.
    pub links: Arc<dyn Links>,
    /// What members prove to each other that they know.
    pub secrets: SecretCell,
    /// Until when connections that are not sealed are taken although all members seal theirs, as
    /// [`Moment::nanos`](crate::clock::Moment::nanos).
    #[cfg(not(madsim))]
    pub unsealed_until: Arc<AtomicU64>,
    /// Snapshots that members are being sent.
    pub needed: Needed,
    pub kept: Kept,
    /// Which start of this node it is that speaks.
    pub incarnations: Incarnations,
    /// openraft's view of the group, once it runs.
    pub metrics: OnceLock<WatchReceiverOf<Types, RaftMetrics<Types>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Callee {
    pub name: NodeId,
    /// Its identity as a member, if that one is meant and no other.
    pub id: Option<MemberId>,
}

impl Context {
    /// How long it may take to connect to a member, or to hear its answer over a new connection:
    /// `usual`, or as long as an election's time-out.
    ///
    /// Such an answer takes five round trips with TLS. An election's time-out is six at least.
    /// With less time, members that are far from each other would end each attempt too early.
    pub fn patience(&self, usual: Duration) -> Duration {
        usual.max(self.election_max)
    }

    /// How long connecting to a node may take. It has two places at most: an address and a name.
    fn connect_limit(&self) -> Duration {
        self.patience(PLACE_LIMIT) * 2
    }

    /// What a message to a member begins with.
    pub fn route(&self, to: Option<&MemberId>) -> wire::Route {
        wire::Route {
            group: Bytes::copy_from_slice(&self.shard.0),
            from: id_bytes(&self.me),
            to: to.map(id_bytes).unwrap_or_default(),
            incarnation: self.incarnations.own.count,
            nonce: self.incarnations.own.nonce,
        }
    }

    /// A client for a node. It connects when it is first used and again after failures, to where the
    /// node is then.
    ///
    /// # Errors
    /// In the simulator, where a client has one address: nobody knows where the node is.
    pub fn client(self: &Arc<Self>, callee: Callee) -> Result<RaftServiceClient<Channel>, String> {
        self.client_that(true, callee)
    }

    fn client_that(
        self: &Arc<Self>,
        pings: bool,
        callee: Callee,
    ) -> Result<RaftServiceClient<Channel>, String> {
        #[cfg(not(madsim))]
        let channel = endpoint("http://member".into(), self.connect_limit(), pings)?
            .connect_with_connector_lazy(Connector::new(self, callee));
        #[cfg(madsim)]
        let channel = {
            let place = self
                .place_of(&callee.name)
                .ok_or("nobody knows where the node is")?;
            let at = format!("http://{}:{}", place.host, place.port);
            endpoint(at, self.connect_limit(), pings)?.connect_lazy()
        };
        Ok(RaftServiceClient::new(channel)
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX))
    }

    /// A connection that carries entries or heartbeats to a node.
    ///
    /// # Errors
    /// It is not there, or refuses. [`io::ErrorKind::Unsupported`]: it knows no such connections.
    pub async fn line(&self, callee: Callee, speech: Speech) -> io::Result<Line> {
        self.connect(callee, speech).await.map(Line::new)
    }

    /// A connection to a node.
    ///
    /// # Errors
    /// As [`Context::line`].
    pub async fn connect(&self, callee: Callee, speech: Speech) -> io::Result<Carried> {
        let limit = self.connect_limit();
        match timeout(limit, self.connected(callee, speech)).await {
            Ok(connected) => connected,
            Err(_) => {
                let why = format!("no connection within {limit:?}");
                Err(io::Error::new(io::ErrorKind::TimedOut, why))
            }
        }
    }

    #[cfg(not(madsim))]
    async fn connected(&self, callee: Callee, speech: Speech) -> io::Result<Carried> {
        connector::connect(self, callee, speech).await
    }

    #[cfg(madsim)]
    async fn connected(&self, callee: Callee, speech: Speech) -> io::Result<Carried> {
        let leader = self.log.leader();
        if speech == Speech::Heartbeats && leader.is_some_and(|l| l.term.is_multiple_of(4)) {
            // As from a member of an earlier version.
            return Err(io::ErrorKind::Unsupported.into());
        }
        dial(&*self.links, &callee.name, speech).await
    }

    /// Says at any time whether only sealed connections are taken: once all members have sealed
    /// theirs for [`FAREWELL`], by this node's log. It is asked whenever a member speaks that does
    /// not, and so knows when there was one last.
    #[cfg(not(madsim))]
    pub fn all_seal(&self) -> AllSeal {
        let (metrics, clock) = (self.metrics.get().cloned(), self.clock);
        let until = self.unsealed_until.clone();
        Arc::new(move || {
            let now = clock.now();
            match metrics.as_ref().and_then(known_level) {
                None => false,
                Some(level) if level < SEALED => {
                    until.store(now.after(FAREWELL).nanos(), Ordering::Relaxed);
                    false
                }
                Some(_) => now.nanos() >= until.load(Ordering::Relaxed),
            }
        })
    }

    /// The entry with the newest membership in this node's log.
    pub fn membership_id(&self) -> Option<LogId> {
        let metrics = self.metrics.get()?.borrow_watched();
        *metrics.membership_config.log_id()
    }

    /// The likeliest place of a node.
    #[cfg(madsim)]
    pub fn place_of(&self, name: &NodeId) -> Option<Place> {
        self.links.places(name).into_iter().next()
    }
}

/// Connects to a node of the simulator.
///
/// # Errors
/// It is not there.
#[cfg(madsim)]
pub async fn dial(links: &dyn Links, name: &NodeId, speech: Speech) -> io::Result<Carried> {
    let place = links.places(name).into_iter().next();
    let place = place.ok_or_else(|| io::Error::other("nobody knows where the node is"))?;
    let at = (place.host, place.port + speech.simulated_offset());
    let stream = tokio::net::TcpStream::connect(at).await?;
    Ok(Carried::Other(Box::new(crate::breaks::Frail::from(stream))))
}

/// The newest format level that every member reads, as far as a node's log says.
pub fn known_level(metrics: &WatchReceiverOf<Types, RaftMetrics<Types>>) -> Option<u32> {
    let metrics = metrics.borrow_watched();
    let committed = metrics.committed_membership_config.membership().nodes();
    let members = committed.chain(metrics.membership_config.membership().nodes());
    members.map(|(_, member)| member.level).min()
}

/// `limit`: how long connecting may take. `pings`: the connection ends when the other side is
/// gone, also if nobody waits for an answer.
///
/// A ping goes behind what is under way: up to [`WINDOW`] of a snapshot, beside all else that a
/// slow network carries. With less time for its answer, each attempt to send a snapshot would end
/// early.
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

/// What a member has answered to a request of a stream.
pub type Answer = Result<StreamAppendResult<Types>, RPCError<Types>>;

pub fn unreachable(what: impl ToString) -> Unreachable<Types> {
    Unreachable::from_string(what)
}

fn malformed(e: Malformed) -> RPCError<Types> {
    RPCError::Network(NetworkError::new(&e))
}

/// A call that may take so long.
///
/// # Errors
/// It has failed, or took longer.
pub async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, Unreachable<Types>> {
    #[cfg(madsim)]
    let call = crate::breaks::call(call);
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
    wire::AppendRequest {
        route: Some(route),
        vote: Some(vote_to_wire(&rpc.vote)),
        prev: rpc.prev_log_id.as_ref().map(log_id_to_wire),
        entries: rpc.entries.iter().map(entry_to_wire).collect(),
        leader_commit: rpc.leader_commit.as_ref().map(log_id_to_wire),
        all_data_matched: context.all_data_matched.load(Ordering::Relaxed),
        padding: Bytes::new(),
        unfollowed: context.unfollowed.load(Ordering::Relaxed),
    }
}

/// For how long a member that has answered elects nobody else, if it follows.
pub fn promise_of(reply: &wire::AppendReply) -> Option<Duration> {
    let ms = u64::from(reply.promise_ms);
    (ms > 0).then(|| Duration::from_millis(ms))
}

/// A member's answer as openraft wants it.
///
/// # Errors
/// It is none.
pub fn append_reply(
    reply: wire::AppendReply,
) -> Result<StreamAppendResult<Types>, RPCError<Types>> {
    use wire::append_reply::Result as Reply;
    let result = reply.result.ok_or(Malformed("an empty reply"));
    match result.map_err(malformed)? {
        Reply::Matched(matched) => Ok(Ok(opt_log_id(matched.upto).map_err(malformed)?)),
        Reply::Conflict(id) => {
            let id = opt_log_id(Some(id)).map_err(malformed)?;
            let id = id.ok_or(Malformed("a conflict without id"));
            let id = id.map_err(malformed)?;
            Ok(Err(StreamAppendError::Conflict(id)))
        }
        Reply::HigherVote(vote) => {
            let vote = vote_from_wire(Some(vote)).map_err(malformed)?;
            Ok(Err(StreamAppendError::HigherVote(vote)))
        }
    }
}

impl Context {
    /// Takes the next answer of a member: it follows, or it has seen another leader.
    pub fn on_append_reply(
        &self,
        from: MemberId,
        sent: &UnderWay,
        promise: Option<Duration>,
        reply: &StreamAppendResult<Types>,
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
            Ok(_) | Err(StreamAppendError::Conflict(_)) => {
                let promise = promise.unwrap_or(self.election_max);
                self.acks.note(from, leader_term, at, promise);
            }
            Err(StreamAppendError::HigherVote(_)) => {}
        }
    }
}
