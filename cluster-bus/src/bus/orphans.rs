//! Replica migration under `durability async`: spare replicas move to orphaned primaries, which
//! have no working replica.

use super::{Bus, Ix, flags};
use crate::api::Now;
use std::collections::BTreeMap;
use tracing::info;

/// How long a primary must be orphaned before a replica migrates. After a failover, its own
/// replicas need time to announce that they follow it.
const MOVE_DELAY_MS: u64 = 5000;
/// Minimum number of working replicas that a shard needs in order to give one away.
const SPARE_MIN: usize = 2;

/// The number of working (not failed) replicas of each primary that has replicas.
type Working = BTreeMap<Ix, usize>;

/// What replica migration remembers about a primary between ticks.
#[derive(Clone, Default, Debug)]
pub(crate) struct ReplicaHistory {
    /// Under `durability async`: whether the node had replicas on the last tick.
    had_replicas: bool,
    /// Under `durability async`: whether the node had slots on the last tick.
    pub had_slots: bool,
    /// The time since which the node has been a primary without a working replica.
    orphaned_since: Option<u64>,
}

impl Bus {
    /// Drives failovers and replica migration. Called on every tick.
    pub(super) fn tend_replicas(&mut self, now: Now) {
        self.tend_manual_failover(now);
        let mut working = Working::new();
        // Replicas in durable shards never migrate.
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

    /// Flags the primaries that should have replicas, and records since when each has had no
    /// working one.
    fn note_orphans(&mut self, working: &Working, now: Now) {
        // Replicas that appeared during this tick may have been added after the slots.
        let had_replicas = self.table.iter().any(|(_, it)| it.history.had_replicas);
        for ix in self.table.places() {
            let node = self.table.node_mut(ix);
            let (has_replicas, has_slots) = (working.contains_key(&ix), node.slot_count > 0);
            if has_replicas {
                node.set(flags::MIGRATE_TO, true);
            } else if node.history.had_replicas {
                // The last replica was removed deliberately; it did not fail.
                node.set(flags::MIGRATE_TO, false);
            } else if has_slots && !node.history.had_slots && had_replicas && node.is_primary() {
                // A new shard in a cluster whose other shards have replicas.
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

    /// Migrates to an orphaned primary if our shard has spare replicas and this node is the chosen
    /// candidate.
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
        // The candidate with the smallest node ID migrates.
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
