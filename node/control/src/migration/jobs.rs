//! The control thread task that runs this node's slot migration jobs. It owns the [`Migrations`]
//! state machine and performs its actions.
//!
//! All events arrive through one queue of [`Input`]s: from the executor, migration links, other
//! shards' replies and client commands. Actions are performed in order, and each request to the
//! executor is awaited before the next action.
//!
//! This file contains the event loop. The submodules are:
//!
//! - `handle`: the interface for the rest of the node.
//! - `client_commands`: operator commands.
//! - `source`, `target`: outgoing and incoming migrations.
//! - `setslot`: legacy migration with `CLUSTER SETSLOT`.
//! - `questions`: requests between primaries about jobs.
//! - `summary`: the jobs as `HOLDFAST REPORT` lists them.

mod client_commands;
mod handle;
mod questions;
mod setslot;
mod source;
mod summary;
mod target;

use super::exec::ExecEvent;
use super::exports::{ExportEvent, Exports};
use super::link::LinkEvent;
use super::task::{TaskContext, now_after, wait_limit};
use crate::peers::Credentials;
use crate::peers::directory::SharedDirectory;
use crate::reply::encode;
use bytes::Bytes;
pub use handle::Migration;
use holdfast_executor::mailbox::{DeferredToken, ToExecutor};
use holdfast_executor::requests::{Ask, ProposeSlots};
use holdfast_ids::{JobId, NodeId, ShardId};
use holdfast_resp::Proto;
use holdfast_shard::entry::Level;
use holdfast_slot_migration::{
    Action, ClaimId, JobOutcome, Limits, LinkMessage, Migrations, Now, RequestId, SlotEpochs,
    SlotRecord,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Instant;
pub use summary::Jobs;
use tokio::sync::{mpsc, oneshot};

/// How long a command waits for first contact with the node that it names. Shorter than the
/// source's handshake timeout.
const FIRST_CONTACT_TIMEOUT_MS: u64 = 3000;

/// The error returned while the target shard has a member that does not support slot epochs.
const OLDER_MEMBER: &str = "The target shard has a member of an older version that does not \
     support slot epochs: try again when all of its members have been upgraded";

/// An event for the migration task.
#[derive(Debug)]
pub enum Input {
    Exec(ExecEvent),
    /// A client command that needs a reply.
    Command {
        token: DeferredToken,
        argv: Vec<Bytes>,
        proto: Proto,
    },
    Export(JobId, ExportEvent),
    /// The result of notifying the target shard of a hand-off.
    Delivered(JobId, Result<(), String>),
    /// The source shard's reply to a request for a job's outcome.
    Answered(JobId, Result<JobOutcome, String>),
    /// The source shard does not know the job's outcome, because it was rebuilt after the job
    /// began.
    Unsure(JobId),
    /// The source shard's reply to a request that this node sent to claim a slot
    /// (`SETSLOT … NODE`).
    Claimed(ClaimId, ClaimAnswer),
    /// `SETSLOT … NODE <this node>`.
    Take {
        slot: u16,
        /// The slot's current owner, according to the cluster bus.
        from: NodeId,
        done: oneshot::Sender<Result<(), String>>,
    },
    /// `SETSLOT … NODE <another node>`.
    Give {
        slot: u16,
        done: oneshot::Sender<Result<(), String>>,
    },
    /// New values for the limits, the job history length and the credentials.
    Configure(Limits, usize, Credentials),
    /// Asks for a summary of the jobs.
    Summarize(oneshot::Sender<Jobs>),
}

/// The source shard's reply to a request that this node sent to claim a slot (`SETSLOT … NODE`).
#[derive(Debug)]
pub enum ClaimAnswer {
    /// The reply to `Request::Export`.
    Exported(Result<(JobId, SlotEpochs), String>),
    /// The reply to `Request::HandOff`.
    HandedOff(Result<(), String>),
    /// The reply to `Request::Outcome`.
    Outcome(Result<JobOutcome, String>),
}

/// A client command, with the deadline until which it may be deferred.
struct PendingCommand {
    token: DeferredToken,
    argv: Vec<Bytes>,
    proto: Proto,
    until_ms: u64,
}

/// Sends the results of background operations back to the task. The sender is weak, so that the
/// task can exit when the node gets a new id and starts a new task.
#[derive(Clone)]
struct Outcomes(mpsc::WeakUnboundedSender<Input>);

impl Outcomes {
    /// Discards the input if the task has exited.
    fn send(&self, input: Input) {
        if let Some(tx) = self.0.upgrade() {
            let _ = tx.send(input);
        }
    }
}

struct Task {
    cx: TaskContext,
    /// The cluster topology, kept up to date by the bus driver.
    directory: SharedDirectory,
    /// Whether the shard was rebuilt from this node (`rebuild-shard`). Needed for logs rebuilt by
    /// older versions, which lack the [`SlotRecord::Rebuilt`] record.
    is_rebuilt: bool,
    tx: Outcomes,
    jobs: Migrations,
    /// Identifies the current period in which this node leads its shard, as last reported to
    /// `jobs`. `None` if this node is not the leader.
    leadership: Option<u64>,
    started: Instant,
    exports: Exports,
    /// Commands that are deferred because they name a node that has not yet reported whether it is
    /// durable. At most one per client.
    unheard: Vec<PendingCommand>,
    /// Clients whose `ESTABLISH` is waiting for its job to start.
    establishing: BTreeMap<JobId, DeferredToken>,
    /// Pending requests from other primaries: the reply token and, for an outcome request, the job.
    asking: BTreeMap<RequestId, (DeferredToken, Option<JobId>)>,
    taking: BTreeMap<ClaimId, oneshot::Sender<Result<(), String>>>,
    claim_sources: BTreeMap<ClaimId, NodeId>,
    /// Import jobs that were already recorded in the log when this node became leader.
    inherited: BTreeSet<JobId>,
    next_request: u64,
}

/// Logs a warning if the target shard has a single voter, since one disk failure would lose the
/// slots. `info` is the `INFO durability` output of a member of that shard.
fn warn_of_one_voter(job: JobId, info: &str) {
    if info.lines().any(|line| line == "durability_voters:1") {
        tracing::warn!(
            "Slot migration {job}: the target shard has one voter, so the slots will be stored on \
             a single disk"
        );
    }
}

impl Task {
    fn new(
        cx: TaskContext,
        directory: SharedDirectory,
        is_rebuilt: bool,
        tx: &mpsc::UnboundedSender<Input>,
    ) -> Task {
        let tx = Outcomes(tx.downgrade());
        let events = tx.clone();
        Task {
            jobs: Migrations::new(cx.me, cx.limits, cx.log_max),
            cx,
            directory,
            is_rebuilt,
            tx,
            leadership: None,
            started: Instant::now(),
            exports: Exports::new(move |job, event| events.send(Input::Export(job, event))),
            unheard: Vec::new(),
            establishing: BTreeMap::new(),
            asking: BTreeMap::new(),
            taking: BTreeMap::new(),
            claim_sources: BTreeMap::new(),
            inherited: BTreeSet::new(),
            next_request: 0,
        }
    }

    fn now(&self) -> Now {
        now_after(self.started.elapsed())
    }

    async fn run(mut self, mut rx: mpsc::UnboundedReceiver<Input>) {
        loop {
            let is_polling = !self.exports.running.is_empty() || !self.unheard.is_empty();
            let wait = wait_limit(self.now(), self.jobs.poll_timeout(), is_polling);
            match tokio::time::timeout(wait, rx.recv()).await {
                Ok(None) => return self.end().await,
                Ok(Some(input)) => self.on_input(input).await,
                Err(_) => {}
            }
            for asked in std::mem::take(&mut self.unheard) {
                self.take_command(asked).await;
            }
            self.look();
            let now = self.now();
            if self.jobs.poll_timeout().is_some_and(|at| at <= now.mono_ms) {
                self.jobs.on_tick(now);
            }
            self.drive().await;
        }
    }

    /// Fails all deferred commands once the last handle has been dropped.
    async fn end(self) {
        for asked in &self.unheard {
            let error = "ERR This node has been reset".into();
            self.answer(asked.token, Err(error)).await;
        }
    }

    /// Reports each running job's streamed and unacknowledged byte counts to its state machine.
    fn look(&mut self) {
        let now = self.now();
        for (&job, running) in &self.exports.running {
            let streamed = running.flow.streamed.load(Ordering::Relaxed);
            let executed = running.flow.executed.load(Ordering::Relaxed);
            self.jobs.source(job, now, |it| {
                it.on_streamed(streamed, streamed.saturating_sub(executed), now);
            });
        }
    }

    async fn on_input(&mut self, input: Input) {
        let now = self.now();
        match input {
            Input::Exec(event) => self.on_exec(event),
            Input::Command { token, argv, proto } => {
                if let Err(why) = self.check_pairing(&argv).await {
                    return self.answer(token, Err(format!("ERR {why}"))).await;
                }
                let until_ms = now.mono_ms + FIRST_CONTACT_TIMEOUT_MS;
                let asked = PendingCommand {
                    token,
                    argv,
                    proto,
                    until_ms,
                };
                self.take_command(asked).await;
            }
            Input::Export(job, ExportEvent::Link(event)) => self.on_link(job, event),
            Input::Export(job, ExportEvent::Snapshot(step)) => {
                self.look();
                self.jobs.source(job, now, |it| {
                    it.on_snapshot_progress(step.keys, step.done, now)
                });
            }
            Input::Delivered(job, result) => {
                self.jobs.source(job, now, |it| it.on_delivery(result, now));
            }
            Input::Answered(job, answer) => {
                let answer = self.validate_outcome(job, answer);
                self.jobs.target(job, now, |it| it.on_answer(answer, now));
            }
            Input::Unsure(job) => {
                self.quarantine_staged_keys(job).await;
                let answer =
                    Err("it has since been rebuilt, and its log may lack the decision".into());
                self.jobs.target(job, now, |it| it.on_answer(answer, now));
            }
            Input::Claimed(id, ClaimAnswer::Exported(result)) => {
                let logs_epochs = self.logs_epochs().await;
                let knows = |(_, epochs): &(JobId, SlotEpochs)| logs_epochs || epochs.are_least();
                let result = result.and_then(|exported| match knows(&exported) {
                    true => Ok(exported),
                    false => Err(OLDER_MEMBER.into()),
                });
                self.jobs.on_claim(id, now, |it| it.on_exported(result));
            }
            Input::Claimed(id, ClaimAnswer::HandedOff(result)) => {
                self.jobs
                    .on_claim(id, now, |it| it.on_hand_off(result, now))
            }
            Input::Claimed(id, ClaimAnswer::Outcome(result)) => {
                self.jobs.on_claim(id, now, |it| it.on_answer(result, now))
            }
            Input::Take { slot, from, done } => match self.check_move(None).await {
                Ok(()) => self.take(slot, from, done),
                Err(why) => drop(done.send(Err(why.into()))),
            },
            Input::Give { slot, done } => {
                let owns = self.jobs.slots().map(|slots| slots.owns(slot));
                // The requester may have given up.
                let _ = done.send(match owns {
                    None => Err("Please use SETSLOT only with masters.".into()),
                    Some(false) => Ok(()),
                    Some(true) => Err(
                        "Assign the slot on its new owner first, so that it takes the slot over"
                            .into(),
                    ),
                });
            }
            // The requester may have given up.
            Input::Summarize(done) => drop(done.send(self.summary())),
            Input::Configure(limits, log_max, credentials) => {
                self.jobs.set_limits(limits, log_max);
                self.cx.credentials = credentials;
            }
        }
    }

    fn on_exec(&mut self, event: ExecEvent) {
        let now = self.now();
        match event {
            ExecEvent::Leadership(Some((number, slots))) => {
                self.leadership = Some(number);
                self.inherited = slots.stagings().keys().copied().collect();
                self.jobs.on_leadership(*slots, now);
            }
            ExecEvent::Leadership(None) => {
                self.leadership = None;
                self.jobs.on_leadership_lost(now);
            }
            ExecEvent::Record(record) => self.jobs.on_record(&record, now),
            ExecEvent::Message(job, message, executed) => {
                self.jobs
                    .target(job, now, |it| it.on_message(message, executed, now));
            }
            ExecEvent::Executed(job, executed) => {
                self.jobs
                    .target(job, now, |it| it.on_committed(executed, now));
            }
            ExecEvent::DataError(job, error) => {
                self.jobs
                    .target(job, now, |it| it.on_data_error(&error, now));
            }
            ExecEvent::LinkClosed(job) => self.jobs.target(job, now, |it| it.on_link_down(now)),
            ExecEvent::ExportEnded(job, why) => {
                self.jobs.source(job, now, |it| it.on_refused(why, now));
            }
            ExecEvent::Flushed => self.jobs.on_flushed(now),
            // Not needed in a durable shard, where the log records all slot changes.
            ExecEvent::Notice(_) | ExecEvent::Resynced => {}
        }
    }

    fn on_link(&mut self, job: JobId, event: LinkEvent) {
        let now = self.now();
        if let LinkEvent::Message(LinkMessage::Ack(Some(executed))) = &event
            && let Some(running) = self.exports.running.get(&job)
        {
            let flow = &running.flow;
            flow.executed.fetch_max(*executed, Ordering::Relaxed);
        }
        self.look();
        self.jobs.source(job, now, |it| event.apply(it, now));
    }

    /// Performs all pending actions of the jobs.
    async fn drive(&mut self) {
        while let Some(action) = self.jobs.poll_action() {
            match action {
                Action::Propose(record) => self.propose(record).await,
                Action::Source(job, action) => self.drive_source(job, action).await,
                Action::Target(job, action) => self.drive_target(job, action).await,
                Action::Claim(id, action) => self.drive_claim(id, action).await,
                Action::Grant(job, action) => self.drive_grant(job, action).await,
                Action::Reply(id, answer) => {
                    if let Some((token, job)) = self.asking.remove(&id) {
                        self.answer_peer(token, job, answer).await;
                    }
                }
            }
        }
    }

    /// Proposes a record. If leadership has been lost, the jobs are notified by a separate event.
    async fn propose(&self, record: SlotRecord) {
        self.leading(ProposeSlots(self.leadership, record)).await;
    }

    /// Runs an executor request that is only valid while this node is still the leader that `jobs`
    /// takes it to be. Returns `None` if that period of leadership has ended.
    async fn leading<T>(&self, ask: impl Ask<Answer = Option<T>>) -> Option<T> {
        // If the executor has exited, this node is no longer the leader.
        self.cx.executor.run(ask).await.ok().flatten()
    }

    async fn answer(&self, token: DeferredToken, result: Result<Vec<u8>, String>) {
        let bytes = result.unwrap_or_else(|error| encode(Err(error)));
        let reply = ToExecutor::Reply { token, bytes };
        // If the executor has exited, no client is waiting.
        let _ = self.cx.executor.send(reply).await;
    }

    /// Returns whether every member of the shard supports slot epochs.
    async fn logs_epochs(&self) -> bool {
        let executor = &self.cx.executor;
        let logs = executor.read(|ex| ex.core.shard.journal.level() >= Some(Level::UNITS));
        logs.await.unwrap_or(false)
    }

    /// Returns whether `node` is known to be durable, that is, to have a log.
    fn has_log(&self, node: NodeId) -> bool {
        self.directory.get().has_log(node) == Some(true)
    }

    /// Returns whether `node` is known to be a durable member of `shard`.
    ///
    /// A job checks this for its peer once all data has been transferred, because the peer may have
    /// moved to another shard just before the job began. The job would then have recorded the wrong
    /// shard. If that shard were later asked for the job's outcome, it would not know the job, and
    /// its answer would be taken as an abort.
    ///
    /// The check can miss a move that the bus has not reported yet. Source and target therefore
    /// also exchange their shard IDs on the link, unless one of them runs an older version. See
    /// [`LinkMessage`].
    fn is_member(&self, node: NodeId, shard: ShardId) -> bool {
        let directory = self.directory.get();
        let peer = directory.peer(node);
        peer.is_some_and(|peer| peer.shard == shard) && self.has_log(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::directory::{Directory, Peer};
    use holdfast_executor::executor::ConnId;
    use holdfast_executor::mailbox::{Wake, executor_queue};
    use holdfast_ids::SlotRanges;
    use holdfast_slot_migration::{ShardSlots, SourceAction};

    /// Slots must migrate only to a target that is known to have a log. A target without a log
    /// would drop the only copy of the keys if the link failed after the hand-off.
    #[tokio::test]
    async fn slots_migrate_only_to_known_durable_targets() {
        let (executor, mut inbox) = executor_queue(Wake::Channel);
        let (tx, _inputs) = mpsc::unbounded_channel();
        let other = NodeId([2; 20]);
        let cx = TaskContext {
            me: NodeId([1; 20]),
            executor,
            credentials: Credentials::default(),
            limits: Limits::default(),
            log_max: 1,
        };
        let directory = SharedDirectory::default();
        let know = |has_log, shard| {
            let peer = Peer {
                node: other,
                shard: ShardId([shard; 20]),
                host: "h".into(),
                port: 1,
                tls_port: 0,
                primary: true,
                has_log,
                shard_is_guessed: false,
            };
            directory.set(Directory::new(vec![peer], &[]));
        };
        let mut task = Task::new(cx, directory.clone(), false, &tx);
        let mut slots = ShardSlots::new(ShardId([1; 20]));
        let all = SlotRecord::Assign {
            slots: SlotRanges::all(),
            taken: 1,
        };
        assert!(slots.apply(&all).is_ok());
        let now = task.now();
        task.jobs.on_leadership(slots, now);

        let line = format!("CLUSTER MIGRATESLOTS SLOTSRANGE 0 5 NODE {other}");
        for (has_log, until_ms, expect) in [
            (None, u64::MAX, ""),
            (None, 0, "-ERR Node 02"),
            (Some(false), u64::MAX, "-ERR The target node is not"),
            (Some(true), u64::MAX, "+OK"),
        ] {
            know(has_log, 2);
            let words = line.split(' ').map(str::as_bytes);
            let argv: Vec<Bytes> = words.map(Bytes::copy_from_slice).collect();
            let conn = ConnId {
                index: 0,
                serial: 0,
            };
            let asked = PendingCommand {
                token: DeferredToken { conn, seq: 0 },
                argv,
                proto: Proto::Resp2,
                until_ms,
            };
            task.take_command(asked).await;
            let reply = match inbox.try_next() {
                Some(ToExecutor::Reply { bytes, .. }) => bytes,
                _ => Vec::new(),
            };
            let reply = String::from_utf8_lossy(&reply);
            assert!(reply.starts_with(expect), "{has_log:?}: {reply}");
            assert_eq!(reply.is_empty(), expect.is_empty(), "{has_log:?}: {reply}");
        }
        assert_eq!(task.unheard.len(), 1, "the first one waits");

        // The target node has since moved to another shard.
        know(Some(true), 3);
        let job = task.jobs.views()[0].job;
        let decision = SourceAction::Propose(SlotRecord::HandOff { job });
        task.drive_source(job, decision).await;
        assert!(inbox.try_next().is_none(), "nothing is proposed");
        assert_eq!(task.jobs.views()[0].state, "failed");
    }
}
