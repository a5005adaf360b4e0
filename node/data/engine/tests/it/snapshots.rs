//! Tests that a snapshot is point-in-time and contains each key exactly once, whatever happens
//! between its steps.

use std::any::Any;
use std::collections::BTreeMap;

use holdfast_engine::digest::ValueDigest;
use holdfast_engine::tier::ColdRef;
use holdfast_engine::{
    Mode, Rng, SlotFilter, SnapshotId, SnapshotProgress, SnapshotSink, ValueRef, key_slot,
};
use holdfast_fixtures::Node;
use holdfast_ids::SlotSet;
use holdfast_resp::reply::{self, Reply};

type Content = BTreeMap<(u16, Vec<u8>), (Option<u64>, [u8; 20])>;

/// Computes the same digest as [`Engine::digest_value`](holdfast_engine::Engine::digest_value).
fn value_digest(value: ValueRef<'_>, expires: bool) -> [u8; 20] {
    let mut digest = ValueDigest::new();
    digest.mix(&value.ty().number().to_be_bytes());
    value.digest(&mut digest);
    if expires {
        digest.xor(b"!!expire!!");
    }
    digest.0
}

#[derive(Default)]
struct Gather {
    content: Content,
    cluster: bool,
    is_among_effects: bool,
    /// Total pending bytes, and the part of them that is waiting for the rest of a key.
    pending: (usize, usize),
}

impl SnapshotSink for Gather {
    fn cold(&mut self, _: u16, _: u16, _: &[u8], _: Option<u64>, _: ColdRef) {
        unreachable!("nothing has spilled");
    }

    fn key(
        &mut self,
        db: u16,
        slot: u16,
        key: &[u8],
        expire_at_ms: Option<u64>,
        value: ValueRef<'_>,
    ) {
        assert_eq!(slot, if self.cluster { key_slot(key) } else { 0 });
        let digest = value_digest(value, expire_at_ms.is_some());
        let old = self
            .content
            .insert((db, key.to_vec()), (expire_at_ms, digest));
        assert!(old.is_none(), "{} came twice", String::from_utf8_lossy(key));
    }

    fn is_among_effects(&self) -> bool {
        self.is_among_effects
    }

    fn pending_bytes(&self) -> usize {
        self.pending.0
    }

    fn aside_bytes(&self) -> usize {
        self.pending.1
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }

    fn as_any_mut(&mut self) -> &mut dyn Any {
        self
    }
}

fn gather(cluster: bool) -> Box<Gather> {
    Box::new(Gather {
        cluster,
        ..Gather::default()
    })
}

fn finish(node: &mut Node, id: SnapshotId) -> Content {
    let sink = node.engine.snapshot_finish(id).expect("running");
    sink.into_any()
        .downcast::<Gather>()
        .expect("our sink")
        .content
}

/// Returns the current contents as seen through commands, including expired keys that are not yet
/// deleted.
fn content(node: &mut Node, filter: &SlotFilter) -> Content {
    let before = (node.db, node.mode);
    node.mode = Mode::Apply;
    let mut content = Content::new();
    for db in 0..node.engine.databases_len() as u16 {
        node.db = db;
        let keys = node.raw(&[b"KEYS", b"*"]);
        let (Reply::Array(keys), _) = reply::parse(&keys).expect("a reply").expect("all of it")
        else {
            panic!("no array");
        };
        for key in keys {
            let key = key.as_bytes().expect("a key").to_vec();
            if matches!(filter, SlotFilter::Only(slots) if !slots.contains(key_slot(&key))) {
                continue;
            }
            let at = node.raw(&[b"PEXPIRETIME", &key]);
            // The reply is `:-1` if there is no expiry.
            let at = std::str::from_utf8(&at[1..]).ok();
            let at = at.and_then(|at| at.trim_end().parse().ok());
            let digest = node.engine.digest_value(db, &key);
            content.insert((db, key), (at, digest));
        }
    }
    (node.db, node.mode) = before;
    content
}

/// Takes a snapshot without interleaving any commands.
fn taken(node: &mut Node, cluster: bool, filter: &SlotFilter) -> Content {
    let id = node.engine.snapshot_begin(filter.clone(), gather(cluster));
    while node.engine.snapshot_step(id, 1_000_000) == SnapshotProgress::More {}
    finish(node, id)
}

