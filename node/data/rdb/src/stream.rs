//! The RDB encoding of streams, in all five versions.
//!
//! ```text
//! | nodes | (first id: 16 bytes as a string, listpack as a string) … | length | last id |
//! | first id | greatest deleted id | entries added |                                           from version 2 on
//! | groups | (name | last id | entries read, from version 2 on
//!          | pending | (id: 16 bytes | time | deliveries) …
//!          | consumers | (name | seen | active, from version 3 on | pending | (id: 16 bytes) …) …
//!          | released, from version 5 on | (id: 16 bytes) …) … |
//! | idempotency records |                                                                      from version 4 on
//! ```
//!
//! Numbers use the RDB length encoding, except for times, which are 8-byte Unix milliseconds.
//!
//! Valkey reads only versions 1 to 3, so version 5 is written only for Redis 8.8. The older versions
//! carry the same state by means of *marked* counts, which use the 64-bit length encoding although
//! they are small. Other servers read them as ordinary counts.
//!
//! - A marked count of groups means that auxiliary fields follow the value; see [`idempotency`].
//! - A marked count of consumers means that the first consumer is a placeholder. Its pending entries
//!   are the released ones, in order of release.

mod idempotency;

use crate::decode::{Input, Stop, broken};
use crate::draft::Draft;
use crate::encode::{Dialect, PIECE_BYTES, PIECE_ELEMENTS, length, string};
use crate::format::{RdbVersion, kind};
use holdfast_engine::types::StreamValue;
use holdfast_engine::types::stream_entries::StreamCounters;
use holdfast_engine::types::stream_group::{ConsumerId, StreamGroup};
use holdfast_engine::types::stream_id::StreamId;
use holdfast_engine::types::stream_idempotency::Idempotency;
use holdfast_engine::types::stream_node::Node;
use idempotency::RecordDecoder;

/// The first byte of a 64-bit length.
const LENGTH_64: u8 = 0x81;

fn put_count(out: &mut Draft, count: usize, is_marked: bool) {
    if !is_marked {
        return length(out, count as u64);
    }
    out.push(LENGTH_64);
    out.extend_from_slice(&(count as u64).to_be_bytes());
}

/// Reads a count, and whether it is marked.
fn count(input: &mut Input<'_>) -> Result<(u64, bool), Stop> {
    let is_marked = input.bytes.get(input.at) == Some(&LENGTH_64);
    Ok((input.length()?, is_marked))
}

fn put_id(out: &mut Draft, id: StreamId) {
    length(out, id.ms);
    length(out, id.seq);
}

/// Writes the parts of a stream that follow its nodes. The parts are numbered so that writing can
/// pause and resume at any of them.
struct Parts<'a> {
    out: &'a mut Draft,
    start: usize,
    /// The number of the first part to write.
    from: usize,
    number: usize,
}

/// The number of the part at which writing must resume.
struct Pause(usize);

impl Parts<'_> {
    fn part(&mut self, write: impl FnOnce(&mut Draft)) -> Result<(), Pause> {
        if self.number >= self.from {
            if self.out.len() - self.start > PIECE_BYTES {
                return Err(Pause(self.number));
            }
            write(self.out);
        }
        self.number += 1;
        Ok(())
    }

    /// Writes `len` elements as parts of [`PIECE_ELEMENTS`] elements each.
    fn elements(
        &mut self,
        len: usize,
        mut write: impl FnMut(&mut Draft, usize),
    ) -> Result<(), Pause> {
        (0..len)
            .step_by(PIECE_ELEMENTS)
            .try_for_each(|first| self.part(|out| write(out, first)))
    }
}

/// Appends the chunk of a stream that starts at `from`. See `encode::piece`.
pub(crate) fn piece(
    out: &mut Draft,
    stream: &StreamValue,
    from: usize,
    dialect: Dialect,
) -> Option<usize> {
    let nodes = stream.entries.nodes_len();
    if from == 0 {
        length(out, nodes as u64);
    }
    let start = out.len();
    let mut listpack = Vec::new();
    for (n, (first, node)) in (from..).zip(stream.entries.nodes_from(from)) {
        if out.len() - start > PIECE_BYTES {
            return Some(n);
        }
        out.string(&first.to_bytes());
        if !out.admits(2, node.byte_len()) {
            return None;
        }
        listpack.clear();
        listpack.reserve_exact(node.byte_len());
        node.write_listpack(&mut listpack);
        out.string(&listpack);
    }
    let mut parts = Parts {
        out,
        start,
        from,
        number: nodes,
    };
    write_metadata(&mut parts, stream, dialect)
        .err()
        .map(|Pause(at)| at)
}

