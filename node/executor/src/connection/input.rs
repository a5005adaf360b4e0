//! The bytes that a client has sent and the executor has not executed yet.

use super::large_argument::{Intake, LargeArgument, LargeArguments, reported_query_len};
use super::query::{QUERY_IDLE_MS, QUERY_KEEP_BYTES, shrink_query};
use holdfast_resp::RequestParser;
use std::sync::Arc;

/// A connection's query buffer and its parser.
///
/// Commands normally execute straight from the driver's read buffer. Only an incomplete command,
/// or input that has to wait, is copied here.
#[derive(Debug, Default)]
pub struct Input {
    /// Bytes received and not yet consumed.
    query: Vec<u8>,
    /// Large arguments of the first command in `query`, which are stored separately.
    large: Option<Box<LargeArguments>>,
    /// Peak input size since the last shrink check, including input that bypassed `query`.
    query_peak: usize,
    /// Size of the batch being executed, whose bytes are not in `query`.
    batch_bytes: usize,
    /// The request parser for `query`.
    parser: RequestParser,
    /// The client has shut down its write half. The connection is closed once all replies are sent.
    is_over: bool,
}

/// The buffered input, moved out of its connection while it executes.
pub(crate) struct Taken {
    pub query: Vec<u8>,
    pub large: Vec<LargeArgument>,
}

