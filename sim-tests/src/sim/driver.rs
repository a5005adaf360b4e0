//! The simulator's driver, which runs the executor and each connection as separate tasks.
//!
//! Connection tasks send input to the executor's task over one bounded queue. They receive one
//! chunk of output at a time, and get the next after reporting it as written. A slow reader's
//! output therefore stays in its [`holdfast_executor::executor::Output`].

use super::memory::Heap;
use holdfast_control::clock::Clock;
use holdfast_executor::executor::{AcceptInfo, Close, ConnId, Executor, RunState};
use holdfast_executor::mailbox::{ExecutorInbox, ToExecutor};
use holdfast_raft_log::batch_sizes::varied;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};

/// Capacity of the queue of connection events to the executor.
const EVENTS_MAX: usize = 1024;
/// Maximum number of events handled in one iteration of the executor's event loop.
const TURN_EVENTS_MAX: usize = 256;
/// Maximum size of a read, or of an output chunk.
const CHUNK_BYTES: usize = 64 * 1024;

/// Delays the control thread's messages at a durable server's strict replica now and then. Clients
/// and links overtake them, as they can in production, so reads arrive while the replica lags.
#[derive(Default)]
struct Lag {
    held: Vec<ToExecutor>,
    until_ms: u64,
    /// The messages from before the start, such as the saved users, always precede the clients.
    has_started: bool,
}

impl Lag {
    const DELAY_MS: u64 = 25;
    const INTERVAL_MS: u64 = 100;

    fn deliver(&mut self, executor: &mut Executor, message: ToExecutor, now_ms: u64) {
        let core = &executor.core;
        if self.has_started
            && now_ms >= self.until_ms + Self::INTERVAL_MS
            && core.settings.mode.is_durable_server()
            && !core.settings.serves_stale_data
            && core.shard.journal.serving().is_none()
            && matches!(message, ToExecutor::Request { .. })
        {
            self.until_ms = now_ms + Self::DELAY_MS;
        }
        match now_ms < self.until_ms && !matches!(message, ToExecutor::Forwarding(_)) {
            true => self.held.push(message),
            false => executor.on_message(message),
        }
    }

    fn deadline_ms(&self) -> u64 {
        self.held.first().map_or(u64::MAX, |_| self.until_ms)
    }

    fn release(&mut self, executor: &mut Executor, now_ms: u64) {
        if now_ms >= self.until_ms {
            self.held.drain(..).for_each(|it| executor.on_message(it));
        }
    }
}

enum Event {
    Accepted {
        info: AcceptInfo,
        out: mpsc::Sender<Chunk>,
        id: oneshot::Sender<Result<ConnId, Vec<u8>>>,
    },
    Bytes(ConnId, Vec<u8>),
    Written(ConnId),
    Closed(ConnId),
}

/// A chunk of output, and whether to close the connection after writing it.
struct Chunk {
    bytes: Vec<u8>,
    close: bool,
}

/// The executor task's handle to a connection task.
struct Peer {
    out: mpsc::Sender<Chunk>,
    /// Whether a chunk is in flight.
    busy: bool,
}

/// Runs an executor and its listener until the executor has shut down, then returns the executor.
///
/// # Errors
/// Currently never fails. Accept errors are logged and retried.
pub async fn run(
    mut executor: Executor,
    mut inbox: ExecutorInbox,
    listener: TcpListener,
    clock: Clock,
    heap: &Heap,
) -> io::Result<Executor> {
    let (tx, mut rx) = mpsc::channel::<Event>(EVENTS_MAX);
    let acceptor = tokio::spawn(accept(listener, tx));
    let mut peers: BTreeMap<ConnId, Peer> = BTreeMap::new();
    let mut dirty = Vec::new();
    let mut inbox_open = true;
    let mut lag = Lag::default();
    loop {
        let wait = executor
            .next_deadline_ms()
            .min(lag.deadline_ms())
            .saturating_sub(clock.now().mono_ms());
        let mut wait = Duration::from_millis(wait);
        if let Some(due_us) = executor.next_entry_us() {
            wait = wait.min(Duration::from_micros(
                due_us.saturating_sub(clock.now().mono_us),
            ));
        }
        let takes_input = executor.takes_input();
        let mut event = None;
        let mut message = None;
        tokio::select! {
            biased;
            m = inbox.next(), if inbox_open => {
                inbox_open = m.is_some();
                message = m;
            }
            e = rx.recv(), if takes_input => event = e,
            () = tokio::time::sleep(wait) => {}
        }
        lag.has_started |= message.is_none();
        heap.sample(&executor);
        executor.begin_turn(clock.now());
        let now_ms = executor.core.now.mono_ms();
        lag.release(&mut executor, now_ms);
        let mut left = varied(TURN_EVENTS_MAX, 1);
        while let Some(m) = message.take() {
            lag.deliver(&mut executor, m, now_ms);
            left -= 1;
            if left > 0 {
                message = inbox.try_next();
            }
        }
        let mut left = varied(TURN_EVENTS_MAX, 1);
        while let Some(e) = event.take() {
            on_event(&mut executor, &mut peers, e);
            left -= 1;
            if left > 0 && executor.takes_input() {
                event = rx.try_recv().ok();
            }
        }
        executor.end_turn();
        executor.take_dirty(&mut dirty);
        for id in &dirty {
            hand_out(&mut executor, &mut peers, *id);
        }
        executor.core.on_turn_over();
        executor.core.for_driver.config_changed.clear();
        if executor.core.run_state() == RunState::Done {
            acceptor.abort();
            return Ok(executor);
        }
    }
}

