//! The feed: a shard's committed log as its readers see it. The archiver, `holdfast log` and the
//! change stream all read it. This crate has only types and their encodings, and performs no I/O.
//!
//! A reader starts from a [`Snapshot`] or from a [`Position`] that it has saved, and receives
//! [`Record`]s in [`Batch`]es. [`Request`] lists the `HOLDFAST LOG` commands and their replies.

mod codec;
mod error;
pub mod migrated;
mod position;
mod record;
mod replies;
mod request;
#[cfg(test)]
mod tests;

pub use error::{FeedError, Malformed};
pub use holdfast_slot_migration::ShardSlots;
pub use position::{Position, Tag};
pub use record::{Body, Record, SlotChange};
pub use replies::{Batch, ClockNote, LogInfo, Snapshot};
pub use request::{
    BLOCK_MS_MAX, FETCH_BYTES, PIN_MS, READ_BYTES, READ_BYTES_MAX, Read, Request, STANDBY_READER,
    Start, Which,
};
