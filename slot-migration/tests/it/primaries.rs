//! Tests for `Migrations` on a shard's primary: which jobs may start, and how it answers other
//! shards. Every answer is committed to the log before it is sent.

use crate::sides::{JOB, NODES, SOURCE, TARGET, at};
use holdfast_ids::{ALONE, JobId, SETTLED, SlotEpoch, SlotRanges};
use holdfast_slot_migration::{
    Action, Answer, ClaimAction, Claimed, Ending, GrantAction, JobOutcome, Limits, LinkMessage,
    Migrations, Request, RequestId, ShardSlots, SlotEpochs, SlotRecord, SourceAction, TargetAction,
    followed_views,
};

const OTHER_JOB: JobId = JobId([8; 20]);

fn slot(slot: u16) -> SlotRanges {
    SlotRanges::single(slot)
}

fn epochs(at: u16) -> SlotEpochs {
    SlotEpochs::uniform(&slot(at), SlotEpoch::taken(1, SOURCE))
}

fn assign(at: u16) -> SlotRecord {
    let (slots, taken) = (slot(at), 1);
    SlotRecord::Assign { slots, taken }
}

fn export(job: JobId, at: u16) -> SlotRecord {
    SlotRecord::Export {
        job,
        slots: slot(at),
        target: TARGET,
        target_node: NODES[1],
    }
}

fn stage(job: JobId, at: u16) -> SlotRecord {
    SlotRecord::Stage {
        job,
        slots: slot(at),
        source: SOURCE,
        source_node: NODES[0],
        epochs: epochs(at),
    }
}

fn claim(job: JobId, at: u16) -> SlotRecord {
    SlotRecord::Claim {
        job,
        slots: slot(at),
        source: SOURCE,
        epochs: epochs(at),
    }
}

/// Returns the source's or the target's primary, for a shard with this log.
fn primary(is_source: bool, log: &[SlotRecord]) -> Migrations {
    let (shard, node) = match is_source {
        true => (SOURCE, NODES[0]),
        false => (TARGET, NODES[1]),
    };
    let mut slots = ShardSlots::new(shard);
    for record in log {
        assert!(slots.apply(record).is_ok(), "{record:?}");
    }
    let mut it = Migrations::new(node, Limits::default(), 2);
    it.on_leadership(slots, at(0));
    it
}

fn actions(it: &mut Migrations) -> Vec<Action> {
    std::iter::from_fn(|| it.poll_action()).collect()
}

/// Returns the pending replies to other shards.
fn replies(it: &mut Migrations) -> Vec<(u64, Result<Answer, String>)> {
    let replies = actions(it).into_iter().filter_map(|action| match action {
        Action::Reply(RequestId(id), answer) => Some((id, answer)),
        _ => None,
    });
    replies.collect()
}

fn ask(it: &mut Migrations, id: u64, request: Request) {
    it.on_request(RequestId(id), request, JOB, at(0));
}

fn start(it: &mut Migrations, job: JobId, at_slot: u16) -> Result<(), String> {
    it.start(job, slot(at_slot), TARGET, NODES[1], at(0))
}

fn establish(it: &mut Migrations, job: JobId, at_slot: u16) -> Result<(), String> {
    let slots = slot(at_slot);
    it.establish(job, slots, SOURCE, NODES[0], epochs(at_slot), at(0))
}

/// The source must answer an outcome query only after the decision is applied. A premature answer
/// could make the target drop the only copy of the keys, or leave two copies.
#[test]
fn outcome_is_answered_only_after_the_decision() {
    for decision in [
        SlotRecord::Abort { job: JOB },
        SlotRecord::HandOff { job: JOB },
    ] {
        let mut it = primary(true, &[assign(7)]);
        assert_eq!(start(&mut it, JOB, 7), Ok(()));
        it.on_record(&export(JOB, 7), at(0));
        actions(&mut it);
        ask(&mut it, 1, Request::Outcome(JOB));
        let abort = Action::Propose(SlotRecord::Abort { job: JOB });
        assert_eq!(actions(&mut it), [abort]);
        ask(&mut it, 2, Request::Outcome(JOB));
        // A duplicate `Export` record does not decide the job.
        it.on_record(&export(JOB, 7), at(0));
        assert_eq!(actions(&mut it), []);
        it.on_record(&decision, at(0));
        let outcome = match decision {
            SlotRecord::HandOff { .. } => JobOutcome::HandedOff,
            _ => JobOutcome::Aborted,
        };
        let answer = Ok(Answer::Outcome(outcome));
        let both = [(1, answer.clone()), (2, answer.clone())];
        assert_eq!(replies(&mut it), both);
        ask(&mut it, 3, Request::Outcome(JOB));
        assert_eq!(replies(&mut it), [(3, answer)]);
    }
}

