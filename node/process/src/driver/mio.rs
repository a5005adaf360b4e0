//! The production driver: a single `epoll` loop that executes all commands. It also reads and
//! writes client sockets, unless I/O threads (`io-threads`) own them.
//!
//! Each iteration of the loop (a turn) polls, accepts connections, reads from every readable
//! connection and executes its commands, runs the executor's end-of-turn work, and writes to every
//! connection with pending output.
//!
//! Readiness is edge-triggered. A connection that was not drained stays in `unread`, and one that
//! must not be read for now, because its commands are waiting, stays in `stalled`.

mod accept;
mod closed;
mod threads;

use super::Clock;
use super::alarm::Alarm;
use super::catch_up::{CatchUp, has_unread};
use super::hang_ups::HangUps;
use super::io_thread::Sleeper;
use super::links::{Links, is_link};
use super::listeners::{Listener, listeners};
use super::remote::{Event, Remotes};
use super::stream::Stream;
use super::yielding::Yielding;
use holdfast_control::forwarding::Ends;
use holdfast_executor::executor::{Close, ConnId, Executor, READS_MAX, Read, RunState};
use holdfast_executor::mailbox::{ExecutorHandle, ExecutorInbox, ToExecutor, Wake, executor_queue};
use holdfast_net::tls::Tls;
use holdfast_os::proc_title::ProcTitle;
use holdfast_os::resources::thread_cpu_us;
use holdfast_queue::WakeFlag;
use mio::{Events, Interest, Poll, Registry, Token, Waker};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

const WAKER: Token = Token(0);
const ALARM: usize = 1;
const FIRST_LISTENER: usize = 2;
const FIRST_CONNECTION: usize = 64;
const READS_AND_WRITES: Interest = Interest::READABLE.add(Interest::WRITABLE);
/// Maximum size of one read into the shared buffer.
const READ_BYTES: usize = 64 * 1024;
/// Size of the read that follows a large argument. The next command is likely to have one too, and
/// the part of it that arrives in the shared buffer has to be copied.
const HEAD_BYTES: usize = 2 * 1024;
/// Size of the shared buffer into which several connections are read before any is parsed.
const BUFFER_BYTES: usize = 2 * READ_BYTES;
/// Alignment of each connection's data in the shared buffer, so that connections do not share cache
/// lines.
const READ_ALIGN: usize = 64;
const EVENTS_MAX: usize = 1024;
/// Time budget for reading and executing commands in one event loop iteration. Messages from the
/// control thread are handled only between iterations. Without a limit, thousands of busy clients
/// could delay those messages until the node lost its leadership.
const READING_US_MAX: u64 = 100_000;
/// For this long, a turn reads again from connections that have more input. Large commands need
/// several reads, and their replies can then share one write.
const REREADING_US_MAX: u64 = 500;
/// Maximum number of bytes written to one connection per turn, so that one huge reply does not
/// delay other clients.
const WRITE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// While I/O threads keep the executor busy, its own sockets are polled only once in this many
/// turns.
const TURNS_UNPOLLED_MAX: u32 = 16;
/// Maximum time between two polls while I/O threads keep the executor busy. Messages from the
/// control thread are noticed only when polling, so a longer gap would delay commit notifications
/// and could cost the node its leadership.
const UNPOLLED_US_MAX: u64 = 1000;

struct Socket {
    stream: Stream,
    conn: ConnId,
    /// Whether the connection is in `unread` or `stalled`.
    listed: bool,
    /// Whether the peer has closed its side. If so, keep reading until EOF.
    peer_closed: bool,
    /// Whether the last bytes were read directly into a large argument.
    follows_argument: bool,
    /// Whether epoll reports that the socket is writable. It would do so at once for a new socket,
    /// so this starts only when a write is incomplete. TLS also writes while it reads.
    polls_writes: bool,
}

/// The epoll-based driver. It owns the executor, the listeners and the sockets.
pub struct MioDriver {
    poll: Poll,
    executor: Executor,
    inbox: ExecutorInbox,
    clock: Clock,
    tls: Tls,
    listeners: Vec<Listener>,
    sockets: Vec<Option<Socket>>,
    unread: Vec<u32>,
    stalled: Vec<u32>,
    accept_pending: bool,
    accept_not_before_ms: u64,
    buffer: Box<[u8]>,
    /// The ranges of `buffer` that have been read but not yet parsed.
    reads: Vec<Read>,
    dirty: Vec<ConnId>,
    /// TLS handshakes with their deadlines. May include handshakes that have since finished.
    handshakes: VecDeque<(u64, ConnId)>,
    links: Links,
    remotes: Remotes,
    remote_events: Vec<Event>,
    catch_up: CatchUp,
    turns_unpolled: u32,
    /// The start time of the turn that preceded the most recent poll.
    polled_us: u64,
    title: Option<ProcTitle>,
}

