//! Consumer group commands other than `XREADGROUP`: `XGROUP`, `XACK`, `XPENDING`, `XCLAIM` and
//! `XAUTOCLAIM`.

use super::StreamValue;
use super::stream_delete_commands::xackdel;
use super::stream_group::{Pending, StreamGroup, UNKNOWN_READ};
use super::stream_id::{StreamId, parse, parse_end, parse_start, parse_strict};
use super::stream_idempotency_commands::{apply_note, is_note};
use super::stream_release_commands::{apply_release, is_release, xnack};
use super::stream_reply as reply;
use crate::docs::{help, unknown_subcommand};
use crate::policy::{AtProxy, Repeat, Runs};
use crate::rows::{Row, key_at};
use crate::spec::{Command, Group};
use crate::value::DataType;
use crate::{Call, CmdError, CmdResult, DONE, Engine, EventClass, Mode};
use holdfast_resp::format_i64;
use smallvec::SmallVec;

pub const COMMANDS: &[Command] = &Group::Stream.commands([
    Row::write("xack", -4, xack)
        .flags("fast")
        .keys(&[key_at(1, "RW update")])
        .args("key:key group id...")
        .docs("5.0.0", "O(1)")
        .summary("Acknowledges that entries were processed."),
    Row::write("xackdel", -6, xackdel)
        .flags("fast")
        .keys(&[key_at(1, "RW update delete")])
        .args("key:key group [(KEEPREF | DELREF | ACKED)<condition>] IDS={numids:int id...}<ids>")
        .docs("8.2.0", "O(N)")
        .summary("Acknowledges and deletes entries."),
    Row::write("xautoclaim", -6, xautoclaim)
        .flags("fast")
        .keys(&[key_at(1, "RW delete")])
        .args("key:key group consumer min-idle-time start [COUNT=count:int] [JUSTID]")
        .tips("nondeterministic_output")
        .docs("6.2.0", "O(1)")
        .summary("Claims pending entries that have been idle for a minimum time."),
    Row::write("xclaim", -6, xclaim)
        .flags("fast")
        .keys(&[key_at(1, "RW update")])
        .args(
            "key:key group consumer min-idle-time id... [IDLE=ms:int] \
             [TIME=unix-time-milliseconds:time] [RETRYCOUNT=count:int] [FORCE] [JUSTID] \
             [LASTID=lastid]",
        )
        .tips("nondeterministic_output")
        .docs("5.0.0", "O(log(N))")
        .summary("Claims given pending entries from other consumers."),
    Row::command("xgroup", -2, unknown_subcommand)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::Safe)
        .docs("5.0.0", "")
        .summary("Manages the consumer groups of a stream.")
        .subcommands(
            &Group::Stream.commands([
                Row::write("create", -5, create)
                    .flags("denyoom no_change_stream")
                    .keys(&[key_at(2, "RW insert")])
                    .args(
                        "key:key group (id | \"$\"<new-id>)<id-selector> [MKSTREAM] \
                     [ENTRIESREAD=entriesread:int~entries-read]",
                    )
                    .docs("5.0.0", "O(1)")
                    .summary("Creates a consumer group."),
                Row::write("createconsumer", 5, create_consumer)
                    .flags("denyoom")
                    .keys(&[key_at(2, "RW insert")])
                    .args("key:key group consumer")
                    .docs("6.2.0", "O(1)")
                    .summary("Adds a consumer to a group."),
                Row::write("delconsumer", 5, delete_consumer)
                    .keys(&[key_at(2, "RW delete")])
                    .args("key:key group consumer")
                    .docs("5.0.0", "O(1)")
                    .summary("Removes a consumer from a group."),
                Row::write("destroy", 4, destroy)
                    .keys(&[key_at(2, "RW delete")])
                    .args("key:key group")
                    .docs("5.0.0", "O(N)")
                    .summary("Deletes a consumer group."),
                Row::help("5.0.0", help).policy(Runs::Primary, AtProxy::Forward, Repeat::Safe),
                Row::write("setid", -5, set_id)
                    .keys(&[key_at(2, "RW update")])
                    .args(
                        "key:key group (id | \"$\"<new-id>)<id-selector> \
                     [ENTRIESREAD=entriesread:int~entries-read]",
                    )
                    .docs("5.0.0", "O(1)")
                    .summary("Sets the last delivered ID of a consumer group."),
            ]),
        ),
    Row::write("xnack", -7, xnack)
        .flags("fast")
        .keys(&[key_at(1, "RW update")])
        .args(
            "key:key group (SILENT | FAIL | FATAL)<mode> IDS={numids:int id...}<ids> \
             [RETRYCOUNT=count:int] [FORCE]",
        )
        .docs("8.8.0", "O(N)")
        .summary("Releases pending entries, so that other consumers can claim them at once."),
    Row::read("xpending", -3, xpending)
        .keys(&[key_at(1, "RO access")])
        .args(
            "key:key group [{[IDLE=min-idle-time:int@6.2.0] start end count:int \
             [consumer]}<filters>]",
        )
        .tips("nondeterministic_output")
        .docs("5.0.0", "O(N)")
        .summary("Lists the entries that consumers have not acknowledged."),
]);

