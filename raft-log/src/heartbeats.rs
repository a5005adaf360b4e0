//! Sends heartbeats to one member. They use a dedicated framed connection, so that they are never
//! queued behind log entries.

mod idle;

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use holdfast_ids::MemberId;
use holdfast_proto::raft as wire;
use openraft::errors::RPCError;
use openraft::raft::AppendError;
use tokio::sync::mpsc;

use crate::acks::{InFlight, LONG};
use crate::frames::{Exchange, Line};
use crate::health::{Condition, Report};
use crate::links::ConnectionKind;
use crate::net::{Answer, Callee, Context, append_reply, promise_of, unreachable};
use crate::raft::LeaderId;
use crate::types::Role;
use idle::Accepted;

/// Capacity of the queue of outgoing heartbeats and of the queue of their responses.
pub const HEARTBEATS_MAX: usize = 16;
/// Number of election timeouts without a response after which the connection is reopened.
const RECONNECT_AFTER_ELECTION_TIMEOUTS: u32 = 4;

/// Padding that extends a heartbeat to [`LONG`] bytes.
static PADDING: [u8; LONG as usize] = [0; LONG as usize];

/// A queued heartbeat.
struct QueuedHeartbeat {
    leader_term: LeaderId,
    request: wire::AppendRequest,
}

impl QueuedHeartbeat {
    /// Returns the approximate size, ignoring the small fixed overhead.
    fn bytes(&self) -> u64 {
        self.request.padding.len() as u64
    }
}

/// The in-flight heartbeats to one member.
///
/// openraft sends no heartbeat while it waits for a response, so that wait ends when the next one
/// is due. On a busy machine the response often takes longer, but is still valid. It counts towards
/// the lease whenever it arrives, and is returned to openraft as the result of the next heartbeat.
/// Otherwise a leader with healthy followers would conclude that it had lost them.
pub struct Heartbeats {
    context: Arc<Context>,
    callee: Callee,
    target: MemberId,
    role: Role,
    last: Option<Accepted>,
    /// Sender to the task that owns the connection.
    line: Option<mpsc::Sender<QueuedHeartbeat>>,
    lines: u64,
    /// Responses, each tagged with the number of the connection that delivered it.
    answers: mpsc::Receiver<(u64, Answer)>,
    answered: mpsc::Sender<(u64, Answer)>,
}

impl Heartbeats {
    pub fn new(context: Arc<Context>, target: MemberId, callee: Callee, role: Role) -> Heartbeats {
        let (answered, answers) = mpsc::channel(HEARTBEATS_MAX);
        Heartbeats {
            context,
            callee,
            target,
            role,
            last: None,
            line: None,
            lines: 0,
            answers,
            answered,
        }
    }

    /// Sends a heartbeat and returns the first relevant response, which may belong to an earlier
    /// heartbeat. The next one is due after `interval`.
    pub async fn beat(
        &mut self,
        leader_term: LeaderId,
        mut request: wire::AppendRequest,
        interval: Duration,
    ) -> Answer {
        if self.context.acks.needs_padding(&self.target) {
            request.padding = Bytes::from_static(&PADDING);
        }
        let link = (leader_term, self.target);
        if let Some(last) = self.last.take()
            && last
                .makes_redundant(&request, &self.context, link, interval)
                .await
            && std::iter::from_fn(|| self.answers.try_recv().ok())
                .all(|it| matches!(it.1, Ok(Ok(_))))
        {
            self.last = Some(last);
            // openraft only concludes from this that a quorum follows, which is true.
            return Ok(Ok(None));
        }
        let (asks, sent) = (request.prev.is_some(), self.context.clock.now());
        let copy = (self.role == Role::Witness).then(|| request.clone());
        self.send(QueuedHeartbeat {
            leader_term,
            request,
        });
        let answer = self.next_answer(asks).await;
        if let (Some(request), Ok(Ok(_))) = (copy, &answer) {
            self.last = Some(Accepted { request, sent });
        }
        answer
    }

    async fn next_answer(&mut self, asks: bool) -> Answer {
        loop {
            match self.answers.recv().await {
                // This heartbeat has no `prev`, so the conflict answers an earlier one. Report
                // success instead: openraft already knows that the member is missing entries, and
                // would terminate the process on a conflict for a heartbeat without `prev`.
                Some((_, Ok(Err(AppendError::Conflict { .. })))) if !asks => return Ok(Ok(None)),
                // Ignore failures of earlier connections.
                Some((line, Err(_))) if line != self.lines => {}
                Some((_, answer)) => return answer,
                // Unreachable: `self` holds a sender.
                None => return std::future::pending().await,
            }
        }
    }

