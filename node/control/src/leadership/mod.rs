//! Tracks and transfers the leadership of this node's shard.
//!
//! - `role`: tracks this node's role in its Raft group, and publishes it on the bus.
//! - `handover`: transfers leadership for `FAILOVER` and before a shutdown.
//! - `plain_replicas`: warns of Valkey replicas that could be elected in place of the shard.
//! - `slow`: transfers leadership if this process rarely gets to run.
//! - `takeover`: makes a durable shard replace a primary that has no log.
//! - `watchdog`: detects a stalled executor or control loop.
//! - `zone`: transfers leadership to the preferred zone.

pub(crate) mod handover;
mod plain_replicas;
pub(crate) mod role;
mod slow;
pub(crate) mod takeover;
pub(crate) mod transfer;
pub(crate) mod watchdog;
mod zone;
