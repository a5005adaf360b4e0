//! What a shard does about its jobs after it was rebuilt from one member, whose log may have ended
//! too early.
//!
//! As a target the shard may have done two things that it no longer knows of:
//!
//! 1. It had all of a job's data, and the source handed off. Here the staging looks incomplete.
//! 2. It had adopted the slots, and the source has forgotten the job. So the source says
//!    "aborted".
//!
//! In both cases the staged keys may be the only ones. So whoever rebuilds a shard writes
//! [`SlotRecord::Rebuilt`](crate::SlotRecord::Rebuilt) behind its log. It marks all stagings, on
//! every member and in every snapshot. A marked one counts as complete: the source is asked, and
//! an operator can keep or export the keys. "Aborted" ends it only when another shard is heard to
//! have these keys ([`Staging::is_elsewhere`]).

use holdfast_ids::{SETTLED, SlotEpoch};

use crate::{ShardSlots, Staging};

/// [`Staging::staged`] of a marked staging. No stream of data is that long.
const REBUILT: u64 = u64::MAX;

impl Staging {
    /// Whether the shard was rebuilt since the staging began. Keys may be missing then, and the
    /// source's word that it does not know the job is not enough to drop them.
    pub fn was_rebuilt(&self) -> bool {
        self.staged == Some(REBUILT)
    }

    /// Whether other shards have all of the slots, with the keys that were staged here or newer
    /// ones. `heard` is the epoch under which another shard says at present that it has a slot.
    ///
    /// An operator may have given a slot to a shard since. That one began without keys. So did one
    /// that came into the cluster with slots of its own. And a shard that had the slot before the
    /// source may claim it again if it was rebuilt, too: its keys are older.
    pub fn is_elsewhere(&self, heard: impl Fn(u16) -> Option<SlotEpoch>) -> bool {
        // The source raises the epochs of the slots that it has when it settles in its cluster.
        let settled = SlotEpoch::taken(SETTLED, self.source);
        self.slots.iter().all(|slot| {
            // Earlier versions staged without epochs: those were the least ones.
            let staged = self.epochs.get(slot).unwrap_or_default();
            heard(slot).is_some_and(|epoch| {
                epoch.is_kin_of(staged) && epoch.moves >= staged.moves
                    || staged.taken < SETTLED && epoch.is_kin_of(settled)
            })
        })
    }
}

