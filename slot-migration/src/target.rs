//! The target's side of one migration job.
//!
//! ```text
//! Establishing ─ Stage applied, +OK ► WaitingForAck ─ ACK ► ReceivingSnapshot ─ SNAPSHOT-EOF ►
//! WaitingForPaused ─ PAUSED ► Completing ─ Staged applied ► Requested ─ FAILOVER-GRANTED ►
//! Adopting ─ Adopt applied ► Ended
//!
//! before Completing, on failure ► Aborting ─ Abort applied ► Ended
//! from Completing on, on failure ► Resolving ─ the source shard's answer ► Adopting or Aborting
//! ```
//!
//! Once `Staged` is proposed, the job is in doubt, because the source may have handed off. It is
//! then aborted only if the source shard says so, and the source is queried until it answers.

use std::collections::VecDeque;

use holdfast_ids::{JobId, NodeId, ShardId, SlotRanges};

use crate::limits::Backoff;
use crate::{
    Applied, Ending, JobOutcome, JobView, Limits, LinkMessage, Now, Operation, Progress, SlotError,
    SlotRecord, Staging,
};

/// An action that the driver performs for a [`TargetJob`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetAction {
    /// Propose the record in this shard's log, then call `on_applied` or `on_leadership_lost`.
    /// After `Abort` or `Staged`, stop executing the link's data.
    Propose(SlotRecord),
    /// Reply to `ESTABLISH` with `+OK` or this error. After `+OK`, start executing the link's data.
    ReplyEstablish(Result<(), String>),
    /// Send the message on the link.
    Send(LinkMessage),
    CloseLink,
    /// Query the source shard's primary for the job's outcome over a separate connection, trying
    /// `source_node` first, then call `on_answer`.
    Ask {
        /// The shard that decides the outcome.
        source: ShardId,
        /// The node of that shard that opened the link.
        source_node: NodeId,
    },
    /// The job has finished. No further actions follow.
    Finished(Ending),
}

/// The state of a [`TargetJob`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetState {
    /// `Stage` is being committed.
    Establishing,
    /// The link is established; waiting for the source's first `ACK`.
    WaitingForAck,
    /// Executing the snapshot, interleaved with new writes.
    ReceivingSnapshot,
    /// Executing new writes; the source was asked to pause.
    WaitingForPaused,
    /// All data executed; `Staged` is being committed.
    Completing,
    /// The source was asked to hand off.
    Requested,
    /// Querying the source shard for the outcome.
    Resolving,
    /// `Adopt` is being committed.
    Adopting,
    /// `Abort` is being committed.
    Aborting,
    Ended(Ending),
    /// This node lost leadership; the shard's next primary finishes the job.
    Abandoned,
}

impl TargetState {
    /// Returns Valkey's name for the state.
    pub fn as_str(self) -> &'static str {
        match self {
            TargetState::Establishing | TargetState::WaitingForAck => "waiting-for-ack",
            TargetState::ReceivingSnapshot => "receiving-snapshot",
            TargetState::WaitingForPaused => "waiting-for-paused",
            TargetState::Completing | TargetState::Requested | TargetState::Resolving => {
                "failover-requested"
            }
            TargetState::Adopting => "failover-granted",
            TargetState::Aborting => "cleaning-up",
            TargetState::Ended(ending) => ending.as_str(),
            // This node reports the job as failed. Its progress on the new primary is shown as a
            // separate entry, derived from the shard's slot state.
            TargetState::Abandoned => Ending::Failed.as_str(),
        }
    }

    /// Returns whether data from the link may still be executed.
    pub fn takes_data(self) -> bool {
        matches!(
            self,
            TargetState::WaitingForAck
                | TargetState::ReceivingSnapshot
                | TargetState::WaitingForPaused
        )
    }
}

/// The target sends `ACK` after committing this many bytes, so that the source knows how far behind
/// the target is.
const ACK_BYTES: u64 = 32 << 10;
/// Maximum delay before the target acknowledges any committed data, in milliseconds.
const ACK_MS: u64 = 5;

