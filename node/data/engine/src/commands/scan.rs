//! `SCAN` and `KEYS`, which iterate over the keys of a database.
//!
//! As in Valkey, a cursor holds the hash table cursor in its high bits and, in cluster mode, the
//! slot in its low 14 bits.

use crate::call::{Call, CmdError, CmdResult, DONE, Mode};
use crate::engine::{Engine, is_live};
use crate::glob;
use crate::policy::{AtProxy, Merge};
use crate::rows::Row;
use crate::scan_cursor::ScanCursor;
use crate::slots::crc16;
use crate::spec::{Command, Group};
use crate::value::Type;
use holdfast_ids::SLOTS;
use holdfast_resp::quoting::excerpt;
use std::ops::RangeInclusive;

const SLOT_BITS: u32 = SLOTS.trailing_zeros();

/// Returns the only slot that `pattern` can match, or `None` if a wildcard could affect the slot.
pub(super) fn pattern_slot(pattern: &[u8]) -> Option<u16> {
    let mut open = None;
    for (i, b) in pattern.iter().enumerate() {
        match (b, open) {
            (b'*' | b'?' | b'[' | b'\\', _) => return None,
            (b'{', None) => open = Some(Some(i)),
            (b'}', Some(Some(start))) if i == start + 1 => open = Some(None),
            (b'}', Some(Some(start))) => {
                let tag = pattern.get(start + 1..i).unwrap_or_default();
                return Some(crc16(tag) % SLOTS);
            }
            _ => {}
        }
    }
    Some(crc16(pattern) % SLOTS)
}

/// The options of `SCAN` and `CLUSTERSCAN`.
pub(super) struct ScanOptions<'a> {
    count: u64,
    pattern: Option<&'a [u8]>,
    /// The `TYPE` option. An unknown type is `Some(None)`, and matches no key.
    ty: Option<Option<Type>>,
    /// The `SLOT` option of `CLUSTERSCAN`.
    pub slot: Option<u16>,
}

impl<'a> ScanOptions<'a> {
    /// Parses the options, starting at argument 2.
    pub fn parse(engine: &Engine, call: &Call<'a>, with_slot: bool) -> Result<Self, CmdError> {
        let mut options = ScanOptions {
            count: 10,
            pattern: None,
            ty: None,
            slot: None,
        };
        let mut i = 2;
        while i < call.argv.len() {
            let more = i + 1 < call.argv.len();
            if call.arg_is(i, "COUNT") && more {
                options.count = u64::try_from(call.int_arg(i + 1)?)
                    .ok()
                    .filter(|n| *n > 0)
                    .ok_or(CmdError::SYNTAX)?;
            } else if call.arg_is(i, "MATCH") && more {
                options.pattern = Some(call.arg(i + 1)).filter(|p| *p != b"*");
            } else if call.arg_is(i, "TYPE") && more {
                let ty = Type::named(call.arg(i + 1));
                if ty.is_none() && !engine.config().names_redis {
                    let name = excerpt(call.arg(i + 1));
                    return Err(CmdError::text(format!("ERR unknown type name '{name}'")));
                }
                options.ty = Some(ty);
            } else if call.arg_is(i, "NOVALUES") {
                return Err(CmdError::Static(
                    "ERR NOVALUES option can only be used in HSCAN",
                ));
            } else if call.arg_is(i, "NOSCORES") {
                return Err(CmdError::Static(
                    "ERR NOSCORES option can only be used in ZSCAN",
                ));
            } else if with_slot && call.arg_is(i, "SLOT") && more {
                if options.slot.is_some() {
                    return Err(CmdError::Static(
                        "ERR SLOT option can only be specified once",
                    ));
                }
                let slot = holdfast_resp::parse_i64(call.arg(i + 1))
                    .and_then(|n| u16::try_from(n).ok())
                    .filter(|slot| *slot < SLOTS)
                    .ok_or(CmdError::Static("ERR Invalid or out of range slot"))?;
                options.slot = Some(slot);
            } else {
                return Err(CmdError::SYNTAX);
            }
            i += 2;
        }
        Ok(options)
    }

    /// Returns the only slot that the pattern can match, if there is one.
    pub fn pattern_slot(&self) -> Option<u16> {
        self.pattern.and_then(pattern_slot)
    }
}

fn scan(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let cursor = match engine.config().cluster {
        // Clients scan each node separately, and a proxy adds a tag of its own.
        true => ScanCursor::parse_untagged(call, 1)?,
        false => ScanCursor::parse(call, 1, engine.config().cursor_tag)?,
    };
    let options = ScanOptions::parse(engine, call, false)?;
    let only = options.pattern_slot().filter(|_| engine.config().cluster);
    let slots = only.map_or(0..=SLOTS - 1, |slot| slot..=slot);
    let found = walk(engine, call, cursor.position, slots, &options);
    call.reply_array(2);
    cursor.reply(call, found.cursor);
    found.reply_keys(call);
    DONE
}

