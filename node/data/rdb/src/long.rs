//! Decodes long strings piece by piece, so that their encoded form is never buffered as a whole.

use crate::decode::{Input, Stop};
use holdfast_engine::lzf::Decompressor;

/// A string is long if it has more bytes than this, before or after decompression.
pub(crate) const SHORT_MAX: usize = 64 << 10;

/// The factor by which a string's buffer grows. It bounds both the address space that a false
/// length can reserve, and the share of the string that is copied when the buffer moves.
const GROWTH: usize = 16;

/// A long string whose header has been read.
pub(crate) struct LongString {
    /// The declared length of the content, which is untrusted.
    len: usize,
    /// The number of encoded bytes left to read.
    left: usize,
    decompressor: Option<Box<Decompressor>>,
}

impl LongString {
    /// Reads the header of a long string. Consumes nothing and returns `None` if the string is
    /// short.
    #[inline]
    pub fn begin(input: &mut Input<'_>) -> Result<Option<LongString>, Stop> {
        let start = input.at;
        let (left, unpacked) = input.string_header()?;
        let len = unpacked.unwrap_or(left);
        if left.max(len) <= SHORT_MAX as u64 {
            input.at = start;
            return Ok(None);
        }
        let (left, len) = (input.string_length(left)?, input.string_length(len)?);
        let decompressor = match unpacked {
            Some(_) => Some(Box::new(Decompressor::new(left, len)?)),
            None => None,
        };
        Ok(Some(LongString {
            len,
            left,
            decompressor,
        }))
    }

    pub fn is_complete(&self) -> bool {
        self.left == 0
    }

    /// Consumes some of the input, and returns the next piece of the content.
    pub fn piece<'a, 'i: 'a>(&'a mut self, input: &mut Input<'i>) -> Result<&'a [u8], Stop> {
        let rest = &input.bytes[input.at..];
        let rest = &rest[..rest.len().min(self.left)];
        let (used, piece) = match &mut self.decompressor {
            Some(decompressor) => decompressor.step(rest, rest.len() == self.left)?,
            None => (rest.len(), rest),
        };
        if used == 0 {
            return Err(Stop::More(input.bytes.len() + 1));
        }
        input.at += used;
        self.left -= used;
        Ok(piece)
    }
}

/// Collects a long string in a vector that ends up without spare capacity.
pub(crate) struct Collector {
    string: LongString,
    bytes: Vec<u8>,
    prefix_len: usize,
}

impl Collector {
    /// Creates a collector whose result consists of `prefix` and the string.
    pub fn new(prefix: &[u8], string: LongString) -> Collector {
        Collector {
            string,
            bytes: prefix.to_vec(),
            prefix_len: prefix.len(),
        }
    }

    pub fn is_complete(&self) -> bool {
        self.string.is_complete()
    }

    pub fn prefix_len(&self) -> usize {
        self.prefix_len
    }

    /// Appends the next piece.
    pub fn step(&mut self, input: &mut Input<'_>) -> Result<(), Stop> {
        let mut capacity = self.prefix_len + self.string.len;
        let piece = self.string.piece(input)?;
        let needed = self.bytes.len() + piece.len();
        if needed > self.bytes.capacity() {
            while capacity / GROWTH >= needed.max(SHORT_MAX) {
                capacity /= GROWTH;
            }
            let reserved = self.bytes.try_reserve_exact(capacity - self.bytes.len());
            reserved.map_err(|_| "out of memory for a string")?;
        }
        self.bytes.extend_from_slice(piece);
        Ok(())
    }

    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encode::push_length;

    /// Returns the capacity after `sent` bytes of a string that declares `declared` bytes.
    fn capacity(declared: usize, sent: usize) -> usize {
        let mut file = Vec::new();
        push_length(&mut file, declared as u64);
        let mut input = Input {
            bytes: &file,
            at: 0,
            string_max: usize::MAX,
        };
        let string = LongString::begin(&mut input).unwrap().unwrap();
        let mut collector = Collector::new(b"", string);
        for _ in 0..sent / 1000 {
            (input.bytes, input.at) = (&[7; 1000], 0);
            collector.step(&mut input).unwrap();
        }
        collector.take().capacity()
    }

    #[test]
    fn capacity_follows_the_received_bytes() {
        assert_eq!(capacity(3_000_000, 3_000_000), 3_000_000);
        assert!(capacity(4_000_000_000, 1000) <= GROWTH * SHORT_MAX);
        assert!(capacity(4_000_000_000, 2_000_000) <= GROWTH * 2_000_000);
    }
}
