//! Transfers a durable shard's leadership with writes paused, and waits for it on the successor.

use crate::cluster::{ShardError, refused};
use crate::membership::member::until_elected;
use crate::membership::slot_records::{COMMIT_LIMIT, ELECTION_POLL};
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_executor::migration::exec::PauseId;
use holdfast_executor::requests::{PauseSlots, ResumeSlots};
use holdfast_ids::{NodeId, SlotRanges};
use holdfast_raft_log::{ChangeError, Condition, Group, Leadership};
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, MutexGuard, TryLockError};
use tracing::{info, warn};

/// Maximum number of entries that a successor may lag before writes are paused for a handover.
const SUCCESSOR_LAG_MAX: u64 = 1000;
/// How long to wait for the executor to pause writes before transferring leadership.
const PAUSE_LIMIT: Duration = Duration::from_millis(500);
/// Poll interval while waiting for all writes to commit before a handover.
const COMMIT_POLL: Duration = Duration::from_millis(1);
/// How long a failover command waits for the successor's search indexes. With the transfer,
/// this must fit in the timeout of `SENTINEL FAILOVER`.
pub const INDEX_LIMIT: Duration = Duration::from_secs(20);

/// The reason for a transfer to a given replica.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The replica has requested it, or this node cannot lead well.
    Failover,
    /// It only improves the placement of primaries.
    Placement,
}

/// Transfers leadership to a replica. Of several concurrent transfers, the first to be ready wins.
///
/// # Errors
/// Fails if the replica does not take over. A transfer for [`Purpose::Placement`] also fails if the
/// shard's copies differ, because the operator chooses between them.
pub(super) async fn hand_over(
    executor: &ExecutorHandle,
    turn: &Mutex<()>,
    group: &Group,
    to: NodeId,
    purpose: Purpose,
) -> Result<(), ChangeError> {
    until_ready(group, to).await?;
    // The check comes last, because a comparison can end while the replica catches up.
    let transfer = async {
        match purpose == Purpose::Placement && copies_differ(executor).await {
            true => Err(ChangeError::Busy("the shard's copies differ".into())),
            false => group.transfer_to(to).await,
        }
    };
    with_writes_paused(executor, turn.try_lock(), transfer).await
}

async fn copies_differ(executor: &ExecutorHandle) -> bool {
    let differs = executor.read_now(|it| !it.copies.differing_keys(&it.core).is_empty());
    differs.await == Ok(true)
}

/// Transfers leadership to the best successor. Returns the successor and the result, or `None` if
/// there is no candidate.
///
/// Waits for any transfer that is already in progress. Stopping this node's group during a transfer
/// would leave the shard leaderless until the next election.
pub async fn hand_over_to_successor(
    executor: &ExecutorHandle,
    turn: &Mutex<()>,
    group: &Group,
) -> Option<(NodeId, Result<(), ChangeError>)> {
    let turn = turn.lock().await;
    let outcome = async {
        let next = group.next_leader().await?;
        let done = match until_ready(group, next).await {
            Ok(()) => with_writes_paused(executor, Ok(turn), group.transfer_to(next)).await,
            not_ready => not_ready,
        };
        Some((next, done))
    };
    let outcome = outcome.await;
    let status = group.status();
    let leader = status.leader.filter(|leader| *leader != group.me());
    let leader = status.members.iter().find(|m| Some(m.node) == leader);
    leader.map(|m| (m.member.name, Ok(()))).or(outcome)
}

pub(super) fn log_outcome(next: NodeId, result: Result<(), ChangeError>) {
    match result {
        Ok(()) => info!("Handed the shard over to {next}"),
        Err(error) => warn!("Failed to hand the shard over to {next}: {error}"),
    }
}

/// Waits until the replica has nearly caught up. Writes continue in the meantime.
async fn until_ready(group: &Group, to: NodeId) -> Result<(), ChangeError> {
    let is_near = || {
        let status = group.status();
        let successor = status.members.iter().find(|m| m.member.name == to);
        let matched = successor.and_then(|m| m.matched);
        // On a non-leader, proceed and let the transfer report the error.
        !matches!(status.leadership, Leadership::Leader(_))
            || matched.is_some_and(|matched| {
                matched + SUCCESSOR_LAG_MAX >= status.appended.unwrap_or_default()
            })
    };
    let began = Instant::now();
    while !is_near() {
        // Give up rather than pause writes for a replica that may never catch up.
        if began.elapsed() > COMMIT_LIMIT {
            return Err(ChangeError::Busy(
                "the successor's log has not caught up".into(),
            ));
        }
        tokio::time::sleep(ELECTION_POLL).await;
    }
    // The replica may have only just become a voter. Wait for that too before pausing writes.
    let left = COMMIT_LIMIT.saturating_sub(began.elapsed());
    group.until_ready(to, left).await
}

