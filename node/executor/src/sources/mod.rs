//! Applies data written elsewhere: a primary's stream, files, imported slots, and the shard's log.
//!
//! The state and the rules are in [`crate::upstream`], [`crate::persist`] and [`crate::migrate`].
//! This module holds the code that executes commands, replaces the data or changes this node's
//! role.

mod failover;
mod imports;
mod load;
mod logged;
mod primary;
mod recovery;
mod repair;
mod script;
mod shard;
mod stream;
mod trim_slots;
mod unapplied;
mod watches;
