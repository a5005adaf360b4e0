//! The `plain` subject: clusters under `durability async`, with automatic or planned failovers.
//!
//! Clients append numbers to lists, sometimes followed by `WAIT` or `WAITAOF`.
//! [`crate::check::lost`] checks which writes may be missing at the end.

use super::admin;
use super::afterwards::{self, slots};
use super::boot;
use super::by_hand;
use super::cluster_client::{Clients, Meaning, key, meaning};
use super::formation::{self, Layout};
use super::logins;
use super::looks::{Looks, numbers};
use super::memory;
use super::moves;
use super::node_subject::{OBJECTS, apart};
use super::operator;
use super::resp::{NoReply, argv, text};
use super::tiering::Tiers;
use super::workload::FINISHER;
use super::world::World;
use crate::check::lost::{self, Promise, Write};
use crate::disk::Faults;
use crate::plan::{Fault, Plan};
use crate::record::Recorder;
use crate::rng::Rng;
use holdfast_engine::key_slot;
use holdfast_resp::reply::Reply;
use madsim::task::{spawn, spawn_local};
use madsim::time::sleep;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Maximum number of attempts for a rejected write. The limit on the random delay between attempts
/// doubles from 5 ms up to 100 ms.
const TRIES: u32 = 60;
/// Time after healing within which every list must accept a write, in µs.
const PROGRESS_US: u64 = 30_000_000;
/// Timeout for `WAIT` and `WAITAOF`, in ms.
const COPIES_MS: &str = "400";
/// Probability that a client writes to an object that the next fault targets.
const FAVOURED: f64 = 0.7;
/// How long a primary is partitioned during a planned failover, in µs. Too short for any node to
/// suspect a failure.
const CUT_US: u64 = 250_000;
/// Replication lag of a replica when it is asked to take over.
const BEHIND: Duration = Duration::from_millis(50);
/// Time that a primary normally needs, after a planned failover is requested, to pause writes and
/// send its final replication offset to the replica.
const END_SAID: Duration = Duration::from_micros(1_600);
/// How long two competing replicas are partitioned from each other, in µs.
const APART_US: u64 = 60_000;
/// Duration of the disk slowdown on a primary that is about to lose power, in µs.
const SLOW_DISK_US: u64 = 300_000;
/// Extra latency of each disk operation during that slowdown, in µs.
const STALL_US: u64 = 30_000;

/// Executes the plan.
pub async fn run(plan: Plan, record: Recorder) {
    let root = Rng::new(plan.seed);
    let since = Instant::now();
    let looks = Looks::new(record.clone(), since, plan.shards, !plan.logs);
    let (booting, log, looking) = (plan.clone(), record.clone(), looks.clone());
    let world = World::new(plan, record, move |machine| {
        let (plan, log, looks) = (booting.clone(), log.clone(), looking.clone());
        Box::pin(boot::plain_process(plan, log, machine, since, looks))
    });
    spawn(world.clone().supervise());
    apart(move || play(world.clone(), looks.clone(), root.clone())).await;
}

/// The writing clients and their acknowledged writes. Clones share the same state.
#[derive(Clone)]
struct Writers {
    world: World,
    clients: Clients,
    layout: Layout,
    /// Objects whose slots migrate.
    movable: BTreeSet<u32>,
    writes: Arc<Mutex<Vec<Write>>>,
}

/// The acknowledgment that a client requests after a write.
#[derive(Clone, Copy, Debug)]
enum AckLevel {
    Nothing,
    /// `WAIT` for this many replicas.
    Copies(usize),
    /// `WAITAOF` for the local node and this many replicas.
    OnDisk(usize),
}

impl AckLevel {
    fn draw(rng: &mut Rng, plan: &Plan) -> AckLevel {
        let replicas = rng.range(1, plan.data_nodes as u64 - 1) as usize;
        match rng.below(4) {
            0 => AckLevel::Copies(replicas),
            1 if plan.logs => AckLevel::OnDisk(replicas),
            _ => AckLevel::Nothing,
        }
    }

