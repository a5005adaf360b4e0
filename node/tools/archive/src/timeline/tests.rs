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
    /// The commit times, the periods in doubt, and the ordered times.
    type Case = (&'static [i64], &'static [[i64; 2]], &'static [i64]);
    let cases: [Case; 7] = [
        (&[0, 5, 4, 900, 901], &[], &[0, 5, 4, 900, 901]),
        (&[0, 45, 46, 2, 3], &[[0, 2]], &[0, 2, 2, 2, 3]),
        (&[0, 1, -9000, 9, 10], &[[1, 9]], &[0, 1, 1, 9, 10]),
        (&[0, 45, 30, 40, 60], &[[0, 60]], &[0, 30, 30, 40, 60]),
        (&[0, 1, -30, 50], &[[0, 50]], &[-30, -30, -30, 50]),
        (&[3600, 3601, 2, 3], &[[3600, 3601]], &[2, 2, 2, 3]),
        (&[0, 900, -900, 3], &[[0, 900]], &[-900, -900, -900, 3]),
    ];
    for (times, expected, ordered) in cases {
        let timeline = of_records(times);
        assert_eq!(doubts(&timeline), expected, "{times:?}");
        for ((index, time), ordered) in (1..).zip(times).zip(ordered) {
            assert_eq!(
                timeline.ordered_ms(index, ms(*time)),
                ms(*ordered),
                "{times:?}"
            );
        }
    }
}

#[test]
fn many_entries_with_one_time_show_a_stopped_clock() {
    let times = [&[0][..], &[45; 40], &[46]].concat();
    assert_eq!(doubts(&of_records(&times)), [[0, 45]]);
    let times = [&[0][..], &[1; 40], &[30]].concat();
    assert_eq!(doubts(&of_records(&times)), [[1, 30]]);
    assert!(of_records(&[0, 45, 45, 45, 90]).jumps.is_empty());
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
fn markers_that_go_back_while_commit_times_stand_still_are_one_jump() {
    let timeline = of_busy_shard((0..100).map(|now| match now {
        20..80 => (19, now - 3600),
        _ => (now, now),
    }));
    assert_eq!(doubts(&timeline), [[19, 80]]);
    let is_in_doubt = |now: i64| timeline.jumps.iter().any(|it| it.is_in_doubt(ms(now)));
    assert!((21..79).all(is_in_doubt), "{:?}", doubts(&timeline));
    assert!(
        !(0..15).chain(85..100).any(is_in_doubt),
        "{:?}",
        doubts(&timeline)
    );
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
    assert_eq!(doubts(&of_markers([0, 1, 47, 48, 4, 5])), [[1, 4]]);
    assert_eq!(doubts(&of_markers([0, 1, -900, -899, 4, 5])), [[1, 4]]);
    // Times that never decrease, after a correction and after a clock was behind. The first
    // period has the ten lost seconds and the tolerance.
    let flat = || (0..=20).chain([20; 10]);
    assert_eq!(doubts(&of_markers(flat().chain(21..30))), [[9, 20]]);
    assert_eq!(doubts(&of_markers(flat().chain(31..40))), [[20, 31]]);
}

#[test]
fn a_slow_commit_is_no_jump() {
    let mut timeline = of_markers(0..10);
    timeline.on_record(11, ms(3));
    assert!(timeline.jumps.is_empty());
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
    assert!(
        (1..)
            .zip(&times)
            .all(|(at, time)| timeline.ordered_ms(at, ms(*time)) <= ms(1000))
    );
}
