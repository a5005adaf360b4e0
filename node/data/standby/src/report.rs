//! What a data node reports about its shard, to the tools and to the other site.

use crate::Pairing;
use holdfast_ids::{ShardId, SlotRanges};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ProblemKind {
    Unreachable,
    Tls,
    /// The peer rejects the key, or is no longer paired with this shard.
    Rejected,
    /// The source's log does not continue from the mirror's position. It needs a new copy.
    Gap,
    /// The mirror lacks memory or disk space.
    Full,
    /// The mirror cannot apply a record.
    Apply,
    /// The mirror cannot adopt the users and settings.
    Settings,
    /// Both shards are sources of the same generation.
    TwoSources,
}

/// Why a link makes no progress.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Problem {
    pub kind: ProblemKind,
    pub text: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Report {
    pub shard: ShardId,
    /// Whether the node is verified to be the current leader.
    pub is_leader: bool,
    /// The committed pairing, [redacted](Pairing::redacted).
    pub pairing: Option<Pairing>,
    /// The index of the last applied entry.
    pub applied: u64,
    /// `None` if it is not verified.
    pub lag_ms: Option<u64>,
    pub problem: Option<Problem>,
    pub has_open_moves: bool,
    /// The slots that the shard owns.
    pub slots: SlotRanges,
    /// Whether it has keys, functions or indexes.
    pub has_data: bool,
    /// Whether a reset is still deleting data or giving up slots.
    pub is_resetting: bool,
    /// Whether the log's format level permits a pairing.
    pub is_finalized: bool,
    /// Whether `REPLICAOF` is in effect.
    pub is_replicating: bool,
    /// A digest of the users and settings that a standby follows. `None` while they change.
    pub settings_digest: Option<u64>,
    /// The client addresses of the shard's data nodes, as `HOST:PORT`.
    pub addresses: Vec<String>,
    /// Changes whenever the node's script cache is flushed.
    pub script_flush: u64,
}
