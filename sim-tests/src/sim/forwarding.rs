//! Checks that clients of a proxy and of surviving nodes do not notice faults.
//!
//! Faults are injected one at a time, so every shard always has a quorum. Only [`impatient`]
//! clients retry. An error or a closed connection fails the run, unless the fault hit the client's
//! own node.

mod census;
mod client;
mod counters;
mod impatient;
mod queues;

use super::cluster_client::Clients as Operators;
use super::formation::{self, Layout};
use super::operator::{self, field, leader_of};
use super::world::World;
use super::{afterwards, strikes};
use crate::plan::{Fault, Thread};
use crate::rng::Rng;
use client::Client;
use madsim::task::spawn_local;
use madsim::time::sleep;
use queues::Queues;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// Number of hash tags, and so of slots, that the clients use.
const OBJECTS: u32 = 4;
/// Clients send at full speed only for this long before and after a fault starts, to save CPU time.
const BUSY_US: u64 = 100_000;
/// Time allowed for all nodes to become ready after a fault has ended.
const RECOVERY_US: u64 = 30_000_000;

/// The state that the clients and the fault injector share.
struct Run {
    world: World,
    queues: Queues,
    /// For each machine, the time until which its clients may see failures.
    excused_until_us: Vec<Cell<u64>>,
    busy_until_us: Cell<u64>,
    is_over: Cell<bool>,
    /// When each writer sent the request that it is waiting for.
    pending_us: RefCell<BTreeMap<usize, u64>>,
}

impl Run {
    fn problem(&self, what: String) {
        self.world.record.problem(self.world.now_us(), what);
    }

    fn has_failed(&self) -> bool {
        !self.world.record.problems().is_empty()
    }

    /// Waits between two requests of a client.
    async fn think(&self, rng: &mut Rng) {
        for _ in 0..rng.below(8) {
            if self.world.now_us() > self.busy_until_us.get() {
                sleep(Duration::from_micros(BUSY_US)).await;
            }
        }
        sleep(Duration::from_micros(rng.below(15_000))).await;
    }

    /// Waits for the writers' current requests, so that no later fault can excuse a stalled one.
    async fn until_answered(&self) {
        let now_us = self.world.now_us();
        while self.pending_us.borrow().values().any(|it| *it < now_us) {
            sleep(Duration::from_millis(10)).await;
        }
    }

    fn keep_clients_busy(&self) {
        self.busy_until_us.set(self.world.now_us() + 2 * BUSY_US);
    }
}

/// Runs the [`Subject::Forwarding`](crate::plan::Subject::Forwarding) scenario.
pub async fn play(world: World, operators: Operators, root: Rng) {
    let layout = match world.plan.is_server() {
        true => formation::form_server(&world, &operators).await,
        false => formation::form(&world, &operators).await,
    };
    let (Some(layout), Some(proxy)) = (layout, world.plan.proxy()) else {
        return;
    };
    let run = Rc::new(Run {
        world: world.clone(),
        queues: Queues::default(),
        excused_until_us: vec![Cell::new(0); world.plan.machines()],
        busy_until_us: Cell::new(0),
        is_over: Cell::new(false),
        pending_us: RefCell::default(),
    });
    let injector = Injector {
        run: &run,
        operators: &operators,
        layout: &layout,
    };
    injector.until_proxy_serves(proxy).await;
    let mut leaders = injector.until_ready().await;
    let mut clients = 0;
    let mut client_at = |machine| {
        clients += 1;
        let rng = root.derive("client", clients as u64);
        Client::new(run.clone(), clients, machine, rng)
    };
    queues::create(client_at(proxy)).await;
    census::create(client_at(proxy)).await;
    world.begin();
    spawn_local(strikes::run(world.clone()));
    let machines = (0..=proxy).chain([proxy; 2]);
    let mut writers: Vec<_> = machines
        .map(|at| spawn_local(counters::write(client_at(at))))
        .collect();
    writers.push(spawn_local(census::read(client_at(proxy))));
    let workers =
        queues::workers(proxy).map(|(queue, at)| spawn_local(queues::work(client_at(at), queue)));
    let mut rng = root.derive("impatient", 0);
    if rng.chance(0.5) {
        for at in [proxy, rng.index(proxy), rng.index(proxy)] {
            writers.push(spawn_local(impatient::write(client_at(at))));
        }
    }

    for (_, fault) in &world.plan.faults {
        if run.has_failed() {
            return;
        }
        run.keep_clients_busy();
        sleep(Duration::from_micros(BUSY_US)).await;
        // The other clients of a failing primary soon wait, and miss its later states.
        let visits = async {
            loop {
                sleep(Duration::from_micros(rng.below(BUSY_US))).await;
                spawn_local(census::visit(client_at(*rng.pick(&leaders))));
            }
        };
        tokio::select! {
            biased;
            () = injector.inject(fault.clone(), &leaders) => {}
            () = visits => {}
        }
        leaders = injector.until_ready().await;
        run.until_answered().await;
    }

    run.is_over.set(true);
    for writer in writers {
        // A panicking task aborts the run anyway.
        let _ = writer.await;
    }
    run.queues.close();
    for worker in workers {
        let _ = worker.await;
    }
    if !run.has_failed() {
        run.queues.check(&run);
        afterwards::check(&world, &operators, &layout).await;
    }
}

