//! The source's side of a legacy (key-by-key) migration: a handoff that the target shard requests.
//!
//! ```text
//! Exporting ─ Export applied ► Granted ─ handoff requested, no keys left ► Deciding
//!   ─ HandOff applied ► Over           Granted ─ timeout ► Aborting ─ Abort applied ► Over
//! ```

use std::collections::VecDeque;

use holdfast_ids::{JobId, NodeId, ShardId, SlotRanges};

use crate::{Applied, HandedOff, Limits, Now, SlotError, SlotRecord};

/// An action that the driver performs for a [`GrantJob`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GrantAction {
    /// Propose the record in this shard's log.
    Propose(SlotRecord),
    /// Atomically in the executor: if the slots have no keys, pause writes to them and propose the
    /// record; otherwise call `on_refused`. Writes resume when the job ends.
    ProposeIfEmpty(SlotRecord, SlotRanges),
    /// Resume writes to the slots.
    Resume,
    /// Reply to the target's request to create a migration job, with the job ID or an error
    /// message.
    ReplyExport(Result<JobId, String>),
    /// Reply to the handoff request.
    ReplyHandOff(Result<(), String>),
    /// The job has finished. `Some` if it was handed off, in which case the target shard must be
    /// notified.
    Finished(Option<HandedOff>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Exporting,
    Granted,
    Deciding,
    Aborting,
    Over,
}

/// The state machine for one legacy handoff requested by a target, on the source's primary.
#[derive(Clone, Debug)]
pub struct GrantJob {
    job: JobId,
    slots: SlotRanges,
    state: State,
    actions: VecDeque<GrantAction>,
    expires_at_ms: u64,
}

impl GrantJob {
    /// Creates a job for a request by `target`. Its first action proposes the `Export`.
    pub fn new(
        job: JobId,
        slots: SlotRanges,
        target: ShardId,
        target_node: NodeId,
        limits: Limits,
        now: Now,
    ) -> Self {
        let export = SlotRecord::Export {
            job,
            slots: slots.clone(),
            target,
            target_node,
        };
        Self {
            job,
            slots,
            state: State::Exporting,
            actions: VecDeque::from([GrantAction::Propose(export)]),
            expires_at_ms: now.mono_ms + limits.pause_timeout_ms,
        }
    }

    /// Returns the requested slots.
    pub fn slots(&self) -> &SlotRanges {
        &self.slots
    }

    /// Returns whether the job has finished.
    pub fn is_over(&self) -> bool {
        self.state == State::Over
    }

    /// Returns the next action. After every event, call this until it returns `None`.
    pub fn poll_action(&mut self) -> Option<GrantAction> {
        self.actions.pop_front()
    }

    fn finish(&mut self, handed_off: Option<HandedOff>) {
        self.state = State::Over;
        self.actions.push_back(GrantAction::Finished(handed_off));
    }

    /// Handles the result of applying a record. Records of other jobs are ignored.
    pub fn on_applied(&mut self, record: &SlotRecord, result: &Result<Applied, SlotError>) {
        if record.job() != Some(self.job) || self.is_over() {
            return;
        }
        match (record, result) {
            (SlotRecord::Export { .. }, Ok(_)) if self.state == State::Exporting => {
                self.state = State::Granted;
                self.actions
                    .push_back(GrantAction::ReplyExport(Ok(self.job)));
            }
            (SlotRecord::Export { .. }, Err(error)) if self.state == State::Exporting => {
                self.actions
                    .push_back(GrantAction::ReplyExport(Err(error.to_string())));
                self.finish(None);
            }
            (SlotRecord::HandOff { .. }, Ok(Applied::HandedOff(_, handed_off))) => {
                self.actions.push_back(GrantAction::ReplyHandOff(Ok(())));
                self.finish(Some(handed_off.clone()));
            }
            (SlotRecord::Abort { .. }, Ok(_)) => {
                if self.state == State::Deciding {
                    self.actions.push_back(GrantAction::Resume);
                    let refused = Err("The hand-off was aborted".to_string());
                    self.actions.push_back(GrantAction::ReplyHandOff(refused));
                }
                self.finish(None);
            }
            _ => {}
        }
    }

    /// Handles the target's handoff request.
    pub fn on_hand_off_requested(&mut self) {
        match self.state {
            State::Granted => {
                self.state = State::Deciding;
                self.actions.push_back(GrantAction::ProposeIfEmpty(
                    SlotRecord::HandOff { job: self.job },
                    self.slots.clone(),
                ));
            }
            // A duplicate request: the pending reply covers both.
            State::Deciding => {}
            State::Exporting | State::Aborting | State::Over => {
                let refused = Err("No such hand-off".to_string());
                self.actions.push_back(GrantAction::ReplyHandOff(refused));
            }
        }
    }

    /// Handles the executor's refusal to propose the handoff, because keys remain in the slots or
    /// the proposal failed. Nothing was appended to the log, so it is safe to abort the job.
    pub fn on_refused(&mut self, reason: &str) {
        if self.state == State::Deciding {
            self.actions
                .push_back(GrantAction::ReplyHandOff(Err(reason.to_string())));
            self.abort();
        }
    }

    fn abort(&mut self) {
        self.state = State::Aborting;
        self.actions
            .push_back(GrantAction::Propose(SlotRecord::Abort { job: self.job }));
    }

    /// Handles the loss of leadership.
    pub fn on_leadership_lost(&mut self) {
        let refused = "A failover occurred during the hand-off".to_string();
        match self.state {
            State::Exporting => self
                .actions
                .push_back(GrantAction::ReplyExport(Err(refused))),
            State::Deciding => {
                self.actions.push_back(GrantAction::Resume);
                self.actions
                    .push_back(GrantAction::ReplyHandOff(Err(refused)));
            }
            State::Granted | State::Aborting | State::Over => {}
        }
        if !self.is_over() {
            self.finish(None);
        }
    }

    /// Returns the monotonic time at which [`GrantJob::on_tick`] must next be called.
    pub fn poll_timeout(&self) -> Option<u64> {
        (self.state == State::Granted).then_some(self.expires_at_ms)
    }

    pub fn on_tick(&mut self, now: Now) {
        if self.state == State::Granted && now.mono_ms >= self.expires_at_ms {
            self.abort();
        }
    }
}
