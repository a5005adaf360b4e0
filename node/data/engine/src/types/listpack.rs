//! The listpack: a sequence of small strings and integers in one allocation.
//!
//! Listpacks are the compact encoding of hashes, sets and sorted sets, and the nodes of lists. The
//! format is Valkey's, so RDB files and `DUMP` payloads contain the in-memory bytes unchanged.
//!
//! ```text
//! | total bytes: u32 LE | elements: u16 LE (65535: unknown) | entry … | 0xFF |
//! entry: | encoding and data | backlen: their length, 7 bits per byte, read backwards |
//!
//! 0xxxxxxx           integer 0..=127            10xxxxxx …          string of up to 63 bytes
//! 110xxxxx x         integer of 13 bits         1110xxxx x …        string of up to 4095 bytes
//! F1 F2 F3 F4        integer of 16, 24, 32, 64  F0 u32 …            longer string
//! ```
//!
//! Positions are byte offsets. A change invalidates all positions at or after it. Untrusted bytes
//! must go through [`Listpack::from_bytes`], which validates every entry; all other functions
//! assume valid data.

mod elem_set;

use super::packed::PackedBytes;
pub(crate) use elem_set::ElemSet;
use holdfast_heap::{Mover, Relocate};
use holdfast_resp::number::IntText;
use holdfast_resp::{ReplyWriter, format_i64, parse_i64};
use std::cell::Cell;

/// Header size in bytes.
const HEADER: usize = 6;
/// Terminator after the last entry.
const END: u8 = 0xff;
/// Header count meaning that the number of elements must be found by scanning.
const UNKNOWN: u16 = u16::MAX;

/// Maximum size to which a listpack may grow. Beyond it, the value converts to its large encoding.
pub const MAX_BYTES: usize = 1 << 30;

/// Maximum number of bytes that an entry takes in addition to its element's text.
pub(super) const ENTRY_OVERHEAD_MAX: usize = 10;

/// A stored element. Strings that are canonical integers are stored as integers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Elem<'a> {
    /// A string that is not a canonical 64-bit integer.
    Str(&'a [u8]),
    Int(i64),
}

/// Scratch buffer for the decimal text of an integer.
pub type IntBuf = Option<IntText>;

/// Formats `v` into `buf` and returns the text.
#[inline]
pub fn format_int(v: i64, buf: &mut IntBuf) -> &[u8] {
    buf.insert(format_i64(v)).as_bytes()
}

impl<'a> Elem<'a> {
    /// Returns the element as a listpack stores it. Hash tables also store integers as strings.
    #[inline]
    pub fn canonical(self) -> Self {
        self.to_int().map_or(self, Elem::Int)
    }

    /// Returns the element's value, if it is an integer in either form.
    #[inline]
    pub fn to_int(self) -> Option<i64> {
        match self {
            Elem::Str(s) => parse_i64(s),
            Elem::Int(v) => Some(v),
        }
    }

    /// Returns the element as bytes, using `buf` to format an integer.
    #[inline]
    pub fn bytes<'b>(&'b self, buf: &'b mut IntBuf) -> &'b [u8] {
        match self {
            Elem::Str(s) => s,
            Elem::Int(v) => format_int(*v, buf),
        }
    }

    /// Returns the approximate memory of a copy of the element in a collection.
    #[inline]
    pub(crate) fn copy_bytes(self) -> usize {
        match self {
            Elem::Str(s) => s.len() + 16,
            Elem::Int(_) => 32,
        }
    }

    /// Appends the element to a reply, as a bulk string.
    #[inline(always)]
    pub(crate) fn write_bulk(self, reply: &mut ReplyWriter<'_>) {
        match self {
            Elem::Str(s) => reply.bulk(s),
            Elem::Int(v) => reply.bulk_int(v),
        }
    }

    pub fn to_vec(&self) -> Vec<u8> {
        self.bytes(&mut None).to_vec()
    }

    pub fn to_boxed(&self) -> Box<[u8]> {
        self.bytes(&mut None).into()
    }

