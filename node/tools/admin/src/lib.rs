//! Operator commands that act on running servers, such as `form`, `migrate` and `restore`.

// This crate is imported only so that it is linked, which registers the value types of the modules
// (JSON, time series and so on).
use holdfast_modules as _;

pub mod backup;
mod common;
pub mod config;
pub mod enable_tls;
pub mod form;
pub mod local_cluster;
pub mod log;
pub mod make_cluster;
pub mod make_durable;
pub mod migrate;
pub mod operate;
pub mod restore;
pub mod standby;
pub mod status;
pub mod upgrade;
