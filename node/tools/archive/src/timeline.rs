//! Finds the jumps of a shard's clock in the times of its log.
//!
//! Positions order a log, and a time only selects a position. A [`Timeline`] reads the times of
//! records, the jumps that the primary has logged and the progress markers in the order of the log,
//! and records the periods in which that selection is ambiguous. These types are stored as JSON. A
//! writer that does not know them drops them, and readers then derive what they can from the records.

use crate::format_time;
use holdfast_feed::{ClockNote, Tag};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Healthy clocks differ by less than this.
pub(crate) const TOLERANCE_MS: u64 = 1000;
/// An entry gets its time before it is committed, so it can follow a marker that is this much later.
const COMMIT_MS_MAX: u64 = 10_000;
/// A clock has returned from a jump if it lands within this fraction of the jump from its start.
const RETURN_RATIO: u64 = 8;
/// Retention trusts a shorter interval, even if no monotonic clock has measured it.
pub(crate) const TRUSTED_MS_MAX: u64 = 60_000;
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
    /// Whether the primary has logged it. It then also logs a return, which an idle period is not.
    is_logged: bool,
}

/// A step of more than [`TOLERANCE_MS`] between two times: an idle shard, or a jump.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Gap {
    /// The log index before it.
    index: u64,
    from_ms: u64,
    until_ms: u64,
    /// Whether a monotonic clock has measured it. If so, it is idle unless a jump is recorded.
    is_measured: bool,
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
    /// The log index up to which a new shard had no keys, so that its times did not matter.
    pub(crate) keyless_until: Option<u64>,
    jumps: Vec<Jump>,
    skews: Vec<Skew>,
    /// The archiver's time at the last marker.
    compared_ms: u64,
    /// The largest gaps that no later one exceeds, oldest first.
    gaps: Vec<Gap>,
    /// The gaps that the last step back has passed. They count again if the clock returns.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    passed_gaps: Vec<Gap>,
    /// The latest unmeasured gaps that a later one exceeds. Each may be the first of several jumps.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    exceeded_gaps: Vec<Gap>,
    first_ms: u64,
    /// The log index and the time that it has seen last, and the time of the last record.
    index: u64,
    time_ms: u64,
    record_ms: u64,
    /// The time of the last marker that has revealed a jump, until the primary's note follows.
    jumped_to_ms: Option<u64>,
    /// The tag of the current primary's entries, and an index from which they have it.
    primary: (u32, u64),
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
            is_logged: false,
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
        self.until_ms.saturating_sub(self.from_ms)
    }

    /// Markers show the size of a jump less exactly than notes do.
    fn has_len(&self, len_ms: u64) -> bool {
        self.len_ms().abs_diff(len_ms) <= 2 * TOLERANCE_MS
    }

    fn middle_ms(&self) -> u64 {
        self.from_ms.midpoint(self.until_ms)
    }
}

impl Timeline {
    /// Returns the jumps that concern writes.
    pub fn jumps(&self) -> impl Iterator<Item = &Jump> {
        (self.jumps.iter()).filter(|it| Some(it.indexes[1]) > self.keyless_until)
    }

    /// Returns whether the clock has never jumped.
    pub fn is_steady(&self) -> bool {
        self.jumps.is_empty()
    }

    /// Returns how far the clock has moved by all its jumps since a time, unless they cancel out. If
    /// the clock is right now, it was wrong by that much then.
    pub fn later_shift_ms(&self, time_ms: u64) -> Option<i64> {
        let later = self.jumps().filter(|it| it.span_ms[0] > time_ms);
        let shifts = later.filter_map(|it| {
            let len_ms = it.span_ms[1].saturating_sub(it.span_ms[0]) as i64;
            match it.shape {
                Shape::Forward => Some(len_ms),
                Shape::Back => Some(len_ms.saturating_neg()),
                Shape::Excursion => None,
            }
        });
        let (sum_ms, count) =
            shifts.fold((0i64, 0), |(sum, n), it| (sum.saturating_add(it), n + 1));
        (sum_ms.unsigned_abs() > TOLERANCE_MS * count).then_some(sum_ms)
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
            .fold(time_ms, |ms, it| ms.max(it.doubt_ms[0]).min(it.doubt_ms[1]))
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
            Shape::Forward => false,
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
        // A machine that runs both the shard and the archiver can restart with a wrong clock.
        let gaps = self.gaps.iter().filter(|gap| {
            (first..=last).contains(&gap.index)
                && !gap.is_measured
                && gap.len_ms() > TRUSTED_MS_MAX
                && !self.jumps.iter().any(|it| it.spans(gap.middle_ms()))
        });
        let periods = hulls.chain(gaps.map(|it| [it.from_ms, it.until_ms]));
        periods.fold(0, |sum, [from, until]| {
            sum.saturating_add(until.abs_diff(from))
        })
    }

