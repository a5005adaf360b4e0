//! Messages from the executor to the control thread, and the bounded queue that carries them.
//!
//! The executor never blocks. When the queue is full, it buffers messages locally and stops
//! accepting client commands until they have been sent ([`ControlOut::is_congested`]).

use super::logins::SharedLogins;
use super::pending_changes::{Pending, PendingChanges};
use crate::account::Charge;
use crate::connection::ConnId;
use crate::core::reader_memory::Pools;
use bytes::Bytes;
use holdfast_cluster_bus::Reach;
use holdfast_config::Config;
use holdfast_feed::Read;
use holdfast_ids::NodeId;
use holdfast_planner::NodeReport;
use holdfast_raft_log::Transport;
use holdfast_resp::Proto;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::{fmt, io};
use tokio::sync::{mpsc, oneshot};

/// Capacity of the queue to the control thread.
pub const TO_CONTROL_MAX: usize = 4096;

/// Identifies a client command that is waiting for the control thread's reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeferredToken {
    pub conn: ConnId,
    /// Sequence number of the deferred command.
    pub seq: u64,
}

/// Client context for a command that is deferred to the control thread.
#[derive(Debug, Clone)]
pub struct ClientInfo {
    /// The client's `CLIENT ID`.
    pub id: u64,
    pub proto: Proto,
    pub db: u16,
    /// The peer address, for a network connection.
    pub peer: Option<SocketAddr>,
    /// Number of keys, across all databases, in the slot named by `CLUSTER SETSLOT`. 0 for other
    /// commands.
    pub keys_in_slot: u64,
    /// The local address that the client connected to. Redirections use it if the node does not
    /// know its own address.
    pub local: Option<SocketAddr>,
    /// Selects which node addresses and ports are announced to the client.
    pub reach: Reach,
}

/// The recipient of this node's report.
#[derive(Debug)]
pub enum ReportTo {
    /// With the digest of the list of nodes that the client already has, and the changes that were
    /// pending when it asked.
    Client(DeferredToken, Option<Vec<u8>>, Pending),
    Thread(oneshot::Sender<OwnReport>),
}

/// This node's report, for a thread that also wants those of the other nodes.
pub struct OwnReport {
    pub report: NodeReport,
    pub auth: PeerLogin,
}

/// Connects to a client address through the cluster port. Resolves to `None` if the node must be
/// reached on the client port itself.
pub type OpenTunnel = dyn Fn(&str, u16) -> Tunneling + Send + Sync;
pub type Tunneling = Pin<Box<dyn Future<Output = Result<Option<Transport>, String>> + Send>>;

/// How to log in to other nodes.
#[derive(Clone, Default)]
pub struct PeerLogin {
    /// The encoded `AUTH` command, which is empty if they need none.
    pub command: Vec<u8>,
    pub tunnel: Option<Arc<OpenTunnel>>,
}

impl fmt::Debug for OwnReport {
    /// Omits the password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OwnReport").finish_non_exhaustive()
    }
}

