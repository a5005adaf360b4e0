//! Commands that are forwarded in parts, one for each slot or shard. The parts execute
//! independently, so such a command is not atomic.

use crate::connection::argv::Argument;
use crate::connection::forward_queue::{Merge, Target};
use crate::connection::{ConnId, OwnedArgv};
use crate::executor::Executor;
use crate::forwarding::dispatch::{forward_command, heading};
use crate::forwarding::placement::{forwards_for, watched_slot};
use crate::forwarding::relay::wait_for_answers;
use crate::table::Entry;
use holdfast_engine::key_slot;
use holdfast_engine::policy::{AtProxy, Combine};
use holdfast_resp::skip::Skip;
use holdfast_resp::{parse_i64, write};
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// Returns the combined reply, or `None` if a reply has an unexpected type. `parts` has the
/// index of each key's reply.
fn combine_replies(combine: Combine, replies: &[Vec<u8>], parts: &[usize]) -> Option<Vec<u8>> {
    if let Some(error) = replies.iter().find(|it| it.starts_with(b"-")) {
        return Some(error.clone());
    }
    let mut out = Vec::new();
    match combine {
        Combine::Ok => write::simple(&mut out, "OK"),
        Combine::Sum => {
            let count = |it: &Vec<u8>| parse_i64(it.strip_prefix(b":")?.trim_ascii_end());
            write::int(&mut out, replies.iter().map(count).sum::<Option<i64>>()?);
        }
        Combine::Values => {
            let values = replies.iter().map(|it| super::elements_of(it));
            let mut values: Vec<&[u8]> = values.collect::<Option<_>>()?;
            write::array(&mut out, parts.len());
            for part in parts {
                let Ok((len, true)) = Skip::default().on_bytes(values[*part]) else {
                    return None;
                };
                out.extend_from_slice(values[*part].split_off(..len)?);
            }
        }
    }
    Some(out)
}

/// Forwards a command whose keys are in several slots as one command per slot. Returns `false`
/// if the command cannot be split.
pub(crate) fn split_by_slot(
    ex: &mut Executor,
    id: ConnId,
    entry: &'static Entry,
    argv: &[&[u8]],
) -> bool {
    let AtProxy::Split(combine) = entry.spec.at_proxy else {
        return false;
    };
    let step = entry.spec.args_per_key();
    let c = &ex.core.conns[id];
    let is_atomic = c.transaction.is_open() || watched_slot(&ex.core, id).is_some();
    if is_atomic || !forwards_for(&ex.core, c) {
        return false;
    }
    if !argv[1..].len().is_multiple_of(step) {
        ex.reject(
            id,
            entry,
            "ERR wrong number of arguments for 'mset' command",
        );
        return true;
    }
    let mut parts: Vec<(u16, OwnedArgv)> = Vec::new();
    let (mut by_slot, mut by_key) = (BTreeMap::new(), Vec::new());
    for args in argv[1..].chunks(step) {
        let slot = key_slot(args[0]);
        let part = *by_slot.entry(slot).or_insert_with(|| {
            parts.push((slot, vec![argv[0].into()]));
            parts.len() - 1
        });
        let keep = |arg: &&[u8]| Argument::keep(&ex.core.engine, arg);
        parts[part].1.extend(args.iter().map(keep));
        by_key.push(part);
    }
    let merge: Merge =
        Box::new(
            move |replies, _, out| match combine_replies(combine, replies, &by_key) {
                Some(reply) => out.extend_from_slice(&reply),
                None => write::error(out, b"ERR A shard sent an unexpected reply"),
            },
        );
    forward_parts(ex, id, entry, argv, parts, merge);
    true
}

/// Forwards each of `parts`, of which there must be at least one, to the primary of its slot.
/// `merge` writes the client's reply. If earlier commands must be answered first, parks the
/// whole command `argv` instead.
pub(crate) fn forward_parts(
    ex: &mut Executor,
    id: ConnId,
    entry: &'static Entry,
    argv: &[&[u8]],
    parts: Vec<(u16, OwnedArgv)>,
    merge: Merge,
) {
    if let Some(text) = ex.core.refuses_subscriber(id, entry) {
        return ex.reject(id, entry, &text);
    }
    if let Some(passed) = ex.core.conns[id]
        .forward_queue()
        .filter(|it| it.awaits_answers())
        && !(parts.iter())
            .all(|(slot, _)| passed.admits(heading(&ex.core, &ex.migrate, entry, Some(*slot))))
    {
        return wait_for_answers(&mut ex.core, id, argv);
    }
    let mut merge = Some(merge);
    for (at, (slot, part)) in parts.iter().enumerate() {
        let part: SmallVec<&[u8], 16> = part.iter().map(|arg| &arg[..]).collect();
        forward_command(
            ex,
            id,
            entry,
            &part,
            Some(heading(&ex.core, &ex.migrate, entry, Some(*slot))),
        );
        if let Some(passed) = ex.core.conns[id].forward_queue_mut() {
            passed.divert_last(Target::Part(merge.take_if(|_| at + 1 == parts.len())));
        }
    }
}
