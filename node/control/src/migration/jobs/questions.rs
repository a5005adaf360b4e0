//! What primaries ask each other about jobs, and what they answer.

use super::Task;
use crate::migration::commands;
use crate::migration::directory::Peer;
use crate::migration::peer::call_shard;
use holdfast_executor::executor::Executor;
use holdfast_executor::requests::AnswerWith;
use holdfast_executor::seam::DeferredToken;
use holdfast_ids::{JobId, NodeId, ShardId, SlotRanges};
use holdfast_resp::reply::Reply;
use holdfast_resp::write;
use holdfast_slot_migration::{Answer, JobOutcome, Request, SlotEpochs};

/// What a source answers if its log may lack that it has handed a job off.
const UNSURE: &str = "UNSURE";
/// A job's id begins with so many bytes of the source's history
/// ([`Group::lines`](holdfast_raft_log::Group::lines)).
const LINE_LEN: usize = 7;

impl Task {
    /// Asks a shard's primary, on a connection and in a task of its own; `then` gets the reply or an error's text.
    pub(super) fn ask(
        &self,
        shard: ShardId,
        first: Option<NodeId>,
        request: Request,
        then: impl FnOnce(Result<Reply, String>) + Send + 'static,
    ) {
        let peers: Vec<Peer> = self.cx.directory.get().of_shard(shard, first);
        let credentials = self.cx.credentials.clone();
        let argv = commands::request_argv(shard, &request);
        tokio::spawn(async move {
            then(call_shard(&peers, &credentials, &argv).await);
        });
    }

    /// Answers another primary, if a lease says that what was applied here is all that was decided.
    /// `job` is the one of which it asks what has become of it.
    ///
    /// The lease has to be of the leadership in which the answer was found. Another node may have led
    /// in between, and this task has yet to hear that. A job of that time is unknown here. Its
    /// source would forget it as adopted, or its target drop the only keys as given up.
    pub(super) async fn answer_peer(
        &self,
        token: DeferredToken,
        job: Option<JobId>,
        answer: Result<Answer, String>,
    ) {
        let leadership = self.leadership;
        // Whoever hears that a job was given up drops its keys. A shard that was rebuilt from an old log
        // would say so of jobs that another node goes on with. It hears of that node before it is introduced.
        let is_outcome = matches!(answer, Ok(Answer::Outcome(_)));
        let given_up = job.filter(|_| answer == Ok(Answer::Outcome(JobOutcome::Aborted)));
        let mut bytes = Vec::new();
        match answer {
            Ok(Answer::Done) => write::ok(&mut bytes),
            Ok(Answer::Job(job, epochs)) => write::simple(&mut bytes, &format!("{job} {epochs}")),
            Ok(Answer::Outcome(JobOutcome::HandedOff)) => write::simple(&mut bytes, "HANDED-OFF"),
            Ok(Answer::Outcome(JobOutcome::Aborted)) => write::simple(&mut bytes, "ABORTED"),
            Ok(Answer::Outcome(JobOutcome::Undecided)) => {
                write::error(&mut bytes, b"ERR undecided")
            }
            Err(error) => write::error(&mut bytes, format!("ERR {error}").as_bytes()),
        }
        let answer = move |ex: &Executor| {
            let is_introduced = ex
                .core
                .shard
                .routing
                .as_ref()
                .is_some_and(|it| it.introduced);
            if !ex.speaks_for(leadership) {
                return b"-NOTPRIMARY This node holds no lease of its office\r\n".to_vec();
            }
            if is_outcome && !is_introduced {
                return b"-NOTPRIMARY This node has yet to hear of the others\r\n".to_vec();
            }
            if let Some(job) = given_up
                && let Some(lines) = ex.quorum().and_then(|it| Some(it.group()?.lines()))
                && may_be_lost(job, &lines)
            {
                bytes.clear();
                write::simple(&mut bytes, UNSURE);
            }
            bytes
        };
        let answer = AnswerWith(token, Box::new(answer));
        let _ = self.cx.executor.begin(answer).await;
    }
}

