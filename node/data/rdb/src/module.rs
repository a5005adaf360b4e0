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
use crate::long::{Collector, LongString, SHORT_MAX};
use crate::spool::Spool;
use holdfast_engine::Value;
use holdfast_engine::boxed::{self, BoxedValue, Item, LoadItems, NAME_LETTERS, SaveItems, TypeRow};
use std::borrow::Cow;

pub(crate) mod op {
    pub const EOF: u64 = 0;
    pub const SINT: u64 = 1;
    pub const UINT: u64 = 2;
    pub const FLOAT: u64 = 3;
    pub const DOUBLE: u64 = 4;
    pub const STRING: u64 = 5;
}

const VERSION_BITS: u32 = 10;
/// Upper bound on the encoded size of any item but a long string, including its header.
const ITEM_MAX: usize = SHORT_MAX + 32;

pub(crate) fn type_name(id: u64) -> String {
    let letter = |n: u32| NAME_LETTERS[(id >> (VERSION_BITS + 6 * n) & 63) as usize];
    (0..9).rev().map(|n| char::from(letter(n))).collect()
}

pub(crate) fn type_version(id: u64) -> u16 {
    (id & ((1 << VERSION_BITS) - 1)) as u16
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

    fn admits(&mut self, len: usize) -> bool {
        // The value's buffer and the draft both grow by doubling.
        self.0.admits(4, len)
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

/// Reads the start of an item. Returns its kind and the number of its remaining bytes.
pub(crate) fn item_header(input: &mut Input<'_>) -> Result<(Skipped, usize), Stop> {
    Ok(match input.length()? {
        op::EOF => (Skipped::End, 0),
        op::SINT | op::UINT if input.length()? == 0 => (Skipped::Zero, 0),
        op::SINT | op::UINT => (Skipped::Item, 0),
        op::FLOAT => (Skipped::Item, 4),
        op::DOUBLE => (Skipped::Item, 8),
        op::STRING => {
            let (len, _) = input.string_header()?;
            (Skipped::Item, input.string_length(len)?)
        }
        other => return Err(Stop::Bad(format!("unknown module opcode {other}"))),
    })
}

/// Returns the decompressed length of the next item, if it is a compressed string.
fn unpacked_len(mut input: Input<'_>) -> Option<u64> {
    input.length().ok().filter(|it| *it == op::STRING)?;
    input.string_header().ok()?.1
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
    items: Spool,
    /// The number of bytes of the current item that have not arrived yet.
    missing: usize,
}

impl ModuleDecoder {
    /// Creates a decoder for the module type `id`. Returns `None` if the type is unknown.
    pub fn new(id: u64) -> Option<Self> {
        let name = type_name(id);
        let row = boxed::types().find(|row| row.name == name)?;
        Some(ModuleDecoder {
            row,
            version: type_version(id),
            items: Spool::default(),
            missing: 0,
        })
    }

    pub fn type_name(&self) -> &'static str {
        self.row.name
    }

    /// Consumes the items in `input`. Returns the value once the end marker is reached.
    pub fn step(&mut self, input: &mut Input<'_>) -> Result<Option<Value>, Stop> {
        let (start, mut unpacked) = (input.at, 0u64);
        loop {
            // If the item stays incomplete, this exhausts the input, so no header is read below.
            let arrived = self.missing.min(input.bytes.len() - input.at);
            self.missing -= arrived;
            input.at += arrived;
            let consumed = &input.bytes[start..input.at];
            unpacked = unpacked.saturating_add(unpacked_len(Input { ..*input }).unwrap_or(0));
            input.check_room(unpacked)?;
            match item_header(input) {
                Ok((Skipped::End, _)) => return self.load(consumed, input.string_max).map(Some),
                Ok((Skipped::Zero | Skipped::Item, len)) => self.missing = len,
                Err(Stop::More(_)) if !consumed.is_empty() => {
                    input.at = start + consumed.len();
                    self.items.push(consumed)?;
                    return Ok(None);
                }
                Err(stop) => return Err(stop),
            }
        }
    }

    /// Loads the value from the buffered bytes, followed by `last`.
    fn load(&mut self, mut last: &[u8], string_max: usize) -> Result<Value, Stop> {
        if !self.items.is_empty() {
            self.items.push(std::mem::take(&mut last))?;
        }
        let mut items = Gathered {
            window: Cow::Borrowed(last),
            at: 0,
            rest: std::mem::take(&mut self.items),
            string_max,
            unpacked: Vec::new(),
        };
        let value = (self.row.load)(self.version, &mut items).map_err(Stop::Bad)?;
        match items.is_at_end() {
            true => Ok(value),
            false => Err("trailing items after the value".into()),
        }
    }
}

/// The complete items of a value: those in `window` from `at` on, followed by `rest`.
struct Gathered<'a> {
    window: Cow<'a, [u8]>,
    at: usize,
    rest: Spool,
    string_max: usize,
    unpacked: Vec<u8>,
}

