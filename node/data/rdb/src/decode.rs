//! Incremental decoding of RDB values.
//!
//! Every function works on the bytes received so far. [`Stop::More`] means that the current item
//! (such as a length or one string) is incomplete: nothing was consumed, and the caller must retry
//! once the given number of bytes is available. Allocations are proportional to the received input,
//! whatever lengths it declares.

use crate::field_expiry::{self, Expiries};
use crate::format::{container, kind};
use crate::long::{Collector, LongString};
use crate::module::{self, ModuleDecoder};
use crate::stream::StreamDecoder;
use crate::template::{TemplateDecoder, Templates};
use crate::ziplist;
use holdfast_engine::types::hash_value::{ALL_FIELDS, FieldSet};
use holdfast_engine::types::list_node::Node;
use holdfast_engine::types::list_value::End;
use holdfast_engine::types::listpack::{Elem, Listpack};
use holdfast_engine::types::set_ints::IntSet;
use holdfast_engine::types::{HashValue, ListValue, SetValue, TypeLimits, ZsetBuilder, ZsetValue};
use holdfast_engine::{StrValue, Value, lzf};
use holdfast_resp::number::IntText;
use holdfast_resp::{format_i64, parse_i64};

pub(crate) const DUPLICATE_FIELD: &str = "Duplicate hash fields detected";

/// The reason why an item could not be decoded.
#[derive(Debug)]
pub(crate) enum Stop {
    /// The input must be at least this many bytes long.
    More(usize),
    Bad(String),
}

impl From<&'static str> for Stop {
    fn from(reason: &'static str) -> Self {
        Stop::Bad(reason.into())
    }
}

/// A decoded string.
pub(crate) enum Text<'a> {
    Bytes(&'a [u8]),
    /// An integer-encoded string, whose content is the decimal form of this number.
    Int(i64),
    /// A compressed string, which was decompressed into the caller's buffer.
    Unpacked,
}

/// Buffers for strings that cannot be borrowed from the input.
#[derive(Default)]
struct Scratch {
    unpacked: Vec<u8>,
    digits: Option<IntText>,
}

/// A cursor over the bytes received so far.
pub(crate) struct Input<'a> {
    pub bytes: &'a [u8],
    pub at: usize,
    /// The maximum accepted string length.
    pub string_max: usize,
}

/// Part of the error for a string beyond [`Input::string_max`].
pub(crate) const TOO_LONG: &str = "is longer than the limit";

impl<'a> Input<'a> {
    pub fn take(&mut self, n: usize) -> Result<&'a [u8], Stop> {
        let end = self.at.checked_add(n).ok_or("length overflow")?;
        let s = self.bytes.get(self.at..end).ok_or(Stop::More(end))?;
        self.at = end;
        Ok(s)
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Stop> {
        let s = self.take(N)?;
        let mut a = [0; N];
        a.copy_from_slice(s);
        Ok(a)
    }

    pub fn byte(&mut self) -> Result<u8, Stop> {
        Ok(self.array::<1>()?[0])
    }

    pub fn u32_le(&mut self) -> Result<u32, Stop> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    pub fn u64_le(&mut self) -> Result<u64, Stop> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// Reads a length (`Ok`) or the number of a special string encoding (`Err`).
    fn length_or_encoding(&mut self) -> Result<Result<u64, u8>, Stop> {
        let first = self.byte()?;
        Ok(match first >> 6 {
            0 => Ok(u64::from(first & 0x3f)),
            1 => Ok((u64::from(first & 0x3f) << 8) | u64::from(self.byte()?)),
            2 => match first {
                0x80 => Ok(u64::from(u32::from_be_bytes(self.array()?))),
                0x81 => Ok(u64::from_be_bytes(self.array()?)),
                _ => return Err(Stop::Bad(format!("unknown length encoding {first:#04x}"))),
            },
            _ => Err(first & 0x3f),
        })
    }

    pub fn length(&mut self) -> Result<u64, Stop> {
        self.length_or_encoding()?
            .map_err(|_| Stop::Bad("a string encoding where a length is expected".into()))
    }

