//! Extracts selected fields from JSON attributes in one pass, without building a document. Skipped
//! values are barely validated.

use super::value::{Value, parse_number};

/// Sets each entry of `fields` to the value of the first member with the corresponding name.
/// Returns `None` if a field is missing, is an object, or is malformed.
pub fn read_fields<'a>(
    object: &'a [u8],
    names: &[Vec<u8>],
    fields: &mut Vec<Option<Value<'a>>>,
) -> Option<()> {
    fields.clear();
    fields.resize(names.len(), None);
    let (mut rest, mut missing, mut before) = (object, names.len(), b'{');
    while missing > 0 {
        expect(&mut rest, std::mem::replace(&mut before, b','))?;
        let name = next_value(&mut rest)?
            .strip_prefix(b"\"")?
            .strip_suffix(b"\"")?;
        expect(&mut rest, b':')?;
        let text = next_value(&mut rest)?;
        let index = names.iter().position(|wanted| wanted == name);
        if let Some(field @ None) = index.map(|index| &mut fields[index]) {
            *field = Some(value(text)?);
            missing -= 1;
        }
    }
    Some(())
}

/// Returns whether a JSON array has an item that satisfies `is_it`. Objects in the array are
/// skipped.
pub fn has_item(array: &[u8], is_it: impl Fn(&Value<'_>) -> bool) -> bool {
    let (mut rest, mut before) = (array, b'[');
    while let Some(text) = expect(&mut rest, before).and_then(|()| next_value(&mut rest)) {
        if value(text).is_some_and(|item| is_it(&item)) {
            return true;
        }
        before = b',';
    }
    false
}

fn expect(rest: &mut &[u8], byte: u8) -> Option<()> {
    *rest = rest.trim_ascii_start().strip_prefix(&[byte])?;
    Some(())
}

/// Consumes the next value, of any type, and returns its text.
fn next_value<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let text = rest.trim_ascii_start();
    let len = match text.first()? {
        b'"' => quoted_len(text)?,
        b'[' | b'{' => nested_len(text)?,
        _ => {
            let is_part = |it: &&u8| it.is_ascii_alphanumeric() || b"+-.".contains(it);
            text.iter().take_while(is_part).count()
        }
    };
    *rest = &text[len..];
    (len > 0).then(|| &text[..len])
}

/// Returns the length of the quoted string at the start of `text`, including quotes. The first byte
/// determines the quote character.
pub fn quoted_len(text: &[u8]) -> Option<usize> {
    let (quote, mut at) = (*text.first()?, 1);
    loop {
        match *text.get(at)? {
            b'\\' => at += 2,
            byte if byte == quote => return Some(at + 1),
            _ => at += 1,
        }
    }
}

/// Returns the length of the array or object at the start of `text`.
fn nested_len(text: &[u8]) -> Option<usize> {
    let (mut at, mut depth) = (1, 1_usize);
    while depth > 0 {
        match text.get(at)? {
            b'"' => at += quoted_len(&text[at..])? - 1,
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            _ => {}
        }
        at += 1;
    }
    Some(at)
}

fn value(text: &[u8]) -> Option<Value<'_>> {
    Some(match text {
        b"null" => Value::Null,
        b"true" => true.into(),
        b"false" => false.into(),
        [b'"', inner @ .., b'"'] if inner.contains(&b'\\') => Value::Owned(unescape(inner).into()),
        [b'"', inner @ .., b'"'] => Value::Text(inner),
        [b'[', ..] => Value::Array(text),
        [b'0'..=b'9' | b'-' | b'+', ..] => Value::Number(parse_number(text)?),
        _ => return None,
    })
}

/// Resolves JSON escapes. An unknown escape yields the byte after the backslash.
pub fn unescape(mut text: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(text.len());
    loop {
        let mut units = Vec::new();
        while let Some(unit) = utf16_unit(text) {
            units.push(unit);
            text = &text[6..];
        }
        plain.extend_from_slice(String::from_utf16_lossy(&units).as_bytes());
        let byte;
        (byte, text) = match text {
            [] => return plain,
            [b'\\', b'b', rest @ ..] => (0x08, rest),
            [b'\\', b'f', rest @ ..] => (0x0c, rest),
            [b'\\', b'n', rest @ ..] => (b'\n', rest),
            [b'\\', b'r', rest @ ..] => (b'\r', rest),
            [b'\\', b't', rest @ ..] => (b'\t', rest),
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => (*byte, rest),
        };
        plain.push(byte);
    }
}

/// Parses a `\uXXXX` escape at the start of `text`.
fn utf16_unit(text: &[u8]) -> Option<u16> {
    let mut digits = text.strip_prefix(b"\\u")?.get(..4)?.iter();
    digits.try_fold(0, |unit, digit| {
        Some(unit << 4 | char::from(*digit).to_digit(16)? as u16)
    })
}
