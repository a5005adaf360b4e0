//! Option parsing for the `TS.*` commands. As in RedisTimeSeries, options are found by name at any
//! position, and unknown arguments are ignored.

use holdfast_engine::{CmdError, Mode};
use holdfast_resp::parse_i64;

use crate::aggregate::Kind;
use crate::chunk::{Encoding, SIZES};
use crate::policy::Duplicates;
use crate::range::{Aggregation, Query, Shown};
use crate::rule::Buckets;
use crate::series::{Label, Settings};

type Words<'a> = &'a [&'a [u8]];

const fn error(text: &'static str) -> CmdError {
    CmdError::Static(text)
}

const CHUNK_SIZE: CmdError =
    error("ERR TSDB: CHUNK_SIZE value must be a multiple of 8 in the range [48 .. 1048576]");

/// Placeholder `DUPLICATE_POLICY` in a replicated command, for a series that has no policy but has
/// a label that could be mistaken for the option.
pub const NO_POLICY: &str = "none";

/// Returns the index of an option, ignoring case.
pub fn find(words: Words<'_>, option: &str) -> Option<usize> {
    let is_it = |word: &&[u8]| word.eq_ignore_ascii_case(option.as_bytes());
    words.iter().position(is_it)
}

/// Parses a non-negative integer.
pub fn natural(text: &[u8]) -> Option<u64> {
    u64::try_from(parse_i64(text)?).ok()
}

/// Parses a timestamp argument of `TS.ADD`.
pub fn time(text: &[u8]) -> Result<u64, CmdError> {
    let time = parse_i64(text).ok_or(error("ERR TSDB: invalid timestamp"))?;
    u64::try_from(time)
        .map_err(|_| error("ERR TSDB: invalid timestamp, must be a nonnegative integer"))
}

/// Returns the length of the JSON number at the start of `text`.
fn number_len(text: &[u8]) -> Option<usize> {
    let digits = |from: usize| {
        let rest = text.get(from..).unwrap_or_default();
        rest.iter().take_while(|it| it.is_ascii_digit()).count()
    };
    let start = usize::from(text.first() == Some(&b'-'));
    let whole = digits(start);
    if whole == 0 || whole > 1 && text[start] == b'0' {
        return None;
    }
    let mut end = start + whole;
    if text.get(end) == Some(&b'.') {
        end += 1 + Some(digits(end + 1)).filter(|len| *len > 0)?;
    }
    if matches!(text.get(end), Some(b'e' | b'E')) {
        let sign = usize::from(matches!(text.get(end + 1), Some(b'+' | b'-')));
        end += 1 + sign + Some(digits(end + 1 + sign)).filter(|len| *len > 0)?;
    }
    Some(end)
}

/// Parses a sample value. A replicated command (`is_applied`) may also contain a number with
/// trailing text, which RedisTimeSeries accepts, or a non-finite computed result.
pub fn value(text: &[u8], is_applied: bool) -> Result<f64, CmdError> {
    let ([b'+' | b'-', name @ ..] | name) = text;
    if name.eq_ignore_ascii_case(b"nan") {
        return Ok(f64::NAN);
    }
    let len = number_len(text).filter(|len| *len == text.len() || is_applied);
    let number = match len {
        Some(len) => &text[..len],
        None if is_applied => text,
        None => &[],
    };
    let value = std::str::from_utf8(number)
        .ok()
        .and_then(|it| it.parse().ok());
    let value = value.filter(|value: &f64| value.is_finite() || is_applied);
    value.ok_or(error("ERR TSDB: invalid value"))
}

/// Returns the argument after an option. The outer `None` means that the option is absent, the
/// inner one that its value is missing.
fn behind<'a>(words: Words<'a>, option: &str) -> Option<Option<&'a [u8]>> {
    find(words, option).map(|at| words.get(at + 1).copied())
}

/// Parses the duplicate policy that follows `option`.
pub fn duplicates(words: Words<'_>, option: &str) -> Result<Option<Duplicates>, CmdError> {
    let Some(name) = behind(words, option) else {
        return Ok(None);
    };
    let name = name.ok_or(error("ERR TSDB: Couldn't parse DUPLICATE_POLICY"))?;
    let found = Duplicates::named(name);
    found
        .map(Some)
        .ok_or(error("ERR TSDB: Unknown DUPLICATE_POLICY"))
}

fn labels(words: Words<'_>) -> Result<Option<Vec<Label>>, CmdError> {
    let Some(at) = find(words, "LABELS") else {
        return Ok(None);
    };
    let pairs = words[at + 1..].as_chunks::<2>().0.iter();
    let label = |pair: &[&[u8]; 2]| {
        let is_wrong = pair[0].is_empty()
            || pair[1].is_empty()
            || pair[1].iter().any(|it| matches!(it, b'(' | b')' | b','));
        match is_wrong {
            true => Err(error("ERR TSDB: Couldn't parse LABELS")),
            false => Ok((pair[0].into(), pair[1].into())),
        }
    };
    pairs.map(label).collect::<Result<_, _>>().map(Some)
}

