//! A reply writer that checks its limits before its buffer grows.
//!
//! A reply that reaches a limit is *cut*: what does not fit is dropped, and the command runs to its
//! end, so a write is never left half done. The writer's owner must discard a reply that was cut.

use crate::{Proto, write};
use std::ops::{Deref, Range};

/// Up to this size, a buffer grows without regard to any limit, so that a node that is short of
/// memory still answers ordinary commands.
pub const UNCHECKED_BYTES: usize = 1 << 20;

/// Maximum length of a header or a formatted number, including its formatter's scratch space.
const LINE_BYTES: usize = 64;

/// The memory of the process.
pub trait Memory {
    /// Returns the number of bytes that a command may still allocate.
    fn room(&self) -> usize;
}

/// Memory that never runs out.
struct Unlimited;

impl Memory for Unlimited {
    fn room(&self) -> usize {
        usize::MAX
    }
}

/// Appends replies to a buffer. Dereferences to the buffer's contents.
pub struct ReplyWriter<'a> {
    buf: &'a mut Vec<u8>,
    len_max: usize,
    memory: &'a dyn Memory,
    is_cut: bool,
}

impl Deref for ReplyWriter<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.buf
    }
}

/// Creates a writer without limits.
impl<'a> From<&'a mut Vec<u8>> for ReplyWriter<'a> {
    #[inline]
    fn from(buf: &'a mut Vec<u8>) -> Self {
        ReplyWriter::new(buf, usize::MAX, &Unlimited)
    }
}

/// Defines the bounded forms of the functions in [`mod@write`], given the length of their payload.
macro_rules! bounded {
    ($($name:ident($($arg:ident: $type:ty),*) => $payload:expr;)*) => {$(
        #[doc = concat!("Like [`write::", stringify!($name), "`].")]
        #[inline]
        pub fn $name(&mut self, $($arg: $type),*) {
            if let Some(buf) = self.reserve($payload + LINE_BYTES) {
                write::$name(buf, $($arg),*);
            }
        }
    )*};
}

impl<'a> ReplyWriter<'a> {
    /// Creates a writer that grows `buf` to at most `len_max` bytes, and as far as `memory` allows.
    #[inline]
    pub fn new(buf: &'a mut Vec<u8>, len_max: usize, memory: &'a dyn Memory) -> Self {
        ReplyWriter {
            buf,
            len_max,
            memory,
            is_cut: false,
        }
    }

    /// Creates a writer for a reply of which only an error is read.
    #[inline]
    pub fn unread(buf: &'a mut Vec<u8>) -> Self {
        ReplyWriter::new(buf, 0, &Unlimited)
    }

