//! Coordinates a [`Gather`] command, such as `TS.MRANGE`, in one round.
//!
//! A node of release 1.0 rejects these parts, and answers its own clients for its shard only. While
//! a primary runs that release, this node does the same, so that an upgrade fails no queries.

use holdfast_engine::fanout::{Answer, FanOut, Gather, INVALID_PART, Next, Progress, Question};
use holdfast_engine::{Call, CmdError, Command, Engine};

use super::messages::{Note, ShardResponse, Task};
use super::part::written_by;
use super::round::{Round, RoundOptions, Step};

/// How long the shards may work, in addition to the time for a failover.
const WORK_MS: u64 = 30_000;
/// These commands have no dialect.
const READ: Task = Task::Read(0);

enum Stage {
    New,
    AllShards(Box<Round>),
    OwnShard,
}

struct Coordinator {
    command: &'static Command,
    hooks: &'static Gather,
    argv: Vec<Vec<u8>>,
    stage: Stage,
    end_ms: u64,
}

pub(super) fn begin(
    command: &'static Command,
    hooks: &'static Gather,
    argv: &[&[u8]],
) -> Box<dyn FanOut> {
    let argv = argv.iter().map(|it| it.to_vec()).collect();
    Box::new(Coordinator {
        command,
        hooks,
        argv,
        stage: Stage::New,
        end_ms: 0,
    })
}

impl Coordinator {
    fn merge(&self, call: &mut Call<'_>, pieces: &[ShardResponse]) -> Result<Vec<u8>, CmdError> {
        if let Some(failed) = pieces.iter().find(|it| it.has_failed) {
            return Err(CmdError::text(
                String::from_utf8_lossy(&failed.body).into_owned(),
            ));
        }
        let argv: Vec<&[u8]> = self.argv.iter().map(Vec::as_slice).collect();
        let bodies: Vec<&[u8]> = pieces.iter().map(|it| &it.body[..]).collect();
        written_by(call, &argv, |call| {
            (self.hooks.merge)(self.command, call, &bodies)
        })
    }
}

impl FanOut for Coordinator {
    fn advance(&mut self, _: &mut Engine, call: &mut Call<'_>, mut at: Progress<'_>) -> Next {
        if let Stage::New = self.stage {
            self.end_ms = (at.now_ms + WORK_MS).saturating_add(at.time_limit_ms);
            let options = RoundOptions {
                end_ms: self.end_ms,
                random: call.rng.next_u64(),
                ..RoundOptions::default()
            };
            self.stage = Stage::AllShards(Box::new(Round::new(READ, Some(&self.argv), options)));
        }
        let pieces = if let Stage::AllShards(round) = &mut self.stage {
            match round.advance(&mut at) {
                Step::Needs(next) => return next,
                Step::Done(gathered) => Ok(gathered.pieces),
                Step::Failed(error) if error == INVALID_PART => {
                    self.stage = Stage::OwnShard;
                    return Next::Ask(vec![Question {
                        to: at.me,
                        argv: self.argv.clone(),
                        note: Note::encode(&READ, false, &[]),
                        is_internal: false,
                    }]);
                }
                Step::Failed(error) => Err(error),
            }
        } else {
            match at.answers {
                [Answer::Awaited] if at.now_ms < self.end_ms => return Next::Wait(self.end_ms),
                [Answer::Given(reply)] if !reply.starts_with(b"-") => {
                    ShardResponse::decode(std::mem::take(reply)).map(|it| vec![it])
                }
                _ => Err("TRYAGAIN This node does not serve its shard".into()),
            }
        };
        let merged = pieces
            .map_err(CmdError::text)
            .and_then(|it| self.merge(call, &it));
        match merged {
            Ok(reply) => call.reply.adopt(reply),
            Err(error) => call.reply.fail(0, error.as_bytes()),
        }
        Next::Done
    }

    fn has_written(&self) -> bool {
        false
    }
}
