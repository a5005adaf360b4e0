//! The in-memory representation of documents.
//!
//! A value of up to about 4 KiB is stored as one packed chunk (`packed.rs`). A larger container is
//! a list of parts, each of which is either a run of packed items or a nested large container. An
//! edit therefore copies one 4 KiB chunk and the lists above it, regardless of the document's size.
//! Chunks and lists are shared copy-on-write, so cloning a document is O(1).

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::sync::{Arc, LazyLock};

use crate::number::Number;
use crate::packed::{self, Plain};
use crate::text;
use holdfast_heap::{Mover, Relocate};

/// Maximum size of a packed chunk in bytes. Together with the `Arc` counters, it fills 4 KiB.
pub(crate) const PIECE: usize = 4080;

/// An owned JSON value. Cloning is O(1).
#[derive(Clone, Debug)]
pub struct Document {
    pub(crate) root: Piece,
}

#[derive(Clone, Debug)]
pub(crate) enum Piece {
    Packed(Arc<[u8]>),
    Large(Arc<Large>),
}

/// A container that does not fit in one packed chunk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Large {
    pub object: bool,
    pub len: usize,
    /// Memory usage in bytes, including all parts.
    pub memory: usize,
    /// The length of the container's JSON text.
    pub text: usize,
    pub parts: Vec<Part>,
    /// The index of each part's first item, followed by the total number of items.
    firsts: Vec<u32>,
    /// A short hash of each member's name, for fast lookups.
    pub marks: Vec<u16>,
}

#[derive(Clone, Debug)]
pub(crate) enum Part {
    Items {
        count: u32,
        /// The JSON text length of the items, including the bracket or comma before each.
        text: u32,
        bytes: Arc<[u8]>,
    },
    Child {
        name: Option<Arc<[u8]>>,
        large: Arc<Large>,
    },
}

impl Part {
    pub fn items(bytes: &[u8], count: usize, object: bool) -> Part {
        Part::Items {
            count: count as u32,
            // Text longer than `u32::MAX` can only come from a file, and such a document is
            // rejected on load.
            text: u32::try_from(text::items_len(bytes, object)).unwrap_or(u32::MAX),
            bytes: bytes.into(),
        }
    }

    pub fn count(&self) -> usize {
        match self {
            Part::Items { count, .. } => *count as usize,
            Part::Child { .. } => 1,
        }
    }

    pub fn memory(&self) -> usize {
        // Includes the part's entry in `firsts`.
        size_of::<Part>()
            + size_of::<u32>()
            + match self {
                Part::Items { bytes, .. } => shared(bytes.len()),
                Part::Child { name, large } => {
                    name.as_ref().map_or(0, |name| shared(name.len())) + large.memory
                }
            }
    }

    /// Returns the part's JSON text length, including the bracket or comma before each item.
    pub fn text(&self) -> usize {
        match self {
            Part::Items { text, .. } => *text as usize,
            Part::Child { name, large } => {
                1 + name.as_ref().map_or(0, |name| text::name_len(name)) + large.text
            }
        }
    }
}

/// Returns the allocation size of an `Arc` that holds `len` bytes.
fn shared(len: usize) -> usize {
    (len + 16).next_multiple_of(16)
}

/// Hashes a member name. The hash is keyed per process, so that an attacker cannot construct many
/// colliding names.
#[inline]
pub(crate) fn mark(name: &[u8]) -> u32 {
    const MIX: u64 = 0x9e37_79b9_7f4a_7c15;
    static KEY: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(MIX));
    let mut hash = *KEY ^ name.len() as u64;
    let mut mix = |word: u64| hash = (hash ^ word).wrapping_mul(MIX).rotate_left(29);
    // The last word may overlap the previous one.
    if let Some(last) = name.last_chunk() {
        let (words, _) = name[..name.len() - 1].as_chunks();
        words.iter().for_each(|word| mix(u64::from_le_bytes(*word)));
        mix(u64::from_le_bytes(*last));
    } else if let (Some(first), Some(last)) = (name.first_chunk(), name.last_chunk()) {
        mix(u64::from(u32::from_le_bytes(*first)) << 32 | u64::from(u32::from_le_bytes(*last)));
    } else {
        mix((name.iter()).fold(0, |word, byte| word << 8 | u64::from(*byte)));
    }
    (hash.wrapping_mul(MIX) >> 32) as u32
}

pub(crate) fn short_mark(mark: u32) -> u16 {
    (mark >> 16) as u16
}

