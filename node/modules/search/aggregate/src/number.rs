//! Number parsing and formatting.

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
        false => format_general(value, 12),
    }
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
