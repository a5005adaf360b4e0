//! Tests for the messages that a job exchanges with its peer, and reports to the operator.

use crate::sides::{JOB, NODES, SOURCE, TARGET, at, source, target, target_actions};
use holdfast_ids::SlotRanges;
use holdfast_slot_migration::{
    Ending, GrantAction, GrantJob, Limits, LinkMessage, ShardSlots, SlotEpochs, SlotError,
    SlotRecord, SourceState, TargetAction, TargetState,
};

#[test]
fn every_message_round_trips_under_its_subcommand() {
    use LinkMessage::*;
    for (message, subcommand) in [
        (Ack(None), "ACK"),
        (Ack(Some(u64::MAX)), "ACK"),
        (SnapshotEof, "SNAPSHOT-EOF"),
        (RequestPause, "REQUEST-PAUSE"),
        (Paused(None, None), "PAUSED"),
        (Paused(Some(7), Some(SOURCE)), "PAUSED"),
        (RequestFailover(None), "REQUEST-FAILOVER"),
        (RequestFailover(Some(TARGET)), "REQUEST-FAILOVER"),
        (FailoverGranted, "FAILOVER-GRANTED"),
        (Adopted, "ADOPTED"),
    ] {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        let text = String::from_utf8(bytes).unwrap();
        let words = Vec::from_iter(text.lines().skip(2).step_by(2));
        assert_eq!(words[..3], ["CLUSTER", "SYNCSLOTS", subcommand]);
        let args = Vec::from_iter(words[2..].iter().map(|it| it.as_bytes()));
        assert_eq!(LinkMessage::parse(&args), Some(message));
    }
}

#[test]
fn a_target_closes_the_link_on_a_message_out_of_order() {
    use {LinkMessage::*, TargetState::*};
    let paused = Paused(None, None);
    for (state, awaited, then) in [
        (WaitingForAck, None, Aborting),
        (ReceivingSnapshot, Some(SnapshotEof), Aborting),
        (WaitingForPaused, Some(paused), Aborting),
        (Completing, None, Resolving),
        (Requested, Some(FailoverGranted), Resolving),
        (Adopting, None, Adopting),
    ] {
        let messages = [
            SnapshotEof,
            RequestPause,
            paused,
            RequestFailover(None),
            FailoverGranted,
            Adopted,
        ];
        for message in messages.into_iter().filter(|it| Some(*it) != awaited) {
            let mut it = target(state);
            it.on_message(message, 0, at(0));
            assert_eq!(it.state(), then, "{message:?} while {state:?}");
            assert!(target_actions(&mut it).contains(&TargetAction::CloseLink));
        }
    }
}

#[test]
fn an_import_that_ends_in_quarantine_is_reported_as_failed() {
    let job = JOB;
    let stage = SlotRecord::Stage {
        job,
        slots: SlotRanges::single(7),
        source: SOURCE,
        source_node: NODES[0],
        epochs: SlotEpochs::default(),
    };
    for (taken, ending) in [(0, Ending::Failed), (9, Ending::Success)] {
        let mut shard = ShardSlots::new(TARGET);
        shard.apply(&stage).unwrap();
        shard
            .apply(&SlotRecord::Staged { job, position: 0 })
            .unwrap();
        let mut it = target(TargetState::Requested);
        it.on_link_down(at(0));
        let take = SlotRecord::Take { job, taken };
        it.on_applied(&take, &shard.apply(&take), at(0));
        assert_eq!(it.state(), TargetState::Ended(ending));
        assert_eq!(it.view().message.contains("GETHELDSLOTS"), taken == 0);
    }
}

#[test]
fn a_rejected_export_is_reported_to_the_target() {
    let slots = SlotRanges::single(7);
    let mut it = GrantJob::new(JOB, slots, TARGET, NODES[1], Limits::default(), at(0));
    let Some(GrantAction::Propose(export)) = it.poll_action() else {
        panic!("the export is proposed first");
    };
    it.on_applied(&export, &ShardSlots::new(SOURCE).apply(&export));
    let reply = GrantAction::ReplyExport(Err(SlotError::NotOwned(7).to_string()));
    let actions = Vec::from_iter(std::iter::from_fn(|| it.poll_action()));
    assert_eq!(actions, [reply, GrantAction::Finished(None)]);
}

/// Tools read these words in `CLUSTER GETSLOTMIGRATIONS`.
#[test]
fn each_side_names_its_operation() {
    let views = [
        source(SourceState::Paused).view(),
        target(TargetState::Requested).view(),
    ];
    assert_eq!(views.map(|it| it.operation.as_str()), ["EXPORT", "IMPORT"]);
}