impl Large {
    pub fn new(object: bool, parts: Vec<Part>, marks: Vec<u16>) -> Large {
        let mut large = Large {
            object,
            marks,
            firsts: vec![0],
            ..Large::default()
        };
        large.put_parts(0..0, parts);
        large.len = large.firsts[large.parts.len()] as usize;
        large.memory = shared(size_of::<Large>()) + large.len * large.mark_size();
        large.text = 1 + usize::from(large.len == 0);
        for part in &large.parts {
            large.memory += part.memory();
            large.text += part.text();
        }
        large
    }

    /// Returns the number of bytes that each item occupies in `marks`.
    pub fn mark_size(&self) -> usize {
        if self.object { 2 } else { 0 }
    }

    /// Returns the index of the part that holds `item`, and the item's index within that part.
    pub fn find(&self, item: usize) -> Option<(usize, usize)> {
        let behind = self.firsts.partition_point(|first| *first as usize <= item);
        let part = behind - 1;
        (part < self.parts.len()).then(|| (part, item - self.firsts[part] as usize))
    }

    /// Replaces a range of parts, and updates `firsts`.
    pub fn put_parts(&mut self, range: Range<usize>, parts: Vec<Part>) {
        let (mut next, end) = (self.firsts[range.start], self.firsts[range.end]);
        let mut firsts = Vec::with_capacity(parts.len());
        for part in &parts {
            firsts.push(next);
            next += part.count() as u32;
        }
        let behind = range.start + parts.len();
        self.firsts.splice(range.clone(), firsts);
        self.parts.splice(range, parts);
        self.move_firsts(behind, end, next);
    }

    /// Adjusts `firsts` from index `part` on, after `old` earlier items were replaced by `new`
    /// items.
    pub fn move_firsts(&mut self, part: usize, old: u32, new: u32) {
        for first in &mut self.firsts[part..] {
            *first = *first - old + new;
        }
    }

    fn item(&self, item: usize) -> Option<NamedItem<'_>> {
        let (part, item) = self.find(item)?;
        Some(match &self.parts[part] {
            Part::Items { bytes, .. } => {
                let at = packed::nth_item(bytes, self.object, item);
                packed_item(bytes, at, self.object).0
            }
            Part::Child { name, large } => {
                (name.as_deref().unwrap_or_default(), Node::Large(large))
            }
        })
    }

    fn member(&self, name: &[u8]) -> Option<(usize, Node<'_>)> {
        const STRIDE: usize = 64;
        let mark = short_mark(mark(name));
        for (chunk, marks) in self.marks.chunks(STRIDE).enumerate() {
            // Branch-free, so that the compiler can vectorize the comparison.
            if !(marks.iter()).fold(false, |any, &other| any | (other == mark)) {
                continue;
            }
            for (at, _) in (marks.iter().enumerate()).filter(|(_, other)| **other == mark) {
                let item = chunk * STRIDE + at;
                let (found, node) = self.item(item).expect("each mark has its item");
                if found == name {
                    return Some((item, node));
                }
            }
        }
        None
    }
}

type NamedItem<'a> = (&'a [u8], Node<'a>);

/// Decodes the item at offset `at`. Returns it and the offset of the next item.
#[inline]
fn packed_item(bytes: &[u8], at: usize, object: bool) -> (NamedItem<'_>, usize) {
    let (name, at) = if object {
        packed::name(bytes, at)
    } else {
        (&[][..], at)
    };
    let end = packed::end(bytes, at);
    ((name, Node::Packed(&bytes[at..end])), end)
}

