//! Executes a shard's part of a distributed command. The executor treats it as an ordinary command:
//! the user's ACL rules apply, and the response is held until all data it reveals is committed.

use std::collections::BTreeSet;

use holdfast_engine::fanout::{Gather, Part, Serving};
use holdfast_engine::rows::Row;
use holdfast_engine::{
    Call, CmdError, CmdResult, Command, CommandSpec, DONE, Engine, Flags, key_slot,
};
use holdfast_ids::SlotSet;
use holdfast_index::DocId;

use super::messages::{Batch, Note, ShardResponse, SlotKeys, Task};
use super::version::{self, History, Set, Version, digest};
use super::wire::Writer;
use crate::commands::{documents, indexes};
use crate::definitions::{Definitions, Name, check_transient};
use crate::rows::{Class, DELETES_DOCUMENTS, READS_DOCUMENTS, SEARCH, deletes_documents};
use crate::state::State;
use crate::{aggregate, query, sliced};

/// The copies of a [`Set`] that sending or receiving it takes.
const SET_COPIES: usize = 4;

/// An error that makes the coordinating node retry.
const NOT_SERVING: CmdError = CmdError::Static("TRYAGAIN does not serve these slots");
const OTHER_DATABASE: CmdError = CmdError::Static(
    "ERR In a cluster, definitions can only be restored, and only to the selected database",
);
const REDEFINED: CmdError = CmdError::Static(
    "ERR The index or its alias was redefined while its documents were being deleted. Some \
     documents may have been deleted, and no index was dropped",
);

static READING: Command = SEARCH.command(
    Row::read("ft._part", -1, execute)
        .flags("touches_arbitrary_keys")
        .keys(READS_DOCUMENTS),
);
static WRITING: Command =
    SEARCH.command(Row::write("ft._part", -1, execute).keys(DELETES_DOCUMENTS));

/// Returns the internal command that executes a shard's part of `spec`. Clients cannot call it.
pub(super) fn command_for(spec: &CommandSpec) -> Option<&'static Command> {
    let is_part = Class::of(spec).is_some() || Gather::of(spec).is_some();
    is_part.then(|| match spec.flags.has(Flags::WRITE) {
        true => &WRITING,
        false => &READING,
    })
}

fn execute(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let Part {
        command,
        note,
        serving,
    } = engine.finding.part.take().ok_or(CmdError::SYNTAX)?;
    if note.is_empty() {
        let history = History::of(engine, call.db);
        require_own_database(&command.spec, call)?;
        let outcome = (command.run)(engine, call)?;
        let change = call.rng.next_u64();
        history.add(engine, call, change, &[]);
        return Ok(outcome);
    }
    let note = Note::decode(&note).map_err(CmdError::text)?;
    let serving = serving.filter(|it| may_answer(it, &note));
    let mut serving = serving.ok_or(NOT_SERVING)?;
    if let Some((response, body)) = sliced::take_part(engine, call) {
        return respond(call, response, body);
    }
    let is_owner = note.arriving.is_empty();
    if !is_owner {
        serving.owned = note.arriving.iter().map(|it| it.0).collect();
        serving.leaving.clear();
    }
    // A shard with hidden (incoming) slots is not idle: the definitions that arrived with them
    // belong to this cluster.
    let is_idle = serving.owned.is_empty() && engine.hidden_slots().is_none_or(SlotSet::is_empty);
    if is_idle && matches!(note.task, Task::Check) {
        version::forget_flush(engine, call);
    }
    let decides = is_owner && serving.owned.contains(0);
    let reads = matches!(note.task, Task::Read(_));
    // The response to a read lists the keys that remain in a leaving slot.
    let mut key_bytes = 0;
    for (slot, _) in serving.leaving.iter().filter(|_| reads) {
        engine.each_slot_key(call.db, *slot, usize::MAX, |it| {
            key_bytes += 3 * it.len() + 64
        });
    }
    let fits = call.check_room(key_bytes);
    let listed_max = if reads && fits.is_ok() { usize::MAX } else { 0 };
    restrict(engine, call.db, &serving.owned, note.arriving);
    let has_slots = !serving.owned.is_empty();
    let body = fits.and_then(|()| carry_out(engine, call, command, note.task, decides, has_slots));
    engine.finding.served = None;
    let left = |slot| engine.slot_keys(call.db, slot, listed_max);
    let leaving = serving.leaving.iter();
    let response = ShardResponse {
        leaving: leaving.map(|(it, to)| (*to, (*it, left(*it)))).collect(),
        slots: serving.owned,
        subject: subject(engine, call),
        version: Version::of(engine, call.db),
        has_failed: false,
        body: Vec::new(),
    };
    // A paused query reads the current state, so its response must list the current slots and keys.
    match sliced::keep_part(engine, response) {
        Some(response) => respond(call, response, body),
        None => DONE,
    }
}

