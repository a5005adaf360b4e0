//! Finds the jumps of a shard's clock in the times of its log.
//!
//! Positions order a log, and a time only selects a position. A [`Timeline`] reads commit times and
//! progress markers in the order of the log, and records the periods in which that selection is
//! ambiguous. These types are stored as JSON. A writer that does not know them drops them, and
//! readers then derive what they can from the commit times.

use crate::format_time;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Healthy clocks differ by less than this.
pub(crate) const TOLERANCE_MS: u64 = 1000;
/// An entry gets its time before it is committed, so it can follow a marker that is this much later.
const COMMIT_MS_MAX: u64 = 10_000;
/// A clock has returned from a jump if it lands within this fraction of the jump from its start.
const RETURN_RATIO: u64 = 8;
/// Group commit puts fewer entries than this into one millisecond, so they show a stopped clock.
const STALL_RECORDS: u32 = 32;
/// Two monotonic clocks drift apart by less than this fraction.
const DRIFT_RATIO: u64 = 1000;
/// How long markers are compared with the same earlier one.
const ANCHOR_MS_MAX: u64 = 60_000;
/// Beyond this number of jumps, the two oldest are merged.
const JUMPS_MAX: usize = 32;
const GAPS_MAX: usize = 8;
const SKEWS_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Shape {
    /// The clock was set back. Either the earlier or the later times may be the wrong ones.
    Back,
    Forward,
    /// The times stood still, as they do on a shard whose clock was set back.
    Stall,
    /// The clock jumped and soon returned, so the times in between are the wrong ones.
    Excursion,
}

/// An irregularity in the times of a log. All ranges are inclusive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Jump {
    shape: Shape,
    /// It happened after the first of these log indexes, and up to the second.
    indexes: [u64; 2],
    /// The times that do not select one position.
    doubt_ms: [u64; 2],
    /// The clock's times at the two ends of the jump, in ascending order.
    span_ms: [u64; 2],
    /// Whether the clock has yet to return to the end of `span_ms`.
    is_open: bool,
}

/// A step of more than [`TOLERANCE_MS`] between two times: an idle shard, or a jump.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Gap {
    /// The log index before it.
    index: u64,
    from_ms: u64,
    until_ms: u64,
}

/// When the archiver read a batch.
#[derive(Clone, Debug)]
pub struct ReadTime {
    /// From the request to its reply, by a monotonic clock.
    pub monotonic_ms: Range<u64>,
    /// The Unix time of the reply.
    pub unix_ms: u64,
}

/// A period in which the clocks of the shard and the archiver differed. Either may be the wrong one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Skew {
    /// By the archiver's clock, inclusive.
    period_ms: [u64; 2],
    largest_ms: u64,
    is_open: bool,
}

/// A progress marker, and when it was read by the archiver's monotonic clock.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Anchor {
    time_ms: u64,
    read_ms: Range<u64>,
}

/// The jumps in one chain. The default value has seen nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    /// The log index after which it has seen every record.
    pub(crate) since: Option<u64>,
    jumps: Vec<Jump>,
    skews: Vec<Skew>,
    /// The recent gaps that no later one exceeds, oldest first.
    gaps: Vec<Gap>,
    first_ms: u64,
    /// The log index and the time that it has seen last, and the last commit time.
    index: u64,
    time_ms: u64,
    record_ms: u64,
    /// The number of consecutive records with that commit time.
    #[serde(skip)]
    run: u32,
    #[serde(skip)]
    anchor: Option<Anchor>,
    /// The log index and the time of the last marker.
    #[serde(skip)]
    marker: (u64, u64),
}

impl Jump {
    fn new(shape: Shape, indexes: [u64; 2], doubt_ms: [u64; 2]) -> Jump {
        Jump {
            shape,
            indexes,
            doubt_ms,
            span_ms: doubt_ms,
            is_open: false,
        }
    }

    /// Returns the first and the last time that do not select one position.
    pub fn doubt_ms(&self) -> [u64; 2] {
        self.doubt_ms
    }

