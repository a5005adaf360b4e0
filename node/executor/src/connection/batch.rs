//! Batches of commands that an I/O thread has read and parsed for the executor.

use super::ConnId;
use super::large_argument::{LargeArgument, put_together};
use super::replies::Replies;
use crate::account::Charge;
use crate::table::Entry;
use std::borrow::Cow;

/// Maximum capacity of a buffer that is kept for reuse.
const KEEP_BYTES: usize = 64 * 1024;

/// A parsed command within a batch.
#[derive(Clone, Copy)]
pub struct Framed {
    /// The command table entry, or `None` for an unknown command.
    pub entry: Option<&'static Entry>,
    /// End index of this command's arguments in the batch's `spans`.
    args_end: u32,
    /// End offset of this command in the batch's `bytes`.
    pub end: u32,
}

impl std::fmt::Debug for Framed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = self.entry.map(|e| e.full_name.as_str());
        write!(f, "Framed({name:?} up to {})", self.end)
    }
}

/// Input read from one connection. The same batch carries the replies back to the I/O thread.
#[derive(Debug, Default)]
pub struct Batch {
    /// The input: complete commands, followed by any unparsed bytes.
    pub bytes: Vec<u8>,
    /// Large arguments of the first command, which are stored outside `bytes`.
    pub large: Vec<LargeArgument>,
    pub commands: Vec<Framed>,
    /// Start and end offsets in `bytes` of the arguments of all commands.
    spans: Vec<(u32, u32)>,
    /// The replies to write to the socket.
    pub replies: Replies,
    /// The I/O thread's charges for the input, until the executor receives it.
    pub charges: Option<[Charge; 2]>,
    /// The executor's charge for the replies, until the I/O thread receives them.
    pub reply_charge: Option<Charge>,
}

impl Batch {
    /// Adds a command that ends at offset `end` in `data`. The arguments must be subslices of
    /// `data`.
    pub fn push(&mut self, data: &[u8], argv: &[&[u8]], entry: Option<&'static Entry>, end: usize) {
        for arg in argv {
            let from = (arg.as_ptr() as usize - data.as_ptr() as usize) as u32;
            self.spans.push((from, from + arg.len() as u32));
        }
        self.commands.push(Framed {
            entry,
            args_end: self.spans.len() as u32,
            end: end as u32,
        });
    }

    /// Frees large input once it has been handled, because it is no longer charged.
    #[inline]
    pub(crate) fn free_large_input(&mut self) {
        if !self.large.is_empty() || self.bytes.capacity() > holdfast_resp::UNCHECKED_BYTES {
            self.clear();
        }
    }

    /// Returns the arguments of command `i`.
    pub fn argv(&self, i: usize) -> impl Iterator<Item = &[u8]> {
        let begin = match i.checked_sub(1).and_then(|i| self.commands.get(i)) {
            Some(before) => before.args_end as usize,
            None => 0,
        };
        let end = self.commands.get(i).map_or(begin, |c| c.args_end as usize);
        let spans = self.spans.get(begin..end).unwrap_or_default();
        let large: &[LargeArgument] = if i == 0 { &self.large } else { &[] };
        spans.iter().enumerate().map(move |(place, (from, to))| {
            match large.iter().find(|argument| argument.place == place) {
                Some(argument) => &argument.bytes[..],
                None => &self.bytes[*from as usize..*to as usize],
            }
        })
    }

    /// Returns the complete input, with the large arguments reinserted.
    pub fn all_bytes(&self) -> Cow<'_, [u8]> {
        match self.large.is_empty() {
            true => Cow::Borrowed(&self.bytes),
            false => Cow::Owned(put_together(&self.bytes, &self.large)),
        }
    }

    /// Returns the memory of the input: the part that [`Batch::clear`] keeps, and the rest.
    #[inline]
    pub fn input_capacity(&self) -> (usize, usize) {
        let index = self.commands.capacity() * size_of::<Framed>()
            + self.spans.capacity() * size_of::<(u32, u32)>();
        let large: usize = self.large.iter().map(|it| it.bytes.capacity()).sum();
        match self.bytes.capacity() {
            bytes @ ..=KEEP_BYTES => (index + bytes, large),
            bytes => (index, large + bytes),
        }
    }

    /// Clears the batch for reuse.
    pub fn clear(&mut self) {
        match self.bytes.capacity() > KEEP_BYTES {
            true => self.bytes = Vec::new(),
            false => self.bytes.clear(),
        }
        self.large.clear();
        self.replies.clear(KEEP_BYTES);
        self.commands.clear();
        self.spans.clear();
    }
}

/// Number of connections whose input a driver should pass to the executor at once, if that many
/// have input.
pub const READS_MAX: usize = 64;

/// One connection's input, as a range in a shared buffer.
#[derive(Debug, Clone, Copy)]
pub struct Read {
    pub conn: ConnId,
    pub from: usize,
    pub to: usize,
}
