//! The change stream: the shard's committed log, presented to `XREAD` as a read-only stream.
//! `docs/reference/change-stream.md` specifies its entries.
//!
//! A client is blocked while its read is in progress, even without `BLOCK`. Failovers, slot
//! migrations and forwarding therefore treat it like any other blocked client.
//! `change_stream/xread.rs` drives the reads.

pub(crate) mod causes;
pub(crate) mod commands;
mod cursor;
mod kept;
pub mod log_reads;
mod page;
mod positions;
pub(crate) mod request;
pub(crate) mod requests;
mod tail;
#[cfg(test)]
mod tests;
mod view;
mod xread;

pub(crate) use log_reads::{on_log_data, reclaim_from_readers};
pub(crate) use xread::{on_changes_fetched, run_stream_command, serve_change_readers};

use crate::change_stream::log_reads::ReadGuard;
use crate::connection::ConnId;
use cursor::Cursor;
use holdfast_acl::UserId;
use holdfast_feed::Start;
use holdfast_raft_log::Committed;
use holdfast_shard::replica::Replica;
use kept::KeptCursors;
use page::Page;
use positions::Positions;
use std::collections::{BTreeMap, VecDeque};
use tail::Tail;

/// A user, and the version of the ACL rules by which its changes are filtered.
pub(crate) type Rights = (UserId, u64);

#[derive(Debug)]
pub(crate) enum Stage {
    /// The read of the log with this sequence number is in progress.
    Fetching {
        seq: u64,
        start: Start,
        _guard: ReadGuard,
    },
    Scanning(Box<Cursor>),
    /// A large entry is being encoded.
    Copying(Box<Cursor>, Page),
}

/// The parameters of an `XREAD` in progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reader {
    pub start: Start,
    pub limit: page::PageLimit,
    /// Whether the name is routed by a hash tag, so that it can come to mean another shard.
    pub is_routed: bool,
    pub rights: Rights,
    /// The last applied entry when the command arrived. The reader has not caught up before it.
    pub applied: u64,
    /// Monotonic time from which a reader that has caught up gets a reply.
    pub deadline_ms: u64,
    /// Monotonic time from which a reader that has skipped entries gets a `progress` entry.
    pub progress_ms: u64,
}

/// The clients that read the change stream.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    active: BTreeMap<ConnId, (Reader, Stage)>,
    /// The readers that have work to do. Some may have been unblocked since.
    ready: VecDeque<ConnId>,
    pub kept: KeptCursors,
    pub positions: Positions,
    pub tail: Tail,
    last_seq: u64,
}

impl Readers {
    pub fn contains(&self, id: ConnId) -> bool {
        self.active.contains_key(&id)
    }

    pub fn has_work(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Offers a write of this primary to the waiting readers. If others are still being served,
    /// they get it from their reads of the log.
    pub fn on_committed(&mut self, entry: &Committed, replica: &Replica) {
        if self.tail.is_kept() {
            self.tail.add(entry, replica);
            if self.ready.is_empty() {
                self.ready.extend(self.active.keys());
            }
        }
    }

    pub fn next_seq(&mut self) -> u64 {
        self.last_seq += 1;
        self.last_seq
    }

    pub fn insert(&mut self, id: ConnId, reader: Reader, stage: Stage) {
        if !matches!(stage, Stage::Fetching { .. }) {
            self.ready.push_back(id);
        }
        self.active.insert(id, (reader, stage));
    }

    /// Removes a reader, and cancels its read of the log.
    pub fn remove(&mut self, id: ConnId) {
        self.active.remove(&id);
    }

    /// Removes and returns a reader if it still waits for this read of the log.
    pub fn take_fetching(&mut self, id: ConnId, done: u64) -> Option<Reader> {
        match self.active.get(&id)? {
            (_, Stage::Fetching { seq, .. }) if *seq == done => Some(self.active.remove(&id)?.0),
            _ => None,
        }
    }

    /// Removes and returns the next reader that has work to do.
    pub fn take_ready(&mut self) -> Option<(ConnId, Reader, Stage)> {
        loop {
            let id = self.ready.pop_front()?;
            if let Some((reader, stage)) = self.active.remove(&id) {
                return Some((id, reader, stage));
            }
        }
    }
}