/// A reference to a value inside a document.
#[derive(Clone, Copy, Debug)]
pub enum Node<'a> {
    #[doc(hidden)]
    Packed(&'a [u8]),
    #[doc(hidden)]
    #[allow(private_interfaces)]
    Large(&'a Large),
}

/// The decoded type and content of a [`Node`].
#[derive(Clone, Copy, Debug)]
pub enum Value<'a> {
    Null,
    Bool(bool),
    Int(i64),
    /// A number that is not a 64-bit integer.
    Number(Number<'a>),
    /// Unescaped UTF-8.
    String(&'a [u8]),
    Array(List<'a>),
    Object(List<'a>),
}

/// The items of a container.
#[derive(Clone, Copy, Debug)]
pub struct List<'a> {
    object: bool,
    of: Node<'a>,
}

impl<'a> Node<'a> {
    #[inline]
    pub fn value(self) -> Value<'a> {
        let (object, of) = match self {
            Node::Packed(bytes) => match packed::read(bytes, 0).0 {
                Plain::Null => return Value::Null,
                Plain::Bool(value) => return Value::Bool(value),
                Plain::Int(value) => return Value::Int(value),
                Plain::Number(number) => return Value::Number(number),
                Plain::String(text) => return Value::String(text),
                Plain::Items { object, body } => (object, Node::Packed(body)),
            },
            Node::Large(large) => (large.object, self),
        };
        let list = List { object, of };
        if object {
            Value::Object(list)
        } else {
            Value::Array(list)
        }
    }

    /// Copies this value into a standalone document.
    pub fn to_document(self) -> Document {
        let root = match self {
            Node::Packed(bytes) => Piece::Packed(bytes.into()),
            Node::Large(large) => Piece::Large(Arc::new(large.clone())),
        };
        Document { root }
    }

    /// Returns the number of path steps to the most deeply nested value.
    pub fn depth(self) -> usize {
        match self.value() {
            Value::Array(items) | Value::Object(items) => {
                let below = items.iter().map(|(_, item)| 1 + item.depth());
                below.max().unwrap_or(0)
            }
            _ => 0,
        }
    }

    /// Returns the memory usage in bytes.
    pub fn memory(self) -> usize {
        match self {
            Node::Packed(bytes) => bytes.len(),
            Node::Large(large) => large.memory,
        }
    }

    pub fn is_container(self) -> bool {
        matches!(self.value(), Value::Array(_) | Value::Object(_))
    }
}

impl<'a> List<'a> {
    pub fn len(self) -> usize {
        match self.of {
            Node::Packed(body) => packed::count_items(body, self.object),
            Node::Large(large) => large.len,
        }
    }

    pub fn is_empty(self) -> bool {
        match self.of {
            Node::Packed(body) => body.is_empty(),
            Node::Large(large) => large.len == 0,
        }
    }

    /// Returns the name and value of the item at the given index.
    pub fn item(self, item: usize) -> Option<(&'a [u8], Node<'a>)> {
        match self.of {
            Node::Packed(body) => {
                let at = packed::nth_item(body, self.object, item);
                (at < body.len()).then(|| packed_item(body, at, self.object).0)
            }
            Node::Large(large) => large.item(item),
        }
    }

    pub fn get(self, item: usize) -> Option<Node<'a>> {
        self.item(item).map(|(_, node)| node)
    }

    /// Looks up a member by name. Returns its index and value.
    pub fn member(self, name: &[u8]) -> Option<(usize, Node<'a>)> {
        match self.of {
            _ if !self.object => None,
            Node::Packed(body) => {
                packed::member(body, name).map(|(at, value)| (at, Node::Packed(value)))
            }
            Node::Large(large) => large.member(name),
        }
    }

    /// Estimates the cost of looking up an item, in units of values visited.
    pub(crate) fn search_cost(self) -> usize {
        const BYTES: usize = 256;
        match self.of {
            Node::Packed(body) if self.object => body.len() / BYTES,
            // Elements have no names, so the same bytes hold more of them.
            Node::Packed(body) => 8 * body.len() / BYTES,
            Node::Large(large) if self.object => large.len / 64 + PIECE / BYTES,
            Node::Large(_) => 4 * PIECE / BYTES,
        }
    }

    /// Returns whether both objects have equal members, in any order.
    fn has_members_of(self, other: List<'_>) -> bool {
        if self.len() != other.len() {
            return false;
        }
        // The order usually matches, so compare pairwise. After the first mismatch, look up the
        // remaining members by name.
        let (mut ours, mut theirs) = (self.iter(), other.iter());
        loop {
            let (mut our_rest, their_rest) = (ours.clone(), theirs.clone());
            match (ours.next(), theirs.next()) {
                (Some((name, value)), Some((other_name, other))) if name == other_name => {
                    if value != other {
                        return false;
                    }
                }
                (None, _) | (_, None) => return true,
                _ => {
                    let theirs: HashMap<_, _> = their_rest.collect();
                    return our_rest.all(|(name, value)| {
                        theirs.get(name).is_some_and(|other| value == *other)
                    });
                }
            }
        }
    }

    /// Iterates over the names and values. Array elements have empty names.
    pub fn iter(self) -> Items<'a> {
        let (packed, parts) = match self.of {
            Node::Packed(body) => (body, &[][..]),
            Node::Large(large) => (&[][..], &large.parts[..]),
        };
        Items {
            object: self.object,
            packed,
            parts: parts.iter(),
        }
    }
}

impl<'a> IntoIterator for List<'a> {
    type Item = (&'a [u8], Node<'a>);
    type IntoIter = Items<'a>;

    fn into_iter(self) -> Items<'a> {
        self.iter()
    }
}

/// An iterator over the items of a container.
#[derive(Clone, Debug)]
pub struct Items<'a> {
    object: bool,
    packed: &'a [u8],
    #[allow(private_interfaces)]
    parts: std::slice::Iter<'a, Part>,
}