    fn words(self) -> Option<Vec<String>> {
        match self {
            AckLevel::Nothing => None,
            AckLevel::Copies(n) => Some(argv(&["WAIT", &n.to_string(), COPIES_MS])),
            AckLevel::OnDisk(n) => Some(argv(&["WAITAOF", "1", &n.to_string(), COPIES_MS])),
        }
    }
}

async fn play(world: World, looks: Looks, root: Rng) {
    spawn(logins::anonymous_client(
        world.clone(),
        root.derive("anonymous", 0),
    ));
    let clients = Clients::new(world.clone(), root.derive("clients", 0));
    let Some(layout) = formation::form(&world, &clients).await else {
        return;
    };
    world.begin();
    let tiers = Tiers::start(&world);
    admin::start(&world, &root);
    let movable = moves::movable(&world.plan);
    let Plan {
        moves_by_hand,
        has_takeovers,
        ..
    } = *world.plan;
    // Enable the check that no two nodes own slots under the same config epoch. It only holds if
    // all epochs come from elections. Slot moves and `TAKEOVER` create epochs without a vote, so
    // two nodes may briefly share one.
    if movable.is_empty() && !moves_by_hand && !has_takeovers {
        looks.begin();
    }
    let writers = Writers {
        world: world.clone(),
        clients: clients.clone(),
        layout: layout.clone(),
        movable,
        writes: Arc::default(),
    };
    let mut running = memory::start(&world, &clients, &root);
    for c in 0..world.plan.clients {
        let rng = root.derive("client", c as u64);
        running.push(spawn(writers.clone().client(c, rng)));
    }
    let moving = moves_by_hand.then(|| {
        let rng = root.derive("by hand", 0);
        let moving = by_hand::run(world.clone(), clients.clone(), layout.clone(), rng);
        spawn_local(moving)
    });
    world
        .play(async |fault| match fault {
            Fault::Failover { which } => {
                hand_over(&world, &clients, &layout, which).await;
            }
            Fault::IsolateLeader { which, us } => {
                depose(&world, &clients, &layout, which, us).await;
            }
            Fault::CrashLeader { which, down_us } => {
                crash_leader(&world, &clients, &layout, which, down_us).await;
            }
            Fault::Migrate { which } => moves::migrate(&world, &clients, &layout, which).await,
            fault => operator::operate(&world, &clients, &layout, OBJECTS, fault).await,
        })
        .await;
    for task in running {
        // A panicking task aborts the run anyway.
        let _ = task.await;
    }
    if let Some(moving) = moving {
        // A panicking task aborts the run anyway.
        let _ = moving.await;
    }
    if !writers.finish(root.derive("finish", 0)).await {
        return;
    }
    afterwards::check(&world, &clients, &layout).await;
    let Some(found) = writers.found().await else {
        return;
    };
    let promise = Promise {
        elects: world.plan.elects,
        logs: world.plan.logs,
    };
    let writes = writers
        .writes
        .lock()
        .map_or_else(|e| e.into_inner().clone(), |w| w.clone());
    let takeovers = looks.takeovers();
    world.note(format_args!(
        "end, {} writes, {} takeovers",
        writes.len(),
        takeovers.len()
    ));
    let mut broken = lost::judge(promise, &writes, &takeovers, &found);
    // Check for writes that a restarted primary lost. If all failovers are planned, the final lists
    // already reveal such losses.
    if promise.elects && promise.logs {
        broken.extend(lost::forgotten(&writes, &takeovers, &looks.returns()));
    }
    for wrong in broken {
        world.record.problem(world.now_us(), wrong);
    }
    tiers.finish().await;
    admin::disrupt(&world, &root).await;
}

/// Returns the node that reports itself as the shard's primary, and the objects that it serves.
async fn leader_of(clients: &Clients, layout: &Layout, shard: usize) -> Option<(usize, Vec<u32>)> {
    for machine in layout.data_nodes(shard) {
        let asked = ["CLUSTER", "NODES"];
        let nodes = clients.tell(layout.addr(machine), &asked).await;
        let nodes = nodes.unwrap_or_default();
        let own = nodes.lines().find(|line| line.contains("myself,master"));
        let owned = own.map(slots).unwrap_or_default();
        if !owned.is_empty() {
            let is_there = |object: &u32| owned.contains(&key_slot(key(*object, 0).as_bytes()));
            return Some((machine, (0..OBJECTS).filter(is_there).collect()));
        }
    }
    None
}

