//! The server process: socket drivers, files, logging, metrics and signals.
//!
//! This crate performs all I/O for the executor (the component that executes commands), and starts
//! the control thread, which runs Raft and the cluster bus. Simulation tests use the simulator in
//! its place.

// This crate is imported only so that it is linked, which registers the value types of the modules
// (JSON, time series and so on).
use holdfast_modules as _;

mod background;
mod control_thread;
mod data_dir;
mod driver;
mod files;
mod host;
mod ldap;
mod leftovers;
mod logging;
mod metrics;
pub mod proxy;
pub mod run;
mod signals;
mod source_address;
mod tier_dir;

pub use signals::exit_on_signals_as_init;
