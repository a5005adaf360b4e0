//! Parses a stored text that arrives in pieces, without ever holding all of it.

use super::{MAX_DEPTH, ParseError, Parser, Rules, Source, State, parse};
use crate::tree::Document;

/// A text up to this length is parsed in one call.
const SHORT_MAX: usize = 16 << 10;

/// These rules do not validate UTF-8, so a piece may end inside a character.
const RULES: Rules = Rules {
    source: Source::Copy,
    depth: MAX_DEPTH,
};

pub(crate) struct PieceParser {
    parser: Parser,
    /// The text that is not parsed yet, after the last byte that is.
    window: Vec<u8>,
    /// The offset of `window` in the text.
    offset: usize,
    /// The result of the last step. Input after the document's end or an error is ignored.
    is_complete: Result<bool, ParseError>,
}

/// Returns whether the parser may need to see what follows `byte`, because it can be part of a
/// number, a literal, an escape, whitespace or the byte order mark.
fn needs_more(byte: u8) -> bool {
    byte.is_ascii_hexdigit() || b"+-.lnrstu\\ \n\r\t\xef\xbb".contains(&byte)
}

impl PieceParser {
    pub fn new() -> PieceParser {
        PieceParser {
            parser: Parser::new(RULES),
            window: Vec::new(),
            offset: 0,
            is_complete: Ok(false),
        }
    }

    pub fn feed(&mut self, piece: &[u8]) {
        if self.is_complete != Ok(false) {
            return;
        }
        self.window.extend_from_slice(piece);
        if self.offset + self.window.len() <= SHORT_MAX {
            return;
        }
        let in_string = matches!(self.parser.state, State::String { .. });
        let held_back = match piece.iter().rev().position(|byte| !needs_more(*byte)) {
            Some(count) => count,
            None if in_string && !self.window[self.parser.at..].contains(&b'\\') => 0,
            None => return,
        };
        let text = &self.window[..self.window.len() - held_back];
        self.is_complete = self.parser.step(text, text.len() - self.parser.at);
        if self.is_complete == Ok(false) {
            // Keep one byte, because the parser accepts a byte order mark at offset 0.
            let parsed = std::mem::replace(&mut self.parser.at, 1) - 1;
            self.window.drain(..parsed);
            self.offset += parsed;
        }
    }

    /// Ends the text. The result is the same as that of [`parse`] for the whole text.
    pub fn finish(mut self) -> Result<Document, ParseError> {
        if self.offset == 0 {
            return parse(&self.window, RULES).map(|(document, _)| document);
        }
        while self.is_complete == Ok(false) {
            self.is_complete = self.parser.step(&self.window, usize::MAX);
        }
        self.is_complete.map_err(|error| ParseError {
            at: self.offset + error.at,
            ..error
        })?;
        Ok(self.parser.finish().0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_does_not_depend_on_the_pieces() {
        let head = format!("[\"{}\",", "x".repeat(SHORT_MAX));
        let tail =
            r#"-12.5e+3,true,false , null,{"a":10,"é,":[ ],"c" :"\\a\"\ud83d\uDE00\n\/"},0] "#;
        let mut tails = vec![tail.into(), b"\xef\xbb\xbf1]".to_vec(), b"1]\0x".to_vec()];
        for at in 0..tail.len() {
            let (before, after) = tail.as_bytes().split_at(at);
            tails.extend([before.to_vec(), [before, &after[1..]].concat()]);
        }
        for tail in tails {
            let whole = parse(&[head.as_bytes(), &tail].concat(), RULES);
            let whole = whole.map(|(document, _)| document.to_text());
            for size in [1, 2, 3, 7, 100] {
                let mut parser = PieceParser::new();
                parser.feed(head.as_bytes());
                tail.chunks(size).for_each(|piece| parser.feed(piece));
                let result = parser.finish().map(|document| document.to_text());
                assert!(result == whole, "{size}: {}", tail.escape_ascii());
            }
        }
    }

    #[test]
    fn parsed_text_is_not_kept() {
        for (open, item, close) in [("[", "12,", "0]"), ("\"", "a", "\"")] {
            let text = [open, &item.repeat(8 * SHORT_MAX), close].concat();
            let mut parser = PieceParser::new();
            for piece in text.as_bytes().chunks(SHORT_MAX + 1) {
                parser.feed(piece);
                assert!(parser.window.len() < 2 * SHORT_MAX);
            }
            assert!(parser.finish().unwrap().to_text() == text.as_bytes());
        }
    }
}