fn encoding(words: Words<'_>, name: &str) -> Result<Option<Encoding>, CmdError> {
    if let Some(text) = behind(words, "ENCODING") {
        let text = text.ok_or_else(|| CmdError::wrong_arity(name))?;
        let found = Encoding::named(text);
        return found
            .map(Some)
            .ok_or(error("ERR TSDB: unknown ENCODING parameter"));
    }
    let is_there = |it: &Encoding| find(words, it.name()).is_some();
    let all = [Encoding::Compressed, Encoding::Uncompressed];
    Ok(all.into_iter().find(is_there))
}

/// Applies the series options in `words` to `old`. Settings that are not mentioned keep their
/// values.
pub fn settings(
    words: Words<'_>,
    name: &str,
    old: Settings,
    mode: Mode,
) -> Result<Settings, CmdError> {
    let mut new = old;
    if let Some(labels) = labels(words)? {
        new.labels = labels;
    }
    if let Some(text) = behind(words, "RETENTION") {
        let retention = text.and_then(natural);
        new.retention = retention.ok_or(error("ERR TSDB: Couldn't parse RETENTION"))?;
    }
    if let Some(text) = behind(words, "CHUNK_SIZE") {
        let size = text.and_then(parse_i64);
        let size = size.ok_or(error("ERR TSDB: Couldn't parse CHUNK_SIZE"))?;
        new.chunk_bytes = chunk_bytes(size).ok_or(CHUNK_SIZE)?;
    }
    if let Some(encoding) = encoding(words, name)? {
        new.encoding = encoding;
    }
    let policy = behind(words, "DUPLICATE_POLICY").flatten();
    if mode == Mode::Apply && policy == Some(NO_POLICY.as_bytes()) {
        new.duplicates = None;
    } else if let Some(policy) = duplicates(words, "DUPLICATE_POLICY")? {
        new.duplicates = Some(policy);
    }
    if let Some(at) = find(words, "IGNORE") {
        let number = |at: usize| words.get(at).copied();
        let text = |text: &[u8]| std::str::from_utf8(text).ok()?.parse::<f64>().ok();
        let (time, value) = (
            number(at + 1).and_then(parse_i64),
            number(at + 2).and_then(text),
        );
        let both = time.zip(value).filter(|(_, value)| !value.is_nan());
        let (time, value) = both.ok_or(error("ERR TSDB: Couldn't parse IGNORE"))?;
        let time = u64::try_from(time).ok().filter(|_| value >= 0.0);
        let time = time.ok_or(error("ERR TSDB: IGNORE arguments cannot be negative"))?;
        new.ignore = (time, value);
    }
    Ok(new)
}

/// Validates a chunk size.
pub fn chunk_bytes(size: i64) -> Option<u32> {
    let size = u32::try_from(size).ok()?;
    (SIZES.contains(&size) && size.is_multiple_of(8)).then_some(size)
}

/// Parses the `AGGREGATION` clause. Returns its argument index, the aggregation function and the
/// bucket duration.
pub fn aggregation(words: Words<'_>) -> Result<Option<(usize, Kind, u64)>, CmdError> {
    let Some(at) = find(words, "AGGREGATION") else {
        return Ok(None);
    };
    let name = words.get(at + 1).copied();
    let duration = words.get(at + 2).copied().and_then(parse_i64);
    let both = name.zip(duration);
    let (name, duration) = both.ok_or(error("ERR TSDB: Couldn't parse AGGREGATION"))?;
    let kind = Kind::named(name).ok_or(error("ERR TSDB: Unknown aggregation type"))?;
    let duration = u64::try_from(duration).ok().filter(|it| *it > 0);
    let duration = duration.ok_or(error("ERR TSDB: bucketDuration must be greater than zero"))?;
    Ok(Some((at, kind, duration)))
}

fn shown(words: Words<'_>, aggregation: usize, name: &str) -> Result<Shown, CmdError> {
    let Some(at) = find(words, "BUCKETTIMESTAMP") else {
        return Ok(Shown::Start);
    };
    if at != aggregation + 3 && at != aggregation + 4 {
        return Err(error(
            "ERR TSDB: BUCKETTIMESTAMP flag should be the 3rd or 4th flag after AGGREGATION flag",
        ));
    }
    let text = words
        .get(at + 1)
        .ok_or_else(|| CmdError::wrong_arity(name))?;
    match &text.to_ascii_lowercase()[..] {
        b"start" | b"-" => Ok(Shown::Start),
        b"mid" | b"~" => Ok(Shown::Middle),
        b"end" | b"+" => Ok(Shown::End),
        _ => Err(error("ERR TSDB: unknown BUCKETTIMESTAMP parameter")),
    }
}

/// The `ALIGN` option: the reference time for bucket boundaries.
enum Align {
    Start,
    End,
    At(u64),
}

