//! Handles incoming append requests and heartbeats.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use futures_util::FutureExt;
use futures_util::stream::{Stream, StreamExt};
use holdfast_ids::ShardId;
use holdfast_proto::raft as wire;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use super::sender::{check_may_acknowledge, check_vote, may_follow, superseded};
use super::{Service, bad, stopped};
use crate::batch_sizes::varied;
use crate::clock::promised_now;
use crate::frames::BoxedRequests;
use crate::group::Core;
use crate::heartbeats::HEARTBEATS_MAX;
use crate::incarnations::{DIVERGED, Incarnation};
use crate::log::gap_in;
use crate::raft::{
    LogId, Malformed, Types, entry_from_wire, log_id_to_wire, opt_log_id, vote_from_wire,
    vote_to_wire,
};
use crate::watch;

/// Maximum number of unanswered requests in progress per append stream.
const REQUESTS_MAX: usize = 64;
/// Maximum size of those requests. A larger request is handled alone.
const REQUEST_BYTES_MAX: usize = 16 << 20;
/// A witness divides this size among its shards.
const NODE_REQUEST_BYTES_MAX: usize = 2 * REQUEST_BYTES_MAX;

type Replies = Pin<Box<dyn Stream<Item = Result<wire::AppendReply, Status>> + Send>>;

impl Service {
    /// Handles a stream of heartbeats concurrently. A blocked heartbeat delays only the responses
    /// to later ones, not their processing.
    pub fn take_heartbeats(&self, proven: Option<ShardId>, requests: BoxedRequests) -> Replies {
        let service = self.clone();
        let replies = requests.map(move |request| {
            let service = service.clone();
            async move { service.take_append(proven, request?).await }
        });
        Box::pin(replies.buffered(HEARTBEATS_MAX))
    }

    /// Handles one append request or heartbeat.
    pub async fn take_append(
        &self,
        proven: Option<ShardId>,
        request: wire::AppendRequest,
    ) -> Result<wire::AppendReply, Status> {
        let (core, from) = self.member(proven, request.route.as_ref()).await?;
        core.on_append(&request);
        let has_quorum = !request.unfollowed;
        let rpc = append_from_wire(request).map_err(bad)?;
        check_vote(&core, from, &rpc.vote)?;
        check_may_acknowledge(&core, &rpc.vote).await?;
        let came = core.clock.now();
        let result = append(&core, rpc).await?;
        if !matches!(result, Err(AppendError::HigherVote(_))) {
            core.on_heartbeat_accepted(came);
            if has_quorum {
                core.on_quorum_contact(came);
            }
        }
        let can_relieve = core.context.health.lock().slowness.can_relieve(came);
        Ok(wire::AppendReply {
            can_relieve,
            is_full: core.log.stalled().is_some(),
            condition: core.condition(&core.metrics()) as u32,
            ..append_reply(&core, result)
        })
    }

    /// Handles an append stream. Its first request identifies the sending member.
    pub fn take_entries(&self, proven: Option<ShardId>, mut requests: BoxedRequests) -> Replies {
        let service = self.clone();
        let replies = futures_util::stream::once(async move {
            let first = match requests.next().await {
                Some(Ok(first)) => first,
                None => return empty(),
                Some(Err(status)) => return failed(status),
            };
            let route = first.route.clone().unwrap_or_default();
            let incarnation = Incarnation {
                count: route.incarnation,
                nonce: route.nonce,
            };
            let (core, from) = match service.member(proven, Some(&route)).await {
                Ok((core, from)) => {
                    let counted = async {
                        let vote = vote_from_wire(first.vote.clone()).map_err(bad)?;
                        check_vote(&core, from, &vote)?;
                        check_may_acknowledge(&core, &vote).await
                    };
                    let counted = counted.await;
                    match counted {
                        Ok(()) => (core, from),
                        Err(status) => return failed(status),
                    }
                }
                Err(status) => return failed(status),
            };
            let all = futures_util::stream::once(std::future::ready(Ok(first))).chain(requests);
            let all = until_stopped(core.stopped.subscribe(), all);
            let share = NODE_REQUEST_BYTES_MAX / super::lock(&service.shared.groups).len().max(1);
            let bytes_max = share.min(REQUEST_BYTES_MAX);
            let all = within_room(core.clone(), within_bytes_max(all, bytes_max), bytes_max);
            let replies = all.map(move |(request, permit)| {
                let rpc = request.and_then(|request| {
                    // Check on every request that the sender is still the member's latest known
                    // process. The member may have been started twice, and the other process may
                    // have been accepted since this stream began.
                    if !core.context.incarnations.is_present(&from, incarnation) {
                        return Err(superseded());
                    }
                    core.on_append(&request);
                    let rpc = append_from_wire(request);
                    rpc.inspect_err(|e| core.complain(e)).map_err(bad)
                });
                append_durably(core.clone(), rpc).inspect(move |_| drop(permit))
            });
            Box::pin(in_order(replies)) as Replies
        });
        Box::pin(replies.flatten())
    }
}

