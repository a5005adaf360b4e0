//! The query planner. Turns expressions into iterators by looking up and expanding terms and
//! ordering operands by size.

use super::Run;
use super::common::Common;
use super::node::{Keys, Lead, Node, Op, Term};
use super::positions::Proximity;
use super::set::{Combine, Set};
use crate::Error;
use crate::fields::geo::Circle;
use crate::fields::{Numbers, Store, Tags, Token};
use crate::pattern::{self, Shape};
use crate::phonetic::sound;
use crate::query::{Expr, Form, ShapeQuery, Tag};
use crate::schema::Mask;
use crate::store::{END, Postings, Terms};
use crate::words::{has_unicode_separator, pieces, shown};

/// A union with more operands than this is materialized as a set, to avoid probing every operand
/// for every document.
const UNION_OPERANDS_MAX: usize = 8;

impl<'a> Run<'a> {
    /// Builds the iterator for an expression. If `expands` is set, words also match their stems and
    /// synonyms.
    pub(super) fn plan(&mut self, expr: &Expr, expands: bool) -> Result<Node<'a>, Error> {
        self.spend(4);
        self.outcome()?;
        let index = self.index;
        let fields = expr.fields & self.fields;
        let mut node = match &expr.form {
            Form::Nothing => Node::nothing(),
            Form::All => Node::new(Op::All, index.len()),
            Form::Word { word, is_verbatim } => {
                return self.word(word, fields, expr, expands && !is_verbatim);
            }
            Form::Pattern(shape, text) => {
                let ids = self.expand(&index.text.words, *shape, text)?;
                self.tokens(
                    &ids.into_iter().map(Token::word).collect::<Vec<_>>(),
                    fields,
                )?
            }
            Form::Phrase(words) => {
                let token = |word: &Expr| match &word.form {
                    Form::Word { word, .. } => index.text.words.find(word).map(Token::word),
                    _ => None,
                };
                let phrase = words.iter().map(token).collect();
                self.intersection(
                    words,
                    Some(Proximity {
                        slop: 0,
                        in_order: true,
                        phrase,
                    }),
                    false,
                )?
            }
            Form::And(operands) => {
                let (slop, in_order) = (
                    expr.slop.or(self.search.slop),
                    expr.in_order || self.search.in_order,
                );
                let proximity = slop.or(in_order.then_some(u32::MAX)).map(|slop| Proximity {
                    slop,
                    in_order,
                    phrase: None,
                });
                self.intersection(operands, proximity, expands)?
            }
            Form::Or(operands) => {
                let operands = operands
                    .iter()
                    .map(|operand| self.plan(operand, expands))
                    .collect::<Result<_, _>>()?;
                self.union(operands)?
            }
            // As in RediSearch, words under `-` and `~` are not expanded.
            Form::Not(operand) => {
                Node::new(Op::Not(Box::new(self.plan(operand, false)?)), index.len())
            }
            Form::Optional(operand) => Node::new(
                Op::Optional(Box::new(self.plan(operand, false)?)),
                index.len(),
            ),
            Form::Tags(field, tags) => match index.store(field).and_then(Store::tags) {
                Some(store) => self.tags(store, tags)?,
                None => Node::nothing(),
            },
            Form::Range(field, interval) => self.keys(
                index.store(field).and_then(Store::numbers),
                vec![interval.keys()],
                None,
            ),
            Form::Circle(field, circle) => self.keys(
                index.store(field).and_then(Store::places),
                circle.cover(),
                Some(**circle),
            ),
            Form::Shape(query) => self.shapes(query)?,
            Form::Missing(field) => match index.store(field) {
                Some(store) => Node::new(Op::Docs(&store.missing), store.missing.count()),
                None => Node::nothing(),
            },
            Form::Near(query) => self.within(query)?,
        };
        node.weight *= expr.weight;
        Ok(node)
    }

    /// Iterates over the synonyms of a query word, and of the term of which it is a piece.
    fn synonyms<'s>(&'s self, word: &'s [u8], expr: &'s Expr) -> impl Iterator<Item = &'s [u8]> {
        let terms = std::iter::once(word).chain(expr.whole.as_deref());
        terms.flat_map(|term| self.index.synonyms.of(term))
    }

    /// Fails unless there is room to list the synonyms of a word and to split them into pieces.
    fn check_synonyms(&mut self, word: &[u8], expr: &Expr, expands: bool) -> Result<(), Error> {
        let size = |term: &[u8]| match has_unicode_separator(term) {
            true => term.len() + (pieces(term).count() + 2) * size_of::<Expr>(),
            false => 2 * size_of::<&[u8]>(),
        };
        let terms = self.synonyms(word, expr).take_while(|_| expands);
        let bytes: usize = terms.map(size).sum();
        self.may_double(bytes);
        self.outcome()
    }

    /// Returns a sequence of words for each synonym that documents split into pieces.
    fn split_synonyms(&self, word: &[u8], expr: &Expr, expands: bool) -> Vec<Expr> {
        let schema = self.index.schema();
        if !expands || schema.punctuation.is_some() {
            return Vec::new();
        }
        let operand = |piece: &[u8]| Expr {
            fields: expr.fields,
            ..Expr::from(Form::Word {
                word: piece.to_vec(),
                is_verbatim: true,
            })
        };
        let split = |term: &[u8]| {
            let words = pieces(term).map(|range| &term[range]);
            let mut words: Vec<_> = words
                .filter(|it| !schema.is_stopword(it))
                .map(operand)
                .collect();
            match words.len() {
                0 | 1 => words.pop(),
                _ => Some(Expr {
                    slop: Some(0),
                    in_order: true,
                    ..Form::And(words).into()
                }),
            }
        };
        let others = self
            .synonyms(word, expr)
            .filter(|it| Some(*it) != expr.whole.as_deref());
        others
            .filter(|it| has_unicode_separator(it))
            .filter_map(split)
            .collect()
    }

    /// Looks up the words and stems that a query word expands to. The first entry is the word
    /// itself.
    fn variants(&self, word: &[u8], expr: &Expr, expands: bool) -> Vec<Option<Token>> {
        let text = &self.index.text;
        let find = |word: &[u8]| text.words.find(word).map(Token::word);
        let mut tokens = vec![find(word)];
        if expands {
            let stem = self.language().stem(word);
            tokens.push(text.stems.find(&stem).map(Token::stem));
            if expr.is_phonetic == Some(true) {
                tokens.push(sound(word).and_then(|it| text.stems.find(&it).map(Token::stem)));
            }
            let mut others: Vec<_> = self
                .synonyms(word, expr)
                .chain([&*stem])
                .filter(|other| *other != word)
                .collect();
            others.sort_unstable();
            others.dedup();
            tokens.extend(others.into_iter().map(find));
        }
        tokens
    }

    fn word(
        &mut self,
        word: &[u8],
        fields: Mask,
        expr: &Expr,
        expands: bool,
    ) -> Result<Node<'a>, Error> {
        self.check_synonyms(word, expr, expands)?;
        let variants = self.variants(word, expr, expands);
        self.count_terms(variants.len())?;
        let operands = variants
            .iter()
            .map(|token| self.tokens(token.as_slice(), fields));
        let mut operands = operands.collect::<Result<Vec<_>, _>>()?;
        operands[0].weight = expr.weight;
        for synonym in self.split_synonyms(word, expr, expands) {
            operands.push(self.plan(&synonym, false)?);
        }
        self.union(operands)
    }

    /// Visits the words and stems that an expression can match in a hit, skipping negated operands.
    pub(crate) fn visit_tokens(
        &mut self,
        expr: &Expr,
        expands: bool,
        visit: &mut impl FnMut(Token),
    ) -> Result<(), Error> {
        match &expr.form {
            Form::Word { word, is_verbatim } => {
                self.check_synonyms(word, expr, expands && !is_verbatim)?;
                for synonym in self.split_synonyms(word, expr, expands && !is_verbatim) {
                    self.visit_tokens(&synonym, false, visit)?;
                }
                self.variants(word, expr, expands && !is_verbatim)
                    .into_iter()
                    .flatten()
                    .for_each(visit);
            }
            Form::Pattern(shape, text) => {
                self.expand(&self.index.text.words, *shape, text)?
                    .into_iter()
                    .map(Token::word)
                    .for_each(visit);
            }
            Form::Not(_) => {}
            Form::Optional(operand) => self.visit_tokens(operand, false, visit)?,
            _ => expr
                .children()
                .iter()
                .try_for_each(|child| self.visit_tokens(child, expands, visit))?,
        }
        Ok(())
    }

    /// Returns the ids of the terms that match a pattern.
    pub(crate) fn expand<T: Default>(
        &mut self,
        terms: &Terms<T>,
        shape: Shape,
        text: &[u8],
    ) -> Result<Vec<u32>, Error> {
        let mut ids = Vec::new();
        if matches!(shape, Shape::Prefix | Shape::Suffix | Shape::Infix)
            && text.len() < self.search.min_prefix
        {
            return Ok(ids);
        }
        let most = self.search.max_expansions;
        pattern::search(terms, shape, text, |steps, id| {
            ids.extend(id);
            if ids.len() > most {
                return Err(Error(format!(
                    "Max prefix expansions limit was reached: more than {most} terms match `{}`",
                    shown(text)
                )));
            }
            self.spend(steps);
            self.outcome()
        })?;
        self.count_terms(ids.len())?;
        Ok(ids)
    }

    /// Builds a leaf node for the documents that contain any of `tokens` in `fields`.
    fn tokens(&mut self, tokens: &[Token], fields: Mask) -> Result<Node<'a>, Error> {
        if tokens.is_empty() || fields == 0 {
            return Ok(Node::nothing());
        }
        let (text, leaf) = (&self.index.text, self.positions.leaves());
        self.positions.add_leaf(fields, tokens);
        let mut node = self.any(tokens.iter().map(|token| text.postings(*token)), fields)?;
        node.leaves = leaf..leaf + 1;
        Ok(node)
    }

    fn term(&self, postings: &'a Postings, fields: Mask, tag: Option<(&'a Tags, u32)>) -> Node<'a> {
        let rarity = self.scoring.rarity(postings.len());
        Node::new(
            Op::Term(Term {
                postings,
                cursor: postings.cursor(),
                fields,
                rarity,
                tag,
            }),
            postings.len(),
        )
    }

    /// Builds the union of the posting lists that a pattern expands to. A document's score is that
    /// of its best term.
    fn any(
        &mut self,
        mut lists: impl ExactSizeIterator<Item = &'a Postings> + Clone,
        fields: Mask,
    ) -> Result<Node<'a>, Error> {
        if lists.len() <= 1 {
            return Ok(lists
                .next()
                .map_or_else(Node::nothing, |only| self.term(only, fields, None)));
        }
        let combine = if self.is_scored {
            Combine::Max
        } else {
            Combine::Ignore
        };
        let mut set = self.try_set(lists.clone().map(Postings::len).sum(), combine)?;
        for list in lists {
            let (mut cursor, rarity) = (list.cursor(), self.scoring.rarity(list.len()));
            let mut doc = cursor.advance_in(0, fields);
            while doc != END && self.spend(1) {
                let score = || {
                    self.scoring.term(
                        rarity,
                        cursor.occurrence().frequency,
                        self.index.docs.value(doc),
                    )
                };
                set.add(doc, if self.is_scored { score() } else { 0.0 });
                doc = cursor.advance_in(doc + 1, fields);
            }
        }
        Ok(collected(set))
    }

    fn tags(&mut self, store: &'a Tags, tags: &[Tag]) -> Result<Node<'a>, Error> {
        let mut operands = Vec::with_capacity(tags.len());
        for tag in tags {
            operands.push(match tag {
                Tag::Words(words) => match store.terms.find(&store.normalize(&words.join(&b' '))) {
                    Some(id) => self.term(store.terms.postings(id), Mask::MAX, Some((store, id))),
                    None => continue,
                },
                Tag::Pattern(shape, text) => {
                    let ids = self.expand(&store.terms, *shape, &store.normalize(text))?;
                    self.any(ids.iter().map(|id| store.terms.postings(*id)), Mask::MAX)?
                }
            });
        }
        self.union(operands)
    }

    fn keys(
        &mut self,
        numbers: Option<&'a Numbers>,
        mut ranges: Vec<std::ops::RangeInclusive<u64>>,
        circle: Option<Circle>,
    ) -> Node<'a> {
        let Some(numbers) = numbers else {
            return Node::nothing();
        };
        self.spend(ranges.len() * 16);
        let mut estimate = 0;
        ranges.retain(|range| {
            let within = numbers.estimate(range);
            estimate += within;
            within > 0
        });
        ranges.shrink_to_fit();
        if estimate == 0 || !self.reserve(size_of_val(&ranges[..])) {
            return Node::nothing();
        }
        Node::new(
            Op::Keys(Box::new(Keys {
                numbers,
                ranges,
                circle,
                collected: None,
            })),
            estimate,
        )
    }

    fn shapes(&mut self, query: &ShapeQuery) -> Result<Node<'a>, Error> {
        let Some(shapes) = self.index.store(&query.field).and_then(Store::shapes) else {
            return Ok(Node::nothing());
        };
        let docs = shapes.find(query.relation, &query.shape, |steps| self.spend(steps));
        let mut set = self.try_set(docs.len(), Combine::Ignore)?;
        docs.into_iter().for_each(|doc| set.add(doc, 0.0));
        Ok(collected(set))
    }

    fn intersection(
        &mut self,
        operands: &[Expr],
        proximity: Option<Proximity>,
        expands: bool,
    ) -> Result<Node<'a>, Error> {
        let mut operands = operands
            .iter()
            .map(|operand| self.plan(operand, expands))
            .collect::<Result<Vec<_>, _>>()?;
        if operands.len() == 1 {
            return Ok(operands.swap_remove(0));
        }
        if !proximity
            .as_ref()
            .is_some_and(|proximity| proximity.in_order)
        {
            operands.sort_by_key(|operand| operand.estimate);
        }
        let sizes = operands.iter().map(|operand| operand.estimate).zip(0..);
        Ok(match sizes.min() {
            Some((estimate, lead)) if !operands.iter().any(Node::is_nothing) => {
                let common = Common::of(&operands, estimate, self).map(Box::new);
                let lead = common.map_or(Lead::Operand(lead), Lead::Common);
                Node::new(Op::And(operands, lead, proximity), estimate)
            }
            _ => Node::nothing(),
        })
    }

    fn union(&mut self, mut operands: Vec<Node<'a>>) -> Result<Node<'a>, Error> {
        operands.retain(|operand| !operand.is_nothing());
        if operands.len() <= 1 {
            return Ok(operands.pop().unwrap_or_else(Node::nothing));
        }
        let estimate = operands.iter().map(|operand| operand.estimate).sum();
        if operands.len() <= UNION_OPERANDS_MAX {
            return Ok(Node::new(Op::Or(operands), self.index.len().min(estimate)));
        }
        let mut set = self.try_set(
            estimate,
            if self.is_scored {
                self.scoring.union()
            } else {
                Combine::Ignore
            },
        )?;
        let first_leaf = operands.iter().filter_map(Node::first_leaf).min();
        for mut operand in operands {
            let mut doc = operand.seek(0, self);
            while doc != END && self.spend(1) {
                set.add(
                    doc,
                    if self.is_scored {
                        operand.score(doc, self.index.docs.value(doc), self)
                    } else {
                        0.0
                    },
                );
                doc = operand.seek(doc + 1, self);
            }
        }
        let mut node = collected(set);
        node.leaves = first_leaf.map_or(0..0, |first| first..self.positions.leaves());
        self.outcome().map(|()| node)
    }
}

pub(super) fn collected<'a>(mut set: Set) -> Node<'a> {
    match set.finish() {
        0 => Node::nothing(),
        count => Node::new(Op::Set(Box::new(set)), count),
    }
}
