//! `XREAD` and `XREADGROUP`, which read from several streams and can block.

use super::StreamValue;
use super::stream_entries::StreamEntries;
use super::stream_group::{Pending, StreamGroup, UNKNOWN_READ};
use super::stream_group_commands::{
    deliverable, hand_over, no_group_to_read, note_consumer_created, propagate_claim,
    propagate_consumer, propagate_group_id,
};
use super::stream_id::{StreamId, parse_strict};
use super::stream_node::Entry;
use super::stream_reply as reply;
use crate::policy::Repeat;
use crate::rows::{Row, keys_after};
use crate::spec::{Command, Group, Key};
use crate::{Block, Call, CmdError, CmdResult, DONE, Engine, Outcome, Type, Wakes, args};
use holdfast_resp::{Proto, ReplyWriter};
use std::ops::Range;
use std::time::Duration;

pub const COMMANDS: &[Command] = &Group::Stream.commands([
    Row::read("xread", -4, xread)
        .repeat(Repeat::Depends(repeat_xread))
        .flags("blocking")
        .keys(&[keys_after("STREAMS", 1, 2, "RO access")])
        .blocks_if(has_block_option)
        .args(
            "[COUNT=count:int] [MAXCOUNT=maxcount:int@8.10.0] [MAXSIZE=maxsize:int@8.10.0] \
             [BLOCK=milliseconds:int] STREAMS={key:key... id...}<streams>",
        )
        .docs("5.0.0", "")
        .summary("Reads new entries from streams, optionally blocking."),
    Row::write("xreadgroup", -7, xreadgroup)
        .flags("blocking no_change_stream")
        .keys(&[keys_after("STREAMS", 4, 2, "RO access")])
        .find_keys(keys_in_group)
        .blocks_if(has_block_option)
        .args(
            "GROUP={group consumer}<group-block> [COUNT=count:int] \
             [MAXCOUNT=maxcount:int@8.10.0] [MAXSIZE=maxsize:int@8.10.0] [BLOCK=milliseconds:int] \
             [CLAIM=min-idle-time:int@8.4.0] [NOACK] STREAMS={key:key... id...}<streams>",
        )
        .docs("5.0.0", "O(M)")
        .summary("Reads stream entries as a consumer of a group, optionally blocking."),
]);

fn has_block_option(argv: &[&[u8]]) -> bool {
    let mut options = argv[1..].iter();
    while let Some(option) = options.next() {
        let is = |word: &str| option.eq_ignore_ascii_case(word.as_bytes());
        if is("block") || is("streams") {
            return is("block");
        } else if is("group") {
            // The names of the group and the consumer may look like options.
            options.nth(1);
        }
    }
    false
}

fn repeat_xread(argv: &[&[u8]]) -> Repeat {
    match waits_at_stream_end(argv) {
        true => Repeat::StreamEnd,
        false => Repeat::Safe,
    }
}

/// Returns whether a command is a blocking `XREAD` from the end of a stream (`$` or `+`).
pub fn waits_at_stream_end(argv: &[&[u8]]) -> bool {
    let is = |arg: &[u8], word: &str| arg.eq_ignore_ascii_case(word.as_bytes());
    let streams = || argv.iter().position(|arg| is(arg, "streams"));
    let Some(at) = is(argv[0], "xread").then(streams).flatten() else {
        return false;
    };
    let (options, streams) = (&argv[..at], &argv[at + 1..]);
    let mut ids = streams[streams.len() / 2..].iter();
    options.iter().any(|arg| is(arg, "block")) && ids.any(|id| matches!(*id, b"$" | b"+"))
}

/// Finds the keys of `XREADGROUP` the same way as [`Read::parse`]. A plain keyword search is not
/// enough, because a group or consumer may be named `STREAMS`.
fn keys_in_group(argv: &[&[u8]], found: &mut dyn FnMut(usize, Key)) {
    let mut i = 1;
    while let Some(word) = argv.get(i) {
        let is = |text: &str| word.eq_ignore_ascii_case(text.as_bytes());
        i += match () {
            () if is("STREAMS") => break,
            () if is("GROUP") => 3,
            () if is("BLOCK") || is("COUNT") || is("CLAIM") => 2,
            () if is("MAXCOUNT") || is("MAXSIZE") => 2,
            () => 1,
        };
    }
    let behind = i + 1..argv.len();
    let keys = behind.len() / 2;
    behind
        .take(keys)
        .for_each(|key| found(key, Key::RO.and(Key::ACCESS)));
}

