//! Runs in which the planner is the operator. It founds a cluster from empty nodes, and takes it
//! through random shapes during the plan's faults.
//!
//! - `desired`: draws the shapes.
//! - `reconciler`: executes the planner's steps, and is killed at random.
//! - `safety`: invariants that hold throughout.
//! - `verify`: decides whether a shape has been reached, without the planner or its reports.
//! - `settings`: changes users and a directive meanwhile.
//! - `revocations`: finally revokes a user's access during a partition.

mod desired;
mod reconciler;
mod revocations;
mod safety;
mod settings;
mod verify;

use super::cluster_client::{Clients, PORT};
use super::node_subject::OBJECTS;
use super::world::{Medium, World};
use super::{expiries, users, workload};
use crate::disk::Faults;
use crate::plan::{Fault, SLOW_SYNC_US};
use crate::rng::Rng;
use desired::Desired;
use holdfast_planner::Step;
use madsim::task::{spawn, spawn_local};
use madsim::time::{sleep, timeout};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Time allowed for convergence after the fault phase, in µs.
const CONVERGENCE_US: u64 = 90_000_000;
const VERIFY_INTERVAL: Duration = Duration::from_millis(300);

/// The state that the tasks of a run share. The planner sees none of it.
struct Run {
    world: World,
    clients: Clients,
    /// Whether any shard has been seen serving slots.
    is_founded: Cell<bool>,
    /// The machines that are known to be members, and that the current change keeps.
    stable: RefCell<BTreeSet<usize>>,
    /// The IDs of the nodes that the planner could not empty, because they did not answer.
    forgotten: RefCell<BTreeSet<String>>,
    /// The IDs of the nodes that the planner has told to reset themselves.
    reset: RefCell<BTreeSet<String>>,
    /// The machines that left a shape before it was reached, while one of them was being added.
    abandoned: RefCell<BTreeSet<usize>>,
    /// The removed machines that stay down until a shape lists them again, or until a later outage.
    shelved: RefCell<BTreeSet<usize>>,
    /// The planner's latest decision.
    decision: RefCell<String>,
    /// Receives the step that the planner sends next.
    on_step: Cell<Option<oneshot::Sender<Step>>>,
}

/// Executes the plan.
pub async fn play(world: World, clients: Clients, root: Rng) {
    let run = Rc::new(Run {
        world: world.clone(),
        clients: clients.clone(),
        is_founded: Cell::default(),
        stable: RefCell::default(),
        forgotten: RefCell::default(),
        reset: RefCell::default(),
        abandoned: RefCell::default(),
        decision: RefCell::default(),
        on_step: Cell::default(),
        shelved: RefCell::default(),
    });
    world.begin();
    for machine in world.plan.data_machines() {
        spawn_local(safety::watch(run.clone(), machine));
    }
    let rng = root.derive("expiries", 0);
    let mut running = vec![spawn(expiries::client(world.clone(), clients.clone(), rng))];
    for n in 0..world.plan.clients {
        let rng = root.derive("client", n as u64);
        running.push(spawn(workload::client(
            world.clone(),
            clients.clone(),
            n,
            OBJECTS,
            rng,
        )));
    }
    let users = users::Workload {
        world: &world,
        clients: &clients,
        members: || Vec::from_iter(run.stable.borrow().clone()),
    };
    let (last, expected, ()) = tokio::join!(
        users.check_during(
            run.change_shapes(root.derive("shapes", 0)),
            root.derive("users", 0)
        ),
        settings::change(&run, root.derive("settings", 0)),
        world.play(async |fault| run.operate(fault).await),
    );
    for task in running {
        let _ = task.await;
    }
    let Some(last) = last else { return };
    workload::finish(world, clients, OBJECTS, root.derive("finish", 0)).await;
    let mut rng = root.derive("shapes", 1);
    let reached = run.converge(&last, &mut rng, async || {
        verify::shape(&run, &last).await?;
        verify::copies(&run, &last).await?;
        expected.verify(&run, &last).await
    });
    if reached.await.is_some() {
        revocations::check(&run, &last, root.derive("revocations", 0)).await;
    }
}

