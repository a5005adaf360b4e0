//! The `struct` library: packs numbers and strings into binary formats.

use super::json::BYTES_MAX;
use crate::api::set_function;
use crate::lua::{Raise, Returned, Stack, function};

const INT_BYTES_MAX: usize = 32;
/// The alignment selected by `!` without a number.
const ALIGN_MAX: usize = 8;

/// A cursor over a format string.
struct Format<'a> {
    rest: &'a [u8],
    is_little: bool,
    align: usize,
}

/// One format item: its option letter and size in bytes.
struct Item {
    kind: u8,
    size: usize,
    /// The number of zero bytes before the item, for alignment.
    padding: usize,
}

impl<'a> Format<'a> {
    fn of(lua: Stack) -> Result<Format<'a>, Raise> {
        let text = lua.text_argument(1)?;
        // As in C, a NUL byte ends the format.
        let end = text.iter().position(|c| *c == 0).unwrap_or(text.len());
        Ok(Format {
            rest: &text[..end],
            is_little: cfg!(target_endian = "little"),
            align: 1,
        })
    }

    fn number(&mut self, lua: Stack, otherwise: usize) -> Result<usize, Raise> {
        let mut number = None;
        while let [digit @ b'0'..=b'9', rest @ ..] = self.rest {
            let sum = number.unwrap_or(0_i32).checked_mul(10);
            let sum = sum.and_then(|n| n.checked_add(i32::from(digit - b'0')));
            number = Some(sum.ok_or_else(|| lua.error("integral size overflow"))?);
            self.rest = rest;
        }
        Ok(number.map_or(otherwise, |n| n as usize))
    }

    /// Returns the next data item, processing any byte order and alignment options before it. `at`
    /// is the current offset in the data.
    fn next(&mut self, lua: Stack, at: usize) -> Result<Option<Item>, Raise> {
        while let Some((kind, rest)) = self.rest.split_first() {
            self.rest = rest;
            let size = match kind {
                b'B' | b'b' | b'x' => 1,
                b'H' | b'h' => 2,
                b'L' | b'l' | b'T' | b'd' => 8,
                b'f' => 4,
                b's' => 0,
                b'c' => self.number(lua, 1)?,
                b'i' | b'I' => {
                    let size = self.number(lua, 4)?;
                    if size > INT_BYTES_MAX {
                        return Err(lua.error(&format!(
                            "integral size {size} is larger than limit of {INT_BYTES_MAX}"
                        )));
                    }
                    size
                }
                b' ' => continue,
                b'<' | b'>' => {
                    self.is_little = *kind == b'<';
                    continue;
                }
                b'!' => {
                    let align = self.number(lua, ALIGN_MAX)?;
                    if !align.is_power_of_two() {
                        let text = format!("alignment {align} is not a power of 2");
                        return Err(lua.error(&text));
                    }
                    self.align = align;
                    continue;
                }
                _ => {
                    let text = format!("invalid format option '{}'", char::from(*kind));
                    return Err(lua.bad_argument(1, &text));
                }
            };
            let aligned = size.min(self.align);
            let padding = match aligned == 0 || *kind == b'c' {
                true => 0,
                false => aligned.wrapping_sub(at & (aligned - 1)) & (aligned - 1),
            };
            return Ok(Some(Item {
                kind: *kind,
                size,
                padding,
            }));
        }
        Ok(None)
    }

    /// Converts between little-endian and the format's byte order.
    fn order(&self, bytes: &mut [u8]) {
        if !self.is_little {
            bytes.reverse();
        }
    }
}

fn pack(lua: Stack) -> Returned {
    let mut format = Format::of(lua)?;
    let mut out: Vec<u8> = Vec::new();
    let mut at = 1;
    while let Some(item) = format.next(lua, out.len())? {
        if out.len() > BYTES_MAX {
            return Err(lua.error("too long to pack"));
        }
        lua.reserve_output(&mut out, item.padding)?;
        out.resize(out.len() + item.padding, 0);
        if item.kind == b'x' {
            out.push(0);
            continue;
        }
        at += 1;
        match item.kind {
            b'f' => {
                let mut bytes = (lua.number_argument(at)? as f32).to_le_bytes();
                format.order(&mut bytes);
                out.extend_from_slice(&bytes);
            }
            b'd' => {
                let mut bytes = lua.number_argument(at)?.to_le_bytes();
                format.order(&mut bytes);
                out.extend_from_slice(&bytes);
            }
            b'c' | b's' => {
                let text = lua.text_argument(at)?;
                let size = if item.size == 0 {
                    text.len()
                } else {
                    item.size
                };
                let Some(text) = text.get(..size) else {
                    return Err(lua.bad_argument(at + 1, "string too short"));
                };
                lua.reserve_output(&mut out, text.len())?;
                out.extend_from_slice(text);
                if item.kind == b's' {
                    out.push(0);
                }
            }
            _ => {
                let number = lua.number_argument(at)?;
                let value = match number < 0.0 {
                    true => number as i64 as u64,
                    false => number as u64,
                };
                // Sizes above 8 bytes are zero-extended, as if the value were shifted out byte by
                // byte.
                let mut bytes = [0; INT_BYTES_MAX];
                bytes[..8].copy_from_slice(&value.to_le_bytes());
                let bytes = &mut bytes[..item.size];
                format.order(bytes);
                out.extend_from_slice(bytes);
            }
        }
    }
    lua.push_output(out)?;
    Ok(1)
}

