//! Founds a cluster, and distributes the slots over its shards.
//!
//! Each slot has a weight, and each shard a quota. Slots move from shards above their quota to
//! shards below it, one migration at a time. Every move reduces the total deviation, so the process
//! ends.

use super::capacity::{batch_bytes, overflow};
use super::matching::{Matched, Wanted};
use super::{Next, standby, users};
use crate::Step;
use crate::cluster::{Cluster, Shard};
use crate::compatibility::{self, Transfer};
use crate::report::Member;
use crate::shape::Balance;
use holdfast_ids::{SLOTS, SlotSet};
use std::cmp::Reverse;

/// With [`Balance::Memory`], the accepted deviation from the mean. Sizes are only estimates.
const MEMORY_TOLERANCE_PERCENT: u64 = 5;
/// The weight of an empty slot, so that a nearly empty cluster is balanced by slots.
const EMPTY_SLOT_BYTES: u64 = 64;

pub(super) fn moves(matched: &Matched<'_>) -> Result<Next, String> {
    if let Some(next) = standby::instead_of_moves(matched) {
        return Ok(next);
    }
    match matched.is_founded() {
        true => rebalance(matched),
        false => found(matched),
    }
}

fn found(matched: &Matched<'_>) -> Result<Next, String> {
    let cluster = matched.cluster;
    if !matched.shape.may_found {
        return Ok(Next::Refuse(
            "none of the nodes belongs to a cluster with slots".into(),
        ));
    }
    matched.all_answer()?;
    if let Some(node) = cluster.nodes.values().find(|node| !node.answers()) {
        // Without a primary, an omitted shard cannot remove its silent members.
        let blocks = |shard: &&Shard| {
            let answers = |it: &Member| cluster.report(&it.id).is_some();
            shard.primary.is_none()
                && shard.member(node.id()).is_some()
                && shard.data_members().any(answers)
        };
        return Err(match matched.omitted().find(blocks) {
            Some(shard) => matched.no_primary(shard),
            None => cluster.silence(&node.name),
        });
    }
    for wanted in &matched.shards {
        wanted.complete(cluster, false)?;
        wanted.none_leaving()?;
    }
    let (_, primary) = matched.shards[0].primary(cluster)?;
    Ok(Next::Do(Step::Found {
        primary: primary.peer.id.clone(),
    }))
}

/// Checks that each slot has exactly one serving primary, and that none is moving.
pub(super) fn all_served(matched: &Matched<'_>) -> Result<(), String> {
    matched.all_led()?;
    if let Some(shard) = matched.existing().find(|it| !it.log.migrations.is_empty()) {
        return Err(format!("slots of shard {} are migrating", shard.name()));
    }
    let mut nodes = matched.cluster.nodes.values();
    if let Some(node) = nodes.find(|node| node.reports(|it| it.is_starting_migration)) {
        return Err(format!("{} is starting a slot migration", node.name));
    }
    let missing = usize::from(SLOTS) - matched.cluster.served_slots().len();
    let owned: usize = matched.existing().map(|shard| shard.slots.len()).sum();
    match missing {
        0 if owned == usize::from(SLOTS) => Ok(()),
        0 => Err("two shards report the same slots".into()),
        _ => Err(format!("{missing} slots have no owner")),
    }
}

/// Checks that the listed nodes redirect clients to the current owner of every slot.
pub(super) fn all_routed(matched: &Matched<'_>) -> Result<(), String> {
    for shard in matched.existing().filter(|shard| !shard.slots.is_empty()) {
        let (Some(primary), slots) = (&shard.primary, shard.slots.ranges().collect::<Vec<_>>())
        else {
            continue;
        };
        for node in matched.listed().filter(|node| node.id() != primary) {
            if node.reports(|it| it.peer(primary).is_none_or(|it| it.slots != slots)) {
                return Err(format!(
                    "{} has not learned the slots of shard {}",
                    node.name,
                    shard.name()
                ));
            }
        }
    }
    Ok(())
}

fn rebalance(matched: &Matched<'_>) -> Result<Next, String> {
    let (cluster, shape) = (matched.cluster, matched.shape);
    if shape.balance == Balance::Keep && matched.omitted().all(|it| it.slots.is_empty()) {
        return Ok(Next::Done);
    }
    matched.all_known()?;
    all_served(matched)?;
    if let Some(reason) = matched.existing().find_map(obstacle) {
        return Ok(Next::Refuse(reason));
    }
    all_routed(matched)?;
    let Some((source, target, slots)) = choose(matched) else {
        return Ok(Next::Done);
    };
    if let Some(old) = old_node(matched).filter(|_| !shape.force) {
        return Ok(Next::Refuse(format!(
            "{old} is not durable. If it is an old node of a migration, moving slots prevents \
             'holdfast migrate --back'. Run 'holdfast migrate --finish' first, or pass --force"
        )));
    }
    let from = cluster
        .primary(source)
        .expect("all shards with slots have a primary");
    for node in target.data_nodes() {
        compatibility::check(node, from, Transfer::Import)?;
        users::check(shape, cluster, node)?;
    }
    let (_, to) = target.complete(cluster, shape.force)?;
    target.none_leaving()?;
    if to.reports(|it| !it.is_routing) {
        return Err(format!("{} reports cluster_state:fail", to.name));
    }
    if let Some(reason) = overflow(matched, source, target, bytes_of(cluster, source, &slots)) {
        return Ok(Next::Refuse(reason));
    }
    Ok(Next::Do(Step::Move {
        from: from.peer.id.clone(),
        to: to.peer.id.clone(),
        slots: slots.ranges().collect(),
    }))
}

