//! The time of day that a shard's voters agree on, so that one wrong clock expires no key early.
//!
//! The reply to each greeting has a reading of the member's wall clock. From the readings of the
//! voters, this node derives a range that contains the true time unless two clocks are wrong. It
//! uses its own clock within that range, and the nearest end of the range otherwise. The range is
//! stored relative to the monotonic [`Clock`](crate::Clock), so it also contains a sudden jump of
//! this node's own wall clock.
//!
//! | other voters that respond | range |
//! |---|---|
//! | two or more | Between their clocks, which makes the result a median. |
//! | one, which agrees with this node | Between the two clocks. |
//! | one, which disagrees | The clock that is closer to the time on which the voters last agreed. |
//! | none | Unchanged. |
//!
//! If two voters disagree and nothing shows which one is right, as after a restart of both, the
//! time is *disputed*. Keys then expire by the earlier clock, and TTLs start at the later one.
//!
//! This module reads no clock.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use holdfast_ids::MemberId;

use crate::clock::Moment;
use crate::group::Core;
use crate::injected_bugs::injected;

/// Clocks that differ by no more than this agree. A wrong clock can thus move the start and the end
/// of a TTL by this much each, which must stay well below one second in total.
const AGREEMENT_MS: i64 = 250;
/// How far this node's clock may be outside the range, so that jitter does not affect good clocks.
const SLACK_MS: i64 = 20;
/// A reading with a longer round trip gives way to a better one that it is consistent with.
const ROUND_TRIP_MS: i64 = 100;
/// A node whose clock is further from the shard's time is reported.
const CLOCK_ERROR_MAX_MS: u64 = 500;

/// Returns the machine's Unix time in milliseconds.
#[derive(Clone)]
pub struct WallClock(pub Arc<dyn Fn() -> u64 + Send + Sync>);

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WallClock")
    }
}

/// The time by which a shard's data expires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardTime {
    /// Unix time in milliseconds.
    pub now_ms: u64,
    /// How much later it may really be, while the time is disputed. New TTLs are extended by this.
    pub doubt_ms: u64,
}

impl ShardTime {
    pub fn certain(now_ms: u64) -> ShardTime {
        ShardTime {
            now_ms,
            doubt_ms: 0,
        }
    }
}

/// A range of offsets. An offset is a Unix time minus this node's monotonic time, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Range {
    min: i64,
    max: i64,
}

impl Range {
    fn at(offset: i64) -> Range {
        Range {
            min: offset,
            max: offset,
        }
    }

    /// Returns the gap between two ranges, or 0 if they overlap.
    fn distance(self, other: Range) -> i64 {
        (self.min - other.max).max(other.min - self.max).max(0)
    }

    fn join(self, other: Range) -> Range {
        Range {
            min: self.min.min(other.min),
            max: self.max.max(other.max),
        }
    }

    fn limit(self, offset: i64) -> i64 {
        offset.clamp(self.min - SLACK_MS, self.max + SLACK_MS)
    }
}

/// Returns the offset of a clock that showed `unix_ms` at `at`.
fn offset(unix_ms: u64, at: Moment) -> i64 {
    // The limit keeps any reading from overflowing the arithmetic.
    unix_ms.min(1 << 60) as i64 - (at.nanos() / 1_000_000) as i64
}

/// What another member's latest reply said.
#[derive(Clone, Copy)]
struct Reading {
    clock: Range,
    /// The shard's time, if the member knows it.
    agreed: Option<Range>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Verdict {
    /// No other voter has reported a time.
    #[default]
    Alone,
    Within(Range),
    /// The range spans the two clocks.
    Disputed(Range),
}

#[derive(Default)]
struct Clocks {
    readings: BTreeMap<MemberId, Reading>,
    /// The offset on which the voters last agreed.
    agreed: Option<i64>,
    verdict: Verdict,
    is_reported: bool,
}

impl Clocks {
    fn on_reading(&mut self, member: MemberId, mut reading: Reading) {
        // A slow reply has a wide range, to whose far end a wrong clock could pull the time.
        let width = |range: Range| range.max - range.min;
        let before = self.readings.get(&member).map(|it| it.clock);
        let mut known = before.into_iter().chain(self.agreed.map(Range::at));
        let is_better = |it: &Range| {
            width(reading.clock) > width(*it).max(ROUND_TRIP_MS) && reading.clock.distance(*it) == 0
        };
        reading.clock = known.find(is_better).unwrap_or(reading.clock);
        self.readings.insert(member, reading);
    }

