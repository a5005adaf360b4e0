//! A connection of the bus, as a task.

use super::{Accepted, BusEvent};
use bytes::{Buf, Bytes, BytesMut};
use holdfast_cluster_bus::LinkId;
use holdfast_cluster_bus::wire::{DropReason, frame_len};
use holdfast_executor::seam::CountedBytes;
#[cfg(not(madsim))]
use holdfast_net::listen::{BACKLOG, listen_tcp};
use holdfast_net::tls::peer::{PeerStream, hasten};
use holdfast_net::tls::{Link, Tls};
use holdfast_raft_log::{RaftServer, ticks};
use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
#[cfg(not(madsim))]
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
#[cfg(not(madsim))]
use tokio::net::lookup_host;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;
use tracing::debug;

/// Room that a connection has at least for what comes next.
const READ_BYTES_MIN: usize = 4 << 10;
/// The same while a long message comes.
const READ_BYTES_MAX: usize = 64 << 10;
/// Until a node is known, its messages may not be longer: what a greeting needs in a cluster of thousands.
const UNKNOWN_PEERS_MESSAGE_MAX: usize = 1 << 20;
/// What is kept of such a message without further ado.
const UNKNOWN_PEERS_BYTES: usize = 64 << 10;
/// Unknown peers that may send a longer one at the same time.
const LONG_WINDED_MAX: usize = 16;
/// Connections at one time that have yet to show what they are. Of more the oldest is closed.
pub(super) const UNKNOWN_PEERS_MAX: usize = 256;
/// How long one may take for that.
const UNKNOWN_PEER_LIMIT: Duration = Duration::from_secs(10);
/// A pause after an accept that failed (no more file descriptors, say), so that the loop does not spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A message that waits to be sent.
#[derive(Debug)]
struct Waiting {
    packet: Bytes,
    _counted: CountedBytes,
}

/// The handle of a connection's task. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct LinkTask {
    to_send: mpsc::UnboundedSender<Waiting>,
    queued: Arc<AtomicU64>,
    /// The node at the other end is known.
    trusted: Arc<AtomicBool>,
    task: JoinHandle<()>,
    inbound: bool,
    /// Since when somebody who is not known is at the other end.
    unknown_peer_since: Option<Instant>,
}

/// Lets few unknown peers at a time send long messages.
#[derive(Clone, Debug)]
pub(super) struct Patience(Arc<Semaphore>);

impl Default for Patience {
    fn default() -> Patience {
        Patience(Arc::new(Semaphore::new(LONG_WINDED_MAX)))
    }
}

impl Drop for LinkTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl LinkTask {
    pub fn accepted(
        id: LinkId,
        accepted: Accepted,
        patience: Patience,
        events: mpsc::Sender<BusEvent>,
    ) -> LinkTask {
        LinkTask::spawn(true, move |sends, queued, trusted| async move {
            let Accepted { stream, head, .. } = accepted;
            let other = (id, trusted, patience);
            let end = match serve(other, stream, &head, sends, queued, &events).await {
                // Anybody can connect.
                BusEvent::Distrusted(id, _) => BusEvent::Closed(id),
                end => end,
            };
            let _ = events.send(end).await;
        })
    }

    /// `by_ipv6`: see [`in_order`].
    pub fn connect(
        id: LinkId,
        (host, port): (String, u16),
        by_ipv6: bool,
        tls: Tls,
        limit: Duration,
        events: mpsc::Sender<BusEvent>,
    ) -> LinkTask {
        LinkTask::spawn(false, move |sends, queued, trusted| async move {
            let dial = async {
                let stream = reach(&tls, &host, port, by_ipv6).await?;
                hasten(&stream);
                let peer = stream.peer_addr().ok().map(|addr| addr.ip());
                let local = stream.local_addr().ok().map(|addr| addr.ip());
                let stream = tls
                    .connect(Link::Cluster, stream)
                    .await
                    .inspect_err(|error| {
                        debug!("Error connecting to cluster node at {host}:{port}: {error}");
                    })?;
                Ok::<_, io::Error>((stream, peer, local))
            };
            let end = match tokio::time::timeout(limit, dial).await {
                Ok(Ok((stream, peer, local))) => {
                    if events
                        .send(BusEvent::Connected(id, peer, local))
                        .await
                        .is_err()
                    {
                        return;
                    }
                    let other = (id, trusted, Patience::default());
                    serve(other, stream, &[], sends, queued, &events).await
                }
                Ok(Err(error)) => end_of(id, &error),
                Err(_) => BusEvent::Closed(id),
            };
            let end = match end {
                BusEvent::Distrusted(id, why) => {
                    let what = format!("{host}:{port}: {why}");
                    BusEvent::Distrusted(id, what)
                }
                end => end,
            };
            let _ = events.send(end).await;
        })
    }

