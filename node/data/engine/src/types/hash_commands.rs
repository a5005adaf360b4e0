//! Hash commands, except those that deal with field expiry.

pub(super) mod field_list;

use super::HashValue;
use super::hash_value::{ALL_FIELDS, Field, FieldSet, FieldTtl, NO_EXPIRY};
use super::listpack::{Elem, ElemSet};
use crate::args::{self, ScanArgs};
use crate::decimal::{self, DecimalError};
use crate::rng::select;
use crate::rows::{Row, key_at};
use crate::scan_cursor::ScanCursor;
use crate::spec::{Command, Group};
use crate::{Call, CmdError, CmdResult, DONE, Engine};
use holdfast_resp::{Proto, format_i64};

pub const COMMANDS: &[Command] = &Group::Hash.commands([
    Row::write("hdel", -3, hdel)
        .flags("fast")
        .keys(&[key_at(1, "RW delete")])
        .args("key:key field...")
        .docs("2.0.0", "O(N)")
        .summary("Deletes fields of a hash."),
    Row::read("hexists", 3, hexists)
        .flags("fast")
        .keys(&[key_at(1, "RO")])
        .args("key:key field")
        .docs("2.0.0", "O(1)")
        .summary("Checks whether a hash field exists."),
    Row::read("hget", 3, hget)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key field")
        .docs("2.0.0", "O(1)")
        .summary("Returns the value of a hash field."),
    Row::read("hgetall", 2, hgetall)
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .tips("nondeterministic_output_order")
        .docs("2.0.0", "O(N)")
        .summary("Returns all fields and values of a hash."),
    Row::write("hgetdel", -5, hgetdel)
        .flags("fast")
        .keys(&[key_at(1, "RW access delete")])
        .args("key:key FIELDS={numfields:int#0 field...}<fields>")
        .docs("9.1.0", "O(N)")
        .summary("Returns the values of hash fields and deletes the fields."),
    Row::write("hincrby", 4, hincrby)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW access update")])
        .args("key:key field increment:int")
        .docs("2.0.0", "O(1)")
        .summary("Increments the integer value of a hash field."),
    Row::write("hincrbyfloat", 4, hincrbyfloat)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW access update")])
        .args("key:key field increment:double")
        .docs("2.6.0", "O(1)")
        .summary("Increments a hash field by a floating-point number."),
    Row::read("hkeys", 2, hkeys)
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .tips("nondeterministic_output_order")
        .docs("2.0.0", "O(N)")
        .summary("Lists the fields of a hash."),
    Row::read("hlen", 2, hlen)
        .flags("fast")
        .keys(&[key_at(1, "RO")])
        .args("key:key")
        .docs("2.0.0", "O(1)")
        .summary("Counts the fields of a hash."),
    Row::read("hmget", -3, hmget)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key field...")
        .docs("2.0.0", "O(N)")
        .summary("Returns the values of several hash fields."),
    Row::write("hmset", -4, hmset)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW update")])
        .args("key:key {field value}<data>...")
        .docs("2.0.0", "O(N)")
        .summary("Sets several fields of a hash."),
    Row::read("hrandfield", -2, hrandfield)
        .flags("any_field")
        .keys(&[key_at(1, "RO access")])
        .args("key:key [{count:int [WITHVALUES]}<options>]")
        .tips("nondeterministic_output")
        .docs("6.2.0", "O(N)")
        .summary("Returns random fields of a hash."),
    Row::read("hscan", -3, hscan)
        .flags("node_specific any_field")
        .keys(&[key_at(1, "RO access")])
        .args("key:key cursor:int [MATCH=pattern:pattern] [COUNT=count:int] [NOVALUES]")
        .tips("nondeterministic_output")
        .docs("2.8.0", "O(1)")
        .summary("Iterates over the fields of a hash."),
    Row::write("hset", -4, hset)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW update")])
        .args("key:key {field value}<data>...")
        .docs("2.0.0", "O(1)")
        .summary("Sets fields of a hash."),
    Row::write("hsetnx", 4, hsetnx)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key field value")
        .docs("2.0.0", "O(1)")
        .summary("Sets a field of a hash if it does not exist."),
    Row::read("hstrlen", 3, hstrlen)
        .flags("fast")
        .keys(&[key_at(1, "RO")])
        .args("key:key field")
        .docs("3.2.0", "O(1)")
        .summary("Returns the length of a hash field's value."),
    Row::read("hvals", 2, hvals)
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .tips("nondeterministic_output_order")
        .docs("2.0.0", "O(N)")
        .summary("Lists the values of a hash."),
]);

