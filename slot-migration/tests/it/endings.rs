//! Tests for how migrations end: the effect of every event in every state, on the job, its link and
//! paused writes.

use crate::sides::{
    JOB, NODES, SOURCE, TARGET, at, handed_off, source, source_actions, target, target_actions,
};
use holdfast_ids::{JobId, ShardId, SlotRanges};
use holdfast_slot_migration::{
    Applied, ClaimAction, ClaimJob, GrantAction, GrantJob, ImportNotice, JobOutcome, Limits,
    LinkMessage, PlainAction, PlainMigrations, SlotEpochs, SlotError, SlotRecord, SourceAction,
    SourceJob, SourceState, TargetAction, TargetJob, TargetState,
};

const ABORT: SlotRecord = SlotRecord::Abort { job: JOB };

/// Encodes a source job's state change as one letter:
///
/// - `.`: unchanged.
/// - `d`: unchanged, but it notifies the target shard over a separate connection.
/// - `a`: aborting.
/// - `e`: ended.
/// - `x`: left for the next primary to finish.
fn source_letter(before: SourceState, after: SourceState, actions: &[SourceAction]) -> char {
    let delivers = |it: &SourceAction| matches!(it, SourceAction::Deliver(_));
    match after {
        _ if after == before && actions.iter().any(delivers) => 'd',
        _ if after == before => '.',
        SourceState::Aborting(_) => 'a',
        SourceState::Ended(_) => 'e',
        SourceState::Abandoned => 'x',
        _ => '?',
    }
}

/// Paused writes resume as soon as it is certain that the slots stay on the source, and no earlier.
#[test]
fn source_resumes_writes_however_it_ends() {
    use SourceState::*;
    type Event = (&'static str, fn(&mut SourceJob), &'static str);
    let states = [
        Preparing,
        Connecting,
        Authenticating,
        Establishing,
        WaitingToSnapshot,
        Snapshotting,
        Streaming,
        WaitingToPause,
        Paused,
        Deciding,
        HandedOff,
    ];
    let events: [Event; 7] = [
        (
            "link down",
            |it| it.on_link_down("gone", at(1)),
            "aaaaaaaaa.d",
        ),
        // If the executor refuses, no handoff is in the log, so even `Deciding` aborts.
        ("refused", |it| it.on_refused("no", at(1)), "aaaaaaaaaa."),
        ("flushed", |it| it.on_flushed(at(1)), ".aaaaaaaa.."),
        ("cancelled", |it| _ = it.cancel(at(1)), "aaaaaaaaa.."),
        (
            "out of turn",
            |it| it.on_message(LinkMessage::FailoverGranted, at(1)),
            "aaaaaaaaa..",
        ),
        (
            "no primary",
            |it| it.on_leadership_lost(at(1)),
            "xxxxxxxxxxx",
        ),
        // The target queried the outcome, and the resulting `Abort` was committed.
        (
            "aborted",
            |it| it.on_applied(&ABORT, &Ok(Applied::Staged(JOB)), at(1)),
            "eeeeeeeeeee",
        ),
    ];
    for (name, event, expect) in events {
        let mut letters = String::new();
        for state in states {
            let mut it = source(state);
            event(&mut it);
            let actions = source_actions(&mut it);
            let letter = source_letter(state, it.state(), &actions);
            letters.push(letter);
            let has = |action: &SourceAction| actions.contains(action);
            let is_left = "aex".contains(letter);
            let waits = matches!(state, Paused | Deciding);
            assert_eq!(
                has(&SourceAction::Resume),
                is_left && waits,
                "{name} in {state:?}"
            );
            let proposes = has(&SourceAction::Propose(ABORT));
            assert_eq!(proposes, letter == 'a', "{name} in {state:?}");
            if is_left && state != Preparing {
                assert!(has(&SourceAction::CloseLink), "{name} in {state:?}");
            }
            // An aborting job ends whether the `Abort` applies or finds no export.
            for result in [Ok(Applied::Staged(JOB)), Err(SlotError::UnknownJob(JOB))] {
                let mut it = source(state);
                event(&mut it);
                it.on_applied(&ABORT, &result, at(2));
                assert!(letter != 'a' || it.is_over(), "{name} in {state:?}");
            }
        }
        assert_eq!(letters, expect, "{name}");
    }
}

