//! Summarizes a chain's slot records, so that keys that passed through a shard without a chain are
//! detected without reading the log. These types are stored as JSON.

use crate::text;
use holdfast_feed::{ShardSlots, SlotChange};
use holdfast_ids::SlotRanges;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Moves {
    /// When the shard last gained slots from each other shard. The key is empty for an assignment.
    pub gains_ms: BTreeMap<String, u64>,
    /// The ID of the last migration from or to each other shard.
    pub last_moves: BTreeMap<String, String>,
    /// The last key-by-key migration to each node that ended without a change of owner.
    pub aborts: BTreeMap<String, Abort>,
    /// Since when some slot has been `MIGRATING`, or 0 if that precedes the chain.
    migrating_ms: u64,
    /// The slots that have been `IMPORTING`, and when that state last ended.
    #[serde(with = "text")]
    imported: SlotRanges,
    imported_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Abort {
    pub slot: u16,
    /// The migration did not start before this time.
    from_ms: u64,
    pub until_ms: u64,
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
        for (slot, node) in before.all_migrating() {
            if after.owns(slot) && after.migrating(slot) != Some(node) {
                let abort = Abort {
                    slot,
                    from_ms: self.migrating_ms,
                    until_ms: time_ms,
                };
                self.aborts.insert(node.to_string(), abort);
            }
        }
        for (slot, _) in before.all_importing() {
            if after.importing(slot).is_none() {
                let mut slots = self.imported.to_set();
                slots.insert(slot);
                (self.imported, self.imported_ms) = (slots.to_ranges(), time_ms);
            }
        }
    }

    /// Returns whether one of this shard's past imports matches another shard's aborted migration.
    pub fn has_imported(&self, abort: &Abort) -> bool {
        self.imported.contains(abort.slot) && self.imported_ms >= abort.from_ms
    }
}
