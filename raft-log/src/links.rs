//! How a group reaches other nodes: the process knows where they are and what carries a connection.

use std::future::Future;
use std::io::{self, IoSlice};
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

/// A stream of bytes both ways.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {
    /// The connection that carries this one, if there is one.
    fn below(&mut self) -> Option<&mut Carried> {
        None
    }
}

impl Duplex for TcpStream {}

#[cfg(test)]
impl Duplex for tokio::io::DuplexStream {}

/// A connection between nodes.
pub enum Carried {
    Tcp(TcpStream),
    /// One that is [detached](Carried::detach).
    #[cfg(not(madsim))]
    Detached(std::net::TcpStream),
    /// Something else, such as TLS.
    Other(Box<dyn Duplex>),
}

#[cfg(not(madsim))]
impl Carried {
    /// Takes the connection out of its runtime, and returns its socket. From now on nobody is woken
    /// for it: whoever polls it has to watch the socket.
    ///
    /// # Errors
    /// The system has no more file descriptors, or there is no TCP connection below.
    pub fn detach(&mut self) -> io::Result<&std::net::TcpStream> {
        if let Carried::Tcp(stream) = self {
            *self = Carried::Detached(stream.as_fd().try_clone_to_owned()?.into());
        }
        match self {
            Carried::Detached(stream) => Ok(stream),
            Carried::Other(stream) => match stream.below() {
                Some(below) => below.detach(),
                None => Err(io::ErrorKind::Unsupported.into()),
            },
            Carried::Tcp(_) => unreachable!("it was detached"),
        }
    }
}

/// What a system call says of a socket that is not waited for.
#[cfg(not(madsim))]
fn polled(done: io::Result<usize>) -> Poll<io::Result<usize>> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
        done => Poll::Ready(done),
    }
}

/// What a connection to a member is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Speech {
    #[cfg(not(madsim))]
    Calls,
    Entries,
    Heartbeats,
    /// What clients say: see [`crate::Group::connect`].
    Clients,
}

#[cfg(madsim)]
impl Speech {
    /// The simulator's servers take such connections at the port so far behind that for calls.
    pub fn simulated_offset(self) -> u16 {
        match self {
            Speech::Entries => 1,
            Speech::Heartbeats => 2,
            Speech::Clients => 3,
        }
    }
}

/// A connection that is being made.
pub type Dialing = Pin<Box<dyn Future<Output = io::Result<Carried>> + Send>>;

/// Where a node may be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// An address or a host name.
    pub host: String,
    /// The port for other nodes.
    pub port: u16,
}

/// SHA-256 of a password.
pub type PasswordHash = [u8; 32];

/// The hash of a password.
#[cfg(not(madsim))]
pub fn password_hash(password: &[u8]) -> PasswordHash {
    let mut hash = [0; 32];
    hash.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, password).as_ref());
    hash
}

/// The simulator's connections prove nothing.
#[cfg(madsim)]
pub fn password_hash(_password: &[u8]) -> PasswordHash {
    [0; 32]
}

/// Whether a node may join a shard of this process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Nobody needs a password here.
    Open,
    /// It must prove that it knows one of these. Without any, nobody is let in under that name.
    Passwords(Vec<PasswordHash>),
    /// Not from that address: protected mode is on, and the user needs no password.
    Protected,
    /// This process has just started, and does not know its users yet. The other node tries again.
    NotYet,
}

/// What a node shows that wants to join.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    /// The user, or empty for the default one.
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

/// What the process does for its groups. Asked anew for each connection, so that answers may change.
pub trait Links: Send + Sync {
    /// Where a node may be now, the likeliest place first. Empty if nobody knows it.
    fn places(&self, node: &NodeId) -> Vec<Place>;

    /// The other nodes that say that they are of this shard, first those that answer. A member that
    /// was away for long may find none of those that its log names.
    fn nodes_of(&self, shard: &ShardId) -> Vec<NodeId>;

    /// Connects to the port for other nodes.
    fn dial(&self, place: Place) -> Dialing;

    /// What this process shows when it joins a shard.
    fn credentials(&self) -> Credentials;

    /// Whether `user`, who connects from `from`, may join a shard of this process.
    fn admission(&self, user: &str, from: IpAddr) -> Admission;

    /// No voter is removed from `shard` if fewer than this would be left.
    fn min_voters(&self, _shard: &ShardId) -> usize {
        0
    }

    /// How many voters a shard may have, if the configuration lists its nodes.
    fn max_voters(&self) -> Option<usize> {
        None
    }

    /// Whether a node has no place in that list: it is not listed, or another node has its address.
    fn is_displaced(&self, _node: &NodeId) -> bool {
        false
    }
}

macro_rules! each {
    ($self:expr, $stream:ident => $call:expr, $detached:ident => $system:expr) => {
        match $self.get_mut() {
            Carried::Tcp($stream) => {
                let $stream = Pin::new($stream);
                $call
            }
            #[cfg(not(madsim))]
            Carried::Detached($detached) => $system,
            Carried::Other($stream) => {
                let $stream = Pin::new($stream);
                $call
            }
        }
    };
}

impl AsyncRead for Carried {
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

impl AsyncWrite for Carried {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        each!(self, s => s.poll_write(cx, buf), s => polled(s.write(buf)))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        each!(self, s => s.poll_write_vectored(cx, bufs), s => polled(s.write_vectored(bufs)))
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Carried::Tcp(stream) => stream.is_write_vectored(),
            #[cfg(not(madsim))]
            Carried::Detached(_) => true,
            Carried::Other(stream) => stream.is_write_vectored(),
        }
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
