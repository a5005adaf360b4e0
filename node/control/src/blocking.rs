//! Keeps blocking work off the control thread, which also serves the cluster bus and the log.

use std::io;

/// Runs disk I/O or a long computation on another thread.
#[cfg(not(madsim))]
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|panic| Err(io::Error::other(panic)))
}

/// Runs `work` inline, because it takes no simulated time.
#[cfg(madsim)]
pub(crate) async fn run_blocking<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    work()
}