    /// Forgets what precedes a snapshot.
    pub(crate) fn drop_before(&mut self, index: u64, time_ms: u64) {
        self.jumps.retain(|it| it.indexes[1] >= index);
        self.gaps.retain(|it| it.index >= index);
        self.passed_gaps.retain(|it| it.index >= index);
        self.exceeded_gaps.retain(|it| it.index >= index);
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
        (self.since, self.compared_ms) = (other.since, other.compared_ms);
    }

    /// Reads the tag of the next entries, before their times.
    pub(crate) fn on_tag(&mut self, Tag(tag): Tag) {
        if tag != self.primary.0 {
            self.primary = (tag, self.index.saturating_add(1));
        }
    }

    /// Reads the time of the record at `index`.
    pub(crate) fn on_record(&mut self, index: u64, time_ms: u64) {
        let previous_ms = match self.record_ms {
            // The chain's first time may be that of a marker, which can overtake the first record.
            0 => self.first_ms.saturating_sub(COMMIT_MS_MAX),
            record_ms => record_ms,
        };
        // While markers arrive, they reveal a step back, so a commit may take any time.
        let is_slow_commit = time_ms < self.time_ms
            && (self.anchor.is_some() || self.time_ms - time_ms <= COMMIT_MS_MAX)
            && previous_ms.saturating_sub(time_ms) <= TOLERANCE_MS;
        if !is_slow_commit {
            self.step(index.saturating_sub(1), time_ms, false);
        }
        (self.index, self.record_ms) = (index, time_ms);
    }

    /// Reads what the primary has logged about its clock, before the entry's record.
    pub(crate) fn on_note(&mut self, note: &ClockNote) {
        let Some(from_ms) = note.jumped_from_ms else {
            return;
        };
        // A marker can overtake the entry.
        let soon_ms =
            note.time_ms.saturating_sub(TOLERANCE_MS)..note.time_ms.saturating_add(COMMIT_MS_MAX);
        if !(self.jumped_to_ms.take()).is_some_and(|ms| soon_ms.contains(&ms)) {
            let index = note.index.saturating_sub(1);
            self.on_mark(index, from_ms.max(self.time_ms));
            // This primary would also have logged an earlier jump.
            for gap in &mut self.gaps {
                gap.is_measured |= gap.index >= self.primary.1;
            }
            let skipped = Jump::new(Shape::Forward, [index; 2], [from_ms, note.time_ms]);
            self.advance(
                index,
                note.time_ms,
                (from_ms < note.time_ms).then_some(skipped),
            );
            self.anchor = None;
        }
        if let Some(jump) = self.jumps.last_mut() {
            jump.is_logged = true;
        }
    }

    /// Reads a time that follows the entry at `index`, such as that of a snapshot.
    pub(crate) fn on_mark(&mut self, index: u64, time_ms: u64) {
        self.advance(index, time_ms, None);
    }

    /// Moves to a time, which the clock may be known to have reached by a jump `forward`. Returns
    /// whether it has jumped in either direction.
    fn advance(&mut self, index: u64, time_ms: u64, forward: Option<Jump>) -> bool {
        let is_recorded = self.step(index, time_ms, forward.is_some());
        (self.index, self.record_ms) = (index, self.record_ms.min(time_ms));
        match forward.filter(|_| !is_recorded) {
            Some(jump) => {
                self.push(jump);
                true
            }
            None => is_recorded,
        }
    }

    /// Reads a progress marker. The archiver's clocks say when it was read, so it also reveals a jump
    /// forward that no primary has logged, as during a restart.
    pub(crate) fn on_marker(&mut self, index: u64, time_ms: u64, read: ReadTime) {
        self.compare_clocks(time_ms, &read);
        let read_ms = read.monotonic_ms;
        let (last_index, last_ms) = std::mem::replace(&mut self.marker, (index, time_ms));
        let passed_ms = |anchor: &Anchor| read_ms.end.saturating_sub(anchor.read_ms.start);
        let is_forward = self.anchor.as_ref().is_some_and(|anchor| {
            let most_ms = passed_ms(anchor);
            time_ms.saturating_sub(anchor.time_ms) > most_ms + TOLERANCE_MS + most_ms / DRIFT_RATIO
        });
        let between_ms = [last_ms.min(time_ms), time_ms];
        let skipped = Jump::new(Shape::Forward, [last_index, index], between_ms);
        let has_jumped = self.advance(index, time_ms, is_forward.then_some(skipped));
        if has_jumped {
            self.jumped_to_ms = Some(time_ms);
        } else if self.anchor.is_some() {
            for gap in &mut self.gaps {
                gap.is_measured |= gap.from_ms >= last_ms;
            }
        }
        self.anchor
            .take_if(|it| has_jumped || passed_ms(it) >= ANCHOR_MS_MAX);
        self.anchor.get_or_insert(Anchor { time_ms, read_ms });
    }

