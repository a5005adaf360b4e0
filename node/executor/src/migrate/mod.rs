//! The executor's part in slot migrations.
//!
//! - `exec`: outgoing streams, write pauses and proposals.
//! - `imports`: incoming links.
//! - `plain`: imports on a node without a replicated log.
//! - `stream`: the format of a job's data stream.
//! - `held`: hidden keys of slots that were given away or are in doubt.
//! - `command`: `MIGRATE`.

pub mod command;
pub mod exec;
pub mod held;
pub mod imports;
pub mod plain;
pub mod stream;
