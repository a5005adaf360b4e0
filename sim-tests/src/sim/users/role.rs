//! Moves the role that orders changes of users, by migrating slot 0 to the second shard.

use crate::rng::Rng;
use crate::sim::cluster_client::Clients;
use crate::sim::formation::Layout;
use crate::sim::operator::leader_of;
use crate::sim::world::World;
use holdfast_executor::executor::Executor;
use madsim::time::sleep;
use std::time::Duration;

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Time allowed for the move after healing, in µs. It may have to wait for an upgrade, and for
/// `repl-timeout` (60 s) to end a migration whose link broke silently.
const MOVE_US: u64 = 90_000_000;

/// Returns the number of takeovers that a node knows of. The conversion is the first.
pub async fn epoch(world: &World, machine: usize) -> u64 {
    let machine = world.machine(machine);
    let role = machine.look(|it| it.partial_report().settings_role).await;
    role.flatten().map_or(0, |it| it.epoch)
}

/// Returns the epoch, if the node's own shard has the role.
fn own_epoch(executor: &mut Executor) -> Option<u64> {
    let shard = executor.quorum()?.replica().slots().shard().to_string();
    let role = executor.partial_report().settings_role?;
    (role.shard == shard).then_some(role.epoch)
}

/// Starts during the faults, and retries until the second shard has the role.
pub async fn transfer(world: &World, clients: &Clients, layout: &Layout, mut rng: Rng) {
    sleep(Duration::from_micros(rng.below(world.plan.chaos_us))).await;
    while world
        .healed_us()
        .is_none_or(|at| world.now_us() < at + MOVE_US)
    {
        if let Some(target) = leader_of(clients, layout, 1).await {
            if let Some(epoch) = world.machine(target).look(own_epoch).await.flatten() {
                // During an upgrade, the slot may arrive before the conversion.
                if epoch > 1 && !world.chaos_over() {
                    world.record.count("settings_moves", 1);
                }
                return;
            }
            if let Some(source) = leader_of(clients, layout, 0).await {
                let id = layout.id(target);
                let migrate = [
                    "CLUSTER",
                    "MIGRATESLOTS",
                    "SLOTSRANGE",
                    "0",
                    "0",
                    "NODE",
                    &id,
                ];
                let reply = clients.tell(layout.addr(source), &migrate).await;
                world.note(format_args!("migrate slot 0 to n{target}: {reply:?}"));
            }
        }
        sleep(RETRY_DELAY).await;
    }
    world.problem("the role that orders users does not move with slot 0".into());
}
