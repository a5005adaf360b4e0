//! Parser for RedisJSON paths. A path that does not start with `$.` or `$[` is a legacy path: it
//! selects one value, and is normalized by prepending `$`.

use super::{Dialect, Fault, MAX_NESTED, Operator, Path, Step, Term, Test};
use crate::builder::Builder;
use crate::tree::Document;
use holdfast_resp::quoting::excerpt;

/// Normalizes a path to start with `$`. Also returns whether it already did.
pub fn whole(text: &[u8]) -> (Vec<u8>, bool) {
    match text {
        [b'$'] | [b'$', b'.' | b'[', ..] => (text.to_vec(), true),
        b"." => (b"$".to_vec(), false),
        [b'.', ..] => ([b"$", text].concat(), false),
        _ => ([b"$.", text].concat(), false),
    }
}

pub fn parse(text: &[u8]) -> Result<Path, Fault> {
    let (whole, many) = whole(text);
    let mut reader = Reader {
        text: &whole,
        at: 1,
        nested: 0,
    };
    let steps = reader.steps().filter(|_| reader.at == whole.len());
    let Some(steps) = steps else {
        let (before, after) = whole.split_at(reader.at.min(whole.len()));
        let (before, after) = (excerpt(before), excerpt(after));
        let place = if after.is_empty() {
            format!("\"{before} <<<<----\"")
        } else {
            format!("\"{before} ---->>>> {after}\"")
        };
        return Err(format!(
            "Error occurred on position {}, {place}, expected one of the following: a value, a path.",
            reader.at
        )
        .into());
    };
    let dialect = Dialect::Redis;
    Ok(Path {
        dialect,
        many,
        steps,
    })
}

/// A recursive-descent parser. On a syntax error, its methods return `None` and leave `at` at the
/// error.
struct Reader<'a> {
    text: &'a [u8],
    at: usize,
    nested: usize,
}