/// Writes the counters, the consumer groups and the idempotency records.
fn write_metadata(
    parts: &mut Parts<'_>,
    stream: &StreamValue,
    Dialect { version, retention }: Dialect,
) -> Result<(), Pause> {
    let is_native = version == RdbVersion::V14;
    let has_fields = !is_native && stream.has_redis8_state();
    let counters = stream.entries.counters();
    parts.part(|out| {
        length(out, counters.len);
        put_id(out, counters.last_id);
        put_id(out, counters.first_id.unwrap_or_default());
        put_id(out, counters.max_deleted_id);
        length(out, counters.entries_added);
        put_count(out, stream.groups.len(), has_fields);
    })?;
    for (name, group) in stream.groups.iter() {
        let pending = group.pending();
        parts.part(|out| {
            string(out, name);
            put_id(out, group.last_id);
            length(out, group.entries_read as u64);
            length(out, pending.len() as u64);
        })?;
        parts.elements(pending.len(), |out, first| {
            let some = pending.iter_from(pending.nth(first));
            for (id, p) in some.take(PIECE_ELEMENTS) {
                out.extend_from_slice(&id.to_bytes());
                out.extend_from_slice(&p.delivered_ms.to_le_bytes());
                length(out, p.deliveries);
            }
        })?;
        write_consumers(parts, group, version)?;
    }
    match &stream.idempotency {
        Some(state) => idempotency::write(parts, state, !is_native),
        None if is_native => idempotency::write(parts, &Idempotency::new(retention), false),
        None if has_fields => parts.part(idempotency::write_empty),
        None => Ok(()),
    }
}

/// Writes a group's consumers and its released entries.
fn write_consumers(
    parts: &mut Parts<'_>,
    group: &StreamGroup,
    version: RdbVersion,
) -> Result<(), Pause> {
    let put_consumer = |out: &mut Draft, name: &[u8], seen_ms: i64, active_ms: i64| {
        string(out, name);
        out.extend_from_slice(&seen_ms.to_le_bytes());
        if version != RdbVersion::V10 {
            out.extend_from_slice(&active_ms.to_le_bytes());
        }
    };
    let has_placeholder = version != RdbVersion::V14 && group.released_len() > 0;
    let consumers = group.consumers_len() + usize::from(has_placeholder);
    parts.part(|out| put_count(out, consumers, has_placeholder))?;
    if has_placeholder {
        let mut name = Vec::new();
        while group.find(&name).is_some() {
            name.push(b'-');
        }
        parts.part(|out| put_consumer(out, &name, 0, -1))?;
        write_released(parts, group)?;
    }
    for consumer in group.consumers() {
        let own = &consumer.pending;
        parts.part(|out| {
            put_consumer(out, &consumer.name, consumer.seen_ms, consumer.active_ms);
            length(out, own.len() as u64);
        })?;
        parts.elements(own.len(), |out, first| {
            for (id, ()) in own.iter_from(own.nth(first)).take(PIECE_ELEMENTS) {
                out.extend_from_slice(&id.to_bytes());
            }
        })?;
    }
    if version == RdbVersion::V14 {
        write_released(parts, group)?;
    }
    Ok(())
}

fn write_released(parts: &mut Parts<'_>, group: &StreamGroup) -> Result<(), Pause> {
    parts.part(|out| length(out, group.released_len() as u64))?;
    parts.elements(group.released_len(), |out, first| {
        for id in group.released_from(first).take(PIECE_ELEMENTS) {
            out.extend_from_slice(&id.to_bytes());
        }
    })
}

enum Stage {
    Nodes { left: u64 },
    Counters,
    Groups { left: u64 },
    Records(RecordDecoder),
}

/// The state of a partially decoded consumer group.
struct GroupDecoder {
    name: Vec<u8>,
    group: StreamGroup,
    pending_left: u64,
    consumers_left: Option<u64>,
    /// The current consumer and the number of its pending entries left to read. Released entries
    /// have no consumer.
    consumer: (Option<ConsumerId>, u64),
    /// Whether the next consumer is the placeholder for released entries.
    expects_placeholder: bool,
    /// Whether the count of released entries has yet to be read.
    expects_released: bool,
}

/// The state of a partially decoded stream.
pub(crate) struct StreamDecoder {
    version: u8,
    /// Whether idempotency records follow the value in auxiliary fields.
    has_fields: bool,
    stage: Stage,
    group: Option<Box<GroupDecoder>>,
    stream: StreamValue,
}

fn id(input: &mut Input<'_>) -> Result<StreamId, Stop> {
    Ok(StreamId::new(input.length()?, input.length()?))
}

fn raw_id(input: &mut Input<'_>) -> Result<StreamId, Stop> {
    Ok(StreamId::from_bytes(input.array()?))
}

fn time(input: &mut Input<'_>) -> Result<i64, Stop> {
    Ok(input.u64_le()? as i64)
}

impl StreamDecoder {
    /// Creates a decoder for RDB type `kind`, after the node count has been read.
    pub fn new(kind: u8, nodes: u64) -> Self {
        StreamDecoder {
            version: match kind {
                kind::STREAM_LISTPACKS => 1,
                kind::STREAM_LISTPACKS_2 => 2,
                kind::STREAM_LISTPACKS_4 => 4,
                kind::STREAM_LISTPACKS_5 => 5,
                _ => 3,
            },
            has_fields: false,
            stage: match nodes {
                0 => Stage::Counters,
                left => Stage::Nodes { left },
            },
            group: None,
            stream: StreamValue::new(),
        }
    }