/// Runs a leadership transfer with writes paused. A write that was executed but not logged would
/// have an uncertain outcome, and would force this node to rebuild its keyspace. The executor
/// also delays reads during this pause.
///
/// `turn` is the result of trying to take the lock that allows only one transfer at a time.
/// Concurrent transfers would share the same write pause, and the first to fail would end it for
/// both.
///
/// # Errors
/// Fails if another transfer is in progress, or if this one fails.
async fn with_writes_paused(
    executor: &ExecutorHandle,
    turn: Result<MutexGuard<'_, ()>, TryLockError>,
    transfer: impl Future<Output = Result<(), ChangeError>>,
) -> Result<(), ChangeError> {
    let Ok(_turn) = turn else {
        return Err(ChangeError::Busy(
            "another leadership transfer is in progress".into(),
        ));
    };
    let pause = PauseSlots(PauseId::HandOver, SlotRanges::all());
    // Continue if a busy executor does not confirm the pause in time. Writes cannot stay paused as
    // a result, because the executor handles this request before the resume request below.
    let _ = tokio::time::timeout(PAUSE_LIMIT, executor.run(pause)).await;
    // Let earlier writes and reads complete, so that their clients get a reply from this node.
    let all_committed = async {
        while let Ok(true) = executor
            .read_now(|executor| executor.core.awaits_commit() || executor.core.held_replies() > 0)
            .await
        {
            tokio::time::sleep(COMMIT_POLL).await;
        }
    };
    let _ = tokio::time::timeout(PAUSE_LIMIT, all_committed).await;
    let result = transfer.await;
    // The executor learns of the new leader separately. Until then, it would execute paused writes
    // that the log refuses.
    let has_stepped_down = async {
        while let Ok(true) = executor.read_now(|executor| executor.core.leads()).await {
            tokio::time::sleep(COMMIT_POLL).await;
        }
    };
    if result.is_ok() {
        let _ = tokio::time::timeout(PAUSE_LIMIT, has_stepped_down).await;
    }
    // If the executor has stopped, there are no writes to resume.
    let _ = executor.run(ResumeSlots(PauseId::HandOver)).await;
    // Either copy may be the correct one, so a requested transfer is not refused.
    if result.is_ok() && copies_differ(executor).await {
        warn!(
            "The primary has changed while the shard's copies differ, so clients may now read \
             other values. See \"Copies differ\" in docs/recovery.md"
        );
    }
    result
}

/// Returns whether this node is ready except for its search indexes.
pub fn is_indexing(group: &Group) -> bool {
    group.status().condition == Condition::Indexing
}

/// Delays `CLUSTER FAILOVER` until this node's search indexes are complete.
pub async fn until_indexed(group: &Group) -> Result<(), ShardError> {
    info!("Waiting before taking the shard over: this node is building an index");
    let began = Instant::now();
    while is_indexing(group) {
        if began.elapsed() > INDEX_LIMIT {
            let why =
                "This node is building an index. Try again later, or use CLUSTER FAILOVER FORCE";
            return Err(refused(why));
        }
        tokio::time::sleep(ELECTION_POLL).await;
    }
    Ok(())
}

/// Waits until this node leads its shard, after it has requested leadership.
///
/// # Errors
/// Fails on timeout. The node may still become the leader afterwards.
pub async fn until_leading(group: &Group) -> Result<(), ShardError> {
    tokio::time::timeout(COMMIT_LIMIT, until_elected(group))
        .await
        .map_err(|_| refused("leadership was not transferred to this node in time"))
}

/// `FAILOVER FORCE`: starts an election without the leader's consent.
///
/// A majority is still required, and voters that are in contact with a live leader refuse to vote.
/// The caller therefore also asks a reachable leader for a transfer.
///
/// # Errors
/// Fails like [`until_leading`], or if this node is not eligible to lead.
pub async fn campaign(group: &Group) -> Result<(), ShardError> {
    // Voters do not vote while they honor the old leader's lease, which can last for an election
    // timeout. Allow time for that in addition to the election itself.
    let limit = group.election_timeout() * 2 + COMMIT_LIMIT;
    group.campaign(limit).await.map_err(refused)
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use crate::bus::NodeLinks;
    use crate::membership::member::Context;
    use holdfast_ids::ShardId;
    use holdfast_raft_log::RaftServer;
    use holdfast_raft_log::disk::MemDisk;
    use std::pin::pin;
    use std::sync::Arc;

    /// Only one leadership transfer runs at a time. Otherwise the first transfer to fail would
    /// resume writes while the other is still in progress.
    #[tokio::test]
    async fn a_shard_is_handed_over_to_one_replica_at_a_time() {
        let (executor, inbox) =
            holdfast_executor::mailbox::executor_queue(holdfast_executor::mailbox::Wake::Channel);
        // With the inbox dropped, requests to the executor fail immediately.
        drop(inbox);
        let turn = Mutex::new(());
        let refused = tokio::select! {
            biased;
            _ = with_writes_paused(&executor, turn.try_lock(), std::future::pending()) => None,
            second = with_writes_paused(&executor, turn.try_lock(), async { Ok(()) }) => Some(second),
        };
        let is_busy = matches!(refused, Some(Err(ChangeError::Busy(_))));
        assert!(is_busy, "{refused:?}");
        let next = with_writes_paused(&executor, turn.try_lock(), async { Ok(()) }).await;
        assert!(next.is_ok(), "{next:?}");
    }

    #[tokio::test]
    async fn shutdown_waits_for_a_handover_in_progress() {
        let server = RaftServer::new(Arc::new(NodeLinks::default()));
        let context = Context::alone(&MemDisk::new(), &server);
        let group = context.start_witness(ShardId([1; 20]), false).await;
        let group = group.expect("an empty log");
        let turn = Mutex::new(());
        let replica = turn.lock().await;
        let mut ending = pin!(hand_over_to_successor(&context.executor, &turn, &group));
        let moment = Duration::from_millis(50);
        let is_over = tokio::time::timeout(moment, ending.as_mut()).await;
        assert!(is_over.is_err());
        drop(replica);
        assert_eq!(ending.await, None, "nobody could lead");
        group.stop().await;
    }
}
