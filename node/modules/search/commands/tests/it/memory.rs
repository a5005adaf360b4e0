//! Tests that indexing and queries stop before the host's memory is used up.

use std::cell::Cell;

use holdfast_engine::derived::MemoryGauge;
use holdfast_fixtures::Node;

thread_local! {
    static ROOM_MIB: Cell<u64> = const { Cell::new(0) };
}

const PLENTY: u64 = 1000;
const COUNT: &str = "FT.SEARCH i * LIMIT 0 0";

fn with_index(definition: &str) -> Node {
    let mut node = Node::new(false, 1);
    let gauge = MemoryGauge(Some(|| ROOM_MIB.get() << 20));
    node.engine.limit_derived(gauge);
    node.script(&format!("FT.CREATE i {definition} => OK"));
    node
}

/// Runs background steps until they end, with this much room.
fn settle(node: &mut Node, room_mib: u64) {
    ROOM_MIB.set(room_mib);
    assert!((0..100_000).any(|_| !node.engine.derive_step(node.now_ms)));
}

#[track_caller]
fn assert_paused(node: &mut Node) {
    assert!(node.engine.derived_shortage().is_some());
    assert!(!node.engine.derived_is_building(node.now_ms));
    assert!(!node.engine.derived_holds_write(0, None));
    assert!(node.run(COUNT).contains("OOM The index is incomplete"));
    assert!(node.run("FT.INFO i").contains("backfill_paused_by_oom"));
}

fn words(count: usize) -> String {
    (0..count).map(|n| format!("w{n},")).collect()
}

/// Returns the documents to delete ahead of `FT.DROPINDEX i DD`.
fn early_deletions(node: &mut Node) -> Vec<Vec<u8>> {
    let argv = ["FT.DROPINDEX", "i", "DD"].map(str::as_bytes);
    let spec = &holdfast_engine::Engine::command(argv[0]).unwrap().spec;
    node.engine
        .early_deletions((spec, &argv[..]), 0, node.now_ms)
}

#[test]
fn a_backfill_leaves_room_for_writes_and_resumes() {
    let mut node = with_index("SCHEMA a TAG");
    (0..300).for_each(|n| drop(node.run(&format!("HSET d{n} a x b y"))));
    settle(&mut node, 2);
    assert_eq!(node.run(COUNT), "[300]");
    node.script("FT.ALTER i SCHEMA ADD b TAG => OK");
    settle(&mut node, 2);
    assert_paused(&mut node);
    node.run("DEL d1 d2");
    node.run("HSET d3 b z");
    settle(&mut node, 2);
    assert_paused(&mut node);
    settle(&mut node, PLENTY);
    assert_eq!(node.run("FT.SEARCH i @b:{y} LIMIT 0 0"), "[297]");
    assert_eq!(node.engine.derived_shortage(), None);
}

#[test]
fn writes_beyond_the_remembered_keys_are_found_again() {
    let mut node = with_index("SCHEMA a TAG");
    (0..5000).for_each(|n| drop(node.run(&format!("HSET d{n} a x"))));
    settle(&mut node, 0);
    assert_paused(&mut node);
    settle(&mut node, PLENTY);
    assert_eq!(node.run(COUNT), "[5000]");
}

#[test]
fn a_queue_without_room_is_replaced_by_a_backfill() {
    let mut node = with_index("SCHEMA a TAG");
    node.run("HSET d a x");
    settle(&mut node, PLENTY);
    ROOM_MIB.set(0);
    let long = "k".repeat(1 << 20);
    (0..5).for_each(|n| drop(node.run(&format!("HSET {long}{n} a x"))));
    assert!(node.run("FT.INFO i").contains("num_docs 0 "));
    settle(&mut node, PLENTY);
    assert_eq!(node.run(COUNT), "[6]");
}

