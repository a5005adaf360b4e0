//! Tests for which slot records are valid in which state, and for their results.

use holdfast_ids::{JobId, NodeId, SETTLED, ShardId, SlotEpoch, SlotRanges};
use holdfast_slot_migration::{
    Applied, DecodeError, JobOutcome, ShardSlots, SlotEpochs, SlotError, SlotRecord,
};

const ME: ShardId = ShardId([1; 20]);
const OTHER: ShardId = ShardId([2; 20]);
const NODE: NodeId = NodeId([3; 20]);

/// The job IDs in `one_of_each`.
const EXPORTED: JobId = JobId([10; 20]);
const HANDED_OFF: JobId = JobId([20; 20]);
const STAGED: JobId = JobId([30; 20]);
const STAGING: JobId = JobId([40; 20]);
const CLAIMED: JobId = JobId([50; 20]);
const ASIDE: JobId = JobId([60; 20]);
const NEW: JobId = JobId([90; 20]);

/// The epoch under which the shard took its own slots.
const TAKEN: u64 = 5;

fn ranges(first: u16) -> SlotRanges {
    SlotRanges::new(&[(first, first + 1)]).unwrap()
}

fn epochs(first: u16, taken: u64) -> SlotEpochs {
    SlotEpochs::uniform(&ranges(first), SlotEpoch::taken(taken, OTHER))
}

fn assign(first: u16, taken: u64) -> SlotRecord {
    let slots = ranges(first);
    SlotRecord::Assign { slots, taken }
}

fn unassign(first: u16) -> SlotRecord {
    let slots = ranges(first);
    SlotRecord::Unassign { slots }
}

fn export(job: JobId, first: u16) -> SlotRecord {
    SlotRecord::Export {
        job,
        slots: ranges(first),
        target: OTHER,
        target_node: NODE,
    }
}

fn stage(job: JobId, first: u16) -> SlotRecord {
    SlotRecord::Stage {
        job,
        slots: ranges(first),
        source: OTHER,
        source_node: NODE,
        epochs: epochs(first, TAKEN),
    }
}

fn claim(job: JobId, first: u16) -> SlotRecord {
    SlotRecord::Claim {
        job,
        slots: ranges(first),
        source: OTHER,
        epochs: epochs(first, TAKEN),
    }
}

fn put_aside(job: JobId, first: u16, taken: u64) -> SlotRecord {
    SlotRecord::PutAside {
        job,
        slots: ranges(first),
        owner: OTHER,
        epochs: epochs(first, taken),
    }
}

fn staged(job: JobId) -> SlotRecord {
    SlotRecord::Staged { job, position: 7 }
}

/// Builds a shard with two adjacent slots in each state. A job's first slot equals the repeated
/// byte of its ID: for example, `JobId([30; 20])` has slots 30 and 31.
fn one_of_each() -> ShardSlots {
    let mut shard = ShardSlots::new(ME);
    let node = NODE;
    for record in [
        assign(0, TAKEN),
        assign(10, TAKEN),
        export(EXPORTED, 10),
        assign(20, TAKEN),
        export(HANDED_OFF, 20),
        SlotRecord::HandOff { job: HANDED_OFF },
        stage(STAGED, 30),
        staged(STAGED),
        stage(STAGING, 40),
        claim(CLAIMED, 50),
        assign(60, TAKEN),
        put_aside(ASIDE, 60, TAKEN + 1),
        assign(70, TAKEN),
        SlotRecord::SetMigrating { slot: 70, node },
        SlotRecord::SetImporting { slot: 80, node },
    ] {
        assert!(shard.apply(&record).is_ok(), "{record:?}");
    }
    shard
}

/// Returns the state of `slot` in the shard.
fn kind(shard: &ShardSlots, slot: u16) -> &'static str {
    let mut kinds = Vec::new();
    if shard.exports().values().any(|it| it.slots.contains(slot)) {
        kinds.push("exported");
    } else if shard.owns(slot) {
        kinds.push("owned");
    }
    if shard
        .handed_off()
        .values()
        .any(|it| it.slots.contains(slot))
    {
        kinds.push("handed off");
    }
    let mut stagings = shard.stagings().values();
    if let Some(staging) = stagings.find(|it| it.slots.contains(slot)) {
        kinds.push(match staging.staged {
            Some(_) => "staged",
            None => "staging",
        });
    }
    if shard.claims().values().any(|it| it.slots.contains(slot)) {
        kinds.push("claimed");
    }
    if shard.aside().values().any(|it| it.slots.contains(slot)) {
        kinds.push("aside");
    }
    match kinds[..] {
        [] => "free",
        [kind] => kind,
        _ => panic!("slot {slot} is {kinds:?}"),
    }
}