fn subcommand_syntax(call: &Call<'_>) -> CmdError {
    super::stream_info_commands::subcommand_syntax(call, "XGROUP")
}

/// Builds the `NOGROUP` error for a missing key or group. The names are inserted verbatim.
pub(super) fn no_group(key: &[u8], group: &[u8], behind: &str) -> CmdError {
    let parts = [
        b"NOGROUP No such key '",
        key,
        b"' or consumer group '",
        group,
        b"'",
        behind.as_bytes(),
    ];
    CmdError::text(parts.concat())
}

/// Builds the `NOGROUP` error of `XREADGROUP`.
pub(super) fn no_group_to_read(key: &[u8], group: &[u8]) -> CmdError {
    no_group(key, group, " in XREADGROUP with GROUP option")
}

/// Builds the `NOGROUP` error of `XGROUP` and `XINFO`.
pub(super) fn no_such_group(key: &[u8], group: &[u8]) -> CmdError {
    let parts = [
        b"NOGROUP No such consumer group '",
        group,
        b"' for key name '",
        key,
        b"'",
    ];
    CmdError::text(parts.concat())
}

const KEY_MUST_EXIST: CmdError = CmdError::Static(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.",
);

/// Looks up the stream of an `XGROUP` subcommand, which must exist.
fn existing<'e>(
    engine: &'e mut Engine,
    call: &mut Call<'_>,
) -> Result<&'e mut StreamValue, CmdError> {
    let key = call.arg(2);
    engine
        .write::<StreamValue>(call, key)?
        .ok_or(KEY_MUST_EXIST)
}

/// Looks up the group of an `XGROUP` subcommand. Also returns the stream's last ID.
fn existing_group<'e>(
    engine: &'e mut Engine,
    call: &mut Call<'_>,
) -> Result<(StreamId, &'e mut StreamGroup), CmdError> {
    let (key, name) = (call.arg(2), call.arg(3));
    let stream = existing(engine, call)?;
    let group = stream.groups.get_mut(name);
    let group = group.ok_or_else(|| no_such_group(key, name))?;
    Ok((stream.entries.last_id, group))
}

/// Parses the options of `XGROUP CREATE` and `XGROUP SETID`. Returns the `MKSTREAM` flag and the
/// `ENTRIESREAD` value.
fn group_options(call: &Call<'_>, creates: bool) -> Result<(bool, i64), CmdError> {
    let (mut make_stream, mut entries_read) = (false, UNKNOWN_READ);
    let mut i = 5;
    while i < call.argv.len() {
        if creates && call.arg_is(i, "MKSTREAM") {
            make_stream = true;
            i += 1;
        } else if call.arg_is(i, "ENTRIESREAD") && i + 1 < call.argv.len() {
            entries_read = call.int_arg(i + 1)?;
            if entries_read < UNKNOWN_READ {
                return Err(CmdError::Static(
                    "ERR value for ENTRIESREAD must be positive or -1",
                ));
            }
            i += 2;
        } else {
            return Err(subcommand_syntax(call));
        }
    }
    Ok((make_stream, entries_read))
}

