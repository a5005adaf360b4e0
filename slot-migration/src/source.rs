//! The source's side of one migration job.
//!
//! ```text
//! Preparing ─ Export applied ► Connecting ► Authenticating ► Establishing ─ +OK ►
//! WaitingToSnapshot ► Snapshotting ► Streaming ─ REQUEST-PAUSE ► WaitingToPause ─ lag small ►
//! Pausing ► Paused ─ REQUEST-FAILOVER ► Deciding ─ HandOff applied ► HandedOff ─ adopted ► Ended
//!
//! anything before Deciding, on failure ► Aborting ─ Abort applied ► Ended
//! ```
//!
//! Only the log can end the `Deciding` state. The record may commit at any moment, so a timeout, a
//! lost link or a cancellation does not resume writes. An outcome query from the target appends an
//! `Abort` after the `HandOff`, and the log order determines the answer.

use std::collections::VecDeque;

use holdfast_ids::{JobId, NodeId, ShardId, SlotRanges};

use crate::limits::Backoff;
use crate::{
    Applied, Ending, HandedOff, JobView, Limits, LinkMessage, Now, Operation, Progress, SlotError,
    SlotRecord,
};

/// An action that the driver performs for a [`SourceJob`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceAction {
    /// Propose the record in this shard's log, then call `on_applied`, or `on_leadership_lost` if
    /// this node is not the primary.
    Propose(SlotRecord),
    /// Connect to the node's client port and authenticate, then call `on_connected`.
    Connect(NodeId),
    /// Send `CLUSTER SYNCSLOTS ESTABLISH SOURCE … NAME … SLOTSRANGE
    /// …`, then call `on_establish_reply`.
    Establish,
    /// Atomically start the snapshot of the slots and the capture of writes to them.
    BeginSnapshot,
    /// Append the message to the stream, after all previously queued data.
    Send(LinkMessage),
    /// Pause writes to the slots, then call `on_paused`.
    Pause,
    /// Resume the paused writes on this node.
    Resume,
    /// Stop the snapshot and the write capture, and close the link.
    CloseLink,
    /// Notify the target shard's primary of the handoff over a separate connection, trying
    /// `target_node` first, then call `on_delivery`.
    Deliver(HandedOff),
    /// The job has finished. No further actions follow.
    Finished(Ending),
}

/// The state of a [`SourceJob`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceState {
    /// `Export` is being committed.
    Preparing,
    /// The link is being opened.
    Connecting,
    /// The link is being authenticated.
    Authenticating,
    /// The target is committing its `Stage`.
    Establishing,
    /// The executor was asked to begin the snapshot.
    WaitingToSnapshot,
    /// The snapshot is being sent, interleaved with new writes.
    Snapshotting,
    /// Only new writes are being sent, while the target executes the rest of the snapshot.
    Streaming,
    /// The target is ready; waiting for the lag to fall below the pause threshold.
    WaitingToPause,
    /// The executor was asked to pause writes.
    Pausing,
    /// Writes are paused while the target commits the remaining data.
    Paused,
    /// `HandOff` is proposed.
    Deciding,
    /// `HandOff` is applied; waiting for the target shard to confirm.
    HandedOff,
    /// `Abort` is proposed.
    Aborting(Ending),
    Ended(Ending),
    /// This node lost leadership; the shard's next primary finishes the job.
    Abandoned,
}

impl SourceState {
    /// Returns Valkey's name for the state.
    pub fn as_str(self) -> &'static str {
        match self {
            SourceState::Preparing | SourceState::Connecting => "connecting",
            SourceState::Authenticating => "reading-auth-response",
            SourceState::Establishing => "reading-establish-response",
            SourceState::WaitingToSnapshot => "waiting-to-snapshot",
            SourceState::Snapshotting => "snapshotting",
            SourceState::Streaming => "replicating",
            SourceState::WaitingToPause => "waiting-to-pause",
            SourceState::Pausing | SourceState::Paused => "failover-paused",
            SourceState::Deciding | SourceState::HandedOff => "failover-granted",
            SourceState::Aborting(ending) | SourceState::Ended(ending) => ending.as_str(),
            SourceState::Abandoned => Ending::Failed.as_str(),
        }
    }

    fn has_link(self) -> bool {
        matches!(
            self,
            SourceState::Connecting
                | SourceState::Authenticating
                | SourceState::Establishing
                | SourceState::WaitingToSnapshot
                | SourceState::Snapshotting
                | SourceState::Streaming
                | SourceState::WaitingToPause
                | SourceState::Pausing
                | SourceState::Paused
        )
    }
}

