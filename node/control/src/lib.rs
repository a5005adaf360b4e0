//! The control plane: the cluster bus, shard membership and leadership, slot migration, and links to
//! other nodes.
//!
//! The simulator runs this crate unchanged, so it gets its disk, files and clock as arguments.

pub mod bus;
pub mod clock;
pub mod cluster;
pub mod control;
pub mod durable;
pub mod forwarding;
pub mod migration;
pub mod rdb_reader;
mod replica_link;
pub mod sentinel;
pub mod survivor;
pub mod sync_files;
