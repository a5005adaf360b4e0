//! A store with a real engine. Each resident value counts as [`VALUE_BYTES`] of memory.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use holdfast_engine::tier::{ColdKey, ReadError};
use holdfast_engine::{Call, Effects, Engine, EngineConfig, Rng};
use holdfast_raft_log::Attachments;
use holdfast_raft_log::disk::{
    Crash, DirEntry, DirectRead, Disk, DiskFile, DiskFuture, DiskLock, Extent, MemDisk, OpenMode,
    Pacer, StdDisk,
};
use holdfast_rdb::DumpCodec;
use holdfast_resp::Proto;

use crate::env::block_on;
use crate::{Fetched, Mode, Store, Verdict, attachment_of, read_value};

const VALUE_BYTES: u64 = 4096;
const RESIDENT_MAX: u64 = 100;

struct Node {
    engine: Engine,
    store: Store,
    expected: BTreeMap<u64, String>,
    fetched: Vec<Fetched>,
    now_ms: u64,
}

fn node() -> (Node, MemDisk) {
    let disk = MemDisk::new();
    let dir = Attachments::new(Arc::new(disk.clone()), "/segments".into());
    (Node::new(dir), disk)
}

fn used(keys: usize, engine: &Engine) -> u64 {
    (keys as u64).saturating_sub(engine.tier_stats().cold_keys) * VALUE_BYTES
}

impl Node {
    fn new(dir: Attachments) -> Node {
        let mut store = Store::new(dir, Arc::new(|| {}));
        store.settings.mode = Mode::Spill;
        store.settings.memory_bytes = RESIDENT_MAX * VALUE_BYTES;
        let engine = Engine::new(EngineConfig::default(), Box::new(DumpCodec::default()));
        Node {
            engine,
            store,
            expected: BTreeMap::new(),
            fetched: Vec::new(),
            now_ms: 0,
        }
    }

    fn run(&mut self, words: &[&str]) -> String {
        let argv = Vec::from_iter(words.iter().map(|it| it.as_bytes()));
        let mut reply = Vec::<u8>::new();
        let _ = self.engine.execute(
            Engine::command(argv[0]).unwrap(),
            &mut Call {
                argv: &argv,
                db: 0,
                slot: None,
                proto: Proto::Resp2,
                now_ms: 1000,
                mode: holdfast_engine::Mode::Primary,
                may_block: false,
                rng: &mut Rng::new(1),
                reply: (&mut reply).into(),
                blobs: None,
                fx: &mut Effects::new(),
            },
        );
        String::from_utf8(reply).unwrap()
    }

    fn set_sized(&mut self, key: u64, bytes: u64) {
        self.now_ms += 10;
        let value = format!("v{:07}", self.now_ms).repeat(bytes as usize / 8);
        self.run(&["SET", &key.to_string(), &value]);
        self.expected.insert(key, value);
    }

    fn set(&mut self, keys: impl IntoIterator<Item = u64>) {
        keys.into_iter()
            .for_each(|key| self.set_sized(key, VALUE_BYTES));
    }

    fn delete(&mut self, keys: impl IntoIterator<Item = u64>) {
        for key in keys {
            self.run(&["DEL", &key.to_string()]);
            self.expected.remove(&key);
        }
    }

    /// Writes like a loader, until that is refused.
    fn load(&mut self, keys: impl IntoIterator<Item = u64>) -> Verdict {
        let mut verdicts = keys.into_iter().map(|key| {
            self.set([key]);
            self.make_room()
        });
        verdicts
            .find(|it| *it != Verdict::Progressing)
            .unwrap_or(Verdict::Progressing)
    }

    fn make_room(&mut self) -> Verdict {
        let keys = self.expected.len();
        self.store
            .make_room_blocking(&mut self.engine, |it| used(keys, it), self.now_ms)
            .unwrap()
    }

    fn spill_all(&mut self) {
        self.store.spill_all();
        let verdict = self.store.finish_blocking(&mut self.engine, self.now_ms);
        assert_eq!(verdict, Some(Verdict::Progressing));
    }

