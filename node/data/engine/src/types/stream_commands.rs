//! Non-blocking stream commands that add, remove and read entries without consumer groups.

use super::StreamValue;
use super::stream_delete_commands::{self as deletion, References, xdelex};
use super::stream_entries::{Trim, TrimBy, entry_fits};
use super::stream_id::{NewId, StreamId, parse_end, parse_new, parse_start, parse_strict};
use super::stream_idempotency_commands::{self as idempotency, Idmp, xcfgset, xidmprecord};
use super::stream_release_commands::is_release;
use super::stream_reply as reply;
use crate::rows::{Row, key_at};
use crate::spec::{Command, Group};
use crate::{Call, CmdError, CmdResult, DONE, Engine, EventClass, Mode, TypeLimits};
use holdfast_resp::format_i64;
use smallvec::SmallVec;

pub const COMMANDS: &[Command] = &Group::Stream.commands([
    Row::write("xadd", -5, xadd)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW update")])
        .args(
            "key:key [NOMKSTREAM@6.2.0] [(KEEPREF | DELREF | ACKED)<condition>@8.2.0] \
             [(IDMPAUTO=pid | IDMP={pid iid}<idmp>)<idempotency>@8.6.0] \
             [{(MAXLEN | MINID@6.2.0)<strategy> [(\"=\"<equal> | \"~\"<approximately>)<operator>] \
             threshold [LIMIT=count:int@6.2.0]}<trim>] (\"*\"<auto-id> | id)<id-selector> \
             {field value}<data>...",
        )
        .tips("nondeterministic_output")
        .docs("5.0.0", "O(1)")
        .summary("Appends an entry to a stream."),
    Row::write("xcfgset", -2, xcfgset)
        .flags("fast")
        .keys(&[key_at(1, "RW update")])
        .args("key:key [IDMP-DURATION=duration:int] [IDMP-MAXSIZE=maxsize:int]")
        .docs("8.6.0", "O(1)")
        .summary("Sets the limits of the idempotency records of a stream."),
    Row::write("xdel", -3, xdel)
        .flags("fast")
        .keys(&[key_at(1, "RW delete")])
        .args("key:key id...")
        .docs("5.0.0", "O(1)")
        .summary("Deletes entries of a stream."),
    Row::write("xdelex", -5, xdelex)
        .flags("fast")
        .keys(&[key_at(1, "RW delete")])
        .args("key:key [(KEEPREF | DELREF | ACKED)<condition>] IDS={numids:int id...}<ids>")
        .docs("8.2.0", "O(N)")
        .summary("Deletes entries of a stream, taking its consumer groups into account."),
    Row::write("xidmprecord", 5, xidmprecord)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW update")])
        .args("key:key pid iid id")
        .docs("8.6.0", "O(1)")
        .summary("Adds an idempotency record for an existing stream entry."),
    Row::read("xlen", 2, xlen)
        .flags("fast no_change_stream")
        .keys(&[key_at(1, "RO")])
        .args("key:key")
        .docs("5.0.0", "O(1)")
        .summary("Counts the entries of a stream."),
    Row::read("xrange", -4, xrange)
        .flags("no_change_stream")
        .keys(&[key_at(1, "RO access")])
        .args("key:key start end [COUNT=count:int]")
        .docs("5.0.0", "O(N)")
        .summary("Returns a range of stream entries, oldest first."),
    Row::read("xrevrange", -4, xrevrange)
        .flags("no_change_stream")
        .keys(&[key_at(1, "RO access")])
        .args("key:key end start [COUNT=count:int]")
        .docs("5.0.0", "O(N)")
        .summary("Returns a range of stream entries, newest first."),
    Row::write("xsetid", -3, xsetid)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW update")])
        .args(
            "key:key last-id [ENTRIESADDED=entries-added:int@7.0.0] \
             [MAXDELETEDID=max-deleted-id@7.0.0]",
        )
        .docs("5.0.0", "O(1)")
        .summary("Sets the last ID and the counters of a stream."),
    Row::write("xtrim", -4, xtrim)
        .keys(&[key_at(1, "RW delete")])
        .args(
            "key:key {(MAXLEN | MINID@6.2.0)<strategy> [(\"=\"<equal> | \
             \"~\"<approximately>)<operator>] threshold [LIMIT=count:int@6.2.0]}<trim> \
             [(KEEPREF | DELREF | ACKED)<condition>@8.2.0]",
        )
        .tips("nondeterministic_output")
        .docs("5.0.0", "O(N)")
        .summary("Deletes the oldest entries of a stream."),
]);

