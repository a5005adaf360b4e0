//! One client's state: what it has sent, what it is to be sent, and what it has chosen.

pub(crate) mod activity;
pub(crate) mod auth;
pub(crate) mod batch;
pub(crate) mod choices;
pub(crate) mod dirty;
pub(crate) mod flow;
pub(crate) mod guest;
pub(crate) mod held;
pub(crate) mod id;
pub(crate) mod identity;
pub(crate) mod in_turn;
pub(crate) mod input;
pub(crate) mod large_argument;
pub(crate) mod memory;
pub(crate) mod options;
pub(crate) mod output;
pub(crate) mod passed;
pub(crate) mod passing;
pub(crate) mod query;
pub(crate) mod replies;
pub(crate) mod role;
pub(crate) mod side;
pub(crate) mod text;
pub(crate) mod tracking;
pub(crate) mod transaction;

pub use choices::{DurabilityChoice, OwnedArgv, ReplyMode};
pub use id::ConnId;
pub use transaction::{Multi, Watched};

use activity::Activity;
use auth::Auth;
use holdfast_cluster_bus::Reach;
use holdfast_engine::{Type, Wakes};
use holdfast_resp::Proto;
use identity::Identity;
use in_turn::InTurn;
use input::Input;
use options::{Options, ScriptDebug};
use output::Output;
use role::Role;
use side::Side;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use transaction::Transaction;

/// Held replies of one connection beyond which its commands wait.
pub const HELD_PER_CONNECTION_MAX: usize = 16 * 1024;

/// While a connection waits, so many bytes of its further commands are read ahead at most.
pub const WAITING_QUERY_BYTES_MAX: usize = 1024 * 1024;

/// Whom a client's certificate names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateNames {
    /// The subject's common name.
    pub common: Option<Vec<u8>>,
    /// The addresses (URI) among its other names.
    pub uris: Vec<Vec<u8>>,
}

/// What a driver knows of a new connection.
#[derive(Debug, Clone, Default)]
pub struct AcceptInfo {
    /// Where it comes from; `None` for a Unix socket.
    pub peer: Option<SocketAddr>,
    /// The address that it connected to.
    pub local: Option<SocketAddr>,
    /// The file descriptor, for `CLIENT LIST`; -1 where there is none.
    pub fd: i32,
    /// The Unix socket's path, if it is one.
    pub unix_path: Option<String>,
    pub tls: bool,
    /// Filled in when the handshake of TLS has ended with a certificate of the client.
    pub names: Option<Arc<OnceLock<CertificateNames>>>,
}

impl AcceptInfo {
    /// The client's address as it is shown.
    pub fn peer_name(&self) -> String {
        match (self.peer, &self.unix_path) {
            (Some(peer), _) => peer.to_string(),
            (None, Some(path)) => format!("{path}:0"),
            (None, None) => "?:0".into(),
        }
    }

    /// Which addresses and ports of nodes the client is told.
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
    /// When all its replies are written.
    AfterReplies,
    Now,
}

/// What the next command of the connection waits for.
#[derive(Debug)]
pub enum State {
    Ready,
    /// One of the keys to get something, or the deadline.
    Blocked(Box<Blocked>),
    /// The control thread's answer with this number.
    Deferred(u64),
    /// The slot of this command to be served again, here or elsewhere.
    Parked(OwnedArgv),
    /// The words of this command to be in the shard's log: it is a large write.
    Logging(Box<crate::connection::held::Held>),
    /// The end of the script that it has sent.
    Scripting,
    /// The end of the process, which waits for replicas.
    Ending,
}

/// A client in a blocking command.
#[derive(Debug)]
pub struct Blocked {
    /// The command, executed anew when a key becomes ready.
    pub argv: OwnedArgv,
    /// Its keys, in its order.
    pub keys: Vec<Box<[u8]>>,
    /// Its place among those that wait: they are served in this order.
    pub place: u64,
    /// When it came, by the monotonic clock.
    pub since_ms: u64,
    /// When it is answered with nothing, by the same clock.
    pub deadline_ms: Option<u64>,
    /// The answer at the deadline, encoded. For `WAIT` copies are counted then.
    pub on_timeout: Vec<u8>,
    /// The type that its keys are to have; `None` for a command that waits for no key.
    pub wanted: Option<Type>,
    /// What of its keys it is executed anew for.
    pub wakes: Wakes,
    /// How long it has been executed so far, in nanoseconds.
    pub took_ns: u64,
    /// Bytes in which it came.
    pub request_bytes: usize,
    /// Its reply is not wanted (`CLIENT REPLY`).
    pub is_silent: bool,
}

