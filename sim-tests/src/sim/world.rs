//! The machines of a simulated cluster, and the injection of a plan's faults into them.

use super::memory::Heap;
use super::stalls::Stalls;
use super::upgrades::Release;
use super::{rot, saved_views, strikes};
use crate::disk::{Copy as DiskCopy, Faults, SimDisk};
use crate::plan::{Fault, Plan, Rot, Target, When};
use crate::record::Recorder;
use crate::rng::Rng;
use holdfast_executor::executor::Executor;
use holdfast_executor::mailbox::{ExecutorHandle, ToExecutor};
use holdfast_raft_log::connection_faults::{Break, break_all};
use holdfast_shard::entry::Level;
use madsim::net::NetSim;
use madsim::runtime::{Handle, NodeHandle};
use madsim::time::sleep;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The resources that a machine provides to its process.
#[derive(Clone)]
pub struct Machine {
    /// The machine's index in the plan.
    pub index: usize,
    /// The IPv4 address, which changes when the machine is relocated.
    address: &'static AtomicU32,
    pub disk: SimDisk,
    /// The wall clock offset in ms.
    pub skew_ms: &'static AtomicI64,
    pub(super) heap: Arc<Heap>,
    pub(super) release: Arc<Release>,
    pub(super) stalls: Arc<Stalls>,
    /// The executor of the most recently started server.
    executor: Arc<Mutex<Option<ExecutorHandle>>>,
}

impl Machine {
    pub(super) fn new(
        index: usize,
        ip: Ipv4Addr,
        disk: SimDisk,
        skew_ms: i64,
        level: Level,
        record: Recorder,
    ) -> Machine {
        Machine {
            index,
            // A simulator process runs a single seed, so these leaks are bounded.
            address: Box::leak(Box::new(AtomicU32::new(ip.into()))),
            skew_ms: Box::leak(Box::new(AtomicI64::new(skew_ms))),
            disk,
            heap: Arc::new(Heap::new(record)),
            release: Arc::new(Release::new(level)),
            stalls: Arc::default(),
            executor: Arc::default(),
        }
    }

    /// Returns the machine's current IP address.
    pub fn ip(&self) -> IpAddr {
        IpAddr::V4(Ipv4Addr::from(self.address.load(Ordering::Relaxed)))
    }

    /// Registers the executor of a newly started server, so that it can be inspected and shut down.
    pub fn serves(&self, executor: ExecutorHandle) {
        let mut last = self.executor.lock().unwrap_or_else(PoisonError::into_inner);
        *last = Some(executor);
    }

    /// Runs `look` inside the executor of the most recently started server. Returns `None` if that
    /// server has stopped.
    pub async fn look<T: Send + 'static>(
        &self,
        look: impl FnOnce(&mut Executor) -> T + Send + 'static,
    ) -> Option<T> {
        let last = self.executor.lock();
        let executor = last.unwrap_or_else(PoisonError::into_inner).clone()?;
        executor.visit(look).await.ok()
    }

    /// Requests a graceful shutdown, as `SIGTERM` does. Returns `false` if no server is running.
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

/// The contents of a machine's disk after a restart.
pub enum Medium {
    Same,
    /// A new, empty disk.
    Empty,
    /// The contents of an earlier copy.
    Restored(DiskCopy),
}

/// A simulated process, which runs until it exits or is killed.
pub type Process = Pin<Box<dyn Future<Output = ()>>>;

struct Node {
    machine: Machine,
    handle: NodeHandle,
    /// Nonzero while the node is being kept down.
    down: u32,
    /// When the process was paused, if it is paused.
    paused: Option<Instant>,
    /// Whether the machine is permanently lost.
    lost: bool,
}

/// The simulated cluster. Clones share the same state.
#[derive(Clone)]
pub struct World {
    pub plan: Arc<Plan>,
    pub record: Recorder,
    start: Instant,
    /// When the fault phase began, in µs.
    begun_us: Arc<AtomicU64>,
    /// When all faults had healed, in µs; 0 until then.
    healed_us: Arc<AtomicU64>,
    /// Whether the plan's faults are currently being skipped.
    is_calm: Arc<AtomicBool>,
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    nodes: Vec<Node>,
    /// For each directed link, the number of faults that currently block it.
    cuts: BTreeMap<(usize, usize), u32>,
    /// Number of relocations so far, used to assign new addresses.
    moves: u8,
    /// The objects (groups of test keys) whose data the operator has abandoned along with a lost
    /// shard. Each maps to how often that has happened, and whether clients must currently wait for
    /// its slot to be reassigned.
    given_up: BTreeMap<u32, (u32, bool)>,
    favoured: Vec<u32>,
    /// The nodes with a damaged file that an operator is about to restore.
    awaiting_operator: BTreeSet<usize>,
}

