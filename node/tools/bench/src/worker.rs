//! A worker thread of the load generator, with its clients, their connections and one epoll
//! instance.
//!
//! In a closed loop, a client has one batch of commands in flight and sends the next once all are
//! answered. In an open loop, commands become due on a schedule and go to any free client. If no
//! client is free, the command waits, and the wait counts towards its latency. In a cluster, each
//! client has a connection to every primary, and commands are routed by slot.

use std::io::{self, ErrorKind, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use holdfast_client::Address;
use holdfast_client::cluster::{self, Redirection, Topology};
use rand::RngExt;
use rustix::event::epoll::{self, EventData, EventFlags};

use crate::Failure;
use crate::connection::{Connection, Waiting};
use crate::pacer::{Pacer, timespec};
use crate::plan::{Pace, Plan, Until};
use crate::scanner::ReplyKind;
use crate::tally::Tally;
use crate::template::{Generator, Mix};

/// The interval at which a worker publishes its statistics.
pub(crate) const PUBLISH_NANOS: u64 = 100_000_000;
/// How long to wait for outstanding replies after the run ends.
const DRAIN_NANOS: u64 = 5_000_000_000;
/// The run fails if no reply arrives for this long.
const SILENCE_NANOS: u64 = 60_000_000_000;
/// The maximum number of redirections followed for one command.
const REDIRECTIONS_MAX: u8 = 64;
/// The maximum number of due commands sent before polling for replies again.
const DUE_AT_ONCE: usize = 256;
/// The interval between reconnection attempts.
const RETRY_NANOS: u64 = 100_000_000;
/// The run fails after this many attempts to reach a node that it cannot do without.
const RETRIES_MAX: u32 = 300;
const EVENTS: usize = 512;
const READ_BYTES: usize = 256 * 1024;
const TIMER: u64 = u64::MAX;

/// State shared between the worker threads and the coordinating thread.
#[derive(Default)]
pub(crate) struct Shared {
    /// The start of the run, set once all connections are established.
    pub start: OnceLock<Instant>,
    pub stop: AtomicBool,
    /// The statistics that each worker has published.
    pub tallies: Vec<Mutex<Tally>>,
    pub failure: OnceLock<Failure>,
    /// The time of the last reply, in nanoseconds since the start.
    pub last_reply: AtomicU64,
    /// The CPU time used by the worker threads during the measurement.
    pub busy_nanos: AtomicU64,
}

impl Shared {
    /// Stops the run. Only the first failure is reported.
    pub fn fail(&self, failure: Failure) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = self.failure.set(failure);
    }

    pub fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

#[derive(Clone, Default)]
struct Client {
    /// Connection indices by node index. A connection is created when it is first needed.
    connections: Vec<Option<usize>>,
    in_flight: usize,
}

/// A broken connection that is waiting to be reopened.
#[derive(Default)]
struct Broken {
    number: usize,
    retry_at: u64,
    tries: u32,
}

pub(crate) struct Worker<'a> {
    plan: &'a Plan,
    shared: &'a Shared,
    thread: usize,
    epoll: OwnedFd,
    connections: Vec<Connection>,
    clients: Vec<Client>,
    nodes: Vec<Address>,
    slots: Vec<u16>,
    replicas: Vec<Address>,
    pacer: Option<Pacer>,
    broken: Vec<Broken>,
    generator: Generator<'a>,
    tally: Tally,
    /// The number of measured commands that remain to be sent.
    left: u64,
    in_flight: u64,
    begin: u64,
    end: u64,
    /// Whether the measurement was in progress at the last check.
    measuring: bool,
    scratch: Vec<u8>,
}

/// Returns the share of `all` assigned to thread number `thread` of `threads`.
fn share(all: u64, thread: usize, threads: usize) -> u64 {
    let (thread, threads) = (thread as u64, threads as u64);
    all / threads + u64::from(thread < all % threads)
}

