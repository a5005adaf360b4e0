//! openraft's network interface to one member: entries, heartbeats, votes and snapshots.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Poll, ready};
use std::time::Duration;

use futures_util::stream::{self, Stream, StreamExt};
use holdfast_ids::MemberId;
use holdfast_proto::raft as wire;
use holdfast_proto::raft::raft_service_client::RaftServiceClient;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2, Snapshot};
use tokio::time::timeout;
use tonic::Code;
use tonic::transport::Channel;

use super::pace::{Requests, WitnessUrgency};
use super::snapshot::send_snapshot;
use super::{
    Answer, Callee, Context, append_reply, append_to_wire, malformed, promise_of, unreachable,
    within,
};
use crate::acks::InFlight;
use crate::frames::{Exchange, Line};
use crate::group::Metrics;
use crate::heartbeats::Heartbeats;
use crate::injected_bugs::injected;
use crate::links::ConnectionKind;
#[cfg(madsim)]
use crate::links::Place;
use crate::raft::{
    Entry, LeaderId, Membership, Types, Vote, id_bytes, log_id_to_wire, opt_log_id, vote_from_wire,
    vote_to_wire,
};
use crate::rt::lock;
use crate::snapshots::{Stored, header_of};
use crate::types::{Member, Role};

/// The timeout for a vote request. openraft counts a vote however late it arrives.
const VOTE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of times that the response timeout is doubled. It doubles whenever an append
/// stream times out.
const TIMEOUT_DOUBLINGS_MAX: u32 = 4;
/// Retry delay after a member rejects a snapshot for lack of disk space.
const DISK_FULL_PAUSE: Duration = Duration::from_secs(5);

/// Returns whether `leader` may send entries to `target`. A learner receives none until the leader
/// has committed an entry of its own term.
///
/// Until then, the next candidate may have a promotion of that learner which this leader lacks. It
/// would need the learner's vote. A learner with an entry of this term would refuse that vote, and
/// could not stand for election either. The wait cannot deadlock, since a commit needs only voters.
pub fn may_replicate(metrics: &Metrics, leader: Option<LeaderId>, target: MemberId) -> bool {
    metrics.local_committed.map(|id| id.leader_id) >= leader
        || metrics
            .membership_config
            .membership()
            .voter_ids()
            .any(|id| id == target)
}

pub struct Factory(pub Arc<Context>);

impl Factory {
    fn make(&self, target: MemberId, member: &Member, heartbeat: bool) -> Peer {
        let callee = Callee {
            name: member.name,
            id: Some(target),
        };
        Peer {
            leader: self.0.log.leader(),
            silences: AtomicU32::new(0),
            unread: AtomicBool::new(member.role == Role::Witness),
            is_witness: member.role == Role::Witness,
            urgency: WitnessUrgency::default(),
            client: self.0.client(callee),
            #[cfg(madsim)]
            place: self.0.place_of(&member.name),
            context: self.0.clone(),
            target,
            callee,
            line: Mutex::default(),
            under_way: InFlight::default(),
            heartbeat: heartbeat
                .then(|| Heartbeats::new(self.0.clone(), target, callee, member.role)),
        }
    }
}

impl RaftNetworkFactory<Types> for Factory {
    type Network = Peer;

    async fn new_client(&mut self, target: MemberId, node: &Member) -> Peer {
        self.make(target, node, false)
    }

    async fn new_heartbeat_client(&mut self, target: MemberId, node: &Member) -> Peer {
        self.make(target, node, true)
    }
}

/// A connection to one member.
pub struct Peer {
    context: Arc<Context>,
    /// The term for which openraft created this connection.
    leader: Option<LeaderId>,
    /// Number of consecutive append streams that timed out.
    silences: AtomicU32,
    /// Whether the member serves no client reads, according to its last response. Always true for a
    /// witness.
    unread: AtomicBool,
    is_witness: bool,
    /// If the member is a witness, tracks when entries must be sent to it at once instead of in
    /// batches.
    urgency: WitnessUrgency,
    target: MemberId,
    callee: Callee,
    /// The connection of the last append stream, kept for reuse. The mutex is only accessed through
    /// `get_mut`.
    line: Mutex<Option<Line>>,
    under_way: InFlight,
    client: Result<RaftServiceClient<Channel>, String>,
    /// The address that `client` was created for.
    #[cfg(madsim)]
    place: Option<Place>,
    /// Set if this connection is used for heartbeats.
    heartbeat: Option<Heartbeats>,
}

impl Peer {
    fn route(&self) -> wire::Route {
        self.context.route(Some(&self.target))
    }

