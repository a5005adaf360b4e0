//! Encodes the entries of one reply, in bounded steps.

use crate::core::reader_memory::Charge;
use bytes::Bytes;
use holdfast_feed::Position;
use holdfast_raft_log::batch_sizes::varied;
use holdfast_resp::{Proto, format_i64, write};
use smallvec::SmallVec;
use std::ops::Range;

/// A reply ends with the entry that brings it to this size.
const PAGE_BYTES: usize = 256 << 10;
/// Number of bytes of an entry that are encoded per step.
const STEP_BYTES: usize = 256 << 10;

/// A reader's limits on one reply. The entry that reaches `bytes` is the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PageLimit {
    pub entries: usize,
    pub bytes: usize,
}

impl PageLimit {
    pub fn of_entries(entries: usize) -> PageLimit {
        PageLimit {
            entries,
            bytes: usize::MAX,
        }
    }
}

/// The locations of words in a record.
pub(crate) type Spans = SmallVec<Range<usize>, 8>;

/// Formats a position as a stream ID.
fn id_text(position: Position) -> String {
    let (index, sequence) = position.stream_id();
    format!("{index}-{sequence}")
}

/// The arguments and keys of the last entry, while they are being encoded.
#[derive(Debug)]
struct Unfinished {
    record: Bytes,
    /// The arguments, followed by the keys.
    words: Spans,
    argc: usize,
    next: usize,
    /// Whether the next word is partly encoded. Its span is then the remainder.
    is_within: bool,
}

#[derive(Debug)]
pub(crate) struct Page {
    entries: usize,
    /// The ID of the last entry.
    pub end: Option<Position>,
    body: Vec<u8>,
    unfinished: Option<Box<Unfinished>>,
    charge: Charge,
}

impl Page {
    pub fn new(charge: Charge) -> Page {
        Page {
            entries: 0,
            end: None,
            body: Vec::new(),
            unfinished: None,
            charge,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.entries == 0
    }

    pub(crate) fn is_full(&self, limit: PageLimit) -> bool {
        self.entries >= limit.entries
            || self.body.len() >= limit.bytes.min(varied(PAGE_BYTES, 256))
            || self.unfinished.is_some()
    }

    /// Adds an entry with those of `fields` that have a value. The caller adds `further` fields.
    pub(crate) fn entry(&mut self, id: Position, fields: &[(&str, Option<&[u8]>)], further: usize) {
        let fields = fields
            .iter()
            .filter_map(|(name, value)| Some((name, (*value)?)));
        self.entries += 1;
        self.end = Some(id);
        write::array(&mut self.body, 2);
        write::bulk(&mut self.body, id_text(id).as_bytes());
        write::array(&mut self.body, 2 * (fields.clone().count() + further));
        for (name, value) in fields {
            write::bulk(&mut self.body, name.as_bytes());
            write::bulk(&mut self.body, value);
        }
    }

    /// Adds the fields for `words`, which are `argc` arguments followed by keys.
    pub(crate) fn words(&mut self, record: &Bytes, words: Spans, argc: usize) {
        let mut rest = Unfinished {
            record: record.clone(),
            words,
            argc,
            next: 0,
            is_within: false,
        };
        if rest.encode(&mut self.body) {
            return;
        }
        // Growing the buffer later would copy it in one step.
        let digits = |n: usize| n.max(1).ilog10() as usize + 1;
        let framing = "$10\r\narg\r\n$\r\n\r\n".len() + digits(rest.words.len());
        let lengths = rest.words[rest.next..].iter().map(Range::len);
        self.body
            .reserve_exact(lengths.map(|len| framing + digits(len) + len).sum());
        self.charge
            .set(self.body.capacity() + rest.words.capacity() * size_of::<Range<usize>>());
        self.unfinished = Some(Box::new(rest));
    }

    /// Encodes more of the last entry. Returns whether the page is complete.
    pub fn copy_step(&mut self) -> bool {
        self.unfinished.take_if(|it| it.encode(&mut self.body));
        self.unfinished.is_none()
    }

    /// Returns the reply for a complete page: its head, and its entries with their charge.
    pub fn into_reply(self, name: &[u8], proto: Proto) -> (Vec<u8>, Vec<u8>, Charge) {
        let mut head = Vec::new();
        match proto {
            Proto::Resp2 => head.extend_from_slice(b"*1\r\n*2\r\n"),
            Proto::Resp3 => write::map(&mut head, proto, 1),
        }
        write::bulk(&mut head, name);
        write::array(&mut head, self.entries);
        (head, self.body, self.charge)
    }
}

impl Unfinished {
    /// Appends about [`STEP_BYTES`] to `out`, and returns whether that was all.
    fn encode(&mut self, out: &mut Vec<u8>) -> bool {
        let limit = out.len() + varied(STEP_BYTES, 64);
        while let Some(word) = self.words.get_mut(self.next) {
            let Some(room) = limit.checked_sub(out.len()).filter(|it| *it > 0) else {
                return false;
            };
            if !self.is_within {
                let (name, number) = match self.next.checked_sub(self.argc) {
                    None => (b"arg", Some(self.next + 1)),
                    Some(key) => (b"key", (key > 0).then_some(key + 1)),
                };
                let number = number.map(|it| format_i64(it as i64));
                let number = number.as_ref().map_or(&[][..], |it| it.as_bytes());
                write::bulk_len(out, name.len() + number.len());
                for part in [name, number, b"\r\n"] {
                    out.extend_from_slice(part);
                }
                write::bulk_len(out, word.len());
            }
            let end = word.end.min(word.start + room);
            out.extend_from_slice(&self.record[word.start..end]);
            (word.start, self.is_within) = (end, end < word.end);
            if !self.is_within {
                out.extend_from_slice(b"\r\n");
                self.next += 1;
            }
        }
        true
    }
}