/// Upper bound on the duration of any planned fault.
pub const LONGEST_FAULT: Duration = Duration::from_millis(4500);

/// When the operator abandons a lost shard's data, the affected test keys start again empty. The
/// checker must not see that as data loss, so it tracks them as a new object, whose number is the
/// old one plus this offset.
pub const SUCCESSORS: u32 = 600;

/// Delay after which an operator repairs a corrupted file that the node cannot repair.
const OPERATOR_DELAY: Duration = Duration::from_secs(2);

const LATENCY: (u64, u64) = (100, 1_500);

/// Time limit for a graceful shutdown, regardless of disk and network faults.
const END_LIMIT: Duration = Duration::from_secs(60);

impl World {
    /// Creates the machines of `plan`. `process` is called to create a machine's process each time
    /// it starts.
    pub fn new(
        plan: Plan,
        record: Recorder,
        process: impl Fn(Machine) -> Process + Clone + Send + Sync + 'static,
    ) -> World {
        let root = Rng::new(plan.seed);
        let level = plan.upgrade.as_ref().map_or(Level::NEWEST, |it| it.from);
        let mut nodes = Vec::new();
        for index in 0..plan.machines() {
            let ip = plan.ip(index);
            let disk = SimDisk::new(root.derive("disk", index as u64));
            let reports_room = root.derive("room", index as u64).chance(0.5);
            disk.core().nominal_bytes = reports_room.then_some(1 << 40);
            disk.core().set_faults(Faults {
                sync_us: plan.sync_us,
                io_error: plan.stress.first_io_error,
                ..Faults::default()
            });
            let skew_ms = plan.skew_ms.get(index).copied().unwrap_or(0);
            let machine = Machine::new(index, ip, disk, skew_ms, level, record.clone());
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
            awaiting_operator: BTreeSet::new(),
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

    /// Returns the microseconds since the run started.
    pub fn now_us(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }

    /// Lets the first starts fail for a while, if the plan says so, and then repairs all disks.
    pub async fn outlast_first_starts(&self) {
        if self.plan.stress.first_io_error > 0.0 {
            sleep(Duration::from_secs(5)).await;
            (0..self.plan.machines()).for_each(|it| self.heal_disk(it));
            sleep(Duration::from_secs(2)).await;
        }
    }

    /// Ends the faults of a machine's disk.
    pub fn heal_disk(&self, node: usize) {
        self.machine(node).disk.core().set_faults(Faults {
            sync_us: self.plan.sync_us,
            ..Faults::default()
        });
    }

    /// Starts the fault phase once the cluster has formed. The plan's times are relative to this
    /// moment.
    pub fn begin(&self) {
        self.begun_us.store(self.now_us(), Ordering::Relaxed);
        self.note(format_args!("begin"));
    }

    pub fn has_begun(&self) -> bool {
        self.begun_us.load(Ordering::Relaxed) > 0
    }

    /// Returns the microseconds since [`World::begin`].
    pub fn plan_us(&self) -> u64 {
        self.now_us()
            .saturating_sub(self.begun_us.load(Ordering::Relaxed))
    }

    /// Returns whether the fault phase, and with it the workload, has ended.
    pub fn chaos_over(&self) -> bool {
        self.plan_us() >= self.plan.chaos_us
    }

    /// Returns when the last fault healed, or `None` if that has not happened yet.
    pub fn healed_us(&self) -> Option<u64> {
        Some(self.healed_us.load(Ordering::Relaxed)).filter(|at| *at > 0)
    }

    /// Records a simulator event in the history.
    pub fn note(&self, what: std::fmt::Arguments<'_>) {
        match self.plan.site {
            0 => self.record.note(self.now_us(), what),
            site => self
                .record
                .note(self.now_us(), format_args!("site {site}: {what}")),
        }
    }

    /// Records a violation, which fails the run.
    pub fn problem(&self, what: String) {
        self.record.problem(self.now_us(), what);
    }

    /// Records a client event that is not a checked operation.
    pub fn note_of(&self, client: usize, what: std::fmt::Arguments<'_>) {
        self.record
            .note_of(self.now_us(), &format!("c{client}"), what);
    }

    pub fn machine(&self, index: usize) -> Machine {
        self.lock().nodes[index].machine.clone()
    }

    pub fn id_of(&self, index: usize) -> madsim::task::NodeId {
        self.lock().nodes[index].handle.id()
    }

    /// Returns the index of a machine, if it is one of the cluster's nodes.
    pub fn node_of(&self, id: madsim::task::NodeId) -> Option<usize> {
        let index = self.lock().nodes.iter().position(|it| it.handle.id() == id);
        index.filter(|it| *it < self.plan.nodes())
    }

    /// Returns whether the machine's process is running. A paused process counts as running.
    pub fn is_up(&self, index: usize) -> bool {
        self.lock().nodes[index].down == 0
    }

    /// Stops clients from starting operations on these objects until [`World::restart_in_place`].
    pub fn give_up(&self, objects: &[u32]) {
        let mut inner = self.lock();
        for object in objects {
            inner.given_up.entry(*object).or_default().1 = true;
        }
    }

    /// Lets clients use these abandoned objects again. The keys are the same but now empty, so each
    /// gets a new object number and is checked as a separate history.
    pub fn restart_in_place(&self, objects: &[u32]) {
        let mut inner = self.lock();
        for object in objects {
            let (times, waits) = inner.given_up.entry(*object).or_default();
            (*times, *waits) = (*times + 1, false);
        }
    }

    /// Returns the number under which operations on `object` are currently recorded. It changes
    /// each time the object's data is abandoned with a lost shard. Waits while that is in progress.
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

    /// Returns whether the object has been or is being abandoned, and so must no longer be
    /// accessed.
    pub fn is_past(&self, object: u32) -> bool {
        let (times, waits) = {
            let inner = self.lock();
            let known = inner.given_up.get(&(object % SUCCESSORS));
            known.copied().unwrap_or_default()
        };
        waits || object / SUCCESSORS != times
    }

    /// Directs most client writes to these objects, which an upcoming fault targets.
    pub fn favour(&self, objects: Vec<u32>) {
        self.lock().favoured = objects;
    }

    /// Returns the objects that clients currently write to most.
    pub fn favoured(&self) -> Vec<u32> {
        self.lock().favoured.clone()
    }

    /// Kills the processes on these machines and keeps them down until [`World::revive`].
    pub async fn halt(&self, nodes: &[usize]) {
        for node in nodes {
            while !self.stop(*node, false) {
                sleep(Duration::from_millis(20)).await;
            }
        }
    }

    /// Restarts machines that were halted.
    pub fn revive(&self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.start(*node));
    }

    /// Returns whether the machine is permanently lost.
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

    /// Kills the process and keeps it down. Returns `false` if it is already down.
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

    /// Shuts a server down gracefully and keeps it down. Returns `false` if it was not running,
    /// another fault stopped it first, or it did not exit in time.
    async fn end(&self, node: usize) -> bool {
        let id = self.lock().nodes[node].handle.id();
        if !self.machine(node).terminate().await {
            return false;
        }
        let since = Instant::now();
        while !Handle::current().is_exit(id) {
            if since.elapsed() > END_LIMIT {
                let what =
                    format!("n{node} was asked to shut down, but still runs {END_LIMIT:?} later");
                self.record.problem(self.now_us(), what);
                return false;
            }
            sleep(Duration::from_millis(10)).await;
        }
        self.stop(node, false)
    }

    /// Restarts the process.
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
        let may_rot = self
            .plan
            .faults
            .iter()
            .any(|it| matches!(it.1, Fault::Rot(rot) if rot.node == node));
        if !may_rot && let Some(what) = saved_views::change(&self.machine(node)) {
            self.problem(what);
        }
        Handle::current().restart(id);
    }

