//! Encoded replies in transit to the thread that writes them to the socket.

use holdfast_engine::Blobs;

/// Encoded replies: a byte buffer, and long shared strings to be inserted at offsets in it.
#[derive(Debug, Default)]
pub struct Replies {
    pub buf: Vec<u8>,
    pub blobs: Blobs,
    /// Number of bytes of `buf` already written.
    sent: usize,
}

impl Replies {
    /// Returns the memory of the buffer, plus its share of the strings.
    #[inline]
    pub fn memory_bytes(&self) -> usize {
        self.buf.capacity() + self.blobs.share_bytes()
    }

    /// Creates unwritten replies from a buffer and its shared strings.
    pub fn new(buf: Vec<u8>, blobs: Blobs) -> Replies {
        Replies {
            buf,
            blobs,
            sent: 0,
        }
    }

    /// Returns whether everything has been written.
    pub fn is_empty(&self) -> bool {
        // A shared string is always followed by bytes in `buf`, so `blobs` needs no check.
        self.sent == self.buf.len()
    }

    /// Returns the number of unwritten bytes.
    pub fn len(&self) -> usize {
        self.buf.len() - self.sent + self.blobs.bytes()
    }

    /// Returns the unwritten output as a sequence of slices.
    pub fn parts(&self) -> impl Iterator<Item = &[u8]> {
        self.blobs.parts(&self.buf, self.sent, self.buf.len())
    }

    /// Records that the first `n` bytes of `parts` have been written.
    pub fn on_written(&mut self, n: usize) {
        self.sent = self.blobs.on_written(self.sent, n);
    }

    /// Discards the written prefix.
    pub fn trim(&mut self) {
        self.buf.drain(..self.sent);
        self.blobs.shift(self.sent);
        self.sent = 0;
    }

    /// Appends the unwritten part of `other`. If the first shared string of `other` is partially
    /// written, `self` must be empty.
    pub fn append(&mut self, other: Replies) {
        let mut blobs = other.blobs;
        blobs.shift(other.sent);
        self.blobs.append(self.buf.len(), blobs);
        self.buf.extend_from_slice(&other.buf[other.sent..]);
    }

    /// Clears the replies for reuse. Frees the buffer if its capacity exceeds `keep_bytes`.
    pub fn clear(&mut self, keep_bytes: usize) {
        match self.buf.capacity() > keep_bytes {
            true => self.buf = Vec::new(),
            false => self.buf.clear(),
        }
        self.blobs = Blobs::default();
        self.sent = 0;
    }
}
