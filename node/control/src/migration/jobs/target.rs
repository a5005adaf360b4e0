//! Performs the actions of incoming migration jobs.

use super::questions::{is_unsure, outcome_of};
use super::{Input, Task, warn_of_one_voter};
use crate::migration::held::claimed;
use crate::migration::{commands, siblings};
use holdfast_executor::requests::{
    BeginImport, CloseImport, ProposeSlots, ProposeStage, SendOnImport,
};
use holdfast_ids::{JobId, ShardId};
use holdfast_raft_log::injected_bugs::injected;
use holdfast_slot_migration::{
    Gate, JobOutcome, LinkMessage, Request, SlotRecord, Staging, TargetAction,
};

/// Explains why an import keeps its keys although the source shard does not know the job, which
/// would normally mean that it was aborted.
const POSSIBLY_LAST_COPY: &str = "this shard was rebuilt, the source shard does not know the job, and no \
     other shard is known to have these keys: they may be the only copy. If this persists, see \
     CLUSTER GETHELDSLOTS";

impl Task {
    pub(super) async fn drive_target(&mut self, job: JobId, action: TargetAction) {
        match action {
            TargetAction::Propose(record @ SlotRecord::Stage { .. }) => {
                self.propose_stage(job, record).await;
            }
            TargetAction::Propose(SlotRecord::Staged { .. }) if !self.knows_source(job) => {
                tracing::warn!("Slot migration {job}: the source node is now in another shard");
                self.propose(SlotRecord::Abort { job }).await;
            }
            TargetAction::Propose(record) => {
                self.warn_of_gaps(&record);
                match (record, self.staging(job)) {
                    (SlotRecord::Adopt { .. }, Some(it)) if it.is_mirrored() => {
                        self.take_mirrored(job, it.source)
                    }
                    (record, _) => self.propose(record).await,
                }
            }
            TargetAction::ReplyEstablish(reply) => {
                let Some(token) = self.establishing.remove(&job) else {
                    return;
                };
                let Some(slots) = self.staging(job).map(|s| s.slots.clone()) else {
                    let error = reply.err().unwrap_or_else(|| "the job has ended".into());
                    return self.answer(token, Err(crate::reply::error(error))).await;
                };
                match reply {
                    Err(error) => self.answer(token, Err(crate::reply::error(error))).await,
                    Ok(()) => {
                        let begin = BeginImport(token, job, slots, commands::established());
                        let begun = self.cx.executor.run(begin).await;
                        if !matches!(begun, Ok(true)) {
                            let now = self.now();
                            self.jobs.target(job, now, |it| it.on_link_down(now));
                        }
                    }
                }
            }
            TargetAction::Send(message) => {
                if matches!(message, LinkMessage::RequestFailover(_))
                    && injected("target_adopts_too_early")
                {
                    self.propose(SlotRecord::Adopt { job }).await;
                }
                // Use `run_now`, because `run` would prematurely flush the data imported so far
                // into a log entry.
                let _ = self.cx.executor.run_now(SendOnImport(job, message)).await;
            }
            TargetAction::CloseLink => {
                let _ = self.cx.executor.run(CloseImport(job)).await;
            }
            TargetAction::Ask {
                source,
                source_node,
            } => {
                let on_reply = move |reply| match is_unsure(&reply) {
                    true => Input::Unsure(job),
                    false => Input::Answered(job, outcome_of(reply)),
                };
                self.ask(source, Some(source_node), Request::Outcome(job), on_reply);
            }
            TargetAction::Finished(ending) => {
                tracing::info!("Slot migration {job} (import): {}", ending.as_str());
            }
        }
    }

    /// Completes, in the background, an import that this shard began as part of a standby.
    fn take_mirrored(&self, job: JobId, source: ShardId) {
        let (executor, credentials) = (self.cx.executor.clone(), self.cx.credentials.clone());
        let (directory, leadership) = (self.directory.clone(), self.leadership);
        tokio::spawn(async move {
            while let Ok(true) = executor
                .read(move |ex| ex.is_staging(leadership, job))
                .await
            {
                match siblings::pass(&directory, &credentials, source, Gate::Take(job)).await {
                    Ok(record) => {
                        // If this fails, the next leader resumes the job.
                        let _ = executor.run(ProposeSlots(leadership, record)).await;
                        return;
                    }
                    Err(why) => tracing::warn!("Slot migration {job}: {why}"),
                }
            }
        });
    }

