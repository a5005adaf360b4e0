//! Requests and replies between primaries about migration jobs.

use super::Task;
use crate::migration::commands;
use crate::migration::directory::Peer;
use crate::migration::peer::call_shard;
use holdfast_executor::executor::Executor;
use holdfast_executor::mailbox::DeferredToken;
use holdfast_executor::requests::AnswerWith;
use holdfast_ids::{JobId, NodeId, ShardId, SlotRanges};
use holdfast_resp::reply::Reply;
use holdfast_resp::write;
use holdfast_slot_migration::{Answer, JobOutcome, Request, SlotEpochs};

/// The source's reply if its log may have lost the record of a job's hand-off.
const UNSURE: &str = "UNSURE";
/// Number of leading bytes of a job id that are taken from the source log's lineage id
/// ([`Group::lines`](holdfast_raft_log::Group::lines)).
const LINEAGE_PREFIX_LEN: usize = 7;

impl Task {
    /// Sends a request to a shard's primary, using a new task and connection. `then` receives the
    /// reply or an error message.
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

    /// Replies to another primary, provided that a valid lease proves the locally applied state to
    /// be current. `job` is set if the request asks for that job's outcome.
    ///
    /// The lease must belong to the leadership under which the answer was computed. Another node
    /// may have led in between without this task having been notified yet, and jobs from that term
    /// are unknown here. A stale answer could make a source forget such a job as adopted, or a
    /// target drop the only copy of the keys as aborted.
    pub(super) async fn answer_peer(
        &self,
        token: DeferredToken,
        job: Option<JobId>,
        answer: Result<Answer, String>,
    ) {
        let leadership = self.leadership;
        // A target drops its keys when told that a job was aborted. A shard rebuilt from an old log
        // would wrongly report that for jobs that another node is still running. It learns of such
        // a node before the routing table is marked `introduced`, so withhold outcomes until then.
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
                return b"-NOTPRIMARY This node holds no leader lease\r\n".to_vec();
            }
            if is_outcome && !is_introduced {
                return b"-NOTPRIMARY This node has not received the other nodes' state yet\r\n"
                    .to_vec();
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

/// Generates a random job id, prefixed with the log's lineage id if known. This lets a rebuilt
/// shard recognize jobs that began before the rebuild.
pub(super) fn new_job_id(line: Option<u64>) -> JobId {
    let mut id = JobId(rand::random());
    if let Some(line) = line {
        id.0[..LINEAGE_PREFIX_LEN].copy_from_slice(&line.to_le_bytes()[..LINEAGE_PREFIX_LEN]);
    }
    id
}

/// Returns whether the log may have lost the outcome of `job`. `lines` holds the log's lineage ids,
/// current one first.
fn may_be_lost(job: JobId, lines: &[u64]) -> bool {
    let is_of = |line: &u64| job.0.starts_with(&line.to_le_bytes()[..LINEAGE_PREFIX_LEN]);
    match lines {
        [present, _, ..] => !is_of(present),
        // The shard was never rebuilt.
        [] | [_] => false,
    }
}

/// Returns whether the source shard replied that it does not know the outcome because it was
/// rebuilt.
pub(super) fn is_unsure(reply: &Result<Reply, String>) -> bool {
    matches!(reply, Ok(Reply::Simple(text)) if text == UNSURE.as_bytes())
}

fn unexpected_reply(outcome: &Reply) -> String {
    format!("unexpected reply type: {outcome:?}")
}

pub(super) fn outcome_of(reply: Result<Reply, String>) -> Result<JobOutcome, String> {
    match reply? {
        Reply::Simple(text) if text == b"HANDED-OFF" => Ok(JobOutcome::HandedOff),
        Reply::Simple(text) if text == b"ABORTED" => Ok(JobOutcome::Aborted),
        // Imports with staged keys check `is_unsure` first, so this case is reached only by claims,
        // whose keys are kept on abort.
        Reply::Simple(text) if text == UNSURE.as_bytes() => Ok(JobOutcome::Aborted),
        other => Err(unexpected_reply(&other)),
    }
}

pub(super) fn done_of(reply: Result<Reply, String>) -> Result<(), String> {
    match reply? {
        reply if reply.is_ok() => Ok(()),
        other => Err(unexpected_reply(&other)),
    }
}

/// Parses the reply to an export request for `slots`: the job id and the slots' epochs.
pub(super) fn job_of(
    reply: Result<Reply, String>,
    slots: &SlotRanges,
) -> Result<(JobId, SlotEpochs), String> {
    let text = match reply? {
        Reply::Simple(text) => text,
        other => return Err(unexpected_reply(&other)),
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

    /// A rebuilt shard must treat only jobs from before the rebuild as possibly lost. A later job
    /// can safely be reported as aborted, which makes the target drop its keys.
    #[test]
    fn a_rebuilt_shard_is_unsure_of_jobs_that_began_before() {
        let (former, present) = (900, 700);
        let [old, new] = [former, present].map(|line| new_job_id(Some(line)));
        assert!(!may_be_lost(old, &[former]), "it was never rebuilt");
        let lines = [present, former];
        assert!(may_be_lost(old, &lines) && !may_be_lost(new, &lines));
    }

    /// Only the replies `HANDED-OFF` and `ABORTED` may count as a job's outcome. A target that
    /// mistakes a reply for an abort would drop the only copy of the keys.
    #[test]
    fn only_explicit_replies_are_outcomes() {
        let outcome = |text: &str| outcome_of(Ok(Reply::Simple(text.into())));
        assert_eq!(outcome("HANDED-OFF"), Ok(JobOutcome::HandedOff));
        assert_eq!(outcome("ABORTED"), Ok(JobOutcome::Aborted));
        assert!(outcome("OK").is_err());
        assert!(outcome_of(Ok(Reply::Null)).is_err());
        assert!(outcome_of(Ok(Reply::Error("ERR undecided".into()))).is_err());
        assert!(outcome_of(Err("no answer".into())).is_err());
    }
}
