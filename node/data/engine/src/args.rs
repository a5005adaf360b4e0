//! Argument parsing shared by several commands: integer ranges, timeouts, and the options of the
//! `HSCAN` family.

use std::time::Duration;

use crate::call::{Block, Call, CmdError, CmdResult, DONE, Outcome, Wakes};
use crate::glob;
use crate::number::parse_f64;
pub use crate::rng::distinct_below;
use crate::scan_cursor::ScanCursor;
use crate::value::DataType;

/// Parses an argument as an integer within `range`. Returns `error` if it is not an integer or is
/// out of range.
pub fn int_in(
    call: &Call<'_>,
    index: usize,
    range: std::ops::RangeInclusive<i64>,
    error: &'static str,
) -> Result<i64, CmdError> {
    match call.int_arg(index) {
        Ok(v) if range.contains(&v) => Ok(v),
        _ => Err(CmdError::Static(error)),
    }
}

/// Parses an argument as a non-negative integer.
pub fn count(call: &Call<'_>, index: usize) -> Result<usize, CmdError> {
    let v = int_in(
        call,
        index,
        0..=i64::MAX,
        "ERR value is out of range, must be positive",
    )?;
    Ok(usize::try_from(v).unwrap_or(usize::MAX))
}

/// Parses an argument as an integer that can be negated without overflow.
pub fn negatable_int(call: &Call<'_>, index: usize) -> Result<i64, CmdError> {
    match call.int_arg(index)? {
        i64::MIN => Err(CmdError::Static(
            "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
        )),
        v => Ok(v),
    }
}

/// Parses the timeout of a blocking command, given in seconds. `None` means no timeout.
pub fn timeout(call: &Call<'_>, index: usize) -> Result<Option<Duration>, CmdError> {
    let text = call.arg(index);
    // Valkey accepts hexadecimal integers here.
    let hex = || {
        let digits = std::str::from_utf8(text).ok()?.strip_prefix("0x")?;
        u64::from_str_radix(digits, 16).ok().map(|v| v as f64)
    };
    let seconds = parse_f64(text).or_else(hex).ok_or(CmdError::Static(
        "ERR timeout is not a float or out of range",
    ))?;
    let ms = (seconds * 1000.0).ceil();
    let latest = (i64::MAX as u64).saturating_sub(call.now_ms);
    if ms > i64::MAX as f64 || ms > latest as f64 {
        return Err(CmdError::Static("ERR timeout is out of range"));
    }
    if ms < 0.0 {
        return Err(CmdError::Static("ERR timeout is negative"));
    }
    Ok((ms > 0.0).then(|| Duration::from_millis(ms as u64)))
}

/// Blocks until one of `keys` holds a value of type `T`. If the call may not block, replies as if
/// the timeout had elapsed.
pub fn block<T: DataType>(
    call: &mut Call<'_>,
    keys: &[&[u8]],
    timeout: Option<Duration>,
) -> CmdResult {
    if call.may_block {
        return Ok(Outcome::Block(Box::new(Block {
            keys: keys.iter().map(|k| Box::from(*k)).collect(),
            timeout,
            replaced: Vec::new(),
            wanted: T::TYPE,
            wakes: Wakes::OnValue,
        })));
    }
    call.reply_null_array();
    DONE
}

/// Parses `numkeys key …` starting at `index`. Returns the keys and the index of the next argument.
///
/// # Errors
///
/// Returns `error` unless `numkeys` is a positive integer, and a syntax error if there are too few
/// arguments.
pub fn keys_of<'a>(
    call: &Call<'a>,
    index: usize,
    error: &'static str,
) -> Result<(&'a [&'a [u8]], usize), CmdError> {
    let n = int_in(call, index, 1..=i64::MAX, error)?;
    let end = usize::try_from(n)
        .ok()
        .and_then(|n| n.checked_add(index + 1))
        .ok_or(CmdError::SYNTAX)?;
    let keys = call.argv.get(index + 1..end).ok_or(CmdError::SYNTAX)?;
    Ok((keys, end))
}

/// The options of `HSCAN`, `SSCAN` and `ZSCAN`.
#[derive(Debug)]
pub struct ScanArgs<'a> {
    /// `COUNT`: the number of elements to examine per call.
    pub count: usize,
    /// `MATCH`: the glob pattern that returned elements must match.
    pub pattern: Option<&'a [u8]>,
    /// Whether to omit values or scores from the reply.
    pub keys_only: bool,
}

impl<'a> ScanArgs<'a> {
    /// Parses the options, starting at argument 3. `keys_only` is the command's name for that
    /// option (`NOVALUES` or `NOSCORES`), if it has one.
    pub fn parse(call: &Call<'a>, keys_only: Option<&str>) -> Result<Self, CmdError> {
        let mut args = ScanArgs {
            count: 10,
            pattern: None,
            keys_only: false,
        };
        let mut i = 3;
        while i < call.argv.len() {
            let more = i + 1 < call.argv.len();
            if call.arg_is(i, "COUNT") && more {
                let count = call.int_arg(i + 1)?;
                if count < 1 {
                    return Err(CmdError::SYNTAX);
                }
                args.count = usize::try_from(count).unwrap_or(usize::MAX);
                i += 2;
            } else if call.arg_is(i, "MATCH") && more {
                args.pattern = Some(call.arg(i + 1)).filter(|p| *p != b"*");
                i += 2;
            } else if keys_only.is_some_and(|word| call.arg_is(i, word)) {
                args.keys_only = true;
                i += 1;
            } else if call.arg_is(i, "NOVALUES") {
                return Err(CmdError::Static(
                    "ERR NOVALUES option can only be used in HSCAN",
                ));
            } else if call.arg_is(i, "NOSCORES") {
                return Err(CmdError::Static(
                    "ERR NOSCORES option can only be used in ZSCAN",
                ));
            } else {
                return Err(CmdError::SYNTAX);
            }
        }
        Ok(args)
    }