impl<'a> Worker<'a> {
    /// Creates a worker and establishes all of its connections.
    pub fn new(
        plan: &'a Plan,
        mix: &'a Mix,
        shared: &'a Shared,
        topology: Option<&Topology>,
        thread: usize,
    ) -> Result<Worker<'a>, Failure> {
        let load = &plan.load;
        let threads = shared.tallies.len();
        let system = |e: rustix::io::Errno| Failure(format!("epoll: {e}"));
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC).map_err(system)?;
        let begin = load.warm_up.as_nanos() as u64;
        let (end, left) = match load.until {
            Until::Time(time) => (begin + time.as_nanos() as u64, u64::MAX),
            Until::Requests(all) => (u64::MAX, share(all, thread, threads)),
        };
        let clients = share(load.clients as u64, thread, threads) as usize;
        let pacer = match load.pace {
            Pace::Closed => None,
            Pace::Open { rate, random } => {
                let pacer = Pacer::new(rate, random, thread, threads, clients).map_err(system)?;
                let data = EventData::new_u64(TIMER);
                epoll::add(&epoll, &pacer.timer, data, EventFlags::IN).map_err(system)?;
                Some(pacer)
            }
        };
        let generator = Generator::new(mix, &plan.work, load.seed, thread as u64, threads as u64);
        let mut worker = Worker {
            plan,
            shared,
            thread,
            epoll,
            connections: Vec::new(),
            clients: vec![Client::default(); clients],
            nodes: topology.map_or_else(|| vec![plan.target.address.clone()], |t| t.nodes.clone()),
            slots: topology.map_or_else(Vec::new, |t| t.slots.to_vec()),
            replicas: topology.map_or_else(Vec::new, |t| t.replicas.clone()),
            pacer,
            broken: Vec::new(),
            generator,
            tally: Tally::new(mix.templates.len()),
            left,
            in_flight: 0,
            begin,
            end,
            measuring: false,
            scratch: Vec::new(),
        };
        for client in 0..clients {
            for node in 0..worker.nodes.len() {
                worker.connection_to(client, node as u16)?;
            }
        }
        Ok(worker)
    }

    /// Returns the index of the client's connection to a node, and opens it if it is new.
    fn connection_to(&mut self, client: usize, node: u16) -> Result<usize, Failure> {
        let of_client = &mut self.clients[client].connections;
        if let Some(&Some(number)) = of_client.get(usize::from(node)) {
            return Ok(number);
        }
        let number = self.connections.len();
        of_client.resize(self.nodes.len(), None);
        of_client[usize::from(node)] = Some(number);
        self.connections.push(Connection::new(client, node));
        match self.open(number) {
            Ok(()) => {}
            // Before the run starts, an unreachable server is an error even with `--reconnect`.
            Err(failure) if !self.plan.load.reconnect || self.shared.start.get().is_none() => {
                return Err(failure);
            }
            Err(_) => self.retry_later(number),
        }
        Ok(number)
    }

    fn retry_later(&mut self, number: usize) {
        self.broken.push(Broken {
            number,
            ..Broken::default()
        });
    }

    fn open(&mut self, number: usize) -> Result<(), Failure> {
        let node = usize::from(self.connections[number].node);
        let target = self.plan.target.at(self.nodes[node].clone());
        let mut stream = target.connect()?.into_stream();
        let failed = |e: io::Error| Failure(format!("a connection: {e}"));
        stream.set_nonblocking().map_err(failed)?;
        if self.plan.load.clients > 1000 {
            stream.reset_on_close();
        }
        let data = EventData::new_u64(number as u64);
        let flags = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET;
        epoll::add(&self.epoll, &stream, data, flags).map_err(|e| failed(e.into()))?;
        self.connections[number].stream = Some(stream);
        Ok(())
    }

    /// Handles a closed connection. Its in-flight commands count as lost, whether or not the server
    /// executed them.
    fn lose(&mut self, number: usize, why: &str) -> Result<(), Failure> {
        let connection = &mut self.connections[number];
        let node = &self.nodes[usize::from(connection.node)];
        let text = format!("{node} closed a connection: {why}");
        if !self.plan.load.reconnect {
            return Err(Failure(text));
        }
        let (client, lost) = (connection.client, connection.disconnect());
        self.retry_later(number);
        for waiting in lost.waiting.iter().filter(|w| !w.is_prefix) {
            if waiting.due >= self.begin {
                self.tally.add_error(&format!("LOST {text}"), 1);
                self.tally.kinds[usize::from(waiting.kind)].errors += 1;
            }
            self.settle(client);
        }
        Ok(())
    }

    /// Tries to reopen broken connections. In a cluster, commands queued for a node that is still
    /// unreachable are sent to another node, which redirects them to the slots' current owner.
    fn reconnect_broken(&mut self, time: u64) -> Result<(), Failure> {
        let due: Vec<Broken> = self.broken.extract_if(.., |b| b.retry_at <= time).collect();
        if due.is_empty() {
            return Ok(());
        }
        for mut broken in due {
            match self.open(broken.number) {
                Ok(()) => self.flush(broken.number)?,
                Err(failure) if broken.tries >= RETRIES_MAX => return Err(failure),
                Err(_) => {
                    broken.tries += u32::from(self.is_needed(broken.number));
                    self.send_elsewhere(broken.number)?;
                    broken.retry_at = time + RETRY_NANOS;
                    self.broken.push(broken);
                }
            }
        }
        // Restart clients that lost all of their in-flight commands.
        (0..self.clients.len()).try_for_each(|client| self.next_batch(client, time))
    }

    /// Returns whether the run depends on a connection. A replaced primary may stay down.
    fn is_needed(&self, number: usize) -> bool {
        let Connection { waiting, node, .. } = &self.connections[number];
        self.slots.is_empty() || !waiting.is_empty() && self.slots.contains(node)
    }

    fn send_elsewhere(&mut self, number: usize) -> Result<(), Failure> {
        if self.slots.is_empty() || self.connections[number].waiting.is_empty() {
            return Ok(());
        }
        let client = self.connections[number].client;
        let alive = |worker: &Worker| {
            let mut numbers = worker.clients[client].connections.iter().flatten().copied();
            numbers.find(|number| worker.connections[*number].stream.is_some())
        };
        let mut other = alive(self);
        for replica in self.replicas.clone() {
            if other.is_none() {
                let node = cluster::number(&mut self.nodes, replica);
                self.connection_to(client, node)?;
                other = alive(self);
            }
        }
        let Some(other) = other else {
            return Ok(());
        };
        // If the other node has become their owner, no redirection would update these slots.
        let [lost, next] = [number, other].map(|it| self.connections[it].node);
        for owner in self.slots.iter_mut().filter(|it| **it == lost) {
            *owner = next;
        }
        let from = self.connections[number].disconnect();
        for waiting in from.waiting.iter().filter(|w| !w.is_prefix) {
            self.connections[other].push(*waiting, from.bytes_of(waiting));
        }
        self.flush(other)
    }

    /// Runs the worker's event loop until the run ends.
    pub fn run(mut self) -> Result<(), Failure> {
        let start = *self.shared.start.wait();
        let now = || start.elapsed().as_nanos() as u64;
        let mut events = vec![MaybeUninit::<epoll::Event>::uninit(); EVENTS];
        let mut buffer = vec![0; READ_BYTES];
        // Align publication times to the start of the measurement.
        let mut publish_at = (self.begin + PUBLISH_NANOS - 1) % PUBLISH_NANOS + 1;
        let mut last_progress = 0;
        let mut busy_from = None;

        (0..self.clients.len()).try_for_each(|client| self.next_batch(client, now()))?;
        loop {
            let time = now();
            self.measuring = (self.begin..self.end).contains(&time);
            if busy_from.is_none() && time >= self.begin {
                busy_from = Some(thread_time());
            }
            if time >= publish_at {
                self.publish();
                publish_at += (time - publish_at) / PUBLISH_NANOS * PUBLISH_NANOS + PUBLISH_NANOS;
            }
            if !self.broken.is_empty() {
                self.reconnect_broken(time)?;
            }
            let over = self.is_over(time);
            if over {
                self.give_up_unsent(time);
                let enough = time >= self.end.saturating_add(DRAIN_NANOS);
                if self.in_flight == 0 || enough || self.shared.is_stopped() {
                    break;
                }
            } else {
                self.send_due(time)?;
            }
            if time.saturating_sub(last_progress) > SILENCE_NANOS && self.in_flight > 0 {
                return Err(Failure("no reply for 60 s".into()));
            }

            let wait_until = publish_at.min(if over { u64::MAX } else { self.end });
            let mut wait = wait_until.saturating_sub(time);
            if !over && let Some(pacer) = &mut self.pacer {
                wait = pacer
                    .arm(time, wait)
                    .map_err(|e| Failure(format!("a timer: {e}")))?;
            }
            let timeout = timespec(wait.min(PUBLISH_NANOS));
            let (ready, _) = match epoll::wait(&self.epoll, &mut events[..], Some(&timeout)) {
                Ok(ready) => ready,
                Err(rustix::io::Errno::INTR) => continue,
                Err(error) => return Err(Failure(format!("epoll: {error}"))),
            };
            for event in ready {
                if let (TIMER, Some(pacer)) = (event.data.u64(), &mut self.pacer) {
                    pacer.on_timer();
                    continue;
                }
                let number = event.data.u64() as usize;
                let connection = &self.connections[number];
                let Some(stream) = &connection.stream else {
                    continue;
                };
                if connection.written < connection.out.len() || stream.wants_write() {
                    self.flush(number)?;
                }
                let flags = event.flags;
                if flags.intersects(!EventFlags::OUT)
                    && let Some(time) = self.receive(number, &mut buffer, start)?
                {
                    last_progress = time;
                }
            }
        }
        if let Some(from) = busy_from {
            let busy = thread_time().saturating_sub(from);
            let busy_nanos = &self.shared.busy_nanos;
            busy_nanos.fetch_add(busy.as_nanos() as u64, Ordering::Relaxed);
        }
        self.shared
            .last_reply
            .fetch_max(last_progress, Ordering::Relaxed);
        self.tally.unanswered += self.in_flight;
        self.publish();
        Ok(())
    }

    fn is_over(&self, time: u64) -> bool {
        time >= self.end || self.left == 0 || self.shared.is_stopped()
    }

    fn publish(&mut self) {
        let mut shared = self.shared.tallies[self.thread]
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        shared.add(&self.tally);
        self.tally.clear();
    }

    /// Records commands that were due but never sent, using their waiting time as latency. Omitting
    /// them would make an overloaded server look fast.
    fn give_up_unsent(&mut self, time: u64) {
        let Some(pacer) = &mut self.pacer else {
            return;
        };
        let end = time.min(self.end) as f64;
        while self.left > 0 && pacer.next < end {
            let due = pacer.next as u64;
            pacer.advance(&mut self.generator.rng);
            if due >= self.begin {
                self.tally.unsent += 1;
                self.tally.kinds[usize::from(self.generator.choose())].latency += time - due;
            }
        }
    }

    /// Returns whether another command may be sent, and deducts it from the request budget. Warm-up
    /// commands are not deducted.
    fn may_send(&mut self, time: u64) -> bool {
        if time < self.begin {
            return true;
        }
        if self.left == 0 {
            return false;
        }
        self.left -= u64::from(self.left != u64::MAX);
        true
    }

    /// In a closed loop, sends the client's next batch if the previous one has been answered.
    fn next_batch(&mut self, client: usize, time: u64) -> Result<(), Failure> {
        if self.clients[client].in_flight > 0 || self.pacer.is_some() || self.is_over(time) {
            return Ok(());
        }
        while self.clients[client].in_flight < self.plan.load.pipeline && self.may_send(time) {
            self.put(client, time, time)?;
        }
        self.flush_client(client)
    }

    /// In an open loop, sends the commands that are due to the clients that are free.
    fn send_due(&mut self, time: u64) -> Result<(), Failure> {
        for _ in 0..DUE_AT_ONCE {
            let Some(pacer) = &mut self.pacer else {
                break;
            };
            let due = pacer.next as u64;
            if due > time || due >= self.end {
                break;
            }
            let Some(client) = pacer.free.pop_front() else {
                break;
            };
            pacer.advance(&mut self.generator.rng);
            if self.clients[client].in_flight + 1 < self.plan.load.pipeline {
                pacer.free.push_back(client);
            }
            if !self.may_send(due) {
                break;
            }
            self.put(client, due, time)?;
            self.flush_client(client)?;
        }
        Ok(())
    }

    /// Generates a command and queues it on the connection to the responsible node.
    fn put(&mut self, client: usize, due: u64, sent: u64) -> Result<(), Failure> {
        let kind = self.generator.choose();
        let waiting = Waiting {
            due,
            sent,
            kind,
            ..Waiting::default()
        };
        self.clients[client].in_flight += 1;
        self.in_flight += 1;
        if self.slots.is_empty() {
            // With a single node, each client's only connection has the client's index.
            let connection = &mut self.connections[client];
            if let Some(encode) = &self.plan.work.encode {
                for _ in 1..encode(&mut connection.out, self.generator.next_number()) {
                    connection.waiting.push_back(waiting.prefix());
                }
            } else {
                self.generator.command(kind, &mut connection.out);
            }
            connection.waiting.push_back(waiting);
            return Ok(());
        }
        let mut scratch = std::mem::take(&mut self.scratch);
        scratch.clear();
        let node = match self.generator.command(kind, &mut scratch) {
            Some(key) => self.slots[usize::from(cluster::slot_of(&scratch[key]))],
            // Choosing by slot avoids a primary that has been replaced.
            None if !self.broken.is_empty() => {
                self.slots[self.generator.rng.random_range(0..cluster::SLOTS)]
            }
            None => self.generator.rng.random_range(0..self.nodes.len() as u16),
        };
        // Send commands for an unassigned slot to any node, which replies with an error.
        let node = if node == u16::MAX { 0 } else { node };
        let number = self.connection_to(client, node)?;
        self.connections[number].push(waiting, &scratch);
        self.scratch = scratch;
        Ok(())
    }

    fn flush_client(&mut self, client: usize) -> Result<(), Failure> {
        for node in 0..self.clients[client].connections.len() {
            if let Some(number) = self.clients[client].connections[node] {
                self.flush(number)?;
            }
        }
        Ok(())
    }

    fn flush(&mut self, number: usize) -> Result<(), Failure> {
        let connection = &mut self.connections[number];
        let Some(stream) = &mut connection.stream else {
            return Ok(());
        };
        while connection.written < connection.out.len() {
            match stream.write(&connection.out[connection.written..]) {
                Ok(n) => {
                    connection.written += n;
                    self.tally.bytes_out += if self.measuring { n as u64 } else { 0 };
                }
                Err(e) if e.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return self.lose(number, &e.to_string()),
            }
        }
        if let Err(e) = stream.flush()
            && !matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
        {
            return self.lose(number, &e.to_string());
        }
        // In a cluster, keep the output, because a redirected command has to be resent.
        if self.slots.is_empty() {
            connection.out.clear();
            connection.written = 0;
        }
        Ok(())
    }

    /// Reads and processes all available input. Returns the time of the last read, if any data
    /// arrived.
    fn receive(
        &mut self,
        number: usize,
        buffer: &mut [u8],
        start: Instant,
    ) -> Result<Option<u64>, Failure> {
        let mut last = None;
        // Handling a reply may trigger a write that finds the connection broken.
        while let Some(stream) = &mut self.connections[number].stream {
            let more = stream.may_have_more();
            match stream.read(buffer) {
                Ok(0) => self.lose(number, "end of the stream")?,
                Ok(n) => {
                    let time = *last.insert(start.elapsed().as_nanos() as u64);
                    self.on_input(number, &buffer[..n], time)?;
                    if n < buffer.len() && !more {
                        // The socket is drained. Further data triggers a new event.
                        break;
                    }
                }
                Err(e) if e.kind() == ErrorKind::WouldBlock => break,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => self.lose(number, &e.to_string())?,
            }
        }
        Ok(last)
    }

    fn on_input(&mut self, number: usize, mut input: &[u8], time: u64) -> Result<(), Failure> {
        if self.measuring {
            self.tally.bytes_in += input.len() as u64;
        }
        while self.connections[number].stream.is_some()
            && let Some(reply) = self.connections[number].scanner.next(&mut input)?
        {
            self.on_reply(number, &reply, time)?;
        }
        Ok(())
    }

    fn on_reply(&mut self, number: usize, reply: &ReplyKind, time: u64) -> Result<(), Failure> {
        let error = match reply {
            ReplyKind::Push => return Ok(()),
            ReplyKind::Error(text) => Some(text.as_str()),
            ReplyKind::Value | ReplyKind::Nil => None,
        };
        let connection = &mut self.connections[number];
        let Some(waiting) = connection.waiting.pop_front() else {
            let text = error.unwrap_or("unsolicited reply");
            return Err(Failure(format!("the server says: {text}")));
        };
        let (client, node) = (connection.client, &self.nodes[usize::from(connection.node)]);
        if let Some(text) = error {
            if !self.slots.is_empty()
                && waiting.redirections < REDIRECTIONS_MAX
                && let Some(redirection) = Redirection::parse(text.as_bytes(), node)
            {
                return self.redirect(number, waiting, redirection);
            }
            if waiting.due >= self.begin {
                self.tally.add_error(text, 1);
            }
        }
        if waiting.is_prefix {
            return Ok(());
        }
        if !self.slots.is_empty() {
            connection.drop_answered();
        }
        let kind = &mut self.tally.kinds[usize::from(waiting.kind)];
        if waiting.due >= self.begin {
            kind.latency += time - waiting.due;
            if self.pacer.is_some() {
                kind.service += time - waiting.sent;
            }
        }
        let counts = match self.plan.load.until {
            Until::Time(_) => (self.begin..self.end).contains(&time),
            Until::Requests(_) => waiting.due >= self.begin,
        };
        if counts {
            kind.done += 1;
            kind.errors += u64::from(error.is_some());
            kind.nils += u64::from(*reply == ReplyKind::Nil);
        }
        self.settle(client);
        self.next_batch(client, time)
    }

    /// Marks one of the client's commands as no longer in flight.
    fn settle(&mut self, client: usize) {
        self.in_flight -= 1;
        self.clients[client].in_flight -= 1;
        // A client whose pipeline was not full is already in the free list.
        if self.clients[client].in_flight + 1 == self.plan.load.pipeline
            && let Some(pacer) = &mut self.pacer
        {
            pacer.free.push_back(client);
        }
    }

    fn redirect(
        &mut self,
        number: usize,
        mut waiting: Waiting,
        redirection: Redirection,
    ) -> Result<(), Failure> {
        self.tally.redirected += 1;
        waiting.redirections += 1;
        let from = &mut self.connections[number];
        let (client, bytes) = (from.client, from.bytes_of(&waiting).to_vec());
        from.drop_answered();
        let (Redirection::Moved(_, address) | Redirection::Ask(address)) = &redirection;
        let node = cluster::number(&mut self.nodes, address.clone());
        let number = self.connection_to(client, node)?;
        if let Redirection::Moved(slot, _) = redirection {
            let before = std::mem::replace(&mut self.slots[usize::from(slot)], node);
            // Assume that the replacement for an unreachable node has taken over all of its slots.
            let is_gone = |broken: &Broken| self.connections[broken.number].node == before;
            if before != node && self.broken.iter().any(is_gone) {
                let of_it = self.slots.iter_mut().filter(|s| **s == before);
                of_it.for_each(|s| *s = node);
            }
        } else {
            self.connections[number].push(waiting.prefix(), b"*1\r\n$6\r\nASKING\r\n");
        }
        self.connections[number].push(waiting, &bytes);
        self.flush(number)
    }
}

