//! When a node that was started is ready: once it has what its shards had committed without it. Only
//! then can they do without the next one, and only then do `PING` and the service manager say so.

use holdfast_executor::requests::{BeginCatchingUp, EndCatchingUp};
use holdfast_executor::seam::ExecutorHandle;
use holdfast_raft_log::{Group, Leadership};
use std::time::{Duration, Instant};
use tracing::warn;

/// A node that hears nothing of its shard's commits for so long is ready all the same: the shard
/// waits for other nodes, and these may only be started after this one.
const UNLED_MAX: Duration = Duration::from_secs(5);
/// How often the logs are looked at.
const LOOK: Duration = Duration::from_millis(100);

/// Has `PING` be answered by `-LOADING` until [`announce`] ends that.
///
/// # Errors
/// The executor has ended.
pub async fn hold(executor: &ExecutorHandle) -> Result<(), holdfast_executor::seam::ExecutorGone> {
    executor.begin_now(BeginCatchingUp()).await.map(drop)
}

/// Waits for the logs of this node's shards, and says then that it is ready.
pub async fn announce(groups: Vec<Group>, executor: ExecutorHandle) {
    let began = Instant::now();
    for group in groups {
        while !has_caught_up(&group) {
            let told = group.told_commits();
            let is_told = told.is_some_and(|(silent, _)| silent < UNLED_MAX);
            if began.elapsed() > UNLED_MAX && !is_told {
                let shard = group.shard();
                warn!("This node cannot tell whether it lacks writes: shard {shard} has no leader");
                break;
            }
            tokio::time::sleep(LOOK).await;
        }
    }
    // If the executor has gone already, so be it.
    let _ = executor.begin_now(EndCatchingUp()).await;
}

fn has_caught_up(group: &Group) -> bool {
    let status = group.status();
    let applied = status.applied.map_or(0, |last| last + 1);
    let has_all = |(_, commits)| applied >= commits && !status.snapshot_waits;
    // A leader had all of it when it was elected. A node that was removed gets no more.
    matches!(group.leadership().get(), Leadership::Leader(_))
        || status.removed
        || group.is_stopping()
        || group.told_commits().is_some_and(has_all)
}
