//! Zero-copy replies: long strings (blobs) are sent by reference instead of being copied into the
//! reply buffer.

use std::collections::VecDeque;
use std::sync::Arc;

/// A string to be sent at a given offset in a reply buffer.
#[derive(Debug, Clone)]
struct Blob {
    /// The buffer offset at which the string is inserted.
    at: usize,
    bytes: Arc<Vec<u8>>,
    /// Whether the string was a key's value.
    is_value: bool,
}

/// The blobs of one reply buffer, ordered by offset. No blob is empty, and each is followed in the
/// buffer by the end of its reply.
///
/// The keyspace and several `Blobs` may share the same bytes, which are never modified while
/// shared.
#[derive(Clone, Debug, Default)]
pub struct Blobs {
    queue: VecDeque<Blob>,
    /// Total unwritten bytes of all blobs.
    bytes: usize,
    /// Bytes of the first blob that have already been written.
    written: usize,
}

impl Blobs {
    /// Inserts a blob at buffer offset `at`. The caller must then append the end of the reply to
    /// the buffer.
    pub fn push(&mut self, at: usize, bytes: Arc<Vec<u8>>) {
        debug_assert!(self.queue.back().is_none_or(|last| last.at < at));
        if !bytes.is_empty() {
            self.bytes += bytes.len();
            self.queue.push_back(Blob {
                at,
                bytes,
                is_value: false,
            });
        }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Like [`Blobs::push`], for a string that a key shares.
    pub(crate) fn push_value(&mut self, at: usize, bytes: Arc<Vec<u8>>) {
        self.push(at, bytes);
        if let Some(blob) = self.queue.back_mut().filter(|it| it.at == at) {
            blob.is_value = true;
        }
    }

    /// Returns this owner's share of the strings' memory. A value with other references counts as
    /// its key's.
    pub fn share_bytes(&self) -> usize {
        let share = |it: &Blob| match Arc::strong_count(&it.bytes) {
            2.. if it.is_value => 0,
            owners => it.bytes.capacity() / owners,
        };
        self.queue.iter().map(share).sum()
    }

    /// Returns the strings that have not been written completely.
    pub fn strings(&self) -> impl Iterator<Item = &Arc<Vec<u8>>> {
        self.queue.iter().map(|blob| &blob.bytes)
    }

    /// Returns the total unwritten bytes of all blobs.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the unwritten bytes of the blobs at or after buffer offset `at`.
    #[inline]
    pub fn bytes_since(&self, at: usize) -> usize {
        if self.queue.is_empty() {
            return 0;
        }
        let mut bytes = 0;
        for (i, blob) in self.queue.iter().enumerate().rev() {
            if blob.at < at {
                break;
            }
            bytes += blob.bytes.len();
            if i == 0 {
                bytes -= self.written;
            }
        }
        bytes
    }

    /// Returns the slices to write for `buf[from..to]`: buffer segments interleaved with their
    /// blobs.
    pub fn parts<'a>(
        &'a self,
        buf: &'a [u8],
        from: usize,
        to: usize,
    ) -> impl Iterator<Item = &'a [u8]> {
        let mut at = from;
        let mut skip = self.written;
        let between = self.queue.iter().take_while(move |b| b.at < to);
        let parts = between.flat_map(move |blob| {
            let before = &buf[at..blob.at];
            let text = &blob.bytes[skip..];
            (at, skip) = (blob.at, 0);
            [before, text]
        });
        let end = self.queue.partition_point(|b| b.at < to);
        let last = end.checked_sub(1).map_or(from, |i| self.queue[i].at);
        let rest = &buf[last..to.max(last)];
        parts
            .chain(std::iter::once(rest))
            .filter(|part| !part.is_empty())
    }

    /// Returns the blob whose entire contents are `part`, compared by address.
    pub fn find(&self, part: &[u8]) -> Option<&Arc<Vec<u8>>> {
        let mut blobs = self.queue.iter().map(|blob| &blob.bytes);
        blobs.find(|bytes| std::ptr::eq(&bytes[..], part))
    }

    /// Records that `n` bytes of the output starting at buffer offset `from` have been written.
    /// Returns the buffer offset reached.
    #[inline]
    pub fn on_written(&mut self, from: usize, mut n: usize) -> usize {
        let mut at = from;
        while let Some(first) = self.queue.front() {
            let before = first.at - at;
            if n < before {
                break;
            }
            (at, n) = (first.at, n - before);
            let left = first.bytes.len() - self.written;
            let now = n.min(left);
            (self.bytes, n) = (self.bytes - now, n - now);
            if now < left {
                self.written += now;
                return at;
            }
            self.written = 0;
            self.queue.pop_front();
        }
        at + n
    }

    /// Drops the blobs at or after buffer offset `at`.
    pub fn truncate(&mut self, at: usize) {
        while self.queue.back().is_some_and(|last| last.at >= at) {
            self.pop_back();
        }
    }

    fn pop_back(&mut self) {
        if let Some(last) = self.queue.pop_back() {
            let written = match self.queue.is_empty() {
                true => std::mem::take(&mut self.written),
                false => 0,
            };
            self.bytes -= last.bytes.len() - written;
        }
    }

    /// Adjusts the offsets after the first `n` bytes of the buffer were removed. That range must
    /// not contain a blob.
    pub fn shift(&mut self, n: usize) {
        for blob in &mut self.queue {
            blob.at -= n;
        }
    }

    /// Splits off the blobs at or after buffer offset `at`, making their offsets relative to `at`.
    pub fn split_off(&mut self, at: usize) -> Blobs {
        if self.queue.is_empty() {
            return Blobs::default();
        }
        let first = self.queue.partition_point(|b| b.at < at);
        let mut queue = self.queue.split_off(first);
        queue.iter_mut().for_each(|b| b.at -= at);
        let written = match first {
            0 => std::mem::take(&mut self.written),
            _ => 0,
        };
        let all: usize = queue.iter().map(|b| b.bytes.len()).sum();
        let bytes = all - written;
        self.bytes -= bytes;
        Blobs {
            queue,
            bytes,
            written,
        }
    }

    /// Appends the blobs of another buffer that was appended at offset `at`. `other` may be
    /// partially written only if `self` is empty.
    pub fn append(&mut self, at: usize, other: Blobs) {
        debug_assert!(other.written == 0 || self.queue.is_empty());
        if self.queue.is_empty() {
            self.written = other.written;
        }
        self.bytes += other.bytes;
        let moved = other.queue.into_iter().map(|b| Blob { at: b.at + at, ..b });
        self.queue.extend(moved);
    }

    /// Frees the queue's allocation if the queue is empty.
    pub fn shrink(&mut self) {
        if self.queue.is_empty() {
            self.queue = VecDeque::new();
        }
    }
}
