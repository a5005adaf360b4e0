//! Parsing, validation and canonicalization of directive values.

use super::table::{Directive, Kind};
use holdfast_engine::EventClass;
use holdfast_resp::quoting::split_bytes;
use std::fmt;

/// Like [`split_bytes`], for text.
pub fn split_args(line: &str) -> Option<Vec<String>> {
    let lossy = |word: &Vec<u8>| String::from_utf8_lossy(word).into_owned();
    Some(split_bytes(line.as_bytes())?.iter().map(lossy).collect())
}

/// Parses a byte count such as `512`, `1k` (1000), `1kb` (1024) or `1gb`. As in Valkey, a value
/// without digits is 0. Returns `None` if the value is malformed or overflows.
pub fn parse_memory(s: &str) -> Option<u64> {
    let digits = s.len() - s.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (n, unit) = s.split_at(digits);
    let mul: u64 = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return None,
    };
    match n {
        "" => Some(0),
        n => n.parse::<u64>().ok()?.checked_mul(mul),
    }
}

fn parse_int(s: &str) -> Option<i64> {
    let canonical =
        !s.starts_with('+') && (s == "0" || !s.trim_start_matches('-').starts_with('0'));
    if canonical { s.parse().ok() } else { None }
}

fn in_range<T: PartialOrd + fmt::Display>(v: T, min: T, max: T) -> Result<T, String> {
    let outside = || format!("argument must be between {min} and {max} inclusive");
    (min <= v && v <= max).then_some(v).ok_or_else(outside)
}

fn one_of(names: &[&str], word: &str) -> Result<String, String> {
    let found = names.iter().find(|it| it.eq_ignore_ascii_case(word));
    let unknown = || {
        format!(
            "argument(s) must be one of the following: {}",
            names.join(", ")
        )
    };
    found.map(|it| it.to_string()).ok_or_else(unknown)
}

/// Higher values of `hz` are clamped to this.
const HZ_MAX: i64 = 500;

/// The client classes of `client-output-buffer-limit`, in display order.
pub const OUTPUT_CLASSES: [&str; 3] = ["normal", "slave", "pubsub"];

/// Validates a directive's arguments and converts them to the canonical stored form. `old` is the
/// current value, which is needed because setting one class of output buffer limits keeps the
/// others.
///
/// # Errors
/// Returns the reason, in Valkey's wording.
pub fn canonical(d: &Directive, words: &[&str], old: &str) -> Result<String, String> {
    // Invalid UTF-8 has been converted lossily. Storing the result could set a password that no
    // client can supply.
    if words
        .iter()
        .any(|word| word.contains(char::REPLACEMENT_CHARACTER))
    {
        return Err("the value is not valid UTF-8".into());
    }
    if let Some(value) = synonym(d, words) {
        return Ok(value.into());
    }
    let value = by_kind(d, words, old)?;
    super::checks::check(d.name, &value)?;
    Ok(value)
}

/// Translates a value that only Redis or Valkey 9.2 has to its nearest equivalent.
pub(super) fn synonym(d: &Directive, words: &[&str]) -> Option<&'static str> {
    let (names, value): (&[&str], _) = match d.name {
        "repl-diskless-load" => (&["flushdb"], "flush-before-load"),
        "rdbcompression" => (&["lzf", "lz4", "zstd"], "yes"),
        "repl-compression" => (&["0"], "no"),
        // These only scale the scores, and keep their order.
        "search-default-scorer" => (&["BM25STD.NORM", "BM25STD.TANH"], "BM25STD"),
        "cluster-slot-stats-enabled" => (&["cpu", "net", "mem"], "yes"),
        _ => return None,
    };
    let is_known = |word| one_of(names, word).is_ok();
    let mut all = words.iter().flat_map(|it| it.split(' '));
    (!words.is_empty() && all.all(is_known)).then_some(value)
}

