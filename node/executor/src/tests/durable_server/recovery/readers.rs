//! Tests what a primary reports about the readers of its log: replicas and archives.

use super::*;
use crate::durability::readers::{NOTE_INTERVAL_MS, retention};
use holdfast_shard::history::{Mark, ReaderNote, STREAM};
use std::time::Duration;

/// Returns whether the note needed no log entry, or `None` if it was refused.
fn note(p: &mut Primary, name: &str, reached: Option<Mark>) -> Option<bool> {
    let (journal, name) = (p.t.ex.core.shard.journal.quorum_mut().unwrap(), name.into());
    let result = journal.note_reader(ReaderNote { name, reached });
    p.commit();
    result.ok()
}

#[test]
fn an_archive_shows_its_latest_progress_and_retains_from_the_logged_one() {
    let mut p = Primary::new();
    for (index, time_ms, logged) in [(1, 1000, 1), (2, 2000, 1), (3, 1000 + NOTE_INTERVAL_MS, 3)] {
        assert_eq!(
            note(&mut p, "a", Some(Mark { index, time_ms })),
            Some(index != logged)
        );
        let lag_ms = p.t.now.unix_ms() - time_ms;
        let info = p.direct("INFO durability");
        assert!(
            info.contains(&format!("name=a,index={index},lag_ms={lag_ms} ")),
            "{info}"
        );
        assert!(info.contains(&format!("archive_lag_ms:{lag_ms}")), "{info}");
        assert_eq!(retention(&p.t.ex.core).unwrap().after, Some(logged));
    }
    assert_eq!(note(&mut p, "a", None), Some(false));
    assert_eq!(retention(&p.t.ex.core).unwrap().after, None);
}

#[test]
fn a_flush_can_be_undone_for_the_configured_time() {
    for (seconds, age_ms, is_undoable) in [
        (0, 0, false),
        (1, 999, true),
        (1, 1000, false),
        (3600, 3_599_999, true),
        (3600, 3_600_000, false),
        // The clock was set back.
        (1, -5000, true),
    ] {
        let mut p = Primary::new();
        let config = &mut p.t.ex.core.config;
        (config.force("raft-log-undo-seconds", &seconds.to_string())).unwrap();
        assert_eq!(p.direct("SET k v\nFLUSHALL"), "+OK +OK");
        let expected = Vec::from_iter(is_undoable.then_some(p.log.len() as u64));
        let core = &mut p.t.ex.core;
        core.now.unix_us = core.now.unix_us.saturating_add_signed(age_ms * 1000);
        let undoable = retention(core).unwrap().undoable;
        assert_eq!(undoable, expected, "{age_ms} ms of {seconds} s");
    }
}

#[test]
fn the_log_is_retained_for_the_slowest_reader_and_only_the_change_stream_expires() {
    let mut p = Primary::new();
    let time_ms = p.t.now.unix_ms();
    for (name, index) in [(STREAM, 1), ("a", 3), ("b", 2)] {
        note(&mut p, name, Some(Mark { index, time_ms }));
    }
    for (age_minutes, after) in [(0, 1), (60, 1), (61, 2), (100_000, 2)] {
        p.t.ex.core.now.unix_us = (time_ms + age_minutes * 60_000) * 1000;
        assert_eq!(retention(&p.t.ex.core).unwrap().after, Some(after));
    }
}

#[test]
fn the_number_of_archives_is_bounded() {
    let (mut p, index, time_ms) = (Primary::new(), 1, 1000);
    let mut register =
        |n: &u8| note(&mut p, &n.to_string(), Some(Mark { index, time_ms })).is_some();
    assert_eq!((0..20).filter(&mut register).count(), 16);
    assert!(register(&0));
}

#[test]
fn the_other_members_are_listed_as_replicas_while_they_respond() {
    let mut p = Primary::new();
    for (silent_s, expected) in [
        (0, "slave0:ip=127.0.0.1,port=7001,"),
        (3600, "connected_slaves:0"),
    ] {
        p.group.play().other_heard = Some(Duration::from_secs(silent_s));
        let info = p.direct("INFO replication");
        assert!(info.contains(expected), "{info}");
    }
}