    pub fn string_length(&self, n: u64) -> Result<usize, Stop> {
        match usize::try_from(n) {
            Ok(n) if n <= self.string_max => Ok(n),
            _ => Err(Stop::Bad(format!(
                "string of {n} bytes {TOO_LONG} of {}",
                self.string_max
            ))),
        }
    }

    /// Fails if one step has decompressed more `bytes` than twice a lowered [`Input::string_max`],
    /// which is half of the free memory.
    pub fn check_room(&self, bytes: u64) -> Result<(), Stop> {
        match self.string_max < crate::reader::STRING_BYTES_MAX {
            true => self.string_length(bytes / 2).map(drop),
            false => Ok(()),
        }
    }

    /// Reads a string in any encoding without allocating a new buffer. A compressed string is
    /// decompressed into `unpacked`.
    #[inline(always)]
    pub fn text(&mut self, unpacked: &mut Vec<u8>) -> Result<Text<'a>, Stop> {
        match self.plain_string() {
            Some(bytes) => Ok(Text::Bytes(bytes)),
            None => self.any_text(unpacked),
        }
    }

    fn any_text(&mut self, unpacked: &mut Vec<u8>) -> Result<Text<'a>, Stop> {
        Ok(match self.length_or_encoding()? {
            Ok(n) => {
                let n = self.string_length(n)?;
                Text::Bytes(self.take(n)?)
            }
            Err(0) => Text::Int(i64::from(self.byte()? as i8)),
            Err(1) => Text::Int(i64::from(i16::from_le_bytes(self.array()?))),
            Err(2) => Text::Int(i64::from(i32::from_le_bytes(self.array()?))),
            Err(3) => {
                let n = self.length()?;
                let packed = self.string_length(n)?;
                let n = self.length()?;
                let len = self.string_length(n)?;
                lzf::decompress(self.take(packed)?, len, unpacked)?;
                Text::Unpacked
            }
            Err(e) => return Err(Stop::Bad(format!("unknown string encoding {e}"))),
        })
    }

    /// Fast path for an uncompressed string shorter than 16 KiB. Consumes nothing and returns `None`
    /// for any other or incomplete input.
    #[inline(always)]
    pub fn plain_string(&mut self) -> Option<&'a [u8]> {
        let (len, rest) = match self.bytes.get(self.at..)? {
            [len @ ..0x40, rest @ ..] => (usize::from(*len), rest),
            [high @ 0x40..0x80, low, rest @ ..] => {
                (usize::from(high & 0x3f) << 8 | usize::from(*low), rest)
            }
            _ => return None,
        };
        let string = rest.get(..len).filter(|_| len <= self.string_max)?;
        self.at = self.bytes.len() - rest.len() + len;
        Some(string)
    }

    /// Reads a string in any encoding into a new vector.
    pub fn string(&mut self) -> Result<Vec<u8>, Stop> {
        let mut unpacked = Vec::new();
        Ok(match self.text(&mut unpacked)? {
            Text::Bytes(bytes) => bytes.to_vec(),
            Text::Int(value) => value.to_string().into_bytes(),
            Text::Unpacked => unpacked,
        })
    }

    /// Reads a string's header. Returns the number of bytes that follow and, if they are
    /// compressed, the length of the content. Neither is validated.
    #[inline]
    pub fn string_header(&mut self) -> Result<(u64, Option<u64>), Stop> {
        Ok(match self.length_or_encoding()? {
            Ok(n) => (n, None),
            Err(0) => (1, None),
            Err(1) => (2, None),
            Err(2) => (4, None),
            Err(3) => (self.length()?, Some(self.length()?)),
            Err(e) => return Err(Stop::Bad(format!("unknown string encoding {e}"))),
        })
    }

    /// Reads a string in any encoding. Borrows from the input if possible, and from `scratch`
    /// otherwise.
    fn element<'s>(&mut self, scratch: &'s mut Scratch) -> Result<&'s [u8], Stop>
    where
        'a: 's,
    {
        Ok(match self.text(&mut scratch.unpacked)? {
            Text::Bytes(bytes) => bytes,
            Text::Int(value) => scratch.digits.insert(format_i64(value)).as_bytes(),
            Text::Unpacked => &scratch.unpacked,
        })
    }

    /// Reads a score in the text format that `ZSET` used before RDB version 8.
    fn old_double(&mut self) -> Result<f64, Stop> {
        match self.byte()? {
            255 => Ok(f64::NEG_INFINITY),
            254 => Ok(f64::INFINITY),
            253 => Ok(f64::NAN),
            n => std::str::from_utf8(self.take(usize::from(n))?)
                .ok()
                .and_then(|s| s.trim_start().parse().ok())
                .ok_or(Stop::Bad("malformed score".into())),
        }
    }
}

