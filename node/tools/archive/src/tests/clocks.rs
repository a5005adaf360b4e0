//! Archives whose times are out of order. An entry's index is its real time in seconds.

use super::*;
use crate::manifest::Manifest;

const NOW: i64 = 1_000_000_000;
const YEAR: i64 = 365 * 86_400;

fn ms(seconds: i64) -> u64 {
    (NOW + seconds) as u64 * 1000
}

impl<'a> Shard<'a> {
    /// Starts a chain at the real time `at`, with a clock that is off by `offset`.
    fn skewed(
        writer: &'a Writer,
        state: ChainState,
        id: u8,
        slots: Slots,
        at: i64,
        offset: i64,
    ) -> Self {
        let id = ShardId([id; 20]);
        let start = Mark {
            position: Position::after(id, at as u64, Tag(1)),
            time_ms: ms(at + offset),
            slots: owning(id, slots),
        };
        Shard(writer, writer.start_chain(state, start)).snapshot()
    }

    fn tick(self, at: i64, offset: i64) -> Self {
        let Chain { shard, end, .. } = self.chain();
        let time_ms = Some(ms(at + offset));
        let batch = Batch {
            slots: end.slots,
            records: vec![Record {
                time_ms,
                ..record(at as u64, Body::Effects("write".into()))
            }],
            next: Position::after(shard, at as u64, Tag(1)),
            has_more: false,
            complete_ms: time_ms,
            clocks: Vec::new(),
        };
        self.0.append(self.1, &batch, read_at(ms(at))).unwrap();
        self.0.commit().unwrap();
        self
    }

    fn snapshots(self) -> Vec<u64> {
        Vec::from_iter(
            self.chain()
                .snapshots
                .iter()
                .map(|it| it.mark.position.index),
        )
    }
}

fn server(writer: &Writer, offset: i64) -> Shard<'_> {
    Shard::skewed(writer, ChainState::Following, 1, ALL, 10, offset)
}

/// Rewrites the archive as a writer without timelines would have left it.
fn downgrade(dir: &Directory, change: impl FnOnce(&mut Catalog)) {
    let store = store::Store::open(&dir.location(), Box::new(())).unwrap();
    let (mut manifest, _) = Manifest::read(&store, names::MANIFEST).unwrap();
    let (mut catalog, _) = manifest.resolve(&store).unwrap();
    for chain in &mut catalog.chains {
        chain.timeline = Timeline::default();
    }
    change(&mut catalog);
    (manifest.catalog, manifest.base) = (Some(catalog), None);
    store.put(names::MANIFEST, manifest.encode()).unwrap();
}

fn candidates(archive: &Archive, at: i64) -> Vec<u64> {
    let found = archive.candidates(&archive.catalog().chains[0], ms(at));
    Vec::from_iter(found.unwrap().iter().map(|it| it.position.index))
}

#[test]
fn a_backup_advances_after_its_clock_is_set_back() {
    let dir = Directory::new();
    let writer = dir.writer();
    server(&writer, 3600).tick(11, 3600).tick(12, 0).tick(20, 0);
    assert_eq!(dir.ranges(&writer), [(ms(3610), ms(20))]);
    downgrade(&dir, |it| {
        (it.backups[0].until_ms, it.backups[0].is_exact) = (ms(3611), false);
    });
    let mut archive = dir.archive();
    assert!(archive.catalog().latest().unwrap().is_exact);
    archive.find_jumps(ms(15)..=ms(15)).unwrap();
    assert!(archive.catalog().doubt(ms(15)).is_some());
    assert_eq!(candidates(&archive, 15), [11, 12]);
}

#[test]
fn jumps_before_a_shard_has_slots_leave_no_doubt() {
    let dir = Directory::new();
    let writer = dir.writer();
    server(&writer, 0).tick(30, 0);
    let new = Shard::skewed(&writer, ChainState::Following, 2, &[], 10, 0);
    new.tick(11, 3600).tick(1000, 3600).tick(1001, 0);
    assert_eq!(dir.archive().catalog().doubt(ms(1005)), None);
    assert_eq!(new.chain().timeline.effective_ms(11, ms(3611)), ms(1001));
    // This record's time is its index, so the clock has been set back by years.
    new.own(1002, LOW, 1).tick(1003, 0);
    assert!(dir.archive().catalog().jumps().count() > 0);
}

