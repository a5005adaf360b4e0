//! Evaluation of range queries (`TS.RANGE` and related commands): filtering and aggregation of
//! samples.

use std::cell::Cell;
use std::iter;

use holdfast_engine::{Call, CmdError};

use crate::aggregate::{Fold, Kind, on_line};
use crate::chunk::Sample;
use crate::rule::{Buckets, shown};
use crate::series::Series;

/// Maximum number of empty buckets in one reply.
pub const EMPTY_MAX: u64 = 10_000_000;

/// Batch size for reading samples when many series are merged.
const BATCH_LEN: usize = 64;

const TOO_MANY: CmdError =
    CmdError::Static("ERR TSDB: EMPTY would return more than 10000000 empty buckets");

/// `BUCKETTIMESTAMP`: which timestamp is reported for a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shown {
    Start,
    Middle,
    End,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Aggregation {
    pub kind: Kind,
    pub buckets: Buckets,
    pub shown: Shown,
    /// `EMPTY`: whether to also return buckets without samples.
    pub with_empty: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Query {
    pub from: u64,
    pub to: u64,
    /// `LATEST`: whether to include the open compaction bucket.
    pub latest: bool,
    pub count: usize,
    /// `FILTER_BY_TS`: the timestamps to keep, sorted.
    pub times: Option<Vec<u64>>,
    /// `FILTER_BY_VALUE`: the inclusive range of values to keep.
    pub values: Option<(f64, f64)>,
    pub aggregation: Option<Aggregation>,
    /// The number of samples that fit into memory.
    pub samples_max: usize,
}

impl Query {
    /// Limits the query to the memory that `call` may allocate.
    pub fn within(self, call: &Call<'_>) -> Query {
        // The samples are collected in a buffer that doubles, and then written to the reply.
        let samples_max = call.room() / (8 * size_of::<Sample>());
        Query {
            samples_max,
            ..self
        }
    }

    /// Fails if this many samples do not fit into memory.
    pub fn check_len(&self, len: usize) -> Result<(), CmdError> {
        (len <= self.samples_max)
            .then_some(())
            .ok_or(CmdError::NO_MEMORY)
    }

    fn filter(&self, samples: &mut Vec<Sample>) {
        if let Some(times) = &self.times {
            samples.retain(|it| times.binary_search(&it.time).is_ok());
        }
        if let Some(aggregation) = &self.aggregation {
            aggregation.kind.filter(samples);
        }
        if let Some((min, max)) = self.values {
            samples.retain(|it| it.value >= min && it.value <= max);
        }
    }

    /// Returns the open compaction bucket if it belongs in the result.
    fn latest_of(&self, series: &Series, latest: Option<Sample>) -> Option<Sample> {
        let is_last = |it: &Sample| {
            let is_behind = |last: Sample| last.time < it.time;
            series.last().is_none_or(is_behind) && it.time <= self.to
        };
        latest.filter(|it| self.latest && is_last(it) && it.time >= self.from)
    }

    /// Returns the inclusive time range that has to be read.
    fn ends(&self) -> (u64, u64) {
        let times = self.times.as_deref().unwrap_or_default();
        match (times.first(), times.last()) {
            (Some(first), Some(last)) => (self.from.max(*first), self.to.min(*last)),
            _ => (self.from, self.to),
        }
    }

    fn out<'a>(
        &'a self,
        series: &'a Series,
        is_reverse: bool,
        empty_left: &'a Cell<u64>,
    ) -> Out<'a> {
        Out {
            query: self,
            series,
            is_reverse,
            folding: self.aggregation.map(|how| Folding {
                how,
                fold: Fold::new(how.kind),
                begin: None,
                last: Sample::default(),
            }),
            samples: Vec::new(),
            empty_left,
            error: None,
        }
    }

    /// Runs the query. `latest` is the open bucket if the series is a compaction destination.
    /// `empty_left` is the command's remaining budget of empty buckets.
    pub fn run(
        &self,
        series: &Series,
        latest: Option<Sample>,
        is_reverse: bool,
        empty_left: &Cell<u64>,
    ) -> Result<Vec<Sample>, CmdError> {
        let mut out = self.out(series, is_reverse, empty_left);
        let mut latest: Vec<Sample> = self.latest_of(series, latest).into_iter().collect();
        if !is_reverse || latest.is_empty() || out.take(&mut latest) {
            let (from, to) = self.ends();
            series.read(from, to, is_reverse, &mut |samples| out.take(samples));
        }
        if !is_reverse && !latest.is_empty() {
            out.take(&mut latest);
        }
        out.finish()?;
        out.samples.truncate(self.count);
        Ok(out.samples)
    }

    /// Like [`run`](Self::run), but reads samples lazily. The query must not have a `COUNT`. The
    /// iterator ends after an error.
    pub fn iter<'a>(
        &'a self,
        series: &'a Series,
        latest: Option<Sample>,
        empty_left: &'a Cell<u64>,
    ) -> impl Iterator<Item = Result<Sample, CmdError>> + 'a {
        let (from, to) = self.ends();
        let latest = self.latest_of(series, latest);
        let mut samples = series.iter(from, to).chain(latest);
        let mut out = self.out(series, false, empty_left);
        let (mut given, mut is_done) = (0, false);
        iter::from_fn(move || {
            while given == out.samples.len() {
                if is_done {
                    return None;
                }
                given = 0;
                out.samples.clear();
                let mut some = Vec::with_capacity(BATCH_LEN);
                some.extend(samples.by_ref().take(BATCH_LEN));
                is_done = some.is_empty() || !out.take(&mut some);
                if is_done && let Err(error) = out.finish() {
                    out.samples.clear();
                    return Some(Err(error));
                }
            }
            given += 1;
            Some(Ok(out.samples[given - 1]))
        })
    }
}