/// The `epoll` instance and the message queue that wakes it, created before the executor.
pub struct Parts {
    poll: Poll,
    inbox: ExecutorInbox,
    waker: Arc<Waker>,
    links: Links,
    to_links: holdfast_executor::forwarding::Links,
}

impl std::fmt::Debug for Parts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Parts")
    }
}

impl std::fmt::Debug for MioDriver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MioDriver")
            .field("executor", &self.executor)
            .finish_non_exhaustive()
    }
}

/// Creates the message queue for an executor that a [`MioDriver`] will run, and the endpoints
/// through which the control thread establishes links.
///
/// # Errors
/// Fails if no file descriptors are available.
pub fn prepare() -> io::Result<(ExecutorHandle, Parts, Ends)> {
    let poll = Poll::new()?;
    let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
    let wakes = waker.clone();
    let wake = move || {
        // This only fails if the executor's epoll is gone, in which case there is nothing to wake.
        let _ = wakes.wake();
    };
    let (handle, inbox) = executor_queue(Wake::Call(Arc::new(wake)));
    let (links, to_links, ends) = Links::new();
    let parts = Parts {
        poll,
        inbox,
        waker,
        links,
        to_links,
    };
    Ok((handle, parts, ends))
}

impl MioDriver {
    /// Creates a driver that listens according to the executor's configuration.
    ///
    /// # Errors
    /// Fails if an address cannot be listened on. The message names the port or path.
    pub fn new(
        parts: Parts,
        mut executor: Executor,
        clock: Clock,
        tls: Tls,
    ) -> io::Result<MioDriver> {
        executor.set_links(parts.to_links);
        let mut driver = MioDriver {
            poll: parts.poll,
            executor,
            inbox: parts.inbox,
            clock,
            tls,
            listeners: Vec::new(),
            sockets: Vec::new(),
            unread: Vec::new(),
            stalled: Vec::new(),
            accept_pending: false,
            accept_not_before_ms: 0,
            buffer: vec![0; BUFFER_BYTES].into_boxed_slice(),
            reads: Vec::with_capacity(READS_MAX),
            dirty: Vec::new(),
            handshakes: VecDeque::new(),
            links: parts.links,
            remotes: Remotes::new(
                Arc::new(Sleeper {
                    wake_flag: WakeFlag::default(),
                    waker: parts.waker,
                }),
                HangUps::new()?,
            ),
            remote_events: Vec::new(),
            catch_up: CatchUp::default(),
            turns_unpolled: 0,
            polled_us: 0,
            title: None,
        };
        driver.set_io_threads();
        driver.listen(false)?;
        // A node that uses the cluster bus, such as a witness, can run without a client listener.
        if driver.listeners.is_empty() && !driver.executor.core.settings.mode.has_bus() {
            let text = "Configured to not listen anywhere, exiting.";
            return Err(io::Error::other(text));
        }
        Ok(driver)
    }

    /// Sets the process title and keeps it in sync with the configuration.
    pub fn set_title(&mut self, title: Option<ProcTitle>) {
        self.title = title;
        self.show_title();
    }

    fn show_title(&mut self) {
        if let Some(title) = &self.title
            && let Err(e) = title.set(&self.executor.core.config.title(title.program()))
        {
            tracing::debug!("Failed to set the process title: {e}");
            self.title = None;
        }
    }

    fn listen(&mut self, runs: bool) -> io::Result<()> {
        let new = listeners(&self.executor.core.config, &self.tls, runs)?;
        self.listeners = new;
        for (i, listener) in self.listeners.iter_mut().enumerate() {
            let token = Token(FIRST_LISTENER + i);
            let registry = self.poll.registry();
            registry.register(listener.source(), token, Interest::READABLE)?;
        }
        self.accept_pending = true;
        Ok(())
    }

