//! The server process: socket drivers, files, logging, metrics and signals.
//!
//! This crate performs the I/O of the executor and starts the control thread. The simulator
//! replaces it.

// Links the value types that are defined in separate crates.
use holdfast_modules as _;

mod background;
mod control_thread;
mod data_dir;
mod driver;
mod files;
mod host;
mod leftovers;
mod logging;
mod metrics;
pub mod run;
mod signals;
