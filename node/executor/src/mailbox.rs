//! The executor's mailbox: a bounded queue of messages from other threads. Senders wait
//! asynchronously for capacity ([`ExecutorHandle::send`]). The opposite direction is
//! [`ControlOut`].

pub use crate::account::{Account, Buffer, Charge};
pub use crate::core::control::{
    ClientInfo, ControlInbox, ControlOut, DeferredToken, StartControl, TO_CONTROL_MAX, ToControl,
    control_queue,
};

use crate::core::routing::Routing;
use crate::executor::Executor;
use crate::forwarding::messages::FromLinks;
use bytes::Bytes;
use holdfast_queue::WakeFlag;
use std::fmt;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};

/// Capacity of the executor's queue.
pub const TO_EXECUTOR_MAX: usize = 1024;

/// A closure that reads the executor's state, and returns its result over a channel that it owns.
pub type Read = Box<dyn FnOnce(&Executor) + Send>;

/// A closure that gets mutable access to the executor, between event loop iterations.
#[cfg(any(test, madsim))]
pub type Visit = Box<dyn FnOnce(&mut Executor) + Send>;

/// A [request](crate::requests) to the executor.
pub trait Ask: Send + Sized + 'static {
    type Answer: Send + 'static;

    fn execute(self, ex: &mut Executor) -> Self::Answer;

    /// Erases the request's type. `answer` receives the result, if the caller wants it.
    fn request(self, answer: Option<oneshot::Sender<Self::Answer>>) -> Request {
        Box::new(move |ex| {
            let result = self.execute(ex);
            if let Some(to) = answer {
                // The requester may have dropped its receiver.
                let _ = to.send(result);
            }
        })
    }
}

/// An [`Ask`] of any type, together with the channel for its result.
pub type Request = Box<dyn FnOnce(&mut Executor) + Send>;

/// Defines an [`Ask`] type for each row, which is written like a function. `$ex` is the executor.
macro_rules! requests {
    ($ex:ident: $(
        $(#[$about:meta])*
        $name:ident($($arg:ident: $type:ty),* $(,)?) -> $answer:ty $does:block
    )*) => {$(
        $(#[$about])*
        pub struct $name($(pub $type),*);

        impl $crate::mailbox::Ask for $name {
            type Answer = $answer;

            fn execute(self, $ex: &mut $crate::executor::Executor) -> $answer {
                let $name($($arg),*) = self;
                $does
            }
        }
    )*};
}
pub(crate) use requests;

/// A message to the executor.
pub enum ToExecutor {
    /// The routing table has changed.
    Routing(Arc<Routing>),
    /// The reply to a [`ToControl::Command`].
    Reply {
        token: DeferredToken,
        bytes: Vec<u8>,
    },
    /// A message published on another node.
    Publish {
        channel: Bytes,
        message: Bytes,
        /// `SPUBLISH` rather than `PUBLISH`.
        sharded: bool,
    },
    /// A [`Request`]. It normally waits until a running script has finished. If `now` is set, it is
    /// handled even between the time slices of a long script, whose writes are then only partly
    /// applied.
    Request { request: Request, now: bool },
    /// A read of the executor's state. `now` has the same meaning as for `Request`.
    Read { read: Read, now: bool },
    /// Wakes the executor so that it runs its end-of-turn work.
    Wake,
    /// A client connection that another node has opened through the cluster port, and that node's
    /// address. The driver takes it.
    Client(UnixStream, SocketAddr),
    /// Gives tests and the simulator full access to the executor.
    #[cfg(any(test, madsim))]
    Visit(Visit),
    /// An event from the inter-node links that carry forwarded commands. Handled even while a
    /// script is suspended.
    Forwarding(FromLinks),
    /// The process was asked to stop by a signal.
    Shutdown {
        /// Whether the signal was SIGINT rather than SIGTERM. Each has its own shutdown directive.
        interrupted: bool,
    },
    /// The control thread has finished its shutdown work.
    Exit,
}

impl ToExecutor {
    /// Creates a message that runs `ask` on the executor and discards the result.
    pub fn request(ask: impl Ask) -> ToExecutor {
        let request = ask.request(None);
        let now = false;
        ToExecutor::Request { request, now }
    }
}

impl fmt::Debug for ToExecutor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ToExecutor::Routing(_) => "Routing",
            ToExecutor::Reply { .. } => "Reply",
            ToExecutor::Publish { .. } => "Publish",
            ToExecutor::Request { .. } => "Request",
            ToExecutor::Read { .. } => "Read",
            ToExecutor::Wake => "Wake",
            ToExecutor::Client(..) => "Client",
            #[cfg(any(test, madsim))]
            ToExecutor::Visit(_) => "Visit",
            ToExecutor::Forwarding(_) => "Forwarding",
            ToExecutor::Shutdown { .. } => "Shutdown",
            ToExecutor::Exit => "Exit",
        })
    }
}

