//! The control plane: the cluster bus, shard membership and leadership, slot migration, and links
//! to other nodes.
//!
//! The simulator runs this crate unchanged, so it gets its disk, files and clock as arguments.

mod blocking;
pub mod bus;
pub mod clock;
pub mod cluster;
pub mod durable;
mod event_loop;
pub mod forwarding;
mod leadership;
pub mod membership;
pub mod migration;
mod names;
pub mod proxy;
pub mod rdb_reader;
mod replica_link;
mod report;
pub mod requests;
pub mod sentinel;
mod shared_settings;
mod startup;
pub mod survivor;
pub mod sync_files;
mod upgrade;

pub use event_loop::{ControlError, Parts, is_needed, run};
