//! The crate's error types.

use std::io;
use std::path::PathBuf;

use holdfast_ids::NodeId;

/// An error that prevented a group from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The directory is locked by another process, or by another group in this process.
    #[error("{dir}: the log is still in use, by this process or another")]
    InUse { dir: PathBuf },
    /// A file is corrupt.
    #[error("{file}: corrupt{}: {what}", at_offset(*.offset))]
    Corrupt {
        file: PathBuf,
        /// Byte offset of the corruption, or 0 if it concerns the file as a whole.
        offset: u64,
        what: String,
    },
    /// The directory belongs to another node or shard, or is incomplete.
    ///
    /// A node that has lost its log must not vote again under the same id, because it could help
    /// elect a leader that lacks entries it had acknowledged.
    #[error("{dir}: {what}")]
    Identity {
        dir: PathBuf,
        /// Description of the mismatch.
        what: String,
    },
    /// The configuration is invalid.
    #[error("{0}")]
    Config(String),
    #[error("{0}")]
    Disk(#[from] io::Error),
    /// openraft failed to start.
    #[error("{0}")]
    Raft(String),
}

fn at_offset(offset: u64) -> String {
    match offset {
        0 => String::new(),
        _ => format!(" at offset {offset}"),
    }
}

impl StartError {
    /// Appends `advice` to the message of a `Corrupt` error. Other variants are returned unchanged.
    pub(crate) fn with_advice(mut self, advice: &str) -> StartError {
        if let StartError::Corrupt { what, .. } = &mut self {
            *what = format!("{what}. {advice}");
        }
        self
    }
}

/// The reason why a proposal was rejected. A rejected proposal never takes effect, and neither does
/// any later proposal of the same leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The leadership has ended.
    #[error("no longer the leader of that term")]
    NotLeader,
    /// The uncommitted backlog would exceed `backlog_bytes_max`, or the proposal is larger than 64
    /// MiB. This ends the leadership.
    #[error("too much data is waiting to be committed")]
    Backlog,
    /// The group was stopped, or its disk failed.
    #[error("the log has stopped")]
    Stopped,
}

/// The reason why a membership change or leadership transfer failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The operation must be sent to the leader.
    #[error("not the leader; the leader is {leader:?}")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// Another change is in progress, or a quorum is not responding. Retry later.
    #[error("not now: {0}")]
    Busy(String),
    #[error("refused: {0}")]
    Refused(String),
    /// This member has been removed. The node may rejoin with an empty log and a new identity.
    #[error("this member was removed from the shard")]
    Removed,
    /// The group was stopped, or its disk failed.
    #[error("the log has stopped")]
    Stopped,
}

/// An error while reading committed entries.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The requested entries have been compacted. Restart from the newest snapshot.
    #[error("the log was compacted up to {upto}")]
    Purged {
        /// Index of the last purged entry.
        upto: u64,
    },
    /// The disk failed, or the log is corrupt.
    #[error("{0}")]
    Disk(#[from] io::Error),
    /// The group was stopped.
    #[error("the log has stopped")]
    Stopped,
}