    /// Kills a machine's process once no other fault is keeping it down, and restarts it `down_us`
    /// later with the given disk contents. If `power` is set, this is a power failure that may lose
    /// unsynced data.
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

    /// Stops the machines for `down_us` and restarts them with new addresses.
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

    /// Restarts processes that have exited, for example after a disk failure, as an init system
    /// would. Never returns.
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

    /// Arms a crash after `changes` more disk changes and waits for it to trigger. If the node
    /// writes too little, disarms the crash and returns `false`.
    async fn dies_at_disk(&self, node: usize, changes: u64) -> bool {
        let disk = self.machine(node).disk;
        disk.core().crash_after(changes);
        let died = madsim::time::timeout(Duration::from_secs(3), disk.died()).await;
        if died.is_err() {
            disk.core().disarm();
        }
        died.is_ok()
    }

    /// Injects a fault and heals it when its duration has elapsed. Does nothing and returns `false`
    /// for faults that need operator commands or knowledge of the leader, such as failovers and
    /// migrations.
    // Long because it has one independent arm per kind of fault.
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
            // In three of four cases, the whole machine is suspended instead of just the process.
            // The clock that excludes suspended time then does not advance.
            Fault::Pause { node, us } => self.pause(node, us, us / 1000 % 4 != 1).await,
            Fault::Throttle { node, us } => {
                for _ in 0..us / 100_000 {
                    self.pause(node, 90_000, false).await;
                    sleep(Duration::from_millis(10)).await;
                }
            }
            Fault::Stall { node, thread, us } => {
                let stalls = self.machine(node).stalls;
                stalls.hold(thread, Duration::from_micros(us)).await;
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
            Fault::Delay { node, us } => self.delay_and_reset(node, us).await,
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
                // The plan specifies the remaining free space. Convert it to an absolute capacity.
                faults.capacity_bytes = faults
                    .capacity_bytes
                    .map(|left| disk.core().used_bytes() + left);
                disk.core().set_faults(faults);
                sleep(Duration::from_micros(us)).await;
                self.heal_disk(node);
            }
            Fault::Rot(rot) => self.rot(rot).await,
            Fault::ClockDrift { node, ppm } => {
                let (id, paused) = {
                    let inner = self.lock();
                    let n = &inner.nodes[node];
                    (n.handle.id(), n.paused.is_some())
                };
                // A suspension's length is computed with a single clock rate, so the rate must not
                // change during a pause.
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
        if let When::Starting { syncs } = when {
            sleep(Duration::from_millis(50)).await;
            self.start(node);
            rot::after_syncs(&disk, syncs).await;
        }
        // The operator would take a file that is damaged twice for one that the node has rewritten.
        let is_spared =
            rot.target == Target::SmallFile && self.lock().awaiting_operator.contains(&node);
        let damaged = if is_spared {
            None
        } else {
            rot::damage(&mut disk.core(), &rot)
        };
        if let Some(rot::Damaged { path, offset, .. }) = &damaged {
            let file = path.display();
            self.note(format_args!("damaged n{node} {file} at {offset}"));
        }
        let for_operator = damaged.filter(rot::Damaged::needs_operator);
        if for_operator.is_some() {
            self.lock().awaiting_operator.insert(node);
        }
        if matches!(when, When::Killed | When::Crashed) {
            sleep(Duration::from_millis(50)).await;
            self.start(node);
        }
        if let Some(damaged) = for_operator {
            sleep(OPERATOR_DELAY).await;
            damaged.undo(&mut disk.core());
            self.lock().awaiting_operator.remove(&node);
        }
    }

