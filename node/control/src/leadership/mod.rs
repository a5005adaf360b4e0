//! Transfers the leadership of this node's shard.
//!
//! - `handover`: transfers leadership for `FAILOVER`, before a shutdown, and if this node is slow.
//! - `plain_replicas`: warns of Valkey replicas that could be elected in place of the shard.
//! - `spread`: plans the transfers that even out the primaries.
//! - `takeover`: makes a durable shard replace a primary that has no log.
//! - `watchdog`: detects a stalled executor or control loop.
//! - `zone`: transfers leadership to the preferred zone, or as `spread` has planned.

pub(crate) mod handover;
pub(crate) mod plain_replicas;
mod spread;
pub(crate) mod takeover;
pub(crate) mod transfer;
pub(crate) mod watchdog;
pub(crate) mod zone;