fn by_kind(d: &Directive, words: &[&str], old: &str) -> Result<String, String> {
    let single = || match words {
        [one] => Ok(*one),
        _ => Err("wrong number of arguments"),
    };
    match d.kind {
        Kind::Bool => {
            one_of(&["yes", "no"], single()?).map_err(|_| "argument must be 'yes' or 'no'".into())
        }
        Kind::Str => Ok(single()?.to_string()),
        Kind::Enum(names) => one_of(names, single()?),
        Kind::Flags(names) if words.is_empty() => one_of(names, ""),
        Kind::Flags(names) => {
            let given = words.iter().map(|word| one_of(names, word));
            let mut given = given.collect::<Result<Vec<_>, _>>()?;
            given.sort_by_key(|word| names.iter().position(|it| it == word));
            given.dedup();
            Ok(given.join(" "))
        }
        Kind::Int { min, max } => {
            let v = parse_int(single()?).ok_or("argument couldn't be parsed into an integer")?;
            match in_range(v, min, max)? {
                v if d.name == "hz" => Ok(v.clamp(1, HZ_MAX).to_string()),
                v => Ok(v.to_string()),
            }
        }
        Kind::Octal { max } => match i64::from_str_radix(single()?, 8) {
            Ok(v) if (0..=max).contains(&v) => Ok(format!("{v:o}")),
            Ok(_) => Err(format!("argument must be between 0 and {max:o} inclusive")),
            Err(_) => Err("argument couldn't be parsed as an octal number".into()),
        },
        Kind::Memory { min, max } => {
            let v = match single()? {
                word if min < 0 && word.starts_with('-') => parse_int(word).map(i128::from),
                word => parse_memory(word).map(i128::from),
            };
            let v = v.ok_or("argument must be a memory value")?;
            Ok(in_range(v, min.into(), max.into())?.to_string())
        }
        Kind::MemoryLimit => memory_limit(single()?),
        Kind::MemoryOrPercent => memory_or_percent(single()?),
        Kind::Words if d.name == "replicaof" && words != [""] => match words {
            [no, one] if no.eq_ignore_ascii_case("no") && one.eq_ignore_ascii_case("one") => {
                Ok(String::new())
            }
            [_, port] if port.parse::<u16>().is_err() => Err("Invalid primary port".into()),
            [_, _] => Ok(words.join(" ")),
            _ => Err("wrong number of arguments".into()),
        },
        Kind::Words if d.name == "bind" && words.len() > 16 => {
            Err("Too many bind addresses specified.".into())
        }
        Kind::Words => Ok(words.join(" ")),
        Kind::Save | Kind::Percentiles if matches!(words, [] | [""]) => Ok(String::new()),
        Kind::Save => save(words),
        Kind::Percentiles => percentiles(words),
        Kind::OutputLimits => output_limits(words, old),
        Kind::EventClasses => EventClass::parse(single()?)
            .map(|classes| classes.spelled_out())
            .ok_or_else(|| "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.".into()),
    }
}

fn memory_limit(word: &str) -> Result<String, String> {
    match (word.strip_suffix('%').map(parse_int), parse_memory(word)) {
        (Some(Some(percent @ 1..=100)), _) => Ok(format!("{percent}%")),
        (Some(_), _) => Err("percentage argument must be an integer between 1 and 100".into()),
        (None, Some(bytes)) => Ok(bytes.to_string()),
        (None, None) => Err("argument must be a memory value".into()),
    }
}

fn memory_or_percent(word: &str) -> Result<String, String> {
    match (word.strip_suffix('%').map(parse_int), parse_memory(word)) {
        (Some(Some(percent @ 0..=100)), _) => Ok(format!("{percent}%")),
        (None, Some(bytes)) if i64::try_from(bytes).is_ok() => Ok(bytes.to_string()),
        // Valkey treats a value that overflows its signed integer as a percentage.
        (Some(Some(101..)), _) | (None, Some(_)) => {
            Err("percentage argument must be less or equal to 100".into())
        }
        _ => Err("argument must be a memory or percent value".into()),
    }
}

