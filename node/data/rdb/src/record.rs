//! The payload of a record in a tiering segment.
//!
//! ```text
//! | layout u8 | RDB type u8 | value as in RDB version 80, uncompressed |
//! ```
//!
//! An RDB load chooses a collection's representation by the configured limits. The layout byte
//! restores the original one instead, and with it `OBJECT ENCODING` and the meaning of cursors.

use crate::decode::{Decoded, Decoder, Input, Stop, is_plain_node, quick_node};
use crate::draft::Draft;
use crate::encode::{self, push_length};
use crate::format::{RdbVersion, kind};
use holdfast_engine::types::list_node::Node;
use holdfast_engine::types::{HashValue, ListValue, SetValue, TypeLimits, ZsetValue};
use holdfast_engine::{StrValue, Value, ValueRef};
use std::ops::Range;

mod layout {
    /// A listpack, or a type with only one representation.
    pub const COMPACT: u8 = 0;
    /// A listpack that reports the encoding `hashtable`.
    pub const PACKED_TABLE: u8 = 1;
    pub const LARGE: u8 = 2;
}

/// A shorter string is copied in a few microseconds.
const COPIED_BYTES_MAX: usize = 64 << 10;
/// A shorter collection is decoded in a few microseconds.
const CHEAP_BYTES_MAX: usize = 2 << 10;

/// Appends the payload of a value.
pub fn encode(value: ValueRef<'_>, out: &mut Vec<u8>) {
    let kind = encode::kind_of(value, RdbVersion::V80);
    let layout = match value {
        ValueRef::List(ListValue::Quick(_))
        | ValueRef::Set(SetValue::Table(_))
        | ValueRef::Zset(ZsetValue::Ordered(_))
        | ValueRef::Hash(HashValue::Table(_)) => layout::LARGE,
        _ if matches!(kind, kind::SET | kind::HASH) => layout::PACKED_TABLE,
        _ => layout::COMPACT,
    };
    out.extend_from_slice(&[layout, kind]);
    Draft::append_to(out, |draft| encode::value(draft, value, RdbVersion::V80));
}

/// Appends the part of a payload that precedes the `len` bytes of a string.
pub fn string_head(len: usize, out: &mut Vec<u8>) {
    out.extend_from_slice(&[layout::COMPACT, kind::STRING]);
    push_length(out, len as u64);
}

/// Returns the type and the value as a file of version 80 has them.
pub fn standard(payload: &[u8]) -> Option<(u8, &[u8])> {
    match payload {
        [0..=layout::LARGE, kind, value @ ..] => Some((*kind, value)),
        _ => None,
    }
}

pub(crate) const NO_HEADER: &str = "a record has an invalid header";

/// Returns whether decoding takes only a few microseconds.
pub fn is_cheap(payload: &[u8]) -> bool {
    match standard(payload) {
        Some((kind::STRING, _)) => payload.len() <= COPIED_BYTES_MAX,
        _ => payload.len() <= CHEAP_BYTES_MAX,
    }
}

fn input(bytes: &[u8]) -> Input<'_> {
    Input {
        bytes,
        at: 0,
        string_max: bytes.len(),
    }
}

/// Decodes a payload. Of the `limits`, only the compression of lists applies.
///
/// # Errors
/// Describes why the payload is malformed.
pub fn decode(payload: &[u8], limits: &TypeLimits) -> Result<Value, String> {
    let (kind, bytes) = standard(payload).ok_or(NO_HEADER)?;
    let mut input = input(bytes);
    let value = match kind {
        kind::LIST_QUICKLIST_2 => list(payload[0], &mut input, limits),
        _ => other(payload[0], kind, &mut input),
    };
    match value {
        Ok(Decoded::Value(value)) if input.at == bytes.len() => Ok(value),
        Ok(Decoded::Value(_)) => Err("a record has trailing bytes".into()),
        Ok(Decoded::Empty) => Err("a record has a collection without elements".into()),
        Err(Stop::More(_)) => Err("a record is truncated".into()),
        Err(Stop::Bad(reason)) => Err(reason),
    }
}

/// Like [`decode`], for a range of `buffer`. A long string keeps the buffer's memory.
///
/// # Errors
/// See [`decode`].
pub fn decode_owned(
    mut buffer: Vec<u8>,
    payload: Range<usize>,
    limits: &TypeLimits,
) -> Result<Value, String> {
    let bytes = buffer.get(payload.clone()).ok_or(NO_HEADER)?;
    if let Some((kind::STRING, string)) = standard(bytes).filter(|_| !is_cheap(bytes)) {
        let mut input = input(string);
        let (declared, len) = (input.length().ok(), string.len() - input.at);
        if declared == Some(len as u64) {
            buffer.truncate(payload.end);
            buffer.drain(..payload.end - len);
            buffer.shrink_to_fit();
            return Ok(Value::Str(StrValue::Bytes(buffer)));
        }
    }
    decode(bytes, limits)
}

fn list(layout: u8, input: &mut Input<'_>, limits: &TypeLimits) -> Result<Decoded, Stop> {
    let (nodes, mut list) = (input.length()?, ListValue::new());
    for _ in 0..nodes {
        let is_plain = is_plain_node(kind::LIST_QUICKLIST_2, input)?;
        match quick_node(kind::LIST_QUICKLIST_2, is_plain, input.string()?)? {
            Node::Pack(pack) if layout == layout::COMPACT && nodes == 1 => {
                list = ListValue::Pack(pack)
            }
            node => list.append_node(node, limits),
        }
    }
    Ok(match list.is_empty() {
        true => Decoded::Empty,
        false => Decoded::Value(Value::List(list)),
    })
}

fn other(layout: u8, kind: u8, input: &mut Input<'_>) -> Result<Decoded, Stop> {
    let max = if layout == layout::LARGE {
        0
    } else {
        u32::MAX as usize
    };
    let limits = TypeLimits {
        hash_entries: max,
        hash_value: max,
        set_intset_entries: if kind == kind::SET_INTSET { max } else { 0 },
        set_entries: max,
        set_value: max,
        zset_entries: max,
        zset_value: max,
        ..TypeLimits::default()
    };
    let mut decoder = Decoder::Start(kind);
    let mut decoded = loop {
        if let Some(decoded) = decoder.step(input, &limits)? {
            break decoded;
        }
    };
    match (layout, &mut decoded) {
        (layout::PACKED_TABLE, Decoded::Value(Value::Hash(hash))) => {
            hash.leave_listpack(hash.len(), &limits)
        }
        (layout::PACKED_TABLE, Decoded::Value(Value::Set(set))) => set.make_room(0, 0, &limits),
        _ => {}
    }
    Ok(decoded)
}
