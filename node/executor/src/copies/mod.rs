//! Keeps copies of the data in step: the journal, files and replicas.
//!
//! The parts have the state and the rules ([`crate::persist`], [`crate::replica_feed`],
//! [`crate::migrate`], [`crate::durable`]). This module has the operations that need several of
//! them. It never executes a client's command.

mod effects;
mod followers;
mod log;
mod questions;
mod rdb;
