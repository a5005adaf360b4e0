//! Query lexer. Punctuation that has no meaning in the query language separates tokens like
//! whitespace.

use crate::pattern::Shape;
use crate::words::{is_escapable, is_space};
use crate::{Error, Punctuation};

/// Maximum number of tokens in a query.
pub(super) const TOKENS_MAX: usize = 1 << 17;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Comparison {
    Equal,
    Unequal,
    Less,
    AtMost,
    Greater,
    AtLeast,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Kind {
    Word,
    Number,
    /// Quoted text (dialect 2 and later).
    Quoted,
    /// A field reference: `@name`.
    Field,
    /// A parameter reference: `$name`.
    Param,
    /// A pattern. The flag is set if the token's text is a parameter name.
    Pattern(Shape, bool),
    Compare(Comparison),
    Arrow,
    Mark(u8),
    End,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Token<'a> {
    pub(super) kind: Kind,
    pub(super) offset: usize,
    /// The text without sigils, quotes and stars. Punctuation and end tokens carry the previous
    /// token's text, for error messages.
    pub(super) text: &'a [u8],
}

/// A token's kind, its text (if any), and its length in the input.
type Lexed<'a> = (Kind, Option<&'a [u8]>, usize);

/// Tokenizes a query. The last token is always [`Kind::End`].
pub(super) fn tokens<'a>(
    query: &'a [u8],
    is_modern: bool,
    punctuation: Option<&Punctuation>,
) -> Result<Vec<Token<'a>>, Error> {
    let mut tokens = Vec::with_capacity(16);
    let mut last = Token {
        kind: Kind::End,
        offset: 0,
        text: b"",
    };
    let mut lexer = Lexer {
        is_modern,
        unclosed: [false; 2],
        punctuation,
    };
    let mut offset = 0;
    while offset < query.len() {
        let Some((kind, text, len)) = lexer.next(&query[offset..], last.kind) else {
            offset += 1;
            continue;
        };
        if tokens.len() == TOKENS_MAX {
            return Err(Error(format!(
                "The query has more than {TOKENS_MAX} tokens"
            )));
        }
        match kind {
            Kind::Mark(b'{' | b'[') | Kind::Compare(_) => lexer.punctuation = None,
            Kind::Mark(b'}' | b']') => lexer.punctuation = punctuation,
            _ if matches!(last.kind, Kind::Compare(_)) => lexer.punctuation = punctuation,
            _ => {}
        }
        last = Token {
            kind,
            offset,
            text: text.unwrap_or(last.text),
        };
        tokens.push(last);
        offset += len;
    }
    tokens.push(Token {
        kind: Kind::End,
        ..last
    });
    Ok(tokens)
}

struct Lexer<'p> {
    /// The index's custom separators, except within tags, ranges, attributes and comparisons.
    punctuation: Option<&'p Punctuation>,
    /// Whether the dialect is 2 or later.
    is_modern: bool,
    /// Whether an unterminated single or double quote has been seen, to avoid scanning for the
    /// closing quote again.
    unclosed: [bool; 2],
}