/// The result of one scan call.
pub(super) struct Found {
    /// The next cursor, or 0 if the scan is complete.
    pub cursor: u64,
    keys: Vec<u8>,
    key_count: usize,
}

impl Found {
    /// Writes the keys as an array reply.
    pub fn reply_keys(&self, call: &mut Call<'_>) {
        call.reply_array(self.key_count);
        call.reply.raw(&self.keys);
    }
}

/// Performs one scan call over the keys in `slots`. A standalone engine keeps all keys in a single
/// table.
pub(super) fn walk(
    engine: &mut Engine,
    call: &mut Call<'_>,
    mut cursor: u64,
    slots: RangeInclusive<u16>,
    options: &ScanOptions<'_>,
) -> Found {
    let cluster = engine.config().cluster;
    let (first, last) = (usize::from(*slots.start()), usize::from(*slots.end()));
    let mut keys = Vec::new();
    let mut found = call.reply.part(&mut keys);
    let mut key_count = 0;
    let mut expired: Vec<Box<[u8]>> = Vec::new();
    // Further expired keys are left to the background cycle.
    let mut expired_room = holdfast_resp::UNCHECKED_BYTES;
    let mut looked_at = 0u64;
    let mut steps = options.count.saturating_mul(10);
    while let Some(db) = engine.dbs.get(usize::from(call.db)) {
        let (mut slot, mut at) = if cluster {
            (cursor as usize % usize::from(SLOTS), cursor >> SLOT_BITS)
        } else {
            (0, cursor)
        };
        if slot > last {
            cursor = 0;
            break;
        }
        if slot < first {
            (slot, at) = (first, 0);
        }
        let mut next = 0;
        if let Some(table) = db.table(slot).filter(|_| !engine.is_hidden(slot as u16)) {
            next = table.scan(at, &mut |entry| {
                looked_at += 1;
                let key = entry.key();
                if options.ty.is_some_and(|ty| Some(entry.ty()) != ty)
                    || options.pattern.is_some_and(|p| !glob::matches(p, key))
                {
                    return;
                }
                if is_live(entry, call) {
                    found.bulk(key);
                    key_count += 1;
                } else if let Some(room) = expired_room.checked_sub(key.len() + 32) {
                    expired_room = room;
                    expired.push(key.into());
                }
            });
        }
        if !cluster {
            cursor = next;
        } else if next != 0 {
            cursor = next << SLOT_BITS | slot as u64;
        } else {
            let next_slot = db.next_slot(slot + 1).filter(|slot| *slot <= last);
            cursor = next_slot.map_or(0, |slot| slot as u64);
        }
        if cursor == 0 || looked_at >= options.count || steps == 0 {
            break;
        }
        steps -= 1;
    }
    if found.is_cut() {
        call.reply.cut();
    }
    if call.mode == Mode::Primary {
        for key in expired {
            let place = engine.place(call, &key);
            engine.expire_now(call.db, place, &key, call.fx);
        }
    }
    Found {
        cursor,
        keys,
        key_count,
    }
}

fn keys(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let pattern = call.arg(1);
    let all = pattern == b"*";
    let only_slot = (engine.config().cluster && !all)
        .then_some(pattern)
        .and_then(pattern_slot);
    let mut buffer = Vec::new();
    let mut found = call.reply.part(&mut buffer);
    let mut count = 0;
    if let Some(db) = engine.dbs.get(usize::from(call.db)) {
        let slots = match only_slot {
            Some(slot) => usize::from(slot)..usize::from(slot) + 1,
            None => 0..db.tables_len(),
        };
        for table in slots
            .filter(|slot| !engine.is_hidden(*slot as u16))
            .filter_map(|slot| db.table(slot))
        {
            table.for_each(&mut |entry| {
                if (all || glob::matches(pattern, entry.key())) && is_live(entry, call) {
                    found.bulk(entry.key());
                    count += 1;
                }
            });
        }
    }
    call.reply_array(count);
    call.reply.append(&found);
    DONE
}

pub const COMMANDS: &[Command] = &Group::Generic.commands([
    Row::read("scan", -2, scan)
        .at_proxy(AtProxy::AllShards(Merge::Scan))
        .flags("touches_arbitrary_keys")
        .args("cursor:int [MATCH=pattern:pattern] [COUNT=count:int] [TYPE=type@6.0.0]")
        .tips("nondeterministic_output request_policy:special response_policy:special")
        .docs("2.8.0", "O(1)")
        .summary("Iterates over the keys of the database."),
    Row::read("keys", 2, keys)
        .at_proxy(AtProxy::AllShards(Merge::Concat))
        .acl("keyspace dangerous")
        .args("pattern:pattern")
        .tips("request_policy:all_shards nondeterministic_output_order")
        .docs("1.0.0", "O(N)")
        .summary("Lists the keys that match a pattern."),
]);