impl Gathered<'_> {
    fn is_at_end(&self) -> bool {
        self.at == self.window.len() && self.rest.is_empty()
    }

    /// Calls `read` with at least [`ITEM_MAX`] bytes of input, or with all that is left, and with a
    /// buffer for decompression.
    fn read<'s, T>(
        &'s mut self,
        read: impl FnOnce(&mut Input<'s>, &'s mut Vec<u8>) -> Result<T, Stop>,
    ) -> Result<T, String> {
        while self.window.len() - self.at < ITEM_MAX && !self.rest.is_empty() {
            let window = self.window.to_mut();
            window.drain(..std::mem::take(&mut self.at));
            self.rest.pop_into(window);
        }
        let mut input = Input {
            bytes: &self.window,
            at: self.at,
            string_max: self.string_max,
        };
        let result = read(&mut input, &mut self.unpacked);
        self.at = input.at;
        result.map_err(|stop| match stop {
            Stop::Bad(reason) => reason,
            // Not expected, because all items are complete.
            Stop::More(_) => "an item is truncated".into(),
        })
    }

    /// Reads the header of the next item if it is a long string.
    fn long_string(&mut self) -> Result<Option<LongString>, String> {
        self.read(|input, _| {
            let start = input.at;
            if matches!(input.length(), Ok(op::STRING))
                && let Some(string) = LongString::begin(input)?
            {
                return Ok(Some(string));
            }
            input.at = start;
            Ok(None)
        })
    }
}

pub(crate) fn short_item<'a>(
    input: &mut Input<'a>,
    unpacked: &'a mut Vec<u8>,
) -> Result<Item<'a>, Stop> {
    Ok(match input.length()? {
        op::FLOAT => Item::Float(f32::from_le_bytes(input.array()?)),
        op::DOUBLE => Item::Double(f64::from_le_bytes(input.array()?)),
        op::STRING => Item::String(match input.text(unpacked)? {
            Text::Bytes(bytes) => Cow::Borrowed(bytes),
            Text::Int(value) => Cow::Owned(value.to_string().into_bytes()),
            Text::Unpacked => Cow::Borrowed(unpacked),
        }),
        _ => Item::Integer(input.length()?),
    })
}

impl LoadItems for Gathered<'_> {
    fn next(&mut self) -> Result<Option<Item<'_>>, String> {
        if self.is_at_end() {
            return Ok(None);
        }
        let Some(string) = self.long_string()? else {
            return self.read(short_item).map(Some);
        };
        let mut collector = Collector::new(b"", string);
        while !collector.is_complete() {
            self.read(|input, _| collector.step(input))?;
        }
        Ok(Some(Item::String(Cow::Owned(collector.take()))))
    }

    fn pieces(&mut self, each: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        let Some(mut string) = self.long_string()? else {
            return self.string().map(|bytes| each(&bytes));
        };
        while !string.is_complete() {
            self.read(|input, _| string.piece(input).map(&mut *each))?;
        }
        Ok(())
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
