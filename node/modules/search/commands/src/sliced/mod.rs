//! Runs a query as a [task](holdfast_engine::task), which pauses if it takes long.
//!
//! A query reads the state in which it started. It owns its arguments, settings and key filter.
//! While it is paused, its index is *frozen*: changed keys only become pending, and the engine
//! [retains](holdfast_engine::retained) their old values.

mod merge;
mod paused;

use std::sync::Arc;

use holdfast_engine::task::{Scope, Stack, Task};
use holdfast_engine::{Call, CmdError, CmdResult, DONE, Effects, Engine, Mode, Rng};
use holdfast_index::{Index, Scratch};
use holdfast_resp::Proto;

use crate::settings::Settings;
use crate::shards::ShardResponse;
use crate::state::State;
use crate::view::{self, Keys, Remains, View, with_index};
pub(crate) use merge::Merge;
use paused::Finished;
pub(crate) use paused::Paused;

/// A reply of at least this size replaces an empty output buffer instead of being copied into it.
const MOVED_BYTES_MIN: usize = 64 << 10;
/// Initial capacity of a reply, which suffices for ten hits with a few short fields.
const REPLY_BYTES: usize = 1024;

/// The code of a query. It writes its reply to the call, or returns the message of an error.
pub(crate) trait Body:
    FnOnce(&mut View<'_>, &mut Call<'_>) -> Result<(), String> + 'static
{
}

impl<F: FnOnce(&mut View<'_>, &mut Call<'_>) -> Result<(), String> + 'static> Body for F {}

/// The reply of a query, and the work that remains to be done outside its task.
struct Answer {
    reply: Result<Vec<u8>, String>,
    remains: Remains,
}

/// Runs a query on the index that the first argument names. If the query pauses, no reply is
/// written until the executor calls the command again.
pub(crate) fn run(engine: &mut Engine, call: &mut Call<'_>, body: impl Body) -> CmdResult {
    run_with(engine, call, |engine, call| start(engine, call, body))
}

/// Like [`run`], for a command that has work to do before it calls [`start`].
pub(crate) fn run_with(
    engine: &mut Engine,
    call: &mut Call<'_>,
    start: impl FnOnce(&mut Engine, &mut Call<'_>) -> Reply,
) -> CmdResult {
    let reply = match take_finished(engine, call) {
        Some((_, reply)) => reply?,
        None => start(engine, call)?,
    };
    write_reply(call, reply);
    DONE
}

fn write_reply(call: &mut Call<'_>, reply: Vec<u8>) {
    match reply.len() >= MOVED_BYTES_MIN {
        true => call.reply.adopt(reply),
        false => call.reply.raw(&reply),
    }
}

type Reply = Result<Vec<u8>, CmdError>;

/// Starts a query and returns its reply, which is empty if the query has paused.
pub(crate) fn start(engine: &mut Engine, call: &mut Call<'_>, body: impl Body) -> Reply {
    let Some(permit) = engine.finding.permit else {
        return captured(call, |call| {
            with_index(engine, call, call.arg(1), |view, call| {
                body(view, call).map_err(CmdError::text)
            })
        });
    };
    let name = view::resolve(engine, call, call.arg(1))?;
    State::with(engine, |state, engine| {
        state
            .paused
            .free_stack(engine, engine.derived_memory().room());
        let index = view::prepare(state, engine, call, &name)?;
        let (stack, scratch) = state.paused.take_memory().map_err(CmdError::Static)?;
        let context = Context {
            index: index.clone(),
            name: name.clone(),
            settings: state.settings.clone(),
            scratch,
        };
        let mut task = context.into_task(stack, engine, call, body);
        if let Some(((answer, scratch), stack)) = task.resume(engine, None, permit.first_slice) {
            state.paused.put_memory(stack, scratch);
            return answer.conclude(state, engine, call, &name);
        }
        state
            .paused
            .add(engine, permit.ticket, (call.db, name), index, task);
        engine.finding.permit.insert(permit).has_paused = true;
        Ok(Vec::new())
    })
}

/// Returns the reply that `f` writes, and leaves the call's output unchanged.
fn captured(call: &mut Call<'_>, f: impl FnOnce(&mut Call<'_>) -> Result<(), CmdError>) -> Reply {
    let mut reply = Vec::new();
    let mut inner = Call {
        rng: &mut *call.rng,
        reply: call.reply.part(&mut reply),
        blobs: None,
        fx: &mut *call.fx,
        ..*call
    };
    f(&mut inner)?;
    inner.check_reply(usize::MAX)?;
    Ok(reply)
}

