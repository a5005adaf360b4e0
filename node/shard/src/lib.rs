//! Defines the entries of a durable shard's log and how every member applies them. This crate has
//! no threads, clocks or clients.
//!
//! - [`entry`] defines the encoding of an entry, and the format levels.
//! - [`finalized`] says whether the newest level and other new formats may be used.
//! - [`replica`] tracks what this node has executed, how much of that is committed, and whether its
//!   in-memory state is valid.
//! - [`apply`] applies a committed entry to the engine and the slot state.
//! - [`comparison`] finds the keys in which the members' data differs.
//! - [`unit`] splits effects that are too large for one entry.
//! - [`fields`] defines the auxiliary fields of a snapshot.
//! - [`state`] holds replicated state other than keys and slots, and the metadata of entries.
//! - [`settings`] holds the users and directives that the log orders, in a [`tree`].
//! - [`history`] holds what readers of the log need.
//! - [`receipts`] holds the replies of forwarded commands.
//! - [`origin`] records the external primary that the shard replicates from.
//!
//! Each entry selects its own database, so it can be applied without the preceding entries.

pub mod apply;
pub mod comparison;
pub mod entry;
pub mod fields;
pub mod finalized;
pub mod history;
pub mod origin;
mod position;
pub mod receipts;
mod records;
pub mod replica;
#[cfg(test)]
mod replica_tests;
pub mod settings;
pub mod state;
pub mod tree;
pub mod unit;

pub use position::JournalPos;
