//! `XCFGSET`, `XIDMPRECORD`, the `IDMP` options of `XADD`, and their effects.
//!
//! The log, the append-only file and all replicas receive the same effects. Valkey discards a whole
//! transaction that contains an unknown command, so a change to the records travels as a *note*:
//! an `XACK` for a group that does not exist, whose further arguments other servers never parse.
//!
//! ```text
//! XACK key "\0idmp" RETAIN seconds records
//! XACK key "\0idmp" RECORD producer token id
//! XACK key "\0idmp" EXPIRE horizon-ms limit
//! XACK key "\0idmp" DUPLICATE
//! ```
//!
//! A note cannot be mistaken for a client's `XACK`, which is propagated only if all its IDs are
//! valid. `RETAIN` precedes a stream's first record, so the directives of the node that applies the
//! effects do not matter. With `stream-redis-replication`, `XCFGSET` and `XIDMPRECORD` replace the
//! first two notes.

use super::stream_id::{StreamId, parse_strict};
use super::stream_idempotency::{Idempotency, Retention, Token};
use super::{StreamValue, TypeLimits};
use crate::value::DataType;
use crate::{Call, CmdError, CmdResult, DONE, Engine, Mode};
use holdfast_resp::format_i64;

const NOTE: &[u8] = b"\0idmp";

/// Expired records are kept this long, so that one effect removes many.
const EXPIRY_DELAY_MS: u64 = 1000;
/// Maximum number of records that one command removes.
const EXPIRED_MAX: usize = 256;

/// The `IDMP` or `IDMPAUTO` option of `XADD`.
#[derive(Clone, Copy)]
pub(super) struct Idmp<'a> {
    pub producer: &'a [u8],
    /// `None` derives the token from the entry.
    pub token: Option<&'a [u8]>,
}

impl<'a> Idmp<'a> {
    /// Parses the option at argument `at`, if there is one.
    pub fn parse(call: &Call<'a>, at: usize) -> Result<Option<Self>, CmdError> {
        let more = call.argv.len() - 1 - at;
        let token = match () {
            () if more >= 2 && call.arg_is(at, "IDMP") => Some(call.arg(at + 2)),
            () if more >= 1 && call.arg_is(at, "IDMPAUTO") => None,
            () => return Ok(None),
        };
        Err(CmdError::Static(match (call.arg(at + 1), token) {
            ([], None) => "ERR syntax error, IDMPAUTO requires a non-empty producer ID",
            ([], _) => "ERR syntax error, IDMP requires a non-empty producer ID",
            (_, Some([])) => "ERR syntax error, IDMP requires a non-empty idempotent ID",
            (producer, token) => return Ok(Some(Idmp { producer, token })),
        }))
    }

    pub fn token(self, pairs: &[&[u8]]) -> Token {
        self.token
            .map_or_else(|| Token::of_content(pairs), Token::new)
    }
}

/// Returns whether the arguments of an `XACK` are a note.
pub(super) fn is_note(argv: &[&[u8]]) -> bool {
    matches!(argv, [_, _, NOTE, [b'A'..=b'Z', ..], ..])
}

/// Applies a note.
pub(super) fn apply_note(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let limits = engine.limits();
    let number = |text: &[u8]| {
        let number = holdfast_resp::parse_i64(text).and_then(|n| u64::try_from(n).ok());
        number.ok_or(CmdError::NOT_INTEGER)
    };
    let stream = existing(engine, call)?;
    match call.argv[3..] {
        [b"RETAIN", seconds, records] => {
            let retention = Retention::new(number(seconds)?, number(records)?);
            let old = retain(call, stream, retention.ok_or(CmdError::SYNTAX)?, &limits);
            free(engine, old);
        }
        [b"RECORD", producer, token, id] => {
            let id = parse_strict(id)?;
            record(call, stream, (producer, Token::new(token)), id, &limits);
        }
        [b"EXPIRE", horizon_ms, limit] => {
            if let Some(state) = &mut stream.idempotency {
                state.expire(number(horizon_ms)?, number(limit)? as usize);
                call.modified_within(call.arg(1), 1);
            }
        }
        [b"DUPLICATE"] => count_duplicate(call, stream),
        _ => return Err(CmdError::SYNTAX),
    }
    call.reply_int(0);
    DONE
}

fn existing<'e>(
    engine: &'e mut Engine,
    call: &mut Call<'_>,
) -> Result<&'e mut StreamValue, CmdError> {
    let key = call.arg(1);
    engine
        .write::<StreamValue>(call, key)?
        .ok_or(CmdError::NO_SUCH_KEY)
}

/// Sets the retention. A change forgets all records, and returns the state that holds them.
fn retain(
    call: &mut Call<'_>,
    stream: &mut StreamValue,
    retention: Retention,
    limits: &TypeLimits,
) -> Option<Box<Idempotency>> {
    let mut state = Idempotency::new(retention);
    if let Some(old) = &stream.idempotency {
        if old.retention() == retention {
            return None;
        }
        (state.added, state.duplicates) = (old.added, old.duplicates);
    }
    let key = call.arg(1);
    let numbers = [retention.seconds, retention.records].map(|n| format_i64(n.into()));
    let [seconds, records] = numbers.each_ref().map(|n| n.as_bytes());
    call.rewrite(&match limits.stream_redis_effects {
        true => [
            b"XCFGSET",
            key,
            b"IDMP-DURATION",
            seconds,
            b"IDMP-MAXSIZE",
            records,
        ],
        false => [b"XACK", key, NOTE, b"RETAIN", seconds, records],
    });
    call.modified_within(key, 1);
    stream.idempotency.replace(Box::new(state))
}