fn integer(bytes: &[u8], is_little: bool, is_signed: bool) -> f64 {
    let join = |all: u64, byte: &u8| all << 8 | u64::from(*byte);
    let value = match is_little {
        true => bytes.iter().rev().fold(0, join),
        false => bytes.iter().fold(0, join),
    };
    if !is_signed {
        return value as f64;
    }
    let unused = 64_usize.saturating_sub(bytes.len() * 8) as u32;
    match unused {
        64 => 0.0,
        unused => ((value << unused) as i64 >> unused) as f64,
    }
}

fn unpack(lua: Stack) -> Returned {
    let mut format = Format::of(lua)?;
    let data = lua.text_argument(2)?;
    let start = lua.int_argument_or(3, 1)?;
    let mut at = match usize::try_from(start) {
        Ok(start @ 1..) => start - 1,
        _ => return Err(lua.bad_argument(3, "offset must be 1 or greater")),
    };
    let short = || lua.bad_argument(2, "data string too short");
    let mut results = 0;
    while let Some(item) = format.next(lua, at)? {
        at = at.checked_add(item.padding).ok_or_else(short)?;
        let end = at.checked_add(item.size).filter(|end| *end <= data.len());
        let mut end = end.ok_or_else(short)?;
        let bytes = &data[at..end];
        lua.require(lua.has_room(item.size))?;
        if !lua.reserve(2) {
            return Err(lua.error("stack overflow (too many results)"));
        }
        results += 1;
        match item.kind {
            b'x' => results -= 1,
            b'f' => {
                let mut bytes: [u8; 4] = bytes.try_into().unwrap_or_default();
                format.order(&mut bytes);
                lua.push_number(f64::from(f32::from_le_bytes(bytes)));
            }
            b'd' => {
                let mut bytes: [u8; 8] = bytes.try_into().unwrap_or_default();
                format.order(&mut bytes);
                lua.push_number(f64::from_le_bytes(bytes));
            }
            b'c' if item.size == 0 => {
                let size = lua.number(-1).filter(|_| results > 1);
                let size = size.ok_or_else(|| lua.error("format 'c0' needs a previous size"))?;
                lua.pop(1);
                results -= 1;
                // Treat a negative size as huge, so that it fails the bounds check.
                let size = if size < 0.0 {
                    usize::MAX
                } else {
                    size as usize
                };
                end = at
                    .checked_add(size)
                    .filter(|end| *end <= data.len())
                    .ok_or_else(short)?;
                lua.push_bytes(&data[at..end]);
            }
            b'c' => lua.push_bytes(bytes),
            b's' => {
                let rest = &data[at..];
                let len = rest.iter().position(|c| *c == 0);
                let len = len.ok_or_else(|| lua.error("unfinished string in data"))?;
                lua.push_bytes(&rest[..len]);
                end = at + len + 1;
            }
            kind => lua.push_number(integer(bytes, format.is_little, kind.is_ascii_lowercase())),
        }
        at = end;
    }
    lua.push_number((at + 1) as f64);
    Ok(results + 1)
}

fn size(lua: Stack) -> Returned {
    let mut format = Format::of(lua)?;
    let mut at: usize = 0;
    while let Some(item) = format.next(lua, at)? {
        match item.kind {
            b's' => return Err(lua.bad_argument(1, "option 's' has no fixed size")),
            b'c' if item.size == 0 => {
                return Err(lua.bad_argument(1, "option 'c0' has no fixed size"));
            }
            _ => at = at.saturating_add(item.padding + item.size),
        }
    }
    lua.push_number(at as f64);
    Ok(1)
}

/// Pushes the library table.
pub(crate) fn push(lua: Stack) {
    lua.push_table(0, 3);
    set_function(lua, "pack", function!(pack));
    set_function(lua, "unpack", function!(unpack));
    set_function(lua, "size", function!(size));
}
