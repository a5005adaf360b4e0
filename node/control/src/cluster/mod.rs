//! The `CLUSTER` commands that need the bus or the shard. They run on the control thread.
//!
//! The executor handles `KEYSLOT`, `COUNTKEYSINSLOT`, `GETKEYSINSLOT` and `SLOT-STATS` itself, and
//! slot migration has its own subcommands. The executor forwards the rest here with the keyspace
//! state that they need ([`Call`]), and gets an encoded reply back immediately or later
//! ([`Outcome::Pending`]).
//!
//! - `command`: arity checks and dispatch.
//! - `changes`: subcommands that modify state. Under `durability quorum` they go through
//!   [`ShardControl`].
//! - `introductions`: `REPLICATE`, and other commands that wait until another node is known.
//! - `everywhere`: `REPLICATE ALL`, with which a witness joins all shards at once.
//! - `replies`: read-only subcommands.

mod changes;
mod command;
mod debug;
mod everywhere;
mod host;
mod introductions;
mod replies;
mod shard_requests;
mod table;

pub use changes::own_slots;
pub use command::{Call, ClusterCtl, ClusterOptions, Completed, EndpointType, Outcome};
#[cfg(madsim)]
pub use holdfast_cluster_bus::inject;

pub(crate) use host::{ClusterHost, HostEvent, RunningJobs};
pub use shard_requests::{AsyncShard, ShardControl, ShardError, ShardRequest, Token};
pub(crate) use shard_requests::{UNDER_WAY, refused};
pub use table::{last_known_routing, next_routing};
