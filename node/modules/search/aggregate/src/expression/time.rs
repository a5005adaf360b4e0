//! Date and time functions. Times are Unix seconds in UTC, and formats follow C's `strftime`.

use std::fmt::Write;

use chrono::format::{Parsed, StrftimeItems, parse_and_remainder};
use chrono::{DateTime, Datelike, NaiveDate, Utc};

use super::functions::Call;
use crate::Result;
use crate::value::Value;

pub(super) type Time = DateTime<Utc>;

pub(super) const DAY: i64 = 86_400;

/// Maximum length of a format string. Longer formats evaluate to null.
const FORMAT_BYTES_MAX: usize = 1024;

pub(super) fn from_seconds(seconds: f64) -> Option<Time> {
    DateTime::from_timestamp(seconds as i64, 0).filter(|_| seconds.is_finite())
}

pub(super) fn start_of(time: Time, period_seconds: i64) -> i64 {
    time.timestamp() - time.timestamp().rem_euclid(period_seconds)
}

pub(super) fn start_of_month(time: Time) -> i64 {
    start_of(time, DAY) - i64::from(time.day0()) * DAY
}

pub(super) fn timefmt(call: &mut Call<'_>) -> Result<Value> {
    let format = call.text_or(1, "%FT%TZ")?;
    let text = call.args[0].to_number().and_then(|seconds| {
        let mut text = String::new();
        let formatted = from_seconds(seconds)?.format_with_items(items(format)?);
        write!(text, "{formatted}").ok()?;
        (!text.is_empty()).then_some(text)
    });
    call.work.spend(text.as_ref().map_or(0, String::len))?;
    Ok(text.map_or(Value::Null, |it| Value::text(it.as_bytes())))
}

pub(super) fn parsetime(call: &mut Call<'_>) -> Result<Value> {
    let seconds = parse(call.text(0)?, call.text(1)?);
    Ok(seconds.map_or(Value::Null, |it| Value::Number(it as f64)))
}

fn items(format: &[u8]) -> Option<StrftimeItems<'_>> {
    let format = str::from_utf8(format).ok()?;
    (format.len() <= FORMAT_BYTES_MAX).then(|| StrftimeItems::new_lenient(format))
}

/// Parses a time like C's `strptime`: trailing text is ignored, and fields missing from the format
/// default to midnight on 0 January 1900.
fn parse(text: &[u8], format: &[u8]) -> Option<i64> {
    let mut parsed = Parsed::new();
    parse_and_remainder(&mut parsed, str::from_utf8(text).ok()?, items(format)?).ok()?;
    if let Some(seconds) = parsed.timestamp() {
        return Some(seconds);
    }
    let midnight = |date: NaiveDate| Some(date.and_hms_opt(0, 0, 0)?.and_utc().timestamp());
    let day = match parsed.to_naive_date() {
        Ok(date) => midnight(date)?,
        Err(_) => {
            let short = parsed.year_mod_100();
            let short = short.map(|it| it + if it < 69 { 2000 } else { 1900 });
            let year = parsed.year().or(short).unwrap_or(1900);
            let month = NaiveDate::from_ymd_opt(year, parsed.month().unwrap_or(1), 1)?;
            midnight(month)? + (i64::from(parsed.day().unwrap_or(0)) - 1) * DAY
        }
    };
    let part = |value: Option<u32>| i64::from(value.unwrap_or(0));
    let hour = part(parsed.hour_div_12()) * 12 + part(parsed.hour_mod_12());
    let time = hour * 3600 + part(parsed.minute()) * 60 + part(parsed.second());
    Some(day + time - i64::from(parsed.offset().unwrap_or(0)))
}