/// Lowers the `ENTRIESREAD` that has just been set to the number of entries ever added, as Redis
/// does. A Redis primary replicates the value that its client sent, not the lowered one.
fn limit_entries_read(engine: &mut Engine, call: &mut Call<'_>) -> Result<(), CmdError> {
    let config = engine.config();
    // Logged effects must apply in the same way under any `extended-redis-compatibility`.
    if !(config.follows_redis || config.names_redis && call.mode != Mode::Apply) {
        return Ok(());
    }
    let (key, name) = (call.arg(2), call.arg(3));
    let stream = existing(engine, call)?;
    let added = i64::try_from(stream.entries.entries_added).unwrap_or(i64::MAX);
    if let Some(group) = stream.groups.get_mut(name)
        && group.entries_read > added
    {
        group.entries_read = added;
        call.rewrite(call.argv);
        propagate_group_id(call, (key, name), group);
    }
    Ok(())
}

fn create(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (make_stream, entries_read) = group_options(call, true)?;
    let (key, name, id) = (call.arg(2), call.arg(3), call.arg(4));
    let last = engine.write::<StreamValue>(call, key)?;
    let last = last.map(|stream| stream.entries.last_id);
    if last.is_none() && !make_stream {
        return Err(KEY_MUST_EXIST);
    }
    if call.argv.len() > 8 {
        return Err(subcommand_syntax(call));
    }
    let id = match id {
        b"$" => last.unwrap_or(StreamId::MIN),
        id => parse_strict(id)?,
    };
    let stream = engine.write_or_create(call, key, StreamValue::new)?;
    if !stream
        .groups
        .insert(name, StreamGroup::new(id, entries_read))
    {
        return Err(CmdError::Static(
            "BUSYGROUP Consumer Group name already exists",
        ));
    }
    limit_entries_read(engine, call)?;
    call.notify(EventClass::STREAM, "xgroup-create", key);
    match last {
        None => call.modified(key, 1),
        Some(_) => call.modified_within(key, 1),
    }
    call.reply_ok();
    DONE
}

fn set_id(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (_, entries_read) = group_options(call, false)?;
    let (key, id) = (call.arg(2), call.arg(4));
    let (last, group) = existing_group(engine, call)?;
    if !matches!(call.argv.len(), 5 | 7) {
        return Err(subcommand_syntax(call));
    }
    group.last_id = match id {
        b"$" => last,
        id => parse(id, 0)?,
    };
    group.entries_read = entries_read;
    limit_entries_read(engine, call)?;
    call.notify(EventClass::STREAM, "xgroup-setid", key);
    call.modified_within(key, 1);
    call.reply_ok();
    DONE
}

fn destroy(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, name) = (call.arg(2), call.arg(3));
    let removed = existing(engine, call)?.groups.remove(name);
    let found = removed.is_some();
    if let Some(group) = removed {
        engine.set_aside(StreamValue::of_group(group).into_value());
        call.notify(EventClass::STREAM, "xgroup-destroy", key);
        call.modified_within(key, 1);
        // Wake the clients blocked on this group, so that they get an error.
        call.signal_ready(key);
    }
    call.reply_int(i64::from(found));
    DONE
}

fn create_consumer(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, consumer, now_ms) = (call.arg(2), call.arg(4), call.now_ms as i64);
    let (_, group) = existing_group(engine, call)?;
    let (_, created) = group.find_or_create(consumer, now_ms);
    if created {
        note_consumer_created(call, key);
    }
    call.reply_int(i64::from(created));
    DONE
}

/// Emits the keyspace event and records the change for a new consumer.
pub(super) fn note_consumer_created(call: &mut Call<'_>, key: &[u8]) {
    call.notify(EventClass::STREAM, "xgroup-createconsumer", key);
    call.modified_within(key, 1);
}

fn delete_consumer(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, consumer) = (call.arg(2), call.arg(4));
    let (_, group) = existing_group(engine, call)?;
    let removed = group.remove_consumer(consumer);
    if removed.is_some() {
        call.notify(EventClass::STREAM, "xgroup-delconsumer", key);
        call.modified_within(key, 1);
    }
    call.reply_len(removed.unwrap_or(0));
    DONE
}

