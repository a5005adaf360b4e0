//! Documents in memory.
//!
//! A value of up to some 4 KiB is one packed piece (`packed.rs`). A larger container is a list of parts: each is either a
//! run of packed items, or one large container. So a change copies one piece of 4 KiB and the lists above it, however large
//! the document is. Pieces and lists are shared by copies until one of them changes: copying a document costs nothing.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::sync::{Arc, LazyLock};

use crate::number::Number;
use crate::packed::{self, Plain};
use crate::text;

/// Bytes of a piece, which shares 4 KiB with the counters of its `Arc`.
pub(crate) const PIECE: usize = 4080;

/// A JSON value with all that is in it. Cloning it takes a moment, whatever its size.
#[derive(Clone, Debug)]
pub struct Document {
    pub(crate) root: Piece,
}

#[derive(Clone, Debug)]
pub(crate) enum Piece {
    Packed(Arc<[u8]>),
    Large(Arc<Large>),
}

/// A container that does not fit into one piece.
#[derive(Clone, Debug, Default)]
pub(crate) struct Large {
    pub object: bool,
    pub len: usize,
    /// Bytes in memory, with those of all parts.
    pub memory: usize,
    /// The length of its JSON text.
    pub text: usize,
    pub parts: Vec<Part>,
    /// The number of each part's first item, and behind them how many items there are.
    firsts: Vec<u32>,
    /// Of each member's name: finds it among many.
    pub marks: Vec<u16>,
}

#[derive(Clone, Debug)]
pub(crate) enum Part {
    Items {
        count: u32,
        /// The length of their text: each with the bracket or comma before it.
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
            // Longer ones are only in files, which are refused.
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
        // With its number in `firsts`.
        size_of::<Part>()
            + size_of::<u32>()
            + match self {
                Part::Items { bytes, .. } => shared(bytes.len()),
                Part::Child { name, large } => {
                    name.as_ref().map_or(0, |name| shared(name.len())) + large.memory
                }
            }
    }

    /// The length of its text, with the bracket or comma before each item.
    pub fn text(&self) -> usize {
        match self {
            Part::Items { text, .. } => *text as usize,
            Part::Child { name, large } => {
                1 + name.as_ref().map_or(0, |name| text::name_len(name)) + large.text
            }
        }
    }
}

/// What an `Arc` of so many bytes takes.
fn shared(len: usize) -> usize {
    (len + 16).next_multiple_of(16)
}

/// Names with different marks differ. Marks are others in each process, so that nobody can make many names with the same.
#[inline]
pub(crate) fn mark(name: &[u8]) -> u32 {
    const MIX: u64 = 0x9e37_79b9_7f4a_7c15;
    static KEY: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(MIX));
    let mut hash = *KEY ^ name.len() as u64;
    let mut mix = |word: u64| hash = (hash ^ word).wrapping_mul(MIX).rotate_left(29);
    // The last word may overlap with the one before.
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

    /// What each item takes in `marks`.
    pub fn mark_size(&self) -> usize {
        if self.object { 2 } else { 0 }
    }

    /// The part that has the item of a number, and the item's number there.
    pub fn find(&self, item: usize) -> Option<(usize, usize)> {
        let behind = self.firsts.partition_point(|first| *first as usize <= item);
        let part = behind - 1;
        (part < self.parts.len()).then(|| (part, item - self.firsts[part] as usize))
    }

    /// Puts parts in place of others.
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

    /// Counts anew from a part on, in front of which so many items have become so many others.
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
            // Without a branch for each, so that the compiler compares many at once.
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

/// The item at a place, and where the next one begins.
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

/// A value inside a document.
#[derive(Clone, Copy, Debug)]
pub enum Node<'a> {
    #[doc(hidden)]
    Packed(&'a [u8]),
    #[doc(hidden)]
    #[allow(private_interfaces)]
    Large(&'a Large),
}

/// What a value is.
#[derive(Clone, Copy, Debug)]
pub enum Value<'a> {
    Null,
    Bool(bool),
    Int(i64),
    /// One that is no 64-bit integer.
    Number(Number<'a>),
    /// UTF-8, without escapes.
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

    /// A document of its own with this value.
    pub fn to_document(self) -> Document {
        let root = match self {
            Node::Packed(bytes) => Piece::Packed(bytes.into()),
            Node::Large(large) => Piece::Large(Arc::new(large.clone())),
        };
        Document { root }
    }

    /// The steps that lead to its deepest value.
    pub fn depth(self) -> usize {
        match self.value() {
            Value::Array(items) | Value::Object(items) => {
                let below = items.iter().map(|(_, item)| 1 + item.depth());
                below.max().unwrap_or(0)
            }
            _ => 0,
        }
    }

    /// Bytes in memory.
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

    /// The item of a number, with its name.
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

    /// The member of a name, and its number.
    pub fn member(self, name: &[u8]) -> Option<(usize, Node<'a>)> {
        match self.of {
            _ if !self.object => None,
            Node::Packed(body) => {
                packed::member(body, name).map(|(at, value)| (at, Node::Packed(value)))
            }
            Node::Large(large) => large.member(name),
        }
    }

    /// How long a search for an item takes, in values that could be looked at instead.
    pub(crate) fn search_cost(self) -> usize {
        const BYTES: usize = 256;
        match self.of {
            Node::Packed(body) => body.len() / BYTES,
            Node::Large(large) if self.object => large.len / 64 + PIECE / BYTES,
            Node::Large(_) => PIECE / BYTES,
        }
    }

    /// Whether both have the same members, in any order.
    fn has_members_of(self, other: List<'_>) -> bool {
        if self.len() != other.len() {
            return false;
        }
        // As a rule the order is the same. Otherwise the rest is looked up.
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

    /// Names are empty in arrays.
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

/// Goes through the items of a container.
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

    /// Bytes in memory, without those of this struct. Copies that share pieces count them each.
    pub fn memory(&self) -> usize {
        match &self.root {
            Piece::Packed(bytes) => shared(bytes.len()),
            Piece::Large(large) => large.memory,
        }
    }

    /// The value at a place.
    pub fn at(&self, place: &[u32]) -> Option<Node<'_>> {
        place
            .iter()
            .try_fold(self.root(), |node, &item| match node.value() {
                Value::Array(items) | Value::Object(items) => items.get(item as usize),
                _ => None,
            })
    }

    /// Frees up to about so many pieces, and tells whether all are gone. What copies share stays with them.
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
