//! Saves the keyspace before it is discarded, if the node could not rebuild it from its files.
//!
//! Other members are no reason to skip this after a deletion, because the same cleanup job may have
//! run on their machines.

use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_executor::requests::RescueData;
use holdfast_raft_log::Group;
use std::time::Duration;
use tokio::time::timeout;

/// A stalled disk must not prevent the exit. Missing files are reported without delay.
const DISK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for a running script or command.
const EXECUTOR_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns whether memory may have the only complete copy of the group's data.
pub(super) async fn is_needed(group: Option<&Group>) -> bool {
    let Some(group) = group.filter(|it| !it.is_stopping()) else {
        return false;
    };
    let is_beyond_repair = group.is_damaged() && group.member_names().len() == 1;
    is_beyond_repair
        || matches!(
            timeout(DISK_TIMEOUT, group.has_lost_files()).await,
            Ok(true)
        )
}

/// Has the executor write an RDB file, and waits for it.
pub(super) async fn save(executor: &ExecutorHandle) {
    let is_idle = timeout(EXECUTOR_TIMEOUT, executor.read(|_| ()))
        .await
        .is_ok();
    if !is_idle || executor.run(RescueData()).await.is_err() {
        tracing::error!(
            "The log is incomplete, and the executor is not available to save the keys"
        );
    }
}