/// Returns the replicas of a shard whose replication link is up. Any other replica might take over
/// with no data at all.
async fn linked_replicas(clients: &Clients, layout: &Layout, shard: usize) -> Vec<usize> {
    let mut linked = Vec::new();
    for machine in layout.data_nodes(shard) {
        let asked = ["INFO", "replication"];
        let info = clients.tell(layout.addr(machine), &asked).await;
        if info.is_some_and(|info| info.contains("master_link_status:up")) {
            linked.push(machine);
        }
    }
    linked
}

/// Triggers a failover while clients mostly write to that shard. If all failovers are planned, the
/// primary is often briefly partitioned, so that either the replicas lack the latest writes or the
/// primary learns of the takeover late.
async fn hand_over(world: &World, clients: &Clients, layout: &Layout, which: u64) {
    let shard = which as usize % world.plan.shards;
    let Some((leader, objects)) = leader_of(clients, layout, shard).await else {
        return;
    };
    world.favour(objects);
    let how = match world.plan.elects {
        true => 4,
        false => (which >> 24) % 5,
    };
    if how < 2 {
        for to in layout.data_nodes(shard).filter(|to| *to != leader) {
            let (from, us) = (leader, CUT_US);
            world.suffer_later(0, Fault::OneWay { from, to, us });
        }
        sleep(BEHIND).await;
    }
    fail_over(world, clients, layout, shard, which).await;
    if how == 2 || how == 3 {
        sleep(END_SAID).await;
        let (node, us) = (leader, CUT_US);
        world.suffer_later(0, Fault::Isolate { node, us });
    }
    if how < 4 {
        // Wait until the partition has healed and the delayed packets have arrived. Back-to-back
        // partitions could add up to an outage long enough for the primary to be marked as failed.
        sleep(Duration::from_micros(CUT_US * 2)).await;
    }
}

/// Partitions a shard's primary from all nodes, but not from clients. Often forces an immediate
/// failover before the other nodes notice, which leaves the shard with two primaries.
async fn depose(world: &World, clients: &Clients, layout: &Layout, which: u64, us: u64) {
    let shard = which as usize % world.plan.shards;
    let Some((node, objects)) = leader_of(clients, layout, shard).await else {
        return;
    };
    world.favour(objects);
    let linked = linked_replicas(clients, layout, shard).await;
    world.suffer_later(0, Fault::Isolate { node, us });
    if let Some(machine) = linked.first()
        && !(which >> 8).is_multiple_of(4)
    {
        let asked = ["CLUSTER", "FAILOVER", "FORCE"];
        let said = clients.tell(layout.addr(*machine), &asked).await;
        world.note(format_args!("forced failover at n{machine}: {said:?}"));
    }
}

/// Cuts the power of a shard's primary while its disk is slow and clients are writing to the shard.
async fn crash_leader(world: &World, clients: &Clients, layout: &Layout, which: u64, down_us: u64) {
    let shard = which as usize % world.plan.shards;
    let Some((node, objects)) = leader_of(clients, layout, shard).await else {
        return;
    };
    world.favour(objects);
    let faults = Faults {
        sync_us: world.plan.sync_us,
        stall: 1.0,
        stall_us: STALL_US,
        ..Faults::default()
    };
    let us = SLOW_DISK_US;
    world.suffer_later(0, Fault::Disk { node, faults, us });
    world.suffer_later(us / 2, Fault::Crash { node, down_us });
}