    fn fits(&self) -> bool {
        used(self.expected.len(), &self.engine) <= RESIDENT_MAX * VALUE_BYTES
    }

    fn steps(&mut self, count: usize) {
        for _ in 0..count {
            self.now_ms += 10;
            let used = used(self.expected.len(), &self.engine);
            self.store.step(&mut self.engine, used, self.now_ms);
            self.store.poll_fetched(&mut self.engine, &mut self.fetched);
        }
    }

    #[track_caller]
    fn until(&mut self, is_done: impl Fn(&Node) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !is_done(self) {
            assert!(Instant::now() < deadline, "{:?}", self.store.stats());
            self.steps(1);
            std::thread::sleep(Duration::from_micros(100));
        }
    }

    fn cold(&self, key: u64) -> ColdKey {
        self.engine.cold_key(0, key.to_string().as_bytes()).unwrap()
    }

    #[track_caller]
    fn check(&mut self) {
        self.engine.audit_tier().unwrap();
        for (key, value) in self.expected.clone() {
            let reply = self.run(&["GET", &key.to_string()]);
            assert!(
                reply == format!("${}\r\n{value}\r\n", value.len()),
                "{key}: {reply:.60}"
            );
        }
    }
}

fn spills_fetches_and_drains(mut node: Node) {
    node.set_sized(0, 1 << 20);
    node.set(1..400);
    assert_eq!(node.make_room(), Verdict::Progressing);
    assert!(node.fits());
    let members = Vec::from_iter((0..1000).map(|it| format!("member{it}")));
    for member in &members {
        node.run(&["ZADD", "400", "1", member]);
    }
    let range = node.run(&["ZRANGE", "400", "0", "-1"]);
    node.spill_all();

    node.store.settings.mode = Mode::Hold;
    for key in 0..=400 {
        assert!(node.store.fetch(node.cold(key)));
        assert!(!node.store.fetch(node.cold(key)));
    }
    node.until(|it| it.fetched.len() == 401);
    node.check();
    assert_eq!(node.run(&["ZRANGE", "400", "0", "-1"]), range);
    node.spill_all();
    let stats = node.store.stats();
    assert_eq!(
        (stats.reads, stats.sync_reads, stats.spilled_values),
        (401, 0, 401)
    );

    node.store.settings.mode = Mode::Drain;
    node.until(|it| !it.engine.has_locations());
    node.fetched.clear();
    node.until(|it| it.store.stats().disk_bytes == 0);
    node.check();
}

#[test]
fn values_return_from_a_simulated_disk() {
    spills_fetches_and_drains(node().0);
}

#[test]
fn values_return_from_a_real_disk() {
    let dir = tempfile::tempdir().unwrap();
    let segments = Attachments::new(Arc::new(StdDisk::new()), dir.path().join("segments"));
    spills_fetches_and_drains(Node::new(segments));
}

#[test]
fn memory_is_freed_only_after_the_sync() {
    let (mut node, disk) = node();
    disk.hold_syncs(true);
    node.set(0..300);
    node.steps(200);
    assert!(node.engine.has_locations() && !node.engine.has_cold());
    assert_eq!(node.store.verdict(&node.engine), Verdict::Progressing);
    node.set(0..100);
    disk.hold_syncs(false);
    node.until(Node::fits);
    // Only a group syncs the names.
    let dir = node.store.directory();
    crate::env::block_on(dir.disk().sync_dir(dir.dir()))
        .unwrap()
        .unwrap();
    disk.crash(Crash::LoseUnsynced);
    node.check();
}

#[test]
fn abandoned_segments_are_written_again() {
    let (mut node, disk) = node();
    disk.hold_syncs(true);
    node.set(0..150);
    node.steps(200);
    node.store.reset();
    disk.hold_syncs(false);
    node.until(Node::fits);
    node.check();
}

