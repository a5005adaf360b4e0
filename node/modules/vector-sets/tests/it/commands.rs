//! Tests of replies, effects and searches.

use std::collections::BTreeSet;

use holdfast_engine::{Call, EventClass, Rng};
use holdfast_resp::Proto;

use crate::{fill, names, node, vector};
use holdfast_fixtures::Node;

/// Vector set commands must give the same replies as Redis 8.8.
#[test]
fn replies_match_redis() {
    let mut node = node(1);
    node.script(
        r#"VADD k VALUES 2 1 2 a SETATTR x => 1
        VADD k VALUES 2 0 1 b CAS => 1
        VADD k FP32 "\x00\x00\x00@\x00\x00\x80?" b => 0
        TYPE k => vectorset
        VCARD k => 2
        VDIM k => 2
        VSIM k ELE b => ["b" "a"]
        VSIM k ELE a WITHSCORES WITHATTRIBS => ["a" "0.9992150366306305" "x" "b" "0.8974743187427521" nil]
        VSIM k ELE a EPSILON 0.11 => ["a" "b"]
        VSIM k ELE a EPSILON 0.09 => ["a"]
        VSIM k VALUES 2 9 1 COUNT 1 TRUTH NOTHREAD => ["b"]
        VSIM k ELE a COUNT 9223372036854775807 FILTER 1 => ["a"]
        VADD k VALUES 2 1 2 a => 0
        VGETATTR k a => "x"
        VSETATTR k a "" => 1
        VGETATTR k a => nil
        VSETATTR k c x => 0
        VISMEMBER k b => 1
        VADD bits VALUES 3 1 -2 0 a BIN => 1
        VEMB bits a => ["1" "-1" "-1"]
        VADD zero VALUES 2 0 0 a => 1
        VEMB zero a RAW => [int8 "\x00\x00" "1" "0"]
        VSIM zero VALUES 2 1 1 WITHSCORES => ["a" "0.5"]
        VSIM none ELE a => []
        VCARD none => 0
        VINFO none => nil
        VEMB k c => nil
        VLINKS k c => nil"#,
    );
    node.proto = Proto::Resp3;
    node.script(
        r#"VSETATTR k b y => true
        VSIM k ELE a WITHATTRIBS => {"a":nil "b":"y"}
        VSIM k ELE a COUNT 1 WITHSCORES => {"a":0.9992150366306305}
        VSIM k ELE a COUNT 1 WITHSCORES WITHATTRIBS => {"a":[0.9992150366306305 nil]}
        VREM k a => true
        VREM k a => false
        VREM k b => true
        EXISTS k => 0"#,
    );
}

#[test]
fn query_is_projected_even_if_dimensions_are_equal() {
    node(1).script(
        r#"VADD p REDUCE 4 VALUES 4 1 0 0 0 a => 1
        VADD p REDUCE 4 VALUES 4 1 1 1 1 b => 1
        VSIM p VALUES 4 1 0 0 0 => ["a" "b"]
        VSIM p ELE b => ["b" "a"]"#,
    );
}

#[test]
fn rejected_commands_change_nothing() {
    let mut node = node(1);
    node.script(
        "VADD k VALUES 2 1 2 a => 1
        VADD p REDUCE 2 VALUES 3 1 2 3 a => 1
        SET s v => OK",
    );
    let before = node.engine.digest();
    node.script(
        "VADD s VALUES 1 1 a => (error) WRONGTYPE Operation against a key holding the wrong kind of value
        VADD k VALUES 2 1 2 => (error) ERR wrong number of arguments for 'vadd' command
        VADD k VALUES 3 1 2 3 a => (error) ERR Vector dimension mismatch - got 3 but set has 2
        VADD k VALUES 2 1 2 a BIN => (error) ERR asked quantization mismatch with existing vector set
        VADD k VALUES 2 1 2 a M 8 => (error) ERR asked M value mismatch with existing vector set
        VADD k REDUCE 2 VALUES 2 1 2 a => (error) ERR cannot add projection to existing set without projection
        VADD k VALUES 2 inf 2 a => (error) ERR invalid vector specification
        VADD p VALUES 3 1 2 3 a => (error) ERR Vector dimension mismatch - got 3 but set has 2
        VADD p REDUCE 2 VALUES 2 1 2 a => (error) ERR Input dimension mismatch for projection - got 2 but projection expects 3
        VADD n VALUES 2 3e38 3e38 a => (error) ERR invalid vector specification
        VADD n VALUES 9223372036854775807 1 a => (error) ERR invalid vector specification
        VADD n FP32 abc a => (error) ERR invalid vector specification
        VADD n REDUCE 3 VALUES 2 1 2 a => (error) ERR invalid vector specification
        VADD n VALUES 1 1 a M 3 => (error) ERR invalid M
        VADD n VALUES 1 1 a EF 0 => (error) ERR invalid EF
        VADD n VALUES 1 1 a EF => (error) ERR invalid option after element
        VSIM k ELE b => (error) ERR element not found in set
        VSIM k ELE a COUNT 0 => (error) ERR invalid COUNT
        VSIM k ELE a EPSILON 0 => (error) ERR invalid EPSILON
        VSIM k ELE a FILTER => (error) ERR syntax error in VSIM command
        VDIM n => (error) ERR key does not exist
        VEMB k a x => (error) ERR invalid option
        VRANDMEMBER k x => (error) ERR COUNT value is not an integer
        VRANDMEMBER k -9999999999 => (error) ERR reply exceeds the output buffer limit",
    );
    let long = "a".repeat(4 * 65_536);
    let refused = node.raw(&[
        b"VADD",
        b"n",
        b"REDUCE",
        b"65536",
        b"FP32",
        long.as_bytes(),
        b"a",
    ]);
    assert!(refused.starts_with(b"-ERR the projection would have more than"));
    assert!(node.engine.digest() == before);
}

