//! Precedence-climbing query parser. The dialects differ in operator precedence.
//!
//! A stop word parses to `None` instead of an expression, as does an operator whose operands are
//! all stop words.

use super::lexer::{Kind, Token, tokens};
use super::{Expr, Form, Syntax, VectorQuery};
use crate::pattern::{LONGEST, Shape};
use crate::schema::Mask;
use crate::words::{has_unicode_separator, is_separator, number, pieces, shown, split, unescape};
use crate::{Error, Schema};

/// Maximum nesting depth.
const DEPTH_MAX: usize = 256;

/// Maximum number of words in a phrase.
pub(super) const LONGEST_PHRASE: usize = 1024;

/// Maximum number of bytes that parameter substitution may add to a query.
pub(super) const SUBSTITUTED_BYTES_MAX: usize = 64 << 20;

/// The binding power of each operator, and of each token that continues an expression as an
/// implicit AND. An operand extends over all tokens that bind more tightly than its operator.
struct BindingPowers {
    or: u8,
    and: u8,
    not: u8,
    optional: u8,
    field: u8,
    arrow: u8,
    /// Implicit AND before a word, a parenthesis or a field.
    next: u8,
    next_quote: u8,
    /// Implicit AND before a number, a pattern or a parameter.
    next_pattern: u8,
}

/// Dialect 1: in `-a b` and `@f:a|b`, the leading operator applies to the entire rest.
const DIALECT_1: BindingPowers = BindingPowers {
    optional: 1,
    next_quote: 2,
    not: 3,
    next: 4,
    next_pattern: 4,
    field: 5,
    and: 6,
    or: 7,
    arrow: 8,
};

/// Dialect 2 and later: in `-a b` and `@f:a|b`, the leading operator applies only to `a`. In
/// `@f:a b*`, however, it applies to both words.
const DIALECT_2: BindingPowers = BindingPowers {
    or: 1,
    next: 2,
    next_quote: 2,
    not: 3,
    optional: 3,
    and: 4,
    arrow: 5,
    field: 6,
    next_pattern: 7,
};

/// The name and value of a query attribute.
type Attribute<'a> = (&'a [u8], Vec<u8>);

pub(super) struct Parser<'a> {
    pub(super) schema: &'a Schema,
    syntax: &'a Syntax<'a>,
    /// Whether the dialect is 2 or later.
    pub(super) is_modern: bool,
    strengths: &'static BindingPowers,
    pub(super) text: &'a [u8],
    pub(super) tokens: Vec<Token<'a>>,
    pub(super) at: usize,
    depth: usize,
    substituted: usize,
    /// The total number of points in the shapes parsed so far.
    pub(super) points: usize,
    /// The total number of pieces that terms have been split into so far.
    pub(super) pieces: usize,
    /// The text fields selected by the enclosing field modifier, if any.
    scope: Option<Mask>,
}

/// Parses a query into its filter and its KNN clause.
pub(super) fn parse(
    schema: &Schema,
    text: &[u8],
    syntax: &Syntax<'_>,
) -> Result<(Option<Expr>, Option<VectorQuery>), Error> {
    let is_modern = syntax.dialect >= 2;
    let mut parser = Parser {
        schema,
        syntax,
        is_modern,
        strengths: if is_modern { &DIALECT_2 } else { &DIALECT_1 },
        text,
        tokens: tokens(text, is_modern, schema.punctuation.as_ref())?,
        at: 0,
        depth: 0,
        substituted: 0,
        points: 0,
        pieces: 0,
        scope: None,
    };
    let is_all = parser.star()?;
    let filter = if is_all || parser.peek(0) == Kind::End {
        None
    } else {
        parser.expression(0)?
    };
    let nearest = if is_modern && parser.take(Kind::Arrow) {
        Some(parser.nearest()?)
    } else {
        None
    };
    parser.expect(Kind::End)?;
    let otherwise = if is_all { Form::All } else { Form::Nothing };
    Ok((
        filter.or(nearest.is_none().then(|| otherwise.into())),
        nearest,
    ))
}

