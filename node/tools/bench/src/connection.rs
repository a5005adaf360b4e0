//! A load generator connection: its output buffer and its in-flight commands.

use std::collections::VecDeque;

use crate::net::Stream;
use crate::skim::Skimmer;

/// A command that is awaiting its reply.
pub(crate) struct Waiting {
    /// The times at which the command was due and was sent.
    pub due: u64,
    pub sent: u64,
    /// The command's byte offset in the connection's output stream. Used only in cluster mode.
    pub at: u64,
    pub len: u32,
    pub kind: u16,
    pub redirections: u8,
    /// Whether this is an injected `ASKING`, whose reply is not counted as part of the workload.
    pub asking: bool,
}

pub(crate) struct Connection {
    /// `None` while disconnected. Output is buffered in the meantime.
    pub stream: Option<Stream>,
    pub skimmer: Skimmer,
    pub waiting: VecDeque<Waiting>,
    pub out: Vec<u8>,
    pub written: usize,
    /// The number of bytes removed from the front of `out` so far.
    pub dropped: u64,
    pub client: u32,
    pub node: u16,
}

impl Connection {
    /// Creates a connection from `client` to `node`. It is disconnected until `stream` is set.
    pub fn new(client: u32, node: u16) -> Connection {
        Connection {
            stream: None,
            skimmer: Skimmer::default(),
            waiting: VecDeque::new(),
            out: Vec::new(),
            written: 0,
            dropped: 0,
            client,
            node,
        }
    }

    /// Drops the stream and all buffered output. Returns the commands that were in flight.
    pub fn disconnect(&mut self) -> VecDeque<Waiting> {
        let broken = Connection::new(self.client, self.node);
        std::mem::replace(self, broken).waiting
    }

    /// Queues a command and records its offset in the output, so that it can be resent.
    pub fn push(&mut self, mut waiting: Waiting, bytes: &[u8]) {
        waiting.at = self.dropped + self.out.len() as u64;
        self.out.extend_from_slice(bytes);
        self.waiting.push_back(waiting);
    }

    /// Discards the output of answered commands, once that is the whole buffer or at least 64 KiB.
    pub fn drop_answered(&mut self) {
        const DRAIN_THRESHOLD: usize = 64 * 1024;
        let answered = match self.waiting.front() {
            Some(first) => (first.at - self.dropped) as usize,
            None => self.out.len(),
        };
        let answered = answered.min(self.written);
        if answered == self.out.len() || answered >= DRAIN_THRESHOLD {
            self.out.drain(..answered);
            self.written -= answered;
            self.dropped += answered as u64;
        }
    }
}
