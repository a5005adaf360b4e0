//! Links between nodes in the simulator, one task each. Simulated connections have no TCP
//! keepalive, so the links send their own heartbeats.
//!
//! ```text
//! frame     length 4, little-endian | bytes
//! ```
//!
//! A frame of length 0 is a heartbeat.

use super::{Addresses, Forwarding, Nodes};
use bytes::Bytes;
use holdfast_executor::forwarding::{FromLinks, LinkId, ToLinks};
use holdfast_executor::mailbox::{Charge, ExecutorGone, ExecutorHandle, ToExecutor};
use holdfast_executor::requests::SetLinks;
use holdfast_ids::NodeId;
use holdfast_raft_log::batch_sizes::varied;
use holdfast_raft_log::{Group, RaftServer, Transport, ticks};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufWriter, ReadBuf};
use tokio::sync::mpsc;

/// Minimum idle timeout of a link.
const SILENCE_MIN: Duration = Duration::from_secs(1);

const HEAD: usize = 4;
/// Heartbeat interval.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
/// Number of consecutive checks without input after which the peer is considered dead. One check is
/// not enough, because this thread may itself have been stalled.
const IDLE_CHECKS: u32 = 4;
/// Read buffer size.
const READ: usize = 128 << 10;
/// Write buffer size. Smaller chunks are coalesced.
const WRITE: usize = 64 << 10;
/// Maximum frame payload. Larger chunks are split into several frames.
const PART_MAX: usize = 1 << 30;

impl Forwarding {
    /// Gives the executor a queue to the links, and accepts incoming links from `server`.
    pub(crate) fn start(
        executor: ExecutorHandle,
        server: RaftServer,
        links: Addresses,
    ) -> Forwarding {
        let clients = server.clients();
        let nodes = Nodes::new(server, links);
        let driver = Driver {
            executor,
            nodes: nodes.clone(),
            links: BTreeMap::new(),
            accepted: 0,
        };
        tokio::spawn(driver.run(clients));
        Forwarding { nodes }
    }
}

struct Driver {
    executor: ExecutorHandle,
    nodes: Nodes,
    /// The send queue of each link. Dropping a sender closes the link.
    links: BTreeMap<LinkId, mpsc::UnboundedSender<Piece>>,
    /// Number of incoming links accepted so far.
    accepted: u64,
}

impl Driver {
    async fn run(mut self, mut accepted: mpsc::Receiver<Transport>) {
        let (to_links, mut asked) = mpsc::unbounded_channel();
        let told = self.executor.run_now(SetLinks(to_links)).await;
        if told.is_err() {
            return;
        }
        self.nodes.show_shard(&self.executor).await;
        loop {
            tokio::select! {
                asked = asked.recv() => match asked {
                    Some(asked) => self.on_asked(asked),
                    None => return,
                },
                Some(stream) = accepted.recv() => self.accept(stream),
            }
        }
    }

    fn on_asked(&mut self, asked: ToLinks) {
        match asked {
            ToLinks::Dial { link, node } => self.dial(LinkId::Dialled(link), node),
            ToLinks::Send {
                link,
                bytes,
                counted,
            } => {
                if let Some(pieces) = self.links.get(&link) {
                    // If the link has failed, the executor is about to be notified.
                    let _ = pieces.send(Piece { bytes, counted });
                }
            }
            ToLinks::Close { link } => {
                self.links.remove(&link);
            }
        }
    }

    fn dial(&mut self, link: LinkId, node: NodeId) {
        let (pieces, silence) = (self.add(link), self.silence());
        let (executor, nodes) = (self.executor.clone(), self.nodes.clone());
        tokio::spawn(async move {
            match nodes.connect(link, node).await {
                Ok(stream) => serve(stream, link, pieces, &executor, silence).await,
                Err(_) => lose(link, &pieces, &executor).await,
            }
        });
    }

    fn accept(&mut self, stream: Transport) {
        self.accepted += 1;
        let link = LinkId::Accepted(self.accepted);
        let (pieces, silence) = (self.add(link), self.silence());
        let executor = self.executor.clone();
        tokio::spawn(async move {
            serve(stream, link, pieces, &executor, silence).await;
        });
    }

    fn add(&mut self, link: LinkId) -> mpsc::UnboundedReceiver<Piece> {
        self.links.retain(|_, pieces| !pieces.is_closed());
        let (to, pieces) = mpsc::unbounded_channel();
        self.links.insert(link, to);
        pieces
    }

    /// Returns the idle timeout of a link: long enough for the shard to elect a new leader if the
    /// peer was the leader.
    fn silence(&self) -> Duration {
        let election = self.nodes.group.get().as_ref().map(Group::election_timeout);
        SILENCE_MIN.max(election.unwrap_or_default() * 2)
    }
}

/// A chunk of bytes to send.
struct Piece {
    bytes: Bytes,
    /// Accounts for the bytes until they are written, and is then dropped.
    counted: Charge,
}

