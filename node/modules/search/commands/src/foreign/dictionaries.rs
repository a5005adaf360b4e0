//! RediSearch's dictionaries, `scdtype00`. They belong to database 0.
//!
//! ```text
//! | dictionary count | (name, word count, (word, unused score) …) … |
//! ```
//!
//! The record that precedes the keys may have no items.

use holdfast_engine::boxed::Item;
use holdfast_rdb::{AuxReader, Translated};

use super::{UNEXPECTED, unterminated};
use crate::definitions::Name;

#[derive(Clone, Copy, Default)]
enum Next {
    #[default]
    Count,
    Name,
    WordCount,
    Word,
    Score,
}

/// Translates one word at a time.
#[derive(Default)]
pub(super) struct Dictionaries {
    next: Next,
    name: Vec<u8>,
    dictionaries_left: u64,
    words_left: u64,
}

impl AuxReader for Dictionaries {
    fn push(&mut self, item: Option<Item<'_>>, out: &mut Translated) -> Result<(), String> {
        let word_or_name = |words_left| {
            if words_left > 0 {
                Next::Word
            } else {
                Next::Name
            }
        };
        self.next = match (self.next, item) {
            (Next::Count | Next::Name, None) if self.dictionaries_left == 0 => return Ok(()),
            (Next::Count, Some(Item::Integer(count))) => {
                self.dictionaries_left = count;
                Next::Name
            }
            (Next::Name, Some(Item::String(name))) if self.dictionaries_left > 0 => {
                self.dictionaries_left -= 1;
                self.name = unterminated(&name)?.to_vec();
                Next::WordCount
            }
            (Next::WordCount, Some(Item::Integer(count))) => {
                self.words_left = count;
                word_or_name(count)
            }
            (Next::Word, Some(Item::String(word))) => {
                self.words_left -= 1;
                out.push_back(Ok(Name::word(&self.name, unterminated(&word)?).text(0, b"")));
                Next::Score
            }
            (Next::Score, Some(Item::Double(_))) => word_or_name(self.words_left),
            _ => return Err(UNEXPECTED.into()),
        };
        Ok(())
    }
}