    fn spawn<F, R>(inbound: bool, run: F) -> LinkTask
    where
        F: FnOnce(mpsc::UnboundedReceiver<Waiting>, Arc<AtomicU64>, Arc<AtomicBool>) -> R,
        R: Future<Output = ()> + Send + 'static,
    {
        // Unbounded in number, bounded in bytes: by the bus (`cluster-link-sendbuf-limit`) and by the driver.
        let (to_send, sends) = mpsc::unbounded_channel();
        let queued = Arc::new(AtomicU64::new(0));
        // We connect to nodes that are known, or that an operator has named.
        let trusted = Arc::new(AtomicBool::new(!inbound));
        let task = tokio::task::spawn(run(sends, queued.clone(), trusted.clone()));
        LinkTask {
            to_send,
            queued,
            trusted,
            task,
            inbound,
            unknown_peer_since: inbound.then(Instant::now),
        }
    }

    pub fn send(&self, packet: Bytes, counted: CountedBytes) {
        self.queued
            .fetch_add(packet.len() as u64, Ordering::Relaxed);
        // If the task has ended, its last event is on the way.
        let _ = self.to_send.send(Waiting {
            packet,
            _counted: counted,
        });
    }

    /// Long messages are taken from now on.
    pub fn trust(&mut self) {
        self.trusted.store(true, Ordering::Relaxed);
        self.unknown_peer_since = None;
    }

    pub fn queued(&self) -> u64 {
        self.queued.load(Ordering::Relaxed)
    }

    pub fn inbound(&self) -> bool {
        self.inbound
    }

    /// Since when somebody who is not known is at the other end.
    pub fn unknown_peer_since(&self) -> Option<Instant> {
        self.unknown_peer_since
    }
}

/// Connects to a node. `by_ipv6`: see [`in_order`].
#[cfg(not(madsim))]
async fn reach(tls: &Tls, host: &str, port: u16, by_ipv6: bool) -> io::Result<TcpStream> {
    let places = lookup_host((host, port)).await?;
    tls.reach_any(&in_order(places, by_ipv6)).await
}

/// A name may have addresses of both kinds. Those of the kind that is asked for come first: the one
/// that answers is where clients are sent, and these may know no other kind.
#[cfg(not(madsim))]
fn in_order(places: impl Iterator<Item = SocketAddr>, by_ipv6: bool) -> Vec<SocketAddr> {
    let mut places: Vec<SocketAddr> = places.collect();
    places.sort_by_key(|place| place.is_ipv6() != by_ipv6);
    places
}

/// Connects to a simulated machine.
#[cfg(madsim)]
async fn reach(tls: &Tls, host: &str, port: u16, _by_ipv6: bool) -> io::Result<TcpStream> {
    tls.reach(host, port).await
}

/// What an error means for its connection. One of this kind is TLS's: this node does not trust the
/// other one, or is told that it is not trusted itself.
fn end_of(id: LinkId, error: &io::Error) -> BusEvent {
    match error.kind() {
        io::ErrorKind::InvalidData => BusEvent::Distrusted(id, error.to_string()),
        _ => BusEvent::Closed(id),
    }
}

/// Reads and writes until the end of the connection; returns the event that reports it. `head` has been read.
async fn serve(
    (id, trusted, patience): (LinkId, Arc<AtomicBool>, Patience),
    stream: PeerStream,
    head: &[u8],
    sends: mpsc::UnboundedReceiver<Waiting>,
    queued: Arc<AtomicU64>,
    events: &mpsc::Sender<BusEvent>,
) -> BusEvent {
    let (reading, writing) = tokio::io::split(stream);
    tokio::select! {
        biased;
        end = read((id, &trusted, &patience), reading, head, events) => end,
        _ = write(writing, sends, queued) => BusEvent::Closed(id),
    }
}

async fn read<R: tokio::io::AsyncRead + Unpin>(
    (id, trusted, patience): (LinkId, &AtomicBool, &Patience),
    mut from: R,
    head: &[u8],
    events: &mpsc::Sender<BusEvent>,
) -> BusEvent {
    let mut buffer = BytesMut::from(head);
    let mut long_winded = None;
    loop {
        match take_packet(&mut buffer, trusted) {
            Ok(Some(packet)) => {
                if events.send(BusEvent::Packet(id, packet)).await.is_err() {
                    return BusEvent::Closed(id);
                }
                long_winded = None;
                continue;
            }
            Ok(None) => {}
            Err(reason) => return BusEvent::Foreign(id, reason),
        }
        let mut room = READ_BYTES_MIN;
        if trusted.load(Ordering::Relaxed) {
            // The buffer grows with what has come, never by what a header promises.
            room = buffer.len().clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        } else {
            if buffer.len() > UNKNOWN_PEERS_BYTES && long_winded.is_none() {
                long_winded = match patience.0.try_acquire() {
                    Ok(permit) => Some(permit),
                    // A node will try again.
                    Err(_) => return BusEvent::Closed(id),
                };
            }
        }
        // The messages before may still be in use, and the buffer with them. So it is for a few.
        if buffer.capacity() - buffer.len() < room {
            buffer.reserve(2 * room);
        }
        match from.read_buf(&mut buffer).await {
            Ok(0) => return BusEvent::Closed(id),
            // With TLS 1.3 this node's certificate is judged when it speaks already.
            Err(error) => return end_of(id, &error),
            Ok(_) => {}
        }
    }
}

