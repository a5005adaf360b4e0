//! Tests for the timing behavior of one side of a migration.

use crate::sides::{JOB, at, source, source_actions, target, target_actions};
use holdfast_slot_migration::{
    Ending, JobOutcome, Limits, LinkMessage, SlotRecord, SourceAction, SourceState, TargetAction,
    TargetState,
};

/// Returns the number of seconds until the source pauses, under continuous writes that keep `lag`
/// bytes in flight.
fn pause_after_s(lag: u64) -> Option<u64> {
    let mut it = source(SourceState::WaitingToPause);
    for tenth in 1..=600 {
        let now = at(tenth * 100);
        let position = (1 << 20) + lag + tenth * 1000;
        it.on_streamed(position, 0, now);
        it.on_message(LinkMessage::Ack(Some(position - lag)), now);
        it.on_tick(now);
        let actions = source_actions(&mut it);
        if actions.contains(&SourceAction::Pause) {
            return Some(tenth / 10);
        }
        assert_eq!(it.state(), SourceState::WaitingToPause);
    }
    None
}

/// Under steady writes, the source's pause threshold must grow, or the migration would never
/// finish. A greater lag delays the pause for longer.
#[test]
fn steady_writes_delay_but_do_not_prevent_the_pause() {
    let limits = Limits::default();
    let time_limit_s = limits.pause_escalation_delay_ms / 1000;
    let lag = limits.pause_lag_bytes;
    assert_eq!(pause_after_s(lag / 2), Some(0));
    assert_eq!(pause_after_s(lag + 5000), Some(time_limit_s + 1));
    assert_eq!(pause_after_s(lag * 8 - 5000), Some(time_limit_s + 3));
    assert_eq!(pause_after_s(limits.pause_lag_bytes_max + 5000), None);
}

/// The source must abort the job and resume writes if the target stays silent.
#[test]
fn source_times_out_on_silent_target() {
    use SourceState::*;
    let limits = Limits::default();
    for (state, after_ms) in [
        (Connecting, limits.handshake_timeout_ms),
        (Authenticating, limits.handshake_timeout_ms),
        (Establishing, limits.handshake_timeout_ms),
        (WaitingToSnapshot, limits.silence_timeout_ms),
        (Snapshotting, limits.silence_timeout_ms),
        (Streaming, limits.silence_timeout_ms),
        (WaitingToPause, limits.silence_timeout_ms),
        (Paused, limits.pause_timeout_ms),
    ] {
        let mut it = source(state);
        it.hold_pause(true, at(0));
        let mut acks = 0;
        // Tick only when a timeout is due, like a real node.
        let failed_at = loop {
            let due = it.poll_timeout().expect("it does not wait for ever");
            it.on_tick(at(due));
            let actions = source_actions(&mut it);
            if it.state() != state {
                assert_eq!(it.state(), Aborting(Ending::Failed));
                assert!(actions.contains(&SourceAction::CloseLink));
                let resumes = actions.contains(&SourceAction::Resume);
                assert_eq!(resumes, state == Paused);
                let abort = SlotRecord::Abort { job: JOB };
                assert!(actions.contains(&SourceAction::Propose(abort)));
                break due;
            }
            let is_ack = |it: &SourceAction| matches!(it, SourceAction::Send(LinkMessage::Ack(_)));
            acks += actions.iter().filter(|it| is_ack(it)).count() as u64;
            assert!(it.poll_timeout() > Some(due), "{state:?}");
        };
        assert_eq!(failed_at, after_ms, "{state:?}");
        let speaks = after_ms == limits.silence_timeout_ms;
        let seconds = after_ms / limits.ack_interval_ms;
        let expected = if speaks {
            seconds - 1..seconds + 1
        } else {
            0..1
        };
        assert!(expected.contains(&acks), "{acks} ACKs while {state:?}");
    }
}

/// If the source stays silent, the target must abort on its own only while it lacks data. Once it
/// has all data it must ask for the outcome, because the source may have handed off.
#[test]
fn target_aborts_or_resolves_on_silent_source() {
    use TargetState::*;
    let limits = Limits::default();
    for (state, after_ms, then) in [
        (WaitingForAck, limits.silence_timeout_ms, Aborting),
        (ReceivingSnapshot, limits.silence_timeout_ms, Aborting),
        (WaitingForPaused, limits.silence_timeout_ms, Aborting),
        (Requested, limits.pause_timeout_ms, Resolving),
    ] {
        let mut it = target(state);
        let mut acks = 0;
        let failed_at = loop {
            let due = it.poll_timeout().expect("it does not wait for ever");
            it.on_tick(at(due));
            let actions = target_actions(&mut it);
            if it.state() != state {
                assert_eq!(it.state(), then);
                assert!(actions.contains(&TargetAction::CloseLink));
                let asks = |it: &TargetAction| matches!(it, TargetAction::Ask { .. });
                assert_eq!(actions.iter().any(asks), then == Resolving);
                break due;
            }
            acks += actions.len() as u64;
            assert!(it.poll_timeout() > Some(due), "{state:?}");
        };
        assert_eq!(failed_at, after_ms, "{state:?}");
        let speaks = matches!(state, ReceivingSnapshot | WaitingForPaused);
        let seconds = after_ms / limits.ack_interval_ms;
        let expected = if speaks {
            seconds - 1..seconds + 1
        } else {
            0..1
        };
        assert!(expected.contains(&acks), "{acks} ACKs while {state:?}");
    }
}