const UNEXPECTED: &str = "Unexpected state machine transition";
const ELSEWHERE: &str = "The source node is not in the expected shard";
const LINK_LOST: &str = "Connection lost to source. Check CLUSTER GETSLOTMIGRATIONS on the source node for more information.";

/// The state machine for one job, on the target's primary.
#[derive(Clone, Debug)]
pub struct TargetJob {
    job: JobId,
    slots: SlotRanges,
    source: ShardId,
    source_node: NodeId,
    target_node: NodeId,
    /// The shard whose log contains the job; `None` on a node without a log.
    shard: Option<ShardId>,
    limits: Limits,
    state: TargetState,
    actions: VecDeque<TargetAction>,
    message: String,
    created_s: u64,
    updated_s: u64,
    acked_s: u64,
    entered_ms: u64,
    last_heard_ms: u64,
    last_sent_ms: u64,
    link_open: bool,
    reply_due: bool,
    committed: u64,
    acked: u64,
    backoff: Backoff,
    ask_at_ms: Option<u64>,
}

impl TargetJob {
    /// Creates the job for a source's `ESTABLISH` request, and queues a proposal of
    /// `SlotRecord::Stage`.
    pub fn new(
        job: JobId,
        staging: Staging,
        target_node: NodeId,
        limits: Limits,
        now: Now,
    ) -> Self {
        let Staging {
            slots,
            source,
            source_node,
            epochs,
            staged: _,
        } = staging;
        let mut it = Self {
            job,
            slots,
            source,
            source_node,
            target_node,
            shard: None,
            limits,
            state: TargetState::Establishing,
            actions: VecDeque::new(),
            message: String::new(),
            created_s: now.unix_s,
            updated_s: now.unix_s,
            acked_s: now.unix_s,
            entered_ms: now.mono_ms,
            last_heard_ms: now.mono_ms,
            last_sent_ms: now.mono_ms,
            link_open: true,
            reply_due: true,
            committed: 0,
            acked: 0,
            backoff: Backoff::new(&limits),
            ask_at_ms: None,
        };
        it.actions
            .push_back(TargetAction::Propose(SlotRecord::Stage {
                job,
                slots: it.slots.clone(),
                source,
                source_node,
                epochs,
            }));
        it
    }

    /// Sets the shard whose log contains the job, which is reported to the source.
    pub fn in_log_of(mut self, shard: ShardId) -> Self {
        self.shard = Some(shard);
        self
    }

    /// Resumes a job that a previous primary left unfinished. If its data is incomplete, the job is
    /// aborted. Otherwise the source may have handed the slots over, so it is asked for the
    /// outcome. The source is also asked if this shard was rebuilt, because the log may have lost
    /// the end of the data.
    pub fn recover(
        job: JobId,
        staging: Staging,
        target_node: NodeId,
        limits: Limits,
        now: Now,
    ) -> Self {
        let (staged, was_rebuilt) = (staging.staged, staging.was_rebuilt());
        let mut it = Self::new(job, staging, target_node, limits, now);
        it.actions.clear();
        it.link_open = false;
        it.reply_due = false;
        it.message = "A failover occurred during slot import".into();
        match staged {
            None => it.abort(now),
            Some(position) => {
                if !was_rebuilt {
                    it.committed = position;
                }
                it.resolve(now);
            }
        }
        it
    }

    pub fn job(&self) -> JobId {
        self.job
    }

    /// Returns the slots being migrated.
    pub fn slots(&self) -> &SlotRanges {
        &self.slots
    }

    pub(crate) fn source(&self) -> ShardId {
        self.source
    }

    /// Returns the node that opened the link.
    pub fn source_node(&self) -> NodeId {
        self.source_node
    }

    pub fn state(&self) -> TargetState {
        self.state
    }

    /// Returns whether the job has finished.
    pub fn is_over(&self) -> bool {
        matches!(self.state, TargetState::Ended(_) | TargetState::Abandoned)
    }

