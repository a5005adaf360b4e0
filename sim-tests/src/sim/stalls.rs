//! Holds up one part of a simulated server, which otherwise takes no time for its work.

use crate::plan::Thread;
use madsim::time::sleep;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Mutex;
use std::task::Poll;
use std::time::{Duration, Instant};

/// When the stall of each [`Thread`] of a machine ends.
#[derive(Default)]
pub struct Stalls([Mutex<Option<Instant>>; 2]);

impl Stalls {
    /// Stalls a thread, and waits until it continues.
    pub async fn hold(&self, thread: Thread, time: Duration) {
        *self.0[thread as usize].lock().unwrap() = Some(Instant::now() + time);
        sleep(time).await;
    }

    /// Runs `work`, except while its thread is stalled.
    pub async fn run<T>(&self, thread: Thread, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let next = poll_fn(|cx| {
                let stall = self.0[thread as usize].lock().unwrap().take();
                stall.map_or_else(
                    || work.as_mut().poll(cx).map(Ok),
                    |end| Poll::Ready(Err(end)),
                )
            });
            match next.await {
                Ok(result) => return result,
                Err(end) => sleep(end.saturating_duration_since(Instant::now())).await,
            }
        }
    }
}