/// The result of decoding a complete value.
pub(crate) enum Decoded {
    Value(Value),
    /// An empty collection. Old servers could leave such keys behind, and they are dropped on load.
    Empty,
}

/// The state of a partially decoded value.
pub(crate) enum Decoder {
    /// Only the type byte has been read.
    Start(u8),
    List {
        left: u64,
        list: ListValue,
    },
    Quick {
        left: u64,
        version: u8,
        list: ListValue,
    },
    Set {
        left: u64,
        set: SetValue,
    },
    Hash {
        left: u64,
        expiries: Expiries,
        hash: HashValue,
    },
    Zset {
        left: u64,
        binary: bool,
        zset: Box<ZsetBuilder>,
    },
    Stream(Box<StreamDecoder>),
    Template(Box<TemplateDecoder>),
    Module(ModuleDecoder),
    Long(Box<LongPart>),
}

/// A long string that is being collected, and then becomes part of a value without being copied.
pub(crate) struct LongPart {
    collector: Collector,
    /// The decoder of the value that the string belongs to.
    suspended: Decoder,
    /// Whether the string is an unpacked element of a list.
    is_plain: bool,
}

impl LongPart {
    /// Adds the complete string to its value. Returns the value if that was its last part.
    fn finish(
        &mut self,
        input: &mut Input<'_>,
        limits: &TypeLimits,
    ) -> Result<Option<Decoded>, Stop> {
        let collector = &mut self.collector;
        match &mut self.suspended {
            Decoder::Start(kind) => decode_whole(*kind, collector.take(), limits).map(Some),
            Decoder::Quick {
                left,
                version,
                list,
            } => {
                let node = quick_node(*version, self.is_plain, collector.take())?;
                Ok(append_node(node, left, list, limits))
            }
            Decoder::Hash {
                left,
                expiries,
                hash,
            } => {
                let ttl = expiries.end_field(input)?;
                if !hash.load_long(collector.take(), collector.prefix_len(), ttl, limits) {
                    return Err(DUPLICATE_FIELD.into());
                }
                *left -= 1;
                Ok((*left == 0).then(|| Decoded::Value(Value::Hash(std::mem::take(hash)))))
            }
            _ => unreachable!("no other decoder is suspended"),
        }
    }
}

/// Returns the reason why values of type `kind` cannot be read, or `None` if they can.
pub(crate) fn refuse(kind: u8) -> Option<&'static str> {
    match kind {
        kind::STRING..=kind::ZSET_2 | kind::HASH_ZIPMAP..=kind::LIST_QUICKLIST => None,
        kind::HASH_LISTPACK | kind::ZSET_LISTPACK | kind::LIST_QUICKLIST_2 | kind::SET_LISTPACK => {
            None
        }
        kind::HASH_2 | kind::HASH_METADATA | kind::HASH_LISTPACK_EX => None,
        kind::STREAM_LISTPACKS_4 | kind::STREAM_LISTPACKS_5 => None,
        kind::STREAM_LISTPACKS | kind::STREAM_LISTPACKS_2 | kind::STREAM_LISTPACKS_3 => None,
        kind::MODULE_2 | kind::HASH_TEMPLATE_LISTPACK..=kind::HASH_TEMPLATE_REF => None,
        kind::MODULE_PRE_GA => Some("module values of this kind are not supported"),
        _ => Some("unknown value type"),
    }
}

