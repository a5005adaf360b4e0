//! Keys encoded for sending, and batches of them.
//!
//! Short strings without metadata are sent together, in one `MSETNX` or `MSET`, which takes half as
//! much of a durable server's CPU time. Every other key is sent in its own `RESTORE`.

use super::sender::Destination;
use super::source::Key;
use bytes::{Bytes, BytesMut};
use holdfast_client::Address;
use holdfast_engine::{AccessNote, StrRef, ValueRef};
use holdfast_rdb::DumpCodec;
use holdfast_resp::{format_i64, write};
use std::borrow::Cow;
use std::io::{self, Write};

/// Maximum number of keys and bytes per batch, although a single large value may exceed the byte
/// limit. A durable server commits a whole batch at once, so these limits bound how long other
/// clients' writes are delayed.
const KEYS_MAX: usize = 512;
const BYTES_MAX: usize = 1 << 20;

/// Maximum number of keys per `MSET`, and bytes per key and value. The command stays well below the
/// lowest possible `client-query-buffer-limit`.
const MSET_KEYS_MAX: usize = 64;
const MSET_PAIR_BYTES_MAX: usize = 4 << 10;

/// Size of a `DUMP` payload's type, shortest length and footer.
const DUMP_FRAME_BYTES: usize = 12;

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

    fn store(&mut self, bytes: Cow<'_, [u8]>) -> Bytes {
        if bytes.len() > Arena::BLOCK_BYTES / 16 {
            return bytes.into_owned().into();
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
    /// Whether `payload` is the string itself, for `MSET`, instead of a `DUMP` payload.
    pub is_plain: bool,
    /// Whether an earlier attempt may have been executed.
    pub is_uncertain: bool,
    /// The node to which the next attempt is sent, preceded by `ASKING`.
    pub ask: Option<Address>,
}

impl Entry {
    pub fn new(key: Key, codec: &DumpCodec, arena: &mut Arena) -> Entry {
        let has_metadata = key.expire_at_ms.is_some() || key.access.is_some();
        let (payload, is_plain) = match key.value.as_ref() {
            ValueRef::Str(it)
                if !has_metadata && key.name.len() + it.len() <= MSET_PAIR_BYTES_MAX =>
            {
                (arena.store(Cow::Borrowed(&it.text())), true)
            }
            value => (arena.store(codec.encode(value).into()), false),
        };
        Entry {
            slot: key.slot,
            memory_bytes: key.memory_bytes(),
            payload,
            is_plain,
            key: arena.store(key.name.into()),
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

    /// Makes a plain string use `RESTORE`.
    pub fn dumped(mut self) -> Entry {
        if std::mem::take(&mut self.is_plain) {
            let value = ValueRef::Str(StrRef::Bytes(&self.payload));
            self.payload = DumpCodec::default().encode(value).into();
        }
        self
    }

    /// Returns the size of the `DUMP` payload, which is an estimate for a plain string.
    pub fn payload_bytes(&self) -> usize {
        self.payload.len() + usize::from(self.is_plain) * DUMP_FRAME_BYTES
    }

    /// Appends a `RESTORE` to `head`, but writes everything up to the end of its payload to `out`,
    /// so that a large payload is not copied.
    fn write_restore(&self, aim: Aim, head: &mut Vec<u8>, out: &mut impl Write) -> io::Result<()> {
        let number = |value: u64| format_i64(value.try_into().unwrap_or(i64::MAX));
        let access = self.access.map(|note| match note {
            AccessNote::IdleSeconds(seconds) => ("IDLETIME", number(seconds)),
            AccessNote::Frequency(count) => ("FREQ", number(count.into())),
        });
        let replaces = aim == Aim::Replace;
        let at_ms = number(self.expire_at_ms.unwrap_or(0));
        write::array(
            head,
            5 + usize::from(replaces) + 2 * usize::from(access.is_some()),
        );
        for arg in [b"RESTORE", &self.key[..], at_ms.as_bytes()] {
            write::bulk(head, arg);
        }
        write::bulk_len(head, self.payload.len());
        out.write_all(head)?;
        out.write_all(&self.payload)?;
        head.clear();
        head.extend_from_slice(b"\r\n");
        write::bulk(head, b"ABSTTL");
        if replaces {
            write::bulk(head, b"REPLACE");
        }
        if let Some((option, value)) = access {
            write::bulk(head, option.as_bytes());
            write::bulk(head, value.as_bytes());
        }
        Ok(())
    }
}

/// Returns how many of the first entries share an `MSET`, or `None` if the first has its own command.
pub fn mset_keys(entries: &[Entry], to: &Destination) -> Option<usize> {
    let first = entries
        .first()
        .filter(|it| it.is_plain && to.aim != Aim::Look)?;
    let fits = |it: &&Entry| it.is_plain && (!to.is_cluster || it.slot == first.slot);
    Some(entries.iter().take(MSET_KEYS_MAX).take_while(fits).count())
}

/// Writes the commands for `entries`, each preceded by `ASKING` if needed.
///
/// # Errors
/// Returns any error from `out`.
pub fn write_commands(
    mut entries: &[Entry],
    to: &Destination,
    out: &mut impl Write,
) -> io::Result<()> {
    let mut command = Vec::new();
    while let Some(first) = entries.first() {
        command.clear();
        if first.ask.is_some() {
            write::command(&mut command, &["ASKING"]);
        }
        let keys = mset_keys(entries, to);
        if let Some(keys) = keys {
            let name = if to.aim == Aim::Keep {
                "MSETNX"
            } else {
                "MSET"
            };
            write::array(&mut command, 1 + 2 * keys);
            write::bulk(&mut command, name.as_bytes());
            for entry in &entries[..keys] {
                write::bulk(&mut command, &entry.key);
                write::bulk(&mut command, &entry.payload);
            }
        } else if to.aim == Aim::Look {
            write::command(&mut command, &[&b"EXISTS"[..], &first.key[..]]);
        } else {
            first.write_restore(to.aim, &mut command, out)?;
        }
        out.write_all(&command)?;
        entries = &entries[keys.unwrap_or(1)..];
    }
    Ok(())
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
pub mod tests {
    use super::*;
    use holdfast_client::Target;
    use holdfast_engine::{StrValue, Value};

    fn key(name: &str, value: &str, slot: u16) -> Key {
        Key {
            db: 0,
            name: name.into(),
            slot,
            expire_at_ms: None,
            access: None,
            value: Value::Str(StrValue::new(value.as_bytes())),
        }
    }

    fn entry(key: Key) -> Entry {
        Entry::new(key, &DumpCodec::default(), &mut Arena::default())
    }

    pub fn string(name: &str, value: &str, slot: u16) -> Entry {
        entry(key(name, value, slot))
    }

    pub fn destination(address: Address, aim: Aim) -> Destination {
        Destination {
            target: Target::plain(address),
            aim,
            is_cluster: false,
            is_import_source: false,
        }
    }

    fn nowhere(aim: Aim) -> Destination {
        destination(Address::Tcp("h".into(), 1), aim)
    }

    fn written(entries: &[Entry], to: &Destination) -> Vec<u8> {
        let mut out = Vec::new();
        write_commands(entries, to, &mut out).expect("written");
        out
    }

    fn encoded(commands: &[&str]) -> Vec<u8> {
        let mut out = Vec::new();
        for command in commands {
            write::command(&mut out, &Vec::from_iter(command.split(' ')));
        }
        out
    }

    #[test]
    fn restore_command_includes_all_key_metadata() {
        let mut entries = [entry(Key {
            expire_at_ms: Some(5000),
            access: Some(AccessNote::IdleSeconds(7)),
            ..key("k", "v", 0)
        })];
        let mut expected = Vec::new();
        let args: [&[u8]; 8] = [
            b"RESTORE",
            b"k",
            b"5000",
            &entries[0].payload,
            b"ABSTTL",
            b"REPLACE",
            b"IDLETIME",
            b"7",
        ];
        write::command(&mut expected, &args);
        assert_eq!(written(&entries, &nowhere(Aim::Replace)), expected);

        entries[0].ask = Some(Address::Tcp("h".into(), 1));
        let expected = encoded(&["ASKING", "EXISTS k"]);
        assert_eq!(written(&entries, &nowhere(Aim::Look)), expected);
    }

    #[test]
    fn only_short_strings_without_metadata_are_plain() {
        let (mut expiring, mut counted) = (key("k", "v", 0), key("k", "v", 0));
        expiring.expire_at_ms = Some(1);
        counted.access = Some(AccessNote::Frequency(1));
        let long = key("k", &"v".repeat(MSET_PAIR_BYTES_MAX), 0);
        for key in [expiring, counted, long] {
            assert!(!entry(key).is_plain);
        }
        let plain = string("k", "v", 0);
        assert_eq!(plain.payload_bytes(), plain.dumped().payload_bytes());
    }

    #[test]
    fn plain_strings_share_a_command_within_a_slot() {
        let entries = [string("a", "1", 1), string("b", "x", 1), string("c", "", 2)];
        let check = |to, expected: &[&str]| assert_eq!(written(&entries, &to), encoded(expected));
        check(nowhere(Aim::Keep), &["MSETNX a 1 b x c "]);
        check(nowhere(Aim::Look), &["EXISTS a", "EXISTS b", "EXISTS c"]);
        let mut cluster = nowhere(Aim::Replace);
        cluster.is_cluster = true;
        check(cluster, &["MSET a 1 b x", "MSET c "]);

        let many = vec![string("k", "v", 0); MSET_KEYS_MAX + 1];
        assert_eq!(mset_keys(&many, &nowhere(Aim::Keep)), Some(MSET_KEYS_MAX));
    }
}