/// Runs a link until either end closes it or nothing is received for `silence`.
async fn serve(
    stream: Transport,
    link: LinkId,
    mut pieces: mpsc::UnboundedReceiver<Piece>,
    executor: &ExecutorHandle,
    silence: Duration,
) {
    let open = ToExecutor::Forwarding(FromLinks::Open { link });
    if executor.send(open).await.is_err() {
        return;
    }
    let (from, to) = tokio::io::split(stream);
    let ended = tokio::select! {
        ended = read(from, link, executor, silence) => ended,
        ended = write(to, &mut pieces) => ended,
    };
    if let Err(error) = ended {
        tracing::debug!("{link:?} is lost: {error}");
    }
    lose(link, &pieces, executor).await;
}

/// Notifies the executor that a link was lost, unless the executor closed it.
async fn lose(link: LinkId, pieces: &mpsc::UnboundedReceiver<Piece>, executor: &ExecutorHandle) {
    if !pieces.is_closed() {
        let lost = ToExecutor::Forwarding(FromLinks::Lost { link });
        // Fails only if the executor has exited, in which case the process is ending.
        let _ = executor.send(lost).await;
    }
}

/// Writes chunks and heartbeats until all senders are dropped.
async fn write(
    to: impl AsyncWrite + Unpin,
    pieces: &mut mpsc::UnboundedReceiver<Piece>,
) -> io::Result<()> {
    let mut to = BufWriter::with_capacity(WRITE, to);
    let mut beat = pin!(ticks::doze(HEARTBEAT_INTERVAL));
    let mut unflushed = Vec::new();
    loop {
        let piece = match pieces.try_recv() {
            Ok(piece) => Some(piece),
            Err(_) => {
                to.flush().await?;
                unflushed.clear();
                tokio::select! {
                    biased;
                    piece = pieces.recv() => match piece {
                        Some(piece) => Some(piece),
                        None => return to.shutdown().await,
                    },
                    () = &mut beat => None,
                }
            }
        };
        let Some(Piece { bytes, counted }) = piece else {
            beat.set(ticks::doze(HEARTBEAT_INTERVAL));
            to.write_all(&[0; HEAD]).await?;
            continue;
        };
        for part in bytes.chunks(PART_MAX) {
            to.write_all(&(part.len() as u32).to_le_bytes()).await?;
            to.write_all(part).await?;
        }
        unflushed.push(counted);
    }
}

/// Passes incoming data to the executor until the peer closes the link.
async fn read(
    mut from: impl AsyncRead + Unpin,
    link: LinkId,
    executor: &ExecutorHandle,
    silence: Duration,
) -> io::Result<()> {
    let mut buffer = vec![0; varied(READ, 31)];
    let mut frames = Frames::default();
    let (mut looks, mut look) = (0, pin!(ticks::doze(silence / IDLE_CHECKS)));
    loop {
        let len = tokio::select! {
            biased;
            len = poll_fn(|cx| fill(&mut from, &mut buffer, cx)) => len?,
            () = &mut look => {
                looks += 1;
                if looks == IDLE_CHECKS {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                look.set(ticks::doze(silence / IDLE_CHECKS));
                continue;
            }
        };
        if len == 0 {
            return Ok(());
        }
        looks = 0;
        let bytes = frames.open(&buffer[..len]);
        if !bytes.is_empty() {
            let news = ToExecutor::Forwarding(FromLinks::Bytes { link, bytes });
            let told = executor.send(news).await;
            told.map_err(|ExecutorGone| io::Error::other("the executor has ended"))?;
        }
    }
}

/// Fills `buffer` with all input that is available now, and returns its length, or 0 at EOF. Reads
/// in a loop, because an encrypted connection returns only one TLS record per read.
fn fill(
    from: &mut (impl AsyncRead + Unpin),
    buffer: &mut [u8],
    cx: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    let mut buffer = ReadBuf::new(buffer);
    while buffer.remaining() > 0 {
        let before = buffer.filled().len();
        match Pin::new(&mut *from).poll_read(cx, &mut buffer) {
            Poll::Ready(Ok(())) if buffer.filled().len() > before => {}
            // Return the data first. An EOF or error is seen again on the next call.
            _ if before > 0 => break,
            Poll::Ready(ended) => return Poll::Ready(ended.map(|()| 0)),
            Poll::Pending => return Poll::Pending,
        }
    }
    Poll::Ready(Ok(buffer.filled().len()))
}

/// An incremental frame decoder.
#[derive(Default)]
struct Frames {
    /// The bytes of the next frame's length prefix received so far.
    head: Vec<u8>,
    /// Remaining payload bytes of the current frame.
    missing: usize,
}

impl Frames {
    /// Strips the framing from `read` and returns the payload bytes.
    fn open(&mut self, mut read: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(read.len());
        while !read.is_empty() {
            if self.missing == 0 {
                self.head.push(read[0]);
                read = &read[1..];
                if let Some(head) = self.head.first_chunk::<HEAD>() {
                    self.missing = u32::from_le_bytes(*head) as usize;
                    self.head.clear();
                }
            } else {
                let (part, rest) = read.split_at(self.missing.min(read.len()));
                bytes.extend_from_slice(part);
                self.missing -= part.len();
                read = rest;
            }
        }
        bytes
    }
}
