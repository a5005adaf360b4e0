//! Operator commands that act on running servers, such as `form`, `migrate` and `restore`.

// Links the value types that are defined in separate crates.
use holdfast_modules as _;

mod common;
pub mod form;
pub mod local_cluster;
pub mod make_cluster;
pub mod make_durable;
pub mod migrate;
pub mod restore;