    /// Returns whether the jump makes it uncertain which writes precede a time.
    pub fn is_in_doubt(&self, time_ms: u64) -> bool {
        (self.doubt_ms[0]..=self.doubt_ms[1]).contains(&time_ms)
    }

    /// Returns whether the clock skipped or repeated a time.
    pub fn spans(&self, time_ms: u64) -> bool {
        (self.span_ms[0]..=self.span_ms[1]).contains(&time_ms)
    }

    /// Returns whether `later` is a newer state of the same jump.
    pub fn is_continued_by(&self, later: &Jump) -> bool {
        (self.shape, self.indexes[0]) == (later.shape, later.indexes[0])
            && later.doubt_ms[0] <= self.doubt_ms[1]
    }

    /// Completes "the clock ...".
    pub fn describe(&self) -> String {
        let [low, high] = self.span_ms.map(format_time);
        let what = match self.shape {
            Shape::Back => format!("was set back from {high} to {low}"),
            Shape::Forward => "jumped forward".into(),
            Shape::Stall => "stood still".into(),
            Shape::Excursion => "was wrong for a while".into(),
        };
        let [from, until] = self.doubt_ms.map(format_time);
        format!(
            "{what} after log entry {}, so the times from {from} to {until} do not separate its \
             writes",
            self.indexes[0]
        )
    }

    fn hull_ms(&self) -> [u64; 2] {
        hull(self.doubt_ms, self.span_ms)
    }
}

fn hull(a: [u64; 2], b: [u64; 2]) -> [u64; 2] {
    [a[0].min(b[0]), a[1].max(b[1])]
}

impl Gap {
    fn len_ms(&self) -> u64 {
        self.until_ms - self.from_ms
    }
}

impl Timeline {
    pub fn jumps(&self) -> &[Jump] {
        &self.jumps
    }

    /// Returns by how much the shard's clock differed from the archiver's at a time, if it did.
    pub fn skew_ms(&self, time_ms: u64) -> Option<u64> {
        let has_time = |it: &&Skew| (it.period_ms[0]..=it.period_ms[1]).contains(&time_ms);
        self.skews
            .iter()
            .filter(has_time)
            .map(|it| it.largest_ms)
            .max()
    }

    /// Replaces the time of a log entry that is known to be wrong by the nearest possible one.
    pub fn repaired_ms(&self, index: u64, time_ms: u64) -> u64 {
        let excursions = self.jumps.iter().filter(|it| it.shape == Shape::Excursion);
        excursions
            .filter(|it| it.indexes[0] < index && index <= it.indexes[1])
            .fold(time_ms, |ms, it| ms.clamp(it.doubt_ms[0], it.doubt_ms[1]))
    }

    /// Like [`Timeline::repaired_ms`], and assumes that a clock that was set back is now right. The
    /// results increase with the index, within the tolerance.
    pub fn ordered_ms(&self, index: u64, time_ms: u64) -> u64 {
        let steps = self.jumps.iter().filter(|it| it.shape == Shape::Back);
        let limits = steps.filter(|it| index <= it.indexes[1]);
        limits
            .map(|it| it.span_ms[0])
            .fold(self.repaired_ms(index, time_ms), u64::min)
    }

    /// Returns the earliest real time at which the clock may have shown `time_ms`.
    pub(crate) fn earliest_ms(&self, time_ms: u64) -> u64 {
        let was_ahead = |it: &&Jump| match it.shape {
            Shape::Back => true,
            Shape::Excursion => it.span_ms[1] > it.doubt_ms[1],
            Shape::Forward | Shape::Stall => false,
        };
        let jumps = self.jumps.iter().filter(was_ahead);
        jumps.fold(time_ms, |ms, it| match it.spans(ms) {
            true => it.span_ms[0],
            false => ms,
        })
    }

    /// Returns how much of the time between two log indexes may not have passed.
    pub(crate) fn unreliable_ms(&self, first: u64, last: u64) -> u64 {
        let jumps = self.jumps.iter();
        let within = jumps.filter(|it| it.indexes[0] <= last && first <= it.indexes[1]);
        let hulls = within.map(Jump::hull_ms);
        hulls.fold(0, |sum, [from, until]| sum.saturating_add(until - from))
    }

