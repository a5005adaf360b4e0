//! Scoring formulas, with the constants of RediSearch 2.10.

use super::Scorer;
use super::set::Combine;
use crate::Index;
use crate::index::Meta;

const K1: f64 = 1.2_f32 as f64;
const B: f64 = 0.5;

#[derive(Clone, Copy)]
pub(super) struct Scoring {
    scorer: Scorer,
    docs: f64,
    average_len: f64,
}

impl Scoring {
    pub(super) fn new(index: &Index, scorer: Scorer) -> Scoring {
        let docs = index.len() as f64;
        Scoring {
            scorer,
            docs,
            average_len: index.total_len as f64 / docs.max(1.0),
        }
    }

    /// Returns the inverse document frequency (IDF) of a term that occurs in `docs` documents.
    pub(super) fn rarity(&self, docs: usize) -> f64 {
        let docs = docs.max(1) as f64;
        match self.scorer {
            Scorer::TfIdf | Scorer::TfIdfDocNorm | Scorer::Bm25 => {
                (1.0 + (self.docs + 1.0) / docs).log2().floor()
            }
            Scorer::Bm25Std => {
                let (with, without) = (docs as f32 + 0.5, (self.docs - docs) as f32 + 0.5);
                f64::from(1.0 + without / with).ln()
            }
            Scorer::DisMax | Scorer::DocScore => 1.0,
        }
    }

    /// Returns a term's contribution to a document's score.
    #[inline]
    pub(super) fn term(&self, rarity: f64, frequency: u32, doc: &Meta) -> f64 {
        let frequency = f64::from(frequency);
        match self.scorer {
            Scorer::Bm25 => {
                rarity * frequency / (frequency + K1 * (1.0 - B + B * self.average_len))
            }
            Scorer::Bm25Std => {
                let len = if doc.len == 0 {
                    0.0
                } else {
                    f64::from(doc.len) / self.average_len
                };
                rarity * frequency * f64::from(K1 as f32 + 1.0)
                    / (frequency + K1 * (1.0 - B + B * len))
            }
            _ => rarity * frequency,
        }
    }

    /// Returns the score contribution of a numeric or geo match.
    pub(super) fn range(&self, doc: &Meta) -> f64 {
        if self.scorer == Scorer::Bm25Std {
            0.0
        } else {
            self.term(1.0, 1, doc)
        }
    }

    /// Returns how the scores of a union's operands are combined.
    pub(super) fn union(&self) -> Combine {
        if self.scorer == Scorer::DisMax {
            Combine::Max
        } else {
            Combine::Sum
        }
    }

    /// Returns a document's score from the `sum` of its term scores, before any proximity penalty.
    #[inline]
    pub(super) fn total(&self, sum: f64, doc: &Meta) -> f64 {
        let own = f64::from(doc.score);
        let total = match self.scorer {
            Scorer::TfIdf => own * sum / f64::from(doc.top_frequency),
            Scorer::TfIdfDocNorm => own * sum / f64::from(doc.len),
            Scorer::Bm25 | Scorer::Bm25Std => own * sum,
            Scorer::DisMax => sum,
            Scorer::DocScore => own,
        };
        // `max` also maps NaN to 0.
        total.max(0.0)
    }

    /// Returns whether scores are divided by the distance between the terms.
    pub(super) fn prefers_near_terms(&self) -> bool {
        matches!(
            self.scorer,
            Scorer::TfIdf | Scorer::TfIdfDocNorm | Scorer::Bm25
        )
    }
}
