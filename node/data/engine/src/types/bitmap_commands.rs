//! Bitmap commands: `SETBIT`, `GETBIT`, `BITCOUNT`, `BITPOS` and `BITOP`.

use super::bits::{self, Op};
use crate::call::{Call, CmdError, CmdResult, DONE, LOGGED_COPIES, Mode};
use crate::commands::strings::len_and_growth;
use crate::engine::{Engine, Ttl};
use crate::events::EventClass;
use crate::keyspace::entry::STR_BYTES_MAX;
use crate::rows::{Row, key_at, keys_from};
use crate::spec::{Command, Group};
use crate::value::{StrRef, StrValue, Value, ValueRef};
use holdfast_resp::parse_i64;
use smallvec::SmallVec;
use std::ops::Range;

const BAD_OFFSET: CmdError = CmdError::Static("ERR bit offset is not an integer or out of range");
const BAD_BIT: CmdError = CmdError::Static("ERR bit is not an integer or out of range");

/// Parses a bit offset. If `width` is given, `#n` means the n-th field of that width.
pub(super) fn offset(
    engine: &Engine,
    call: &Call<'_>,
    index: usize,
    width: Option<u32>,
) -> Result<u64, CmdError> {
    let text = call.arg(index);
    let (text, factor) = match (text.strip_prefix(b"#"), width) {
        (Some(rest), Some(width)) => (rest, i64::from(width)),
        _ => (text, 1),
    };
    let bytes_max = if call.mode == Mode::Apply {
        STR_BYTES_MAX
    } else {
        engine.config().bulk_bytes_max.min(STR_BYTES_MAX)
    };
    parse_i64(text)
        .and_then(|n| n.checked_mul(factor))
        .and_then(|bit| u64::try_from(bit).ok())
        .filter(|bit| bit / 8 < bytes_max as u64)
        .ok_or(BAD_OFFSET)
}

/// Returns the key's string for in-place modification, creating or growing it to include
/// `last_bit`. Also returns whether it was created or grown.
pub(super) fn to_change<'e>(
    engine: &'e mut Engine,
    call: &mut Call<'_>,
    key: &[u8],
    last_bit: u64,
) -> Result<(&'e mut [u8], bool), CmdError> {
    let len = usize::try_from(last_bit / 8 + 1).unwrap_or(usize::MAX);
    if len > STR_BYTES_MAX {
        return Err(BAD_OFFSET);
    }
    let place = engine.place(call, key);
    let (old, growth) = len_and_growth(engine.live(call, place, key), |_| len)?;
    call.check_room(growth)?;
    if old.is_none() {
        engine.set_string(call, place, key, b"", Ttl::Clear);
    }
    let entry = engine
        .live_for_change(call, place, key)
        .ok_or(CmdError::NO_SUCH_KEY)?;
    Ok((entry.str_mut(len), old.is_none_or(|old| old < len)))
}

fn setbit(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let bit = offset(engine, call, 2, None)?;
    let on = match call.arg(3) {
        b"0" => false,
        b"1" => true,
        _ => return Err(BAD_BIT),
    };
    let (bytes, grown) = to_change(engine, call, key, bit)?;
    let old = bits::get(bytes, bit);
    if grown || old != on {
        bits::set(bytes, bit, on);
        call.modified(key, 1);
        call.notify(EventClass::STRING, "setbit", key);
    }
    call.reply_int(i64::from(old));
    DONE
}

fn getbit(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let bit = offset(engine, call, 2, None)?;
    let value = engine.read_str(call, call.arg(1))?;
    let on = value.is_some_and(|s| bits::get(&s.text(), bit));
    call.reply_int(i64::from(on));
    DONE
}

/// The range arguments of `BITCOUNT` and `BITPOS`.
struct Span {
    start: i64,
    end: Option<i64>,
    in_bits: bool,
}

