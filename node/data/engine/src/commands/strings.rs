//! Commands on strings.

use super::conditions::{Comparison, Condition};
use super::expire::{delete_as_expired, has_passed};
use crate::call::{Call, CmdError, CmdResult, DONE, Mode};
use crate::engine::{Engine, Ttl};
use crate::events::EventClass;
use crate::keyspace::Place;
use crate::keyspace::entry::Entry;
use crate::keyspace::entry::STR_BYTES_MAX;
use crate::policy::{AtProxy, Combine};
use crate::rows::{Row, counted_keys, key_at, key_range, keys_from};
use crate::spec::{Command, Group, Key};
use crate::value::{Type, ValueRef};
use holdfast_resp::{format_i64, parse_i64};

pub(super) const TOO_LONG: CmdError = CmdError::TOO_LONG;

/// The command family, which determines the accepted options.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Family {
    Set,
    Get,
    Mset,
}

/// The expiry change requested by the options.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expiry {
    None,
    Keep,
    Persist,
    At {
        ms: u64,
        /// Whether the client gave an absolute time.
        absolute: bool,
    },
}

struct Options<'a> {
    condition: Condition<'a>,
    expiry: Expiry,
    get: bool,
}

/// Parses the options of `SET`, `GETEX` and `MSETEX` from argument `start` on.
fn options<'a>(
    engine: &Engine,
    call: &Call<'a>,
    start: usize,
    family: Family,
) -> Result<Options<'a>, CmdError> {
    let mut found = Options {
        condition: Condition::Always,
        expiry: Expiry::None,
        get: false,
    };
    let mut time: Option<(&[u8], bool, bool)> = None;
    let sets = family != Family::Get;
    let mut i = start;
    while i < call.argv.len() {
        let next = call.argv.get(i + 1).copied();
        let free = found.expiry == Expiry::None && time.is_none();
        if sets
            && call.arg_is(i, "NX")
            && matches!(found.condition, Condition::Always | Condition::Absent)
        {
            found.condition = Condition::Absent;
        } else if sets
            && call.arg_is(i, "XX")
            && matches!(found.condition, Condition::Always | Condition::Present)
        {
            found.condition = Condition::Present;
        } else if call.mode == Mode::Apply
            && matches!(found.condition, Condition::Compare(..))
            && (call.arg_is(i, "NX") || call.arg_is(i, "XX"))
        {
            // Redis accepts these after a comparison, and replicates the command if both held.
        } else if family == Family::Set && call.arg_is(i, "GET") {
            found.get = true;
        } else if sets && call.arg_is(i, "KEEPTTL") && time.is_none() {
            found.expiry = Expiry::Keep;
        } else if family == Family::Get && call.arg_is(i, "PERSIST") && time.is_none() {
            found.expiry = Expiry::Persist;
        } else if let Some(next) = next {
            if family == Family::Set
                && let Some(comparison) = Comparison::named(call.arg(i))
            {
                // Redis lets a comparison be repeated, and the last one wins.
                let is_repeated =
                    matches!(found.condition, Condition::Compare(it, _) if it == comparison);
                let may_repeat = engine.config().names_redis || call.mode == Mode::Apply;
                if found.condition != Condition::Always && !(is_repeated && may_repeat) {
                    return Err(CmdError::SYNTAX);
                }
                found.condition = Condition::Compare(comparison, next);
            } else {
                let (seconds, absolute) = match () {
                    () if call.arg_is(i, "EX") => (true, false),
                    () if call.arg_is(i, "PX") => (false, false),
                    () if call.arg_is(i, "EXAT") => (true, true),
                    () if call.arg_is(i, "PXAT") => (false, true),
                    () => return Err(CmdError::SYNTAX),
                };
                // An expiry option may be repeated, and the last one wins. Different expiry options
                // are mutually exclusive.
                if !free && time.is_none_or(|(_, s, a)| (s, a) != (seconds, absolute)) {
                    return Err(CmdError::SYNTAX);
                }
                time = Some((next, seconds, absolute));
            }
            i += 1;
        } else {
            return Err(CmdError::SYNTAX);
        }
        i += 1;
    }
    if let Some((text, seconds, absolute)) = time {
        let ms = expire_time(engine, call, text, seconds, absolute)?;
        found.expiry = Expiry::At { ms, absolute };
    }
    Ok(found)
}

