//! Checks the nodes' own comparison of copies. It must report nothing but the divergence that some
//! runs inject at their end, and `HOLDFAST RESYNC` must repair that.

use super::cluster_client::Clients;
use super::formation::Layout;
use super::world::World;
use crate::plan::Subject;
use crate::rng::Rng;
use holdfast_engine::ApplyState;
use holdfast_executor::executor::Executor;
use holdfast_resp::write;
use madsim::time::sleep;
use std::time::Duration;

/// A stream whose consumer group diverges. The simulator's own samples do not cover groups.
const KEY: &str = "injected-divergence";
const LIMIT_US: u64 = 60_000_000;
const POLL: Duration = Duration::from_millis(100);
/// The simulator's probes are tiny, so a pass over more data would take too long.
const BYTES_MAX: usize = 64 << 10;

/// Describes a key that the node reports although no divergence was injected into it.
pub fn false_alarm(machine: usize, executor: &Executor) -> Option<String> {
    let mut keys = executor.copies.comparison.differences();
    let key = keys.find(|it| it.name != KEY)?.name.escape_ascii();
    Some(format!("n{machine} reports that copies differ in {key}"))
}

/// In some runs, changes one copy of a healed shard, and repairs it when the nodes have noticed.
pub async fn inject(world: &World, clients: &Clients, layout: &Layout) {
    let mut rng = Rng::new(world.plan.seed).derive("divergence", 0);
    if !matches!(world.plan.subject, Subject::Node | Subject::Server) || rng.below(2) > 0 {
        return;
    }
    let create = ["XGROUP", "CREATE", KEY, "g", "0", "MKSTREAM"];
    for shard in 0..world.plan.shards {
        let machines = Vec::from_iter(layout.data_nodes(shard).filter(|it| !world.is_lost(*it)));
        for &machine in machines.iter().filter(|_| machines.len() > 1) {
            if world.machine(machine).look(is_suitable).await == Some(true)
                && clients.tell(layout.addr(machine), &create).await.as_deref() == Some("OK")
            {
                let wrong = machines[rng.below(machines.len() as u64) as usize];
                match diverge(world, clients, layout, &machines, wrong).await {
                    Ok(()) => world.note(format_args!("the divergence of n{wrong} is repaired")),
                    Err(what) => world.record.problem(
                        world.now_us(),
                        format!("the divergence of n{wrong} was not {what}"),
                    ),
                }
                return;
            }
        }
    }
}

/// Returns whether the key belongs to this shard, a pass is short, and the key cannot be evicted.
fn is_suitable(executor: &mut Executor) -> bool {
    // With `cluster-pass-on`, another shard's node would accept the key too.
    let slot = holdfast_engine::key_slot(KEY.as_bytes());
    if executor.core.settings.mode.is_cluster()
        && !(executor.quorum()).is_some_and(|it| it.replica().slots().owns(slot))
    {
        return false;
    }
    let engine = &executor.core.engine;
    let mut bytes = 0;
    super::readers::digests::each_key(engine, |db, key| {
        bytes += 64 + engine.stored(db, key).map_or(0, |it| it.0.full_bytes());
    });
    bytes <= BYTES_MAX && executor.core.config.size("maxmemory") == 0
}

async fn diverge(
    world: &World,
    clients: &Clients,
    layout: &Layout,
    machines: &[usize],
    wrong: usize,
) -> Result<(), &'static str> {
    let change = |executor: &mut Executor| {
        let mut effect = Vec::new();
        write::command(&mut effect, &["XGROUP", "SETID", KEY, "g", "7"]);
        (executor
            .core
            .engine
            .apply(&effect, &mut ApplyState::default(), 0))
        .is_ok()
    };
    let is_equal = |it: &mut Executor| it.copies.comparison.differences().next().is_none();
    until(world, "injected", async || {
        world.machine(wrong).look(change).await == Some(true)
    })
    .await?;
    until(world, "found", async || {
        world.machine(wrong).look(is_equal).await == Some(false)
    })
    .await?;
    let repair = async || {
        // The reply may take longer than the client waits.
        clients
            .tell(layout.addr(wrong), &["HOLDFAST", "RESYNC"])
            .await;
        for &machine in machines {
            until(world, "repaired", async || {
                world.machine(machine).look(is_equal).await == Some(true)
            })
            .await?;
        }
        Ok(())
    };
    let leads = async || world.machine(wrong).look(|it| it.core.leads()).await == Some(true);
    let was_replica = !leads().await;
    let result = repair().await;
    // A handover that was already under way can elect the node. The command must then be repeated.
    match result.is_err() && was_replica && leads().await {
        true => repair().await,
        false => result,
    }
}

async fn until(
    world: &World,
    what: &'static str,
    is_done: impl AsyncFn() -> bool,
) -> Result<(), &'static str> {
    let deadline = world.now_us() + LIMIT_US;
    while !is_done().await {
        if world.now_us() > deadline {
            return Err(what);
        }
        sleep(POLL).await;
    }
    Ok(())
}
