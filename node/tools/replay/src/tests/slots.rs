//! A slot that moves must be restored once and completely, wherever each shard is cut.

use super::*;
use holdfast_engine::key_slot;
use holdfast_feed::migrated;
use holdfast_ids::{JobId, NodeId};
use std::cell::Cell;

const JOB: JobId = JobId([9; 20]);
const NODE: NodeId = NodeId([9; 20]);
const KEYS: [&str; 3] = ["{m}1", "{m}2", "{m}3"];
const ALL: &str = "stays {m}1 {m}2 {m}3";

/// The number of records in the source's log before a migration starts.
const SETUP: u64 = 2;

fn moving() -> SlotRanges {
    SlotRanges::single(key_slot(b"m"))
}

/// Returns a source that owns all slots, and an empty target.
fn cluster() -> [Primary; 2] {
    let mut source = Primary::new(1, true);
    source.change(SlotRecord::Assign {
        slots: SlotRanges::all(),
        taken: 3,
    });
    source.run("INCR stays; INCR {m}1; INCR {m}2; SET {m}3 1 PXAT 2000000");
    [source, Primary::new(2, true)]
}

/// Writes a key of `source` to `target` with `RESTORE` or `RESTORE-ASKING`.
fn send(
    command: &[u8],
    key: &str,
    source: &Primary,
    target: &mut Primary,
) -> Option<migrated::Fingerprint> {
    let (value, expiry) = source.node.engine.resident(0, key.as_bytes())?;
    let (payload, at) = (
        DumpCodec::default().encode(value),
        expiry.unwrap_or(0).to_string(),
    );
    target.apply(&[&[
        command,
        key.as_bytes(),
        at.as_bytes(),
        &payload,
        b"REPLACE",
        b"ABSTTL",
    ]]);
    Some(migrated::fingerprint(0, &payload))
}

fn copy(key: &str, source: &Primary, target: &mut Primary) {
    send(b"RESTORE", key, source, target);
}

fn migrate(key: &str, source: &mut Primary, target: &mut Primary) {
    let sent = migrated::encode(&[send(b"RESTORE-ASKING", key, source, target).unwrap()]);
    source.apply(&[
        &[b"MULTI"],
        &[b"DEL", key.as_bytes()],
        &[b"PING", &sent],
        &[b"EXEC"],
    ]);
}

fn open(source: &mut Primary, target: &mut Primary) {
    let slot = key_slot(b"m");
    target.change(SlotRecord::SetImporting { slot, node: NODE });
    source.change(SlotRecord::SetMigrating { slot, node: NODE });
}

fn hand_off([source, target]: &mut [Primary; 2]) {
    source.change(SlotRecord::Export {
        job: JOB,
        slots: moving(),
        target: target.slots.shard(),
        target_node: NODE,
    });
    source.change(SlotRecord::HandOff { job: JOB });
    target.change(SlotRecord::Adopt { job: JOB });
    source.change(SlotRecord::Forget { job: JOB });
    source.snapshot();
}

fn migrate_atomically(shards: &mut [Primary; 2]) {
    let [source, target] = shards;
    target.change(SlotRecord::Stage {
        job: JOB,
        slots: moving(),
        source: source.slots.shard(),
        source_node: NODE,
        epochs: source.slots.epochs_of(&moving()),
    });
    KEYS.iter().for_each(|key| copy(key, source, target));
    target.change(SlotRecord::Staged {
        job: JOB,
        position: 1,
    });
    hand_off(shards);
}

fn migrate_key_by_key(shards: &mut [Primary; 2]) {
    let slot = key_slot(b"m");
    shards[0].change(SlotRecord::SetMigrating { slot, node: NODE });
    migrate_unmarked(shards);
}

/// The source does not mark the slot.
fn migrate_unmarked(shards: &mut [Primary; 2]) {
    let ([source, target], slot) = (&mut *shards, key_slot(b"m"));
    target.change(SlotRecord::SetImporting { slot, node: NODE });
    KEYS.iter().for_each(|key| migrate(key, source, target));
    target.change(SlotRecord::Claim {
        job: JOB,
        slots: moving(),
        source: source.slots.shard(),
        epochs: source.slots.epochs_of(&moving()),
    });
    hand_off(shards);
}

