//! Operator commands that inspect or repair the files of a stopped server.

// Links the value types that are defined in separate crates.
use holdfast_modules as _;

pub mod check_aof;
pub mod check_rdb;
pub mod log_entry;
pub mod rebuild;
