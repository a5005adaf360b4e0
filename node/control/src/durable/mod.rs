//! The durable shard, on the control thread. The executor's part is in `holdfast-executor`.
//!
//! - [`app`]: the log's view of executor and engine.
//! - [`load`]: a snapshot file into a fresh engine.
//! - [`news`]: what the control loop hears of it.
//! - [`waiters`]: who waits for a slot record to be applied.

pub mod app;
pub mod load;
pub mod news;
pub mod waiters;

pub use holdfast_executor::durable::{exec, journal, snapshot};