/// Encodes a target job's state change as one letter: `.` unchanged, `r` asking the source for the
/// outcome, `A` taking ownership of the slots, `a` aborting, `e` ended, `x` left for the next
/// primary to finish.
fn target_letter(before: TargetState, after: TargetState) -> char {
    match after {
        _ if after == before => '.',
        TargetState::Resolving => 'r',
        TargetState::Adopting => 'A',
        TargetState::Aborting => 'a',
        TargetState::Ended(_) => 'e',
        TargetState::Abandoned => 'x',
        _ => '?',
    }
}

/// The target must never take ownership with incomplete data. Once it has all data, it must not
/// abort on a failure either, because the source may already have handed the slots over.
#[test]
fn target_aborts_incomplete_jobs_and_resolves_the_rest() {
    use TargetState::*;
    type Event = (&'static str, fn(&mut TargetJob), &'static str);
    let states = [
        Establishing,
        WaitingForAck,
        ReceivingSnapshot,
        WaitingForPaused,
        Completing,
        Requested,
        Adopting,
    ];
    let events: [Event; 9] = [
        ("link down", |it| it.on_link_down(at(1)), "aaaarr."),
        (
            "a command failed",
            |it| it.on_data_error("full", at(1)),
            ".aaa...",
        ),
        ("flushed", |it| it.on_flushed(at(1)), ".aaa..."),
        (
            "out of turn",
            |it| it.on_message(LinkMessage::Adopted, 0, at(1)),
            "aaaarr.",
        ),
        (
            "the stream is too short",
            |it| it.on_message(LinkMessage::Paused(Some(5), None), 4, at(1)),
            "aaaarr.",
        ),
        (
            "another shard's",
            |it| it.on_message(LinkMessage::Paused(None, Some(TARGET)), 0, at(1)),
            "aaaarr.",
        ),
        (
            "told of the hand-off",
            |it| it.on_told_handed_off(at(1)),
            "....rA.",
        ),
        ("given up", |it| it.give_up("no", at(1)), "aaaaaaa"),
        ("no primary", |it| it.on_leadership_lost(at(1)), "xxxxxxx"),
    ];
    for (name, event, expect) in events {
        let mut letters = String::new();
        for state in states {
            let mut it = target(state);
            event(&mut it);
            let actions = target_actions(&mut it);
            let letter = target_letter(state, it.state());
            letters.push(letter);
            let has = |action: &TargetAction| actions.contains(action);
            let proposes = has(&TargetAction::Propose(ABORT));
            assert_eq!(proposes, letter == 'a', "{name} in {state:?}");
            let asks = |it: &TargetAction| matches!(it, TargetAction::Ask { .. });
            assert_eq!(
                actions.iter().any(asks),
                letter == 'r',
                "{name} in {state:?}"
            );
            if "arx".contains(letter) && name != "link down" {
                assert!(has(&TargetAction::CloseLink), "{name} in {state:?}");
            }
            if letter == 'a' {
                it.on_applied(&ABORT, &Err(SlotError::UnknownJob(JOB)), at(2));
                assert!(it.is_over(), "{name} in {state:?}");
            }
        }
        assert_eq!(letters, expect, "{name}");
    }
}

/// However a key-by-key (`SETSLOT`) migration ends, the source must reply exactly once to the
/// target's handoff request, and must not leave writes paused.
#[test]
fn grant_replies_and_resumes_writes_however_it_ends() {
    let slots = SlotRanges::single(7);
    let export = SlotRecord::Export {
        job: JOB,
        slots: slots.clone(),
        target: TARGET,
        target_node: NODES[1],
    };
    let hand_off = SlotRecord::HandOff { job: JOB };
    let deciding = || {
        let limits = Limits::default();
        let mut it = GrantJob::new(JOB, slots.clone(), TARGET, NODES[1], limits, at(0));
        it.on_applied(&export, &Ok(Applied::Exported(JOB)));
        it.on_hand_off_requested();
        while it.poll_action().is_some() {}
        it
    };
    type Event<'a> = (&'static str, &'a dyn Fn(&mut GrantJob), bool, bool);
    let events: [Event; 4] = [
        ("refused", &|it| it.on_refused("keys"), false, false),
        (
            "aborted",
            &|it| it.on_applied(&ABORT, &Ok(Applied::Staged(JOB))),
            true,
            false,
        ),
        ("no primary", &GrantJob::on_leadership_lost, true, false),
        (
            "handed off",
            &|it| it.on_applied(&hand_off, &Ok(Applied::HandedOff(JOB, handed_off()))),
            false,
            true,
        ),
    ];
    for (name, event, resumes, is_done) in events {
        let mut it = deciding();
        event(&mut it);
        if !it.is_over() {
            it.on_applied(&ABORT, &Ok(Applied::Staged(JOB)));
        }
        let actions: Vec<GrantAction> = std::iter::from_fn(|| it.poll_action()).collect();
        assert!(it.is_over(), "{name}");
        assert_eq!(actions.contains(&GrantAction::Resume), resumes, "{name}");
        let mut answers = actions.iter().filter_map(|action| match action {
            GrantAction::ReplyHandOff(answer) => Some(answer.is_ok()),
            _ => None,
        });
        assert_eq!(
            (answers.next(), answers.next()),
            (Some(is_done), None),
            "{name}"
        );
        let finished = is_done.then(handed_off);
        assert!(actions.contains(&GrantAction::Finished(finished)), "{name}");
    }
}