    fn client(&mut self) -> Result<RaftServiceClient<Channel>, Unreachable<Types>> {
        // In the simulator, a client's address is fixed when it is created.
        #[cfg(madsim)]
        {
            let place = self.context.place_of(&self.callee.name);
            if place != self.place || self.client.is_err() {
                self.place = place;
                self.client = self.context.client(self.callee);
            }
        }
        self.client.clone().map_err(unreachable)
    }

    /// Returns the cached client for a leadership transfer. The member has just responded on that
    /// connection.
    fn kept_client(&self) -> Result<RaftServiceClient<Channel>, Unreachable<Types>> {
        let client = self.context.kept_client(self.target, self.callee.name);
        client.map_err(unreachable)
    }

    /// Returns a client for a vote request, preferring the cached connection. A pre-vote must be
    /// answered within a third of an election timeout, and connection setup alone takes three round
    /// trips, or four with TLS. On a high-latency network, no election could succeed over new
    /// connections.
    ///
    /// Fails while a member may be about to reject this node as a copy.
    fn client_for_vote(&self) -> Result<RaftServiceClient<Channel>, Unreachable<Types>> {
        if self.context.awaits_round.load(Ordering::Relaxed) {
            return Err(unreachable("this node's greetings are not answered yet"));
        }
        match self.context.kept.for_vote(&self.target) {
            Some(client) => Ok(client),
            None => {
                let client = self.context.client_that(false, self.callee);
                client.map_err(unreachable)
            }
        }
    }

    fn vote_to_wire(&self, rpc: &VoteRequest<Types>) -> wire::VoteRequest {
        wire::VoteRequest {
            route: Some(self.route()),
            vote: Some(vote_to_wire(&rpc.vote)),
            last: rpc.last_log_id.as_ref().map(log_id_to_wire),
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
            membership: self.context.membership_id().as_ref().map(log_id_to_wire),
        }
    }

    fn vote_reply(reply: wire::VoteReply) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let vote = vote_from_wire(reply.vote).map_err(malformed)?;
        let last = opt_log_id(reply.last).map_err(malformed)?;
        Ok(VoteResponse::new(vote, last, reply.granted))
    }

    fn limit(&self, option: &RPCOption) -> Duration {
        option.hard_ttl().min(self.context.election_max)
    }
}

