//! The Holdfast server: drivers, control thread, files, links between nodes, command line.
//!
//! The heart is `holdfast-executor`, which owns the engine and does no I/O. [`driver`] moves bytes between sockets and it.

// Links the value types that live in crates of their own.
use holdfast_modules as _;

#[cfg(not(madsim))]
mod affinity;
#[cfg(not(madsim))]
mod background;
pub mod bus;
#[cfg(not(madsim))]
pub mod check_aof;
pub mod check_rdb;
pub mod cluster;
#[cfg(not(madsim))]
mod command_line;
pub mod control;
pub mod driver;
pub mod durable;
#[cfg(not(madsim))]
mod file_limit;
mod following;
#[cfg(not(madsim))]
pub mod form;
#[cfg(not(madsim))]
mod leftovers;
mod listen;
#[cfg(not(madsim))]
pub mod local_cluster;
#[cfg(not(madsim))]
mod log_entry;
#[cfg(not(madsim))]
pub mod logging;
#[cfg(not(madsim))]
pub mod make_cluster;
#[cfg(not(madsim))]
pub mod make_durable;
pub mod memory;
#[cfg(not(madsim))]
pub mod metrics;
pub mod migrate;
#[cfg(not(madsim))]
pub mod misspelt;
#[cfg(not(madsim))]
pub mod move_in;
#[cfg(not(madsim))]
mod oom_score;
pub mod passing;
pub mod persist;
#[cfg(not(madsim))]
pub mod proc_title;
#[cfg(not(madsim))]
pub mod process;
#[cfg(not(madsim))]
pub mod program;
#[cfg(not(madsim))]
mod reaper;
#[cfg(not(madsim))]
mod rebuild;
#[cfg(not(madsim))]
pub mod restore;
pub mod sentinel;
#[cfg(not(madsim))]
mod supervised;
pub mod survivor;
pub mod tls;
#[cfg(not(madsim))]
mod umask;

pub use holdfast_executor::{
    COMPATIBLE_REDIS_VERSION, COMPATIBLE_VALKEY_VERSION, VERSION, commands, config, executor,
    followers, gate, journal, requests, routing, seam, ticks,
};
