//! Randomized histories of clusters without logs. Processes and machines crash and restart, the
//! network partitions, slots move, and operators trigger failovers.
//!
//! The cluster must be fully healthy soon after the last fault, and no slot may lose its initial
//! keys. As in Valkey, the most recent writes may be lost.
//!
//! Each seed defines one history. `HOLDFAST_SEEDS=from..to` widens the search; a failure prints its
//! seed.

use super::{cluster, seen};
use crate::world::{World, config, name};
use holdfast_cluster_bus::{Failover, Reach};
use holdfast_ids::SlotSet;
use std::collections::BTreeSet;

/// The slots that get migrated. Each primary starts with two of them.
const SLOTS: [u16; 6] = [0, 5000, 5500, 10_000, 11_000, 16_383];
const NODES: usize = 7;

struct History {
    world: World,
    seed: u64,
    /// For each node, the subset of `SLOTS` whose keys it has.
    keys: Vec<BTreeSet<u16>>,
    /// Migrations in which the source has allowed the target to take a slot: the source node, the
    /// slot, and when the permission expires.
    granted: Vec<(usize, u16, u64)>,
    /// The last logged state of each node.
    said: Vec<String>,
}

impl History {
    fn new(seed: u64) -> History {
        let world = cluster(3, &[0, 0, 1, 2], config);
        let mut it = History {
            world,
            seed,
            keys: vec![BTreeSet::new(); NODES],
            granted: Vec::new(),
            said: vec![String::new(); NODES],
        };
        for slot in SLOTS {
            let owner = it.world.owner(0, slot).unwrap();
            it.keys[owner].insert(slot);
        }
        it.run(100);
        it
    }

