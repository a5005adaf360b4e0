//! Expression parser. Operators from lowest to highest precedence: `||`, `&&`, `!`, comparisons,
//! `+ -`, `* / %`, `^`.

use indexmap::IndexSet;
use std::hash::RandomState;

use super::{Expression, MATCHED_TERMS, Node, Operator, functions};
use crate::Result;
use crate::args::shown;
use crate::number::parse_number;
use crate::value::Value;

/// Nesting limit, which bounds stack usage in the parser and the evaluator.
const DEPTH_MAX: usize = 64;
const EXPRESSION_BYTES_MAX: usize = 1 << 20;

/// Left-associative operators by precedence level. Within a level, longer tokens come first so that
/// `<=` is not read as `<`.
const LEVELS: [&[(&str, Operator)]; 5] = [
    &[("||", Operator::Or)],
    &[("&&", Operator::And)],
    &[
        ("==", Operator::Equal),
        ("!=", Operator::NotEqual),
        ("<=", Operator::LessOrEqual),
        (">=", Operator::GreaterOrEqual),
        ("<", Operator::Less),
        (">", Operator::Greater),
    ],
    &[("+", Operator::Add), ("-", Operator::Subtract)],
    &[
        ("*", Operator::Multiply),
        ("/", Operator::Divide),
        ("%", Operator::Remainder),
    ],
];
const COMPARISONS: usize = 2;

pub(super) fn expression(text: &[u8]) -> Result<Expression> {
    if text.len() > EXPRESSION_BYTES_MAX {
        return Err("Expression is too long".into());
    }
    let mut parser = Parser {
        text,
        at: 0,
        depth: 0,
        word: 0..0,
        properties: IndexSet::default(),
    };
    let root = parser.level(0)?;
    if parser.peek().is_some() {
        return Err(parser.unexpected());
    }
    let properties = parser.properties.into_iter().collect();
    Ok(Expression { root, properties })
}

struct Parser<'a> {
    text: &'a [u8],
    at: usize,
    depth: usize,
    /// The most recently parsed name, number or string, for error messages.
    word: std::ops::Range<usize>,
    properties: IndexSet<Vec<u8>, RandomState>,
}

impl<'a> Parser<'a> {
    /// Skips whitespace and returns the next byte without consuming it.
    fn peek(&mut self) -> Option<u8> {
        self.run(|it| it.is_ascii_whitespace());
        self.text.get(self.at).copied()
    }

    fn take(&mut self, token: &str) -> bool {
        self.peek();
        let found = self.text[self.at..].starts_with(token.as_bytes());
        self.at += if found { token.len() } else { 0 };
        found
    }

