//! Builds documents from a stream of values.

use std::collections::HashMap;
use std::sync::Arc;

use crate::packed::{self, HEADER};
use crate::tree::{Document, Large, Node, PIECE, Part, Piece, Value, mark, short_mark};

/// Accepts values in document order. Inside an object, each value must be preceded by its
/// [`name`](Builder::name).
#[derive(Debug, Default)]
pub struct Builder {
    /// The packed items of all open containers that have not been moved into a [`Part`] yet.
    buf: Vec<u8>,
    open: Vec<Open>,
    /// The hashes of all member names in the open objects.
    marks: Vec<u32>,
    root: Option<Piece>,
    depth: usize,
}

/// A container that has not been closed yet.
#[derive(Debug)]
struct Open {
    object: bool,
    /// The offset of the container's header in `buf`.
    start: usize,
    /// The offset of the newest item in `buf`.
    item: usize,
    /// The number of the container's items that are in `buf`.
    count: usize,
    first_mark: usize,
    parts: Vec<Part>,
}

impl Open {
    /// Moves the `count` items before offset `end` into a new part. Returns the number of bytes
    /// removed from the buffer.
    #[cold]
    fn flush(&mut self, buf: &mut Vec<u8>, end: usize, count: usize) -> usize {
        let start = self.start + HEADER;
        if end > start {
            let part = Part::items(&buf[start..end], count, self.object);
            self.parts.push(part);
            buf.drain(start..end);
        }
        self.count -= count;
        end - start
    }
}

impl Builder {
    pub fn new() -> Builder {
        Builder::default()
    }

    /// Returns the maximum nesting depth so far.
    pub fn depth(&self) -> usize {
        self.depth
    }

    /// Returns the number of currently open containers.
    pub fn level(&self) -> usize {
        self.open.len()
    }

    pub(crate) fn in_object(&self) -> bool {
        self.open.last().is_some_and(|open| open.object)
    }

    /// Creates a builder with capacity for a text of `len` bytes, or for the first chunk of a large
    /// one.
    pub(crate) fn for_text(len: usize) -> Builder {
        Builder {
            buf: Vec::with_capacity(len.min(2 * PIECE) + 8),
            marks: Vec::with_capacity(len.min(PIECE) / 16),
            ..Builder::default()
        }
    }

    pub fn name(&mut self, name: &[u8]) {
        self.known_name(name, packed::is_verbatim(name));
    }

    /// Adds a member name. `verbatim` indicates that it needs no escaping.
    #[inline]
    pub(crate) fn known_name(&mut self, name: &[u8], verbatim: bool) {
        if let Some(open) = self.open.last_mut() {
            open.item = self.buf.len();
        }
        packed::push_name(&mut self.buf, name, verbatim);
        self.marks.push(mark(name));
    }

    /// Records the offset of a new array element. For an object member, the name has already set
    /// it.
    #[inline(always)]
    fn begin_value(&mut self) {
        if let Some(open) = self.open.last_mut()
            && !open.object
        {
            open.item = self.buf.len();
        }
    }

    #[inline(always)]
    fn end_value(&mut self) {
        let Some(open) = self.open.last_mut() else {
            return;
        };
        open.count += 1;
        if open.count > 1 && self.buf.len() - open.start - HEADER > PIECE {
            let (item, count) = (open.item, open.count - 1);
            open.item -= open.flush(&mut self.buf, item, count);
        }
    }

    #[inline(always)]
    fn push(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.begin_value();
        write(&mut self.buf);
        self.end_value();
    }

    pub fn null(&mut self) {
        self.push(|out| out.push(packed::NULL));
    }

    pub fn bool(&mut self, value: bool) {
        self.push(|out| out.push(if value { packed::TRUE } else { packed::FALSE }));
    }

    pub fn int(&mut self, value: i64) {
        self.push(|out| packed::push_int(out, value));
    }

    /// Adds a number that is not a 64-bit integer, given as text.
    pub fn number(&mut self, text: &[u8]) {
        self.push(|out| packed::push_number(out, text));
    }

    /// Adds a string, given as unescaped UTF-8.
    pub fn string(&mut self, text: &[u8]) {
        self.known_string(text, packed::is_verbatim(text));
    }

    /// Adds a string. `verbatim` indicates that it needs no escaping.
    #[inline]
    pub(crate) fn known_string(&mut self, text: &[u8], verbatim: bool) {
        self.push(|out| packed::push_string(out, text, verbatim));
    }

    /// See [`Number::Decimal`](crate::Number::Decimal).
    #[inline]
    pub(crate) fn decimal(&mut self, digits: i64, decimals: u8) {
        self.push(|out| packed::push_decimal(out, digits, decimals));
    }

    pub fn begin(&mut self, object: bool) {
        self.begin_value();
        self.open.push(Open {
            object,
            start: self.buf.len(),
            item: 0,
            count: 0,
            first_mark: self.marks.len(),
            parts: Vec::new(),
        });
        let tag = if object {
            packed::OBJECT
        } else {
            packed::ARRAY
        };
        self.buf.extend([tag, 0, 0]);
        self.depth = self.depth.max(self.open.len());
    }

