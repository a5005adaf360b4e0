//! Applies `TRIMSLOTS RANGES count first last [first last ...]`, with which a Redis cluster primary
//! deletes the keys of slots that have moved away. Clients cannot send it to Holdfast.

use super::apply::is;
use super::failed_writes::report_failed_write;
use crate::core::Core;
use crate::executor::Executor;
use crate::migration;
use crate::migration::keys::slot_of;
use holdfast_engine::{Engine, Foreign, key_slot};
use holdfast_ids::SlotSet;
use holdfast_resp::reply::{self, Reply};
use holdfast_resp::{Proto, parse_i64};

fn parse(argv: &[&[u8]]) -> Option<SlotSet> {
    let [_, word, count, bounds @ ..] = argv else {
        return None;
    };
    if !is(word, "ranges") || parse_i64(count)?.checked_mul(2)? != bounds.len() as i64 {
        return None;
    }
    let slot = |word: &[u8]| slot_of(parse_i64(word)?);
    let range = |pair: &[&[u8]; 2]| {
        slot(pair[0])
            .zip(slot(pair[1]))
            .filter(|(first, last)| first <= last)
    };
    let ranges: Option<Vec<_>> = bounds.as_chunks::<2>().0.iter().map(range).collect();
    ranges.map(SlotSet::from_ranges)
}

pub(super) fn trim_slots(ex: &mut Executor, is_file: bool, argv: &[&[u8]]) {
    let Some(slots) = parse(argv) else {
        return report_failed_write(ex, is_file, argv, "ERR syntax error");
    };
    if ex.core.settings.mode.is_cluster() {
        for slot in slots.iter() {
            migration::delete_slot(&mut ex.core, slot);
        }
        return;
    }
    // Keys are not grouped by slot here, so one scan serves all slots. A Redis cluster has only
    // database 0.
    let mut cursor = b"0".to_vec();
    loop {
        let keys = scan_keys(&mut ex.core, &mut cursor);
        let keys = keys.iter().filter_map(Reply::as_bytes);
        for key in keys.filter(|key| slots.contains(key_slot(key))) {
            ex.core.execute_quietly(0, &[b"UNLINK", key]);
        }
        if cursor == b"0" {
            return;
        }
    }
}

/// Returns some keys of database 0, and advances the cursor.
fn scan_keys(core: &mut Core, cursor: &mut Vec<u8>) -> Vec<Reply> {
    let mut bytes = Vec::new();
    let call = Foreign {
        argv: &[b"SCAN", cursor, b"COUNT", b"1000"],
        db: 0,
        proto: Proto::Resp2,
        now_ms: core.now.unix_ms(),
        rng: &mut core.rng,
        reply: (&mut bytes).into(),
        fx: &mut core.fx,
    };
    let scan = Engine::command(b"scan").expect("a built-in command");
    core.engine.execute_foreign(scan, call);
    if let Ok(Some((Reply::Array(parts), _))) = reply::parse(&bytes)
        && let Ok([Reply::Bulk(next), Reply::Array(keys)]) = <[Reply; 2]>::try_from(parts)
    {
        *cursor = next;
        return keys;
    }
    unreachable!("SCAN replies with a cursor and keys");
}
