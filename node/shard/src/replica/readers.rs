//! Maintains the [`History`] for readers of the log.

use super::clock::Times;
use super::{Leadership, PendingKind, Proposal, Replica};
use crate::entry::{Body, Level};
use crate::history::{History, ReaderNote};
use holdfast_slot_migration::{Applied, SlotError, SlotRecord};
use std::borrow::Cow;

impl Replica {
    /// Sets the shard's time, which was read at `monotonic_ms`. Returns a proposal that tells readers
    /// of a jump of that time, so that they learn of it even if no write follows.
    pub fn set_time(&mut self, now_ms: u64, monotonic_ms: u64) -> Option<Proposal> {
        let history = self.state.history.as_ref();
        let logged_ms = history.and_then(|it| it.clock_ms.or(it.time_ms));
        let is_leader = matches!(self.leadership, Leadership::Leader(_));
        let logged_ms = is_leader.then_some(logged_ms.unwrap_or(0));
        self.clock.set(now_ms, monotonic_ms, logged_ms);
        self.clock.jumped_from_ms()?;
        self.propose_metadata(None)
    }

    /// Returns the commit time of the latest entry that is applied or proposed, or 0.
    pub fn latest_time_ms(&self) -> u64 {
        let applied = self.state().history.as_ref().and_then(|it| it.time_ms);
        applied.unwrap_or(0).max(self.clock.proposed_ms)
    }

    pub(super) fn next_times(&mut self, body: &Body) -> Times {
        match (body, self.latest_time_ms()) {
            // A new node raises its log's level while it is alone, and its clock may be wrong.
            (Body::Raise(_), 0) => Times::default(),
            (_, latest_ms) => self.clock.next(latest_ms),
        }
    }

    pub fn history(&self) -> Cow<'_, History> {
        if let Some(history) = &self.state.history {
            return Cow::Borrowed(history);
        }
        let index = self.last.map(|last| last.index).max(self.contains);
        Cow::Owned(History::new(index.unwrap_or(0), self.slots.clone()))
    }

    /// Creates a proposal that only carries `note`.
    ///
    /// Returns `None` if this node cannot propose it, or an earlier note may still be pending.
    pub fn propose_note(&mut self, note: ReaderNote) -> Option<Proposal> {
        self.propose_metadata(Some(note))
    }

    /// The entry aborts a unit that never exists, so older members ignore it, and its loss requires
    /// no rollback.
    fn propose_metadata(&mut self, note: Option<ReaderNote>) -> Option<Proposal> {
        self.serving().filter(|_| self.level >= Level::UNITS)?;
        if self
            .pending
            .iter()
            .any(|it| matches!(it.kind, PendingKind::Abort))
        {
            return None;
        }
        self.next_metadata.reader = note;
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
        // A rebuilt log may lack changes, and a shard that releases all slots may leave its cluster.
        let has_left =
            matches!(record, SlotRecord::Unassign { .. }) && self.slots.owned().is_empty();
        if self.state.settings.is_active && (has_left || matches!(record, SlotRecord::Rebuilt)) {
            self.state.settings.fence();
        }
        if let (SlotRecord::Rebuilt, Some(pairing)) = (record, &mut self.state.pairing) {
            pairing.on_rebuilt();
        }
        // The successor has not fenced a shard that was forgotten.
        let is_replaced = matches!(record, SlotRecord::PutAside { slots, .. } if slots.contains(0));
        if is_replaced && self.state.settings.sequence > 0 {
            self.state.settings.fence();
            self.state.settings.is_replaced = true;
        }
        if let Some(history) = &mut self.state.history {
            history.on_record(index, record, &self.slots);
        }
        Ok(applied)
    }
}