impl Input {
    /// Whether the query buffer is empty.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.query.is_empty()
    }

    /// The contents of the query buffer, without large arguments.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.query
    }

    /// Whether the client has closed its sending side.
    pub fn is_over(&self) -> bool {
        self.is_over
    }

    /// Records that the client has closed its sending side.
    pub(crate) fn end(&mut self) {
        self.is_over = true;
    }

    /// The parser, which keeps its position within an incomplete command between reads.
    #[inline]
    pub(crate) fn parser(&mut self) -> &mut RequestParser {
        &mut self.parser
    }

    /// Returns a view of the connection's unexecuted input.
    pub(crate) fn intake(&mut self) -> Intake<'_> {
        Intake {
            parser: &mut self.parser,
            query: &mut self.query,
            large: &mut self.large,
        }
    }

    /// Buffers input that cannot be executed yet.
    pub(crate) fn keep(&mut self, data: &[u8]) {
        self.intake().keep(data);
        self.query_peak = self.query_peak.max(self.query.len());
    }

    /// The number of bytes that the incomplete argument lacks, or 0 if that is not known. Returns
    /// `None` for an inline command, whose size limit depends on how much is buffered.
    pub(crate) fn missing(&self) -> Option<usize> {
        let apart = self.large.as_ref().and_then(|l| l.partial_len());
        let have = self.query.len() + apart.unwrap_or(0);
        let awaited = self.parser.awaited_bulk();
        let missing = awaited.map_or(0, |(at, len)| (at + len + 2).saturating_sub(have));
        self.query.starts_with(b"*").then_some(missing)
    }

    /// Clears the buffered input if it lies within the last `len` bytes that were kept, so that the
    /// caller can use its own copy. Returns the number of bytes cleared.
    pub(crate) fn clear_if_within(&mut self, len: usize) -> Option<usize> {
        let buffered = self.query.len();
        (buffered <= len && buffered == self.unexecuted_bytes()).then(|| {
            self.query.clear();
            self.parser.restart();
            buffered
        })
    }

    /// Appends the unexecuted rest of a batch, without splitting off large arguments.
    pub(crate) fn append(&mut self, data: &[u8]) {
        self.query.extend_from_slice(data);
    }

    /// Removes the first `len` bytes of the query buffer.
    pub(crate) fn consume(&mut self, len: usize) {
        self.query.drain(..len);
    }

    /// Records a read that bypassed the query buffer, so that the buffer is not shrunk below the
    /// size of the client's reads.
    #[inline]
    pub(crate) fn on_direct_read(&mut self, len: usize) {
        if self.query.capacity() > 0 {
            self.query_peak = self.query_peak.max(len);
        }
    }

    /// Charges the memory of an I/O thread's batch to this client until [`Input::end_batch`].
    pub(crate) fn begin_batch(&mut self, bytes: usize) {
        self.batch_bytes = bytes;
    }

    pub(crate) fn end_batch(&mut self) {
        self.batch_bytes = 0;
    }

    /// Moves the buffered input out for execution. Its memory stays charged to this client until
    /// [`Input::put_back`].
    pub(crate) fn take(&mut self) -> Taken {
        let query = std::mem::take(&mut self.query);
        let large = self.large.as_mut().map(|large| large.take_whole());
        let large = large.unwrap_or_default();
        let large_bytes: usize = large.iter().map(|a| a.bytes.capacity()).sum();
        self.batch_bytes = query.capacity() + large_bytes;
        Taken { query, large }
    }

    /// Restores the result of [`Input::take`], without the first `used` bytes.
    pub(crate) fn put_back(&mut self, Taken { query, large }: Taken, used: usize) {
        self.batch_bytes = 0;
        // Commands do not touch their own connection's query buffer.
        self.query = query;
        if let Some(kept) = &mut self.large {
            if used == 0 {
                kept.put_back(large);
            } else if let Some(last) = large.into_iter().next_back() {
                kept.make_spare(last.wire_bytes(), Arc::into_inner(last.bytes));
            }
        }
        if used == self.query.len() {
            if self.query.capacity() > QUERY_KEEP_BYTES {
                self.query = Vec::new();
            } else {
                self.query.clear();
            }
        } else if used > 0 {
            self.query.drain(..used);
        }
    }

    /// Frees all buffered input of a client that is being evicted.
    pub(crate) fn discard(&mut self) {
        (self.query, self.large) = (Vec::new(), None);
    }

    /// Releases query buffer capacity that has not been used recently.
    pub(crate) fn shrink(&mut self, idle_ms: u64) {
        let awaited = self.parser.awaited_bulk();
        shrink_query(&mut self.query, &mut self.query_peak, awaited, idle_ms);
        shrink_large(&mut self.large, idle_ms);
    }

    /// Frees the capacity that was reserved for further input.
    pub(crate) fn release_spare(&mut self) {
        if self.query.len() < self.query.capacity() / 2 {
            self.query.shrink_to_fit();
        }
        if let Some(large) = &mut self.large {
            large.release_spare();
        }
    }

    /// Returns how many bytes of the query buffer precede the last `len` bytes of input. Returns 0
    /// if some input is stored separately.
    pub(crate) fn len_before(&self, len: usize) -> usize {
        match self.unexecuted_bytes() == self.query.len() {
            true => self.query.len().saturating_sub(len),
            false => 0,
        }
    }

    /// Buffered bytes, including large arguments.
    pub(super) fn unexecuted_bytes(&self) -> usize {
        self.query.len() + self.large.as_ref().map_or(0, |l| l.wire_bytes())
    }

    /// The length that `CLIENT LIST` reports as `qbuf`.
    pub(super) fn reported_len(&self) -> usize {
        reported_query_len(&self.query, self.large.as_deref(), &self.parser)
    }

    /// Allocated bytes, including those of the commands that are executing.
    pub(super) fn capacity(&self) -> usize {
        let large = self.large.as_ref().map_or(0, |l| l.capacity());
        self.query.capacity() + large + self.batch_bytes
    }

    pub(super) fn parser_bytes(&self) -> usize {
        super::load::parser_bytes(self.parser.argc())
    }

    /// Allocated bytes that hold no input.
    pub(super) fn spare_capacity(&self) -> usize {
        let large = self
            .large
            .as_ref()
            .map_or(0, |l| l.capacity() - l.wire_bytes().min(l.capacity()));
        self.query.capacity() - self.query.len() + large
    }

    #[cfg(test)]
    pub(super) fn large(&self) -> Option<&LargeArguments> {
        self.large.as_deref()
    }
}

/// Frees large-argument buffers that have not been used recently.
pub fn shrink_large(large: &mut Option<Box<LargeArguments>>, idle_ms: u64) {
    if let Some(some) = large {
        some.shrink(idle_ms >= QUERY_IDLE_MS);
        large.take_if(|large| large.capacity() == 0);
    }
}
