//! Which shards this node belongs to, and which nodes belong to its shard.
//!
//! - [`member`]: starts, joins and leaves a shard's Raft group; `restart` reopens a damaged one.
//! - `forming`: forms a durable server from `durable-nodes`, and replaces lost nodes.
//! - `forget`: `CLUSTER FORGET`; `min_voters`: the checks of `durability-min-voters`.
//! - `node_links`: gives the Raft groups the addresses and credentials of other nodes.
//! - `id_files`, `witness_records`: files that record this node's id and its shards.
//! - `quorum_alarm`: logs when a shard's quorum is at risk, lost or restored.

pub(crate) mod forget;
pub(crate) mod forming;
pub(crate) mod id_files;
pub mod member;
pub(crate) mod min_voters;
pub(crate) mod node_links;
mod quorum_alarm;
mod restart;
pub(crate) mod witness_records;

pub use node_links::NodeLinks;
