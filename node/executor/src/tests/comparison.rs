//! The digests with which copies are compared depend on the content, and not on whether it was
//! executed, replayed or loaded.

use std::collections::BTreeSet;

use holdfast_engine::compare::{Budget, Cursor, Range};
use holdfast_engine::{Engine, EngineConfig, Rng, TypeLimits, ValueCodec};
use holdfast_fixtures::Node;
use holdfast_fixtures::calls::Calls;
use holdfast_rdb::DumpCodec;

fn node(cluster: bool, entries: usize) -> Node {
    Node::with(EngineConfig {
        cluster,
        shares_cursors: true,
        limits: TypeLimits {
            hash_entries: entries,
            set_entries: entries,
            set_intset_entries: entries,
            zset_entries: entries,
            ..TypeLimits::default()
        },
        ..EngineConfig::default()
    })
}

fn reloaded(engine: &Engine) -> Engine {
    let mut copy = node(engine.config().cluster, 4).engine;
    let codec = DumpCodec::default();
    for db in 0..engine.config().databases {
        let mut cursor = Some(Default::default());
        while let Some(from) = cursor {
            cursor = engine.walk_stored(db, from, &mut |key| {
                let (value, expiry) = engine.resident(db, key).expect("a key");
                let value = codec.load(&codec.dump(value)).expect("a payload");
                copy.load_key(db, key, expiry, value);
            });
        }
    }
    copy
}

/// Compares ranges that cost `ns` on `primary`. Returns the keys that differ, and the range count.
fn compare(primary: &Engine, copy: &Engine, now_ms: u64, ns: usize) -> (Vec<String>, usize) {
    let (mut from, mut names, mut ranges) = (Cursor::START, BTreeSet::new(), 0);
    let budget = |ns| Budget {
        ns,
        keys: usize::MAX,
    };
    while from < Cursor::END {
        let range = Range {
            from,
            to: Cursor::END,
            now_ms,
            has_member_order: true,
        };
        let (own, to) = primary.digest_range(&range, budget(ns));
        let (other, reached) = copy.digest_range(&Range { to, ..range }, budget(usize::MAX));
        assert!(to > from && reached == to);
        let all = own.iter().chain(&other);
        let differing = all.filter(|it| !own.contains(it) || !other.contains(it));
        names.extend(differing.map(|it| it.name.escape_ascii().to_string()));
        (from, ranges) = (to, ranges + 1);
    }
    (Vec::from_iter(names), ranges)
}

#[test]
fn copies_are_equal_after_random_commands() {
    for seed in 0..2 {
        let (mut primary, mut replica) = (node(seed % 2 == 1, 0), node(seed % 2 == 1, 128));
        let (mut calls, mut rng) = (Calls::new(), Rng::new(seed));
        for step in 0..8000 {
            let argv = calls.draw(&mut rng);
            primary.raw(&Vec::from_iter(argv.iter().map(Vec::as_slice)));
            primary.now_ms += 7;
            let effects = primary.fx.take_bytes();
            assert_eq!(
                replica.engine.apply(&effects, &mut replica.apply, 1),
                Ok(())
            );
            if step % 40 == 0 {
                for copy in [&replica.engine, &reloaded(&replica.engine)] {
                    let (names, _) = compare(&primary.engine, copy, primary.now_ms, step % 700);
                    assert!(names.is_empty(), "seed {seed}, step {step}: {names:?}");
                }
            }
        }
    }
}

#[test]
fn one_changed_element_is_found_in_short_ranges() {
    let json =
        r#"JSON.ARRAPPEND k $.a '{"name":"a rather long text, which ends with the number #"}'"#;
    for (setup, fill, change) in [
        ("", "SET k# v", "SET k v"),
        ("SET k v PX 500", "SET {k}# v", "PEXPIRE k 501"),
        ("SET k v", "SET k# v", "MOVE k 9"),
        ("", "SETRANGE k #00 v", "SETRANGE k 70001 v"),
        ("", "RPUSH k #", "LSET k 700 v"),
        ("", "SADD k #", "SREM k 700"),
        ("", "HSET k # v", "HSET k 700 w"),
        ("", "HSET k # v", "HEXPIRE k 9 FIELDS 1 700"),
        ("", "ZADD k # m#", "ZADD k 700.5 m700"),
        ("", "XADD k #-1 f v", "XDEL k 700-1"),
        (
            "XGROUP CREATE k g 0 MKSTREAM",
            "XADD k #-1 f v",
            "XCLAIM k g c 0 7-1 FORCE",
        ),
        (
            r#"JSON.SET k $ '{"a":[]}'"#,
            json,
            "JSON.SET k $.a[1400].name 1",
        ),
        ("BF.RESERVE k 0.001 100000", "BF.ADD k #", "BF.ADD k v"),
        ("", "TS.ADD k # 1", "TS.ADD k 700 2 ON_DUPLICATE LAST"),
        ("", "FT.SUGADD k s# 1", "FT.SUGADD k s700 2"),
        ("", "VADD k VALUES 2 1 # e# EF 1", "VSETATTR k e700 {}"),
    ] {
        let [mut primary, mut copy] = [node(false, 0), node(false, 2000)];
        let lines = (1..1500).map(|n| fill.replace('#', &n.to_string()));
        for line in [setup.to_owned()]
            .into_iter()
            .chain(lines)
            .filter(|it| !it.is_empty())
        {
            assert!(!primary.run(&line).contains("error"), "{line}");
            copy.run(&line);
        }
        let compare = |copy: &Engine| compare(&primary.engine, copy, primary.now_ms, 10_000);
        for (names, ranges) in [compare(&copy.engine), compare(&reloaded(&copy.engine))] {
            assert!(
                names.is_empty() && ranges > 2,
                "{fill}: {names:?}, {ranges}"
            );
        }
        copy.run(change);
        assert_eq!(compare(&copy.engine).0, ["k"], "{change}");
    }
}

#[test]
fn expired_keys_and_fields_count_as_absent() {
    let (empty, mut copy) = (node(true, 0).engine, node(true, 0));
    copy.run("SET a v PX 5");
    copy.run("HSETEX b PX 5 FIELDS 1 f v");
    assert_eq!(compare(&empty, &copy.engine, copy.now_ms, 1).0, ["a", "b"]);
    assert!(
        compare(&empty, &copy.engine, copy.now_ms + 6, 1)
            .0
            .is_empty()
    );
}
