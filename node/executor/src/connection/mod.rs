//! Per-client state: buffered input, pending output and session options.

mod activity;
pub(crate) mod argv;
pub(crate) mod auth;
pub(crate) mod batch;
pub(crate) mod deferred_transaction;
pub mod directory;
pub(crate) mod dirty;
pub(crate) mod flow;
pub(crate) mod forward_queue;
pub(crate) mod forwarded_client;
mod id;
mod identity;
pub(crate) mod input;
pub(crate) mod io_meter;
pub(crate) mod large_argument;
pub(crate) mod load;
mod memory;
pub(crate) mod options;
pub(crate) mod output;
mod parked;
pub(crate) mod pending_write;
pub(crate) mod query;
pub(crate) mod replies;
mod role;
mod script_reads;
pub(crate) mod side;
pub(crate) mod text;
pub(crate) mod tracking;
pub(crate) mod transaction;

pub use argv::OwnedArgv;
pub use holdfast_certificate_info::CertificateNames;
pub use id::ConnId;
pub use options::{DurabilityChoice, ReplyMode};
pub use parked::Parked;
pub(crate) use parked::Wait;
pub use transaction::{Multi, Watched};

use activity::Activity;
use auth::Auth;
use deferred_transaction::InTurn;
use holdfast_cluster_bus::Reach;
use holdfast_engine::{Type, Wakes};
use holdfast_resp::Proto;
use identity::Identity;
use input::Input;
use options::{Options, ScriptDebug};
use output::Output;
use role::Role;
use side::Side;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use transaction::Transaction;

/// Maximum number of held replies (replies waiting for a commit) per connection. At the limit, the
/// connection's commands are not executed.
pub const HELD_PER_CONNECTION_MAX: usize = 16 * 1024;

/// Maximum input read ahead while a connection is waiting.
pub const WAITING_QUERY_BYTES_MAX: usize = 1024 * 1024;

/// Information about a new connection, provided by the driver.
#[derive(Debug, Clone, Default)]
pub struct AcceptInfo {
    /// The peer address, or `None` for a Unix socket.
    pub peer: Option<SocketAddr>,
    /// The local address that the client connected to.
    pub local: Option<SocketAddr>,
    /// The file descriptor, for `CLIENT LIST`; -1 where there is none.
    pub fd: i32,
    /// The socket path, for a Unix socket connection.
    pub unix_path: Option<String>,
    pub tls: bool,
    /// Set when the TLS handshake completes with a client certificate.
    pub names: Option<Arc<OnceLock<CertificateNames>>>,
}

impl AcceptInfo {
    /// Formats the client's address for display.
    pub fn peer_name(&self) -> String {
        match (self.peer, &self.unix_path) {
            (Some(peer), _) => peer.to_string(),
            (None, Some(path)) => format!("{path}:0"),
            (None, None) => "?:0".into(),
        }
    }

    /// Returns whether the client connected over TLS and over IPv6. This decides which addresses
    /// and ports of cluster nodes are announced to it.
    pub fn reach(&self) -> Reach {
        Reach {
            tls: self.tls,
            ipv6: self.peer.is_some_and(|peer| peer.is_ipv6()),
        }
    }

    /// Whether the client is on this machine.
    pub fn is_local(&self) -> bool {
        self.peer.is_none_or(|p| p.ip().is_loopback())
    }
}

/// Whether and when the driver is to close the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Close {
    Open,
    /// Close after all replies have been written.
    AfterReplies,
    Now,
}

/// What a connection is waiting for before its next command can run.
#[derive(Debug)]
pub enum State {
    Ready,
    /// In a blocking command, waiting for a key to become ready or for the timeout.
    Blocked(Box<Blocked>),
    /// Waiting for the control thread's reply with this sequence number.
    Deferred(u64),
    /// The command cannot be executed yet.
    Parked(Parked),
    /// Waiting for the arguments of this large write to reach the shard's log.
    Logging(Box<pending_write::Held>),
    /// Waiting for the client's script to finish.
    Scripting,
    /// Waiting for a shutdown to complete. The shutdown is waiting for the replicas to catch up.
    ShuttingDown,
}

