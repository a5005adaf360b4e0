//! An I/O thread reads from its connections, parses commands and writes replies. It never executes
//! commands.
//!
//! Each connection has at most one batch in flight to the executor, and is not read again until
//! that batch returns. If the queue to the executor is full, the thread buffers what it has read
//! and stops reading. When idle, it spins briefly if replies are expected, then sleeps in `epoll`
//! without a timeout.

use super::wire::{Framing, FromIo, ToIo, Wire};
use holdfast_executor::executor::{Close, Flow, IoThreadStats};
use holdfast_queue::{Consumer, Producer, WakeFlag};
use mio::{Events, Interest, Poll, Token, Waker};
use std::io;
use std::sync::Arc;
use std::sync::RwLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const WAKER: Token = Token(usize::MAX);
const EVENTS_MAX: usize = 1024;
/// Maximum number of bytes per read from a connection.
const READ_BYTES: usize = 64 * 1024;
/// Maximum number of bytes written to one connection before serving the others.
const WRITE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum number of executor messages handled before returning to the sockets.
const MESSAGES_MAX: usize = 256;
/// The executor is woken, if it is asleep, each time this many batches have been queued. It can
/// then start on those while this thread reads further connections.
const WAKE_EVERY: usize = 8;

/// How long to busy-wait for replies before sleeping. Most commands take under a microsecond, so a
/// running executor usually replies within this time, which saves it the system call to wake this
/// thread.
const SPIN_DURATION: Duration = Duration::from_micros(5);
/// Retry delay while the queue to the executor is full.
const FULL_PAUSE: Duration = Duration::from_millis(1);
/// Reply buffers that grow beyond this size are not reused.
const KEEP_BYTES: usize = 64 * 1024;

/// Wakes a thread that is sleeping in `epoll`.
#[derive(Debug)]
pub(super) struct Sleeper {
    pub wake_flag: WakeFlag,
    pub waker: Arc<Waker>,
}

impl Sleeper {
    /// Wakes the thread if it is asleep. Call this after pushing to one of its queues.
    pub fn wake(&self) {
        if self.wake_flag.must_wake()
            && let Err(e) = self.waker.wake()
        {
            // The thread would otherwise sleep forever.
            panic!("failed to wake a thread: {e}");
        }
    }
}

/// The state that an I/O thread shares with the executor thread.
#[derive(Debug)]
pub(super) struct Seen {
    pub sleeper: Sleeper,
    /// The thread's `pthread_t`, or 0 until it has started.
    pub pthread: AtomicU64,
    /// Protocol limits for client input. Updated when the configuration changes.
    pub framing: RwLock<Framing>,
    /// Incremented whenever `framing` changes.
    pub framing_version: AtomicU64,
    pub reads: AtomicU64,
    pub writes: AtomicU64,
}

impl Seen {
    pub fn stats(&self, used: bool) -> IoThreadStats {
        IoThreadStats {
            used,
            active: !self.sleeper.wake_flag.is_asleep(),
            cpu_us: match self.pthread.load(Ordering::Acquire) {
                0 => 0,
                pthread => cpu_us_of(pthread as libc::pthread_t),
            },
            reads: self.reads.load(Ordering::Relaxed),
            writes: self.writes.load(Ordering::Relaxed),
        }
    }
}

/// Returns the CPU time of a running thread, in microseconds.
fn cpu_us_of(thread: libc::pthread_t) -> u64 {
    let mut clock = 0;
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the thread runs until it is stopped by the executor thread, which is the caller. Both
    // pointers are valid for writes.
    unsafe {
        if libc::pthread_getcpuclockid(thread, &raw mut clock) == 0 {
            libc::clock_gettime(clock, &raw mut time);
        }
    }
    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1000
}

/// The state of one I/O thread. See the module documentation.
pub(super) struct IoThread {
    poll: Poll,
    seen: Arc<Seen>,
    executor: Arc<Sleeper>,
    to_executor: Producer<FromIo>,
    from_executor: Consumer<ToIo>,
    /// Connections by index. Entries for other threads' connections are `None`.
    wires: Vec<Option<Box<Wire>>>,
    /// Connections that may have data to read.
    ready: Vec<u32>,
    /// Connections with output left over after reaching `WRITE_BYTES_MAX`.
    unwritten: Vec<u32>,
    /// Messages that did not fit into the executor's queue. No connection is read while this is
    /// non-empty.
    unsent: Vec<FromIo>,
    /// Number of messages queued since the executor was last woken.
    quiet: usize,
    /// Approximate number of batches expected back from the executor soon.
    expected: usize,
    buffer: Box<[u8]>,
    framing: Framing,
    framing_version: u64,
    stopping: bool,
}

