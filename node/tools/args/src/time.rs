//! Durations and points in time, as people type them and other programs print them.

use chrono::format::{Parsed, StrftimeItems, parse_and_remainder};
use chrono::{Local, Month, NaiveDateTime, TimeZone, Weekday};
use std::time::{Duration, UNIX_EPOCH};

/// Keeps sums of a duration and a clock reading from overflowing.
const DURATION_MAX: Duration = Duration::from_secs(u32::MAX as u64);

const EXPECTED: &str = "expected a date, a time and a time zone, such as 2026-03-01T14:30:00Z, or \
                        a time such as '10 minutes ago'";

/// The usual meaning of zone abbreviations, in minutes east of UTC.
const ZONES: [(&str, i32); 24] = [
    ("z ut utc gmt wet", 0),
    ("bst west cet wat", 60),
    ("cest eet cat sast", 120),
    ("eest msk eat idt", 180),
    ("pkt", 300),
    ("wib", 420),
    ("hkt sgt awst", 480),
    ("jst kst", 540),
    ("acst", 570),
    ("aest", 600),
    ("acdt", 630),
    ("aedt", 660),
    ("nzst", 720),
    ("nzdt", 780),
    ("ndt", -150),
    ("adt", -180),
    ("nst", -210),
    ("ast edt", -240),
    ("est cdt", -300),
    ("mdt", -360),
    ("mst pdt", -420),
    ("pst akdt", -480),
    ("akst hdt", -540),
    ("hst", -600),
];

/// Meanings that count only if this machine's zone has that offset.
const LOCAL_ZONES: [(&str, &[i32]); 4] = [
    ("cst", &[-360, -300, 480]),
    ("ist", &[60, 120, 330]),
    ("cdt", &[-240]),
    ("pst", &[480]),
];

/// Parses a duration such as `500ms`, `1h30m` or `2 days`. A bare number means seconds.
///
/// # Errors
/// Returns a message for the user.
pub fn duration(text: &str) -> Result<Duration, String> {
    let parsed = with_unit(text).or_else(|| with_unit(&format!("{}s", text.parse::<f64>().ok()?)));
    parsed.ok_or_else(|| "not a duration such as 90, 30s, 5m or 1h".into())
}

/// Parses a positive duration that has a unit, for options where `7` must not mean seven seconds.
///
/// # Errors
/// Returns a message for the user.
pub fn period(text: &str) -> Result<Duration, &'static str> {
    with_unit(text).filter(|it| it.as_millis() > 0).ok_or(
        "not a duration: give a positive number with a unit, such as 500ms, 30s, 10m, 6h or 7d",
    )
}

fn with_unit(text: &str) -> Option<Duration> {
    // `30M` could mean minutes or months.
    if text.split(|c: char| !c.is_alphabetic()).any(|it| it == "M") {
        return None;
    }
    let parsed = humantime::parse_duration(&text.to_lowercase());
    parsed.ok().filter(|it| *it <= DURATION_MAX)
}

/// Parses a point in time into Unix milliseconds. A date needs a zone, because the operator's and
/// the servers' zones often differ.
///
/// # Errors
/// Returns a message for the user.
pub fn instant(text: &str) -> Result<u64, String> {
    let local_offset_s = |time| {
        let offset = Local.offset_from_local_datetime(&time).earliest();
        offset.map(|it| it.local_minus_utc())
    };
    let now_ms = UNIX_EPOCH.elapsed().map_or(0, |it| it.as_millis() as i64);
    instant_at(text, now_ms, local_offset_s)
}

