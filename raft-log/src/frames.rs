//! The framing protocol for the append stream from a leader to one follower, which uses a dedicated
//! connection.
//!
//! ```text
//! frame     length 4, little-endian | message
//! ```
//!
//! Responses are sent in request order. A frame of length 0 ends a stream. Once both sides have
//! sent one, the connection can be reused for the next stream. If the highest bit of the length is
//! set, the frame contains an error message instead of a response, and the connection is closed
//! after it.
//!
//! Infrequent RPCs use gRPC. For appends, gRPC took a fifth of the leader's time per entry.

use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context as TaskContext, Poll, Waker, ready};

use bytes::buf::Limit;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::stream::{Stream, StreamExt};
use holdfast_proto::raft::{AppendReply, AppendRequest};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadHalf};
use tonic::Status;

use crate::links::Transport;
use crate::net::MESSAGE_MAX;
use crate::rope::Rope;

/// Flag in the length field that marks an error frame.
const REFUSAL: u32 = 1 << 31;
const HEAD: usize = 4;
/// Frames up to this length are copied out of the read buffer, so that the buffer can be reused.
const SMALL: usize = 16 << 10;
/// Maximum growth of the read buffer per read, because a frame's declared length is not trusted.
const STEP: usize = 8 << 20;
const READ_MIN: usize = 4 << 10;
/// No further messages are queued while this many bytes are waiting to be sent.
const WAITING_MAX: usize = 256 << 10;

enum Frame {
    Message(Bytes),
    End,
    Refusal(String),
}

/// Received bytes that have not been parsed yet.
#[derive(Default)]
struct Inbox(BytesMut);

impl Inbox {
    /// Polls for the next frame. Returns `None` on EOF at a frame boundary.
    fn poll<S: AsyncRead + Unpin>(
        &mut self,
        stream: &mut S,
        cx: &mut TaskContext<'_>,
    ) -> Poll<io::Result<Option<Frame>>> {
        loop {
            let missing = match self.take()? {
                Ok(frame) => return Poll::Ready(Ok(Some(frame))),
                Err(missing) => missing,
            };
            let mut room = self.make_room(missing.min(STEP));
            if ready!(pin!(stream.read_buf(&mut room)).poll(cx))? == 0 {
                return Poll::Ready(match self.0.is_empty() {
                    true => Ok(None),
                    false => Err(io::ErrorKind::UnexpectedEof.into()),
                });
            }
        }
    }

    /// Allocates at most once for the rest of a frame, because that copies what has arrived.
    /// The returned space ends soon after the frame, because [`Inbox::take`] copies what follows.
    fn make_room(&mut self, missing: usize) -> Limit<&mut BytesMut> {
        // The channel decrypts in this buffer, and needs room for its records' framing.
        let wanted = missing + missing / 1024;
        if self.0.is_empty() || self.0.capacity() - self.0.len() < missing {
            self.0.reserve(wanted.max(READ_MIN));
        }
        (&mut self.0).limit(wanted.max(SMALL))
    }

    /// Removes and returns the first frame, or returns the number of missing bytes if it is
    /// incomplete.
    fn take(&mut self) -> io::Result<Result<Frame, usize>> {
        let Some(head) = self.0.first_chunk::<HEAD>() else {
            return Ok(Err(HEAD - self.0.len()));
        };
        let head = u32::from_le_bytes(*head);
        let len = (head & !REFUSAL) as usize;
        if len > MESSAGE_MAX {
            let what = format!("a frame of {len} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        if let Some(missing) = (HEAD + len).checked_sub(self.0.len())
            && missing > 0
        {
            return Ok(Err(missing));
        }
        self.0.advance(HEAD);
        let message = if len <= SMALL {
            let message = Bytes::copy_from_slice(&self.0[..len]);
            self.0.advance(len);
            message
        } else {
            // An idle connection must not keep the frame's allocation.
            let rest = BytesMut::from(&self.0[len..]);
            self.0.truncate(len);
            std::mem::replace(&mut self.0, rest).freeze()
        };
        Ok(Ok(match head {
            0 => Frame::End,
            _ if head & REFUSAL != 0 => {
                Frame::Refusal(String::from_utf8_lossy(&message).into_owned())
            }
            _ => Frame::Message(message),
        }))
    }
}

/// The send buffer.
#[derive(Default)]
struct Outbox {
    waiting: Rope,
    /// Whether data has been written to the stream since the last flush.
    unflushed: bool,
}

impl Outbox {
    fn has_room(&self) -> bool {
        self.waiting.remaining() < WAITING_MAX
    }

    fn put(&mut self, message: &impl Message) {
        self.waiting.put_u32_le(message.encoded_len() as u32);
        message
            .encode(&mut self.waiting)
            .expect("a rope has room for everything");
    }

    fn put_end(&mut self) {
        self.waiting.put_u32_le(0);
    }

    fn put_refusal(&mut self, why: &str) {
        let why = &why.as_bytes()[..why.len().min(SMALL)];
        self.waiting.put_u32_le(why.len() as u32 | REFUSAL);
        self.waiting.put_slice(why);
    }

    /// Returns `Ready` once all buffered data is written and flushed.
    fn poll<S: AsyncWrite + Unpin>(
        &mut self,
        stream: &mut S,
        cx: &mut TaskContext<'_>,
    ) -> Poll<io::Result<()>> {
        while self.waiting.has_remaining() {
            match ready!(Pin::new(&mut *stream).poll_write(cx, self.waiting.chunk()))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.waiting.advance(sent),
            }
            self.unflushed = true;
        }
        if self.unflushed {
            // Release the buffer, which may have grown.
            self.waiting = Rope::default();
            ready!(Pin::new(stream).poll_flush(cx))?;
            self.unflushed = false;
        }
        Poll::Ready(Ok(()))
    }
}

/// The leader's end of a framed connection.
pub struct Line {
    stream: Transport,
    inbox: Inbox,
    outbox: Outbox,
}

impl Line {
    /// Wraps a connection whose other end runs [`serve`].
    pub fn new(stream: Transport) -> Line {
        Line {
            stream,
            inbox: Inbox::default(),
            outbox: Outbox::default(),
        }
    }

