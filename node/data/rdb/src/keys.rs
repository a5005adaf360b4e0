//! Batches of keys for transfer to another node, encoded as RDB records without a file header or
//! footer.
//!
//! ```text
//! | (EXPIRETIME_MS, unix time u64 LE) type u8 | key | value | … |
//! ```
//!
//! All keys in a chunk belong to one database, which the sender specifies separately. There is no
//! checksum, because chunks travel over a connection or in log records, which have their own.

use crate::decode::{Decoded, Decoder, Input, Stop, TOO_LONG, Text};
use crate::draft::Draft;
use crate::dump::DumpCodec;
use crate::encode;
use crate::format::{RdbVersion, kind, op};
use crate::reader::STRING_BYTES_MAX;
use holdfast_engine::{BadPayload, LoadBatch, LoadHead, ValueRef};
use holdfast_resp::format_i64;

/// Builds a chunk of keys, to be decoded with [`DumpCodec::read_keys`].
#[derive(Debug, Default)]
pub struct KeyChunk(Draft);

impl KeyChunk {
    /// Appends a key. `expire_at_ms` is its expiry as Unix time in milliseconds.
    pub fn push(&mut self, key: &[u8], expire_at_ms: Option<u64>, value: ValueRef<'_>) {
        self.push_head(key, expire_at_ms, value);
        encode::value(&mut self.0, value, RdbVersion::V80);
    }

    /// Appends one piece of a value. `from` is 0 at first, and then the result of the previous call
    /// until that is `None`.
    pub fn push_piece(&mut self, value: ValueRef<'_>, from: usize) -> Option<usize> {
        encode::piece(&mut self.0, value, from, RdbVersion::V80)
    }

    /// Appends what precedes the first piece of a value.
    pub fn push_head(&mut self, key: &[u8], expire_at_ms: Option<u64>, value: ValueRef<'_>) {
        if let Some(at) = expire_at_ms {
            self.0.push(op::EXPIRETIME_MS);
            self.0.extend_from_slice(&at.to_le_bytes());
        }
        self.0.push(encode::kind_of(value, RdbVersion::V80));
        encode::string(&mut self.0, key);
    }

    /// Returns the encoded keys.
    pub fn as_bytes(&self) -> &[u8] {
        self.0.plain()
    }

    /// Returns the encoded size in bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Empties the chunk, keeping its allocation up to a size limit.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

fn malformed(at: usize, stop: Stop) -> BadPayload {
    let reason = match stop {
        Stop::More(_) => "the key data is truncated".into(),
        Stop::Bad(reason) => reason,
    };
    BadPayload::Malformed(format!("{reason} (at offset {at})"))
}

/// Limits the next step of decoding to `room` bytes. A string is decompressed, and then copied.
fn limit(input: &mut Input<'_>, room: usize) -> Result<(), Stop> {
    input.string_max = STRING_BYTES_MAX.min(room / 2);
    match room {
        0 => Err(TOO_LONG.into()),
        _ => Ok(()),
    }
}

impl DumpCodec {
    /// Decodes a [`KeyChunk`] and adds its keys to `batch` under database `db`.
    ///
    /// # Errors
    /// Fails if a key is malformed, has an unknown type or does not fit into `room`. Earlier keys
    /// may already have been added.
    pub fn read_keys(
        &self,
        db: u32,
        chunk: &[u8],
        batch: &mut LoadBatch,
        room: &dyn Fn() -> usize,
    ) -> Result<(), BadPayload> {
        let mut input = Input {
            bytes: chunk,
            at: 0,
            string_max: STRING_BYTES_MAX,
        };
        let mut scratch = Default::default();
        while input.at < chunk.len() {
            let at = input.at;
            let read = self.read_key(db, &mut input, &mut scratch, batch, room);
            read.map_err(|stop| match input.lacks_room(&stop) {
                true => BadPayload::NoMemory,
                false => malformed(at, stop),
            })?;
        }
        Ok(())
    }