const UNEXPECTED: &str = "Unexpected state machine transition";
const ELSEWHERE: &str = "The target node is not in the expected shard";
const SILENT: &str = "Timed out after too long with no interaction";
const LINK_LOST: &str = "Connection lost to target. Check CLUSTER GETSLOTMIGRATIONS on the target node for more information.";

/// The state machine for one job, on the source's primary.
#[derive(Clone, Debug)]
pub struct SourceJob {
    job: JobId,
    slots: SlotRanges,
    target: ShardId,
    target_node: NodeId,
    source_node: NodeId,
    /// The shard whose log contains the job; `None` on a node without a log.
    shard: Option<ShardId>,
    limits: Limits,
    state: SourceState,
    actions: VecDeque<SourceAction>,
    message: String,
    /// Why the target is closing the link, if it has said so.
    target_failure: Option<String>,
    created_s: u64,
    updated_s: u64,
    acked_s: u64,
    entered_ms: u64,
    last_heard_ms: u64,
    last_sent_ms: u64,
    paused_at_ms: Option<u64>,
    link_open: bool,
    streamed: u64,
    /// The largest single increase of `streamed`, as an estimate of the largest key sent.
    largest: u64,
    executed: Option<u64>,
    unsent: u64,
    progress: Progress,
    handed_off: Option<HandedOff>,
    backoff: Backoff,
    deliver_at_ms: Option<u64>,
    forgetting: bool,
    holds_pause: bool,
}

impl SourceJob {
    /// Creates a job. Its first action proposes the `Export`.
    pub fn new(
        job: JobId,
        slots: SlotRanges,
        target: ShardId,
        target_node: NodeId,
        source_node: NodeId,
        limits: Limits,
        now: Now,
    ) -> Self {
        let mut it = Self {
            job,
            slots,
            target,
            target_node,
            source_node,
            shard: None,
            limits,
            state: SourceState::Preparing,
            actions: VecDeque::new(),
            message: String::new(),
            target_failure: None,
            created_s: now.unix_s,
            updated_s: now.unix_s,
            acked_s: now.unix_s,
            entered_ms: now.mono_ms,
            last_heard_ms: now.mono_ms,
            last_sent_ms: now.mono_ms,
            paused_at_ms: None,
            link_open: false,
            streamed: 0,
            largest: 0,
            executed: None,
            unsent: 0,
            progress: Progress::default(),
            handed_off: None,
            backoff: Backoff::new(&limits),
            deliver_at_ms: None,
            forgetting: false,
            holds_pause: false,
        };
        it.actions
            .push_back(SourceAction::Propose(SlotRecord::Export {
                job,
                slots: it.slots.clone(),
                target,
                target_node,
            }));
        it
    }

    /// Sets the shard whose log contains the job, which is reported to the target.
    pub fn in_log_of(mut self, shard: ShardId) -> Self {
        self.shard = Some(shard);
        self
    }

    /// Recovers a job that a previous primary left undecided, and aborts it.
    pub fn recover_export(
        job: JobId,
        export: crate::Export,
        source_node: NodeId,
        limits: Limits,
        now: Now,
    ) -> Self {
        let crate::Export {
            slots,
            target,
            target_node,
        } = export;
        let mut it = Self::new(job, slots, target, target_node, source_node, limits, now);
        it.actions.clear();
        it.message = "A failover occurred during slot export".into();
        it.abort(Ending::Failed, now);
        it
    }

    /// Recovers a job that a previous primary handed off, and notifies the target until it
    /// confirms.
    pub fn recover_handed_off(
        job: JobId,
        handed_off: HandedOff,
        source_node: NodeId,
        limits: Limits,
        now: Now,
    ) -> Self {
        let HandedOff {
            slots,
            target,
            target_node,
            ..
        } = handed_off.clone();
        let mut it = Self::new(job, slots, target, target_node, source_node, limits, now);
        it.actions.clear();
        it.enter(SourceState::HandedOff, now);
        it.handed_off = Some(handed_off);
        it.deliver_at_ms = Some(now.mono_ms);
        it.on_tick(now);
        it
    }

    pub fn job(&self) -> JobId {
        self.job
    }

    /// Returns the shard that will own the slots.
    pub fn target(&self) -> ShardId {
        self.target
    }

    /// Returns the target node with which the job was started.
    pub fn target_node(&self) -> NodeId {
        self.target_node
    }