#[test]
fn jumps_are_found_in_a_log_whose_writer_did_not_record_them() {
    let dir = Directory::new();
    let writer = dir.writer();
    let shard = server(&writer, 0).tick(20, 0).tick(21, 3600).tick(22, 0);
    shard.tick(30, 0).snapshot().tick(40, 0);
    downgrade(&dir, |_| {});
    let mut archive = dir.archive();
    assert_eq!(archive.catalog().jumps().count(), 0);
    archive.find_jumps(ms(25)..=ms(25)).unwrap();
    let catalog = archive.catalog();
    assert!(catalog.doubt(ms(21)).unwrap().contains("clock"));
    assert_eq!(catalog.doubt(ms(15)), None);
    assert_eq!(candidates(&archive, 35), [20, 21, 30]);
}

#[test]
fn shards_with_different_clocks_form_a_backup() {
    let dir = Directory::new();
    let writer = dir.writer();
    let a = Shard::skewed(&writer, ChainState::Following, 1, LOW, 10, 0);
    let b = Shard::skewed(&writer, ChainState::Following, 2, HIGH, 10, 3600);
    for at in [11, 12] {
        assert_eq!(dir.ranges(&writer), []);
        a.tick(at, 0);
        b.tick(at, 3600);
    }
    let archive = dir.archive();
    assert!(archive.catalog().latest().unwrap().is_exact);
    assert!(archive.catalog().at(ms(12)).is_err());
    let skews = [a, b].map(|it| it.chain().timeline.skew_ms(ms(12)));
    assert_eq!(skews, [None, Some(3_600_000)]);
}

#[test]
fn the_newest_backup_is_the_one_with_the_latest_positions() {
    for offset in [-YEAR, YEAR] {
        let dir = Directory::new();
        let writer = dir.writer();
        let resumed = server(&writer, 0).tick(20, 0);
        Shard::skewed(&writer, ChainState::Copying, 1, ALL, 30, offset);
        writer.finish_backup(Kind::Full, 0).unwrap();
        let newest = || dir.archive().catalog().latest().unwrap().kind;
        resumed.tick(25, 0);
        assert_eq!(newest(), Kind::Full);
        resumed.tick(35, 0);
        assert_eq!(newest(), Kind::Continuous);
    }
}

#[test]
fn a_jump_does_not_shorten_the_retained_period() {
    // The offset of the clock at the third snapshot, and afterwards.
    for (during, after) in [(YEAR, YEAR), (YEAR, 0), (-YEAR, 0), (-YEAR, -YEAR)] {
        let dir = Directory::new();
        let writer = dir.writer();
        let shard = server(&writer, 0).tick(100, 0).snapshot();
        shard
            .tick(200, during)
            .snapshot()
            .tick(201, after)
            .tick(300, after);
        // The archiver runs on the same machine.
        writer
            .retain(keep(250_000), ms(300 + after), || false)
            .unwrap();
        assert_eq!(shard.snapshots(), [10, 100, 200], "{during} {after}");
        shard
            .tick(400, after)
            .snapshot()
            .tick(500, after)
            .snapshot()
            .tick(800, after);
        writer
            .retain(keep(250_000), ms(800 + after), || false)
            .unwrap();
        assert_eq!(shard.snapshots(), [500], "{during} {after}");
        assert_eq!(dir.ranges(&writer), [(ms(500 + after), ms(800 + after))]);
    }
}

#[test]
fn a_one_time_backup_with_a_wrong_time_expires_in_its_turn() {
    for offset in [-YEAR, YEAR] {
        let dir = Directory::new();
        let writer = dir.writer();
        let mut counts = Vec::new();
        for at in (100..=700).step_by(100) {
            let offset = if at == 200 { offset } else { 0 };
            Shard::skewed(&writer, ChainState::Copying, 1, ALL, at, offset);
            writer.finish_backup(Kind::Full, 0).unwrap();
            writer.retain(keep(250_000), ms(at), || false).unwrap();
            counts.push(dir.ranges(&writer).len());
        }
        assert_eq!(counts, [1, 2, 3, 4, 5, 6, 4], "{offset}");
    }
}

