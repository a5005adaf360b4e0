//! Number formatting and parsing for the protocol: canonical integers, and doubles in the shortest
//! form that round-trips.

/// Text of up to `N` bytes, stored inline. Appending more panics.
#[derive(Clone, Copy)]
pub struct Text<const N: usize> {
    bytes: [u8; N],
    len: u8,
}

/// The decimal text of an integer.
pub type IntText = Text<20>;
/// The decimal text of a double.
pub type DoubleText = Text<32>;

impl<const N: usize> Text<N> {
    #[inline]
    pub fn new(bytes: &[u8]) -> Self {
        let mut text = Text {
            bytes: [0; N],
            len: 0,
        };
        text.push(bytes);
        text
    }

    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.to_vec()
    }

    #[inline]
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes[usize::from(self.len)..][..bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len() as u8;
    }

    /// Appends an integer. Needs room for 20 digits.
    #[inline]
    pub fn push_u64(&mut self, value: u64) {
        self.len = format_integer(false, value).put(&mut self.bytes, usize::from(self.len)) as u8;
    }

    /// Writes the text at offset `at` and returns the offset after it. Overwrites `N` bytes,
    /// because a copy of a fixed size is cheaper.
    #[inline(always)]
    pub(crate) fn put(&self, to: &mut [u8], at: usize) -> usize {
        to[at..at + N].copy_from_slice(&self.bytes);
        at + usize::from(self.len)
    }

    /// Appends `scaled / 10^places` with exactly `places` decimal places.
    pub fn push_fixed(&mut self, scaled: u64, places: usize) {
        let digits = format_integer(false, scaled);
        let (whole, fraction) = digits.split_at(digits.len().saturating_sub(places));
        self.push(if whole.is_empty() { b"0" } else { whole });
        if places > 0 {
            self.push(b".");
            (fraction.len()..places).for_each(|_| self.push(b"0"));
            self.push(fraction);
        }
    }
}

impl<const N: usize> std::ops::Deref for Text<N> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl<const N: usize> AsRef<[u8]> for Text<N> {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        self.as_bytes()
    }
}

/// Splits a number below 10^8 into eight digits, one per byte, starting in the lowest byte. Each
/// step halves all lanes at once, dividing by a multiplication and a shift.
#[inline]
fn eight_digits(value: u64) -> u64 {
    let fours = (value / 10_000) | ((value % 10_000) << 32);
    let high = ((fours * 10_486) >> 20) & 0x0000_007f_0000_007f;
    let twos = high | ((fours - high * 100) << 16);
    let high = ((twos * 103) >> 10) & 0x000f_000f_000f_000f;
    high | ((twos - high * 10) << 8)
}

/// Assembles the text in registers. Writing it to memory piece by piece would stall the copy that
/// follows.
#[inline(always)]
pub(crate) fn format_integer(is_negative: bool, magnitude: u64) -> IntText {
    const E8: u64 = 100_000_000;
    const E16: u64 = E8 * E8;
    let ascii = |digits: u64| digits | u64::from_le_bytes(*b"00000000");
    let (head, len) = short_digits(match magnitude {
        ..E8 => magnitude,
        E8..E16 => magnitude / E8,
        E16.. => magnitude / E16,
    });
    let (mut low, mut high, mut len) = (u128::from(u64::from_le_bytes(head)), 0, u32::from(len));
    if magnitude >= E8 {
        let (mut rest, head_bits) = (u128::from(ascii(eight_digits(magnitude % E8))), len * 8);
        if magnitude >= E16 {
            rest = (rest << 64) | u128::from(ascii(eight_digits(magnitude / E8 % E8)));
            (high, len) = ((rest >> (128 - head_bits)) as u32, len + 8);
        }
        (low, len) = (low | (rest << head_bits), len + 8);
    }
    if is_negative {
        high = (high << 8) | (low >> 120) as u32;
        (low, len) = ((low << 8) | u128::from(b'-'), len + 1);
    }
    let mut text = IntText::new(&low.to_le_bytes());
    text.push(&high.to_le_bytes());
    text.len = len as u8;
    text
}

