//! Slot migration in the server: what drives `holdfast-slot-migration` over real logs, engines and connections.
//!
//! - [`jobs`]: the jobs of this node, as a task of the control thread; everybody talks to it by a [`jobs::Migration`].
//! - [`exec`]: what the executor does for them; it is in `holdfast-executor`.
//! - [`plain`]: the same without a log (`durability async`), as in Valkey.
//! - [`link`]: the connection that carries the data of a job; `snapshot`: the pace of its keys.
//! - [`peer`]: questions to other shards; [`directory`]: where they are.
//! - [`held`]: keys of slots that were given to others, or that are in doubt.
//! - [`command`]: `MIGRATE`; [`commands`]: `CLUSTER MIGRATESLOTS` and its kind.

pub mod command;
pub mod commands;
pub mod directory;
pub mod held;
pub mod jobs;
pub mod link;
pub mod peer;
pub mod plain;
mod snapshot;
pub mod sockets;

pub use holdfast_executor::migrate::exec;
