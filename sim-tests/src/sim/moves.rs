//! Slot migrations between plain shards, and the faults injected during them.

use super::cluster_client::Clients;
use super::formation::Layout;
use super::node_subject::OBJECTS;
use super::operator;
use super::plain_subject::fail_over;
use super::world::World;
use crate::disk::Faults;
use crate::plan::{Fault, Plan};
use crate::rng::Rng;
use madsim::time::sleep;
use std::collections::BTreeSet;
use std::time::Duration;

/// Maximum number of migrations started together. They may run in both directions between two
/// shards.
const AT_ONCE: u64 = 3;
/// Maximum delay before one end fails, in µs. This falls during the migration or just after it.
const SOON_US: u64 = 150_000;
/// Duration of a network slowdown during a migration, in µs.
const SLOW_US: u64 = 1_000_000;
/// Maximum packet latency during that slowdown, in µs.
const SLOW_LATENCY_US: u64 = 40_000;
/// Duration of a disk slowdown on the migration target, in µs.
const SLOW_DISK_US: u64 = 300_000;
/// Extra latency of each disk operation during that slowdown, in µs. The target needs ten
/// operations to record its new slots on disk, so its announcement is delayed by ten times this.
const STALL_US: u64 = 10_000;
/// Time for all nodes to reconnect and exchange gossip after an outage.
const HEARD: Duration = Duration::from_secs(2);
/// Downtime of a primary in µs, long enough for a replica to be elected and migrate slots away.
const ABSENCE_US: u64 = 4_000_000;
/// Polling interval while waiting for that election.
const LOOK: Duration = Duration::from_millis(100);

/// Returns the objects whose slots start migrating together.
fn drawn(which: u64) -> Vec<u32> {
    let mut rng = Rng::new(which);
    let count = rng.range(1, AT_ONCE);
    (0..count)
        .map(|_| rng.below(u64::from(OBJECTS)) as u32)
        .collect()
}

/// Returns the objects whose slots may migrate in a run.
pub fn movable(plan: &Plan) -> BTreeSet<u32> {
    let faults = plan.faults.iter().map(|(_, fault)| fault);
    let objects = faults.filter_map(|fault| match fault {
        Fault::Migrate { which } => Some(drawn(*which)),
        _ => None,
    });
    objects.flatten().collect()
}

/// Starts slot migrations, and often injects a fault into one of them.
pub async fn migrate(world: &World, clients: &Clients, layout: &Layout, which: u64) {
    if world.chaos_over() {
        // An earlier outage delayed this migration past the fault phase.
        return;
    }
    let mut rng = Rng::new(which).derive("ends", 0);
    world.favour(drawn(which));
    if world.plan.elects && rng.chance(0.4) {
        let object = *rng.pick(&drawn(which));
        return outlast(world, clients, layout, object, rng.u64()).await;
    }
    // Slow down the network or the target's disk. This widens the window between the source's last
    // message and the target's announcement that it owns the slots, so that more client writes fall
    // into it. Runs with outages are excluded: an outage in that window can delay the announcement
    // so much that writes are lost.
    let may_be_late = !world.plan.elects && !world.plan.has_outages;
    let has_slow_network = may_be_late && rng.chance(0.5);
    if has_slow_network {
        let slow = Fault::BadNetwork {
            loss: 0.0,
            latency_us: SLOW_LATENCY_US,
            us: SLOW_US,
        };
        world.suffer_later(0, slow);
    }
    let mut begun = Vec::new();
    for object in drawn(which) {
        let ends = operator::migrate(world, clients, layout, object, rng.u64()).await;
        if let Some([_, target]) = ends
            && may_be_late
            && !has_slow_network
        {
            world.suffer_later(0, slow_disk(&world.plan, target));
        }
        begun.extend(ends);
    }
    if begun.is_empty() {
        return;
    }
    let ends = *rng.pick(&begun);
    if may_be_late {
        return disturb(world, clients, layout, ends, &mut rng).await;
    }
    let Some((after_us, fault)) = operator::strike(layout, ends, rng.u64()) else {
        return;
    };
    if world.plan.elects {
        return world.suffer_later(after_us, fault);
    }
    // Run this fault to completion here, so that no other fault overlaps it. Another fault could
    // keep a restarted source from learning that the target owns the slots. The source would then
    // keep serving them, and those writes would be lost, as in Valkey.
    sleep(Duration::from_micros(after_us)).await;
    world.note(format_args!("fault {fault}"));
    world.suffer(fault).await;
    sleep(HEARD).await;
}

/// Returns a fault that slows down the disk of `node`. This delays its slot claim, which it
/// announces only after persisting it.
fn slow_disk(plan: &Plan, node: usize) -> Fault {
    let faults = Faults {
        sync_us: plan.sync_us,
        stall: 1.0,
        stall_us: STALL_US,
        ..Faults::default()
    };
    let us = SLOW_DISK_US;
    Fault::Disk { node, faults, us }
}

/// Keeps a slot's owner down until its successor has migrated the slot to another shard. The old
/// owner then learns of both changes in either order, possibly while loading its file.
async fn outlast(world: &World, clients: &Clients, layout: &Layout, object: u32, which: u64) {
    let owner = async || {
        let at = clients.owner_of(object).await;
        at.and_then(|at| layout.machine_at(at))
    };
    let Some(node) = owner().await else {
        return;
    };
    let down_us = ABSENCE_US;
    let back_us = world.now_us() + down_us;
    world.suffer_later(0, Fault::Kill { node, down_us });
    while world.now_us() < back_us {
        sleep(LOOK).await;
        let has_successor = owner().await.is_some_and(|it| it != node);
        if has_successor {
            operator::migrate(world, clients, layout, object, which).await;
            return;
        }
    }
}

/// Restarts one end of a migration, or replaces it by a planned failover.
async fn disturb(
    world: &World,
    clients: &Clients,
    layout: &Layout,
    ends: [usize; 2],
    rng: &mut Rng,
) {
    let node = *rng.pick(&ends);
    let after_us = rng.below(SOON_US);
    let down_us = rng.range(50, 600) * 1000;
    match rng.below(4) {
        0 => world.suffer_later(after_us, Fault::Crash { node, down_us }),
        1 => {
            let changes = rng.below(30);
            let fault = Fault::CrashAtDisk {
                node,
                changes,
                down_us,
            };
            world.suffer_later(0, fault);
        }
        2 => {
            sleep(Duration::from_micros(after_us)).await;
            fail_over(world, clients, layout, layout.shard_of(node), rng.u64()).await;
        }
        _ => {}
    }
}
