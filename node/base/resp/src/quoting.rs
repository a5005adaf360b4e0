//! The quoting of arguments in inline commands, configuration files and `valkey-cli`.
//!
//! Whitespace separates arguments. Double quotes support the escapes `\n`, `\r`, `\t`, `\b`, `\a`
//! and `\xHH`, and single quotes support only `\'`. One argument may combine quoted and unquoted
//! parts.

pub(crate) fn is_separator(byte: u8) -> bool {
    matches!(byte, 0 | b'\t'..=b'\r' | b' ')
}

/// The most bytes of a client's input that a message repeats.
pub const EXCERPT_BYTES_MAX: usize = 64 << 10;

/// Returns the start of a client's input, for an error or log message. A whole argument could take
/// ten times its size before any limit on the reply applies.
pub fn excerpt(bytes: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(&bytes[..bytes.len().min(EXCERPT_BYTES_MAX)])
}

/// Appends the argument at the start of `input` to `out`. Returns the input after its separator, or
/// `None` if quotes are unbalanced.
pub(crate) fn read_word<'a>(mut input: &'a [u8], out: &mut Vec<u8>) -> Option<&'a [u8]> {
    let mut quote = None;
    loop {
        let byte;
        (byte, input) = match (quote, input) {
            (None, []) => return Some(input),
            (None, [first, rest @ ..]) if is_separator(*first) => return Some(rest),
            (_, [first @ (b'"' | b'\''), rest @ ..]) if quote.is_none_or(|it| it == *first) => {
                (quote, input) = (quote.xor(Some(*first)), rest);
                continue;
            }
            (Some(b'\''), [b'\\', b'\'', rest @ ..]) => (b'\'', rest),
            (Some(b'"'), [b'\\', rest @ ..]) => unescape(rest)?,
            _ => input.split_first().map(|(first, rest)| (*first, rest))?,
        };
        out.push(byte);
    }
}

/// Decodes the escape that follows a backslash. An unknown one stands for its first byte.
fn unescape(input: &[u8]) -> Option<(u8, &[u8])> {
    let digit = |at: usize| Some(char::from(*input.get(at)?).to_digit(16)? as u8);
    let (first, rest) = input.split_first()?;
    Some(match (first, digit(1).zip(digit(2))) {
        (b'x', Some((high, low))) => (high << 4 | low, &input[3..]),
        (b'n', _) => (b'\n', rest),
        (b'r', _) => (b'\r', rest),
        (b't', _) => (b'\t', rest),
        (b'b', _) => (8, rest),
        (b'a', _) => (7, rest),
        _ => (*first, rest),
    })
}

/// Splits a line into arguments as Valkey does. Returns `None` if quotes are unbalanced.
pub fn split_bytes(mut line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut words = Vec::new();
    while let Some(start) = line.iter().position(|it| !is_separator(*it)) {
        let mut word = Vec::new();
        line = read_word(&line[start..], &mut word)?;
        words.push(word);
    }
    Some(words)
}

/// Quotes a string so that [`split_bytes`] parses it back unchanged.
pub fn quote(text: impl AsRef<[u8]>) -> String {
    let mut out = String::from('"');
    for byte in text.as_ref() {
        match byte {
            b'\'' => out.push('\''),
            _ => out.extend(byte.escape_ascii().map(char::from)),
        }
    }
    out + "\""
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_escapes() {
        for (line, expected) in [
            (" a\0b\x0b\x0cc ", Some("a|b|c")),
            (r#"a"b c"'d "e' """#, Some("ab cd \"e|")),
            (r#""\x41\x4g\q\"'\b\a""#, Some("Ax4gq\"'\x08\x07")),
            (r"'\'\n' \n", Some(r"'\n|\n")),
            (r#""a\""#, None),
            (r#""a\"#, None),
            ("'a", None),
        ] {
            let words = split_bytes(line.as_bytes()).map(|it| it.join(&b'|'));
            assert_eq!(words.as_deref(), expected.map(str::as_bytes), "{line}");
        }
    }

    #[test]
    fn every_byte_survives_quoting() {
        let all = Vec::from_iter(0..=255);
        assert_eq!(split_bytes(quote(&all).as_bytes()), Some(vec![all]));
        assert_eq!(quote(b"'\"\\\n\x07\xff"), r#""'\"\\\n\x07\xff""#);
    }
}
