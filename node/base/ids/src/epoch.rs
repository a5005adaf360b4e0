//! Slot epochs, which resolve conflicts between two shards whose logs both claim a slot.
//!
//! Such a conflict arises in only one way: an operator reassigns the slots of an unreachable shard,
//! and that shard later returns. Each log is consistent on its own, so the two claims have to be
//! compared. The shard that was assigned the slots later has the greater [`SlotEpoch`].

use std::fmt;

use crate::ShardId;

/// The [`SlotEpoch::taken`] of slots assigned to a node that was not yet part of a cluster.
pub const ALONE: u64 = 1;
/// The [`SlotEpoch::taken`] to which [`ALONE`] slots, and slots assigned by an earlier version, are
/// promoted if no node in the cluster disputes them. This ensures that a node that joins with slots
/// of its own never takes them from their current owners. Later assignments use a greater epoch.
pub const SETTLED: u64 = 2;

/// The recency of a shard's claim to a slot. The greater epoch wins.
///
/// `taken` and `by` identify one assignment by an operator. Among the shards that have held the
/// slot since then, the hand-off protocol guarantees a single owner. A hand-off increments only
/// `moves`, so a shard that hands off a slot after it was reassigned can never outrank the
/// reassignment.
///
/// The default is the lowest epoch. It is used for slots assigned by an earlier version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SlotEpoch {
    /// A cluster epoch greater than any known when the operator assigned the slot. It is 0 if an
    /// earlier version made the assignment, [`ALONE`] if the node was not in a cluster, and
    /// [`SETTLED`] once such a node has joined one.
    pub taken: u64,
    /// The shard to which the slot was assigned. Breaks ties between concurrent assignments.
    pub by: ShardId,
    /// The number of hand-offs since the assignment.
    pub moves: u32,
}

impl SlotEpoch {
    /// Creates an epoch from a log record, in which `taken == 0` means that an earlier version
    /// wrote the record.
    pub fn assigned(taken: u64, by: ShardId) -> Self {
        if taken == 0 {
            Self::default()
        } else {
            Self::taken(taken, by)
        }
    }

    /// Creates the epoch for slots that an operator assigns to shard `by` at `cluster_epoch`.
    pub fn taken(cluster_epoch: u64, by: ShardId) -> Self {
        let (taken, moves) = (cluster_epoch, 0);
        Self { taken, by, moves }
    }

    /// Returns `true` if both epochs derive from the same assignment.
    pub fn has_same_assignment(self, other: Self) -> bool {
        (self.taken, self.by) == (other.taken, other.by)
    }

    /// Returns the slot's epoch after one more hand-off.
    pub fn moved(self) -> Self {
        let moves = self.moves.saturating_add(1);
        Self { moves, ..self }
    }
}

impl fmt::Display for SlotEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.taken, self.by, self.moves)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hand_off_never_outranks_a_later_assignment() {
        let (low, high) = (ShardId([1; 20]), ShardId([2; 20]));
        let first = SlotEpoch::taken(5, low);
        let forwarded = (0..100).fold(first, |epoch, _| epoch.moved());
        assert!(first < forwarded && forwarded.has_same_assignment(first));
        let moves = u32::MAX;
        for old in [forwarded, SlotEpoch { moves, ..first }.moved()] {
            assert!(old < SlotEpoch::taken(5, high) && old < SlotEpoch::taken(6, low));
        }
    }
}
