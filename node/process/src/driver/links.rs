//! Node-to-node connections (links) over which client commands are forwarded
//! ([`holdfast_control::forwarding`]).
//!
//! The executor's thread owns their sockets, as it does those of clients. It can therefore send
//! everything for another node in one batch at the end of each event loop iteration, without waking
//! another thread.

use bytes::Bytes;
use holdfast_control::forwarding::{Ends, Made};
use holdfast_executor::forwarding::{FromLinks, LinkId, ToLinks};
use holdfast_executor::mailbox::Charge;
use holdfast_ids::NodeId;
use holdfast_raft_log::Transport;
use mio::unix::SourceFd;
use mio::{Interest, Registry, Token};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::sync::mpsc as threads;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;

/// TCP keepalive interval for an idle link.
const KEEPALIVE: Duration = Duration::from_secs(1);
/// A link is dropped if the peer's TCP stack accepts no data for this long, because the clients
/// that depend on the link are stalled anyway. As a side effect, this also drops the link to a live
/// primary that runs one slow command and does not read its socket for that long.
const USER_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Links {
    /// Requests from the executor.
    asked: mpsc::UnboundedReceiver<ToLinks>,
    /// Asks the control thread to establish links.
    wanted: mpsc::UnboundedSender<(u64, NodeId)>,
    /// Outbound links that are being established.
    awaited: BTreeSet<u64>,
    made: threads::Receiver<Made>,
    open: BTreeMap<LinkId, Link>,
    /// Whether a link may have unread data or a pending close that no poll event will report.
    has_unread: bool,
}

impl Links {
    /// Creates the link set. Also returns the sender to give to the executor, and the control
    /// thread's endpoints.
    pub fn new() -> (Links, holdfast_executor::forwarding::Links, Ends) {
        let (to_links, asked) = mpsc::unbounded_channel();
        let (wanted, wanted_there) = mpsc::unbounded_channel();
        let (made_there, made) = threads::channel();
        let links = Links {
            asked,
            wanted,
            awaited: BTreeSet::new(),
            made,
            open: BTreeMap::new(),
            has_unread: false,
        };
        let ends = Ends {
            wanted: wanted_there,
            made: made_there,
        };
        (links, to_links, ends)
    }

    /// Adopts the links that the control thread has established. The control thread wakes this
    /// thread for each one.
    pub fn take_made(&mut self, registry: &Registry, mut tell: impl FnMut(FromLinks)) {
        while let Ok(Made { link, stream }) = self.made.try_recv() {
            if let LinkId::Dialled(number) = link
                && !self.awaited.remove(&number)
            {
                continue;
            }
            let opened = stream.and_then(|it| Link::open(it, registry, token_of(link)));
            let news = match opened {
                Ok(open) => {
                    // The handshake may have buffered data beyond its own messages.
                    self.has_unread = true;
                    self.open.insert(link, open);
                    FromLinks::Open { link }
                }
                Err(error) => {
                    tracing::debug!("{link:?} cannot be made: {error}");
                    match error.kind() {
                        io::ErrorKind::Unsupported => FromLinks::Refused { link },
                        _ => FromLinks::Lost { link },
                    }
                }
            };
            tell(news);
        }
    }

    /// Returns whether any link may have data to read.
    pub fn has_unread(&self) -> bool {
        self.has_unread
    }

    /// Handles a poll event for the link with this token.
    pub fn on_event(
        &mut self,
        token: usize,
        is_readable: bool,
        is_writable: bool,
        registry: &Registry,
    ) {
        let id = link_of(token);
        if is_readable && let Some(link) = self.open.get_mut(&id) {
            link.is_readable = true;
            self.has_unread = true;
        }
        if is_writable {
            self.write_one(id, registry);
        }
    }

    /// Reads from all readable links into `buffer` and passes the data to `tell`.
    pub fn read(&mut self, registry: &Registry, buffer: &mut [u8], tell: impl FnMut(FromLinks)) {
        if std::mem::take(&mut self.has_unread) {
            self.read_some(|_| true, registry, buffer, tell);
        }
    }

