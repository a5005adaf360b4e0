//! Operator commands that inspect or repair the files of a stopped server.

// This crate is imported only so that it is linked, which registers the value types of the modules
// (JSON, time series and so on).
use holdfast_modules as _;

pub mod check_aof;
pub mod check_rdb;
pub mod log_entry;
pub mod rebuild;