#[derive(Debug, Default)]
pub struct Subscriptions {
    /// `SUBSCRIBE`
    pub channels: BTreeSet<Box<[u8]>>,
    /// `PSUBSCRIBE`
    pub patterns: BTreeSet<Box<[u8]>>,
    /// `SSUBSCRIBE`
    pub shard_channels: BTreeSet<Box<[u8]>>,
}

impl Subscriptions {
    /// What `SUBSCRIBE` and its kind count.
    pub fn count(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    /// Whether there are none at all.
    pub fn is_empty(&self) -> bool {
        self.count() == 0 && self.shard_channels.is_empty()
    }
}

/// One client. Related fields are grouped into parts that keep their own invariants. The parts are
/// separate fields so that a command can borrow several of them at once.
#[derive(Debug)]
pub struct Connection {
    /// Which connection of the process.
    pub conn: ConnId,
    /// `CLIENT ID`: never reused.
    pub id: u64,
    /// Where it comes from.
    pub info: AcceptInfo,
    /// Received bytes that have not been executed.
    pub input: Input,
    /// Bytes to be sent.
    pub out: Output,
    /// What it waits for.
    pub state: State,
    /// When the command came that is executed anew, if it had to wait, by the monotonic clock.
    pub(crate) waits_since_ms: Option<u64>,
    /// It waits since it writes and the quorum is behind.
    pub(crate) held_back: bool,
    /// A transaction whose commands the control thread answers.
    pub(crate) in_turn: Option<Box<InTurn>>,
    /// Whether it is to be closed.
    pub close: Close,
    pub proto: Proto,
    pub db: u16,
    pub auth: Auth,
    /// `CLIENT REPLY`
    pub reply: ReplyMode,
    pub options: Options,
    pub(crate) role: Role,
    /// What it has to do with other nodes, which execute commands for it or send them.
    pub(crate) passing: Option<Box<Side>>,
    pub(crate) script_debug: ScriptDebug,
    pub transaction: Transaction,
    /// `CLIENT TRACKING`, if it is on.
    pub tracking: Option<Box<crate::connection::tracking::ClientTracking>>,
    /// Subscriptions, if it has any.
    pub subs: Option<Box<Subscriptions>>,
    pub(crate) identity: Identity,
    pub activity: Activity,
    /// Position behind its last write, for `WAIT`.
    pub last_write: crate::journal::JournalPos,
    /// What it took of memory when it was last looked at, as far as it counts for `maxmemory-clients`.
    pub(crate) noted_bytes: usize,
    /// The driver has been told to look at it this turn.
    pub(crate) dirty: bool,
    /// It is in the executor's list of those with held replies.
    pub(crate) holding: bool,
}

impl Connection {
    /// The protocol of its reply to a data command.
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
            held_back: false,
            in_turn: None,
            close: Close::Open,
            proto: Proto::Resp2,
            db: 0,
            auth: Auth::default(),
            reply: ReplyMode::On,
            options: Options::default(),
            role: Role::default(),
            passing: None,
            script_debug: ScriptDebug::default(),
            transaction: Transaction::default(),
            tracking: None,
            subs: None,
            identity: Identity::new(unix_ms),
            activity: Activity::new(mono_ms),
            last_write: Default::default(),
            noted_bytes: 0,
            dirty: false,
            holding: false,
        }
    }

    /// A link of this node to another server, as it is shown among the clients.
    pub(crate) fn link(id: u64, peer: Option<SocketAddr>, unix_ms: u64, mono_ms: u64) -> Self {
        let info = AcceptInfo {
            peer,
            fd: -1,
            ..AcceptInfo::default()
        };
        Connection::new(ConnId::LINK, id, info, unix_ms, mono_ms)
    }

    /// The database that its next command will find selected when it is executed.
    pub fn next_db(&self) -> u16 {
        self.transaction.multi().map_or(self.db, |multi| multi.db)
    }

    /// Whether its next command may be executed.
    #[inline]
    pub fn is_ready(&self) -> bool {
        matches!(self.state, State::Ready) && self.close == Close::Open && !self.is_full()
    }

    /// Bytes of the arguments of a command that waits.
    pub(crate) fn argv_bytes(&self) -> usize {
        let argv = match &self.state {
            State::Blocked(blocked) => &blocked.argv,
            State::Parked(argv) => argv,
            State::Logging(held) => return held.bytes(),
            State::Ready | State::Deferred(_) | State::Scripting | State::Ending => return 0,
        };
        argv.iter().map(|arg| arg.len()).sum()
    }

    /// Asks for the connection to be closed, no later than `when` says.
    pub fn close_when(&mut self, when: Close) {
        self.close = self.close.max(when);
    }

    /// Whether it has subscriptions that count for its buffer limits.
    pub fn is_subscriber(&self) -> bool {
        self.subs.as_ref().is_some_and(|s| !s.is_empty())
    }
}