fn is_literal(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-_`~+#%$^/:".contains(&byte)
}

impl Reader<'_> {
    fn peek(&self) -> Option<u8> {
        self.text.get(self.at).copied()
    }

    fn skip_spaces(&mut self) {
        while self.peek() == Some(b' ') {
            self.at += 1;
        }
    }

    /// Consumes `token` and any spaces before it, if the token is next.
    fn take(&mut self, token: &[u8]) -> bool {
        let start = self.at;
        self.skip_spaces();
        let found = self.text[self.at..].starts_with(token);
        self.at = if found { self.at + token.len() } else { start };
        found
    }

    fn expect(&mut self, token: &[u8]) -> Option<()> {
        self.take(token).then_some(())
    }

    /// Parses the steps after `$` or `@`, stopping at the first input that cannot start a step.
    fn steps(&mut self) -> Option<Vec<Step>> {
        self.nested += 1;
        if self.nested > MAX_NESTED {
            return None;
        }
        let mut steps = Vec::new();
        if let Some(name) = self.literal() {
            steps.push(Step::Name(name));
        } else if self.take(b"*") {
            steps.push(Step::All);
        }
        loop {
            if self.take(b"..") {
                steps.push(Step::Descend);
            } else if !self.take(b".") {
                if !self.take(b"[") {
                    break;
                }
                steps.push(self.bracket()?);
                continue;
            }
            if let Some(name) = self.literal() {
                steps.push(Step::Name(name));
            } else if self.take(b"*") {
                steps.push(Step::All);
            } else {
                self.expect(b"[")?;
                steps.push(self.bracket()?);
            }
        }
        let end = self.at;
        self.skip_spaces();
        if self.at < self.text.len() {
            self.at = end;
        }
        self.nested -= 1;
        Some(steps)
    }

    fn literal(&mut self) -> Option<Vec<u8>> {
        let start = self.at;
        self.skip_spaces();
        let rest = &self.text[self.at..];
        let len = rest.iter().take_while(|byte| is_literal(**byte)).count();
        if len == 0 {
            self.at = start;
            return None;
        }
        self.at += len;
        Some(rest[..len].to_vec())
    }

    fn bracket(&mut self) -> Option<Step> {
        self.skip_spaces();
        let step = match self.peek()? {
            b'*' => {
                self.at += 1;
                Step::All
            }
            b'?' => {
                self.at += 1;
                Step::Filter {
                    test: self.filter()?,
                    in_array: false,
                }
            }
            b'\'' | b'"' => {
                let mut names = vec![self.string()?];
                while self.take(b",") {
                    names.push(self.string()?);
                }
                match names.len() {
                    1 => Step::Name(names.remove(0)),
                    _ => Step::Names(names),
                }
            }
            b':' => self.slice(None)?,
            _ => {
                let first = self.number()?;
                self.skip_spaces();
                if self.peek() == Some(b':') {
                    self.slice(Some(first))?
                } else {
                    let mut all = vec![first];
                    while self.take(b",") {
                        all.push(self.number()?);
                    }
                    match all.len() {
                        1 => Step::Index(first),
                        _ => Step::Indexes(all),
                    }
                }
            }
        };
        self.expect(b"]")?;
        Some(step)
    }

    fn slice(&mut self, start: Option<i64>) -> Option<Step> {
        self.expect(b":")?;
        self.skip_spaces();
        let end = match self.peek()? {
            b':' | b']' => None,
            _ => Some(self.number()?),
        };
        let mut step = 1;
        if self.take(b":") {
            self.skip_spaces();
            if self.peek() != Some(b']') {
                step = self.number().filter(|step| *step > 0)?;
            }
        }
        Some(Step::Slice { start, end, step })
    }

    fn number(&mut self) -> Option<i64> {
        self.skip_spaces();
        let start = self.at;
        self.at += usize::from(self.peek() == Some(b'-'));
        let digits = self.at;
        while self.peek().is_some_and(|byte| byte.is_ascii_digit()) {
            self.at += 1;
            if self.text[digits] == b'0' {
                break;
            }
        }
        let number = std::str::from_utf8(&self.text[start..self.at]).ok()?;
        number.parse().ok()
    }

    fn string(&mut self) -> Option<Vec<u8>> {
        self.skip_spaces();
        let quote = self.peek().filter(|byte| matches!(byte, b'\'' | b'"'))?;
        self.at += 1;
        let mut out = Vec::new();
        loop {
            match self.peek()? {
                byte if byte == quote => {
                    self.at += 1;
                    return Some(out);
                }
                b'\\' => {
                    let next = *self.text.get(self.at + 1)?;
                    if next != b'\\' && next != quote {
                        return None;
                    }
                    out.push(next);
                    self.at += 2;
                }
                byte => {
                    out.push(byte);
                    self.at += 1;
                }
            }
        }
    }

    fn filter(&mut self) -> Option<Test> {
        self.nested += 1;
        if self.nested > MAX_NESTED {
            return None;
        }
        let mut any = Vec::new();
        loop {
            let mut all = vec![self.test()?];
            while self.take(b"&&") {
                all.push(self.test()?);
            }
            any.push(if all.len() == 1 {
                all.remove(0)
            } else {
                Test::All(all)
            });
            if !self.take(b"||") {
                break;
            }
        }
        self.nested -= 1;
        Some(if any.len() == 1 {
            any.remove(0)
        } else {
            Test::Any(any)
        })
    }

    fn test(&mut self) -> Option<Test> {
        if self.take(b"(") {
            let test = self.filter()?;
            self.expect(b")")?;
            return Some(test);
        }
        let left = self.term()?;
        for (token, operator) in [
            (&b">="[..], Operator::GreaterOrEqual),
            (b">", Operator::Greater),
            (b"<=", Operator::LessOrEqual),
            (b"<", Operator::Less),
            (b"==", Operator::Equal),
            (b"!=", Operator::NotEqual),
            (b"=~", Operator::Matches),
        ] {
            if self.take(token) {
                return Some(Test::Compare(left, operator, self.term()?));
            }
        }
        Some(Test::Exists(left))
    }

    fn term(&mut self) -> Option<Term> {
        if self.take(b"@") {
            return self.steps().map(Term::Item);
        }
        if self.take(b"$") {
            return self.steps().map(Term::Root);
        }
        let mut builder = Builder::new();
        if self.take(b"true") {
            builder.bool(true);
        } else if self.take(b"false") {
            builder.bool(false);
        } else if self.take(b"null") {
            builder.null();
        } else {
            self.skip_spaces();
            if matches!(self.peek()?, b'\'' | b'"') {
                builder.string(&self.string()?);
            } else {
                return self.decimal();
            }
        }
        Some(Term::Value(builder.build()))
    }

    fn decimal(&mut self) -> Option<Term> {
        let start = self.at;
        let whole = self.number();
        if self.peek() == Some(b'.') {
            self.at += 1;
            let digits = self.at;
            while self.peek().is_some_and(|byte| byte.is_ascii_digit()) {
                self.at += 1;
            }
            if self.at == digits {
                return None;
            }
        }
        let text = &self.text[start..self.at];
        let mut builder = Builder::new();
        match whole {
            Some(value) if !text.contains(&b'.') => builder.int(value),
            _ => {
                std::str::from_utf8(text).ok()?.parse::<f64>().ok()?;
                builder.number(text);
            }
        }
        let value: Document = builder.build();
        Some(Term::Value(value))
    }
}