/// Triggers a manual failover of a shard. Normally sends a plain `CLUSTER FAILOVER` to one replica.
/// In runs with automatic failover, it often uses a riskier form instead: `FORCE` on all replicas
/// at once, or `TAKEOVER` on one.
pub(super) async fn fail_over(
    world: &World,
    clients: &Clients,
    layout: &Layout,
    shard: usize,
    which: u64,
) {
    // Runs without `has_takeovers` use `FORCE` in two thirds of the cases. Runs with it use
    // `TAKEOVER` in one third.
    let is_forced = (which >> 8).is_multiple_of(3) == world.plan.has_takeovers;
    if world.plan.elects && is_forced {
        let mut linked = linked_replicas(clients, layout, shard).await;
        let how = match world.plan.has_takeovers {
            true => "TAKEOVER",
            false => "FORCE",
        };
        if world.plan.has_takeovers {
            linked.truncate(1);
        }
        if let [a, b] = linked[..] {
            // Briefly partition the two replicas from each other, so that both request votes in the
            // same epoch.
            for (from, to) in [(a, b), (b, a)] {
                let us = APART_US;
                world.suffer_later(0, Fault::OneWay { from, to, us });
            }
        }
        let mut asked = Vec::new();
        for machine in linked {
            let (clients, to) = (clients.clone(), layout.addr(machine));
            asked.push(spawn(async move {
                let said = clients.tell(to, &["CLUSTER", "FAILOVER", how]).await;
                (machine, said)
            }));
        }
        for task in asked {
            if let Ok((machine, said)) = task.await {
                world.note(format_args!("forced failover at n{machine}: {said:?}"));
            }
        }
        return;
    }
    let machines: Vec<usize> = layout.data_nodes(shard).collect();
    let first = (which >> 16) as usize % machines.len();
    for at in 0..machines.len() {
        let machine = machines[(first + at) % machines.len()];
        // The primary rejects the command, so try each node in turn.
        let asked = ["CLUSTER", "FAILOVER"];
        let said = clients.tell(layout.addr(machine), &asked).await;
        world.note(format_args!("failover at n{machine}: {said:?}"));
        if said.as_deref() == Some("OK") {
            return;
        }
    }
}

impl Writers {
    /// Runs one client until the fault phase ends.
    async fn client(self, client: usize, mut rng: Rng) {
        let think_us = *rng.pick(&[4_000, 10_000, 30_000]);
        let mut owners = BTreeMap::new();
        let mut n = 0;
        while !self.world.chaos_over() {
            n += 1;
            let favoured = self.world.favoured();
            let object = match !favoured.is_empty() && rng.chance(FAVOURED) {
                true => *rng.pick(&favoured),
                false => rng.below(u64::from(OBJECTS)) as u32,
            };
            let value = (client as u64 + 1) * 1_000_000 + n;
            let wish = AckLevel::draw(&mut rng, &self.world.plan);
            self.append(client, &mut owners, &mut rng, (object, value), wish)
                .await;
            sleep(Duration::from_micros(rng.range(think_us / 2, think_us * 2))).await;
        }
    }

    /// Appends a value, retrying while the write is rejected. Returns whether it was acknowledged.
    async fn append(
        &self,
        client: usize,
        owners: &mut BTreeMap<u32, SocketAddr>,
        rng: &mut Rng,
        (object, value): (u32, u64),
        wish: AckLevel,
    ) -> bool {
        let mut commands = vec![argv(&["RPUSH", &key(object, 0), &value.to_string()])];
        commands.extend(wish.words());
        let mut asks = None;
        for attempt in 0..TRIES {
            let asked = asks.take();
            let to = asked.or_else(|| owners.get(&object).copied());
            let to = to.unwrap_or_else(|| self.clients.any());
            let mut sent = commands.clone();
            if asked.is_some() {
                sent.insert(0, argv(&["ASKING"]));
            }
            let called_us = self.world.now_us();
            let answer = self.clients.send(client, to, &sent).await;
            // Drop the reply to `ASKING`.
            let answer = answer.map(|replies| replies[sent.len() - commands.len()..].to_vec());
            match answer {
                Ok(replies) => match replies.first().map(meaning) {
                    Some(Meaning::Answer) => {
                        if asked.is_none() {
                            owners.insert(object, to);
                        }
                        self.note(client, (object, value), (to, called_us), &replies);
                        return true;
                    }
                    Some(Meaning::Moved(next)) => {
                        owners.insert(object, next);
                    }
                    Some(Meaning::Ask(next)) => asks = Some(next),
                    Some(Meaning::NotNow) => {
                        owners.remove(&object);
                    }
                    Some(Meaning::Open | Meaning::Strange) | None => {
                        let said = replies.first().map(text).unwrap_or_default();
                        self.world
                            .note_of(client, format_args!("lost o{object} {value}: {said:.120}"));
                        return false;
                    }
                },
                Err(NoReply::Unsent) => {
                    owners.remove(&object);
                }
                Err(NoReply::Sent) => {
                    owners.remove(&object);
                    self.world
                        .note_of(client, format_args!("lost o{object} {value}"));
                    return false;
                }
            }
            let most = (5u64 << attempt.min(5)).min(100);
            sleep(Duration::from_millis(rng.range(1, most))).await;
            if self.world.chaos_over() && client != FINISHER {
                break;
            }
        }
        false
    }