fn restored(shards: &[Primary; 2], cuts: [Cut; 2]) -> (Engine, Summary) {
    let input = [0, 1].map(|at| (&shards[at].history as &dyn History, cuts[at]));
    let mut engine = engine();
    let summary = restore(&input, true, 1, &workspace(1 << 20), &mut engine).unwrap();
    (engine, summary)
}

#[test]
fn every_pair_of_cuts_in_a_migration_yields_all_keys() {
    for migrate in [migrate_atomically, migrate_key_by_key, migrate_unmarked] {
        let mut shards = cluster();
        let expected = contents(&shards[0].node.engine);
        migrate(&mut shards);
        let [source, target] = shards.each_ref().map(Primary::position);
        for index in SETUP..=source.index {
            for first in [Cut::Time(index), Cut::Before(Position { index, ..source })] {
                let both = |index| [Cut::Time(index), Cut::Before(Position { index, ..target })];
                for cuts in (0..=target.index)
                    .flat_map(both)
                    .map(|second| [first, second])
                {
                    let (engine, summary) = restored(&shards, cuts);
                    assert_eq!(contents(&engine), expected, "{cuts:?}");
                    assert!(summary.unowned.is_empty() && summary.held_keys == 0);
                    assert!(summary.without_target.is_empty(), "{cuts:?}");
                    assert!(summary.undelivered.is_empty(), "{cuts:?}");
                }
            }
        }
    }
}

#[test]
fn an_undone_write_does_not_return_through_a_later_owner() {
    let mut shards = cluster();
    let flush = shards[0].run("FLUSHALL");
    migrate_atomically(&mut shards);
    let (engine, _) = restored(&shards, [Cut::Before(flush.at(0)), Cut::End]);
    assert_eq!(names(&engine), ALL);
}

#[test]
fn the_later_owner_wins_a_cut_by_time() {
    let mut shards = cluster();
    migrate_atomically(&mut shards);
    shards[1].run("RENAME {m}1 {m}4");
    let (engine, _) = restored(&shards, [Cut::Time(SETUP), Cut::End]);
    assert_eq!(names(&engine), "stays {m}2 {m}3 {m}4");
}

#[test]
fn the_source_of_an_open_slot_wins() {
    let (mut shards, slot) = (cluster(), key_slot(b"m"));
    shards[0].change(SlotRecord::SetMigrating { slot, node: NODE });
    shards[1].change(SlotRecord::SetImporting { slot, node: NODE });
    shards[1].run("SET {m}1 stale");
    let (engine, _) = restored(&shards, [Cut::End; 2]);
    assert_eq!(contents(&engine), contents(&shards[0].node.engine));
}

#[test]
fn a_key_in_transit_has_the_value_that_left_the_source() {
    let (mut shards, mut client) = (cluster(), Primary::new(3, true));
    let [source, target] = &mut shards;
    open(source, target);
    send(b"RESTORE-ASKING", "{m}1", source, target);
    let cut = Cut::Before(target.position());
    source.run("INCR {m}1; DEL {m}2");
    let expected = contents(&source.node.engine);
    migrate("{m}1", source, target);
    client.run("SET {m}1 later; SET {m}2 1; SET {m}new later");
    for key in ["{m}1", "{m}2", "{m}new"] {
        copy(key, &client, target);
        migrate(key, &mut client, target);
    }
    let (engine, summary) = restored(&shards, [Cut::End, cut]);
    assert_eq!((contents(&engine), summary.unpaired), (expected, None));
}

