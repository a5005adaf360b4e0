//! The interface between the `CLUSTER` commands and the shard's Raft group.

use holdfast_ids::{NodeId, ShardId, SlotSet};

/// Identifies a request until it completes. Allocated by the command layer and never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Token(pub u64);

/// A change to the shard's replicated state, requested by a `CLUSTER` command.
///
/// Slots and nodes have already been validated against the bus's view. The shard validates them
/// again against its own state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShardRequest {
    /// `ADDSLOTS`, `ADDSLOTSRANGE`: claims slots that have no owner, or whose owner cannot commit a
    /// hand-off. Completes when committed. Fails if this node is not the leader, or if this shard
    /// already owns a slot or is receiving it in a migration.
    OwnSlots {
        slots: SlotSet,
        /// A cluster epoch higher than any known one, which tells a previous owner that it has lost
        /// the slots.
        taken: u64,
    },
    /// `DELSLOTS`, `DELSLOTSRANGE`, `FLUSHSLOTS`: releases slots without assigning a new owner.
    /// Completes when committed. Slots that the shard does not own are ignored, since the bus
    /// unassigns those itself.
    DropSlots(SlotSet),
    /// `SETSLOT <slot> MIGRATING <node>`: redirects requests for missing keys to the target.
    /// Completes when committed.
    SetMigrating {
        /// A slot that this shard owns.
        slot: u16,
        /// A primary of another shard.
        to: NodeId,
    },
    /// `SETSLOT <slot> IMPORTING <node>`: serves clients that send `ASKING`. Completes when
    /// committed.
    SetImporting {
        /// A slot that this shard does not own.
        slot: u16,
        /// The primary that owns the slot.
        from: NodeId,
    },
    /// `SETSLOT <slot> STABLE`: clears the migrating or importing state. Completes when committed.
    SetStable(u16),
    /// `SETSLOT <slot> NODE <node>` naming this node, for a slot that another shard owns. First
    /// asks that shard to commit the release of the slot, which it refuses while it has keys in the
    /// slot. Then commits this shard's ownership, which completes the request.
    ///
    /// On failure the client gets the error. Either nothing has changed, or the cluster tool
    /// finishes the move by retrying the command.
    TakeSlot {
        slot: u16,
        /// The owner according to the bus.
        from: NodeId,
    },
    /// `SETSLOT <slot> NODE <node>` naming another shard, for a slot that this shard owns. Commits
    /// the hand-off if the slot has no keys. Completes when committed, or immediately if the slot
    /// was already handed to that node.
    GiveSlot { slot: u16, to: NodeId },
    /// `REPLICATE <node>`: abandons this node's empty shard and joins the target's, first as a
    /// learner and then as a voter. A witness joins it in addition to its existing shards.
    /// Completes when the leader has committed this node as a learner (or as a voter, for a
    /// witness).
    Join {
        shard: ShardId,
        /// The primary named in the command. It is contacted first.
        primary: NodeId,
    },
    /// `REPLICATE <node>` of a non-durable primary: this shard, which must be empty, starts
    /// following it. Completes when recorded in the shard's log. Fails if this node is not the
    /// leader.
    Follow(NodeId),
    /// `FAILOVER` on a shard that replicates a non-durable primary: the shard takes over from that
    /// primary. Completes when the shard has committed its ownership of the primary's slots.
    Succeed,
    /// `FORGET <node>`: removes the node from the group's membership. Completes when committed, or
    /// immediately if the node is not a member. A follower forwards the request to the leader.
    RemoveMember(NodeId),
    /// `FAILOVER` on a follower: asks the leader to transfer leadership to this node once it has
    /// caught up. Completes when this node leads, and fails after the failover timeout.
    TakeLeadership {
        /// `FORCE`: also start an election if the leader does not respond. A majority is still
        /// required.
        force: bool,
    },
    /// `RESET` and `REPLICATE NO ONE`: leaves the group if it has other members, drops the keyspace
    /// and forms a new single-node shard. Completes when the new group has a leader. The node's ID
    /// changes only on a hard reset.
    LeaveAndReset {
        /// The node's ID after the reset. A hard reset picks a new one, since an ID that has voted
        /// is never reused.
        node: NodeId,
        /// The ID of the new shard.
        shard: ShardId,
    },
}

/// Error text: only one change of shard may run at a time.
pub(crate) const UNDER_WAY: &str = "A change of shard is in progress";

/// Why a request failed or has an unknown outcome. The message is the reply text, without the
/// leading `-ERR `.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ShardError {
    #[error("{0}")]
    Refused(String),
    /// This node is not the shard's leader. Nothing was changed.
    #[error("Not the leader of this shard")]
    NotLeader,
    /// The request may have taken effect, or may still do so.
    #[error("UNCERTAIN {0}")]
    Uncertain(String),
}

impl ShardError {
    /// Returns the text of the error reply. `UNCERTAIN` has its own error code, so that clients do
    /// not mistake it for a refusal.
    pub(crate) fn reply_text(self) -> String {
        match self {
            ShardError::Uncertain(_) => self.to_string(),
            ShardError::Refused(_) | ShardError::NotLeader => crate::reply::error(self),
        }
    }
}

pub(crate) fn refused(why: impl ToString) -> ShardError {
    ShardError::Refused(why.to_string())
}

/// Submits requests to a shard. Durable shards implement this on top of their Raft group, and
/// non-durable shards use [`AsyncShard`].
///
/// `request` never blocks. It queues the work, and the outcome is delivered exactly once, in any
/// order, through [`super::ClusterCtl::complete`] with the same token. If `request` returns `Err`,
/// that is the final outcome.
pub trait ShardControl: Send {
    /// Returns whether the shard uses `durability quorum`, in which case its log determines its
    /// slots and primary.
    fn is_quorum(&self) -> bool;

    /// Returns whether this node leads the shard. Always true under `durability async`.
    fn is_leader(&self) -> bool;

    /// Returns whether this node leads a durable shard that replicates its data from a non-durable
    /// primary.
    fn follows(&self) -> bool {
        false
    }

    /// Returns whether the node is a member according to the shard's log, even if the bus has
    /// forgotten it.
    fn has_member(&self, _node: &NodeId) -> bool {
        false
    }

    fn request(&mut self, token: Token, request: ShardRequest) -> Result<(), ShardError>;
}

/// A shard under `durability async`. Only the bus tracks its slots and replicas.
#[derive(Clone, Copy, Debug, Default)]
pub struct AsyncShard;

impl ShardControl for AsyncShard {
    fn is_quorum(&self) -> bool {
        false
    }

    fn is_leader(&self) -> bool {
        true
    }

    fn request(&mut self, _: Token, _: ShardRequest) -> Result<(), ShardError> {
        Err(ShardError::Refused(
            "not available under 'durability async'".into(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_has_one_error_code() {
        for (error, expected) in [
            (refused("no"), "ERR no"),
            (refused("ERR no"), "ERR no"),
            (ShardError::Uncertain("late".into()), "UNCERTAIN late"),
        ] {
            assert_eq!(error.reply_text(), expected);
        }
    }
}
