//! A quicklist node: either a listpack or a single large element.
//!
//! As in Valkey, interior nodes can be compressed (`list-compress-depth`). A compressed node is
//! read through a temporary copy and decompressed in place before it is modified.

use super::TypeLimits;
use super::listpack::{Elem, Listpack};
use super::packed::block_bytes;
use super::part::HeapSize;
use crate::lzf::{self, Compressor};
use holdfast_heap::{Mover, Relocate};
use std::borrow::Cow;

/// Upper estimate of the encoding overhead of one entry, in bytes.
const ENTRY_OVERHEAD: usize = 8;
/// Size limit that also applies to nodes that are limited by element count.
const SAFE_BYTES: usize = 8192;
/// Minimum size of a node for compression.
const COMPRESSED_BYTES_MIN: usize = 48;
/// Maximum size of a node for compression. Compressing and decompressing block the executor.
const COMPRESSED_BYTES_MAX: usize = 1024 * 1024;
/// Minimum number of bytes that compression must save.
const SAVED_BYTES_MIN: usize = 8;

/// The size and element count limits of one node.
pub(super) struct NodeLimit {
    pub bytes: usize,
    pub count: usize,
}

impl NodeLimit {
    pub fn of(limits: &TypeLimits) -> Self {
        match limits.list_size {
            0 => NodeLimit {
                bytes: usize::MAX,
                count: 1,
            },
            n @ 1.. => NodeLimit {
                bytes: usize::MAX,
                count: n as usize,
            },
            n => NodeLimit {
                bytes: 4096 << (n.unsigned_abs() - 1).min(4),
                count: usize::MAX,
            },
        }
    }

    pub fn exceeded(&self, bytes: usize, count: usize) -> bool {
        if self.bytes != usize::MAX {
            bytes > self.bytes
        } else {
            bytes > SAFE_BYTES || count > self.count
        }
    }

    pub fn large_element(&self, len: usize) -> bool {
        len > if self.bytes == usize::MAX {
            SAFE_BYTES
        } else {
            self.bytes
        }
    }
}

/// A quicklist node.
#[derive(Debug, Clone)]
pub enum Node {
    Pack(Listpack),
    Plain(Box<[u8]>),
    Compressed(Compressed),
}

/// A compressed node.
///
/// ```text
/// | element count: u32 LE, 0 for a plain node | uncompressed size: u32 LE | LZF … |
/// ```
#[derive(Debug, Clone)]
pub struct Compressed(Box<[u8]>);

const HEADER: usize = 8;

impl Compressed {
    fn new(elements: usize, bytes: &[u8]) -> Option<Self> {
        if !(COMPRESSED_BYTES_MIN..=COMPRESSED_BYTES_MAX).contains(&bytes.len()) {
            return None;
        }
        let mut compressor = Compressor::default();
        let short = compressor.compress(bytes)?;
        if short.len() + SAVED_BYTES_MIN > bytes.len() {
            return None;
        }
        let numbers = [elements as u32, bytes.len() as u32].map(u32::to_le_bytes);
        Some(Compressed([numbers.as_flattened(), short].concat().into()))
    }

    fn number(&self, at: usize) -> usize {
        let bytes = self.0[at..].first_chunk();
        u32::from_le_bytes(*bytes.expect("a header")) as usize
    }

    fn is_plain(&self) -> bool {
        self.number(0) == 0
    }

    fn len(&self) -> usize {
        self.number(0).max(1)
    }

    fn byte_len(&self) -> usize {
        self.number(4)
    }

    fn bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        lzf::decompress(&self.0[HEADER..], self.byte_len(), &mut bytes)
            .expect("what was compressed here");
        bytes
    }

    fn open(&self) -> Node {
        match self.is_plain() {
            true => Node::Plain(self.bytes().into()),
            false => Node::Pack(Listpack::from_own_bytes(self.bytes())),
        }
    }
}

