//! What other threads tell the executor, over a bounded queue. They wait asynchronously for room in
//! it ([`ExecutorHandle::send`]). The other direction is [`ControlOut`].

pub use crate::core::control::{
    ClientInfo, ControlInbox, ControlOut, CountedBytes, DeferredToken, LinkBytes, StartControl,
    TO_CONTROL_MAX, ToControl, control_queue,
};

use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::passing::messages::FromLinks;
use crate::requests::{Ask, Request};
use crate::routing::Routing;
use bytes::Bytes;
use holdfast_queue::Bell;
use std::fmt;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};

/// Messages that may wait for the executor.
pub const TO_EXECUTOR_MAX: usize = 1024;

/// A function that reads the executor's state. It answers by a channel that it owns.
pub type Read = Box<dyn FnOnce(&Executor) + Send>;

/// Does something with the executor, between turns.
#[cfg(any(test, madsim))]
pub type Visit = Box<dyn FnOnce(&mut Executor) + Send>;

/// What the executor is told.
pub enum ToExecutor {
    /// The routing table has changed.
    Routing(Arc<Routing>),
    /// The journal is durable up to here.
    Durable { upto: JournalPos },
    /// The answer to a [`ToControl::Command`].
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
    /// Anything else that is to be done. `now`: also while a script runs, which may have changed half
    /// of what it is to change.
    Request { request: Box<Request>, now: bool },
    /// Somebody wants to know something. `now`: as above.
    Read { read: Read, now: bool },
    /// There is something to look at with the end of a turn.
    Wake,
    /// Tests and the simulator look at everything.
    #[cfg(any(test, madsim))]
    Visit(Visit),
    /// News of links between nodes, which carry clients' commands. Also while a script runs.
    Passing(FromLinks),
    /// The process was asked to stop by a signal.
    Shutdown {
        /// By SIGINT. There is a directive for each.
        interrupted: bool,
    },
    /// The control thread has done what it must before the process ends.
    Exit,
}

impl ToExecutor {
    /// Something to be done between two turns. Nobody waits for the answer.
    pub fn request(ask: impl Ask) -> ToExecutor {
        let request = Box::new(ask.request(None));
        let now = false;
        ToExecutor::Request { request, now }
    }
}

impl fmt::Debug for ToExecutor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ToExecutor::Routing(_) => "Routing",
            ToExecutor::Durable { .. } => "Durable",
            ToExecutor::Reply { .. } => "Reply",
            ToExecutor::Publish { .. } => "Publish",
            ToExecutor::Request { request, .. } => return request.fmt(f),
            ToExecutor::Read { .. } => "Read",
            ToExecutor::Wake => "Wake",
            #[cfg(any(test, madsim))]
            ToExecutor::Visit(_) => "Visit",
            ToExecutor::Passing(_) => "Passing",
            ToExecutor::Shutdown { .. } => "Shutdown",
            ToExecutor::Exit => "Exit",
        })
    }
}

/// How a sleeping executor learns that its queue has something.
#[derive(Clone)]
pub enum Wake {
    /// It waits on the queue itself.
    Channel,
    /// It sleeps elsewhere, and this wakes it.
    Call(Arc<dyn Fn() + Send + Sync>),
}

/// The control thread's end of the executor's queue.
#[derive(Clone)]
pub struct ExecutorHandle {
    tx: mpsc::Sender<ToExecutor>,
    wake: Wake,
    /// Who sends first wakes the executor. The others need not, until it has seen that.
    bell: Arc<Bell>,
}

impl fmt::Debug for ExecutorHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExecutorHandle")
    }
}

/// The executor has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExecutorGone;

impl fmt::Display for ExecutorGone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the executor has ended")
    }
}

impl std::error::Error for ExecutorGone {}

impl ExecutorHandle {
    /// Sends a message, waiting for room if there is none.
    ///
    /// # Errors
    /// The executor has ended.
    pub async fn send(&self, message: ToExecutor) -> Result<(), ExecutorGone> {
        self.tx.send(message).await.map_err(|_| ExecutorGone)?;
        self.wake();
        Ok(())
    }

    /// Sends a message if there is room, and gives it back otherwise.
    ///
    /// # Errors
    /// The message, when the queue is full or the executor has ended.
    pub fn try_send(&self, message: ToExecutor) -> Result<(), ToExecutor> {
        self.tx.try_send(message).map_err(|e| match e {
            mpsc::error::TrySendError::Full(m) | mpsc::error::TrySendError::Closed(m) => m,
        })?;
        self.wake();
        Ok(())
    }

    /// Has the executor do something between two turns, and returns its answer.
    ///
    /// # Errors
    /// The executor has ended.
    pub async fn run<A: Ask>(&self, ask: A) -> Result<A::Answer, ExecutorGone> {
        answer_of(self.begin(ask).await?).await
    }

