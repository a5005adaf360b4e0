//! Computes the data that a server or cluster had at a point in its history, from snapshots and log
//! records, in bounded memory.
//!
//! Effects are applied to local engines exactly as a member of the shard applies them, so nothing
//! expires during a replay. [`restore`] combines the shards of a deployment, and [`replay_shard`]
//! reproduces everything that one shard stored. [`flushed_data`] yields what flushes deleted.
//!
//! The input ([`History`]), the scratch space ([`Workspace`]) and the result ([`Output`]) are
//! arguments. The crate has no files or clocks, and starts threads only if the workspace allows it,
//! so it also runs in the simulator.

#![forbid(unsafe_code)]

mod combine;
mod effects;
mod evaluate;
mod flushes;
mod groups;
mod history;
mod intake;
mod output;
mod owners;
mod parallel;
mod replay;
mod shard;
mod spool;
#[cfg(test)]
mod tests;
mod transit;
mod workspace;

pub use combine::{Summary, replay_shard, restore};
pub use effects::{Effect, each_effect};
pub use flushes::{Flushed, Flushes, Selector, flushed_data};
pub use history::{Base, Cut, History, MemoryHistory, Records};
pub use output::{Key, Output, RdbOutput};
pub use shard::{Reached, base_for, time_of};
pub use workspace::{Scratch, Workspace};

// Effects and snapshots may contain values of any module type.
use holdfast_modules as _;

/// Why a replay failed. Its output so far must be discarded.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A [`History`] could not supply a snapshot or a record.
    #[error("{0}")]
    Input(String),
    /// A [`History`] has lost a record. `advice` names the points that do not need it.
    #[error("{fault}.\n{advice}")]
    Lost { fault: String, advice: String },
    /// The history does not contain the requested point.
    #[error("{0}")]
    Cut(String),
    /// A snapshot or an effect is invalid.
    #[error("the backup cannot be replayed: {0}")]
    Data(String),
    #[error("cannot use the temporary file: {0}")]
    Scratch(std::io::Error),
    #[error("cannot write the restored data: {0}")]
    Output(std::io::Error),
}

impl Error {
    pub fn input(error: impl ToString) -> Error {
        Error::Input(error.to_string())
    }

    /// Returns the message without advice.
    fn fault(&self) -> String {
        match self {
            Error::Lost { fault, .. } => fault.clone(),
            other => other.to_string(),
        }
    }

    fn data(error: impl ToString) -> Error {
        Error::Data(error.to_string())
    }
}
