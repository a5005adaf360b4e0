//! The executor's side of the I/O threads: assigns connections to threads and exchanges messages
//! with them.

use super::catch_up::has_unread;
use super::hang_ups::HangUps;
use super::io_thread::{IoThread, Seen, Sleeper};
use super::stream::Stream;
use super::wire::{Framing, FromIo, ToIo, Wire};
use holdfast_executor::executor::{
    Batch, Close, ConnId, Executor, Flow, IoMeter, IoThreadStats, READS_MAX,
};
use holdfast_queue::{Consumer, Producer, ring};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

/// Capacity of the queue in each direction.
const QUEUE_CAPACITY: usize = 4096;
/// Maximum number of batches per I/O thread that are executed in one turn.
const TURN_BATCHES: usize = 128;
/// Maximum number of unwritten bytes per connection at its I/O thread. Beyond this, no more output
/// is handed over.
const IN_FLIGHT_MAX: usize = 256 * 1024;
/// Number of queued messages after which a sleeping thread is woken before the end of the turn.
const WAKE_EVERY: usize = 8;

/// The executor's record of a connection that an I/O thread owns.
#[derive(Debug)]
struct Remote {
    conn: ConnId,
    thread: usize,
    flow: Arc<Flow>,
    /// The connection's batch, held here while the connection must not be read.
    batch: Option<Box<Batch>>,
    /// Whether the thread was asked to close the connection. No more output is sent to it.
    closing: bool,
    /// Whether the connection is being recalled from its thread.
    leaving: bool,
    /// Whether the connection is in the `stalled` list.
    stalled: bool,
}

struct Thread {
    to: Producer<ToIo>,
    from: Consumer<FromIo>,
    seen: Arc<Seen>,
    /// Messages that did not fit into the queue.
    unsent: VecDeque<ToIo>,
    /// Number of messages queued since the thread was last woken.
    quiet: usize,
    handle: Option<JoinHandle<()>>,
}

impl Thread {
    fn send(&mut self, message: ToIo) {
        if self.unsent.is_empty() {
            match self.to.push(message) {
                Ok(()) => self.quiet += 1,
                Err(back) => self.unsent.push_back(back),
            }
        } else {
            self.unsent.push_back(message);
        }
        if self.quiet >= WAKE_EVERY {
            self.wake();
        }
    }

    fn wake(&mut self) {
        if self.quiet > 0 {
            self.quiet = 0;
            self.seen.sleeper.wake();
        }
    }
}

/// All I/O threads and their connection assignments. The clients' state stays in the executor's
/// connection table.
pub(super) struct Remotes {
    me: Arc<Sleeper>,
    threads: Vec<Thread>,
    /// Number of threads that are assigned connections.
    used: usize,
    next: usize,
    /// Indexed by connection index.
    conns: Vec<Option<Remote>>,
    /// Connections that must not be read for now.
    stalled: Vec<ConnId>,
    /// The batches received in the current turn. Between turns, those that the last turn had no
    /// time to execute.
    arrived: Vec<(ConnId, Box<Batch>)>,
    hang_ups: HangUps,
}

/// A message from an I/O thread other than a batch of commands.
pub(super) enum Event {
    InputOver(ConnId),
    Closed(ConnId),
    Released(Box<Wire>),
}

impl Event {
    pub fn conn(&self) -> ConnId {
        match self {
            Event::InputOver(conn) | Event::Closed(conn) => *conn,
            Event::Released(wire) => wire.conn,
        }
    }
}

impl Remotes {
    pub fn new(me: Arc<Sleeper>, hang_ups: HangUps) -> Remotes {
        Remotes {
            me,
            threads: Vec::new(),
            used: 0,
            next: 0,
            conns: Vec::new(),
            stalled: Vec::new(),
            arrived: Vec::new(),
            hang_ups,
        }
    }

    /// Returns whether new connections are assigned to I/O threads.
    pub fn is_used(&self) -> bool {
        self.used > 0
    }

    /// Returns the number of threads that are assigned connections.
    pub fn used(&self) -> usize {
        self.used
    }

    /// Returns whether any I/O thread has been started.
    pub fn exist(&self) -> bool {
        !self.threads.is_empty()
    }

    /// Sets the number of threads that are assigned connections, starting more if needed. Surplus
    /// threads stay asleep.
    ///
    /// # Errors
    /// Fails if the system is out of threads or file descriptors. All existing threads are then
    /// used.
    pub fn set_used(&mut self, count: usize, framing: Framing) -> io::Result<()> {
        while self.threads.len() < count {
            match self.start(framing) {
                Ok(()) => {}
                Err(e) => {
                    self.used = self.threads.len();
                    return Err(e);
                }
            }
        }
        self.used = count;
        Ok(())
    }

