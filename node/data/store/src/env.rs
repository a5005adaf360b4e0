//! What the parts of a store share, and how they run I/O without a runtime.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use holdfast_raft_log::Attachments;
use holdfast_raft_log::disk::{Disk, DiskFuture};
use tokio::sync::oneshot;

use crate::stats::Counters;

/// How long [`block_on`] waits for any sign of progress.
const SILENCE_MAX: Duration = Duration::from_secs(10);

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Notifies a store's owner that a step is due.
pub(crate) struct Signal {
    callback: Arc<dyn Fn() + Send + Sync>,
    pub is_raised: AtomicBool,
    /// The task that waits in one of the store's asynchronous methods.
    pub waiter: Mutex<Option<Waker>>,
}

impl Signal {
    pub fn new(callback: Arc<dyn Fn() + Send + Sync>) -> Arc<Signal> {
        Arc::new(Signal {
            callback,
            is_raised: AtomicBool::new(false),
            waiter: Mutex::new(None),
        })
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_raised.store(true, Ordering::Relaxed);
        (self.callback)();
        let waiter = lock(&self.waiter).take();
        if let Some(waiter) = waiter {
            waiter.wake();
        }
    }
}

pub(crate) struct Env {
    pub dir: Attachments,
    pub counters: Arc<Counters>,
    /// Raises the store's [`Signal`].
    pub waker: Waker,
    pub now_ms: u64,
    /// The target size of a segment, from which the sizes of buffers and margins are derived.
    pub segment_bytes: u64,
}

/// Runs `work` where it may block or compute.
pub(crate) fn offload<T: Send + 'static>(
    disk: &dyn Disk,
    work: impl Future<Output = io::Result<T>> + Send + 'static,
) -> DiskFuture<'static, T> {
    let (done, result) = oneshot::channel();
    let running = disk.offload(Box::pin(async move {
        let _ = done.send(work.await?);
        Ok(())
    }));
    Box::pin(async move {
        running.await?;
        result.await.map_err(io::Error::other)
    })
}

/// Offloaded work that raises the store's signal when it ends.
#[derive(Default)]
pub(crate) enum Task<T> {
    #[default]
    Idle,
    Running(DiskFuture<'static, T>),
}

impl<T: Send + 'static> Task<T> {
    pub fn start(env: &Env, work: impl Future<Output = io::Result<T>> + Send + 'static) -> Task<T> {
        let mut task = Task::Running(offload(&**env.dir.disk(), work));
        if let Some(result) = task.poll(env) {
            task = Task::Running(Box::pin(std::future::ready(result)));
            env.waker.wake_by_ref();
        }
        task
    }

    pub fn is_idle(&self) -> bool {
        matches!(self, Task::Idle)
    }

    /// Returns the result once, and then becomes idle.
    pub fn poll(&mut self, env: &Env) -> Option<io::Result<T>> {
        let Task::Running(future) = self else {
            return None;
        };
        let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&env.waker)) else {
            return None;
        };
        *self = Task::Idle;
        Some(result)
    }
}

/// Runs `future` on this thread, unless it stalls. The simulator's only thread cannot wait at all.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> Option<T> {
    let (wake, woken) = std::sync::mpsc::sync_channel(1);
    let waker = Waker::from(Signal::new(Arc::new(move || {
        let _ = wake.try_send(());
    })));
    let mut future = std::pin::pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return Some(output),
            Poll::Pending if cfg!(madsim) => woken.try_recv().ok()?,
            Poll::Pending => woken.recv_timeout(SILENCE_MAX).ok()?,
        }
    }
}
