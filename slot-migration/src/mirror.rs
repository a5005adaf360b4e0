//! Derives the slot records of a standby's shard (a *mirror*) from the slot state of the shard that
//! it follows.
//!
//! Mirrors read their logs independently, but a forced promotion may stop them at any time. Three
//! records therefore wait for the other mirror of the job, the *sibling*:
//!
//! | record | waits until the sibling | otherwise |
//! |---|---|---|
//! | `HandOff` | has staged all data | the only copy would be deleted |
//! | `Take` | has handed off | two shards would own the slots |
//! | `Forget` | no longer stages the job | the sibling would consider the job aborted |
//!
//! The followed shards logged their records in this order, and each condition lasts until its record
//! is committed, so mirrors cannot deadlock. [`ShardSlots::unfinished`] settles every state in between.
//!
//! Each site has its own slot epochs. The sibling may not own the slots yet when a staging begins,
//! so the staging has no epochs, and ends in a `Take` above those of the hand-off.

use holdfast_ids::{JobId, NodeId, SETTLED, ShardId, SlotRanges, SlotSet};

use crate::{ShardSlots, SlotEpochs, SlotRecord, Staging};

/// What a mirror does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MirrorStep {
    Propose(SlotRecord),
    /// Fetch the current state of this sibling until [`Gate::pass`] returns the record to propose.
    Await(ShardId, Gate),
}

/// A record that depends on the sibling's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gate {
    HandOff(JobId),
    Take(JobId),
    Forget(JobId),
}

impl Gate {
    /// Returns the record if the sibling's latest committed state allows it.
    pub fn pass(self, sibling: &ShardSlots) -> Option<SlotRecord> {
        match self {
            Gate::HandOff(job) => {
                let staged = sibling.stagings.get(&job)?.staged;
                staged.map(|_| SlotRecord::HandOff { job })
            }
            Gate::Take(job) => {
                let epochs = sibling.handed_off.get(&job)?.epochs.runs();
                let latest = epochs.fold(SETTLED, |max, (.., epoch)| max.max(epoch.taken));
                let taken = latest.saturating_add(1);
                Some(SlotRecord::Take { job, taken })
            }
            Gate::Forget(job) => sibling
                .has_settled(job)
                .then_some(SlotRecord::Forget { job }),
        }
    }
}

/// A slot state that a mirror cannot follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("The source has quarantined slots, or moves slots key by key")]
pub struct Unmirrorable;

impl Staging {
    /// Returns whether a mirror began this import, which must then end with [`Gate::Take`].
    pub fn is_mirrored(&self) -> bool {
        self.source_node == NodeId::default()
    }
}

fn difference(slots: &SlotSet, without: &SlotSet) -> Option<SlotRanges> {
    let mut slots = slots.clone();
    slots.subtract(without);
    (!slots.is_empty()).then(|| slots.to_ranges())
}

impl ShardSlots {
    /// Returns whether any slot is being moved or is quarantined.
    pub fn has_open_moves(&self) -> bool {
        let has_no_jobs =
            self.exports.is_empty() && self.handed_off.is_empty() && self.stagings.is_empty();
        !(has_no_jobs && self.can_be_mirrored())
    }

    fn can_be_mirrored(&self) -> bool {
        self.claims.is_empty()
            && self.aside.is_empty()
            && self.migrating.is_empty()
            && self.importing.is_empty()
    }

    /// Returns the records that end all open moves and release the slots outside `keep`. They lose
    /// keys, so the whole cluster must be discarding its data.
    pub fn reset_records(&self, keep: &SlotSet) -> Vec<SlotRecord> {
        let jobs = self.exports.keys().chain(self.stagings.keys());
        let jobs = jobs.chain(self.claims.keys()).chain(self.aside.keys());
        let marked = self.migrating.keys().chain(self.importing.keys());
        jobs.map(|&job| SlotRecord::Abort { job })
            .chain(
                self.handed_off
                    .keys()
                    .map(|&job| SlotRecord::Forget { job }),
            )
            .chain(marked.map(|&slot| SlotRecord::SetStable { slot }))
            .chain(difference(&self.owned, keep).map(|slots| SlotRecord::Unassign { slots }))
            .collect()
    }

