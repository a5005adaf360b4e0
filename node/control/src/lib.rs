//! The control plane: the cluster bus, shard membership and leadership, slot migration, and links
//! to other nodes.
//!
//! The simulator runs this crate unchanged, so it gets its disk, files and clock as arguments.
//!
//! Each feature owns its state, and borrows the other parts that it needs from `event_loop`, whose
//! own state is private. A module imports only modules from the rows below its own:
//!
//! ```text
//! event_loop
//! startup  standby
//! report  requests  forming  shared_settings
//! migration  leadership  upgrade  error
//! membership
//! cluster  proxy
//! settings  sentinel  replica_link  forwarding
//! peers  link_checks
//! bus  durable
//! blocking  clock  names  reply  sync_files  rdb_reader  survivor
//! ```

mod blocking;
pub mod bus;
pub mod clock;
pub mod cluster;
pub mod durable;
mod error;
mod event_loop;
mod forming;
pub mod forwarding;
mod host_memory;
mod leadership;
// Simulated links have no handshake to verify.
#[cfg(not(madsim))]
mod link_checks;
mod membership;
pub mod migration;
mod names;
pub mod peers;
pub mod proxy;
pub mod rdb_reader;
mod replica_link;
mod reply;
mod report;
mod requests;
mod sentinel;
mod settings;
mod shared_settings;
mod standby;
mod startup;
pub mod survivor;
pub mod sync_files;
mod upgrade;

pub use error::ControlError;
pub use event_loop::{Parts, is_needed, run};