/// Returns the CPU time used by the calling thread.
pub(crate) fn thread_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use holdfast_client::Target;

    use super::*;
    use crate::plan::{Load, Work};

    /// Loses the primary for longer than the retries last, and then queues more commands. Returns
    /// the number of commands that wait for the lost node.
    fn outlast_primary(command: &str, has_replica: bool) -> Result<usize, Failure> {
        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
        let [primary, replica] = listeners.each_ref().map(|it| {
            let port = it.local_addr().expect("an address").port();
            Address::Tcp("127.0.0.1".to_owned(), port)
        });
        let mut plan = Plan {
            target: Target::plain(primary.clone()),
            cluster: true,
            load: Load {
                clients: 1,
                reconnect: true,
                ..Load::default()
            },
            work: Work::default(),
        };
        plan.work.add_named(command, 1, true).expect("a command");
        let topology = Topology {
            nodes: vec![primary],
            slots: vec![0; cluster::SLOTS].into(),
            replicas: Vec::from_iter(has_replica.then_some(replica)),
        };
        let mix = Mix::new(&plan.work, true, 1).expect("a mix");
        let shared = Shared {
            start: Instant::now().into(),
            tallies: vec![Mutex::default()],
            ..Shared::default()
        };
        let mut worker = Worker::new(&plan, &mix, &shared, Some(&topology), 0).expect("a worker");
        // Unlike a closed port, this address cannot be taken by another test.
        worker.nodes[0] = Address::Unix("/dev/null/lost".into());
        worker.lose(0, "killed").expect("a reconnection");
        for attempt in 0..2 * u64::from(RETRIES_MAX) {
            worker.reconnect_broken(attempt * RETRY_NANOS)?;
        }
        (0..20).try_for_each(|_| worker.put(0, 0, 0))?;
        Ok(worker.connections[0].waiting.len())
    }

    #[test]
    fn a_replaced_primary_may_stay_down() {
        assert_eq!(outlast_primary("get", true), Ok(0));
        assert_eq!(outlast_primary("ping", true), Ok(0));
    }

    #[test]
    fn a_primary_without_a_replacement_fails_the_run() {
        assert!(outlast_primary("get", false).is_err());
    }
}
