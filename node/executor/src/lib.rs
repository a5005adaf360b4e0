//! The single executor: clients' sessions, the path of every command, and what depends on them.
//!
//! It does no I/O, starts no thread and reads no clock. A driver tells it what has come and what time it is
//! ([`executor`]). What it needs of the machine it asks its [`Host`](executor::Host) for. What it and the control
//! thread say to each other is in [`seam`]; what "acknowledged" means is in [`journal`] and [`gate`].
//!
//! Imports run one way: [`core`], then the parts, then `path`, then [`commands`]. Only the last two see
//! the whole executor.

pub mod commands;
pub mod config;
mod connection;
mod copies;
pub mod core;
pub mod durable;
pub mod executor;
mod fanout;
pub mod followers;
pub mod following;
pub mod gate;
pub mod health;
pub mod journal;
mod listeners;
pub mod migrate;
pub mod passing;
mod path;
pub mod persist;
pub mod requests;
pub mod routing;
mod scripts;
pub mod seam;
mod sessions;
mod sinks;
mod sources;
mod start;
mod table;
#[cfg(test)]
mod tests;
pub mod texts;
pub mod ticks;
mod upkeep;

pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The version of Valkey whose commands and replies are followed.
pub const COMPATIBLE_VALKEY_VERSION: &str = "9.1.2";
/// The version of Redis that clients are told: what Valkey itself tells them.
pub const COMPATIBLE_REDIS_VERSION: &str = "7.2.4";