fn xack(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    if call.mode == Mode::Apply && is_note(call.argv) {
        return apply_note(engine, call);
    }
    let (key, name) = (call.arg(1), call.arg(2));
    engine.touch_key(call, key);
    let stream = engine.write::<StreamValue>(call, key)?;
    let Some(group) = stream.and_then(|s| s.groups.get_mut(name)) else {
        call.reply_int(0);
        return DONE;
    };
    let mut ids = SmallVec::<StreamId, 16>::with_capacity(call.argv.len() - 3);
    for id in &call.argv[3..] {
        ids.push(parse_strict(id)?);
    }
    let done = ids.iter().filter(|id| group.acknowledge(**id)).count();
    if done > 0 {
        call.modified_within(key, done as u64);
    }
    call.reply_len(done);
    DONE
}

fn xpending(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, name) = (call.arg(1), call.arg(2));
    let argc = call.argv.len();
    if argc != 3 && !(6..=9).contains(&argc) {
        return Err(CmdError::SYNTAX);
    }
    let mut range = None;
    if argc >= 6 {
        let (mut at, mut idle) = (3, 0);
        if call.arg_is(3, "IDLE") {
            idle = call.int_arg(4)?;
            if argc < 8 {
                return Err(CmdError::SYNTAX);
            }
            at = 5;
        }
        let count = usize::try_from(call.int_arg(at + 2)?).unwrap_or(0);
        let ids = parse_start(call.arg(at))?..=parse_end(call.arg(at + 1))?;
        range = Some((ids, count, idle, call.argv.get(at + 3).copied()));
    }
    let now_ms = call.now_ms as i64;
    let stream = engine.read::<StreamValue>(call, key)?;
    let group = stream
        .and_then(|s| s.groups.get(name))
        .ok_or_else(|| no_group(key, name, ""))?;
    let Some((ids, count, idle, consumer)) = range else {
        pending_summary(call, group);
        return DONE;
    };
    let own = match consumer {
        None => None,
        Some(name) => match group.find(name).and_then(|c| group.consumer(c)) {
            None => {
                call.reply_array(0);
                return DONE;
            }
            found => found,
        },
    };
    let (start, end) = ids.into_inner();
    let wanted = move |pending: &Pending| idle == 0 || pending.is_idle_for(idle, now_ms);
    reply::counted(&mut call.reply, 0, |out| {
        let write = |(id, pending): (StreamId, Pending)| {
            out.array(4);
            reply::id(out, id);
            out.bulk(group.owner(&pending));
            let idle = now_ms.saturating_sub(pending.delivered_ms).max(0);
            out.int(if pending.is_released() { -1 } else { idle });
            out.int(pending.deliveries as i64);
        };
        match own {
            None => (group.pending().select(start, end, wanted))
                .map(|(id, pending)| (id, *pending))
                .take(count)
                .map(write)
                .count(),
            Some(consumer) => {
                let ids = &consumer.pending;
                ids.iter_from(ids.lower_bound(start))
                    .take_while(|(id, ())| *id <= end)
                    .filter_map(|(id, ())| Some((id, *group.pending().get(id)?)))
                    .filter(|(_, pending)| wanted(pending))
                    .take(count)
                    .map(write)
                    .count()
            }
        }
    });
    DONE
}

fn pending_summary(call: &mut Call<'_>, group: &StreamGroup) {
    call.reply_array(4);
    let pending = group.pending();
    call.reply_len(pending.len());
    let (Some((first, _)), Some((last, _))) = (pending.first(), pending.last()) else {
        call.reply_null();
        call.reply_null();
        call.reply_null_array();
        return;
    };
    reply::id(&mut call.reply, first);
    reply::id(&mut call.reply, last);
    let busy = || group.consumers().filter(|c| !c.pending.is_empty());
    call.reply_array(busy().count());
    for consumer in busy() {
        call.reply_array(2);
        call.reply_bulk(&consumer.name);
        call.reply_bulk_int(consumer.pending.len() as i64);
    }
}

/// Returns the memory for delivering one entry: its pending state, and the copies of its effect,
/// which repeats the `names` of the key, the group and the consumer.
fn delivery_bytes(call: &Call<'_>, names: [&[u8]; 3]) -> usize {
    let effect = 192 + names.iter().map(|it| it.len()).sum::<usize>();
    128 + 5 * effect * usize::from(call.fx.enabled())
}

