//! Models unreachable shards, and operators who reassign their slots in the meantime.

use std::collections::BTreeMap;

use holdfast_ids::{JobId, SETTLED, ShardId, SlotEpoch, SlotRanges};
use holdfast_slot_migration::{Applied, Claimed, ShardSlots, SlotRecord};

use super::world::{Assignment, Data, Entry, InjectedBug, SLOTS, World, shard_id};

/// The claims that a shard knows of: for each slot, the greatest epoch and its owner.
pub type Heard = BTreeMap<u16, (SlotEpoch, ShardId)>;

fn hear(heard: &mut Heard, slot: u16, claim: (SlotEpoch, ShardId)) {
    let known = heard.entry(slot).or_insert(claim);
    *known = claim.max(*known);
}

fn claimed(heard: &Heard) -> impl Iterator<Item = Claimed> + '_ {
    let claimed = |(&slot, &(epoch, owner))| Claimed { slot, epoch, owner };
    heard.iter().map(claimed)
}

impl World {
    /// Returns whether the shard's primary executes commands for `slot`.
    pub fn serves(&self, shard: usize, slot: u16) -> bool {
        let s = &self.shards[shard];
        let newer = || claimed(&s.heard).any(|it| it.slot == slot && s.slots.is_outranked_by(&it));
        s.up && s.slots.owns(slot)
            && (self.mistake == Some(InjectedBug::ServeOutranked) || !newer())
    }

    /// Returns whether other shards can reach the shard's primary.
    pub fn reachable(&self, shard: usize) -> bool {
        self.shards[shard].up && !self.shards[shard].lost
    }

    pub fn operator_step(&mut self, shard: usize) {
        match self.below(20) {
            0..10 => {
                let other = self.any_shard();
                self.gossip(shard, other);
            }
            10 if self.chance(20) => self.lose(shard),
            11 => self.come_back(shard),
            12..16 => {
                let slot = self.any_slot();
                self.take_over(shard, slot);
            }
            16..18 => self.settle_doubt(shard),
            18 => self.settle_aside(shard),
            19 => self.settle_in(shard),
            _ => {}
        }
    }

    /// Raises the slot epochs that the shard got before joining the cluster to `SETTLED`, as a real
    /// shard does once it has been in a cluster for a while.
    fn settle_in(&mut self, shard: usize) {
        let slots = self.shards[shard].slots.unsettled();
        if self.shards[shard].up && !slots.is_empty() {
            let taken = SETTLED;
            self.append(shard, Entry::Record(SlotRecord::Assign { slots, taken }));
        }
    }

    /// Makes a shard unreachable: its nodes either all crash, or are partitioned together with
    /// their clients.
    fn lose(&mut self, shard: usize) {
        if self.shards.iter().filter(|s| !s.lost).count() == 1 {
            return;
        }
        self.shards[shard].lost = true;
        if self.chance(70) {
            self.fail_over(shard);
        }
        for link in &mut self.links {
            link.cut |= link.from == shard || link.to == shard;
        }
    }

    pub fn come_back(&mut self, shard: usize) {
        let s = &mut self.shards[shard];
        if std::mem::take(&mut s.lost) {
            self.figures.returned += 1;
            if !s.up {
                // Claims learned from the bus are not in the log, so a crash loses them.
                s.heard.clear();
            }
        }
    }

    /// Models gossip from shard `from` to shard `to`. It carries the slots that `from` owns, and
    /// any claims that `from` knows to slots that `to` owns. `to` then gives up the slots that it
    /// has lost.
    pub fn gossip(&mut self, to: usize, from: usize) {
        if to == from || !self.reachable(from) || self.shards[to].lost {
            return;
        }
        let (teller, listener) = (&self.shards[from], &self.shards[to]);
        let mut told = teller.heard.clone();
        told.retain(|slot, _| listener.slots.owns(*slot));
        for slot in teller.slots.owned().iter() {
            hear(&mut told, slot, (teller.slots.epoch(slot), shard_id(from)));
        }
        for (slot, claim) in told {
            hear(&mut self.shards[to].heard, slot, claim);
        }
        self.put_aside(to);
    }

    /// Proposes the records that give up slots to which another shard has a newer claim.
    fn put_aside(&mut self, shard: usize) {
        let s = &self.shards[shard];
        if !s.up || self.mistake == Some(InjectedBug::KeepOutranked) {
            return;
        }
        let claimed: Vec<Claimed> = claimed(&s.heard).collect();
        let slots = s.slots.clone();
        for record in slots.give_up(claimed, || self.fresh_job()) {
            self.append(shard, Entry::Record(record));
        }
    }

    /// Returns an epoch above all that the cluster has seen.
    fn draw_epoch(&mut self) -> u64 {
        if self.mistake != Some(InjectedBug::TakeWithoutRaising) {
            self.cluster_epoch += 1;
        }
        self.cluster_epoch
    }

    /// Returns whether no reachable shard owns `slot` or is about to receive it.
    fn is_free(&self, slot: u16) -> bool {
        let there = |shard: usize| !self.shards[shard].lost;
        (0..self.shards.len()).filter(|&i| there(i)).all(|i| {
            let slots = &self.shards[i].slots;
            let mut leaving = slots
                .handed_off()
                .values()
                .filter(|h| h.slots.contains(slot));
            !slots.owns(slot) && !leaving.any(|h| there(usize::from(h.target.0[0]) - 1))
        })
    }

