//! Protects imported keys after an operator has rebuilt a shard from one surviving member, whose
//! log may lack the latest committed entries.
//!
//! If the shard was the target of a migration, the missing entries may have recorded either of
//! these:
//!
//! 1. It received all of the data, and the source then handed the slots over. The import now looks
//!    incomplete.
//! 2. It took ownership of the slots, and the source then forgot the job. The source now answers
//!    "aborted" when asked about it.
//!
//! In both cases the imported keys may be the only copies, but would normally be deleted. A rebuild
//! therefore appends [`SlotRecord::Rebuilt`](crate::SlotRecord::Rebuilt) to the log, which marks
//! every import in progress ([`Staging`]) on all members and in snapshots. A marked import counts
//! as complete: the source is asked for the outcome, and an operator can keep or export the keys.
//! If the source answers "aborted", the keys are deleted only once another shard is known to have
//! them ([`Staging::is_elsewhere`]).

use holdfast_ids::{SETTLED, SlotEpoch};

use crate::{ShardSlots, Staging};

/// The value of [`Staging::staged`] that marks an import as having begun before the shard was
/// rebuilt. It cannot collide with a real stream length.
const REBUILT: u64 = u64::MAX;

impl Staging {
    /// Returns whether an operator rebuilt the shard, from a possibly truncated log, after this
    /// import began. If so, some imported keys may be missing, and the rest may be the only copies.
    /// They must not be deleted just because the source no longer knows the job.
    pub fn was_rebuilt(&self) -> bool {
        self.staged == Some(REBUILT)
    }

    /// Returns whether other shards are known to have the keys imported here, or newer versions of
    /// them, so that the local copy can be deleted. `heard` returns the slot epoch under which
    /// another shard currently claims a slot.
    ///
    /// Every slot must be owned by the migration's source, or by a shard that got it from the
    /// source by migration. Other owners do not count. A shard that got the slot from an operator,
    /// or joined the cluster with it, has none of the keys. A shard that owned the slot before the
    /// source can claim it again after a rebuild from an old log, but has only older keys.
    pub fn is_elsewhere(&self, heard: impl Fn(u16) -> Option<SlotEpoch>) -> bool {
        // If the source got its slots before joining the cluster, it later raises their epoch to
        // `SETTLED`. That is a different epoch for the same keys, so accept it too.
        let settled = SlotEpoch::taken(SETTLED, self.source);
        self.slots.iter().all(|slot| {
            // Earlier releases staged without epochs, which implies the lowest epoch.
            let staged = self.epochs.get(slot).unwrap_or_default();
            heard(slot).is_some_and(|epoch| {
                epoch.has_same_assignment(staged) && epoch.moves >= staged.moves
                    || staged.taken < SETTLED && epoch.has_same_assignment(settled)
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

    /// Returns the state of a target in the middle of a job.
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

    /// Returns the first actions of a new primary with this state.
    fn first_actions(shard: ShardSlots) -> (Migrations, Vec<Action>) {
        let mut jobs = Migrations::new(NodeId([5; 20]), Limits::default(), 10);
        jobs.on_leadership(shard, NOW);
        let actions = std::iter::from_fn(|| jobs.poll_action()).collect();
        (jobs, actions)
    }

    #[test]
    fn rebuilt_shard_queries_source_before_dropping_incomplete_staging() {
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

    /// If the source was rebuilt and cannot report a migration's outcome, the target cannot tell
    /// whether its imported keys are still needed. When another shard owns the slots, the target
    /// must keep the keys hidden (quarantined) instead of serving or deleting them.
    #[test]
    fn undecided_staging_is_quarantined_if_another_shard_owns_the_slots() {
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

    /// `SlotRecord::Rebuilt` marks the imports that are in progress when a shard is rebuilt. The
    /// mark must survive a snapshot, because a member that joins later may become leader. It must
    /// not apply to imports that begin afterwards.
    #[test]
    fn rebuilt_mark_survives_snapshots_and_skips_later_jobs() {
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
    fn operator_can_take_incomplete_staging_after_rebuild() {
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
        assert!(!all_have(None), "no other claim is known yet");
        let given_again = SlotEpoch::taken(8, SOURCE);
        assert!(!all_have(Some(given_again)), "an operator gave them away");
        assert!(!staging.is_elsewhere(|slot| (slot != 9).then(at_source)));
    }

    #[test]
    fn previous_owner_has_older_keys() {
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
