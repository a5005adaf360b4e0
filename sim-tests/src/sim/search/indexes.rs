//! Checks that the search index of every data node, including replicas, matches that node's keys.

use super::commands::{ALL, Form, PREFIX, Request, Words, shown};
use crate::check::oracle::Broken;
use crate::check::queries::{COLOURS, Documents, Query};
use crate::plan::Subject;
use crate::sim::cluster_client::number;
use crate::sim::resp::argv;
use crate::sim::world::World;
use holdfast_engine::derived::{Finding, WalkCursor};
use holdfast_engine::{Call, Effects, Engine, Mode, Rng};
use holdfast_executor::executor::Executor;
use holdfast_resp::Proto;
use holdfast_resp::reply::{self, Reply};

/// Adds a line to `wrong` for each node whose index does not match its keys.
pub async fn compare(world: &World, wrong: &mut Vec<String>) {
    let machines = 0..world.plan.shards * world.plan.data_nodes;
    for machine in machines.filter(|machine| !world.is_lost(*machine)) {
        let on = world.machine(machine);
        let may_have_been_away = world.plan.subject == Subject::Members;
        let check =
            move |executor: &mut Executor| match may_have_been_away && needs_no_index(executor) {
                true => Ok(()),
                false => judge(&mut executor.core.engine),
            };
        match on.look(check).await {
            Some(Ok(())) => {}
            Some(Err(broken)) => wrong.push(format!("the index of n{machine}: {broken}")),
            None => wrong.push(format!("n{machine} does not run")),
        }
    }
}

/// Returns whether the engine has the definition of the index.
pub fn is_defined(engine: &Engine) -> bool {
    let mut definitions = engine.catalog.iter();
    definitions.any(|(_, text)| text.windows(PREFIX.len()).any(|it| it == PREFIX.as_bytes()))
}

/// A shard that has missed the creation of the index receives it only with its first slots.
fn needs_no_index(executor: &mut Executor) -> bool {
    let journal = executor.quorum();
    journal.is_some_and(|it| it.replica().slots().owned().is_empty())
        && !is_defined(&executor.core.engine)
}

fn judge(engine: &mut Engine) -> Result<(), Broken> {
    // The previous query may have left the engine restricted to some of the keys. Clear that, so
    // that the whole index is checked.
    engine.finding = Finding::default();
    engine.show_only(None);
    let (count, to) = (ALL, 0);
    let mut queries = vec![Query::All, Query::Nearest { count, to }];
    queries.extend((0..COLOURS).map(Query::Colour));
    let mut documents = Documents::default();
    for key in keys(engine) {
        let version = number(&execute(engine, &argv(&["HGET", &key, "version"])));
        documents.begin(&key, version, 0);
        documents.confirm(&key, 0);
        queries.extend(version.map(|it| Query::Versions(it, it)));
    }
    for query in queries {
        let request = Request(query, Form::Keys);
        let reply = execute(engine, &request.words());
        let answer = request.answer(&reply);
        let answer = answer.ok_or_else(|| format!("it answers {:.200}", shown(&reply)))?;
        let judged = documents.judge(query, &answer, &(1..=1), true);
        judged.map_err(|broken| format!("{query:?}: {broken}"))?;
    }
    Ok(())
}

/// Returns the keys of all documents outside hidden slots.
fn keys(engine: &Engine) -> Vec<String> {
    let (mut keys, mut next) = (Vec::new(), Some(WalkCursor::default()));
    while let Some(from) = next {
        next = engine.walk_stored(0, from, &mut |key| {
            if key.starts_with(PREFIX.as_bytes()) && engine.may_show(key) {
                keys.push(String::from_utf8_lossy(key).into_owned());
            }
        });
    }
    keys
}

/// Executes a read command directly on this node's engine. Other shards are not queried, and expiry
/// times are ignored.
fn execute(engine: &mut Engine, words: &Words) -> Reply {
    let argv: Vec<&[u8]> = words.iter().map(String::as_bytes).collect();
    let mut bytes = Vec::new();
    let mut call = Call {
        argv: &argv,
        db: 0,
        slot: None,
        proto: Proto::Resp2,
        now_ms: 0,
        mode: Mode::Apply,
        may_block: false,
        rng: &mut Rng::new(0),
        reply: (&mut bytes).into(),
        blobs: None,
        fx: &mut Effects::new(),
    };
    if let Some(command) = Engine::command(argv[0]) {
        engine.execute(command, &mut call);
    }
    let parsed = reply::parse(&bytes).ok().flatten();
    parsed.map_or(Reply::Null, |(reply, _)| reply)
}
