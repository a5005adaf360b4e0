//! The pace of a job's snapshot: as fast as its link takes it.

use super::exec::{ExportStep, Flow};
use holdfast_executor::requests::StepExport;
use holdfast_executor::seam::ExecutorHandle;
use holdfast_ids::JobId;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long the snapshot sleeps when enough of it is on its way.
const WINDOW_WAIT: Duration = Duration::from_millis(1);

/// Takes a job's snapshot step by step, as fast as the link takes it. `tell` hears of some steps, and of the last.
pub(super) async fn pump(
    job: JobId,
    executor: ExecutorHandle,
    flow: Arc<Flow>,
    window: u64,
    tell: impl Fn(ExportStep) + Send,
) {
    let mut told = 0;
    while !flow.ended.load(Ordering::Relaxed) {
        let on_its_way = flow
            .streamed
            .load(Ordering::Relaxed)
            .saturating_sub(flow.executed.load(Ordering::Relaxed));
        if on_its_way >= window {
            tokio::time::sleep(WINDOW_WAIT).await;
            continue;
        }
        match executor.run(StepExport(job)).await {
            Ok(Some(step)) => {
                // Not every step is news.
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
            // The job is over.
            Ok(None) | Err(_) => return,
        }
    }
}
