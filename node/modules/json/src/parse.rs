//! An incremental JSON parser: RFC 8259, plus the extensions that each JSON module accepts.

mod pieces;

pub(crate) use pieces::PieceParser;

use crate::builder::Builder;
use crate::number;
use crate::packed::{is_escaped, is_verbatim};
use crate::tree::Document;

/// The origin of a text, which determines the deviations from strict JSON that are accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A client that expects valkey-json: a leading byte order mark is allowed, and a NUL byte ends
    /// the text.
    Valkey,
    /// A client that expects RedisJSON: trailing input is ignored, and numbers that are not 64-bit
    /// integers are normalized to their shortest form. With other sources, numbers keep their text.
    Redis,
    /// A file or another server, which may be more permissive: strings may contain any bytes, and
    /// numbers may have any magnitude.
    Copy,
}

#[derive(Clone, Copy, Debug)]
pub struct Rules {
    pub source: Source,
    /// The maximum nesting depth.
    pub depth: usize,
}

/// Hard limit on nesting depth, regardless of [`Rules`]. It bounds the stack usage of recursive
/// functions.
pub const MAX_DEPTH: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParseErrorKind {
    /// Unexpected end of input.
    End,
    Syntax,
    Utf8,
    /// A number is too large for a double.
    Number,
    Depth,
}

/// The reason why a text is not a valid document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParseError {
    pub kind: ParseErrorKind,
    /// The byte offset at which the error was detected.
    pub at: usize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Value,
    /// After an opening bracket or brace.
    First,
    Name,
    Colon,
    /// After a value.
    After,
    /// Inside a string, whose content so far is in the parser's `string` buffer.
    String {
        name: bool,
    },
}

/// The UTF-8 byte order mark.
const BYTE_ORDER: &[u8] = b"\xef\xbb\xbf";

/// A resumable parser. The caller must pass the same text to every [`step`](Parser::step).
#[derive(Debug)]
pub struct Parser {
    rules: Rules,
    at: usize,
    state: State,
    string: Vec<u8>,
    builder: Builder,
}

/// Returns the number of bytes before the first quote, backslash or control character, and whether
/// those bytes are known to be ASCII.
#[inline(always)]
fn plain_run(bytes: &[u8]) -> (usize, bool) {
    const ONES: u64 = 0x0101_0101_0101_0101;
    const HIGH: u64 = 0x8080_8080_8080_8080;
    let less = |word: u64, than: u8| word.wrapping_sub(ONES * u64::from(than));
    let (words, rest) = bytes.as_chunks();
    let mut all = 0;
    for (number, word) in words.iter().enumerate() {
        let word = u64::from_le_bytes(*word);
        all |= word;
        // Flipping bit 1 maps a quote to 0x20, just above the control characters, so one comparison
        // finds both.
        let quote_or_control = less(word ^ (ONES * 2), 0x21);
        let backslash = less(word ^ (ONES * u64::from(b'\\')), 1);
        let found = (quote_or_control | backslash) & !word & HIGH;
        if found != 0 {
            let run = number * 8 + found.trailing_zeros() as usize / 8;
            return (run, all & HIGH == 0);
        }
    }
    let plain = rest.iter().take_while(|byte| !is_escaped(**byte));
    (words.len() * 8 + plain.count(), false)
}

fn hex4(digits: Option<&[u8]>) -> Option<u32> {
    digits?.iter().try_fold(0, |value, &digit| {
        Some(value * 16 + char::from(digit).to_digit(16)?)
    })
}

impl Parser {
    pub fn new(rules: Rules) -> Parser {
        Parser {
            rules,
            at: 0,
            state: State::Value,
            string: Vec::new(),
            builder: Builder::new(),
        }
    }

    fn error<T>(&self, kind: ParseErrorKind) -> Result<T, ParseError> {
        let at = self.at;
        Err(ParseError { kind, at })
    }

    fn unexpected<T>(&self, text: &[u8]) -> Result<T, ParseError> {
        self.error(if self.at < text.len() {
            ParseErrorKind::Syntax
        } else {
            ParseErrorKind::End
        })
    }

