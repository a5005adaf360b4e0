//! Detects the progress of members that are copying their shard's data.

use holdfast_planner::{Cluster, Condition};
use std::collections::BTreeMap;

/// The most MiB in memory and segments, and the lowest lag, of each member that was not ready. Only
/// a new record counts as progress, so a copy that keeps starting over still times out.
#[derive(Default)]
pub struct CatchUp(BTreeMap<String, (u64, u64)>);

impl CatchUp {
    /// Returns whether any member has advanced.
    pub fn observe(&mut self, cluster: &Cluster) -> bool {
        let mut has_advanced = false;
        for shard in &cluster.shards {
            for member in shard
                .data_members()
                .filter(|it| cluster.condition(shard, &it.id) != Condition::Ready)
            {
                if let Some(report) = cluster.report(&member.id) {
                    let lag = member.lag.unwrap_or(u64::MAX);
                    let bytes = report.usage.memory_bytes + report.usage.segment_bytes;
                    has_advanced |= self.record(&member.id, bytes >> 20, lag);
                }
            }
        }
        has_advanced
    }

    fn record(&mut self, id: &str, mib: u64, lag: u64) -> bool {
        let best = self.0.entry(id.into()).or_insert((mib, lag));
        let new = (best.0.max(mib), best.1.min(lag));
        std::mem::replace(best, new) != new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_copy_is_not_progress() {
        let mut catch_up = CatchUp::default();
        let seen = [(0, 9), (5, 10), (0, 11), (5, 10), (5, 3)];
        let advanced = seen.map(|(mib, lag)| catch_up.record("a", mib, lag));
        assert_eq!(advanced, [false, true, false, false, true]);
    }
}