/// Ends a stream of requests with an error when the group stops.
///
/// The process may start the group again with a shorter log. The leader probes that log only when
/// it opens a new stream, so an idle stream to the old group would delay the repair until the next
/// write.
fn until_stopped<T>(
    mut has_stopped: watch::Receiver<bool>,
    requests: impl Stream<Item = Result<T, Status>>,
) -> impl Stream<Item = Result<T, Status>> {
    let at_end = has_stopped.clone();
    let stop = async move { has_stopped.wait_for(|it| *it).await };
    let error = std::iter::once_with(move || at_end.get().then(|| stopped("the group stopped")));
    let error = futures_util::stream::iter(error.flatten().map(Err));
    requests.take_until(stop).chain(error)
}

/// Pauses a stream while the requests whose permits are held have `bytes_max`. A leader
/// sends a lagging member's entries faster than its disk takes them.
fn within_bytes_max<T: Message>(
    requests: impl Stream<Item = Result<T, Status>>,
    bytes_max: usize,
) -> impl Stream<Item = (Result<T, Status>, OwnedSemaphorePermit)> {
    let room = Arc::new(Semaphore::new(bytes_max));
    requests.then(move |request| {
        let bytes = request.as_ref().map_or(0, Message::encoded_len);
        let permit = room.clone().acquire_many_owned(bytes.min(bytes_max) as u32);
        permit.map(|it| (request, it.expect("the semaphore is never closed")))
    })
}

type Permitted = (Result<wire::AppendRequest, Status>, OwnedSemaphorePermit);

/// Pauses a stream of committed entries that would leave no disk space for a snapshot. The space is
/// checked once per segment. `bytes_max` is the total of the permits.
fn within_room(
    core: Arc<Core>,
    requests: impl Stream<Item = Permitted>,
    bytes_max: usize,
) -> impl Stream<Item = Permitted> {
    let (mut committed, mut unchecked) = (None, core.config.segment_bytes);
    requests.then(move |(request, permit)| {
        let mut check = None;
        if let Ok(request) = &request {
            // Not every request has the commit index.
            committed = request
                .leader_commit
                .as_ref()
                .map(|id| id.index)
                .or(committed);
            let last = request.entries.last().and_then(|it| it.id.as_ref());
            if last.is_some_and(|id| Some(id.index) <= committed) {
                let bytes = request.encoded_len() as u64;
                unchecked += bytes;
                if unchecked >= core.config.segment_bytes {
                    unchecked = 0;
                    check = Some((core.clone(), bytes));
                }
            }
        }
        async move {
            if let Some((core, bytes)) = check {
                let (all, others) = (permit.semaphore().clone(), bytes_max - permit.num_permits());
                let unwritten = move || (others - all.available_permits()) as u64;
                core.compaction.room.admit(&core, bytes, unwritten).await;
            }
            (request, permit)
        }
    })
}

fn empty() -> Replies {
    Box::pin(futures_util::stream::empty())
}

fn failed(status: Status) -> Replies {
    Box::pin(futures_util::stream::once(std::future::ready(Err(status))))
}

fn append_from_wire(
    request: wire::AppendRequest,
) -> Result<AppendEntriesRequest<Types>, Malformed> {
    let mut entries = Vec::with_capacity(request.entries.len());
    for entry in request.entries {
        entries.push(entry_from_wire(entry)?);
    }
    let prev_log_id = opt_log_id(request.prev)?;
    let next = prev_log_id.map_or(0, |prev| prev.index + 1);
    if gap_in(next, &entries).is_some() {
        return Err(Malformed("non-consecutive entries"));
    }
    Ok(AppendEntriesRequest {
        vote: vote_from_wire(request.vote)?,
        prev_log_id,
        entries,
        leader_commit: opt_log_id(request.leader_commit)?,
    })
}

