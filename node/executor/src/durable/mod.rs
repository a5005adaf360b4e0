//! The durable shard, as far as the executor has to do with it. What the entries of its log mean is in [`holdfast_shard`].
//!
//! - [`journal`]: the executor's journal under `durability quorum`.
//! - [`exec`]: what comes of applied entries, and of proposals.
//! - [`snapshot`]: snapshots, step by step.
//! - [`modules`]: values that a member of an older version does not know.
//! - [`status`]: which members are there, for `INFO`.
//!
//! The journal resets the stream's selection of a database after every turn.

/// What counts as long in the log is measured by this. In the simulator it is a KiB, so that short runs have long writes, too.
pub const MIB: usize = if cfg!(madsim) { 1 << 10 } else { 1 << 20 };

pub mod exec;
pub mod journal;
pub mod modules;
#[cfg(test)]
pub(crate) mod played;
pub mod snapshot;
pub(crate) mod status;
