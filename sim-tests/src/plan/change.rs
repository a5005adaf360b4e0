//! The membership changes that a plan can schedule.

use std::fmt;

/// A change of the members that an operator makes in mid-run. Each is complete before the next one begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// A data node's disk is lost, and an empty one takes its place.
    Replace,
    /// A replica is reset, which has it leave its shard, and joins again.
    Reset,
    /// A replica is forgotten while it starts again, and joins as a new member.
    Forget,
    /// A data node comes back with an old copy of its disk.
    OldCopy,
    /// A copy of a data node's disk is started on another machine, while the node runs.
    Twice,
    /// A data node comes back at another address.
    Move,
    /// All nodes come back at other addresses.
    MoveAll,
    /// All data nodes of a shard are given up, and its slots given to another one. Then they come back.
    GiveUp,
    /// A shard loses all voters but one data node for good, and is rebuilt from that.
    Rebuild,
}

impl Change {
    /// All that are drawn alike.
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

/// A change with its time and its drawn number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedChange {
    /// So long after the one before is complete, in µs.
    pub after_us: u64,
    pub change: Change,
    /// Chooses the shard, the node, and times.
    pub which: u64,
}
