//! Runs CPU-heavy work on its own thread, so that it does not delay votes and heartbeats.

/// Runs `work` on a new thread called `name`, and returns its result. If the returned future is
/// dropped, the thread drops `work` when that next yields.
///
/// The thread has no runtime: `work` may use a [`Disk`](crate::disk::Disk) and channels, but no
/// timers, sockets or tasks. It should yield regularly, because it runs in the calling task if no
/// thread can be created, and always in the simulator.
///
/// # Panics
/// Panics if `work` does.
#[cfg(not(madsim))]
pub async fn on_thread<F>(name: &str, work: F) -> F::Output
where
    F: Future<Output: Send> + Send + 'static,
{
    use tokio::sync::oneshot;

    let (give, given) = oneshot::channel::<F>();
    let (mut finish, finished) = oneshot::channel();
    // If spawning fails, `given` is dropped, so `work` comes back below.
    let _ = std::thread::Builder::new()
        .name(name.into())
        .spawn(move || {
            use_normal_priority();
            block_on(async move {
                let Ok(work) = given.await else { return };
                tokio::select! {
                    biased;
                    () = finish.closed() => {}
                    output = work => drop(finish.send(output)),
                }
            });
        });
    match give.send(work) {
        Ok(()) => finished.await.expect("a background thread has panicked"),
        Err(work) => work.await,
    }
}

/// Runs `work` in the calling task, since the simulator has no threads.
#[cfg(madsim)]
pub async fn on_thread<F>(_name: &str, work: F) -> F::Output
where
    F: Future<Output: Send> + Send + 'static,
{
    work.await
}

/// Waits for `time`. On a thread without a runtime, this blocks, as disk operations do.
pub(crate) async fn sleep(time: std::time::Duration) {
    #[cfg(not(madsim))]
    if tokio::runtime::Handle::try_current().is_err() {
        return std::thread::sleep(time);
    }
    tokio::time::sleep(time).await;
}

/// Gives this thread the main thread's priority. It may have inherited a higher one from the thread
/// that runs the Raft groups.
#[cfg(not(madsim))]
pub(crate) fn use_normal_priority() {
    // The nice value is per-thread only on Linux.
    #[cfg(target_os = "linux")]
    {
        use rustix::process::{getpid, getpriority_process, setpriority_process};
        if let Ok(nice) = getpriority_process(Some(getpid())) {
            // A failure affects only scheduling.
            let _ = setpriority_process(None, nice);
        }
    }
}

#[cfg(not(madsim))]
pub(crate) fn block_on(future: impl Future<Output = ()>) {
    use std::sync::Arc;
    use std::task::{Context, Wake, Waker};

    struct Unpark(std::thread::Thread);

    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut context = Context::from_waker(&waker);
    let mut future = std::pin::pin!(future);
    while future.as_mut().poll(&mut context).is_pending() {
        std::thread::park();
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_runs_elsewhere_and_ends_when_it_is_abandoned() {
        let (tell, mut told) = tokio::sync::mpsc::unbounded_channel();
        let caller = tokio::spawn(on_thread("test", async move {
            tell.send(std::thread::current().id()).unwrap();
            while !tell.is_closed() {
                tokio::task::yield_now().await;
            }
        }));
        assert_ne!(told.recv().await.unwrap(), std::thread::current().id());
        caller.abort();
        assert_eq!(told.recv().await, None);
    }
}
