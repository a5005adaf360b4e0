//! Parsing of floating-point arguments. Integers are parsed by `holdfast_resp`.

/// Parses a double as Valkey's `getDoubleFromObject` does: decimal or scientific notation, `inf` in
/// any spelling, no spaces around it, no `nan`, no overflow.
pub fn parse_f64(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok()?;
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    if unsigned.eq_ignore_ascii_case("inf") || unsigned.eq_ignore_ascii_case("infinity") {
        return Some(if text.starts_with('-') {
            f64::NEG_INFINITY
        } else {
            f64::INFINITY
        });
    }
    if !unsigned.starts_with(|c: char| c.is_ascii_digit() || c == '.') {
        return None;
    }
    let value: f64 = text.parse().ok()?;
    value.is_finite().then_some(value)
}

/// Returns whether a nonzero number in `text` underflowed to a `value` of zero, as `1e-400` does.
/// Valkey rejects such numbers, even as a replica.
pub fn has_underflowed(text: &[u8], value: f64) -> bool {
    let mut digits = text.iter().take_while(|c| !matches!(c, b'e' | b'E'));
    value == 0.0 && digits.any(|c| matches!(c, b'1'..=b'9'))
}

#[cfg(test)]
mod tests {
    use super::{has_underflowed, parse_f64};

    #[test]
    fn detects_underflow() {
        for (text, expect) in [
            ("0", false),
            ("-0.0", false),
            ("0e5", false),
            ("1e-300", false),
            ("1e-400", true),
            ("-0.1E-400", true),
        ] {
            let value = parse_f64(text.as_bytes()).expect(text);
            assert_eq!(has_underflowed(text.as_bytes(), value), expect, "{text}");
        }
    }

    #[test]
    fn doubles() {
        for (text, value) in [
            ("1", Some(1.0)),
            ("-1.5e3", Some(-1500.0)),
            (".5", Some(0.5)),
            ("inf", Some(f64::INFINITY)),
            ("-Infinity", Some(f64::NEG_INFINITY)),
            ("nan", None),
            ("", None),
            (" 1", None),
            ("1 ", None),
            ("1e999", None),
            ("abc", None),
        ] {
            assert_eq!(parse_f64(text.as_bytes()), value, "{text:?}");
        }
    }
}
