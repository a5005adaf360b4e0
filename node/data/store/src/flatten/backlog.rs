//! The references that an export has yet to read, in about 8 bytes each.
//!
//! Above the memory limit, segments are read in rotation, so the next one has waited the longest.
//! The order depends only on the input.

use super::Source;
use crate::record;
use holdfast_engine::AccessNote;
use holdfast_rdb::RdbWriter;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

/// References may take this fraction of the data's memory, and at least [`BYTES_MIN`].
const MEMORY_SHARE: u64 = 16;
const BYTES_MIN: u64 = if cfg!(any(test, madsim)) {
    256
} else {
    4 << 20
};
/// The longest read, except for a single record.
const SPAN_BYTES: u64 = 1 << 20;
/// A longer run of unwanted bytes is skipped with another read.
const HOLE_BYTES: u64 = 64 << 10;
/// The longest encoding of a reference.
const REFERENCE_BYTES: usize = 35;

#[derive(Clone, Copy)]
pub(super) struct Reference {
    pub offset: u32,
    pub len: u32,
    pub db: u32,
    pub expire_at_ms: Option<u64>,
    pub access: Option<AccessNote>,
}

impl Reference {
    fn end(&self) -> u64 {
        u64::from(self.offset) + u64::from(self.len)
    }

    /// Appends LEB128 numbers: offset, length, database with three flags, and the optional fields.
    fn encode(&self, out: &mut Vec<u8>) {
        let (kind, access) = match self.access {
            None => (0, None),
            Some(AccessNote::IdleSeconds(seconds)) => (2, Some(seconds)),
            Some(AccessNote::Frequency(count)) => (4, Some(u64::from(count))),
        };
        let tag = (u64::from(self.db) << 3) | kind | u64::from(self.expire_at_ms.is_some());
        let fixed = [u64::from(self.offset), u64::from(self.len), tag];
        for mut number in fixed.into_iter().chain(self.expire_at_ms).chain(access) {
            while number >= 0x80 {
                out.push(number as u8 | 0x80);
                number >>= 7;
            }
            out.push(number as u8);
        }
    }

    /// Returns the reference at `at`, and the position of the next one.
    fn decode(bytes: &[u8], mut at: usize) -> (Reference, usize) {
        let mut next = || {
            let (mut number, mut shift) = (0u64, 0);
            loop {
                let byte = bytes[at];
                number |= u64::from(byte & 0x7f) << shift;
                (at, shift) = (at + 1, shift + 7);
                if byte < 0x80 {
                    return number;
                }
            }
        };
        let (offset, len, tag) = (next() as u32, next() as u32, next());
        let expire_at_ms = (tag & 1 != 0).then(&mut next);
        let access = match tag & 6 {
            0 => None,
            2 => Some(AccessNote::IdleSeconds(next())),
            _ => Some(AccessNote::Frequency(next() as u8)),
        };
        let db = (tag >> 3) as u32;
        (
            Reference {
                offset,
                len,
                db,
                expire_at_ms,
                access,
            },
            at,
        )
    }
}

struct List {
    source: Arc<dyn Source>,
    encoded: Vec<u8>,
}

pub(super) struct Backlog {
    lists: BTreeMap<u128, List>,
    bytes: usize,
    bytes_max: usize,
    /// The segment that is being read, or was read last.
    id: u128,
    current: Option<List>,
    /// The offset of each unread record of `current`, descending, and the position of its reference.
    order: Vec<(u32, u32)>,
}

impl Backlog {
    pub fn new(memory_bytes: u64) -> Backlog {
        Backlog {
            lists: BTreeMap::new(),
            bytes: 0,
            bytes_max: (memory_bytes / MEMORY_SHARE).max(BYTES_MIN) as usize,
            id: 0,
            current: None,
            order: Vec::new(),
        }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn push(
        &mut self,
        id: u128,
        source: impl FnOnce() -> Arc<dyn Source>,
        reference: Reference,
    ) {
        let new = || List {
            source: source(),
            encoded: Vec::new(),
        };
        let encoded = &mut self.lists.entry(id).or_insert_with(new).encoded;
        let before = encoded.len();
        if encoded.capacity() - before < REFERENCE_BYTES {
            encoded.reserve_exact(2 * REFERENCE_BYTES + before / 8);
        }
        reference.encode(encoded);
        self.bytes += encoded.len() - before;
    }

    /// Returns the next records to read, while the limit is exceeded or `takes_all` is set.
    pub fn take_span(&mut self, takes_all: bool) -> Option<Span> {
        if !takes_all && self.bytes <= self.bytes_max {
            return None;
        }
        let list = self.current.take().or_else(|| self.next_list())?;
        let mut references: Vec<Reference> = Vec::new();
        while let Some(&(_, at)) = self.order.last() {
            let (next, end) = Reference::decode(&list.encoded, at as usize);
            if let Some((first, last)) = references.first().zip(references.last())
                && (next.end() > u64::from(first.offset) + SPAN_BYTES
                    || u64::from(next.offset) > last.end() + HOLE_BYTES)
            {
                break;
            }
            self.order.pop();
            self.bytes -= end - at as usize;
            references.push(next);
        }
        let (id, source) = (self.id, list.source.clone());
        self.current = (!self.order.is_empty()).then_some(list);
        Some(Span {
            id,
            source,
            references,
        })
    }

    fn next_list(&mut self) -> Option<List> {
        let later = self.lists.range(self.id.wrapping_add(1)..).next();
        self.id = *later.or(self.lists.first_key_value())?.0;
        let (list, mut at) = (self.lists.remove(&self.id)?, 0);
        while at < list.encoded.len() {
            let (reference, next) = Reference::decode(&list.encoded, at);
            self.order.push((reference.offset, at as u32));
            at = next;
        }
        self.order.sort_unstable_by(|a, b| b.cmp(a));
        Some(list)
    }
}

/// One or more records that a single read covers.
pub(super) struct Span {
    id: u128,
    source: Arc<dyn Source>,
    references: Vec<Reference>,
}

impl Span {
    pub fn write(&self, writer: &mut RdbWriter) -> io::Result<()> {
        let failure = |offset: u32, why: String| {
            let id = self.id;
            io::Error::other(format!(
                "cannot read the cold value at offset {offset} of segment {id:032x}: {why}"
            ))
        };
        let start = self.references[0].offset;
        let len = self.references[self.references.len() - 1].end() - u64::from(start);
        let bytes = self.source.read(start, len as usize);
        let bytes = bytes.map_err(|error| failure(start, error.to_string()))?;
        for it in &self.references {
            let at = (it.offset - start) as usize;
            let stored = bytes.get(at..at + it.len as usize);
            let Some((key, payload)) =
                stored.and_then(|bytes| record::parse(self.id, it.offset, bytes))
            else {
                self.source.on_damage();
                return Err(failure(it.offset, "the record is damaged".into()));
            };
            writer.note_access(it.access);
            let written = writer.record(it.db, key, it.expire_at_ms, payload);
            written.map_err(|why| failure(it.offset, why))?;
        }
        Ok(())
    }

    /// Writes only the `SELECTDB` records that [`Span::write`] would give to a new writer.
    pub fn write_selections(&self, writer: &mut RdbWriter) {
        for run in self.references.chunk_by(|a, b| a.db == b.db) {
            writer.select_db(run[0].db);
        }
    }
}
