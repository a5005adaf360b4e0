//! The machines of a simulated cluster, and what a plan's faults do to them.

use super::rot;
use crate::disk::{Copy as DiskCopy, Faults, SimDisk};
use crate::plan::{Fault, Plan, Rot, When};
use crate::record::Recorder;
use crate::rng::Rng;
use holdfast_executor::executor::Executor;
use holdfast_executor::seam::{ExecutorHandle, ToExecutor};
use holdfast_raft_log::breaks::{Break, break_all};
use madsim::net::NetSim;
use madsim::runtime::{Handle, NodeHandle};
use madsim::time::sleep;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// What one machine lends to the process on it.
#[derive(Clone)]
pub struct Machine {
    /// Its index in the plan.
    pub index: usize,
    /// Its address, as a number. It changes when the machine moves.
    address: &'static AtomicU32,
    pub disk: SimDisk,
    /// How far its wall clock is off, in ms.
    pub skew_ms: &'static AtomicI64,
    /// The executor of the last server that was started on it.
    executor: Arc<Mutex<Option<ExecutorHandle>>>,
}

impl Machine {
    /// Where it is now.
    pub fn ip(&self) -> IpAddr {
        IpAddr::V4(Ipv4Addr::from(self.address.load(Ordering::Relaxed)))
    }

    /// A server is started on it, and can be told to end.
    pub fn serves(&self, executor: ExecutorHandle) {
        let mut last = self.executor.lock().unwrap_or_else(PoisonError::into_inner);
        *last = Some(executor);
    }

    /// Looks into the executor of the last server that was started on it. `None`: it has ended.
    pub async fn look<T: Send + 'static>(
        &self,
        look: impl FnOnce(&mut Executor) -> T + Send + 'static,
    ) -> Option<T> {
        let last = self.executor.lock();
        let executor = last.unwrap_or_else(PoisonError::into_inner).clone()?;
        executor.visit(look).await.ok()
    }

    /// Tells the server on it to end, as a process does that has got SIGTERM. `false`: none runs.
    async fn terminate(&self) -> bool {
        let last = self.executor.lock();
        let last = last.unwrap_or_else(PoisonError::into_inner).clone();
        let Some(executor) = last else {
            return false;
        };
        let end = ToExecutor::Shutdown { interrupted: false };
        executor.send(end).await.is_ok()
    }
}

/// What a machine finds on its disk when it comes back.
pub enum Medium {
    Same,
    /// Nothing: it is a new disk.
    Empty,
    /// What was there when the copy was made.
    Restored(DiskCopy),
}

/// A process: runs until it exits or is ended.
pub type Process = Pin<Box<dyn Future<Output = ()>>>;

struct Node {
    machine: Machine,
    handle: NodeHandle,
    /// What holds it down at the moment.
    down: u32,
    /// Since when its process stands still.
    paused: Option<Instant>,
    /// It never comes back.
    lost: bool,
}

/// The cluster as the simulator sees it; clones are the same one.
#[derive(Clone)]
pub struct World {
    pub plan: Arc<Plan>,
    pub record: Recorder,
    start: Instant,
    /// When the chaos began, in µs.
    begun_us: Arc<AtomicU64>,
    /// When all faults were over, in µs; 0 before.
    healed_us: Arc<AtomicU64>,
    /// The plan's faults are left out for now.
    is_calm: Arc<AtomicBool>,
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    nodes: Vec<Node>,
    /// How many faults cut a link at the moment.
    cuts: BTreeMap<(usize, usize), u32>,
    /// How often a machine has moved.
    moves: u8,
    /// Objects whose data an operator has given up: how often, and whether clients wait just now.
    given_up: BTreeMap<u32, (u32, bool)>,
    favoured: Vec<u32>,
}

/// No fault of a plan lasts longer.
pub const LONGEST_FAULT: Duration = Duration::from_millis(4500);

