//! Executes the input that I/O threads have read, and moves connections to and from those threads.

use super::{MioDriver, READING_US_MAX, deregister};
use crate::driver::remote::Event;
use crate::driver::wire::{Framing, Wire};
use holdfast_executor::executor::ConnId;
use holdfast_resp::Limits;

impl MioDriver {
    /// Executes the commands that the I/O threads have read.
    pub(super) fn execute_remote(&mut self) {
        if !self.remotes.exist() || !self.executor.takes_input() {
            return;
        }
        let (clock, end_us) = (&self.clock, self.executor.core.now.mono_us + READING_US_MAX);
        let is_late = || clock.now().mono_us >= end_us;
        if self.remotes.execute(&mut self.executor, is_late) {
            self.handle_remote_events();
        }
    }

    /// Handles the events of the connections that have no unexecuted batch.
    pub(super) fn handle_remote_events(&mut self) {
        for event in std::mem::take(&mut self.remote_events) {
            match event {
                _ if self.remotes.has_arrived(event.conn()) => self.remote_events.push(event),
                Event::InputOver(conn) => {
                    self.executor.on_input_over(conn);
                    self.executor.core.mark_dirty(conn);
                }
                Event::Closed(conn) => {
                    self.remotes.remove(conn);
                    self.executor.on_socket_closed(conn);
                }
                // The connection was closed while in transit between threads.
                Event::Released(wire) if !self.remotes.has(wire.conn) => drop(wire),
                Event::Released(wire)
                    if self.remotes.is_used() && self.may_use_io_thread(wire.conn) =>
                {
                    self.remotes.adopt_again(&mut self.executor, wire);
                }
                Event::Released(wire) => self.take_back(*wire),
            }
        }
    }

    fn may_use_io_thread(&self, conn: ConnId) -> bool {
        let c = self.executor.core.conns.get(conn);
        c.is_none_or(|c| c.may_use_io_thread())
    }

    /// Takes over a connection that an I/O thread has released.
    fn take_back(&mut self, wire: Wire) {
        let conn = wire.conn;
        self.remotes.remove(conn);
        let (stream, unwritten, query) = wire.into_parts();
        if let Some(c) = self.executor.core.conns.get_mut(conn) {
            c.out.write_here(unwritten);
        }
        if let Err(e) = self.keep(conn, stream) {
            tracing::warn!("Error registering a client connection: {e}");
            return self.executor.on_closed(conn);
        }
        if !query.is_empty() {
            self.executor.on_bytes(conn, &query);
        }
        self.executor.core.mark_dirty(conn);
        self.want_read(conn.index);
    }

    /// Adjusts the number of I/O threads to `io-threads`, which includes this thread in its count.
    pub(super) fn set_io_threads(&mut self) {
        let count = usize::try_from(self.executor.core.config.int("io-threads") - 1).unwrap_or(0);
        let before = self.remotes.used();
        if count == before {
            return;
        }
        let framing = self.framing();
        if let Err(e) = self.remotes.set_used(count, framing) {
            tracing::warn!("Can't start I/O threads: {e}");
        }
        self.executor.io_threads = Some(self.remotes.stats());
        self.remotes.recall();
        if !self.remotes.is_used() {
            return;
        }
        for slot in &mut self.sockets {
            if let Some(mut socket) = slot.take() {
                deregister(self.poll.registry(), &mut socket.stream);
                self.remotes
                    .adopt(&mut self.executor, socket.conn, socket.stream);
            }
        }
        self.unread.clear();
        self.stalled.clear();
    }

    /// Returns the parser settings and input limits for the I/O threads.
    pub(super) fn framing(&self) -> Framing {
        Framing {
            table: self.executor.core.table,
            limits: Limits {
                bulk_bytes_max: self.executor.core.settings.bulk_bytes_max,
                authenticated: true,
            },
            query_bytes_max: self.executor.core.settings.query_buffer_bytes_max,
        }
    }
}
