//! What the executor tells the control thread, over a bounded queue.
//!
//! The executor never waits: when the queue is full, messages stay with it, and it takes no more
//! commands from clients until they are gone ([`ControlOut::is_congested`]).

use super::logins::SharedLogins;
use crate::connection::ConnId;
use bytes::Bytes;
use holdfast_cluster_bus::Reach;
use holdfast_config::Config;
use holdfast_ids::NodeId;
use holdfast_resp::Proto;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::{fmt, io};
use tokio::sync::mpsc;

/// Messages that may wait for the control thread.
pub const TO_CONTROL_MAX: usize = 4096;

/// A client that waits for an answer which the control thread will give.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeferredToken {
    pub conn: ConnId,
    /// Which of its deferred commands.
    pub seq: u64,
}

/// What a command that the control thread answers may want to know of its client.
#[derive(Debug, Clone)]
pub struct ClientInfo {
    /// `CLIENT ID`
    pub id: u64,
    pub proto: Proto,
    pub db: u16,
    /// Where it connects from, if it is a network connection.
    pub peer: Option<SocketAddr>,
    /// Keys of the slot that `CLUSTER SETSLOT` names, over all databases; 0 for other commands.
    pub keys_in_slot: u64,
    /// The address that it connected to: what redirections name when a node does not know its own.
    pub local: Option<SocketAddr>,
    /// Which addresses and ports of nodes it is told.
    pub reach: Reach,
}

/// What the control thread is told.
#[derive(Debug)]
pub enum ToControl {
    /// A command that needs the bus, the log or a migration; answered by [`ToExecutor::Reply`].
    Command {
        /// To be given back.
        token: DeferredToken,
        /// The arguments, the command's name first.
        argv: Vec<Bytes>,
        client: ClientInfo,
    },
    /// Commands of one transaction. They are carried out one right after the other: other nodes hear
    /// of what has come of them, and of nothing in between.
    Together(Vec<ToControl>),
    /// A message was published here: other nodes are to hear of it.
    Publish {
        channel: Bytes,
        message: Bytes,
        /// `SPUBLISH` rather than `PUBLISH`.
        sharded: bool,
        /// What it takes of memory.
        counted: CountedBytes,
    },
    /// Directives that `CONFIG SET` changed, with their new values.
    Config(Vec<(&'static str, String)>),
    /// Where it stands how nodes that want to join may log in. Comes once, at the start.
    Logins(SharedLogins),
    /// This node follows a primary from now on, by the link of this number, or none.
    Follow(Option<u64>),
    /// `CONFIG RESETSTAT`: the bus's counters begin anew.
    ResetStats,
    /// In a cluster: the primary of this replica has sent a `CLUSTER` command. Behind the one that
    /// names its successor stand the host and the port of that primary.
    OfPrimary(Vec<Bytes>),
    /// In a cluster: this replica has loaded its primary's file. Exactly these slots are open
    /// there.
    OpenSlots {
        /// On their way out, and where to.
        migrating: Vec<(u16, NodeId)>,
        /// On their way in, and where from.
        importing: Vec<(u16, NodeId)>,
    },
    /// The process is about to end, and this node leads a durable shard, or did a moment ago.
    /// Another node is to lead it instead, and the others to hear of that. Then
    /// [`Executor::end_hand_over`] is to be called.
    HandOver,
    /// The process is to end: finish what must be finished, then send [`ToExecutor::Exit`].
    Shutdown,
}

/// Bytes of messages that wait to be sent to other nodes of the cluster: `mem_cluster_links`.
/// Clones count together.
#[derive(Debug, Clone, Default)]
pub struct LinkBytes(Arc<AtomicU64>);

impl LinkBytes {
    /// How many there are.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts so many more, until what this returns is dropped.
    #[must_use]
    pub fn count(&self, bytes: usize) -> CountedBytes {
        let (bytes, all) = (bytes as u64, self.clone());
        all.0.fetch_add(bytes, Ordering::Relaxed);
        CountedBytes { bytes, all }
    }
}

#[derive(Debug, Default)]
pub struct CountedBytes {
    bytes: u64,
    all: LinkBytes,
}

impl Drop for CountedBytes {
    fn drop(&mut self) {
        self.all.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The control thread's end of its queue.
#[derive(Debug)]
pub struct ControlInbox {
    rx: mpsc::Receiver<ToControl>,
    /// Nothing comes here. It is closed when the process is to end.
    running: mpsc::Receiver<Infallible>,
}

impl ControlInbox {
    /// The next message; `None` once the executor has ended.
    pub async fn recv(&mut self) -> Option<ToControl> {
        self.rx.recv().await
    }

    /// The next message, if one is there.
    ///
    /// # Errors
    /// There is none, or the executor has ended.
    pub fn try_recv(&mut self) -> Result<ToControl, mpsc::error::TryRecvError> {
        self.rx.try_recv()
    }

    /// The next message if there is room for it. `None` as soon as the process is to end, however
    /// many messages there are yet.
    pub async fn recv_until_end(&mut self, has_room: bool) -> Option<ToControl> {
        poll_fn(|cx| match self.running.poll_recv(cx) {
            Poll::Ready(_) => Poll::Ready(None),
            Poll::Pending if has_room => self.rx.poll_recv(cx),
            Poll::Pending => Poll::Pending,
        })
        .await
    }
}

/// A queue to the control thread.
pub fn control_queue() -> (ControlOut, ControlInbox) {
    let (tx, rx) = mpsc::channel(TO_CONTROL_MAX);
    let (runs, running) = mpsc::channel(1);
    (
        ControlOut {
            tx: Some(tx),
            runs: Some(runs),
            ..ControlOut::default()
        },
        ControlInbox { rx, running },
    )
}

/// Starts a control thread, with the configuration as it is then.
pub type StartControl = Box<dyn FnOnce(&Config, ControlInbox) -> io::Result<()> + Send>;

/// The executor's end of the queue to the control thread.
#[derive(Default)]
pub struct ControlOut {
    tx: Option<mpsc::Sender<ToControl>>,
    /// Dropped when the process is to end: see [`ControlInbox::recv_until_end`].
    runs: Option<mpsc::Sender<Infallible>>,
    waiting: VecDeque<ToControl>,
    /// There has been no room for some since [`ControlOut::retry`] succeeded last.
    is_full: bool,
    is_held: bool,
    gathered: Option<Vec<ToControl>>,
    /// How to start one where there is none yet.
    start: Option<StartControl>,
}

impl fmt::Debug for ControlOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ControlOut")
            .field("present", &self.is_present())
            .field("waiting", &self.waiting)
            .finish_non_exhaustive()
    }
}

impl ControlOut {
    /// Whether there is a control thread at all.
    pub fn is_present(&self) -> bool {
        self.tx.is_some()
    }

    /// No control thread yet; it is started when first needed.
    pub fn to_be_started(start: StartControl) -> ControlOut {
        ControlOut {
            start: Some(start),
            ..ControlOut::default()
        }
    }

    /// Starts the control thread if there is none. Whether there is one now.
    pub fn ensure(&mut self, config: &Config) -> bool {
        if let (None, Some(start)) = (&self.tx, self.start.take()) {
            let (out, inbox) = control_queue();
            match start(config, inbox) {
                Ok(()) => (self.tx, self.runs) = (out.tx, out.runs),
                Err(error) => tracing::warn!("The control thread does not start: {error}"),
            }
        }
        self.is_present()
    }

    /// Sends a message, or keeps it until there is room. Dropped only when there is no control thread.
    pub fn send(&mut self, message: ToControl) {
        let Some(tx) = &self.tx else { return };
        if let Some(gathered) = &mut self.gathered
            && matches!(message, ToControl::Command { .. })
        {
            return gathered.push(message);
        }
        if let ToControl::Shutdown = message {
            self.runs = None;
        }
        // Nobody who reads the other messages waits for the primary.
        let follows = |it: &ToControl| matches!(it, ToControl::Follow(_));
        let overtakes = self.is_held && follows(&message) && !self.waiting.iter().any(follows);
        if !overtakes && (self.is_held || !self.waiting.is_empty()) {
            self.waiting.push_back(message);
            return;
        }
        match tx.try_send(message) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(m)) => {
                self.waiting.push_back(m);
                self.is_full = true;
            }
            Err(mpsc::error::TrySendError::Closed(_)) => self.tx = None,
        }
    }

