//! Commands that set and query key expiry.

use crate::call::{Call, CmdError, CmdResult, DONE};
use crate::engine::{Engine, Ttl};
use crate::events::EventClass;
use crate::keyspace::Place;
use crate::rows::{Row, key_at};
use crate::spec::{Command, Group};
use holdfast_resp::format_i64;

/// Returns whether a client-supplied expiry time has passed. Always false when expiry is ignored: a
/// replica that applies effects waits for the primary's deletion.
pub(crate) fn has_passed(call: &Call<'_>, ms: u64) -> bool {
    ms <= call.now_ms && call.mode.honors_expiry()
}

/// Deletes a key whose expiry was just set to a time in the past, and propagates the deletion
/// instead of the command.
pub(super) fn delete_as_expired(
    engine: &mut Engine,
    call: &mut Call<'_>,
    place: Place,
    key: &[u8],
) {
    engine.remove(call.db, place, key);
    engine.stats.expired_keys += 1;
    let verb = engine.expiry_delete_command();
    call.rewrite(&[verb, key]);
    call.modified(key, 1);
    match engine.config().names_redis {
        true => call.notify_del(key),
        false => call.notify(EventClass::EXPIRED, "expired", key),
    }
}

/// The conditions (`NX`, `XX`, `GT`, `LT`) for setting a new expiry.
#[derive(Clone, Copy, Default)]
pub(crate) struct ExpireIf {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
}

impl ExpireIf {
    /// Returns whether the conditions forbid replacing the expiry `current` with `at`.
    pub fn refuses(self, current: Option<u64>, at: u64) -> bool {
        self.nx && current.is_some()
            || self.xx && current.is_none()
            || self.gt && current.is_none_or(|now| at <= now)
            || self.lt && current.is_some_and(|now| at >= now)
    }
}

/// Parses the conditions in the arguments at `indexes`.
pub(crate) fn expire_options(
    call: &Call<'_>,
    indexes: impl Iterator<Item = usize>,
) -> Result<ExpireIf, CmdError> {
    let mut found = ExpireIf::default();
    for i in indexes {
        let option = match () {
            () if call.arg_is(i, "NX") => &mut found.nx,
            () if call.arg_is(i, "XX") => &mut found.xx,
            () if call.arg_is(i, "GT") => &mut found.gt,
            () if call.arg_is(i, "LT") => &mut found.lt,
            () => {
                let mut text = b"ERR Unsupported option ".to_vec();
                text.extend_from_slice(call.arg(i));
                return Err(CmdError::text(text));
            }
        };
        *option = true;
    }
    if found.nx && (found.xx || found.gt || found.lt) {
        return Err(CmdError::Static(
            "ERR NX and XX, GT or LT options at the same time are not compatible",
        ));
    }
    if found.gt && found.lt {
        return Err(CmdError::Static(
            "ERR GT and LT options at the same time are not compatible",
        ));
    }
    Ok(found)
}

/// Implements the `EXPIRE` family. `base_ms` is added to the time argument.
fn expire_at(engine: &mut Engine, call: &mut Call<'_>, base_ms: u64, seconds: bool) -> CmdResult {
    let key = call.arg(1);
    let wanted = expire_options(call, 3..call.argv.len())?;
    let value = call.int_arg(2)?;
    let at = if seconds {
        value.checked_mul(1000)
    } else {
        Some(value)
    };
    let at = at
        .and_then(|ms| ms.checked_add(base_ms as i64))
        .ok_or_else(|| CmdError::invalid_expire(call.arg(0)))?;
    let at = engine.with_ttl_margin(at.max(0) as u64, base_ms);
    let place = engine.place(call, key);
    let Some(current) = engine.live(call, place, key).map(|e| e.expiry()) else {
        call.reply_int(0);
        return DONE;
    };
    let refused = wanted.refuses(current, at);
    if refused {
        engine.look_entry(call, key);
        call.reply_int(0);
        return DONE;
    }
    if has_passed(call, at) {
        delete_as_expired(engine, call, place, key);
    } else {
        // The expiry is part of the entry, so preserve the old entry for running snapshots first.
        if engine.live_for_expiry(call, place, key).is_some() {
            engine.set_ttl(call, place, key, Ttl::At(at));
        }
        call.modified(key, 1);
        call.notify(EventClass::GENERIC, "expire", key);
        // The conditions were met, so the effect omits them.
        call.rewrite(&[b"PEXPIREAT", key, format_i64(at as i64).as_bytes()]);
    }
    call.reply_int(1);
    DONE
}

