//! Injects faults at [protocol steps](super::steps).
//!
//! A fault at a random time rarely hits the few milliseconds between two steps. Each run therefore
//! selects some modules, and strikes when one of them takes a step, preferably a rare one. The
//! recovery from a strike takes further steps, so faults also hit recoveries.

use super::steps;
use super::world::World;
use crate::disk::Faults;
use crate::plan::{Fault, Plan, Thread};
use crate::rng::Rng;
use madsim::time::{sleep, timeout};
use std::time::Duration;

/// The share of the modules that a run selects.
const MODULES: f64 = 0.25;
/// Minimum time between strikes. Without it, one burst of steps would attract all of them.
const GAP_US: u64 = 100_000;

/// Strikes until the fault phase ends, and returns when all strikes have healed.
pub async fn run(world: World) {
    let plan = &world.plan;
    let root = Rng::new(plan.seed);
    let mut rng = root.derive("strikes", 0);
    let (mut steps, mut running, mut next_us) = (steps::listen(), Vec::new(), 0);
    let left = || Duration::from_micros(plan.chaos_us.saturating_sub(world.plan_us()));
    while (running.len() as u64) < plan.stress.strikes
        && let Ok(Some(step)) = timeout(left(), steps.recv()).await
    {
        let is_due = !world.is_calm()
            && (next_us..plan.chaos_us).contains(&world.plan_us())
            && root.derive(step.module, 0).chance(MODULES)
            && rng.chance(0.7 / (step.count as f64).sqrt());
        let Some(at) = world.node_of(step.node).filter(|_| is_due) else {
            continue;
        };
        next_us = world.plan_us() + GAP_US;
        let node = match rng.chance(0.7) {
            true => at,
            false => rng.index(plan.nodes()),
        };
        let (after_ms, faults) = (*rng.pick(&[0, 0, 1, 3, 10]), draw(plan, node, &mut rng));
        let world = world.clone();
        running.push(madsim::task::spawn(async move {
            if after_ms > 0 {
                sleep(Duration::from_millis(after_ms)).await;
            }
            world.record.count("strikes", 1);
            for fault in faults {
                world.note(format_args!("fault {fault}, at {} of n{at}", step.module));
                world.suffer(fault).await;
            }
        }));
    }
    drop(steps);
    for strike in running {
        let _ = strike.await;
    }
}

/// Draws the consecutive faults of one strike.
fn draw(plan: &Plan, node: usize, rng: &mut Rng) -> Vec<Fault> {
    let us = rng.range(50, 1_500) * 1000;
    let down_us = us;
    // Stretches whatever the node does next, such as loading its data.
    let faults = Faults {
        sync_us: plan.sync_us,
        stall: 1.0,
        stall_us: rng.range(2, 20) * 1000,
        ..Faults::default()
    };
    let slow_disk = Fault::Disk { node, faults, us };
    let stall = |thread| Fault::Stall { node, thread, us };
    match rng.below(8) {
        0 => vec![Fault::Crash { node, down_us }],
        1 => vec![Fault::Kill { node, down_us }, slow_disk],
        2 => vec![slow_disk],
        3 => vec![Fault::Pause { node, us }],
        4 => vec![Fault::Isolate { node, us }],
        5 => vec![Fault::Delay { node, us }],
        6 => vec![stall(Thread::Executor)],
        _ => vec![stall(Thread::Control)],
    }
}