    fn start(&mut self, framing: Framing) -> io::Result<()> {
        let (to_executor, from) = ring(QUEUE_CAPACITY);
        let (to, from_executor) = ring(QUEUE_CAPACITY);
        let (thread, seen) = IoThread::new(framing, self.me.clone(), to_executor, from_executor)?;
        let name = format!("io_thd_{}", self.threads.len() + 1);
        let handle = std::thread::Builder::new().name(name).spawn(move || {
            holdfast_os::affinity::join(holdfast_os::affinity::Part::Server);
            thread.run();
        })?;
        self.threads.push(Thread {
            to,
            from,
            seen,
            unsent: VecDeque::new(),
            quiet: 0,
            handle: Some(handle),
        });
        Ok(())
    }

    /// Publishes new input limits to all threads.
    pub fn set_framing(&mut self, framing: Framing) {
        for t in &self.threads {
            if let Ok(mut shared) = t.seen.framing.write() {
                *shared = framing;
            }
            t.seen.framing_version.fetch_add(1, Ordering::Release);
        }
    }

    /// Assigns a connection to an I/O thread.
    pub fn adopt(&mut self, executor: &mut Executor, conn: ConnId, stream: Stream) {
        let thread = self.pick();
        let flow = Arc::new(Flow::default());
        let mut raw = true;
        if let Some(c) = executor.core.conns.get_mut(conn) {
            self.hang_ups.watch(conn, c.info.fd);
            c.out.write_elsewhere(flow.clone());
            raw = !(c.auth.is_authenticated() && c.input.is_empty());
        }
        flow.set_handshaking(stream.is_handshaking());
        let index = conn.index as usize;
        if self.conns.len() <= index {
            self.conns.resize_with(index + 1, || None);
        }
        self.conns[index] = Some(Remote {
            conn,
            thread,
            flow: flow.clone(),
            batch: None,
            closing: false,
            leaving: false,
            stalled: false,
        });
        let mut wire = Box::new(Wire::new(conn, stream, flow, raw));
        wire.meter = IoMeter::new(executor.core.io_accounts());
        self.threads[thread].send(ToIo::Adopt(wire));
        executor.core.mark_dirty(conn);
    }

    /// Reassigns a recalled connection to another thread.
    pub fn adopt_again(&mut self, executor: &mut Executor, wire: Box<Wire>) {
        let thread = self.pick();
        if let Some(remote) = self.get_mut(wire.conn) {
            (remote.thread, remote.leaving) = (thread, false);
            executor.core.mark_dirty(wire.conn);
            self.threads[thread].send(ToIo::Adopt(wire));
        }
    }

    fn pick(&mut self) -> usize {
        self.next = (self.next + 1) % self.used.max(1);
        self.next
    }

    /// Rebalances connections after the number of I/O threads has changed. It asks each thread to
    /// give back the connections that a fresh round-robin assignment would put elsewhere. A thread
    /// that is no longer used gives back all of its connections.
    pub fn recall(&mut self) {
        let mut n = 0;
        for remote in self.conns.iter_mut().flatten() {
            n = (n + 1) % self.used.max(1);
            if (self.used == 0 || remote.thread != n) && !remote.closing && !remote.leaving {
                remote.leaving = true;
                self.threads[remote.thread].send(ToIo::Release(remote.conn));
            }
        }
    }

    /// Announces that this thread is about to sleep. Returns whether there is work to do instead.
    pub fn lie_down(&mut self) -> bool {
        self.me.wake_flag.lie_down();
        self.has_work()
    }

    /// Announces that this thread is awake again.
    pub fn get_up(&mut self) {
        self.me.wake_flag.get_up();
    }

    /// Returns whether any batch or message is waiting to be handled.
    pub fn has_work(&mut self) -> bool {
        !self.arrived.is_empty() || self.threads.iter_mut().any(|t| !t.from.is_empty())
    }

    /// Returns whether any message is waiting for space in a full queue.
    pub fn is_congested(&self) -> bool {
        self.threads.iter().any(|t| !t.unsent.is_empty())
    }