/// When an object is given up, its successor has a number that is higher by this. All of them are of one kind and have
/// the same keys.
pub const SUCCESSORS: u32 = 600;

/// An operator repairs a damaged file after this time, if the node cannot.
const OPERATOR_DELAY: Duration = Duration::from_secs(2);

const LATENCY: (u64, u64) = (100, 1_500);

/// A server that is told to end does so within this time, whatever its disk and the network do.
const END_LIMIT: Duration = Duration::from_secs(60);

impl World {
    /// Makes the machines of `plan`; `process` makes what runs on one, at every start of it.
    pub fn new(
        plan: Plan,
        record: Recorder,
        process: impl Fn(Machine) -> Process + Clone + Send + Sync + 'static,
    ) -> World {
        let root = Rng::new(plan.seed);
        let mut nodes = Vec::new();
        for index in 0..plan.machines() {
            let ip = Ipv4Addr::new(10, 0, 0, index as u8 + 1);
            let disk = SimDisk::new(root.derive("disk", index as u64));
            disk.core().set_faults(Faults {
                sync_us: plan.sync_us,
                ..Faults::default()
            });
            // A process of the simulator runs one seed, so what it leaks is bounded.
            let skew_ms: &'static AtomicI64 = Box::leak(Box::new(AtomicI64::new(
                plan.skew_ms.get(index).copied().unwrap_or(0),
            )));
            let address: &'static AtomicU32 = Box::leak(Box::new(AtomicU32::new(ip.into())));
            let machine = Machine {
                index,
                address,
                disk,
                skew_ms,
                executor: Arc::default(),
            };
            let (process, on) = (process.clone(), machine.clone());
            let handle = Handle::current()
                .create_node()
                .name(format!("n{index}"))
                .ip(ip.into())
                .init(move || process(on.clone()))
                .build();
            nodes.push(Node {
                machine,
                handle,
                down: 0,
                paused: None,
                lost: false,
            });
        }
        let inner = Inner {
            nodes,
            cuts: BTreeMap::new(),
            moves: 0,
            given_up: BTreeMap::new(),
            favoured: Vec::new(),
        };
        let world = World {
            plan: Arc::new(plan),
            record,
            start: Instant::now(),
            begun_us: Arc::default(),
            healed_us: Arc::default(),
            is_calm: Arc::default(),
            inner: Arc::new(Mutex::new(inner)),
        };
        world.network(0.0, LATENCY.1);
        world
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Microseconds since the run began.
    pub fn now_us(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }

    /// The cluster stands: the plan's times count from now.
    pub fn begin(&self) {
        self.begun_us.store(self.now_us(), Ordering::Relaxed);
        self.note(format_args!("begin"));
    }

    /// Microseconds since [`World::begin`].
    pub fn plan_us(&self) -> u64 {
        self.now_us()
            .saturating_sub(self.begun_us.load(Ordering::Relaxed))
    }

    /// Whether faults and workload are over.
    pub fn chaos_over(&self) -> bool {
        self.plan_us() >= self.plan.chaos_us
    }

    /// When the last fault was over, once it is.
    pub fn healed_us(&self) -> Option<u64> {
        Some(self.healed_us.load(Ordering::Relaxed)).filter(|at| *at > 0)
    }

    /// A line in the history.
    pub fn note(&self, what: std::fmt::Arguments<'_>) {
        self.record.note(self.now_us(), what);
    }

    /// A line of one client that is no checked operation.
    pub fn note_of(&self, client: usize, what: std::fmt::Arguments<'_>) {
        self.record
            .note_of(self.now_us(), &format!("c{client}"), what);
    }

    pub fn machine(&self, index: usize) -> Machine {
        self.lock().nodes[index].machine.clone()
    }

    /// Whether the machine has its process running (paused counts).
    pub fn is_up(&self, index: usize) -> bool {
        self.lock().nodes[index].down == 0
    }

    /// Clients begin nothing with these objects, until [`World::begin_anew`].
    pub fn give_up(&self, objects: &[u32]) {
        let mut inner = self.lock();
        for object in objects {
            inner.given_up.entry(*object).or_default().1 = true;
        }
    }

    /// From now on there is nothing of these objects: they are others, in the same slots.
    pub fn begin_anew(&self, objects: &[u32]) {
        let mut inner = self.lock();
        for object in objects {
            let (times, waits) = inner.given_up.entry(*object).or_default();
            (*times, *waits) = (*times + 1, false);
        }
    }

    /// The number under which an object is known now. Waits while it is being given up.
    pub async fn present(&self, object: u32) -> u32 {
        loop {
            let (times, waits) = self
                .lock()
                .given_up
                .get(&object)
                .copied()
                .unwrap_or_default();
            if !waits {
                return object + times * SUCCESSORS;
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Whether nothing may be asked of the object any more: it was given up, or is about to be.
    pub fn is_past(&self, object: u32) -> bool {
        let (times, waits) = {
            let inner = self.lock();
            let known = inner.given_up.get(&(object % SUCCESSORS));
            known.copied().unwrap_or_default()
        };
        waits || object / SUCCESSORS != times
    }

    /// Something is about to happen to these objects: from now on clients write to them most.
    pub fn favour(&self, objects: Vec<u32>) {
        self.lock().favoured = objects;
    }

    /// The objects that clients write to most.
    pub fn favoured(&self) -> Vec<u32> {
        self.lock().favoured.clone()
    }

    /// Ends the processes of machines, which stay off until [`World::revive`].
    pub async fn halt(&self, nodes: &[usize]) {
        for node in nodes {
            while !self.stop(*node, false) {
                sleep(Duration::from_millis(20)).await;
            }
        }
    }

    /// Starts machines that were halted.
    pub fn revive(&self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.start(*node));
    }

    /// Whether the machine is gone for good.
    pub fn is_lost(&self, index: usize) -> bool {
        self.lock().nodes[index].lost
    }

    fn network(&self, loss: f64, latency_us: u64) {
        NetSim::current().update_config(|c| {
            c.packet_loss_rate = loss;
            c.send_latency = Duration::from_micros(LATENCY.0)..Duration::from_micros(latency_us);
        });
    }

    fn cut(&self, from: usize, to: usize, on: bool) {
        let mut inner = self.lock();
        let (a, b) = (inner.nodes[from].handle.id(), inner.nodes[to].handle.id());
        let n = inner.cuts.entry((from, to)).or_insert(0);
        let was = *n;
        *n = if on { was + 1 } else { was.saturating_sub(1) };
        match (was, *n) {
            (0, 1) => NetSim::current().clog_link(a, b),
            (1, 0) => NetSim::current().unclog_link(a, b),
            _ => {}
        }
    }

    /// Ends the process and keeps it down; false when it is down already.
    fn stop(&self, node: usize, power: bool) -> bool {
        let (id, disk) = {
            let mut inner = self.lock();
            let n = &mut inner.nodes[node];
            if n.down > 0 {
                return false;
            }
            n.down = 1;
            n.paused = None;
            (n.handle.id(), n.machine.disk.clone())
        };
        Handle::current().kill(id);
        if power {
            let r = disk.crash();
            self.note(format_args!(
                "crashed n{node} kept={} lost={} torn={} names={}",
                r.kept, r.lost, r.torn, r.names_undone
            ));
        } else {
            disk.core().kill();
            self.note(format_args!("killed n{node}"));
        }
        true
    }

    /// Has a server end in order. It stays down then. `false`: none runs, or something else has
    /// ended it.
    async fn end(&self, node: usize) -> bool {
        let id = self.lock().nodes[node].handle.id();
        if !self.machine(node).terminate().await {
            return false;
        }
        let since = Instant::now();
        while !Handle::current().is_exit(id) {
            if since.elapsed() > END_LIMIT {
                let what = format!("n{node} was told to end, and still runs {END_LIMIT:?} later");
                self.record.problem(self.now_us(), what);
                return false;
            }
            sleep(Duration::from_millis(10)).await;
        }
        self.stop(node, false)
    }

    /// Starts the process again.
    fn start(&self, node: usize) {
        let id = {
            let mut inner = self.lock();
            let n = &mut inner.nodes[node];
            if n.lost {
                return;
            }
            n.down = 0;
            n.handle.id()
        };
        self.note(format_args!("started n{node}"));
        Handle::current().restart(id);
    }

    /// Ends the process of a machine as soon as no other fault keeps it down, and has it come back `down_us` later
    /// with this medium. `power`: what was not synced may be lost.
    pub async fn bounce(&self, node: usize, power: bool, medium: Medium, down_us: u64) {
        while !self.stop(node, power) {
            sleep(Duration::from_millis(20)).await;
        }
        match medium {
            Medium::Same => {}
            Medium::Empty => self.machine(node).disk.core().wipe(),
            Medium::Restored(copy) => self.machine(node).disk.core().restore(copy),
        }
        sleep(Duration::from_micros(down_us)).await;
        self.start(node);
    }

    /// Gives machines other addresses, while all of them are off for `down_us`.
    pub async fn relocate(&self, nodes: &[usize], down_us: u64) {
        self.halt(nodes).await;
        sleep(Duration::from_micros(down_us)).await;
        for node in nodes {
            let (id, machine, ip) = {
                let mut inner = self.lock();
                inner.moves += 1;
                let ip = Ipv4Addr::new(10, 0, 2, inner.moves);
                let n = &inner.nodes[*node];
                (n.handle.id(), n.machine.clone(), ip)
            };
            NetSim::current().set_ip(id, ip.into());
            machine.address.store(ip.into(), Ordering::Relaxed);
            self.note(format_args!("n{node} is at {ip} now"));
        }
        self.revive(nodes);
    }

    /// Starts processes that ended by themselves (a failed disk ends one) again after a while, as an init
    /// system does. Never returns.
    pub async fn supervise(self) {
        loop {
            sleep(Duration::from_millis(250)).await;
            let exited: Vec<usize> = {
                let inner = self.lock();
                let up = |(_, n): &(usize, &Node)| {
                    n.down == 0 && Handle::current().is_exit(n.handle.id())
                };
                inner
                    .nodes
                    .iter()
                    .enumerate()
                    .filter(up)
                    .map(|(i, _)| i)
                    .collect()
            };
            for node in exited {
                self.note(format_args!("n{node} exited"));
                if self.stop(node, false) {
                    let world = self.clone();
                    madsim::task::spawn(async move {
                        sleep(Duration::from_millis(400)).await;
                        world.start(node);
                    });
                }
            }
        }
    }

    /// Waits until a node's disk has made so many more changes, and answers nothing from then on.
    /// `false`: the node writes so little that it is left alone.
    async fn dies_at_disk(&self, node: usize, changes: u64) -> bool {
        let disk = self.machine(node).disk;
        disk.core().crash_after(changes);
        let died = madsim::time::timeout(Duration::from_secs(3), disk.died()).await;
        if died.is_err() {
            disk.core().disarm();
        }
        died.is_ok()
    }

    /// Does to the machines what the fault says, and undoes it when its time is over. Faults of the
    /// subject's own (failovers, migrations) are not the world's; for those it returns false.
    pub async fn suffer(&self, fault: Fault) -> bool {
        // One exhaustive match on purpose: the arms are short and independent, one per fault.
        match fault {
            Fault::Crash { node, down_us } => {
                if self.stop(node, true) {
                    sleep(Duration::from_micros(down_us)).await;
                    self.start(node);
                }
            }
            Fault::Kill { node, down_us } => {
                if self.stop(node, false) {
                    sleep(Duration::from_micros(down_us)).await;
                    self.start(node);
                }
            }
            Fault::Terminate { node, down_us } => {
                if self.end(node).await {
                    sleep(Duration::from_micros(down_us)).await;
                    self.start(node);
                }
            }
            Fault::Replace { node, down_us } => {
                self.bounce(node, true, Medium::Empty, down_us).await;
            }
            Fault::Lose { node } => {
                {
                    let mut inner = self.lock();
                    if inner.nodes.iter().any(|n| n.lost) {
                        return true;
                    }
                    inner.nodes[node].lost = true;
                }
                self.stop(node, true);
            }
            Fault::CrashAtDisk {
                node,
                changes,
                down_us,
            } => {
                if self.dies_at_disk(node, changes).await && self.stop(node, true) {
                    sleep(Duration::from_micros(down_us)).await;
                    self.start(node);
                }
            }
            Fault::KillAtDisk {
                node,
                changes,
                down_us,
                then_us,
            } => {
                if !self.dies_at_disk(node, changes).await {
                    return true;
                }
                for power in [false, true] {
                    if self.stop(node, power) {
                        sleep(Duration::from_micros(down_us)).await;
                        self.start(node);
                        sleep(Duration::from_micros(then_us)).await;
                    }
                }
            }
            Fault::Pause { node, us } => {
                let id = {
                    let mut inner = self.lock();
                    let n = &mut inner.nodes[node];
                    if n.down > 0 || n.paused.is_some() {
                        return true;
                    }
                    n.paused = Some(Instant::now());
                    n.handle.id()
                };
                Handle::current().pause(id);
                sleep(Duration::from_micros(us)).await;
                // Most pauses are the machine's, not only the process's: one of its clocks has stood still.
                self.resume(node, us / 1000 % 4 != 1);
            }
            Fault::Isolate { node, us } => self.cut_off(&[node], us).await,
            Fault::Partition { side, us } => self.cut_off(&side, us).await,
            Fault::OneWay { from, to, us } => {
                self.cut(from, to, true);
                sleep(Duration::from_micros(us)).await;
                self.cut(from, to, false);
            }
            Fault::Break { node, silent } => {
                let how = match silent {
                    true => Break::Silent,
                    false => Break::Reset,
                };
                let nodes = node.map_or(0..self.plan.nodes(), |node| node..node + 1);
                for node in nodes {
                    let id = self.lock().nodes[node].handle.id();
                    break_all(id, how);
                }
            }
            Fault::BadNetwork {
                loss,
                latency_us,
                us,
            } => {
                self.network(loss, latency_us.max(LATENCY.1));
                sleep(Duration::from_micros(us)).await;
                self.network(0.0, LATENCY.1);
            }
            Fault::Disk {
                node,
                mut faults,
                us,
            } => {
                let disk = self.machine(node).disk;
                // "This much is left", rather than an absolute size.
                faults.capacity_bytes = faults
                    .capacity_bytes
                    .map(|left| disk.core().used_bytes() + left);
                disk.core().set_faults(faults);
                sleep(Duration::from_micros(us)).await;
                disk.core().set_faults(Faults {
                    sync_us: self.plan.sync_us,
                    ..Faults::default()
                });
            }
            Fault::Rot(rot) => self.rot(rot).await,
            Fault::ClockDrift { node, ppm } => {
                let (id, paused) = {
                    let inner = self.lock();
                    let n = &inner.nodes[node];
                    (n.handle.id(), n.paused.is_some())
                };
                // How long a suspension was is reckoned by one rate: a clock has one as long as it stands still.
                if !paused {
                    holdfast_raft_log::clock::faults::of(id).drift(ppm);
                }
            }
            Fault::ClockJump { node, ms } => {
                self.machine(node).skew_ms.fetch_add(ms, Ordering::Relaxed);
            }
            Fault::Failover { .. }
            | Fault::IsolateLeader { .. }
            | Fault::CrashLeader { .. }
            | Fault::Migrate { .. }
            | Fault::CancelMigrations => {
                return false;
            }
        }
        true
    }

    async fn rot(&self, rot: Rot) {
        let Rot { node, when, .. } = rot;
        if when != When::Running && !self.stop(node, when == When::Crashed) {
            return;
        }
        let disk = self.machine(node).disk;
        let damaged = rot::damage(&mut disk.core(), &rot);
        if let Some(rot::Damaged { path, offset, .. }) = &damaged {
            let file = path.display();
            self.note(format_args!("damaged n{node} {file} at {offset}"));
        }
        if when != When::Running {
            sleep(Duration::from_millis(50)).await;
            self.start(node);
        }
        if let Some(damaged) = damaged.filter(rot::Damaged::needs_operator) {
            sleep(OPERATOR_DELAY).await;
            damaged.undo(&mut disk.core());
        }
    }

    /// Does it, some time from now, while other things go on.
    pub fn suffer_later(&self, after_us: u64, fault: Fault) {
        let world = self.clone();
        madsim::task::spawn(async move {
            sleep(Duration::from_micros(after_us)).await;
            world.note(format_args!("fault {fault}"));
            world.suffer(fault).await;
        });
    }

    /// Lets a process go on, unless it has died meanwhile. `suspended`: the machine stood still as well.
    fn resume(&self, node: usize, suspended: bool) {
        let (id, since) = {
            let mut inner = self.lock();
            let n = &mut inner.nodes[node];
            let Some(since) = n.paused.take() else {
                return;
            };
            (n.handle.id(), since)
        };
        if suspended {
            holdfast_raft_log::clock::faults::of(id).was_suspended(since.elapsed());
        }
        self.note(format_args!("resumed n{node}"));
        Handle::current().resume(id);
    }

    async fn cut_off(&self, side: &[usize], us: u64) {
        let n = self.plan.machines();
        let links: Vec<(usize, usize)> = (0..n)
            .flat_map(|a| (0..n).map(move |b| (a, b)))
            .filter(|(a, b)| a != b && side.contains(a) != side.contains(b))
            .collect();
        links.iter().for_each(|(a, b)| self.cut(*a, *b, true));
        sleep(Duration::from_micros(us)).await;
        links.iter().for_each(|(a, b)| self.cut(*a, *b, false));
    }

    /// Leaves the plan's faults out from now on, or no longer. Those in force last for [`LONGEST_FAULT`] at most.
    pub fn keep_calm(&self, calm: bool) {
        self.is_calm.store(calm, Ordering::Relaxed);
    }

    /// Whether the plan's faults are left out just now.
    pub fn is_calm(&self) -> bool {
        self.is_calm.load(Ordering::Relaxed)
    }

    /// Plays the plan's faults; the subject's own go to `operator`. Returns when all are over.
    pub async fn play(&self, operator: impl AsyncFn(Fault)) {
        let mut running = Vec::new();
        for (at_us, fault) in self.plan.faults.clone() {
            let wait = at_us.saturating_sub(self.plan_us());
            if wait > 0 {
                sleep(Duration::from_micros(wait)).await;
            }
            if self.is_calm() {
                self.note(format_args!("left out: {fault}"));
                continue;
            }
            self.note(format_args!("fault {fault}"));
            if matches!(
                fault,
                Fault::Failover { .. }
                    | Fault::IsolateLeader { .. }
                    | Fault::CrashLeader { .. }
                    | Fault::Migrate { .. }
                    | Fault::CancelMigrations
            ) {
                operator(fault).await;
            } else {
                let world = self.clone();
                running.push(madsim::task::spawn(async move {
                    world.suffer(fault).await;
                }));
            }
        }
        for fault in running {
            let _ = fault.await;
        }
        let left = self.plan.chaos_us.saturating_sub(self.plan_us());
        sleep(Duration::from_micros(left.max(1000))).await;
        self.healed_us.store(self.now_us(), Ordering::Relaxed);
        self.note(format_args!("healed"));
    }
}
