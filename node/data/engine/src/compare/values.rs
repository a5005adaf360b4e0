//! The items of the built-in types.

use super::Window;
use crate::keyspace::due::NEVER;
use crate::types::hash_value::Field;
use crate::types::listpack::Elem;
use crate::types::record_segment::record_hash;
use crate::types::record_table::{CURSOR_SHIFT, RecordTable};
use crate::types::stream_id::StreamId;
use crate::types::{HashValue, SetValue, StreamValue, hll};
use crate::value::ValueRef;

/// Size of the items of a string.
const BLOCK_BYTES: usize = 64 << 10;
/// Estimated time to reach a member of a large collection.
const MEMBER_NS: usize = 60;
/// Without a common order of members, a set or hash is a single item. These limit its cost.
const UNORDERED_MEMBERS_MAX: usize = 512;
const UNORDERED_BYTES_MAX: usize = 1024;
/// The limits of a fingerprint. The members share the bytes equally.
const FINGERPRINT_MEMBERS_MAX: usize = 8192;
const FINGERPRINT_BYTES_MAX: usize = 4 << 20;

pub(super) fn list_items(value: ValueRef<'_>, window: &mut Window) {
    match value {
        ValueRef::Str(text) => string(&text.text(), window),
        ValueRef::List(list) => {
            let mut rest = None;
            window.items(list.len(), |window, index| {
                let rest = rest.get_or_insert_with(|| list.iter_from(index, false));
                if let Some(element) = rest.next() {
                    let mut digits = None;
                    let bytes = element.bytes(&mut digits);
                    window.add(bytes);
                    // The element may have been compressed.
                    window.charge(bytes.len());
                }
            });
        }
        ValueRef::Zset(zset) => {
            let mut rest = None;
            window.items(zset.len(), |window, rank| {
                let rest = rest.get_or_insert_with(|| zset.range(rank..zset.len(), false));
                if let Some((member, score)) = rest.next() {
                    window.add(member.bytes(&mut None));
                    // The sign of a zero depends on the encoding. The addition removes it.
                    window.add_numbers(&[(score + 0.0).to_bits()]);
                    window.charge(MEMBER_NS);
                }
            });
        }
        ValueRef::Set(SetValue::Table(table)) | ValueRef::Hash(HashValue::Table(table))
            if window.range.has_member_order =>
        {
            records(table, window);
        }
        ValueRef::Set(set) => {
            let members = set.iter().map(|member| (member, Elem::Str(b""), NEVER));
            unordered(set.len(), members, window);
        }
        ValueRef::Hash(hash) => unordered(hash.len(), hash.iter(), window),
        ValueRef::Stream(value) => stream(value, window),
        ValueRef::Boxed(value) => value.list_items(window),
    }
}

fn string(bytes: &[u8], window: &mut Window) {
    // The encoding and the cached estimate of a HyperLogLog are not part of its content.
    if let Some(form) = hll::form(bytes).filter(|_| bytes.len() <= BLOCK_BYTES) {
        let mut registers = [0; hll::REGISTERS];
        if hll::merge(&mut registers, bytes, form).is_ok() {
            window.item(|window| window.add(&registers));
            return window.charge(2 * bytes.len());
        }
    }
    window.items(bytes.len() / BLOCK_BYTES + 1, |window, block| {
        window.add(prefix(&bytes[block * BLOCK_BYTES..], BLOCK_BYTES));
    });
}

fn prefix(bytes: &[u8], len: usize) -> &[u8] {
    bytes.get(..len).unwrap_or(bytes)
}

fn add_field(name: &[u8], value: &[u8], expire_at_ms: u64, window: &mut Window) {
    window.charge(MEMBER_NS);
    if expire_at_ms >= window.range.now_ms {
        window.enter_unordered();
        window.add(name);
        window.add(value);
        if expire_at_ms != NEVER {
            window.add_numbers(&[expire_at_ms]);
        }
    }
}

/// Lists a large set or hash. The index of a member is its hash.
fn records(table: &RecordTable, window: &mut Window) {
    let Some(Ok(first)) = window.section().map(u64::try_from) else {
        return;
    };
    let (mut cursor, mut found) = (first >> CURSOR_SHIFT, Vec::new());
    while window.enter(first.max(cursor << CURSOR_SHIFT).into()) {
        cursor = table.scan(cursor, |it| found.push((record_hash(it.key), it)));
        found.retain(|(hash, _)| *hash >= first);
        found.sort_unstable_by_key(|(hash, _)| *hash);
        for alike in found.chunk_by(|a, b| a.0 == b.0) {
            if !window.enter(alike[0].0.into()) {
                return;
            }
            for (_, record) in alike {
                add_field(record.key, record.value, record.expire_at_ms, window);
            }
        }
        found.clear();
        window.charge(MEMBER_NS);
        if cursor == 0 {
            return;
        }
    }
}

/// Lists a set or hash whose members are not visited in the order of their hashes.
fn unordered<'a>(len: usize, fields: impl Iterator<Item = Field<'a>>, window: &mut Window) {
    let (mut name_digits, mut value_digits) = (None, None);
    if !window.range.has_member_order {
        let (members_max, bytes_max) = match window.is_fingerprint {
            true => (FINGERPRINT_MEMBERS_MAX, FINGERPRINT_BYTES_MAX / len.max(1)),
            false => (UNORDERED_MEMBERS_MAX, UNORDERED_BYTES_MAX),
        };
        return window.item(|window| {
            if len > members_max {
                return window.add_numbers(&[len as u64]);
            }
            for (name, value, expiry) in fields {
                let name = prefix(name.bytes(&mut name_digits), bytes_max);
                let value = prefix(value.bytes(&mut value_digits), bytes_max);
                add_field(name, value, expiry, window);
            }
        });
    }
    if window.section().is_some() {
        for (name, value, expiry) in fields {
            let name = name.bytes(&mut name_digits);
            if window.contains(|| record_hash(name).into()) {
                add_field(name, value.bytes(&mut value_digits), expiry, window);
            }
        }
    }
}

/// Omits idempotency records and the times of consumers, which depend on the node's clock. Also
/// omits delivery counts and consumers without pending entries, which release 1.0 did not log.
fn stream(stream: &StreamValue, window: &mut Window) {
    window.item(|window| window.add(&stream.entries.counters().last_id.to_bytes()));
    // Start with the newest entry. In the other direction, a busy stream would never end.
    if let Some(first) = window.section() {
        let newest = StreamId::from_bytes((!first).to_be_bytes());
        for entry in stream.entries.range_back(StreamId::MIN, newest) {
            if !window.enter(!u128::from_be_bytes(entry.id.to_bytes())) {
                return;
            }
            for (name, value) in entry.fields() {
                window.add(name.bytes(&mut None));
                window.add(value.bytes(&mut None));
            }
        }
    }
    for (name, group) in stream.groups.iter() {
        if window.has_ended() {
            return;
        }
        window.item(|window| {
            window.add(name);
            window.add(&group.last_id.to_bytes());
        });
        let (pending, mut rest) = (group.pending(), None);
        window.items(pending.len(), |window, index| {
            let rest = rest.get_or_insert_with(|| pending.iter_from(pending.nth(index)));
            if let Some((id, entry)) = rest.next() {
                window.add(&id.to_bytes());
                window.add(group.owner(entry));
            }
        });
    }
}
