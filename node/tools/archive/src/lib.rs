//! Stores snapshots, log segments and their manifest in a directory or an S3 bucket.
//!
//! An [`Archive`] reads, and a [`Writer`] writes. Both block, and can be shared between threads.
//! The [`Catalog`] describes what can be restored. This crate never connects to a Holdfast server.
//! `docs/internals/archive.md` describes the format and why it survives crashes.

#![forbid(unsafe_code)]

mod candidates;
mod catalog;
mod clocks;
mod coverage;
mod error;
#[cfg(not(madsim))]
mod http;
#[cfg_attr(madsim, path = "simulated_key.rs")]
mod key;
mod listing;
mod location;
mod manifest;
mod moves;
mod names;
mod patience;
mod reader;
mod recovery;
mod retention;
#[cfg(not(madsim))]
mod s3;
mod segment;
mod settings;
#[cfg_attr(madsim, path = "simulated_store.rs")]
mod store;
#[cfg(test)]
mod tests;
mod text;
mod timeline;
mod upload;
mod writer;

pub use candidates::Candidate;
pub use catalog::{Backup, Catalog, Chain, ChainState, FormerServer, Kind, Mark, Object, Snapshot};
pub use error::Error;
pub use key::Key;
pub use location::{Location, S3Options};
pub use patience::Patience;
pub use reader::{Archive, Records, SnapshotReader, Tally};
pub use retention::Retention;
pub use settings::SettingsVersion;
#[cfg(madsim)]
pub use store::{Bucket, SharedBucket};
pub use text::format_time;
pub use timeline::{Jump, ReadTime, Timeline};
pub use upload::Upload;
pub use writer::{Claim, HEARTBEAT, TAKEOVER_DELAY, Writer};
