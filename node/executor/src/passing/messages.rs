//! What the executor and the driver of the links say to each other.

use crate::connection::guest::LinkId;
use crate::core::control::CountedBytes;
use holdfast_ids::NodeId;
use tokio::sync::mpsc;

/// Dialled links from this number up to [`FIRST_ASKING_LINK`] are [peer links](super::peers).
pub(super) const FIRST_PEER_LINK: u64 = 1 << 47;
/// Dialled links from this number on carry [questions for shards](super::asking).
pub(super) const FIRST_ASKING_LINK: u64 = 1 << 48;

impl LinkId {
    /// Whether this node forwards its clients' commands over it.
    pub fn is_for_forwarding(self) -> bool {
        matches!(self, LinkId::Dialled(..FIRST_PEER_LINK))
    }

    /// Whether this node watches a peer over it.
    pub fn is_for_watching(self) -> bool {
        matches!(self, LinkId::Dialled(FIRST_PEER_LINK..FIRST_ASKING_LINK))
    }

    /// Whether this node asks over it for parts of commands, which any node of a cluster takes.
    pub fn is_for_asking(self) -> bool {
        matches!(self, LinkId::Dialled(number) if number >= FIRST_ASKING_LINK)
    }
}

/// What the executor asks of the driver of the links.
#[derive(Debug)]
pub enum ToLinks {
    /// Connect to this node. [`FromLinks::Open`] or [`FromLinks::Lost`] follows.
    Dial { link: u64, node: NodeId },
    /// Send this, in the order of the messages. Nobody answers if the link is gone.
    Send {
        link: LinkId,
        bytes: Vec<u8>,
        /// To be dropped once they are written to the socket.
        counted: CountedBytes,
    },
    /// Close it, once what was sent before is written. No answer follows.
    Close { link: LinkId },
}

/// What the executor is told of links.
#[derive(Debug)]
pub enum FromLinks {
    /// It is there: a dialled one, or one that another node has made.
    Open { link: LinkId },
    /// Bytes have come. They may end in the midst of a frame.
    Bytes { link: LinkId, bytes: Vec<u8> },
    /// It is closed, or could not be made. Nothing else follows.
    Lost { link: LinkId },
    /// The node takes no commands of this node's clients. Nothing else follows.
    Refused { link: LinkId },
}

/// The queue to the driver of the links. The executor bounds what is in it by itself.
pub type Links = mpsc::UnboundedSender<ToLinks>;