type Replies<'s> = BoxStream<'s, Answer>;

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Stored;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let mut client = self.client()?;
        let under_way = InFlight::default();
        under_way.sent(rpc.vote.leader_id, self.context.clock.now(), 0);
        let request = append_to_wire(&self.context, self.route(), rpc);
        let reply = within(option.hard_ttl(), client.append(request)).await?;
        let promise = promise_of(&reply);
        let reply = append_reply(reply)?;
        self.context
            .on_append_reply(self.target, &under_way, promise, &reply);
        Ok(reply)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<Replies<'s>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let context: &Context = &self.context;
            let route = context.route(Some(&self.target));
            if let Some(heartbeats) = &mut self.heartbeat {
                let state = (input, heartbeats);
                // Time out when the next heartbeat is due.
                let limit = option.hard_ttl();
                let replies = stream::unfold(state, move |(mut input, heartbeats)| {
                    let route = route.clone();
                    async move {
                        let rpc = input.next().await?;
                        let leader_term = rpc.vote.leader_id;
                        let request = append_to_wire(context, route, rpc);
                        let beat = heartbeats.beat(leader_term, request, limit);
                        let answer = match timeout(limit, beat).await {
                            Ok(answer) => answer,
                            Err(_) => Err(unreachable("no answer yet").into()),
                        };
                        Some((answer, (input, heartbeats)))
                    }
                });
                return Ok(Box::pin(replies) as Replies<'s>);
            }
            let metrics = context.metrics.get();
            if !metrics
                .is_some_and(|it| may_replicate(&it.borrow_watched(), self.leader, self.target))
            {
                return Err(unreachable("a learner waits for this term's first commit").into());
            }
            let place = self.line.get_mut().unwrap_or_else(PoisonError::into_inner);
            let line = match place.take_if(|line| line.is_open()) {
                Some(line) => line,
                None => context
                    .line(self.callee, ConnectionKind::Entries)
                    .await
                    .map_err(unreachable)?,
            };
            self.under_way = InFlight::default();
            let (under_way, clock) = (&self.under_way, context.clock);
            let (unread, silences) = (&self.unread, &self.silences);
            let (target, is_witness) = (self.target, self.is_witness);
            let witness = is_witness.then_some((context, &self.urgency));
            let readers = (unread, &context.read_index);
            let requests = Requests::new(input, &context.log, clock, self.leader, readers, witness);
            let requests = stream::unfold(requests, move |mut requests| {
                let route = route.clone();
                async move {
                    let Some(rpc) = requests.next().await else {
                        under_way.ended(clock.now());
                        return None;
                    };
                    let bytes = rpc.entries.iter().map(Entry::bytes).sum();
                    under_way.sent(rpc.vote.leader_id, clock.now(), bytes);
                    Some((append_to_wire(context, route, rpc), requests))
                }
            });
            let mut exchange = Exchange::new(place, line, Box::pin(requests));
            // On a slow or congested network, a large request can exceed the timeout. The next
            // stream starts with the same entries, so without a longer timeout it would fail in the
            // same way and the member would never catch up.
            let longer = silences.load(Ordering::Relaxed).min(TIMEOUT_DOUBLINGS_MAX);
            let time_limit = (context.election_max * 4).max(Duration::from_secs(1));
            let time_limit = time_limit * 2_u32.pow(longer);
            let mut missed = context.log.watch_missed();
            let mut trouble = Box::pin(async move {
                tokio::select! {
                    biased;
                    _ = missed.changed() => "entries to send have been purged from the log".to_owned(),
                    limit = under_way.silence(clock, time_limit), if !injected("silence_believed") => {
                        silences.fetch_add(1, Ordering::Relaxed);
                        context.acks.doubt(target);
                        format!("no answer for {limit:?}")
                    }
                }
            });
            let mut is_over = false;
            let replies = stream::poll_fn(move |cx| {
                if is_over {
                    return Poll::Ready(None);
                }
                let end = match exchange.poll(cx) {
                    Poll::Ready(Some(Ok(reply))) => {
                        unread.store(reply.unread || is_witness, Ordering::Relaxed);
                        let promise = promise_of(&reply);
                        let reply = append_reply(reply);
                        if let Ok(reply) = &reply {
                            silences.store(0, Ordering::Relaxed);
                            context.on_append_reply(target, under_way, promise, reply);
                        }
                        return Poll::Ready(Some(reply));
                    }
                    Poll::Ready(Some(Err(why))) => Some(why),
                    Poll::Ready(None) => None,
                    Poll::Pending => Some(ready!(trouble.as_mut().poll(cx))),
                };
                is_over = true;
                Poll::Ready(end.map(|why| Err(RPCError::Unreachable(unreachable(why)))))
            });
            Ok(Box::pin(replies) as Replies<'s>)
        })
    }

    /// Requests a vote. The timeout is long because the member persists its vote before responding.
    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.context
            .check_candidate(rpc.last_log_id)
            .map_err(unreachable)?;
        let mut client = self.client_for_vote()?;
        let call = client.vote(self.vote_to_wire(&rpc));
        let reply = within(VOTE_TIMEOUT, call).await?;
        // A new leader must reach its voters at once.
        lock(&self.context.redial).on_contact(&self.target);
        self.context.kept.keep(self.target, client);
        Self::vote_reply(reply)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        // Send no pre-vote right after this node has voted, because that could disrupt the election
        // that it voted in. openraft starts its election timer before the vote is written, so after
        // a slow write the timer may expire at once.
        if self.context.log.has_just_voted(option.hard_ttl()) {
            return Err(unreachable("this node has just voted").into());
        }
        let mut client = self.client_for_vote()?;
        let call = self
            .context
            .pre_vote(self.target, &mut client, self.vote_to_wire(&rpc));
        let reply = within(self.limit(&option), call).await?;
        self.context.kept.keep(self.target, client);
        Self::vote_reply(reply)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<LeaderId, Membership, Stored>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let stored = snapshot.snapshot;
        let client = self.client()?;
        let mut header = header_of(&stored.meta);
        header.route = Some(self.route());
        header.vote = Some(vote_to_wire(&vote));
        let needed = self.context.needed.begin(stored.index());
        let disk = self.context.disk.clone();
        let send = async move {
            let sent = send_snapshot(disk, client, header, stored).await;
            drop(needed);
            if (sent.as_ref()).is_err_and(|status| status.code() == Code::ResourceExhausted) {
                tokio::time::sleep(DISK_FULL_PAUSE).await;
            }
            sent
        };
        let reply = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            reply = send => reply.map_err(unreachable)?,
        };
        let vote = vote_from_wire(reply.vote).map_err(|e| NetworkError::new(&e))?;
        Ok(SnapshotResponse::new(vote))
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let mut client = self.kept_client()?;
        let request = wire::TransferRequest {
            route: Some(self.route()),
            from_leader: Some(vote_to_wire(req.from_leader())),
            last: req.last_log_id().map(log_id_to_wire),
            successor: id_bytes(req.to_node_id()),
        };
        let call = client.transfer_leader(request);
        let reply = within(self.limit(&option), call).await?;
        match reply.refused.as_str() {
            "" => Ok(Ok(())),
            why => Err(RPCError::Unreachable(unreachable(why))),
        }
    }
}