#[test]
fn a_retried_migration_adds_nothing_to_an_earlier_point() {
    for snapshots in [&[][..], &[0], &[1], &[0, 1]] {
        let mut shards = cluster();
        let [source, target] = &mut shards;
        open(source, target);
        migrate("{m}1", source, target);
        source.run("DEL {m}2");
        target.run("DEL {m}1");
        snapshots.iter().for_each(|at| shards[*at].snapshot());
        let cuts = shards.each_ref().map(|it| Cut::Before(it.position()));
        let [source, target] = &mut shards;
        source.change(SlotRecord::SetStable {
            slot: key_slot(b"m"),
        });
        source.run("INCR {m}1; INCR {m}2; INCR {m}new");
        open(source, target);
        copy("{m}new", source, target);
        KEYS.iter().for_each(|key| migrate(key, source, target));
        let (engine, summary) = restored(&shards, cuts);
        assert_eq!(
            (&*names(&engine), summary.unpaired),
            ("stays {m}3", None),
            "{snapshots:?}"
        );
    }
}

#[test]
fn a_key_that_has_returned_is_no_longer_in_transit() {
    let mut shards = cluster();
    let [source, target] = &mut shards;
    source.run("SET {m}1 same");
    open(source, target);
    migrate("{m}1", source, target);
    migrate("{m}1", target, source);
    source.run("DEL {m}1");
    let cuts = shards.each_ref().map(|it| Cut::Before(it.position()));
    let [source, target] = &mut shards;
    source.run("SET {m}1 same");
    send(b"RESTORE-ASKING", "{m}1", source, target);
    assert_eq!(names(&restored(&shards, cuts).0), "stays {m}2 {m}3");
}

#[test]
fn a_key_stays_in_transit_if_only_a_copy_returns() {
    let mut shards = cluster();
    let [source, target] = &mut shards;
    open(source, target);
    let before = Cut::Before(target.position());
    migrate("{m}1", source, target);
    send(b"RESTORE-ASKING", "{m}1", target, source);
    source.run("DEL {m}1");
    assert_eq!(names(&restored(&shards, [Cut::End, before]).0), ALL);
}

#[test]
fn a_key_that_is_sent_repeatedly_or_back_survives_every_pair_of_cuts() {
    let mut shards = cluster();
    let [source, target] = &mut shards;
    open(source, target);
    send(b"RESTORE-ASKING", "{m}3", source, target);
    let first = source.run("PERSIST {m}3").index;
    let expected = contents(&source.node.engine);
    for _ in 0..2 {
        migrate("{m}3", source, target);
        migrate("{m}3", target, source);
    }
    let [source, target] = shards.each_ref().map(Primary::position);
    for index in first..=source.index {
        for cuts in (0..=target.index).map(|time| [index, time].map(Cut::Time)) {
            assert_eq!(contents(&restored(&shards, cuts).0), expected, "{cuts:?}");
        }
    }
}

#[test]
fn every_pair_of_cuts_in_a_reverted_migration_yields_all_keys() {
    for pause_ms in [0, 90_000, 200_000] {
        let (mut shards, slot) = (cluster(), key_slot(b"m"));
        let [source, target] = &mut shards;
        open(source, target);
        migrate("{m}1", source, target);
        source.change(SlotRecord::SetStable { slot });
        migrate("{m}1", target, source);
        target.change(SlotRecord::SetStable { slot });
        let ends = shards.each_ref().map(|it| it.position().index);
        migrate_key_by_key(&mut shards);
        for (shard, end) in shards.iter_mut().zip(ends) {
            for record in &mut shard.history.records[end as usize..] {
                record.time_ms = Some(record.index + pause_ms);
            }
        }
        for index in SETUP..=ends[0] {
            for cuts in (0..=ends[1]).map(|time| [index, time].map(Cut::Time)) {
                assert_eq!(
                    names(&restored(&shards, cuts).0),
                    ALL,
                    "{pause_ms} {cuts:?}"
                );
            }
        }
    }
}

#[test]
fn damage_after_the_cut_of_an_open_slot_is_reported() {
    struct Truncated<'a>(&'a MemoryHistory);
    impl History for Truncated<'_> {
        fn bases(&self) -> &[Base] {
            self.0.bases()
        }
        fn snapshot(&self, base: usize) -> Result<Box<dyn std::io::Read + '_>, Error> {
            self.0.snapshot(base)
        }
        fn records(&self, base: usize) -> Records<'_> {
            Box::new(self.0.records(base).chain([Err(Error::input("damaged"))]))
        }
    }
    let [source, target] = &mut cluster();
    open(source, target);
    migrate("{m}1", source, target);
    let input: [(&dyn History, _); 2] = [
        (&source.history, Cut::End),
        (&Truncated(&target.history), Cut::Before(target.position())),
    ];
    let mut engine = engine();
    let summary = restore(&input, true, 1, &workspace(1 << 20), &mut engine).unwrap();
    assert_eq!(
        (&*names(&engine), summary.unread.as_deref()),
        (ALL, Some("damaged"))
    );
}

