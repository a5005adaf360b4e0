//! Reads keys into batches, with a fast path for small values.

use super::{
    Attributes, BatchSize, Event, RdbError, RdbReader, SCRATCH_BYTES_MAX, State, milliseconds,
};
use crate::decode::{Decoded, Input, Stop, Text, decode_whole};
use crate::format::{kind, op};
use crate::key_file::Opened;
use crate::long::LongString;
use holdfast_engine::types::TypeLimits;
use holdfast_engine::{AccessNote, LoadBatch, LoadHead};
use holdfast_resp::format_i64;

impl RdbReader {
    /// Like [`poll`](Self::poll), but appends keys to `batch` and returns [`Event::Batch`] when it
    /// is full. The caller must also process the batch before handling any other event.
    ///
    /// # Errors
    /// See [`poll`](Self::poll).
    pub fn poll_batch(
        &mut self,
        batch: &mut LoadBatch,
        size: BatchSize,
    ) -> Result<Option<Event>, RdbError> {
        let event = self.fill_batch(batch, size);
        // If the list were shared earlier, each declaration would copy it.
        if !self.segments.all.is_empty() {
            batch.set_segments(self.segments.all.clone());
        }
        event
    }

    fn fill_batch(
        &mut self,
        batch: &mut LoadBatch,
        size: BatchSize,
    ) -> Result<Option<Event>, RdbError> {
        if batch.is_empty() {
            self.batch_from = self.offset();
        }
        let from = self.batch_from;
        loop {
            if self.is_at_record() {
                self.read_small_keys(batch, size, from);
            }
            if batch.len() >= size.keys || self.offset() - from >= size.bytes {
                return Ok(Some(Event::Batch));
            }
            match self.poll()? {
                Some(Event::Key {
                    db,
                    key,
                    expire_at_ms,
                    idle_s,
                    frequency,
                    value,
                }) => batch.push(
                    &LoadHead {
                        db,
                        key: &key,
                        expire_at_ms,
                        access: access_note(idle_s, frequency),
                    },
                    value,
                ),
                Some(Event::ColdKey {
                    db,
                    key,
                    expire_at_ms,
                    idle_s,
                    frequency,
                    cold,
                }) => {
                    let head = Attributes {
                        expire_at_ms,
                        idle_s,
                        frequency,
                    }
                    .head(db, &key);
                    batch.push_cold(&head, cold.location(self.segments.latest));
                }
                other => return Ok(other),
            }
        }
    }

    /// Reads the next record without allocating, if it is a key with a short, uncompressed string.
    /// Otherwise consumes nothing, and the caller continues with [`poll`](Self::poll).
    pub fn poll_string(&mut self) -> Option<(LoadHead<'_>, &[u8])> {
        if !self.is_at_record() {
            return None;
        }
        let mut input = Input {
            bytes: &self.buf,
            at: self.at,
            string_max: self.options.string_bytes_max,
        };
        let mut attributes = self.attributes;
        if read_attributes(&mut input, &mut attributes).ok()? != kind::STRING {
            return None;
        }
        let (key, value) = (input.plain_string()?, input.plain_string()?);
        (self.at, self.attributes) = (input.at, Attributes::default());
        Some((attributes.head(self.db, key), value))
    }

    fn is_at_record(&self) -> bool {
        matches!(self.state, State::Record) && !self.failed && self.buf.len() >= self.need
    }

    /// Fast path that reads consecutive small keys. Stops before any other or incomplete record.
    fn read_small_keys(&mut self, batch: &mut LoadBatch, size: BatchSize, from: u64) {
        let mut input = Input {
            bytes: &self.buf,
            at: self.at,
            string_max: self.options.string_bytes_max,
        };
        let end =
            usize::try_from((from + size.bytes).saturating_sub(self.offset)).unwrap_or(usize::MAX);
        while batch.len() < size.keys
            && input.at < end
            && read_small_key(
                &mut input,
                self.db,
                self.attributes,
                &mut self.scratch,
                &self.options.limits,
                &self.segments,
                batch,
            )
            .unwrap_or(false)
        {
            self.at = input.at;
            self.attributes = Attributes::default();
        }
        if self
            .scratch
            .iter()
            .any(|s| s.capacity() > SCRATCH_BYTES_MAX)
        {
            self.scratch = Default::default();
        }
    }
}

impl Attributes {
    fn head(self, db: u32, key: &[u8]) -> LoadHead<'_> {
        LoadHead {
            db,
            key,
            expire_at_ms: self.expire_at_ms,
            access: access_note(self.idle_s, self.frequency),
        }
    }
}

/// Reads the attributes that precede a key, and returns the type or opcode after them.
#[inline(always)]
fn read_attributes(input: &mut Input<'_>, attributes: &mut Attributes) -> Result<u8, Stop> {
    loop {
        match input.byte()? {
            op::EXPIRETIME_MS => attributes.expire_at_ms = Some(milliseconds(input.u64_le()?)),
            op::IDLE => attributes.idle_s = Some(input.length()?),
            op::FREQ => attributes.frequency = Some(input.byte()?),
            other => return Ok(other),
        }
    }
}

