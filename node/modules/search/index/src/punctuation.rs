//! Custom word boundaries, as set by valkey-search's `PUNCTUATION` option.

/// Characters that keep their meaning in a query even if they do not end a document's words.
const OPERATORS: &[u8] = br#""|(){}[]:;*%@$\"#;

/// The bytes that end a word, in addition to ASCII spaces and control characters. They replace all
/// default separators, including the non-ASCII ones.
#[derive(Clone, Debug, PartialEq)]
pub struct Punctuation {
    given: Vec<u8>,
    separators: Box<[bool; 256]>,
}

impl Punctuation {
    pub(crate) fn new(given: &[u8]) -> Punctuation {
        let mut separators = Box::new([false; 256]);
        for byte in given.iter().copied().chain(0..=b' ').chain([0x7f]) {
            separators[usize::from(byte)] = true;
        }
        let given = given.to_vec();
        Punctuation { given, separators }
    }

    /// Returns the option's value.
    pub fn as_bytes(&self) -> &[u8] {
        &self.given
    }

    fn has(&self, byte: u8) -> bool {
        self.separators[usize::from(byte)]
    }

    /// Returns the length of the separator that `text` starts with, if any.
    pub(crate) fn separator(&self, text: &[u8]) -> Option<usize> {
        match text {
            [b'\\', next, ..] if self.has(*next) => None,
            _ => self.has(*text.first()?).then_some(1),
        }
    }

    /// Returns the length of the unquoted word that `query` starts with.
    pub(crate) fn word_len(&self, query: &[u8]) -> usize {
        let mut len = 0;
        loop {
            len += match query[len..] {
                [b'\\', byte, ..] if crate::words::is_escapable(byte) => 2,
                [b'=', b'>', ..] => return len,
                [b'-' | b'~', ..] if len == 0 => return 0,
                [byte, ..] if !self.has(byte) && !OPERATORS.contains(&byte) => 1,
                _ => return len,
            };
        }
    }
}
