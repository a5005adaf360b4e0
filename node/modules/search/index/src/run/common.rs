//! The documents that the long lists of an intersection have in common.
//!
//! To walk two lists of about the same length side by side costs a mispredicted branch at nearly
//! every step. To mark their documents in bit sets costs none.

use super::Run;
use super::node::{Node, Op};
use crate::fields::Token;
use crate::store::{Bits, END, Postings};

/// A shorter list is walked, and so is one with less than one of so many documents.
const FEWEST: usize = 64;
const SPARSEST: usize = 512;
/// A list that is so many times as long as the shortest is mostly skipped, and so is not marked.
const WIDEST: usize = 16;
/// So many documents are fetched from memory at once.
const BATCH: usize = 32;

/// Documents that may match an intersection, found when the first is asked for.
pub(super) struct Common<'a> {
    /// For each of at least two operands, the lists that have all its matches.
    operands: Vec<Vec<&'a Postings>>,
    /// The positions of the operands among them that are one tag. They need no further check.
    pub(super) tags: Vec<usize>,
    /// The last first.
    docs: Option<Vec<u32>>,
    /// So many of them have not been fetched from memory.
    unfetched: usize,
}

/// The lists of a word with its stem, or of tags.
fn lists_of<'a>(node: &Node<'a>) -> Option<Vec<&'a Postings>> {
    let list = |node: &Node<'a>| match &node.op {
        Op::Term(term) => Some(term.postings),
        _ => None,
    };
    match &node.op {
        Op::Or(operands) => operands.iter().map(list).collect(),
        _ => list(node).map(|it| vec![it]),
    }
}

impl<'a> Common<'a> {
    /// If it pays. `shortest` is the least estimate of the operands.
    pub(super) fn of(operands: &[Node<'a>], shortest: usize, run: &Run<'_>) -> Option<Common<'a>> {
        if shortest < FEWEST.max(run.index.docs.ids().end() / SPARSEST) {
            return None;
        }
        let is_short = |it: &&Node<'a>| it.estimate / WIDEST <= shortest;
        let is_lead = |it: &Node<'a>| it.estimate == shortest && lists_of(it).is_some();
        let is_tag = |it: &Node<'a>| matches!(&it.op, Op::Term(term) if term.tag.is_some());
        let tags =
            (0..operands.len()).filter(|at| is_short(&&operands[*at]) && is_tag(&operands[*at]));
        let common = Common {
            operands: operands
                .iter()
                .filter(is_short)
                .filter_map(lists_of)
                .collect(),
            tags: tags.collect(),
            docs: None,
            unfetched: usize::MAX,
        };
        (common.operands.len() > 1 && operands.iter().any(is_lead)).then_some(common)
    }

    /// The first one from `target` on, or [`END`]. Targets do not decrease.
    pub(super) fn seek(&mut self, target: u32, phrase: Option<&[Token]>, run: &mut Run<'_>) -> u32 {
        let find = || {
            let mut docs = intersect(&self.operands, run);
            if let Some(words) = phrase {
                docs = with_phrase(&docs, words, run);
            }
            docs.reverse();
            run.reserve(size_of_val(&docs[..]));
            docs
        };
        let docs = self.docs.get_or_insert_with(find);
        while docs.pop_if(|doc| *doc < target).is_some() {}
        if run.is_scored && docs.len() <= self.unfetched {
            self.unfetched = docs.len().saturating_sub(BATCH);
            prefetch(&docs[self.unfetched..], run);
        }
        docs.last().copied().unwrap_or(END)
    }
}

/// Loads what scores are made of.
fn prefetch(docs: &[u32], run: &Run<'_>) {
    for doc in docs {
        std::hint::black_box(run.index.docs.value(*doc).len);
        if run.positions.leaves() > 1 && run.scoring.prefers_near_terms() {
            run.index.text.prefetch(*doc);
        }
    }
}

fn intersect(operands: &[Vec<&Postings>], run: &mut Run<'_>) -> Vec<u32> {
    let end = run.index.docs.ids().end();
    let mut common: Option<Bits> = None;
    for lists in operands {
        let mut marked = Bits::below(end);
        for list in lists {
            if !run.spend(list.len() / 2) {
                return Vec::new();
            }
            list.visit(|doc| marked.insert(doc));
        }
        if let Some(earlier) = &common {
            marked.intersect(earlier);
        }
        common = Some(marked);
    }
    common.unwrap_or_default().iter(0).collect()
}

fn with_phrase(docs: &[u32], words: &[Token], run: &mut Run<'_>) -> Vec<u32> {
    let (text, mut kept) = (&run.index.text, Vec::new());
    for batch in docs.chunks(BATCH) {
        if !run.spend(8 * batch.len()) {
            break;
        }
        batch.iter().for_each(|doc| text.prefetch(*doc));
        kept.extend(
            batch
                .iter()
                .filter(|doc| text.may_have_phrase(**doc, words)),
        );
    }
    kept
}
