//! Messages between the executor and the link driver.

use super::subrequests;
use crate::account::Charge;
use crate::connection::forwarded_client::LinkId;
use bytes::Bytes;
use holdfast_ids::NodeId;
use tokio::sync::mpsc;

/// Outgoing links with numbers from this one up to [`FIRST_PROBE_LINK`] confirm [a replica's
/// reads](super::replica_reads).
pub(super) const FIRST_READ_LINK: u64 = 1 << 45;
/// Outgoing links with numbers from this one up to [`FIRST_PEER_LINK`] only test whether a
/// [silent](super::silence) node is alive.
pub(super) const FIRST_PROBE_LINK: u64 = 1 << 46;
/// Outgoing links with numbers from this one up to [`FIRST_ASKING_LINK`] carry [status
/// updates](super::peers) between the nodes of a durable server.
pub(super) const FIRST_PEER_LINK: u64 = 1 << 47;
/// Outgoing links with numbers from this one upward carry the [per-shard
/// parts](crate::forwarding::subrequests) of commands that go to all shards.
pub(super) const FIRST_ASKING_LINK: u64 = 1 << 48;

/// Incoming links with numbers from this one up to the loopback link's come from
/// [restricted](super::proxy::logins) proxies.
const FIRST_RESTRICTED_LINK: u64 = 1 << 47;

impl LinkId {
    /// Returns the ID of an incoming link from a proxy without `+psync`.
    pub fn restricted(number: u64) -> LinkId {
        LinkId::Accepted(FIRST_RESTRICTED_LINK + number)
    }

    pub(crate) fn is_restricted(self) -> bool {
        matches!(self, LinkId::Accepted(it) if (FIRST_RESTRICTED_LINK..subrequests::OWN).contains(&it))
    }

    /// Whether this node forwards its clients' commands over this link.
    pub fn is_for_forwarding(self) -> bool {
        matches!(self, LinkId::Dialled(..FIRST_READ_LINK))
    }

    /// Whether this replica asks its primary for the read index over this link.
    pub fn is_for_reads(self) -> bool {
        matches!(self, LinkId::Dialled(FIRST_READ_LINK..FIRST_PROBE_LINK))
    }

    pub(crate) fn is_probe(self) -> bool {
        matches!(self, LinkId::Dialled(FIRST_PROBE_LINK..FIRST_PEER_LINK))
    }

    /// Whether this node receives another node's status updates over this link, such as its
    /// subscriber counts.
    pub fn is_for_watching(self) -> bool {
        matches!(self, LinkId::Dialled(FIRST_PEER_LINK..FIRST_ASKING_LINK))
    }

    /// Whether this link carries the per-shard parts of commands that this node sends to all
    /// shards. Every cluster node accepts such links.
    pub fn is_for_asking(self) -> bool {
        matches!(self, LinkId::Dialled(number) if number >= FIRST_ASKING_LINK)
    }
}

/// A request from the executor to the link driver.
#[derive(Debug)]
pub enum ToLinks {
    /// Connects to a node. Followed by [`FromLinks::Open`] or [`FromLinks::Lost`].
    Dial { link: u64, node: NodeId },
    /// Sends bytes, in request order. They are silently dropped if the link is closed.
    Send {
        link: LinkId,
        bytes: Bytes,
        /// Must be dropped once the bytes are written to the socket.
        counted: Charge,
    },
    /// Closes the link after flushing earlier data. There is no response.
    Close { link: LinkId },
}

/// An event from the link driver to the executor.
#[derive(Debug)]
pub enum FromLinks {
    /// A dialled or accepted link has opened.
    Open { link: LinkId },
    /// Bytes were received. They may end in the middle of a frame.
    Bytes { link: LinkId, bytes: Vec<u8> },
    /// The link was closed or failed to connect. No further events follow for it.
    Lost { link: LinkId },
    /// The node refused to accept forwarded commands. No further events follow for the link.
    Refused { link: LinkId },
}

/// The channel to the link driver. The executor itself limits how much it queues.
pub type Links = mpsc::UnboundedSender<ToLinks>;
