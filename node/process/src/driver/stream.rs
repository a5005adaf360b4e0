//! Client streams over TCP, Unix sockets and TLS.
//!
//! TCP sockets are read and written without libc, which avoids the overhead of its thread
//! cancellation checks.

use holdfast_net::tls::session::TlsStream;
use holdfast_os::resources::has_unacknowledged_output;
use mio::event::Source;
use mio::net::{TcpStream, UnixStream};
use rustix::buffer::spare_capacity;
use rustix::net::{RecvFlags, SendFlags, recv, send};
use std::cell::RefCell;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::SocketAddr;
use std::time::Duration;

/// Maximum number of decrypted bytes per TLS read.
const TLS_READ_BYTES: usize = 64 << 10;
/// Maximum number of slices per vectored write.
const PARTS_MAX: usize = 64;
/// Output up to this size is copied into one buffer and written in one piece. Copying into cached
/// memory costs less than the kernel's handling of scattered slices. Measured with strings of 16 to
/// 256 KiB.
const COALESCE_BYTES_MAX: usize = 128 << 10;

thread_local! {
    static COALESCE_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Writes the first part over TLS. A short part is merged with those after it, because each write
/// produces its own TLS record.
fn write_tls_parts(tls: &mut TlsStream<TcpStream>, parts: &[IoSlice<'_>]) -> io::Result<usize> {
    const SHORT: usize = 16 << 10;
    const ENOUGH: usize = 64 << 10;
    match parts.first() {
        Some(first) if first.len() >= SHORT => tls.write(first),
        _ => COALESCE_BUFFER.with_borrow_mut(|bytes| {
            bytes.clear();
            for part in parts {
                let room = ENOUGH - bytes.len();
                bytes.extend_from_slice(&part[..part.len().min(room)]);
            }
            tls.write(bytes)
        }),
    }
}

/// A non-blocking client socket.
pub(super) enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
    /// The handshake is driven by [`Stream::read`]. Boxed because it is much larger than the other
    /// variants.
    Tls(Box<TlsStream<TcpStream>>),
}

impl Stream {
    /// Returns the event source to register with epoll.
    pub(super) fn source(&mut self) -> &mut dyn Source {
        match self {
            Stream::Tcp(s) => s,
            Stream::Unix(s) => s,
            Stream::Tls(s) => s.socket(),
        }
    }

    /// Reads the available bytes. Afterwards, check [`Stream::may_have_more`] and
    /// [`Stream::take_write_ready`].
    ///
    /// # Errors
    /// Returns any I/O error, including `WouldBlock` if no data is available.
    pub(super) fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(s) => Ok(recv(&*s, buf, RecvFlags::empty())?.0),
            Stream::Unix(s) => s.read(buf),
            Stream::Tls(s) => {
                let accepting = s.is_handshaking();
                let result = s.read(buf);
                if accepting
                    && let Err(e) = &result
                    && !matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
                {
                    self.log_failure(e);
                }
                result
            }
        }
    }

    /// Like [`Stream::read`], but appends to the spare capacity of `buf`. Also returns the capacity
    /// that was offered.
    ///
    /// # Errors
    /// See [`Stream::read`].
    pub(super) fn read_behind(&mut self, buf: &mut Vec<u8>) -> (io::Result<usize>, usize) {
        let have = buf.len();
        let room = buf.capacity() - have;
        let read = match self {
            Stream::Tcp(s) => recv(&*s, spare_capacity(buf), RecvFlags::empty()).map(|(n, _)| n),
            Stream::Unix(s) => rustix::io::read(&*s, spare_capacity(buf)),
            Stream::Tls(_) => {
                let room = room.min(TLS_READ_BYTES);
                buf.resize(have + room, 0);
                let read = self.read(&mut buf[have..]);
                buf.truncate(have + read.as_ref().map_or(0, |n| *n));
                return (read, room);
            }
        };
        (read.map_err(io::Error::from), room)
    }

    /// Writes as much of `buf` as the socket accepts.
    ///
    /// # Errors
    /// Returns any I/O error, including `WouldBlock` if the socket buffer is full.
    pub(super) fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(s) => Ok(send(&*s, buf, SendFlags::NOSIGNAL)?),
            Stream::Unix(s) => s.write(buf),
            Stream::Tls(s) => s.write(buf),
        }
    }

    /// Writes as much of `parts` as the socket accepts. Returns the number of bytes written and
    /// whether the socket buffer is full, in which case a writable event will follow.
    ///
    /// # Errors
    /// See [`Stream::write`].
    pub(super) fn write_parts<'a>(
        &mut self,
        mut parts: impl Iterator<Item = &'a [u8]>,
    ) -> io::Result<(usize, bool)> {
        let first = parts.next().unwrap_or_default();
        let Some(second) = parts.next() else {
            let n = self.write(first)?;
            return Ok((n, n < first.len() && !self.is_tls()));
        };
        let mut slices = [IoSlice::new(&[]); PARTS_MAX];
        let mut count = 0;
        let mut offered = 0;
        for part in [first, second].into_iter().chain(parts).take(PARTS_MAX) {
            slices[count] = IoSlice::new(part);
            count += 1;
            offered += part.len();
        }
        let slices = &slices[..count];
        if offered <= COALESCE_BYTES_MAX {
            return COALESCE_BUFFER.with_borrow_mut(|bytes| {
                bytes.clear();
                slices.iter().for_each(|part| bytes.extend_from_slice(part));
                let n = self.write(bytes)?;
                Ok((n, n < offered && !self.is_tls()))
            });
        }
        let n = match self {
            Stream::Tcp(s) => s.write_vectored(slices)?,
            Stream::Unix(s) => s.write_vectored(slices)?,
            Stream::Tls(s) => return Ok((write_tls_parts(s, slices)?, false)),
        };
        Ok((n, n < offered))
    }

    /// Returns whether the stream uses TLS, where a short write does not imply a full socket
    /// buffer.
    pub(super) fn is_tls(&self) -> bool {
        matches!(self, Stream::Tls(_))
    }

    /// Returns whether another read may yield data without a new readiness event, given that the
    /// last read returned `n` of a possible `room` bytes.
    pub(super) fn may_have_more(&self, n: usize, room: usize) -> bool {
        match self {
            Stream::Tcp(_) | Stream::Unix(_) => n == room,
            Stream::Tls(s) => s.may_have_more(),
        }
    }

    /// Returns whether the stream has internally buffered output to [flush](Stream::flush) once the
    /// socket is writable.
    pub(super) fn wants_write(&self) -> bool {
        match self {
            Stream::Tcp(_) | Stream::Unix(_) => false,
            Stream::Tls(s) => s.wants_write(),
        }
    }

    /// Returns whether closing could lose written output. Input that arrives at a closed TCP socket
    /// causes a reset, which discards what the kernel has not delivered yet.
    pub(super) fn is_delivering(&mut self) -> bool {
        let socket = match self {
            Stream::Tcp(s) => s,
            Stream::Tls(s) => s.socket(),
            Stream::Unix(_) => return false,
        };
        has_unacknowledged_output(socket) && socket.peer_addr().is_ok()
    }

    /// Writes previously accepted output that did not fit into the socket buffer.
    ///
    /// # Errors
    /// Returns any I/O error except `WouldBlock`.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        match self {
            Stream::Tcp(_) | Stream::Unix(_) => Ok(()),
            Stream::Tls(s) => s.flush(),
        }
    }

    /// Returns whether a write that was waiting for the handshake can now proceed, and clears that
    /// flag. No readiness event reports this.
    pub(super) fn take_write_ready(&mut self) -> bool {
        match self {
            Stream::Tcp(_) | Stream::Unix(_) => false,
            Stream::Tls(s) => s.take_write_ready(),
        }
    }

    /// Returns whether the TLS handshake, which is subject to a timeout, is still in progress.
    pub(super) fn is_handshaking(&self) -> bool {
        match self {
            Stream::Tcp(_) | Stream::Unix(_) => false,
            Stream::Tls(s) => s.is_handshaking(),
        }
    }

    /// Logs why a TLS handshake failed.
    pub(super) fn log_failure(&mut self, reason: &dyn std::fmt::Display) {
        if let Stream::Tls(s) = self {
            let text = |a: io::Result<SocketAddr>| a.map_or("?".into(), |a| a.to_string());
            let (peer, local) = (text(s.socket().peer_addr()), text(s.socket().local_addr()));
            tracing::debug!(
                "Error accepting a client connection: {reason} (addr={peer} laddr={local})"
            );
        }
    }

    /// Sets `TCP_NODELAY`, and enables keepalive probes after `keepalive_s` idle seconds unless it
    /// is 0.
    pub(super) fn set_options(&mut self, keepalive_s: u64) {
        let s = match self {
            Stream::Tcp(s) => s,
            Stream::Tls(s) => s.socket(),
            Stream::Unix(_) => return,
        };
        // The connection still works if an option cannot be set.
        let _ = s.set_nodelay(true);
        if keepalive_s > 0 {
            let alive = socket2::TcpKeepalive::new()
                .with_time(Duration::from_secs(keepalive_s))
                .with_interval(Duration::from_secs((keepalive_s / 3).max(1)))
                .with_retries(3);
            let _ = socket2::SockRef::from(&*s).set_tcp_keepalive(&alive);
        }
    }
}