fn check(seed: u64, found: &Content, expect: &Content) {
    let missing: Vec<_> = expect.keys().filter(|k| !found.contains_key(*k)).collect();
    let extra: Vec<_> = found.keys().filter(|k| !expect.contains_key(*k)).collect();
    let other: Vec<_> = expect
        .iter()
        .filter(|(k, v)| found.get(*k).is_some_and(|f| f != *v))
        .collect();
    assert!(
        missing.is_empty() && extra.is_empty() && other.is_empty(),
        "seed {seed}: missing {missing:?}, extra {extra:?}, different {other:?}"
    );
}

/// Returns a random command over a small set of keys, so that commands often collide.
fn command(rng: &mut Rng, keys: u64) -> String {
    let k = |rng: &mut Rng| format!("{{t{}}}k{}", rng.below(5), rng.below(keys));
    let (a, b) = (k(rng), k(rng));
    let n = rng.below(1000);
    match rng.below(40) {
        0..10 => format!("SET {a} {n}"),
        10..13 => format!("SET {a} value-{n} PX {}", 1 + rng.below(50)),
        13..15 => format!("APPEND {a} x{n}"),
        15..18 => format!("INCR {a}"),
        18..21 => format!("DEL {a} {b}"),
        21..23 => format!("RENAME {a} {b}"),
        23..25 => format!("PEXPIRE {a} {}", rng.below(60)),
        25 => format!("PERSIST {a}"),
        26 => format!("COPY {a} {b} REPLACE"),
        27..29 => format!("RPUSH {a} {n} b c"),
        29..31 => format!("SADD {a} m{n}"),
        31..33 => format!("HSET {a} f{} {n}", rng.below(5)),
        33..35 => format!("ZADD {a} {n} m{}", rng.below(5)),
        35 => format!("LPOP {a}"),
        36 => format!("SPOP {a}"),
        37 => format!("MOVE {a} {}", rng.below(3)),
        38 => format!("GET {a}"),
        _ if rng.below(40) == 0 => "FLUSHALL".into(),
        _ if rng.below(10) == 0 => format!("SWAPDB {} {}", rng.below(3), rng.below(3)),
        _ if rng.below(20) == 0 => "FLUSHDB".into(),
        _ => format!("SETRANGE {a} {} y", rng.below(30)),
    }
}

#[test]
fn snapshot_is_point_in_time() {
    let mut finished = 0;
    for seed in 0..24 {
        let cluster = seed % 2 == 1;
        let mut rng = Rng::new(seed);
        let mut node = Node::new(cluster, seed);
        let keys = [10, 300, 2000][(seed % 3) as usize];
        for _ in 0..rng.below(3000) {
            let line = command(&mut rng, keys);
            node.run(&line);
        }
        let mut running: Vec<(SnapshotId, Content)> = Vec::new();
        for _ in 0..1500 {
            if running.len() < 3 && rng.below(40) == 0 {
                let filter = match rng.below(3) {
                    0 if cluster => {
                        let slots: SlotSet = (0..3)
                            .map(|t| key_slot(format!("t{t}").as_bytes()))
                            .collect();
                        SlotFilter::Only(slots)
                    }
                    _ => SlotFilter::All,
                };
                // Start this snapshot before taking the complete one, to test overlapping snapshots
                // too.
                let id = node.engine.snapshot_begin(filter.clone(), gather(cluster));
                let expect = content(&mut node, &filter);
                check(seed, &taken(&mut node, cluster, &filter), &expect);
                running.push((id, expect));
            }
            if !running.is_empty() && rng.below(3) == 0 {
                let at = rng.index(running.len());
                let id = running[at].0;
                if node.engine.snapshot_step(id, 1 + rng.index(40)) == SnapshotProgress::Done {
                    let (_, expect) = running.remove(at);
                    check(seed, &finish(&mut node, id), &expect);
                    finished += 1;
                } else if rng.below(100) == 0 {
                    node.engine.snapshot_abort(id);
                    running.remove(at);
                }
            }
            match rng.below(20) {
                0 => {
                    let slots: SlotSet = [key_slot(b"t4")].into_iter().collect();
                    if cluster && rng.below(10) == 0 {
                        node.engine.flush_slots(&slots);
                    }
                }
                1 => node.now_ms += rng.below(10),
                2 => {
                    node.engine.active_expire_step(node.now_ms, 3, &mut node.fx);
                }
                3 => {
                    node.engine.free_step(5);
                }
                4 => node.db = rng.below(3) as u16,
                5 => {
                    if node.engine.defrag_step().is_some() {
                        node.engine.defrag_begin_moving_everything();
                    }
                }
                _ => {
                    let line = command(&mut rng, keys);
                    node.run(&line);
                }
            }
        }
        for (id, expect) in running {
            while node.engine.snapshot_step(id, 50) == SnapshotProgress::More {}
            check(seed, &finish(&mut node, id), &expect);
            finished += 1;
        }
        let mut steps = 0;
        while node.engine.free_step(100) {
            steps += 1;
            assert!(steps < 100_000, "freeing does not end");
        }
        let ended = ended_id(&mut node);
        assert_eq!(
            node.engine.snapshot_step(ended, 1),
            SnapshotProgress::Unknown
        );
    }
    assert!(
        finished > 100,
        "only {finished} snapshots came to their end"
    );
}

