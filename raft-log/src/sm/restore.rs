//! Restores the `App`'s state at startup, from the snapshot and the committed entries after it.
//!
//! openraft would do this before it handles any message, so the node could neither vote nor store
//! entries for as long as its data takes to load. The state machine therefore reports that state as
//! applied, and restores it before its next operation. [`Applied`](super::Applied) always reflects
//! what the `App` really has.
//!
//! The entries remain readable in the meantime. They are committed, so they are not truncated. They
//! are purged only after a newer snapshot, which must pass through the state machine first.

use std::io;
use std::ops::Range;

use openraft::storage::RaftLogStorage;
use tokio::sync::mpsc;

use super::{APPLY_BYTES, APPLY_ENTRIES, StateMachine, file_of};
use crate::background::on_thread;
use crate::log::LogStore;
use crate::raft::{Entry, LogId, Payload, StoredMembership};

pub(super) enum Restore {
    /// The last entry to restore, and the membership in effect at that entry.
    Pending(LogId, StoredMembership),
    /// The `App` has an unknown part of the state, so nothing more may be applied.
    Failed(String),
    Done,
}

impl StateMachine {
    /// Postpones restoring the state until [`StateMachine::load`]. Must be called before openraft
    /// starts. Returns whether this node is one of several voters in that state.
    pub async fn defer_restore(&mut self) -> io::Result<bool> {
        let snapshot = self.snapshots.current();
        if let Some(stored) = &snapshot {
            self.coming = Some((stored.meta.clone(), file_of(stored)?));
        }
        let meta = snapshot.map(|stored| stored.meta).unwrap_or_default();
        let Some(last) = self.log.read_committed().await?.max(meta.last_log_id) else {
            return Ok(false);
        };
        let first = meta.last_log_id.map_or(0, |id| id.index + 1);
        let logged = self.last_membership(first, last.index).await?;
        let membership = logged.unwrap_or(meta.last_membership);
        let voters: Vec<_> = membership.membership().voter_ids().collect();
        self.restore = Restore::Pending(last, membership);
        Ok(voters.len() > 1 && voters.contains(&self.me))
    }

    /// Returns the last membership among the entries `first..=last`.
    async fn last_membership(&self, first: u64, last: u64) -> io::Result<Option<StoredMembership>> {
        let mut indexes = self.log.recovered_memberships();
        indexes.retain(|index| (first..=last).contains(index));
        while let Some(index) = indexes.pop() {
            if let Some(entry) = self.log.read(index, index + 1, 1).await?.pop()
                && let Payload::Membership(membership) = entry.payload
            {
                return Ok(Some(StoredMembership::new(Some(entry.id), membership)));
            }
        }
        Ok(None)
    }

    /// Restores the state if that is still pending.
    pub(super) async fn restore(&mut self) -> io::Result<()> {
        let end = match &self.restore {
            Restore::Pending(last, _) => last.index + 1,
            Restore::Failed(why) => return Err(io::Error::other(why.clone())),
            Restore::Done => return Ok(()),
        };
        let restored = self.restore_before(end).await;
        self.restore = match &restored {
            Ok(()) => Restore::Done,
            Err(error) => Restore::Failed(error.to_string()),
        };
        restored
    }

    async fn restore_before(&mut self, end: u64) -> io::Result<()> {
        self.load_snapshot().await?;
        let next = self.applied.last().map_or(0, |id| id.index + 1);
        if next >= end {
            return Ok(());
        }
        let (sender, mut batches) = mpsc::channel(1);
        let reading = on_thread("log-read", read_ahead(self.log.clone(), next..end, sender));
        // This owns the receiver, so a failure also stops the reader.
        let applying = async move {
            while let Some(entries) = batches.recv().await {
                let mut batch = entries.into_iter().map(|entry| (entry, None)).collect();
                self.apply_batch(&mut batch).await?;
            }
            io::Result::Ok(())
        };
        let (read, applied) = tokio::join!(reading, applying);
        applied.and(read)
    }
}

/// Reads and verifies the entries in `range`, one batch ahead of the receiver. Stops early if the
/// receiver is dropped.
async fn read_ahead(
    log: LogStore,
    range: Range<u64>,
    batches: mpsc::Sender<Vec<Entry>>,
) -> io::Result<()> {
    let mut next = range.start;
    while next < range.end
        && let Ok(slot) = batches.reserve().await
    {
        let to = range.end.min(next + APPLY_ENTRIES as u64);
        let entries = log.read(next, to, APPLY_BYTES).await?;
        if entries.first().is_none_or(|first| first.id.index != next) {
            return Err(io::Error::other(format!("log entry {next} is missing")));
        }
        next += entries.len() as u64;
        slot.send(entries);
    }
    Ok(())
}