/// How a sleeping executor is woken when a message arrives.
#[derive(Clone)]
pub enum Wake {
    /// The executor awaits the queue directly.
    Channel,
    /// The executor blocks on something else, and this callback wakes it.
    Call(Arc<dyn Fn() + Send + Sync>),
}

/// The sending half of the executor's queue.
#[derive(Clone)]
pub struct ExecutorHandle {
    tx: mpsc::Sender<ToExecutor>,
    wake: Wake,
    /// Coalesces wakeups. Only the first sender wakes the executor, until the executor rearms the
    /// waker.
    wake_flag: Arc<WakeFlag>,
}

impl fmt::Debug for ExecutorHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExecutorHandle")
    }
}

/// Error returned when the executor has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the executor has ended")]
pub struct ExecutorGone;

impl ExecutorHandle {
    /// Sends a message, waiting for capacity if the queue is full.
    ///
    /// # Errors
    /// Fails if the executor has stopped.
    pub async fn send(&self, message: ToExecutor) -> Result<(), ExecutorGone> {
        self.tx.send(message).await.map_err(|_| ExecutorGone)?;
        self.wake();
        Ok(())
    }

    /// Sends a message without waiting.
    ///
    /// # Errors
    /// Returns the message if the queue is full or the executor has stopped.
    pub fn try_send(&self, message: ToExecutor) -> Result<(), ToExecutor> {
        self.tx.try_send(message).map_err(|e| match e {
            mpsc::error::TrySendError::Full(m) | mpsc::error::TrySendError::Closed(m) => m,
        })?;
        self.wake();
        Ok(())
    }

    /// Runs a request on the executor between turns, and returns its result.
    ///
    /// # Errors
    /// Fails if the executor has stopped.
    pub async fn run<A: Ask>(&self, ask: A) -> Result<A::Answer, ExecutorGone> {
        answer_of(self.begin(ask).await?).await
    }

    /// Like [`ExecutorHandle::run`], but returns a receiver for the result. A caller that polls it
    /// only after the result has arrived avoids a wakeup.
    ///
    /// # Errors
    /// Fails if the executor has stopped.
    pub async fn begin<A: Ask>(
        &self,
        ask: A,
    ) -> Result<oneshot::Receiver<A::Answer>, ExecutorGone> {
        self.request(ask, false).await
    }

    /// Like [`ExecutorHandle::run`], for a request that does not access the data. It does not wait
    /// for a long-running script.
    ///
    /// # Errors
    /// Fails if the executor has stopped.
    pub async fn run_now<A: Ask>(&self, ask: A) -> Result<A::Answer, ExecutorGone> {
        answer_of(self.begin_now(ask).await?).await
    }

    /// Like [`ExecutorHandle::begin`], but does not wait for a long-running script.
    ///
    /// # Errors
    /// Fails if the executor has stopped.
    pub async fn begin_now<A: Ask>(
        &self,
        ask: A,
    ) -> Result<oneshot::Receiver<A::Answer>, ExecutorGone> {
        self.request(ask, true).await
    }

    async fn request<A: Ask>(
        &self,
        ask: A,
        now: bool,
    ) -> Result<oneshot::Receiver<A::Answer>, ExecutorGone> {
        let (tell, told) = oneshot::channel();
        let request = ask.request(Some(tell));
        self.send(ToExecutor::Request { request, now }).await?;
        Ok(told)
    }

    /// Runs `f` on the executor's state between turns, and returns its result.
    ///
    /// # Errors
    /// Fails if the executor has stopped.
    pub async fn read<T: Send + 'static>(
        &self,
        f: impl FnOnce(&Executor) -> T + Send + 'static,
    ) -> Result<T, ExecutorGone> {
        self.read_when(false, f).await
    }

    /// Like [`ExecutorHandle::read`], for a closure that does not access the data. It does not wait
    /// for a long-running script.
    ///
    /// # Errors
    /// Fails if the executor has stopped.
    pub async fn read_now<T: Send + 'static>(
        &self,
        f: impl FnOnce(&Executor) -> T + Send + 'static,
    ) -> Result<T, ExecutorGone> {
        self.read_when(true, f).await
    }

    async fn read_when<T: Send + 'static>(
        &self,
        now: bool,
        f: impl FnOnce(&Executor) -> T + Send + 'static,
    ) -> Result<T, ExecutorGone> {
        let (tell, told) = oneshot::channel();
        let read: Read = Box::new(move |executor| {
            // The requester may have dropped its receiver.
            let _ = tell.send(f(executor));
        });
        self.send(ToExecutor::Read { read, now }).await?;
        answer_of(told).await
    }

    /// Runs `f` with mutable access to the executor between turns.
    ///
    /// # Errors
    /// Fails if the executor has stopped.
    #[cfg(madsim)]
    pub async fn visit<T: Send + 'static>(
        &self,
        f: impl FnOnce(&mut Executor) -> T + Send + 'static,
    ) -> Result<T, ExecutorGone> {
        let (tell, told) = oneshot::channel();
        let visit: Visit = Box::new(move |executor| {
            // The requester may have dropped its receiver.
            let _ = tell.send(f(executor));
        });
        self.send(ToExecutor::Visit(visit)).await?;
        answer_of(told).await
    }

    fn wake(&self) {
        if let Wake::Call(wake) = &self.wake
            && self.wake_flag.must_wake()
        {
            wake();
        }
    }
}