#[test]
fn a_late_read_does_not_replace_a_newer_value() {
    let (mut node, disk) = node();
    node.set([1]);
    node.spill_all();
    disk.hold_reads(true);
    node.store.fetch(node.cold(1));
    node.store.submit();
    node.set([1]);
    node.spill_all();
    node.steps(50);
    disk.hold_reads(false);
    node.until(|it| !it.fetched.is_empty());
    assert!(node.fetched[0].error.is_none());
    node.check();
}

#[test]
fn a_cold_reference_outlives_its_key() {
    let (mut node, _) = node();
    node.set([1]);
    node.spill_all();
    let (key, value) = (node.cold(1), node.expected[&1].clone());
    node.delete([1]);
    node.steps(50);
    let mut ticket = node.store.read(key.clone());
    node.steps(1);
    assert!(ticket.try_recv().unwrap().is_ok());
    let (limits, decoders) = (node.engine.limits(), tokio::sync::Semaphore::new(1));
    let read = |name: &[u8]| block_on(read_value(name, &key.cold, limits, &decoders)).unwrap();
    let found = read(b"1").unwrap();
    let mut payload = Vec::new();
    holdfast_rdb::record::encode(found.as_ref(), &mut payload);
    assert!(payload.ends_with(value.as_bytes()));
    assert!(matches!(read(b"2"), Err(ReadError::Damaged(_))));

    let mut info = key.cold.segment.info();
    assert!(node.store.opener()(info).is_ok());
    info.checksum ^= 1;
    assert!(node.store.opener()(info).is_err());
}

#[test]
fn small_values_end_the_wait_and_the_steps() {
    let (mut node, _) = node();
    (0..200).for_each(|key| node.set_sized(key, 8));
    assert_eq!(node.make_room(), Verdict::NothingCanSpill);
    assert!(
        !node
            .store
            .step(&mut node.engine, 200 * VALUE_BYTES, node.now_ms)
    );
    node.set(0..200);
    node.until(Node::fits);
}

#[test]
fn deletions_make_room_at_the_capacity() {
    let (mut node, _) = node();
    node.store.settings.capacity_bytes = 200 * VALUE_BYTES;
    assert_eq!(node.load(0..400), Verdict::AtCapacity);
    assert_eq!(node.engine.tier_stats().cold_bytes / VALUE_BYTES, 200);
    node.delete(0..100);
    assert_eq!(node.store.verdict(&node.engine), Verdict::Progressing);
    assert_eq!(node.load(0..50), Verdict::Progressing);
    node.check();
}

#[test]
fn a_full_disk_keeps_room_for_cleaning() {
    let (mut node, disk) = node();
    disk.set_capacity(Some(500 * VALUE_BYTES));
    assert_eq!(node.load(0..700), Verdict::DiskFull);
    node.delete((0..700).step_by(2));
    node.until(|it| it.store.stats().disk_bytes < 300 * VALUE_BYTES);
    assert_eq!(node.load(700..800), Verdict::Progressing);
    assert_eq!(node.store.stats().write_errors, 0);
    node.check();
}

#[test]
fn spilling_resumes_after_failed_syncs() {
    let (mut node, disk) = node();
    disk.fail_syncs(true);
    assert_eq!(node.load(0..200), Verdict::DiskFull);
    assert!(!node.engine.has_cold());
    disk.fail_syncs(false);
    node.until(Node::fits);
    assert_eq!(node.load(0..200), Verdict::Progressing);
    node.check();
}

#[test]
fn overwrites_bound_both_space_and_copying() {
    let (mut node, _) = node();
    let mut state = 1u64;
    let random = std::iter::repeat_with(|| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (state >> 33) % 1500
    });
    assert_eq!(
        node.load((0..1500).chain(random.take(4500))),
        Verdict::Progressing
    );
    node.until(|it| it.store.stats().disk_bytes < it.engine.tier_stats().live_bytes() * 3 / 2);
    let stats = node.store.stats();
    assert!(
        (1..4500 * VALUE_BYTES * 5 / 4).contains(&stats.cleaned_bytes),
        "{stats:?}"
    );
    node.check();
}

