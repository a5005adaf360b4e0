//! The packed encoding of values: a tag byte followed by a payload.
//!
//! | tag | value |
//! |---|---|
//! | 0, 1, 2 | null, false, true |
//! | 3 to 6 | an integer of 1, 2, 4 or 8 bytes |
//! | 7, 8 | number text, a string: a varint length, then the bytes |
//! | 9, 10 | an array, an object: the items' length in 2 bytes, then the items |
//! | 11 to 13 | a decimal: the count of decimals in 1 byte, then the digits in 2, 4 or 8 bytes |
//! | 16 to 79 | the integers 0 to 63 |
//! | 80 to 127 | number text of 0 to 47 bytes |
//! | 128 to 255 | a string of 0 to 127 bytes that needs no escaping |
//!
//! An object member starts with its name: a varint followed by the bytes. The varint is twice the
//! length, plus one if the name needs escaping. Numbers keep their original text, and strings are
//! unescaped UTF-8. As a result, no value is larger than its JSON text plus the following comma.

use crate::number::Number;

pub const NULL: u8 = 0;
pub const FALSE: u8 = 1;
pub const TRUE: u8 = 2;
const INT8: u8 = 3;
const INT16: u8 = 4;
const INT32: u8 = 5;
const INT64: u8 = 6;
const NUMBER: u8 = 7;
const STRING: u8 = 8;
pub const ARRAY: u8 = 9;
pub const OBJECT: u8 = 10;
const DECIMAL16: u8 = 11;
const DECIMAL32: u8 = 12;
const DECIMAL64: u8 = 13;
const SMALL: u8 = 16;
const SHORT_NUMBER: u8 = 80;
const SHORT_STRING: u8 = 128;

/// Size of a container's header: the tag and the length.
pub const HEADER: usize = 3;

#[inline]
pub fn push_varint(out: &mut Vec<u8>, mut value: usize) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Decodes the varint at offset `at`. Returns its value and the offset after it.
#[inline]
pub fn varint(bytes: &[u8], mut at: usize) -> (usize, usize) {
    let first = bytes[at];
    if first < 0x80 {
        return (usize::from(first), at + 1);
    }
    let (mut value, mut shift) = (0, 0);
    loop {
        let byte = bytes[at];
        at += 1;
        value |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return (value, at);
        }
        shift += 7;
    }
}

pub fn push_int(out: &mut Vec<u8>, value: i64) {
    if (0..64).contains(&value) {
        out.push(SMALL + value as u8);
    } else if let Ok(value) = i8::try_from(value) {
        out.extend([INT8, value as u8]);
    } else if let Ok(value) = i16::try_from(value) {
        out.push(INT16);
        out.extend(value.to_le_bytes());
    } else if let Ok(value) = i32::try_from(value) {
        out.push(INT32);
        out.extend(value.to_le_bytes());
    } else {
        out.push(INT64);
        out.extend(value.to_le_bytes());
    }
}

#[inline]
fn push_bytes(out: &mut Vec<u8>, tag: u8, bytes: &[u8]) {
    out.push(tag);
    if tag < SHORT_NUMBER {
        push_varint(out, bytes.len());
    }
    out.extend_from_slice(bytes);
}

/// Appends a number that is not a 64-bit integer, given as text.
pub fn push_number(out: &mut Vec<u8>, text: &[u8]) {
    match (Number::compact(text), u8::try_from(text.len())) {
        (Number::Decimal { digits, decimals }, _) => push_decimal(out, digits, decimals),
        (_, Ok(len)) if len < SHORT_STRING - SHORT_NUMBER => {
            push_bytes(out, SHORT_NUMBER + len, text);
        }
        _ => push_bytes(out, NUMBER, text),
    }
}

/// See [`Number::Decimal`].
#[inline]
pub fn push_decimal(out: &mut Vec<u8>, digits: i64, decimals: u8) {
    if let Ok(digits) = i16::try_from(digits) {
        out.extend([DECIMAL16, decimals]);
        out.extend(digits.to_le_bytes());
    } else if let Ok(digits) = i32::try_from(digits) {
        out.extend([DECIMAL32, decimals]);
        out.extend(digits.to_le_bytes());
    } else {
        out.extend([DECIMAL64, decimals]);
        out.extend(digits.to_le_bytes());
    }
}

