//! The `log` subject: one replicated log with either two data nodes and a witness, or three data
//! nodes.

use super::log_app::{Ledger, LogApp, Request, Server};
use super::workload::{self, Service};
use super::world::{Machine, World};
use crate::check::model::Op;
use crate::disk::Faults;
use crate::plan::{Fault, Plan, SLOW_SYNC_US, Thread};
use crate::record::{Outcome, Recorder};
use crate::rng::Rng;
use holdfast_ids::{MemberId, NodeId, ShardId};
use holdfast_raft_log::disk::Disk;
use holdfast_raft_log::{
    Admission, App, Credentials, Dialing, Group, GroupConfig, Leadership, Links, NoApp, Place,
    RaftServer, Role, StartError, find_damage,
};
use madsim::time::{sleep, timeout};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};

const PORT: u16 = 7001;
const OBJECTS: u32 = 8;
/// Time limit for electing a new leader when disks are slow, in µs. An election takes the election
/// timeouts plus about five syncs. Each member whose log starts a new segment file at that moment
/// adds about five more.
const REPLACED_US: u64 = 15_000_000;

/// A handle to a node's process.
#[derive(Clone)]
struct NodeHandle {
    requests: mpsc::UnboundedSender<Request>,
    group: Option<Group>,
}

/// Handles to the running processes, by node index.
#[derive(Clone, Default)]
struct NodeHandles(Arc<Mutex<BTreeMap<usize, NodeHandle>>>, Arc<Mutex<Cut>>);

/// How often each node has had to join again, by node index.
#[derive(Clone, Default)]
struct Rejoins(Arc<Mutex<BTreeMap<usize, u8>>>);

impl Rejoins {
    fn count(&self, node: usize) -> u8 {
        let counts = self.0.lock().unwrap_or_else(|e| e.into_inner());
        counts.get(&node).copied().unwrap_or(0)
    }

    fn add(&self, node: usize) {
        let mut counts = self.0.lock().unwrap_or_else(|e| e.into_inner());
        *counts.entry(node).or_default() += 1;
    }
}

/// A partition that also separates some clients from the isolated leader.
#[derive(Clone, Copy, Default)]
struct Cut {
    node: usize,
    until_us: u64,
    /// Bitmask of the clients that cannot reach the node.
    clients: u64,
}

impl NodeHandles {
    fn cut(&self, cut: Cut) {
        *self.1.lock().unwrap_or_else(|e| e.into_inner()) = cut;
    }

    fn is_cut(&self, world: &World, client: usize, node: usize) -> bool {
        let cut = *self.1.lock().unwrap_or_else(|e| e.into_inner());
        let far = client < 64 && cut.clients >> client & 1 == 1;
        far && cut.node == node && world.now_us() < cut.until_us
    }

    fn get(&self, node: usize) -> Option<NodeHandle> {
        self.0
            .lock()
            .unwrap_or_else(|e| e.into_inner())
            .get(&node)
            .cloned()
    }

    fn set(&self, node: usize, door: NodeHandle) {
        self.0
            .lock()
            .unwrap_or_else(|e| e.into_inner())
            .insert(node, door);
    }

    fn groups(&self) -> Vec<(usize, Group)> {
        let doors = self.0.lock().unwrap_or_else(|e| e.into_inner());
        doors
            .iter()
            .filter_map(|(i, d)| d.group.clone().map(|g| (*i, g)))
            .collect()
    }

    /// Returns a running node that reports itself as leader.
    fn leader(&self, world: &World) -> Option<(usize, Group)> {
        let leads = |(index, group): &(usize, Group)| {
            world.is_up(*index) && matches!(group.leadership().get(), Leadership::Leader(_))
        };
        self.groups().into_iter().find(leads)
    }
}

fn node_id(index: usize, rejoins: u8) -> MemberId {
    let mut id = [index as u8 + 1; 20];
    id[19] += rejoins;
    MemberId(id)
}

fn name(index: usize) -> NodeId {
    NodeId([100 + index as u8; 20])
}

/// Derives each node's address from its index.
struct Addresses;

impl Links for Addresses {
    fn places(&self, node: &NodeId) -> Vec<Place> {
        let host = format!("10.0.0.{}", node.0[0] - 99);
        vec![Place { host, port: PORT }]
    }

    fn nodes_of(&self, _shard: &ShardId) -> Vec<NodeId> {
        Vec::new()
    }

    fn dial(&self, _place: Place) -> Dialing {
        Box::pin(async { Err(std::io::ErrorKind::Unsupported.into()) })
    }

    fn credentials(&self) -> Credentials {
        Credentials::default()
    }

    fn admission(&self, _user: &str, _from: IpAddr) -> Admission {
        Admission::Open
    }
}