    /// Models `CLUSTER FORGET` of the slot's shard followed by `CLUSTER ADDSLOTS`, sometimes on two
    /// shards at once.
    pub fn take_over(&mut self, shard: usize, slot: u16) {
        if !self.reachable(shard) || !self.is_free(slot) {
            return;
        }
        let taken = self.draw_epoch();
        let other = self.any_shard();
        let twice = other != shard && self.reachable(other) && self.chance(20);
        for successor in [Some(shard), twice.then_some(other)].into_iter().flatten() {
            let slots = SlotRanges::single(slot);
            self.note_assignment(successor, &slots, taken);
            self.append(
                successor,
                Entry::Record(SlotRecord::Assign { slots, taken }),
            );
        }
    }

    /// Models an operator resolving an import whose source shard is unreachable and so cannot
    /// report the outcome. The operator either takes the slots or drops the imported keys.
    fn settle_doubt(&mut self, shard: usize) {
        let s = &self.shards[shard].slots;
        let staged = s.stagings().iter().filter(|(_, j)| j.staged.is_some());
        let staged = staged.map(|(&job, j)| (job, j.source));
        let all = staged.chain(s.claims().iter().map(|(&job, c)| (job, c.source)));
        let lost = |source: ShardId| self.shards[usize::from(source.0[0]) - 1].lost;
        let Some((job, _)) = all.into_iter().find(|(_, source)| lost(*source)) else {
            return;
        };
        self.settle(shard, job);
    }

    fn settle_aside(&mut self, shard: usize) {
        let slots = &self.shards[shard].slots;
        let Some((&name, aside)) = slots.aside().first_key_value() else {
            return;
        };
        if aside.slots.iter().all(|slot| self.is_free(slot)) || self.chance(50) {
            self.settle(shard, name);
        }
    }

    /// Models an operator deciding about keys that a shard holds but does not serve. Randomly runs
    /// `CLUSTER ADOPTHELDSLOTS` to take their slots, or `CLUSTER DROPHELDSLOTS` to delete them.
    /// Taking is possible only if no reachable shard owns the slots.
    pub fn settle(&mut self, shard: usize, job: JobId) {
        let held = &self.shards[shard].slots;
        let staged = held.stagings().get(&job).map(|j| &j.slots);
        let slots = staged
            .or_else(|| held.claims().get(&job).map(|c| &c.slots))
            .or_else(|| held.aside().get(&job).map(|a| &a.slots));
        let slots = slots.cloned().unwrap_or_default();
        let free = slots.iter().all(|slot| self.is_free(slot));
        self.by_operator.insert(job);
        let record = if free && self.chance(70) {
            let taken = self.draw_epoch();
            self.note_assignment(shard, &slots, taken);
            SlotRecord::Take { job, taken }
        } else {
            SlotRecord::Abort { job }
        };
        self.append(shard, Entry::Record(record));
    }

    fn note_assignment(&mut self, shard: usize, slots: &SlotRanges, taken: u64) {
        for slot in slots.iter() {
            self.assigned.entry(slot).or_default().push(Assignment {
                taken,
                by: shard_id(shard),
                committed: false,
            });
        }
    }

    /// Updates the model's keys and the checker's expectations for a record that an operator's
    /// action caused: a slot assignment, a quarantine of reassigned slots, or a deliberate deletion
    /// of keys.
    pub fn on_operators_record(&mut self, shard: usize, record: &SlotRecord, applied: &Applied) {
        let by = shard_id(shard);
        let dropped = match (record, applied) {
            (SlotRecord::Assign { slots, taken }, _)
            | (SlotRecord::Take { taken, .. }, Applied::Adopted(_, slots)) => {
                for slot in slots.iter() {
                    let mut all = self.assigned.entry(slot).or_default().iter_mut();
                    let it = all.find(|a| !a.committed && (a.taken, a.by) == (*taken, by));
                    if let Some(it) = it {
                        it.committed = true;
                    }
                }
                return;
            }
            (_, Applied::PutAside(_, aside)) => {
                self.figures.put_aside += 1;
                if self.mistake == Some(InjectedBug::DropOutranked) {
                    self.drop_keys(shard, &aside.slots);
                }
                return;
            }
            (_, Applied::AsideDropped(_, aside)) => aside.slots.clone(),
            (_, Applied::StagingDropped(job, staging)) if self.by_operator.contains(job) => {
                staging.slots.clone()
            }
            _ => return,
        };
        // The operator dropped these keys deliberately, so stop expecting them.
        for slot in dropped.iter() {
            let gone = self.shards[shard]
                .data
                .get(&slot)
                .cloned()
                .unwrap_or_default();
            if let Some(acked) = self.acked.get_mut(&slot) {
                acked.retain(|id| !gone.contains(id));
            }
        }
        self.drop_keys(shard, &dropped);
    }

    fn drop_keys(&mut self, shard: usize, slots: &SlotRanges) {
        let s = &mut self.shards[shard];
        for data in [&mut s.data, &mut s.memory] {
            let _: &mut Data = data;
            data.retain(|&slot, _| !slots.contains(slot));
        }
    }

    /// Exchanges claims between all shards, and assigns an unowned slot.
    pub fn finish_take_overs(&mut self) {
        for shard in 0..self.shards.len() {
            for other in 0..self.shards.len() {
                self.gossip(shard, other);
            }
        }
        if let Some(slot) = (0..SLOTS).find(|&slot| self.is_free(slot)) {
            let busy = |s: &ShardSlots| {
                s.stagings().values().any(|j| j.slots.contains(slot))
                    || s.claims().values().any(|c| c.slots.contains(slot))
            };
            if self
                .shards
                .iter()
                .any(|s| busy(&s.slots) || s.committed < s.log.len())
            {
                return;
            }
            let held = (0..self.shards.len()).find_map(|i| {
                let mut aside = self.shards[i].slots.aside().iter();
                let (&name, _) = aside.find(|(_, a)| a.slots.contains(slot))?;
                Some((i, name))
            });
            match held {
                Some((shard, name)) => self.settle(shard, name),
                None => self.take_over(0, slot),
            }
        }
    }
}