impl Decoder {
    fn take(&mut self) -> Decoder {
        std::mem::replace(self, Decoder::Start(kind::STRING))
    }

    /// Suspends this decoder until `collector` is complete.
    fn suspend(&mut self, collector: Collector, is_plain: bool) {
        let suspended = self.take();
        *self = Decoder::Long(Box::new(LongPart {
            collector,
            suspended,
            is_plain,
        }));
    }

    /// Decodes the next item. Returns the value once it is complete.
    pub fn step(
        &mut self,
        input: &mut Input<'_>,
        limits: &TypeLimits,
    ) -> Result<Option<Decoded>, Stop> {
        let (mut scratch, mut other) = (Scratch::default(), Scratch::default());
        let done = match self {
            Decoder::Start(kind) => match start(*kind, input, limits)? {
                Ok(decoded) => return Ok(Some(decoded)),
                Err(next) => {
                    *self = next;
                    return Ok(None);
                }
            },
            Decoder::List { left, list } => {
                let s = input.element(&mut scratch)?;
                list.prepare(s.len(), 1, limits);
                list.push(End::Right, s, limits);
                *left -= 1;
                (*left == 0).then(|| Value::List(std::mem::take(list)))
            }
            Decoder::Quick {
                left,
                version,
                list,
            } => {
                let is_plain = is_plain_node(*version, input)?;
                if let Some(string) = LongString::begin(input)? {
                    self.suspend(Collector::new(b"", string), is_plain);
                    return Ok(None);
                }
                let node = quick_node(*version, is_plain, input.string()?)?;
                return Ok(append_node(node, left, list, limits));
            }
            Decoder::Long(long) if !long.collector.is_complete() => {
                long.collector.step(input)?;
                None
            }
            Decoder::Long(long) => {
                let decoded = long.finish(input, limits)?;
                *self = long.suspended.take();
                return Ok(decoded);
            }
            Decoder::Stream(decoder) => {
                let stream = decoder.step(input)?;
                stream.map(|stream| Value::Stream(Box::new(stream)))
            }
            Decoder::Template(decoder) => decoder.step(input, limits)?.map(Value::Hash),
            Decoder::Module(decoder) => decoder.step(input)?,
            Decoder::Set { left, set } => {
                if !set.insert(input.element(&mut scratch)?, limits) {
                    return Err("Duplicate set members detected".into());
                }
                *left -= 1;
                (*left == 0).then(|| {
                    set.try_ints(limits);
                    Value::Set(std::mem::take(set))
                })
            }
            Decoder::Hash {
                left,
                expiries,
                hash,
            } => {
                expiries.begin_field(input)?;
                let field = input.element(&mut scratch)?;
                if let Some(string) = LongString::begin(input)? {
                    self.suspend(Collector::new(field, string), false);
                    return Ok(None);
                }
                let value = input.element(&mut other)?;
                let ttl = expiries.end_field(input)?;
                if hash.put(field, value, ttl, ALL_FIELDS, limits) != FieldSet::Added {
                    return Err(DUPLICATE_FIELD.into());
                }
                *left -= 1;
                (*left == 0).then(|| Value::Hash(std::mem::take(hash)))
            }
            Decoder::Zset { left, binary, zset } => {
                let member = input.element(&mut scratch)?;
                let score = match binary {
                    true => f64::from_bits(input.u64_le()?),
                    false => input.old_double()?,
                };
                if score.is_nan() {
                    return Err("Zset with NAN score detected".into());
                }
                zset.push(member, score)?;
                *left -= 1;
                match *left {
                    0 => {
                        let mut zset = std::mem::take(&mut **zset).finish()?;
                        zset.fit(limits);
                        Some(Value::Zset(zset))
                    }
                    _ => None,
                }
            }
        };
        Ok(done.map(Decoded::Value))
    }
}

/// Returns a function that wraps a reason in Valkey's "integrity check failed" message for
/// `container`.
pub(crate) fn broken(container: &'static str) -> impl Fn(&'static str) -> Stop {
    move |reason| Stop::Bad(format!("{container} integrity check failed. ({reason})"))
}

