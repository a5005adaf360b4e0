//! Reads of the committed log that the executor delegates to the control thread.

mod memory;

pub(crate) use memory::ReaderMemory;
pub use memory::{Charge, Pool, Pools};

use crate::connection::output::FREE;
use crate::connection::{Close, ReplyMode, State};
use crate::core::control::{DeferredToken, ToControl};
use crate::executor::Executor;
use holdfast_feed::{Batch, FeedError, Read};
use holdfast_resp::write;
use std::convert::Infallible;
use tokio::sync::oneshot;

/// Receives the result of a read, between two turns.
pub type OnRead = fn(&mut Executor, DeferredToken, Fetched);

/// A batch, with the charge for its records.
pub type Fetched = Result<(Batch, Charge), FeedError>;

/// A read for a client of the change stream.
#[derive(Debug)]
pub struct LogRead {
    pub token: DeferredToken,
    pub read: Read,
    pub done: OnRead,
    pub pools: Pools,
    /// Resolves when the [`ReadGuard`] is dropped.
    pub cancelled: oneshot::Receiver<Infallible>,
}

/// Cancels a read when it is dropped. A result that is already queued is still delivered.
#[derive(Debug)]
pub struct ReadGuard {
    _sender: oneshot::Sender<Infallible>,
}

impl Executor {
    /// Starts a read, whose result is later passed to `done` together with `token`.
    #[must_use]
    pub fn read_log(&mut self, token: DeferredToken, read: Read, done: OnRead) -> ReadGuard {
        let (_sender, cancelled) = oneshot::channel();
        let read = LogRead {
            token,
            read,
            done,
            pools: self.listeners.log_memory.stream.clone(),
            cancelled,
        };
        self.core.control.send(ToControl::ReadLog(Box::new(read)));
        ReadGuard { _sender }
    }

    /// Replies to `HOLDFAST LOG` with a bulk string, which stays charged until it is written.
    pub(crate) fn on_log_data(&mut self, token: DeferredToken, data: Vec<u8>, charge: Charge) {
        let (id, now_ms) = (token.conn, self.core.now.mono_ms());
        if let Some(c) = self.core.conns.get_mut(id)
            && matches!(c.state, State::Deferred(seq) if seq == token.seq)
            && matches!(c.reply, ReplyMode::On | ReplyMode::SkipNext)
            && c.close != Close::Now
        {
            let start = c.out.buf.len();
            write::bulk_len(&mut c.out.buf, data.len());
            let data = self.listeners.log_memory.track(id, data, charge, now_ms);
            c.out.blobs.push(c.out.buf.len(), data);
            c.out.buf.extend_from_slice(b"\r\n");
            c.hold_until_replies(start);
            self.core.hold_reply(id, start, FREE.0, FREE.1);
        }
        self.on_deferred_reply(id, token.seq, b"");
    }

    /// Frees the memory of readers that are idle, or that starve others.
    pub(crate) fn reclaim_from_readers(&mut self, now_ms: u64) {
        self.listeners.waiting.readers.kept.expire(now_ms);
        self.listeners.waiting.readers.tail.expire(now_ms);
        let pending = |id| {
            let c = self.core.conns.get(id).filter(|c| c.close != Close::Now)?;
            Some(c.out.pending_bytes())
        };
        for id in self.listeners.log_memory.stalled(now_ms, pending) {
            tracing::warn!("Closing a stalled reader of the log, because others need its memory");
            self.core.close_client(id, Close::Now);
        }
    }
}