/// Parsed arguments of `XREAD` and `XREADGROUP`.
struct Read<'a> {
    /// The `BLOCK` timeout. `Some(None)` blocks indefinitely.
    block: Option<Option<Duration>>,
    count: usize,
    /// What the previous streams have left of `MAXCOUNT`.
    entries_left: usize,
    /// The length of the output at which `MAXSIZE` is reached.
    reply_end: usize,
    no_ack: bool,
    /// The `CLAIM` option: pending entries that have been idle this long are delivered first.
    min_idle_ms: Option<i64>,
    /// Group and consumer names. Set only for `XREADGROUP`.
    group: Option<(&'a [u8], &'a [u8])>,
    keys: &'a [&'a [u8]],
    ids: &'a [&'a [u8]],
    ids_at: usize,
}

/// Parses the `BLOCK` timeout in milliseconds. Returns `None` for 0, which means no timeout.
fn block_time(call: &Call<'_>, index: usize) -> Result<Option<Duration>, CmdError> {
    let ms = call
        .int_arg(index)
        .map_err(|_| CmdError::Static("ERR timeout is not an integer or out of range"))?;
    let ms = u64::try_from(ms).map_err(|_| CmdError::Static("ERR timeout is negative"))?;
    if ms > (i64::MAX as u64).saturating_sub(call.now_ms) {
        return Err(CmdError::Static("ERR timeout is out of range"));
    }
    Ok((ms > 0).then(|| Duration::from_millis(ms)))
}

fn min_idle_time(call: &Call<'_>, index: usize) -> Result<i64, CmdError> {
    Err(CmdError::Static(match call.int_arg(index) {
        Ok(ms @ 0..) => return Ok(ms),
        Ok(_) => "ERR min-idle-time must be a positive integer",
        Err(_) => "ERR min-idle-time is not an integer or out of range",
    }))
}

fn positive(call: &Call<'_>, index: usize, error: &'static str) -> Result<usize, CmdError> {
    let number = args::int_in(call, index, 1..=i64::MAX, error)?;
    Ok(usize::try_from(number).unwrap_or(usize::MAX))
}

impl<'a> Read<'a> {
    fn parse(call: &Call<'a>, in_group: bool, as_redis: bool) -> Result<Self, CmdError> {
        let mut read = Read {
            block: None,
            count: 0,
            entries_left: usize::MAX,
            reply_end: usize::MAX,
            no_ack: false,
            min_idle_ms: None,
            group: None,
            keys: &[],
            ids: &[],
            ids_at: 0,
        };
        let argv = call.argv;
        let mut i = 1;
        while i < argv.len() {
            let more = argv.len() - 1 - i;
            if call.arg_is(i, "BLOCK") && more > 0 {
                i += 1;
                read.block = Some(block_time(call, i)?);
            } else if call.arg_is(i, "COUNT") && more > 0 {
                i += 1;
                read.count = usize::try_from(call.int_arg(i)?).unwrap_or(0);
            } else if call.arg_is(i, "MAXCOUNT") && more > 0 {
                i += 1;
                read.entries_left = positive(call, i, "ERR MAXCOUNT must be a positive integer")?;
            } else if call.arg_is(i, "MAXSIZE") && more > 0 {
                i += 1;
                let bytes = positive(call, i, "ERR MAXSIZE must be a positive integer")?;
                read.reply_end = call.reply.len().saturating_add(bytes);
            } else if call.arg_is(i, "STREAMS") && more > 0 {
                let both = argv.get(i + 1..).unwrap_or_default();
                if !both.len().is_multiple_of(2) {
                    let (name, id) = match (in_group, as_redis) {
                        (true, _) => ("xreadgroup", " or '>'"),
                        (false, true) => ("xread", ", '+', or '$'"),
                        (false, false) => ("xread", " or '$'"),
                    };
                    return Err(CmdError::text(format!(
                        "ERR Unbalanced '{name}' list of streams: for each stream key an ID{id} must be specified."
                    )));
                }
                (read.keys, read.ids) = both.split_at(both.len() / 2);
                read.ids_at = i + 1 + read.keys.len();
                break;
            } else if call.arg_is(i, "GROUP") && more >= 2 {
                if !in_group {
                    return Err(CmdError::Static(
                        "ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.",
                    ));
                }
                read.group = Some((call.arg(i + 1), call.arg(i + 2)));
                i += 2;
            } else if call.arg_is(i, "CLAIM") && more > 0 {
                if !in_group {
                    return Err(CmdError::Static(
                        "ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead.",
                    ));
                }
                i += 1;
                read.min_idle_ms = Some(min_idle_time(call, i)?);
            } else if call.arg_is(i, "NOACK") {
                if !in_group {
                    return Err(CmdError::Static(
                        "ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.",
                    ));
                }
                read.no_ack = true;
            } else {
                return Err(CmdError::SYNTAX);
            }
            i += 1;
        }
        if read.keys.is_empty() {
            return Err(CmdError::SYNTAX);
        }
        if read.entries_left < read.count {
            return Err(CmdError::Static(
                "ERR MAXCOUNT must be greater than or equal to COUNT",
            ));
        }
        Ok(read)
    }

