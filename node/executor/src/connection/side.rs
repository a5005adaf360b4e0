//! What a connection has to do with other nodes.

use super::guest::{Guest, WINDOW_BYTES};
use super::output::Output;
use super::passed::Passed;

/// What a connection has to do with other nodes.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "it is boxed as a whole")]
pub(crate) enum Side {
    /// Its commands go to the primary.
    Client(Passed),
    /// It stands for a client of another node.
    Guest(Guest),
}

impl Side {
    /// Whether no more of its commands are taken for now.
    pub fn is_full(&self, out: &Output) -> bool {
        match self {
            Side::Client(passed) => passed.is_full(),
            Side::Guest(_) => out.pending_bytes() >= WINDOW_BYTES,
        }
    }
}

impl Side {
    /// A command is looked at.
    pub fn begin_command(&mut self) {
        if let Side::Guest(guest) = self {
            if guest.begun > 0 {
                guest.waited_ms = 0;
            }
            guest.begun += 1;
        }
    }

    /// A command that had to wait is about to be looked at once more.
    pub fn repeat_command(&mut self) {
        if let Side::Guest(guest) = self {
            guest.begun -= 1;
        }
    }
}