    /// Collects the threads' batches, and appends their other messages to `events`. Unless
    /// `is_catching_up`, it takes one turn's worth, and none while batches are left over.
    pub fn receive(
        &mut self,
        executor: &mut Executor,
        events: &mut Vec<Event>,
        is_catching_up: bool,
    ) {
        let arrived = &mut self.arrived;
        let count = match is_catching_up {
            true => QUEUE_CAPACITY,
            false if arrived.is_empty() => TURN_BATCHES,
            false => return,
        };
        for t in &mut self.threads {
            let full = arrived.len() + count;
            while arrived.len() < full {
                match t.from.pop() {
                    Some(FromIo::Requests(conn, batch)) => arrived.push((conn, batch)),
                    // The writes in `arrived` must not overtake those of a closed connection.
                    Some(FromIo::HungUp(conn)) => executor.on_hang_up(conn),
                    Some(FromIo::InputOver(conn)) => {
                        executor.on_hang_up(conn);
                        events.push(Event::InputOver(conn));
                    }
                    // This event is handled only after the connection's batch has been executed,
                    // so its last commands are not lost.
                    Some(FromIo::Closed(conn)) => {
                        executor.on_hang_up(conn);
                        events.push(Event::Closed(conn));
                    }
                    Some(FromIo::Look(conn)) => executor.core.mark_dirty(conn),
                    Some(FromIo::Released(wire)) => events.push(Event::Released(wire)),
                    None => break,
                }
            }
        }
    }

    /// Executes the received batches. Once `is_late` returns true, the rest are left for the next
    /// turn. Returns whether all were executed.
    pub fn execute(&mut self, executor: &mut Executor, is_late: impl Fn() -> bool) -> bool {
        let mut arrived = std::mem::take(&mut self.arrived);
        let mut done = 0;
        while done < arrived.len() && (done == 0 || !is_late()) {
            let end = arrived.len().min(done + READS_MAX);
            executor.on_batches(&mut arrived[done..end]);
            done = end;
        }
        for executed in arrived.drain(..done) {
            self.keep_batch(executor, executed);
        }
        self.arrived = arrived;
        self.arrived.is_empty()
    }

    /// Executes a connection's batch, if it has arrived. Returns whether an I/O thread may be
    /// reading the connection.
    pub fn execute_one(&mut self, executor: &mut Executor, conn: ConnId) -> bool {
        if let Some(at) = self.arrived.iter().position(|it| it.0 == conn) {
            let mut arrived = self.arrived.remove(at);
            executor.on_batches(std::slice::from_mut(&mut arrived));
            self.keep_batch(executor, arrived);
        }
        self.get_mut(conn).is_some_and(|it| it.batch.is_none())
    }

    /// Keeps an executed batch until [`Self::hand_over`] returns it.
    fn keep_batch(&mut self, executor: &mut Executor, (conn, mut batch): (ConnId, Box<Batch>)) {
        // Drop the batch's references to its large arguments. An argument that was stored as a
        // value is then owned by the keyspace alone.
        batch.large.clear();
        if let Some(remote) = self.get_mut(conn) {
            remote.flow.set_holds_input(false);
            remote.batch = Some(batch);
            executor.core.mark_dirty(conn);
        }
    }

    /// If batches are about to execute, returns the newly closed connections that have commands
    /// which the executor has not seen.
    pub fn take_closed(&self, executor: &Executor) -> Vec<ConnId> {
        if self.arrived.is_empty() {
            return Vec::new();
        }
        let mut closed = self.hang_ups.take();
        closed.retain(|conn| self.has_input(executor, *conn));
        closed
    }

    /// Returns whether the kernel or an I/O thread holds commands of a connection.
    fn has_input(&self, executor: &Executor, conn: ConnId) -> bool {
        let remote = self.conns.get(conn.index as usize).and_then(Option::as_ref);
        // Input moves from the kernel to the thread, so the kernel is asked first.
        (executor.core.conns.get(conn))
            .is_some_and(|c| has_unread(c) || remote.is_some_and(|it| it.flow.holds_input()))
    }

    /// Returns whether a connection has an unexecuted batch.
    pub fn has_arrived(&self, conn: ConnId) -> bool {
        self.arrived.iter().any(|it| it.0 == conn)
    }

    /// Returns the connections that the I/O threads own.
    pub fn all(&self) -> impl Iterator<Item = ConnId> {
        self.conns.iter().flatten().map(|it| it.conn)
    }

    fn get_mut(&mut self, conn: ConnId) -> Option<&mut Remote> {
        let remote = self.conns.get_mut(conn.index as usize)?.as_mut();
        remote.filter(|r| r.conn == conn)
    }

