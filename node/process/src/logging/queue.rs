//! A bounded queue of lines, and the thread that writes them to one destination.
//!
//! A full queue drops its oldest lines, so that the last ones before an exit are kept.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The capacity of a queue. A longer line is queued alone.
pub(super) const BYTES_MAX: usize = 512 << 10;
/// Lines are joined up to this size, which a pipe does not mix with the output of other processes.
const WRITE_BYTES_MAX: usize = libc::PIPE_BUF;

/// The lines that were dropped from any queue, or that a destination has refused.
pub(super) static DROPPED: AtomicU64 = AtomicU64::new(0);

struct Lines {
    waiting: VecDeque<Box<str>>,
    bytes: usize,
    /// The dropped lines that the log does not mention yet.
    unreported: u64,
}

pub(super) struct Queue {
    write: fn(&str) -> io::Result<()>,
    lines: Mutex<Lines>,
    has_lines: Condvar,
    has_progressed: Condvar,
    is_started: AtomicBool,
    /// The number of the last line that was queued, and of the last that was written. They change
    /// under the lock, and are atomic for the signal handler.
    queued: AtomicU64,
    written: AtomicU64,
}

impl Queue {
    pub const fn new(write: fn(&str) -> io::Result<()>) -> Queue {
        Queue {
            write,
            lines: Mutex::new(Lines {
                waiting: VecDeque::new(),
                bytes: 0,
                unreported: 0,
            }),
            has_lines: Condvar::new(),
            has_progressed: Condvar::new(),
            is_started: AtomicBool::new(false),
            queued: AtomicU64::new(0),
            written: AtomicU64::new(0),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Lines> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the thread, unless it is running.
    pub fn start(&'static self) -> io::Result<()> {
        if self.is_started.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let thread = std::thread::Builder::new().name("logging".into());
        let started = thread.spawn(|| {
            loop {
                drop((self.has_lines).wait_while(self.lock(), |it| it.waiting.is_empty()));
                self.drain();
            }
        });
        self.is_started.store(started.is_ok(), Ordering::Relaxed);
        started.map(drop)
    }

    pub fn push(&self, line: String) {
        let (line, mut lines) = (line.into_boxed_str(), self.lock());
        lines.bytes += line.len();
        while lines.bytes > BYTES_MAX
            && let Some(oldest) = lines.waiting.pop_front()
        {
            lines.bytes -= oldest.len();
            lines.unreported += 1;
            DROPPED.fetch_add(1, Ordering::Relaxed);
        }
        lines.waiting.push_back(line);
        self.queued.fetch_add(1, Ordering::Relaxed);
        let was_empty = lines.waiting.len() == 1;
        drop(lines);
        if was_empty {
            self.has_lines.notify_one();
        }
    }

    /// Writes lines until none is left.
    pub fn drain(&self) {
        let mut lines = self.lock();
        while let Some(first) = lines.waiting.pop_front() {
            let (mut text, mut count) = (first.into_string(), 1);
            while (lines.waiting.front()).is_some_and(|it| text.len() + it.len() <= WRITE_BYTES_MAX)
            {
                text.extend(lines.waiting.pop_front());
                count += 1;
            }
            lines.bytes -= text.len();
            let last = self.queued() - lines.waiting.len() as u64;
            let mut lost = std::mem::take(&mut lines.unreported);
            drop(lines);
            if lost > 0 && (self.write)(&super::notice_of_drops(lost)).is_ok() {
                lost = 0;
            }
            if (self.write)(&text).is_err() {
                lost += count;
                DROPPED.fetch_add(count, Ordering::Relaxed);
            }
            lines = self.lock();
            lines.unreported += lost;
            self.written.store(last, Ordering::Relaxed);
            self.has_progressed.notify_all();
        }
    }

    /// Returns the number of the last line.
    pub fn queued(&self) -> u64 {
        self.queued.load(Ordering::Relaxed)
    }

    /// Returns whether all lines up to `number` have been written or dropped.
    pub fn has_written(&self, number: u64) -> bool {
        self.written.load(Ordering::Relaxed) >= number
    }

    /// Waits until [`Queue::has_written`], for at most `limit`.
    pub fn wait(&self, number: u64, limit: Duration) {
        let is_behind = |_: &mut Lines| !self.has_written(number);
        drop((self.has_progressed).wait_timeout_while(self.lock(), limit, is_behind));
    }
}