#[test]
fn a_stray_mark_does_not_hide_the_real_target() {
    let ([source, target], mut third) = (&mut cluster(), Primary::new(3, true));
    open(source, &mut third);
    open(source, target);
    migrate("{m}1", source, target);
    let input: [(&dyn History, _); 3] = [
        (&source.history, Cut::End),
        (&target.history, Cut::Time(0)),
        (&third.history, Cut::End),
    ];
    let mut engine = engine();
    let summary = restore(&input, true, 1, &workspace(1 << 20), &mut engine).unwrap();
    assert_eq!(
        (&*names(&engine), summary.undelivered),
        (ALL, Default::default())
    );
}

#[test]
fn the_snapshot_of_an_unrelated_shard_does_not_count_as_a_delivery() {
    let ([source, target], mut third) = (&mut cluster(), Primary::new(3, true));
    open(source, target);
    migrate("{m}1", source, target);
    target.history.records.pop();
    third.history.bases[0].time_ms = 1000;
    let input = [source, target, &mut third].map(|it| (&it.history as &dyn History, Cut::End));
    let summary = restore(&input, true, 1000, &workspace(1 << 20), &mut engine()).unwrap();
    assert_eq!(summary.undelivered, moving().to_set());
}

#[test]
fn the_keys_of_an_aborted_migration_are_not_expected_at_the_next_target() {
    let ([source, target], mut third) = (&mut cluster(), Primary::new(3, true));
    open(source, target);
    migrate("{m}1", source, target);
    migrate("{m}1", target, source);
    for shard in [&mut *source, &mut *target] {
        shard.change(SlotRecord::SetStable {
            slot: key_slot(b"m"),
        });
    }
    target.snapshot();
    open(source, &mut third);
    let input = [source, target, &mut third].map(|it| (&it.history as &dyn History, Cut::End));
    let mut engine = engine();
    let summary = restore(&input, true, 1000, &workspace(1 << 20), &mut engine).unwrap();
    assert_eq!(
        (&*names(&engine), summary.undelivered),
        (ALL, Default::default())
    );
}

#[test]
fn a_slot_that_changes_owner_between_the_positions_is_reported() {
    let mut shards = cluster();
    let early = Cut::Before(shards[0].position());
    migrate_atomically(&mut shards);
    let late = shards.each_ref().map(|it| Cut::Before(it.position()));
    assert_eq!(
        restored(&shards, [early, late[1]]).1.moved,
        moving().to_set()
    );
    assert!(restored(&shards, late).1.moved.is_empty());
}

#[test]
fn a_slot_whose_owner_is_missing_does_not_come_from_an_earlier_owner() {
    let mut shards = cluster();
    migrate_atomically(&mut shards);
    let [first, second] = shards;
    let mut shards = [second, Primary::new(3, true)];
    migrate_atomically(&mut shards);
    // The second owner's history starts after it has handed the slot on.
    let second = &mut shards[0].history;
    second.bases.remove(0);
    second.files.remove(0);
    let input: [(&dyn History, _); 2] = [(&first.history, Cut::End), (second, Cut::End)];
    for input in [&input[..1], &input] {
        let mut engine = engine();
        let summary = restore(input, true, 1000, &workspace(1 << 20), &mut engine).unwrap();
        assert_eq!(
            (&*names(&engine), summary.unowned),
            ("stays", moving().to_set())
        );
    }
}