impl<'a> Parser<'a> {
    pub(super) fn token(&self) -> Token<'a> {
        self.tokens[self.at.min(self.tokens.len() - 1)]
    }

    pub(super) fn peek(&self, ahead: usize) -> Kind {
        self.tokens
            .get(self.at + ahead)
            .map_or(Kind::End, |token| token.kind)
    }

    pub(super) fn take(&mut self, kind: Kind) -> bool {
        let is_next = self.peek(0) == kind;
        self.at += usize::from(is_next);
        is_next
    }

    /// Consumes the next token and returns its text. Fails if the token is not of this kind.
    pub(super) fn expect(&mut self, kind: Kind) -> Result<&'a [u8], Error> {
        let text = self.token().text;
        if self.take(kind) {
            Ok(text)
        } else {
            Err(self.unexpected())
        }
    }

    pub(super) fn unexpected(&self) -> Error {
        let Token { offset, text, .. } = self.token();
        Error(format!(
            "Syntax error at offset {offset} near {}",
            shown(text)
        ))
    }

    pub(super) fn param(&mut self, name: &[u8]) -> Result<&'a [u8], Error> {
        let params = self.syntax.params;
        let Ok(at) = params.binary_search_by_key(&name, |it| it.0) else {
            return Err(Error(format!("No such parameter `{}`", shown(name))));
        };
        let value = params[at].1;
        self.substituted += value.len();
        if self.substituted > SUBSTITUTED_BYTES_MAX {
            return Err(Error::new(
                "The query is too long with the values of its parameters",
            ));
        }
        Ok(value)
    }

    /// Returns whether the next token is a value: a word, a number, quoted text or a parameter.
    pub(super) fn has_value(&self) -> bool {
        matches!(self.peek(0), Kind::Word | Kind::Number | Kind::Quoted)
            || self.is_modern && self.peek(0) == Kind::Param
    }

    /// Consumes a value, substituting a parameter, and returns it unescaped.
    pub(super) fn value(&mut self) -> Result<Vec<u8>, Error> {
        if !self.has_value() {
            return Err(self.unexpected());
        }
        let Token { kind, text, .. } = self.token();
        self.at += 1;
        Ok(unescape(if kind == Kind::Param {
            self.param(text)?
        } else {
            text
        }))
    }

    /// Consumes a match-all `*` filter, which may be wrapped in any number of parentheses. Returns
    /// whether there was one.
    fn star(&mut self) -> Result<bool, Error> {
        let is_open = |token: &&Token<'_>| self.is_modern && token.kind == Kind::Mark(b'(');
        let brackets = self.tokens.iter().take_while(is_open).count();
        if self.peek(brackets) != Kind::Mark(b'*') {
            return Ok(false);
        }
        self.at = brackets + 1;
        for _ in 0..brackets {
            self.expect(Kind::Mark(b')'))?;
        }
        Ok(true)
    }

    /// Parses an expression that extends over all tokens that bind more tightly than `floor`.
    fn expression(&mut self, floor: u8) -> Result<Option<Expr>, Error> {
        if self.depth == DEPTH_MAX {
            return Err(Error(format!(
                "Parser stack overflow. The query is nested more than {DEPTH_MAX} levels deep"
            )));
        }
        self.depth += 1;
        let strengths = self.strengths;
        let mut left = self.operand()?;
        loop {
            let next = match self.peek(0) {
                Kind::Mark(b'|') if strengths.or > floor => {
                    self.at += 1;
                    left = join(left, self.expression(strengths.or)?, false);
                    continue;
                }
                Kind::Arrow if strengths.arrow > floor && self.peek(1) == Kind::Mark(b'{') => {
                    self.at += 1;
                    self.attributes(left.as_mut())?;
                    continue;
                }
                Kind::Word | Kind::Field | Kind::Mark(b'(') => strengths.next,
                Kind::Quoted | Kind::Mark(b'"') => strengths.next_quote,
                Kind::Mark(b'-') => strengths.not,
                Kind::Mark(b'~') => strengths.optional,
                Kind::Number | Kind::Param | Kind::Pattern(..) | Kind::Mark(b'%') => {
                    strengths.next_pattern
                }
                _ => break,
            };
            // Return to the caller's loop, which parses all operands of an intersection
            // iteratively.
            if next <= floor || floor == strengths.and {
                break;
            }
            left = join(left, self.expression(strengths.and)?, true);
        }
        self.depth -= 1;
        Ok(left)
    }

    fn operand(&mut self) -> Result<Option<Expr>, Error> {
        let form = match self.peek(0) {
            Kind::Mark(b'(') => {
                self.at += 1;
                let inner = self.expression(0)?;
                return self.expect(Kind::Mark(b')')).map(|_| inner);
            }
            Kind::Mark(b'-') => {
                self.at += 1;
                self.expression(self.strengths.not)?
                    .map(|inner| Form::Not(Box::new(inner)))
            }
            Kind::Mark(b'~') => {
                self.at += 1;
                self.expression(self.strengths.optional)?
                    .map(|inner| Form::Optional(Box::new(inner)))
            }
            Kind::Field if !(self.is_modern && self.scope.is_some()) => return self.field(),
            _ => return self.leaf(),
        };
        Ok(form.map(Expr::from))
    }

    fn leaf(&mut self) -> Result<Option<Expr>, Error> {
        let Token { kind, text, .. } = self.token();
        let form = match kind {
            Kind::Word
                if self.is_modern
                    && text.eq_ignore_ascii_case(b"ismissing")
                    && self.peek(1) == Kind::Mark(b'(') =>
            {
                self.missing()?
            }
            Kind::Word | Kind::Number if !self.is_modern => return self.words(),
            Kind::Word | Kind::Number | Kind::Param => return self.word(),
            Kind::Quoted => {
                self.at += 1;
                return match self.schema.punctuation.as_ref() {
                    None => self.phrase(phrase_words(text)),
                    custom => self.phrase(split(text, custom).map(|word| unescape(&text[word]))),
                };
            }
            Kind::Mark(b'"') if !self.is_modern => return self.old_phrase(),
            Kind::Mark(b'%') => self.fuzzy()?,
            _ => {
                let (shape, text) = self.pattern()?;
                Form::Pattern(shape, self.schema.language.lower(&text))
            }
        };
        if let Form::Pattern(shape, text) = &form
            && self.has_pieces(text)
            && let Some(split) = self.split_term(Some(*shape), text)?
        {
            return Ok(Some(split));
        }
        Ok(Some(form.into()))
    }

    fn has_pieces(&self, term: &[u8]) -> bool {
        self.schema.punctuation.is_none() && has_unicode_separator(term)
    }

    pub(super) fn is_stopword(&self, word: &[u8]) -> bool {
        !self.syntax.no_stopwords && self.schema.is_stopword(word)
    }

    fn word(&mut self) -> Result<Option<Expr>, Error> {
        let is_param = self.peek(0) == Kind::Param;
        let word = self.schema.language.lower(&self.value()?);
        if self.has_pieces(&word) && !self.is_stopword(&word) {
            // A parameter always restricts the result, even if it has only stop words.
            let nothing = is_param.then(|| Form::Nothing.into());
            return Ok(self.split_term(None, &word)?.or(nothing));
        }
        if word.is_empty()
            && !is_param
            && let Some(scope) = self.scope.filter(|scope| *scope != 0)
        {
            let mut fields = self
                .schema
                .text_fields()
                .enumerate()
                .filter(|(bit, _)| scope >> bit & 1 == 1);
            if !fields.any(|(_, field)| self.schema.fields[field].index_empty) {
                return Err(empty_is_not_indexed());
            }
        }
        let is_verbatim = word.is_empty() || is_param && number(&word).is_some();
        Ok((is_param || !self.is_stopword(&word)).then(|| Form::Word { word, is_verbatim }.into()))
    }

    /// Parses consecutive words, which form a single operand in dialect 1.
    fn words(&mut self) -> Result<Option<Expr>, Error> {
        let mut all = None;
        while self.has_value() {
            all = join(all, self.word()?, true);
        }
        Ok(all)
    }

    /// Builds a phrase. Stop words are dropped because they are not indexed.
    fn phrase(&self, words: impl IntoIterator<Item = Vec<u8>>) -> Result<Option<Expr>, Error> {
        let split = |word: Vec<u8>| -> Vec<_> {
            let is_whole = self.schema.punctuation.is_some();
            pieces(&word)
                .take_while(|_| !is_whole)
                .chain(is_whole.then_some(0..word.len()))
                .map(|piece| self.schema.language.lower(&word[piece]))
                .filter(|piece| !self.is_stopword(piece))
                .take(LONGEST_PHRASE + 1)
                .collect()
        };
        let words = words.into_iter().flat_map(split).take(LONGEST_PHRASE + 1);
        let mut words: Vec<Expr> = words
            .map(|word| {
                Form::Word {
                    word,
                    is_verbatim: true,
                }
                .into()
            })
            .collect();
        match words.len() {
            0 => Ok(None),
            1 if !self.is_modern => Ok(words.pop()),
            1..=LONGEST_PHRASE => Ok(Some(Form::Phrase(words).into())),
            _ => Err(Error(format!(
                "A phrase has more than {LONGEST_PHRASE} words"
            ))),
        }
    }

    fn old_phrase(&mut self) -> Result<Option<Expr>, Error> {
        self.at += 1;
        let mut words = vec![self.value()?];
        while !self.take(Kind::Mark(b'"')) {
            words.push(self.value()?);
        }
        self.phrase(words)
    }

    fn fuzzy(&mut self) -> Result<Form, Error> {
        let mut edits = 0;
        while edits < 3 && self.take(Kind::Mark(b'%')) {
            edits += 1;
        }
        let word = short(self.schema.language.lower(&self.value()?))?;
        for _ in 0..edits {
            self.expect(Kind::Mark(b'%'))?;
        }
        Ok(Form::Pattern(Shape::Fuzzy(edits), word))
    }

    pub(super) fn pattern(&mut self) -> Result<(Shape, Vec<u8>), Error> {
        let Token {
            kind: Kind::Pattern(shape, is_param),
            text,
            ..
        } = self.token()
        else {
            return Err(self.unexpected());
        };
        self.at += 1;
        let text = if is_param { self.param(text)? } else { text };
        Ok(match shape {
            Shape::Wildcard => (shape, short(text.to_vec())?),

            _ => (shape, unescape(text)),
        })
    }

    fn missing(&mut self) -> Result<Form, Error> {
        self.at += 2;
        let name = unescape(self.expect(Kind::Field)?);
        self.expect(Kind::Mark(b')'))?;
        if self
            .schema
            .field(&name)
            .is_some_and(|field| !self.schema.fields[field].index_missing)
        {
            let name = shown(&name);
            return Err(Error(format!(
                "'ismissing' requires field '{name}' to be defined with 'INDEXMISSING'"
            )));
        }
        Ok(Form::Missing(name))
    }

    /// Parses an expression that starts with `@name`.
    fn field(&mut self) -> Result<Option<Expr>, Error> {
        let name = unescape(self.expect(Kind::Field)?);
        let form = match (self.peek(0), self.peek(1)) {
            (Kind::Compare(comparison), _) => {
                self.at += 1;
                self.comparison(name, comparison)?
            }
            (Kind::Mark(b':'), Kind::Mark(b'{')) => {
                self.at += 1;
                self.tags(name)?
            }
            (Kind::Mark(b':'), Kind::Mark(b'[')) => {
                self.at += 2;
                self.range(name)?
            }
            _ => return self.text_field(&name),
        };
        Ok(Some(form.into()))
    }

    fn text_field(&mut self, name: &[u8]) -> Result<Option<Expr>, Error> {
        let mut fields = self.schema.mask(name);
        while self.take(Kind::Mark(b'|')) {
            if self.peek(0) == Kind::Param || self.token().text.is_empty() {
                return Err(self.unexpected());
            }
            fields |= self.schema.mask(&self.value()?);
        }
        self.expect(Kind::Mark(b':'))?;
        let outer = self.scope.replace(fields);
        let mut inner = self.expression(self.strengths.field)?;
        self.scope = outer;
        if let Some(inner) = &mut inner {
            inner.visit_mut(&mut |expr| expr.fields &= fields);
        }
        Ok(inner)
    }

    /// Parses `{$name: value; ...}`.
    pub(super) fn attribute_list(&mut self) -> Result<Vec<Attribute<'a>>, Error> {
        self.expect(Kind::Mark(b'{'))?;
        let mut attributes = Vec::new();
        while self.peek(0) == Kind::Param {
            let name = self.expect(Kind::Param)?;
            self.expect(Kind::Mark(b':'))?;
            attributes.push((name, self.value()?));
            if !self.take(Kind::Mark(b';')) {
                break;
            }
            while self.take(Kind::Mark(b';')) {}
        }
        self.expect(Kind::Mark(b'}'))?;
        Ok(attributes)
    }

    fn attributes(&mut self, expr: Option<&mut Expr>) -> Result<(), Error> {
        let attributes = self.attribute_list()?;
        let Some(expr) = expr else {
            return Ok(());
        };
        attributes
            .into_iter()
            .try_for_each(|(name, value)| apply(expr, name, value))
    }
}

