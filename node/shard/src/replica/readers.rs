//! Maintains the [`History`] for readers of the log.

use super::{PendingKind, Proposal, Replica};
use crate::entry::{Body, Level};
use crate::history::{History, ReaderNote};
use holdfast_slot_migration::{Applied, SlotError, SlotRecord};
use std::borrow::Cow;

impl Replica {
    /// Sets the current Unix time.
    pub fn set_time(&mut self, now_ms: u64) {
        self.now_ms = Some(now_ms);
    }

    /// Returns the commit time of the latest entry that is applied or proposed, or 0.
    pub fn latest_time_ms(&self) -> u64 {
        let applied = self.state().history.as_ref().and_then(|it| it.time_ms);
        applied.unwrap_or(0).max(self.proposed_ms)
    }

    /// Returns the commit time for a new entry. After the shard's time was set back, commit times
    /// stay constant instead of decreasing.
    pub(super) fn next_time_ms(&mut self, body: &Body) -> Option<u64> {
        // A new node raises its log's level while it is alone, and its clock may be wrong.
        if matches!(body, Body::Raise(_)) && self.latest_time_ms() == 0 {
            return None;
        }
        self.proposed_ms = self.now_ms?.max(self.latest_time_ms());
        Some(self.proposed_ms)
    }

    pub fn history(&self) -> Cow<'_, History> {
        if let Some(history) = &self.state.history {
            return Cow::Borrowed(history);
        }
        let index = self.last.map(|last| last.index).max(self.contains);
        Cow::Owned(History::new(index.unwrap_or(0), self.slots.clone()))
    }

    /// Creates a proposal that only carries `note`. It aborts a unit that never exists, so older
    /// members ignore it, and its loss requires no rollback.
    ///
    /// Returns `None` if this node cannot propose it, or an earlier note may still be pending.
    pub fn propose_note(&mut self, note: ReaderNote) -> Option<Proposal> {
        self.serving().filter(|_| self.level >= Level::UNITS)?;
        if self
            .pending
            .iter()
            .any(|it| matches!(it.kind, PendingKind::Abort))
        {
            return None;
        }
        self.next_metadata.reader = Some(note);
        self.propose_abort(0).ok()
    }

    pub(super) fn start_history(&mut self) {
        if self.state.history.is_none() {
            self.state.history = Some(Box::new(self.history().into_owned()));
        }
    }

    pub(super) fn apply_record(
        &mut self,
        index: u64,
        record: &SlotRecord,
    ) -> Result<Applied, SlotError> {
        let applied = self.slots.apply(record)?;
        if let Some(history) = &mut self.state.history {
            history.on_record(index, record, &self.slots);
        }
        Ok(applied)
    }
}