/// Writes `response` with the given body.
fn respond(
    call: &mut Call<'_>,
    mut response: ShardResponse,
    body: Result<Vec<u8>, CmdError>,
) -> CmdResult {
    response.has_failed = body.is_err();
    response.body = body.unwrap_or_else(|error| error.as_bytes().to_vec());
    let head = response.head();
    call.reply.bulk_len(head.len() + response.body.len());
    for bytes in [&head[..], &response.body, b"\r\n"] {
        call.reply.raw(bytes);
    }
    DONE
}

/// Rejects changes that span databases. Each database has its own version, so a change may affect
/// only the selected one.
fn require_own_database(spec: &CommandSpec, call: &Call<'_>) -> Result<(), CmdError> {
    let is_own = |text: &&[u8]| text.starts_with(&call.db.to_be_bytes());
    let restores = call.arg_is(1, "RESTORE") && call.argv.iter().skip(3).all(is_own);
    match spec.syscmd && !restores {
        true => Err(OTHER_DATABASE),
        false => Ok(()),
    }
}

/// Returns whether this node can respond to the note. A replica cannot during a manual migration,
/// because it may lag behind the moving keys.
fn may_answer(serving: &Serving, note: &Note) -> bool {
    let has =
        |(slot, _): &SlotKeys| serving.coming.contains(*slot) || serving.owned.contains(*slot);
    (serving.is_primary || !note.needs_primary && serving.leaving.is_empty())
        && note.arriving.iter().all(has)
}

/// Restricts the command to keys in `slots`, excluding those that another shard has already
/// covered.
fn restrict(engine: &mut Engine, db: u16, slots: &SlotSet, answered: Vec<SlotKeys>) {
    let answered: BTreeSet<Box<[u8]>> = answered.into_iter().flat_map(|it| it.1).collect();
    if !answered.is_empty() || engine.has_keys_beside(db, slots) {
        let slots = slots.clone();
        let serves = move |key: &[u8]| slots.contains(key_slot(key)) && !answered.contains(key);
        engine.finding.served = Some(Box::new(serves));
    }
}

fn subject(engine: &Engine, call: &Call<'_>) -> u64 {
    let definitions = Definitions::of(engine, call.db);
    let name = call.argv.get(1).and_then(|it| definitions.resolve(it));
    let body = (name.as_ref()).and_then(|it| definitions.get(&Name::index(it)));
    (name.zip(body)).map_or(0, |(name, body)| digest(&[&name, body].concat()))
}

/// Executes a task and returns the response body.
fn carry_out(
    engine: &mut Engine,
    call: &mut Call<'_>,
    command: &Command,
    task: Task,
    decides: bool,
    has_slots: bool,
) -> Result<Vec<u8>, CmdError> {
    if let Some(gather) = Gather::of(&command.spec) {
        let argv = call.argv;
        return written_by(call, argv, |call| (gather.part)(command, engine, call));
    }
    let class = Class::of(&command.spec);
    let deletes = deletes_documents(&command.spec, call.argv);
    let is_sharing = command.spec.syscmd && call.arg_is(1, "SHARE");
    // A change sends all definitions to every shard, so each must have room before it starts.
    if matches!(task, Task::Check) && !is_sharing {
        check_transient(
            call,
            Definitions::of(engine, call.db).copied_bytes(2 * SET_COPIES),
        )?;
    }
    match (task, class) {
        (Task::Read(dialect), Some(class)) if class != Class::Change => {
            let set = |engine: &mut Engine, dialect| {
                State::with(engine, |state, _| {
                    std::mem::replace(&mut state.settings.default_dialect, dialect)
                })
            };
            let own = set(engine, dialect);
            let body = read(engine, call, command, class);
            set(engine, own);
            body
        }
        (task @ (Task::Check | Task::Delete(_)), _) => {
            let index = Definitions::of(engine, call.db).resolve(call.arg(1));
            match (index.filter(|_| deletes), task) {
                (Some(index), Task::Delete(batch)) => delete(engine, call, &index, batch),
                (Some(index), _) => indexes::documents_of(engine, call, &index, 0).map(|_| index),
                // `Task::Change` reports a missing index.
                (None, _) => Ok(Vec::new()),
            }
        }
        (Task::Change(version, number, emptied), Some(Class::Change)) => {
            match decides && Version::of(engine, call.db) >= version {
                true => change(engine, call, command, number, emptied),
                false => Ok(Vec::new()),
            }
        }
        (Task::Fetch(version), _) if command.spec.syscmd => {
            Ok(match Version::of(engine, call.db) >= version {
                true => {
                    let bytes = Definitions::of(engine, call.db).copied_bytes(SET_COPIES);
                    check_transient(call, bytes)?;
                    Set::of(engine, call.db).to_bytes()
                }
                false => Vec::new(),
            })
        }
        (Task::Install(set, is_new), _) if command.spec.syscmd => {
            let set = Set::parse(&set).map_err(CmdError::text)?;
            Ok(vec![set.install(engine, call, is_new, has_slots).into()])
        }
        _ => Err(CmdError::SYNTAX),
    }
}

