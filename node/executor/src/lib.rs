//! The single-threaded executor, which owns the client sessions and executes every command.
//!
//! The executor does no I/O, starts no thread and reads no wall clock. A driver passes it input and
//! the current time ([`executor`]), and its [`Host`](executor::Host) provides operating system
//! services. [`mailbox`] defines the messages exchanged with the control thread. [`journal`] and
//! [`core::gate`] define when a write may be acknowledged.
//!
//! # Layout
//!
//! Each feature is one directory, with its state, its commands and its requests. The directories
//! import each other in one direction, in the order that `docs/architecture.md` lists.
//!
//! A feature's functions take [`core::Core`] and the state that they need, or the whole
//! [`Executor`](executor::Executor) if they need the state of several features. They record outcomes
//! in `Core`, such as effects and woken clients, and the pipeline acts on them.

// What all features build on.
mod account;
mod connection;
pub mod core;
pub mod journal;
mod rows;
mod table;
pub mod texts;

// The features.
mod acl;
mod blocking;
mod caching;
mod change_stream;
mod clients;
mod cluster;
pub mod durability;
pub mod forwarding;
pub mod health;
mod loading;
mod memory;
pub mod migration;
mod monitoring;
pub mod persistence;
mod pubsub;
pub mod replication;
mod scripts;
mod search;
pub mod settings;
mod shutdown;
pub mod standby;
mod tiering;
mod transactions;

// What ties the features together.
pub mod commands;
pub mod config;
mod event_loop;
pub mod executor;
pub mod mailbox;
mod pipeline;
pub mod requests;

#[cfg(test)]
mod tests;

pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The Valkey version whose commands and replies Holdfast implements.
pub const COMPATIBLE_VALKEY_VERSION: &str = "9.1.2";
/// The Redis version reported to clients, the same that Valkey reports.
pub const COMPATIBLE_REDIS_VERSION: &str = "7.2.4";