/// `CLUSTER SETSLOT … NODE` gets exactly one reply, which matches the log.
#[test]
fn a_claim_ends_as_the_log_says() {
    let applied = |record: &SlotRecord| {
        Ok::<_, SlotError>(match record {
            SlotRecord::Abort { .. } => Applied::Staged(JOB),
            _ => Applied::Staged(JOB),
        })
    };
    let adopt = SlotRecord::Adopt { job: JOB };
    type Event<'a> = (&'static str, &'a dyn Fn(&mut ClaimJob), Option<bool>);
    let events: [Event; 7] = [
        (
            "adopted",
            &|it| it.on_applied(&adopt, &applied(&adopt)),
            Some(true),
        ),
        (
            "abandoned by an operator",
            &|it| it.on_applied(&ABORT, &applied(&ABORT)),
            Some(false),
        ),
        ("no primary", &ClaimJob::on_leadership_lost, Some(false)),
        (
            "in doubt",
            &|it| it.on_hand_off(Err("gone".into()), at(1)),
            None,
        ),
        (
            "aborted there, not yet here",
            &|it| {
                it.on_hand_off(Err("gone".into()), at(1));
                it.on_answer(Ok(JobOutcome::Aborted), at(1));
            },
            None,
        ),
        (
            "aborted there and here",
            &|it| {
                it.on_hand_off(Err("gone".into()), at(1));
                it.on_answer(Ok(JobOutcome::Aborted), at(1));
                it.on_applied(&ABORT, &applied(&ABORT));
            },
            Some(false),
        ),
        (
            "handed off, not yet here",
            &|it| it.on_hand_off(Ok(()), at(1)),
            None,
        ),
    ];
    for (name, event, expect) in events {
        let slots = SlotRanges::single(7);
        let mut it = ClaimJob::new(slots.clone(), SOURCE, Limits::default());
        it.on_exported(Ok((JOB, SlotEpochs::default())));
        let claim = SlotRecord::Claim {
            job: JOB,
            slots,
            source: SOURCE,
            epochs: SlotEpochs::default(),
        };
        it.on_applied(&claim, &applied(&claim));
        event(&mut it);
        let answer = std::iter::from_fn(|| it.poll_action()).find_map(|action| match action {
            ClaimAction::Finished(answer) => Some(answer.is_ok()),
            _ => None,
        });
        assert_eq!((answer, it.is_over()), (expect, expect.is_some()), "{name}");
    }
    let mut refused = ClaimJob::new(SlotRanges::single(7), ShardId([5; 20]), Limits::default());
    refused.on_exported(Err("no".into()));
    assert!(refused.is_over());
}

/// Drives an import on a node without a log, up to the point where it claims the slot.
fn claim(it: &mut PlainMigrations) {
    let (now, slots) = (at(0), SlotRanges::single(7));
    let source = (SOURCE, NODES[0]);
    it.establish(JOB, slots.clone(), source, now)
        .expect("a primary");
    for message in [
        LinkMessage::Ack(None),
        LinkMessage::SnapshotEof,
        LinkMessage::Paused(Some(0), None),
        LinkMessage::FailoverGranted,
    ] {
        it.target(JOB, now, |it| it.on_message(message, 0, now));
    }
    let mut actions = std::iter::from_fn(|| it.poll_action());
    assert!(actions.any(|it| it == PlainAction::Claim(JOB, slots.clone())));
}