/// The contents of an uncompressed node.
#[derive(Debug, Clone, Copy)]
pub(super) enum View<'a> {
    Pack(&'a Listpack),
    Plain(&'a [u8]),
}

impl<'a> View<'a> {
    /// Returns the element at `at` and the next position, if any. Moves towards the head if
    /// `reverse` is set.
    #[inline(always)]
    pub fn get_and_next(self, at: usize, reverse: bool) -> (Elem<'a>, Option<usize>) {
        match self {
            View::Pack(lp) if reverse => (lp.get(at), lp.prev(at)),
            View::Pack(lp) => lp.get_and_next(at),
            View::Plain(s) => (Elem::Str(s), None),
        }
    }

    /// Returns the position of the first element, or of the last if `reverse` is set.
    pub fn first(self, reverse: bool) -> Option<usize> {
        match self {
            View::Pack(lp) if reverse => lp.last(),
            View::Pack(lp) => lp.first(),
            View::Plain(_) => Some(0),
        }
    }

    /// Returns the position of the element at `index`.
    pub fn seek(self, index: usize) -> Option<usize> {
        match self {
            View::Pack(lp) => lp.seek(index),
            View::Plain(_) => Some(0),
        }
    }
}

impl Node {
    /// Returns the size without compression.
    pub(super) fn full_bytes(&self) -> usize {
        match self {
            Node::Compressed(it) => it.byte_len(),
            _ => self.memory(),
        }
    }

    /// Creates a node holding one element.
    pub(super) fn of(s: &[u8], limit: &NodeLimit) -> Self {
        if limit.large_element(s.len()) {
            return Node::Plain(s.into());
        }
        let mut lp = Listpack::new();
        lp.push_back(s);
        Node::Pack(lp)
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        match self {
            Node::Pack(lp) => lp.len(),
            Node::Plain(_) => 1,
            Node::Compressed(it) => it.len(),
        }
    }

    /// Returns the uncompressed size in bytes.
    pub(super) fn byte_len(&self) -> usize {
        match self {
            Node::Pack(lp) => lp.byte_len(),
            Node::Plain(s) => s.len(),
            Node::Compressed(it) => it.byte_len(),
        }
    }

    /// Returns whether the node is a single large element, and the uncompressed bytes of that
    /// element or of the listpack.
    pub fn content(&self) -> (bool, Cow<'_, [u8]>) {
        match self {
            Node::Pack(lp) => (false, lp.as_bytes().into()),
            Node::Plain(s) => (true, (&s[..]).into()),
            Node::Compressed(it) => (it.is_plain(), it.bytes().into()),
        }
    }

    /// Returns a view of the node or, if it is compressed, `Err` with a decompressed copy.
    pub(super) fn view(&self) -> Result<View<'_>, Node> {
        match self {
            Node::Pack(lp) => Ok(View::Pack(lp)),
            Node::Plain(s) => Ok(View::Plain(s)),
            Node::Compressed(it) => Err(it.open()),
        }
    }

    /// Decompresses the node in place so that it can be modified.
    pub(super) fn open(&mut self) -> &mut Node {
        if let Node::Compressed(it) = self {
            *self = it.open();
        }
        self
    }

    /// Compresses the node if that saves space.
    pub(super) fn compress(&mut self) {
        let compressed = match self {
            Node::Pack(lp) => Compressed::new(lp.len(), lp.as_bytes()),
            Node::Plain(s) => Compressed::new(0, s),
            Node::Compressed(_) => None,
        };
        if let Some(it) = compressed {
            *self = Node::Compressed(it);
        }
    }

    /// Returns the node's listpack if it has capacity for an element of `len` bytes.
    pub(super) fn room_for(&mut self, len: usize, limit: &NodeLimit) -> Option<&mut Listpack> {
        let has_room = !limit.large_element(len)
            && !limit.exceeded(self.byte_len() + len + ENTRY_OVERHEAD, self.len() + 1);
        if !has_room {
            return None;
        }
        match self.open() {
            Node::Pack(lp) => Some(lp),
            _ => None,
        }
    }

    /// Returns `true` if replacing an element of `old` bytes with one of `len` bytes keeps `lp`
    /// within the limit.
    pub(super) fn fits(lp: &Listpack, old: usize, len: usize, limit: &NodeLimit) -> bool {
        let bytes = (lp.byte_len() + len + ENTRY_OVERHEAD).saturating_sub(old);
        !limit.large_element(len) && !limit.exceeded(bytes, lp.len())
    }

    /// Returns the node's heap usage in bytes.
    pub(super) fn memory(&self) -> usize {
        match self {
            Node::Pack(lp) => lp.memory(),
            Node::Plain(s) => block_bytes(s.len()),
            Node::Compressed(it) => block_bytes(it.0.len()),
        }
    }
}

impl Default for Node {
    fn default() -> Self {
        Node::Plain(Box::default())
    }
}

impl HeapSize for Node {
    fn heap_bytes(&self) -> usize {
        self.memory()
    }
}

impl Relocate for Node {
    fn relocate(&mut self, mover: &mut Mover) {
        match self {
            Node::Pack(it) => it.relocate(mover),
            Node::Plain(it) => it.relocate(mover),
            Node::Compressed(it) => it.relocate(mover),
        }
    }
}

holdfast_heap::relocate!(Compressed { 0 });
