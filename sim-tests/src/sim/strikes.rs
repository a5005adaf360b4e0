//! Injects faults at [protocol steps](super::steps).
//!
//! A fault at a random time rarely hits the few milliseconds between two steps. Each run therefore
//! selects some modules, and strikes when one of them takes a step, preferably a rare one. The
//! recovery from a strike takes further steps, so faults also hit recoveries.

use super::steps;
use super::world::World;
use crate::disk::Faults;
use crate::plan::{Fault, Plan, Subject, Thread};
use crate::rng::Rng;
use madsim::task::spawn;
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
        let after = Duration::from_millis(*rng.pick(&[0, 0, 1, 3, 10]));
        let (world, mut rng) = (world.clone(), Rng::new(rng.u64()));
        running.push(spawn(async move {
            if !after.is_zero() {
                sleep(after).await;
            }
            let other = rng.index(world.plan.nodes());
            let hit =
                |node, purpose| strike(world.clone(), node, step.module, rng.derive(purpose, 0));
            let (here, there) = (hit(at, "here"), hit(other, "there"));
            match rng.below(10) {
                0..6 => here.await,
                6..8 => there.await,
                _ => tokio::join!(biased; here, there).0,
            }
        }));
    }
    drop(steps);
    for strike in running {
        let _ = strike.await;
    }
}

/// Follows an operator's command to `node`, which is a step too. Sometimes strikes that node, and
/// makes the operator slow to send the next command.
pub async fn after_command(world: &World, node: usize) {
    let mut rng = Rng::new(world.plan.seed).derive("commands", world.now_us());
    let share = *Rng::new(world.plan.seed)
        .derive("commands", 0)
        .pick(&[0.05, 0.3, 0.6]);
    let is_allowed = !world.is_calm() && !world.chaos_over();
    if is_allowed && node < world.plan.nodes() && rng.chance(share) {
        let delay = Duration::from_millis(rng.below(1_000));
        spawn(strike(world.clone(), node, "a command", rng));
        sleep(delay).await;
    }
}

/// Injects random faults into `node`, and returns when they have healed.
pub async fn strike(world: World, node: usize, step: &str, mut rng: Rng) {
    world.record.count("strikes", 1);
    for fault in draw(&world.plan, node, &mut rng) {
        world.note(format_args!("fault {fault}, at {step}"));
        world.suffer(fault).await;
    }
}

/// Draws the consecutive faults of one strike.
fn draw(plan: &Plan, node: usize, rng: &mut Rng) -> Vec<Fault> {
    // Two subjects give guarantees that hold only for the first kinds, and only if they are short.
    let (kinds, longest_ms) = match plan.subject {
        Subject::Forwarding => (2, 100),
        Subject::Plain if plan.has_outages => (2, 100),
        Subject::Plain => (4, 300),
        _ => (12, *rng.pick(&[1_500, 1_500, 4_000])),
    };
    let us = rng.range(50, longest_ms) * 1000;
    let down_us = us.min(1_500_000);
    let disk = |io_error, stall_us, us| {
        let faults = Faults {
            sync_us: plan.sync_us,
            io_error,
            stall: 1.0,
            stall_us,
            ..Faults::default()
        };
        Fault::Disk { node, faults, us }
    };
    // Stretches whatever the node does next, such as loading its data.
    let slow_disk = disk(0.0, rng.range(2, 20) * 1000, down_us);
    let failing_disk = disk(*rng.pick(&[0.01, 0.05, 0.3]), 0, down_us);
    let stall = |thread| Fault::Stall { node, thread, us };
    match rng.below(kinds) {
        0 => vec![stall(Thread::Executor)],
        1 => vec![stall(Thread::Control)],
        2 => vec![Fault::Crash { node, down_us }],
        3 => vec![Fault::Kill { node, down_us }, slow_disk],
        4 => vec![slow_disk],
        5 => vec![Fault::Kill { node, down_us }, failing_disk],
        6 => vec![failing_disk],
        // The disk hangs once.
        7 => vec![disk(0.0, us, 100_000)],
        8 => vec![Fault::Pause { node, us }],
        9 => vec![Fault::Throttle { node, us }],
        10 => vec![Fault::Isolate { node, us }],
        _ => vec![Fault::Delay { node, us }],
    }
}
