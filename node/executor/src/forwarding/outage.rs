//! Keeps the commands for one unavailable shard from using up the budget of all shards.
//!
//! Commands wait through a failover. Once a shard has been unavailable for longer than that, its
//! unsent commands are refused whenever the budget for waiting work is exhausted.

/// A failover takes less than this.
const FAILOVER_MS: u64 = 5000;
/// An outage is over once no command has waited for this long.
const QUIET_MS: u64 = 2000;

/// The period during which commands have had no link to their shard.
#[derive(Debug, Default)]
pub(super) struct Outage {
    since_ms: u64,
    until_ms: u64,
}

impl Outage {
    /// Records such a command. Returns whether the period is longer than a failover.
    pub fn extend(&mut self, now_ms: u64) -> bool {
        if now_ms >= self.until_ms {
            self.since_ms = now_ms;
        }
        self.until_ms = now_ms + QUIET_MS;
        now_ms >= self.since_ms + FAILOVER_MS
    }
}
