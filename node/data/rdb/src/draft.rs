//! Encoded RDB data whose compression is deferred.
//!
//! Compression and checksumming cost more than the rest of RDB writing combined. The thread that
//! owns the data only copies it into a [`Draft`]. A [`Packer`], which can run on another thread,
//! then turns the draft into the final file bytes.

use crate::encode::push_length;
use crate::format::Checksum;
use crate::gap::{Gap, Mark};
use holdfast_engine::derived::MemoryGauge;
use holdfast_engine::lzf::Compressor;

const RETAINED_CAPACITY_MAX: usize = 256 << 10;

/// A string up to this length is copied without regard to the free memory.
const UNCHECKED_BYTES: usize = 2 << 20;

/// Strings up to this length are not worth compressing.
const PLAIN_BYTES_MAX: usize = 20;

/// A section of an RDB file, in final form except for compressible strings. Those are stored
/// without a length prefix, which the [`Packer`] adds.
#[derive(Debug, Default)]
pub struct Draft {
    bytes: Vec<u8>,
    /// The offset and length in `bytes` of each compressible string.
    strings: Vec<(usize, usize)>,
    gap: Option<Box<Mark>>,
    pub(crate) compress: bool,
    pub(crate) memory: MemoryGauge,
    pub(crate) reserve: Option<MemoryGauge>,
    /// The length of the longest element that was admitted.
    pub(crate) longest: usize,
    /// Whether data was left out for lack of memory.
    pub(crate) is_cut: bool,
}

impl Draft {
    /// Creates an empty draft. `compress` enables compression of long strings.
    pub(crate) fn new(compress: bool) -> Self {
        Draft {
            compress,
            ..Draft::default()
        }
    }

    /// Returns the current size in bytes. The packed size is usually smaller and at most slightly
    /// larger. A cold value counts with the size of its reference.
    pub fn len(&self) -> usize {
        self.bytes.len() + self.gap.as_ref().map_or(0, |it| it.bytes)
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty() && self.gap.is_none()
    }

    /// Lets `write` append to `bytes`, without compression.
    pub(crate) fn append_to(bytes: &mut Vec<u8>, write: impl FnOnce(&mut Draft)) {
        let mut draft = Draft {
            bytes: std::mem::take(bytes),
            ..Draft::default()
        };
        write(&mut draft);
        *bytes = draft.bytes;
    }

    /// Moves the gap to the end, which must be between two keys, with `db` selected.
    pub(crate) fn mark_gap(&mut self, db: Option<u32>) -> &mut Mark {
        let mark = self.gap.get_or_insert_default();
        (mark.at, mark.db) = (self.bytes.len(), db);
        mark
    }

    /// Removes the gap, if there is one, and everything before it.
    pub fn take_gap(&mut self) -> Option<Gap> {
        let Mark {
            at,
            cold,
            db,
            is_last,
            ..
        } = *self.gap.take()?;
        let later = self.strings.partition_point(|it| it.0 < at);
        let rest = Draft {
            bytes: self.bytes.split_off(at),
            strings: self
                .strings
                .drain(later..)
                .map(|(start, len)| (start - at, len))
                .collect(),
            gap: None,
            ..*self
        };
        let before = std::mem::replace(self, rest);
        Some(Gap {
            before,
            cold,
            db,
            is_last,
        })
    }

    pub(crate) fn push(&mut self, byte: u8) {
        self.bytes.push(byte);
    }

    pub(crate) fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    pub(crate) fn length(&mut self, n: u64) {
        push_length(&mut self.bytes, n);
    }

    /// Returns whether `copies` copies of `len` bytes fit into memory.
    pub(crate) fn fits(&self, copies: usize, len: usize) -> bool {
        len <= UNCHECKED_BYTES
            || copies * len
                <= self
                    .memory
                    .room()
                    .max(self.reserve.map_or(0, MemoryGauge::room))
    }

    /// Like [`Draft::fits`], and cuts the draft if they do not.
    pub(crate) fn admits(&mut self, copies: usize, len: usize) -> bool {
        self.is_cut |= !self.fits(copies, len);
        self.longest = self.longest.max(len);
        !self.is_cut
    }