    /// Returns the length of the element's string representation.
    pub fn byte_len(&self) -> usize {
        match self {
            Elem::Str(s) => s.len(),
            Elem::Int(v) => {
                let digits = v.unsigned_abs().checked_ilog10().map_or(1, |n| n + 1);
                digits as usize + usize::from(*v < 0)
            }
        }
    }

    /// Returns `true` if the element equals the string `s`.
    pub fn is(&self, s: &[u8]) -> bool {
        match self {
            Elem::Str(own) => *own == s,
            Elem::Int(v) => parse_i64(s) == Some(*v),
        }
    }
}

/// A validated listpack. See the module documentation for the format.
#[derive(Clone, PartialEq, Eq)]
pub struct Listpack {
    buf: PackedBytes,
}

impl std::fmt::Debug for Listpack {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl Default for Listpack {
    fn default() -> Self {
        Self::new()
    }
}

/// Returns the size of the backlen for an entry of `len` bytes.
#[inline]
pub(super) fn backlen_size(len: usize) -> usize {
    match len {
        0..=127 => 1,
        128..=16383 => 2,
        16384..=2097151 => 3,
        2097152..=268435455 => 4,
        _ => 5,
    }
}

/// Encodes the backlen for an entry of `len` bytes. Returns a buffer and the number of bytes used.
#[inline]
fn backlen(len: usize) -> ([u8; 5], u8) {
    if len <= 127 {
        return ([len as u8, 0, 0, 0, 0], 1);
    }
    let n = backlen_size(len);
    let mut back = [0; 5];
    for (i, byte) in back[..n].iter_mut().rev().enumerate() {
        let seven = ((len >> (7 * i)) & 127) as u8;
        *byte = if i == n - 1 { seven } else { seven | 128 };
    }
    (back, n as u8)
}

/// Returns whether `b` starts with the backlen for `len` in the form of older servers, such as Redis
/// 7.2. They add a leading zero to the largest length that fits into two, three or four bytes.
#[cold]
fn is_padded_backlen(b: &[u8], len: usize) -> bool {
    matches!(len, 16383 | 2097151 | 268435455)
        && b.starts_with(&[0, 255, 255, 255, 255][..=backlen_size(len)])
}

thread_local! {
    static PADDED_BACKLENS: Cell<usize> = const { Cell::new(0) };
}

/// Returns how many backlens in the form of older servers this thread has loaded. A value does not
/// retain that form, and a compressed payload does not reveal it.
pub(crate) fn padded_backlens() -> usize {
    PADDED_BACKLENS.get()
}

pub(super) fn push_backlen(out: &mut Vec<u8>, len: usize) {
    let (back, n) = backlen(len);
    out.extend_from_slice(&back[..usize::from(n)]);
}

/// An encoded entry, held in parts so that it can be copied directly to its destination.
struct Entry<'a> {
    head: [u8; 9],
    head_len: u8,
    back_len: u8,
    back: [u8; 5],
    body: &'a [u8],
}

impl<'a> Entry<'a> {
    #[inline]
    fn of(s: &'a [u8]) -> Self {
        Entry::new(Elem::Str(s))
    }

    #[inline(always)]
    fn new(elem: Elem<'a>) -> Self {
        let (head, head_len, body) = match elem.canonical() {
            Elem::Int(v) => {
                let (head, len) = int_head(v);
                (head, len, &[][..])
            }
            Elem::Str(s) => {
                let mut head = [0; 9];
                let (n, len) = (s.len(), str_head_len(s.len()));
                match len {
                    1 => head[0] = 0x80 | n as u8,
                    2 => head[..2].copy_from_slice(&[0xe0 | (n >> 8) as u8, n as u8]),
                    _ => {
                        head[0] = 0xf0;
                        head[1..5].copy_from_slice(&(n as u32).to_le_bytes());
                    }
                }
                (head, len, s)
            }
        };
        let (back, back_len) = backlen(usize::from(head_len) + body.len());
        Entry {
            head,
            head_len,
            back_len,
            back,
            body,
        }
    }

