//! The representation of jobs in `CLUSTER GETSLOTMIGRATIONS`.

use holdfast_ids::{JobId, NodeId, SlotRanges};

/// This node's side of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// This node's shard is the target.
    Import,
    /// This node's shard is the source.
    Export,
}

impl Operation {
    pub fn as_str(self) -> &'static str {
        match self {
            Operation::Import => "IMPORT",
            Operation::Export => "EXPORT",
        }
    }
}

/// How a job ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The target owns the slots.
    Success,
    /// The source kept the slots.
    Failed,
    /// The user cancelled the job, and the source kept the slots.
    Cancelled,
}

impl Ending {
    pub fn as_str(self) -> &'static str {
        match self {
            Ending::Success => "success",
            Ending::Failed => "failed",
            Ending::Cancelled => "cancelled",
        }
    }
}

/// One entry of `CLUSTER GETSLOTMIGRATIONS`, in the order of its fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobView {
    /// `name`.
    pub job: JobId,
    /// `operation`.
    pub operation: Operation,
    /// `slot_ranges`.
    pub slots: SlotRanges,
    /// `target_node` and `source_node`. As in Valkey, `None` on a replica, which only tracks its
    /// primary's job.
    pub nodes: Option<(NodeId, NodeId)>,
    /// `create_time`, Unix seconds.
    pub create_time: u64,
    /// `last_update_time`, Unix seconds.
    pub last_update_time: u64,
    /// `last_ack_time`, Unix seconds.
    pub last_ack_time: u64,
    /// `state`.
    pub state: &'static str,
    /// `message`.
    pub message: String,
    /// `remaining_repl_size`: bytes in flight to the target.
    pub remaining_bytes: u64,
    /// The job's progress; shown in `message` while it runs.
    pub progress: Progress,
}

/// Progress counters of a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Keys of the snapshot that have been sent.
    pub keys_sent: u64,
    /// Keys in the slots when the snapshot began.
    pub keys_total: u64,
    /// Bytes of the data stream sent (source) or committed (target).
    pub bytes: u64,
    /// How long writes were paused, in milliseconds.
    pub pause_ms: u64,
}

impl Progress {
    /// Returns the percentage of the snapshot that has been sent.
    pub fn percent(&self) -> u64 {
        let sent = self.keys_sent.min(self.keys_total);
        (sent * 100).checked_div(self.keys_total).unwrap_or(100)
    }
}