/// A message to the control thread.
#[derive(Debug)]
pub enum ToControl {
    /// A command that needs the bus, the log or a migration. Answered with [`ToExecutor::Reply`].
    Command {
        /// Must be returned with the reply.
        token: DeferredToken,
        /// The arguments, starting with the command name.
        argv: Vec<Bytes>,
        client: ClientInfo,
    },
    /// The commands of one transaction. They are executed back to back, so other nodes see only the
    /// final result.
    Together(Vec<ToControl>),
    /// A message published on this node, to be broadcast to the other nodes.
    Publish {
        channel: Bytes,
        message: Bytes,
        /// `SPUBLISH` rather than `PUBLISH`.
        sharded: bool,
        /// Nodes that have received the message over a peer link.
        except: Vec<NodeId>,
        /// Accounts for the message's memory until it is dropped.
        counted: Charge,
    },
    /// Directives that `CONFIG SET` changed, with their new values.
    Config(Vec<(&'static str, String)>),
    /// The shared credentials with which joining nodes may authenticate. Sent once, at startup.
    Logins(SharedLogins),
    /// This node has started to replicate a primary with the Valkey protocol. The number identifies
    /// the new link. `None` means that it has stopped replicating.
    Follow(Option<u64>),
    /// Asks for this node's report (`HOLDFAST REPORT`).
    Report(ReportTo),
    /// `HOLDFAST LOG`, and whether the shard is a standby's mirror. Answered with
    /// [`ToExecutor::Reply`] or `DeliverLogData`.
    Log(DeferredToken, Box<holdfast_feed::Request>, Pools, bool),
    ReadLog(Box<LogRead>),
    /// `HOLDFAST STANDBY PROBE`, with the address and whether it uses TLS. Answered with
    /// [`ToExecutor::Reply`].
    Standby(DeferredToken, (String, bool)),
    /// Resets the cluster bus counters (`CONFIG RESETSTAT`).
    ResetStats,
    /// A `CLUSTER` command that this replica received in its primary's replication stream. If the
    /// command names the node that takes over from the primary, the old primary's host and port are
    /// appended as extra arguments.
    OfPrimary(Vec<Bytes>),
    /// The complete set of open (migrating or importing) slots of this cluster replica's primary,
    /// sent after loading the primary's RDB file.
    OpenSlots {
        /// Migrating slots and their target nodes.
        migrating: Vec<(u16, NodeId)>,
        /// Importing slots and their source nodes.
        importing: Vec<(u16, NodeId)>,
    },
    /// The process is shutting down, and this node leads a durable shard or did so until a moment
    /// ago. The control thread must transfer leadership, announce it to the other nodes, and then
    /// call `shutdown::end_hand_over`.
    HandOver,
    /// The process is shutting down. The control thread must finish its essential work and then
    /// send [`ToExecutor::Exit`].
    Shutdown,
}

/// The receiving end of the queue to the control thread.
#[derive(Debug)]
pub struct ControlInbox {
    rx: mpsc::Receiver<ToControl>,
    /// Carries no messages. It is closed to signal shutdown.
    running: mpsc::Receiver<Infallible>,
}

impl ControlInbox {
    /// Receives the next message. Returns `None` once the executor has exited.
    pub async fn recv(&mut self) -> Option<ToControl> {
        self.rx.recv().await
    }

    /// Receives the next message without waiting.
    ///
    /// # Errors
    /// Fails if the queue is empty or the executor has exited.
    pub fn try_recv(&mut self) -> Result<ToControl, mpsc::error::TryRecvError> {
        self.rx.try_recv()
    }

    /// Receives the next message, but only if `has_room` is set. Returns `None` as soon as shutdown
    /// starts, even if messages remain queued.
    pub async fn recv_until_end(&mut self, has_room: bool) -> Option<ToControl> {
        poll_fn(|cx| match self.running.poll_recv(cx) {
            Poll::Ready(_) => Poll::Ready(None),
            Poll::Pending if has_room => self.rx.poll_recv(cx),
            Poll::Pending => Poll::Pending,
        })
        .await
    }
}

/// Creates the queue to the control thread.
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

/// Callback that starts the control thread with the configuration current at that time.
pub type StartControl = Box<dyn FnOnce(&Config, ControlInbox) -> io::Result<()> + Send>;

/// The executor's end of the queue to the control thread.
#[derive(Default)]
pub struct ControlOut {
    tx: Option<mpsc::Sender<ToControl>>,
    /// Dropped to signal shutdown. See [`ControlInbox::recv_until_end`].
    runs: Option<mpsc::Sender<Infallible>>,
    waiting: VecDeque<ToControl>,
    /// The queue has been found full since [`ControlOut::retry`] last succeeded.
    is_full: bool,
    is_held: bool,
    gathered: Option<Vec<ToControl>>,
    /// Starts the control thread on demand, if it is not running yet.
    start: Option<StartControl>,
    pub(crate) pending_changes: PendingChanges,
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
    /// Returns whether a control thread is running.
    pub fn is_present(&self) -> bool {
        self.tx.is_some()
    }

    /// Creates a sender whose control thread is started on first use.
    pub fn to_be_started(start: StartControl) -> ControlOut {
        ControlOut {
            start: Some(start),
            ..ControlOut::default()
        }
    }

    /// Starts the control thread if necessary. Returns whether it is running.
    pub fn ensure(&mut self, config: &Config) -> bool {
        if let (None, Some(start)) = (&self.tx, self.start.take()) {
            let (out, inbox) = control_queue();
            match start(config, inbox) {
                Ok(()) => (self.tx, self.runs) = (out.tx, out.runs),
                Err(error) => tracing::warn!("The control thread failed to start: {error}"),
            }
        }
        self.is_present()
    }

    /// Sends a message, or buffers it until the queue has capacity. Messages are only dropped if
    /// there is no control thread.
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
        // `Follow` may overtake the messages held back by `hold`, because their handling does not
        // depend on which primary this node follows.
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

    /// Starts collecting commands instead of sending them.
    pub fn gather(&mut self) {
        self.gathered = Some(Vec::new());
    }

    /// Sends the commands collected since [`ControlOut::gather`], if any, as one
    /// [`ToControl::Together`].
    pub fn send_gathered(&mut self) {
        let gathered = self.gathered.take().unwrap_or_default();
        if !gathered.is_empty() {
            self.send(ToControl::Together(gathered));
        }
    }

    /// Starts holding back messages until [`ControlOut::release`]. `Follow` is still sent, because
    /// an abandoned link to a primary must be closed immediately.
    pub fn hold(&mut self) {
        self.is_held = true;
    }

    /// Sends the messages held back since [`ControlOut::hold`].
    pub fn release(&mut self) {
        self.is_held = false;
        self.is_full |= !self.send_waiting();
    }

    /// Retries the buffered messages. Returns `true` if none remain, in which case the caller must
    /// resume client commands.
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

    /// Returns whether the queue is full. If so, no commands may be executed until
    /// [`ControlOut::retry`] succeeds.
    pub fn is_congested(&self) -> bool {
        self.is_full
    }
}

/// A read for a client of the change stream.
#[derive(Debug)]
pub struct LogRead {
    pub token: DeferredToken,
    pub read: Read,
    /// Whether the client receives the result. If not, the read only makes the log keep entries.
    pub delivers: bool,
    pub pools: Pools,
    /// Resolves when the `ReadGuard` is dropped.
    pub cancelled: oneshot::Receiver<Infallible>,
}
