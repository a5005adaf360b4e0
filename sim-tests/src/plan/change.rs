//! The membership changes that a plan can schedule.

use std::fmt;

/// A membership change that an operator makes during a run. Each change completes before the next
/// one starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// A data node loses its disk and is replaced by an empty node.
    Replace,
    /// A replica is reset, which removes it from its shard, and then rejoins.
    Reset,
    /// A replica is forgotten while it restarts, and rejoins as a new member.
    Forget,
    /// A data node restarts from an old copy of its disk.
    OldCopy,
    /// A second machine is started from a copy of a running data node's disk.
    Twice,
    /// A data node restarts at a different address.
    Move,
    /// All nodes restart at different addresses.
    MoveAll,
    /// All data nodes of a shard are declared lost and its slots are reassigned to another shard.
    /// The nodes then return.
    GiveUp,
    /// A shard permanently loses all voters except one data node, and is rebuilt from that node.
    Rebuild,
}

impl Change {
    /// The changes that are selected uniformly. `Rebuild` is scheduled separately.
    pub const ALL: [Change; 8] = [
        Change::Replace,
        Change::Reset,
        Change::Forget,
        Change::OldCopy,
        Change::Twice,
        Change::Move,
        Change::MoveAll,
        Change::GiveUp,
    ];
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Change::Replace => "replace a node that has lost its disk",
            Change::Reset => "reset a replica",
            Change::Forget => "forget a replica",
            Change::OldCopy => "bring back an old copy of a disk",
            Change::Twice => "start a copy of a running node",
            Change::Move => "move a node",
            Change::MoveAll => "move all nodes",
            Change::GiveUp => "give up a shard that comes back",
            Change::Rebuild => "rebuild a shard",
        })
    }
}

/// A scheduled membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedChange {
    /// Delay after the previous change completes, in µs.
    pub after_us: u64,
    pub change: Change,
    /// Random number that selects the shard, the node and the timing.
    pub which: u64,
}