/// Returns a node's configuration. Each time it joins again, it has a new id and an empty directory.
fn config(plan: &Plan, machine: &Machine, rejoins: u8) -> GroupConfig {
    let role = if plan.witness && machine.index + 1 == plan.nodes() {
        Role::Witness
    } else {
        Role::Data
    };
    let dir = PathBuf::from(match rejoins {
        0 => "/data/raft".into(),
        _ => format!("/data/raft-{rejoins}"),
    });
    let mut c = GroupConfig::new(
        ShardId([9; 20]),
        name(machine.index),
        node_id(machine.index, rejoins),
        role,
        dir,
    );
    // Small limits, so that segment rollover, snapshots and log compaction happen many times per
    // run.
    let mut rng = Rng::new(plan.seed).derive("sizes", 0);
    c.segment_bytes = rng.range(2, 10) * 1024;
    c.log_bytes_max = c.segment_bytes * rng.range(3, 8);
    c.log_bytes_keep = c.log_bytes_max / rng.range(2, 6);
    c.cache_bytes = rng.range(1, 64) * 1024;
    c.scrub_pause = Duration::from_millis(rng.range(200, 4_000));
    c.backlog_bytes_max = *rng.pick(&[c.backlog_bytes_max, 16 << 10, 4 << 10]);
    c.early_election = c.election_max * 2 / 5;
    c
}

/// Starts the group. Like the real node, retries once if a file is damaged during the start.
///
/// [`StartError::Corrupt`] precedes any call to the `App`, so its state needs no reset.
async fn start_group<A: App>(
    config: GroupConfig,
    disk: Arc<dyn Disk>,
    app: impl Fn() -> A,
    server: &RaftServer,
) -> Result<Group, StartError> {
    let error = match Group::start(config.clone(), disk.clone(), app(), server).await {
        Err(error @ StartError::Corrupt { .. }) => error,
        other => return other,
    };
    let Ok(Some(_)) = find_damage(&disk, &config.dir).await else {
        return Err(error);
    };
    Group::start(config, disk, app(), server).await
}

/// Asks to join the group through `others`. Returns only if the node turns out not to be a member.
async fn join_until_removed(group: &Group, others: &[NodeId]) {
    while group.join(others).await.is_err() && !group.removed().get() {
        sleep(Duration::from_millis(200)).await;
    }
    if group.removed().wait_for(|removed| *removed).await.is_err() {
        // The group has stopped.
        std::future::pending().await
    }
}

/// Runs one process from start to exit.
async fn process(
    world: World,
    doors: NodeHandles,
    rejoins: Rejoins,
    ledger: Ledger,
    machine: Machine,
) {
    let config = config(&world.plan, &machine, rejoins.count(machine.index));
    let (me, role) = (config.me, config.role);
    let addr = SocketAddr::new(machine.ip(), PORT);
    let disk: Arc<dyn Disk> = Arc::new(machine.disk.clone());
    if let Err(e) = disk.create_dir_all(&PathBuf::from("/data")).await {
        world.note(format_args!("n{} {e}", machine.index));
        return;
    }
    let server = RaftServer::simulated(addr, Arc::new(Addresses));
    let started = |result: Result<Group, StartError>| match result {
        Ok(group) => Some(group),
        Err(e) => {
            // A node must repair any damage that a plan causes, so these errors always indicate
            // bugs.
            if matches!(e, StartError::Corrupt { .. } | StartError::Identity { .. }) {
                world.record.problem(
                    world.now_us(),
                    format!("n{} cannot start: {e}", machine.index),
                );
            }
            world.note(format_args!("n{} does not start: {e}", machine.index));
            None
        }
    };
    let (requests, incoming) = mpsc::unbounded_channel();
    let exit = Arc::new(Notify::new());
    let join = |group: Group| {
        let (world, rejoins, exit) = (world.clone(), rejoins.clone(), exit.clone());
        let index = machine.index;
        let nodes = world.plan.nodes();
        doors.set(
            index,
            NodeHandle {
                requests: requests.clone(),
                group: Some(group.clone()),
            },
        );
        madsim::task::spawn(async move {
            if index == 0 {
                if !group.is_initialized() {
                    let _ = group.initialize().await;
                }
                return;
            }
            let others: Vec<NodeId> = (0..nodes).filter(|n| *n != index).map(name).collect();
            join_until_removed(&group, &others).await;
            // No plan removes a member, but the entry that adds a learner can be lost before it
            // commits. The node then starts afresh, as a real one does when it is added again.
            let members = group.status().members;
            if members.iter().any(|it| it.node == me && it.voter) {
                let problem = format!("n{index} was removed although it is a voter");
                world.record.problem(world.now_us(), problem);
            }
            world.note(format_args!("n{index} is not a member, and joins again"));
            rejoins.add(index);
            exit.notify_one();
        });
    };
    if role == Role::Witness {
        let Some(group) = started(start_group(config, disk, || NoApp, &server).await) else {
            return;
        };
        let mut failed = group.failed();
        join(group);
        // When the group fails, the process exits and is restarted, like the real server.
        tokio::select! {
            biased;
            _ = failed.wait_for(Option::is_some) => {}
            () = exit.notified() => {}
        }
    } else {
        let (app, events) = LogApp::new(disk.clone());
        let start = async {
            let group = started(start_group(config, disk, move || app.clone(), &server).await)?;
            join(group.clone());
            Some(group)
        };
        let app = Server::run(
            world.clone(),
            machine.clone(),
            me,
            ledger,
            events,
            start,
            incoming,
        );
        tokio::select! {
            biased;
            () = machine.stalls.run(Thread::Executor, Box::pin(app)) => {}
            () = exit.notified() => {}
        }
    }
    server.stop().await;
}