impl IoThread {
    /// Creates an I/O thread's state, to be run on a dedicated thread.
    ///
    /// # Errors
    /// Fails if no file descriptors are available.
    pub fn new(
        framing: Framing,
        executor: Arc<Sleeper>,
        to_executor: Producer<FromIo>,
        from_executor: Consumer<ToIo>,
    ) -> io::Result<(IoThread, Arc<Seen>)> {
        let poll = Poll::new()?;
        let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
        let wake_flag = WakeFlag::default();
        let seen = Arc::new(Seen {
            sleeper: Sleeper { wake_flag, waker },
            pthread: AtomicU64::new(0),
            framing: RwLock::new(framing),
            framing_version: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            writes: AtomicU64::new(0),
        });
        let thread = IoThread {
            poll,
            seen: seen.clone(),
            executor,
            to_executor,
            from_executor,
            wires: Vec::new(),
            ready: Vec::new(),
            unwritten: Vec::new(),
            unsent: Vec::new(),
            quiet: 0,
            expected: 0,
            buffer: vec![0; READ_BYTES].into_boxed_slice(),
            framing,
            framing_version: 0,
            stopping: false,
        };
        Ok((thread, seen))
    }

    /// Runs the event loop until `ToIo::Stop` arrives.
    pub fn run(mut self) {
        // SAFETY: `pthread_self` takes no arguments and always succeeds.
        let me = unsafe { libc::pthread_self() };
        self.seen.pthread.store(me as u64, Ordering::Release);
        let mut events = Events::with_capacity(EVENTS_MAX);
        loop {
            let busy = self.turn();
            if self.stopping {
                return;
            }
            if !busy && self.expected > 0 && self.wait_awake() {
                continue;
            }
            let timeout = if busy {
                Some(Duration::ZERO)
            } else {
                self.seen.sleeper.wake_flag.lie_down();
                match (self.from_executor.is_empty(), self.unsent.is_empty()) {
                    (false, _) => Some(Duration::ZERO),
                    (true, false) => Some(FULL_PAUSE),
                    (true, true) => None,
                }
            };
            let polled = self.poll.poll(&mut events, timeout);
            if !busy {
                self.seen.sleeper.wake_flag.get_up();
            }
            match polled {
                Ok(()) => {}
                Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                Err(e) => panic!("epoll failed in an I/O thread: {e}"),
            }
            for event in &events {
                if event.token() == WAKER {
                    continue;
                }
                let index = event.token().0 as u32;
                if event.is_read_closed()
                    && let Some(Some(wire)) = self.wires.get_mut(index as usize)
                {
                    wire.flow.on_hang_up();
                    if !std::mem::replace(&mut wire.peer_closed, true) {
                        let conn = wire.conn;
                        self.send(FromIo::HungUp(conn));
                    }
                }
                if event.is_writable() {
                    self.write(index);
                }
                if event.is_readable() || event.is_read_closed() || event.is_error() {
                    self.want_read(index);
                }
            }
        }
    }

    /// Spins for about as long as a wakeup would take. Returns whether a message from the executor
    /// arrived.
    fn wait_awake(&mut self) -> bool {
        let begin = Instant::now();
        while self.from_executor.is_empty() {
            if begin.elapsed() >= SPIN_DURATION {
                self.expected = 0;
                return false;
            }
            (0..8).for_each(|_| std::hint::spin_loop());
        }
        true
    }

    /// Runs one iteration of the event loop. Returns whether work remains.
    fn turn(&mut self) -> bool {
        let version = self.seen.framing_version.load(Ordering::Acquire);
        if version != self.framing_version {
            self.framing_version = version;
            if let Ok(framing) = self.seen.framing.read() {
                self.framing = *framing;
            }
        }
        let mut messages = 0;
        while messages < MESSAGES_MAX {
            let Some(message) = self.from_executor.pop() else {
                break;
            };
            messages += 1;
            self.on_message(message);
        }
        for index in std::mem::take(&mut self.unwritten) {
            self.write(index);
        }
        self.send_unsent();
        self.read_all();
        self.wake_executor();
        messages == MESSAGES_MAX
            || !self.unwritten.is_empty()
            || (!self.ready.is_empty() && self.unsent.is_empty())
            || (!self.unsent.is_empty() && self.to_executor.room() > 0)
    }

    fn wake_executor(&mut self) {
        if self.quiet > 0 {
            self.quiet = 0;
            self.executor.wake();
        }
    }

