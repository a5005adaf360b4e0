//! String functions. They operate on bytes, not characters.

use memchr::memmem::Finder;

use super::functions::Call;
use crate::Result;
use crate::args::shown;
use crate::value::Value;

pub(super) fn lower(call: &mut Call<'_>) -> Result<Value> {
    recase(call, <[u8]>::to_ascii_lowercase)
}

pub(super) fn upper(call: &mut Call<'_>) -> Result<Value> {
    recase(call, <[u8]>::to_ascii_uppercase)
}

fn recase(call: &mut Call<'_>, convert: fn(&[u8]) -> Vec<u8>) -> Result<Value> {
    match call.args[0].as_text() {
        Some(_) => Ok(Value::text(&convert(call.text(0)?))),
        None => Ok(Value::Null),
    }
}

pub(super) fn strlen(call: &mut Call<'_>) -> Result<Value> {
    Ok(Value::Number(call.text(0)?.len() as f64))
}

/// Implements `substr`. A negative offset counts from the end; a negative length omits that many
/// bytes from the end.
pub(super) fn substr(call: &mut Call<'_>) -> Result<Value> {
    let (offset, len) = (call.number(1)? as isize, call.number(2)? as isize);
    let text = call.text(0)?;
    let start = usize::try_from(offset).ok();
    let start = start.or(text.len().checked_add_signed(offset));
    let rest = start.and_then(|it| text.get(it..)).unwrap_or_default();
    let len = usize::try_from(len).unwrap_or(rest.len().saturating_add_signed(len));
    Ok(Value::text(&rest[..len.min(rest.len())]))
}

pub(super) fn startswith(call: &mut Call<'_>) -> Result<Value> {
    Ok(Value::truth(call.text(0)?.starts_with(call.text(1)?)))
}

/// Counts occurrences of a substring, including overlapping ones.
pub(super) fn contains(call: &mut Call<'_>) -> Result<Value> {
    let (text, wanted) = (call.text(0)?, call.text(1)?);
    let finder = Finder::new(wanted);
    let (mut from, mut count) = (0, 0.0);
    while let Some(at) = text.get(from..).and_then(|rest| finder.find(rest)) {
        call.work.spend(wanted.len())?;
        from += at + 1;
        count += 1.0;
    }
    Ok(Value::Number(count))
}

/// Splits at any of the separator bytes, trims each part, and omits empty parts.
pub(super) fn split(call: &mut Call<'_>) -> Result<Value> {
    let text = call.text(0)?;
    let separators = byte_set(call.text_or(1, ",")?);
    let stripped = byte_set(call.text_or(2, " ")?);
    let is_kept = |byte: &u8| !stripped[usize::from(*byte)];
    let mut pieces = Vec::new();
    for piece in text.split(|byte| separators[usize::from(*byte)]) {
        let ends = (piece.iter().position(is_kept)).zip(piece.iter().rposition(is_kept));
        if let Some((first, last)) = ends {
            let piece = Value::text(&piece[first..=last]);
            call.work.spend(piece.memory())?;
            pieces.push(piece);
        }
    }
    Ok(Value::List(pieces.into()))
}

fn byte_set(bytes: &[u8]) -> [bool; 256] {
    let mut set = [false; 256];
    bytes.iter().for_each(|it| set[usize::from(*it)] = true);
    set
}

/// Implements `format`. Only `%s` and `%%` are supported.
pub(super) fn format(call: &mut Call<'_>) -> Result<Value> {
    let mut pattern = call.text(0)?.iter().copied();
    let mut args = call.args[1..].iter();
    let mut out = Vec::new();
    while let Some(byte) = pattern.next() {
        if byte != b'%' {
            out.push(byte);
            continue;
        }
        let specifier = pattern.next().ok_or("Bad format string!")?;
        if specifier == b'%' {
            out.push(b'%');
            continue;
        }
        let arg = args.next().ok_or("Not enough arguments for format")?;
        if specifier != b's' {
            return Err("Unknown format specifier passed".into());
        }
        let text = arg.to_text();
        call.work.spend(text.len())?;
        out.extend_from_slice(if arg.is_null() { b"(null)" } else { &text });
    }
    Ok(Value::text(&out))
}

pub(super) fn to_number(call: &mut Call<'_>) -> Result<Value> {
    let value = &call.args[0];
    value.to_number().map(Value::Number).ok_or_else(|| {
        let text = shown(value.as_text().unwrap_or(b"(null)"));
        format!("to_number: cannot convert string '{text}'")
    })
}