    /// Returns an import as the log records it.
    fn staging(&self, job: JobId) -> Option<&Staging> {
        self.jobs.slots()?.stagings().get(&job)
    }

    async fn propose_stage(&mut self, job: JobId, record: SlotRecord) {
        let info = self.cx.executor.read_now(|ex| {
            let mut info = String::new();
            ex.core.shard.journal.info(&mut info);
            info
        });
        if let Ok(info) = info.await {
            warn_of_one_voter(job, &info);
        }
        let propose = ProposeStage(self.leadership, record.clone());
        let found = self.leading(propose).await;
        if let Some(Some(why)) = found {
            let now = self.now();
            let refused = Err(why);
            self.jobs
                .target(job, now, |it| it.on_applied(&record, &refused, now));
        }
    }

    /// Returns whether the job's source node belongs to the shard that will be asked for the
    /// outcome.
    fn knows_source(&self, job: JobId) -> bool {
        let staging = self.staging(job);
        staging.is_some_and(|it| self.is_member(it.source_node, it.source))
    }

    /// Handles an import whose source shard was rebuilt and does not know whether it handed the
    /// slots off. The imported keys may be newer than the source's data. So if another shard owns
    /// the slots, the keys are kept hidden for an operator instead of being deleted.
    ///
    /// This reuses the handling of conflicting ownership. This shard takes the slots with the
    /// lowest epoch, which is certain to lose against the other shard's, so no client is served
    /// here. As for any slot lost to a newer epoch, the keys are then hidden and kept.
    pub(super) async fn quarantine_staged_keys(&self, job: JobId) {
        let directory = self.directory.get();
        let is_elsewhere = |slot| directory.outranks_least(slot);
        let staging = self.staging(job);
        if !staging.is_some_and(|it| it.slots.iter().all(is_elsewhere)) {
            return self.directory.request_refresh();
        }
        tracing::warn!(
            "Slot migration {job}: the source shard was rebuilt and owns the slots. The keys \
             imported here may be newer than its own, and are quarantined"
        );
        self.propose(SlotRecord::Take { job, taken: 0 }).await;
    }

    /// Logs a warning if `record` takes ownership of imported slots after this shard was rebuilt.
    /// The source has already given up all of the keys, but the rebuild may have lost some of them
    /// here.
    fn warn_of_gaps(&self, record: &SlotRecord) {
        let SlotRecord::Adopt { job } = record else {
            return;
        };
        if let Some(staging) = self.staging(*job).filter(|it| it.was_rebuilt()) {
            tracing::warn!(
                "Slots {} were handed off to this shard before it was rebuilt: it serves the keys \
                 that it has, but some may be lost",
                staging.slots
            );
        }
    }

    /// Turns the source's `Aborted` answer into an error, so that the request is repeated, if the
    /// answer cannot be trusted.
    ///
    /// A source answers `Aborted` for any job that it does not know. Either it really aborted the
    /// job, or it forgot the job after this shard took over the slots. This shard can normally rule
    /// out the second case from its own log, but not after a rebuild, which may have lost that
    /// record. The answer is then accepted only once another shard is known to have the keys.
    pub(super) fn validate_outcome(
        &self,
        job: JobId,
        answer: Result<JobOutcome, String>,
    ) -> Result<JobOutcome, String> {
        let staging = self.staging(job);
        // Check whether the job may have begun before this shard was rebuilt. A rebuild happens
        // offline, so that is only possible for jobs that already existed when this node became
        // leader.
        let is_old = self.is_rebuilt && self.inherited.contains(&job);
        let staging = staging.filter(|it| it.was_rebuilt() || is_old);
        let (Ok(JobOutcome::Aborted), Some(staging)) = (&answer, staging) else {
            return answer;
        };
        let directory = self.directory.get();
        let heard = |slot| {
            let claim = directory.heard_elsewhere(slot)?;
            claimed(claim).next().map(|it| it.epoch)
        };
        match staging.is_elsewhere(heard) {
            true => answer,
            false => {
                self.directory.request_refresh();
                Err(POSSIBLY_LAST_COPY.into())
            }
        }
    }
}
