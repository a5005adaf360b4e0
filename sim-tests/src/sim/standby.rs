//! Simulates a deployment and its standby. Each site is a [`World`] with its own faults.
//!
//! 1. During the faults, an operator creates the standby. Two operators then start, cancel and
//!    abandon switchovers, while slots move and the link between the sites fails.
//! 2. After healing, a switchover must succeed.
//! 3. The source is lost, the standby is promoted, and the former source rejoins ([`disaster`]).

mod clients;
mod commands;
mod disaster;
mod site;

use super::node_subject::{self, OBJECTS};
use super::tiering::Tiers;
use super::world::World;
use super::{afterwards, unchecked, workload};
use crate::plan::Plan;
use crate::record::Recorder;
use crate::rng::Rng;
use clients::Clients;
use holdfast_executor::executor::Executor;
use madsim::task::spawn;
use madsim::time::{sleep, timeout};
use site::Site;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The time limit for each step that runs without the plan's faults.
const STEP_TIME: Duration = Duration::from_secs(40);

/// For each site, the highest generation in which it was writable. `None` ends the check.
type Writable = Arc<Mutex<Option<[u64; 2]>>>;

pub async fn run(plan: Plan, record: Recorder) {
    let root = Rng::new(plan.seed);
    let worlds =
        [plan.clone(), plan.second_site()].map(|it| node_subject::start(it, record.clone()).0);
    node_subject::apart(move || {
        let ([a, b], root) = (worlds.clone(), root.clone());
        async move {
            let (Some(a), Some(b)) = tokio::join!(biased; Site::form(a), Site::form(b)) else {
                return;
            };
            let tiers = [&a.world, &b.world].map(Tiers::start);
            if let Err(what) = Box::pin(play([&a, &b], &root)).await {
                a.world.problem(what);
            }
            for it in tiers {
                it.finish().await;
            }
        }
    })
    .await;
}

async fn play(sites @ [a, b]: [&Site; 2], root: &Rng) -> Result<(), String> {
    let writable = Arc::new(Mutex::new(Some([0; 2])));
    for Site { world, .. } in sites {
        world.begin();
        for machine in world.plan.data_machines() {
            spawn(watch_writers(world.clone(), machine, writable.clone()));
        }
    }
    let (world, clients) = (&a.world, Clients::new(sites, root.derive("proxy", 0)));
    let mut running = Vec::from_iter(workload::clients(world).map(|c| {
        let rng = root.derive("client", c as u64);
        spawn(workload::client(
            world.clone(),
            clients.clone(),
            c,
            OBJECTS,
            rng,
        ))
    }));
    let mut rng = root.derive("operator", 0);
    let arbitrary = |site: &Site| {
        let rng = root.derive("unchecked", site.world.plan.seed);
        spawn(unchecked::client(
            site.world.clone(),
            site.clients.clone(),
            0,
            rng,
        ))
    };
    running.push(arbitrary(a));
    let operating = async {
        pause(&mut rng, 2_000).await;
        commands::create(sites, false, &mut rng).await?;
        clients.use_both_sites();
        running.push(arbitrary(b));
        commands::compete(sites, &mut rng).await
    };
    let moving = async {
        let mut rng = root.derive("moves", 0);
        while !world.chaos_over() {
            sites[clients.site()].move_slots(&mut rng).await;
            pause(&mut rng, 3_000).await;
        }
    };
    let cutting = cut_at_random(sites, root.derive("cuts", 0));
    tokio::join!(biased; operating, moving, cutting, a.suffer(), b.suffer()).0?;
    for task in running {
        // A panicking task aborts the run anyway.
        let _ = task.await;
    }

    let [new, old] = commands::switch(sites, &mut rng).await?;
    new.await_copy_at(old).await?;

    *writable.lock().unwrap() = None;
    Box::pin(disaster::play([new, old], &mut rng)).await?;
    workload::finish(world.clone(), clients, OBJECTS, rng).await;
    old.await_copy_at(new).await?;
    afterwards::check(&new.world, &new.clients, &new.layout).await;
    Ok(())
}

/// Sleeps for a random time of up to `max_ms`.
async fn pause(rng: &mut Rng, max_ms: u64) {
    sleep(Duration::from_millis(rng.range(1, max_ms))).await;
}

/// Repeats `look` until it finds something, for up to [`STEP_TIME`].
async fn until<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> Result<T, String> {
    let looking = async {
        loop {
            match look().await {
                Some(found) => return found,
                None => sleep(Duration::from_millis(100)).await,
            }
        }
    };
    let found = timeout(STEP_TIME, looking).await;
    found.map_err(|_| format!("timed out waiting for {what}"))
}

/// Cuts single shards off from the other site, until the fault phase ends.
async fn cut_at_random([a, b]: [&Site; 2], mut rng: Rng) {
    loop {
        pause(&mut rng, 8_000).await;
        if a.world.chaos_over() {
            return;
        }
        let shard = rng.index(a.world.plan.shards);
        a.set_cut(shard, b, true);
        pause(&mut rng, 3_500).await;
        a.set_cut(shard, b, false);
    }
}

/// Checks that a node is never writable after any shard of the other site was, in the same or a
/// later generation.
async fn watch_writers(world: World, machine: usize, writable: Writable) {
    let (site, on) = (usize::from(world.plan.site), world.machine(machine));
    while writable.lock().unwrap().is_some() {
        let (world, writable) = (world.clone(), writable.clone());
        let look = move |executor: &mut Executor| {
            let (core, mut writable) = (&executor.core, writable.lock().unwrap());
            let journal = &core.shard.journal;
            journal
                .serving()
                .filter(|_| journal.lease_valid() && !core.is_standby())?;
            let (generation, seen) = (core.pairing()?.generation, writable.as_mut()?);
            seen[site] = seen[site].max(generation);
            if generation <= seen[1 - site] {
                world.problem(format!("both sites are writable, in generations {seen:?}"));
                *writable = None;
            }
            Some(())
        };
        on.look(look).await;
        sleep(Duration::from_millis(20)).await;
    }
}
