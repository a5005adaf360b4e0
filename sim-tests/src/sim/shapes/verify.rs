//! Compares the cluster with a shape, using `CLUSTER NODES`, `INFO`, the Raft groups and the disks.
//! Each error describes the first difference.

use super::Run;
use super::desired::{Desired, DesiredShard};
use crate::sim::afterwards::slots;
use crate::sim::operator::field;
use holdfast_executor::executor::Executor;
use holdfast_ids::{SLOTS, ShardId};
use std::collections::{BTreeMap, BTreeSet};

/// The slots of each known node, by ID.
type SlotMap = BTreeMap<String, Vec<u16>>;

pub async fn shape(run: &Run, desired: &Desired) -> Result<(), String> {
    let mut ids = BTreeMap::new();
    for machine in desired.machines() {
        let info = run.ask(machine, &["INFO", "durability"]).await?;
        match field(&info, "durability_health") {
            Some("ready") => ids.insert(machine, run.ask(machine, &["CLUSTER", "MYID"]).await?),
            health => return Err(format!("the health of n{machine} is {health:?}")),
        };
    }
    let map = agreed_slots(run, &ids).await?;
    let mut logs: BTreeMap<usize, BTreeSet<ShardId>> = BTreeMap::new();
    for shard in &desired.shards {
        let id = members(run, shard, &ids).await?;
        for machine in shard.machines() {
            logs.entry(machine).or_default().insert(id);
        }
        let owners = shard
            .nodes
            .iter()
            .filter(|it| shard.primary.is_none_or(|primary| primary == **it));
        let count = owners.map(|it| map[&ids[it]].len()).max().unwrap_or(0);
        let (total, shards) = (usize::from(SLOTS), desired.shards.len());
        if !(total / shards..=total.div_ceil(shards)).contains(&count) {
            return Err(format!(
                "the intended primary of {:?} has {count} slots",
                shard.nodes
            ));
        }
    }
    for machine in 0..run.world.plan.nodes() {
        let found = logs_on_disk(run, machine);
        match logs.get(&machine) {
            Some(expected) if *expected == found => {}
            // A data node keeps the empty log of a first start that was interrupted.
            Some(_) if run.world.plan.data_machines().contains(&machine) => {}
            Some(expected) => {
                return Err(format!(
                    "n{machine} has the logs {found:?}, not {expected:?}"
                ));
            }
            None if run.world.is_up(machine) => unused(run, machine, &map).await?,
            None => {}
        }
    }
    Ok(())
}

/// Checks that the data nodes of each shard have equal data. Writes must have stopped.
pub async fn copies(run: &Run, desired: &Desired) -> Result<(), String> {
    for shard in &desired.shards {
        let mut digests = BTreeSet::new();
        for machine in &shard.nodes {
            digests.insert(run.ask(*machine, &["DEBUG", "DIGEST"]).await?);
        }
        if digests.len() > 1 {
            return Err(format!("the copies on {:?} differ", shard.nodes));
        }
    }
    Ok(())
}

async fn slot_map(run: &Run, machine: usize) -> Result<SlotMap, String> {
    let nodes = run.ask(machine, &["CLUSTER", "NODES"]).await?;
    let entry = |line: &str| Some((line.split_once(' ')?.0.to_owned(), slots(line)));
    Ok(nodes.lines().filter_map(entry).collect())
}

/// Checks that the nodes know exactly each other, and agree on an owner for every slot.
async fn agreed_slots(run: &Run, ids: &BTreeMap<usize, String>) -> Result<SlotMap, String> {
    let expected: BTreeSet<&String> = ids.values().collect();
    let mut agreed = SlotMap::new();
    for &machine in ids.keys() {
        let map = slot_map(run, machine).await?;
        if let Some(id) = expected.symmetric_difference(&map.keys().collect()).next() {
            let verb = if expected.contains(id) {
                "does not know"
            } else {
                "still knows"
            };
            return Err(format!("n{machine} {verb} node {id}"));
        }
        let is_full = map.values().map(Vec::len).sum::<usize>() == usize::from(SLOTS);
        if !is_full || !agreed.is_empty() && agreed != map {
            return Err(format!(
                "n{machine} has an incomplete or different slot map"
            ));
        }
        agreed = map;
    }
    Ok(agreed)
}

/// Checks that the listed nodes are the shard's only members, and all vote. Returns the shard's ID.
async fn members(
    run: &Run,
    shard: &DesiredShard,
    ids: &BTreeMap<usize, String>,
) -> Result<ShardId, String> {
    let group = |executor: &mut Executor| {
        let group = executor.quorum()?.group()?;
        let members = group.status().members.into_iter();
        let members = members.map(|it| (it.member.name.to_string(), it.voter));
        Some((group.shard(), members.collect::<Vec<_>>()))
    };
    let mut expected: Vec<_> = shard
        .machines()
        .map(|it| (ids[&it].clone(), true))
        .collect();
    expected.sort();
    let mut shard_id = None;
    for &machine in &shard.nodes {
        let found = run.world.machine(machine).look(group).await.flatten();
        let (id, mut members) = found.ok_or_else(|| format!("n{machine} has no log"))?;
        members.sort();
        if members != expected || *shard_id.get_or_insert(id) != id {
            return Err(format!("n{machine} is in shard {id} with {members:?}"));
        }
    }
    Ok(shard_id.expect("a shard has data nodes"))
}

/// Checks that a node outside the shape is empty and alone, unless it had to be forgotten.
async fn unused(run: &Run, machine: usize, members: &SlotMap) -> Result<(), String> {
    let id = run.ask(machine, &["CLUSTER", "MYID"]).await?;
    if run.forgotten.borrow().contains(&id) {
        return Ok(());
    }
    let known = slot_map(run, machine).await?;
    // The planner cannot find nodes that know only each other, and refuses to add them later. The
    // operator must reset them. They met before the cluster was founded, or a delayed `MEET` from a
    // node that no member knew reached a node that had been reset.
    let is_apart = run.abandoned.borrow().contains(&machine)
        && (known.iter()).all(|(id, slots)| !members.contains_key(id) && slots.is_empty());
    if is_apart && known.len() > 1 {
        run.ask(machine, &["CLUSTER", "RESET", "HARD"]).await?;
    }
    let is_empty = match run.world.plan.witness_machines().contains(&machine) {
        true => logs_on_disk(run, machine).is_empty(),
        false => run.ask(machine, &["DBSIZE"]).await? == "0",
    };
    match (known.len(), is_empty) {
        (1, true) => Ok(()),
        (1, false) => Err(format!("the unused n{machine} has keys or logs")),
        _ => Err(format!("the unused n{machine} knows other nodes")),
    }
}

fn logs_on_disk(run: &Run, machine: usize) -> BTreeSet<ShardId> {
    let files = run.world.machine(machine).disk.core().files();
    let directories = files.iter().filter_map(|(path, _)| path.parent()).flatten();
    directories
        .filter_map(|name| name.to_str()?.parse().ok())
        .collect()
}