    fn send(&mut self, message: FromIo) {
        if !self.unsent.is_empty() {
            return self.unsent.push(message);
        }
        match self.to_executor.push(message) {
            Ok(()) => {
                self.quiet += 1;
                if self.quiet == WAKE_EVERY {
                    self.wake_executor();
                }
            }
            Err(back) => self.unsent.push(back),
        }
    }

    fn send_unsent(&mut self) {
        if self.unsent.is_empty() {
            return;
        }
        for message in std::mem::take(&mut self.unsent) {
            self.send(message);
        }
        if !self.unsent.is_empty() {
            // The queue is still full, so make sure that the executor is awake. It does not signal
            // when there is space, so this thread retries after a pause.
            self.executor.wake();
        }
    }

    fn on_message(&mut self, message: ToIo) {
        match message {
            ToIo::Adopt(wire) => self.adopt(wire),
            ToIo::Replies {
                conn,
                mut batch,
                own,
                raw,
                close,
            } => {
                let index = conn.index;
                let Some(Some(wire)) = self.wires.get_mut(index as usize) else {
                    return;
                };
                if wire.conn != conn {
                    return;
                }
                wire.close = wire.close.max(close);
                let _charge = batch.reply_charge.take();
                let replies = std::mem::take(&mut batch.replies);
                let to_write = !replies.is_empty();
                if own {
                    self.expected = self.expected.saturating_sub(1);
                    wire.raw = raw;
                    wire.take_back(batch);
                }
                match wire.out.back_mut() {
                    _ if !to_write => {}
                    // The client reads slowly. Merge small replies, or the buffers would use more
                    // memory than their contents.
                    Some(last) if last.buf.len() + replies.buf.len() <= KEEP_BYTES => {
                        last.append(replies);
                    }
                    _ => wire.out.push_back(replies),
                }
                if to_write || close != Close::Open {
                    self.write(index);
                }
                if own {
                    self.list(index);
                }
            }
            ToIo::Trim(conn, trim) => {
                if let Some(Some(wire)) = self.wires.get_mut(conn.index as usize)
                    && wire.conn == conn
                {
                    wire.trim(trim);
                }
            }
            ToIo::Close(conn) => {
                if let Some(slot) = self.wires.get_mut(conn.index as usize)
                    && slot.as_ref().is_some_and(|w| w.conn == conn)
                {
                    // Dropping the connection closes the socket, which also deregisters it from
                    // epoll.
                    *slot = None;
                }
            }
            ToIo::Release(conn) => {
                let index = conn.index as usize;
                if let Some(slot) = self.wires.get_mut(index)
                    && slot.as_ref().is_some_and(|w| w.conn == conn)
                    && let Some(mut wire) = slot.take()
                {
                    // Errors can be ignored, since closing the socket also deregisters it.
                    let _ = self.poll.registry().deregister(wire.stream.source());
                    (wire.listed, wire.readable) = (false, true);
                    self.send(FromIo::Released(wire));
                }
            }
            ToIo::Write => self.write_all(),
            ToIo::Stop => {
                self.write_all();
                self.stopping = true;
            }
        }
    }

    fn write_all(&mut self) {
        (0..self.wires.len()).for_each(|index| self.write(index as u32));
    }

    fn adopt(&mut self, mut wire: Box<Wire>) {
        let index = wire.conn.index as usize;
        if self.wires.len() <= index {
            self.wires.resize_with(index + 1, || None);
        }
        let both = Interest::READABLE | Interest::WRITABLE;
        let registered = self
            .poll
            .registry()
            .register(wire.stream.source(), Token(index), both);
        if let Err(e) = registered {
            tracing::warn!("Error registering a client connection: {e}");
            return self.send(FromIo::Closed(wire.conn));
        }
        self.wires[index] = Some(wire);
        self.write(index as u32);
        self.want_read(index as u32);
    }

    fn want_read(&mut self, index: u32) {
        if let Some(Some(wire)) = self.wires.get_mut(index as usize) {
            wire.readable = true;
            self.list(index);
        }
    }

    /// Adds a connection to the ready list if it can be read now.
    fn list(&mut self, index: u32) {
        if let Some(Some(wire)) = self.wires.get_mut(index as usize)
            && wire.readable
            && wire.batch.is_some()
            && wire.close == Close::Open
            && !wire.listed
        {
            wire.listed = true;
            self.ready.push(index);
        }
    }

