//! Manages all migration jobs of one node, and answers other shards' requests about them.
//!
//! [`Migrations`] keeps a mirror of the shard's [`ShardSlots`]: it receives the state when the node
//! becomes leader, and every record applied after that. It can therefore answer queries locally
//! from applied state.

use std::collections::{BTreeMap, VecDeque};

use holdfast_ids::{JobId, NodeId, ShardId, SlotRanges};

use crate::{
    ClaimAction, ClaimJob, GrantAction, GrantJob, JobOutcome, JobView, Limits, Now, Operation,
    Progress, ShardSlots, SlotEpochs, SlotRecord, SourceAction, SourceJob, SourceState, Staging,
    TargetAction, TargetJob, Unfinished,
};

/// Identifies a claim started with [`Migrations::claim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClaimId(pub u64);

/// Identifies a request from another shard's primary. Assigned by the driver and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// A request from one shard's primary to another's, sent over a separate connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Target to source: queries the job's outcome. Answered by [`Answer::Outcome`].
    Outcome(JobId),
    /// Source to target: the source has committed the transfer of the job's slots. The target
    /// replies [`Answer::Done`] once it has committed its ownership.
    HandedOff(JobId),
    /// Target to source, in a key-by-key (`SETSLOT`) migration: create a job for transferring these
    /// slots. Answered by [`Answer::Job`].
    Export {
        /// Slots that the source owns.
        slots: SlotRanges,
        target: ShardId,
        target_node: NodeId,
    },
    /// Target to source, in a key-by-key (`SETSLOT`) migration: commit the transfer of the job's
    /// slots. Answered by [`Answer::Done`].
    HandOff(JobId),
}

/// A primary's reply to a [`Request`]. It always reflects committed state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The job's final outcome. Never [`JobOutcome::Undecided`], because the source aborts an
    /// undecided job before it answers.
    Outcome(JobOutcome),
    Done,
    /// The job that was exported, and the epochs of its slots.
    Job(JobId, SlotEpochs),
}

/// An action that the driver performs for a node's jobs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// An action of a job for which this shard is the source.
    Source(JobId, SourceAction),
    /// An action of a job for which this shard is the target.
    Target(JobId, TargetAction),
    /// An action of the target's side of a key-by-key (`SETSLOT`) migration.
    Claim(ClaimId, ClaimAction),
    /// An action of the source's side of a key-by-key (`SETSLOT`) migration: propose a record or
    /// resume writes. The other `GrantAction`s never appear here: replies become [`Action::Reply`],
    /// and `Finished` is handled internally.
    Grant(JobId, GrantAction),
    /// Propose the record in this shard's log.
    Propose(SlotRecord),
    /// Send the answer or error for a request. Check the leader lease first, because a deposed
    /// leader's answer may be stale.
    Reply(RequestId, Result<Answer, String>),
}

/// The error message for a command that could not start a job.
pub type StartError = String;

const NOT_PRIMARY: &str = "Slot migration can only be used on primary nodes.";

#[derive(Clone, Debug, Default)]
struct Waiting {
    /// Outcome queries waiting for a proposed `Abort` to be applied.
    outcome: BTreeMap<JobId, Vec<RequestId>>,
    /// Requests from sources waiting for an `Adopt`.
    adoption: BTreeMap<JobId, Vec<RequestId>>,
    /// Requests from legacy migration targets waiting for an `Export`.
    export: BTreeMap<JobId, RequestId>,
    /// Requests from legacy migration targets waiting for a `HandOff`.
    hand_off: BTreeMap<JobId, Vec<RequestId>>,
}

