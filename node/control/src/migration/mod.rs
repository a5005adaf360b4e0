//! Drives the state machines of `holdfast-slot-migration` with real logs, engines and connections.
//!
//! - `jobs` runs this node's migration jobs in a task on the control thread. Its handle is
//!   `jobs::Migration`.
//! - [`exec`] is the executor's side of those jobs, re-exported from `holdfast-executor`.
//! - `plain` runs migrations without a log (`durability async`), as in Valkey.
//! - `task` and `exports` have what both tasks share, and `link` carries a job's data.
//! - `ownership` keeps the slot owners on the bus and in the shard consistent.
//! - `siblings` lets the shards of a standby wait for each other during a slot move.
//! - `held` manages the keys of slots that were reassigned or whose owner is in doubt.
//! - `command` implements `MIGRATE`, and `sockets` caches its connections.
//! - `commands` parses `CLUSTER MIGRATESLOTS` and related commands.

pub(crate) mod command;
pub(crate) mod commands;
mod exports;
pub(crate) mod held;
pub(crate) mod jobs;
mod link;
mod ownership;
pub(crate) mod plain;
pub(crate) mod siblings;
pub(crate) mod sockets;
mod task;

pub use holdfast_executor::migration::exec;
pub(crate) use ownership::Migrations;