/// Returns the ID of a snapshot that has ended.
fn ended_id(node: &mut Node) -> SnapshotId {
    let id = node.engine.snapshot_begin(SlotFilter::All, gather(false));
    node.engine.snapshot_abort(id);
    id
}

/// An engine must treat another engine's snapshot ID as unknown. The owner of a snapshot ID may not
/// know yet that the shard's engine was replaced.
#[test]
fn snapshot_ids_of_another_engine_are_unknown() {
    let [mut before, mut after] = [1, 2].map(|seed| Node::new(false, seed));
    let old = before.engine.snapshot_begin(SlotFilter::All, gather(false));
    let new = after.engine.snapshot_begin(SlotFilter::All, gather(false));
    let step = after.engine.snapshot_step(old, 1);
    assert_eq!(step, SnapshotProgress::Unknown);
    assert!(after.engine.snapshot_sink(old).is_none());
    assert!(after.engine.snapshot_abort(old).is_none());
    assert!(after.engine.snapshot_sink(new).is_some());
}

/// A snapshot can emit a huge value in chunks ahead of a write to it. Serializing the value in one
/// step would block all clients.
#[test]
fn huge_value_can_be_emitted_before_a_write() {
    let mut node = Node::new(false, 1);
    node.run("SETRANGE huge 17000000 x");
    node.run("SET k v");
    let expect = content(&mut node, &SlotFilter::All);
    assert!(!node.engine.snapshot_lacks_huge(0, b"huge"));
    let id = node.engine.snapshot_begin(SlotFilter::All, gather(false));
    assert!(node.engine.has_snapshots());
    assert!(!node.engine.snapshot_lacks_huge(0, b"k"));
    assert!(node.engine.snapshot_lacks_huge(0, b"huge"));
    assert!(!node.engine.snapshot_give_piece());
    assert!(!node.engine.snapshot_lacks_huge(0, b"huge"));
    node.run("APPEND huge y");
    while node.engine.snapshot_step(id, 50) == SnapshotProgress::More {}
    check(1, &finish(&mut node, id), &expect);
}

/// A sink that receives lists in chunks of `ELEMENTS` elements.
#[derive(Default)]
struct Lists(BTreeMap<Vec<u8>, Vec<Vec<u8>>>);

const ELEMENTS: usize = 50;

impl SnapshotSink for Lists {
    fn cold(&mut self, _: u16, _: u16, _: &[u8], _: Option<u64>, _: ColdRef) {
        unreachable!("nothing has spilled");
    }

    fn key(&mut self, _: u16, _: u16, key: &[u8], _: Option<u64>, _: ValueRef<'_>) {
        panic!("{} comes whole", key.escape_ascii());
    }

    fn piece(
        &mut self,
        _db: u16,
        _slot: u16,
        key: &[u8],
        _expire_at_ms: Option<u64>,
        value: ValueRef<'_>,
        from: usize,
    ) -> Option<usize> {
        let ValueRef::List(list) = value else {
            panic!("{} is no list", key.escape_ascii());
        };
        let given = self.0.entry(key.to_vec()).or_default();
        assert_eq!(given.len(), from, "a chunk was duplicated or skipped");
        given.extend(list.to_vecs().skip(from).take(ELEMENTS));
        (given.len() < list.len()).then_some(given.len())
    }

    fn pending_bytes(&self) -> usize {
        0
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }

    fn as_any_mut(&mut self) -> &mut dyn Any {
        self
    }
}

/// Returns a node with a list that takes many chunks, and the list's concatenated elements.
fn with_long_list() -> (Node, Vec<u8>) {
    let mut node = Node::new(false, 1);
    let elements: Vec<String> = (0..1000).map(|n| format!("{n}.")).collect();
    node.run(&format!("RPUSH l {}", elements.join(" ")));
    (node, elements.concat().into_bytes())
}

