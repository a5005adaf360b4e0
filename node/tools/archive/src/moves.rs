//! Summarizes a chain's slot records, so that keys that passed through a shard without a chain are
//! detected without reading the log. These types are stored as JSON.

use holdfast_feed::{ShardSlots, SlotChange};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Beyond this number of aborted migrations, the two oldest periods are merged.
const ABORTS_MAX: usize = 16;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Moves {
    /// When the shard last gained slots from each other shard. The key is empty for an assignment.
    pub gains_ms: BTreeMap<String, u64>,
    /// The ID of the last migration from or to each other shard.
    pub last_moves: BTreeMap<String, String>,
    /// The start and end of each period with a key-by-key migration that did not change the owner.
    pub aborts_ms: Vec<[u64; 2]>,
    /// Since when some slot has been `MIGRATING`, or 0 if that precedes the chain.
    pub(crate) migrating_ms: u64,
}

impl Moves {
    pub fn on_change(&mut self, before: &ShardSlots, change: &SlotChange, time_ms: u64) {
        if let Some(peer) = change.peer
            && !(change.gained.is_empty() && change.lost.is_empty())
        {
            let job = change.job.map(|it| it.to_string()).unwrap_or_default();
            self.last_moves.insert(peer.to_string(), job);
        }
        if !change.gained.is_empty() {
            let peer = change.peer.map(|it| it.to_string()).unwrap_or_default();
            self.gains_ms.insert(peer, time_ms);
        }
        let after = &change.state;
        if before.all_migrating().next().is_none() {
            self.migrating_ms = time_ms;
        }
        let is_aborted = |(slot, node)| after.owns(slot) && after.migrating(slot) != Some(node);
        if before.all_migrating().any(is_aborted) {
            self.aborts_ms
                .pop_if(|[from_ms, _]| *from_ms == self.migrating_ms);
            self.aborts_ms.push([self.migrating_ms, time_ms]);
        }
        if self.aborts_ms.len() > ABORTS_MAX {
            let [from_ms, _] = self.aborts_ms.remove(0);
            self.aborts_ms[0][0] = from_ms;
        }
    }
}
