//! Operator actions during the fault phase: failovers, slot migrations and canceling migrations.

use super::cluster_client::{Clients, key};
use super::formation::Layout;
use super::world::World;
use crate::plan::Fault;
use crate::rng::Rng;
use holdfast_engine::key_slot;

/// Performs one operator action from the plan. The action may fail, but must not lose data.
pub async fn operate(
    world: &World,
    clients: &Clients,
    layout: &Layout,
    objects: u32,
    fault: Fault,
) {
    match fault {
        Fault::Failover { which } => failover(world, clients, layout, which).await,
        Fault::IsolateLeader { which, us } => {
            let object = (which % u64::from(objects)) as u32;
            let owner = clients.owner_of(object).await;
            if let Some(node) = owner.and_then(|addr| layout.machine_at(addr)) {
                world.suffer_later(0, Fault::Isolate { node, us });
            }
        }
        Fault::Migrate { which } => {
            let object = (which % u64::from(objects)) as u32;
            let ends = migrate(world, clients, layout, object, which >> 8).await;
            let struck = ends.and_then(|ends| {
                let struck = strike(layout, ends, which >> 20);
                struck.or_else(|| leave_undecided(layout, ends, which))
            });
            if let Some((after_us, fault)) = struck {
                world.suffer_later(after_us, fault);
            }
        }
        Fault::CancelMigrations => {
            for shard in 0..world.plan.shards {
                for machine in layout.data_nodes(shard) {
                    let said = clients
                        .tell(layout.addr(machine), &["CLUSTER", "CANCELSLOTMIGRATIONS"])
                        .await;
                    world.note(format_args!("cancel at n{machine}: {said:?}"));
                }
            }
        }
        _ => {}
    }
}

/// Returns the value of an `INFO` field.
pub fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    let mut fields = info.lines().filter_map(|line| line.split_once(':'));
    fields.find_map(|(field, value)| (field == name).then_some(value))
}

/// Returns the data node that leads the first shard.
pub async fn leader(clients: &Clients, layout: &Layout) -> Option<usize> {
    leader_of(clients, layout, 0).await
}

/// Returns the data node that leads a shard. A deposed leader still claims leadership for a while,
/// so the highest term wins.
pub async fn leader_of(clients: &Clients, layout: &Layout, shard: usize) -> Option<usize> {
    let mut newest: Option<(u64, usize)> = None;
    for machine in layout.data_nodes(shard) {
        let asked = ["INFO", "durability"];
        let info = clients.tell(layout.addr(machine), &asked).await;
        let info = info.unwrap_or_default();
        if field(&info, "durability_office") == Some("leader")
            && let Some(Ok(term)) = field(&info, "durability_term").map(str::parse::<u64>)
        {
            newest = newest.max(Some((term, machine)));
        }
    }
    newest.map(|(_, machine)| machine)
}

/// Asks a replica of a shard to take over from its primary. `which` selects the shard.
pub async fn failover(world: &World, clients: &Clients, layout: &Layout, which: u64) {
    let shard = which as usize % world.plan.shards;
    for machine in layout.data_nodes(shard) {
        // The primary rejects the command, and a replica accepts it.
        let said = clients
            .tell(layout.addr(machine), &["CLUSTER", "FAILOVER"])
            .await;
        world.note(format_args!("failover at n{machine}: {said:?}"));
        if said.as_deref() == Some("OK") {
            return;
        }
    }
}

/// Migrates a few slots, including the object's, to another shard's primary. Returns the source and
/// target machines if the migration started.
pub async fn migrate(
    world: &World,
    clients: &Clients,
    layout: &Layout,
    object: u32,
    which: u64,
) -> Option<[usize; 2]> {
    let source = clients.owner_of(object).await?;
    let nodes = clients.tell(source, &["CLUSTER", "NODES"]).await?;
    let from = layout.machine_at(source)?;
    let targets: Vec<(&str, usize)> = nodes
        .lines()
        .filter_map(|line| {
            let mut words = line.split(' ');
            let id = words.next()?;
            let flags = words.nth(1)?;
            let machine = layout.machine_of(id)?;
            if layout.is_joining(machine) {
                return None;
            }
            let data = machine < world.plan.shards * world.plan.data_nodes;
            let primary = flags.split(',').any(|f| f == "master");
            let is_other = layout.shard_of(machine) != layout.shard_of(from);
            (data && primary && is_other).then_some((id, machine))
        })
        .collect();
    let (target, to) = *targets.get(which as usize % targets.len().max(1))?;
    let slot = key_slot(key(object, 0).as_bytes());
    let width = (which >> 8) as u16 % 3;
    let last = slot.saturating_add(width).min(16383);
    let (first, last) = (slot.to_string(), last.to_string());
    let said = clients
        .tell(
            source,
            &[
                "CLUSTER",
                "MIGRATESLOTS",
                "SLOTSRANGE",
                &first,
                &last,
                "NODE",
                target,
            ],
        )
        .await;
    world.note(format_args!(
        "migrate o{object} slots {first}-{last} to {}: {said:?}",
        &target[..8]
    ));
    (said.as_deref() == Some("OK")).then_some([from, to])
}

/// In half of the cases, returns a fault to inject into a migration that has just started, and its
/// delay in µs. Either one end fails, or the source is partitioned from its own shard while still
/// reaching the target's.
pub fn strike(
    layout: &Layout,
    [source, target]: [usize; 2],
    mut drawn: u64,
) -> Option<(u64, Fault)> {
    let mut draw = |n: u64| {
        let value = drawn % n;
        drawn /= n;
        value
    };
    let (struck, end, how) = (draw(2) == 0, draw(2), draw(5));
    let us = 1_000_000 + draw(8) * 400_000;
    let after_us = draw(25) * (1 << draw(4)) * 500;
    let node = [source, target][end as usize];
    let fault = match how {
        0 => Fault::Crash { node, down_us: us },
        1 => Fault::Pause { node, us },
        2 => Fault::Isolate { node, us },
        _ => cut_from_shard(layout, [source, target], us),
    };
    struck.then_some((after_us, fault))
}

/// In half of the cases, returns a fault that partitions a durable migration's source from its own
/// shard shortly after the start, for longer than an election. The source then cannot commit the
/// handoff, even though the target has all the data.
fn leave_undecided(layout: &Layout, ends: [usize; 2], which: u64) -> Option<(u64, Fault)> {
    let mut rng = Rng::new(which).derive("undecided", 0);
    let after_us = rng.range(5_000, 15_000);
    let us = rng.range(1_500, 3_500) * 1000;
    let fault = cut_from_shard(layout, ends, us);
    rng.chance(0.5).then_some((after_us, fault))
}

/// Returns a partition in which a migration's source reaches the target's shard but not its own.
fn cut_from_shard(layout: &Layout, [source, target]: [usize; 2], us: u64) -> Fault {
    let mut side: Vec<usize> = layout.data_nodes(layout.shard_of(target)).collect();
    side.push(source);
    Fault::Partition { side, us }
}