/// Delivers client requests to the processes over in-memory queues, with some delay. A process that
/// dies drops its queue.
#[derive(Clone)]
struct LogClient {
    world: World,
    doors: NodeHandles,
    rng: Arc<Mutex<Rng>>,
    /// The node at which each client last found the leader.
    last: Arc<Mutex<BTreeMap<usize, usize>>>,
}

impl LogClient {
    fn draw(&self, lo: u64, hi: u64) -> u64 {
        self.rng
            .lock()
            .unwrap_or_else(|e| e.into_inner())
            .range(lo, hi)
    }
}

impl Service for LogClient {
    async fn attempt(&self, client: usize, object: u32, op: &Op) -> Outcome {
        let data = self.world.plan.data_nodes;
        let node = *self
            .last
            .lock()
            .unwrap_or_else(|e| e.into_inner())
            .entry(client)
            .or_insert(client % data);
        let elsewhere = || {
            self.last
                .lock()
                .unwrap_or_else(|e| e.into_inner())
                .insert(client, (node + 1) % data);
        };
        sleep(Duration::from_micros(self.draw(1_000, 3_000))).await;
        let Some(door) = self.doors.get(node) else {
            elsewhere();
            return Outcome::Refused;
        };
        let (reply, answer) = oneshot::channel();
        if !self.world.is_up(node)
            || self.doors.is_cut(&self.world, client, node)
            || door
                .requests
                .send(Request {
                    object,
                    op: op.clone(),
                    reply,
                })
                .is_err()
        {
            elsewhere();
            return Outcome::Refused;
        }
        let outcome = match timeout(Duration::from_secs(2), answer).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) | Err(_) => Outcome::Unknown,
        };
        if !matches!(outcome, Outcome::Done(_)) {
            elsewhere();
        }
        sleep(Duration::from_micros(self.draw(1_000, 2_000))).await;
        outcome
    }
}

/// Checks every simulated millisecond that at most one node holds a lease.
async fn watch_leases(world: World, doors: NodeHandles) {
    loop {
        sleep(Duration::from_millis(1)).await;
        let up = |(i, g): &(usize, Group)| {
            let Leadership::Leader(leadership) = g.leadership().get() else {
                return false;
            };
            world.is_up(*i) && g.lease_valid(leadership)
        };
        let holders: Vec<usize> = doors
            .groups()
            .iter()
            .filter(|g| up(g))
            .map(|(i, _)| *i)
            .collect();
        if holders.len() > 1 {
            world
                .record
                .problem(world.now_us(), format!("{holders:?} hold a lease at once"));
            return;
        }
    }
}

async fn operate(world: &World, doors: &NodeHandles, fault: Fault) {
    let which = match fault {
        Fault::Failover { which } => which,
        Fault::IsolateLeader { us, which } => {
            if let Some((node, _)) = doors.leader(world) {
                // Either isolate or pause the leader. A paused leader can tell that its lease has
                // expired only from its clock.
                let fault = match us / 1000 % 4 {
                    0 | 1 => {
                        let until_us = world.now_us() + us;
                        doors.cut(Cut {
                            node,
                            until_us,
                            clients: which,
                        });
                        if us / 1000 % 4 == 1 {
                            feign_death(world);
                        }
                        Fault::Isolate { node, us }
                    }
                    _ => Fault::Pause { node, us },
                };
                world.suffer_later(0, fault);
            }
            return;
        }
        _ => return,
    };
    if let Some((index, group)) = doors.leader(world) {
        let to = (index + 1 + which as usize % (world.plan.data_nodes - 1).max(1))
            % world.plan.data_nodes;
        world.note(format_args!("transfer n{index} -> n{to}"));
        let world = world.clone();
        madsim::task::spawn(async move {
            let done = timeout(Duration::from_secs(5), group.transfer_to(name(to))).await;
            world.note(format_args!("transfer n{index} -> n{to}: {done:?}"));
        });
    }
}

