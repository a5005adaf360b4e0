//! State of a forwarded client (`ForwardedClient`): a local connection that represents a client of
//! another node, which forwards its commands here.

use super::Multi;
use super::forward_queue::state::Prelude;
use super::id::ConnId;
use super::script_reads::ScriptReads;
use crate::journal::JournalPos;
use holdfast_ids::{NodeId, ShardId};
use holdfast_shard::receipts::{Run, SessionId};
use std::collections::VecDeque;

/// Identifies an inter-node link on this node. Numbers are never reused within a variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LinkId {
    /// An outbound link, requested and numbered by the executor.
    Dialled(u64),
    /// An inbound link. The acceptor assigns the numbers, starting at 1.
    Accepted(u64),
}

/// Identifies one forwarding session between a client of another node and a primary. Each new
/// session gets a new number, so that messages from an old session are not attributed to a later
/// one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Session(pub u64);

/// Reports how far a forwarded client's commands got. The node that executes them sends this to the
/// forwarding node when it ends the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct End {
    /// Number of commands that started executing.
    pub begun: u64,
    /// The first command that did not start was rejected by the executing node.
    pub is_refused: bool,
    /// All of the client's writes are committed.
    ///
    /// This is not transmitted if `is_refused` is set. Both flags are encoded in one number, and
    /// older versions would not understand a value that combines them.
    pub is_committed: bool,
    /// Set if the command was rejected because its keys have already moved during a slot migration.
    /// Names the node that now has them, like an `ASK` redirection.
    pub asked: Option<NodeId>,
}

/// Maximum reply bytes that may be sent for one forwarded client before the forwarding node
/// acknowledges them. Clients share the link, so this bounds how long one of them can delay the
/// others.
///
/// The same limit applies to the client's pending output on the primary: when it is reached, the
/// primary stops executing that client's commands.
pub(crate) const WINDOW_BYTES: usize = 1 << 20;

/// Identifies a client of a proxy on the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The proxy's random ID.
    pub proxy: u64,
    pub client: ConnId,
}

/// A prelude whose command has not started.
#[derive(Debug)]
pub(crate) struct PendingPrelude {
    /// The command's number in the session.
    pub(crate) number: u64,
    pub(crate) prelude: Prelude,
    /// The transaction, if the command is its `EXEC`.
    pub(crate) multi: Option<Box<Multi>>,
}

#[derive(Debug)]
pub(crate) struct ForwardedClient {
    pub(crate) link: LinkId,
    pub(crate) session: Session,
    /// Number of commands started, including the current one.
    pub(crate) begun: u64,
    pub(crate) preludes: VecDeque<PendingPrelude>,
    /// The memory of `preludes`, with their transactions.
    pub(crate) prelude_bytes: usize,
    /// Set once this node has ended the session.
    pub(crate) end: Option<End>,
    /// Reply bytes in flight to the client.
    pub(crate) unread: usize,
    /// How long the first command already waited on another primary.
    pub(crate) waited_ms: u64,
    /// The client's ACL user does not exist on this node.
    pub(crate) has_unknown_user: bool,
    /// The name of the client's user, and whether it needs no password on the originating node.
    pub(crate) user: (Box<[u8]>, bool),
    /// Set if this session executes one shard's part of a command that is sent to all shards.
    pub(crate) part: Option<Asked>,
    /// The value of `begun` for the last `XREAD` that blocked at the end of a stream. Unlike other
    /// blocked commands, it counts as started.
    pub(crate) positioned: Option<u64>,
    /// The `databases` setting of the client's own node, or 0 if it is unknown.
    pub(crate) databases: u16,
    /// Set if the client tracks the keys that it reads.
    pub(crate) script_reads: Option<Box<ScriptReads>>,
    /// Set if the client's proxy must recognize the client's own changes (`CLIENT TRACKING`).
    pub(crate) origin: Option<Origin>,
    /// The client is connected to a proxy, which presents all shards as one server.
    pub(crate) is_proxied: bool,
    /// The session has only reads, which a proxy has sent here instead of to the primary.
    pub(crate) is_replica_read: bool,
    /// Set if the forwarding node can recover the session's replies.
    pub(crate) recording: Option<Recording>,
    /// The session is recorded, and its node waits longer for a quorum than this one. It is ended
    /// at this node's timeout, instead of getting an error.
    pub(crate) waits_longer: bool,
    /// The session is over, and the connection remains only until its script ends.
    pub(crate) is_detached: bool,
}

/// The state of a session whose replies are logged with its writes.
#[derive(Debug)]
pub(crate) struct Recording {
    pub(crate) id: SessionId,
    /// The replies since the last write that the forwarding node has not acknowledged.
    pub(crate) kept: Run,
    /// The encoded messages that the current command has published.
    pub(crate) published: Vec<u8>,
    /// The number of commands up to and including the last write.
    pub(crate) logged: u64,
    /// The number of acknowledged replies, as last written to the log.
    pub(crate) answered: u64,
    /// The end of the write stream when the current command started.
    pub(crate) started_at: JournalPos,
    /// The last command whose reply was logged before the command had finished.
    pub(crate) logged_early: Option<u64>,
}

impl Recording {
    pub(crate) fn new(id: SessionId) -> Recording {
        Recording {
            id,
            kept: Run::default(),
            published: Vec::new(),
            logged: 0,
            answered: 0,
            started_at: JournalPos(0),
            logged_early: None,
        }
    }
}

/// Metadata of a request that is sent to every shard so that their results can be merged. See
/// [`Question`](holdfast_engine::fanout::Question).
#[derive(Debug)]
pub(crate) struct Asked {
    pub(crate) note: Vec<u8>,
    pub(crate) is_internal: bool,
}

/// The reason why a node ends a forwarded client's session.
#[derive(Debug, Clone, Copy)]
pub(crate) enum EndReason {
    /// This node is no longer the primary, or the session must be recovered for another reason.
    Deposed,
    /// This node is not the primary, or cannot be sure that it is, and rejects the current command.
    Refused,
    /// Another node must execute the current command. Either that node owns the slot, or the slot
    /// is being migrated and the command's keys have already moved there.
    Elsewhere(Option<NodeId>),
}

/// Identifies one link during one leadership. With a session number, it identifies a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The shard whose log records the sessions.
    pub shard: ShardId,
    /// The last log entry that the primary had applied when it issued the ticket.
    pub index: u64,
    /// A random number other than 0. `Choices::ticket` refers to the ticket by it.
    pub nonce: u64,
}
