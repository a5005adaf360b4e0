//! Serializes documents as JSON text.

use crate::packed::{self, Plain, is_escaped, is_verbatim};
use crate::tree::{Document, Large, List, Node, PIECE, Part, Piece, Value};

/// Pretty-printing options. If all are empty, the output is compact.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Format<'a> {
    pub indent: &'a [u8],
    pub newline: &'a [u8],
    pub space: &'a [u8],
}

impl Format<'_> {
    pub fn is_plain(&self) -> bool {
        self.indent.is_empty() && self.newline.is_empty() && self.space.is_empty()
    }
}

/// Returns the character that follows the backslash in a byte's escape, or `u` if the byte has no
/// short escape.
fn escape(byte: u8) -> u8 {
    match byte {
        0x08 => b'b',
        b'\t' => b't',
        b'\n' => b'n',
        0x0c => b'f',
        b'\r' => b'r',
        b'"' | b'\\' => byte,
        _ => b'u',
    }
}

fn string_len(text: &[u8]) -> usize {
    let mut len = text.len() + 2;
    if !is_verbatim(text) {
        for &byte in text.iter().filter(|byte| is_escaped(**byte)) {
            len += if escape(byte) == b'u' { 5 } else { 1 };
        }
    }
    len
}

pub(crate) fn name_len(name: &[u8]) -> usize {
    string_len(name) + 1
}

#[inline]
pub(crate) fn int_len(value: i64) -> usize {
    value.unsigned_abs().checked_ilog10().unwrap_or(0) as usize + 1 + usize::from(value < 0)
}

#[inline(always)]
fn plain_len(value: Plain<'_>) -> usize {
    match value {
        Plain::Null | Plain::Bool(true) => 4,
        Plain::Bool(false) => 5,
        Plain::Int(value) => int_len(value),
        Plain::Number(number) => number.text_len(),
        Plain::String(text) => string_len(text),
        Plain::Items { object, body } => 1 + items_len(body, object) + usize::from(body.is_empty()),
    }
}

/// Returns the JSON text length of a packed value.
pub(crate) fn value_len(bytes: &[u8]) -> usize {
    plain_len(packed::read(bytes, 0).0)
}

/// Returns the JSON text length of packed items, including the bracket or comma before each.
pub(crate) fn items_len(bytes: &[u8], object: bool) -> usize {
    let (mut at, mut len) = (0, 0);
    while at < bytes.len() {
        len += 1;
        if object {
            let (name, value) = packed::name(bytes, at);
            len += match packed::is_verbatim_name(bytes, at) {
                true => name.len() + 3,
                false => name_len(name),
            };
            at = value;
        }
        if let Some(text) = packed::verbatim_string(bytes, at) {
            len += text.len() + 2;
            at += 1 + text.len();
            continue;
        }
        let (value, end) = packed::read(bytes, at);
        len += plain_len(value);
        at = end;
    }
    len
}