/// The target must confirm a handoff only after its own `Adopt` record is applied. The source
/// forgets the job on confirmation. If the target then lost that record and asked again, the source
/// would answer "aborted".
#[test]
fn adoption_is_confirmed_only_after_it_is_applied() {
    let staged = SlotRecord::Staged {
        job: JOB,
        position: 5,
    };
    let moved = [stage(JOB, 7), staged];
    for (log, again) in [(&moved[..], &moved[1]), (&[claim(JOB, 7)], &claim(JOB, 7))] {
        let mut it = primary(false, log);
        actions(&mut it);
        ask(&mut it, 1, Request::HandedOff(JOB));
        let adopt = SlotRecord::Adopt { job: JOB };
        let proposed = actions(&mut it).into_iter().any(|action| match action {
            Action::Target(_, TargetAction::Propose(record)) => record == adopt,
            Action::Claim(_, ClaimAction::Propose(record)) => record == adopt,
            _ => false,
        });
        assert!(proposed);
        it.on_record(again, at(0));
        assert_eq!(replies(&mut it), []);
        it.on_record(&adopt, at(0));
        assert_eq!(replies(&mut it), [(1, Ok(Answer::Done))]);
        ask(&mut it, 2, Request::HandedOff(JOB));
        assert_eq!(replies(&mut it), [(2, Ok(Answer::Done))]);
    }
}

#[test]
fn legacy_handoff_follows_the_log() {
    let mut it = primary(true, &[assign(7)]);
    let wanted = |at| Request::Export {
        slots: slot(at),
        target: TARGET,
        target_node: NODES[1],
    };
    ask(&mut it, 1, wanted(8));
    assert!(matches!(&replies(&mut it)[..], [(1, Err(_))]));
    ask(&mut it, 2, wanted(7));
    let proposed = Action::Grant(JOB, GrantAction::Propose(export(JOB, 7)));
    assert_eq!(actions(&mut it), [proposed]);
    it.on_record(&export(JOB, 7), at(0));
    let granted = Answer::Job(JOB, epochs(7));
    assert_eq!(replies(&mut it), [(2, Ok(granted))]);

    ask(&mut it, 3, Request::HandOff(JOB));
    let hand_off = SlotRecord::HandOff { job: JOB };
    let proposed = GrantAction::ProposeIfEmpty(hand_off.clone(), slot(7));
    assert_eq!(actions(&mut it), [Action::Grant(JOB, proposed)]);
    it.on_record(&hand_off, at(0));
    let done = actions(&mut it);
    let reply = Action::Reply(RequestId(3), Ok(Answer::Done));
    assert!(done.contains(&reply), "{done:?}");
    // The reply may be lost, so the handoff is also delivered separately.
    let delivers = |it: &Action| matches!(it, Action::Source(_, SourceAction::Deliver(_)));
    assert!(done.iter().any(delivers), "{done:?}");
    ask(&mut it, 4, Request::HandOff(JOB));
    ask(&mut it, 5, Request::HandOff(OTHER_JOB));
    let told = replies(&mut it);
    assert!(
        matches!(&told[..], [(4, Ok(Answer::Done)), (5, Err(_))]),
        "{told:?}"
    );
}

