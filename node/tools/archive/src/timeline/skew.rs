//! Compares a shard's clock with the archiver's. A difference only causes a warning.

use super::{ReadTime, TOLERANCE_MS, Timeline, hull};
use serde::{Deserialize, Serialize};

const SKEWS_MAX: usize = 8;

/// A period in which the clocks of the shard and the archiver differed. Either may be the wrong one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Skew {
    /// By the archiver's clock, inclusive.
    period_ms: [u64; 2],
    largest_ms: u64,
    is_open: bool,
}

impl Timeline {
    /// Returns by how much the shard's clock differed from the archiver's at a time, if it did.
    pub fn skew_ms(&self, time_ms: u64) -> Option<u64> {
        let has_time = |it: &&Skew| (it.period_ms[0]..=it.period_ms[1]).contains(&time_ms);
        self.skews
            .iter()
            .filter(has_time)
            .map(|it| it.largest_ms)
            .max()
    }

    pub(super) fn drop_skews_before(&mut self, time_ms: u64) {
        self.first_ms = time_ms;
        self.skews
            .retain(|it| it.is_open || it.period_ms[1] >= time_ms);
    }

    pub(super) fn compare_clocks(&mut self, time_ms: u64, read: &ReadTime) {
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
}