    /// Runs the event loop until the executor has shut down.
    ///
    /// # Errors
    /// Fails if `epoll` fails.
    pub fn run(mut self) -> io::Result<Executor> {
        let mut events = Events::with_capacity(EVENTS_MAX);
        let mut alarm = Alarm::new(self.poll.registry(), Token(ALARM))?;
        let mut yielding = Yielding::default();
        let mut log = crate::logging::CatchUp::new();
        loop {
            events.clear();
            let mut sleep = None;
            if self.must_poll() {
                let timeout = self.timeout();
                if !timeout.is_zero() && self.executor.takes_input() {
                    sleep = Some((self.clock.now().mono_us, timeout.as_micros() as u64));
                }
                if !timeout.is_zero()
                    && let Some(due_us) = self.executor.next_entry_us()
                {
                    alarm.set(due_us, self.clock.now().mono_us)?;
                }
                let polled = self.poll.poll(&mut events, Some(timeout));
                self.remotes.get_up();
                match polled {
                    Ok(()) => {}
                    // The process may have been frozen, so this does not count as sleep.
                    Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                    Err(e) => return Err(e),
                }
            }
            self.executor.begin_turn(self.clock.now());
            if let Some((from_us, max_us)) = sleep {
                let slept_us = self.executor.core.now.mono_us.saturating_sub(from_us);
                self.catch_up.on_idle(slept_us.min(max_us));
            }
            let mut woken = false;
            for event in &events {
                match event.token().0 {
                    0 => woken = true,
                    ALARM => {}
                    n if n < FIRST_CONNECTION => self.accept_pending = true,
                    n if is_link(n) => {
                        let is_readable = event.is_readable() || event.is_error();
                        let registry = self.poll.registry();
                        (self.links).on_event(n, is_readable, event.is_writable(), registry);
                    }
                    n => {
                        let index = n - FIRST_CONNECTION;
                        let Some(Some(s)) = self.sockets.get_mut(index) else {
                            continue;
                        };
                        if event.is_read_closed() {
                            s.peer_closed = true;
                            self.executor.on_hang_up(s.conn);
                            if self.catch_up.is_active()
                                && self.executor.core.conns.get(s.conn).is_some_and(has_unread)
                            {
                                self.catch_up.unexamined.push(s.conn);
                            }
                        }
                        let core = &mut self.executor.core;
                        let has_output = core.conns.get(s.conn).is_some_and(|c| !c.out.is_empty());
                        if event.is_writable() && (has_output || s.stream.wants_write()) {
                            core.mark_dirty(s.conn);
                        }
                        if event.is_readable() || event.is_read_closed() || event.is_error() {
                            self.want_read(index as u32);
                        }
                    }
                }
            }
            if woken {
                self.inbox.on_woken();
                let executor = &mut self.executor;
                let tell = |news| executor.on_message(ToExecutor::Forwarding(news));
                self.links.take_made(self.poll.registry(), tell);
                // Later messages wait for the next turn. A sender that follows each answer with
                // another batch or step could otherwise starve the clients.
                for _ in 0..self.inbox.queued() {
                    match self.inbox.try_next() {
                        Some(ToExecutor::Client(socket, peer)) => self.add_tunneled(socket, peer),
                        Some(message) => self.executor.on_message(message),
                        None => break,
                    }
                }
                if self.executor.is_draining() {
                    // Clients that reconnect would otherwise keep the shutdown from completing.
                    self.listeners.clear();
                }
            }
            if self.can_accept() && (self.catch_up.accepts() || !self.executor.takes_input()) {
                self.accept();
            }
            let executor = &mut self.executor;
            let tell = |news| executor.on_message(ToExecutor::Forwarding(news));
            (self.links).read_peers(self.poll.registry(), &mut self.buffer, tell);
            let is_caught_up = self.executor.takes_input() && {
                (self.remotes).receive(
                    &mut self.executor,
                    &mut self.remote_events,
                    self.catch_up.is_active(),
                );
                self.notice_stall();
                !self.catch_up.is_active() || self.drain_closed()
            };
            if is_caught_up {
                self.read_all();
            }
            let executor = &mut self.executor;
            let tell = |news| executor.on_message(ToExecutor::Forwarding(news));
            (self.links).read(self.poll.registry(), &mut self.buffer, tell);
            if is_caught_up {
                self.execute_remote();
            }
            if self.executor.has_background_work() {
                let (before, cpu_before) = (self.clock.now(), thread_cpu_us());
                self.executor.end_turn();
                let took = self.clock.now().mono_us - before.mono_us;
                let cpu = thread_cpu_us().saturating_sub(cpu_before);
                self.executor.note_own_work(took, cpu);
            } else {
                self.executor.end_turn();
            }
            // Apply configuration changes before writing replies, so that they are in effect when
            // the client sees OK.
            if !self.executor.core.for_driver.config_changed.is_empty() {
                self.on_config_changed();
            }
            if std::mem::take(&mut self.executor.core.for_driver.tls_writes_resumed) {
                self.resume_tls_writes();
            }
            log.before_replies();
            self.write_all();
            self.executor.core.on_turn_over();
            self.end_handshakes();
            self.revive_stalled();
            self.remotes.revive_stalled(&mut self.executor);
            self.remotes.end_turn();
            if self.executor.is_indexing() {
                yielding.offer_core(|| self.clock.now().mono_us);
            }
            if self.executor.core.run_state() == RunState::Done {
                // Save before the connections close, since clients take that as the sign that the
                // server can be started again.
                self.executor.save_graphs();
                self.remotes.stop();
                return Ok(self.executor);
            }
        }
    }