/// Returns the digits of a value below 100,000,000, at the start of the array, and their number.
#[inline]
pub(crate) fn short_digits(value: u64) -> ([u8; 8], u8) {
    let digits = eight_digits(value);
    // Skip the leading zeros, but never the last digit.
    let zeros = (digits | (1 << 56)).trailing_zeros() / 8;
    let text = (digits | u64::from_le_bytes(*b"00000000")) >> (zeros * 8);
    (text.to_le_bytes(), 8 - zeros as u8)
}

#[inline]
pub fn format_i64(value: i64) -> IntText {
    format_integer(value < 0, value.unsigned_abs())
}

/// Parses an integer in canonical form: no spaces, plus sign, leading zeros or `-0`. Accepted input
/// formats back to identical bytes, so such a string can be stored as an integer.
#[inline]
pub fn parse_i64(text: &[u8]) -> Option<i64> {
    let (negative, digits) = match text {
        [b'-', rest @ ..] => (true, rest),
        _ => (false, text),
    };
    match digits {
        [b'0'] if !negative => return Some(0),
        [b'1'..=b'9', ..] if digits.len() <= 19 => {}
        _ => return None,
    }
    let mut value: u64 = 0;
    for &b in digits {
        let d = b.wrapping_sub(b'0');
        if d > 9 {
            return None;
        }
        // Cannot overflow: 19 digits are below 10^19, which fits in a `u64`.
        value = value * 10 + u64::from(d);
    }
    if negative {
        (value <= 1 << 63).then(|| (value as i64).wrapping_neg())
    } else {
        i64::try_from(value).ok()
    }
}

/// Returns the integer that [`format_double`] writes for `value`, if it writes one.
#[inline]
pub(crate) fn as_integer(value: f64) -> Option<i64> {
    let integer = value as i64;
    // Comparing the bits excludes -0.
    let is_exact = (integer as f64).to_bits() == value.to_bits();
    (is_exact && integer.unsigned_abs() <= 1 << 62).then_some(integer)
}

/// Formats a double like Valkey's `addReplyDouble` and score conversions. Integral values are
/// written as integers. Other values use the shortest digits that round-trip, in scientific
/// notation where that is shorter.
pub fn format_double(value: f64) -> DoubleText {
    match as_integer(value) {
        Some(integer) => Text::new(&format_i64(integer)),
        None => format_shortest(value),
    }
}

/// Returns `true` if `text` is a short decimal fraction that [`format_double`] would reproduce from
/// its value. Up to 15 digits always survive the conversion to a double.
#[inline]
pub fn is_short_fraction(text: &[u8]) -> bool {
    let text = text.strip_prefix(b"-").unwrap_or(text);
    if text.len() > 16 {
        return false;
    }
    match text.split_at(text.iter().take_while(|b| b.is_ascii_digit()).count()) {
        ([b'0'] | [b'1'..=b'9', ..], [b'.', fraction @ .., b'1'..=b'9']) => {
            fraction.len() < 6 && fraction.iter().all(u8::is_ascii_digit)
        }
        _ => false,
    }
}

/// Returns all digits of a positive double that may lie exactly halfway between two shortest forms.
/// Such a number has 17 or 18 digits, of which the last is a 5 in its fraction.
fn halfway_digits(value: f64) -> Option<u64> {
    let significand = (value.to_bits() & ((1 << 52) - 1)) | (1 << 52);
    let zeros = significand.trailing_zeros();
    let places = 1075u32.checked_sub((value.to_bits() >> 52) as u32 + zeros);
    let scale = 5u64.pow(places.filter(|places| (1..=25).contains(places))?);
    let digits = (significand >> zeros).checked_mul(scale)?;
    (10u64.pow(16)..10u64.pow(18))
        .contains(&digits)
        .then_some(digits)
}

/// Formats a double with the shortest digits that round-trip, even if it is integral, like Valkey's
/// `fpconv_dtoa`.
pub fn format_shortest(value: f64) -> DoubleText {
    with_shortest(value, Text::new)
}

