//! Parses tag lists: `{a | b}`.
//!
//! RediSearch requires punctuation in a tag to be escaped; unescaped punctuation is either an error
//! or treated as a space. valkey-search treats it literally. For compatibility with both, a tag
//! with unescaped punctuation matches either interpretation.

use super::lexer::Kind;
use super::parser::{Parser, empty_is_not_indexed};
use super::{Form, Tag};
use crate::Error;
use crate::pattern::Shape;
use crate::words::unescape;

/// Reads the tags literally, as valkey-search does, and returns them with the offset of the closing
/// brace. Returns `None` if no tag has unescaped punctuation or the list cannot be read literally.
fn written(text: &[u8]) -> Option<(Vec<Tag>, usize)> {
    let (mut tags, mut has_marks) = (Vec::new(), false);
    let (mut start, mut at, mut is_prefix) = (0, 0, false);
    loop {
        let (byte, tag) = (*text.get(at)?, &text[start..at]);
        match byte {
            _ if tag.is_empty() && byte.is_ascii_whitespace() => start += 1,
            end @ (b'|' | b'}') => {
                tags.push(match tag.trim_ascii_end() {
                    [] | [b'*'] => return None,
                    [tag @ .., b'*'] if is_prefix => Tag::Pattern(Shape::Prefix, unescape(tag)),
                    tag => Tag::Words(vec![unescape(tag)]),
                });
                if end == b'}' {
                    return has_marks.then_some((tags, at));
                }
                (start, is_prefix) = (at + 1, false);
            }
            b' ' => {}
            // Parameters, quotes and patterns other than prefixes are query syntax, not literal
            // text.
            _ if is_prefix => return None,
            b'{' | b'$' | b'"' | b'%' => return None,
            b'\'' if matches!(tag, b"" | b"w") => return None,
            b'*' => is_prefix = true,
            b'\\' => at += 1,
            _ => has_marks |= byte.is_ascii_punctuation() && byte != b'_',
        }
        at += 1;
    }
}

impl Parser<'_> {
    /// Parses the tag list after `@field:`.
    pub(super) fn tags(&mut self, name: Vec<u8>) -> Result<Form, Error> {
        let (first, start) = (self.at, self.token().offset + 1);
        self.expect(Kind::Mark(b'{'))?;
        let parsed = self.escaped_tags(&name);
        let written = written(&self.text[start..]).and_then(|(tags, len)| {
            let close = self
                .tokens
                .binary_search_by_key(&(start + len, false), |it| {
                    (it.offset, it.kind == Kind::End)
                });
            Some((tags, close.ok().filter(|close| *close > first)?))
        });
        let Some((written, close)) = written else {
            return Ok(Form::Tags(name, parsed?));
        };
        let mut tags = parsed.ok().filter(|_| self.at > close).unwrap_or_default();
        let differs = |(at, tag): &(usize, Tag)| tags.get(*at) != Some(tag);
        let others: Vec<_> = written.into_iter().enumerate().filter(differs).collect();
        tags.extend(others.into_iter().map(|(_, tag)| tag));
        self.at = close + 1;
        Ok(Form::Tags(name, tags))
    }

    fn escaped_tags(&mut self, name: &[u8]) -> Result<Vec<Tag>, Error> {
        let mut tags = Vec::new();
        while tags.is_empty() || self.take(Kind::Mark(b'|')) {
            if !self.has_value() {
                let (shape, text) = self.pattern()?;
                tags.push(Tag::Pattern(shape, text));
                continue;
            }
            let is_param = self.peek(0) == Kind::Param;
            let mut words = Vec::new();
            while self.has_value() {
                words.push(self.value()?);
            }
            if words == [b""]
                && !is_param
                && self
                    .schema
                    .field(name)
                    .is_some_and(|field| !self.schema.fields[field].index_empty)
            {
                return Err(empty_is_not_indexed());
            }
            tags.push(Tag::Words(words));
        }
        if self.is_modern {
            self.expect(Kind::Mark(b'}'))?;
        }
        // Dialect 1 accepts any number of closing braces, including none.
        while !self.is_modern && self.take(Kind::Mark(b'}')) {}
        Ok(tags)
    }
}