    /// Forgets what precedes a snapshot.
    pub(crate) fn drop_before(&mut self, index: u64, time_ms: u64) {
        self.jumps.retain(|it| it.indexes[1] >= index);
        self.first_ms = self.ordered_ms(index, time_ms);
        self.skews
            .retain(|it| it.is_open || it.period_ms[1] >= self.first_ms);
    }

    /// Adds the jumps that `other` has found since it started to see every record.
    pub(crate) fn include(&mut self, other: &Timeline) {
        let is_new = |it: &&Jump| other.since.is_some_and(|index| it.indexes[1] >= index);
        let mut jumps = Vec::from_iter(other.jumps.iter().filter(is_new).cloned());
        jumps.retain(|it| !self.jumps.contains(it));
        self.jumps.extend(jumps);
        self.skews.clone_from(&other.skews);
        self.since = other.since;
    }

    /// Reads the commit time of the record at `index`.
    pub(crate) fn on_record(&mut self, index: u64, time_ms: u64) {
        // While markers arrive, they reveal a step back, so a commit may take any time.
        let is_slow_commit = time_ms < self.time_ms
            && (self.anchor.is_some() || self.time_ms - time_ms <= COMMIT_MS_MAX)
            && self.record_ms.saturating_sub(time_ms) <= TOLERANCE_MS;
        if !is_slow_commit {
            self.step(index.saturating_sub(1), time_ms);
        }
        self.run = match time_ms == self.record_ms {
            true => self.run.saturating_add(1),
            false => 1,
        };
        (self.index, self.record_ms) = (index, time_ms);
        if self.run == STALL_RECORDS
            && let Some(gap) = self.gaps.last().filter(|it| it.until_ms == time_ms)
            && gap.len_ms() > 2 * TOLERANCE_MS
        {
            let doubt_ms = [gap.from_ms, time_ms];
            self.push(Jump::new(Shape::Stall, [gap.index, index], doubt_ms));
        }
    }

    /// Reads a time that follows the entry at `index`, such as that of a snapshot.
    pub(crate) fn on_mark(&mut self, index: u64, time_ms: u64) {
        self.step(index, time_ms);
        (self.index, self.record_ms) = (index, self.record_ms.min(time_ms));
    }

    /// Reads a progress marker. Unlike commit times, markers reveal a clock that jumps forward or
    /// is constant, because the archiver's clocks say when they were read.
    pub(crate) fn on_marker(&mut self, index: u64, time_ms: u64, read: ReadTime) {
        self.compare_clocks(time_ms, &read);
        // Commit times never decrease, but markers follow a clock that is set back.
        if self.record_ms.saturating_sub(time_ms) > TOLERANCE_MS {
            self.on_return(index, time_ms);
        }
        let time_ms = time_ms.max(self.record_ms);
        self.on_mark(index, time_ms);
        let read_ms = read.monotonic_ms;
        let (last_index, last_ms) = std::mem::replace(&mut self.marker, (index, time_ms));
        if let Some(anchor) = self.anchor.take() {
            let shown_ms = time_ms.saturating_sub(anchor.time_ms);
            let least_ms = read_ms.start.saturating_sub(anchor.read_ms.end);
            let most_ms = read_ms.end.saturating_sub(anchor.read_ms.start);
            let slack_ms = TOLERANCE_MS + most_ms / DRIFT_RATIO;
            let (indexes, between_ms) = ([last_index, index], [last_ms.min(time_ms), time_ms]);
            if shown_ms > most_ms + slack_ms {
                self.on_forward(indexes, between_ms);
            } else if shown_ms + slack_ms < least_ms {
                self.on_stall(indexes, between_ms, least_ms - shown_ms);
            } else if most_ms < ANCHOR_MS_MAX {
                self.anchor = Some(anchor);
            }
        }
        self.anchor.get_or_insert(Anchor { time_ms, read_ms });
    }

