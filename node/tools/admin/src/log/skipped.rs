//! The damaged parts of an archive that a search has skipped.

use super::search::{Hit, SPREAD_MS_MAX};
use holdfast_feed::Position;
use holdfast_ids::ShardId;
use std::ops::Range;

/// A period in which one chain cannot be read.
pub struct Break {
    /// The last intact position.
    pub position: Position,
    pub from_ms: u64,
    pub until_ms: u64,
}

#[derive(Default)]
pub struct Skipped {
    pub breaks: Vec<Break>,
    /// The periods that were read. Backups can overlap, so these can cover a break.
    pub intact: Vec<(ShardId, Range<u64>)>,
}

impl Skipped {
    /// Returns a time that precedes the damage that affects `hits`, or `None` if there is no such
    /// damage. It affects them if it hides a shard's state at their time, or if it may hide a part
    /// of the same flush. The time also precedes the hits.
    pub fn intact_before_ms(&self, hits: &[&Hit]) -> Option<u64> {
        let (first, last) = hits.iter().min().zip(hits.iter().max())?;
        let (from_ms, until_ms) = match first.is_flush() {
            true => (
                first.time_ms.saturating_sub(SPREAD_MS_MAX),
                last.time_ms + SPREAD_MS_MAX,
            ),
            false => (first.time_ms, first.time_ms),
        };
        let affects = |it: &&Break| match hits
            .iter()
            .rfind(|hit| hit.position.shard == it.position.shard)
        {
            Some(hit) if hit.position.index <= it.position.index => false,
            Some(hit) => self.hides(it, from_ms, hit.time_ms),
            None => self.hides(it, from_ms, until_ms),
        };
        let start_ms = self
            .breaks
            .iter()
            .filter(affects)
            .map(|it| it.from_ms)
            .min()?;
        let mut time_ms = start_ms.min(first.time_ms).saturating_sub(1);
        while time_ms > 0
            && let Some(it) = self
                .breaks
                .iter()
                .find(|it| self.hides(it, time_ms, time_ms))
        {
            time_ms = it.from_ms.saturating_sub(1);
        }
        Some(time_ms)
    }

    /// Returns whether the break includes a part of the period that no other backup has.
    fn hides(&self, it: &Break, from_ms: u64, until_ms: u64) -> bool {
        let (from_ms, until_ms) = (from_ms.max(it.from_ms), until_ms.min(it.until_ms));
        let covers = |(shard, period): &(ShardId, Range<u64>)| {
            *shard == it.position.shard && period.contains(&from_ms) && period.contains(&until_ms)
        };
        from_ms <= until_ms && !self.intact.iter().any(covers)
    }
}
