//! Upgrades and rolls back nodes during the faults, and then finalizes the upgrade.
//!
//! An earlier release is the current code with `debug-format-level`. No shard may use a level above
//! that of any member, or leave the previous release's level before the operator asks for it.

use super::cluster_client::Clients;
use super::formation::Layout;
use super::world::{Medium, World};
use crate::plan::UpgradeStep;
use crate::rng::Rng;
use holdfast_executor::executor::Executor;
use holdfast_shard::entry::Level;
use madsim::task::spawn;
use madsim::time::sleep;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time allowed for finalization after healing and the last restart, in µs.
const FINALIZE_US: u64 = 30_000_000;
const FINALIZE: [&str; 2] = ["HOLDFAST", "FINALIZE"];

/// The format levels of a machine's installed program and of its latest process.
pub struct Release {
    installed: AtomicU32,
    running: AtomicU32,
}

impl Release {
    pub fn new(level: Level) -> Release {
        Release {
            installed: level.0.into(),
            running: level.0.into(),
        }
    }

    /// Returns the level of a process that starts now.
    pub fn launch(&self) -> Level {
        self.running.store(self.installed.load(Relaxed), Relaxed);
        Level(self.running.load(Relaxed))
    }
}

/// Performs the plan's upgrade, if it has one.
pub async fn run(world: World, clients: Clients, layout: Layout, mut rng: Rng) {
    let Some(upgrade) = &world.plan.upgrade else {
        return;
    };
    let may_finalize = Arc::new(AtomicBool::new(false));
    for machine in world.plan.data_machines() {
        spawn(watch(
            world.clone(),
            layout.clone(),
            machine,
            may_finalize.clone(),
        ));
    }
    // Leave time to finalize during the faults.
    let pause_us = world.plan.chaos_us / (upgrade.steps.len() as u64 + 3);
    for (n, step) in (1..).zip(&upgrade.steps) {
        let wait_us = (pause_us * n).saturating_sub(world.plan_us());
        sleep(Duration::from_micros(wait_us)).await;
        world.note(format_args!("{step:?}"));
        let (node, level, counter) = match *step {
            UpgradeStep::Upgrade(node) => (node, Level::NEWEST, "upgrades"),
            UpgradeStep::RollBack(node) => (node, upgrade.from, "rollbacks"),
            UpgradeStep::FinalizeEarly(node) => {
                match clients.tell(layout.addr(node), &FINALIZE).await.as_deref() {
                    Some("OK") => world.problem(format!("n{node} finalizes a partial upgrade")),
                    Some(_) => world.record.count("refused_finalizations", 1),
                    None => may_finalize.store(true, Relaxed),
                }
                continue;
            }
        };
        world
            .machine(node)
            .release
            .installed
            .store(level.0, Relaxed);
        world
            .bounce(node, false, Medium::Same, rng.range(50, 500) * 1000)
            .await;
        world.record.count(counter, 1);
    }
    sleep(Duration::from_micros(pause_us)).await;
    may_finalize.store(true, Relaxed);
    match finalize(&world, &clients, &layout, &mut rng).await {
        Ok(()) => world.record.count("finalizations", 1),
        Err(why) => world.problem(format!("the upgrade is not finalized: {why}")),
    }
}

/// Finalizes at one node, and waits until all data nodes use the newest level.
async fn finalize(
    world: &World,
    clients: &Clients,
    layout: &Layout,
    rng: &mut Rng,
) -> Result<(), String> {
    let begun_us = world.now_us();
    let is_late = || {
        let healed_us = world.healed_us();
        healed_us.is_some_and(|at| world.now_us() > at.max(begun_us) + FINALIZE_US)
    };
    loop {
        let node = rng.index(world.plan.nodes());
        match clients.tell(layout.addr(node), &FINALIZE).await.as_deref() {
            Some("OK") => break,
            reply if is_late() => return Err(format!("n{node} replies {reply:?}")),
            _ => sleep(POLL_INTERVAL).await,
        }
    }
    for machine in world.plan.data_machines() {
        while world.machine(machine).look(level_of).await.flatten() != Some(Level::NEWEST) {
            if is_late() {
                return Err(format!("n{machine} keeps an older format level"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Returns the highest level that a node has applied or proposed, which bounds the level of its
/// entries and snapshots.
fn level_of(executor: &mut Executor) -> Option<Level> {
    Some(executor.quorum()?.replica().next_level())
}

/// Compares a data node's level with those that its shard's members support. A witness would not
/// notice a violation itself, because it does not decode its entries.
async fn watch(world: World, layout: Layout, machine: usize, may_finalize: Arc<AtomicBool>) {
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(level) = world.machine(machine).look(level_of).await.flatten() else {
            continue;
        };
        let data_nodes = layout.data_nodes(layout.shard_of(machine));
        for member in data_nodes.chain(world.plan.witness_machines()) {
            let supported = world.machine(member).release.running.load(Relaxed);
            if level.0 > supported {
                return world.problem(format!(
                    "n{machine} uses format level {level}, but n{member} supports {supported}"
                ));
            }
        }
        let from = world
            .plan
            .upgrade
            .as_ref()
            .map_or(Level::NEWEST, |it| it.from);
        if level > from.max(Level::RECEIPTS) && !may_finalize.load(Relaxed) {
            return world.problem(format!(
                "n{machine} uses format level {level} before finalization"
            ));
        }
    }
}