    fn must_poll(&mut self) -> bool {
        let turn_us = self.executor.core.now.mono_us;
        let is_due = turn_us.saturating_sub(self.polled_us) >= UNPOLLED_US_MAX;
        let busy = !is_due && self.executor.takes_input() && self.remotes.has_work();
        self.turns_unpolled = match busy {
            true => (self.turns_unpolled + 1) % TURNS_UNPOLLED_MAX,
            false => 0,
        };
        if self.turns_unpolled == 0 {
            self.polled_us = turn_us;
        }
        self.turns_unpolled == 0
    }

    /// Returns the poll timeout. Also marks this thread as about to sleep, so that from now on an
    /// I/O thread with new work wakes it.
    fn timeout(&mut self) -> Duration {
        let come =
            self.remotes.exist() && self.remotes.lie_down() || !self.remote_events.is_empty();
        if (come || self.catch_up.is_active()) && self.executor.takes_input() {
            return Duration::ZERO;
        }
        let timeout = self.timeout_of_own();
        match self.remotes.is_congested() {
            // The queue to an I/O thread is full. It will have space again soon, so retry shortly.
            true => timeout.min(Duration::from_millis(1)),
            false => timeout,
        }
    }

    fn timeout_of_own(&self) -> Duration {
        let can_accept = self.accept_pending && self.accept_not_before_ms == 0;
        if self.executor.core.has_dirty()
            || (!self.unread.is_empty() && self.executor.takes_input())
            || self.links.has_unread()
            || can_accept
        {
            return Duration::ZERO;
        }
        let now = self.clock.now().mono_ms();
        let mut at = self.executor.next_deadline_ms();
        if self.accept_pending {
            // Accepting is paused because the process ran out of file descriptors.
            at = at.min(self.accept_not_before_ms);
        }
        Duration::from_millis(at.saturating_sub(now))
    }

    fn want_read(&mut self, index: u32) {
        if let Some(Some(s)) = self.sockets.get_mut(index as usize)
            && !s.listed
        {
            s.listed = true;
            self.unread.push(index);
        }
    }

    /// Registers a connection with this thread's epoll.
    fn keep(&mut self, conn: ConnId, mut stream: Stream) -> io::Result<()> {
        let token = Token(FIRST_CONNECTION + conn.index as usize);
        let polls_writes = stream.is_tls();
        let interest = match polls_writes {
            true => READS_AND_WRITES,
            false => Interest::READABLE,
        };
        (self.poll.registry()).register(stream.source(), token, interest)?;
        let index = conn.index as usize;
        if self.sockets.len() <= index {
            self.sockets.resize_with(index + 1, || None);
        }
        self.sockets[index] = Some(Socket {
            stream,
            conn,
            listed: false,
            peer_closed: false,
            follows_argument: false,
            polls_writes,
        });
        Ok(())
    }

