//! Times are in seconds after an arbitrary start, and each reading has the next log index.

use super::*;

const START: i64 = 1_000_000;

fn ms(seconds: i64) -> u64 {
    (START + seconds) as u64 * 1000
}

fn of_records(times: &[i64]) -> Timeline {
    let mut timeline = Timeline::default();
    for (index, time) in (1..).zip(times) {
        timeline.on_record(index, ms(*time));
    }
    timeline
}

/// The markers are read once per second.
fn of_markers(times: impl IntoIterator<Item = i64>) -> Timeline {
    let mut timeline = Timeline::default();
    for (index, time) in (1..).zip(times) {
        timeline.on_marker(index, ms(time), crate::tests::read_at(index * 1000));
    }
    timeline
}

fn doubts(timeline: &Timeline) -> Vec<[i64; 2]> {
    let seconds = |ms: u64| ms.div_ceil(1000) as i64 - START;
    Vec::from_iter(timeline.jumps.iter().map(|it| it.doubt_ms.map(seconds)))
}

#[test]
fn commit_times_show_which_times_are_in_doubt() {
    let cases: [(&[i64], &[[i64; 2]]); 8] = [
        (&[0, 5, 4, 900, 901], &[]),
        (&[0, 45, 46, 2, 3], &[[0, 46]]),
        (&[0, 1, -9000, 9, 10], &[[-9000, 9]]),
        (&[0, 45, 30, 40, 60], &[[0, 60]]),
        (&[0, 1, -30, 50], &[[-30, 50]]),
        (&[3600, 3601, 2, 3], &[[2, 3601]]),
        (&[0, 900, -900, 3], &[[-900, 900]]),
        (&[0, 60, 9000, 5, 6], &[[0, 9000]]),
    ];
    for (times, expected) in cases {
        assert_eq!(doubts(&of_records(times)), expected, "{times:?}");
    }
}

/// Covers every sequence of five errors between two right times, with and without markers.
#[test]
fn any_sequence_of_wrong_times_is_cut_correctly_or_refused() {
    const OFFSETS: [i64; 5] = [0, -9000, -100, 100, 9000];
    for case in 0..2 * 5_usize.pow(5) {
        let offset = |at: u64| match at {
            1..=5 => OFFSETS[case / 2 / 5_usize.pow(at as u32 - 1) % 5],
            _ => 0,
        };
        let shown_ms = |at: u64| ms(at as i64 * 10 + offset(at));
        let mut timeline = Timeline::default();
        for at in 0..=6 {
            timeline.on_record(at + 1, shown_ms(at));
            if case % 2 == 1 && at % 2 == 0 {
                timeline.on_marker(at + 1, shown_ms(at), crate::tests::read_at(at * 10_000));
            }
        }
        for at in 0..6 {
            let time_ms = ms(at as i64 * 10 + 5);
            let is_right = (0..=6).all(|it| (shown_ms(it) > time_ms) == (it > at));
            assert!(
                is_right || timeline.jumps().any(|it| it.is_in_doubt(time_ms)),
                "{case} {at}"
            );
        }
    }
}

#[test]
fn many_entries_with_one_time_are_no_jump() {
    let times = [&[0][..], &[45; 40], &[90]].concat();
    assert_eq!(of_records(&times).jumps, []);
}

fn jump(timeline: &mut Timeline, index: u64, from: i64, to: i64) {
    timeline.on_note(&ClockNote {
        index,
        time_ms: ms(to),
        jumped_from_ms: Some(ms(from)),
    });
}

#[test]
fn notes_show_jumps_that_look_like_idle_periods() {
    for offset in [-500, 500] {
        let mut timeline = of_records(&[0]);
        jump(&mut timeline, 2, 1000, 1000 + offset);
        timeline.on_record(3, ms(1001 + offset));
        jump(&mut timeline, 4, 1005 + offset, 1005);
        timeline.on_record(5, ms(9000));
        let is_in_doubt = |now| timeline.jumps.iter().any(|it| it.is_in_doubt(ms(now)));
        assert_eq!(
            [-1, 1002, 9001].map(is_in_doubt),
            [false, true, false],
            "{offset}"
        );
    }
}

#[test]
fn later_jumps_add_up_to_the_error_of_a_clock_that_is_right_again() {
    for offsets in [
        [0, 60, 0, 60],
        [0, -60, 0, -60],
        [0, 60, 120, 30],
        [90, 90, -30, 0],
    ] {
        // Each offset lasts for 1000 s. The clock is right afterwards.
        let offset_at = |now: i64| offsets.get(now as usize / 1000).copied().unwrap_or(0);
        let mut timeline = Timeline::default();
        for now in 1..5000 {
            let (old, new) = (offset_at(now - 1), offset_at(now));
            if old != new {
                jump(&mut timeline, now as u64, now + old, now + new);
            }
            timeline.on_record(now as u64, ms(now + new));
        }
        timeline.drop_before(1200, ms(1200 + offset_at(1200)));
        for now in [1500, 2500, 3500, 4500] {
            let expected = Some(-offset_at(now) * 1000).filter(|it| *it != 0);
            assert_eq!(timeline.later_shift_ms(ms(now)), expected, "{offsets:?}");
        }
    }
}

