//! `HGETEX` and `HSETEX`, which read or write fields and set their expiry in one command.

use super::HashValue;
use super::hash_commands::field_list::{self, Family};
use super::hash_commands::{fields_now, reply_field, report_overwritten, update_expiry_index_if};
use super::hash_expiry_commands::{instant, persist_field, propagate_fields, report_deleted};
use super::hash_value::{ALL_FIELDS, FieldSet, FieldTtl};
use crate::commands::expire::has_passed;
use crate::events::EventClass;
use crate::rows::{Row, key_at};
use crate::spec::{Command, Group};
use crate::{Call, CmdError, CmdResult, DONE, Engine};
use holdfast_resp::format_i64;
use std::ops::Range;

pub const COMMANDS: &[Command] = &Group::Hash.commands([
    Row::write("hgetex", -5, hgetex)
        .flags("fast")
        .keys(&[key_at(1, "RW access update")])
        .args(
            "key:key [(EX=seconds:int | PX=milliseconds:int | EXAT=unix-time-seconds:time | \
             PXAT=unix-time-milliseconds:time | PERSIST)<expiration>] \
             FIELDS={numfields:int#0 field...}<fields>",
        )
        .docs("9.0.0", "O(N)")
        .summary("Returns the values of hash fields and updates their expiration."),
    Row::write("hsetex", -6, hsetex)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args(
            "key:key [(NX | XX)<key-condition>] [(FNX | FXX)<fields-condition>] \
             [(EX=seconds:int | PX=milliseconds:int | EXAT=unix-time-seconds:time | \
             PXAT=unix-time-milliseconds:time | KEEPTTL)<expiration>] \
             FIELDS={numfields:int#0 {field value}<data>...}<fields>",
        )
        .docs("9.0.0", "O(N)")
        .summary("Sets fields of a hash, with an expiry and a condition."),
]);

/// The expiry option of the command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expiry {
    /// No expiry option was given.
    Unspecified,
    Keep,
    Persist,
    /// `EX`, `PX`, `EXAT` or `PXAT`, with the time in argument `index`.
    Given {
        index: usize,
        seconds: bool,
        absolute: bool,
    },
}

/// The options of `HGETEX` and `HSETEX`.
#[derive(Clone, Copy)]
struct Options {
    nx: bool,
    xx: bool,
    fnx: bool,
    fxx: bool,
    expiry: Expiry,
}

/// Parses the options around the field list: those of `HSETEX` if `setting` is true, otherwise
/// those of `HGETEX`.
fn options(call: &Call<'_>, list: &Range<usize>, setting: bool) -> Result<Options, CmdError> {
    let mut o = Options {
        nx: false,
        xx: false,
        fnx: false,
        fxx: false,
        expiry: Expiry::Unspecified,
    };
    let mut i = 2;
    while i < call.argv.len() {
        if i == list.start {
            i = list.end;
            continue;
        }
        let given = |seconds, absolute| Expiry::Given {
            index: i + 1,
            seconds,
            absolute,
        };
        let timed = i + 1 != list.start && i + 1 < call.argv.len();
        // An option may be repeated, but conflicting options are a syntax error.
        let expiry = match () {
            () if setting && call.arg_is(i, "NX") && !o.xx => {
                o.nx = true;
                None
            }
            () if setting && call.arg_is(i, "XX") && !o.nx => {
                o.xx = true;
                None
            }
            () if setting && call.arg_is(i, "FNX") && !o.fxx => {
                o.fnx = true;
                None
            }
            () if setting && call.arg_is(i, "FXX") && !o.fnx => {
                o.fxx = true;
                None
            }
            () if setting && call.arg_is(i, "KEEPTTL") => Some(Expiry::Keep),
            () if !setting && call.arg_is(i, "PERSIST") => Some(Expiry::Persist),
            () if call.arg_is(i, "EX") && timed => Some(given(true, false)),
            () if call.arg_is(i, "PX") && timed => Some(given(false, false)),
            () if call.arg_is(i, "EXAT") && timed => Some(given(true, true)),
            () if call.arg_is(i, "PXAT") && timed => Some(given(false, true)),
            () => return Err(CmdError::SYNTAX),
        };
        if let Some(new) = expiry {
            let fits = match (o.expiry, new) {
                (Expiry::Unspecified, _) => true,
                (
                    Expiry::Given {
                        seconds: s0,
                        absolute: a0,
                        ..
                    },
                    Expiry::Given {
                        seconds, absolute, ..
                    },
                ) => (s0, a0) == (seconds, absolute),
                (old, new) => old == new,
            };
            if !fits {
                return Err(CmdError::SYNTAX);
            }
            o.expiry = new;
            i += usize::from(matches!(new, Expiry::Given { .. }));
        }
        i += 1;
    }
    Ok(o)
}

