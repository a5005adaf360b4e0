//! Convergence checks that run after all faults have healed and writes have stopped:
//!
//! - The replicas of each shard are identical.
//! - Every slot has exactly one owner, on which all nodes agree, and all migrations have finished.
//! - All nodes of a durable server agree on the primary.
//! - Each node's search index matches its keys.

use super::cluster_client::{Clients, key};
use super::copies;
use super::formation::Layout;
use super::node_subject::OBJECTS;
use super::resp::{argv, text};
use super::search;
use super::server_subject;
use super::world::World;
use crate::plan::Subject;
use holdfast_engine::key_slot;
use holdfast_resp::reply::Reply;
use madsim::time::sleep;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time allowed for convergence, in µs.
const SETTLE_US: u64 = 30_000_000;

/// Waits until all checks pass, and records a problem on timeout.
pub async fn check(world: &World, clients: &Clients, layout: &Layout) {
    let deadline = world.now_us() + SETTLE_US;
    let mut wrong = Vec::new();
    loop {
        let last = world.now_us() > deadline;
        let before = std::mem::take(&mut wrong);
        copies::check(world, clients, layout, last, &mut wrong).await;
        match world.plan.is_server() {
            true => server_subject::agree(world, clients, layout, &mut wrong).await,
            false => owners(world, clients, layout, &mut wrong).await,
        }
        if world.plan.searches() {
            search::indexes::compare(world, &mut wrong).await;
        }
        if world.plan.subject == Subject::Plain {
            views(world, clients, layout, &mut wrong).await;
            remains(world, clients, layout, &mut wrong).await;
        }
        if wrong.is_empty() {
            world.note(format_args!("copies are equal, and all nodes agree"));
            super::drills::run(world, clients, layout).await;
            return super::divergence::inject(world, clients, layout).await;
        }
        if last {
            wrong.into_iter().for_each(|w| {
                world
                    .record
                    .problem(world.now_us(), format!("after healing: {w}"))
            });
            return;
        }
        if wrong != before {
            wrong
                .iter()
                .for_each(|w| world.note(format_args!("not yet: {w}")));
        }
        sleep(Duration::from_millis(500)).await;
    }
}

async fn owners(world: &World, clients: &Clients, layout: &Layout, wrong: &mut Vec<String>) {
    let data = world.plan.shards * world.plan.data_nodes;
    let mut owner: Vec<Option<usize>> = vec![None; 16384];
    for machine in (0..data).filter(|n| !world.is_lost(*n)) {
        let Some(nodes) = clients
            .tell(layout.addr(machine), &["CLUSTER", "NODES"])
            .await
        else {
            wrong.push(format!("n{machine} does not answer"));
            continue;
        };
        // Use only each node's view of its own slots.
        for line in nodes.lines().filter(|l| l.contains("myself")) {
            for slot in slots(line) {
                let known = &mut owner[usize::from(slot)];
                if let Some(other) = known {
                    wrong.push(format!("slot {slot} is owned by n{other} and n{machine}"));
                    return;
                }
                *known = Some(machine);
            }
        }
    }
    let lost = owner.iter().filter(|o| o.is_none()).count();
    if lost > 0 {
        let first = owner.iter().position(Option::is_none).unwrap_or(0);
        wrong.push(format!("{lost} slots have no owner, the first is {first}"));
    }
}

/// Checks that all nodes agree on roles, replication topology and slot ownership.
async fn views(world: &World, clients: &Clients, layout: &Layout, wrong: &mut Vec<String>) {
    let mut first: Option<(usize, BTreeSet<String>)> = None;
    for machine in 0..world.plan.nodes() {
        let asked = ["CLUSTER", "NODES"];
        let Some(nodes) = clients.tell(layout.addr(machine), &asked).await else {
            wrong.push(format!("n{machine} does not answer"));
            continue;
        };
        let is_open = |line: &&str| line.contains("myself,master") && line.contains('[');
        if let Some(line) = nodes.lines().find(is_open) {
            wrong.push(format!("n{machine} has open slots: {line}"));
        }
        let view: BTreeSet<String> = nodes.lines().map(standing).collect();
        match &first {
            None => first = Some((machine, view)),
            Some((other, known)) => {
                if let Some(line) = view.symmetric_difference(known).next() {
                    wrong.push(format!("n{machine} and n{other} disagree: {line:.160}"));
                }
            }
        }
    }
}