fn on_event(executor: &mut Executor, peers: &mut BTreeMap<ConnId, Peer>, event: Event) {
    match event {
        Event::Accepted { info, out, id } => match executor.on_accept(info) {
            Ok(conn) => {
                peers.insert(conn, Peer { out, busy: false });
                if id.send(Ok(conn)).is_err() {
                    peers.remove(&conn);
                    executor.on_closed(conn);
                }
            }
            Err(text) => {
                // The connection task may already have exited.
                let _ = id.send(Err(text.to_vec()));
            }
        },
        Event::Bytes(conn, bytes) => executor.on_bytes(conn, &bytes),
        Event::Written(conn) => {
            if let Some(peer) = peers.get_mut(&conn) {
                peer.busy = false;
            }
            executor.core.mark_dirty(conn);
        }
        Event::Closed(conn) => {
            peers.remove(&conn);
            executor.on_socket_closed(conn);
        }
    }
}

fn hand_out(executor: &mut Executor, peers: &mut BTreeMap<ConnId, Peer>, id: ConnId) {
    let Some(peer) = peers.get_mut(&id) else {
        return;
    };
    executor.check_output_limit(id);
    let Some(c) = executor.core.conns.get_mut(id) else {
        return;
    };
    if c.close == Close::Now {
        // Dropping the sender ends the task.
        peers.remove(&id);
        return executor.on_closed(id);
    }
    if peer.busy {
        return;
    }
    let mut bytes = Vec::new();
    // Each chunk takes simulated time, so tiny ones would make a large reply time out.
    let ready: usize = c.out.ready().map(<[u8]>::len).sum();
    let limit = (ready / 4).clamp(varied(CHUNK_BYTES, 61), CHUNK_BYTES);
    for part in c.out.ready() {
        let room = limit - bytes.len();
        bytes.extend_from_slice(&part[..part.len().min(room)]);
    }
    let n = bytes.len();
    c.out.on_written(n);
    c.activity.on_sent(n);
    let close = c.close == Close::AfterReplies && c.out.is_empty() && !c.awaits_primary();
    executor.core.stats.bytes_out += n as u64;
    executor.core.stats.writes += u64::from(n > 0);
    if n == 0 && !close {
        return;
    }
    // The channel has capacity, because a chunk is only in flight while `busy` is set.
    peer.busy = peer.out.try_send(Chunk { bytes, close }).is_ok();
}

async fn accept(listener: TcpListener, events: mpsc::Sender<Event>) {
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => {
                let info = AcceptInfo {
                    peer: Some(peer),
                    local: stream.local_addr().ok(),
                    fd: -1,
                    ..AcceptInfo::default()
                };
                tokio::spawn(serve(stream, info, events.clone()));
            }
            Err(e) => {
                tracing::warn!("Accepting client connection: {e}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        if events.is_closed() {
            return;
        }
    }
}

async fn serve(mut stream: TcpStream, info: AcceptInfo, events: mpsc::Sender<Event>) {
    // The connection still works if the option cannot be set.
    let _ = stream.set_nodelay(true);
    let (out, mut pieces) = mpsc::channel::<Chunk>(1);
    let (tx, rx) = oneshot::channel();
    if events
        .send(Event::Accepted { info, out, id: tx })
        .await
        .is_err()
    {
        return;
    }
    let id = match rx.await {
        Ok(Ok(id)) => id,
        Ok(Err(text)) => {
            let _ = stream.write_all(&text).await;
            let _ = stream.flush().await;
            return;
        }
        Err(_) => return,
    };
    let mut buffer = Vec::with_capacity(varied(CHUNK_BYTES, 29));
    loop {
        tokio::select! {
            biased;
            piece = pieces.recv() => {
                let Some(piece) = piece else { return };
                let written = async {
                    stream.write_all(&piece.bytes).await?;
                    stream.flush().await
                };
                if written.await.is_err() || piece.close {
                    break;
                }
                if events.send(Event::Written(id)).await.is_err() {
                    return;
                }
            }
            read = stream.read_buf(&mut buffer) => match read {
                Ok(n) if n > 0 => {
                    let bytes = buffer.clone();
                    buffer.clear();
                    if events.send(Event::Bytes(id, bytes)).await.is_err() {
                        return;
                    }
                }
                Ok(_) | Err(_) => break,
            }
        }
    }
    // The executor may already have stopped.
    let _ = events.send(Event::Closed(id)).await;
}
