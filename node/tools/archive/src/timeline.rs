//! Records where the times of a shard's log disagree with its order, and how much time has passed.
//!
//! A [`Timeline`] reads the times of records, the jumps that the primary has logged and the progress
//! markers in the order of the log. It never decides which of two conflicting times is right.
//!
//! These types are stored as JSON, and release 1.0 requires every field that is not an `Option`.

mod skew;

use crate::format_time;
use holdfast_feed::{ClockNote, Tag};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Healthy clocks differ by less than this.
pub(crate) const TOLERANCE_MS: u64 = 1000;
/// An entry gets its time before it is committed, so it can follow a marker of the same primary
/// that is this much later.
const COMMIT_MS_MAX: u64 = 60_000;
/// Two monotonic clocks drift apart by less than this fraction.
const DRIFT_RATIO: u64 = 1000;
/// Beyond these numbers, the two oldest are merged, which can only put more times in doubt.
const JUMPS_MAX: usize = 32;
const GAPS_MAX: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Shape {
    Back,
    Forward,
    #[serde(rename = "excursion")]
    Several,
}

/// Times that a shard's clock has repeated or skipped. All ranges are inclusive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Jump {
    shape: Shape,
    /// It happened after the first of these log indexes, and up to the second.
    pub(crate) indexes: [u64; 2],
    /// The clock's times at the two ends of the jump, in ascending order.
    span_ms: [u64; 2],
    /// For a step back, the recorded times next to `span_ms`. The clock may have made the opposite
    /// jump anywhere in between.
    doubt_ms: [u64; 2],
    /// Whether no time after `span_ms` has been recorded since.
    is_open: bool,
    is_logged: bool,
}

/// A step of more than [`TOLERANCE_MS`] between two times: an idle shard, or a jump.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Gap {
    /// The log index before it.
    index: u64,
    from_ms: u64,
    until_ms: u64,
    /// Only release 1.0 keeps a gap that a monotonic clock has measured.
    is_measured: bool,
    /// The earliest real time of the record that ends it, if a marker may have overtaken that record.
    #[serde(skip_serializing_if = "Option::is_none")]
    floor_ms: Option<u64>,
}

/// When the archiver read a batch.
#[derive(Clone, Debug)]
pub struct ReadTime {
    /// From the request to its reply, by a monotonic clock.
    pub monotonic_ms: Range<u64>,
    /// The Unix time of the reply.
    pub unix_ms: u64,
}

/// A progress marker, and when it was read by the archiver's monotonic clock.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Marker {
    index: u64,
    time_ms: u64,
    read_ms: Range<u64>,
    /// If so, the time until the next marker is not all part of that snapshot's age.
    precedes_snapshot: bool,
}

/// The jumps in one chain. The default value has seen nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    /// The log index after which it has seen every record.
    pub(crate) since: Option<u64>,
    /// The log index up to which a new shard had no keys, so that its times did not matter.
    pub(crate) keyless_until: Option<u64>,
    /// The total time between markers that a monotonic clock has confirmed.
    pub(crate) measured_ms: Option<u64>,
    jumps: Vec<Jump>,
    gaps: Vec<Gap>,
    /// The last log index, and the latest time since the last jump.
    index: u64,
    pub(crate) time_ms: u64,
    /// The earliest time that the next record may have.
    #[serde(rename = "record_ms")]
    floor_ms: u64,
    /// The tag of the current primary's entries, and an index from which they have it.
    primary: (u32, u64),
    /// The last marker that this process has read, unless a jump has followed.
    #[serde(skip)]
    marker: Option<Marker>,
    skews: Vec<skew::Skew>,
    /// The chain's first time, and the archiver's time at the last marker.
    first_ms: u64,
    compared_ms: u64,
}

impl Jump {
    fn new(indexes: [u64; 2], from_ms: u64, to_ms: u64) -> Jump {
        let (span_ms, is_back) = (hull([from_ms; 2], [to_ms; 2]), to_ms < from_ms);
        Jump {
            shape: if is_back { Shape::Back } else { Shape::Forward },
            indexes,
            span_ms,
            doubt_ms: span_ms,
            is_open: is_back,
            is_logged: false,
        }
    }

    /// Returns the first and the last time that do not select one position.
    pub fn doubt_ms(&self) -> [u64; 2] {
        hull(self.doubt_ms, self.span_ms)
    }

    /// Returns whether the jump makes it uncertain which writes precede a time.
    pub fn is_in_doubt(&self, time_ms: u64) -> bool {
        let [from_ms, until_ms] = self.doubt_ms();
        (from_ms..=until_ms).contains(&time_ms)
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
            Shape::Several => "was wrong for a while".into(),
        };
        let [from, until] = self.doubt_ms().map(format_time);
        format!(
            "{what} after log entry {}, so the times from {from} to {until} do not separate its \
             writes",
            self.indexes[0]
        )
    }

    fn len_ms(&self) -> u64 {
        self.span_ms[1].saturating_sub(self.span_ms[0])
    }
}

