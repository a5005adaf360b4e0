//! Loses the source during writes and slot moves, promotes the standby, and lets the source rejoin.
//!
//! Each write is bracketed by two positions in its shard's log. The promoted site must have those
//! before that shard's fork, once and in order, and none after it.

use super::{Site, commands, pause, until};
use crate::check::model::{Op, Ret};
use crate::record::Outcome;
use crate::rng::Rng;
use crate::sim::afterwards;
use crate::sim::cluster_client::key;
use crate::sim::node_subject::OBJECTS;
use crate::sim::workload::{FINISHER, Service};
use holdfast_engine::key_slot;
use holdfast_ids::ShardId;
use holdfast_standby::{Report, Role, plan};
use madsim::task::spawn;
use std::collections::BTreeMap;

/// The key of each object that lists these writes. It is not part of the checked history.
const LIST: u8 = 8;

/// An acknowledged write, whose entry is in `after + 1..=until`.
#[derive(Debug)]
struct Write {
    object: u32,
    value: u64,
    shard: ShardId,
    after: u64,
    until: u64,
}

pub async fn play([source, standby]: [&Site; 2], rng: &mut Rng) -> Result<(), String> {
    let writes = write_until_cut_off([source, standby], rng).await;
    let plan = &source.world.plan;
    let halted = Vec::from_iter(0..*rng.pick(&[0, plan.nodes()]));
    source.world.halt(&halted).await;

    commands::run("promote", (None, standby), plan::promote, rng.index(4)).await?;
    let leader = standby.leader(rng.index(plan.shards));
    let strike = spawn(commands::strike_soon(standby, leader, Rng::new(rng.u64())));
    commands::run("promote", (None, standby), plan::promote, usize::MAX).await?;
    // A panicking task aborts the run anyway.
    let _ = strike.await;
    until("the promoted site to settle its slot moves", async || {
        standby
            .reports()
            .await?
            .iter()
            .all(|it| !it.has_open_moves)
            .then_some(())
    })
    .await?;
    afterwards::check(&standby.world, &standby.clients, &standby.layout).await;
    check_prefixes(standby, &writes).await?;

    source.world.revive(&halted);
    (0..plan.shards).for_each(|shard| source.set_cut(shard, standby, false));
    until("the former source to be fenced", async || {
        source
            .roles()
            .await?
            .iter()
            .all(|it| matches!(it, Role::Fenced { .. }))
            .then_some(())
    })
    .await?;
    commands::create([standby, source], false, rng).await
}

/// Cuts the shards off one by one, so that their mirrors stop at different steps of a slot move.
async fn write_until_cut_off([source, standby]: [&Site; 2], rng: &mut Rng) -> Vec<Write> {
    let (mut writes, mut objects) = (Vec::new(), rng.derive("objects", 0));
    let writing = async {
        for value in 1..u64::MAX {
            writes.extend(write(source, objects.below(OBJECTS.into()) as u32, value).await);
            pause(&mut objects, 2).await;
        }
    };
    let cutting = async {
        for shard in 0..source.world.plan.shards {
            for max_ms in [1_000, 80] {
                source.move_slots(rng).await;
                pause(rng, max_ms).await;
            }
            source.set_cut(shard, standby, true);
        }
        pause(rng, 300).await;
    };
    tokio::select! {
        biased;
        () = writing => {}
        () = cutting => {}
    }
    writes
}

/// Returns `None` if the write's outcome or its shard is unknown.
async fn write(site: &Site, object: u32, value: u64) -> Option<Write> {
    let slot = key_slot(key(object, LIST).as_bytes());
    let owns = |it: &Report| site.world.plan.is_server() || it.slots.contains(slot);
    let before = site.reports().await?.into_iter().find(owns)?;
    let Outcome::Done(_) = site
        .clients
        .attempt(FINISHER, object, &Op::RPush(LIST, value))
        .await
    else {
        return None;
    };
    let now = site.reports().await?.into_iter().find(owns)?;
    (before.shard == now.shard).then_some(Write {
        object,
        value,
        shard: now.shard,
        after: before.applied,
        until: now.applied,
    })
}

async fn check_prefixes(site: &Site, writes: &[Write]) -> Result<(), String> {
    let mut forks = BTreeMap::new();
    for role in until("the roles", async || site.roles().await).await? {
        let Role::Source {
            fork: Some(fork), ..
        } = role
        else {
            return Err(format!("a promoted shard is {role:?}"));
        };
        forks.insert(fork.shard, fork.index);
    }
    for object in 0..OBJECTS {
        let read = async || match site
            .clients
            .attempt(FINISHER, object, &Op::LRange(LIST))
            .await
        {
            Outcome::Done(Ret::List(list)) => Some(list),
            _ => None,
        };
        let mut list = until("a read at the promoted site", read).await?;
        // A write without a reply may have arrived late.
        list.retain(|value| writes.iter().any(|it| it.value == *value));
        let mut kept = list.iter();
        for write in writes.iter().filter(|it| it.object == object) {
            let fork = forks[&write.shard];
            match kept.next() {
                Some(value) if *value == write.value && write.after < fork => {
                    site.world.record.count("shipped_writes", 1)
                }
                None if write.until > fork => site.world.record.count("unshipped_writes", 1),
                _ => {
                    return Err(format!(
                        "{list:?} is not the prefix up to {fork}: {write:?}"
                    ));
                }
            }
        }
        if let Some(value) = kept.next() {
            return Err(format!("{list:?} repeats {value}"));
        }
    }
    Ok(())
}