/// Reads a quicklist node's header. Returns whether the node is a single, unpacked element.
pub(crate) fn is_plain_node(version: u8, input: &mut Input<'_>) -> Result<bool, Stop> {
    if version != kind::LIST_QUICKLIST_2 {
        return Ok(false);
    }
    match input.length()? {
        container::PLAIN => Ok(true),
        container::PACKED => Ok(false),
        _ => Err("Quicklist integrity check failed. (node of unknown kind)".into()),
    }
}

/// Decodes the content of a quicklist node.
pub(crate) fn quick_node(version: u8, is_plain: bool, bytes: Vec<u8>) -> Result<Node, Stop> {
    if bytes.is_empty() {
        return Err("Quicklist integrity check failed. (empty node)".into());
    }
    let node = if is_plain {
        Node::Plain(bytes.into())
    } else if version == kind::LIST_QUICKLIST_2 {
        let pack = Listpack::from_bytes(bytes).map_err(broken("Listpack"))?;
        // Old and new servers reject each other's backlen for these lengths, but read plain nodes.
        if let Some(Elem::Str(text)) = pack.iter().next()
            && matches!((pack.len(), text.len()), (1, 16378 | 2097146 | 268435450))
        {
            return Ok(Node::Plain(text.into()));
        }
        Node::Pack(pack)
    } else {
        let pack = ziplist::to_listpack(&bytes);
        Node::Pack(pack.map_err(broken("Ziplist"))?)
    };
    Ok(node)
}

/// Appends one of the `left` remaining nodes to `list`. Returns the list after its last node.
fn append_node(
    node: Node,
    left: &mut u64,
    list: &mut ListValue,
    limits: &TypeLimits,
) -> Option<Decoded> {
    list.append_node(node, limits);
    *left -= 1;
    if *left > 0 {
        return None;
    }
    list.fit(limits);
    Some(match list.is_empty() {
        true => Decoded::Empty,
        false => Decoded::Value(Value::List(std::mem::take(list))),
    })
}

/// Starts decoding a value. Returns the complete value (`Ok`) if it is stored as one short string,
/// and otherwise reads its header and returns a decoder for the rest (`Err`).
fn start(
    kind: u8,
    input: &mut Input<'_>,
    limits: &TypeLimits,
) -> Result<Result<Decoded, Decoder>, Stop> {
    if let Some(reason) = refuse(kind) {
        return Err(Stop::Bad(format!("{reason} (type {kind})")));
    }
    let expiries = match kind {
        kind::HASH_2 => Expiries::AfterValue,
        kind::HASH_METADATA | kind::HASH_LISTPACK_EX => Expiries::BeforeField {
            base: input.u64_le()?,
            offset: 0,
        },
        _ => Expiries::None,
    };
    match kind {
        kind::LIST
        | kind::SET
        | kind::ZSET
        | kind::HASH
        | kind::ZSET_2
        | kind::HASH_2
        | kind::HASH_METADATA
        | kind::LIST_QUICKLIST
        | kind::LIST_QUICKLIST_2 => {
            let left = input.length()?;
            let count = usize::try_from(left).unwrap_or(usize::MAX);
            return Ok(match (kind, left) {
                (_, 0) => Ok(Decoded::Empty),
                (kind::LIST, _) => Err(Decoder::List {
                    left,
                    list: ListValue::new(),
                }),
                (kind::SET, _) => Err(Decoder::Set {
                    left,
                    // Assume non-integer members, since integer sets are normally stored as
                    // intsets.
                    set: SetValue::new_for(b"", count, limits),
                }),
                (kind::HASH | kind::HASH_2 | kind::HASH_METADATA, _) => {
                    let mut hash = HashValue::new();
                    if kind != kind::HASH || count > limits.hash_entries {
                        hash.leave_listpack(count, limits);
                    }
                    Err(Decoder::Hash {
                        left,
                        expiries,
                        hash,
                    })
                }
                (kind::ZSET | kind::ZSET_2, _) => Err(Decoder::Zset {
                    left,
                    binary: kind == kind::ZSET_2,
                    zset: Box::new(ZsetBuilder::new(count)),
                }),
                _ => Err(Decoder::Quick {
                    left,
                    version: kind,
                    list: ListValue::new(),
                }),
            });
        }
        _ => {}
    }
    if let kind::STREAM_LISTPACKS
    | kind::STREAM_LISTPACKS_2
    | kind::STREAM_LISTPACKS_3
    | kind::STREAM_LISTPACKS_4
    | kind::STREAM_LISTPACKS_5 = kind
    {
        let decoder = StreamDecoder::new(kind, input.length()?);
        return Ok(Err(Decoder::Stream(Box::new(decoder))));
    }
    if kind::has_template(kind) {
        let decoder = TemplateDecoder::start(kind, input, &Templates::new())?;
        return Ok(Err(Decoder::Template(Box::new(decoder))));
    }
    if kind == kind::MODULE_2 {
        let id = input.length()?;
        let unknown = || format!("no matching module type '{}'", module::type_name(id));
        let decoder = ModuleDecoder::new(id).ok_or_else(|| Stop::Bad(unknown()))?;
        return Ok(Err(Decoder::Module(decoder)));
    }
    let Some(string) = LongString::begin(input)? else {
        return decode_whole(kind, input.string()?, limits).map(Ok);
    };
    let mut decoder = Decoder::Start(kind);
    decoder.suspend(Collector::new(b"", string), false);
    Ok(Err(decoder))
}

