//! Async connections between nodes, over plain TCP or TLS.

#[cfg(not(madsim))]
use super::HANDSHAKE_LIMIT;
use super::{Link, Tls};
#[cfg(not(madsim))]
use crate::names::{connect_any, lookup_host};
use holdfast_raft_log::{Duplex, Transport};
use std::fmt;
use std::io;
#[cfg(not(madsim))]
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
#[cfg(not(madsim))]
use tokio::net::TcpSocket;
use tokio::net::TcpStream;

#[cfg(madsim)]
type Socket = holdfast_raft_log::connection_faults::FaultyStream;
#[cfg(not(madsim))]
type Socket = TcpStream;

/// Tunes a connection between nodes for latency by setting `TCP_NODELAY`.
pub fn set_low_latency(stream: &TcpStream) {
    // Ignore errors: the connection works without this option.
    let _ = stream.set_nodelay(true);
}

/// A connection to or from another node.
pub enum PeerStream {
    Tcp(Socket),
    #[cfg(not(madsim))]
    Tls(Box<tokio_rustls::TlsStream<Transport>>),
}

impl fmt::Debug for PeerStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PeerStream")
    }
}

impl Duplex for PeerStream {
    #[cfg(not(madsim))]
    fn below(&mut self) -> Option<&mut Transport> {
        match self {
            PeerStream::Tcp(_) => None,
            PeerStream::Tls(stream) => Some(stream.get_mut().0),
        }
    }
}

impl From<TcpStream> for PeerStream {
    fn from(stream: TcpStream) -> PeerStream {
        // Wrap the stream so that the simulator can inject connection failures.
        #[cfg(madsim)]
        let stream = stream.into();
        PeerStream::Tcp(stream)
    }
}

#[cfg(not(madsim))]
impl Tls {
    /// Performs the server handshake on an incoming connection, if `link` uses TLS.
    ///
    /// # Errors
    /// Fails if the handshake fails or times out.
    pub async fn accept(&self, link: Link, stream: TcpStream) -> io::Result<PeerStream> {
        if !self.is_for(link) {
            return Ok(PeerStream::Tcp(stream));
        }
        let config = self.accepting(link).ok_or_else(not_configured)?;
        let acceptor = tokio_rustls::TlsAcceptor::from(config);
        let stream = within_limit(acceptor.accept(Transport::Tcp(stream))).await?;
        Ok(PeerStream::Tls(Box::new(stream.into())))
    }

    /// Opens a TCP connection to another node from `bind-source-addr`. As in Valkey, an unusable
    /// source address is ignored.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    pub async fn reach(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        let places: Vec<SocketAddr> = lookup_host((host, port)).await?.collect();
        self.reach_any(&places).await
    }

    /// Like [`Tls::reach`], but connects to the first reachable address in `places`.
    ///
    /// # Errors
    /// Fails if no address is reachable.
    pub async fn reach_any(&self, places: &[SocketAddr]) -> io::Result<TcpStream> {
        let source = self.source();
        let connect = move |to| {
            let source = source.clone();
            async move { connect_from(source.as_deref(), to).await }
        };
        connect_any(places, connect).await
    }

    /// Tests the TLS port of another node, with the certificates that links would use.
    ///
    /// # Errors
    /// Fails if the port is unreachable, or if either node rejects the other's certificate.
    pub async fn check(&self, host: &str, port: u16) -> io::Result<()> {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let connector =
            tokio_rustls::TlsConnector::from(self.outgoing().ok_or_else(not_configured)?);
        within_limit(async {
            let stream = self.reach(host, port).await?;
            let name = rustls::pki_types::ServerName::from(stream.peer_addr()?.ip());
            let mut stream = connector.connect(name, Transport::Tcp(stream)).await?;
            // With TLS 1.3, only a reply proves that the peer has accepted this node's certificate.
            stream.write_all(b"PING\r\n").await?;
            stream.flush().await?;
            stream.read_u8().await.map(drop)
        })
        .await
    }

    /// Performs the client handshake on an outgoing connection, if `link` uses TLS.
    ///
    /// # Errors
    /// Fails if the handshake fails or times out.
    pub async fn connect(&self, link: Link, stream: TcpStream) -> io::Result<PeerStream> {
        if !self.is_for(link) {
            return Ok(PeerStream::Tcp(stream));
        }
        self.encrypt(stream).await
    }

    /// Performs the client handshake, whether or not the links between nodes use TLS.
    ///
    /// # Errors
    /// Fails if the node has no certificates, or if the handshake fails or times out.
    pub async fn encrypt(&self, stream: TcpStream) -> io::Result<PeerStream> {
        let config = self.outgoing().ok_or_else(not_configured)?;
        let name = rustls::pki_types::ServerName::from(stream.peer_addr()?.ip());
        let connector = tokio_rustls::TlsConnector::from(config);
        let stream = within_limit(connector.connect(name, Transport::Tcp(stream))).await?;
        Ok(PeerStream::Tls(Box::new(stream.into())))
    }
}

