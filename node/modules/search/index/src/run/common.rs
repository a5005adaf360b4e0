//! Intersects long posting lists using bit sets.
//!
//! Merging two lists of similar length mispredicts a branch at nearly every step. Marking their
//! documents in bit sets avoids those branches.

use super::Run;
use super::node::{Node, Op};
use crate::fields::Token;
use crate::store::{Bits, END, Postings};

/// Bit sets are used only if the shortest list has at least this many entries, and covers at least
/// one in [`SPARSEST`] documents.
const LIST_LEN_MIN: usize = 64;
const SPARSEST: usize = 512;
/// A list more than this many times longer than the shortest is not put in a bit set, because a
/// cursor can skip most of it.
const LEN_RATIO_MAX: usize = 16;
/// Number of documents to prefetch at a time.
const BATCH: usize = 32;

/// The candidate documents of an intersection, computed lazily on the first seek.
pub(super) struct Common<'a> {
    /// For each of at least two operands, the posting lists whose union contains all of its
    /// matches.
    operands: Vec<Vec<&'a Postings>>,
    /// Indices of the operands that are a single tag and are included in the bit set intersection.
    /// Candidates need not be checked against them again.
    pub(super) tags: Vec<usize>,
    /// The remaining candidates, in descending order.
    docs: Option<Vec<u32>>,
    /// The number of candidates that have not been prefetched yet.
    unfetched: usize,
}

/// Returns the posting lists of a single term or of a union of terms, such as a word and its stem.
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
    /// Returns `None` unless bit sets are likely to be faster than merging. `shortest` is the
    /// smallest size estimate of the operands.
    pub(super) fn of(operands: &[Node<'a>], shortest: usize, run: &Run<'_>) -> Option<Common<'a>> {
        if shortest < LIST_LEN_MIN.max(run.index.docs.ids().end() / SPARSEST) {
            return None;
        }
        let is_short = |it: &&Node<'a>| it.estimate / LEN_RATIO_MAX <= shortest;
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

    /// Returns the first candidate at or after `target`, or [`END`]. Targets must not decrease
    /// between calls.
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

/// Prefetches the data needed to score `docs`.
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