/// Applies an attribute to an expression.
pub(super) fn apply(expr: &mut Expr, name: &[u8], value: Vec<u8>) -> Result<(), Error> {
    let invalid = || {
        Error(format!(
            "Invalid value ({}) for `{}`",
            shown(&value),
            shown(name)
        ))
    };
    let flag = || match &value.to_ascii_lowercase()[..] {
        b"true" | b"1" => Ok(true),
        b"false" | b"0" => Ok(false),
        _ => Err(invalid()),
    };
    match (&name.to_ascii_lowercase()[..], &mut expr.form) {
        _ if value.is_empty() => return Err(invalid()),
        (b"weight", _) => {
            expr.weight = number(&value)
                .filter(|weight| (0.0..f64::INFINITY).contains(weight))
                .ok_or_else(invalid)?;
        }
        (b"slop", _) if value == b"-1" => expr.slop = None,
        (b"slop", _) => expr.slop = Some(shown(&value).parse().map_err(|_| invalid())?),
        (b"inorder", _) => expr.in_order = flag()?,
        (b"phonetic", _) => {
            let is_phonetic = flag()?;
            expr.visit_mut(&mut |inner| _ = inner.is_phonetic.get_or_insert(is_phonetic));
        }
        (b"yield_distance_as", Form::Near(vector)) => vector.name_distance(value)?,
        (b"ef_runtime" | b"epsilon" | b"hybrid_policy" | b"batch_size", Form::Near(vector)) => {
            vector.options.push((name.to_vec(), value));
        }
        _ => return Err(Error(format!("Invalid attribute {}", shown(name)))),
    }
    Ok(())
}

