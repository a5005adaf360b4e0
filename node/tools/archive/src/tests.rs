//! Tests on a directory. An entry's index is also its time, and dropping a writer is a crash.

mod buckets;
mod clocks;
mod encryption;
mod recovery;
mod service;
mod settings;

use crate::*;
use bytes::Bytes;
use holdfast_feed::{Batch, Body, Position, Record, ShardSlots, SlotChange, Tag};
use holdfast_ids::{NodeId, ShardId, SlotRanges};
use holdfast_slot_migration::SlotRecord;
use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

type Slots = &'static [(u16, u16)];
const ALL: Slots = &[(0, 16383)];
const LOW: Slots = &[(0, 99)];
const HIGH: Slots = &[(100, 16383)];

struct Directory(tempfile::TempDir);

impl Directory {
    fn new() -> Directory {
        Directory(tempfile::tempdir().unwrap())
    }

    fn location(&self) -> Location {
        Location::Directory(self.0.path().into())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn writer(&self) -> Writer {
        let writer = Writer::open(&self.location(), || {}).unwrap();
        writer.set_cluster(true);
        writer
    }

    fn archive(&self) -> Archive {
        Archive::open(&self.location()).unwrap()
    }

    /// Commits, and returns the time ranges that a reader sees.
    fn ranges(&self, writer: &Writer) -> Vec<(u64, u64)> {
        writer.commit().unwrap();
        let backups = self.archive().catalog().backups.clone();
        backups.iter().map(|it| (it.from_ms, it.until_ms)).collect()
    }

    fn indexes(&self, snapshot: usize) -> Result<Vec<u64>, Error> {
        let archive = self.archive();
        let chain = &archive.catalog().chains[0];
        let records = archive.records(chain, &chain.snapshots[snapshot]);
        records.map(|it| Ok(it?.index)).collect()
    }

    fn faults(&self) -> Vec<String> {
        let mut faults = Vec::new();
        let archive = Archive::open(&self.location());
        let result = archive.and_then(|it| {
            faults.extend(it.fault().map(|it| Error::Invalid(it.into())));
            it.verify(|error| faults.push(error))
        });
        faults
            .iter()
            .chain(&result.err())
            .map(Error::to_string)
            .collect()
    }

    fn objects(&self) -> Vec<String> {
        let store = store::Store::open(&self.location(), Box::new(())).unwrap();
        let names = store.list("").map(|it| it.unwrap().0);
        names.filter(|it| it != names::LOCK).collect()
    }
}

/// The tests share these states, because an assignment visits every slot.
fn owning(shard: ShardId, ranges: Slots) -> Arc<ShardSlots> {
    static STATES: Mutex<BTreeMap<(ShardId, Slots), Arc<ShardSlots>>> = Mutex::new(BTreeMap::new());
    let create = || {
        let mut state = ShardSlots::new(shard);
        if !ranges.is_empty() {
            let slots = SlotRanges::new(ranges).unwrap();
            let record = SlotRecord::Assign { slots, taken: 2 };
            state.apply(&record).unwrap();
        }
        Arc::new(state)
    };
    let mut states = STATES.lock().unwrap();
    Arc::clone(states.entry((shard, ranges)).or_insert_with(create))
}

fn record(index: u64, body: Body) -> Record {
    Record {
        index,
        tag: Tag(1),
        time_ms: Some(index),
        body,
        causes: Bytes::new(),
    }
}

pub fn read_at(unix_ms: u64) -> ReadTime {
    ReadTime {
        monotonic_ms: unix_ms..unix_ms,
        unix_ms,
    }
}

#[derive(Clone, Copy)]
struct Shard<'a>(&'a Writer, u64);

