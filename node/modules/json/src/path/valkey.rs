//! Parser for valkey-json paths: `.a.b[0]` and `$` forms, with quoted names, unions, slices, `*`,
//! `..` and filters.
//!
//! valkey-json evaluates a path while parsing it, so it never reports a syntax error beyond the
//! point where the search ends. To emulate this, a syntax error becomes the last step of the parsed
//! path.

use super::{Dialect, Fault, MAX_NESTED, Operator, Path, Step, Term, Test};
use crate::builder::Builder;
use crate::parse::{Rules, Source, parse as parse_json};
use crate::tree::Document;

const MAX_DESCENTS: usize = 20;

/// Returns whether a byte terminates an unquoted name.
fn ends_name(byte: u8) -> bool {
    matches!(
        byte,
        b'.' | b'['
            | b']'
            | b'('
            | b')'
            | b'<'
            | b'>'
            | b'='
            | b'!'
            | b'\''
            | b'"'
            | b' '
            | b'|'
            | b'&'
    )
}

pub fn parse(text: &[u8]) -> Path {
    // Like a C string, the path ends at a NUL byte.
    let len = text.iter().position(|byte| *byte == 0);
    let text = &text[..len.unwrap_or(text.len())];
    Path {
        dialect: Dialect::Valkey,
        many: text.first() == Some(&b'$'),
        steps: Reader::new(text, 0).path(),
    }
}

/// Returns whether valkey-json lexes `text` as a single token.
fn is_token(text: &[u8]) -> bool {
    const PAIRS: [&[u8]; 7] = [b"..", b"!=", b">=", b"<=", b"==", b"&&", b"||"];
    text.len() == 1 || PAIRS.contains(&text)
}

struct Reader<'a> {
    text: &'a [u8],
    at: usize,
    nested: usize,
    descents: usize,
    /// Whether the previous token was an unbracketed `*`. A filter that follows replaces the `*`
    /// and requires an array.
    after_star: bool,
}

impl<'a> Reader<'a> {
    fn new(text: &'a [u8], nested: usize) -> Reader<'a> {
        Reader {
            text,
            at: 0,
            nested,
            descents: 0,
            after_star: false,
        }
    }

    fn peek(&self) -> Option<u8> {
        self.text.get(self.at).copied()
    }

    fn rest(&self) -> &'a [u8] {
        &self.text[self.at..]
    }

    fn take(&mut self, token: &[u8]) -> bool {
        let found = self.rest().starts_with(token);
        self.at += if found { token.len() } else { 0 };
        found
    }

    fn skip_spaces(&mut self) {
        while self.peek() == Some(b' ') {
            self.at += 1;
        }
    }

    fn expect(&mut self, token: &[u8]) -> Result<(), Fault> {
        self.skip_spaces();
        if self.take(token) {
            Ok(())
        } else {
            Err(Fault::Path)
        }
    }

    fn path(mut self) -> Vec<Step> {
        let mut steps = Vec::new();
        if !self.take(b"$") && !self.rest().starts_with(b"..") {
            self.take(b".");
        }
        while self.at < self.text.len() {
            let begin = self.at;
            if let Err(fault) = self.step(&mut steps) {
                let overlooked = is_token(&self.text[begin..]);
                steps.push(Step::Wrong { fault, overlooked });
                break;
            }
        }
        steps
    }

    fn step(&mut self, steps: &mut Vec<Step>) -> Result<(), Fault> {
        if self.take(b"..") {
            self.descents += 1;
            if self.descents > MAX_DESCENTS {
                return Err(Fault::TooManyDescents);
            }
            steps.push(Step::Descend);
            match self.peek() {
                Some(b'.') => return Err(Fault::Dots),
                Some(b'$') => return Err(Fault::Dollar),
                Some(b'[') | None => return Ok(()),
                Some(_) => return self.key(steps),
            }
        }
        self.take(b".");
        if self.peek() == Some(b'[') {
            self.bracket(steps)?;
            self.skip_spaces();
            return Ok(());
        }
        self.key(steps)
    }

    fn key(&mut self, steps: &mut Vec<Step>) -> Result<(), Fault> {
        if !self.take(b"*") {
            steps.push(Step::Name(self.name()?.to_vec()));
            return Ok(());
        }
        if !self.rest().starts_with(b"..") {
            self.take(b".");
        }
        // A filter already iterates over all items.
        self.after_star = self.rest().starts_with(b"[?");
        if !self.after_star {
            steps.push(Step::All);
        }
        Ok(())
    }

