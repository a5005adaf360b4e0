//! A node of a large list: a listpack of some elements, or one large element.
//!
//! Nodes far from both ends can be compressed (`list-compress-depth`), as Valkey does it. A compressed node is
//! read from a copy, and opened before it changes.

use super::TypeLimits;
use super::listpack::{Elem, Listpack};
use super::packed::block_bytes;
use crate::lzf::{self, Compressor};
use std::borrow::Cow;

/// Bytes that a node's entry may take beside its string: an estimate from above.
const ENTRY_OVERHEAD: usize = 8;
/// A node limited by count is limited to this many bytes as well.
const SAFE_BYTES: usize = 8192;
/// Shorter nodes are not compressed,
const COMPRESSED_BYTES_MIN: usize = 48;
/// nor longer ones: nobody is served while a node is compressed, or read.
const COMPRESSED_BYTES_MAX: usize = 1024 * 1024;
/// So many bytes have to be saved.
const SAVED_BYTES_MIN: usize = 8;

/// What one node may hold.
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

/// See the module's documentation.
#[derive(Debug, Clone)]
pub enum Node {
    Pack(Listpack),
    Plain(Box<[u8]>),
    Compressed(Compressed),
}

/// A compressed node.
///
/// ```text
/// | elements: u32 LE, 0 for one large element | bytes before: u32 LE | LZF … |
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

/// What is in a node that is not compressed.
#[derive(Debug, Clone, Copy)]
pub(super) enum View<'a> {
    Pack(&'a Listpack),
    Plain(&'a [u8]),
}

impl<'a> View<'a> {
    /// The element at a position, and the next position if there is one: towards the head if `reverse`.
    pub fn get_and_next(self, at: usize, reverse: bool) -> (Elem<'a>, Option<usize>) {
        match self {
            View::Pack(lp) if reverse => (lp.get(at), lp.prev(at)),
            View::Pack(lp) => lp.get_and_next(at),
            View::Plain(s) => (Elem::Str(s), None),
        }
    }

    /// Position of the first element, or of the last one if `reverse`.
    pub fn first(self, reverse: bool) -> Option<usize> {
        match self {
            View::Pack(lp) if reverse => lp.last(),
            View::Pack(lp) => lp.first(),
            View::Plain(_) => Some(0),
        }
    }

    /// Position of the element at an index.
    pub fn seek(self, index: usize) -> Option<usize> {
        match self {
            View::Pack(lp) => lp.seek(index),
            View::Plain(_) => Some(0),
        }
    }
}

impl Node {
    /// A node of one element.
    pub(super) fn of(s: &[u8], limit: &NodeLimit) -> Self {
        if limit.large_element(s.len()) {
            return Node::Plain(s.into());
        }
        let mut lp = Listpack::new();
        lp.push_back(s);
        Node::Pack(lp)
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Node::Pack(lp) => lp.len(),
            Node::Plain(_) => 1,
            Node::Compressed(it) => it.len(),
        }
    }

    /// Bytes of its elements, were it not compressed.
    pub(super) fn byte_len(&self) -> usize {
        match self {
            Node::Pack(lp) => lp.byte_len(),
            Node::Plain(s) => s.len(),
            Node::Compressed(it) => it.byte_len(),
        }
    }

    /// Whether it is one large element, and the bytes of that or of the listpack.
    pub fn content(&self) -> (bool, Cow<'_, [u8]>) {
        match self {
            Node::Pack(lp) => (false, lp.as_bytes().into()),
            Node::Plain(s) => (true, (&s[..]).into()),
            Node::Compressed(it) => (it.is_plain(), it.bytes().into()),
        }
    }

    /// What is in it, or a copy that is not compressed.
    pub(super) fn view(&self) -> Result<View<'_>, Node> {
        match self {
            Node::Pack(lp) => Ok(View::Pack(lp)),
            Node::Plain(s) => Ok(View::Plain(s)),
            Node::Compressed(it) => Err(it.open()),
        }
    }

    /// Has it not be compressed, to be changed.
    pub(super) fn open(&mut self) -> &mut Node {
        if let Node::Compressed(it) = self {
            *self = it.open();
        }
        self
    }

    /// Compresses it if that makes it smaller.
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

    /// The node's listpack, if an element of `len` bytes may be added to it.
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

    /// Whether a listpack may have an element of `len` bytes in place of one of `old` bytes.
    pub(super) fn fits(lp: &Listpack, old: usize, len: usize, limit: &NodeLimit) -> bool {
        let bytes = (lp.byte_len() + len + ENTRY_OVERHEAD).saturating_sub(old);
        !limit.large_element(len) && !limit.exceeded(bytes, lp.len())
    }

    /// Bytes of memory that it takes beside itself.
    pub(super) fn memory(&self) -> usize {
        match self {
            Node::Pack(lp) => lp.memory(),
            Node::Plain(s) => block_bytes(s.len()),
            Node::Compressed(it) => block_bytes(it.0.len()),
        }
    }
}