/// A target that has all data but has lost its link must keep asking the source for the outcome,
/// with exponential backoff. It cannot decide alone, and the source shard may be leaderless for a
/// long time.
#[test]
fn a_target_in_doubt_asks_until_it_has_an_answer() {
    let limits = Limits::default();
    let mut it = target(TargetState::Requested);
    it.on_link_down(at(0));
    let mut asked = 0;
    let mut last = 0;
    while last < 60_000 {
        let actions = target_actions(&mut it);
        asked += actions
            .iter()
            .filter(|it| matches!(it, TargetAction::Ask { .. }))
            .count();
        it.on_answer(Err("no leader".into()), at(last));
        let due = it.poll_timeout().expect("it goes on to ask");
        assert!((last + limits.retry_min_ms..=last + limits.retry_max_ms).contains(&due));
        last = due;
        it.on_tick(at(last));
    }
    assert!((30..50).contains(&asked), "asked {asked} times in a minute");
    it.on_answer(Ok(JobOutcome::HandedOff), at(last));
    let adopt = TargetAction::Propose(SlotRecord::Adopt { job: JOB });
    assert!(target_actions(&mut it).contains(&adopt));
}

/// Checks that a snapshot waits for a slow link. Otherwise the rest of the snapshot would be
/// buffered in the source's memory.
#[test]
fn a_snapshot_waits_for_a_slow_link() {
    let window = Limits::default().window_bytes;
    let mut it = source(SourceState::Snapshotting);
    assert!(it.wants_snapshot_step());
    it.on_streamed(window, window, at(0));
    assert!(!it.wants_snapshot_step());
    it.on_message(LinkMessage::Ack(Some(1)), at(0));
    assert!(it.wants_snapshot_step());
}

/// The backlog limit must abort a job for accumulated writes but not for one large key, because a
/// key is sent whole and may exceed the limit.
#[test]
fn backlog_limit_applies_to_writes_but_not_to_a_large_key() {
    let max = Limits::default().backlog_bytes_max;
    let mut it = source(SourceState::Snapshotting);
    it.on_streamed(max * 2, max * 2, at(0));
    assert_eq!(it.state(), SourceState::Snapshotting);
    let mut it = source(SourceState::Snapshotting);
    for n in 1..=4 {
        assert_eq!(it.state(), SourceState::Snapshotting);
        it.on_streamed(n * max / 2, n * max / 2, at(0));
    }
    assert_eq!(it.state(), SourceState::Aborting(Ending::Failed));
}

#[test]
fn failed_delivery_is_retried_with_backoff() {
    let mut it = source(SourceState::HandedOff);
    it.on_delivery(Err("nobody leads".into()), at(5));
    assert!(it.poll_timeout() > Some(5));
    it.on_tick(at(5));
    assert_eq!(source_actions(&mut it), []);
    it.on_tick(at(5 + Limits::default().retry_max_ms));
    let told = source_actions(&mut it);
    assert!(matches!(told[..], [SourceAction::Deliver(_)]), "{told:?}");
}

/// `ADOPTED` completes a handoff without waiting for a separate delivery. Before the handoff is
/// committed, it must not make the source forget the job.
#[test]
fn adoption_is_confirmed_once_and_only_after_the_handoff() {
    use SourceState::*;
    let forget = SourceAction::Propose(SlotRecord::Forget { job: JOB });
    for (state, then) in [
        (Streaming, Aborting(Ending::Failed)),
        (Paused, Aborting(Ending::Failed)),
        (Deciding, Deciding),
        (HandedOff, HandedOff),
    ] {
        let mut it = source(state);
        it.on_message(LinkMessage::Adopted, at(1));
        assert_eq!(it.state(), then);
        let forgets = source_actions(&mut it).contains(&forget);
        assert_eq!(forgets, state == HandedOff, "{state:?}");
        it.on_message(LinkMessage::Adopted, at(2));
        it.on_tick(at(Limits::default().adopt_wait_ms));
        assert_eq!(source_actions(&mut it), [], "{state:?}");
    }
}