impl Span {
    /// Parses the optional arguments `start [end [BYTE | BIT]]`, starting at `index`.
    fn parse(call: &Call<'_>, index: usize) -> Result<Option<Span>, CmdError> {
        let count = call.argv.len() - index;
        if count == 0 {
            return Ok(None);
        }
        let start = call.int_arg(index)?;
        let in_bits = match count {
            1 | 2 => false,
            3 if call.arg_is(index + 2, "BIT") => true,
            3 if call.arg_is(index + 2, "BYTE") => false,
            _ => return Err(CmdError::SYNTAX),
        };
        let end = match count {
            1 => None,
            _ => Some(call.int_arg(index + 1)?),
        };
        Ok(Some(Span {
            start,
            end,
            in_bits,
        }))
    }

    /// Resolves the span to a bit range in a string of `len` bytes. Negative positions count from
    /// the end.
    fn bits(&self, len: usize) -> Range<u64> {
        let (total, unit) = if self.in_bits {
            (len as i64 * 8, 1)
        } else {
            (len as i64, 8)
        };
        let from_end = |at: i64| {
            if at < 0 {
                at.saturating_add(total).max(0)
            } else {
                at
            }
        };
        let start = from_end(self.start);
        let end = from_end(self.end.unwrap_or(-1)).min(total - 1);
        if start > end {
            return 0..0;
        }
        start as u64 * unit..(end as u64 + 1) * unit
    }

    /// Returns whether both positions are negative and the start is after the end.
    fn is_crossed(&self) -> bool {
        self.start < 0 && self.end.is_some_and(|end| end < 0 && self.start > end)
    }
}

fn bitcount(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let span = Span::parse(call, 2)?;
    let value = engine.read_str(call, call.arg(1))?;
    let count = match (value, span) {
        (None, _) => 0,
        (Some(s), None) => bits::count(&s.text()),
        (Some(_), Some(span)) if span.is_crossed() => 0,
        (Some(s), Some(span)) => {
            let text = s.text();
            bits::count_in(&text, span.bits(text.len()))
        }
    };
    call.reply_int(count as i64);
    DONE
}

fn bitpos(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let set = match call.int_arg(2)? {
        0 => false,
        1 => true,
        _ => {
            return Err(CmdError::Static("ERR The bit argument must be 1 or 0."));
        }
    };
    let span = Span::parse(call, 3)?;
    let Some(value) = engine.read_str(call, call.arg(1))? else {
        // A missing key is treated as an endless sequence of zero bits.
        call.reply_int(if set { -1 } else { 0 });
        return DONE;
    };
    let text = value.text();
    let range = match &span {
        Some(span) => span.bits(text.len()),
        None => 0..text.len() as u64 * 8,
    };
    let open = span.is_none_or(|s| s.end.is_none());
    let at = match bits::find_in(&text, range.clone(), set) {
        Some(at) => at as i64,
        // Without an explicit end, the string is treated as padded with zero bits.
        None if !set && open && !range.is_empty() => range.end as i64,
        None => -1,
    };
    call.reply_int(at);
    DONE
}

/// The operations by name, each with its minimum number of sources.
const OPERATIONS: [(&str, Op, usize); 8] = [
    ("AND", Op::And, 1),
    ("OR", Op::Or, 1),
    ("XOR", Op::Xor, 1),
    ("NOT", Op::Not, 1),
    ("DIFF", Op::Diff, 2),
    ("DIFF1", Op::Diff1, 2),
    ("ANDOR", Op::AndOr, 2),
    ("ONE", Op::One, 1),
];

/// A result up to this size is cheaper to propagate than to recompute.
const SMALL_RESULT_BYTES: usize = 1024;

/// Propagates an operation that Valkey and older releases do not know: as a sequence of basic
/// operations if the result is large and such a sequence exists, and as the result otherwise.
fn propagate_extended(call: &mut Call<'_>, op: Op, result: &[u8]) {
    let (destination, keys) = (call.arg(2), &call.argv[3..]);
    let (others, with_first) = (&keys[1..], &[destination, keys[0]][..]);
    let steps: &[(&str, &[&[u8]])] = match op {
        Op::One if keys.len() <= 2 => &[("XOR", keys)],
        // The sequences read the first source after they have overwritten the destination.
        _ if result.len() <= SMALL_RESULT_BYTES || destination == keys[0] => &[],
        Op::Diff => &[("OR", others), ("AND", with_first), ("XOR", with_first)],
        Op::Diff1 => &[("OR", keys), ("XOR", with_first)],
        Op::AndOr => &[("OR", others), ("AND", with_first)],
        _ => &[],
    };
    for (op, sources) in steps {
        call.rewrite(&[&[b"BITOP", op.as_bytes(), destination], *sources].concat());
    }
    match (steps, result) {
        ([], []) => call.rewrite(&[b"DEL", destination]),
        ([], _) => call.rewrite(&[b"SET", destination, result]),
        _ => {}
    }
}

