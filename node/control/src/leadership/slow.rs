//! Transfers leadership away from a primary that is alive but rarely gets to run, or whose disk
//! hangs. The Raft group makes the decision.

use crate::event_loop::Control;
use crate::leadership::transfer;
use tracing::{info, warn};

impl Control {
    /// Starts a transfer if this node is too slow to lead and a replica would do better.
    pub(crate) fn hand_over_if_slow(&self) {
        let Some(group) = self.own_group() else {
            return;
        };
        let Some(slow) = group.poll_slow_leader() else {
            return;
        };
        let (group, next) = (group.clone(), slow.successor);
        warn!("{slow}: handing shard {} over to {next}", group.shard());
        let (executor, turn) = (self.executor.clone(), self.handover.handing_over.clone());
        tokio::spawn(async move {
            match transfer::hand_over(&executor, &turn, &group, next).await {
                Ok(()) => info!("Handed the shard over to {next}"),
                Err(error) => warn!("Failed to hand the shard over to {next}: {error}"),
            }
        });
    }
}