#[test]
fn small_segments_are_merged() {
    let (mut node, _) = node();
    for key in 0..80 {
        node.set([key]);
        node.store
            .spill_keys(vec![(0, key.to_string().as_bytes().into())]);
        node.store.finish_blocking(&mut node.engine, node.now_ms);
        assert_eq!(node.engine.tier_stats().cold_keys, key + 1);
    }
    node.until(|it| it.engine.segments().count() < 40);
    node.check();
}

#[test]
fn a_damaged_segment_gives_up_its_good_records() {
    let (mut node, disk) = node();
    node.set(0..20);
    node.spill_all();
    let key = node.cold(7);
    let file = attachment_of(&key.cold.segment).unwrap();
    disk.refuse_opening(true);
    node.store.fetch(key.clone());
    node.steps(1);
    assert!(matches!(
        node.fetched[0].error,
        Some(ReadError::Unavailable(_))
    ));
    assert!(!file.is_damaged());
    disk.refuse_opening(false);

    let mut content = disk.content(&file.path()).unwrap();
    content[key.cold.offset as usize] ^= 1;
    disk.set_content(&file.path(), content);
    node.store.fetch(key.clone());
    node.until(|it| it.engine.segment(file.meta().id).unwrap().live_records == 1);
    assert_eq!(node.fetched[1].key, key);
    assert!(matches!(node.fetched[1].error, Some(ReadError::Damaged(_))));
    assert!(node.run(&["GET", "7"]).starts_with("-IOERR"));
    node.delete([7]);
    node.check();
}

/// A disk on which direct reads fail for one block of the first file that is read.
struct BadSector(MemDisk, OnceLock<PathBuf>);

impl BadSector {
    const START: u64 = 5 * 4096;
    const END: u64 = Self::START + 4096;

    fn overlaps(offset: u64, len: u64) -> bool {
        offset < Self::END && offset + len > Self::START
    }
}

impl Disk for BadSector {
    fn read_blocking(&self, extent: Extent, timeout: Duration) -> io::Result<Bytes> {
        let path = extent.file.path();
        let is_damaged = self.1.get_or_init(|| path.to_owned()) == path;
        match is_damaged && Self::overlaps(extent.offset, extent.len as u64) {
            true => Err(io::ErrorKind::InvalidData.into()),
            false => self.0.read_blocking(extent, timeout),
        }
    }

    fn read_direct(&self, reads: &mut Vec<DirectRead>) {
        for read in reads.drain(..) {
            read.complete(|extent| self.read_blocking(extent, Duration::ZERO));
        }
    }

    fn pacer(&self) -> &Pacer {
        self.0.pacer()
    }

    fn open<'a>(&'a self, path: &'a Path, mode: OpenMode) -> DiskFuture<'a, Box<dyn DiskFile>> {
        self.0.open(path, mode)
    }

    fn rename<'a>(&'a self, from: &'a Path, to: &'a Path) -> DiskFuture<'a, ()> {
        self.0.rename(from, to)
    }

    fn remove<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        self.0.remove(path)
    }

    fn remove_dir_all<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        self.0.remove_dir_all(path)
    }

    fn create_dir_all<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        self.0.create_dir_all(path)
    }

    fn list<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Vec<DirEntry>> {
        self.0.list(path)
    }

    fn stat<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Option<DirEntry>> {
        self.0.stat(path)
    }

    fn sync_dir<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, ()> {
        self.0.sync_dir(path)
    }

    fn lock<'a>(&'a self, path: &'a Path) -> DiskFuture<'a, Box<dyn DiskLock>> {
        self.0.lock(path)
    }
}