    /// Returns the next action. After every event, call this until it returns `None`.
    pub fn poll_action(&mut self) -> Option<TargetAction> {
        self.actions.pop_front()
    }

    /// Returns the job as shown by `CLUSTER GETSLOTMIGRATIONS`.
    pub fn view(&self) -> JobView {
        JobView {
            job: self.job,
            operation: Operation::Import,
            slots: self.slots.clone(),
            nodes: Some((self.target_node, self.source_node)),
            create_time: self.created_s,
            last_update_time: self.updated_s,
            last_ack_time: self.acked_s,
            state: self.state.as_str(),
            message: self.message.clone(),
            remaining_bytes: 0,
            progress: Progress {
                bytes: self.committed,
                ..Progress::default()
            },
        }
    }

    fn enter(&mut self, state: TargetState, now: Now) {
        self.state = state;
        self.entered_ms = now.mono_ms;
        self.updated_s = now.unix_s;
    }

    fn send(&mut self, message: LinkMessage, now: Now) {
        if self.link_open {
            self.last_sent_ms = now.mono_ms;
            self.actions.push_back(TargetAction::Send(message));
        }
    }

    fn close_link(&mut self) {
        if std::mem::take(&mut self.link_open) {
            self.actions.push_back(TargetAction::CloseLink);
        }
    }

    fn refuse(&mut self, error: &str) {
        if std::mem::take(&mut self.reply_due) {
            self.actions
                .push_back(TargetAction::ReplyEstablish(Err(error.to_string())));
        }
    }

    fn abort(&mut self, now: Now) {
        self.enter(TargetState::Aborting, now);
        self.actions
            .push_back(TargetAction::Propose(SlotRecord::Abort { job: self.job }));
        let message = self.message.clone();
        self.refuse(&message);
        self.close_link();
    }

    fn resolve(&mut self, now: Now) {
        self.close_link();
        self.enter(TargetState::Resolving, now);
        self.ask_at_ms = Some(now.mono_ms);
        self.on_tick(now);
    }

    /// Handles a failure: aborts the job if the source cannot have handed off, and queries the
    /// outcome otherwise.
    pub(crate) fn fail(&mut self, message: impl Into<String>, now: Now) {
        match self.state {
            TargetState::Establishing
            | TargetState::WaitingForAck
            | TargetState::ReceivingSnapshot
            | TargetState::WaitingForPaused => {
                self.message = message.into();
                self.abort(now);
            }
            TargetState::Completing | TargetState::Requested => {
                self.message = message.into();
                self.resolve(now);
            }
            TargetState::Resolving | TargetState::Adopting | TargetState::Aborting => {
                self.close_link();
            }
            TargetState::Ended(_) | TargetState::Abandoned => {}
        }
    }

    fn end(&mut self, ending: Ending, now: Now) {
        self.close_link();
        self.enter(TargetState::Ended(ending), now);
        self.actions.push_back(TargetAction::Finished(ending));
    }

    fn adopt(&mut self, now: Now) {
        self.ask_at_ms = None;
        self.enter(TargetState::Adopting, now);
        self.actions
            .push_back(TargetAction::Propose(SlotRecord::Adopt { job: self.job }));
    }

    /// Handles the result of applying a record. Records of other jobs are ignored.
    pub fn on_applied(
        &mut self,
        record: &SlotRecord,
        result: &Result<Applied, SlotError>,
        now: Now,
    ) {
        if record.job() != Some(self.job) || self.is_over() {
            return;
        }
        match (record, result) {
            (SlotRecord::Stage { .. }, Ok(_)) if self.state == TargetState::Establishing => {
                self.reply_due = false;
                self.last_heard_ms = now.mono_ms;
                self.enter(TargetState::WaitingForAck, now);
                self.actions.push_back(TargetAction::ReplyEstablish(Ok(())));
            }
            (SlotRecord::Stage { .. }, Err(error)) if self.state == TargetState::Establishing => {
                // Nothing is staged under this job, so there is nothing to abort in the log.
                self.message = error.to_string();
                let message = self.message.clone();
                self.refuse(&message);
                self.end(Ending::Failed, now);
            }
            (SlotRecord::Staged { .. }, Ok(_)) if self.state == TargetState::Completing => {
                self.enter(TargetState::Requested, now);
                self.send(LinkMessage::RequestFailover(self.shard), now);
            }
            (SlotRecord::Take { taken: 0, .. }, Ok(_)) => {
                self.message = "The keys are quarantined: see CLUSTER GETHELDSLOTS".into();
                self.end(Ending::Failed, now);
            }
            (SlotRecord::Adopt { .. } | SlotRecord::Take { .. }, Ok(_)) => {
                self.message.clear();
                self.send(LinkMessage::Adopted, now);
                self.end(Ending::Success, now);
            }
            (SlotRecord::Abort { .. }, Ok(_) | Err(SlotError::UnknownJob(_))) => {
                self.end(Ending::Failed, now);
            }
            _ => {}
        }
    }