    /// Returns a writer with the same limits, for a part that [`append`](Self::append) adds later.
    pub fn part<'b>(&self, buf: &'b mut Vec<u8>) -> ReplyWriter<'b>
    where
        'a: 'b,
    {
        ReplyWriter::new(buf, self.bytes_left(), self.memory)
    }

    /// Appends what another writer has written. If that was cut, so is this reply.
    pub fn append(&mut self, part: &ReplyWriter<'_>) {
        self.is_cut |= part.is_cut;
        self.raw(part);
    }

    /// Returns whether the reply is incomplete, because it has reached a limit.
    #[inline]
    pub fn is_cut(&self) -> bool {
        self.is_cut
    }

    /// Gives up on a reply that would exceed a limit.
    pub fn cut(&mut self) {
        self.is_cut = true;
    }

    /// Returns how many more bytes the length limit allows.
    pub fn bytes_left(&self) -> usize {
        self.len_max.saturating_sub(self.len()).max(UNCHECKED_BYTES)
    }

    /// Returns the memory from which the buffer is allocated.
    #[inline]
    pub fn memory(&self) -> &'a dyn Memory {
        self.memory
    }

    /// Returns the buffer with room for `bytes` more bytes, or cuts the reply.
    #[inline]
    pub fn reserve(&mut self, bytes: usize) -> Option<&mut Vec<u8>> {
        (self.buf.capacity() - self.buf.len() >= bytes || self.grow(bytes)).then_some(self.buf)
    }

    #[cold]
    fn grow(&mut self, bytes: usize) -> bool {
        let (len, old) = (self.buf.len(), self.buf.capacity());
        let needed = len.saturating_add(bytes);
        if needed <= UNCHECKED_BYTES && !self.is_cut {
            self.buf.reserve(bytes);
            return true;
        }
        if !self.is_cut && needed <= self.len_max {
            // Half of the memory stays free, because the buffer may be copied once: when it grows,
            // and when it is divided for sending.
            let most = self.memory.room().saturating_add(old) / 2;
            let least = needed.saturating_add(needed / 16).min(self.len_max);
            let new = (2 * old).min(most).min(self.len_max).max(least);
            if new <= most && self.buf.try_reserve_exact(new - len).is_ok() {
                return true;
            }
        }
        self.is_cut = true;
        false
    }

    /// Appends bytes that are already encoded.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        if let Some(buf) = self.reserve(bytes.len()) {
            buf.extend_from_slice(bytes);
        }
    }

    /// Like [`raw`](Self::raw), but avoids the copy if the buffer is empty.
    pub fn adopt(&mut self, bytes: Vec<u8>) {
        match self.is_empty() && bytes.len() <= self.bytes_left() {
            true => *self.buf = bytes,
            false => self.raw(&bytes),
        }
    }

    /// Discards everything after the first `len` bytes.
    pub fn truncate(&mut self, len: usize) {
        self.buf.truncate(len);
    }

    /// Replaces `range`, which precedes elements that are already written, with what `header`
    /// writes.
    pub fn replace(&mut self, range: Range<usize>, header: impl FnOnce(&mut ReplyWriter<'_>)) {
        let mut bytes = Vec::with_capacity(2 * LINE_BYTES);
        header(&mut (&mut bytes).into());
        if !self.is_cut
            && let Some(buf) = self.reserve(bytes.len())
        {
            buf.splice(range, bytes);
        }
    }

    /// Replaces everything after the first `start` bytes with an error, regardless of the limits.
    pub fn fail(&mut self, start: usize, text: &[u8]) {
        self.buf.truncate(start);
        if self.is_cut && start < self.buf.capacity() / 2 {
            self.buf.shrink_to_fit();
        }
        if start > UNCHECKED_BYTES && self.buf.capacity() - start < text.len() + LINE_BYTES {
            self.buf.reserve_exact(text.len() + start / 16);
        }
        write::error(self.buf, text);
    }

    /// Like [`write::bulk`].
    pub fn bulk(&mut self, bytes: &[u8]) {
        if write::short_bulk(self.buf, bytes) {
            return;
        }
        // Both are tail calls, so that the short form saves no registers.
        match self.buf.capacity() - self.buf.len() >= bytes.len() + LINE_BYTES {
            true => write::long_bulk(self.buf, bytes),
            false => self.grow_for_bulk(bytes),
        }
    }

    #[cold]
    #[inline(never)]
    fn grow_for_bulk(&mut self, bytes: &[u8]) {
        if self.grow(bytes.len() + LINE_BYTES) {
            write::long_bulk(self.buf, bytes);
        }
    }

    bounded! {
        simple(text: &str) => text.len();
        ok() => 0;
        error(text: &[u8]) => text.len();
        int(value: i64) => 0;
        bulk_len(len: usize) => 0;
        bulk_int(value: i64) => 0;
        null(proto: Proto) => 0;
        null_array(proto: Proto) => 0;
        array(len: usize) => 0;
        map(proto: Proto, pairs: usize) => 0;
        set(proto: Proto, len: usize) => 0;
        double(proto: Proto, value: f64) => 0;
        double_text(proto: Proto, text: &[u8]) => text.len();
        boolean(proto: Proto, value: bool) => 0;
        big_number(proto: Proto, digits: &str) => digits.len();
        verbatim(proto: Proto, format: &[u8; 3], text: &[u8]) => text.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    struct Fixed(usize);

    impl Memory for Fixed {
        fn room(&self) -> usize {
            self.0
        }
    }

    /// Writes 10 MB. Returns whether the reply was cut, and the buffer's capacity.
    fn write_within(len_max: usize, room: usize) -> (bool, usize) {
        let (mut buf, memory) = (Vec::new(), Fixed(room));
        let mut reply = ReplyWriter::new(&mut buf, len_max, &memory);
        (0..1000).for_each(|_| reply.bulk(&[0; 10_000]));
        (reply.is_cut(), buf.capacity())
    }

    #[test]
    fn buffer_never_outgrows_a_limit() {
        assert_eq!(write_within(3 * MIB, usize::MAX), (true, 3 * MIB));
        assert!(matches!(write_within(usize::MAX, 4 * MIB), (true, it) if it <= 4 * MIB));
        assert!(matches!(write_within(0, 0), (true, it) if (MIB..2 * MIB).contains(&it)));
        assert!(!write_within(10 * MIB, 20 * MIB).0);
    }

    #[test]
    fn cut_part_cuts_the_reply() {
        let (mut buf, mut other) = (b"+OK\r\n".to_vec(), Vec::new());
        let mut reply = ReplyWriter::new(&mut buf, MIB, &Unlimited);
        let mut part = reply.part(&mut other);
        part.bulk(&vec![0; 2 * MIB]);
        reply.append(&part);
        assert!(reply.is_cut());
        reply.fail(5, b"ERR long");
        assert_eq!(buf, b"+OK\r\n-ERR long\r\n");
    }

    /// Shrinking may copy the earlier replies, which is worthwhile only if it frees most of the buffer.
    #[test]
    fn failed_reply_frees_the_buffer_unless_earlier_replies_fill_most_of_it() {
        for (start, is_kept) in [(MIB, false), (3 * MIB, true)] {
            let mut buf = Vec::with_capacity(4 * MIB);
            buf.resize(start, 0);
            let mut reply = ReplyWriter::new(&mut buf, 4 * MIB, &Unlimited);
            reply.bulk(&vec![0; 4 * MIB]);
            assert!(reply.is_cut());
            reply.fail(start, b"ERR long");
            assert_eq!(&buf[start..], b"-ERR long\r\n");
            assert_eq!(buf.capacity() >= 4 * MIB, is_kept, "{start}");
        }
    }
}