/// Passes an append request or heartbeat to openraft, and returns whether this node follows the
/// sender.
///
/// openraft's response can wait behind a snapshot or a write to the log, which could cost the
/// leader its lease. A delayed heartbeat is therefore acknowledged as soon as openraft has accepted
/// the leader in memory, which makes this node refuse other candidates for a while. That state need
/// not be durable, because a restarted node refuses to vote for at least as long.
///
/// A voter takes this shortcut only once its vote for the leader is durable, which is delayed while
/// openraft stores a snapshot. Otherwise it would remember only the previous leader after a crash.
/// A late leadership transfer from that leader could then get its vote during the new leader's
/// lease.
async fn append(
    core: &Core,
    rpc: AppendEntriesRequest<Types>,
) -> Result<AppendResult<Types>, Status> {
    check_history(core, &rpc).await?;
    renew_promise(core, &rpc)?;
    let received = promised_now();
    let (vote, prev) = (rpc.vote, rpc.prev_log_id);
    let is_heartbeat = rpc.entries.is_empty();
    let mut response = std::pin::pin!(core.raft.append_entries(rpc));
    if is_heartbeat {
        if let Some(response) = after_one_turn(response.as_mut()).await {
            return response.map_err(stopped);
        }
        let soon = core.config.heartbeat / 4;
        if let Ok(response) = tokio::time::timeout(soon, response.as_mut()).await {
            return response.map_err(stopped);
        }
        let promised = core.raft.with_raft_state(move |state| {
            *state.vote_ref() == vote && state.vote_last_modified() >= Some(received)
        });
        let promised = promised.await.map_err(stopped)?;
        let is_noted = core.log.leader() == Some(vote.leader_id);
        if promised && (is_noted || !core.votes()) {
            return Ok(Ok(prev));
        }
    }
    response.await.map_err(stopped)
}

/// Returns the result of `call` if it is ready once the tasks that it has woken have run. A timer
/// that ends before the next tick would cost two system calls, and `yield_now` one.
async fn after_one_turn<F: Future>(mut call: Pin<&mut F>) -> Option<F::Output> {
    let mut has_yielded = false;
    std::future::poll_fn(|cx| match call.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending if has_yielded => Poll::Ready(None),
        Poll::Pending => {
            has_yielded = true;
            cx.waker().wake_by_ref();
            Poll::Pending
        }
    })
    .await
}

/// Appends entries, and responds once they are durable.
async fn append_durably(
    core: Arc<Core>,
    rpc: Result<AppendEntriesRequest<Types>, Status>,
) -> Result<wire::AppendReply, Status> {
    let rpc = rpc?;
    // This node may have learned of its removal since the stream began.
    may_follow(&core)?;
    check_history(&core, &rpc).await?;
    renew_promise(&core, &rpc)?;
    let response = core.raft.append_entries(rpc).await.map_err(stopped)?;
    Ok(append_reply(&core, response))
}

/// Stops this member if its leader has a later entry in place of a committed one. openraft assumes
/// that committed entries match, and would append the rest of the leader's history to this node's.
async fn check_history(core: &Core, rpc: &AppendEntriesRequest<Types>) -> Result<(), Status> {
    if !replaces_committed(core, rpc) {
        return Ok(());
    }
    // A deposed leader may have such an entry, and openraft rejects its request.
    let vote = core
        .raft
        .with_raft_state(|state| state.vote_ref().leader_id);
    if rpc.vote.leader_id < vote.await.map_err(stopped)? {
        return Ok(());
    }
    core.end(DIVERGED).await;
    Err(stopped(DIVERGED))
}

fn replaces_committed(core: &Core, rpc: &AppendEntriesRequest<Types>) -> bool {
    let metrics = core.context.metrics.get();
    let Some(committed) = metrics.and_then(|it| it.borrow_watched().local_committed) else {
        return false;
    };
    let entries = rpc.entries.iter().map(|entry| entry.id);
    let ids = rpc.prev_log_id.into_iter().chain(entries);
    ids.take_while(|id| id.index <= committed.index)
        .any(|id| id.leader_id > committed.leader_id)
}

