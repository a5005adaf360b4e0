//! Helpers that drive one side of a migration to a given state.

use holdfast_ids::{JobId, NodeId, ShardId, SlotRanges};
use holdfast_slot_migration::{
    Applied, HandedOff, Limits, LinkMessage, Now, SlotEpochs, SlotRecord, SourceAction, SourceJob,
    SourceState, Staging, TargetAction, TargetJob, TargetState,
};

pub const JOB: JobId = JobId([9; 20]);
pub const SOURCE: ShardId = ShardId([1; 20]);
pub const TARGET: ShardId = ShardId([2; 20]);
pub const NODES: [NodeId; 2] = [NodeId([3; 20]), NodeId([4; 20])];

pub fn at(ms: u64) -> Now {
    Now {
        mono_ms: ms,
        unix_s: ms / 1000,
    }
}

pub fn source_actions(it: &mut SourceJob) -> Vec<SourceAction> {
    std::iter::from_fn(|| it.poll_action()).collect()
}

pub fn target_actions(it: &mut TargetJob) -> Vec<TargetAction> {
    std::iter::from_fn(|| it.poll_action()).collect()
}

/// Returns the source log's record of a handed-off job.
pub fn handed_off() -> HandedOff {
    HandedOff {
        slots: SlotRanges::single(7),
        target: TARGET,
        target_node: NODES[1],
        epochs: SlotEpochs::default(),
    }
}

/// Returns a source job that has reached `state` at time zero.
pub fn source(state: SourceState) -> SourceJob {
    let now = at(0);
    let slots = SlotRanges::single(7);
    let mut it = SourceJob::new(
        JOB,
        slots,
        TARGET,
        NODES[1],
        NODES[0],
        Limits::default(),
        now,
    );
    let export = SlotRecord::Export {
        job: JOB,
        slots: SlotRanges::single(7),
        target: TARGET,
        target_node: NODES[1],
    };
    let hand_off = SlotRecord::HandOff { job: JOB };
    let steps: [&dyn Fn(&mut SourceJob); 10] = [
        &|it| it.on_applied(&export, &Ok(Applied::Exported(JOB)), now),
        &|it| it.on_authenticating(now),
        &|it| it.on_connected(now),
        &|it| it.on_establish_reply(Ok(()), now),
        &|it| it.on_snapshot_begun(1, now),
        &|it| it.on_snapshot_progress(1, true, now),
        &|it| {
            // Exceeds the pause threshold, so that the job stays in `WaitingToPause`.
            it.on_streamed(1 << 20, 0, now);
            it.on_message(LinkMessage::Ack(Some(0)), now);
            it.on_message(LinkMessage::RequestPause, now);
        },
        &|it| {
            it.on_message(LinkMessage::Ack(Some(1 << 20)), now);
            it.on_paused(1 << 20, now);
        },
        &|it| it.on_message(LinkMessage::RequestFailover(Some(TARGET)), now),
        &|it| it.on_applied(&hand_off, &Ok(Applied::HandedOff(JOB, handed_off())), now),
    ];
    let mut steps = steps.into_iter();
    while it.state() != state {
        steps.next().expect("it comes there")(&mut it);
    }
    source_actions(&mut it);
    it
}

pub fn target(state: TargetState) -> TargetJob {
    let now = at(0);
    let staging = Staging {
        slots: SlotRanges::single(7),
        source: SOURCE,
        source_node: NODES[0],
        staged: None,
        epochs: SlotEpochs::default(),
    };
    let mut it = TargetJob::new(JOB, staging, NODES[1], Limits::default(), now);
    let Some(TargetAction::Propose(stage)) = it.poll_action() else {
        panic!("the slots are staged first");
    };
    let staged = SlotRecord::Staged {
        job: JOB,
        position: 0,
    };
    let steps: [&dyn Fn(&mut TargetJob); 6] = [
        &|it| it.on_applied(&stage, &Ok(Applied::Staged(JOB)), now),
        &|it| it.on_message(LinkMessage::Ack(None), 0, now),
        &|it| it.on_message(LinkMessage::SnapshotEof, 0, now),
        &|it| it.on_message(LinkMessage::Paused(Some(0), None), 0, now),
        &|it| it.on_applied(&staged, &Ok(Applied::Staged(JOB)), now),
        &|it| it.on_message(LinkMessage::FailoverGranted, 0, now),
    ];
    let mut steps = steps.into_iter();
    while it.state() != state {
        steps.next().expect("it comes there")(&mut it);
    }
    target_actions(&mut it);
    it
}