    /// Reads only the links on which other nodes report their Pub/Sub subscribers. This runs before
    /// client commands are executed, so that the reply to `PUBLISH` includes a client that has just
    /// subscribed on another node.
    pub fn read_peers(
        &mut self,
        registry: &Registry,
        buffer: &mut [u8],
        tell: impl FnMut(FromLinks),
    ) {
        if self.has_unread {
            self.read_some(LinkId::is_for_watching, registry, buffer, tell);
        }
    }

    fn read_some(
        &mut self,
        is_wanted: fn(LinkId) -> bool,
        registry: &Registry,
        buffer: &mut [u8],
        mut tell: impl FnMut(FromLinks),
    ) {
        let readable = (self.open.iter()).filter(|(id, link)| link.is_readable && is_wanted(**id));
        for id in readable.map(|(id, _)| *id).collect::<Vec<_>>() {
            let Some(link) = self.open.get_mut(&id) else {
                continue;
            };
            let (len, end) = link.read(buffer);
            self.has_unread |= end.is_none() && link.is_readable;
            let is_told = !link.is_over;
            if len > 0 && is_told {
                let bytes = buffer[..len].to_vec();
                tell(FromLinks::Bytes { link: id, bytes });
            }
            if let Some(why) = end {
                tracing::debug!("{id:?} is lost: {why}");
                self.drop_link(id, registry);
                if is_told {
                    tell(FromLinks::Lost { link: id });
                }
            }
        }
    }

    /// Executes the link requests that the executor queued during this turn.
    pub fn write(&mut self, registry: &Registry) {
        while let Ok(asked) = self.asked.try_recv() {
            match asked {
                ToLinks::Dial { link, node } => {
                    self.awaited.insert(link);
                    // If the control thread has stopped, the process is about to exit.
                    let _ = self.wanted.send((link, node));
                }
                ToLinks::Send {
                    link: id,
                    bytes,
                    counted,
                } => {
                    // If the link is gone, the executor has already been notified.
                    if let Some(link) = self.open.get_mut(&id) {
                        link.pieces.push_back((bytes, counted));
                        self.write_one(id, registry);
                    }
                }
                ToLinks::Close { link: id } => {
                    if let LinkId::Dialled(number) = id {
                        self.awaited.remove(&number);
                    }
                    if let Some(link) = self.open.get_mut(&id) {
                        link.is_over = true;
                        // Stop counting a closing link's queued data against the budget shared with
                        // other links.
                        for (_, counted) in &mut link.pieces {
                            *counted = Charge::default();
                        }
                        self.write_one(id, registry);
                    }
                }
            }
        }
    }

    fn write_one(&mut self, id: LinkId, registry: &Registry) {
        let Some(link) = self.open.get_mut(&id) else {
            return;
        };
        if let Err(error) = link.write() {
            // Report the error through the read path, so that data received earlier is delivered
            // first.
            link.failed = Some(error);
            link.is_readable = true;
            self.has_unread = true;
        } else if link.is_over && !link.has_unwritten() {
            // A failed shutdown means that the peer is already gone.
            let _ = link.poll(|stream, cx| stream.poll_shutdown(cx));
            self.drop_link(id, registry);
        }
    }

    fn drop_link(&mut self, id: LinkId, registry: &Registry) {
        if let Some(link) = self.open.remove(&id) {
            // Errors can be ignored, since closing the socket also deregisters it.
            let _ = registry.deregister(&mut SourceFd(&link.socket));
        }
    }
}

struct Link {
    stream: Transport,
    /// The file descriptor of `stream`.
    socket: RawFd,
    /// The chunks waiting to be written. `written` bytes of the first one have been sent.
    pieces: VecDeque<(Bytes, Charge)>,
    written: usize,
    is_flushed: bool,
    is_readable: bool,
    /// The error that ended writing, if any.
    failed: Option<io::Error>,
    /// Whether the executor has closed the link.
    is_over: bool,
}

