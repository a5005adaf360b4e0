//! Under `durability async`: replicas move to primaries that have lost all of theirs.

use super::{Bus, Ix, flags};
use crate::api::Now;
use std::collections::BTreeMap;
use tracing::info;

/// A primary has to be without replicas for so long: after a failover its own need a moment to say that they follow it.
const MOVE_DELAY_MS: u64 = 5000;
/// A shard gives a replica away only if it has so many that have not failed.
const SPARE_MIN: usize = 2;

/// Of each primary that has replicas, how many of them have not failed.
type Working = BTreeMap<Ix, usize>;

/// What replica migration remembers about a primary between ticks.
#[derive(Clone, Default, Debug)]
pub(crate) struct ReplicaHistory {
    /// Under `durability async`: it had replicas, and slots, at the last tick.
    had_replicas: bool,
    /// See `had_replicas`.
    pub had_slots: bool,
    /// Since when it has been a primary whose replicas have all failed or gone.
    orphaned_since: Option<u64>,
}

impl Bus {
    /// What is due with each tick.
    pub(super) fn tend_replicas(&mut self, now: Now) {
        self.tend_manual_failover(now);
        let mut working = Working::new();
        // Those of quorum shards stay where they are.
        let moves = |node: &crate::node::Node| node.is_replica() && !node.is_of_quorum();
        for (_, node) in self.table.iter().filter(|(_, node)| moves(node)) {
            if let Some(primary) = node.replica_of {
                *working.entry(primary).or_default() += usize::from(!node.has(flags::FAIL));
            }
        }
        self.note_orphans(&working, now);
        if self.my().is_replica() {
            self.pursue_failover(now);
            self.consider_moving(&working, now);
        }
    }

    /// Marks the primaries that are supposed to have replicas, and notes since when they have had none that works.
    fn note_orphans(&mut self, working: &Working, now: Now) {
        for ix in self.table.places() {
            let node = self.table.node_mut(ix);
            let (has_replicas, has_slots) = (working.contains_key(&ix), node.slot_count > 0);
            if has_replicas {
                node.set(flags::MIGRATE_TO, true);
            } else if node.history.had_replicas {
                // The last one was taken away. It has not failed.
                node.set(flags::MIGRATE_TO, false);
            } else if has_slots
                && !node.history.had_slots
                && !working.is_empty()
                && node.is_primary()
            {
                // A new shard, where others have replicas.
                node.set(flags::MIGRATE_TO, true);
            }
            (node.history.had_replicas, node.history.had_slots) = (has_replicas, has_slots);
            let is_orphan = node.is_primary()
                && !node.has(flags::FAIL)
                && node.has(flags::MIGRATE_TO)
                && !node.is_of_quorum()
                && working.get(&ix).is_none_or(|count| *count == 0);
            let since = node.history.orphaned_since.unwrap_or(now.mono_ms);
            node.history.orphaned_since = is_orphan.then_some(since);
        }
    }

    /// Moves to an orphan, if our shard has replicas to spare and we are the one of them to go.
    fn consider_moving(&mut self, working: &Working, now: Now) {
        let Some(primary) = self.my().replica_of else {
            return;
        };
        if !self.cfg.allow_replica_migration || !self.is_ok() {
            return;
        }
        let is_orphan = |(_, node): &(Ix, &crate::node::Node)| {
            node.slot_count > 0 && node.history.orphaned_since.is_some()
        };
        let Some((orphan, _)) = self.table.iter().find(is_orphan) else {
            return;
        };
        let gone = flags::FAIL | flags::NOADDR | flags::HANDSHAKE;
        let working = |ix: Ix| match self.table.node(ix).has(gone) {
            true => 0,
            false => working.get(&ix).copied().unwrap_or(0),
        };
        let most = self
            .table
            .iter()
            .map(|(ix, _)| working(ix))
            .max()
            .unwrap_or(0);
        if most < SPARE_MIN || working(primary) != most {
            return;
        }
        let lost = flags::FAIL | flags::PFAIL;
        let stay = self
            .table
            .replicas(primary)
            .filter(|(_, node)| !node.has(lost));
        if stay.count() <= self.cfg.migration_barrier {
            return;
        }
        // Of all that could go, the one with the smallest name does.
        let could_go = |node: &crate::node::Node| {
            node.is_replica()
                && !node.is_of_quorum()
                && node.replica_of.is_some_and(|of| working(of) == most)
        };
        let first = self.table.iter().find(|(_, node)| could_go(node));
        if first.map(|(ix, _)| ix) != Some(self.me) {
            return;
        }
        let node = self.table.node(orphan);
        let is_late = |since| now.since(since) > MOVE_DELAY_MS;
        if node.history.orphaned_since.is_some_and(is_late) {
            info!(
                "Migrating to orphaned primary {} in shard {}",
                node.id, node.shard
            );
            self.follow(orphan, false);
        }
    }
}
