//! Per-connection flow-control state shared between the executor and an I/O thread.

use super::query::is_oversized;
use holdfast_queue::WakeFlag;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// Counters that an I/O thread publishes to the executor for one connection.
#[derive(Debug, Default)]
pub struct Flow {
    /// Total bytes that the I/O thread has written to the socket.
    written: AtomicU64,
    /// Set while the executor waits for the I/O thread to write pending output. The next write then
    /// wakes the executor.
    full: WakeFlag,
    query_len: AtomicUsize,
    query_capacity: AtomicUsize,
    reply_room: AtomicUsize,
    handshaking: AtomicBool,
    hung_up: AtomicBool,
    holds_input: AtomicBool,
}

impl Flow {
    /// Records that the I/O thread wrote `n` more bytes. Returns whether the executor must be
    /// woken.
    pub fn on_written(&self, n: usize) -> bool {
        let before = self.written.load(Ordering::Relaxed);
        self.written.store(before + n as u64, Ordering::Release);
        self.full.must_wake()
    }

    /// Publishes the length and capacity of the I/O thread's query buffer.
    pub fn note_query(&self, len: usize, capacity: usize) {
        self.query_len.store(len, Ordering::Relaxed);
        self.query_capacity.store(capacity, Ordering::Relaxed);
    }

    /// Publishes the capacity of the reply buffer that the I/O thread will return for reuse.
    pub fn note_reply_room(&self, capacity: usize) {
        self.reply_room.store(capacity, Ordering::Relaxed);
    }

    /// Returns whether a TLS handshake is in progress.
    pub fn is_handshaking(&self) -> bool {
        self.handshaking.load(Ordering::Relaxed)
    }

    /// Sets whether a TLS handshake is in progress.
    pub fn set_handshaking(&self, on: bool) {
        self.handshaking.store(on, Ordering::Relaxed);
    }

    /// Set before a read, and cleared when its commands have been executed, or if it has none.
    pub fn set_holds_input(&self, holds: bool) {
        self.holds_input.store(holds, Ordering::Release);
    }

    pub fn holds_input(&self) -> bool {
        self.holds_input.load(Ordering::Acquire)
    }

    /// Records that the peer has closed its side.
    pub fn on_hang_up(&self) {
        self.hung_up.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_hung_up(&self) -> bool {
        self.hung_up.load(Ordering::Relaxed)
    }

    /// Returns the total number of bytes written.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    /// Asks the I/O thread to wake the executor after its next write. Call this before checking
    /// [`Flow::written`] and going to sleep. Otherwise a write just after the check would cause no
    /// wakeup.
    pub fn wait_for_room(&self) {
        self.full.lie_down();
    }

    /// Returns the length and capacity of the I/O thread's query buffer.
    pub fn query(&self) -> (usize, usize) {
        let len = self.query_len.load(Ordering::Relaxed);
        (len, self.query_capacity.load(Ordering::Relaxed))
    }

    /// Returns the capacity of the I/O thread's reply buffer.
    pub fn reply_room(&self) -> usize {
        self.reply_room.load(Ordering::Relaxed)
    }
}

/// A request for an I/O thread to shrink a connection's buffers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trim {
    /// How long the client has been idle.
    pub idle_ms: u32,
    /// New capacity of the reply buffer, or `None` to leave it unchanged. 0 frees the buffer of an
    /// idle client.
    pub reply_room: Option<u32>,
}

/// The executor's view of the I/O thread that writes a connection's output.
#[derive(Debug)]
pub(crate) struct Elsewhere {
    pub flow: Arc<Flow>,
    /// Total bytes handed to the I/O thread.
    pub given: u64,
    /// A shrink request that has yet to be sent to the I/O thread.
    pub trim: Option<Trim>,
}

impl Elsewhere {
    pub fn new(flow: Arc<Flow>) -> Elsewhere {
        Elsewhere {
            flow,
            given: 0,
            trim: None,
        }
    }

    /// Returns the number of bytes handed to the I/O thread but not yet written.
    pub fn in_flight(&self) -> usize {
        self.given.saturating_sub(self.flow.written()) as usize
    }

    /// Checks whether the I/O thread's buffers are oversized and, if so, queues a shrink request
    /// and returns `true`. `smaller` maps the reply buffer's capacity to its new capacity, or to
    /// `None` to keep it.
    pub fn look(&mut self, idle_ms: u64, smaller: impl Fn(usize) -> Option<usize>) -> bool {
        let (len, capacity) = self.flow.query();
        let reply_room = smaller(self.flow.reply_room());
        self.trim = (reply_room.is_some() || is_oversized(len, capacity, idle_ms)).then(|| Trim {
            idle_ms: u32::try_from(idle_ms).unwrap_or(u32::MAX),
            reply_room: reply_room.map(|n| u32::try_from(n).unwrap_or(u32::MAX)),
        });
        self.trim.is_some()
    }
}
