//! The fields of the binary encodings. Integers are little-endian.
//!
//! ```text
//! time      u64 Unix milliseconds, 0 if unknown
//! position  20 B shard | u64 index | u32 tag | u32 place
//! ranges    u16 n | n × { u16 first | u16 last }
//! slots     u32 length | ShardSlots::encode
//! ```

use crate::{Malformed, Position, ShardSlots, Tag};
use bytes::{Buf, BufMut, Bytes};
use holdfast_ids::{ShardId, SlotRanges};
use std::sync::Arc;

pub const VERSION: u8 = 1;
const TRUNCATED: Malformed = Malformed("log data: it is truncated");

pub fn put_position(out: &mut Vec<u8>, position: Position) {
    out.put_slice(&position.shard.0);
    out.put_u64_le(position.index);
    out.put_u32_le(position.tag.0);
    out.put_u32_le(position.place);
}

pub fn put_ranges(out: &mut Vec<u8>, slots: &SlotRanges) {
    out.put_u16_le(slots.ranges().len() as u16);
    for &(first, last) in slots.ranges() {
        out.put_u16_le(first);
        out.put_u16_le(last);
    }
}

pub fn put_slots(out: &mut Vec<u8>, slots: &ShardSlots) {
    let encoded = slots.encode();
    out.put_u32_le(encoded.len() as u32);
    out.put_slice(&encoded);
}

/// Consumes fields from the front of a buffer.
pub struct Fields<'a>(pub &'a mut Bytes);

impl Fields<'_> {
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let array = *self.0.first_chunk().ok_or(TRUNCATED)?;
        self.0.advance(N);
        Ok(array)
    }

    pub fn bytes(&mut self, len: u64) -> Result<Bytes, Malformed> {
        let len = usize::try_from(len).ok().filter(|len| *len <= self.0.len());
        Ok(self.0.split_to(len.ok_or(TRUNCATED)?))
    }

    pub fn version(&mut self) -> Result<(), Malformed> {
        match self.array()? {
            [VERSION] => Ok(()),
            _ => Err(Malformed("log data: its format version is unknown")),
        }
    }

    fn u16(&mut self) -> Result<u16, Malformed> {
        self.array().map(u16::from_le_bytes)
    }

    pub fn u32(&mut self) -> Result<u32, Malformed> {
        self.array().map(u32::from_le_bytes)
    }

    pub fn u64(&mut self) -> Result<u64, Malformed> {
        self.array().map(u64::from_le_bytes)
    }

    pub fn time(&mut self) -> Result<Option<u64>, Malformed> {
        Ok(Some(self.u64()?).filter(|ms| *ms != 0))
    }

    pub fn position(&mut self) -> Result<Position, Malformed> {
        Ok(Position::after(ShardId(self.array()?), self.u64()?, Tag(self.u32()?)).at(self.u32()?))
    }

    pub fn ranges(&mut self) -> Result<SlotRanges, Malformed> {
        let ranges = (0..self.u16()?).map(|_| Ok((self.u16()?, self.u16()?)));
        let ranges = ranges.collect::<Result<Vec<_>, _>>()?;
        if ranges.is_empty() {
            return Ok(SlotRanges::default());
        }
        SlotRanges::new(&ranges).map_err(|_| Malformed("slot ranges"))
    }

    pub fn slots(&mut self) -> Result<Arc<ShardSlots>, Malformed> {
        let len = self.u32()?;
        let slots = ShardSlots::decode(&self.bytes(len.into())?);
        slots.map(Arc::new).map_err(|_| Malformed("slot state"))
    }
}