    /// Returns the maximum number of entries to return per stream.
    fn most(&self) -> usize {
        match self.count {
            0 => self.entries_left,
            n => n.min(self.entries_left),
        }
    }

    /// Returns whether another entry may follow the `served` ones of a stream.
    fn wants_more(&self, served: usize, out: &ReplyWriter<'_>) -> bool {
        served < self.most() && (served == 0 || out.len() < self.reply_end)
    }

    /// Counts the entries of one stream. Returns whether further streams may be read.
    fn count_served(&mut self, served: usize, out: &ReplyWriter<'_>) -> bool {
        self.entries_left -= served;
        self.entries_left > 0 && (served == 0 || out.len() < self.reply_end)
    }

    /// Blocks the client if requested and allowed, otherwise replies with a null array.
    fn wait(
        &self,
        call: &mut Call<'_>,
        replaced: Vec<(usize, Box<[u8]>)>,
        wakes: Wakes,
    ) -> CmdResult {
        match self.block {
            Some(timeout) if call.may_block => Ok(Outcome::Block(Box::new(Block {
                keys: self.keys.iter().map(|k| Box::from(*k)).collect(),
                timeout,
                replaced,
                wanted: Type::Stream,
                wakes,
            }))),
            _ => {
                call.reply_null_array();
                DONE
            }
        }
    }
}

fn xread(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let as_redis = engine.config().names_redis;
    let mut read = Read::parse(call, false, as_redis)?;
    let mut after = Vec::with_capacity(read.ids.len());
    let mut replaced = Vec::new();
    for (i, (key, id)) in read.keys.iter().zip(read.ids).enumerate() {
        let stream = engine.read::<StreamValue>(call, key)?;
        let entries = stream.map(|s| &s.entries);
        after.push(match *id {
            b"$" => {
                let last = entries.map_or(StreamId::MIN, |e| e.last_id);
                // Pin `$` to the current last ID, so that a blocked command keeps its meaning when
                // it is re-executed.
                replaced.push((read.ids_at + i, Box::from(last.text().as_ref())));
                last
            }
            b"+" => match entries.filter(|e| !e.is_empty()) {
                // If the newest entry was deleted, Redis returns the one before it.
                Some(entries) => entries
                    .last_entry_id()
                    .filter(|_| as_redis)
                    .unwrap_or(entries.last_id)
                    .prev()
                    .ok_or(CmdError::Static("ERR the stream last element ID is 0-0"))?,
                None => StreamId::MIN,
            },
            b">" => {
                return Err(CmdError::Static(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
                ));
            }
            id => parse_strict(id)?,
        });
    }
    // As in Valkey, each key counts as two accesses: one for the type check and one for the read.
    for key in read.keys {
        engine.touch_key(call, key);
    }
    let mut served = Served::none(call, read.keys.len());
    for (key, after) in read.keys.iter().zip(after) {
        let entries = engine.peek::<StreamValue>(call, key)?.map(|s| &s.entries);
        let newer = |e: &&StreamEntries| e.last_entry_id().is_some_and(|last| last > after);
        if let Some((entries, from)) = entries.filter(newer).zip(after.next()) {
            served.next(call, key);
            let mut range = entries.range(from, StreamId::MAX);
            let mut n = 0;
            reply::counted(&mut call.reply, 1, |out| {
                while read.wants_more(n, out)
                    && !out.is_cut()
                    && let Some(entry) = range.next()
                {
                    let read = reply::entry(out, &entry);
                    range.resume_after(read);
                    n += 1;
                }
                n
            });
            if !read.count_served(n, &call.reply) {
                break;
            }
        }
    }
    if served.count == 0 {
        return read.wait(call, replaced, Wakes::OnValue);
    }
    served.finish(call);
    DONE
}