    /// Returns whether `element` passes the `MATCH` filter.
    pub fn wants(&self, element: &[u8]) -> bool {
        self.pattern.is_none_or(|p| glob::matches(p, element))
    }

    /// Scans until `count` elements have been examined, then writes the reply.
    ///
    /// `step` scans from the given cursor, passes each element and its optional value to the
    /// callback, and returns the next cursor.
    pub fn run(
        &self,
        call: &mut Call<'_>,
        start: ScanCursor,
        mut step: impl FnMut(u64, &mut dyn FnMut(&[u8], Option<&[u8]>)) -> u64,
    ) {
        let (mut cursor, mut buffer) = (start.position, Vec::new());
        let mut body = call.reply.part(&mut buffer);
        let mut parts = 0;
        let mut looked_at = 0;
        // A sparse table has many empty buckets, so limit the steps. The client resumes from the
        // returned cursor.
        let mut steps = self.count.saturating_mul(10);
        loop {
            cursor = step(cursor, &mut |element, value| {
                looked_at += 1;
                if !self.wants(element) {
                    return;
                }
                body.bulk(element);
                parts += 1;
                if let Some(value) = value.filter(|_| !self.keys_only) {
                    body.bulk(value);
                    parts += 1;
                }
            });
            steps -= 1;
            if cursor == 0 || steps == 0 || looked_at >= self.count {
                break;
            }
        }
        call.reply_array(2);
        start.reply(call, cursor);
        call.reply_array(parts);
        call.reply.append(&body);
    }
}

/// Writes the scan reply for a missing key.
pub fn reply_empty_scan(call: &mut Call<'_>) {
    call.reply_array(2);
    call.reply_bulk(b"0");
    call.reply_array(0);
}

/// Maximum count for `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER` when repeats are allowed. More
/// elements would not fit in a reply.
const DRAWS_MAX: usize = 1 << 27;

/// Parses the count of a random selection. Returns the number of elements and whether repeats are
/// allowed (a negative count).
pub fn draws(call: &Call<'_>, index: usize) -> Result<(usize, bool), CmdError> {
    let count = negatable_int(call, index)?;
    let n = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    if count < 0 && n > DRAWS_MAX {
        return Err(match n > usize::MAX / 4 {
            true => CmdError::Static("ERR value is out of range"),
            false => CmdError::REPLY_TOO_LONG,
        });
    }
    Ok((n, count < 0))
}

/// Converts inclusive `LRANGE`-style indexes, where negative values count from the end, to a range
/// clamped to `len` elements.
pub fn index_range(start: i64, stop: i64, len: usize) -> std::ops::Range<usize> {
    let n = len as i64;
    let from_end = |i: i64| if i < 0 { n + i } else { i };
    let start = from_end(start).max(0);
    let stop = from_end(stop).min(n - 1);
    if start > stop || start >= n {
        return 0..0;
    }
    start as usize..stop as usize + 1
}

/// Samples `min(count, len)` distinct indexes below `len` uniformly and returns them in ascending
/// order.
pub fn distinct_indexes(call: &mut Call<'_>, len: usize, count: usize) -> Vec<usize> {
    distinct_below(call.rng, len, count)
}

/// Yields for each operand of a set operation how many lookups to prepare it for. Only the first
/// operands are prepared, which bounds the memory of their temporary indexes.
pub(crate) fn lookups(expected: usize) -> impl Iterator<Item = usize> {
    std::iter::repeat_n(expected, 64).chain(std::iter::repeat(0))
}

/// Parses the arguments of `SINTERCARD` and `ZINTERCARD`. Returns the keys and the limit (0 for no
/// limit).
pub fn intercard<'a>(call: &Call<'a>) -> Result<(&'a [&'a [u8]], usize), CmdError> {
    cardinality(call, false)
}

/// Like [`intercard`], but skips the option `APPROX` if `may_estimate` is set.
pub(crate) fn cardinality<'a>(
    call: &Call<'a>,
    may_estimate: bool,
) -> Result<(&'a [&'a [u8]], usize), CmdError> {
    let n = int_in(
        call,
        1,
        1..=i64::MAX,
        "ERR numkeys should be greater than 0",
    )?;
    let end = usize::try_from(n).unwrap_or(usize::MAX).saturating_add(2);
    let keys = call.argv.get(2..end).ok_or(CmdError::Static(
        "ERR Number of keys can't be greater than number of args",
    ))?;
    let mut limit = 0;
    let mut i = end;
    while i < call.argv.len() {
        if may_estimate && call.arg_is(i, "APPROX") {
            i += 1;
            continue;
        }
        if !call.arg_is(i, "LIMIT") || i + 1 >= call.argv.len() {
            return Err(CmdError::SYNTAX);
        }
        let n = int_in(call, i + 1, 0..=i64::MAX, "ERR LIMIT can't be negative")?;
        limit = usize::try_from(n).unwrap_or(usize::MAX);
        i += 2;
    }
    Ok((keys, limit))
}
