//! The target's side of a legacy (key-by-key) migration: `CLUSTER SETSLOT slot NODE <this node>`.
//!
//! ```text
//! Exporting ─ source shard exported a job ► Claiming ─ Claim applied ► HandingOff or Resolving
//!   ─ source shard committed the handoff, or reports its decision ► Adopting ─ Adopt applied ► Over
//! ```
//!
//! The target first asks the source shard to create an export job. The source chooses the job ID,
//! so that a late duplicate of any request refers to a finished job. The target then logs its
//! claim, so that a new primary knows to query the outcome. Only then does it request the handoff.
//! The source proposes the handoff if it has no keys left in the slots.

use std::collections::VecDeque;

use holdfast_ids::{JobId, ShardId, SlotRanges};

use crate::limits::Backoff;
use crate::{Applied, Claim, JobOutcome, Limits, Now, SlotEpochs, SlotError, SlotRecord};

/// An action that the driver performs for a [`ClaimJob`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClaimAction {
    /// Ask the source shard's primary to create a migration job for the slots and log it, then call
    /// `on_exported`.
    RequestExport(ShardId),
    /// Propose the record in this shard's log, then call `on_applied` or `on_leadership_lost`.
    Propose(SlotRecord),
    /// Ask the source shard's primary to commit the handoff, then call `on_hand_off`.
    RequestHandOff(ShardId, JobId),
    /// Ask the source shard's primary for the outcome, then call `on_answer`.
    Ask(ShardId, JobId),
    /// Reply to the command: `Ok` if this shard now owns the slots, or else the error.
    Finished(Result<(), String>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    Exporting,
    Claiming(JobId),
    HandingOff(JobId),
    Resolving(JobId),
    Adopting(JobId),
    Aborting(JobId, String),
    Over,
}

/// The state machine that runs on the target's primary for one
/// `CLUSTER SETSLOT slot NODE <this node>`. It obtains the slot from the source shard.
#[derive(Clone, Debug)]
pub struct ClaimJob {
    slots: SlotRanges,
    source: ShardId,
    state: State,
    reason: String,
    actions: VecDeque<ClaimAction>,
    backoff: Backoff,
    ask_at_ms: Option<u64>,
}

impl ClaimJob {
    /// Creates the state machine. Its first action asks the source shard to create a migration job
    /// for the slots.
    pub fn new(slots: SlotRanges, source: ShardId, limits: Limits) -> Self {
        Self {
            slots,
            source,
            state: State::Exporting,
            reason: String::new(),
            actions: VecDeque::from([ClaimAction::RequestExport(source)]),
            backoff: Backoff::new(&limits),
            ask_at_ms: None,
        }
    }

    /// Resumes a claim that a previous primary logged but did not finish. It is unknown whether the
    /// source has handed the slots over, so the first action asks the source.
    pub fn recover(job: JobId, claim: Claim, limits: Limits, now: Now) -> Self {
        let mut it = Self::new(claim.slots, claim.source, limits);
        it.actions.clear();
        it.reason = "A failover occurred during the hand-off".into();
        it.resolve(job, now);
        it
    }

    pub fn slots(&self) -> &SlotRanges {
        &self.slots
    }

    /// Returns the job ID, once the source shard has generated it.
    pub fn job(&self) -> Option<JobId> {
        match self.state {
            State::Claiming(job)
            | State::HandingOff(job)
            | State::Resolving(job)
            | State::Adopting(job)
            | State::Aborting(job, _) => Some(job),
            State::Exporting | State::Over => None,
        }
    }

    /// Returns whether the claim has finished.
    pub fn is_over(&self) -> bool {
        self.state == State::Over
    }

    /// Returns the next action. After every event, call this until it returns `None`.
    pub fn poll_action(&mut self) -> Option<ClaimAction> {
        self.actions.pop_front()
    }

    fn finish(&mut self, result: Result<(), String>) {
        self.state = State::Over;
        self.ask_at_ms = None;
        self.actions.push_back(ClaimAction::Finished(result));
    }

    fn resolve(&mut self, job: JobId, now: Now) {
        self.state = State::Resolving(job);
        self.ask_at_ms = Some(now.mono_ms);
        self.on_tick(now);
    }