/// In a key-by-key migration, the target first requests a job from the source and then requests the
/// handoff. The job must time out if the second request never comes. Otherwise an interruption
/// between the two would block the slot forever.
#[test]
fn unrequested_legacy_handoff_times_out() {
    let mut it = primary(true, &[assign(7)]);
    let (slots, target, target_node) = (slot(7), TARGET, NODES[1]);
    let request = Request::Export {
        slots,
        target,
        target_node,
    };
    ask(&mut it, 1, request);
    it.on_record(&export(JOB, 7), at(0));
    actions(&mut it);
    let due = it.poll_timeout().expect("it ends");
    it.on_tick(at(due - 1));
    assert_eq!(actions(&mut it), []);
    it.on_tick(at(due));
    let abort = SlotRecord::Abort { job: JOB };
    let proposed = Action::Grant(JOB, GrantAction::Propose(abort.clone()));
    assert_eq!(actions(&mut it), [proposed]);
    it.on_record(&abort, at(due));
    assert_eq!(it.poll_timeout(), None);
    assert_eq!(start(&mut it, OTHER_JOB, 7), Ok(()));
}

#[test]
fn claim_adopts_slots_after_source_hands_off() {
    let mut it = primary(false, &[]);
    let id = it.claim(slot(7), SOURCE, at(0)).expect("a primary");
    assert!(
        it.claim(slot(7), SOURCE, at(0)).is_err(),
        "it is in progress"
    );
    let other = it.claim(slot(8), SOURCE, at(0)).expect("another slot");
    assert_ne!(id, other);
    assert_eq!(it.claim_slots(id), Some(&slot(7)));
    let asked = [id, other].map(|id| Action::Claim(id, ClaimAction::RequestExport(SOURCE)));
    assert_eq!(actions(&mut it), asked);
    it.on_claim(id, at(0), |it| it.on_exported(Ok((JOB, epochs(7)))));
    let proposed = ClaimAction::Propose(claim(JOB, 7));
    assert_eq!(actions(&mut it), [Action::Claim(id, proposed)]);
    it.on_record(&claim(JOB, 7), at(0));
    let wanted = ClaimAction::RequestHandOff(SOURCE, JOB);
    assert_eq!(actions(&mut it), [Action::Claim(id, wanted)]);
    it.on_claim(id, at(0), |it| it.on_hand_off(Ok(()), at(0)));
    let adopt = SlotRecord::Adopt { job: JOB };
    let proposed = ClaimAction::Propose(adopt.clone());
    assert_eq!(actions(&mut it), [Action::Claim(id, proposed)]);
    it.on_record(&adopt, at(0));
    let finished = Action::Claim(id, ClaimAction::Finished(Ok(())));
    assert_eq!(actions(&mut it), [finished]);
    assert!(it.slots().is_some_and(|slots| slots.owns(7)));
    assert_eq!(it.claim_slots(id), None);
}

#[test]
fn a_move_starts_only_where_nothing_else_moves_the_slot() {
    let node = NODES[1];
    let open = |slot| SlotRecord::SetMigrating { slot, node };
    let coming = |slot| SlotRecord::SetImporting { slot, node };
    for (log, starts) in [
        (vec![assign(7)], true),
        (vec![], false),
        (vec![assign(7), assign(8), open(8)], false),
        (vec![assign(7), coming(9)], false),
    ] {
        let mut it = primary(true, &log);
        assert_eq!(start(&mut it, JOB, 7).is_ok(), starts, "{log:?}");
        assert_eq!(it.is_exporting(), starts);
        assert!(start(&mut it, OTHER_JOB, 7).is_err(), "{log:?}");
    }
    for (log, starts) in [
        (vec![], true),
        (vec![assign(7)], false),
        (vec![assign(8), open(8)], false),
        (vec![coming(9)], false),
    ] {
        let mut it = primary(false, &log);
        assert_eq!(establish(&mut it, JOB, 7).is_ok(), starts, "{log:?}");
        assert_eq!(it.is_importing(), starts);
        if starts {
            assert!(establish(&mut it, JOB, 9).is_err(), "the same job");
            assert!(establish(&mut it, OTHER_JOB, 7).is_err(), "the same slot");
            assert_eq!(establish(&mut it, OTHER_JOB, 9), Ok(()));
        }
    }
}