    /// Updates the verdict. `own` is this node's offset, and `voters` excludes this node.
    fn decide(&mut self, own: i64, voters: &[MemberId]) {
        let readings = voters.iter().filter_map(|id| self.readings.get(id));
        let readings: Vec<Reading> = readings.copied().collect();
        self.verdict = match readings[..] {
            [] if voters.is_empty() => Verdict::Alone,
            [] => return,
            [other] => self.arbitrate(Range::at(own), other),
            _ => {
                let sorted = |end: fn(&Reading) -> i64| {
                    let mut ends: Vec<i64> = readings.iter().map(end).collect();
                    ends.sort_unstable();
                    ends
                };
                let outliers = (readings.len() - 2) / 2;
                Verdict::Within(Range {
                    min: sorted(|it| it.clock.min)[outliers],
                    max: sorted(|it| it.clock.max)[readings.len() - 1 - outliers],
                })
            }
        };
        match self.verdict {
            Verdict::Alone => self.agreed = None,
            Verdict::Within(range) => self.agreed = Some(own.clamp(range.min, range.max)),
            Verdict::Disputed(_) => {}
        }
    }

    /// Decides between this node's clock and that of the only other voter that responds.
    fn arbitrate(&self, own: Range, other: Reading) -> Verdict {
        let both = own.join(other.clock);
        if own.distance(other.clock) <= AGREEMENT_MS {
            return Verdict::Within(both);
        }
        let Some(agreed) = self.agreed.map(Range::at).or(other.agreed) else {
            return Verdict::Disputed(both);
        };
        let chosen = match own.distance(agreed) <= other.clock.distance(agreed) {
            true => own,
            false => other.clock,
        };
        // Each node takes its own clock for the right one if they have drifted apart gradually.
        match other.agreed.map(|it| it.distance(chosen) > AGREEMENT_MS) {
            Some(true) => Verdict::Disputed(both),
            _ => Verdict::Within(chosen),
        }
    }

    fn all_agree(&self, own: i64) -> bool {
        let mut readings = self.readings.values();
        readings.all(|it| it.clock.distance(Range::at(own)) <= AGREEMENT_MS)
    }

    /// Returns the shard's time when this node's clock shows `own_ms`.
    fn time(&self, own_ms: u64, at: Moment) -> ShardTime {
        let own = offset(own_ms, at);
        let unix_ms = |offset: i64| own_ms.saturating_add_signed(offset - own);
        match self.verdict {
            _ if injected("own_clock_trusted") => ShardTime::certain(own_ms),
            Verdict::Alone => ShardTime::certain(own_ms),
            Verdict::Within(range) => ShardTime::certain(unix_ms(range.limit(own))),
            Verdict::Disputed(range) => ShardTime {
                now_ms: unix_ms(range.min),
                doubt_ms: range.max.abs_diff(range.min),
            },
        }
    }

    /// Returns how far this node's clock is ahead of the shard's time or, while that is disputed,
    /// of the other clock.
    fn error_ms(&self, own: i64) -> i64 {
        match self.verdict {
            Verdict::Alone => 0,
            Verdict::Within(range) => own - own.clamp(range.min, range.max),
            Verdict::Disputed(range) if own - range.min < range.max - own => own - range.max,
            Verdict::Disputed(range) => own - range.min,
        }
    }
}

/// What a group knows about its members' clocks.
#[derive(Default)]
pub(crate) struct MemberClocks(Mutex<Clocks>);

impl Core {
    fn clocks(&self) -> MutexGuard<'_, Clocks> {
        let clocks = self.member_clocks.0.lock();
        clocks.unwrap_or_else(PoisonError::into_inner)
    }

