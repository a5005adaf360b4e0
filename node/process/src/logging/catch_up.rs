//! Lets a log file catch up before replies are sent, so that a client which reads it after a reply
//! finds the command's lines.
//!
//! That normally takes microseconds. A budget bounds the delay if the volume is slow or stalled.
//! Pipes, sockets and terminals depend on a reader, and are never waited for.

use super::queue::Queue;
use std::time::{Duration, Instant};

/// The longest delay.
const BUDGET_MAX: Duration = Duration::from_millis(100);
/// In the long run, at most one part in this many of the time is spent waiting.
const SHARE: u32 = 50;

pub struct CatchUp {
    /// `None` unless the log is a regular file.
    queue: Option<&'static Queue>,
    /// The last line that was waited for.
    awaited: u64,
    budget: Duration,
    refilled_at: Instant,
}

impl CatchUp {
    pub fn new() -> CatchUp {
        CatchUp {
            queue: super::is_regular_file().then(super::queue),
            awaited: 0,
            budget: BUDGET_MAX,
            refilled_at: Instant::now(),
        }
    }

    #[inline]
    pub fn before_replies(&mut self) {
        if let Some(queue) = self.queue
            && !queue.has_written(queue.queued())
            // A stall is waited for only once.
            && queue.has_written(self.awaited)
        {
            self.wait(queue);
        }
    }

    #[cold]
    fn wait(&mut self, queue: &Queue) {
        let now = Instant::now();
        self.budget = (self.budget + (now - self.refilled_at) / SHARE).min(BUDGET_MAX);
        (self.refilled_at, self.awaited) = (now, queue.queued());
        // A shorter wait would overrun its timeout several times.
        if self.budget >= Duration::from_millis(1) {
            queue.wait(self.awaited, self.budget);
            self.budget = self.budget.saturating_sub(now.elapsed());
        }
    }
}