#[test]
fn moves_can_be_cancelled_until_they_are_decided() {
    let mut it = primary(true, &[assign(7)]);
    assert!(it.cancel_all(at(0)).is_err(), "there is none");
    assert_eq!(start(&mut it, JOB, 7), Ok(()));
    it.on_record(&export(JOB, 7), at(0));
    actions(&mut it);
    assert_eq!(it.cancel_all(at(0)), Ok(()));
    let abort = SlotRecord::Abort { job: JOB };
    let proposed = SourceAction::Propose(abort.clone());
    let proposed = Action::Source(JOB, proposed);
    assert!(actions(&mut it).contains(&proposed));
    it.on_record(&abort, at(0));
    let finished = Action::Source(JOB, SourceAction::Finished(Ending::Cancelled));
    assert!(actions(&mut it).contains(&finished));
    assert!(!it.is_exporting() && it.source_job(JOB).is_none());

    // A handed-off job no longer counts as exporting, because the target may already own the slot.
    assert_eq!(start(&mut it, OTHER_JOB, 7), Ok(()));
    it.on_record(&export(OTHER_JOB, 7), at(0));
    it.on_record(&SlotRecord::HandOff { job: OTHER_JOB }, at(0));
    assert!(!it.is_exporting());
    assert!(it.cancel_all(at(0)).is_err());
}

/// Checks that a flush ends migrations on both the source and the target. Otherwise flushed keys
/// would reappear on the other shard.
#[test]
fn a_flush_ends_moves_on_both_sides() {
    let abort = SlotRecord::Abort { job: JOB };
    let mut source = primary(true, &[assign(7)]);
    assert_eq!(start(&mut source, JOB, 7), Ok(()));
    source.on_record(&export(JOB, 7), at(0));
    let mut target = primary(false, &[]);
    assert_eq!(establish(&mut target, JOB, 7), Ok(()));
    target.on_record(&stage(JOB, 7), at(0));
    let ended = [
        Action::Source(JOB, SourceAction::Propose(abort.clone())),
        Action::Target(JOB, TargetAction::Propose(abort)),
    ];
    for (it, ended) in [&mut source, &mut target].into_iter().zip(ended) {
        actions(it);
        it.on_flushed(at(0));
        assert!(actions(it).contains(&ended));
    }
}

/// Checks that pending requests fail when leadership is lost. Otherwise the requesters would wait
/// forever instead of asking the new leader.
#[test]
fn pending_requests_fail_on_leadership_loss() {
    let mut coming = claim(OTHER_JOB, 9);
    if let SlotRecord::Claim { source, .. } = &mut coming {
        *source = TARGET;
    }
    let mut it = primary(true, &[assign(6), assign(7), coming]);
    assert_eq!(start(&mut it, JobId([7; 20]), 6), Ok(()));
    it.on_record(&export(JobId([7; 20]), 6), at(0));
    ask(&mut it, 1, Request::Outcome(JobId([7; 20])));
    ask(&mut it, 2, Request::HandedOff(OTHER_JOB));
    let (slots, target, target_node) = (slot(7), TARGET, NODES[1]);
    ask(
        &mut it,
        3,
        Request::Export {
            slots,
            target,
            target_node,
        },
    );
    actions(&mut it);
    it.on_leadership_lost(at(0));
    let mut told = replies(&mut it);
    told.sort_by_key(|(id, _)| *id);
    assert!(
        matches!(&told[..], [(1, Err(_)), (2, Err(_)), (3, Err(_))]),
        "{told:?}"
    );
    assert!(it.slots().is_none() && !it.is_exporting());
    ask(&mut it, 4, Request::Outcome(JOB));
    assert!(matches!(&replies(&mut it)[..], [(4, Err(_))]));
    assert!(start(&mut it, JOB, 7).is_err() && establish(&mut it, JOB, 7).is_err());
    assert!(it.claim(slot(7), SOURCE, at(0)).is_err());
    it.on_record(&SlotRecord::Unassign { slots: slot(7) }, at(0));
}

