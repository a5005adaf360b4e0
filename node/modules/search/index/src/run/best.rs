//! Top-k selection of hits in the requested order.

use std::cmp::Ordering;

use super::{Hit, Ticker};
use crate::fields::numbers;
use crate::{DocId, Sortable};

/// A hit together with its sort key.
#[derive(Clone, Copy)]
pub(super) struct Ranked<'a> {
    /// The primary sort key; lower values come first. For text, it holds the leading bytes.
    rank: u64,
    text: &'a [u8],
    tie: u64,
    pub(super) hit: Hit,
}

pub(super) struct Best<'a> {
    limit: usize,
    ascending: bool,
    /// The candidates, up to about twice the limit. Trimming them periodically costs amortized
    /// constant time per hit.
    kept: Vec<Ranked<'a>>,
    /// The best hit discarded so far. Hits that sort after it can be rejected immediately.
    bar: Option<Ranked<'a>>,
    ticker: Ticker<'a>,
}

impl<'a> Best<'a> {
    /// Creates an empty collector. `limit` must be at least 1.
    pub(super) fn new(limit: usize, ascending: bool, ticker: Ticker<'a>) -> Best<'a> {
        Best {
            limit,
            ascending,
            kept: Vec::new(),
            bar: None,
            ticker,
        }
    }

    /// Builds the sort key for ordering by descending score.
    #[inline]
    pub(super) fn by_score(doc: u32, score: f64, written: u64) -> Ranked<'a> {
        Ranked {
            rank: !numbers::key(score),
            text: &[],
            tie: written,
            hit: Hit {
                doc: DocId(doc),
                score,
            },
        }
    }

    #[inline]
    pub(super) fn by_value(
        &self,
        doc: u32,
        value: Option<Sortable<'a>>,
        written: u64,
    ) -> Ranked<'a> {
        let turn = if self.ascending { 0 } else { u64::MAX };
        // `u64::MAX` is reserved for missing values: no number maps to it, and the shift keeps text
        // below it.
        let (rank, text) = match value {
            None => (u64::MAX, &[][..]),
            Some(Sortable::Number(number)) => (numbers::key(number) ^ turn, &[][..]),
            Some(Sortable::Text(text)) => {
                let mut first = [0; 8];
                first
                    .iter_mut()
                    .zip(text)
                    .for_each(|(own, byte)| *own = *byte);
                ((u64::from_be_bytes(first) ^ turn) >> 1, text)
            }
        };
        Ranked {
            rank,
            text,
            tie: written ^ turn,
            hit: Hit {
                doc: DocId(doc),
                score: 0.0,
            },
        }
    }

    #[inline]
    fn order(ascending: bool, a: &Ranked<'_>, b: &Ranked<'_>) -> Ordering {
        let texts = || match (a.text, b.text) {
            ([], []) => Ordering::Equal,
            (a, b) if ascending => a.cmp(b),
            (a, b) => b.cmp(a),
        };
        a.rank.cmp(&b.rank).then_with(texts).then(a.tie.cmp(&b.tie))
    }

    #[inline]
    pub(super) fn admits(&self, hit: &Ranked<'a>) -> bool {
        self.bar
            .as_ref()
            .is_none_or(|bar| Self::order(self.ascending, hit, bar).is_lt())
    }

    /// Returns the size of the list if the next push doubles it, and otherwise 0.
    #[inline]
    pub(super) fn full_bytes(&self) -> usize {
        match self.kept.len() == self.kept.capacity() {
            true => size_of_val(&self.kept[..]),
            false => 0,
        }
    }

    pub(super) fn push(&mut self, hit: Ranked<'a>) {
        self.kept.push(hit);
        if self.kept.len() / 2 > self.limit {
            self.cut();
        }
    }

    fn cut(&mut self) {
        if self.kept.len() > self.limit {
            let (_, bar, _) = self.kept.select_nth_unstable_by(self.limit, |a, b| {
                self.ticker.spend(1);
                Self::order(self.ascending, a, b)
            });
            self.bar = Some(*bar);
            self.kept.truncate(self.limit);
        }
    }

    pub(super) fn finish(mut self) -> Vec<Hit> {
        self.cut();
        self.kept.sort_unstable_by(|a, b| {
            self.ticker.spend(1);
            Self::order(self.ascending, a, b)
        });
        let kept = self.kept.iter().inspect(|_| self.ticker.spend(1));
        kept.map(|ranked| ranked.hit).collect()
    }
}