/// Returns the time to pass to [`HashValue`] methods: [`ALL_FIELDS`] when applying effects, which
/// must not depend on the clock.
pub(crate) fn fields_now(call: &Call<'_>) -> u64 {
    match call.mode.honors_expiry() {
        true => call.now_ms,
        false => ALL_FIELDS,
    }
}

/// If `wanted`, indexes the hash in the keyspace by its earliest field expiry.
pub(super) fn update_expiry_index_if(
    engine: &mut Engine,
    call: &Call<'_>,
    key: &[u8],
    wanted: bool,
) {
    if wanted {
        engine.note_fields(call, key);
    }
}

/// Counts and notifies the expiry of fields that were overwritten after their expiry time.
pub(super) fn report_overwritten(
    engine: &mut Engine,
    call: &mut Call<'_>,
    key: &[u8],
    expired: &[&[u8]],
) {
    if !expired.is_empty() {
        engine.stats.expired_fields += expired.len() as u64;
        call.notify_fields("hexpired", key, expired);
    }
}

fn hset(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let created = set_pairs(engine, call, "hset")?;
    call.reply_len(created);
    DONE
}

fn hmset(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    set_pairs(engine, call, "hmset")?;
    call.reply_ok();
    DONE
}

/// Implements `HSET` and `HMSET`. Returns the number of new fields.
fn set_pairs(engine: &mut Engine, call: &mut Call<'_>, name: &str) -> Result<usize, CmdError> {
    if !call.argv.len().is_multiple_of(2) {
        return Err(CmdError::wrong_arity(name));
    }
    let (key, pairs) = (call.arg(1), &call.argv[2..]);
    let (limits, now) = (engine.limits(), fields_now(call));
    let hash = engine.write_or_create(call, key, HashValue::new)?;
    let mut expired = Vec::new();
    let created = hash.set_all(pairs.as_chunks().0, now, &limits, |it| expired.push(it));
    let wanted = hash.needs_expiry_index_update();
    update_expiry_index_if(engine, call, key, wanted);
    call.modified(key, pairs.len() as u64 / 2);
    report_overwritten(engine, call, key, &expired);
    call.notify_fields("hset", key, pairs.iter().step_by(2));
    Ok(created)
}

fn hsetnx(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, field, value) = (call.arg(1), call.arg(2), call.arg(3));
    let (limits, now) = (engine.limits(), fields_now(call));
    let there = engine
        .look::<HashValue>(call, key)?
        .is_some_and(|hash| hash.contains(field, now));
    if !there {
        let hash = engine.write_or_create(call, key, HashValue::new)?;
        let expires = hash.has_expiring();
        let set = hash.put(field, value, FieldTtl::Clear, now, &limits);
        let wanted = hash.needs_expiry_index_update();
        update_expiry_index_if(engine, call, key, wanted);
        call.modified(key, 1);
        if set == FieldSet::ReplacedExpired {
            report_overwritten(engine, call, key, &[field]);
        }
        call.notify_fields("hset", key, [field]);
        if expires {
            // Replicate as `HSET`: a replica may still hold the expired field and would ignore
            // `HSETNX`.
            call.rewrite(&[b"HSET", key, field, value]);
        }
    }
    call.reply_int(i64::from(!there));
    DONE
}

fn hget(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    reply_fields(engine, call)
}

fn hmget(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    call.reply_array(call.argv.len() - 2);
    reply_fields(engine, call)
}

/// Replies with the value of each field in the arguments. Long values are not copied.
#[inline]
fn reply_fields(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (fields, shared_min) = (&call.argv[2..], engine.config().shared_bytes_min);
    let Some(hash) = engine.read::<HashValue>(call, call.arg(1))? else {
        fields.iter().for_each(|_| call.reply_null());
        return DONE;
    };
    hash.get_each(fields, fields_now(call), |field, value| match value {
        Some(Elem::Str(text)) if text.len() >= shared_min => match hash.shared_value(field) {
            Some(shared) => call.reply_shared(shared.clone()),
            None => call.reply_bulk(text),
        },
        Some(value) => value.write_bulk(&mut call.reply),
        None => call.reply_null(),
    });
    DONE
}

/// Replies with the field's value, or null if it is missing.
pub(super) fn reply_field(call: &mut Call<'_>, hash: Option<&HashValue>, field: &[u8]) {
    let now = fields_now(call);
    match hash.and_then(|hash| hash.get(field, now)) {
        Some(value) => value.write_bulk(&mut call.reply),
        None => call.reply_null(),
    }
}