pub fn is_escaped(byte: u8) -> bool {
    (byte < 0x20) | (byte == b'"') | (byte == b'\\')
}

/// Returns whether `text` can appear in a JSON string without escaping.
pub fn is_verbatim(text: &[u8]) -> bool {
    !text.iter().fold(false, |any, &byte| any | is_escaped(byte))
}

/// Appends a string. `verbatim` must be the result of [`is_verbatim`].
#[inline]
pub fn push_string(out: &mut Vec<u8>, text: &[u8], verbatim: bool) {
    match u8::try_from(text.len()) {
        Ok(len @ ..SHORT_STRING) if verbatim => push_bytes(out, SHORT_STRING + len, text),
        _ => push_bytes(out, STRING, text),
    }
}

/// Appends a member name. `verbatim` must be the result of [`is_verbatim`].
#[inline]
pub fn push_name(out: &mut Vec<u8>, name: &[u8], verbatim: bool) {
    push_varint(out, name.len() * 2 + usize::from(!verbatim));
    out.extend_from_slice(name);
}

/// Decodes the member name at offset `at`. Returns the name and the offset of the member's value.
#[inline]
pub fn name(bytes: &[u8], at: usize) -> (&[u8], usize) {
    let (len, at) = varint(bytes, at);
    (&bytes[at..at + len / 2], at + len / 2)
}

/// Returns whether the name at offset `at` needs no escaping.
#[inline]
pub fn is_verbatim_name(bytes: &[u8], at: usize) -> bool {
    bytes[at] & 1 == 0
}

/// Returns the value at offset `at` if it is a short string that needs no escaping.
#[inline]
pub fn verbatim_string(bytes: &[u8], at: usize) -> Option<&[u8]> {
    let len = usize::from(bytes[at].checked_sub(SHORT_STRING)?);
    Some(&bytes[at + 1..at + 1 + len])
}

/// Returns the byte length of the items of the container at offset `at`.
pub fn body_len(bytes: &[u8], at: usize) -> usize {
    usize::from(u16::from_le_bytes([bytes[at + 1], bytes[at + 2]]))
}

pub fn set_body_len(bytes: &mut [u8], at: usize, len: usize) {
    let len = u16::try_from(len).expect("containers of this form are small");
    bytes[at + 1..at + HEADER].copy_from_slice(&len.to_le_bytes());
}

/// A decoded scalar, or a container with its items still packed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Plain<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Number(Number<'a>),
    String(&'a [u8]),
    Items { object: bool, body: &'a [u8] },
}

/// Decodes the value at offset `at`. Returns it and the offset after it.
#[inline]
pub fn read(bytes: &[u8], at: usize) -> (Plain<'_>, usize) {
    fn fixed<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
        bytes[at + 1..at + 1 + N]
            .try_into()
            .expect("the range has this length")
    }
    let tag = bytes[at];
    match tag {
        SHORT_STRING.. => {
            let end = at + 1 + usize::from(tag - SHORT_STRING);
            (Plain::String(&bytes[at + 1..end]), end)
        }
        SHORT_NUMBER.. => {
            let end = at + 1 + usize::from(tag - SHORT_NUMBER);
            (Plain::Number(Number::Text(&bytes[at + 1..end])), end)
        }
        SMALL.. => (Plain::Int(i64::from(tag - SMALL)), at + 1),
        NULL => (Plain::Null, at + 1),
        FALSE | TRUE => (Plain::Bool(tag == TRUE), at + 1),
        INT8 => (Plain::Int(i64::from(bytes[at + 1] as i8)), at + 2),
        INT16 => (
            Plain::Int(i64::from(i16::from_le_bytes(fixed(bytes, at)))),
            at + 3,
        ),
        INT32 => (
            Plain::Int(i64::from(i32::from_le_bytes(fixed(bytes, at)))),
            at + 5,
        ),
        INT64 => (Plain::Int(i64::from_le_bytes(fixed(bytes, at))), at + 9),
        DECIMAL16..=DECIMAL64 => {
            let (digits, end) = match tag {
                DECIMAL16 => (i64::from(i16::from_le_bytes(fixed(bytes, at + 1))), at + 4),
                DECIMAL32 => (i64::from(i32::from_le_bytes(fixed(bytes, at + 1))), at + 6),
                _ => (i64::from_le_bytes(fixed(bytes, at + 1)), at + 10),
            };
            let decimals = bytes[at + 1];
            (Plain::Number(Number::Decimal { digits, decimals }), end)
        }
        NUMBER | STRING => {
            let (len, start) = varint(bytes, at + 1);
            let text = &bytes[start..start + len];
            let value = if tag == NUMBER {
                Plain::Number(Number::Text(text))
            } else {
                Plain::String(text)
            };
            (value, start + len)
        }
        ARRAY | OBJECT => {
            let end = at + HEADER + body_len(bytes, at);
            let body = &bytes[at + HEADER..end];
            let object = tag == OBJECT;
            (Plain::Items { object, body }, end)
        }
        _ => unreachable!("a packed document has the tag {tag}"),
    }
}