fn align(words: Words<'_>, name: &str) -> Result<Option<Align>, CmdError> {
    let Some(at) = find(words, "ALIGN") else {
        return Ok(None);
    };
    let text = words
        .get(at + 1)
        .ok_or_else(|| CmdError::wrong_arity(name))?;
    Ok(Some(match &text.to_ascii_lowercase()[..] {
        b"start" | b"-" => Align::Start,
        b"end" | b"+" => Align::End,
        _ => Align::At(natural(text).ok_or(error("ERR TSDB: unknown ALIGN parameter"))?),
    }))
}

/// Parses the `COUNT` option, skipping `count` where it names an aggregation or a reducer.
fn count(words: Words<'_>) -> Result<usize, CmdError> {
    let named_by = ["AGGREGATION", "REDUCE"].map(|it| find(words, it).map(|at| at + 1));
    let is_it = |(at, word): &(usize, &&[u8])| {
        word.eq_ignore_ascii_case(b"COUNT") && !named_by.contains(&Some(*at))
    };
    let Some((at, _)) = words.iter().enumerate().find(is_it) else {
        return Ok(usize::MAX);
    };
    let text = words
        .get(at + 1)
        .ok_or(error("ERR TSDB: COUNT argument is missing"))?;
    let count = parse_i64(text).ok_or(error("ERR TSDB: Couldn't parse COUNT"))?;
    let count = usize::try_from(count).ok().filter(|count| *count > 0);
    count.ok_or(error("ERR TSDB: Invalid COUNT value"))
}

fn values(words: Words<'_>) -> Result<Option<(f64, f64)>, CmdError> {
    let Some(at) = find(words, "FILTER_BY_VALUE") else {
        return Ok(None);
    };
    let [min, max] = words.get(at + 1..at + 3).unwrap_or_default() else {
        return Err(error(
            "ERR TSDB: FILTER_BY_VALUE one or more arguments are missing",
        ));
    };
    let number = |text: &[u8]| {
        let number: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
        (!number.is_nan()).then_some(number)
    };
    let min = number(min).ok_or(error("ERR TSDB: Couldn't parse MIN"))?;
    let max = number(max).ok_or(error("ERR TSDB: Couldn't parse MAX"))?;
    Ok(Some((min, max)))
}

fn times(words: Words<'_>) -> Result<Option<Vec<u64>>, CmdError> {
    let Some(at) = find(words, "FILTER_BY_TS") else {
        return Ok(None);
    };
    let mut times: Vec<u64> = words[at + 1..].iter().map_while(|it| natural(it)).collect();
    if times.is_empty() {
        return Err(error(
            "ERR TSDB: FILTER_BY_TS one or more arguments are missing",
        ));
    }
    times.sort_unstable();
    times.dedup();
    Ok(Some(times))
}

/// Parses one bound of a range: a timestamp, or `None` for the `open` marker (`-` or `+`).
fn end(text: &[u8], open: &[u8], wrong: &'static str) -> Result<Option<u64>, CmdError> {
    match text == open {
        true => Ok(None),
        false => natural(text).map(Some).ok_or(error(wrong)),
    }
}

/// Parses a range query: the two bounds at the start of `words`, followed by options.
pub fn query(words: Words<'_>, name: &str) -> Result<Query, CmdError> {
    let from = end(words[0], b"-", "ERR TSDB: wrong fromTimestamp")?;
    let to = end(words[1], b"+", "ERR TSDB: wrong toTimestamp")?;
    let words = &words[2..];
    let count = count(words)?;
    let mut found = None;
    if let Some((at, kind, duration)) = aggregation(words)? {
        let with_empty = find(words, "EMPTY");
        if with_empty.is_some_and(|it| it != at + 3 && it != at + 5) {
            return Err(error(
                "ERR TSDB: EMPTY flag should be the 3rd or 5th flag after AGGREGATION flag",
            ));
        }
        found = Some(Aggregation {
            kind,
            buckets: Buckets { duration, align: 0 },
            shown: shown(words, at, name)?,
            with_empty: with_empty.is_some(),
        });
    }
    if let Some(align) = align(words, name)? {
        let found = found.as_mut();
        let found = found.ok_or(error(
            "ERR TSDB: ALIGN parameter can only be used with AGGREGATION",
        ))?;
        found.buckets.align = match align {
            Align::At(time) => time,
            Align::Start => from.ok_or(error(
                "ERR TSDB: start alignment can only be used with explicit start timestamp",
            ))?,
            Align::End => to.ok_or(error(
                "ERR TSDB: end alignment can only be used with explicit end timestamp",
            ))?,
        };
    }
    Ok(Query {
        samples_max: usize::MAX,
        from: from.unwrap_or(0),
        to: to.unwrap_or(i64::MAX as u64),
        latest: find(words, "LATEST").is_some(),
        count,
        values: values(words)?,
        times: times(words)?,
        aggregation: found,
    })
}