/// If the current command had paused and its query has finished, returns the reply.
fn take_finished(
    engine: &mut Engine,
    call: &mut Call<'_>,
) -> Option<(Option<Box<ShardResponse>>, Reply)> {
    let ticket = engine.finding.permit?.ticket;
    State::with(engine, |state, engine| {
        let Finished { query, answer } = state.paused.take_finished(ticket)?;
        Some((
            query.part,
            answer.conclude(state, engine, call, &query.index.1),
        ))
    })
}

/// If the current command has just paused, stores the rest of a shard's response with its query.
/// Otherwise gives `response` back.
pub(crate) fn keep_part(engine: &mut Engine, response: ShardResponse) -> Option<ShardResponse> {
    let Some(permit) = engine.finding.permit.filter(|it| it.has_paused) else {
        return Some(response);
    };
    State::with(engine, |state, _| {
        state.paused.set_part(permit.ticket, response)
    });
    None
}

/// Returns the response that [`keep_part`] has stored, with the reply of the finished query.
pub(crate) fn take_part(
    engine: &mut Engine,
    call: &mut Call<'_>,
) -> Option<(ShardResponse, Reply)> {
    let (response, reply) = take_finished(engine, call)?;
    Some((*response?, reply))
}

impl Answer {
    fn conclude(
        self,
        state: &mut State,
        engine: &mut Engine,
        call: &mut Call<'_>,
        name: &[u8],
    ) -> Reply {
        // Only a successful query leaves a cursor, whose first page is then the whole reply.
        let page = captured(call, |call| self.remains.apply(state, engine, call, name))?;
        match page.is_empty() {
            true => self.reply.map_err(CmdError::text),
            false => Ok(page),
        }
    }
}

/// The parts of the search state that a task owns.
struct Context {
    index: Arc<Index>,
    name: Vec<u8>,
    settings: Settings,
    scratch: Box<Scratch>,
}

type QueryTask = Task<(Answer, Box<Scratch>)>;

impl Context {
    fn into_task(
        mut self,
        stack: Stack,
        engine: &mut Engine,
        call: &mut Call<'_>,
        body: impl Body,
    ) -> QueryTask {
        let (filter, user) = (engine.take_key_filter(), engine.finding.user.clone());
        let may_have_expired = engine.may_have_expired(call.db, call.now_ms);
        let reply_bytes_max = crate::query::bytes_allowed(engine, call);
        let memory = engine.derived_memory();
        let output_bytes_max = call.reply.bytes_left();
        let call = OwnedCall::new(call, call.argv);
        Task::new(stack, engine.finding.clock, move |scope: &Scope<'_>| {
            let (reply, (result, remains)) = call.run(|call| {
                let filter = filter.as_deref().map(|it| it as _);
                let keys = Keys::new(scope, call, may_have_expired, filter);
                let mut view = View {
                    index: &self.index,
                    name: &self.name,
                    user: &user,
                    dialects: Default::default(),
                    settings: &self.settings,
                    reply_bytes_max,
                    output_bytes_max,
                    memory,
                    cursor: None,
                    scratch: &mut self.scratch,
                    keys: &keys,
                    scope,
                    engine: None,
                };
                (body(&mut view, call), view.into_remains())
            });
            let reply = result.map(|()| reply);
            (Answer { reply, remains }, self.scratch)
        })
    }
}

/// A copy of the inputs of a read-only call.
struct OwnedCall {
    /// The concatenated arguments, and their lengths.
    bytes: Vec<u8>,
    lens: Vec<usize>,
    db: u16,
    proto: Proto,
    now_ms: u64,
    seed: u64,
}

impl OwnedCall {
    fn new(call: &mut Call<'_>, argv: &[&[u8]]) -> OwnedCall {
        OwnedCall {
            bytes: argv.concat(),
            lens: argv.iter().map(|it| it.len()).collect(),
            db: call.db,
            proto: call.proto,
            now_ms: call.now_ms,
            seed: call.rng.next_u64(),
        }
    }

    /// Returns the reply that `f` writes, and its result.
    fn run<R>(self, f: impl FnOnce(&mut Call<'_>) -> R) -> (Vec<u8>, R) {
        let mut rest = &self.bytes[..];
        let argv = self
            .lens
            .iter()
            .map(|len| rest.split_off(..*len).unwrap_or_default());
        let mut reply = Vec::with_capacity(REPLY_BYTES);
        let result = f(&mut Call {
            argv: &argv.collect::<Vec<_>>(),
            db: self.db,
            slot: None,
            proto: self.proto,
            now_ms: self.now_ms,
            mode: Mode::Replica,
            may_block: false,
            rng: &mut Rng::new(self.seed),
            reply: (&mut reply).into(),
            blobs: None,
            fx: &mut Effects::default(),
        });
        (reply, result)
    }
}