    /// Injects a fault in the background after `after_us`.
    pub fn suffer_later(&self, after_us: u64, fault: Fault) {
        let world = self.clone();
        madsim::task::spawn(async move {
            sleep(Duration::from_micros(after_us)).await;
            world.note(format_args!("fault {fault}"));
            world.suffer(fault).await;
        });
    }

    async fn pause(&self, node: usize, us: u64, suspended: bool) {
        let id = {
            let mut inner = self.lock();
            let n = &mut inner.nodes[node];
            if n.down > 0 || n.paused.is_some() {
                return;
            }
            n.paused = Some(Instant::now());
            n.handle.id()
        };
        Handle::current().pause(id);
        sleep(Duration::from_micros(us)).await;
        self.resume(node, suspended);
    }

    /// Resumes a paused process unless it was killed in the meantime. `suspended` means that the
    /// whole machine was suspended.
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

    async fn delay_and_reset(&self, node: usize, us: u64) {
        let others = || (0..self.plan.machines()).filter(|other| *other != node);
        others().for_each(|other| self.cut(node, other, true));
        sleep(Duration::from_micros(us)).await;
        // Madsim retransmits with exponential backoff, so new connections overtake the old ones.
        others().for_each(|other| self.cut(node, other, false));
        let id = self.lock().nodes[node].handle.id();
        break_all(id, Break::Reset);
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

    /// Starts or stops skipping the plan's faults. Active faults still last for up to
    /// [`LONGEST_FAULT`].
    pub fn keep_calm(&self, calm: bool) {
        self.is_calm.store(calm, Ordering::Relaxed);
    }

    /// Returns whether the plan's faults are currently being skipped.
    pub fn is_calm(&self) -> bool {
        self.is_calm.load(Ordering::Relaxed)
    }

    /// Injects the plan's faults on schedule, and returns when all have healed. Faults that need
    /// operator commands or knowledge of the leader are passed to `operator`.
    pub async fn play(&self, operator: impl AsyncFn(Fault)) {
        let mut running = vec![madsim::task::spawn(strikes::run(self.clone()))];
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