/// The migration jobs of one node. See the crate documentation for the requirements on its driver.
#[derive(Clone, Debug, Default)]
pub struct Migrations {
    me: NodeId,
    limits: Limits,
    /// The applied slot state; `None` unless this node is its shard's primary.
    slots: Option<ShardSlots>,
    sources: BTreeMap<JobId, SourceJob>,
    targets: BTreeMap<JobId, TargetJob>,
    claims: BTreeMap<ClaimId, ClaimJob>,
    grants: BTreeMap<JobId, GrantJob>,
    waiting: Waiting,
    actions: VecDeque<Action>,
    next_claim: u64,
    /// Finished jobs, newest first.
    finished: VecDeque<JobView>,
    finished_max: usize,
}

impl Migrations {
    /// Creates a manager with no jobs that is not the leader. It retains the `finished_max` newest
    /// finished jobs for display (`cluster-slot-migration-log-max-len`).
    pub fn new(me: NodeId, limits: Limits, finished_max: usize) -> Self {
        Self {
            me,
            limits,
            finished_max,
            ..Self::default()
        }
    }

    /// Sets the limits for jobs started from now on.
    pub fn set_limits(&mut self, limits: Limits, finished_max: usize) {
        self.limits = limits;
        self.finished_max = finished_max;
        self.finished.truncate(finished_max);
    }

    /// Returns the shard's applied slot state, if this node is its primary.
    pub fn slots(&self) -> Option<&ShardSlots> {
        self.slots.as_ref()
    }

    /// Handles becoming the shard's primary, and resumes the jobs that previous primaries left
    /// unfinished. `slots` is the state after applying all entries from earlier terms.
    pub fn on_leadership(&mut self, slots: ShardSlots, now: Now) {
        self.on_leadership_lost(now);
        for unfinished in slots.unfinished() {
            match unfinished {
                Unfinished::AbortExport(job) => {
                    if let Some(export) = slots.exports().get(&job).cloned() {
                        let it = SourceJob::recover_export(job, export, self.me, self.limits, now);
                        self.sources.insert(job, it);
                    }
                }
                Unfinished::DeliverHandOff(job, handed_off) => {
                    self.deliver(job, handed_off, now);
                }
                Unfinished::AbortStaging(job) => {
                    if let Some(staging) = slots.stagings().get(&job).cloned() {
                        let it = TargetJob::recover(job, staging, self.me, self.limits, now);
                        self.targets.insert(job, it);
                    }
                }
                Unfinished::ResolveStaging(job, staging) => {
                    let it = TargetJob::recover(job, staging, self.me, self.limits, now);
                    self.targets.insert(job, it);
                }
                Unfinished::ResolveClaim(job, claim) => {
                    let it = ClaimJob::recover(job, claim, self.limits, now);
                    let id = self.next_claim_id();
                    self.claims.insert(id, it);
                }
            }
        }
        self.slots = Some(slots);
        self.collect(now);
    }

    /// Handles the loss of leadership, or of the certainty that this node still leads.
    pub fn on_leadership_lost(&mut self, now: Now) {
        for job in self.sources.values_mut() {
            job.on_leadership_lost(now);
        }
        for job in self.targets.values_mut() {
            job.on_leadership_lost(now);
        }
        for job in self.claims.values_mut() {
            job.on_leadership_lost();
        }
        for job in self.grants.values_mut() {
            job.on_leadership_lost();
        }
        self.collect(now);
        self.slots = None;
        let waiting = std::mem::take(&mut self.waiting);
        let all = waiting.outcome.into_values().flatten();
        let all = all.chain(waiting.adoption.into_values().flatten());
        let all = all.chain(waiting.export.into_values());
        for request in all.chain(waiting.hand_off.into_values().flatten()) {
            self.reply(request, Err(NOT_PRIMARY.into()));
        }
    }

