//! Authenticated, encrypted connections between two nodes that need not share a shard. They carry
//! the cluster bus and commands for a node's client port.
//!
//! This module has the protocol. The host process decides what counts as proof ([`Keyring`]).

#[cfg(not(madsim))]
mod protocol;
#[cfg(all(test, not(madsim)))]
mod tests;

use holdfast_ids::{NodeId, ShardId};

use crate::links::{Credentials, Transport};
#[cfg(not(madsim))]
pub use protocol::{IncomingCall, call};

/// A secret that two nodes share.
pub type Key = [u8; 32];

/// The ID with which a proxy calls.
pub const PROXY: NodeId = NodeId([0; 20]);

/// What a connection carries after the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    /// Nothing. The nodes only exchange tickets.
    Tickets = 0,
    /// Messages of the cluster bus.
    Bus = 1,
    /// Commands and replies, as on the client port.
    Commands = 2,
}

/// A secret that the caller offers to prove.
#[derive(Clone)]
pub enum Proof {
    /// The ticket that the receiver issued to the caller on an earlier connection.
    Ticket(Key),
    Shard(ShardId, Key),
    Password(Credentials),
}

/// The receiver's view of a [`Proof`]: which secret the caller claims to know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Claim {
    Ticket,
    Shard(ShardId),
    /// The password of this user, or of the default user if the name is empty.
    Password(String),
}

/// The secrets of a node.
pub trait Keyring: Sync {
    fn me(&self) -> NodeId;

    /// Returns whether clients need a password. A rejection reports this.
    fn has_password(&self) -> bool {
        true
    }

    /// Returns what to offer to `peer`, in order.
    fn proofs(&self, peer: NodeId) -> Vec<Proof>;

    /// Returns the keys that satisfy a claim of `peer`. The key of a password is its hash.
    fn keys(&self, peer: NodeId, claim: &Claim) -> Vec<Key>;

    /// Returns the ticket with which `peer` can authenticate here in future. Proxies and their
    /// nodes exchange only this placeholder.
    fn issue_ticket(&self, _peer: NodeId) -> Key {
        Key::default()
    }
}

/// A connection whose handshake has succeeded.
pub struct NodeChannel {
    pub stream: Transport,
    pub peer: NodeId,
    /// The ticket that the peer has issued to this node.
    pub ticket: Key,
    pub service: Service,
}

/// Why a handshake did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum NodeFailure {
    #[error(
        "it does not authenticate. It may be a Valkey node, a plain node or an earlier release, \
         have another 'tls-cluster' setting, or have just stopped"
    )]
    Unsupported,
    #[error("it has no password")]
    NoPassword,
    #[error(
        "the nodes have no password in common. Check 'requirepass', or 'primaryauth' and \
         'primaryuser' if they are set. The user needs '+psync'"
    )]
    WrongPassword,
    #[error("{0}")]
    Io(#[from] std::io::Error),
}

/// Always fails, because simulated connections are not authenticated.
#[cfg(madsim)]
pub async fn call(
    _stream: Transport,
    _keyring: &dyn Keyring,
    _service: Service,
) -> Result<NodeChannel, NodeFailure> {
    Err(NodeFailure::Unsupported)
}