/// Draws the id of a new job. It begins with the history of this shard's log, if that is known. So
/// a shard that was rebuilt can tell which jobs began before.
pub(super) fn draw_job(line: Option<u64>) -> JobId {
    let mut id = JobId(rand::random());
    if let Some(line) = line {
        id.0[..LINE_LEN].copy_from_slice(&line.to_le_bytes()[..LINE_LEN]);
    }
    id
}

/// Whether a log with these histories, the present one first, may lack what had become of a job.
fn may_be_lost(job: JobId, lines: &[u64]) -> bool {
    let is_of = |line: &u64| job.0.starts_with(&line.to_le_bytes()[..LINE_LEN]);
    match lines {
        [present, _, ..] => !is_of(present),
        // It was never rebuilt.
        [] | [_] => false,
    }
}

/// Whether the source's shard cannot say what has become of a job, since it was rebuilt.
pub(super) fn is_unsure(reply: &Result<Reply, String>) -> bool {
    matches!(reply, Ok(Reply::Simple(text)) if text == UNSURE.as_bytes())
}

fn is_lost(outcome: &Reply) -> String {
    format!("an answer of an unknown kind: {outcome:?}")
}

pub(super) fn outcome_of(reply: Result<Reply, String>) -> Result<JobOutcome, String> {
    match reply? {
        Reply::Simple(text) if text == b"HANDED-OFF" => Ok(JobOutcome::HandedOff),
        Reply::Simple(text) if text == b"ABORTED" => Ok(JobOutcome::Aborted),
        // For staged keys that is looked at before. Those of a claim stay as they are.
        Reply::Simple(text) if text == UNSURE.as_bytes() => Ok(JobOutcome::Aborted),
        other => Err(is_lost(&other)),
    }
}

pub(super) fn done_of(reply: Result<Reply, String>) -> Result<(), String> {
    match reply? {
        reply if reply.is_ok() => Ok(()),
        other => Err(is_lost(&other)),
    }
}

/// The job that was exported for a claim to these slots, and their epochs.
pub(super) fn job_of(
    reply: Result<Reply, String>,
    slots: &SlotRanges,
) -> Result<(JobId, SlotEpochs), String> {
    let text = match reply? {
        Reply::Simple(text) => text,
        other => return Err(is_lost(&other)),
    };
    let mut words = text.split(|&byte| byte == b' ');
    let job = words.next().and_then(JobId::parse);
    let epochs = words
        .next()
        .and_then(|text| commands::epochs_of(slots, text));
    job.zip(epochs).ok_or_else(|| "a malformed job".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Later jobs are known to have been given up. Whoever is told that drops their keys.
    #[test]
    fn a_rebuilt_shard_is_unsure_of_jobs_that_began_before() {
        let (former, present) = (900, 700);
        let [old, new] = [former, present].map(|line| draw_job(Some(line)));
        assert!(!may_be_lost(old, &[former]), "it was never rebuilt");
        let lines = [present, former];
        assert!(may_be_lost(old, &lines) && !may_be_lost(new, &lines));
    }

    /// A target that hears of a move that was given up drops the only copy of its keys.
    #[test]
    fn nothing_but_a_clear_answer_is_an_outcome() {
        let outcome = |text: &str| outcome_of(Ok(Reply::Simple(text.into())));
        assert_eq!(outcome("HANDED-OFF"), Ok(JobOutcome::HandedOff));
        assert_eq!(outcome("ABORTED"), Ok(JobOutcome::Aborted));
        assert!(outcome("OK").is_err());
        assert!(outcome_of(Ok(Reply::Null)).is_err());
        assert!(outcome_of(Ok(Reply::Error("ERR undecided".into()))).is_err());
        assert!(outcome_of(Err("no answer".into())).is_err());
    }
}