    pub(crate) fn string(&mut self, s: &[u8]) {
        if s.len() > UNCHECKED_BYTES {
            if !self.admits(1, s.len()) {
                return;
            }
            // What follows the string must not double the buffer.
            self.bytes.reserve_exact(s.len() + UNCHECKED_BYTES);
        }
        if self.compress && s.len() > PLAIN_BYTES_MAX && self.fits(3, s.len()) {
            self.strings.push((self.bytes.len(), s.len()));
        } else {
            self.length(s.len() as u64);
        }
        self.bytes.extend_from_slice(s);
    }

    /// Returns the bytes of a draft that has compression disabled.
    pub(crate) fn plain(&self) -> &[u8] {
        debug_assert!(!self.compress, "string lengths are missing");
        &self.bytes
    }

    /// Frees the spare capacity of a draft that has to wait, because only its length is accounted
    /// for.
    pub fn shrink_to_fit(&mut self) {
        self.bytes.shrink_to_fit();
        self.strings.shrink_to_fit();
    }

    /// Returns an upper estimate of the memory in use while this draft is packed: the draft, the
    /// output, and the compressor's buffer, which grows by doubling.
    pub fn packing_bytes(&self) -> usize {
        match self.strings.iter().map(|(_, len)| len).max() {
            Some(longest) => 2 * self.len() + 2 * longest,
            None => self.len(),
        }
    }

    /// Empties the draft, keeping its allocation up to a size limit.
    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(RETAINED_CAPACITY_MAX);
        self.strings.clear();
    }

    pub(crate) fn append(&mut self, mut other: Draft) {
        let at = self.bytes.len();
        self.bytes.append(&mut other.bytes);
        let strings = other
            .strings
            .drain(..)
            .map(|(start, len)| (at + start, len));
        self.strings.extend(strings);
        if let Some(mut later) = other.gap {
            let mark = self.mark_gap(later.db);
            mark.at = at + later.at;
            mark.bytes += later.bytes;
            mark.cold.append(&mut later.cold);
        }
    }

    /// Takes the contents, leaving an empty draft preallocated to a similar size to avoid
    /// reallocation.
    pub(crate) fn take(&mut self) -> Draft {
        let next = Draft {
            bytes: Vec::with_capacity(self.bytes.len().min(RETAINED_CAPACITY_MAX) * 9 / 8),
            strings: Vec::with_capacity(self.strings.len().min(RETAINED_CAPACITY_MAX) * 9 / 8),
            gap: None,
            ..*self
        };
        std::mem::replace(self, next)
    }
}

/// Converts a sequence of drafts into file bytes, compressing strings and computing the checksum.
#[derive(Debug)]
pub struct Packer {
    sum: Option<Checksum>,
    compressor: Compressor,
}

impl Packer {
    /// Creates a packer for one file. If `checksum` is false, the stored checksum is zero, which
    /// makes readers skip verification.
    pub fn new(checksum: bool) -> Self {
        Packer {
            sum: checksum.then(Checksum::new),
            compressor: Compressor::default(),
        }
    }

    /// Packs the next draft and returns its file bytes. Its [gap](Draft::take_gap) must have been taken.
    pub fn pack(&mut self, draft: Draft) -> Vec<u8> {
        assert!(
            draft.gap.is_none(),
            "an export must not omit its cold values"
        );
        let bytes = self.bytes_of(draft);
        if let Some(sum) = &mut self.sum {
            sum.update(&bytes);
        }
        bytes
    }

    fn bytes_of(&mut self, draft: Draft) -> Vec<u8> {
        if draft.strings.is_empty() {
            return draft.bytes;
        }
        let mut out = Vec::with_capacity(draft.bytes.len() + draft.strings.len() * 5);
        let mut at = 0;
        for (start, len) in draft.strings {
            let s = &draft.bytes[start..start + len];
            out.extend_from_slice(&draft.bytes[at..start]);
            match self.compressor.compress(s) {
                Some(packed) => {
                    out.push(0xc3);
                    push_length(&mut out, packed.len() as u64);
                    push_length(&mut out, len as u64);
                    out.extend_from_slice(packed);
                }
                None => {
                    push_length(&mut out, len as u64);
                    out.extend_from_slice(s);
                }
            }
            if len > RETAINED_CAPACITY_MAX {
                // The compressor would keep a buffer of this size.
                self.compressor = Compressor::default();
            }
            at = start + len;
        }
        out.extend_from_slice(&draft.bytes[at..]);
        out
    }

    /// Returns the checksum of everything packed so far, which forms the last eight bytes of the
    /// file.
    pub fn seal(&self) -> [u8; 8] {
        self.sum.as_ref().map_or(0, Checksum::value).to_le_bytes()
    }
}