/// Starts a snapshot and runs `steps` steps of it.
fn begin_lists(node: &mut Node, steps: usize) -> SnapshotId {
    let sink = Box::new(Lists::default());
    let id = node.engine.snapshot_begin(SlotFilter::All, sink);
    for _ in 0..steps {
        let step = node.engine.snapshot_step(id, 1);
        assert_eq!(step, SnapshotProgress::More);
    }
    id
}

/// Finishes a snapshot and returns each list's name and concatenated elements.
fn finish_lists(node: &mut Node, id: SnapshotId) -> Vec<(Vec<u8>, Vec<u8>)> {
    while node.engine.snapshot_step(id, 1) == SnapshotProgress::More {}
    let sink = node.engine.snapshot_finish(id).expect("running");
    let lists = sink.into_any().downcast::<Lists>().expect("our sink").0;
    let lists = lists.into_iter();
    lists.map(|(key, given)| (key, given.concat())).collect()
}

/// A write must not affect a value that a snapshot has partly emitted. The remaining chunks must
/// come from the value as it was when the snapshot started.
#[test]
fn partly_emitted_value_is_unaffected_by_writes() {
    for change in [
        "GET other",
        "RPUSH l x",
        "LTRIM l 900 -1",
        "SET l v",
        "DEL l",
        "RENAME l m",
        "FLUSHALL",
        "SWAPDB 0 1",
    ] {
        let (mut node, text) = with_long_list();
        let id = begin_lists(&mut node, 4);
        node.run(change);
        let found = finish_lists(&mut node, id);
        assert!(found == [(b"l".to_vec(), text)], "{change}");
    }
}

/// Checks that a large value that was flushed appears in no later snapshot. Otherwise the value
/// would reappear after a restart.
#[test]
fn a_large_value_that_was_flushed_is_in_no_later_snapshot() {
    // After 1 step the snapshot has found the list; after 4 it has emitted part of it.
    for steps in [1, 4] {
        let (mut node, text) = with_long_list();
        let before = begin_lists(&mut node, steps);
        node.run("FLUSHALL");
        let after = begin_lists(&mut node, 0);
        assert!(finish_lists(&mut node, after).is_empty(), "{steps}");
        let found = finish_lists(&mut node, before);
        assert!(found == [(b"l".to_vec(), text)], "{steps}");
    }
}

/// The engine reports the pending bytes of its fullest snapshot for backpressure, because each step
/// emits keys to all snapshots. Bytes queued after a partially written key do not count: only
/// further steps can complete that key, so pausing would never drain them.
#[test]
fn backpressure_follows_the_fullest_snapshot() {
    let mut node = Node::new(false, 1);
    for (pending, is_among_effects) in [((100, 90), false), ((50, 0), false), ((70, 0), true)] {
        let sink = Box::new(Gather {
            pending,
            is_among_effects,
            ..Gather::default()
        });
        node.engine.snapshot_begin(SlotFilter::All, sink);
    }
    assert_eq!(node.engine.snapshots_pending(), 70);
    assert_eq!(node.engine.snapshot_file_bytes(), 150);
}

/// A snapshot that is interleaved with effects must emit a command's source keys first. The
/// receiver re-executes `SUNIONSTORE`, so it must already have the source sets.
#[test]
fn source_keys_are_emitted_before_effects() {
    let mut node = Node::new(false, 1);
    for key in ["a", "b", "c"] {
        node.run(&format!("SADD {key} {key}"));
    }
    let sink = Box::new(Gather {
        is_among_effects: true,
        ..Gather::default()
    });
    let id = node.engine.snapshot_begin(SlotFilter::All, sink);
    let given = |node: &mut Node| -> Vec<Vec<u8>> {
        let sink = node.engine.snapshot_sink(id).expect("running");
        let sink = sink.as_any_mut().downcast_mut::<Gather>();
        let content = &sink.expect("our sink").content;
        content.keys().map(|(_, key)| key.clone()).collect()
    };
    node.run("SMEMBERS c");
    assert!(given(&mut node).is_empty(), "it has no effects");
    node.run("SUNIONSTORE d a b");
    assert_eq!(given(&mut node), [b"a", b"b"]);
}

#[test]
fn steps_are_small_also_over_empty_slots() {
    let mut node = Node::new(true, 1);
    for i in 0..2000 {
        node.run(&format!("SET key{i} v"));
    }
    let id = node.engine.snapshot_begin(SlotFilter::All, gather(true));
    let mut steps = 0;
    while node.engine.snapshot_step(id, 10) == SnapshotProgress::More {
        steps += 1;
    }
    assert!(steps > 150, "{steps}");
    assert_eq!(finish(&mut node, id).len(), 2000);
}