/// Which input of a client a replica has [confirmed](crate::forwarding::replica_reads) for reads.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReadWait {
    /// The round for which the parked command waits, or 0 if `received` is confirmed.
    pub round: u64,
    /// The number of bytes that the client had sent.
    pub received: u64,
    /// Whether the command's first confirmation became too old. The second does not, so that the
    /// slow commands of other clients cannot starve it.
    pub has_lapsed: bool,
}

/// State of a client in a blocking command.
#[derive(Debug)]
pub struct Blocked {
    /// The command, which is re-executed when a key becomes ready.
    pub argv: OwnedArgv,
    /// The command's keys, in argument order.
    pub keys: Vec<Box<[u8]>>,
    /// Position in the wait queue. Blocked clients are served in this order.
    pub place: u64,
    /// When the command arrived, on the monotonic clock.
    pub since_ms: u64,
    /// When the command times out, on the monotonic clock.
    pub deadline_ms: Option<u64>,
    /// The encoded reply to send on timeout. `WAIT` instead counts the replicas at that time.
    pub on_timeout: Vec<u8>,
    /// The required type of the keys, or `None` if the command does not wait for a key.
    pub wanted: Option<Type>,
    /// The key events that cause the command to be re-executed.
    pub wakes: Wakes,
    /// Execution time so far, in nanoseconds.
    pub took_ns: u64,
    /// Size of the request on the wire.
    pub request_bytes: usize,
    /// The reply is suppressed (`CLIENT REPLY`).
    pub is_silent: bool,
}

#[derive(Debug, Default)]
pub struct Subscriptions {
    /// Channels from `SUBSCRIBE`.
    pub channels: BTreeSet<Box<[u8]>>,
    /// Patterns from `PSUBSCRIBE`.
    pub patterns: BTreeSet<Box<[u8]>>,
    /// Shard channels from `SSUBSCRIBE`.
    pub shard_channels: BTreeSet<Box<[u8]>>,
    /// The memory of all of them, if no other client shares any.
    pub bytes: usize,
}

impl Subscriptions {
    /// Returns the count that `SUBSCRIBE` and `PSUBSCRIBE` report, which excludes shard channels.
    pub fn count(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    /// Returns whether there are no subscriptions of any kind.
    pub fn is_empty(&self) -> bool {
        self.count() == 0 && self.shard_channels.is_empty()
    }
}

/// One client. Related fields are grouped into parts that keep their own invariants. The parts are
/// separate fields so that a command can borrow several of them at once.
#[derive(Debug)]
pub struct Connection {
    /// This connection's handle within the process.
    pub conn: ConnId,
    /// The `CLIENT ID`, which is never reused.
    pub id: u64,
    /// Addresses and transport details.
    pub info: AcceptInfo,
    /// Received bytes that have not been executed.
    pub input: Input,
    /// Pending output.
    pub out: Output,
    /// What the connection is waiting for, if anything.
    pub state: State,
    /// Original arrival time of a command that is being re-executed after a wait, on the monotonic
    /// clock.
    pub(crate) waits_since_ms: Option<u64>,
    pub(crate) read_wait: ReadWait,
    /// The current transaction, if the control thread executes its commands.
    pub(crate) in_turn: Option<Box<InTurn>>,
    /// Whether and when to close the connection.
    pub close: Close,
    pub proto: Proto,
    pub db: u16,
    pub auth: Auth,
    /// Set by `CLIENT REPLY`.
    pub reply: ReplyMode,
    pub options: Options,
    pub(crate) role: Role,
    /// Forwarding state, if this client's commands are forwarded to or from another node.
    pub(crate) forwarding: Option<Box<Side>>,
    pub(crate) script_debug: ScriptDebug,
    pub transaction: Transaction,
    /// The `CLIENT TRACKING` options, if tracking is on.
    pub tracking: Option<Box<tracking::ClientTracking>>,
    /// Pub/sub subscriptions, if any.
    pub subs: Option<Box<Subscriptions>>,
    pub(crate) identity: Identity,
    pub activity: Activity,
    /// Position in the write stream after the client's last write. `WAIT` waits for replicas to
    /// reach it.
    pub last_write: crate::journal::JournalPos,
    /// Memory usage last recorded for `maxmemory-clients`.
    pub(crate) noted_bytes: usize,
    pub(crate) load: load::Load,
    /// The connection is already in the list of connections that must be flushed or closed at the
    /// end of this event loop iteration.
    pub(crate) dirty: bool,
    /// The connection is already in the executor's list of connections whose replies are waiting
    /// for a commit.
    pub(crate) holding: bool,
}

impl Connection {
    /// Returns the protocol to use for the reply to a data command.
    #[inline]
    pub(crate) fn proto_for(&self, spec: &holdfast_engine::CommandSpec) -> Proto {
        match self.options.wants_flat_search() && spec.module_category == Some("search") {
            true => Proto::Resp2,
            false => self.proto,
        }
    }