/// Decodes a value that is stored as one string: a string, intset, listpack, ziplist or zipmap.
pub(crate) fn decode_whole(kind: u8, bytes: Vec<u8>, limits: &TypeLimits) -> Result<Decoded, Stop> {
    let (empty, value) = match kind {
        kind::STRING => {
            let string = parse_i64(&bytes).map_or(StrValue::Bytes(bytes), StrValue::Int);
            (false, Value::Str(string))
        }
        kind::HASH_LISTPACK_EX => return field_expiry::decode_triples(bytes, limits),
        kind::SET_INTSET => {
            let ints = IntSet::from_bytes(bytes).map_err(broken("Intset"))?;
            (
                ints.is_empty(),
                Value::Set(SetValue::from_ints(ints, limits)),
            )
        }
        kind::SET_LISTPACK => {
            let whole = broken("Set listpack");
            let lp = Listpack::from_bytes(bytes).map_err(&whole)?;
            (
                lp.is_empty(),
                Value::Set(SetValue::from_listpack(lp, limits).map_err(&whole)?),
            )
        }
        kind::LIST_ZIPLIST => {
            let lp = ziplist::to_listpack(&bytes).map_err(broken("List ziplist"))?;
            (
                lp.is_empty(),
                Value::List(ListValue::from_nodes([Node::Pack(lp)], limits)),
            )
        }
        _ => {
            let whole = broken(match kind {
                kind::HASH_LISTPACK => "Hash listpack",
                kind::ZSET_LISTPACK => "Zset listpack",
                kind::HASH_ZIPMAP => "Zipmap",
                kind::ZSET_ZIPLIST => "Zset ziplist",
                _ => "Hash ziplist",
            });
            let lp = match kind {
                kind::HASH_LISTPACK | kind::ZSET_LISTPACK => Listpack::from_bytes(bytes),
                kind::HASH_ZIPMAP => ziplist::zipmap_to_listpack(&bytes),
                kind::ZSET_ZIPLIST | kind::HASH_ZIPLIST => ziplist::to_listpack(&bytes),
                _ => return Err("Unknown RDB encoding type".into()),
            }
            .map_err(&whole)?;
            let empty = lp.is_empty();
            match kind {
                kind::ZSET_LISTPACK | kind::ZSET_ZIPLIST => (
                    empty,
                    Value::Zset(ZsetValue::from_listpack(lp, limits).map_err(&whole)?),
                ),
                _ => (
                    empty,
                    Value::Hash(HashValue::from_listpack(lp, limits).map_err(&whole)?),
                ),
            }
        }
    };
    Ok(if empty {
        Decoded::Empty
    } else {
        Decoded::Value(value)
    })
}
