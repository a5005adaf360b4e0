//! Commands that a proxy forwards to all shards of a cluster.
//!
//! A shard answers for the slots that it has at that moment, so the keys of a moving slot can be
//! missed or counted twice. The reply to a data command is therefore withheld until every primary
//! has answered a later sync request, which it does only after reporting its slots. If any have
//! changed since the shards were chosen, a read is repeated and a write fails.

use super::dispatch::is_met;
use super::feeds::Need;
use super::merge::{
    ScanRange, add_tracking, merge_replies, newest_entries, set_flags, slot_of_cursor,
};
use crate::connection::argv::keep_argv;
use crate::connection::forward_queue::Withheld;
use crate::connection::{ConnId, OwnedArgv};
use crate::executor::Executor;
use crate::forwarding::relay::wait_for_answers;
use crate::forwarding::split::parts::forward_parts;
use crate::scripts::sha_of;
use crate::table::{Entry, Run};
use holdfast_engine::policy::Merge;
use holdfast_engine::{CmdError, Flags};
use holdfast_ids::SLOTS;
use holdfast_resp::{Memory, UNCHECKED_BYTES, parse_i64};

/// The number of entries that `SLOWLOG GET` and `ACL LOG` return by default.
const LOG_ENTRIES: i64 = 10;
/// Approximate memory of an argument in a part, without its bytes.
const ARGUMENT_BYTES: usize = 64;
const SLOTS_MOVED: &str = "TRYAGAIN Slots moved during the command, so it may have missed keys";

pub(crate) fn forward_to_shards(
    ex: &mut Executor,
    id: ConnId,
    entry: &'static Entry,
    argv: &[&[u8]],
    merge: Merge,
) {
    let covers_keys = matches!(entry.run, Run::Data(_));
    if covers_keys && !must_forward(ex, id, entry, argv) {
        return;
    }
    // Client libraries send `INFO` when they connect, so it must work while a shard is down.
    let may_omit = merge == Merge::Info;
    let (mut slots, moves) = loop {
        if let Some(proxy) = ex.forwarding.proxy()
            && let Some(slots) = proxy.shard_slots(may_omit)
        {
            break (slots, proxy.routed_moves);
        }
        if !is_met(ex, Need::AllShards, id, entry, argv) {
            return;
        }
    };
    // Each shard's part is copied to its list of arguments, its lane and its link.
    let part_bytes: usize = argv.iter().map(|it| 4 * it.len() + ARGUMENT_BYTES).sum();
    if slots.len() * part_bytes > ex.core.host.room().max(UNCHECKED_BYTES) {
        return ex.reject(id, entry, CmdError::NO_MEMORY_TEXT);
    }
    let mut owned: OwnedArgv = keep_argv(&ex.core.engine, argv);
    let mut range = ScanRange::default();
    match (merge, ex.core.shard.routing.as_deref()) {
        (Merge::Scan, Some(routing)) => {
            let slot = slot_of_cursor(argv[1]);
            let end = routing.run_ends().into_iter().find(|end| *end >= slot);
            let owner = routing.owner(slot).zip(ex.forwarding.proxy());
            range = ScanRange {
                last_slot: end.unwrap_or(SLOTS - 1),
                shard: (owner.and_then(|(it, proxy)| proxy.shard_of(&it.node))).unwrap_or_default(),
            };
            if let Some(cursor) = range.cursor_for_node(argv[1]) {
                owned[1] = cursor.to_string().as_bytes().into();
            }
            slots = vec![slot];
        }
        (Merge::AnyValue, _) => {
            let first = ex.core.rng.next_u64() as usize % slots.len();
            slots.rotate_left(first);
        }
        _ if entry.full_name == "script|flush" => drop(ex.scripts.forget_scripts()),
        _ => {}
    }
    (ex.forwarding).keep_forwarded_script(&mut ex.core, &mut ex.scripts, entry, argv);
    let parts = slots.into_iter().map(|slot| (slot, owned.clone()));
    // A script that the proxy has cached runs on any shard, so `SCRIPT EXISTS` reports it.
    let cache = &ex.scripts.cache;
    let is_cached = |sha: &&[u8]| sha_of(sha).is_some_and(|it| cache.body(&it).is_some());
    let cached: Vec<bool> = match merge {
        Merge::AllFlags => argv[2..].iter().map(is_cached).collect(),
        _ => Vec::new(),
    };
    let count = argv.get(2).and_then(|it| parse_i64(it));
    let count = usize::try_from(count.unwrap_or(LOG_ENTRIES)).unwrap_or(usize::MAX);
    let tracking = ex.caching.figures();
    let merge = move |replies: &[Vec<u8>], proto, out: &mut Vec<u8>| {
        let start = out.len();
        merge_replies(merge, range, replies, proto, out);
        set_flags(&mut out[start..], &cached);
        let refined = match merge {
            Merge::Info => add_tracking(&out[start..], tracking, proto),
            Merge::CommandLog => {
                newest_entries(&out[start..], count, |it| it.split(|c| *c == b'\n').nth(2))
            }
            Merge::AclLog => {
                newest_entries(&out[start..], count, |it| it.rsplit(|c| *c == b'\n').nth(1))
            }
            _ => None,
        };
        if let Some(refined) = refined {
            out.truncate(start);
            out.extend(refined);
        }
    };
    forward_parts(ex, id, entry, argv, parts.collect(), Box::new(merge));
    if let Some(queue) = ex.core.conns[id].forward_queue_mut()
        && covers_keys
        && queue.awaits_answers()
    {
        let reply = Vec::new();
        queue.withheld = Some(Box::new(Withheld { moves, reply }));
        wait_for_answers(&mut ex.core, id, argv);
    }
}

/// Returns whether a data command must be forwarded, for the first time or again. If not, it has
/// been parked or answered.
fn must_forward(ex: &mut Executor, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
    let c = &ex.core.conns[id];
    if c.awaits_primary() {
        wait_for_answers(&mut ex.core, id, argv);
        return false;
    }
    let Some(withheld) = c.forward_queue().and_then(|it| it.withheld.as_deref()) else {
        return true;
    };
    let (moves, has_failed) = (withheld.moves, withheld.reply.starts_with(b"-"));
    if !has_failed && !is_met(ex, Need::Moves, id, entry, argv) {
        return false;
    }
    let queue = ex.core.conns[id].forward_queue_mut();
    let withheld = queue.and_then(|it| it.withheld.take());
    if has_failed || ex.forwarding.proxy().is_some_and(|it| it.moves == moves) {
        let reply = withheld.map(|it| it.reply).unwrap_or_default();
        if reply.len() <= UNCHECKED_BYTES || ex.core.make_output_room(id, reply.len()) {
            ex.core.out(id).extend_from_slice(&reply);
        }
    } else if entry.spec.flags.has(Flags::WRITE) {
        ex.reject(id, entry, SLOTS_MOVED);
    } else {
        return true;
    }
    false
}