    /// Decodes the next item. Returns the stream once it is complete.
    pub fn step(&mut self, input: &mut Input<'_>) -> Result<Option<StreamValue>, Stop> {
        if let Some(mut decoder) = self.group.take() {
            let step = decoder.step(self.version, input);
            if !matches!(step, Ok(true)) {
                self.group = Some(decoder);
                return step.map(|_| None);
            }
            let GroupDecoder {
                name, mut group, ..
            } = *decoder;
            group.end_load()?;
            self.stream.groups.load(&name, group);
            return self.finish_if_whole();
        }
        match &mut self.stage {
            Stage::Nodes { left } => {
                let key = input.string()?;
                let first = <[u8; 16]>::try_from(key)
                    .map_err(|_| "stream node whose key is not the size of an id")?;
                let first = StreamId::from_bytes(first);
                let node = Node::from_listpack(first, input.string()?);
                let node = node.map_err(broken("Stream listpack"))?;
                self.stream.entries.load_node(first, node)?;
                *left -= 1;
                if *left == 0 {
                    self.stage = Stage::Counters;
                }
                Ok(None)
            }
            Stage::Records(decoder) => {
                let is_whole = match self.has_fields {
                    true => decoder.field(input)?,
                    false => decoder.item(input)?,
                };
                if !is_whole {
                    return Ok(None);
                }
                // Default limits are kept too: `XCFGSET` may have set them, and this node's
                // directives may differ.
                self.stream.idempotency = decoder.state.take();
                Ok(Some(std::mem::take(&mut self.stream)))
            }
            Stage::Counters => {
                let mut counters = StreamCounters {
                    len: input.length()?,
                    last_id: id(input)?,
                    ..StreamCounters::default()
                };
                counters.entries_added = counters.len;
                if self.version >= 2 {
                    counters.first_id = Some(id(input)?);
                    counters.max_deleted_id = id(input)?;
                    counters.entries_added = input.length()?;
                }
                let (left, is_marked) = count(input)?;
                self.has_fields = is_marked && self.version < 4;
                self.stream.entries.load_counters(&counters)?;
                self.stage = Stage::Groups { left };
                self.finish_if_whole()
            }
            Stage::Groups { left } => {
                let name = input.string()?;
                let last_id = id(input)?;
                let entries_read = match self.version {
                    1 => self.stream.entries.entries_up_to(last_id),
                    _ => input.length()? as i64,
                };
                let pending_left = input.length()?;
                *left -= 1;
                self.group = Some(Box::new(GroupDecoder {
                    name,
                    group: StreamGroup::new(last_id, entries_read),
                    pending_left,
                    consumers_left: None,
                    consumer: (None, 0),
                    expects_placeholder: false,
                    expects_released: self.version >= 5,
                }));
                Ok(None)
            }
        }
    }

    fn finish_if_whole(&mut self) -> Result<Option<StreamValue>, Stop> {
        if !matches!(self.stage, Stage::Groups { left: 0 }) {
            return Ok(None);
        }
        self.stream.groups.end_load()?;
        if self.has_fields || self.version >= 4 {
            self.stage = Stage::Records(RecordDecoder::default());
            return Ok(None);
        }
        Ok(Some(std::mem::take(&mut self.stream)))
    }
}

impl GroupDecoder {
    /// Decodes the next item. Returns `true` once the group is complete.
    fn step(&mut self, version: u8, input: &mut Input<'_>) -> Result<bool, Stop> {
        if self.pending_left > 0 {
            let (id, delivered_ms) = (raw_id(input)?, time(input)?);
            let deliveries = input.length()?;
            self.group.load_pending(id, delivered_ms, deliveries)?;
            self.pending_left -= 1;
            return Ok(false);
        }
        let Some(consumers_left) = &mut self.consumers_left else {
            let (left, is_marked) = count(input)?;
            self.expects_placeholder = is_marked;
            self.consumers_left = Some(left);
            return Ok(left == 0 && !self.expects_released);
        };
        let (consumer, own_left) = &mut self.consumer;
        if *own_left > 0 {
            let id = raw_id(input)?;
            match consumer {
                Some(consumer) => self.group.load_owner(id, *consumer)?,
                None => self.group.load_released(id)?,
            }
            *own_left -= 1;
        } else if *consumers_left == 0 {
            self.consumer = (None, input.length()?);
            self.expects_released = false;
        } else {
            let name = input.string()?;
            let seen_ms = time(input)?;
            let active_ms = if version >= 3 { time(input)? } else { seen_ms };
            let left = input.length()?;
            let is_real = !std::mem::take(&mut self.expects_placeholder);
            let number = is_real.then(|| self.group.load_consumer(&name, seen_ms, active_ms));
            self.consumer = (number, left);
            *consumers_left -= 1;
        }
        Ok(*consumers_left == 0 && self.consumer.1 == 0 && !self.expects_released)
    }
}