/// Converts an expiry argument to Unix milliseconds.
pub(super) fn expire_time(
    engine: &Engine,
    call: &Call<'_>,
    text: &[u8],
    seconds: bool,
    absolute: bool,
) -> Result<u64, CmdError> {
    let value = parse_i64(text).ok_or(CmdError::NOT_INTEGER)?;
    let ms = value.checked_mul(if seconds { 1000 } else { 1 });
    let base_ms = if absolute { 0 } else { call.now_ms };
    ms.filter(|ms| *ms > 0)
        .and_then(|ms| ms.checked_add(base_ms as i64))
        .map(|ms| engine.with_ttl_margin(ms as u64, base_ms))
        .ok_or_else(|| CmdError::invalid_expire(call.arg(0)))
}

pub(super) fn check_len(engine: &Engine, call: &Call<'_>, len: usize) -> Result<(), CmdError> {
    let max = if call.mode == Mode::Apply {
        STR_BYTES_MAX
    } else {
        engine.config().bulk_bytes_max.min(STR_BYTES_MAX)
    };
    if len > max { Err(TOO_LONG) } else { Ok(()) }
}

/// Returns the length of a string that is about to be changed in place, or `None` if the key is
/// missing, and the memory that the change allocates. `end` maps that length to the change's end.
#[inline]
pub(crate) fn len_and_growth(
    entry: Option<&mut Entry>,
    end: impl Fn(usize) -> usize,
) -> Result<(Option<usize>, usize), CmdError> {
    let Some(entry) = entry else {
        return Ok((None, end(0)));
    };
    let len = entry.as_str()?.ok_or(CmdError::WRONG_TYPE)?.len();
    Ok((Some(len), entry.str_growth(end(len))))
}

/// Replaces the value of `key` with a string, and reports the change.
#[inline(always)]
fn store(
    engine: &mut Engine,
    call: &mut Call<'_>,
    place: Place,
    key: &[u8],
    value: &[u8],
    ttl: Ttl,
) {
    call.notify_overwritten(key, engine.overwritten_type(call, key), Type::Str);
    engine.set_string(call, place, key, value, ttl);
    call.modified(key, 1);
    call.notify(EventClass::STRING, "set", key);
}

fn get(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    engine.reply_str(call, call.arg(1))?;
    DONE
}

fn set(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, value) = (call.arg(1), call.arg(2));
    if call.argv.len() == 3 {
        // Fast path for `SET` without options, by far the most common form.
        if value.len() > STR_BYTES_MAX {
            return Err(TOO_LONG);
        }
        let place = engine.place(call, key);
        store(engine, call, place, key, value, Ttl::Clear);
        call.reply_ok();
        return DONE;
    }
    let options = options(engine, call, 3, Family::Set)?;
    set_with(engine, call, key, value, options, SetReply::Set)
}

/// The reply format of `SET` or one of its legacy variants.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SetReply {
    Set,
    /// The integer 1 or 0.
    Setnx,
}

fn set_with(
    engine: &mut Engine,
    call: &mut Call<'_>,
    key: &[u8],
    value: &[u8],
    options: Options<'_>,
    reply: SetReply,
) -> CmdResult {
    if value.len() > STR_BYTES_MAX {
        return Err(TOO_LONG);
    }
    let place = engine.place(call, key);
    if options.get {
        engine.reply_str(call, key)?;
    }
    let condition = options.condition;
    if condition != Condition::Always
        && !condition.holds(engine.live(call, place, key).as_deref())?
    {
        engine.look_entry(call, key);
        if !options.get {
            match reply {
                SetReply::Set => call.reply_null(),
                SetReply::Setnx => call.reply_int(0),
            }
        }
        return DONE;
    }
    let ttl = match options.expiry {
        Expiry::None | Expiry::Persist => Ttl::Clear,
        Expiry::Keep => Ttl::Keep,
        Expiry::At { ms, .. } if has_passed(call, ms) => {
            if engine.live(call, place, key).is_some() {
                delete_as_expired(engine, call, place, key);
            } else if engine.config().names_redis {
                engine.stats.expired_keys += 1;
            }
            if !options.get {
                call.reply_ok();
            }
            return DONE;
        }
        Expiry::At { ms, .. } => Ttl::At(ms),
    };
    store(engine, call, place, key, value, ttl);
    if let Expiry::At { .. } = options.expiry {
        call.notify(EventClass::GENERIC, "expire", key);
    }
    // `SETNX` and `SET` with only `PXAT` are deterministic, so they are propagated verbatim.
    let is_exact = call.argv.len() == 5 && call.arg_is(3, "PXAT");
    if reply == SetReply::Set && !is_exact && call.fx.enabled() {
        propagate_set(call, key, value, options.expiry);
    }
    if !options.get {
        match reply {
            SetReply::Set => call.reply_ok(),
            SetReply::Setnx => call.reply_int(1),
        }
    }
    DONE
}