impl Run {
    fn addr(&self, machine: usize) -> SocketAddr {
        SocketAddr::new(self.world.machine(machine).ip(), PORT)
    }

    fn machine_at(&self, addr: SocketAddr) -> Option<usize> {
        (0..self.world.plan.nodes()).find(|machine| self.addr(*machine) == addr)
    }

    async fn ask(&self, machine: usize, words: &[&str]) -> Result<String, String> {
        let mut reply = self.clients.tell(self.addr(machine), words).await;
        if reply.is_none() {
            // The pooled connection may date from before a restart.
            reply = self.clients.tell(self.addr(machine), words).await;
        }
        reply.ok_or_else(|| format!("n{machine} does not answer"))
    }

    fn problem(&self, what: String) {
        self.world.record.problem(self.world.now_us(), what);
    }

    /// Changes the shape until the fault phase ends. Returns the last one, if it was reached.
    async fn change_shapes(&self, mut rng: Rng) -> Option<Desired> {
        let (world, plan) = (&self.world, &*self.world.plan);
        let mut reached = Desired::default();
        let mut desired = Desired::draw(plan, &mut rng);
        let mut halted = None;
        // The machines that shared a shard with the last victim.
        let mut neighbors = BTreeSet::new();
        // Each run has its own mix of mishaps.
        let (interruptions, outages) = (*rng.pick(&[0.2, 0.5, 0.9]), *rng.pick(&[0.1, 0.3, 0.8]));
        loop {
            self.declare(&desired, &reached, &mut rng);
            if rng.chance(interruptions) {
                let interruption =
                    timeout(Duration::from_secs(6), self.some_step(Rng::new(rng.u64())));
                tokio::select! {
                    biased;
                    _ = interruption => {}
                    () = reconciler::run(self, &desired, &mut rng) => {}
                }
                // Another shape may found the cluster at another shard. Only the operator lock keeps
                // that apart from a founding that is still in flight.
                if !self.is_founded.get() {
                    sleep(Duration::from_millis(holdfast_planner::lock::LEASE_MS)).await;
                }
                let before = desired.machines();
                let may_revert = halted.is_none() && !reached.shards.is_empty();
                desired = match may_revert && rng.chance(0.6) {
                    true => reached.clone(),
                    false => desired.edited(plan, &reached, &self.stable.borrow(), &mut rng),
                };
                let dropped = &before - &desired.machines();
                if !dropped.is_subset(&reached.machines()) {
                    self.abandoned.borrow_mut().extend(dropped);
                }
                self.declare(&desired, &reached, &mut rng);
            }
            let verify = async || verify::shape(self, &desired).await;
            self.converge(&desired, &mut rng, verify).await?;
            match rng.chance(outages) {
                true => self.shelved.borrow_mut().extend(halted.take()),
                false => world.revive(halted.take().as_slice()),
            }
            self.stable.replace(desired.machines());
            reached = desired.clone();
            sleep(Duration::from_millis(rng.range(1, 1_000))).await;
            if world.chaos_over() {
                return Some(reached);
            }
            // Every shard is complete now, so it can afford to lose one member.
            // Failures cluster, so that one meets the remains of the previous one.
            let mut candidates = &neighbors & &reached.machines();
            if candidates.is_empty() || rng.chance(0.3) {
                candidates = reached.machines();
            }
            let victim = *rng.pick(&Vec::from_iter(candidates));
            neighbors = reached.neighbors(victim);
            if rng.chance(outages)
                && !desired.can_reuse(plan)
                && desired.abandon(plan, &reached, victim, &mut rng).is_some()
            {
                world.note(format_args!("n{victim} is down until it has been removed"));
                world.halt(&[victim]).await;
                halted = Some(victim);
                if rng.chance(0.5) {
                    world.revive(&Vec::from_iter(self.shelved.take()));
                }
                continue;
            }
            if rng.chance(0.3) {
                self.stable.borrow_mut().remove(&victim);
                world.note(format_args!("n{victim} loses its disk"));
                world.bounce(victim, true, Medium::Empty, 0).await;
                if rng.chance(0.5) {
                    continue;
                }
            }
            desired = desired.edited(plan, &reached, &self.stable.borrow(), &mut rng);
        }
    }

