//! Feeds fuzzer input to the append stream, the handshakes and the record layer.

use std::io;
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use holdfast_ids::NodeId;
use holdfast_proto::raft::{AppendReply, AppendRequest};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

use super::{ME, SHARD, entries, finish};
use crate::channel::{Channel, KeyPolicy};
use crate::frames::{self, Exchange, Line};
use crate::handshake::{self, Hello, Known, MAGIC};
use crate::links::{Admission, ConnectionKind, Duplex, Transport};
use crate::node_channel::{self, Claim, IncomingCall, Key, Keyring, Proof, Service};
use crate::raft::{Vote, entry_from_wire, entry_to_wire, opt_log_id, vote_from_wire, vote_to_wire};
use crate::rt::lock;
use crate::secret::{Secret, Secrets};

const KEY: Key = [3; 32];

/// A connection that delivers its input `step` bytes at a time, and records its output.
struct Scripted {
    input: Bytes,
    step: usize,
    output: Arc<Mutex<Vec<u8>>>,
}

impl Duplex for Scripted {}

impl AsyncRead for Scripted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let len = self.step.min(self.input.len()).min(buf.remaining());
        buf.put_slice(&self.input.split_to(len));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Scripted {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        lock(&self.output).extend_from_slice(buf);
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Returns what `side` writes when it receives `input`.
fn output_of(input: &[u8], step: usize, side: impl AsyncFnOnce(Transport)) -> Vec<u8> {
    let output = Arc::new(Mutex::default());
    let stream = Scripted {
        input: Bytes::copy_from_slice(input),
        step,
        output: output.clone(),
    };
    finish(side(Transport::Other(Box::new(stream))));
    std::mem::take(&mut *lock(&output))
}

fn answer(request: AppendRequest) -> AppendReply {
    let _ = (vote_from_wire(request.vote), opt_log_id(request.prev));
    let promise_ms = request.entries.len() as u32 + 1;
    for entry in request.entries.into_iter().flat_map(entry_from_wire) {
        let wire = entry_to_wire(&entry);
        assert_eq!(entry_to_wire(&entry_from_wire(wire.clone()).unwrap()), wire);
    }
    AppendReply {
        promise_ms,
        ..AppendReply::default()
    }
}

async fn follow(stream: Transport) {
    let answers = |requests: frames::BoxedRequests| requests.map(|it| it.map(answer));
    frames::serve(stream, answers).await.unwrap();
}

async fn lead(stream: Transport, request: Option<AppendRequest>) {
    let mut idle = None;
    let mut exchange = Exchange::new(&mut idle, Line::new(stream), stream::iter(request));
    while exchange.next().await.is_some() {}
}

/// Both ends of an append stream. The replies must not depend on how the input is split.
pub fn appends(data: &[u8]) {
    assert_eq!(
        output_of(data, usize::MAX, follow),
        output_of(data, 1 + data.len() / 9, follow)
    );
    output_of(data, usize::MAX, async |it| lead(it, None).await);
}

pub fn append_seeds() -> Vec<Vec<u8>> {
    let request = AppendRequest {
        vote: Some(vote_to_wire(&Vote::new(1, ME))),
        entries: entries().map(|it| entry_to_wire(&it)).collect(),
        ..AppendRequest::default()
    };
    let requests = output_of(&[], 1, async |it| lead(it, Some(request)).await);
    vec![output_of(&requests, 1, follow), requests]
}

struct OneKey;

impl Keyring for OneKey {
    fn me(&self) -> NodeId {
        NodeId(ME.0)
    }

    fn proofs(&self, _: NodeId) -> Vec<Proof> {
        vec![Proof::Ticket(KEY), Proof::Shard(SHARD, KEY)]
    }

    fn keys(&self, _: NodeId, _: &Claim) -> Vec<Key> {
        vec![KEY]
    }
}

async fn accept(mut stream: Transport) {
    let Ok(hello) = Hello::read(&mut stream).await else {
        return;
    };
    if IncomingCall::begins_with(&hello) {
        let call = IncomingCall { stream, hello };
        assert!(call.answer(&OneKey).await.is_err());
        return;
    }
    let known = |shard: &_| {
        (*shard == SHARD).then(|| Known {
            me: ME,
            secrets: Secrets::first(Secret(KEY)),
            takes_clients: true,
        })
    };
    let admission = |_: &str, _| Admission::Passwords(vec![KEY]);
    let accepted = handshake::accept(stream, hello, Ipv4Addr::LOCALHOST.into(), known, admission);
    assert!(accepted.await.is_err());
}

async fn call_member(stream: Transport) {
    let call = handshake::connect(stream, SHARD, ME, &Secret(KEY), ConnectionKind::Entries);
    assert!(call.await.is_err());
}

async fn call_node(stream: Transport) {
    let call = node_channel::call(stream, &OneKey, Service::Bus);
    assert!(call.await.is_err());
}

/// The first byte selects a side of a handshake. Its key is new, so no input may authenticate.
pub fn handshakes(data: &[u8]) {
    match data {
        [0, input @ ..] => output_of(input, 30, call_member),
        [1, input @ ..] => output_of(input, 30, call_node),
        [_, input @ ..] => output_of(input, 30, accept),
        [] => return,
    };
}

pub fn handshake_seeds() -> Vec<Vec<u8>> {
    let member = [&[0][..], &[9; 32], &[0; 33]].concat();
    let node = [&[0][..], &[9; 52], &[1], &[0; 33]].concat();
    vec![
        [&[2], &output_of(&member, 1, call_member)[MAGIC.len()..]].concat(),
        [&[2], &output_of(&node, 1, call_node)[MAGIC.len()..]].concat(),
        [vec![0], member].concat(),
        [vec![1], node].concat(),
    ]
}

/// Sends `data` encrypted and then as it is. Exactly the encrypted part must arrive.
pub fn records(data: &[u8]) {
    let channel = |stream| Channel::new(stream, &KEY, &KEY, KeyPolicy::Rotate).unwrap();
    let sealed = output_of(&[], 1, async |stream| {
        let mut channel = channel(stream);
        for piece in data.chunks(1 + data.len() / 2) {
            channel.write_all(piece).await.unwrap();
            channel.flush().await.unwrap();
        }
    });
    let input = [&sealed, data].concat();
    output_of(&input, 1 + data.len() / 3, async |stream| {
        let mut received = Vec::new();
        let result = channel(stream).read_to_end(&mut received).await;
        assert_eq!((&received[..], result.is_ok()), (data, data.is_empty()));
    });
}