/// Returns the number of unexpired fields.
fn live_len(hash: &HashValue, now: u64) -> usize {
    if hash.has_expiring() {
        hash.live(now).count()
    } else {
        hash.len()
    }
}

fn hgetall(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let hash = engine.read::<HashValue>(call, call.arg(1))?;
    let now = fields_now(call);
    call.reply_map(hash.map_or(0, |hash| live_len(hash, now)));
    if let Some(hash) = hash {
        hash.each_live(
            now,
            #[inline(always)]
            |field, value| {
                field.write_bulk(&mut call.reply);
                value.write_bulk(&mut call.reply);
            },
        );
    }
    DONE
}

fn hkeys(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let hash = engine.read::<HashValue>(call, call.arg(1))?;
    let now = fields_now(call);
    call.reply_array(hash.map_or(0, |hash| live_len(hash, now)));
    if let Some(hash) = hash {
        hash.each_live(now, |field, _| field.write_bulk(&mut call.reply));
    }
    DONE
}

fn hvals(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let hash = engine.read::<HashValue>(call, call.arg(1))?;
    let now = fields_now(call);
    call.reply_array(hash.map_or(0, |hash| live_len(hash, now)));
    if let Some(hash) = hash {
        hash.each_live(now, |_, value| value.write_bulk(&mut call.reply));
    }
    DONE
}

fn hlen(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    // Includes fields that have expired but are not yet deleted, as Valkey does.
    let hash = engine.read::<HashValue>(call, call.arg(1))?;
    call.reply_len(hash.map_or(0, HashValue::len));
    DONE
}

fn hexists(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let hash = engine.read::<HashValue>(call, call.arg(1))?;
    let now = fields_now(call);
    call.reply_int(i64::from(
        hash.is_some_and(|h| h.contains(call.arg(2), now)),
    ));
    DONE
}

fn hstrlen(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let hash = engine.read::<HashValue>(call, call.arg(1))?;
    let value = hash.and_then(|h| h.get(call.arg(2), fields_now(call)));
    call.reply_len(value.map_or(0, |v| v.byte_len()));
    DONE
}

/// Returns `true` if any of `fields` has expired but is still stored. Replicas ignore the clock and
/// would treat it as present.
fn names_expired(hash: &HashValue, fields: &[&[u8]], now: u64) -> bool {
    hash.has_expiring() && fields.iter().any(|field| hash.has_expired(field, now))
}

/// Does the bookkeeping after `HDEL` or `HGETDEL` has removed fields. If `exactly` is set, the
/// command is replicated as an `HDEL` of only the removed fields.
fn report_removed(
    engine: &mut Engine,
    call: &mut Call<'_>,
    key: &[u8],
    removed: &[&[u8]],
    is_empty: bool,
    exactly: bool,
) {
    if removed.is_empty() {
        return;
    }
    if exactly {
        let mut argv: Vec<&[u8]> = vec![b"HDEL", key];
        argv.extend(removed);
        call.rewrite(&argv);
    }
    finish_removal(engine, call, "hdel", removed, is_empty);
}

fn hdel(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (key, fields) = (call.arg(1), &call.argv[2..]);
    let now = fields_now(call);
    let Some(hash) = engine.write::<HashValue>(call, key)? else {
        call.reply_int(0);
        return DONE;
    };
    let exactly = names_expired(hash, fields, now);
    let removed: Vec<&[u8]> = fields
        .iter()
        .copied()
        .filter(|field| hash.remove(field, now))
        .collect();
    let (is_empty, wanted) = (hash.is_empty(), hash.needs_expiry_index_update());
    update_expiry_index_if(engine, call, key, wanted);
    report_removed(engine, call, key, &removed, is_empty, exactly);
    call.reply_len(removed.len());
    DONE
}

fn hgetdel(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let fields = field_list::only_fields(engine, call)?;
    let now = fields_now(call);
    let mut hash = engine.write::<HashValue>(call, key)?;
    let mut removed: Vec<&[u8]> = Vec::new();
    call.reply_array(fields.len());
    for field in fields {
        reply_field(call, hash.as_deref(), field);
        if hash.as_deref_mut().is_some_and(|h| h.remove(field, now)) {
            removed.push(field);
        }
    }
    let (is_empty, wanted) = hash.map_or((false, false), |h| {
        (h.is_empty(), h.needs_expiry_index_update())
    });
    update_expiry_index_if(engine, call, key, wanted);
    report_removed(engine, call, key, &removed, is_empty, true);
    DONE
}

