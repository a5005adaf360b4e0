//! Performs the actions that the real state machines request.

use holdfast_slot_migration::{
    Action, Answer, JobOutcome, LinkMessage, SlotRecord, SourceAction, TargetAction,
};

use super::{End, Entry, Item, Pause, Stage, World};
use crate::models::Rule;
use crate::models::primary::{JobEvent, Side, job_number, request_id};

impl World {
    fn propose(&mut self, shard: usize, record: &'static SlotRecord) {
        self.shards[shard].uncommitted.push(Entry::Record(record));
    }

    pub(super) fn perform(&mut self, shard: usize, actions: &'static [Action]) {
        for action in actions {
            match action {
                Action::Propose(record) => self.propose(shard, record),
                Action::Source(job, action) => self.perform_source(shard, job_number(*job), action),
                Action::Target(job, action) => self.perform_target(shard, job_number(*job), action),
                Action::Reply(id, answer) => {
                    let outcome = match answer {
                        Ok(Answer::Outcome(outcome)) => Some(*outcome),
                        Ok(Answer::Done) => Some(JobOutcome::HandedOff),
                        Ok(Answer::Job(..)) | Err(_) => None,
                    };
                    for call in &mut self.calls {
                        if call.stage == Stage::Received && request_id(call.job, call.from) == *id {
                            call.stage = Stage::Answered(outcome);
                        }
                    }
                }
                Action::Claim(..) | Action::Grant(..) => panic!("no slot moves key by key"),
            }
        }
    }

    fn perform_source(&mut self, shard: usize, job: usize, action: &'static SourceAction) {
        let (me, peer) = (Side::Source, Side::Target);
        match action {
            SourceAction::Propose(record @ SlotRecord::HandOff { .. }) => {
                if self.jobs[job].pause.is_none() && self.follows(Rule::CheckPause) {
                    return self.notify(job, me, JobEvent::Refused);
                }
                self.jobs[job].pause = Some(Pause::Deciding);
                self.propose(shard, record);
                if !self.follows(Rule::CommitBeforeGrant) {
                    self.send(job, peer, Item::Message(LinkMessage::FailoverGranted));
                }
            }
            SourceAction::Propose(record) => self.propose(shard, record),
            SourceAction::Connect(_) => {
                self.jobs[job].ends.fill(Some(End::default()));
                self.notify(job, me, JobEvent::Connected);
            }
            SourceAction::Establish => {
                self.send(
                    job,
                    peer,
                    Item::Establish(&self.shards[shard].primary.epochs),
                );
            }
            SourceAction::BeginSnapshot => {
                let it = &self.shards[shard];
                let executed = it
                    .uncommitted
                    .iter()
                    .fold(it.keys, |all, entry| match entry {
                        Entry::Write(keys) | Entry::Import(keys) => all | keys,
                        Entry::Record(_) => all,
                    });
                self.stream(job, executed);
                self.end(job, me).as_mut().unwrap().is_snapshotting = true;
                self.notify(job, me, JobEvent::SnapshotBegun);
            }
            SourceAction::Send(message) => self.send(job, peer, Item::Message(*message)),
            SourceAction::Pause => {
                self.jobs[job].pause = Some(Pause::Expiring);
                let position = self.end(job, me).as_ref().unwrap().position;
                self.notify(job, me, JobEvent::Paused(position));
            }
            SourceAction::Resume => self.jobs[job].pause = None,
            SourceAction::CloseLink => *self.end(job, me) = None,
            SourceAction::Deliver(_) => self.call(job, me, Stage::Sent),
            SourceAction::Finished(_) => {}
        }
    }

    fn perform_target(&mut self, shard: usize, job: usize, action: &'static TargetAction) {
        let (me, peer) = (Side::Target, Side::Source);
        match action {
            TargetAction::Propose(record) => {
                self.propose(shard, record);
                let is_staged = matches!(record, SlotRecord::Staged { .. });
                if is_staged && !self.follows(Rule::CommitBeforeRequest) {
                    self.send(job, peer, Item::Message(LinkMessage::RequestFailover(None)));
                }
            }
            TargetAction::ReplyEstablish(it) => self.send(job, peer, Item::Established(it.is_ok())),
            TargetAction::Send(message) => self.send(job, peer, Item::Message(*message)),
            TargetAction::CloseLink => *self.end(job, me) = None,
            TargetAction::Ask { .. } => match self.follows(Rule::AskBeforeAbort) {
                true => self.call(job, me, Stage::Sent),
                false => self.notify(job, me, JobEvent::Answer(Some(JobOutcome::Aborted))),
            },
            TargetAction::Finished(_) => {}
        }
    }
}
