//! A node of a durable server passes clients' commands on to the primary, and its replies back. With `cluster-pass-on` a node of a
//! cluster does so with commands whose keys another one has.
//!
//! ```text
//! client ─► this node: its connection ═══ one link for all clients ═══► a primary: a guest, which is a connection without a socket
//! ```
//! - [`places`]: which commands the primary executes.
//! - [`relay`]: what is sent, what waits for an answer, and what becomes of it when the primary changes.
//! - [`guests`]: clients of other nodes, at the primary.
//! - [`lines`]: the links, and which node they go to.
//! - [`events`]: keyspace events for subscribers at other nodes.
//! - [`frames`]: what is said there.
//!
//! What a client has chosen stays at its own node, which tells the primary. So do transactions until `EXEC`. Only what a client watches
//! and waits for is at the primary. A command that is executed here waits until all are answered that were passed on before it: the
//! two nodes never have to agree on an order.
//!
//! The driver of the links knows nothing of what they carry: it moves bytes, which may come in other pieces than they were sent in.

mod events;
mod frames;
mod guests;
pub(crate) mod lines;
mod places;
mod relay;

pub(crate) use events::Event;
pub(crate) use guests::{Guest, Parting};
pub(crate) use lines::Passing;
pub use lines::ShardView;
pub(crate) use places::{Place, Step};
pub(crate) use relay::Passed;

use crate::connection::output::Output;
use crate::core::control::CountedBytes;
use holdfast_ids::NodeId;
use tokio::sync::mpsc;

/// Names a link of this node. The numbers of a kind are never used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LinkId {
    /// The executor has asked for it, and chosen the number.
    Dialled(u64),
    /// Another node has connected. Whoever accepts connections chooses the number, from 1 on.
    Accepted(u64),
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

/// What a connection has to do with other nodes.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "it is boxed as a whole")]
pub(crate) enum Side {
    /// Its commands go to the primary.
    Client(Passed),
    /// It stands for a client of another node.
    Guest(Guest),
}

impl Side {
    /// Whether no more of its commands are taken for now.
    pub fn is_full(&self, out: &Output) -> bool {
        match self {
            Side::Client(passed) => passed.is_full(),
            Side::Guest(_) => out.pending_bytes() >= guests::WINDOW_BYTES,
        }
    }
}
