//! The `INCR` family of commands, which treat strings as numbers.

use crate::call::{Call, CmdError, CmdResult, DONE};
use crate::decimal::{self, DecimalError};
use crate::engine::{Engine, Ttl};
use crate::events::EventClass;
use crate::rows::{Row, key_at};
use crate::spec::{Command, Group};
use crate::value::{StrRef, ValueRef};
use holdfast_resp::{format_i64, parse_i64};

fn add_int(engine: &mut Engine, call: &mut Call<'_>, increment: i64) -> CmdResult {
    let key = call.arg(1);
    let place = engine.place(call, key);
    let overflow = CmdError::Static("ERR increment or decrement would overflow");
    let sum = match engine.live_for_change(call, place, key) {
        Some(mut entry) => {
            let old = match entry.value()? {
                ValueRef::Str(StrRef::Int(value)) => value,
                ValueRef::Str(StrRef::Bytes(bytes)) => {
                    parse_i64(bytes).ok_or(CmdError::NOT_INTEGER)?
                }
                _ => return Err(CmdError::WRONG_TYPE),
            };
            let sum = old.checked_add(increment).ok_or(overflow)?;
            entry.set_int(sum);
            sum
        }
        None => {
            let text = format_i64(increment);
            engine.set_string(call, place, key, text.as_bytes(), Ttl::Clear);
            increment
        }
    };
    call.modified(key, 1);
    call.notify(EventClass::STRING, "incrby", key);
    call.reply_int(sum);
    DONE
}

fn incr(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    add_int(engine, call, 1)
}

fn decr(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    add_int(engine, call, -1)
}

fn incrby(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let by = call.int_arg(2)?;
    add_int(engine, call, by)
}

fn decrby(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let by = call
        .int_arg(2)?
        .checked_neg()
        .ok_or(CmdError::Static("ERR decrement would overflow"))?;
    add_int(engine, call, by)
}

fn incrbyfloat(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let key = call.arg(1);
    let place = engine.place(call, key);
    let old = match engine.live(call, place, key) {
        None => None,
        Some(entry) => Some(entry.as_str()?.ok_or(CmdError::WRONG_TYPE)?.text()),
    };
    let sum =
        decimal::add(old.as_deref().unwrap_or(b"0"), call.arg(2)).map_err(|error| match error {
            DecimalError::BadValue | DecimalError::BadIncrement => CmdError::NOT_FLOAT,
            DecimalError::InfiniteIncrement | DecimalError::InfiniteSum => {
                CmdError::Static("ERR increment would produce NaN or Infinity")
            }
        })?;
    engine.set_string(call, place, key, sum.as_bytes(), Ttl::Keep);
    call.modified(key, 1);
    call.notify(EventClass::STRING, "incrbyfloat", key);
    call.rewrite(&[b"SET", key, sum.as_bytes(), b"KEEPTTL"]);
    call.reply_bulk(sum.as_bytes());
    DONE
}

pub const COMMANDS: &[Command] = &Group::String.commands([
    Row::write("decr", 2, decr)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW access update")])
        .args("key:key")
        .docs("1.0.0", "O(1)")
        .summary("Decrements the integer value of a key by one."),
    Row::write("decrby", 3, decrby)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW access update")])
        .args("key:key decrement:int")
        .docs("1.0.0", "O(1)")
        .summary("Decrements the integer value of a key by a number."),
    Row::write("incr", 2, incr)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW access update")])
        .args("key:key")
        .docs("1.0.0", "O(1)")
        .summary("Increments the integer value of a key by one."),
    Row::write("incrby", 3, incrby)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW access update")])
        .args("key:key increment:int")
        .docs("1.0.0", "O(1)")
        .summary("Increments the integer value of a key by a number."),
    Row::write("incrbyfloat", 3, incrbyfloat)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW access update")])
        .args("key:key increment:double")
        .docs("2.6.0", "O(1)")
        .summary("Increments the value of a key by a floating-point number."),
]);
