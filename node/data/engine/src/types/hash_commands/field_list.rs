//! Locates and validates the `FIELDS numfields …` list among a hash command's arguments.
//!
//! Valkey requires the list to come last, whereas Redis also allows options after it. Both orders
//! are accepted. `extended-redis-compatibility` selects whose errors a malformed command gets.

use crate::types::hash_expiry_commands::instant;
use crate::{Call, CmdError, Engine, Mode};
use std::ops::Range;

/// Valkey's error for a `numfields` that does not match the number of arguments.
pub const WRONG_NUMFIELDS: CmdError = CmdError::Static(
    "ERR numfields should be greater than 0 and match the provided number of fields",
);

/// The latest field expiry that Redis accepts, in Unix milliseconds.
const REDIS_EXPIRY_MAX: u64 = (1 << 46) - 1;

/// The commands that have both options and a field list.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Family {
    Expire,
    Get,
    Set,
}

impl Family {
    fn first_option(self) -> usize {
        if self == Family::Expire { 3 } else { 2 }
    }

    fn words_per_field(self) -> usize {
        if self == Family::Set { 2 } else { 1 }
    }
}

/// Whether Redis's validation applies. It is stricter in places, so effects are exempt.
pub fn checks_as_redis(engine: &Engine, call: &Call<'_>) -> bool {
    engine.config().names_redis && call.mode != Mode::Apply
}

fn fail<T>(text: &'static str) -> Result<T, CmdError> {
    Err(CmdError::Static(text))
}

/// Returns the indexes of the list, including its keyword and count. The other arguments are
/// options. Call [`items`] to validate the count.
pub fn locate(engine: &Engine, call: &Call<'_>, family: Family) -> Result<Range<usize>, CmdError> {
    if checks_as_redis(engine, call) {
        return locate_as_redis(call, family);
    }
    let len = call.argv.len();
    let keyword = (family.first_option()..len - 1).find(|i| call.arg_is(*i, "FIELDS"));
    let last = keyword.ok_or(WRONG_NUMFIELDS)?..len;
    Ok(match items(call, &last, family) {
        Ok(_) => last,
        Err(_) => locate_as_redis(call, family).unwrap_or(last),
    })
}

/// Returns the fields, or the alternating fields and values, of the list at `list`.
pub fn items<'a>(
    call: &Call<'a>,
    list: &Range<usize>,
    family: Family,
) -> Result<&'a [&'a [u8]], CmdError> {
    let items = call.argv.get(list.start + 2..list.end).unwrap_or_default();
    let count = call.int_arg(list.start + 1)?;
    let words = count.saturating_mul(family.words_per_field() as i64);
    (count > 0 && words == items.len() as i64)
        .then_some(items)
        .ok_or(WRONG_NUMFIELDS)
}

/// Returns the fields of a command that has only a key and a field list.
pub fn only_fields<'a>(engine: &Engine, call: &Call<'a>) -> Result<&'a [&'a [u8]], CmdError> {
    let fields = match call.arg_is(2, "FIELDS") {
        true => items(call, &(2..call.argv.len()), Family::Get),
        false => Err(CmdError::SYNTAX),
    };
    match fields {
        _ if fields.is_ok() || !checks_as_redis(engine, call) => fields,
        Err(CmdError::SYNTAX) => {
            fail("ERR Mandatory argument FIELDS is missing or not at the right position")
        }
        _ if call.int_arg(3).is_ok_and(|count| count > 0) => {
            fail("ERR The `numfields` parameter must match the number of arguments")
        }
        _ => fail("ERR Number of fields must be a positive integer"),
    }
}

/// Checks a time argument against Redis's range. The arguments are those of [`instant`].
pub fn check_redis_time(
    call: &Call<'_>,
    index: usize,
    base_ms: u64,
    seconds: bool,
) -> Result<(), CmdError> {
    if call.int_arg(index)? < 0 {
        return fail("ERR invalid expire time, must be >= 0");
    }
    match instant(call, index, base_ms, seconds)? > REDIS_EXPIRY_MAX {
        true => Err(CmdError::invalid_expire(call.arg(0))),
        false => Ok(()),
    }
}

/// Returns the index after the list whose keyword is at `at`.
fn end_of_list(call: &Call<'_>, at: usize, family: Family) -> Result<usize, CmdError> {
    let left = call.argv.len() - at - 1;
    let count = call.int_arg(at + 1).ok();
    let words = count
        .filter(|n| (1..=i64::from(i32::MAX)).contains(n))
        .map(|n| n as usize * family.words_per_field());
    match (family, words) {
        (_, Some(words)) if words < left => Ok(at + 2 + words),
        (Family::Expire, _) if left < 2 => {
            fail("ERR FIELDS requires at least numfields and one field argument")
        }
        (_, Some(_)) => fail("ERR wrong number of arguments"),
        (Family::Expire, None) => fail("ERR Parameter `numFields` should be greater than 0"),
        (Family::Get, None) if left == 0 => Err(CmdError::wrong_arity("hgetex")),
        (Family::Set, None) if left == 0 => Err(CmdError::wrong_arity("hsetex")),
        (_, None) => fail("ERR invalid number of fields"),
    }
}

/// Validates options in any order, and reports the first problem in Redis's words.
fn locate_as_redis(call: &Call<'_>, family: Family) -> Result<Range<usize>, CmdError> {
    let (mut list, mut condition, mut has_expiry) = (None, None, false);
    let untimed = if family == Family::Set {
        "KEEPTTL"
    } else {
        "PERSIST"
    };
    let mut next = family.first_option();
    while let Some(word) = call.argv.get(next) {
        let is = |names: &[&str]| {
            names
                .iter()
                .any(|it| word.eq_ignore_ascii_case(it.as_bytes()))
        };
        let at = next;
        next += 1;
        match family {
            _ if is(&["FIELDS"]) => {
                if list.is_some() {
                    return fail("ERR FIELDS keyword specified multiple times");
                }
                next = end_of_list(call, at, family)?;
                list = Some(at..next);
            }
            Family::Expire if is(&["NX", "XX", "GT", "LT"]) => {
                if !condition.get_or_insert(word).eq_ignore_ascii_case(word) {
                    return fail("ERR Multiple condition flags specified");
                }
            }
            Family::Set if is(&["FNX", "FXX"]) => {
                if condition.replace(word).is_some() {
                    return fail("ERR Only one of FXX or FNX arguments can be specified");
                }
            }
            // Valkey's conditions on the key.
            Family::Set if is(&["NX", "XX"]) => {}
            Family::Get | Family::Set if is(&["EX", "PX", "EXAT", "PXAT", untimed]) => {
                if std::mem::replace(&mut has_expiry, true) {
                    let names = format!("EX, PX, EXAT, PXAT or {untimed}");
                    return Err(CmdError::text(format!(
                        "ERR Only one of {names} arguments can be specified"
                    )));
                }
                if is(&[untimed]) {
                    continue;
                }
                if next == call.argv.len() {
                    return fail("ERR missing expire time");
                }
                let base_ms = if is(&["EX", "PX"]) { call.now_ms } else { 0 };
                if call.mode != Mode::Apply {
                    check_redis_time(call, next, base_ms, is(&["EX", "EXAT"]))?;
                }
                next += 1;
            }
            _ => return Err(CmdError::text([b"ERR unknown argument: ", *word].concat())),
        }
    }
    list.ok_or(CmdError::Static("ERR missing FIELDS argument"))
}