#[test]
fn a_skew_applies_to_the_history_since_the_clocks_last_agreed() {
    let mut timeline = of_records(&[0, 50]);
    timeline.on_marker(2, ms(100), crate::tests::read_at(ms(105)));
    timeline.on_marker(2, ms(106), crate::tests::read_at(ms(106)));
    timeline.on_marker(2, ms(200), crate::tests::read_at(ms(200)));
    timeline.on_marker(2, ms(300), crate::tests::read_at(ms(330)));
    let skews = [20, 150, 250].map(|now| timeline.skew_ms(ms(now)));
    assert_eq!(skews, [Some(5000), None, Some(30_000)]);
}

#[test]
fn an_idle_period_does_not_undo_a_logged_jump() {
    let mut timeline = of_records(&[0, 100]);
    jump(&mut timeline, 3, 100, 70);
    timeline.on_record(4, ms(71));
    timeline.on_record(5, ms(101));
    assert!(timeline.jumps[0].is_in_doubt(ms(80)));
}

#[test]
fn a_marker_and_a_note_of_the_same_jump_are_one_jump() {
    for (to, is_marker_first) in [(-900, false), (-900, true), (900, false), (900, true)] {
        let mut timeline = of_markers(0..10);
        if is_marker_first {
            timeline.on_marker(10, ms(to), crate::tests::read_at(11_000));
        }
        jump(&mut timeline, 11, 10, to);
        timeline.on_marker(11, ms(to + 1), crate::tests::read_at(12_000));
        let shapes = Vec::from_iter(timeline.jumps.iter().map(|it| it.shape));
        assert_eq!(shapes, [if to < 0 { Shape::Back } else { Shape::Forward }]);
    }
}

/// Each second has a record and a marker, with these times.
fn of_busy_shard(times: impl IntoIterator<Item = (i64, i64)>) -> Timeline {
    let mut timeline = Timeline::default();
    for (index, (record, marker)) in (1..).zip(times) {
        timeline.on_record(index, ms(record));
        timeline.on_marker(index, ms(marker), crate::tests::read_at(index * 1000));
    }
    timeline
}

#[test]
fn one_marker_shows_that_earlier_records_are_ahead() {
    let mut timeline = of_records(&[0, 1, 900, 901]);
    timeline.on_marker(4, ms(5), crate::tests::read_at(5000));
    assert_eq!(doubts(&timeline), [[1, 901]]);
}

#[test]
fn a_slow_commit_is_not_a_jump() {
    let timeline = of_busy_shard((0..30).map(|now| match now {
        5..=20 => (5, now),
        _ => (now, now),
    }));
    assert_eq!(timeline.jumps, []);
}

#[test]
fn markers_are_compared_with_a_monotonic_clock() {
    assert!(of_markers(0..200).jumps.is_empty());
    assert_eq!(doubts(&of_markers([0, 1, 47, 48])), [[1, 47]]);
    assert_eq!(
        doubts(&of_markers([0, 1, 47, 48, 4, 5])),
        [[1, 47], [1, 48]]
    );
    assert_eq!(
        doubts(&of_markers([0, 1, -900, -899, 4, 5])),
        [[-900, 4], [-899, 4]]
    );
}

#[test]
fn a_first_record_from_long_before_the_chain_is_no_slow_commit() {
    for (time, expected) in [(-3600, &[[-3600, 14]][..]), (-5, &[])] {
        let mut timeline = of_markers(0..3);
        timeline.on_record(4, ms(time));
        timeline.on_marker(4, ms(14), crate::tests::read_at(15_000));
        assert_eq!(doubts(&timeline), expected, "{time}");
    }
}

#[test]
fn merged_jumps_stay_in_doubt() {
    let times = Vec::from_iter(
        (0..100)
            .flat_map(|it| [it * 10, it * 10 + 9000])
            .chain([1000]),
    );
    let timeline = of_records(&times);
    assert_eq!(timeline.jumps.len(), JUMPS_MAX);
    assert!((0..1000).all(|time| timeline.jumps.iter().any(|it| it.is_in_doubt(ms(time)))));
}

/// Runs a shard whose clock is off by `offset` during `wrong`. Returns its timeline, and the real
/// time, the index and the stored time of each write.
fn run_shard(
    offset: i64,
    wrong: Range<i64>,
    write_every: i64,
    is_watched: impl Fn(i64) -> bool,
    marker_overtakes: bool,
) -> (Timeline, Vec<(i64, u64, u64)>) {
    let shown = |now| now + offset * i64::from(wrong.contains(&now));
    let (mut timeline, mut writes, mut index) = (of_records(&[0]), Vec::new(), 1);
    for now in 1..=400 {
        let read = crate::tests::read_at(now as u64 * 1000);
        if !is_watched(now) {
            timeline.marker = None;
        }
        if shown(now) != shown(now - 1) + 1 {
            if marker_overtakes && is_watched(now) {
                timeline.on_marker(index, ms(shown(now)), read.clone());
            }
            index += 1;
            jump(&mut timeline, index, shown(now - 1) + 1, shown(now));
        }
        if now % write_every == 0 {
            index += 1;
            timeline.on_record(index, ms(shown(now)));
            writes.push((now, index, ms(shown(now))));
        }
        if is_watched(now) {
            timeline.on_marker(index, ms(shown(now)), read);
        }
    }
    (timeline, writes)
}

