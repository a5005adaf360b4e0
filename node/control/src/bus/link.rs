//! Cluster bus connections. Each link runs as its own task.

use super::guard::{Guard, Refusal, Stance};
use super::{Accepted, BusEvent};
use bytes::{Buf, Bytes, BytesMut};
use holdfast_cluster_bus::LinkId;
use holdfast_cluster_bus::wire::{DropReason, frame_len};
use holdfast_executor::mailbox::Charge;
use holdfast_ids::NodeId;
#[cfg(not(madsim))]
use holdfast_net::listen::{BACKLOG, listen_tcp};
#[cfg(not(madsim))]
use holdfast_net::names::lookup_host;
use holdfast_net::tls::peer::set_low_latency;
use holdfast_net::tls::{Link, Tls};
use holdfast_raft_log::node_channel::{NodeFailure, Service};
use holdfast_raft_log::{RaftServer, Transport, ticks};
use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;
use tracing::{debug, warn};

/// Minimum spare buffer capacity for a read.
const READ_BYTES_MIN: usize = 4 << 10;
/// Upper bound on the spare capacity required for a read while a long message arrives.
const READ_BYTES_MAX: usize = 64 << 10;
/// Maximum message size from an unknown peer. Large enough for a handshake in a cluster of
/// thousands of nodes.
const UNKNOWN_PEERS_MESSAGE_MAX: usize = 1 << 20;
/// Number of bytes that are buffered freely for a peer that is not a known cluster node. To buffer
/// more, the link must acquire one of the [`LONG_MESSAGE_PERMITS`], which bounds the memory that
/// such peers can use.
const UNKNOWN_PEERS_BYTES: usize = 64 << 10;
/// Maximum number of unknown peers that may exceed `UNKNOWN_PEERS_BYTES` at the same time.
const LONG_MESSAGE_PERMITS: usize = 16;
/// Maximum number of connections that have not identified themselves. Beyond this, the oldest is
/// closed.
pub(super) const UNKNOWN_PEERS_MAX: usize = 256;
/// Time allowed for a new connection to identify its protocol.
const UNKNOWN_PEER_LIMIT: Duration = Duration::from_secs(10);
/// Delay after a failed accept (for example, out of file descriptors), so that the loop does not
/// spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The start of a frame that is not a bus message. One byte follows, the sender's [`Stance`]. Only
/// authenticated links carry it.
const STANCE: [u8; 4] = *b"HfSt";

/// What is known about the other end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Connecting,
    /// It has not authenticated. Holds the time of the last attempt.
    Anonymous(Instant),
    /// It has not authenticated, but an operator has named its address in `CLUSTER MEET`.
    Invited,
    /// Holds its stance, once it has sent one.
    Authenticated(NodeId, Option<Stance>),
}

/// How to authenticate an outbound link.
pub(super) struct Authentication {
    pub guard: Arc<Guard>,
    /// Whether the link is for an operator's `CLUSTER MEET`.
    pub is_invitation: bool,
}

pub(super) fn stance_frame(stance: Stance) -> Bytes {
    [&STANCE[..], &[stance as u8]].concat().into()
}

/// A message in a link's send queue.
#[derive(Debug)]
struct Waiting {
    packet: Bytes,
    _counted: Charge,
}

/// A handle to a connection's task. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct LinkTask {
    to_send: mpsc::UnboundedSender<Waiting>,
    queued: Arc<AtomicU64>,
    /// Whether the peer is a known node.
    trusted: Arc<AtomicBool>,
    task: JoinHandle<()>,
    inbound: bool,
    pub access: Access,
    /// When the connection was accepted, or `None` once the peer is known.
    unknown_peer_since: Option<Instant>,
}

/// Limits how many unknown peers may send long messages concurrently.
#[derive(Clone, Debug)]
pub(super) struct LongMessagePermits(Arc<Semaphore>);