pub(crate) fn write_int(out: &mut Vec<u8>, value: i64) {
    let mut digits = [0; 20];
    let mut at = digits.len();
    let mut rest = value.unsigned_abs();
    loop {
        at -= 1;
        digits[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    if value < 0 {
        out.push(b'-');
    }
    out.extend_from_slice(&digits[at..]);
}

/// Writes a string with quotes and escapes.
pub fn write_string(out: &mut Vec<u8>, text: &[u8]) {
    out.push(b'"');
    if !is_verbatim(text) {
        for &byte in text {
            if !is_escaped(byte) {
                out.push(byte);
                continue;
            }
            let letter = escape(byte);
            out.extend([b'\\', letter]);
            if letter == b'u' {
                out.extend_from_slice(format!("{byte:04X}").as_bytes());
            }
        }
    } else {
        out.extend_from_slice(text);
    }
    out.push(b'"');
}

#[inline(always)]
fn write_plain(out: &mut Vec<u8>, value: Plain<'_>) {
    match value {
        Plain::Null => out.extend_from_slice(b"null"),
        Plain::Bool(true) => out.extend_from_slice(b"true"),
        Plain::Bool(false) => out.extend_from_slice(b"false"),
        Plain::Int(value) => write_int(out, value),
        Plain::Number(number) => number.write(out),
        Plain::String(text) => write_string(out, text),
        Plain::Items { object, body } => {
            if body.is_empty() {
                out.push(open(object));
            }
            write_items(out, body, object, true);
            out.push(close(object));
        }
    }
}

fn open(object: bool) -> u8 {
    if object { b'{' } else { b'[' }
}

fn close(object: bool) -> u8 {
    if object { b'}' } else { b']' }
}

/// Writes packed items, each preceded by a comma, or by the opening bracket if it is the `first`.
fn write_items(out: &mut Vec<u8>, bytes: &[u8], object: bool, mut first: bool) {
    let mut at = 0;
    while at < bytes.len() {
        let before = if first { open(object) } else { b',' };
        first = false;
        if !object {
            out.push(before);
        } else {
            let (name, value) = packed::name(bytes, at);
            if packed::is_verbatim_name(bytes, at) {
                out.extend_from_slice(&[before, b'"']);
                out.extend_from_slice(name);
                out.extend_from_slice(b"\":");
            } else {
                out.push(before);
                write_string(out, name);
                out.push(b':');
            }
            at = value;
        }
        if let Some(text) = packed::verbatim_string(bytes, at) {
            out.push(b'"');
            out.extend_from_slice(text);
            out.push(b'"');
            at += 1 + text.len();
            continue;
        }
        let (value, end) = packed::read(bytes, at);
        write_plain(out, value);
        at = end;
    }
}

/// Writes a large container's text from offset `from` until `out` holds at least `enough` bytes.
/// Returns the offset reached, which equals the text length when done.
fn write_large(out: &mut Vec<u8>, large: &Large, from: usize, enough: usize) -> usize {
    let mut at = 0;
    for (number, part) in large.parts.iter().enumerate() {
        let end = at + part.text();
        if from >= end {
            at = end;
            continue;
        }
        if at >= from && number > 0 && out.len() >= enough {
            return at;
        }
        match part {
            Part::Items { bytes, .. } => write_items(out, bytes, large.object, number == 0),
            Part::Child { name, large: child } => {
                let inside = end - child.text;
                if from < inside {
                    out.push(if number == 0 {
                        open(large.object)
                    } else {
                        b','
                    });
                    if let Some(name) = name {
                        write_string(out, name);
                        out.push(b':');
                    }
                }
                let stopped = write_large(out, child, from.saturating_sub(inside), enough);
                if stopped < child.text {
                    return inside + stopped;
                }
            }
        }
        at = end;
    }
    if large.len == 0 {
        out.push(open(large.object));
    }
    out.push(close(large.object));
    large.text
}

impl Node<'_> {
    /// Returns the length of the compact JSON text.
    pub fn text_len(self) -> usize {
        match self {
            Node::Packed(bytes) => value_len(bytes),
            Node::Large(large) => large.text,
        }
    }
}

fn longest_part(large: &Large) -> usize {
    let lengths = large.parts.iter().map(|part| match part {
        Part::Items { .. } => part.text(),
        Part::Child { large, .. } => part.text() - large.text + longest_part(large),
    });
    lengths.max().unwrap_or(0)
}

fn has_string_above(large: &Large, max: usize) -> bool {
    large.text > max
        && large.parts.iter().any(|part| match part {
            Part::Items { bytes, .. } => items_have_string_above(bytes, large.object, max),
            Part::Child { name, large } => {
                name.as_ref().is_some_and(|it| it.len() > max) || has_string_above(large, max)
            }
        })
}

fn items_have_string_above(mut bytes: &[u8], object: bool, max: usize) -> bool {
    while bytes.len() > max {
        let (name, start) = if object {
            packed::name(bytes, 0)
        } else {
            (&[][..], 0)
        };
        let end = packed::read(bytes, start).1;
        if name.len().max(end - start) > max {
            return true;
        }
        bytes = &bytes[end..];
    }
    false
}

impl Document {
    /// Returns the length of the compact JSON text. For a large document, the length is cached.
    pub fn text_len(&self) -> usize {
        match &self.root {
            Piece::Packed(bytes) => plain_len(packed::read(bytes, 0).0),
            Piece::Large(large) => large.text,
        }
    }

    /// Returns an upper bound on [`text_len`](Self::text_len), too high by at most a few KiB,
    /// without decoding any value.
    pub(crate) fn text_len_about(&self) -> usize {
        match &self.root {
            // A packed byte expands to at most six bytes of text.
            Piece::Packed(bytes) if bytes.len() <= PIECE => 6 * bytes.len(),
            _ => self.text_len(),
        }
    }

    /// Returns about the length of the longest text that [`Document::write_part`] cannot split.
    pub fn longest_part(&self) -> usize {
        match &self.root {
            Piece::Packed(bytes) => bytes.len(),
            Piece::Large(large) => longest_part(large),
        }
    }

    /// Writes the next part of the compact text, until `out` holds `enough` bytes or up to a few
    /// KiB more. `from` is 0 or the offset returned by the previous call. Returns `None` after the
    /// last part.
    pub fn write_part(&self, out: &mut Vec<u8>, from: usize, enough: usize) -> Option<usize> {
        let stopped = match &self.root {
            Piece::Packed(_) => {
                self.root().write(out);
                return None;
            }
            Piece::Large(large) => write_large(out, large, from, enough),
        };
        (stopped < self.text_len()).then_some(stopped)
    }

    /// Returns whether any string or name takes more than `max` bytes. Decodes only the chunks that
    /// are longer than that.
    pub fn has_string_above(&self, max: usize) -> bool {
        match &self.root {
            Piece::Packed(bytes) => items_have_string_above(bytes, false, max),
            Piece::Large(large) => has_string_above(large, max),
        }
    }

    /// Returns up to `len` bytes of the compact text, starting at any offset within it.
    pub fn text_range(&self, from: usize, len: usize) -> Vec<u8> {
        let Piece::Large(large) = &self.root else {
            return self.to_text().into_iter().skip(from).take(len).collect();
        };
        let mut out = Vec::new();
        // The output starts with the part that contains `from`.
        let end = write_large(&mut out, large, from, len);
        out.drain(..out.len().saturating_sub(end.saturating_sub(from)));
        if out.len() < len && end < large.text {
            write_large(&mut out, large, end, len);
        }
        out.truncate(len);
        out
    }

    pub fn to_text(&self) -> Vec<u8> {
        self.root().to_text()
    }
}

impl Node<'_> {
    /// Writes the value as compact JSON text.
    pub fn write(self, out: &mut Vec<u8>) {
        match self {
            Node::Packed(bytes) => {
                out.reserve(bytes.len() + bytes.len().min(PIECE) / 2 + 16);
                write_plain(out, packed::read(bytes, 0).0);
            }
            Node::Large(large) => {
                // Reserve an extra byte, in case the caller appends a reply's closing bracket.
                out.reserve(large.text + 1);
                write_large(out, large, 0, usize::MAX);
            }
        }
    }

    pub fn to_text(self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write(&mut out);
        out
    }

    /// Writes the value as formatted text, indented to `level`. Stops early and returns `false` if
    /// `out` would exceed `max` bytes.
    pub fn write_formatted(
        self,
        out: &mut Vec<u8>,
        format: &Format<'_>,
        level: usize,
        max: usize,
    ) -> bool {
        match self.value() {
            Value::Array(items) if !format.is_plain() => {
                write_formatted(out, items, false, format, level, max)
            }
            Value::Object(items) if !format.is_plain() => {
                write_formatted(out, items, true, format, level, max)
            }
            _ if self.is_longer_than(max.saturating_sub(out.len())) => false,
            _ => {
                self.write(out);
                out.len() <= max
            }
        }
    }

    /// Returns whether the compact text exceeds `max` bytes, without decoding a value far below that.
    fn is_longer_than(self, max: usize) -> bool {
        !matches!(self, Node::Packed(bytes) if bytes.len() <= max / 6) && self.text_len() > max
    }
}