impl Gap {
    /// Returns the possible real times of the reading that ends the gap, if the clock was ahead.
    fn real_ms(&self) -> Range<u64> {
        let start_ms = self.floor_ms.unwrap_or(self.from_ms).min(self.from_ms);
        start_ms..self.until_ms
    }
}

fn hull(a: [u64; 2], b: [u64; 2]) -> [u64; 2] {
    [a[0].min(b[0]), a[1].max(b[1])]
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
        let shifts = later.filter_map(|it| match it.shape {
            Shape::Forward => Some(it.len_ms() as i64),
            Shape::Back => Some((it.len_ms() as i64).saturating_neg()),
            Shape::Several => None,
        });
        let (sum_ms, count) =
            shifts.fold((0i64, 0), |(sum, n), it| (sum.saturating_add(it), n + 1));
        (sum_ms.unsigned_abs() > TOLERANCE_MS * count).then_some(sum_ms)
    }

    /// Returns the time at which a restore includes a log entry. That is its own time, except that
    /// a clock that was ahead only while the shard had no keys must not stop a restore.
    pub fn effective_ms(&self, index: u64, time_ms: u64) -> u64 {
        let later =
            (self.jumps.iter()).filter(|it| it.shape != Shape::Forward && index <= it.indexes[1]);
        let keyless = later.filter(|it| Some(it.indexes[1]) <= self.keyless_until);
        keyless.fold(time_ms, |ms, it| ms.min(it.span_ms[0]))
    }

    /// Returns the time to which the clock was set back, if that was its last jump over `time_ms`.
    pub(crate) fn set_back_from(&self, time_ms: u64) -> Option<u64> {
        let last = self.jumps.iter().rfind(|it| it.is_in_doubt(time_ms))?;
        (last.shape == Shape::Back).then(|| last.span_ms[0].min(time_ms))
    }

    /// Returns the total size of the jumps between two log indexes.
    pub(crate) fn jumped_ms(&self, first: u64, last: u64) -> u64 {
        let jumps = self.jumps.iter();
        let within = jumps.filter(|it| it.indexes[0] <= last && first <= it.indexes[1]);
        within.map(Jump::len_ms).fold(0, u64::saturating_add)
    }

    /// Returns the length of the longest gap that was not measured, and the log index before it.
    pub(crate) fn longest_gap(&self) -> Option<(u64, u64)> {
        let gaps = self.gaps.iter().filter(|it| !it.is_measured);
        gaps.map(|it| (it.until_ms.saturating_sub(it.from_ms), it.index))
            .max()
    }

    /// Forgets what precedes a snapshot.
    pub(crate) fn drop_before(&mut self, index: u64, time_ms: u64) {
        self.jumps.retain(|it| it.indexes[1] >= index);
        self.gaps.retain(|it| it.index >= index);
        self.drop_skews_before(time_ms.min(self.time_ms));
    }

    /// Replaces the jumps that were estimated, before it saw every record, by those of `derived`.
    pub(crate) fn refine(&mut self, derived: Timeline) {
        let is_observed = |it: &Jump| self.since.is_some_and(|index| it.indexes[1] >= index);
        self.jumps
            .retain(|it| is_observed(it) && !derived.jumps.contains(it));
        self.jumps.splice(..0, derived.jumps);
    }

    /// Returns the measured time from which the age of a new snapshot counts.
    pub(crate) fn on_snapshot(&mut self, index: u64) -> u64 {
        if let Some(marker) = &mut self.marker {
            marker.precedes_snapshot |= marker.index < index;
        }
        self.measured_ms.unwrap_or(0)
    }

    /// Reads the tag of the next entries, before their times. A new primary executes its first
    /// write after every marker of its predecessor, of which it knows nothing.
    pub(crate) fn on_tag(&mut self, Tag(tag): Tag) {
        if tag != self.primary.0 {
            self.primary = (tag, self.index.saturating_add(1));
            self.floor_ms = self.time_ms;
        }
    }

    /// Reads the time of the record at `index`.
    pub(crate) fn on_record(&mut self, index: u64, time_ms: u64) {
        let from_ms = self.time_ms;
        self.read(index.saturating_sub(1), time_ms, self.floor_ms);
        if let Some(gap) = self.gaps.last_mut()
            && (gap.from_ms, gap.until_ms) == (from_ms, time_ms)
            && self.floor_ms < from_ms
        {
            gap.floor_ms = Some(self.floor_ms.max(from_ms.saturating_sub(COMMIT_MS_MAX)));
        }
        (self.index, self.floor_ms) = (index, self.floor_ms.max(time_ms));
    }

    /// Reads a time that follows the entry at `index`, such as that of a snapshot.
    pub(crate) fn on_mark(&mut self, index: u64, time_ms: u64) {
        self.read(index, time_ms, self.time_ms);
        self.floor_ms = self.floor_ms.max(time_ms.saturating_sub(COMMIT_MS_MAX));
    }

    /// Reads what the primary has logged about its clock, before the entry's record.
    pub(crate) fn on_note(&mut self, note: &ClockNote) {
        let Some(from_ms) = note.jumped_from_ms else {
            return;
        };
        let index = note.index.saturating_sub(1);
        let mut jump = Jump::new([index; 2], from_ms, note.time_ms);
        // A marker can overtake the entry, and reveal the jump first.
        let has_arrived = self.time_ms.abs_diff(note.time_ms) < self.time_ms.abs_diff(from_ms);
        if let Some(last) = self.jumps.last_mut()
            && has_arrived
            && !last.is_logged
            && last.shape == jump.shape
            && last.is_in_doubt(from_ms.midpoint(note.time_ms))
        {
            (last.is_logged, last.doubt_ms) = (true, hull(last.doubt_ms, jump.span_ms));
            self.floor_ms = note.time_ms;
            return;
        }
        self.read(index, from_ms, 0);
        self.read(index, note.time_ms, 0);
        jump.is_logged = true;
        self.push(jump);
    }

    /// Reads a progress marker. The archiver's clocks say when it was read, so it also reveals a jump
    /// that no primary has logged, as during a restart.
    pub(crate) fn on_marker(&mut self, index: u64, time_ms: u64, read: ReadTime) {
        self.compare_clocks(time_ms, &read);
        self.on_mark(index, time_ms);
        if let Some(last) = self.marker.take() {
            let shown_ms = time_ms.saturating_sub(last.time_ms);
            let most_ms = read.monotonic_ms.end.saturating_sub(last.read_ms.start);
            let least_ms = read.monotonic_ms.start.saturating_sub(last.read_ms.end);
            if shown_ms > most_ms + TOLERANCE_MS + most_ms / DRIFT_RATIO {
                self.push(Jump::new([last.index, index], last.time_ms, time_ms));
            } else if shown_ms + TOLERANCE_MS + least_ms / DRIFT_RATIO < least_ms {
                // The clock fell back by less than the time without markers.
                let span = Jump::new([last.index, index], last.time_ms, last.time_ms + most_ms);
                self.push(Jump {
                    shape: Shape::Several,
                    ..span
                });
            } else {
                self.gaps
                    .retain(|it| it.index < last.index || it.from_ms < last.time_ms);
                if !last.precedes_snapshot {
                    let total_ms = self.measured_ms.get_or_insert(0);
                    *total_ms = total_ms.saturating_add(shown_ms.min(most_ms));
                }
            }
        }
        self.marker = Some(Marker {
            index,
            time_ms,
            read_ms: read.monotonic_ms,
            precedes_snapshot: false,
        });
    }

    /// Reads a time that follows the entry at `index`, and should be at least `floor_ms`.
    fn read(&mut self, index: u64, time_ms: u64, floor_ms: u64) {
        if self.time_ms == 0 {
            (self.first_ms, self.time_ms) = (time_ms, time_ms);
        } else if time_ms > self.time_ms {
            self.advance(index, time_ms);
        } else if time_ms != 0 && floor_ms.saturating_sub(time_ms) > TOLERANCE_MS {
            self.push(Jump::new([index; 2], self.time_ms, time_ms));
        }
        self.index = index;
    }

    fn advance(&mut self, index: u64, until_ms: u64) {
        let from_ms = std::mem::replace(&mut self.time_ms, until_ms);
        let is_passed = |it: &&mut Jump| it.is_open && it.span_ms[1] < until_ms;
        for jump in self.jumps.iter_mut().filter(is_passed) {
            (jump.is_open, jump.doubt_ms[1]) = (false, jump.doubt_ms[1].max(until_ms));
            // If this step undoes the jump, the entries up to here have wrong times.
            if until_ms - from_ms > 2 * TOLERANCE_MS {
                jump.indexes[1] = index;
            }
        }
        if until_ms - from_ms > TOLERANCE_MS {
            self.gaps.push(Gap {
                index: self.index,
                from_ms,
                until_ms,
                is_measured: false,
                floor_ms: None,
            });
        }
        if self.gaps.len() > GAPS_MAX {
            let (old, next) = (self.gaps.remove(0), &mut self.gaps[0]);
            next.from_ms = next.from_ms.min(old.from_ms);
            next.until_ms = next.until_ms.max(old.until_ms);
            next.floor_ms = next.floor_ms.into_iter().chain(old.floor_ms).min();
        }
    }

    fn push(&mut self, mut jump: Jump) {
        if jump.shape == Shape::Back {
            let low_ms = jump.span_ms[0];
            let around = (self.gaps).extract_if(.., |it| it.real_ms().contains(&low_ms));
            jump.doubt_ms = [
                around.fold(low_ms, |ms, it| ms.min(it.real_ms().start)),
                self.time_ms,
            ];
            jump.span_ms[1] = self.time_ms;
            (self.time_ms, self.floor_ms) = (low_ms, low_ms);
        }
        self.marker = None;
        self.jumps.push(jump);
        if self.jumps.len() > JUMPS_MAX {
            let (old, next) = (self.jumps.remove(0), &mut self.jumps[0]);
            next.shape = Shape::Several;
            next.indexes = hull(old.indexes, next.indexes);
            next.span_ms = hull(old.span_ms, next.span_ms);
            next.doubt_ms = hull(old.doubt_ms(), next.doubt_ms());
            next.is_open |= old.is_open;
        }
    }
}

#[cfg(test)]
mod tests;