    #[inline]
    fn head(&self) -> &[u8] {
        &self.head[..usize::from(self.head_len)]
    }

    #[inline]
    fn parts(&self) -> [&[u8]; 3] {
        [
            self.head(),
            self.body,
            &self.back[..usize::from(self.back_len)],
        ]
    }
}

/// An element to search for.
pub(super) struct Needle<'a> {
    entry: Entry<'a>,
    /// The last bytes of the entry, in the high bytes of a little-endian word.
    tail: u64,
    /// Selects the bytes of `tail` that belong to the entry.
    mask: u64,
}

impl<'a> Needle<'a> {
    #[inline]
    pub fn of(s: &'a [u8]) -> Self {
        let entry = Entry::of(s);
        let (mut tail, mut len) = (0, 0);
        for part in entry.parts() {
            len += part.len();
            tail = match part.last_chunk() {
                Some(last) => u64::from_le_bytes(*last),
                None => (part.iter()).fold(tail, |tail, b| tail >> 8 | u64::from(*b) << 56),
            };
        }
        let mask = u64::MAX << (8 * 8usize.saturating_sub(len));
        Needle { entry, tail, mask }
    }

    /// Returns bytes that occur in every listpack that has the element.
    pub fn bytes(&self) -> &[u8] {
        match self.entry.body {
            [] => self.entry.head(),
            body => body,
        }
    }

    /// Returns `true` if the entry at `buf[at..next]` is the element.
    #[inline(always)]
    fn is_at(&self, buf: &[u8], at: usize, next: usize) -> bool {
        // One comparison of the last word, which includes the length, rejects most entries. The
        // word exists even for the first entry, because of the header.
        let last = buf[..next].last_chunk().map(|b| u64::from_le_bytes(*b));
        last.is_some_and(|last| last & self.mask == self.tail)
            && (buf[at..].strip_prefix(self.entry.head()))
                .is_some_and(|rest| rest.starts_with(self.entry.body))
    }
}

/// Appends an entry without its backlen. The encoding is canonical and prefix-free.
pub(super) fn encode_value(out: &mut Vec<u8>, s: &[u8]) {
    let entry = Entry::of(s);
    out.extend_from_slice(entry.head());
    out.extend_from_slice(entry.body);
}

/// Returns the header size for a string of `len` bytes.
#[inline]
fn str_head_len(len: usize) -> u8 {
    match len {
        0..=63 => 1,
        64..=4095 => 2,
        _ => 5,
    }
}

/// Returns `true` if an element that occupies `n` bytes, excluding its backlen, uses the encoding
/// that [`Entry::of`] would choose.
#[inline]
fn is_canonical(elem: Elem<'_>, n: usize) -> bool {
    match elem {
        // Each integer encoding has a distinct length, so comparing lengths is enough.
        Elem::Int(v) => usize::from(int_head(v).1) == n,
        Elem::Str(s) => usize::from(str_head_len(s.len())) + s.len() == n && parse_i64(s).is_none(),
    }
}

/// Encodes an integer. Returns a buffer and the number of bytes used.
#[inline]
fn int_head(v: i64) -> ([u8; 9], u8) {
    let mut head = [0; 9];
    let kind = if (0..=127).contains(&v) {
        head[0] = v as u8;
        return (head, 1);
    } else if (-4096..=4095).contains(&v) {
        let u = (v & 0x1fff) as u16;
        head[..2].copy_from_slice(&[0xc0 | (u >> 8) as u8, u as u8]);
        return (head, 2);
    } else if i16::try_from(v).is_ok() {
        (0xf1, 3)
    } else if (-8388608..=8388607).contains(&v) {
        (0xf2, 4)
    } else if i32::try_from(v).is_ok() {
        (0xf3, 5)
    } else {
        (0xf4, 9)
    };
    head[0] = kind.0;
    // Bytes beyond the integer's width are ignored.
    head[1..].copy_from_slice(&v.to_le_bytes());
    (head, kind.1)
}