fn percentiles(words: &[&str]) -> Result<String, String> {
    let mut out = Vec::new();
    for word in words {
        let percent: f64 = word
            .parse()
            .map_err(|_| "Invalid latency-tracking-info-percentiles parameters")?;
        if !(0.0..=100.0).contains(&percent) {
            return Err(
                "latency-tracking-info-percentiles parameters should sit between [0.0,100.0]"
                    .into(),
            );
        }
        let text = format!("{percent:.6}");
        out.push(text.trim_end_matches('0').trim_end_matches('.').to_string());
    }
    Ok(out.join(" "))
}

fn save(words: &[&str]) -> Result<String, String> {
    let is_at_least = |word: &str, min| word.parse::<i64>().is_ok_and(|it| it >= min);
    let is_valid =
        |[seconds, changes]: &[&str; 2]| is_at_least(seconds, 1) && is_at_least(changes, 0);
    match words.as_chunks() {
        (pairs, []) if pairs.iter().all(is_valid) => Ok(words.join(" ")),
        _ => Err("Invalid save parameters".into()),
    }
}

fn output_limits(words: &[&str], old: &str) -> Result<String, String> {
    let (given @ [_, ..], []) = words.as_chunks() else {
        return Err("Wrong number of arguments in buffer limit configuration.".into());
    };
    let old = Vec::from_iter(old.split(' '));
    let mut limits = Vec::from_iter(old.chunks(4).map(|it| it.join(" ")));
    limits.resize(OUTPUT_CLASSES.len(), String::new());
    for [class, hard, soft, seconds] in given {
        let class = match class.to_ascii_lowercase().as_str() {
            "replica" => Some(1),
            class => OUTPUT_CLASSES.iter().position(|it| *it == class),
        };
        let class = class.ok_or("Invalid client class specified in buffer limit configuration.")?;
        let seconds = seconds.parse::<i64>().ok().filter(|it| *it >= 0);
        let ((hard, soft), seconds) = (parse_memory(hard).zip(parse_memory(soft)).zip(seconds))
            .ok_or("Error in hard, soft or soft_seconds setting in buffer limit configuration.")?;
        limits[class] = format!("{} {hard} {soft} {seconds}", OUTPUT_CLASSES[class]);
    }
    Ok(limits.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quote;

    #[test]
    fn words_are_split_as_valkey_splits_them() {
        let check = |line: &str, expect: Option<&[&str]>| {
            let got = split_args(line);
            assert_eq!(
                got.as_deref()
                    .map(|v| v.iter().map(|s| s.as_str()).collect::<Vec<_>>()),
                expect.map(|e| e.to_vec()),
                "{line}"
            );
        };
        check("a  b\tc", Some(&["a", "b", "c"]));
        check(r#"save """#, Some(&["save", ""]));
        check(r#"a "x y\n\x41" 'it\'s'"#, Some(&["a", "x y\nA", "it's"]));
        check(r#"a "open"#, None);
        check(r#"a "x"y"#, Some(&["a", "xy"]));
        check("", Some(&[]));
    }

    #[test]
    fn quoting_is_undone_by_splitting() {
        let s = "a b\"\\\n\x01ü";
        assert_eq!(split_args(&quote(s)).unwrap(), vec![s.to_string()]);
    }

    #[test]
    fn memory_units() {
        assert_eq!(parse_memory("1k"), Some(1000));
        assert_eq!(parse_memory("1KB"), Some(1024));
        assert_eq!(parse_memory("2gb"), Some(2 << 30));
        assert_eq!(parse_memory("99999999999gb"), None);
        assert_eq!(parse_memory("1x"), None);
        assert_eq!(parse_memory(""), Some(0));
        assert_eq!(parse_memory("18446744073709551615"), Some(u64::MAX));
        assert_eq!(parse_memory("18446744073709551616"), None);
        assert_eq!(parse_memory("-1"), None);
    }
}