#[test]
fn after_a_correction_each_time_is_right_or_in_doubt() {
    let watchers: [fn(i64) -> bool; 4] = [|_| true, |_| false, |now| now < 102, |now| now >= 102];
    let offsets = [-9000_i64, -100, -60, -30, -5, 5, 30, 60, 100, 9000];
    let faults = offsets
        .iter()
        .flat_map(|it| [1, 4, 25].map(|len| (*it, len)));
    // A clock that is wrong for longer than it is off shows times that look right.
    for (offset, len) in faults.filter(|(offset, len)| offset.abs() > *len) {
        for (every, case) in [1, 7, 34, 100]
            .iter()
            .flat_map(|it| (0..8).map(|n| (*it, n)))
        {
            let (timeline, writes) = run_shard(
                offset,
                100..100 + len,
                every,
                watchers[case / 2],
                case % 2 == 1,
            );
            let is_in_doubt = |at_ms| timeline.jumps.iter().any(|it| it.is_in_doubt(at_ms));
            let context = format!("{offset} {len} {every} {case}: {:?}", timeline.jumps);
            assert!(offset == 9000 || !is_in_doubt(ms(350)), "{context}");
            // The first later write, by real and by stored time. Neither ever moves back.
            let (mut expected, mut found) = (0, 0);
            for now in (1..400).filter(|now| !is_in_doubt(ms(*now) + 500)) {
                let is_later = |it: &&(_, _, u64)| it.2 > ms(now) + 500;
                expected += (writes[expected..].iter().take_while(|it| it.0 <= now)).count();
                found += (writes[found..].iter().take_while(|it| !is_later(it))).count();
                assert_eq!(found, expected, "{now} {context}");
            }
        }
    }
}

#[test]
fn a_derived_timeline_includes_each_observed_jump_once() {
    let mut observed = of_markers([0, 1, 50, 51, 52, 200]);
    for (since, expected) in [
        (None, &[][..]),
        (Some(3), &[[1, 50], [52, 200]]),
        (Some(4), &[[52, 200]]),
    ] {
        observed.since = since;
        let mut derived = observed.clone();
        derived.refine(Timeline::default());
        derived.refine(derived.clone());
        assert_eq!(doubts(&derived), expected, "{since:?}");
        assert_eq!(derived.skews, observed.skews);
    }
}

#[test]
fn only_the_same_primary_can_commit_a_write_from_before_its_marker() {
    for (tag, expected) in [(0, &[][..]), (2, &[[3, 12]])] {
        let mut timeline = of_markers(0..10);
        timeline.on_tag(Tag(tag));
        timeline.on_record(11, ms(3));
        timeline.on_record(12, ms(12));
        assert_eq!(doubts(&timeline), expected, "{tag}");
    }
}

#[test]
fn the_fields_of_release_1_0_are_read_and_written() {
    let mut stored = serde_json::json!({
        "since": 1, "keyless_until": null, "compared_ms": 9, "first_ms": 1, "index": 4,
        "time_ms": 9, "record_ms": 8, "primary": [1, 1],
        "skews": [{ "period_ms": [1, 2], "largest_ms": 3, "is_open": false }],
        "gaps": [{ "index": 1, "from_ms": 1, "until_ms": 2, "is_measured": true }],
        "jumps": [{
            "shape": "excursion", "indexes": [1, 3], "doubt_ms": [3, 5], "span_ms": [5, 90],
            "is_open": false, "is_logged": false,
        }],
    });
    let timeline: Timeline = serde_json::from_value(stored.clone()).unwrap();
    assert_eq!(timeline.jumps[0].doubt_ms(), [3, 90]);
    stored["measured_ms"] = serde_json::Value::Null;
    assert_eq!(serde_json::to_value(timeline).unwrap(), stored);
}

#[test]
fn a_clock_that_loses_time_during_an_outage_puts_the_outage_in_doubt() {
    let mut timeline = of_markers([0]);
    timeline.on_marker(2, ms(20), crate::tests::read_at(61_000));
    assert_eq!(doubts(&timeline), [[0, 60]]);
}

#[test]
fn a_record_with_a_wrong_time_may_precede_the_marker_before_it() {
    // Five markers also overtake the record that reveals the jump.
    for markers in [1, 5] {
        let mut timeline = of_records(&[0]);
        (1..=markers).for_each(|second| timeline.on_mark(1, ms(second)));
        timeline.on_record(2, ms(9000));
        timeline.on_record(3, ms(2));
        assert_eq!(doubts(&timeline), [[0, 9000]], "{markers}");
    }
}