    /// Applies a committed record from the log of the shard that this node leads.
    pub fn on_record(&mut self, record: &SlotRecord, now: Now) {
        let Some(slots) = &mut self.slots else { return };
        let result = slots.apply(record);
        let Some(job) = record.job() else { return };
        if let Some(it) = self.sources.get_mut(&job) {
            it.on_applied(record, &result, now);
        }
        if let Some(it) = self.targets.get_mut(&job) {
            it.on_applied(record, &result, now);
        }
        if let Some(it) = self.grants.get_mut(&job) {
            it.on_applied(record, &result);
        }
        for it in self.claims.values_mut() {
            it.on_applied(record, &result);
        }
        self.collect(now);
        let outcome = self.slots.as_ref().map(|slots| slots.outcome(job));
        if let Some(outcome) = outcome.filter(|&o| o != JobOutcome::Undecided) {
            for request in self.waiting.outcome.remove(&job).unwrap_or_default() {
                self.reply(request, Ok(Answer::Outcome(outcome)));
            }
        }
        if self.slots.as_ref().is_some_and(|s| s.has_settled(job)) {
            for request in self.waiting.adoption.remove(&job).unwrap_or_default() {
                self.reply(request, Ok(Answer::Done));
            }
        }
    }

    /// Starts a job (`CLUSTER MIGRATESLOTS`). `job` must be 20 fresh random bytes.
    pub fn start(
        &mut self,
        job: JobId,
        slots: SlotRanges,
        target: ShardId,
        target_node: NodeId,
        now: Now,
    ) -> Result<(), StartError> {
        let record = SlotRecord::Export {
            job,
            slots: slots.clone(),
            target,
            target_node,
        };
        let state = self.slots.as_ref().ok_or(NOT_PRIMARY)?;
        if state.all_importing().next().is_some() {
            return Err("Slots are being manually imported".into());
        }
        if state.all_migrating().next().is_some() {
            return Err("Slots are being manually migrated".into());
        }
        // Reject slots that a running job is already migrating. Skip jobs that have handed their
        // slots off and only wait for confirmation: if this shard owns those slots again, it may
        // migrate them again.
        let moves = |s: &&SourceJob| !s.is_over() && s.state() != SourceState::HandedOff;
        let running = self.sources.values().filter(moves);
        if let Some(slot) = running.filter_map(|s| s.slots().first_common(&slots)).min() {
            return Err(format!("I am already migrating slot {slot}."));
        }
        state.check(&record).map_err(|error| error.to_string())?;
        let it = SourceJob::new(job, slots, target, target_node, self.me, self.limits, now)
            .in_log_of(state.shard());
        self.sources.insert(job, it);
        self.collect(now);
        Ok(())
    }

    /// Returns whether any job is currently exporting slots.
    pub fn is_exporting(&self) -> bool {
        self.sources
            .values()
            .any(|s| !s.is_over() && s.state() != SourceState::HandedOff)
    }

    /// Returns whether any job is currently importing slots.
    pub fn is_importing(&self) -> bool {
        self.targets.values().any(|t| !t.is_over())
    }

    /// Implements `CLUSTER CANCELSLOTMIGRATIONS`. Fails if there is nothing to cancel.
    pub fn cancel_all(&mut self, now: Now) -> Result<(), StartError> {
        if !self.is_exporting() {
            return Err("No migrations ongoing".into());
        }
        for job in self.sources.values_mut() {
            job.cancel(now);
        }
        self.collect(now);
        Ok(())
    }

