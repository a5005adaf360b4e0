//! Randomized histories of a cluster of durable shards. Processes and machines crash and restart,
//! the network partitions, leaders change, and slots move between shards.
//!
//! No operator reassigns slots here, so no shard may ever see a newer claim to its own slots, which
//! would make its log give them up. Soon after the last fault, all nodes must agree on the owner of
//! each slot.
//!
//! Each seed defines one history. `HOLDFAST_SEEDS=from..to` widens the search; a failure prints its
//! seed.

use super::quorum;
use crate::world::{World, name, shard};
use holdfast_cluster_bus::{CommittedShard, Reach, SlotClaim};
use holdfast_ids::{SETTLED, ShardRole, SlotEpoch, SlotSet};
use std::collections::{BTreeMap, BTreeSet};

const SHARDS: usize = 3;
const MEMBERS: usize = 3;
const NODES: usize = SHARDS * MEMBERS;
/// Number of slot ranges. Slots move a range at a time, and each shard starts with two.
const RUNS: usize = 2 * SHARDS;
/// How long a leader may lack a quorum before its shard elects another.
const ELECTION_MS: u64 = 700;

fn run_of(run: usize) -> (u16, u16) {
    let at = |run: usize| (run * 16_384 / RUNS) as u16;
    (at(run), at(run + 1) - 1)
}

/// A model of a shard's log, as committed on a majority of its members.
#[derive(Clone, Debug, Default)]
struct Log {
    owned: BTreeMap<usize, SlotEpoch>,
    /// Handed-off ranges and their target shards, until the target confirms ownership.
    leaving: BTreeMap<usize, usize>,
    leader: Option<usize>,
    /// When the leader lost its quorum.
    lost_at: Option<u64>,
}

struct History {
    world: World,
    seed: u64,
    logs: Vec<Log>,
    /// Nodes that have not yet applied the current state of their log.
    behind: BTreeSet<usize>,
}

impl History {
    fn new(seed: u64) -> History {
        let mut logs = vec![Log::default(); SHARDS];
        for run in 0..RUNS {
            let owner = run / 2;
            let (taken, by, moves) = (SETTLED, shard(owner * MEMBERS), 0);
            let epoch = SlotEpoch { taken, by, moves };
            logs[owner].owned.insert(run, epoch);
            logs[owner].leader = Some(owner * MEMBERS);
        }
        let mut it = History {
            world: World::new(NODES, quorum),
            seed,
            logs,
            behind: (0..NODES).collect(),
        };
        it.world.meet_all();
        it.run(12_000);
        it.check_all();
        it
    }

