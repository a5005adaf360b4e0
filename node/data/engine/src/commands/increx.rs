//! `INCREX`: an increment with bounds, an expiry and a condition. It accepts the options of both
//! Redis and Valkey, and is propagated as `SET`.

use super::expire::{delete_as_expired, has_passed};
use super::strings::expire_time;
use crate::call::{Call, CmdError, CmdResult, DONE};
use crate::decimal::Extended;
use crate::engine::{Engine, Ttl};
use crate::events::EventClass;
use crate::keyspace::Place;
use crate::rows::{Row, key_at};
use crate::spec::{Command, Group};
use crate::value::StrRef;
use holdfast_resp::{Proto, format_i64, parse_i64};

/// The arithmetic of `BYINT` or `BYFLOAT`.
trait Number: Copy + PartialOrd {
    const ZERO: Self;
    /// The lowest and highest finite values.
    const LIMITS: (Self, Self);
    const EVENT: &str;
    /// The end of the error message for text that is not such a number.
    const INVALID: &str;
    /// The error if the difference between the old and new values is out of range.
    const STEP_OVERFLOW: &str;

    fn parse(text: &[u8]) -> Option<Self>;
    fn checked_add(self, other: Self) -> Option<Self>;
    fn checked_sub(self, other: Self) -> Option<Self>;
    fn with_text(self, f: impl FnOnce(&[u8]));
    fn reply(self, call: &mut Call<'_>);

    /// Parses the argument or value that errors call `name`.
    fn named(name: &str, text: &[u8]) -> Result<Self, CmdError> {
        Self::parse(text).ok_or_else(|| CmdError::text(format!("ERR {name} {}", Self::INVALID)))
    }

    fn finite_or(self, error: &'static str) -> Result<Self, CmdError> {
        let is_finite = Self::LIMITS.0 <= self && self <= Self::LIMITS.1;
        is_finite.then_some(self).ok_or(CmdError::Static(error))
    }
}

impl Number for i64 {
    const ZERO: i64 = 0;
    const LIMITS: (i64, i64) = (i64::MIN, i64::MAX);
    const EVENT: &str = "incrby";
    const INVALID: &str = "is not an integer or out of range";
    const STEP_OVERFLOW: &str = "ERR applied increment would overflow";

    fn parse(text: &[u8]) -> Option<i64> {
        parse_i64(text)
    }

    fn checked_add(self, other: i64) -> Option<i64> {
        i64::checked_add(self, other)
    }

    fn checked_sub(self, other: i64) -> Option<i64> {
        i64::checked_sub(self, other)
    }

    fn with_text(self, f: impl FnOnce(&[u8])) {
        f(format_i64(self).as_bytes());
    }

    fn reply(self, call: &mut Call<'_>) {
        call.reply_int(self);
    }
}

impl Number for Extended {
    const ZERO: Extended = Extended::ZERO;
    const LIMITS: (Extended, Extended) = (Extended::MAX.negated(), Extended::MAX);
    const EVENT: &str = "incrbyfloat";
    const INVALID: &str = "is not a valid float";
    const STEP_OVERFLOW: &str = "ERR applied increment would be Infinity";

    fn parse(text: &[u8]) -> Option<Extended> {
        Extended::parse(text)
    }

    fn checked_add(self, other: Extended) -> Option<Extended> {
        self.plus(other)
    }

    fn checked_sub(self, other: Extended) -> Option<Extended> {
        self.plus(other.negated())
    }

    fn with_text(self, f: impl FnOnce(&[u8])) {
        f(self.print().as_bytes());
    }

    fn reply(self, call: &mut Call<'_>) {
        let text = self.print();
        match call.proto {
            Proto::Resp2 => call.reply_bulk(text.as_bytes()),
            // A RESP3 double, with more digits than an `f64` holds.
            Proto::Resp3 => {
                for part in [",", &text, "\r\n"] {
                    call.reply.raw(part.as_bytes());
                }
            }
        }
    }
}

/// The options. Numbers stay text until `BYINT` or `BYFLOAT`, which may come last, is known.
#[derive(Default)]
struct Options<'a> {
    increment: Option<&'a [u8]>,
    is_float: bool,
    lower: Option<&'a [u8]>,
    upper: Option<&'a [u8]>,
    saturates: bool,
    /// The expiry time, whether it is in seconds, and whether it is absolute.
    time: Option<(&'a [u8], bool, bool)>,
    persists: bool,
    /// `ENX`: an existing expiry is kept.
    keeps_expiry: bool,
    /// Whether the key must exist (`XX`) or must not (`NX`).
    must_exist: Option<bool>,
}

impl<'a> Options<'a> {
    fn parse(call: &Call<'a>) -> Result<Self, CmdError> {
        let mut o = Options::default();
        let mut words = call.argv[2..].iter().copied();
        while let Some(word) = words.next() {
            let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
            let mut operand = || words.next().ok_or(CmdError::SYNTAX);
            let is_repeated = match () {
                () if is("BYINT") || is("BYFLOAT") => {
                    o.is_float = is("BYFLOAT");
                    o.increment.replace(operand()?).is_some()
                }
                () if is("LBOUND") => o.lower.replace(operand()?).is_some(),
                () if is("UBOUND") => o.upper.replace(operand()?).is_some(),
                () if is("EX") => o.time.replace((operand()?, true, false)).is_some(),
                () if is("PX") => o.time.replace((operand()?, false, false)).is_some(),
                () if is("EXAT") => o.time.replace((operand()?, true, true)).is_some(),
                () if is("PXAT") => o.time.replace((operand()?, false, true)).is_some(),
                () if is("SATURATE") => std::mem::replace(&mut o.saturates, true),
                () if is("PERSIST") => std::mem::replace(&mut o.persists, true),
                () if is("ENX") => std::mem::replace(&mut o.keeps_expiry, true),
                () if is("NX") || is("XX") => o.must_exist.replace(is("XX")).is_some(),
                () => return Err(CmdError::SYNTAX),
            };
            if is_repeated || o.persists && (o.keeps_expiry || o.time.is_some()) {
                return Err(CmdError::SYNTAX);
            }
        }
        Ok(o)
    }

