//! The numbers that decide between two shards which both own a slot by their logs.
//!
//! That happens in one way only: an operator gives the slots of a shard that cannot be asked to
//! another one, and the first shard comes back. Each log is right about itself, so the logs have to
//! be compared. The shard that was given the slots later has the greater [`SlotEpoch`].

use std::fmt;

use crate::ShardId;

/// [`SlotEpoch::taken`] of slots that were assigned to a node without a cluster.
pub const ALONE: u64 = 1;
/// What becomes of it, and of slots that an earlier version assigned, when nobody in the cluster has
/// disputed them. So a node that joins with slots of its own never takes them from those who have them.
/// Whoever takes slots later draws a greater one.
pub const SETTLED: u64 = 2;

/// How new a shard's ownership of a slot is. The greater one counts.
///
/// `taken` and `by` name one assignment by an operator. Of the shards that have had the slot since,
/// the hand-offs see to it that one owns it. A hand-off raises `moves` alone. So slots that a shard
/// passes on after they were taken from it never outrank those that were taken.
///
/// The default is the least one: of slots that an earlier version assigned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SlotEpoch {
    /// An epoch of the cluster, above all that were known when an operator assigned the slot. 0 if an
    /// earlier version did, [`ALONE`] if the node was alone, [`SETTLED`] once it has been in a cluster.
    pub taken: u64,
    /// The shard that it was assigned to. Decides between two that were given the slot at one time.
    pub by: ShardId,
    /// How often the slot has been handed off since.
    pub moves: u32,
}

impl SlotEpoch {
    /// As a log has it, where 0 means that an earlier version wrote the record.
    pub fn assigned(taken: u64, by: ShardId) -> Self {
        if taken == 0 {
            Self::default()
        } else {
            Self::taken(taken, by)
        }
    }

    /// Of slots that an operator assigns to a shard under this epoch of the cluster.
    pub fn taken(cluster_epoch: u64, by: ShardId) -> Self {
        let (taken, moves) = (cluster_epoch, 0);
        Self { taken, by, moves }
    }

    /// Whether both go back to one assignment.
    pub fn is_kin_of(self, other: Self) -> bool {
        (self.taken, self.by) == (other.taken, other.by)
    }

    /// Of the same slot once it has been handed off.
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
    fn a_hand_off_never_outranks_what_was_taken_later() {
        let (low, high) = (ShardId([1; 20]), ShardId([2; 20]));
        let first = SlotEpoch::taken(5, low);
        let passed_on = (0..100).fold(first, |epoch, _| epoch.moved());
        assert!(first < passed_on && passed_on.is_kin_of(first));
        let moves = u32::MAX;
        for old in [passed_on, SlotEpoch { moves, ..first }.moved()] {
            assert!(old < SlotEpoch::taken(5, high) && old < SlotEpoch::taken(6, low));
        }
    }
}