    fn wall_ms(&self) -> Option<u64> {
        self.config.wall_clock.as_ref().map(|clock| clock.0())
    }

    pub fn shard_time(&self, own_ms: u64) -> ShardTime {
        self.clocks().time(own_ms, self.clock.now())
    }

    pub fn clock_error_ms(&self) -> i64 {
        let own = self.wall_ms().map(|ms| offset(ms, self.clock.now()));
        own.map_or(0, |own| self.clocks().error_ms(own))
    }

    /// Returns whether this node's clock agrees with the latest reading of every other.
    pub fn do_clocks_agree(&self) -> bool {
        let own = self.wall_ms().map(|ms| offset(ms, self.clock.now()));
        own.is_none_or(|own| self.clocks().all_agree(own))
    }

    /// Returns this node's clock and the shard's time for the reply to a greeting. 0 means unknown.
    pub fn clock_readings(&self) -> (u64, u64) {
        let Some(own_ms) = self.wall_ms() else {
            return (0, 0);
        };
        let (clocks, now) = (self.clocks(), self.clock.now());
        let agreed = match clocks.verdict {
            Verdict::Within(range) => Some(range.limit(offset(own_ms, now))),
            _ => clocks.agreed,
        };
        let unix_ms = |agreed: i64| own_ms.saturating_add_signed(agreed - offset(own_ms, now));
        (own_ms.max(1), agreed.map_or(0, unix_ms))
    }

    /// Records a member's [`Core::clock_readings`] from the reply to a request that was `sent`.
    pub fn on_clock_readings(&self, member: MemberId, sent: Moment, readings: (u64, u64)) {
        let received = self.clock.now();
        let range = |unix_ms: u64| {
            (unix_ms > 0).then(|| Range {
                min: offset(unix_ms, received),
                max: offset(unix_ms, sent),
            })
        };
        let Some(clock) = range(readings.0) else {
            return self.forget_clock(&member);
        };
        let agreed = range(readings.1);
        self.clocks().on_reading(member, Reading { clock, agreed });
        self.compare_clocks();
    }

    /// Drops the reading of a member that does not respond, because it would drift.
    pub fn forget_clock(&self, member: &MemberId) {
        self.clocks().readings.remove(member);
    }

