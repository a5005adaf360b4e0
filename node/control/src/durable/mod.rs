//! The control thread's side of a durable shard. The executor's side is in `holdfast-executor`.
//!
//! - [`app`]: the interface through which the log accesses the executor and engine.
//! - [`load`]: loads a snapshot file into a fresh engine.
//! - `rollback`: removes uncommitted writes from a former primary's memory.
//! - `patches`: transfers the keys for such a rollback between members.
//! - `damage`: replaces damaged cold values with such keys.
//! - [`tiering`]: spills and reads values during a load.
//! - `comparison`: compares the members' data.
//! - [`resync`]: replaces a replica's data with the primary's.
//! - `member_calls`: dispatches other members' requests for these two.
//! - [`changes`]: notifies the control loop of changes to the replicated state.
//! - [`feed`]: serves the committed log and snapshots to readers.
//! - [`waiters`]: tracks tasks that wait for a slot record to be applied.

pub mod app;
pub mod changes;
pub(crate) mod comparison;
pub(crate) mod damage;
pub mod feed;
pub mod load;
mod member_calls;
mod patches;
pub mod resync;
mod rollback;
pub mod tiering;
pub mod waiters;

pub use holdfast_executor::durability::{exec, snapshot};
pub use holdfast_executor::journal::quorum as journal;
