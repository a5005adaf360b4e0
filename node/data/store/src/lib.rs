//! Keeps an engine's cold values in immutable files, called segments.
//!
//! A [`Store`] spills, fetches and cleans in short steps, on the thread that owns the engine. Its
//! I/O runs on the disk's threads.
//!
//! # Invariants
//!
//! 1. A segment is durable only after its file and directory are synced. Until then, the engine
//!    keeps the values in memory, and no key file refers to it. A crash or a failed write thus
//!    loses nothing.
//! 2. The store never decides to remove a file. That happens when the last handle is dropped.
//! 3. What was read enters the engine only if the key still has the location that was read.
//! 4. Every read verifies the record's checksums, position and key.
#![forbid(unsafe_code)]

mod clean;
mod clock;
mod drain;
mod env;
mod fetch;
pub mod flatten;
mod forced;
pub mod record;
mod scan;
mod segment;
mod space;
mod spill;
mod stats;
mod store;
#[cfg(all(test, not(madsim)))]
mod tests;
mod writer;

pub use fetch::Fetched;
pub use scan::{Scanned, Scanner};
pub use segment::{attachment_of, handle_of, read_range, read_value};
pub use stats::Stats;
pub use store::{Mode, Settings, Store, Verdict};