    /// Returns the next step towards `theirs`, or `None` if this state matches it. `theirs` must be
    /// at most one record ahead, unless neither state has open moves.
    ///
    /// `mirror_of` maps a shard of the other site to its mirror and one of that mirror's nodes.
    /// `taken` is a slot epoch above all that this site knows.
    pub fn step_towards(
        &self,
        theirs: &ShardSlots,
        mirror_of: impl Fn(ShardId) -> (ShardId, NodeId),
        taken: u64,
    ) -> Result<Option<MirrorStep>, Unmirrorable> {
        if !theirs.can_be_mirrored() {
            return Err(Unmirrorable);
        }
        if let Some(step) = self.advance_job(theirs) {
            return Ok(Some(step));
        }
        let export = (theirs.exports.iter()).find(|(job, _)| !self.exports.contains_key(job));
        let staging = (theirs.stagings.iter()).find(|(job, _)| !self.stagings.contains_key(job));
        let record = if let Some((&job, export)) = export {
            let (target, target_node) = mirror_of(export.target);
            SlotRecord::Export {
                job,
                slots: export.slots.clone(),
                target,
                target_node,
            }
        } else if let Some((&job, staging)) = staging {
            SlotRecord::Stage {
                job,
                slots: staging.slots.clone(),
                source: mirror_of(staging.source).0,
                source_node: NodeId::default(),
                epochs: SlotEpochs::default(),
            }
        } else if let Some(slots) = difference(&theirs.owned, &self.owned) {
            SlotRecord::Assign { slots, taken }
        } else if let Some(slots) = difference(&self.owned, &theirs.owned) {
            SlotRecord::Unassign { slots }
        } else {
            return Ok(None);
        };
        Ok(Some(MirrorStep::Propose(record)))
    }

