//! Wire encoding of messages between shards. Numbers are little-endian; byte strings and lists are
//! length-prefixed.

use holdfast_aggregate::{Result, Text, Value};
use holdfast_ids::{SLOTS, SlotSet};

use crate::query::reader::Format;

pub(crate) const UNREADABLE: &str = "ERR The message of another shard cannot be read";
/// Nesting limit for decoded values, above any depth that JSON documents and pipelines can produce.
const DEPTH_MAX: usize = 1024;

#[derive(Default)]
pub(crate) struct Writer(pub Vec<u8>);

impl Writer {
    pub fn byte(&mut self, byte: u8) {
        self.0.push(byte);
    }

    pub fn flag(&mut self, flag: bool) {
        self.byte(flag.into());
    }

    /// Writes a varint, seven bits per byte.
    pub fn number(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.byte(number as u8 | 0x80);
            number >>= 7;
        }
        self.byte(number as u8);
    }

    pub fn count(&mut self, count: usize) {
        self.number(count as u64);
    }

    pub fn float(&mut self, number: f64) {
        self.0.extend(number.to_le_bytes());
    }

    pub fn bytes(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.0.extend_from_slice(bytes);
    }

    pub fn list<T>(&mut self, items: &[T], mut each: impl FnMut(&mut Writer, &T)) {
        self.count(items.len());
        items.iter().for_each(|item| each(self, item));
    }

    pub fn option<T>(&mut self, item: Option<T>, write: impl FnOnce(&mut Writer, T)) {
        self.flag(item.is_some());
        if let Some(item) = item {
            write(self, item);
        }
    }

    pub fn slots(&mut self, slots: &SlotSet) {
        self.list(&slots.ranges().collect::<Vec<_>>(), |out, (first, last)| {
            out.number((*first).into());
            out.number((*last).into());
        });
    }

    pub fn format(&mut self, format: Format) {
        self.byte(match format {
            Format::First => 0,
            Format::All => 1,
            Format::Expanded => 2,
        });
    }

    pub fn fields(&mut self, fields: &[(Text, Value)]) {
        self.list(fields, |out, (name, value)| {
            out.bytes(name);
            out.value(value);
        });
    }

    pub fn value(&mut self, value: &Value) {
        match value {
            Value::Null => self.byte(0),
            Value::Number(number) => {
                self.byte(1);
                self.float(*number);
            }
            Value::Text(text) => {
                self.byte(2);
                self.bytes(text);
            }
            Value::List(items) => {
                self.byte(3);
                self.list(items, Writer::value);
            }
            Value::Map(fields) => {
                self.byte(4);
                self.fields(fields);
            }
            Value::Dual(both) => {
                self.byte(5);
                self.value(&both.0);
                self.value(&both.1);
            }
        }
    }
}

pub(crate) struct Reader<'a> {
    rest: &'a [u8],
    depth: usize,
}

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader {
            rest: bytes,
            depth: 0,
        }
    }

    /// Returns the unread bytes.
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (array, rest) = self.rest.split_first_chunk().ok_or(UNREADABLE)?;
        self.rest = rest;
        Ok(*array)
    }

    pub fn byte(&mut self) -> Result<u8> {
        self.array().map(|[byte]| byte)
    }

    pub fn flag(&mut self) -> Result<bool> {
        Ok(self.byte()? != 0)
    }

    pub fn number(&mut self) -> Result<u64> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(UNREADABLE.into())
    }

    pub fn count(&mut self) -> Result<usize> {
        usize::try_from(self.number()?).map_err(|_| UNREADABLE.into())
    }

    pub fn float(&mut self) -> Result<f64> {
        self.array().map(f64::from_le_bytes)
    }

    pub fn bytes(&mut self) -> Result<&'a [u8]> {
        let len = self.count()?;
        Ok(self.rest.split_off(..len).ok_or(UNREADABLE)?)
    }

    /// Reads the length of a list, and deducts the memory of its decoded items from `room`.
    pub fn count_within(&mut self, item_bytes: usize, room: &mut usize) -> Result<usize> {
        let count = self.count()?;
        crate::query::check_room(count.saturating_mul(item_bytes), *room)?;
        *room -= count * item_bytes;
        Ok(count)
    }

    /// Reads a list. Each item must consume at least one byte, so that a corrupt count cannot cause
    /// an unbounded loop.
    pub fn list<T>(&mut self, mut each: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        (0..self.count()?).map(|_| each(self)).collect()
    }

    pub fn option<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T>) -> Result<Option<T>> {
        self.flag()?.then(|| read(self)).transpose()
    }

    pub fn slot(&mut self) -> Result<u16> {
        let slot = u16::try_from(self.number()?).ok();
        Ok(slot.filter(|it| *it < SLOTS).ok_or(UNREADABLE)?)
    }

    pub fn slots(&mut self) -> Result<SlotSet> {
        let ranges = self.list(|it| Ok((it.slot()?, it.slot()?)))?;
        Ok(SlotSet::from_ranges(ranges))
    }

    pub fn format(&mut self) -> Result<Format> {
        let all = [Format::First, Format::All, Format::Expanded];
        Ok(*all.get(usize::from(self.byte()?)).ok_or(UNREADABLE)?)
    }

    pub fn fields(&mut self) -> Result<Vec<(Text, Value)>> {
        self.list(|it| Ok((it.bytes()?.into(), it.value()?)))
    }

    pub fn value(&mut self) -> Result<Value> {
        self.depth += 1;
        let value = match self.byte()? {
            _ if self.depth > DEPTH_MAX => return Err(UNREADABLE.into()),
            0 => Value::Null,
            1 => Value::Number(self.float()?),
            2 => Value::text(self.bytes()?),
            3 => Value::List(self.list(Reader::value)?.into()),
            4 => Value::Map(self.fields()?.into()),
            5 => Value::Dual((self.value()?, self.value()?).into()),
            _ => return Err(UNREADABLE.into()),
        };
        self.depth -= 1;
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_and_truncated_input_fails() {
        let map = Value::Map([(Text::from(&b"k"[..]), Value::Null)].into());
        let list = Value::List([Value::text(&[7; 300]), map].into());
        let value = Value::Dual((Value::Number(-1.5), list).into());
        let mut out = Writer::default();
        out.value(&value);
        let read = Reader::new(&out.0).value().expect("a value");
        assert_eq!(format!("{read:?}"), format!("{value:?}"));
        for len in 0..out.0.len() {
            assert!(Reader::new(&out.0[..len]).value().is_err(), "{len}");
        }
        assert!(Reader::new(&[3, 0xff, 0xff, 0xff, 0x7f]).value().is_err());
    }
}
