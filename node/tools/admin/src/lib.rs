//! Operator commands that act on running servers, such as `form`, `migrate` and `restore`.

// Links the value types that live in crates of their own.
use holdfast_modules as _;

mod common;
pub mod form;
pub mod local_cluster;
pub mod make_cluster;
pub mod make_durable;
pub mod migrate;
pub mod restore;
