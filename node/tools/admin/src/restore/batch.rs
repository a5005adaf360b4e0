//! Keys encoded for sending, and batches of them.

use super::source::Key;
use bytes::{Bytes, BytesMut};
use holdfast_client::Address;
use holdfast_engine::AccessNote;
use holdfast_rdb::DumpCodec;
use holdfast_resp::{format_i64, write};
use std::io::{self, Write};

/// Maximum number of keys and bytes per batch, although a single large value may exceed the byte
/// limit. A durable server commits a whole batch at once, so these limits bound how long other
/// clients' writes are delayed.
const KEYS_MAX: usize = 512;
const BYTES_MAX: usize = 1 << 20;

/// Estimated memory per key, in addition to its name and value.
const ENTRY_BYTES: usize = 128;

/// The operation performed for each key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Aim {
    /// Check whether the key exists.
    Look,
    /// Create the key unless it exists.
    Keep,
    /// Create or overwrite the key.
    Replace,
}

/// Packs short names and payloads into shared blocks. The sending threads would otherwise contend
/// for the allocator's lock to free each of them.
#[derive(Default)]
pub struct Arena(BytesMut);

impl Arena {
    const BLOCK_BYTES: usize = 64 << 10;

    fn store(&mut self, bytes: Vec<u8>) -> Bytes {
        if bytes.len() > Arena::BLOCK_BYTES / 16 {
            return bytes.into();
        }
        if bytes.len() > self.0.capacity() {
            self.0 = BytesMut::with_capacity(Arena::BLOCK_BYTES);
        }
        self.0.extend_from_slice(&bytes);
        self.0.split().freeze()
    }
}

/// A key that has not received a final reply yet.
#[derive(Clone, Debug)]
pub struct Entry {
    pub key: Bytes,
    pub slot: u16,
    /// See [`Key::memory_bytes`].
    pub memory_bytes: u64,
    expire_at_ms: Option<u64>,
    access: Option<AccessNote>,
    payload: Bytes,
    /// Whether an earlier attempt may have been executed.
    pub is_uncertain: bool,
    /// The node to which the next attempt is sent, preceded by `ASKING`.
    pub ask: Option<Address>,
}

impl Entry {
    pub fn new(key: Key, codec: &DumpCodec, arena: &mut Arena) -> Entry {
        Entry {
            slot: key.slot,
            memory_bytes: key.memory_bytes(),
            payload: arena.store(codec.encode(key.value.as_ref())),
            key: arena.store(key.name),
            expire_at_ms: key.expire_at_ms,
            access: key.access,
            is_uncertain: false,
            ask: None,
        }
    }

    /// Prepares the entry for a retry. `was_sent` means that the last attempt may have taken
    /// effect.
    pub fn unanswered(mut self, was_sent: bool) -> Entry {
        self.is_uncertain |= was_sent;
        self.ask = None;
        self
    }

    pub fn payload_bytes(&self) -> usize {
        self.payload.len()
    }

    /// Writes the command, preceded by `ASKING` if needed.
    ///
    /// # Errors
    /// Returns any error from `out`.
    pub fn write(&self, aim: Aim, out: &mut impl Write) -> io::Result<()> {
        let mut head = Vec::with_capacity(self.key.len() + ENTRY_BYTES);
        if self.ask.is_some() {
            write::command(&mut head, &["ASKING"]);
        }
        if aim == Aim::Look {
            write::command(&mut head, &[b"EXISTS", &self.key[..]]);
            return out.write_all(&head);
        }
        let number = |value: u64| format_i64(value.try_into().unwrap_or(i64::MAX));
        let access = self.access.map(|note| match note {
            AccessNote::IdleSeconds(seconds) => ("IDLETIME", number(seconds)),
            AccessNote::Frequency(count) => ("FREQ", number(count.into())),
        });
        let replaces = aim == Aim::Replace;
        let at_ms = number(self.expire_at_ms.unwrap_or(0));
        write::array(
            &mut head,
            5 + usize::from(replaces) + 2 * usize::from(access.is_some()),
        );
        for arg in [b"RESTORE", &self.key[..], at_ms.as_bytes()] {
            write::bulk(&mut head, arg);
        }
        write::bulk_len(&mut head, self.payload.len());
        out.write_all(&head)?;
        out.write_all(&self.payload)?;
        let mut tail = head;
        tail.clear();
        tail.extend_from_slice(b"\r\n");
        write::bulk(&mut tail, b"ABSTTL");
        if replaces {
            write::bulk(&mut tail, b"REPLACE");
        }
        if let Some((option, value)) = access {
            write::bulk(&mut tail, option.as_bytes());
            write::bulk(&mut tail, value.as_bytes());
        }
        out.write_all(&tail)
    }
}

/// Keys of one database that are sent together.
#[derive(Debug, Default)]
pub struct Batch {
    pub db: u32,
    pub entries: Vec<Entry>,
    pub bytes: usize,
}

impl Batch {
    pub fn push(&mut self, entry: Entry) {
        self.bytes += entry.key.len() + entry.payload.len() + ENTRY_BYTES;
        self.entries.push(entry);
    }

    pub fn is_full(&self) -> bool {
        self.entries.len() >= KEYS_MAX || self.bytes >= BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_engine::{StrValue, Value};

    #[test]
    fn restore_command_includes_all_key_metadata() {
        let key = Key {
            db: 0,
            name: b"k".to_vec(),
            slot: 0,
            expire_at_ms: Some(5000),
            access: Some(AccessNote::IdleSeconds(7)),
            value: Value::Str(StrValue::new(b"v")),
        };
        let mut entry = Entry::new(key, &DumpCodec::default(), &mut Arena::default());
        let mut out = Vec::new();
        entry.write(Aim::Replace, &mut out).expect("written");
        let mut expected = Vec::new();
        let args: [&[u8]; 8] = [
            b"RESTORE",
            b"k",
            b"5000",
            &entry.payload,
            b"ABSTTL",
            b"REPLACE",
            b"IDLETIME",
            b"7",
        ];
        write::command(&mut expected, &args);
        assert_eq!(out, expected);

        entry.ask = Some(Address::Tcp("h".into(), 1));
        let (mut out, mut expected) = (Vec::new(), Vec::new());
        entry.write(Aim::Look, &mut out).expect("written");
        write::command(&mut expected, &["ASKING"]);
        write::command(&mut expected, &["EXISTS", "k"]);
        assert_eq!(out, expected);
    }
}