impl Default for LongMessagePermits {
    fn default() -> LongMessagePermits {
        LongMessagePermits(Arc::new(Semaphore::new(LONG_MESSAGE_PERMITS)))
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
        permits: LongMessagePermits,
        events: mpsc::Sender<BusEvent>,
    ) -> LinkTask {
        LinkTask::spawn(true, move |sends, queued, trusted| async move {
            let Accepted { stream, head, .. } = accepted;
            let other = (id, trusted, permits);
            let end = match serve(other, stream, &head, sends, queued, &events).await {
                // Anyone can connect, so TLS errors on inbound links are not reported.
                BusEvent::Distrusted(id, _) => BusEvent::Closed(id),
                end => end,
            };
            let _ = events.send(end).await;
        })
    }

    /// Spawns the task for an outbound link. If `host` resolves to several addresses, IPv6
    /// addresses are tried first if `by_ipv6` is set, and IPv4 addresses otherwise.
    pub fn connect(
        id: LinkId,
        (host, port): (String, u16),
        by_ipv6: bool,
        (tls, authentication): (Tls, Option<Authentication>),
        limit: Duration,
        events: mpsc::Sender<BusEvent>,
    ) -> LinkTask {
        LinkTask::spawn(false, move |sends, queued, trusted| async move {
            let dial = dial((&host, port), by_ipv6, &tls, authentication);
            let end = match tokio::time::timeout(limit, dial).await {
                Ok(Ok((stream, peer, local, node))) => {
                    let connected = BusEvent::Connected(id, peer, local, node);
                    if events.send(connected).await.is_err() {
                        return;
                    }
                    let other = (id, trusted, LongMessagePermits::default());
                    serve(other, stream, &[], sends, queued, &events).await
                }
                Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
                    BusEvent::Unresolved(id, host.clone())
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
        // The channel is unbounded, but the bus (`cluster-link-sendbuf-limit`) and the driver limit
        // the queued bytes.
        let (to_send, sends) = mpsc::unbounded_channel();
        let queued = Arc::new(AtomicU64::new(0));
        // Outbound links are trusted, because they go to known nodes or to addresses given by an
        // operator.
        let trusted = Arc::new(AtomicBool::new(!inbound));
        let task = tokio::task::spawn(run(sends, queued.clone(), trusted.clone()));
        LinkTask {
            to_send,
            queued,
            trusted,
            task,
            inbound,
            access: Access::Connecting,
            unknown_peer_since: inbound.then(Instant::now),
        }
    }

    pub fn send(&self, packet: Bytes, counted: Charge) {
        self.queued
            .fetch_add(packet.len() as u64, Ordering::Relaxed);
        // If the task has ended, its final event is already in flight.
        let _ = self.to_send.send(Waiting {
            packet,
            _counted: counted,
        });
    }

    /// Marks the peer as known, which lifts the message size limits for unknown peers.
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

    /// Returns when the connection was accepted, or `None` if the peer is known.
    pub fn unknown_peer_since(&self) -> Option<Instant> {
        self.unknown_peer_since
    }
}

/// An outbound connection, its remote and local addresses, and the node that has authenticated.
type Dialed = (Transport, Option<IpAddr>, Option<IpAddr>, Option<NodeId>);

/// Opens an outbound link. If the peer does not authenticate and need not, connects again without.
async fn dial(
    (host, port): (&str, u16),
    by_ipv6: bool,
    tls: &Tls,
    authentication: Option<Authentication>,
) -> io::Result<Dialed> {
    if let Some(Authentication {
        guard,
        is_invitation,
    }) = authentication
    {
        let (stream, peer, local, _) = open((host, port), by_ipv6, tls).await?;
        let why = match guard.call(stream, Service::Bus).await {
            Ok(channel) => return Ok((channel.stream, peer, local, Some(channel.peer))),
            Err(NodeFailure::Io(error)) => return Err(error),
            Err(why) => why,
        };
        let is_wrong = matches!(why, NodeFailure::WrongPassword);
        // After a rotation, this node may know only the password's hash. A node that an operator
        // invites then authenticates when it connects back.
        let is_refused =
            guard.is_closed() && (!is_invitation || is_wrong && guard.knows_password());
        if is_wrong || is_refused {
            let message = format_args!("Cannot authenticate the node at {host}:{port}: {why}");
            guard.log_refusal(Refusal::Outgoing, message);
        }
        if is_refused {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
    }
    open((host, port), by_ipv6, tls).await
}

async fn open((host, port): (&str, u16), by_ipv6: bool, tls: &Tls) -> io::Result<Dialed> {
    let stream = reach(tls, host, port, by_ipv6).await?;
    set_low_latency(&stream);
    let peer = stream.peer_addr().ok().map(|addr| addr.ip());
    let local = stream.local_addr().ok().map(|addr| addr.ip());
    let stream = tls.connect(Link::Cluster, stream).await;
    let stream = stream.inspect_err(|error| {
        debug!("Error connecting to cluster node at {host}:{port}: {error}");
    })?;
    Ok((stream.into(), peer, local, None))
}

/// Tries in the background to exchange tickets with the node at an address.
pub(super) fn probe(guard: Arc<Guard>, tls: Tls, host: String, port: u16) {
    tokio::task::spawn(tokio::time::timeout(UNKNOWN_PEER_LIMIT, async move {
        if let Ok((stream, ..)) = open((&host, port), false, &tls).await {
            // The guard keeps the ticket. After a failure, the node is probed again.
            let _ = guard.call(stream, Service::Tickets).await;
        }
    }));
}

/// Resolves `host` and connects to it. IPv6 addresses are tried first if `by_ipv6` is set, and IPv4
/// addresses otherwise. Fails with `NotFound` if the name does not resolve.
#[cfg(not(madsim))]
async fn reach(tls: &Tls, host: &str, port: u16, by_ipv6: bool) -> io::Result<TcpStream> {
    let places = lookup_host((host, port)).await;
    let places = places.map_err(|error| io::Error::new(io::ErrorKind::NotFound, error))?;
    tls.reach_any(&in_order(places, by_ipv6)).await
}

/// Sorts a node's addresses so that the preferred family comes first: IPv6 if `by_ipv6` is set, and
/// IPv4 otherwise. The order matters because the address that accepts the connection is later used
/// in redirects, and clients may support only the preferred family.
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

/// Maps a connection error to an event. `InvalidData` comes from TLS: either this node rejected the
/// peer, or the peer rejected this node.
fn end_of(id: LinkId, error: &io::Error) -> BusEvent {
    match error.kind() {
        io::ErrorKind::InvalidData => BusEvent::Distrusted(id, error.to_string()),
        _ => BusEvent::Closed(id),
    }
}

/// Serves the connection until it ends, and returns the event that reports why. `head` holds the
/// bytes that were already read.
async fn serve(
    (id, trusted, permits): (LinkId, Arc<AtomicBool>, LongMessagePermits),
    stream: Transport,
    head: &[u8],
    sends: mpsc::UnboundedReceiver<Waiting>,
    queued: Arc<AtomicU64>,
    events: &mpsc::Sender<BusEvent>,
) -> BusEvent {
    let (reading, writing) = tokio::io::split(stream);
    tokio::select! {
        biased;
        end = read((id, &trusted, &permits), reading, head, events) => end,
        _ = write(writing, sends, queued) => BusEvent::Closed(id),
    }
}

async fn read<R: tokio::io::AsyncRead + Unpin>(
    (id, trusted, permits): (LinkId, &AtomicBool, &LongMessagePermits),
    mut from: R,
    head: &[u8],
    events: &mpsc::Sender<BusEvent>,
) -> BusEvent {
    let mut buffer = BytesMut::from(head);
    let mut long_message_permit = None;
    loop {
        if let Some(&[stance, ..]) = buffer.strip_prefix(&STANCE) {
            buffer.advance(STANCE.len() + 1);
            if events.send(BusEvent::Stance(id, stance)).await.is_err() {
                return BusEvent::Closed(id);
            }
            continue;
        }
        match take_packet(&mut buffer, trusted) {
            Ok(Some(packet)) => {
                if events.send(BusEvent::Packet(id, packet)).await.is_err() {
                    return BusEvent::Closed(id);
                }
                long_message_permit = None;
                continue;
            }
            Ok(None) => {}
            Err(reason) => return BusEvent::Foreign(id, reason),
        }
        let mut room = READ_BYTES_MIN;
        if trusted.load(Ordering::Relaxed) {
            // The buffer doubles, and the message is then copied.
            if buffer.len() > holdfast_resp::UNCHECKED_BYTES
                && let Ok(Some(len)) = frame_len(&buffer)
                && (3 * len).saturating_sub(buffer.len()) as u64 > crate::host_memory::room()
            {
                warn!("This node lacks the memory for a bus message of {len} bytes");
                return BusEvent::Closed(id);
            }
            // Grow the buffer based on the bytes received, never on the length claimed by a header.
            room = buffer.len().clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        } else {
            if buffer.len() > UNKNOWN_PEERS_BYTES && long_message_permit.is_none() {
                long_message_permit = match permits.0.try_acquire() {
                    Ok(permit) => Some(permit),
                    // Too many unknown peers are sending long messages, so close this link. If the
                    // peer is a real cluster node, it will reconnect.
                    Err(_) => return BusEvent::Closed(id),
                };
            }
        }
        // Messages that were split off earlier may still share the buffer's memory, in which case
        // `reserve` has to allocate. Reserve extra space, so that this does not happen for every
        // message.
        if buffer.capacity() - buffer.len() < room {
            buffer.reserve(2 * room);
        }
        match from.read_buf(&mut buffer).await {
            Ok(0) => return BusEvent::Closed(id),
            // With TLS 1.3, the peer checks this node's certificate after our side of the handshake
            // completes, so a rejection surfaces here.
            Err(error) => return end_of(id, &error),
            Ok(_) => {}
        }
    }
}

/// Splits the first message off the buffer if it is complete.
fn take_packet(buffer: &mut BytesMut, trusted: &AtomicBool) -> Result<Option<Bytes>, DropReason> {
    if STANCE.starts_with(buffer) {
        return Ok(None);
    }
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

/// Dispatches inbound connections to the bus or the Raft server, based on their first bytes.
#[derive(Clone)]
pub(super) struct Dispatcher {
    tls: Tls,
    events: mpsc::Sender<BusEvent>,
    nodes: Arc<OnceLock<(RaftServer, Option<Arc<Guard>>)>>,
}

impl std::fmt::Debug for Dispatcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Dispatcher")
    }
}

impl Dispatcher {
    pub fn new(tls: Tls, events: mpsc::Sender<BusEvent>) -> Dispatcher {
        Dispatcher {
            tls,
            events,
            nodes: Arc::default(),
        }
    }

    pub fn serve_nodes(&self, server: RaftServer, guard: Option<Arc<Guard>>) {
        // There is only one Raft server per process.
        let _ = self.nodes.set((server, guard));
    }

    async fn open(self, stream: TcpStream, peer: SocketAddr) -> io::Result<()> {
        set_low_latency(&stream);
        // Enable TCP keepalive to detect a peer that vanished without closing the connection. If
        // that peer returns, it opens a new connection, so this one would otherwise stay open
        // forever.
        #[cfg(not(madsim))]
        let _ = socket2::SockRef::from(&stream).set_tcp_keepalive(&holdfast_net::listen::KEEPALIVE);
        let local = stream.local_addr().ok().map(|addr| addr.ip());
        let unknown_peers_max = unknown_peers_max(&stream);
        let mut stream = self.tls.accept(Link::Cluster, stream).await?;
        let mut head = [0; 4];
        stream.read_exact(&mut head).await?;
        let accepted = Accepted {
            stream: stream.into(),
            head: head.to_vec(),
            peer: peer.ip(),
            local,
            node: None,
            unknown_peers_max,
        };
        #[cfg(not(madsim))]
        if head == holdfast_raft_log::MAGIC {
            return self.authenticate(accepted, peer).await;
        }
        self.hand_to_bus(accepted).await
    }

    async fn hand_to_bus(&self, accepted: Accepted) -> io::Result<()> {
        let event = BusEvent::Accepted(Box::new(accepted));
        // The receiver is only dropped when the process exits.
        let _ = self.events.send(event).await;
        Ok(())
    }

    #[cfg(not(madsim))]
    async fn authenticate(&self, accepted: Accepted, from: SocketAddr) -> io::Result<()> {
        // A caller would take a closed connection to mean that this node cannot authenticate.
        let (server, guard) = loop {
            match self.nodes.get() {
                Some(nodes) => break nodes,
                None => tokio::time::sleep(ACCEPT_PAUSE).await,
            }
        };
        let call = server.accept(accepted.stream, from.ip()).await;
        let Some(call) = call.map_err(io::Error::other)? else {
            return Ok(());
        };
        let Some(guard) = guard else {
            return call.decline().await;
        };
        let from = SocketAddr::new(from.ip().to_canonical(), from.port());
        if call.is_from_proxy() {
            return guard.serve_proxy(call, from).await;
        }
        let channel = guard.answer(call, from.ip()).await;
        let channel = channel.map_err(io::Error::other)?;
        match channel.service {
            Service::Tickets => Ok(()),
            Service::Commands => guard.serve_tunnel(channel.stream, from).await,
            Service::Bus => {
                let accepted = Accepted {
                    stream: channel.stream,
                    head: Vec::new(),
                    node: Some(channel.peer),
                    ..accepted
                };
                self.hand_to_bus(accepted).await
            }
        }
    }
}

/// Listens on a `bind` address, in the same way as the client listener.
#[cfg(not(madsim))]
pub(super) async fn listen(host: &str, port: u16) -> io::Result<TcpListener> {
    TcpListener::from_std(listen_tcp(host, port, BACKLOG)?)
}

/// Listens on the address of a simulated machine.
#[cfg(madsim)]
pub(super) async fn listen(host: &str, port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((host, port)).await
}

/// Returns how many unknown peers may be connected, including this new one.
#[cfg(not(madsim))]
fn unknown_peers_max(stream: &TcpStream) -> usize {
    use std::os::fd::AsRawFd;
    let budget = holdfast_os::file_limit::Budget::current();
    budget
        .anonymous_max(stream.as_raw_fd())
        .min(UNKNOWN_PEERS_MAX)
}

#[cfg(madsim)]
fn unknown_peers_max(_: &TcpStream) -> usize {
    UNKNOWN_PEERS_MAX
}

/// Accepts connections until the bus shuts down.
pub(super) async fn accept(listener: TcpListener, dispatcher: Dispatcher) {
    let mut unknown_peers: VecDeque<JoinHandle<()>> = VecDeque::new();
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => {
                unknown_peers.retain(|task| !task.is_finished());
                let max = unknown_peers_max(&stream);
                while unknown_peers.len() >= max
                    && let Some(oldest) = unknown_peers.pop_front()
                {
                    oldest.abort();
                    // Its descriptor must be free before the next one is taken.
                    let _ = oldest.await;
                }
                if max == 0 {
                    continue;
                }
                let dispatcher = dispatcher.clone();
                unknown_peers.push_back(tokio::task::spawn(async move {
                    let opened =
                        tokio::time::timeout(UNKNOWN_PEER_LIMIT, dispatcher.open(stream, peer));
                    // Log at debug level, as Valkey does, because anyone can connect repeatedly.
                    match opened.await {
                        Ok(Ok(())) => {}
                        Ok(Err(error)) => {
                            debug!("Error accepting cluster node connection from {peer}: {error}");
                        }
                        Err(_) => {
                            debug!("Closing an idle connection from {peer}: no data received")
                        }
                    }
                }));
            }
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

/// Sends tick events until the bus shuts down. Missed ticks are coalesced into one.
pub(super) async fn tick(events: mpsc::Sender<BusEvent>) {
    loop {
        ticks::next().await;
        if events.send(BusEvent::Tick).await.is_err() {
            return;
        }
    }
}

/// Makes closing the connection discard unsent data. Otherwise the kernel would keep retransmitting
/// for minutes after a network failure. A late command could then deliver a key that clients have
/// since deleted, or lift a write pause that a later attempt relies on.
pub(crate) fn reset_on_close(_stream: &TcpStream) {
    #[cfg(not(madsim))]
    let _ = socket2::SockRef::from(_stream).set_linger(Some(Duration::ZERO));
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    #[test]
    fn preferred_address_family_is_tried_first() {
        let places = ["[::1]:1", "127.0.0.1:1", "[::2]:1", "127.0.0.2:1"];
        let places = places.map(|place| place.parse::<SocketAddr>().expect("an address"));
        let [a, b, c, d] = places;
        assert_eq!(in_order(places.into_iter(), false), [b, d, a, c]);
        assert_eq!(in_order(places.into_iter(), true), [a, c, b, d]);
    }
}