#[test]
fn a_bad_sector_costs_only_the_records_that_it_touches() {
    let disk = Arc::new(BadSector(MemDisk::new(), OnceLock::new()));
    let mut node = Node::new(Attachments::new(disk, "/segments".into()));
    node.set(0..20);
    node.spill_all();
    let (lost, intact): (Vec<u64>, Vec<u64>) = (0..20).partition(|key| {
        let cold = node.cold(*key).cold;
        BadSector::overlaps(cold.offset.into(), cold.len.into())
    });
    let key = node.cold(lost[0]);
    let damaged = key.cold.segment.id();
    node.store.fetch(key);
    node.until(|it| {
        !intact
            .iter()
            .any(|key| it.cold(*key).cold.segment.id() == damaged)
    });
    node.delete(lost);
    node.check();
}

#[test]
fn a_loader_does_not_clean() {
    let (mut node, _) = node();
    node.store = node.store.for_loader();
    node.set(0..200);
    node.spill_all();
    node.delete((0..200).step_by(2));
    node.steps(500);
    assert_eq!(node.store.stats().cleaned_bytes, 0);
}

#[test]
fn strings_that_exceed_the_capacity_are_skipped() {
    let (mut node, _) = node();
    node.store.settings.capacity_bytes = 100 * VALUE_BYTES;
    (0..20).for_each(|key| node.set_sized(key, 101 * VALUE_BYTES));
    assert_eq!(node.load(20..180), Verdict::Progressing);
    assert_eq!(node.load(180..300), Verdict::AtCapacity);
    node.check();
}

#[test]
fn a_hung_disk_counts_as_failing_until_it_responds() {
    let (mut node, disk) = node();
    disk.hold_syncs(true);
    node.set(0..300);
    node.until(|it| it.store.verdict(&it.engine) == Verdict::DiskFull);
    for _ in 0..100 {
        node.now_ms += 1000;
        node.steps(1);
        assert_eq!(node.store.verdict(&node.engine), Verdict::DiskFull);
    }
    disk.hold_syncs(false);
    node.until(Node::fits);
    node.check();
}

#[test]
fn new_values_end_a_verdict_at_the_next_step() {
    let (mut node, _) = node();
    (0..200).for_each(|key| node.set_sized(key, 8));
    assert_eq!(node.make_room(), Verdict::NothingCanSpill);
    node.set(0..5);
    node.steps(1);
    assert_eq!(node.store.verdict(&node.engine), Verdict::Progressing);
}

#[test]
fn spilling_yields_to_the_log_while_enough_written_values_can_be_freed() {
    const LIMIT: u64 = 8 << 20;
    // A segment holds about 64 values.
    for (written, used_bytes, is_urgent) in [
        (140, LIMIT, false),
        (140, LIMIT + 1, true),
        (50, LIMIT, true),
    ] {
        let (mut node, disk) = node();
        node.store.settings.memory_bytes = LIMIT;
        // Memory is near enough to the limit that values are written, but not freed.
        let step = |node: &mut Node| {
            node.now_ms += 10;
            node.store
                .step(&mut node.engine, LIMIT - LIMIT / 32, node.now_ms);
        };
        node.set(0..written);
        (0..50).for_each(|_| step(&mut node));
        assert_eq!(node.store.stats().spilled_values, written);
        disk.hold_syncs(true);
        node.set(written..written + 20);
        (0..50).for_each(|_| step(&mut node));
        node.store.step(&mut node.engine, used_bytes, node.now_ms);
        assert_eq!(
            node.store.is_urgent(),
            Some(is_urgent),
            "{written} {used_bytes}"
        );
    }
}

#[test]
fn a_request_to_spill_all_keys_skips_none_above_the_memory_limit() {
    // More keys than a step visits, with values that spill only on request.
    let keys = 3 * crate::clock::budget() as u64 / 2;
    let (mut node, _) = node();
    (0..keys).for_each(|key| node.set_sized(key, 8));
    node.store.spill_all();
    node.steps(1);
    let verdict = node.store.finish_blocking(&mut node.engine, node.now_ms);
    assert_eq!(verdict, Some(Verdict::Progressing));
    assert_eq!(node.engine.tier_stats().cold_keys, keys);
}