    /// Handles `ESTABLISH` from a source. `epochs` has an entry for each slot. A returned error is
    /// the reply; otherwise the reply comes as [`TargetAction::ReplyEstablish`].
    pub fn establish(
        &mut self,
        job: JobId,
        slots: SlotRanges,
        source: ShardId,
        source_node: NodeId,
        epochs: SlotEpochs,
        now: Now,
    ) -> Result<(), StartError> {
        let record = SlotRecord::Stage {
            job,
            slots: slots.clone(),
            source,
            source_node,
            epochs: epochs.clone(),
        };
        let state = self.slots.as_ref().ok_or(NOT_PRIMARY)?;
        if state.all_importing().next().is_some() {
            return Err("Slots are being manually imported".into());
        }
        if state.all_migrating().next().is_some() {
            return Err("Slots are being manually migrated".into());
        }
        let running = self.targets.values().filter(|t| !t.is_over());
        if self.targets.contains_key(&job)
            || running
                .filter_map(|t| t.slots().first_common(&slots))
                .min()
                .is_some()
        {
            // A shard exports a slot in one job at a time, so it has ended one of the two. If the
            // running job's link broke silently, it would block retries until its timeout.
            for it in self.targets.values_mut() {
                let overlaps = it.slots().first_common(&slots).is_some();
                if overlaps && it.job() != job && it.source() == source {
                    it.fail("The source has started another migration of the slots", now);
                }
            }
            self.collect(now);
            return Err(
                "Slot is already being imported on the target by a different migration".into(),
            );
        }
        state.check(&record).map_err(|error| error.to_string())?;
        let staging = Staging {
            slots,
            source,
            source_node,
            epochs,
            staged: None,
        };
        let it = TargetJob::new(job, staging, self.me, self.limits, now).in_log_of(state.shard());
        self.targets.insert(job, it);
        self.collect(now);
        Ok(())
    }

    /// Takes over slots in a legacy migration (`CLUSTER SETSLOT … NODE <this node>`). The command's
    /// reply comes as [`ClaimAction::Finished`].
    pub fn claim(
        &mut self,
        slots: SlotRanges,
        source: ShardId,
        now: Now,
    ) -> Result<ClaimId, StartError> {
        if self.slots.is_none() {
            return Err(NOT_PRIMARY.into());
        }
        let mut running = self.claims.values();
        if running.any(|c| c.slots().first_common(&slots).is_some()) {
            return Err("The slot is already being taken over".into());
        }
        let id = self.next_claim_id();
        self.claims
            .insert(id, ClaimJob::new(slots, source, self.limits));
        self.collect(now);
        Ok(id)
    }

    fn next_claim_id(&mut self) -> ClaimId {
        self.next_claim += 1;
        ClaimId(self.next_claim)
    }

    /// Handles a request from another shard's primary. `fresh` must be 20 fresh random bytes, used
    /// as the ID if a job is created. Exactly one [`Action::Reply`] always follows.
    pub fn on_request(&mut self, id: RequestId, request: Request, fresh: JobId, now: Now) {
        let Some(slots) = &self.slots else {
            self.reply(id, Err(NOT_PRIMARY.into()));
            return;
        };
        match request {
            Request::Outcome(job) => match slots.outcome(job) {
                JobOutcome::Undecided => {
                    let waiting = self.waiting.outcome.entry(job).or_default();
                    waiting.push(id);
                    if waiting.len() == 1 {
                        self.actions
                            .push_back(Action::Propose(SlotRecord::Abort { job }));
                    }
                }
                decided => self.reply(id, Ok(Answer::Outcome(decided))),
            },
            Request::HandedOff(job) => {
                if slots.has_settled(job) {
                    self.reply(id, Ok(Answer::Done));
                    return;
                }
                self.waiting.adoption.entry(job).or_default().push(id);
                if let Some(it) = self.targets.get_mut(&job) {
                    it.on_told_handed_off(now);
                }
                for it in self.claims.values_mut() {
                    if it.job() == Some(job) {
                        it.on_told_handed_off();
                    }
                }
            }
            Request::Export {
                slots: ranges,
                target,
                target_node,
            } => {
                let record = SlotRecord::Export {
                    job: fresh,
                    slots: ranges.clone(),
                    target,
                    target_node,
                };
                if let Err(error) = slots.check(&record) {
                    self.reply(id, Err(error.to_string()));
                    return;
                }
                let it = GrantJob::new(fresh, ranges, target, target_node, self.limits, now);
                self.grants.insert(fresh, it);
                self.waiting.export.insert(fresh, id);
            }
            Request::HandOff(job) => match self.grants.get_mut(&job) {
                Some(it) => {
                    self.waiting.hand_off.entry(job).or_default().push(id);
                    it.on_hand_off_requested();
                }
                None => match slots.outcome(job) {
                    JobOutcome::HandedOff => self.reply(id, Ok(Answer::Done)),
                    JobOutcome::Undecided | JobOutcome::Aborted => {
                        self.reply(id, Err("No such hand-off".into()));
                    }
                },
            },
        }
        self.collect(now);
    }

