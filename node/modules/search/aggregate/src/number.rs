//! Number parsing and formatting.

/// Significant digits of a computed number that is not an integer.
const DIGITS: usize = 12;

/// From this magnitude on, a double cannot represent every integer.
pub const EXACT_INTEGERS_END: f64 = (1_u64 << 53) as f64;

/// Parses the entire input as a number. Leading whitespace is allowed. Returns `None` on overflow.
pub fn parse_number(text: &[u8]) -> Option<f64> {
    let text = str::from_utf8(text.trim_ascii_start()).ok()?;
    let value: f64 = text.parse().ok()?;
    let has_overflowed = value.is_infinite() && text.bytes().any(|it| it.is_ascii_digit());
    (!has_overflowed).then_some(value)
}

/// Formats a computed number for a reply: integers in full, other values with 12 significant
/// digits.
pub fn format_number(value: f64) -> String {
    match value.fract() == 0.0 && value.abs() < i64::MAX as f64 {
        true => (value as i64).to_string(),
        false => format_general(value, DIGITS),
    }
}

/// Like [`format_number`], but with more digits if they are needed to identify the double.
pub fn format_exact(value: f64) -> String {
    let short = format_number(value);
    match short.parse() == Ok(value) {
        true => short,
        false => format!("{value:?}"),
    }
}

/// Returns whether [`format_number`] shows all significant digits of `text`, which parses as
/// `value`.
pub(crate) fn keeps_digits(value: f64, text: &[u8]) -> bool {
    let is_short = text.len() <= DIGITS || text.iter().all(u8::is_ascii_digit);
    if is_short && value.abs() < EXACT_INTEGERS_END {
        true
    } else if value.fract() == 0.0 {
        significant(text).eq(significant(format_number(value).as_bytes()))
    } else {
        significant(text).count() <= DIGITS
    }
}

/// Iterates over the digits of a number's mantissa, without leading and trailing zeros.
fn significant(text: &[u8]) -> impl Iterator<Item = &u8> {
    let mantissa = text.split(|it| b"eE".contains(it)).next().unwrap_or(text);
    let counts = |byte: &u8| matches!(byte, b'1'..=b'9');
    let start = mantissa.iter().position(counts).unwrap_or(0);
    let end = mantissa.iter().rposition(counts).map_or(0, |last| last + 1);
    mantissa[start..end].iter().filter(|it| **it != b'.')
}

/// Formats `value` with `digits` significant digits, like C's `%g`.
pub fn format_general(value: f64, digits: usize) -> String {
    if !value.is_finite() {
        let sign = if value.is_sign_negative() { "-" } else { "" };
        return format!("{sign}{}", if value.is_nan() { "nan" } else { "inf" });
    }
    let last = digits.saturating_sub(1);
    let scientific = format!("{value:.last$e}");
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: isize = exponent.parse().unwrap_or(0);
    match last.checked_add_signed(-exponent) {
        Some(decimals) if exponent >= -4 => trim_zeros(&format!("{value:.decimals$}")).into(),
        _ => format!("{}e{exponent:+03}", trim_zeros(mantissa)),
    }
}

fn trim_zeros(number: &str) -> &str {
    match number.contains('.') {
        true => number.trim_end_matches('0').trim_end_matches('.'),
        false => number,
    }
}