    /// Handles a message from the source. `executed` is the number of data bytes that preceded it,
    /// all of which have been executed. They need not be committed yet; [`TargetJob::on_committed`]
    /// reports that.
    pub fn on_message(&mut self, message: LinkMessage, executed: u64, now: Now) {
        self.last_heard_ms = now.mono_ms;
        match message {
            LinkMessage::Ack(_) => {
                self.acked_s = now.unix_s;
                if self.state == TargetState::WaitingForAck {
                    self.enter(TargetState::ReceivingSnapshot, now);
                }
            }
            LinkMessage::SnapshotEof if self.state == TargetState::ReceivingSnapshot => {
                self.enter(TargetState::WaitingForPaused, now);
                self.send(LinkMessage::Ack(Some(self.committed)), now);
                self.send(LinkMessage::RequestPause, now);
            }
            LinkMessage::Paused(position, shard) if self.state == TargetState::WaitingForPaused => {
                if shard.is_some_and(|shard| shard != self.source) {
                    self.fail(ELSEWHERE, now);
                    return;
                }
                if position.is_some_and(|p| p != executed) {
                    self.fail(
                        "The stream did not end at the offset reported by the source",
                        now,
                    );
                    return;
                }
                self.enter(TargetState::Completing, now);
                self.actions
                    .push_back(TargetAction::Propose(SlotRecord::Staged {
                        job: self.job,
                        position: executed,
                    }));
            }
            LinkMessage::FailoverGranted if self.state == TargetState::Requested => {
                self.adopt(now);
            }
            LinkMessage::SnapshotEof
            | LinkMessage::Paused(..)
            | LinkMessage::FailoverGranted
            | LinkMessage::RequestPause
            | LinkMessage::RequestFailover(_)
            | LinkMessage::Adopted => self.fail(UNEXPECTED, now),
        }
    }

    /// Reports that `committed` bytes of the link's data have been executed and committed. Also
    /// call this while a command is only partly received, to reset the timeout, because a huge key
    /// is one command and can take long to arrive.
    ///
    /// The job acknowledges only committed bytes to the source. The source pauses writes once
    /// little data is unacknowledged, and keeps them paused until everything is committed here.
    /// Acknowledging uncommitted data would therefore lengthen the pause.
    pub fn on_committed(&mut self, committed: u64, now: Now) {
        self.last_heard_ms = now.mono_ms;
        if committed > self.committed {
            self.committed = committed;
            self.try_ack(now);
        }
    }

    fn try_ack(&mut self, now: Now) {
        let unsaid = self.committed - self.acked;
        let long_ago = now.mono_ms >= self.last_sent_ms + ACK_MS;
        let established = self.state.takes_data() && self.state != TargetState::WaitingForAck;
        if established && (unsaid >= ACK_BYTES || (unsaid > 0 && long_ago)) {
            self.acked = self.committed;
            self.send(LinkMessage::Ack(Some(self.committed)), now);
        }
    }

    /// Handles a command from the link that failed to execute, including for lack of memory.
    pub fn on_data_error(&mut self, message: &str, now: Now) {
        if self.state.takes_data() {
            self.fail(message, now);
        }
    }

