//! The two sides of command forwarding between nodes.

use super::forward_queue::ForwardQueue;
use super::forwarded_client::{ForwardedClient, WINDOW_BYTES};
use super::output::Output;

/// A connection's role in command forwarding.
#[derive(Debug)]
pub(crate) enum Side {
    /// A local client whose commands are forwarded to the primary.
    Client(ForwardQueue),
    /// A client of another node whose commands are forwarded here.
    ForwardedClient(ForwardedClient),
}

impl Side {
    /// Returns whether backpressure currently stops this client's commands.
    pub fn is_full(&self, out: &Output) -> bool {
        match self {
            Side::Client(passed) => passed.is_full(),
            Side::ForwardedClient(_) => out.pending_bytes() >= WINDOW_BYTES,
        }
    }
}

impl Side {
    /// Counts the start of a command.
    pub fn begin_command(&mut self) {
        if let Side::ForwardedClient(forwarded_client) = self {
            if forwarded_client.begun > 0 {
                forwarded_client.waited_ms = 0;
            }
            forwarded_client.begun += 1;
        }
    }

    /// Undoes the count for a command that had to wait and is about to be retried.
    pub fn repeat_command(&mut self) {
        if let Side::ForwardedClient(forwarded_client) = self {
            forwarded_client.begun -= 1;
        }
    }
}