    fn adopt(&mut self, job: JobId) {
        self.ask_at_ms = None;
        self.state = State::Adopting(job);
        self.actions
            .push_back(ClaimAction::Propose(SlotRecord::Adopt { job }));
    }

    /// Handles the source's reply to the export request: the job ID and the slots' epochs, or an
    /// error.
    pub fn on_exported(&mut self, result: Result<(JobId, SlotEpochs), String>) {
        if self.state != State::Exporting {
            return;
        }
        match result {
            Err(error) => self.finish(Err(error)),
            Ok((job, epochs)) => {
                self.state = State::Claiming(job);
                let slots = self.slots.clone();
                let source = self.source;
                let claim = SlotRecord::Claim {
                    job,
                    slots,
                    source,
                    epochs,
                };
                self.actions.push_back(ClaimAction::Propose(claim));
            }
        }
    }

    /// Handles the result of applying a record. Records of other jobs are ignored.
    pub fn on_applied(&mut self, record: &SlotRecord, result: &Result<Applied, SlotError>) {
        if record.job().is_none() || record.job() != self.job() {
            return;
        }
        match (record, result, self.state.clone()) {
            (SlotRecord::Claim { .. }, Ok(_), State::Claiming(job)) => {
                self.state = State::HandingOff(job);
                self.actions
                    .push_back(ClaimAction::RequestHandOff(self.source, job));
            }
            (SlotRecord::Claim { .. }, Err(error), State::Claiming(_)) => {
                self.finish(Err(error.to_string()));
            }
            (SlotRecord::Adopt { .. } | SlotRecord::Take { .. }, Ok(_), _) => self.finish(Ok(())),
            (SlotRecord::Abort { .. }, _, State::Aborting(_, reason)) => self.finish(Err(reason)),
            (SlotRecord::Abort { .. }, Ok(_), _) => {
                self.finish(Err("The claim was abandoned by an operator".into()));
            }
            _ => {}
        }
    }

    /// Handles the source's reply to the request to hand the slots over. An error does not prove
    /// that the handoff failed, so the job then asks the source for the outcome.
    pub fn on_hand_off(&mut self, result: Result<(), String>, now: Now) {
        if let State::HandingOff(job) = self.state {
            match result {
                Ok(()) => self.adopt(job),
                Err(reason) => {
                    self.reason = reason;
                    self.resolve(job, now);
                }
            }
        }
    }

    /// Handles the source's reply to an outcome query, or the failure to reach it.
    pub fn on_answer(&mut self, answer: Result<JobOutcome, String>, now: Now) {
        let State::Resolving(job) = self.state else {
            return;
        };
        match answer {
            Ok(JobOutcome::HandedOff) => self.adopt(job),
            Ok(JobOutcome::Aborted) => {
                self.state = State::Aborting(job, std::mem::take(&mut self.reason));
                self.actions
                    .push_back(ClaimAction::Propose(SlotRecord::Abort { job }));
            }
            Ok(JobOutcome::Undecided) | Err(_) => {
                self.ask_at_ms = Some(now.mono_ms + self.backoff.step());
            }
        }
    }

    /// Handles an unsolicited notification from the source's primary that it has handed off.
    pub fn on_told_handed_off(&mut self) {
        match self.state {
            State::HandingOff(job) | State::Resolving(job) => self.adopt(job),
            State::Exporting
            | State::Claiming(_)
            | State::Adopting(_)
            | State::Aborting(..)
            | State::Over => {}
        }
    }

    /// Handles the loss of leadership. The claim's outcome is then unknown on this node.
    pub fn on_leadership_lost(&mut self) {
        if !self.is_over() {
            self.finish(Err("A failover occurred during the hand-off".into()));
        }
    }

    /// Returns the monotonic time at which [`ClaimJob::on_tick`] must next be called.
    pub fn poll_timeout(&self) -> Option<u64> {
        self.ask_at_ms
    }

    pub fn on_tick(&mut self, now: Now) {
        if let State::Resolving(job) = self.state
            && self.ask_at_ms.is_some_and(|at| now.mono_ms >= at)
        {
            self.ask_at_ms = None;
            self.actions.push_back(ClaimAction::Ask(self.source, job));
        }
    }
}