/// Executes [`Task::Delete`] and returns the response body.
fn delete(
    engine: &mut Engine,
    call: &mut Call<'_>,
    index: &[u8],
    batch: Option<Batch>,
) -> Result<Vec<u8>, CmdError> {
    if batch.is_some_and(|it| it.subject != subject(engine, call)) {
        return Err(REDEFINED);
    }
    let limit = batch.and_then(|it| usize::try_from(it.limit).ok());
    let keys = indexes::documents_of(engine, call, index, limit.unwrap_or(usize::MAX))?;
    let mut out = Writer::default();
    let used: usize = keys.iter().map(|it| indexes::batch_share(it)).sum();
    if limit.is_some_and(|it| used >= it) {
        out.number(State::with(engine, |state, _| {
            let live = state.indexes.get(call.db, index);
            live.map_or(0, |it| it.index.len() as u64)
        }));
    }
    for key in &keys {
        documents::delete(engine, call, key);
    }
    Ok(out.0)
}

/// Executes a command as on a standalone server, and returns its reply.
fn reply_of(
    engine: &mut Engine,
    call: &mut Call<'_>,
    command: &Command,
    argv: &[&[u8]],
) -> Result<Vec<u8>, CmdError> {
    written_by(call, argv, |call| (command.run)(engine, call))
}

/// Returns the reply that `run` writes for `argv`, within the limits of `call`.
pub(super) fn written_by(
    call: &mut Call<'_>,
    argv: &[&[u8]],
    run: impl FnOnce(&mut Call<'_>) -> CmdResult,
) -> Result<Vec<u8>, CmdError> {
    let mut reply = Vec::new();
    let mut own = Call {
        argv,
        db: call.db,
        slot: None,
        proto: call.proto,
        now_ms: call.now_ms,
        mode: call.mode,
        may_block: false,
        rng: call.rng,
        reply: call.reply.part(&mut reply),
        blobs: None,
        fx: call.fx,
    };
    run(&mut own)?;
    own.check_reply(usize::MAX)?;
    Ok(reply)
}

/// Executes a definition change. The returned body contains the client's reply, followed by the new
/// definitions. `emptied` is the subject of the index whose documents have been deleted, if any.
fn change(
    engine: &mut Engine,
    call: &mut Call<'_>,
    command: &Command,
    number: u64,
    emptied: Option<u64>,
) -> Result<Vec<u8>, CmdError> {
    require_own_database(&command.spec, call)?;
    let (history, argv) = (History::of(engine, call.db), call.argv);
    // The change may be a retry after a lost response or a slot migration. If so, reuse the
    // recorded reply.
    let reply = if let Some(reply) = history.reply_to(number) {
        reply.to_vec()
    } else if emptied.is_some_and(|it| ![it, 0].contains(&subject(engine, call))) {
        // A subject of 0 means that the index is gone, which the command itself handles.
        return Err(REDEFINED);
    } else if deletes_documents(&command.spec, argv) {
        reply_of(
            engine,
            call,
            command,
            &[argv[0], argv[1], b"_FORCEKEEPDOCS"],
        )?
    } else {
        reply_of(engine, call, command, argv)?
    };
    history.add(engine, call, number, &reply);
    let mut out = Writer::default();
    out.bytes(&reply);
    out.0.extend(Set::of(engine, call.db).to_bytes());
    Ok(out.0)
}

fn read(
    engine: &mut Engine,
    call: &mut Call<'_>,
    command: &Command,
    class: Class,
) -> Result<Vec<u8>, CmdError> {
    let (argv, mut out) = (call.argv, Writer::default());
    let (class, words) = match class {
        Class::Profile => match query::profiled(&argv[2..])? {
            (true, words) => (Class::Search, words),
            (false, words) => (Class::Aggregate, words),
        },
        _ => (class, argv.get(2..).unwrap_or_default()),
    };
    let write = match class {
        Class::Search => query::parts::write_hits,
        Class::Spellcheck => {
            return query::spellcheck::start(engine, call, query::parts::write_misspelled);
        }
        Class::Aggregate => aggregate::parts::write_rows,
        Class::Hybrid => aggregate::hybrid::write_rankings,
        Class::Info => {
            let reply = reply_of(engine, call, command, argv)?;
            out.count(count_documents(engine, call));
            out.0.extend(reply);
            return Ok(out.0);
        }
        _ => return reply_of(engine, call, command, argv),
    };
    let query_at = argv.len() - words.len();
    sliced::start(engine, call, move |view, call| {
        write(view, call, &call.argv[query_at..], &mut out)?;
        call.reply.adopt(out.0);
        Ok(())
    })
}

/// Counts the documents of the named index that this shard's response covers.
fn count_documents(engine: &mut Engine, call: &Call<'_>) -> usize {
    let name = Definitions::of(engine, call.db).resolve(call.arg(1));
    State::with(engine, |state, engine| {
        let live = name.and_then(|name| state.indexes.get(call.db, &name));
        live.map_or(0, |live| match engine.finding.served {
            None => live.index.len(),
            Some(_) => (live.index.docs(DocId(0)))
                .filter(|doc| engine.serves(live.index.key(*doc)))
                .count(),
        })
    })
}