    /// Returns the slots being migrated.
    pub fn slots(&self) -> &SlotRanges {
        &self.slots
    }

    pub fn state(&self) -> SourceState {
        self.state
    }

    /// Returns whether the job has finished.
    pub fn is_over(&self) -> bool {
        matches!(self.state, SourceState::Ended(_) | SourceState::Abandoned)
    }

    /// Returns whether a user can still cancel the job.
    pub fn is_cancellable(&self) -> bool {
        self.state == SourceState::Preparing || self.state.has_link()
    }

    /// Returns the next action. After every event, call this until it returns `None`.
    pub fn poll_action(&mut self) -> Option<SourceAction> {
        self.actions.pop_front()
    }

    /// Returns the number of streamed bytes that the target is not known to have executed.
    pub fn lag_bytes(&self) -> u64 {
        match self.executed {
            Some(executed) => self.streamed.saturating_sub(executed),
            None => self.unsent,
        }
    }

    /// Returns whether the snapshot may advance, or must wait for the link to drain.
    pub fn wants_snapshot_step(&self) -> bool {
        self.state == SourceState::Snapshotting && self.lag_bytes() < self.limits.window_bytes
    }

    /// Returns the job as shown by `CLUSTER GETSLOTMIGRATIONS`.
    pub fn view(&self) -> JobView {
        let message = match self.state {
            SourceState::Snapshotting => format!(
                "{} of {} keys ({}%), {} bytes",
                self.progress.keys_sent,
                self.progress.keys_total,
                self.progress.percent(),
                self.progress.bytes
            ),
            _ => self.message.clone(),
        };
        JobView {
            job: self.job,
            operation: Operation::Export,
            slots: self.slots.clone(),
            nodes: Some((self.target_node, self.source_node)),
            create_time: self.created_s,
            last_update_time: self.updated_s,
            last_ack_time: self.acked_s,
            state: self.state.as_str(),
            message,
            remaining_bytes: if self.link_open { self.lag_bytes() } else { 0 },
            progress: self.progress,
        }
    }

    fn enter(&mut self, state: SourceState, now: Now) {
        self.state = state;
        self.entered_ms = now.mono_ms;
        self.updated_s = now.unix_s;
    }

    fn send(&mut self, message: LinkMessage, now: Now) {
        self.last_sent_ms = now.mono_ms;
        self.actions.push_back(SourceAction::Send(message));
    }

    fn close_link(&mut self) {
        if std::mem::take(&mut self.link_open) {
            self.actions.push_back(SourceAction::CloseLink);
        }
    }

    fn resume(&mut self, now: Now) {
        if let Some(since) = self.paused_at_ms.take() {
            self.progress.pause_ms = now.mono_ms.saturating_sub(since);
            self.actions.push_back(SourceAction::Resume);
        }
    }

    fn abort(&mut self, ending: Ending, now: Now) {
        self.close_link();
        self.resume(now);
        self.enter(SourceState::Aborting(ending), now);
        self.actions
            .push_back(SourceAction::Propose(SlotRecord::Abort { job: self.job }));
    }

    /// Fails the job. Does nothing once `HandOff` or `Abort` has been proposed, because the log
    /// then decides the outcome.
    fn fail(&mut self, message: impl Into<String>, now: Now) {
        if self.state == SourceState::Preparing || self.state.has_link() {
            self.message = message.into();
            self.abort(Ending::Failed, now);
        }
    }

