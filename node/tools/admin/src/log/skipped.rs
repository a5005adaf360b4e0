//! The damaged parts of an archive that a search has skipped.

use super::rounds::SPREAD_MS_MAX;
use super::search::Hit;
use holdfast_feed::Position;
use holdfast_ids::ShardId;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

/// A period in which one chain cannot be read.
pub struct Break {
    /// The last intact position, and the slots that the shard owned there.
    pub position: Position,
    pub slots: Rc<[(u16, u16)]>,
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
    /// Returns where the shards without a hit must stop, if their logs cannot be read at the time
    /// of `hits`, or if the damage may hide their part of the same flush.
    pub fn stops(&self, hits: &[&Hit]) -> Vec<&Break> {
        let Some(first) = hits.iter().min() else {
            return Vec::new();
        };
        let latest_ms = first.time_ms + if first.is_flush() { SPREAD_MS_MAX } else { 0 };
        let mut stops = BTreeMap::new();
        for it in &self.breaks {
            let (shard, needed_ms) = (it.position.shard, first.time_ms.max(it.from_ms));
            let mut periods = self.intact.iter().filter(|it| it.0 == shard);
            if needed_ms <= it.until_ms.min(latest_ms)
                && hits.iter().all(|hit| hit.position.shard != shard)
                && !periods.any(|it| it.1.contains(&needed_ms))
            {
                stops.entry(shard).or_insert(it);
            }
        }
        stops.into_values().collect()
    }
}