/// Propagates a successful `SET`. Conditions and `GET` are omitted because this node has already
/// evaluated them.
fn propagate_set(call: &mut Call<'_>, key: &[u8], value: &[u8], expiry: Expiry) {
    match expiry {
        Expiry::None | Expiry::Persist => call.rewrite(&[b"SET", key, value]),
        Expiry::Keep => call.rewrite(&[b"SET", key, value, b"KEEPTTL"]),
        Expiry::At { ms, .. } => {
            let at = format_i64(ms as i64);
            call.rewrite(&[b"SET", key, value, b"PXAT", at.as_bytes()]);
        }
    }
}

fn setnx(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let options = Options {
        condition: Condition::Absent,
        expiry: Expiry::None,
        get: false,
    };
    set_with(
        engine,
        call,
        call.arg(1),
        call.arg(2),
        options,
        SetReply::Setnx,
    )
}

fn set_expiring(engine: &mut Engine, call: &mut Call<'_>, seconds: bool) -> CmdResult {
    let ms = expire_time(engine, call, call.arg(2), seconds, false)?;
    let expiry = Expiry::At {
        ms,
        absolute: false,
    };
    let options = Options {
        condition: Condition::Always,
        expiry,
        get: false,
    };
    set_with(
        engine,
        call,
        call.arg(1),
        call.arg(3),
        options,
        SetReply::Set,
    )
}

fn setex(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    set_expiring(engine, call, true)
}

fn psetex(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    set_expiring(engine, call, false)
}

fn getset(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, value) = (call.arg(1), call.arg(2));
    check_len(engine, call, value.len())?;
    engine.reply_str(call, key)?;
    let place = engine.place(call, key);
    store(engine, call, place, key, value, Ttl::Clear);
    call.rewrite(&[b"SET", key, value]);
    DONE
}

fn getdel(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    if engine.reply_str(call, key)? && engine.delete_and_report(call, key) {
        call.rewrite(&[b"DEL", key]);
    }
    DONE
}

fn getex(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let options = options(engine, call, 2, Family::Get)?;
    if !engine.reply_str(call, key)? {
        return DONE;
    }
    let place = engine.place(call, key);
    match options.expiry {
        Expiry::At { ms, absolute, .. } if absolute && has_passed(call, ms) => {
            delete_as_expired(engine, call, place, key);
        }
        Expiry::At { ms, .. } => {
            if engine.live_for_expiry(call, place, key).is_some() {
                engine.set_ttl(call, place, key, Ttl::At(ms));
            }
            call.modified(key, 1);
            call.notify(EventClass::GENERIC, "expire", key);
            call.rewrite(&[b"PEXPIREAT", key, format_i64(ms as i64).as_bytes()]);
        }
        Expiry::Persist => {
            if engine
                .live_for_expiry(call, place, key)
                .is_some_and(|e| e.expiry().is_some())
            {
                engine.set_ttl(call, place, key, Ttl::Clear);
                call.modified(key, 1);
                call.notify(EventClass::GENERIC, "persist", key);
                call.rewrite(&[b"PERSIST", key]);
            }
        }
        Expiry::None | Expiry::Keep => {}
    }
    DONE
}

fn delifeq(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let equal = match engine.look_any(call, key)? {
        None => false,
        Some(ValueRef::Str(s)) => *s.text() == *call.argv[2],
        Some(_) => return Err(CmdError::WRONG_TYPE),
    };
    if equal && engine.delete_and_report(call, key) {
        call.rewrite(&[b"DEL", key]);
    }
    call.reply_int(i64::from(equal));
    DONE
}

fn mget(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    call.reply_array(call.argv.len() - 1);
    let keys = &call.argv[1..];
    for (index, key) in keys.iter().enumerate() {
        engine.prefetch_from(call.db, keys, index, 1);
        if engine.reply_str(call, key).is_err() {
            call.reply_null();
        }
    }
    DONE
}

