//! Whether the executor still answers. A primary whose executor stands still serves nobody, although
//! its Raft group, on another thread, keeps the leadership: another node must have it. Without a log it
//! is the bus that would go on to say that all is well. A Valkey says nothing then, and its replica
//! is elected.
//!
//! The other way round, an executor must not go on for ever while the control loop stands still.

use holdfast_executor::routing::Routing;
use holdfast_executor::seam::{ExecutorGone, ExecutorHandle, ToExecutor};
use holdfast_raft_log::ticks;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc::{self, error::TrySendError};

/// How often it is looked whether a disk goes on.
const DISK_POLL: Duration = Duration::from_millis(100);

/// How long the executor may be silent, in milliseconds: `cluster-node-timeout`, after which Valkey's bus, too, gives up
/// a primary that does nothing but execute one command.
#[derive(Clone, Debug)]
pub struct Limit(Arc<AtomicU64>);

impl Limit {
    /// A limit that can be changed.
    pub fn new(ms: u64) -> Limit {
        Limit(Arc::new(AtomicU64::new(ms)))
    }

    pub fn set(&self, ms: u64) {
        self.0.store(ms, Ordering::Relaxed);
    }

    /// What it is now.
    pub fn get(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Relaxed).max(1))
    }
}

/// The control loop's side of the task that watches the executor.
pub(crate) struct Watchdog {
    /// The executor has not answered for so long.
    pub silence: mpsc::Receiver<Duration>,
    pub limit: Limit,
    /// Without a log: the loop has to wait for the executor, so that others hear nothing of this
    /// node.
    pub serves_nobody: bool,
}

impl Watchdog {
    /// Spawns [`watch`] if `is_watched`. Otherwise no silence is ever reported.
    pub fn start(executor: &ExecutorHandle, limit_ms: u64, is_watched: bool) -> Watchdog {
        let limit = Limit::new(limit_ms);
        let (silent, silence) = mpsc::channel(1);
        if is_watched {
            tokio::spawn(watch(executor.clone(), limit.clone(), silent));
        }
        Watchdog {
            silence,
            limit,
            serves_nobody: false,
        }
    }
}

/// Returns once the executor answers. If its clients wait for a disk, that has to have taken
/// something since as well.
///
/// # Errors
/// The executor has ended.
pub async fn serves(executor: &ExecutorHandle) -> Result<(), ExecutorGone> {
    let before = executor.read_now(|executor| executor.awaits_disk()).await?;
    let mut now = before;
    while now.is_some() && now == before {
        ticks::doze(DISK_POLL).await;
        now = executor.read_now(|executor| executor.awaits_disk()).await?;
    }
    Ok(())
}

/// Asks the executor for a sign of life every now and then. Says so when there was none for as long as the limit, and
/// again each time that much longer. Ends with the executor.
pub async fn watch(executor: ExecutorHandle, limit: Limit, silent: mpsc::Sender<Duration>) {
    loop {
        let mut since = Duration::ZERO;
        let mut answer = std::pin::pin!(serves(&executor));
        loop {
            let step = limit.get();
            match tokio::time::timeout(step, answer.as_mut()).await {
                Ok(Ok(())) => break,
                Ok(Err(_)) => return,
                Err(_) => {
                    since += step;
                    // Whoever has yet to hear the last one need not hear this one.
                    if let Err(TrySendError::Closed(_)) = silent.try_send(since) {
                        return;
                    }
                }
            }
        }
        ticks::doze(limit.get() / 4).await;
    }
}

/// Under `durability async`, while the control loop waits for a disk, or for the executor itself:
/// has the executor serve nobody once the limit has passed. `watched` has the newest table, and the
/// limit. To be dropped when the loop goes on. The bus notices the wait, too, and has the executor
/// sent another table.
///
/// Others hear nothing of this node meanwhile, and elect its replica. The executor does not hear of
/// that. What clients wrote here would be lost.
pub async fn stand_down(
    executor: ExecutorHandle,
    watched: Option<(Arc<Routing>, Duration)>,
) -> Infallible {
    if let Some((table, limit)) = watched {
        tokio::time::sleep(limit).await;
        let mut down = Routing::clone(&table);
        down.state_ok = false;
        // Without an executor nobody is served.
        let _ = executor.send(ToExecutor::Routing(Arc::new(down))).await;
    }
    std::future::pending().await
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use holdfast_executor::seam::{Wake, executor_queue};
    use holdfast_ids::NodeId;

    #[tokio::test]
    async fn an_executor_that_is_told_nothing_serves_nobody() {
        let (executor, mut inbox) = executor_queue(Wake::Channel);
        let mut table = Routing::empty(NodeId([1; 20]));
        table.state_ok = true;
        let watched = Some((Arc::new(table), Duration::from_millis(20)));
        let told = tokio::select! {
            never = stand_down(executor, watched) => match never {},
            told = inbox.next() => told,
        };
        assert!(matches!(told, Some(ToExecutor::Routing(table)) if !table.state_ok));
    }
}