#[test]
fn damage_that_may_hide_a_later_owner_is_reported() {
    let (mut shards, mut third) = (cluster(), Primary::new(3, true));
    migrate_atomically(&mut shards);
    third.run("FLUSHALL");
    third.snapshot();
    third.history.records[0].body = holdfast_feed::Body::Effects("damaged".into());
    let input: [(&dyn History, _); 3] = [
        (&shards[0].history, Cut::End),
        (&shards[1].history, Cut::Time(0)),
        (&third.history, Cut::End),
    ];
    let mut engine = engine();
    let summary = restore(&input, true, 1, &workspace(1 << 20), &mut engine).unwrap();
    assert_eq!((&*names(&engine), summary.moved), (ALL, moving().to_set()));
    assert!(summary.untraced.is_some());
}

#[test]
fn a_slot_that_moves_twice_between_the_cuts_comes_from_its_last_owner() {
    let mut shards = cluster();
    migrate_atomically(&mut shards);
    let [first, mut second] = shards;
    second.run("SET {m}new 1");
    let mut shards = [second, Primary::new(3, true)];
    migrate_atomically(&mut shards);
    let [mut second, third] = shards;
    second.run("FLUSHALL");
    second.snapshot();
    let keys = |second: &Primary| {
        let input: [(&dyn History, _); 3] = [
            (&first.history, Cut::End),
            (&second.history, Cut::End),
            (&third.history, Cut::Time(0)),
        ];
        let mut engine = engine();
        restore(&input, true, 0, &workspace(1 << 20), &mut engine)
            .unwrap()
            .unowned
            .is_empty()
            .then(|| names(&engine))
    };
    assert_eq!(keys(&second), Some(format!("{ALL} {{m}}new")));
    second.history.records[1].body = holdfast_feed::Body::Effects("damaged".into());
    assert_eq!(keys(&second), None);
}

#[test]
fn a_half_reverted_migration_keeps_the_keys_at_its_target() {
    let mut shards = cluster();
    let [source, target] = &mut shards;
    open(source, target);
    migrate("{m}1", source, target);
    let slot = key_slot(b"m");
    source.change(SlotRecord::SetStable { slot });
    let (engine, summary) = restored(&shards, [Cut::End; 2]);
    assert_eq!((&*names(&engine), summary.open), (ALL, moving().to_set()));
}

#[test]
fn a_snapshot_does_not_hide_a_migration_between_the_cuts() {
    let mut shards = cluster();
    let [source, target] = &mut shards;
    let cuts = [Cut::End, Cut::Before(target.position())];
    open(source, target);
    migrate("{m}1", source, target);
    source.change(SlotRecord::SetStable {
        slot: key_slot(b"m"),
    });
    source.snapshot();
    let (engine, summary) = restored(&shards, cuts);
    assert_eq!((&*names(&engine), summary.open), (ALL, moving().to_set()));
    assert!(summary.unseen.is_empty());

    shards[0].history.bases.remove(0);
    shards[0].history.files.remove(0);
    assert_eq!(restored(&shards, cuts).1.unseen, [shards[0].slots.shard()]);
}

#[test]
fn a_key_that_arrives_after_the_end_of_the_log_is_reported() {
    let mut shards = cluster();
    let [source, target] = &mut shards;
    open(source, target);
    KEYS.iter().for_each(|key| migrate(key, source, target));
    target.history.records.pop();
    assert_eq!(
        restored(&shards, [Cut::End; 2]).1.undelivered,
        moving().to_set()
    );
}

#[test]
fn a_key_whose_departure_is_unknown_is_included_and_reported() {
    let by_older_version = |it: &mut Primary| it.history.records.last_mut().unwrap().time_ms = None;
    let by_unmarked_snapshot = |it: &mut Primary| {
        let slot = key_slot(b"m");
        it.change(SlotRecord::SetStable { slot });
        it.snapshot();
    };
    for hide in [Primary::snapshot, by_older_version, by_unmarked_snapshot] {
        let mut shards = cluster();
        let [source, target] = &mut shards;
        open(source, target);
        let cut = Cut::Before(target.position());
        send(b"RESTORE-ASKING", "{m}2", source, target);
        source.run("DEL {m}2");
        hide(source);
        let (engine, summary) = restored(&shards, [Cut::End, cut]);
        assert_eq!(
            (&*names(&engine), summary.unpaired),
            (ALL, Some((1, b"{m}2".into())))
        );
    }
}