    fn name(&mut self) -> Result<&'a [u8], Fault> {
        let rest = self.rest();
        let len = rest.iter().position(|byte| ends_name(*byte));
        let len = len.unwrap_or(rest.len());
        self.at += len;
        if len == 0 {
            Err(Fault::MemberName)
        } else {
            Ok(&rest[..len])
        }
    }

    fn bracket(&mut self, steps: &mut Vec<Step>) -> Result<(), Fault> {
        self.expect(b"[")?;
        self.skip_spaces();
        match self.peek() {
            None => Err(Fault::EmptyExpression),
            Some(b'*') => {
                self.at += 1;
                self.expect(b"]")?;
                self.skip_spaces();
                if !self.rest().starts_with(b"[?") {
                    steps.push(Step::All);
                }
                Ok(())
            }
            Some(b'\'' | b'"') => {
                let mut names = vec![self.quoted()?];
                self.skip_spaces();
                while self.take(b",") {
                    self.skip_spaces();
                    names.push(self.quoted()?);
                    self.skip_spaces();
                }
                self.expect(b"]")?;
                steps.push(match names.len() {
                    1 => Step::Name(names.remove(0)),
                    _ => Step::Names(names),
                });
                Ok(())
            }
            Some(b'?') => {
                self.at += 1;
                if !self.take(b"(") {
                    return Err(Fault::Path);
                }
                let test = self.any()?;
                self.expect(b")")?;
                self.expect(b"]")?;
                let in_array = std::mem::take(&mut self.after_star);
                steps.push(Step::Filter { test, in_array });
                Ok(())
            }
            Some(b',') => Err(Fault::Path),
            Some(_) => {
                let step = self.indexes()?;
                self.expect(b"]")?;
                steps.push(step);
                Ok(())
            }
        }
    }

    fn indexes(&mut self) -> Result<Step, Fault> {
        let first = match self.peek() {
            Some(b':') => None,
            _ => Some(self.integer()?),
        };
        self.skip_spaces();
        match (self.peek(), first) {
            (Some(b':'), _) => {
                self.at += 1;
                let end = self.bound()?;
                let step = if self.take(b":") { self.bound()? } else { None };
                if step == Some(0) {
                    return Err(Fault::ZeroStep);
                }
                let step = step.unwrap_or(1);
                Ok(Step::Slice {
                    start: first,
                    end,
                    step,
                })
            }
            (Some(b','), Some(first)) => {
                let mut all = vec![first];
                while self.take(b",") {
                    self.skip_spaces();
                    if matches!(self.peek(), Some(b',' | b']')) {
                        return Err(Fault::Path);
                    }
                    all.push(self.integer()?);
                    self.skip_spaces();
                }
                Ok(Step::Indexes(all))
            }
            (_, first) => Ok(Step::Index(first.unwrap_or(0))),
        }
    }

    /// Parses the optional end or step of a slice.
    fn bound(&mut self) -> Result<Option<i64>, Fault> {
        self.skip_spaces();
        if matches!(self.peek(), Some(b']' | b':')) {
            return Ok(None);
        }
        let value = self.integer()?;
        self.skip_spaces();
        Ok(Some(value))
    }

    fn integer(&mut self) -> Result<i64, Fault> {
        let negative = self.take(b"-");
        if !negative {
            self.take(b"+");
        }
        let start = self.at;
        let mut value = 0i64;
        while let Some(digit @ b'0'..=b'9') = self.peek() {
            value = value
                .saturating_mul(10)
                .saturating_add(i64::from(digit - b'0'));
            self.at += 1;
        }
        if self.at == start {
            return Err(Fault::IndexNotNumber);
        }
        Ok(if negative { -value } else { value })
    }

    /// Returns the offset of a string's closing quote.
    fn closing(&self, quote: u8) -> usize {
        let mut at = self.at + 1;
        while at < self.text.len() && self.text[at] != quote {
            at += if self.text[at] == b'\\' { 2 } else { 1 };
        }
        at.min(self.text.len())
    }

    fn quoted(&mut self) -> Result<Vec<u8>, Fault> {
        let quote = match self.peek() {
            Some(quote @ (b'\'' | b'"')) => quote,
            _ => return Err(Fault::Path),
        };
        let end = self.closing(quote);
        let inner = &self.text[self.at + 1..end];
        self.at = (end + 1).min(self.text.len());
        if quote == b'"' {
            let (document, _) =
                parse_json(&[b"\"", inner, b"\""].concat(), RULES).map_err(|_| Fault::Json)?;
            return match document.root().value() {
                crate::Value::String(text) => Ok(text.to_vec()),
                _ => Err(Fault::Json),
            };
        }
        let mut out = Vec::with_capacity(inner.len());
        let mut bytes = inner.iter().copied().peekable();
        while let Some(byte) = bytes.next() {
            let plain = match (byte, bytes.peek()) {
                (b'\\', Some(b'\\')) => b'\\',
                (b'\\', Some(b't')) => b'\t',
                (b'\\', Some(b'b')) => 0x08,
                (b'\\', Some(b'f')) => 0x0c,
                (b'\\', Some(b'n')) => b'\n',
                (b'\\', Some(b'r')) => b'\r',
                (b'\\', Some(b'\'')) => b'\'',
                _ => {
                    out.push(byte);
                    continue;
                }
            };
            bytes.next();
            out.push(plain);
        }
        Ok(out)
    }

    fn any(&mut self) -> Result<Test, Fault> {
        self.nested += 1;
        if self.nested > MAX_NESTED {
            return Err(Fault::PathTooDeep);
        }
        let mut tests = vec![self.all()?];
        self.skip_spaces();
        while self.take(b"||") {
            tests.push(self.all()?);
            self.skip_spaces();
        }
        self.nested -= 1;
        Ok(if tests.len() == 1 {
            tests.remove(0)
        } else {
            Test::Any(tests)
        })
    }

    fn all(&mut self) -> Result<Test, Fault> {
        let mut tests = vec![self.test()?];
        self.skip_spaces();
        while self.take(b"&&") {
            tests.push(self.test()?);
            self.skip_spaces();
        }
        Ok(if tests.len() == 1 {
            tests.remove(0)
        } else {
            Test::All(tests)
        })
    }

    fn test(&mut self) -> Result<Test, Fault> {
        self.skip_spaces();
        if self.take(b"(") {
            let test = self.any()?;
            self.expect(b")")?;
            return Ok(test);
        }
        if !self.take(b"@") {
            let value = self.value()?;
            let operator = self.operator()?.swapped();
            if !self.take(b"@") {
                return Err(Fault::Path);
            }
            self.skip_spaces();
            let mut steps = Vec::new();
            if !matches!(self.peek(), Some(b')' | b'&' | b'|')) {
                steps.push(Step::Name(self.member()?));
                if self.take(b"[") {
                    steps.push(self.member_index()?);
                }
            }
            return Ok(Test::Compare(Term::Item(steps), operator, value));
        }
        if !matches!(self.peek(), Some(b'.' | b'[')) {
            let operator = self.operator()?;
            let value = self.value()?;
            return Ok(Test::Compare(Term::Item(Vec::new()), operator, value));
        }
        let mut steps = vec![Step::Name(self.member()?)];
        self.skip_spaces();
        match self.peek() {
            Some(b'<' | b'>' | b'=' | b'!') => {}
            Some(b'[') => {
                self.at += 1;
                self.skip_spaces();
                if self.take(b"?") {
                    self.skip_spaces();
                    let test = self.element_test()?;
                    let in_array = true;
                    steps.push(Step::Filter { test, in_array });
                    return Ok(Test::Exists(Term::Item(steps)));
                }
                steps.push(self.member_index()?);
            }
            _ => return Ok(Test::Exists(Term::Item(steps))),
        }
        let operator = self.operator()?;
        let value = self.value()?;
        Ok(Test::Compare(Term::Item(steps), operator, value))
    }

    /// Parses `(@ == 1)]`, a nested filter on the elements of a member.
    fn element_test(&mut self) -> Result<Test, Fault> {
        if !self.take(b"(") {
            return Err(Fault::Path);
        }
        let (operator, value);
        if self.take(b"@") {
            operator = self.operator()?;
            value = self.value()?;
        } else {
            value = self.value()?;
            operator = self.operator()?.swapped();
            if !self.take(b"@") {
                return Err(Fault::Path);
            }
        }
        self.expect(b")")?;
        self.expect(b"]")?;
        Ok(Test::Compare(Term::Item(Vec::new()), operator, value))
    }

    fn member_index(&mut self) -> Result<Step, Fault> {
        self.skip_spaces();
        let index = self.integer()?;
        if self.take(b"]") {
            Ok(Step::Index(index))
        } else {
            Err(Fault::Path)
        }
    }

    fn member(&mut self) -> Result<Vec<u8>, Fault> {
        let dot = self.take(b".");
        if self.take(b"[") {
            self.skip_spaces();
            let name = self.quoted()?;
            self.expect(b"]")?;
            return Ok(name);
        }
        if dot {
            Ok(self.name()?.to_vec())
        } else {
            Err(Fault::Path)
        }
    }

    fn operator(&mut self) -> Result<Operator, Fault> {
        self.skip_spaces();
        for (token, operator) in [
            (&b"=="[..], Operator::Equal),
            (b"!=", Operator::NotEqual),
            (b"<=", Operator::LessOrEqual),
            (b">=", Operator::GreaterOrEqual),
            (b"<", Operator::Less),
            (b">", Operator::Greater),
        ] {
            if self.take(token) {
                self.skip_spaces();
                return Ok(operator);
            }
        }
        Err(Fault::Path)
    }

    fn value(&mut self) -> Result<Term, Fault> {
        self.skip_spaces();
        let start = self.at;
        let text = match self.peek() {
            Some(b'$') => return self.other_path(),
            Some(b'\'' | b'"') => {
                let double = self.peek() == Some(b'"');
                let end = self.closing(if double { b'"' } else { b'\'' });
                let inner = &self.text[start + 1..end];
                self.at = (end + 1).min(self.text.len());
                if !double {
                    let mut builder = Builder::new();
                    builder.string(&unescape_json(inner)?);
                    return Ok(Term::Value(builder.build()));
                }
                &self.text[start..self.at]
            }
            Some(b'a'..=b'z' | b'A'..=b'Z') => {
                while self.peek().is_some_and(|byte| byte.is_ascii_alphanumeric()) {
                    self.at += 1;
                }
                let word = &self.text[start..self.at];
                match word {
                    b"null" | b"true" | b"false" => word,
                    [b'n' | b't' | b'f', ..] => return Err(Fault::Identifier),
                    [b'e' | b'E', ..] => return Err(Fault::Json),
                    _ => return Err(Fault::Number),
                }
            }
            _ => {
                while matches!(
                    self.peek(),
                    Some(b'+' | b'-' | b'.' | b'0'..=b'9' | b'e' | b'E')
                ) {
                    self.at += 1;
                }
                if self.at == start {
                    return Err(Fault::Number);
                }
                &self.text[start..self.at]
            }
        };
        let (document, _) = parse_json(text, RULES).map_err(|_| Fault::Json)?;
        Ok(Term::Value(document))
    }

    /// Parses a `$` path inside a filter. It extends to the first term delimiter outside brackets.
    fn other_path(&mut self) -> Result<Term, Fault> {
        let start = self.at;
        while let Some(byte) = self.peek() {
            match byte {
                b'[' => {
                    self.at += 1;
                    loop {
                        match self.peek() {
                            Some(quote @ (b'\'' | b'"')) => {
                                self.at = (self.closing(quote) + 1).min(self.text.len());
                            }
                            Some(b'+' | b'-' | b'0'..=b'9') => self.at += 1,
                            Some(b']') => break,
                            _ => return Err(Fault::Path),
                        }
                    }
                    self.at += 1;
                }
                b']' | b'(' | b')' | b'<' | b'>' | b'=' | b'!' | b'\'' | b'"' | b' ' | b'|'
                | b'&' => break,
                _ => self.at += 1,
            }
        }
        let path = &self.text[start..self.at];
        Ok(Term::Root(Reader::new(path, self.nested).path()))
    }
}

const RULES: Rules = Rules {
    source: Source::Valkey,
    depth: 1,
};

/// Unescapes the contents of a single-quoted string, which supports JSON's escapes plus `\'`.
fn unescape_json(inner: &[u8]) -> Result<Vec<u8>, Fault> {
    let mut json = vec![b'"'];
    for (at, &byte) in inner.iter().enumerate() {
        match byte {
            b'"' => json.extend(b"\\\""),
            b'\\' if inner.get(at + 1) == Some(&b'\'') => {}
            _ => json.push(byte),
        }
    }
    json.push(b'"');
    let (document, _): (Document, usize) = parse_json(&json, RULES).map_err(|_| Fault::Json)?;
    match document.root().value() {
        crate::Value::String(text) => Ok(text.to_vec()),
        _ => Err(Fault::Json),
    }
}
