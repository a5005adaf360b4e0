//! Encodes the entries of one reply.

use bytes::Bytes;
use holdfast_feed::Position;
use holdfast_resp::{Proto, format_i64, write};
use std::collections::VecDeque;

/// A reply ends with the entry that brings it to this size.
const PAGE_BYTES: usize = 256 << 10;
/// Number of bytes of long arguments that are copied per step.
const COPY_BYTES: usize = 1 << 20;

/// Formats a position as a stream ID.
pub(crate) fn id_text(position: Position) -> String {
    let (index, sequence) = position.stream_id();
    format!("{index}-{sequence}")
}

/// The encoded entries, which are the concatenation of `copied`, `uncopied` and `tail`.
#[derive(Debug, Default)]
pub(crate) struct Page {
    entries: usize,
    copied: Vec<u8>,
    /// Long arguments, each preceded by the bytes before it. Copying them at once would stall the
    /// executor.
    uncopied: VecDeque<Bytes>,
    tail: Vec<u8>,
}

impl Page {
    pub fn is_empty(&self) -> bool {
        self.entries == 0
    }

    pub(super) fn is_full(&self, count: usize) -> bool {
        self.entries >= count || self.tail.len() >= PAGE_BYTES || !self.uncopied.is_empty()
    }

    /// Adds an entry with those of `fields` that have a value. The caller adds `further` fields.
    pub(super) fn entry(&mut self, id: Position, fields: &[(&str, Option<&[u8]>)], further: usize) {
        let fields = fields
            .iter()
            .filter_map(|(name, value)| Some((name, (*value)?)));
        self.entries += 1;
        write::array(&mut self.tail, 2);
        write::bulk(&mut self.tail, id_text(id).as_bytes());
        write::array(&mut self.tail, 2 * (fields.clone().count() + further));
        for (name, value) in fields {
            write::bulk(&mut self.tail, name.as_bytes());
            write::bulk(&mut self.tail, value);
        }
    }

    /// Adds a field whose name may end in a number, and whose value is a slice of `record`.
    pub(super) fn field(
        &mut self,
        name: &str,
        number: Option<usize>,
        record: &Bytes,
        value: &[u8],
    ) {
        let number = number.map(|it| format_i64(it as i64));
        let number = number.as_ref().map_or(&[][..], |it| it.as_bytes());
        write::bulk_len(&mut self.tail, name.len() + number.len());
        for part in [name.as_bytes(), number, b"\r\n"] {
            self.tail.extend_from_slice(part);
        }
        if self.tail.len() + value.len() < COPY_BYTES && self.uncopied.is_empty()
            || value.len() < 1024
        {
            return write::bulk(&mut self.tail, value);
        }
        write::bulk_len(&mut self.tail, value.len());
        let before = std::mem::replace(&mut self.tail, b"\r\n".into());
        self.uncopied
            .extend([before.into(), record.slice_ref(value)]);
    }

    /// Copies some of the long arguments. Returns whether the page is complete.
    pub fn copy_step(&mut self) -> bool {
        if self.copied.is_empty() && !self.uncopied.is_empty() {
            let len: usize = self.uncopied.iter().map(Bytes::len).sum();
            self.copied.reserve_exact(len);
        }
        let mut room = COPY_BYTES;
        while room > 0
            && let Some(first) = self.uncopied.front_mut()
        {
            let part = first.split_to(room.min(first.len()));
            room -= part.len();
            self.copied.extend_from_slice(&part);
            if first.is_empty() {
                self.uncopied.pop_front();
            }
        }
        self.uncopied.is_empty()
    }

    /// Returns the reply for a complete page in three parts. The second is empty or long.
    pub fn into_reply(self, name: &[u8], proto: Proto) -> [Vec<u8>; 3] {
        let mut head = Vec::new();
        match proto {
            Proto::Resp2 => head.extend_from_slice(b"*1\r\n*2\r\n"),
            Proto::Resp3 => write::map(&mut head, proto, 1),
        }
        write::bulk(&mut head, name);
        write::array(&mut head, self.entries);
        [head, self.copied, self.tail]
    }
}