fn instant_at(
    text: &str,
    now_ms: i64,
    local_offset_s: impl Fn(NaiveDateTime) -> Option<i32>,
) -> Result<u64, String> {
    let text = text.trim();
    let whole = text.split_once('.').map_or(text, |it| it.0);
    let is_number = |digits| whole.len() == digits && whole.bytes().all(|it| it.is_ascii_digit());
    let time_ms = if text.eq_ignore_ascii_case("now") {
        now_ms
    } else if let Some((span, word)) = text.rsplit_once(' ')
        && word.eq_ignore_ascii_case("ago")
    {
        let unit = span.strip_prefix("an ").or_else(|| span.strip_prefix("a "));
        let span = unit.map_or(span.to_owned(), |unit| format!("1 {unit}"));
        now_ms - period(&span)?.as_millis() as i64
    } else if is_number(13) {
        text.parse().map_err(|_| EXPECTED)?
    } else if let Some(seconds) = text.strip_prefix('@').or(is_number(10).then_some(text)) {
        seconds.parse::<f64>().map_err(|_| EXPECTED)?;
        duration(seconds).map_err(|_| EXPECTED)?.as_millis() as i64
    } else {
        let (fields, zone) = scan(&text.to_lowercase()).ok_or(EXPECTED)?;
        let offset_s = fields.offset();
        let time = fields.to_naive_datetime_with_offset(0);
        let time = time.map_err(|_| EXPECTED)?;
        let offset_s = match (offset_s, zone) {
            (Some(offset_s), _) => offset_s,
            (None, Some(zone)) => zone_offset_s(&zone, local_offset_s(time)).ok_or(format!(
                "'{}' is not a time zone with one meaning. Give an offset such as +02:00",
                zone.to_uppercase()
            ))?,
            (None, None) => {
                let advice = "Append Z for UTC, or an offset such as +02:00";
                return Err(format!("it has no time zone. {advice}"));
            }
        };
        time.and_utc().timestamp_millis() - i64::from(offset_s) * 1000
    };
    u64::try_from(time_ms).map_err(|_| "it is before 1970".into())
}

fn zone_offset_s(name: &str, local_offset_s: Option<i32>) -> Option<i32> {
    let local = LOCAL_ZONES.iter().filter(|it| it.0 == name);
    let local = local.flat_map(|it| it.1);
    let usual = ZONES.iter().find(|it| it.0.split(' ').any(|it| it == name));
    let mut local = local.filter(|minutes| Some(**minutes * 60) == local_offset_s);
    local.next().or(usual.map(|it| &it.1)).map(|it| it * 60)
}

