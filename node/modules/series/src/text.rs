//! Formats numbers as RedisTimeSeries does.

use holdfast_resp::format_i64;
use holdfast_resp::number::format_shortest;

/// Formats a timestamp for a replicated command.
pub fn time(time: u64) -> Vec<u8> {
    format_i64(time as i64).as_bytes().to_vec()
}

/// Formats a value for a replicated command, so that it round-trips exactly.
pub fn value(value: f64) -> Vec<u8> {
    format_shortest(value).into_bytes()
}

/// From this magnitude on, some integers are written in scientific notation.
const EXACT: f64 = (1u64 << 52) as f64;
/// From this magnitude on, all values are written in scientific notation.
const LARGE: f64 = (1u64 << 56) as f64;

/// Appends a value in the format that RESP2 clients receive: `1.5`, `5E-1`, `1E16`, `NaN`.
pub fn write_value(out: &mut Vec<u8>, value: f64) {
    if value.fract() == 0.0 && value.abs() < EXACT {
        // This includes -0, which is written without a sign.
        return out.extend_from_slice(format_i64(value as i64).as_bytes());
    }
    if !value.is_finite() {
        let text: &[u8] = match value {
            f64::INFINITY => b"Infinity",
            f64::NEG_INFINITY => b"-Infinity",
            _ => b"NaN",
        };
        return out.extend_from_slice(text);
    }
    let mut buffer = ryu::Buffer::new();
    let text = buffer.format_finite(value).as_bytes();
    if (1.0..EXACT).contains(&value.abs()) {
        return out.extend_from_slice(text);
    }
    // Use scientific notation for all other values, except for some large integers.
    let (text, exponent) = match text.iter().position(|it| *it == b'e') {
        Some(at) => {
            let digits = std::str::from_utf8(&text[at + 1..]).unwrap_or_default();
            (&text[..at], digits.parse::<i32>().unwrap_or_default())
        }
        None => (text, 0),
    };
    let text = match text.strip_prefix(b"-") {
        Some(rest) => {
            out.push(b'-');
            rest
        }
        None => text,
    };
    let point = text.iter().position(|it| *it == b'.').unwrap_or(text.len());
    let is_digit = |it: &u8| it.is_ascii_digit();
    let digits: Vec<u8> = text.iter().copied().filter(is_digit).collect();
    let zeros = digits.iter().take_while(|it| **it == b'0').count();
    let end = digits
        .iter()
        .rposition(|it| *it != b'0')
        .map_or(0, |at| at + 1);
    let digits = digits.get(zeros..end).unwrap_or_default();
    let exponent = exponent + point as i32 - zeros as i32 - 1;
    if value.abs() < LARGE && value.abs() >= EXACT && digits.len() as i32 == exponent + 1 {
        return out.extend_from_slice(digits);
    }
    let (first, rest) = digits.split_at(digits.len().min(1));
    out.extend_from_slice(first);
    if !rest.is_empty() {
        out.push(b'.');
        out.extend_from_slice(rest);
    }
    out.push(b'E');
    out.extend_from_slice(format_i64(exponent.into()).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sample values must be formatted as in the replies of RedisTimeSeries 1.12.
    #[test]
    fn values() {
        for (value, expect) in [
            (0.0, "0"),
            (-0.0, "0"),
            (0.5, "5E-1"),
            (0.99999, "9.9999E-1"),
            (-0.0625, "-6.25E-2"),
            (1.5, "1.5"),
            (-1.25, "-1.25"),
            (123456.789, "123456.789"),
            (4.5e15, "4500000000000000"),
            (4503599627370497.0, "4503599627370497"),
            (4.6e15, "4.6E15"),
            (9007199254740992.0, "9007199254740992"),
            (1e16, "1E16"),
            (12345678901234568.0, "12345678901234568"),
            (45035996273704960.0, "4.503599627370496E16"),
            (72057594037927936.0, "7.205759403792794E16"),
            (1.2345678901234567e19, "1.2345678901234567E19"),
            (f64::MAX, "1.7976931348623157E308"),
            (5e-324, "5E-324"),
            (1.23e-18, "1.23E-18"),
            (f64::INFINITY, "Infinity"),
            (f64::NAN, "NaN"),
        ] {
            let mut out = Vec::new();
            write_value(&mut out, value);
            assert_eq!(String::from_utf8_lossy(&out), expect);
        }
    }
}
