//! Keeps the copies of the data up to date: the journal, files and replicas.
//!
//! The state and the rules are in [`crate::persist`], [`crate::replica_feed`], [`crate::migrate`]
//! and [`crate::durable`]. This module has the operations that involve several of them. It never
//! executes a client's command.

mod effects;
mod followers;
mod log;
mod questions;
mod rdb;