    fn bounds<N: Number>(&self) -> Result<(N, N), CmdError> {
        let (min, max) = N::LIMITS;
        let lower = self.lower.map_or(Ok(min), |it| N::named("LBOUND", it))?;
        let upper = self.upper.map_or(Ok(max), |it| N::named("UBOUND", it))?;
        if lower > upper {
            return Err(CmdError::Static("ERR LBOUND can't be greater than UBOUND"));
        }
        Ok((lower, upper))
    }

    fn ttl(&self, engine: &Engine, call: &Call<'_>) -> Result<Ttl, CmdError> {
        match self.time {
            Some((text, seconds, absolute)) => {
                expire_time(engine, call, text, seconds, absolute).map(Ttl::At)
            }
            None if self.keeps_expiry => {
                Err(CmdError::Static("ERR ENX flag requires an expiration"))
            }
            None if self.persists => Ok(Ttl::Clear),
            None => Ok(Ttl::Keep),
        }
    }
}

fn increx(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let options = Options::parse(call)?;
    match options.is_float {
        true => increment::<Extended>(engine, call, &options),
        false => increment::<i64>(engine, call, &options),
    }
}

fn increment<N: Number>(
    engine: &mut Engine,
    call: &mut Call<'_>,
    options: &Options<'_>,
) -> CmdResult {
    let by = N::named("Increment", options.increment.unwrap_or(b"1"))?
        .finite_or("ERR BYFLOAT increment cannot be Infinity")?;
    let (lower, upper) = options.bounds::<N>()?;
    let ttl = options.ttl(engine, call)?;
    let key = call.arg(1);
    let place = engine.place(call, key);
    let (stored, expires) = match engine.live(call, place, key) {
        None => (None, false),
        Some(entry) => {
            let text = entry.as_str()?.map(StrRef::text);
            let value = N::named("value", &text.ok_or(CmdError::WRONG_TYPE)?)?
                .finite_or("ERR value cannot be Infinity")?;
            (Some(value), entry.expiry().is_some())
        }
    };
    if options.must_exist == Some(stored.is_none()) {
        engine.look_entry(call, key);
        return reply(call, stored, N::ZERO);
    }
    let old = stored.unwrap_or(N::ZERO);
    let new = match old.checked_add(by) {
        Some(sum) if lower <= sum && sum <= upper => sum,
        _ if !options.saturates => {
            // Count the access, so that an exhausted rate limit is not evicted as idle.
            engine.look_entry(call, key);
            return reply(call, Some(old), N::ZERO);
        }
        Some(sum) if sum < lower => lower,
        None if by < N::ZERO => lower,
        _ => upper,
    };
    let step = new
        .checked_sub(old)
        .ok_or(CmdError::Static(N::STEP_OVERFLOW))?;
    match ttl {
        _ if options.keeps_expiry && expires || options.persists && !expires => {
            store(engine, call, place, new, Ttl::Keep);
        }
        Ttl::At(ms) if has_passed(call, ms) => {
            if stored.is_some() {
                delete_as_expired(engine, call, place, key);
            }
        }
        _ => store(engine, call, place, new, ttl),
    }
    reply(call, Some(new), step)
}

fn store<N: Number>(engine: &mut Engine, call: &mut Call<'_>, place: Place, value: N, ttl: Ttl) {
    let key = call.arg(1);
    value.with_text(|text| {
        engine.set_string(call, place, key, text, ttl);
        call.modified(key, 1);
        call.notify(EventClass::STRING, N::EVENT, key);
        match ttl {
            Ttl::Keep => call.rewrite(&[b"SET", key, text, b"KEEPTTL"]),
            Ttl::Clear => {
                call.notify(EventClass::GENERIC, "persist", key);
                call.rewrite(&[b"SET", key, text]);
            }
            Ttl::At(ms) => {
                call.notify(EventClass::GENERIC, "expire", key);
                call.rewrite(&[b"SET", key, text, b"PXAT", format_i64(ms as i64).as_bytes()]);
            }
        }
    });
}

fn reply<N: Number>(call: &mut Call<'_>, value: Option<N>, step: N) -> CmdResult {
    call.reply_array(2);
    match value {
        Some(value) => value.reply(call),
        None => call.reply_null(),
    }
    step.reply(call);
    DONE
}

pub const COMMANDS: &[Command] = &Group::String.commands([Row::write("increx", -2, increx)
    .flags("denyoom fast")
    .keys(&[key_at(1, "RW access update")])
    .args(
        "key:key [(NX | XX)<condition>] [(BYFLOAT=float:double | \
             BYINT=integer:int)<increment>] [SATURATE] [LBOUND=lowerbound] [UBOUND=upperbound] \
             [(EX=seconds:int | PX=milliseconds:int | EXAT=unix-time-seconds:time | \
             PXAT=unix-time-milliseconds:time | PERSIST)<expiration>] [ENX]",
    )
    .docs("8.8.0", "O(1)")
    .summary("Increments a number within bounds and updates its expiration.")]);
