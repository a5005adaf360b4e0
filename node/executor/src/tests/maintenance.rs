//! Tests what clients see during a planned handover.

use super::Test;
use crate::connection::ConnId;
use crate::migration::exec::PauseId;
use holdfast_ids::SlotRanges;

fn notified_client() -> (Test, ConnId) {
    let mut t = Test::new(true);
    let c = t.connect();
    t.send(c, "HELLO 3\nCLIENT MAINT_NOTIFICATIONS ON\n");
    t.read(c);
    (t, c)
}

#[test]
fn announcement_ends_before_the_relaxed_timeout() {
    let (mut t, c) = notified_client();
    crate::migration::pause_slots(&mut t.ex, PauseId::HandOver, &SlotRanges::all());
    t.pass(0);
    assert!(t.read(c).contains("FAILING_OVER"));
    t.pass(7000);
    assert_eq!(t.read(c), "");
    t.pass(2000);
    assert!(t.read(c).contains("FAILED_OVER"));
    crate::migration::resume_slots(&mut t.ex, PauseId::HandOver);
    t.pass(0);
    assert_eq!(t.read(c), "");
}

#[test]
fn unused_connection_is_notified_only_once() {
    let (mut t, c) = notified_client();
    let hand_over = |t: &mut Test| {
        crate::migration::pause_slots(&mut t.ex, PauseId::HandOver, &SlotRanges::all());
        t.pass(1);
        crate::migration::resume_slots(&mut t.ex, PauseId::HandOver);
        t.pass(1);
        t.read(c).matches("_OVER").count()
    };
    assert_eq!([hand_over(&mut t), hand_over(&mut t)], [2, 0]);
    t.send(c, "PING\n");
    assert_eq!(hand_over(&mut t), 2);
}

/// A read that is executed during a handover would fail when the lease is given up.
#[test]
fn reads_wait_for_a_handover() {
    let mut t = Test::new(true);
    let c = t.connect();
    crate::migration::pause_slots(&mut t.ex, PauseId::HandOver, &SlotRanges::all());
    t.send(c, "PING\nEXISTS k\n");
    assert_eq!(t.read(c), "+PONG\n");
    crate::migration::resume_slots(&mut t.ex, PauseId::HandOver);
    t.pass(1);
    assert_eq!(t.read(c), ":0\n");
}

#[test]
fn announcement_ends_before_a_delayed_reply_and_omits_go_redis() {
    let (mut t, c) = notified_client();
    let go_redis = t.connect();
    t.send(
        go_redis,
        "HELLO 3\nCLIENT MAINT_NOTIFICATIONS ON\nCLIENT SETINFO LIB-NAME go-redis(,go1)\n",
    );
    t.read(go_redis);
    crate::migration::pause_slots(&mut t.ex, PauseId::HandOver, &SlotRanges::all());
    t.send(c, "EXISTS k\n");
    crate::migration::resume_slots(&mut t.ex, PauseId::HandOver);
    t.pass(1);
    let output = t.read(c);
    assert!(
        output.contains("FAILED_OVER") && output.ends_with(":0\n"),
        "{output}"
    );
    assert_eq!(t.read(go_redis), "");
}