    /// Parses about `budget` bytes. Returns whether the document is complete.
    ///
    /// # Errors
    ///
    /// Fails if the text is not valid JSON or violates the rules.
    pub fn step(&mut self, text: &[u8], budget: usize) -> Result<bool, ParseError> {
        let stop = self.at.saturating_add(budget);
        while self.at < stop {
            if self.state == State::After && self.builder.level() > 0 {
                self.items(text, stop)?;
                if self.at >= stop {
                    break;
                }
            }
            if let State::String { name } = self.state {
                self.string_part(text, stop, name)?;
                continue;
            }
            let is_whole = self.state == State::After && self.builder.level() == 0;
            if is_whole && self.rules.source == Source::Redis {
                return Ok(true);
            }
            let rest = text.get(self.at..).unwrap_or_default();
            if self.at == 0 && rest.starts_with(BYTE_ORDER) && self.rules.source != Source::Redis {
                self.at += BYTE_ORDER.len();
                continue;
            }
            self.at += (rest.iter())
                .take_while(|byte| matches!(byte, b' ' | b'\n' | b'\r' | b'\t'))
                .count();
            let byte = match text.get(self.at).copied() {
                None | Some(0) if is_whole => return Ok(true),
                None => return self.error(ParseErrorKind::End),
                Some(byte) => byte,
            };
            match (self.state, byte) {
                (State::First | State::After, b'}' | b']') if self.builder.level() > 0 => {
                    if self.builder.in_object() != (byte == b'}') {
                        return self.unexpected(text);
                    }
                    self.at += 1;
                    self.builder.end();
                    self.state = State::After;
                }
                (State::After, b',') if self.builder.level() > 0 => {
                    self.at += 1;
                    self.state = self.item();
                }
                (State::First, _) => self.state = self.item(),
                (State::Name, b'"') => {
                    self.at += 1;
                    self.begin_string(text, stop, true)?;
                }
                (State::Colon, b':') => {
                    self.at += 1;
                    self.state = State::Value;
                }
                (State::Value, _) => self.value(text, byte, stop)?,
                _ => return self.unexpected(text),
            }
        }
        Ok(false)
    }

    /// Fast path that parses further items of the open container while there is no whitespace
    /// between tokens. [`step`](Parser::step) resumes wherever it stops.
    fn items(&mut self, text: &[u8], stop: usize) -> Result<(), ParseError> {
        let in_object = self.builder.in_object();
        while self.state == State::After && self.at < stop {
            let Some([b',', next]) = text.get(self.at..self.at + 2) else {
                break;
            };
            let mut next = *next;
            self.at += 1;
            if in_object {
                self.state = State::Name;
                if next != b'"' {
                    break;
                }
                self.at += 1;
                self.begin_string(text, stop, true)?;
                match text.get(self.at..self.at + 2) {
                    Some([b':', byte]) if self.state == State::Colon => next = *byte,
                    _ => break,
                }
                self.at += 1;
            }
            self.state = State::Value;
            if next <= b' ' {
                break;
            }
            self.value(text, next, stop)?;
        }
        Ok(())
    }

    fn item(&self) -> State {
        if self.builder.in_object() {
            State::Name
        } else {
            State::Value
        }
    }

    #[inline(always)]
    fn value(&mut self, text: &[u8], byte: u8, stop: usize) -> Result<(), ParseError> {
        match byte {
            b'"' => {
                self.at += 1;
                return self.begin_string(text, stop, false);
            }
            b'{' | b'[' => {
                if self.builder.level() >= self.rules.depth.min(MAX_DEPTH) {
                    return self.error(ParseErrorKind::Depth);
                }
                self.at += 1;
                self.builder.begin(byte == b'{');
                self.state = State::First;
                return Ok(());
            }
            b'n' => self.word(text, b"null", Builder::null)?,
            b't' => self.word(text, b"true", |builder| builder.bool(true))?,
            b'f' => self.word(text, b"false", |builder| builder.bool(false))?,
            b'-' | b'0'..=b'9' if self.short_number(text) => {}
            b'-' | b'0'..=b'9' => self.number(text)?,
            _ => return self.unexpected(text),
        }
        self.state = State::After;
        Ok(())
    }