    /// Returns the step for a job of this shard that has advanced in `theirs`.
    fn advance_job(&self, theirs: &ShardSlots) -> Option<MirrorStep> {
        use MirrorStep::{Await, Propose};
        for (&job, export) in &self.exports {
            if theirs.handed_off.contains_key(&job) {
                return Some(Await(export.target, Gate::HandOff(job)));
            } else if !theirs.exports.contains_key(&job) {
                return Some(Propose(SlotRecord::Abort { job }));
            }
        }
        for (&job, staging) in &self.stagings {
            return Some(match theirs.stagings.get(&job).map(|it| it.staged) {
                Some(Some(position)) if staging.staged.is_none() => {
                    Propose(SlotRecord::Staged { job, position })
                }
                Some(_) => continue,
                None if theirs.owned.first_in(&staging.slots).is_some() => {
                    Await(staging.source, Gate::Take(job))
                }
                None => Propose(SlotRecord::Abort { job }),
            });
        }
        let mut handed_off = self.handed_off.iter();
        let (&job, it) = handed_off.find(|(job, _)| !theirs.handed_off.contains_key(job))?;
        Some(Await(it.target, Gate::Forget(job)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOT: u16 = 7;
    const NODE: NodeId = NodeId([9; 20]);
    /// Shard `n` has the mirror `n + MIRROR`.
    const MIRROR: u8 = 10;

    fn shard(n: u8) -> ShardId {
        ShardId([n; 20])
    }

    /// Returns the successive states of three shards that pass a slot around. One move is aborted,
    /// and the slot returns to a shard that has not forgotten its hand-off.
    fn histories() -> [Vec<ShardSlots>; 3] {
        let mut states = [0, 1, 2].map(|n| ShardSlots::new(shard(n)));
        let mut logs = [vec![], vec![], vec![]];
        let mut log = |n: u8, record| {
            let n = usize::from(n);
            states[n].apply(&record).unwrap();
            logs[n].push(states[n].clone());
            states[n].epochs().clone()
        };
        let slots = || SlotRanges::single(SLOT);
        log(
            0,
            SlotRecord::Assign {
                slots: slots(),
                taken: 2,
            },
        );
        for (n, from, to) in [(1, 0, 2), (2, 0, 1), (3, 1, 2), (4, 2, 0)] {
            let job = JobId([n; 20]);
            let epochs = log(
                from,
                SlotRecord::Export {
                    job,
                    slots: slots(),
                    target: shard(to),
                    target_node: NODE,
                },
            );
            log(
                to,
                SlotRecord::Stage {
                    job,
                    slots: slots(),
                    source: shard(from),
                    source_node: NODE,
                    epochs,
                },
            );
            log(to, SlotRecord::Staged { job, position: 1 });
            if n == 1 {
                log(from, SlotRecord::Abort { job });
                log(to, SlotRecord::Abort { job });
                continue;
            }
            log(from, SlotRecord::HandOff { job });
            log(to, SlotRecord::Adopt { job });
            if n != 2 {
                log(from, SlotRecord::Forget { job });
            }
        }
        logs
    }

    /// Counts the shards that would own the slot after a promotion has settled all jobs.
    fn owners(mirrors: &[ShardSlots; 3]) -> usize {
        let is_decided = |(job, staging): (&JobId, &Staging)| {
            staging.staged.is_some() && mirrors.iter().any(|it| it.handed_off.contains_key(job))
        };
        let owns = |it: &&ShardSlots| it.owns(SLOT) || it.stagings.iter().any(is_decided);
        mirrors.iter().filter(owns).count()
    }

    #[test]
    fn every_interleaving_keeps_one_owner_and_completes() {
        let logs = histories();
        let mut first = [0, 1, 2].map(|n| ShardSlots::new(shard(n + MIRROR)));
        let (slots, taken) = (SlotRanges::single(SLOT), 50);
        first[0]
            .apply(&SlotRecord::Assign { slots, taken })
            .unwrap();
        let mut states = vec![([0; 3], first)];
        let mut visited = 0;
        while let Some((read, mirrors)) = states.get(visited).cloned() {
            visited += 1;
            assert_eq!(owners(&mirrors), 1, "{read:?}");
            let advance = |n: usize| {
                let (mut read, mut mirrors) = (read, mirrors.clone());
                let mirror_of = |it: ShardId| (shard(it.0[0] + MIRROR), NODE);
                let step = mirrors[n].step_towards(logs[n].get(read[n])?, mirror_of, 0);
                let record = match step.unwrap() {
                    Some(MirrorStep::Propose(record)) => record,
                    Some(MirrorStep::Await(sibling, gate)) => {
                        gate.pass(&mirrors[usize::from(sibling.0[0] - MIRROR)])?
                    }
                    None => {
                        read[n] += 1;
                        return Some((read, mirrors));
                    }
                };
                mirrors[n].apply(&record).unwrap();
                Some((read, mirrors))
            };
            let mut next: Vec<_> = (0..3).filter_map(advance).collect();
            if next.is_empty() {
                assert_eq!(read, logs.each_ref().map(Vec::len), "deadlock");
                assert!(!mirrors.iter().any(ShardSlots::has_open_moves));
                assert_eq!(mirrors[0].epoch(SLOT).taken, taken + 3);
            }
            next.retain(|it| !states.contains(it));
            states.extend(next);
        }
    }

    #[test]
    fn reset_ends_a_move_at_any_step() {
        for mut state in histories().into_iter().flatten() {
            for record in state.reset_records(&SlotSet::new()) {
                state.apply(&record).unwrap();
            }
            assert_eq!(state, ShardSlots::new(state.shard()));
        }
    }
}