/// Returns whether the command or effect `name` may change idempotency records or release pending
/// entries.
pub fn uses_redis8_state(name: &str, argv: &[&[u8]]) -> bool {
    match name {
        "xcfgset" | "xidmprecord" | "xnack" => true,
        "xack" => idempotency::is_note(argv),
        "xclaim" => is_release(argv),
        "xadd" => has_idmp_option(argv),
        _ => false,
    }
}

fn has_idmp_option(argv: &[&[u8]]) -> bool {
    let mut i = 2;
    while let Some(word) = argv.get(i) {
        let is = |text: &str| word.eq_ignore_ascii_case(text.as_bytes());
        i += match () {
            () if is("MAXLEN") || is("MINID") || is("LIMIT") => {
                2 + usize::from(matches!(argv.get(i + 1).copied(), Some(b"~" | b"=")))
            }
            () if is("NOMKSTREAM") || References::parse(word).is_some() => 1,
            () => return is("IDMP") || is("IDMPAUTO"),
        };
    }
    false
}

/// Parsed options of `XADD` and `XTRIM`.
struct AddOrTrim<'a> {
    trim: Option<Trim>,
    references: Option<References>,
    idmp: Option<Idmp<'a>>,
    /// Index of the `MAXLEN` or `MINID` threshold argument.
    threshold_at: usize,
    create: bool,
    /// The ID of the new entry, given in argument `id_at`. Used only by `XADD`.
    id: NewId,
    id_at: usize,
}

impl<'a> AddOrTrim<'a> {
    fn parse(call: &Call<'a>, adds: bool, limits: &TypeLimits) -> Result<Self, CmdError> {
        let mut parsed = AddOrTrim {
            trim: None,
            references: None,
            idmp: None,
            threshold_at: 0,
            create: true,
            id: NewId::Auto,
            id_at: call.argv.len(),
        };
        let mut limit = None;
        let mut i = 2;
        while i < call.argv.len() {
            let more = call.argv.len() - 1 - i;
            if adds && call.arg(i) == b"*" {
                // A duplicate that Redis has propagated must not create the stream.
                parsed.create &= parsed.idmp.is_none() || call.mode != Mode::Apply;
                parsed.id_at = i;
                break;
            } else if more > 0 && (call.arg_is(i, "MAXLEN") || call.arg_is(i, "MINID")) {
                if parsed.trim.is_some() {
                    return Err(CmdError::Static(
                        "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
                    ));
                }
                let by_length = call.arg_is(i, "MAXLEN");
                let operator = more >= 2 && matches!(call.arg(i + 1), b"~" | b"=");
                let approximately = operator && call.arg(i + 1) == b"~";
                i += 1 + usize::from(operator);
                let by =
                    if by_length {
                        let most = call.int_arg(i)?;
                        TrimBy::Length(u64::try_from(most).map_err(|_| {
                            CmdError::Static("ERR The MAXLEN argument must be >= 0.")
                        })?)
                    } else {
                        TrimBy::Id(parse_strict(call.arg(i))?)
                    };
                parsed.threshold_at = i;
                parsed.trim = Some(Trim {
                    by,
                    approximately,
                    limit: 0,
                });
            } else if more > 0 && call.arg_is(i, "LIMIT") {
                i += 1;
                let most = call.int_arg(i)?;
                limit = Some(
                    u64::try_from(most)
                        .map_err(|_| CmdError::Static("ERR The LIMIT argument must be >= 0."))?,
                );
            } else if adds && call.arg_is(i, "NOMKSTREAM") {
                parsed.create = false;
            } else if let (None, Some(mode)) = (parsed.references, References::parse(call.arg(i))) {
                parsed.references = Some(mode);
            } else if adds && let Some(idmp) = Idmp::parse(call, i)? {
                if parsed.idmp.replace(idmp).is_some() {
                    return Err(CmdError::Static(
                        "ERR syntax error, IDMP/IDMPAUTO specified multiple times",
                    ));
                }
                i += 1 + usize::from(idmp.token.is_some());
            } else if adds {
                parsed.id = parse_new(call.arg(i))?;
                if parsed.idmp.is_some() && call.mode != Mode::Apply {
                    return Err(CmdError::Static(
                        "ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs",
                    ));
                }
                parsed.id_at = i;
                break;
            } else {
                return Err(CmdError::SYNTAX);
            }
            i += 1;
        }
        let Some(trim) = &mut parsed.trim else {
            return match limit {
                Some(1..) => Err(CmdError::Static(
                    "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy",
                )),
                _ if !adds => Err(CmdError::Static(
                    "ERR syntax error, XTRIM must be called with a trimming strategy",
                )),
                _ => Ok(parsed),
            };
        };
        // Ignore `LIMIT` when applying effects: replicated trims are exact and already reflect it.
        if call.mode != Mode::Apply {
            trim.limit = match (trim.approximately, limit) {
                (false, Some(_)) => {
                    return Err(CmdError::Static(
                        "ERR syntax error, LIMIT cannot be used without the special ~ option",
                    ));
                }
                (false, None) => 0,
                (true, Some(limit)) => limit,
                // Default to 100 nodes, to bound the command's latency.
                (true, None) => match limits.stream_node_entries as u64 {
                    0 => 10_000,
                    n => n.saturating_mul(100).min(1_000_000),
                },
            };
        }
        Ok(parsed)
    }
}

