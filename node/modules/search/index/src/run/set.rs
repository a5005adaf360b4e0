//! A materialized set of documents, for matches that are not produced in id order.

use crate::store::{Bits, END};

/// How scores are merged when a document is added more than once.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Combine {
    Ignore,
    Sum,
    Max,
}

impl Combine {
    pub(super) fn apply(self, a: f64, b: f64) -> f64 {
        if self == Combine::Max {
            a.max(b)
        } else {
            a + b
        }
    }
}

pub(super) struct Set {
    members: Members,
    combine: Combine,
}

enum Members {
    /// Pairs of document and score, and the index of the entry that `seek` last returned.
    Sparse(Vec<(u32, f64)>, usize),
    /// A bit set, and scores indexed by document id. The scores are empty for [`Combine::Ignore`].
    Dense(Bits, Vec<f64>),
}

impl Set {
    /// Creates a set sized for about `expected` insertions of ids below `end`.
    pub(super) fn new(expected: usize, end: usize, combine: Combine) -> Set {
        let members = match combine {
            Combine::Ignore if expected >= end / 256 => {
                Members::Dense(Bits::below(end), Vec::new())
            }
            Combine::Sum | Combine::Max if expected >= end / 16 => {
                Members::Dense(Bits::below(end), vec![0.0; end])
            }
            _ => Members::Sparse(Vec::with_capacity(expected), 0),
        };
        Set { members, combine }
    }

    #[inline]
    pub(super) fn add(&mut self, doc: u32, score: f64) {
        match &mut self.members {
            Members::Sparse(entries, _) => entries.push((doc, score)),
            Members::Dense(bits, scores) => {
                bits.insert(doc);
                if let Some(own) = scores.get_mut(doc as usize) {
                    *own = self.combine.apply(*own, score);
                }
            }
        }
    }

    /// Prepares the set for reading, and returns the number of distinct documents.
    pub(super) fn finish(&mut self) -> usize {
        match &mut self.members {
            Members::Sparse(entries, _) => {
                entries.sort_by_key(|(doc, _)| *doc);
                entries.dedup_by(|later, first| {
                    if later.0 == first.0 {
                        first.1 = self.combine.apply(first.1, later.1);
                    }
                    later.0 == first.0
                });
                entries.len()
            }
            Members::Dense(bits, _) => bits.count(),
        }
    }

    /// Returns the first document at or after `target`, or [`END`]. Targets must not decrease
    /// between calls.
    #[inline]
    pub(super) fn seek(&mut self, target: u32) -> u32 {
        match &mut self.members {
            Members::Sparse(entries, at) => {
                let is_before = |(doc, _): &(u32, f64)| *doc < target;
                *at += usize::from(entries.get(*at).is_some_and(is_before));
                if entries.get(*at).is_some_and(is_before) {
                    *at += entries[*at..].partition_point(is_before);
                }
                entries.get(*at).map_or(END, |(doc, _)| *doc)
            }
            Members::Dense(bits, _) => bits.next(target),
        }
    }

    pub(super) fn has(&self, doc: u32) -> bool {
        match &self.members {
            Members::Sparse(entries, _) => {
                entries.binary_search_by_key(&doc, |(doc, _)| *doc).is_ok()
            }
            Members::Dense(bits, _) => bits.has(doc),
        }
    }

    /// Returns the score of the document last returned by [`seek`](Self::seek).
    pub(super) fn score(&self, doc: u32) -> f64 {
        match &self.members {
            Members::Sparse(entries, at) => entries[*at].1,
            Members::Dense(_, scores) => scores.get(doc as usize).copied().unwrap_or(0.0),
        }
    }

    pub(super) fn memory(&self) -> usize {
        match &self.members {
            Members::Sparse(entries, _) => entries.capacity() * size_of::<(u32, f64)>(),
            Members::Dense(bits, scores) => bits.memory() + size_of_val(&scores[..]),
        }
    }
}
