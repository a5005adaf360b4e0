//! Readiness after startup. A node is ready once it has applied what its shards committed while it
//! was down.
//!
//! Only then can the shards tolerate restarting the next node, so `PING` and the service manager
//! notification wait until that point.

use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_executor::requests::{BeginCatchingUp, EndCatchingUp};
use holdfast_raft_log::{Group, Leadership};
use std::time::{Duration, Instant};
use tracing::warn;

/// If no leader reports a commit index for this long, the node is declared ready anyway. Its shard
/// then lacks a quorum, and waiting could deadlock: the missing nodes may only be started once this
/// one is ready.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval for polling the logs' progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Makes `PING` fail with `-LOADING` until [`announce`] declares the node ready.
///
/// # Errors
/// Fails if the executor has stopped.
pub async fn hold(
    executor: &ExecutorHandle,
) -> Result<(), holdfast_executor::mailbox::ExecutorGone> {
    executor.begin_now(BeginCatchingUp()).await.map(drop)
}

/// Waits until this node has caught up with the replicated settings and all of its shards, then
/// declares it ready.
pub async fn announce(
    groups: Vec<Group>,
    settings_catch_up: Option<tokio::task::JoinHandle<()>>,
    executor: ExecutorHandle,
) {
    let began = Instant::now();
    if let Some(task) = settings_catch_up
        && task.await.is_err()
    {
        return;
    }
    for group in groups {
        while !has_caught_up(&group) {
            let told = group.told_commits();
            let is_told = told.is_some_and(|(silent, _)| silent < LEADERLESS_TIMEOUT);
            if began.elapsed() > LEADERLESS_TIMEOUT && !is_told {
                let shard = group.shard();
                warn!(
                    "This node cannot determine whether it is up to date: shard {shard} has no \
                     leader"
                );
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    // The executor may already have stopped.
    let _ = executor.begin_now(EndCatchingUp()).await;
}

fn has_caught_up(group: &Group) -> bool {
    let status = group.status();
    let applied = status.applied.map_or(0, |last| last + 1);
    let has_all = |(_, commits)| applied >= commits && !status.snapshot_waits;
    // Besides a node that has applied all commits, two others count as caught up: a leader, which
    // had all committed entries when it was elected, and a removed or stopping node, which receives
    // no more entries.
    matches!(group.leadership().get(), Leadership::Leader(_))
        || status.removed
        || group.is_stopping()
        || group.told_commits().is_some_and(has_all)
}