    /// Handles a `FLUSHALL` or `FLUSHDB` on the target.
    pub fn on_flushed(&mut self, now: Now) {
        if self.state.takes_data() {
            self.fail("Data was flushed", now);
        }
    }

    pub fn on_link_down(&mut self, now: Now) {
        self.link_open = false;
        self.reply_due = false;
        self.fail(LINK_LOST, now);
    }

    /// Handles the source's reply to an outcome query, or the failure to reach it. The source never
    /// answers `Undecided`.
    pub fn on_answer(&mut self, answer: Result<JobOutcome, String>, now: Now) {
        if self.state != TargetState::Resolving {
            return;
        }
        match answer {
            Ok(JobOutcome::HandedOff) => self.adopt(now),
            Ok(JobOutcome::Aborted) => self.abort(now),
            Ok(JobOutcome::Undecided) | Err(_) => {
                if let Err(error) = answer {
                    self.message = format!("Waiting for the source shard's decision: {error}");
                }
                self.ask_at_ms = Some(now.mono_ms + self.backoff.step());
            }
        }
    }

    /// Handles an unsolicited notification from the source's primary that it has handed off. The
    /// source gets its confirmation once `Adopt` is applied.
    pub fn on_told_handed_off(&mut self, now: Now) {
        match self.state {
            TargetState::Requested | TargetState::Resolving => self.adopt(now),
            // The source reports a handoff, but this job has not seen its `Staged` record applied
            // yet. The source may be responding to that record or to one from an earlier primary,
            // so ask it for the outcome instead of taking the slots now.
            TargetState::Completing => self.resolve(now),
            TargetState::Establishing
            | TargetState::WaitingForAck
            | TargetState::ReceivingSnapshot
            | TargetState::WaitingForPaused
            | TargetState::Adopting
            | TargetState::Aborting
            | TargetState::Ended(_)
            | TargetState::Abandoned => {}
        }
    }

    /// Aborts the job, even if the source may already have allowed this node to take the slots.
    /// Only valid under `durability async`, and only before the slots are claimed on the bus, while
    /// the source still has all keys: see [`PlainMigrations`](crate::PlainMigrations).
    pub fn give_up(&mut self, message: &str, now: Now) {
        match self.state {
            TargetState::Establishing
            | TargetState::WaitingForAck
            | TargetState::ReceivingSnapshot
            | TargetState::WaitingForPaused
            | TargetState::Completing
            | TargetState::Requested
            | TargetState::Resolving
            | TargetState::Adopting => {
                self.ask_at_ms = None;
                self.message = message.into();
                self.abort(now);
            }
            TargetState::Aborting | TargetState::Ended(_) | TargetState::Abandoned => {}
        }
    }

    /// Handles the loss of leadership, or of the certainty that this node still leads.
    pub fn on_leadership_lost(&mut self, now: Now) {
        if self.is_over() {
            return;
        }
        self.message = "A failover occurred during slot import".into();
        let message = self.message.clone();
        self.refuse(&message);
        self.close_link();
        self.enter(TargetState::Abandoned, now);
        self.actions
            .push_back(TargetAction::Finished(Ending::Failed));
    }

    fn deadline(&self) -> Option<(u64, &'static str)> {
        match self.state {
            TargetState::WaitingForAck
            | TargetState::ReceivingSnapshot
            | TargetState::WaitingForPaused => Some((
                self.last_heard_ms + self.limits.silence_timeout_ms,
                "Timed out after too long with no interaction",
            )),
            TargetState::Requested => Some((
                self.entered_ms + self.limits.pause_timeout_ms,
                "The source did not decide in time",
            )),
            TargetState::Establishing
            | TargetState::Completing
            | TargetState::Resolving
            | TargetState::Adopting
            | TargetState::Aborting
            | TargetState::Ended(_)
            | TargetState::Abandoned => None,
        }
    }

    fn ack_due(&self) -> Option<u64> {
        if !self.state.takes_data() || self.state == TargetState::WaitingForAck {
            return None;
        }
        let wait = match self.committed > self.acked {
            true => ACK_MS,
            false => self.limits.ack_interval_ms,
        };
        Some(self.last_sent_ms + wait)
    }