    fn word(
        &mut self,
        text: &[u8],
        word: &[u8],
        push: impl FnOnce(&mut Builder),
    ) -> Result<(), ParseError> {
        for byte in word {
            if text.get(self.at) != Some(byte) {
                return self.unexpected(text);
            }
            self.at += 1;
        }
        push(&mut self.builder);
        Ok(())
    }

    fn digits(&mut self, text: &[u8]) -> Result<(), ParseError> {
        let rest = text[self.at..].iter();
        let count = rest.take_while(|byte| byte.is_ascii_digit()).count();
        if count == 0 {
            return self.unexpected(text);
        }
        self.at += count;
        Ok(())
    }

    /// Fast path for a number of at most 17 digits without an exponent. Returns `false` without
    /// consuming input for any other number.
    #[inline(always)]
    fn short_number(&mut self, text: &[u8]) -> bool {
        let is_negative = text[self.at] == b'-';
        let first = self.at + usize::from(is_negative);
        let digits_from = |mut at: usize, mut value: i64| {
            while let Some(digit @ b'0'..=b'9') = text.get(at) {
                value = value.wrapping_mul(10).wrapping_add(i64::from(digit - b'0'));
                at += 1;
            }
            (at, value)
        };
        let (point, whole) = digits_from(first, 0);
        let (end, digits) = match text.get(point) {
            Some(b'.') => digits_from(point + 1, whole),
            _ => (point, whole),
        };
        let is_short = point > first
            && end != point + 1
            && end - first <= 17
            && (text[first] != b'0' || point == first + 1)
            && !matches!(text.get(end), Some(b'e' | b'E'))
            && !(is_negative && digits == 0);
        // RedisJSON normalizes fractions, so leave those to the slow path.
        if !is_short || end > point && self.rules.source == Source::Redis {
            return false;
        }
        let digits = if is_negative { -digits } else { digits };
        match end - point {
            0 => self.builder.int(digits),
            behind => self.builder.decimal(digits, behind as u8 - 1),
        }
        self.at = end;
        true
    }

    fn number(&mut self, text: &[u8]) -> Result<(), ParseError> {
        let start = self.at;
        self.at += usize::from(text[start] == b'-');
        if text.get(self.at) == Some(&b'0') {
            self.at += 1;
            // Reject digits after a leading zero here, so that they are not ignored as trailing
            // input.
            if text.get(self.at).is_some_and(u8::is_ascii_digit) {
                return self.unexpected(text);
            }
        } else {
            self.digits(text)?;
        }
        let mut whole = true;
        if text.get(self.at) == Some(&b'.') {
            self.at += 1;
            self.digits(text)?;
            whole = false;
        }
        let exponent = matches!(text.get(self.at), Some(b'e' | b'E'));
        if exponent {
            self.at += 1;
            self.at += usize::from(matches!(text.get(self.at), Some(b'+' | b'-')));
            self.digits(text)?;
            whole = false;
        }
        let digits = &text[start..self.at];
        let written = std::str::from_utf8(digits).expect("digits are UTF-8");
        if whole && let Ok(value) = written.parse() {
            self.builder.int(value);
            return Ok(());
        }
        let is_suspect = exponent || digits.len() > 300;
        if is_suspect && self.rules.source != Source::Copy && self.is_too_large(digits) {
            self.at = start;
            return self.error(ParseErrorKind::Number);
        }
        if self.rules.source == Source::Redis && !(whole && written.parse::<u64>().is_ok()) {
            let value = number::shortest(number::to_double(digits));
            self.builder.number(value.as_bytes());
        } else {
            self.builder.number(digits);
        }
        Ok(())
    }

    /// Returns whether a number overflows a double. valkey-json also treats `0e999` as an overflow,
    /// and could not load it.
    fn is_too_large(&self, number: &[u8]) -> bool {
        let value = number::to_double(number);
        value.is_infinite()
            || value == 0.0 && self.rules.source == Source::Valkey && number::shift(number) > 308
    }

