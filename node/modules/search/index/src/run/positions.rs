//! Where the words of a query stand in a document, and how near they are to each other.

use std::ops::Range;

use crate::fields::{Text, Token};
use crate::schema::Mask;

/// Bits of the filter that rejects most tokens of a document without a search.
const FILTER: usize = 1024;
/// Positions of all leaves in one document. A word that the query repeats counts each time.
const FOUND_MAX: usize = 1 << 20;

/// How near to each other the operands of an intersection have to be.
pub(super) struct Proximity {
    /// Other words between them at most.
    pub(super) slop: u32,
    pub(super) in_order: bool,
    /// Their words, if they are a phrase.
    pub(super) phrase: Option<Vec<Token>>,
}

/// A leaf is a word or a pattern of the query. Leaves are numbered in the query's order.
#[derive(Default)]
pub(super) struct Positions {
    /// The fields of each leaf.
    leaves: Vec<Mask>,
    /// The tokens of all leaves.
    wanted: Vec<(Token, usize)>,
    is_sorted: bool,
    filter: [u64; FILTER / 64],
    /// The document that has been read last, and its leaves with their positions, sorted.
    doc: Option<u32>,
    found: Vec<(usize, u32)>,
    /// Lists of positions that are compared, one after another, and what is left of each.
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

    /// A token of the first of these leaves.
    pub(super) fn first_token(&self, leaves: &Range<usize>) -> Option<Token> {
        Some(self.wanted.iter().find(|it| leaves.contains(&it.1))?.0)
    }

    /// Reads a document, and begins with no lists. Returns the steps that this took, or `None` if it has too many positions.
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

    /// Adds the positions of some leaves to the current list.
    pub(super) fn gather(&mut self, leaves: &Range<usize>) {
        let from = self.found.partition_point(|(leaf, _)| *leaf < leaves.start);
        let found = self.found[from..]
            .iter()
            .take_while(|(leaf, _)| *leaf < leaves.end);
        self.listed.extend(found.map(|(_, position)| position));
    }

    /// Ends the current list. An empty one is left out.
    pub(super) fn end_list(&mut self) {
        let list = self.lists.last().map_or(0, |last| last.end)..self.listed.len();
        if !list.is_empty() {
            self.listed[list.clone()].sort_unstable();
            self.lists.push(list);
        }
    }

    /// Whether each list has a position so that these are near enough.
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
        // Of lists at the same position, the one that continues nearest moves on.
        let next_two = |list: &Range<usize>| {
            let list = &self.listed[list.clone()];
            (list[0], list.get(1).copied().unwrap_or(u32::MAX))
        };
        while let Some(lowest) = self.lists.iter_mut().min_by_key(|list| next_two(list)) {
            // One word does not count as all of them.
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

    /// The sum of the squares of the least distances between each list and the next.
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