/// Builds the list of streams in a reply, whose length is known only at the end.
struct Served {
    /// The position of the header in the output buffer.
    header: Range<usize>,
    /// The count provisionally written to the header.
    said: usize,
    count: usize,
}

impl Served {
    /// Starts an empty reply for at most `most` streams.
    fn none(call: &Call<'_>, most: usize) -> Served {
        Served {
            header: call.reply.len()..call.reply.len(),
            said: most,
            count: 0,
        }
    }

    fn header(out: &mut ReplyWriter<'_>, proto: Proto, streams: usize) {
        match proto {
            Proto::Resp2 => out.array(streams),
            Proto::Resp3 => out.map(proto, streams),
        }
    }

    /// Writes the prefix that precedes a stream's entries.
    fn next(&mut self, call: &mut Call<'_>, key: &[u8]) {
        if self.count == 0 {
            Served::header(&mut call.reply, call.proto, self.said);
            self.header.end = call.reply.len();
        }
        self.count += 1;
        if call.proto == Proto::Resp2 {
            call.reply_array(2);
        }
        call.reply_bulk(key);
    }

    /// Corrects the header to the number of streams actually served.
    fn finish(self, call: &mut Call<'_>) {
        if self.said != self.count {
            (call.reply).replace(self.header, |out| {
                Served::header(out, call.proto, self.count)
            });
        }
    }
}

/// What `XREADGROUP` should read from one stream.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wanted {
    /// Entries not yet delivered to any consumer of the group.
    New,
    /// This consumer's pending entries after the given ID.
    History(StreamId),
}

