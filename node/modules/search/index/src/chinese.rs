//! Chinese tokenization. Chinese has no spaces between words, so each ideograph is indexed as a
//! word, and a query word becomes a phrase.

use std::ops::Range;

use crate::words::split;
use crate::{Language, Schema};

#[derive(Clone, Copy, PartialEq)]
enum Class {
    Ideograph,
    Mark,
    Other,
}

/// Returns the class and byte length of the first character.
fn first(text: &[u8]) -> (Class, usize) {
    let chunk = text[..text.len().min(4)].utf8_chunks().next();
    let Some(letter) = chunk.and_then(|chunk| chunk.valid().chars().next()) else {
        return (Class::Other, 1);
    };
    let class = match u32::from(letter) {
        0x3400..=0x9fff | 0xf900..=0xfaff | 0x2_0000..=0x3_ffff => Class::Ideograph,
        0x2000..=0x206f | 0x3000..=0x303f | 0xff00..=0xff65 if !letter.is_alphanumeric() => {
            Class::Mark
        }
        _ => Class::Other,
    };
    (class, letter.len_utf8())
}

/// Returns whether `text` starts with an ideograph, which is a word on its own.
pub(crate) fn begins_word(text: &[u8]) -> bool {
    first(text).0 == Class::Ideograph
}

/// Consumes the next token (an ideograph, or a run of other letters) from the range `rest` of
/// `text`.
fn next_piece(text: &[u8], rest: &mut Range<usize>) -> Option<Range<usize>> {
    let mut start = rest.start;
    while rest.start < rest.end {
        let (class, len) = first(&text[rest.clone()]);
        if class != Class::Other && start < rest.start {
            break;
        }
        rest.start += len;
        match class {
            Class::Ideograph => break,
            Class::Mark => start = rest.start,
            Class::Other => {}
        }
    }
    (start < rest.start).then_some(start..rest.start)
}

/// Splits a query word into ideographs and runs of other letters.
pub(crate) fn pieces(word: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = 0..word.len();
    std::iter::from_fn(move || Some(&word[next_piece(word, &mut rest)?]))
}

impl Language {
    pub(crate) fn is_chinese(self) -> bool {
        self.name() == "chinese"
    }

    /// Tokenizes `text` and returns the byte range of each word.
    #[inline]
    pub(crate) fn split(self, text: &[u8], schema: &Schema) -> impl Iterator<Item = Range<usize>> {
        let mut words = split(text, schema.punctuation.as_ref());
        let (is_chinese, mut rest) = (self.is_chinese(), 0..0);
        std::iter::from_fn(move || {
            if !is_chinese {
                return words.next();
            }
            loop {
                match next_piece(text, &mut rest) {
                    Some(piece) => return Some(piece),
                    None => rest = words.next()?,
                }
            }
        })
    }
}
