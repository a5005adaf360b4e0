//! Keeps nodes at their `maxmemory` during the faults.
//!
//! All nodes share the simulator's allocator, so their heaps are modelled. A node's usage is its
//! engine's entries, the buffers that `maxmemory` exempts, and a *ballast* that stands for all other
//! allocations. The ballast leaves room for a few keys, or briefly for none. A client fills that
//! room with volatile keys, which are evicted, while the keys of the checked history have no TTL.

use super::cluster_client::{Clients, Meaning, meaning};
use super::expiries::OBJECTS;
use super::resp::{argv, text};
use super::world::World;
use crate::plan::Plan;
use crate::record::Recorder;
use crate::rng::Rng;
use holdfast_executor::executor::Executor;
use madsim::task::{JoinHandle, spawn};
use madsim::time::sleep;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Without ballast, the data of any run fits.
const MAXMEMORY: u64 = 4 << 20;
/// The ID of the client that writes the volatile keys.
const CLIENT: usize = 91;

/// The memory of one machine's process, apart from its engine's entries.
pub struct Heap {
    record: Recorder,
    ballast: AtomicU64,
    exempt: AtomicU64,
    /// The executor's counts of evictions and refusals at the last sample.
    counts: [AtomicU64; 2],
}

impl Heap {
    pub fn new(record: Recorder) -> Heap {
        Heap {
            record,
            ballast: 0.into(),
            exempt: 0.into(),
            counts: Default::default(),
        }
    }

    pub fn used_bytes(&self) -> u64 {
        self.ballast.load(Relaxed) + self.exempt.load(Relaxed)
    }

    /// Updates the usage and the run's counters. Called before each turn of the executor.
    pub fn sample(&self, executor: &Executor) {
        let core = &executor.core;
        if core.settings.memory_bytes_max == 0 {
            return;
        }
        self.exempt.store(executor.exempt_bytes(), Relaxed);
        let counts = [
            ("evictions", core.engine.stats().evicted_keys),
            (
                "oom_refusals",
                core.stats.errors.get("OOM").map_or(0, |n| *n),
            ),
        ];
        for ((name, count), last) in counts.into_iter().zip(&self.counts) {
            // A restart resets the counts.
            let before = last.swap(count, Relaxed);
            if count > before {
                self.record.count(name, count - before);
            }
        }
    }
}

/// Returns the additional command-line arguments of every node.
pub fn arguments(plan: &Plan) -> Vec<String> {
    let limit = MAXMEMORY.to_string();
    let words = |policy| argv(&["--maxmemory", &limit, "--maxmemory-policy", policy]);
    plan.eviction.map(words).unwrap_or_default()
}

/// Spawns the tasks of a run with a memory limit. They run until the fault phase ends.
pub fn start(world: &World, clients: &Clients, root: &Rng) -> Vec<JoinHandle<()>> {
    if world.plan.eviction.is_none() {
        return Vec::new();
    }
    let filling = spawn(fill(world.clone(), clients.clone(), root.derive("fill", 0)));
    let vary = |n| {
        spawn(vary_ballast(
            world.clone(),
            n,
            root.derive("ballast", n as u64),
        ))
    };
    world
        .plan
        .data_machines()
        .map(vary)
        .chain([filling])
        .collect()
}

/// Each node has its own ballast, so a replica is often over its limit, and a new primary or the
/// target of a migration may have to evict at once.
async fn vary_ballast(world: World, machine: usize, mut rng: Rng) {
    let heap = world.machine(machine).heap;
    while !world.chaos_over() {
        let (ballast, ms) = match rng.chance(0.2) {
            true => (2 * MAXMEMORY, rng.range(20, 400)),
            false => (MAXMEMORY - rng.range(6_000, 20_000), rng.range(200, 1_500)),
        };
        heap.ballast.store(ballast, Relaxed);
        sleep(Duration::from_millis(ms)).await;
    }
    heap.ballast.store(0, Relaxed);
}

/// Writes volatile keys to slots that may migrate.
async fn fill(world: World, clients: Clients, mut rng: Rng) {
    let mut owners = [None; OBJECTS as usize];
    while !world.chaos_over() {
        sleep(Duration::from_millis(rng.range(10, 100))).await;
        let object = rng.index(owners.len());
        let key = format!("{{o{object}}}:v{}", rng.below(50));
        // Longer values would be on the heap instead of in their entries.
        let value = "v".repeat(rng.range(400, 950) as usize);
        let set = argv(&["SET", &key, &value, "EX", "3600"]);
        let to = owners[object].take().unwrap_or_else(|| clients.any());
        let replies = clients.send(CLIENT, to, &[set]).await.unwrap_or_default();
        let Some(reply) = replies.first() else {
            continue;
        };
        world.note_of(CLIENT, format_args!("fills {key}: {:.40}", text(reply)));
        owners[object] = match meaning(reply) {
            Meaning::Answer => Some(to),
            Meaning::Moved(owner) => Some(owner),
            _ => None,
        };
    }
}