/// Returns the name of a running plain node, to which an unfinished migration could return.
fn old_node<'a>(matched: &Matched<'a>) -> Option<&'a str> {
    let mut nodes = matched.joined_nodes();
    let old = nodes.find(|it| it.answers() && !it.peer.is_durable)?;
    Some(&old.name)
}

/// Returns why the shard prevents slot migrations, if it does.
fn obstacle(shard: &Shard) -> Option<String> {
    let name = shard.name();
    if !shard.is_durable && !shard.slots.is_empty() {
        return Some(format!(
            "shard {name} is not durable. Convert it with 'holdfast migrate' first"
        ));
    }
    if let Some(upstream) = &shard.log.upstream {
        return Some(format!("shard {name} still replicates from {upstream}"));
    }
    let slot = shard.log.open_slots.first()?;
    Some(format!(
        "slot {slot} is being moved manually in shard {name}. If that was interrupted, run \
         'valkey-cli --cluster fix'"
    ))
}

/// Returns a function that estimates the size of one of the shard's slots.
fn sizes<'a>(cluster: &'a Cluster, shard: &Shard) -> impl Fn(u16) -> u64 + use<'a> {
    let report = cluster.primary_report(shard).filter(|it| it.usage.keys > 0);
    let total = report.map_or(0, |it| it.usage.dataset_bytes + it.usage.cold_bytes);
    let mean = total / shard.slots.len().max(1) as u64;
    move |slot| *cluster.slot_bytes.get(usize::from(slot)).unwrap_or(&mean)
}

pub(super) fn bytes_of(cluster: &Cluster, shard: &Shard, slots: &SlotSet) -> u64 {
    slots.iter().map(sizes(cluster, shard)).sum()
}

/// Divides `total` evenly. The remainder goes to the largest loads, so that the least has to move.
fn quotas(total: u64, loads: &[u64]) -> Vec<u64> {
    let count = loads.len() as u64;
    let mut quotas = vec![total / count; loads.len()];
    let mut order: Vec<usize> = (0..loads.len()).collect();
    order.sort_by_key(|&index| Reverse(loads[index] > total / count));
    for &index in &order[..(total % count) as usize] {
        quotas[index] += 1;
    }
    quotas
}

/// Chooses the next migration. A source gives its highest slots to the last shard that needs any,
/// so a new cluster gets one range per shard, in the order of the shape.
fn choose<'a, 'm>(matched: &'m Matched<'a>) -> Option<(&'a Shard, &'m Wanted<'a>, SlotSet)> {
    let (cluster, balance) = (matched.cluster, matched.shape.balance);
    let by_memory = balance == Balance::Memory;
    let weight = |slot: u16| match cluster.slot_bytes.get(usize::from(slot)) {
        Some(bytes) if by_memory => bytes + EMPTY_SLOT_BYTES,
        _ => 1,
    };
    let load = |shard: &Shard| shard.slots.iter().map(weight).sum::<u64>();
    let loads = Vec::from_iter(matched.shards.iter().map(|it| it.home.map_or(0, load)));
    let quotas = quotas((0..SLOTS).map(weight).sum(), &loads);
    let tolerance = match by_memory {
        true => quotas[0] * MEMORY_TOLERANCE_PERCENT / 100,
        false => 0,
    };

    let mut sources: Vec<_> = matched.omitted().map(|shard| (shard, u64::MAX)).collect();
    let mut targets = Vec::new();
    for ((wanted, &load), &quota) in matched.shards.iter().zip(&loads).zip(&quotas) {
        if load < quota {
            targets.push((wanted, quota - load));
        } else if load > quota && balance != Balance::Keep {
            sources.extend(wanted.home.map(|home| (home, load - quota)));
        }
    }
    for (source, surplus) in sources {
        for &(target, deficit) in targets.iter().rev() {
            if surplus.max(deficit) <= tolerance {
                continue;
            }
            let (amount, bytes_max) = (surplus.min(deficit), batch_bytes(target));
            let slots = take(cluster, source, amount, bytes_max, weight);
            if !slots.is_empty() {
                return Some((source, target, slots));
            }
        }
    }
    // A slot that exceeds every deficit must still leave a removed shard.
    let (source, slot) = matched
        .omitted()
        .find_map(|it| Some((it, it.slots.iter().next()?)))?;
    let (target, _) = targets.into_iter().max_by_key(|(_, deficit)| *deficit)?;
    Some((source, target, [slot].into_iter().collect()))
}

/// Selects one batch of the source's highest slots whose weights add up to at most `amount`.
fn take(
    cluster: &Cluster,
    source: &Shard,
    mut amount: u64,
    bytes_max: u64,
    weight: impl Fn(u16) -> u64,
) -> SlotSet {
    let (size, mut bytes, mut taken) = (sizes(cluster, source), 0, SlotSet::new());
    for slot in (0..SLOTS).rev().filter(|slot| source.slots.contains(*slot)) {
        if amount == 0 || bytes >= bytes_max {
            break;
        }
        if let Some(rest) = amount.checked_sub(weight(slot)) {
            (amount, bytes) = (rest, bytes + size(slot));
            taken.insert(slot);
        }
    }
    taken
}