/// Lowers a number of deliveries to what fits into memory, but not to zero. An error would stop a
/// consumer for good, whereas it gets the remaining entries with its next command.
pub(super) fn deliverable(call: &Call<'_>, names: [&[u8]; 3], count: usize) -> usize {
    match count <= 1 {
        true => count,
        false => (call.spare_bytes() / delivery_bytes(call, names)).clamp(1, count),
    }
}

/// Makes a delivered entry pending for its consumer, and propagates that.
#[inline]
pub(super) fn hand_over(
    call: &mut Call<'_>,
    named: (&[u8], &[u8]),
    group: &mut StreamGroup,
    id: StreamId,
    pending: Pending,
) {
    group.assign(id, pending);
    if let Some(consumer) = group.consumer_mut(pending.consumer) {
        consumer.active_ms = pending.delivered_ms;
    }
    if call.fx.enabled() {
        propagate_claim(call, named, group, &id.text(), &pending);
    }
}

/// Replicates the state of a pending entry as an `XCLAIM`. A replica ends up with the same pending
/// entry, or with none if the stream no longer contains the ID.
pub(super) fn propagate_claim(
    call: &mut Call<'_>,
    (key, name): (&[u8], &[u8]),
    group: &StreamGroup,
    id: &[u8],
    pending: &Pending,
) {
    if !call.fx.enabled() {
        return;
    }
    if pending.is_released() {
        // The entry was deleted from the stream, and there is no consumer to name.
        return call.rewrite(&[b"XACK", key, name, id]);
    }
    call.rewrite(&[
        b"XCLAIM",
        key,
        name,
        group.owner(pending),
        b"0",
        id,
        b"TIME",
        format_i64(pending.delivered_ms).as_bytes(),
        b"RETRYCOUNT",
        format_i64(pending.deliveries as i64).as_bytes(),
        b"FORCE",
        b"JUSTID",
        b"LASTID",
        group.last_id.text().as_ref(),
    ]);
}

/// Replicates a new consumer that no propagated `XCLAIM` creates.
pub(super) fn propagate_consumer(
    call: &mut Call<'_>,
    (key, name): (&[u8], &[u8]),
    consumer: &[u8],
) {
    call.rewrite(&[b"XGROUP", b"CREATECONSUMER", key, name, consumer]);
}

/// Replicates the group's read position as an `XGROUP SETID`.
pub(super) fn propagate_group_id(
    call: &mut Call<'_>,
    (key, name): (&[u8], &[u8]),
    group: &mut StreamGroup,
) {
    // A counter set by a client may have overflowed since. Replicas reject values below -1.
    group.entries_read = group.entries_read.max(UNKNOWN_READ);
    call.rewrite(&[
        b"XGROUP",
        b"SETID",
        key,
        name,
        group.last_id.text().as_ref(),
        b"ENTRIESREAD",
        format_i64(group.entries_read).as_bytes(),
    ]);
}

/// Parses an integer argument, failing with the message `error`.
fn option_int(call: &Call<'_>, index: usize, error: &'static str) -> Result<i64, CmdError> {
    call.int_arg(index).map_err(|_| CmdError::Static(error))
}

/// The options of `XCLAIM`.
#[derive(Default)]
struct Claim {
    force: bool,
    just_id: bool,
    delivered_ms: Option<i64>,
    deliveries: Option<u64>,
    last_id: StreamId,
}