/// Reports that fields were removed, and deletes the key if the hash is now empty.
pub(super) fn finish_removal(
    engine: &mut Engine,
    call: &mut Call<'_>,
    event: &'static str,
    fields: &[&[u8]],
    is_empty: bool,
) {
    let key = call.arg(1);
    call.notify_fields(event, key, fields);
    if is_empty {
        engine.delete(call, key);
        call.notify_del(key);
    }
    call.modified(key, fields.len() as u64);
}

/// The state of a field before an increment.
struct Old {
    expire_at_ms: u64,
    /// Whether any field of the hash has an expiry. If so, the result is replicated instead of the
    /// increment.
    expires: bool,
    /// The position of the value, if the hash is a plain listpack.
    position: Option<usize>,
}

/// Returns the value to increment, which is 0 for a missing field, and the field's state.
fn read_old<'e>(engine: &'e mut Engine, call: &mut Call<'_>) -> Result<(Elem<'e>, Old), CmdError> {
    let hash = engine.look::<HashValue>(call, call.arg(1))?;
    let found = hash.and_then(|hash| hash.locate(call.arg(2), fields_now(call)));
    let (value, expire_at_ms, position) = found.unwrap_or((Elem::Int(0), NO_EXPIRY, None));
    let expires = hash.is_some_and(HashValue::has_expiring);
    Ok((
        value,
        Old {
            expire_at_ms,
            expires,
            position,
        },
    ))
}

/// Stores the result of `HINCRBY` or `HINCRBYFLOAT`, preserving the field's expiry. If `always` is
/// set, the result is replicated instead of the increment even when no field has an expiry.
fn write_new(
    engine: &mut Engine,
    call: &mut Call<'_>,
    old: &Old,
    new: &[u8],
    event: &'static str,
    always: bool,
) -> Result<(), CmdError> {
    let (key, field) = (call.arg(1), call.arg(2));
    let (limits, now) = (engine.limits(), fields_now(call));
    let ttl = match old.expire_at_ms {
        NO_EXPIRY => FieldTtl::Clear,
        at => FieldTtl::At(at),
    };
    let hash = engine.write_or_create(call, key, HashValue::new)?;
    let set = match old.position {
        Some(at) if hash.replace_at(at, field, new, &limits) => FieldSet::Replaced,
        _ => hash.put(field, new, ttl, now, &limits),
    };
    let wanted = hash.needs_expiry_index_update();
    update_expiry_index_if(engine, call, key, wanted);
    call.modified(key, 1);
    if set == FieldSet::ReplacedExpired {
        report_overwritten(engine, call, key, &[field]);
    }
    call.notify_fields(event, key, [field]);
    if let FieldTtl::At(at) = ttl {
        let at = format_i64(at as i64);
        let at = at.as_bytes();
        if engine.config().names_redis {
            // Redis 7.4 has expiring fields, but no `HSETEX`.
            call.rewrite(&[b"HSET", key, field, new]);
            call.rewrite(&[b"HPEXPIREAT", key, at, b"FIELDS", b"1", field]);
        } else {
            call.rewrite(&[b"HSETEX", key, b"PXAT", at, b"FIELDS", b"1", field, new]);
        }
    } else if always || old.expires {
        call.rewrite(&[b"HSET", key, field, new]);
    }
    Ok(())
}

fn hincrby(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let increment = call.int_arg(3)?;
    let (value, old) = read_old(engine, call)?;
    let value = (value.to_int()).ok_or(CmdError::Static("ERR hash value is not an integer"))?;
    let new = value.checked_add(increment).ok_or(CmdError::Static(
        "ERR increment or decrement would overflow",
    ))?;
    write_new(
        engine,
        call,
        &old,
        format_i64(new).as_bytes(),
        "hincrby",
        false,
    )?;
    call.reply_int(new);
    DONE
}

fn float_error(e: DecimalError) -> CmdError {
    match e {
        DecimalError::BadValue => CmdError::Static("ERR hash value is not a float"),
        DecimalError::BadIncrement => CmdError::NOT_FLOAT,
        DecimalError::InfiniteIncrement => CmdError::Static("ERR value is NaN or Infinity"),
        DecimalError::InfiniteSum => {
            CmdError::Static("ERR increment would produce NaN or Infinity")
        }
    }
}

fn hincrbyfloat(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let increment = call.arg(3);
    decimal::check_increment(increment).map_err(float_error)?;
    let (value, old) = read_old(engine, call)?;
    let new = decimal::add(value.bytes(&mut None), increment).map_err(float_error)?;
    // Replicate the sum, so that replicas do not depend on identical floating-point arithmetic.
    write_new(engine, call, &old, new.as_bytes(), "hincrbyfloat", true)?;
    call.reply_bulk(new.as_bytes());
    DONE
}

