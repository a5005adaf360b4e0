//! Encodes values in the RDB formats that Redis 7.2 and all Valkey versions read. RDB version 10
//! uses the formats of Redis 7.0.

use crate::draft::Draft;
use crate::field_expiry::redis_offset;
use crate::format::{RdbVersion, container, kind};
use crate::module;
use crate::stream;
use holdfast_engine::ValueRef;
use holdfast_engine::types::stream_idempotency::Retention;
use holdfast_engine::types::{HashValue, ListValue, SetValue, ZsetValue};
use holdfast_resp::parse_i64;

/// The settings that determine how a value is encoded.
#[derive(Clone, Copy)]
pub(crate) struct Dialect {
    pub version: RdbVersion,
    /// The `IDMP` limits of streams that have none of their own. Version 14 requires them.
    pub retention: Retention,
}

impl From<RdbVersion> for Dialect {
    fn from(version: RdbVersion) -> Self {
        let retention = Retention::DEFAULT;
        Dialect { version, retention }
    }
}

/// The maximum number of elements per chunk of a large collection. Compact encodings are always
/// written whole.
pub(crate) const PIECE_ELEMENTS: usize = 512;
/// The target size of one chunk of a large value, in bytes.
pub(crate) const PIECE_BYTES: usize = 256 << 10;
/// Longer strings are written in chunks and left uncompressed, so that the packer need not hold
/// them whole.
const STRING_WHOLE_MAX: usize = 1 << 20;

/// Appends a length of 6, 14, 32 or 64 bits. The two high bits of the first byte select the format.
pub(crate) fn length(out: &mut Draft, n: u64) {
    out.length(n);
}

/// Like [`length`], but appends to a byte vector.
pub(crate) fn push_length(out: &mut Vec<u8>, n: u64) {
    match n {
        0..=0x3f => out.push(n as u8),
        0x40..=0x3fff => out.extend_from_slice(&(0x4000 | n as u16).to_be_bytes()),
        _ => match u32::try_from(n) {
            Ok(n) => {
                out.push(0x80);
                out.extend_from_slice(&n.to_be_bytes());
            }
            Err(_) => {
                out.push(0x81);
                out.extend_from_slice(&n.to_be_bytes());
            }
        },
    }
}

/// Appends a string. Small integers are encoded in one, two or four bytes.
pub(crate) fn string(out: &mut Draft, s: &[u8]) {
    if s.len() <= 11
        && let Some(v) = parse_i64(s)
    {
        if let Ok(v) = i8::try_from(v) {
            out.extend_from_slice(&[0xc0, v as u8]);
            return;
        }
        if let Ok(v) = i16::try_from(v) {
            out.push(0xc1);
            out.extend_from_slice(&v.to_le_bytes());
            return;
        }
        if let Ok(v) = i32::try_from(v) {
            out.push(0xc2);
            out.extend_from_slice(&v.to_le_bytes());
            return;
        }
    }
    raw_string(out, s);
}

fn raw_string(out: &mut Draft, s: &[u8]) {
    out.string(s);
}

/// Returns the RDB type byte for the encoding that [`value`] uses.
pub(crate) fn kind_of(v: ValueRef<'_>, version: RdbVersion) -> u8 {
    let is_old = version == RdbVersion::V10;
    match v {
        ValueRef::Str(_) => kind::STRING,
        ValueRef::List(_) => kind::LIST_QUICKLIST_2,
        ValueRef::Hash(hash) if hash.as_listpack().is_some() => kind::HASH_LISTPACK,
        ValueRef::Hash(hash) if hash.has_expiring() => match version {
            RdbVersion::V12 | RdbVersion::V14 => kind::HASH_METADATA,
            _ => kind::HASH_2,
        },
        ValueRef::Hash(_) => kind::HASH,
        ValueRef::Set(SetValue::Ints(_)) => kind::SET_INTSET,
        ValueRef::Set(set) if set.as_listpack().is_some() && !is_old => kind::SET_LISTPACK,
        ValueRef::Set(_) => kind::SET,
        ValueRef::Zset(ZsetValue::Pack(_)) => kind::ZSET_LISTPACK,
        ValueRef::Zset(ZsetValue::Ordered(_)) => kind::ZSET_2,
        ValueRef::Stream(_) if version == RdbVersion::V14 => kind::STREAM_LISTPACKS_5,
        ValueRef::Stream(_) if is_old => kind::STREAM_LISTPACKS_2,
        ValueRef::Stream(_) => kind::STREAM_LISTPACKS_3,
        ValueRef::Boxed(_) => kind::MODULE_2,
    }
}

/// Appends what precedes the fields of a hash that is not written as a listpack.
fn hash_header(out: &mut Draft, kind: u8, fields: usize) {
    if kind == kind::HASH_METADATA {
        out.extend_from_slice(&0u64.to_le_bytes());
    }
    length(out, fields as u64);
}