    fn compare_clocks(&mut self, time_ms: u64, read: &ReadTime) {
        let compared_ms = std::mem::replace(&mut self.compared_ms, read.unix_ms);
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
            // The clocks may have differed since they were last compared.
            None if skew.is_open => {
                let since_ms = match (compared_ms, self.first_ms) {
                    (0, 0) => read.unix_ms,
                    (0, first_ms) => first_ms.saturating_sub(largest_ms),
                    _ => compared_ms.saturating_add(1),
                };
                skew.period_ms[0] = since_ms.min(read.unix_ms);
            }
            None => return,
        }
        self.skews.push(skew);
        if self.skews.len() > SKEWS_MAX {
            let oldest = self.skews.remove(0);
            merge(&mut self.skews[0], oldest);
        }
    }

    /// Compares a time with the previous one. The entries up to `index` precede it. Returns whether
    /// the clock was set back, or has returned from that.
    fn step(&mut self, index: u64, time_ms: u64, is_jump: bool) -> bool {
        if self.time_ms == 0 || time_ms == 0 {
            self.time_ms = self.time_ms.max(time_ms);
            self.first_ms = self.first_ms.max(time_ms);
            false
        } else if self.time_ms.saturating_sub(time_ms) > TOLERANCE_MS {
            self.step_back(index, time_ms);
            true
        } else {
            time_ms > self.time_ms && self.step_forward(index, time_ms, is_jump)
        }
    }

    fn step_back(&mut self, index: u64, low_ms: u64) {
        let high_ms = std::mem::replace(&mut self.time_ms, low_ms);
        let has_low = |it: &&Gap| it.from_ms <= low_ms + TOLERANCE_MS && low_ms < it.until_ms;
        let gap = self.gaps.iter().find(has_low).copied();
        let from_ms = gap.map_or(low_ms, |it| it.from_ms.min(low_ms));
        let exceeded = self.exceeded_gaps.iter().filter(has_low);
        let earliest_ms = exceeded.fold(from_ms, |ms, it| ms.min(it.from_ms));
        let is_excursion = |gap: &Gap| {
            let is_jump = |it: &Jump| it.shape == Shape::Forward && it.spans(gap.middle_ms());
            let is_near = low_ms - from_ms <= (high_ms - low_ms) / RETURN_RATIO;
            match self.jumps.iter().any(is_jump) {
                true => is_near || gap.has_len(high_ms - low_ms),
                false => is_near && !gap.is_measured,
            }
        };
        let mut jump = match gap.filter(is_excursion) {
            Some(gap) => {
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
            None => Jump {
                is_open: true,
                ..Jump::new(
                    Shape::Back,
                    [index, index],
                    [earliest_ms.max(self.first_ms).min(high_ms), high_ms],
                )
            },
        };
        jump.span_ms = [low_ms, high_ms];
        self.push(jump);
        self.passed_gaps = Vec::from_iter(self.gaps.extract_if(.., |it| it.until_ms > low_ms));
        self.anchor = None;
        self.first_ms = self.first_ms.min(low_ms);
    }

    fn step_forward(&mut self, index: u64, until_ms: u64, is_jump: bool) -> bool {
        let gap = Gap {
            index: self.index,
            from_ms: std::mem::replace(&mut self.time_ms, until_ms),
            until_ms,
            is_measured: false,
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
            let may_be_jump = is_jump || is_long && !jump.is_logged;
            let is_leap = may_be_jump && gap.len_ms() >= high_ms.abs_diff(low_ms) / 2;
            has_returned |= is_leap;
            let is_back = until_ms - high_ms <= gap.len_ms() / RETURN_RATIO
                || is_jump && gap.has_len(high_ms.abs_diff(low_ms));
            if is_leap && at + 1 == count && is_back {
                jump.shape = Shape::Excursion;
                (jump.indexes[1], jump.doubt_ms[0]) = (index, high_ms);
                self.gaps.append(&mut self.passed_gaps);
                self.gaps.sort_by_key(|it| it.index);
                self.gaps.truncate(GAPS_MAX);
            }
        }
        if has_returned {
            self.anchor = None;
        } else if gap.len_ms() > TOLERANCE_MS {
            let exceeded = self.gaps.extract_if(.., |it| it.len_ms() <= gap.len_ms());
            let kept = &mut self.exceeded_gaps;
            kept.extend(exceeded.filter(|it| !it.is_measured));
            kept.drain(..kept.len().saturating_sub(GAPS_MAX));
            self.gaps.truncate(GAPS_MAX - 1);
            self.gaps.push(gap);
        }
        has_returned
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
                Shape::Forward | Shape::Excursion => it.doubt_ms,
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
