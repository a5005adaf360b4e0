//! The interface through which a group reaches other nodes. The host process provides their
//! addresses and the transport.

use std::future::Future;
use std::io;
#[cfg(not(madsim))]
use std::io::{Read, Write};
use std::net::IpAddr;
#[cfg(not(madsim))]
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use holdfast_ids::{NodeId, ShardId};

/// A bidirectional byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {
    /// Returns the underlying connection, if this stream wraps one.
    fn below(&mut self) -> Option<&mut Transport> {
        None
    }
}

impl Duplex for TcpStream {}

#[cfg(test)]
impl Duplex for tokio::io::DuplexStream {}

/// A connection between nodes.
pub enum Transport {
    Tcp(TcpStream),
    /// A socket that was [detached](Transport::detach) from its runtime.
    #[cfg(not(madsim))]
    Detached(std::net::TcpStream),
    /// Any other transport, such as TLS.
    Other(Box<dyn Duplex>),
}

#[cfg(not(madsim))]
impl Transport {
    /// Deregisters the connection from its runtime and returns its socket. Wakers are no longer
    /// notified, so the caller must monitor the socket's readiness itself.
    ///
    /// # Errors
    /// Fails if file descriptors are exhausted, or if the underlying connection is not TCP.
    pub fn detach(&mut self) -> io::Result<&std::net::TcpStream> {
        if let Transport::Tcp(stream) = self {
            *self = Transport::Detached(stream.as_fd().try_clone_to_owned()?.into());
        }
        match self {
            Transport::Detached(stream) => Ok(stream),
            Transport::Other(stream) => match stream.below() {
                Some(below) => below.detach(),
                None => Err(io::ErrorKind::Unsupported.into()),
            },
            Transport::Tcp(_) => unreachable!("it was detached"),
        }
    }
}

/// Converts the result of a non-blocking socket call into a `Poll`, without registering a waker.
#[cfg(not(madsim))]
fn polled(done: io::Result<usize>) -> Poll<io::Result<usize>> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
        done => Poll::Ready(done),
    }
}

/// The type of traffic on a connection to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionKind {
    #[cfg(not(madsim))]
    Calls,
    Entries,
    Heartbeats,
    /// Forwarded client commands. See [`crate::Group::connect`].
    Clients,
    /// Requests for the read index. See [`crate::Group::connect_for_reads`].
    Reads,
    /// Users and settings. See [`crate::RaftServer::settings`].
    Settings,
}

#[cfg(madsim)]
impl ConnectionKind {
    /// Returns the offset from the RPC port at which simulated servers accept this type of
    /// connection.
    pub fn simulated_offset(self) -> u16 {
        match self {
            ConnectionKind::Entries => 1,
            ConnectionKind::Heartbeats => 2,
            ConnectionKind::Clients | ConnectionKind::Reads => 3,
            ConnectionKind::Settings => 4,
        }
    }
}

/// A pending connection attempt.
pub type Dialing = Pin<Box<dyn Future<Output = io::Result<Transport>> + Send>>;

/// A candidate address of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// An IP address or host name.
    pub host: String,
    /// The port for node-to-node connections.
    pub port: u16,
}

/// SHA-256 of a password.
pub type PasswordHash = [u8; 32];

/// Returns the SHA-256 hash of `password`.
#[cfg(not(madsim))]
pub fn password_hash(password: &[u8]) -> PasswordHash {
    let mut hash = [0; 32];
    hash.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, password).as_ref());
    hash
}

/// A stub, because simulated connections are not authenticated.
#[cfg(madsim)]
pub fn password_hash(_password: &[u8]) -> PasswordHash {
    [0; 32]
}

/// The requirements for a node to join a shard of this process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// No password is required.
    Open,
    /// The node must prove that it knows one of these passwords. If the list is empty, the user
    /// cannot join.
    Passwords(Vec<PasswordHash>),
    /// The address is rejected, because protected mode is on and the user has no password.
    Protected,
    /// This process is starting and has not loaded its users yet. The joining node retries.
    NotYet,
}

/// The credentials that a joining node presents.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    /// The user name, or empty for the default user.
    pub user: String,
    /// The password, or empty if none is configured.
    pub password: String,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

/// Services that the host process provides to its groups. They are queried for each new connection,
/// so the results may change over time.
pub trait Links: Send + Sync {
    /// Returns the node's candidate addresses, most likely first. Empty if the node is unknown.
    fn places(&self, node: &NodeId) -> Vec<Place>;

    /// Returns the other nodes that claim to belong to `shard`, responsive ones first. Needed by a
    /// member that was offline so long that all members in its log are gone.
    fn nodes_of(&self, shard: &ShardId) -> Vec<NodeId>;

    /// Connects to a node's node-to-node port.
    fn dial(&self, place: Place) -> Dialing;

    /// Returns the credentials that this process presents when it joins a shard.
    fn credentials(&self) -> Credentials;

    /// Returns all credentials that this process may present, in the order in which to try them.
    fn logins(&self) -> Vec<Credentials> {
        vec![self.credentials()]
    }

    /// Completes when this process is ready to join `shard` through the nodes `via`.
    fn prepare_join(
        &self,
        _shard: ShardId,
        _via: &[NodeId],
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(std::future::ready(()))
    }

    /// Returns the requirements for `user`, connecting from `from`, to join a shard of this
    /// process.
    fn admission(&self, user: &str, from: IpAddr) -> Admission;

    /// Returns the minimum number of voters that must remain in `shard` after a removal.
    fn min_voters(&self, _shard: &ShardId) -> usize {
        0
    }

    /// Returns the maximum number of voters per shard, if the configuration lists the shard's
    /// nodes.
    fn max_voters(&self) -> Option<usize> {
        None
    }

    /// Returns whether `node` should lead rather than the members for which this is `false`. It only
    /// orders the candidates, so nodes may disagree.
    fn is_preferred(&self, _node: &NodeId) -> bool {
        false
    }

    /// Returns whether a node is absent from the configured node list, or another node now has its
    /// address.
    fn is_displaced(&self, _node: &NodeId) -> bool {
        false
    }
}

macro_rules! each {
    ($self:expr, $stream:ident => $call:expr, $detached:ident => $system:expr) => {
        match $self.get_mut() {
            Transport::Tcp($stream) => {
                let $stream = Pin::new($stream);
                $call
            }
            #[cfg(not(madsim))]
            Transport::Detached($detached) => $system,
            Transport::Other($stream) => {
                let $stream = Pin::new($stream);
                $call
            }
        }
    };
}

impl AsyncRead for Transport {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        each!(self, s => s.poll_read(cx, buf), s => {
            let read = polled(s.read(buf.initialize_unfilled()));
            read.map_ok(|len| buf.advance(len))
        })
    }
}

impl AsyncWrite for Transport {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        each!(self, s => s.poll_write(cx, buf), s => polled(s.write(buf)))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self, s => s.poll_flush(cx), _s => Poll::Ready(Ok(())))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self, s => s.poll_shutdown(cx), s => {
            Poll::Ready(s.shutdown(std::net::Shutdown::Write))
        })
    }
}