fn mset_pairs(engine: &mut Engine, call: &mut Call<'_>, absent_only: bool) -> CmdResult {
    if call.argv.len().is_multiple_of(2) {
        return Err(CmdError::wrong_arity(if absent_only {
            "msetnx"
        } else {
            "mset"
        }));
    }
    let pairs = call.argv.get(1..).unwrap_or_default();
    if pairs.iter().any(|a| a.len() > STR_BYTES_MAX) {
        return Err(TOO_LONG);
    }
    let mut keys = pairs.iter().step_by(2);
    if absent_only && keys.any(|key| engine.look_entry(call, key).is_some()) {
        call.reply_int(0);
        return DONE;
    }
    for (index, [key, value]) in pairs.as_chunks().0.iter().enumerate() {
        engine.prefetch_from(call.db, pairs, index, 2);
        let place = engine.place(call, key);
        store(engine, call, place, key, value, Ttl::Clear);
    }
    if absent_only {
        call.reply_int(1);
    } else {
        call.reply_ok();
    }
    DONE
}

fn mset(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    mset_pairs(engine, call, false)
}

fn msetnx(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    mset_pairs(engine, call, true)
}

fn msetex(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let [bad_count, too_few] = match engine.config().names_redis {
        true => [
            "ERR invalid numkeys value",
            "ERR wrong number of key-value pairs",
        ],
        false => [
            "ERR invalid numkeys value or out of range",
            "ERR syntax error",
        ],
    }
    .map(CmdError::Static);
    let count = parse_i64(call.arg(1))
        .filter(|n| (1..=i64::from(i32::MAX)).contains(n))
        .ok_or(bad_count)? as usize;
    let options_at = 2 + count * 2;
    let pairs = call.argv.get(2..options_at).ok_or(too_few)?;
    let options = options(engine, call, options_at, Family::Mset)?;
    if pairs.iter().any(|a| a.len() > STR_BYTES_MAX) {
        return Err(TOO_LONG);
    }
    if options.condition != Condition::Always {
        let wanted = options.condition == Condition::Present;
        for key in pairs.iter().step_by(2) {
            if engine.exists(call, key) != wanted {
                engine.look_entry(call, key);
                call.reply_int(0);
                return DONE;
            }
        }
    }
    let ttl = match options.expiry {
        Expiry::None | Expiry::Persist => Ttl::Clear,
        Expiry::Keep => Ttl::Keep,
        Expiry::At { ms, .. } => Ttl::At(ms),
    };
    for (index, [key, value]) in pairs.as_chunks().0.iter().enumerate() {
        engine.prefetch_from(call.db, pairs, index, 2);
        let place = engine.place(call, key);
        store(engine, call, place, key, value, ttl);
        if matches!(ttl, Ttl::At(_)) {
            call.notify(EventClass::GENERIC, "expire", key);
        }
    }
    // As with `SET`, propagate the command verbatim if it has no options or only `PXAT`.
    let says_all = match call.argv.len() - options_at {
        0 => true,
        2 => call.arg_is(options_at, "PXAT"),
        _ => false,
    };
    if call.fx.enabled() && !says_all {
        // The conditions were met, so the effect omits them.
        let at = match ttl {
            Ttl::At(ms) => Some(format_i64(ms as i64)),
            Ttl::Keep | Ttl::Clear => None,
        };
        let mut argv: Vec<&[u8]> = vec![b"MSETEX", call.arg(1)];
        argv.extend(pairs);
        if let Some(at) = &at {
            argv.extend([b"PXAT", at.as_bytes()]);
        } else if ttl == Ttl::Keep {
            argv.push(b"KEEPTTL");
        }
        call.rewrite(&argv);
    }
    call.reply_int(1);
    DONE
}

/// Returns whether `SET` may return or compare the old value.
pub(crate) fn set_reads_value(argv: &[&[u8]]) -> bool {
    let mut options = argv.iter().skip(3);
    options.any(|it| it.eq_ignore_ascii_case(b"GET") || Comparison::named(it).is_some())
}

/// Reports the key of `SET`, which also needs read access if the `GET` option is given.
fn set_keys(argv: &[&[u8]], found: &mut dyn FnMut(usize, Key)) {
    let options = argv.get(3..).unwrap_or_default();
    let gets = options.iter().any(|a| a.eq_ignore_ascii_case(b"GET"));
    let flags = if gets {
        Key::RW.and(Key::ACCESS).and(Key::UPDATE)
    } else {
        Key::OW.and(Key::UPDATE)
    };
    found(1, flags);
}