impl Claim {
    fn parse(call: &Call<'_>, from: usize) -> Result<Claim, CmdError> {
        let now_ms = call.now_ms as i64;
        let mut claim = Claim::default();
        let mut i = from;
        while i < call.argv.len() {
            let more = i + 1 < call.argv.len();
            if call.arg_is(i, "FORCE") {
                claim.force = true;
            } else if call.arg_is(i, "JUSTID") {
                claim.just_id = true;
            } else if call.arg_is(i, "IDLE") && more {
                i += 1;
                let idle = option_int(call, i, "ERR Invalid IDLE option argument for XCLAIM")?;
                claim.delivered_ms = Some(now_ms.wrapping_sub(idle));
            } else if call.arg_is(i, "TIME") && more {
                i += 1;
                let time = option_int(call, i, "ERR Invalid TIME option argument for XCLAIM")?;
                claim.delivered_ms = Some(time);
            } else if call.arg_is(i, "RETRYCOUNT") && more {
                i += 1;
                let text = "ERR Invalid RETRYCOUNT option argument for XCLAIM";
                claim.deliveries = u64::try_from(option_int(call, i, text)?).ok();
            } else if call.arg_is(i, "LASTID") && more {
                i += 1;
                claim.last_id = parse_strict(call.arg(i))?;
            } else {
                let mut text = b"ERR Unrecognized XCLAIM option '".to_vec();
                text.extend_from_slice(call.arg(i));
                text.push(b'\'');
                return Err(CmdError::text(text));
            }
            i += 1;
        }
        // An impossible time falls back to now. When applying effects, accept future times: the
        // primary validated them against its own clock.
        let sane = |at: &i64| *at >= 0 && (*at <= now_ms || call.mode == Mode::Apply);
        claim.delivered_ms = claim.delivered_ms.filter(sane);
        Ok(claim)
    }
}

fn xclaim(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    if call.mode == Mode::Apply && is_release(call.argv) {
        return apply_release(engine, call);
    }
    let (key, name, consumer) = (call.arg(1), call.arg(2), call.arg(3));
    let now_ms = call.now_ms as i64;
    engine.touch_key(call, key);
    let stream = engine.write::<StreamValue>(call, key)?;
    let Some((entries, group)) = stream.and_then(|s| Some((&s.entries, s.groups.get_mut(name)?)))
    else {
        return Err(no_group(key, name, ""));
    };
    let min_idle = option_int(call, 4, "ERR Invalid min-idle-time argument for XCLAIM")?;
    let ids = call.argv.get(5..).unwrap_or_default();
    let ids_len = ids
        .iter()
        .position(|id| parse_strict(id).is_err())
        .unwrap_or(ids.len());
    let ids = ids.get(..ids_len).unwrap_or_default();
    let claim = Claim::parse(call, 5 + ids_len)?;
    // The effect for a deleted entry names its previous owner.
    let owned = ids
        .iter()
        .filter(|_| call.fx.enabled())
        .filter_map(|id| group.pending().get(parse_strict(id).ok()?));
    let owner_bytes = call.effects_bytes(1, owned.map(|it| group.owner(it).len()).sum());
    call.check_room(ids_len * delivery_bytes(call, [key, name, consumer]) + owner_bytes)?;
    call.rewrite_as_nothing();
    let mut moved_on = claim.last_id > group.last_id;
    group.last_id = group.last_id.max(claim.last_id);
    let (owner, created) = group.find_or_create(consumer, now_ms);
    if created {
        note_consumer_created(call, key);
    }
    if let Some(consumer) = group.consumer_mut(owner) {
        consumer.seen_ms = now_ms;
    }
    let header = call.reply.len();
    let (mut claimed, mut cursor) = (0, entries.cursor());
    for id_text in ids {
        let id = parse_strict(id_text)?;
        let before = group.pending().get(id).copied();
        let Some(entry) = cursor.get(id) else {
            if let Some(pending) = before {
                propagate_claim(call, (key, name), group, id_text, &pending);
                moved_on &= pending.is_released();
                group.acknowledge(id);
                call.modified_within(key, 1);
            }
            continue;
        };
        let deliveries = match &before {
            Some(pending) if min_idle > 0 && !pending.is_idle_for(min_idle, now_ms) => continue,
            Some(pending) => pending.deliveries,
            None if claim.force => 1,
            None => continue,
        };
        let mut pending = Pending {
            delivered_ms: claim.delivered_ms.unwrap_or(now_ms),
            deliveries: claim.deliveries.unwrap_or(deliveries),
            consumer: owner,
        };
        if claim.deliveries.is_none() && !claim.just_id {
            pending.count();
        }
        group.assign(id, pending);
        if let Some(consumer) = group.consumer_mut(owner) {
            consumer.active_ms = now_ms;
        }
        if claim.just_id {
            reply::id(&mut call.reply, id);
        } else {
            reply::entry(&mut call.reply, &entry);
        }
        claimed += 1;
        propagate_claim(call, (key, name), group, id_text, &pending);
        moved_on = false;
        call.modified_within(key, 1);
    }
    if created && claimed == 0 {
        propagate_consumer(call, (key, name), consumer);
    }
    if moved_on {
        propagate_group_id(call, (key, name), group);
        call.modified_within(key, 1);
    }
    if claimed > 0 && group.has_claim_queue() {
        // An entry may now become claimable earlier than blocked clients expect.
        call.signal_ready(key);
    }
    call.reply.replace(header..header, |out| out.array(claimed));
    DONE
}

