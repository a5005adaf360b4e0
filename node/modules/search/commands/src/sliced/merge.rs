//! Runs the pipeline of a distributed aggregation in slices on the coordinating node. It reads only
//! the shards' responses, so it freezes no index.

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

/// The reply or the cursor of an aggregation, and its profile.
type Merged = (Result<(Vec<u8>, Option<Cursor>)>, Profile);

pub(crate) struct Merge {
    task: Task<Merged>,
    /// Unused, but pooled together with the task's stack.
    scratch: Box<Scratch>,
}

impl Merge {
    /// `words` are the arguments of `FT.AGGREGATE`, starting at the query string.
    pub fn new(
        engine: &mut Engine,
        call: &mut Call<'_>,
        words: &[&[u8]],
        responses: Vec<ShardResponse>,
        mut profile: Profile,
    ) -> Result<Merge> {
        let (memory, settings) = State::with(engine, |it, _| {
            (it.paused.take_memory(), it.settings.clone())
        });
        let (stack, scratch) = memory?;
        let reply_bytes_max = crate::query::bytes_allowed(engine, call);
        let (call, user) = (OwnedCall::new(call, words), engine.finding.user.clone());
        let task = Task::new(stack, engine.finding.clock, move |scope: &Scope<'_>| {
            let bodies: Vec<&[u8]> = responses.iter().map(|it| &it.body[..]).collect();
            let merging = Merging {
                scope,
                settings: &settings,
                user: &user,
                reply_bytes_max,
            };
            let (reply, cursor) = call.run(|call| merge_rows(merging, call, &bodies, &mut profile));
            (cursor.map(|it| (reply, it)), profile)
        });
        Ok(Merge { task, scratch })
    }

    /// Runs one slice. Returns `None` if the reply has been written.
    pub fn advance(mut self, engine: &mut Engine, call: &mut Call<'_>) -> Result<Option<Merge>> {
        let Some(((result, profile), stack)) = self.task.resume(engine, None, SLICE) else {
            return Ok(Some(self));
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
