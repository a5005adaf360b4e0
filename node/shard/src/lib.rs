//! What the entries of a durable shard's log mean, the same on every member. Without threads, clocks and clients.
//!
//! - [`entry`]: the bytes of one entry, and the format levels.
//! - [`replica`]: what this node has executed, what of it is committed, whether its memory may be trusted.
//! - [`apply`]: a committed entry, and what it does to engine and slots.
//! - [`unit`]: effects that are too long for one entry.
//! - [`fields`]: what a snapshot says beside keys.
//! - [`state`]: replicated state other than keys and slots, and the metadata of entries.
//! - [`origin`]: whom the shard follows.
//!
//! Each entry selects its database itself, so any entry can be applied without those before it.

pub mod apply;
pub mod entry;
pub mod fields;
pub mod origin;
mod position;
mod records;
pub mod replica;
#[cfg(test)]
mod replica_tests;
pub mod state;
pub mod unit;

pub use position::JournalPos;