impl<'a> Shard<'a> {
    fn start(writer: &'a Writer, state: ChainState, id: u8, slots: Slots, at: u64) -> Shard<'a> {
        let id = ShardId([id; 20]);
        let start = Mark {
            position: Position::after(id, at, Tag(1)),
            time_ms: at,
            slots: owning(id, slots),
        };
        Shard(writer, writer.start_chain(state, start)).snapshot()
    }

    fn follow(writer: &'a Writer, id: u8, slots: Slots, at: u64) -> Shard<'a> {
        Shard::start(writer, ChainState::Following, id, slots, at)
    }

    fn chain(self) -> Chain {
        self.0.view_chain(self.1, Chain::clone)
    }

    fn upload(self, content: &[u8]) -> Snapshot {
        let chain = self.chain();
        let mut upload = self.0.upload(self.1, chain.end.position, 0);
        upload.write(content).unwrap();
        Snapshot {
            object: upload.finish().unwrap(),
            mark: chain.end,
            emptied: SlotRanges::single(7),
            segment: chain.next_segment,
            log_bytes: chain.log_bytes,
        }
    }

    fn snapshot(self) -> Self {
        self.0.add_snapshot(self.1, self.upload(b"snapshot"));
        self
    }

    fn append(self, at: u64, body: Body) -> Self {
        let Chain { shard, end, .. } = self.chain();
        let batch = Batch {
            slots: end.slots,
            records: vec![record(at, body)],
            next: Position::after(shard, at, Tag(1)),
            has_more: false,
            complete_ms: Some(at),
            clocks: Vec::new(),
        };
        self.0.append(self.1, &batch, read_at(at)).unwrap();
        self
    }

    fn write(self, at: u64) -> Self {
        self.append(at, Body::Effects("write".into()))
    }

    fn mark(self, at: u64, record: SlotRecord) -> Self {
        let mut state = self.chain().end.slots;
        Arc::make_mut(&mut state).apply(&record).unwrap();
        self.change(at, state, 0)
    }

    fn own(self, at: u64, slots: Slots, peer: u8) -> Self {
        self.change(at, owning(self.chain().shard, slots), peer)
    }

    fn change(self, at: u64, state: Arc<ShardSlots>, peer: u8) -> Self {
        let end = self.chain().end;
        let (old, new) = (end.slots.owned().to_ranges(), state.owned().to_ranges());
        let change = SlotChange {
            state,
            gained: new.without(&old),
            lost: old.without(&new),
            emptied: SlotRanges::default(),
            peer: Some(ShardId([peer; 20])),
            job: None,
        };
        self.append(at, Body::Slots(change))
    }
}

fn keep(ms: u64) -> Retention {
    Retention {
        keep_ms: Some(ms),
        keep_last: 0,
    }
}

#[test]
fn a_crash_loses_only_what_was_not_committed() {
    let dir = Directory::new();
    let writer = dir.writer();
    let shard = Shard::follow(&writer, 1, ALL, 10).write(11);
    writer.commit().unwrap();
    let chain = shard.write(12).write(13).snapshot().1;
    let temporary = dir.path(&format!("{}#1", shard.chain().snapshots[0].object.name));
    fs::write(&temporary, "part").unwrap();
    fs::write(dir.path("shards/notes.txt"), "not ours").unwrap();
    drop(writer);
    assert_eq!(dir.indexes(0), Ok(vec![11]));

    let writer = dir.writer();
    Shard(&writer, chain).write(14);
    assert_eq!(writer.sweep(|| false).unwrap().objects, 3);
    assert_eq!(dir.indexes(0), Ok(vec![11, 14]));
    assert_eq!(dir.ranges(&writer), [(10, 14)]);
    assert!(!temporary.exists() && dir.path("shards/notes.txt").exists());
}

#[test]
fn an_unfinished_backup_is_invisible_and_is_deleted() {
    let dir = Directory::new();
    let writer = dir.writer();
    Shard::start(&writer, ChainState::Copying, 1, ALL, 10).write(11);
    assert_eq!(dir.ranges(&writer), []);
    assert_eq!(dir.archive().catalog().chains, []);
    assert_eq!(writer.sweep(|| false).unwrap().objects, 0);
    drop(writer);
    assert_eq!(dir.writer().sweep(|| false).unwrap().objects, 2);
}

#[test]
fn any_fault_in_any_object_is_named() {
    let dir = Directory::new();
    let writer = dir.writer();
    Shard::follow(&writer, 1, ALL, 10).write(11).write(12);
    writer.close().unwrap();
    let objects = dir.objects();
    assert_eq!(objects.len(), 6);
    for name in &objects {
        let path = dir.path(name);
        let intact = fs::read(&path).unwrap();
        let mut flipped = intact.clone();
        flipped[intact.len() / 2] ^= 1;
        let mut contents = vec![flipped, intact[..intact.len() - 1].to_vec(), Vec::new()];
        // A base is a valid manifest and copy. No other object is valid in another's place.
        let is_base = |name: &str| name.contains("catalog");
        let others = objects
            .iter()
            .filter(|it| *it != name && name != names::MANIFEST)
            .filter(|it| !(is_base(it) && is_base(name)));
        contents.extend(others.map(|it| fs::read(dir.path(it)).unwrap()));
        for content in contents.into_iter().map(Some).chain([None]) {
            content
                .map_or_else(|| fs::remove_file(&path), |it| fs::write(&path, it))
                .unwrap();
            let faults = dir.faults();
            assert!(
                matches!(&faults[..], [it] if it.contains(name)),
                "{name}: {faults:?}"
            );
            assert!(!name.ends_with(".seg") || dir.indexes(0).is_err());
        }
        fs::write(&path, intact).unwrap();
    }
    assert_eq!(dir.faults(), [""; 0]);
    let base = objects.iter().find(|it| it.starts_with(names::CATALOGS));
    fs::copy(dir.path(base.unwrap()), dir.path(names::MANIFEST)).unwrap();
    assert_eq!(dir.indexes(0), Ok(vec![11, 12]));
}

#[test]
fn a_snapshot_of_several_parts_survives_a_sweep_before_it_is_added() {
    let dir = Directory::new();
    let writer = dir.writer();
    let shard = Shard::follow(&writer, 1, ALL, 10).write(11).write(12);
    let content = b"1234567".repeat(1_300_000);
    let snapshot = Snapshot {
        segment: 0,
        ..shard.upload(&content)
    };
    writer.sweep(|| false).unwrap();
    writer.add_snapshot(shard.write(13).1, snapshot.clone());
    writer.close().unwrap();
    let mut read = Vec::new();
    dir.archive()
        .snapshot(&snapshot)
        .unwrap()
        .read_to_end(&mut read)
        .unwrap();
    assert!(read == content);
    assert_eq!(dir.indexes(1), Ok(vec![13]));
}

#[test]
fn a_replaced_writer_cannot_change_the_archive() {
    let dir = Directory::new();
    let old = dir.writer();
    let shard = Shard::follow(&old, 1, ALL, 10);
    old.commit().unwrap();
    assert!(matches!(
        Writer::open(&dir.location(), || {}),
        Err(Error::Busy(_))
    ));

    fs::remove_file(dir.path(names::LOCK)).unwrap();
    let new = dir.writer();
    Shard(&new, shard.1).write(11);
    new.commit().unwrap();
    shard.write(12);
    assert!(matches!(old.commit(), Err(Error::Busy(_))));
    assert!(matches!(old.sweep(|| false), Err(Error::Busy(_))));
    assert_eq!(dir.indexes(0), Ok(vec![11]));
}

#[test]
fn a_writer_recognizes_its_own_manifest_after_a_lost_reply() {
    let dir = Directory::new();
    let writer = dir.writer();
    fs::copy(dir.path(names::MANIFEST), dir.path("copy")).unwrap();
    fs::rename(dir.path("copy"), dir.path(names::MANIFEST)).unwrap();
    assert_eq!(writer.commit(), Ok(()));
}

#[test]
fn a_backup_advances_only_while_all_slots_are_covered() {
    let dir = Directory::new();
    let writer = dir.writer();
    let a = Shard::follow(&writer, 1, LOW, 10).write(30);
    assert_eq!(dir.ranges(&writer), []);
    let b = Shard::follow(&writer, 2, HIGH, 20).write(40);
    assert_eq!(dir.ranges(&writer), [(20, 30)]);

    // The slots move to a shard that is discovered later, and the source is removed.
    a.own(50, &[], 3);
    b.write(70);
    assert_eq!(dir.ranges(&writer), [(20, 30)]);
    assert!(!dir.archive().catalog().backups[0].is_exact);
    let c = Shard::follow(&writer, 3, &[], 45).own(51, LOW, 1).write(60);
    writer.close_chain(a.1);
    assert_eq!(dir.ranges(&writer), [(20, 60)]);
    let at = |ms| dir.archive().catalog().at(ms).map(|it| it.len());
    assert_eq!([40, 48, 60].map(at), [Ok(2), Ok(3), Ok(2)]);
    assert_eq!(writer.view(|it| it.chains_at_end(&it.backups[0]).len()), 2);

    // A shard falls behind, and starts again.
    writer.close_chain(c.1);
    b.write(100);
    let c = Shard::follow(&writer, 3, LOW, 80).write(90);
    assert_eq!(dir.ranges(&writer), [(20, 60), (80, 90)]);
    assert!([19, 61, 79, 91].map(at).iter().all(Result::is_err));

    // It disappears before its hand-off has been archived.
    writer.close_chain(c.1);
    b.own(110, ALL, 3).write(120);
    assert_eq!(dir.ranges(&writer), [(20, 60), (80, 90), (110, 120)]);

    // A new shard's history starts only after it gained its slots.
    b.own(130, HIGH, 4).write(160);
    Shard::follow(&writer, 4, LOW, 140).write(150);
    assert_eq!(dir.ranges(&writer)[2..], [(110, 120), (140, 150)]);
}

#[test]
fn a_one_time_backup_waits_for_a_moving_slot() {
    let dir = Directory::new();
    let writer = dir.writer();
    let a = Shard::start(&writer, ChainState::Copying, 1, ALL, 10).own(20, HIGH, 2);
    let b = Shard::start(&writer, ChainState::Copying, 2, &[], 15);
    assert_eq!(writer.finish_backup(Kind::Full, 15), None);
    b.own(21, LOW, 1);
    assert!(writer.finish_backup(Kind::Full, 15).unwrap().is_exact);
    a.write(30);
    assert_eq!(dir.ranges(&writer), [(10, 20)]);
    assert_eq!(dir.indexes(0), Ok(vec![20]));
}

#[test]
fn chains_without_a_common_time_are_not_cut_by_time() {
    let dir = Directory::new();
    let writer = dir.writer();
    Shard::start(&writer, ChainState::Copying, 1, LOW, 10).write(20);
    Shard::start(&writer, ChainState::Copying, 2, HIGH, 30);
    assert!(writer.view(|it| it.awaits_common_time()));
    let backup = writer.finish_backup(Kind::Full, 30).unwrap();
    assert!(writer.view(|it| it.at(backup.until_ms).is_err()));
}

#[test]
fn retention_keeps_the_whole_period_restorable() {
    let dir = Directory::new();
    let writer = dir.writer();
    let shard = Shard::follow(&writer, 1, ALL, 100).write(101);
    writer.commit().unwrap();
    let manifest_bytes = || fs::metadata(dir.path(names::MANIFEST)).unwrap().len();
    let before = manifest_bytes();
    for at in [200, 300, 400] {
        shard.write(at).snapshot().write(at + 1);
    }
    writer.commit().unwrap();
    assert!(manifest_bytes() < before + 10, "only numbers grow");

    let reader = dir.archive();
    assert!(!writer.retain(keep(202), 401, || false).unwrap());
    assert!(writer.retain(keep(102), u64::MAX, || false).unwrap());
    assert_eq!(writer.sweep(|| false).unwrap().objects, 3);
    assert_eq!(dir.ranges(&writer), [(200, 401)]);
    assert_eq!(dir.indexes(0), Ok(vec![201, 300, 301, 400, 401]));
    reader.verify(|error| panic!("{error}")).unwrap();
}

#[test]
fn retention_keeps_what_either_rule_selects() {
    let dir = Directory::new();
    let writer = dir.writer();
    for at in [100, 200, 300, 400] {
        Shard::start(&writer, ChainState::Copying, 1, ALL, at);
        writer.finish_backup(Kind::Full, at).unwrap();
    }
    for (keep_ms, keep_last, left) in [(300, 1, 4), (1, 3, 3), (100, 0, 2), (1, 0, 1)] {
        writer
            .retain(
                Retention {
                    keep_last,
                    ..keep(keep_ms)
                },
                1000,
                || false,
            )
            .unwrap();
        writer.sweep(|| false).unwrap();
        assert_eq!(dir.objects().len(), left + 3);
        assert_eq!(dir.faults(), [""; 0]);
    }
    assert_eq!(dir.ranges(&writer), [(400, 400)]);
}

#[test]
fn retention_keeps_data_whose_replacement_is_damaged() {
    let dir = Directory::new();
    let writer = dir.writer();
    let refuses = |name: &str| {
        let (before, intact) = (dir.ranges(&writer), fs::read(dir.path(name)).unwrap());
        fs::write(dir.path(name), vec![0; intact.len()]).unwrap();
        let error = writer.retain(keep(1), 1000, || false).unwrap_err();
        assert!(error.to_string().contains(name), "{error}");
        assert_eq!(dir.ranges(&writer), before);
        fs::write(dir.path(name), intact).unwrap();
    };
    let shard = Shard::follow(&writer, 1, ALL, 100).write(200).snapshot();
    refuses(&shard.write(300).chain().snapshots[1].object.name);
    refuses(&shard.chain().segment_name(1));
    assert_eq!(writer.retain(keep(1), 1000, || false), Ok(true));
    let full = Shard::start(&writer, ChainState::Copying, 1, ALL, 400).write(401);
    writer.finish_backup(Kind::Full, 400).unwrap();
    refuses(&full.chain().snapshots[0].object.name);
    refuses(&full.chain().segment_name(0));
    assert_eq!(writer.retain(keep(1), 1000, || true), Ok(false));
    assert_eq!(writer.retain(keep(1), 1000, || false), Ok(true));
}

#[test]
fn a_fault_at_the_end_stops_retention_until_the_next_snapshot() {
    let dir = Directory::new();
    let writer = dir.writer();
    let [a, b] = [(1, LOW), (2, HIGH)].map(|(id, slots)| {
        Shard::follow(&writer, id, slots, 100)
            .write(200)
            .snapshot()
            .write(300)
    });
    writer.commit().unwrap();
    fs::remove_file(dir.path(&a.chain().snapshots[1].object.name)).unwrap();
    assert!(writer.retain(keep(1), 1000, || false).is_err());
    assert_eq!([a, b].map(|it| it.chain().snapshots.len()), [2, 2]);
    assert_eq!(b.chain().fault, None);
    fs::remove_file(dir.path(&b.chain().segment_name(1))).unwrap();
    writer.check_end(b.1, true);
    let chains = [a.1, b.write(400).1];
    writer.close().unwrap();

    let writer = dir.writer();
    for shard in chains.map(|it| Shard(&writer, it)) {
        assert!(shard.chain().fault.unwrap().contains("is missing"));
        assert_eq!(shard.snapshot().chain().fault, None);
    }
    // The missing snapshot would become the first of its chain.
    assert!(writer.retain(keep(1), 250, || false).is_err());
    assert_eq!(
        chains.map(|it| Shard(&writer, it).chain().snapshots.len()),
        [3, 2]
    );
}

#[test]
fn retention_verifies_the_snapshot_before_the_end_of_the_range() {
    let dir = Directory::new();
    let writer = dir.writer();
    Shard::start(&writer, ChainState::Copying, 1, ALL, 10);
    writer.finish_backup(Kind::Full, 10).unwrap();
    let shard = Shard::follow(&writer, 1, ALL, 100).write(110);
    writer.commit().unwrap();
    shard.own(120, HIGH, 2).snapshot();
    fs::remove_file(dir.path(&shard.chain().snapshots[0].object.name)).unwrap();
    writer.commit().unwrap();
    assert!(writer.retain(keep(1), 1000, || false).is_err());
    assert_eq!(dir.ranges(&writer), [(10, 10), (100, 110)]);
}

#[test]
fn an_archive_with_slots_never_leaves_cluster_mode() {
    let dir = Directory::new();
    let writer = dir.writer();
    writer.set_cluster(false);
    let a = Shard::follow(&writer, 1, ALL, 10).write(20);
    writer.commit().unwrap();
    writer.set_cluster(true);
    writer.set_cluster(false);
    a.own(30, HIGH, 2);
    assert_eq!(dir.ranges(&writer), [(10, 20)]);
    assert_eq!(dir.archive().catalog().server.unwrap().until_ms, 20);
}

#[test]
fn resumed_chains_become_the_newest_backup_only_after_catching_up() {
    let dir = Directory::new();
    let writer = dir.writer();
    let resumed = Shard::follow(&writer, 1, ALL, 10).write(20);
    writer.commit().unwrap();
    Shard::start(&writer, ChainState::Copying, 1, ALL, 100);
    writer.finish_backup(Kind::Full, 100).unwrap();
    writer.retain(keep(5), 100, || false).unwrap();
    assert_eq!(dir.ranges(&writer), [(100, 100)]);
    resumed.write(110);
    assert_eq!(dir.ranges(&writer), [(100, 100), (10, 110)]);
    let chain_at = |ms| writer.view(|it| it.at(ms).unwrap()[0].id);
    assert_eq!([99, 100, 101].map(chain_at), [1, 2, 1]);
    assert_eq!(dir.archive().catalog().log_gaps(), []);
}

#[test]
fn a_backup_waits_for_the_target_of_a_key_by_key_migration() {
    let dir = Directory::new();
    let writer = dir.writer();
    let (slot, node) = (7, NodeId([9; 20]));
    let idle = Shard::follow(&writer, 3, &[], 15);
    let source = Shard::follow(&writer, 1, ALL, 10).write(20);
    writer.commit().unwrap();
    source.mark(30, SlotRecord::SetMigrating { slot, node });
    assert_eq!(dir.ranges(&writer), [(10, 20)]);
    let target = Shard::follow(&writer, 2, &[], 5);
    target.mark(29, SlotRecord::SetImporting { slot, node });
    assert_eq!(dir.ranges(&writer), [(10, 20)]);
    idle.write(50);
    assert_eq!(dir.ranges(&writer), [(10, 29)]);
    target.write(50);
    source.mark(40, SlotRecord::SetMigrating { slot: 8, node });
    assert_eq!(dir.ranges(&writer), [(10, 29)]);
}

#[test]
fn a_backup_ends_before_a_migration_that_a_marker_has_overtaken() {
    let dir = Directory::new();
    let writer = dir.writer();
    let (slot, node) = (7, NodeId([9; 20]));
    let source = Shard::follow(&writer, 1, ALL, 10).write(20);
    let Chain { id, end, .. } = source.chain();
    let marker = Batch {
        slots: end.slots,
        records: Vec::new(),
        next: end.position,
        has_more: false,
        complete_ms: Some(30),
        clocks: Vec::new(),
    };
    writer.append(id, &marker, read_at(30)).unwrap();
    assert_eq!(dir.ranges(&writer), [(10, 30)]);
    source.mark(30, SlotRecord::SetMigrating { slot, node });
    assert_eq!(dir.ranges(&writer), [(10, 29)]);
}

#[test]
fn a_shard_that_came_and_went_unseen_leaves_a_gap() {
    let dir = Directory::new();
    let writer = dir.writer();
    let shard = Shard::follow(&writer, 1, ALL, 10).write(20);
    writer.commit().unwrap();
    shard.own(30, HIGH, 2).own(40, ALL, 2).write(50);
    assert_eq!(dir.ranges(&writer), [(10, 20), (40, 50)]);
    assert_eq!(dir.archive().catalog().log_gaps().pop(), Some(20..40));
}

#[test]
fn an_empty_shard_that_held_slots_unseen_leaves_a_gap() {
    let dir = Directory::new();
    let writer = dir.writer();
    let shard = Shard::follow(&writer, 1, ALL, 10).write(20);
    let empty = Shard::follow(&writer, 2, &[], 10);
    writer.commit().unwrap();
    shard.own(30, HIGH, 2).own(40, ALL, 2).write(50);
    assert_eq!(dir.ranges(&writer), [(10, 20)]);
    writer.close_chain(empty.1);
    assert_eq!(dir.ranges(&writer), [(10, 20), (40, 50)]);
}

#[test]
fn aborted_migrations_are_listed_in_bounded_space() {
    let dir = Directory::new();
    let writer = dir.writer();
    let (slot, node) = (7, NodeId([9; 20]));
    let source = Shard::follow(&writer, 1, ALL, 10);
    writer.commit().unwrap();
    for at in (100..=2000).step_by(100) {
        source.mark(at, SlotRecord::SetMigrating { slot, node });
        source.mark(at + 10, SlotRecord::SetStable { slot });
    }
    source
        .mark(3000, SlotRecord::SetMigrating { slot, node })
        .own(3010, HIGH, 2);
    Shard::follow(&writer, 2, &[], 10).own(3010, LOW, 1);
    assert_eq!(dir.ranges(&writer), [(10, 3010)]);
    let catalog = dir.archive().catalog().clone();
    let aborted = catalog.aborted_migrations(&catalog.backups[0]);
    assert_eq!(aborted[..2], [[100, 510], [600, 610]]);
    assert_eq!(aborted[15..], [[2000, 2010]]);
}

/// The files in `tests/format-1` must stay readable.
#[test]
fn reads_format_1() {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/format-1");
    let location = Location::Directory(root.into());
    let archive = Archive::open(&location).unwrap();
    assert_eq!(
        archive.verify(|error| panic!("{error}")).unwrap().objects,
        3
    );
    let chain = archive.catalog().at(12).unwrap()[0];
    let last = archive.records(chain, &chain.snapshots[0]).last();
    assert_eq!(last, Some(Ok(record(12, Body::Effects("write".into())))));
}

#[test]
fn a_writer_replaces_a_lost_catalog() {
    let dir = Directory::new();
    let writer = dir.writer();
    Shard::follow(&writer, 1, ALL, 10);
    let ranges = dir.ranges(&writer);
    for damage in [fs::remove_file, |path| fs::write(path, "x")] {
        assert!(writer.check_catalog().is_none());
        let name = dir
            .objects()
            .into_iter()
            .find(|it| it.starts_with(names::CATALOGS));
        damage(dir.path(&name.unwrap())).unwrap();
        assert!(writer.check_catalog().is_some());
        assert_eq!(dir.ranges(&writer), ranges);
    }
}

#[test]
fn a_log_must_continue_its_snapshot() {
    let dir = Directory::new();
    let writer = dir.writer();
    Shard::follow(&writer, 1, ALL, 10).write(11).write(12);
    writer.close().unwrap();
    let archive = dir.archive();
    let chain = &archive.catalog().chains[0];
    for (tag, is_continued) in [(1, true), (2, false)] {
        let mut snapshot = chain.snapshots[0].clone();
        snapshot.mark.position = Position::after(chain.shard, 11, Tag(tag));
        let first = archive.records(chain, &snapshot).next().unwrap();
        assert_eq!(first.ok().map(|it| it.index), is_continued.then_some(12));
    }
}

#[test]
fn a_time_is_restorable_only_when_no_more_records_can_have_it() {
    let dir = Directory::new();
    let writer = dir.writer();
    let shard = Shard::follow(&writer, 1, ALL, 10);
    let large = record(20, Body::Effects("write".repeat(1000).into()));
    for (records, complete_ms, until_ms) in [
        (vec![large], None, 19),
        (vec![], None, 19),
        (vec![], Some(20), 20),
    ] {
        let batch = Batch {
            slots: shard.chain().end.slots,
            records,
            next: Position::after(shard.chain().shard, 20, Tag(1)),
            has_more: complete_ms.is_none(),
            complete_ms,
            clocks: Vec::new(),
        };
        writer.append(shard.1, &batch, read_at(20)).unwrap();
        assert_eq!(dir.ranges(&writer), [(10, until_ms)]);
    }
    assert_eq!(dir.indexes(0), Ok(vec![20]));
}

#[test]
fn one_commit_stores_both_a_new_snapshot_and_retention() {
    let dir = Directory::new();
    let writer = dir.writer();
    let shard = Shard::follow(&writer, 1, ALL, 100);
    shard.write(200).snapshot().write(300);
    writer.commit().unwrap();
    shard.snapshot();
    assert_eq!(writer.retain(keep(50), 300, || false), Ok(true));
    writer.commit().unwrap();
    let archive = dir.archive();
    let snapshots = archive.catalog().chains[0].snapshots.iter();
    assert_eq!(
        Vec::from_iter(snapshots.map(|it| it.mark.time_ms)),
        [200, 300]
    );
}

#[test]
fn only_files_of_other_programs_are_foreign() {
    let dir = Directory::new();
    assert!(!dir.location().is_archive());
    let writer = dir.writer();
    Shard::follow(&writer, 1, ALL, 10);
    writer.commit().unwrap();
    for name in [".hidden", "lost+found", "manifest.json#1"] {
        fs::write(dir.path(name), "").unwrap();
    }
    assert!(dir.location().is_archive());
    assert_eq!(dir.location().foreign_entry(), None);
    fs::write(dir.path("dump.rdb"), "").unwrap();
    assert_eq!(dir.location().foreign_entry().as_deref(), Some("dump.rdb"));
}
