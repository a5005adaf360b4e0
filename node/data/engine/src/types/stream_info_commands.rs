//! `XINFO`, which describes streams, their groups and consumers.

use super::StreamValue;
use super::stream_entries::StreamEntries;
use super::stream_group::{StreamGroup, UNKNOWN_READ};
use super::stream_group_commands::no_such_group;
use super::stream_id::StreamId;
use super::stream_idempotency::{Idempotency, Retention};
use super::stream_reply as reply;
use crate::docs::{help, unknown_subcommand};
use crate::policy::{AtProxy, Repeat, Runs};
use crate::rows::{Row, key_at};
use crate::spec::{Command, Group};
use crate::{Call, CmdError, CmdResult, DONE, Engine};

pub const COMMANDS: &[Command] =
    &Group::Stream.commands([Row::command("xinfo", -2, unknown_subcommand)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Safe)
        .docs("5.0.0", "")
        .summary("Describes streams and their consumer groups.")
        .subcommands(
            &Group::Stream.commands([
                Row::read("consumers", 4, consumers)
                    .keys(&[key_at(2, "RO access")])
                    .args("key:key group")
                    .tips("nondeterministic_output")
                    .docs("5.0.0", "O(1)")
                    .summary("Lists the consumers of a group."),
                Row::read("groups", 3, groups)
                    .keys(&[key_at(2, "RO access")])
                    .args("key:key")
                    .docs("5.0.0", "O(1)")
                    .summary("Lists the consumer groups of a stream."),
                Row::help("5.0.0", help).policy(Runs::Primary, AtProxy::Forward, Repeat::Safe),
                Row::read("stream", -3, stream)
                    .flags("no_change_stream")
                    .keys(&[key_at(2, "RO access")])
                    .args("key:key [{FULL [COUNT=count:int]}<full-block>]")
                    .docs("5.0.0", "O(1)")
                    .summary("Describes a stream."),
            ]),
        )]);

/// Builds the error for a subcommand called with invalid arguments.
pub(super) fn subcommand_syntax(call: &Call<'_>, container: &str) -> CmdError {
    let name = call.arg(1);
    let mut text = b"ERR unknown subcommand or wrong number of arguments for '".to_vec();
    text.extend_from_slice(name.get(..128).unwrap_or(name));
    text.extend_from_slice(format!("'. Try {container} HELP.").as_bytes());
    CmdError::text(text)
}

fn existing<'e>(engine: &'e mut Engine, call: &mut Call<'_>) -> Result<&'e StreamValue, CmdError> {
    let key = call.arg(2);
    engine
        .read::<StreamValue>(call, key)?
        .ok_or(CmdError::NO_SUCH_KEY)
}

fn int(call: &mut Call<'_>, name: &str, value: i64) {
    call.reply_bulk(name.as_bytes());
    call.reply_int(value);
}

fn id(call: &mut Call<'_>, name: &str, value: StreamId) {
    call.reply_bulk(name.as_bytes());
    reply::id(&mut call.reply, value);
}

fn text(call: &mut Call<'_>, name: &str, value: &[u8]) {
    call.reply_bulk(name.as_bytes());
    call.reply_bulk(value);
}

fn consumers(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, name, now_ms) = (call.arg(2), call.arg(3), call.now_ms as i64);
    let group = existing(engine, call)?.groups.get(name);
    let group = group.ok_or_else(|| no_such_group(key, name))?;
    call.reply_array(group.consumers_len());
    for consumer in group.consumers() {
        call.reply_map(4);
        text(call, "name", &consumer.name);
        int(call, "pending", consumer.pending.len() as i64);
        int(call, "idle", now_ms.saturating_sub(consumer.seen_ms).max(0));
        let inactive = match consumer.active_ms {
            -1 => -1,
            at => now_ms.saturating_sub(at),
        };
        int(call, "inactive", inactive);
    }
    DONE
}

fn groups(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let as_redis = engine.config().names_redis;
    let stream = existing(engine, call)?;
    call.reply_array(stream.groups.len());
    for (name, group) in stream.groups.iter() {
        call.reply_map(6);
        text(call, "name", name);
        int(call, "consumers", group.consumers_len() as i64);
        int(call, "pending", group.pending().len() as i64);
        id(call, "last-delivered-id", group.last_id);
        progress(call, &stream.entries, group, as_redis);
    }
    DONE
}

/// Writes a group's `entries-read` and `lag` fields.
fn progress(call: &mut Call<'_>, entries: &StreamEntries, group: &StreamGroup, as_redis: bool) {
    call.reply_bulk(b"entries-read");
    match group.entries_read {
        UNKNOWN_READ => call.reply_null(),
        n => call.reply_int(n),
    }
    call.reply_bulk(b"lag");
    let added = entries.entries_added as i64;
    // `XSETID` and `ENTRIESREAD` can leave a group with more entries read than were ever added.
    let known = (0..=added).contains(&group.entries_read) && !entries.has_gaps_from(group.last_id);
    let is_before_all =
        entries.is_empty() || group.last_id.max(entries.max_deleted_id) < entries.first_id();
    let read = match () {
        () if entries.entries_added == 0 => 0,
        // Redis does not count entries that were trimmed before the group read them.
        () if as_redis && is_before_all => added.wrapping_sub(entries.len() as i64),
        () if known => group.entries_read,
        () => entries.entries_up_to(group.last_id),
    };
    match (0..=added).contains(&read) {
        true => call.reply_int(added - read),
        false => call.reply_null(),
    }
}