const KINDS: [(u16, &str); 10] = [
    (0, "owned"),
    (10, "exported"),
    (20, "handed off"),
    (30, "staged"),
    (40, "staging"),
    (50, "claimed"),
    (60, "aside"),
    (70, "owned"),
    (80, "free"),
    (90, "free"),
];

/// Applies a record to `one_of_each` and checks the result. `becomes` is the expected error, or the
/// new state of the two slots starting at `first`. All other slots must be unchanged.
fn check(record: &SlotRecord, first: u16, becomes: Result<&str, SlotError>) {
    let before = one_of_each();
    let mut shard = before.clone();
    let checked = shard.check(record);
    let applied = shard.apply(record);
    assert_eq!(applied.clone().map(drop), checked, "{record:?}");
    match becomes {
        Ok(_) => assert!(applied.is_ok(), "{record:?}: {applied:?}"),
        Err(error) => {
            assert_eq!(applied, Err(error), "{record:?}");
            assert_eq!(shard, before, "{record:?}");
        }
    }
    for (slot, was) in KINDS {
        let expected = becomes.ok().filter(|_| slot == first).unwrap_or(was);
        let is = [slot, slot + 1].map(|slot| kind(&shard, slot));
        assert_eq!(is, [expected; 2], "slot {slot} after {record:?}");
    }
    let copy = ShardSlots::decode(&shard.encode());
    assert_eq!(copy, Ok(shard), "{record:?}");
}

#[test]
fn assign_and_unassign_require_idle_slots() {
    use SlotError::*;
    for (first, assigned, raised, unassigned) in [
        (0, Err(AlreadyOwned(0)), Ok("owned"), Ok("free")),
        (
            10,
            Err(AlreadyOwned(10)),
            Err(BeingExported(10)),
            Err(BeingExported(10)),
        ),
        (20, Ok("owned"), Ok("owned"), Err(NotOwned(20))),
        (
            30,
            Err(BeingImported(30)),
            Err(BeingImported(30)),
            Err(NotOwned(30)),
        ),
        (
            40,
            Err(BeingImported(40)),
            Err(BeingImported(40)),
            Err(NotOwned(40)),
        ),
        (
            50,
            Err(BeingImported(50)),
            Err(BeingImported(50)),
            Err(NotOwned(50)),
        ),
        (60, Err(PutAside(60)), Err(PutAside(60)), Err(NotOwned(60))),
        (70, Err(AlreadyOwned(70)), Ok("owned"), Ok("free")),
        (80, Ok("owned"), Ok("owned"), Err(NotOwned(80))),
        (90, Ok("owned"), Ok("owned"), Err(NotOwned(90))),
    ] {
        check(&assign(first, TAKEN), first, assigned);
        check(&assign(first, TAKEN + 1), first, raised);
        check(&unassign(first), first, unassigned);
    }
}

#[test]
fn a_move_begins_only_with_slots_that_nothing_else_moves() {
    use SlotError::*;
    for (first, exported, staged, claimed) in [
        (
            0,
            Ok("exported"),
            Err(AlreadyOwned(0)),
            Err(AlreadyOwned(0)),
        ),
        (
            10,
            Err(BeingExported(10)),
            Err(AlreadyOwned(10)),
            Err(AlreadyOwned(10)),
        ),
        (
            30,
            Err(NotOwned(30)),
            Err(BeingImported(30)),
            Err(BeingImported(30)),
        ),
        (
            40,
            Err(NotOwned(40)),
            Err(BeingImported(40)),
            Err(BeingImported(40)),
        ),
        (
            50,
            Err(NotOwned(50)),
            Err(BeingImported(50)),
            Err(BeingImported(50)),
        ),
        (60, Err(NotOwned(60)), Err(PutAside(60)), Err(PutAside(60))),
        // A slot marked as migrating can still be exported to the node that it is migrating to,
        // which may already have some of its keys.
        (
            70,
            Ok("exported"),
            Err(AlreadyOwned(70)),
            Err(AlreadyOwned(70)),
        ),
        (80, Err(NotOwned(80)), Err(Open(80)), Ok("claimed")),
        (90, Err(NotOwned(90)), Ok("staging"), Ok("claimed")),
    ] {
        check(&export(NEW, first), first, exported);
        check(&stage(NEW, first), first, staged);
        check(&claim(NEW, first), first, claimed);
    }
    let mut elsewhere = export(NEW, 70);
    if let SlotRecord::Export { target_node, .. } = &mut elsewhere {
        *target_node = NodeId([4; 20]);
    }
    check(&elsewhere, 70, Err(Open(70)));
}