    /// Records a write that node `to` acknowledged.
    fn note(
        &self,
        client: usize,
        (object, value): (u32, u64),
        (to, called_us): (SocketAddr, u64),
        replies: &[Reply],
    ) {
        let Some(machine) = self.layout.machine_at(to) else {
            return;
        };
        let count = |reply: &Reply| match reply {
            Reply::Int(n) => u64::try_from(*n).unwrap_or(0),
            _ => 0,
        };
        let replicas = self.world.plan.data_nodes as u64 - 1;
        let (copies, is_on_disks) = match replies.get(1) {
            Some(Reply::Array(items)) => match items.as_slice() {
                [here, others] => (count(others), count(here) > 0 && count(others) >= replicas),
                _ => (0, false),
            },
            Some(reply) => (count(reply), false),
            None => (0, false),
        };
        let acked_us = self.world.now_us();
        self.world.record.answered();
        self.world.note_of(
            client,
            format_args!("ok o{object} {value} n{machine} copies {copies} {is_on_disks}"),
        );
        let mut writes = self.writes.lock().unwrap_or_else(|e| e.into_inner());
        writes.push(Write {
            value,
            object,
            shard: self.layout.shard_of(machine),
            machine,
            called_us,
            acked_us,
            copies,
            is_on_disks,
            moves: self.movable.contains(&object),
        });
    }

    /// After healing, appends one more value to every list. Returns `false` on timeout.
    async fn finish(&self, mut rng: Rng) -> bool {
        let deadline = self.world.now_us() + PROGRESS_US;
        let mut owners = BTreeMap::new();
        for object in 0..OBJECTS {
            let mut value = (FINISHER as u64 + 1) * 1_000_000 + u64::from(object) * 1000;
            while !self
                .append(
                    FINISHER,
                    &mut owners,
                    &mut rng,
                    (object, value),
                    AckLevel::Nothing,
                )
                .await
            {
                // An unanswered write may have taken effect, so retry with a new value.
                value += 1;
                if self.world.now_us() > deadline {
                    let late = format!(
                        "no progress: no write to object {object} is answered {}s after healing",
                        PROGRESS_US / 1_000_000
                    );
                    self.world.record.problem(self.world.now_us(), late);
                    return false;
                }
            }
        }
        true
    }

    /// Reads the current contents of all lists.
    async fn found(&self) -> Option<BTreeMap<u32, Vec<u64>>> {
        let mut found = BTreeMap::new();
        for object in 0..OBJECTS {
            let command = [argv(&["LRANGE", &key(object, 0), "0", "-1"])];
            let mut list = None;
            for _ in 0..TRIES {
                if let Some(owner) = self.clients.owner_of(object).await
                    && let Ok(replies) = self.clients.send(FINISHER, owner, &command).await
                    && let Some(reply @ Reply::Array(_)) = replies.first()
                {
                    list = Some(numbers(reply));
                    break;
                }
                sleep(Duration::from_millis(50)).await;
            }
            let Some(list) = list else {
                let text = format!("object {object} cannot be read after healing");
                self.world.record.problem(self.world.now_us(), text);
                return None;
            };
            found.insert(object, list);
        }
        Some(found)
    }
}