/// Extracts the fields of a `CLUSTER NODES` line on which all nodes must agree.
fn standing(line: &str) -> String {
    let words: Vec<&str> = line.split_whitespace().collect();
    let word = |at: usize| words.get(at).copied().unwrap_or_default();
    let flags = word(2).trim_start_matches("myself,");
    let slots = words.get(8..).unwrap_or_default();
    // A node reports open slots only for itself, so ignore them.
    let slots: Vec<&str> = slots
        .iter()
        .copied()
        .filter(|w| !w.starts_with('['))
        .collect();
    format!("{} {flags} {} {}", word(0), word(3), slots.join(" "))
}

/// Under `durability async`: checks that no migration is still running, and that no group of test
/// keys (an object) is left on more than one shard.
async fn remains(world: &World, clients: &Clients, layout: &Layout, wrong: &mut Vec<String>) {
    let mut asked = vec![argv(&["CLUSTER", "GETSLOTMIGRATIONS"])];
    for object in 0..OBJECTS {
        let slot = key_slot(key(object, 0).as_bytes()).to_string();
        asked.push(argv(&["CLUSTER", "COUNTKEYSINSLOT", &slot]));
    }
    let mut places: BTreeMap<usize, BTreeSet<usize>> = BTreeMap::new();
    for machine in 0..world.plan.nodes() {
        let told = clients.send(usize::MAX, layout.addr(machine), &asked).await;
        let Ok([jobs, counts @ ..]) = told.as_deref() else {
            wrong.push(format!("n{machine} does not answer"));
            continue;
        };
        if let Some(state) = states(jobs).into_iter().find(|state| !is_over(state)) {
            wrong.push(format!("n{machine} has a migration that is {state}"));
        }
        for (object, count) in counts.iter().enumerate() {
            if matches!(count, Reply::Int(1..)) {
                let shard = layout.shard_of(machine);
                places.entry(object).or_default().insert(shard);
            }
        }
    }
    for (object, shards) in places.iter().filter(|(_, shards)| shards.len() > 1) {
        wrong.push(format!(
            "shards {shards:?} all have keys of object {object}"
        ));
    }
}

/// Extracts the job states from a `CLUSTER GETSLOTMIGRATIONS` reply.
pub fn states(jobs: &Reply) -> Vec<String> {
    let items = |reply: &Reply| match reply {
        Reply::Array(items) => items.clone(),
        _ => Vec::new(),
    };
    let jobs = items(jobs);
    let fields = jobs.iter().flat_map(items);
    let words: Vec<String> = fields.map(|field| text(&field)).collect();
    let pairs = words.windows(2).filter(|pair| pair[0] == "state");
    pairs.map(|pair| pair[1].clone()).collect()
}

pub fn is_over(state: &str) -> bool {
    ["success", "failed", "cancelled"].contains(&state)
}

/// Parses the slots of a `CLUSTER NODES` line.
pub fn slots(line: &str) -> Vec<u16> {
    let mut out = Vec::new();
    for word in line
        .split_whitespace()
        .skip(8)
        .filter(|w| !w.starts_with('['))
    {
        let (first, last) = word.split_once('-').unwrap_or((word, word));
        if let (Ok(first), Ok(last)) = (first.parse::<u16>(), last.parse::<u16>()) {
            out.extend((first..=last).filter(|s| *s < 16384));
        }
    }
    out
}
