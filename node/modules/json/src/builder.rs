//! Makes documents of values that come one after the other.

use std::collections::HashMap;
use std::sync::Arc;

use crate::packed::{self, HEADER};
use crate::tree::{Document, Large, Node, PIECE, Part, Piece, Value, mark, short_mark};

/// Takes values in the order of the text. In an object each has its [`name`](Builder::name) first.
#[derive(Debug, Default)]
pub struct Builder {
    /// The packed items that are in no part yet, of all open containers.
    buf: Vec<u8>,
    open: Vec<Open>,
    /// The marks of all names in open objects.
    marks: Vec<u32>,
    root: Option<Piece>,
    depth: usize,
}

/// A container whose end has not come.
#[derive(Debug)]
struct Open {
    object: bool,
    /// Its header's place.
    start: usize,
    /// The newest item's place.
    item: usize,
    /// Its items in `buf`.
    count: usize,
    first_mark: usize,
    parts: Vec<Part>,
}

impl Open {
    /// Makes a part of the items before a place, and returns how many bytes it took from the buffer.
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

    /// How deep containers have been nested.
    pub fn depth(&self) -> usize {
        self.depth
    }

    /// Containers that are open now.
    pub fn level(&self) -> usize {
        self.open.len()
    }

    pub(crate) fn in_object(&self) -> bool {
        self.open.last().is_some_and(|open| open.object)
    }

    /// A builder with room for a text of so many bytes, or for its first piece.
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

    /// A name of which the caller knows whether it needs no escapes.
    #[inline]
    pub(crate) fn known_name(&mut self, name: &[u8], verbatim: bool) {
        if let Some(open) = self.open.last_mut() {
            open.item = self.buf.len();
        }
        packed::push_name(&mut self.buf, name, verbatim);
        self.marks.push(mark(name));
    }

    /// An item's place is that of its name, or else that of the value.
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

    /// A number that is no 64-bit integer, as its text.
    pub fn number(&mut self, text: &[u8]) {
        self.push(|out| packed::push_number(out, text));
    }

    /// UTF-8, without escapes.
    pub fn string(&mut self, text: &[u8]) {
        self.known_string(text, packed::is_verbatim(text));
    }

    /// A string of which the caller knows whether it needs no escapes.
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

    /// Takes a finished value whose name, if any, has come.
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

    /// Copies a value.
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

    /// Adds a whole document. It shares its memory.
    pub fn document(&mut self, document: &Document) {
        self.begin_value();
        self.finish(&document.root);
    }

    /// The document, after its only value.
    pub fn build(self) -> Document {
        assert!(self.open.is_empty(), "a container is open");
        let root = self.root.unwrap_or_else(|| Piece::Packed(self.buf.into()));
        Document { root }
    }
}

/// Whether a name may have come twice.
fn may_repeat(marks: &[u32]) -> bool {
    if marks.len() <= 32 {
        // Only a mark whose bit is set already is looked for.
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

/// An object where each name stands once, in its first place and with its last value; `None` if that is so already.
fn without_repeated(object: Node<'_>) -> Option<Piece> {
    let Value::Object(members) = object.value() else {
        unreachable!("only objects have names");
    };
    let last: HashMap<&[u8], Node<'_>> = members.iter().collect();
    if last.len() == members.len() {
        return None;
    }
    let mut last = last;
    let mut builder = Builder::new();
    builder.begin(true);
    for (name, _) in members {
        if let Some(value) = last.remove(name) {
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

    pub fn null() -> Document {
        Document::packed(&[packed::NULL])
    }

    pub fn bool(value: bool) -> Document {
        Document::packed(&[if value { packed::TRUE } else { packed::FALSE }])
    }

    pub fn int(value: i64) -> Document {
        Document::scalar(|bytes| packed::push_int(bytes, value))
    }

    /// A number with this text, which is a number's.
    pub fn number(text: &str) -> Document {
        match text.parse() {
            Ok(value) => Document::int(value),
            Err(_) => Document::scalar(|bytes| packed::push_number(bytes, text.as_bytes())),
        }
    }

    pub fn string(text: &[u8]) -> Document {
        Document::scalar(|bytes| packed::push_string(bytes, text, packed::is_verbatim(text)))
    }

    /// An array or object without items.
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
