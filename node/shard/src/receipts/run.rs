//! The receipts of consecutive commands of one session, in a single buffer.
//!
//! ```text
//! receipt:  length | reply | length | message …
//! message:  1 for a shard channel, else 0 | length | channel | length | text
//! ```

use super::{put_sized, take_sized};

/// An empty run frees its buffer if that is larger.
const IDLE_BYTES_MAX: usize = 4096;

/// A Pub/Sub message that a command has published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message<'a> {
    pub channel: &'a [u8],
    pub text: &'a [u8],
    pub sharded: bool,
}

impl Message<'_> {
    /// Appends the message in the format of [`Receipt::published`].
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.sharded.into());
        put_sized(out, self.channel);
        put_sized(out, self.text);
    }
}

/// The outcome of one command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Receipt<'a> {
    /// The reply in RESP. Empty if it was not kept.
    pub reply: &'a [u8],
    /// The encoded messages that the command has published.
    pub published: &'a [u8],
}

impl<'a> Receipt<'a> {
    pub(super) fn take(rest: &mut &'a [u8]) -> Option<Receipt<'a>> {
        Some(Receipt {
            reply: take_sized(rest)?,
            published: take_sized(rest)?,
        })
    }

    pub fn messages(self) -> impl Iterator<Item = Message<'a>> {
        let mut rest = self.published;
        std::iter::from_fn(move || {
            Some(Message {
                sharded: *rest.split_off_first()? != 0,
                channel: take_sized(&mut rest)?,
                text: take_sized(&mut rest)?,
            })
        })
    }
}

/// The receipts of the commands numbered `first..end`. Earlier commands have been executed too, but
/// their receipts are not here.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Run {
    pub(super) first: u64,
    pub(super) end: u64,
    pub(super) bytes: Vec<u8>,
}

impl Run {
    /// Returns the number of the next command.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Returns the size of the encoded receipts.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the size of the buffer that holds them.
    pub fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Adds a command's receipt. If it does not follow the others, it replaces them.
    #[inline]
    pub fn push(&mut self, command: u64, receipt: Receipt<'_>) {
        if command != self.end {
            self.restart(command);
        }
        put_sized(&mut self.bytes, receipt.reply);
        put_sized(&mut self.bytes, receipt.published);
        self.end += 1;
    }

    /// Discards all receipts, and continues with the command numbered `next`.
    #[inline]
    pub fn restart(&mut self, next: u64) {
        (self.first, self.end) = (next, next);
        self.bytes.clear();
        if self.bytes.capacity() > IDLE_BYTES_MAX {
            self.bytes = Vec::new();
        }
    }

    /// Discards the receipts of the session's first `answered` commands.
    pub fn trim(&mut self, answered: u64) {
        if answered >= self.end {
            return self.restart(self.end);
        }
        let mut rest = &self.bytes[..];
        while self.first < answered && Receipt::take(&mut rest).is_some() {
            self.first += 1;
        }
        self.bytes.drain(..self.bytes.len() - rest.len());
    }

    pub(super) fn receipts(&self) -> impl Iterator<Item = Receipt<'_>> {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || Receipt::take(&mut rest))
    }
}
