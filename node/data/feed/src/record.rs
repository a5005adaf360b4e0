//! Records, which have the same encoding on the wire and in an archive. The container provides the
//! checksum.
//!
//! ```text
//! u64 length of the body | u8 version | u8 kind | u64 index | u32 tag | time | body
//!
//! kind 1  commands in RESP
//! kind 2  slots | ranges gained | ranges lost | ranges emptied | 20 B peer | 20 B job, 0 if none
//! ```

use crate::codec::{Fields, VERSION, put_ranges, put_slots};
use crate::{Malformed, Position, ShardSlots, Tag};
use bytes::{BufMut, Bytes};
use holdfast_ids::{JobId, ShardId, SlotRanges};
use std::sync::Arc;

const EFFECTS: u8 = 1;
const SLOTS: u8 = 2;

/// A committed entry that changed keys or slots. Other entries have no record, so indexes are not
/// consecutive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub index: u64,
    pub tag: Tag,
    /// The primary's Unix time when it logged the entry, unless it ran a version without commit
    /// times. Times from earlier versions can decrease, as clocks do.
    pub time_ms: Option<u64>,
    pub body: Body,
    /// Marks the effects that no command asked for, such as expiry. Only the change stream uses
    /// this field, and it is not encoded.
    pub causes: Bytes,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Whole commands and transactions in RESP, for `Engine::apply` with a fresh `ApplyState`. They
    /// include writes to hidden slots.
    Effects(Bytes),
    Slots(SlotChange),
}

/// The outcome of a change to the shard's slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotChange {
    /// The complete state after the change.
    pub state: Arc<ShardSlots>,
    /// The slots that the shard owns from now on.
    pub gained: SlotRanges,
    /// The slots that the shard no longer owns.
    pub lost: SlotRanges,
    /// The slots whose keys the change deletes.
    pub emptied: SlotRanges,
    /// The shard that the gained slots came from, or that the lost slots went to.
    pub peer: Option<ShardId>,
    /// The migration, which has the same ID on both shards.
    pub job: Option<JobId>,
}

impl Record {
    /// The encoded length of a record without its body.
    pub const HEADER_BYTES: usize = 30;

    /// Returns the position after this record.
    pub fn end(&self, shard: ShardId) -> Position {
        Position::after(shard, self.index, self.tag)
    }

    /// Returns the number of bytes that [`Record::encode`] appends.
    pub(crate) fn encoded_len(&self) -> usize {
        const HEAD_BYTES: usize = 30;
        if let Body::Effects(effects) = &self.body {
            return HEAD_BYTES + effects.len();
        }
        let mut out = Vec::new();
        self.encode(&mut out);
        out.len()
    }

    /// Appends the record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut slots = Vec::new();
        let (kind, body) = match &self.body {
            Body::Effects(effects) => (EFFECTS, &effects[..]),
            Body::Slots(change) => {
                put_slots(&mut slots, &change.state);
                for ranges in [&change.gained, &change.lost, &change.emptied] {
                    put_ranges(&mut slots, ranges);
                }
                slots.put_slice(&change.peer.unwrap_or(ShardId::NONE).0);
                slots.put_slice(&change.job.unwrap_or_default().0);
                (SLOTS, &slots[..])
            }
        };
        out.put_u64_le(body.len() as u64);
        out.put_slice(&[VERSION, kind]);
        out.put_u64_le(self.index);
        out.put_u32_le(self.tag.0);
        out.put_u64_le(self.time_ms.unwrap_or(0));
        out.put_slice(body);
    }

    /// Removes one record from the front of `input`, without copying its effects.
    pub fn decode(input: &mut Bytes) -> Result<Record, Malformed> {
        let mut fields = Fields(input);
        let len = fields.u64()?;
        fields.version()?;
        let [kind] = fields.array()?;
        let (index, tag, time_ms) = (fields.u64()?, Tag(fields.u32()?), fields.time()?);
        let mut body = fields.bytes(len)?;
        let body = match kind {
            EFFECTS => Body::Effects(body),
            SLOTS => {
                let mut fields = Fields(&mut body);
                Body::Slots(SlotChange {
                    state: fields.slots()?,
                    gained: fields.ranges()?,
                    lost: fields.ranges()?,
                    emptied: fields.ranges()?,
                    peer: Some(ShardId(fields.array()?)).filter(|it| *it != ShardId::NONE),
                    job: Some(JobId(fields.array()?)).filter(|it| *it != JobId::default()),
                })
            }
            _ => return Err(Malformed("log record: its kind is unknown")),
        };
        Ok(Record {
            index,
            tag,
            time_ms,
            body,
            causes: Bytes::new(),
        })
    }
}
