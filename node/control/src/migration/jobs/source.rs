//! Performs the actions of outgoing migration jobs.

use super::questions::done_of;
use super::{Input, Task, warn_of_one_voter};
use crate::peers::call;
use holdfast_executor::migration::exec::PauseId;
use holdfast_executor::requests::{PauseSlots, ProposeSlots, ReleaseHandedOff, ResumeSlots};
use holdfast_ids::JobId;
use holdfast_slot_migration::{Now, Request, SlotRecord, SourceAction, SourceState};

impl Task {
    pub(super) async fn drive_source(&mut self, job: JobId, action: SourceAction) {
        let now = self.now();
        match action {
            SourceAction::Propose(record) => self.propose_as_source(job, record, now).await,
            SourceAction::Connect(node) => match self.directory.get().peer(node) {
                Some(peer) => self.exports.connect(&self.cx, job, peer.clone()),
                None => {
                    let why = "target node not found";
                    self.jobs.source(job, now, |it| it.on_link_down(why, now));
                }
            },
            SourceAction::Establish => {
                if let Some(it) = self.jobs.source_job(job) {
                    let log = self.jobs.slots().filter(|_| self.has_log(it.target_node()));
                    let epochs = log.map(|log| log.epochs_of(it.slots()));
                    self.exports.establish(job, self.cx.me, it.slots(), epochs);
                }
            }
            SourceAction::BeginSnapshot => {
                self.check_target_voters(job);
                let it = self.jobs.source_job(job);
                if let Some(event) = self.exports.begin_snapshot(&self.cx, job, it).await {
                    self.jobs.source(job, now, |it| event(it, now));
                }
            }
            SourceAction::Send(message) => self.exports.send(job, &message),
            SourceAction::Pause => {
                let Some(slots) = self.jobs.source_job(job).map(|it| it.slots().clone()) else {
                    return;
                };
                let pause = PauseSlots(PauseId::Job(job), slots);
                let paused = self.cx.executor.run(pause).await;
                let now = self.now();
                self.jobs.source(job, now, |it| match paused {
                    Ok(position) => it.on_paused(position, now),
                    Err(_) => it.on_refused("The node is stopping", now),
                });
            }
            SourceAction::Resume => {
                let resume = ResumeSlots(PauseId::Job(job));
                let _ = self.cx.executor.run(resume).await;
            }
            SourceAction::CloseLink => self.exports.close(&self.cx, job).await,
            SourceAction::Deliver(to) => {
                let request = Request::HandedOff(job);
                let on_reply = move |reply| Input::Delivered(job, done_of(reply));
                self.ask(to.target, Some(to.target_node), request, on_reply);
            }
            SourceAction::Finished(ending) => {
                let state = self.jobs.source_job(job).map(|it| it.state());
                debug_assert!(state.is_none_or(|s| s != SourceState::Deciding));
                self.exports.finish(job, ending);
            }
        }
    }

    /// Proposes a job's record in this shard's log.
    async fn propose_as_source(&mut self, job: JobId, record: SlotRecord, now: Now) {
        let decides = matches!(record, SlotRecord::HandOff { .. });
        let begins = matches!(record, SlotRecord::Export { .. });
        let target = self.jobs.source_job(job);
        let target = target.map(|it| (it.target_node(), it.target()));
        if decides && !target.is_some_and(|(node, shard)| self.is_member(node, shard)) {
            let why = "The target node no longer has a log, or is in another shard";
            return self.jobs.source(job, now, |it| it.on_refused(why, now));
        }
        if let SlotRecord::Forget { .. } = record {
            // The target has adopted the slots, so waiting clients can be redirected to it.
            let handed_off = self.jobs.slots().and_then(|s| s.handed_off().get(&job));
            if let Some(node) = handed_off.map(|it| it.target_node) {
                let _ = self.cx.executor.run(ReleaseHandedOff(job, node)).await;
            }
        }
        let proposed = self.leading(ProposeSlots(self.leadership, record)).await;
        if begins && proposed == Some(false) {
            let why = "The migration could not be proposed";
            self.jobs.source(job, now, |it| it.on_refused(why, now));
        }
        if decides && proposed != Some(true) {
            self.jobs.source(job, now, |it| {
                it.on_refused("The hand-off could not be proposed", now)
            });
        }
    }

    /// Checks in the background whether the target shard has only one voter, and warns if so.
    fn check_target_voters(&self, job: JobId) {
        let node = self.jobs.source_job(job).map(|it| it.target_node());
        let directory = self.directory.get();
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
