//! The two sides of command forwarding between nodes.

use super::guest::{Guest, WINDOW_BYTES};
use super::output::Output;
use super::passed::Passed;

/// A connection's role in command forwarding.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "it is boxed as a whole")]
pub(crate) enum Side {
    /// A local client whose commands are forwarded to the primary.
    Client(Passed),
    /// A client of another node whose commands are forwarded here.
    Guest(Guest),
}

impl Side {
    /// Returns whether backpressure currently stops this client's commands.
    pub fn is_full(&self, out: &Output) -> bool {
        match self {
            Side::Client(passed) => passed.is_full(),
            Side::Guest(_) => out.pending_bytes() >= WINDOW_BYTES,
        }
    }
}

impl Side {
    /// Counts the start of a command.
    pub fn begin_command(&mut self) {
        if let Side::Guest(guest) = self {
            if guest.begun > 0 {
                guest.waited_ms = 0;
            }
            guest.begun += 1;
        }
    }

    /// Undoes the count for a command that had to wait and is about to be retried.
    pub fn repeat_command(&mut self) {
        if let Side::Guest(guest) = self {
            guest.begun -= 1;
        }
    }
}