    pub(crate) fn new(conn: ConnId, id: u64, info: AcceptInfo, unix_ms: u64, mono_ms: u64) -> Self {
        Connection {
            conn,
            id,
            info,
            input: Input::default(),
            out: Output::default(),
            state: State::Ready,
            waits_since_ms: None,
            read_wait: ReadWait::default(),
            in_turn: None,
            close: Close::Open,
            proto: Proto::Resp2,
            db: 0,
            auth: Auth::default(),
            reply: ReplyMode::On,
            options: Options::default(),
            role: Role::default(),
            forwarding: None,
            script_debug: ScriptDebug::default(),
            transaction: Transaction::default(),
            tracking: None,
            subs: None,
            identity: Identity::new(unix_ms),
            activity: Activity::new(mono_ms),
            last_write: Default::default(),
            noted_bytes: 0,
            load: load::Load::default(),
            dirty: false,
            holding: false,
        }
    }

    /// Creates the entry that represents a link to another server in client listings.
    pub(crate) fn link(id: u64, peer: Option<SocketAddr>, unix_ms: u64, mono_ms: u64) -> Self {
        let info = AcceptInfo {
            peer,
            fd: -1,
            ..AcceptInfo::default()
        };
        Connection::new(ConnId::LINK, id, info, unix_ms, mono_ms)
    }

    /// Returns the database in which the next command will execute, taking a queued `SELECT` into
    /// account.
    pub fn next_db(&self) -> u16 {
        self.transaction.multi().map_or(self.db, |multi| multi.db)
    }

    /// Returns whether the next command may be executed.
    #[inline]
    pub fn is_ready(&self) -> bool {
        matches!(self.state, State::Ready) && self.close == Close::Open && !self.is_full()
    }

    /// Returns whether too many of this connection's replies are pending: waiting for a commit, or
    /// in transit between nodes. No further commands are executed for it until some of them are
    /// sent.
    pub fn is_full(&self) -> bool {
        let forwarding = self.forwarding.as_deref();
        self.out.holds_too_much() || forwarding.is_some_and(|side| side.is_full(&self.out))
    }

    /// Returns the total argument size of the waiting command, if any.
    pub(crate) fn argv_bytes(&self) -> usize {
        let argv = match &self.state {
            State::Blocked(blocked) => &blocked.argv,
            State::Parked(parked) => &parked.argv,
            State::Logging(held) => return held.bytes(),
            State::Ready | State::Deferred(_) | State::Scripting | State::ShuttingDown => return 0,
        };
        argv.iter().map(|arg| arg.len()).sum()
    }

    /// Returns whether an I/O thread may read this connection's input. Eviction must know the size
    /// of a slot import's buffers at all times, so the executor reads such a link itself.
    pub fn may_use_io_thread(&self) -> bool {
        !self.role.is_import_link()
    }

    /// Schedules the connection to be closed no later than `when`.
    pub fn close_when(&mut self, when: Close) {
        self.close = self.close.max(when);
    }

