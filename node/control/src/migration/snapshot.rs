//! Flow control for a job's snapshot: produces it only as fast as the link accepts it.

use super::exec::{ExportStep, Flow};
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_executor::requests::StepExport;
use holdfast_ids::JobId;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long the snapshot sleeps while the send window is full.
const WINDOW_WAIT: Duration = Duration::from_millis(1);

/// Advances a job's snapshot step by step, pausing while `window` bytes are in flight. Calls `tell`
/// periodically and for the last step.
pub(super) async fn pump(
    job: JobId,
    executor: ExecutorHandle,
    flow: Arc<Flow>,
    window: u64,
    tell: impl Fn(ExportStep) + Send,
) {
    let mut told = 0;
    while !flow.ended.load(Ordering::Relaxed) {
        let in_flight = flow
            .streamed
            .load(Ordering::Relaxed)
            .saturating_sub(flow.executed.load(Ordering::Relaxed));
        if in_flight >= window {
            tokio::time::sleep(WINDOW_WAIT).await;
            continue;
        }
        match executor.run(StepExport(job)).await {
            Ok(Some(step)) => {
                // Report progress only every 1,000 keys.
                if step.done || step.keys >= told + 1000 {
                    told = step.keys;
                    tell(step);
                }
                if step.done {
                    return;
                }
                if step.waits {
                    tokio::time::sleep(WINDOW_WAIT).await;
                }
            }
            // The job has ended.
            Ok(None) | Err(_) => return,
        }
    }
}