pub const COMMANDS: &[Command] = &Group::String.commands([
    Row::write("delifeq", 3, delifeq)
        .flags("fast")
        .keys(&[key_at(1, "RM delete")])
        .args("key:key value")
        .docs("9.0.0", "O(1)")
        .summary("Deletes a key if it has the given value."),
    Row::read("get", 2, get)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .docs("1.0.0", "O(1)")
        .summary("Reads a string."),
    Row::write("getdel", 2, getdel)
        .flags("fast")
        .keys(&[key_at(1, "RW access delete")])
        .args("key:key")
        .docs("6.2.0", "O(1)")
        .summary("Returns a string and deletes its key."),
    Row::write("getex", -2, getex)
        .flags("fast")
        .keys(&[key_at(1, "RW access update")])
        .args(
            "key:key [(EX=seconds:int | PX=milliseconds:int | EXAT=unix-time-seconds:time | \
             PXAT=unix-time-milliseconds:time | PERSIST)<expiration>]",
        )
        .docs("6.2.0", "O(1)")
        .summary("Returns a string and updates its expiration."),
    Row::write("getset", 3, getset)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW access update")])
        .args("key:key value")
        .docs("1.0.0", "O(1)")
        .summary("Replaces a string and returns the old one."),
    Row::read("mget", -2, mget)
        .at_proxy(AtProxy::Split(Combine::Values))
        .flags("fast")
        .keys(&[keys_from(1, "RO access")])
        .args("key:key...")
        .tips("request_policy:multi_shard")
        .docs("1.0.0", "O(N)")
        .summary("Reads several strings."),
    Row::write("mset", -3, mset)
        .at_proxy(AtProxy::Split(Combine::Ok))
        .flags("denyoom blind_write independent_keys no_value")
        .keys(&[key_range(1, -1, 2, "OW update")])
        .args("{key:key value}<data>...")
        .tips("request_policy:multi_shard response_policy:all_succeeded")
        .docs("1.0.1", "O(N)")
        .summary("Sets several strings at once."),
    Row::write("msetex", -4, msetex)
        .flags("denyoom no_value")
        .keys(&[counted_keys(1, 2, "OW update")])
        .args(
            "numkeys:int {key:key value}<data>... [(NX | XX)<condition>] \
             [(EX=seconds:int | PX=milliseconds:int | EXAT=unix-time-seconds:time | \
             PXAT=unix-time-milliseconds:time | KEEPTTL)<expiration>]",
        )
        .tips("request_policy:multi_shard response_policy:all_succeeded")
        .docs("9.1.0", "O(N)")
        .summary("Sets several strings at once, with an expiry and a condition."),
    Row::write("msetnx", -3, msetnx)
        .flags("denyoom independent_keys no_value")
        .keys(&[key_range(1, -1, 2, "OW insert")])
        .args("{key:key value}<data>...")
        .docs("1.0.1", "O(N)")
        .summary("Sets several strings at once if none of the keys exists."),
    Row::write("psetex", 4, psetex)
        .flags("denyoom no_value")
        .keys(&[key_at(1, "OW update")])
        .args("key:key milliseconds:int value")
        .docs("2.6.0", "O(1)")
        .summary("Sets a string with a time to live in milliseconds."),
    Row::write("set", -3, set)
        .flags("denyoom value_on_request")
        .keys(&[key_at(1, "RW access update variable_flags")])
        .find_keys(set_keys)
        .args(
            "key:key value [(NX@2.6.12 | XX@2.6.12 | IFEQ=comparison-value@8.1.0'Sets the key's \
             value only if the current value matches the specified comparison value.' | \
             IFNE=ifne-value@8.4.0 | IFDEQ=ifdeq-digest@8.4.0 | \
             IFDNE=ifdne-digest@8.4.0)<condition>] [GET@6.2.0] \
             [(EX=seconds:int@2.6.12 | PX=milliseconds:int@2.6.12 | \
             EXAT=unix-time-seconds:time@6.2.0 | PXAT=unix-time-milliseconds:time@6.2.0 | \
             KEEPTTL@6.0.0)<expiration>]",
        )
        .docs("1.0.0", "O(1)")
        .summary("Sets a string."),
    Row::write("setex", 4, setex)
        .flags("denyoom no_value")
        .keys(&[key_at(1, "OW update")])
        .args("key:key seconds:int value")
        .docs("2.0.0", "O(1)")
        .summary("Sets a string with a time to live in seconds."),
    Row::write("setnx", 3, setnx)
        .flags("denyoom fast no_value")
        .keys(&[key_at(1, "OW insert")])
        .args("key:key value")
        .docs("1.0.0", "O(1)")
        .summary("Sets a string if the key does not exist."),
]);
