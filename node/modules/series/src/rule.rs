//! Compaction: a rule aggregates each bucket of a source series into one sample of a destination
//! series.

use std::sync::Arc;

use smallvec::SmallVec;

use crate::aggregate::{Fold, Kind};
use crate::chunk::Sample;
use crate::series::Series;

/// Buckets of equal duration, one of which starts at `align`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Buckets {
    pub duration: u64,
    pub align: u64,
}

impl Buckets {
    /// Returns the start of the bucket that contains `time`, which must be below 2^63. The first
    /// bucket may start before 0.
    pub fn begin(&self, time: u64) -> i64 {
        let from_align = time as i64 - self.align as i64;
        time as i64 - from_align.rem_euclid(self.duration as i64)
    }

    /// Returns the start of the following bucket.
    pub fn next(&self, begin: i64) -> i64 {
        begin.saturating_add(self.duration as i64)
    }
}

/// Returns the reported timestamp of a bucket: its start, clamped to 0.
pub fn shown(begin: i64) -> u64 {
    begin.max(0) as u64
}

#[derive(Clone, Debug)]
pub struct Rule {
    /// The destination key, which commands share instead of copying it.
    pub to: Arc<[u8]>,
    pub buckets: Buckets,
    /// The start of the open bucket, or `None` if the rule has not accepted a sample for it.
    pub start: Option<u64>,
    pub fold: Fold,
}

/// A change that a rule makes to its destination series.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Change {
    Put(Sample),
    Remove { from: u64, to: u64 },
}

/// Changes, each with the index of its rule.
pub type Changes = SmallVec<(usize, Change), 1>;

impl Rule {
    pub fn new(to: &[u8], kind: Kind, buckets: Buckets) -> Rule {
        Rule {
            to: to.into(),
            buckets,
            start: None,
            fold: Fold::new(kind),
        }
    }

    /// Adds an appended sample. Returns the previous bucket's result if the sample closes that
    /// bucket.
    fn add(&mut self, sample: Sample) -> Option<Sample> {
        let begin = self.buckets.begin(sample.time);
        let end = shown(self.buckets.next(begin));
        let (mut complete, is_accepted) = (None, self.fold.kind().accepts(sample.value));
        match self.start {
            Some(start) if shown(begin) > start => {
                let before = self.fold.twa().map(|twa| {
                    if is_accepted {
                        twa.set_after(sample);
                    }
                    twa.last()
                });
                let value = self.fold.value();
                complete = value.map(|value| Sample { time: start, value });
                self.fold.reset();
                if let Some((twa, before)) = self.fold.twa().zip(before) {
                    twa.set_bucket(shown(begin), end, false);
                    twa.set_before(before);
                }
                self.start = is_accepted.then_some(shown(begin));
            }
            None if is_accepted => {
                if let Some(twa) = self.fold.twa() {
                    twa.set_bucket(shown(begin), end, false);
                }
                self.start = Some(shown(begin));
            }
            _ => {}
        }
        if is_accepted {
            self.fold.add(sample);
        }
        complete
    }

    /// Recomputes the bucket that starts at `begin` from the series' current samples. Returns
    /// `None` if the bucket is empty.
    fn fold_again(&self, series: &Series, begin: i64) -> Option<Fold> {
        let (from, end) = (shown(begin), shown(self.buckets.next(begin)));
        let mut fold = Fold::new(self.fold.kind());
        if let Some(twa) = fold.twa() {
            twa.set_bucket(from, end, false);
            if let Some(before) = series.before(from) {
                twa.set_before(before);
            }
        }
        let mut is_empty = true;
        series.read(from, end.saturating_sub(1), false, &mut |samples| {
            fold.kind().filter(samples);
            fold.add_all(samples);
            is_empty &= samples.is_empty();
            true
        });
        if is_empty {
            return None;
        }
        if let Some(twa) = fold.twa()
            && let Some(after) = series.at_or_after(end)
        {
            twa.set_after(after);
        }
        Some(fold)
    }