    /// The same without waiting for it. The answer comes on the channel. Whoever looks there only once
    /// it has come is not woken for it.
    ///
    /// # Errors
    /// The executor has ended.
    pub async fn begin<A: Ask>(
        &self,
        ask: A,
    ) -> Result<oneshot::Receiver<A::Answer>, ExecutorGone> {
        self.request(ask, false).await
    }

    /// [`ExecutorHandle::run`] for what needs no data: it need not wait for a script that runs for long.
    ///
    /// # Errors
    /// The executor has ended.
    pub async fn run_now<A: Ask>(&self, ask: A) -> Result<A::Answer, ExecutorGone> {
        answer_of(self.begin_now(ask).await?).await
    }

    /// As [`ExecutorHandle::begin`].
    ///
    /// # Errors
    /// The executor has ended.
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
        let request = Box::new(ask.request(Some(tell)));
        self.send(ToExecutor::Request { request, now }).await?;
        Ok(told)
    }

    /// Returns what a function finds in the executor between two turns.
    ///
    /// # Errors
    /// The executor has ended.
    pub async fn read<T: Send + 'static>(
        &self,
        f: impl FnOnce(&Executor) -> T + Send + 'static,
    ) -> Result<T, ExecutorGone> {
        self.read_when(false, f).await
    }

    /// The same for a function that does not look at the data: it need not wait for a script that runs
    /// for long.
    ///
    /// # Errors
    /// The executor has ended.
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
            // Whoever asked may have gone; then nobody wants the answer.
            let _ = tell.send(f(executor));
        });
        self.send(ToExecutor::Read { read, now }).await?;
        answer_of(told).await
    }

    /// Does anything with the executor between two turns.
    ///
    /// # Errors
    /// The executor has ended.
    #[cfg(madsim)]
    pub async fn visit<T: Send + 'static>(
        &self,
        f: impl FnOnce(&mut Executor) -> T + Send + 'static,
    ) -> Result<T, ExecutorGone> {
        let (tell, told) = oneshot::channel();
        let visit: Visit = Box::new(move |executor| {
            // As above.
            let _ = tell.send(f(executor));
        });
        self.send(ToExecutor::Visit(visit)).await?;
        answer_of(told).await
    }

    fn wake(&self) {
        if let Wake::Call(wake) = &self.wake
            && self.bell.must_wake()
        {
            wake();
        }
    }
}

async fn answer_of<T>(told: oneshot::Receiver<T>) -> Result<T, ExecutorGone> {
    told.await.map_err(|_| ExecutorGone)
}

/// The executor's end of its queue.
pub struct ExecutorInbox {
    rx: mpsc::Receiver<ToExecutor>,
    bell: Arc<Bell>,
}

impl fmt::Debug for ExecutorInbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExecutorInbox")
    }
}

impl ExecutorInbox {
    /// To be called before the queue is emptied: whoever sends from here on wakes again.
    ///
    /// A plain store would not do. The processor may look at the queue before others see the store.
    /// A message that comes in between would wake nobody.
    pub fn on_woken(&mut self) {
        self.bell.lie_down();
    }

    /// The next message, if one is there.
    pub fn try_next(&mut self) -> Option<ToExecutor> {
        self.rx.try_recv().ok()
    }

    /// The next message; `None` once every handle is gone.
    pub async fn next(&mut self) -> Option<ToExecutor> {
        self.rx.recv().await
    }
}

/// A queue to an executor that is woken by `wake`.
pub fn executor_queue(wake: Wake) -> (ExecutorHandle, ExecutorInbox) {
    let (tx, rx) = mpsc::channel(TO_EXECUTOR_MAX);
    let bell = Arc::new(Bell::default());
    bell.lie_down();
    (
        ExecutorHandle {
            tx,
            wake,
            bell: bell.clone(),
        },
        ExecutorInbox { rx, bell },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_may_be_kept_for_a_while() {
        let (mut out, mut inbox) = control_queue();
        out.hold();
        out.send(ToControl::Follow(Some(1)));
        assert!(matches!(inbox.try_recv(), Ok(ToControl::Follow(Some(1)))));
        out.send(ToControl::ResetStats);
        assert!(inbox.try_recv().is_err());
        // Also behind what is kept.
        out.send(ToControl::Follow(None));
        assert!(matches!(inbox.try_recv(), Ok(ToControl::Follow(None))));
        out.release();
        assert!(matches!(inbox.try_recv(), Ok(ToControl::ResetStats)));
        out.send(ToControl::Shutdown);
        assert!(matches!(inbox.try_recv(), Ok(ToControl::Shutdown)));
    }

    /// Clients' commands wait meanwhile, and the end of a transaction does not let them go on.
    #[test]
    fn a_full_queue_is_full_until_it_is_tried_again() {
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

    /// A command would be carried out before one that came earlier.
    #[test]
    fn no_message_overtakes_those_that_wait_for_room() {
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
