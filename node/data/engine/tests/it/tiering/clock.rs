//! The choice of values to spill, and the life of a location.

use std::sync::Arc;

use holdfast_engine::EngineConfig;
use holdfast_engine::compare::{self, Budget, Range};
use holdfast_engine::tier::{Cursor, Pin, SegmentState, SpillLimits, SpillSink};
use holdfast_fixtures::Node;

use super::{Writer, fill, node_with, read, serialize, spill};

#[test]
fn only_durable_unchanged_and_unpinned_values_are_freed() {
    let mut node = node_with(&["MSET a 1 b 2 c 3"]);
    let failed = serialize(&mut node.engine, SpillLimits::ANY);
    assert_eq!(node.engine.cool_all(), 0);
    failed.set(SegmentState::Retired);
    let (writer, pin) = (
        serialize(&mut node.engine, SpillLimits::ANY),
        Pin::default(),
    );
    assert_eq!(Arc::strong_count(&failed.segment), 1);
    node.script("INCR a => 2\nEXPIRE c 100 => 1");
    node.engine.pin(&pin, b"b");
    writer.set(SegmentState::Durable);
    assert_eq!(
        [b"a", b"b", b"c"].map(|key| node.engine.cool_key(0, key)),
        [false, false, true]
    );
    drop(pin);
    assert_eq!(node.engine.cool_all(), 1);
    node.run("FLUSHALL");
    node.engine.audit_tier().unwrap();
    while node.engine.free_step(10) {}
    assert_eq!(Arc::strong_count(&writer.segment), 1);
}

#[test]
fn the_clock_resumes_spares_used_values_and_comes_to_rest() {
    const KEYS: usize = 5000;
    let mut node = node_with(&[]);
    let value = "x".repeat(200);
    (0..KEYS).for_each(|n| _ = node.run(&format!("SET {n:016} {value}")));
    let (mut writer, limits) = (Writer::new(), SpillLimits::new(1000));
    writer.records_max = 0;
    while !node
        .engine
        .spill_step(limits, 100, &mut writer)
        .ends_revolution
    {
        writer.records_max += 7;
    }
    assert_eq!(node.engine.tier_stats().cached_keys, KEYS as u64);
    assert!(
        node.engine
            .spill_step(limits, usize::MAX, &mut writer)
            .is_exhausted
    );
    writer.set(SegmentState::Durable);
    node.run("GET 0000000000000007");
    assert_eq!(
        node.engine.cool_step(usize::MAX, usize::MAX).values,
        KEYS - 1
    );
    assert!(node.engine.cold_key(0, b"0000000000000007").is_none());
    while !node.engine.cool_step(1, 100).is_exhausted {}
    assert_eq!(node.engine.tier_stats().cold_keys, KEYS as u64);
    assert!(node.engine.entry_bytes() <= 46 * KEYS);
}

#[test]
fn the_census_says_why_values_stay() {
    let mut node = node_with(&[
        "SET small abc",
        "SETRANGE large 1999 x",
        "HSETEX h EX 100 FIELDS 1 f v",
        "TS.ADD t 1 1",
    ]);
    serialize(&mut node.engine, SpillLimits::new(1000));
    let census = node.engine.census();
    assert_eq!((census.small_bytes, census.large_bytes), (3, 2000));
    assert!(census.field_ttl_bytes > 0 && census.type_bytes > 0 && !node.engine.has_locations());
    node.run("DEL large");
    assert!(
        node.engine
            .census_step(SpillLimits::new(1000), 100)
            .is_exhausted
    );
    assert_eq!(node.engine.census().large_bytes, 0);
}

#[test]
fn a_value_spills_only_if_its_key_has_at_most_64_kib() {
    for (len, spills) in [(64 << 10, true), ((64 << 10) + 1, false)] {
        let key = "k".repeat(len);
        let mut node = node_with(&[&format!("SET {key} value")]);
        spill(&mut node.engine);
        assert_eq!(node.engine.cold_key(0, key.as_bytes()).is_some(), spills);
    }
}