#[test]
fn job_needs_unique_id_and_distinct_shards() {
    for job in [EXPORTED, HANDED_OFF, STAGED, STAGING, CLAIMED, ASIDE] {
        let duplicate = Err(SlotError::DuplicateJob(job));
        check(&export(job, 0), 0, duplicate);
        check(&stage(job, 90), 90, duplicate);
        check(&claim(job, 90), 90, duplicate);
        check(&put_aside(job, 0, TAKEN + 1), 0, duplicate);
    }
    for mut record in [export(NEW, 0), stage(NEW, 90), claim(NEW, 90)] {
        match &mut record {
            SlotRecord::Export { target: side, .. }
            | SlotRecord::Stage { source: side, .. }
            | SlotRecord::Claim { source: side, .. } => *side = ME,
            _ => {}
        }
        check(&record, 0, Err(SlotError::SameShard));
    }
    let slots = SlotRanges::default();
    let nothing = SlotRecord::Assign { slots, taken: 9 };
    check(&nothing, 0, Err(SlotError::NoSlots));
}

#[test]
fn slots_are_put_aside_only_for_a_newer_claim() {
    use SlotError::*;
    check(&put_aside(NEW, 0, TAKEN + 1), 0, Ok("aside"));
    check(&put_aside(NEW, 70, TAKEN + 1), 70, Ok("aside"));
    check(&put_aside(NEW, 0, TAKEN - 1), 0, Err(NotOutranked(0)));
    check(&put_aside(NEW, 10, TAKEN + 1), 10, Err(BeingExported(10)));
    check(&put_aside(NEW, 20, TAKEN + 1), 20, Err(NotOwned(20)));
    let mut half = put_aside(NEW, 0, TAKEN + 1);
    if let SlotRecord::PutAside { epochs, .. } = &mut half {
        let newer = SlotEpoch::taken(TAKEN + 1, OTHER);
        *epochs = SlotEpochs::uniform(&SlotRanges::single(0), newer);
    }
    check(&half, 0, Err(NotOutranked(1)));
}

#[test]
fn job_records_are_valid_only_in_the_right_state() {
    use SlotError::*;
    let unknown = |job| Err(UnknownJob(job));
    type Step = fn(JobId) -> SlotRecord;
    let steps: [(Step, [Result<&str, SlotError>; 7]); 6] = [
        (
            |job| SlotRecord::HandOff { job },
            [
                Ok("handed off"),
                Err(AlreadyHandedOff(HANDED_OFF)),
                unknown(STAGED),
                unknown(STAGING),
                unknown(CLAIMED),
                unknown(ASIDE),
                unknown(NEW),
            ],
        ),
        (
            staged,
            [
                unknown(EXPORTED),
                unknown(HANDED_OFF),
                Err(AlreadyStaged(STAGED)),
                Ok("staged"),
                unknown(CLAIMED),
                unknown(ASIDE),
                unknown(NEW),
            ],
        ),
        (
            |job| SlotRecord::Adopt { job },
            [
                unknown(EXPORTED),
                unknown(HANDED_OFF),
                Ok("owned"),
                Err(NotStaged(STAGING)),
                Ok("owned"),
                unknown(ASIDE),
                unknown(NEW),
            ],
        ),
        (
            |job| SlotRecord::Take { job, taken: 9 },
            [
                unknown(EXPORTED),
                unknown(HANDED_OFF),
                Ok("owned"),
                Err(NotStaged(STAGING)),
                Ok("owned"),
                Ok("owned"),
                unknown(NEW),
            ],
        ),
        (
            |job| SlotRecord::Abort { job },
            [
                Ok("owned"),
                Err(AlreadyHandedOff(HANDED_OFF)),
                Ok("free"),
                Ok("free"),
                Ok("free"),
                Ok("free"),
                unknown(NEW),
            ],
        ),
        (
            |job| SlotRecord::Forget { job },
            [
                unknown(EXPORTED),
                Ok("free"),
                unknown(STAGED),
                unknown(STAGING),
                unknown(CLAIMED),
                unknown(ASIDE),
                unknown(NEW),
            ],
        ),
    ];
    let jobs = [EXPORTED, HANDED_OFF, STAGED, STAGING, CLAIMED, ASIDE, NEW];
    for (step, expected) in steps {
        for (job, becomes) in jobs.into_iter().zip(expected) {
            check(&step(job), job.0[0].into(), becomes);
        }
    }
}

