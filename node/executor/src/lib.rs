//! The single-threaded executor, which owns the client sessions and executes every command.
//!
//! The executor does no I/O, starts no thread and reads no clock. A driver passes it input and the
//! current time ([`executor`]), and its [`Host`](executor::Host) provides operating system
//! services. [`mailbox`] defines the messages exchanged with the control thread. [`journal`] and
//! [`gate`] define when a write may be acknowledged.
//!
//! # Layers
//!
//! [`core`] is at the bottom. The components (`listeners`, `persist`, `replica_feed` and so on) own
//! their state, take the core as an argument, and never see the whole executor. Above them, these
//! layers add methods to [`Executor`](executor::Executor). Each calls only itself and the layers
//! before it:
//!
//! 1. `copies`: sends effects to the journal, files and replicas. Never executes a client's
//!    command.
//! 2. [`health`]: derives the node's condition.
//! 3. `path`: checks and executes clients' commands, and parks and resumes clients.
//! 4. `moves`: exports slots and keys, and pauses writes to them.
//! 5. `sources`: applies data written by other nodes or loaded from files, and changes the node's
//!    role.
//! 6. `ending`: shuts down.
//! 7. [`commands`]: implements the server commands.
//! 8. `turn`: handles messages, links to other nodes, and timers.
//!
//! The only upward calls go through the command table, which `path` and `sources` use to call a
//! command's handler. A lower layer that needs later work from a higher one returns a result or
//! records it in `Core::postponed`. `tests/layers.rs` checks the order.

pub mod commands;
pub mod config;
mod connection;
mod copies;
pub mod core;
pub mod durable;
mod ending;
pub mod executor;
mod fanout;
pub mod forwarding;
pub mod gate;
pub mod health;
pub mod journal;
mod listeners;
pub mod log_reads;
pub mod mailbox;
pub mod migrate;
mod moves;
mod path;
pub mod persist;
pub mod replica_feed;
pub mod reporting;
pub mod requests;
pub mod routing;
mod scripts;
mod sessions;
pub mod shared_settings;
mod sinks;
mod sources;
mod start;
mod table;
#[cfg(test)]
mod tests;
pub mod texts;
pub mod ticks;
mod turn;
mod upkeep;
pub mod upstream;

pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The Valkey version whose commands and replies Holdfast implements.
pub const COMPATIBLE_VALKEY_VERSION: &str = "9.1.2";
/// The Redis version reported to clients, the same that Valkey reports.
pub const COMPATIBLE_REDIS_VERSION: &str = "7.2.4";
