//! A connection that stands for a client of another node.

use holdfast_ids::NodeId;

/// Names a link of this node. The numbers of a kind are never used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LinkId {
    /// The executor has asked for it, and chosen the number.
    Dialled(u64),
    /// Another node has connected. Whoever accepts connections chooses the number, from 1 on.
    Accepted(u64),
}

/// Names what a primary has to do with one client of the other node. The next time it has another number: nobody takes what was said
/// in the one for what belongs to the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Session(pub u64);

/// How far a node has come with a client for which it does nothing more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct End {
    /// So many of its commands were begun.
    pub begun: u64,
    /// The next one was refused.
    pub is_refused: bool,
    /// All that the client has written is committed. Only said if no command was refused: earlier versions read one number of both.
    pub is_committed: bool,
    /// The node that has the keys of that one. Their slot is moving there.
    pub asked: Option<NodeId>,
}

/// Bytes of replies that one client is sent before it has taken any. No other client waits behind more of them. Nor does the primary
/// execute more for a client that has so many still to be sent.
pub(crate) const WINDOW_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(crate) struct Guest {
    pub(crate) link: LinkId,
    pub(crate) session: Session,
    /// Commands that were begun, the one under way included.
    pub(crate) begun: u64,
    /// This node does nothing more for it.
    pub(crate) end: Option<End>,
    /// Bytes of replies on their way to the client.
    pub(crate) unread: usize,
    /// For how long its first command has waited at another primary.
    pub(crate) waited_ms: u64,
    /// This node does not know its user.
    pub(crate) has_unknown_user: bool,
    /// That user's name, and whether it needs no password at its own node.
    pub(crate) user: (Box<[u8]>, bool),
    /// Its command is a part of one that concerns all shards.
    pub(crate) part: Option<Asked>,
}

/// What comes with the command of a [`Question`](holdfast_engine::fanout::Question).
#[derive(Debug)]
pub(crate) struct Asked {
    pub(crate) note: Vec<u8>,
    pub(crate) is_internal: bool,
}

/// Why a node does nothing more for a guest.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Parting {
    /// It is the primary no longer.
    Deposed,
    /// It is not, or not for sure, and does not execute the command under way.
    Refused,
    /// The keys of the command under way belong elsewhere. This node has them no more, and their slot is about to follow.
    Elsewhere(Option<NodeId>),
}
