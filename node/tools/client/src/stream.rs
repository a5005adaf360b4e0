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
    Unix(UnixStream),
    Tls(Box<TlsStream>),
}

impl Stream {
    /// Sets the read and write timeouts.
    ///
    /// # Errors
    /// Returns any error from the operating system.
    pub(crate) fn set_timeouts(&self, time_limit: Duration) -> io::Result<()> {
        let tcp = match self {
            Stream::Tcp(stream) => stream,
            Stream::Tls(stream) => stream.socket(),
            Stream::Unix(stream) => {
                stream.set_read_timeout(Some(time_limit))?;
                return stream.set_write_timeout(Some(time_limit));
            }
        };
        tcp.set_read_timeout(Some(time_limit))?;
        tcp.set_write_timeout(Some(time_limit))
    }

    /// Puts the stream into non-blocking mode.
    ///
    /// # Errors
    /// Returns any error from the operating system.
    pub fn set_nonblocking(&mut self) -> io::Result<()> {
        match self {
            Stream::Tcp(stream) => stream.set_nonblocking(true),
            Stream::Unix(stream) => stream.set_nonblocking(true),
            Stream::Tls(stream) => stream.set_nonblocking(),
        }
    }

    /// Returns `true` if buffered TLS data has not been written to the socket yet.
    pub fn wants_write(&self) -> bool {
        matches!(self, Stream::Tls(stream) if stream.wants_write())
    }

    /// Returns `true` if more data may be available after a short read.
    pub fn may_have_more(&self) -> bool {
        matches!(self, Stream::Tls(_))
    }

    /// Makes closing reset the connection, so that thousands of closed connections do not hold
    /// their ports in `TIME_WAIT`.
    pub fn reset_on_close(&self) {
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