    /// Returns whether the connection can be reused for another stream. Between streams, the only
    /// possible input is EOF.
    pub fn is_open(&mut self) -> bool {
        let mut cx = TaskContext::from_waker(Waker::noop());
        self.inbox.poll(&mut self.stream, &mut cx).is_pending()
    }
}

/// One stream of requests and their responses.
pub struct Exchange<'s, R> {
    /// Slot to which the connection is returned if the stream ends cleanly.
    place: &'s mut Option<Line>,
    line: Option<Line>,
    requests: R,
    all_taken: bool,
}

impl<'s, R: Stream<Item = AppendRequest> + Unpin> Exchange<'s, R> {
    /// Sends `requests` over `line`. After the last response, the connection is stored in `place`
    /// for reuse.
    pub fn new(place: &'s mut Option<Line>, line: Line, requests: R) -> Exchange<'s, R> {
        Exchange {
            place,
            line: Some(line),
            requests,
            all_taken: false,
        }
    }

    /// Returns the next response, or `None` after the last one.
    ///
    /// # Errors
    /// Returns a description of the failure that ended the stream.
    pub async fn next(&mut self) -> Option<Result<AppendReply, String>> {
        std::future::poll_fn(|cx| self.poll(cx)).await
    }

    pub fn poll(&mut self, cx: &mut TaskContext<'_>) -> Poll<Option<Result<AppendReply, String>>> {
        let Some(line) = &mut self.line else {
            return Poll::Ready(None);
        };
        let failed = loop {
            let mut asked = false;
            while !self.all_taken && line.outbox.has_room() {
                match self.requests.poll_next_unpin(cx) {
                    Poll::Ready(Some(request)) => line.outbox.put(&request),
                    Poll::Ready(None) => {
                        line.outbox.put_end();
                        self.all_taken = true;
                    }
                    Poll::Pending => {
                        asked = true;
                        break;
                    }
                }
            }
            let sent = match line.outbox.poll(&mut line.stream, cx) {
                Poll::Ready(Err(error)) => break error.to_string(),
                Poll::Ready(Ok(())) => true,
                Poll::Pending => false,
            };
            match line.inbox.poll(&mut line.stream, cx) {
                Poll::Ready(Ok(Some(Frame::Message(reply)))) => match AppendReply::decode(reply) {
                    Ok(reply) => return Poll::Ready(Some(Ok(reply))),
                    Err(error) => break error.to_string(),
                },
                Poll::Ready(Ok(Some(Frame::End))) if self.all_taken => {
                    *self.place = self.line.take();
                    return Poll::Ready(None);
                }
                Poll::Ready(Ok(Some(Frame::Refusal(why)))) => break why,
                Poll::Ready(Ok(Some(Frame::End) | None)) => {
                    break "the member closed the stream".into();
                }
                Poll::Ready(Err(error)) => break error.to_string(),
                // The outbox has drained and more requests may be ready, so loop again.
                Poll::Pending if sent && !asked && !self.all_taken => {}
                Poll::Pending => return Poll::Pending,
            }
        };
        self.line = None;
        Poll::Ready(Some(Err(failed)))
    }
}

/// The read half of a follower's connection.
struct Incoming {
    stream: ReadHalf<Transport>,
    inbox: Inbox,
    /// Whether the sender has ended the current stream with an end frame.
    ended: bool,
}

/// One incoming stream of requests.
pub struct Requests(Arc<Mutex<Incoming>>);

fn lock(incoming: &Mutex<Incoming>) -> MutexGuard<'_, Incoming> {
    incoming.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Stream for Requests {
    type Item = Result<AppendRequest, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut TaskContext<'_>) -> Poll<Option<Self::Item>> {
        let mut incoming = lock(&self.0);
        if incoming.ended {
            return Poll::Ready(None);
        }
        let Incoming { stream, inbox, .. } = &mut *incoming;
        let frame = ready!(inbox.poll(stream, cx));
        Poll::Ready(match frame {
            Ok(Some(Frame::Message(request))) => Some(
                AppendRequest::decode(request).map_err(|e| Status::invalid_argument(e.to_string())),
            ),
            Ok(Some(Frame::End)) => {
                incoming.ended = true;
                None
            }
            Ok(Some(Frame::Refusal(why))) => Some(Err(Status::cancelled(why))),
            Ok(None) => None,
            Err(error) => Some(Err(Status::unavailable(error.to_string()))),
        })
    }
}