    fn reply(&mut self, request: RequestId, answer: Result<Answer, String>) {
        self.actions.push_back(Action::Reply(request, answer));
    }

    fn deliver(&mut self, job: JobId, handed_off: crate::HandedOff, now: Now) {
        let it = SourceJob::recover_handed_off(job, handed_off, self.me, self.limits, now);
        self.sources.insert(job, it);
    }

    /// Passes an event to the source job with this ID, if it exists.
    pub fn source(&mut self, job: JobId, now: Now, event: impl FnOnce(&mut SourceJob)) {
        if let Some(it) = self.sources.get_mut(&job) {
            event(it);
            self.collect(now);
        }
    }

    /// Passes an event to the target job with this ID, if it exists.
    pub fn target(&mut self, job: JobId, now: Now, event: impl FnOnce(&mut TargetJob)) {
        if let Some(it) = self.targets.get_mut(&job) {
            event(it);
            self.collect(now);
        }
    }

    /// Passes an event to the claim with this ID, if it exists.
    pub fn on_claim(&mut self, id: ClaimId, now: Now, event: impl FnOnce(&mut ClaimJob)) {
        if let Some(it) = self.claims.get_mut(&id) {
            event(it);
            self.collect(now);
        }
    }

    /// Passes an event to the source-side job of a key-by-key (`SETSLOT`) migration with this ID,
    /// if it exists.
    pub fn on_grant(&mut self, job: JobId, now: Now, event: impl FnOnce(&mut GrantJob)) {
        if let Some(it) = self.grants.get_mut(&job) {
            event(it);
            self.collect(now);
        }
    }

    /// Returns the slots of a running claim.
    pub fn claim_slots(&self, id: ClaimId) -> Option<&SlotRanges> {
        self.claims.get(&id).map(ClaimJob::slots)
    }

    /// Returns a running source job.
    pub fn source_job(&self, job: JobId) -> Option<&SourceJob> {
        self.sources.get(&job)
    }

    /// Handles a `FLUSHALL` or `FLUSHDB` on this node.
    pub fn on_flushed(&mut self, now: Now) {
        for job in self.sources.values_mut() {
            job.on_flushed(now);
        }
        for job in self.targets.values_mut() {
            job.on_flushed(now);
        }
        self.collect(now);
    }