/// Returns the threshold that an approximate trim actually reached, so that it can be replicated as
/// an exact trim.
fn exact_threshold(stream: &StreamValue, by: TrimBy) -> Box<[u8]> {
    let entries = &stream.entries;
    match by {
        TrimBy::Length(_) => format_i64(entries.len() as i64).as_bytes().into(),
        TrimBy::Id(_) => entries.first_stored_id().text().as_ref().into(),
    }
}

const ID_TOO_SMALL: CmdError = CmdError::Static(
    "ERR The ID specified in XADD is equal or smaller than the target stream top item",
);

/// Computes the ID of a new entry, which must be greater than `last`.
fn next_id(new: NewId, last: StreamId, now_ms: u64) -> Result<StreamId, CmdError> {
    if last == StreamId::MAX {
        return Err(CmdError::Static(
            "ERR The stream has exhausted the last possible ID, unable to add more items",
        ));
    }
    let id = match new {
        NewId::Auto if now_ms > last.ms => StreamId::new(now_ms, 0),
        NewId::Auto => last.next().ok_or(ID_TOO_SMALL)?,
        NewId::AutoSeq(ms) if ms == last.ms => {
            StreamId::new(ms, last.seq.checked_add(1).ok_or(ID_TOO_SMALL)?)
        }
        NewId::AutoSeq(ms) => StreamId::new(ms, 0),
        NewId::Given(id) => id,
    };
    if id <= last {
        return Err(ID_TOO_SMALL);
    }
    Ok(id)
}

fn xadd(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let limits = engine.limits();
    let args = AddOrTrim::parse(call, true, &limits)?;
    let pairs = call.argv.get(args.id_at + 1..).unwrap_or_default();
    if pairs.is_empty() || !pairs.len().is_multiple_of(2) {
        return Err(CmdError::wrong_arity("xadd"));
    }
    if args.id == NewId::Given(StreamId::MIN) {
        return Err(CmdError::Static(
            "ERR The ID specified in XADD must be greater than 0-0",
        ));
    }
    let key = call.arg(1);
    if !args.create && engine.write::<StreamValue>(call, key)?.is_none() {
        call.reply_null();
        return DONE;
    }
    if !entry_fits(pairs) {
        return Err(CmdError::Static("ERR Elements are too large to be stored"));
    }
    let stream = engine.write_or_create(call, key, StreamValue::new)?;
    if args.idmp.is_some() || args.references.is_some() {
        return add_in_steps(call, stream, &args, &limits);
    }
    // `next_id` cannot fail for a newly created stream, so an error leaves no empty stream behind.
    let id = next_id(args.id, stream.entries.last_id, call.now_ms)?;
    stream.entries.append(id, pairs, &limits);
    let trimmed = args.trim.map_or(0, |trim| stream.entries.trim(&trim));
    let approximate = args.trim.filter(|trim| trim.approximately);
    let threshold = approximate
        .filter(|_| call.fx.enabled())
        .map(|trim| exact_threshold(stream, trim.by));
    call.notify(EventClass::STREAM, "xadd", key);
    if trimmed > 0 {
        call.notify(EventClass::STREAM, "xtrim", key);
    }
    let text = id.text();
    call.reply_bulk(text.as_ref());
    call.modified(key, 1);
    call.signal_ready(key);
    // An explicit ID is replicated exactly as the client sent it.
    let own_id = match args.id {
        NewId::Given(_) => call.arg(args.id_at),
        NewId::Auto | NewId::AutoSeq(_) => text.as_ref(),
    };
    match &threshold {
        Some(threshold) => call.rewrite_args(&[
            (args.threshold_at - 1, b"="),
            (args.threshold_at, threshold),
            (args.id_at, own_id),
        ]),
        None => call.rewrite_args(&[(args.id_at, own_id)]),
    }
    if let Some(state) = &mut stream.idempotency
        && call.mode != Mode::Apply
    {
        idempotency::expire(call, state);
    }
    DONE
}