    fn below(&mut self, n: usize) -> usize {
        // SplitMix64.
        self.seed = self.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.seed ^ (self.seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) % n as u64) as usize
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.replicate();
            self.world.run(100);
            for (n, slots) in std::mem::take(&mut self.world.lost) {
                self.note(&format!("{n} deletes the keys of {slots:?}"));
                self.keys[n].retain(|slot| !slots.contains(*slot));
            }
            for n in 0..NODES {
                let me = self.world.buses[n].myself();
                let slots: Vec<_> = me.slots.ranges().collect();
                let source = self.world.sources[n];
                let said = format!("{n} copies {source:?}, epoch {}, {slots:?}", me.epoch);
                if said != self.said[n] {
                    self.note(&said);
                    self.said[n] = said;
                }
            }
            let now = self.world.now.mono_ms;
            let mut granted = std::mem::take(&mut self.granted);
            granted.retain(|(from, slot, until)| {
                let is_over = *until <= now || self.world.owner(*from, *slot) != Some(*from);
                if is_over {
                    let slots = SlotSet::from_ranges([(*slot, *slot)]);
                    self.world.buses[*from].end_grant(&slots);
                }
                !is_over
            });
            self.granted = granted;
            for slot in SLOTS {
                let is_there = self.keys.iter().any(|keys| keys.contains(&slot));
                assert!(is_there, "nobody has the keys of slot {slot}");
            }
        }
    }

    /// Copies each primary's keys to its reachable replicas. This keeps the key model consistent
    /// with [`World::run`], which next reports those replicas as caught up.
    fn replicate(&mut self) {
        for n in 0..NODES {
            let source = self.world.sources[n].filter(|source| {
                self.world.sources[*source].is_none() && self.world.reachable(n, *source)
            });
            if let Some(source) = source
                && self.keys[n] != self.keys[source]
            {
                self.keys[n] = self.keys[source].clone();
                self.note(&format!("{n} has the keys of {source}: {:?}", self.keys[n]));
            }
        }
    }

    /// Logs an event. The output is shown if the test fails.
    fn note(&self, what: &str) {
        println!("{}: {what}", self.world.now.mono_ms);
    }

    fn is_dead(&self, n: usize) -> bool {
        self.world.dead.contains(&n)
    }

    /// Models the final step of `CLUSTER MIGRATESLOTS`.
    fn move_slot(&mut self, from: usize, to: usize, slot: u16) {
        let leads = |n: usize| !self.is_dead(n) && self.world.sources[n].is_none();
        let is_its = self.world.owner(from, slot) == Some(from) && self.world.buses[from].serves();
        let is_known = self.world.owner(to, slot) == Some(from);
        let is_moving = self.granted.iter().any(|(_, moving, _)| *moving == slot);
        let is_linked = self.world.reachable(from, to);
        if from == to || !leads(from) || !leads(to) || !is_its || !is_known || !is_linked {
            return;
        }
        // Skip the move unless all of the target's live replicas can receive the keys. A real
        // migration reaches its final step only once they have them.
        let copies = |n: &usize| self.world.sources[*n] == Some(to) && !self.is_dead(*n);
        let copies: Vec<usize> = (0..NODES).filter(copies).collect();
        if !copies.iter().all(|n| self.world.reachable(*n, to)) {
            return;
        }
        if is_moving || !self.keys[from].contains(&slot) {
            return;
        }
        let (slots, now) = (SlotSet::from_ranges([(slot, slot)]), self.world.now);
        self.world.buses[from].grant(&slots, &name(to));
        self.granted.push((from, slot, now.mono_ms + 2000));
        let is_taken = self.world.buses[to].take_granted(&slots, now);
        self.note(&format!("slot {slot} goes from {from} to {to}: {is_taken}"));
        if is_taken {
            for n in copies.into_iter().chain([to]) {
                self.keys[n].insert(slot);
            }
        }
        self.world.settle();
    }

    fn step(&mut self) {
        let (n, other) = (self.below(NODES), self.below(NODES));
        match self.below(20) {
            0 | 1 if !self.is_dead(n) && self.world.dead.len() < 3 => {
                self.note(&format!("{n} dies"));
                match self.below(2) {
                    0 => self.world.kill(n),
                    _ => self.world.power_off(n),
                }
            }
            2..5 if self.is_dead(n) => {
                self.note(&format!("{n} is back"));
                self.world.restart(n);
            }
            5 if n != other => {
                self.world.cut.insert((n.min(other), n.max(other)));
            }
            6 => {
                // Split the nodes into two partitions.
                let side: Vec<bool> = (0..NODES).map(|_| self.below(3) == 0).collect();
                let pairs = (0..NODES).flat_map(|a| (a + 1..NODES).map(move |b| (a, b)));
                self.world.cut = pairs.filter(|(a, b)| side[*a] != side[*b]).collect();
            }
            7..10 => self.world.cut.clear(),
            10..14 => {
                let slot = SLOTS[self.below(SLOTS.len())];
                let from = self.world.owner(n, slot).unwrap_or(n);
                self.move_slot(from, other, slot);
            }
            14 | 15 if !self.is_dead(n) => {
                let how = [Failover::Agreed, Failover::Force][self.below(2)];
                let now = self.world.now;
                // This is rejected unless the node is a replica.
                let accepted = self.world.buses[n].fail_over(how, now).is_ok();
                self.note(&format!("{n} is to take over, {how:?}: {accepted}"));
                self.world.settle();
            }
            _ => {}
        }
        self.note(&format!("cut: {:?}", self.world.cut));
        let ms = [100, 300, 1000, 3000, 6000][self.below(5)];
        self.run(ms);
    }

    fn heal(&mut self) {
        self.world.cut.clear();
        for n in 0..NODES {
            if self.is_dead(n) {
                self.world.restart(n);
            }
        }
        self.run(40_000);
        let world = &self.world;
        let texts = world
            .buses
            .iter()
            .map(|bus| bus.describe_all(Reach::default(), world.now));
        let text = texts.collect::<Vec<_>>().join("\n");
        for (n, bus) in world.buses.iter().enumerate() {
            assert!(
                bus.is_ok() && bus.is_healthy(),
                "node {n} is not well:\n{text}"
            );
            let me = bus.myself();
            let primary = me
                .primary
                .map(|id| (0..NODES).find(|k| name(*k) == id).unwrap());
            assert_eq!(
                world.sources[n], primary,
                "node {n} copies another one:\n{text}"
            );
            if let Some(primary) = primary {
                let of = seen(world, n, primary);
                assert!(
                    !of.replica && of.shard == me.shard,
                    "node {n} follows {primary}:\n{text}"
                );
                assert!(me.slots.is_empty());
            }
        }
        assert!(world.paused.is_empty(), "writes wait at {:?}", world.paused);
        for slot in SLOTS.into_iter().chain([1, 6000, 12_000]) {
            let owner = world.owner(0, slot).unwrap();
            world.agreed(slot, owner);
            assert_eq!(world.sources[owner], None, "slot {slot}:\n{text}");
            if SLOTS.contains(&slot) {
                assert!(
                    self.keys[owner].contains(&slot),
                    "{owner} has no key of {slot}:\n{text}"
                );
            }
        }
    }
}

fn seeds(default: std::ops::Range<u64>) -> std::ops::Range<u64> {
    let parse = |text: String| {
        let (from, to) = text.split_once("..")?;
        Some(from.parse().ok()?..to.parse().ok()?)
    };
    let given = std::env::var("HOLDFAST_SEEDS").ok().and_then(parse);
    given.unwrap_or(default)
}

#[test]
fn cluster_recovers_after_any_history() {
    for seed in seeds(0..4) {
        println!("seed {seed}");
        let mut history = History::new(seed);
        for _ in 0..60 {
            history.step();
        }
        history.heal();
    }
}
