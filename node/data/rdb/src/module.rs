//! Module values, which are encoded as a sequence of self-describing items.
//!
//! ```text
//! | type's name and version, u64 | opcode, item | … | EOF |
//! ```
//!
//! The type id holds a nine-character name at six bits per character, followed by a ten-bit
//! version. Integers and opcodes use the RDB length encoding.

use crate::decode::{Input, Stop, Text};
use crate::draft::Draft;
use crate::encode;
use holdfast_engine::Value;
use holdfast_engine::boxed::{self, BoxedValue, Item, LoadItems, NAME_LETTERS, SaveItems, TypeRow};
use std::borrow::Cow;

mod op {
    pub const EOF: u64 = 0;
    pub const SINT: u64 = 1;
    pub const UINT: u64 = 2;
    pub const FLOAT: u64 = 3;
    pub const DOUBLE: u64 = 4;
    pub const STRING: u64 = 5;
}

const VERSION_BITS: u32 = 10;

pub(crate) fn type_name(id: u64) -> String {
    let letter = |n: u32| NAME_LETTERS[(id >> (VERSION_BITS + 6 * n) & 63) as usize];
    (0..9).rev().map(|n| char::from(letter(n))).collect()
}

fn type_id(name: &str, version: u16) -> u64 {
    let number = |letter: u8| NAME_LETTERS.iter().position(|l| *l == letter);
    let numbers = name
        .bytes()
        .map(|letter| number(letter).unwrap_or(0) as u64);
    numbers.fold(0, |id, number| id << 6 | number) << VERSION_BITS | u64::from(version)
}

/// Appends one chunk of a module value. See [`encode::piece`].
pub(crate) fn piece(out: &mut Draft, value: &dyn BoxedValue, from: usize) -> Option<usize> {
    if from == 0 {
        encode::length(out, type_id(value.name(), value.version()));
    }
    let next = value.save_part(from, &mut Items(out));
    if next.is_none() {
        encode::length(out, op::EOF);
    }
    next
}

struct Items<'a>(&'a mut Draft);

impl SaveItems for Items<'_> {
    fn integer(&mut self, value: u64) {
        encode::length(self.0, op::UINT);
        encode::length(self.0, value);
    }

    fn float(&mut self, value: f32) {
        encode::length(self.0, op::FLOAT);
        self.0.extend_from_slice(&value.to_le_bytes());
    }

    fn double(&mut self, value: f64) {
        encode::length(self.0, op::DOUBLE);
        self.0.extend_from_slice(&value.to_le_bytes());
    }

    fn string(&mut self, bytes: &[u8]) {
        encode::length(self.0, op::STRING);
        encode::string(self.0, bytes);
    }

    fn begin_string(&mut self, len: usize) {
        encode::length(self.0, op::STRING);
        encode::length(self.0, len as u64);
    }

    fn piece(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }
}

/// The kind of item that was skipped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Skipped {
    /// The integer 0, which is how an empty list is encoded.
    Zero,
    Item,
    End,
}

/// Skips one item or the end marker.
pub(crate) fn skip_item(input: &mut Input<'_>) -> Result<Skipped, Stop> {
    match input.length()? {
        op::EOF => return Ok(Skipped::End),
        op::SINT | op::UINT if input.length()? == 0 => return Ok(Skipped::Zero),
        op::SINT | op::UINT => {}
        op::FLOAT => drop(input.take(4)?),
        op::DOUBLE => drop(input.take(8)?),
        op::STRING => input.skip_string()?,
        other => return Err(Stop::Bad(format!("unknown module opcode {other}"))),
    }
    Ok(Skipped::Item)
}

/// Reads an opcode and, if it denotes an unsigned integer, skips the integer. Returns whether it
/// did.
pub(crate) fn skip_integer(input: &mut Input<'_>) -> Result<bool, Stop> {
    let is_integer = input.length()? == op::UINT;
    if is_integer {
        input.length()?;
    }
    Ok(is_integer)
}

/// Buffers the items of a module value until all have arrived, then passes them to the type's
/// loader.
pub(crate) struct ModuleDecoder {
    row: &'static TypeRow,
    version: u16,
    items: Vec<u8>,
}

impl ModuleDecoder {
    /// Creates a decoder for the module type `id`. Returns `None` if the type is unknown.
    pub fn new(id: u64) -> Option<Self> {
        let name = type_name(id);
        let row = boxed::types().find(|row| row.name == name)?;
        Some(ModuleDecoder {
            row,
            version: (id & ((1 << VERSION_BITS) - 1)) as u16,
            items: Vec::new(),
        })
    }

    /// Consumes the complete items in `input`. Returns the value once the end marker is reached.
    pub fn step(&mut self, input: &mut Input<'_>) -> Result<Option<Value>, Stop> {
        let start = input.at;
        loop {
            let whole = input.at;
            match skip_item(input) {
                Ok(Skipped::Zero | Skipped::Item) => {}
                Ok(Skipped::End) => {
                    let last = &input.bytes[start..whole];
                    let value = match self.items.is_empty() {
                        true => self.load(last, input.string_max),
                        false => {
                            self.items.extend_from_slice(last);
                            self.load(&self.items, input.string_max)
                        }
                    };
                    return value.map(Some).map_err(Stop::Bad);
                }
                Err(Stop::More(_)) if whole > start => {
                    input.at = whole;
                    self.items.extend_from_slice(&input.bytes[start..whole]);
                    return Ok(None);
                }
                Err(stop) => return Err(stop),
            }
        }
    }

    fn load(&self, items: &[u8], string_max: usize) -> Result<Value, String> {
        let mut items = Gathered {
            input: Input {
                bytes: items,
                at: 0,
                string_max,
            },
            unpacked: Vec::new(),
        };
        let value = (self.row.load)(self.version, &mut items)?;
        match items.next()? {
            None => Ok(value),
            Some(_) => Err("trailing items after the value".into()),
        }
    }
}

struct Gathered<'a> {
    input: Input<'a>,
    unpacked: Vec<u8>,
}

impl Gathered<'_> {
    fn item(&mut self) -> Result<Item<'_>, Stop> {
        let input = &mut self.input;
        Ok(match input.length()? {
            op::FLOAT => Item::Float(f32::from_le_bytes(input.array()?)),
            op::DOUBLE => Item::Double(f64::from_le_bytes(input.array()?)),
            op::STRING => Item::String(match input.text(&mut self.unpacked)? {
                Text::Bytes(bytes) => Cow::Borrowed(bytes),
                Text::Int(value) => Cow::Owned(value.to_string().into_bytes()),
                Text::Unpacked => Cow::Borrowed(&self.unpacked),
            }),
            _ => Item::Integer(input.length()?),
        })
    }
}

impl LoadItems for Gathered<'_> {
    fn next(&mut self) -> Result<Option<Item<'_>>, String> {
        if self.input.at == self.input.bytes.len() {
            return Ok(None);
        }
        // Only complete items were buffered, so `More` is not expected here.
        self.item().map(Some).map_err(|stop| match stop {
            Stop::Bad(reason) => reason,
            Stop::More(_) => "an item is truncated".into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The type name of valkey-json values must convert to its known type id and back.
    #[test]
    fn type_names_round_trip_through_ids() {
        let id = type_id("ReJSON-RL", 3);
        assert_eq!(id, 0x45e2_5238_df91_2c03);
        assert_eq!(type_name(id), "ReJSON-RL");
    }
}
