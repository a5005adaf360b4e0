//! State of a forwarded client (`ForwardedClient`): a local connection that represents a client of
//! another node, which forwards its commands here.

use super::script_reads::ScriptReads;
use holdfast_ids::NodeId;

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

/// A forwarded client's progress at the point where the executing node ended its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct End {
    /// Number of commands that started executing.
    pub begun: u64,
    /// The next command was rejected.
    pub is_refused: bool,
    /// All of the client's writes are committed. Only transmitted if no command was rejected,
    /// because older versions decode both flags from a single number.
    pub is_committed: bool,
    /// The node that holds the rejected command's keys while their slot migrates there.
    pub asked: Option<NodeId>,
}

/// Flow-control window: the maximum unacknowledged reply bytes per forwarded client. This bounds
/// how long other clients on the link are delayed. The primary also stops executing a client's
/// commands while this much output is pending.
pub(crate) const WINDOW_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(crate) struct ForwardedClient {
    pub(crate) link: LinkId,
    pub(crate) session: Session,
    /// Number of commands started, including the current one.
    pub(crate) begun: u64,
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
    /// Set if the command is this shard's part of a fan-out to all shards.
    pub(crate) part: Option<Asked>,
    /// The value of `begun` for the last `XREAD` that blocked at the end of a stream. Unlike other
    /// blocked commands, it counts as started.
    pub(crate) positioned: Option<u64>,
    /// The `databases` setting of the client's own node, or 0 if it is unknown.
    pub(crate) databases: u16,
    /// Set if the client tracks the keys that it reads.
    pub(crate) script_reads: Option<Box<ScriptReads>>,
}

/// Metadata that accompanies the command of a fan-out
/// [`Question`](holdfast_engine::fanout::Question).
#[derive(Debug)]
pub(crate) struct Asked {
    pub(crate) note: Vec<u8>,
    pub(crate) is_internal: bool,
}

/// The reason why a node ends a forwarded client's session.
#[derive(Debug, Clone, Copy)]
pub(crate) enum EndReason {
    /// This node is no longer the primary.
    Deposed,
    /// This node is not the primary, or cannot be sure that it is, and rejects the current command.
    Refused,
    /// The current command's keys belong on another node, or have already been migrated there ahead
    /// of their slot.
    Elsewhere(Option<NodeId>),
}