/// Default `COUNT` of `XINFO STREAM FULL`.
const FULL_COUNT: i64 = 10;

fn stream(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let as_redis = engine.config().names_redis;
    let unused = Idempotency::new(Retention::configured(&engine.limits()));
    let stream = existing(engine, call)?;
    let full = match call.argv.len() {
        3 => None,
        4 if call.arg_is(3, "FULL") => Some(FULL_COUNT),
        6 if call.arg_is(3, "FULL") && call.arg_is(4, "COUNT") => match call.int_arg(5)? {
            ..0 => Some(FULL_COUNT),
            n => Some(n),
        },
        _ => return Err(subcommand_syntax(call, "XINFO")),
    };
    let entries = &stream.entries;
    call.reply_map(9 + usize::from(full.is_none()) + if as_redis { 6 } else { 0 });
    int(call, "length", entries.len() as i64);
    int(call, "radix-tree-keys", entries.nodes_len() as i64);
    // Holdfast's streams have no radix tree. Report a lower bound on the number of nodes in
    // Valkey's tree.
    let nodes = entries.nodes_len() + 1;
    int(call, "radix-tree-nodes", nodes as i64);
    id(call, "last-generated-id", entries.last_id);
    id(call, "max-deleted-entry-id", entries.max_deleted_id);
    int(call, "entries-added", entries.entries_added as i64);
    id(call, "recorded-first-entry-id", entries.first_id());
    if as_redis {
        idempotency(call, stream.idempotency.as_deref().unwrap_or(&unused));
    }
    match full {
        None => {
            int(call, "groups", stream.groups.len() as i64);
            let first = entries.all().next();
            let last = entries.range_back(StreamId::MIN, StreamId::MAX).next();
            for (name, entry) in [("first-entry", first), ("last-entry", last)] {
                call.reply_bulk(name.as_bytes());
                match entry {
                    Some(entry) => drop(reply::entry(&mut call.reply, &entry)),
                    None => call.reply_null(),
                }
            }
        }
        Some(count) => {
            let count = match count {
                0 => usize::MAX,
                n => usize::try_from(n).unwrap_or(usize::MAX),
            };
            call.reply_bulk(b"entries");
            call.reply_array(entries.len().min(count));
            for entry in entries.all().take(count) {
                reply::entry(&mut call.reply, &entry);
            }
            call.reply_bulk(b"groups");
            call.reply_array(stream.groups.len());
            for (name, group) in stream.groups.iter() {
                full_group(call, entries, name, group, count, as_redis);
            }
        }
    }
    DONE
}

fn idempotency(call: &mut Call<'_>, state: &Idempotency) {
    let (producers, records) = state.tracked(call.now_ms);
    int(call, "idmp-duration", state.retention().seconds.into());
    int(call, "idmp-maxsize", state.retention().records.into());
    int(call, "pids-tracked", producers as i64);
    int(call, "iids-tracked", records as i64);
    int(call, "iids-added", state.added as i64);
    int(call, "iids-duplicates", state.duplicates as i64);
}

fn full_group(
    call: &mut Call<'_>,
    entries: &StreamEntries,
    name: &[u8],
    group: &StreamGroup,
    count: usize,
    as_redis: bool,
) {
    call.reply_map(7 + usize::from(as_redis));
    text(call, "name", name);
    id(call, "last-delivered-id", group.last_id);
    progress(call, entries, group, as_redis);
    let pending = group.pending();
    int(call, "pel-count", pending.len() as i64);
    if as_redis {
        int(call, "nacked-count", group.released_len() as i64);
    }
    call.reply_bulk(b"pending");
    call.reply_array(pending.len().min(count));
    for (id, p) in pending.iter().take(count) {
        call.reply.array(4);
        reply::id(&mut call.reply, id);
        call.reply.bulk(group.owner(p));
        call.reply.int(p.delivered_ms);
        call.reply.int(p.deliveries as i64);
    }
    call.reply_bulk(b"consumers");
    call.reply_array(group.consumers_len());
    for consumer in group.consumers() {
        call.reply_map(5);
        text(call, "name", &consumer.name);
        int(call, "seen-time", consumer.seen_ms);
        int(call, "active-time", consumer.active_ms);
        int(call, "pel-count", consumer.pending.len() as i64);
        call.reply_bulk(b"pending");
        call.reply_array(consumer.pending.len().min(count));
        for (id, ()) in consumer.pending.iter().take(count) {
            let p = pending.get(id);
            call.reply.array(3);
            reply::id(&mut call.reply, id);
            call.reply.int(p.map_or(0, |p| p.delivered_ms));
            call.reply.int(p.map_or(0, |p| p.deliveries as i64));
        }
    }
}