/// Combines two operands into an intersection if `is_and` is set, otherwise into a union.
pub(super) fn join(left: Option<Expr>, right: Option<Expr>, is_and: bool) -> Option<Expr> {
    let (mut left, right) = match (left, right) {
        (Some(left), Some(right)) => (left, right),
        (left, right) => return left.or(right),
    };
    // The pieces of a term become separate operands, because `SLOP` allows one position for each.
    let is_split = right.is_plain() && right.children().iter().all(|it| it.whole.is_some());
    if is_and
        && is_split
        && let Form::And(pieces) = right.form
    {
        return pieces
            .into_iter()
            .try_fold(left, |all, piece| join(Some(all), Some(piece), true));
    }
    match (left.is_plain(), &mut left.form, is_and) {
        (true, Form::And(operands), true) | (true, Form::Or(operands), false) => {
            operands.push(right)
        }
        (_, _, true) => left = Form::And(vec![left, right]).into(),
        (_, _, false) => left = Form::Or(vec![left, right]).into(),
    }
    Some(left)
}

/// Splits quoted text at ASCII separators. `$` is kept, because it does not start a parameter
/// inside quotes.
fn phrase_words(text: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let mut is_escaped = false;
    let words = text.split(move |byte| {
        let ends = is_separator(*byte) && *byte != b'$' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        ends
    });
    words.filter(|word| !word.is_empty()).map(unescape)
}

fn short(pattern: Vec<u8>) -> Result<Vec<u8>, Error> {
    if pattern.len() > LONGEST {
        return Err(Error(format!(
            "A wildcard pattern or fuzzy word is longer than {LONGEST} bytes"
        )));
    }
    Ok(pattern)
}

pub(super) fn empty_is_not_indexed() -> Error {
    Error::new("Use `INDEXEMPTY` in field creation in order to index and query for empty strings")
}