impl<'a> Iterator for Items<'a> {
    type Item = (&'a [u8], Node<'a>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        while self.packed.is_empty() {
            match self.parts.next()? {
                Part::Items { bytes, .. } => self.packed = bytes,
                Part::Child { name, large } => {
                    return Some((name.as_deref().unwrap_or_default(), Node::Large(large)));
                }
            }
        }
        let (item, end) = packed_item(self.packed, 0, self.object);
        self.packed = &self.packed[end..];
        Some(item)
    }
}

impl Document {
    /// Returns this value for insertion into a document. Only its first insertion shares its parts,
    /// so that a document takes as much memory as it will when it is loaded from a file.
    pub(crate) fn for_insertion(&self) -> Document {
        match &self.root {
            Piece::Large(it) if Arc::strong_count(it) > 1 => self.clone().unshared(),
            _ => self.clone(),
        }
    }

    /// Copies the parts that other documents share.
    pub(crate) fn unshared(mut self) -> Document {
        self.root.relocate(&mut Mover::unsharing());
        self
    }

    pub(crate) fn packed(bytes: &[u8]) -> Document {
        let root = Piece::Packed(bytes.into());
        Document { root }
    }

    pub fn root(&self) -> Node<'_> {
        match &self.root {
            Piece::Packed(bytes) => Node::Packed(bytes),
            Piece::Large(large) => Node::Large(large),
        }
    }

    /// Returns the heap usage in bytes. Chunks shared between clones are counted in each clone.
    pub fn memory(&self) -> usize {
        match &self.root {
            Piece::Packed(bytes) => shared(bytes.len()),
            Piece::Large(large) => large.memory,
        }
    }

    /// Returns the value at `place`, a sequence of item indices from the root.
    pub fn at(&self, place: &[u32]) -> Option<Node<'_>> {
        place
            .iter()
            .try_fold(self.root(), |node, &item| match node.value() {
                Value::Array(items) | Value::Object(items) => items.get(item as usize),
                _ => None,
            })
    }

    /// Frees about `pieces` chunks, and returns whether the whole document has been freed. Chunks
    /// shared with clones stay alive.
    pub fn free_some(&mut self, mut pieces: usize) -> bool {
        fn shrink(large: &mut Arc<Large>, pieces: &mut usize) -> bool {
            let Some(large) = Arc::get_mut(large) else {
                return true;
            };
            while let Some(last) = large.parts.last_mut() {
                if *pieces == 0 {
                    return false;
                }
                if let Part::Child { large, .. } = last
                    && !shrink(large, pieces)
                {
                    return false;
                }
                large.parts.pop();
                *pieces = pieces.saturating_sub(1);
            }
            true
        }
        let done = match &mut self.root {
            Piece::Packed(_) => true,
            Piece::Large(large) => shrink(large, &mut pieces),
        };
        if done {
            *self = Document::packed(&[packed::NULL]);
        }
        done
    }
}

impl PartialEq for Node<'_> {
    /// Numbers are compared by value, and objects without regard to the order of their members.
    fn eq(&self, other: &Node<'_>) -> bool {
        match (self.value(), other.value()) {
            (Value::Null, Value::Null) => true,
            (Value::Bool(a), Value::Bool(b)) => a == b,
            (Value::Int(a), Value::Int(b)) => a == b,
            (Value::Number(a), Value::Number(b)) => a == b || a.to_double() == b.to_double(),
            (Value::Int(a), Value::Number(b)) | (Value::Number(b), Value::Int(a)) => {
                a as f64 == b.to_double()
            }
            (Value::String(a), Value::String(b)) => a == b,
            (Value::Array(a), Value::Array(b)) => {
                let (mut a, mut b) = (a.iter(), b.iter());
                loop {
                    match (a.next(), b.next()) {
                        (None, None) => return true,
                        (Some((_, a)), Some((_, b))) if a == b => {}
                        _ => return false,
                    }
                }
            }
            (Value::Object(a), Value::Object(b)) => a.has_members_of(b),
            _ => false,
        }
    }
}

impl PartialEq for Document {
    fn eq(&self, other: &Document) -> bool {
        self.root() == other.root()
    }
}

holdfast_heap::relocate! {
    Document { root }
    Large { parts, firsts, marks }
}

impl Relocate for Piece {
    fn relocate(&mut self, mover: &mut Mover) {
        match self {
            Piece::Packed(it) => it.relocate(mover),
            Piece::Large(it) => it.relocate(mover),
        }
    }
}

impl Relocate for Part {
    fn relocate(&mut self, mover: &mut Mover) {
        match self {
            Part::Items { bytes, .. } => bytes.relocate(mover),
            Part::Child { name, large } => mover.parts(&mut [name, large]),
        }
    }
}