/// A snapshot must not mistake entries for already emitted after the version counter wraps. Entries
/// store only 16 bits of the snapshot version.
#[test]
fn snapshot_versions_survive_wraparound() {
    for maintained in [false, true] {
        let mut node = Node::new(false, 1);
        for n in 0..300 {
            node.run(&format!("SET k{n} {n}"));
        }
        for round in 0..(1u32 << 16) - 48 {
            let id = node.engine.snapshot_begin(SlotFilter::All, gather(false));
            node.engine.snapshot_abort(id);
            if maintained && round % 8 == 0 {
                node.engine.free_step(50);
            }
        }
        // During this loop the version wraps around to that of entries that were never emitted.
        for _ in 0..5 {
            let ids: Vec<_> = (0..97)
                .map(|_| node.engine.snapshot_begin(SlotFilter::All, gather(false)))
                .collect();
            assert_eq!(taken(&mut node, false, &SlotFilter::All).len(), 300);
            for id in ids {
                assert_eq!(finish(&mut node, id).len(), 300);
            }
        }
    }
}

/// A snapshot uses the database numbers from the time that it started.
#[test]
fn swapdb_during_a_snapshot() {
    let mut node = Node::new(false, 1);
    node.run("SET first 0");
    node.run("SWAPDB 0 1");
    node.run("SET second 0");
    let id = node.engine.snapshot_begin(SlotFilter::All, gather(false));
    node.run("SWAPDB 0 2");
    node.db = 2;
    node.run("SET second changed");
    node.run("SET third 0");
    node.db = 1;
    node.run("FLUSHDB");
    while node.engine.snapshot_step(id, 1) == SnapshotProgress::More {}
    let found: Vec<_> = finish(&mut node, id).into_keys().collect();
    assert_eq!(found, [(0, b"second".to_vec()), (1, b"first".to_vec())]);
}

/// Defragmentation must only relocate data and never change a key, regardless of concurrent
/// activity.
#[test]
fn defragmentation_changes_no_key() {
    for seed in 0..2 {
        let cluster = seed % 2 == 1;
        let mut rng = Rng::new(seed);
        let mut node = Node::new(cluster, seed);
        let size = |n: u64| 200 + (n % 2) * 200;
        for n in 0..30_000 {
            node.run(&format!("SET key{n:06} {}", "v".repeat(size(n) as usize)));
            if n % 7 == 0 {
                node.run(&format!("PEXPIRE key{n:06} 1000000"));
            }
        }
        for n in (0..30_000).filter(|n| n % 4 > 1) {
            node.run(&format!("DEL key{n:06}"));
        }
        while node.engine.free_step(1000) {}
        let (digest, unused) = (node.engine.digest(), node.engine.unused_bytes());
        node.engine.defrag_begin();
        let mut steps = 0;
        let mut running = None;
        while node.engine.defrag_step().is_none() {
            steps += 1;
            let n = rng.below(30_000);
            // Interleave a running snapshot, and keys being created and deleted.
            match running {
                None => {
                    let before = content(&mut node, &SlotFilter::All);
                    let id = node.engine.snapshot_begin(SlotFilter::All, gather(cluster));
                    running = Some((id, before));
                }
                Some((id, _)) => {
                    node.engine.snapshot_step(id, 500);
                }
            }
            node.run(&format!("SET abc{n:06} {}", "w".repeat(size(n) as usize)));
            node.run(&format!("DEL abc{n:06}"));
            node.run(&format!("GET key{n:06}"));
            assert!(steps < 10_000, "it does not end");
        }
        let (id, before) = running.expect("a snapshot");
        while node.engine.snapshot_step(id, 1000) == SnapshotProgress::More {}
        check(seed, &finish(&mut node, id), &before);
        assert_eq!(node.engine.digest(), digest, "seed {seed}");
        while node.engine.free_step(1000) {}
        let after = node.engine.unused_bytes();
        assert!(
            after * 2 < unused && steps > 5,
            "seed {seed}: {unused} unused, then {after}"
        );
        for n in (0..30_000).filter(|n| n % 4 <= 1) {
            let len = node.run(&format!("STRLEN key{n:06}"));
            assert_eq!(len, size(n).to_string(), "key{n}");
            node.run(&format!("DEL key{n:06}"));
        }
        assert_eq!(node.engine.dbsize(0), 0);
    }
}