/// Cuts the first message off, if it is whole.
fn take_packet(buffer: &mut BytesMut, trusted: &AtomicBool) -> Result<Option<Bytes>, DropReason> {
    Ok(match frame_len(buffer)? {
        Some(len) if len > UNKNOWN_PEERS_MESSAGE_MAX && !trusted.load(Ordering::Relaxed) => {
            return Err(DropReason::BadLength);
        }
        Some(len) if buffer.len() >= len => Some(buffer.split_to(len).freeze()),
        _ => None,
    })
}

async fn write<W: tokio::io::AsyncWrite + Unpin>(
    mut to: W,
    mut sends: mpsc::UnboundedReceiver<Waiting>,
    queued: Arc<AtomicU64>,
) -> io::Result<()> {
    while let Some(mut next) = sends.recv().await {
        loop {
            let len = next.packet.len() as u64;
            while next.packet.has_remaining() {
                to.write_buf(&mut next.packet).await?;
            }
            queued.fetch_sub(len, Ordering::Relaxed);
            match sends.try_recv() {
                Ok(another) => next = another,
                Err(_) => break,
            }
        }
        to.flush().await?;
    }
    Ok(())
}

/// Tells connections apart by their first bytes, and sends each where it belongs.
#[derive(Clone)]
pub(super) struct Door {
    tls: Tls,
    events: mpsc::Sender<BusEvent>,
    shards: Arc<OnceLock<RaftServer>>,
}

impl std::fmt::Debug for Door {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Door")
    }
}

impl Door {
    pub fn new(tls: Tls, events: mpsc::Sender<BusEvent>) -> Door {
        Door {
            tls,
            events,
            shards: Arc::default(),
        }
    }

    pub fn serve_shards(&self, server: RaftServer) {
        // There is one for the life of the process.
        let _ = self.shards.set(server);
    }

    async fn open(self, stream: TcpStream, peer: IpAddr) -> io::Result<()> {
        hasten(&stream);
        // A caller that is gone without a word is never heard of again: it makes a new connection.
        #[cfg(not(madsim))]
        let _ = socket2::SockRef::from(&stream).set_tcp_keepalive(&holdfast_net::listen::KEEPALIVE);
        let local = stream.local_addr().ok().map(|addr| addr.ip());
        let mut stream = self.tls.accept(Link::Cluster, stream).await?;
        let mut head = [0; 4];
        stream.read_exact(&mut head).await?;
        #[cfg(not(madsim))]
        if head == holdfast_raft_log::MAGIC {
            let shards = self.shards.get();
            let shards = shards.ok_or_else(|| io::Error::other("this node is in no shard yet"))?;
            return shards
                .accept(stream.into(), peer)
                .await
                .map_err(io::Error::other);
        }
        let accepted = Accepted {
            stream,
            head,
            peer,
            local,
        };
        // The bus ends with the process.
        let _ = self
            .events
            .send(BusEvent::Accepted(Box::new(accepted)))
            .await;
        Ok(())
    }
}

/// Listens on an address of `bind`, as for clients.
#[cfg(not(madsim))]
pub(super) async fn listen(host: &str, port: u16) -> io::Result<TcpListener> {
    TcpListener::from_std(listen_tcp(host, port, BACKLOG)?)
}

/// Listens on the address of a simulated machine.
#[cfg(madsim)]
pub(super) async fn listen(host: &str, port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((host, port)).await
}

/// Takes connections in until the bus ends.
pub(super) async fn accept(listener: TcpListener, door: Door) {
    let mut unknown_peers: VecDeque<JoinHandle<()>> = VecDeque::new();
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => {
                unknown_peers.retain(|task| !task.is_finished());
                if unknown_peers.len() >= UNKNOWN_PEERS_MAX
                    && let Some(oldest) = unknown_peers.pop_front()
                {
                    oldest.abort();
                }
                let door = door.clone();
                unknown_peers.push_back(tokio::task::spawn(async move {
                    let opened =
                        tokio::time::timeout(UNKNOWN_PEER_LIMIT, door.open(stream, peer.ip()));
                    // Valkey says so at this level, too: anybody can connect as often as they like.
                    match opened.await {
                        Ok(Ok(())) => {}
                        Ok(Err(error)) => {
                            debug!("Error accepting cluster node connection from {peer}: {error}");
                        }
                        Err(_) => debug!("Closing a connection from {peer} that says nothing"),
                    }
                }));
            }
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

/// Ticks until the bus ends. A control thread that is late gets one tick, not many.
pub(super) async fn tick(events: mpsc::Sender<BusEvent>) {
    loop {
        ticks::next().await;
        if events.send(BusEvent::Tick).await.is_err() {
            return;
        }
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    #[test]
    fn a_name_leads_to_the_kind_of_address_that_clients_use() {
        let places = ["[::1]:1", "127.0.0.1:1", "[::2]:1", "127.0.0.2:1"];
        let places = places.map(|place| place.parse::<SocketAddr>().expect("an address"));
        let [a, b, c, d] = places;
        assert_eq!(in_order(places.into_iter(), false), [b, d, a, c]);
        assert_eq!(in_order(places.into_iter(), true), [a, c, b, d]);
    }
}