    /// Returns whether an I/O thread owns the connection.
    pub fn has(&self, conn: ConnId) -> bool {
        matches!(self.conns.get(conn.index as usize), Some(Some(r)) if r.conn == conn)
    }

    /// Returns whether the connection belongs to an I/O thread and is still in its TLS handshake.
    pub fn is_handshaking(&self, conn: ConnId) -> bool {
        matches!(self.conns.get(conn.index as usize), Some(Some(r)) if r.conn == conn && r.flow.is_handshaking())
    }

    pub fn remove(&mut self, conn: ConnId) {
        if self.has(conn) {
            self.conns[conn.index as usize] = None;
        }
    }

    /// Closes a connection's socket, if an I/O thread owns it.
    ///
    /// Its index can be reused without waiting for a confirmation. The thread handles messages in
    /// order, so it closes this connection before it receives a new one with the same index.
    pub fn close_socket(&mut self, conn: ConnId) {
        if let Some(thread) = self
            .get_mut(conn)
            .filter(|it| !it.leaving)
            .map(|it| it.thread)
        {
            self.threads[thread].send(ToIo::Close(conn));
        }
        self.remove(conn);
    }

    /// Hands a connection's pending output to its I/O thread, and lets the thread resume reading if
    /// the executor wants more input.
    pub fn hand_over(&mut self, executor: &mut Executor, conn: ConnId) {
        let Some(Some(remote)) = self.conns.get_mut(conn.index as usize) else {
            return;
        };
        let Some(c) = executor.core.conns.get_mut(conn) else {
            return;
        };
        if remote.conn != conn {
            return;
        }
        if c.close == Close::Now {
            self.close_socket(conn);
            return executor.on_closed(conn);
        }
        if remote.leaving || remote.closing {
            return;
        }
        let thread = &mut self.threads[remote.thread];
        if !c.may_use_io_thread() {
            remote.leaving = true;
            return thread.send(ToIo::Release(conn));
        }
        // If the queue is full, skip the trim request. It is repeated the next time the client's
        // buffers are checked.
        if let Some(trim) = c.out.take_trim()
            && thread.unsent.is_empty()
        {
            thread.send(ToIo::Trim(conn, trim));
        }
        let ready = c.out.is_ready();
        let room = !ready || c.out.in_flight() < IN_FLIGHT_MAX || {
            remote.flow.wait_for_room();
            c.out.in_flight() < IN_FLIGHT_MAX
        };
        let raw = !(c.auth.is_authenticated() && c.input.is_empty());
        let mut own = false;
        let mut batch = None;
        if remote.batch.is_some() {
            if executor.wants_bytes(conn) {
                (own, batch) = (true, remote.batch.take());
            } else if !remote.stalled {
                remote.stalled = true;
                self.stalled.push(conn);
            }
        }
        let Some(c) = executor.core.conns.get_mut(conn) else {
            return;
        };
        let mut written = 0;
        let mut vessel = batch;
        if ready && room {
            let vessel = vessel.get_or_insert_default();
            written = c.out.hand_over(&mut vessel.replies);
            c.activity.on_sent(written);
            executor.core.charge_replies(vessel);
        }
        let mut close = Close::Open;
        if executor.is_over(conn) {
            (close, remote.closing) = (Close::AfterReplies, true);
        }
        if written > 0 {
            executor.core.stats.bytes_out += written as u64;
            executor.core.stats.writes += 1;
        }
        if own || written > 0 || remote.closing {
            let batch = vessel.unwrap_or_default();
            thread.send(ToIo::Replies {
                conn,
                batch,
                own,
                raw,
                close,
            });
        }
    }

    /// Resumes reading from stalled connections that can accept input again.
    pub fn revive_stalled(&mut self, executor: &mut Executor) {
        if self.stalled.is_empty() {
            return;
        }
        let conns = &mut self.conns;
        self.stalled.retain(|conn| {
            let Some(Some(remote)) = conns.get_mut(conn.index as usize) else {
                return false;
            };
            if remote.conn != *conn {
                return false;
            }
            let wanted = executor.wants_bytes(*conn);
            if wanted {
                remote.stalled = false;
                executor.core.mark_dirty(*conn);
            }
            !wanted
                && executor
                    .core
                    .conns
                    .get(*conn)
                    .is_some_and(|c| c.close == Close::Open)
        });
    }

    /// Retries messages that did not fit into the queues, and wakes the threads that have new
    /// messages.
    pub fn end_turn(&mut self) {
        for t in &mut self.threads {
            while let Some(message) = t.unsent.pop_front() {
                match t.to.push(message) {
                    Ok(()) => t.quiet += 1,
                    Err(back) => {
                        t.unsent.push_front(back);
                        break;
                    }
                }
            }
            t.wake();
        }
    }