    /// Parses a whole string if it has no escapes and ends before `stop`; otherwise enters the
    /// incremental string state.
    #[inline(always)]
    fn begin_string(&mut self, text: &[u8], stop: usize, name: bool) -> Result<(), ParseError> {
        let window = &text[self.at..text.len().min(stop.max(self.at + 64))];
        let (run, is_ascii) = plain_run(window);
        if window.get(run) != Some(&b'"') {
            self.string.clear();
            self.state = State::String { name };
            return Ok(());
        }
        let string = &window[..run];
        if !is_ascii {
            self.check_utf8(string)?;
        }
        self.at += run + 1;
        self.end_string(string, name, true);
        Ok(())
    }

    #[inline(always)]
    fn end_string(&mut self, string: &[u8], name: bool, verbatim: bool) {
        if name {
            self.builder.known_name(string, verbatim);
            self.state = State::Colon;
        } else {
            self.builder.known_string(string, verbatim);
            self.state = State::After;
        }
    }

    fn check_utf8(&self, string: &[u8]) -> Result<(), ParseError> {
        if self.rules.source == Source::Copy {
            return Ok(());
        }
        match std::str::from_utf8(string) {
            Ok(_) => Ok(()),
            Err(error) => Err(ParseError {
                kind: ParseErrorKind::Utf8,
                at: self.at + error.valid_up_to(),
            }),
        }
    }

    /// Parses the next part of a string: an unescaped run, one escape, or the closing quote.
    fn string_part(&mut self, text: &[u8], stop: usize, name: bool) -> Result<(), ParseError> {
        let rest = &text[self.at..];
        let window = &rest[..rest.len().min((stop - self.at).saturating_add(4))];
        let (mut run, _) = plain_run(window);
        if run == window.len() && run < rest.len() {
            // Do not split a UTF-8 character, which has at most three continuation bytes.
            let start = (run - 3..=run).rfind(|at| rest[*at] & 0xc0 != 0x80);
            run = start.unwrap_or(run);
        }
        if run > 0 {
            self.check_utf8(&rest[..run])?;
            self.string.extend_from_slice(&rest[..run]);
            self.at += run;
            return Ok(());
        }
        match rest.first() {
            Some(b'"') => {
                self.at += 1;
                let string = std::mem::take(&mut self.string);
                self.end_string(&string, name, is_verbatim(&string));
                Ok(())
            }
            Some(b'\\') => self.escape(text),
            _ => self.unexpected(text),
        }
    }

    fn escape(&mut self, text: &[u8]) -> Result<(), ParseError> {
        let byte = match text.get(self.at + 1) {
            Some(&byte @ (b'"' | b'\\' | b'/')) => byte,
            Some(b'b') => 0x08,
            Some(b'f') => 0x0c,
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b't') => b'\t',
            Some(b'u') => {
                let unit = |at: usize| hex4(text.get(at..at + 4));
                let (mut code, mut len) = (unit(self.at + 2), 6);
                if let Some(high @ 0xd800..0xdc00) = code {
                    let low = unit(self.at + 8)
                        .filter(|low| (0xdc00..0xe000).contains(low))
                        .filter(|_| text[self.at + 6..].starts_with(b"\\u"));
                    code = low.map(|low| 0x10000 + ((high - 0xd800) << 10) + (low - 0xdc00));
                    len = 12;
                }
                let Some(char) = code.and_then(char::from_u32) else {
                    return self.error(ParseErrorKind::Syntax);
                };
                let mut bytes = [0; 4];
                let bytes = char.encode_utf8(&mut bytes).as_bytes();
                self.string.extend_from_slice(bytes);
                self.at += len;
                return Ok(());
            }
            Some(_) => return self.error(ParseErrorKind::Syntax),
            None => return self.error(ParseErrorKind::End),
        };
        self.string.push(byte);
        self.at += 2;
        Ok(())
    }

    /// Returns the document and its nesting depth. Call only after [`step`](Parser::step) has
    /// returned `true`.
    pub fn finish(self) -> (Document, usize) {
        let depth = self.builder.depth();
        (self.builder.build(), depth)
    }
}

/// Parses a document in one call, and returns it with its nesting depth.
///
/// # Errors
///
/// Fails if the text is not valid JSON or violates the rules.
pub fn parse(text: &[u8], rules: Rules) -> Result<(Document, usize), ParseError> {
    let mut parser = Parser::new(rules);
    parser.builder = Builder::for_text(text.len());
    while !parser.step(text, usize::MAX)? {}
    Ok(parser.finish())
}