/// Collects the fields of a lower-case date in any order, and the name of its zone. A field is
/// recognized by its form alone, so `01/02/2026` is refused. So are fields that contradict each
/// other, such as a wrong weekday.
fn scan(text: &str) -> Option<(Parsed, Option<String>)> {
    // JavaScript and Java append the name of the zone, and Go a reading of the monotonic clock.
    let text = text.split(['(', '[']).next()?.split(" m=").next()?;
    let mut words = text.split(|c: char| !c.is_alphabetic());
    let hour = match words.any(|it| it == "am" || it == "pm") {
        true => "%I:%M",
        false => "%H:%M",
    };
    let (mut fields, mut zone) = (Parsed::new(), None);
    // A field never spans words. Otherwise the year in `-03 2026` would become part of the offset.
    let (mut words, mut rest) = (text.split_whitespace(), String::new());
    loop {
        let text = rest.trim_start_matches(',');
        let after_word = text.trim_start_matches(char::is_alphabetic);
        let after_digits = text.trim_start_matches(|c: char| c.is_ascii_digit());
        let word = &text[..text.len() - after_word.len()];
        let format = match (text.len() - after_digits.len(), after_digits.chars().next()) {
            (0, None) => {
                let Some(next) = words.next() else {
                    return Some((fields, zone));
                };
                rest = next.to_owned();
                continue;
            }
            (0, Some('+' | '-' | '\u{2212}')) => "%#z",
            (0, _) if word == "am" || word == "pm" => "%p",
            (0, _) if word.parse::<Weekday>().is_ok() => "%A",
            (0, _) if word.parse::<Month>().is_ok() => "%B",
            (0, _) if word == "t" => "t",
            (0, _) if zone.is_none() && (1..=5).contains(&word.len()) => {
                zone = Some(word.to_owned());
                word
            }
            (1 | 2, Some(':')) if after_digits.get(3..4) == Some(":") => &format!("{hour}:%S%.f"),
            (1 | 2, Some(':')) => hour,
            (1 | 2, _) => "%d",
            (4, Some('-')) => "%Y-%m-%d",
            (4, Some('/')) => "%Y/%m/%d",
            (4, _) => "%Y",
            (6, _) => "%H%M%S%.f",
            (8, _) => "%Y%m%d",
            _ => return None,
        };
        // ISO 8601 also allows a comma before the fraction.
        let has_comma = |(_, after): (_, &str)| after.starts_with(|c: char| c.is_ascii_digit());
        let text = match format.ends_with("%.f") && text.split_once(',').is_some_and(has_comma) {
            true => text.replacen(',', ".", 1),
            false => text.to_owned(),
        };
        let items = StrftimeItems::new(format);
        rest = parse_and_remainder(&mut fields, &text, items).ok()?.into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sunday, 1 March 2026, 14:30:00 UTC.
    const TIME_MS: u64 = 1_772_375_400_000;

    /// Parses `text` ten minutes after [`TIME_MS`], on a machine in India.
    fn read(text: &str) -> Result<u64, String> {
        instant_at(text, TIME_MS as i64 + 600_000, |_| Some(330 * 60))
    }

    #[test]
    fn spellings_of_one_time() {
        for text in [
            "2026-03-01T14:30:00Z",
            "2026-03-01T14:30Z",
            " 2026-03-01 14:30:00.000000+00\r",
            "2026-03-01T09:30:00-05:00",
            "2026-03-01T15:30+01:00[Europe/Paris]",
            "20260301T143000Z",
            "2026/03/01 14:30:00 GMT",
            "2026-03-01 15:30:00 +0100 CET m=+0.01",
            "2026-03-01 16:30:00 UTC+02:00",
            "Sun 2026-03-01 14:30:00 UTC",
            "Sun, 01 Mar 2026 14:30:00 +0000",
            "Sun Mar  1 14:30:00 UTC 2026",
            "Sun Mar  1 03:30:00 PM CET 2026",
            "Sun 01 Mar 2026 06:30:00 AM PST",
            "Sun Mar  1 11:30:00 -03 2026",
            "Sun Mar  1 20:00:00 IST 2026",
            "Sun Mar 01 2026 15:30:00 GMT+0100 (Central European Standard Time)",
            "Sunday, March 1, 2026 9:30\u{202f}am EST",
            "1772375400",
            "@1772375400",
            "1772375400000",
            "10 minutes ago",
            "9m 60s ago",
        ] {
            assert_eq!(read(text), Ok(TIME_MS), "{text}");
        }
        for (text, later_ms) in [
            ("2026-03-01T14:30:00,250000000+00:00", 250),
            ("2026-03-01 14:30:00.25Z", 250),
            ("@1772375400.25", 250),
            ("1772375400.25", 250),
            ("a minute ago", 540_000),
            ("now", 600_000),
        ] {
            assert_eq!(read(text), Ok(TIME_MS + later_ms), "{text}");
        }
    }

    #[test]
    fn a_time_is_never_guessed() {
        for (text, error) in [
            ("2026-03-01T14:30:00", "no time zone"),
            ("01 Mar 2026 14:30:00.123", "no time zone"),
            ("Sun Mar  1 14:30:00 CST 2026", "'CST' is not"),
            ("2026-03-01", "such as"),
            ("14:30 UTC", "such as"),
            ("01/03/2026 14:30 UTC", "such as"),
            ("01-03-26 14:30 UTC", "such as"),
            ("2026-02-30T14:30:00Z", "such as"),
            ("Mon 2026-03-01 14:30:00 UTC", "such as"),
            ("2026-03-01 14:30 UTC CET", "such as"),
            ("20260301143000", "such as"),
            ("yesterday", "such as"),
            ("@5m", "such as"),
            ("", "such as"),
            ("10 ago", "with a unit"),
            ("3M ago", "with a unit"),
            ("1969-01-01T00:00:00Z", "before 1970"),
        ] {
            assert!(read(text).is_err_and(|it| it.contains(error)), "{text}");
        }
    }

    #[test]
    fn durations() {
        for (text, ms) in [
            ("90", 90_000),
            ("1.5", 1500),
            ("250ms", 250),
            ("1h30m", 5_400_000),
            ("2 Days", 172_800_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "m", "5 m!", "-1", "inf", "30M", "99999999999h"] {
            assert!(duration(text).is_err(), "{text}");
        }
        assert!(period("7").is_err() && period("0d").is_err());
    }
}