/// The encoded size of a value by tag, or 0 if the tag alone does not determine it.
const SIZES: [u8; 256] = {
    let mut sizes = [0; 256];
    let mut tag = 0;
    while tag < 256 {
        sizes[tag] = match tag as u8 {
            NULL | FALSE | TRUE | SMALL..SHORT_NUMBER => 1,
            INT8 => 2,
            INT16 => 3,
            INT32 => 5,
            INT64 => 9,
            DECIMAL16 => 4,
            DECIMAL32 => 6,
            DECIMAL64 => 10,
            short @ SHORT_NUMBER..SHORT_STRING => 1 + short - SHORT_NUMBER,
            short @ SHORT_STRING.. => 1 + (short - SHORT_STRING),
            _ => 0,
        };
        tag += 1;
    }
    sizes
};

/// Returns the end offset of the value at offset `at`.
#[inline]
pub fn end(bytes: &[u8], at: usize) -> usize {
    match SIZES[usize::from(bytes[at])] {
        0 if matches!(bytes[at], ARRAY | OBJECT) => at + HEADER + body_len(bytes, at),
        0 => {
            let (len, start) = varint(bytes, at + 1);
            start + len
        }
        size => at + usize::from(size),
    }
}

/// Returns the end offset of the item (array element or object member) at offset `at`.
#[inline]
pub fn item_end(bytes: &[u8], at: usize, object: bool) -> usize {
    end(bytes, if object { name(bytes, at).1 } else { at })
}

/// Returns the offset of item `n`, or the end of `bytes` if there are not that many items.
pub fn nth_item(bytes: &[u8], object: bool, n: usize) -> usize {
    let (mut at, mut left) = (0, n);
    while left > 0 && at < bytes.len() {
        if object {
            (at, left) = (item_end(bytes, at, object), left - 1);
            continue;
        }
        // Array elements often share a tag. With a constant stride, the CPU can run ahead instead
        // of waiting for each size lookup.
        let (tag, size) = (bytes[at], end(bytes, at) - at);
        let is_fixed = SIZES[usize::from(tag)] != 0;
        (at, left) = (at + size, left - 1);
        while is_fixed && left > 0 && bytes.get(at) == Some(&tag) {
            (at, left) = (at + size, left - 1);
        }
    }
    at
}

/// Finds a member by name among packed items. Returns its index and its packed value.
#[inline]
pub fn member<'a>(bytes: &'a [u8], wanted: &[u8]) -> Option<(usize, &'a [u8])> {
    let (mut at, mut number) = (0, 0);
    while at < bytes.len() {
        let (name, value) = name(bytes, at);
        at = end(bytes, value);
        if name.first() == wanted.first() && name == wanted {
            return Some((number, &bytes[value..at]));
        }
        number += 1;
    }
    None
}

pub fn count_items(bytes: &[u8], object: bool) -> usize {
    let (mut at, mut count) = (0, 0);
    while at < bytes.len() {
        at = item_end(bytes, at, object);
        count += 1;
    }
    count
}