impl Lexer<'_> {
    fn next<'a>(&mut self, rest: &'a [u8], last: Kind) -> Option<Lexed<'a>> {
        if self.is_modern
            && last == Kind::Field
            && let Some(comparison) = comparison(rest)
        {
            return Some(comparison);
        }
        if self.is_modern
            && rest.starts_with(b"w'")
            && let Some((_, Some(text), len)) = self.quoted(&rest[1..])
        {
            let name = text.strip_prefix(b"$");
            return Some((
                Kind::Pattern(Shape::Wildcard, name.is_some()),
                name.or(Some(text)),
                len + 1,
            ));
        }
        let before = usize::from(rest[0] == b'*');
        if let Some((kind, text, len)) = self.operand(&rest[before..]) {
            let after = rest.get(before + len) == Some(&b'*');
            let pattern = |shape| Kind::Pattern(shape, kind == Kind::Param);
            let kind = match (before == 1, after) {
                (false, false) => kind,
                (false, true) => pattern(Shape::Prefix),
                (true, false) => pattern(Shape::Suffix),
                (true, true) => pattern(Shape::Infix),
            };
            return Some((kind, text, before + len + usize::from(after)));
        }
        match rest {
            [b'@', name @ ..] => named(Kind::Field, name),
            [b'$', name @ ..] => named(Kind::Param, name),
            [b'=', b'>', ..] => Some((Kind::Arrow, Some(&rest[1..rest.len().min(3)]), 2)),
            [mark, ..] if b"\"|(){}:;-~*%[]".contains(mark) => Some((Kind::Mark(*mark), None, 1)),
            _ => None,
        }
    }

    /// Lexes a token that a leading or trailing `*` can turn into a pattern.
    fn operand<'a>(&mut self, rest: &'a [u8]) -> Option<Lexed<'a>> {
        match rest {
            [b'"' | b'\'', ..] if self.is_modern => self.quoted(rest),
            [b'$', name @ ..] if self.is_modern => named(Kind::Param, name),
            _ => match (number_len(rest), self.word_len(rest)) {
                (0, 0) => None,
                (number, word) if number >= word => {
                    Some((Kind::Number, Some(&rest[..number]), number))
                }
                (_, word) => Some((Kind::Word, Some(&rest[..word]), word)),
            },
        }
    }

    fn word_len(&self, rest: &[u8]) -> usize {
        match self.punctuation {
            Some(punctuation) => punctuation.word_len(rest),
            None => word_len(rest),
        }
    }

    fn quoted<'a>(&mut self, rest: &'a [u8]) -> Option<Lexed<'a>> {
        let unclosed = &mut self.unclosed[usize::from(rest[0] == b'"')];
        let mut at = 1;
        while !*unclosed && at < rest.len() {
            if rest[at] == rest[0] {
                let kind = if at == 1 { Kind::Word } else { Kind::Quoted };
                return Some((kind, Some(&rest[1..at]), at + 1));
            }
            at += 1 + usize::from(rest[at] == b'\\');
        }
        *unclosed = true;
        None
    }
}

/// Lexes the name that follows a sigil (`@` or `$`).
fn named(kind: Kind, rest: &[u8]) -> Option<Lexed<'_>> {
    let len = word_len(rest);
    (len > 0).then(|| (kind, Some(&rest[..len]), len + 1))
}

fn comparison(rest: &[u8]) -> Option<Lexed<'_>> {
    let (comparison, len) = match rest {
        [b'=', b'=', ..] => (Comparison::Equal, 2),
        [b'!', b'=', ..] => (Comparison::Unequal, 2),
        [b'<', b'=', ..] => (Comparison::AtMost, 2),
        [b'>', b'=', ..] => (Comparison::AtLeast, 2),
        [b'<', ..] => (Comparison::Less, 1),
        [b'>', ..] => (Comparison::Greater, 1),
        _ => return None,
    };
    let operand = rest[len..].trim_ascii_start();
    let is_param = matches!(operand, [b'$', ..] | [b'+' | b'-', b'$', ..]);
    (is_param || number_len(operand) > 0).then_some((Kind::Compare(comparison), None, len))
}

fn word_len(rest: &[u8]) -> usize {
    let mut len = 0;
    loop {
        len += match rest[len..] {
            [b'\\', byte, ..] if is_escapable(byte) => 2,
            [byte, ..]
                if byte == b'_'
                    || !(is_escapable(byte) || is_space(byte) || byte.is_ascii_control()) =>
            {
                1
            }
            _ => return len,
        };
    }
}

fn number_len(rest: &[u8]) -> usize {
    let sign = |at: usize| at + usize::from(matches!(rest.get(at), Some(b'+' | b'-')));
    // Returns the end of the run of digits that starts at `at`, or `None` if there is no digit.
    let digits = |at: usize| {
        let count = rest
            .get(at..)?
            .iter()
            .take_while(|byte| byte.is_ascii_digit())
            .count();
        (count > 0).then_some(at + count)
    };
    let start = sign(0);
    let Some(mut end) = digits(start) else {
        let word = &rest[start..];
        let is_infinity = word
            .get(..3)
            .is_some_and(|word| word.eq_ignore_ascii_case(b"inf"))
            && word_len(word) == 3;
        return if is_infinity { start + 3 } else { 0 };
    };
    if rest.get(end) == Some(&b'.') {
        end = digits(end + 1).unwrap_or(end);
    }
    if matches!(rest.get(end), Some(b'e' | b'E')) {
        end = digits(sign(end + 1)).unwrap_or(end);
    }
    end
}