#[test]
fn vectors_keep_their_direction_at_any_length() {
    node(1).script(
        r#"VADD k VALUES 2 1e30 0 huge => 1
        VADD k VALUES 2 0 -1e-44 tiny => 1
        VSIM k VALUES 2 1 0 WITHSCORES => ["huge" "1" "tiny" "0.5"]
        VSIM k VALUES 2 0 1 WITHSCORES => ["huge" "0.5" "tiny" "0"]"#,
    );
}

#[test]
fn ranges_and_random_elements() {
    let mut node = node(1);
    fill(&mut node, &mut Rng::new(1), (11, 2), "");
    node.script(
        r#"VRANGE k - + 3 => ["e0" "e1" "e10"]
        VRANGE k (e7 + -1 => ["e8" "e9"]
        VRANGE k [e1 (e2 => ["e1" "e10"]
        VRANGE k [e5 [e2 => []
        VRANGE k (e5 (e5 => []
        VRANGE k - + 0 => []
        VRANGE k e + => (error) ERR invalid start range format
        VRANGE k + - => (error) ERR '-' can only be used as first argument, '+' only as second
        VRANDMEMBER none => nil
        VRANDMEMBER none 3 => []"#,
    );
    let mut firsts = BTreeSet::new();
    for count in (1..14).cycle().take(200) {
        let drawn = names(&mut node, &format!("VRANDMEMBER k {count}"));
        let distinct: BTreeSet<&String> = drawn.iter().collect();
        assert_eq!([drawn.len(), distinct.len()], [count.min(11); 2]);
        firsts.insert(drawn[0].clone());
    }
    assert_eq!(firsts.len(), 11);
    assert_eq!(names(&mut node, "VRANDMEMBER k -30").len(), 30);
}

#[test]
fn effects_and_events() {
    let mut node = node(1);
    node.fx.set_wanted_events(EventClass::ALL);
    node.script(
        "VADD k reduce 1 VALUES 1 2 M cas m 5 BIN ef 7 SETATTR x NOQUANT => 1
        VSETATTR k none x => 0
        VSETATTR k M y => 1
        VREM k none => 0
        VREM k M => 1",
    );
    let effects = [
        "SELECT 0",
        "VADD k REDUCE 1 FP32 \0\0\0@ M NOQUANT EF 7 SETATTR x M 5",
        "VSETATTR k M y",
        "VREM k M",
    ];
    assert_eq!(node.effects(), effects);
    let events = node.fx.take_events();
    let events: Vec<_> = events.iter().map(|(_, event, _)| event).collect();
    assert_eq!(events, ["vadd", "vsetattr", "vrem", "del"]);
}

/// A replica's vector set must equal its primary's, although the replica draws different random
/// numbers.
#[test]
fn replicas_have_the_same_elements_and_graph() {
    for options in ["Q8", "NOQUANT M 4", "BIN M 4096"] {
        let (mut node, mut copy, mut rng) = (node(1), node(2), Rng::new(3));
        for step in 0..1500 {
            let (n, vector) = (rng.below(300), vector(&mut rng, 9));
            node.run(&match rng.below(4) {
                _ if (700..1000).contains(&step) => format!("VREM k e{}", step - 690),
                0 => format!("VREM k e{n}"),
                1 => format!("VSETATTR k e{n} {step}"),
                _ => format!("VADD k REDUCE 7 {vector} e{n} {options}"),
            });
        }
        let effects = node.fx.take_bytes();
        assert_eq!(copy.engine.apply(&effects, &mut copy.apply, 1), Ok(()));
        assert!(node.engine.digest() == copy.engine.digest(), "{options}");
        assert_eq!(node.run("DUMP k"), copy.run("DUMP k"));
    }
}

#[test]
fn digest_covers_all_user_visible_state() {
    let digest = |arguments: &str| {
        let mut node = node(1);
        assert_eq!(node.run(&format!("VADD k {arguments}")), "1");
        node.engine.digest()
    };
    let all = [
        "VALUES 2 1 2 a",
        "VALUES 2 2 4 a",
        "VALUES 2 2 1 a",
        "VALUES 2 1 2 b",
        "VALUES 2 1 2 a SETATTR x",
        "VALUES 2 1 2 a M 5",
        "VALUES 2 1 2 a BIN",
        "VALUES 1 2 a",
        "REDUCE 1 VALUES 1 2 a",
    ];
    assert_eq!(BTreeSet::from(all.map(digest)).len(), all.len());
}

/// Returns the fraction of the exact results that approximate searches find.
fn recall(node: &mut Node, rng: &mut Rng, options: &str) -> f64 {
    let mut found = 0;
    for _ in 0..50 {
        let search = format!("VSIM k {} {options}", vector(rng, 16));
        let exact = names(node, &format!("{search} TRUTH"));
        assert_eq!(exact.len(), 10);
        found += names(node, &search)
            .iter()
            .filter(|it| exact.contains(it))
            .count();
    }
    found as f64 / 500.0
}

#[test]
fn searches_find_the_nearest_after_removals_and_with_filters() {
    let (mut node, mut rng) = (node(1), Rng::new(2));
    fill(&mut node, &mut rng, (3000, 16), "EF 60");
    for n in 0..1000 {
        assert_eq!(node.run(&format!("VREM k e{}", n * 3)), "1");
        let moved = format!("VADD k {} e{} EF 60", vector(&mut rng, 16), n * 3 + 1);
        assert_eq!(node.run(&moved), "0");
    }
    // This `EF` is small enough to search the graph instead of scanning it.
    for options in ["EF 40", "EF 40 FILTER '.n % 10 == 0'"] {
        let recall = recall(&mut node, &mut rng, options);
        assert!(recall > 0.95, "{options}: {recall}");
    }
    node.script(
        r#"VSIM k ELE e1 COUNT 2 FILTER '.n == 2999' => ["e2999"]
        VSIM k ELE e1 COUNT 2 FILTER '.n == 2999' FILTER-EF 1 => []"#,
    );
}

/// Returns the size that `MEMORY USAGE` counts for the set `k`.
fn memory(node: &mut Node) -> usize {
    let mut unused = Vec::new();
    let call = Call {
        argv: &[],
        db: 0,
        slot: None,
        proto: node.proto,
        now_ms: node.now_ms,
        mode: node.mode,
        may_block: false,
        rng: &mut node.rng,
        reply: (&mut unused).into(),
        blobs: None,
        fx: &mut node.fx,
    };
    node.engine
        .key_info(&call, b"k")
        .expect("a set")
        .value_bytes
}

#[test]
fn memory_follows_the_elements_and_is_freed_in_steps() {
    let (mut node, mut rng) = (node(1), Rng::new(2));
    fill(&mut node, &mut rng, (2000, 16), "EF 10");
    let each = memory(&mut node) / 2000;
    assert!((16 + 128..400).contains(&each), "{each}");
    node.script(
        "COPY k other => 1
        VADD other VALUES 16 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 new => 1
        VCARD k => 2000
        UNLINK other => 1",
    );
    let mut steps = 0;
    while node.engine.pending_free() > 0 {
        node.engine.free_step(100);
        steps += 1;
    }
    assert!((20..30).contains(&steps), "{steps}");

    // The remaining elements are compacted into a smaller graph, keeping their attributes and
    // links.
    for n in 100..2000 {
        node.run(&format!("VREM k e{n}"));
    }
    let left = memory(&mut node);
    assert!(left < 400 * 400, "{left}");
    node.script(r#"VGETATTR k e7 => "{\"n\":7}""#);
    assert!(recall(&mut node, &mut rng, "EF 10") > 0.8);
}
