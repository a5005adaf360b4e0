//! Proposes and applies changes of the shard's [`Pairing`].
//!
//! A change takes effect when it is applied, even on the leader. At most one is pending.

use super::{NotServing, PendingKind, Proposal, Replica};
use crate::entry::{Body, Level};
use crate::history::Mark;
use holdfast_feed::{Position, Tag};
use holdfast_raft_log::EntryId;
use holdfast_standby::{Action, Change, Context, Pairing, Progress, READER, Refusal, Role};

/// Identifies a proposed change of the pairing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeId(u64);

/// The latest change that this node has proposed.
#[derive(Debug)]
pub(super) struct ProposedChange {
    id: ChangeId,
    mark: u64,
    change: Change,
    outcome: Option<Result<(), Refusal>>,
}

impl Replica {
    /// Returns the committed pairing.
    pub fn pairing(&self) -> Option<&Pairing> {
        self.state.pairing.as_deref()
    }

    /// Returns whether the shard is a mirror without a complete copy.
    pub(super) fn is_incomplete(&self) -> bool {
        self.pairing().is_some_and(|it| it.role.is_incomplete())
    }

    /// Returns the change that this node has proposed and not yet applied.
    pub fn pending_change(&self) -> Option<&Change> {
        let proposed = self.proposed_change.as_ref()?;
        (!self.is_settled(proposed.mark)).then_some(&proposed.change)
    }

    /// Returns whether the pairing, or a pending change of it, forbids writes of this site.
    pub fn is_passive(&self) -> bool {
        let pending = self.pending_change().map(|it| &it.action);
        self.pairing().is_some_and(|it| !it.role.is_source())
            || matches!(
                pending,
                Some(Action::Demote | Action::Fence { .. } | Action::Reset { .. })
            )
    }

    /// Returns whether the next entry may hold the peer's data.
    pub fn may_mirror(&self) -> bool {
        let keeps_reading = |it: &Change| {
            matches!(
                it.action,
                Action::Learn { .. }
                    | Action::Admit { .. }
                    | Action::Retire { .. }
                    | Action::Update { .. }
                    | Action::Refuse
                    | Action::Follow { .. }
            )
        };
        self.serving().is_some()
            && self.pairing().is_some_and(Pairing::is_reading)
            && self.pending_change().is_none_or(keeps_reading)
    }

    /// Returns whether the committed state has an unfinished slot migration or quarantined slots.
    pub fn has_open_moves(&self) -> bool {
        self.slots.has_open_moves()
    }

    fn context(&self, index: u64, tag: Tag, time_ms: u64) -> Context {
        Context {
            position: Position::after(self.slots.shard(), index, tag),
            time_ms,
            has_open_moves: self.has_open_moves(),
            is_replicating: self.state.origin.is_some(),
        }
    }

    /// Checks whether `change` can be proposed. Pending entries may still make it fail.
    pub fn check_change(&self, change: &Change) -> Result<(), Refusal> {
        self.serving().ok_or(Refusal::NotLeader)?;
        if self.level < Level::STANDBY {
            return Err(Refusal::NotFinalized);
        }
        if self.pending_change().is_some() {
            return Err(Refusal::Busy);
        }
        change
            .apply(self.pairing(), &self.context(0, Tag(0), 0))
            .map(drop)
    }

    /// Creates a proposal for `change`. All executed effects must have been proposed. The entry
    /// aborts a unit that never exists, so its loss requires no rollback.
    pub fn propose_change(&mut self, change: Change) -> Result<(ChangeId, Proposal), Refusal> {
        self.check_change(&change)?;
        self.next_metadata.standby = Some(Box::new(change.clone()));
        let proposal = self.propose_abort(0).map_err(|_| Refusal::NotLeader)?;
        let id = ChangeId(self.next_record);
        self.next_record += 1;
        self.proposed_change = Some(Box::new(ProposedChange {
            id,
            mark: self.mark(),
            change,
            outcome: None,
        }));
        Ok((id, proposal))
    }

    /// Returns `None` while the change is pending on a serving leader. The outcome is kept until
    /// the next change is proposed.
    pub fn change_outcome(&self, id: ChangeId) -> Option<Result<(), Refusal>> {
        match self.proposed_change.as_ref().filter(|it| it.id == id) {
            Some(it) if it.outcome.is_some() => it.outcome,
            Some(it) if self.serving().is_some() && !self.is_settled(it.mark) => None,
            _ => Some(Err(Refusal::NotLeader)),
        }
    }

    /// Creates a proposal that only carries a mirror's progress. All executed effects must have
    /// been proposed.
    pub fn propose_progress(&mut self, progress: Progress) -> Result<Proposal, NotServing> {
        self.serving().ok_or(NotServing)?;
        self.next_metadata.mirrored = None;
        let body = Body::Abort(0);
        self.propose_encoded(body, 0, PendingKind::Abort, |entry, level| {
            let mut entry = entry.clone();
            entry.metadata.mirrored = Some(progress);
            entry.encode(level)
        })
    }

    pub(super) fn apply_change(
        &mut self,
        entry: EntryId,
        time_ms: u64,
        change: &Change,
        is_mine: bool,
    ) {
        let tag = Tag::of(self.slots.shard(), entry.term, entry.leader);
        let next = change.apply(self.pairing(), &self.context(entry.index, tag, time_ms));
        let outcome = next.map(|next| self.state.pairing = next.map(Box::new));
        if is_mine && let Some(proposed) = &mut self.proposed_change {
            proposed.outcome = Some(outcome);
        }
        if outcome.is_ok() {
            self.register_peer(
                &change.action,
                Mark {
                    index: entry.index,
                    time_ms,
                },
            );
        }
    }

    /// Retains the log for the peer from the entry that makes this shard a source. A fenced shard
    /// keeps the registration, which is at or before the fork.
    fn register_peer(&mut self, action: &Action, mark: Mark) {
        let role = self.pairing().map(|it| it.role);
        let Some(history) = &mut self.state.history else {
            return;
        };
        if matches!(role, None | Some(Role::Mirror(_))) || matches!(action, Action::Pair { .. }) {
            history.readers.remove(READER);
        }
        if matches!(
            action,
            Action::Pair { .. } | Action::Promote { .. } | Action::Force
        ) {
            history.readers.entry(READER.to_owned()).or_insert(mark);
        }
    }
}