    /// Alternates between reading a group of connections and executing their commands. Once the
    /// time budget is used up, the rest are left for the next turn.
    fn read_all(&mut self) {
        let mut list = std::mem::take(&mut self.unread);
        let (mut next, mut start_us) = (0, None);
        while next < list.len() && self.executor.takes_input() {
            let mut at = 0;
            while let Some(&index) = list.get(next)
                && self.reads.len() < READS_MAX
                && at + READ_BYTES <= BUFFER_BYTES
            {
                next += 1;
                if self.read_one(index, &mut at) {
                    self.unread.push(index);
                }
            }
            self.executor.on_reads(&self.reads, &self.buffer);
            self.reads.clear();
            // Avoid reading the clock in the common case of a single group.
            if next == list.len() && self.unread.is_empty() {
                break;
            }
            let now_us = self.clock.now().mono_us;
            match now_us - *start_us.get_or_insert(now_us) {
                // EOF waits for the next turn, because this one may still answer a blocked command.
                ..REREADING_US_MAX => list.extend(self.unread.extract_if(
                    ..,
                    |index| matches!(&self.sockets[*index as usize], Some(s) if !s.peer_closed),
                )),
                READING_US_MAX.. => break,
                _ => {}
            }
        }
        // Connections that were not reached go first in the next turn.
        list.drain(..next);
        list.append(&mut self.unread);
        self.unread = list;
    }

    /// Reads once: directly into a large argument, or else into `buffer` at offset `at`, which is
    /// advanced. Returns whether more data may be available.
    fn read_one(&mut self, index: u32, at: &mut usize) -> bool {
        let Some(Some(socket)) = self.sockets.get_mut(index as usize) else {
            return false;
        };
        let conn = socket.conn;
        if !self.executor.wants_bytes(conn) {
            if self
                .executor
                .core
                .conns
                .get(conn)
                .is_some_and(|c| c.close == Close::Open)
            {
                self.stalled.push(index);
            } else {
                socket.listed = false;
            }
            return false;
        }
        let argument = self.executor.argument_room(conn);
        let is_direct = argument.is_some();
        let (read, room) = match argument {
            Some(argument) => socket.stream.read_behind(argument),
            None => {
                let room = match socket.follows_argument {
                    true => HEAD_BYTES,
                    false => self.executor.read_bytes(READ_BYTES),
                };
                (socket.stream.read(&mut self.buffer[*at..*at + room]), room)
            }
        };
        if socket.stream.take_write_ready() {
            self.executor.core.mark_dirty(conn);
        }
        socket.listed = match read {
            Ok(0) => {
                socket.listed = false;
                self.on_input_over(index);
                return false;
            }
            Ok(n) => {
                socket.follows_argument = is_direct;
                if is_direct {
                    self.executor.on_argument(conn, n);
                } else {
                    let (from, to) = (*at, *at + n);
                    self.reads.push(Read { conn, from, to });
                    *at = to.next_multiple_of(READ_ALIGN);
                }
                socket.stream.may_have_more(n, room) || socket.peer_closed
            }
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => false,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => true,
            Err(e) => {
                tracing::debug!("Reading from client: {e}");
                self.close(index);
                return false;
            }
        };
        socket.listed
    }

    /// Handles EOF from the peer. Any pending replies are written before the connection is closed.
    fn on_input_over(&mut self, index: u32) {
        if let Some(Some(socket)) = self.sockets.get(index as usize)
            && self.executor.on_input_over(socket.conn)
            && !socket.stream.wants_write()
        {
            self.close(index);
        }
    }

    fn revive_stalled(&mut self) {
        if self.stalled.is_empty() {
            return;
        }
        let (executor, sockets) = (&self.executor, &self.sockets);
        let revived = self
            .stalled
            .extract_if(.., |index| match sockets.get(*index as usize) {
                Some(Some(s)) => executor.wants_bytes(s.conn),
                _ => true,
            });
        self.unread.extend(revived);
    }

    fn write_all(&mut self) {
        let mut dirty = std::mem::take(&mut self.dirty);
        self.executor.take_dirty(&mut dirty);
        self.links.write(self.poll.registry());
        for id in &dirty {
            self.write_one(*id);
        }
        self.dirty = dirty;
        while let Some(conn) = self.executor.next_detached() {
            self.remotes.close_socket(conn);
            self.close_socket(conn.index);
        }
    }

