//! Reads of the committed log that the executor delegates to the control thread.

use crate::core::control::{DeferredToken, ToControl};
use crate::executor::Executor;
use holdfast_feed::{Batch, FeedError, Read};
use std::convert::Infallible;
use tokio::sync::oneshot;

/// Receives the result of a read, between two turns.
pub type OnRead = fn(&mut Executor, DeferredToken, Result<Batch, FeedError>);

/// A read for a client of the change stream.
#[derive(Debug)]
pub struct LogRead {
    pub token: DeferredToken,
    pub read: Read,
    pub done: OnRead,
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
            cancelled,
        };
        self.core.control.send(ToControl::ReadLog(Box::new(read)));
        ReadGuard { _sender }
    }
}