    /// Returns whether the client has subscriptions, which selects its output buffer limits.
    pub fn is_subscriber(&self) -> bool {
        self.subs.as_ref().is_some_and(|s| !s.is_empty())
    }
}

/// All connections of the process, in a slab with reused indices. Looking up the [`ConnId`] of a
/// closed connection returns `None`.
#[derive(Debug, Default)]
pub struct Connections {
    /// The pseudo-connection for [`ConnId::SCRIPT`], which is excluded from counts and iteration.
    script: Option<Box<Connection>>,
    /// The client that called the running script.
    pub(crate) script_caller: Option<ConnId>,
    slots: Vec<Slot>,
    free: Vec<u32>,
    len: usize,
}

#[derive(Debug, Default)]
struct Slot {
    serial: u32,
    conn: Option<Box<Connection>>,
}

impl Connections {
    /// Allocates an ID and inserts the connection that `make` builds for it.
    pub fn insert(&mut self, make: impl FnOnce(ConnId) -> Connection) -> ConnId {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            (self.slots.len() - 1) as u32
        });
        let slot = &mut self.slots[index as usize];
        let id = ConnId {
            index,
            serial: slot.serial,
        };
        slot.conn = Some(Box::new(make(id)));
        self.len += 1;
        id
    }

    pub fn remove(&mut self, id: ConnId) -> Option<Box<Connection>> {
        let slot = self.slots.get_mut(id.index as usize);
        let slot = slot.filter(|s| s.serial == id.serial)?;
        let conn = slot.conn.take()?;
        slot.serial = slot.serial.wrapping_add(1);
        self.free.push(id.index);
        self.len -= 1;
        Some(conn)
    }

    /// Returns the pseudo-connection on which scripts execute commands, creating it on first use.
    pub(crate) fn script(&mut self) -> &mut Connection {
        self.script.get_or_insert_with(|| {
            let mut c = Connection::new(ConnId::SCRIPT, 0, AcceptInfo::default(), 0, 0);
            c.auth.reset(true);
            // Mark it as already dirty, so that it is never queued for the driver.
            c.dirty = true;
            c.load.has_changed = true;
            Box::new(c)
        })
    }

    /// Returns the connection, or `None` if it has been removed.
    #[inline]
    pub fn get(&self, id: ConnId) -> Option<&Connection> {
        match self.slots.get(id.index as usize) {
            Some(slot) if slot.serial == id.serial => slot.conn.as_deref(),
            None if id == ConnId::SCRIPT => self.script.as_deref(),
            _ => None,
        }
    }

    /// Returns the connection mutably, or `None` if it has been removed.
    #[inline]
    pub fn get_mut(&mut self, id: ConnId) -> Option<&mut Connection> {
        match self.slots.get_mut(id.index as usize) {
            Some(slot) if slot.serial == id.serial => slot.conn.as_deref_mut(),
            None if id == ConnId::SCRIPT => self.script.as_deref_mut(),
            _ => None,
        }
    }

    /// Returns the connections in the `count` slots starting at `from`, and the index to resume at,
    /// which wraps to 0 at the end.
    pub(crate) fn some_mut(
        &mut self,
        from: usize,
        count: usize,
    ) -> (impl Iterator<Item = &mut Connection>, usize) {
        let from = from.min(self.slots.len());
        let end = (from + count).min(self.slots.len());
        let next = if end == self.slots.len() { 0 } else { end };
        let some = self.slots[from..end].iter_mut();
        (some.filter_map(|s| s.conn.as_deref_mut()), next)
    }

    /// Returns the number of connections.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether there are no connections.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Iterates over all connections in index order.
    pub fn iter(&self) -> impl Iterator<Item = &Connection> {
        self.slots.iter().filter_map(|s| s.conn.as_deref())
    }

    /// Iterates mutably over all connections in index order.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Connection> {
        self.slots.iter_mut().filter_map(|s| s.conn.as_deref_mut())
    }
}

/// Panics if the connection does not exist. Connections are only removed between commands, so a
/// command can always index its own.
impl std::ops::Index<ConnId> for Connections {
    type Output = Connection;

    #[inline]
    fn index(&self, id: ConnId) -> &Connection {
        match self.get(id) {
            Some(c) => c,
            None => panic!("connection {id:?} was removed while in use"),
        }
    }
}

impl std::ops::IndexMut<ConnId> for Connections {
    #[inline]
    fn index_mut(&mut self, id: ConnId) -> &mut Connection {
        match self.get_mut(id) {
            Some(c) => c,
            None => panic!("connection {id:?} was removed while in use"),
        }
    }
}