struct Out<'a> {
    query: &'a Query,
    series: &'a Series,
    is_reverse: bool,
    folding: Option<Folding>,
    samples: Vec<Sample>,
    empty_left: &'a Cell<u64>,
    error: Option<CmdError>,
}

struct Folding {
    how: Aggregation,
    fold: Fold,
    /// The start of the current bucket.
    begin: Option<i64>,
    /// The last sample added to the bucket.
    last: Sample,
}

impl Out<'_> {
    /// Consumes samples in read order. Returns whether more are needed.
    fn take(&mut self, samples: &mut Vec<Sample>) -> bool {
        self.query.filter(samples);
        if self.folding.is_none() {
            self.samples.extend_from_slice(samples);
        } else if let Err(error) = self.fold(samples) {
            self.error = Some(error);
            return false;
        }
        self.error = self.query.check_len(self.samples.len()).err();
        self.error.is_none() && self.samples.len() < self.query.count
    }

    fn fold(&mut self, mut samples: &[Sample]) -> Result<(), CmdError> {
        while let (Some(first), Some(folding)) = (samples.first(), &mut self.folding) {
            let buckets = folding.how.buckets;
            let begin = buckets.begin(first.time);
            if folding.begin != Some(begin) {
                self.enter(begin, *first)?;
                continue;
            }
            let end = buckets.next(begin);
            let is_inside = |it: &Sample| match self.is_reverse {
                true => it.time as i64 >= begin,
                false => (it.time as i64) < end,
            };
            let len = match samples.last().is_some_and(is_inside) {
                true => samples.len(),
                false => samples.partition_point(is_inside),
            };
            // Always consume the first sample. At the maximum timestamp, the bucket's end saturates
            // and would exclude it.
            let (inside, rest) = samples.split_at(len.max(1));
            folding.fold.add_all(inside);
            folding.last = inside.last().copied().unwrap_or_default();
            samples = rest;
        }
        Ok(())
    }

    /// Completes the current bucket and starts the one that contains the sample `first`.
    fn enter(&mut self, begin: i64, first: Sample) -> Result<(), CmdError> {
        let Some(folding) = &mut self.folding else {
            return Ok(());
        };
        let buckets = folding.how.buckets;
        let mut before = None;
        match folding.begin {
            Some(old) => {
                let last = folding.last;
                before = Some(last);
                if let Some(twa) = folding.fold.twa() {
                    twa.set_after(first);
                }
                self.complete(old);
                if let Some(folding) = &self.folding
                    && folding.how.with_empty
                {
                    let from = self.next(buckets, old);
                    self.fill((from, begin), false, Some((last, first)))?;
                }
            }
            None if folding.how.kind == Kind::Twa => {
                before = match self.is_reverse {
                    true => self.series.at_or_after(first.time.saturating_add(1)),
                    false => self.series.before(first.time),
                };
                if folding.how.with_empty {
                    let edge = if self.is_reverse {
                        self.query.to
                    } else {
                        self.query.from
                    };
                    let line = before.map(|before| (before, first));
                    self.fill((buckets.begin(edge), begin), false, line)?;
                }
            }
            None => {}
        }
        let Some(folding) = &mut self.folding else {
            return Ok(());
        };
        folding.begin = Some(begin);
        if let Some(twa) = folding.fold.twa() {
            let low = shown(begin).max(self.query.from);
            let high = shown(buckets.next(begin)).min(self.query.to);
            twa.set_bucket(low, high, self.is_reverse);
            if let Some(before) = before {
                twa.set_before(before);
            }
        }
        Ok(())
    }

    /// Returns the start of the next bucket in read order.
    fn next(&self, buckets: Buckets, begin: i64) -> i64 {
        match self.is_reverse {
            true => begin.saturating_sub(buckets.duration as i64),
            false => buckets.next(begin),
        }
    }

    fn complete(&mut self, begin: i64) {
        let Some(folding) = &mut self.folding else {
            return;
        };
        if let Some(value) = folding.fold.value() {
            let time = time_of(&folding.how, begin);
            self.samples.push(Sample { time, value });
        }
        folding.fold.reset();
    }

    /// Emits empty buckets from `from` to `to` in read order. The bucket at `to` is included only
    /// if `is_last_empty` is set. `line` holds the samples on either side of the gap, if both
    /// exist.
    fn fill(
        &mut self,
        (from, to): (i64, i64),
        is_last_empty: bool,
        line: Option<(Sample, Sample)>,
    ) -> Result<(), CmdError> {
        let Some(Folding { how, .. }) = self.folding else {
            return Ok(());
        };
        let distance = match self.is_reverse {
            true => i128::from(from) - i128::from(to),
            false => i128::from(to) - i128::from(from),
        };
        let steps =
            distance.div_euclid(i128::from(how.buckets.duration)) + i128::from(is_last_empty);
        if steps <= 0 {
            return Ok(());
        }
        let (low, high) = (self.query.from, self.query.to);
        // Only `twa` interpolates across the gap, and it emits nothing without samples on both
        // sides.
        let line = line.filter(|_| how.kind == Kind::Twa);
        if how.kind == Kind::Twa && line.is_none() {
            return Ok(());
        }
        let left = self.query.count.saturating_sub(self.samples.len());
        let steps = u64::try_from(steps).unwrap_or(u64::MAX).min(left as u64);
        let empty_left = self.empty_left.get().checked_sub(steps);
        self.empty_left.set(empty_left.ok_or(TOO_MANY)?);
        // The series of a group hold their empty buckets at the same time.
        self.query
            .check_len((EMPTY_MAX - self.empty_left.get()) as usize)?;
        let last = self.samples.last().map_or(0.0, |last| last.value);
        let mut begin = from;
        for _ in 0..steps {
            let value = match line {
                Some((a, b)) => {
                    let start = on_line(a, b, shown(begin).max(low));
                    let end = on_line(a, b, shown(how.buckets.next(begin)).min(high));
                    (start + end) / 2.0
                }
                None => how.kind.of_nothing(last),
            };
            let time = time_of(&how, begin);
            self.samples.push(Sample { time, value });
            begin = self.next(how.buckets, begin);
        }
        Ok(())
    }

    /// Completes the last bucket and emits any empty buckets after it.
    fn finish(&mut self) -> Result<(), CmdError> {
        let has_room = self.samples.len() < self.query.count;
        if let Some(folding) = self.folding.as_mut().filter(|_| has_room) {
            let Aggregation {
                buckets,
                kind,
                with_empty,
                ..
            } = folding.how;
            let begin = folding.begin;
            let last = folding.last;
            let mut after = None;
            if begin.is_some()
                && let Some(twa) = folding.fold.twa()
            {
                after = match self.is_reverse {
                    true => self.series.before(last.time),
                    false => self.series.at_or_after(last.time.saturating_add(1)),
                };
                after.into_iter().for_each(|after| twa.set_after(after));
            }
            if let Some(begin) = begin {
                self.complete(begin);
            }
            if kind == Kind::Twa && with_empty && self.error.is_none() {
                let (low, high) = (buckets.begin(self.query.from), buckets.begin(self.query.to));
                let (first, end) = if self.is_reverse {
                    (high, low)
                } else {
                    (low, high)
                };
                let from = begin.map_or(first, |begin| self.next(buckets, begin));
                let line = match begin {
                    Some(_) => after.map(|after| (last, after)),
                    None => {
                        let time = shown(from).max(self.query.from);
                        self.series.before(time).zip(self.series.at_or_after(time))
                    }
                };
                self.fill((from, end), true, line)?;
            }
        }
        self.error.take().map_or(Ok(()), Err)
    }
}

fn time_of(how: &Aggregation, begin: i64) -> u64 {
    let duration = how.buckets.duration;
    shown(begin).saturating_add(match how.shown {
        Shown::Start => 0,
        Shown::Middle => duration / 2,
        Shown::End => duration,
    })
}