/// Number of pending entries that `XAUTOCLAIM` examines per entry that it may claim.
const ATTEMPTS: i64 = 10;

fn xautoclaim(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, name, consumer) = (call.arg(1), call.arg(2), call.arg(3));
    let now_ms = call.now_ms as i64;
    let min_idle = option_int(call, 4, "ERR Invalid min-idle-time argument for XAUTOCLAIM")?;
    let start = parse_start(call.arg(5))?;
    let (mut count, mut just_id) = (100, false);
    let mut i = 6;
    while i < call.argv.len() {
        if call.arg_is(i, "COUNT") && i + 1 < call.argv.len() {
            i += 1;
            let range = 1..=i64::MAX / 16;
            count = crate::args::int_in(call, i, range, "ERR COUNT must be > 0")?;
        } else if call.arg_is(i, "JUSTID") {
            just_id = true;
        } else {
            return Err(CmdError::SYNTAX);
        }
        i += 1;
    }
    engine.touch_key(call, key);
    let stream = engine.write::<StreamValue>(call, key)?;
    let Some((entries, group)) = stream.and_then(|s| Some((&s.entries, s.groups.get_mut(name)?)))
    else {
        return Err(no_group(key, name, ""));
    };
    call.rewrite_as_nothing();
    let (owner, created) = group.find_or_create(consumer, now_ms);
    if created {
        note_consumer_created(call, key);
    }
    if let Some(consumer) = group.consumer_mut(owner) {
        consumer.seen_ms = now_ms;
    }
    let (header, mut claimed, mut deleted) = (call.reply.len(), 0, Vec::new());
    count = deliverable(call, [key, name, consumer], count as usize) as i64;
    let (mut attempts, mut owner_bytes) = (count.saturating_mul(ATTEMPTS), 0);
    let (mut pos, mut cursor) = (group.pending().lower_bound(start), entries.cursor());
    while attempts > 0
        && count > 0
        && let Some(here) = pos
        && let Some((id, &(mut pending))) = group.pending().at(here)
    {
        attempts -= 1;
        pos = group.pending().after(here);
        let Some(entry) = cursor.get(id) else {
            // The effect names the previous owner, which `deliverable` has not counted.
            owner_bytes += call.effects_bytes(1, group.owner(&pending).len());
            if !deleted.is_empty() && call.check_room(owner_bytes).is_err() {
                pos = Some(here);
                break;
            }
            propagate_claim(call, (key, name), group, &id.text(), &pending);
            group.acknowledge(id);
            // The removal has invalidated the position.
            pos = group.pending().lower_bound(id);
            deleted.push(id);
            count -= 1;
            continue;
        };
        if min_idle > 0 && !pending.is_idle_for(min_idle, now_ms) {
            continue;
        }
        (pending.delivered_ms, pending.consumer) = (now_ms, owner);
        if just_id {
            reply::id(&mut call.reply, id);
        } else {
            pending.count();
            cursor.resume_after(reply::entry(&mut call.reply, &entry));
        }
        hand_over(call, (key, name), group, id, pending);
        claimed += 1;
        count -= 1;
    }
    if created && claimed == 0 {
        propagate_consumer(call, (key, name), consumer);
    }
    if claimed + deleted.len() > 0 {
        call.modified_within(key, (claimed + deleted.len()) as u64);
    }
    let resume = pos.and_then(|pos| group.pending().at(pos));
    call.reply.replace(header..header, |out| {
        out.array(3);
        reply::id(out, resume.map_or(StreamId::MIN, |(id, _)| id));
        out.array(claimed);
    });
    call.reply_array(deleted.len());
    deleted
        .iter()
        .for_each(|id| reply::id(&mut call.reply, *id));
    DONE
}