#[cfg(not(madsim))]
async fn connect_from(source: Option<&str>, to: SocketAddr) -> io::Result<TcpStream> {
    if let Some(source) = source
        && let Some(socket) = bound_to(source, to).await
    {
        match socket.connect(to).await {
            // The source address is unusable, such as a loopback source for a remote target.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
            result => return result,
        }
    }
    unbound(to)?.connect(to).await
}

#[cfg(not(madsim))]
fn unbound(to: SocketAddr) -> io::Result<TcpSocket> {
    let socket = crate::listen::socket_for(to)?;
    Ok(TcpSocket::from_std_stream(socket.into()))
}

/// Returns a socket bound to `source` for connecting to `to`, or `None` if this machine has no such
/// address.
#[cfg(not(madsim))]
async fn bound_to(source: &str, to: SocketAddr) -> Option<TcpSocket> {
    let sources: Vec<SocketAddr> = lookup_host((source, 0)).await.ok()?.collect();
    sources.into_iter().find_map(|from| {
        let socket = unbound(to).ok()?;
        socket.bind(from).is_ok().then_some(socket)
    })
}

#[cfg(not(madsim))]
fn not_configured() -> io::Error {
    io::Error::other("TLS between nodes is not configured")
}

#[cfg(not(madsim))]
async fn within_limit<T>(handshake: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    match tokio::time::timeout(HANDSHAKE_LIMIT, handshake).await {
        Ok(result) => result,
        Err(_) => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the TLS handshake took too long",
        )),
    }
}

#[cfg(madsim)]
impl Tls {
    /// # Errors
    /// Always fails, because the simulator has no TLS.
    pub async fn check(&self, _host: &str, _port: u16) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// # Errors
    /// Always fails, because the simulator has no TLS.
    pub async fn encrypt(&self, _stream: TcpStream) -> io::Result<PeerStream> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the stream as plain TCP.
    ///
    /// # Errors
    /// Never fails.
    pub async fn accept(&self, _link: Link, stream: TcpStream) -> io::Result<PeerStream> {
        Ok(stream.into())
    }

    /// Opens a TCP connection to another node.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    pub async fn reach(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        TcpStream::connect((host, port)).await
    }

    /// Returns the stream as plain TCP.
    ///
    /// # Errors
    /// Never fails.
    pub async fn connect(&self, _link: Link, stream: TcpStream) -> io::Result<PeerStream> {
        Ok(stream.into())
    }
}

impl From<PeerStream> for Transport {
    fn from(stream: PeerStream) -> Transport {
        match stream {
            #[cfg(madsim)]
            PeerStream::Tcp(stream) => Transport::Other(Box::new(stream)),
            #[cfg(not(madsim))]
            PeerStream::Tcp(stream) => Transport::Tcp(stream),
            #[cfg(not(madsim))]
            tls @ PeerStream::Tls(_) => Transport::Other(Box::new(tls)),
        }
    }
}

macro_rules! each {
    ($self:expr, $stream:ident => $call:expr) => {
        match $self.get_mut() {
            PeerStream::Tcp($stream) => {
                let $stream = Pin::new($stream);
                $call
            }
            #[cfg(not(madsim))]
            PeerStream::Tls($stream) => {
                let $stream = Pin::new($stream.as_mut());
                $call
            }
        }
    };
}

impl AsyncRead for PeerStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        each!(self, s => s.poll_read(cx, buf))
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        each!(self, s => s.poll_write(cx, buf))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self, s => s.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(self, s => s.poll_shutdown(cx))
    }
}
