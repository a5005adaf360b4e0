//! Accepts clients, and limits their TLS handshakes.

use super::MioDriver;
use crate::driver::listeners::Listener;
use crate::driver::stream::Stream;
use holdfast_executor::executor::{AcceptInfo, Close};
use holdfast_net::tls::HANDSHAKE_LIMIT;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;

/// Approximate limit on concurrent TLS handshakes. Beyond it, the oldest are aborted.
const HANDSHAKES_MAX: usize = 1024;
/// Length of the handshake list at which finished handshakes are purged from it.
const HANDSHAKES_LISTED_MAX: usize = 4 * HANDSHAKES_MAX;
/// How long accepting is paused after the process runs out of file descriptors.
const ACCEPT_PAUSE_MS: u64 = 100;

impl MioDriver {
    pub(super) fn can_accept(&self) -> bool {
        self.accept_pending && self.executor.core.now.mono_ms() >= self.accept_not_before_ms
    }

    pub(super) fn accept(&mut self) {
        let settings = &self.executor.core.settings;
        let mut room = self.catch_up.portion(settings.accepts_per_turn_max);
        let mut tls_room = settings.tls_accepts_per_turn_max;
        self.accept_not_before_ms = 0;
        let mut pending = false;
        for i in 0..self.listeners.len() {
            let tls = matches!(self.listeners[i], Listener::Tls(..));
            loop {
                let room = if tls { &mut tls_room } else { &mut room };
                if *room == 0 {
                    pending = true;
                    break;
                }
                *room -= 1;
                let accepted = self.listeners[i].accept();
                match accepted {
                    Ok((stream, info)) => self.add(stream, info),
                    Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                        // No client was waiting, so this attempt must not count against the accept
                        // limit, which the listeners share. Otherwise empty attempts could use up
                        // the limit, clients would seem to be still waiting, and the event loop
                        // would spin.
                        *room += 1;
                        break;
                    }
                    Err(e)
                        if matches!(
                            e.kind(),
                            io::ErrorKind::Interrupted | io::ErrorKind::ConnectionAborted
                        ) => {}
                    Err(e) => {
                        tracing::warn!("Accepting client connection: {e}");
                        self.accept_not_before_ms =
                            self.executor.core.now.mono_ms() + ACCEPT_PAUSE_MS;
                        return;
                    }
                }
            }
        }
        self.accept_pending = pending;
    }

    /// Adds a client whose traffic the control thread relays from another node.
    pub(super) fn add_tunneled(&mut self, socket: UnixStream, peer: SocketAddr) {
        let info = AcceptInfo {
            peer: Some(peer),
            fd: socket.as_raw_fd(),
            ..AcceptInfo::default()
        };
        if !self.executor.is_draining() {
            self.add(Stream::Unix(mio::net::UnixStream::from_std(socket)), info);
        }
    }

    fn add(&mut self, mut stream: Stream, info: AcceptInfo) {
        stream.set_options(self.executor.core.settings.tcp_keepalive_s);
        let conn = match self.executor.on_accept(info) {
            Ok(conn) => conn,
            Err(text) => {
                // Best effort: if the socket buffer is full, the rejected peer gets no error
                // message.
                let _ = stream.write(text);
                return;
            }
        };
        if self.catch_up.is_active() {
            self.catch_up.unexamined.push(conn);
        }
        if stream.is_handshaking() {
            let limit = HANDSHAKE_LIMIT.as_millis() as u64;
            self.handshakes
                .push_back((self.executor.core.now.mono_ms() + limit, conn));
        }
        if self.remotes.is_used() {
            return self.remotes.adopt(&mut self.executor, conn, stream);
        }
        if let Err(e) = self.keep(conn, stream) {
            tracing::warn!("Error registering a client connection: {e}");
            self.executor.on_closed(conn);
        }
    }

    /// Aborts TLS handshakes that have timed out, and the oldest ones if there are too many.
    pub(super) fn end_handshakes(&mut self) {
        let now = self.executor.core.now.mono_ms();
        let mut too_many = false;
        if self.handshakes.len() > HANDSHAKES_LISTED_MAX {
            let sockets = &self.sockets;
            let remotes = &self.remotes;
            self.handshakes.retain(|(_, conn)| {
                remotes.is_handshaking(*conn) || matches!(sockets.get(conn.index as usize), Some(Some(s)) if s.conn == *conn && s.stream.is_handshaking())
            });
            too_many = self.handshakes.len() > HANDSHAKES_MAX;
        }
        while let Some((deadline, conn)) = self.handshakes.front().copied() {
            let index = conn.index;
            let remote = self.remotes.is_handshaking(conn);
            let waiting = match self.sockets.get_mut(index as usize) {
                Some(Some(s)) if s.conn == conn && s.stream.is_handshaking() => Some(s),
                _ => None,
            };
            let is_due = now >= deadline || too_many && self.handshakes.len() > HANDSHAKES_MAX;
            if (remote || waiting.is_some()) && !is_due {
                return;
            }
            if let Some(socket) = waiting {
                let reason = match now < deadline {
                    true => "too many TLS handshakes in progress",
                    false => "the TLS handshake took too long",
                };
                socket.stream.log_failure(&reason);
                self.close(index);
            } else if remote {
                if let Some(c) = self.executor.core.conns.get_mut(conn) {
                    c.close_when(Close::Now);
                }
                self.executor.core.mark_dirty(conn);
            }
            self.handshakes.pop_front();
        }
    }
}