#[test]
fn setslot_records_check_ownership() {
    use SlotError::*;
    let node = NodeId([9; 20]);
    for (slot, migrating, importing) in [
        (0, Ok(()), Err(AlreadyOwned(0))),
        (10, Err(BeingExported(10)), Err(AlreadyOwned(10))),
        (20, Err(NotOwned(20)), Ok(())),
        (30, Err(NotOwned(30)), Err(BeingImported(30))),
        (50, Err(NotOwned(50)), Err(BeingImported(50))),
        (60, Err(NotOwned(60)), Err(PutAside(60))),
        (90, Err(NotOwned(90)), Ok(())),
    ] {
        for (record, expected) in [
            (SlotRecord::SetMigrating { slot, node }, migrating),
            (SlotRecord::SetImporting { slot, node }, importing),
        ] {
            let mut shard = one_of_each();
            let applied = shard.apply(&record);
            assert_eq!(applied, expected.map(|()| Applied::SlotMarked(slot)));
            let is_open = [shard.migrating(slot), shard.importing(slot)];
            assert_eq!(is_open.contains(&Some(node)), expected.is_ok());
            assert_eq!(
                shard.apply(&SlotRecord::SetStable { slot }),
                Ok(Applied::SlotMarked(slot))
            );
            assert_eq!((shard.migrating(slot), shard.importing(slot)), (None, None));
        }
    }
    // A slot that leaves or joins the shard is no longer open.
    let mut shard = one_of_each();
    assert!(shard.apply(&unassign(70)).is_ok() && shard.apply(&assign(80, 9)).is_ok());
    assert_eq!(
        shard.all_migrating().count() + shard.all_importing().count(),
        0
    );
}

#[test]
fn epochs_move_with_their_slots() {
    let mut shard = one_of_each();
    let own = SlotEpoch::taken(TAKEN, ME);
    assert_eq!(shard.epoch(0), own);
    assert_eq!(shard.handed_off()[&HANDED_OFF].epochs.get(21), Some(own));
    for job in [STAGED, CLAIMED] {
        assert!(shard.apply(&SlotRecord::Adopt { job }).is_ok());
        let theirs = SlotEpoch::taken(TAKEN, OTHER);
        assert_eq!(shard.epoch(job.0[0].into()), theirs.moved());
    }
    let take = SlotRecord::Take {
        job: ASIDE,
        taken: 9,
    };
    assert!(shard.apply(&take).is_ok());
    assert_eq!(shard.epoch(60), SlotEpoch::taken(9, ME));
}

/// The source must remember an unconfirmed handoff even if an operator assigns the slots to it
/// again, because the target may return and ask for the outcome. It may forget the handoff if the
/// slots come back by migration, which proves that the target took ownership.
#[test]
fn a_hand_off_is_forgotten_when_its_slots_are_back_from_the_target() {
    let outcome = |slots: &mut ShardSlots, record: &SlotRecord| {
        assert!(slots.apply(record).is_ok(), "{record:?}");
        slots.outcome(HANDED_OFF)
    };
    let mut taken_again = one_of_each();
    let one = |slot| SlotRecord::Assign {
        slots: SlotRanges::single(slot),
        taken: 9,
    };
    assert_eq!(outcome(&mut taken_again, &one(20)), JobOutcome::HandedOff);
    assert_eq!(outcome(&mut taken_again, &one(21)), JobOutcome::HandedOff);
    assert!(taken_again.handed_off()[&HANDED_OFF].slots.is_empty());

    let mut back = one_of_each();
    let mut stage = stage(NEW, 20);
    if let SlotRecord::Stage { epochs, .. } = &mut stage {
        *epochs = SlotEpochs::uniform(&ranges(20), SlotEpoch::taken(TAKEN, ME).moved());
    }
    assert_eq!(outcome(&mut back, &stage), JobOutcome::HandedOff);
    assert_eq!(outcome(&mut back, &staged(NEW)), JobOutcome::HandedOff);
    let adopt = SlotRecord::Adopt { job: NEW };
    assert_eq!(outcome(&mut back, &adopt), JobOutcome::Aborted);
}

