//! Parser for `FILTER` expressions.

use holdfast_engine::CmdError;

use super::json::{quoted_len, unescape};
use super::value::{List, Value, parse_number};
use super::{Filter, Operator, Step};

/// Size limits, needed because an expression is parsed recursively and evaluated for every element
/// that a search visits.
const BYTES_MAX: usize = 256 << 10;
const STEPS_MAX: usize = 1024;
const DEPTH_MAX: usize = 128;
/// Maximum length of a string literal. Two literals may be compared once per element.
const TEXT_BYTES_MAX: usize = 8 << 10;

const TOO_LARGE: CmdError = CmdError::Static("ERR FILTER expression is too large");

/// Maximum number of bytes of the expression to quote in an error message.
const SHOWN: usize = 128;

/// The binary operators with their precedences. An operator is listed before any that is a prefix
/// of it.
const OPERATORS: &[(&str, Operator, u8)] = &[
    ("or", Operator::Or, 0),
    ("||", Operator::Or, 0),
    ("and", Operator::And, 1),
    ("&&", Operator::And, 1),
    ("==", Operator::Equal, 2),
    ("!=", Operator::Unequal, 2),
    ("<=", Operator::AtMost, 2),
    ("<", Operator::Less, 2),
    (">=", Operator::AtLeast, 2),
    (">", Operator::Greater, 2),
    ("in", Operator::In, 2),
    ("+", Operator::Add, 3),
    ("-", Operator::Subtract, 3),
    ("**", Operator::Power, 5),
    ("*", Operator::Multiply, 4),
    ("/", Operator::Divide, 4),
    ("%", Operator::Remainder, 4),
];

/// The precedence of `not`, which binds tighter than all binary operators.
const NOT: u8 = 6;

impl Filter {
    pub fn parse(text: &[u8]) -> Result<Filter, CmdError> {
        if text.len() > BYTES_MAX {
            return Err(TOO_LARGE);
        }
        let mut parser = Parser {
            whole: text,
            rest: text.trim_ascii_start(),
            filter: Filter::default(),
        };
        parser.expression(0, 0)?;
        match parser.rest {
            [] => Ok(parser.filter),
            _ => Err(parser.error()),
        }
    }
}

struct Parser<'a> {
    whole: &'a [u8],
    /// The unparsed input, with leading whitespace removed.
    rest: &'a [u8],
    filter: Filter,
}

impl<'a> Parser<'a> {
    fn error(&self) -> CmdError {
        let near = if self.rest.is_empty() {
            self.whole
        } else {
            self.rest
        };
        let printable = |byte: &u8| if byte.is_ascii_control() { b' ' } else { *byte };
        let mut text = b"ERR syntax error in FILTER expression near: ".to_vec();
        text.extend(near.iter().take(SHOWN).map(printable));
        CmdError::text(text)
    }

    fn take(&mut self, len: usize) -> &'a [u8] {
        let (taken, rest) = self.rest.split_at(len);
        self.rest = rest.trim_ascii_start();
        taken
    }

    /// Consumes `word` if it comes next.
    fn eat(&mut self, word: &str) -> bool {
        let is_next = self.rest.starts_with(word.as_bytes());
        if is_next {
            self.take(word.len());
        }
        is_next
    }

    fn expect(&mut self, word: &str) -> Result<(), CmdError> {
        if self.eat(word) {
            Ok(())
        } else {
            Err(self.error())
        }
    }

    fn push(&mut self, step: Step) -> Result<(), CmdError> {
        if self.filter.steps.len() == STEPS_MAX {
            return Err(TOO_LARGE);
        }
        self.filter.steps.push(step);
        Ok(())
    }

    /// Parses an operand and the following operators whose precedence is at least `least`.
    fn expression(&mut self, least: u8, depth: usize) -> Result<(), CmdError> {
        if depth > DEPTH_MAX {
            return Err(TOO_LARGE);
        }
        self.operand(depth)?;
        loop {
            let mut all = OPERATORS.iter();
            let next = all.find(|(word, ..)| self.rest.starts_with(word.as_bytes()));
            let Some(&(word, operator, precedence)) = next.filter(|it| it.2 >= least) else {
                return Ok(());
            };
            self.take(word.len());
            // Only `**` is right-associative.
            let least = precedence + u8::from(operator != Operator::Power);
            self.expression(least, depth + 1)?;
            self.push(Step::Binary(operator))?;
        }
    }

    fn operand(&mut self, depth: usize) -> Result<(), CmdError> {
        if self.eat("(") {
            self.expression(0, depth + 1)?;
            return self.expect(")");
        }
        let step = if self.eat("!") || self.eat("not") {
            self.expression(NOT, depth + 1)?;
            Step::Not
        } else if self.eat("[") {
            Step::List(self.list()?)
        } else if self.eat("null") {
            Step::Literal(Value::Null)
        } else if self.rest.starts_with(b".") {
            Step::Field(self.field()?)
        } else {
            Step::Literal(self.literal()?)
        };
        self.push(step)
    }

    /// Parses `.name` and returns the index of the name.
    fn field(&mut self) -> Result<usize, CmdError> {
        let is_part = |it: &&u8| it.is_ascii_alphanumeric() || b"_-".contains(it);
        let name = match self.rest[1..].iter().take_while(is_part).count() {
            0 => return Err(self.error()),
            len => &self.take(1 + len)[1..],
        };
        let names = &mut self.filter.names;
        let known = names.iter().position(|known| known == name);
        Ok(known.unwrap_or_else(|| {
            names.push(name.to_vec());
            names.len() - 1
        }))
    }

    /// Parses a list literal after its opening bracket.
    fn list(&mut self) -> Result<List, CmdError> {
        let mut items = Vec::new();
        while !self.eat("]") {
            items.push(self.literal()?);
            if !self.rest.starts_with(b"]") {
                self.expect(",")?;
            }
        }
        Ok(List::new(&items))
    }

    fn literal(&mut self) -> Result<Value<'static>, CmdError> {
        match self.rest {
            [b'"' | b'\'', ..] => {
                let len = quoted_len(self.rest).ok_or_else(|| self.error())?;
                if len - 2 > TEXT_BYTES_MAX {
                    return Err(TOO_LARGE);
                }
                Ok(Value::Owned(unescape(&self.take(len)[1..len - 1]).into()))
            }
            [b'0'..=b'9', ..] | [b'-', b'0'..=b'9', ..] => {
                // Inside a number, a sign is valid only at the start of the exponent.
                let is_part = |two: &&[u8]| {
                    matches!(
                        two,
                        [_, b'0'..=b'9' | b'.' | b'e' | b'E'] | [b'e' | b'E', b'+' | b'-']
                    )
                };
                let len = 1 + self.rest.windows(2).take_while(is_part).count();
                let number = parse_number(&self.rest[..len]).ok_or_else(|| self.error())?;
                self.take(len);
                Ok(Value::Number(number))
            }
            [b't', ..] => self.expect("true").map(|()| true.into()),
            _ => self.expect("false").map(|()| false.into()),
        }
    }
}