    /// Asks all threads to write their pending output.
    pub fn write_all(&mut self) {
        self.threads.iter_mut().for_each(|t| t.send(ToIo::Write));
    }

    /// Asks all threads to write their pending output and exit, and joins them.
    pub fn stop(&mut self) {
        for t in &mut self.threads {
            t.unsent.push_back(ToIo::Stop);
        }
        self.end_turn();
        for t in &mut self.threads {
            // A thread whose queue is full never gets `Stop`, so leave it to the process exit.
            if t.unsent.is_empty()
                && let Some(handle) = t.handle.take()
            {
                // A panic in the thread has already been logged.
                let _ = handle.join();
            }
        }
    }

    /// Returns a function that collects the threads' statistics for `INFO`.
    pub fn stats(&self) -> Box<dyn Fn() -> Vec<IoThreadStats> + Send> {
        let seen: Vec<Arc<Seen>> = self.threads.iter().map(|t| t.seen.clone()).collect();
        let used = self.used;
        Box::new(move || {
            seen.iter()
                .enumerate()
                .map(|(i, s)| s.stats(i < used))
                .collect()
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use holdfast_executor::commands::Table;
    use holdfast_executor::config::Config;
    use holdfast_executor::executor::{Host, Now};
    use holdfast_executor::mailbox::ControlOut;
    use holdfast_queue::WakeFlag;
    use holdfast_rdb::DumpCodec;
    use holdfast_resp::Limits;
    use mio::{Poll, Token, Waker};
    use std::time::Duration;

    struct NoHost;

    impl Host for NoHost {
        fn sleep(&self, _: Duration) {}

        fn memory(&self) -> (u64, u64) {
            (0, 0)
        }

        fn cpu_seconds(&self) -> (f64, f64) {
            (0.0, 0.0)
        }

        fn seed(&self) -> u64 {
            7
        }
    }

    pub(in crate::driver) fn executor(config: Config) -> Executor {
        let now = Now {
            unix_us: 0,
            mono_us: 0,
        };
        let (codec, control) = (Box::new(DumpCodec::default()), ControlOut::default());
        Executor::new(config, codec, control, Box::new(NoHost), now).unwrap()
    }

    /// Returns one I/O thread that does not run, and has delivered `count` empty batches.
    fn with_batches(count: usize) -> Remotes {
        let me = Arc::new(Sleeper {
            wake_flag: WakeFlag::default(),
            waker: Arc::new(Waker::new(Poll::new().unwrap().registry(), Token(0)).unwrap()),
        });
        let framing = Framing {
            table: Table::shared(),
            limits: Limits::default(),
            query_bytes_max: 1 << 20,
        };
        let (mut to_executor, from) = ring(QUEUE_CAPACITY);
        let (to, from_executor) = ring(QUEUE_CAPACITY);
        for index in 0..count as u32 {
            let message = FromIo::Requests(ConnId { index, serial: 0 }, Box::default());
            assert!(to_executor.push(message).is_ok());
        }
        let (_, seen) = IoThread::new(framing, me.clone(), to_executor, from_executor).unwrap();
        let mut remotes = Remotes::new(me, HangUps::new().unwrap());
        remotes.threads.push(Thread {
            to,
            from,
            seen,
            unsent: VecDeque::new(),
            quiet: 0,
            handle: None,
        });
        remotes
    }

    #[test]
    fn no_batches_are_taken_while_some_are_left_over_except_to_catch_up() {
        let (mut remotes, mut ex) = (with_batches(4 * TURN_BATCHES), executor(Config::default()));
        let receive = |remotes: &mut Remotes, ex: &mut Executor, is_catching_up| {
            remotes.receive(ex, &mut Vec::new(), is_catching_up);
            remotes.arrived.len()
        };
        assert_eq!(receive(&mut remotes, &mut ex, false), TURN_BATCHES);
        assert!(!remotes.execute(&mut ex, || true));
        let left = TURN_BATCHES - READS_MAX;
        assert_eq!(receive(&mut remotes, &mut ex, false), left);
        assert!(remotes.execute(&mut ex, || false));
        assert_eq!(receive(&mut remotes, &mut ex, false), TURN_BATCHES);
        assert_eq!(receive(&mut remotes, &mut ex, true), 3 * TURN_BATCHES);
    }
}
