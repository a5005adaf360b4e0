//! The transport of a connection: TCP, a Unix socket, or TLS.

use crate::tls::TlsStream;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

#[derive(Debug)]
pub enum Stream {
    Tcp(TcpStream),
    /// A Unix socket.
    Unix(UnixStream),
    Tls(Box<TlsStream>),
}

impl Stream {
    /// How long reading and writing wait for the other side.
    ///
    /// # Errors
    /// The system's.
    pub(crate) fn set_patience(&self, patience: Duration) -> io::Result<()> {
        let tcp = match self {
            Stream::Tcp(stream) => stream,
            Stream::Tls(stream) => stream.socket(),
            Stream::Unix(stream) => {
                stream.set_read_timeout(Some(patience))?;
                return stream.set_write_timeout(Some(patience));
            }
        };
        tcp.set_read_timeout(Some(patience))?;
        tcp.set_write_timeout(Some(patience))
    }

    /// Makes reading and writing return instead of waiting.
    ///
    /// # Errors
    /// The system's.
    pub fn set_nonblocking(&mut self) -> io::Result<()> {
        match self {
            Stream::Tcp(stream) => stream.set_nonblocking(true),
            Stream::Unix(stream) => stream.set_nonblocking(true),
            Stream::Tls(stream) => stream.set_nonblocking(),
        }
    }

    /// Whether bytes have been taken that are not yet the system's.
    pub fn wants_write(&self) -> bool {
        matches!(self, Stream::Tls(stream) if stream.wants_write())
    }

    /// Whether to read again after less came than there was room for.
    pub fn may_have_more(&self) -> bool {
        matches!(self, Stream::Tls(_))
    }

    /// Has the system forget the connection when it is closed, so that thousands of them do not keep their ports.
    pub fn forget_on_close(&self) {
        let stream = match self {
            Stream::Tcp(stream) => stream,
            Stream::Tls(stream) => stream.socket(),
            Stream::Unix(_) => return,
        };
        let _ = socket2::SockRef::from(stream).set_linger(Some(Duration::ZERO));
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Stream::Tcp(stream) => stream.as_fd(),
            Stream::Unix(stream) => stream.as_fd(),
            Stream::Tls(stream) => stream.as_fd(),
        }
    }
}

impl Read for Stream {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(stream) => stream.read(buf),
            Stream::Unix(stream) => stream.read(buf),
            Stream::Tls(stream) => stream.read(buf),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(stream) => stream.write(buf),
            Stream::Unix(stream) => stream.write(buf),
            Stream::Tls(stream) => stream.write(buf),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Stream::Tls(stream) => stream.flush(),
            Stream::Tcp(_) | Stream::Unix(_) => Ok(()),
        }
    }
}
