//! Tokenization, and normalization of words and numbers for comparison.

use std::borrow::Cow;
use std::ops::Range;

/// Maximum number of bytes of an argument to quote in an error message.
const SHOWN_BYTES_MAX: usize = 256;

/// Returns whether a byte ends a word when it is not escaped with a backslash.
#[inline]
pub(crate) fn is_separator(byte: u8) -> bool {
    const SEPARATORS: [bool; 256] = {
        let (mut table, mut byte) = ([false; 256], 0_u8);
        while byte < 128 {
            let is_mark = byte.is_ascii_punctuation() && byte != b'_' && byte != b'\\';
            table[byte as usize] = is_mark || is_space(byte);
            byte += 1;
        }
        table
    };
    SEPARATORS[usize::from(byte)]
}

pub(crate) const fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r')
}

/// Returns whether a query can escape this byte with a backslash.
pub(crate) fn is_escapable(byte: u8) -> bool {
    byte.is_ascii_punctuation() || is_space(byte)
}

/// Tokenizes `text` and returns the byte range of each word.
pub(crate) fn split(text: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let start = at + text[at..].iter().position(|byte| !is_separator(*byte))?;
        at = start;
        while let Some(byte) = text.get(at).filter(|byte| !is_separator(**byte)) {
            at += 1 + usize::from(*byte == b'\\');
        }
        at = at.min(text.len());
        Some(start..at)
    })
}

/// Returns a document word in its indexed form: lowercased, without escapes and control characters.
pub(crate) fn normalize<'a>(word: &'a [u8], buffer: &'a mut Vec<u8>) -> &'a [u8] {
    if word
        .iter()
        .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
    {
        return word;
    }
    buffer.clear();
    let mut is_escaped = false;
    for byte in word {
        is_escaped = *byte == b'\\' && !is_escaped;
        if !is_escaped && !byte.is_ascii_control() {
            buffer.push(byte.to_ascii_lowercase());
        }
    }
    if !buffer.is_ascii() {
        *buffer = lower(buffer);
    }
    buffer
}

/// Lowercases text. Bytes that are not valid UTF-8 are left unchanged.
pub(crate) fn lower(text: &[u8]) -> Vec<u8> {
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    let mut lowered = Vec::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        for letter in chunk.valid().chars().flat_map(char::to_lowercase) {
            // Fold final sigma to the ordinary form, since both have the same uppercase letter.
            let letter = if letter == 'ς' { 'σ' } else { letter };
            lowered.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
        }
        lowered.extend_from_slice(chunk.invalid());
    }
    lowered
}

/// Removes escaping backslashes from query text.
pub(crate) fn unescape(mut text: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(text.len());
    loop {
        let (byte, rest) = match text {
            [b'\\', byte, rest @ ..] if is_escapable(*byte) => (byte, rest),
            [byte, rest @ ..] => (byte, rest),
            [] => return plain,
        };
        plain.push(*byte);
        text = rest;
    }
}

/// Parses a decimal number or an infinity. NaN is rejected.
pub(crate) fn number(text: &[u8]) -> Option<f64> {
    let number: f64 = str::from_utf8(text).ok()?.parse().ok()?;
    (!number.is_nan()).then_some(number)
}

/// Formats an argument for an error message: truncated, with line breaks replaced by spaces.
pub(crate) fn shown(text: &[u8]) -> Cow<'_, str> {
    let shown = String::from_utf8_lossy(&text[..text.len().min(SHOWN_BYTES_MAX)]);
    if shown.contains(['\r', '\n']) {
        shown.replace(['\r', '\n'], " ").into()
    } else {
        shown
    }
}