/// Starts a new line indented to `level`. Returns `false` without writing if `out` would exceed
/// `max` bytes.
#[must_use]
pub(crate) fn begin_line(out: &mut Vec<u8>, format: &Format<'_>, level: usize, max: usize) -> bool {
    let indent = format.indent.len().saturating_mul(level);
    let len = indent.saturating_add(format.newline.len());
    if out.len().saturating_add(len) > max {
        return false;
    }
    out.extend_from_slice(format.newline);
    for _ in 0..level {
        out.extend_from_slice(format.indent);
    }
    true
}

fn write_formatted(
    out: &mut Vec<u8>,
    items: List<'_>,
    object: bool,
    format: &Format<'_>,
    level: usize,
    max: usize,
) -> bool {
    out.push(open(object));
    for (number, (name, item)) in items.iter().enumerate() {
        if number > 0 {
            out.push(b',');
        }
        if !begin_line(out, format, level + 1, max) {
            return false;
        }
        if object {
            if name.len() > PIECE && out.len() + name_len(name) > max {
                return false;
            }
            write_string(out, name);
            out.push(b':');
            out.extend_from_slice(format.space);
        }
        if !item.write_formatted(out, format, level + 1, max) {
            return false;
        }
    }
    if !items.is_empty() && !begin_line(out, format, level, max) {
        return false;
    }
    out.push(close(object));
    out.len() <= max
}