    fn value_again(&self, series: &Series, begin: i64) -> Option<Change> {
        let value = self.fold_again(series, begin)?.value()?;
        let time = shown(begin);
        Some(Change::Put(Sample { time, value }))
    }
}

impl Series {
    /// Feeds an appended sample to all rules, and returns the resulting changes.
    pub fn compact(&mut self, sample: Sample) -> Changes {
        let mut changes = Changes::new();
        for (at, rule) in self.rules.iter_mut().enumerate() {
            changes.extend(rule.add(sample).map(|it| (at, Change::Put(it))));
        }
        changes
    }

    /// Recomputes the affected buckets after the sample at `time` was updated or inserted out of
    /// order.
    pub fn compact_again(&mut self, time: u64) -> Changes {
        let mut changes = Changes::new();
        let mut rules = std::mem::take(&mut self.rules);
        let last = self.last().map_or(0, |last| last.time);
        for (at, rule) in rules.iter_mut().enumerate() {
            let (begin, current) = (rule.buckets.begin(time), rule.buckets.begin(last));
            // A number that replaces the only NaN of a bucket leaves nothing to count.
            let may_empty = rule.fold.kind() == Kind::CountNan;
            if begin < current {
                let (from, to) = (shown(begin), shown(begin));
                let removal = may_empty.then_some(Change::Remove { from, to });
                changes.extend(
                    rule.value_again(self, begin)
                        .or(removal)
                        .map(|change| (at, change)),
                );
            } else if let Some(fold) = rule.fold_again(self, current) {
                (rule.fold, rule.start) = (fold, Some(shown(current)));
            } else if may_empty {
                (rule.fold, rule.start) = (Fold::new(Kind::CountNan), None);
            }
        }
        self.rules = rules;
        changes
    }

    /// Recomputes the affected buckets after the samples in `from..=to` were removed. `last` is the
    /// series' last sample before the removal.
    pub fn compact_without(&mut self, from: u64, to: u64, last: Sample) -> Changes {
        let mut changes = Changes::new();
        let mut rules = std::mem::take(&mut self.rules);
        for (at, rule) in rules.iter_mut().enumerate() {
            let buckets = rule.buckets;
            let (first, end) = (buckets.begin(from), buckets.begin(to.min(last.time)));
            let current = buckets.begin(last.time);
            if first < current {
                // The buckets strictly between the first and the last affected one are now empty.
                let (mut low, mut high) = (first, end);
                if let Some(change) = rule.value_again(self, first) {
                    changes.push((at, change));
                    low = buckets.next(first);
                }
                if end == current {
                    high = end.saturating_sub(buckets.duration as i64);
                } else if end > first
                    && let Some(change) = rule.value_again(self, end)
                {
                    changes.push((at, change));
                    high = end.saturating_sub(buckets.duration as i64);
                }
                if low <= high {
                    let (from, to) = (shown(low), shown(high));
                    changes.push((at, Change::Remove { from, to }));
                }
            }
            let is_unused = rule.start.is_none() && rule.fold.kind().accepts(last.value);
            if end < current || is_unused {
                continue;
            }
            if let Some(fold) = rule.fold_again(self, current) {
                (rule.fold, rule.start) = (fold, Some(shown(current)));
                continue;
            }
            // The open bucket is now empty, so reopen the bucket of the last remaining sample.
            let last = self.last().map(|last| buckets.begin(last.time));
            let fold = last.and_then(|begin| rule.fold_again(self, begin));
            rule.start = last.filter(|_| fold.is_some()).map(shown);
            rule.fold = fold.unwrap_or_else(|| Fold::new(rule.fold.kind()));
            if let Some(time) = rule.start {
                let (from, to) = (time, time);
                changes.push((at, Change::Remove { from, to }));
            }
        }
        self.rules = rules;
        changes
    }
}

holdfast_heap::relocate!(Rule { to, fold });
