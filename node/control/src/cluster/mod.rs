//! The CLUSTER commands that need the bus or the shard. They run on the control thread.
//!
//! The executor answers `KEYSLOT`, `COUNTKEYSINSLOT`, `GETKEYSINSLOT` and `SLOT-STATS` itself, and the slot migrations have
//! theirs; it forwards the others here, with what they need to know of the keyspace ([`Call`]), and gets an encoded
//! reply back, at once or later ([`Outcome::Pending`]).
//!
//! - `command`: which subcommand, its arity, and who takes it.
//! - `changes`: those that change something; under `durability quorum` by way of [`ShardControl`].
//! - `introductions`: `REPLICATE`, and what else waits until another node is known.
//! - `everywhere`: how a witness joins all shards at once.
//! - `replies`: those that only tell.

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
pub use holdfast_cluster_bus::plant;
#[cfg(madsim)]
pub(crate) use host::listen_port;
pub use host::{ClusterHost, HostEvent, LookedUp, bus_config, cluster_options};
pub use shard_requests::{AsyncShard, ShardControl, ShardError, ShardRequest, Token};
pub use table::{last_known_routing, next_routing, routing_of};
