//! Serializes keys as the commands that recreate them, for an AOF base with
//! `aof-use-rdb-preamble no`.
//!
//! Older servers can read the output too, except for streams and module values, which are written
//! as `DUMP` payloads.

use holdfast_engine::Value;
use holdfast_engine::types::hash_value::NO_EXPIRY;
use holdfast_executor::mailbox::{Account, Charge};
use holdfast_rdb::DumpCodec;
use holdfast_resp::{format_double, write};
use std::io;

/// Maximum number of elements per command.
const ELEMENTS: usize = 64;

/// The memory for the buffers and for small keys.
const FIXED_BYTES: usize = 2 << 20;
/// The commands for a value take up to this many times its memory.
const COPIES: usize = 3;

/// Accounts for the memory in which the current thread decodes values and builds their commands.
pub(super) struct Conversion {
    balance: isize,
    charge: Charge,
}

impl Conversion {
    pub fn begin(account: &Account) -> Conversion {
        Conversion {
            balance: holdfast_heap::thread_balance(),
            charge: account.charge(FIXED_BYTES),
        }
    }

    /// Charges what has been decoded and its copies. Fails if the host has no room for those.
    pub fn reserve(&mut self) -> io::Result<()> {
        let held = usize::try_from(holdfast_heap::thread_balance().wrapping_sub(self.balance))
            .unwrap_or(0);
        if held > FIXED_BYTES && (COPIES * held) as u64 > holdfast_os::memory::room() {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.charge.resize(FIXED_BYTES + (1 + COPIES) * held);
        Ok(())
    }
}

/// Appends the commands that create `key`, which must not exist yet.
pub(super) fn make_key(
    out: &mut Vec<u8>,
    codec: &DumpCodec,
    key: &[u8],
    value: &Value,
    expire_at_ms: Option<u64>,
) {
    match value {
        Value::Str(text) => {
            let text = text.as_ref().text();
            let argv: [&[u8]; 3] = [b"SET", key, &text];
            write::command(out, &argv);
        }
        Value::List(list) => add(out, b"RPUSH", key, list.to_vecs().map(|it| [it])),
        Value::Set(set) => add(out, b"SADD", key, set.iter().map(|it| [it.to_vec()])),
        Value::Zset(zset) => {
            let pair = |score: f64, member| [format_double(score).into_bytes(), member];
            let members = zset.iter().map(|(it, score)| pair(score, it.to_vec()));
            add(out, b"ZADD", key, members);
        }
        Value::Hash(hash) => {
            let stays = |until: u64| until == NO_EXPIRY;
            let fields = hash.iter().filter(|(_, _, until)| stays(*until));
            let fields = fields.map(|(field, value, _)| [field.to_vec(), value.to_vec()]);
            add(out, b"HMSET", key, fields);
            for (field, value, until) in hash.iter().filter(|(_, _, until)| !stays(*until)) {
                let (field, value, until) = (field.to_vec(), value.to_vec(), until.to_string());
                let argv: [&[u8]; 8] = [
                    b"HSETEX",
                    key,
                    b"PXAT",
                    until.as_bytes(),
                    b"FIELDS",
                    b"1",
                    &field,
                    &value,
                ];
                write::command(out, &argv);
            }
        }
        Value::Stream(_) | Value::Boxed(_) => {
            let payload = codec.encode(value.as_ref());
            let argv: [&[u8]; 4] = [b"RESTORE", key, b"0", &payload];
            write::command(out, &argv);
        }
    }
    if let Some(until) = expire_at_ms {
        let until = until.to_string();
        let argv: [&[u8]; 3] = [b"PEXPIREAT", key, until.as_bytes()];
        write::command(out, &argv);
    }
}

/// Appends `name` commands that add all elements, up to [`ELEMENTS`] per command.
fn add<const WORDS: usize>(
    out: &mut Vec<u8>,
    name: &[u8],
    key: &[u8],
    mut elements: impl Iterator<Item = [Vec<u8>; WORDS]>,
) {
    loop {
        let some: Vec<[Vec<u8>; WORDS]> = elements.by_ref().take(ELEMENTS).collect();
        if some.is_empty() {
            return;
        }
        let mut argv = vec![name, key];
        argv.extend(some.as_flattened().iter().map(Vec::as_slice));
        write::command(out, &argv);
    }
}