/// Stops the leader while all disks are slow, and checks that a new one is elected in time.
async fn replace_on_slow_disks(world: &World, doors: &NodeHandles) {
    let Some((old, group)) = doors.leader(world) else {
        return;
    };
    if group.status().spare_voters() == 0 {
        // The shard has already lost a disk and cannot spare another voter.
        return;
    }
    for node in 0..world.plan.nodes() {
        world.machine(node).disk.core().set_faults(Faults {
            sync_us: SLOW_SYNC_US,
            ..Faults::default()
        });
    }
    world.halt(&[old]).await;
    let deadline = world.now_us() + REPLACED_US;
    while doors.leader(world).is_none() {
        if world.now_us() > deadline {
            let late = "with slow disks no leader was elected in time";
            world.record.problem(world.now_us(), late.to_string());
            return;
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Lets the group form before any fault, if the plan destroys data. Otherwise faults could keep it at
/// two voters, which cannot survive that.
async fn await_spare_voter(world: &World, doors: &NodeHandles) {
    let destroys = |it: &(u64, Fault)| matches!(it.1, Fault::Lose { .. } | Fault::Rot(_));
    if world.plan.faults.iter().any(destroys) {
        while (doors.leader(world)).is_none_or(|(_, group)| group.status().spare_voters() == 0) {
            sleep(Duration::from_millis(50)).await;
        }
        // The other members learn of the last voter a moment later.
        sleep(Duration::from_millis(200)).await;
        world.begin();
    }
}

/// Executes the plan.
pub async fn run(plan: Plan, record: Recorder) {
    let (doors, ledger) = (NodeHandles::default(), Ledger::default());
    let root = Rng::new(plan.seed);
    // Break a cycle: the processes need the `World`, which creates them.
    let cell: Arc<OnceLock<World>> = Arc::default();
    let world = {
        let (cell, doors, ledger) = (cell.clone(), doors.clone(), ledger.clone());
        let rejoins = Rejoins::default();
        World::new(plan, record, move |machine| {
            let (cell, doors, ledger) = (cell.clone(), doors.clone(), ledger.clone());
            let rejoins = rejoins.clone();
            Box::pin(async move {
                while cell.get().is_none() {
                    sleep(Duration::from_millis(1)).await;
                }
                let Some(world) = cell.get().cloned() else {
                    return;
                };
                process(world, doors, rejoins, ledger, machine).await;
            })
        })
    };
    let _ = cell.set(world.clone());
    madsim::task::spawn(world.clone().supervise());
    madsim::task::spawn(watch_leases(world.clone(), doors.clone()));
    let service = LogClient {
        world: world.clone(),
        doors: doors.clone(),
        rng: Arc::new(Mutex::new(root.derive("doorbell", 0))),
        last: Arc::default(),
    };
    let clients: Vec<_> = (0..world.plan.clients)
        .map(|c| {
            let rng = root.derive("client", c as u64);
            madsim::task::spawn(workload::client(
                world.clone(),
                service.clone(),
                c,
                OBJECTS,
                rng,
            ))
        })
        .collect();
    await_spare_voter(&world, &doors).await;
    world
        .play(async |fault| operate(&world, &doors, fault).await)
        .await;
    for client in clients {
        let _ = client.await;
    }
    workload::finish(world.clone(), service, OBJECTS, root.derive("finish", 0)).await;
    // Wait for convergence: every data node must reach the same index with the same digest.
    let goal = ledger.highest();
    let level = |doors: &NodeHandles| {
        let applied = |g: &Group| g.applied().get().unwrap_or(0) >= goal;
        doors
            .groups()
            .iter()
            .filter(|(i, _)| *i < world.plan.data_nodes && !world.is_lost(*i))
            .all(|(_, g)| applied(g))
            && (doors.groups().iter())
                .all(|(i, g)| world.is_lost(*i) || !g.is_repairing() && !g.is_damaged())
    };
    let deadline = world.now_us() + 20_000_000;
    while !level(&doors) {
        if world.now_us() > deadline {
            world.record.problem(
                world.now_us(),
                format!("not every node is repaired and at index {goal} after healing"),
            );
            break;
        }
        sleep(Duration::from_millis(50)).await;
    }
    if world.plan.ends_slowly {
        replace_on_slow_disks(&world, &doors).await;
    }
    world.note(format_args!("end applied={goal}"));
}

/// Resets all connections for a while, as a firewall might. The followers of an isolated leader
/// then take it for dead and vote early, while it still serves reads.
fn feign_death(world: &World) {
    for after_us in (1_000..220_000).step_by(30_000) {
        let (node, silent) = (None, false);
        world.suffer_later(after_us, Fault::Break { node, silent });
    }
}