    fn read_key(
        &self,
        db: u32,
        input: &mut Input<'_>,
        [key_scratch, scratch]: &mut [Vec<u8>; 2],
        batch: &mut LoadBatch,
        room: &dyn Fn() -> usize,
    ) -> Result<(), Stop> {
        limit(input, room())?;
        let mut kind = input.byte()?;
        let mut expire_at_ms = None;
        if kind == op::EXPIRETIME_MS {
            expire_at_ms = Some(input.u64_le()?);
            kind = input.byte()?;
        }
        let number;
        let key: &[u8] = match input.text(key_scratch)? {
            Text::Bytes(bytes) => bytes,
            Text::Int(n) => {
                number = format_i64(n);
                number.as_bytes()
            }
            Text::Unpacked => key_scratch,
        };
        let head = LoadHead {
            db,
            key,
            expire_at_ms,
            access: None,
        };
        if kind == kind::STRING {
            match input.text(scratch)? {
                Text::Bytes(bytes) => batch.push_str(&head, bytes),
                Text::Int(value) => batch.push_int(&head, value),
                Text::Unpacked => batch.push_str(&head, scratch),
            }
            return Ok(());
        }
        let mut decoder = Decoder::Start(kind);
        loop {
            match decoder.step(input, &self.limits)? {
                None => limit(input, room())?,
                Some(Decoded::Value(value)) => {
                    batch.push(&head, value);
                    return Ok(());
                }
                Some(Decoded::Empty) => return Err("collection without elements".into()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_engine::types::list_value::End;
    use holdfast_engine::types::{ListValue, TypeLimits};
    use holdfast_engine::{Engine, EngineConfig, StrValue, Value};

    fn list(elements: &[&[u8]]) -> Value {
        let limits = TypeLimits::default();
        let mut list = ListValue::new();
        for element in elements {
            list.prepare(element.len(), 1, &limits);
            list.push(End::Right, element, &limits);
        }
        Value::List(list)
    }

    fn chunk() -> KeyChunk {
        let mut chunk = KeyChunk::default();
        let text = |text: &[u8]| Value::Str(StrValue::new(text));
        chunk.push(b"k", None, text(b"value").as_ref());
        chunk.push(b"12", Some(1 << 41), text(b"-5").as_ref());
        chunk.push(b"l", None, list(&[b"a", b"7"]).as_ref());
        chunk
    }

    /// A chunk must use the RDB record format. Chunks are stored in logs, so later versions must be
    /// able to read them.
    #[test]
    fn chunk_uses_rdb_record_format() {
        let expect = [
            &b"\x00\x01k\x05value"[..],
            b"\xfc\0\0\0\0\0\x02\0\0\x00\xc0\x0c\xc0\xfb",
            b"\x12\x01l\x01\x02",
        ]
        .concat();
        assert_eq!(chunk().as_bytes()[..expect.len()], expect);
    }

    #[test]
    fn truncated_unknown_or_oversized_records_are_errors() {
        let engine = Engine::new(EngineConfig::default(), Box::new(DumpCodec::default()));
        let mut batch = LoadBatch::new(engine.placer());
        let codec = DumpCodec::default();
        let (chunk, room) = (chunk(), || usize::MAX);
        let bytes = chunk.as_bytes();
        assert_eq!(codec.read_keys(0, bytes, &mut batch, &room), Ok(()));
        assert_eq!(batch.len(), 3);
        let mut whole = 0;
        for end in 0..bytes.len() {
            whole += usize::from(codec.read_keys(0, &bytes[..end], &mut batch, &room).is_ok());
        }
        assert_eq!(whole, 3, "only in front of a key");
        let unknown = codec.read_keys(0, b"\x63\x01k\x01v", &mut batch, &room);
        assert!(matches!(unknown, Err(BadPayload::Malformed(_))));
        for room in [0, 8] {
            let read = codec.read_keys(0, bytes, &mut batch, &|| room);
            assert_eq!(read, Err(BadPayload::NoMemory));
        }
    }
}
