//! The `cmsgpack` library: MessagePack encoding and decoding.

use super::json::BYTES_MAX;
use crate::api::set_function;
use crate::interpreter::weigh;
use crate::lua::{Raise, Returned, Stack, Type, function};
use crate::memory::{ELEMENT_BYTES, FIELD_BYTES, NO_MEMORY};
use std::ffi::c_int;

/// Tables nested deeper than this are encoded as nil.
const DEPTH_MAX: u32 = 16;
/// The maximum nesting depth when decoding, limited by the native stack size.
const READ_DEPTH_MAX: u32 = 1000;

fn pack(lua: Stack) -> Returned {
    let count = lua.top();
    if count == 0 {
        return Err(lua.bad_argument(0, "MessagePack pack needs input."));
    }
    let mut out = Vec::new();
    for at in 1..=count {
        if !lua.reserve(1) {
            return Err(lua.bad_argument(0, "Too many arguments for MessagePack pack."));
        }
        lua.copy(at);
        write(lua, &mut out, 0)?;
    }
    weigh(lua, out.len());
    lua.push_output(out)?;
    Ok(1)
}

/// Writes a length or integer in the smallest width. `kinds` has the type bytes for 8, 16 and 32
/// bits, with 0 if there is no 8-bit form.
fn write_sized(out: &mut Vec<u8>, kinds: [u8; 3], len: usize) {
    match len {
        0..=0xFF if kinds[0] != 0 => out.extend_from_slice(&[kinds[0], len as u8]),
        0..=0xFFFF => {
            out.push(kinds[1]);
            out.extend_from_slice(&(len as u16).to_be_bytes());
        }
        _ => {
            out.push(kinds[2]);
            out.extend_from_slice(&(len as u32).to_be_bytes());
        }
    }
}

fn write_int(out: &mut Vec<u8>, n: i64) {
    match n {
        0..=0x7F => out.push(n as u8),
        0x80..=0xFFFF_FFFF => write_sized(out, [0xCC, 0xCD, 0xCE], n as usize),
        0x1_0000_0000.. => {
            out.push(0xCF);
            out.extend_from_slice(&n.to_be_bytes());
        }
        -32..0 => out.push(n as u8),
        -0x80..-32 => out.extend_from_slice(&[0xD0, n as u8]),
        -0x8000..-0x80 => {
            out.push(0xD1);
            out.extend_from_slice(&(n as i16).to_be_bytes());
        }
        -0x8000_0000..-0x8000 => {
            out.push(0xD2);
            out.extend_from_slice(&(n as i32).to_be_bytes());
        }
        _ => {
            out.push(0xD3);
            out.extend_from_slice(&n.to_be_bytes());
        }
    }
}

fn write_number(out: &mut Vec<u8>, number: f64) {
    if number.is_finite() && (number as i64) as f64 == number {
        return write_int(out, number as i64);
    }
    let short = number as f32;
    if f64::from(short) == number {
        out.push(0xCA);
        out.extend_from_slice(&short.to_be_bytes());
    } else {
        out.push(0xCB);
        out.extend_from_slice(&number.to_be_bytes());
    }
}

/// Encodes the value on top of the stack and pops it.
fn write(lua: Stack, out: &mut Vec<u8>, depth: u32) -> Result<(), Raise> {
    if out.len() > BYTES_MAX {
        return Err(lua.error("MessagePack pack: too long"));
    }
    lua.reserve_output(out, 0)?;
    match lua.kind(-1) {
        Type::String => {
            let text = lua.text(-1).unwrap_or_default();
            lua.reserve_output(out, text.len())?;
            match text.len() {
                len @ 0..32 => out.push(0xA0 | len as u8),
                len => write_sized(out, [0xD9, 0xDA, 0xDB], len),
            }
            out.extend_from_slice(text);
        }
        Type::Boolean => out.push(if lua.truth(-1) { 0xC3 } else { 0xC2 }),
        Type::Number => write_number(out, lua.number(-1).unwrap_or_default()),
        Type::Table if depth < DEPTH_MAX => write_table(lua, out, depth)?,
        _ => out.push(0xC0),
    }
    lua.pop(1);
    Ok(())
}