    fn run(&mut self, belongs: impl Fn(u8) -> bool) -> &'a [u8] {
        let rest = &self.text[self.at..];
        let len = rest.iter().take_while(|it| belongs(**it)).count();
        self.at += len;
        &rest[..len]
    }

    fn unexpected(&mut self) -> String {
        self.peek();
        let offset = self.at.min(self.text.len().saturating_sub(1));
        self.take("@");
        let near = match self.run(is_in_name) {
            [] => &self.text[self.word.clone()],
            word => word,
        };
        format!("Syntax error at offset {offset} near '{}'", shown(near))
    }

    fn nested(&mut self, parse: impl FnOnce(&mut Self) -> Result<Node>) -> Result<Node> {
        if self.depth == DEPTH_MAX {
            return Err("Expression is nested too deeply".into());
        }
        self.depth += 1;
        let node = parse(self);
        self.depth -= 1;
        node
    }

    fn level(&mut self, level: usize) -> Result<Node> {
        let Some(operators) = LEVELS.get(level) else {
            return self.power();
        };
        let first = self.level(level + 1)?;
        let mut rest = Vec::new();
        while let Some((_, operator)) = operators.iter().find(|(token, _)| self.take(token)) {
            rest.push((*operator, self.level(level + 1)?));
        }
        Ok(match rest.is_empty() {
            true => first,
            false => Node::Chain(Box::new(first), rest),
        })
    }

    fn power(&mut self) -> Result<Node> {
        let base = self.operand()?;
        if !self.take("^") {
            return Ok(base);
        }
        let exponent = (Operator::Power, self.nested(Self::power)?);
        Ok(Node::Chain(Box::new(base), vec![exponent]))
    }

    fn operand(&mut self) -> Result<Node> {
        if self.take("(") {
            let inner = self.nested(|it| it.level(0))?;
            return self.close().map(|()| inner);
        }
        if self.take("!") {
            let operand = self.nested(|it| it.level(COMPARISONS))?;
            return Ok(Node::Not(Box::new(operand)));
        }
        if self.take("-") {
            return Ok(match self.nested(Self::operand)? {
                Node::Literal(Value::Number(number)) => Node::Literal(Value::Number(-number)),
                other => {
                    let factor = (Operator::Multiply, Node::Literal(Value::Number(-1.0)));
                    Node::Chain(Box::new(other), vec![factor])
                }
            });
        }
        self.take("+");
        match self.peek() {
            Some(b'@') => self.property(),
            Some(quote @ (b'"' | b'\'')) => self.string(quote),
            Some(b'0'..=b'9' | b'.') => self.number(),
            Some(letter) if letter.is_ascii_alphabetic() => self.symbol(),
            _ => Err(self.unexpected()),
        }
    }

    fn close(&mut self) -> Result<()> {
        match self.take(")") {
            true => Ok(()),
            false => Err(self.unexpected()),
        }
    }

    /// Consumes bytes while `belongs` accepts them. Backslash-escaped punctuation and whitespace
    /// are always accepted, and are returned unescaped.
    fn unescaped(&mut self, belongs: impl Fn(u8) -> bool) -> Vec<u8> {
        let (start, mut out) = (self.at, Vec::new());
        loop {
            let (byte, len) = match self.text[self.at..] {
                [b'\\', it, ..] if it.is_ascii_punctuation() || it.is_ascii_whitespace() => (it, 2),
                [it, ..] if belongs(it) => (it, 1),
                _ => break,
            };
            out.push(byte);
            self.at += len;
        }
        self.word = start..self.at;
        out
    }

    fn property(&mut self) -> Result<Node> {
        self.at += 1;
        match self.unescaped(is_in_name) {
            name if name.is_empty() => Err(self.unexpected()),
            name => Ok(Node::Property(self.properties.insert_full(name).0)),
        }
    }

    fn string(&mut self, quote: u8) -> Result<Node> {
        self.at += 1;
        let text = self.unescaped(|it| it != quote);
        if self.at == self.text.len() {
            return Err(self.unexpected());
        }
        self.at += 1;
        Ok(Node::Literal(Value::text(&text)))
    }

    fn number(&mut self) -> Result<Node> {
        let start = self.at;
        self.run(|it| it.is_ascii_digit() || it == b'.');
        if let [b'e' | b'E', b'0'..=b'9', ..] | [b'e' | b'E', b'+' | b'-', b'0'..=b'9', ..] =
            self.text[self.at..]
        {
            self.at += 2;
            self.run(|it| it.is_ascii_digit());
        }
        self.word = start..self.at;
        match parse_number(&self.text[start..self.at]) {
            Some(number) => Ok(Node::Literal(Value::Number(number))),
            None => Err(self.unexpected()),
        }
    }

    fn symbol(&mut self) -> Result<Node> {
        let start = self.at;
        let name = self.run(|it| it.is_ascii_alphanumeric() || it == b'_');
        self.word = start..self.at;
        if !self.take("(") {
            return match name {
                b"NULL" => Ok(Node::Literal(Value::Null)),
                b"inf" => Ok(Node::Literal(Value::Number(f64::INFINITY))),
                _ if self.peek().is_some_and(is_in_name) => Err(self.unexpected()),
                _ => Err(format!("Unknown symbol '{}'", shown(name))),
            };
        }
        let unknown = || format!("Unknown function name '{}'", shown(name));
        let function = functions::find(name).ok_or_else(unknown)?;
        let mut args = Vec::new();
        if function.name == "matched_terms" {
            let (at, _) = self.properties.insert_full(MATCHED_TERMS.to_vec());
            args.push(Node::Property(at));
        }
        if self.peek() != Some(b')') {
            args.push(self.nested(|it| it.level(0))?);
            while self.take(",") {
                args.push(self.nested(|it| it.level(0))?);
            }
        }
        self.close()?;
        function.check_arity(args.len())?;
        Ok(Node::Call(function, args))
    }
}

fn is_in_name(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}