impl Expiry {
    /// Returns the expiry time in Unix milliseconds, if one was given.
    fn instant(self, engine: &Engine, call: &Call<'_>) -> Result<Option<u64>, CmdError> {
        let Expiry::Given {
            index,
            seconds,
            absolute,
        } = self
        else {
            return Ok(None);
        };
        let base_ms = if absolute { 0 } else { call.now_ms };
        let at = instant(call, index, base_ms, seconds)?;
        Ok(Some(engine.with_ttl_margin(at, base_ms)))
    }
}

fn hgetex(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let list = field_list::locate(engine, call, Family::Get)?;
    let options = options(call, &list, false)?;
    let fields = field_list::items(call, &list, Family::Get)?;
    if options.expiry == Expiry::Unspecified {
        let hash = engine.read::<HashValue>(call, key)?;
        call.reply_array(fields.len());
        for field in fields {
            reply_field(call, hash, field);
        }
        return DONE;
    }
    // A `WRONGTYPE` error takes precedence over an invalid time.
    let there = engine.read::<HashValue>(call, key)?.is_some();
    let at = options.expiry.instant(engine, call)?;
    let (now, past) = (fields_now(call), at.is_some_and(|at| has_passed(call, at)));
    if !there {
        call.reply_array(fields.len());
        fields.iter().for_each(|_| call.reply_null());
        return DONE;
    }
    let Some(hash) = engine.write::<HashValue>(call, key)? else {
        return Err(CmdError::NO_SUCH_KEY);
    };
    let mut changed: Vec<&[u8]> = Vec::new();
    call.reply_array(fields.len());
    for field in fields {
        reply_field(call, Some(hash), field);
        let done = match at {
            Some(_) if past => hash.remove(field, now),
            Some(at) => {
                let there = hash.contains(field, now);
                if there {
                    hash.set_expiry(field, at);
                }
                there
            }
            None => persist_field(hash, field, now) == 1,
        };
        if done {
            changed.push(field);
        }
    }
    let (is_empty, noted) = (hash.is_empty(), hash.needs_expiry_index_update());
    update_expiry_index_if(engine, call, key, noted);
    if changed.is_empty() {
        return DONE;
    }
    if past {
        report_deleted(engine, call, key, &changed, is_empty);
        return DONE;
    }
    if let Some(at) = at {
        let at = format_i64(at as i64);
        propagate_fields(call, &[b"HPEXPIREAT", key, at.as_bytes()], &changed);
        call.notify_fields("hexpire", key, &changed);
    } else {
        propagate_fields(call, &[b"HPERSIST", key], &changed);
        call.notify_fields("hpersist", key, &changed);
    }
    call.modified(key, changed.len() as u64);
    DONE
}