fn bitop(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let named = OPERATIONS.iter().find(|it| call.arg_is(1, it.0));
    let (name, op, sources_min) = *named.ok_or(CmdError::SYNTAX)?;
    let (destination, keys) = (call.arg(2), call.argv.get(3..).unwrap_or_default());
    if op == Op::Not && keys.len() != 1 {
        return Err(CmdError::Static(
            "ERR BITOP NOT must be called with a single source key.",
        ));
    }
    if keys.len() < sources_min {
        return Err(CmdError::text(format!(
            "ERR BITOP {name} must be called with at least two source keys."
        )));
    }
    for key in keys {
        engine.read_str(call, key)?;
    }
    let mut texts = SmallVec::<_, 4>::with_capacity(keys.len());
    for key in keys {
        texts.push(match engine.peek_value(call, key)? {
            None => StrRef::Bytes(b"").text(),
            Some(ValueRef::Str(s)) => s.text(),
            Some(_) => return Err(CmdError::WRONG_TYPE),
        });
    }
    let views: SmallVec<&[u8], 4> = texts.iter().map(|t| &**t).collect();
    // The result of these operations is also part of the effects.
    let is_extended = matches!(op, Op::Diff | Op::Diff1 | Op::AndOr | Op::One);
    let longest = views.iter().map(|it| it.len()).max().unwrap_or(0);
    call.check_room(longest * if is_extended { LOGGED_COPIES } else { 1 })?;
    let result = bits::combine(op, &views);
    drop(views);
    drop(texts);
    let len = result.len();
    // `exists` deletes an expired destination, which replicas must do before they store the result.
    if is_extended && call.fx.enabled() && (engine.exists(call, destination) || len > 0) {
        propagate_extended(call, op, &result);
    }
    if len > 0 {
        let value = Value::Str(StrValue::Bytes(result));
        engine.set_value(call, destination, value, Ttl::Clear);
        call.modified(destination, 1);
        call.notify(EventClass::STRING, "set", destination);
    } else {
        engine.delete_and_report(call, destination);
    }
    call.reply_len(len);
    DONE
}

pub const COMMANDS: &[Command] = &Group::Bitmap.commands([
    Row::write("setbit", 4, setbit)
        .flags("denyoom")
        .keys(&[key_at(1, "RW access update")])
        .args("key:key offset:int value:int")
        .docs("2.2.0", "O(1)")
        .summary("Sets or clears one bit of a string."),
    Row::read("getbit", 3, getbit)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key offset:int")
        .docs("2.2.0", "O(1)")
        .summary("Reads one bit of a string."),
    Row::read("bitcount", -2, bitcount)
        .keys(&[key_at(1, "RO access")])
        .args("key:key [{start:int [{end:int [(BYTE | BIT)<unit>@7.0.0]}<end-unit-block>]}<range>]")
        .docs("2.6.0", "O(N)")
        .summary("Counts the bits that are set."),
    Row::read("bitpos", -3, bitpos)
        .keys(&[key_at(1, "RO access")])
        .args(
            "key:key bit:int [{start:int [{end:int [(BYTE | \
             BIT)<unit>@7.0.0]}<end-unit-block>]}<range>]",
        )
        .docs("2.8.7", "O(N)")
        .summary("Finds the first bit that is 0 or 1."),
    Row::write("bitop", -4, bitop)
        .flags("denyoom")
        .keys(&[key_at(2, "OW update"), keys_from(3, "RO access")])
        .args(
            "(AND | OR | XOR | NOT | DIFF@8.2.0 | DIFF1@8.2.0 | ANDOR@8.2.0 | \
             ONE@8.2.0)<operation> destkey:key key:key#1...",
        )
        .docs("2.6.0", "O(N)")
        .summary("Performs a bitwise operation on strings and stores the result."),
]);