/// The connections of the process. Indices are small and reused; a [`ConnId`] of a closed one finds nothing.
#[derive(Debug, Default)]
pub struct Connections {
    /// That of [`ConnId::SCRIPT`], which is none of them.
    script: Option<Box<Connection>>,
    /// Who has asked for the script that executes commands.
    pub(crate) script_caller: Option<ConnId>,
    slots: Vec<Slot>,
    free: Vec<u32>,
    len: usize,
}

#[derive(Debug)]
struct Slot {
    serial: u32,
    conn: Option<Box<Connection>>,
}

impl Connections {
    /// Adds what `make` makes of the id.
    pub fn insert(&mut self, make: impl FnOnce(ConnId) -> Connection) -> ConnId {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot {
                serial: 0,
                conn: None,
            });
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
        let slot = self
            .slots
            .get_mut(id.index as usize)
            .filter(|s| s.serial == id.serial)?;
        let conn = slot.conn.take()?;
        slot.serial = slot.serial.wrapping_add(1);
        self.free.push(id.index);
        self.len -= 1;
        Some(conn)
    }

    /// What scripts execute commands with.
    pub(crate) fn script(&mut self) -> &mut Connection {
        self.script.get_or_insert_with(|| {
            let mut c = Connection::new(ConnId::SCRIPT, 0, AcceptInfo::default(), 0, 0);
            c.auth.reset(true);
            // No driver is to look at it.
            c.dirty = true;
            Box::new(c)
        })
    }

    /// A connection, if it is still there.
    #[inline]
    pub fn get(&self, id: ConnId) -> Option<&Connection> {
        if id == ConnId::SCRIPT {
            return self.script.as_deref();
        }
        self.slots
            .get(id.index as usize)
            .filter(|s| s.serial == id.serial)?
            .conn
            .as_deref()
    }

    /// A connection, if it is still there.
    #[inline]
    pub fn get_mut(&mut self, id: ConnId) -> Option<&mut Connection> {
        if id == ConnId::SCRIPT {
            return self.script.as_deref_mut();
        }
        self.slots
            .get_mut(id.index as usize)
            .filter(|s| s.serial == id.serial)?
            .conn
            .as_deref_mut()
    }

    /// Those with some indices from this one on, and the index at which to go on: 0 behind the last.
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

    /// How many there are.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// All of them, in order of index.
    pub fn iter(&self) -> impl Iterator<Item = &Connection> {
        self.slots.iter().filter_map(|s| s.conn.as_deref())
    }

    /// All of them, in order of index.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Connection> {
        self.slots.iter_mut().filter_map(|s| s.conn.as_deref_mut())
    }
}

/// A connection that is known to be there: it is removed only between commands.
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

impl Connection {
    /// Whether so many replies are held, or awaited, that no more commands are executed for it until some have left.
    pub fn is_full(&self) -> bool {
        let passing = self.passing.as_deref();
        self.out.held_len() >= HELD_PER_CONNECTION_MAX
            || passing.is_some_and(|side| side.is_full(&self.out))
    }
}