#[test]
fn without_the_log_of_the_source_only_a_complete_import_counts() {
    let mut shards = cluster();
    migrate_atomically(&mut shards);
    shards[0].history.bases.remove(0);
    shards[0].history.files.remove(0);
    let staged = shards[1].position().index - 1;
    assert_eq!(
        names(&restored(&shards, [Cut::End, Cut::Time(staged)]).0),
        ALL
    );
    let (engine, summary) = restored(&shards, [Cut::End, Cut::Time(staged - 1)]);
    assert_eq!(
        (&*names(&engine), summary.unowned),
        ("stays", moving().to_set())
    );
}

#[test]
fn a_reassigned_slot_comes_from_its_new_owner() {
    let mut shards = cluster();
    let [old, new] = &mut shards;
    new.change(SlotRecord::Assign {
        slots: moving(),
        taken: 4,
    });
    new.run("INCR {m}new");
    let unaware = Cut::Before(old.position());
    old.change(SlotRecord::PutAside {
        job: JOB,
        slots: moving(),
        owner: new.slots.shard(),
        epochs: new.slots.epochs_of(&moving()),
    });
    for (cut, held_keys) in [(unaware, 0), (Cut::End, 3)] {
        let (engine, summary) = restored(&shards, [cut, Cut::End]);
        assert_eq!(
            (&*names(&engine), summary.held_keys),
            ("stays {m}new", held_keys)
        );
    }
}

#[test]
fn an_open_slot_without_its_target_is_reported() {
    let (mut shards, slot) = (cluster(), key_slot(b"m"));
    shards[0].change(SlotRecord::SetMigrating { slot, node: NODE });
    let (_, summary) = restored(&shards, [Cut::End; 2]);
    assert_eq!(summary.without_target, moving().to_set());
}

#[test]
fn a_flushed_import_counts_only_if_clients_could_read_it() {
    for (is_atomic, expected) in [(true, ""), (false, "{m}1")] {
        let [mut source, mut target] = cluster();
        match is_atomic {
            true => target.change(SlotRecord::Stage {
                job: JOB,
                slots: moving(),
                source: source.slots.shard(),
                source_node: NODE,
                epochs: source.slots.epochs_of(&moving()),
            }),
            false => open(&mut source, &mut target),
        }
        copy("{m}1", &source, &mut target);
        copy("stays", &source, &mut target);
        let flush = target.apply(&[&[b"FLUSHALL"]]).at(0);
        let (found, outcome) = super::flushes::undo(&[(&target, &[flush])], 1 << 20).unwrap();
        assert_eq!((&*names(&found), outcome.held_keys), (expected, 1));
    }
}

/// Counts the passes over a log.
struct Counted<'a>(&'a MemoryHistory, Cell<usize>);

impl History for Counted<'_> {
    fn bases(&self) -> &[Base] {
        self.0.bases()
    }

    fn snapshot(&self, base: usize) -> Result<Box<dyn std::io::Read + '_>, Error> {
        self.0.snapshot(base)
    }

    fn records(&self, base: usize) -> Records<'_> {
        self.1.set(self.1.get() + 1);
        self.0.records(base)
    }
}

#[test]
fn departures_that_do_not_fit_in_memory_are_paired_in_several_passes() {
    let [one, two, three] = [1, 2, 3].map(|count| {
        let [mut source, mut target] = cluster();
        open(&mut source, &mut target);
        let cut = Cut::Time(target.position().index);
        for key in &KEYS[..count] {
            migrate(key, &mut source, &mut target);
        }
        let (log, mut engine) = (Counted(&source.history, Cell::new(0)), engine());
        let input: [(&dyn History, Cut); 2] = [(&log, Cut::End), (&target.history, cut)];
        restore(&input, true, 1, &workspace(1 << 20), &mut engine).unwrap();
        assert_eq!(names(&engine), ALL);
        log.1.get()
    });
    // In tests, a pass holds two departures.
    assert!(one == two && two < three, "{one} {two} {three}");
}
