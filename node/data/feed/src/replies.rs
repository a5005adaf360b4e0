//! The replies to `HOLDFAST LOG`. Each is one bulk string, in RESP2 and RESP3.

use crate::codec::{Fields, VERSION, put_position, put_ranges, put_slots};
use crate::{Malformed, Position, Record, ShardSlots};
use bytes::{BufMut, Bytes};
use holdfast_ids::SlotRanges;
use std::str::FromStr;
use std::sync::Arc;

/// Consecutive records.
///
/// ```text
/// u8 version | slots | position next | u8 has more | time | u32 n | n × record | clock notes
///
/// clock note  u64 index | time | time jumped from
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The slot state before the first record.
    pub slots: Arc<ShardSlots>,
    pub records: Vec<Record>,
    /// Where to continue. It is the end of an entry, and can advance even without records.
    pub next: Position,
    /// Whether the size limit ended the batch before the node's last committed entry.
    pub has_more: bool,
    /// The progress marker: every write that was acknowledged before this Unix time is at or before
    /// `next`. Only a primary with a valid lease sets it, and only at the end of the log.
    pub complete_ms: Option<u64>,
    /// In the order of the log. Earlier versions send none, and ignore them.
    pub clocks: Vec<ClockNote>,
}

/// The shard's clock at an entry that follows a jump, or whose commit time is ahead of the clock.
/// The entry need not have a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockNote {
    pub index: u64,
    pub time_ms: u64,
    /// What the clock would show without its jump since the previous entry.
    pub jumped_from_ms: Option<u64>,
}

impl Batch {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        put_slots(&mut out, &self.slots);
        put_position(&mut out, self.next);
        out.put_u8(self.has_more.into());
        out.put_u64_le(self.complete_ms.unwrap_or(0));
        out.put_u32_le(self.records.len() as u32);
        // What follows a large record must not double the buffer.
        let records: usize = self.records.iter().map(Record::encoded_len).sum();
        out.reserve_exact(records + self.clocks.len() * 3 * size_of::<u64>());
        for record in &self.records {
            record.encode(&mut out);
        }
        for note in &self.clocks {
            out.put_u64_le(note.index);
            out.put_u64_le(note.time_ms);
            out.put_u64_le(note.jumped_from_ms.unwrap_or(0));
        }
        out
    }

    pub fn decode(mut input: Bytes) -> Result<Batch, Malformed> {
        let mut fields = Fields(&mut input);
        fields.version()?;
        let mut batch = Batch {
            slots: fields.slots()?,
            next: fields.position()?,
            has_more: fields.array()? != [0],
            complete_ms: fields.time()?,
            records: (0..fields.u32()?)
                .map(|_| Record::decode(fields.0))
                .collect::<Result<_, _>>()?,
            clocks: Vec::new(),
        };
        while !fields.0.is_empty() {
            batch.clocks.push(ClockNote {
                index: fields.u64()?,
                time_ms: fields.u64()?,
                jumped_from_ms: fields.time()?,
            });
        }
        Ok(batch)
    }

    /// Returns where to continue, if the start of an encoded batch shows that it has more.
    pub fn continuation(start: &[u8]) -> Option<Position> {
        let mut input = Bytes::copy_from_slice(start);
        let mut fields = Fields(&mut input);
        fields.version().ok()?;
        fields.slots().ok()?;
        let next = fields.position().ok()?;
        (fields.array().ok()? != [0]).then_some(next)
    }

    /// Returns a copy in which the records have the clock's times instead of their commit times.
    pub fn with_clock_times(&self) -> Batch {
        let mut batch = self.clone();
        for record in &mut batch.records {
            let found = self
                .clocks
                .binary_search_by_key(&record.index, |it| it.index);
            if let Ok(at) = found {
                record.time_ms = Some(self.clocks[at].time_ms);
            }
        }
        batch
    }
}

/// A pinned snapshot, which is an RDB file. It includes expired keys and the keys of hidden slots.
///
/// ```text
/// u8 version | u64 id | u64 length | position | time | slots | ranges emptied | [time clock]
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// Names the pin on the node that replied.
    pub id: u64,
    /// The file's length in bytes.
    pub len: u64,
    /// The end of the last entry whose writes are in the file.
    pub position: Position,
    /// The Unix time from which the shard had this data, if known.
    pub time_ms: Option<u64>,
    /// The slot state at `position`.
    pub slots: Arc<ShardSlots>,
    /// The slots whose keys in the file must be ignored, because they were deleted by `position`.
    pub emptied: SlotRanges,
    /// The shard's clock at `position`, if it was before `time_ms`.
    pub clock_ms: Option<u64>,
}

impl Snapshot {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.put_u64_le(self.id);
        out.put_u64_le(self.len);
        put_position(&mut out, self.position);
        out.put_u64_le(self.time_ms.unwrap_or(0));
        put_slots(&mut out, &self.slots);
        put_ranges(&mut out, &self.emptied);
        if let Some(clock_ms) = self.clock_ms {
            out.put_u64_le(clock_ms);
        }
        out
    }

    pub fn decode(mut input: Bytes) -> Result<Snapshot, Malformed> {
        let mut fields = Fields(&mut input);
        fields.version()?;
        Ok(Snapshot {
            id: fields.u64()?,
            len: fields.u64()?,
            position: fields.position()?,
            time_ms: fields.time()?,
            slots: fields.slots()?,
            emptied: fields.ranges()?,
            clock_ms: match fields.0.is_empty() {
                true => None,
                false => fields.time()?,
            },
        })
    }
}

/// What a node has of its shard's log, encoded as `name:value` lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogInfo {
    /// The earliest position from which the node can continue.
    pub first: Position,
    /// The end of the last entry that the node knows to be committed.
    pub last: Position,
    /// The position of the oldest usable snapshot. Only later writes can be undone.
    pub oldest_snapshot: Option<Position>,
    /// Whether the node is the primary and has a valid lease.
    pub is_primary: bool,
    /// If not, the shard holds all keys, whatever its slot state.
    pub is_cluster: bool,
    /// The node's Unix time.
    pub now_ms: u64,
}

impl LogInfo {
    pub fn encode(&self) -> Vec<u8> {
        let oldest = self.oldest_snapshot.map_or("-".into(), |it| it.to_string());
        let LogInfo {
            first,
            last,
            now_ms,
            ..
        } = self;
        let (primary, cluster) = (u8::from(self.is_primary), u8::from(self.is_cluster));
        format!(
            "first:{first}\r\nlast:{last}\r\noldest_snapshot:{oldest}\r\nprimary:{primary}\r\n\
             cluster:{cluster}\r\nnow_ms:{now_ms}\r\n"
        )
        .into_bytes()
    }

    pub fn decode(input: Bytes) -> Result<LogInfo, Malformed> {
        fn field<T: FromStr>(text: &str, name: &str) -> Result<T, Malformed> {
            let value = text
                .lines()
                .find_map(|it| it.strip_prefix(name)?.strip_prefix(':'));
            value
                .and_then(|it| it.parse().ok())
                .ok_or(Malformed("reply to HOLDFAST LOG INFO"))
        }
        let text = &String::from_utf8_lossy(&input);
        Ok(LogInfo {
            first: field(text, "first")?,
            last: field(text, "last")?,
            oldest_snapshot: field(text, "oldest_snapshot").ok(),
            is_primary: field::<u8>(text, "primary")? != 0,
            is_cluster: field::<u8>(text, "cluster")? != 0,
            now_ms: field(text, "now_ms")?,
        })
    }
}