    fn end(&mut self, ending: Ending, now: Now) {
        self.close_link();
        self.enter(SourceState::Ended(ending), now);
        self.actions.push_back(SourceAction::Finished(ending));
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
            (SlotRecord::Export { .. }, Ok(_)) if self.state == SourceState::Preparing => {
                self.enter(SourceState::Connecting, now);
                self.link_open = true;
                self.last_heard_ms = now.mono_ms;
                self.actions
                    .push_back(SourceAction::Connect(self.target_node));
            }
            (SlotRecord::Export { .. }, Err(error)) if self.state == SourceState::Preparing => {
                // Nothing was exported, so there is nothing to abort in the log.
                self.message = error.to_string();
                self.end(Ending::Failed, now);
            }
            (SlotRecord::HandOff { .. }, Ok(Applied::HandedOff(_, handed_off))) => {
                if let Some(since) = self.paused_at_ms.take() {
                    // No `Resume` is needed: applying the record released the paused writes with
                    // `-MOVED`.
                    self.progress.pause_ms = now.mono_ms.saturating_sub(since);
                }
                self.handed_off = Some(handed_off.clone());
                self.enter(SourceState::HandedOff, now);
                if self.link_open {
                    self.send(LinkMessage::FailoverGranted, now);
                    self.deliver_at_ms = Some(now.mono_ms + self.limits.adopt_wait_ms);
                } else {
                    self.deliver_at_ms = Some(now.mono_ms);
                    self.on_tick(now);
                }
            }
            (SlotRecord::Abort { .. }, Ok(_)) => {
                let ending = match self.state {
                    SourceState::Aborting(ending) => ending,
                    _ => {
                        // The abort was committed in response to the target's outcome query.
                        self.message = "The target node aborted the job".into();
                        self.resume(now);
                        Ending::Failed
                    }
                };
                self.end(ending, now);
            }
            (SlotRecord::Abort { .. }, Err(SlotError::UnknownJob(_))) => {
                if let SourceState::Aborting(ending) = self.state {
                    self.end(ending, now);
                }
            }
            (SlotRecord::Forget { .. }, _) => {
                self.message = format!("Writes waited {} ms", self.progress.pause_ms);
                self.end(Ending::Success, now);
            }
            // A handoff after an abort, or an abort after a handoff: the earlier record has decided
            // the job.
            _ => {}
        }
    }

    /// Reports that the link is open and authentication has started.
    pub fn on_authenticating(&mut self, now: Now) {
        if self.state == SourceState::Connecting {
            self.enter(SourceState::Authenticating, now);
        }
    }

    /// Reports that the link is open and, if required, authenticated.
    pub fn on_connected(&mut self, now: Now) {
        if matches!(
            self.state,
            SourceState::Connecting | SourceState::Authenticating
        ) {
            self.enter(SourceState::Establishing, now);
            self.last_heard_ms = now.mono_ms;
            self.actions.push_back(SourceAction::Establish);
        }
    }

    /// Handles the target's reply to `ESTABLISH`. An error message excludes the leading `-`.
    pub fn on_establish_reply(&mut self, reply: Result<(), String>, now: Now) {
        if self.state != SourceState::Establishing {
            return;
        }
        self.last_heard_ms = now.mono_ms;
        match reply {
            Ok(()) => {
                self.enter(SourceState::WaitingToSnapshot, now);
                self.send(LinkMessage::Ack(None), now);
                self.actions.push_back(SourceAction::BeginSnapshot);
            }
            Err(error) => self.fail(
                format!("Received error during handshake to target: {error}"),
                now,
            ),
        }
    }

    /// Reports that the snapshot has started and contains `keys` keys.
    pub fn on_snapshot_begun(&mut self, keys: u64, now: Now) {
        if self.state == SourceState::WaitingToSnapshot {
            self.progress.keys_total = keys;
            self.enter(SourceState::Snapshotting, now);
        }
    }

    /// Reports that `keys` keys of the snapshot have been streamed; `done` means that it is
    /// complete.
    pub fn on_snapshot_progress(&mut self, keys: u64, done: bool, now: Now) {
        self.progress.keys_sent = keys;
        if done && self.state == SourceState::Snapshotting {
            self.enter(SourceState::Streaming, now);
            self.send(LinkMessage::SnapshotEof, now);
        }
    }

    /// Reports that the stream has `position` bytes of data, of which `unsent` have not been
    /// written to the link yet.
    pub fn on_streamed(&mut self, position: u64, unsent: u64, now: Now) {
        // A key is sent whole, and a single one may exceed the backlog limit. Track the largest
        // chunk, so that it can be added to the limit below.
        self.largest = self.largest.max(position.saturating_sub(self.streamed));
        self.streamed = self.streamed.max(position);
        self.unsent = unsent;
        self.progress.bytes = self.streamed;
        if self.lag_bytes() > self.limits.backlog_bytes_max + self.largest {
            let message = format!(
                "Connection lost to target. It consumed the writes too slowly: more than {} bytes \
                 in flight",
                self.limits.backlog_bytes_max
            );
            self.fail(message, now);
        } else {
            self.try_pause(now);
        }
    }

    fn pause_threshold(&self, now: Now) -> u64 {
        let waited = now.mono_ms.saturating_sub(self.entered_ms);
        let late_s = waited.saturating_sub(self.limits.pause_escalation_delay_ms) / 1000;
        let doubled = self
            .limits
            .pause_lag_bytes
            .max(1)
            .saturating_mul(1u64 << late_s.min(40));
        if late_s == 0 {
            self.limits.pause_lag_bytes
        } else {
            doubled.min(self.limits.pause_lag_bytes_max)
        }
    }

    fn try_pause(&mut self, now: Now) {
        if self.state == SourceState::WaitingToPause
            && !self.holds_pause
            && self.lag_bytes() <= self.pause_threshold(now)
        {
            self.enter(SourceState::Pausing, now);
            self.paused_at_ms = Some(now.mono_ms);
            self.actions.push_back(SourceAction::Pause);
        }
    }

    /// Reports that writes are paused and the stream ends at `position`.
    pub fn on_paused(&mut self, position: u64, now: Now) {
        if self.state == SourceState::Pausing {
            self.streamed = self.streamed.max(position);
            self.enter(SourceState::Paused, now);
            self.send(LinkMessage::Paused(Some(position), self.shard), now);
        }
    }

    /// Handles a message from the target.
    pub fn on_message(&mut self, message: LinkMessage, now: Now) {
        self.last_heard_ms = now.mono_ms;
        match message {
            LinkMessage::Ack(position) => {
                self.acked_s = now.unix_s;
                if let Some(position) = position {
                    self.executed = Some(self.executed.unwrap_or(0).max(position));
                }
                self.try_pause(now);
            }
            LinkMessage::RequestPause if self.state == SourceState::Streaming => {
                self.enter(SourceState::WaitingToPause, now);
                self.try_pause(now);
            }
            LinkMessage::RequestFailover(shard) if self.state == SourceState::Paused => {
                if shard.is_some_and(|shard| shard != self.target) {
                    return self.fail(ELSEWHERE, now);
                }
                self.enter(SourceState::Deciding, now);
                self.actions
                    .push_back(SourceAction::Propose(SlotRecord::HandOff { job: self.job }));
            }
            LinkMessage::Adopted if self.state == SourceState::HandedOff => self.confirm(),
            LinkMessage::Adopted
            | LinkMessage::RequestPause
            | LinkMessage::RequestFailover(_)
            | LinkMessage::SnapshotEof
            | LinkMessage::Paused(..)
            | LinkMessage::FailoverGranted => self.fail(UNEXPECTED, now),
        }
    }

    fn confirm(&mut self) {
        if !std::mem::replace(&mut self.forgetting, true) {
            self.deliver_at_ms = None;
            self.close_link();
            self.actions
                .push_back(SourceAction::Propose(SlotRecord::Forget { job: self.job }));
        }
    }

    /// Handles the result of a `Deliver` action. `Ok` means that the target has adopted the slots.
    pub fn on_delivery(&mut self, result: Result<(), String>, now: Now) {
        if self.state != SourceState::HandedOff || self.forgetting {
            return;
        }
        match result {
            Ok(()) => self.confirm(),
            Err(error) => {
                self.message = format!("Waiting for the target to adopt: {error}");
                self.deliver_at_ms = Some(now.mono_ms + self.backoff.step());
            }
        }
    }

    /// Records why the target has refused the data. The job fails when the link closes, because the
    /// target is not ready for another attempt before.
    pub fn on_target_failure(&mut self, reason: String) {
        self.target_failure = Some(reason);
    }

    /// Handles a link that could not be opened or was lost.
    pub fn on_link_down(&mut self, reason: &str, now: Now) {
        self.link_open = false;
        match self.state {
            SourceState::Connecting => {
                self.fail(format!("Unable to connect to target node: {reason}"), now);
            }
            SourceState::Authenticating => {
                self.fail(format!("Failed to AUTH to target node: {reason}"), now);
            }
            SourceState::HandedOff if !self.forgetting => {
                let at = self.deliver_at_ms.unwrap_or(now.mono_ms);
                self.deliver_at_ms = Some(at.min(now.mono_ms));
                self.on_tick(now);
            }
            // Tools recognize the start of this message.
            _ => match self.target_failure.take() {
                Some(why) => self.fail(format!("{LINK_LOST} It reported: {why}"), now),
                None => self.fail(LINK_LOST, now),
            },
        }
        // `fail` emits no `CloseLink` for a closed link, but the write capture must still be
        // stopped.
        self.actions.push_back(SourceAction::CloseLink);
    }

    /// Handles a `FLUSHALL` or `FLUSHDB` on the source.
    pub fn on_flushed(&mut self, now: Now) {
        if self.state != SourceState::Preparing {
            self.fail("Data was flushed", now);
        }
    }

    /// Handles the executor's refusal to start the snapshot, to pause writes, or to propose the
    /// handoff (because the write pause has already expired). Nothing was appended to the log, so
    /// it is safe to abort the job.
    pub fn on_refused(&mut self, reason: &str, now: Now) {
        if self.state == SourceState::Deciding {
            self.enter(SourceState::Paused, now);
        }
        self.fail(reason, now);
    }

    /// Implements `CLUSTER CANCELSLOTMIGRATIONS`. Returns whether the job could still be cancelled.
    pub fn cancel(&mut self, now: Now) -> bool {
        let possible = self.is_cancellable();
        if possible {
            self.message.clear();
            self.abort(Ending::Cancelled, now);
        }
        possible
    }

    /// Test hook (`DEBUG SLOTMIGRATION PREVENT-PAUSE`): while on, the job stays in
    /// [`SourceState::WaitingToPause`] regardless of the lag.
    pub fn hold_pause(&mut self, on: bool, now: Now) {
        self.holds_pause = on;
        self.try_pause(now);
    }

    /// Changes [`Limits::backlog_bytes_max`].
    pub fn limit_backlog(&mut self, bytes_max: u64) {
        self.limits.backlog_bytes_max = bytes_max;
    }

    /// Ends a job whose target was allowed to claim the slots but has not done so. The caller must
    /// resume writes. Only valid under `durability async`, where a handoff is not final until the
    /// target claims the slots: see [`PlainMigrations`](crate::PlainMigrations).
    pub fn withdraw(&mut self, ending: Ending, message: &str, now: Now) {
        if self.state == SourceState::HandedOff && !self.forgetting {
            self.message = message.into();
            self.end(ending, now);
        }
    }

    /// Handles the loss of leadership, or of the certainty that this node still leads.
    pub fn on_leadership_lost(&mut self, now: Now) {
        if self.is_over() {
            return;
        }
        self.close_link();
        self.resume(now);
        self.message = "A failover occurred during slot export".into();
        self.enter(SourceState::Abandoned, now);
        self.actions
            .push_back(SourceAction::Finished(Ending::Failed));
    }

    fn deadline(&self) -> Option<(u64, &'static str)> {
        let limits = &self.limits;
        match self.state {
            SourceState::Connecting => Some((
                self.entered_ms + limits.handshake_timeout_ms,
                "Unable to connect to target node: timed out",
            )),
            SourceState::Authenticating => Some((
                self.entered_ms + limits.handshake_timeout_ms,
                "Target node did not respond to AUTH command",
            )),
            SourceState::Establishing => Some((
                self.entered_ms + limits.handshake_timeout_ms.min(limits.silence_timeout_ms),
                SILENT,
            )),
            SourceState::WaitingToSnapshot
            | SourceState::Snapshotting
            | SourceState::Streaming
            | SourceState::WaitingToPause => {
                Some((self.last_heard_ms + limits.silence_timeout_ms, SILENT))
            }
            SourceState::Pausing | SourceState::Paused => Some((
                self.paused_at_ms.unwrap_or(self.entered_ms) + limits.pause_timeout_ms,
                "Timed out before streaming completed",
            )),
            SourceState::Preparing
            | SourceState::Deciding
            | SourceState::HandedOff
            | SourceState::Aborting(_)
            | SourceState::Ended(_)
            | SourceState::Abandoned => None,
        }
    }

    fn ack_due(&self) -> Option<u64> {
        let quiet = matches!(
            self.state,
            SourceState::WaitingToSnapshot
                | SourceState::Snapshotting
                | SourceState::Streaming
                | SourceState::WaitingToPause
        );
        quiet.then(|| self.last_sent_ms + self.limits.ack_interval_ms)
    }

    /// Returns the monotonic time at which [`SourceJob::on_tick`] must next be called.
    pub fn poll_timeout(&self) -> Option<u64> {
        let deadline = self.deadline().map(|(at, _)| at);
        let time_limit = (self.state == SourceState::WaitingToPause)
            .then(|| self.entered_ms + self.limits.pause_escalation_delay_ms + 1000)
            .map(|first| first.max(self.last_sent_ms + 1000));
        [deadline, self.ack_due(), self.deliver_at_ms, time_limit]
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
        self.try_pause(now);
        if self.ack_due().is_some_and(|at| now.mono_ms >= at) {
            self.send(LinkMessage::Ack(Some(self.streamed)), now);
        }
        if self.deliver_at_ms.is_some_and(|at| now.mono_ms >= at)
            && let Some(handed_off) = self.handed_off.clone()
        {
            self.deliver_at_ms = None;
            self.actions.push_back(SourceAction::Deliver(handed_off));
        }
    }
}
