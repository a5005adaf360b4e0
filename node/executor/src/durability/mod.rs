//! The executor's side of a durable shard. The meaning of the log entries is defined in
//! [`holdfast_shard`].
//!
//! - [`group_commit`]: decides when writes become an entry.
//! - [`large_writes`]: writes whose arguments are logged before they execute.
//! - `apply`: applies committed entries, and handles changes of leadership.
//! - `slices`: limits how long a follower applies entries at a time.
//! - `commit`: releases the replies that waited for an entry, or fails them.
//! - [`snapshot`]: incremental snapshots.
//! - `replay_cost`: decides when the log has become too slow to replay.
//! - [`repair`]: a former primary replaces its uncommitted writes.
//! - [`patch`]: the keys that one member sends to another for such a repair.
//! - [`damage`]: replaces damaged cold values with another member's.
//! - `prefetch`: reads the cold values of the next entries.
//! - [`readers`]: the progress of archives, and what the log keeps for its readers.
//!
//! Each log entry starts with no database selected, so it does not depend on a `SELECT` in an
//! earlier entry.

mod apply;
mod commit;
pub mod damage;
pub mod exec;
pub(crate) mod group_commit;
pub(crate) mod large_writes;
pub mod patch;
mod prefetch;
pub mod readers;
pub mod repair;
mod replay_cost;
pub(crate) mod requests;
pub(crate) mod slices;
pub mod snapshot;

pub(crate) use apply::{
    apply_committed, apply_during_script, drop_outdated_state, drop_state,
    end_script_of_other_leadership, end_script_of_replica, enter_shard, hash_with, install_state,
    of_group, on_removed, replica, take_leadership,
};
#[cfg(test)]
pub(crate) use commit::fail_held_writes;
pub(crate) use commit::{
    end_log_read, expire_held, track_uncommitted, watch_election, watch_leader, watch_quorum,
};
pub(crate) use damage::report_damage;
pub(crate) use group_commit::{batches_effects, entry_due_us, is_batch_ample};
pub(crate) use large_writes::{execute_logged_writes, logs_first};
#[cfg(test)]
pub(crate) use large_writes::{on_parts_logged, restart_large_writes};
pub(crate) use repair::advance_repair;
pub(crate) use snapshot::{begin_shard_snapshot, step_shard_snapshot};