    /// Moves the jobs' actions into the shared queue, and finished jobs into `finished`.
    fn collect(&mut self, now: Now) {
        for (&job, it) in &mut self.sources {
            while let Some(action) = it.poll_action() {
                self.actions.push_back(Action::Source(job, action));
            }
        }
        for (&job, it) in &mut self.targets {
            while let Some(action) = it.poll_action() {
                self.actions.push_back(Action::Target(job, action));
            }
        }
        for (&id, it) in &mut self.claims {
            while let Some(action) = it.poll_action() {
                self.actions.push_back(Action::Claim(id, action));
            }
        }
        let mut handed_off = Vec::new();
        for (&job, it) in &mut self.grants {
            while let Some(action) = it.poll_action() {
                match action {
                    GrantAction::ReplyExport(answer) => {
                        if let Some(request) = self.waiting.export.remove(&job) {
                            let slots = self.slots.as_ref();
                            let epochs = slots
                                .and_then(|s| Some(s.epochs_of(&s.exports().get(&job)?.slots)));
                            let answer =
                                answer.map(|job| Answer::Job(job, epochs.unwrap_or_default()));
                            self.actions.push_back(Action::Reply(request, answer));
                        }
                    }
                    GrantAction::ReplyHandOff(answer) => {
                        let answer = answer.map(|()| Answer::Done);
                        for request in self.waiting.hand_off.remove(&job).unwrap_or_default() {
                            self.actions
                                .push_back(Action::Reply(request, answer.clone()));
                        }
                    }
                    GrantAction::Finished(outcome) => {
                        handed_off.extend(outcome.map(|outcome| (job, outcome)));
                    }
                    other => self.actions.push_back(Action::Grant(job, other)),
                }
            }
        }
        self.grants.retain(|_, it| !it.is_over());
        self.claims.retain(|_, it| !it.is_over());
        let over: Vec<JobView> = (self.sources.values().filter(|s| s.is_over()))
            .map(SourceJob::view)
            .chain(
                self.targets
                    .values()
                    .filter(|t| t.is_over())
                    .map(TargetJob::view),
            )
            .collect();
        for view in over {
            self.finished.push_front(view);
        }
        self.finished.truncate(self.finished_max);
        self.sources.retain(|_, it| !it.is_over());
        self.targets.retain(|_, it| !it.is_over());
        if !handed_off.is_empty() {
            for (job, outcome) in handed_off {
                self.deliver(job, outcome, now);
            }
            self.collect(now);
        }
    }

    /// Returns the next action. After every event, call this until it returns `None`.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns the monotonic time at which [`Migrations::on_tick`] must next be called.
    pub fn poll_timeout(&self) -> Option<u64> {
        let sources = self.sources.values().filter_map(SourceJob::poll_timeout);
        let targets = self.targets.values().filter_map(TargetJob::poll_timeout);
        let claims = self.claims.values().filter_map(ClaimJob::poll_timeout);
        let grants = self.grants.values().filter_map(GrantJob::poll_timeout);
        sources.chain(targets).chain(claims).chain(grants).min()
    }

    pub fn on_tick(&mut self, now: Now) {
        for job in self.sources.values_mut() {
            job.on_tick(now);
        }
        for job in self.targets.values_mut() {
            job.on_tick(now);
        }
        for job in self.claims.values_mut() {
            job.on_tick(now);
        }
        for job in self.grants.values_mut() {
            job.on_tick(now);
        }
        self.collect(now);
    }

    /// Implements `CLUSTER GETSLOTMIGRATIONS`: running jobs, then finished ones, each newest first.
    pub fn views(&self) -> Vec<JobView> {
        let mut running: Vec<JobView> = (self.sources.values().map(SourceJob::view))
            .chain(self.targets.values().map(TargetJob::view))
            .collect();
        running.sort_by(|a, b| b.create_time.cmp(&a.create_time).then(a.job.cmp(&b.job)));
        running.extend(self.finished.iter().cloned());
        running
    }
}

