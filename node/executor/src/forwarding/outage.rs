//! Keeps the commands for one unavailable shard from using up the budget of all shards.
//!
//! Commands wait through a failover. Once a shard has been unavailable for longer than that, its
//! unsent commands are refused whenever the budget for waiting work is exhausted.

use holdfast_ids::NodeId;
use std::collections::BTreeMap;

/// A failover takes less than this.
const FAILOVER_MS: u64 = 5000;
/// An outage is over once no command has waited for this long.
const QUIET_MS: u64 = 2000;

/// For each listed primary, when commands first and last had no link to it.
#[derive(Debug, Default)]
pub(super) struct Outages(BTreeMap<Option<NodeId>, (u64, u64)>);

impl Outages {
    /// Records such a command. Returns whether the outage is longer than a failover.
    pub fn extend(&mut self, primary: Option<NodeId>, now_ms: u64) -> bool {
        let (first_ms, last_ms) = self.0.entry(primary).or_insert((now_ms, now_ms));
        *last_ms = now_ms;
        now_ms >= *first_ms + FAILOVER_MS
    }

    pub fn forget_ended(&mut self, now_ms: u64) {
        self.0
            .retain(|_, (_, last_ms)| now_ms < *last_ms + QUIET_MS);
    }
}