async fn answer_of<T>(told: oneshot::Receiver<T>) -> Result<T, ExecutorGone> {
    told.await.map_err(|_| ExecutorGone)
}

/// The receiving half of the executor's queue.
pub struct ExecutorInbox {
    rx: mpsc::Receiver<ToExecutor>,
    wake_flag: Arc<WakeFlag>,
}

impl fmt::Debug for ExecutorInbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExecutorInbox")
    }
}

impl ExecutorInbox {
    /// Rearms the waker, so that the next sender wakes the executor again. Must be called before
    /// draining the queue.
    ///
    /// This includes a memory fence. With a plain store, the CPU could read the queue before other
    /// threads see the flag, and a message sent in between would cause no wakeup.
    pub fn on_woken(&mut self) {
        self.wake_flag.lie_down();
    }

    /// Returns the number of queued messages.
    pub fn queued(&self) -> usize {
        self.rx.len()
    }

    /// Returns the next message, if one is queued.
    pub fn try_next(&mut self) -> Option<ToExecutor> {
        self.rx.try_recv().ok()
    }

    /// Waits for the next message. Returns `None` once all handles have been dropped.
    pub async fn next(&mut self) -> Option<ToExecutor> {
        self.rx.recv().await
    }
}

/// Creates the queue for an executor that is woken through `wake`.
pub fn executor_queue(wake: Wake) -> (ExecutorHandle, ExecutorInbox) {
    let (tx, rx) = mpsc::channel(TO_EXECUTOR_MAX);
    let wake_flag = Arc::new(WakeFlag::default());
    wake_flag.lie_down();
    (
        ExecutorHandle {
            tx,
            wake,
            wake_flag: wake_flag.clone(),
        },
        ExecutorInbox { rx, wake_flag },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_messages_can_be_held_and_released() {
        let (mut out, mut inbox) = control_queue();
        out.hold();
        out.send(ToControl::Follow(Some(1)));
        assert!(matches!(inbox.try_recv(), Ok(ToControl::Follow(Some(1)))));
        out.send(ToControl::ResetStats);
        assert!(inbox.try_recv().is_err());
        // `Follow` is delivered immediately even if earlier messages are being held back.
        out.send(ToControl::Follow(None));
        assert!(matches!(inbox.try_recv(), Ok(ToControl::Follow(None))));
        out.release();
        assert!(matches!(inbox.try_recv(), Ok(ToControl::ResetStats)));
        out.send(ToControl::Shutdown);
        assert!(matches!(inbox.try_recv(), Ok(ToControl::Shutdown)));
    }

    /// Once the queue has been full, it reports congestion until `retry` succeeds, because the
    /// caller of `retry` is what resumes the waiting clients. The `hold` and `release` around a
    /// transaction must not clear that state.
    #[test]
    fn queue_stays_congested_until_retried() {
        let (mut out, mut inbox) = control_queue();
        for _ in 0..=TO_CONTROL_MAX {
            out.send(ToControl::ResetStats);
        }
        assert!(out.is_congested());
        while inbox.try_recv().is_ok() {}
        out.hold();
        out.release();
        assert!(out.is_congested());
        assert!(out.retry() && !out.is_congested());
    }

    /// Checks that messages keep their order when the queue is full. Otherwise a command could be
    /// executed before an earlier one.
    #[test]
    fn messages_keep_their_order_when_the_queue_is_full() {
        let (mut out, mut inbox) = control_queue();
        for _ in 0..TO_CONTROL_MAX {
            out.send(ToControl::ResetStats);
        }
        out.send(ToControl::Follow(Some(1)));
        assert!(inbox.try_recv().is_ok());
        out.send(ToControl::Follow(Some(2)));
        while !out.retry() {
            assert!(inbox.try_recv().is_ok());
        }
        let left = std::iter::from_fn(|| inbox.try_recv().ok());
        let follow = left.filter_map(|message| match message {
            ToControl::Follow(whom) => whom,
            _ => None,
        });
        assert_eq!(follow.collect::<Vec<_>>(), [1, 2]);
    }
}