/// Executes an `XADD` with options that Valkey lacks. The entry, its idempotency record and the trim
/// are propagated separately.
#[inline(never)]
fn add_in_steps(
    call: &mut Call<'_>,
    stream: &mut StreamValue,
    args: &AddOrTrim<'_>,
    limits: &TypeLimits,
) -> CmdResult {
    let (key, pairs) = (call.arg(1), &call.argv[args.id_at + 1..]);
    let message = args.idmp.map(|idmp| (idmp.producer, idmp.token(pairs)));
    if let Some((producer, token)) = &message
        && args.id == NewId::Auto
    {
        let state = stream.idempotency.as_ref();
        let known = state.and_then(|state| state.find(producer, token, call.now_ms));
        // Redis propagates a duplicate with `*`, and any other call with the new ID. Trust that,
        // because the record may have expired here.
        if known.is_some() || call.mode == Mode::Apply {
            idempotency::count_duplicate(call, stream);
            reply::id(&mut call.reply, known.unwrap_or_default());
            return DONE;
        }
    }
    let id = next_id(args.id, stream.entries.last_id, call.now_ms)?;
    if let Some(references) = args.references {
        call.check_room(references.name_bytes(call, &stream.groups, 1))?;
    }
    stream.entries.append(id, pairs, limits);
    let text = id.text();
    if call.fx.enabled() {
        let mut argv = SmallVec::<&[u8], 16>::from([b"XADD", key, text.as_ref()]);
        argv.extend_from_slice_copy(pairs);
        call.rewrite(&argv);
    }
    call.notify(EventClass::STREAM, "xadd", key);
    // The record precedes the trim, because Redis accepts it only while its entry exists.
    if let Some(message) = message {
        idempotency::record(call, stream, message, id, limits);
    }
    // This form of `XADD` is never logged, so it may read the clock in any mode.
    if let Some(state) = &mut stream.idempotency {
        idempotency::expire(call, state);
    }
    if let Some(trim) = &args.trim
        && deletion::trim(call, stream, trim, args.references.unwrap_or_default()) > 0
    {
        call.notify(EventClass::STREAM, "xtrim", key);
    }
    call.reply_bulk(text.as_ref());
    call.modified(key, 1);
    call.signal_ready(key);
    DONE
}

fn xtrim(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let limits = engine.limits();
    let args = AddOrTrim::parse(call, false, &limits)?;
    let key = call.arg(1);
    let (Some(stream), Some(trim)) = (engine.write::<StreamValue>(call, key)?, args.trim) else {
        call.reply_int(0);
        return DONE;
    };
    if let Some(references) = args.references {
        call.check_room(references.name_bytes(call, &stream.groups, 1))?;
    }
    let (gone, threshold) = match args.references {
        Some(references) => (deletion::trim(call, stream, &trim, references), None),
        None => (
            stream.entries.trim(&trim),
            trim.approximately.then(|| exact_threshold(stream, trim.by)),
        ),
    };
    if gone > 0 {
        call.notify(EventClass::STREAM, "xtrim", key);
        call.modified(key, gone);
        if let Some(threshold) = &threshold {
            call.rewrite_args(&[
                (args.threshold_at - 1, b"="),
                (args.threshold_at, threshold),
            ]);
        }
    }
    call.reply_int(gone as i64);
    DONE
}

fn xlen(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let stream = engine.read::<StreamValue>(call, call.arg(1))?;
    call.reply_len(stream.map_or(0, |s| s.entries.len()));
    DONE
}

fn xrange(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    range(engine, call, false)
}

fn xrevrange(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    range(engine, call, true)
}

