//! Performs the actions of outgoing migration jobs.

use super::questions::done_of;
use super::{Input, Running, Task, warn_of_one_voter};
use crate::migration::commands;
use crate::migration::exec::PauseId;
use crate::migration::link::Link;
use crate::migration::peer::call;
use crate::migration::snapshot::pump;
use holdfast_executor::requests::{
    BeginExport, EndExport, PauseSlots, ProposeSlots, ReleaseHandedOff, ResumeSlots,
};
use holdfast_ids::JobId;
use holdfast_slot_migration::{
    Now, Request, SlotRecord, SourceAction, SourceState, encode_command,
};
use std::sync::Arc;
use std::time::Duration;

impl Task {
    pub(super) async fn drive_source(&mut self, job: JobId, action: SourceAction) {
        let now = self.now();
        match action {
            SourceAction::Propose(record) => self.propose_as_source(job, record, now).await,
            SourceAction::Connect(node) => {
                let Some(peer) = self.cx.directory.get().peer(node).cloned() else {
                    self.jobs
                        .source(job, now, |it| it.on_link_down("target node not found", now));
                    return;
                };
                let tx = self.tx.clone();
                let limit = Duration::from_millis(self.cx.limits.handshake_timeout_ms);
                let link = Link::open(peer, self.cx.credentials.clone(), limit, move |event| {
                    // The task outlives its links.
                    let _ = tx.send(Input::Link(job, event));
                });
                self.running.insert(
                    job,
                    Running {
                        link,
                        flow: Arc::default(),
                    },
                );
            }
            SourceAction::Establish => {
                let (Some(running), Some(it)) = (self.running.get(&job), self.jobs.source_job(job))
                else {
                    return;
                };
                let knows = self.has_log(it.target_node());
                let slots = self.jobs.slots().filter(|_| knows);
                let epochs = slots.map(|slots| slots.epochs_of(it.slots()));
                let argv = commands::establish_argv(job, self.cx.me, it.slots(), epochs.as_ref());
                let mut bytes = Vec::new();
                encode_command(&argv, &mut bytes);
                // A failed link reports its own `Down` event.
                let _ = running.link.out.send(bytes);
            }
            SourceAction::BeginSnapshot => self.begin_snapshot(job, now).await,
            SourceAction::Send(message) => {
                if let Some(running) = self.running.get(&job) {
                    let mut bytes = Vec::new();
                    message.encode(&mut bytes);
                    let _ = running.link.out.send(bytes);
                }
            }
            SourceAction::Pause => {
                let Some(slots) = self.jobs.source_job(job).map(|it| it.slots().clone()) else {
                    return;
                };
                let pause = PauseSlots(PauseId::Job(job), slots);
                let paused = self.cx.executor.run(pause).await;
                let now = self.now();
                match paused {
                    Ok(position) => self.jobs.source(job, now, |it| it.on_paused(position, now)),
                    Err(_) => self
                        .jobs
                        .source(job, now, |it| it.on_refused("The node is stopping", now)),
                }
            }
            SourceAction::Resume => {
                let resume = ResumeSlots(PauseId::Job(job));
                let _ = self.cx.executor.run(resume).await;
            }
            SourceAction::CloseLink => {
                self.running.remove(&job);
                let _ = self.cx.executor.run(EndExport(job)).await;
            }
            SourceAction::Deliver(handed_off) => {
                let tx = self.tx.clone();
                let shard = handed_off.target;
                self.ask(
                    shard,
                    Some(handed_off.target_node),
                    Request::HandedOff(job),
                    move |reply| {
                        let _ = tx.send(Input::Delivered(job, done_of(reply)));
                    },
                );
            }
            SourceAction::Finished(ending) => {
                self.running.remove(&job);
                let state = self.jobs.source_job(job).map(|it| it.state());
                debug_assert!(state.is_none_or(|s| s != SourceState::Deciding));
                tracing::info!("Slot migration {job} (export): {}", ending.as_str());
            }
        }
    }

    /// Proposes a job's record in this shard's log.
    async fn propose_as_source(&mut self, job: JobId, record: SlotRecord, now: Now) {
        let decides = matches!(record, SlotRecord::HandOff { .. });
        let target = self.jobs.source_job(job);
        let target = target.map(|it| (it.target_node(), it.target()));
        if decides && !target.is_some_and(|(node, shard)| self.is_member(node, shard)) {
            let why = "The target node no longer has a log, or is in another shard";
            return self.jobs.source(job, now, |it| it.on_refused(why, now));
        }
        if let SlotRecord::Forget { .. } = record {
            // The target has adopted the slots, so waiting clients can be redirected to it.
            let node = self
                .jobs
                .slots()
                .and_then(|s| s.handed_off().get(&job))
                .map(|h| h.target_node);
            if let Some(node) = node {
                let _ = self.cx.executor.run(ReleaseHandedOff(job, node)).await;
            }
        }
        let proposed = self.leading(ProposeSlots(self.leadership, record)).await;
        if decides && proposed != Some(true) {
            self.jobs.source(job, now, |it| {
                it.on_refused("The hand-off could not be proposed", now)
            });
        }
    }

    /// Starts exporting a job's keys over its link.
    async fn begin_snapshot(&mut self, job: JobId, now: Now) {
        self.check_target_voters(job);
        let (Some(running), Some(it)) = (self.running.get(&job), self.jobs.source_job(job)) else {
            return;
        };
        let (out, flow, slots) = (
            running.link.out.clone(),
            running.flow.clone(),
            it.slots().clone(),
        );
        let form = running.link.key_form();
        let begin = BeginExport(job, slots, form, out, flow.clone());
        let begun = self.cx.executor.run(begin).await;
        match begun {
            Ok(Some(keys)) => {
                self.jobs
                    .source(job, now, |it| it.on_snapshot_begun(keys, now));
                let window = self.cx.limits.window_bytes;
                let tx = self.tx.clone();
                let executor = self.cx.executor.clone();
                tokio::spawn(pump(job, executor, flow, window, move |step| {
                    // The task outlives its jobs.
                    let _ = tx.send(Input::Snapshot(job, step));
                }));
            }
            _ => self.jobs.source(job, now, |it| {
                it.on_refused("Failed to start snapshot", now)
            }),
        }
    }

    /// Checks in the background whether the target shard has only one voter, and warns if so.
    fn check_target_voters(&self, job: JobId) {
        let node = self.jobs.source_job(job).map(|it| it.target_node());
        let directory = self.cx.directory.get();
        let Some(peer) = node.and_then(|node| directory.peer(node)).cloned() else {
            return;
        };
        let credentials = self.cx.credentials.clone();
        tokio::spawn(async move {
            let argv = ["INFO", "durability"].map(|word| word.as_bytes().to_vec());
            // Best effort: the target also logs this warning itself.
            if let Ok(reply) = call(&peer, &credentials, &argv).await
                && let Some(info) = reply.as_bytes()
            {
                warn_of_one_voter(job, &String::from_utf8_lossy(info));
            }
        });
    }
}