pub(super) fn encode_int(out: &mut Vec<u8>, v: i64) {
    let (head, len) = int_head(v);
    out.extend_from_slice(&head[..usize::from(len)]);
}

/// Decodes the entry at the start of `b`, returning the element and its length without the backlen.
/// Returns `None` if the entry is truncated or invalid.
#[inline(always)]
pub(super) fn decode(b: &[u8]) -> Option<(Elem<'_>, usize)> {
    let string = |head: usize, n: usize| Some((Elem::Str(b.get(head..)?.get(..n)?), head + n));
    let int = |v: i32, n: usize| Some((Elem::Int(i64::from(v)), n));
    match *b.first()? {
        first @ 0x80..=0xbf => string(1, usize::from(first & 0x3f)),
        first @ 0..=0x7f => int(i32::from(first), 1),
        first @ 0xc0..=0xdf => int(
            i32::from(i16::from_be_bytes([first, *b.get(1)?]) << 3 >> 3),
            2,
        ),
        first @ 0xe0..=0xef => string(2, usize::from(first & 0x0f) << 8 | usize::from(*b.get(1)?)),
        0xf0 => string(5, u32::from_le_bytes(*b[1..].first_chunk()?) as usize),
        0xf1 => int(i32::from(i16::from_le_bytes(*b[1..].first_chunk()?)), 3),
        0xf2 => int(i32::from_le_bytes(*b.first_chunk()?) >> 8, 4),
        0xf3 => int(i32::from_le_bytes(*b[1..].first_chunk()?), 5),
        0xf4 => Some((Elem::Int(i64::from_le_bytes(*b[1..].first_chunk()?)), 9)),
        _ => None,
    }
}

/// Returns the position after the entry at `at`.
#[inline(always)]
fn entry_end(buf: &[u8], at: usize) -> usize {
    match buf[at] {
        b @ 0x80..=0xbf => at + 2 + usize::from(b) - 0x80,
        0..=0x7f => at + 2,
        0xc0..=0xdf => at + 3,
        _ => {
            let (_, n) = decode(&buf[at..]).expect("listpack position");
            at + n + backlen_size(n)
        }
    }
}

impl Listpack {
    pub fn new() -> Self {
        let mut buf = PackedBytes::default();
        buf.splice(0, 0, &[&[7, 0, 0, 0, 0, 0, END]]);
        Listpack { buf }
    }

    /// Rebuilds a listpack from the output of [`as_bytes`](Self::as_bytes), without validation.
    pub(super) fn from_own_bytes(buf: Vec<u8>) -> Self {
        Listpack { buf: buf.into() }
    }

