//! Simulated connection failures between nodes that keep running.
//!
//! Madsim drops and delays packets, and closes connections when their process ends. This module
//! adds two faults that it does not model: a connection reset, and a connection that dies silently
//! because a firewall has dropped its state. New connections are not affected.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use madsim::task::NodeId;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// The way in which a connection fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Break {
    /// Reads and writes fail immediately.
    Reset,
    /// Reads never complete and writes are discarded. Neither end sees an error.
    Silent,
}

#[derive(Default)]
struct NodeConnections {
    /// All faults injected into the node's connections so far.
    breaks: Vec<Break>,
    opened: u64,
    waiting: BTreeMap<u64, Waker>,
}

static CONNECTIONS: Mutex<BTreeMap<NodeId, NodeConnections>> = Mutex::new(BTreeMap::new());

fn lock() -> MutexGuard<'static, BTreeMap<NodeId, NodeConnections>> {
    CONNECTIONS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Breaks all currently open connections of `node`.
pub fn break_all(node: NodeId, how: Break) {
    let mut all = lock();
    let lines = all.entry(node).or_default();
    lines.breaks.push(how);
    let waiting = std::mem::take(&mut lines.waiting);
    drop(all);
    waiting.into_values().for_each(Waker::wake);
}

/// The fault state of one of this node's connections.
#[derive(Debug)]
pub struct Fate {
    node: NodeId,
    number: u64,
    /// Number of faults injected before this connection was opened.
    before: usize,
}

impl Fate {
    /// Creates the state for a newly opened connection.
    pub fn new() -> Fate {
        let node = madsim::plugin::node();
        let mut all = lock();
        let lines = all.entry(node).or_default();
        lines.opened += 1;
        Fate {
            node,
            number: lines.opened,
            before: lines.breaks.len(),
        }
    }

    fn now(&self) -> Option<Break> {
        lock().get(&self.node)?.breaks.get(self.before).copied()
    }

    /// Returns `Ready` once the connection is broken.
    fn poll(&self, cx: &Context<'_>) -> Poll<Break> {
        let mut all = lock();
        let lines = all.entry(self.node).or_default();
        match lines.breaks.get(self.before) {
            Some(how) => Poll::Ready(*how),
            None => {
                lines.waiting.insert(self.number, cx.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Runs an RPC on this connection. See [`call`].
    ///
    /// # Errors
    /// Returns the RPC's error, or an error if the connection was reset.
    pub async fn carry<T>(
        &self,
        call: impl Future<Output = Result<T, tonic::Status>>,
    ) -> Result<T, tonic::Status> {
        tokio::select! {
            biased;
            error = self.reset() => Err(tonic::Status::unavailable(error.to_string())),
            answer = call => match self.now() {
                Some(_) => std::future::pending().await,
                None => answer,
            },
        }
    }

    /// Waits until the connection is reset and returns the error. Never completes otherwise.
    pub async fn reset(&self) -> io::Error {
        match poll_fn(|cx| self.poll(cx)).await {
            Break::Reset => io::ErrorKind::ConnectionReset.into(),
            Break::Silent => std::future::pending().await,
        }
    }
}

impl Default for Fate {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for Fate {
    fn drop(&mut self) {
        if let Some(lines) = lock().get_mut(&self.node) {
            lines.waiting.remove(&self.number);
        }
    }
}

/// A TCP stream that is subject to injected faults.
#[derive(Debug)]
pub struct FaultyStream {
    /// `None` only during `drop`.
    stream: Option<TcpStream>,
    fate: Fate,
}

impl From<TcpStream> for FaultyStream {
    fn from(stream: TcpStream) -> FaultyStream {
        FaultyStream {
            stream: Some(stream),
            fate: Fate::new(),
        }
    }
}

impl Drop for FaultyStream {
    fn drop(&mut self) {
        // Leak the stream, so that the peer does not see the connection close.
        if self.fate.now() == Some(Break::Silent) {
            std::mem::forget(self.stream.take());
        }
    }
}

impl FaultyStream {
    fn stream(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        let stream = self.stream.as_mut().map(Pin::new);
        stream.ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl crate::links::Duplex for FaultyStream {}

impl AsyncRead for FaultyStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.fate.poll(cx) {
            Poll::Ready(Break::Reset) => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            Poll::Ready(Break::Silent) => Poll::Pending,
            Poll::Pending => self.stream()?.poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for FaultyStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.fate.now() {
            Some(Break::Reset) => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            Some(Break::Silent) => Poll::Ready(Ok(buf.len())),
            None => self.stream()?.poll_write(cx, buf),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.fate.now() {
            Some(_) => Poll::Ready(Ok(())),
            None => self.stream()?.poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.fate.now() {
            Some(_) => Poll::Ready(Ok(())),
            None => self.stream()?.poll_shutdown(cx),
        }
    }
}

/// Runs an RPC whose response is lost if the connection breaks while it is in flight. The peer
/// still executes the request.
///
/// # Errors
/// Returns the RPC's error, or an error if the connection was reset.
pub async fn call<T>(
    call: impl Future<Output = Result<T, tonic::Status>>,
) -> Result<T, tonic::Status> {
    Fate::new().carry(call).await
}
