//! Adapts an authenticated connection for tonic.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use holdfast_ids::ShardId;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::links::Transport;

/// A connection whose peer is an authenticated member of `shard`.
pub(super) struct Proven {
    pub stream: Transport,
    pub shard: ShardId,
}

/// Attaches the shard id to each request on the connection.
impl tonic::transport::server::Connected for Proven {
    type ConnectInfo = ShardId;

    fn connect_info(&self) -> ShardId {
        self.shard
    }
}

impl AsyncRead for Proven {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Proven {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