struct Injector<'a> {
    run: &'a Run,
    operators: &'a Operators,
    layout: &'a Layout,
}

impl Injector<'_> {
    /// Injects a fault and waits for its end. `leaders` has each shard's leader.
    async fn inject(&self, fault: Fault, leaders: &[usize]) {
        let Injector {
            run,
            operators,
            layout,
        } = *self;
        let leader = |which: u64| leaders[which as usize % leaders.len()];
        let fault = match fault {
            Fault::CrashLeader { which, down_us } => Fault::Crash {
                node: leader(which),
                down_us,
            },
            Fault::IsolateLeader { which, us } if which / 2 % 3 != 0 => {
                let isolation = self.isolate_from_nodes(leader(which), us);
                tokio::join!(biased; isolation, self.migrate_later(which, us / 2));
                // One part of the node catches up later than the others.
                let (node, mut rng) = (leader(which), Rng::new(us));
                let (thread, us) = (
                    *rng.pick(&[Thread::Control, Thread::Executor]),
                    rng.below(1_000_000),
                );
                run.keep_clients_busy();
                Fault::Stall { node, thread, us }
            }
            Fault::IsolateLeader { which, us } => Fault::Isolate {
                node: leader(which),
                us,
            },
            Fault::Failover { which } if run.world.plan.is_server() => {
                let said = operators
                    .tell(layout.addr(leader(which)), &["FAILOVER"])
                    .await;
                return run.world.note(format_args!("failover: {said:?}"));
            }
            Fault::Failover { which } => {
                return operator::failover(&run.world, operators, layout, which).await;
            }
            Fault::Migrate { which } => match self.migrate(Rng::new(which)).await {
                Some(fault) => fault,
                None => return,
            },
            fault => fault,
        };
        let victim = match fault {
            Fault::Crash { node, .. }
            | Fault::Kill { node, .. }
            | Fault::Terminate { node, .. }
            | Fault::Isolate { node, .. } => Some(node),
            // A leader may be deposed, and its own clients' commands are not forwarded.
            Fault::Pause { node, .. }
            | Fault::Delay { node, .. }
            | Fault::Break {
                node: Some(node), ..
            } => leaders.contains(&node).then_some(node),
            _ => None,
        };
        if let Some(node) = victim {
            run.excused_until_us[node].set(u64::MAX);
        }
        run.world
            .note(format_args!("fault {fault}; leaders {leaders:?}"));
        let is_silent = matches!(fault, Fault::Break { silent: true, .. });
        run.world.suffer(fault).await;
        if is_silent {
            // The nodes report that they are ready until they notice.
            sleep(Duration::from_secs(3)).await;
        }
    }

    /// Cuts a node off from the other nodes, but not from the proxy.
    async fn isolate_from_nodes(&self, node: usize, us: u64) {
        let world = &self.run.world;
        self.run.excused_until_us[node].set(u64::MAX);
        for other in (0..world.plan.nodes()).filter(|other| *other != node) {
            for (from, to) in [(node, other), (other, node)] {
                world.suffer_later(0, Fault::OneWay { from, to, us });
            }
        }
        sleep(Duration::from_micros(us)).await;
    }

    /// Changes the owner of a slot while a node may be unable to learn of it.
    async fn migrate_later(&self, which: u64, after_us: u64) {
        let (world, mut rng) = (&self.run.world, Rng::new(which));
        if !world.plan.is_server() {
            sleep(Duration::from_micros(after_us)).await;
            let object = rng.below(OBJECTS.into()) as u32;
            operator::migrate(world, self.operators, self.layout, object, rng.u64()).await;
        }
    }

    /// Starts a slot migration, and often returns a fault to inject into it.
    async fn migrate(&self, mut rng: Rng) -> Option<Fault> {
        let (world, object) = (&self.run.world, rng.below(OBJECTS.into()) as u32);
        let ends = operator::migrate(world, self.operators, self.layout, object, rng.u64()).await?;
        self.run.keep_clients_busy();
        sleep(Duration::from_micros(rng.below(80_000))).await;
        let (node, us) = (*rng.pick(&ends), rng.range(50, 1_500) * 1000);
        match rng.below(6) {
            4 => {
                let shard = self.layout.shard_of(node) as u64;
                operator::failover(world, self.operators, self.layout, shard).await;
                None
            }
            0 | 1 => Some(Fault::Crash { node, down_us: us }),
            2 => Some(Fault::Isolate { node, us }),
            // The proxy then asks for the outcome of commands whose slot has moved.
            3 => Some(Fault::Break {
                node: world.plan.proxy(),
                silent: true,
            }),
            _ => None,
        }
    }

    /// Waits until the proxy, which starts before the cluster is formed, reaches every slot in use.
    async fn until_proxy_serves(&self, proxy: usize) {
        let deadline_us = self.run.world.now_us() + RECOVERY_US;
        for object in 0..OBJECTS {
            let key = format!("{{o{object}}}");
            loop {
                let said = self
                    .operators
                    .tell(self.layout.addr(proxy), &["EXISTS", &key])
                    .await;
                if said.as_deref() == Some("0") {
                    break;
                }
                if self.run.world.now_us() > deadline_us {
                    return self
                        .run
                        .problem(format!("the proxy does not serve: {said:?}"));
                }
                sleep(Duration::from_millis(100)).await;
            }
        }
    }

    /// Waits until all nodes are ready, withdraws all excuses, and returns the leaders.
    async fn until_ready(&self) -> Vec<usize> {
        let world = &self.run.world;
        let deadline_us = world.now_us() + RECOVERY_US;
        while world.now_us() < deadline_us {
            sleep(Duration::from_millis(250)).await;
            if let Some(leaders) = self.leaders_if_ready().await {
                for until_us in &self.run.excused_until_us {
                    until_us.set(until_us.get().min(world.now_us()));
                }
                world.note(format_args!("all nodes are ready"));
                return leaders;
            }
        }
        self.run.problem("the nodes do not become ready".into());
        Vec::new()
    }

    async fn leaders_if_ready(&self) -> Option<Vec<usize>> {
        let world = &self.run.world;
        for machine in 0..world.plan.nodes() {
            let is_ready = world
                .machine(machine)
                .look(|it| it.condition().is_ready())
                .await?;
            is_ready.then_some(())?;
            if !world.plan.is_server() {
                let info = self
                    .operators
                    .tell(self.layout.addr(machine), &["CLUSTER", "INFO"])
                    .await?;
                (field(&info, "cluster_state")? == "ok").then_some(())?;
            }
        }
        let mut leaders = Vec::new();
        for shard in 0..world.plan.shards {
            let leader = leader_of(self.operators, self.layout, shard).await?;
            let info = self
                .operators
                .tell(self.layout.addr(leader), &["INFO", "durability"])
                .await?;
            (field(&info, "durability_voters_to_spare")? == "1").then_some(())?;
            leaders.push(leader);
        }
        Some(leaders)
    }
}