/// Serves an authenticated connection until it closes. `answer` maps each stream of requests to its
/// stream of responses.
///
/// # Errors
/// Returns any I/O error of the connection.
pub async fn serve<A>(stream: Transport, answer: impl Fn(BoxedRequests) -> A) -> io::Result<()>
where
    A: Stream<Item = Result<AppendReply, Status>> + Unpin,
{
    let (reader, mut writer) = tokio::io::split(stream);
    let incoming = Arc::new(Mutex::new(Incoming {
        stream: reader,
        inbox: Inbox::default(),
        ended: false,
    }));
    let mut outbox = Outbox::default();
    loop {
        lock(&incoming).ended = false;
        let mut answers = answer(Box::pin(Requests(incoming.clone())));
        let mut ended = false;
        std::future::poll_fn(|cx| {
            loop {
                let mut asked = false;
                while !ended && outbox.has_room() {
                    match answers.poll_next_unpin(cx) {
                        Poll::Ready(Some(Ok(reply))) => outbox.put(&reply),
                        Poll::Ready(Some(Err(status))) => {
                            outbox.put_refusal(&status.to_string());
                            ended = true;
                        }
                        Poll::Ready(None) => ended = true,
                        Poll::Pending => {
                            asked = true;
                            break;
                        }
                    }
                }
                ready!(outbox.poll(&mut writer, cx))?;
                if ended {
                    return Poll::Ready(io::Result::Ok(()));
                }
                if asked {
                    return Poll::Pending;
                }
            }
        })
        .await?;
        if !lock(&incoming).ended {
            return Ok(());
        }
        outbox.put_end();
    }
}

/// The request stream that [`serve`] passes to its handler.
pub type BoxedRequests =
    Pin<Box<dyn Stream<Item = Result<AppendRequest, Status>> + Send + 'static>>;

#[cfg(all(test, not(madsim)))]
mod tests {
    use futures_util::stream;
    use holdfast_proto::raft::{Entry, LogId, append_reply, entry};
    use proptest::prelude::*;
    use tokio::io::AsyncWriteExt;

    use super::*;

    fn request(index: u64, data: Vec<u8>) -> AppendRequest {
        AppendRequest {
            entries: vec![Entry {
                id: Some(LogId {
                    index,
                    ..LogId::default()
                }),
                payload: Some(entry::Payload::Normal(data.into())),
            }],
            all_data_matched: index,
            ..AppendRequest::default()
        }
    }

    fn reply(index: u64) -> AppendReply {
        AppendReply {
            result: Some(append_reply::Result::Conflict(LogId {
                index,
                ..LogId::default()
            })),
            ..AppendReply::default()
        }
    }

    /// Responds to each request with the sum of its number and its payload length.
    fn echo(
        requests: BoxedRequests,
    ) -> impl Stream<Item = Result<AppendReply, Status>> + Unpin + Send {
        requests.map(|request| {
            let request = request?;
            match &request.entries[0].payload {
                Some(entry::Payload::Normal(data)) => {
                    Ok(reply(request.all_data_matched + data.len() as u64))
                }
                _ => Err(Status::invalid_argument("what is this")),
            }
        })
    }

    fn transports(size: usize) -> (Transport, Transport) {
        let (a, b) = tokio::io::duplex(size);
        (Transport::Other(Box::new(a)), Transport::Other(Box::new(b)))
    }

    /// Sends one stream of requests and collects the responses.
    async fn send(place: &mut Option<Line>, requests: Vec<AppendRequest>) -> Vec<AppendReply> {
        let line = place.take().expect("the line is free");
        let mut exchange = Exchange::new(place, line, stream::iter(requests));
        let mut replies = Vec::new();
        while let Some(reply) = exchange.next().await {
            replies.push(reply.expect("a reply"));
        }
        replies
    }