fn xreadgroup(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let as_redis = engine.config().names_redis;
    let mut read = Read::parse(call, true, as_redis)?;
    let count = read.count;
    let (name, consumer) = read
        .group
        .ok_or(CmdError::Static("ERR Missing GROUP option for XREADGROUP"))?;
    let mut wanted = Vec::with_capacity(read.ids.len());
    for (key, id) in read.keys.iter().zip(read.ids) {
        let stream = engine.read::<StreamValue>(call, key)?;
        if stream.and_then(|s| s.groups.get(name)).is_none() {
            return Err(no_group_to_read(key, name));
        }
        wanted.push(match *id {
            b"$" => return Err(CmdError::Static(DOLLAR)),
            b"+" => return Err(CmdError::Static(PLUS)),
            b">" => Wanted::New,
            id => match parse_strict(id)? {
                StreamId::MAX => Wanted::New,
                id => Wanted::History(id),
            },
        });
    }
    // Each further stream may store the consumer's name, and delivers at least one entry.
    let further = read.keys.len().saturating_sub(1);
    let mut claim_bytes =
        further * consumer.len() + call.effects_bytes(2 * further, name.len() + consumer.len());
    for key in read.keys {
        engine.touch_key(call, key);
        if read.min_idle_ms.is_some()
            && let Some(crate::ValueRef::Stream(stream)) = engine.peek_value(call, key)?
        {
            claim_bytes += stream.groups.get(name).map_or(0, |it| it.bytes_to_claim());
        }
    }
    call.check_room(claim_bytes)?;
    // Do not replicate the command itself. Each state change is replicated as its own effect.
    call.rewrite_as_nothing();
    // The time until the next pending entry can be claimed.
    let mut retry_ms = None;
    let mut served = Served::none(call, read.keys.len());
    for (key, wanted) in read.keys.iter().zip(wanted) {
        let Some(stream) = engine.write::<StreamValue>(call, key)? else {
            continue;
        };
        let Some(group) = stream.groups.get_mut(name) else {
            continue;
        };
        let entries = &stream.entries;
        let now_ms = call.now_ms as i64;
        let (reader, created) = group.find_or_create(consumer, now_ms);
        if created {
            note_consumer_created(call, key);
        }
        if let Some(consumer) = group.consumer_mut(reader) {
            consumer.seen_ms = now_ms;
        }
        read.count = count;
        let most = read.most().min(entries.len() + group.pending().len());
        let fitting = deliverable(call, [key, name, consumer], most);
        let leaves_no_trace = read.no_ack && wanted == Wanted::New && read.min_idle_ms.is_none();
        if fitting < most && !leaves_no_trace {
            read.count = fitting;
        }
        let mut claimed = Vec::new();
        if let Some(min_idle_ms) = read.min_idle_ms
            && wanted == Wanted::New
        {
            let (latest_ms, mut cursor) = (now_ms - min_idle_ms, entries.cursor());
            // A popped entry must be delivered, so `MAXSIZE` applies to its fields in advance.
            let mut reply_len = call.reply.len();
            while claimed.len() < read.most()
                && reply_len < read.reply_end.max(call.reply.len() + 1)
                && let Some((id, pending)) = group.pop_claimable(latest_ms)
            {
                let Some(entry) = cursor.get(id) else {
                    continue;
                };
                if read.reply_end < usize::MAX {
                    let words = entry.fields().flat_map(|it| [it.0, it.1]);
                    let bytes: usize = words.map(|it| bulk_bytes(it.byte_len())).sum();
                    reply_len += ENTRY_FRAMING_BYTES + bytes;
                }
                claimed.push((entry, pending));
            }
            let next_ms = group.first_queued_ms().map(|ms| ms.abs_diff(latest_ms));
            retry_ms = retry_ms.into_iter().chain(next_ms).min();
        }
        let serve = match wanted {
            Wanted::New if !claimed.is_empty() => true,
            Wanted::New => entries
                .last_entry_id()
                .is_some_and(|last| last > group.last_id),
            Wanted::History(_) => true,
        };
        if created && (read.no_ack || !serve || wanted != Wanted::New) {
            propagate_consumer(call, (key, name), consumer);
        }
        if !serve {
            continue;
        }
        served.next(call, key);
        let delivered = match wanted {
            Wanted::New => deliver(call, (key, name), entries, group, reader, &read, claimed),
            Wanted::History(after) => {
                // The maximum ID has no successor.
                let from = after.next().unwrap_or(StreamId::MAX);
                history(call, (key, name), entries, group, reader, from, &read)
            }
        };
        // Redis does not count rereading pending entries as a change.
        call.modified_within(key, u64::from(wanted == Wanted::New || !as_redis));
        if !read.count_served(delivered, &call.reply) {
            break;
        }
    }
    if served.count == 0 {
        let wakes = retry_ms.map_or(Wakes::OnAnyChange, Wakes::OnAnyChangeOrAfter);
        return read.wait(call, Vec::new(), wakes);
    }
    served.finish(call);
    DONE
}