fn range(engine: &mut Engine, call: &mut Call<'_>, back: bool) -> CmdResult {
    let (start_at, end_at) = if back { (3, 2) } else { (2, 3) };
    let start = parse_start(call.arg(start_at))?;
    let end = parse_end(call.arg(end_at))?;
    let mut count = usize::MAX;
    let mut i = 4;
    while i < call.argv.len() {
        if !call.arg_is(i, "COUNT") || i + 1 >= call.argv.len() {
            return Err(CmdError::SYNTAX);
        }
        count = usize::try_from(call.int_arg(i + 1)?).unwrap_or(0);
        i += 2;
    }
    let Some(stream) = engine.read::<StreamValue>(call, call.arg(1))? else {
        call.reply_array(0);
        return DONE;
    };
    if count == 0 {
        call.reply_null_array();
        return DONE;
    }
    let entries = &stream.entries;
    let whole = start <= entries.first_id() && entries.last_id <= end;
    let guess = match whole || count < usize::MAX {
        true => entries.len().min(count),
        false => 0,
    };
    reply::counted(&mut call.reply, guess, |out| {
        let mut n = 0;
        if back {
            for entry in entries.range_back(start, end).take(count) {
                reply::entry(out, &entry);
                n += 1;
            }
        } else {
            let mut range = entries.range(start, end);
            while n < count
                && let Some(entry) = range.next()
            {
                let read = reply::entry(out, &entry);
                range.resume_after(read);
                n += 1;
            }
        }
        n
    });
    DONE
}

fn xdel(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let Some(stream) = engine.write::<StreamValue>(call, key)? else {
        call.reply_int(0);
        return DONE;
    };
    let ids = call.argv.get(2..).unwrap_or_default();
    ids.iter().try_for_each(|id| parse_strict(id).map(drop))?;
    let ids = ids.iter().filter_map(|id| parse_strict(id).ok());
    let deleted = ids.filter(|id| stream.entries.delete(*id)).count();
    if deleted > 0 {
        call.notify(EventClass::STREAM, "xdel", key);
        call.modified(key, deleted as u64);
    }
    call.reply_len(deleted);
    DONE
}

fn xsetid(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, id) = (call.arg(1), parse_strict(call.arg(2))?);
    let (mut added, mut max_deleted) = (None, StreamId::MIN);
    let mut i = 3;
    while i < call.argv.len() {
        let more = i + 1 < call.argv.len();
        if call.arg_is(i, "ENTRIESADDED") && more {
            let n = u64::try_from(call.int_arg(i + 1)?);
            added = Some(n.map_err(|_| CmdError::Static("ERR entries_added must be positive"))?);
        } else if call.arg_is(i, "MAXDELETEDID") && more {
            max_deleted = parse_strict(call.arg(i + 1))?;
            if id < max_deleted {
                return Err(CmdError::Static(
                    "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
                ));
            }
        } else {
            return Err(CmdError::SYNTAX);
        }
        i += 2;
    }
    let stream = engine.write::<StreamValue>(call, key)?;
    let entries = &mut stream.ok_or(CmdError::NO_SUCH_KEY)?.entries;
    // After an `ACKED` trim by an older version, the greatest deleted ID can exceed the primary's.
    let deleted = entries.max_deleted_id;
    if id < deleted && (call.mode != crate::Mode::Apply || id.is_zero()) {
        return Err(CmdError::Static(
            "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id",
        ));
    }
    if let Some(last) = entries.last_entry_id() {
        if id < last {
            return Err(CmdError::Static(
                "ERR The ID specified in XSETID is smaller than the target stream top item",
            ));
        }
        if added.is_some_and(|n| n < entries.len() as u64) {
            return Err(CmdError::Static(
                "ERR The entries_added specified in XSETID is smaller than the target stream length",
            ));
        }
    }
    entries.set_last_id(id);
    entries.entries_added = added.unwrap_or(entries.entries_added);
    if id < deleted {
        entries.max_deleted_id = id;
        // Older versions accept the command only after the greatest deleted ID has been lowered.
        let [old, new] = [deleted, id].map(|it| format!("{}-{}", it.ms, it.seq).into_bytes());
        call.rewrite(&[b"XSETID", key, &old, b"MAXDELETEDID", &new]);
        call.rewrite(call.argv);
    }
    if !max_deleted.is_zero() {
        entries.max_deleted_id = max_deleted;
    }
    call.notify(EventClass::STREAM, "xsetid", key);
    call.modified_within(key, 1);
    call.reply_ok();
    DONE
}