/// Maximum number of attempts to draw an unexpired field.
const RANDOM_TRIES: usize = 100;

/// Returns a random unexpired field. May return `None` if almost all fields have expired.
fn draw<'h>(hash: &'h HashValue, call: &mut Call<'_>) -> Option<Field<'h>> {
    let now = fields_now(call);
    (0..RANDOM_TRIES)
        .filter_map(|_| hash.random(call.rng))
        .find(|(_, _, expire_at_ms)| *expire_at_ms >= now)
}

/// Returns `n` distinct random fields, or all fields if there are fewer.
fn draw_distinct<'h>(hash: &'h HashValue, call: &mut Call<'_>, n: usize) -> Vec<Field<'h>> {
    let now = fields_now(call);
    let live = || hash.iter().filter(|(_, _, at)| *at >= now);
    let size = hash.len();
    if n >= size {
        return live().collect();
    }
    if hash.as_listpack().is_some() {
        return select(hash.iter(), &args::distinct_indexes(call, size, n));
    }
    if n > size / 3 || matches!(hash, HashValue::Pack(_)) {
        // The hash is small, or a large share of it is requested: collect all fields and do a
        // partial shuffle.
        let mut all: Vec<Field<'h>> = live().collect();
        for i in 0..n.min(all.len()) {
            let other = i + call.rng.index(all.len() - i);
            all.swap(i, other);
        }
        all.truncate(n);
        return all;
    }
    let mut seen = ElemSet::with_capacity(n);
    let mut picks = Vec::new();
    for _ in 0..n.saturating_mul(10) {
        if picks.len() == n {
            break;
        }
        let Some(field) = draw(hash, call) else {
            break;
        };
        if seen.insert(field.0) {
            picks.push(field);
        }
    }
    picks
}

fn hrandfield(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let reply_max = engine.config().reply_bytes_max;
    let key = call.arg(1);
    if call.argv.len() == 2 {
        let hash = engine.read::<HashValue>(call, key)?;
        match hash.and_then(|hash| draw(hash, call)) {
            None => call.reply_null(),
            Some((field, ..)) => field.write_bulk(&mut call.reply),
        }
        return DONE;
    }
    let (n, repeat) = args::draws(call, 2)?;
    let with_values = match call.argv.len() {
        3 => false,
        4 if call.arg_is(3, "WITHVALUES") => true,
        _ => return Err(CmdError::SYNTAX),
    };
    if with_values && n > i64::MAX as usize / 2 {
        return Err(CmdError::Static("ERR value is out of range"));
    }
    let Some(hash) = engine.read::<HashValue>(call, key)? else {
        call.reply_array(0);
        return DONE;
    };
    let flat = with_values && call.proto == Proto::Resp2;
    let mut buffer = Vec::new();
    let mut body = call.reply.part(&mut buffer);
    let mut add = |(field, value, _): Field<'_>| {
        if with_values && !flat {
            body.array(2);
        }
        field.write_bulk(&mut body);
        if with_values {
            value.write_bulk(&mut body);
        }
        body.len() <= reply_max && !body.is_cut()
    };
    let mut total = 0;
    let fits = if repeat {
        // Sample with replacement, in random order.
        let mut fits = true;
        while fits && total < n {
            let Some(field) = draw(hash, call) else {
                break;
            };
            fits = add(field);
            total += 1;
        }
        fits
    } else {
        call.check_room(n.min(hash.len()) * 4 * size_of::<Field<'_>>())?;
        let picks = draw_distinct(hash, call, n);
        total = picks.len();
        picks.into_iter().all(add)
    };
    if !fits && !body.is_cut() {
        return Err(CmdError::REPLY_TOO_LONG);
    }
    call.reply_array(if flat { total * 2 } else { total });
    call.reply.append(&body);
    DONE
}

fn hscan(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let cursor = ScanCursor::parse(call, 2, engine.config().cursor_tag)?;
    let Some(hash) = engine.read::<HashValue>(call, call.arg(1))? else {
        args::reply_empty_scan(call);
        return DONE;
    };
    let scan = ScanArgs::parse(call, Some("NOVALUES"))?;
    let now = fields_now(call);
    scan.run(call, cursor, |cursor, report| {
        hash.scan(cursor, now, |field, value| {
            report(field.bytes(&mut None), Some(value.bytes(&mut None)));
        })
    });
    DONE
}
