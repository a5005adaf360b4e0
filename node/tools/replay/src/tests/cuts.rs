//! Where the replay of one shard stops.

use super::*;

#[track_caller]
fn check(primary: &Primary, cut: Cut, expected: Result<&str, &str>) {
    match (primary.replay(cut, &workspace(1 << 20)), expected) {
        (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{error}"),
        (found, _) => assert_eq!(Ok(&*names(&found.unwrap())), expected),
    }
}

#[test]
fn a_position_cuts_within_a_record_but_not_within_a_transaction() {
    let mut primary = Primary::new(1, false);
    let end = primary.apply(&[
        &[b"SELECT", b"0"],
        &[b"INCR", b"a"],
        &[b"MULTI"],
        &[b"INCR", b"b"],
        &[b"INCR", b"c"],
        &[b"EXEC"],
        &[b"INCR", b"d"],
    ]);
    primary.snapshot();
    primary.run("FLUSHALL");
    for (place, expected) in (0..).zip(["", "", "a", "a", "a", "a", "a b c"]) {
        check(&primary, Cut::Before(end.at(place)), Ok(expected));
    }
    check(&primary, Cut::Before(end), Ok("a b c d"));
    let foreign = Position { tag: Tag(8), ..end };
    for wrong in [
        end.at(7),
        foreign,
        foreign.at(1),
        Position {
            index: 3,
            ..end.at(0)
        },
    ] {
        check(&primary, Cut::Before(wrong), Err("no write at"));
    }
    check(
        &primary,
        Cut::Before(Position {
            index: 0,
            ..end.at(0)
        }),
        Err("no snapshot"),
    );
    assert_eq!(time_of(&primary.history, end.at(1)).unwrap(), Some(1));
    assert!(time_of(&primary.history, foreign.at(1)).is_err());
}

#[test]
fn a_time_cuts_before_the_first_later_record() {
    let mut primary = Primary::new(1, false);
    let times = [Some(10), Some(30), Some(20), Some(40), None, None, Some(50)];
    for (key, time_ms) in ('a'..).zip(times) {
        primary.run(&format!("INCR {key}"));
        primary.history.records.last_mut().unwrap().time_ms = time_ms;
    }
    check(&primary, Cut::Time(9), Ok(""));
    check(&primary, Cut::Time(29), Ok("a"));
    check(&primary, Cut::Time(30), Ok("a b c"));
    check(&primary, Cut::Time(45), Err("no commit times"));
    check(&primary, Cut::Time(50), Ok("a b c d e f g"));
}

#[test]
fn a_snapshot_must_be_complete_and_loses_its_emptied_slots() {
    let mut primary = Primary::new(1, true);
    primary.run("INCR a; INCR b");
    primary.snapshot();
    primary.history.bases[1].emptied = SlotRanges::single(holdfast_engine::key_slot(b"a"));
    check(&primary, Cut::End, Ok("b"));
    primary.history.files[1].pop();
    check(&primary, Cut::End, Err("unexpected end"));
}