fn write_table(lua: Stack, out: &mut Vec<u8>, depth: u32) -> Result<(), Raise> {
    if !lua.reserve(8) {
        return Err(lua.error("stack overflow (in function mp_encode_lua_table)"));
    }
    let (mut count, mut max, mut is_array) = (0_usize, 0_f64, true);
    lua.push_nil();
    while lua.next(-2) {
        lua.pop(1);
        count += 1;
        let key = lua.number(-1).filter(|_| lua.kind(-1) == Type::Number);
        match key {
            Some(key) if key >= 1.0 && f64::from(key as i32) == key => max = max.max(key),
            _ => is_array = false,
        }
    }
    if is_array && max == count as f64 {
        match count {
            0..16 => out.push(0x90 | count as u8),
            _ => write_sized(out, [0, 0xDC, 0xDD], count),
        }
        for i in 1..=count {
            lua.get_element(-1, i as c_int);
            write(lua, out, depth + 1)?;
        }
        return Ok(());
    }
    match count {
        0..16 => out.push(0x80 | count as u8),
        _ => write_sized(out, [0, 0xDE, 0xDF], count),
    }
    lua.push_nil();
    while lua.next(-2) {
        lua.copy(-2);
        write(lua, out, depth + 1)?;
        write(lua, out, depth + 1)?;
    }
    Ok(())
}

/// A decoding error.
enum Bad {
    Short,
    Format,
    Deep,
    Memory,
}

fn require(has_room: bool) -> Result<(), Bad> {
    has_room.then_some(()).ok_or(Bad::Memory)
}

struct Reader<'a> {
    lua: Stack,
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    fn bytes(&mut self, len: usize) -> Result<&'a [u8], Bad> {
        let (bytes, rest) = self.rest.split_at_checked(len).ok_or(Bad::Short)?;
        self.rest = rest;
        Ok(bytes)
    }

    fn number(&mut self, len: usize) -> Result<u64, Bad> {
        let bytes = self.bytes(len)?;
        Ok(bytes
            .iter()
            .fold(0, |all, byte| all << 8 | u64::from(*byte)))
    }

    fn text(&mut self, len: u64) -> Result<(), Bad> {
        let text = self.bytes(len as usize)?;
        require(self.lua.has_room(text.len()))?;
        self.lua.push_bytes(text);
        Ok(())
    }

    fn array(&mut self, len: u64, depth: u32) -> Result<(), Bad> {
        self.lua.push_table(0, 0);
        for i in 1..=len {
            require(self.lua.has_room_for_entry(i as usize - 1, ELEMENT_BYTES))?;
            self.value(depth + 1)?;
            self.lua.set_element(-2, i as c_int);
        }
        Ok(())
    }

    fn map(&mut self, len: u64, depth: u32) -> Result<(), Bad> {
        self.lua.push_table(0, 0);
        for i in 0..len {
            require(self.lua.has_room_for_entry(i as usize, FIELD_BYTES))?;
            self.value(depth + 1)?;
            let is_key = match self.lua.kind(-1) {
                Type::Nil => false,
                Type::Number => self.lua.number(-1).is_some_and(|key| !key.is_nan()),
                _ => true,
            };
            if !is_key {
                return Err(Bad::Format);
            }
            self.value(depth + 1)?;
            self.lua.set_by_top(-3);
        }
        Ok(())
    }

    /// Decodes the next value and pushes it.
    fn value(&mut self, depth: u32) -> Result<(), Bad> {
        let lua = self.lua;
        if depth > READ_DEPTH_MAX || !lua.reserve(8) {
            return Err(Bad::Deep);
        }
        let kind = self.bytes(1)?[0];
        match kind {
            0..0x80 => lua.push_number(f64::from(kind)),
            0x80..0x90 => self.map(u64::from(kind & 0xF), depth)?,
            0x90..0xA0 => self.array(u64::from(kind & 0xF), depth)?,
            0xA0..0xC0 => self.text(u64::from(kind & 0x1F))?,
            0xC0 => lua.push_nil(),
            0xC2 | 0xC3 => lua.push_bool(kind == 0xC3),
            0xCA => {
                let bits = self.number(4)? as u32;
                lua.push_number(f64::from(f32::from_bits(bits)));
            }
            0xCB => {
                let bits = self.number(8)?;
                lua.push_number(f64::from_bits(bits));
            }
            0xCC => lua.push_number(self.number(1)? as f64),
            0xCD => lua.push_number(self.number(2)? as f64),
            0xCE => lua.push_number(self.number(4)? as f64),
            // Read `uint64` as signed too, matching Lua's integer type.
            0xCF | 0xD3 => lua.push_number(self.number(8)? as i64 as f64),
            0xD0 => lua.push_number(f64::from(self.number(1)? as i8)),
            0xD1 => lua.push_number(f64::from(self.number(2)? as i16)),
            0xD2 => lua.push_number(f64::from(self.number(4)? as i32)),
            0xD9..=0xDB => {
                let len = self.number(1 << (kind - 0xD9))?;
                self.text(len)?;
            }
            0xDC | 0xDD => {
                let len = self.number(2 << (kind - 0xDC))?;
                self.array(len, depth)?;
            }
            0xDE | 0xDF => {
                let len = self.number(2 << (kind - 0xDE))?;
                self.map(len, depth)?;
            }
            0xE0.. => lua.push_number(f64::from(kind as i8)),
            _ => return Err(Bad::Format),
        }
        Ok(())
    }
}