    /// Derives the shard's time again, and logs when this node's clock goes wrong or is corrected.
    pub fn compare_clocks(&self) {
        let Some(own_ms) = self.wall_ms() else { return };
        let own = offset(own_ms, self.clock.now());
        let newest = self.newest_membership();
        let membership = newest.membership();
        let voters = membership.voter_ids().filter(|id| *id != self.config.me);
        let mut clocks = self.clocks();
        clocks
            .readings
            .retain(|id, _| membership.get_node(id).is_some());
        clocks.decide(own, &Vec::from_iter(voters));
        let (error_ms, shard) = (clocks.error_ms(own), self.config.shard);
        let is_wrong = error_ms.unsigned_abs() > CLOCK_ERROR_MAX_MS;
        if std::mem::replace(&mut clocks.is_reported, is_wrong) == is_wrong {
            return;
        }
        let side = if error_ms > 0 { "ahead of" } else { "behind" };
        let seconds = error_ms.unsigned_abs() as f64 / 1000.0;
        match clocks.verdict {
            _ if !is_wrong => {
                tracing::info!(%shard, "This node's clock agrees with its shard again")
            }
            Verdict::Disputed(_) => tracing::warn!(
                %shard,
                "This node's clock is {seconds:.1} s {side} that of the only other voter that \
                 responds. Keys may expire that much later until the wrong clock is corrected"
            ),
            _ => tracing::warn!(
                %shard,
                "This node's clock is {seconds:.1} s {side} the other voters. It uses their time \
                 until the clock is corrected"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_800_000_000_000;
    const HOUR: i64 = 3_600_000;
    const VOTERS: [MemberId; 2] = [MemberId([1; 20]), MemberId([2; 20])];

    /// Decides with the given errors of this node's clock and of the clocks that respond.
    fn compare(clocks: &mut Clocks, own: i64, others: &[(i64, Option<i64>)]) {
        clocks.readings.clear();
        for (member, (error, agreed)) in VOTERS.iter().zip(others) {
            let clock = Range::at(NOW + error);
            let agreed = agreed.map(|error| Range::at(NOW + error));
            clocks.on_reading(*member, Reading { clock, agreed });
        }
        clocks.decide(NOW + own, &VOTERS);
    }

    /// Returns the errors of the times at which keys expire and TTLs start, in whole seconds.
    fn errors(clocks: &Clocks, own: i64) -> (i64, i64) {
        let time = clocks.time((NOW + own) as u64, Moment::default());
        let error = time.now_ms as i64 - NOW;
        (error / 1000, (error + time.doubt_ms as i64) / 1000)
    }

    #[test]
    fn one_wrong_clock_is_outvoted() {
        for wrong in [HOUR, -HOUR] {
            let mut clocks = Clocks::default();
            compare(&mut clocks, 0, &[(0, None), (0, None)]);
            assert_eq!(errors(&clocks, wrong), (0, 0), "before the next reading");
            compare(&mut clocks, wrong, &[(0, None), (0, None)]);
            assert_eq!(clocks.error_ms(NOW + wrong), wrong);
            compare(&mut clocks, wrong, &[(0, None)]);
            assert_eq!(errors(&clocks, wrong), (0, 0), "with one voter down");
            compare(&mut clocks, 0, &[(wrong, Some(0))]);
            assert_eq!((errors(&clocks, 0), clocks.error_ms(NOW)), ((0, 0), 0));
        }
    }

    #[test]
    fn a_correction_by_the_majority_is_followed() {
        let mut clocks = Clocks::default();
        compare(&mut clocks, HOUR, &[(HOUR, None), (HOUR, None)]);
        compare(&mut clocks, HOUR, &[(0, None), (0, None)]);
        assert_eq!(errors(&clocks, HOUR), (0, 0));
        compare(&mut clocks, -HOUR, &[(-HOUR, Some(0))]);
        assert_eq!(errors(&clocks, -HOUR), (-3600, -3600));
    }

    #[test]
    fn a_restarted_node_takes_the_time_that_the_other_voter_remembers() {
        let mut clocks = Clocks::default();
        compare(&mut clocks, HOUR, &[(0, Some(0))]);
        assert_eq!(errors(&clocks, HOUR), (0, 0));
    }

    #[test]
    fn a_dispute_ends_no_key_early() {
        let mut clocks = Clocks::default();
        compare(&mut clocks, HOUR, &[(0, None)]);
        assert_eq!(errors(&clocks, HOUR), (0, 3600));
        compare(&mut clocks, -HOUR, &[(0, None)]);
        assert_eq!(errors(&clocks, -HOUR), (-3600, 0));
    }

    #[test]
    fn a_slow_reply_does_not_widen_the_range() {
        let mut clocks = Clocks::default();
        compare(&mut clocks, 0, &[(0, None), (0, None)]);
        let (min, max, agreed) = (NOW - 10, NOW + 1900, None);
        let clock = Range { min, max };
        clocks.on_reading(VOTERS[0], Reading { clock, agreed });
        clocks.decide(NOW + 1800, &VOTERS);
        assert_eq!(errors(&clocks, 1800), (0, 0));

        // The same holds for the first reply of a member that was silent.
        clocks.readings.remove(&VOTERS[0]);
        clocks.on_reading(VOTERS[0], Reading { clock, agreed });
        clocks.decide(NOW + HOUR, &VOTERS);
        assert_eq!(errors(&clocks, HOUR), (0, 0));
    }

    /// Greetings are less frequent only while the clocks agree.
    #[test]
    fn clocks_agree_only_while_every_reading_is_close() {
        for (error, agree) in [(0, true), (AGREEMENT_MS, true), (-AGREEMENT_MS - 1, false)] {
            let mut clocks = Clocks::default();
            compare(&mut clocks, 0, &[(0, None), (error, None)]);
            assert_eq!(clocks.all_agree(NOW), agree, "{error}");
        }
    }
}