#[test]
fn a_large_document_waits_for_room_or_for_its_deletion() {
    let hash = format!("HSET d a {}", words(12_000));
    let json = format!("JSON.SET d $ [{}1]", "1,".repeat(20_000));
    for (definition, write) in [
        ("SCHEMA a TEXT", &hash),
        ("SCHEMA a TAG", &hash),
        ("FILTER split(@a) SCHEMA a TAG NOINDEX", &hash),
        ("ON JSON SCHEMA $ AS a NUMERIC", &json),
        ("ON JSON SCHEMA $[*] AS a NUMERIC", &json),
    ] {
        let mut node = with_index(definition);
        for (room, count) in [(1, "[0]"), (PLENTY, "[1]")] {
            node.run(write);
            settle(&mut node, 1);
            assert_paused(&mut node);
            if room < PLENTY {
                node.run("DEL d");
            }
            settle(&mut node, room);
            assert_eq!(node.run(COUNT), count, "{definition}");
        }
    }
}

/// The memory that a filter or a path needs is unknown until an attempt succeeds.
#[test]
fn a_document_of_unknown_need_is_not_retried_without_more_room() {
    let hash = format!("HSET d a {}", words(60_000));
    let json = format!("JSON.SET d $ [{}1]", "1,".repeat(100_000));
    for (definition, write) in [
        ("FILTER split(@a) SCHEMA a TAG NOINDEX", &hash),
        ("ON JSON SCHEMA $[*] AS a NUMERIC", &json),
    ] {
        let mut node = with_index(definition);
        settle(&mut node, PLENTY);
        node.run(write);
        (0..3).for_each(|_| settle(&mut node, 2));
        assert_paused(&mut node);
        let info = node.run("FT.INFO i");
        assert!(info.contains("hash_indexing_failures 1 "), "{info}");
        settle(&mut node, PLENTY);
        assert_eq!(node.run(COUNT), "[1]", "{definition}");
    }
}

#[test]
fn a_long_text_of_few_words_fits_and_is_removed_without_room() {
    let mut node = with_index("SCHEMA a TEXT");
    node.run("HSET other a w1,running");
    let text = (words(3000) + "running,").repeat(10);
    node.run(&format!("HSET d a {text}"));
    settle(&mut node, 5);
    assert_eq!(node.run("FT.SEARCH i 'w1 run' LIMIT 0 0"), "[2]");
    node.run("DEL d");
    settle(&mut node, 0);
    assert_eq!(node.run("FT.SEARCH i 'w1 run' LIMIT 0 0"), "[1]");
    let left = "num_terms 3 num_records 3 total_term_occurrences 2 ";
    assert!(node.run("FT.INFO i").contains(left));
}

#[test]
fn queries_that_multiply_their_documents_need_room() {
    let mut node = with_index("SCHEMA a TEXT b TEXT NOINDEX");
    node.script("FT.CREATE j ON JSON SCHEMA $.a AS a TAG => OK");
    let long = "x,".repeat(20_000);
    let fields: String = (0..6000).map(|n| format!(" {n} 1")).collect();
    node.run(&format!("HSET d a {long}{fields}"));
    node.run(&format!("JSON.SET j $ [{}1]", "1,".repeat(5000)));
    (0..30).for_each(|n| drop(node.run(&format!("HSET d{n} b {long}"))));
    let repeats = "@a:$p ".repeat(10);
    for query in [
        "FT.SEARCH i x",
        "FT.AGGREGATE i x LOAD *",
        "FT.SEARCH i x RETURN 1 a HIGHLIGHT",
        "FT.SEARCH i * NOCONTENT SORTBY b LIMIT 0 30",
        "FT.SEARCH j * RETURN 1 $[*]",
        &format!(
            "FT.SEARCH i '{repeats}' DIALECT 2 PARAMS 2 p {}",
            "y".repeat(40_000)
        ),
    ] {
        for room in [PLENTY, 1] {
            settle(&mut node, room);
            let is_refused = node.run(query).contains("OOM command");
            assert_eq!(is_refused, room == 1, "{query:.50}");
        }
    }
}

#[test]
fn the_list_of_hits_stops_at_the_free_memory() {
    let mut node = with_index("SCHEMA a NUMERIC");
    settle(&mut node, PLENTY);
    (0..33_000).for_each(|n| drop(node.run(&format!("HSET {n} a 1"))));
    settle(&mut node, PLENTY);
    let count = "FT.AGGREGATE i * GROUPBY 0 REDUCE COUNT 0";
    assert!(node.run(count).contains("33000"));
    ROOM_MIB.set(2);
    assert!(node.run(count).contains("OOM The query"));
    assert_eq!(node.run(COUNT), "[33000]");
}

