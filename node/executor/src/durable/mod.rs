//! The executor's side of a durable shard. The meaning of the log entries is defined in
//! [`holdfast_shard`].
//!
//! - [`journal`]: the executor's journal under `durability quorum`.
//! - [`exec`]: outcomes of applied entries and of proposals.
//! - [`snapshot`]: incremental snapshots.
//! - [`replay_cost`]: decides when the log has become too slow to replay.
//! - [`repair`]: the progress of a former primary that replaces its uncommitted writes.
//! - [`patch`]: the keys that one member sends to another for such a repair.
//! - [`readers`]: the progress of archives, and what the log keeps for its readers.
//! - [`modules`]: values that members running an older version do not support.
//! - [`status`]: member health, for `INFO`.
//!
//! Each log entry starts with no database selected, so it does not depend on a `SELECT` in an
//! earlier entry.

/// Unit for the log's size thresholds. It is one KiB in the simulator, so that short runs also
/// exercise large writes.
pub const MIB: usize = if cfg!(madsim) { 1 << 10 } else { 1 << 20 };

pub mod exec;
pub mod journal;
#[cfg(test)]
pub(crate) mod mock_group;
pub mod modules;
pub mod patch;
pub mod readers;
mod recoveries;
pub mod redis8;
pub mod repair;
pub(crate) mod replay_cost;
pub mod snapshot;
pub(crate) mod status;
