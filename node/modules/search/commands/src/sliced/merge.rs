//! Runs the pipeline of a distributed aggregation in slices on the coordinating node. It reads only
//! the shards' responses, so it freezes no index.

use std::sync::Arc;

use holdfast_aggregate::Result;
use holdfast_engine::task::{Scope, Slice, Task};
use holdfast_engine::{Call, Engine};
use holdfast_index::Scratch;

use super::{OwnedCall, write_reply};
use crate::aggregate::parts::{Merging, merge_rows};
use crate::aggregate::{Cursor, open_cursor};
use crate::query::profile::Profile;
use crate::shards::ShardResponse;
use crate::state::State;

const SLICE: Slice = Slice::of_ns(250_000);
/// The rows and the reply take about this many times the size of the responses.
const RESPONSE_COPIES: usize = 8;

/// The reply or the cursor of an aggregation, and its profile.
type Merged = (Result<(Vec<u8>, Option<Cursor>)>, Profile);

pub(crate) enum Merge {
    Waiting(Box<Input>),
    Running(Box<Running>),
}

pub(crate) struct Input {
    call: OwnedCall,
    responses: Vec<ShardResponse>,
    profile: Profile,
    /// The estimated memory.
    bytes: Arc<usize>,
}

pub(crate) struct Running {
    task: Task<Merged>,
    /// Unused, but pooled together with the task's stack.
    scratch: Box<Scratch>,
    _admission: Arc<usize>,
}

impl Merge {
    /// `words` are the arguments of `FT.AGGREGATE`, starting at the query string.
    pub fn new(
        call: &mut Call<'_>,
        words: &[&[u8]],
        responses: Vec<ShardResponse>,
        profile: Profile,
    ) -> Merge {
        let call = OwnedCall::new(call, words);
        let bytes = responses.iter().map(|it| RESPONSE_COPIES * it.body.len());
        let bytes = Arc::new(bytes.sum());
        Merge::Waiting(Box::new(Input {
            call,
            responses,
            profile,
            bytes,
        }))
    }

    /// Runs one slice, unless other merges must end first. Returns `None` if the reply has been
    /// written.
    pub fn advance(self, engine: &mut Engine, call: &mut Call<'_>) -> Result<Option<Merge>> {
        let input = match self {
            Merge::Running(running) => return running.advance(engine, call),
            Merge::Waiting(input) => input,
        };
        match State::with(engine, |it, _| {
            it.paused.admit_merge(&input.bytes, call.room())
        }) {
            true => Running::start(engine, call, *input)?.advance(engine, call),
            false => Ok(Some(Merge::Waiting(input))),
        }
    }
}

impl Running {
    fn start(engine: &mut Engine, call: &Call<'_>, input: Input) -> Result<Box<Running>> {
        let (memory, settings) = State::with(engine, |it, _| {
            (it.paused.take_memory(), it.settings.clone())
        });
        let (stack, scratch) = memory?;
        let reply_bytes_max = crate::query::bytes_allowed(engine, call);
        let Input {
            call,
            responses,
            mut profile,
            bytes,
        } = input;
        let (user, memory) = (engine.finding.user.clone(), engine.derived_memory());
        let task = Task::new(stack, engine.finding.clock, move |scope: &Scope<'_>| {
            let bodies: Vec<&[u8]> = responses.iter().map(|it| &it.body[..]).collect();
            let merging = Merging {
                scope,
                settings: &settings,
                user: &user,
                reply_bytes_max,
                memory,
            };
            let (reply, cursor) = call.run(|call| merge_rows(merging, call, &bodies, &mut profile));
            (cursor.map(|it| (reply, it)), profile)
        });
        Ok(Box::new(Running {
            task,
            scratch,
            _admission: bytes,
        }))
    }

    fn advance(
        mut self: Box<Self>,
        engine: &mut Engine,
        call: &mut Call<'_>,
    ) -> Result<Option<Merge>> {
        let Some(((result, profile), stack)) = self.task.resume(engine, None, SLICE) else {
            return Ok(Some(Merge::Running(self)));
        };
        State::with(engine, |state, _| {
            state.paused.put_memory(stack, self.scratch);
            match result? {
                (_, Some(cursor)) => open_cursor(call, &mut state.cursors, cursor, &profile)?,
                (reply, None) => write_reply(call, reply),
            }
            Ok(None)
        })
    }
}