impl Link {
    fn open(mut stream: Transport, registry: &Registry, token: Token) -> io::Result<Link> {
        let socket = stream.detach()?;
        let options = socket2::SockRef::from(socket);
        let alive = socket2::TcpKeepalive::new()
            .with_time(KEEPALIVE)
            .with_interval(KEEPALIVE);
        // The connection still works if an option cannot be set.
        let _ = options.set_tcp_keepalive(&alive);
        let _ = options.set_tcp_user_timeout(Some(USER_TIMEOUT));
        let socket = socket.as_raw_fd();
        let both = Interest::READABLE | Interest::WRITABLE;
        registry.register(&mut SourceFd(&socket), token, both)?;
        Ok(Link {
            stream,
            socket,
            pieces: VecDeque::new(),
            written: 0,
            is_flushed: true,
            is_readable: true,
            failed: None,
            is_over: false,
        })
    }

    /// Polls the stream with a no-op waker. Socket events determine when to poll again.
    fn poll<T>(
        &mut self,
        f: impl FnOnce(Pin<&mut Transport>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let mut cx = Context::from_waker(Waker::noop());
        f(Pin::new(&mut self.stream), &mut cx)
    }

    /// Reads until `buffer` is full or the socket would block. Returns the number of bytes read
    /// and, if the link has ended, the cause.
    fn read(&mut self, buffer: &mut [u8]) -> (usize, Option<io::Error>) {
        let mut buffer = ReadBuf::new(buffer);
        while buffer.remaining() > 0 {
            let before = buffer.filled().len();
            let end = match self.poll(|stream, cx| stream.poll_read(cx, &mut buffer)) {
                Poll::Ready(Ok(())) if buffer.filled().len() > before => continue,
                Poll::Ready(Ok(())) => Some(io::ErrorKind::UnexpectedEof.into()),
                Poll::Ready(Err(error)) => Some(error),
                Poll::Pending => {
                    self.is_readable = false;
                    self.failed.take()
                }
            };
            return (before, end);
        }
        (buffer.filled().len(), None)
    }

    fn has_unwritten(&self) -> bool {
        !self.pieces.is_empty() || !self.is_flushed
    }

    /// Writes queued data until the socket would block.
    fn write(&mut self) -> io::Result<()> {
        while let Some((bytes, _)) = self.pieces.front() {
            let rest = &bytes[self.written..];
            if rest.is_empty() {
                self.pieces.pop_front();
                self.written = 0;
                continue;
            }
            let mut cx = Context::from_waker(Waker::noop());
            match Pin::new(&mut self.stream).poll_write(&mut cx, rest) {
                Poll::Ready(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(written) => self.written += written?,
                Poll::Pending => return Ok(()),
            }
            self.is_flushed = false;
        }
        if !self.is_flushed
            && let Poll::Ready(flushed) = self.poll(|stream, cx| stream.poll_flush(cx))
        {
            flushed?;
            self.is_flushed = true;
        }
        Ok(())
    }
}

/// The first poll token for links, above those of client connections. Each link number has two
/// tokens, outbound and inbound.
const FIRST: usize = 1 << 40;

fn token_of(link: LinkId) -> Token {
    Token(match link {
        LinkId::Dialled(number) => FIRST + 2 * number as usize,
        LinkId::Accepted(number) => FIRST + 2 * number as usize + 1,
    })
}

/// Returns whether the poll token belongs to a link.
pub(super) fn is_link(token: usize) -> bool {
    token >= FIRST
}

fn link_of(token: usize) -> LinkId {
    let number = (token - FIRST) as u64 / 2;
    match token % 2 {
        0 => LinkId::Dialled(number),
        _ => LinkId::Accepted(number),
    }
}

#[cfg(test)]
#[path = "links_tests.rs"]
mod tests;