    fn read_all(&mut self) {
        let mut list = std::mem::take(&mut self.ready);
        for (i, index) in list.iter().enumerate() {
            // The executor can execute or refuse only the input that it has taken.
            let is_ahead =
                holdfast_os::memory::margin() == 0 && self.to_executor.pending() >= WAKE_EVERY;
            if is_ahead || !self.unsent.is_empty() {
                self.ready.extend_from_slice(&list[i..]);
                if is_ahead {
                    self.wake_executor();
                    std::thread::sleep(FULL_PAUSE);
                }
                return;
            }
            self.read(*index);
        }
        if self.ready.is_empty() {
            list.clear();
            self.ready = list;
        }
    }

    /// Reads from a connection once and sends any complete commands to the executor.
    fn read(&mut self, index: u32) {
        let Some(Some(wire)) = self.wires.get_mut(index as usize) else {
            return;
        };
        wire.listed = false;
        if wire.batch.is_none() || wire.close != Close::Open {
            return;
        }
        let ahead = wire.meter.charge_ahead(wire.gathered_capacity());
        wire.flow.set_holds_input(true);
        let len = wire.meter.read_bytes(READ_BYTES);
        let (read, room) = wire.read(&mut self.buffer[..len]);
        if !matches!(read, Ok((1.., _))) {
            wire.flow.set_holds_input(false);
        }
        if ahead.is_some() {
            wire.charge_buffers();
        }
        if wire.flow.is_handshaking() && !wire.stream.is_handshaking() {
            wire.flow.set_handshaking(false);
        }
        let write_too = wire.stream.take_write_ready();
        let n = match read {
            Ok((0, _)) => {
                wire.readable = false;
                let conn = wire.conn;
                return self.send(FromIo::InputOver(conn));
            }
            Ok((n, in_buffer)) => {
                wire.readable = wire.stream.may_have_more(n, room) || wire.peer_closed;
                in_buffer
            }
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                wire.readable = false;
                if write_too {
                    self.write(index);
                }
                return;
            }
            Err(e) if e.kind() == io::ErrorKind::Interrupted => return self.list(index),
            Err(e) => {
                tracing::debug!("Reading from client: {e}");
                return self.close(index);
            }
        };
        let has_input = wire.frame(&self.buffer[..n], &self.framing);
        drop(ahead);
        if has_input && let Some(batch) = wire.batch.take() {
            let conn = wire.conn;
            self.seen.reads.fetch_add(1, Ordering::Relaxed);
            self.expected += 1;
            self.send(FromIo::Requests(conn, batch));
        } else if !wire.can_grow() {
            tracing::warn!("Evicting client: its input does not fit into the node's memory");
            return self.close(index);
        } else {
            wire.flow.set_holds_input(false);
            let (conn, grown) = (wire.conn, wire.has_grown());
            self.list(index);
            if grown {
                self.send(FromIo::Look(conn));
            }
        }
        if write_too {
            self.write(index);
        }
    }

    fn write(&mut self, index: u32) {
        let Some(Some(wire)) = self.wires.get_mut(index as usize) else {
            return;
        };
        if wire.stream.wants_write()
            && let Err(e) = wire.stream.flush()
        {
            tracing::debug!("Writing to client: {e}");
            return self.close(index);
        }
        let mut written = 0;
        while let Some(replies) = wire.out.front_mut() {
            if replies.is_empty() {
                if let Some(replies) = wire.out.pop_front() {
                    // Recycle the buffer for later replies.
                    wire.keep_replies(replies, KEEP_BYTES);
                }
                continue;
            }
            if written >= WRITE_BYTES_MAX {
                self.unwritten.push(index);
                break;
            }
            match wire.stream.write_parts(replies.parts()) {
                // Sockets never accept zero bytes, but break anyway to rule out an infinite loop.
                Ok((0, _)) => break,
                Ok((n, full)) => {
                    replies.on_written(n);
                    written += n;
                    if full {
                        break;
                    }
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => {
                    tracing::debug!("Writing to client: {e}");
                    return self.close(index);
                }
            }
        }
        wire.charge_buffers();
        if written > 0 {
            self.seen.writes.fetch_add(1, Ordering::Relaxed);
            if Flow::on_written(&wire.flow, written) {
                let conn = wire.conn;
                self.send(FromIo::Look(conn));
            }
        }
        if let Some(Some(wire)) = self.wires.get(index as usize)
            && wire.close == Close::AfterReplies
            && wire.out.is_empty()
            && !wire.stream.wants_write()
        {
            self.close(index);
        }
    }

    fn close(&mut self, index: u32) {
        if let Some(slot) = self.wires.get_mut(index as usize)
            && let Some(wire) = slot.take()
        {
            let conn = wire.conn;
            // Dropping the connection closes the socket, which also deregisters it from epoll.
            drop(wire);
            self.send(FromIo::Closed(conn));
        }
    }
}