    fn compare_clocks(&mut self, time_ms: u64, read: &ReadTime) {
        let delay_ms = read.monotonic_ms.end - read.monotonic_ms.start;
        let largest_ms = time_ms.abs_diff(read.unix_ms).saturating_sub(delay_ms);
        let mut skew = Skew {
            period_ms: [read.unix_ms; 2],
            largest_ms,
            is_open: largest_ms > 2 * TOLERANCE_MS,
        };
        let merge = |into: &mut Skew, earlier: Skew| {
            into.period_ms = hull(into.period_ms, earlier.period_ms);
            into.largest_ms = into.largest_ms.max(earlier.largest_ms);
        };
        match self.skews.pop_if(|it| it.is_open) {
            Some(earlier) => {
                merge(&mut skew, earlier);
                // The archiver's clock may have been ahead.
                skew.period_ms[1] = read.unix_ms;
            }
            None if skew.is_open => {}
            None => return,
        }
        self.skews.push(skew);
        if self.skews.len() > SKEWS_MAX {
            let oldest = self.skews.remove(0);
            merge(&mut self.skews[0], oldest);
        }
    }

    /// A marker that falls into a gap shows that the records after the gap are ahead.
    fn on_return(&mut self, index: u64, time_ms: u64) {
        let has_time = |it: &&Gap| it.from_ms <= time_ms + TOLERANCE_MS && time_ms < it.until_ms;
        let Some(gap) = self.gaps.iter().find(has_time) else {
            return;
        };
        let doubt_ms = [gap.from_ms, self.record_ms];
        let is_known = |it: &Jump| doubt_ms.iter().all(|ms| it.is_in_doubt(*ms));
        if !self.jumps.iter().any(is_known) {
            self.push(Jump::new(Shape::Stall, [gap.index, index], doubt_ms));
        }
    }

    fn on_forward(&mut self, mut indexes: [u64; 2], between_ms @ [from_ms, until_ms]: [u64; 2]) {
        // Times that catch up after a stall were behind, so those before the stall were right.
        let is_caught_up = |it: &mut Jump| {
            it.shape == Shape::Stall
                && it.doubt_ms[1] == from_ms
                && (from_ms - it.doubt_ms[0]).saturating_sub(TOLERANCE_MS) <= until_ms - from_ms
        };
        if let Some(stall) = self.jumps.pop_if(is_caught_up) {
            indexes[0] = stall.indexes[0];
        }
        self.push(Jump::new(Shape::Forward, indexes, between_ms));
    }

    /// If the clock was ahead before the stall, the writes are earlier than their times by as much
    /// as it has lost.
    fn on_stall(&mut self, indexes: [u64; 2], [from_ms, until_ms]: [u64; 2], lost_ms: u64) {
        let is_same = |it: &mut Jump| it.shape == Shape::Stall && it.doubt_ms[1] == from_ms;
        let (first, from_ms) = match self.jumps.pop_if(is_same) {
            Some(it) => (it.indexes[0], it.doubt_ms[0]),
            None => (indexes[0], from_ms.saturating_sub(TOLERANCE_MS)),
        };
        let doubt_ms = [from_ms.saturating_sub(lost_ms), until_ms];
        self.push(Jump::new(Shape::Stall, [first, indexes[1]], doubt_ms));
    }

    /// Compares a time with the previous one. The entries up to `index` precede it.
    fn step(&mut self, index: u64, time_ms: u64) {
        if self.time_ms == 0 || time_ms == 0 {
            self.time_ms = self.time_ms.max(time_ms);
            self.first_ms = self.first_ms.max(time_ms);
        } else if self.time_ms.saturating_sub(time_ms) > TOLERANCE_MS {
            self.step_back(index, time_ms);
        } else if time_ms > self.time_ms {
            self.step_forward(index, time_ms);
        }
    }