fn access_note(idle_s: Option<u64>, frequency: Option<u8>) -> Option<AccessNote> {
    let frequency = frequency.map(AccessNote::Frequency);
    frequency.or(idle_s.map(AccessNote::IdleSeconds))
}

/// Reads a key whose value is one short string or a location, and its attributes. Returns `false`
/// for any other record. These are left to the general path, as are errors.
fn read_small_key(
    input: &mut Input<'_>,
    db: u32,
    mut attributes: Attributes,
    [key_scratch, scratch]: &mut [Vec<u8>; 2],
    limits: &TypeLimits,
    segments: &Opened,
    batch: &mut LoadBatch,
) -> Result<bool, Stop> {
    let kind @ (kind::STRING
    | kind::HASH_LISTPACK
    | kind::ZSET_LISTPACK
    | kind::SET_LISTPACK
    | kind::SET_INTSET
    | op::LOCATION) = read_attributes(input, &mut attributes)?
    else {
        return Ok(false);
    };
    let number;
    let key: &[u8] = match input.text(key_scratch)? {
        Text::Bytes(bytes) => bytes,
        Text::Int(n) => {
            number = format_i64(n);
            number.as_bytes()
        }
        Text::Unpacked => key_scratch,
    };
    let head = attributes.head(db, key);
    if kind == kind::STRING
        && let Some(bytes) = input.plain_string()
    {
        batch.push_str(&head, bytes);
        return Ok(true);
    }
    if kind == op::LOCATION {
        batch.push_cold(&head, segments.read_location(input)?);
        return Ok(true);
    }
    if LongString::begin(input)?.is_some() {
        return Ok(false);
    }
    if kind != kind::STRING {
        let Decoded::Value(value) = decode_whole(kind, input.string()?, limits)? else {
            return Ok(false);
        };
        batch.push(&head, value);
        return Ok(true);
    }
    match input.text(scratch)? {
        Text::Bytes(bytes) => batch.push_str(&head, bytes),
        Text::Int(value) => batch.push_int(&head, value),
        Text::Unpacked => batch.push_str(&head, scratch),
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DumpCodec, RdbVersion, RdbWriter};
    use holdfast_engine::{Engine, EngineConfig, StrRef, ValueRef};

    #[test]
    fn a_batch_keeps_its_byte_limit_across_feeds() {
        let mut writer = RdbWriter::new(RdbVersion::V80);
        let text = Vec::from_iter(0..=u8::MAX);
        for key in 0..100 {
            writer.key_piece(0, &[key], None, ValueRef::Str(StrRef::Bytes(&text)), 0);
        }
        writer.finish();
        let file = writer.take();
        let size = BatchSize {
            keys: 512,
            bytes: 1000,
        };
        let placer = Engine::new(EngineConfig::default(), Box::new(DumpCodec::default())).placer();
        for chunk_bytes in [10, 300, file.len()] {
            let (mut reader, mut batch) = (RdbReader::default(), LoadBatch::new(placer));
            let mut sizes = Vec::new();
            for chunk in file.chunks(chunk_bytes) {
                reader.feed(chunk);
                while reader.poll_batch(&mut batch, size).unwrap().is_some() {
                    sizes.push(batch.len());
                    batch.clear();
                }
            }
            assert_eq!(sizes.iter().sum::<usize>(), 100);
            assert!(sizes.iter().all(|it| *it <= 5), "{chunk_bytes}: {sizes:?}");
        }
    }

    #[test]
    fn strings_are_read_in_place_wherever_the_input_is_split() {
        let keys = [
            (0, "a", Some(5), "x"),
            (0, "b", None, "y"),
            (0, "c", Some(6), "1"),
            (2, "d", None, ""),
        ];
        let mut writer = RdbWriter::new(RdbVersion::V80);
        for (db, key, expiry, value) in keys {
            let value = ValueRef::Str(StrRef::Bytes(value.as_bytes()));
            writer.key_piece(db, key.as_bytes(), expiry, value, 0);
        }
        writer.finish();
        let file = writer.take();
        for size in 1..=file.len() {
            let (mut reader, mut read, mut in_place) = (RdbReader::default(), Vec::new(), 0);
            for chunk in file.chunks(size) {
                reader.feed(chunk);
                loop {
                    while let Some((head, value)) = reader.poll_string() {
                        assert_eq!(value, keys[read.len()].3.as_bytes());
                        read.push((head.db, head.key.to_vec(), head.expire_at_ms));
                        in_place += 1;
                    }
                    match reader.poll().expect("a valid file") {
                        Some(Event::Key {
                            db,
                            key,
                            expire_at_ms,
                            ..
                        }) => read.push((db, key, expire_at_ms)),
                        Some(_) => {}
                        None => break,
                    }
                }
            }
            assert_eq!(read, keys.map(|it| (it.0, Vec::from(it.1), it.2)), "{size}");
            assert!(reader.is_finished() && (size < file.len() || in_place == 3));
        }
    }
}