fn expire(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    expire_at(engine, call, call.now_ms, true)
}

fn pexpire(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    expire_at(engine, call, call.now_ms, false)
}

fn expireat(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    expire_at(engine, call, 0, true)
}

fn pexpireat(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    expire_at(engine, call, 0, false)
}

/// Returns the reply value of the `TTL` family for the expiry time `at_ms`.
pub(crate) fn time_left(call: &Call<'_>, at_ms: u64, seconds: bool, absolute: bool) -> i64 {
    let ms = if absolute {
        at_ms
    } else {
        at_ms.saturating_sub(call.now_ms)
    };
    (if seconds {
        ms.saturating_add(500) / 1000
    } else {
        ms
    }) as i64
}

/// Implements the `TTL` family.
fn reply_ttl(engine: &mut Engine, call: &mut Call<'_>, seconds: bool, absolute: bool) -> CmdResult {
    let answer = match engine.asked(call, call.arg(1)).map(|e| e.expiry()) {
        None => -2,
        Some(None) => -1,
        Some(Some(at)) => time_left(call, at, seconds, absolute),
    };
    call.reply_int(answer);
    DONE
}

fn ttl(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    reply_ttl(engine, call, true, false)
}

fn pttl(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    reply_ttl(engine, call, false, false)
}

fn expiretime(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    reply_ttl(engine, call, true, true)
}

fn pexpiretime(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    reply_ttl(engine, call, false, true)
}

fn persist(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let place = engine.place(call, key);
    let expires = engine
        .live_for_expiry(call, place, key)
        .is_some_and(|e| e.expiry().is_some());
    if expires {
        engine.set_ttl(call, place, key, Ttl::Clear);
        call.modified(key, 1);
        call.notify(EventClass::GENERIC, "persist", key);
    }
    call.reply_int(i64::from(expires));
    DONE
}

pub const COMMANDS: &[Command] = &Group::Generic.commands([
    Row::write("expire", -3, expire)
        .flags("fast no_value")
        .keys(&[key_at(1, "RW update")])
        .args("key:key seconds:int [(NX | XX | GT | LT)<condition>@7.0.0]")
        .docs("1.0.0", "O(1)")
        .summary("Sets a key's time to live in seconds."),
    Row::write("pexpire", -3, pexpire)
        .flags("fast no_value")
        .keys(&[key_at(1, "RW update")])
        .args("key:key milliseconds:int [(NX | XX | GT | LT)<condition>@7.0.0]")
        .docs("2.6.0", "O(1)")
        .summary("Sets a key's time to live in milliseconds."),
    Row::write("expireat", -3, expireat)
        .flags("fast no_value")
        .keys(&[key_at(1, "RW update")])
        .args("key:key unix-time-seconds:time [(NX | XX | GT | LT)<condition>@7.0.0]")
        .docs("1.2.0", "O(1)")
        .summary("Sets a key to expire at a Unix time in seconds."),
    Row::write("pexpireat", -3, pexpireat)
        .flags("fast no_value")
        .keys(&[key_at(1, "RW update")])
        .args("key:key unix-time-milliseconds:time [(NX | XX | GT | LT)<condition>@7.0.0]")
        .docs("2.6.0", "O(1)")
        .summary("Sets a key to expire at a Unix time in milliseconds."),
    Row::read("ttl", 2, ttl)
        .flags("fast no_value")
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .tips("nondeterministic_output")
        .docs("1.0.0", "O(1)")
        .summary("Returns a key's remaining time to live in seconds."),
    Row::read("pttl", 2, pttl)
        .flags("fast no_value")
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .tips("nondeterministic_output")
        .docs("2.6.0", "O(1)")
        .summary("Returns a key's remaining time to live in milliseconds."),
    Row::read("expiretime", 2, expiretime)
        .flags("fast no_value")
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .docs("7.0.0", "O(1)")
        .summary("Returns a key's expiration as a Unix time in seconds."),
    Row::read("pexpiretime", 2, pexpiretime)
        .flags("fast no_value")
        .keys(&[key_at(1, "RO access")])
        .args("key:key")
        .docs("7.0.0", "O(1)")
        .summary("Returns a key's expiration as a Unix time in milliseconds."),
    Row::write("persist", 2, persist)
        .flags("fast no_value")
        .keys(&[key_at(1, "RW update")])
        .args("key:key")
        .docs("2.2.0", "O(1)")
        .summary("Removes a key's expiration."),
]);