    fn send(&mut self, beat: QueuedHeartbeat) {
        let beat = match &self.line {
            Some(line) => match line.try_send(beat) {
                Err(mpsc::error::TrySendError::Closed(beat)) => beat,
                // If the queue is full, one more heartbeat would add nothing, so drop it.
                Ok(()) | Err(mpsc::error::TrySendError::Full(_)) => return,
            },
            None => beat,
        };
        let (line, beats) = mpsc::channel(HEARTBEATS_MAX);
        // Cannot fail: the channel is empty.
        let _ = line.try_send(beat);
        self.line = Some(line);
        self.lines += 1;
        let carrier = ConnectionTask {
            context: self.context.clone(),
            callee: self.callee,
            target: self.target,
            number: self.lines,
            answered: self.answered.clone(),
        };
        tokio::task::spawn(carrier.run(beats));
    }
}

/// The task that owns one heartbeat connection.
#[derive(Clone)]
struct ConnectionTask {
    context: Arc<Context>,
    callee: Callee,
    target: MemberId,
    number: u64,
    answered: mpsc::Sender<(u64, Answer)>,
}

impl ConnectionTask {
    /// Sends heartbeats until the connection fails or the sender is dropped.
    async fn run(self, mut beats: mpsc::Receiver<QueuedHeartbeat>) {
        let connected = self
            .context
            .line(self.callee, ConnectionKind::Heartbeats)
            .await;
        let ended = match connected {
            Ok(line) => self.carry(line, &mut beats).await,
            Err(e) if e.kind() == io::ErrorKind::Unsupported => self.call(&mut beats).await,
            Err(e) => Err(e.to_string()),
        };
        // Close the channel before reporting the failure, so that the next heartbeat opens a new
        // connection.
        drop(beats);
        if let Err(why) = ended {
            self.tell(Err(RPCError::Unreachable(unreachable(why))));
        }
    }

    fn tell(&self, answer: Answer) {
        // If the queue is full, the receiver already has enough responses.
        let _ = self.answered.try_send((self.number, answer));
    }

    fn on_reply(&self, under_way: &InFlight, reply: wire::AppendReply) {
        let promise = promise_of(&reply);
        self.context.acks.note_full(self.target, reply.is_full);
        let report = Report {
            condition: Condition::from_wire(reply.condition),
            can_relieve: reply.can_relieve,
        };
        let now = self.context.clock.now();
        (self.context.health.lock()).on_reply(self.target, report, now);
        let answer = append_reply(reply);
        if let Ok(reply) = &answer {
            let round_trip = under_way.oldest_age(now);
            self.context
                .on_append_reply(self.target, under_way, promise, reply);
            self.context.acks.note_round_trip(&self.target, round_trip);
            self.context.acks.notify_followed();
        }
        self.tell(answer);
    }

    async fn carry(
        &self,
        line: Line,
        beats: &mut mpsc::Receiver<QueuedHeartbeat>,
    ) -> Result<(), String> {
        let under_way = InFlight::default();
        let clock = self.context.clock;
        let requests = stream::poll_fn(|cx| {
            let beat = ready!(beats.poll_recv(cx));
            match &beat {
                Some(beat) => under_way.sent(beat.leader_term, clock.now(), beat.bytes()),
                None => under_way.ended(clock.now()),
            }
            Poll::Ready(beat.map(|beat| beat.request))
        });
        let mut place = None;
        let mut exchange = Exchange::new(&mut place, line, requests);
        let time_limit = (self.context.election_max * RECONNECT_AFTER_ELECTION_TIMEOUTS)
            .max(Duration::from_secs(1));
        let mut silence = pin!(under_way.silence(clock, time_limit));
        loop {
            let answer = tokio::select! {
                biased;
                answer = exchange.next() => answer,
                limit = &mut silence => return Err(format!("no answer for {limit:?}")),
            };
            match answer {
                Some(Ok(reply)) => self.on_reply(&under_way, reply),
                Some(Err(why)) => return Err(why),
                None => return Ok(()),
            }
        }
    }

    /// Sends heartbeats as unary RPCs to a member that runs an older version. Returns on the first
    /// failure, because the member may have been upgraded by the next connection attempt.
    async fn call(&self, beats: &mut mpsc::Receiver<QueuedHeartbeat>) -> Result<(), String> {
        let client = self.context.client(self.callee)?;
        let (failed, mut failures) = mpsc::channel(1);
        loop {
            let next = poll_fn(|cx| match failures.poll_recv(cx) {
                Poll::Ready(why) => Poll::Ready(Err(why)),
                Poll::Pending => beats.poll_recv(cx).map(Ok),
            });
            let beat = match next.await {
                Ok(Some(beat)) => beat,
                Ok(None) => return Ok(()),
                Err(why) => return Err(why.unwrap_or_default()),
            };
            let (this, mut client, failed) = (self.clone(), client.clone(), failed.clone());
            let under_way = InFlight::default();
            under_way.sent(beat.leader_term, self.context.clock.now(), beat.bytes());
            tokio::task::spawn(async move {
                let call = client.append(beat.request);
                match crate::net::within(this.context.election_max, call).await {
                    Ok(reply) => this.on_reply(&under_way, reply),
                    Err(why) => drop(failed.try_send(why.to_string())),
                }
            });
        }
    }
}
