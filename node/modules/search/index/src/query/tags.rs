//! Parses tag lists: `{a | b}`.
//!
//! RediSearch requires punctuation in a tag to be escaped; unescaped punctuation is either an error
//! or treated as a space. valkey-search treats it literally. For compatibility with both, a tag
//! whose punctuation only joins words matches either interpretation: `a.b` also matches `a b`.
//! Punctuation at the start or end of a word is always literal, so `C++` does not match `C`.

use super::lexer::Kind;
use super::parser::{Parser, empty_is_not_indexed};
use super::{Form, Tag};
use crate::Error;
use crate::pattern::Shape;
use crate::words::{is_separator, unescape};

/// A tag that was read literally, as valkey-search does.
struct Literal {
    tag: Tag,
    /// The offset of the `|` or `}` after the tag.
    end: usize,
    /// Whether the tag has unescaped punctuation.
    has_marks: bool,
    /// Whether one of its words starts or ends with unescaped punctuation.
    has_outer_marks: bool,
}

/// Reads the tag at offset `from` literally. Returns `None` if it is empty, is not terminated, or
/// uses parameters, quotes or other query syntax.
fn literal(text: &[u8], from: usize) -> Option<Literal> {
    let first = text.len() - text[from..].trim_ascii_start().len();
    let is_suffix = *text.get(first)? == b'*';
    let start = first + usize::from(is_suffix);
    let (mut at, mut tag_end, mut is_prefix) = (start, start, false);
    let (mut has_marks, mut has_outer_marks, mut begins_word) = (false, false, true);
    loop {
        let (&byte, rest) = text.get(at..)?.split_first()?;
        match byte {
            b'|' | b'}' => break,
            _ if byte.is_ascii_whitespace() => {}
            _ if is_prefix => return None,
            b'{' | b'"' => return None,
            b'$' if !is_separator(*rest.first()?) => return None,
            b'\'' if is_suffix || &text[start..at] == b"w" => return None,
            b'\'' if at == start && rest.contains(&b'\'') => return None,
            b'*' => (is_prefix, tag_end) = (true, at),
            b'\\' => at += 1,
            _ if is_separator(byte) => {
                let next = rest.first()?;
                has_marks = true;
                has_outer_marks |=
                    begins_word || next.is_ascii_whitespace() || b"|}*".contains(next);
            }
            _ => {}
        }
        at += 1;
        begins_word = byte.is_ascii_whitespace();
        if !begins_word && !is_prefix {
            tag_end = at;
        }
    }
    let tag = match (&text[start..tag_end], is_suffix, is_prefix) {
        // Tags do not support fuzzy matching.
        ([] | [b'%', .., b'%'] | [b'(', b'%', .., b'%', b')'], ..) => return None,
        (tag, false, false) => Tag::Words(vec![unescape(tag)]),
        (tag, false, true) => Tag::Pattern(Shape::Prefix, unescape(tag)),
        (tag, true, false) => Tag::Pattern(Shape::Suffix, unescape(tag)),
        (tag, true, true) => Tag::Pattern(Shape::Infix, unescape(tag)),
    };
    Some(Literal {
        tag,
        end: at,
        has_marks,
        has_outer_marks,
    })
}

impl Parser<'_> {
    /// Parses the tag list after `@field:`.
    pub(super) fn tags(&mut self, name: Vec<u8>) -> Result<Form, Error> {
        let first = self.at;
        let tags = match self.lenient_tags(&name) {
            Some(tags) => tags,
            None => {
                self.at = first;
                self.escaped_tags(&name)?
            }
        };
        // Dialect 1 accepts any number of closing braces, including none.
        while !self.is_modern && self.take(Kind::Mark(b'}')) {}
        Ok(Form::Tags(name, tags))
    }

    /// Moves past the token at `offset`. Returns `None` if no token starts there, which happens
    /// when the lexer has read the text between two apostrophes as a quotation.
    fn skip_token_at(&mut self, offset: usize) -> Option<()> {
        let at = self.tokens.partition_point(|it| it.offset < offset);
        (self.tokens.get(at)?.offset == offset).then(|| self.at = at + 1)
    }

    /// Parses a list whose tags may have unescaped punctuation. Returns `None` if it is malformed.
    fn lenient_tags(&mut self, name: &[u8]) -> Option<Vec<Tag>> {
        let (mut tags, mut spaced) = (Vec::new(), Vec::new());
        let (mut has_marks, mut suits_redisearch) = (false, true);
        let mut delimiter = self.token().offset;
        while self.text[delimiter] != b'}' {
            let parsed = self.skip_token_at(delimiter).and_then(|()| {
                let tag = self.escaped_tag(name).ok()?;
                matches!(self.peek(0), Kind::Mark(b'|' | b'}')).then(|| (tag, self.token().offset))
            });
            suits_redisearch &= parsed.is_some();
            let (tag, end) = match literal(self.text, delimiter + 1) {
                Some(literal) if literal.has_marks || parsed.is_none() => {
                    has_marks |= literal.has_marks;
                    let other = parsed.map(|it| it.0).filter(|it| *it != literal.tag);
                    spaced.extend(other.filter(|_| !literal.has_outer_marks));
                    (literal.tag, literal.end)
                }
                _ => parsed?,
            };
            tags.push(tag);
            delimiter = end;
        }
        self.skip_token_at(delimiter)?;
        if suits_redisearch {
            tags.splice(..0, spaced);
        }
        (suits_redisearch || has_marks).then_some(tags)
    }

    /// Parses one tag as RediSearch does.
    fn escaped_tag(&mut self, name: &[u8]) -> Result<Tag, Error> {
        if !self.has_value() {
            let (shape, text) = self.pattern()?;
            return Ok(Tag::Pattern(shape, text));
        }
        let is_param = self.peek(0) == Kind::Param;
        let mut words = Vec::new();
        while self.has_value() {
            words.push(self.value()?);
        }
        let omits_empty = |field: usize| !self.schema.fields[field].index_empty;
        if words == [b""] && !is_param && self.schema.field(name).is_some_and(omits_empty) {
            return Err(empty_is_not_indexed());
        }
        Ok(Tag::Words(words))
    }

    /// Parses a list as RediSearch does, with its error messages.
    fn escaped_tags(&mut self, name: &[u8]) -> Result<Vec<Tag>, Error> {
        self.expect(Kind::Mark(b'{'))?;
        let mut tags = Vec::new();
        while tags.is_empty() || self.take(Kind::Mark(b'|')) {
            tags.push(self.escaped_tag(name)?);
        }
        if self.is_modern {
            self.expect(Kind::Mark(b'}'))?;
        }
        Ok(tags)
    }
}
