//! Runs the simulations of complete nodes with durable shards, as opposed to those of a single Raft
//! log or of `durability async`.

use super::afterwards;
use super::boot;
use super::cluster_client::Clients;
use super::search::{Access, Search};
use super::tiering::Tiers;
use super::watch::Watch;
use super::workload;
use super::world::World;
use super::{
    admin, by_hand, expiries, formation, forwarding, listings, logins, members, memory, operator,
    readers, server_subject, shapes, unchecked, upgrades, users,
};
use crate::plan::{Plan, Subject};
use crate::record::Recorder;
use crate::rng::Rng;
use madsim::runtime::Handle;
use madsim::task::{spawn, spawn_local};
use madsim::time::sleep;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Number of objects, each in its own slot.
pub const OBJECTS: u32 = 12;

/// Starts the plan's machines.
pub(super) fn start(plan: Plan, record: Recorder) -> (World, Watch) {
    let booting = plan.clone();
    let log = record.clone();
    let since = Instant::now();
    let watch = Watch::new(&plan, record.clone(), since);
    let watching = watch.clone();
    let world = World::new(plan, record, move |machine| {
        let (plan, log, watch) = (booting.clone(), log.clone(), watching.clone());
        Box::pin(async move {
            if plan.proxy() == Some(machine.index) {
                return boot::proxy_process(plan, log, machine, since).await;
            }
            let spare = machine.index == plan.nodes();
            if spare && plan.subject == Subject::Following {
                return boot::outside_process(plan, log, machine, since).await;
            }
            // The spare machine stays idle until it receives a copy of a node's disk.
            if spare && machine.disk.core().files().is_empty() {
                return std::future::pending().await;
            }
            boot::process(plan, log, machine, since, watch).await;
        })
    });
    spawn(world.clone().supervise());
    (world, watch)
}

/// Executes the plan.
pub async fn run(plan: Plan, record: Recorder) {
    let root = Rng::new(plan.seed);
    let (world, watch) = start(plan, record);
    let shared = (world.clone(), watch.clone(), root);
    apart(move || {
        let (world, watch, root) = shared.clone();
        async move {
            world.outlast_first_starts().await;
            let tiers = Tiers::start(&world);
            admin::start(&world, &root);
            let scenario = play(world.clone(), root.clone());
            match world.plan.reads_log() {
                true => readers::during(scenario, world.clone(), watch, root.clone()).await,
                false => scenario.await,
            }
            tiers.finish().await;
            admin::disrupt(&world, &root).await;
        }
    })
    .await;
    let compared = watch.compared();
    world.note(format_args!("end, copies compared {compared} times"));
}

/// Runs clients and operators on a separate machine that the plan's faults do not affect.
pub async fn apart<F: Future<Output = ()> + 'static>(play: impl Fn() -> F + Send + Sync + 'static) {
    let over = Arc::new(AtomicBool::new(false));
    let told = over.clone();
    Handle::current()
        .create_node()
        .name("clients")
        .ip(IpAddr::V4(Ipv4Addr::new(10, 0, 1, 1)))
        .init(move || {
            let (playing, told) = (play(), told.clone());
            async move {
                playing.await;
                told.store(true, Ordering::Relaxed);
            }
        })
        .build();
    while !over.load(Ordering::Relaxed) {
        sleep(Duration::from_millis(20)).await;
    }
}

async fn play(world: World, root: Rng) {
    spawn(logins::anonymous_client(
        world.clone(),
        root.derive("anonymous", 0),
    ));
    let clients = Clients::new(world.clone(), root.derive("clients", 0));
    if world.plan.subject == Subject::Server {
        return server_subject::play(world, clients, root).await;
    }
    if world.plan.subject == Subject::Forwarding {
        return forwarding::play(world, clients, root).await;
    }
    if world.plan.subject == Subject::Shapes {
        return shapes::play(world, clients, root).await;
    }
    let Some(layout) = formation::form(&world, &clients).await else {
        return;
    };
    if world.plan.subject == Subject::Following {
        return by_hand::move_in::play(world, clients, layout, root).await;
    }
    users::prepare(&world, &clients, &layout).await;
    world.begin();
    if world.plan.subject == Subject::Node {
        listings::start(&world, &clients, &layout);
    }
    let mut running = memory::start(&world, &clients, &root);
    for c in workload::clients(&world) {
        let rng = root.derive("client", c as u64);
        running.push(spawn(workload::client(
            world.clone(),
            clients.clone(),
            c,
            OBJECTS,
            rng,
        )));
    }
    running.push(spawn(expiries::client(
        world.clone(),
        clients.clone(),
        root.derive("expiries", 0),
    )));
    for n in 0..world.plan.unchecked {
        let rng = root.derive("unchecked", n as u64);
        let client = unchecked::client(world.clone(), clients.clone(), n, rng);
        running.push(spawn(client));
    }
    let search = Search::new(world.clone(), Access::Cluster(clients.clone()));
    running.extend(search.start(&root));
    let rng = root.derive("upgrades", 0);
    let upgrading = upgrades::run(world.clone(), clients.clone(), layout.clone(), rng);
    let changing = members::change(
        world.clone(),
        clients.clone(),
        layout.clone(),
        search.clone(),
    );
    let operating = Box::pin(async move {
        tokio::join!(upgrading, changing);
    });
    let changing = spawn_local(users::during(
        operating,
        world.clone(),
        clients.clone(),
        layout.clone(),
        root.derive("users", 0),
    ));
    let moving = world.plan.moves_by_hand.then(|| {
        let rng = root.derive("by hand", 0);
        let moving = by_hand::run_durable(world.clone(), clients.clone(), layout.clone(), rng);
        spawn_local(moving)
    });
    world
        .play(async |fault| operator::operate(&world, &clients, &layout, OBJECTS, fault).await)
        .await;
    for task in running {
        let _ = task.await;
    }
    // Let an upgrade or a membership change in progress complete.
    let _ = changing.await;
    if let Some(moving) = moving {
        let _ = moving.await;
        by_hand::fix_all(world.clone(), clients.clone(), layout.clone()).await;
    }
    workload::finish(
        world.clone(),
        clients.clone(),
        OBJECTS,
        root.derive("finish", 0),
    )
    .await;
    search.finish().await;
    afterwards::check(&world, &clients, &layout).await;
}