/// Must precede every acknowledgement of a leader, which extends that leader's lease.
fn renew_promise(core: &Core, rpc: &AppendEntriesRequest<Types>) -> Result<(), Status> {
    let promise = &core.candidacy.promise;
    match promise.renew(rpc.vote.leader_id, promised_now()) {
        true => Ok(()),
        false => Err(Status::unavailable("is electing a new leader")),
    }
}

/// Starts the calls in arrival order, and yields their results in that order.
///
/// The calls are exempt from tokio's cooperative scheduling budget. Otherwise tokio could suspend
/// them and resume them in a different order. openraft rejects out-of-order entries, which forces
/// the leader to probe this node's log again. Reading the requests still counts against the budget.
fn in_order<F: Future>(calls: impl Stream<Item = F>) -> impl Stream<Item = F::Output> {
    #[cfg(not(madsim))]
    let calls = calls.map(tokio::task::coop::unconstrained);
    calls.buffered(varied(REQUESTS_MAX, 1))
}

/// Builds an append reply, including how long this node promises not to vote for another leader.
fn append_reply(core: &Core, result: AppendResult<Types>) -> wire::AppendReply {
    use wire::append_reply::Result as Reply;
    let result = match result {
        Ok(upto) => Reply::Matched(matched(upto.as_ref())),
        Err(AppendError::Conflict { log_id, .. }) => Reply::Conflict(log_id_to_wire(&log_id)),
        Err(AppendError::HigherVote(vote)) => Reply::HigherVote(vote_to_wire(&vote)),
    };
    let promise = core.config.promise();
    wire::AppendReply {
        result: Some(result),
        unread: !core.tuning.is_read.load(Ordering::Relaxed),
        promise_ms: u32::try_from(promise.as_millis()).unwrap_or(u32::MAX),
        ..wire::AppendReply::default()
    }
}

fn matched(upto: Option<&LogId>) -> wire::Matched {
    wire::Matched {
        upto: upto.map(log_id_to_wire),
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    #[test]
    fn large_requests_wait_for_earlier_ones() {
        let requests = [100, 2 * REQUEST_BYTES_MAX].map(|len| Ok(vec![0_u8; len]));
        let mut requests = Box::pin(within_bytes_max(
            futures_util::stream::iter(requests),
            REQUEST_BYTES_MAX,
        ));
        let first = requests.next().now_or_never().expect("there is room");
        assert!(requests.next().now_or_never().is_none());
        drop(first);
        assert!(requests.next().now_or_never().flatten().is_some());
    }

    #[tokio::test]
    async fn one_turn_suffices_only_for_a_task_that_does_not_wait() {
        let results = tokio::spawn(async {
            let quick = std::pin::pin!(tokio::spawn(async {}));
            let stuck = std::pin::pin!(std::future::pending::<()>());
            [
                after_one_turn(quick).await.is_some(),
                after_one_turn(stuck).await.is_some(),
            ]
        });
        assert_eq!(results.await.expect("no panic"), [true, false]);
    }

    /// Requests must be handled in arrival order, even when many queue up during a disk stall and
    /// the next sync completes them all at once.
    #[tokio::test]
    async fn no_request_overtakes_another() {
        use tokio::sync::{mpsc, oneshot};

        const ALL: usize = REQUESTS_MAX * 3;
        let (come, mut coming) = mpsc::unbounded_channel();
        for number in 0..ALL {
            come.send(number).expect("it is read");
        }
        drop(come);
        let (ask, mut asked) = mpsc::channel(ALL);
        let requests = futures_util::stream::poll_fn(move |cx| coming.poll_recv(cx));
        let calls = requests.map(move |number: usize| {
            let ask = ask.clone();
            async move {
                let (answer, answered) = oneshot::channel::<()>();
                ask.send((number, answer)).await.expect("it is taken in");
                answered.await.expect("an answer");
            }
        });
        let answers = tokio::task::spawn(in_order(calls).collect::<Vec<()>>());
        let (mut order, mut waiting) = (Vec::new(), Vec::new());
        while asked.recv_many(&mut waiting, ALL).await > 0 {
            for (number, answer) in waiting.drain(..) {
                order.push(number);
                answer.send(()).expect("it is waited for");
            }
        }
        assert_eq!(answers.await.expect("no panic").len(), ALL);
        assert!(order.is_sorted(), "{order:?}");
    }
}