/// Decodes up to `limit` values from `offset`, or all values if both are 0. Otherwise the first
/// result is the offset of the next value, or -1 at the end of the input.
fn read(lua: Stack, limit: i64, offset: i64) -> Returned {
    let data = lua.text_argument(1)?;
    let len = data.len();
    if offset < 0 || limit < 0 {
        return Err(lua.error(&format!(
            "Invalid request to unpack with offset of {offset} and limit of {len}."
        )));
    }
    let Some(rest) = data.get(offset as usize..) else {
        return Err(lua.error(&format!(
            "Start offset {offset} greater than input length {len}."
        )));
    };
    let all = limit == 0 && offset == 0;
    let mut reader = Reader { lua, rest };
    let mut count = 0;
    while !reader.rest.is_empty() && (all || count < limit) {
        reader.value(0).map_err(|bad| {
            lua.error(match bad {
Bad::Memory => NO_MEMORY,
                Bad::Short => "Missing bytes in input.",
                Bad::Format => "Bad data format in input.",
                Bad::Deep => {
                    "stack overflow (too many return values at once; use unpack_one or unpack_limit instead.)"
                }
            })
        })?;
        count += 1;
    }
    if !all {
        let next = match reader.rest.len() {
            0 => -1.0,
            left => (len - left) as f64,
        };
        lua.push_number(next);
        lua.insert(2);
        count += 1;
    }
    Ok(count as c_int)
}

fn unpack_one(lua: Stack) -> Returned {
    let offset = lua.int_argument_or(2, 0)?;
    lua.set_top(1);
    read(lua, 1, offset)
}

fn unpack_limit(lua: Stack) -> Returned {
    let limit = lua.int_argument(2)?;
    let offset = lua.int_argument_or(3, 0)?;
    lua.set_top(1);
    read(lua, limit, offset)
}

/// Pushes the library table.
pub(crate) fn push(lua: Stack) {
    lua.push_table(0, 8);
    set_function(lua, "pack", function!(pack));
    set_function(lua, "unpack", function!(|lua| read(lua, 0, 0)));
    set_function(lua, "unpack_one", function!(unpack_one));
    set_function(lua, "unpack_limit", function!(unpack_limit));
    for (name, text) in [
        ("_NAME", "cmsgpack"),
        ("_VERSION", "lua-cmsgpack 0.4.0"),
        ("_COPYRIGHT", "Copyright (C) 2012, Redis Ltd."),
        ("_DESCRIPTION", "MessagePack C implementation for Lua"),
    ] {
        lua.push_bytes(text.as_bytes());
        lua.set(-2, name);
    }
}