/// Frees a replaced state incrementally.
fn free(engine: &mut Engine, idempotency: Option<Box<Idempotency>>) {
    if idempotency.is_some() {
        let stream = StreamValue {
            idempotency,
            ..StreamValue::new()
        };
        engine.set_aside(stream.into_value());
    }
}

/// Records that entry `id` was added for a producer's token.
pub(super) fn record(
    call: &mut Call<'_>,
    stream: &mut StreamValue,
    (producer, token): (&[u8], Token),
    id: StreamId,
    limits: &TypeLimits,
) {
    if stream.idempotency.is_none() {
        retain(call, stream, Retention::configured(limits), limits);
    }
    let key = call.arg(1);
    if call.fx.enabled() {
        let (token, id) = (token.bytes(), id.text());
        match limits.stream_redis_effects {
            true => call.rewrite(&[b"XIDMPRECORD", key, producer, token, id.as_ref()]),
            false => call.rewrite(&[b"XACK", key, NOTE, b"RECORD", producer, token, id.as_ref()]),
        }
    }
    if let Some(state) = &mut stream.idempotency {
        state.insert(producer, token, id);
        state.added = state.added.wrapping_add(1);
    }
    call.modified_within(key, 1);
}

/// Counts a repeated `XADD`. The effect also holds the reply until the first call has committed.
pub(super) fn count_duplicate(call: &mut Call<'_>, stream: &mut StreamValue) {
    if let Some(state) = &mut stream.idempotency {
        state.duplicates = state.duplicates.wrapping_add(1);
        call.rewrite(&[b"XACK", call.arg(1), NOTE, b"DUPLICATE"]);
        call.modified_within(call.arg(1), 1);
    }
}

/// Removes some expired records. This reads the clock, so applying a logged effect must not call
/// it.
pub(super) fn expire(call: &mut Call<'_>, state: &mut Idempotency) {
    let horizon_ms = state.horizon_ms(call.now_ms);
    if state.has_records_before(horizon_ms.saturating_sub(EXPIRY_DELAY_MS)) {
        state.expire(horizon_ms, EXPIRED_MAX);
        let [horizon, limit] = [horizon_ms as i64, EXPIRED_MAX as i64].map(format_i64);
        call.rewrite(&[
            b"XACK",
            call.arg(1),
            NOTE,
            b"EXPIRE",
            horizon.as_bytes(),
            limit.as_bytes(),
        ]);
    }
}

pub(super) fn xcfgset(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let limits = engine.limits();
    let stream = existing(engine, call)?;
    if call.argv.len() == 2 {
        return Err(CmdError::Static(
            "ERR At least one parameter must be specified",
        ));
    }
    let (mut seconds, mut records) = (None, None);
    for i in (2..call.argv.len()).step_by(2) {
        let options = [
            (
                "IDMP-DURATION",
                &mut seconds,
                Retention::MAX.seconds,
                "seconds",
            ),
            (
                "IDMP-MAXSIZE",
                &mut records,
                Retention::MAX.records,
                "entries",
            ),
        ];
        let found = options.into_iter().find(|(name, ..)| call.arg_is(i, name));
        let found = found.filter(|_| i + 1 < call.argv.len());
        let (name, value, max, unit) = found.ok_or(CmdError::SYNTAX)?;
        if value.is_some() {
            return Err(CmdError::text(format!(
                "ERR {name} specified multiple times"
            )));
        }
        let n = call.int_arg(i + 1)?;
        if !(1..=i64::from(max)).contains(&n) {
            return Err(CmdError::text(format!(
                "ERR {name} must be between 1 and {max} {unit}"
            )));
        }
        *value = Some(n as u32);
    }
    let current = stream.idempotency.as_ref().map(|state| state.retention());
    let current = current.unwrap_or(Retention::configured(&limits));
    let retention = Retention {
        seconds: seconds.unwrap_or(current.seconds),
        records: records.unwrap_or(current.records),
    };
    let old = retain(call, stream, retention, &limits);
    free(engine, old);
    call.reply_ok();
    DONE
}

pub(super) fn xidmprecord(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let limits = engine.limits();
    let (producer, token, id) = (call.arg(2), call.arg(3), parse_strict(call.arg(4))?);
    if producer.is_empty() {
        return Err(CmdError::Static("ERR producer ID must be non-empty"));
    }
    if token.is_empty() {
        return Err(CmdError::Static("ERR idempotent ID must be non-empty"));
    }
    let (stream, token) = (existing(engine, call)?, Token::new(token));
    let mut known = None;
    // A record outlives its entry, so a file may restore the record of a deleted entry.
    if call.mode != Mode::Apply {
        if stream.entries.get(id).is_none() {
            return Err(CmdError::Static("ERR No such message in stream"));
        }
        let state = stream.idempotency.as_ref();
        known = state.and_then(|state| state.find(producer, &token, call.now_ms));
    }
    match known {
        None => record(call, stream, (producer, token), id, &limits),
        Some(known) if known == id => {}
        Some(_) => {
            return Err(CmdError::Static(
                "ERR IID already exists for this producer with a different stream ID",
            ));
        }
    }
    call.reply_ok();
    DONE
}