#[test]
fn long_keys_are_dropped_in_short_batches() {
    let mut node = with_index("SCHEMA a TAG");
    let long = "k".repeat(40_000);
    (0..10).for_each(|n| drop(node.run(&format!("HSET {long}{n} a x"))));
    settle(&mut node, PLENTY);
    assert_eq!(early_deletions(&mut node).len(), 2);
}

#[test]
fn no_documents_are_deleted_ahead_of_a_drop_that_will_be_refused() {
    let synonyms = format!(
        "FT.SYNUPDATE i {} {}last",
        "g".repeat(100_000),
        words(20).replace(',', " ")
    );
    for (options, setup, room, is_permitted) in [
        ("", "FT._LIST", 2, true),
        ("", &synonyms[..], PLENTY, true),
        ("", &synonyms[..], 2, false),
        ("SKIPINITIALSCAN", "FT._LIST", PLENTY, false),
    ] {
        let mut node = with_index(&format!("{options} SCHEMA a TAG"));
        settle(&mut node, PLENTY);
        node.run(setup);
        (0..300).for_each(|n| drop(node.run(&format!("HSET d{n} a x"))));
        settle(&mut node, PLENTY);
        ROOM_MIB.set(room);
        let keys = early_deletions(&mut node);
        assert_eq!(
            keys.is_empty(),
            !is_permitted,
            "{options} {setup:.12} {room}"
        );
    }
}

#[test]
fn a_long_explanation_needs_room() {
    let mut node = with_index("SCHEMA a TEXT");
    node.run(&format!("FT.SYNUPDATE i {} x", "g".repeat(50_000)));
    for room in [PLENTY, 1] {
        settle(&mut node, room);
        assert_eq!(
            node.run("FT.EXPLAIN i 'x x x x'").contains("too long"),
            room == 1
        );
    }
}

#[test]
fn cursors_report_their_names_and_spare_capacity() {
    let named = format!("APPLY 1 AS {}", "n".repeat(100_000));
    // A row takes 64 bytes, four slots of 40 bytes for its fields, and two strings.
    for (steps, least) in [(&named[..], 100_000), ("LOAD *", 127 * (64 + 160 + 48))] {
        let mut node = with_index("SCHEMA a TAG");
        (0..128).for_each(|n| drop(node.run(&format!("HSET d{n} a x"))));
        settle(&mut node, PLENTY);
        node.run(&format!("FT.AGGREGATE i * {steps} WITHCURSOR COUNT 1"));
        assert!(node.engine.derived_result_bytes() >= least, "{steps:.10}");
    }
}

#[test]
fn a_synonym_of_many_pieces_needs_room() {
    let mut node = with_index("SCHEMA a TEXT");
    node.run("HSET d a x");
    node.run(&format!(
        "FT.SYNUPDATE i g x {}",
        "y\u{2014}".repeat(50_000)
    ));
    settle(&mut node, PLENTY);
    ROOM_MIB.set(2);
    assert!(node.run("FT.SEARCH i x").contains("OOM The query"));
}

#[test]
fn a_full_node_expires_an_index_unless_its_synonyms_are_huge() {
    for (group_len, stays) in [(20_000, false), (100_000, true)] {
        let mut node = with_index("TEMPORARY 1 SCHEMA a TEXT");
        let (group, words) = ("g".repeat(group_len), words(20).replace(',', " "));
        node.run(&format!("FT.SYNUPDATE i {group} {words}last"));
        settle(&mut node, PLENTY);
        for room in [0, PLENTY] {
            ROOM_MIB.set(room);
            for _ in 0..5 {
                node.now_ms += 1000;
                while node.engine.active_expire_step(node.now_ms, 2, &mut node.fx) {}
                assert!(!node.engine.derived_holds_write(0, None));
            }
            assert_eq!(node.run("FT._LIST") != "[]", stays && room == 0);
        }
    }
}
