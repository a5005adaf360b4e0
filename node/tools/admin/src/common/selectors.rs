//! The options that select data by time and by key name.

use chrono::DateTime;
use holdfast_args::{Arg, ArgAction, ArgMatches, option, value_parser, values};
use holdfast_engine::glob;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// `--name TIME`, whose value is a Unix time in milliseconds as a `u64`.
pub fn time_arg(name: &'static str, help: &'static str) -> Arg {
    option(name, "TIME", help).value_parser(parse_time)
}

/// Parses RFC 3339. A zone is required, because the operator's and the servers' zones often differ.
fn parse_time(text: &str) -> Result<u64, String> {
    let parse = DateTime::parse_from_rfc3339;
    match parse(text).or_else(|_| text.parse()) {
        Ok(time) => u64::try_from(time.timestamp_millis()).map_err(|_| "it is before 1970".into()),
        Err(_) if parse(&format!("{text}Z")).is_ok() => {
            Err("it has no time zone. Append Z for UTC, or an offset such as +02:00".into())
        }
        Err(_) => {
            Err("expected a date, a time and a time zone, such as 2026-03-01T14:30:00Z".into())
        }
    }
}

/// The patterns of `--match`, in the syntax of `KEYS`. An empty list selects everything.
#[derive(Clone, Debug, Default)]
pub struct Patterns(pub Vec<Vec<u8>>);

impl Patterns {
    pub fn arg(help: &'static str) -> Arg {
        option("match", "GLOB", help)
            .value_parser(value_parser!(OsString))
            .action(ArgAction::Append)
    }

    pub fn from_matches(matches: &ArgMatches) -> Patterns {
        let patterns = values::<OsString>(matches, "match").into_iter();
        Patterns(patterns.map(OsString::into_vec).collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn select(&self, key: &[u8]) -> bool {
        // As in `KEYS`, `*` also selects the key with the empty name.
        self.is_empty() || self.0.iter().any(|it| it == b"*" || glob::matches(it, key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_a_zone() {
        for text in [
            "1970-01-01T00:01:00.5Z",
            "1970-01-01 02:01:00.500+02:00",
            "1970-01-01 01:01:00.5 +0100",
        ] {
            assert_eq!(parse_time(text), Ok(60_500), "{text}");
        }
        for (text, error) in [
            ("2026-03-01T14:30:00", "no time zone"),
            ("2026-03-01", "such as"),
            ("2026-02-30T14:30:00Z", "such as"),
            ("1969-01-01T00:00:00Z", "before 1970"),
        ] {
            assert!(
                parse_time(text).is_err_and(|it| it.contains(error)),
                "{text}"
            );
        }
    }
}
