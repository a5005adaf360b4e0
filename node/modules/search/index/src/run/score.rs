//! The formulas of the scorers, with the constants of RediSearch 2.10.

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

    /// How rare a term is that so many documents have: its inverse document frequency.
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

    /// What a term adds to the score of a document.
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

    /// What a number or a place adds.
    pub(super) fn range(&self, doc: &Meta) -> f64 {
        if self.scorer == Scorer::Bm25Std {
            0.0
        } else {
            self.term(1.0, 1, doc)
        }
    }

    /// How the scores of a union's operands become one.
    pub(super) fn union(&self) -> Combine {
        if self.scorer == Scorer::DisMax {
            Combine::Max
        } else {
            Combine::Sum
        }
    }

    /// The score of a document whose terms add up to `sum`, if they stand next to each other.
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
        // This also makes 0 of what is not a number.
        total.max(0.0)
    }

    /// Whether scores are divided by the distance between the terms.
    pub(super) fn prefers_near_terms(&self) -> bool {
        matches!(
            self.scorer,
            Scorer::TfIdf | Scorer::TfIdfDocNorm | Scorer::Bm25
        )
    }
}