/// Delivers the `claimed` entries and then new ones to a consumer. Returns their number.
fn deliver(
    call: &mut Call<'_>,
    named: (&[u8], &[u8]),
    entries: &StreamEntries,
    group: &mut StreamGroup,
    reader: u32,
    read: &Read<'_>,
    claimed: Vec<(Entry<'_>, Pending)>,
) -> usize {
    let now_ms = call.now_ms as i64;
    let header = call.reply.len();
    let guess = read.count.min(entries.len()).max(1);
    call.reply.array(guess);
    let behind_header = call.reply.len();
    let mut delivered = claimed.len();
    for (entry, mut pending) in claimed {
        let idle_ms = now_ms.saturating_sub(pending.delivered_ms);
        reply::claimed_entry(&mut call.reply, &entry, idle_ms, pending.deliveries);
        (pending.delivered_ms, pending.consumer) = (now_ms, reader);
        pending.count();
        hand_over(call, named, group, entry.id, pending);
    }
    if !read.no_ack && group.has_claim_queue() && group.first_queued_ms().is_none() {
        // Clients blocked with `CLAIM` have had no pending entry to set their timers by.
        call.signal_ready(named.0);
    }
    let last_id = group.last_id;
    let from = last_id.next().filter(|_| delivered < read.most());
    let mut range = from.map(|from| entries.range(from, StreamId::MAX));
    while read.wants_more(delivered, &call.reply)
        && let Some(range) = &mut range
        && let Some(entry) = range.next()
    {
        let id = entry.id;
        let counted = group.entries_read != UNKNOWN_READ
            && group.last_id >= entries.first_id()
            && !entries.has_gaps_from(group.last_id);
        if counted {
            group.entries_read = group.entries_read.wrapping_add(1);
        } else if entries.entries_added > 0 {
            group.entries_read = entries.entries_up_to(id);
        }
        group.last_id = id;
        let fields = match read.min_idle_ms {
            Some(_) => reply::claimed_entry(&mut call.reply, &entry, 0, 0),
            None => reply::entry(&mut call.reply, &entry),
        };
        range.resume_after(fields);
        delivered += 1;
        if read.no_ack {
            continue;
        }
        let pending = Pending {
            delivered_ms: now_ms,
            deliveries: 1,
            consumer: reader,
        };
        hand_over(call, named, group, id, pending);
    }
    if group.last_id != last_id {
        propagate_group_id(call, named, group);
    }
    if delivered != guess {
        let header = header..behind_header;
        call.reply.replace(header, |out| out.array(delivered));
    }
    delivered
}

/// Redelivers a consumer's pending entries. Unlike Valkey, this replicates the delivery counts, by
/// which applications detect entries that always fail. Returns the number of entries.
fn history(
    call: &mut Call<'_>,
    named: (&[u8], &[u8]),
    entries: &StreamEntries,
    group: &mut StreamGroup,
    reader: u32,
    from: StreamId,
    read: &Read<'_>,
) -> usize {
    let now_ms = call.now_ms as i64;
    let ids: Vec<StreamId> = group.consumer(reader).map_or(Vec::new(), |consumer| {
        let own = &consumer.pending;
        let ids = own.iter_from(own.lower_bound(from)).map(|(id, ())| id);
        ids.take(read.most()).collect()
    });
    let start = call.reply.len();
    call.reply_array(ids.len());
    let (header, mut cursor) = (start..call.reply.len(), entries.cursor());
    for (served, &id) in ids.iter().enumerate() {
        if !read.wants_more(served, &call.reply) {
            call.reply.replace(header, |out| out.array(served));
            return served;
        }
        match cursor.get(id) {
            Some(entry) => {
                cursor.resume_after(reply::entry(&mut call.reply, &entry));
                if let Some(pending) = group.redeliver(id, now_ms)
                    && call.fx.enabled()
                {
                    propagate_claim(call, named, group, &id.text(), &pending);
                }
            }
            None => {
                call.reply_array(2);
                reply::id(&mut call.reply, id);
                call.reply_null_array();
            }
        }
    }
    ids.len()
}

/// Approximately what a claimed entry adds to a reply besides its fields.
const ENTRY_FRAMING_BYTES: usize = 50;

/// Returns the size in a reply of a bulk string of `len` bytes.
fn bulk_bytes(len: usize) -> usize {
    "$\r\n\r\n".len() + holdfast_resp::format_i64(len as i64).as_bytes().len() + len
}

const DOLLAR: &str = "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.";
const PLUS: &str = "ERR The + ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a proper ID, or use the > ID to get new messages. The + ID would just return an empty result set.";
