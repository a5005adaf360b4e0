//! The executable form of a query: a tree of iterators over documents in id order.

use std::ops::{Range, RangeInclusive};

use super::Run;
use super::common::Common;
use super::positions::{Positions, Proximity};
use super::set::{Combine, Set};
use crate::fields::geo::Circle;
use crate::fields::{Numbers, Tags};
use crate::index::Meta;
use crate::schema::Mask;
use crate::store::{Bits, Cursor, END, Postings};

/// An iterator over matching documents. The ids passed to `seek` and `probe` must not decrease.
pub(super) struct Node<'a> {
    pub(super) op: Op<'a>,
    /// The estimated number of matches.
    pub(super) estimate: usize,
    pub(super) weight: f64,
    /// The [`Positions`] leaves that this node covers. Empty if the node has operands.
    pub(super) leaves: Range<usize>,
    /// The current position: a lower bound for the first match at or after the last requested id.
    at: u32,
    /// Whether the document `at` is known to match.
    is_match: bool,
}

pub(super) enum Op<'a> {
    Nothing,
    All,
    /// A fixed set of documents, which contributes nothing to the score.
    Docs(&'a Bits),
    Term(Term<'a>),
    Keys(Box<Keys<'a>>),
    Set(Box<Set>),
    And(Vec<Node<'a>>, Lead<'a>, Option<Proximity>),
    Or(Vec<Node<'a>>),
    Not(Box<Node<'a>>),
    Optional(Box<Node<'a>>),
}

/// The source of candidates for an intersection. The operands then verify each candidate.
pub(super) enum Lead<'a> {
    Operand(usize),
    Common(Box<Common<'a>>),
}

pub(super) struct Term<'a> {
    pub(super) postings: &'a Postings,
    pub(super) cursor: Cursor<'a>,
    pub(super) fields: Mask,
    pub(super) rarity: f64,
    /// For a tag, its field's store and its term id.
    pub(super) tag: Option<(&'a Tags, u32)>,
}

impl Term<'_> {
    /// Returns the term's frequency in the current document.
    #[inline]
    pub(super) fn frequency(&self) -> u32 {
        match self.tag {
            Some(_) => 1,
            None => self.cursor.occurrence().frequency,
        }
    }
}

/// The documents with a number in an interval or a location in a circle. The set is materialized
/// only if it must be enumerated; a single document can be checked from its own values.
pub(super) struct Keys<'a> {
    pub(super) numbers: &'a Numbers,
    /// The key ranges to search. An interval has exactly one.
    pub(super) ranges: Vec<RangeInclusive<u64>>,
    pub(super) circle: Option<Circle>,
    pub(super) collected: Option<Set>,
}

impl Keys<'_> {
    #[inline]
    fn has(&self, doc: u32) -> bool {
        self.numbers.of(doc).iter().any(|key| match &self.circle {
            Some(circle) => circle.contains(*key),
            None => self.ranges[0].contains(key),
        })
    }

    fn collect(&self, expected: usize, run: &mut Run<'_>) -> Set {
        let Some(mut set) = run.set(expected, Combine::Ignore) else {
            return Set::new(0, 0, Combine::Ignore);
        };
        for range in &self.ranges {
            self.numbers.visit(range, |key, doc| {
                run.spend(1);
                if self
                    .circle
                    .as_ref()
                    .is_none_or(|circle| circle.contains(key))
                {
                    set.add(doc, 0.0);
                }
            });
        }
        set.finish();
        set
    }
}

impl<'a> Node<'a> {
    pub(super) fn new(op: Op<'a>, estimate: usize) -> Node<'a> {
        Node {
            op,
            estimate,
            weight: 1.0,
            leaves: 0..0,
            at: 0,
            is_match: false,
        }
    }

    pub(super) fn nothing() -> Node<'a> {
        Node::new(Op::Nothing, 0)
    }

    pub(super) fn is_nothing(&self) -> bool {
        matches!(self.op, Op::Nothing)
    }

    /// Returns the first match at or after `target`, or [`END`].
    #[inline]
    pub(super) fn seek(&mut self, target: u32, run: &mut Run<'_>) -> u32 {
        if !(self.is_match && self.at >= target) {
            self.at = match &mut self.op {
                Op::Term(term) => term.cursor.advance_in(target, term.fields),
                _ => self.search(target.max(self.at), run),
            };
            self.is_match = true;
        }
        self.at
    }

    fn search(&mut self, mut target: u32, run: &mut Run<'_>) -> u32 {
        let all = run.index.docs.ids();
        match &mut self.op {
            Op::Nothing => END,
            Op::All => all.next(target),
            Op::Docs(docs) => docs.next(target),
            Op::Term(term) => term.cursor.advance_in(target, term.fields),
            Op::Set(set) => set.seek(target),
            Op::Keys(keys) => {
                if keys.collected.is_none() {
                    keys.collected = Some(keys.collect(self.estimate, run));
                }
                keys.collected.as_mut().map_or(END, |set| set.seek(target))
            }
            Op::Or(operands) => operands
                .iter_mut()
                .map(|operand| operand.seek(target, run))
                .min()
                .unwrap_or(END),
            Op::And(..) | Op::Not(_) | Op::Optional(_) => loop {
                let doc = match &mut self.op {
                    Op::And(operands, Lead::Operand(at), _) => operands[*at].seek(target, run),
                    Op::And(operands, Lead::Common(common), proximity) => {
                        let phrase = proximity.as_ref().and_then(|it| it.phrase.as_deref());
                        let doc = common.seek(target, phrase, run);
                        for at in &common.tags {
                            (operands[*at].at, operands[*at].is_match) = (doc, true);
                        }
                        doc
                    }
                    _ => all.next(target),
                };
                if doc == END || !run.spend(1) {
                    return END;
                }
                target = self.check(doc, run);
                if target == doc {
                    return doc;
                }
            },
        }
    }

    /// Tests an indexed document. Returns `doc` if it matches, and otherwise a greater id that is a
    /// lower bound for the next match.
    #[inline]
    pub(super) fn probe(&mut self, doc: u32, run: &mut Run<'_>) -> u32 {
        if self.at > doc || self.at == doc && self.is_match {
            return self.at;
        }
        if matches!(
            self.op,
            Op::Nothing | Op::Term(_) | Op::Set(_) | Op::Docs(_)
        ) {
            return self.seek(doc, run);
        }
        self.at = self.check(doc, run);
        self.is_match = self.at == doc;
        self.at
    }

    fn check(&mut self, doc: u32, run: &mut Run<'_>) -> u32 {
        let matches = match &mut self.op {
            Op::Nothing | Op::Term(_) | Op::Set(_) | Op::Docs(_) => return self.seek(doc, run),
            Op::All => true,
            Op::Keys(keys) => keys.has(doc),
            Op::Not(operand) => operand.probe(doc, run) != doc,
            Op::Optional(operand) => {
                operand.probe(doc, run);
                true
            }
            Op::Or(operands) => {
                return operands
                    .iter_mut()
                    .map(|operand| operand.probe(doc, run))
                    .min()
                    .unwrap_or(END);
            }
            Op::And(operands, _, proximity) => {
                run.spend(operands.len() / 2);
                if let Some(later) = operands
                    .iter_mut()
                    .map(|operand| operand.probe(doc, run))
                    .find(|at| *at != doc)
                {
                    return later;
                }
                proximity.as_ref().is_none_or(|proximity| {
                    let lacks = |words: &Vec<_>| !run.index.text.may_have_phrase(doc, words);
                    if proximity.phrase.as_ref().is_some_and(lacks) {
                        run.spend(8);
                        return false;
                    }
                    list_positions(operands, doc, run);
                    run.positions.are_near(proximity)
                })
            }
        };
        doc + u32::from(!matches)
    }

    fn is_at(&self, doc: u32) -> bool {
        self.is_match && self.at == doc
    }

    /// Returns this node's contribution to the score of the current document.
    pub(super) fn score(&self, doc: u32, meta: &Meta, run: &Run<'_>) -> f64 {
        let scoring = &run.scoring;
        let score = |operand: &Node<'_>| {
            if operand.is_at(doc) {
                operand.score(doc, meta, run)
            } else {
                0.0
            }
        };
        self.weight
            * match &self.op {
                Op::Nothing | Op::Docs(_) | Op::Not(_) => 0.0,
                Op::All => scoring.term(1.0, 1, meta),
                Op::Term(term) => scoring.term(term.rarity, term.frequency(), meta),
                Op::Keys(_) => scoring.range(meta),
                Op::Set(set) => set.score(doc),
                Op::And(operands, ..) => operands.iter().map(score).sum(),
                Op::Or(operands) => operands
                    .iter()
                    .map(score)
                    .fold(0.0, |a, b| scoring.union().apply(a, b)),
                Op::Optional(operand) => score(operand),
            }
    }

    fn operands(&self) -> &[Node<'a>] {
        match &self.op {
            Op::And(operands, ..) | Op::Or(operands) => operands,
            Op::Optional(operand) => std::slice::from_ref(operand),
            _ => &[],
        }
    }

    /// If this node matches `doc`, adds the positions of its words to the current list.
    fn gather(&self, doc: u32, positions: &mut Positions) {
        if self.is_at(doc) {
            positions.gather(&self.leaves);
            self.operands()
                .iter()
                .for_each(|operand| operand.gather(doc, positions));
        }
    }

    /// Returns the lowest leaf number in this subtree, or `None` if the subtree has no words.
    pub(super) fn first_leaf(&self) -> Option<usize> {
        self.leaves
            .clone()
            .next()
            .or_else(|| self.operands().iter().filter_map(Node::first_leaf).min())
    }

    /// Returns the proximity divisor for the current document's score: the distance between the
    /// matching operands or, if they have no positions, their count minus one.
    pub(super) fn divisor(&self, doc: u32, run: &mut Run<'_>) -> f64 {
        let matching = || self.operands().iter().filter(|operand| operand.is_at(doc));
        if matching()
            .filter(|operand| operand.first_leaf().is_some())
            .count()
            > 1
        {
            list_positions(self.operands(), doc, run);
            let spread = run.positions.spread();
            if spread > 0.0 {
                return spread.sqrt().floor();
            }
        }
        matching().count().max(2) as f64 - 1.0
    }

    /// Tests an indexed document without using or moving the iterators. Returns `None` if the node
    /// does not support such random access.
    pub(super) fn holds(&self, doc: u32) -> Option<bool> {
        Some(match &self.op {
            Op::Nothing => false,
            Op::All | Op::Optional(_) => true,
            Op::Docs(docs) => docs.has(doc),
            Op::Term(term) => term.tag.map(|(tags, tag)| tags.has(doc, tag))?,
            Op::Keys(keys) => keys.has(doc),
            Op::Set(set) => set.has(doc),
            Op::And(_, _, Some(_)) => return None,
            Op::And(operands, ..) => operands
                .iter()
                .try_fold(true, |all, operand| Some(all & operand.holds(doc)?))?,
            Op::Or(operands) => operands
                .iter()
                .try_fold(false, |any, operand| Some(any | operand.holds(doc)?))?,
            Op::Not(operand) => !operand.holds(doc)?,
        })
    }

    /// Returns the number of matches if it is known without iterating.
    pub(super) fn count(&self) -> Option<usize> {
        match &self.op {
            Op::Nothing | Op::All | Op::Docs(_) | Op::Set(_) => Some(self.estimate),
            Op::Term(term) if term.fields == Mask::MAX => Some(self.estimate),
            _ => None,
        }
    }
}

/// Builds a position list for each operand that has positions in `doc`.
fn list_positions(operands: &[Node<'_>], doc: u32, run: &mut Run<'_>) {
    match run.positions.begin(&run.index.text, doc) {
        Some(steps) => run.spend(steps),
        None => run.reserve(usize::MAX),
    };
    for operand in operands {
        operand.gather(doc, &mut run.positions);
        run.positions.end_list();
    }
}