fn hash_field(out: &mut Draft, kind: u8, field: &[u8], value: &[u8], expire_at_ms: u64) {
    if kind == kind::HASH_METADATA {
        length(out, redis_offset(expire_at_ms));
    }
    string(out, field);
    string(out, value);
    if kind == kind::HASH_2 {
        // In milliseconds. All ones (-1) means no expiry, as in memory.
        out.extend_from_slice(&expire_at_ms.to_le_bytes());
    }
}

/// Appends a value without its type byte.
pub(crate) fn value(out: &mut Draft, v: ValueRef<'_>, dialect: impl Into<Dialect>) {
    let dialect: Dialect = dialect.into();
    let mut from = Some(0);
    while let Some(at) = from {
        from = piece(out, v, at, dialect);
    }
}

/// Appends one chunk of a value. `from` is 0 for the first chunk, and afterwards the cursor
/// returned by the previous call. Returns `None` after the last chunk. The value must not change
/// between calls.
pub(crate) fn piece(
    out: &mut Draft,
    v: ValueRef<'_>,
    from: usize,
    dialect: impl Into<Dialect>,
) -> Option<usize> {
    let dialect: Dialect = dialect.into();
    let version = dialect.version;
    match v {
        ValueRef::Str(s) => {
            let text = s.text();
            if text.len() <= STRING_WHOLE_MAX {
                string(out, &text);
                return None;
            }
            if from == 0 {
                length(out, text.len() as u64);
            }
            let end = text.len().min(from + PIECE_BYTES);
            out.extend_from_slice(&text[from..end]);
            return (end < text.len()).then_some(end);
        }
        ValueRef::List(ListValue::Pack(lp)) => {
            length(out, 1);
            length(out, container::PACKED);
            raw_string(out, lp.as_bytes());
        }
        ValueRef::List(ListValue::Quick(q)) => {
            let count = q.nodes().len();
            if from == 0 {
                length(out, count as u64);
            }
            let start = out.len();
            for (n, node) in (from..).zip(q.nodes_from(from)) {
                if out.len() - start > PIECE_BYTES {
                    return Some(n);
                }
                let (is_plain, bytes) = node.content();
                length(
                    out,
                    match is_plain {
                        true => container::PLAIN,
                        false => container::PACKED,
                    },
                );
                raw_string(out, &bytes);
            }
        }
        ValueRef::Hash(hash @ HashValue::Pack(_)) if hash.as_listpack().is_none() => {
            let kind = kind_of(v, version);
            hash_header(out, kind, hash.len());
            for (field, value, at) in hash.iter() {
                hash_field(
                    out,
                    kind,
                    field.bytes(&mut None),
                    value.bytes(&mut None),
                    at,
                );
            }
        }
        ValueRef::Set(SetValue::Pack(lp)) if kind_of(v, version) == kind::SET => {
            length(out, lp.len() as u64);
            for member in lp.iter() {
                string(out, member.bytes(&mut None));
            }
        }
        ValueRef::Hash(HashValue::Pack(lp))
        | ValueRef::Set(SetValue::Pack(lp))
        | ValueRef::Zset(ZsetValue::Pack(lp)) => raw_string(out, lp.as_bytes()),
        ValueRef::Set(SetValue::Ints(ints)) => raw_string(out, ints.as_bytes()),
        ValueRef::Hash(HashValue::Table(t)) => {
            let kind = kind_of(v, version);
            if from == 0 {
                hash_header(out, kind, t.len());
            }
            let start = out.len();
            let mut fields = t.iter_from(from);
            for _ in 0..PIECE_ELEMENTS {
                let field = fields.next()?;
                hash_field(out, kind, field.key, field.value, field.expire_at_ms);
                if out.len() - start > PIECE_BYTES {
                    break;
                }
            }
            return Some(fields.position());
        }
        ValueRef::Set(SetValue::Table(t)) => {
            if from == 0 {
                length(out, t.len() as u64);
            }
            let start = out.len();
            let mut members = t.iter_from(from);
            for _ in 0..PIECE_ELEMENTS {
                string(out, members.next()?.key);
                if out.len() - start > PIECE_BYTES {
                    break;
                }
            }
            return Some(members.position());
        }
        ValueRef::Zset(z @ ZsetValue::Ordered(_)) => {
            if from == 0 {
                length(out, z.len() as u64);
            }
            // Write in descending order, as Valkey does.
            let end = z.len() - from;
            let (start, mut next) = (out.len(), from);
            for (m, score) in z.range(end.saturating_sub(PIECE_ELEMENTS)..end, true) {
                string(out, m.bytes(&mut None));
                out.extend_from_slice(&score.to_le_bytes());
                next += 1;
                if out.len() - start > PIECE_BYTES {
                    break;
                }
            }
            return (next < z.len()).then_some(next);
        }
        ValueRef::Stream(s) => return stream::piece(out, s, from, dialect),
        ValueRef::Boxed(v) => return module::piece(out, v, from),
    }
    None
}