#[test]
fn a_jump_between_one_time_backups_deletes_none_that_is_young() {
    let dir = Directory::new();
    let writer = dir.writer();
    let mut counts = Vec::new();
    for at in (100..=800).step_by(100) {
        // The archiver runs on the same machine.
        let offset = if at >= 300 { YEAR } else { 0 };
        Shard::skewed(&writer, ChainState::Copying, 1, ALL, at, offset);
        writer.finish_backup(Kind::Full, 0).unwrap();
        writer
            .retain(keep(250_000), ms(at + offset), || false)
            .unwrap();
        counts.push(dir.ranges(&writer).len());
    }
    assert_eq!(counts, [1, 2, 3, 4, 4, 4, 4, 4]);
}

#[test]
fn a_jump_while_the_archiver_is_stopped_does_not_shorten_the_retained_period() {
    let dir = Directory::new();
    let writer = dir.writer();
    let chain = server(&writer, 0).tick(11, 0).tick(100, 0).snapshot().1;
    writer.close().unwrap();
    let writer = dir.writer();
    let shard = Shard(&writer, chain);
    let retain = |at| {
        writer
            .retain(keep(250_000), ms(at + YEAR), || false)
            .unwrap()
    };
    shard
        .tick(110, YEAR)
        .tick(120, YEAR)
        .tick(130, YEAR)
        .snapshot();
    retain(130);
    assert_eq!(shard.snapshots(), [10, 100, 130]);
    shard.tick(400, YEAR);
    retain(400);
    assert_eq!(shard.snapshots(), [130]);
}

#[test]
fn a_backup_without_snapshots_covers_no_time() {
    let dir = Directory::new();
    let writer = dir.writer();
    server(&writer, 0).tick(20, 0);
    writer.commit().unwrap();
    downgrade(&dir, |it| {
        it.backups[0].kind = Kind::Full;
        it.chains[0].snapshots.clear();
    });
    let mut archive = dir.archive();
    archive.find_jumps(ms(15)..=ms(15)).unwrap();
    assert!(archive.catalog().at(ms(15)).is_err());
}

#[test]
fn a_stored_period_that_ends_before_it_starts_is_readable() {
    let mut stored = serde_json::to_value(Timeline::default()).unwrap();
    stored["jumps"] = serde_json::json!([{
        "shape": "excursion", "indexes": [1, 3], "doubt_ms": [9, 5], "span_ms": [9, 5],
        "is_open": false, "is_logged": false,
    }]);
    let timeline: Timeline = serde_json::from_value(stored).unwrap();
    assert_eq!(timeline.jumped_ms(0, 9), 0);
    assert_eq!(timeline.later_shift_ms(0), None);
}

#[test]
fn no_time_counts_while_the_archiver_is_stopped() {
    let dir = Directory::new();
    let writer = dir.writer();
    let chain = server(&writer, 0).tick(20, 0).snapshot().1;
    writer.close().unwrap();
    for (at, offset) in [(21, 50), (22, YEAR), (23, 3 * YEAR)] {
        let writer = dir.writer();
        let shard = Shard(&writer, chain).tick(at, offset);
        writer.retain(keep(30_000), u64::MAX, || false).unwrap();
        assert_eq!(shard.snapshots(), [10, 20], "{offset}");
        writer.close().unwrap();
    }
}

#[test]
fn the_snapshots_of_an_earlier_release_expire() {
    let dir = Directory::new();
    let writer = dir.writer();
    let shard = server(&writer, 0).tick(20, 0).snapshot();
    let chain = shard.tick(50, 0).snapshot().tick(60, 0).1;
    writer.close().unwrap();
    downgrade(&dir, |it| it.chains[0].added_ms.clear());
    let writer = dir.writer();
    writer.retain(keep(30_000), u64::MAX, || false).unwrap();
    assert_eq!(Shard(&writer, chain).snapshots(), [20, 50]);
}