/// Returns the shard's import jobs as shown on a follower, which does not drive them.
pub fn followed_views(slots: &ShardSlots) -> Vec<JobView> {
    let stagings = slots.stagings().iter();
    stagings
        .map(|(&job, staging)| JobView {
            job,
            operation: Operation::Import,
            slots: staging.slots.clone(),
            nodes: None,
            create_time: 0,
            last_update_time: 0,
            last_ack_time: 0,
            state: "occurring-on-primary",
            message: String::new(),
            remaining_bytes: 0,
            progress: Progress::default(),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Migrates a slot from node 1 (shard 1) to node 2 (shard 2), and returns whether each owns it
    /// afterwards. `heard` holds the shard IDs of the source and the target, each as the other side
    /// has learned it from the cluster bus.
    fn owners_after_move(heard: [u8; 2]) -> [bool; 2] {
        let now = Now {
            mono_ms: 0,
            unix_s: 0,
        };
        let (job, slots) = (JobId([9; 20]), SlotRanges::single(7));
        let [source_shard, target_shard] = heard.map(|n| ShardId([n; 20]));
        let [mut source, mut target] = [1, 2].map(|n| {
            let mut node = Migrations::new(NodeId([n; 20]), Limits::default(), 10);
            node.on_leadership(ShardSlots::new(ShardId([n; 20])), now);
            node
        });
        let assign = SlotRecord::Assign {
            slots: slots.clone(),
            taken: 1,
        };
        source.on_record(&assign, now);
        let started = source.start(job, slots.clone(), target_shard, target.me, now);
        assert_eq!(started, Ok(()));
        while let Some(action) = source.poll_action().or_else(|| target.poll_action()) {
            match action {
                Action::Source(_, action) => match action {
                    SourceAction::Propose(record) => source.on_record(&record, now),
                    SourceAction::Connect(_) => source.source(job, now, |it| it.on_connected(now)),
                    SourceAction::Establish => {
                        let (slots, epochs) = (slots.clone(), SlotEpochs::default());
                        let begun =
                            target.establish(job, slots, source_shard, source.me, epochs, now);
                        assert_eq!(begun, Ok(()));
                    }
                    SourceAction::BeginSnapshot => source.source(job, now, |it| {
                        it.on_snapshot_begun(0, now);
                        it.on_snapshot_progress(0, true, now);
                    }),
                    SourceAction::Send(message) => {
                        target.target(job, now, |it| it.on_message(message, 0, now));
                    }
                    SourceAction::Pause => source.source(job, now, |it| it.on_paused(0, now)),
                    SourceAction::CloseLink => target.target(job, now, |it| it.on_link_down(now)),
                    _ => {}
                },
                Action::Target(_, action) => match action {
                    TargetAction::Propose(record) => target.on_record(&record, now),
                    TargetAction::ReplyEstablish(reply) => {
                        source.source(job, now, |it| it.on_establish_reply(reply, now));
                    }
                    TargetAction::Send(message) => {
                        source.source(job, now, |it| it.on_message(message, now));
                    }
                    TargetAction::CloseLink => {
                        source.source(job, now, |it| it.on_link_down("closed", now));
                    }
                    _ => {}
                },
                other => panic!("{other:?}"),
            }
        }
        [source, target].map(|node| node.slots().is_some_and(|slots| slots.owns(7)))
    }

    #[test]
    fn a_retry_ends_the_import_that_its_source_has_given_up() {
        let now = Now {
            mono_ms: 0,
            unix_s: 0,
        };
        let mut target = Migrations::new(NodeId([2; 20]), Limits::default(), 10);
        target.on_leadership(ShardSlots::new(ShardId([2; 20])), now);
        // The job, its source, and the job that is staged afterwards.
        for (job, source, staged) in [
            (1, 1, Some(1)),
            (1, 1, Some(1)),
            (2, 3, Some(1)),
            (3, 1, None),
            (4, 1, Some(4)),
        ] {
            let (shard, node) = (ShardId([source; 20]), NodeId([source; 20]));
            let (slots, epochs) = (SlotRanges::single(7), SlotEpochs::default());
            let _ = target.establish(JobId([job; 20]), slots, shard, node, epochs, now);
            while let Some(action) = target.poll_action() {
                if let Action::Target(_, TargetAction::Propose(record)) = action {
                    target.on_record(&record, now);
                }
            }
            let found = target.slots().unwrap().stagings().keys().next();
            assert_eq!(found.map(|it| it.0[0]), staged, "job {job}");
        }
    }

    /// A migration must fail if either side has a stale shard ID for its peer. Otherwise, if the
    /// link broke right after the source committed the handoff, one side would ask the wrong shard
    /// about the job. That shard would not know the job, and the keys would be deleted.
    #[test]
    fn stale_peer_shard_id_prevents_handoff() {
        assert_eq!(owners_after_move([1, 2]), [false, true]);
        for heard in [[3, 2], [1, 3]] {
            assert_eq!(owners_after_move(heard), [true, false], "{heard:?}");
        }
    }
}