#[test]
fn results_apply_only_to_their_own_location() {
    let mut node = node_with(&["SET k old"]);
    spill(&mut node.engine);
    let old = node.engine.cold_key(0, b"k").unwrap();
    node.run("SET k new");
    spill(&mut node.engine);
    let new = node.engine.cold_key(0, b"k").unwrap();
    node.run("SWAPDB 0 1");
    let (engine, mut cleaner) = (&mut node.engine, Writer::new());
    let [old_id, new_id] = [&old, &new].map(|it| it.cold.segment.id());
    assert!(!engine.install(&old, read(&old)) && !engine.replace(&old, read(&old)));
    assert!(!engine.is_live_record(b"k", old_id, 0) && engine.is_live_record(b"k", new_id, 0));
    let copy = cleaner.append(b"k", read(&new).as_ref(), None).unwrap();
    assert!(!engine.relocate_record(b"k", new_id, 0, &copy));
    cleaner.set(SegmentState::Durable);
    assert!(!engine.relocate_record(b"k", old_id, 0, &copy));
    assert!(engine.relocate_record(b"k", new_id, 0, &copy));
    assert!(engine.segment(new_id).is_none());
    node.db = 1;
    node.script(r#"GET k => "new""#);
    assert_eq!(cleaner.reads(), 1);
}

#[test]
fn recalling_empties_one_segment_or_all() {
    let mut node = node_with(&["MSET a 1 b 2"]);
    let first = spill(&mut node.engine).segment.id;
    fill(&mut node);
    spill(&mut node.engine);
    node.run("GET a");
    let digest = node.engine.digest();
    for (segment, left) in [(Some(first), 1), (None, 0)] {
        let (mut cursor, mut keys) = (Some(Cursor::default()), Vec::new());
        while let Some(from) = cursor {
            cursor = node.engine.recall_step(from, segment, 1, &mut keys);
        }
        assert!(keys.iter().all(|it| node.engine.replace(it, read(it))));
        assert_eq!(
            (node.engine.segments().count(), node.engine.digest()),
            (left, digest)
        );
    }
}

#[test]
fn copies_are_compared_without_reads() {
    let [mut resident, mut cold] = [0, 128].map(|entries| {
        let mut node = Node::with(EngineConfig {
            shares_cursors: true,
            is_tiered: true,
            ..EngineConfig::default()
        });
        let limits = &mut node.engine.config_mut().limits;
        (limits.hash_entries, limits.set_entries, limits.zset_entries) =
            (entries, entries, entries);
        fill(&mut node);
        node.run("SET k a");
        node
    });
    let digests = |node: &Node| {
        let (from, to) = (compare::Cursor::START, compare::Cursor::END);
        let range = Range {
            from,
            to,
            now_ms: node.now_ms,
            has_member_order: true,
        };
        let (keys, _) = node.engine.digest_range(
            &range,
            Budget {
                ns: usize::MAX,
                keys: usize::MAX,
            },
        );
        (
            node.engine.key_order(),
            Vec::from_iter(keys.iter().map(|it| it.digest)),
        )
    };
    let writer = spill(&mut cold.engine);
    assert_eq!(digests(&resident), digests(&cold));
    assert_eq!(writer.reads(), 0);
    let numbers: String = (0..5000).map(|n| format!(" {n}")).collect();
    for start in [
        "SETRANGE k 1000000 ".into(),
        format!("HSET k f {}", "x".repeat(5000)),
        format!("SADD k{numbers} "),
        format!("RPUSH k{numbers} "),
    ] {
        for (node, end) in [(&mut resident, 'a'), (&mut cold, 'b')] {
            node.run("DEL k");
            node.run(&format!("{start}{end}"));
        }
        spill(&mut cold.engine);
        assert_ne!(digests(&resident), digests(&cold), "{start:.10}");
    }
}