    /// Keeps all commands from now on.
    pub fn gather(&mut self) {
        self.gathered = Some(Vec::new());
    }

    /// Sends what [`ControlOut::gather`] has kept as one [`ToControl::Together`], if it is anything.
    pub fn send_gathered(&mut self) {
        let gathered = self.gathered.take().unwrap_or_default();
        if !gathered.is_empty() {
            self.send(ToControl::Together(gathered));
        }
    }

    /// Keeps all messages from now on, but for those about the connection to a primary: one that is
    /// given up is to be closed at once.
    pub fn hold(&mut self) {
        self.is_held = true;
    }

    /// Sends what [`ControlOut::hold`] has kept.
    pub fn release(&mut self) {
        self.is_held = false;
        self.is_full |= !self.send_waiting();
    }

    /// Tries again what had to wait. Returns whether nothing waits any more. If so, the caller has
    /// to let clients' commands go on.
    pub fn retry(&mut self) -> bool {
        self.is_full = !self.send_waiting();
        !self.is_full
    }

    fn send_waiting(&mut self) -> bool {
        while let Some(message) = self.waiting.pop_front() {
            let Some(tx) = &self.tx else {
                self.waiting.clear();
                return true;
            };
            match tx.try_send(message) {
                Ok(()) => {}
                Err(mpsc::error::TrySendError::Full(m)) => {
                    self.waiting.push_front(m);
                    return false;
                }
                Err(mpsc::error::TrySendError::Closed(_)) => self.tx = None,
            }
        }
        true
    }

    /// Whether messages have to wait: no more commands are to be executed until
    /// [`ControlOut::retry`] has succeeded.
    pub fn is_congested(&self) -> bool {
        self.is_full
    }
}
