//! Damages cold values of a healed shard, which must repair them.
//!
//! A value survives only if another data node has it. During the faults, that is never certain: a
//! node that lags may receive the damaged segment in place of its own copy.

use super::{peek, running_group};
use crate::disk::SimDisk;
use crate::rng::Rng;
use crate::sim::cluster_client::{Clients, PORT};
use crate::sim::world::{Medium, World};
use holdfast_engine::ValueRef;
use holdfast_engine::tier::ColdRef;
use holdfast_executor::executor::{Executor, TierState};
use holdfast_store::attachment_of;
use madsim::time::sleep;
use std::net::SocketAddr;
use std::time::Duration;

const KEYS: [&str; 4] = ["{rot}0", "{rot}1", "{rot}2", "{rot}3"];
const OLD: &str = "old value";
const NEW: &str = "new value";
const LIMIT_US: u64 = 30_000_000;
const POLL: Duration = Duration::from_millis(100);
/// Usually enough for a key file that lists the segments.
const SNAPSHOT_TIME: Duration = Duration::from_millis(500);

/// Flips a bit of each value at any one node, or deletes their segments at the same node. Then
/// reads or changes the values, possibly after a restart.
pub async fn run(world: &World) -> Result<(), String> {
    let mut rng = Rng::new(world.plan.seed).derive("segment rot", 0);
    let clients = Clients::new(world.clone(), rng.derive("clients", 0));
    // If a new node loses its upgrade stage, it and the nodes that join it wait for finalization.
    for machine in world.plan.data_machines() {
        let state = |it: &mut Executor| it.core.tier.state();
        if let Some(TierState::WaitingForUpgrade) = world.machine(machine).look(state).await {
            call(world, &clients, &["HOLDFAST", "FINALIZE"]).await?;
        }
    }
    for key in KEYS {
        call(world, &clients, &["SETNX", key, OLD]).await?;
    }
    let mut values = [OLD; KEYS.len()];
    let holders = until_cold(world, values).await?;
    let (victim, deletes, restarts) = (*rng.pick(&holders), rng.chance(0.3), rng.chance(0.4));
    if restarts {
        let request = |it: &mut Executor| running_group(it).map(|it| it.request_snapshot_rewrite());
        world.machine(victim).look(request).await;
        sleep(SNAPSHOT_TIME).await;
    }
    for key in KEYS {
        let on = world.machine(if deletes { victim } else { *rng.pick(&holders) });
        let find = move |it: &mut Executor| it.core.engine.cold_key(0, key.as_bytes());
        if let Some(found) = on.look(find).await.flatten() {
            damage(&on.disk, &found.cold, deletes, &mut rng);
            world.note(format_args!("the segment of {key} rots at n{}", on.index));
        }
    }
    if restarts {
        world
            .bounce(victim, rng.chance(0.5), Medium::Same, 50_000)
            .await;
    }
    for (key, value) in KEYS.into_iter().zip(&mut values) {
        let (mut command, mut expected) = (vec!["GET", key], OLD.to_string());
        if rng.chance(0.5) {
            // This write needs the old value, and can be repeated.
            command = vec!["SETRANGE", key, "0", "new"];
            (expected, *value) = (NEW.len().to_string(), NEW);
        }
        let reply = call(world, &clients, &command).await?;
        if reply != expected {
            return Err(format!("after bit rot, {command:?} returns {reply}"));
        }
    }
    until_cold(world, values).await.map(drop)
}

fn damage(disk: &SimDisk, cold: &ColdRef, deletes: bool, rng: &mut Rng) {
    let path = attachment_of(&cold.segment)
        .expect("a durable segment")
        .path();
    if deletes {
        // Several keys may share the file.
        let _ = disk.core().remove(&path);
    } else {
        let offset = u64::from(cold.offset) + rng.below(cold.len.into());
        disk.core().corrupt(&path, offset, 1 << rng.below(8));
    }
}

/// Returns the first reply of any data node that is not an error.
async fn call(world: &World, clients: &Clients, command: &[&str]) -> Result<String, String> {
    let deadline = world.now_us() + LIMIT_US;
    loop {
        let mut errors = Vec::new();
        for machine in world.plan.data_machines() {
            let addr = SocketAddr::new(world.machine(machine).ip(), PORT);
            match clients.tell(addr, command).await {
                Some(reply) if !reply.starts_with('-') => return Ok(reply),
                error => errors.push(error),
            }
        }
        if world.now_us() > deadline {
            return Err(format!("{command:?} keeps failing: {errors:?}"));
        }
        sleep(POLL).await;
    }
}

/// Waits until all data nodes of a shard have `values` on disk, and returns those nodes.
async fn until_cold(
    world: &World,
    values: [&'static str; KEYS.len()],
) -> Result<Vec<usize>, String> {
    let deadline = world.now_us() + LIMIT_US;
    loop {
        let mut holders = Vec::new();
        for on in world.plan.data_machines().map(|it| world.machine(it)) {
            let disk = on.disk.clone();
            let has_all = move |executor: &mut Executor| {
                let mut pairs = KEYS.into_iter().zip(values);
                pairs.all(|(key, value)| is_cold(executor, &disk, key, value))
            };
            if on.look(has_all).await == Some(true) {
                holders.push(on.index);
            }
        }
        if holders.len() == world.plan.data_nodes {
            return Ok(holders);
        }
        if world.now_us() > deadline {
            return Err(format!("only {holders:?} have spilled {values:?}"));
        }
        sleep(POLL).await;
    }
}

fn is_cold(executor: &Executor, disk: &SimDisk, key: &str, expected: &str) -> bool {
    let engine = &executor.core.engine;
    let Some(found) = engine.cold_key(0, key.as_bytes()) else {
        return false;
    };
    let Some(value) = peek(disk, engine, &found.key, &found.cold) else {
        // Reveals damage that no command has met, sooner than the scrub would.
        let _ = engine.try_digest_value(0, &found.key);
        return false;
    };
    matches!(value.as_ref(), ValueRef::Str(it) if *it.text() == *expected.as_bytes())
}
