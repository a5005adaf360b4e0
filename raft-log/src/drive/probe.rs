//! Measures how late this process wakes up from sleeps, for [`crate::slowness`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::group::Core;
use crate::ticks::{self, TICK};

/// Takes one sample per tick until the group stops.
///
/// A sleep on the group's own thread costs no extra wakeup, but also ends late if that thread is
/// merely busy. Once late samples could have consequences, they are therefore taken on an idle
/// thread.
pub(super) async fn probe(core: Arc<Core>) {
    while !core.stopping.load(Ordering::Relaxed) {
        let time = ticks::until(core.clock.now(), TICK);
        let is_suspect = core.context.health.lock().slowness.is_suspect();
        let took = match is_suspect {
            true => sleep_on_idle_thread(time).await,
            false => sleep_here(time).await,
        };
        let delay = took.saturating_sub(time);
        core.context.health.lock().slowness.on_wakeup(delay);
    }
}

/// Sleeps for `time`, and returns how long that took.
async fn sleep_here(time: Duration) -> Duration {
    let began = Instant::now();
    tokio::time::sleep(time).await;
    began.elapsed()
}

#[cfg(not(madsim))]
async fn sleep_on_idle_thread(time: Duration) -> Duration {
    let slept = tokio::task::spawn_blocking(move || {
        let began = Instant::now();
        std::thread::sleep(time);
        began.elapsed()
    });
    // This fails only if the runtime is shutting down.
    slept.await.unwrap_or(time)
}

/// The simulator has no threads, and its tasks take no CPU time.
#[cfg(madsim)]
async fn sleep_on_idle_thread(time: Duration) -> Duration {
    sleep_here(time).await
}