/// A new primary must resume its predecessor's unfinished jobs. No other node finishes them, so
/// their slots would stay hidden or blocked forever.
#[test]
fn new_primary_resumes_unfinished_jobs() {
    let staged = |job| SlotRecord::Staged { job, position: 5 };
    let hand_off = SlotRecord::HandOff { job: JOB };
    let abort = SlotRecord::Abort { job: JOB };
    let asks = |it: &Action| {
        matches!(
            it,
            Action::Target(_, TargetAction::Ask { .. }) | Action::Claim(_, ClaimAction::Ask(..))
        )
    };
    let delivers = |it: &Action| matches!(it, Action::Source(_, SourceAction::Deliver(_)));
    let gives_up = |it: &Action| match it {
        Action::Source(_, SourceAction::Propose(record)) => *record == abort,
        Action::Target(_, TargetAction::Propose(record)) => *record == abort,
        _ => false,
    };
    type Is<'a> = &'a dyn Fn(&Action) -> bool;
    let cases: [(bool, Vec<SlotRecord>, Is<'_>); 5] = [
        (true, vec![assign(7), export(JOB, 7)], &gives_up),
        (true, vec![assign(7), export(JOB, 7), hand_off], &delivers),
        (false, vec![stage(JOB, 7)], &gives_up),
        (false, vec![stage(JOB, 7), staged(JOB)], &asks),
        (false, vec![claim(JOB, 7)], &asks),
    ];
    for (is_source, log, is_done) in cases {
        let mut it = primary(is_source, &log);
        let done = actions(&mut it);
        assert!(
            matches!(&done[..], [it] if is_done(it)),
            "{log:?}: {done:?}"
        );
    }
}

#[test]
fn finished_moves_are_shown_for_a_while() {
    let mut it = primary(true, &[assign(7)]);
    let mut jobs = Vec::new();
    for n in 1..=3 {
        let job = JobId([n; 20]);
        assert_eq!(it.start(job, slot(7), TARGET, NODES[1], at(1000)), Ok(()));
        it.on_record(&export(job, 7), at(1000));
        it.on_record(&SlotRecord::Abort { job }, at(1000));
        jobs.insert(0, job);
    }
    let shown = |it: &Migrations| it.views().iter().map(|v| v.job).collect::<Vec<_>>();
    assert_eq!(shown(&it), jobs[..2]);
    assert_eq!(start(&mut it, JOB, 7), Ok(()));
    assert_eq!(shown(&it), [JOB, jobs[0], jobs[1]], "first what goes on");
    it.set_limits(Limits::default(), 1);
    assert_eq!(shown(&it), [JOB, jobs[0]]);

    let mut slots = ShardSlots::new(TARGET);
    assert!(slots.apply(&stage(JOB, 7)).is_ok());
    let followed = followed_views(&slots);
    assert_eq!((followed.len(), followed[0].job), (1, JOB));
}

/// An event for one job must not affect the others.
#[test]
fn jobs_are_independent() {
    let mut it = primary(false, &[]);
    for (job, slot) in [(JOB, 7), (OTHER_JOB, 9)] {
        assert_eq!(establish(&mut it, job, slot), Ok(()));
        it.on_record(&stage(job, slot), at(0));
        it.target(job, at(0), |it| {
            it.on_message(LinkMessage::Ack(None), 0, at(0))
        });
    }
    actions(&mut it);
    it.target(JOB, at(0), |it| it.on_data_error("no memory", at(0)));
    let ended: Vec<Action> = actions(&mut it);
    let is_its = |it: &Action| matches!(it, Action::Target(JOB, _));
    assert!(!ended.is_empty() && ended.iter().all(is_its), "{ended:?}");
    it.on_record(&SlotRecord::Abort { job: JOB }, at(0));
    assert!(it.is_importing());
    it.on_record(&SlotRecord::Abort { job: OTHER_JOB }, at(0));
    assert!(!it.is_importing());
}

/// Checks that establishing an import fails if its staging record is rejected. Otherwise the source
/// would keep waiting for a reply, and the job would block other imports of the slot.
#[test]
fn rejected_stage_fails_the_establish() {
    let mut it = primary(false, &[]);
    assert_eq!(establish(&mut it, JOB, 7), Ok(()));
    it.on_record(&claim(OTHER_JOB, 7), at(0));
    it.on_record(&stage(JOB, 7), at(0));
    let done = actions(&mut it);
    let refused = |it: &&Action| {
        matches!(
            it,
            Action::Target(JOB, TargetAction::ReplyEstablish(Err(_)))
        )
    };
    assert_eq!(done.iter().filter(refused).count(), 1, "{done:?}");
    assert!(!it.is_importing());
}

/// A target's attempt to take a slot with `SETSLOT … NODE` must end if the source reports it as
/// aborted or the target's own log rejects it. An attempt that stayed open would block all other
/// imports of the slot.
#[test]
fn a_claim_ends_when_either_shard_refuses_it() {
    let is_over = |it: &mut Migrations| {
        let done = actions(it);
        matches!(done[..], [Action::Claim(_, ClaimAction::Finished(Err(_)))])
    };
    let mut it = primary(false, &[claim(JOB, 7)]);
    let asked = actions(&mut it);
    let [Action::Claim(id, ClaimAction::Ask(..))] = asked[..] else {
        panic!("{asked:?}");
    };
    it.on_claim(id, at(0), |it| {
        it.on_answer(Ok(JobOutcome::Aborted), at(0));
    });
    let abort = SlotRecord::Abort { job: JOB };
    let proposed = ClaimAction::Propose(abort.clone());
    assert_eq!(actions(&mut it), [Action::Claim(id, proposed)]);
    it.on_record(&abort, at(0));
    assert!(is_over(&mut it));

    let mut it = primary(false, &[]);
    let id = it.claim(slot(7), SOURCE, at(0)).expect("a primary");
    it.on_claim(id, at(0), |it| it.on_exported(Ok((JOB, epochs(7)))));
    actions(&mut it);
    it.on_record(&stage(OTHER_JOB, 7), at(0));
    it.on_record(&claim(JOB, 7), at(0));
    assert!(is_over(&mut it));
}

/// When another shard has a newer claim to slots that are being migrated away, `give_up` must abort
/// that migration first. The log rejects a `PutAside` record for such slots, so proposing one would
/// fail on every retry.
#[test]
fn give_up_aborts_the_export_first() {
    let mut shard = ShardSlots::new(SOURCE);
    let both = SlotRanges::new(&[(1, 2)]).expect("slots");
    let (slots, taken) = (SlotRanges::new(&[(1, 3)]).expect("slots"), 1);
    let export = SlotRecord::Export {
        job: JOB,
        slots: both,
        target: TARGET,
        target_node: NODES[1],
    };
    for record in [SlotRecord::Assign { slots, taken }, export] {
        assert!(shard.apply(&record).is_ok());
    }
    let newer = (1..=3).map(|slot| Claimed {
        slot,
        epoch: SlotEpoch::taken(2, TARGET),
        owner: TARGET,
    });
    let records = shard.give_up(newer, || OTHER_JOB);
    let aside = SlotRecord::PutAside {
        job: OTHER_JOB,
        slots: slot(3),
        owner: TARGET,
        epochs: SlotEpochs::uniform(&slot(3), SlotEpoch::taken(2, TARGET)),
    };
    assert_eq!(records, [SlotRecord::Abort { job: JOB }, aside]);
}

/// `unsettled` returns the slots whose epoch from before the shard joined a cluster must be raised,
/// because another formerly standalone node could have an equal claim to them. It must omit slots
/// that are being migrated away, because their epoch may not change during the migration.
#[test]
fn unsettled_excludes_exported_slots() {
    let mut shard = ShardSlots::new(SOURCE);
    for (at, taken) in [(1, ALONE), (2, ALONE), (3, SETTLED)] {
        let slots = slot(at);
        let assigned = shard.apply(&SlotRecord::Assign { slots, taken });
        assert!(assigned.is_ok());
    }
    assert_eq!(shard.unsettled().ranges(), [(1, 2)]);
    assert!(shard.apply(&export(JOB, 2)).is_ok());
    assert_eq!(shard.unsettled(), slot(1));
}