    fn below(&mut self, n: usize) -> usize {
        // SplitMix64.
        self.seed = self.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.seed ^ (self.seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) % n as u64) as usize
    }

    /// Logs an event. The output is shown if the test fails.
    fn note(&self, what: &str) {
        println!("{}: {what}", self.world.now.mono_ms);
    }

    /// Applies the current log state to node `n`.
    fn tell(&mut self, n: usize) {
        let (of, now) = (n / MEMBERS, self.world.now);
        let log = &self.logs[of];
        let slots = |runs: &mut dyn Iterator<Item = usize>| SlotSet::from_ranges(runs.map(run_of));
        let claims = log.owned.iter().map(|(run, epoch)| SlotClaim {
            first: run_of(*run).0,
            last: run_of(*run).1,
            epoch: *epoch,
            owner: shard(of * MEMBERS),
        });
        let leaving = log.leaving.iter().map(|(run, to)| {
            let run = slots(&mut [*run].into_iter());
            (run, shard(to * MEMBERS))
        });
        let (role, primary) = match log.leader {
            Some(leader) if leader == n => (ShardRole::Primary, None),
            leader => (ShardRole::Replica, leader.map(name)),
        };
        let truth = CommittedShard {
            shard: shard(of * MEMBERS),
            role,
            primary,
            slots: slots(&mut log.owned.keys().copied()),
            leaving: leaving.collect(),
            claims: claims.collect(),
            put_aside: 0,
        };
        let members = (of * MEMBERS..(of + 1) * MEMBERS).map(name).collect();
        let bus = &mut self.world.buses[n];
        bus.set_members(members);
        bus.set_self(truth, now);
        let epoch = self.world.buses[n].myself().epoch;
        self.note(&format!(
            "{n} reads its log, epoch {epoch}: {:?}",
            self.logs[of]
        ));
        self.behind.remove(&n);
    }

    fn members(&self, of: usize) -> impl Iterator<Item = usize> + '_ {
        let members = of * MEMBERS..(of + 1) * MEMBERS;
        members.filter(|n| !self.world.dead.contains(n))
    }

    /// Whether a node reaches a majority of its shard.
    fn has_quorum(&self, n: usize) -> bool {
        let of = n / MEMBERS;
        let reached = self
            .members(of)
            .filter(|other| self.world.reachable(n, *other));
        reached.count() > MEMBERS / 2
    }

    /// Delivers a log change to all members of a shard, to some of them with a delay.
    fn commit(&mut self, of: usize) {
        let members: Vec<usize> = self.members(of).collect();
        for n in members {
            match self.logs[of].leader == Some(n) || self.below(3) > 0 {
                true => self.tell(n),
                false => drop(self.behind.insert(n)),
            }
        }
    }

    fn tend_leader(&mut self, of: usize) {
        let now = self.world.now;
        let leader = self.logs[of].leader;
        let is_followed = leader.is_some_and(|n| self.has_quorum(n));
        if let Some(n) = leader.filter(|n| !self.world.dead.contains(n)) {
            self.world.buses[n].set_followed(is_followed, now);
        }
        if is_followed {
            self.logs[of].lost_at = None;
            return;
        }
        let since = *self.logs[of].lost_at.get_or_insert(now.mono_ms);
        let next = self
            .members(of)
            .find(|n| Some(*n) != leader && self.has_quorum(*n));
        if let Some(next) = next.filter(|_| now.mono_ms - since >= ELECTION_MS) {
            self.elect(of, next);
        }
    }

    fn elect(&mut self, of: usize, next: usize) {
        self.note(&format!("{next} is elected"));
        let now = self.world.now;
        self.logs[of].leader = Some(next);
        self.logs[of].lost_at = None;
        self.world.buses[next].set_followed(true, now);
        self.tell(next);
        let members: Vec<usize> = self.members(of).filter(|n| *n != next).collect();
        for n in members {
            self.world.buses[n].set_followed(false, now);
            // A partitioned node receives nothing and keeps its old view.
            if self.world.reachable(n, next) {
                self.world.buses[n].step_down(Some(name(next)), now);
            }
            self.behind.insert(n);
        }
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            (0..SHARDS).for_each(|of| self.tend_leader(of));
            for n in self.behind.clone() {
                let leader = self.logs[n / MEMBERS].leader;
                let is_sent = leader.is_some_and(|leader| self.world.reachable(n, leader));
                if is_sent && self.below(3) == 0 {
                    self.tell(n);
                }
            }
            self.world.run(100);
            for of in 0..SHARDS {
                self.check_leader(of);
            }
        }
    }

    /// Checks that the leader never loses ownership of its shard's slots.
    fn check_leader(&self, of: usize) {
        let Some(leader) = self.logs[of].leader.filter(|n| self.has_quorum(*n)) else {
            return;
        };
        let bus = &self.world.buses[leader];
        let newer = bus.claims_over_ours();
        assert!(newer.is_empty(), "shard {of} would give up {newer:?}");
        if self.behind.contains(&leader) {
            return;
        }
        for run in self.logs[of].owned.keys() {
            let (first, last) = run_of(*run);
            let text = || bus.describe_all(Reach::default(), self.world.now);
            for slot in [first, last] {
                assert_eq!(self.world.owner(leader, slot), Some(leader), "{}", text());
            }
        }
    }

    /// Performs the next step of a random slot migration.
    fn move_slots(&mut self) {
        let (of, to) = (self.below(SHARDS), self.below(SHARDS));
        let leader = |of: usize| self.logs[of].leader.filter(|n| self.has_quorum(*n));
        let (Some(source), Some(target)) = (leader(of), leader(to)) else {
            return;
        };
        let is_leaving = self.logs[of]
            .leaving
            .iter()
            .next()
            .map(|(run, to)| (*run, *to));
        match is_leaving {
            None if of != to && self.logs[of].owned.len() > 1 => {
                let (run, epoch) = self.logs[of].owned.pop_first().unwrap();
                self.logs[of].leaving.insert(run, to);
                let slots = SlotSet::from_ranges([run_of(run)]);
                self.world.buses[source].hand_over(&slots, &name(target));
                self.commit(of);
                // The target shard takes ownership of the slots, with the slot epoch's move count
                // incremented.
                let moves = epoch.moves + 1;
                self.adopting(to, run, SlotEpoch { moves, ..epoch });
            }
            Some((run, to)) if self.logs[to].owned.contains_key(&run) => {
                self.logs[of].leaving.remove(&run);
                self.commit(of);
            }
            _ => {}
        }
        self.world.settle();
    }

    /// Makes the target shard take ownership of a migrated range, immediately or after a random
    /// delay. Heals all faults first if the target has no leader with a quorum.
    fn adopting(&mut self, to: usize, run: usize, epoch: SlotEpoch) {
        let ms = [0, 0, 300, 2000][self.below(4)];
        self.run(ms);
        while !self.logs[to].leader.is_some_and(|n| self.has_quorum(n)) {
            self.world.cut.clear();
            for n in self.world.dead.clone() {
                self.restart(n);
            }
            self.run(100);
        }
        self.logs[to].owned.insert(run, epoch);
        self.commit(to);
    }

    fn step(&mut self) {
        let (n, other) = (self.below(NODES), self.below(NODES));
        let is_dead = self.world.dead.contains(&n);
        match self.below(20) {
            0 | 1 if !is_dead => {
                self.note(&format!("{n} dies"));
                match self.below(2) {
                    0 => self.world.kill(n),
                    _ => self.world.power_off(n),
                }
            }
            2..6 if is_dead => self.restart(n),
            6 if n != other => {
                self.world.cut.insert((n.min(other), n.max(other)));
            }
            7 => {
                // Split the nodes into two partitions.
                let side: Vec<bool> = (0..NODES).map(|_| self.below(3) == 0).collect();
                let pairs = (0..NODES).flat_map(|a| (a + 1..NODES).map(move |b| (a, b)));
                self.world.cut = pairs.filter(|(a, b)| side[*a] != side[*b]).collect();
            }
            8..11 => self.world.cut.clear(),
            11..16 => self.move_slots(),
            // A planned leadership transfer.
            16 | 17 if !is_dead && self.has_quorum(n) => {
                let of = n / MEMBERS;
                if self.logs[of].leader != Some(n) {
                    self.elect(of, n);
                }
            }
            _ => {}
        }
        self.note(&format!("cut: {:?}", self.world.cut));
        let ms = [100, 300, 1000, 3000, 6000][self.below(5)];
        self.run(ms);
    }

    fn restart(&mut self, n: usize) {
        self.note(&format!("{n} is back"));
        self.world.restart(n);
        self.behind.insert(n);
        // A restarted node is no longer the leader, whether or not the others have noticed.
        let log = &mut self.logs[n / MEMBERS];
        log.leader = log.leader.filter(|leader| *leader != n);
    }

    fn check_all(&mut self) {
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
        }
        println!("{text}");
        for log in &self.logs {
            let leader = log.leader.unwrap();
            for run in log.owned.keys() {
                let (first, last) = run_of(*run);
                world.agreed(first, leader);
                world.agreed(last, leader);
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
fn durable_shards_keep_their_slots_through_any_history() {
    for seed in seeds(0..4) {
        println!("seed {seed}");
        let mut history = History::new(seed);
        for _ in 0..60 {
            history.step();
        }
        history.world.cut.clear();
        for n in history.world.dead.clone() {
            history.restart(n);
        }
        history.run(20_000);
        history.check_all();
    }
}
