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
    let cases: [Case; 8] = [
        (&[0, 5, 4, 900, 901], &[], &[0, 5, 4, 900, 901]),
        (&[0, 45, 46, 2, 3], &[[0, 2]], &[0, 2, 2, 2, 3]),
        (&[0, 1, -9000, 9, 10], &[[1, 9]], &[0, 1, 1, 9, 10]),
        (&[0, 45, 30, 40, 60], &[[0, 60]], &[0, 30, 30, 40, 60]),
        (&[0, 1, -30, 50], &[[0, 50]], &[-30, -30, -30, 50]),
        (&[3600, 3601, 2, 3], &[[3600, 3601]], &[2, 2, 2, 3]),
        (&[0, 900, -900, 3], &[[0, 900]], &[-900, -900, -900, 3]),
        (&[0, 60, 9000, 5, 6], &[[0, 9000]], &[0, 5, 5, 5, 6]),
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
            [500, 1002, 1006].map(is_in_doubt),
            [false, true, false],
            "{offset}"
        );
        let repaired_ms = timeline.ordered_ms(3, ms(1001 + offset));
        assert!((ms(1000)..=ms(1005)).contains(&repaired_ms), "{offset}");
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
    assert_eq!(timeline.ordered_ms(4, ms(71)), ms(71));
}

#[test]
fn a_jump_that_is_undone_leaves_only_its_duration_in_doubt() {
    let mut timeline = of_records(&[0]);
    jump(&mut timeline, 2, 1, 31);
    jump(&mut timeline, 3, 41, 11);
    assert_eq!(doubts(&timeline), [[1, 11]]);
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
    assert_eq!(doubts(&timeline), [[1, 5]]);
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
}

#[test]
fn a_slow_commit_is_no_jump() {
    let mut timeline = of_markers(0..10);
    timeline.on_record(11, ms(3));
    assert!(timeline.jumps.is_empty());
}

#[test]
fn a_first_record_from_long_before_the_chain_is_no_slow_commit() {
    for (time, expected) in [(-3600, &[[2, 14]][..]), (-5, &[])] {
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
    assert!(
        (1..)
            .zip(&times)
            .all(|(at, time)| timeline.ordered_ms(at, ms(*time)) <= ms(1000))
    );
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
            timeline.anchor = None;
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
            assert!(!is_in_doubt(ms(350)), "{context}");
            // The first later write, by real and by stored time. Neither ever moves back.
            let (mut expected, mut found) = (0, 0);
            for now in (1..400).filter(|now| !is_in_doubt(ms(*now) + 500)) {
                let is_later = |it: &&(_, _, _)| timeline.ordered_ms(it.1, it.2) > ms(now) + 500;
                expected += (writes[expected..].iter().take_while(|it| it.0 <= now)).count();
                found += (writes[found..].iter().take_while(|it| !is_later(it))).count();
                assert_eq!(found, expected, "{now} {context}");
            }
        }
    }
}

#[test]
fn an_excursion_does_not_hide_the_one_that_contains_it() {
    let (mut timeline, start_ms) = (Timeline::default(), 1_000_000_000_000_u64);
    for (index, hours) in (1..).zip([0, 0, 24, -1, -1, 24, 24, 0]) {
        let real_ms = start_ms + 500 * index;
        timeline.on_record(index, real_ms.saturating_add_signed(hours * 3_600_000));
    }
    let doubts = Vec::from_iter(timeline.jumps().map(Jump::doubt_ms));
    assert_eq!(doubts, [[start_ms + 1000, start_ms + 4000]]);
}

#[test]
fn a_gap_can_hide_a_jump_only_if_the_primary_has_changed() {
    for (tag, doubt) in [(1, [1, 1001]), (2, [1, 3])] {
        let mut timeline = Timeline::default();
        for (index, tag, time) in [(1, 1, 0), (2, 1, 1), (3, tag, 1000)] {
            timeline.on_tag(Tag(tag));
            timeline.on_record(index, ms(time));
        }
        jump(&mut timeline, 4, 1001, 3);
        assert_eq!(doubts(&timeline), [doubt], "{tag}");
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
        let mut derived = Timeline::default();
        derived.include(&observed);
        derived.include(&observed);
        assert_eq!(doubts(&derived), expected, "{since:?}");
        assert_eq!(derived.skews, observed.skews);
    }
}

#[test]
fn jumps_over_the_same_times_are_distinct_if_their_directions_differ() {
    let mut timeline = Timeline::default();
    for shape in [Shape::Forward, Shape::Forward, Shape::Back] {
        timeline.push(Jump::new(shape, [1, 1], [ms(0), ms(60)]));
    }
    let shapes = Vec::from_iter(timeline.jumps().map(|it| it.shape));
    assert_eq!(shapes, [Shape::Forward, Shape::Back]);
}

#[test]
fn a_merged_step_back_still_applies_to_earlier_entries() {
    let mut timeline = of_records(&[9000, 9001]);
    jump(&mut timeline, 3, 9001, 0);
    for n in 0..JUMPS_MAX as i64 {
        jump(&mut timeline, 4 + n as u64, n * 10, n * 10 + 10);
    }
    assert_eq!(timeline.jumps.len(), JUMPS_MAX);
    assert_eq!(doubts(&timeline)[0], [0, 9001]);
    // Retention must not trust the age of the entries before the step.
    assert!(timeline.unreliable_ms(1, 1) >= 9_000_000);
}
