//! What others have written comes in here: a primary's stream, files, slots, and the shard's log.
//!
//! The parts have the state and the rules ([`crate::following`], [`crate::persist`],
//! [`crate::migrate`]). Here is what executes commands, replaces the data, or changes this
//! node's role.

mod failover;
mod imports;
mod load;
mod logged;
mod primary;
mod script;
mod shard;
mod stream;
