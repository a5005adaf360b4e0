//! The on-disk log, stored as segments of records ([`format`]).
//!
//! [`recover`] opens it, [`writer`] appends to it and [`store`] exposes it to openraft. [`offline`]
//! accesses the log of a stopped node, and [`salvage`] handles damaged logs.

mod format;
#[cfg(fuzzing)]
pub mod fuzz;
pub mod hang;
mod identity;
mod index;
mod offline;
mod preallocation;
mod recover;
mod replay;
mod salvage;
mod scan;
mod store;
mod watermark;
mod writer;

#[cfg(test)]
mod tests;

pub use format::{Record, SALTED};
pub use identity::{FILE as IDENTITY_FILE, Identity, identity_of, owner_of, role_of};
pub use offline::{Offline, remove_log};
pub use recover::Owner;
pub use salvage::{DamagedLog, is_quarantined, quarantine, remove_quarantined};
pub use scan::Verifier;
pub use store::{Extent, Limits, LogStore, READ_BYTES, gap_in};
pub use watermark::Watermark;
pub use writer::FULL_RETRY;
