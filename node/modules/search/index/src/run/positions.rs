//! Positions of a query's words in a document, for phrase matching, slop and proximity scoring.

use std::ops::Range;

use crate::fields::{Text, Token};
use crate::schema::Mask;

/// Size in bits of the filter that rejects most of a document's tokens without a binary search.
const FILTER: usize = 1024;
/// Limit on the total number of leaf positions in one document. A word that occurs several times in
/// the query is counted each time.
const FOUND_MAX: usize = 1 << 20;

/// A proximity constraint on the operands of an intersection.
pub(super) struct Proximity {
    /// The maximum number of other words between the operands.
    pub(super) slop: u32,
    pub(super) in_order: bool,
    /// The operands' words, if they form a phrase.
    pub(super) phrase: Option<Vec<Token>>,
}

/// Finds the positions of a query's leaves in a document. A leaf is a word or pattern, numbered in
/// query order.
#[derive(Default)]
pub(super) struct Positions {
    /// The fields of each leaf.
    leaves: Vec<Mask>,
    /// The tokens of all leaves, each with its leaf number.
    wanted: Vec<(Token, usize)>,
    is_sorted: bool,
    filter: [u64; FILTER / 64],
    /// The most recently loaded document. `found` holds its sorted `(leaf, position)` pairs.
    doc: Option<u32>,
    found: Vec<(usize, u32)>,
    /// The concatenated position lists being compared. `lists` holds the unconsumed range of each.
    listed: Vec<u32>,
    lists: Vec<Range<usize>>,
}

impl Positions {
    pub(super) fn leaves(&self) -> usize {
        self.leaves.len()
    }

    pub(super) fn add_leaf(&mut self, fields: Mask, tokens: &[Token]) {
        for token in tokens {
            self.filter[token.0 as usize % FILTER / 64] |= 1 << (token.0 % 64);
            self.wanted.push((*token, self.leaves.len()));
        }
        self.leaves.push(fields);
        (self.is_sorted, self.doc) = (false, None);
    }

    /// Returns a token that belongs to one of `leaves`.
    pub(super) fn first_token(&self, leaves: &Range<usize>) -> Option<Token> {
        Some(self.wanted.iter().find(|it| leaves.contains(&it.1))?.0)
    }

    /// Loads a document's positions and clears the lists. Returns the cost in steps, or `None` if
    /// the document has too many positions.
    pub(super) fn begin(&mut self, text: &Text, doc: u32) -> Option<usize> {
        self.listed.clear();
        self.lists.clear();
        if self.doc.replace(doc) == Some(doc) {
            return Some(1);
        }
        if !std::mem::replace(&mut self.is_sorted, true) {
            self.wanted.sort();
        }
        self.found.clear();
        let size = text.visit(doc, |token, bit, position| {
            let may_be_wanted =
                self.filter[token.0 as usize % FILTER / 64] >> (token.0 % 64) & 1 == 1;
            if may_be_wanted && self.found.len() <= FOUND_MAX {
                let from = self.wanted.partition_point(|(own, _)| *own < token);
                let leaves = self.wanted[from..]
                    .iter()
                    .take_while(|(own, _)| *own == token);
                let leaves = leaves.filter(|(_, leaf)| self.leaves[*leaf] >> bit & 1 == 1);
                self.found.extend(leaves.map(|(_, leaf)| (*leaf, position)));
            }
        });
        if self.found.len() > FOUND_MAX {
            self.found.clear();
            return None;
        }
        self.found.sort_unstable();
        Some(size / 8 + self.found.len())
    }

    /// Adds the positions of `leaves` to the current list.
    pub(super) fn gather(&mut self, leaves: &Range<usize>) {
        let from = self.found.partition_point(|(leaf, _)| *leaf < leaves.start);
        let found = self.found[from..]
            .iter()
            .take_while(|(leaf, _)| *leaf < leaves.end);
        self.listed.extend(found.map(|(_, position)| position));
    }

    /// Finishes the current list, discarding it if it is empty.
    pub(super) fn end_list(&mut self) {
        let list = self.lists.last().map_or(0, |last| last.end)..self.listed.len();
        if !list.is_empty() {
            self.listed[list.clone()].sort_unstable();
            self.lists.push(list);
        }
    }

    /// Returns whether one position can be chosen from each list so that the proximity constraint
    /// holds.
    pub(super) fn are_near(&mut self, &Proximity { slop, in_order, .. }: &Proximity) -> bool {
        if self.lists.len() < 2 {
            return true;
        }
        let widest = slop.saturating_add(self.lists.len() as u32 - 1);
        if in_order {
            self.has_sequence(widest)
        } else {
            self.has_window(widest)
        }
    }

    fn has_sequence(&mut self, widest: u32) -> bool {
        for first in &self.listed[self.lists[0].clone()] {
            let mut last = *first;
            for list in &mut self.lists[1..] {
                let Some(next) = list.find(|at| self.listed[*at] > last) else {
                    return false;
                };
                (list.start, last) = (next, self.listed[next]);
            }
            if last - first <= widest {
                return true;
            }
        }
        false
    }

    fn has_window(&mut self, widest: u32) -> bool {
        let heads = self.lists.iter().map(|list| self.listed[list.start]);
        let mut highest = heads.max().unwrap_or(0);
        // Among lists at the same position, advance the one whose next position is lowest.
        let next_two = |list: &Range<usize>| {
            let list = &self.listed[list.clone()];
            (list[0], list.get(1).copied().unwrap_or(u32::MAX))
        };
        while let Some(lowest) = self.lists.iter_mut().min_by_key(|list| next_two(list)) {
            // Require a non-zero width, so that a single word cannot satisfy all lists.
            if (1..=widest).contains(&(highest - self.listed[lowest.start])) {
                return true;
            }
            lowest.start += 1;
            if lowest.start == lowest.end {
                break;
            }
            highest = highest.max(self.listed[lowest.start]);
        }
        false
    }

    /// Returns the sum of the squared minimum distances between adjacent lists.
    pub(super) fn spread(&self) -> f64 {
        let least = |pair: &[Range<usize>]| {
            let (mut a, mut b) = (&self.listed[pair[0].clone()], &self.listed[pair[1].clone()]);
            let mut least = u32::MAX;
            while let ([x, later_a @ ..], [y, later_b @ ..]) = (a, b)
                && least > 1
            {
                least = least.min(x.abs_diff(*y));
                (a, b) = if x < y { (later_a, b) } else { (a, later_b) };
            }
            f64::from(least).powi(2)
        };
        self.lists.windows(2).map(least).sum()
    }
}
