//! Tokenization, and normalization of words and numbers for comparison.

use std::borrow::Cow;
use std::ops::Range;

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

use crate::{Language, Punctuation};

/// Maximum number of bytes of an argument to quote in an error message.
const SHOWN_BYTES_MAX: usize = 256;

/// Returns whether an ASCII byte ends a word when it is not escaped with a backslash.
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

/// Returns the length of the non-ASCII punctuation mark or space that `text` starts with, if any.
/// These characters always end a word, even after a backslash.
#[inline]
fn unicode_separator(text: &[u8]) -> Option<usize> {
    let len = text.first().filter(|byte| **byte >= 0xc0)?.leading_ones() as usize;
    let letter = str::from_utf8(text.get(..len)?).ok()?.chars().next()?;
    // The two zero-width spaces do not have the `White_Space` property.
    let is_space = letter.is_whitespace() || matches!(letter, '\u{200b}' | '\u{feff}');
    (is_space || letter.general_category_group() == GeneralCategoryGroup::Punctuation)
        .then_some(len)
}

/// Returns the length of the separator that `text` starts with, if any.
#[inline]
pub(crate) fn separator(text: &[u8]) -> Option<usize> {
    match is_separator(*text.first()?) {
        true => Some(1),
        false => unicode_separator(text),
    }
}

/// Returns the end of the separator that contains the byte at `at`, if any.
pub(crate) fn separator_end(text: &[u8], at: usize) -> Option<usize> {
    let mut ends =
        (at.saturating_sub(3)..=at).filter_map(|from| Some(from + separator(&text[from..])?));
    ends.find(|end| *end > at)
}

pub(crate) fn has_unicode_separator(text: &[u8]) -> bool {
    (0..text.len()).any(|at| unicode_separator(&text[at..]).is_some())
}

/// Tokenizes `text` and returns the byte range of each word.
pub(crate) fn split(
    text: &[u8],
    punctuation: Option<&Punctuation>,
) -> impl Iterator<Item = Range<usize>> {
    let mut usual = split_at(text, separator);
    let mut custom = punctuation.map(|it| split_at(text, |rest| it.separator(rest)));
    std::iter::from_fn(move || match &mut custom {
        Some(custom) => custom.next(),
        None => usual.next(),
    })
}

/// Splits a query term at non-ASCII separators, and returns the byte range of each piece.
pub(crate) fn pieces(term: &[u8]) -> impl Iterator<Item = Range<usize>> {
    split_at(term, unicode_separator)
}

fn split_at(
    text: &[u8],
    separator: impl Fn(&[u8]) -> Option<usize>,
) -> impl Iterator<Item = Range<usize>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        while let Some(len) = separator(&text[at..]) {
            at += len;
        }
        let start = at;
        while at < text.len() && separator(&text[at..]).is_none() {
            at += 1 + usize::from(text[at] == b'\\' && text.get(at + 1).is_some_and(u8::is_ascii));
        }
        (start < at).then_some(start..at)
    })
}

/// Returns a document word in its indexed form: lowercased by the rules of the index's language,
/// without escapes and control characters.
pub(crate) fn normalize<'a>(
    word: &'a [u8],
    language: Language,
    buffer: &'a mut Vec<u8>,
) -> &'a [u8] {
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
            buffer.push(*byte);
        }
    }
    if buffer.is_ascii() && !language.has_dotless_i() {
        buffer.make_ascii_lowercase();
    } else {
        *buffer = language.lower(buffer);
    }
    buffer
}

impl Language {
    /// Returns whether the lowercase form of `I` is `ı`.
    fn has_dotless_i(self) -> bool {
        self.name() == "turkish"
    }

    /// Lowercases text by the rules of this language.
    pub fn lower(self, text: &[u8]) -> Vec<u8> {
        if !self.has_dotless_i() {
            return lower(text);
        }
        let mut replaced = Vec::with_capacity(text.len());
        for (at, byte) in text.iter().enumerate() {
            // `I` with a combining dot is the decomposed form of `İ`.
            if *byte == b'I' && !text[at + 1..].starts_with("\u{307}".as_bytes()) {
                replaced.extend_from_slice("ı".as_bytes());
            } else {
                replaced.push(*byte);
            }
        }
        lower(&replaced)
    }
}

/// Lowercases text without regard to a language. Bytes that are not valid UTF-8 are left unchanged.
pub(crate) fn lower(text: &[u8]) -> Vec<u8> {
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    let mut lowered = Vec::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        for letter in chunk.valid().chars().flat_map(char::to_lowercase) {
            let letter = match letter {
                // Fold final sigma to the ordinary form, since both have the same uppercase letter.
                'ς' => 'σ',
                // Unicode lowercases `İ` to `i` and a combining dot, which `i` would not match.
                '\u{307}' if lowered.ends_with(b"i") => continue,
                other => other,
            };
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