impl ShardSlots {
    pub(crate) fn mark_rebuilt(&mut self) {
        for staging in self.stagings.values_mut() {
            staging.staged = Some(REBUILT);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Action, Applied, Claimed, JobOutcome, Limits, Migrations, Now, SlotRecord, TargetAction,
        Unfinished,
    };
    use holdfast_ids::{JobId, NodeId, ShardId, SlotRanges};

    const JOB: JobId = JobId([1; 20]);
    const ME: ShardId = ShardId([2; 20]);
    const SOURCE: ShardId = ShardId([3; 20]);
    const NOW: Now = Now {
        mono_ms: 1000,
        unix_s: 1,
    };

    fn at_source() -> SlotEpoch {
        SlotEpoch::taken(7, SOURCE)
    }

    /// A target in the middle of a job.
    fn staging() -> ShardSlots {
        let mut shard = ShardSlots::new(ME);
        let slots = SlotRanges::new(&[(5, 9)]).unwrap();
        let stage = SlotRecord::Stage {
            job: JOB,
            epochs: crate::SlotEpochs::uniform(&slots, at_source()),
            slots,
            source: SOURCE,
            source_node: NodeId([4; 20]),
        };
        assert!(shard.apply(&stage).is_ok());
        shard
    }

    fn staged() -> ShardSlots {
        let mut shard = staging();
        let (job, position) = (JOB, 100);
        assert!(shard.apply(&SlotRecord::Staged { job, position }).is_ok());
        shard
    }

    /// What a new primary with this state does first.
    fn first_actions(shard: ShardSlots) -> (Migrations, Vec<Action>) {
        let mut jobs = Migrations::new(NodeId([5; 20]), Limits::default(), 10);
        jobs.on_leadership(shard, NOW);
        let actions = std::iter::from_fn(|| jobs.poll_action()).collect();
        (jobs, actions)
    }

    #[test]
    fn a_rebuilt_shard_asks_before_it_drops_what_looks_incomplete() {
        let abort = Action::Target(JOB, TargetAction::Propose(SlotRecord::Abort { job: JOB }));
        let (_, actions) = first_actions(staging());
        assert_eq!(actions, [abort], "without a rebuild nobody has to be asked");

        for mut shard in [staging(), staged()] {
            assert_eq!(shard.apply(&SlotRecord::Rebuilt), Ok(Applied::Rebuilt));
            let unfinished = shard.unfinished();
            assert!(matches!(unfinished[..], [Unfinished::ResolveStaging(..)]));
            let (mut jobs, actions) = first_actions(shard);
            let ask =
                |action: &Action| matches!(action, Action::Target(_, TargetAction::Ask { .. }));
            assert!(actions.len() == 1 && ask(&actions[0]), "{actions:?}");
            assert_eq!(jobs.views()[0].progress.bytes, 0, "nobody knows how many");

            jobs.target(JOB, NOW, |it| it.on_answer(Ok(JobOutcome::HandedOff), NOW));
            let adopt = TargetAction::Propose(SlotRecord::Adopt { job: JOB });
            assert_eq!(jobs.poll_action(), Some(Action::Target(JOB, adopt)));
            jobs.on_record(&SlotRecord::Adopt { job: JOB }, NOW);
            assert!(jobs.slots().is_some_and(|slots| slots.owns(5)));
        }
    }

    /// Its source was rebuilt, and cannot say what has become of the job.
    #[test]
    fn what_nobody_has_decided_about_is_put_aside_for_whoever_has_the_slots() {
        let mut shard = staged();
        let take = SlotRecord::Take { job: JOB, taken: 0 };
        assert!(shard.apply(&take).is_ok());
        let claimed = |slot| Claimed {
            slot,
            epoch: at_source(),
            owner: SOURCE,
        };
        let records = shard.give_up((5..=9).map(claimed), || JobId([9; 20]));
        let applied: Vec<_> = records.iter().map(|record| shard.apply(record)).collect();
        assert!(matches!(applied[..], [Ok(Applied::PutAside(..))]));
        assert!(shard.owned().is_empty());
    }

    /// Whoever joins later, and leads then, has it from the log or from a snapshot.
    #[test]
    fn the_mark_is_in_snapshots_and_on_no_later_job() {
        let mut shard = staged();
        assert!(!shard.stagings()[&JOB].was_rebuilt());
        assert!(shard.apply(&SlotRecord::Rebuilt).is_ok());
        let mut joined = ShardSlots::decode(&shard.encode()).unwrap();
        assert_eq!(joined, shard);
        assert!(joined.stagings()[&JOB].was_rebuilt());

        let job = JobId([9; 20]);
        let later = SlotRecord::Stage {
            job,
            slots: SlotRanges::single(100),
            source: SOURCE,
            source_node: NodeId([4; 20]),
            epochs: Default::default(),
        };
        assert!(joined.apply(&later).is_ok());
        assert!(!joined.stagings()[&job].was_rebuilt());
    }

    #[test]
    fn an_operator_can_take_what_looks_incomplete_once_the_shard_was_rebuilt() {
        let mut shard = staging();
        let take = SlotRecord::Take { job: JOB, taken: 9 };
        assert!(shard.apply(&take).is_err());
        assert!(shard.apply(&SlotRecord::Rebuilt).is_ok());
        assert!(shard.apply(&take).is_ok() && shard.owns(9));
    }

    #[test]
    fn keys_are_elsewhere_only_where_their_slots_came_from_the_source() {
        let shard = staged();
        let staging = &shard.stagings()[&JOB];
        let all_have = |epoch| staging.is_elsewhere(|_| epoch);
        assert!(all_have(Some(at_source())), "the source has them still");
        assert!(all_have(Some(at_source().moved())), "or has moved them on");
        assert!(!all_have(None), "nobody has been heard yet");
        let given_anew = SlotEpoch::taken(8, SOURCE);
        assert!(!all_have(Some(given_anew)), "an operator gave them away");
        assert!(!staging.is_elsewhere(|slot| (slot != 9).then(at_source)));
    }

    #[test]
    fn who_had_the_slots_before_the_source_has_older_keys() {
        let mut shard = staged();
        let staging = shard.stagings.get_mut(&JOB).unwrap();
        staging.epochs = crate::SlotEpochs::uniform(&staging.slots, at_source().moved());
        assert!(!staging.is_elsewhere(|_| Some(at_source())));
        assert!(staging.is_elsewhere(|_| Some(at_source().moved())));
    }

    #[test]
    fn a_source_that_settles_keeps_its_keys() {
        let mut shard = staged();
        let staging = shard.stagings.get_mut(&JOB).unwrap();
        let alone = SlotEpoch::taken(holdfast_ids::ALONE, SOURCE);
        for early in [alone, SlotEpoch::default()] {
            staging.epochs = crate::SlotEpochs::uniform(&staging.slots, early);
            let has = |taken, by| staging.is_elsewhere(|_| Some(SlotEpoch::taken(taken, by)));
            assert!(has(SETTLED, SOURCE) && !has(SETTLED + 1, SOURCE));
            let newcomer = ShardId([8; 20]);
            assert!(!has(holdfast_ids::ALONE, newcomer) && !has(SETTLED, newcomer));
        }
    }
}