    fn run<T>(future: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        runtime.unwrap().block_on(future)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// For any message and transport buffer sizes, every request gets its response and the
        /// connection can be reused for further streams.
        #[test]
        fn connection_is_reused_for_consecutive_streams(
            room in 1_usize..5000,
            streams in prop::collection::vec(prop::collection::vec(0_usize..40_000, 0..5), 1..4),
        ) {
            run(async {
                let (a, b) = transports(room);
                let served = tokio::spawn(serve(b, echo));
                let mut place = Some(Line::new(a));
                for lengths in streams {
                    let requests = lengths.iter().zip(0..);
                    let requests = requests.map(|(len, n)| request(n, vec![1; *len])).collect();
                    let wanted = lengths.iter().zip(0..).map(|(len, n)| reply(n + *len as u64));
                    assert_eq!(send(&mut place, requests).await, wanted.collect::<Vec<_>>());
                    assert!(place.as_mut().expect("it came back").is_open());
                }
                drop(place);
                served.await.expect("no panic").expect("no error");
            });
        }

        /// Arbitrary input never makes the receiver panic or allocate for data that does not
        /// arrive.
        #[test]
        fn arbitrary_input_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            run(async {
                let (mut a, b) = transports(1 << 10);
                let served = tokio::spawn(serve(b, echo));
                a.write_all(&bytes).await.expect("it is read");
                drop(a);
                let _ = served.await.expect("no panic");
            });
        }
    }

    #[test]
    fn error_frame_closes_the_connection_with_a_reason() {
        run(async {
            let (a, b) = transports(1 << 10);
            let served = tokio::spawn(serve(b, echo));
            let mut place = None;
            let wrong = AppendRequest {
                entries: vec![Entry::default()],
                ..AppendRequest::default()
            };
            // Keep the request stream open.
            let requests = stream::iter([wrong]).chain(stream::pending());
            let mut exchange = Exchange::new(&mut place, Line::new(a), requests);
            let refused = exchange.next().await.expect("an answer");
            assert!(refused.expect_err("refused").contains("what is this"));
            assert_eq!(exchange.next().await, None);
            assert!(place.is_none());
            served.await.expect("no panic").expect("no error");
        });
    }

    /// The send buffer must stay bounded when entries are produced faster than they can be sent, as
    /// while a follower catches up.
    #[test]
    fn send_buffer_stays_bounded() {
        run(async {
            let (a, b) = transports(60_000);
            let served = tokio::spawn(serve(b, echo));
            let mut place = None;
            let requests = stream::iter((0..400).map(|n| request(n, vec![1; 100_000])));
            let mut exchange = Exchange::new(&mut place, Line::new(a), requests);
            let mut replies = 0;
            while let Some(reply) = exchange.next().await {
                reply.expect("a reply");
                replies += 1;
                let line = exchange.line.as_ref().expect("it goes on");
                let kept = line.outbox.waiting.remaining();
                assert!(kept <= 4 * WAITING_MAX, "{kept} bytes");
            }
            assert_eq!(replies, 400);
            drop(place);
            served.await.expect("no panic").expect("no error");
        });
    }

    #[test]
    fn a_large_frame_stays_where_it_was_received() {
        run(async {
            const LEN: usize = 3 << 20;
            let ((mut a, mut b), mut inbox) = (transports(LEN), Inbox::default());
            let mut cx = TaskContext::from_waker(Waker::noop());
            a.write_u32_le(LEN as u32).await.expect("room");
            assert!(inbox.poll(&mut b, &mut cx).is_pending());
            let place = (inbox.0.as_ptr(), inbox.0.capacity());
            a.write_all(&vec![1; LEN - 1]).await.expect("room");
            assert!(inbox.poll(&mut b, &mut cx).is_pending());
            assert_eq!((inbox.0.as_ptr(), inbox.0.capacity()), place);
        });
    }

    #[test]
    fn little_is_read_beyond_a_large_frame() {
        const LEN: usize = STEP + (1 << 20);
        let mut bytes = vec![0; 2 * STEP];
        bytes[..HEAD].copy_from_slice(&(LEN as u32).to_le_bytes());
        let mut inbox = Inbox::default();
        let mut cx = TaskContext::from_waker(Waker::noop());
        let frame = inbox.poll(&mut bytes.as_slice(), &mut cx);
        assert!(matches!(frame, Poll::Ready(Ok(Some(Frame::Message(it)))) if it.len() == LEN));
        assert!(inbox.0.len() <= SMALL, "{} bytes", inbox.0.len());
    }

    #[test]
    fn closed_connection_is_not_reused() {
        run(async {
            let (a, b) = transports(1 << 10);
            let mut line = Line::new(a);
            assert!(line.is_open());
            drop(b);
            assert!(!line.is_open());
        });
    }
}