#[test]
fn hidden_and_foreign_slots_are_reported() {
    let shard = one_of_each();
    let hidden: Vec<u16> = shard.hidden().iter().collect();
    assert_eq!(hidden, [30, 31, 40, 41, 60, 61]);
    let foreign = shard.foreign();
    let known = [0, 10, 30, 40, 50, 60, 70, 80];
    assert!(known.iter().all(|slot| !foreign.contains(*slot)));
    assert!(
        [20, 21, 81, 90, 16383]
            .iter()
            .all(|slot| foreign.contains(*slot))
    );
    for job in [STAGED, STAGING, CLAIMED] {
        assert!(!shard.has_settled(job), "{job}");
    }
    assert!(shard.has_settled(NEW));
}

/// A snapshot must use the new format only when its state requires it, because an earlier release
/// can read only the old format.
#[test]
fn snapshot_uses_new_format_only_when_needed() {
    let none = SlotEpochs::default;
    let (slots, source, source_node) = (ranges(90), OTHER, NODE);
    let old = [
        assign(0, 0),
        assign(10, 0),
        export(EXPORTED, 10),
        assign(20, 0),
        export(HANDED_OFF, 20),
        SlotRecord::HandOff { job: HANDED_OFF },
        SlotRecord::Stage {
            job: STAGED,
            slots,
            source,
            source_node,
            epochs: none(),
        },
        SlotRecord::Claim {
            job: CLAIMED,
            slots: ranges(50),
            source,
            epochs: none(),
        },
        SlotRecord::SetImporting {
            slot: 80,
            node: NODE,
        },
    ];
    let mut shard = ShardSlots::new(ME);
    for record in &old {
        assert!(shard.apply(record).is_ok(), "{record:?}");
        assert_eq!(shard.encode()[0], 1, "after {record:?}");
    }
    let handed_off = SlotRecord::HandOff { job: NEW };
    for news in [
        &[assign(40, TAKEN)][..],
        &[stage(NEW, 40)],
        &[claim(NEW, 40)],
        &[put_aside(NEW, 0, TAKEN)],
        &[assign(40, TAKEN), export(NEW, 40), handed_off],
    ] {
        let mut shard = shard.clone();
        for record in news {
            assert!(shard.apply(record).is_ok(), "{record:?}");
        }
        let bytes = shard.encode();
        assert_eq!(bytes[0], 2, "after {news:?}");
        assert_eq!(ShardSlots::decode(&bytes), Ok(shard));
    }
}

#[test]
fn snapshot_with_an_impossible_open_slot_is_rejected() {
    // Slot 70 is migrating, and slot 80 is importing.
    for (open, replacement, is_valid) in [
        (70, 0, true),
        (70, 90, false),
        (80, 16383, true),
        (80, 16384, false),
        (80, 0, false),
    ] {
        let mut bytes = one_of_each().encode();
        let mark = [&u16::to_le_bytes(open)[..], &NODE.0].concat();
        let at = bytes.windows(mark.len()).position(|it| it == mark).unwrap();
        bytes[at..at + 2].copy_from_slice(&u16::to_le_bytes(replacement));
        let expected = (!is_valid).then_some(DecodeError::Contradiction);
        assert_eq!(
            ShardSlots::decode(&bytes).err(),
            expected,
            "{open} as {replacement}"
        );
    }
}

/// A source that imported settled slots never settles them itself. Its claim under its own
/// assignment therefore does not prove that it has the staged keys.
#[test]
fn another_settled_assignment_does_not_have_the_staged_keys() {
    let mut staging = one_of_each().stagings()[&STAGED].clone();
    let imported = SlotEpoch::taken(SETTLED, ME).moved();
    staging.epochs = SlotEpochs::uniform(&staging.slots, imported);
    assert!(staging.is_elsewhere(|_| Some(imported)));
    assert!(!staging.is_elsewhere(|_| Some(SlotEpoch::taken(SETTLED, OTHER))));
}