    fn write_one(&mut self, id: ConnId) {
        // Check the limit first, so that an oversized reply closes the connection instead of being
        // partly sent.
        self.executor.check_output_limit(id);
        if self.remotes.has(id) {
            return self.remotes.hand_over(&mut self.executor, id);
        }
        let mut written = 0;
        let mut failed = false;
        if let Some(Some(socket)) = self.sockets.get_mut(id.index as usize)
            && socket.conn == id
            && socket.stream.wants_write()
            && let Err(e) = socket.stream.flush()
        {
            tracing::debug!("Writing to client: {e}");
            failed = true;
        }
        while !failed {
            let Some(Some(socket)) = self.sockets.get_mut(id.index as usize) else {
                return;
            };
            let Some(c) = self.executor.core.conns.get_mut(id) else {
                return;
            };
            if c.close == Close::Now {
                failed = true;
                break;
            }
            if !c.out.is_ready() {
                break;
            }
            if written >= WRITE_BYTES_MAX {
                // The socket is still writable, so no new event will arrive. Schedule the rest for
                // the next turn.
                self.executor.core.mark_dirty(id);
                break;
            }
            let is_full = match socket.stream.write_parts(c.out.ready()) {
                // Sockets never accept zero bytes, but stop anyway to rule out an infinite loop.
                Ok((0, _)) => true,
                Ok((n, is_full)) => {
                    self.executor.core.stats.writes += 1;
                    c.out.on_written(n);
                    c.activity.on_sent(n);
                    self.executor.core.stats.bytes_out += n as u64;
                    written += n;
                    is_full
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => true,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => false,
                Err(e) => {
                    tracing::debug!("Writing to client: {e}");
                    failed = true;
                    break;
                }
            };
            if is_full {
                if !std::mem::replace(&mut socket.polls_writes, true) {
                    let token = Token(FIRST_CONNECTION + id.index as usize);
                    let (registry, source) = (self.poll.registry(), socket.stream.source());
                    failed = registry
                        .reregister(source, token, READS_AND_WRITES)
                        .is_err();
                }
                break;
            }
        }
        self.after_write(id, failed);
    }

    /// Resumes TLS writes that were held back. Their sockets are already writable, so no event will
    /// trigger this.
    fn resume_tls_writes(&mut self) {
        for socket in self.sockets.iter().flatten() {
            if socket.stream.is_tls() {
                self.executor.core.mark_dirty(socket.conn);
            }
        }
        self.remotes.write_all();
    }

    fn after_write(&mut self, id: ConnId, failed: bool) {
        let flushed = match self.sockets.get_mut(id.index as usize) {
            Some(Some(socket)) if self.executor.is_draining() => {
                !socket.stream.wants_write() && !socket.stream.is_delivering()
            }
            Some(Some(socket)) => !socket.stream.wants_write(),
            _ => true,
        };
        let done = flushed && self.executor.is_over(id);
        if failed || done {
            self.close(id.index);
        }
    }

    fn close(&mut self, index: u32) {
        if let Some(conn) = self.close_socket(index) {
            self.executor.on_socket_closed(conn);
        }
    }

    fn close_socket(&mut self, index: u32) -> Option<ConnId> {
        let mut socket = self.sockets.get_mut(index as usize)?.take()?;
        deregister(self.poll.registry(), &mut socket.stream);
        self.unread.retain(|i| *i != index);
        self.stalled.retain(|i| *i != index);
        Some(socket.conn)
    }

    /// Applies changed directives to the driver. New listen addresses were already probed before
    /// `CONFIG SET` accepted them.
    fn on_config_changed(&mut self) {
        let changed = std::mem::take(&mut self.executor.core.for_driver.config_changed);
        if changed
            .iter()
            .any(|n| matches!(*n, "port" | "bind" | "tls-port"))
        {
            // Close the old listeners first, so that the same port can be bound on other addresses.
            self.listeners.clear();
            if let Err(e) = self.listen(true) {
                tracing::warn!("Failed listening after CONFIG SET: {e}");
            }
        }
        if changed
            .iter()
            .any(|n| matches!(*n, "port" | "bind" | "tls-port" | "proc-title-template"))
        {
            self.show_title();
        }
        if changed
            .iter()
            .any(|n| matches!(*n, "proto-max-bulk-len" | "client-query-buffer-limit"))
        {
            self.remotes.set_framing(self.framing());
        }
        if changed.contains(&"io-threads") {
            self.set_io_threads();
        }
        if changed.contains(&"bind-source-addr") || changed.contains(&"bind") {
            let source = crate::source_address::source_address(&self.executor.core.config);
            self.tls.connect_from(source);
        }
    }
}

fn deregister(registry: &Registry, stream: &mut Stream) {
    // Errors can be ignored, since closing the socket also deregisters it.
    let _ = registry.deregister(stream.source());
}