    /// Returns the monotonic time at which [`TargetJob::on_tick`] must next be called.
    pub fn poll_timeout(&self) -> Option<u64> {
        let deadline = self.deadline().map(|(at, _)| at);
        [deadline, self.ack_due(), self.ask_at_ms]
            .into_iter()
            .flatten()
            .min()
    }

    pub fn on_tick(&mut self, now: Now) {
        if let Some((at, message)) = self.deadline()
            && now.mono_ms >= at
        {
            self.fail(message, now);
            return;
        }
        if self.ack_due().is_some_and(|at| now.mono_ms >= at) {
            self.acked = self.committed;
            self.send(LinkMessage::Ack(Some(self.committed)), now);
        }
        if self.ask_at_ms.is_some_and(|at| now.mono_ms >= at) {
            self.ask_at_ms = None;
            self.actions.push_back(TargetAction::Ask {
                source: self.source,
                source_node: self.source_node,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SlotEpochs;

    const JOB: JobId = JobId([9; 20]);

    fn at(ms: u64) -> Now {
        Now {
            mono_ms: ms,
            unix_s: ms / 1000,
        }
    }

    /// Returns a job that is ready to receive data.
    fn established() -> TargetJob {
        let staging = Staging {
            slots: SlotRanges::single(7),
            source: ShardId([1; 20]),
            source_node: NodeId([1; 20]),
            staged: None,
            epochs: SlotEpochs::default(),
        };
        let mut it = TargetJob::new(JOB, staging, NodeId([2; 20]), Limits::default(), at(0));
        let Some(TargetAction::Propose(stage)) = it.poll_action() else {
            panic!("the slots are staged first");
        };
        it.on_applied(&stage, &Ok(Applied::Staged(JOB)), at(0));
        it.on_message(LinkMessage::Ack(None), 0, at(0));
        it
    }

    /// The target must not time out while a huge key is still arriving. On a slow network a huge
    /// key takes minutes, and nothing can be executed until it is complete.
    #[test]
    fn slow_huge_key_does_not_time_out() {
        let mut it = established();
        for s in 1..=300 {
            it.on_committed(0, at(s * 1000));
            it.on_tick(at(s * 1000));
        }
        assert!(it.state().takes_data());
        it.on_tick(at(360_000));
        assert!(!it.state().takes_data(), "nothing has come for a minute");
    }

    /// Checks that the target acknowledges only committed data. Otherwise the source would pause
    /// writes while much data still waits for a slow quorum here, and the pause would time out
    /// before it is all committed.
    #[test]
    fn data_that_is_not_committed_is_not_acknowledged() {
        let sent = |it: &mut TargetJob| -> Vec<LinkMessage> {
            let actions = std::iter::from_fn(|| it.poll_action());
            let messages = actions.filter_map(|action| match action {
                TargetAction::Send(message) => Some(message),
                _ => None,
            });
            messages.collect()
        };
        let [before, all] = [1000, 5000].map(|bytes| LinkMessage::Ack(Some(bytes)));
        let mut it = established();
        it.on_committed(1000, at(10));
        it.on_message(LinkMessage::Ack(Some(5000)), 5000, at(20));
        assert_eq!(sent(&mut it), [before]);
        it.on_message(LinkMessage::SnapshotEof, 5000, at(30));
        assert_eq!(sent(&mut it), [before, LinkMessage::RequestPause]);

        it.on_committed(5000, at(31));
        assert_eq!(it.poll_timeout(), Some(30 + ACK_MS));
        it.on_tick(at(30 + ACK_MS));
        assert_eq!(sent(&mut it), [all]);
        it.on_message(LinkMessage::Paused(Some(5000), None), 5000, at(40));
        let staged = SlotRecord::Staged {
            job: JOB,
            position: 5000,
        };
        assert_eq!(it.poll_action(), Some(TargetAction::Propose(staged)));
    }
}