/// Passes the text of [`format_shortest`] to `then`, which saves a copy.
#[inline]
pub(crate) fn with_shortest<R>(value: f64, then: impl FnOnce(&[u8]) -> R) -> R {
    if value.is_nan() {
        return then(b"nan");
    }
    let (mut buffer, size) = (zmij::Buffer::new(), value.abs());
    let (text, halfway) = (buffer.format(value), halfway_digits(size));
    let has_same_layout = (1e-3..1e4).contains(&size) || size == 0.0 || size.is_infinite();
    if has_same_layout && halfway.is_none() || is_short_fraction(text.as_bytes()) {
        return then(text.strip_suffix(".0").unwrap_or(text).as_bytes());
    }
    then(&rearrange(text, halfway))
}

/// Converts a finite, nonzero number from the layout of `zmij` to that of `fpconv_dtoa`.
fn rearrange(text: &str, halfway: Option<u64>) -> DoubleText {
    let mut out = Text::new(b"");
    // The value is `number × 10^k`.
    let (mut number, mut k, mut is_fraction) = (0, 0, false);
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            b'-' => out.push(b"-"),
            b'.' => is_fraction = true,
            b'e' => {
                k += text[at + 1..].parse().unwrap_or(0);
                break;
            }
            _ => {
                number = number * 10 + u64::from(byte - b'0');
                k -= i32::from(is_fraction);
            }
        }
    }
    while number.is_multiple_of(10) {
        (number, k) = (number / 10, k + 1);
    }
    // `zmij` rounds ties to even, but replies and digests round them up.
    number += u64::from(halfway.is_some_and(|digits| digits / 10 == number));
    let count = number.ilog10() as i32 + 1;
    let exponent = k + count - 1;
    if k >= 0 && exponent < count + 7 {
        out.push_u64(number);
        (0..k).for_each(|_| out.push(b"0"));
    } else if k < 0 && (k > -7 || exponent.abs() < 4) {
        out.push_fixed(number, k.unsigned_abs() as usize);
    } else {
        out.push_fixed(number, count as usize - 1);
        out.push(if exponent < 0 { b"e-" } else { b"e+" });
        out.push(&format_i64(exponent.abs().into()));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_round_trip() {
        for v in [
            0,
            1,
            -1,
            9,
            10,
            99,
            100,
            101,
            12345,
            i64::MAX,
            i64::MIN,
            -10,
            1_000_000,
        ] {
            let text = format_i64(v);
            assert_eq!(text.as_bytes(), v.to_string().as_bytes());
            assert_eq!(parse_i64(text.as_bytes()), Some(v));
        }
    }

    #[test]
    fn only_canonical_integers_parse() {
        for bad in [
            "",
            "-",
            "-0",
            "00",
            "01",
            "+1",
            " 1",
            "1 ",
            "1a",
            "9223372036854775808",
            "-9223372036854775809",
        ] {
            assert_eq!(parse_i64(bad.as_bytes()), None, "{bad:?}");
        }
        assert_eq!(parse_i64(b"99999999999999999999"), None);
    }

    #[test]
    fn doubles_look_as_in_valkey() {
        for (v, text) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (1.0, "1"),
            (-17.0, "-17"),
            (1.5, "1.5"),
            (0.1, "0.1"),
            (2.71825, "2.71825"),
            (1e20, "1e+20"),
            (1e21, "1e+21"),
            (1.7976931348623157e308, "1.7976931348623157e+308"),
            (5e-324, "5e-324"),
            (0.000001, "0.000001"),
            (0.0000001, "1e-7"),
            (0.00012345678, "1.2345678e-4"),
            (f64::INFINITY, "inf"),
            (f64::NEG_INFINITY, "-inf"),
            (f64::NAN, "nan"),
        ] {
            assert_eq!(format_double(v).as_bytes(), text.as_bytes());
        }
    }

    fn plain_double(value: f64) -> String {
        if value.is_nan() {
            return "nan".into();
        }
        if value.is_infinite() {
            return if value > 0.0 { "inf" } else { "-inf" }.into();
        }
        if value == 0.0 {
            return if value.is_sign_negative() { "-0" } else { "0" }.into();
        }
        if value.abs() <= (i64::MAX / 2) as f64 && value.trunc() == value {
            return (value as i64).to_string();
        }
        plain_shortest(value)
    }

    fn plain_shortest(value: f64) -> String {
        if !value.is_finite() || value == 0.0 {
            return plain_double(value);
        }
        // Rust prints the shortest digits that round-trip; only the layout differs.
        let scientific = format!("{:e}", value.abs());
        let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
        let exponent: i32 = exponent.parse().unwrap_or(0);
        let digits: String = mantissa.chars().filter(|c| *c != '.').collect();
        let count = digits.len() as i32;
        let k = exponent - (count - 1);
        let mut out = String::with_capacity(24);
        if value < 0.0 {
            out.push('-');
        }
        let magnitude = exponent.abs();
        if k >= 0 && magnitude < count + 7 {
            out.push_str(&digits);
            out.extend(std::iter::repeat_n('0', k as usize));
        } else if k < 0 && (k > -7 || magnitude < 4) {
            let point = count + k;
            if point <= 0 {
                out.push_str("0.");
                out.extend(std::iter::repeat_n('0', (-point) as usize));
                out.push_str(&digits);
            } else {
                let (whole, fraction) = digits.split_at(point as usize);
                out.push_str(whole);
                out.push('.');
                out.push_str(fraction);
            }
        } else {
            let (first, rest) = digits.split_at(1);
            out.push_str(first);
            if !rest.is_empty() {
                out.push('.');
                out.push_str(rest);
            }
            out.push('e');
            out.push(if exponent < 0 { '-' } else { '+' });
            out.push_str(&magnitude.to_string());
        }
        out
    }

    fn random_bits() -> impl FnMut() -> u64 {
        let mut state = 0x9e37_79b9_7f4a_7c15u64;
        move || {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state
        }
    }

    #[test]
    fn integers_match_the_standard_library() {
        let mut random = random_bits();
        let powers = (0..20).flat_map(|n| [10u64.pow(n) - 1, 10u64.pow(n)]);
        let others = (0..50_000).map(|_| random() >> (random() % 64));
        for n in powers.chain(0..10_000).chain(others) {
            let mut text = IntText::new(b"");
            text.push_u64(n);
            assert_eq!(*text, *n.to_string().as_bytes());
            for n in [n as i64, (n as i64).wrapping_neg()] {
                assert_eq!(*format_i64(n), *n.to_string().as_bytes());
            }
        }
    }

    #[test]
    fn doubles_match_the_plain_implementation() {
        let check = |value: f64| {
            for value in [value, -value, value.next_up(), value.next_down()] {
                let show = |text: DoubleText| String::from_utf8(text.into_bytes()).unwrap();
                assert_eq!(show(format_double(value)), plain_double(value));
                assert_eq!(show(format_shortest(value)), plain_shortest(value));
            }
        };
        (0..2048).for_each(|exponent| check(f64::from_bits(exponent << 52)));
        (-324..309).for_each(|exponent| check(format!("1e{exponent}").parse().unwrap()));
        let mut random = random_bits();
        for _ in 0..30_000 {
            check(f64::from_bits(random()));
            let digits = (random() >> (random() % 64)) as f64;
            check(digits * 10f64.powi((random() % 12) as i32));
            check(digits / 10f64.powi((random() % 24) as i32));
            // Many of these lie halfway between two shortest forms.
            check(digits / f64::from(1 << (random() % 30)));
        }
    }

    #[test]
    fn short_fractions_are_reproduced() {
        let (mut random, mut short) = (random_bits(), 0);
        for _ in 0..200_000 {
            let mut text = (random() >> (random() % 64)).to_string();
            text.insert(random() as usize % (text.len() + 1), '.');
            let prefix = ["", "", "-", "+", "0", "0.00000"][random() as usize % 6];
            let text = format!(
                "{prefix}{text}{}",
                ["", "", "0", "e1"][random() as usize % 4]
            );
            if is_short_fraction(text.as_bytes()) {
                assert_eq!(plain_double(text.parse().unwrap()), text);
                short += 1;
            }
        }
        assert!(short > 10_000, "{short}");
        assert!(!is_short_fraction(b"0.0000001"));
    }
}