    fn step_back(&mut self, index: u64, low_ms: u64) {
        let high_ms = std::mem::replace(&mut self.time_ms, low_ms);
        let has_low = |it: &&Gap| it.from_ms <= low_ms + TOLERANCE_MS && low_ms < it.until_ms;
        let gap = self.gaps.iter().find(has_low).copied();
        let from_ms = gap.map_or(low_ms, |it| it.from_ms.min(low_ms));
        let mut jump = match gap {
            Some(gap) if low_ms - from_ms <= (high_ms - low_ms) / RETURN_RATIO => {
                let is_within = |it: &Jump| {
                    it.indexes[0] >= gap.index && it.doubt_ms[0] >= gap.until_ms
                        || it.shape != Shape::Back
                            && it.doubt_ms[1] >= gap.until_ms
                            && it.indexes[1] >= gap.index
                };
                self.jumps.retain(|it| !is_within(it));
                Jump::new(Shape::Excursion, [gap.index, index], [from_ms, low_ms])
            }
            // Before the chain's first time, only the later pass of the clock can be restored.
            _ => Jump {
                is_open: true,
                ..Jump::new(
                    Shape::Back,
                    [index, index],
                    [from_ms.max(self.first_ms).min(high_ms), high_ms],
                )
            },
        };
        jump.span_ms = [low_ms, high_ms];
        self.push(jump);
        self.gaps.retain(|it| it.until_ms <= low_ms);
        (self.anchor, self.run) = (None, 0);
        self.first_ms = self.first_ms.min(low_ms);
    }

    fn step_forward(&mut self, index: u64, until_ms: u64) {
        let gap = Gap {
            index: self.index,
            from_ms: std::mem::replace(&mut self.time_ms, until_ms),
            until_ms,
        };
        let (count, is_long) = (self.jumps.len(), gap.len_ms() > 2 * TOLERANCE_MS);
        let mut has_returned = false;
        for (at, jump) in self.jumps.iter_mut().enumerate() {
            let [low_ms, high_ms] = jump.span_ms;
            if !jump.is_open || until_ms < high_ms {
                continue;
            }
            jump.is_open = false;
            jump.doubt_ms[1] = until_ms;
            let is_leap = is_long && gap.len_ms() >= (high_ms - low_ms) / 2;
            has_returned |= is_leap;
            if is_leap && at + 1 == count && until_ms - high_ms <= gap.len_ms() / RETURN_RATIO {
                jump.shape = Shape::Excursion;
                (jump.indexes[1], jump.doubt_ms[0]) = (index, high_ms);
            }
        }
        if has_returned {
            self.anchor = None;
        } else if gap.len_ms() > TOLERANCE_MS {
            if std::mem::take(&mut self.run) >= STALL_RECORDS && is_long {
                self.on_forward([gap.index, index], [gap.from_ms, until_ms]);
            }
            self.gaps.retain(|it| it.len_ms() > gap.len_ms());
            self.gaps
                .drain(..(self.gaps.len() + 1).saturating_sub(GAPS_MAX));
            self.gaps.push(gap);
        }
    }

    fn push(&mut self, jump: Jump) {
        // The records and the markers can show the same jump.
        if self
            .jumps
            .last()
            .is_none_or(|it| it.doubt_ms != jump.doubt_ms || it.shape != jump.shape)
        {
            self.jumps.push(jump);
        }
        if self.jumps.len() > JUMPS_MAX {
            let (old, next) = (self.jumps.remove(0), &mut self.jumps[0]);
            let [old_ms, next_ms] = [&old, &*next].map(|it| match it.shape {
                Shape::Back => it.hull_ms(),
                Shape::Forward | Shape::Stall | Shape::Excursion => it.doubt_ms,
            });
            let is_step = old.shape == Shape::Back || next.shape == Shape::Back;
            let first = if is_step { 0 } else { old.indexes[0] };
            *next = Jump {
                span_ms: hull(old.span_ms, next.span_ms),
                ..Jump::new(
                    Shape::Excursion,
                    [first, next.indexes[1]],
                    hull(old_ms, next_ms),
                )
            };
        }
    }
}

#[cfg(test)]
mod tests;