    /// Validates untrusted bytes and builds a listpack from them.
    pub fn from_bytes(buf: Vec<u8>) -> Result<Self, &'static str> {
        if buf.len() < HEADER + 1 || buf.len() > u32::MAX as usize {
            return Err("listpack too short or too long");
        }
        if u32::from_le_bytes([buf[0], buf[1], buf[2], buf[3]]) as usize != buf.len() {
            return Err("listpack length mismatch");
        }
        if buf[buf.len() - 1] != END {
            return Err("listpack without a terminator");
        }
        let end = buf.len() - 1;
        let (mut at, mut count, mut canonical) = (HEADER, 0usize, true);
        while at < end {
            let (elem, n) = decode(&buf[at..end]).ok_or("listpack entry malformed")?;
            canonical &= is_canonical(elem, n);
            let (back, back_len) = backlen(n);
            at += n;
            // Comparing a single byte directly avoids a call to `memcmp`.
            let is_intact = match &back[..usize::from(back_len)] {
                [byte] => buf[at..end].first() == Some(byte),
                bytes => buf[at..end].starts_with(bytes),
            };
            if !is_intact {
                if !is_padded_backlen(&buf[at..end], n) {
                    return Err("listpack entry with wrong backlen");
                }
                PADDED_BACKLENS.set(padded_backlens() + 1);
                canonical = false;
                at += 1;
            }
            at += usize::from(back_len);
            count += 1;
        }
        let said = u16::from_le_bytes([buf[4], buf[5]]);
        if said != UNKNOWN && usize::from(said) != count {
            return Err("listpack element count mismatch");
        }
        if !canonical {
            // The writer used non-canonical encodings. Re-encode, because lookups compare encoded
            // bytes.
            let mut rest = &buf[HEADER..end];
            let elements = std::iter::from_fn(|| {
                let (elem, n) = decode(rest)?;
                let padding = usize::from(is_padded_backlen(&rest[n..], n));
                rest = &rest[n + padding + backlen_size(n)..];
                Some(elem)
            });
            return Ok(elements.collect());
        }
        let mut lp = Listpack { buf: buf.into() };
        lp.set_count(count);
        Ok(lp)
    }

    /// Returns the raw bytes, in Valkey's format.
    pub fn as_bytes(&self) -> &[u8] {
        &self.buf
    }

    pub fn byte_len(&self) -> usize {
        self.buf.len()
    }

    /// Returns the number of elements. O(1) if the header holds the count, which is limited to
    /// 65534.
    #[inline]
    pub fn len(&self) -> usize {
        match u16::from_le_bytes([self.buf[4], self.buf[5]]) {
            UNKNOWN => self.iter().count(),
            n => usize::from(n),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.buf.len() == HEADER + 1
    }

    /// Returns the position after the last element, where an append would insert.
    pub fn end(&self) -> usize {
        self.buf.len() - 1
    }

    /// Returns the position of the first element.
    pub fn first(&self) -> Option<usize> {
        (!self.is_empty()).then_some(HEADER)
    }

    /// Returns the position of the last element.
    pub fn last(&self) -> Option<usize> {
        self.prev(self.end())
    }

    /// Returns the position after the entry at `at`.
    #[inline(always)]
    fn after(&self, at: usize) -> usize {
        entry_end(&self.buf, at)
    }

    /// Returns the position after `n` entries starting at `at`, or the end if there are fewer.
    #[inline(always)]
    fn skip(&self, mut at: usize, mut n: usize) -> usize {
        while n > 0 && at < self.end() {
            (at, n) = (self.after(at), n - 1);
        }
        at
    }

    /// Returns the position of the element after the one at `at`.
    pub fn next(&self, at: usize) -> Option<usize> {
        let next = self.after(at);
        (next < self.end()).then_some(next)
    }

    /// Returns the position of the element before `at`, which may be [`Listpack::end`].
    #[inline]
    pub fn prev(&self, at: usize) -> Option<usize> {
        if at <= HEADER {
            return None;
        }
        let (mut len, mut shift, mut p) = (0usize, 0, at);
        loop {
            p -= 1;
            let b = self.buf[p];
            len |= usize::from(b & 127) << shift;
            if b & 128 == 0 {
                break;
            }
            shift += 7;
        }
        Some(p - len)
    }

    /// Returns the element at `at` and the position of the next element, if any.
    #[inline(always)]
    pub fn get_and_next(&self, at: usize) -> (Elem<'_>, Option<usize>) {
        let (elem, n) = decode(&self.buf[at..]).expect("listpack position");
        let next = at + n + backlen_size(n);
        (elem, (next < self.end()).then_some(next))
    }

    /// Returns the element at position `at`.
    #[inline]
    pub fn get(&self, at: usize) -> Elem<'_> {
        decode(&self.buf[at..]).expect("listpack position").0
    }

    /// Returns the position of the element at `index`.
    pub fn seek(&self, index: usize) -> Option<usize> {
        let len = self.len();
        if index >= len {
            return None;
        }
        if index <= len / 2 {
            Some(self.skip(HEADER, index))
        } else {
            (index..len).try_fold(self.end(), |at, _| self.prev(at))
        }
    }

    /// Returns the position of the first element equal to `s`, checking every `stride`-th element
    /// starting at `from`.
    pub fn find(&self, s: &[u8], from: Option<usize>, stride: usize) -> Option<usize> {
        let (mut at, needle) = (from?, Needle::of(s));
        while at < self.end() {
            let next = self.after(at);
            if needle.is_at(&self.buf, at, next) {
                return Some(at);
            }
            at = self.skip(next, stride - 1);
        }
        None
    }

    /// Like [`find`](Self::find), for all `wanted` elements in one pass. Calls `found` with the
    /// number of each one and the position after it. The checked elements must be distinct.
    pub(super) fn find_all(
        &self,
        wanted: &ElemSet<'_>,
        (from, stride): (Option<usize>, usize),
        mut found: impl FnMut(usize, usize),
    ) {
        let (mut elements, mut missing) = (self.iter_from(from), wanted.len());
        while missing > 0
            && let Some(element) = elements.next()
        {
            if let Some(number) = wanted.number_of(element) {
                found(number, elements.at);
                missing -= 1;
            }
            elements.at = self.skip(elements.at, stride - 1);
        }
    }

    /// Compares up to `limit` elements with `needle`, starting at the tail if `reverse`. For each
    /// match, calls `found` with the number of elements passed. Returns `false` as soon as it does.
    pub(super) fn each_match(
        &self,
        needle: &Needle<'_>,
        reverse: bool,
        limit: usize,
        found: &mut dyn FnMut(usize) -> bool,
    ) -> bool {
        let buf = self.as_bytes();
        let mut at = if reverse { self.end() } else { HEADER };
        for nth in 0..limit.min(self.len()) {
            let (start, end) = match reverse {
                true => (self.prev(at).expect("below the length"), at),
                false => (at, entry_end(buf, at)),
            };
            if needle.is_at(buf, start, end) && !found(nth) {
                return false;
            }
            at = if reverse { start } else { end };
        }
        true
    }

    /// Returns `true` if there is a duplicate among every `stride`-th element.
    pub fn has_duplicates(&self, stride: usize) -> bool {
        // A small payload can decompress to millions of equal elements.
        let mut seen = ElemSet::with_capacity(self.len().div_ceil(stride).min(1 << 16));
        !self
            .iter()
            .step_by(stride)
            .all(|element| seen.insert(element))
    }

    fn set_count(&mut self, n: usize) {
        let n = u16::try_from(n).unwrap_or(UNKNOWN);
        self.buf[4..6].copy_from_slice(&n.to_le_bytes());
    }

    /// Updates the header after `added` elements were added (removed, if negative). An unknown
    /// count stays unknown, because recounting on every change would make a series of changes
    /// quadratic.
    fn fix_header(&mut self, added: isize) {
        let total = u32::try_from(self.buf.len()).expect("a listpack is below 4 GiB");
        self.buf[..4].copy_from_slice(&total.to_le_bytes());
        match u16::from_le_bytes([self.buf[4], self.buf[5]]) {
            UNKNOWN => {}
            n => self.set_count(usize::from(n).wrapping_add_signed(added)),
        }
    }

    /// Inserts `s` at position `at`, which may be [`Listpack::end`].
    pub fn insert(&mut self, at: usize, s: &[u8]) {
        self.buf.splice(at, 0, &Entry::of(s).parts());
        self.fix_header(1);
    }

    /// Appends `a` and `b`.
    pub fn push_pair(&mut self, a: &[u8], b: &[u8]) {
        self.insert_pair(self.end(), a, b);
    }

    /// Inserts `a` and then `b` at position `at`, which may be [`Listpack::end`].
    pub fn insert_pair(&mut self, at: usize, a: &[u8], b: &[u8]) {
        let (a, b) = (Entry::of(a), Entry::of(b));
        let ([x, y, z], [u, v, w]) = (a.parts(), b.parts());
        self.buf.splice(at, 0, &[x, y, z, u, v, w]);
        self.fix_header(2);
    }

    pub fn push_back(&mut self, s: &[u8]) {
        self.insert(self.end(), s);
    }

    /// Appends `elements`, and grows the allocation only once.
    pub fn extend<'a>(&mut self, elements: impl IntoIterator<Item = Elem<'a>>) {
        let (mut bytes, mut count) = (Vec::with_capacity(1024), 0);
        for element in elements {
            for part in Entry::new(element).parts() {
                match part {
                    // Most heads and backlens are too short to be worth a call to `memcpy`.
                    [byte] => bytes.push(*byte),
                    _ => bytes.extend_from_slice(part),
                }
            }
            count += 1;
        }
        self.buf.splice(self.end(), 0, &[&bytes]);
        self.fix_header(count);
    }

    pub fn push_front(&mut self, s: &[u8]) {
        self.insert(HEADER, s);
    }

    /// Replaces the element at `at`. The position stays valid.
    pub fn replace(&mut self, at: usize, s: &[u8]) {
        self.replace_elem(at, Elem::Str(s));
    }

    /// Like [`replace`](Self::replace), but an integer need not be formatted.
    pub fn replace_elem(&mut self, at: usize, element: Elem<'_>) {
        let old = self.after(at) - at;
        self.buf.splice(at, old, &Entry::new(element).parts());
        self.fix_header(0);
    }

    /// Removes up to `n` elements starting at position `at`, which then refers to the next element.
    pub fn remove(&mut self, at: usize, n: usize) {
        let (mut end, mut removed) = (at, 0);
        while removed < n && end < self.end() {
            end = self.after(end);
            removed += 1;
        }
        self.buf.splice(at, end - at, &[]);
        self.fix_header(-(removed as isize));
    }

    /// Removes up to `n` elements starting at `index`.
    pub fn remove_at(&mut self, index: usize, n: usize) {
        if n == 0 {
            return;
        }
        if let Some(at) = self.seek(index) {
            self.remove(at, n);
        }
    }

    /// Splits off the elements from position `at` onwards into a new listpack.
    pub fn split_off(&mut self, at: usize) -> Listpack {
        let count = self.iter_from(Some(at)).count();
        let mut buf = PackedBytes::default();
        buf.splice(0, 0, &[&[0; HEADER], &self.buf[at..]]);
        let mut tail = Listpack { buf };
        tail.fix_header(count as isize);
        self.buf.splice(at, self.end() - at, &[]);
        self.fix_header(-(count as isize));
        tail
    }

    /// Appends all elements of `other`.
    pub fn append(&mut self, other: &Listpack) {
        let elements = &other.buf[HEADER..other.end()];
        self.buf.splice(self.end(), 0, &[elements]);
        self.fix_header(other.len() as isize);
    }

    /// Iterates over all elements in order.
    pub fn iter(&self) -> Iter<'_> {
        self.iter_from(self.first())
    }

    /// Iterates from position `at` to the end. Yields nothing if `at` is `None`.
    pub fn iter_from(&self, at: Option<usize>) -> Iter<'_> {
        Iter {
            lp: self,
            at: at.unwrap_or(self.end()),
        }
    }

    /// Returns the heap usage in bytes.
    pub fn memory(&self) -> usize {
        self.buf.memory()
    }

    /// Releases spare capacity.
    pub fn shrink_to_fit(&mut self) {
        self.buf.shrink_to_fit();
    }
}

impl<'a> FromIterator<Elem<'a>> for Listpack {
    fn from_iter<I: IntoIterator<Item = Elem<'a>>>(elements: I) -> Self {
        let mut lp = Listpack::new();
        lp.extend(elements);
        lp
    }
}

/// Iterator over a listpack's elements.
#[derive(Clone)]
pub struct Iter<'a> {
    lp: &'a Listpack,
    at: usize,
}

impl<'a> Iterator for Iter<'a> {
    type Item = Elem<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Elem<'a>> {
        if self.at >= self.lp.end() {
            return None;
        }
        let (e, n) = decode(&self.lp.buf[self.at..])?;
        self.at += n + backlen_size(n);
        Some(e)
    }
}

impl<'a> Iter<'a> {
    /// Returns the position of the element that `next` will return.
    pub fn pos(&self) -> usize {
        self.at
    }
}

impl Relocate for Listpack {
    fn relocate(&mut self, mover: &mut Mover) {
        self.buf.relocate(mover);
    }
}

#[cfg(test)]
mod tests;