fn hsetex(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let list = field_list::locate(engine, call, Family::Set)?;
    let options = options(call, &list, true)?;
    let pairs = field_list::items(call, &list, Family::Set)?;
    let now = fields_now(call);
    let hash = engine.look::<HashValue>(call, key)?;
    let there = hash.is_some();
    let field_refused = |field: &[u8]| {
        let there = hash.is_some_and(|hash| hash.contains(field, now));
        options.fnx && there || options.fxx && !there
    };
    if options.nx && there || options.xx && !there {
        call.reply_int(0);
        return DONE;
    }
    let is_refused = (options.fnx || options.fxx)
        && pairs
            .as_chunks::<2>()
            .0
            .iter()
            .any(|pair| field_refused(pair[0]));
    let at = options.expiry.instant(engine, call)?;
    if is_refused {
        call.reply_int(0);
        return DONE;
    }
    if at.is_some_and(|at| has_passed(call, at)) {
        delete_in_place(engine, call, pairs, there)?;
        call.reply_int(1);
        return DONE;
    }
    let limits = engine.limits();
    let hash = engine.write_or_create(call, key, HashValue::new)?;
    let ttl = match (at, options.expiry) {
        (Some(at), _) => FieldTtl::At(at),
        (None, Expiry::Keep) => FieldTtl::Keep,
        (None, _) => FieldTtl::Clear,
    };
    let mut expired: Vec<&[u8]> = Vec::new();
    for pair in pairs.as_chunks::<2>().0 {
        if hash.put(pair[0], pair[1], ttl, now, &limits) == FieldSet::ReplacedExpired {
            expired.push(pair[0]);
        }
    }
    let noted = hash.needs_expiry_index_update();
    update_expiry_index_if(engine, call, key, noted);
    report_overwritten(engine, call, key, &expired);
    propagate_set(call, list, at, options, &expired);
    call.modified(key, pairs.len() as u64 / 2);
    call.notify_fields("hset", key, pairs.iter().step_by(2));
    if at.is_some() {
        call.notify_fields("hexpire", key, pairs.iter().step_by(2));
    }
    call.reply_int(1);
    DONE
}

/// Replicates `HSETEX` without its conditions and with an absolute expiry time.
fn propagate_set(
    call: &mut Call<'_>,
    list: Range<usize>,
    at: Option<u64>,
    options: Options,
    expired: &[&[u8]],
) {
    if !call.fx.enabled() {
        return;
    }
    if options.expiry == Expiry::Keep && !expired.is_empty() {
        // A replica does not treat these fields as expired, so `KEEPTTL` would keep their old
        // expiry. Clear it by overwriting them. Redis ignores `HPERSIST` for an expired field, and
        // `HDEL` could delete the key and lose the key's own expiry.
        let mut clear: Vec<&[u8]> = vec![b"HSET", call.arg(1)];
        clear.extend(expired.iter().flat_map(|field| [*field, &[]]));
        call.rewrite(&clear);
    }
    let text = at.map(|at| format_i64(at as i64));
    let mut argv: Vec<&[u8]> = vec![b"HSETEX", call.arg(1)];
    if let Some(text) = &text {
        argv.extend([b"PXAT", text.as_bytes()]);
    } else if options.expiry == Expiry::Keep {
        argv.push(b"KEEPTTL");
    }
    argv.extend(&call.argv[list]);
    call.rewrite(&argv);
}

/// Handles `HSETEX` with an expiry in the past by deleting the fields.
fn delete_in_place(
    engine: &mut Engine,
    call: &mut Call<'_>,
    pairs: &[&[u8]],
    there: bool,
) -> Result<(), CmdError> {
    let key = call.arg(1);
    let names = pairs.iter().copied().step_by(2);
    engine.stats.expired_fields += pairs.len() as u64 / 2;
    let mut removed: Vec<&[u8]> = Vec::new();
    let mut is_empty = !there;
    if let Some(hash) = engine.write::<HashValue>(call, key)? {
        removed.extend(names.filter(|field| hash.remove(field, ALL_FIELDS)));
        is_empty = hash.is_empty();
        let noted = hash.needs_expiry_index_update();
        update_expiry_index_if(engine, call, key, noted);
    } else {
        // Notify as if the key had been created and then deleted.
        call.notify(EventClass::NEW, "new", key);
    }
    if !removed.is_empty() {
        let mut argv: Vec<&[u8]> = vec![b"HDEL", key];
        argv.extend(&removed);
        call.rewrite(&argv);
        call.modified(key, removed.len() as u64);
    }
    let events: &[_] = match engine.config().names_redis {
        true => &["hset", "hdel"],
        false => &["hset", "hexpire", "hexpired"],
    };
    for event in events {
        call.notify_fields(event, key, pairs.iter().step_by(2));
    }
    if is_empty {
        engine.delete(call, key);
        call.notify_del(key);
    }
    Ok(())
}