    pub fn end(&mut self) {
        let mut open = self.open.pop().expect("a container is open");
        let names = &self.marks[open.first_mark..];
        let repeated = open.object && may_repeat(names);
        let body = self.buf.len() - open.start - HEADER;
        if open.parts.is_empty() && body <= PIECE {
            packed::set_body_len(&mut self.buf, open.start, body);
            self.marks.truncate(open.first_mark);
            if repeated {
                let with = self.buf.split_off(open.start);
                if let Some(piece) = without_repeated(Node::Packed(&with)) {
                    return self.finish(&piece);
                }
                self.buf.extend_from_slice(&with);
            }
            return self.end_value();
        }
        let end = self.buf.len();
        let count = open.count;
        open.flush(&mut self.buf, end, count);
        open.parts.shrink_to_fit();
        let marks = names.iter().map(|mark| short_mark(*mark)).collect();
        self.marks.truncate(open.first_mark);
        self.buf.truncate(open.start);
        let large = Arc::new(Large::new(open.object, open.parts, marks));
        let unique = repeated.then(|| without_repeated(Node::Large(&large)));
        self.finish(&unique.flatten().unwrap_or(Piece::Large(large)));
    }

    /// Adds a complete value. Its name, if any, must already have been added.
    fn finish(&mut self, piece: &Piece) {
        let large = match piece {
            Piece::Packed(bytes) => {
                self.buf.extend_from_slice(bytes);
                return self.end_value();
            }
            Piece::Large(large) => Arc::clone(large),
        };
        let Some(open) = self.open.last_mut() else {
            self.root = Some(Piece::Large(large));
            return;
        };
        let (item, count) = (open.item, open.count);
        open.item -= open.flush(&mut self.buf, item, count);
        let name = open
            .object
            .then(|| Arc::from(packed::name(&self.buf, open.item).0));
        self.buf.truncate(open.item);
        open.parts.push(Part::Child { name, large });
    }

    /// Adds a copy of a value.
    pub fn copy(&mut self, node: Node<'_>) {
        self.begin_value();
        match node {
            Node::Packed(bytes) => {
                self.buf.extend_from_slice(bytes);
                self.end_value();
            }
            Node::Large(large) => self.finish(&Piece::Large(Arc::new(large.clone()))),
        }
    }

    /// Adds an entire document as a value.
    pub fn document(&mut self, document: &Document) {
        self.begin_value();
        self.finish(&document.for_insertion().root);
    }

    /// Returns the finished document. Exactly one top-level value must have been added.
    pub fn build(self) -> Document {
        assert!(self.open.is_empty(), "a container is open");
        let root = self.root.unwrap_or_else(|| Piece::Packed(self.buf.into()));
        Document { root }
    }
}

/// Returns whether the name hashes contain a duplicate, which means that a name may be repeated.
fn may_repeat(marks: &[u32]) -> bool {
    if marks.len() <= 32 {
        // Use a small bit filter, and search for a hash only if its bit is already set.
        let mut seen = [0_u64; 4];
        return marks.iter().enumerate().any(|(at, mark)| {
            let (word, bit) = (&mut seen[(mark >> 6 & 3) as usize], 1 << (mark & 63));
            let was = std::mem::replace(word, *word | bit);
            was & bit != 0 && marks[..at].contains(mark)
        });
    }
    let mut sorted = marks.to_vec();
    sorted.sort_unstable();
    sorted.windows(2).any(|pair| pair[0] == pair[1])
}

/// Removes duplicate names from an object, keeping each name's first position and last value.
/// Returns `None` if there are no duplicates.
fn without_repeated(object: Node<'_>) -> Option<Piece> {
    let Value::Object(members) = object.value() else {
        unreachable!("only objects have names");
    };
    // Some hashes collide in any large object, and a map of all names takes many times its size.
    let mut marks: Vec<u32> = members.iter().map(|(name, _)| mark(name)).collect();
    marks.sort_unstable();
    marks = marks
        .chunk_by(|a, b| a == b)
        .filter_map(|run| run.get(1).copied())
        .collect();
    let collides = |name: &[u8]| marks.binary_search(&mark(name)).is_ok();
    let (mut last, mut has_repeated) = (HashMap::<&[u8], Node<'_>>::new(), false);
    for (name, value) in members.iter().filter(|it| collides(it.0)) {
        has_repeated |= last.insert(name, value).is_some();
    }
    if !has_repeated {
        return None;
    }
    let mut builder = Builder::new();
    builder.begin(true);
    for (name, value) in members {
        if let Some(value) = last.remove(name).or((!collides(name)).then_some(value)) {
            builder.name(name);
            builder.copy(value);
        }
    }
    builder.end();
    Some(builder.build().root)
}

impl Document {
    fn scalar(push: impl FnOnce(&mut Vec<u8>)) -> Document {
        let mut bytes = Vec::with_capacity(32);
        push(&mut bytes);
        Document::packed(&bytes)
    }

    pub fn bool(value: bool) -> Document {
        Document::packed(&[if value { packed::TRUE } else { packed::FALSE }])
    }

    pub fn int(value: i64) -> Document {
        Document::scalar(|bytes| packed::push_int(bytes, value))
    }

    /// Creates a number from `text`, which must be a valid JSON number.
    pub fn number(text: &str) -> Document {
        match text.parse() {
            Ok(value) => Document::int(value),
            Err(_) => Document::scalar(|bytes| packed::push_number(bytes, text.as_bytes())),
        }
    }

    pub fn string(text: &[u8]) -> Document {
        Document::scalar(|bytes| packed::push_string(bytes, text, packed::is_verbatim(text)))
    }

    /// Creates an empty array or object.
    pub fn empty(object: bool) -> Document {
        Document::packed(&[
            if object {
                packed::OBJECT
            } else {
                packed::ARRAY
            },
            0,
            0,
        ])
    }
}