/// Keys of slots that never became this node's must be dropped, or they would reappear with the
/// next migration of those slots.
#[test]
fn plain_primary_drops_keys_of_failed_import() {
    let (now, slots) = (at(0), SlotRanges::single(7));
    let mut it = PlainMigrations::new(NODES[1], Limits::default(), 10);
    let begun = || ImportNotice::Begun {
        job: JOB,
        source: None,
        slots: slots.clone(),
    };
    let dropped = |it: &mut PlainMigrations| {
        let actions: Vec<_> = std::iter::from_fn(|| it.poll_action()).collect();
        it.on_dropped(JOB, now);
        assert!(!it.is_importing());
        actions.iter().any(|it| matches!(it, PlainAction::Drop(..)))
    };
    it.on_view(true, |_| Some(NODES[0]), now);
    // Case 1: the data file loaded at startup ends in the middle of an import.
    it.on_notice(begun(), now);
    assert!(it.is_importing() && dropped(&mut it));
    // Case 2: the source no longer owns the slots when this node tries to claim them.
    claim(&mut it);
    it.on_claimed(JOB, false, now);
    assert!(dropped(&mut it));
    // Case 3: a full resync replaces this node's data during its primary's import.
    it.on_view(false, |_| Some(NODES[0]), now);
    it.on_notice(begun(), now);
    assert!(it.is_importing());
    it.on_resync(now);
    assert!(!it.is_importing());
}

/// Checks that no imported keys are dropped while their slots are being claimed. This node may own
/// the slots by now, and its clients may have written to them.
#[test]
fn nothing_is_dropped_while_slots_are_being_claimed() {
    let now = at(0);
    let mut it = PlainMigrations::new(NODES[1], Limits::default(), 10);
    it.on_view(true, |_| Some(NODES[0]), now);
    claim(&mut it);
    it.on_flushed(now);
    it.on_view(true, |_| None, now);
    it.on_target_link_down(JOB, now);
    it.on_tick(at(1 << 30));
    it.on_claimed(JOB, true, now);
    assert!(!it.is_importing());
    let mut actions = std::iter::from_fn(|| it.poll_action());
    assert!(!actions.any(|it| matches!(it, PlainAction::Drop(..))));
}

/// Checks that a flush aborts running exports. Otherwise the target would still have the flushed
/// keys.
#[test]
fn flush_aborts_exports() {
    let (now, slots) = (at(0), SlotRanges::single(7));
    let mut it = PlainMigrations::new(NODES[0], Limits::default(), 10);
    it.on_view(true, |_| Some(NODES[0]), now);
    it.start(JOB, slots, (TARGET, NODES[1]), now)
        .expect("a primary");
    assert!(it.is_exporting());
    it.on_flushed(now);
    assert!(!it.is_exporting());
}

/// Only a primary accepts imports or deletes the keys of unfinished ones. A replica must leave both
/// to its primary, so that their data stays identical.
#[test]
fn plain_node_imports_only_as_primary() {
    let (now, slots) = (at(0), SlotRanges::single(7));
    let source = (SOURCE, NODES[0]);
    let other = JobId([8; 20]);
    let mut it = PlainMigrations::new(NODES[1], Limits::default(), 10);
    for is_primary in [false, true] {
        it.on_view(is_primary, |_| Some(NODES[0]), now);
        let begun = it.establish(JOB, slots.clone(), source, now);
        assert_eq!(begun.is_ok(), is_primary);
    }
    let another = SlotRanges::single(9);
    assert!(it.establish(JOB, another.clone(), source, now).is_err());
    assert!(it.establish(other, slots.clone(), source, now).is_err());
    assert_eq!(it.establish(other, another, source, now), Ok(()));

    let drops = |it: &mut PlainMigrations| {
        let actions = std::iter::from_fn(|| it.poll_action());
        let drops = actions.filter(|it| matches!(it, PlainAction::Drop(..)));
        drops.count()
    };
    let mut it = PlainMigrations::new(NODES[1], Limits::default(), 10);
    it.on_view(false, |_| Some(NODES[0]), now);
    it.on_notice(
        ImportNotice::Begun {
            job: JOB,
            source: None,
            slots,
        },
        now,
    );
    for (is_primary, dropped) in [(false, 0), (true, 1), (true, 0), (false, 0), (true, 1)] {
        it.on_view(is_primary, |_| Some(NODES[0]), now);
        assert_eq!(drops(&mut it), dropped);
    }
}