    /// Returns while one of the planner's steps is in progress, preferably an irreversible one.
    async fn some_step(&self, mut rng: Rng) {
        loop {
            let (sender, step) = oneshot::channel();
            self.on_step.set(Some(sender));
            let is_removal = matches!(
                step.await,
                Ok(Step::Reset { .. } | Step::Forget { .. } | Step::Leave { .. })
            );
            if rng.chance(if is_removal { 0.7 } else { 0.1 }) {
                break;
            }
        }
        // Slow disks make the step outlast its planner.
        for node in (0..self.world.plan.nodes()).filter(|_| rng.chance(0.7)) {
            let faults = Faults {
                sync_us: SLOW_SYNC_US,
                ..Faults::default()
            };
            self.world.suffer_later(
                0,
                Fault::Disk {
                    node,
                    faults,
                    us: 1_000_000,
                },
            );
        }
        sleep(Duration::from_millis(rng.range(20, 100))).await;
    }

    /// Records a new desired shape. Some of the machines that it adds start late.
    fn declare(&self, desired: &Desired, reached: &Desired, rng: &mut Rng) {
        self.world.note(format_args!("desired {desired}"));
        let machines = desired.machines();
        self.stable.borrow_mut().retain(|it| machines.contains(it));
        for &node in machines.difference(&reached.machines()) {
            if self.shelved.borrow_mut().remove(&node) {
                self.world.revive(&[node]);
            } else if rng.chance(0.2) {
                let down_us = rng.range(200, 2_000) * 1000;
                self.world.suffer_later(0, Fault::Kill { node, down_us });
            }
        }
    }

    /// Runs the planner until it is done and `verify` agrees. A fault can undo its work, so it runs
    /// repeatedly, as in `holdfast apply --watch`. On timeout, records a problem and returns `None`.
    async fn converge(
        &self,
        desired: &Desired,
        rng: &mut Rng,
        verify: impl AsyncFn() -> Result<(), String>,
    ) -> Option<()> {
        let world = &self.world;
        let limit_us = world.plan.chaos_us.saturating_sub(world.plan_us()) + CONVERGENCE_US;
        let attempts = async {
            loop {
                reconciler::run(self, desired, rng).await;
                match verify().await {
                    Ok(()) => return world.note(format_args!("reached {desired}")),
                    Err(flaw) => world.note(format_args!("not yet: {flaw}")),
                }
                sleep(VERIFY_INTERVAL).await;
            }
        };
        let result = timeout(Duration::from_micros(limit_us), attempts).await;
        if result.is_err() {
            let flaw = verify().await.err().unwrap_or_default();
            let decision = self.decision.take();
            self.problem(format!(
                "{desired} is not reached: {flaw}; planner: {decision}"
            ));
            for machine in 0..world.plan.nodes() {
                let report = self.ask(machine, &["HOLDFAST", "REPORT"]).await;
                world.note(format_args!(
                    "report of n{machine}: {}",
                    report.unwrap_or_default()
                ));
            }
        }
        result.ok()
    }

    /// Injects a fault that needs a command or knowledge of the leader.
    async fn operate(&self, fault: Fault) {
        let machines = self.world.plan.data_machines();
        match fault {
            Fault::Failover { which } => {
                let machine = which as usize % machines.len();
                let _ = self.ask(machine, &["CLUSTER", "FAILOVER"]).await;
            }
            Fault::IsolateLeader { which, us } => {
                let owner = self.clients.owner_of(which as u32 % OBJECTS).await;
                if let Some(node) = owner.and_then(|addr| self.machine_at(addr)) {
                    self.world.suffer_later(0, Fault::Isolate { node, us });
                }
            }
            Fault::CancelMigrations => {
                for machine in machines {
                    let _ = self
                        .ask(machine, &["CLUSTER", "CANCELSLOTMIGRATIONS"])
                        .await;
                }
            }
            _ => {}
        }
    }
}
