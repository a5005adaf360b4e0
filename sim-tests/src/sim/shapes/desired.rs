//! Random shapes, in terms of machine indexes.

use crate::plan::Plan;
use crate::rng::Rng;
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

/// The number of voters in every shard: two data nodes, and a witness or a third data node.
pub const VOTERS: usize = 3;

#[derive(Clone, Default, PartialEq)]
pub struct Desired {
    pub shards: Vec<DesiredShard>,
    /// The machines that left while they were down. They are preferably reused together.
    pub stale: BTreeSet<usize>,
}

#[derive(Clone, Default, PartialEq)]
pub struct DesiredShard {
    pub nodes: Vec<usize>,
    pub witness: Option<usize>,
    pub primary: Option<usize>,
}

impl DesiredShard {
    pub fn machines(&self) -> impl Iterator<Item = usize> {
        self.nodes.iter().copied().chain(self.witness)
    }
}

fn pick(
    machines: impl Iterator<Item = usize>,
    except: &BTreeSet<usize>,
    rng: &mut Rng,
) -> Option<usize> {
    let candidates: Vec<usize> = machines.filter(|it| !except.contains(it)).collect();
    candidates.get(rng.index(candidates.len())).copied()
}

impl Desired {
    /// Draws the shape of a new cluster.
    pub fn draw(plan: &Plan, rng: &mut Rng) -> Desired {
        let mut desired = Desired::default();
        for _ in 0..rng.range(1, 3) {
            desired.add_shard(plan, &Desired::default(), rng);
        }
        desired
    }

    pub fn machines(&self) -> BTreeSet<usize> {
        self.shards
            .iter()
            .flat_map(DesiredShard::machines)
            .collect()
    }

    /// Returns the members of all shards that `machine` belongs to.
    pub fn neighbors(&self, machine: usize) -> BTreeSet<usize> {
        let is_own = |shard: &&DesiredShard| shard.machines().any(|it| it == machine);
        let own = self.shards.iter().filter(is_own);
        own.flat_map(DesiredShard::machines).collect()
    }

    /// Returns this shape with one random change. `reached` is the cluster's last verified shape.
    /// At least one of the `stable` machines stays, or the result would describe another cluster.
    pub fn edited(
        &self,
        plan: &Plan,
        reached: &Desired,
        stable: &BTreeSet<usize>,
        rng: &mut Rng,
    ) -> Desired {
        loop {
            let mut next = self.clone();
            if next.edit(plan, reached, rng).is_some()
                && next != *self
                && (stable.is_empty() || !next.machines().is_disjoint(stable))
            {
                return next;
            }
        }
    }

    fn edit(&mut self, plan: &Plan, reached: &Desired, rng: &mut Rng) -> Option<()> {
        let index = rng.index(self.shards.len());
        let node = *rng.pick(&self.shards[index].nodes);
        match rng.below(12) {
            _ if self.can_reuse(plan) && rng.chance(0.7) => self.add_shard(plan, reached, rng)?,
            0..=2 => self.add_shard(plan, reached, rng)?,
            3..=5 if self.shards.len() > 1 => drop(self.shards.remove(index)),
            6 | 7 => self.replace(plan, reached, node, rng)?,
            8 => self.replace(plan, reached, self.shards[index].witness?, rng)?,
            9 | 10 => {
                let mut shard = self.shards[index].clone();
                shard.nodes.truncate(VOTERS - 1);
                (shard.witness, shard.primary) = (None, None);
                self.shards[index] = self.completed(plan, reached, shard, rng)?;
            }
            11 => self.shards[index].primary = Some(node),
            _ => return None,
        }
        Some(())
    }

    fn add_shard(&mut self, plan: &Plan, reached: &Desired, rng: &mut Rng) -> Option<()> {
        let shard = self.completed(plan, reached, DesiredShard::default(), rng)?;
        self.shards.insert(rng.index(self.shards.len() + 1), shard);
        Some(())
    }

    /// Fills a shard with unused data nodes, and usually with a witness that others may share.
    fn completed(
        &self,
        plan: &Plan,
        reached: &Desired,
        mut shard: DesiredShard,
        rng: &mut Rng,
    ) -> Option<DesiredShard> {
        let mut taken = &self.machines() | &reached.machines();
        if rng.chance(0.8) {
            let leaving = &reached.machines() - &self.machines();
            shard.witness = pick(plan.witness_machines(), &leaving, rng);
        }
        let stale = plan
            .data_machines()
            .filter(|it| self.stale.contains(it) && !taken.contains(it));
        let is_stale = stale.count() + shard.machines().count() >= VOTERS;
        while shard.machines().count() < VOTERS {
            let node = self.pick_machine(plan.data_machines(), &taken, is_stale, rng)?;
            taken.insert(node);
            shard.nodes.push(node);
        }
        Some(shard)
    }

    /// Returns whether there are enough stale machines for a shard.
    pub fn can_reuse(&self, plan: &Plan) -> bool {
        let unused = &self.stale - &self.machines();
        unused.range(plan.data_machines()).count() >= VOTERS - 1
    }

    /// Picks a machine that is stale or not, as requested, or else any.
    fn pick_machine(
        &self,
        pool: Range<usize>,
        taken: &BTreeSet<usize>,
        is_stale: bool,
        rng: &mut Rng,
    ) -> Option<usize> {
        let preferred = pool
            .clone()
            .filter(|it| self.stale.contains(it) == is_stale);
        pick(preferred, taken, rng).or_else(|| pick(pool, taken, rng))
    }

    /// Drops a machine that is down, by replacing it or by removing its shards. Returns `None` if
    /// that is impossible.
    pub fn abandon(
        &mut self,
        plan: &Plan,
        reached: &Desired,
        old: usize,
        rng: &mut Rng,
    ) -> Option<()> {
        let is_spared = |shard: &DesiredShard| shard.machines().all(|it| it != old);
        match self.shards.iter().any(is_spared) && rng.chance(0.6) {
            true => self.shards.retain(is_spared),
            false => self.replace(plan, reached, old, rng)?,
        }
        self.stale.retain(|it| !reached.machines().contains(it));
        self.stale.insert(old);
        Some(())
    }

    /// Replaces `old` in all its shards with an unused machine. Returns `None` if there is none.
    pub fn replace(
        &mut self,
        plan: &Plan,
        reached: &Desired,
        old: usize,
        rng: &mut Rng,
    ) -> Option<()> {
        let pool = match plan.data_machines().contains(&old) {
            true => plan.data_machines(),
            false => plan.witness_machines(),
        };
        let new = self.pick_machine(
            pool,
            &(&self.machines() | &reached.machines()),
            rng.chance(0.2),
            rng,
        )?;
        for shard in &mut self.shards {
            let places = shard
                .nodes
                .iter_mut()
                .chain(&mut shard.witness)
                .chain(&mut shard.primary);
            places.filter(|it| **it == old).for_each(|it| *it = new);
        }
        Some(())
    }
}

/// Formats a shape as `[n0* n1 n8][n2 n3 n8]`, where the star marks a required primary.
impl fmt::Display for Desired {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.shards.iter().try_for_each(|shard| {
            let star = |machine| {
                if shard.primary == Some(machine) {
                    "*"
                } else {
                    ""
                }
            };
            let names = shard.machines().map(|it| format!("n{it}{}", star(it)));
            write!(f, "[{}]", names.collect::<Vec<_>>().join(" "))
        })
    }
}
